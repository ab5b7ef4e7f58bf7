//! `nomad query`: runs a SQL `SELECT` statement and prints its rows as they arrive.

use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::reason::Reason;
use nodenomad_model::requests::text;
use nodenomad_query::TEXT_MAX_BYTES;
use nodenomad_query::json::parse_text;
use nodenomad_sql::{self as sql, Budget, Parameters, QueryError, QueryOptions, QueryStats, Rows, Value};
use nodenomad_view::humanize::counted;
use serde_json::json;
use serde_json::value::RawValue;
use tokio::time::Instant;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::read_args::ReadArgs;
use crate::input::source;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::results::{ResultPrinter, report_warnings, syntax_failure};
use crate::output::ui::Ui;

/// Query JSON values with a subset of SQL
///
///   nomad query "SELECT key, name FROM '/user/' WHERE age > 25 LIMIT 20"
///   nomad query "SELECT city, count(*), avg(age) FROM '/user/' GROUP BY city"
///   nomad query 'SELECT * FROM $from WHERE age > $age' -p from=/user/ -p age:=25
///
/// FROM names a key prefix or a schema. The columns are key, value, and the fields of
/// the values. The other clauses are AS OF, WHERE, GROUP BY, HAVING, ORDER BY, LIMIT
/// and OFFSET. There are no joins and no subqueries. An unknown field or a type
/// mismatch causes a warning on stderr.
///
/// A query reads one snapshot, unless --consistency is weaker than the default. It
/// prints a table on a terminal and JSON lines on a pipe. With -o raw, the values of
/// a row are separated by tabs. -o csv is for spreadsheets, and -o csv-raw for
/// databases.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Query {
    /// The SELECT statement, or - to read it from stdin
    #[arg(value_name = "SQL")]
    text: String,

    /// The value of $NAME in the statement: NAME=TEXT or NAME:=JSON
    #[arg(short, long = "param", value_name = "NAME=VALUE", value_parser = parse_parameter)]
    parameters: Vec<(String, Value)>,

    /// Print the query's steps instead of running it
    #[arg(long)]
    explain: bool,

    /// Fail if the query has a warning
    #[arg(long)]
    strict: bool,

    /// Fail if sorting or grouping needs more memory
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = format::parse_size)]
    max_memory: u64,

    /// Fail if the shards read more rows
    #[arg(long, value_name = "N")]
    max_rows_read: Option<u64>,

    /// Fail if the query takes longer
    #[arg(long, value_name = "DURATION", value_parser = format::parse_duration)]
    max_time: Option<Duration>,

    #[command(flatten)]
    reading: ReadArgs,
}

impl Query {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let text = if self.text == "-" { read_stdin()? } else { self.text };
        let query = parse(&text, &self.parameters.into_iter().collect())?;
        let query = if self.explain { query.explained() } else { query };
        let client = session::connect(global).await?;
        let memory_bytes = usize::try_from(self.max_memory).unwrap_or(usize::MAX);
        let budget = Budget { memory_bytes, rows_read: self.max_rows_read, time: self.max_time };
        let options = QueryOptions { read: self.reading.options(&client, &KeyRange::user()).await?, budget };
        execute(&ui, &client, &query, options, self.strict).await
    }
}

/// Parses `NAME=TEXT` or `NAME:=JSON`.
pub(crate) fn parse_parameter(argument: &str) -> Result<(String, Value), String> {
    let (name, text) = argument.split_once('=').ok_or("expected NAME=TEXT or NAME:=JSON")?;
    let (name, value) = match name.strip_suffix(':') {
        Some(name) => {
            let json: &RawValue =
                serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
            (name, parse_text(json.get()).ok().flatten().ok_or("the JSON value is too large")?)
        }
        None => (name, text.into()),
    };
    Ok((name.trim_start_matches('$').to_owned(), value))
}

fn read_stdin() -> Result<String, Failure> {
    let what = || "cannot read the query from stdin".to_owned();
    // This is more than the parser accepts in any encoding, so the parser reports the limit.
    let bytes = source::read("-".as_ref(), 4 * TEXT_MAX_BYTES as u64).or_fail(what)?;
    text::decode(&bytes).map(String::from).map_err(|error| Failure::usage(what()).caused_by(&error))
}

pub(crate) fn parse(text: &str, parameters: &Parameters) -> Result<sql::Query, Failure> {
    sql::Query::parse(text, parameters).map_err(|error| {
        let failure = syntax_failure("invalid query", text, &error);
        if error.hint.is_some() { failure } else { failure.hint("nomad query --help") }
    })
}

/// Runs a query and prints its result.
pub(crate) async fn execute(
    ui: &Ui,
    client: &Client,
    query: &sql::Query,
    options: QueryOptions,
    is_strict: bool,
) -> CommandResult {
    let started = Instant::now();
    let mut rows = query.plan(client, options).await.map_err(failure)?.verbatim().run();
    let mut printer = ResultPrinter::new(ui, rows.columns());
    let result = print_rows(ui, &mut rows, &mut printer).await;
    let stats = rows.stats();
    let warnings = if result.is_ok() { rows.warnings().await } else { Vec::new() };
    printer.end(&[
        ("columns", json!(rows.columns())),
        ("read_rows", json!(stats.read_rows)),
        ("read_bytes", json!(stats.read_bytes)),
        ("shards", json!(stats.shards)),
        ("at", json!(stats.at.map(|at| at.0.to_string()))),
        ("not_json", json!(stats.not_json)),
        ("warnings", json!(warnings)),
        ("complete", json!(result.is_ok())),
    ])?;
    result?;
    if printer.is_table() && !query.is_explain() {
        ui.note(&summary(&stats, started.elapsed()));
    }
    report_warnings(ui, &warnings, is_strict)
}

async fn print_rows(ui: &Ui, rows: &mut Rows, printer: &mut ResultPrinter) -> Result<(), Failure> {
    let mut progress = Some(Progress::start(ui, "reading", Unit::Keys, None));
    while let Some(batch) = rows.next_batch().await.map_err(failure)? {
        // The bar and the rows would overwrite each other.
        if !batch.is_empty() && ui.stdout_is_terminal() {
            progress = None;
        }
        if let Some(progress) = &mut progress {
            progress.set_position(rows.stats().read_rows);
        }
        printer.rows(batch)?;
    }
    Ok(())
}

fn summary(stats: &QueryStats, elapsed: Duration) -> String {
    let (rows, read, shards) = (
        counted(stats.rows, "row", "rows"),
        format::count(stats.read_rows),
        counted(stats.shards, "shard", "shards"),
    );
    let at = stats.at.map_or("no snapshot".to_owned(), |at| format!("as of {}", format::datetime(at.ms())));
    let not_json = match stats.not_json {
        0 => String::new(),
        values => format!("\n{} not JSON", counted(values, "value was", "values were")),
    };
    format!("{rows}; {read} read in {shards}, {:.2} s, {at}{not_json}", elapsed.as_secs_f64())
}

pub(crate) fn failure(error: QueryError) -> Failure {
    const WHAT: &str = "the query failed";
    const ARITHMETIC_HINT: &str = "exclude such rows with WHERE, or compute with CAST(x AS REAL)";
    let hint = match &error {
        QueryError::Cluster(error) => {
            let failure = Failure::from_client(WHAT, error);
            return match error.reason() {
                Some(Reason::QueryOverflow) => failure.hint(ARITHMETIC_HINT),
                _ => failure,
            };
        }
        QueryError::Memory { step: "sorting", .. } => "add a LIMIT, sort by key, or raise --max-memory",
        QueryError::Memory { .. } => "group by fewer distinct values, or raise --max-memory",
        QueryError::RowsRead(_) => "narrow the prefix, add an index, or raise --max-rows-read",
        QueryError::Time(_) => "narrow the prefix, add an index, or raise --max-time",
        QueryError::Evaluation(_) => ARITHMETIC_HINT,
        _ => "nomad query --help",
    };
    Failure { reason: error.reason().map(Box::new), ..Failure::usage(WHAT).caused_by(&error).hint(hint) }
}

//! SQL queries for both APIs. The gateway is the query's client: it merges and sorts, within the memory of the call.

use nodenomad_client::ReadOptions;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_sql::{Budget, Parameters, Query, QueryError, QueryOptions, QueryStats, Rows, Value, json_row};

use crate::call::Call;
use crate::problem::{Code, Problem};
use crate::proto;

pub use nodenomad_sql::Warning;

/// The memory that one query is allowed to use for sorting and grouping.
pub const QUERY_MEMORY_MAX_BYTES: usize = 64 << 20;

/// The memory for the pages that the shards have sent and the query has not returned yet.
const PAGES_BYTES: usize = 4 << 20;
/// The number of copies of its statement that a running query holds: in the plan, in the scan and in the cursors.
const STATEMENT_COPIES: usize = 3;

/// A running query. Dropping it stops the query.
pub struct QueryRun {
    call: Call,
    rows: Rows,
    /// The memory that is reserved however many rows the query holds.
    base_bytes: usize,
    is_strict: bool,
    /// Set after the last row.
    warnings: Option<Vec<Warning>>,
}

/// Converts a warning for gRPC.
pub fn warning_message(warning: &Warning) -> proto::QueryWarning {
    let hint = warning.hint.clone().unwrap_or_default();
    proto::QueryWarning { kind: warning.kind.name().to_owned(), message: warning.message.clone(), hint }
}

/// Fails for a request with `strict` whose query has a warning.
pub fn check_strict(warnings: &[Warning], is_strict: bool) -> Result<(), Problem> {
    let Some(first) = warnings.first().filter(|_| is_strict) else { return Ok(()) };
    let problem = Problem::invalid("the query has a warning, and `strict` is set").because(&first.message);
    Err(problem.hint(first.hint.as_deref().unwrap_or("correct the query, or run it without `strict`")))
}

/// Parses the parameters of a query from a JSON object.
pub fn parameters(json: Option<&str>) -> Result<Parameters, Problem> {
    match Value::from_stored(json.unwrap_or("{}").as_bytes()) {
        Ok(Value::Object(parameters)) => Ok(parameters),
        Ok(_) => Err(Problem::invalid("the parameters must be a JSON object")),
        Err(error) => Err(Problem::invalid("invalid parameters").because(error)),
    }
}

impl QueryRun {
    /// Parses and starts a query, at a fresh snapshot unless `at` is given.
    pub async fn start(
        call: Call,
        text: &str,
        parameters: Parameters,
        at: Option<Timestamp>,
        max_rows_read: Option<u64>,
    ) -> Result<QueryRun, Problem> {
        let query = Query::parse(text, &parameters).map_err(|error| {
            Problem::syntax("invalid query", &error, "compare the query with the SQL subset in the manual")
        })?;
        drop(parameters);
        let base_bytes = PAGES_BYTES + STATEMENT_COPIES * query.memory_bytes();
        call.reserve(base_bytes).await?;
        let options = QueryOptions {
            read: ReadOptions { at, ..ReadOptions::default() },
            budget: Budget { memory_bytes: QUERY_MEMORY_MAX_BYTES, rows_read: max_rows_read, time: None },
        };
        let rows = query.plan(call.client(), options).await.map_err(problem)?.verbatim().run();
        Ok(QueryRun { call, rows, base_bytes, is_strict: false, warnings: None })
    }

    /// With `is_strict`, a warning becomes an error after the last row.
    pub fn strict(self, is_strict: bool) -> QueryRun {
        QueryRun { is_strict, ..self }
    }

    /// The warnings, which are known after the last row.
    pub fn warnings(&self) -> &[Warning] {
        self.warnings.as_deref().unwrap_or_default()
    }

    pub fn columns(&self) -> &[String] {
        self.rows.columns()
    }

    pub fn stats(&self) -> QueryStats {
        self.rows.stats()
    }

    /// Returns the next rows, each as a JSON array, or `None` at the end. The batch is empty while a query that sorts or
    /// groups is still reading. `held_bytes` is the size of the earlier rows that the caller still holds.
    pub async fn next_batch(&mut self, held_bytes: usize) -> Result<Option<Vec<String>>, Problem> {
        let Some(rows) = self.rows.next_batch().await.map_err(problem)? else {
            if self.warnings.is_none() {
                self.warnings = Some(self.rows.warnings().await);
            }
            return check_strict(self.warnings(), self.is_strict).map(|()| None);
        };
        let rows: Vec<String> = rows.into_iter().map(|row| json_row(&row)).collect();
        // The rows are copied once more, into the response.
        let rows_bytes = 2 * (held_bytes + rows.iter().map(String::len).sum::<usize>());
        let bytes = self.base_bytes + self.rows.memory_bytes() + rows_bytes;
        self.call.memory().shrink(bytes);
        self.call.reserve(bytes).await?;
        Ok(Some(rows))
    }
}

fn problem(error: QueryError) -> Problem {
    const WHAT: &str = "the query failed";
    let (code, hint) = match &error {
        QueryError::Cluster(error) => return Problem::from_error(WHAT, error),
        QueryError::Memory { .. } => (Code::TooLarge, "add a LIMIT, or run it with nomad query --max-memory"),
        QueryError::RowsRead(_) => {
            (Code::TooLarge, "narrow the prefix, add an index, or raise max_rows_read")
        }
        QueryError::Evaluation(_) => (Code::Overflow, "compute with CAST(x AS REAL)"),
        _ => return Problem::invalid(WHAT).because(error),
    };
    Problem::new(code, WHAT).with_reason(error.reason()).because(error).hint(hint)
}

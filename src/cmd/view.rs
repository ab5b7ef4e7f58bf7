//! `nomad view`: creates, lists, shows and drops materialized views.

use serde::Serialize;
use serde_json::json;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::job::follow::{Follower, JobArgs, note_undo, show_detached};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::results::{ResultPrinter, syntax_failure};
use crate::output::ui::Ui;
use nodenomad_admin::views::{self, failure};
use nodenomad_client::Client;
use nodenomad_sql::views::{View as Definition, ViewQuery, ViewStatus};
use nodenomad_view::escape;
use nodenomad_view::humanize::counted;

/// Manage materialized views (query results that stay current)
#[derive(Debug, clap::Subcommand)]
pub enum View {
    /// Create a view, and wait until its rows are built
    ///
    ///   nomad view create by-city --into /by-city/ \
    ///     "SELECT city, count(*) AS users FROM '/user/' GROUP BY city"
    ///
    /// The query can have WHERE, GROUP BY, count, sum and avg. Each group becomes a
    /// JSON value under the target prefix, such as /by-city/Berlin. Every user who can
    /// read that prefix sees the aggregates. Only the view can write it.
    #[command(verbatim_doc_comment)]
    Create {
        /// The view's name
        name: String,
        /// The SELECT statement
        #[arg(value_name = "SQL")]
        query: String,
        /// The key prefix for the view's rows; it must have no keys
        #[arg(long, value_name = "PREFIX")]
        into: String,
    },
    /// List the views, with their size and how current they are
    Ls,
    /// Print a view's rows, and the time at which they equal its query
    Show {
        /// The view's name
        name: String,
    },
    /// Delete a view and its rows
    Drop {
        /// The view's name
        name: String,
        #[command(flatten)]
        job: JobArgs,
    },
}

/// A view and its status, as JSON.
#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    view: Definition,
    state: &'static str,
    rows: u64,
    /// The timestamp as text, because JavaScript would round it.
    at: Option<String>,
    age_ms: Option<u64>,
    error: Option<String>,
}

impl View {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            View::Create { name, query, into } => {
                let query = ViewQuery::parse(&query)
                    .map_err(|error| syntax_failure("invalid view", &query, &error))?;
                create(&ui, &session::connect(global).await?, &name, &query, &into).await
            }
            View::Ls => list(&ui, &session::connect(global).await?).await,
            View::Show { name } => show(&ui, &session::connect(global).await?, &name).await,
            View::Drop { name, job } => {
                let client = session::connect(global).await?;
                let view = views::find(&client, &name).await?;
                let dropped = Follower::new(&ui, &client, job)
                    .run(async |job| views::remove(&client, &view, job).await)
                    .await?;
                show_detached(&ui, &dropped).unwrap_or_else(|| {
                    ui.summarize(&dropped, &json!({ "dropped": name }), name)?;
                    note_undo(&ui, &dropped);
                    Ok(Exit::Done)
                })
            }
        }
    }
}

async fn create(ui: &Ui, client: &Client, name: &str, query: &ViewQuery, target: &str) -> CommandResult {
    let (view, _) = ui.report(views::create(client, name, query, target).await?);
    ui.note("after ctrl-C, the build continues in the cluster");
    let interrupted =
        |error| Failure::from(failure(format!("cannot wait for the view {name}"), error)).after_changes();
    let status = view.wait_for(client, None).await.map_err(interrupted)?;
    if let Some(error) = status.error {
        return Err(stopped(name, error));
    }
    let text = format!("the view {name} has {} under {}", counted(status.rows, "row", "rows"), cell(target));
    ui.show(&listed((view, status)), || text, || name.to_owned()).map(|()| Exit::Done)
}

async fn list(ui: &Ui, client: &Client) -> CommandResult {
    let all: Vec<Listed> = views::list(client).await?.into_iter().map(listed).collect();
    if all.is_empty() && !ui.is_json() {
        ui.note("there are no views; nomad view create --help shows how to create one");
        return Ok(Exit::Done);
    }
    let row = |it: &Listed| {
        let age = it.age_ms.map_or("-".to_owned(), |ms| format!("{:.1} s", ms as f64 / 1000.0));
        let (source, target) = (cell(&it.view.source), cell(&it.view.target));
        vec![it.view.name.clone(), it.state.to_owned(), format::count(it.rows), age, source, target]
    };
    ui.list(&all, &["NAME", "STATE", ">ROWS", ">AGE", "SOURCE", "TARGET"], row, |it| it.view.name.clone())?;
    for (name, error) in all.iter().filter_map(|it| Some((&it.view.name, it.error.as_ref()?))) {
        ui.warn(&format!("the view {name} has stopped: {}", cell(error)));
    }
    Ok(Exit::Done)
}

async fn show(ui: &Ui, client: &Client, name: &str) -> CommandResult {
    let view = views::find(client, name).await?;
    let contents =
        view.read(client).await.map_err(|error| failure(format!("cannot read the view {name}"), error))?;
    let (mut printer, status) = (ResultPrinter::new(ui, &contents.columns), contents.status);
    printer.rows(contents.rows)?;
    let at = json!(status.at.map(|at| at.0.to_string()));
    printer.end(&[("query", json!(view.query)), ("at", at), ("error", json!(status.error))])?;
    match (status.error, status.at) {
        (Some(error), _) => Err(stopped(name, error)),
        (None, None) => {
            Err(Failure::new(Exit::No, format!("the view {name} has not been built yet"))
                .hint("nomad view ls"))
        }
        (None, Some(at)) => {
            if printer.is_table() {
                let query = escape::value(view.query.as_bytes());
                ui.note(&format!(
                    "{}, as of {}, of:\n{query}",
                    counted(status.rows, "row", "rows"),
                    format::datetime(at.ms())
                ));
            }
            Ok(Exit::Done)
        }
    }
}

fn listed((view, status): (Definition, ViewStatus)) -> Listed {
    let (state, age_ms) = (view.state(&status), status.age_ms());
    Listed {
        view,
        state,
        rows: status.rows,
        at: status.at.map(|at| at.0.to_string()),
        age_ms,
        error: status.error,
    }
}

fn stopped(name: &str, error: String) -> Failure {
    Failure::new(Exit::No, format!("the view {name} has stopped"))
        .because(error)
        .hint(format!("correct the data, and the view resumes within a minute; or nomad view drop {name}"))
}

fn cell(text: &str) -> String {
    escape::cell(text.as_bytes())
}

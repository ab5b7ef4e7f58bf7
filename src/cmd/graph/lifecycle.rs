//! `nomad graph create`, `ls`, `drop`, `stats` and `check`: the commands on whole graphs.

use std::collections::BTreeMap;

use nodenomad_admin::graphs;
use nodenomad_admin::jobs::JobOptions;
use nodenomad_graph::{CheckReport, Graph, GraphOptions, Stats};
use nodenomad_model::wording::counted;
use nodenomad_view::escape;
use serde::Serialize;
use serde_json::json;

use super::arguments::{GraphArg, SnapshotArgs};
use super::failures::OrGraphFail;
use super::printing::with_progress;
use super::vertex::finish_deletion;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::job::follow::{Follower, JobArgs, note_undo, show_detached};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use crate::output::{format, table};

/// Create a graph
///
/// The graph accepts all labels, edge types and properties. To restrict them or to add indexes, apply a graph schema
/// with `nomad schema apply`. The prefix must be empty, or hold a restored graph, which is then checked.
#[derive(Debug, clap::Args)]
pub struct Create {
    /// Keep the edges of a type sorted by a property, for --newest; for example posted=time
    #[arg(long, value_name = "TYPE=PROPERTY", value_parser = parse_order)]
    order: Vec<(String, String)>,
    #[command(flatten)]
    graph: GraphArg,
}

/// Remove a graph with all its vertices and edges
///
/// Other keys under the prefix stay. Needs the `config` permission, and `read` and `write` on the prefix.
#[derive(Debug, clap::Args)]
pub struct DropGraph {
    #[command(flatten)]
    graph: GraphArg,

    #[command(flatten)]
    job: JobArgs,
}

/// Count the vertices and edges, and list the vertices with the most edges
#[derive(Debug, clap::Args)]
pub struct ShowStats {
    #[command(flatten)]
    snapshot: SnapshotArgs,
}

/// Verify that every edge has all its rows and both its vertices; the exit code is 7 if not
#[derive(Debug, clap::Args)]
pub struct Check {
    /// Rebuild incomplete edges, delete edges that lack a vertex, and finish interrupted deletions
    #[arg(long, add = crate::input::effect::Mutating)]
    repair: bool,
    #[command(flatten)]
    graph: GraphArg,
}

#[derive(Serialize)]
struct Listed {
    prefix: String,
    schema: String,
    order: BTreeMap<String, String>,
}

fn parse_order(text: &str) -> Result<(String, String), String> {
    let (edge_type, property) = text.split_once('=').ok_or("expected TYPE=PROPERTY, as in posted=time")?;
    Ok((edge_type.to_owned(), property.to_owned()))
}

fn cell(text: &str) -> String {
    escape::cell(text.as_bytes())
}

impl Create {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, options) = (global.ui(), GraphOptions { order: self.order.iter().cloned().collect() });
        if options.order.len() < self.order.len() {
            return Err(Failure::usage("an edge type can have only one order"));
        }
        let (client, warnings) = session::connect(global).await?.collecting_warnings();
        let graph = Graph::create(&client, &self.graph.prefix, &options)
            .await
            .or_graph_fail("cannot create the graph")?;
        warnings.take().iter().for_each(|warning| ui.warn(warning));
        let report = check(&ui, &graph, false).await.map_err(Failure::after_changes)?;
        let content = if report.vertices > 0 { format!(" with {}", counts(&report)) } else { String::new() };
        ui.note(&format!("created the graph {}{content}", cell(graph.prefix())));
        ui.after_write().show_json(
            &json!({ "prefix": graph.prefix(), "vertices": report.vertices, "edges": report.edges }),
        )?;
        verdict(&report)
    }
}

pub async fn list(global: &Global) -> CommandResult {
    let schemas =
        session::connect(global).await?.schemas().await.or_fail(|| "cannot list the graphs".to_owned())?;
    let graphs = schemas.iter().filter_map(|stored| {
        let edges = stored.schema.graph()?.edges.iter();
        let order = edges.filter_map(|(name, edge)| Some((name.clone(), edge.order_by.clone()?))).collect();
        let prefix = String::from_utf8_lossy(&stored.record.prefix).into_owned();
        Some(Listed { prefix, schema: stored.record.name.clone(), order })
    });
    let row = |graph: &Listed| {
        let order: Vec<_> = graph.order.iter().map(|(name, property)| format!("{name}={property}")).collect();
        vec![cell(&graph.prefix), cell(&graph.schema), cell(&order.join(", "))]
    };
    global.ui().list(&graphs.collect::<Vec<_>>(), &["PREFIX", "SCHEMA", "ORDER"], row, |graph| {
        graph.prefix.clone()
    })?;
    Ok(Exit::Done)
}

impl DropGraph {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, client, prefix) = (global.ui(), session::connect(global).await?, &self.graph.prefix);
        if !ui.confirm(&format!("Remove the graph {} with all its vertices and edges?", cell(prefix)))? {
            return Ok(Exit::No);
        }
        let mut progress = Progress::start(&ui, "deleting", Unit::Keys, None);
        let remove = async |job: &JobOptions<'_>| {
            graphs::remove(&client, prefix, job, |rows| progress.set_position(rows)).await
        };
        let dropped = Follower::new(&ui, &client, self.job).run(remove).await;
        progress.finish();
        let dropped =
            dropped.or_graph_fail("cannot drop the graph").map_err(|failure| match failure.exit {
                Exit::No => failure.hint("nomad graph ls"),
                _ => failure,
            })?;
        if let Some(shown) = show_detached(&ui, &dropped) {
            return shown;
        }
        ui.warn_all(&dropped.warnings);
        ui.note(&dropped.summary);
        note_undo(&ui, &dropped);
        ui.after_write().show_json(&json!({ "dropped": true })).map(|()| Exit::Done)
    }
}

impl ShowStats {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, snapshot) = (global.ui(), self.snapshot.open(global).await?);
        let stats =
            with_progress(&ui, &snapshot, snapshot.stats()).await.or_graph_fail("cannot read the graph")?;
        ui.show(&stats, || stats_text(&ui, &stats), || format!("{}\t{}", stats.vertices, stats.edges))?;
        warn_of_deletions(&ui, &stats.pending_deletions);
        Ok(Exit::Done)
    }
}

fn stats_text(ui: &Ui, stats: &Stats) -> String {
    let totals = [
        ("vertices", format::count(stats.vertices)),
        ("edges", format::count(stats.edges)),
        ("size", format::size(stats.bytes)),
    ];
    let counts = |counts: &BTreeMap<String, u64>| {
        counts.iter().map(|(name, n)| vec![cell(name), format::count(*n)]).collect()
    };
    let degrees = stats
        .highest_degrees
        .iter()
        .map(|of| vec![cell(&of.id), format::count(of.incoming), format::count(of.outgoing)]);
    let tables: [(&[&str], Vec<Vec<String>>); 3] = [
        (&["LABEL", ">VERTICES"], counts(&stats.labels)),
        (&["TYPE", ">EDGES"], counts(&stats.types)),
        (&["MOST EDGES", ">IN", ">OUT"], degrees.collect()),
    ];
    let tables = tables.into_iter().filter(|(_, rows)| !rows.is_empty());
    let tables = tables.map(|(header, rows)| table::render(ui.columns(), header, rows));
    [table::pairs(&totals)].into_iter().chain(tables).collect::<Vec<_>>().join("\n")
}

impl Check {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, graph) = (global.ui(), self.graph.open(global).await?);
        let mut report = check(&ui, &graph, self.repair).await?;
        if self.repair {
            for id in std::mem::take(&mut report.pending_deletions) {
                finish_deletion(&ui, &graph, &id).await?;
            }
        }
        let text = || match (report.problems, self.repair) {
            (0, _) => format!("{}; no problems", counts(&report)),
            (problems, false) => format!("{}; problems: {problems}", counts(&report)),
            (problems, true) => {
                format!("{}; problems: {problems}, repaired: {}", counts(&report), report.repaired)
            }
        };
        ui.show(&report, text, || report.problems.to_string())?;
        warn_of_deletions(&ui, &report.pending_deletions);
        verdict(&report)
    }
}

async fn check(ui: &Ui, graph: &Graph, repair: bool) -> Result<CheckReport, Failure> {
    const WHAT: &str = "cannot check the graph";
    let snapshot = graph.snapshot().await.or_graph_fail(WHAT)?;
    let work = async { if repair { snapshot.repair().await } else { snapshot.check().await } };
    with_progress(ui, &snapshot, work).await.or_graph_fail(WHAT)
}

fn counts(report: &CheckReport) -> String {
    format!(
        "{} and {}",
        counted(report.vertices, "vertex", "vertices"),
        counted(report.edges, "edge", "edges")
    )
}

fn verdict(report: &CheckReport) -> CommandResult {
    if report.problems == report.repaired {
        return Ok(Exit::Done);
    }
    let failure = Failure::new(Exit::Damaged, "the graph is inconsistent");
    Err(report
        .examples
        .iter()
        .fold(failure, Failure::because)
        .hint("finish the restore that wrote these rows, or run nomad graph check --repair"))
}

fn warn_of_deletions(ui: &Ui, ids: &[String]) {
    if let Some(first) = ids.first() {
        let (first, count) = (cell(first), ids.len());
        ui.warn(&format!(
            "unfinished deletions: {count}, such as {first}; nomad graph check --repair finishes them"
        ));
    }
}

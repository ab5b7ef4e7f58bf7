//! The arguments that several graph commands share.

use std::time::Duration;

use super::failures::{OrGraphFail, parse_failure};
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::time_arg::TimeArg;
use crate::output::failure::Failure;
use crate::output::format;
use nodenomad_graph::{Budget, Direction, EdgeSelection, Filter, Graph, GraphSnapshot, parse_json};

/// Selects a graph.
#[derive(Clone, Debug, clap::Args)]
pub struct GraphArg {
    /// Key prefix of the graph
    #[arg(
        short = 'g',
        long = "graph",
        value_name = "PREFIX",
        default_value = "/graph/",
        env = "NODENOMAD_GRAPH"
    )]
    pub prefix: String,
}

/// Selects a graph and a time.
#[derive(Clone, Debug, clap::Args)]
pub struct SnapshotArgs {
    #[command(flatten)]
    pub graph: GraphArg,

    /// Read as of a past time: a timestamp, a time such as 2026-01-31T12:00:00Z, or -3m for three minutes ago
    #[arg(long, value_name = "TS", allow_hyphen_values = true, value_parser = TimeArg::parse)]
    at: Option<TimeArg>,
}

/// Selects a graph and a time, and limits a read.
#[derive(Clone, Debug, clap::Args)]
pub struct BudgetArgs {
    #[command(flatten)]
    snapshot: SnapshotArgs,

    /// Fail if more edges are read
    #[arg(long, value_name = "N", default_value_t = Budget::default().edges)]
    max_edges: u64,

    /// Fail if intermediate results need more memory
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = format::parse_size)]
    max_memory: u64,

    /// Fail if the read takes longer
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = format::parse_duration)]
    max_time: Duration,
}

/// Selects the edges to follow.
#[derive(Clone, Debug, clap::Args)]
pub struct EdgeArgs {
    /// Edge types to follow, separated by commas [default: all types]
    #[arg(value_name = "TYPES", value_delimiter = ',')]
    types: Vec<String>,

    /// Follow outgoing edges [default]
    #[allow(rustdoc::broken_intra_doc_links, reason = "this is help text for a terminal")]
    #[arg(long, group = "direction")]
    out: bool,

    /// Follow incoming edges
    #[arg(long = "in", group = "direction")]
    incoming: bool,

    /// Follow edges in both directions
    #[arg(long, group = "direction")]
    both: bool,

    /// Follow only the edges whose properties pass this condition, such as 'since >= 2020'
    #[arg(long, value_name = "CONDITION")]
    edge_where: Option<String>,
}

impl GraphArg {
    pub async fn open(&self, global: &Global) -> Result<Graph, Failure> {
        let client = session::connect(global).await?;
        Graph::open(&client, &self.prefix).await.or_graph_fail("cannot open the graph")
    }
}

impl SnapshotArgs {
    pub async fn open(&self, global: &Global) -> Result<GraphSnapshot, Failure> {
        let client = session::connect(global).await?;
        let graph = Graph::open(&client, &self.graph.prefix).await.or_graph_fail("cannot open the graph")?;
        let snapshot = match TimeArg::resolve(self.at, &client).await? {
            Some(at) => graph.snapshot_at(at).await,
            None => graph.snapshot().await,
        };
        snapshot.or_graph_fail("cannot read the graph")
    }
}

impl BudgetArgs {
    pub async fn open(&self, global: &Global) -> Result<GraphSnapshot, Failure> {
        let bytes = usize::try_from(self.max_memory).unwrap_or(usize::MAX);
        Ok(self.snapshot.open(global).await?.with_budget(Budget {
            edges: self.max_edges,
            bytes,
            time: self.max_time,
        }))
    }
}

impl EdgeArgs {
    pub fn selection(&self, newest: Option<u64>) -> Result<EdgeSelection, Failure> {
        let direction = match (self.incoming, self.both) {
            (true, _) => Direction::In,
            (_, true) => Direction::Both,
            _ => Direction::Out,
        };
        Ok(EdgeSelection {
            direction,
            types: self.types.clone(),
            filter: filter(self.edge_where.as_deref())?,
            newest,
        })
    }
}

pub fn filter(text: Option<&str>) -> Result<Option<Filter>, Failure> {
    text.map(|text| Filter::parse(text).map_err(|error| parse_failure("invalid condition", text, error)))
        .transpose()
}

/// Parses `NAME=TEXT` or `NAME:=JSON`.
pub fn parse_property(argument: &str) -> Result<(String, serde_json::Value), String> {
    let (name, text) = argument.split_once('=').ok_or("expected NAME=TEXT or NAME:=JSON")?;
    let (name, value) = match name.strip_suffix(':') {
        Some(name) => (
            name,
            parse_json(text.as_bytes())
                .ok_or("the value after := must be JSON, with integers of 64 bits; use = for text")?,
        ),
        None => (name, text.into()),
    };
    if name.is_empty() { Err("the name is empty".to_owned()) } else { Ok((name.to_owned(), value)) }
}

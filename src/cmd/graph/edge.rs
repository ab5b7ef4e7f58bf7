//! `nomad graph edge`: writes, reads and deletes one edge.

use std::time::Duration;

use serde_json::{Value as Json, json};

use super::arguments::{GraphArg, SnapshotArgs, parse_property};
use super::failures::OrGraphFail;
use super::printing::{describe, pattern};
use crate::cluster::global::Global;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::json;
use nodenomad_graph::{Edge, EdgeId};
use nodenomad_net::rng::Rng;

/// Write, read or delete an edge
#[derive(Debug, clap::Subcommand)]
pub enum EdgeCommand {
    /// Create an edge between two vertices, or replace its properties and expiry time
    Put {
        #[command(flatten)]
        edge: EdgeName,
        /// NAME=TEXT or NAME:=JSON, as in since:=2020
        #[arg(value_name = "PROPERTY", value_parser = parse_property)]
        properties: Vec<(String, Json)>,
        /// Time until the edge expires, such as 30s or 2h
        #[arg(long, value_name = "DURATION", value_parser = format::parse_duration)]
        ttl: Option<Duration>,
        /// Add another edge with the same ends and type, and print its random rank
        #[arg(long, conflicts_with = "rank")]
        parallel: bool,
        #[command(flatten)]
        graph: GraphArg,
    },
    /// Print an edge; the exit code is 1 if it does not exist
    Get {
        #[command(flatten)]
        edge: EdgeName,
        #[command(flatten)]
        snapshot: SnapshotArgs,
    },
    /// Delete an edge; the exit code is 1 if it does not exist
    Del {
        #[command(flatten)]
        edge: EdgeName,
        #[command(flatten)]
        graph: GraphArg,
    },
}

#[derive(Debug, clap::Args)]
pub struct EdgeName {
    /// ID of the vertex at which the edge starts
    from: String,
    /// Type of the edge
    #[arg(value_name = "TYPE")]
    edge_type: String,
    /// ID of the vertex at which the edge ends
    to: String,
    /// Number that distinguishes edges with the same ends and type
    #[arg(long, value_name = "N", default_value_t = 0)]
    rank: u64,
}

impl EdgeName {
    fn id(self) -> EdgeId {
        EdgeId { from: self.from, edge_type: self.edge_type, to: self.to, rank: self.rank }
    }
}

impl EdgeCommand {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            EdgeCommand::Put { edge, properties, ttl, parallel, graph } => {
                let id = if parallel { edge.id().parallel(&Rng::system()) } else { edge.id() };
                let edge = Edge { id, properties: properties.into_iter().collect(), expires_at_ms: None };
                let graph = graph.open(global).await?;
                let written = match ttl {
                    Some(ttl) => graph.put_edge_for(&edge, ttl).await,
                    None => graph.put_edge(&edge).await,
                };
                written.or_graph_fail("cannot write the edge")?;
                if parallel && !ui.is_json() {
                    ui.after_write().line(&edge.id.rank.to_string())?;
                }
                ui.after_write().show_json(&edge)?;
            }
            EdgeCommand::Get { edge, snapshot } => {
                let id = edge.id();
                let found =
                    snapshot.open(global).await?.edge(&id).await.or_graph_fail("cannot read the edge")?;
                let edge = found.ok_or_else(|| missing(&id))?;
                let expiry = edge.expires_at_ms.map(|ms| format!(", expires at {}", format::datetime(ms)));
                let heading = pattern(&id) + &expiry.unwrap_or_default();
                ui.show(&edge, || describe(heading, &edge.properties), || json(&edge.properties, false))?;
            }
            EdgeCommand::Del { edge, graph } => {
                let id = edge.id();
                if !graph
                    .open(global)
                    .await?
                    .delete_edge(&id)
                    .await
                    .or_graph_fail("cannot delete the edge")?
                {
                    return Err(missing(&id));
                }
                ui.after_write().show_json(&json!({ "deleted": true }))?;
            }
        }
        Ok(Exit::Done)
    }
}

fn missing(id: &EdgeId) -> Failure {
    Failure::new(Exit::No, format!("the edge {} does not exist", pattern(id)))
        .hint("nomad graph neighbors ID lists the edges of a vertex")
}

//! `nomad graph`: the commands for property graphs. The crate `nodenomad-graph` implements the graphs.

pub mod files;
pub mod draw;
mod failures;
mod arguments;
mod printing;
mod vertex;
mod edge;
mod walk;
mod query;
pub mod import;
mod export;
mod lifecycle;

pub(crate) use failures::OrGraphFail;

use crate::cluster::global::Global;
use crate::output::failure::CommandResult;

/// Store and query property graphs
///
///   nomad graph create
///   nomad graph vertex put person/alice name=Alice age:=30
///   nomad graph vertex put person/bob name=Bob
///   nomad graph edge put person/alice knows person/bob since:=2020
///   nomad graph traverse person/alice --draw
///
/// A graph has vertices and directed edges, both with JSON properties. It is stored
/// under a key prefix, which is /graph/ unless -g or NODENOMAD_GRAPH names another.
#[derive(Debug, clap::Subcommand)]
#[command(verbatim_doc_comment)]
pub enum GraphCommand {
    Create(lifecycle::Create),
    /// List the graphs
    Ls,
    #[command(subcommand)]
    Vertex(vertex::VertexCommand),
    #[command(subcommand)]
    Edge(edge::EdgeCommand),
    #[command(add = crate::input::effect::ReadOnly)]
    Find(walk::Find),
    #[command(add = crate::input::effect::ReadOnly)]
    Neighbors(walk::ListNeighbors),
    #[command(add = crate::input::effect::ReadOnly)]
    Traverse(walk::Traverse),
    #[command(add = crate::input::effect::ReadOnly)]
    Path(walk::ShortestPath),
    #[command(add = crate::input::effect::ReadOnly)]
    Query(query::CypherQuery),
    Import(import::Import),
    #[command(add = crate::input::effect::ReadOnly)]
    Export(export::Export),
    #[command(add = crate::input::effect::ReadOnly)]
    Stats(lifecycle::ShowStats),
    #[command(add = crate::input::effect::ReadOnly)]
    Check(lifecycle::Check),
    Drop(lifecycle::DropGraph),
}

impl GraphCommand {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            GraphCommand::Create(create) => create.run(global).await,
            GraphCommand::Ls => lifecycle::list(global).await,
            GraphCommand::Vertex(vertex) => vertex.run(global).await,
            GraphCommand::Edge(edge) => edge.run(global).await,
            GraphCommand::Find(find) => find.run(global).await,
            GraphCommand::Neighbors(neighbors) => neighbors.run(global).await,
            GraphCommand::Traverse(traverse) => traverse.run(global).await,
            GraphCommand::Path(path) => path.run(global).await,
            GraphCommand::Query(query) => query.run(global).await,
            GraphCommand::Import(import) => import.run(global).await,
            GraphCommand::Export(export) => export.run(global).await,
            GraphCommand::Stats(stats) => stats.run(global).await,
            GraphCommand::Check(check) => check.run(global).await,
            GraphCommand::Drop(drop) => drop.run(global).await,
        }
    }
}

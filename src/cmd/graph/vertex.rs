//! `nomad graph vertex`: writes, reads and deletes one vertex.

use serde_json::{Value as Json, json};

use super::arguments::{GraphArg, SnapshotArgs, parse_property};
use super::failures::OrGraphFail;
use super::printing::describe;
use crate::cluster::global::Global;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::progress::{Progress, Unit};
use crate::output::ui::{Ui, json};
use nodenomad_graph::{Deletion, Graph, Vertex};
use nodenomad_net::rng::Rng;

/// Write, read or delete a vertex
#[derive(Debug, clap::Subcommand)]
pub enum VertexCommand {
    /// Create a vertex, or replace its label and properties
    ///
    /// The vertex keeps its edges. An ID such as person/alice gives it the label `person`, unless --label names another.
    Put {
        /// ID of the vertex
        id: String,
        #[command(flatten)]
        content: Content,
    },
    /// Create a vertex with a random ID, and print the ID
    Add {
        /// Start the ID with this ID and a slash, so that the two vertices are stored together
        #[arg(long, value_name = "ID")]
        near: Option<String>,
        #[command(flatten)]
        content: Content,
    },
    /// Change some properties of a vertex
    Set {
        /// ID of the vertex
        id: String,
        /// NAME=TEXT or NAME:=JSON; NAME:=null removes the property
        #[arg(value_name = "PROPERTY", required = true, value_parser = parse_property)]
        properties: Vec<(String, Json)>,
        #[command(flatten)]
        graph: GraphArg,
    },
    /// Print a vertex; the exit code is 1 if it does not exist
    Get {
        /// ID of the vertex
        id: String,
        #[command(flatten)]
        snapshot: SnapshotArgs,
    },
    /// Delete a vertex and its edges; the exit code is 1 if it does not exist
    ///
    /// The vertex and its edges disappear at once. If there are many edges, the command then removes them from storage.
    /// If that is interrupted, run the command again.
    Del {
        /// ID of the vertex
        id: String,
        #[command(flatten)]
        graph: GraphArg,
    },
}

#[derive(Debug, clap::Args)]
pub struct Content {
    /// NAME=TEXT or NAME:=JSON, as in name=Alice age:=30
    #[arg(value_name = "PROPERTY", value_parser = parse_property)]
    properties: Vec<(String, Json)>,
    /// Label of the vertex
    #[arg(long)]
    label: Option<String>,
    #[command(flatten)]
    graph: GraphArg,
}

impl VertexCommand {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        match self {
            VertexCommand::Put { id, mut content } => {
                let implied =
                    id.split_once('/').map(|(label, _)| label.to_owned()).filter(|label| !label.is_empty());
                content.label = content.label.or(implied);
                ui.after_write().show_json(&content.write(global, id).await?)?;
            }
            VertexCommand::Add { near, content } => {
                let prefix =
                    near.or_else(|| content.label.clone()).map(|start| start + "/").unwrap_or_default();
                let vertex = content.write(global, Vertex::random_id(&prefix, &Rng::system())).await?;
                ui.after_write().show(
                    &vertex,
                    || describe(vertex.id.clone(), &<_>::default()),
                    || vertex.id.clone(),
                )?;
            }
            VertexCommand::Set { id, properties, graph } => {
                let updated =
                    graph.open(global).await?.update_vertex(&id, &properties.into_iter().collect()).await;
                ui.after_write().show_json(&updated.or_graph_fail("cannot update the vertex")?)?;
            }
            VertexCommand::Get { id, snapshot } => {
                let found =
                    snapshot.open(global).await?.vertex(&id).await.or_graph_fail("cannot read the vertex")?;
                let vertex = found.ok_or_else(|| missing(&id))?;
                let heading = vertex.label.as_ref().map_or(id.clone(), |label| format!("{id} :{label}"));
                ui.show(
                    &vertex,
                    || describe(heading, &vertex.properties),
                    || json(&vertex.properties, false),
                )?;
            }
            VertexCommand::Del { id, graph } => {
                let graph = graph.open(global).await?;
                match graph.delete_vertex(&id).await.or_graph_fail("cannot delete the vertex")? {
                    Deletion::Absent => return Err(missing(&id)),
                    Deletion::Done => {}
                    Deletion::Pending => finish_deletion(&ui, &graph, &id).await?,
                }
                ui.after_write().show_json(&json!({ "deleted": true }))?;
            }
        }
        Ok(Exit::Done)
    }
}

impl Content {
    async fn write(self, global: &Global, id: String) -> Result<Vertex, Failure> {
        let vertex = Vertex { id, label: self.label, properties: self.properties.into_iter().collect() };
        self.graph.open(global).await?.put_vertex(&vertex).await.or_graph_fail("cannot write the vertex")?;
        Ok(vertex)
    }
}

pub async fn finish_deletion(ui: &Ui, graph: &Graph, id: &str) -> Result<(), Failure> {
    const WHAT: &str = "the vertex is deleted, but its edges cannot be removed from storage";
    let unfinished = |failure: Failure| failure.after_changes().hint("run the command again");
    let edges = graph.stored_edges(id).await.or_graph_fail(WHAT).map_err(unfinished)?;
    let mut progress = Progress::start(ui, "removing edges", Unit::Keys, Some(edges));
    let finished = graph.finish_deletion(id, |removed| progress.set_position(removed.min(edges))).await;
    progress.finish();
    finished.or_graph_fail(WHAT).map_err(unfinished)
}

fn missing(id: &str) -> Failure {
    Failure::new(Exit::No, format!("the vertex {id} does not exist"))
        .hint("nomad graph find lists the vertices")
}

//! `nomad graph find`, `neighbors`, `traverse` and `path`: the reads that need no query language.

use nodenomad_graph::{Filter, GraphSnapshot, Neighbor, Neighbors};
use nodenomad_model::wording::counted;
use nodenomad_query::Value;
use nodenomad_view::escape;
use serde_json::json;

use super::arguments::{BudgetArgs, EdgeArgs, filter};
use super::draw::Drawing;
use super::failures::OrGraphFail;
use super::printing::{Listing, is_for_people, to_value, vertex_row, with_progress};
use crate::cluster::global::Global;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;

/// List the vertices that have a label and pass a condition
///
/// A condition on `id` or on an indexed property is a lookup. Any other condition reads the whole graph.
#[derive(Debug, clap::Args)]
pub struct Find {
    /// Label of the vertices; * or nothing matches all labels
    label: Option<String>,
    /// Condition in SQL syntax, such as "age > 25 AND city = 'Berlin'"
    condition: Option<String>,
    /// Maximum number of vertices
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    #[command(flatten)]
    reading: BudgetArgs,
}

/// List the edges of a vertex, and the vertices at their other ends
#[derive(Debug, clap::Args)]
pub struct ListNeighbors {
    #[command(flatten)]
    walk: Walk,
    /// Print only the number of edges
    #[arg(long, conflicts_with_all = ["condition", "vertices", "limit", "draw"])]
    count: bool,
}

/// List the vertices within some hops of a vertex, nearest first
#[derive(Debug, clap::Args)]
pub struct Traverse {
    #[command(flatten)]
    walk: Walk,
    /// Maximum number of hops
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    depth: u32,
}

#[derive(Debug, clap::Args)]
struct Walk {
    /// ID of the vertex at which to start
    id: String,
    #[command(flatten)]
    edges: EdgeArgs,
    /// Follow only the N edges of each vertex with the highest values of the type's ordering property
    #[arg(long, value_name = "N")]
    newest: Option<u64>,
    /// List only the vertices that pass this condition, such as 'age > 25'
    #[arg(long = "where", value_name = "CONDITION")]
    condition: Option<String>,
    /// Also print the label and properties of each vertex
    #[arg(long, conflicts_with = "draw")]
    vertices: bool,
    /// Maximum number of results
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Draw the result as a tree
    #[arg(long)]
    draw: bool,
    #[command(flatten)]
    reading: BudgetArgs,
}

/// Print a shortest path between two vertices; the exit code is 1 if there is none
#[derive(Debug, clap::Args)]
pub struct ShortestPath {
    /// ID of the first vertex
    from: String,
    /// ID of the last vertex
    to: String,
    #[command(flatten)]
    edges: EdgeArgs,
    /// Maximum number of edges in the path
    #[arg(long, value_name = "N", default_value_t = 10)]
    max: u32,
    #[command(flatten)]
    reading: BudgetArgs,
}

/// The number of results that a limit still allows.
fn remaining(limit: Option<u64>, used: u64) -> usize {
    limit.map_or(usize::MAX, |limit| usize::try_from(limit - used).unwrap_or(usize::MAX))
}

pub fn announce_scan(ui: &Ui) {
    if is_for_people(ui) {
        ui.note("scanning the whole graph, because the start has no ID or indexed property");
    }
}

pub fn refuse_json_drawing(ui: &Ui, draw: bool) -> Result<(), Failure> {
    match draw && ui.is_json() {
        true => Err(Failure::usage("--draw cannot be used with JSON output").hint("omit one of them")),
        false => Ok(()),
    }
}

impl Find {
    pub async fn run(self, global: &Global) -> CommandResult {
        const WHAT: &str = "cannot find the vertices";
        if self.condition.is_none()
            && self.label.as_ref().is_some_and(|label| label.contains(['=', '<', '>']))
        {
            return Err(Failure::usage("the first argument is a label, not a condition")
                .hint("nomad graph find '*' CONDITION matches all labels"));
        }
        let label = self.label.as_deref().filter(|label| *label != "*").map(Filter::label);
        let condition = filter(self.condition.as_deref())?;
        let (ui, snapshot, has_condition) =
            (global.ui(), self.reading.open(global).await?, condition.is_some());
        let mut vertices = snapshot
            .find(label.into_iter().chain(condition).reduce(Filter::and))
            .await
            .or_graph_fail(WHAT)?;
        if has_condition && vertices.scans_all_vertices() {
            announce_scan(&ui);
        }
        let mut listing = Listing::new(&ui, &snapshot, &["id", "label", "properties"]);
        let printed = async {
            while remaining(self.limit, listing.rows) > 0
                && let Some(page) = listing.wait(vertices.next_page()).await.or_graph_fail(WHAT)?
            {
                listing
                    .print(page.iter().take(remaining(self.limit, listing.rows)).map(vertex_row).collect())?;
            }
            Ok(())
        };
        let outcome = printed.await;
        listing.end(outcome).map(|()| Exit::Done)
    }
}

impl ListNeighbors {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, walk) = (global.ui(), self.walk);
        let selection = walk.edges.selection(walk.newest)?;
        let snapshot = walk.reading.open(global).await?;
        if self.count {
            let count =
                snapshot.count_edges(&walk.id, &selection).await.or_graph_fail("cannot count the edges")?;
            ui.show(&json!({ "edges": count }), || count.to_string(), || count.to_string())?;
            return Ok(Exit::Done);
        }
        let neighbors =
            snapshot.neighbors(&walk.id, &selection).or_graph_fail("cannot read the neighbors")?;
        walk.print(&ui, &snapshot, neighbors, false).await
    }
}

impl Traverse {
    pub async fn run(self, global: &Global) -> CommandResult {
        let selection = self.walk.edges.selection(self.walk.newest)?;
        let snapshot = self.walk.reading.open(global).await?;
        let reached = snapshot
            .traverse(&self.walk.id, &selection, self.depth)
            .or_graph_fail("cannot traverse the graph")?;
        self.walk.print(&global.ui(), &snapshot, reached, true).await
    }
}

impl Walk {
    async fn print(
        &self,
        ui: &Ui,
        snapshot: &GraphSnapshot,
        mut neighbors: Neighbors,
        has_depth: bool,
    ) -> CommandResult {
        refuse_json_drawing(ui, self.draw)?;
        if self.vertices || self.condition.is_some() {
            neighbors = neighbors.with_vertices(filter(self.condition.as_deref())?);
        }
        let is_table = is_for_people(ui);
        let mut columns = if is_table {
            vec!["id", "depth", "edge", "edge properties"]
        } else {
            vec!["id", "depth", "edge"]
        };
        columns.retain(|name| has_depth || *name != "depth");
        columns.extend(if self.vertices { &["label", "properties"][..] } else { &[] });
        let (mut listing, mut drawing, mut taken) =
            (Listing::new(ui, snapshot, &columns), Drawing::default(), 0);
        drawing.add_vertex(&self.id)?;
        let printed = async {
            while remaining(self.limit, taken) > 0
                && let Some(mut page) =
                    listing.wait(neighbors.next_page()).await.or_graph_fail("cannot read the edges")?
            {
                page.truncate(remaining(self.limit, taken));
                taken += page.len() as u64;
                match self.draw {
                    true => page.iter().try_for_each(|neighbor| drawing.add_edge(&neighbor.edge.id))?,
                    false => listing.print(
                        page.iter().map(|neighbor| self.row(neighbor, has_depth, is_table)).collect(),
                    )?,
                }
            }
            Ok(())
        };
        let outcome = printed.await;
        if self.draw {
            drop(listing);
            outcome.and_then(|()| ui.line(&drawing.render()))?;
        } else {
            listing.end(outcome)?;
        }
        Ok(Exit::Done)
    }

    fn row(&self, neighbor: &Neighbor, has_depth: bool, is_table: bool) -> Vec<Value> {
        let (mut row, edge) = (vec![Value::from(neighbor.id.as_str())], &neighbor.edge);
        row.extend(has_depth.then(|| Value::Int(neighbor.depth.into())));
        if is_table {
            let (near, edge_type) = (edge.id.other_end(&neighbor.id), &edge.id.edge_type);
            let rank = if edge.id.rank == 0 { String::new() } else { format!(" #{}", edge.id.rank) };
            let (left, right) = if edge.id.to == neighbor.id { ("-", "->") } else { ("<-", "-") };
            row.extend([
                Value::Text(format!("{near} {left}{edge_type}{rank}{right}")),
                to_value(&edge.properties),
            ]);
        } else {
            row.push(to_value(edge));
        }
        row.extend(
            neighbor
                .vertex
                .iter()
                .filter(|_| self.vertices)
                .flat_map(|vertex| vertex_row(vertex).split_off(1)),
        );
        row
    }
}

impl ShortestPath {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, selection) = (global.ui(), self.edges.selection(None)?);
        let snapshot = self.reading.open(global).await?;
        let search = snapshot.shortest_path(&self.from, &self.to, &selection, self.max);
        let Some(path) = with_progress(&ui, &snapshot, search).await.or_graph_fail("cannot find a path")?
        else {
            return Err(Failure::new(Exit::No, format!("no path leads from {} to {}", self.from, self.to))
                .because(format!("the search covered paths of up to {}", counted(self.max, "edge", "edges")))
                .hint("a higher --max, or --both to ignore the direction of edges"));
        };
        let lines = || {
            let steps = path.edges.iter().zip(&path.vertices[1..]).map(|(edge, to)| {
                let (left, right) = if edge.id.to == to.id { ("─", "─▶") } else { ("◀─", "─") };
                format!("  {left} {} {right} {}", edge.id.edge_type, to.id)
            });
            let lines =
                [self.from.clone()].into_iter().chain(steps).map(|line| escape::cell(line.as_bytes()));
            lines.collect::<Vec<_>>().join("\n")
        };
        ui.show(&path, lines, || path.vertices.iter().map(|vertex| vertex.id.clone() + "\n").collect())?;
        Ok(Exit::Done)
    }
}

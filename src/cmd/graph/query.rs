//! `nomad graph query`: runs a query in the Cypher subset.

use nodenomad_graph::Properties;
use nodenomad_graph::cypher::{Query, StepReport, Value};
use nodenomad_model::requests::text;
use nodenomad_query::TEXT_MAX_BYTES;
use nodenomad_view::escape;
use serde_json::{Value as Json, json};

use super::arguments::{BudgetArgs, parse_property};
use super::draw::Drawing;
use super::failures::{OrGraphFail, parse_failure};
use super::printing::{Listing, is_for_people, pattern, to_value};
use super::walk::{announce_scan, refuse_json_drawing};
use crate::cluster::global::Global;
use crate::input::source;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::results::report_warnings;
use crate::output::ui::{Ui, json};

const WHAT: &str = "the query failed";

/// Query a graph with a read-only subset of Cypher
///
///   nomad graph query "MATCH (a:person)-[:knows]->(b) RETURN a.name, count(b)"
///   nomad graph query 'MATCH ({id: $id})-[*1..3]-(b) RETURN DISTINCT b' -p id=alice
///
/// A query has MATCH, OPTIONAL MATCH, UNWIND and WITH in any order, and ends with
/// RETURN. It reads one snapshot. A terminal gets a table, and a pipe gets JSON
/// lines. An unknown name or a type mismatch causes a warning on stderr.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
#[allow(rustdoc::broken_intra_doc_links, reason = "this is help text for a terminal")]
pub struct CypherQuery {
    /// The query, or - to read it from stdin
    #[arg(value_name = "CYPHER")]
    text: String,
    /// The value of $NAME in the query: NAME=TEXT or NAME:=JSON
    #[arg(short, long = "param", value_name = "NAME=VALUE", value_parser = parse_property)]
    parameters: Vec<(String, Json)>,
    /// Print the query's steps instead of running it
    #[arg(long, group = "instead")]
    explain: bool,
    /// Run the query, and print the cost of each step instead of the result
    #[arg(long, group = "instead")]
    profile: bool,
    /// Draw the vertices, edges and paths of the result as trees
    #[arg(long, group = "instead")]
    draw: bool,
    /// Fail if the query has a warning
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    reading: BudgetArgs,
}

impl CypherQuery {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        refuse_json_drawing(&ui, self.draw)?;
        let text = if self.text == "-" { read_stdin()? } else { self.text };
        let query = Query::parse(&text, &self.parameters.into_iter().collect());
        let query = query.map_err(|error| parse_failure("invalid query", &text, error))?;
        let snapshot = self.reading.open(global).await?;
        let mut execution = snapshot.execute(&query).await.or_graph_fail(WHAT)?;
        if self.explain || query.is_explain() {
            print_steps(&ui, execution.steps(), false)?;
            return report_warnings(&ui, &execution.warnings().await, self.strict);
        }
        if execution.scans_all_vertices() {
            announce_scan(&ui);
        }
        let (mut listing, mut drawing) = (Listing::new(&ui, &snapshot, &query.columns()), Drawing::default());
        let cell = if is_for_people(&ui) { table_cell } else { to_value::<Value> };
        let printed = async {
            while let Some(page) = listing.wait(execution.next_page()).await.or_graph_fail(WHAT)? {
                if self.draw {
                    page.iter().flatten().try_for_each(|value| draw(&mut drawing, value))?;
                } else if !self.profile {
                    listing.print(page.iter().map(|row| row.iter().map(cell).collect()).collect())?;
                }
            }
            Ok::<(), Failure>(())
        };
        let outcome = printed.await;
        let warnings = if outcome.is_ok() { listing.wait(execution.warnings()).await } else { Vec::new() };
        if !self.draw && !self.profile {
            listing.summary.push(("warnings", json!(warnings)));
            listing.end(outcome)?;
            return report_warnings(&ui, &warnings, self.strict);
        }
        drop(listing);
        if self.profile {
            // The costs show why a query has exceeded its budget.
            print_steps(&ui, execution.steps(), true)?;
        }
        outcome?;
        match drawing.render() {
            picture if !picture.is_empty() => ui.line(&picture)?,
            _ if self.draw => ui.note("nothing to draw: the result has no vertices, edges or paths"),
            _ => {}
        }
        report_warnings(&ui, &warnings, self.strict)
    }
}

fn read_stdin() -> Result<String, Failure> {
    // This is more than the parser accepts in any encoding, so the parser reports the limit.
    let read = source::read("-".as_ref(), 8 * TEXT_MAX_BYTES as u64);
    let bytes = read.or_fail(|| "cannot read the query from stdin".to_owned())?;
    text::to_string(&bytes).map_err(|error| Failure::usage("the query is not text").caused_by(&error))
}

fn print_steps(ui: &Ui, steps: &[StepReport], has_costs: bool) -> Result<(), Failure> {
    let items = steps.iter().map(|step| match has_costs {
        true => {
            let time_ms = step.time.as_millis() as u64;
            json!({ "step": step.description, "edges": step.edges, "matches": step.matches, "time_ms": time_ms })
        }
        false => json!({ "step": step.description }),
    });
    let name = |item: &Json| escape::cell(item["step"].as_str().unwrap_or_default().as_bytes());
    let row = |item: &Json| {
        let costs = ["edges", "matches", "time_ms"].into_iter().filter_map(|cost| item[cost].as_u64());
        [name(item)].into_iter().chain(costs.map(format::count)).collect()
    };
    let header = ["STEP", ">EDGES", ">MATCHES", ">MS"];
    ui.list(&items.collect::<Vec<_>>(), &header[..if has_costs { 4 } else { 1 }], row, name)
}

/// Writes vertices, edges and paths as patterns, which are shorter than their JSON.
fn table_cell(value: &Value) -> nodenomad_query::Value {
    let braces = |properties: &Properties| {
        if properties.is_empty() { String::new() } else { format!(" {}", json(properties, false)) }
    };
    match value {
        Value::Vertex(vertex) => format!("({}{})", vertex.id, braces(&vertex.properties)).into(),
        Value::Edge(edge) => (pattern(&edge.id) + &braces(&edge.properties)).into(),
        Value::Path(path) => {
            let steps = path.edges.iter().zip(&path.vertices[1..]).map(|(edge, to)| {
                let (left, right) = if edge.id.to == to.id { ("", ">") } else { ("<", "") };
                format!("{left}-[:{}]-{right}({})", edge.id.edge_type, to.id)
            });
            format!("({}){}", path.vertices[0].id, steps.collect::<String>()).into()
        }
        Value::List(items) => nodenomad_query::Value::List(items.iter().map(table_cell).collect()),
        other => to_value(other),
    }
}

fn draw(drawing: &mut Drawing, value: &Value) -> Result<(), Failure> {
    match value {
        Value::Vertex(vertex) => drawing.add_vertex(&vertex.id),
        Value::Edge(edge) => drawing.add_edge(&edge.id),
        Value::Path(path) => {
            drawing.add_vertex(&path.vertices[0].id)?;
            path.edges.iter().try_for_each(|edge| drawing.add_edge(&edge.id))
        }
        Value::List(items) => items.iter().try_for_each(|item| draw(drawing, item)),
        Value::Map(map) => map.values().try_for_each(|item| draw(drawing, item)),
        _ => Ok(()),
    }
}

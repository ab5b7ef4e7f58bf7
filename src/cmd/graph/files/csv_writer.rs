//! Writes vertices and edges as one CSV table, with typed columns in the style of Neo4j's import files.
//!
//! Text that a spreadsheet would run as a formula gets an apostrophe, which the import removes again.

use nodenomad_graph::Element;
use nodenomad_view::escape;

use super::property::{PropertyType, PropertyTypes, properties_of};
use crate::output::failure::Failure;
use crate::output::spreadsheet::text_cell;

const STRUCTURE: [&str; 7] = [":ID", ":LABEL", ":START_ID", ":TYPE", ":END_ID", ":RANK", ":EXPIRES_AT_MS"];

pub struct CsvWriter {
    columns: Vec<(String, PropertyType)>,
}

impl CsvWriter {
    pub fn new(types: PropertyTypes) -> CsvWriter {
        let mut all = types.vertices;
        for (name, of_edges) in types.edges {
            all.entry(name).or_default().extend(of_edges);
        }
        let columns = all.into_iter().map(|(name, types)| match (types.len(), types.first()) {
            (1, Some(only)) => (name, *only),
            _ => (name, PropertyType::Json),
        });
        CsvWriter { columns: columns.collect() }
    }

    /// Starts with a byte order mark, without which Excel assumes a legacy encoding.
    pub fn header(&self) -> Result<String, Failure> {
        if let Some((name, _)) = self.columns.iter().find(|(name, _)| name.contains(['\r', '\n'])) {
            let name = escape::short(name.as_bytes(), 60);
            return Err(Failure::usage(format!("cannot write the property `{name}` as CSV"))
                .because("an import needs the header on one line, but the name has a line break")
                .hint("--format jsonl"));
        }
        let properties =
            self.columns.iter().map(|(name, kind)| text_cell(&format!("{name}:{}", kind.name())));
        Ok(format!("\u{feff}{}", line(STRUCTURE.map(String::from).into_iter().chain(properties))))
    }

    pub fn row(&self, element: &Element) -> String {
        let mut cells = vec![String::new(); STRUCTURE.len()];
        match element {
            Element::Vertex(vertex) => {
                cells[0] = text_cell(&vertex.id);
                cells[1] = vertex.label.as_deref().map(text_cell).unwrap_or_default();
            }
            Element::Edge(edge) => {
                let names = [&edge.id.from, &edge.id.edge_type, &edge.id.to];
                cells[2..5].clone_from_slice(&names.map(|name| text_cell(name)));
                cells[5] = edge.id.rank.to_string();
                cells[6] = edge.expires_at_ms.map(|ms| ms.to_string()).unwrap_or_default();
            }
        }
        let properties = self.columns.iter().map(|(name, kind)| match properties_of(element).get(name) {
            None => String::new(),
            // A negative number is not a formula.
            Some(value) if value.is_number() => value.to_string(),
            Some(value) => text_cell(&kind.format(value)),
        });
        line(cells.into_iter().chain(properties))
    }
}

fn line(cells: impl Iterator<Item = String>) -> String {
    cells.collect::<Vec<_>>().join(",") + "\r\n"
}

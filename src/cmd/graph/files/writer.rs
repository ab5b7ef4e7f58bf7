//! Formats vertices and edges in one of the export formats.

use super::csv_writer::CsvWriter;
use super::graphml_writer::{FOOTER, GraphmlWriter};
use super::property::PropertyTypes;
use crate::output::failure::Failure;
use crate::output::ui::json;
use nodenomad_graph::Element;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FileFormat {
    /// One JSON object per line
    Jsonl,
    /// One table with a column for each property
    Csv,
    /// XML for Gephi, yEd, NetworkX, igraph and TinkerPop
    Graphml,
}

pub enum Writer {
    Json,
    Csv(CsvWriter),
    Graphml(GraphmlWriter),
}

impl Writer {
    /// `types` must cover all elements, unless the format is JSON lines.
    pub fn new(format: FileFormat, types: PropertyTypes) -> Writer {
        match format {
            FileFormat::Jsonl => Writer::Json,
            FileFormat::Csv => Writer::Csv(CsvWriter::new(types)),
            FileFormat::Graphml => Writer::Graphml(GraphmlWriter::new(types)),
        }
    }

    pub fn header(&self) -> Result<String, Failure> {
        match self {
            Writer::Json => Ok(String::new()),
            Writer::Csv(table) => table.header(),
            Writer::Graphml(document) => document.header(),
        }
    }

    pub fn element(&self, element: &Element) -> Result<String, Failure> {
        match self {
            Writer::Json => Ok(json(element, false) + "\n"),
            Writer::Csv(table) => Ok(table.row(element)),
            Writer::Graphml(document) => document.element(element),
        }
    }

    pub fn footer(&self) -> &'static str {
        if matches!(self, Writer::Graphml(_)) { FOOTER } else { "" }
    }
}

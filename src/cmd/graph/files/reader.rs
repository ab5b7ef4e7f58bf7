//! Reads the vertices and edges of an import in JSON, GraphML or a table.

use tokio::io::AsyncBufRead;

use super::csv_reader::{CsvReader, Header};
use super::graphml_reader::GraphmlReader;
use crate::input::detect::{Format, Formats, begins_json, detect};
use crate::input::json_values::JsonValues;
use crate::input::lines::Lines;
use crate::output::failure::Failure;
use nodenomad_graph::{Element, RecordDefaults};

const JSON_HINT: &str =
    r#"write a vertex as {"id":"a","name":"Alice"} and an edge as {"from":"a","type":"knows","to":"b"}"#;

pub enum Reader<R> {
    Json(Box<JsonValues<R>>),
    Csv(Box<CsvReader<R>>),
    Graphml(Box<GraphmlReader<R>>),
}

impl<R: AsyncBufRead + Unpin> Reader<R> {
    /// Reads up to the first record.
    pub async fn open(source: R, warn: &dyn Fn(&str)) -> Result<Reader<R>, Failure> {
        let mut lines = Lines::new(source);
        Ok(match detect(&mut lines, &GraphFormats, None, warn).await? {
            Format::Document(Document::Json) => Reader::Json(Box::new(JsonValues::new(lines))),
            Format::Document(Document::Graphml) => Reader::Graphml(Box::new(GraphmlReader::new(lines))),
            Format::Table(header) => Reader::Csv(Box::new(CsvReader::new(lines, header)?)),
        })
    }

    pub async fn next(
        &mut self,
        defaults: &RecordDefaults,
        warn: &dyn Fn(&str),
    ) -> Result<Option<Element>, Failure> {
        match self {
            Reader::Json(values) => {
                let parsed = values.next().await?.map(|text| Element::from_json(&text, defaults));
                parsed
                    .transpose()
                    .map_err(|error| Failure::usage("invalid record").caused_by(&error).hint(JSON_HINT))
            }
            Reader::Csv(table) => table.next(defaults, warn).await,
            Reader::Graphml(document) => document.next(defaults).await,
        }
    }

    /// The line of the latest record.
    pub fn line(&self) -> u64 {
        match self {
            Reader::Json(values) => values.position().line,
            Reader::Csv(table) => table.rows.line(),
            Reader::Graphml(document) => document.lines.number(),
        }
    }

    /// The number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        match self {
            Reader::Json(values) => values.bytes(),
            Reader::Csv(table) => table.rows.bytes(),
            Reader::Graphml(document) => document.lines.bytes(),
        }
    }
}

struct GraphFormats;

#[derive(Default)]
enum Document {
    #[default]
    Json,
    Graphml,
}

impl Formats for GraphFormats {
    type Document = Document;
    type Layout = Header;
    const COMMAND: &'static str = "nomad graph import -";
    const COLUMNS: &'static str = "the columns of vertices or edges";

    fn document(&self, line: &[u8]) -> Option<Document> {
        if line.starts_with(b"<") {
            Some(Document::Graphml)
        } else {
            begins_json(line).then_some(Document::Json)
        }
    }

    fn header(&self, line: &[u8], delimiters: &[u8]) -> Option<Header> {
        Header::parse(line, delimiters)
    }

    fn unknown(&self) -> Failure {
        Failure::usage("the input is not JSON, GraphML or a table with a header")
            .hint("add a header with the column `id` for vertices, or `from` and `to` for edges")
    }
}

//! Reads the vertices and edges of an import in JSON, GraphML, a table or an edge list.

use tokio::io::AsyncBufRead;

use super::column::Mapping;
use super::csv_reader::{CsvReader, Header};
use super::edge_list::EdgeListReader;
use super::graphml_reader::GraphmlReader;
use super::json_reader::JsonReader;
use super::record::{Context, ReadOptions};
use crate::input::detect::{Format, Formats, begins_json, detect};
use crate::input::lines::Lines;
use crate::output::failure::Failure;
use nodenomad_graph::Element;

/// One pass over a file.
pub struct Reader<'r, R> {
    records: Records<R>,
    context: Context<'r>,
    warn: &'r dyn Fn(&str),
}

enum Records<R> {
    Json(Box<JsonReader<R>>),
    Csv(Box<CsvReader<R>>),
    Graphml(Box<GraphmlReader<R>>),
    EdgeList(Box<EdgeListReader<R>>),
}

impl<'r, R: AsyncBufRead + Unpin> Reader<'r, R> {
    /// Reads up to the first record. Each call of `open` returns the input from its start.
    pub async fn open(
        open: &dyn Fn() -> Result<R, Failure>,
        options: &'r ReadOptions,
        warn: &'r dyn Fn(&str),
    ) -> Result<Reader<'r, R>, Failure> {
        let open = || open().map(|source| Lines::with_encoding(source, options.encoding));
        let mut lines = open()?;
        let records = match detect(&mut lines, &GraphFormats(&options.mapping), None, warn).await {
            Ok(Format::Document(Document::Json)) => Records::Json(Box::new(JsonReader::new(lines))),
            Ok(Format::Document(Document::Graphml)) => Records::Graphml(Box::new(GraphmlReader::new(lines))),
            Ok(Format::Table(header)) => Records::Csv(Box::new(CsvReader::new(lines, header)?)),
            // A title of two words resembles an edge, so only a file without a header can be an edge list.
            Err(failure) => {
                if !EdgeListReader::new(open()?).probe().await {
                    return Err(failure);
                }
                Records::EdgeList(Box::new(EdgeListReader::new(open()?)))
            }
        };
        Ok(Reader { records, context: Context::new(options), warn })
    }

    pub async fn next(&mut self) -> Result<Option<Element>, Failure> {
        let context = &mut self.context;
        let mut element = match &mut self.records {
            Records::Json(values) => values.next(context).await?,
            Records::Csv(table) => table.next(context, self.warn).await?,
            Records::Graphml(document) => document.next(context).await?,
            Records::EdgeList(list) => list.next(context).await?,
        };
        if let Some(element) = &mut element {
            context.complete(element)?;
        }
        for warning in std::mem::take(&mut context.warnings) {
            (self.warn)(&format!("line {}: {warning}", self.line()));
        }
        Ok(element)
    }

    /// The property that the header of a table gives a copy of each vertex's ID.
    pub fn id_property(&self) -> Option<&str> {
        match &self.records {
            Records::Csv(table) => table.id_property(),
            _ => None,
        }
    }

    /// The line of the latest record.
    pub fn line(&self) -> u64 {
        match &self.records {
            Records::Json(reader) => reader.values.position().line,
            Records::Csv(table) => table.rows.line(),
            Records::Graphml(document) => document.lines.number(),
            Records::EdgeList(list) => list.lines.number(),
        }
    }

    /// The number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        match &self.records {
            Records::Json(reader) => reader.values.bytes(),
            Records::Csv(table) => table.rows.bytes(),
            Records::Graphml(document) => document.lines.bytes(),
            Records::EdgeList(list) => list.lines.bytes(),
        }
    }
}

struct GraphFormats<'m>(&'m Mapping);

#[derive(Default)]
enum Document {
    #[default]
    Json,
    Graphml,
}

impl Formats for GraphFormats<'_> {
    type Document = Document;
    type Layout = Header;
    const COLUMNS: &'static str = "the columns of vertices or edges";

    fn document(&self, line: &[u8]) -> Option<Document> {
        if line.starts_with(b"<") {
            Some(Document::Graphml)
        } else {
            begins_json(line).then_some(Document::Json)
        }
    }

    fn header(&self, line: &[u8], delimiters: &[u8]) -> Option<Header> {
        Header::parse(line, delimiters, self.0)
    }

    fn unknown(&self) -> Failure {
        Failure::usage("the input is not JSON, GraphML or a table with a header")
            .hint("add a header with `id`, or with `from` and `to`; or name the columns: --map NAME=:ID")
    }
}

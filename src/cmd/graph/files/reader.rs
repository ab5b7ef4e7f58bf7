//! Detects the format of an import from its content, and reads its vertices and edges.
//!
//! The first line that is not blank or a comment may begin JSON or XML. Otherwise the input is a table, and the lines
//! above its header are a title.

use tokio::io::AsyncBufRead;

use super::csv_reader::{CsvReader, DELIMITERS, Header};
use super::graphml_reader::GraphmlReader;
use crate::input::json_values::JsonValues;
use crate::input::lines::{Lines, is_annotation};
use crate::output::failure::Failure;
use nodenomad_graph::{Element, RecordDefaults};
use nodenomad_tui::escape;

/// The most lines of text above the header of a table.
const TITLE_LINES_MAX: usize = 50;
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
        let (mut lines, mut delimiters, mut title) = (Lines::new(source), DELIMITERS.to_vec(), None);
        let mut title_lines = 0;
        while title_lines <= TITLE_LINES_MAX
            && let Some(line) = lines.next().await?
        {
            match line.trim_ascii() {
                // Excel reads and writes this line.
                _ if line.len() == 5 && line[..4].eq_ignore_ascii_case(b"sep=") => delimiters = vec![line[4]],
                blank if blank.iter().all(|byte| DELIMITERS.contains(byte) || b"\" ".contains(byte)) => {}
                [b'<', ..] if title.is_none() => {
                    lines.put_back(line);
                    return Ok(Reader::Graphml(Box::new(GraphmlReader::new(lines))));
                }
                start if title.is_none() && begins_json(start) => {
                    lines.put_back(line);
                    break;
                }
                _ => match Header::parse(&line, &delimiters) {
                    Some(header) => {
                        if title.is_some() {
                            warn(&format!(
                                "the header is in line {}; the text above it is skipped",
                                lines.number()
                            ));
                        }
                        return Ok(Reader::Csv(Box::new(CsvReader::new(lines, header)?)));
                    }
                    None if is_annotation(&line) => {}
                    None => {
                        title.get_or_insert(line);
                        title_lines += 1;
                    }
                },
            }
        }
        match title {
            Some(line) => Err(unknown_format(&line)),
            None => Ok(Reader::Json(Box::new(JsonValues::new(lines)))),
        }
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
            Reader::Csv(table) => table.line,
            Reader::Graphml(document) => document.lines.number(),
        }
    }

    /// The number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        match self {
            Reader::Json(values) => values.bytes(),
            Reader::Csv(table) => table.lines.bytes(),
            Reader::Graphml(document) => document.lines.bytes(),
        }
    }
}

/// A `[` alone is not enough, because a title may be in brackets.
fn begins_json(line: &[u8]) -> bool {
    match line {
        [b'[', rest @ ..] => matches!(rest.trim_ascii_start(), [] | [b'{' | b']', ..]),
        _ => line.starts_with(b"{"),
    }
}

fn unknown_format(line: &[u8]) -> Failure {
    let failure = Failure::usage("the input is not JSON, GraphML or a table with a header");
    match line {
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => {
            failure.because("it is a spreadsheet or a ZIP archive").hint("save the sheet as CSV UTF-8")
        }
        [0x1f, 0x8b, ..] => {
            failure.because("it is compressed with gzip").hint("gzip -dc FILE | nomad graph import -")
        }
        _ => failure
            .because(format!("it begins with `{}`", escape::short(line, 60)))
            .hint("add a header with the column `id` for vertices, or `from` and `to` for edges"),
    }
}

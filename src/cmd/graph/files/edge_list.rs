//! Reads edge lists, as NetworkX, igraph and SNAP write them.
//!
//! A line has the two ends of an edge, separated by whitespace. A weight or a Python dictionary of properties may follow,
//! as in `0 1 2.5` and `a b {'since': 2020}`. A line that starts with `#` is a comment.

use std::iter::Peekable;
use std::str::Chars;

use serde_json::Value as Json;
use tokio::io::AsyncBufRead;

use super::column::{Column, Role};
use super::property::PropertyType;
use super::record::{Context, Record, ambiguous, insert, plain_text};
use crate::input::lines::{Lines, is_annotation};
use crate::output::failure::Failure;
use nodenomad_graph::{Element, Properties, parse_json};

const HEADER_HINT: &str = "--no-header if the line is an edge; if it is a header, start it with #";

pub struct EdgeListReader<R> {
    pub lines: Lines<R>,
    is_first: bool,
}

/// The parts of a line.
struct Fields<'l> {
    ends: [&'l str; 2],
    properties: Properties,
    /// The line has integers as ends, or a dictionary, so it cannot be a header.
    is_data: bool,
}

impl<R: AsyncBufRead + Unpin> EdgeListReader<R> {
    pub fn new(lines: Lines<R>) -> EdgeListReader<R> {
        EdgeListReader { lines, is_first: true }
    }

    /// Whether the input begins like an edge list, and not like a title or the header of a table.
    pub async fn probe(mut self) -> bool {
        // Names above a line of integers are a header or a title.
        let has_names = |line: &str| {
            split(line).is_ok_and(|fields| !fields.is_data) && !line.contains(['\t', ',', ';', '|'])
        };
        match self.line().await {
            Ok(Some(first)) if is_header(&first) => true,
            Ok(Some(first)) if split(&first).is_ok_and(|fields| fields.is_data) => true,
            Ok(Some(first)) if has_names(&first) => {
                self.line().await.is_ok_and(|second| second.is_none_or(|line| has_names(&line)))
            }
            _ => false,
        }
    }

    pub async fn next(&mut self, context: &mut Context<'_>) -> Result<Option<Element>, Failure> {
        let Some(mut line) = self.line().await? else { return Ok(None) };
        let is_first = std::mem::take(&mut self.is_first);
        let has_header = is_first && is_header(&line);
        if has_header {
            let Some(second) = self.line().await? else { return Ok(None) };
            line = second;
        }
        let fields = split(&line).map_err(invalid)?;
        let could_be_header = is_first && !has_header && !fields.is_data && fields.properties.is_empty();
        if could_be_header && context.options.refuses_unknown_header {
            return Err(ambiguous(line.trim(), HEADER_HINT));
        }
        edge(fields, context).map(Some).map_err(invalid)
    }

    async fn line(&mut self) -> Result<Option<String>, Failure> {
        while let Some(line) = self.lines.next().await? {
            if !line.trim_ascii().is_empty() && !is_annotation(&line) {
                return Ok(Some(String::from_utf8_lossy(&line).into_owned()));
            }
        }
        Ok(None)
    }
}

/// Whether the line is a header such as `source target` or `from to weight`.
fn is_header(line: &str) -> bool {
    let mut words = line.split_ascii_whitespace();
    [Role::From, Role::To].into_iter().all(|role| words.next().and_then(Role::named) == Some(role))
        && words.next().is_none_or(|word| word.eq_ignore_ascii_case("weight"))
        && words.next().is_none()
}

fn edge(fields: Fields<'_>, context: &mut Context<'_>) -> Result<Element, String> {
    let mut record = Record::default();
    for (role, end) in [Role::From, Role::To].into_iter().zip(fields.ends) {
        *record.field(role) = Some(end.to_owned());
    }
    for (name, value) in fields.properties.into_iter().filter(|(_, value)| !value.is_null()) {
        match context.options.mapping.target(&name, &|role| role.is_of_edges() && !role.is_end()) {
            None => insert(&mut record.properties, &name, value)?,
            Some(Column::Structure(column)) => record.set(column, &plain_text(&value))?,
            Some(Column::Property(name, None)) => insert(&mut record.properties, name, value)?,
            Some(Column::Property(name, Some(kind))) => {
                insert(&mut record.properties, name, kind.parse(name, &plain_text(&value))?)?
            }
            Some(Column::Ignored | Column::Unnamed) => {}
        }
    }
    // As in the other formats.
    if record.field(Role::Type).is_none() && record.properties.get("type").is_some_and(Json::is_string) {
        let edge_type = record.properties.remove("type");
        *record.field(Role::Type) = edge_type.as_ref().map(plain_text);
    }
    record.finish(context)
}

fn split(line: &str) -> Result<Fields<'_>, String> {
    let (words, dictionary) = line.split_at(line.find('{').unwrap_or(line.len()));
    let words: Vec<&str> = words.split_ascii_whitespace().take(4).collect();
    let (ends, properties) = match (words.as_slice(), dictionary) {
        (&[from, to], "") => ([from, to], Properties::new()),
        (&[from, to, weight], "") => {
            let weight = PropertyType::Integer
                .parse("weight", weight)
                .or_else(|_| PropertyType::Float.parse("weight", weight))?;
            ([from, to], Properties::from_iter([("weight".to_owned(), weight)]))
        }
        (&[from, to], _) => match python_to_json(dictionary).and_then(|json| parse_json(json.as_bytes())) {
            Some(Json::Object(properties)) => ([from, to], properties),
            _ => return Err("the properties are not a Python dictionary of plain values".to_owned()),
        },
        _ => return Err("a line needs two vertex IDs, and can end with a weight or a dictionary".to_owned()),
    };
    let is_data = !dictionary.is_empty() || ends.iter().all(|end| end.parse::<i64>().is_ok());
    Ok(Fields { ends, properties, is_data })
}

/// Rewrites the strings, tuples and constants of a Python literal. The JSON parser rejects whatever else remains.
fn python_to_json(text: &str) -> Option<String> {
    let mut json = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\'' | '"' => json += &Json::String(python_string(&mut chars, c)?).to_string(),
            '(' => json.push('['),
            ')' => {
                json.truncate(json.trim_end_matches(',').len());
                json.push(']');
            }
            'a'..='z' | 'A'..='Z' => {
                let mut word = c.to_string();
                word.extend(std::iter::from_fn(|| chars.next_if(char::is_ascii_alphabetic)));
                json += match word.as_str() {
                    "True" => "true",
                    "False" => "false",
                    "None" | "nan" => "null",
                    other => other,
                };
            }
            _ => json.push(c),
        }
    }
    Some(json)
}

/// Reads a string up to its closing quote.
fn python_string(chars: &mut Peekable<Chars<'_>>, quote: char) -> Option<String> {
    let mut text = String::new();
    loop {
        text.push(match chars.next()? {
            c if c == quote => return Some(text),
            '\\' => match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'x' => hexadecimal(chars, 2)?,
                'u' => hexadecimal(chars, 4)?,
                'U' => hexadecimal(chars, 8)?,
                other => other,
            },
            c => c,
        });
    }
}

fn hexadecimal(chars: &mut Peekable<Chars<'_>>, digits: usize) -> Option<char> {
    char::from_u32(u32::from_str_radix(&chars.take(digits).collect::<String>(), 16).ok()?)
}

fn invalid(cause: String) -> Failure {
    Failure::usage("invalid edge list")
        .because(cause)
        .hint("correct the line, or use a CSV file with a header")
}

//! Reads vertices and edges from GraphML.
//!
//! A vertex takes its label from the key `labelV`, `label` or `labels`, and an edge takes its type from `labelE`, `type`
//! or `label`. An undirected edge is stored once, from its source to its target. Nested graphs, hyperedges and
//! entities that a document defines itself are errors. Drawing data, such as that of yEd, is skipped.

use std::collections::BTreeMap;

use quick_xml::XmlVersion;
use quick_xml::errors::{Error as XmlError, SyntaxError};
use quick_xml::escape::resolve_predefined_entity;
use quick_xml::events::{BytesStart, Event};
use serde_json::Value as Json;
use tokio::io::AsyncBufRead;

use super::property::{PROPERTY_NAMES_MAX, PropertyType};
use crate::input::lines::{LINE_MAX_BYTES, Lines, SAVE_AS_UTF8};
use crate::output::failure::Failure;
use nodenomad_graph::{Edge, EdgeId, Element, Properties, RecordDefaults, Vertex};
use nodenomad_model::text::BOM;

/// An export declares each property name with up to five types.
const KEYS_MAX: usize = 5 * PROPERTY_NAMES_MAX + 2;
const NESTED_ELEMENTS_MAX: usize = 256;

type Attributes = BTreeMap<String, String>;

enum Token {
    Start(String, Attributes),
    End(String),
    Text(String),
}

struct Key {
    /// `None` for a key that holds drawing data.
    name: Option<String>,
    domain: String,
    kind: PropertyType,
    default: Option<Json>,
}

pub struct GraphmlReader<R> {
    pub lines: Lines<R>,
    /// Input that has been read, of which `used` bytes have been parsed.
    buffer: String,
    used: usize,
    /// The names of the open elements.
    open: Vec<String>,
    /// The latest element was written as `<name/>`, so its end is due.
    is_empty_element: bool,
    keys: BTreeMap<String, Key>,
}

impl<R: AsyncBufRead + Unpin> GraphmlReader<R> {
    pub fn new(lines: Lines<R>) -> GraphmlReader<R> {
        let (buffer, open, keys) = (String::new(), Vec::new(), BTreeMap::new());
        GraphmlReader { lines, buffer, used: 0, open, is_empty_element: false, keys }
    }

    pub async fn next(&mut self, defaults: &RecordDefaults) -> Result<Option<Element>, Failure> {
        while let Some(token) = self.token().await? {
            let Token::Start(name, attributes) = token else { continue };
            match name.as_str() {
                "graphml" => {}
                _ if self.open.len() == 1 => {
                    return Err(invalid(format!("the document is <{name}>, not <graphml>")));
                }
                "graph" => {}
                "key" => self.declare(attributes).await?,
                "node" | "edge" => {
                    let properties = self.properties(&name).await?;
                    let build = if name == "node" { vertex } else { edge };
                    return build(attributes, properties, defaults).map(Some);
                }
                "hyperedge" => return Err(invalid("hyperedges are not supported")),
                _ => _ = self.content().await?,
            }
        }
        Ok(None)
    }

    async fn declare(&mut self, mut attributes: Attributes) -> Result<(), Failure> {
        let id = required(&mut attributes, "id")?;
        let declared = attributes.get("attr.type").and_then(|name| PropertyType::named(name));
        let kind = match attributes.contains_key("nomad:json") {
            true => PropertyType::Json,
            false => declared.unwrap_or(PropertyType::Text),
        };
        let name = attributes.remove("attr.name").unwrap_or_else(|| id.clone());
        let mut default = None;
        while let Some((child, _)) = self.child().await? {
            let text = self.content().await?;
            if child == "default" {
                default = Some(kind.parse(&name, &text).map_err(invalid)?);
            }
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(invalid(format!("the document declares more than {KEYS_MAX} keys")));
        }
        let name = Some(name).filter(|_| !attributes.contains_key("yfiles.type"));
        let domain = attributes.remove("for").unwrap_or_else(|| "all".to_owned());
        self.keys.insert(id, Key { name, domain, kind, default });
        Ok(())
    }

    /// Reads the children of a node or an edge.
    async fn properties(&mut self, domain: &str) -> Result<Properties, Failure> {
        let applicable = self.keys.values().filter(|key| key.domain == domain || key.domain == "all");
        let defaults =
            applicable.filter_map(|key| key.default.clone().and_then(|v| Some((key.name.clone()?, v))));
        let mut properties: Properties = defaults.collect();
        while let Some((child, mut attributes)) = self.child().await? {
            if child == "graph" {
                return Err(invalid("nested graphs are not supported"));
            }
            let text = self.content().await?;
            if child == "data" {
                let id = required(&mut attributes, "key")?;
                let key =
                    self.keys.get(&id).ok_or_else(|| invalid(format!("the key `{id}` is not declared")))?;
                if let Some(name) = &key.name {
                    properties.insert(name.clone(), key.kind.parse(name, &text).map_err(invalid)?);
                }
            }
        }
        Ok(properties)
    }

    /// Returns the next child of the current element, or `None` at the end of that element.
    async fn child(&mut self) -> Result<Option<(String, Attributes)>, Failure> {
        loop {
            match self.token().await? {
                Some(Token::Start(name, attributes)) => return Ok(Some((name, attributes))),
                Some(Token::Text(_)) => {}
                Some(Token::End(_)) | None => return Ok(None),
            }
        }
    }

    /// Reads to the end of the current element, and returns its own text.
    async fn content(&mut self) -> Result<String, Failure> {
        let (depth, mut content) = (self.open.len(), String::new());
        while self.open.len() >= depth {
            if let Some(Token::Text(text)) = self.token().await?
                && self.open.len() == depth
            {
                content += &text;
            }
            if content.len() > LINE_MAX_BYTES {
                return Err(invalid(format!("a value has more than {LINE_MAX_BYTES} bytes")));
            }
        }
        Ok(content)
    }

    /// Returns the next token, after checking that elements are nested properly.
    async fn token(&mut self) -> Result<Option<Token>, Failure> {
        if std::mem::take(&mut self.is_empty_element) {
            return Ok(self.open.pop().map(Token::End));
        }
        let token = self.unchecked_token().await?;
        match (&token, self.open.last()) {
            (Some(Token::Start(..)), _) if self.open.len() >= NESTED_ELEMENTS_MAX => {
                return Err(invalid(format!(
                    "elements are nested more than {NESTED_ELEMENTS_MAX} levels deep"
                )));
            }
            (Some(Token::Start(name, _)), _) => self.open.push(name.clone()),
            (Some(Token::End(name)), Some(open)) if name == open => _ = self.open.pop(),
            (Some(Token::End(name)), _) => {
                return Err(invalid(format!("</{name}> does not close the open element")));
            }
            (None, Some(open)) => return Err(invalid(format!("the file ends inside <{open}>"))),
            _ => {}
        }
        Ok(token)
    }

    /// Parses one event from the buffer. The XML parser cannot wait for input, so it starts again if markup continues
    /// on a line that has not been read.
    async fn unchecked_token(&mut self) -> Result<Option<Token>, Failure> {
        loop {
            // The parser would take this character for a byte order mark, and drop it from a value.
            if self.buffer[self.used..].starts_with(BOM) {
                self.used += BOM.len_utf8();
                return Ok(Some(Token::Text(BOM.to_string())));
            }
            let mut parser = quick_xml::Reader::from_str(&self.buffer[self.used..]);
            parser.config_mut().allow_unmatched_ends = true;
            let unfinished = match parser.read_event() {
                Ok(Event::Eof) => None,
                Ok(event) => {
                    self.used += parser.buffer_position() as usize;
                    self.is_empty_element = matches!(event, Event::Empty(_));
                    return to_token(event).map(Some);
                }
                Err(XmlError::Syntax(error)) if error != SyntaxError::InvalidBangMarkup => Some(error),
                Err(error) => return Err(invalid(error)),
            };
            if !self.read_more().await? {
                return unfinished.map_or(Ok(None), |error| Err(invalid(error)));
            }
        }
    }

    /// At least doubles the unparsed input, so that long markup is not parsed once per line. Returns false at the end.
    async fn read_more(&mut self) -> Result<bool, Failure> {
        self.buffer.drain(..std::mem::take(&mut self.used));
        let before = self.buffer.len();
        if before > LINE_MAX_BYTES {
            return Err(invalid(format!("a tag or comment has more than {LINE_MAX_BYTES} bytes")));
        }
        while self.buffer.len() <= 2 * before
            && let Some(line) = self.lines.next().await?
        {
            self.buffer += std::str::from_utf8(&line).map_err(|error| invalid(error).hint(SAVE_AS_UTF8))?;
            self.buffer.push('\n');
        }
        Ok(self.buffer.len() > before)
    }
}

fn to_token(event: Event<'_>) -> Result<Token, Failure> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(match event {
        Event::Start(tag) | Event::Empty(tag) => {
            Token::Start(text(tag.local_name().as_ref()), attributes(&tag)?)
        }
        Event::End(tag) => Token::End(text(tag.local_name().as_ref())),
        Event::Text(content) => Token::Text(text(&content)),
        Event::CData(content) => Token::Text(text(&content)),
        Event::GeneralRef(reference) => {
            let (name, character) = (text(&reference), reference.resolve_char_ref().map_err(invalid)?);
            let resolved = character.map(String::from).or(resolve_predefined_entity(&name).map(String::from));
            Token::Text(resolved.ok_or_else(|| invalid(format!("the entity &{name}; is not supported")))?)
        }
        _ => Token::Text(String::new()),
    })
}

fn attributes(tag: &BytesStart<'_>) -> Result<Attributes, Failure> {
    let parsed = tag.attributes().map(|attribute| {
        let attribute = attribute.map_err(invalid)?;
        let value = attribute.normalized_value(XmlVersion::Implicit1_0).map_err(invalid)?;
        Ok((String::from_utf8_lossy(attribute.key.as_ref()).into_owned(), value.into_owned()))
    });
    parsed.collect()
}

fn required(attributes: &mut Attributes, name: &str) -> Result<String, Failure> {
    attributes.remove(name).ok_or_else(|| invalid(format!("an element lacks the attribute `{name}`")))
}

/// Removes the first of these properties that holds a string. Neo4j writes a colon before each label.
fn take_name(properties: &mut Properties, names: [&str; 3]) -> Option<String> {
    let name = names.into_iter().find(|name| properties.get(*name).is_some_and(Json::is_string))?;
    let value = properties.remove(name)?;
    let text = value.as_str()?;
    Some(if name == "labels" { text.trim_start_matches(':') } else { text }.to_owned())
        .filter(|s| !s.is_empty())
}

fn vertex(
    mut attributes: Attributes,
    mut properties: Properties,
    defaults: &RecordDefaults,
) -> Result<Element, Failure> {
    let label = take_name(&mut properties, ["labelV", "label", "labels"]).or_else(|| defaults.label.clone());
    Ok(Element::Vertex(Vertex { id: required(&mut attributes, "id")?, label, properties }))
}

fn edge(
    mut attributes: Attributes,
    mut properties: Properties,
    defaults: &RecordDefaults,
) -> Result<Element, Failure> {
    let edge_type =
        take_name(&mut properties, ["labelE", "type", "label"]).or_else(|| attributes.remove("label"));
    let edge_type = edge_type.or_else(|| defaults.edge_type.clone());
    let edge_type = edge_type.ok_or_else(|| invalid("the edge has no type").hint("--type NAME"))?;
    let (from, to) = (required(&mut attributes, "source")?, required(&mut attributes, "target")?);
    let number =
        |name: &str| attributes.get(name).map(|text| text.parse::<u64>().map_err(invalid)).transpose();
    let id = EdgeId { from, edge_type, to, rank: number("nomad:rank")?.unwrap_or(0) };
    Ok(Element::Edge(Edge { id, properties, expires_at_ms: number("nomad:expires_at_ms")? }))
}

fn invalid(reason: impl ToString) -> Failure {
    Failure::usage("invalid GraphML").because(reason.to_string()).hint("correct the file, or export it again")
}

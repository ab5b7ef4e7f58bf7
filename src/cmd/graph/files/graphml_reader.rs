//! Reads vertices and edges from GraphML.
//!
//! A vertex takes its label from the key `labelV`, `label` or `labels`, and an edge takes its type from `labelE`, `type`
//! or `label`. Some programs use these names otherwise, and the reader recognizes their documents by their keys and attributes.
//! Nested graphs, hyperedges and entities that a document defines itself are errors. Drawing data, such as that of yEd,
//! is skipped.

use std::collections::BTreeMap;

use nodenomad_graph::{Element, Properties, parse_json};
use nodenomad_model::requests::text::BOM;
use nodenomad_view::escape;
use quick_xml::XmlVersion;
use quick_xml::errors::{Error as XmlError, SyntaxError};
use quick_xml::escape::resolve_predefined_entity;
use quick_xml::events::{BytesStart, Event};
use serde_json::Value as Json;
use tokio::io::AsyncBufRead;

use super::column::{Column, Role, Structure};
use super::property::{PROPERTY_NAMES_MAX, PropertyType};
use super::record::{Context, Record, UNDIRECTED, ambiguous, insert};
use crate::input::lines::{LINE_MAX_BYTES, Lines};
use crate::output::failure::Failure;

/// An export of release 0.3.0 declares each property name with up to five types.
const KEYS_MAX: usize = 5 * PROPERTY_NAMES_MAX + 2;
const NESTED_ELEMENTS_MAX: usize = 256;
const MAYBE_CAPTION: &str =
    "--map label=name if the key holds captions, or --map label=:LABEL if it holds labels";
const TWO_TYPES: &str = "--map type=:TYPE or --map label=:TYPE, to choose the key that holds the edge's type";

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
    /// APOC declares the type of a list's items, and writes the list as JSON.
    is_list: bool,
    default: Option<String>,
}

/// The program that wrote a document, if that changes the meaning of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Producer {
    Unknown,
    /// Only the keys with the IDs `labelV` and `labelE` are not properties.
    Nomad,
    /// `label` is the caption of a vertex.
    Gephi,
    /// `labels` holds the labels of a vertex, and `label` the type of an edge.
    Apoc,
}

/// The `<data>` of a node or an edge.
#[derive(Default)]
struct Data {
    /// The label or edge type in a document of [`Producer::Nomad`].
    own_name: Option<String>,
    /// The text and type of each other key, by name.
    values: BTreeMap<String, (String, PropertyType)>,
}

impl Key {
    fn value(&self, text: String) -> (String, PropertyType) {
        let is_list = self.is_list && parse_json(text.as_bytes()).is_some_and(|value| value.is_array());
        (text, if is_list { PropertyType::Json } else { self.kind })
    }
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
    /// The keys with each ID. APOC and TinkerPop use the same ID for a key of nodes and a key of edges.
    keys: BTreeMap<String, Vec<Key>>,
    key_count: usize,
    has_own_namespace: bool,
    producer: Producer,
    is_undirected: bool,
}

impl<R: AsyncBufRead + Unpin> GraphmlReader<R> {
    pub fn new(lines: Lines<R>) -> GraphmlReader<R> {
        GraphmlReader {
            lines,
            buffer: String::new(),
            used: 0,
            open: Vec::new(),
            is_empty_element: false,
            keys: BTreeMap::new(),
            key_count: 0,
            has_own_namespace: false,
            producer: Producer::Unknown,
            is_undirected: false,
        }
    }

    pub async fn next(&mut self, context: &mut Context<'_>) -> Result<Option<Element>, Failure> {
        while let Some(token) = self.token().await? {
            let Token::Start(name, attributes) = token else { continue };
            match name.as_str() {
                "graphml" => self.has_own_namespace = attributes.contains_key("xmlns:nomad"),
                _ if self.open.len() == 1 => {
                    return Err(invalid(format!("the document is <{name}>, not <graphml>")));
                }
                "graph" => {
                    self.is_undirected = attributes.get("edgedefault").is_some_and(|it| it == "undirected")
                }
                "key" => self.declare(attributes).await?,
                "node" => {
                    let data = self.data("node").await?;
                    return self.vertex(attributes, data, context).map(Some);
                }
                "edge" => {
                    let data = self.data("edge").await?;
                    return self.edge(attributes, data, context).map(Some);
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
                default = Some(text);
            }
        }
        self.key_count += 1;
        if self.key_count > KEYS_MAX {
            return Err(invalid(format!("the document declares more than {KEYS_MAX} keys")));
        }
        // The namespace is not enough, because other programs can use it for ranks and expiry times.
        if id == "labelV" && self.has_own_namespace {
            self.producer = Producer::Nomad;
        } else if id == "edgelabel" && name == "Edge Label" {
            self.producer = Producer::Gephi;
        }
        let name = (!attributes.contains_key("yfiles.type")).then_some(name);
        let domain = attributes.remove("for").unwrap_or_else(|| "all".to_owned());
        let is_list = attributes.contains_key("attr.list");
        self.keys.entry(id).or_default().push(Key { name, domain, kind, is_list, default });
        Ok(())
    }

    /// Reads the children of a node or an edge.
    async fn data(&mut self, domain: &str) -> Result<Data, Failure> {
        let applicable =
            self.keys.values().flatten().filter(|key| key.domain == domain || key.domain == "all");
        let defaults = applicable.filter_map(|key| {
            let text = key.default.clone()?;
            Some((key.name.clone()?, key.value(text)))
        });
        let mut data = Data { own_name: None, values: defaults.collect() };
        while let Some((child, mut attributes)) = self.child().await? {
            if child == "graph" {
                return Err(invalid("nested graphs are not supported"));
            }
            let text = self.content().await?;
            if child != "data" {
                continue;
            }
            let id = required(&mut attributes, "key")?;
            if self.producer == Producer::Nomad && matches!(id.as_str(), "labelV" | "labelE") {
                data.own_name = Some(text);
                continue;
            }
            let keys = self.keys.get(&id).map(Vec::as_slice).unwrap_or_default();
            let (name, value) = match keys.iter().rfind(|key| key.domain == domain).or(keys.last()) {
                Some(key) => (key.name.clone(), key.value(text)),
                // APOC does not always declare these two.
                None if matches!(id.as_str(), "label" | "labels") => (Some(id), (text, PropertyType::Text)),
                None => return Err(invalid(format!("the key `{id}` is not declared"))),
            };
            let value = match attributes.get("nomad:json").map(String::as_str) {
                Some("true") => (value.0, PropertyType::Json),
                Some(_) => (value.0, PropertyType::Text),
                None => value,
            };
            data.values.extend(name.map(|name| (name, value)));
        }
        Ok(data)
    }

    fn vertex(
        &mut self,
        mut attributes: Attributes,
        data: Data,
        context: &mut Context<'_>,
    ) -> Result<Element, Failure> {
        let id = required(&mut attributes, "id")?;
        let (mut record, mut rest) = apply_mapping(data, Role::Label, context)?;
        if record.field(Role::Id).is_some() {
            return Err(Failure::usage("--map cannot take the ID of a vertex from a GraphML key")
                .because("the edges of the document refer to the attribute `id` of each <node>")
                .hint("remove that --map; the key is then imported as a property"));
        }
        // APOC writes a colon before each label, and usually writes the labels both as an attribute and as data.
        let listed = rest.get("labels").and_then(Json::as_str).filter(|text| text.starts_with(':'));
        let listed = listed.map(String::from).filter(|_| self.producer != Producer::Nomad);
        let is_repeated = listed.is_some();
        if let Some(labels) = attributes.remove("labels").or(listed) {
            self.producer = Producer::Apoc;
            if record.labels.is_empty() {
                record.labels.extend(take_name(&mut rest, &["labelV"]));
            }
            if record.labels.is_empty() {
                record.labels.extend(labels.split(':').filter(|name| !name.is_empty()).map(String::from));
                rest.retain(|name, _| !is_repeated || name != "labels");
            }
        } else if record.labels.is_empty() {
            let names: &[&str] = match self.producer {
                Producer::Nomad => &[],
                Producer::Gephi | Producer::Apoc => &["labelV", "labels"],
                Producer::Unknown => &["labelV", "label", "labels"],
            };
            let caption = rest.get("label").and_then(Json::as_str).map(String::from);
            let label = take_name(&mut rest, names);
            if label == caption && caption.is_some_and(|text| text == id || text.contains(' ')) {
                return Err(ambiguous("label", MAYBE_CAPTION));
            }
            record.labels.extend(label);
        }
        if self.producer == Producer::Gephi
            && let Some(caption) = rest.remove("label")
        {
            insert(&mut rest, "Label", caption).map_err(invalid)?;
        }
        *record.field(Role::Id) = Some(id);
        finish(record, rest, context)
    }

    fn edge(
        &self,
        mut attributes: Attributes,
        data: Data,
        context: &mut Context<'_>,
    ) -> Result<Element, Failure> {
        let (mut record, mut rest) = apply_mapping(data, Role::Type, context)?;
        if record.field(Role::Type).is_none() {
            *record.field(Role::Type) = match take_name(&mut rest, &["labelE"]) {
                None => self.foreign_type(attributes.remove("label"), &mut rest)?,
                edge_type => edge_type,
            };
        }
        if attributes.get("directed").map_or(self.is_undirected, |directed| directed == "false") {
            context.warn_once(UNDIRECTED);
        }
        *record.field(Role::From) = Some(required(&mut attributes, "source")?);
        *record.field(Role::To) = Some(required(&mut attributes, "target")?);
        for (role, name) in [(Role::Rank, "nomad:rank"), (Role::ExpiresAtMs, "nomad:expires_at_ms")] {
            if let Some(number) = attributes.remove(name) {
                *record.field(role) = Some(number);
            }
        }
        finish(record, rest, context)
    }

    /// The type of an edge without `labelE`. APOC writes it as the attribute `label`, and repeats it as data.
    fn foreign_type(
        &self,
        attribute: Option<String>,
        rest: &mut Properties,
    ) -> Result<Option<String>, Failure> {
        if let Some(edge_type) = attribute {
            rest.retain(|name, value| name != "label" || value.as_str() != Some(edge_type.as_str()));
            return Ok(Some(edge_type));
        }
        if self.producer == Producer::Apoc {
            return Ok(take_name(rest, &["label", "type"]));
        }
        let is_named =
            |name: &str| rest.get(name).and_then(Json::as_str).is_some_and(|text| !text.is_empty());
        if is_named("type") && is_named("label") {
            return Err(ambiguous("type", TWO_TYPES));
        }
        Ok(take_name(rest, &["type", "label"]))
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
            self.buffer += &String::from_utf8_lossy(&line);
            self.buffer.push('\n');
        }
        Ok(self.buffer.len() > before)
    }
}

fn to_token(event: Event<'_>) -> Result<Token, Failure> {
    let text = str::to_owned;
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
        Ok((attribute.key.as_ref().to_owned(), value.into_owned()))
    });
    parsed.collect()
}

fn required(attributes: &mut Attributes, name: &str) -> Result<String, Failure> {
    attributes.remove(name).ok_or_else(|| invalid(format!("an element lacks the attribute `{name}`")))
}

/// Removes the first of these properties that holds a string.
fn take_name(properties: &mut Properties, names: &[&str]) -> Option<String> {
    let name = names.iter().find(|name| properties.get(**name).is_some_and(Json::is_string))?;
    properties.remove(*name)?.as_str().filter(|text| !text.is_empty()).map(String::from)
}

/// Returns a record with the keys that `--map` names, and the values of the other keys. `name_role` is the label for a
/// node, and the type for an edge.
fn apply_mapping(
    data: Data,
    name_role: Role,
    context: &Context<'_>,
) -> Result<(Record, Properties), Failure> {
    let mut record = Record::default();
    let mut rest = Properties::new();
    let fits = |role: Role| role.is_of_edges() == name_role.is_of_edges() && !role.is_end();
    for (name, (text, kind)) in data.values {
        let is_missing = kind != PropertyType::Text && text.trim().is_empty();
        let stored = match context.options.mapping.target(&name, &fits) {
            _ if is_missing => Ok(()),
            None => kind.parse(&name, &text).and_then(|value| insert(&mut rest, &name, value)),
            Some(Column::Structure(column)) => record.set(column, &text),
            Some(Column::Property(name, mapped)) => {
                let value = mapped.unwrap_or(kind.into()).parse(name, &text);
                value.and_then(|value| insert(&mut record.properties, name, value))
            }
            Some(Column::Ignored | Column::Unnamed) => Ok(()),
        };
        stored.map_err(|cause| {
            let name = escape::short(name.as_bytes(), 40);
            invalid(cause).hint(format!("--map {name}=NAME:string imports the key as text"))
        })?;
    }
    if let Some(name) =
        data.own_name.filter(|_| record.labels.is_empty() && record.field(name_role).is_none())
    {
        record.set(&Structure::plain(name_role), &name).map_err(invalid)?;
    }
    Ok((record, rest))
}

fn finish(mut record: Record, rest: Properties, context: &mut Context<'_>) -> Result<Element, Failure> {
    for (name, value) in rest.into_iter().filter(|(_, value)| !value.is_null()) {
        insert(&mut record.properties, &name, value).map_err(invalid)?;
    }
    record.finish(context).map_err(invalid)
}

fn invalid(reason: impl ToString) -> Failure {
    Failure::usage("invalid GraphML").because(reason.to_string()).hint("correct the file, or export it again")
}

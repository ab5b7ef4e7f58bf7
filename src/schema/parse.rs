//! Parses the text of a schema. A keyword that would not be enforced is refused by name, never ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use nodenomad_model::fence::prefix_range;
use nodenomad_model::system::{NAME_MAX_BYTES, is_name};
use nodenomad_model::text::{self, find_lookalike};
use nodenomad_query::{Value, json};

use super::declaration::add_indexes;
use super::definition::{EdgeType, GraphSchema, IndexedField, LABEL, Layout, Schema, field_path};
use super::shape::{JsonType, Shape, excerpt, printable};

/// Maximum size of a schema's text, in bytes.
pub const TEXT_MAX_BYTES: usize = 32 << 10;
/// Maximum number of indexes in one schema.
pub const INDEXES_MAX: usize = 32;

/// Keywords that only document a schema.
const ANNOTATIONS: [&str; 7] =
    ["$schema", "$id", "$comment", "title", "description", "examples", "deprecated"];
const SHAPE_KEYWORDS: &str = "type, properties, required, additionalProperties, items, enum, minimum, maximum, \
                              minLength, maxLength, minItems and maxItems";

/// Why a text is not a valid schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct DefinitionError {
    /// Where the problem is: a line and a column, or a path such as `properties.age.type`. May be empty.
    pub location: String,
    /// What is wrong.
    pub message: String,
    /// What to write instead.
    pub hint: Option<String>,
}

/// A JSON object whose keywords are removed as they are parsed.
struct Keywords {
    path: String,
    remaining: BTreeMap<String, Value>,
}

type Parsed<T> = Result<T, DefinitionError>;

impl Schema {
    /// Converts a file to the text that is stored: UTF-8 with line feeds. Accepts a byte order mark and UTF-16.
    pub fn decode_file(file: &[u8]) -> Parsed<String> {
        let decoded = text::to_string(file).map_err(|error| DefinitionError::at("", error.to_string()))?;
        Ok(decoded.trim_ascii_end().lines().flat_map(|line| [line.trim_ascii_end(), "\n"]).collect())
    }

    /// Parses a schema.
    pub fn parse(text: &str) -> Parsed<Schema> {
        let mut root = Keywords::new(String::new(), parse_json(text)?)?;
        let name =
            root.text("title")?.ok_or_else(|| root.missing("title", "\"person\""))?.to_ascii_lowercase();
        if !is_name(&name) || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            let rule = format!(
                "at most {NAME_MAX_BYTES} letters, digits, `_`, `.` and `-`, starting with a letter or digit"
            );
            return Err(
                root.error("title", format!("the title is the schema's name, so it must have {rule}"))
            );
        }
        let prefix = root.text("x-prefix")?.ok_or_else(|| root.missing("x-prefix", "\"/person/\""))?;
        prefix_range(prefix.as_bytes()).map_err(|error| root.error("x-prefix", error.to_string()))?;
        let mut indexes = Vec::new();
        let layout = match root.object("x-graph")? {
            Some(_) if !prefix.ends_with('/') || prefix == "/" => {
                return Err(root.error("x-prefix", "the prefix of a graph must have a name and end with `/`"));
            }
            Some(graph) => {
                root.finish("title, x-prefix and x-graph")?;
                Layout::Graph(parse_graph(graph, &mut indexes)?)
            }
            None => Layout::Rows(parse_document(root, Some(("", &mut indexes)))?),
        };
        if indexes.len() > INDEXES_MAX {
            return Err(DefinitionError::at("", format!("a schema can have at most {INDEXES_MAX} indexes")));
        }
        Ok(Schema { name, prefix, layout, indexes })
    }
}

fn parse_json(text: &str) -> Parsed<Value> {
    if text.len() > TEXT_MAX_BYTES {
        let message = format!("the schema has {} bytes; at most {TEXT_MAX_BYTES} are allowed", text.len());
        return Err(DefinitionError::at("", message));
    }
    if let Err(error) = serde_json::from_str::<DistinctKeys>(text) {
        let (message, location) =
            (error.to_string(), format!("line {}, column {}", error.line(), error.column()));
        let message = message.rsplit_once(" at line ").map_or(&message[..], |(message, _)| message);
        let hint = text.lines().nth(error.line().saturating_sub(1)).and_then(find_lookalike);
        return Err(DefinitionError {
            hint,
            ..DefinitionError::at(&location, format!("invalid JSON: {message}"))
        });
    }
    json::parse_text(text).ok().flatten().ok_or_else(|| DefinitionError::at("", "invalid JSON"))
}

fn parse_graph(mut keywords: Keywords, indexes: &mut Vec<IndexedField>) -> Parsed<GraphSchema> {
    let (vertices, edges) = (keywords.members("vertices")?, keywords.members("edges")?);
    let open = keywords.flag("open")?.unwrap_or(vertices.is_empty() && edges.is_empty());
    let mut graph = GraphSchema { open, ..GraphSchema::default() };
    if vertices.iter().chain(&edges).any(|(name, _)| name.is_empty()) {
        return Err(DefinitionError::at(&keywords.path, "labels and edge types must not be empty"));
    }
    keywords.finish("vertices, edges and open")?;
    for (label, vertex) in vertices {
        let mut shape = parse_document(vertex, Some((&label, &mut *indexes)))?;
        shape.properties.entry(LABEL.to_owned()).or_default();
        graph.vertices.insert(label, shape);
    }
    for (name, mut edge) in edges {
        let mut end = |keyword| match edge.text(keyword)? {
            Some(label) if !graph.open && !graph.vertices.contains_key(&label) => {
                Err(edge.error(keyword, format!("`{}` is not one of the vertex labels", printable(&label))))
            }
            label => Ok(label),
        };
        let (from, to) = (end("x-from")?, end("x-to")?);
        let (order_by, path) = (edge.text("x-order-by")?, edge.path.clone());
        let shape = parse_document(edge, None)?;
        if order_by.as_ref().is_some_and(|field| shape.is_closed && !shape.properties.contains_key(field)) {
            return Err(DefinitionError::at(
                &path,
                "`x-order-by` names a property that the edges cannot have",
            ));
        }
        graph.edges.insert(name, EdgeType { from, to, order_by, shape });
    }
    Ok(graph)
}

/// The label of the fields that are being parsed, and the list that receives their indexes.
type IndexSink<'a> = Option<(&'a str, &'a mut Vec<IndexedField>)>;

/// Parses the shape of a row, a vertex or an edge.
fn parse_document(keywords: Keywords, indexes: IndexSink<'_>) -> Parsed<Shape> {
    let wrong_type = keywords.error("type", "a row, a vertex or an edge must have type \"object\"");
    let shape = parse_shape(keywords, indexes)?;
    match shape.types.iter().all(|kind| *kind == JsonType::Object) {
        true => Ok(Shape { types: BTreeSet::from([JsonType::Object]), ..shape }),
        false => Err(wrong_type),
    }
}

fn parse_shape(mut keywords: Keywords, mut indexes: IndexSink<'_>) -> Parsed<Shape> {
    let number = |value: &Value| value.as_float().map(|_| value.clone());
    let count = |value: &Value| u64::try_from(value.as_int()?).ok();
    let mut shape = Shape {
        types: keywords.take("type", TYPE_NAMES, parse_types)?.unwrap_or_default(),
        choices: keywords.take("enum", "a list of one or more values", non_empty_list)?.unwrap_or_default(),
        number: keywords.bounds(["minimum", "maximum"], "a number", number)?,
        length: keywords.bounds(["minLength", "maxLength"], "an integer that is not negative", count)?,
        count: keywords.bounds(["minItems", "maxItems"], "an integer that is not negative", count)?,
        items: keywords.object("items")?.map(|items| parse_shape(items, None)).transpose()?.map(Box::new),
        properties: BTreeMap::new(),
        required: keywords.take("required", "a list of field names", names)?.unwrap_or_default(),
        is_closed: keywords.flag("additionalProperties")? == Some(false),
    };
    for (field, mut property) in keywords.members("properties")? {
        let is_unique = property.flag("x-unique")? == Some(true);
        let is_indexed = is_unique | (property.flag("x-index")? == Some(true));
        let (path, parsed) = (property.path.clone(), parse_shape(property, None)?);
        match &mut indexes {
            _ if !is_indexed => {}
            None => {
                return Err(DefinitionError::at(
                    &path,
                    "only top-level fields of rows and vertices can have an index",
                ));
            }
            Some(_) if parsed.allows(JsonType::Array) || parsed.allows(JsonType::Object) => {
                return Err(DefinitionError::at(
                    &path,
                    "an indexed field needs a type, which cannot be array or object",
                ));
            }
            Some((label, found)) => found.push(IndexedField::on_property(label, &field, is_unique)),
        }
        shape.properties.insert(field, parsed);
    }
    if let Some(name) =
        shape.required.iter().find(|name| shape.is_closed && !shape.properties.contains_key(*name))
    {
        return Err(
            keywords.error("required", format!("`{}` is required, but is not a property", printable(name)))
        );
    }
    if let Some((label, found)) = indexes
        && let Some(declared) = keywords.remaining.remove("x-indexes")
    {
        add_indexes(&declared, label, &shape, found)
            .map_err(|message| keywords.error("x-indexes", message))?;
    }
    keywords.finish(SHAPE_KEYWORDS)?;
    Ok(shape)
}

const TYPE_NAMES: &str = "string, integer, number, boolean, array, object, null, or a list of these";

fn parse_types(value: &Value) -> Option<BTreeSet<JsonType>> {
    let parse = |name: &Value| JsonType::ALL.into_iter().find(|kind| Some(kind.name()) == name.as_text());
    non_empty_list(value).unwrap_or_else(|| vec![value.clone()]).iter().map(parse).collect()
}

fn non_empty_list(value: &Value) -> Option<Vec<Value>> {
    match value {
        Value::List(items) if !items.is_empty() => Some(items.clone()),
        _ => None,
    }
}

fn names(value: &Value) -> Option<BTreeSet<String>> {
    let Value::List(items) = value else { return None };
    items.iter().map(|item| item.as_text().map(str::to_owned)).collect()
}

impl Keywords {
    fn new(path: String, value: Value) -> Parsed<Keywords> {
        match value {
            Value::Object(remaining) => Ok(Keywords { path, remaining }),
            other => {
                Err(DefinitionError::at(&path, format!("expected an object, found {}", excerpt(&other))))
            }
        }
    }

    fn error(&self, keyword: &str, message: impl Into<String>) -> DefinitionError {
        DefinitionError::at(&field_path(&self.path, &printable(keyword)), message)
    }

    fn missing(&self, keyword: &str, example: &str) -> DefinitionError {
        let hint = Some(format!("add a line such as \"{keyword}\": {example}"));
        DefinitionError {
            hint,
            ..DefinitionError::at(&self.path, format!("the keyword `{keyword}` is missing"))
        }
    }

    fn take<T>(
        &mut self,
        keyword: &str,
        expected: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Parsed<Option<T>> {
        let Some(value) = self.remaining.remove(keyword) else { return Ok(None) };
        let wrong = || self.error(keyword, format!("expected {expected}, found {}", excerpt(&value)));
        parse(&value).map(Some).ok_or_else(wrong)
    }

    fn text(&mut self, keyword: &str) -> Parsed<Option<String>> {
        self.take(keyword, "a string", |value| value.as_text().map(str::to_owned))
    }

    fn flag(&mut self, keyword: &str) -> Parsed<Option<bool>> {
        self.take(keyword, "true or false", Value::as_bool)
    }

    fn bounds<T: Ord>(
        &mut self,
        [lowest, highest]: [&str; 2],
        expected: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Parsed<(Option<T>, Option<T>)> {
        match (self.take(lowest, expected, &parse)?, self.take(highest, expected, &parse)?) {
            (Some(low), Some(high)) if low > high => {
                Err(self.error(lowest, format!("it is greater than `{highest}`")))
            }
            bounds => Ok(bounds),
        }
    }

    fn object(&mut self, keyword: &str) -> Parsed<Option<Keywords>> {
        let path = field_path(&self.path, keyword);
        self.remaining.remove(keyword).map(|value| Keywords::new(path, value)).transpose()
    }

    /// Parses an object that maps the user's names to objects.
    fn members(&mut self, keyword: &str) -> Parsed<Vec<(String, Keywords)>> {
        let Some(Keywords { path, remaining }) = self.object(keyword)? else { return Ok(Vec::new()) };
        let member = |(name, value): (String, Value)| {
            Keywords::new(field_path(&path, &printable(&name)), value).map(|keywords| (name, keywords))
        };
        remaining.into_iter().map(member).collect()
    }

    /// Refuses the keywords that were not parsed. `supported` lists those that are valid here.
    fn finish(self, supported: &str) -> Parsed<()> {
        let Some(unknown) = self.remaining.keys().find(|keyword| !ANNOTATIONS.contains(&keyword.as_str()))
        else {
            return Ok(());
        };
        let hint = match unknown.as_str() {
            "unique" | "index" | "indexes" | "prefix" | "graph" | "from" | "to" | "order-by" => {
                format!("write `x-{unknown}`")
            }
            "x-unique" | "x-index" => {
                "put it into the definition of a top-level field, under `properties`".to_owned()
            }
            "x-indexes" => "put it beside the `properties` of the rows, or of a vertex label".to_owned(),
            _ => format!("the supported keywords are {supported}"),
        };
        Err(DefinitionError { hint: Some(hint), ..self.error(unknown, "this keyword is not supported here") })
    }
}

impl DefinitionError {
    fn at(location: &str, message: impl Into<String>) -> DefinitionError {
        DefinitionError { location: location.to_owned(), message: message.into(), hint: None }
    }
}

impl fmt::Display for DefinitionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.location.is_empty() {
            true => f.write_str(&self.message),
            false => write!(f, "{}: {}", self.location, self.message),
        }
    }
}

/// Any JSON value in which no object repeats a key. A repeated key would silently replace the earlier constraint.
struct DistinctKeys;

impl<'de> Deserialize<'de> for DistinctKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DistinctKeys, D::Error> {
        deserializer.deserialize_any(DistinctKeys)
    }
}

macro_rules! accept_scalars {
    ($($method:ident($($scalar:ty)?))*) => {
        $(fn $method<E>(self $(, _: $scalar)?) -> Result<DistinctKeys, E> {
            Ok(self)
        })*
    };
}

impl<'de> Visitor<'de> for DistinctKeys {
    type Value = DistinctKeys;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    accept_scalars! { visit_unit() visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<DistinctKeys, A::Error> {
        while items.next_element::<DistinctKeys>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<DistinctKeys, A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(key) = entries.next_key::<String>()? {
            if let Some(key) = seen.replace(key) {
                return Err(de::Error::custom(format!("the key `{}` occurs twice", printable(&key))));
            }
            entries.next_value::<DistinctKeys>()?;
        }
        Ok(self)
    }
}

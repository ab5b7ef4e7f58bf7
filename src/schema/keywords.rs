//! Reads the JSON objects of a schema keyword by keyword. A keyword that nothing reads is refused by name, never ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use nodenomad_model::requests::text::find_lookalike;
use nodenomad_query::{Value, json};
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::definition::field_path;
use super::shape::{excerpt, printable};

/// Maximum size of a schema's text, in bytes.
pub const TEXT_MAX_BYTES: usize = 32 << 10;

/// Keywords that only document a schema. `discriminator` repeats what the alternatives say, and zod writes `id`.
const ANNOTATIONS: &str = "$schema $id $comment title description examples deprecated default format readOnly \
                           writeOnly contentEncoding contentMediaType contentSchema discriminator id";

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
#[derive(Default)]
pub(crate) struct Keywords {
    /// The object's location for messages.
    pub path: String,
    /// The object's location for references: a JSON pointer.
    pub pointer: String,
    /// Whether the object is in a subschema with an `$id`, other than the root.
    pub is_embedded: bool,
    remaining: BTreeMap<String, Value>,
}

pub(crate) type Parsed<T> = Result<T, DefinitionError>;

pub(crate) fn parse_json(text: &str) -> Parsed<Value> {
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

impl Keywords {
    /// Starts to read the text of a schema.
    pub fn root(value: Value) -> Parsed<Keywords> {
        Keywords::default().with_object(value)
    }

    /// Returns an empty object at one step below this one.
    fn below(&self, step: &str) -> Keywords {
        Keywords {
            path: field_path(&self.path, &printable(step)),
            pointer: format!("{}/{}", self.pointer, step.replace('~', "~0").replace('/', "~1")),
            is_embedded: self.is_embedded,
            remaining: BTreeMap::new(),
        }
    }

    fn with_object(self, value: Value) -> Parsed<Keywords> {
        match value {
            Value::Object(remaining) => Ok(Keywords { remaining, ..self }),
            other => {
                Err(DefinitionError::at(&self.path, format!("expected an object, found {}", excerpt(&other))))
            }
        }
    }

    /// Fills an empty object with a subschema, which can also be `true` or `false`.
    pub fn with_subschema(mut self, value: Value) -> Parsed<Keywords> {
        self.is_embedded |= !self.pointer.is_empty() && value.get("$id").is_some();
        match value {
            Value::Bool(true) => Ok(self),
            Value::Bool(false) => {
                Ok(Keywords { remaining: BTreeMap::from([("not".to_owned(), Value::Bool(true))]), ..self })
            }
            other => self.with_object(other),
        }
    }

    pub fn get(&self, keyword: &str) -> Option<&Value> {
        self.remaining.get(keyword)
    }

    pub fn remove(&mut self, keyword: &str) -> Option<Value> {
        self.remaining.remove(keyword)
    }

    pub fn error(&self, keyword: &str, message: impl Into<String>) -> DefinitionError {
        DefinitionError::at(&field_path(&self.path, &printable(keyword)), message)
    }

    pub fn missing(&self, keyword: &str, example: &str) -> DefinitionError {
        let hint =
            Some(format!("add a line such as \"{keyword}\": {example}, or pass --prefix (REST: prefix)"));
        DefinitionError {
            hint,
            ..DefinitionError::at(&self.path, format!("the keyword `{keyword}` is missing"))
        }
    }

    pub fn take<T>(
        &mut self,
        keyword: &str,
        expected: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Parsed<Option<T>> {
        let Some(value) = self.remaining.remove(keyword) else { return Ok(None) };
        let wrong = || self.error(keyword, format!("expected {expected}, found {}", excerpt(&value)));
        parse(&value).map(Some).ok_or_else(wrong)
    }

    pub fn text(&mut self, keyword: &str) -> Parsed<Option<String>> {
        self.take(keyword, "a string", |value| value.as_text().map(str::to_owned))
    }

    pub fn flag(&mut self, keyword: &str) -> Parsed<Option<bool>> {
        self.take(keyword, "true or false", Value::as_bool)
    }

    pub fn bounds<T: Ord>(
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

    pub fn object(&mut self, keyword: &str) -> Parsed<Option<Keywords>> {
        self.remove(keyword).map(|value| self.below(keyword).with_object(value)).transpose()
    }

    pub fn subschema(&mut self, keyword: &str) -> Parsed<Option<Keywords>> {
        self.remove(keyword).map(|value| self.below(keyword).with_subschema(value)).transpose()
    }

    /// Parses a list of subschemas.
    pub fn subschemas(&mut self, keyword: &str) -> Parsed<Vec<Keywords>> {
        let items = match self.remove(keyword) {
            None => return Ok(Vec::new()),
            Some(Value::List(items)) if !items.is_empty() => items,
            Some(other) => {
                let message = format!("expected a list of one or more schemas, found {}", excerpt(&other));
                return Err(self.error(keyword, message));
            }
        };
        let list = self.below(keyword);
        items
            .into_iter()
            .enumerate()
            .map(|(n, item)| list.below(&n.to_string()).with_subschema(item))
            .collect()
    }

    /// Parses an object that maps the user's names to subschemas.
    pub fn members(&mut self, keyword: &str) -> Parsed<Vec<(String, Keywords)>> {
        let Some(mut object) = self.object(keyword)? else { return Ok(Vec::new()) };
        let members = std::mem::take(&mut object.remaining);
        let member = |(name, value): (String, Value)| {
            object.below(&name).with_subschema(value).map(|keywords| (name, keywords))
        };
        members.into_iter().map(member).collect()
    }

    /// Refuses the keywords that were not parsed. `supported` lists those that are valid here.
    pub fn finish(self, supported: &str) -> Parsed<()> {
        let is_unknown = |keyword: &&String| ANNOTATIONS.split(' ').all(|known| known != keyword.as_str());
        let Some(unknown) = self.remaining.keys().find(is_unknown) else { return Ok(()) };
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
    pub(crate) fn at(location: &str, message: impl Into<String>) -> DefinitionError {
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

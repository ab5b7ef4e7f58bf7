//! The declared fields and types of a JSON value, and the violations of a schema.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use nodenomad_query::Value;

/// Maximum number of characters of a value or a name that a message quotes.
const EXCERPT_MAX: usize = 60;

/// A value of the keyword `type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JsonType {
    /// Text.
    String,
    /// A number without a fractional part.
    Integer,
    /// Any number.
    Number,
    /// `true` or `false`.
    Boolean,
    /// An array.
    Array,
    /// An object.
    Object,
    /// `null`.
    Null,
}

/// The declared types and basic constraints of one value. The default accepts every value.
///
/// If a schema uses further keywords, such as `$ref`, `anyOf` or `pattern`, its shapes are a summary: they accept every
/// valid value, and possibly others. For example, an optional string has the types string and null.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Shape {
    /// The allowed types. Empty allows all.
    pub types: BTreeSet<JsonType>,
    /// The allowed values (`enum`). Empty allows all.
    pub choices: Vec<Value>,
    /// The inclusive bounds of a number (`minimum`, `maximum`).
    pub number: (Option<Value>, Option<Value>),
    /// The inclusive bounds on the characters of a string (`minLength`, `maxLength`).
    pub length: (Option<u64>, Option<u64>),
    /// The inclusive bounds on the length of an array (`minItems`, `maxItems`).
    pub count: (Option<u64>, Option<u64>),
    /// The shape of each item of an array.
    pub items: Option<Box<Shape>>,
    /// The shapes of the fields of an object.
    pub properties: BTreeMap<String, Shape>,
    /// The fields that an object must have.
    pub required: BTreeSet<String>,
    /// Whether an object may have only the listed fields (`"additionalProperties": false`).
    pub is_closed: bool,
}

/// Why a value does not match a schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Violation {
    /// Where the problem is, as in `address.lines[2]`. Empty for the value as a whole.
    pub path: String,
    /// What is wrong, as the predicate of a sentence.
    pub problem: String,
}

impl JsonType {
    pub(crate) const ALL: [JsonType; 7] = [
        JsonType::String,
        JsonType::Integer,
        JsonType::Number,
        JsonType::Boolean,
        JsonType::Array,
        JsonType::Object,
        JsonType::Null,
    ];

    /// Returns the type's name in JSON Schema.
    pub fn name(self) -> &'static str {
        match self {
            JsonType::String => "string",
            JsonType::Integer => "integer",
            JsonType::Number => "number",
            JsonType::Boolean => "boolean",
            JsonType::Array => "array",
            JsonType::Object => "object",
            JsonType::Null => "null",
        }
    }

    pub(crate) fn of(value: &Value) -> JsonType {
        match value {
            Value::Null => JsonType::Null,
            Value::Bool(_) => JsonType::Boolean,
            Value::Int(_) | Value::BigInt(_) => JsonType::Integer,
            Value::Float(number) if number.fract() == 0.0 => JsonType::Integer,
            Value::Float(_) => JsonType::Number,
            Value::Text(_) | Value::Bytes(_) => JsonType::String,
            Value::List(_) => JsonType::Array,
            Value::Object(_) => JsonType::Object,
        }
    }
}

impl Shape {
    /// Returns true if `type` allows all values of this type.
    pub fn allows(&self, kind: JsonType) -> bool {
        self.types.is_empty()
            || self.types.contains(&kind)
            || kind == JsonType::Integer && self.types.contains(&JsonType::Number)
    }

    /// Describes the allowed types, as in `string or null`.
    pub fn type_names(&self) -> String {
        let names: Vec<_> = self.types.iter().map(|kind| kind.name()).collect();
        if names.is_empty() { "any".to_owned() } else { names.join(" or ") }
    }
}

/// Formats a value for a message.
pub(crate) fn excerpt(value: &Value) -> String {
    printable(&value.to_string())
}

/// Shortens a user's text, and escapes its control characters.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::new();
    for (n, c) in text.chars().enumerate() {
        match c {
            _ if n == EXCERPT_MAX => return shown + "...",
            _ if c.is_control() => shown.extend(c.escape_default()),
            _ => shown.push(c),
        }
    }
    shown
}

impl Violation {
    /// Creates a violation that concerns the value as a whole.
    pub fn new(problem: impl Into<String>) -> Violation {
        Violation { path: String::new(), problem: problem.into() }
    }

    /// Moves the violation into a field or an item of an enclosing value.
    pub fn inside(self, step: &str) -> Violation {
        let separator = if self.path.is_empty() || self.path.starts_with('[') { "" } else { "." };
        Violation { path: format!("{}{separator}{}", printable(step), self.path), ..self }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.is_empty() {
            true => write!(f, "the value {}", self.problem),
            false => write!(f, "the field `{}` {}", self.path, self.problem),
        }
    }
}

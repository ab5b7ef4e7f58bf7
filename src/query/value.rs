//! The dynamically typed values of expressions: the JSON types, with exact integers and with bytes.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::ser::{Error, Serialize, SerializeMap, Serializer};
use serde_json::Value as Json;
use serde_json::value::RawValue;

/// 2^63, the smallest fraction above all integers.
const INT_END: f64 = 9_223_372_036_854_775_808.0;

/// The size of a node of a `BTreeMap` of fields. Even an object with one field allocates a whole node.
const MAP_NODE_BYTES: usize = 640;
/// The typical number of fields in a node. It has room for 11.
const MAP_NODE_FIELDS: usize = 8;

/// A value.
///
/// `Ord` and `Eq` are the total order of sorting and grouping: null, booleans, numbers, text, bytes, lists,
/// objects. Integers and fractions are ordered together, so `1` equals `1.0`. [`Value::compare`] is the partial
/// order of the comparison operators.
#[derive(Clone, Debug, Default)]
pub enum Value {
    /// JSON's null, and the value of a missing field.
    #[default]
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// The JSON text of an integer outside the signed 64-bit range. Integer arithmetic on it is an overflow.
    BigInt(Box<str>),
    /// A finite fraction.
    Float(f64),
    /// Text, ordered by its UTF-8 bytes.
    Text(String),
    /// A key or a stored value that is not UTF-8. In JSON it is `{"base64": "..."}`.
    Bytes(Vec<u8>),
    /// A JSON array.
    List(Vec<Value>),
    /// A JSON object.
    Object(BTreeMap<String, Value>),
}

impl Value {
    /// Returns text if the bytes are UTF-8, and bytes otherwise.
    pub fn from_bytes(bytes: &[u8]) -> Value {
        str::from_utf8(bytes).map_or_else(|_| Value::Bytes(bytes.to_vec()), Value::from)
    }

    /// Returns true for null.
    pub fn is_null(&self) -> bool {
        matches!(self, Value::Null)
    }

    /// Returns the boolean, if this is one.
    pub fn as_bool(&self) -> Option<bool> {
        if let Value::Bool(value) = self { Some(*value) } else { None }
    }

    /// Returns the integer, if this is an integer or a fraction that equals one.
    pub fn as_int(&self) -> Option<i64> {
        match *self {
            Value::Int(value) => Some(value),
            Value::Float(value) if value.fract() == 0.0 && (-INT_END..INT_END).contains(&value) => {
                Some(value as i64)
            }
            _ => None,
        }
    }

    /// Returns the nearest fraction, if this is a number.
    pub fn as_float(&self) -> Option<f64> {
        match *self {
            Value::Int(value) => Some(value as f64),
            Value::BigInt(ref digits) => digits.parse().ok().filter(|float: &f64| float.is_finite()),
            Value::Float(value) => Some(value),
            _ => None,
        }
    }

    /// Whether `test` holds for this value, or for a value within it.
    pub fn any(&self, test: fn(&Value) -> bool) -> bool {
        test(self)
            || match self {
                Value::List(items) => items.iter().any(|item| item.any(test)),
                Value::Object(fields) => fields.values().any(|field| field.any(test)),
                _ => false,
            }
    }

    /// Returns true for an integer outside the signed 64-bit range.
    pub fn is_big_int(&self) -> bool {
        matches!(self, Value::BigInt(_))
    }

    /// Converts the value without rounding. An integer that `serde_json` cannot hold becomes a string.
    pub fn into_json(self) -> Json {
        match self {
            Value::BigInt(digits) => digits.parse::<u64>().map_or_else(|_| Json::from(&*digits), Json::from),
            Value::Text(text) => text.into(),
            Value::List(items) => items.into_iter().map(Value::into_json).collect(),
            Value::Object(fields) => fields.into_iter().map(|(name, it)| (name, it.into_json())).collect(),
            other => serde_json::to_value(other).expect("a scalar is serializable"),
        }
    }

    /// Returns the text, if this is text.
    pub fn as_text(&self) -> Option<&str> {
        if let Value::Text(text) = self { Some(text) } else { None }
    }

    /// Returns a field, if this is an object that has it.
    pub fn get(&self, field: &str) -> Option<&Value> {
        if let Value::Object(fields) = self { fields.get(field) } else { None }
    }

    /// The name of the type, as `typeof` returns it.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Int(_) | Value::BigInt(_) => "integer",
            Value::Float(_) => "real",
            Value::Text(_) => "text",
            Value::Bytes(_) => "bytes",
            Value::List(_) => "array",
            Value::Object(_) => "object",
        }
    }

    /// Compares two values of one type. Returns `None` if the types differ or a value is null.
    pub fn compare(&self, other: &Value) -> Option<Ordering> {
        (self.rank() == other.rank() && !self.is_null()).then(|| self.cmp(other))
    }

    /// Estimates the bytes of memory that the value occupies.
    pub fn size(&self) -> usize {
        size_of::<Value>()
            + match self {
                Value::BigInt(digits) => digits.len(),
                Value::Text(text) => text.len(),
                Value::Bytes(bytes) => bytes.len(),
                Value::List(items) => items.iter().map(Value::size).sum(),
                Value::Object(fields) => {
                    let contents =
                        fields.iter().map(|(name, value)| name.len() + value.size() - size_of::<Value>());
                    fields.len().div_ceil(MAP_NODE_FIELDS) * MAP_NODE_BYTES + contents.sum::<usize>()
                }
                _ => 0,
            }
    }

    /// Replaces fractions by the integers that they equal, so that equal values have one representation.
    pub fn normalize(&mut self) {
        match self {
            Value::Float(_) => {
                if let Some(int) = self.as_int() {
                    *self = Value::Int(int);
                }
            }
            Value::List(items) => items.iter_mut().for_each(Value::normalize),
            Value::Object(fields) => fields.values_mut().for_each(Value::normalize),
            _ => {}
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Value::Null => 0,
            Value::Bool(_) => 1,
            Value::Int(_) | Value::BigInt(_) | Value::Float(_) => 2,
            Value::Text(_) => 3,
            Value::Bytes(_) => 4,
            Value::List(_) => 5,
            Value::Object(_) => 6,
        }
    }
}

/// Compares without converting the integer, which would round it.
fn compare_numbers(int: i64, float: f64) -> Ordering {
    let whole = i128::from(int).cmp(&(float.trunc() as i128));
    whole.then_with(|| 0.0.partial_cmp(&float.fract()).unwrap_or(Ordering::Equal))
}

fn compare_digits(a: &str, b: &str) -> Ordering {
    match (a.starts_with('-'), b.starts_with('-')) {
        (false, false) => (a.len(), a).cmp(&(b.len(), b)),
        (true, true) => (b.len(), b).cmp(&(a.len(), a)),
        (is_a_negative, is_b_negative) => is_b_negative.cmp(&is_a_negative),
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        match (self, other) {
            (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
            (Value::Int(a), Value::Int(b)) => a.cmp(b),
            (Value::Float(a), Value::Float(b)) => a.partial_cmp(b).unwrap_or_else(|| a.total_cmp(b)),
            (Value::Int(a), Value::Float(b)) => compare_numbers(*a, *b),
            (Value::Float(a), Value::Int(b)) => compare_numbers(*b, *a).reverse(),
            (Value::BigInt(a), Value::BigInt(b)) => compare_digits(a, b),
            (Value::BigInt(a), Value::Int(b)) => compare_digits(a, &b.to_string()),
            // A fraction of this magnitude is whole, so all its digits are printed exactly.
            (Value::BigInt(a), Value::Float(b)) => compare_digits(a, &format!("{b:.0}")),
            (Value::Int(_) | Value::Float(_), Value::BigInt(_)) => other.cmp(self).reverse(),
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            (Value::Bytes(a), Value::Bytes(b)) => a.cmp(b),
            (Value::List(a), Value::List(b)) => a.cmp(b),
            (Value::Object(a), Value::Object(b)) => a.cmp(b),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Value::Null => serializer.serialize_unit(),
            Value::Bool(value) => serializer.serialize_bool(*value),
            Value::Int(value) => serializer.serialize_i64(*value),
            Value::BigInt(digits) => {
                RawValue::from_string(digits.to_string()).map_err(S::Error::custom)?.serialize(serializer)
            }
            Value::Float(value) => serializer.serialize_f64(*value),
            Value::Text(text) => serializer.serialize_str(text),
            Value::Bytes(bytes) => {
                let mut map = serializer.serialize_map(Some(1))?;
                map.serialize_entry("base64", &STANDARD.encode(bytes))?;
                map.end()
            }
            Value::List(items) => serializer.collect_seq(items),
            Value::Object(fields) => serializer.collect_map(fields),
        }
    }
}

/// Formats the value as compact JSON.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Value {
        Value::Bool(value)
    }
}

impl From<i64> for Value {
    fn from(value: i64) -> Value {
        Value::Int(value)
    }
}

/// JSON has no infinity and no NaN, so they become null.
impl From<f64> for Value {
    fn from(value: f64) -> Value {
        if value.is_finite() { Value::Float(value) } else { Value::Null }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Value {
        Value::Text(text)
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Value {
        value.map_or(Value::Null, Into::into)
    }
}

impl From<Json> for Value {
    fn from(json: Json) -> Value {
        match json {
            Json::Null => Value::Null,
            Json::Bool(value) => Value::Bool(value),
            Json::Number(number) if number.is_f64() => number.as_f64().into(),
            Json::Number(number) => {
                number.as_i64().map_or_else(|| Value::BigInt(number.to_string().into()), Value::Int)
            }
            Json::String(text) => Value::Text(text),
            Json::Array(items) => Value::List(items.into_iter().map(Value::from).collect()),
            Json::Object(fields) => Value::Object(fields.into_iter().map(|(k, v)| (k, v.into())).collect()),
        }
    }
}

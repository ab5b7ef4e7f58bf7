//! JSON objects whose members keep their order, and can hold arbitrary bytes.
//!
//! As in all JSON output of the command line, bytes are the member `NAME` if they are UTF-8, and `NAME_b64` otherwise.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The error says what is wrong with the line.
pub type Parsed<T> = Result<T, String>;

/// An object that is being written.
#[derive(Default)]
pub struct Object(String);

/// The members of a parsed object that have not been taken yet.
pub struct Members(pub Map<String, Value>);

impl Object {
    /// Adds a member, unless its value is `None`.
    pub fn with(self, name: &str, value: impl Into<Value>) -> Object {
        match value.into() {
            Value::Null => self,
            value => self.with_json(name, &value.to_string()),
        }
    }

    pub fn with_bytes(self, name: &str, bytes: &[u8]) -> Object {
        match std::str::from_utf8(bytes) {
            Ok(text) => self.with(name, text),
            Err(_) => self.with(&format!("{name}_b64"), BASE64_STANDARD.encode(bytes)),
        }
    }

    pub fn with_objects(self, name: &str, objects: impl Iterator<Item = Object>) -> Object {
        let objects: Vec<String> = objects.map(Object::finish).collect();
        self.with_json(name, &format!("[{}]", objects.join(",")))
    }

    fn with_json(mut self, name: &str, json: &str) -> Object {
        let separator = if self.0.is_empty() { "" } else { "," };
        self.0.extend([separator, "\"", name, "\":", json]);
        self
    }

    pub fn finish(self) -> String {
        format!("{{{}}}", self.0)
    }
}

impl Members {
    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name) || self.0.contains_key(&format!("{name}_b64"))
    }

    pub fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Parsed<Option<T>> {
        let value = self.0.remove(name).map(serde_json::from_value::<T>);
        value.transpose().map_err(|_| format!("`{name}` has the wrong type"))
    }

    pub fn required<T: DeserializeOwned>(&mut self, name: &str) -> Parsed<T> {
        self.optional::<T>(name)?.ok_or_else(|| format!("`{name}` is missing"))
    }

    pub fn bytes(&mut self, name: &str) -> Parsed<Bytes> {
        if let Some(text) = self.optional::<String>(name)? {
            return Ok(Bytes::from(text));
        }
        let encoded = self.optional::<String>(&format!("{name}_b64"))?;
        let decoded = BASE64_STANDARD.decode(encoded.ok_or_else(|| format!("`{name}` is missing"))?);
        decoded.map(Bytes::from).map_err(|_| format!("`{name}_b64` is not base64"))
    }

    /// Takes an array of objects.
    pub fn objects<T>(&mut self, name: &str, parse: impl Fn(&mut Members) -> Parsed<T>) -> Parsed<Vec<T>> {
        let objects = self.required::<Vec<Map<String, Value>>>(name)?;
        objects.into_iter().map(|object| Members(object).parse_all(&parse)).collect()
    }

    /// Fails if `parse` leaves a member, whose meaning would be lost.
    pub fn parse_all<T>(mut self, parse: impl FnOnce(&mut Members) -> Parsed<T>) -> Parsed<T> {
        let parsed = parse(&mut self)?;
        match self.0.keys().next() {
            Some(name) => Err(format!("unknown field `{name:.40}`")),
            None => Ok(parsed),
        }
    }
}

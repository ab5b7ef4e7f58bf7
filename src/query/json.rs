//! A validating JSON reader that builds only the values that its caller wants.
//!
//! [`for_each_field`] checks a whole document in one pass without allocating, and passes the text of each top-level
//! field to its caller. Whether a document counts as JSON therefore does not depend on the fields that are used.
//!
//! Of two fields with the same name, the last one counts. Integers are exact. Any other number becomes the nearest
//! fraction, or null if it is outside the range of fractions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::error::EvalError;
use super::value::Value;

/// A document with more levels of arrays and objects is not treated as JSON.
pub const DEPTH_MAX: usize = 128;
/// Maximum number of values that are built from one document. A value takes as few as 2 bytes as text, but up to 64 in
/// memory. An array counts as 2 values, and an object as [`OBJECT_WEIGHT`].
pub const VALUES_MAX: usize = 1 << 20;
/// The number of values that take as much memory as an object with one field.
pub const OBJECT_WEIGHT: usize = 10;

/// The bytes at which the scan of a string must stop.
const ENDS_RUN: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < table.len() {
        table[byte] = byte < 0x20 || byte == b'"' as usize || byte == b'\\' as usize;
        byte += 1;
    }
    table
};

/// A position in a document. Its methods return `None` if the document is invalid.
struct Reader<'a> {
    text: &'a str,
    at: usize,
    values: usize,
}

/// Parses a document. Returns `None` if it is not JSON.
pub fn parse(document: &[u8]) -> Result<Option<Value>, EvalError> {
    str::from_utf8(document).map_or(Ok(None), parse_text)
}

/// Like [`parse`], for text.
pub fn parse_text(text: &str) -> Result<Option<Value>, EvalError> {
    parse_part(text, &mut 0)
}

/// Parses one of several parts of a document. `values` counts the values of all parts.
pub(super) fn parse_part(text: &str, values: &mut usize) -> Result<Option<Value>, EvalError> {
    let mut reader = Reader { text, at: 0, values: *values };
    let value = reader.value(0).filter(|_| reader.peek().is_none());
    *values = reader.values;
    if reader.values > VALUES_MAX { Err(EvalError::TooLarge("a JSON value")) } else { Ok(value) }
}

/// Calls `visit` with the name and the JSON text of each field, if the document is an object. Returns false if the
/// document is not JSON, and the caller must then discard the fields that it was given.
pub fn for_each_field<'a>(document: &'a [u8], mut visit: impl FnMut(&str, &'a str)) -> bool {
    let Ok(text) = str::from_utf8(document) else { return false };
    let mut reader = Reader { text, at: 0, values: 0 };
    let read = match reader.peek() {
        Some(b'{') => reader.sequence(b'}', |reader| {
            let name = reader.name()?;
            reader.peek()?;
            let start = reader.at;
            reader.skip(1)?;
            visit(&name, &text[start..reader.at]);
            Some(())
        }),
        _ => reader.skip(0),
    };
    read.is_some() && reader.peek().is_none()
}

impl Value {
    /// Returns what the column `value` holds for a stored value: its JSON, or else its text, or else its bytes.
    pub fn from_stored(stored: &[u8]) -> Result<Value, EvalError> {
        Ok(parse(stored)?.unwrap_or_else(|| Value::from_bytes(stored)))
    }
}

impl<'a> Reader<'a> {
    fn byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.byte() {
            self.at += 1;
        }
        self.byte()
    }

    fn accept(&mut self, byte: u8) -> bool {
        let found = self.byte() == Some(byte);
        self.at += usize::from(found);
        found
    }

    fn word(&mut self, word: &str) -> Option<()> {
        self.text.as_bytes()[self.at..].starts_with(word.as_bytes()).then(|| self.at += word.len())
    }

    /// Reads the items of an array or object, from its opening bracket to `close`.
    fn sequence(&mut self, close: u8, mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.at += 1;
        self.peek()?;
        if self.accept(close) {
            return Some(());
        }
        loop {
            item(self)?;
            self.peek()?;
            if !self.accept(b',') {
                return self.accept(close).then_some(());
            }
        }
    }

    /// Reads a field's name and the colon after it.
    fn name(&mut self) -> Option<Cow<'a, str>> {
        self.peek().filter(|byte| *byte == b'"')?;
        let name = self.string()?;
        self.peek()?;
        self.accept(b':').then_some(name)
    }

    fn string(&mut self) -> Option<Cow<'a, str>> {
        let (text, start) = (self.text, self.at + 1);
        let has_escapes = self.skip_string()?;
        let content = &text[start..self.at - 1];
        Some(if has_escapes { Cow::Owned(unescape(content)) } else { Cow::Borrowed(content) })
    }

    /// Returns whether the string has escapes.
    fn skip_string(&mut self) -> Option<bool> {
        let (bytes, mut at, mut has_escapes) = (self.text.as_bytes(), self.at + 1, false);
        loop {
            at += bytes.get(at..)?.iter().position(|byte| ENDS_RUN[usize::from(*byte)])?;
            at += match &bytes[at..] {
                [b'"', ..] => {
                    self.at = at + 1;
                    return Some(has_escapes);
                }
                [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 2,
                [b'\\', b'u', rest @ ..] if rest.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
                _ => return None,
            };
            has_escapes = true;
        }
    }

    fn digits(&mut self) -> Option<()> {
        let start = self.at;
        while let Some(b'0'..=b'9') = self.byte() {
            self.at += 1;
        }
        (self.at > start).then_some(())
    }

    fn skip_number(&mut self) -> Option<()> {
        self.accept(b'-');
        if !self.accept(b'0') {
            self.digits()?;
        }
        if self.accept(b'.') {
            self.digits()?;
        }
        if self.accept(b'e') || self.accept(b'E') {
            _ = self.accept(b'+') || self.accept(b'-');
            self.digits()?;
        }
        Some(())
    }

    fn skip(&mut self, depth: usize) -> Option<()> {
        match self.peek()? {
            b'"' => self.skip_string().map(drop),
            b'[' | b'{' if depth == DEPTH_MAX => None,
            b'[' => self.sequence(b']', |reader| reader.skip(depth + 1)),
            b'{' => self.sequence(b'}', |reader| reader.name().and_then(|_| reader.skip(depth + 1))),
            b't' => self.word("true"),
            b'f' => self.word("false"),
            b'n' => self.word("null"),
            _ => self.skip_number(),
        }
    }

    fn value(&mut self, depth: usize) -> Option<Value> {
        let first = self.peek()?;
        self.values += match first {
            b'{' => OBJECT_WEIGHT,
            b'[' => 2,
            _ => 1,
        };
        match first {
            _ if self.values > VALUES_MAX => None,
            b'"' => self.string().map(|text| Value::Text(text.into_owned())),
            b'[' | b'{' if depth == DEPTH_MAX => None,
            b'[' => {
                let mut items = Vec::new();
                self.sequence(b']', |reader| reader.value(depth + 1).map(|item| items.push(item)))?;
                Some(Value::List(items))
            }
            b'{' => {
                let mut fields = BTreeMap::new();
                self.sequence(b'}', |reader| {
                    fields.insert(reader.name()?.into_owned(), reader.value(depth + 1)?);
                    Some(())
                })?;
                Some(Value::Object(fields))
            }
            b't' => self.word("true").map(|()| Value::Bool(true)),
            b'f' => self.word("false").map(|()| Value::Bool(false)),
            b'n' => self.word("null").map(|()| Value::Null),
            _ => {
                let start = self.at;
                self.skip_number()?;
                let number = &self.text[start..self.at];
                match number.parse() {
                    Ok(int) => Some(Value::Int(int)),
                    Err(_) if number.contains(['.', 'e', 'E']) => number.parse::<f64>().ok().map(Value::from),
                    Err(_) => Some(Value::BigInt(number.into())),
                }
            }
        }
    }
}

/// Decodes the content of a string whose escapes are valid. An unpaired surrogate becomes U+FFFD.
fn unescape(content: &str) -> String {
    let (mut text, mut rest) = (String::with_capacity(content.len()), content);
    while let Some(at) = rest.find('\\') {
        text.push_str(&rest[..at]);
        rest = &rest[at..];
        if rest.starts_with("\\u") {
            let units = std::iter::from_fn(|| {
                let unit = u16::from_str_radix(rest.strip_prefix("\\u")?.get(..4)?, 16).ok()?;
                rest = &rest[6..];
                Some(unit)
            });
            text.extend(char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)));
            continue;
        }
        text.push(match rest.as_bytes()[1] {
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            other => char::from(other),
        });
        rest = &rest[2..];
    }
    text + rest
}

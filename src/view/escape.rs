//! Escaping of arbitrary bytes for output: escape sequences for terminals, and text or base64 for JSON.
//!
//! Escaped output cannot move the cursor, change colours or reorder text. JSON rows preserve the exact bytes.
//! Callers decide where escaping is needed.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nodenomad_model::clock::time::Timestamp;
use serde::Serialize;

/// Escapes a value for a terminal. Text, newlines and tabs are kept, and unprintable bytes become `\xNN`.
pub fn value(bytes: &[u8]) -> String {
    escaped(bytes, |c| matches!(c, '\n' | '\t' | '\\'))
}

/// Escapes a key or value for use within a line or table. The result is a single, unambiguous line.
pub fn cell(bytes: &[u8]) -> String {
    escaped(bytes, |_| false)
}

/// Like [`cell`], but truncates the result to `columns` characters, ending in `...`.
pub fn short(bytes: &[u8], columns: usize) -> String {
    // A byte yields at most 6 characters, and a character takes at least one byte, so escaping this prefix is
    // enough.
    let text = cell(&bytes[..bytes.len().min(columns.saturating_mul(4) + 4)]);
    if text.chars().count() <= columns && bytes.len() <= columns.saturating_mul(4) + 4 {
        return text;
    }
    let kept: String = text.chars().take(columns.saturating_sub(3)).collect();
    kept + "..."
}

fn escaped(bytes: &[u8], plain: impl Fn(char) -> bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                c if plain(c) => text.push(c),
                '\n' => text.push_str("\\n"),
                '\t' => text.push_str("\\t"),
                '\r' => text.push_str("\\r"),
                '\\' => text.push_str("\\\\"),
                c if (c as u32) < 0x80 && c.is_control() => text.push_str(&format!("\\x{:02x}", c as u32)),
                c if c.is_control() || is_invisible(c) => text.push_str(&format!("\\u{{{:x}}}", c as u32)),
                c => text.push(c),
            }
        }
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Whether a character is invisible but changes how other characters are displayed.
fn is_invisible(c: char) -> bool {
    matches!(c as u32, 0xad | 0x200b..=0x200f | 0x2028..=0x202e | 0x2060..=0x2069 | 0xfeff | 0xe0000..=0xe007f)
}

/// The inverse of [`cell`].
///
/// # Errors
/// A message that describes the invalid escape sequence.
pub fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('\\') {
        bytes.extend_from_slice(plain.as_bytes());
        let mut after = escape.chars();
        let invalid =
            || format!("`\\{}` is not a valid escape sequence", escape.chars().take(4).collect::<String>());
        match after.next().ok_or_else(|| "the text ends with an unescaped `\\`".to_owned())? {
            'n' => bytes.push(b'\n'),
            't' => bytes.push(b'\t'),
            'r' => bytes.push(b'\r'),
            '\\' => bytes.push(b'\\'),
            'x' => {
                let digits =
                    after.as_str().get(..2).filter(|digits| digits.bytes().all(|b| b.is_ascii_hexdigit()));
                let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
                bytes.push(byte.ok_or_else(invalid)?);
                after = after.as_str()[2..].chars();
            }
            'u' => {
                let (digits, behind) = after
                    .as_str()
                    .strip_prefix('{')
                    .and_then(|rest| rest.split_once('}'))
                    .ok_or_else(invalid)?;
                let c = u32::from_str_radix(digits, 16).ok().and_then(char::from_u32).ok_or_else(invalid)?;
                bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                after = behind.chars();
            }
            _ => return Err(invalid()),
        }
        rest = after.as_str();
    }
    bytes.extend_from_slice(rest.as_bytes());
    Ok(bytes)
}

/// Serializes a number as a JSON string. It is emitted next to the number itself, because many programs round
/// numbers above 2^53.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AsText<T>(pub T);

impl<T: fmt::Display> Serialize for AsText<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// Text if the bytes are UTF-8, else base64.
pub fn text_or_b64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// A key with its value as JSON: `key` and `value`, or `key_b64` and `value_b64` where bytes are not UTF-8.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JsonRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    ts: Timestamp,
    ts_text: AsText<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The key's data class, if a prefix gives it one.
    #[serde(skip_serializing_if = "Option::is_none")]
    class: Option<&'static str>,
}

impl JsonRow {
    /// Names the key's data class.
    pub fn with_class(self, class: Option<&'static str>) -> JsonRow {
        JsonRow { class, ..self }
    }

    /// The version of `key` that was written at `ts`.
    pub fn new(key: &[u8], value: &[u8], ts: Timestamp, expires_at_ms: Option<u64>) -> JsonRow {
        let (key, key_b64) = text_or_b64(key);
        let (value, value_b64) = text_or_b64(value);
        JsonRow { key, key_b64, value, value_b64, ts, ts_text: AsText(ts), expires_at_ms, class: None }
    }
}

/// A key as JSON, in `key` or `key_b64`. It is flattened into outputs that name a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JsonKey {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
}

impl JsonKey {
    pub fn new(key: &[u8]) -> JsonKey {
        let (key, key_b64) = text_or_b64(key);
        JsonKey { key, key_b64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn text_is_kept_and_control_characters_are_escaped() {
        assert_eq!(value("line\n\tna\u{ef}ve C:\\dir".as_bytes()), "line\n\tna\u{ef}ve C:\\dir");
        assert_eq!(value(b"\x1b[31mred\x07\xff"), "\\x1b[31mred\\x07\\xff");
        assert_eq!(value("a\u{202e}b\u{9b}c".as_bytes()), "a\\u{202e}b\\u{9b}c");
        assert_eq!(cell(b"a\nb\\n"), "a\\nb\\\\n");
    }

    #[test]
    fn invalid_escape_sequences_are_rejected() {
        assert_eq!(unescape("a\\x00\\\\\\u{e9}").unwrap(), b"a\0\\\xc3\xa9");
        for invalid in ["\\", "\\0", "\\x0", "\\x+1", "\\xé0", "\\u{}", "\\u{d800}", "\\u{e9"] {
            assert!(unescape(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn long_cells_are_truncated() {
        assert_eq!(short(b"abcdef", 6), "abcdef");
        assert_eq!(short(b"abcdefg", 6), "abc...");
        assert_eq!(short(&[b'x'; 10_000], 8), "xxxxx...");
    }

    #[test]
    fn json_uses_base64_only_for_invalid_utf8() {
        let row = JsonRow::new(b"/a", b"v", Timestamp(7), None);
        assert_eq!(serde_json::to_string(&row).unwrap(), r#"{"key":"/a","value":"v","ts":7,"ts_text":"7"}"#);
        let row = JsonRow::new(b"\xff", b"\xfe\x00", Timestamp(7), Some(9));
        let json = serde_json::to_string(&row).unwrap();
        assert_eq!(json, r#"{"key_b64":"/w==","value_b64":"/gA=","ts":7,"ts_text":"7","expires_at_ms":9}"#);
    }

    proptest! {
        #[test]
        fn escaped_output_never_contains_control_characters(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(!cell(&bytes).chars().any(|c| c.is_control() || is_invisible(c)));
            let other = value(&bytes);
            prop_assert!(!other.chars().any(|c| c.is_control() && c != '\n' && c != '\t'));
            prop_assert!(short(&bytes, 20).chars().count() <= 20);
            prop_assert_eq!(unescape(&cell(&bytes)).unwrap(), bytes);
        }

        #[test]
        fn json_rows_preserve_the_bytes(key in prop::collection::vec(any::<u8>(), 1..40),
                                         value in prop::collection::vec(any::<u8>(), 0..40)) {
            let json = serde_json::to_value(JsonRow::new(&key, &value, Timestamp(1), None)).unwrap();
            let back = |name: &str| match json.get(name) {
                Some(text) => text.as_str().unwrap().as_bytes().to_vec(),
                None => BASE64_STANDARD.decode(json[format!("{name}_b64")].as_str().unwrap()).unwrap(),
            };
            prop_assert_eq!(back("key"), key);
            prop_assert_eq!(back("value"), value);
        }
    }
}

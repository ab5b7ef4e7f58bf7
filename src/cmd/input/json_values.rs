//! A streaming splitter for JSON input: one value per line, values in an array, or values that span several
//! lines.
//!
//! Guarantees: each value is identified by the line on which it starts. At most [`LINE_MAX_BYTES`] of a value
//! are held in memory. A truncated array is an error.
//!
//! The splitter only finds where each value ends, and the caller parses and validates it. Extra commas are
//! therefore harmless. Comment lines between values are skipped.

use std::fmt;

use tokio::io::AsyncBufRead;

use crate::input::lines::{LINE_MAX_BYTES, Lines, is_annotation};
use crate::output::failure::Failure;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// The position of a value in the input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValuePosition {
    /// The number of the value in the input, starting at 1.
    pub number: u64,
    pub line: u64,
    /// The number of the value within its line, starting at 1.
    pub on_line: u64,
}

impl fmt::Display for ValuePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.on_line {
            0 | 1 => write!(f, "line {}", self.line),
            on_line => write!(f, "line {}, value {on_line}", self.line),
        }
    }
}

/// Reads JSON values one at a time.
pub struct JsonValues<R> {
    lines: Lines<R>,
    /// The current line. The bytes from `at` on are unread.
    line: Vec<u8>,
    at: usize,
    position: ValuePosition,
    array: ArrayState,
}

/// Whether the whole input is one array, and whether its end has been read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ArrayState {
    Unknown,
    NotArray,
    Open,
    Closed,
}

impl<R: AsyncBufRead + Unpin> JsonValues<R> {
    pub fn new(lines: Lines<R>) -> JsonValues<R> {
        JsonValues {
            lines,
            line: Vec::new(),
            at: 0,
            position: ValuePosition::default(),
            array: ArrayState::Unknown,
        }
    }

    /// The position of the last value read.
    pub fn position(&self) -> ValuePosition {
        self.position
    }

    /// Whether the values are the items of one array.
    pub fn is_array(&self) -> bool {
        matches!(self.array, ArrayState::Open | ArrayState::Closed)
    }

    /// Gives the number of the value read last to the next one, so that the numbers of the used values have no gaps.
    pub fn reuse_number(&mut self) {
        self.position.number -= 1;
    }

    /// The number of input bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.lines.bytes()
    }

    /// Returns the bytes of the next value, which may be invalid JSON, or `None` at the end of the input.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        loop {
            let is_separator = |byte: &u8| byte.is_ascii_whitespace() || *byte == b',';
            self.at += self.line[self.at..].iter().take_while(|byte| is_separator(byte)).count();
            match (self.line.get(self.at), self.array) {
                (None, array) => {
                    if !self.read_line().await? {
                        return if array == ArrayState::Open {
                            Err(self.truncated_failure())
                        } else {
                            Ok(None)
                        };
                    }
                }
                (Some(b'['), ArrayState::Unknown) => (self.array, self.at) = (ArrayState::Open, self.at + 1),
                (Some(b']'), ArrayState::Open) => (self.array, self.at) = (ArrayState::Closed, self.at + 1),
                (Some(b'#' | b'/' | b'`'), _) if is_annotation(&self.line[self.at..]) => {
                    self.at = self.line.len()
                }
                (Some(_), _) => break,
            }
        }
        if self.array == ArrayState::Unknown {
            self.array = ArrayState::NotArray;
        }
        let is_same_line = self.position.line == self.lines.number();
        let on_line = if is_same_line { self.position.on_line + 1 } else { 1 };
        self.position =
            ValuePosition { number: self.position.number + 1, line: self.lines.number(), on_line };
        self.value().await.map(Some)
    }

    /// Reads the value at the current position. If it is malformed, returns enough of it for the parser to
    /// report the error.
    async fn value(&mut self) -> Result<Vec<u8>, Failure> {
        let mut scan = ValueScanner::default();
        let mut value = Vec::new();
        loop {
            let end = self.at + scan.end(&self.line[self.at..]);
            if value.len() + (end - self.at) > LINE_MAX_BYTES {
                return Err(Failure::usage(format!("{}: the value is too long", self.position))
                    .because(format!("a JSON value in the input can have at most {LINE_MAX_BYTES} bytes")));
            }
            if value.is_empty() && self.at == 0 && end == self.line.len() {
                value = std::mem::take(&mut self.line);
            } else {
                value.extend_from_slice(&self.line[self.at..end]);
                self.at = end;
            }
            if scan.is_finished() || !self.read_line().await? || !scan.can_continue(&self.line) {
                return Ok(value);
            }
            value.push(b'\n');
        }
    }

    /// Reads the next line. Returns false at the end of the input.
    async fn read_line(&mut self) -> Result<bool, Failure> {
        let Some(line) = self.lines.next().await? else {
            (self.line, self.at) = (Vec::new(), 0);
            return Ok(false);
        };
        (self.line, self.at) = (line, 0);
        // Concatenated files have a BOM before each part.
        if self.line.starts_with(UTF8_BOM) {
            self.at = UTF8_BOM.len();
        }
        Ok(true)
    }

    fn truncated_failure(&self) -> Failure {
        Failure::usage(format!("the JSON array is truncated after {}", self.position))
            .because("it starts with `[` but has no closing `]`")
            .hint("check that the file is complete")
    }
}

/// Finds the end of a JSON value.
#[derive(Default)]
struct ValueScanner {
    depth: usize,
    in_string: bool,
    /// The last byte that is not whitespace.
    last: u8,
}

impl ValueScanner {
    /// Returns how many of these bytes belong to the value.
    fn end(&mut self, bytes: &[u8]) -> usize {
        let mut at = 0;
        while let Some(byte) = bytes.get(at) {
            at += 1;
            if self.in_string {
                let special = bytes[at - 1..].iter().position(|byte| matches!(byte, b'"' | b'\\'));
                let Some(special) = special else { return bytes.len() };
                at += special;
                match bytes[at - 1] {
                    b'"' => self.in_string = false,
                    _ => at += 1, // Skip the escaped byte.
                }
                continue;
            }
            match byte {
                b'"' => self.in_string = true,
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if !byte.is_ascii_whitespace() {
                self.last = *byte;
            }
            if self.depth == 0 && matches!(byte, b'}' | b']') {
                return at;
            }
        }
        bytes.len()
    }

    /// Whether the value ends with the bytes seen so far. A value that is not an object or array ends with
    /// its line.
    fn is_finished(&self) -> bool {
        self.depth == 0 || self.in_string
    }

    /// Whether `line` can continue the value. If not, the value is incomplete and `line` starts the next one.
    fn can_continue(&self, line: &[u8]) -> bool {
        let next = line.iter().find(|byte| !byte.is_ascii_whitespace());
        matches!(self.last, b'{' | b'[' | b',' | b':')
            || matches!(next, None | Some(b'}' | b']' | b',' | b':'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each value with its position, followed by the error if there is one.
    async fn read(text: &str) -> Vec<String> {
        let mut values = JsonValues::new(Lines::new(text.as_bytes()));
        let mut all = Vec::new();
        loop {
            match values.next().await {
                Ok(Some(value)) => {
                    let value = String::from_utf8(value).unwrap();
                    all.push(format!(
                        "{}: {}",
                        values.position(),
                        value.split_whitespace().collect::<String>()
                    ));
                }
                Ok(None) => return all,
                Err(failure) => {
                    all.push(failure.error);
                    return all;
                }
            }
        }
    }

    #[tokio::test]
    async fn json_lines_arrays_and_multiline_values_are_equivalent() {
        let expected = [r#"{"a":"}"}"#, r#"{"b":["\"{",2]}"#];
        for text in [
            "{\"a\":\"}\"}\n{\"b\":[\"\\\"{\",2]}\n",
            "\u{feff}{\"a\":\"}\"}\r\n\r\n  {\"b\":[\"\\\"{\",2]}",
            "{\"a\":\"}\"}\r{\"b\":[\"\\\"{\",2]}\r",
            "[{\"a\":\"}\"},{\"b\":[\"\\\"{\",2]}]",
            "[\n  {\n \"a\":\n\"}\"\n}\n,\n  {\"b\" : [\"\\\"{\"\n , 2]\n }, \n]\n\n",
        ] {
            let read = read(text).await;
            let values: Vec<&str> = read.iter().map(|one| one.split_once(": ").unwrap().1).collect();
            assert_eq!(values, expected, "{text}");
        }
        assert!(read("").await.is_empty() && read("[]").await.is_empty());
    }

    #[tokio::test]
    async fn values_report_their_starting_line() {
        assert_eq!(
            read("{}\n\n{\n}\n{} {}").await,
            ["line 1: {}", "line 3: {}", "line 5: {}", "line 5, value 2: {}"]
        );
    }

    #[tokio::test]
    async fn malformed_value_does_not_consume_the_next_one() {
        let read = |text| async move { read(text).await.swap_remove(0) };
        assert_eq!(read("{\"a\":1\n{\"b\":2}\n").await, "line 1: {\"a\":1");
        assert_eq!(read("{\"a\":\"1}\n{\"b\":2}\n").await, "line 1: {\"a\":\"1}");
        assert_eq!(read("json\n{}\n").await, "line 1: json");
    }

    #[tokio::test]
    async fn truncated_array_is_rejected() {
        assert_eq!(read("[{},\n{}").await.pop().unwrap(), "the JSON array is truncated after line 2");
    }
}

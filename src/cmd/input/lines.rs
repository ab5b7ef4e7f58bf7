//! A streaming reader of numbered lines, in any encoding that [`text`](nodenomad_model::text) detects.
//!
//! Lines end with LF, CRLF or CR, and are returned as UTF-8 unless the input is in a legacy encoding. The reader never
//! holds more than [`LINE_MAX_BYTES`] of one line.

use tokio::io::{AsyncBufRead, AsyncBufReadExt};

use super::windows_1252;
use crate::output::failure::{Failure, OrFail};
use nodenomad_model::text::{Decoder, TextError};

/// The maximum line length in bytes. It fits the largest value in base64 plus its key, with a margin.
pub const LINE_MAX_BYTES: usize = 32 << 20;
/// The hint for input that is not UTF-8.
pub const SAVE_AS_UTF8: &str = "save the file as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 FILE";

/// A reader of lines.
pub struct Lines<R> {
    source: R,
    decoder: Decoder,
    is_windows_1252: bool,
    /// Decoded input, of which `used` bytes have been returned.
    buffer: Vec<u8>,
    used: usize,
    /// Set when no more input follows `buffer`. An error is reported after the lines that precede it.
    outcome: Option<Result<(), TextError>>,
    put_back: Option<Vec<u8>>,
    ending: &'static [u8],
    max_bytes: usize,
    number: u64,
    bytes: u64,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    pub fn new(source: R) -> Lines<R> {
        Lines::bounded(source, LINE_MAX_BYTES)
    }

    fn bounded(source: R, max_bytes: usize) -> Lines<R> {
        Lines {
            source,
            decoder: Decoder::default(),
            is_windows_1252: false,
            buffer: Vec::new(),
            used: 0,
            outcome: None,
            put_back: None,
            ending: b"",
            max_bytes,
            number: 0,
            bytes: 0,
        }
    }

    /// Replaces [`LINE_MAX_BYTES`] for the further lines.
    pub fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes;
    }

    /// Converts the further lines from Windows-1252.
    pub fn assume_windows_1252(&mut self) {
        self.is_windows_1252 = true;
    }

    /// The number of the last line read, starting at 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The terminator of the last line read. Empty if the input ended without one.
    pub fn ending(&self) -> &'static [u8] {
        self.ending
    }

    /// The number of input bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Pushes back the last line read, so that `next` returns it again.
    pub fn put_back(&mut self, line: Vec<u8>) {
        self.number -= 1;
        self.put_back = Some(line);
    }

    /// Returns the next line without its terminator, or `None` at the end of the input.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        self.number += 1;
        if let Some(line) = self.put_back.take() {
            return Ok(Some(line));
        }
        let line = self.read_line().await?;
        Ok(if self.is_windows_1252 {
            line.map(|line| windows_1252::decode(&line).into_bytes())
        } else {
            line
        })
    }

    async fn read_line(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        let mut line = Vec::new();
        while self.fill().await? {
            let chunk = &self.buffer[self.used..];
            let end = chunk.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let taken = end.unwrap_or(chunk.len());
            if line.len() + taken > self.max_bytes {
                return Err(Failure::usage(format!("line {} is too long", self.number))
                    .because(format!("the maximum line length is {} bytes", self.max_bytes)));
            }
            line.extend_from_slice(&chunk[..taken]);
            self.used += taken;
            if end.is_some() {
                self.ending = self.take_ending().await?;
                return Ok(Some(line));
            }
        }
        self.ending = b"";
        Ok(Some(line).filter(|line| !line.is_empty()))
    }

    async fn take_ending(&mut self) -> Result<&'static [u8], Failure> {
        self.used += 1;
        if self.buffer[self.used - 1] == b'\n' {
            return Ok(b"\n");
        }
        if self.fill().await? && self.buffer[self.used] == b'\n' {
            self.used += 1;
            return Ok(b"\r\n");
        }
        Ok(b"\r")
    }

    /// Ensures that the buffer has unread bytes. Returns false at the end of the input.
    async fn fill(&mut self) -> Result<bool, Failure> {
        let what = || format!("cannot read line {}", self.number);
        while self.used == self.buffer.len() {
            match self.outcome {
                Some(Ok(())) => return Ok(false),
                Some(Err(error)) => {
                    return Err(Failure::usage(what()).caused_by(&error).hint("save the file as UTF-8"));
                }
                None => {}
            }
            let chunk = self.source.fill_buf().await.or_fail(what)?;
            self.buffer.clear();
            self.used = 0;
            let (decoded, length) = (self.decoder.push(chunk, &mut self.buffer), chunk.len());
            self.outcome = (length == 0 || decoded.is_err()).then_some(decoded);
            self.source.consume(length);
            self.bytes += length as u64;
        }
        Ok(true)
    }
}

/// Whether a line is a comment or a Markdown code fence, which data copied from a document may include.
pub fn is_annotation(line: &[u8]) -> bool {
    [&b"#"[..], b"//", b"```"].iter().any(|start| line.trim_ascii_start().starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lines_are_numbered_for_any_terminator() {
        let text = "\u{feff}a\r\n\n上\rlast";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (bytes, capacity) in [(text.as_bytes(), 1), (text.as_bytes(), 64), (&utf16, 1), (&utf16, 64)] {
            let mut lines = Lines::new(tokio::io::BufReader::with_capacity(capacity, bytes));
            for (number, line, ending) in [(1, "a", "\r\n"), (2, "", "\n"), (3, "上", "\r"), (4, "last", "")]
            {
                assert_eq!(lines.next().await.unwrap().unwrap(), line.as_bytes());
                assert_eq!((lines.number(), lines.ending()), (number, ending.as_bytes()));
            }
            assert_eq!(lines.next().await.unwrap(), None);
            assert_eq!(lines.bytes(), bytes.len() as u64);
        }
    }

    #[tokio::test]
    async fn overlong_line_is_rejected_with_its_number() {
        let source = tokio::io::BufReader::with_capacity(3, &b"ok\n123456789"[..]);
        let mut lines = Lines::bounded(source, 8);
        assert!(lines.next().await.is_ok());
        let failure = lines.next().await.unwrap_err();
        assert!(failure.error.contains("line 2"), "{}", failure.error);
    }
}

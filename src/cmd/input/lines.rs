//! A streaming reader of numbered lines of text.
//!
//! Lines end with LF, CRLF or CR, and are returned as valid UTF-8 without NUL. A byte order mark selects the encoding,
//! or else `--encoding`, or else UTF-8. The reader never holds more than [`LINE_MAX_BYTES`] of one line.

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use nodenomad_model::requests::text::TextFault;
use tokio::io::{AsyncBufRead, AsyncBufReadExt};

use crate::output::failure::{Failure, OrFail};

/// The maximum line length in bytes. It fits the largest value in base64 plus its key, with a margin.
pub const LINE_MAX_BYTES: usize = 32 << 20;
/// The most bytes that are decoded at once.
const DECODED_MAX_BYTES: usize = 64 << 10;
const ENCODING_HINT: &str =
    "name the encoding, such as --encoding windows-1252 or --encoding utf-16le, or save the file as UTF-8";

/// The option of the imports that names the encoding of their input.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct EncodingArg {
    /// Encoding of text without a byte order mark, such as windows-1252, shift_jis or utf-16le [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
}

impl EncodingArg {
    pub fn get(self) -> &'static Encoding {
        self.encoding.unwrap_or(UTF_8)
    }
}

fn parse_encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or("expected a name from the WHATWG Encoding Standard, such as windows-1250, macintosh or gbk")
}

/// A reader of lines.
pub struct Lines<R> {
    source: R,
    decoder: Decoder,
    /// The hint for input that is not text.
    hint: &'static str,
    /// Decoded input, of which `used` bytes have been returned.
    buffer: String,
    used: usize,
    /// Set when no more input follows `buffer`. An error is reported after the lines that precede it.
    outcome: Option<Result<(), TextFault>>,
    put_back: Option<Vec<u8>>,
    ending: &'static [u8],
    max_bytes: usize,
    number: u64,
    bytes: u64,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    /// Creates a reader for a command without `--encoding`.
    pub fn new(source: R) -> Lines<R> {
        Lines { hint: "save the file as UTF-8", ..Lines::with_encoding(source, EncodingArg::default()) }
    }

    pub fn with_encoding(source: R, encoding: EncodingArg) -> Lines<R> {
        Lines {
            source,
            decoder: encoding.get().new_decoder(),
            hint: ENCODING_HINT,
            buffer: String::with_capacity(DECODED_MAX_BYTES),
            used: 0,
            outcome: None,
            put_back: None,
            ending: b"",
            max_bytes: LINE_MAX_BYTES,
            number: 0,
            bytes: 0,
        }
    }

    /// Replaces [`LINE_MAX_BYTES`] for the further lines.
    pub fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes;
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
        let mut line = Vec::new();
        while self.fill().await? {
            let chunk = &self.buffer.as_bytes()[self.used..];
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
        if self.buffer.as_bytes()[self.used - 1] == b'\n' {
            return Ok(b"\n");
        }
        if self.fill().await? && self.buffer.as_bytes()[self.used] == b'\n' {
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
                Some(Err(fault)) => {
                    let failure = Failure::usage(fault.to_string()).hint(self.hint);
                    return Err(failure.at(format!("line {}", self.number)));
                }
                None => {}
            }
            let chunk = self.source.fill_buf().await.or_fail(what)?;
            if self.bytes == 0 {
                refuse_archive(chunk)?;
            }
            self.buffer.clear();
            self.used = 0;
            let is_last = chunk.is_empty();
            let (result, length) =
                self.decoder.decode_to_string_without_replacement(chunk, &mut self.buffer, is_last);
            self.outcome = match (self.buffer.find('\0'), result) {
                (Some(at), _) => {
                    self.buffer.truncate(at);
                    Some(Err(TextFault::Nul))
                }
                (None, DecoderResult::Malformed(..)) => {
                    Some(Err(TextFault::Malformed(self.decoder.encoding().name())))
                }
                (None, _) => is_last.then_some(Ok(())),
            };
            self.source.consume(length);
            self.bytes += length as u64;
        }
        Ok(true)
    }
}

/// Refuses input that begins like a workbook or an archive, for which no encoding would help.
fn refuse_archive(start: &[u8]) -> Result<(), Failure> {
    let (cause, hint) = match start {
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => {
            ("it is a spreadsheet or a ZIP archive", "save the sheet as CSV UTF-8")
        }
        [0x1f, 0x8b, ..] => ("it is compressed with gzip", "pipe it through gzip -dc"),
        _ => return Ok(()),
    };
    Err(Failure::usage("line 1: the input is not text").because(cause).hint(hint))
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
    async fn text_needs_its_encoding_and_has_no_nul() {
        for (bytes, name, expected) in [
            (&b"\xa3\xf3d\x9f"[..], "windows-1250", "Łódź"),
            (b"\x95\x5c", "shift_jis", "表"),
            (b"a\0b\0", "utf-16le", "ab"),
        ] {
            // The text is longer than the buffer of the decoder.
            let bytes = bytes.repeat(DECODED_MAX_BYTES);
            let failure = Lines::with_encoding(&bytes[..], EncodingArg::default()).next().await.unwrap_err();
            assert!(failure.hint.contains("--encoding"), "{failure:?}");
            let named = EncodingArg { encoding: parse_encoding(name).ok() };
            let line = Lines::with_encoding(&bytes[..], named).next().await.unwrap().unwrap();
            assert!(line == expected.repeat(DECODED_MAX_BYTES).as_bytes(), "{name}");
        }
        for (bytes, cause) in
            [(&b"a\nb\0"[..], "line 2: the text contains NUL"), (b"a\n\xc3", "not valid UTF-8")]
        {
            let mut lines = Lines::new(bytes);
            assert_eq!(lines.next().await.unwrap().unwrap(), b"a");
            assert!(lines.next().await.unwrap_err().error.contains(cause), "{cause}");
        }
    }

    #[tokio::test]
    async fn overlong_line_is_rejected_with_its_number() {
        let source = tokio::io::BufReader::with_capacity(3, &b"ok\n123456789"[..]);
        let mut lines = Lines::new(source);
        lines.set_max_bytes(8);
        assert!(lines.next().await.is_ok());
        let failure = lines.next().await.unwrap_err();
        assert!(failure.error.contains("line 2"), "{}", failure.error);
    }
}

//! Decoding of text files as editors, spreadsheets and shells save them.
//!
//! Every reader of user input starts here: scripts, batches, context files and schemas. Text is UTF-8, unless a byte
//! order mark (BOM) selects UTF-16. No encoding is guessed. UTF-32, and UTF-16 without a BOM, are refused for their NUL
//! characters.

use std::borrow::Cow;

/// The byte order mark.
pub const BOM: char = '\u{feff}';

/// Why input is not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextFault {
    /// The bytes are invalid in the named encoding.
    #[error("the text is not valid {0}")]
    Malformed(&'static str),
    /// The text contains U+0000.
    #[error("the text contains NUL, as binary data, UTF-32 and UTF-16 without a byte order mark do")]
    Nul,
}

/// A line that is not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {fault}")]
pub struct TextError {
    /// The line number, counting from 1.
    pub line: usize,
    /// What is wrong in that line.
    pub fault: TextFault,
}

/// Converts a whole file to a string without a BOM.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let (at, fault) = match text.find('\0') {
        Some(at) => (at, TextFault::Nul),
        None if is_malformed => {
            (text.find(char::REPLACEMENT_CHARACTER).unwrap_or(0), TextFault::Malformed(encoding.name()))
        }
        None => return Ok(text),
    };
    Err(TextError { line: lines(&text.as_bytes()[..at]).count(), fault })
}

/// Converts a whole file to a string without a BOM, in which every line ends with LF.
pub fn to_string(bytes: &[u8]) -> Result<String, TextError> {
    decode(bytes).map(|text| with_line_feeds(&text))
}

/// Replaces each CRLF and CR with LF.
pub fn with_line_feeds(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Splits a text at each LF, CRLF and CR. A text that ends with a line break has an empty last line.
pub fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let split = text.split(|byte| *byte == b'\n');
    let last = split.clone().count() - 1;
    split.enumerate().flat_map(move |(index, line)| {
        line.strip_suffix(b"\r").filter(|_| index < last).unwrap_or(line).split(|byte| *byte == b'\r')
    })
}

/// Whether a character shows as a space or not at all, and is not ASCII white space.
pub fn is_invisible(c: char) -> bool {
    matches!(c, '\u{200b}' | '\u{2060}' | BOM) || (c.is_whitespace() && !c.is_ascii())
}

/// Names a character that word processors and web pages substitute for an ASCII space, quote or hyphen.
pub fn describe_lookalike(c: char) -> Option<String> {
    let name = match c {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
        '\u{200b}' | '\u{2060}' => "a zero-width character",
        BOM => "a byte order mark",
        '\u{2018}'..='\u{201f}' => "a typographic quote",
        '\u{2010}'..='\u{2015}' | '\u{2212}' => "a typographic dash",
        c if is_invisible(c) => "a non-ASCII space",
        _ => return None,
    };
    Some(format!("{name} (U+{:04X})", u32::from(c)))
}

/// Names the first lookalike character of a line and its column, to explain a syntax error there.
pub fn find_lookalike(line: &str) -> Option<String> {
    let describe = |(index, c)| Some(format!("column {} has {}", index + 1, describe_lookalike(c)?));
    line.chars().enumerate().find_map(describe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        let marked = "\u{feff}a\r\n上\r😀\n";
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [marked.as_bytes(), &marked.as_bytes()[3..], &little, &big] {
            assert_eq!(to_string(bytes).unwrap(), "a\n上\n😀\n");
        }
    }

    #[test]
    fn no_encoding_is_guessed() {
        for (bytes, line, fault) in [
            (&b"a\r\nb\rZo\xeb"[..], 3, TextFault::Malformed("UTF-8")),
            (b"\xff\xfea\0b", 1, TextFault::Malformed("UTF-16LE")),
            (b"a\0b\0", 1, TextFault::Nul),
            (b"\xff\xfe\0\0a\0\0\0", 1, TextFault::Nul),
            (b"a\n\0", 2, TextFault::Nul),
        ] {
            assert_eq!(decode(bytes), Err(TextError { line, fault }));
        }
    }
}

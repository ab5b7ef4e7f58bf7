//! The tokenizer of scripts: words, quoting and line ends.
//!
//! | written | means |
//! |---|---|
//! | `'...'` | the content, unchanged |
//! | `"..."` | the content with escapes: `\n`, `\t`, `\r`, `\\`, `\"`, `\$`, `\x00` |
//! | `\` and a character | that character; at the end of a line, the command continues on the next line |
//! | `#` where a word would begin | the rest of the line is a comment |
//! | `$NAME` or `${NAME}`, outside of single quotes | the value of one of [`VARIABLES`] |
//!
//! Adjacent parts form one word: `/users/'two words'`. Lines end with LF, CRLF or CR. Inside quotes, a line end of the
//! kind that the script itself uses is read as LF, so converting a script's line ends does not change its values.
//! Columns count characters.

use bytes::Bytes;

use super::doubt::{self, Doubt};
use super::{Environment, Place, ScriptError, VARIABLES};
use crate::text;

/// A piece of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    Word(Word),
    /// The end of a command: a line end or a `;`.
    End(Place),
}

/// A word.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Word {
    pub(super) text: Bytes,
    pub(super) place: Place,
    pub(super) doubt: Option<Doubt>,
    /// No part is quoted, so the word may be a keyword.
    bare: bool,
}

/// A tokenized script.
pub(super) struct Tokens {
    pub(super) tokens: Vec<Token>,
    /// Where the text ends.
    pub(super) end: Place,
    /// The last line ends with a `\`.
    pub(super) is_continued: bool,
}

impl Token {
    pub(super) fn place(&self) -> Place {
        match self {
            Token::Word(word) => word.place,
            Token::End(place) => *place,
        }
    }
}

impl Word {
    /// Whether the word is this keyword, in any letter case.
    pub(super) fn is(&self, name: &str) -> bool {
        self.bare && self.text.eq_ignore_ascii_case(name.as_bytes())
    }

    pub(super) fn is_lowercase(&self) -> bool {
        !self.text.iter().any(u8::is_ascii_uppercase)
    }

    /// For an error: not the whole of a long value.
    pub(super) fn shown(&self) -> String {
        const SHOWN_MAX: usize = 30;
        let text = String::from_utf8_lossy(&self.text);
        match text.chars().count() > SHOWN_MAX {
            true => text.chars().take(SHOWN_MAX).chain("...".chars()).collect(),
            false => text.into_owned(),
        }
    }

    pub(super) fn number<N: std::str::FromStr>(&self, what: &str) -> Result<N, ScriptError> {
        let number = std::str::from_utf8(&self.text).ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| ScriptError::new(self.place, format!("`{}` is not {what}", self.shown())))
    }
}

struct Cursor<'t> {
    left: &'t [u8],
    place: Place,
    /// `None` for [`super::parse`], which expands no variables and accepts any bytes.
    environment: Option<&'t Environment>,
    /// The first line end outside of quotes.
    line_end: Option<&'static [u8]>,
    /// A quote contained a CR before `line_end` was known.
    has_early_cr: bool,
    is_continued: bool,
}

impl Cursor<'_> {
    fn peek(&self) -> Option<u8> {
        self.left.first().copied()
    }

    fn next(&mut self) -> Option<u8> {
        let (byte, left) = self.left.split_first()?;
        self.left = left;
        match byte {
            b'\r' if left.starts_with(b"\n") => {}
            b'\n' | b'\r' => self.place = Place { line: self.place.line.saturating_add(1), column: 1 },
            // A further byte of the same character.
            0x80..=0xbf => {}
            _ => self.place.column += 1,
        }
        Some(*byte)
    }

    fn skip(&mut self, bytes: usize) {
        for _ in 0..bytes {
            self.next();
        }
    }

    /// Consumes a line end outside of quotes, if there is one.
    fn take_line_end(&mut self) -> bool {
        let ends: [&'static [u8]; 3] = [b"\r\n", b"\n", b"\r"];
        let Some(end) = ends.into_iter().find(|end| self.left.starts_with(end)) else { return false };
        self.line_end.get_or_insert(end);
        self.skip(end.len());
        true
    }

    /// Consumes a `\` at the end of a line, if there is one.
    fn take_continuation(&mut self) -> bool {
        if !matches!(self.left, [b'\\', b'\n' | b'\r', ..]) {
            return false;
        }
        self.next();
        self.take_line_end();
        self.is_continued = self.left.is_empty();
        true
    }

    /// Consumes an invisible character, if there is one.
    fn take_invisible(&mut self) -> bool {
        let start = &self.left[..self.left.len().min(4)];
        let first = start.utf8_chunks().next().and_then(|chunk| chunk.valid().chars().next());
        let Some(c) = first.filter(|c| text::is_invisible(*c)) else { return false };
        self.skip(c.len_utf8());
        true
    }

    /// Consumes one of [`VARIABLES`], if there is one, and appends its value.
    fn take_variable(&mut self, text: &mut Vec<u8>) -> Result<bool, ScriptError> {
        let (Some(environment), Some(rest)) = (self.environment, self.left.strip_prefix(b"$")) else {
            return Ok(false);
        };
        let braces = usize::from(rest.starts_with(b"{"));
        let rest = &rest[braces..];
        let length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
        let name = VARIABLES.iter().find(|name| name.as_bytes() == &rest[..length]);
        let Some(name) = name.filter(|_| braces == 0 || rest.get(length) == Some(&b'}')) else {
            return Ok(false);
        };
        let unset = || format!("${name} is not set; run the script under `nomad lock NAME --`");
        let value = environment.variables.get(name).ok_or_else(|| ScriptError::new(self.place, unset()))?;
        text.extend_from_slice(value);
        self.skip(1 + length + 2 * braces);
        Ok(true)
    }
}

/// Splits a script into tokens.
pub(super) fn split(text: &[u8], environment: Option<&Environment>) -> Result<Tokens, ScriptError> {
    let line = environment.map_or(0, |environment| environment.lines_before).saturating_add(1);
    let start = |line_end| Cursor {
        left: text,
        place: Place { line, column: 1 },
        environment,
        line_end,
        has_early_cr: false,
        is_continued: false,
    };
    let mut cursor = start(None);
    let tokens = tokens(&mut cursor)?;
    if !cursor.has_early_cr {
        return Ok(tokens);
    }
    drop(tokens);
    self::tokens(&mut start(cursor.line_end))
}

fn tokens(cursor: &mut Cursor) -> Result<Tokens, ScriptError> {
    let mut tokens = Vec::new();
    while let Some(byte) = cursor.peek() {
        let (place, starts_command) = (cursor.place, !matches!(tokens.last(), Some(Token::Word(_))));
        match byte {
            b' ' | b'\t' => cursor.skip(1),
            b';' => {
                cursor.next();
                tokens.push(Token::End(place));
            }
            b'\n' | b'\r' => {
                cursor.take_line_end();
                tokens.push(Token::End(place));
            }
            b'#' => {
                while cursor.peek().is_some_and(|byte| !matches!(byte, b'\n' | b'\r')) {
                    cursor.next();
                }
            }
            b'\\' if cursor.take_continuation() => {}
            // Indentation copied from a web page, or the BOM of a concatenated file.
            0x80.. if starts_command && cursor.take_invisible() => {}
            _ => tokens.push(Token::Word(word(cursor)?)),
        }
    }
    Ok(Tokens { tokens, end: cursor.place, is_continued: cursor.is_continued })
}

/// The previous part of a word.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Other,
    Unquoted(u8),
    Quoted(u8),
}

fn word(cursor: &mut Cursor) -> Result<Word, ScriptError> {
    let (place, source) = (cursor.place, cursor.left);
    let (mut text, mut unquoted) = (Vec::new(), Vec::new());
    let (mut bare, mut doubt, mut previous) = (true, None, Part::Other);
    // `/users/'two words'/name` is deliberate; `O'Brien` and `{"a":1}` are not.
    let is_separator = |byte| matches!(byte, b'/' | b':' | b'=');
    while let Some(byte) = cursor.peek() {
        let here = cursor.place;
        previous = match byte {
            b' ' | b'\t' | b'\r' | b'\n' | b';' => break,
            b'\'' | b'"' => {
                let is_inside = matches!(previous, Part::Unquoted(_));
                quote(cursor, byte, is_inside, &mut text)?;
                if previous == Part::Quoted(byte) || matches!(previous, Part::Unquoted(c) if !is_separator(c))
                {
                    doubt = Some(Doubt::Quotes);
                }
                Part::Quoted(byte)
            }
            b'\\' if cursor.take_continuation() => Part::Other,
            b'\\' => {
                cursor.next();
                let nothing = || ScriptError::unfinished(here, "there is nothing after this `\\`");
                let escaped = cursor.next().ok_or_else(nothing)?;
                if escaped.is_ascii_alphanumeric() {
                    doubt = Some(Doubt::Backslashes);
                }
                if escaped == b' ' && matches!(cursor.peek(), Some(b'\n' | b'\r')) {
                    doubt = Some(Doubt::SpaceAfterBackslash);
                }
                text.push(escaped);
                Part::Other
            }
            b'$' if cursor.take_variable(&mut text)? => Part::Other,
            _ => {
                if matches!(previous, Part::Quoted(_)) && byte != b'/' {
                    doubt = Some(Doubt::Quotes);
                }
                text.push(byte);
                if !byte.is_ascii() {
                    unquoted.push(byte);
                }
                cursor.next();
                Part::Unquoted(byte)
            }
        };
        bare &= matches!(previous, Part::Unquoted(_));
    }
    if cursor.environment.is_some() {
        let source = &source[..source.len() - cursor.left.len()];
        if let Some(reason) = doubt::refusal(source, &unquoted) {
            return Err(ScriptError::new(place, reason));
        }
        doubt = doubt.or_else(|| Doubt::of_source(&String::from_utf8_lossy(source)));
    }
    Ok(Word { text: text.into(), place, doubt, bare })
}

/// Reads a quoted part. One that opens inside a word is usually an apostrophe, so it must close on its line.
fn quote(cursor: &mut Cursor, mark: u8, is_inside: bool, text: &mut Vec<u8>) -> Result<(), ScriptError> {
    const STRAY: &str =
        "this quote opens inside a word and has no end on its line; quote the whole word, as in \"O'Brien\"";
    let start = cursor.place;
    cursor.next();
    loop {
        let at = cursor.place;
        match cursor.peek() {
            None | Some(b'\n' | b'\r') if is_inside => return Err(ScriptError::new(start, STRAY)),
            None => return Err(ScriptError::unfinished(start, "this quote has no end")),
            Some(b'\r') if cursor.line_end.is_some_and(|end| cursor.left.starts_with(end)) => {
                cursor.take_line_end();
                text.push(b'\n');
            }
            Some(b'$') if mark == b'"' && cursor.take_variable(text)? => {}
            Some(byte) => {
                cursor.next();
                cursor.has_early_cr |= byte == b'\r' && cursor.line_end.is_none();
                match byte {
                    _ if byte == mark => return Ok(()),
                    b'\\' if mark == b'"' => text.push(escape(cursor, at)?),
                    _ => text.push(byte),
                }
            }
        }
    }
}

/// Reads what follows a `\` inside double quotes.
fn escape(cursor: &mut Cursor, at: Place) -> Result<u8, ScriptError> {
    const UNKNOWN: &str =
        "this is no escape; there are \\n \\t \\r \\\\ \\\" \\$ and \\x00. Single quotes keep backslashes";
    match cursor.next() {
        Some(b'n') => Ok(b'\n'),
        Some(b't') => Ok(b'\t'),
        Some(b'r') => Ok(b'\r'),
        Some(byte @ (b'\\' | b'"' | b'$')) => Ok(byte),
        Some(b'x') => {
            let mut digit = || cursor.next().and_then(|byte| char::from(byte).to_digit(16));
            match (digit(), digit()) {
                (Some(high), Some(low)) => Ok((high * 16 + low) as u8),
                _ => Err(ScriptError::new(at, "`\\x` needs two digits, such as \\x00")),
            }
        }
        _ => Err(ScriptError::new(at, UNKNOWN)),
    }
}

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

use super::lint::{self, QuotingLint};
use super::{Environment, ScriptError, SourcePosition, VARIABLES};
use crate::requests::text;

/// A token of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    Word(Word),
    /// The end of a command: a line end or a `;`.
    End(SourcePosition),
}

/// A keyword or an argument, after quote removal and unescaping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Word {
    pub(super) text: Bytes,
    pub(super) position: SourcePosition,
    pub(super) lint: Option<QuotingLint>,
    /// No part is quoted, so the word may be a keyword.
    pub(super) bare: bool,
}

/// A tokenized script.
pub(super) struct Tokens {
    pub(super) tokens: Vec<Token>,
    /// Where the text ends.
    pub(super) end: SourcePosition,
    /// The last line ends with a `\`.
    pub(super) is_continued: bool,
}

impl Token {
    pub(super) fn position(&self) -> SourcePosition {
        match self {
            Token::Word(word) => word.position,
            Token::End(position) => *position,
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

    /// Returns the word for an error message, truncated if it is long.
    pub(super) fn truncated(&self) -> String {
        const SHOWN_MAX: usize = 30;
        let text = String::from_utf8_lossy(&self.text);
        match text.chars().count() > SHOWN_MAX {
            true => text.chars().take(SHOWN_MAX).chain("...".chars()).collect(),
            false => text.into_owned(),
        }
    }

    pub(super) fn number<N: std::str::FromStr>(&self, what: &str) -> Result<N, ScriptError> {
        let number = std::str::from_utf8(&self.text).ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| ScriptError::new(self.position, format!("`{}` is not {what}", self.truncated())))
    }
}

struct Cursor<'t> {
    remaining: &'t [u8],
    position: SourcePosition,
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
        self.remaining.first().copied()
    }

    fn next(&mut self) -> Option<u8> {
        let (byte, remaining) = self.remaining.split_first()?;
        self.remaining = remaining;
        match byte {
            b'\r' if remaining.starts_with(b"\n") => {}
            b'\n' | b'\r' => {
                self.position = SourcePosition { line: self.position.line.saturating_add(1), column: 1 }
            }
            // A UTF-8 continuation byte.
            0x80..=0xbf => {}
            _ => self.position.column += 1,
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
        let Some(end) = ends.into_iter().find(|end| self.remaining.starts_with(end)) else { return false };
        self.line_end.get_or_insert(end);
        self.skip(end.len());
        true
    }

    /// Consumes a `\` at the end of a line, if there is one.
    fn take_continuation(&mut self) -> bool {
        if !matches!(self.remaining, [b'\\', b'\n' | b'\r', ..]) {
            return false;
        }
        self.next();
        self.take_line_end();
        self.is_continued = self.remaining.is_empty();
        true
    }

    /// Consumes an invisible character, if there is one.
    fn take_invisible(&mut self) -> bool {
        let start = &self.remaining[..self.remaining.len().min(4)];
        let first = start.utf8_chunks().next().and_then(|chunk| chunk.valid().chars().next());
        let Some(c) = first.filter(|c| text::is_invisible(*c)) else { return false };
        self.skip(c.len_utf8());
        true
    }

    /// Consumes one of [`VARIABLES`], if there is one, and appends its value.
    fn take_variable(&mut self, text: &mut Vec<u8>) -> Result<bool, ScriptError> {
        let (Some(environment), Some(rest)) = (self.environment, self.remaining.strip_prefix(b"$")) else {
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
        let value =
            environment.variables.get(name).ok_or_else(|| ScriptError::new(self.position, unset()))?;
        text.extend_from_slice(value);
        self.skip(1 + length + 2 * braces);
        Ok(true)
    }
}

/// Splits a script into tokens.
pub(super) fn split(text: &[u8], environment: Option<&Environment>) -> Result<Tokens, ScriptError> {
    let line = environment.map_or(0, |environment| environment.lines_before).saturating_add(1);
    let start = |line_end| Cursor {
        remaining: text,
        position: SourcePosition { line, column: 1 },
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
        let (position, starts_command) = (cursor.position, !matches!(tokens.last(), Some(Token::Word(_))));
        match byte {
            b' ' | b'\t' => cursor.skip(1),
            b';' => {
                cursor.next();
                tokens.push(Token::End(position));
            }
            b'\n' | b'\r' => {
                cursor.take_line_end();
                tokens.push(Token::End(position));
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
    Ok(Tokens { tokens, end: cursor.position, is_continued: cursor.is_continued })
}

/// The previous part of a word.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Other,
    Unquoted(u8),
    Quoted(u8),
}

fn word(cursor: &mut Cursor) -> Result<Word, ScriptError> {
    let (position, source) = (cursor.position, cursor.remaining);
    let (mut text, mut unquoted) = (Vec::new(), Vec::new());
    let (mut bare, mut lint, mut previous) = (true, None, Part::Other);
    // `/users/'two words'/name` is deliberate; `O'Brien` and `{"a":1}` are not.
    let is_separator = |byte| matches!(byte, b'/' | b':' | b'=');
    while let Some(byte) = cursor.peek() {
        let here = cursor.position;
        previous = match byte {
            b' ' | b'\t' | b'\r' | b'\n' | b';' => break,
            b'\'' | b'"' => {
                let is_inside = matches!(previous, Part::Unquoted(_));
                quote(cursor, byte, is_inside, &mut text)?;
                if previous == Part::Quoted(byte) || matches!(previous, Part::Unquoted(c) if !is_separator(c))
                {
                    lint = Some(QuotingLint::Quotes);
                }
                Part::Quoted(byte)
            }
            b'\\' if cursor.take_continuation() => Part::Other,
            b'\\' => {
                cursor.next();
                let nothing = || ScriptError::unfinished(here, "expected a character after `\\`");
                let escaped = cursor.next().ok_or_else(nothing)?;
                if escaped.is_ascii_alphanumeric() {
                    lint = Some(QuotingLint::Backslashes);
                }
                if escaped == b' ' && matches!(cursor.peek(), Some(b'\n' | b'\r')) {
                    lint = Some(QuotingLint::SpaceAfterBackslash);
                }
                text.push(escaped);
                Part::Other
            }
            b'$' if cursor.take_variable(&mut text)? => Part::Other,
            _ => {
                if matches!(previous, Part::Quoted(_)) && byte != b'/' {
                    lint = Some(QuotingLint::Quotes);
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
        let source = &source[..source.len() - cursor.remaining.len()];
        if let Some(reason) = lint::rejection_reason(source, &unquoted) {
            return Err(ScriptError::new(position, reason));
        }
        lint = lint.or_else(|| QuotingLint::from_source(&String::from_utf8_lossy(source)));
    }
    Ok(Word { text: text.into(), position, lint, bare })
}

/// Reads a quoted part. One that opens inside a word is usually an apostrophe, so it must close on its line.
fn quote(cursor: &mut Cursor, mark: u8, is_inside: bool, text: &mut Vec<u8>) -> Result<(), ScriptError> {
    const STRAY: &str = "this quote opens inside a word and is not closed on its line; quote the whole word, as in \"O'Brien\"";
    let start = cursor.position;
    cursor.next();
    loop {
        let at = cursor.position;
        match cursor.peek() {
            None | Some(b'\n' | b'\r') if is_inside => return Err(ScriptError::new(start, STRAY)),
            None => return Err(ScriptError::unfinished(start, "this quote is never closed")),
            Some(b'\r') if cursor.line_end.is_some_and(|end| cursor.remaining.starts_with(end)) => {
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
fn escape(cursor: &mut Cursor, at: SourcePosition) -> Result<u8, ScriptError> {
    const UNKNOWN: &str =
        "unknown escape sequence; use \\n \\t \\r \\\\ \\\" \\$ or \\x00. Single quotes keep backslashes";
    match cursor.next() {
        Some(b'n') => Ok(b'\n'),
        Some(b't') => Ok(b'\t'),
        Some(b'r') => Ok(b'\r'),
        Some(byte @ (b'\\' | b'"' | b'$')) => Ok(byte),
        Some(b'x') => {
            let mut digit = || cursor.next().and_then(|byte| char::from(byte).to_digit(16));
            match (digit(), digit()) {
                (Some(high), Some(low)) => Ok((high * 16 + low) as u8),
                _ => Err(ScriptError::new(at, "`\\x` needs two hex digits, such as \\x00")),
            }
        }
        _ => Err(ScriptError::new(at, UNKNOWN)),
    }
}

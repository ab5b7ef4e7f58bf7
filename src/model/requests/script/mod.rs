//! The parser for the transaction script language of `nomad txn run` and `nomad shell`.
//!
//! ```text
//! get KEY              if KEY == VALUE       # all conditions of an `if` may be joined by `and`
//! put KEY VALUE        then
//! del KEY                  ...
//! incr KEY [BY]        else                  # may be left out
//! range [START [END]]      ...
//!                      end
//! add KEY BY [min N] [max N]
//! ```
//!
//! The other conditions are `absent KEY`, `exists KEY` and `version KEY == TS`. A command ends at the end of
//! the line or at a `;`. Words are quoted as in a shell (see `tokenizer`), and a quoted word is never a
//! keyword. Keywords are case-insensitive.
//!
//! Guarantees: an error reports its line and column, and whether more input could fix it. Script size and
//! nesting depth are bounded. The parser is a pure function: it neither validates keys nor executes commands.

mod lint;
mod tokenizer;

use std::collections::BTreeMap;
use std::fmt;
use std::iter::Peekable;
use std::vec::IntoIter;

use bytes::Bytes;

use super::text;
use crate::clock::time::Timestamp;
use tokenizer::{Token, Tokens, Word};

/// The maximum size of a script in bytes. It exceeds what a transaction can write.
pub const SCRIPT_MAX_BYTES: usize = 80 << 20;
/// The maximum nesting depth of `if` blocks.
pub const DEPTH_MAX: usize = 16;
/// The environment variables that scripts expand: those that `nomad lock` sets. Any other `$` is an ordinary character.
pub const VARIABLES: [&str; 3] = ["NODENOMAD_LOCK_KEY", "NODENOMAD_LOCK_HOLDER", "NODENOMAD_LOCK_FENCE"];

/// The name, syntax and description of every command.
pub const COMMANDS: [(&str, &str, &str); 7] = [
    ("get", "get KEY", "show a value"),
    ("put", "put KEY VALUE", "write a value"),
    ("del", "del KEY", "delete a key"),
    ("incr", "incr KEY [BY]", "add to a number and show the result"),
    ("add", "add KEY BY [min N] [max N]", "add to a number at the commit, without reading it"),
    ("range", "range [START [END]]", "show keys and values from START up to, but excluding, END"),
    ("if", "if CONDITION then ... else ... end", "KEY == VALUE, absent KEY, exists KEY, version KEY == TS"),
];

/// The context in which [`read`] parses a script.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    /// The values of those [`VARIABLES`] that are set.
    pub variables: BTreeMap<&'static str, Bytes>,
    /// How many lines of the same input precede the text.
    pub lines_before: u32,
}

/// A command and its position in the script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Where the command starts.
    pub place: SourcePosition,
    /// The command and its arguments.
    pub act: ScriptCommand,
}

/// A script command with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptCommand {
    /// `get KEY`: reads a value.
    Get {
        /// The key to read.
        key: Bytes,
    },
    /// `put KEY VALUE`: writes a value.
    Put {
        /// The key to write.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// `del KEY`: deletes a key.
    Del {
        /// The key to delete.
        key: Bytes,
    },
    /// `incr KEY [BY]`: adds to a number. `by` defaults to 1.
    Incr {
        /// The key that holds the number.
        key: Bytes,
        /// The amount to add, which may be negative.
        by: i64,
    },
    /// `add KEY BY [min N] [max N]`: adds to a number at the commit, without reading it.
    Add {
        /// The key that holds the number.
        key: Bytes,
        /// The amount to add, which may be negative.
        by: i64,
        /// The lowest sum that is allowed.
        min: Option<i64>,
        /// The highest sum that is allowed.
        max: Option<i64>,
    },
    /// `range [START [END]]`: reads the keys from `start` up to, but excluding, `end`.
    Range {
        /// The inclusive lower bound; `None` starts at the first key.
        start: Option<Bytes>,
        /// The exclusive upper bound; `None` continues through the last key.
        end: Option<Bytes>,
    },
    /// Runs `then` if all conditions hold, and `otherwise` if not.
    If {
        /// The conditions, which are combined with a logical AND.
        conditions: Vec<Condition>,
        /// The steps to run if every condition holds.
        then: Vec<Step>,
        /// The steps to run if any condition fails.
        otherwise: Vec<Step>,
    },
}

/// A condition of an `if`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// `KEY == VALUE`: the key has this value.
    Is {
        /// The key to test.
        key: Bytes,
        /// The expected value.
        value: Bytes,
    },
    /// `absent KEY`: the key does not exist.
    Absent {
        /// The key to test.
        key: Bytes,
    },
    /// `exists KEY`: the key exists.
    Exists {
        /// The key to test.
        key: Bytes,
    },
    /// `version KEY == TS`: the newest version of the key was written at this timestamp.
    Version {
        /// The key to test.
        key: Bytes,
        /// The expected timestamp.
        at: Timestamp,
    },
}

/// A position in a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourcePosition {
    /// The line number, starting at 1.
    pub line: u32,
    /// The column in characters, starting at 1.
    pub column: u32,
}

/// A syntax error in a script.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {what}")]
pub struct ScriptError {
    /// Where the error was found.
    pub place: SourcePosition,
    /// A description of the error.
    pub what: String,
    /// Whether more input could complete the script, because a quote or an `if` is still open.
    pub unfinished: bool,
}

impl fmt::Display for SourcePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}", self.line, self.column)
    }
}

impl ScriptError {
    fn new(position: SourcePosition, what: impl Into<String>) -> ScriptError {
        ScriptError { place: position, what: what.into(), unfinished: false }
    }

    fn unfinished(position: SourcePosition, what: impl Into<String>) -> ScriptError {
        ScriptError { unfinished: true, ..ScriptError::new(position, what) }
    }
}

impl ScriptCommand {
    /// Returns whether this command, or a command nested in it, writes a key.
    pub fn writes(&self) -> bool {
        match self {
            ScriptCommand::Put { .. }
            | ScriptCommand::Del { .. }
            | ScriptCommand::Incr { .. }
            | ScriptCommand::Add { .. } => true,
            ScriptCommand::Get { .. } | ScriptCommand::Range { .. } => false,
            ScriptCommand::If { then, otherwise, .. } => {
                then.iter().chain(otherwise).any(|step| step.act.writes())
            }
        }
    }
}

/// Parses a script. Words may contain any bytes, and variables are not expanded.
pub fn parse(text: &[u8]) -> Result<Vec<Step>, ScriptError> {
    parse_tokens(tokenize(text, None)?, false)
}

/// Parses a script that a person wrote, after [`text::decode`]. Unlike [`parse`], it expands [`VARIABLES`], and refuses
/// likely mistakes: misplaced quotes, unquoted invisible characters, and a prefix in the place of a key.
pub fn read(text: &[u8], environment: &Environment) -> Result<Vec<Step>, ScriptError> {
    let tokens = tokenize(text, Some(environment))?;
    for token in &tokens.tokens {
        if let Token::Word(word @ Word { lint: Some(lint), .. }) = token {
            let what = format!("this word would be read as `{}`: {}", word.truncated(), lint.explain());
            return Err(ScriptError::new(word.position, what));
        }
    }
    parse_tokens(tokens, true)
}

/// A word of a command that is not part of the script language.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Argument {
    /// The word after quote removal and unescaping.
    pub text: Bytes,
    /// No part of the word is quoted.
    pub is_bare: bool,
    /// [`read`] refuses the word as a likely quoting mistake.
    pub is_misquoted: bool,
}

/// Splits text into commands and words as [`read`] does, without parsing them. No command is empty.
pub fn split(text: &[u8], environment: &Environment) -> Result<Vec<Vec<Argument>>, ScriptError> {
    let tokens = tokenize(text, Some(environment))?.tokens;
    let argument = |token: &Token| match token {
        Token::Word(word) => {
            Some(Argument { text: word.text.clone(), is_bare: word.bare, is_misquoted: word.lint.is_some() })
        }
        Token::End(_) => None,
    };
    let commands = tokens.split(|token| matches!(token, Token::End(_))).filter(|words| !words.is_empty());
    Ok(commands.map(|words| words.iter().filter_map(argument).collect()).collect())
}

/// Whether the text needs another line: a quote or an `if` is open, or the last line ends with a `\`.
pub fn is_incomplete(text: &[u8]) -> bool {
    match tokenize(text, None) {
        Ok(tokens) => tokens.is_continued || parse_tokens(tokens, false).is_err_and(|error| error.unfinished),
        Err(error) => error.unfinished,
    }
}

fn tokenize(text: &[u8], environment: Option<&Environment>) -> Result<Tokens, ScriptError> {
    if text.len() > SCRIPT_MAX_BYTES {
        let what = format!("the script is longer than {SCRIPT_MAX_BYTES} bytes");
        return Err(ScriptError::new(SourcePosition { line: 1, column: 1 }, what));
    }
    tokenizer::split(text, environment)
}

fn parse_tokens(
    Tokens { tokens, end, .. }: Tokens,
    refuses_prefixes: bool,
) -> Result<Vec<Step>, ScriptError> {
    let mut parser = Parser {
        tokens: tokens.into_iter().peekable(),
        end,
        depth: 0,
        is_capitalized: false,
        refuses_prefixes,
    };
    let steps = parser.steps(&[])?;
    match parser.tokens.next() {
        None => Ok(steps),
        Some(token) => Err(ScriptError::new(token.position(), "this keyword has no matching `if`")),
    }
}

/// The keywords that can end a block.
const BLOCK_KEYWORDS: [&str; 4] = ["then", "else", "end", "and"];

struct Parser {
    tokens: Peekable<IntoIter<Token>>,
    /// Where the text ends.
    end: SourcePosition,
    depth: usize,
    /// The enclosing `if` is not written in lower case.
    is_capitalized: bool,
    refuses_prefixes: bool,
}

impl Parser {
    /// Parses commands up to the end of the text or to one of the keywords in `until`, which is not consumed.
    fn steps(&mut self, until: &[&str]) -> Result<Vec<Step>, ScriptError> {
        let mut steps = Vec::new();
        loop {
            self.skip_ends();
            match self.tokens.peek() {
                None => return Ok(steps),
                Some(Token::Word(word)) if BLOCK_KEYWORDS.iter().any(|block| word.is(block)) => {
                    if until.is_empty() || until.iter().any(|end| word.is(end)) {
                        return Ok(steps);
                    }
                    let what = format!("expected {} or another command", listed(until));
                    return Err(ScriptError::new(word.position, what));
                }
                Some(_) => steps.push(self.step()?),
            }
        }
    }

    fn step(&mut self) -> Result<Step, ScriptError> {
        let word = self.word("a command")?;
        let position = word.position;
        let Some((name, usage, _)) = COMMANDS.iter().find(|(name, ..)| word.is(name)) else {
            let names: Vec<&str> = COMMANDS.iter().map(|(name, ..)| *name).collect();
            let what =
                format!("`{}` is not a command; the commands are {}", word.truncated(), names.join(", "));
            return Err(ScriptError::new(position, what));
        };
        let is_bare = matches!(self.tokens.peek(), Some(Token::Word(key)) if key.bare);
        let command = match *name {
            "get" => ScriptCommand::Get { key: self.argument(usage)? },
            "put" => ScriptCommand::Put { key: self.argument(usage)?, value: self.argument(usage)? },
            "del" => ScriptCommand::Del { key: self.argument(usage)? },
            "incr" => {
                let (key, by) = (self.argument(usage)?, self.optional_before_keyword());
                ScriptCommand::Incr { key, by: by.map_or(Ok(1), |by| by.number("a whole number"))? }
            }
            "add" => {
                let (key, by) = (self.argument(usage)?, self.number(usage)?);
                let mut bound = |name| self.take_word(name).then(|| self.number(usage)).transpose();
                let (min, max) = (bound("min")?, bound("max")?);
                if min.zip(max).is_some_and(|(min, max)| min > max) {
                    return Err(ScriptError::new(position, "`min` exceeds `max`"));
                }
                ScriptCommand::Add { key, by, min, max }
            }
            "range" => ScriptCommand::Range { start: self.bound(), end: self.bound() },
            _ => {
                let outer = std::mem::replace(&mut self.is_capitalized, !word.is_lowercase());
                let step = self.if_block(position);
                self.is_capitalized = outer;
                return step;
            }
        };
        match self.optional_before_keyword() {
            Some(word) => {
                let shown = word.truncated();
                let what = format!(
                    "unexpected argument `{shown}`; usage: {usage}. Quote words that contain spaces, and \
                     separate commands with `;`"
                );
                Err(ScriptError::new(word.position, what))
            }
            None => match lint::misused_prefix(&command, is_bare).filter(|_| self.refuses_prefixes) {
                Some(what) => Err(ScriptError::new(position, what)),
                None => Ok(Step { place: position, act: command }),
            },
        }
    }

    /// Parses an `if` whose first word has already been consumed.
    fn if_block(&mut self, position: SourcePosition) -> Result<Step, ScriptError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(ScriptError::new(
                position,
                format!("`if` blocks can be nested at most {DEPTH_MAX} levels deep"),
            ));
        }
        let mut conditions = vec![self.condition()?];
        while self.take_word("and") {
            conditions.push(self.condition()?);
        }
        self.skip_ends();
        if !self.take_word("then") {
            return Err(self.missing("`then`, or `and` followed by another condition"));
        }
        let then = self.steps(&["else", "end"])?;
        let otherwise = if self.take_word("else") { self.steps(&["end"])? } else { Vec::new() };
        if !self.take_word("end") {
            let what = format!("the `if` at {position} has no `end`");
            return Err(ScriptError::unfinished(self.end, what));
        }
        self.depth -= 1;
        match self.optional_before_keyword() {
            Some(word) => Err(ScriptError::new(word.position, "expected a new line or `;`")),
            None => Ok(Step { place: position, act: ScriptCommand::If { conditions, then, otherwise } }),
        }
    }

    fn condition(&mut self) -> Result<Condition, ScriptError> {
        const FORMS: &str = "a condition (KEY == VALUE, absent KEY, exists KEY or version KEY == TS)";
        let first = self.word(FORMS)?;
        let compares = matches!(self.tokens.peek(), Some(Token::Word(word)) if word.is("=="));
        if compares {
            self.tokens.next();
            return Ok(Condition::Is { key: first.text, value: self.argument("KEY == VALUE")? });
        }
        if first.is("absent") {
            return Ok(Condition::Absent { key: self.argument("absent KEY")? });
        }
        if first.is("exists") {
            return Ok(Condition::Exists { key: self.argument("exists KEY")? });
        }
        if first.is("version") {
            let key = self.argument("version KEY == TS")?;
            if !self.take_word("==") {
                return Err(self.missing("`==`"));
            }
            let at = self.word("a timestamp as `ts` shows it")?;
            return Ok(Condition::Version { key, at: Timestamp(at.number("a timestamp as `ts` shows it")?) });
        }
        match self.tokens.peek() {
            Some(token) => Err(ScriptError::new(token.position(), format!("expected `==` in {FORMS}"))),
            None => Err(self.missing("`==`")),
        }
    }

    fn skip_ends(&mut self) {
        while self.tokens.next_if(|token| matches!(token, Token::End(_))).is_some() {}
    }

    fn take_word(&mut self, name: &str) -> bool {
        self.tokens.next_if(|token| matches!(token, Token::Word(word) if word.is(name))).is_some()
    }

    /// Consumes the next word of the current command, if there is one.
    fn optional(&mut self) -> Option<Word> {
        match self.tokens.next_if(|token| matches!(token, Token::Word(_))) {
            Some(Token::Word(word)) => Some(word),
            _ => None,
        }
    }

    /// Like `optional`, for a point where the command may end. Also stops before block keywords such as
    /// `else`.
    fn optional_before_keyword(&mut self) -> Option<Word> {
        let ends = matches!(self.tokens.peek(), Some(Token::Word(word)) if BLOCK_KEYWORDS.iter().any(|end| word.is(end)));
        if ends { None } else { self.optional() }
    }

    /// An optional bound of a range. `END` and the like are keys here, unless the enclosing `if` is capitalized too.
    fn bound(&mut self) -> Option<Bytes> {
        let is_key = !self.is_capitalized
            && matches!(self.tokens.peek(), Some(Token::Word(word)) if !word.is_lowercase());
        if is_key { self.optional() } else { self.optional_before_keyword() }.map(|word| word.text)
    }

    fn word(&mut self, what: &str) -> Result<Word, ScriptError> {
        self.optional().ok_or_else(|| self.missing(what))
    }

    fn argument(&mut self, usage: &str) -> Result<Bytes, ScriptError> {
        let word = self.optional();
        word.map(|word| word.text).ok_or_else(|| self.missing(&format!("missing argument; usage: {usage}")))
    }

    fn number(&mut self, usage: &str) -> Result<i64, ScriptError> {
        self.word(&format!("missing number; usage: {usage}"))?.number("a whole number")
    }

    fn missing(&mut self, what: &str) -> ScriptError {
        let what = if what.contains("missing") { what.to_owned() } else { format!("expected {what}") };
        match self.tokens.peek() {
            Some(token) => ScriptError::new(token.position(), what),
            // An incomplete `if` may continue on the next line, but a command may not.
            None if self.depth > 0 => ScriptError::unfinished(self.end, what),
            None => ScriptError::new(self.end, what),
        }
    }
}

/// Formats bytes as one word of a script, with quotes if they are needed.
pub fn quoted(bytes: &[u8]) -> String {
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.chars().any(char::is_control));
    let is_plain = |c: char| {
        !c.is_whitespace()
            && !matches!(c, ';' | '\'' | '"' | '\\' | '#' | '$')
            && text::describe_lookalike(c).is_none()
    };
    let is_keyword = |text: &str| BLOCK_KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    match text {
        Some(text) if !text.is_empty() && text.chars().all(is_plain) && !is_keyword(text) => text.to_owned(),
        Some(text) if !text.contains('\'') => format!("'{text}'"),
        _ => {
            let escaped = bytes.iter().map(|byte| match byte {
                b'"' | b'\\' | b'$' => format!("\\{}", char::from(*byte)),
                b' '..=b'~' => char::from(*byte).to_string(),
                _ => format!("\\x{byte:02x}"),
            });
            format!("\"{}\"", escaped.collect::<String>())
        }
    }
}

fn listed(words: &[&str]) -> String {
    words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(" or ")
}

#[cfg(test)]
mod tests;

//! The errors of parsing, evaluation and decoding.

use std::ops::Range;

/// Maximum number of characters that an excerpt shows on each side of the error.
const EXCERPT_RADIUS: usize = 32;

/// Text that is not valid, or that uses unsupported syntax.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {message}")]
pub struct SyntaxError {
    /// The bytes of the text that the error refers to.
    pub span: Range<usize>,
    /// The line on which the span starts, counted from 1.
    pub line: usize,
    /// The character in that line at which the span starts, counted from 1.
    pub column: usize,
    /// What was expected, or what is not supported.
    pub message: String,
    /// What to write instead.
    pub hint: Option<String>,
}

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// An integer result does not fit in 64 bits, or a fraction is not finite.
    #[error("numeric overflow in {0}")]
    Overflow(&'static str),
    /// The evaluation needs more memory or time than one row is allowed.
    #[error("{0} is too large to evaluate")]
    TooLarge(&'static str),
    /// An aggregate was evaluated on a single row.
    #[error("an aggregate cannot be evaluated on a single row")]
    Aggregate,
}

/// Bytes that are not a valid encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid query encoding: {0}")]
pub struct DecodeError(pub &'static str);

impl SyntaxError {
    /// Creates an error for the bytes `span` of `text`.
    pub fn new(text: &str, span: Range<usize>, message: impl Into<String>) -> SyntaxError {
        let before = text.get(..span.start).unwrap_or(text);
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        SyntaxError { span, line, column, message: message.into(), hint: None }
    }

    /// Adds a hint.
    pub fn with_hint(self, hint: impl Into<String>) -> SyntaxError {
        SyntaxError { hint: Some(hint.into()), ..self }
    }

    /// Returns two lines: the part of `text` around the error, and carets below the offending token.
    pub fn excerpt(&self, text: &str) -> String {
        let (before, after) = text.split_at_checked(self.span.start).unwrap_or((text, ""));
        let before = before.rsplit('\n').next().unwrap_or_default();
        let after = after.lines().next().unwrap_or_default();
        let printable = |c: char| if c.is_control() { ' ' } else { c };
        let skipped = before.chars().count().saturating_sub(EXCERPT_RADIUS);
        let mut line = String::from(if skipped > 0 { "..." } else { "" });
        line.extend(before.chars().skip(skipped).map(printable));
        let indent = line.chars().count();
        line.extend(after.chars().take(EXCERPT_RADIUS).map(printable));
        if after.chars().count() > EXCERPT_RADIUS {
            line.push_str("...");
        }
        let width = after.get(..self.span.len()).unwrap_or(after).chars().count().clamp(1, EXCERPT_RADIUS);
        format!("{line}\n{}{}", " ".repeat(indent), "^".repeat(width))
    }
}

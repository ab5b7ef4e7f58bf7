//! The token cursor of the recursive-descent parsers. Each language builds its clauses from these methods.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::error::SyntaxError;
use super::lexer::{Dialect, Token, TokenKind, tokenize};
use super::value::Value;

/// Maximum number of characters of a token that an error message repeats.
const QUOTED_CHARS_MAX: usize = 32;

/// The values of `$parameters`, by name.
pub type Parameters = BTreeMap<String, Value>;

/// A position in the tokens of a text. Keywords are matched in any case.
#[derive(Debug)]
pub struct Parser<'a> {
    text: &'a str,
    tokens: Vec<Token>,
    position: usize,
    pub(super) dialect: Dialect,
    pub(super) parameters: Option<&'a Parameters>,
    /// The total size of the parameter values that were substituted so far.
    pub(super) parameter_bytes: usize,
    /// The number of expressions that are being parsed.
    pub(super) depth: usize,
    /// The clause that is being parsed, if it does not allow aggregates.
    pub(super) scalar_clause: Option<&'static str>,
    /// Whether `now()` is allowed.
    pub(super) has_clock: bool,
    /// Whether the words `key` and `value` mean the row's key and its whole value.
    pub(super) has_columns: bool,
    pub(super) column_words: BTreeSet<String>,
}

impl<'a> Parser<'a> {
    /// Splits `text` into tokens.
    pub fn new(text: &'a str, dialect: Dialect) -> Result<Parser<'a>, SyntaxError> {
        Ok(Parser {
            text,
            tokens: tokenize(text, dialect)?,
            position: 0,
            dialect,
            parameters: None,
            parameter_bytes: 0,
            depth: 0,
            scalar_clause: None,
            has_clock: false,
            has_columns: true,
            column_words: BTreeSet::new(),
        })
    }

    /// Sets the parameters. Each `$name` in an expression becomes a constant, so its value is never parsed.
    pub fn with_parameters(self, parameters: &'a Parameters) -> Parser<'a> {
        Parser { parameters: Some(parameters), ..self }
    }

    /// Makes `key` and `value` name fields like any other word.
    pub fn without_columns(self) -> Parser<'a> {
        Parser { has_columns: false, ..self }
    }

    /// The spellings of `key` and `value` in the expressions so far that would hide a field of that name.
    pub fn column_words(&self) -> &BTreeSet<String> {
        &self.column_words
    }

    /// Allows `now()`. The caller must replace it before it evaluates an expression.
    #[doc(hidden)]
    pub fn with_clock(self) -> Parser<'a> {
        Parser { has_clock: true, ..self }
    }

    /// Returns the next token.
    pub fn peek(&self) -> &Token {
        self.peek_at(0)
    }

    /// Returns the token that follows `ahead` others.
    pub fn peek_at(&self, ahead: usize) -> &Token {
        &self.tokens[(self.position + ahead).min(self.tokens.len() - 1)]
    }

    /// Consumes the next token.
    pub fn advance(&mut self) -> Token {
        let token = self.peek().clone();
        self.position = (self.position + 1).min(self.tokens.len() - 1);
        token
    }

    /// Returns the current position, for [`Parser::reset`] and [`Parser::span_since`].
    pub fn mark(&self) -> usize {
        self.position
    }

    /// Returns to an earlier position.
    pub fn reset(&mut self, mark: usize) {
        self.position = mark.min(self.position);
    }

    /// Returns the bytes of the text that were consumed since `mark`.
    pub fn span_since(&self, mark: usize) -> Range<usize> {
        let consumed = self.tokens.get(mark..self.position).unwrap_or_default();
        match (consumed.first(), consumed.last()) {
            (Some(first), Some(last)) => first.span.start..last.span.end,
            _ => self.peek().span.start..self.peek().span.start,
        }
    }

    /// Returns the text that was consumed since `mark`.
    pub fn text_since(&self, mark: usize) -> &'a str {
        &self.text[self.span_since(mark)]
    }

    /// Returns true if the next tokens are `expected`: keywords or symbols, separated by spaces.
    pub fn is_at(&self, expected: &str) -> bool {
        expected.split(' ').enumerate().all(|(ahead, expected)| match &self.peek_at(ahead).kind {
            TokenKind::Word(word) => word.eq_ignore_ascii_case(expected),
            TokenKind::Symbol(symbol) => *symbol == expected,
            _ => false,
        })
    }

    /// Consumes the next tokens if they are `expected`, as in `accept("GROUP BY")` or `accept(",")`.
    pub fn accept(&mut self, expected: &str) -> bool {
        let found = self.is_at(expected);
        if found {
            self.position += expected.split(' ').count();
        }
        found
    }

    /// Consumes the next tokens, which must be `expected`.
    pub fn expect(&mut self, expected: &str) -> Result<(), SyntaxError> {
        for token in expected.split(' ') {
            if !self.accept(token) {
                let is_keyword = token.starts_with(char::is_alphabetic);
                return Err(self.expected(&if is_keyword { token.to_owned() } else { format!("`{token}`") }));
            }
        }
        Ok(())
    }

    /// Consumes a name, with or without quotes. `what` describes it in the error.
    pub fn name(&mut self, what: &str) -> Result<String, SyntaxError> {
        let (TokenKind::Word(name) | TokenKind::Name(name)) = self.peek().kind.clone() else {
            return Err(self.expected(what));
        };
        self.advance();
        Ok(name)
    }

    /// Parses one or more items that are separated by commas.
    pub fn separated<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, SyntaxError>,
    ) -> Result<Vec<T>, SyntaxError> {
        let mut items = vec![item(self)?];
        while self.accept(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Returns true if all tokens have been consumed.
    pub fn is_at_end(&self) -> bool {
        self.peek().kind == TokenKind::End
    }

    /// Returns an error at the next token.
    pub fn error(&self, message: impl Into<String>) -> SyntaxError {
        self.error_at(self.peek().span.clone(), message)
    }

    /// Returns an error for some bytes of the text.
    pub fn error_at(&self, span: Range<usize>, message: impl Into<String>) -> SyntaxError {
        SyntaxError::new(self.text, span, message)
    }

    /// Returns the error "expected `what`, found ..." at the next token.
    pub fn expected(&self, what: &str) -> SyntaxError {
        let found: String = self.text[self.peek().span.clone()].chars().take(QUOTED_CHARS_MAX).collect();
        match self.is_at_end() {
            true => self.error(format!("expected {what}, found the end of the text")),
            false => self.error(format!("expected {what}, found `{found}`")),
        }
    }

    /// Returns the error "`what` is not supported" at the next token.
    pub fn unsupported(&self, what: &str) -> SyntaxError {
        self.error(format!("{what} is not supported"))
    }
}

//! The expression grammar, by precedence climbing.
//!
//! From the loosest binding to the tightest: `OR`; `XOR`; `AND`; `NOT`; comparisons, `IS`, `IN`, `BETWEEN`, `LIKE`
//! and `STARTS WITH`; `||`; `+` and `-`; `*`, `/` and `%`; `^`; the sign; `.field` and `[index]`. As in PostgreSQL,
//! comparisons cannot be chained.

use super::calls::{align_times, operation};
use super::error::SyntaxError;
use super::expr::{BinaryOp, Case, Expr, Function, NESTING_MAX, UnaryOp};
use super::lexer::{Dialect, TokenKind};
use super::parser::Parser;
use super::value::Value;

/// Maximum total size of the values that replace the parameters of one text, in bytes.
const PARAMETERS_MAX_BYTES: usize = 4 << 20;

/// Words that name a field only in quotes.
pub(super) const RESERVED: &[&str] = &[
    "AND", "AS", "BY", "CASE", "DISTINCT", "ELSE", "END", "FROM", "HAVING", "IN", "IS", "LIMIT", "NOT", "OR",
    "SELECT", "THEN", "WHEN", "WHERE",
];
const COMPARISONS: &[(&str, BinaryOp)] = &[
    ("=", BinaryOp::Equal),
    ("==", BinaryOp::Equal),
    ("<>", BinaryOp::NotEqual),
    ("!=", BinaryOp::NotEqual),
    ("<", BinaryOp::Less),
    ("<=", BinaryOp::LessOrEqual),
    (">", BinaryOp::Greater),
    (">=", BinaryOp::GreaterOrEqual),
];
const TEXT_TESTS: &[BinaryOp] = &[BinaryOp::StartsWith, BinaryOp::EndsWith, BinaryOp::Contains];
/// The left-associative operators on values, with their precedence.
const ARITHMETIC: &[(BinaryOp, u8)] = &[
    (BinaryOp::Concat, 1),
    (BinaryOp::Add, 2),
    (BinaryOp::Subtract, 2),
    (BinaryOp::Multiply, 3),
    (BinaryOp::Divide, 3),
    (BinaryOp::Remainder, 3),
    (BinaryOp::Power, 4),
];
const UNSUPPORTED_OPERATORS: &[&str] = &["=~", "::", "&", "REGEXP", "GLOB", "SIMILAR", "COLLATE"];

const SUBQUERY_HINT: &str = "run the inner query first, and pass its result as a parameter, as in id IN $ids";

pub(super) type Parsed = Result<Expr, SyntaxError>;

/// Adds a language's own operands to the grammar, such as Cypher's `labels(a)` and `(a)--(b)`.
pub trait Extension {
    /// Called where an operand starts, before the built-in rules. Returns `None`, with the parser at the same
    /// position, to leave the operand to them.
    fn operand(&mut self, parser: &mut Parser<'_>) -> Result<Option<Expr>, SyntaxError>;

    /// Called after an operand, before the rules for `.field` and `[index]`. A result replaces the operand.
    #[doc(hidden)]
    fn suffix(&mut self, _parser: &mut Parser<'_>, _operand: &Expr) -> Result<Option<Expr>, SyntaxError> {
        Ok(None)
    }

    /// Builds Cypher's `text =~ pattern`, or says why it is invalid.
    #[doc(hidden)]
    fn regex(&mut self, _text: Expr, _pattern: Expr) -> Result<Expr, String> {
        Err("the operator =~ is not supported".to_owned())
    }
}

/// No extension.
impl Extension for () {
    fn operand(&mut self, _: &mut Parser<'_>) -> Result<Option<Expr>, SyntaxError> {
        Ok(None)
    }
}

impl Parser<'_> {
    /// Parses a text that is exactly one expression without aggregates.
    pub fn parse_scalar(text: &str, dialect: Dialect) -> Parsed {
        Parser::new(text, dialect)?.only_scalar("this expression")
    }

    /// Like [`Parser::scalar`], but the text must end after the expression.
    pub fn only_scalar(mut self, clause: &'static str) -> Parsed {
        let expr = self.scalar(clause)?;
        if self.is_at_end() { Ok(expr) } else { Err(self.expected("an operator or the end of the text")) }
    }

    /// Parses an expression, which may contain aggregates.
    pub fn expression(&mut self) -> Parsed {
        self.expression_with(&mut ())
    }

    /// Parses an expression without aggregates. `clause` names its place in the error.
    pub fn scalar(&mut self, clause: &'static str) -> Parsed {
        self.scalar_with(clause, &mut ())
    }

    /// Like [`Parser::scalar`], with additional operands.
    pub fn scalar_with(&mut self, clause: &'static str, extension: &mut dyn Extension) -> Parsed {
        let outer = self.scalar_clause.replace(clause);
        let expr = self.expression_with(extension);
        self.scalar_clause = outer;
        expr
    }

    /// Like [`Parser::expression`], with additional operands.
    pub fn expression_with(&mut self, extension: &mut dyn Extension) -> Parsed {
        if self.depth == NESTING_MAX {
            return Err(too_deep(self));
        }
        self.depth += 1;
        let mut grammar = Grammar { parser: self, extension };
        let expr = grammar.or().and_then(|expr| grammar.checked(expr));
        self.depth -= 1;
        expr
    }

    /// Parses a count for `LIMIT`, `OFFSET` or `SKIP`: a constant integer that is not negative.
    pub fn count(&mut self, clause: &'static str) -> Result<u64, SyntaxError> {
        let mark = self.mark();
        match self.scalar(clause)?.constant() {
            Some(Value::Int(count @ 0..)) => Ok(count as u64),
            _ => {
                Err(self.error_at(self.span_since(mark), format!("{clause} needs an integer of at least 0")))
            }
        }
    }
}

fn too_deep(parser: &Parser<'_>) -> SyntaxError {
    parser.error(format!("the expression has more than {NESTING_MAX} levels"))
}

fn negated(expr: Expr, is_negated: bool) -> Expr {
    if is_negated { Expr::unary(UnaryOp::Not, expr) } else { expr }
}

/// Builds a list. A list of constants is itself a constant, so that it is not rebuilt for every row.
fn list(items: Vec<Expr>) -> Expr {
    let constant = |item: &Expr| if let Expr::Literal(value) = item { Some(value.clone()) } else { None };
    match items.iter().map(constant).collect() {
        Some(values) => Expr::Literal(Value::List(values)),
        None => Expr::List(items),
    }
}

pub(super) struct Grammar<'g, 'a> {
    pub(super) parser: &'g mut Parser<'a>,
    pub(super) extension: &'g mut dyn Extension,
}

impl Grammar<'_, '_> {
    fn is_sql(&self) -> bool {
        self.parser.dialect == Dialect::Sql
    }

    pub(super) fn nested(&mut self) -> Parsed {
        self.parser.expression_with(&mut *self.extension)
    }

    /// Parses an operand with its sign, as one more level.
    pub(super) fn nested_operand(&mut self) -> Parsed {
        if self.parser.depth == NESTING_MAX {
            return Err(too_deep(self.parser));
        }
        self.parser.depth += 1;
        let operand = self.signed();
        self.parser.depth -= 1;
        operand
    }

    /// Loops build deep trees without recursion, so they check the height at each step.
    fn checked(&self, expr: Expr) -> Parsed {
        if expr.height() > NESTING_MAX { Err(too_deep(self.parser)) } else { Ok(expr) }
    }

    fn binary(&self, op: BinaryOp, left: Expr, right: Expr) -> Parsed {
        self.checked(match op {
            _ if self.is_sql() => operation(op, left, right),
            BinaryOp::Equal => Expr::binary(BinaryOp::CypherEqual, left, right),
            BinaryOp::NotEqual => negated(Expr::binary(BinaryOp::CypherEqual, left, right), true),
            BinaryOp::In => Expr::binary(BinaryOp::CypherIn, left, right),
            BinaryOp::Add => Expr::binary(BinaryOp::CypherAdd, left, right),
            _ => Expr::binary(op, left, right),
        })
    }

    fn terms(&mut self, word: &str, term: fn(&mut Self) -> Parsed, join: fn(Vec<Expr>) -> Expr) -> Parsed {
        let mut terms = vec![term(self)?];
        while self.parser.accept(word) {
            terms.push(term(self)?);
        }
        Ok(if terms.len() == 1 { terms.remove(0) } else { join(terms) })
    }

    fn or(&mut self) -> Parsed {
        self.terms("OR", Self::xor, Expr::Or)
    }

    fn xor(&mut self) -> Parsed {
        let mut left = self.terms("AND", Self::not, Expr::And)?;
        while self.parser.accept("XOR") {
            let right = self.terms("AND", Self::not, Expr::And)?;
            left = self.binary(BinaryOp::Xor, left, right)?;
        }
        Ok(left)
    }

    fn not(&mut self) -> Parsed {
        let count = std::iter::from_fn(|| self.parser.accept("NOT").then_some(())).count();
        let operand = self.arithmetic(0)?;
        let operand = self.comparison(operand)?;
        (0..count).try_fold(operand, |expr, _| self.checked(negated(expr, true)))
    }

    fn comparison(&mut self, left: Expr) -> Parsed {
        let mut expr = self.predicate(left)?;
        if let Some((_, op)) = COMPARISONS.iter().find(|(symbol, _)| self.parser.accept(symbol)) {
            let right = self.arithmetic(0)?;
            // Cypher reads `a = b IS NULL` as `a = (b IS NULL)`, and SQL as `(a = b) IS NULL`.
            let right = if self.is_sql() { right } else { self.predicate(right)? };
            expr = self.binary(*op, expr, right)?;
            expr = self.predicate(expr)?;
        }
        if COMPARISONS.iter().any(|(symbol, _)| self.parser.is_at(symbol)) {
            return Err(self.parser.unsupported("a chain of comparisons").with_hint("join them with AND"));
        }
        match UNSUPPORTED_OPERATORS.iter().find(|operator| self.parser.is_at(operator)) {
            Some(operator @ &("REGEXP" | "GLOB" | "SIMILAR")) => Err(self
                .parser
                .unsupported(&format!("the operator {operator}"))
                .with_hint("LIKE or ILIKE, with % for any text")),
            Some(operator) => Err(self.parser.unsupported(&format!("the operator {operator}"))),
            None => Ok(expr),
        }
    }

    /// Parses the tests that can follow an operand.
    fn predicate(&mut self, mut left: Expr) -> Parsed {
        loop {
            let is_negated =
                ["NOT IN", "NOT BETWEEN", "NOT LIKE", "NOT ILIKE"].iter().any(|w| self.parser.is_at(w))
                    && self.parser.accept("NOT");
            let test = if self.parser.accept("IS") {
                self.is(left)?
            } else if self.parser.accept("IN") {
                let right = match self.is_sql() && self.parser.accept("(") {
                    true => list(self.items(")")?),
                    false => self.arithmetic(0)?,
                };
                self.binary(BinaryOp::In, left, right)?
            } else if self.parser.accept("BETWEEN") {
                self.between(left)?
            } else if self.parser.is_at("LIKE") || self.parser.is_at("ILIKE") {
                self.like(left)?
            } else if let Some(op) = TEXT_TESTS.iter().find(|op| self.parser.accept(op.name())) {
                Expr::binary(*op, left, self.arithmetic(0)?)
            } else if !self.is_sql() && self.parser.is_at("=~") {
                let span = self.parser.advance().span;
                let pattern = self.arithmetic(0)?;
                self.extension.regex(left, pattern).map_err(|message| self.parser.error_at(span, message))?
            } else {
                return Ok(left);
            };
            left = self.checked(negated(test, is_negated))?;
        }
    }

    fn between(&mut self, mut value: Expr) -> Parsed {
        let mut low = self.arithmetic(0)?;
        self.parser.expect("AND")?;
        let mut high = self.arithmetic(0)?;
        align_times(&mut [&mut value, &mut low, &mut high]);
        Ok(Expr::Call(Function::Between, vec![value, low, high]))
    }

    fn is(&mut self, left: Expr) -> Parsed {
        let is_negated = self.parser.accept("NOT");
        if self.parser.accept("NULL") {
            return Ok(Expr::unary(if is_negated { UnaryOp::IsNotNull } else { UnaryOp::IsNull }, left));
        }
        let is_distinct = self.parser.accept("DISTINCT FROM");
        if !is_distinct && !self.parser.is_at("TRUE") && !self.parser.is_at("FALSE") {
            return Err(self.parser.expected("NULL, TRUE, FALSE or DISTINCT FROM"));
        }
        Ok(negated(Expr::binary(BinaryOp::Same, left, self.arithmetic(0)?), is_negated != is_distinct))
    }

    fn like(&mut self, text: Expr) -> Parsed {
        let ignores_case = self.parser.is_at("ILIKE");
        self.parser.advance();
        let fold = |expr| if ignores_case { Expr::Call(Function::Lower, vec![expr]) } else { expr };
        let mut arguments = vec![fold(text), fold(self.arithmetic(0)?)];
        if self.parser.accept("ESCAPE") {
            match self.parser.peek().kind.clone() {
                TokenKind::Text(escape) if escape.chars().count() == 1 => {
                    arguments.push(Expr::literal(escape))
                }
                _ => return Err(self.parser.expected("one character in quotes")),
            }
            self.parser.advance();
        }
        Ok(Expr::Call(Function::Like, arguments))
    }

    /// Parses operators whose precedence is above `outer`.
    fn arithmetic(&mut self, outer: u8) -> Parsed {
        let mut left = self.signed()?;
        loop {
            if self.is_sql() && self.parser.is_at("- >") {
                return Err(self
                    .parser
                    .unsupported("the operator ->")
                    .with_hint("write address.city or tags[0]"));
            }
            let next = ARITHMETIC.iter().find(|(op, level)| *level > outer && self.parser.accept(op.name()));
            let Some(&(op, level)) = next else { return Ok(left) };
            let right = self.arithmetic(level)?;
            left = self.binary(op, left, right)?;
        }
    }

    fn signed(&mut self) -> Parsed {
        self.parser.accept("+");
        let mut signs = std::iter::from_fn(|| self.parser.accept("-").then_some(())).count();
        // The sign belongs to the constant, because the smallest integer has no positive counterpart.
        let negative = match self.parser.peek().kind {
            TokenKind::Int(int) if signs > 0 => 0i64.checked_sub_unsigned(int).map(Value::Int),
            TokenKind::Float(float) if signs > 0 => Some(Value::Float(-float)),
            _ => None,
        };
        let operand = match negative {
            Some(value) => {
                self.parser.advance();
                signs -= 1;
                Expr::Literal(value)
            }
            None => self.path()?,
        };
        (0..signs).try_fold(operand, |expr, _| self.checked(Expr::unary(UnaryOp::Negate, expr)))
    }

    fn path(&mut self) -> Parsed {
        let mut expr = self.operand()?;
        loop {
            let step = if let Some(replaced) = self.extension.suffix(self.parser, &expr)? {
                replaced
            } else if self.parser.accept(".") {
                match (expr, self.parser.name("a field name")?) {
                    (Expr::Document, name) => Expr::Field(name),
                    (object, name) => Expr::Member(Box::new(object), name),
                }
            } else if self.parser.accept("[") {
                let index = self.nested()?;
                self.parser.expect("]")?;
                Expr::binary(BinaryOp::Index, expr, index)
            } else if self.is_sql() && self.parser.accept("::") {
                self.cast_to_type(expr)?
            } else {
                return Ok(expr);
            };
            expr = self.checked(step)?;
        }
    }

    pub(super) fn operand(&mut self) -> Parsed {
        if let Some(expr) = self.extension.operand(self.parser)? {
            return Ok(expr);
        }
        let expr = match self.parser.peek().kind.clone() {
            TokenKind::Int(int) if self.is_sql() => Expr::literal(serde_json::Value::from(int)),
            TokenKind::Int(int) => {
                Expr::literal(i64::try_from(int).map_err(|_| self.parser.error("the number is too large"))?)
            }
            TokenKind::Float(float) => Expr::literal(float),
            TokenKind::Text(text) => Expr::literal(text),
            TokenKind::Name(name) => Expr::Field(name),
            TokenKind::Parameter(name) => self.parameter(&name)?,
            TokenKind::Word(word) => return self.word(word),
            TokenKind::Symbol(bracket @ ("(" | "[" | "{")) => return self.bracketed(bracket),
            TokenKind::Symbol(_) | TokenKind::End => return Err(self.parser.expected("an expression")),
        };
        self.parser.advance();
        Ok(expr)
    }

    fn parameter(&mut self, name: &str) -> Parsed {
        let value = self.parser.parameters.and_then(|parameters| parameters.get(name));
        let value = value.ok_or_else(|| self.parser.error(format!("the parameter ${name} has no value")))?;
        if !self.is_sql() && value.any(Value::is_big_int) {
            return Err(self.parser.error(format!("a number in ${name} is too large")));
        }
        self.parser.parameter_bytes += value.size();
        match self.parser.parameter_bytes > PARAMETERS_MAX_BYTES {
            true => Err(self.parser.error(format!("the parameters exceed {PARAMETERS_MAX_BYTES} bytes"))),
            false => Ok(Expr::Literal(value.clone())),
        }
    }

    fn bracketed(&mut self, bracket: &str) -> Parsed {
        self.parser.advance();
        match bracket {
            "(" => self.nested().and_then(|expr| self.parser.expect(")").map(|()| expr)),
            "[" => self.items("]").map(list),
            _ => {
                let mut fields = Vec::new();
                while !self.parser.accept("}") {
                    if !fields.is_empty() && !self.parser.accept(",") {
                        return Err(self.parser.expected("`,` or `}`"));
                    }
                    let name = self.parser.name("a field name")?;
                    self.parser.expect(":")?;
                    fields.push((name, self.nested()?));
                }
                Ok(Expr::Object(fields))
            }
        }
    }

    /// Parses expressions that are separated by commas, and the closing bracket.
    pub(super) fn items(&mut self, close: &str) -> Result<Vec<Expr>, SyntaxError> {
        let mut items = Vec::new();
        while !self.parser.accept(close) {
            if !items.is_empty() && !self.parser.accept(",") {
                return Err(self.parser.expected(&format!("`,` or `{close}`")));
            }
            items.push(self.nested()?);
        }
        Ok(items)
    }

    fn word(&mut self, word: String) -> Parsed {
        let upper = word.to_ascii_uppercase();
        let is_call = self.parser.peek_at(1).kind == TokenKind::Symbol("(");
        let expr = match upper.as_str() {
            "CASE" => return self.case(),
            "CAST" if is_call => return self.cast(),
            "SELECT" => return Err(self.parser.unsupported("a subquery").with_hint(SUBQUERY_HINT)),
            "EXISTS" if is_call => return Err(self.parser.unsupported("EXISTS").with_hint(SUBQUERY_HINT)),
            reserved if RESERVED.contains(&reserved) => {
                let quote = if self.is_sql() { '"' } else { '`' };
                let hint = format!("if {word} is a field, write {quote}{word}{quote}");
                return Err(self.parser.expected("an expression").with_hint(hint));
            }
            "KEY" if self.is_sql() => return self.column(word, Expr::Key),
            "VALUE" if self.is_sql() => return self.column(word, Expr::Document),
            _ if is_call => return self.call(&word),
            "NULL" => Expr::Literal(Value::Null),
            "TRUE" => Expr::literal(true),
            "FALSE" => Expr::literal(false),
            _ if self.is_sql() && self.is_at_time(&upper) => return self.time(&upper),
            // This would otherwise be a missing field, and every comparison with it would be null.
            "CURRENT_USER" if self.is_sql() => {
                return Err(self.parser.unsupported(&upper).with_hint("pass the value as a parameter"));
            }
            _ => Expr::Field(word),
        };
        self.parser.advance();
        Ok(expr)
    }

    /// Parses `key` or `value`. Unlike `key()` and `value()`, the bare words could also be meant as fields.
    fn column(&mut self, word: String, column: Expr) -> Parsed {
        self.parser.advance();
        if self.parser.accept("(") {
            self.parser.expect(")")?;
        } else if !self.parser.has_columns && !self.parser.is_at(".") {
            return Ok(Expr::Field(word));
        } else if !self.parser.is_at(". key") && !self.parser.is_at(". value") {
            self.parser.column_words.insert(word);
        }
        Ok(column)
    }

    fn case(&mut self) -> Parsed {
        self.parser.advance();
        let operand = if self.parser.is_at("WHEN") { None } else { Some(self.nested()?) };
        let mut branches = Vec::new();
        while branches.is_empty() || self.parser.is_at("WHEN") {
            self.parser.expect("WHEN")?;
            let when = self.nested()?;
            self.parser.expect("THEN")?;
            branches.push((when, self.nested()?));
        }
        let otherwise = if self.parser.accept("ELSE") { self.nested()? } else { Expr::Literal(Value::Null) };
        self.parser.expect("END")?;
        Ok(Expr::Case(Box::new(Case { operand, branches, otherwise })))
    }
}

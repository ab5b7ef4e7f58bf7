//! The grammar of calls: functions, aggregates, casts, and SQL's keywords for times.

use super::calls::{Callable, checked_call};
use super::dates::Unit;
use super::error::SyntaxError;
use super::expr::{Aggregate, AggregateKind, Builtin, Expr};
use super::grammar::{Grammar, Parsed, RESERVED};
use super::lexer::TokenKind;
use super::value::Value;
use super::warning::nearest;

const CASTS: &[(&str, &str)] = &[
    ("INTEGER", "toInteger"),
    ("INT", "toInteger"),
    ("BIGINT", "toInteger"),
    ("REAL", "toFloat"),
    ("FLOAT", "toFloat"),
    ("DOUBLE", "toFloat"),
    ("NUMERIC", "toFloat"),
    ("TEXT", "toString"),
    ("VARCHAR", "toString"),
    ("BOOLEAN", "toBoolean"),
    ("DATE", "date"),
    ("TIMESTAMP", "timestamp"),
    ("TIMESTAMPTZ", "timestamp"),
    ("DATETIME", "timestamp"),
];
/// The operators that are words, but not reserved.
const WORD_OPERATORS: &[&str] = &["BETWEEN", "LIKE", "ILIKE", "XOR", "CONTAINS"];
/// The aggregates that join texts.
pub const TEXT_AGGREGATES: [&str; 2] = ["group_concat", "string_agg"];
const WINDOW_FUNCTIONS: &[&str] = &["row_number", "rank", "dense_rank", "ntile", "lag", "lead"];
const WINDOW_HINT: &str =
    "ORDER BY with LIMIT for the first rows, or pipe `nomad query` into DuckDB or SQLite";

fn is_one_of(word: &str, known: &[&str]) -> bool {
    known.iter().any(|known| known.eq_ignore_ascii_case(word))
}

impl Grammar<'_, '_> {
    /// Turns the result of building a call that starts at `mark` into a result of the parser.
    fn built(&mut self, mark: usize, call: Result<Expr, String>) -> Parsed {
        let error = |message| self.parser.error_at(self.parser.span_since(mark), message);
        let call = call.map_err(error)?;
        if !self.parser.has_clock && Builtin::Now.is_in(&call) {
            let error = error("the current time is not available here".to_owned());
            return Err(error.with_hint("write the time as a constant, such as '2026-01-31T12:00:00Z'"));
        }
        Ok(call)
    }

    fn call_named(&mut self, mark: usize, name: &str, arguments: Vec<Expr>) -> Parsed {
        let callable = Callable::named(name).ok_or_else(|| format!("the function {name} is not supported"));
        self.built(mark, callable.and_then(|callable| callable.call(arguments)))
    }

    pub(super) fn call(&mut self, name: &str) -> Parsed {
        if let Some(kind) = AggregateKind::ALL.iter().find(|kind| kind.name().eq_ignore_ascii_case(name)) {
            return self.aggregate(*kind);
        }
        if is_one_of(name, &TEXT_AGGREGATES) {
            return self.group_concat(name);
        }
        if is_one_of(name, WINDOW_FUNCTIONS) {
            return Err(self.parser.unsupported("a window function").with_hint(WINDOW_HINT));
        }
        let is_extract = name.eq_ignore_ascii_case("extract");
        if !is_extract && Callable::named(name).is_none() {
            let aggregates = AggregateKind::ALL.iter().map(|kind| kind.name()).chain(TEXT_AGGREGATES);
            let hint = match nearest(name, Callable::names().chain(aggregates)) {
                _ if is_one_of(name, &["if", "iif"]) => "CASE WHEN ... THEN ... ELSE ... END".to_owned(),
                Some(known) => format!("did you mean {known}?"),
                None => format!("the functions are {}", Callable::names().collect::<Vec<_>>().join(", ")),
            };
            return Err(self.parser.unsupported(&format!("the function {name}")).with_hint(hint));
        }
        let mark = self.parser.mark();
        self.parser.advance();
        self.parser.advance();
        let mut arguments = Vec::new();
        // These functions start with a unit, which can be a bare word.
        if is_extract || is_one_of(name, &["timestampadd", "timestampdiff"]) {
            let (TokenKind::Word(unit) | TokenKind::Text(unit)) = self.parser.peek().kind.clone() else {
                return Err(self.parser.expected("a unit such as YEAR"));
            };
            self.parser.advance();
            self.parser.expect(if is_extract { "FROM" } else { "," })?;
            arguments.push(Expr::literal(unit.to_ascii_lowercase()));
        }
        arguments.extend(self.items(")")?);
        self.call_named(mark, if is_extract { "date_part" } else { name }, arguments)
    }

    pub(super) fn cast(&mut self) -> Parsed {
        self.parser.expect("CAST (")?;
        let operand = self.nested()?;
        self.parser.expect("AS")?;
        let cast = self.cast_to_type(operand)?;
        self.parser.expect(")").map(|()| cast)
    }

    /// Parses the type after `AS` or `::`.
    pub(super) fn cast_to_type(&mut self, operand: Expr) -> Parsed {
        let mark = self.parser.mark();
        let cast = CASTS.iter().find(|(name, _)| self.parser.accept(name));
        let (_, function) =
            cast.ok_or_else(|| self.parser.expected("INTEGER, REAL, TEXT, BOOLEAN, DATE or TIMESTAMP"))?;
        self.call_named(mark, function, vec![operand])
    }

    /// Whether a keyword for a time starts here. `date`, `timestamp` and `interval` are otherwise fields.
    pub(super) fn is_at_time(&self, upper: &str) -> bool {
        let kind = |ahead| &self.parser.peek_at(ahead).kind;
        let is_unit = |ahead| matches!(kind(ahead), TokenKind::Word(unit) if Unit::parse(unit).is_some());
        match (upper, kind(1)) {
            ("CURRENT_DATE" | "CURRENT_TIME" | "CURRENT_TIMESTAMP", _)
            | ("DATE" | "TIMESTAMP" | "INTERVAL", TokenKind::Text(_) | TokenKind::Parameter(_))
            | ("INTERVAL", TokenKind::Int(_) | TokenKind::Float(_)) => true,
            ("INTERVAL", TokenKind::Symbol("-")) => is_unit(3),
            ("INTERVAL", TokenKind::Word(field)) => {
                is_unit(2) && !is_one_of(field, RESERVED) && !is_one_of(field, WORD_OPERATORS)
            }
            _ => false,
        }
    }

    /// Parses what [`Grammar::is_at_time`] has found.
    pub(super) fn time(&mut self, upper: &str) -> Parsed {
        let mark = self.parser.mark();
        self.parser.advance();
        match upper {
            "INTERVAL" => self.interval(mark),
            "DATE" | "TIMESTAMP" => {
                let text = self.operand()?;
                self.call_named(mark, upper, vec![text])
            }
            _ => self.call_named(mark, upper, Vec::new()),
        }
    }

    /// Parses `'3 days'`, `'3' DAY` or `3 DAY`.
    fn interval(&mut self, mark: usize) -> Parsed {
        let amount = self.nested_operand()?;
        let mut unit = match &self.parser.peek().kind {
            TokenKind::Word(unit) if Unit::parse(unit).is_some() => Some(unit.clone()),
            _ => None,
        };
        if unit.is_some() {
            self.parser.advance();
        }
        let amount = match amount {
            Expr::Literal(Value::Text(text)) => {
                let mut words = text.split_whitespace();
                let number = words.next().and_then(|number| number.parse::<f64>().ok());
                unit = unit.or_else(|| words.next().map(str::to_owned));
                number.filter(|number| number.is_finite() && words.next().is_none()).map(Expr::literal)
            }
            amount => Some(amount),
        };
        let call = match unit.zip(amount) {
            Some((unit, amount)) => {
                checked_call(Builtin::Interval, vec![Expr::literal(unit.to_lowercase()), amount])
            }
            None => Err("an interval has one number and one unit, as in INTERVAL '3 days'".to_owned()),
        };
        self.built(mark, call)
    }

    /// Parses an aggregate up to its argument, and returns whether it has `DISTINCT`.
    fn aggregate_start(&mut self, name: &str) -> Result<bool, SyntaxError> {
        if let Some(clause) = self.parser.scalar_clause {
            return Err(self.parser.error(format!("the aggregate {name} is not allowed in {clause}")));
        }
        self.parser.advance();
        self.parser.advance();
        Ok(self.parser.accept("DISTINCT"))
    }

    fn aggregate_argument(&mut self) -> Parsed {
        self.parser.scalar_with("another aggregate", &mut *self.extension)
    }

    fn aggregate_end(&mut self, aggregate: Aggregate) -> Parsed {
        self.parser.expect(")")?;
        if self.parser.is_at("OVER") {
            return Err(self.parser.unsupported("a window function").with_hint(WINDOW_HINT));
        }
        if self.parser.is_at("FILTER (") {
            return Err(self.parser.unsupported("FILTER").with_hint("aggregate CASE WHEN ... THEN ... END"));
        }
        Ok(Expr::Aggregate(Box::new(aggregate)))
    }

    fn aggregate(&mut self, kind: AggregateKind) -> Parsed {
        let distinct = self.aggregate_start(kind.name())?;
        let argument = match kind == AggregateKind::Count && !distinct && self.parser.accept("*") {
            true => None,
            false => Some(self.aggregate_argument()?),
        };
        self.aggregate_end(Aggregate { kind, argument, distinct })
    }

    /// Parses `group_concat([DISTINCT] item [, separator] [ORDER BY key [DESC], ...] [SEPARATOR separator])`. The shards
    /// only collect the items, so the aggregate needs no state of its own.
    fn group_concat(&mut self, name: &str) -> Parsed {
        let mark = self.parser.mark();
        let distinct = self.aggregate_start(name)?;
        let mut parts = vec![self.aggregate_argument()?];
        let mut separator = Expr::literal(",");
        if self.parser.accept(",") {
            separator = self.aggregate_argument()?;
        }
        let mut descending = Vec::new();
        while self.parser.accept(if descending.is_empty() { "ORDER BY" } else { "," }) {
            parts.push(self.aggregate_argument()?);
            descending.push(Value::Bool(!self.parser.accept("ASC") && self.parser.accept("DESC")));
        }
        if self.parser.accept("SEPARATOR") {
            separator = self.aggregate_argument()?;
        }
        let Some(separator @ Value::Text(_)) = separator.constant() else {
            return self.built(mark, Err(format!("the separator of {name} must be a constant text")));
        };
        if distinct && parts.iter().any(|key| key.to_string() != parts[0].to_string()) {
            return self
                .built(mark, Err(format!("with DISTINCT, {name} can be ordered only by its argument")));
        }
        let argument = Some(if descending.is_empty() { parts.remove(0) } else { Expr::List(parts) });
        let items = self.aggregate_end(Aggregate { kind: AggregateKind::Collect, argument, distinct })?;
        Ok(Builtin::GroupConcat.call(vec![
            items,
            Expr::Literal(separator),
            Expr::Literal(Value::List(descending)),
        ]))
    }
}

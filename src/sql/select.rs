//! Parses the clauses of `SELECT`. The expressions within them are those of [`nodenomad_query`].

use std::ops::Range;
use std::time::Duration;

use super::time;
use nodenomad_model::key::{KEY_MAX_BYTES, SYSTEM_PREFIX};
use nodenomad_model::time::Timestamp;
use nodenomad_query::{Expr, Parser, SyntaxError, TokenKind, Value};

/// Maximum number of expressions in one clause.
pub const COLUMNS_MAX: usize = 256;
/// A smaller timestamp is a mistake, because it would be in January 1970.
const TIMESTAMP_MIN: Timestamp = Timestamp(100_000_000_000_000);

const EXPORT_HINT: &str = "for full SQL, pipe `nomad query` or `nomad range` into DuckDB or SQLite";
const WRITE_HINT: &str = "queries only read; write with nomad kv, nomad txn or nomad schema migrate";
const WRITES: &[&str] =
    &["INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE", "TRUNCATE", "CREATE", "ALTER", "DROP", "GRANT"];
const JOINS: &[&str] = &[",", "JOIN", "INNER", "LEFT", "RIGHT", "FULL", "CROSS", "NATURAL"];
const UNSUPPORTED_CLAUSES: &[&str] = &[
    "WITH",
    "UNION",
    "INTERSECT",
    "EXCEPT",
    "WINDOW",
    "QUALIFY",
    "FETCH",
    "INTO",
    "FOR UPDATE",
    "TABLESAMPLE",
];
/// The clauses that can follow `FROM`, in their order.
const CLAUSES: &[&str] = &["AS OF", "WHERE", "GROUP BY", "HAVING", "ORDER BY", "LIMIT", "OFFSET"];

/// An expression and its place in the text.
#[derive(Clone, Debug)]
pub(super) struct Term {
    pub(super) expr: Expr,
    pub(super) span: Range<usize>,
    /// Set if the term is a bare integer, which `GROUP BY` and `ORDER BY` read as the number of a column.
    pub(super) ordinal: Option<u64>,
}

#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) has_alias: bool,
    pub(super) term: Term,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Direction {
    pub(super) descending: bool,
    pub(super) nulls_first: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AsOf {
    At(Timestamp),
    Ago(Duration),
}

/// A statement as it was written.
#[derive(Clone, Debug)]
pub(super) struct Select {
    pub(super) is_explain: bool,
    pub(super) is_distinct: bool,
    pub(super) columns: Vec<Column>,
    pub(super) prefix: String,
    pub(super) as_of: Option<AsOf>,
    pub(super) filter: Option<Term>,
    pub(super) group_by: Vec<Term>,
    pub(super) having: Option<Term>,
    pub(super) order_by: Vec<(Term, Direction)>,
    pub(super) limit: Option<u64>,
    pub(super) offset: Option<u64>,
}

type Parsed<T> = Result<T, SyntaxError>;

pub(super) fn parse(parser: &mut Parser<'_>) -> Parsed<Select> {
    let is_explain = parser.accept("EXPLAIN");
    if let Some(write) = WRITES.iter().find(|write| parser.is_at(write)) {
        return Err(parser.unsupported(write).with_hint(WRITE_HINT));
    }
    refuse_unsupported_clause(parser)?;
    parser.expect("SELECT")?;
    if parser.is_at("DISTINCT ON (") {
        return Err(parser.unsupported("DISTINCT ON").with_hint(EXPORT_HINT));
    }
    let is_distinct = parser.accept("DISTINCT");
    let columns = bounded_list(parser, columns)?.concat();
    refuse_unsupported_clause(parser)?;
    if !parser.accept("FROM") {
        return Err(parser.expected("`,`, AS or FROM"));
    }
    let select = Select {
        is_explain,
        is_distinct,
        columns,
        prefix: prefix(parser)?,
        as_of: clause(parser, "AS OF", as_of)?,
        filter: clause(parser, "WHERE", |parser| term(parser, Some("WHERE")))?,
        group_by: clause(parser, "GROUP BY", |parser| bounded_list(parser, |it| term(it, Some("GROUP BY"))))?
            .unwrap_or_default(),
        having: clause(parser, "HAVING", |parser| term(parser, None))?,
        order_by: clause(parser, "ORDER BY", |parser| bounded_list(parser, order_term))?.unwrap_or_default(),
        limit: clause(parser, "LIMIT", |parser| parser.count("LIMIT"))?,
        offset: clause(parser, "OFFSET", |parser| parser.count("OFFSET"))?,
    };
    end(parser).map(|()| select)
}

fn clause<T>(
    parser: &mut Parser<'_>,
    keywords: &str,
    body: impl FnOnce(&mut Parser<'_>) -> Parsed<T>,
) -> Parsed<Option<T>> {
    if !parser.is_at(keywords.split(' ').next().unwrap_or(keywords)) {
        return Ok(None);
    }
    parser.expect(keywords)?;
    body(parser).map(Some)
}

fn bounded_list<T>(parser: &mut Parser<'_>, item: impl Fn(&mut Parser<'_>) -> Parsed<T>) -> Parsed<Vec<T>> {
    let mut count = 0;
    parser.separated(|parser| {
        count += 1;
        match count > COLUMNS_MAX {
            true => Err(parser.error(format!("a clause can have at most {COLUMNS_MAX} expressions"))),
            false => item(parser),
        }
    })
}

/// `scalar_clause` is the name of the clause if it does not allow aggregates.
fn term(parser: &mut Parser<'_>, scalar_clause: Option<&'static str>) -> Parsed<Term> {
    let (mark, first) = (parser.mark(), parser.peek().clone());
    let expr = match scalar_clause {
        Some(clause) => parser.scalar(clause)?,
        None => parser.expression()?,
    };
    let span = parser.span_since(mark);
    let ordinal = match first.kind {
        TokenKind::Int(number) if first.span == span => Some(number),
        _ => None,
    };
    Ok(Term { expr, span, ordinal })
}

/// Parses one item of the select list. `*` stands for two columns.
fn columns(parser: &mut Parser<'_>) -> Parsed<Vec<Column>> {
    let mark = parser.mark();
    if parser.accept("*") {
        let column = |expr: Expr| Column {
            name: expr.to_string(),
            has_alias: false,
            term: Term { expr, span: parser.span_since(mark), ordinal: None },
        };
        return Ok(vec![column(Expr::Key), column(Expr::Document)]);
    }
    let term = term(parser, None)?;
    let name = match &term.expr {
        Expr::Field(name) if !["key", "value"].contains(&name.as_str()) => name.clone(),
        Expr::Key | Expr::Document => term.expr.to_string(),
        _ => parser.text_since(mark).to_owned(),
    };
    // AS is required, because `SELECT name age` is more often a missing comma than an alias.
    let alias = clause(parser, "AS", |parser| parser.name("a column name"))?;
    Ok(vec![Column { has_alias: alias.is_some(), name: alias.unwrap_or(name), term }])
}

/// Parses a constant or a parameter.
fn constant(parser: &mut Parser<'_>, what: &'static str) -> Parsed<(Value, Range<usize>)> {
    if !matches!(parser.peek().kind, TokenKind::Text(_) | TokenKind::Int(_) | TokenKind::Parameter(_)) {
        return Err(parser.expected(what));
    }
    let Term { expr, span, .. } = term(parser, Some(what))?;
    Ok((expr.constant().unwrap_or_default(), span))
}

fn prefix(parser: &mut Parser<'_>) -> Parsed<String> {
    const WHAT: &str = "a key prefix in single quotes";
    if parser.is_at("(") {
        return Err(parser.unsupported("a subquery").with_hint(EXPORT_HINT));
    }
    let (value, span) = constant(parser, WHAT).map_err(|error| error.with_hint("FROM '/user/'"))?;
    let prefix = match value {
        Value::Text(prefix) if prefix.as_bytes().starts_with(SYSTEM_PREFIX) => {
            let error = parser.error_at(span, "keys that start with _/ are cluster metadata");
            return Err(error.with_hint("read them with nomad meta get"));
        }
        Value::Text(prefix) if prefix.len() > KEY_MAX_BYTES => {
            return Err(parser.error_at(span, format!("a key prefix has at most {KEY_MAX_BYTES} bytes")));
        }
        Value::Text(prefix) => prefix,
        _ => return Err(parser.error_at(span, format!("expected {WHAT}"))),
    };
    let mark = parser.mark();
    let is_followed_by_join = |parser: &Parser<'_>| JOINS.iter().any(|join| parser.is_at(join));
    let has_alias = !parser.is_at("AS OF") && parser.accept("AS");
    if !is_followed_by_join(parser) && !CLAUSES.iter().any(|clause| parser.is_at(clause)) {
        // This may be an alias, but a join after it is the more useful error.
        parser.advance();
    }
    if is_followed_by_join(parser) {
        return Err(parser.unsupported("a join").with_hint(EXPORT_HINT));
    }
    parser.reset(mark);
    match has_alias {
        true => Err(parser.unsupported("a table alias").with_hint("name the fields without a table")),
        false => Ok(prefix),
    }
}

fn as_of(parser: &mut Parser<'_>) -> Parsed<AsOf> {
    const WHAT: &str = "a time such as '-3m' or '2026-01-31T12:00:00Z', or a timestamp";
    let timestamp = |number: i64| {
        Some(time::from_number(number.try_into().ok()?)).filter(|at| *at >= TIMESTAMP_MIN).map(AsOf::At)
    };
    let date = |text: &str| time::parse_date(text).map(|date| AsOf::At(date.at.max(Timestamp::from_ms(1))));
    let (value, span) = constant(parser, WHAT)?;
    let as_of = match value {
        Value::Int(number) => timestamp(number),
        Value::Text(text) => match text.strip_prefix('-') {
            Some(ago) => humantime::parse_duration(ago).ok().map(AsOf::Ago),
            None => text.parse().map_or_else(|_| date(&text), timestamp),
        },
        _ => None,
    };
    as_of.ok_or_else(|| parser.error_at(span, format!("expected {WHAT}")))
}

fn order_term(parser: &mut Parser<'_>) -> Parsed<(Term, Direction)> {
    let term = term(parser, None)?;
    let descending = !parser.accept("ASC") && parser.accept("DESC");
    let nulls_first = match parser.accept("NULLS") {
        false => !descending,
        true if parser.accept("FIRST") => true,
        true if parser.accept("LAST") => false,
        true => return Err(parser.expected("FIRST or LAST")),
    };
    Ok((term, Direction { descending, nulls_first }))
}

fn refuse_unsupported_clause(parser: &Parser<'_>) -> Parsed<()> {
    match UNSUPPORTED_CLAUSES.iter().find(|clause| parser.is_at(clause)) {
        Some(clause) => Err(parser.unsupported(clause).with_hint(EXPORT_HINT)),
        None => Ok(()),
    }
}

fn end(parser: &mut Parser<'_>) -> Parsed<()> {
    let is_terminated = parser.accept(";");
    if parser.is_at_end() {
        return Ok(());
    }
    if is_terminated {
        return Err(parser.unsupported("a second statement"));
    }
    refuse_unsupported_clause(parser)?;
    let order = format!("the clauses after FROM are, in this order: {}", CLAUSES.join(", "));
    Err(match CLAUSES.iter().find(|clause| parser.is_at(clause)) {
        Some(clause) => parser.error(format!("{clause} is out of place")).with_hint(order),
        None => parser.expected("a clause or the end of the query").with_hint(order),
    })
}

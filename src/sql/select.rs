//! Parses the clauses of `SELECT`. The expressions within them are those of [`nodenomad_query`].

use std::ops::Range;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{KEY_MAX_BYTES, SYSTEM_PREFIX};
use nodenomad_query::{Expr, Extension, Parser, SyntaxError, TokenKind, Value};

use super::time;

/// Maximum number of expressions in one clause.
pub const COLUMNS_MAX: usize = 256;
/// A smaller timestamp is a mistake, because it would be in January 1970.
const TIMESTAMP_MIN: Timestamp = Timestamp(100_000_000_000_000);

const EXPORT_HINT: &str = "for full SQL, pipe `nomad query` or `nomad range` into DuckDB or SQLite";
const JOIN_HINT: &str = "run one query for each prefix and pass the first result as a parameter, as in id IN $ids, \
                         or pipe `nomad query` into DuckDB or SQLite";
const SUBQUERY_HINT: &str =
    "store the inner result with nomad view create, or pipe `nomad query` into DuckDB or SQLite";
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
    pub(super) naming: Naming,
    pub(super) term: Term,
}

/// Where a column's name comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Naming {
    Star,
    /// `value.*`, which stands for the whole value until the query is planned.
    Fields,
    Expression,
    Alias,
    /// An alias without `AS`.
    BareAlias,
}

impl Column {
    pub(super) fn has_alias(&self) -> bool {
        matches!(self.naming, Naming::Alias | Naming::BareAlias)
    }
}

/// What follows `FROM`.
#[derive(Clone, Debug)]
pub(super) struct Source {
    /// Empty if a schema is named.
    pub(super) prefix: String,
    pub(super) schema: Option<String>,
    /// The place of the prefix or the name in the text.
    pub(super) span: Range<usize>,
    pub(super) alias: Option<String>,
}

/// The name that can precede a field: the alias after `FROM`, or else the schema's name.
struct Table(Option<String>);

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
    pub(super) source: Source,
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
    let table = &table_ahead(parser);
    let columns = bounded_list(parser, |parser| columns(parser, table))?.concat();
    refuse_unsupported_clause(parser)?;
    if !parser.accept("FROM") {
        return Err(parser.expected("`,`, AS or FROM"));
    }
    let select = Select {
        is_explain,
        is_distinct,
        columns,
        source: source(parser)?,
        as_of: clause(parser, "AS OF", as_of)?,
        filter: clause(parser, "WHERE", |parser| term(parser, table, Some("WHERE")))?.map(Term::unqualified),
        group_by: clause(parser, "GROUP BY", |parser| {
            bounded_list(parser, |it| term(it, table, Some("GROUP BY")))
        })?
        .unwrap_or_default(),
        having: clause(parser, "HAVING", |parser| term(parser, table, None))?,
        order_by: clause(parser, "ORDER BY", |parser| bounded_list(parser, |it| order_term(it, table)))?
            .unwrap_or_default(),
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

impl Table {
    /// Consumes `table.`, if it is there.
    fn accept(&self, parser: &mut Parser<'_>) -> bool {
        let (TokenKind::Word(name) | TokenKind::Name(name)) = &parser.peek().kind else { return false };
        let is_table = self.0.as_ref().is_some_and(|table| table.eq_ignore_ascii_case(name))
            && parser.peek_at(1).kind == TokenKind::Symbol(".");
        if is_table {
            parser.advance();
            parser.advance();
        }
        is_table
    }
}

/// Parses `table.field` as a member of the row's value, so that no alias replaces it. See `Term::unqualified`.
impl Extension for &Table {
    fn operand(&mut self, parser: &mut Parser<'_>) -> Parsed<Option<Expr>> {
        // The built-in rules parse the columns.
        if !self.accept(parser) || parser.is_at("key") || parser.is_at("value") {
            return Ok(None);
        }
        Ok(Some(Expr::Member(Box::new(Expr::Document), parser.name("a field name")?)))
    }
}

impl Term {
    /// Replaces each `table.field` by the field.
    pub(super) fn unqualified(mut self) -> Term {
        self.expr.rewrite(&mut |expr| match expr {
            Expr::Member(row, name) if matches!(**row, Expr::Document) => Some(Expr::Field(name.clone())),
            _ => None,
        });
        self
    }
}

/// `scalar_clause` is the name of the clause if it does not allow aggregates.
fn term(parser: &mut Parser<'_>, mut table: &Table, scalar_clause: Option<&'static str>) -> Parsed<Term> {
    let (mark, first) = (parser.mark(), parser.peek().clone());
    let expr = match scalar_clause {
        Some(clause) => parser.scalar_with(clause, &mut table)?,
        None => parser.expression_with(&mut table)?,
    };
    let span = parser.span_since(mark);
    let ordinal = match first.kind {
        TokenKind::Int(number) if first.span == span => Some(number),
        _ => None,
    };
    Ok(Term { expr, span, ordinal })
}

/// Parses one item of the select list. `*` stands for two columns.
fn columns(parser: &mut Parser<'_>, table: &Table) -> Parsed<Vec<Column>> {
    let mark = parser.mark();
    table.accept(parser);
    if parser.accept("value . *") {
        let term = Term { expr: Expr::Document, span: parser.span_since(mark), ordinal: None };
        return Ok(vec![Column { name: "value.*".to_owned(), naming: Naming::Fields, term }]);
    }
    if parser.accept("*") {
        let column = |expr: Expr| Column {
            name: expr.to_string(),
            naming: Naming::Star,
            term: Term { expr, span: parser.span_since(mark), ordinal: None },
        };
        return Ok(vec![column(Expr::Key), column(Expr::Document)]);
    }
    parser.reset(mark);
    let term = term(parser, table, None)?.unqualified();
    let own_name = match &term.expr {
        Expr::Field(name) if !["key", "value"].contains(&name.as_str()) => name.clone(),
        Expr::Key | Expr::Document => term.expr.to_string(),
        _ => parser.text_since(mark).to_owned(),
    };
    let (name, naming) = if parser.accept("AS") {
        (parser.name("a column name")?, Naming::Alias)
    } else if let Some(alias) = bare_alias(parser, |parser| parser.is_at(",") || parser.is_at("FROM")) {
        (alias, Naming::BareAlias)
    } else {
        (own_name, Naming::Expression)
    };
    Ok(vec![Column { name, naming, term }])
}

/// Parses a constant or a parameter.
fn constant(parser: &mut Parser<'_>, what: &'static str) -> Parsed<(Value, Range<usize>)> {
    if !matches!(parser.peek().kind, TokenKind::Text(_) | TokenKind::Int(_) | TokenKind::Parameter(_)) {
        return Err(parser.expected(what));
    }
    let Term { expr, span, .. } = term(parser, &Table(None), Some(what))?;
    Ok((expr.constant().unwrap_or_default(), span))
}

fn source(parser: &mut Parser<'_>) -> Parsed<Source> {
    if parser.is_at("(") {
        return Err(parser.unsupported("a subquery").with_hint(SUBQUERY_HINT));
    }
    let mark = parser.mark();
    let is_missing = CLAUSES.iter().any(|clause| parser.is_at(clause));
    let schema = if is_missing { None } else { parser.name("a schema").ok() };
    let prefix = if schema.is_some() { String::new() } else { prefix(parser)? };
    let span = parser.span_since(mark);
    let alias = match !parser.is_at("AS OF") && parser.accept("AS") {
        true => Some(parser.name("an alias")?),
        false => {
            bare_alias(parser, |parser| parser.is_at_end() || parser.is_at(";") || is_at_keyword(parser))
        }
    };
    if JOINS.iter().any(|join| parser.is_at(join)) {
        return Err(parser.unsupported("a join").with_hint(JOIN_HINT));
    }
    Ok(Source { prefix, schema, span, alias })
}

fn prefix(parser: &mut Parser<'_>) -> Parsed<String> {
    const WHAT: &str = "a key prefix in single quotes, or the name of a schema";
    let (value, span) = constant(parser, WHAT).map_err(|error| error.with_hint("FROM '/user/'"))?;
    match value {
        Value::Text(prefix) if prefix.as_bytes().starts_with(SYSTEM_PREFIX) => {
            let error = parser.error_at(span, "keys that start with _/ are cluster metadata");
            Err(error.with_hint("read them with nomad meta get"))
        }
        Value::Text(prefix) if prefix.len() > KEY_MAX_BYTES => {
            Err(parser.error_at(span, format!("a key prefix has at most {KEY_MAX_BYTES} bytes")))
        }
        Value::Text(prefix) => Ok(prefix),
        _ => Err(parser.error_at(span, format!("expected {WHAT}"))),
    }
}

/// Whether a clause or a join starts here.
fn is_at_keyword(parser: &Parser<'_>) -> bool {
    let mut keywords = CLAUSES.iter().chain(UNSUPPORTED_CLAUSES).chain(JOINS).chain(&["FROM"]);
    keywords.any(|words| parser.is_at(words.split(' ').next().unwrap_or(words)))
}

/// Parses an alias without `AS`. A word before anything that cannot follow an alias is more likely a misspelled keyword,
/// and is left for the error to point at.
fn bare_alias(parser: &mut Parser<'_>, can_follow: fn(&Parser<'_>) -> bool) -> Option<String> {
    let mark = parser.mark();
    let alias = if is_at_keyword(parser) { None } else { parser.name("an alias").ok() };
    if !can_follow(parser) {
        parser.reset(mark);
        return None;
    }
    alias
}

/// Looks ahead to `FROM`, because the select list already uses the name that it gives the rows.
fn table_ahead(parser: &mut Parser<'_>) -> Table {
    let mark = parser.mark();
    let mut depth = 0;
    while !parser.is_at_end() && (depth > 0 || !parser.is_at("FROM") || parser.is_at("FROM :")) {
        depth += i32::from(parser.is_at("(")) - i32::from(parser.is_at(")"));
        if !["DISTINCT FROM", ". FROM", "AS FROM"].iter().any(|words| parser.accept(words)) {
            parser.advance();
        }
    }
    parser.advance();
    let source = source(parser).ok();
    parser.reset(mark);
    Table(source.and_then(|source| source.alias.or(source.schema)))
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

fn order_term(parser: &mut Parser<'_>, table: &Table) -> Parsed<(Term, Direction)> {
    let term = term(parser, table, None)?;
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

//! Parses the clauses of a query: `MATCH`, `OPTIONAL MATCH`, `UNWIND` and `WITH` in any order, and then `RETURN`.
//!
//! Every other clause of Cypher is refused by name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::evaluate::Scope;
use super::names::{Kind, Parsed, Resolver, error_since};
use super::syntax::{Clause, Expr, Projection, Statement, SubqueryKind};
use super::value::Value;
use nodenomad_query::{Dialect, Parameters, Parser, SyntaxError, TokenKind};

/// The maximum number of columns in a result.
pub const COLUMNS_MAX: usize = 256;
/// The maximum number of clauses in a query.
pub const CLAUSES_MAX: usize = 64;

const READ_ONLY: &str = "queries only read; write with nomad graph vertex, edge or import";
const UNSUPPORTED: [(&str, &str); 16] = [
    ("UNION", "run each query separately"),
    ("CALL", "nomad graph stats lists the labels and edge types"),
    ("USE", "select the graph with --graph"),
    ("USING", "the plan chooses its indexes, and EXPLAIN shows them"),
    ("PROFILE", "run nomad graph query --profile"),
    ("OFFSET", "write SKIP, before LIMIT"),
    ("SHOW", "nomad schema ls lists the schemas, which declare the indexes"),
    ("DROP", READ_ONLY),
    ("LOAD CSV", READ_ONLY),
    ("CREATE", READ_ONLY),
    ("MERGE", READ_ONLY),
    ("SET", READ_ONLY),
    ("REMOVE", READ_ONLY),
    ("DELETE", READ_ONLY),
    ("DETACH DELETE", READ_ONLY),
    ("FOREACH", READ_ONLY),
];

type Columns = Vec<(String, Expr)>;

struct Clauses<'t> {
    parser: Parser<'t>,
    resolver: Resolver,
    parsed: Vec<Clause>,
}

pub(super) fn parse(text: &str, parameters: &Parameters) -> Parsed<Statement> {
    let parser = Parser::new(text, Dialect::Cypher).map_err(|error| match text.get(error.span.start..) {
        Some(rest) if rest.starts_with("0x") || rest.starts_with("0o") => {
            SyntaxError::new(text, error.span, "a hexadecimal or octal number is not supported")
        }
        _ => error,
    });
    let parser = parser?.with_parameters(parameters);
    let mut clauses = Clauses { parser, resolver: Resolver::default(), parsed: Vec::new() };
    let is_explain = clauses.parser.accept("EXPLAIN");
    let mut count = 1;
    while !clauses.parser.accept("RETURN") {
        if count == CLAUSES_MAX {
            return Err(clauses.parser.error(format!("a query has at most {CLAUSES_MAX} clauses")));
        }
        clauses.clause()?;
        count += 1;
    }
    let projection = clauses.projection(true)?;
    clauses.parsed.push(Clause::Project(Arc::new(projection)));
    clauses.parser.accept(";");
    if !clauses.parser.is_at_end() {
        return Err(clauses.unexpected("the end of the query"));
    }
    let Clauses { mut resolver, parsed, .. } = clauses;
    parsed.iter().flat_map(Clause::expressions).for_each(|expr| resolver.expect_names_in(expr));
    Ok(Statement {
        is_explain,
        clauses: parsed,
        slots: resolver.slots.len(),
        expectations: resolver.expectations,
    })
}

impl Clauses<'_> {
    fn unexpected(&self, expected: &str) -> SyntaxError {
        match UNSUPPORTED.iter().find(|(clause, _)| self.parser.is_at(clause)) {
            Some((clause, hint)) => self.parser.unsupported(clause).with_hint(*hint),
            None => self.parser.expected(expected),
        }
    }

    fn error_since(&self, mark: usize, message: impl Into<String>) -> SyntaxError {
        error_since(&self.parser, mark, message)
    }

    fn clause(&mut self) -> Parsed<()> {
        self.resolver.first_slot = self.resolver.slots.len();
        if self.parser.accept("MATCH") {
            self.resolver.chains_and_filter(&mut self.parser)?;
        } else if self.parser.accept("OPTIONAL MATCH") {
            self.resolver.subquery(&mut self.parser, Kind::Unknown, &mut |resolver, parser| {
                resolver.chains_and_filter(parser).map(|()| SubqueryKind::Optional)
            })?;
        } else if self.parser.accept("UNWIND") {
            self.unwind()?;
        } else if self.parser.accept("WITH") {
            self.with()?;
        } else {
            return Err(self.unexpected("MATCH, OPTIONAL MATCH, UNWIND, WITH or RETURN"));
        }
        self.end_pattern();
        Ok(())
    }

    /// Makes a clause of the current pattern, or of the subqueries and conditions that have gathered in it.
    fn end_pattern(&mut self) {
        let pattern = std::mem::take(&mut self.resolver.pattern);
        if !(pattern.vertices.is_empty() && pattern.conditions.is_empty() && pattern.subqueries.is_empty()) {
            self.parsed.push(Clause::Match(pattern));
        }
    }

    fn unwind(&mut self) -> Parsed<()> {
        let list = self.resolver.expression(&mut self.parser, Some("UNWIND"))?;
        self.end_pattern();
        self.parser.expect("AS")?;
        let mark = self.parser.mark();
        let name = self.parser.name("a variable")?;
        let slot = self.resolver.new_slot(&self.parser, Kind::Unknown, &[])?;
        self.parsed.push(Clause::Unwind { list, slot, name: name.clone() });
        self.resolver.declare(&self.parser, mark, name, slot)
    }

    fn with(&mut self) -> Parsed<()> {
        let mut projection = self.projection(false)?;
        let mut slots = Vec::new();
        let mut variables = BTreeMap::new();
        for (name, expr) in &projection.columns {
            let kind = self.resolver.kind_of(expr);
            let slot = match expr {
                Expr::Slot(slot) => *slot,
                _ => self.resolver.new_slot(&self.parser, kind, &[])?,
            };
            slots.push(slot);
            variables.insert(name.clone(), Expr::Slot(slot));
        }

        // `WHERE` also sees the variables that `WITH` drops. Hidden columns carry them, unless rows were merged.
        let mark = self.parser.mark();
        let first_new = self.resolver.slots.len();
        self.resolver.variables.extend(variables.clone());
        self.resolver.filter(&mut self.parser)?;
        self.resolver.variables = variables;
        for condition in &mut self.resolver.pattern.conditions {
            refer_to_slots(condition, &projection.columns, &slots);
        }
        let used = self.resolver.pattern.expressions().into_iter().flat_map(Expr::slots);
        let dropped: BTreeSet<usize> =
            used.filter(|slot| *slot < first_new && !slots.contains(slot)).collect();
        if !dropped.is_empty() && (projection.distinct || !projection.aggregates.is_empty()) {
            return Err(self.error_since(
                mark,
                "after DISTINCT or an aggregate, WHERE can use only the columns of WITH",
            ));
        }
        projection.columns.extend(dropped.iter().map(|slot| (String::new(), Expr::Slot(*slot))));
        slots.extend(dropped);
        self.parsed.push(Clause::Project(Arc::new(Projection { slots: Some(slots), ..projection })));
        Ok(())
    }

    /// Parses what `WITH` and `RETURN` have in common. The variables in scope stay as they are.
    fn projection(&mut self, is_return: bool) -> Parsed<Projection> {
        let distinct = self.parser.accept("DISTINCT");
        let columns = self.columns(is_return)?;
        let mark = self.parser.mark();
        let aggregates = self.resolver.aggregates.len();
        let order = self.order(&columns, distinct)?;
        if !is_return && self.resolver.aggregates.len() > aggregates {
            return Err(self.error_since(mark, "ORDER BY can use only the aggregates that WITH computes"));
        }
        self.end_pattern();
        let skip = self.count("SKIP")?.unwrap_or(0);
        let limit = self.count("LIMIT")?;
        let aggregates = std::mem::take(&mut self.resolver.aggregates);
        Ok(Projection { distinct, columns, slots: None, aggregates, order, skip, limit })
    }

    fn columns(&mut self, is_return: bool) -> Parsed<Columns> {
        let start = self.parser.mark();
        let mut columns = Columns::new();
        if self.parser.accept("*") {
            columns.extend(self.resolver.variables.clone());
            if columns.is_empty() && is_return {
                return Err(self.error_since(start, "RETURN * needs a variable"));
            }
        }
        while self.parser.mark() == start || self.parser.accept(",") {
            let mark = self.parser.mark();
            let (name, expr) = self.column(is_return)?;
            if columns.iter().any(|(known, _)| *known == name) {
                return Err(self.error_since(mark, format!("two columns have the name `{name}`")));
            }
            if columns.len() >= COLUMNS_MAX {
                return Err(self.error_since(mark, format!("a result has at most {COLUMNS_MAX} columns")));
            }
            columns.push((name, expr));
        }
        let keys = columns.clone();
        for (name, expr) in columns.iter_mut().filter(|(_, expr)| expr.has_aggregate()) {
            if !refer_to_columns(expr, &keys) {
                let error = self.error_since(
                    start,
                    format!("`{name}` mixes an aggregate with a value that is not grouped"),
                );
                return Err(error.with_hint("return that value in a column of its own"));
            }
        }
        Ok(columns)
    }

    fn column(&mut self, is_return: bool) -> Parsed<(String, Expr)> {
        let mark = self.parser.mark();
        let first = self.parser.peek().kind.clone();
        let expr = self.resolver.expression(&mut self.parser, None)?;
        if self.resolver.kind_of(&expr) == Kind::Test {
            let error = self.error_since(mark, "a pattern as a column is not supported");
            return Err(error.with_hint("write EXISTS { (a)-->() }, or [(a)-->(b) | b] for a list"));
        }
        let written = self.parser.text_since(mark);
        let is_variable = matches!(expr, Expr::Slot(_)) && self.parser.mark() == mark + 1;
        let name = match first {
            _ if self.parser.accept("AS") => self.parser.name("a column name")?,
            _ if is_return => written.to_owned(),
            TokenKind::Word(name) | TokenKind::Name(name) if is_variable => name,
            _ => {
                return Err(self
                    .error_since(mark, "an expression in WITH needs a name")
                    .with_hint("add AS and a name"));
            }
        };
        Ok((name, expr))
    }

    fn order(&mut self, columns: &[(String, Expr)], distinct: bool) -> Parsed<Vec<(Expr, bool)>> {
        let mut order = Vec::new();
        if !self.parser.accept("ORDER BY") {
            return Ok(order);
        }
        let is_grouped = !self.resolver.aggregates.is_empty();
        let variables = self.resolver.variables.clone();
        for (index, (name, expr)) in columns.iter().enumerate() {
            let alias = if matches!(expr, Expr::Slot(_)) { expr.clone() } else { Expr::Column(index) };
            self.resolver.variables.insert(name.clone(), alias);
        }
        while order.is_empty() || self.parser.accept(",") {
            let mark = self.parser.mark();
            let clause = (!is_grouped).then_some("ORDER BY unless the columns have one");
            let mut expr = self.resolver.expression(&mut self.parser, clause)?;
            if (is_grouped || distinct) && !refer_to_columns(&mut expr, columns) {
                let message = "after DISTINCT or an aggregate, ORDER BY can use only returned values";
                return Err(self.error_since(mark, message));
            }
            let direction =
                ["DESC", "DESCENDING", "ASC", "ASCENDING"].into_iter().find(|word| self.parser.accept(word));
            order.push((expr, direction.is_some_and(|word| word.starts_with('D'))));
        }
        self.resolver.variables = variables;
        Ok(order)
    }

    fn count(&mut self, clause: &'static str) -> Parsed<Option<u64>> {
        if !self.parser.accept(clause) {
            return Ok(None);
        }
        let mark = self.parser.mark();
        let expr = self.resolver.expression(&mut self.parser, Some(clause))?;
        if expr.any(&|part| matches!(part, Expr::Slot(_) | Expr::Loop(..))) {
            return Err(self.error_since(mark, format!("a variable is not supported in {clause}")));
        }
        match Scope::default().evaluate(&expr).map_err(|error| self.error_since(mark, error.to_string()))? {
            Value::Integer(count @ 0..) => Ok(Some(count as u64)),
            _ => Err(self.error_since(mark, format!("{clause} needs an integer of at least 0"))),
        }
    }
}

/// Replaces the parts of `expr` that are grouping columns by references to them. Returns false if a variable remains.
/// Next to an aggregate, Cypher accepts only the columns that are a variable or one of its properties.
fn refer_to_columns(expr: &mut Expr, columns: &[(String, Expr)]) -> bool {
    fn replace(expr: &mut Expr, columns: &[(String, Expr)], only_simple: bool) -> bool {
        let is_eligible =
            !expr.has_aggregate() && (!only_simple || matches!(expr, Expr::Slot(_) | Expr::Property(..)));
        match columns.iter().position(|(_, column)| is_eligible && column.is_same(expr)) {
            Some(index) => {
                *expr = Expr::Column(index);
                true
            }
            None if matches!(expr, Expr::Slot(_)) => false,
            None => expr.children_mut().into_iter().all(|child| replace(child, columns, only_simple)),
        }
    }
    let only_simple = expr.has_aggregate();
    replace(expr, columns, only_simple)
}

/// Replaces the parts of `expr` that `WITH` has computed by the slots that hold them.
fn refer_to_slots(expr: &mut Expr, columns: &[(String, Expr)], slots: &[usize]) {
    match columns.iter().position(|(_, column)| column.is_same(expr)) {
        Some(index) => *expr = Expr::Slot(slots[index]),
        None => expr.children_mut().into_iter().for_each(|child| refer_to_slots(child, columns, slots)),
    }
}

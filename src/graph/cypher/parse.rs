//! Parses the clauses of a query: one optional `MATCH` with `WHERE`, and `RETURN` with `ORDER BY`, `SKIP` and `LIMIT`.
//!
//! Every other clause of Cypher is refused by name.

use super::expression::{HOPS_MAX, Resolver, VariableKind, labels, optional_name, properties};
use super::syntax::{Binary, Expr, Statement, edge_slot, vertex_slot};
use super::value::Value;
use nodenomad_query::{Dialect, Parameters, Parser, SyntaxError, TokenKind};

/// The maximum number of columns in a result.
pub const COLUMNS_MAX: usize = 256;

const READ_ONLY: &str = "queries only read; write with nomad graph vertex, edge or import";
const ONE_CHAIN: &str = "write one chain, in which a variable can appear again: (a)-->(b)-->(c)-->(a)";
const UNSUPPORTED: [(&str, &str); 14] = [
    ("OPTIONAL MATCH", "run a second query with WHERE NOT (a)-->() for the vertices without a match"),
    ("WITH", "run two queries, and pass the first result to the second as a parameter"),
    ("UNION", "run each query separately"),
    ("UNWIND", "use WHERE a.name IN $names"),
    ("CALL", "nomad graph stats lists the labels and edge types"),
    ("USE", "select the graph with --graph"),
    ("LOAD CSV", READ_ONLY),
    ("CREATE", READ_ONLY),
    ("MERGE", READ_ONLY),
    ("SET", READ_ONLY),
    ("REMOVE", READ_ONLY),
    ("DELETE", READ_ONLY),
    ("DETACH DELETE", READ_ONLY),
    ("FOREACH", READ_ONLY),
];

struct Clauses<'t> {
    parser: Parser<'t>,
    resolver: Resolver,
}

pub(super) fn parse(text: &str, parameters: &Parameters) -> Result<Statement, SyntaxError> {
    let parser = Parser::new(text, Dialect::Cypher).map_err(|error| match text.get(error.span.start..) {
        Some(rest) if rest.starts_with("0x") || rest.starts_with("0o") => {
            SyntaxError::new(text, error.span, "a hexadecimal or octal number is not supported")
        }
        _ => error,
    });
    let parser = parser?.with_parameters(parameters);
    let mut clauses = Clauses { parser, resolver: Resolver::default() };
    let has_match = clauses.parser.accept("MATCH");
    if has_match {
        clauses.pattern()?;
        clauses.filter()?;
    }
    if !clauses.parser.accept("RETURN") {
        return Err(clauses.unexpected(if has_match { "RETURN" } else { "MATCH or RETURN" }));
    }
    clauses.columns()?;
    clauses.order()?;
    clauses.resolver.statement.skip = clauses.count("SKIP")?.unwrap_or(0);
    clauses.resolver.statement.limit = clauses.count("LIMIT")?;
    clauses.parser.accept(";");
    match clauses.parser.is_at_end() {
        true => Ok(clauses.resolver.statement),
        false => Err(clauses.unexpected("the end of the query")),
    }
}

impl Clauses<'_> {
    fn unexpected(&self, expected: &str) -> SyntaxError {
        match UNSUPPORTED.iter().find(|(clause, _)| self.parser.is_at(clause)) {
            Some((clause, hint)) => self.parser.unsupported(clause).with_hint(*hint),
            None if self.parser.is_at("MATCH") => {
                self.parser.unsupported("a second MATCH").with_hint(ONE_CHAIN)
            }
            None => self.parser.expected(expected),
        }
    }

    fn error_since(&self, mark: usize, message: impl Into<String>) -> SyntaxError {
        self.parser.error_at(self.parser.span_since(mark), message)
    }

    fn pattern(&mut self) -> Result<(), SyntaxError> {
        let mark = self.parser.mark();
        let is_named = self.parser.peek_at(1).kind == TokenKind::Symbol("=");
        let path = is_named.then(|| self.parser.name("a variable")).transpose()?;
        if is_named {
            self.parser.advance();
        }
        if self.parser.is_at("allShortestPaths") {
            return Err(self
                .parser
                .unsupported("allShortestPaths")
                .with_hint("shortestPath returns one of them"));
        }
        let is_shortest = self.parser.accept("shortestPath (");
        self.vertex()?;
        while self.parser.is_at("-") || self.parser.is_at("<") {
            self.hop()?;
            self.vertex()?;
        }
        if is_shortest {
            self.parser.expect(")")?;
            if !matches!(&self.resolver.statement.hops[..], [hop] if matches!(hop.length, Some((0 | 1, _)))) {
                let error =
                    self.error_since(mark, "shortestPath needs one hop whose minimum length is 0 or 1");
                return Err(error.with_hint("shortestPath((a)-[*..10]->(b))"));
            }
        }
        if self.parser.is_at(",") {
            return Err(self.parser.unsupported("a second chain").with_hint(ONE_CHAIN));
        }
        self.resolver.statement.is_shortest = is_shortest;
        self.declare(path, self.resolver.statement.path_slot(), VariableKind::Path, mark)
    }

    fn declare(
        &mut self,
        name: Option<String>,
        slot: usize,
        kind: VariableKind,
        mark: usize,
    ) -> Result<(), SyntaxError> {
        let Some(name) = name else { return Ok(()) };
        match (self.resolver.variables.get(&name), kind) {
            (None, _) => _ = self.resolver.variables.insert(name, (slot, kind)),
            (Some(&(first, VariableKind::Vertex)), VariableKind::Vertex) => {
                let same = Expr::binary(Binary::Equal, Expr::Slot(first), Expr::Slot(slot));
                self.resolver.statement.conditions.push(same);
            }
            _ => return Err(self.error_since(mark, format!("the variable `{name}` is already defined"))),
        }
        Ok(())
    }

    fn vertex(&mut self) -> Result<(), SyntaxError> {
        let (mark, slot) = (self.parser.mark(), vertex_slot(self.resolver.statement.hops.len()));
        self.parser.expect("(")?;
        let name = optional_name(&mut self.parser);
        let labels = labels(&mut self.parser, "a label")?;
        let mut shown = format!("({}", name.as_deref().unwrap_or_default());
        let resolver = &mut self.resolver;
        let wanted = properties(&mut self.parser, |parser| resolver.expression(parser, Some("a pattern")))?;
        self.parser.expect(")")?;
        let vertex = || Box::new(Expr::Slot(slot));
        let statement = &mut self.resolver.statement;
        if !labels.is_empty() {
            shown += &format!(":{}", labels.join("|"));
            statement.conditions.push(Expr::HasLabel(vertex(), labels));
        }
        let equal = |(name, value)| Expr::binary(Binary::Equal, Expr::Property(vertex(), name), value);
        statement.conditions.extend(wanted.into_iter().map(equal));
        statement.vertices.push(shown + ")");
        self.declare(name, slot, VariableKind::Vertex, mark)
    }

    fn hop(&mut self) -> Result<(), SyntaxError> {
        let (mark, index) = (self.parser.mark(), self.resolver.statement.hops.len());
        if index == HOPS_MAX {
            return Err(self.parser.error(format!("a chain has at most {HOPS_MAX} hops")));
        }
        let (hop, name) = self.resolver.hop(&mut self.parser)?;
        let kind = if hop.length.is_some() { VariableKind::Edges } else { VariableKind::Edge };
        self.resolver.statement.hops.push(hop);
        self.declare(name, edge_slot(index), kind, mark)
    }

    fn filter(&mut self) -> Result<(), SyntaxError> {
        let mark = self.parser.mark();
        if self.parser.accept("WHERE") {
            self.resolver.is_in_where = true;
            let condition = self.resolver.expression(&mut self.parser, Some("WHERE"))?;
            self.resolver.is_in_where = false;
            let conditions = condition.into_conjuncts();
            if conditions.iter().any(|condition| self.resolver.kind_of(condition).is_some()) {
                return Err(self.error_since(mark, "a variable alone is not a condition"));
            }
            self.resolver.statement.conditions.extend(conditions);
        }
        let statement = &self.resolver.statement;
        let uses_path = |test: &Expr| test.uses_slot(statement.path_slot()) || test.uses_slot(edge_slot(0));
        if statement.is_shortest && statement.conditions.iter().any(uses_path) {
            let error = self.error_since(mark, "a condition on a shortest path is not supported");
            return Err(
                error.with_hint("restrict the edges in the pattern, as in -[:road*..5 {open: true}]-")
            );
        }
        Ok(())
    }

    fn columns(&mut self) -> Result<(), SyntaxError> {
        self.resolver.statement.distinct = self.parser.accept("DISTINCT");
        let (start, mut columns) = (self.parser.mark(), Vec::<(String, Expr)>::new());
        if self.parser.accept("*") {
            columns.extend(
                self.resolver.variables.iter().map(|(name, (slot, _))| (name.clone(), Expr::Slot(*slot))),
            );
            if columns.is_empty() {
                return Err(self.error_since(start, "RETURN * needs a variable"));
            }
        }
        while columns.is_empty() || self.parser.accept(",") {
            let mark = self.parser.mark();
            let expr = self.resolver.expression(&mut self.parser, None)?;
            let written = self.parser.text_since(mark).to_owned();
            let name = if self.parser.accept("AS") { self.parser.name("a column name")? } else { written };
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
        self.resolver.statement.columns = columns;
        Ok(())
    }

    fn order(&mut self) -> Result<(), SyntaxError> {
        if !self.parser.accept("ORDER BY") {
            return Ok(());
        }
        let columns = self.resolver.statement.columns.clone();
        let is_grouped = !self.resolver.statement.aggregates.is_empty();
        for (index, (name, expr)) in columns.iter().enumerate() {
            let alias = if matches!(expr, Expr::Slot(_)) { expr.clone() } else { Expr::Column(index) };
            self.resolver.aliases.insert(name.clone(), alias);
        }
        while self.resolver.statement.order.is_empty() || self.parser.accept(",") {
            let mark = self.parser.mark();
            let clause = (!is_grouped).then_some("ORDER BY unless RETURN has one");
            let mut expr = self.resolver.expression(&mut self.parser, clause)?;
            if (is_grouped || self.resolver.statement.distinct) && !refer_to_columns(&mut expr, &columns) {
                return Err(self.error_since(
                    mark,
                    "after DISTINCT or an aggregate, ORDER BY can use only returned values",
                ));
            }
            let direction =
                ["DESC", "DESCENDING", "ASC", "ASCENDING"].into_iter().find(|word| self.parser.accept(word));
            self.resolver.statement.order.push((expr, direction.is_some_and(|word| word.starts_with('D'))));
        }
        Ok(())
    }

    fn count(&mut self, clause: &'static str) -> Result<Option<u64>, SyntaxError> {
        if !self.parser.accept(clause) {
            return Ok(None);
        }
        let mark = self.parser.mark();
        match self.resolver.constant(&mut self.parser, clause)? {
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

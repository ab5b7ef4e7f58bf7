//! The state of the parser: the variables in scope, their slots, and the pattern that is being built.

use std::collections::BTreeMap;

use super::syntax::{Aggregate, Expr, Pattern, Subquery, SubqueryKind};
use super::warnings::Expectation;
use nodenomad_query::{Parser, SyntaxError};

/// The maximum number of vertices, hops, paths, subqueries and other variables in a query.
pub const VARIABLES_MAX: usize = 512;

pub(super) type Parsed<T = Expr> = Result<T, SyntaxError>;

/// What the text of a query implies about the value in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Vertex,
    Edge,
    /// The edges of a variable-length hop.
    Edges,
    Path,
    /// Whether a pattern has a match. Cypher allows such a pattern only as a condition.
    Test,
    /// A scalar, a list or a map.
    Plain,
    Unknown,
}

pub(super) struct Slot {
    pub kind: Kind,
    pub is_nullable: bool,
    /// The labels or types that a vertex or an edge was declared with.
    pub owners: Vec<String>,
}

#[derive(Default)]
pub(super) struct Resolver {
    pub slots: Vec<Slot>,
    /// Each variable is a slot, or in `ORDER BY` also a column.
    pub variables: BTreeMap<String, Expr>,
    /// The variables of the enclosing loops, and how many of those loops are outside of the current subquery.
    pub locals: Vec<String>,
    pub outer_locals: usize,
    /// The current pattern, which also collects the subqueries of the current clause, and its first slot.
    pub pattern: Pattern,
    pub first_slot: usize,
    /// The aggregates of the current projection.
    pub aggregates: Vec<Aggregate>,
    /// The expressions to which the slots in a tree of the shared grammar refer.
    pub operands: Vec<Expr>,
    /// Whether `|` ends the current expression, as it does in the condition of a comprehension.
    pub ends_at_bar: bool,
    /// The total size of the regular expressions.
    pub regex_size: usize,
    pub expectations: Vec<Expectation>,
}

pub(super) fn error_since(parser: &Parser<'_>, mark: usize, message: impl Into<String>) -> SyntaxError {
    parser.error_at(parser.span_since(mark), message)
}

impl Resolver {
    pub fn new_slot(&mut self, parser: &Parser<'_>, kind: Kind, owners: &[String]) -> Parsed<usize> {
        if self.slots.len() == VARIABLES_MAX {
            return Err(
                parser.error(format!("a query has at most {VARIABLES_MAX} vertices, hops and variables"))
            );
        }
        let is_nullable = matches!(kind, Kind::Plain | Kind::Unknown);
        self.slots.push(Slot { kind, is_nullable, owners: owners.to_vec() });
        Ok(self.slots.len() - 1)
    }

    pub fn kind_of(&self, expr: &Expr) -> Kind {
        match expr {
            Expr::Slot(slot) => self.slots[*slot].kind,
            Expr::Literal(value) if !value.is_null() => Kind::Plain,
            Expr::List(_) | Expr::Map(_) => Kind::Plain,
            _ => Kind::Unknown,
        }
    }

    /// Returns what a name refers to, if it is defined.
    pub fn find(&self, parser: &Parser<'_>, name: &str) -> Parsed<Option<Expr>> {
        match self.locals.iter().rposition(|local| local == name) {
            Some(position) if position < self.outer_locals => Err(parser
                .unsupported(&format!("a pattern that uses the list variable `{name}`"))
                .with_hint("UNWIND the list first")),
            Some(position) => Ok(Some(Expr::Local(self.locals.len() - 1 - position))),
            None => Ok(self.variables.get(name).cloned()),
        }
    }

    /// Defines a variable that must be new. Its declaration starts at `mark`.
    pub fn declare(&mut self, parser: &Parser<'_>, mark: usize, name: String, slot: usize) -> Parsed<()> {
        if self.variables.contains_key(&name) || self.locals.contains(&name) {
            return Err(error_since(parser, mark, format!("the variable `{name}` is already defined")));
        }
        self.variables.insert(name, Expr::Slot(slot));
        Ok(())
    }

    /// Parses a subquery with `body`, adds it to the current pattern, and returns its result.
    pub fn subquery(
        &mut self,
        parser: &mut Parser<'_>,
        result: Kind,
        body: &mut dyn FnMut(&mut Resolver, &mut Parser<'_>) -> Parsed<SubqueryKind>,
    ) -> Parsed {
        let mark = parser.mark();
        let slot = self.new_slot(parser, result, &[])?;
        let variables = self.variables.clone();
        let outer = std::mem::take(&mut self.pattern);
        let first_slot = std::mem::replace(&mut self.first_slot, slot);
        let outer_locals = std::mem::replace(&mut self.outer_locals, self.locals.len());
        let kind = body(self, parser)?;
        let subquery = Subquery { kind, slot, pattern: std::mem::replace(&mut self.pattern, outer) };
        self.first_slot = first_slot;
        self.outer_locals = outer_locals;
        match subquery.kind {
            SubqueryKind::Optional => self.slots[slot..].iter_mut().for_each(|own| own.is_nullable = true),
            _ => self.variables = variables,
        }
        let is_late = |part: &Expr| matches!(part, Expr::Column(_) | Expr::Aggregate(_));
        if subquery.expressions().into_iter().any(|expr| expr.any(&is_late)) {
            let error =
                error_since(parser, mark, "a pattern that uses a computed column is not supported here");
            return Err(error.with_hint("compute the column in an earlier WITH"));
        }
        self.pattern.subqueries.push(subquery);
        Ok(Expr::Slot(slot))
    }
}

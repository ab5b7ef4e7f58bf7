//! The syntax tree of a query. The parser has already resolved variables to slots and substituted parameters.
//!
//! A match has one slot for each vertex, hop, path, subquery and other variable of the whole query. A variable that
//! `WITH` passes on keeps its slot, and no slot is used twice.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::functions::{Function, SqlFunction};
use super::value::Value;
use super::warnings::Expectation;
use crate::element::Direction;
use nodenomad_query::AggregateKind;
use nodenomad_query::pattern::Pattern as Regex;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Expr {
    Literal(Value),
    Slot(usize),
    /// The variable of an enclosing loop, counted from the innermost.
    Local(usize),
    /// The result of an aggregate, by its index in [`Projection::aggregates`].
    Aggregate(usize),
    /// A column of the projection, for `ORDER BY` and next to aggregates.
    Column(usize),
    List(Vec<Expr>),
    Map(Vec<(String, Expr)>),
    Property(Box<Expr>, String),
    HasLabel(Box<Expr>, Vec<String>),
    /// `=~` with a constant pattern.
    Matches(Box<Expr>, Arc<Regex>),
    Unary(Unary, Box<Expr>),
    Binary(Binary, Box<Expr>, Box<Expr>),
    Call(Function, Vec<Expr>),
    Sql(SqlFunction, Vec<Expr>),
    /// The operand if there is one, each `WHEN` with its `THEN`, and the `ELSE`.
    Case(Vec<Expr>),
    /// The list, and then the parts that [`Loop`] names.
    Loop(Loop, Vec<Expr>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loop {
    /// A condition and a result for each item.
    Comprehension,
    /// The first value of the accumulator, and its next value for each item.
    Reduce,
    /// A condition for each item, as for the other quantifiers.
    All,
    Any,
    None,
    Single,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unary {
    Not,
    Negate,
    IsNull,
    /// True for a vertex and null for null. Any other value is an error.
    IsVertex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binary {
    Or,
    Xor,
    And,
    Equal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    In,
    StartsWith,
    EndsWith,
    Contains,
    Matches,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
    Index,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Aggregate {
    pub kind: AggregateKind,
    pub distinct: bool,
    /// `count(*)` counts a constant.
    pub argument: Expr,
}

/// The edges between two vertices of a pattern.
#[derive(Clone, Debug, Default)]
pub(super) struct Hop {
    /// The slots of the left vertex, of the edge or the list of edges, and of the right vertex.
    pub left: usize,
    pub edges: usize,
    pub right: usize,
    /// The direction from left to right.
    pub direction: Direction,
    /// The allowed types, or all types if empty.
    pub types: Vec<String>,
    /// The constants that each edge must have.
    pub properties: Vec<(String, Value)>,
    /// The minimum and maximum number of edges of a variable-length hop.
    pub length: Option<(u32, u32)>,
    pub is_shortest: bool,
}

/// A path variable, with the slots of its first vertex and of its hops.
#[derive(Clone, Debug)]
pub(super) struct NamedPath {
    pub slot: usize,
    pub start: usize,
    pub edges: Vec<usize>,
}

/// The chains of one `MATCH`, which share no edge, and its conditions.
#[derive(Clone, Debug, Default)]
pub(super) struct Pattern {
    /// The slot of each vertex, with its text for plans and errors.
    pub vertices: Vec<(usize, String)>,
    pub hops: Vec<Hop>,
    pub paths: Vec<NamedPath>,
    /// What a match must satisfy: the labels and properties in the chains, and each conjunct of `WHERE`.
    pub conditions: Vec<Expr>,
    pub subqueries: Vec<Subquery>,
}

/// A pattern that is matched for each row of the query around it.
#[derive(Clone, Debug)]
pub(super) struct Subquery {
    pub kind: SubqueryKind,
    /// The slot for the result. The subquery's own variables have higher slots, and those around it lower ones.
    pub slot: usize,
    pub pattern: Pattern,
}

#[derive(Clone, Debug)]
pub(super) enum SubqueryKind {
    /// `OPTIONAL MATCH`, which has no result but binds its variables.
    Optional,
    Exists,
    Count,
    /// A pattern comprehension.
    Collect(Expr),
}

/// `WITH` or `RETURN`.
#[derive(Clone, Debug, Default)]
pub(super) struct Projection {
    pub distinct: bool,
    pub columns: Vec<(String, Expr)>,
    /// The slot that receives each column of `WITH`. `RETURN` has `None`.
    pub slots: Option<Vec<usize>>,
    pub aggregates: Vec<Aggregate>,
    /// The sort keys, each with whether it descends.
    pub order: Vec<(Expr, bool)>,
    pub skip: u64,
    pub limit: Option<u64>,
}

#[derive(Clone, Debug)]
pub(super) enum Clause {
    /// A pattern without vertices runs only its subqueries and conditions.
    Match(Pattern),
    Unwind {
        list: Expr,
        slot: usize,
        name: String,
    },
    Project(Arc<Projection>),
}

#[derive(Clone, Debug)]
pub(super) struct Statement {
    pub is_explain: bool,
    /// The last clause is `RETURN`.
    pub clauses: Vec<Clause>,
    pub slots: usize,
    pub expectations: Vec<Expectation>,
}

impl Pattern {
    /// The expressions of the pattern and of its subqueries.
    pub fn expressions(&self) -> Vec<&Expr> {
        self.conditions.iter().chain(self.subqueries.iter().flat_map(Subquery::expressions)).collect()
    }
}

impl Subquery {
    pub fn expressions(&self) -> Vec<&Expr> {
        let mut all = self.pattern.expressions();
        if let SubqueryKind::Collect(item) = &self.kind {
            all.push(item);
        }
        all
    }

    /// The slots of the query around it that the subquery reads. Each such vertex has an [`Unary::IsVertex`] condition.
    pub fn imports(&self) -> BTreeSet<usize> {
        self.expressions().into_iter().flat_map(Expr::slots).filter(|slot| *slot < self.slot).collect()
    }
}

impl Projection {
    pub fn expressions(&self) -> impl Iterator<Item = &Expr> {
        let columns = self.columns.iter().map(|(_, expr)| expr);
        let arguments = self.aggregates.iter().map(|of| &of.argument);
        columns.chain(arguments).chain(self.order.iter().map(|(expr, _)| expr))
    }

    /// Whether a row can be passed on before the last match is known.
    pub fn streams(&self) -> bool {
        self.aggregates.is_empty() && self.order.is_empty()
    }

    /// Whether it has aggregates but no grouping key, and so yields one row even if nothing matches.
    pub fn is_one_group(&self) -> bool {
        !self.aggregates.is_empty() && self.columns.iter().all(|(_, expr)| expr.has_aggregate())
    }

    /// Whether the result is the same however often each match occurs.
    pub fn ignores_repeats(&self) -> bool {
        let ignores =
            |of: &Aggregate| of.distinct || matches!(of.kind, AggregateKind::Min | AggregateKind::Max);
        if self.aggregates.is_empty() { self.distinct } else { self.aggregates.iter().all(ignores) }
    }
}

impl Clause {
    pub fn expressions(&self) -> Vec<&Expr> {
        match self {
            Clause::Match(pattern) => pattern.expressions(),
            Clause::Unwind { list, .. } => vec![list],
            Clause::Project(projection) => projection.expressions().collect(),
        }
    }

    pub fn projection(&self) -> Option<&Projection> {
        if let Clause::Project(projection) = self { Some(projection) } else { None }
    }
}

impl Expr {
    pub const TRUE: Expr = Expr::Literal(Value::Bool(true));

    pub fn unary(operator: Unary, operand: Expr) -> Expr {
        Expr::Unary(operator, Box::new(operand))
    }

    pub fn binary(operator: Binary, left: Expr, right: Expr) -> Expr {
        Expr::Binary(operator, Box::new(left), Box::new(right))
    }

    pub fn property(self, name: &str) -> Expr {
        Expr::Property(Box::new(self), name.to_owned())
    }

    pub fn children(&self) -> Vec<&Expr> {
        use Expr::*;
        match self {
            Literal(_) | Slot(_) | Local(_) | Aggregate(_) | Column(_) => Vec::new(),
            List(all) | Call(_, all) | Sql(_, all) | Case(all) | Loop(_, all) => all.iter().collect(),
            Map(members) => members.iter().map(|(_, member)| member).collect(),
            Property(of, _) | HasLabel(of, _) | Matches(of, _) | Unary(_, of) => vec![of],
            Binary(_, left, right) => vec![left, right],
        }
    }

    pub fn children_mut(&mut self) -> Vec<&mut Expr> {
        use Expr::*;
        match self {
            Literal(_) | Slot(_) | Local(_) | Aggregate(_) | Column(_) => Vec::new(),
            List(all) | Call(_, all) | Sql(_, all) | Case(all) | Loop(_, all) => all.iter_mut().collect(),
            Map(members) => members.iter_mut().map(|(_, member)| member).collect(),
            Property(of, _) | HasLabel(of, _) | Matches(of, _) | Unary(_, of) => vec![of],
            Binary(_, left, right) => vec![left, right],
        }
    }

    /// The slots that the expression reads.
    pub fn slots(&self) -> BTreeSet<usize> {
        match self {
            Expr::Slot(slot) => BTreeSet::from([*slot]),
            _ => self.children().into_iter().flat_map(Expr::slots).collect(),
        }
    }

    /// The slot and the name, if the expression is a property of a variable. `id(a)` is the property `id`.
    pub fn as_property(&self) -> Option<(usize, &str)> {
        let (of, name) = match self {
            Expr::Property(of, name) => (&**of, name.as_str()),
            Expr::Call(Function::Id, of) => (&of[0], "id"),
            _ => return None,
        };
        if let Expr::Slot(slot) = of { Some((*slot, name)) } else { None }
    }

    /// Whether the expression or any part of it passes the test.
    pub fn any(&self, test: &impl Fn(&Expr) -> bool) -> bool {
        test(self) || self.children().into_iter().any(|child| child.any(test))
    }

    pub fn has_aggregate(&self) -> bool {
        self.any(&|part| matches!(part, Expr::Aggregate(_)))
    }

    /// Whether the expressions are equal and have constants of the same types, as `a / 2` and `a / 2.0` do not.
    pub fn is_same(&self, other: &Expr) -> bool {
        match (self, other) {
            (Expr::Literal(a), Expr::Literal(b)) => a == b && a.type_name() == b.type_name(),
            _ => {
                self == other && self.children().into_iter().zip(other.children()).all(|(a, b)| a.is_same(b))
            }
        }
    }

    /// Splits a condition at its `AND`s.
    pub fn into_conjuncts(self) -> Vec<Expr> {
        match self {
            Expr::Binary(Binary::And, left, right) => {
                [left.into_conjuncts(), right.into_conjuncts()].concat()
            }
            other => vec![other],
        }
    }

    pub fn depth(&self) -> usize {
        1 + self.children().into_iter().map(Expr::depth).max().unwrap_or(0)
    }
}

//! The syntax tree of a query. The parser has already resolved variables to slots and substituted parameters.
//!
//! A match has one slot per value. Vertex `n` of the chain is in slot `2n`, and the edge or edges of hop `n` are in
//! slot `2n + 1`. The slots after the chain hold the path and the results of pattern predicates.

use super::value::Value;
use crate::element::Direction;
use nodenomad_query::AggregateKind;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Expr {
    Literal(Value),
    Slot(usize),
    /// The result of an aggregate, by its index in [`Statement::aggregates`].
    Aggregate(usize),
    /// A column of the result, for `ORDER BY`.
    Column(usize),
    List(Vec<Expr>),
    Map(Vec<(String, Expr)>),
    Property(Box<Expr>, String),
    HasLabel(Box<Expr>, Vec<String>),
    Unary(Unary, Box<Expr>),
    Binary(Binary, Box<Expr>, Box<Expr>),
    Call(Function, Vec<Expr>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unary {
    Not,
    Negate,
    IsNull,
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
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Function {
    Abs,
    Coalesce,
    Id,
    Labels,
    Length,
    Nodes,
    Properties,
    Relationships,
    Size,
    ToFloat,
    ToInteger,
    ToLower,
    ToString,
    ToUpper,
    Type,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Aggregate {
    pub kind: AggregateKind,
    pub distinct: bool,
    /// `count(*)` counts a constant.
    pub argument: Expr,
}

/// The edges between two consecutive vertices of the chain.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Hop {
    /// The direction from left to right.
    pub direction: Direction,
    /// The allowed types, or all types if empty.
    pub types: Vec<String>,
    /// The values that each edge must have.
    pub properties: Vec<(String, Value)>,
    /// The minimum and maximum number of edges of a variable-length hop.
    pub length: Option<(u32, u32)>,
}

/// A pattern predicate: whether the vertex in slot `from` has such an edge, to the vertex in slot `to` if there is one.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Probe {
    pub from: usize,
    pub hop: Hop,
    pub to: Option<usize>,
    /// The slot for the answer.
    pub result: usize,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Statement {
    /// The vertices of the chain as written, for plans and errors. Empty without `MATCH`.
    pub vertices: Vec<String>,
    pub hops: Vec<Hop>,
    pub is_shortest: bool,
    /// What a match must satisfy: the labels and properties in the pattern, and each conjunct of `WHERE`.
    pub conditions: Vec<Expr>,
    pub probes: Vec<Probe>,
    pub distinct: bool,
    pub columns: Vec<(String, Expr)>,
    pub aggregates: Vec<Aggregate>,
    /// The sort keys, each with whether it descends.
    pub order: Vec<(Expr, bool)>,
    pub skip: u64,
    pub limit: Option<u64>,
}

pub(super) fn vertex_slot(position: usize) -> usize {
    2 * position
}

pub(super) fn edge_slot(hop: usize) -> usize {
    2 * hop + 1
}

pub(super) const FUNCTIONS: [(&str, Function); 15] = [
    ("abs", Function::Abs),
    ("coalesce", Function::Coalesce),
    ("id", Function::Id),
    ("labels", Function::Labels),
    ("length", Function::Length),
    ("nodes", Function::Nodes),
    ("properties", Function::Properties),
    ("relationships", Function::Relationships),
    ("size", Function::Size),
    ("toFloat", Function::ToFloat),
    ("toInteger", Function::ToInteger),
    ("toLower", Function::ToLower),
    ("toString", Function::ToString),
    ("toUpper", Function::ToUpper),
    ("type", Function::Type),
];

impl Function {
    pub fn name(self) -> &'static str {
        FUNCTIONS.iter().find(|(_, function)| *function == self).expect("every function is listed").0
    }
}

impl Statement {
    pub fn path_slot(&self) -> usize {
        vertex_slot(self.hops.len()) + 1
    }

    pub fn slots(&self) -> usize {
        self.path_slot() + 1 + self.probes.len()
    }
}

impl Expr {
    pub fn binary(operator: Binary, left: Expr, right: Expr) -> Expr {
        Expr::Binary(operator, Box::new(left), Box::new(right))
    }

    pub fn children(&self) -> Vec<&Expr> {
        match self {
            Expr::Literal(_) | Expr::Slot(_) | Expr::Aggregate(_) | Expr::Column(_) => Vec::new(),
            Expr::List(items) | Expr::Call(_, items) => items.iter().collect(),
            Expr::Map(members) => members.iter().map(|(_, member)| member).collect(),
            Expr::Property(of, _) | Expr::HasLabel(of, _) | Expr::Unary(_, of) => vec![of],
            Expr::Binary(_, left, right) => vec![left, right],
        }
    }

    pub fn children_mut(&mut self) -> Vec<&mut Expr> {
        match self {
            Expr::Literal(_) | Expr::Slot(_) | Expr::Aggregate(_) | Expr::Column(_) => Vec::new(),
            Expr::List(items) | Expr::Call(_, items) => items.iter_mut().collect(),
            Expr::Map(members) => members.iter_mut().map(|(_, member)| member).collect(),
            Expr::Property(of, _) | Expr::HasLabel(of, _) | Expr::Unary(_, of) => vec![of],
            Expr::Binary(_, left, right) => vec![left, right],
        }
    }

    /// Whether the expression or any part of it passes the test.
    pub fn any(&self, test: &impl Fn(&Expr) -> bool) -> bool {
        test(self) || self.children().into_iter().any(|child| child.any(test))
    }

    pub fn uses_slot(&self, slot: usize) -> bool {
        self.any(&|part| *part == Expr::Slot(slot))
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

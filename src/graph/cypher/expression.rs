//! Parses expressions with the grammar that Cypher shares with SQL, and resolves their variables.
//!
//! `Resolver` extends the grammar with the operands that only graphs have: variables, label tests, pattern predicates
//! and functions. The shared syntax tree refers to each such operand by a number, and `Resolver::lower` converts the
//! whole tree.

use std::collections::BTreeMap;

use super::evaluate::Scope;
use super::syntax::{Aggregate, Binary, Expr, FUNCTIONS, Function, Hop, Probe, Statement, Unary};
use super::value::Value;
use crate::element::{Direction, validate_name};
use nodenomad_query as shared;
use nodenomad_query::{
    AggregateKind, BinaryOp, Extension, NESTING_MAX, Parser, SyntaxError, TokenKind, UnaryOp,
};

/// The maximum number of hops in a chain, and of pattern predicates in a query.
pub const HOPS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VariableKind {
    Vertex,
    Edge,
    /// The edges of a variable-length hop.
    Edges,
    Path,
}

/// The statement so far, and the names that its expressions can use.
#[derive(Default)]
pub(super) struct Resolver {
    pub statement: Statement,
    /// The slot and the kind of each variable.
    pub variables: BTreeMap<String, (usize, VariableKind)>,
    /// The names of the result's columns, which hide variables in `ORDER BY`.
    pub aliases: BTreeMap<String, Expr>,
    pub is_in_where: bool,
    operands: Vec<Expr>,
}

impl Resolver {
    /// Parses an expression. `scalar_in` names its clause if that clause does not allow aggregates.
    pub fn expression(
        &mut self,
        parser: &mut Parser<'_>,
        scalar_in: Option<&'static str>,
    ) -> Result<Expr, SyntaxError> {
        let mark = parser.mark();
        let parsed = match scalar_in {
            Some(clause) => parser.scalar_with(clause, self),
            None => parser.expression_with(self),
        };
        let parsed =
            parsed.map_err(|error| match parser.is_at("..") && !parser.text_since(mark).contains("-[") {
                true => parser.unsupported("a list slice"),
                false => error,
            })?;
        let lowered = self.lower(parsed).and_then(|expr| match expr.depth() > NESTING_MAX {
            true => Err(format!("the expression has more than {NESTING_MAX} levels")),
            false => Ok(expr),
        });
        lowered.map_err(|message| parser.error_at(parser.span_since(mark), message))
    }

    /// Parses and evaluates an expression that has no variables.
    pub fn constant(&mut self, parser: &mut Parser<'_>, clause: &'static str) -> Result<Value, SyntaxError> {
        let mark = parser.mark();
        let expr = self.expression(parser, Some(clause))?;
        let value = match expr.any(&|part| matches!(part, Expr::Slot(_) | Expr::Column(_))) {
            true => Err(format!("a variable is not supported in {clause}")),
            false => Scope::default().evaluate(&expr).map_err(|error| error.to_string()),
        };
        value.map_err(|message| parser.error_at(parser.span_since(mark), message))
    }

    /// Parses a hop such as `-[r:knows*1..3]->`, and returns it with its variable.
    pub fn hop(&mut self, parser: &mut Parser<'_>) -> Result<(Hop, Option<String>), SyntaxError> {
        let points_left = parser.accept("<");
        parser.expect("-")?;
        let mut hop =
            Hop { direction: Direction::Both, types: Vec::new(), properties: Vec::new(), length: None };
        let mut variable = None;
        if parser.accept("[") {
            variable = optional_name(parser);
            hop.types = labels(parser, "an edge type")?;
            hop.length = parser.accept("*").then(|| length(parser)).transpose()?;
            hop.properties = properties(parser, |parser| self.constant(parser, "the properties of an edge"))?;
            parser.expect("]")?;
        }
        parser.expect("-")?;
        hop.direction = match (points_left, parser.accept(">")) {
            (true, false) => Direction::In,
            (false, true) => Direction::Out,
            _ => Direction::Both,
        };
        Ok((hop, variable))
    }

    fn variable(&mut self, parser: &mut Parser<'_>, name: &str) -> Result<Expr, SyntaxError> {
        if let TokenKind::Word(member) = &parser.peek_at(2).kind
            && (symbol(parser, 1), symbol(parser, 3)) == (".", "(")
        {
            return Err(parser.unsupported(&format!("the function {name}.{member}")));
        }
        let slot = self.variables.get(name).map(|(slot, _)| Expr::Slot(*slot));
        let expr = self.aliases.get(name).cloned().or(slot);
        let expr = expr.ok_or_else(|| parser.error(format!("the variable `{name}` is not defined")))?;
        parser.advance();
        if parser.is_at("{") {
            return Err(parser
                .unsupported("a map projection")
                .with_hint("write a map, as in {name: a.name}"));
        }
        let labels = labels(parser, "a label")?;
        Ok(if labels.is_empty() { expr } else { Expr::HasLabel(Box::new(expr), labels) })
    }

    fn call(&mut self, parser: &mut Parser<'_>, name: &str) -> Result<Expr, SyntaxError> {
        let Some(&(_, function)) = FUNCTIONS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))
        else {
            let hint = format!("the functions are {}", FUNCTIONS.map(|(name, _)| name).join(", "));
            return Err(parser.unsupported(&format!("the function {name}")).with_hint(hint));
        };
        parser.advance();
        parser.expect("(")?;
        let mark = parser.mark();
        let mut arguments = vec![self.expression(parser, None)?];
        if self.kind_of(&arguments[0]).is_some_and(|kind| !accepts(function, kind)) {
            let message = format!("`{}` cannot be applied to this variable", function.name());
            return Err(parser.error_at(parser.span_since(mark), message));
        }
        while function == Function::Coalesce && parser.accept(",") {
            arguments.push(self.expression(parser, None)?);
        }
        parser.expect(")")?;
        Ok(Expr::Call(function, arguments))
    }

    fn probe(&mut self, parser: &mut Parser<'_>) -> Result<Expr, SyntaxError> {
        const HINT: &str =
            "a pattern in WHERE has one edge and matched vertices, as in NOT (a)-[:knows]->(b)";
        if !self.is_in_where || self.statement.probes.len() == HOPS_MAX {
            return Err(parser.unsupported("a pattern at this position").with_hint(HINT));
        }
        let mark = parser.mark();
        let left = self.probe_end(parser).map_err(|error| error.with_hint(HINT))?;
        let (mut hop, variable) = self.hop(parser)?;
        let right = self.probe_end(parser).map_err(|error| error.with_hint(HINT))?;
        let is_simple = variable.is_none() && hop.length.is_none() && !is_at_hop(parser, 0);
        let (from, to) = match (left, right) {
            (Some(left), right) if is_simple => (left, right),
            (None, Some(right)) if is_simple => {
                hop.direction = hop.direction.reversed();
                (right, None)
            }
            _ => {
                return Err(parser
                    .error_at(parser.span_since(mark), "this pattern is not supported")
                    .with_hint(HINT));
            }
        };
        let result = self.statement.slots();
        self.statement.probes.push(Probe { from, hop, to, result });
        Ok(Expr::Slot(result))
    }

    fn probe_end(&mut self, parser: &mut Parser<'_>) -> Result<Option<usize>, SyntaxError> {
        parser.expect("(")?;
        let mark = parser.mark();
        let slot = optional_name(parser).map(|name| match self.variables.get(&name) {
            Some((slot, VariableKind::Vertex)) => Ok(*slot),
            _ => Err(parser.error_at(parser.span_since(mark), format!("`{name}` is not a matched vertex"))),
        });
        if !parser.accept(")") {
            return Err(parser.unsupported("a label or a property in this pattern"));
        }
        slot.transpose()
    }

    fn lower(&mut self, expr: shared::Expr) -> Result<Expr, String> {
        let unary = |operator, operand| Expr::Unary(operator, Box::new(operand));
        Ok(match expr {
            shared::Expr::Literal(value) => Expr::Literal(value.into()),
            shared::Expr::Slot(operand) => self.operands[operand].clone(),
            shared::Expr::Member(of, name) => match self.lower(*of)? {
                of if matches!(self.kind_of(&of), Some(VariableKind::Edges | VariableKind::Path)) => {
                    return Err(format!("a path or a list of edges has no property `{name}`"));
                }
                of => Expr::Property(Box::new(of), name),
            },
            shared::Expr::List(items) => Expr::List(self.lower_all(items)?),
            shared::Expr::Object(members) => {
                let (names, values): (Vec<_>, Vec<_>) = members.into_iter().unzip();
                Expr::Map(names.into_iter().zip(self.lower_all(values)?).collect())
            }
            shared::Expr::And(terms) => balanced(Binary::And, self.lower_all(terms)?),
            shared::Expr::Or(terms) => balanced(Binary::Or, self.lower_all(terms)?),
            shared::Expr::Unary(operator, operand) => match (operator, self.lower(*operand)?) {
                (UnaryOp::Not, operand) => unary(Unary::Not, operand),
                (UnaryOp::Negate, operand) => unary(Unary::Negate, operand),
                (UnaryOp::IsNull, operand) => unary(Unary::IsNull, operand),
                (UnaryOp::IsNotNull, operand) => unary(Unary::Not, unary(Unary::IsNull, operand)),
            },
            shared::Expr::Binary(op, left, right) => {
                Expr::binary(operator(op)?, self.lower(*left)?, self.lower(*right)?)
            }
            shared::Expr::Aggregate(aggregate) => self.aggregate(*aggregate)?,
            shared::Expr::Call(function, _) => return Err(format!("{} is not supported", function.name())),
            _ => return Err("CASE is not supported".to_owned()),
        })
    }

    fn lower_all(&mut self, items: Vec<shared::Expr>) -> Result<Vec<Expr>, String> {
        items.into_iter().map(|item| self.lower(item)).collect()
    }

    /// The kind of the variable that an expression is, if it is one.
    pub fn kind_of(&self, expr: &Expr) -> Option<VariableKind> {
        self.variables.values().find(|(slot, _)| *expr == Expr::Slot(*slot)).map(|(_, kind)| *kind)
    }

    fn aggregate(&mut self, parsed: shared::Aggregate) -> Result<Expr, String> {
        let argument = match parsed.argument.map(|of| self.lower(of)).transpose()? {
            // A variable is never null, so counting it needs no slot.
            Some(Expr::Slot(_)) if parsed.kind == AggregateKind::Count && !parsed.distinct => None,
            argument => argument,
        };
        let argument = argument.unwrap_or(Expr::Literal(Value::Bool(true)));
        if argument.depth() > NESTING_MAX {
            return Err(format!("the expression has more than {NESTING_MAX} levels"));
        }
        if argument.any(&|part| matches!(part, Expr::Column(_))) {
            return Err("an aggregate of a returned column is not supported".to_owned());
        }
        let aggregate = Aggregate { kind: parsed.kind, distinct: parsed.distinct, argument };
        let all = &mut self.statement.aggregates;
        let known =
            all.iter().position(|known| *known == aggregate && known.argument.is_same(&aggregate.argument));
        Ok(Expr::Aggregate(known.unwrap_or_else(|| {
            all.push(aggregate);
            all.len() - 1
        })))
    }
}

impl Extension for Resolver {
    fn operand(&mut self, parser: &mut Parser<'_>) -> Result<Option<shared::Expr>, SyntaxError> {
        let is =
            |word: &str, keywords: &[&str]| keywords.iter().any(|known| known.eq_ignore_ascii_case(word));
        let (kind, is_call) = (parser.peek().kind.clone(), parser.peek_at(1).kind == TokenKind::Symbol("("));
        let operand = match kind {
            TokenKind::Word(word) if is(&word, &["null", "true", "false"]) => return Ok(None),
            TokenKind::Word(word) if is(&word, &["case", "exists"]) => {
                return Err(parser.unsupported(&word.to_uppercase()));
            }
            TokenKind::Word(word) if is_call => {
                if AggregateKind::ALL.iter().any(|kind| kind.name().eq_ignore_ascii_case(&word)) {
                    return Ok(None);
                }
                self.call(parser, &word)?
            }
            TokenKind::Word(name) | TokenKind::Name(name) => self.variable(parser, &name)?,
            TokenKind::Symbol("(") if is_at_pattern(parser, 0) => self.probe(parser)?,
            TokenKind::Symbol("[") if is_at_comprehension(parser) => {
                return Err(parser.unsupported("a list comprehension"));
            }
            _ => return Ok(None),
        };
        self.operands.push(operand);
        Ok(Some(shared::Expr::Slot(self.operands.len() - 1)))
    }
}

fn accepts(function: Function, kind: VariableKind) -> bool {
    match function {
        Function::Coalesce => true,
        Function::Id | Function::Labels => kind == VariableKind::Vertex,
        Function::Type => kind == VariableKind::Edge,
        Function::Properties => matches!(kind, VariableKind::Vertex | VariableKind::Edge),
        Function::Size => kind == VariableKind::Edges,
        Function::Length | Function::Nodes | Function::Relationships => kind == VariableKind::Path,
        _ => false,
    }
}

fn is_at_comprehension(parser: &Parser<'_>) -> bool {
    match (&parser.peek_at(1).kind, &parser.peek_at(2).kind) {
        (TokenKind::Word(name), TokenKind::Word(next)) if next.eq_ignore_ascii_case("in") => {
            !["null", "true", "false"].iter().any(|constant| constant.eq_ignore_ascii_case(name))
        }
        (TokenKind::Word(_), TokenKind::Symbol("=")) => is_at_pattern(parser, 3),
        _ => is_at_pattern(parser, 1),
    }
}

/// Joins terms in a tree of logarithmic depth.
fn balanced(operator: Binary, mut terms: Vec<Expr>) -> Expr {
    match terms.len() {
        1 => terms.remove(0),
        count => {
            let right = terms.split_off(count / 2);
            Expr::binary(operator, balanced(operator, terms), balanced(operator, right))
        }
    }
}

fn operator(op: BinaryOp) -> Result<Binary, String> {
    Ok(match op {
        BinaryOp::CypherEqual => Binary::Equal,
        BinaryOp::Less => Binary::Less,
        BinaryOp::LessOrEqual => Binary::LessOrEqual,
        BinaryOp::Greater => Binary::Greater,
        BinaryOp::GreaterOrEqual => Binary::GreaterOrEqual,
        BinaryOp::CypherIn => Binary::In,
        BinaryOp::CypherAdd => Binary::Add,
        BinaryOp::Subtract => Binary::Subtract,
        BinaryOp::Multiply => Binary::Multiply,
        BinaryOp::Divide => Binary::Divide,
        BinaryOp::Remainder => Binary::Remainder,
        BinaryOp::StartsWith => Binary::StartsWith,
        BinaryOp::EndsWith => Binary::EndsWith,
        BinaryOp::Contains => Binary::Contains,
        BinaryOp::Xor => Binary::Xor,
        BinaryOp::Index => Binary::Index,
        other => return Err(format!("the operator {} is not supported", other.name())),
    })
}

fn symbol(parser: &Parser<'_>, ahead: usize) -> &'static str {
    if let TokenKind::Symbol(symbol) = parser.peek_at(ahead).kind { symbol } else { "" }
}

/// Whether a hop starts after `ahead` tokens. `(a) - -1` and `(a) < -1` are arithmetic.
fn is_at_hop(parser: &Parser<'_>, ahead: usize) -> bool {
    let at = ahead + usize::from(symbol(parser, ahead) == "<");
    matches!([0, 1, 2].map(|n| symbol(parser, at + n)), ["-", "[", _] | ["-", "-", "(" | ">"])
}

/// Whether the tokens after `ahead` others are a vertex, with or without a variable and a label, and then a hop.
fn is_at_pattern(parser: &Parser<'_>, ahead: usize) -> bool {
    let is_name = |ahead| matches!(parser.peek_at(ahead).kind, TokenKind::Word(_) | TokenKind::Name(_));
    let mut at = ahead + 1 + usize::from(is_name(ahead + 1));
    if symbol(parser, at) == ":" {
        at += 2;
    }
    symbol(parser, ahead) == "(" && symbol(parser, at) == ")" && is_at_hop(parser, at + 1)
}

pub(super) fn optional_name(parser: &mut Parser<'_>) -> Option<String> {
    let (TokenKind::Word(name) | TokenKind::Name(name)) = parser.peek().kind.clone() else { return None };
    parser.advance();
    Some(name)
}

/// Parses `:a|b`, if it is there.
pub(super) fn labels(parser: &mut Parser<'_>, what: &str) -> Result<Vec<String>, SyntaxError> {
    let mut names = Vec::new();
    while if names.is_empty() { parser.accept(":") } else { parser.accept("| :") || parser.accept("|") } {
        let mark = parser.mark();
        let name = parser.name(what)?;
        validate_name(what, &name)
            .map_err(|error| parser.error_at(parser.span_since(mark), error.to_string()))?;
        names.push(name);
    }
    if !names.is_empty() && (parser.is_at(":") || parser.is_at("&")) {
        let hint = "a vertex has one label and an edge has one type; :a|b matches either";
        return Err(parser.unsupported("a second label").with_hint(hint));
    }
    Ok(names)
}

/// Parses `{name: value, ...}`, if it is there.
pub(super) fn properties<T>(
    parser: &mut Parser<'_>,
    mut value: impl FnMut(&mut Parser<'_>) -> Result<T, SyntaxError>,
) -> Result<Vec<(String, T)>, SyntaxError> {
    if parser.accept("{ }") || !parser.accept("{") {
        return Ok(Vec::new());
    }
    let properties = parser.separated(|parser| {
        let name = parser.name("a property name")?;
        parser.expect(":")?;
        Ok((name, value(parser)?))
    })?;
    parser.expect("}")?;
    Ok(properties)
}

/// Parses what follows `*`: nothing, `n`, `m..n`, `m..` or `..n`.
fn length(parser: &mut Parser<'_>) -> Result<(u32, u32), SyntaxError> {
    let bound = |parser: &mut Parser<'_>| {
        let TokenKind::Int(number) = parser.peek().kind else { return Ok(None) };
        let number = u32::try_from(number).map_err(|_| parser.error("the number is too large"))?;
        parser.advance();
        Ok(Some(number))
    };
    let min = bound(parser)?;
    let max = if parser.accept("..") { bound(parser)? } else { min };
    Ok((min.unwrap_or(1), max.unwrap_or(u32::MAX)))
}

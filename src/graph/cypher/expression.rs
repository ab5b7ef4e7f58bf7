//! Parses expressions with the grammar that Cypher shares with SQL.
//!
//! The resolver extends that grammar with Cypher's own operands and operators. The shared syntax tree refers to each of
//! them by a number, and `Resolver::lower` converts the whole tree.

use std::sync::Arc;

use super::evaluate::{Scope, compile};
use super::functions::Function;
use super::lookahead::find_in_brackets;
use super::names::{Kind, Parsed, Resolver, error_since};
use super::syntax::{Aggregate, Binary, Expr, Unary};
use super::value::Value;
use nodenomad_query as shared;
use nodenomad_query::{AggregateKind, BinaryOp, Extension, NESTING_MAX, Parser, UnaryOp, pattern};

/// The maximum total size of the regular expressions of a query, which bounds their memory.
const REGEX_SIZE_MAX: usize = 4 * pattern::SIZE_MAX;

impl Resolver {
    /// Parses an expression. `scalar_in` names its clause if that clause does not allow aggregates.
    pub fn expression(&mut self, parser: &mut Parser<'_>, scalar_in: Option<&'static str>) -> Parsed {
        let mark = parser.mark();
        let parsed = match scalar_in {
            Some(clause) => parser.scalar_with(clause, self)?,
            None => parser.expression_with(self)?,
        };
        self.lower(parsed).and_then(within_depth).map_err(|message| error_since(parser, mark, message))
    }

    /// Returns an expression of the shared grammar that stands for `expr`.
    fn raise(&mut self, expr: Expr) -> Result<shared::Expr, String> {
        self.operands.push(within_depth(expr)?);
        Ok(shared::Expr::Slot(self.operands.len() - 1))
    }

    fn lower(&mut self, expr: shared::Expr) -> Result<Expr, String> {
        Ok(match expr {
            shared::Expr::Literal(value) => Expr::Literal(value.into()),
            // The grammar uses each operand once.
            shared::Expr::Slot(operand) => std::mem::replace(&mut self.operands[operand], Expr::TRUE),
            shared::Expr::Member(of, name) => match self.lower(*of)? {
                of if matches!(self.kind_of(&of), Kind::Edges | Kind::Path) => {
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
                (UnaryOp::Not, operand) => Expr::unary(Unary::Not, operand),
                (UnaryOp::Negate, operand) => Expr::unary(Unary::Negate, operand),
                (UnaryOp::IsNull, operand) => Expr::unary(Unary::IsNull, operand),
                (UnaryOp::IsNotNull, operand) => Expr::unary(Unary::Not, Expr::unary(Unary::IsNull, operand)),
            },
            shared::Expr::Binary(op, left, right) => {
                Expr::binary(operator(op)?, self.lower(*left)?, self.lower(*right)?)
            }
            shared::Expr::Case(case) => {
                let shared::Case { operand, branches, otherwise } = *case;
                let branches = branches.into_iter().flat_map(|(when, then)| [when, then]);
                Expr::Case(self.lower_all(operand.into_iter().chain(branches).chain([otherwise]).collect())?)
            }
            shared::Expr::Aggregate(aggregate) => self.aggregate(*aggregate)?,
            shared::Expr::Call(function, _) => return Err(format!("{} is not supported", function.name())),
            shared::Expr::Builtin(builtin, _) => return Err(format!("{} is not supported", builtin.name())),
            other => return Err(format!("{other} is not supported")),
        })
    }

    fn lower_all(&mut self, items: Vec<shared::Expr>) -> Result<Vec<Expr>, String> {
        items.into_iter().map(|item| self.lower(item)).collect()
    }

    fn aggregate(&mut self, parsed: shared::Aggregate) -> Result<Expr, String> {
        let counts = parsed.kind == AggregateKind::Count && !parsed.distinct;
        let argument = match parsed.argument.map(|of| self.lower(of)).transpose()? {
            // Counting a variable that is never null needs no slot, so its matches can merge.
            Some(Expr::Slot(slot)) if counts && !self.slots[slot].is_nullable => Expr::TRUE,
            argument => within_depth(argument.unwrap_or(Expr::TRUE))?,
        };
        if argument.any(&|part| matches!(part, Expr::Column(_))) {
            return Err("an aggregate of a returned column is not supported".to_owned());
        }
        let aggregate = Aggregate { kind: parsed.kind, distinct: parsed.distinct, argument };
        let all = &mut self.aggregates;
        let known =
            all.iter().position(|known| *known == aggregate && known.argument.is_same(&aggregate.argument));
        Ok(Expr::Aggregate(known.unwrap_or_else(|| {
            all.push(aggregate);
            all.len() - 1
        })))
    }

    fn lower_regex(&mut self, text: shared::Expr, source: shared::Expr) -> Result<Expr, String> {
        let text = self.lower(text)?;
        let source = self.lower(source)?;
        let Some(Value::Text(constant)) = source.fold()? else {
            return Ok(Expr::binary(Binary::Matches, text, source));
        };
        let regex = compile(&constant)?;
        self.regex_size += regex.size();
        match self.regex_size > REGEX_SIZE_MAX {
            true => {
                Err(format!("the regular expressions of a query have more than {REGEX_SIZE_MAX} elements"))
            }
            false => Ok(Expr::Matches(Box::new(text), Arc::new(regex))),
        }
    }
}

impl Extension for Resolver {
    fn operand(&mut self, parser: &mut Parser<'_>) -> Parsed<Option<shared::Expr>> {
        let mark = parser.mark();
        let operand = self.own_operand(parser)?.map(|operand| self.raise(operand));
        operand.transpose().map_err(|message| error_since(parser, mark, message))
    }

    fn suffix(&mut self, parser: &mut Parser<'_>, operand: &shared::Expr) -> Parsed<Option<shared::Expr>> {
        if !parser.is_at("[") || find_in_brackets(parser, 0, "..").is_none() {
            return Ok(None);
        }
        let list = self.lower(operand.clone()).map_err(|message| parser.error(message))?;
        let slice = self.slice(parser, list)?;
        self.raise(slice).map(Some).map_err(|message| parser.error(message))
    }

    fn regex(&mut self, text: shared::Expr, pattern: shared::Expr) -> Result<shared::Expr, String> {
        let test = self.lower_regex(text, pattern)?;
        self.raise(test)
    }
}

impl Expr {
    /// Evaluates an expression that has no variables, unless its value could be much larger than its text.
    pub fn fold(&self) -> Result<Option<Value>, String> {
        let must_wait = |part: &Expr| {
            matches!(part, Expr::Slot(_) | Expr::Local(_) | Expr::Column(_) | Expr::Aggregate(_))
                || matches!(
                    part,
                    Expr::Call(Function::Range | Function::Split, _) | Expr::Sql(..) | Expr::Loop(..)
                )
                || matches!(part, Expr::Matches(..) | Expr::Binary(Binary::Matches, ..))
        };
        let value = (!self.any(&must_wait)).then(|| Scope::default().evaluate(self));
        value.transpose().map_err(|error| error.to_string())
    }
}

fn within_depth(expr: Expr) -> Result<Expr, String> {
    match expr.depth() > NESTING_MAX {
        true => Err(format!("the expression has more than {NESTING_MAX} levels")),
        false => Ok(expr),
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
        BinaryOp::Power => Binary::Power,
        BinaryOp::StartsWith => Binary::StartsWith,
        BinaryOp::EndsWith => Binary::EndsWith,
        BinaryOp::Contains => Binary::Contains,
        BinaryOp::Xor => Binary::Xor,
        BinaryOp::Index => Binary::Index,
        other => return Err(format!("the operator {} is not supported", other.name())),
    })
}

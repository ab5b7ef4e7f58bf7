//! Formats expressions in SQL syntax, for query plans and error messages.

use std::fmt::{self, Display, Formatter};

use super::expr::{Aggregate, BinaryOp, Expr, Function, UnaryOp};
use super::value::Value;

/// An operand, in parentheses if it has operators of its own.
struct Operand<'a>(&'a Expr);

/// A field name, in quotes unless it is a plain word.
struct Name<'a>(&'a str);

fn join<T: Display>(
    f: &mut Formatter<'_>,
    items: impl IntoIterator<Item = T>,
    separator: &str,
) -> fmt::Result {
    let mut items = items.into_iter().enumerate();
    items.try_for_each(|(n, item)| write!(f, "{}{item}", if n == 0 { "" } else { separator }))
}

fn write_call(f: &mut Formatter<'_>, name: &str, arguments: &[Expr]) -> fmt::Result {
    write!(f, "{name}(")?;
    join(f, arguments, ", ")?;
    f.write_str(")")
}

impl Display for Operand<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            Expr::Binary(BinaryOp::Index, ..) => self.0.fmt(f),
            Expr::And(_)
            | Expr::Or(_)
            | Expr::Unary(..)
            | Expr::Binary(..)
            | Expr::Call(Function::Between | Function::Like, _) => write!(f, "({})", self.0),
            other => other.fmt(f),
        }
    }
}

impl Display for Name<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let is_word = self.0.starts_with(|c: char| !c.is_numeric())
            && self.0.chars().all(|c| c.is_alphanumeric() || c == '_')
            && !["key", "value"].iter().any(|column| self.0.eq_ignore_ascii_case(column));
        if is_word { f.write_str(self.0) } else { write!(f, "\"{}\"", self.0.replace('"', "\"\"")) }
    }
}

impl Display for Aggregate {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (name, distinct) = (self.kind.name(), if self.distinct { "DISTINCT " } else { "" });
        match &self.argument {
            Some(argument) => write!(f, "{name}({distinct}{argument})"),
            None => write!(f, "{name}(*)"),
        }
    }
}

impl Display for Expr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Expr::Literal(Value::Text(text)) => write!(f, "'{}'", text.replace('\'', "''")),
            Expr::Literal(value) => value.fmt(f),
            Expr::Field(name) => Name(name).fmt(f),
            Expr::Key => f.write_str("key"),
            Expr::Document => f.write_str("value"),
            Expr::Tag => f.write_str("#range"),
            Expr::Slot(slot) => write!(f, "#{slot}"),
            Expr::Member(object, name) => write!(f, "{}.{}", Operand(object), Name(name)),
            Expr::List(items) => {
                f.write_str("[")?;
                join(f, items, ", ")?;
                f.write_str("]")
            }
            Expr::Object(fields) => {
                f.write_str("{")?;
                join(f, fields.iter().map(|(name, value)| format!("{}: {value}", Name(name))), ", ")?;
                f.write_str("}")
            }
            Expr::And(terms) | Expr::Or(terms) => {
                let term = |term: &Expr| match term {
                    Expr::And(_) | Expr::Or(_) => format!("({term})"),
                    _ => term.to_string(),
                };
                join(f, terms.iter().map(term), if matches!(self, Expr::And(_)) { " AND " } else { " OR " })
            }
            Expr::Unary(op @ (UnaryOp::Not | UnaryOp::Negate), operand) => {
                write!(f, "{} {}", op.name(), Operand(operand))
            }
            Expr::Unary(op, operand) => write!(f, "{} {}", Operand(operand), op.name()),
            Expr::Binary(BinaryOp::Index, list, index) => write!(f, "{}[{index}]", Operand(list)),
            Expr::Binary(op, left, right) => write!(f, "{} {} {}", Operand(left), op.name(), Operand(right)),
            Expr::Call(function @ (Function::Between | Function::Like), arguments) => {
                let words = match function {
                    Function::Between => ["", " BETWEEN ", " AND "],
                    _ => ["", " LIKE ", " ESCAPE "],
                };
                words.iter().zip(arguments).try_for_each(|(word, e)| write!(f, "{word}{}", Operand(e)))
            }
            Expr::Call(function, arguments) => write_call(f, function.name(), arguments),
            Expr::Builtin(builtin, arguments) => write_call(f, builtin.name(), arguments),
            Expr::Case(case) => {
                f.write_str("CASE")?;
                case.operand.iter().try_for_each(|operand| write!(f, " {operand}"))?;
                case.branches.iter().try_for_each(|(when, then)| write!(f, " WHEN {when} THEN {then}"))?;
                write!(f, " ELSE {} END", case.otherwise)
            }
            Expr::Aggregate(aggregate) => aggregate.fmt(f),
        }
    }
}

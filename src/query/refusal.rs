//! Notices when an expression of a query meets a value of a type that it does not accept.
//!
//! The evaluator checks only after an operation has yielded null, and records the first [`Refusal`] of a row in the row's
//! budget without allocating. The message is built later, once for each kind of refusal.

use super::expr::{BinaryOp, Builtin, Expr, Function};
use super::value::Value;

/// Maximum number of characters of an expression that a message quotes.
const QUOTED_CHARS_MAX: usize = 80;
const NUMBER: &str = "a number";
const TEXT: &str = "text";
const ARRAY: &str = "an array";
const BOOLEAN: &str = "a boolean";

/// What was wrong with a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The expression's operands have these types.
    Operands(&'static str, Option<&'static str>),
    /// The expression is a condition, but has this type.
    Condition(&'static str),
    /// The expression is the argument of `sum` or `avg`, but has this type.
    Term(&'static str),
}

/// A value that an expression did not accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The address of the expression, which identifies it as long as its tree does not move.
    expr: usize,
    fault: Fault,
}

/// The type of a value, as far as comparisons distinguish it.
pub fn type_in_words(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => BOOLEAN,
        Value::Int(_) | Value::BigInt(_) | Value::Float(_) => NUMBER,
        Value::Text(_) => TEXT,
        Value::Bytes(_) => "bytes",
        Value::List(_) => ARRAY,
        Value::Object(_) => "an object",
    }
}

/// Returns an expression in backticks, shortened for a message.
pub fn quoted(expr: &Expr) -> String {
    let text = expr.to_string();
    let cut = if text.chars().count() > QUOTED_CHARS_MAX { "..." } else { "" };
    format!("`{text:.QUOTED_CHARS_MAX$}{cut}`")
}

impl Fault {
    /// Returns the fault of an operation that has yielded null, unless null is its regular result for these operands.
    pub(super) fn of_operands(expr: &Expr, operands: &[&Value]) -> Option<Fault> {
        use BinaryOp::{CypherIn, Divide, In, Index, Power, Remainder};
        use Function::{Between, NullIf, ToBoolean, ToFloat, ToInteger};
        use Value::{BigInt, Float, Int, List, Object, Text};
        if operands.iter().any(|operand| operand.is_null()) || Builtin::GroupConcat.is(expr) {
            return None;
        }
        let (first, second) = match (expr, operands) {
            (_, [])
            | (Expr::Call(NullIf, _), _)
            | (Expr::Call(ToInteger | ToFloat | ToBoolean, _), [Text(_)])
            | (
                Expr::Binary(Divide | Remainder | Power, ..),
                [Int(_) | BigInt(_) | Float(_), Int(_) | Float(_)],
            )
            | (Expr::Binary(Index, ..), [List(_), Int(_)] | [Object(_), Text(_)])
            | (Expr::Binary(CypherIn, ..), [_, List(_)]) => return None,
            (Expr::Binary(In, ..), [value, List(items)]) => {
                if items.iter().any(|item| value.compare(item).is_some()) {
                    return None;
                }
                (*value, Some(items.iter().find(|item| !item.is_null())?))
            }
            (Expr::Call(Between, _), [value, low, high]) => {
                (*value, Some(if value.compare(low).is_none() { *low } else { *high }))
            }
            (_, [first, rest @ ..]) => (*first, rest.first().copied()),
        };
        Some(Fault::Operands(type_in_words(first), second.map(type_in_words)))
    }

    /// Returns what is wrong with `expr`, and what to write instead.
    fn describe(self, expr: &Expr) -> (String, &'static str) {
        use BinaryOp::{Contains, Equal, Greater, GreaterOrEqual, In, Less, LessOrEqual, NotEqual};
        const CONVERT: &str = "write both sides with one type, or convert one with CAST";
        let text = quoted(expr);
        let (first, second) = match self {
            Fault::Condition(found) => {
                return (format!("the condition {text} is {found}"), "compare it with a value");
            }
            Fault::Term(found) => {
                let message = format!("sum and avg skip {text}, because it is {found}");
                return (message, "convert it with CAST(x AS INTEGER) or CAST(x AS REAL)");
            }
            Fault::Operands(first, second) => (first, second),
        };
        match (expr, second) {
            (Expr::Builtin(Builtin::DaysBetween, _), _) => {
                (format!("{text} needs two times as ISO 8601 text"), "convert a Unix time with timestamp(x)")
            }
            (Expr::Builtin(builtin, _), _) if *builtin != Builtin::ConcatWs => (
                format!("{text} has an argument that it cannot read"),
                "a time is text such as '2026-01-31T12:00:00Z', or a Unix time",
            ),
            (Expr::Binary(In, ..), Some(ARRAY)) => (
                format!("{text} compares {first} with an array"),
                "write IN without parentheses before an array, as in city IN $cities",
            ),
            (Expr::Binary(Contains, ..), _) if first == ARRAY => {
                (format!("{text} searches an array, not text"), "test for an element as in 'a' IN tags")
            }
            (
                Expr::Binary(Equal | NotEqual | Less | LessOrEqual | Greater | GreaterOrEqual | In, ..)
                | Expr::Call(Function::Between, _),
                Some(second),
            ) => (format!("{text} compares {first} with {second}"), CONVERT),
            (Expr::Binary(BinaryOp::Add, ..), Some(TEXT)) if first == TEXT => {
                (format!("{text} adds texts"), "join texts with || or concat")
            }
            (_, second) => {
                let second = second.map(|second| format!(" and {second}")).unwrap_or_default();
                (format!("{text} does not apply to {first}{second}"), "convert the value with CAST")
            }
        }
    }
}

impl Refusal {
    pub(super) fn new(expr: &Expr, fault: Fault) -> Refusal {
        Refusal { expr: std::ptr::from_ref(expr).addr(), fault }
    }

    /// Returns a message and a hint. `roots` are the evaluated trees, and `slots` what their slots stand for.
    pub fn describe(self, roots: &[&Expr], slots: &[Expr]) -> Option<(String, &'static str)> {
        let is_meant = |expr: &Expr| std::ptr::from_ref(expr).addr() == self.expr;
        let mut expr = roots.iter().find_map(|root| root.find(&is_meant))?.clone();
        expr.rewrite(&mut |part| if let Expr::Slot(slot) = part { slots.get(*slot).cloned() } else { None });
        Some(self.fault.describe(&expr))
    }
}

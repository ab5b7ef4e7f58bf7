//! Finds an operator, function or cast that yields null because it does not accept its operands.
//!
//! A query tolerates such a null, but a migration would store it in place of the data. The search visits the operands
//! that the evaluator visits, so `CASE WHEN typeof(x) = 'text' THEN lower(x) END` accepts every `x`. A null operand is
//! always accepted.

use std::borrow::Cow;

use super::evaluate::Scope;
use super::expr::{BinaryOp, Expr, Function};
use super::value::Value;

/// Maximum number of characters of an operand that a message quotes.
const OPERAND_CHARS_MAX: usize = 40;

impl Expr {
    /// Fails with a description of the first mismatch. Errors of the evaluation itself are ignored.
    #[doc(hidden)]
    pub fn check_operands(&self, scope: &dyn Scope) -> Result<(), String> {
        match self {
            Expr::Case(case) => {
                let operand = match &case.operand {
                    Some(operand) => checked(operand, scope)?.into_owned(),
                    None => Value::Bool(true),
                };
                for (when, then) in case.branches.iter().filter(|_| !operand.is_null()) {
                    let applies = match case.operand {
                        Some(_) => *checked(when, scope)? == operand,
                        None => condition(when, scope)? == Some(true),
                    };
                    if applies {
                        return then.check_operands(scope);
                    }
                }
                return case.otherwise.check_operands(scope);
            }
            Expr::Call(Function::Coalesce, arguments) => {
                for argument in arguments {
                    if !checked(argument, scope)?.is_null() {
                        break;
                    }
                }
            }
            Expr::And(terms) | Expr::Or(terms) => {
                for term in terms {
                    if condition(term, scope)? == Some(matches!(self, Expr::Or(_))) {
                        break;
                    }
                }
            }
            _ => {
                let operands = self.children().into_iter().map(|operand| checked(operand, scope));
                let operands = operands.collect::<Result<Vec<_>, _>>()?;
                let operands: Vec<&Value> = operands.iter().map(|operand| &**operand).collect();
                if !self.can_be_null(&operands) && self.evaluate(scope).is_ok_and(|value| value.is_null()) {
                    let operands: Vec<String> = operands.into_iter().map(describe).collect();
                    return Err(format!("`{self}` has no value for {}", operands.join(" and ")));
                }
            }
        }
        Ok(())
    }

    /// Whether null is a regular result for these operands.
    fn can_be_null(&self, operands: &[&Value]) -> bool {
        use Value::{Int, List, Null, Object, Text};
        match (self, operands) {
            (_, [])
            | (Expr::Call(Function::NullIf, _), _)
            | (Expr::Member(..), [Object(_)])
            | (Expr::Binary(BinaryOp::Index, ..), [List(_), Int(_)] | [Object(_), Text(_)]) => true,
            (Expr::Binary(BinaryOp::In, ..), [_, List(items)]) if items.contains(&Null) => true,
            _ => operands.iter().any(|operand| operand.is_null()),
        }
    }
}

fn checked<'a>(expr: &'a Expr, scope: &'a dyn Scope) -> Result<Cow<'a, Value>, String> {
    expr.check_operands(scope)?;
    Ok(expr.evaluate(scope).unwrap_or_default())
}

fn condition(expr: &Expr, scope: &dyn Scope) -> Result<Option<bool>, String> {
    match &*checked(expr, scope)? {
        value @ (Value::Null | Value::Bool(_)) => Ok(value.as_bool()),
        other => Err(format!("the condition `{expr}` is {}, not a boolean", describe(other))),
    }
}

fn describe(value: &Value) -> String {
    let text = value.to_string();
    let cut = if text.chars().count() > OPERAND_CHARS_MAX { "..." } else { "" };
    format!("the {} {text:.OPERAND_CHARS_MAX$}{cut}", value.type_name())
}

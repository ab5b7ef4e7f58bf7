//! The operators, on values. Conditions use three-valued logic, in which `None` is unknown.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::error::EvalError;
use super::expr::{BinaryOp, UnaryOp};
use super::value::Value;

pub(super) fn unary(op: UnaryOp, operand: &Value) -> Result<Value, EvalError> {
    Ok(match (op, operand) {
        (UnaryOp::Not, _) => operand.as_bool().map(|value| !value).into(),
        (UnaryOp::IsNull, _) => operand.is_null().into(),
        (UnaryOp::IsNotNull, _) => (!operand.is_null()).into(),
        (UnaryOp::Negate, Value::Int(int)) => int.checked_neg().ok_or(EvalError::Overflow("-"))?.into(),
        (UnaryOp::Negate, Value::BigInt(_)) => return Err(EvalError::Overflow("-")),
        (UnaryOp::Negate, Value::Float(float)) => Value::Float(-float),
        (UnaryOp::Negate, _) => Value::Null,
    })
}

pub(super) fn binary(op: BinaryOp, left: &Value, right: &Value) -> Result<Value, EvalError> {
    let compare = |holds: fn(Ordering) -> bool| Value::from(left.compare(right).map(holds));
    let texts = || left.as_text().zip(right.as_text());
    Ok(match op {
        BinaryOp::Equal => compare(Ordering::is_eq),
        BinaryOp::NotEqual => compare(Ordering::is_ne),
        BinaryOp::Less => compare(Ordering::is_lt),
        BinaryOp::LessOrEqual => compare(Ordering::is_le),
        BinaryOp::Greater => compare(Ordering::is_gt),
        BinaryOp::GreaterOrEqual => compare(Ordering::is_ge),
        BinaryOp::Same => (left == right).into(),
        BinaryOp::CypherEqual => cypher_equal(left, right).into(),
        BinaryOp::In => contains(right, |item| left.compare(item).map(Ordering::is_eq)).into(),
        BinaryOp::CypherIn => contains(right, |item| cypher_equal(left, item)).into(),
        BinaryOp::StartsWith => texts().map(|(text, part)| text.starts_with(part)).into(),
        BinaryOp::EndsWith => texts().map(|(text, part)| text.ends_with(part)).into(),
        BinaryOp::Contains => texts().map(|(text, part)| text.contains(part)).into(),
        BinaryOp::Xor => left.as_bool().zip(right.as_bool()).map(|(a, b)| a != b).into(),
        BinaryOp::Concat => concat(left, right),
        BinaryOp::Index => element(left, right).cloned().unwrap_or_default(),
        BinaryOp::CypherAdd => match (left, right) {
            (Value::Null, _) | (_, Value::Null) => Value::Null,
            (Value::List(_), _) | (_, Value::List(_)) => Value::List([items(left), items(right)].concat()),
            (Value::Text(_), _) | (_, Value::Text(_)) => concat(left, right),
            _ => arithmetic(op, left, right, i64::checked_add, |a, b| a + b)?,
        },
        BinaryOp::Add => arithmetic(op, left, right, i64::checked_add, |a, b| a + b)?,
        BinaryOp::Subtract => arithmetic(op, left, right, i64::checked_sub, |a, b| a - b)?,
        BinaryOp::Multiply => arithmetic(op, left, right, i64::checked_mul, |a, b| a * b)?,
        BinaryOp::Divide | BinaryOp::Remainder if right.as_float() == Some(0.0) => Value::Null,
        BinaryOp::Divide => arithmetic(op, left, right, i64::checked_div, |a, b| a / b)?,
        BinaryOp::Remainder => arithmetic(op, left, right, |a, b| Some(a.wrapping_rem(b)), |a, b| a % b)?,
        BinaryOp::Power => match left.as_float().zip(right.as_float()).map(|(a, b)| a.powf(b)) {
            Some(power) if power.is_infinite() => return Err(EvalError::Overflow(op.name())),
            power => power.into(),
        },
    })
}

/// Three-valued AND: false if a term is false, and otherwise unknown if a term is unknown.
pub(super) fn all(terms: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let mut result = Some(true);
    for term in terms {
        match term {
            Some(false) => return Some(false),
            Some(true) => {}
            None => result = None,
        }
    }
    result
}

/// Returns text as it is, and numbers and booleans as their JSON.
pub(super) fn scalar_text(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::Text(text) => Some(Cow::Borrowed(text)),
        Value::Bool(_) | Value::Int(_) | Value::BigInt(_) | Value::Float(_) => {
            Some(Cow::Owned(value.to_string()))
        }
        _ => None,
    }
}

fn concat(left: &Value, right: &Value) -> Value {
    scalar_text(left).zip(scalar_text(right)).map(|(a, b)| a.into_owned() + &*b).into()
}

fn items(value: &Value) -> &[Value] {
    if let Value::List(items) = value { items } else { std::slice::from_ref(value) }
}

fn contains(list: &Value, equals: impl Fn(&Value) -> Option<bool>) -> Option<bool> {
    let Value::List(items) = list else { return None };
    all(items.iter().map(|item| equals(item).map(|equal| !equal))).map(|none| !none)
}

fn cypher_equal(left: &Value, right: &Value) -> Option<bool> {
    match (left, right) {
        (Value::Null, _) | (_, Value::Null) => None,
        (Value::List(a), Value::List(b)) if a.len() == b.len() => {
            all(a.iter().zip(b).map(|(a, b)| cypher_equal(a, b)))
        }
        (Value::Object(a), Value::Object(b)) if a.keys().eq(b.keys()) => {
            all(a.values().zip(b.values()).map(|(a, b)| cypher_equal(a, b)))
        }
        _ => Some(left == right),
    }
}

fn element<'a>(container: &'a Value, index: &Value) -> Option<&'a Value> {
    match (container, index) {
        (Value::List(items), Value::Int(index)) => {
            let position = if *index < 0 { index + items.len() as i64 } else { *index };
            items.get(usize::try_from(position).ok()?)
        }
        (_, Value::Text(name)) => container.get(name),
        _ => None,
    }
}

fn arithmetic(
    op: BinaryOp,
    left: &Value,
    right: &Value,
    on_ints: fn(i64, i64) -> Option<i64>,
    on_floats: fn(f64, f64) -> f64,
) -> Result<Value, EvalError> {
    let result = match (left, right, left.as_float().zip(right.as_float())) {
        (Value::Int(a), Value::Int(b), _) => on_ints(*a, *b).map(Value::Int),
        (Value::Int(_) | Value::BigInt(_), Value::Int(_) | Value::BigInt(_), _) => None,
        (_, _, Some((a, b))) => Some(on_floats(a, b)).filter(|result| result.is_finite()).map(Value::Float),
        _ => Some(Value::Null),
    };
    result.ok_or_else(|| EvalError::Overflow(op.name()))
}

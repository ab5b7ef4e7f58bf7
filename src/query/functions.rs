//! The scalar functions, on values. Positions in text count characters, starting at 1.

use std::cmp::Ordering;

use super::budget::WorkBudget;
use super::error::EvalError;
use super::expr::Function;
use super::operators::{all, scalar_text};
use super::value::Value;

/// One step of `LIKE` counts as this many bytes, because it is slower than a search or a comparison.
const LIKE_STEP_BYTES: usize = 4;

/// Applies a function. The result is null if the arguments have the wrong types.
pub(super) fn call(
    function: Function,
    arguments: &[&Value],
    budget: &mut WorkBudget,
) -> Result<Value, EvalError> {
    use Value::{BigInt, Bool, Bytes, Float, Int, List, Null, Object, Text};
    Ok(match (function, arguments) {
        (Function::NullIf, [a, b]) if a != b => (*a).clone(),
        (Function::Between, [value, low, high]) => {
            all([value.compare(low).map(Ordering::is_ge), value.compare(high).map(Ordering::is_le)]).into()
        }
        (Function::Like, [Text(text), Text(pattern)]) => like(text, pattern, None, budget)?.into(),
        (Function::Like, [Text(text), Text(pattern), Text(escape)]) => {
            like(text, pattern, escape.chars().next(), budget)?.into()
        }
        (Function::Length, [Text(text)]) => Int(text.chars().count() as i64),
        (Function::Length, [Bytes(bytes)]) => Int(bytes.len() as i64),
        (Function::Length, [List(items)]) => Int(items.len() as i64),
        (Function::Length, [Object(fields)]) => Int(fields.len() as i64),
        (Function::Lower, [Text(text)]) => text.to_lowercase().into(),
        (Function::Upper, [Text(text)]) => text.to_uppercase().into(),
        (Function::Trim, [Text(text)]) => text.trim().into(),
        (Function::Substr, [Text(text), Int(start)]) => substr(text, *start, i64::MAX).into(),
        (Function::Substr, [Text(text), Int(start), Int(length)]) => substr(text, *start, *length).into(),
        (Function::Replace, [Text(text), Text(from), Text(_)]) if from.is_empty() => text.as_str().into(),
        (Function::Replace, [Text(text), Text(from), Text(to)]) => {
            budget.build(text.matches(from.as_str()).count().saturating_mul(to.len()))?;
            text.replace(from.as_str(), to).into()
        }
        (Function::Instr, [Text(text), Text(part)]) => {
            Int(text.find(part.as_str()).map_or(0, |at| text[..at].chars().count() as i64 + 1))
        }
        (Function::Abs, [Int(int)]) => int.checked_abs().ok_or(EvalError::Overflow("abs"))?.into(),
        (Function::Abs, [Float(float)]) => Float(float.abs()),
        (Function::Abs, [BigInt(digits)]) => BigInt(digits.trim_start_matches('-').into()),
        (
            Function::Round | Function::Floor | Function::Ceil | Function::ToInteger,
            [int @ (Int(_) | BigInt(_))],
        )
        | (Function::Round, [int @ (Int(_) | BigInt(_)), Int(0..)]) => (*int).clone(),
        (Function::Round, [Float(float)]) => Float(float.round()),
        (Function::Round, [number, Int(digits)]) => number.as_float().map(|x| round(x, *digits)).into(),
        (Function::Floor, [Float(float)]) => Float(float.floor()),
        (Function::Ceil, [Float(float)]) => Float(float.ceil()),
        (Function::TypeOf, [value]) => value.type_name().into(),
        (Function::ToInteger, [Bool(value)]) => Int(i64::from(*value)),
        (Function::ToInteger, [Float(float)]) => truncate(*float)?,
        (Function::ToInteger, [Text(text)]) => match (text.trim().parse(), parse_float(text)) {
            (Ok(int), _) => Int(int),
            (_, Some(float)) => truncate(float)?,
            _ => Null,
        },
        (Function::ToFloat, [Text(text)]) => parse_float(text).into(),
        (Function::ToFloat, [value]) => value.as_float().into(),
        (Function::ToString, [value @ (List(_) | Object(_))]) => value.to_string().into(),
        (Function::ToString, [value]) => scalar_text(value).map(String::from).into(),
        (Function::ToBoolean, [Bool(value)]) => Bool(*value),
        (Function::ToBoolean, [int @ (Int(_) | BigInt(_))]) => Bool(**int != Int(0)),
        (Function::ToBoolean, [Text(text)]) => text.trim().to_ascii_lowercase().parse::<bool>().ok().into(),
        _ => Null,
    })
}

fn parse_float(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|float: &f64| float.is_finite())
}

fn truncate(float: f64) -> Result<Value, EvalError> {
    Value::Float(float.trunc()).as_int().map(Value::Int).ok_or(EvalError::Overflow("a conversion to integer"))
}

fn round(number: f64, digits: i64) -> f64 {
    let scale = 10f64.powi(digits.unsigned_abs().min(300) as i32);
    let rounded =
        if digits < 0 { (number / scale).round() * scale } else { (number * scale).round() / scale };
    if rounded.is_finite() { rounded } else { number }
}

/// As in SQLite, a negative start counts from the end, and a negative length selects the characters before it.
fn substr(text: &str, start: i64, length: i64) -> String {
    let (count, start, length) = (text.chars().count() as i128, i128::from(start), i128::from(length));
    let first = if start < 0 { count + start } else { start - 1 };
    let (from, to) = (first.min(first + length).clamp(0, count), first.max(first + length).clamp(0, count));
    text.chars().take(to as usize).skip(from as usize).collect()
}

/// Matches greedily, and after a mismatch lets the last `%` consume one more character.
fn like(text: &str, pattern: &str, escape: Option<char>, budget: &mut WorkBudget) -> Result<bool, EvalError> {
    let (mut text, mut pattern) = (text.chars(), pattern.chars());
    let mut last_wildcard = None;
    loop {
        budget.read(LIKE_STEP_BYTES)?;
        let matches = match pattern.next() {
            Some(c) if Some(c) == escape => pattern.next().is_some_and(|c| text.next() == Some(c)),
            Some('%') if pattern.as_str().is_empty() => return Ok(true),
            Some('%') => {
                last_wildcard = Some((text.clone(), pattern.clone()));
                true
            }
            Some('_') => text.next().is_some(),
            Some(c) => text.next() == Some(c),
            None if text.as_str().is_empty() => return Ok(true),
            None => false,
        };
        if !matches {
            let Some((skipped, after)) = &mut last_wildcard else { return Ok(false) };
            if skipped.next().is_none() {
                return Ok(false);
            }
            (text, pattern) = (skipped.clone(), after.clone());
        }
    }
}

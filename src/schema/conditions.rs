//! Recognizes the conditions that restrict an expression to intervals of constants.
//!
//! The intervals contain every value for which the condition is true, and may contain others.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use nodenomad_query::{BinaryOp, Expr, Function, UnaryOp, Value};

use super::column::Column;

/// The values between two bounds that have the type of the bounds.
pub type Interval = (Bound<Value>, Bound<Value>);

/// If the condition compares an expression with constants, returns the expression and the sorted, disjoint
/// intervals in which its value must be.
pub fn intervals_of(condition: &Expr) -> Option<(&Expr, Vec<Interval>)> {
    match condition {
        Expr::Call(Function::Between, arguments) => {
            let [subject, low, high] = arguments.as_slice() else { return None };
            Some((subject, vec![(Included(low.constant()?), Included(high.constant()?))]))
        }
        Expr::Binary(BinaryOp::In | BinaryOp::CypherIn, subject, list) => {
            let Value::List(mut values) = list.constant()? else { return None };
            values.retain(|value| !value.is_null());
            values.sort();
            values.dedup();
            Some((subject, values.into_iter().map(only).collect()))
        }
        Expr::Binary(op, left, right) => {
            let (subject, value, is_flipped) = match right.constant() {
                Some(value) => (left, value, false),
                None => (right, left.constant()?, true),
            };
            let (low, high) = match op {
                BinaryOp::Equal | BinaryOp::CypherEqual | BinaryOp::Same => only(value),
                BinaryOp::Less => (Unbounded, Excluded(value)),
                BinaryOp::LessOrEqual => (Unbounded, Included(value)),
                BinaryOp::Greater => (Excluded(value), Unbounded),
                BinaryOp::GreaterOrEqual => (Included(value), Unbounded),
                _ => return None,
            };
            Some((subject, vec![if is_flipped { (high, low) } else { (low, high) }]))
        }
        _ => None,
    }
}

/// If the condition requires that an expression starts with a constant text, returns both.
pub fn prefix_of(condition: &Expr) -> Option<(&Expr, String)> {
    let text = |expr: &Expr| expr.constant()?.as_text().map(str::to_owned);
    match condition {
        Expr::Binary(BinaryOp::StartsWith, subject, prefix) => Some((subject, text(prefix)?)),
        Expr::Call(Function::Like, arguments) => {
            let (subject, pattern, escape) = match arguments.as_slice() {
                [subject, pattern] => (subject, text(pattern)?, None),
                [subject, pattern, escape] => (subject, text(pattern)?, text(escape)?.chars().next()),
                _ => return None,
            };
            let literal = pattern.chars().take_while(|c| !matches!(c, '%' | '_') && Some(*c) != escape);
            Some((subject, literal.collect()))
        }
        _ => None,
    }
}

/// If the condition restricts a field or an item of an array, returns that column and the intervals.
pub(crate) fn restriction_of(condition: &Expr) -> Option<(Column, Vec<Interval>)> {
    if let Some((subject, prefix)) = prefix_of(condition) {
        return Some((column_of(subject)?, vec![starting_with(prefix)]));
    }
    match condition {
        Expr::Unary(UnaryOp::IsNull, subject) => Some((column_of(subject)?, vec![only(Value::Null)])),
        Expr::Binary(BinaryOp::In | BinaryOp::CypherIn, item, array) if column_of(array).is_some() => {
            Some((Column { is_array: true, ..column_of(array)? }, vec![only(item.constant()?)]))
        }
        Expr::Field(_) | Expr::Member(..) => Some((column_of(condition)?, vec![only(true.into())])),
        Expr::Or(terms) => {
            let (first, others) = terms.split_first()?;
            let (column, mut intervals) = restriction_of(first)?;
            for term in others {
                intervals.extend(restriction_of(term).filter(|(other, _)| *other == column)?.1);
            }
            Some((column, intervals))
        }
        _ => {
            let (subject, intervals) = intervals_of(condition)?;
            Some((column_of(subject)?, intervals))
        }
    }
}

/// Returns the column that has the value of the expression, if that is a field or a nested field.
pub(crate) fn column_of(expr: &Expr) -> Option<Column> {
    match expr {
        Expr::Field(name) => Some(Column { path: vec![name.clone()], is_array: false }),
        Expr::Member(parent, name) => {
            let mut column = column_of(parent)?;
            column.path.push(name.clone());
            Some(column)
        }
        _ => None,
    }
}

fn only(value: Value) -> Interval {
    (Included(value.clone()), Included(value))
}

/// UTF-8 sorts like code points, so the texts with a prefix end where its last character increases.
fn starting_with(prefix: String) -> Interval {
    let stem = prefix.trim_end_matches(char::MAX);
    let end = stem.char_indices().next_back().and_then(|(at, last)| {
        let next = (last..=char::MAX).nth(1)?;
        Some(Value::Text(format!("{}{next}", &stem[..at])))
    });
    (Included(Value::Text(prefix)), end.map_or(Unbounded, Excluded))
}

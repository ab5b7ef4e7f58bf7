//! Evaluates each [`Builtin`] on values.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::budget::WorkBudget;
use super::calendar::{DAY_MS, Moment};
use super::date_format::{GROWTH_MAX, date_format, strftime, to_char};
use super::dates::{self, Unit, modified, moment};
use super::error::EvalError;
use super::expr::Builtin;
use super::operators::scalar_text;
use super::value::Value;

impl Builtin {
    /// Applies the function. The result is null if it does not accept the arguments.
    pub fn apply(self, arguments: &[&Value], budget: &mut WorkBudget) -> Result<Value, EvalError> {
        match (self, arguments) {
            (Builtin::ConcatWs, [Value::Text(separator), items @ ..]) => {
                return join(items.iter().copied(), separator, budget);
            }
            (Builtin::GroupConcat, [Value::List(rows), Value::Text(separator), Value::List(descending)]) => {
                let items = sorted(rows, descending);
                return if items.is_empty() { Ok(Value::Null) } else { join(items, separator, budget) };
            }
            (Builtin::Strftime, [Value::Text(pattern), ..])
            | (Builtin::DateFormat | Builtin::ToChar, [_, Value::Text(pattern)]) => {
                budget.build(pattern.len().saturating_mul(GROWTH_MAX))?;
            }
            _ => {}
        }
        Ok(self.on_times(arguments).unwrap_or_default())
    }

    fn on_times(self, arguments: &[&Value]) -> Option<Value> {
        use Value::Text;
        Some(match (self, arguments) {
            (Builtin::Date, _) => Moment { has_time: false, ..modified(arguments)? }.to_string().into(),
            (Builtin::Time, _) => strftime(modified(arguments)?, "%T")?.into(),
            (Builtin::DateTime, _) => strftime(modified(arguments)?, "%F %T")?.into(),
            (Builtin::JulianDay, _) => dates::julian_day(modified(arguments)?).into(),
            (Builtin::UnixEpoch, _) => modified(arguments)?.ms.div_euclid(1000).into(),
            (Builtin::Strftime, [Text(pattern), time @ ..]) => strftime(modified(time)?, pattern)?.into(),
            (Builtin::Timestamp, [time]) => Moment { has_time: true, ..moment(time)? }.to_string().into(),
            (Builtin::EpochMs, [time]) => moment(time)?.ms.into(),
            (Builtin::DatePart, [Text(part), time]) => {
                dates::part(moment(time)?, &part.to_ascii_lowercase())?
            }
            (Builtin::DateTrunc, [Text(unit), time]) => {
                dates::truncate(moment(time)?, Unit::parse(unit)?)?.to_string().into()
            }
            (Builtin::TimestampAdd, [Text(unit), amount, time]) => {
                dates::add(moment(time)?, amount.as_float()?, Unit::parse(unit)?)?.to_string().into()
            }
            (Builtin::TimestampDiff, [Text(unit), from, to]) => {
                dates::units_between(moment(from)?, moment(to)?, Unit::parse(unit)?).into()
            }
            // A number could be meant as a Unix time or as a number of days.
            (Builtin::DaysBetween, [from @ Text(_), to @ Text(_)]) => {
                dates::in_units(moment(to)?.ms - moment(from)?.ms, DAY_MS)
            }
            (Builtin::Interval, [Text(unit), amount]) => {
                let Unit::Milliseconds(length) = Unit::parse(unit)? else { return None };
                dates::in_units((amount.as_float()? * length as f64).round() as i64, DAY_MS)
            }
            (Builtin::DateFormat, [time, Text(pattern)]) => date_format(moment(time)?, pattern)?.into(),
            (Builtin::ToChar, [time, Text(pattern)]) => to_char(moment(time)?, pattern)?.into(),
            _ => return None,
        })
    }
}

/// Joins the values that are not null. Arrays and objects are written as JSON.
fn join<'a>(
    items: impl IntoIterator<Item = &'a Value>,
    separator: &str,
    budget: &mut WorkBudget,
) -> Result<Value, EvalError> {
    let mut text = String::new();
    for (position, item) in items.into_iter().filter(|item| !item.is_null()).enumerate() {
        let item = scalar_text(item).unwrap_or_else(|| Cow::Owned(item.to_string()));
        budget.build(separator.len() + item.len())?;
        text += if position == 0 { "" } else { separator };
        text += &item;
    }
    Ok(text.into())
}

/// Returns the items of [`Builtin::GroupConcat`] in their order. Ties are broken by the items themselves, so the order
/// does not depend on which shard responds first.
fn sorted<'a>(rows: &'a [Value], descending: &[Value]) -> Vec<&'a Value> {
    let split = |row: &'a Value| match row {
        Value::List(parts) if !descending.is_empty() => parts.split_first(),
        item => Some((item, &[][..])),
    };
    let mut rows: Vec<(&Value, &[Value])> = rows.iter().filter_map(split).collect();
    rows.retain(|(item, keys)| !item.is_null() && keys.len() == descending.len());
    rows.sort_by(|(a, a_keys), (b, b_keys)| {
        let mut orders =
            a_keys.iter().zip(*b_keys).zip(descending).map(|((a, b), descending)| {
                if descending.as_bool() == Some(true) { b.cmp(a) } else { a.cmp(b) }
            });
        // 1 and 1.0 are equal, but their texts differ.
        let order = orders.find(|order| *order != Ordering::Equal).unwrap_or_else(|| a.cmp(b));
        order.then_with(|| a.type_name().cmp(b.type_name()))
    });
    rows.into_iter().map(|(item, _)| item).collect()
}

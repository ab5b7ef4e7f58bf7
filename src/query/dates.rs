//! The date and time functions, on values. Each returns `None` for an argument that it does not accept.
//!
//! JSON has no type for times, so a time is ISO 8601 text or a Unix time, and a computed time is text in UTC.

use super::calendar::{DAY_MS, Day, Moment};
use super::value::Value;

/// A Unix time of at least this magnitude counts milliseconds. As seconds, it would be after the year 5000.
const UNIX_MS_MIN: f64 = 1e11;
/// The Julian day at which 1970 starts.
const EPOCH_JULIAN_DAY: f64 = 2_440_587.5;

/// The length of a unit of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Milliseconds(i64),
    Months(i64),
}

const WEEK: Unit = Unit::Milliseconds(7 * DAY_MS);
const UNITS: [(&str, Unit); 9] = [
    ("day", Unit::Milliseconds(DAY_MS)),
    ("month", Unit::Months(1)),
    ("year", Unit::Months(12)),
    ("quarter", Unit::Months(3)),
    ("week", WEEK),
    ("hour", Unit::Milliseconds(3_600_000)),
    ("minute", Unit::Milliseconds(60_000)),
    ("second", Unit::Milliseconds(1000)),
    ("millisecond", Unit::Milliseconds(1)),
];

impl Unit {
    /// Parses a name in any case, singular or plural.
    pub(super) fn parse(name: &str) -> Option<Unit> {
        let singular = name.strip_suffix(['s', 'S']).unwrap_or(name);
        UNITS.iter().find(|(known, _)| known.eq_ignore_ascii_case(singular)).map(|(_, unit)| *unit)
    }
}

/// Reads a value as a time.
pub(super) fn moment(value: &Value) -> Option<Moment> {
    if let Value::Text(text) = value {
        return Moment::parse(text);
    }
    let number = value.as_float()?;
    Moment::from_ms(if number.abs() < UNIX_MS_MIN { number * 1000.0 } else { number }.round() as i64)
}

/// Reads a time that is followed by SQLite's modifiers.
pub(super) fn modified(arguments: &[&Value]) -> Option<Moment> {
    let (time, modifiers) = arguments.split_first()?;
    modifiers.iter().try_fold(moment(time)?, |time, modifier| modify(time, modifier.as_text()?))
}

pub(super) fn modify(time: Moment, modifier: &str) -> Option<Moment> {
    let modifier = modifier.to_ascii_lowercase();
    match modifier.split_whitespace().take(4).collect::<Vec<_>>()[..] {
        ["unixepoch" | "auto" | "utc"] => Some(time),
        ["start", "of", unit] => truncate(time, Unit::parse(unit)?),
        ["weekday", day] => {
            let day = day.parse::<i64>().ok().filter(|day| (0..7).contains(day))?;
            Moment::from_ms(time.ms + (day - 1 - time.weekday()).rem_euclid(7) * DAY_MS)
        }
        [amount, unit] => {
            let unit = Unit::parse(unit)?;
            let shifted = add(time, amount.parse().ok()?, unit)?;
            // SQLite carries the days that a shorter month lacks into the next month.
            let lacking = if let Unit::Months(_) = unit { time.day().day - shifted.day().day } else { 0 };
            Moment::from_ms(shifted.ms + lacking * DAY_MS)
        }
        _ => None,
    }
}

/// Adds an amount of time. A month after January 31 is the last day of February. A date plus whole days is a date.
pub(super) fn add(time: Moment, amount: f64, unit: Unit) -> Option<Moment> {
    let ms = match unit {
        _ if !amount.is_finite() => return None,
        Unit::Milliseconds(length) => time.ms.checked_add((amount * length as f64).round() as i64)?,
        Unit::Months(length) => {
            let months = i32::try_from(Value::Float(amount * length as f64).as_int()?).ok()?;
            let day = time.day();
            let target = Day { month: day.month + i64::from(months), ..day };
            let target = Day { day: day.day.min(target.month_length()), ..target };
            target.number() * DAY_MS + time.time_ms()
        }
    };
    Some(Moment { has_time: time.has_time || ms % DAY_MS != 0, ..Moment::from_ms(ms)? })
}

/// Returns the start of the unit that contains the time. A week starts on Monday.
pub(super) fn truncate(time: Moment, unit: Unit) -> Option<Moment> {
    Moment::from_ms(match unit {
        WEEK => (time.day_number() - time.weekday()) * DAY_MS,
        Unit::Milliseconds(length) => time.ms - time.ms.rem_euclid(length),
        Unit::Months(length) => {
            let Day { year, month, .. } = time.day();
            Day { year, month: month - (month - 1) % length, day: 1 }.number() * DAY_MS
        }
    })
}

/// The number of whole units from one time to another.
pub(super) fn units_between(from: Moment, to: Moment, unit: Unit) -> i64 {
    match unit {
        Unit::Milliseconds(length) => (to.ms - from.ms) / length,
        Unit::Months(_) if to.ms < from.ms => -units_between(to, from, unit),
        Unit::Months(length) => {
            let start = from.day();
            let end = to.day();
            let is_partial = (end.day, to.time_ms()) < (start.day, from.time_ms());
            ((end.year - start.year) * 12 + end.month - start.month - i64::from(is_partial)) / length
        }
    }
}

/// Returns `ms / unit_ms`, as an integer if it is one.
pub(super) fn in_units(ms: i64, unit_ms: i64) -> Value {
    if ms % unit_ms == 0 { Value::Int(ms / unit_ms) } else { Value::Float(ms as f64 / unit_ms as f64) }
}

pub(super) fn julian_day(time: Moment) -> f64 {
    time.ms as f64 / DAY_MS as f64 + EPOCH_JULIAN_DAY
}

/// Returns a part of a time, by its lowercase name in PostgreSQL's `EXTRACT`.
pub(super) fn part(time: Moment, name: &str) -> Option<Value> {
    Some(Value::Int(match name {
        "year" => time.day().year,
        "quarter" => (time.day().month + 2) / 3,
        "month" => time.day().month,
        "day" => time.day().day,
        "hour" => time.time_ms() / 3_600_000,
        "minute" => time.time_ms() / 60_000 % 60,
        "second" => time.time_ms() / 1000 % 60,
        "dow" => (time.weekday() + 1) % 7,
        "isodow" => time.weekday() + 1,
        "doy" => time.day_of_year(),
        "week" => (time.thursday().day_of_year() + 6) / 7,
        "isoyear" => time.thursday().day().year,
        "epoch" => return Some(in_units(time.ms, 1000)),
        _ => return None,
    }))
}

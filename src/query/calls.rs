//! Builds calls from the names of functions, and gives operators their meaning for times.
//!
//! Values have no type for times, so the syntax decides: an operator with an operand such as `DATE '2026-01-31'` or
//! `now()` reads its other operand as a time too.

use super::calendar::{DAY_MS, Moment};
use super::date_format::{date_format, strftime, to_char};
use super::dates::{self, Unit};
use super::expr::{AggregateKind, BinaryOp, Builtin, Expr, Function, UnaryOp};
use super::value::Value;

const FUNCTION_ALIASES: &[(&str, Function)] = &[
    ("size", Function::Length),
    ("toLower", Function::Lower),
    ("toUpper", Function::Upper),
    ("ifnull", Function::Coalesce),
    ("ceiling", Function::Ceil),
    ("substring", Function::Substr),
];
const BUILTIN_ALIASES: &[(&str, Builtin)] = &[
    ("current_timestamp", Builtin::Now),
    ("curdate", Builtin::Date),
    ("current_date", Builtin::Date),
    ("current_time", Builtin::Time),
    ("to_timestamp", Builtin::Timestamp),
    ("from_unixtime", Builtin::Timestamp),
    ("unix_timestamp", Builtin::UnixEpoch),
];
/// The functions that [`abbreviation`] expands, with their numbers of arguments.
const ABBREVIATIONS: &[(&str, (usize, usize))] = &[
    ("year", (1, 1)),
    ("quarter", (1, 1)),
    ("month", (1, 1)),
    ("day", (1, 1)),
    ("hour", (1, 1)),
    ("minute", (1, 1)),
    ("second", (1, 1)),
    ("dayofmonth", (1, 1)),
    ("dayofweek", (1, 1)),
    ("dayofyear", (1, 1)),
    ("monthname", (1, 1)),
    ("dayname", (1, 1)),
    ("starts_with", (2, 2)),
    ("datediff", (2, 2)),
    ("date_add", (2, 2)),
    ("date_sub", (2, 2)),
    ("concat", (1, usize::MAX)),
];
/// Any valid time, on which constant patterns and units are tried.
const SAMPLE: Moment = Moment { ms: 0, has_time: true, has_zone: true };

/// A scalar function that a query can call by name.
#[derive(Clone, Copy, Debug)]
pub struct Callable {
    name: &'static str,
    target: Target,
}

#[derive(Clone, Copy, Debug)]
enum Target {
    Function(Function),
    Builtin(Builtin),
    Abbreviation((usize, usize)),
}

impl Callable {
    fn all() -> impl Iterator<Item = Callable> {
        let functions = Function::ALL.iter().filter(|it| !matches!(it, Function::Between | Function::Like));
        let functions = functions.map(|it| (it.name(), *it)).chain(FUNCTION_ALIASES.iter().copied());
        let builtins =
            Builtin::ALL.iter().filter(|it| !matches!(it, Builtin::Interval | Builtin::GroupConcat));
        let builtins = builtins.map(|it| (it.name(), *it)).chain(BUILTIN_ALIASES.iter().copied());
        functions
            .map(|(name, it)| (name, Target::Function(it)))
            .chain(builtins.map(|(name, it)| (name, Target::Builtin(it))))
            .chain(ABBREVIATIONS.iter().map(|(name, arity)| (*name, Target::Abbreviation(*arity))))
            .map(|(name, target)| Callable { name, target })
    }

    /// The names of all scalar functions.
    pub fn names() -> impl Iterator<Item = &'static str> {
        Callable::all().map(|callable| callable.name)
    }

    /// Finds a function by its name, in any case.
    pub fn named(name: &str) -> Option<Callable> {
        Callable::all().find(|callable| callable.name.eq_ignore_ascii_case(name))
    }

    /// Returns the expression for a call, or says what is wrong with the arguments.
    pub fn call(self, arguments: Vec<Expr>) -> Result<Expr, String> {
        let (min, max) = match self.target {
            Target::Function(function) => function.arity(),
            Target::Builtin(builtin) => builtin.arity(),
            Target::Abbreviation(arity) => arity,
        };
        if !(min..=max).contains(&arguments.len()) {
            let wanted = match (min, max) {
                (1, 1) => "1 argument".to_owned(),
                (1, usize::MAX) => "at least 1 argument".to_owned(),
                _ if min == max => format!("{min} arguments"),
                _ => format!("{min} or {max} arguments"),
            };
            return Err(format!("{} takes {wanted}, not {}", self.name, arguments.len()));
        }
        match self.target {
            Target::Function(function) => Ok(Expr::Call(function, arguments)),
            Target::Builtin(builtin) => checked_call(builtin, arguments),
            Target::Abbreviation(_) => Ok(abbreviation(self.name, arguments)),
        }
    }
}

fn text_of(expr: &Expr) -> Option<&str> {
    if let Expr::Literal(value) = expr { value.as_text() } else { None }
}

/// Builds a call, and refuses a constant argument that would make it null for every row.
pub(super) fn checked_call(builtin: Builtin, mut arguments: Vec<Expr>) -> Result<Expr, String> {
    use Builtin::{Date, DateTime, JulianDay, Strftime, Time, Timestamp, UnixEpoch};
    // As in SQLite, a missing time and the text 'now' mean the present.
    let position = usize::from(builtin == Strftime);
    if matches!(builtin, Date | Time | DateTime | JulianDay | UnixEpoch | Timestamp | Strftime) {
        let now = Builtin::Now.call(Vec::new());
        match arguments.get_mut(position) {
            None => arguments.push(now),
            Some(time) if text_of(time).is_some_and(|text| text.eq_ignore_ascii_case("now")) => *time = now,
            Some(_) => {}
        }
    }
    for (at, argument) in arguments.iter().enumerate() {
        let Some(text) = text_of(argument) else { continue };
        let (is_valid, what) = match (builtin, at) {
            (Builtin::ConcatWs, _) => continue,
            (Strftime, 0) => (strftime(SAMPLE, text).is_some(), "a supported pattern"),
            (Builtin::DateFormat, 1) => (date_format(SAMPLE, text).is_some(), "a supported pattern"),
            (Builtin::ToChar, 1) => (to_char(SAMPLE, text).is_some(), "a supported pattern"),
            (Builtin::DatePart, 0) => (
                dates::part(SAMPLE, &text.to_ascii_lowercase()).is_some(),
                "a part of a time, such as 'year'",
            ),
            (Builtin::DateTrunc | Builtin::TimestampAdd | Builtin::TimestampDiff | Builtin::Interval, 0) => {
                (Unit::parse(text).is_some(), "a unit of time, such as 'day'")
            }
            (Date | Time | DateTime | JulianDay | UnixEpoch | Strftime, _) if at > position => {
                (dates::modify(SAMPLE, text).is_some(), "a supported modifier, such as '+1 day'")
            }
            _ => (Moment::parse(text).is_some(), "a time such as '2026-01-31' or '2026-01-31T12:00:00Z'"),
        };
        if !is_valid {
            return Err(format!("{argument} is not {what}"));
        }
    }
    match arguments.as_slice() {
        [part, days] if builtin == Builtin::DatePart && Builtin::DaysBetween.is(days) => {
            part_of_difference(part, days.clone())
        }
        _ => Ok(builtin.call(arguments)),
    }
}

/// A difference of times is a number of days, which `date_part` would read as a Unix time.
fn part_of_difference(part: &Expr, days: Expr) -> Result<Expr, String> {
    match text_of(part).map(str::to_ascii_lowercase).as_deref() {
        Some("day") => Ok(Expr::Call(Function::ToInteger, vec![days])),
        Some("epoch") => Ok(Expr::binary(BinaryOp::Multiply, days, Expr::Literal(Value::Int(DAY_MS / 1000)))),
        _ => Err("a difference of times has only the parts day and epoch; use timestampdiff".to_owned()),
    }
}

/// Expands a function of [`ABBREVIATIONS`], whose number of arguments has been checked.
fn abbreviation(name: &'static str, mut arguments: Vec<Expr>) -> Expr {
    let first = arguments.remove(0);
    let part = |name: &str, time| Builtin::DatePart.call(vec![Expr::literal(name), time]);
    let date = |time| Builtin::Date.call(vec![time]);
    match name {
        "concat" => Builtin::ConcatWs.call([Expr::literal(""), first].into_iter().chain(arguments).collect()),
        "datediff" => Builtin::DaysBetween.call(vec![date(arguments.remove(0)), date(first)]),
        "date_add" => shifted(first, BinaryOp::Add, arguments.remove(0)),
        "date_sub" => shifted(first, BinaryOp::Subtract, arguments.remove(0)),
        "starts_with" => Expr::binary(BinaryOp::StartsWith, first, arguments.remove(0)),
        "monthname" => Builtin::Strftime.call(vec![Expr::literal("%B"), first]),
        "dayname" => Builtin::Strftime.call(vec![Expr::literal("%A"), first]),
        "dayofmonth" => part("day", first),
        "dayofyear" => part("doy", first),
        "dayofweek" => Expr::binary(BinaryOp::Add, part("dow", first), Expr::Literal(Value::Int(1))),
        _ => part(name, first),
    }
}

/// Whether the syntax shows that the expression is a time.
fn is_time(expr: &Expr) -> bool {
    use Builtin::{Date, DateTime, DateTrunc, Now, Timestamp, TimestampAdd};
    match expr {
        Expr::Builtin(builtin, _) => {
            matches!(builtin, Now | Date | DateTime | Timestamp | DateTrunc | TimestampAdd)
        }
        Expr::Call(Function::Coalesce, arguments) => arguments.iter().any(is_time),
        Expr::Aggregate(it) => {
            matches!(it.kind, AggregateKind::Min | AggregateKind::Max) && it.argument.iter().any(is_time)
        }
        _ => false,
    }
}

/// Whether the expression is an interval, or a multiple of one.
fn is_interval(expr: &Expr) -> bool {
    match expr {
        Expr::Binary(BinaryOp::Multiply, left, right) => is_interval(left) || is_interval(right),
        _ => Builtin::Interval.is(expr),
    }
}

/// Splits an interval into its unit and its amount. Any other expression is a number of days.
fn unit_and_amount(interval: Expr) -> (Expr, Expr) {
    if let Expr::Builtin(Builtin::Interval, arguments) = &interval
        && let [unit, amount] = &arguments[..]
    {
        return (unit.clone(), amount.clone());
    }
    match interval {
        Expr::Binary(BinaryOp::Multiply, left, right) if is_interval(&left) || is_interval(&right) => {
            let (interval, factor) = if is_interval(&left) { (left, right) } else { (right, left) };
            let (unit, amount) = unit_and_amount(*interval);
            (unit, Expr::binary(BinaryOp::Multiply, amount, *factor))
        }
        days => (Expr::literal("day"), days),
    }
}

fn shifted(time: Expr, op: BinaryOp, interval: Expr) -> Expr {
    let (unit, amount) = unit_and_amount(interval);
    let amount = if op == BinaryOp::Subtract { Expr::unary(UnaryOp::Negate, amount) } else { amount };
    Builtin::TimestampAdd.call(vec![unit, amount, time])
}

/// If one operand of a comparison is a time, converts all to milliseconds, so that their formats and zones do not
/// matter. With a constant that is no time, as in `date(at) >= '2026-03'`, the texts are compared.
pub(super) fn align_times(operands: &mut [&mut Expr]) {
    let is_other_text = |expr: &Expr| text_of(expr).is_some_and(|text| Moment::parse(text).is_none());
    if !operands.iter().any(|it| is_time(it)) || operands.iter().any(|it| is_other_text(it)) {
        return;
    }
    for operand in operands {
        let converted = Builtin::EpochMs.call(vec![std::mem::replace(&mut **operand, Expr::Key)]);
        **operand = converted.constant().filter(|ms| !ms.is_null()).map_or(converted, Expr::Literal);
    }
}

/// Applies an operator, with its meaning for times if an operand is a time or an interval.
pub(super) fn operation(op: BinaryOp, mut left: Expr, mut right: Expr) -> Expr {
    use BinaryOp::{Add, Equal, Greater, GreaterOrEqual, In, Less, LessOrEqual, NotEqual, Subtract};
    let is_number = |expr: &Expr| expr.constant().is_some_and(|value| value.as_float().is_some());
    match op {
        Add | Subtract if is_interval(&right) && !is_interval(&left) => return shifted(left, op, right),
        Add if is_time(&left) => return shifted(left, op, right),
        Add if is_time(&right) || is_interval(&left) && !is_interval(&right) => {
            return shifted(right, op, left);
        }
        Subtract if is_time(&left) && is_number(&right) => return shifted(left, op, right),
        Subtract if is_time(&left) || is_time(&right) => return Builtin::DaysBetween.call(vec![right, left]),
        Equal | NotEqual | Less | LessOrEqual | Greater | GreaterOrEqual => {
            align_times(&mut [&mut left, &mut right]);
        }
        In => {
            if let Expr::List(items) = &mut right {
                align_times(&mut items.iter_mut().chain([&mut left]).collect::<Vec<_>>());
            }
        }
        _ => {}
    }
    Expr::binary(op, left, right)
}

/// Replaces `now()` by a time in milliseconds since 1970, and computes the times that do not depend on a row.
pub fn bind_now(expr: &mut Expr, now_ms: u64) {
    let now = i64::try_from(now_ms).ok().and_then(Moment::from_ms).map(|now| now.to_string());
    expr.rewrite(&mut |part| Builtin::Now.is(part).then(|| Expr::literal(now.clone())));
    expr.rewrite(&mut |part| {
        let Expr::Builtin(..) = part else { return None };
        part.constant().filter(|value| !value.is_null()).map(Expr::Literal)
    });
}

//! Parses points in time, for `AS OF` and for the command line.

use std::ops::Range;
use std::time::UNIX_EPOCH;

use nodenomad_model::time::Timestamp;

/// Unix times from 2001 to 2286. As cluster timestamps, all these numbers would be in January 1970.
const UNIX_SECONDS: Range<u64> = 1_000_000_000..10_000_000_000;
const UNIX_MILLISECONDS: Range<u64> = 1_000_000_000_000..10_000_000_000_000;

/// A date with a time of day.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Date {
    /// The first timestamp of that millisecond.
    pub at: Timestamp,
    /// False if the text has no zone, and was read as UTC.
    pub has_zone: bool,
}

/// Reads a number as a Unix time in seconds or milliseconds, or else as a cluster timestamp.
pub fn from_number(number: u64) -> Timestamp {
    match number {
        seconds if UNIX_SECONDS.contains(&seconds) => Timestamp::from_ms(seconds * 1000),
        ms if UNIX_MILLISECONDS.contains(&ms) => Timestamp::from_ms(ms),
        timestamp => Timestamp(timestamp),
    }
}

/// Parses a date and a time such as `2026-12-25T23:51:00.5+01:00`. The seconds and the zone are optional.
pub fn parse_date(text: &str) -> Option<Date> {
    let text = text.trim().to_ascii_uppercase();
    let (date, rest) = text.split_once(['T', ' '])?;
    let rest = rest.trim_start();
    let zone = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':' || c == '.');
    let time = &rest[..rest.len() - zone.len()];
    let (whole, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [year, month, day] = numbers(date, '-')?[..] else { return None };
    let (hour, minute, second) = match numbers(whole, ':')?[..] {
        [hour, minute] if whole == time => (hour, minute, 0),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    // `humantime` checks the calendar, but does not apply offsets.
    let local = format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{fraction}Z");
    let local = humantime::parse_rfc3339(&local).ok()?.duration_since(UNIX_EPOCH).ok()?;
    let ms = (local.as_millis() as u64).checked_add_signed(-offset_minutes(zone.trim())? * 60_000)?;
    Some(Date { at: Timestamp::from_ms(ms), has_zone: !zone.is_empty() })
}

fn numbers(text: &str, separator: char) -> Option<Vec<u16>> {
    let is_plain = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    text.split(separator).map(|part| part.parse().ok().filter(|_| is_plain(part))).collect()
}

/// Returns by how many minutes a zone is ahead of UTC.
fn offset_minutes(zone: &str) -> Option<i64> {
    if matches!(zone, "" | "Z" | "UTC" | "GMT") {
        return Some(0);
    }
    let digits = zone.strip_prefix(['+', '-'])?;
    let (hours, minutes) = match (digits.len(), &numbers(digits, ':')?[..]) {
        (2, &[hours]) => (hours, 0),
        (4, &[both]) => (both / 100, both % 100),
        (5, &[hours, minutes]) if digits.find(':') == Some(2) => (hours, minutes),
        _ => return None,
    };
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    (hours < 24 && minutes < 60).then(|| sign * i64::from(hours * 60 + minutes))
}

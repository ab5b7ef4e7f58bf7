//! The proleptic Gregorian calendar in UTC, for the years 0 to 9999, and the parser of ISO 8601 times.
//!
//! Nothing here reads a clock or a time zone database, so every node computes the same result.

use std::fmt;

pub(super) const DAY_MS: i64 = 86_400_000;
/// The first millisecond of the year 0, and of the year 10000.
const RANGE_MS: std::ops::Range<i64> = -62_167_219_200_000..253_402_300_800_000;
/// The days in 400 years, after which the calendar repeats.
const ERA_DAYS: i64 = 146_097;
/// The days from March 1 of the year 0 to January 1, 1970.
const EPOCH_DAYS: i64 = 719_468;

/// A point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// Milliseconds since 1970.
    pub ms: i64,
    /// False for a date without a time of day.
    pub has_time: bool,
    /// False if the text had no zone, and was read as UTC.
    pub has_zone: bool,
}

/// A day of the calendar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Day {
    pub(super) year: i64,
    pub(super) month: i64,
    pub(super) day: i64,
}

impl Day {
    /// The days since 1970. A month or a day beyond its range carries over.
    pub(super) fn number(self) -> i64 {
        // Years start in March here, so that the leap day is their last.
        let months = self.year * 12 + self.month - 3;
        let year = months.div_euclid(12);
        let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
        year * 365 + leap_days + (153 * months.rem_euclid(12) + 2) / 5 + self.day - 1 - EPOCH_DAYS
    }

    fn from_number(number: i64) -> Day {
        let mut year = ((number + EPOCH_DAYS) * 400).div_euclid(ERA_DAYS) + 1;
        while (Day { year, month: 3, day: 1 }).number() > number {
            year -= 1;
        }
        let in_year = number - Day { year, month: 3, day: 1 }.number();
        let month = (5 * in_year + 2) / 153;
        Day { year: year + month / 10, month: (month + 2) % 12 + 1, day: in_year - (153 * month + 2) / 5 + 1 }
    }

    /// The number of days in this day's month.
    pub(super) fn month_length(self) -> i64 {
        Day { month: self.month + 1, ..self }.number() - self.number()
    }
}

impl Moment {
    /// Returns `None` outside the years 0 to 9999.
    pub(super) fn from_ms(ms: i64) -> Option<Moment> {
        RANGE_MS.contains(&ms).then_some(Moment { ms, has_time: true, has_zone: true })
    }

    /// Parses a text such as `2026-12-25` or `2026-12-25T23:51:00.5+01:00`. The seconds and the zone are optional.
    pub fn parse(text: &str) -> Option<Moment> {
        let mut rest = text.trim();
        let year = digits(&mut rest, 4, 4)?;
        let day = Day { year, month: after('-', &mut rest)?, day: after('-', &mut rest)? };
        if !(1..=12).contains(&day.month) || !(1..=day.month_length()).contains(&day.day) {
            return None;
        }
        let midnight = day.number() * DAY_MS;
        if rest.is_empty() {
            return Some(Moment { ms: midnight, has_time: false, has_zone: false });
        }
        rest = rest.strip_prefix(['T', 't', ' '])?.trim_start();
        let time = time_of_day(&mut rest)?;
        let moment = Moment::from_ms(midnight + time - offset_minutes(rest.trim_start())? * 60_000)?;
        Some(Moment { has_zone: !rest.is_empty(), ..moment })
    }

    pub(super) fn day_number(self) -> i64 {
        self.ms.div_euclid(DAY_MS)
    }

    pub(super) fn day(self) -> Day {
        Day::from_number(self.day_number())
    }

    /// The milliseconds since midnight.
    pub(super) fn time_ms(self) -> i64 {
        self.ms.rem_euclid(DAY_MS)
    }

    /// From 0 for Monday to 6 for Sunday.
    pub(super) fn weekday(self) -> i64 {
        (self.day_number() + 3).rem_euclid(7)
    }

    /// From 1 for January 1.
    pub(super) fn day_of_year(self) -> i64 {
        self.day_number() - Day { month: 1, day: 0, ..self.day() }.number()
    }

    /// The Thursday of the same week, which decides the week's year and number in ISO 8601.
    pub(super) fn thursday(self) -> Moment {
        Moment { ms: self.ms + (3 - self.weekday()) * DAY_MS, ..self }
    }
}

/// Formats as `2026-12-25`, `2026-12-25 23:51:00` or `2026-12-25 23:51:00.500`.
impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Day { year, month, day } = self.day();
        write!(f, "{year:04}-{month:02}-{day:02}")?;
        if !self.has_time {
            return Ok(());
        }
        let seconds = self.time_ms() / 1000;
        write!(f, " {:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)?;
        match self.time_ms() % 1000 {
            0 => Ok(()),
            fraction => write!(f, ".{fraction:03}"),
        }
    }
}

/// Consumes a number of `min` to `max` digits.
fn digits(rest: &mut &str, min: usize, max: usize) -> Option<i64> {
    let count = rest.bytes().take(max).take_while(u8::is_ascii_digit).count();
    let (number, after) = rest.split_at(count);
    *rest = after;
    number.parse().ok().filter(|_| count >= min)
}

/// Consumes a separator and a number of one or two digits.
fn after(separator: char, rest: &mut &str) -> Option<i64> {
    *rest = rest.strip_prefix(separator)?;
    digits(rest, 1, 2)
}

/// Consumes a time of day, and returns its milliseconds. A leap second counts as the second before it.
fn time_of_day(rest: &mut &str) -> Option<i64> {
    let hour = digits(rest, 1, 2).filter(|hour| *hour < 24)?;
    let minute = after(':', rest).filter(|minute| *minute < 60)?;
    let mut ms = (hour * 60 + minute) * 60_000;
    if rest.starts_with(':') {
        ms += after(':', rest).filter(|second| *second <= 60)?.min(59) * 1000;
        if let Some(fraction) = rest.strip_prefix('.') {
            let given = fraction.bytes().take_while(u8::is_ascii_digit);
            ms += given.zip([100, 10, 1]).map(|(digit, unit)| i64::from(digit - b'0') * unit).sum::<i64>();
            *rest = fraction.trim_start_matches(|c: char| c.is_ascii_digit());
        }
    }
    Some(ms)
}

/// Returns by how many minutes a zone is ahead of UTC.
fn offset_minutes(zone: &str) -> Option<i64> {
    if ["", "Z", "UTC", "GMT"].iter().any(|utc| utc.eq_ignore_ascii_case(zone)) {
        return Some(0);
    }
    let mut rest = zone.strip_prefix(['+', '-'])?;
    let hours = digits(&mut rest, 2, 2)?;
    let mut minutes = 0;
    if !rest.is_empty() {
        rest = rest.strip_prefix(':').unwrap_or(rest);
        minutes = digits(&mut rest, 2, 2)?;
    }
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    (rest.is_empty() && hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes))
}

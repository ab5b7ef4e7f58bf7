//! Parses points in time, for `AS OF` and for the command line.

use std::ops::Range;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_query::Moment;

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
    let moment = Moment::parse(text).filter(|moment| moment.has_time)?;
    Some(Date { at: Timestamp::from_ms(moment.ms.try_into().ok()?), has_zone: moment.has_zone })
}

//! Parses time arguments. Every `--at` and `--from` accepts the same forms.
//!
//! | form | example |
//! |---|---|
//! | a cluster timestamp, as in `ts_text` | `116903512768905216` |
//! | Unix time in seconds or milliseconds | `1798238700` |
//! | date and time; seconds are optional; so is the zone, if local time is UTC | `2026-12-25T23:51+01:00`, `2026-12-25 22:51:00 UTC` |
//! | relative to the cluster time | `-3m` |

use std::time::Duration;

use chrono::{DateTime, Local, Offset, TimeZone};
use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_sql::time::{from_number, parse_date};

use crate::output::failure::{Failure, OrFail};
use crate::output::format;

/// A point in time given on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeArg {
    At(Timestamp),
    Ago(Duration),
}

impl TimeArg {
    pub fn parse(text: &str) -> Result<TimeArg, String> {
        TimeArg::parse_in(text, &Local)
    }

    fn parse_in(text: &str, local: &impl TimeZone) -> Result<TimeArg, String> {
        let text = text.trim();
        if let Some(ago) = text.strip_prefix('-') {
            return format::parse_duration(ago).map(TimeArg::Ago);
        }
        match text.parse::<u64>() {
            Ok(0) => Err("timestamps start at 1".to_owned()),
            Ok(number) => Ok(TimeArg::At(from_number(number))),
            Err(_) => match parse_date(text) {
                Some(date) if date.has_zone => Ok(TimeArg::At(date.at)),
                Some(date) => check_zone(text, date.at, local).map(|()| TimeArg::At(date.at)),
                None => Err(
                    "expected a time such as -3m, 2026-01-31T12:00:00Z or 2026-01-31T13:00+01:00 (1970 or \
                             later), or a timestamp as shown in `ts_text`"
                        .to_owned(),
                ),
            },
        }
    }

    /// The timestamp, given the current time.
    pub fn at(self, now: Timestamp) -> Timestamp {
        match self {
            TimeArg::At(at) => at,
            TimeArg::Ago(ago) => Timestamp::from_ms(now.ms().saturating_sub(ago.as_millis() as u64)),
        }
    }

    /// The timestamp of an optional argument. Asks the cluster for the current time only if the argument is relative.
    pub async fn resolve(time: Option<TimeArg>, client: &Client) -> Result<Option<Timestamp>, Failure> {
        let Some(time) = time else { return Ok(None) };
        let now = if let TimeArg::Ago(_) = time { cluster_time(client).await? } else { Timestamp::ZERO };
        // Timestamp 0 means "the latest" on the wire.
        Ok(Some(time.at(now).max(Timestamp(1))))
    }
}

/// Refuses a time without a zone that means different instants in UTC and in local time. `utc` is its reading as UTC.
fn check_zone(text: &str, utc: Timestamp, local: &impl TimeZone) -> Result<(), String> {
    let time = DateTime::from_timestamp_millis(utc.ms() as i64).unwrap_or_default().naive_utc();
    // A change of daylight saving time skips some local times, and repeats others.
    let offsets = local.offset_from_local_datetime(&time).map(|offset| offset.fix());
    match [offsets.earliest(), offsets.latest()].into_iter().flatten().find(|it| it.local_minus_utc() != 0) {
        None if offsets.earliest().is_some() => Ok(()),
        None => Err(format!("the time has no zone, and does not exist locally; write '{text}Z' for UTC")),
        Some(offset) => {
            Err(format!("the time has no zone; write '{text}{offset}' for local time, or '{text}Z' for UTC"))
        }
    }
}

pub async fn cluster_time(client: &Client) -> Result<Timestamp, Failure> {
    Ok(client.fresh_snapshot().await.or_fail(|| "cannot read the cluster time".to_owned())?.at())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_time_formats_give_the_same_timestamp() {
        let expected = Timestamp::from_ms(1_798_239_060_000);
        for text in [
            "2026-12-25T22:51:00Z",
            "2026-12-25t22:51z",
            "2026-12-25 22:51:00.000 UTC",
            "2026-12-25T23:51:00+01:00",
            "2026-12-25 17:51:00 -0500",
            "2026-12-26 07:51:00+09",
            "1798239060",
            "1798239060000",
            &expected.to_string(),
            &format::datetime(expected.ms()),
        ] {
            assert_eq!(TimeArg::parse(text), Ok(TimeArg::At(expected)), "{text}");
        }
        assert_eq!(TimeArg::parse_in("2026-12-25 22:51", &chrono::Utc), Ok(TimeArg::At(expected)));
        assert_eq!(TimeArg::parse("12345"), Ok(TimeArg::At(Timestamp(12_345))));
    }

    #[test]
    fn ambiguous_and_impossible_times_are_refused() {
        for text in [
            "0",
            "",
            "-",
            "3m",
            "yesterday",
            "1969-01-01T00:00:00Z",
            "2026-02-30T00:00Z",
            "2026-12-25",
            "2026-12-25 10:51 PM",
            "2026-12-25 22:51 CET",
            "2026-12-25 22:51:61",
            "2026-12-25 22:51+01:00 UTC",
        ] {
            assert!(TimeArg::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_without_a_zone_is_refused_with_both_readings() {
        let berlin = chrono::FixedOffset::east_opt(3600).unwrap();
        let refusal = TimeArg::parse_in("2027-01-05 12:29", &berlin).unwrap_err();
        let readings = refusal.split('\'').skip(1).step_by(2);
        let ms = |text| TimeArg::parse_in(text, &berlin).unwrap().at(Timestamp::ZERO).ms();
        assert_eq!(readings.map(ms).collect::<Vec<_>>(), [1_799_148_540_000, 1_799_152_140_000]);
    }

    #[test]
    fn relative_times_count_back_from_now() {
        let at = |text: &str| TimeArg::parse(text).unwrap().at(Timestamp::from_ms(1_000_000));
        assert_eq!(at("-3m"), Timestamp::from_ms(820_000));
        assert_eq!(at("-9999d"), Timestamp::ZERO);
        assert_eq!(at("77"), Timestamp(77));
    }
}

//! Human-readable formatting of times, durations, sizes and counts, with short forms for narrow columns.
//!
//! A short form is at most five characters wide. This module does not read the clock.

use std::time::Duration;

pub use nodenomad_model::wording::{count, counted};

/// Formats milliseconds since 1970 as an RFC 3339 time in UTC.
pub fn datetime(ms: u64) -> String {
    // The formatter rejects times after the year 9999.
    const LAST_MS: u64 = 253_402_300_799_999;
    let datetime = std::time::UNIX_EPOCH + Duration::from_millis(ms.min(LAST_MS));
    humantime::format_rfc3339_millis(datetime).to_string()
}

/// Formats a duration with at most three units: `1h 2m 3s`.
pub fn format_duration(ms: u64) -> String {
    let rounded = match ms {
        0..10_000 => ms,
        10_000..3_600_000 => ms / 1_000 * 1_000,
        _ => ms / 60_000 * 60_000,
    };
    humantime::format_duration(Duration::from_millis(rounded)).to_string()
}

/// Formats a size: `12 B`, `3.4 MiB`.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut number = bytes as f64 / 1024.0;
    let mut unit = 0;
    while number >= 1024.0 && unit + 1 < UNITS.len() {
        number /= 1024.0;
        unit += 1;
    }
    format!("{number:.1} {}", UNITS[unit])
}

/// A number in four characters: `987`, `9.8k`, `12k`, `1.2M`.
pub fn short_count(number: u64) -> String {
    short(number, 1000.0, ["", "k", "M", "G", "T", "P", "E"])
}

/// A size in four characters: `987B`, `9.8K`, `12M`, `1.2G`.
pub fn short_size(bytes: u64) -> String {
    short(bytes, 1024.0, ["B", "K", "M", "G", "T", "P", "E"])
}

fn short(number: u64, step: f64, units: [&str; 7]) -> String {
    let (mut shown, mut unit) = (number as f64, 0);
    while shown >= 999.5 {
        shown /= step;
        unit += 1;
    }
    match unit {
        1.. if shown < 9.95 => format!("{shown:.1}{}", units[unit]),
        _ => format!("{shown:.0}{}", units[unit]),
    }
}

/// Formats microseconds as milliseconds, with one decimal below 10 ms. Zero is shown as `-`.
pub fn short_ms(us: u64) -> String {
    match us {
        0 => "-".to_owned(),
        1..10_000 => format!("{:.1}", us as f64 / 1000.0),
        _ => (us / 1000).to_string(),
    }
}

/// Formats a duration with one unit: `12s`, `7m`, `3h`, `12d`.
pub fn short_duration(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..100 => format!("{seconds}s"),
        seconds @ 100..6_000 => format!("{}m", seconds / 60),
        seconds @ 6_000..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Parses a duration such as `30m`, `1h30m` or `250ms`. The minimum is one millisecond.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let parsed = humantime::parse_duration(text)
        .map_err(|_| format!("expected a duration such as 30s, 5m or 1h30m, not `{text}`"))?;
    match parsed.as_millis() {
        0 => Err("it must be at least 1ms".to_owned()),
        ms if u64::try_from(ms).is_err() => Err("the duration is too long".to_owned()),
        ms => Ok(Duration::from_millis(ms as u64)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_forms_are_rounded() {
        assert_eq!(format_duration(1_234), "1s 234ms");
        assert_eq!(format_duration(61_999), "1m 1s");
        assert_eq!(format_duration(3_599_000 + 1_000 + 61_000), "1h 1m");
        assert_eq!(size(1023), "1023 B");
        assert_eq!(size(64 << 20), "64.0 MiB");
        assert_eq!(size(u64::MAX), "16384.0 PiB");
        assert_eq!(count(0), "0");
        assert_eq!(count(1_234_567), "1,234,567");
    }

    #[test]
    fn narrow_columns_get_short_forms() {
        assert_eq!(
            [0, 999, 1000, 9_849, 12_345, 999_999].map(short_count),
            ["0", "999", "1.0k", "9.8k", "12k", "1.0M"]
        );
        assert_eq!([5, 1023, 1024, 64 << 20, 1 << 30].map(short_size), ["5B", "1.0K", "1.0K", "64M", "1.0G"]);
        assert!(
            [u64::MAX, 999, 1_000_000]
                .into_iter()
                .all(|n| short_count(n).len() <= 5 && short_size(n).len() <= 5)
        );
        assert_eq!([0, 99, 640, 9_849, 12_345].map(short_ms), ["-", "0.1", "0.6", "9.8", "12"]);
        assert_eq!(
            [0, 99_000, 100_000, 7_200_000, 172_800_000].map(short_duration),
            ["0s", "99s", "1m", "2h", "2d"]
        );
    }
}

//! Verification for `--verify`: checks after a run that no acknowledged write was lost and no failed write
//! was applied.
//!
//! The timestamps of a key increase in the order in which its writes took effect. Each key must therefore
//! hold the acknowledged write with the highest timestamp, or a later write whose outcome was unknown. A
//! counter must have grown by at least the number of acknowledged increments, and by at most that number plus
//! the number of unknown increments.
//!
//! Every loaded or written key is read linearizably, and each value is validated against its key. Values that
//! a later write replaced cannot be verified. The result is valid only if nothing else writes under the
//! prefix during the run.

use futures_util::StreamExt;
use nodenomad_client::{Client, RangeQuery, Row};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wording::counted;
use serde::Serialize;

use crate::bench::keys::{KeyFamily, KeySpace};
use crate::bench::ledger::{CounterRecord, KeyRecord, Ledger};
use crate::bench::value::{self, LOADER, WriteId};
use crate::output::failure::{Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

/// The result of verification.
#[derive(Clone, Debug, Default, Serialize)]
pub struct VerifyResult {
    /// Number of keys read back, including counters.
    pub keys: u64,
    /// Number of acknowledged writes in the run.
    pub acknowledged: u64,
    /// Number of writes in the run with an unknown outcome.
    pub unknown: u64,
    /// Number of keys that hold a write whose outcome was unknown.
    pub unknown_found: u64,
    /// Number of missing or incorrect keys, plus the number of incorrect responses during the run.
    pub wrong: u64,
    /// A description of the first problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_wrong: Option<String>,
}

/// The valid states of a key after the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyState {
    /// The key holds the expected value.
    Expected,
    /// The key holds a write whose outcome was unknown.
    Unknown,
}

impl VerifyResult {
    /// Returns the summary lines for the report.
    pub fn summary_lines(&self) -> Vec<String> {
        let (keys, writes) =
            (counted(self.keys, "key", "keys"), counted(self.acknowledged, "write", "writes"));
        let mut lines = match self.wrong {
            0 => vec![
                format!("verified: {keys} read back, no lost or unexpected writes"),
                format!("  each written key holds its newest acknowledged write ({writes})"),
            ],
            wrong => vec![
                format!(
                    "NOT verified: {keys} read back; incorrect keys or responses: {}",
                    format::count(wrong)
                ),
                format!("  acknowledged: {writes}"),
            ],
        };
        if self.unknown > 0 {
            let (unknown, found) = (
                counted(self.unknown, "write", "writes"),
                counted(self.unknown_found, "key holds", "keys hold"),
            );
            lines.push(format!("  {unknown} had an unknown outcome; {found} one of them"));
        }
        lines
    }

    fn record_problems(&mut self, count: u64, what: impl FnOnce() -> String) {
        self.wrong += count;
        if count > 0 {
            self.first_wrong.get_or_insert_with(what);
        }
    }
}

/// Reads all keys back and verifies them. The keys below `loaded` existed before the run. `incorrect` is the
/// number of incorrect responses during the run, with a description of the first.
pub async fn verify(
    ui: &Ui,
    client: &Client,
    keys: &KeySpace,
    ledger: &Ledger,
    run: u32,
    loaded: u64,
    incorrect: (u64, Option<String>),
) -> Result<VerifyResult, Failure> {
    let (acknowledged, unknown) = ledger.writes();
    let (wrong, first_wrong) = incorrect;
    let mut verified = VerifyResult { acknowledged, unknown, wrong, first_wrong, ..VerifyResult::default() };
    let mut progress = Progress::start(ui, "verifying", Unit::Keys, None);
    let mut next_loaded = 0;
    for family in [KeyFamily::Values, KeyFamily::Numbers] {
        let mut rows = client.range(RangeQuery::new(keys.range(family)));
        while let Some(row) = rows.next().await {
            let row = row.or_fail(|| "cannot read all keys back, so the run is not verified".to_owned())?;
            let Some(number) = keys.number(family, &row.key) else { continue };
            verified.keys += 1;
            progress.set_position(verified.keys);
            let result = match family {
                KeyFamily::Values => {
                    report_missing(&mut verified, &mut next_loaded, number.min(loaded));
                    next_loaded = (number + 1).max(next_loaded);
                    verify_row(&ledger.take(number), run, number, &row)
                }
                _ => verify_counter(ledger.take_counter(number), &row.value),
            };
            match result {
                Ok(KeyState::Expected) => {}
                Ok(KeyState::Unknown) => verified.unknown_found += 1,
                Err(why) => verified.record_problems(1, || format!("{}{number} {why}", family as u8 as char)),
            }
        }
    }
    report_missing(&mut verified, &mut next_loaded, loaded);
    let (left, key, number) = ledger.remaining(loaded);
    verified.record_problems(left, || match (key, number) {
        (Some(key), _) => format!("k{key} is absent, although a write to it was acknowledged"),
        (None, number) => {
            format!("n{} is absent, although an increment was acknowledged", number.unwrap_or_default())
        }
    });
    progress.finish();
    Ok(verified)
}

/// Reports the loaded keys from `next` to `to` (exclusive) as missing.
fn report_missing(verified: &mut VerifyResult, next: &mut u64, to: u64) {
    let first = *next;
    verified
        .record_problems(to.saturating_sub(first), || format!("k{first} is absent, although it was loaded"));
    *next = to.max(first);
}

fn verify_row(record: &KeyRecord, run: u32, number: u64, row: &Row) -> Result<KeyState, String> {
    let origin = value::check(&row.value, number).map_err(|damage| format!("is corrupt: {damage}"))?;
    verify_version(record, run, row.stamp, origin)
}

/// Compares the version that a key holds with the key's ledger record.
fn verify_version(
    record: &KeyRecord,
    run: u32,
    stamp: Timestamp,
    origin: WriteId,
) -> Result<KeyState, String> {
    match record.acknowledged {
        Some((newest, by)) if stamp == newest => match origin == by {
            true => return Ok(KeyState::Expected),
            false => return Err("holds a different value at the timestamp of an acknowledged write".into()),
        },
        Some((newest, _)) if stamp < newest => {
            return Err(format!("has timestamp {stamp}: the write acknowledged at {newest} was lost"));
        }
        _ if stamp < record.seen => {
            return Err(format!(
                "has timestamp {stamp}, although an earlier read returned timestamp {}",
                record.seen
            ));
        }
        _ => {}
    }
    if record.unknown.contains(&origin) {
        return Ok(KeyState::Unknown);
    }
    if origin.run == run && origin.writer != LOADER {
        return Err("holds a write that returned an error, or an older write that was overwritten".into());
    }
    match record.acknowledged {
        Some(_) => Err("was overwritten by another program after an acknowledged write".into()),
        None => Ok(KeyState::Expected),
    }
}

/// Compares the value of a counter with its recorded increments.
fn verify_counter(counter: CounterRecord, value: &[u8]) -> Result<KeyState, String> {
    let text = std::str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());
    let found = text.ok_or("is not a number")?;
    let CounterRecord { least, greatest, acknowledged, unknown } = counter;
    if acknowledged == 0 {
        return Ok(if unknown > 0 { KeyState::Unknown } else { KeyState::Expected });
    }
    if found < greatest {
        return Err(format!("is {found}, although {greatest} was acknowledged"));
    }
    // Each value from the lowest acknowledged result upward comes from exactly one acknowledged or unknown
    // increment.
    let sums = |to: i64| to.abs_diff(least).saturating_add(1);
    if sums(greatest) < acknowledged {
        return Err("returned the same result for two increments".into());
    }
    if sums(found) > acknowledged + unknown {
        return Err(format!("is {found}: more increments were applied than were requested"));
    }
    Ok(if found > greatest { KeyState::Unknown } else { KeyState::Expected })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: u32 = 9;

    fn by(run: u32, sequence: u64) -> WriteId {
        WriteId { run, writer: 1, sequence }
    }

    fn record(acknowledged: Option<(u64, u64)>, seen: u64, unknown: &[u64]) -> KeyRecord {
        KeyRecord {
            acknowledged: acknowledged.map(|(stamp, sequence)| (Timestamp(stamp), by(RUN, sequence))),
            seen: Timestamp(seen),
            unknown: unknown.iter().map(|sequence| by(RUN, *sequence)).collect(),
        }
    }

    fn state_of(record: &KeyRecord, stamp: u64, origin: WriteId) -> Option<KeyState> {
        verify_version(record, RUN, Timestamp(stamp), origin).ok()
    }

    #[test]
    fn key_must_hold_newest_acknowledged_or_unknown_write() {
        let known = record(Some((20, 2)), 20, &[3]);
        assert_eq!(state_of(&known, 20, by(RUN, 2)), Some(KeyState::Expected));
        assert_eq!(state_of(&known, 30, by(RUN, 3)), Some(KeyState::Unknown));
        assert_eq!(state_of(&known, 10, by(RUN, 1)), None, "a lost write");
        assert_eq!(state_of(&known, 10, by(RUN, 3)), None, "a lost write, although the one found is unknown");
        assert_eq!(state_of(&known, 20, by(RUN, 1)), None, "another value under its timestamp");
        assert_eq!(state_of(&known, 30, by(RUN, 4)), None, "a write that failed");
        assert_eq!(state_of(&known, 30, by(RUN - 1, 9)), None, "a write by another program");
    }

    #[test]
    fn key_without_acknowledged_write_must_be_unchanged() {
        let loaded = WriteId { run: RUN, writer: LOADER, sequence: 5 };
        let untouched = record(None, 10, &[]);
        assert_eq!(state_of(&untouched, 10, loaded), Some(KeyState::Expected));
        assert_eq!(state_of(&untouched, 10, by(RUN - 1, 5)), Some(KeyState::Expected));
        assert_eq!(state_of(&untouched, 9, loaded), None, "older than what was read");
        assert_eq!(state_of(&untouched, 11, by(RUN, 1)), None, "a write that returned an error");
    }

    #[test]
    fn counter_must_match_requested_increments() {
        let counter = |unknown| CounterRecord { least: 4, greatest: 7, acknowledged: 4, unknown };
        let counter_state = |counter, value: &str| verify_counter(counter, value.as_bytes()).ok();
        assert_eq!(counter_state(counter(0), "7"), Some(KeyState::Expected));
        assert_eq!(counter_state(counter(1), "8"), Some(KeyState::Unknown));
        assert_eq!(counter_state(counter(0), "8"), None, "added twice");
        assert_eq!(counter_state(counter(1), "6"), None, "lost");
        assert_eq!(counter_state(counter(1), "x"), None);
        assert_eq!(
            counter_state(CounterRecord { acknowledged: 5, ..counter(0) }, "7"),
            None,
            "one sum twice"
        );
        assert_eq!(
            counter_state(CounterRecord { acknowledged: 3, ..counter(0) }, "7"),
            None,
            "a repeat was applied twice"
        );
        assert_eq!(counter_state(CounterRecord::default(), "123"), Some(KeyState::Expected));
    }

    #[test]
    fn first_missing_key_is_reported() {
        let (mut verified, mut next) = (VerifyResult::default(), 0);
        report_missing(&mut verified, &mut next, 0);
        assert_eq!(verified.wrong, 0);
        report_missing(&mut verified, &mut next, 3);
        report_missing(&mut verified, &mut next, 3);
        assert_eq!((verified.wrong, next), (3, 3));
        assert_eq!(verified.first_wrong.as_deref(), Some("k0 is absent, although it was loaded"));
        assert!(verified.summary_lines()[0].starts_with("NOT verified"));
    }
}

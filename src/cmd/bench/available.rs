//! Benchmarks of a prefix with `writes=available`: counts committed and accepted writes separately.
//!
//! The linearizability check treats an accepted write like one with an unknown outcome, because it can take effect at
//! any later time. Acceptance promises more for an increment: it takes effect exactly once. `--check` therefore also
//! waits until each counter contains its committed and accepted increments, and at most the unknown ones in addition.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::bench::keys::{KeyFamily, KeySpace};
use crate::output::failure::{Failure, OrFail};
use crate::output::format;
use nodenomad_client::{Client, Error, ErrorOutcome};
use nodenomad_model::wording::counted;

/// How long the check waits for the outboxes to deliver.
const DELIVERY_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The states of all puts and increments of a run, including the warm-up.
#[derive(Default)]
pub struct AvailableWrites(Mutex<(AvailableReport, BTreeMap<u64, Increments>)>);

#[derive(Clone, Copy, Default)]
struct Increments {
    promised: i64,
    unknown: i64,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct AvailableReport {
    pub committed: u64,
    pub accepted: u64,
    /// With `--check`: the number of counters that have exactly their increments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exact_counters: Option<u64>,
    /// With `--check`: a description of the first counter that does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_wrong: Option<String>,
}

impl AvailableWrites {
    /// Records a write. `counter` is the number of the counter if it was an increment.
    pub fn record(&self, counter: Option<u64>, error: Option<&Error>) {
        let is_accepted = error.and_then(Error::accepted_copies).is_some();
        let (report, counters) = &mut *self.0.lock();
        report.committed += u64::from(error.is_none());
        report.accepted += u64::from(is_accepted);
        let Some(increments) = counter.map(|number| counters.entry(number).or_default()) else { return };
        match error.filter(|_| !is_accepted).map(Error::outcome) {
            None => increments.promised += 1,
            Some(ErrorOutcome::Unknown) => increments.unknown += 1,
            Some(ErrorOutcome::Failed) => {}
        }
    }

    pub fn report(&self) -> AvailableReport {
        self.0.lock().0.clone()
    }

    /// Compares the counters, which must have been absent before the run, with their increments.
    pub async fn check(&self, client: &Client, keys: &KeySpace) -> Result<AvailableReport, Failure> {
        let (mut report, counters) = self.0.lock().clone();
        let (deadline, mut exact) = (Instant::now() + DELIVERY_WAIT, 0);
        for (number, Increments { promised, unknown }) in counters {
            let counter = client.counter(&keys.key(KeyFamily::Numbers, number));
            let found = loop {
                let found =
                    counter.get().await.or_fail(|| format!("cannot read the counter n{number}"))?.value;
                if found >= promised || Instant::now() >= deadline {
                    break found;
                }
                sleep(POLL_INTERVAL).await;
            };
            if (promised..=promised + unknown).contains(&found) {
                exact += 1;
            } else {
                report.first_wrong.get_or_insert_with(|| {
                    format!("n{number} is {found} after {promised} committed or accepted increments and {unknown} unknown ones")
                });
            }
        }
        Ok(AvailableReport { exact_counters: Some(exact), ..report })
    }
}

impl AvailableReport {
    pub fn summary_lines(&self) -> Vec<String> {
        let (committed, accepted) = (format::count(self.committed), format::count(self.accepted));
        let mut lines =
            vec![format!("writes: {committed} committed, {accepted} only accepted (shown as unknown)")];
        match (&self.first_wrong, self.exact_counters) {
            (Some(wrong), _) => lines.push(format!("NOT exact: {wrong}")),
            (None, Some(exact @ 1..)) => {
                lines.push(format!(
                    "  {} each of these increments once",
                    counted(exact, "counter contains", "counters contain")
                ));
            }
            (None, _) => {}
        }
        lines
    }
}

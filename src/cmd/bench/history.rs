//! Linearizability checking for `--check`: records the requests and responses of all clients.
//!
//! During the run, each operation is recorded with its start time, end time and response. Afterwards the
//! history of each key is checked ([`nodenomad_model::reports::history_checker`]). A scan counts as a read of each key in its
//! range, including absent keys. Failed operations are not recorded. They must have changed nothing, and if
//! one did, the check sees a read of a value that was never written.
//!
//! Guarantees: memory is bounded ([`RECORDED_OPS_MAX`]), and lock striping keeps contention between clients
//! low. The check requires that the keys were absent before the run, that nothing else writes them, and that
//! each write has a unique value. It makes no allowance for weaker consistency levels.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use nodenomad_model::reports::history_checker::{
    Action, CasOutcome, Operation, Verdict, check_linearizability,
};
use nodenomad_model::wording::counted;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::bench::keys::KeyFamily;
use crate::bench::value::WriteId;
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

/// Maximum number of recorded operations. Each takes about 80 bytes of memory.
pub const RECORDED_OPS_MAX: u64 = 10_000_000;
/// Number of independently locked stripes.
const STRIPES: u64 = 64;
/// The ID of any value that was not written by this run.
pub const FOREIGN_VALUE: u64 = u64::MAX;

type KeyHistories = BTreeMap<(u8, u64), Vec<Operation>>;

/// The histories of all keys.
pub struct History {
    began: Instant,
    run: u32,
    stripes: Vec<Mutex<KeyHistories>>,
    recorded: AtomicU64,
}

/// The result of the linearizability check.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CheckResult {
    pub keys: u64,
    /// Number of operations recorded for these keys. Each row of a scan counts as one.
    pub operations: u64,
    /// Number of those operations that are writes with an unknown outcome.
    pub unknown: u64,
    /// Number of keys whose history is not linearizable.
    pub wrong: u64,
    /// Number of keys with too many possible orderings to search.
    pub undecided: u64,
    /// A description of the first violation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_wrong: Option<String>,
}

impl History {
    /// Starts an empty history for the run with this ID.
    pub fn new(run: u32) -> History {
        let stripes = (0..STRIPES).map(|_| Mutex::default()).collect();
        History { began: Instant::now(), run, stripes, recorded: AtomicU64::new(0) }
    }

    /// Returns the nanoseconds since the history started.
    pub fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Returns the ID of the value produced by the write `origin`.
    pub fn value_id(&self, origin: WriteId) -> u64 {
        let WriteId { run, writer, sequence } = origin;
        if run == self.run { u64::from(writer) << 48 | sequence } else { FOREIGN_VALUE }
    }

    /// Records an operation that `client` started at `begin` and that has just completed. Once the history is
    /// full, reads are dropped. That can hide a violation, but cannot produce a false one.
    pub fn record_completed(&self, key: (KeyFamily, u64), client: u16, begin: u64, action: Action) {
        if matches!(action, Action::Get { .. }) && self.is_full() {
            return;
        }
        self.record(key, Operation { client: client.into(), begin, end: Some(self.now()), action });
    }

    /// Records a write with an unknown outcome, which may take effect at any time after `begin`.
    pub fn record_unknown(&self, key: (KeyFamily, u64), client: u16, begin: u64, action: Action) {
        self.record(key, Operation { client: client.into(), begin, end: None, action });
    }

    /// Returns true if the limit on recorded operations is reached.
    pub fn is_full(&self) -> bool {
        self.recorded.load(Ordering::Relaxed) >= RECORDED_OPS_MAX
    }

    fn record(&self, (family, number): (KeyFamily, u64), operation: Operation) {
        self.recorded.fetch_add(1, Ordering::Relaxed);
        let mut histories = self.stripes[(number % STRIPES) as usize].lock();
        histories.entry((family as u8, number)).or_default().push(operation);
    }

    /// Checks the histories of all keys. Blocks the thread.
    pub fn check(&self, ui: &Ui) -> CheckResult {
        let mut checked = CheckResult::default();
        let all = self.stripes.iter().map(|stripe| stripe.lock().len() as u64).sum();
        let mut progress = Progress::start(ui, "checking", Unit::Keys, Some(all));
        for stripe in &self.stripes {
            for ((family, number), operations) in std::mem::take(&mut *stripe.lock()) {
                checked.add(&format!("{}{number}", family as char), &operations);
                progress.set_position(checked.keys);
            }
        }
        progress.finish();
        checked
    }
}

impl CheckResult {
    fn add(&mut self, key: &str, operations: &[Operation]) {
        self.keys += 1;
        self.operations += operations.len() as u64;
        self.unknown += operations.iter().filter(|operation| operation.end.is_none()).count() as u64;
        match check_linearizability(operations) {
            Verdict::Linearizable => {}
            Verdict::Undecided => self.undecided += 1,
            Verdict::Impossible { operation, state } => {
                self.wrong += 1;
                let description = describe(&operations[operation]);
                let held = state.map_or("nothing".to_owned(), |value| format!("{value:#x}"));
                self.first_wrong.get_or_insert_with(|| {
                    format!(
                        "{key}: {description}; no valid ordering explains this; in the closest one the key \
                         held {held}"
                    )
                });
            }
        }
    }

    /// Returns the summary lines for the report.
    pub fn summary_lines(&self) -> Vec<String> {
        let [unknown, wrong, undecided] = [self.unknown, self.wrong, self.undecided].map(format::count);
        let keys = counted(self.keys, "key", "keys");
        let operations = counted(self.operations, "operation", "operations");
        let mut lines = vec![match (self.wrong, self.undecided) {
            (0, 0) => format!("checked: {operations} on {keys} are linearizable"),
            (0, _) => format!("NOT decided: too many orderings to search for {undecided} of {keys}"),
            _ => format!("NOT linearizable: {wrong} of {keys} ({operations})"),
        }];
        lines.extend(self.first_wrong.clone());
        if self.unknown > 0 {
            lines.push(format!("  {unknown} of the operations are writes with an unknown outcome"));
        }
        lines
    }
}

/// Describes an operation and its response.
fn describe(operation: &Operation) -> String {
    let value = |value: Option<u64>| value.map_or("nothing".to_owned(), |value| format!("{value:#x}"));
    let what = match operation.action {
        Action::Get { found } => format!("read {}", value(found)),
        Action::Put { value } => format!("wrote {value:#x}"),
        Action::Delete { existed } => format!("deleted the key (existed: {existed:?})"),
        Action::Cas { expected, value: new, told: outcome } => {
            let expected = value(expected);
            match outcome {
                CasOutcome::Done => format!("replaced {expected} with {new:#x}"),
                CasOutcome::Failed { found } => format!("found {} instead of {expected}", value(found)),
                CasOutcome::Unknown => format!("may have replaced {expected} with {new:#x}"),
            }
        }
        Action::Incr { by, sum } => format!("added {by} and received {sum:?}"),
    };
    let at_s = |ns: u64| ns as f64 / 1e9;
    let end = operation.end.map_or("?".to_owned(), |end| format!("{:.6}", at_s(end)));
    format!("client {} {what} between {:.6} and {end} s", operation.client, at_s(operation.begin))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::ui::ColorChoice;

    const KEY: (KeyFamily, u64) = (KeyFamily::Values, 7);

    fn origin(run: u32, sequence: u64) -> WriteId {
        WriteId { run, writer: 3, sequence }
    }

    #[test]
    fn accepts_valid_history_and_reports_violation() {
        let ui = Ui::new(None, ColorChoice::Never, true, false);
        let history = History::new(1);
        let value = history.value_id(origin(1, 5));
        history.record_completed(KEY, 3, history.now(), Action::Put { value });
        history.record_completed(KEY, 4, history.now(), Action::Get { found: Some(value) });
        history.record_unknown((KeyFamily::Numbers, 7), 3, history.now(), Action::Incr { by: 1, sum: None });
        let checked = history.check(&ui);
        assert_eq!((checked.keys, checked.operations, checked.unknown, checked.wrong), (2, 3, 1, 0));

        let history = History::new(1);
        history.record_completed(
            KEY,
            3,
            history.now(),
            Action::Get { found: Some(history.value_id(origin(2, 5))) },
        );
        let checked = history.check(&ui);
        assert_eq!(checked.wrong, 1);
        let why = checked.first_wrong.unwrap();
        assert!(why.starts_with("k7: client 3 read 0xffffffffffffffff between"), "{why}");
    }
}

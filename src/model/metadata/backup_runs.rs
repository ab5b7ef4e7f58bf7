//! The list of running backups and restores, kept with leases: a run that stops reporting disappears.
//!
//! No backup or restore depends on the list. The removal of deleted vertices waits while it has a restore.

use crate::wire::{BackupRun, BackupRunState, BackupRuns};

/// Maximum number of runs in the list.
pub const RUNS_MAX: usize = 16;
/// The interval between the reports of a run, in milliseconds.
pub const REPORT_INTERVAL_MS: u64 = 5_000;
/// A run in progress expires this many milliseconds after its last report.
pub const RUNNING_KEPT_MS: u64 = 6 * REPORT_INTERVAL_MS;
/// A run expires this many milliseconds after it has ended.
pub const ENDED_KEPT_MS: u64 = 3_600_000;

impl BackupRun {
    fn has_ended(&self) -> bool {
        self.state() != BackupRunState::RunRunning
    }
}

impl BackupRuns {
    /// Returns the list without the runs that have expired at `now_ms`.
    pub fn unexpired(mut self, now_ms: u64) -> BackupRuns {
        self.runs.retain(|run| {
            let kept_ms = if run.has_ended() { ENDED_KEPT_MS } else { RUNNING_KEPT_MS };
            now_ms.saturating_sub(run.updated_at_ms) <= kept_ms
        });
        self
    }

    /// Returns the list after a report, or `None` if the report is ignored: it was delayed until after the end of its
    /// run, or the list is full of other runs in progress.
    pub fn with_report(self, report: BackupRun, now_ms: u64) -> Option<BackupRuns> {
        let mut runs = self.unexpired(now_ms).runs;
        let report = BackupRun { started_at_ms: now_ms, updated_at_ms: now_ms, ..report };
        match runs.iter_mut().find(|run| run.id == report.id && run.user == report.user) {
            Some(run) if run.has_ended() => return None,
            Some(run) => *run = BackupRun { started_at_ms: run.started_at_ms, ..report },
            None => {
                if runs.len() >= RUNS_MAX {
                    runs.remove(runs.iter().position(BackupRun::has_ended)?);
                }
                runs.push(report);
            }
        }
        Some(BackupRuns { runs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use BackupRunState::{RunDone, RunRunning};

    fn run(id: u64, state: BackupRunState) -> BackupRun {
        BackupRun { id, state: state.into(), ..BackupRun::default() }
    }

    #[test]
    fn silent_run_expires_sooner_than_an_ended_run() {
        let list = BackupRuns::default().with_report(run(1, RunRunning), 100).unwrap();
        let list =
            list.with_report(run(2, RunRunning), 100).unwrap().with_report(run(2, RunDone), 200).unwrap();
        assert_eq!((list.runs[1].started_at_ms, list.runs[1].updated_at_ms), (100, 200));
        assert_eq!(list.clone().with_report(run(2, RunRunning), 300), None, "a delayed report");
        let ids = |now_ms| list.clone().unexpired(now_ms).runs.iter().map(|run| run.id).collect::<Vec<_>>();
        assert_eq!(ids(100 + RUNNING_KEPT_MS), [1, 2]);
        assert_eq!(ids(101 + RUNNING_KEPT_MS), [2]);
        assert_eq!(ids(201 + ENDED_KEPT_MS), [0; 0]);
    }

    #[test]
    fn full_list_drops_only_ended_runs() {
        let mut list = BackupRuns::default();
        for id in 0..RUNS_MAX as u64 {
            list = list.with_report(run(id, RunRunning), 0).unwrap();
        }
        assert_eq!(list.clone().with_report(run(99, RunRunning), 0), None);
        let list = list.with_report(run(3, RunDone), 0).unwrap().with_report(run(99, RunRunning), 0).unwrap();
        assert_eq!(list.runs.len(), RUNS_MAX);
        assert!(list.runs.iter().all(|run| run.id != 3) && list.runs[RUNS_MAX - 1].id == 99);
    }
}

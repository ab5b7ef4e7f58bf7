//! All jobs of a cluster, and the rules that involve several of them: reservations, freezes, holds and expiry.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use super::rows::progress_key;
use super::wire::job_request::Kind;
use super::wire::{DataJob, JobClaim, JobState, Migrate};
use crate::clock::time::Timestamp;
use crate::data::key::KeyRange;
use crate::metadata::backup::UndoHold;

/// Maximum number of unfinished jobs in a cluster.
pub const UNFINISHED_MAX: usize = 64;
/// Number of a user's ended jobs that keep their undo windows.
pub const UNDOABLE_PER_USER_MAX: usize = 64;
/// Number of a user's ended jobs that stay listed.
pub const RECORDS_PER_USER_MAX: usize = 128;
/// Number of ended jobs that stay listed in a cluster.
pub const JOBS_MAX: usize = 2048;
/// How long an ended job stays listed, in milliseconds.
const LISTED_MS: u64 = 7 * 24 * 3_600_000;

/// The jobs in the cluster metadata. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct DataJobs {
    all: Arc<BTreeMap<u64, Arc<DataJob>>>,
    /// A copy of the unfinished jobs, because every write looks for freezes.
    unfinished: Arc<BTreeMap<u64, Arc<DataJob>>>,
    last_id: u64,
}

/// Why the jobs do not allow a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteRefusal {
    /// The writer knows a newer state of its job than this node.
    #[error("this node has not received the latest state of job {0} yet")]
    Outdated(u64),
    /// The writer's job has left the generation of its claim.
    #[error("job {0} is no longer running")]
    Revoked(u64),
    /// Another job has frozen the key.
    #[error("job {0} has frozen these keys until it ends")]
    Frozen(u64),
}

/// What is due for an ended job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cleanup {
    /// Extends the undo window to this many milliseconds.
    ExtendWindow(u64),
    /// Ends the undo window early, for this reason.
    EndWindow(String),
    /// Deletes the progress row and the receipts.
    DeleteRows,
    /// Deletes the record.
    DeleteRecord,
}

impl DataJobs {
    /// Applies the current value of a job's record.
    pub fn set(&mut self, id: u64, stored: Option<&[u8]>) -> Result<(), prost::DecodeError> {
        let job = stored.map(DataJob::decode).transpose()?.map(Arc::new);
        let unfinished = job.clone().filter(|job| job.is_unfinished());
        for (jobs, job) in [(&mut self.all, job), (&mut self.unfinished, unfinished)] {
            match job {
                Some(job) => Arc::make_mut(jobs).insert(id, job),
                None => Arc::make_mut(jobs).remove(&id),
            };
        }
        Ok(())
    }

    /// Applies the current value of the counter of jobs.
    pub fn set_last_id(&mut self, stored: Option<&[u8]>) {
        self.last_id = stored.and_then(|it| it.try_into().ok()).map_or(0, u64::from_be_bytes);
    }

    /// The ID of the newest job, or 0.
    pub fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Returns the job with this ID.
    pub fn get(&self, id: u64) -> Option<&Arc<DataJob>> {
        self.all.get(&id)
    }

    /// Returns all jobs, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<DataJob>> {
        self.all.values()
    }

    /// Returns the jobs that reserve their spans, oldest first.
    pub fn unfinished(&self) -> impl Iterator<Item = &Arc<DataJob>> {
        self.unfinished.values()
    }

    /// Returns the unfinished job that reverts this one.
    pub fn undo_of(&self, id: u64) -> Option<&Arc<DataJob>> {
        self.unfinished().find(|job| job.undoes() == Some(id))
    }

    /// Returns an earlier job that must end or halt before this one can continue.
    pub fn predecessor(&self, job: &DataJob) -> Option<&Arc<DataJob>> {
        let spans = job.key_spans();
        let earlier = self.unfinished.range(..job.id).map(|(_, other)| other);
        earlier.filter(|other| other.is_active()).find(|other| spans.iter().any(|span| other.overlaps(span)))
    }

    /// Returns the job that a repeated command continues, or whose result it has missed. Deletions never attach,
    /// because the earlier one may already have passed the keys that the later one must delete.
    pub fn identical(&self, kind: &Kind) -> Option<&Arc<DataJob>> {
        let is_resumable = |job: &DataJob| {
            matches!(job.state(), JobState::Running | JobState::Paused | JobState::Stopped)
                && self.undo_of(job.id).is_none()
        };
        self.iter().rev().find(|job| match (kind, job.kind()) {
            (Kind::Delete(_) | Kind::RestoreBackup(_), _) | (_, None) => false,
            (Kind::Migrate(new), Some(Kind::Migrate(old))) => {
                let is_unseen = job.state() == JobState::Done && !job.is_acknowledged;
                let old = Migrate { restart: false, ignore_unfinished: new.ignore_unfinished, ..old.clone() };
                old == *new && (is_resumable(job) || is_unseen)
            }
            (Kind::ApplySchema(new), Some(Kind::ApplySchema(old))) => {
                new.text == old.text && is_resumable(job)
            }
            (_, Some(old)) => kind == old && is_resumable(job),
        })
    }

    /// Checks that a claim belongs to the current generation of a running job, and returns that job.
    pub fn claimed(&self, claim: JobClaim) -> Result<&Arc<DataJob>, WriteRefusal> {
        match self.get(claim.job) {
            Some(job) if job.claim() == claim && job.state() == JobState::Running => Ok(job),
            Some(job) if job.generation < claim.generation => Err(WriteRefusal::Outdated(claim.job)),
            None if self.last_id < claim.job => Err(WriteRefusal::Outdated(claim.job)),
            _ => Err(WriteRefusal::Revoked(claim.job)),
        }
    }

    /// Checks that no job other than the writer's own has frozen a key, which is given in its stored form.
    pub fn check_frozen(&self, stored: &[u8], claim: Option<JobClaim>) -> Result<(), WriteRefusal> {
        let mut frozen = self.unfinished().filter(|job| job.is_frozen && claim != Some(job.claim()));
        let found = frozen.find(|job| job.spans.iter().any(|span| span.contains(stored)));
        found.map_or(Ok(()), |job| Err(WriteRefusal::Frozen(job.id)))
    }

    /// Returns the history that the jobs need. Every hold also covers the meta shard.
    pub fn holds(&self) -> Vec<UndoHold> {
        let hold = |job: &Arc<DataJob>| {
            let is_undoable = job.undo_obstacle.is_empty();
            let Some(until_ms) = job.undo_until_ms() else {
                let reads_history = matches!(job.kind(), Some(Kind::RestoreHistory(_) | Kind::Undo(_)));
                let mut ranges = if is_undoable || reads_history || job.is_cut || job.merges_backup() {
                    job.key_spans()
                } else {
                    Vec::new()
                };
                // A page of a restore can scan for longer than the retention period.
                ranges.extend(reads_history.then(|| KeyRange::of(&progress_key(job.id))));
                return Some(UndoHold { since: Timestamp(job.history_since), until_ms: u64::MAX, ranges });
            };
            (is_undoable && (job.state() == JobState::Done || job.has_kept_keys)).then(|| UndoHold {
                since: Timestamp(job.started_at),
                until_ms,
                ranges: job.key_spans(),
            })
        };
        self.iter().filter_map(hold).collect()
    }

    /// Returns the next step in the life of each ended job, with the time from which it is due.
    pub fn cleanups(&self) -> Vec<(u64, &Arc<DataJob>, Cleanup)> {
        // An undo reads the receipts of its own job, and those of the later jobs that were undone.
        let needed_from = self.unfinished().filter_map(|job| job.undoes()).min().unwrap_or(u64::MAX);
        let is_needed = |job: &DataJob| {
            let is_reversal =
                job.undoes().is_some() || matches!(job.state(), JobState::Undone | JobState::Cancelled);
            self.undo_of(job.id).is_some() || job.id > needed_from && is_reversal
        };
        let mut per_user = BTreeMap::<(&str, bool), usize>::new();
        let mut steps = Vec::new();
        for (position, job) in self.iter().rev().filter(|job| !job.is_unfinished()).enumerate() {
            // Refusals and dry runs are counted apart, so that they shorten no undo window.
            let is_attempt = job.state() == JobState::Failed || job.choice().dry_run;
            let newer = per_user.entry((job.user.as_str(), is_attempt)).or_default();
            let rank = std::mem::replace(newer, *newer + 1);
            // Without its record, a repeated command would change the rows a second time.
            let is_unseen = matches!(job.kind(), Some(Kind::Migrate(_))) && !job.is_acknowledged;
            let is_surplus = position >= JOBS_MAX || rank >= RECORDS_PER_USER_MAX && !is_unseen;
            let ended_ms = Timestamp(job.ended_at).ms();
            let (due_ms, step) = match job.is_cleaned {
                true => (if is_surplus { 0 } else { ended_ms + LISTED_MS }, Cleanup::DeleteRecord),
                false if is_needed(job) => continue,
                false if job.undo_window_ms > 0 && (is_surplus || rank >= UNDOABLE_PER_USER_MAX) => {
                    (0, Cleanup::EndWindow(format!("{UNDOABLE_PER_USER_MAX} later jobs have ended")))
                }
                false => (ended_ms + job.undo_window_ms, Cleanup::DeleteRows),
            };
            steps.push((due_ms, job, step));
        }
        steps
    }
}

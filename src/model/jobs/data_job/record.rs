//! The state machine of one job, and what each user may do with it.
//!
//! | order | running | paused, stopped | ended |
//! |---|---|---|---|
//! | pause | paused | | refused |
//! | resume | | running | refused |
//! | forget | forgotten | forgotten | the undo window ends |

use super::restore::RENAMED_PREFIX;
use super::wire::job_request::Kind;
use super::wire::{
    DataJob, JobClaim, JobError, JobOrder, JobProgress, JobRequest, JobState, OnConflict, Range,
    RestoreChoice,
};
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::jobs::bulk::{self, Refusal};
use crate::metadata::access::{Directory, Permissions, Rule, Verb};
use crate::version::ClusterVersion;

/// Distinguishes the claim of a job from that of a guard in [`crate::wire::FenceMark::since`].
const CLAIM_FLAG: u64 = 1 << 63;
/// The low bits of a claim hold the job's ID, and the others its generation.
const CLAIM_ID_BITS: u32 = 40;

/// Why a job cannot be started or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobRefusal {
    /// The job is not in a state that allows the order.
    #[error("job {job} is {state}")]
    State {
        /// The job.
        job: u64,
        /// The name of its state.
        state: &'static str,
    },
    /// The job's changes cannot be reverted.
    #[error("job {job} cannot be undone: {obstacle}")]
    NoUndo {
        /// The job.
        job: u64,
        /// The reason.
        obstacle: String,
    },
    /// Only the job's own client can make it advance.
    #[error("job {0} is a restore from a backup, which only its own command can pause or continue")]
    ClientDriven(u64),
    /// A recovery has stopped the job permanently.
    #[error("job {0} cannot continue, because its progress may have been lost; see nomad job show {0}")]
    Cut(u64),
    /// The order is unknown, or is for another kind of job.
    #[error("job {0} does not accept this order")]
    Order(u64),
}

/// Checks that a user has all `needs`. `None` stands for a member, which has every permission.
pub fn grants(access: &Directory, user: Option<&str>, needs: &[Rule]) -> Result<(), Refusal> {
    let Some(name) = user.filter(|_| access.is_enforced()) else { return Ok(()) };
    match access.user(name) {
        Some(user) => bulk::check_permissions(needs, &user.rights),
        None => bulk::check_permissions(needs, &Permissions::default()),
    }
}

impl JobClaim {
    /// Returns the value of [`crate::wire::FenceMark::since`] in the job's writes.
    pub fn mark(self) -> u64 {
        CLAIM_FLAG | self.generation << CLAIM_ID_BITS | self.job
    }

    /// The inverse of [`JobClaim::mark`]. Returns `None` for the claim of a guard.
    pub fn from_mark(since: u64) -> Option<JobClaim> {
        let generation = (since & !CLAIM_FLAG) >> CLAIM_ID_BITS;
        (since & CLAIM_FLAG != 0).then_some(JobClaim { job: since % (1 << CLAIM_ID_BITS), generation })
    }
}

impl JobRequest {
    /// From this version on, a deletion can be limited to older keys with [`JobRequest::written_until`].
    pub const WRITTEN_UNTIL_SINCE: ClusterVersion = ClusterVersion(6);
}

impl JobState {
    /// The name in listings and messages.
    pub fn name(self) -> &'static str {
        match self {
            JobState::Running => "running",
            JobState::Paused => "paused",
            JobState::Stopped => "stopped",
            JobState::Done => "done",
            JobState::Failed => "failed",
            JobState::Undone => "undone",
            JobState::Cancelled => "cancelled",
            JobState::Forgotten => "forgotten",
        }
    }
}

impl DataJob {
    /// The operation. `None` if a later release has written the record.
    pub fn kind(&self) -> Option<&Kind> {
        self.request.as_ref()?.kind.as_ref()
    }

    /// The claim of the job's current generation.
    pub fn claim(&self) -> JobClaim {
        JobClaim { job: self.id, generation: self.generation }
    }

    /// The keys that the request names.
    pub fn keys(&self) -> KeyRange {
        let parsed = self.range.as_ref().and_then(|range| range.parse().ok());
        parsed.unwrap_or_else(|| KeyRange::user().without_hidden())
    }

    /// The ranges that the job may change, in key order.
    pub fn key_spans(&self) -> Vec<KeyRange> {
        self.spans.iter().filter_map(|span| span.parse().ok()).collect()
    }

    /// The key selection and the conflict policy of an undo or a restore.
    pub fn choice(&self) -> RestoreChoice {
        self.request.as_ref().and_then(|request| request.choice.clone()).unwrap_or_default()
    }

    /// The ranges that an undo or a restore selects, in key order.
    pub fn restored_ranges(&self) -> Vec<KeyRange> {
        self.choice().spans(&self.keys())
    }

    /// The counts, as of the last time that the job halted or ended.
    pub fn counts(&self) -> JobProgress {
        self.progress.clone().unwrap_or_default()
    }

    /// The user whose permissions the job uses, in the form that [`grants`] takes.
    pub fn owner(&self) -> Option<&str> {
        Some(self.user.as_str()).filter(|user| !user.is_empty())
    }

    /// The permissions that running or controlling the job needs.
    pub fn needs(&self) -> Vec<Rule> {
        let all = [Verb::Config, Verb::Read, Verb::Write];
        let verbs: Vec<Verb> =
            all.into_iter().filter(|verb| self.verbs.contains(&verb.to_string())).collect();
        let mut needs = bulk::needs(&verbs, &self.keys());
        if self.choice().on_conflict() == OnConflict::Rename {
            // A copy under another name reveals the value.
            needs.extend(bulk::needs(&[Verb::Read], &self.keys()));
            let renamed = |need: Rule| Rule { prefix: [RENAMED_PREFIX, &need.prefix[..]].concat(), ..need };
            needs.extend(bulk::needs(&[Verb::Read, Verb::Write], &self.keys()).into_iter().map(renamed));
        }
        needs
    }

    /// Whether the job still reserves its spans.
    pub fn is_unfinished(&self) -> bool {
        self.is_halting || matches!(self.state(), JobState::Running | JobState::Paused | JobState::Stopped)
    }

    /// Whether the job may still change something without another order.
    pub fn is_active(&self) -> bool {
        self.is_halting || self.state() == JobState::Running
    }

    /// Whether the job is known to have changed something. This is final only once the job is no longer active.
    pub fn has_effects(&self) -> bool {
        let counts = self.counts();
        let has_renamed = counts.report.is_some_and(|report| report.renamed > 0) && !self.choice().dry_run;
        self.has_defined || counts.changed > 0 || has_renamed
    }

    /// Whether the job's rows come from a client.
    pub fn is_client_driven(&self) -> bool {
        matches!(self.kind(), Some(Kind::RestoreBackup(_)))
    }

    /// Whether the job deletes a range of keys.
    pub fn is_deletion(&self) -> bool {
        matches!(self.kind(), Some(Kind::Delete(_)))
    }

    /// Whether an undo can bring back a key that a client has deleted again while it was absent.
    pub fn may_miss_deletes(&self) -> bool {
        !self.records_deletes && (self.is_deletion() || self.counts().deleted > 0)
    }

    /// The timestamp after which a write takes its key out of this deletion.
    pub fn written_until(&self) -> Option<Timestamp> {
        self.request
            .as_ref()
            .map(|request| Timestamp(request.written_until))
            .filter(|at| *at != Timestamp::ZERO)
    }

    /// The job that this one reverts.
    pub fn undoes(&self) -> Option<u64> {
        if let Some(Kind::Undo(undo)) = self.kind() { Some(undo.job) } else { None }
    }

    /// Whether the job may change a key of `range`.
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.spans.iter().any(|span| span.overlaps(range))
    }

    /// When the job's receipts expire, in milliseconds since 1970. `None` while the job is unfinished.
    pub fn undo_until_ms(&self) -> Option<u64> {
        (!self.is_unfinished()).then(|| Timestamp(self.ended_at).ms() + self.undo_window_ms)
    }

    /// Whether the job has ended, and has an open undo window that is shorter than `window_ms`.
    pub fn can_extend_window(&self, window_ms: u64, now_ms: u64) -> bool {
        (1..window_ms).contains(&self.undo_window_ms) && self.undo_until_ms() > Some(now_ms)
    }

    /// Fails unless the job's changes can be reverted, as far as its record shows.
    pub fn check_undo(&self, now_ms: u64) -> Result<(), JobRefusal> {
        let obstacle = match self.state() {
            JobState::Failed | JobState::Undone | JobState::Cancelled | JobState::Forgotten
                if !self.has_kept_keys =>
            {
                return Err(self.wrong_state());
            }
            _ if !self.undo_obstacle.is_empty() => &self.undo_obstacle,
            _ if self.undo_until_ms().is_some_and(|until_ms| until_ms <= now_ms) => {
                "its undo window has ended"
            }
            _ => return Ok(()),
        };
        Err(JobRefusal::NoUndo { job: self.id, obstacle: obstacle.to_owned() })
    }

    /// Records the end of a job that reverts this one.
    pub fn finish_undo(&mut self, undo: &DataJob, now: Timestamp) {
        let choice = undo.choice();
        match undo.state() {
            JobState::Done if !choice.dry_run && choice.ranges.is_empty() => {
                if !self.has_kept_keys {
                    self.enter(
                        if self.is_unfinished() { JobState::Cancelled } else { JobState::Undone },
                        now,
                    );
                }
                self.has_kept_keys = undo.counts().report.is_some_and(|report| report.kept > 0);
            }
            // Resuming this job would skip the rows that were reverted.
            JobState::Forgotten if self.is_unfinished() && undo.has_effects() => {
                self.enter(JobState::Forgotten, now)
            }
            _ => {}
        }
    }

    /// Records why the job can no longer be undone, and releases its history and its receipts.
    pub fn give_up_undo(&mut self, obstacle: &str) {
        self.undo_window_ms = 0;
        if self.undo_obstacle.is_empty() {
            obstacle.clone_into(&mut self.undo_obstacle);
        }
    }

    /// Executes a user's order. An order that has been executed before changes nothing.
    pub fn obey(&mut self, order: JobOrder, now: Timestamp) -> Result<(), JobRefusal> {
        match (order, self.state()) {
            (JobOrder::Pause | JobOrder::Resume, _) if self.is_client_driven() => {
                return Err(JobRefusal::ClientDriven(self.id));
            }
            (JobOrder::Resume, _) if self.is_cut => return Err(JobRefusal::Cut(self.id)),
            (JobOrder::Pause, JobState::Running) => self.enter(JobState::Paused, now),
            (JobOrder::Resume, JobState::Paused | JobState::Stopped) => self.enter(JobState::Running, now),
            (JobOrder::Pause, JobState::Paused | JobState::Stopped)
            | (JobOrder::Resume, JobState::Running) => {}
            (JobOrder::Pause | JobOrder::Resume, _) => return Err(self.wrong_state()),
            (JobOrder::Forget, state) => {
                if matches!(state, JobState::Running | JobState::Paused | JobState::Stopped) {
                    self.enter(JobState::Forgotten, now);
                }
                self.is_acknowledged = true;
                self.give_up_undo("it was forgotten");
            }
            (JobOrder::Acknowledge, _) => self.is_acknowledged |= !self.is_unfinished(),
            (JobOrder::Report | JobOrder::Finish | JobOrder::Unspecified, _) => {
                return Err(JobRefusal::Order(self.id));
            }
        }
        Ok(())
    }

    /// Changes the state, which starts a new generation.
    pub fn enter(&mut self, state: JobState, now: Timestamp) {
        // The last page of a complete job has marked the progress row, so no other page can follow.
        self.is_halting = self.is_active() && !matches!(state, JobState::Running | JobState::Done)
            || self.is_client_driven() && self.is_active();
        self.set_state(state);
        self.generation += 1;
        self.is_frozen = self.freezes && state == JobState::Running;
        if state == JobState::Running {
            self.error = None;
        }
        if state == JobState::Done {
            self.halted_at = now.0;
        }
        if !self.is_unfinished() && self.ended_at == 0 {
            self.ended_at = now.0;
        }
    }

    /// Stops the job because of an error.
    pub fn stop(&mut self, error: JobError, now: Timestamp) {
        self.enter(JobState::Stopped, now);
        self.error = Some(error);
    }

    /// Records that no page of an earlier generation can commit any more, and what those pages have done.
    pub fn finish_halting(&mut self, progress: JobProgress, now: Timestamp) {
        self.progress = Some(progress);
        self.is_halting = false;
        self.halted_at = now.0;
        let is_rolled_back = self.error.as_ref().is_some_and(|error| error.is_rolled_back);
        if self.state() == JobState::Stopped && !self.is_cut && (is_rolled_back || !self.has_effects()) {
            self.set_state(JobState::Failed);
            self.give_up_undo("it has changed nothing");
        }
        if !self.is_unfinished() {
            self.ended_at = now.0;
        }
    }

    /// Removes everything that can quote the job's keys or values.
    pub fn redact(&mut self) {
        let whole = Range::new(&KeyRange::new(Key::FIRST_USER, None));
        match self.request.as_mut().and_then(|request| request.kind.as_mut()) {
            Some(Kind::Delete(range)) => *range = whole,
            Some(Kind::Migrate(migrate)) => {
                *migrate =
                    super::wire::Migrate { name: std::mem::take(&mut migrate.name), ..Default::default() };
            }
            Some(Kind::ApplySchema(apply)) => apply.text.clear(),
            Some(Kind::DropGraph(prefix)) => prefix.clear(),
            Some(Kind::RestoreHistory(restore)) => restore.range = None,
            Some(Kind::RestoreBackup(restore)) => {
                restore.range = None;
                restore.arguments.clear();
                restore.gaps.clear();
            }
            Some(Kind::DropSchema(_) | Kind::DropView(_) | Kind::Undo(_)) | None => {}
        }
        if let Some(choice) = self.request.as_mut().and_then(|request| request.choice.as_mut()) {
            choice.ranges.clear();
        }
        self.range = None;
        self.spans.clear();
        self.memory.clear();
        self.warnings.clear();
        self.error = self.error.take().map(|error| JobError { code: error.code, ..JobError::default() });
        self.hide_rows();
    }

    /// Removes the names and values of single rows. A user who may control the job knows everything else.
    pub fn hide_rows(&mut self) {
        if let Some(progress) = &mut self.progress {
            progress.next.clear();
            progress.kept_examples.clear();
            progress.report.iter_mut().for_each(|report| report.conflicts.clear());
        }
        if let Some(error) = &mut self.error {
            error.examples.clear();
            error.key.clear();
        }
    }

    fn wrong_state(&self) -> JobRefusal {
        JobRefusal::State { job: self.id, state: self.state().name() }
    }
}

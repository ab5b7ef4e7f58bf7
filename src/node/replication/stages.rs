//! Collects the [`Milestones`] of a request while it runs, without allocation.
//!
//! The request's [`Timeline`] is a task-local value of its future, so the code on its path needs no extra argument.
//! Outside [`record`], as for a node's internal writes, marking a milestone does nothing.
//!
//! All writes of a log entry share its milestones. An [`EntryTracker`] takes those times once per entry, and the
//! proposer returns them with each write's outcome.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::id::ShardId;
use nodenomad_model::requests::stages::{Milestone, Milestones};
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;
use tokio::time::Instant;

tokio::task_local! {
    static TIMELINE: Cell<Timeline>;
}

/// The progress of one request.
#[derive(Clone, Copy, Debug)]
pub struct Timeline {
    pub received: Instant,
    pub milestones: Milestones,
    /// The shard and the index of the log entry that carried the request.
    pub entry: Option<(ShardId, u64)>,
    /// How long the last follower of the quorum took to make that entry durable. 0 if unknown.
    pub follower_fsync_us: u32,
    /// Whether admission control has found the request's caller to be light.
    pub is_light: bool,
}

/// The progress of one log entry on its leader.
#[derive(Clone, Copy, Debug)]
pub struct EntryTimes {
    shard: ShardId,
    /// 0 until the entry is appended.
    index: u64,
    /// How long the proposer has waited for the clients of the previous entry.
    commit_delay: Option<Duration>,
    proposed: Instant,
    synced: Option<Instant>,
    committed: Option<Instant>,
    applied: Option<Instant>,
    follower_fsync_us: u32,
}

/// The times of the entries that a replica's proposer has in flight, oldest first. An entry is identified by its buffer,
/// because it has no index until it is appended. Clones share state.
#[derive(Clone, Default)]
pub struct EntryTracker(Arc<Mutex<Vec<(Bytes, EntryTimes)>>>);

/// A future whose milestones are recorded.
pub type Recorded<F> = TaskLocalFuture<Cell<Timeline>, F>;

/// Continues `timeline` with the milestones that `work` reaches.
pub fn record<F: Future>(timeline: Timeline, work: F) -> Recorded<F> {
    TIMELINE.scope(Cell::new(timeline), work)
}

/// Awaits a recorded future, and returns its result and its timeline.
pub async fn finish<F: Future>(mut work: Pin<&mut Recorded<F>>) -> (F::Output, Timeline) {
    let output = work.as_mut().await;
    (output, work.take_value().expect("a timeline is taken only once").get())
}

/// The timeline of the current request, for a task that continues the request.
pub fn current() -> Timeline {
    TIMELINE.try_with(Cell::get).unwrap_or_else(|_| Timeline::new(Instant::now()))
}

/// Changes the timeline of the current request, if there is one.
pub fn update(change: impl FnOnce(&mut Timeline)) {
    let _ = TIMELINE.try_with(|cell| {
        let mut timeline = cell.get();
        change(&mut timeline);
        cell.set(timeline);
    });
}

impl Timeline {
    pub fn new(received: Instant) -> Timeline {
        Timeline {
            received,
            milestones: Milestones::default(),
            entry: None,
            follower_fsync_us: 0,
            is_light: false,
        }
    }

    pub fn reach(&mut self, milestone: Milestone, at: Instant) {
        self.milestones.reach(milestone, at.saturating_duration_since(self.received));
    }

    /// Records that a read can proceed. Only the first key of a request counts.
    pub fn confirm(&mut self) {
        if self.milestones.last().0 == Milestone::Admitted {
            self.reach(Milestone::Confirmed, Instant::now());
        }
    }

    /// Adds the milestones of the entry that carried the request.
    pub fn add_entry(&mut self, entry: EntryTimes) {
        self.entry = Some((entry.shard, entry.index));
        self.follower_fsync_us = entry.follower_fsync_us;
        for (milestone, at) in [
            (Milestone::Delayed, entry.commit_delay.map(|delay| entry.proposed - delay)),
            (Milestone::Proposed, Some(entry.proposed)),
            (Milestone::Synced, entry.synced),
            (Milestone::Committed, entry.committed),
            (Milestone::Applied, entry.applied),
        ] {
            at.into_iter().for_each(|at| self.reach(milestone, at));
        }
    }

    /// Completes the timeline of a write that timed out without an outcome. An entry takes the whole queue unless it
    /// is full, so the write is assumed to be in the first entry in flight that was proposed after the write was queued.
    pub fn add_entry_in_flight(&mut self, tracker: &EntryTracker) {
        let (last, after) = self.milestones.last();
        let queued = self.received + after;
        let in_flight =
            tracker.0.lock().iter().map(|(_, entry)| *entry).find(|entry| entry.proposed >= queued);
        if let Some(entry) = in_flight
            && last == Milestone::Queued
        {
            self.add_entry(entry);
        }
    }
}

impl EntryTracker {
    /// Starts to track the entry that is about to be proposed.
    pub fn begin(&self, shard: ShardId, encoded: Bytes, commit_delay: Option<Duration>) {
        let times = EntryTimes {
            shard,
            index: 0,
            commit_delay,
            proposed: Instant::now(),
            synced: None,
            committed: None,
            applied: None,
            follower_fsync_us: 0,
        };
        self.0.lock().push((encoded, times));
    }

    /// Notes the index of a proposal that is being appended to the log. Returns false if it is not tracked, as on
    /// a follower.
    pub fn appended(&self, encoded: &Bytes, index: u64) -> bool {
        let mut entries = self.0.lock();
        let tracked = entries.iter_mut().find(|(own, _)| own.as_ptr() == encoded.as_ptr());
        tracked.map(|(_, entry)| entry.index = index).is_some()
    }

    /// Returns true if every entry in flight has its position in the log.
    pub fn are_all_appended(&self) -> bool {
        self.0.lock().iter().all(|(_, entry)| entry.index > 0)
    }

    /// Notes that the log is on the local disk up to `index`. After an entry's commit, that delays no request.
    pub fn synced(&self, index: u64) {
        self.update_uncommitted(index, |entry| _ = entry.synced.get_or_insert_with(Instant::now));
    }

    /// Notes that a follower has made its log durable up to `index`, which took `took_us`. The last such response
    /// before the commit completes the quorum.
    pub fn follower_synced(&self, index: u64, took_us: u32) {
        if took_us > 0 {
            self.update_uncommitted(index, |entry| entry.follower_fsync_us = took_us);
        }
    }

    /// Notes that the log is committed up to `index`.
    pub fn committed(&self, index: u64) {
        self.update_uncommitted(index, |entry| entry.committed = Some(Instant::now()));
    }

    fn update_uncommitted(&self, up_to: u64, change: impl Fn(&mut EntryTimes)) {
        for (_, entry) in self.0.lock().iter_mut() {
            if (1..=up_to).contains(&entry.index) && entry.committed.is_none() {
                change(entry);
            }
        }
    }

    /// Ends the tracking of an entry, and returns its times.
    pub fn end(&self, encoded: &Bytes, is_applied: bool) -> Option<EntryTimes> {
        let mut entries = self.0.lock();
        let position = entries.iter().position(|(own, _)| own.as_ptr() == encoded.as_ptr())?;
        Some(EntryTimes { applied: is_applied.then(Instant::now), ..entries.remove(position).1 })
    }
}

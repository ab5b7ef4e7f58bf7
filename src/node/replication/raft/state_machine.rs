//! The Raft state machine of one replica: implements openraft's interface on the shard's store.
//!
//! Entries are applied in memory, and the log makes them durable. openraft's "current snapshot" is the shard
//! file as of the last flush, identified by its log id. The file is copied only when it has to be sent (see
//! [`super::snapshot`]).

use std::io;
use std::iter::Peekable;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use nodenomad_machine::clock::Clock;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::fault::{Knob, Point, fault, knob};
use nodenomad_store::{CommittedEntry, CommittedPayload, Store, StoreError};
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::Instant;

use super::log::RaftLog;
use super::types::{
    Entry, LogId, ProposalOutcomes, StoredMembership, Types, log_id_from_wire, log_id_to_wire,
    membership_to_wire, stored_membership,
};
use crate::stages::EntryTracker;

pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;

/// Maximum entries taken from the log at a time.
const APPLY_MAX_ENTRIES: usize = 256;
/// Maximum bytes of entries applied without yielding; a single larger entry is still applied. A batch takes a
/// few milliseconds, and a replica that is catching up has many batches and must share the CPU with other
/// shards.
const APPLY_MAX_BYTES: usize = 256 << 10;
/// The delay added by the `SlowApply` fault point.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// Where a snapshot's bytes are.
#[derive(Debug)]
pub enum SnapshotSource {
    /// In this replica's own file; copied when sent.
    Local,
    /// In a file that was completely received and verified.
    Received(PathBuf),
}

/// How far a replica has applied its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub index: u64,
    /// The term of the last applied entry.
    pub term: u64,
    /// The timestamp of the newest applied write.
    pub stamp: Timestamp,
}

/// When the state machine started waiting for memory or the disk, if it is waiting.
#[derive(Debug, Default)]
pub struct ApplyWait(Mutex<Option<Instant>>);

/// One replica's state machine.
pub struct StateMachine {
    store: Store,
    clock: Clock,
    applied: watch::Sender<Applied>,
    waiting: Arc<ApplyWait>,
    tracker: EntryTracker,
    /// Released when openraft drops the state machine, after which nothing more is applied.
    _apply_lock: Option<OwnedMutexGuard<()>>,
}

impl ApplyWait {
    pub fn elapsed(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Marks the end of the wait when dropped, however the wait ends.
struct WaitGuard<'a>(&'a ApplyWait);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}

/// A snapshot builder that only reports the last flush, because there is nothing to build.
pub struct LastFlushSnapshot(Store);

impl StateMachine {
    pub fn new(store: Store, clock: Clock, applied: watch::Sender<Applied>) -> StateMachine {
        let (waiting, tracker) = Default::default();
        let machine = StateMachine { store, clock, applied, waiting, tracker, _apply_lock: None };
        machine.publish();
        machine
    }

    /// Makes the state machine hold `apply_lock` for its lifetime, and report its waits to `waiting`.
    pub fn with_apply_lock(self, apply_lock: OwnedMutexGuard<()>, waiting: Arc<ApplyWait>) -> StateMachine {
        StateMachine { _apply_lock: Some(apply_lock), waiting, ..self }
    }

    /// Makes the state machine report commits to `tracker`.
    pub fn with_tracker(self, tracker: EntryTracker) -> StateMachine {
        StateMachine { tracker, ..self }
    }

    /// Applies the entries that `log` proves to be committed, without waiting for a leader.
    pub(super) async fn apply_proven(&self, log: &RaftLog) -> io::Result<()> {
        let start = self.store.applied().0.map_or(0, |id| id.index + 1);
        let mut cursor = log.proven_committed(start)?;
        while !cursor.is_done() {
            self.wait().await;
            let entries: Vec<EntryResponder<Types>> =
                cursor.next_batch()?.into_iter().map(|entry| (entry, None)).collect();
            self.apply_batch(entries).await?;
        }
        Ok(())
    }

    /// Waits until the next entries may be applied. This backpressure bounds the memory of a replica whose
    /// flushes cannot keep up.
    async fn wait(&self) {
        *self.waiting.0.lock() = Some(Instant::now());
        let _guard = WaitGuard(&self.waiting);
        self.store.wait_for_memory().await;
        if fault(Point::SlowApply) {
            tokio::time::sleep(SLOW_APPLY).await;
        }
    }

    fn publish(&self) {
        let (index, term) = self.store.applied().0.map_or((0, 0), |id| (id.index, id.term));
        // Do not advance the clock to the ceiling, which is ahead of real time. The next leader does that
        // when it takes over.
        let stamp = self.store.state(|state| state.highest_stamp);
        self.clock.applied(stamp);
        self.applied.send_replace(Applied { index, term, stamp });
    }

    async fn apply_batch(&self, entries: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let mut committed = Vec::with_capacity(entries.len());
        let mut responders = Vec::with_capacity(entries.len());
        for (entry, responder) in entries {
            committed.push(to_committed(entry));
            responders.push(responder);
        }
        if self.store.take_prefetch() {
            // Boxed, so that the state machine of every replica does not carry this future.
            Box::pin(self.store.prefetch(&committed)).await;
        }
        let outcomes = self.store.apply(committed).map_err(to_io)?;
        self.publish();
        for (responder, outcomes) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(ProposalOutcomes(outcomes));
            }
        }
        Ok(())
    }
}

/// Converts a log entry to the form that the store applies.
pub fn to_committed(entry: Entry) -> CommittedEntry {
    let log_id = log_id_to_wire(&entry.log_id);
    let payload = match entry.payload {
        EntryPayload::Blank => CommittedPayload::Blank,
        EntryPayload::Normal(proposal) => CommittedPayload::Normal(proposal.entry),
        EntryPayload::Membership(membership) => {
            CommittedPayload::Membership(membership_to_wire(Some(&entry.log_id), &membership))
        }
    };
    CommittedEntry { log_id, payload }
}

fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.entry.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Takes the first items, up to [`APPLY_MAX_BYTES`] but at least one.
fn next_batch<T>(rest: &mut Peekable<impl Iterator<Item = T>>, bytes_of: impl Fn(&T) -> usize) -> Vec<T> {
    let first = rest.next();
    let mut bytes = first.as_ref().map_or(0, &bytes_of);
    let mut fits = |next: &T| {
        bytes += bytes_of(next);
        bytes <= knob(Knob::ApplyBytes, APPLY_MAX_BYTES)
    };
    let others = std::iter::from_fn(|| rest.next_if(&mut fits));
    first.into_iter().chain(others).collect()
}

fn to_io(error: StoreError) -> io::Error {
    io::Error::other(error)
}

fn current_snapshot(store: &Store) -> io::Result<Option<StoreSnapshot>> {
    let base = store.durable_state();
    let Some(applied) = base.applied else { return Ok(None) };
    let meta = SnapshotMeta {
        last_log_id: Some(log_id_from_wire(&applied)),
        last_membership: stored_membership(&base.membership)?,
    };
    Ok(Some(Snapshot { meta, snapshot: SnapshotSource::Local }))
}

type StoreSnapshot = openraft::alias::SnapshotOf<Types, SnapshotSource>;

impl RaftSnapshotBuilder<Types> for LastFlushSnapshot {
    type SnapshotData = SnapshotSource;

    async fn build_snapshot(&mut self) -> io::Result<StoreSnapshot> {
        current_snapshot(&self.0)?.ok_or_else(|| io::Error::other("nothing has been flushed yet"))
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotSource;
    type SnapshotBuilder = LastFlushSnapshot;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let (applied, membership) = self.store.applied();
        Ok((applied.as_ref().map(log_id_from_wire), stored_membership(&membership)?))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(knob(Knob::ApplyEntries, APPLY_MAX_ENTRIES));
        while let Some(chunk) = chunks.next().await {
            if let Some(Ok((last, _))) = chunk.last() {
                self.tracker.committed(last.log_id.index);
            }
            self.wait().await;
            let entries: Vec<_> = chunk.into_iter().collect::<io::Result<_>>()?;
            let mut entries = entries.into_iter().peekable();
            loop {
                self.apply_batch(next_batch(&mut entries, |(entry, _)| payload_bytes(entry))).await?;
                if entries.peek().is_none() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> LastFlushSnapshot {
        LastFlushSnapshot(self.store.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotSource) -> io::Result<()> {
        let SnapshotSource::Received(file) = snapshot else {
            return Err(io::Error::other(
                "cannot install a snapshot that was not received from another node",
            ));
        };
        let expect = meta.last_log_id.as_ref().map(log_id_to_wire);
        let expect = expect.ok_or_else(|| io::Error::other("cannot install a snapshot without a log id"))?;
        self.store.install(&file, &expect).await.map_err(to_io)?;
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<StoreSnapshot>> {
        current_snapshot(&self.store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_and_keep_the_order() {
        let sizes = [10, APPLY_MAX_BYTES * 2, 0, APPLY_MAX_BYTES / 2, APPLY_MAX_BYTES / 2, 1, 1];
        let mut rest = sizes.into_iter().peekable();
        let mut next = || rest.peek().is_some().then(|| next_batch(&mut rest, |size| *size));
        let batches: Vec<_> = std::iter::from_fn(&mut next).collect();
        assert_eq!(batches, [&sizes[..1], &sizes[1..2], &sizes[2..5], &sizes[5..]]);
    }
}

//! Releases the resources of a sleeping replica: its log, openraft's queues, and the cached pages of its
//! manifest.
//!
//! | resource | released once | reacquired |
//! |---|---|---|
//! | the log, except its last entry | it is flushed to the shard file | never |
//! | the Raft core ([`crate::raft::group`]) | the log is purged | when the group wakes |
//! | the cached pages of the manifest | the core is parked | by the next flush or compaction |
//!
//! The next request takes a few milliseconds longer. The flusher decides when to release these resources.

use nodenomad_model::id::NodeId;
use nodenomad_model::schedule::log_retention::{NeededLog, needed_after};
use nodenomad_store::StoreError;

use super::Replica;
use crate::raft::retention::MatchIndexes;

impl Replica {
    /// Purges the log entries that are flushed to the shard file, except the last entry of the log. A leader
    /// that was parked needs that entry to probe its followers' logs. Lagging replicas get a snapshot
    /// instead. For replicas that are receiving a snapshot, the entries after it are retained.
    pub async fn purge_log(&self) {
        self.purge_log_up_to(u64::MAX, true).await;
    }

    /// Like [`Replica::purge_log`], but keeps the entries after `limit_index`. `has_space` says whether the disk has
    /// space to retain entries for other replicas.
    pub async fn purge_log_up_to(&self, limit_index: u64, has_space: bool) {
        let Some(wanted_index) = self.purgeable_index() else { return };
        let retention = &self.transfers.retention;
        let matched = if retention.is_idle() { MatchIndexes::new() } else { self.group.status().matched };
        let index = retention.advance_purge_index(wanted_index.min(limit_index), &matched, has_space);
        if self.log.state().purged.is_none_or(|purged| purged.index < index) {
            self.group.notify_flushed(Some(index)).await;
        }
    }

    /// Like [`Replica::purge_log`], but a leader keeps the entries that a follower may need. The follower's disk may be
    /// too full for a snapshot.
    pub async fn purge_replicated_log(&self) {
        let Some(index) = self.purgeable_index() else { return };
        let status = self.group.status();
        let has_entries = |replica: u64| replica == self.id.0 || status.matched.get(&replica) >= Some(&index);
        if !status.leadership.here || status.membership.members.iter().all(|one| has_entries(one.replica)) {
            self.purge_log().await;
        }
    }

    /// The entries that other replicas may still need. A follower knows no match indexes, so it considers only the
    /// replicas on silent nodes, whose leader it may become.
    pub fn needed_log(&self, is_alive: impl Fn(NodeId) -> bool) -> Option<NeededLog> {
        let status = self.group.status();
        let log = self.log.state();
        let others = status.membership.members.iter().filter(|one| one.replica != self.id.0);
        let served = others.filter(|one| status.leadership.here || !is_alive(NodeId(one.node)));
        let matched = served.map(|one| status.matched.get(&one.replica).copied());
        let after_index = needed_after(log.purged.map_or(0, |purged| purged.index), matched)?;
        let entries = log.last?.index.saturating_sub(after_index);
        Some(NeededLog { after_index, entries, bytes: self.log.bytes_after(after_index) })
    }

    /// Whether the log consists of its last entry, which can be purged only once another entry follows.
    pub fn has_only_last_entry(&self) -> bool {
        let log = self.log.state();
        log.last.zip(log.purged).is_some_and(|(last, purged)| last.index == purged.index + 1)
    }

    /// The index up to which the log may be purged, or `None` if there is nothing to purge.
    fn purgeable_index(&self) -> Option<u64> {
        let (applied, log) = (self.store.durable_state().applied?, self.log.state());
        let index = log.last?.index.checked_sub(1)?.min(applied.index);
        log.purged.is_none_or(|purged| purged.index < index).then_some(index)
    }

    /// Releases the replica's memory if it is asleep and has no work left. Also closes its manifest's file.
    ///
    /// # Errors
    /// The same as for [`nodenomad_store::Store::close_if_idle`].
    pub async fn park(&self) -> Result<(), StoreError> {
        let log = self.log.state();
        // A leader with an empty log could not probe its followers, and would send them snapshots instead.
        let can_probe = !self.group.leadership().here || log.last != log.purged;
        let is_done = can_probe && self.purgeable_index().is_none() && !self.is_damaged();
        if is_done {
            self.group.park().await;
        }
        if self.group.is_parked() {
            let group = self.group.clone();
            self.store.close_if_idle(move || group.is_parked()).await?;
        }
        Ok(())
    }
}

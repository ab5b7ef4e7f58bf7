//! Removes the rows that a shard no longer owns, before a merge gives it rows with the same keys, and before it is
//! copied to a node that a class excludes.
//!
//! Removing them from the local file and memory is not enough, because a replica added later would replay
//! them from the log. The log is therefore purged too, up to an entry after which the shard has given up no
//! keys. A replica built from the remaining data never sees the old rows. A replica is *clean* as of an entry
//! once all of this is durable.
//!
//! A flush removes the rows from the runs, by narrowing their bounds. After an error, such as a flush that was postponed
//! for lack of disk space, the next request starts the cleanup again.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::raft::group::Group;
use nodenomad_store::{Store, StoreError};
use nodenomad_wal::GroupLog;

use super::Replica;

/// The cleanup progress of a replica.
#[derive(Debug, Default)]
pub struct CleanupState {
    /// The replica is clean as of this entry. 0 if no cleanup was requested since it was opened.
    index: AtomicU64,
    in_progress: AtomicBool,
}

impl Replica {
    /// The entry as of which this replica is clean, or 0 if no cleanup was requested.
    pub(super) fn cleaned_index(&self) -> u64 {
        self.cleanup.index.load(Ordering::Acquire)
    }

    /// Starts cleaning the replica as of the entry `index`. Returns immediately; call it repeatedly until the
    /// cleanup is complete. With `rewrite_runs`, the rows are also erased from the files that hide them.
    pub(super) fn start_cleanup(&self, index: u64, rewrite_runs: bool) {
        let cleanup = self.cleanup.clone();
        let rewrite_runs = rewrite_runs && self.store.has_foreign_runs();
        if (self.cleaned_index() >= index && !rewrite_runs)
            || cleanup.in_progress.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let (store, group, log) = (self.store.clone(), self.group.clone(), self.log.clone());
        self.store.exec().spawn(async move {
            let cleaned = match run_cleanup(&store, &group, &log, index).await {
                Ok(true) if rewrite_runs => store.rewrite_foreign_rows().await.map(|()| true),
                cleaned => cleaned,
            };
            match cleaned {
                Ok(true) => _ = cleanup.index.fetch_max(index, Ordering::AcqRel),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(shard = %group.shard(), %error, "cannot remove rows that the shard no longer owns");
                }
            }
            cleanup.in_progress.store(false, Ordering::Release);
        });
    }
}

/// Does as much cleanup as is possible now. Returns true once it is complete.
async fn run_cleanup(store: &Store, group: &Group, log: &GroupLog, index: u64) -> Result<bool, StoreError> {
    let is_clean =
        || !store.has_foreign_rows() && store.flushed().is_some_and(|flushed| flushed.index >= index);
    if !is_clean() {
        flush_for_merge(store, log, group).await?;
    }
    if !is_clean() {
        return Ok(false);
    }
    if log.state().purged.is_none_or(|purged| purged.index < index) {
        // Purging further could make a slightly lagging follower need a snapshot.
        group.notify_flushed(Some(index)).await;
        return Ok(false); // the log is purged asynchronously
    }
    Ok(log.synced().await.is_ok())
}

/// Flushes with the share of a job, because a merge has time limits also on a saturated node.
pub(super) async fn flush_for_merge(store: &Store, log: &GroupLog, group: &Group) -> Result<(), StoreError> {
    let log = log.clone();
    let synced = move || async move { log.synced().await };
    let _awaited = store.awaited_by_job();
    if store.flush(synced).await?.applied.is_some() {
        group.notify_flushed(None).await;
    }
    Ok(())
}

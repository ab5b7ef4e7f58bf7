//! The changes to a node's replicas that the recovery of a shard makes ([`nodenomad_model::jobs::recovery`]).
//!
//! The new replica has the marker of a replica that was set aside until its file and its log are durable. No start of
//! the node can therefore open it too early, and the removal of the marker is its commit point.

use std::io;
use std::path::Path;

use nodenomad_machine::member::write_file;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::wire::Vote;
use nodenomad_wal::{GroupId, LogPoint, WalError};

use super::{DAMAGED_FILE, DamagedReplica, Shards, damage_reason};
use crate::replica::{ReplicaError, ReplicaParts, directory};

/// The contents of the marker. It says nothing about the condition of the data.
pub(super) const REASON: &str = "its shard is being recovered";

impl Shards {
    /// The disk, the log and the other dependencies of this node's replicas.
    pub fn parts(&self) -> &ReplicaParts {
        &self.parts
    }

    /// Returns true if the replica was set aside and is completely closed, so that its files can be read.
    pub async fn is_set_aside(&self, id: ReplicaId) -> bool {
        let _guard = self.lifecycle_lock.lock().await;
        self.damaged.read().contains_key(&id)
    }

    /// Durably sets a replica aside, even a sole voter. A replica that does not exist yet can no longer be created.
    /// Idempotent.
    pub async fn set_aside_for_recovery(&self, shard: ShardId, id: ReplicaId) -> io::Result<()> {
        let _guard = self.lifecycle_lock.lock().await;
        let disk = &*self.parts.disk;
        let dir = directory(shard, id);
        let known = damage_reason(disk, shard, id)?;
        if known.is_none() {
            disk.create_dir(&dir)?;
            write_file(disk, &dir.join(DAMAGED_FILE), REASON.as_bytes())?;
        }
        // A killed process may have left the directory or the marker unsynced.
        disk.sync_dir(&dir)?;
        disk.sync_dir(dir.parent().unwrap_or(Path::new("")))?;
        let why = known.unwrap_or_else(|| REASON.to_owned());
        self.damaged.write().insert(id, DamagedReplica { shard, id, why, is_suspended: false });
        if let Some(replica) = self.get_exact(shard, id) {
            self.close_locked(&replica).await;
        }
        Ok(())
    }

    /// Gives the new replica an empty directory. Fails if the replica has entries after `origin`, because it may have
    /// acknowledged them.
    pub async fn begin_rebuild(&self, shard: ShardId, id: ReplicaId, origin: LogPoint) -> io::Result<()> {
        let log = self.parts.wal.group(GroupId(id.0));
        if log.is_damaged() || log.state().last > Some(origin) {
            return Err(io::Error::other("the new replica was damaged after it had started"));
        }
        self.set_aside_for_recovery(shard, id).await?;
        let disk = &*self.parts.disk;
        let dir = directory(shard, id);
        for name in disk.list(&dir)?.into_iter().filter(|name| name != DAMAGED_FILE) {
            disk.remove(&dir.join(name))?;
        }
        disk.sync_dir(&dir)
    }

    /// Starts the new replica's log after `origin`, the entry that its file ends with, and opens the replica. Returns
    /// false if it cannot be opened.
    pub async fn finish_rebuild(
        &self,
        shard: ShardId,
        id: ReplicaId,
        origin: LogPoint,
    ) -> Result<bool, ReplicaError> {
        let log = self.parts.wal.group(GroupId(id.0));
        if log.state().purged.is_none() {
            log.purge(origin).await?;
        }
        // This waits for the purge too. The replica then starts like a sole voter after a restart.
        log.save_vote(Vote { term: origin.term, replica: id.0, committed: true }).await?;
        let _guard = self.lifecycle_lock.lock().await;
        let dir = directory(shard, id);
        self.parts.disk.remove(&dir.join(DAMAGED_FILE)).map_err(WalError::from)?;
        self.parts.disk.sync_dir(&dir).map_err(WalError::from)?;
        self.damaged.write().remove(&id);
        Ok(self.open_locked(shard, id, None).await?.is_some())
    }
}

//! # A durable marker file for a replica that is its shard's only voter
//!
//! A damaged replica is normally set aside and rebuilt from its peers. That must not happen to a replica
//! without peers, because no other node has the lost data. Its node refuses to start instead, and leaves all
//! files unchanged. Telling the two cases apart needs a record that survives the damage and is never out of
//! date. The replica's shard file and the local meta shard file are only as recent as their last flush, and
//! later changes are in the log, which may be the damaged part.
//!
//! The record is therefore a file name. While a replica is its shard's only voter, the directory `sole`
//! contains a marker file named after it. That directory is outside the replica's own, so that losing the
//! replica's directory does not lose the marker. The contents of the marker do not matter.
//!
//! ## Invariants and what guards each
//!
//! - If the marker exists, there is no other voter, even after a power failure: guarded by
//!   `tests::removed_marker_stays_removed_after_a_power_failure`,
//!   `cluster::sole_voter::power_cut_just_after_marker_removal_loses_nothing`,
//!   `cluster::sole_voter::membership_change_known_only_to_peers_does_not_restore_the_marker`.
//! - A node therefore never refuses to start if peers can rebuild its replica: guarded by
//!   `cluster::sole_voter::node_with_peers_starts_despite_outdated_and_damaged_files`.
//! - A replica that has been the only voter for a second has the marker, and a damaged replica with the
//!   marker is neither set aside nor started: guarded by `tests::created_marker_survives_a_power_failure`,
//!   `cluster::sole_voter::marker_follows_the_voter_set`,
//!   `cluster::faults::single_node_refuses_to_start_with_a_damaged_disk`,
//!   `cluster::node::a_node_whose_data_is_gone_does_not_start`.
//! - A replica that is damaged after the marker is removed, but before there is another voter, serves nothing
//!   and keeps all its data: guarded by
//!   `cluster::sole_voter::replica_damaged_just_after_marker_removal_serves_nothing_and_is_kept`.
//! - The marker is not recreated while a voter change is in progress: guarded by
//!   `tests::marker_is_not_created_during_a_voter_change`.
//!
//! ## Protocol
//!
//! | when | action | durable before |
//! |---|---|---|
//! | a shard is initialized on this node | [`SoleVoterMarker::create`] creates the marker | the first entry is written |
//! | the voters are about to include another replica | [`SoleVoterMarker::remove`] removes it | the change is submitted to Raft |
//! | until that change ends or its caller is cancelled | a [`VoterChangeGuard`] is held | |
//! | about once a second, if there is no marker and no guard | [`SoleVoterMarker::maintain`] creates it if the Raft core reports a sole voter | |
//!
//! The Raft core reports a *sole voter* (`Group::is_sole_voter`) only if all of these hold: the newest
//! membership in the log is committed, this replica is its only voter, this replica is the leader, and an
//! entry of its own term is committed. The core handles queries and changes in order. The result therefore
//! reflects any change whose caller was cancelled, and no change is submitted during the query.
//!
//! A replica that joins a group starts as a learner and has no marker. A replica is removed only when it no
//! longer votes or its shard was merged into another. Its marker is deleted first ([`remove_marker`]).
//!
//! ## Why only this replica can add voters
//!
//! Any leader has all committed entries. It therefore has the membership in which this replica is the only
//! voter, or a newer, uncommitted one derived from it. In both cases it needs this replica's vote. It cannot
//! get that vote: this replica has committed an entry of its own term alone, so any log that ends in an
//! earlier term is less up to date. This replica is thus the leader for as long as the marker exists, and
//! every voter change goes through `Replica::change_voters`.
//!
//! This is why a committed membership is not enough, and an entry of the current term is required. In a power
//! failure this replica may lose a joint membership that a learner has already received. That learner then
//! requests votes. If this replica had written nothing since, it would grant its vote and become a follower
//! while the marker still exists.
//!
//! ## Crash safety
//!
//! - After the marker is created, before the first entry: the shard is not initialized, and the next attempt
//!   finds the marker.
//! - After the first entry: the marker exists, and there is no other voter.
//! - While the marker is being removed: it may or may not exist. The change was not submitted yet, so there
//!   is no other voter and both states are safe.
//! - After the marker is removed, before the change is committed: there is no other voter, or that is not
//!   known yet. *The marker is missing although this replica is the only voter.* If the replica is undamaged,
//!   the marker is recreated about a second after the next start, unless the change completes. If it is
//!   damaged before then, it is set aside as if it had peers. It is not opened, so it neither votes nor
//!   serves requests. The shard has no leader and no job on it can finish, so the replica's id is never
//!   retired. The shard is unavailable, but returns no wrong results, and its file and the intact part of its
//!   log are preserved.
//! - While the marker is being created: it may or may not exist, and this replica is the only voter.
//!
//! After a disk error the marker's state is unknown, so voter changes are rejected and the node stops. A full
//! disk is an exception: nothing was created, and the operation is retried.
//!
//! This module relies on [`list_markers`] being called first at every start. It does not decide what happens
//! to a damaged replica ([`crate::shards`]), and does not interpret memberships ([`crate::raft::group`]).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard};

use crate::raft::group::MembershipError;
use nodenomad_machine::disk::{Disk, is_out_of_space};
use nodenomad_machine::member::write_file;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::wire;
use nodenomad_net::exec::Exec;

use super::{Replica, parse_directory};

const DIR: &str = "sole";
/// The contents of the marker, for an operator who inspects the directory.
const TEXT: &[u8] = b"This replica is the only voter of its shard: no other node has all that is in it.\n";

fn path(shard: ShardId, id: ReplicaId) -> PathBuf {
    Path::new(DIR).join(format!("{shard}-{id}"))
}

/// Returns true if the replica has a sole-voter marker on this disk.
pub fn is_sole_voter(disk: &dyn Disk, shard: ShardId, id: ReplicaId) -> io::Result<bool> {
    disk.exists(&path(shard, id))
}

/// Lists the replicas that have a marker on this disk. Syncs the directory first, so the result is durable
/// even if the previous process was interrupted.
pub fn list_markers(disk: &dyn Disk) -> io::Result<Vec<(ShardId, ReplicaId)>> {
    disk.create_dir(Path::new(DIR))?;
    disk.sync_dir(Path::new(""))?;
    disk.sync_dir(Path::new(DIR))?;
    Ok(disk.list(Path::new(DIR))?.iter().filter_map(|name| parse_directory(name)).collect())
}

/// Removes the marker of a replica that is being destroyed, if it has one. Call this before removing its
/// other data.
pub(super) fn remove_marker(disk: &dyn Disk, shard: ShardId, id: ReplicaId) -> io::Result<()> {
    match disk.exists(&path(shard, id))? {
        false => Ok(()),
        true => disk.remove(&path(shard, id)).and_then(|()| disk.sync_dir(Path::new(DIR))),
    }
}

/// The sole-voter marker of one replica. Clones are cheap and share state.
#[derive(Clone)]
pub struct SoleVoterMarker {
    shared: Arc<Shared>,
    exec: Exec,
}

struct Shared {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Held throughout each file operation, even if the caller is cancelled.
    state: Mutex<MarkerState>,
    /// Read-locked by each voter change in progress.
    changes: RwLock<()>,
}

/// Whether the marker is on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MarkerState {
    Absent,
    Present,
    /// A disk operation failed, so the marker may or may not exist.
    Unknown,
}

/// Prevents the marker from being recreated while it is held.
pub struct VoterChangeGuard<'a> {
    _in_progress: RwLockReadGuard<'a, ()>,
}

impl Shared {
    /// Creates the marker durably. Idempotent.
    fn create(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if *state != MarkerState::Absent {
            return require_known(*state);
        }
        let made = write_file(&*self.disk, &self.path, TEXT);
        *state = match &made {
            Ok(()) => MarkerState::Present,
            // The marker was not created, so its state is still known.
            Err(error) if is_out_of_space(error) && !self.disk.exists(&self.path)? => MarkerState::Absent,
            Err(_) => MarkerState::Unknown,
        };
        made
    }

    /// Removes the marker durably. Idempotent.
    fn remove(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if *state != MarkerState::Present {
            return require_known(*state);
        }
        *state = MarkerState::Unknown;
        self.disk.remove(&self.path)?;
        self.disk.sync_dir(Path::new(DIR))?;
        *state = MarkerState::Absent;
        Ok(())
    }
}

fn require_known(state: MarkerState) -> io::Result<()> {
    match state {
        MarkerState::Unknown => {
            Err(io::Error::other("a disk error occurred while creating or removing a marker file in `sole`"))
        }
        MarkerState::Present | MarkerState::Absent => Ok(()),
    }
}

impl SoleVoterMarker {
    /// Reads from disk whether the replica has a marker.
    pub fn open(
        disk: Arc<dyn Disk>,
        shard: ShardId,
        id: ReplicaId,
        exec: Exec,
    ) -> io::Result<SoleVoterMarker> {
        let state =
            if is_sole_voter(&*disk, shard, id)? { MarkerState::Present } else { MarkerState::Absent };
        let (path, state, changes) = (path(shard, id), Mutex::new(state), RwLock::new(()));
        Ok(SoleVoterMarker { shared: Arc::new(Shared { disk, path, state, changes }), exec })
    }

    /// Creates the marker for the first replica of a shard. Returns once it is durable.
    pub async fn create(&self) -> io::Result<()> {
        let shared = self.shared.clone();
        self.exec.blocking(move || shared.create()).await
    }

    /// Removes the marker before other voters are added. Returns once the removal is durable.
    pub async fn remove(&self) -> io::Result<VoterChangeGuard<'_>> {
        let in_progress = self.shared.changes.read().await;
        let shared = self.shared.clone();
        self.exec.blocking(move || shared.remove()).await?;
        Ok(VoterChangeGuard { _in_progress: in_progress })
    }

    /// Creates the marker if it is missing, no voter change is in progress and `is_sole` resolves to true.
    ///
    /// # Errors
    /// After any error other than a full disk, the marker's state is unknown.
    pub async fn maintain(&self, is_sole: impl Future<Output = bool>) -> io::Result<()> {
        // If a file operation is in progress, check again on the next call.
        let Some(state) = self.shared.state.try_lock().map(|state| *state) else { return Ok(()) };
        if state != MarkerState::Absent {
            return require_known(state);
        }
        let Ok(_no_change) = self.shared.changes.try_write() else { return Ok(()) };
        match is_sole.await {
            true => self.create().await,
            false => Ok(()),
        }
    }
}

impl Replica {
    /// Makes exactly these replicas the voters. This is the only way to add voters.
    pub async fn change_voters(
        &self,
        voters: &[u64],
        seen: Option<&wire::LogId>,
    ) -> Result<(), MembershipError> {
        let refused = |error: io::Error| MembershipError::Refused(error.to_string());
        let others_vote = voters.iter().any(|voter| *voter != self.id.0);
        let _guard = match others_vote {
            true => Some(self.sole_voter.remove().await.map_err(refused)?),
            false => None,
        };
        self.group.change_voters(voters, seen).await
    }

    /// Ensures that the marker exists if this replica is the only voter.
    pub async fn maintain_sole_voter_marker(&self) -> io::Result<()> {
        // Query the Raft core only if the cheap check passes. Among thousands of replicas, hardly any is a
        // sole voter.
        match self.group.may_be_sole_voter() {
            true => self.sole_voter.maintain(self.group.is_sole_voter()).await,
            false => self.sole_voter.maintain(std::future::ready(false)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use nodenomad_machine::disk::sim::{DiskOp, PowerLoss, SimDisk};
    use nodenomad_net::rng::Rng;

    const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
    const SHARD: ShardId = ShardId(1);
    const ID: ReplicaId = ReplicaId(7);

    fn open(disk: &SimDisk) -> SoleVoterMarker {
        let state = list_markers(disk).unwrap();
        assert_eq!(state.contains(&(SHARD, ID)), marker_exists(disk));
        SoleVoterMarker::open(Arc::new(disk.clone()), SHARD, ID, EXEC).unwrap()
    }

    fn marker_exists(disk: &SimDisk) -> bool {
        is_sole_voter(disk, SHARD, ID).unwrap()
    }

    /// Returns the disk after a power failure with the given loss of unsynced data.
    fn power_cut(disk: &SimDisk, loss: PowerLoss) -> SimDisk {
        disk.power_cut_with(loss, &Rng::from_seed(1))
    }

    /// Runs `work` in simulated time, on one thread.
    fn simulate<F: Future>(work: F) -> F::Output {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(work)
    }

    #[test]
    fn created_marker_survives_a_power_failure() {
        simulate(async {
            for loss in [PowerLoss::All, PowerLoss::Torn] {
                let disk = SimDisk::new();
                let marker = open(&disk);
                assert!(!marker_exists(&disk), "a joining replica has no marker");
                marker.create().await.unwrap();
                marker.create().await.unwrap();
                let disk = power_cut(&disk, loss);
                assert!(marker_exists(&disk), "{loss:?}");
                // The marker is found on the next open.
                drop(open(&disk).remove().await.unwrap());
                assert!(!marker_exists(&disk));
            }
        });
    }

    #[test]
    fn removed_marker_stays_removed_after_a_power_failure() {
        simulate(async {
            for loss in [PowerLoss::All, PowerLoss::Torn] {
                let disk = SimDisk::new();
                let marker = open(&disk);
                drop(marker.remove().await.unwrap());
                for _ in 0..2 {
                    marker.maintain(async { true }).await.unwrap();
                    assert!(marker_exists(&disk), "the marker is recreated");
                    drop(marker.remove().await.unwrap());
                }
                let disk = power_cut(&disk, loss);
                assert!(!marker_exists(&disk), "{loss:?}");
            }
        });
    }

    #[test]
    fn marker_is_not_created_during_a_voter_change() {
        simulate(async {
            let disk = SimDisk::new();
            let marker = open(&disk);
            marker.create().await.unwrap();
            let (one, other) = (marker.remove().await.unwrap(), marker.remove().await.unwrap());
            for guard in [one, other] {
                marker.maintain(async { panic!("the Raft core must not be queried") }).await.unwrap();
                assert!(!marker_exists(&disk));
                drop(guard);
            }
            marker.maintain(async { false }).await.unwrap();
            assert!(!marker_exists(&disk));
            // A removal waits for the pending query, and then deletes the marker.
            let (answer, asked) = tokio::sync::oneshot::channel();
            let maintenance = marker.maintain(async { asked.await.unwrap() });
            let mut maintenance = std::pin::pin!(maintenance);
            assert!(maintenance.as_mut().now_or_never().is_none());
            let mut removal = std::pin::pin!(marker.remove());
            tokio::time::timeout(Duration::from_secs(1), removal.as_mut()).await.map(drop).unwrap_err();
            answer.send(true).unwrap();
            maintenance.await.unwrap();
            assert!(marker_exists(&disk));
            drop(removal.await.unwrap());
            assert!(!marker_exists(&disk));
        });
    }

    /// An unknown marker state fails all later operations. A full disk does not make the state unknown.
    #[test]
    fn disk_error_fails_all_later_changes() {
        simulate(async {
            let disk = SimDisk::new();
            let marker = open(&disk);
            disk.set_capacity(0);
            for _ in 0..2 {
                let full = marker.maintain(async { true }).await.unwrap_err();
                assert_eq!(full.kind(), io::ErrorKind::StorageFull);
            }
            disk.set_capacity(u64::MAX);
            marker.maintain(async { true }).await.unwrap();
            disk.fail(DiskOp::Sync, 1);
            for _ in 0..2 {
                assert!(marker.remove().await.is_err());
                assert!(marker.maintain(async { true }).await.is_err());
            }
        });
    }
}

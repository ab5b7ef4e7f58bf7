//! Leadership transfer. Requests that arrive during a transfer wait until the new leader is known.
//!
//! During a transfer the old leader rejects requests, and the target is not the leader yet. A client that is
//! redirected back and forth between the two, or that backs off because there is no leader, waits several
//! times as long as the transfer takes. The response is therefore delayed until it can name the new leader,
//! or until a timeout.
//!
//! A leader that has started a transfer stops serving, whether or not the target takes over. If the target
//! does not, the shard is unavailable until an election timeout expires. For this reason leadership is never
//! offered to a non-voter.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::timeout;

use nodenomad_model::id::{NodeId, ReplicaId};

use super::Group;

impl Group {
    /// Transfers leadership to another voter, and waits at most `limit` until this replica is no longer the
    /// leader. Returns false if it is still the leader, or if `to` is not a voter.
    pub async fn transfer_leadership(&self, to: ReplicaId, limit: Duration) -> bool {
        if !self.is_voter(to) {
            return false;
        }
        self.record_use();
        let _guard = self.begin_transfer();
        let Ok(core) = self.core().await else { return true }; // a stopped replica is not the leader
        if core.trigger().transfer_leader(to.0).await.is_err() {
            return true; // also stopped
        }
        let replica = self.replica.0;
        let mut metrics = core.metrics();
        let stepped_down = async {
            while metrics.borrow_watched().current_leader == Some(replica) {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        timeout(limit, stepped_down).await.is_ok()
    }

    /// Makes redirected requests wait for the next leader until the result is dropped.
    pub fn begin_transfer(&self) -> impl Send + use<'_> {
        self.transfers_in_progress.send_modify(|transfers| *transfers += 1);
        TransferGuard(self)
    }

    /// Returns true if `replica` is a voter in the newest known membership. During a membership change it
    /// must be in the new voter set.
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.core.with_metrics(|metrics| {
            let members = metrics.membership_config.membership();
            members.get_joint_config().last().is_some_and(|voters| voters.contains(&replica.0))
        })
    }

    /// Returns true while no leader is known, or while this replica is transferring leadership.
    pub fn is_leader_changing(&self) -> bool {
        let leader = self.core.with_metrics(|metrics| metrics.current_leader);
        !self.is_silent()
            && leader
                .is_none_or(|leader| leader == self.replica.0 && *self.transfers_in_progress.borrow() > 0)
    }

    /// Waits at most `limit` until a leader is known, and returns its node.
    pub async fn next_leader(&self, limit: Duration) -> Option<NodeId> {
        if !self.is_leader_changing() {
            return self.leadership().node;
        }
        let core = self.core().await.ok()?;
        let (mut metrics, mut transfers) = (core.metrics(), self.transfers_in_progress.subscribe());
        let known = async {
            while self.is_leader_changing() {
                let changed = async {
                    tokio::select! {
                        biased;
                        changed = metrics.changed() => changed.is_ok(),
                        changed = transfers.changed() => changed.is_ok(),
                    }
                };
                if self.unless_silent(changed).await != Some(true) {
                    return;
                }
            }
        };
        timeout(limit, known).await.ok().and_then(|()| self.leadership().node)
    }
}

/// Marks the end of a leadership transfer when dropped, whatever the result.
struct TransferGuard<'a>(&'a Group);

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.0.transfers_in_progress.send_modify(|transfers| *transfers -= 1);
    }
}

//! Lifecycle of a replica's openraft instance, the *Raft core*, which runs only while it is needed.
//!
//! openraft preallocates 1.4 MB of ring buffers for each group. After about 1,500 entries every page of them
//! has been touched and stays resident. With hundreds of shards this was most of a node's memory. The core of
//! a sleeping group is therefore *parked*: it is stopped, and its last metrics are kept. It restarts on
//! demand in a few milliseconds.
//!
//! | step | when | state on disk |
//! |---|---|---|
//! | park | the group sleeps and the core is not in use | everything acknowledged; nothing is in progress |
//! | restart | the group wakes, or the core receives a request | the same |
//!
//! ## Why parking is safe
//!
//! - To the other members a parked core looks like a slow one. Once restarted, it responds to their messages
//!   by the rules of Raft.
//! - The core restarts from the log and the store, as after a node restart. The difference is that a leader
//!   resumes its term immediately, which is not allowed after a node restart (see `config`). Here it is safe
//!   because the whole log was committed and applied when the core was parked, and nothing has been appended
//!   since. If another leader was elected in the meantime, the old one finds out from the majority that each
//!   of its operations needs, like any leader that has slept.
//! - Stops and starts are serialized, and run to completion even if the caller is cancelled, so there are
//!   never two cores. Two state machines never apply concurrently either: the new one waits until the old one
//!   has finished.
//! - A crash while the core is parked is like any other crash, because parking writes nothing to disk.
//!
//! ## Invariants and what guards each
//!
//! - A request that wakes a parked group is served within the same time limit as for any sleeping group,
//!   causes no leader change, and loses no data: guarded by
//!   `cluster::idle::hibernating_groups_are_parked_and_serve_immediately`.
//! - A stopped core applies nothing after the next core has started: guarded by
//!   `tests::new_core_waits_until_the_old_one_stops_applying`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Config, Raft, RaftMetrics, ServerState};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::raft::log::RaftLog;
use crate::raft::network::Network;
use crate::raft::state_machine::{Applied, ApplyWait, StateMachine};
use crate::raft::types::Types;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;

use super::{Group, ProposeError, config};

/// A running Raft core. It is not parked while any other clone of this handle exists.
pub(super) type RunningCore = Arc<Raft<Types, StateMachine>>;
type Metrics = RaftMetrics<Types>;
type MetricsReceiver = WatchReceiverOf<Types, Metrics>;

/// How long to wait for a restarted core to report the leader.
const LEADER_KNOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// The dependencies needed each time a core is started.
pub(super) struct CoreParts {
    pub replica: ReplicaId,
    pub network: Network,
    pub log: RaftLog,
    /// `None` after shutdown, so that watchers see the channel close.
    applied: Mutex<Option<watch::Sender<Applied>>>,
    pub exec: Exec,
    /// The heartbeat interval of the most recently started core.
    heartbeat_ms: AtomicU64,
    /// How long the current state machine has been waiting to apply.
    waiting: Arc<ApplyWait>,
    /// Held by a state machine for as long as it may apply entries. openraft's shutdown does not wait for
    /// applying to finish.
    apply_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The Raft core of one replica, either running or parked.
pub(super) struct RaftCore {
    parts: CoreParts,
    /// Held while the core is started or stopped. Acquire it before the other locks.
    lifecycle_lock: Arc<tokio::sync::Mutex<()>>,
    /// Held only briefly. If the group's sleep state is also locked, lock that first.
    state: RwLock<CoreState>,
}

enum CoreState {
    Active {
        raft: RunningCore,
        /// Cached, because creating a receiver costs more than reading it, and hundreds of groups are polled.
        metrics: MetricsReceiver,
    },
    /// Holds the last metrics of the stopped core.
    Parked(Box<Metrics>),
}

impl CoreParts {
    pub fn new(
        replica: ReplicaId,
        network: Network,
        log: RaftLog,
        applied: watch::Sender<Applied>,
        exec: Exec,
    ) -> CoreParts {
        let (applied, heartbeat_ms) = (Mutex::new(Some(applied)), AtomicU64::new(0));
        let (waiting, apply_lock) = Default::default();
        network.store.set_replica(replica);
        CoreParts { replica, network, log, applied, exec, heartbeat_ms, waiting, apply_lock }
    }

    /// For `leads`, see [`Group::start`]. If `ticks` is true, Raft ticks are enabled immediately.
    #[compile_once]
    async fn start(&self, leads: bool, ticks: bool) -> Result<(RunningCore, MetricsReceiver), Fatal<Types>> {
        let CoreParts { replica, network, log, .. } = self;
        let heartbeat_ms = network.heartbeat.interval_ms();
        self.heartbeat_ms.store(heartbeat_ms, Ordering::Relaxed);
        let config = Config { enable_tick: ticks, ..config(network.shard, leads, heartbeat_ms) };
        let config = config.validate().expect("the heartbeat interval is below the election timeouts");
        let applied = self.applied.lock().clone().ok_or(Fatal::Stopped)?;
        let apply_lock = self.apply_lock.clone().lock_owned().await;
        let machine = StateMachine::new(network.store.clone(), network.clock.clone(), applied);
        let machine = machine.with_apply_lock(apply_lock, self.waiting.clone());
        let machine = machine.with_tracker(log.entry_tracker().clone());
        // The commit index is not persisted, and a node accepts it only from a leader whose key is in the applied
        // metadata. A failure is left to the running replica, which reports it or is set aside as damaged.
        if network.shard == ShardId::META
            && let Err(error) = machine.apply_proven(log).await
        {
            tracing::warn!(%error, "cannot apply the committed entries of the meta shard");
        }
        let raft = Raft::new(replica.0, Arc::new(config), network.clone(), log.clone(), machine).await?;
        let metrics = raft.metrics();
        Ok((Arc::new(raft), metrics))
    }
}

impl RaftCore {
    /// Starts the core for the first time. For `leads`, see [`Group::start`].
    pub async fn start(parts: CoreParts, leads: bool) -> Result<RaftCore, ProposeError> {
        let started = parts.start(leads, true).await;
        let (raft, metrics) = started.map_err(|error| ProposeError::Stopped(error.to_string()))?;
        Ok(RaftCore {
            parts,
            lifecycle_lock: Arc::default(),
            state: RwLock::new(CoreState::Active { raft, metrics }),
        })
    }

    /// Reads the current metrics, or the last ones if the core is parked.
    pub fn with_metrics<R>(&self, read: impl FnOnce(&Metrics) -> R) -> R {
        match &*self.state.read() {
            CoreState::Active { metrics, .. } => read(&metrics.borrow_watched()),
            CoreState::Parked(metrics) => read(metrics),
        }
    }

    /// Enables or disables Raft ticks. Does nothing if the core is parked.
    pub fn set_ticks_enabled(&self, ticks: bool) {
        if let CoreState::Active { raft, .. } = &*self.state.read() {
            raft.runtime_config().tick(ticks);
        }
    }

    pub fn is_parked(&self) -> bool {
        matches!(*self.state.read(), CoreState::Parked(_))
    }

    fn is_follower(&self) -> bool {
        self.with_metrics(|metrics| matches!(metrics.state, ServerState::Follower | ServerState::Learner))
    }

    /// How long the state machine has been waiting to apply.
    pub fn apply_wait(&self) -> Duration {
        self.parts.waiting.elapsed()
    }

    pub fn exec(&self) -> &Exec {
        &self.parts.exec
    }

    pub fn network(&self) -> &Network {
        &self.parts.network
    }

    /// Returns the running core, or `None` if it is parked.
    pub fn running(&self) -> Option<RunningCore> {
        match &*self.state.read() {
            CoreState::Active { raft, .. } => Some(raft.clone()),
            CoreState::Parked(_) => None,
        }
    }

    /// Marks the core as parked, unless it is in use or has failed. The caller must shut down the returned
    /// core.
    fn try_park(&self) -> Option<RunningCore> {
        let mut state = self.state.write();
        let CoreState::Active { raft, metrics } = &*state else { return None };
        let last = metrics.borrow_watched().clone();
        let is_idle = last.last_applied.map(|id| id.index) == last.last_log_index;
        if Arc::strong_count(raft) > 1 || !is_idle || last.running_state.is_err() {
            return None;
        }
        match std::mem::replace(&mut *state, CoreState::Parked(Box::new(last))) {
            CoreState::Active { raft, .. } => Some(raft),
            CoreState::Parked(_) => None,
        }
    }

    pub(super) fn is_shut_down(&self) -> bool {
        self.parts.applied.lock().is_none()
    }

    /// Stops the core permanently.
    pub async fn shutdown(&self) {
        *self.parts.applied.lock() = None;
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(raft) = self.running() {
            // Fails only if the core has already stopped.
            let _ = raft.shutdown().await;
        }
    }
}

impl Group {
    /// Returns the core, restarting it first if it is parked.
    ///
    /// # Errors
    /// Returns the reason if the core has stopped permanently.
    pub(super) async fn core(&self) -> Result<RunningCore, String> {
        match self.core.running() {
            Some(raft) => Ok(raft),
            None => self.unpark().await.unwrap_or_else(|error| Err(error.to_string())),
        }
    }

    /// Restarts the core if it is parked. The restart completes even if the handle is not awaited.
    pub(super) fn unpark(&self) -> JoinHandle<Result<RunningCore, String>> {
        let group = self.clone();
        self.core.parts.exec.spawn(async move {
            let _guard = group.core.lifecycle_lock.lock().await;
            match group.core.running() {
                Some(raft) => Ok(raft),
                None if group.core.is_shut_down() => Err("the replica was shut down".to_owned()),
                None => group.restart().await.inspect_err(|why| {
                    tracing::warn!(shard = %group.shard, why, "cannot restart the Raft core of a sleeping replica");
                }),
            }
        })
    }

    async fn restart(&self) -> Result<RunningCore, String> {
        let core = &*self.core;
        let leader = core.with_metrics(|last| match &last.running_state {
            Ok(()) => Ok(last.current_leader),
            Err(failure) => Err(failure.to_string()),
        })?;
        let leads = leader == Some(self.replica.0);
        // Start without ticks: the lease expired long ago, so the first tick would start an election.
        let (raft, mut metrics) = core.parts.start(leads, false).await.map_err(|error| {
            let text = error.to_string();
            if let CoreState::Parked(last) = &mut *core.state.write() {
                last.running_state = Err(error);
            }
            text
        })?;
        // Wait until the leader is known. A client that is told there is no leader would search for one.
        let known = async {
            while metrics.borrow_watched().current_leader != leader && metrics.changed().await.is_ok() {}
        };
        let _ = timeout(LEADER_KNOWN_TIMEOUT, known).await;
        let mut sleep = self.sleep.lock();
        if leads {
            sleep.record_use(Instant::now()); // the leader's first requests wake the followers
        }
        raft.runtime_config().tick(sleep.ticks_enabled());
        *core.state.write() = CoreState::Active { raft: raft.clone(), metrics };
        Ok(raft)
    }

    /// Notifies openraft of a flush, and purges the log up to `purge_to`. Call this only after something has
    /// been flushed: openraft treats a missing snapshot as a fatal error.
    pub async fn notify_flushed(&self, purge_to: Option<u64>) {
        let _guard = self.core.lifecycle_lock.lock().await;
        let Some(raft) = self.core.running() else {
            // A parked core finds the flushed state when it restarts.
            if let Some(index) = purge_to
                && let Err(error) = self.log.purge_to(index).await
            {
                tracing::debug!(shard = %self.shard, %error, "cannot purge the log");
            }
            return;
        };
        // Both calls fail only if the group has stopped.
        let _ = raft.trigger().snapshot().await;
        if let Some(index) = purge_to {
            let _ = raft.trigger().purge_log(index).await;
        }
    }

    /// Parks the core if the group is asleep and the core is not in use.
    pub async fn park(&self) {
        let Ok(guard) = self.core.lifecycle_lock.clone().try_lock_owned() else { return };
        let raft = {
            let sleep = self.sleep.lock();
            sleep.is_asleep().then(|| self.core.try_park()).flatten()
        };
        let Some(raft) = raft else { return };
        let stopped = self.core.parts.exec.spawn(async move {
            // Fails only if the core has already stopped.
            let _ = raft.shutdown().await;
            drop(guard);
        });
        let _ = stopped.await; // the task should not panic, and the core's next user would notice if it did
    }

    /// Restarts the core if it needs a longer heartbeat interval. Does nothing if it is the leader or is in
    /// use, so call this periodically.
    pub(super) fn update_heartbeat_interval(&self) {
        let parts = &self.core.parts;
        let is_enough = parts.network.heartbeat.interval_ms() <= parts.heartbeat_ms.load(Ordering::Relaxed);
        if is_enough || self.core.is_parked() || !self.core.is_follower() {
            return;
        }
        let group = self.clone();
        parts.exec.spawn(async move {
            let Ok(_guard) = group.core.lifecycle_lock.try_lock() else { return };
            let Some(raft) = group.core.is_follower().then(|| group.core.try_park()).flatten() else { return };
            // Fails only if the core has already stopped.
            let _ = raft.shutdown().await;
            if let Err(why) = group.restart().await {
                tracing::warn!(shard = %group.shard, why, "cannot restart the Raft core with a longer heartbeat interval");
            }
        });
    }

    /// Returns true while the core is parked, so that openraft uses no memory for this group.
    pub fn is_parked(&self) -> bool {
        self.core.is_parked()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::replica::tests::{entry, simulate, single_replica};

    /// openraft reports that it has stopped while its state machine still has entries to apply.
    #[test]
    fn new_core_waits_until_the_old_one_stops_applying() {
        simulate(async {
            let replica = single_replica().await;
            replica.fill_memory().await;
            let (group, term) = (replica.group.clone(), replica.group.leadership().term);
            replica.store.exec().spawn(async move { group.propose(term, entry()).await });
            tokio::time::sleep(Duration::from_secs(1)).await;
            let core = &replica.group.core;
            let index = core.with_metrics(|metrics| metrics.last_log_index).unwrap();
            assert_eq!(replica.applied().borrow().index, index - 1, "applying waits for memory");
            core.running().unwrap().shutdown().await.unwrap();
            let mut next = pin!(core.parts.start(true, true));
            assert!(
                timeout(Duration::from_secs(60), &mut next).await.is_err(),
                "an entry is still to be applied"
            );
            replica.flush().await.unwrap();
            let _next = next.await.unwrap();
            assert_eq!(replica.applied().borrow().index, index);
        });
    }
}

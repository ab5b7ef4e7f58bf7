//! A node's part in the recovery of a shard ([`nodenomad_model::jobs::recovery`]): describes a replica, sets it aside, or
//! builds the new one.
//!
//! A replica is changed only if the meta leader asks for it and this node's own metadata has the same attempt. Neither
//! would suffice alone: a call can come from a deposed leader, and a node that replays the meta shard's log passes
//! through old records. The work can outlast a call, so it runs in tasks, one at a time, and the leader repeats its call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::jobs::recovery::{self, RecoveryRefusal, Restart, log_position};
use nodenomad_model::metadata::map::Shard;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_model::shard::txn::{TransactionName, range_of, span_of};
use nodenomad_model::wire::{LogId, Member, Membership, Span, VoterSet};
use nodenomad_net::error_chain::one_line;
use nodenomad_net::wire::{
    Integrity, RecoveryCall, RecoveryCallReply, RecoveryPhase, RecoverySurvivor, ShardRecovery,
};
use nodenomad_replication::replica::{Replica, ReplicaParts, directory, newest_timestamp};
use nodenomad_replication::shards::Shards;
use nodenomad_store::{DurableState, FILE_NAME, write_recovered_file};
use nodenomad_wal::{GroupId, LogPoint};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::survivor::SurvivingReplica;
use crate::metadata_view::ClusterView;
use crate::space::disk_space::{DiskSpace, ReserveAccess};

/// How long a call waits for its task, or for a leader to confirm its quorum.
const WAIT_TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum number of transactions that a plan names for one shard.
const TRANSACTION_NAMES_MAX: usize = 8;

/// The replica that a task has read, or why the task has failed.
type TaskResult = Result<Option<RecoverySurvivor>, String>;
/// The tasks, by attempt and replica.
type Tasks = BTreeMap<(u64, u64), watch::Receiver<Option<TaskResult>>>;

/// Serves the meta leader's calls about recoveries. Clones share their state.
#[derive(Clone)]
pub struct RecoveryAgent {
    shards: Shards,
    view: ClusterView,
    disk_space: Arc<DiskSpace>,
    tasks: Arc<Mutex<Tasks>>,
    /// Held by the running task. Two tasks must not open the same files.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Parses ranges that a member has encoded. An invalid one is skipped.
pub fn ranges_of(spans: &[Span]) -> Vec<KeyRange> {
    spans.iter().filter_map(|span| range_of(span.clone()).ok()).collect()
}

impl RecoveryAgent {
    pub fn new(shards: Shards, view: ClusterView, disk_space: Arc<DiskSpace>) -> RecoveryAgent {
        RecoveryAgent { shards, view, disk_space, tasks: Arc::default(), turn: Arc::default() }
    }

    pub async fn serve(&self, call: RecoveryCall) -> RecoveryCallReply {
        let reply = RecoveryCallReply { node: self.shards.parts().node.0, ..RecoveryCallReply::default() };
        match self.result(call).await {
            None => RecoveryCallReply { is_pending: true, ..reply },
            Some(Ok(survivor)) => RecoveryCallReply { survivor, ..reply },
            Some(Err(failure)) => RecoveryCallReply { failure, ..reply },
        }
    }

    /// Returns `None` if the result is not known yet.
    async fn result(&self, call: RecoveryCall) -> Option<TaskResult> {
        if call.attempt == 0 {
            if let Some(replica) = self.shards.get_exact(ShardId(call.shard), ReplicaId(call.replica)) {
                return Some(Ok(Some(self.describe_running(&replica).await)));
            }
            if self.shards.closed().iter().all(|(_, id)| id.0 != call.replica) {
                return Some(Ok(None));
            }
        } else if self.record_for(call).is_none() {
            return None;
        }
        let mut task = self.task(call);
        let _ = timeout(WAIT_TIMEOUT, task.wait_for(Option::is_some)).await;
        let result = task.borrow().clone();
        // A finished rebuild is checked again, because the new replica may stop before it is published.
        if result.as_ref().is_some_and(|result| result.is_err() || call.replica == call.attempt) {
            self.tasks.lock().remove(&(call.attempt, call.replica));
        }
        result
    }

    /// Returns the record that allows a call, if this node has it.
    fn record_for(&self, call: RecoveryCall) -> Option<ShardRecovery> {
        let cluster = self.view.current();
        let record = cluster.recoveries.get(&ShardId(call.shard))?;
        let own = Member { replica: call.replica, node: self.shards.parts().node.0 };
        let is_allowed = match call.replica == call.attempt {
            true => record.phase() == RecoveryPhase::Rebuild && record.new_node == own.node,
            false => record.replicas.contains(&own),
        };
        (record.new_replica == call.attempt && is_allowed).then(|| record.clone())
    }

    /// Returns the task of a call, and starts it if necessary.
    fn task(&self, call: RecoveryCall) -> watch::Receiver<Option<TaskResult>> {
        let cluster = self.view.current();
        let mut tasks = self.tasks.lock();
        if let Some(task) = tasks.get(&(call.attempt, call.replica)) {
            return task.clone();
        }
        // The next plan must read again, because an attempt may find new damage.
        tasks.retain(|(attempt, replica), _| match *attempt {
            0 => call.attempt == 0 && !cluster.map.is_retired(ReplicaId(*replica)),
            attempt => cluster.recoveries.values().any(|record| record.new_replica == attempt),
        });
        let (sender, receiver) = watch::channel(None);
        tasks.insert((call.attempt, call.replica), receiver.clone());
        let agent = self.clone();
        self.shards.parts().exec.spawn(async move {
            let _turn = agent.turn.lock().await;
            sender.send_replace(Some(agent.execute(call).await));
        });
        receiver
    }

    async fn execute(&self, call: RecoveryCall) -> TaskResult {
        let shard = ShardId(call.shard);
        let id = ReplicaId(call.replica);
        if call.attempt != 0 {
            let record = self.record_for(call).ok_or("another plan has replaced this one")?;
            if call.replica == call.attempt {
                return self.rebuild(record).await.map(|()| None);
            }
            // After a restart, this node must not find the record of an earlier attempt.
            let meta = self.shards.get(ShardId::META).ok_or("the node has no replica of the meta shard")?;
            meta.flush().await.map_err(|error| one_line(&error))?;
            self.shards.set_aside_for_recovery(shard, id).await.map_err(|error| one_line(&error))?;
            tracing::warn!(%shard, replica = %id, "replica is set aside for the recovery of its shard");
        }
        if !self.shards.is_set_aside(id).await {
            return Ok(None);
        }
        let agent = self.clone();
        self.shards.parts().exec.blocking(move || agent.describe_closed(shard, id)).await
    }

    /// Reads a replica that was set aside. Blocks.
    fn describe_closed(&self, shard: ShardId, id: ReplicaId) -> TaskResult {
        let parts = self.shards.parts();
        let found = SurvivingReplica::read(parts, shard, id).map_err(|error| one_line(&error))?;
        let Some(found) = found else { return Ok(None) };
        Ok(Some(RecoverySurvivor {
            unknown: found.unknown.iter().map(span_of).collect(),
            bytes: found.bytes().map_err(|error| one_line(&error))?,
            is_marked: self.shards.damage().integrity(id) == Integrity::Diverged,
            surplus: self.surplus(shard, recovery::stored_range(&found.state)),
            ..describe(parts, id, &found.state, found.last)
        }))
    }

    /// Returns the keys of other shards that this node has only among the `stored` keys of its replica of `shard`.
    fn surplus(&self, shard: ShardId, stored: Option<KeyRange>) -> Option<Span> {
        let parts = self.shards.parts();
        let has_copy = |owner: &Shard| {
            let mut own = owner.replicas.iter().filter(|replica| replica.node == parts.node);
            own.any(|replica| {
                parts.disk.exists(&directory(owner.id, replica.id).join(FILE_NAME)).unwrap_or(false)
            })
        };
        let cluster = self.view.current();
        recovery::surplus(&cluster.map, shard, &stored?, has_copy).map(|range| span_of(&range))
    }

    /// Describes a running replica without stopping it. Its state may lack the last entries of its log.
    async fn describe_running(&self, replica: &Replica) -> RecoverySurvivor {
        let confirmed = timeout(WAIT_TIMEOUT, replica.confirmed_commit_index()).await;
        let parts = self.shards.parts();
        let log = parts.wal.group(GroupId(replica.id.0));
        let last = log.state().last.map(|last| LogId { term: last.term, index: last.index });
        let applied = replica.store.with_full_state(|state| describe(parts, replica.id, state, last));
        // After a restart, a replica without a leader may not have applied the entry that sets its bounds.
        let everything = last.map(|_| span_of(&KeyRange::new(Key::FIRST, None)));
        RecoverySurvivor {
            range: applied.range.clone().or(everything),
            newest: applied.newest.max(newest_timestamp(&log).0),
            bytes: replica.store.stats().live_bytes,
            is_running: true,
            voters: replica.group.status().membership.configs,
            has_leader: matches!(confirmed, Ok(Some(_))),
            is_splitting: self.has_unfinished_child(replica),
            is_marked: self.shards.damage().marked_replicas().contains(&replica.id.0),
            surplus: self.surplus(replica.shard, replica.store.state(recovery::stored_range)),
            ..applied
        }
    }

    /// Whether a split's child on this node has no file yet, so that its rows are only in `parent`.
    fn has_unfinished_child(&self, parent: &Replica) -> bool {
        let child = parent.store.state(|state| {
            let split = state.birth.as_ref()?;
            Some((split.child.shard, split.replica_on(self.shards.parts().node)?))
        });
        child.is_some_and(|(shard, id)| {
            !self.view.current().map.is_retired(id)
                && self.shards.damaged().iter().all(|damaged| damaged.id != id)
                && self.shards.get(shard).is_none_or(|child| !child.store.is_file_complete())
        })
    }

    /// Builds and opens the new replica, unless it is running.
    async fn rebuild(&self, record: ShardRecovery) -> Result<(), String> {
        let shard = ShardId(record.shard);
        let id = ReplicaId(record.new_replica);
        // A crash before the marker was written leaves a directory that opens as an empty replica.
        if self.shards.get_exact(shard, id).is_some_and(|new| new.store.flushed().is_some()) {
            return Ok(());
        }
        if let Some(source) = &record.source {
            if !self.shards.is_set_aside(ReplicaId(source.replica)).await {
                return Err("the surviving replica is gone".to_owned());
            }
            if self.disk_space.allocate(source.bytes, ReserveAccess::Denied).await.is_none() {
                return Err("the disk has no space for a copy of the shard".to_owned());
            }
        }
        let origin = LogPoint { term: record.term, index: 1 };
        self.shards.begin_rebuild(shard, id, origin).await.map_err(|error| one_line(&error))?;
        let parts = self.shards.parts().clone();
        let fence = self.view.current().fences.number();
        self.shards.parts().exec.blocking(move || write_file(&parts, &record, origin, fence)).await?;
        match self.shards.finish_rebuild(shard, id, origin).await.map_err(|error| one_line(&error))? {
            true => Ok(()),
            false => Err("the new replica cannot be opened".to_owned()),
        }
    }
}

fn describe(
    parts: &ReplicaParts,
    id: ReplicaId,
    state: &ShardState,
    last: Option<LogId>,
) -> RecoverySurvivor {
    let vote = parts.wal.group(GroupId(id.0)).state().vote;
    let locking = state.txns.parts().map(|(txn, locks)| (txn, &locks.home));
    let unfinished: Vec<_> =
        locking.chain(state.txns.open().map(|(txn, _, open)| (txn, &open.home))).collect();
    let named = unfinished.iter().take(TRANSACTION_NAMES_MAX);
    RecoverySurvivor {
        replica: id.0,
        node: parts.node.0,
        last,
        term: vote.map_or(0, |vote| vote.term).max(last.map_or(0, |last| last.term)),
        epoch: state.epoch,
        newest: state.highest_stamp.0,
        range: state.range.as_ref().map(span_of),
        transactions: unfinished.len() as u64,
        transaction_names: named
            .map(|&(txn, primary)| TransactionName::new(txn, primary.clone()).to_string())
            .collect(),
        ..RecoverySurvivor::default()
    }
}

/// Writes the new replica's file, as of the log entry `origin`. Blocks.
fn write_file(
    parts: &ReplicaParts,
    record: &ShardRecovery,
    origin: LogPoint,
    fence: u64,
) -> Result<(), String> {
    let shard = ShardId(record.shard);
    let range = range_of(record.range.clone().unwrap_or_default()).map_err(|error| one_line(&error))?;
    let source = match &record.source {
        Some(source) => SurvivingReplica::read(parts, shard, ReplicaId(source.replica))
            .map_err(|error| one_line(&error))?,
        None => None,
    };
    let state = source.as_ref().map_or_else(|| ShardState::new(shard), |source| source.state.clone());
    let unknown = source.as_ref().map(|source| source.unknown.as_slice()).unwrap_or_default();
    let missing = recovery::missing_ranges(&range, state.range.as_ref(), unknown);
    let is_older = log_position(source.as_ref().and_then(|source| source.last))
        < log_position(record.source.as_ref().and_then(|source| source.last));
    if is_older || !recovery::is_accepted(&missing, &ranges_of(&record.missing)) {
        return Err(RecoveryRefusal::LosesMore(shard).to_string());
    }
    let applied = Some(LogId { term: origin.term, index: origin.index });
    let membership = Membership {
        log_id: applied,
        configs: vec![VoterSet { replicas: vec![record.new_replica] }],
        members: vec![Member { replica: record.new_replica, node: record.new_node }],
    };
    let restart =
        Restart { range: range.clone(), epoch: record.epoch, stamp: Timestamp(record.stamp), fence };
    let contents = DurableState { applied, membership, state: recovery::restarted_state(state, restart) };
    let pages = source.iter().flat_map(|source| source.pages(&range));
    let dir = directory(shard, ReplicaId(record.new_replica));
    write_recovered_file(&parts.disk, &dir, &parts.store.runs, contents, pages)
        .map_err(|error| one_line(&error))
}

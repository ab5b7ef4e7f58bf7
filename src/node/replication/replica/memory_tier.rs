//! Gives requests access to the table of a memory shard, after confirming leadership.
//! [`nodenomad_memory_table`] describes the protocol.

use std::sync::Arc;

use nodenomad_machine::clock::Clock;
use nodenomad_memory_table::{Closed, Policy, Slot, Table, TableBudget};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::exec::Exec;
use nodenomad_net::peers::Peers;
use nodenomad_net::wire::MemoryTableStatus;
use nodenomad_store::Store;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ReplicaParts;
use super::read_rounds::ReadRounds;
use super::reads::ReadError;
use crate::raft::group::{ConfirmError, Group};

/// An idle table is swept completely in this many calls of [`MemoryTier::sweep`].
const CALLS_PER_PASS: usize = 30;
/// Maximum number of sweeps in one call, so that other shards get their turn.
const SWEEPS_MAX: usize = 512;

/// A replica's part in the memory tier. A replica of a disk shard has one too, which stays empty.
pub struct MemoryTier {
    pub(super) group: Group,
    pub(super) peers: Peers,
    pub(super) exec: Exec,
    pub(super) budget: Arc<TableBudget>,
    pub(super) slot: Mutex<Slot>,
    /// Held during a handover.
    pub(super) handing_over: Arc<tokio::sync::Mutex<()>>,
    /// Held during a step of a tier change.
    pub changing: tokio::sync::Mutex<Option<DiscardProgress>>,
    store: Store,
    clock: Clock,
    rounds: ReadRounds,
}

/// How far the rows of a closing shard have been deleted.
pub struct DiscardProgress {
    /// The epoch in which no row below `next` exists.
    pub epoch: u64,
    pub next: Key,
    /// When a client last asked for the deletion.
    pub requested_at: Instant,
}

impl MemoryTier {
    pub(super) fn new(
        parts: &ReplicaParts,
        group: Group,
        store: Store,
        rounds: ReadRounds,
    ) -> Arc<MemoryTier> {
        Arc::new(MemoryTier {
            group,
            peers: parts.peers.clone(),
            exec: parts.exec,
            budget: parts.table_budget.clone(),
            slot: Mutex::new(Slot::new(parts.table_budget.clone())),
            handing_over: Arc::default(),
            changing: tokio::sync::Mutex::default(),
            store,
            clock: parts.clock.clone(),
            rounds,
        })
    }

    /// Returns true if the shard is in the memory tier, as far as this replica has applied its log.
    pub fn is_active(&self) -> bool {
        self.store.state(|state| state.tier.is_memory())
    }

    /// Returns true if the shard is in the disk tier and nothing is left to clean up.
    pub fn is_unused(&self) -> bool {
        self.store.state(|state| state.tier.is_disk()) && self.slot.lock().is_empty()
    }

    /// Waits until a round that began after the call confirms this replica as leader. Returns the term.
    pub async fn confirm(&self) -> Result<u64, ReadError> {
        Ok(self.rounds.join().await.ok_or(ReadError::Busy)??.term)
    }

    /// Confirms leadership, and calls `action` with the locked table and the shard's range. Returns `None` if the shard
    /// is not in the memory tier. If the future fails or is dropped, `action` was not called.
    pub async fn with_table<T>(
        &self,
        action: impl FnOnce(&mut Table, &KeyRange) -> T,
    ) -> Result<Option<T>, ReadError> {
        let term = self.confirm().await?;
        self.with_table_of(term, action)
    }

    pub(super) fn with_table_of<T>(
        &self,
        term: u64,
        action: impl FnOnce(&mut Table, &KeyRange) -> T,
    ) -> Result<Option<T>, ReadError> {
        let now = self.clock.snapshot_time().ok_or(ReadError::Busy)?;
        let mut guard = self.slot.lock();
        let slot = &mut *guard;
        // The state is read under the slot's lock, so the table never sees an older state after a newer one.
        let (opened, range) = self.store.state(move |state| {
            (slot.open(term, state, now), state.range.clone().filter(|_| !state.is_frozen()))
        });
        match opened {
            Ok(table) => Ok(Some(action(table, &range.ok_or(ReadError::WrongShard)?))),
            Err(Closed::OnDisk) => Ok(None),
            Err(Closed::NotLeader) => Err(ConfirmError::NotLeader { node: None }.into()),
        }
    }

    /// The size and the counters of the table, or `None` if the shard is not in the memory tier.
    pub fn status(&self) -> Option<MemoryTableStatus> {
        self.is_active().then(|| self.slot.lock().table().map(Table::status).unwrap_or_default())
    }

    /// Frees the tables of past terms, removes dead rows and enforces the limit. It does not wake a sleeping group.
    pub async fn sweep(&self, policy: Policy<'_>) {
        let leadership = self.group.leadership();
        let (garbage, due) = {
            let mut slot = self.slot.lock();
            self.store.state(|state| slot.observe(leadership.term, state));
            if leadership.replica.is_some() && !leadership.here {
                slot.observe_other_leader(leadership.term);
            }
            (slot.take_garbage(), slot.table().map(|table| table.sweeps_per_pass() / CALLS_PER_PASS))
        };
        if let Some(garbage) = garbage {
            self.exec.low_priority(move || drop(garbage)).await;
        }
        // A leader that has applied an entry of its term has the state from which to adopt a copy.
        if !leadership.here || self.group.applied().borrow().term != leadership.term {
            return;
        }
        for done in 0..SWEEPS_MAX {
            let Ok(Some(has_more)) = self.with_table_of(leadership.term, |table, _| table.sweep(policy))
            else {
                return;
            };
            if !has_more && done >= due.unwrap_or(0) {
                return;
            }
            tokio::task::yield_now().await;
        }
    }
}

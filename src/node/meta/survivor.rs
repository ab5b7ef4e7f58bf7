//! Reads a replica that was set aside, for the recovery of its shard.
//!
//! Only a quorum could tell which of the last log entries were committed, so all readable entries are applied in memory.
//! The stored rows and the log stay as they are. All calls block.

use crate::raft::state_machine::to_committed;
use crate::raft::types::decode_entry;
use crate::replica::{ReplicaError, ReplicaParts, directory};
use crate::store::{MemoryBudget, ScanOptions, Store, StoreError, StoreOptions};
use crate::wal::{GroupId, GroupLog, WalError};
use nodenomad_model::evaluate::ShardState;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::wire::LogId;

/// Maximum bytes of log entries in one batch, and of rows in one page.
const BATCH_BYTES: usize = 4 << 20;
const PAGE_ROWS: usize = 4096;

/// The readable contents of a replica.
pub struct SurvivingReplica {
    /// The last entry that was applied.
    pub last: Option<LogId>,
    /// The complete replicated state.
    pub state: ShardState,
    /// The ascending ranges in which damage hides rows.
    pub unknown: Vec<KeyRange>,
    /// The size of the readable keys and values.
    pub bytes: u64,
    store: Store,
}

impl SurvivingReplica {
    /// Applies the replica's log, and reads all its rows once. Returns `None` if it has no usable data.
    pub fn read(
        parts: &ReplicaParts,
        shard: ShardId,
        id: ReplicaId,
    ) -> Result<Option<SurvivingReplica>, ReplicaError> {
        // With the node's budget, writes would wait for a flush that never comes.
        let options = StoreOptions {
            cache: parts.store.cache.clone(),
            runs: parts.store.runs.clone(),
            ..StoreOptions::new(MemoryBudget::new(u64::MAX / 4))
        };
        let dir = directory(shard, id);
        let store = match Store::create_or_open(parts.disk.clone(), &dir, shard, parts.exec, options) {
            Err(StoreError::Damaged { .. }) => return Ok(None),
            opened => opened?,
        };
        match replay(&store, &parts.wal.group(GroupId(id.0))) {
            Err(_) if store.is_damaged() => return Ok(None),
            replayed => replayed?,
        }
        let state = store.with_full_state(ShardState::clone);
        let mut remaining = state.range.clone();
        let mut unknown = Vec::new();
        let mut bytes = 0;
        while let Some(range) = remaining.take() {
            match store.range(&range, &ScanOptions::newest(PAGE_ROWS, BATCH_BYTES)) {
                Ok(page) => {
                    bytes += page.rows.iter().map(row_bytes).sum::<u64>();
                    remaining = page.next.map(|next| KeyRange::new(next, range.end));
                }
                Err(StoreError::Damaged { .. }) => unknown.push(range),
                Err(error) => return Err(error.into()),
            }
        }
        let has_data = state.range.is_some();
        Ok(has_data.then(|| SurvivingReplica { last: store.applied().0, state, unknown, bytes, store }))
    }

    /// Returns the newest versions of the known keys in `range`, in key order.
    pub fn pages(&self, range: &KeyRange) -> impl Iterator<Item = Result<Vec<(Key, Version)>, StoreError>> {
        let known = KeyRange::new(Key::FIRST, self.unknown.first().map(|unknown| unknown.start.clone()));
        let mut remaining = Some(known.intersection(range));
        std::iter::from_fn(move || {
            let range = remaining.take()?;
            let page = self.store.range(&range, &ScanOptions::newest(PAGE_ROWS, BATCH_BYTES));
            Some(page.map(|page| {
                remaining = page.next.map(|next| KeyRange::new(next, range.end));
                page.rows
            }))
        })
    }
}

/// Applies the entries that continue the store's file, up to the end of the log or its first damaged entry.
fn replay(store: &Store, log: &GroupLog) -> Result<(), ReplicaError> {
    loop {
        let applied = store.applied().0;
        let next = applied.map_or(0, |applied| applied.index + 1);
        let records = match log.read(next..u64::MAX, BATCH_BYTES) {
            Err(WalError::Damaged { .. } | WalError::NoSuchEntry { .. }) => return Ok(()),
            records => records?,
        };
        // A snapshot may have superseded the entries of an earlier term.
        if records.first().is_none_or(|first| first.point.term < applied.map_or(0, |applied| applied.term)) {
            return Ok(());
        }
        let mut entries = Vec::with_capacity(records.len());
        for record in records {
            entries.push(to_committed(decode_entry(record.bytes).map_err(WalError::from)?));
        }
        store.apply(entries)?;
    }
}

fn row_bytes((key, version): &(Key, Version)) -> u64 {
    (key.as_bytes().len() + version.value.as_ref().map_or(0, |value| value.len())) as u64
}

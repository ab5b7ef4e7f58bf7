//! Reads a replica that was set aside, for the recovery of its shard, by partial salvage ([`crate::upkeep::salvage`]).
//!
//! A damaged block costs only its keys, and a collection is returned whole or not at all. If the log is damaged, the
//! flushed rows remain. The stored rows and the log stay as they are. All calls block.

use std::sync::Arc;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::jobs::recovery::missing_ranges;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_model::wire::LogId;
use nodenomad_replication::replica::{ReplicaParts, directory};
use nodenomad_store::StoreError;
use nodenomad_store::salvage::{Combination, SalvagedStore};
use nodenomad_wal::{GroupId, WalError};

use crate::upkeep::salvage::{ClosedReplica, SalvageError};

/// The readable contents of a replica.
pub struct SurvivingReplica {
    /// The last entry that was applied.
    pub last: Option<LogId>,
    /// The complete replicated state.
    pub state: ShardState,
    /// A bounded list of ascending ranges that contain all rows that damage hides.
    pub unknown: Vec<KeyRange>,
    rows: Combination,
}

impl SurvivingReplica {
    /// Finds the damage in the replica's files, and applies its whole log. Returns `None` if it has no usable data.
    pub fn read(
        parts: &ReplicaParts,
        shard: ShardId,
        id: ReplicaId,
    ) -> Result<Option<SurvivingReplica>, SalvageError> {
        let Some(store) = salvage(parts, shard, id)? else { return Ok(None) };
        let Some(range) = &store.state().range else { return Ok(None) };
        let rows = Combination::new(range, vec![store.clone()])?;
        let gaps: Vec<KeyRange> = rows.missing().cloned().collect();
        let unknown = missing_ranges(range, Some(range), &gaps);
        Ok(Some(SurvivingReplica { last: store.applied(), state: store.state().clone(), unknown, rows }))
    }

    /// Returns the newest versions of the known keys in `range`, in key order.
    pub fn pages(&self, range: &KeyRange) -> impl Iterator<Item = Result<Vec<(Key, Version)>, StoreError>> {
        let mut remaining = Some(range.clone());
        std::iter::from_fn(move || {
            let range = remaining.take()?;
            Some(self.rows.rows(&range).map(|page| {
                remaining = page.next.map(|next| KeyRange::new(next, range.end));
                page.rows
            }))
        })
    }

    /// Returns the size of the known keys and their values.
    pub fn bytes(&self) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for page in self.pages(&KeyRange::new(Key::FIRST, None)) {
            bytes += page?.iter().map(row_bytes).sum::<u64>();
        }
        Ok(bytes)
    }
}

fn salvage(
    parts: &ReplicaParts,
    shard: ShardId,
    id: ReplicaId,
) -> Result<Option<Arc<SalvagedStore>>, SalvageError> {
    let log = parts.wal.group(GroupId(id.0));
    let read_log = |from: u64, max_bytes: usize| log.read(from..u64::MAX, max_bytes);
    let closed = ClosedReplica {
        node: parts.node,
        shard,
        replica: id,
        disk: &parts.disk,
        runs: &parts.store.runs,
        log: log.state(),
        read_log: &read_log,
        flaw: None,
    };
    match closed.salvage(None) {
        Ok(salvaged) => Ok(Some(salvaged.store)),
        Err(SalvageError::DamagedManifest(_) | SalvageError::DamagedFile(_)) => Ok(None),
        Err(
            SalvageError::LogMismatch
            | SalvageError::Wal(WalError::Damaged { .. } | WalError::NoSuchEntry { .. }),
        ) => match SalvagedStore::open(&parts.disk, &directory(shard, id), shard, &parts.store.runs) {
            Err(StoreError::Damaged { .. }) => Ok(None),
            flushed => Ok(Some(Arc::new(flushed?))),
        },
        Err(error) => Err(error),
    }
}

fn row_bytes((key, version): &(Key, Version)) -> u64 {
    (key.as_bytes().len() + version.value.as_ref().map_or(0, |value| value.len())) as u64
}

//! One salvaged replica: the readable part of its files, with its log applied in memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::{Disk, newer_format_error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::{ApplyError, ShardState};
use nodenomad_model::shard::txn::TxnId;
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire;
use prost::Message;

use super::doubts::Doubts;
use super::replayed::ReplayedRows;
use super::stored::{ManifestCheck, StoredFile, StoredRows, push_merged};
use crate::apply::{CommittedEntry, CommittedPayload};
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{Applier, FILE_NAME, classify_error};
use crate::lsm::directory::RunOptions;
use crate::record::FileHeader;

/// The state and the newest rows of a replica that may be damaged. [`super::Combination`] reads the rows.
pub struct SalvagedStore {
    applier: Applier,
    pub(super) rows: ReplayedRows,
    /// The ranges that damaged runs hide.
    damaged: Vec<KeyRange>,
    doubts: Doubts,
}

impl SalvagedStore {
    /// Opens the replica in `dir`, which no [`crate::Store`] may have open, and reads all its rows once. It creates and
    /// removes no file.
    ///
    /// # Errors
    /// `Damaged` if the redb file is missing or corrupt, or belongs to another shard. `Failed` on a disk error.
    pub fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        shard: ShardId,
        options: &RunOptions,
    ) -> Result<SalvagedStore, StoreError> {
        SalvagedStore::open_with(disk, dir, shard, options, ManifestCheck::Verify)
    }

    /// Like [`SalvagedStore::open`], but can accept a corrupt manifest.
    pub fn open_with(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        shard: ShardId,
        options: &RunOptions,
        check: ManifestCheck,
    ) -> Result<SalvagedStore, StoreError> {
        let classify = |error| classify_error(&dir.join(FILE_NAME), error);
        let StoredFile { header, state, rows, inherited } =
            StoredFile::open(disk, dir, options, check).map_err(classify)?;
        if state.shard != shard {
            return Err(classify(EngineError::Damaged(format!("it belongs to shard {}", state.shard))));
        }
        if state.version > SUPPORTED.highest {
            return Err(StoreError::Failed(newer_format_error().into()));
        }
        let damaged = rows.find_damage().map_err(classify)?;
        let written = inherited.iter().map(|(key, versions)| (key.clone(), Some(versions.newest().clone())));
        let rows =
            ReplayedRows { stored: rows, stored_upto: header.stamp_bound(), written: written.collect() };
        Ok(SalvagedStore { applier: Applier::new(&header, state), rows, damaged, doubts: Doubts::default() })
    }

    /// A replica before its first log entry. A log that was never purged rebuilds it without any file.
    pub fn empty(shard: ShardId) -> SalvagedStore {
        let stored = StoredRows::Runs(Vec::new());
        SalvagedStore {
            applier: Applier::new(&FileHeader::default(), ShardState::new(shard)),
            rows: ReplayedRows { stored, stored_upto: Timestamp::ZERO, written: BTreeMap::new() },
            damaged: Vec::new(),
            doubts: Doubts::default(),
        }
    }

    /// Applies the entry that follows the last applied one.
    ///
    /// # Errors
    /// `Apply` if the entry is malformed or too new, or the disk fails. The store must then be dropped.
    pub fn replay(&mut self, entry: CommittedEntry) -> Result<(), StoreError> {
        let next = self.applied().map_or(0, |applied| applied.index + 1);
        assert_eq!(entry.log_id.index, next, "entries are replayed in order");
        match entry.payload {
            CommittedPayload::Blank => {}
            CommittedPayload::Membership(membership) => self.applier.set_membership(membership),
            CommittedPayload::Normal(bytes) => {
                let decoded =
                    wire::Entry::decode(bytes).map_err(|_| StoreError::Apply(ApplyError::Malformed))?;
                let state = &mut self.applier.state;
                let applied = match self.damaged.is_empty() {
                    true => state.apply(decoded, &mut self.rows).map(drop),
                    false => self.doubts.apply(state, decoded, &mut self.rows),
                };
                applied.map_err(StoreError::Apply)?;
            }
        }
        self.applier.applied = Some(entry.log_id);
        Ok(())
    }

    /// The last entry that was flushed or replayed.
    pub fn applied(&self) -> Option<wire::LogId> {
        self.applier.applied
    }

    pub fn membership(&self) -> &wire::Membership {
        &self.applier.membership
    }

    /// The complete replicated state. It lacks the effects of the requests that depended on unknown keys.
    pub fn state(&self) -> &ShardState {
        &self.applier.state
    }

    /// Whether a step of this transaction depended on an unknown key, so that it may have committed without a record.
    pub fn is_in_doubt(&self, id: TxnId) -> bool {
        self.doubts.includes(id)
    }

    /// Ascending, disjoint ranges that contain all unknown keys. They can extend beyond the shard.
    pub fn gaps(&self) -> Vec<KeyRange> {
        let unknown = self.rows.written.iter().filter(|(_, version)| version.is_none());
        let mut all: Vec<KeyRange> = unknown.map(|(key, _)| KeyRange::of(key)).collect();
        all.extend(self.damaged.iter().cloned());
        all.sort_by(|one, other| one.start.cmp(&other.start));
        let mut gaps = Vec::new();
        all.into_iter().for_each(|range| push_merged(&mut gaps, range));
        gaps
    }
}

//! Store operations for shard merges: exporting rows to the absorbing shard, and comparing the rows of two
//! stores.
//!
//! Rows are ingested before their keys belong to the absorbing shard. Until then they are stored outside its
//! bounds, where reads do not see them and flushes keep them. They must not mix with stale rows in the same
//! range, so ingestion may start only after every replica has removed such rows (`replica::cleanup`).

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::evaluate::to_row;
use nodenomad_model::wire;

use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{ReadView, Store};
use crate::query::store_snapshot::StoreSnapshot;
use crate::record;

/// All versions of a key are exported in one log entry, and no entry is larger than this.
const KEY_HISTORY_MAX_BYTES: usize = 32 << 20;

impl Store {
    /// Exports about `chunk_bytes` of the rows after the key `after`, or from the first key if it is `None`.
    /// Returns at least one key if any remains. The last chunk also carries the rest of the replicated state.
    ///
    /// # Errors
    /// `Mismatch` if the versions of one key exceed any log entry, and the errors of [`Store::digest`].
    pub async fn export_chunk(
        &self,
        after: Option<Key>,
        chunk_bytes: usize,
    ) -> Result<wire::Ingest, StoreError> {
        let snapshot = self.snapshot()?;
        let chunk = self.shared.exec.blocking(move || snapshot.export_chunk(after, chunk_bytes)).await;
        chunk.map_err(|error| self.shared.classify_error(error))?.ok_or_else(|| {
            StoreError::Mismatch(
                "a key has too much history for one log entry, until its old versions expire".into(),
            )
        })
    }

    /// Computes a digest of the rows in `range`, including rows outside the shard's bounds, as reads at or
    /// above a watermark would see them. Uses the higher of `watermark` and the shard's own watermark, and
    /// returns it with the digest.
    ///
    /// # Errors
    /// The same as for [`Store::digest`].
    pub async fn range_digest(
        &self,
        range: KeyRange,
        watermark: Timestamp,
    ) -> Result<([u8; 32], Timestamp), StoreError> {
        let snapshot = self.snapshot()?;
        let watermark = watermark.max(Timestamp(snapshot.state.watermark));
        let digest = self.shared.exec.blocking(move || snapshot.digest_rows(&range, watermark));
        Ok((digest.await.map_err(|error| self.shared.classify_error(error))?, watermark))
    }

    /// Returns true if the store may hold rows outside the shard's bounds, either the current ones or those
    /// in the file. Such rows come from a split, an aborted merge, or a merge in progress.
    pub fn has_foreign_rows(&self) -> bool {
        let view = self.shared.view.read();
        let Some(own) = &view.state.range else { return false };
        view.snapshot.header().has_foreign
            || !self.is_file_complete()
            || view.has_unflushed_bounds(own)
            || view.state.taking.is_some()
            || view.has_foreign_in_memory(own)
    }

    /// Returns true if the next flush will drop foreign rows, because the file still has the
    /// old bounds or still records a split or merge that has ended.
    pub fn needs_flush_to_trim(&self) -> bool {
        let view = self.shared.view.read();
        let is_settled = view.state.is_settled();
        let flushed = view.snapshot.header().state.as_ref();
        let is_behind = is_settled && !flushed.is_none_or(record::is_settled);
        is_behind || view.state.range.as_ref().is_some_and(|own| view.has_unflushed_bounds(own))
    }
}

impl StoreSnapshot {
    /// Returns `None` if a key has too much history.
    fn export_chunk(
        &self,
        after: Option<Key>,
        chunk_bytes: usize,
    ) -> Result<Option<wire::Ingest>, EngineError> {
        let Some(own) = self.range.clone() else { return Ok(Some(wire::Ingest::default())) };
        let range = KeyRange::new(after.as_ref().map_or(own.start, Key::successor), own.end);
        let after = after.map(|after| after.to_bytes()).unwrap_or_default();
        let mut chunk = wire::Ingest { after, version: self.state.version, ..wire::Ingest::default() };
        let mut rows = self.cursor(&range, Timestamp(self.state.watermark))?;
        let mut bytes = 0;
        while let Some(key) = rows.next_key()? {
            let mut history = Vec::new();
            let mut history_bytes = 0;
            while let Some((version, _)) = rows.next_version()? {
                if bytes >= chunk_bytes {
                    return Ok(Some(chunk));
                }
                history_bytes += size_of::<Timestamp>() + version.value_bytes();
                if history_bytes > KEY_HISTORY_MAX_BYTES {
                    return Ok(None);
                }
                history.push(version);
            }
            let mut versions = Vec::with_capacity(history.len());
            for version in history.into_iter().rev() {
                bytes += key.as_bytes().len() + version.value_bytes();
                versions.push(to_row(&*version.load()?));
            }
            chunk.rows.extend((!versions.is_empty()).then(|| wire::Row { key: key.to_bytes(), versions }));
        }
        Ok(Some(wire::Ingest { rest: Some(self.state.clone()), ..chunk }))
    }
}

impl ReadView {
    fn has_unflushed_bounds(&self, own: &KeyRange) -> bool {
        let end = own.end.as_ref().map(Key::as_bytes).unwrap_or_default();
        let flushed = self.snapshot.header().state.as_ref().filter(|state| state.exists);
        flushed.is_some_and(|state| state.start != own.start.as_bytes() || state.end != end)
    }

    fn has_foreign_in_memory(&self, own: &KeyRange) -> bool {
        let below = KeyRange::new(Key::FIRST, Some(own.start.clone()));
        let above = own.end.clone().map(|end| KeyRange::new(end, None));
        let has = |range: &KeyRange| self.memory.tables().any(|table| table.range(range).next().is_some());
        has(&below) || above.is_some_and(|above| has(&above))
    }
}

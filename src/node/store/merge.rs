//! Store operations for shard merges: exporting rows to the absorbing shard, and comparing the rows of two
//! stores.
//!
//! Rows are ingested before their keys belong to the absorbing shard. Until then they are stored outside its
//! bounds, where reads do not see them and sweeps skip them. They must not mix with stale rows in the same
//! range, so ingestion may start only after every replica has removed such rows (`replica::cleanup`).

use std::ops::ControlFlow;

use nodenomad_model::evaluate::to_row;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;

use super::error::StoreError;
use super::handle::{ReadView, Store};
use super::record;

impl Store {
    /// Exports about `chunk_bytes` of the rows after the key `after`, or from the first key if it is `None`.
    /// Returns at least one key if any remains. The last chunk also carries the rest of the replicated state.
    ///
    /// # Errors
    /// The same as for [`Store::digest`].
    pub async fn export_chunk(
        &self,
        after: Option<Key>,
        chunk_bytes: usize,
    ) -> Result<wire::Ingest, StoreError> {
        let snapshot = self.snapshot()?;
        let shared = self.shared.clone();
        let chunk = shared.exec.blocking(move || {
            let version = snapshot.state.version;
            let Some(own) = snapshot.range.clone() else { return Ok(wire::Ingest::default()) };
            let start = after.as_ref().map_or(own.start, Key::successor);
            let watermark = Timestamp(snapshot.state.watermark);
            let (mut rows, mut bytes, mut is_last) = (Vec::new(), 0, true);
            snapshot.for_each(&KeyRange::new(start, own.end), watermark, |key, versions| {
                if bytes >= chunk_bytes {
                    is_last = false;
                    return ControlFlow::Break(());
                }
                let versions: Vec<_> = versions.iter().rev().map(|(version, _)| to_row(version)).collect();
                bytes += versions.iter().map(|of| key.as_bytes().len() + of.value.len()).sum::<usize>();
                rows.push(wire::Row { key: key.to_bytes(), versions });
                ControlFlow::Continue(())
            })?;
            let after = after.map(|after| after.to_bytes()).unwrap_or_default();
            let rest = is_last.then_some(snapshot.state);
            Ok(wire::Ingest { attempt: 0, after, rows, rest, version })
        });
        chunk.await.map_err(|error| self.shared.classify_error(error))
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

    /// Returns true if sweeps cannot remove foreign rows until the next flush, because the file still has the
    /// old bounds or still records a split or merge that has ended.
    pub fn needs_flush_before_sweep(&self) -> bool {
        let view = self.shared.view.read();
        let is_settled = view.state.is_settled();
        let flushed = view.snapshot.header().state.as_ref();
        let is_behind = is_settled && !flushed.is_none_or(record::is_settled);
        is_behind || view.state.range.as_ref().is_some_and(|own| view.has_unflushed_bounds(own))
    }
}

impl ReadView {
    pub(super) fn has_unflushed_bounds(&self, own: &KeyRange) -> bool {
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

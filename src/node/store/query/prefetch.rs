//! Prefetching: loads the rows that log entries will read into the cache before the entries are applied.
//!
//! [`Store::apply`] runs on a runtime thread and reads one row at a time, so each read that waits for the disk delays
//! other shards too. Prefetching does these reads concurrently on other threads. It decodes every entry a second time,
//! so a store prefetches only for a while after `apply` has waited for the disk.

use std::sync::atomic::Ordering;

use futures_util::StreamExt;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::Version;
use nodenomad_model::shard::evaluate::reads_of;
use nodenomad_model::wire;
use nodenomad_runs::Finger;
use prost::Message;

use crate::apply::{CommittedEntry, CommittedPayload};
use crate::engine::EngineError;
use crate::handle::{Shared, Store};
use crate::lsm::snapshot::RunSnapshot;
use crate::projection::Projection;

/// How many batches are prefetched after one wait for the disk.
const BATCHES_AFTER_MISS: u32 = 1024;
/// The maximum number of concurrent reads of one store.
const CONCURRENT_READS: usize = 16;

impl Store {
    /// Whether the next batch of entries should be passed to [`Store::prefetch`]. Call this once for each batch.
    pub fn take_prefetch(&self) -> bool {
        let batches = &self.shared.prefetch_batches;
        batches.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    /// Reads the keys that applying `entries` may read. Errors are left for [`Store::apply`] to report, but a
    /// corrupt block marks the store as damaged, as in any read.
    pub async fn prefetch(&self, entries: &[CommittedEntry]) {
        let mut keys: Vec<(Key, bool)> = Vec::new();
        for entry in entries {
            if let CommittedPayload::Normal(bytes) = &entry.payload
                && let Ok(wire::Entry { kind: Some(wire::entry::Kind::Batch(mut batch)), .. }) =
                    wire::Entry::decode(bytes.clone())
            {
                batch.steps.iter_mut().for_each(|step| self.shared.drop_cached_checks(step));
                keys.extend(reads_of(&batch));
            }
        }
        let read = |(key, needs_value): (Key, bool)| async move {
            let projection = if needs_value { Projection::ALL } else { Projection::NO_VALUES };
            _ = self.prefetch_key(&key, projection).await;
        };
        futures_util::stream::iter(keys).for_each_concurrent(CONCURRENT_READS, read).await;
    }
}

impl Shared {
    /// Removes the existence checks that will read no row from a copy of a step.
    fn drop_cached_checks(&self, step: &mut wire::Step) {
        let part = match &mut step.kind {
            Some(wire::step::Kind::Prepare(prepare)) => prepare.part.as_mut(),
            Some(wire::step::Kind::Decide(decide)) => decide.part.as_mut(),
            _ => None,
        };
        let Some(part) = part else { return };
        part.relies_on.retain(|read| match &read.what {
            Some(wire::read_set_entry::What::Key(key)) if read.there => !self.permanent_keys.contains(key),
            _ => true,
        });
    }

    /// Reads the newest version of `key` for `apply`, and starts prefetching if that waits for the disk. Blocks.
    pub(crate) fn read_for_apply(
        &self,
        file: &RunSnapshot,
        finger: &mut Finger,
        key: &Key,
        projection: Projection,
    ) -> Result<Option<Version>, EngineError> {
        let mut read = |file: &RunSnapshot| {
            file.get_near(finger, key, None)?.map(|version| projection.apply(version)).transpose()
        };
        match read(&file.nonblocking()) {
            Err(EngineError::WouldBlock) => {
                self.prefetch_batches.store(BATCHES_AFTER_MISS, Ordering::Relaxed);
                read(file)
            }
            result => result,
        }
    }
}

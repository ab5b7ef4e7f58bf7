//! Hard links to the runs of a frozen neighbor, for a merge without a copy ([`nodenomad_model::jobs::link_merge`]).
//!
//! One commit adds the runs to the manifest, outside the shard's bounds, and records the attempt in the header. From then
//! on they are like the flushed rows of a copying merge: snapshots carry them, and the first flush after an abort drops
//! them. Compactions may rewrite them, because the merged shard's watermark is at least this shard's.

use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::link_merge::tables_overflow;
use nodenomad_model::wire;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_runs::RunSource;
use tokio::sync::OwnedMutexGuard;

use crate::database::catch_corruption;
use crate::error::StoreError;
use crate::handle::{Shared, Store, durable_state_of};
use crate::lsm::snapshot::RunSnapshot;
use crate::writer::WriterState;

impl Store {
    /// Whether both stores have their own files, and this store can link those of `right` without copying them.
    ///
    /// # Errors
    /// `Copy` on a disk error. Also `Failed` and `Closed`.
    pub async fn can_link(&self, right: &Store) -> Result<bool, StoreError> {
        let Some(runs) = self.own_runs().and(right.own_runs()) else { return Ok(false) };
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || shared.probe_links(&runs)).await
    }

    /// Whether a split would copy this store's runs for lack of hard links, and the disk has no space for the copy.
    pub async fn lacks_space_for_split(&self) -> bool {
        let Some(runs) = self.own_runs().filter(|runs| runs.stats().file_bytes > 0) else { return false };
        let shared = self.shared.clone();
        let lacks_space = move || {
            shared.disk.free_bytes().is_ok_and(|free| free < runs.stats().file_bytes)
                && !shared.probe_links(&runs).unwrap_or(false)
        };
        self.shared.exec.blocking(lacks_space).await
    }

    /// Whether a merge with `right` would overflow the deduplication table or the lock table.
    pub async fn merge_overflows(&self, right: &Store, now_ms: u64) -> bool {
        let stores = [self.shared.clone(), right.shared.clone()];
        let overflows = move || {
            let [left, right] = stores.each_ref().map(|shared| shared.applier.lock().state.clone());
            tables_overflow(left, right, now_ms)
        };
        self.shared.exec.blocking(overflows).await
    }

    /// The last merge attempt for which the durable manifest has received runs, or 0.
    pub fn linked_attempt(&self) -> u64 {
        self.shared.view.read().snapshot.header().linked_attempt
    }

    /// Durably adds the runs of `right`, which must have flushed its freeze, and must be on the same disk. This store must
    /// have flushed the entry that begins the attempt. A repeated call changes nothing.
    ///
    /// # Errors
    /// `Mismatch` if either store is in another state, and `Copy` or `Postponed` if the files cannot be linked. These
    /// leave the store unchanged. `Failed` if the commit fails. Also `Damaged` and `Closed`.
    pub async fn link_runs(&self, right: &Store, attempt: u64) -> Result<(), StoreError> {
        let runs = right.own_runs().ok_or_else(|| mismatch("the right shard has no files of its own yet"))?;
        let state = durable_state_of(&runs).state;
        let is_final = state.frozen_by == attempt || planted(Bug::UnflushedShardLinked);
        let range = state.range.filter(|_| is_final);
        let range = range.ok_or_else(|| mismatch("the right shard has not flushed its freeze"))?;
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || shared.link_runs(writer, (&runs, &range), attempt)).await
    }

    /// The entry that passes the replicated state of `right` to this shard, if `right` is frozen for the attempt.
    pub fn linked_state_entry(&self, right: &Store, attempt: u64) -> Option<wire::Ingest> {
        let after = self.state(|state| state.range.as_ref().map(|own| own.start.to_bytes()))?;
        let rest = right.shared.applier.lock().state.to_wire();
        let version = rest.version;
        let is_frozen = rest.frozen_by == attempt;
        is_frozen.then_some(wire::Ingest { attempt, after, rows: Vec::new(), rest: Some(rest), version })
    }
}

impl Shared {
    /// Links the smallest file once, because a disk learns only from an attempt that it has no hard links. Blocks.
    fn probe_links(&self, runs: &RunSnapshot) -> Result<bool, StoreError> {
        let _borrowed = self.borrow_directory()?;
        let smallest = runs.manifest().files().min_by_key(|one| one.description().file_bytes);
        if !self.disk.lacks_links()
            && let Some(RunSource::File { path, .. }) = smallest.map(|one| one.file().source())
        {
            let reservation = self.directory.reserve();
            let link = self.directory.path_of(reservation.number);
            let probed = self.disk.link(path, &link).and_then(|()| self.disk.remove(&link));
            probed.map_err(|error| StoreError::Copy(error.into()))?;
        }
        Ok(!self.disk.lacks_links())
    }

    /// Blocks.
    fn link_runs(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        (right, range): (&RunSnapshot, &KeyRange),
        attempt: u64,
    ) -> Result<(), StoreError> {
        let runs = writer.engine.as_mut().ok_or(StoreError::Closed)?;
        if runs.snapshot().header().linked_attempt == attempt {
            return Ok(());
        }
        // With any other durable state, a flush during the replay of the log could drop the runs.
        let state = durable_state_of(runs.snapshot()).state;
        let has_begun = state.linking_attempt() == Some(attempt);
        let own = state.range.filter(|own| has_begun && own.end.as_ref() == Some(&range.start));
        let own = own.ok_or_else(|| mismatch("the left shard has not flushed the start of the merge"))?;
        let joined = runs.snapshot().manifest().joined(&own, (right.manifest(), range), &self.directory);
        let committed = joined.map_err(|error| StoreError::Copy(error.into())).and_then(|manifest| {
            catch_corruption(|| runs.commit_links(manifest, attempt)).map_err(|error| self.write_error(error))
        });
        if committed.is_ok() {
            self.publish(runs.snapshot().clone(), &[]);
        }
        self.remove_unused_runs(&writer)?;
        committed
    }
}

fn mismatch(why: &str) -> StoreError {
    StoreError::Mismatch(why.to_owned())
}

//! Flushes and sweeps: what is in memory becomes durable, and what nobody needs goes.
//!
//! Promises: a flush writes rows and everything else replicated as of one log entry, after the log is durable
//! up to it; it can be abandoned at any point (the next one then writes its rows too); one writer at a time.
//! Does not decide when.

use std::sync::Arc;

use nodenomad_model::time::Timestamp;
use tokio::sync::OwnedMutexGuard;

use super::engine::{BoxError, Engine, EngineError, Frozen};
use super::error::StoreError;
use super::file::guarded;
use super::handle::{Basis, Shared, Store, basis_of};
use super::layers::joined;
use super::memtable::Memtable;
use super::place::{Place, Prepared, Sweeps};

/// Half of the memory that flushed rows may always take that are kept for a copy which is being made.
const MISSED_MIN_BYTES: u64 = 16 << 20;

impl Store {
    /// Freezes the memtable and the state, calls `log_synced` and awaits it (it must resolve once all that
    /// was applied until the call is durable in the log, truncations included), then writes what was frozen
    /// in one durable transaction. What is applied meanwhile stays in memory. Does nothing if nothing is in
    /// memory and nothing was applied since the last flush.
    ///
    /// # Errors
    /// `Log` if `log_synced` fails: nothing was written. `Failed` if the transaction fails: the store is of
    /// no further use, and the process must stop. `Closed`.
    pub async fn flush<F, E>(&self, log_synced: impl FnOnce() -> F) -> Result<Basis, StoreError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<BoxError>,
    {
        let place = self.shared.place.clone().lock_owned().await;
        self.shared.check_usable()?;
        let Some((frozen, tables)) = self.shared.freeze() else { return Ok(self.base()) };
        log_synced().await.map_err(|error| StoreError::Log(error.into()))?;
        let shared = self.shared.clone();
        // The place goes along, so that it stays taken even if nobody awaits this any more.
        self.shared.exec.behind(move || shared.write_down(place, frozen, &tables)).await
    }

    /// Removes a bounded amount of what no read at or above the file's own watermark can see: history runs,
    /// tombstones, expired rows; and a copy for a split that nobody has wanted for long. True if there is
    /// more to look at.
    ///
    /// # Errors
    /// Those of [`Store::flush`].
    pub async fn sweep(&self) -> Result<bool, StoreError> {
        let mut place = self.shared.place.clone().lock_owned().await;
        self.shared.check_usable()?;
        let shared = self.shared.clone();
        // Nobody may write to the shard again, and no flush would come that finds it.
        let is_forgotten = place.prepared.is_some() && shared.approach.is_forgotten();
        let forgotten = is_forgotten.then(|| shared.unprepare(&mut place)).flatten();
        let sweep = move || {
            if let Some(forgotten) = forgotten {
                let _ = shared.disk.remove(&forgotten.path);
            }
            shared.sweep(place)
        };
        self.shared.exec.behind(sweep).await
    }

    /// The watermark that sweeps go by: the one in the file.
    pub fn flushed_watermark(&self) -> Timestamp {
        self.shared.seen.read().picture.head().watermark()
    }
}

impl Shared {
    /// The state of this moment and the tables with all that is in memory then, which are yet to be joined;
    /// `None` if there is nothing to write. To be called by who holds the writer's place.
    fn freeze(&self) -> Option<(Frozen, Vec<Arc<Memtable>>)> {
        let applier = self.applier.lock();
        let mut seen = self.seen.write();
        // A shard that was split off has rows in memory before it has applied anything.
        let is_new = applier.applied != seen.picture.head().applied || seen.memory.rows() > 0;
        let applied = applier.applied.filter(|_| is_new)?;
        assert_eq!(seen.applied, applier.applied, "readers see all that was applied when nobody is applying");
        let tables = seen.memory.freeze();
        drop(seen);
        let frozen = Frozen {
            table: Arc::default(),
            state: applier.state.to_wire(),
            applied,
            membership: applier.membership.clone(),
            uniform: applier.uniform.clone(),
            // What it has given away nobody needs any more.
            only: applier.state.range.clone().filter(|_| applier.state.is_settled()),
            since: Timestamp::ZERO,
        };
        Some((frozen, tables))
    }

    /// Writes what was frozen. Blocks.
    fn write_down(
        &self,
        mut place: OwnedMutexGuard<Place>,
        frozen: Frozen,
        tables: &[Arc<Memtable>],
    ) -> Result<Basis, StoreError> {
        place.sweeps.written();
        let engine = place.engine.as_mut().ok_or(StoreError::Closed)?;
        let frozen = Frozen { table: joined(tables), ..frozen };
        let picture = match guarded(|| engine.flush(&frozen)) {
            Ok(picture) => picture,
            Err(error) => return Err(self.fail(error)),
        };
        let basis = basis_of(&*picture);
        let old = {
            let mut seen = self.seen.write();
            seen.memory.forget(tables);
            seen.count_memory();
            std::mem::replace(&mut seen.picture, picture)
        };
        drop(old);
        let settled = guarded(|| engine.settle()).map_err(|error| self.fail(error));
        if let Some(spoiled) = self.mirror(&mut place, &frozen) {
            // Best effort: what is left over goes at the next start.
            let _ = self.disk.remove(&spoiled.path);
        }
        let is_being_split = place.prepared.is_some() || place.missed.is_some();
        let fitted = match settled {
            Ok(()) if !is_being_split => self.fit_cache(&mut place),
            settled => settled,
        };
        drop(place); // first: to drop many rows is slow
        fitted.map(|()| basis)
    }

    /// Writes what was flushed to the copy for a split as well, or keeps it for one that is being made. Where
    /// that is not possible, or nobody wants it any more, the copy is given up.
    fn mirror(&self, place: &mut Place, frozen: &Frozen) -> Option<Prepared> {
        let upto = frozen.upto();
        if let Some(missed) = &mut place.missed {
            missed.add(frozen);
            // As much again as may be in memory before anybody waits for a flush.
            if missed.bytes() as u64 > 2 * self.options.memory.limit_bytes().max(MISSED_MIN_BYTES) {
                place.missed = None;
            }
        }
        if place.prepared.is_some() && self.approach.is_forgotten() {
            return self.unprepare(place);
        }
        let prepared = place.prepared.as_mut()?;
        let mirrored = prepared.part(frozen);
        let written =
            prepared.take(&mirrored, upto, self).and_then(|()| guarded(|| prepared.copy.file.settle()));
        let Err(error) = written else {
            self.approach.reached(0);
            return None;
        };
        tracing::warn!(shard = %self.shard, %error, "the copy made for a split is given up");
        self.unprepare(place)
    }

    /// What was prepared for a split is no more.
    pub(super) fn unprepare(&self, place: &mut Place) -> Option<Prepared> {
        self.approach.clear();
        place.prepared.take()
    }

    fn sweep(&self, mut place: OwnedMutexGuard<Place>) -> Result<bool, StoreError> {
        let Place { engine, sweeps, .. } = &mut *place;
        let engine = engine.as_mut().ok_or(StoreError::Closed)?;
        if matches!(sweeps, Sweeps::Futile) || !engine.picture().head().may_be_swept() {
            return Ok(false);
        }
        let found: Result<_, EngineError> = guarded(|| engine.sweep(sweeps.from()));
        let found = found.map_err(|error| self.fail(error))?;
        sweeps.made(found.picture.is_some(), found.next);
        // Also where nothing was found: it may have been opened for this.
        self.seen.write().picture = engine.picture();
        Ok(place.sweeps.from().is_some())
    }
}

//! Closes the redb file of an idle store to release its memory.
//!
//! redb caches up to tens of MiB per B-tree file, and releases them only when the file is closed. Hundreds of idle
//! shards would otherwise hold that memory indefinitely. A B-tree file that has outgrown its cache ([`super::cache`]) is
//! closed and immediately reopened after a flush.
//!
//! Closing and opening a file takes several syncs. Only reads and writes of a B-tree's rows wait for them. Sorted runs
//! are read without the redb file, so only their next commit waits.
//!
//! The store's contents are unaffected. The caller decides when to close the file, and a reopened file stays
//! open until the next such call. Before reading on a shared runtime thread, the caller must call
//! [`Store::ensure_open`].

use std::sync::atomic::Ordering;

use super::engine::EngineError;
use super::error::StoreError;
use super::handle::{Shared, Store};
use super::legacy::lazy;
use super::writer::{Engine, Snapshot, SweepProgress, WriterState};

/// How often to check for readers before leaving the file open. Reading one row takes less time than these
/// checks.
const READER_CHECKS: usize = 1000;

impl Store {
    /// Closes the file until it is needed again. Does so only if the file has no readers, a sweep would find
    /// nothing, and `is_unused` returns true under the writer lock.
    ///
    /// # Errors
    /// `Closed` if the store is closed, or `Failed` if an earlier write failed.
    pub async fn close_if_idle(
        &self,
        is_unused: impl Fn() -> bool + Send + 'static,
    ) -> Result<(), StoreError> {
        if self.shared.view.read().snapshot.is_closed() || !self.can_flush() {
            return Ok(());
        }
        let mut writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        if matches!(&writer.engine, Some(Engine::Runs(runs)) if !runs.is_open()) {
            return Ok(());
        }
        let shared = self.shared.clone();
        let close = move || {
            if is_unused() {
                shared.close_if_idle(&mut writer);
            }
        };
        self.shared.exec.blocking(close).await;
        Ok(())
    }

    /// Reopens the file on a blocking thread if it is closed. Otherwise the first read would wait for the
    /// disk on a shared runtime thread.
    pub async fn ensure_open(&self) {
        let snapshot = {
            let view = self.shared.view.read();
            if !view.snapshot.is_closed() {
                return;
            }
            view.snapshot.clone()
        };
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || shared.ensure_open(&snapshot)).await;
    }
}

impl Shared {
    fn ensure_open(&self, snapshot: &Snapshot) {
        let Err(error) = snapshot.ensure_open() else { return };
        // The error is expected if the store was closed or its file was replaced in the meantime.
        if !self.closed.load(Ordering::Acquire) && snapshot.is_same(&self.view.read().snapshot) {
            let error = match error {
                EngineError::Damaged(_) | EngineError::DamagedRun(_) => self.classify_error(error),
                _ => self.fail(error),
            };
            tracing::error!(shard = %self.shard, %error, "cannot reopen the shard's file");
        }
    }

    fn close_if_idle(&self, writer: &mut WriterState) {
        if let Some(Engine::Runs(runs)) = &mut writer.engine {
            return runs.close();
        }
        let may_have_garbage = self.view.read().snapshot.header().may_have_garbage();
        if matches!(writer.sweep_progress, SweepProgress::Clean) || !may_have_garbage {
            self.close_tree(writer, 1);
        }
    }

    /// Reopens a B-tree file that has outgrown its cache. Call this after a flush. If the file always has
    /// readers, the next flush tries again.
    pub(super) fn grow_cache(&self, writer: &mut WriterState) {
        let is_outgrown = matches!(&writer.engine, Some(Engine::Tree(tree)) if tree.has_outgrown_cache());
        if is_outgrown && self.close_tree(writer, READER_CHECKS) {
            let snapshot = self.view.read().snapshot.clone();
            self.ensure_open(&snapshot);
        }
    }

    /// Closes a B-tree file until it is needed again. Returns false if the file had readers at each of `checks`
    /// checks.
    fn close_tree(&self, writer: &mut WriterState, checks: usize) -> bool {
        // No new read can start while this lock is held.
        let mut view = self.view.write();
        let has_no_readers = |engine: &mut Engine| {
            (0..checks).any(|_| {
                std::hint::spin_loop();
                matches!(engine, Engine::Tree(tree) if !tree.has_readers())
            })
        };
        let Some(Engine::Tree(tree)) = writer.engine.take_if(has_no_readers) else { return false };
        let publish = move |closed| {
            let old = std::mem::replace(&mut view.snapshot, Snapshot::Tree(closed));
            drop(view);
            drop(old);
        };
        writer.engine = Some(Engine::Tree(lazy::close(tree, publish)));
        true
    }
}

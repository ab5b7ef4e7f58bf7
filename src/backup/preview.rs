//! The dry run of a restore: a merge join of a backup's rows with the keys in the cluster.
//!
//! Both sides are read once, in key order, one page at a time. Replacing a prefix preserves that order.

use std::collections::VecDeque;

use futures_util::stream::{BoxStream, Fuse};
use futures_util::{StreamExt, TryStreamExt};

use super::error::BackupError;
use super::log::overlay::LogOverlay;
use super::manifest::Manifest;
use super::repository::Repository;
use super::restore::{KeyMapping, RestoreProgress};
use super::rows::PartRows;
use nodenomad_client::{Error, Snapshot, StoredRow};
use nodenomad_model::key::Key;
use nodenomad_model::row::RowKind;

/// A dry run of a restore, which only counts keys.
pub struct RestorePreview<'p> {
    pub repository: &'p Repository,
    pub mapping: &'p KeyMapping,
    /// The cluster to compare with, if one is available.
    pub target: Option<Snapshot>,
    /// Keys that expire by this time are not restored.
    pub now_ms: u64,
}

/// The keys of the cluster that the join has not passed yet.
struct ExistingKeys {
    pages: Fuse<BoxStream<'static, Result<Vec<StoredRow>, Error>>>,
    page: VecDeque<StoredRow>,
}

impl RestorePreview<'_> {
    /// Returns what the restore would write, and how many of these keys exist in the target.
    pub async fn run(
        &self,
        manifest: &Manifest,
        changes: &LogOverlay,
        mut report: impl FnMut(&RestoreProgress),
    ) -> Result<(RestoreProgress, Option<u64>), BackupError> {
        let (selected, target) = (self.mapping.range()?, self.mapping.target()?);
        let mut existing = self.target.as_ref().map(|snapshot| ExistingKeys {
            pages: snapshot.stored(target, snapshot.at()).fuse(),
            page: VecDeque::new(),
        });
        let (mut progress, mut overwritten) = (RestoreProgress::default(), 0);
        for part in self.mapping.parts(&manifest.parts)?.filter(|part| !manifest.excludes(part)) {
            let mut rows =
                changes.merge_with(part, PartRows::open(self.repository, &manifest.cluster, part).await?);
            while let Some(found) = rows.next().await? {
                for row in found.into_iter().filter(|row| selected.contains(&row.key)) {
                    if progress.count(&row, self.now_ms)
                        && row.kind != RowKind::Page
                        && let Some(existing) = &mut existing
                    {
                        overwritten += u64::from(existing.contains(&self.mapping.map_key(row.key)?).await?);
                    }
                }
                report(&progress);
            }
        }
        Ok((progress, existing.map(|_| overwritten)))
    }
}

impl ExistingKeys {
    /// Callers pass ascending keys.
    async fn contains(&mut self, key: &Key) -> Result<bool, Error> {
        loop {
            while self.page.pop_front_if(|row| row.key < *key).is_some() {}
            if let Some(next) = self.page.front() {
                return Ok(next.key == *key);
            }
            let Some(page) = self.pages.try_next().await? else { return Ok(false) };
            self.page = page.into();
        }
    }
}

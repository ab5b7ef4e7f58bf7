//! The dry run of a restore: a merge join of a backup's rows with the keys in the cluster.
//!
//! Both sides are read once, in key order, one page at a time. Replacing a prefix preserves that order.

use super::cursor::RowCursor;
use super::error::BackupError;
use super::log::overlay::LogOverlay;
use super::manifest::Manifest;
use super::repository::Repository;
use super::restore::{KeyMapping, RestoreProgress};
use super::rows::PartRows;
use nodenomad_client::Snapshot;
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

impl RestorePreview<'_> {
    /// Returns what the restore would write, and how many of these keys exist in the target.
    pub async fn run(
        &self,
        manifest: &Manifest,
        changes: &LogOverlay,
        mut report: impl FnMut(&RestoreProgress),
    ) -> Result<(RestoreProgress, Option<u64>), BackupError> {
        let (selected, target) = (self.mapping.range()?, self.mapping.target()?);
        let mut existing =
            self.target.as_ref().map(|snapshot| RowCursor::new(snapshot.stored(target, snapshot.at())));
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
                        let key = self.mapping.map_key(row.key)?;
                        while existing.next_if(|row| row.key < key).await?.is_some() {}
                        overwritten += u64::from(existing.peek().await?.is_some_and(|row| row.key == key));
                    }
                }
                report(&progress);
            }
        }
        Ok((progress, existing.map(|_| overwritten)))
    }
}

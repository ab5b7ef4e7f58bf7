//! Counts the keys that a restore selects, for a dry run without access to the cluster.

use super::error::BackupError;
use super::log::overlay::LogOverlay;
use super::manifest::Manifest;
use super::repository::Repository;
use super::restore::{KeyMapping, RestoreProgress};
use super::rows::PartRows;

/// A dry run of a restore, which only counts keys.
pub struct RestorePreview<'p> {
    pub repository: &'p Repository,
    pub mapping: &'p KeyMapping,
    /// Keys that expire by this time are not restored.
    pub now_ms: u64,
}

impl RestorePreview<'_> {
    /// Returns what the restore would write.
    pub async fn run(
        &self,
        manifest: &Manifest,
        changes: &LogOverlay,
        mut report: impl FnMut(&RestoreProgress),
    ) -> Result<RestoreProgress, BackupError> {
        let selected = self.mapping.range()?;
        let mut progress = RestoreProgress::default();
        for part in self.mapping.parts(&manifest.parts)?.filter(|part| !manifest.excludes(part)) {
            let mut rows =
                changes.merge_with(part, PartRows::open(self.repository, &manifest.cluster, part).await?);
            while let Some(found) = rows.next().await? {
                for row in found.iter().filter(|row| selected.contains(&row.key) && self.mapping.selects(row))
                {
                    progress.count(row, self.now_ms);
                }
                report(&progress);
            }
        }
        Ok(progress)
    }
}

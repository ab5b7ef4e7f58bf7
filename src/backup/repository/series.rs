//! Backup series: the full backups of a cluster form one series, and its partial backups form one for each prefix.
//!
//! A [`Repository`] shows one series. Each has its own folder, with its own manifests and chunks, so code that works on
//! a repository cannot confuse them: an incremental backup builds only on its own series, a retention rule counts and
//! removes only within a series, and only the full backups have a log.
//!
//! ## Invariants and what guards each
//!
//! - A partial backup never replaces a full backup or shortens its log, and the reverse: guarded by
//!   `partial_backup::retention_and_increments_stay_within_a_series`,
//!   `partial_backup::the_log_and_the_schedule_ignore_partial_backups`.
//! - A manifest in the folder of another series counts as damaged: guarded by the error in `check_series`,
//!   `partial_backup::retention_and_increments_stay_within_a_series`.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;

use super::{ManifestRef, Repository};
use crate::error::BackupError;
use crate::manifest::{Manifest, ManifestError};
use crate::prefix::KeyPrefix;

/// The folder below a cluster's folder that holds the series of partial backups.
const PARTIAL_FOLDER: &str = "partial";
/// The length of a series' name, before it is written in hexadecimal.
const NAME_BYTES: usize = 16;

impl Repository {
    /// The series of the backups with this prefix, or of the full backups.
    pub fn series(&self, prefix: Option<&KeyPrefix>) -> Repository {
        Repository { partial: prefix.map(|prefix| self.series_name(prefix.name())), ..self.clone() }
    }

    /// Whether this is a series of partial backups.
    pub fn is_partial(&self) -> bool {
        self.partial.is_some()
    }

    /// Whether the backups of this series contain every key that starts with `prefix`.
    pub fn covers(&self, prefix: &[u8]) -> bool {
        let is_own =
            |own: &String| (1..=prefix.len()).any(|length| self.series_name(&prefix[..length]) == *own);
        self.partial.as_ref().is_none_or(is_own)
    }

    /// All series in the location, starting with the full backups.
    pub async fn all_series(&self) -> Result<Vec<Repository>, BackupError> {
        let mut names = BTreeSet::from([None]);
        for cluster in self.location.folders("").await? {
            let found = self.location.folders(&format!("{cluster}/{PARTIAL_FOLDER}")).await?;
            names.extend(found.into_iter().map(Some));
        }
        Ok(names.into_iter().map(|partial| Repository { partial, ..self.clone() }).collect())
    }

    /// Lists the manifests of all series and clusters, oldest first, each with its series.
    pub async fn list_all_series(&self) -> Result<Vec<(Repository, ManifestRef)>, BackupError> {
        let mut all = Vec::new();
        for series in self.all_series().await? {
            all.extend(series.list(None).await?.into_iter().map(|entry| (series.clone(), entry)));
        }
        all.sort_by(|(_, one), (_, other)| one.cmp(other));
        Ok(all)
    }

    /// The folder that holds a cluster's files of this series.
    pub(crate) fn folder(&self, cluster: &str) -> String {
        match &self.partial {
            None => cluster.to_owned(),
            Some(name) => format!("{cluster}/{PARTIAL_FOLDER}/{name}"),
        }
    }

    pub(super) fn check_series(&self, manifest: Manifest) -> Result<Manifest, ManifestError> {
        match self.series(manifest.prefix.as_ref()).partial == self.partial {
            true => Ok(manifest),
            false => Err(ManifestError::WrongSeries),
        }
    }

    /// A hash, because a prefix can be long and contain any bytes. In an encrypted location it is keyed, so that a
    /// reader of the folder names cannot test guesses of the prefix.
    fn series_name(&self, prefix: &[u8]) -> String {
        let hash =
            self.key.as_ref().map_or_else(|| blake3::hash(prefix).into(), |key| key.hash_prefix(prefix));
        HEXLOWER.encode(&hash[..NAME_BYTES])
    }
}

//! The backup repository: the layout of the files in a backup location.
//!
//! ```text
//! nomad-backup.json             the format version, and whether the location is encrypted (head.rs)
//! FORMAT.md                     how to read the files without this program
//! keys/NAME.json                the repository key, wrapped with a user's secret; there can be several
//! CLUSTER/backups/ID.json       the manifest of a backup (manifest.rs)
//! CLUSTER/unfinished/ID.json    the checkpoint of an interrupted backup
//! CLUSTER/forgotten/ID.json     an expired backup; its chunks are removed a day later
//! CLUSTER/tiles/xx/ID           a chunk of rows (chunk.rs)
//! CLUSTER/damaged/ID            an empty file: a check found this chunk damaged
//! CLUSTER/log/HOUR/NAME         all changes of a few seconds (log/segment.rs)
//! CLUSTER/log/last-change       how far the log must reach
//! CLUSTER/partial/NAME/         the partial backups of one prefix, laid out like CLUSTER/ (repository/series.rs)
//! ```
//!
//! Files with rows are immutable, and a manifest is written only after all its chunks. Each cluster writes
//! below its own ID, so a clone of a cluster that runs with the old settings cannot damage the original's
//! backups.
//!
//! Reads are verified against what was written. [`super::retention`] decides which backups are kept.

mod series;

use std::collections::BTreeSet;

use bytes::Bytes;
use data_encoding::HEXLOWER;

use super::chunk::ChunkReader;
use super::encryption::{FileKey, RepositoryKey};
use super::error::{BackupError, Damage};
use super::head;
use super::location::{FileInfo, Location, LocationError};
use super::manifest::{ChunkRef, Manifest};
use nodenomad_model::wire::BackupDone;
use nodenomad_net::identity::Secrets;

const FORMAT_DESCRIPTION: &str = include_str!("../format.md");
/// The file names for [`FORMAT_DESCRIPTION`]. The second is used if the user has a file with the first name.
const FORMAT_FILES: [&str; 2] = ["FORMAT.md", "nomad-backup-format.md"];
/// How [`FORMAT_DESCRIPTION`] begins in every release.
const FORMAT_START: &str = "# How to read this folder\n\nIt holds backups of NodeNomad clusters";

/// The backups in one location, which can belong to several clusters. It shows only the full backups, unless it came
/// from [`Repository::series`] or a similar method. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub location: Location,
    key: Option<RepositoryKey>,
    secrets: Secrets,
    /// False only for temporary files ([`Repository::scratch`]).
    has_head: bool,
    /// The name of the series, unless it is that of the full backups.
    partial: Option<String>,
}

/// Identifies a manifest file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManifestRef {
    /// The backup's ID. IDs sort by time.
    pub id: String,
    pub cluster: String,
    pub state: BackupState,
}

/// The state of a backup, which determines the folder of its manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupState {
    Complete,
    Unfinished,
    Expired,
}

impl BackupState {
    const ALL: [BackupState; 3] = [BackupState::Complete, BackupState::Unfinished, BackupState::Expired];

    fn folder(self) -> &'static str {
        match self {
            BackupState::Complete => "backups",
            BackupState::Unfinished => "unfinished",
            BackupState::Expired => "forgotten",
        }
    }
}

impl ManifestRef {
    /// The time of the backup's snapshot, in milliseconds since 1970.
    pub fn at_ms(&self) -> u64 {
        self.id.split('-').next().and_then(|ms| ms.parse().ok()).unwrap_or(0)
    }
}

impl Repository {
    /// Opens a location for reading. Returns `None` if it is not a backup location. `secret` is the content of the
    /// user's key file.
    pub async fn open(
        location: Location,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Option<Repository>, BackupError> {
        let mut repository = Repository { location, key: None, secrets, has_head: true, partial: None };
        match head::read(&repository.location).await? {
            Some(head) if head.encrypted => {
                repository.key = Some(head::unwrap_key(&repository.location, secret).await?);
            }
            Some(_) => {}
            None if repository.list_all_series().await?.is_empty() => return Ok(None),
            None => return Err(BackupError::HeadMissing { location: repository.name() }),
        }
        Ok(Some(repository))
    }

    /// Like [`Repository::open`], but refuses to store plaintext if a secret is given or the location has a key. Anyone
    /// with access to the storage can edit the head file, so its claim that nothing is encrypted is not trusted.
    pub async fn open_for_writing(
        location: Location,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Option<Repository>, BackupError> {
        match Repository::open(location, secret, secrets).await? {
            Some(plain) if !plain.is_encrypted() => {
                match (head::wrapped_keys(&plain.location).await?.is_empty(), secret) {
                    (false, _) => Err(BackupError::HeadAltered { location: plain.name() }),
                    (true, Some(_)) => Err(BackupError::NotEncrypted { location: plain.name() }),
                    (true, None) => Ok(Some(plain)),
                }
            }
            other => Ok(other),
        }
    }

    /// Creates a location where [`Repository::open`] found none. It is encrypted if a secret is given.
    pub async fn create(
        location: Location,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Repository, BackupError> {
        let key = head::create(&location, secret, &secrets).await?;
        let repository = Repository { location, key, secrets, has_head: true, partial: None };
        repository.write_format_description().await?;
        Ok(repository)
    }

    /// Rewrites a lost or altered head file, if a backup can be read with the result.
    pub async fn repair(
        location: Location,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Repository, BackupError> {
        if let Err(newer @ BackupError::UnsupportedVersion { .. }) = head::read(&location).await {
            return Err(newer);
        }
        let key = match head::unwrap_key(&location, secret).await {
            Err(BackupError::KeyMissing { .. }) if secret.is_none() => None,
            key => Some(key?),
        };
        let repository = Repository { location, key, secrets, has_head: true, partial: None };
        let mut error = BackupError::NoRepository { location: repository.name() };
        for (series, entry) in repository.list_all_series().await?.iter().rev() {
            match series.read_manifest(entry).await {
                Ok(_) => {
                    head::write(&repository.location, repository.is_encrypted()).await?;
                    return Ok(repository);
                }
                Err(unreadable) => error = unreadable,
            }
        }
        Err(error)
    }

    fn name(&self) -> String {
        self.location.name().to_owned()
    }

    /// Writes a file, if the location is available. The first check keeps files out of an empty mount point. The
    /// second detects a mount that was lost during the write.
    pub(crate) async fn put(&self, name: &str, content: Bytes) -> Result<(), BackupError> {
        self.check_available().await?;
        self.location.put(name, content).await?;
        self.check_available().await
    }

    async fn check_available(&self) -> Result<(), BackupError> {
        match self.has_head && head::read(&self.location).await?.is_none() {
            true => Err(BackupError::NoRepository { location: self.name() }),
            false => Ok(()),
        }
    }

    /// Fails if the location has lost its wrapped key. This process would still have the key in memory, but no restore
    /// could read what it writes.
    pub(crate) async fn check_key_is_stored(&self) -> Result<(), BackupError> {
        match self.has_head && self.is_encrypted() && head::wrapped_keys(&self.location).await?.is_empty() {
            true => Err(BackupError::KeyMissing { location: self.name() }),
            false => Ok(()),
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// The name of the location, if it is encrypted.
    pub fn encrypted_location(&self) -> Option<&str> {
        self.is_encrypted().then(|| self.location.name())
    }

    /// Lists the manifests in all states, oldest first. With `cluster`, lists only those of that cluster.
    pub async fn list(&self, cluster: Option<&str>) -> Result<Vec<ManifestRef>, BackupError> {
        let clusters = match cluster {
            Some(cluster) => vec![cluster.to_owned()],
            None => self.location.folders("").await?,
        };
        let mut entries = Vec::new();
        for cluster in clusters {
            for state in BackupState::ALL {
                entries
                    .extend(self.manifest_files(&cluster, state).await?.into_iter().map(|(entry, _)| entry));
            }
        }
        entries.sort();
        Ok(entries)
    }

    /// Lists the complete backups of a cluster, oldest first.
    pub async fn list_complete(&self, cluster: &str) -> Result<Vec<ManifestRef>, BackupError> {
        Ok(self
            .manifest_files(cluster, BackupState::Complete)
            .await?
            .into_iter()
            .map(|(entry, _)| entry)
            .collect())
    }

    /// Builds the report that tells the cluster about a finished backup in this location.
    pub async fn completion_report(&self, manifest: &Manifest) -> BackupDone {
        let all = self.list_complete(&manifest.cluster).await.unwrap_or_default();
        BackupDone {
            place: self.name(),
            id: manifest.id.clone(),
            at: manifest.at.0,
            ended_at_ms: manifest.ended_at_ms,
            bytes: manifest.bytes(),
            failed: String::new(),
            oldest_ms: all.first().map_or(manifest.at.ms(), ManifestRef::at_ms),
        }
    }

    /// Rewrites the format description. The existing file may come from a release that had no backup log.
    pub async fn write_format_description(&self) -> Result<(), BackupError> {
        for name in FORMAT_FILES {
            match self.location.get(name).await {
                Ok(foreign) if !foreign.starts_with(FORMAT_START.as_bytes()) => {}
                Ok(_) | Err(LocationError::NotFound { .. }) => {
                    return self.put(name, Bytes::from_static(FORMAT_DESCRIPTION.as_bytes())).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// A repository for temporary chunks. They are encrypted with a key that exists only in this process's
    /// memory.
    pub fn scratch(location: Location, secrets: Secrets) -> Repository {
        Repository {
            location,
            key: Some(RepositoryKey::generate(&secrets)),
            secrets,
            has_head: false,
            partial: None,
        }
    }

    pub async fn read_manifest(&self, entry: &ManifestRef) -> Result<Manifest, BackupError> {
        let file = self.manifest_path(entry);
        let stored = self.location.get(&file).await?;
        let plaintext = match self.manifest_key(entry) {
            None => stored.to_vec(),
            Some(key) => {
                key.decrypt(0, stored.to_vec()).map_err(|_| BackupError::damaged(&file, Damage::Content))?
            }
        };
        Manifest::from_json(&plaintext)
            .and_then(|manifest| self.check_series(manifest))
            .map_err(|error| BackupError::damaged(file, error))
    }

    /// Writes a manifest. Its ID must never have been used before.
    pub async fn put_manifest(
        &self,
        manifest: &Manifest,
        state: BackupState,
    ) -> Result<ManifestRef, BackupError> {
        let entry = ManifestRef { id: manifest.id.clone(), cluster: manifest.cluster.clone(), state };
        let content = match self.manifest_key(&entry) {
            None => manifest.to_json(),
            Some(key) => key.encrypt(0, manifest.to_json()),
        };
        self.put(&self.manifest_path(&entry), content.into()).await?;
        Ok(entry)
    }

    /// Marks a complete backup as expired by moving its manifest. The content stays unchanged, so the file's
    /// key never encrypts different data.
    pub async fn expire(&self, entry: &ManifestRef) -> Result<(), BackupError> {
        let content = self.location.get(&self.manifest_path(entry)).await?;
        let expired = ManifestRef { state: BackupState::Expired, ..entry.clone() };
        self.put(&self.manifest_path(&expired), content).await?;
        self.remove_manifest(entry).await
    }

    pub async fn remove_manifest(&self, entry: &ManifestRef) -> Result<(), BackupError> {
        Ok(self.location.remove(&self.manifest_path(entry)).await?)
    }

    /// Lists a cluster's manifests in one state, each with the time at which it entered that state.
    pub async fn manifest_files(
        &self,
        cluster: &str,
        state: BackupState,
    ) -> Result<Vec<(ManifestRef, u64)>, BackupError> {
        let folder = format!("{}/{}", self.folder(cluster), state.folder());
        let parse = |file: &FileInfo| {
            let id = file.name.strip_prefix(&folder)?.strip_prefix('/')?.strip_suffix(".json")?;
            Some((ManifestRef { id: id.to_owned(), cluster: cluster.to_owned(), state }, file.changed_at_ms))
        };
        Ok(self.location.list(&folder).await?.iter().filter_map(parse).collect())
    }

    /// Generates a unique chunk ID, and derives the chunk's encryption key.
    pub fn new_chunk(&self, cluster: &str) -> (String, Option<FileKey>) {
        let id = HEXLOWER.encode(&self.secrets.generate::<16>());
        let key = self.file_key(&self.chunk_path(cluster, &id));
        (id, key)
    }

    pub async fn put_chunk(
        &self,
        cluster: &str,
        id: String,
        content: Bytes,
    ) -> Result<ChunkRef, BackupError> {
        let (bytes, blake3) = (content.len() as u64, blake3::hash(&content).to_string());
        self.put(&self.chunk_path(cluster, &id), content).await?;
        Ok(ChunkRef { id, bytes, blake3 })
    }

    /// Reads a chunk, and verifies its length and hash.
    pub async fn read_chunk(&self, cluster: &str, chunk: &ChunkRef) -> Result<ChunkReader, BackupError> {
        let file = self.chunk_path(cluster, &chunk.id);
        let content = match self.location.get(&file).await {
            Err(LocationError::NotFound { .. }) => return Err(BackupError::damaged(file, Damage::Missing)),
            content => content?,
        };
        if content.len() as u64 != chunk.bytes || blake3::hash(&content).to_string() != chunk.blake3 {
            return Err(BackupError::damaged(file, Damage::Content));
        }
        let key = self.file_key(&file);
        ChunkReader::new(content, key).map_err(|error| BackupError::damaged(file, error))
    }

    /// Lists the stored chunks of a cluster. Each entry's name is the chunk ID.
    pub async fn list_chunks(&self, cluster: &str) -> Result<Vec<FileInfo>, BackupError> {
        let mut files = self.location.list(&format!("{}/tiles", self.folder(cluster))).await?;
        files.retain_mut(|file| match file.name.rsplit_once('/') {
            Some((_, id)) => {
                file.name = id.to_owned();
                true
            }
            None => false,
        });
        Ok(files)
    }

    pub async fn remove_chunk(&self, cluster: &str, id: &str) -> Result<(), BackupError> {
        self.location.remove(&self.chunk_path(cluster, id)).await?;
        self.set_damaged(cluster, id, false).await
    }

    /// The IDs of the chunks that a check found damaged.
    pub async fn damaged_chunks(&self, cluster: &str) -> Result<BTreeSet<String>, BackupError> {
        let files = self.location.list(&format!("{}/damaged", self.folder(cluster))).await?;
        Ok(files.iter().filter_map(|file| Some(file.name.rsplit_once('/')?.1.to_owned())).collect())
    }

    pub async fn set_damaged(&self, cluster: &str, id: &str, is_damaged: bool) -> Result<(), BackupError> {
        let name = format!("{}/damaged/{id}", self.folder(cluster));
        if is_damaged { self.put(&name, Bytes::new()).await } else { Ok(self.location.remove(&name).await?) }
    }

    /// Generates a backup ID. IDs sort by time.
    pub fn new_id(&self, began_at_ms: u64) -> String {
        format!("{began_at_ms:014}-{}", HEXLOWER.encode(&self.secrets.generate::<4>()))
    }

    /// Generates a random ID that distinguishes log segments with otherwise equal names.
    pub fn new_segment_id(&self) -> u64 {
        u64::from_le_bytes(self.secrets.generate())
    }

    /// The encryption key of a file, or `None` if the repository is not encrypted.
    pub fn file_key(&self, file: &str) -> Option<FileKey> {
        self.key.as_ref().map(|key| key.derive_file_key(file))
    }

    /// The key of a manifest. An expired manifest keeps its original key, like its content.
    fn manifest_key(&self, entry: &ManifestRef) -> Option<FileKey> {
        let state = if entry.state == BackupState::Expired { BackupState::Complete } else { entry.state };
        self.file_key(&self.manifest_path(&ManifestRef { state, ..entry.clone() }))
    }

    fn manifest_path(&self, entry: &ManifestRef) -> String {
        format!("{}/{}/{}.json", self.folder(&entry.cluster), entry.state.folder(), entry.id)
    }

    fn chunk_path(&self, cluster: &str, id: &str) -> String {
        format!("{}/tiles/{}/{id}", self.folder(cluster), id.get(..2).unwrap_or("00"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_releases_recognize_the_format_description() {
        assert!(FORMAT_DESCRIPTION.starts_with(FORMAT_START));
    }
}

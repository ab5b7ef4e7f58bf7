//! A folder or bucket of backups.
//!
//! ```text
//! nomad-backup.json             what this is: its form, and whether it is encrypted (head.rs)
//! FORMAT.md                     how to read it, in ten years, without this program
//! keys/NAME.json                the key, wrapped by something that somebody keeps; several are good
//! CLUSTER/backups/ID.json       a backup (record.rs)
//! CLUSTER/unfinished/ID.json    what an interrupted one has come to
//! CLUSTER/forgotten/ID.json     a backup that is not to be kept; its tiles go a day later
//! CLUSTER/tiles/xx/ID           what was there (tile.rs)
//! CLUSTER/damaged/ID            an empty file: a check found this tile damaged
//! CLUSTER/log/HOUR/NAME         every change of a few seconds (log/segment.rs)
//! CLUSTER/log/last-change       how far the log must reach
//! ```
//!
//! No rows are ever written twice under one name, and a backup only once all its tiles are there. A cluster writes below
//! its own id, so a copy of it that goes on with the old settings harms nothing.
//!
//! Promises: what is read is what was written. Does not: decide what is kept; see [`super::keep`].

use std::collections::BTreeSet;

use bytes::Bytes;

use super::error::{BackupError, Damage};
use super::head::{self, hex};
use super::place::{Listed, Place, PlaceError};
use super::record::{Record, TileRef};
use super::seal::{FileKey, RepositoryKey};
use super::tile::TileReader;
use nodenomad_model::wire::BackupDone;
use nodenomad_net::identity::Secrets;

const FORMAT: &str = include_str!("format.md");
/// The names for [`FORMAT`]. The second is used if the user has a file with the first name.
const FORMAT_FILES: [&str; 2] = ["FORMAT.md", "nomad-backup-format.md"];
/// How every release's [`FORMAT`] begins.
const FORMAT_START: &str = "# How to read this folder\n\nIt holds backups of NodeNomad clusters";

/// Backups of any clusters. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub place: Place,
    key: Option<RepositoryKey>,
    secrets: Secrets,
    /// False only for temporary files ([`Repository::scratch`]).
    has_head: bool,
}

/// A backup's file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named {
    /// Its name sorts by time.
    pub id: String,
    pub cluster: String,
    pub kind: Kind,
}

/// What has come of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Whole,
    Unfinished,
    Forgotten,
}

impl Kind {
    const ALL: [Kind; 3] = [Kind::Whole, Kind::Unfinished, Kind::Forgotten];

    fn folder(self) -> &'static str {
        match self {
            Kind::Whole => "backups",
            Kind::Unfinished => "unfinished",
            Kind::Forgotten => "forgotten",
        }
    }
}

impl Named {
    /// As of when it shows the cluster, milliseconds since 1970.
    pub fn at_ms(&self) -> u64 {
        self.id.split('-').next().and_then(|ms| ms.parse().ok()).unwrap_or(0)
    }

    fn file(&self) -> String {
        format!("{}/{}/{}.json", self.cluster, self.kind.folder(), self.id)
    }

    fn parse(file: &str) -> Option<Named> {
        let (cluster, rest) = file.split_once('/')?;
        let (folder, name) = rest.split_once('/')?;
        let kind = Kind::ALL.into_iter().find(|kind| kind.folder() == folder)?;
        let id = name.strip_suffix(".json")?;
        Some(Named { id: id.to_owned(), cluster: cluster.to_owned(), kind })
    }
}

impl Repository {
    /// Opens a location for reading. Returns `None` if it is not a backup location. `secret` is the content of the
    /// user's key file.
    pub async fn open(
        place: Place,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Option<Repository>, BackupError> {
        let mut repository = Repository { place, key: None, secrets, has_head: true };
        match head::read(&repository.place).await? {
            Some(head) if head.encrypted => {
                repository.key = Some(head::unwrap_key(&repository.place, secret).await?);
            }
            Some(_) => {}
            None if repository.list(None).await?.is_empty() => return Ok(None),
            None => return Err(BackupError::HeadMissing { place: repository.name() }),
        }
        Ok(Some(repository))
    }

    /// Like [`Repository::open`], but refuses to store plaintext if a secret is given or the location has a key. Anyone
    /// with access to the storage can edit the head file, so its claim that nothing is encrypted is not trusted.
    pub async fn open_for_writing(
        place: Place,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Option<Repository>, BackupError> {
        match Repository::open(place, secret, secrets).await? {
            Some(plain) if !plain.is_encrypted() => {
                match (head::wrapped_keys(&plain.place).await?.is_empty(), secret) {
                    (false, _) => Err(BackupError::HeadAltered { place: plain.name() }),
                    (true, Some(_)) => Err(BackupError::NotEncrypted { place: plain.name() }),
                    (true, None) => Ok(Some(plain)),
                }
            }
            other => Ok(other),
        }
    }

    /// Creates a location where [`Repository::open`] found none. It is encrypted if a secret is given.
    pub async fn create(
        place: Place,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Repository, BackupError> {
        let key = head::create(&place, secret, &secrets).await?;
        let repository = Repository { place, key, secrets, has_head: true };
        repository.explain().await?;
        Ok(repository)
    }

    /// Rewrites a lost or altered head file, if a backup can be read with the result.
    pub async fn repair(
        place: Place,
        secret: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Repository, BackupError> {
        if let Err(newer @ BackupError::Newer { .. }) = head::read(&place).await {
            return Err(newer);
        }
        let key = match head::unwrap_key(&place, secret).await {
            Err(BackupError::KeyMissing { .. }) if secret.is_none() => None,
            key => Some(key?),
        };
        let repository = Repository { place, key, secrets, has_head: true };
        let mut error = BackupError::NoRepository { place: repository.name() };
        for named in repository.list(None).await?.iter().rev() {
            match repository.record(named).await {
                Ok(_) => {
                    head::write(&repository.place, repository.is_encrypted()).await?;
                    return Ok(repository);
                }
                Err(unreadable) => error = unreadable,
            }
        }
        Err(error)
    }

    fn name(&self) -> String {
        self.place.name().to_owned()
    }

    /// Writes a file, if the location is available. The first check keeps files out of an empty mount point. The
    /// second detects a mount that was lost during the write.
    pub(crate) async fn put(&self, name: &str, content: Bytes) -> Result<(), BackupError> {
        self.check_available().await?;
        self.place.put(name, content).await?;
        self.check_available().await
    }

    async fn check_available(&self) -> Result<(), BackupError> {
        match self.has_head && head::read(&self.place).await?.is_none() {
            true => Err(BackupError::NoRepository { place: self.name() }),
            false => Ok(()),
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// All backups, the oldest first; `cluster`: only those of this one.
    pub async fn list(&self, cluster: Option<&str>) -> Result<Vec<Named>, BackupError> {
        let clusters = match cluster {
            Some(cluster) => vec![cluster.to_owned()],
            None => self.place.folders("").await?,
        };
        let mut files = Vec::new();
        for cluster in clusters {
            for kind in Kind::ALL {
                files.extend(self.place.list(&format!("{cluster}/{}", kind.folder())).await?);
            }
        }
        let mut named: Vec<Named> = files.iter().filter_map(|file| Named::parse(&file.name)).collect();
        named.sort();
        Ok(named)
    }

    /// The whole backups of a cluster, the oldest first.
    pub async fn whole(&self, cluster: &str) -> Result<Vec<Named>, BackupError> {
        Ok(self.record_files(cluster, Kind::Whole).await?.into_iter().map(|(named, _)| named).collect())
    }

    /// What the cluster is to know of a backup that was made here.
    pub async fn done(&self, record: &Record) -> BackupDone {
        let all = self.whole(&record.cluster).await.unwrap_or_default();
        BackupDone {
            place: self.name(),
            id: record.id.clone(),
            at: record.at.0,
            ended_at_ms: record.ended_at_ms,
            bytes: record.bytes(),
            failed: String::new(),
            oldest_ms: all.first().map_or(record.at.ms(), Named::at_ms),
        }
    }

    /// Writes anew how the folder is read: a program that knew no log may have begun it.
    pub async fn explain(&self) -> Result<(), BackupError> {
        for name in FORMAT_FILES {
            match self.place.get(name).await {
                Ok(foreign) if !foreign.starts_with(FORMAT_START.as_bytes()) => {}
                Ok(_) | Err(PlaceError::Absent { .. }) => {
                    return self.put(name, Bytes::from_static(FORMAT.as_bytes())).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// For tiles that are needed for a while only. They are sealed by a key that goes with the process.
    pub fn scratch(place: Place, secrets: Secrets) -> Repository {
        Repository { place, key: Some(RepositoryKey::draw(&secrets)), secrets, has_head: false }
    }

    pub async fn record(&self, named: &Named) -> Result<Record, BackupError> {
        let file = named.file();
        let stored = self.place.get(&file).await?;
        let opened = match self.file_key(&record_key_name(named)) {
            None => stored.to_vec(),
            Some(key) => {
                key.open(0, stored.to_vec()).map_err(|_| BackupError::damaged(&file, Damage::Content))?
            }
        };
        Record::from_json(&opened).map_err(|error| BackupError::damaged(file, error))
    }

    /// Writes a record under a name that was never used before.
    pub async fn put_record(&self, record: &Record, kind: Kind) -> Result<Named, BackupError> {
        let named = Named { id: record.id.clone(), cluster: record.cluster.clone(), kind };
        let content = match self.file_key(&record_key_name(&named)) {
            None => record.to_json(),
            Some(key) => key.seal(0, record.to_json()),
        };
        self.put(&named.file(), content.into()).await?;
        Ok(named)
    }

    /// A whole backup is not to be kept any more. Its content stays as it is, so that its key seals nothing else.
    pub async fn forget(&self, named: &Named) -> Result<(), BackupError> {
        let content = self.place.get(&named.file()).await?;
        let forgotten = Named { kind: Kind::Forgotten, ..named.clone() };
        self.put(&forgotten.file(), content).await?;
        self.remove_record(named).await
    }

    pub async fn remove_record(&self, named: &Named) -> Result<(), BackupError> {
        Ok(self.place.remove(&named.file()).await?)
    }

    /// When a record came to where it is.
    pub async fn record_files(&self, cluster: &str, kind: Kind) -> Result<Vec<(Named, u64)>, BackupError> {
        let files = self.place.list(&format!("{cluster}/{}", kind.folder())).await?;
        Ok(files.iter().filter_map(|file| Some((Named::parse(&file.name)?, file.changed_at_ms))).collect())
    }

    /// A name for a tile, which no other has, and the key of it.
    pub fn new_tile(&self, cluster: &str) -> (String, Option<FileKey>) {
        let id = hex(&self.secrets.draw::<16>());
        let key = self.file_key(&tile_file(cluster, &id));
        (id, key)
    }

    pub async fn put_tile(&self, cluster: &str, id: String, content: Bytes) -> Result<TileRef, BackupError> {
        let (bytes, blake3) = (content.len() as u64, blake3::hash(&content).to_string());
        self.put(&tile_file(cluster, &id), content).await?;
        Ok(TileRef { id, bytes, blake3 })
    }

    /// A tile that is as it was written.
    pub async fn tile(&self, cluster: &str, tile: &TileRef) -> Result<TileReader, BackupError> {
        let file = tile_file(cluster, &tile.id);
        let content = match self.place.get(&file).await {
            Err(PlaceError::Absent { .. }) => return Err(BackupError::damaged(file, Damage::Missing)),
            content => content?,
        };
        if content.len() as u64 != tile.bytes || blake3::hash(&content).to_string() != tile.blake3 {
            return Err(BackupError::damaged(file, Damage::Content));
        }
        let key = self.file_key(&file);
        TileReader::new(content, key).map_err(|error| BackupError::damaged(file, error))
    }

    /// The tiles that are there, by their ids.
    pub async fn tiles(&self, cluster: &str) -> Result<Vec<Listed>, BackupError> {
        let mut files = self.place.list(&format!("{cluster}/tiles")).await?;
        files.retain_mut(|file| match file.name.rsplit_once('/') {
            Some((_, id)) => {
                file.name = id.to_owned();
                true
            }
            None => false,
        });
        Ok(files)
    }

    pub async fn remove_tile(&self, cluster: &str, id: &str) -> Result<(), BackupError> {
        self.place.remove(&tile_file(cluster, id)).await?;
        self.set_damaged(cluster, id, false).await
    }

    /// The IDs of the tiles that a check found damaged.
    pub async fn damaged_tiles(&self, cluster: &str) -> Result<BTreeSet<String>, BackupError> {
        let files = self.place.list(&format!("{cluster}/damaged")).await?;
        Ok(files.iter().filter_map(|file| Some(file.name.rsplit_once('/')?.1.to_owned())).collect())
    }

    pub async fn set_damaged(&self, cluster: &str, id: &str, is_damaged: bool) -> Result<(), BackupError> {
        let name = format!("{cluster}/damaged/{id}");
        if is_damaged { self.put(&name, Bytes::new()).await } else { Ok(self.place.remove(&name).await?) }
    }

    /// A name for a backup that begins now: sorts by time.
    pub fn new_id(&self, began_at_ms: u64) -> String {
        format!("{began_at_ms:014}-{}", hex(&self.secrets.draw::<4>()))
    }

    /// Tells a name from all others that are the same otherwise.
    pub fn new_mark(&self) -> u64 {
        u64::from_le_bytes(self.secrets.draw())
    }

    /// What a file of this name is sealed by, if files are.
    pub fn file_key(&self, file: &str) -> Option<FileKey> {
        self.key.as_ref().map(|key| key.of_file(file))
    }
}

/// Its key stays the same when it is forgotten, and so does its content.
fn record_key_name(named: &Named) -> String {
    let kind = if named.kind == Kind::Forgotten { Kind::Whole } else { named.kind };
    Named { kind, ..named.clone() }.file()
}

fn tile_file(cluster: &str, id: &str) -> String {
    format!("{cluster}/tiles/{}/{id}", id.get(..2).unwrap_or("00"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_releases_recognize_the_format_description() {
        assert!(FORMAT.starts_with(FORMAT_START));
    }
}

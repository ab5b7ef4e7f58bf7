//! A folder or bucket of backups.
//!
//! ```text
//! nomad-backup.json             what this is: its form, and whether it is encrypted
//! FORMAT.md                     how to read it, in ten years, without this program
//! keys/NAME.json                the key, wrapped by something that somebody keeps; several are good
//! CLUSTER/backups/ID.json       a backup (record.rs)
//! CLUSTER/unfinished/ID.json    what an interrupted one has come to
//! CLUSTER/forgotten/ID.json     a backup that is not to be kept; its tiles go a day later
//! CLUSTER/tiles/xx/ID           what was there (tile.rs)
//! CLUSTER/log/HOUR/NAME         every change of a few seconds (log/segment.rs)
//! CLUSTER/log/last-change       how far the log must reach
//! ```
//!
//! No rows are ever written twice under one name, and a backup only once all its tiles are there. A cluster writes below
//! its own id, so a copy of it that goes on with the old settings harms nothing.
//!
//! Promises: what is read is what was written. Does not: decide what is kept; see [`super::keep`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::error::{BackupError, Damage};
use super::place::{Listed, Place, PlaceError};
use super::record::{Record, TileRef};
use super::seal::{FileKey, RepositoryKey, Wrapped};
use super::tile::TileReader;
use nodenomad_model::wire::BackupDone;
use nodenomad_net::identity::Secrets;

/// The form of a repository that this program writes.
const FORM: u32 = 1;
const HEAD: &str = "nomad-backup.json";
const FORMAT: &str = include_str!("format.md");
/// The first key of a repository is called so.
const FIRST_KEY: &str = "keys/first.json";

/// Backups of any clusters. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub place: Place,
    key: Option<RepositoryKey>,
    secrets: Secrets,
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

#[derive(Serialize, Deserialize)]
struct Head {
    form: u32,
    encrypted: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredKey {
    salt: String,
    sealed: String,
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
    /// Opens what is there; `None`: nothing is. `kept`: what opens it if it is encrypted.
    pub async fn open(
        place: Place,
        kept: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Option<Repository>, BackupError> {
        let head = match place.get(HEAD).await {
            Ok(head) => head,
            Err(PlaceError::Absent { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let name = place.name().to_owned();
        let head: Head = serde_json::from_slice(&head)
            .map_err(|_| BackupError::damaged(format!("{HEAD} in {name}"), Damage::Content))?;
        if head.form > FORM {
            return Err(BackupError::Newer { place: name, form: head.form });
        }
        let key = match (head.encrypted, kept) {
            (false, _) => None,
            (true, None) => return Err(BackupError::NeedsKey { place: name }),
            (true, Some(kept)) => Some(find_key(&place, kept).await?),
        };
        Ok(Some(Repository { place, key, secrets }))
    }

    /// Begins one. Encrypted if something is given that opens it.
    pub async fn create(
        place: Place,
        kept: Option<&[u8]>,
        secrets: Secrets,
    ) -> Result<Repository, BackupError> {
        let key = kept.map(|_| RepositoryKey::draw(&secrets));
        if let (Some(key), Some(kept)) = (&key, kept) {
            let Wrapped { salt, sealed } = key.wrap(kept, &secrets);
            let stored = StoredKey { salt: hex(&salt), sealed: hex(&sealed) };
            place.put(FIRST_KEY, text(&stored)).await?;
        }
        let head = text(&Head { form: FORM, encrypted: key.is_some() });
        let repository = Repository { place, key, secrets };
        repository.explain().await?;
        repository.place.put(HEAD, head).await?;
        Ok(repository)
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
            place: self.place.name().to_owned(),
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
        Ok(self.place.put("FORMAT.md", Bytes::from_static(FORMAT.as_bytes())).await?)
    }

    /// For tiles that are needed for a while only. They are sealed by a key that goes with the process.
    pub fn scratch(place: Place, secrets: Secrets) -> Repository {
        Repository { place, key: Some(RepositoryKey::draw(&secrets)), secrets }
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
        self.place.put(&named.file(), content.into()).await?;
        Ok(named)
    }

    /// A whole backup is not to be kept any more. Its content stays as it is, so that its key seals nothing else.
    pub async fn forget(&self, named: &Named) -> Result<(), BackupError> {
        let content = self.place.get(&named.file()).await?;
        let forgotten = Named { kind: Kind::Forgotten, ..named.clone() };
        self.place.put(&forgotten.file(), content).await?;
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
        self.place.put(&tile_file(cluster, &id), content).await?;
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
        Ok(self.place.remove(&tile_file(cluster, id)).await?)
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

async fn find_key(place: &Place, kept: &[u8]) -> Result<RepositoryKey, BackupError> {
    for file in place.list("keys").await? {
        let Ok(StoredKey { salt, sealed }) = serde_json::from_slice(&place.get(&file.name).await?) else {
            continue;
        };
        let (Some(salt), Some(sealed)) = (unhex(&salt), unhex(&sealed)) else { continue };
        if let Ok(key) = RepositoryKey::unwrap(&Wrapped { salt, sealed }, kept) {
            return Ok(key);
        }
    }
    Err(BackupError::WrongKey { place: place.name().to_owned() })
}

fn text(value: &impl Serialize) -> Bytes {
    let mut text = serde_json::to_vec_pretty(&json!(value)).expect("it has no keys but text");
    text.push(b'\n');
    text.into()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).ok());
    digits.map(|pair| u8::from_str_radix(pair.filter(|pair| pair.len() == 2)?, 16).ok()).collect()
}

//! The backup manifest: a timestamp, and for each key range (a *part*) the chunks that hold its rows.
//!
//! ```text
//! {"form": 1, "id": "...", "cluster": "...", "at": "1178...", "complete": true, ...,
//!  "parts": [{"start": "EA==", "end": "EGI=", "at": "1178...", "rows": 9, "bytes": 99,
//!             "tiles": [{"id": "...", "bytes": 99, "blake3": "..."}, ...]}, ...]}
//! ```
//!
//! The parts are adjacent and cover all user keys, or in a partial backup all keys with its prefix. A manifest with a
//! gap is rejected ([`Manifest::check`]).
//! Keys are in the cluster's internal encoding, in base64. Timestamps are strings, because many JSON parsers
//! cannot represent 64-bit integers.
//!
//! The first chunk of a part lists every row that existed at the part's timestamp. A row without a value is
//! unchanged, and one of the part's older chunks contains that version. A backup therefore depends only on
//! chunks, never on another manifest, and several backups can share a chunk. An incomplete manifest is the
//! checkpoint of an interrupted backup. Its parts can have different timestamps, and the next backup resumes
//! from them.
//!
//! This module validates only the manifest, and does not read chunks.

use std::collections::BTreeSet;

use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use serde::{Deserialize, Serialize};

use super::catalog_rows::CatalogRows;
use super::classes::StoredClasses;
use super::functions::StoredFunctions;
use super::prefix::KeyPrefix;

/// The format version that this program writes.
pub const FORMAT_VERSION: u32 = 1;
/// The maximum number of chunks in a part. A part that would need more is rewritten in full.
pub const PART_CHUNKS_MAX: usize = 8;

/// The description of one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub form: u32,
    /// The backup's name in the repository. IDs sort by time.
    pub id: String,
    pub cluster: String,
    /// The timestamp of the backup's snapshot.
    #[serde(with = "stamp")]
    pub at: Timestamp,
    /// Whether all parts have the timestamp `at`.
    pub complete: bool,
    /// The backup was made by disaster recovery ([`super::recovery`]), so it may contain writes that were
    /// never acknowledged. No other backup builds on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recovered: bool,
    /// The ranges in which a recovered backup may lack acknowledged writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<Gap>,
    /// Every row was read by a program whose range scans skip no keys. Without this mark the backup may lack keys, and
    /// no other backup builds on it. Backups that were made below cluster version 3 lack it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reliable_scan: bool,
    /// A user requested this backup, so the retention of a schedule never removes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub manual: bool,
    /// The backup is partial: it has only the keys with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<KeyPrefix>,
    /// The cluster's data classes when the backup began.
    #[serde(default, skip_serializing_if = "StoredClasses::is_absent")]
    pub classes: StoredClasses,
    pub began_at_ms: u64,
    pub ended_at_ms: u64,
    /// The version of the program that created the backup.
    pub program: String,
    /// The total size of the chunks that this backup added.
    pub written_bytes: u64,
    /// The text of each schema when the backup began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schemas: Vec<String>,
    /// The materialized views when the backup began, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub views: Vec<StoredView>,
    /// The Redis function libraries when the backup began. A partial backup has none.
    #[serde(default, skip_serializing_if = "StoredFunctions::is_empty")]
    pub functions: StoredFunctions,
    /// The catalog as of `at`. A backup that was made below cluster version 4 has only `classes` and the three fields
    /// above.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<CatalogRows>,
    pub parts: Vec<BackupPart>,
}

/// The start and the end of a key range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap(#[serde(with = "key")] pub Key, #[serde(with = "key")] pub Key);

/// The content of one key range at one timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPart {
    #[serde(with = "key")]
    pub start: Key,
    #[serde(with = "key")]
    pub end: Key,
    #[serde(with = "stamp")]
    pub at: Timestamp,
    pub rows: u64,
    /// The size of the keys and values. It is an estimate for an incremental part.
    pub bytes: u64,
    /// The part's chunks, newest first.
    pub tiles: Vec<ChunkRef>,
}

/// The ID of a chunk, with its expected length and hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRef {
    pub id: String,
    pub bytes: u64,
    pub blake3: String,
}

/// Why a manifest is unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("the manifest is damaged")]
    Damaged,
    #[error("the manifest has format version {0}, which requires a newer release of nomad")]
    UnsupportedVersion(u32),
    #[error("keys from {} on are missing", display_key(.from))]
    Gap { from: Key },
    #[error("the backup was interrupted and is incomplete")]
    Incomplete,
    #[error("the manifest is in the folder for backups of other keys")]
    WrongSeries,
}

/// The start and end of the user key space, across all databases.
pub fn user_key_bounds() -> (Key, Key) {
    let last = Database::new(Database::COUNT - 1).expect("the last database number is valid");
    (Key::FIRST_USER, last.range().end.expect("a database's range is bounded"))
}

/// The start and end of the keys that a backup with this prefix, or a full backup, covers.
pub fn covered_bounds(prefix: Option<&KeyPrefix>) -> (Key, Key) {
    prefix.map_or_else(user_key_bounds, KeyPrefix::bounds)
}

/// The definition of a view in a manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredView {
    pub name: String,
    pub query: String,
    pub source: String,
    pub target: String,
}

impl Manifest {
    pub fn from_json(text: &[u8]) -> Result<Manifest, ManifestError> {
        #[derive(Deserialize)]
        struct VersionOnly {
            form: u32,
        }
        let VersionOnly { form } = serde_json::from_slice(text).map_err(|_| ManifestError::Damaged)?;
        if form > FORMAT_VERSION {
            return Err(ManifestError::UnsupportedVersion(form));
        }
        serde_json::from_slice(text).map_err(|_| ManifestError::Damaged)
    }

    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all JSON object keys are strings")
    }

    /// Checks that the parts cover all keys of the backup, and have the same timestamp.
    pub fn check(&self) -> Result<(), ManifestError> {
        let (mut from, end) = covered_bounds(self.prefix.as_ref());
        for part in &self.parts {
            if part.start != from || part.end <= part.start {
                return Err(ManifestError::Gap { from });
            }
            if part.tiles.is_empty() && part.rows > 0 || part.tiles.len() > PART_CHUNKS_MAX {
                return Err(ManifestError::Gap { from });
            }
            if self.complete && part.at != self.at {
                return Err(ManifestError::Incomplete);
            }
            from = part.end.clone();
        }
        match (from == end, self.complete) {
            (false, _) => Err(ManifestError::Gap { from }),
            (true, false) => Err(ManifestError::Incomplete),
            (true, true) => Ok(()),
        }
    }

    /// Whether a part is empty because its class has `backup=no`. Disaster recovery saves all keys that it finds.
    pub fn excludes(&self, part: &BackupPart) -> bool {
        !self.recovered && self.classes.excludes(&part.range())
    }

    /// The prefixes whose keys are excluded from this backup.
    pub fn excluded_prefixes(&self) -> BTreeSet<Bytes> {
        let excluded = self.parts.iter().filter(|part| self.excludes(part));
        excluded.filter_map(|part| Some(self.classes.0.find(&part.start)?.prefix.clone())).collect()
    }

    pub fn rows(&self) -> u64 {
        self.parts.iter().map(|part| part.rows).fold(0, u64::saturating_add)
    }

    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes).fold(0, u64::saturating_add)
    }

    pub fn chunks(&self) -> impl Iterator<Item = &ChunkRef> {
        self.parts.iter().flat_map(|part| &part.tiles)
    }

    /// Whether the backup needs a chunk with one of these IDs.
    pub fn needs_any(&self, chunk_ids: &BTreeSet<String>) -> bool {
        self.chunks().any(|chunk| chunk_ids.contains(&chunk.id))
    }

    /// The total size of all chunks that the backup needs.
    pub fn stored_bytes(&self) -> u64 {
        self.chunks().map(|chunk| chunk.bytes).fold(0, u64::saturating_add)
    }
}

impl BackupPart {
    pub fn range(&self) -> KeyRange {
        KeyRange::new(self.start.clone(), Some(self.end.clone()))
    }
}

fn display_key(key: &Key) -> String {
    String::from_utf8_lossy(key.name()).escape_debug().to_string()
}

/// Serializes timestamps as strings.
mod stamp {
    use super::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(at: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&at.0.to_string())
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Timestamp, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Timestamp).map_err(D::Error::custom)
    }
}

/// Serializes keys as base64.
mod key {
    use super::{BASE64_STANDARD, Bytes, Key};
    use base64::Engine as _;
    use serde::{Deserialize, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(key: &Key, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(key.as_bytes()))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Key, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64_STANDARD.decode(text).map_err(D::Error::custom)?;
        Key::from_internal(Bytes::from(bytes)).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(start: &Key, end: &Key, at: u64) -> BackupPart {
        let chunk = ChunkRef { id: "t".into(), bytes: 9, blake3: String::new() };
        let (start, end) = (start.clone(), end.clone());
        BackupPart { start, end, at: Timestamp(at), rows: 1, bytes: 9, tiles: vec![chunk] }
    }

    fn manifest() -> Manifest {
        let ((first, last), middle) = (user_key_bounds(), Key::from_name(b"m\xff").unwrap());
        Manifest {
            form: FORMAT_VERSION,
            id: "id".into(),
            cluster: "c".into(),
            at: Timestamp(u64::MAX),
            complete: true,
            recovered: false,
            gaps: Vec::new(),
            reliable_scan: true,
            manual: false,
            prefix: None,
            classes: StoredClasses::default(),
            began_at_ms: 1,
            ended_at_ms: 2,
            program: "0".into(),
            written_bytes: 3,
            schemas: Vec::new(),
            views: Vec::new(),
            functions: StoredFunctions(Bytes::from_static(b"\x01\xff")),
            catalog: None,
            parts: vec![part(&first, &middle, u64::MAX), part(&middle, &last, u64::MAX)],
        }
    }

    #[test]
    fn manifest_round_trips_through_json() {
        let text = manifest().to_json();
        assert_eq!(Manifest::from_json(&text), Ok(manifest()));
        assert_eq!(Manifest::from_json(&text[1..]), Err(ManifestError::Damaged));
        let newer = String::from_utf8(text).unwrap().replace("\"form\":1", "\"form\":2, \"new\":{}");
        assert_eq!(Manifest::from_json(newer.as_bytes()), Err(ManifestError::UnsupportedVersion(2)));
    }

    #[test]
    fn manifest_without_scan_mark_is_not_reliable() {
        let marked = String::from_utf8(manifest().to_json()).unwrap();
        let unmarked = marked.replace("\"reliable_scan\":true,", "");
        assert_eq!(
            Manifest::from_json(unmarked.as_bytes()),
            Ok(Manifest { reliable_scan: false, ..manifest() })
        );
    }

    #[test]
    fn manifest_without_functions_has_none() {
        let text = String::from_utf8(manifest().to_json()).unwrap();
        let old = text.replace("\"functions\":\"Af8=\",", "");
        let without = Manifest { functions: StoredFunctions::default(), ..manifest() };
        assert_eq!(without.to_json(), old.as_bytes());
        assert_eq!(Manifest::from_json(old.as_bytes()), Ok(without));
        assert_eq!(Manifest::from_json(text.replace("Af8=", "?").as_bytes()), Err(ManifestError::Damaged));
    }

    #[test]
    fn manifest_keeps_the_rows_of_its_catalog() {
        let mut catalog = CatalogRows::default();
        catalog.rows.insert(Key::from_name(b"_/classes/\xff").unwrap(), Bytes::from_static(b"\0\xff"));
        let with = Manifest { catalog: Some(catalog), ..manifest() };
        assert_eq!(Manifest::from_json(&with.to_json()), Ok(with));
    }

    #[test]
    fn partial_manifest_covers_exactly_its_prefix() {
        let prefix = KeyPrefix::new(b"m\xff").unwrap();
        let (start, end) = prefix.bounds();
        let partial =
            Manifest { prefix: Some(prefix), parts: vec![part(&start, &end, u64::MAX)], ..manifest() };
        assert_eq!(partial.check(), Ok(()));
        assert_eq!(Manifest::from_json(&partial.to_json()).as_ref(), Ok(&partial));
        // This is how a release that does not know the field would read it.
        assert!(Manifest { prefix: None, ..partial.clone() }.check().is_err());
        assert!(Manifest { parts: manifest().parts, ..partial }.check().is_err());
        assert!(KeyPrefix::new(b"").is_err() && KeyPrefix::new(b"_/nodes").is_err());
    }

    #[test]
    fn check_detects_gaps() {
        assert_eq!(manifest().check(), Ok(()));
        for missing in 0..2 {
            let mut manifest = manifest();
            let from = manifest.parts.remove(missing).start;
            assert_eq!(manifest.check(), Err(ManifestError::Gap { from }));
        }
        let mut twice = manifest();
        twice.parts.insert(0, twice.parts[0].clone());
        assert!(matches!(twice.check(), Err(ManifestError::Gap { .. })));
        let mut lacking = manifest();
        lacking.parts[1].tiles.clear();
        assert!(matches!(lacking.check(), Err(ManifestError::Gap { .. })));
        let mut mixed = manifest();
        mixed.parts[1].at = Timestamp(5);
        assert_eq!(mixed.check(), Err(ManifestError::Incomplete));
        assert_eq!(Manifest { complete: false, ..manifest() }.check(), Err(ManifestError::Incomplete));
    }
}

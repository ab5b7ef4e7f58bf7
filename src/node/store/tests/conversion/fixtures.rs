//! Replicas with B-tree files that release 0.5.0 has recorded, and the results that it reached from them.
//!
//! The files in `tree_files/` are compressed [`Fixture`] messages. `tree_files/README.md` describes each one.

use nodenomad_model::shard::evaluate::to_row;

use crate::tests::*;

macro_rules! fixtures {
    ($($name:literal),+ $(,)?) => {
        pub const FIXTURES: &[(&str, &[u8])] = &[$(($name, include_bytes!(concat!("tree_files/", $name, ".zst")))),+];
    };
}

fixtures![
    "plain",
    "new_file",
    "before_genesis",
    "split_in_log",
    "split_without_child",
    "split_with_child",
    "finalized_split",
    "merge_in_log",
    "merge_of_deleted_keys",
    "merge_of_history",
    "completed_merge",
    "inherited_rows",
    "oldest_format",
];

/// The replicas of a stopped node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Fixture {
    /// A replica of `SHARD`, for the directory `s`.
    #[prost(message, required, tag = "1")]
    pub replica: Replica,
    /// A replica of `CHILD`, for the directory `child`.
    #[prost(message, optional, tag = "2")]
    pub child: Option<Replica>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Replica {
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<File>,
    /// The contents after opening, unless no entry has been flushed.
    #[prost(message, optional, tag = "2")]
    pub stored: Option<Contents>,
    /// The entries that follow the stored contents.
    #[prost(message, repeated, tag = "3")]
    pub remaining: Vec<Entry>,
    /// The contents after those entries.
    #[prost(message, required, tag = "4")]
    pub last: Contents,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct File {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub bytes: Bytes,
}

/// A log entry with the outcomes of its writes. A blank entry has neither payload.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    #[prost(message, required, tag = "1")]
    log_id: wire::LogId,
    #[prost(bytes = "bytes", optional, tag = "2")]
    normal: Option<Bytes>,
    #[prost(message, optional, tag = "3")]
    membership: Option<wire::Membership>,
    #[prost(message, repeated, tag = "4")]
    outcomes: Vec<wire::Outcome>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Contents {
    #[prost(message, required, tag = "1")]
    pub applied: wire::LogId,
    #[prost(message, required, tag = "2")]
    membership: wire::Membership,
    #[prost(bytes = "vec", tag = "3")]
    digest: Vec<u8>,
    /// A scan at the watermark, and one at each later write.
    #[prost(message, repeated, tag = "4")]
    pub scans: Vec<Scan>,
}

/// The live rows at a timestamp.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Scan {
    #[prost(fixed64, tag = "1")]
    at: u64,
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<wire::Row>,
}

impl Fixture {
    pub fn load(name: &str) -> Fixture {
        // The test harness shows this only after a failure.
        println!("fixture {name}");
        let (_, compressed) = FIXTURES.iter().find(|(found, _)| *found == name).expect("the fixture exists");
        Fixture::decode(Bytes::from(zstd::decode_all(*compressed).unwrap())).unwrap()
    }

    /// Each replica with its directory and its shard.
    pub fn replicas(&self) -> impl Iterator<Item = (&Replica, &'static Path, ShardId)> {
        let child = self.child.iter().map(|child| (child, Path::new("child"), CHILD));
        std::iter::once((&self.replica, Path::new("s"), SHARD)).chain(child)
    }

    /// Returns a disk on which the files are durable.
    pub fn disk(&self) -> RamDisk {
        let disk = RamDisk::default();
        let mounted = encrypted::mount(&disk);
        for (replica, dir, _) in self.replicas() {
            for File { name, bytes } in &replica.files {
                let file = mounted.open(&dir.join(name), true).unwrap();
                file.write_at(0, bytes).unwrap();
                file.sync_data().unwrap();
            }
            mounted.sync_dir(dir).unwrap();
        }
        disk
    }
}

impl Replica {
    /// The B-tree file. The child of a split may not have one yet.
    pub fn tree(&self) -> Option<&Bytes> {
        self.files.iter().find(|file| file.name == FILE_NAME).map(|file| &file.bytes)
    }
}

impl Entry {
    pub fn committed(&self) -> CommittedEntry {
        let payload = match (self.normal.clone(), self.membership.clone()) {
            (Some(bytes), _) => CommittedPayload::Normal(bytes),
            (None, Some(membership)) => CommittedPayload::Membership(membership),
            (None, None) => CommittedPayload::Blank,
        };
        CommittedEntry { log_id: self.log_id, payload }
    }

    /// Applies the entry, and compares its outcomes with the recorded ones.
    pub fn apply_to(&self, store: &Store) {
        let outcomes = store.apply(vec![self.committed()]).unwrap();
        assert_eq!(outcomes[0], self.outcomes, "the outcomes of entry {}", self.log_id.index);
    }
}

impl Contents {
    pub async fn assert_matches(&self, store: &Store) {
        assert_eq!(store.applied(), (Some(self.applied), self.membership.clone()));
        for Scan { at, rows } in &self.scans {
            let at = Timestamp(*at);
            let found =
                pages(store, &KeyRange::user(), &all(Some(at), at)).into_iter().flat_map(|page| page.rows);
            let found = found
                .map(|(key, version)| wire::Row { key: key.to_bytes(), versions: vec![to_row(&version)] });
            assert_eq!(&Vec::from_iter(found), rows, "the rows at {at}, after entry {}", self.applied.index);
        }
        assert_eq!(
            store.digest().await.unwrap().digest[..],
            self.digest,
            "after entry {}",
            self.applied.index
        );
    }
}

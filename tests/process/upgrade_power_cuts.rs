//! Converts the replicas that earlier releases left to sorted runs, with a power cut at each write and sync.
//!
//! Each shard file is copied to a simulated disk, and the entries of the release's log are applied to it. The first node
//! of an archive gets a plain disk, and the last one an encrypted disk. The digest after each cut must equal that of the
//! unconverted replica. [`crate::upgrade`] compares the contents with what the release itself returned.

use std::path::Path;
use std::sync::Arc;

use nodenomad::model::id::{ReplicaId, ShardId};
use nodenomad::model::version::SORTED_RUNS_SINCE;
use nodenomad::model::wire;
use nodenomad::net::exec::Exec;
use nodenomad::net::identity::Secrets;
use nodenomad::net::rng::Rng;
use nodenomad::node::disk::Disk;
use nodenomad::node::disk::encrypted::{EncryptedDisk, Keyring, WrappingKey};
use nodenomad::node::disk::sim::SimDisk;
use nodenomad::node::raft::state_machine::to_committed;
use nodenomad::node::raft::types::decode_entry;
use nodenomad::node::replica::directory;
use nodenomad::node::shards::list_replicas;
use nodenomad::node::storage::open_read_only;
use nodenomad::node::store::{
    CommittedEntry, CommittedPayload, Digest, FILE_NAME, FlushKind, MemoryBudget, Store, StoreError,
    StoreOptions,
};
use nodenomad::node::wal::{GroupId, WalOptions, WalReader};
use prost::Message;
use tempfile::TempDir;

use crate::upgrade::{released, shell};

/// The replica's directory on the simulated disk.
const DIR: &str = "replica";
const MEMORY_BYTES: u64 = 256 << 20;
/// Small enough that the largest replicas are converted to several runs.
const PARTITION_BYTES: u64 = 512 << 10;
const LOG_READ_BYTES: usize = 4 << 20;

/// A replica whose conversion is due once it has applied its log.
struct ReleasedReplica {
    shard: ShardId,
    is_encrypted: bool,
    disk: SimDisk,
    /// The entries that the archived file lacks, and then one that raises the shard's version.
    log: Vec<CommittedEntry>,
}

/// The unlock key of the encrypted node in the archives. It also encrypts the simulated disks.
fn key() -> WrappingKey {
    WrappingKey::parse(&format!("{:064}", 3)).unwrap()
}

async fn flush(store: &Store, kind: FlushKind) -> Result<(), StoreError> {
    store.flush_as(kind, || async { Ok::<(), std::io::Error>(()) }).await.map(drop)
}

fn next_index(store: &Store) -> u64 {
    store.applied().0.map_or(0, |applied| applied.index + 1)
}

fn read_log(wal: &WalReader, group: GroupId, mut next: u64) -> Vec<CommittedEntry> {
    let end = wal.state(group).expect("the log is intact").last.map_or(0, |last| last.index + 1);
    let mut entries = Vec::new();
    while next < end {
        let records = wal.read(group, next, LOG_READ_BYTES).unwrap();
        next = records.last().expect("the log has no gap").point.index + 1;
        entries.extend(records.into_iter().map(|record| to_committed(decode_entry(record.bytes).unwrap())));
    }
    entries
}

fn upgrade_entry(previous: wire::LogId) -> CommittedEntry {
    let kind = Some(wire::entry::Kind::Batch(wire::Batch::default()));
    let entry = wire::Entry { rules: SORTED_RUNS_SINCE.0, kind };
    CommittedEntry {
        log_id: wire::LogId { index: previous.index + 1, ..previous },
        payload: CommittedPayload::Normal(entry.encode_to_vec().into()),
    }
}

impl ReleasedReplica {
    async fn load(
        node: &dyn Disk,
        wal: &WalReader,
        (shard, id): (ShardId, ReplicaId),
        is_encrypted: bool,
    ) -> ReleasedReplica {
        let mut replica = ReleasedReplica { shard, is_encrypted, disk: SimDisk::new(), log: Vec::new() };
        let file = node.open(&directory(shard, id).join(FILE_NAME), false).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        let disk = replica.mount(&replica.disk);
        disk.create_dir(Path::new(DIR)).unwrap();
        disk.create_new(&Path::new(DIR).join(FILE_NAME)).unwrap().write_at(0, &bytes).unwrap();

        let copy = replica.disk.deep_copy();
        let store = replica.start(&copy);
        replica.log = read_log(wal, GroupId(id.0), next_index(&store));
        store.apply(replica.log.clone()).unwrap();
        replica.log.push(upgrade_entry(store.applied().0.expect("the shard was initialized")));
        // The release was killed before its first flush. Without this one, there would be no B-tree to convert.
        if store.flushed_rows() == 0 {
            flush(&store, FlushKind::InPlace).await.unwrap();
            replica.disk = copy.deep_copy();
        }
        store.close().await;
        replica
    }

    fn mount(&self, disk: &SimDisk) -> Arc<dyn Disk> {
        let stored: Arc<dyn Disk> = Arc::new(disk.clone());
        if !self.is_encrypted {
            return stored;
        }
        Arc::new(EncryptedDisk::new(stored, Arc::new(Keyring::new(vec![key()])), Secrets::System))
    }

    /// Opens the store on `disk`, and applies the entries that its file lacks.
    fn start(&self, disk: &SimDisk) -> Store {
        let mut options = StoreOptions::new(MemoryBudget::new(MEMORY_BYTES));
        options.runs.layout.policy.partition_bytes = PARTITION_BYTES;
        let store =
            Store::create_or_open(self.mount(disk), Path::new(DIR), self.shard, Exec::Threads, options)
                .unwrap();
        let next = next_index(&store);
        store.apply(self.log.iter().filter(|entry| entry.log_id.index >= next).cloned().collect()).unwrap();
        store
    }

    /// Restarts on `disk`, and checks the contents. A conversion that was reported as complete must be durable.
    async fn recover(&self, disk: &SimDisk, expected: Digest, is_converted: bool) -> Store {
        let store = self.start(disk);
        assert_eq!(store.digest().await.unwrap(), expected);
        assert!(store.stats().runs.is_some() || !is_converted, "a complete conversion was undone");
        store
    }

    /// Returns the number of keys that the replica has.
    async fn cut_power_at_each_step(&self) -> u64 {
        let original = self.start(&self.disk.deep_copy());
        assert!(original.stats().runs.is_none());
        let expected = original.digest().await.unwrap();
        original.close().await;
        let mut steps = 0;
        loop {
            println!("the power is cut after {steps} writes and syncs");
            let disk = self.disk.deep_copy();
            let interrupted = self.start(&disk);
            disk.stop_after(steps);
            let is_converted = flush(&interrupted, FlushKind::Conversion).await.is_ok();
            // Of the unsynced changes, none survive, all survive, or a random part survives.
            for extreme in [disk.durable_copy(Path::new("")), disk.deep_copy()] {
                self.recover(&extreme, expected, is_converted).await.close().await;
            }
            let disk = disk.power_cut(&Rng::from_seed(u64::from(steps)));
            drop(interrupted);
            let store = self.recover(&disk, expected, is_converted).await;
            flush(&store, FlushKind::Conversion).await.unwrap();
            store.sweep().await.unwrap();
            assert_only_listed_runs(&store);
            assert_eq!(store.digest().await.unwrap(), expected);
            store.close().await;
            if is_converted {
                assert!(steps > 2, "a conversion writes and syncs a file, and syncs its directory");
                return expected.keys;
            }
            steps += 1;
        }
    }
}

/// Asserts that the store is converted, and that the interrupted attempt has left no file.
fn assert_only_listed_runs(store: &Store) {
    let names = store.disk().list(store.dir()).unwrap();
    let size = |name: &String| store.disk().open(&store.dir().join(name), false).unwrap().len().unwrap();
    let bytes: u64 = names.iter().filter(|name| *name != FILE_NAME).map(size).sum();
    assert_eq!(store.stats().runs.map(|runs| runs.file_bytes), Some(bytes), "{names:?}");
}

/// Converts all replicas of two data directories in an archive.
async fn convert_archive(archive: &str, plain: &str, encrypted: &str) {
    let home = TempDir::new().unwrap();
    shell("tar -xJf $1 -C $2", &[&released(archive), home.path()]);
    for (name, is_encrypted) in [(plain, false), (encrypted, true)] {
        let node = open_read_only(&home.path().join(name), &[key()], None).unwrap();
        let replicas = list_replicas(&*node).unwrap();
        let groups: Vec<GroupId> = replicas.iter().map(|(_, id)| GroupId(id.0)).collect();
        let wal =
            WalReader::open(&*node, Path::new("wal"), &WalOptions { known: groups, ..WalOptions::default() })
                .unwrap();
        let mut keys = 0;
        for (shard, id) in replicas {
            println!("{id} of {shard} in {name}, encrypted: {is_encrypted}");
            let replica = ReleasedReplica::load(&*node, &wal, (shard, id), is_encrypted).await;
            keys += replica.cut_power_at_each_step().await;
        }
        assert!(keys > 100, "{name} has only {keys} keys");
    }
}

#[tokio::test]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn single_node_of_release_1_converts_despite_power_cuts() {
    convert_archive("1/one.tar.xz", "one", "one").await;
}

#[tokio::test]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn cluster_of_release_1_converts_despite_power_cuts() {
    convert_archive("1/three.tar.xz", "three/n1", "three/n3").await;
}

#[tokio::test]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn cluster_of_release_2_converts_despite_power_cuts() {
    convert_archive("2/three.tar.xz", "n1", "n3").await;
}

#[tokio::test]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn cluster_of_release_3_converts_despite_power_cuts() {
    convert_archive("3/three.tar.xz", "n1", "n3").await;
}

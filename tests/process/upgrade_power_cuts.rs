//! Converts the replicas that earlier releases left to sorted runs, with a power cut at each write and sync.
//!
//! Each shard file is copied to a simulated disk, where opening its store converts it. The entries of the release's log are
//! applied afterwards. The first node of an archive gets a plain disk, and the last one an encrypted disk. The digest after
//! each cut must equal that of an uninterrupted conversion. [`crate::upgrade`] compares the contents with what the release
//! itself returned.

use std::path::Path;
use std::sync::Arc;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::encrypted::{EncryptedDisk, Keyring, WrappingKey};
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_machine::storage::open_read_only;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_net::rng::Rng;
use nodenomad_replication::raft::state_machine::to_committed;
use nodenomad_replication::raft::types::decode_entry;
use nodenomad_replication::replica::directory;
use nodenomad_replication::shards::list_replicas;
use nodenomad_store::{
    CommittedEntry, Digest, FILE_NAME, MemoryBudget, Store, StoreError, StoreOptions, is_tree_file,
};
use nodenomad_wal::{GroupId, WalOptions, WalReader};
use tempfile::TempDir;

use crate::upgrade::{released, shell};

/// The replica's directory on the simulated disk.
const DIR: &str = "replica";
const MEMORY_BYTES: u64 = 256 << 20;
/// Small enough that the largest replicas are converted to several runs.
const PARTITION_BYTES: u64 = 512 << 10;
const LOG_READ_BYTES: usize = 4 << 20;

/// A replica as its release left it.
struct ReleasedReplica {
    shard: ShardId,
    is_encrypted: bool,
    disk: SimDisk,
    /// The entries that the archived file lacks.
    log: Vec<CommittedEntry>,
}

/// The unlock key of the encrypted node in the archives. It also encrypts the simulated disks.
fn key() -> WrappingKey {
    WrappingKey::parse(&format!("{:064}", 3)).unwrap()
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

        assert!(is_tree_file(&*disk, Path::new(DIR)));
        let store = replica.open(&replica.disk.deep_copy()).unwrap();
        replica.log = read_log(wal, GroupId(id.0), next_index(&store));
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

    fn open(&self, disk: &SimDisk) -> Result<Store, StoreError> {
        let mut options = StoreOptions::new(MemoryBudget::new(MEMORY_BYTES));
        options.runs.layout.policy.partition_bytes = PARTITION_BYTES;
        Store::create_or_open(self.mount(disk), Path::new(DIR), self.shard, Exec::Threads, options)
    }

    /// Restarts on `disk`, applies the log, and returns the digest.
    async fn recover(&self, disk: &SimDisk) -> Digest {
        let store = self.open(disk).unwrap();
        store.sweep().await.unwrap();
        assert_only_listed_runs(&store);
        store.apply(self.log.clone()).unwrap();
        let digest = store.digest().await.unwrap();
        store.close().await;
        digest
    }

    /// Returns the number of keys that the replica has.
    async fn cut_power_at_each_step(&self) -> u64 {
        let expected = self.recover(&self.disk.deep_copy()).await;
        let mut steps = 0;
        loop {
            println!("the power is cut after {steps} writes and syncs");
            let disk = self.disk.deep_copy();
            disk.stop_after(steps);
            let interrupted = self.open(&disk);
            // Of the unsynced changes, none survive, all survive, or a random part survives.
            let rng = Rng::from_seed(u64::from(steps));
            for after in [disk.durable_copy(Path::new("")), disk.deep_copy(), disk.power_cut(&rng)] {
                let is_tree = is_tree_file(&*self.mount(&after), Path::new(DIR));
                assert!(interrupted.is_err() || !is_tree, "a complete conversion was undone");
                assert_eq!(self.recover(&after).await, expected);
            }
            if interrupted.is_ok() {
                assert!(steps > 2, "a conversion writes and syncs a file, and syncs its directory");
                return expected.keys;
            }
            steps += 1;
        }
    }
}

/// Asserts that the interrupted attempt has left no file.
fn assert_only_listed_runs(store: &Store) {
    let names = store.disk().list(store.dir()).unwrap();
    let size = |name: &String| store.disk().open(&store.dir().join(name), false).unwrap().len().unwrap();
    let bytes: u64 = names.iter().filter(|name| *name != FILE_NAME).map(size).sum();
    assert_eq!(store.stats().runs.file_bytes, bytes, "{names:?}");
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

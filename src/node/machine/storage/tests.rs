//! Tests of keys and log directories on simulated disks.

use super::*;
use crate::disk::conformance;
use crate::disk::sim::SimDisk;
use crate::member::{Bootstrap, read_file, write_file};
use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_net::rng::Rng;

const FILES: [&str; 4] = ["identity.pem", "replicas/shard", "wal/newest", "wal/segment"];

fn key(seed: u64) -> WrappingKey {
    WrappingKey::generate(&Secrets::Simulated(Rng::from_seed(seed)))
}

fn open(data: &SimDisk, log: Option<&SimDisk>, keys: &[WrappingKey]) -> Result<Storage, StorageError> {
    let log = log.map(|log| {
        let view: Arc<dyn Disk> = Arc::new(log.clone());
        LogDir { path: "/log".into(), view: view.clone(), lock: Box::new(move || Ok(view)) }
    });
    Storage::open_on(Arc::new(data.clone()), log, keys, &Secrets::System)
}

fn member() -> Member {
    Member {
        cluster_id: "c".to_owned(),
        node: NodeId(1),
        meta_replica: ReplicaId(1),
        insecure: false,
        seeds: Vec::new(),
        opened: true,
        fenced: false,
        bootstrap: Some(Bootstrap { split_at: vec![b"secret".to_vec()], founding: None }),
    }
}

/// Creates a node's files, and returns its data disk.
fn create(log: Option<&SimDisk>, keys: &[WrappingKey]) -> SimDisk {
    let data = SimDisk::new();
    let disk = open(&data, log, keys).unwrap().disk;
    for name in FILES {
        disk.create_dir(Path::new(name).parent().unwrap()).unwrap();
        write_file(&*disk, Path::new(name), name.repeat(100).as_bytes()).unwrap();
    }
    member().save(&disk).unwrap();
    data
}

#[track_caller]
fn assert_intact(storage: &Storage) {
    for name in FILES {
        assert_eq!(read_file(&*storage.disk, Path::new(name)).unwrap().unwrap(), name.repeat(100).as_bytes());
    }
    assert_eq!(Member::load(&storage.disk).unwrap(), Some(member()));
}

/// Returns the error of an attempt that must not write to either disk.
#[track_caller]
fn refusal(data: &SimDisk, log: Option<&SimDisk>, keys: &[WrappingKey]) -> StorageError {
    let state =
        || [Some(data), log].map(|disk| disk.map(|disk| (disk.digest(), disk.list(Path::new("")).ok())));
    let before = state();
    let error = open(data, log, keys).err().expect("the directory is refused");
    assert!(state() == before, "{error}: something was written");
    error
}

#[test]
fn routed_disk_conforms() {
    let disk = open(&SimDisk::new(), Some(&SimDisk::new()), &[key(1)]).unwrap().disk;
    for root in ["replicas", "wal"] {
        conformance::check(&*disk, Path::new(root)).unwrap();
    }
    // The first name is on another disk, and the second would be read without decryption.
    disk.create_new(Path::new("replicas/file")).unwrap();
    for to in ["wal/file", "node.json"] {
        let refused = disk.link(Path::new("replicas/file"), Path::new(to)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::CrossesDevices);
    }
}

#[test]
fn wrong_key_is_named_and_changes_nothing() {
    let data = create(None, &[key(1)]);
    let (needed, given) = (key(1).id(), key(2).id());
    let error = refusal(&data, None, &[key(2)]).to_string();
    assert!(error.ends_with(&format!("needs key {needed}, but the given key is {given}")), "{error}");
    assert!(matches!(refusal(&data, None, &[]), StorageError::WrongKey { .. }));
    assert_intact(&open(&data, None, &[key(2), key(1)]).unwrap());

    let path = Path::new("keys.json");
    let len = data.open(path, false).unwrap().len().unwrap();
    data.flip_bit(path, len - 30, 0);
    assert!(refusal(&data, None, &[key(1)]).to_string().starts_with("keys.json is damaged"));
    data.remove(path).unwrap();
    assert!(refusal(&data, None, &[key(1)]).to_string().starts_with("keys.json is damaged"));
    data.remove(Path::new("storage.json")).unwrap();
    assert!(refusal(&data, None, &[]).to_string().starts_with("storage.json is damaged"));
}

#[test]
fn existing_directory_cannot_be_encrypted() {
    let data = create(None, &[]);
    assert!(matches!(refusal(&data, None, &[key(1)]), StorageError::NotEncrypted { .. }));
    assert_eq!(data.list(Path::new("")).unwrap(), ["identity.pem", "member.json", "replicas", "wal"]);
}

#[test]
fn directory_of_a_node_that_has_only_waited_can_be_encrypted() {
    let waited = || {
        let data = SimDisk::new();
        for name in [member::FORMATION_FILE, "http-address"] {
            write_file(&data, Path::new(name), b"plain").unwrap();
        }
        data
    };
    for steps in 0..20 {
        let data = waited();
        data.stop_after(steps);
        drop(open(&data, None, &[key(1)]));
        let storage = open(&data.power_cut(&Rng::from_seed(u64::from(steps))), None, &[key(1)]).unwrap();
        assert!(storage.encryption.is_some());
        assert_eq!(read_file(&*storage.disk, Path::new(member::FORMATION_FILE)).unwrap(), None);
    }
    let joining = waited();
    write_file(&joining, Path::new("joining.bin"), b"a private key").unwrap();
    assert!(matches!(refusal(&joining, None, &[key(1)]), StorageError::NotEncrypted { .. }));
}

#[test]
fn member_file_has_a_format_that_older_releases_refuse() {
    let member_file = |data: &SimDisk| read_file(data, Path::new(member::FILE)).unwrap().unwrap();
    for data in [create(None, &[key(1)]), create(Some(&SimDisk::new()), &[])] {
        let json: serde_json::Value = serde_json::from_slice(&member_file(&data)).unwrap();
        assert_eq!(json, serde_json::json!({"form": 2}));
    }
    assert_eq!(serde_json::from_slice::<Member>(&member_file(&create(None, &[]))).unwrap(), member());
}

#[test]
fn creation_survives_a_power_cut_at_every_step() {
    for (steps, seed) in (0..20).flat_map(|steps| (0..4).map(move |seed| (steps, seed))) {
        let (data, log, rng) = (SimDisk::new(), SimDisk::new(), Rng::from_seed(seed));
        if seed % 2 == 0 { &data } else { &log }.stop_after(steps);
        drop(open(&data, Some(&log), &[key(1)]));
        let storage = open(&data.power_cut(&rng), Some(&log.power_cut(&rng)), &[key(1)]).unwrap();
        assert!(storage.encryption.is_some() && storage.disk.log_disk().is_some());
    }
}

#[test]
fn rotation_survives_a_power_cut_at_every_step() {
    let (mut interrupted, mut finished) = (0, 0);
    for (steps, seed) in (0..30).flat_map(|steps| (0..6).map(move |seed| (steps, seed))) {
        let (log, rng) = (SimDisk::new(), Rng::from_seed(seed));
        let data = create(Some(&log), &[key(1)]);
        let old_keys = read_file(&data, Path::new("keys.json")).unwrap().unwrap();
        let storage = open(&data, Some(&log), &[key(1)]).unwrap();
        // A removal that is not durable yet.
        write_file(&*storage.disk, Path::new("replicas/removed"), b"x").unwrap();
        storage.disk.remove(Path::new("replicas/removed")).unwrap();
        if seed % 2 == 0 { &data } else { &log }.stop_after(steps);
        let is_finished = storage.encryption.unwrap().rotate(&key(2)).is_ok();
        *if is_finished { &mut finished } else { &mut interrupted } += 1;

        let (data, log) = (data.power_cut(&rng), log.power_cut(&rng));
        let storage = open(&data, Some(&log), &[key(2), key(1)]).unwrap();
        assert_intact(&storage);
        let encryption = storage.encryption.unwrap();
        if encryption.needs_rotation(&key(2)) {
            assert!(!is_finished);
            encryption.rotate(&key(2)).unwrap();
        }
        let (data, log) = (data.power_cut(&rng), log.power_cut(&rng));
        let storage = open(&data, Some(&log), &[key(2)]).unwrap();
        assert_intact(&storage);
        read_file(&*storage.disk, Path::new("replicas/removed")).unwrap();
        assert_eq!(KeyFile::load(&data).unwrap().node_keys.len(), 1);

        // The old unlock key and the old key file open nothing any more.
        write_file(&data, Path::new("keys.json"), &old_keys).unwrap();
        let disk = open(&data, Some(&log), &[key(1)]).map(|storage| storage.disk);
        assert!(disk.is_err_and(|error| error.to_string().contains("needs node key")));
    }
    assert!(interrupted > 30 && finished > 30, "{interrupted} and {finished}");
}

#[test]
fn only_the_nodes_own_log_directory_is_accepted() {
    let (log, other_log, empty) = (SimDisk::new(), SimDisk::new(), SimDisk::new());
    let data = create(Some(&log), &[]);
    create(Some(&other_log), &[]);
    assert!(!data.exists(Path::new("wal/segment")).unwrap() && log.exists(Path::new("wal/segment")).unwrap());
    assert!(matches!(refusal(&data, None, &[]), StorageError::LogDirNeeded { .. }));
    assert!(matches!(refusal(&data, Some(&empty), &[]), StorageError::LogMissing { .. }));
    assert!(matches!(refusal(&data, Some(&other_log), &[]), StorageError::LogForeign { .. }));
    // The data disk is not mounted, or a second node was given the same log directory.
    for data in [SimDisk::new(), create(None, &[])] {
        assert!(matches!(refusal(&data, Some(&log), &[]), StorageError::LogForeign { .. }));
    }
    assert_intact(&open(&data, Some(&log), &[]).unwrap());
    log.remove_dir(Path::new("wal")).unwrap();
    assert!(matches!(refusal(&data, Some(&log), &[]), StorageError::LogMissing { .. }));
}

#[test]
fn log_move_survives_a_power_cut_at_every_step() {
    let (mut before, mut after) = (0, 0);
    for (steps, seed) in (0..30).flat_map(|steps| (0..8).map(move |seed| (steps, seed))) {
        let keys = if seed < 4 { vec![key(1)] } else { Vec::new() };
        let (data, log, rng) = (create(None, &keys), SimDisk::new(), Rng::from_seed(seed));
        if seed % 2 == 0 { &data } else { &log }.stop_after(steps);
        drop(open(&data, Some(&log), &keys));
        let (data, log) = (data.power_cut(&rng), log.power_cut(&rng));
        match open(&data, None, &keys) {
            Ok(storage) => {
                assert_intact(&storage);
                before += 1;
                // If the log moves elsewhere instead, the partial copy is never accepted.
                let data = data.deep_copy();
                assert_intact(&open(&data, Some(&SimDisk::new()), &keys).unwrap());
                refusal(&data, Some(&log), &keys);
            }
            Err(StorageError::LogDirNeeded { .. }) => after += 1,
            Err(error) => panic!("step {steps}, seed {seed}: {error}"),
        }
        open(&data, Some(&log), &keys).unwrap();
        let (data, log) = (data.power_cut(&rng), log.power_cut(&rng));
        assert_intact(&open(&data, Some(&log), &keys).unwrap());
        assert!(!data.exists(Path::new("wal/segment")).unwrap(), "step {steps}, seed {seed}");
    }
    assert!(before > 30 && after > 30, "{before} and {after}");
}

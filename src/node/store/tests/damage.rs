//! Corruption of a store's files: each read either reports damage or returns the correct data.

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::backend::CorruptionFlag;
use crate::database::{HEADER_KEY, META, OpenDatabase, begin, read_header};
use crate::record::FileHeader;
use nodenomad_machine::disk::{Disk, is_newer_format};
use nodenomad_machine::versions::VersionTracker;
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};

const ROWS: usize = 100;

/// Ways in which a disk can corrupt a file.
#[derive(Clone, Debug)]
enum Corruption {
    Flip,
    Zero { len: usize },
    Truncate,
}

fn corruption() -> impl Strategy<Value = Corruption> {
    prop_oneof![5 => Just(Corruption::Flip), 2 => (1..9000usize).prop_map(|len| Corruption::Zero { len }), 1 => Just(Corruption::Truncate)]
}

fn path() -> std::path::PathBuf {
    Path::new("s").join(FILE_NAME)
}

fn corrupt(disk: &RamDisk, path: &Path, corruption: &Corruption, at: Index) {
    let file = disk.open(path, false).unwrap();
    let len = file.len().unwrap() as usize;
    if len == 0 {
        return;
    }
    let at = at.index(len);
    match corruption {
        Corruption::Flip => disk.flip(path, at as u64),
        Corruption::Zero { len: zeros } => {
            file.write_at(at as u64, &vec![0; (*zeros).min(len - at)]).unwrap()
        }
        Corruption::Truncate => file.set_len(at as u64).unwrap(),
    }
}

fn name(n: usize) -> String {
    format!("{n:05}")
}

/// Returns a flushed store with two versions of many keys, and its log.
async fn flushed(disk: &RamDisk) -> (Store, Log) {
    let (store, mut log) = (open(disk, "s"), Log::new());
    for round in ["old", "new"] {
        for n in 0..ROWS {
            log.write(vec![put(name(n), &format!("{round} value of {n}").repeat(5), 0)]);
        }
        log.replay(&store);
        flush(&store).await.unwrap();
    }
    (store, log)
}

/// Checks that every read is correct or reports damage. Returns whether the store is marked as damaged.
fn check_reads(store: &Store, log: &Log) -> Result<bool, TestCaseError> {
    let is_damage = |error: &StoreError| matches!(error, StoreError::Damaged { .. });
    for n in 0..ROWS {
        match store.get(&key(name(n)), None) {
            Ok(version) => {
                let expected = Bytes::from(format!("new value of {n}").repeat(5));
                prop_assert_eq!(version.and_then(|version| version.value), Some(expected));
            }
            Err(error) => prop_assert!(is_damage(&error), "{error:?}"),
        }
    }
    match store.range(&KeyRange::user(), &all(None, log.stamp)) {
        Ok(page) => prop_assert_eq!(page.rows.len(), ROWS),
        Err(error) => prop_assert!(is_damage(&error), "{error:?}"),
    }
    Ok(store.is_damaged())
}

fn block_on<R>(work: impl Future<Output = R>) -> R {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(work)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn corruption_of_a_closed_store_is_detected(corruptions in prop::collection::vec((corruption(), any::<Index>()), 1..4)) {
        block_on(async {
            let disk = RamDisk::default();
            let (store, log) = flushed(&disk).await;
            let applied = store.durable_state().applied;
            store.close().await;
            for (corruption, at) in corruptions {
                corrupt(&disk, &path(), &corruption, at);
            }
            match try_open(&disk, "s") {
                Err(StoreError::Damaged { .. }) => Ok(()),
                Err(error) => Err(TestCaseError::fail(format!("{error:?}"))),
                Ok(store) if store.durable_state().applied == applied => {
                    prop_assert!(!check_reads(&store, &log)?);
                    Ok(())
                }
                // The state of an earlier flush is consistent too. The replica detects that its log does not
                // start there.
                Ok(store) => {
                    log.replay(&store);
                    prop_assert!(!check_reads(&store, &log)?);
                    Ok(())
                }
            }
        })?;
    }

    #[test]
    fn corruption_of_an_open_file_never_returns_wrong_data(
        is_idle in any::<bool>(),
        corruptions in prop::collection::vec((any::<Option<Index>>(), corruption(), any::<Index>()), 1..4),
    ) {
        block_on(async {
            let disk = RamDisk::default();
            let (store, mut log) = flushed(&disk).await;
            store.close().await;
            let store = open(&disk, "s");
            store.close_if_idle(move || is_idle).await.unwrap();
            let runs = Vec::from_iter(engines::run_files(&store).iter().map(|name| store.dir().join(name)));
            for (run, corruption, at) in corruptions {
                let file = run.map_or_else(path, |run| run.get(&runs).clone());
                corrupt(&disk, &file, &corruption, at);
            }
            let was_damaged = check_reads(&store, &log)?;
            log.write(vec![put(name(0), &"new value of 0".repeat(5), 0)]);
            log.replay(&store);
            // Detected corruption stays recorded, and is not reported as a disk failure.
            let error = flush(&store).await.err();
            let is_damage = matches!(error, Some(StoreError::Damaged { .. }));
            prop_assert!(error.is_none() || is_damage, "{error:?}");
            prop_assert!(check_reads(&store, &log)? || !(was_damaged || is_damage));
            Ok(())
        })?;
    }
}

/// A release that does not support the shard's cluster version rejects the file without calling it damaged.
#[tokio::test]
async fn unsupported_cluster_version_is_not_reported_as_damage() {
    let disk = RamDisk::default();
    let open = |highest| {
        let supported = VersionRange { highest: ClusterVersion(highest), ..SUPPORTED };
        let options = StoreOptions { versions: VersionTracker::new(supported), ..options() };
        Store::create_or_open(Arc::new(disk.clone()), Path::new("s"), SHARD, Exec::Threads, options)
    };
    let (store, mut log) = (open(RULES + 1).unwrap(), Log::new());
    log.write(vec![put("a", "1", 0)]);
    log.flush_into(&store).await;
    store.close().await;
    open(RULES).expect("the cluster version has not been raised yet").close().await;

    let store = open(RULES + 1).unwrap();
    log.version = Some(RULES + 1);
    log.watermark(Timestamp::ZERO);
    log.flush_into(&store).await;
    store.close().await;
    let Err(StoreError::Failed(why)) = open(RULES) else {
        panic!("the file was opened or reported as damaged")
    };
    assert!(why.downcast_ref().is_some_and(is_newer_format), "{why}");
    assert_eq!(value(&open(RULES + 1).unwrap(), "a"), Some(Bytes::from_static(b"1")));
}

/// Changes the format number in the header of a closed store.
pub(super) fn set_format(disk: &RamDisk, format: u32) {
    let file = OpenDatabase::open(disk, &path(), 1 << 20, &CorruptionFlag::default()).unwrap();
    let header = FileHeader { format, ..read_header(&file.meta().unwrap()).unwrap() }.encode_to_vec();
    let transaction = begin(&file.database).unwrap();
    transaction.open_table(META).unwrap().insert(HEADER_KEY, header.as_slice()).unwrap();
    transaction.commit().unwrap();
}

#[tokio::test]
async fn file_without_a_format_is_damaged_but_one_with_a_newer_format_is_not() {
    let disk = RamDisk::default();
    open(&disk, "s").close().await;
    let without_format = disk.kill();
    set_format(&without_format, 0);
    assert!(matches!(try_open(&without_format, "s"), Err(StoreError::Damaged { .. })));
    set_format(&disk, 99);
    let Err(StoreError::Failed(why)) = try_open(&disk, "s") else {
        panic!("the file was opened or reported as damaged")
    };
    assert!(why.downcast_ref().is_some_and(is_newer_format), "{why}");
}

#[tokio::test]
async fn corrupt_empty_or_foreign_file_is_reported_as_damaged() {
    // Corruption must produce an error, never an empty shard or a panic.
    let mut log = Log::new();
    engines::put_rows(&mut log, 0..20, "1");
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    log.replay(&store);
    flush(&store).await.unwrap();
    store.close().await;
    for offset in 0..64 {
        disk.flip("s/shard.redb", offset);
    }
    let opened = try_open(&disk, "s");
    assert!(matches!(opened, Err(StoreError::Damaged { ref path, .. }) if path.ends_with(FILE_NAME)));
    let other = open(&disk, "other");
    other.close().await;
    let wrong = Store::create_or_open(
        Arc::new(disk.clone()),
        Path::new("other"),
        ShardId(8),
        Exec::Threads,
        options(),
    );
    assert!(matches!(wrong, Err(StoreError::Damaged { .. })));
    disk.open(Path::new("empty/shard.redb"), true).unwrap();
    assert!(matches!(try_open(&disk, "empty"), Err(StoreError::Damaged { .. })));
}

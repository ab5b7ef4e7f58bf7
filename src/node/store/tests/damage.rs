//! Corruption of the file: each read either reports damage or returns the correct data.

use proptest::prelude::*;

use super::*;
use crate::backend::{ChecksumBackend, CorruptionFlag, WriteFence};
use crate::block_checksums::BlockChecksums;
use crate::database::{HEADER_KEY, META};
use crate::record::FileHeader;
use nodenomad_machine::disk::{Disk, is_newer_format};
use nodenomad_machine::versions::VersionTracker;
use nodenomad_model::version::{ClusterVersion, VersionRange};

const ROWS: usize = 400;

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

fn corrupt(disk: &RamDisk, corruption: &Corruption, at: prop::sample::Index) {
    let file = disk.open(&path(), false).unwrap();
    let len = file.len().unwrap() as usize;
    let at = at.index(len);
    match corruption {
        Corruption::Flip => disk.flip(path(), at as u64),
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
    fn corruption_of_a_closed_store_is_detected(corruptions in prop::collection::vec((corruption(), any::<prop::sample::Index>()), 1..4)) {
        block_on(async {
            let disk = RamDisk::default();
            let (store, log) = flushed(&disk).await;
            let applied = store.durable_state().applied;
            store.close().await;
            for (corruption, at) in corruptions {
                corrupt(&disk, &corruption, at);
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
    fn corruption_of_an_open_file_never_returns_wrong_data(corruptions in prop::collection::vec((corruption(), any::<prop::sample::Index>()), 1..4)) {
        block_on(async {
            let disk = RamDisk::default();
            let (store, log) = flushed(&disk).await;
            store.close().await;
            let store = open(&disk, "s");
            for (corruption, at) in corruptions {
                corrupt(&disk, &corruption, at);
            }
            if check_reads(&store, &log)? {
                // Detected corruption stays recorded, and is not reported as a disk failure.
                let flushed = flush(&store).await;
                prop_assert!(flushed.is_ok() || store.is_damaged());
                if let Err(error) = flushed {
                    let is_damage = matches!(error, StoreError::Damaged { .. });
                    prop_assert!(is_damage, "{error:?}");
                }
            }
            Ok(())
        })?;
    }

    #[test]
    fn corruption_of_an_idle_file_never_returns_wrong_data(corruptions in prop::collection::vec((corruption(), any::<prop::sample::Index>()), 1..4)) {
        block_on(async {
            let disk = RamDisk::default();
            let (store, log) = flushed(&disk).await;
            store.close_if_idle(|| true).await.unwrap();
            prop_assert!(store.shared.view.read().snapshot.is_closed());
            for (corruption, at) in corruptions {
                corrupt(&disk, &corruption, at);
            }
            store.ensure_open().await;
            check_reads(&store, &log)?;
            Ok(())
        })?;
    }

    #[test]
    fn copying_a_corrupt_file_fails(at in any::<prop::sample::Index>()) {
        block_on(async {
            let disk = RamDisk::default();
            let (store, _) = flushed(&disk).await;
            corrupt(&disk, &Corruption::Flip, at);
            let to = Path::new("s").join(format!("c{COPY_SUFFIX}"));
            match store.copy_file(&to).await {
                // The flipped byte was in a block that was never read or written, so no data is affected.
                Ok(_) => store.check_received(&to, &store.durable_state().applied.unwrap()).await.unwrap(),
                Err(_) => prop_assert!(store.is_damaged()),
            }
            Ok::<(), TestCaseError>(())
        })?;
    }
}

/// A release that does not support the shard's cluster version rejects the file without calling it damaged.
#[tokio::test]
async fn unsupported_cluster_version_is_not_reported_as_damage() {
    let disk = RamDisk::default();
    let open = |highest| {
        let supported = VersionRange { lowest: ClusterVersion::FIRST, highest: ClusterVersion(highest) };
        let options = StoreOptions { versions: VersionTracker::new(supported), ..options() };
        Store::create_or_open(Arc::new(disk.clone()), Path::new("s"), SHARD, Exec::Threads, options)
    };
    let format_of = |store: &Store| store.shared.view.read().snapshot.header().format;
    let (store, mut log) = (open(2).unwrap(), Log::new());
    log.write(vec![put("a", "1", 0)]);
    for entry in &mut log.entries {
        let CommittedPayload::Normal(bytes) = &mut entry.payload else { continue };
        let written = wire::Entry { rules: 1, ..wire::Entry::decode(bytes.clone()).unwrap() };
        *bytes = written.encode_to_vec().into();
    }
    log.replay(&store);
    flush(&store).await.unwrap();
    store.close().await;
    let store = open(1).expect("the cluster version has not been raised yet");
    assert_eq!(format_of(&store), record::FORMAT);
    store.close().await;

    let store = open(2).unwrap();
    let entry = wire::Entry { rules: 2, kind: Some(wire::entry::Kind::Batch(wire::Batch::default())) };
    log.push(CommittedPayload::Normal(entry.encode_to_vec().into()));
    log.replay(&store);
    flush(&store).await.unwrap();
    store.close().await;
    let Err(StoreError::Failed(why)) = open(1) else { panic!("the file was opened or reported as damaged") };
    assert!(why.downcast_ref().is_some_and(is_newer_format), "{why}");
    let store = open(2).unwrap();
    assert_eq!(
        format_of(&store),
        record::FORMAT_VERSIONED,
        "releases without cluster versions reject this format"
    );
    assert_eq!(value(&store, "a"), Some(Bytes::from_static(b"1")));
}

#[tokio::test]
async fn unknown_file_format_is_not_reported_as_damage() {
    let disk = RamDisk::default();
    open(&disk, "s").close().await;
    {
        let file = disk.open(&path(), false).unwrap();
        let backend = ChecksumBackend::new(
            file,
            BlockChecksums::default(),
            CorruptionFlag::default(),
            WriteFence::default(),
        );
        let database = redb::Database::builder().create_with_backend(backend).unwrap();
        let transaction = database.begin_write().unwrap();
        let head = FileHeader { format: 99, ..FileHeader::default() }.encode_to_vec();
        transaction.open_table(META).unwrap().insert(HEADER_KEY, head.as_slice()).unwrap();
        transaction.commit().unwrap();
    }
    let Err(StoreError::Failed(why)) = try_open(&disk, "s") else {
        panic!("the file was opened or reported as damaged")
    };
    assert!(why.downcast_ref().is_some_and(is_newer_format), "{why}");
}

on_runs!(small_layout() => [corruption_of_a_closed_store_is_detected]);

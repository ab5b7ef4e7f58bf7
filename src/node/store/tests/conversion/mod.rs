//! The conversion of B-tree files when their stores open, compared with the recorded results of [`fixtures`].

pub(super) mod fixtures;

use super::damage::set_format;
use super::engines::{assert_no_unused_files, compact_fully, recover_child, simulate};
use super::ram_disk::Access;
use super::*;
use fixtures::{FIXTURES, Fixture, Replica};
use nodenomad_machine::disk::Disk;

/// Power cuts after a complete conversion. They differ in what survives of the unsynced changes.
const FINAL_CUTS: u64 = 4;
/// The size of redb's pages.
const PAGE_BYTES: usize = 4096;

fn read_file(disk: &RamDisk, dir: &Path) -> Vec<u8> {
    let file = encrypted::mount(disk).open(&dir.join(FILE_NAME), false).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

/// Checks that the directory `s` has the file `tree`, and nothing else.
fn assert_untouched(disk: &RamDisk, tree: &[u8]) {
    assert_eq!(disk.list(Path::new("s")).unwrap(), [FILE_NAME]);
    assert!(read_file(disk, Path::new("s")) == tree, "the B-tree file has changed");
}

/// Opens the stores that have a file, which converts them.
fn open_all(fixture: &Fixture, disk: &RamDisk) -> Result<Vec<Store>, StoreError> {
    let complete = fixture.replicas().filter(|(replica, ..)| replica.tree().is_some());
    let open = |(_, dir, shard)| {
        Store::create_or_open(encrypted::mount(disk), dir, shard, engines::exec(), options())
    };
    complete.map(open).collect()
}

/// Counts the B-tree files that remain, and checks that they have not changed.
fn count_trees(fixture: &Fixture, disk: &RamDisk) -> usize {
    let trees = fixture.replicas().filter(|(_, dir, _)| is_tree_file(&*encrypted::mount(disk), dir));
    let check = |(replica, dir, _): &(&Replica, &Path, ShardId)| {
        assert!(read_file(disk, dir) == **replica.tree().unwrap(), "the B-tree file has changed");
    };
    trees.inspect(check).count()
}

async fn assert_stored(replica: &Replica, store: &Store) {
    assert_eq!(store.memtable_rows(), 0);
    match &replica.stored {
        Some(stored) => stored.assert_matches(store).await,
        None => assert_eq!(store.applied().0, None),
    }
}

/// Starts on `disk` and applies the remaining entries, which complete any split or merge. Compares the contents before
/// and after with the recorded ones, and returns the stores.
async fn resume(fixture: &Fixture, disk: &RamDisk) -> Vec<Store> {
    let store = open(disk, "s");
    assert_stored(&fixture.replica, &store).await;
    let mut stores = vec![store.clone()];
    let mut pending_child = fixture.child.as_ref();
    for entry in &fixture.replica.remaining {
        if let Some(replica) = pending_child.take_if(|_| store.state(|state| state.birth.is_some())) {
            let (child, file) = recover_child(disk, &store).await;
            if let Some(file) = file {
                file.finish().await.unwrap();
            }
            assert_stored(replica, &child).await;
            replica.remaining.iter().for_each(|entry| entry.apply_to(&child));
            stores.push(child);
        }
        entry.apply_to(&store);
    }
    assert!(pending_child.is_none() && store.state(|state| state.is_settled()));
    for ((replica, ..), store) in fixture.replicas().zip(&stores) {
        replica.last.assert_matches(store).await;
        store.sweep().await.unwrap();
        assert_no_unused_files(store);
    }
    stores
}

/// Converts a fixture without faults. The results must also outlast a flush, a compaction and a power cut.
async fn convert(name: &str) {
    let fixture = Fixture::load(name);
    let disk = fixture.disk();
    assert_eq!(
        count_trees(&fixture, &disk),
        fixture.replicas().filter_map(|(replica, ..)| replica.tree()).count()
    );
    for ((replica, dir, shard), store) in fixture.replicas().zip(resume(&fixture, &disk).await) {
        flush(&store).await.unwrap();
        assert!(!store.has_foreign_rows());
        replica.last.assert_matches(&store).await;
        compact_fully(&store).await.unwrap();
        let restarted = open_with(&disk.cut_power(1), dir.to_str().unwrap(), shard, options());
        replica.last.assert_matches(&restarted).await;
    }
    assert_eq!(count_trees(&fixture, &disk), 0);
}

pub(super) async fn convert_before_the_child_has_a_file() {
    convert("split_without_child").await;
}

pub(super) async fn convert_during_a_merge_of_deleted_keys() {
    convert("merge_of_deleted_keys").await;
}

#[test]
fn each_fixture_reaches_its_recorded_contents() {
    for (name, _) in FIXTURES {
        simulate(RunLayout::default(), convert(name));
        simulate(small_layout(), convert(name));
    }
}

/// Interrupts the conversion at each of its disk operations: by a power cut, and by a kill that a power cut follows after
/// the restart.
async fn crash_at_each_operation(name: &str) {
    let fixture = Fixture::load(name);
    let prepared = fixture.disk();
    for changes in 0.. {
        println!("the disk breaks after {changes} changes");
        let disk = prepared.kill();
        disk.fail_after(changes);
        let opened = open_all(&fixture, &disk);
        assert!(matches!(opened, Ok(_) | Err(StoreError::Failed(_))), "{:?}", opened.err());
        let is_whole = disk.repair().is_none();
        for seed in changes..changes + if is_whole { FINAL_CUTS } else { 1 } {
            let disk = disk.cut_power(seed);
            assert!(count_trees(&fixture, &disk) == 0 || opened.is_err(), "a complete conversion was undone");
            resume(&fixture, &disk).await;
        }
        if is_whole {
            return assert!(opened.is_ok() && changes > 10, "{changes} changes");
        }
        let killed = disk.kill();
        let _restarted = open_all(&fixture, &killed).unwrap();
        let disk = killed.cut_power(changes);
        assert_eq!(count_trees(&fixture, &disk), 0, "a complete conversion was undone");
        resume(&fixture, &disk).await;
    }
}

fn interrupt(names: &[&str]) {
    for name in names {
        simulate(small_layout(), crash_at_each_operation(name));
    }
}

#[test]
pub(super) fn interrupted_conversion_leaves_the_tree_or_the_runs() {
    interrupt(&["plain"]);
}

#[test]
fn interrupted_conversion_without_a_genesis_entry() {
    interrupt(&["new_file", "before_genesis"]);
}

#[test]
fn interrupted_conversion_before_the_child_has_a_file() {
    interrupt(&["split_in_log", "split_without_child"]);
}

#[test]
fn interrupted_conversion_of_both_halves_of_a_split() {
    interrupt(&["split_with_child"]);
}

#[test]
fn interrupted_conversion_during_a_merge() {
    interrupt(&["merge_of_deleted_keys", "merge_of_history"]);
}

#[test]
fn interrupted_conversion_with_stale_rows() {
    interrupt(&["finalized_split", "merge_in_log", "completed_merge"]);
}

#[test]
fn interrupted_conversion_of_inherited_rows() {
    interrupt(&["inherited_rows", "oldest_format"]);
}

/// A B-tree keeps the history of the keys that a split took, and a merge brings the same versions back.
#[test]
fn conversion_stores_each_needed_version_once() {
    simulate(small_layout(), async {
        for (name, keys, history_rows) in [("finalized_split", 12, 12), ("completed_merge", 22, 38)] {
            let stats = open(&Fixture::load(name).disk(), "s").stats();
            assert_eq!((stats.keys, stats.history_rows), (keys, history_rows));
        }
    });
}

/// These formats have the same tables as a recorded one.
#[test]
fn formats_without_a_fixture_are_converted() {
    simulate(small_layout(), async {
        for (name, format) in [("before_genesis", 1), ("oldest_format", 4), ("inherited_rows", 5)] {
            let fixture = Fixture::load(name);
            let disk = fixture.disk();
            set_format(&disk, format);
            resume(&fixture, &disk).await;
        }
    });
}

#[test]
fn conversion_without_space_keeps_the_tree() {
    const FREE_BYTES: u64 = 10_000;
    simulate(small_layout(), async {
        let fixture = Fixture::load("plain");
        let disk = fixture.disk();
        disk.report_free_bytes(FREE_BYTES);
        let refused = try_open(&disk, "s").err();
        let Some(StoreError::NoSpaceToConvert { needed_bytes, free_bytes: FREE_BYTES, .. }) = refused else {
            panic!("{refused:?}")
        };
        assert_untouched(&disk, fixture.replica.tree().unwrap());

        disk.report_free_bytes(needed_bytes);
        let stores = resume(&fixture, &disk).await;
        assert!(stores[0].file_bytes().await.unwrap() <= needed_bytes, "the named amount is enough");
    });
}

#[test]
fn conversion_that_fills_the_disk_removes_its_output() {
    simulate(small_layout(), async {
        let fixture = Fixture::load("plain");
        let prepared = fixture.disk();
        for changes in 0.. {
            println!("the disk is full after {changes} changes");
            let disk = prepared.kill();
            disk.fail_once_after(changes, libc::ENOSPC);
            let error = try_open(&disk, "s").err();
            let Some(refused) = disk.repair() else { return assert!(error.is_none() && changes > 10) };
            match error {
                // The last step is the sync of the rename.
                Some(_) if !is_tree_file(&disk, Path::new("s")) && refused == Access::Sync => {}
                Some(StoreError::NoSpaceToConvert { .. }) => {
                    assert_untouched(&disk, fixture.replica.tree().unwrap())
                }
                None | Some(StoreError::Failed(_)) => assert_ne!(refused, Access::RunWrite, "{error:?}"),
                Some(error) => panic!("{error:?}"),
            }
            resume(&fixture, &disk).await;
        }
    });
}

/// The runs would have valid checksums, so corruption must not be copied into them.
#[test]
fn damaged_tree_is_reported_and_kept() {
    simulate(small_layout(), async {
        for name in ["plain", "inherited_rows"] {
            let fixture = Fixture::load(name);
            let tree = fixture.replica.tree().unwrap();
            let path = Path::new("s").join(FILE_NAME);
            let is_refused = |disk: &RamDisk| {
                let before = read_file(disk, Path::new("s"));
                let Err(error) = try_open(disk, "s") else { return false };
                assert!(matches!(error, StoreError::Damaged { .. }), "{error:?}");
                assert_eq!(disk.list(Path::new("s")).unwrap(), [FILE_NAME]);
                // A file that is not recognized as a B-tree is opened for writing, which redb notes in its first page.
                assert!(read_file(disk, Path::new("s")).get(PAGE_BYTES..) == before.get(PAGE_BYTES..));
                assert!(
                    matches!(try_open(disk, "s"), Err(StoreError::Damaged { .. })),
                    "the damage stays visible"
                );
                true
            };
            let mut refused = 0;
            for (page, bytes) in tree.chunks(PAGE_BYTES).enumerate() {
                // The rest of a page has one of these two fillers.
                let used = Vec::from_iter((0..bytes.len()).filter(|at| ![0, 0xff].contains(&bytes[*at])));
                let Some(at) = used.get(used.len() / 2) else { continue };
                println!("byte {at} of page {page}");
                let disk = fixture.disk();
                disk.flip(&path, (page * PAGE_BYTES + at) as u64);
                match is_refused(&disk) {
                    true => refused += 1,
                    false => drop(resume(&fixture, &disk).await), // the page is free
                }
            }
            assert!(refused > 5, "{refused}");
            for bytes in [0, 100, 3 * PAGE_BYTES as u64] {
                let disk = fixture.disk();
                disk.open(&path, false).unwrap().set_len(bytes).unwrap();
                assert!(is_refused(&disk), "truncated to {bytes} bytes");
            }
        }
    });
}

#[test]
fn tree_of_another_shard_is_not_converted() {
    let fixture = Fixture::load("plain");
    let disk = fixture.disk();
    let opened =
        Store::create_or_open(encrypted::mount(&disk), Path::new("s"), CHILD, Exec::Threads, options());
    assert!(matches!(opened, Err(StoreError::Damaged { .. })), "{:?}", opened.err());
    assert_untouched(&disk, fixture.replica.tree().unwrap());
}

#[test]
fn inspection_counts_inherited_rows_and_changes_nothing() {
    let fixture = Fixture::load("inherited_rows");
    let disk = fixture.disk();
    let (state, keys) = inspect(&encrypted::mount(&disk), &Path::new("s").join(FILE_NAME), SHARD).unwrap();
    assert_eq!((state.applied, keys), (fixture.replica.stored.as_ref().map(|stored| stored.applied), 28));
    assert_untouched(&disk, fixture.replica.tree().unwrap());
}

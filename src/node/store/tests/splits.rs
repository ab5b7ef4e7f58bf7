//! Shard splits: the child's contents are the same regardless of when the parent flushes, sweeps or prepares
//! a copy.

use std::time::Duration;

use super::*;
use crate::split_backlog::SplitBacklog;
use crate::split_copy::CopyPriority;
use nodenomad_machine::disk::Disk;

const CHILD: ShardId = ShardId(8);

fn split(log: &mut Log, at: &str) {
    let at = Key::from_name(at.as_bytes()).unwrap().to_bytes();
    let membership = wire::Membership {
        log_id: Some(wire::LogId::default()),
        configs: vec![wire::VoterSet { replicas: vec![11] }],
        members: vec![wire::Member { replica: 11, node: 1 }],
    };
    let split = wire::Split { epoch: 1, at, child: CHILD.0, membership: Some(membership), leader: 11 };
    log.entry(wire::entry::Kind::Split(split));
}

fn finalize_split(log: &mut Log) {
    log.entry(wire::entry::Kind::Settled(wire::SplitComplete { child: CHILD.0 }));
}

fn put_numbered(log: &mut Log, from: usize, to: usize) {
    for n in from..to {
        log.write(vec![put(format!("k{n:03}"), &format!("{n}"), 0)]);
    }
}

/// A store with a hundred keys in its file and none in memory.
async fn flushed_parent() -> (RamDisk, Log, Store) {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 100);
    let parent = open(&disk, "parent");
    log.replay(&parent);
    flush(&parent).await.unwrap();
    (disk, log, parent)
}

async fn child(disk: &RamDisk, parent: &Store, dir: &str) -> Store {
    let dir = Path::new(dir);
    let (child_store, unwritten) = create_child(disk, parent, CHILD, dir).await;
    let expected = child_store.digest().await.unwrap();
    child_store.finish_child_file(unwritten).await.unwrap();
    assert_eq!(child_store.digest().await.unwrap(), expected);
    child_store.close().await;
    let opened = Store::create_or_open(Arc::new(disk.clone()), dir, CHILD, Exec::Threads, options()).unwrap();
    assert_eq!(
        opened.digest().await.unwrap(),
        expected,
        "the file holds the rows that the child had in memory"
    );
    opened
}

/// The key range that a split at `at` gives to the child.
fn upper(store: &Store, at: &str) -> KeyRange {
    let own = store.state(|state| state.range.clone()).unwrap();
    KeyRange::new(Key::from_name(at.as_bytes()).unwrap(), own.end)
}

fn names(store: &Store) -> Vec<String> {
    let bounds =
        ScanOptions { at: None, live_at: Timestamp::ZERO, limit: 10_000, max_bytes: 1 << 20, reverse: false };
    let rows = store.range(&KeyRange::user(), &bounds).unwrap().rows;
    rows.into_iter().map(|(key, _)| String::from_utf8(key.name().to_vec()).unwrap()).collect()
}

#[tokio::test]
async fn children_created_early_or_late_have_the_same_contents() {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 100);
    put_numbered(&mut log, 40, 70); // overwrite keys to create history
    let (early, late) = (open(&disk, "early"), open(&disk, "late"));
    log.replay_until(&late, 60);
    flush(&late).await.unwrap();
    split(&mut log, "k050");
    log.replay(&early);
    let one = child(&disk, &early, "one").await;
    put_numbered(&mut log, 0, 50);
    log.watermark(log.stamp);
    log.replay(&late);
    flush(&late).await.unwrap();
    while late.sweep().await.unwrap() {}
    let other = child(&disk, &late, "other").await;
    assert_eq!(one.digest().await.unwrap(), other.digest().await.unwrap());
    assert_eq!(one.applied().0, Some(wire::LogId::default()));
    assert_eq!(names(&one), (50..100).map(|n| format!("k{n:03}")).collect::<Vec<_>>());
    assert_eq!(names(&late), (0..50).map(|n| format!("k{n:03}")).collect::<Vec<_>>());
    assert_eq!(late.digest().await.unwrap(), log.digest().await);
}

#[tokio::test]
async fn parent_trims_the_childs_rows_after_the_split_is_finalized() {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 100);
    let parent = open(&disk, "parent");
    split(&mut log, "k030");
    log.replay(&parent);
    flush(&parent).await.unwrap();
    assert_eq!(parent.split_key().await.unwrap().unwrap().name(), b"k016");
    while parent.sweep().await.unwrap() {}
    assert_eq!(parent.stats().keys, 100, "the rows stay while the child may be rebuilt from them");
    let child_store = child(&disk, &parent, "child").await;
    finalize_split(&mut log);
    log.replay(&parent);
    flush(&parent).await.unwrap();
    for (half, keys) in [(&parent, 30), (&child_store, 70)] {
        let before = half.digest().await.unwrap();
        assert_eq!(half.can_trim(), keys == 30, "the child has only its own rows");
        while half.can_trim() {
            half.sweep().await.unwrap();
        }
        assert_eq!(half.stats().keys, keys);
        assert_eq!(half.digest().await.unwrap(), before);
    }
}

/// A child built from a split copy plus later writes equals a child built entirely after the split.
#[tokio::test]
async fn child_from_a_split_copy_matches_one_built_after_the_split() {
    for (advances_watermark, flushes) in [(false, 0), (true, 0), (false, 1), (true, 2)] {
        let disk = RamDisk::default();
        let mut log = Log::new();
        put_numbered(&mut log, 0, 400);
        let (parent, late) = (open(&disk, "parent"), open(&disk, "late"));
        log.replay(&parent);
        flush(&parent).await.unwrap();
        // Write more rows than may be left for the split itself. Some overwrite rows in the file.
        put_numbered(&mut log, 100, 700);
        put_numbered(&mut log, 300, 500);
        log.replay(&parent);
        parent.prepare_split(&upper(&parent, "k350")).await.unwrap();
        assert!(parent.shared.catch_up.has_copy());
        put_numbered(&mut log, 450, 710);
        if flushes > 0 {
            log.replay(&parent);
            flush(&parent).await.unwrap();
            assert!(parent.shared.catch_up.has_copy(), "the flush also writes to the copy");
        }
        if flushes != 1 {
            // A second request catches the copy up.
            put_numbered(&mut log, 455, 715);
            log.replay(&parent);
            parent.prepare_split(&upper(&parent, "k350")).await.unwrap();
            assert!(parent.is_split_copy_caught_up(&upper(&parent, "k350")));
        }
        put_numbered(&mut log, 440, 720);
        if advances_watermark {
            log.watermark(log.stamp);
        }
        put_numbered(&mut log, 460, 480);
        split(&mut log, "k350");
        log.replay(&parent);
        log.replay(&late);
        if flushes > 1 {
            flush(&parent).await.unwrap();
        }
        let dir = Path::new("early child");
        let one = create_finished_child(&disk, &parent, CHILD, dir).await;
        let other = child(&disk, &late, "late child").await;
        assert_eq!(one.digest().await.unwrap(), other.digest().await.unwrap());
        assert_eq!(names(&one).len(), 720 - 350);
        assert!(!parent.shared.catch_up.has_copy());
        // Reopening the child gives the same contents.
        one.close().await;
        let again =
            Store::create_or_open(Arc::new(disk.clone()), dir, CHILD, Exec::Threads, options()).unwrap();
        assert_eq!(again.digest().await.unwrap(), other.digest().await.unwrap());
    }
}

/// Prefetched rows are neither duplicated nor lost, and are discarded once a flush writes to the copy.
#[tokio::test]
async fn prefetched_rows_reach_the_child_exactly_once() {
    for case in 0..8 {
        let [prefetches, flushes, reopens] = [1, 2, 4].map(|bit| case & bit != 0);
        let (disk, mut log, parent) = flushed_parent().await;
        let (late, range) = (open(&disk, "late"), upper(&parent, "k050"));
        put_numbered(&mut log, 20, 80);
        log.replay(&parent);
        parent.prepare_split(&range).await.unwrap();
        put_numbered(&mut log, 40, 80);
        log.replay(&parent);
        if prefetches {
            parent.prefetch_split_rows(&range).await;
        }
        let prefetched_rows = async || {
            let writer = parent.shared.writer.lock().await;
            writer.split_copy.as_ref().unwrap().prefetched.as_ref().map(|ahead| ahead.table.rows())
        };
        assert_eq!(prefetched_rows().await, prefetches.then_some(80 - 50));
        put_numbered(&mut log, 70, 90);
        log.replay(&parent);
        if flushes {
            flush(&parent).await.unwrap();
            assert_eq!(prefetched_rows().await, None);
        }
        put_numbered(&mut log, 60, 75);
        split(&mut log, "k050");
        log.replay(&parent);
        log.replay(&late);
        let (dir, other) = (Path::new("early child"), child(&disk, &late, "late child").await);
        let mut one = create_finished_child(&disk, &parent, CHILD, dir).await;
        let digest = other.digest().await.unwrap();
        assert_eq!(one.digest().await.unwrap(), digest);
        if reopens {
            one.close().await;
            one = Store::create_or_open(Arc::new(disk), dir, CHILD, Exec::Threads, options()).unwrap();
            assert_eq!(one.digest().await.unwrap(), digest);
        }
        flush(&one).await.unwrap();
        assert_eq!(one.digest().await.unwrap(), digest);
    }
}

/// Overwritten keys must not count as new keys, or a new child would be split again needlessly.
#[tokio::test]
async fn child_estimates_its_key_count_correctly() {
    let (disk, mut log, parent) = flushed_parent().await;
    put_numbered(&mut log, 40, 100);
    log.replay(&parent);
    parent.prepare_split(&upper(&parent, "k050")).await.unwrap();
    put_numbered(&mut log, 50, 100);
    split(&mut log, "k050");
    log.replay(&parent);
    let child_store = child(&disk, &parent, "child").await;
    assert_eq!((child_store.stats().memtable_rows, child_store.stats().keys), (50, 50));
}

/// Creating the child's file does not have to scan all memtables.
#[tokio::test]
async fn rows_missing_from_a_split_copy_are_tracked() {
    let (_, mut log, parent) = flushed_parent().await;
    let range = upper(&parent, "k050");
    put_numbered(&mut log, 20, 80);
    log.replay(&parent);
    parent.prepare_split(&range).await.unwrap();
    put_numbered(&mut log, 40, 70);
    put_numbered(&mut log, 65, 75);
    log.replay(&parent);
    let since = parent.shared.writer.lock().await.split_copy.as_ref().unwrap().since;
    assert!(parent.shared.view.read().memory.active.written_since(since).is_some());
    let stamps = (since, Timestamp::MAX);
    let known = parent.shared.newer(stamps, &range, CopyPriority::Background);
    let all = parent.shared.newer_by_scan(stamps, &range, CopyPriority::Background);
    assert_eq!((known.rows(), known.bytes()), (75 - 50, all.bytes()));
    assert_eq!(known.to_rows(since, &range), all.to_rows(since, &range));

    // A digest freezes the memtable during collection, which invalidates the row ids.
    let row_ids = parent.shared.view.read().memory.active.written_since(since).unwrap();
    parent.digest().await.unwrap();
    put_numbered(&mut log, 74, 90);
    log.replay(&parent);
    assert!(parent.shared.newer_in_rows(&row_ids, stamps, &range, CopyPriority::Background).is_none());
    let known = parent.shared.newer(stamps, &range, CopyPriority::Background);
    assert_eq!(known.rows(), 90 - 50);
}

/// Rows flushed while a split copy is being built reach the copy too.
#[tokio::test]
async fn split_copy_includes_concurrent_flushes() {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 900);
    let (parent, late) = (open(&disk, "parent"), open(&disk, "late"));
    log.replay(&parent);
    flush(&parent).await.unwrap();
    let preparing = tokio::spawn({
        let parent = parent.clone();
        async move { parent.prepare_split(&upper(&parent, "k350")).await }
    });
    while !preparing.is_finished() {
        put_numbered(&mut log, 300, 600);
        log.replay(&parent);
        flush(&parent).await.unwrap();
        tokio::task::yield_now().await;
    }
    preparing.await.unwrap().unwrap();
    assert!(parent.shared.catch_up.has_copy());
    split(&mut log, "k350");
    log.replay(&parent);
    log.replay(&late);
    let dir = Path::new("child");
    let one = create_finished_child(&disk, &parent, CHILD, dir).await;
    let other = child(&disk, &late, "late child").await;
    assert_eq!(one.digest().await.unwrap(), other.digest().await.unwrap());
}

/// Copies are written frequently. Without waiting, one of three could be busy at every check, and the shard
/// would never split.
#[tokio::test(start_paused = true)]
async fn readiness_check_waits_for_a_copy_that_is_catching_up() {
    let (_, _, parent) = flushed_parent().await;
    let upper = upper(&parent, "k050");
    let begin = tokio::time::Instant::now();
    assert!(!parent.await_split_readiness(&upper).await);
    assert!(begin.elapsed().is_zero(), "the check does not wait for a copy that does not exist yet");
    parent.prepare_split(&upper).await.unwrap();
    assert!(parent.await_split_readiness(&upper).await);

    let writer = parent.shared.writer.clone().lock_owned().await;
    let done = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(writer);
    };
    let (is_ready, ()) = tokio::join!(parent.await_split_readiness(&upper), done);
    assert!(is_ready);
    let _writer = parent.shared.writer.clone().lock_owned().await;
    assert!(!parent.await_split_readiness(&upper).await, "the wait has a timeout");
}

/// A copy is not caught up while its inherited rows are merged into the main tables, and the copies of all
/// replicas must be caught up at the same moment.
#[tokio::test]
async fn inherited_rows_may_use_half_the_budget_before_they_are_merged() {
    let (_, mut log, parent) = flushed_parent().await;
    parent.prepare_split(&upper(&parent, "k050")).await.unwrap();
    let mut inherited_max_bytes = 0;
    for from in (100..900).step_by(20) {
        put_numbered(&mut log, from, from + 20);
        log.replay(&parent);
        flush(&parent).await.unwrap();
        let writer = parent.shared.writer.lock().await;
        let inherited_bytes = writer.split_copy.as_ref().unwrap().copy.inherited.bytes();
        inherited_max_bytes = inherited_max_bytes.max(inherited_bytes);
    }
    let half = BUDGET_BYTES / 2;
    assert!((half * 3 / 4..=half).contains(&inherited_max_bytes), "{inherited_max_bytes}");
}

/// A replica that installs a snapshot while it builds a split copy starts over, because the copy would miss
/// the snapshot's rows.
#[tokio::test]
async fn installing_a_snapshot_invalidates_the_split_copy() {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 400);
    let (ahead, behind) = (open(&disk, "ahead"), open(&disk, "behind"));
    log.replay(&behind);
    flush(&behind).await.unwrap();
    put_numbered(&mut log, 400, 700);
    log.replay(&ahead);
    flush(&ahead).await.unwrap();
    let path = Path::new("behind/in.received");
    let sent = ahead.copy_file(path).await.unwrap();
    let range = upper(&behind, "k350");
    // Simulate `prepare_split` with an installation in the middle of it.
    behind.shared.writer.clone().lock_owned().await.backlog =
        Some(SplitBacklog::new(&range, Timestamp::ZERO));
    behind.install(path, &sent.state.applied.unwrap()).await.unwrap();
    assert!(
        behind.shared.writer.lock().await.backlog.is_none(),
        "the task that builds the copy detects the installation"
    );
    behind.prepare_split(&range).await.unwrap();
    split(&mut log, "k350");
    log.replay(&behind);
    let dir = Path::new("child");
    let child_store = create_finished_child(&disk, &behind, CHILD, dir).await;
    assert_eq!(names(&child_store).len(), 350);
}

/// Inherited rows are in memory after opening, in the main tables after a flush, and in every copy of the
/// file.
#[tokio::test]
async fn inherited_rows_survive_copying_reopening_and_flushing() {
    let (disk, mut log, parent) = flushed_parent().await;
    parent.prepare_split(&upper(&parent, "k050")).await.unwrap();
    put_numbered(&mut log, 60, 120);
    put_numbered(&mut log, 70, 80);
    split(&mut log, "k050");
    log.replay(&parent);
    let child_store = child(&disk, &parent, "child").await;
    assert!(child_store.stats().memtable_rows > 0, "the inherited rows are loaded into memory");
    let (whole, keys) = (child_store.digest().await.unwrap(), names(&child_store));
    assert_eq!(keys, (50..120).map(|n| format!("k{n:03}")).collect::<Vec<_>>());

    let copy = Path::new("child/sent.copy");
    child_store.copy_file(copy).await.unwrap();
    let other =
        Store::create_or_open(Arc::new(disk.clone()), Path::new("other"), CHILD, Exec::Threads, options());
    let other = other.unwrap();
    other.install(copy, &wire::LogId::default()).await.unwrap();
    assert_eq!(other.digest().await.unwrap(), whole);
    child_store.close().await;
    let (_, counted) = inspect(&disk, Path::new("child/shard.redb"), CHILD).unwrap();
    assert_eq!(counted, keys.len() as u64);

    let child_store =
        Store::create_or_open(Arc::new(disk.clone()), Path::new("child"), CHILD, Exec::Threads, options());
    let child_store = child_store.unwrap();
    assert_eq!(child_store.digest().await.unwrap(), whole);
    // The child can be split again immediately.
    child_store.prepare_split(&upper(&child_store, "k080")).await.unwrap();
    // The child has applied no entries, but must still be able to flush, because other stores may wait for
    // its memory.
    flush(&child_store).await.unwrap();
    assert_eq!((child_store.stats().memtable_rows, names(&child_store)), (0, keys));
    assert_eq!(child_store.digest().await.unwrap(), whole);
    child_store.close().await;
    inspect(&disk, Path::new("child/shard.redb"), CHILD).unwrap();
}

/// Clients do not wait for the child's file. Until the file is complete, it has a temporary name and nothing
/// is flushed. After an interruption it is rebuilt from the parent's rows, and the log supplies the later
/// writes.
#[tokio::test]
async fn child_serves_requests_before_its_file_is_complete() {
    let (disk, mut log, parent) = flushed_parent().await;
    parent.prepare_split(&upper(&parent, "k050")).await.unwrap();
    put_numbered(&mut log, 60, 120);
    split(&mut log, "k050");
    log.replay(&parent);
    let (dir, name) = (Path::new("child"), Path::new("child/shard.redb"));
    let (first, unwritten) = create_child(&disk, &parent, CHILD, dir).await;
    let finishing = first.finish_child_file(unwritten);
    let mut since = Log { entries: Vec::new(), stamp: log.stamp };
    since.push(CommittedPayload::Blank); // stands in for the child's first entry
    put_numbered(&mut since, 70, 130);
    since.replay(&first);
    let whole = first.digest().await.unwrap();
    assert_eq!(names(&first).len(), 130 - 50);
    assert!(!first.is_file_complete() && !disk.exists(name).unwrap());
    let flushing = tokio::spawn({
        let first = first.clone();
        async move { flush(&first).await }
    });
    tokio::task::yield_now().await;
    assert!(!flushing.is_finished());
    flushing.abort();
    drop(finishing); // simulate a crash

    let again = create_finished_child(&disk, &parent, CHILD, dir).await;
    assert!(again.is_file_complete() && disk.exists(name).unwrap());
    since.replay(&again);
    assert_eq!(again.digest().await.unwrap(), whole);
    flush(&again).await.unwrap();
    assert_eq!(again.digest().await.unwrap(), whole);
}

/// The disk space and memory of a split copy are released once the split is no longer requested.
#[tokio::test(start_paused = true)]
async fn abandoned_split_copy_is_removed_without_a_flush() {
    let (disk, _, parent) = flushed_parent().await;
    parent.request_split(CHILD);
    parent.prepare_split(&upper(&parent, "k050")).await.unwrap();
    let copy = Path::new("parent").join(format!("split{COPY_SUFFIX}"));
    parent.sweep().await.unwrap();
    assert!(disk.exists(&copy).unwrap(), "the copy may still be needed");
    tokio::time::advance(Duration::from_secs(61)).await;
    parent.sweep().await.unwrap();
    assert!(!disk.exists(&copy).unwrap());
}

/// A transaction's writes get their timestamp when it commits on another shard, so they can arrive after many
/// writes with higher timestamps.
#[tokio::test]
async fn split_copy_includes_late_transaction_writes() {
    let identity = wire::Identity { client: 9, sequence: 1, first_seen: 1 << 20, lowest_awaited: 1 };
    let step = |log: &mut Log, kind| {
        log.stamp = log.stamp.plus(1);
        let steps = vec![wire::Step { identity: Some(identity), kind: Some(kind) }];
        log.entry(wire::entry::Kind::Batch(wire::Batch { stamp: log.stamp.0, steps, ..Default::default() }));
    };
    for case in 0..8 {
        let [flushes_before, flushes_after, prepares_again] = [1, 2, 4].map(|bit| case & bit != 0);
        let (disk, mut log, parent) = flushed_parent().await;
        let (late, range) = (open(&disk, "late"), upper(&parent, "k050"));
        let then = vec![put("k070", "late", 0), put("k0705", "new", 0), delete("k071")];
        let part = Some(wire::Transaction { then, ..Default::default() });
        step(&mut log, wire::step::Kind::Prepare(wire::Prepare { part, home: key("z").to_bytes() }));
        log.stamp = log.stamp.plus(1);
        let committed_at = log.stamp.0;
        put_numbered(&mut log, 40, 70);
        log.replay(&parent);
        parent.prepare_split(&range).await.unwrap();
        put_numbered(&mut log, 60, 70);
        log.replay(&parent);
        if flushes_before {
            flush(&parent).await.unwrap();
        }
        step(&mut log, wire::step::Kind::Resolve(wire::Resolve { committed_at }));
        put_numbered(&mut log, 72, 80);
        log.replay(&parent);
        if flushes_after {
            flush(&parent).await.unwrap();
        }
        if prepares_again {
            parent.prepare_split(&range).await.unwrap();
        }
        split(&mut log, "k050");
        log.replay(&parent);
        log.replay(&late);
        let one = create_finished_child(&disk, &parent, CHILD, Path::new("early child")).await;
        let other = child(&disk, &late, "late child").await;
        assert_eq!(one.digest().await.unwrap(), other.digest().await.unwrap(), "case {case}");
        let found = ["k070", "k0705", "k071"].map(|name| value(&one, name));
        assert_eq!(found, [Some("late".into()), Some("new".into()), None], "case {case}");
    }
}

#[tokio::test]
async fn compaction_drops_the_childs_rows_only_after_the_split_is_finalized() {
    let (disk, mut log, parent) = flushed_parent().await;
    split(&mut log, "k050");
    log.replay(&parent);
    compact(&parent).await.unwrap();
    assert_eq!(names(&child(&disk, &parent, "child").await).len(), 50);
    finalize_split(&mut log);
    log.replay(&parent);
    compact(&parent).await.unwrap();
    assert_eq!((parent.has_foreign_rows(), parent.stats().file_rows), (false, 50));
    assert_eq!(parent.digest().await.unwrap(), log.digest().await);
}

//! Flushes, back-pressure, garbage collection, membership.

use super::*;

fn fill(log: &mut Log, rows: usize) {
    for n in 0..rows {
        log.write(vec![put(format!("k{n:05}"), &"v".repeat(200), 0)]);
    }
}

#[tokio::test]
async fn flush_excludes_entries_applied_during_the_log_sync() {
    // The applied index must match the data. Otherwise recovery would apply entries twice or skip them.
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    let mut log = Log::new();
    log.write(vec![increment("n")]);
    log.replay(&store);
    let frozen_at = log.entries.last().unwrap().log_id;
    log.write(vec![increment("n")]);
    let (later, during) = (log.clone(), store.clone());
    let barrier = move || async move {
        later.replay(&during);
        assert_eq!(value(&during, "n").as_deref(), Some(&b"2"[..]));
        Ok::<(), std::io::Error>(())
    };
    let durable = store.flush(barrier).await.unwrap();
    assert_eq!(durable.applied, Some(frozen_at));
    assert_eq!(value(&store, "n").as_deref(), Some(&b"2"[..]));
    store.close().await;
    let store = open(&disk, "s");
    assert_eq!(store.durable_state(), durable);
    assert_eq!(value(&store, "n").as_deref(), Some(&b"1"[..]));
}

#[tokio::test]
async fn failed_log_sync_writes_nothing_and_the_next_flush_writes_everything() {
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    let mut log = Log::new();
    log.write(vec![put("a", "1", 0), put("b", "1", 0)]);
    log.replay(&store);
    let before = store.durable_state();
    let failed = store.flush(|| async { Err(std::io::Error::other("no")) }).await;
    assert!(matches!(failed, Err(StoreError::Log(_))));
    assert_eq!(store.durable_state(), before);
    // Cancel a flush by dropping its future.
    assert!(poll_once(store.flush(std::future::pending::<Result<(), std::io::Error>>)).is_none());
    log.write(vec![put("a", "2", 0), put("c", "2", 0)]);
    log.replay(&store);
    assert_eq!(value(&store, "b").as_deref(), Some(&b"1"[..]));
    let early = store.get(&key("a"), Some(log.stamp.previous())).unwrap().unwrap();
    assert_eq!(early.value.as_deref(), Some(&b"1"[..]));
    let durable = flush(&store).await.unwrap();
    assert_eq!((durable.applied, store.memtable_rows(), store.memtable_bytes()), (store.applied().0, 0, 0));
    store.close().await;
    let store = open(&disk, "s");
    assert_eq!(store.digest().await.unwrap(), log.digest().await);
    assert_eq!(store.flushed_rows(), 3);
}

#[tokio::test]
async fn empty_flush_does_not_sync_the_log() {
    let store = open(&RamDisk::default(), "s");
    let log = Log::new();
    log.replay(&store);
    let durable = flush(&store).await.unwrap();
    let again = store.flush(|| async { Err::<(), _>(std::io::Error::other("not to be called")) }).await;
    assert_eq!(again.unwrap(), durable);
}

#[tokio::test]
async fn waiting_for_memory_ends_after_a_flush_or_close() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    fill(&mut log, 50);
    log.replay(&store);
    assert!(poll_once(store.wait_for_memory()).is_some() && !store.budget().is_flush_due());
    fill(&mut log, HARD_LIMIT_BYTES / 200);
    log.replay(&store);
    assert!(store.budget().is_flush_due() && store.memtable_bytes() > HARD_LIMIT_BYTES);
    let mut waiting = std::pin::pin!(store.wait_for_memory());
    assert!(poll_once(waiting.as_mut()).is_none());
    let (flushed, ()) = tokio::join!(flush(&store), waiting);
    flushed.unwrap();
    assert_eq!(store.memtable_bytes(), 0);
    fill(&mut log, HARD_LIMIT_BYTES / 200);
    log.replay(&store);
    let mut waiting = std::pin::pin!(store.wait_for_memory());
    assert!(poll_once(waiting.as_mut()).is_none());
    tokio::join!(store.close(), waiting);
}

#[tokio::test]
async fn stores_share_one_budget() {
    let shared = options();
    let open = |shard: ShardId| {
        let disk = Arc::new(RamDisk::default());
        Store::create_or_open(disk, Path::new("s"), shard, Exec::Threads, shared.clone()).unwrap()
    };
    let (full, empty, meta) = (open(SHARD), open(ShardId(8)), open(ShardId::META));
    let mut log = Log::new();
    fill(&mut log, HARD_LIMIT_BYTES / 200);
    log.replay(&full);
    assert_eq!((shared.memory.used_bytes(), empty.memtable_bytes()), (full.memtable_bytes() as u64, 0));
    let mut waiting = std::pin::pin!(empty.wait_for_memory());
    assert!(poll_once(waiting.as_mut()).is_none());
    assert!(poll_once(meta.wait_for_memory()).is_some(), "the meta shard never waits");
    drop(full);
    waiting.await;
    assert_eq!(shared.memory.used_bytes(), 0);
}

#[tokio::test]
async fn garbage_collection_uses_the_watermark_in_the_file() {
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    let mut log = Log::new();
    let first = log.stamp.plus(1);
    for n in 0..4 {
        log.write(vec![put("a", &n.to_string(), 0), put("b", &n.to_string(), 0)]);
        log.replay(&store);
        flush(&store).await.unwrap();
    }
    log.write(vec![delete("b")]);
    log.replay(&store);
    flush(&store).await.unwrap();
    let counts = || {
        let stats = store.stats();
        (stats.history_rows, stats.file_rows, stats.keys)
    };
    assert_eq!(counts(), (7, 2, 1));
    log.watermark(log.stamp);
    log.replay(&store);
    engines::compact_fully(&store).await.unwrap();
    assert_eq!(counts(), (7, 2, 1), "an unflushed watermark has no effect");
    let oldest = open(&disk.cut_power(1), "s").get(&key("b"), Some(first)).unwrap();
    assert_eq!(oldest.unwrap().value.unwrap(), "0");
    flush(&store).await.unwrap();
    engines::compact_fully(&store).await.unwrap();
    assert_eq!(counts(), (0, 1, 1));
    log.write(vec![put("b", "new", 0)]);
    log.replay(&store);
    assert_eq!(store.digest().await.unwrap(), log.digest().await);
}

#[test]
fn memtable_prunes_versions_below_the_watermark() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    for n in 0..2_000u64 {
        let back = Timestamp(log.stamp.0 - 5);
        log.batch(
            vec![vec![put("hot", &"v".repeat(100), 0)]],
            if n % 10 == 0 { back } else { Timestamp::ZERO },
        );
    }
    log.replay(&store);
    assert_eq!(store.memtable_rows(), 1);
    assert!(store.memtable_bytes() < 300 * 256 + 20_000, "{}", store.memtable_bytes());
}

#[tokio::test]
async fn epoch_increases_only_when_a_membership_change_completes() {
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    let mut log = Log::new();
    log.replay(&store);
    let epoch = |store: &Store| store.state(|state| state.epoch);
    assert_eq!(epoch(&store), 1);
    log.members(&[3, 2, 1]);
    log.replay(&store);
    assert_eq!(epoch(&store), 1, "the same members");
    let mut joint = store.applied().1;
    joint.configs.push(wire::VoterSet { replicas: vec![2, 3, 4] });
    log.push(CommittedPayload::Membership(joint.clone()));
    log.replay(&store);
    assert_eq!((epoch(&store), store.applied().1), (1, joint.clone()));
    flush(&store).await.unwrap();
    store.close().await;
    let store = open(&disk, "s");
    assert_eq!(store.applied().1, joint);
    log.members(&[1, 2, 3]);
    log.replay(&store);
    assert_eq!(epoch(&store), 1, "back to the members before");
    log.members(&[2, 3, 4]);
    log.replay(&store);
    assert_eq!(epoch(&store), 2);
}

#[test]
fn an_entry_that_cannot_be_applied_stops_the_store() {
    // If one replica skipped an entry that another applied, they would diverge permanently.
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    log.push(CommittedPayload::Normal(Bytes::from_static(b"\xff\xff")));
    assert!(matches!(store.apply(log.entries), Err(StoreError::Apply(_))));
    assert!(matches!(store.apply(Vec::new()), Err(StoreError::Failed(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_and_their_log_id_become_visible_atomically() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    let first = log.entries.len() as u64;
    for n in 0..3_000 {
        log.write(vec![put("a", &n.to_string(), 0), put("z", &n.to_string(), 0)]);
    }
    let (applier, entries) = (store.clone(), log.entries.clone());
    let applying = Exec::Threads.spawn(async move {
        for entries in entries.chunks(700) {
            applier.apply(entries.to_vec()).unwrap();
        }
    });
    loop {
        let finished = applying.is_finished();
        let before = store.applied().0.map_or(0, |id| id.index);
        let rows = store.range(&KeyRange::user(), &all(None, Timestamp::ZERO)).unwrap().rows;
        let after = store.applied().0.map_or(0, |id| id.index);
        if let [a, z] = &rows[..] {
            assert_eq!(a.1, z.1);
            let n: u64 = std::str::from_utf8(a.1.value.as_ref().unwrap()).unwrap().parse().unwrap();
            assert!((before..=after).contains(&(n + first)));
        } else {
            assert!(!finished && rows.is_empty() && before < first, "{rows:?}");
        }
        if finished {
            break;
        }
    }
    applying.await.unwrap();
}

#[test]
fn flush_without_descriptors_closes_the_cached_ones() {
    engines::simulate(engines::single_stack_layout(), async {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        let mut log = Log::new();
        engines::put_rows(&mut log, 0..40, "1");
        log.flush_into(&store).await;
        assert_eq!(names(&store).len(), 40);
        let open_files = || store.shared.options.runs.cache.usage().descriptors;
        assert_eq!(open_files(), 1);
        engines::put_rows(&mut log, 40..80, "1");
        log.replay(&store);
        disk.fail_once_after(0, libc::EMFILE);
        assert!(matches!(flush(&store).await, Err(StoreError::Postponed(_))));
        assert_eq!(open_files(), 0);
        flush(&store).await.unwrap();
    });
}

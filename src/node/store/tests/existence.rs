//! The existence checks of transactions, which the cache of permanent keys serves.

use super::*;

/// The identity of a transaction that starts at the log's next timestamp.
fn next_identity(log: &Log, client: u64) -> wire::Identity {
    let sequence = log.stamp.plus(1).0;
    wire::Identity { client, sequence, first_seen: log.stamp.0, lowest_awaited: sequence }
}

fn append_step(log: &mut Log, identity: wire::Identity, kind: wire::step::Kind) {
    log.stamp = log.stamp.plus(1);
    let steps = vec![wire::Step { identity: Some(identity), kind: Some(kind) }];
    log.entry(wire::entry::Kind::Batch(wire::Batch { stamp: log.stamp.0, steps, ..Default::default() }));
}

/// Appends a transaction that only requires a key to exist, applies all new entries together, and returns whether the
/// transaction committed.
fn passes_check(log: &mut Log, store: &Store, name: &str) -> bool {
    let home = key(name).to_bytes();
    let what = Some(wire::read_set_entry::What::Key(home.clone()));
    let relies_on = vec![wire::ReadSetEntry { what, there: true, ends_at_ms: 0 }];
    let part = Some(wire::Transaction { relies_on, ..Default::default() });
    let identity = next_identity(log, 9);
    append_step(log, identity, wire::step::Kind::Decide(wire::Decide { part, home, ..Default::default() }));

    let from = store.applied().0.map_or(0, |id| id.index as usize + 1);
    let outcomes = store.apply(log.entries[from..].to_vec()).unwrap();
    match &outcomes.last().unwrap()[0].kind {
        Some(wire::outcome::Kind::Applied(_)) => true,
        Some(wire::outcome::Kind::Conflict(_)) => false,
        other => panic!("the check of {name} ended with {other:?}"),
    }
}

fn is_cached(store: &Store, name: &str) -> bool {
    store.shared.permanent_keys.contains(key(name).as_bytes())
}

#[tokio::test]
async fn existence_checks_follow_deletes_and_expiry() {
    for flushes in [false, true] {
        let store = open(&RamDisk::default(), "store");
        let mut log = Log::new();
        assert!(!passes_check(&mut log, &store, "k"));
        // Each change, whether the key then exists, and whether it still exists 100 ms later.
        for (change, exists, stays) in [
            (put("k", "first", 0), true, true),
            (put("k", "second", 0), true, true),
            (delete("k"), false, false),
            (put("k", "third", 0), true, true),
            (put("k", "expiring", 50), true, false),
            (put("k", "fourth", 0), true, true),
        ] {
            log.write(vec![change.clone()]);
            if flushes {
                log.flush_into(&store).await;
            }
            assert_eq!(passes_check(&mut log, &store, "k"), exists, "after {change:?}");
            assert_eq!(is_cached(&store, "k"), stays, "after {change:?}");
            log.stamp = Timestamp::from_ms(log.stamp.ms() + 100);
            assert_eq!(passes_check(&mut log, &store, "k"), stays, "long after {change:?}");
        }
    }
}

#[tokio::test]
async fn existence_checks_follow_locks_and_their_resolution() {
    let store = open(&RamDisk::default(), "store");
    let mut log = Log::new();
    log.write(vec![put("k", "1", 0)]);
    for commits in [false, true] {
        assert!(passes_check(&mut log, &store, "k") && is_cached(&store, "k"));
        let identity = next_identity(&log, 8);
        let part = Some(wire::Transaction { then: vec![delete("k")], ..Default::default() });
        let prepare = wire::Prepare { part, home: key("primary").to_bytes() };
        append_step(&mut log, identity, wire::step::Kind::Prepare(prepare));
        assert!(!passes_check(&mut log, &store, "k"), "the key is locked for its deletion");

        let resolve = wire::Resolve { committed_at: if commits { log.stamp.0 } else { 0 } };
        append_step(&mut log, identity, wire::step::Kind::Resolve(resolve));
        assert_eq!(passes_check(&mut log, &store, "k"), !commits);
    }
}

#[tokio::test]
async fn splits_and_installed_files_empty_the_cache() {
    let disk = RamDisk::default();
    let source = open(&disk, "source");
    let target = open(&disk, "target");
    let mut log = Log::new();
    log.write(vec![put("a", "1", 0), put("z", "1", 0)]);
    assert!(passes_check(&mut log, &target, "a") && is_cached(&target, "a"));

    log.write(vec![delete("a")]);
    log.flush_into(&source).await;
    engines::send_snapshot(&source, &target).await.unwrap();
    assert!(!passes_check(&mut log, &target, "a"));

    // The child may delete the key and discard its tombstone before the two shards merge again.
    assert!(passes_check(&mut log, &target, "z") && is_cached(&target, "z"));
    log.split(&target, "m");
    assert!(!is_cached(&target, "z"));
}

//! File snapshots, the bounds of a scan page, and the counts that are derived from the memtables.

mod sizes;

use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;

use super::*;
use crate::lsm::snapshot::RunSnapshot;
use crate::memory::memtable::Memtable;
use crate::memory::memtable_stack::MemtableStack;
use crate::query::read::gather;

fn user_keys() -> KeyRange {
    KeyRange::new(Key::FIRST_USER, None)
}

fn version(stamp: Timestamp) -> Version {
    Version { stamp, expires_at: None, value: Some("v".into()), kind: RowKind::Value }
}

fn memtable(names: &[&str], stamp: Timestamp) -> Memtable {
    let mut table = Memtable::default();
    for name in names {
        table.write(&mut vec![(key(name), version(stamp))], Timestamp::ZERO);
    }
    table
}

/// Applies and flushes `log`, and returns the snapshot of the file.
async fn flushed(log: &Log, store: &Store) -> RunSnapshot {
    log.replay(store);
    flush(store).await.unwrap();
    store.shared.view.read().snapshot.clone()
}

/// Returns a name of constant length, so that numeric order is key order.
fn numbered(n: usize) -> String {
    format!("k{n:03}")
}

/// Writes and then deletes the first `count` numbered keys.
fn write_tombstones(log: &mut Log, count: usize) {
    log.write((0..count).map(|n| put(numbered(n), "v", 0)).collect());
    log.write((0..count).map(|n| delete(numbered(n))).collect());
}

fn first_keys(store: &Store, limit: usize, max_bytes: usize) -> Vec<Key> {
    store.first_rows(&user_keys(), limit, max_bytes).unwrap().into_iter().map(|row| row.0).collect()
}

#[tokio::test]
async fn first_rows_applies_its_limit_across_pages() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    log.write(["a", "x", "y", "z"].map(|name| put(name, "v", 0)).to_vec());
    write_tombstones(&mut log, 100);
    log.replay(&store);

    let page = store.range(&user_keys(), &ScanOptions::newest(3, usize::MAX)).unwrap();
    assert_eq!(page.rows.len(), 1, "the tombstones end the first page early");
    assert_eq!(first_keys(&store, 3, usize::MAX), [key("a"), key("x"), key("y")]);
}

#[tokio::test]
async fn first_rows_includes_a_row_that_exactly_fills_the_byte_limit() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    log.write(["a", "b", "c"].map(|name| put(name, "v", 0)).to_vec());
    log.replay(&store);

    let row_bytes = key("a").as_bytes().len() + "v".len();
    assert_eq!(first_keys(&store, 10, 2 * row_bytes), [key("a"), key("b")]);
    assert_eq!(first_keys(&store, 10, 2 * row_bytes - 1), [key("a")]);
}

#[tokio::test]
async fn page_with_a_high_limit_examines_that_many_memtable_keys() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    write_tombstones(&mut log, 110);
    log.replay(&store);

    let page = store.range(&user_keys(), &ScanOptions::newest(100, usize::MAX)).unwrap();
    assert_eq!(page, ScanPage { rows: Vec::new(), next: Some(key(numbered(100))) });
}

#[tokio::test]
async fn page_collects_only_the_memtable_rows_that_it_can_return() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    let before = log.write(vec![put("a", "v", 0)]);
    flushed(&log, &store).await;
    log.write((0..300).map(|n| put(numbered(n), "v", 0)).collect());
    log.replay(&store);

    let max_bytes = 100 * (key(numbered(0)).as_bytes().len() + "v".len());
    let (range, newest) = (KeyRange::new(key(numbered(0)), None), ScanOptions::newest(usize::MAX, max_bytes));
    let page = store.range(&range, &newest).unwrap();
    assert_eq!((page.rows.len(), page.next), (100, Some(key(numbered(100)))));
    assert_eq!(gather(&store.shared.view.read(), range.clone(), &newest).rows.len(), 101);
    let old = ScanOptions { at: Some(before), limit: 10, ..newest };
    assert_eq!(store.range(&range, &old).unwrap(), ScanPage::default(), "a newer memtable is skipped");
}

#[tokio::test]
async fn page_ends_once_the_skipped_bytes_exceed_their_bound() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    write_tombstones(&mut log, 10);
    log.replay(&store);

    // Two tombstones reach the bound, and the third exceeds it.
    let bound = 2 * key(numbered(0)).as_bytes().len();
    arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::ScanBytes, bound));
    let page = store.range(&user_keys(), &all(None, Timestamp::ZERO));
    disarm();
    assert_eq!(page.unwrap(), ScanPage { rows: Vec::new(), next: Some(key(numbered(3))) });
}

#[tokio::test]
async fn file_returns_the_newest_version_at_or_below_a_timestamp() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    let first = log.write(vec![put("a", "1", 0)]);
    let second = log.write(vec![put("a", "2", 0)]);
    let file = flushed(&log, &store).await;

    let stamp_at = |at| file.get_lazy(&key("a"), Some(at)).unwrap().map(|version| version.head().stamp);
    assert_eq!([first, second, second.plus(1)].map(stamp_at), [Some(first), Some(second), Some(second)]);
}

#[tokio::test]
async fn file_reports_the_first_key_in_a_range_that_changed_after_a_timestamp() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    let first = log.write(vec![put("a", "v", 0), put("c", "v", 0)]);
    let second = log.write(vec![put("b", "v", 0)]);
    let third = log.write(vec![delete("c")]);
    let file = flushed(&log, &store).await;

    let changed = |since| file.changed_since(&user_keys(), since).unwrap();
    assert_eq!(changed(Timestamp::ZERO), Some(key("a")));
    assert_eq!(changed(first), Some(key("b")), "a write at the timestamp itself does not count");
    assert_eq!(changed(second), Some(key("c")), "a deletion is a change");
    assert_eq!(changed(third), None);
    assert_eq!(file.changed_since(&KeyRange::of(&key("a")), first).unwrap(), None);
}

#[tokio::test]
async fn unflushed_writes_counts_the_versions_since_the_last_flush() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    log.write(vec![put("a", "1", 0), put("b", "1", 0)]);
    log.write(vec![put("a", "2", 0)]);
    log.replay(&store);
    assert_eq!(store.unflushed_writes(), 3);
    flush(&store).await.unwrap();
    assert_eq!(store.unflushed_writes(), 0);
}

#[test]
fn key_in_two_memtables_counts_once_in_the_live_bytes() {
    let mut stack = MemtableStack::default();
    stack.active = memtable(&["a", "b"], Timestamp(1));
    let bytes = stack.active.live_bytes();
    stack.freeze();
    stack.active = memtable(&["a"], Timestamp(2));
    assert_eq!(stack.live(None), (2, bytes));
}

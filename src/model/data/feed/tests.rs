use proptest::prelude::*;

use super::*;
use crate::data::key::KeyRange;

fn key(n: usize) -> Key {
    Key::from_name(format!("k{n}").as_bytes()).unwrap()
}

fn version(stamp: u64, value: Option<&'static str>, expires_at: Option<u64>) -> Version {
    Version {
        stamp: Timestamp(stamp),
        value: value.map(Bytes::from),
        expires_at: expires_at.map(Timestamp),
        kind: RowKind::Value,
    }
}

fn emitted(versions: &[Version], after: u64, upto: u64) -> Vec<(u64, &'static str)> {
    let mut emitted = Vec::new();
    let newest_first = versions.iter().rev().map(|version| (version, Timestamp::MAX));
    changes_of(&key(1), newest_first, (Timestamp(after), Timestamp(upto)), |change| {
        let kind = match change.kind {
            ChangeKind::Put { .. } => "put",
            ChangeKind::Deleted => "deleted",
            ChangeKind::Expired => "expired",
            ChangeKind::Collection => "changed",
        };
        emitted.push((change.stamp.0, kind));
    });
    emitted.sort_unstable();
    emitted
}

#[test]
fn expiration_is_reported_unless_the_version_was_replaced() {
    let versions = [
        version(10, Some("a"), Some(20)),
        version(15, Some("b"), Some(30)),
        version(40, None, None),
        version(50, Some("c"), Some(50 << 16)),
    ];
    let all =
        [(10, "put"), (15, "put"), (30, "expired"), (40, "deleted"), (50, "put"), (50 << 16, "expired")];
    assert_eq!(emitted(&versions, 0, u64::MAX), all);
    // A version that was written before the requested interval and expires within it.
    assert_eq!(emitted(&versions, 15, 40), all[2..4]);
    // A version that was replaced at exactly its expiration time.
    let replaced = [version(10, Some("a"), Some(20)), version(20, Some("b"), None)];
    assert_eq!(emitted(&replaced, 0, 100), [(10, "put"), (20, "put")]);
}

#[test]
fn page_keeps_earliest_changes_and_never_splits_a_timestamp() {
    let put = |n: usize, stamp| Change::of(&key(n), &version(stamp, Some("12345678"), None));
    let size = put(1, 1).bytes();
    let mut earliest = ChangePageBuilder::new(Timestamp(9), 3 * size);
    for change in [put(1, 7), put(2, 3), put(1, 5), put(3, 3), put(4, 5), put(5, 10)] {
        earliest.add(change);
    }
    let page = earliest.page();
    assert_eq!(page.settled, Timestamp(4));
    assert_eq!(page.changes, [put(2, 3), put(3, 3)]);
    // These changes exceed the size limit, but have the same timestamp.
    let mut earliest = ChangePageBuilder::new(Timestamp(9), size);
    (1..5).for_each(|n| earliest.add(put(n, 3)));
    earliest.add(put(9, 4));
    assert_eq!((earliest.changes.len(), earliest.page().settled), (4, Timestamp(3)));
}

/// The index of one of three parts, and a timestamp or step for that part.
type PartValue = (usize, u64);

/// Generates the changes as (part, timestamp), and the pages as (part, advance of the resolved timestamp).
fn changes_and_pages() -> impl Strategy<Value = (Vec<PartValue>, Vec<PartValue>)> {
    let changes = prop::collection::btree_set((0..3usize, 1..40u64), 0..40);
    let pages = prop::collection::vec((0..3usize, 1..20u64), 0..40);
    (changes.prop_map(|changes| changes.into_iter().collect()), pages)
}

proptest! {
    #[test]
    fn parts_merge_into_one_ordered_feed((changes, pages) in changes_and_pages()) {
        let range = |n: usize| KeyRange::new(key(n), Some(key(n).successor()));
        let mut order = ChangeMerger::new((0..3).map(range), Timestamp::ZERO);
        let mut emitted: Vec<(u64, Vec<Key>)> = Vec::new();
        // The final pages resolve all timestamps on all parts.
        for (part, step) in pages.into_iter().chain((0..3).map(|part| (part, 100))) {
            // Pages overlap, so some changes are received twice.
            let (after, upto) = (order.resolved(part).0.saturating_sub(step / 2), order.resolved(part).0 + step);
            let received = changes.iter().filter(|(of, stamp)| *of == part && *stamp > after && *stamp <= upto);
            let received = received.map(|(_, stamp)| Change::of(&key(part), &version(*stamp, None, None)));
            order.add_page(part, ChangePage { changes: received.collect(), settled: Timestamp(upto) });
            while let Some(set) = order.next_set() {
                let lowest = (0..3).map(|part| order.resolved(part)).min().unwrap();
                prop_assert!(set.stamp <= lowest, "no earlier change can still arrive");
                emitted.push((set.stamp.0, set.changes.into_iter().map(|change| change.key).collect()));
            }
            for part in 0..3 {
                let is_behind = order.timestamp_to_resolve(part).is_some_and(|wanted| wanted > order.resolved(part));
                prop_assert_eq!(is_behind, order.timestamp_to_resolve(part).is_some());
            }
        }
        let mut expected: Vec<(u64, Vec<Key>)> = Vec::new();
        let mut by_stamp: Vec<_> = changes.iter().map(|(part, stamp)| (*stamp, key(*part))).collect();
        by_stamp.sort();
        for (stamp, key) in by_stamp {
            match expected.last_mut().filter(|last| last.0 == stamp) {
                Some(last) => last.1.push(key),
                None => expected.push((stamp, vec![key])),
            }
        }
        prop_assert_eq!(emitted, expected);
    }
}

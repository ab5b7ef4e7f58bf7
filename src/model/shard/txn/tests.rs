use proptest::prelude::*;

use super::*;
use crate::data::row::{Expiry, RowKind};

fn key(n: u64) -> Key {
    Key::from_name(format!("k{n:02}").as_bytes()).unwrap()
}

fn id(n: u64) -> TxnId {
    TxnId { begin: Timestamp(100 + n), client: 7, sequence: n }
}

fn draft(value: u64) -> PendingVersion {
    PendingVersion {
        value: Some(value.to_string().into()),
        life: Expiry::For { ms: value + 1, is_fixed: value.is_multiple_of(2) },
        kind: RowKind::Value,
    }
}

fn committed(at: u64) -> TxnOutcome {
    TxnOutcome { committed_at: Some(Timestamp(at)), open: None }
}

#[test]
fn locks_block_conflicting_access() {
    let mut table = TxnTable::default();
    let span = KeyRange::new(key(4), Some(key(6)));
    let relies_on = vec![
        ReadDependency::Key(key(1), KeyRequirement::Unchanged),
        ReadDependency::Key(key(2), KeyRequirement::There),
        ReadDependency::Span(span.clone()),
    ];
    table.lock(id(1), &key(0), Timestamp(9), vec![(key(0), draft(1))], relies_on);
    let accesses = [KeyAccess::Look, KeyAccess::Change, KeyAccess::Remove];
    let conflicts = |table: &TxnTable, n, by| {
        accesses.map(|access| table.conflicting_lock(&key(n), access, by).is_some())
    };
    assert_eq!(conflicts(&table, 0, None), [true, true, true]);
    assert_eq!(conflicts(&table, 1, None), [false, true, true]);
    assert_eq!(conflicts(&table, 2, Some(id(2))), [false, false, true]);
    assert_eq!(conflicts(&table, 3, None), [false, false, false]);
    assert_eq!(conflicts(&table, 4, None), [false, true, true], "a range lock also covers absent keys");
    assert_eq!(conflicts(&table, 6, None), [false, false, false]);
    (0..7).for_each(|n| {
        assert_eq!(
            conflicts(&table, n, Some(id(1))),
            [false; 3],
            "a transaction does not conflict with itself"
        )
    });
    let all = KeyRange::user();
    assert_eq!(table.writer_in(&all, None), Some(LockConflict { key: key(0), by: id(1) }));
    assert_eq!((table.writer_in(&all, Some(id(1))), table.writer_in(&span, None)), (None, None));
    assert_eq!(table.release(id(1)).len(), 1);
    assert!((0..7).all(|n| conflicts(&table, n, None) == [false; 3]) && table.is_idle());
    assert_eq!(table, TxnTable::default());
}

proptest! {
    #[test]
    fn table_survives_encoding_split_and_merge(
        parts in prop::collection::vec((0..20u64, prop::collection::btree_set(0..40u64, 1..5)), 1..12),
        ends in prop::collection::vec((0..20u64, 0..40u64, any::<bool>()), 0..12),
        at in 0..40u64,
    ) {
        let mut table = TxnTable::default();
        for (n, keys) in parts {
            let free = keys.into_iter().filter(|n| table.holder(&key(*n)).is_none()).collect::<Vec<_>>();
            let (writes, reads) = free.split_at(free.len() / 2);
            let writes = writes.iter().map(|n| (key(*n), draft(*n))).collect::<Vec<_>>();
            let relies_on = reads.iter().map(|n| ReadDependency::Key(key(*n), KeyRequirement::Unchanged)).collect::<Vec<_>>();
            if !free.is_empty() {
                table.lock(id(n), &key(n), Timestamp(9), writes, relies_on);
            }
        }
        for (n, primary, is_open) in ends {
            let others = vec![span_of(&KeyRange::new(key(1), Some(key(2))))];
            let open = is_open.then(|| UnresolvedParts { home: key(primary), others });
            table.end(id(30 + n), TxnOutcome { open, ..committed(50) });
        }
        prop_assert_eq!(&TxnTable::from_wire(table.to_wire()).unwrap(), &table);
        let mut lower = table.clone();
        let upper = lower.split_off(&key(at));
        let mut held = lower.held().chain(upper.held()).map(|(key, _)| key.clone()).collect::<Vec<_>>();
        prop_assert!(lower.held().all(|(held, _)| *held < key(at)) && upper.held().all(|(held, _)| *held >= key(at)));
        held.sort();
        prop_assert_eq!(held, table.held().map(|(key, _)| key.clone()).collect::<Vec<_>>());
        lower.absorb(upper);
        prop_assert_eq!(lower.open().count(), table.open().count());
        prop_assert_eq!(lower, table);
    }
}

#[test]
fn horizon_advances_when_too_many_outcomes_are_recorded() {
    let mut table = TxnTable::default();
    let open = UnresolvedParts { home: key(1), others: Vec::new() };
    table.end(id(0), TxnOutcome { open: Some(open), ..committed(1) });
    for n in 1..=ENDED_MAX as u64 + 9 {
        table.end(id(n), committed(n));
        table.prune(Timestamp(n));
    }
    assert!(table.ended(id(0)).is_some(), "a transaction that may still have locks is not pruned");
    assert_eq!((table.ended(id(10)), table.horizon()), (None, id(11).begin));
    assert!(table.ended(id(11)).is_some() && !table.is_full());
    table.end(id(5), committed(5));
    assert!(table.ended(id(5)).is_none(), "a transaction below the horizon is not recorded");
    table.close(id(0));
    table.prune(Timestamp::from_ms(2 * HORIZON_MS));
    assert!(table.ended.is_empty() && table.horizon() >= Timestamp::from_ms(HORIZON_MS));
}

#[test]
fn locked_bytes_are_bounded() {
    let mut table = TxnTable::default();
    let half = PendingVersion {
        value: Some(vec![7; HELD_MAX_BYTES / 2].into()),
        life: Expiry::Forever,
        kind: RowKind::Value,
    };
    for n in 1..=2 {
        assert!(!table.is_full());
        table.lock(id(n), &key(n), Timestamp(9), vec![(key(n), half.clone())], Vec::new());
    }
    assert!(table.is_full());
    table.release(id(1));
    assert!(!table.is_full());
}

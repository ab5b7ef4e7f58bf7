use proptest::prelude::*;

use super::*;
use crate::row::{Life, RowKind};

fn key(n: u64) -> Key {
    Key::from_name(format!("k{n:02}").as_bytes()).unwrap()
}

fn id(n: u64) -> TxnId {
    TxnId { begin: Timestamp(100 + n), client: 7, sequence: n }
}

fn draft(value: u64) -> Draft {
    Draft { value: Some(value.to_string().into()), life: Life::For { ms: value + 1 }, kind: RowKind::Value }
}

fn committed(at: u64) -> End {
    End { committed_at: Some(Timestamp(at)), open: None }
}

#[test]
fn who_holds_a_key_keeps_others_off() {
    let mut table = TxnTable::default();
    let span = KeyRange::new(key(4), Some(key(6)));
    let relies_on = vec![
        Reliance::Key(key(1), Need::Unchanged),
        Reliance::Key(key(2), Need::There),
        Reliance::Span(span.clone()),
    ];
    table.lock(id(1), &key(0), Timestamp(9), vec![(key(0), draft(1))], relies_on);
    let touches = [Touch::Look, Touch::Change, Touch::Remove];
    let kept_off =
        |table: &TxnTable, n, by| touches.map(|touch| table.obstacle(&key(n), touch, by).is_some());
    assert_eq!(kept_off(&table, 0, None), [true, true, true]);
    assert_eq!(kept_off(&table, 1, None), [false, true, true]);
    assert_eq!(kept_off(&table, 2, Some(id(2))), [false, false, true]);
    assert_eq!(kept_off(&table, 3, None), [false, false, false]);
    assert_eq!(kept_off(&table, 4, None), [false, true, true], "what is not there must stay so");
    assert_eq!(kept_off(&table, 6, None), [false, false, false]);
    (0..7).for_each(|n| assert_eq!(kept_off(&table, n, Some(id(1))), [false; 3], "nobody keeps itself off"));
    let all = KeyRange::user();
    assert_eq!(table.writer_in(&all, None), Some(Obstacle { key: key(0), by: id(1) }));
    assert_eq!((table.writer_in(&all, Some(id(1))), table.writer_in(&span, None)), (None, None));
    assert_eq!(table.release(id(1)).len(), 1);
    assert!((0..7).all(|n| kept_off(&table, n, None) == [false; 3]) && table.is_idle());
    assert_eq!(table, TxnTable::default());
}

proptest! {
    #[test]
    fn a_table_that_is_split_and_united_is_the_same(
        parts in prop::collection::vec((0..20u64, prop::collection::btree_set(0..40u64, 1..5)), 1..12),
        ends in prop::collection::vec((0..20u64, 0..40u64, any::<bool>()), 0..12),
        at in 0..40u64,
    ) {
        let mut table = TxnTable::default();
        for (n, keys) in parts {
            let free = keys.into_iter().filter(|n| table.holder(&key(*n)).is_none()).collect::<Vec<_>>();
            let (writes, reads) = free.split_at(free.len() / 2);
            let writes = writes.iter().map(|n| (key(*n), draft(*n))).collect::<Vec<_>>();
            let relies_on = reads.iter().map(|n| Reliance::Key(key(*n), Need::Unchanged)).collect::<Vec<_>>();
            if !free.is_empty() {
                table.lock(id(n), &key(n), Timestamp(9), writes, relies_on);
            }
        }
        for (n, home, is_open) in ends {
            let others = vec![span_of(&KeyRange::new(key(1), Some(key(2))))];
            let open = is_open.then(|| Open { home: key(home), others });
            table.end(id(30 + n), End { open, ..committed(50) });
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
fn the_horizon_rises_when_too_much_is_remembered() {
    let mut table = TxnTable::default();
    let open = Open { home: key(1), others: Vec::new() };
    table.end(id(0), End { open: Some(open), ..committed(1) });
    for n in 1..=ENDED_MAX as u64 + 9 {
        table.end(id(n), committed(n));
        table.forget(Timestamp(n));
    }
    assert!(table.ended(id(0)).is_some(), "somebody may still have a lock of it");
    assert_eq!((table.ended(id(10)), table.horizon()), (None, id(11).begin));
    assert!(table.ended(id(11)).is_some() && !table.is_full());
    table.end(id(5), committed(5));
    assert!(table.ended(id(5)).is_none(), "it is refused, not remembered");
    table.close(id(0));
    table.forget(Timestamp::from_ms(2 * HORIZON_MS));
    assert!(table.ended.is_empty() && table.horizon() >= Timestamp::from_ms(HORIZON_MS));
}

#[test]
fn what_is_locked_is_bounded() {
    let mut table = TxnTable::default();
    let half =
        Draft { value: Some(vec![7; HELD_MAX_BYTES / 2].into()), life: Life::Forever, kind: RowKind::Value };
    for n in 1..=2 {
        assert!(!table.is_full());
        table.lock(id(n), &key(n), Timestamp(9), vec![(key(n), half.clone())], Vec::new());
    }
    assert!(table.is_full());
    table.release(id(1));
    assert!(!table.is_full());
}

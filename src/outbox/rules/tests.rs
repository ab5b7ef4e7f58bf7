//! The rules on an in-memory store, compared with naive models.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::{Collection, PageNumber, Pages};
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::class::Class;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{
    AvailableWrite, DeadLetter, DeadLetterReason, Elements, FieldIncrement, LaneOperation,
};
use prost::Message;

use super::{Execution, Outcome, execute};
use crate::rows::{Need, Row, Rows};
use crate::{keys, merge};

/// Commits one operation at a time. A commit's timestamp is its number, and its time is `NOW_MS`.
struct Store {
    rows: BTreeMap<Key, Row>,
    class: Class,
    commits: u64,
}

/// The node of a write, the last commit that it observed, and its acceptance time.
#[derive(Clone, Copy)]
struct Origin(u64, u64, u64);

const NOW_MS: u64 = 1000;

struct StorePages<'a>(&'a Store, u64);

impl Pages for StorePages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        Some(self.0.rows[&key().page(self.1, number)].value.clone())
    }
}

fn key() -> Key {
    Key::from_name(b"k").unwrap()
}

fn elements(items: &[&str]) -> Elements {
    Elements { items: items.iter().map(|item| Bytes::from(item.to_string())).collect() }
}

fn put(value: &'static str) -> Change {
    Change::Put(value.into())
}

impl Store {
    fn new(conflict: &str) -> Store {
        let class =
            Class::parse("persistent", &["writes=available", &format!("conflict={conflict}")]).unwrap();
        Store { rows: BTreeMap::new(), class, commits: 0 }
    }

    fn write(&mut self, origin: Origin, change: Change) -> Outcome {
        self.write_with(origin, change, 0, LaneOperation::default())
    }

    fn write_with(
        &mut self,
        origin: Origin,
        change: Change,
        ttl_ms: u64,
        operation: LaneOperation,
    ) -> Outcome {
        let write = Some(AvailableWrite { key: key().to_bytes(), seen: 0, ttl_ms, change: Some(change) });
        let (operation, key, mut rows) = (LaneOperation { write, ..operation }, key(), Rows::default());
        let mut execution = Execution::ordinary(&operation, &key, &self.class, origin.0, NOW_MS);
        (execution.context.observed, execution.context.time_ms) = (Timestamp(origin.1), origin.2);
        execution.generation = self.commits;
        let outcome = loop {
            match execute(&mut rows, &execution) {
                Ok(outcome) => break outcome,
                Err(Need::Rows(keys)) => {
                    rows.loaded.extend(keys.iter().map(|it| (it.clone(), self.rows.get(it).cloned())))
                }
                Err(Need::Merge(call)) => _ = rows.merged.insert((*call).clone(), merge::run(&call)),
            }
        };
        self.commits += 1;
        for (key, row) in rows.written {
            match row {
                Some(row) => self.rows.insert(key, Row { stamp: Timestamp(self.commits), ..row }),
                None => self.rows.remove(&key),
            };
        }
        outcome
    }

    fn value(&self) -> Option<&str> {
        self.rows.get(&key()).map(|row| std::str::from_utf8(&row.value).unwrap())
    }

    fn members(&self) -> BTreeSet<Bytes> {
        let Some((head, generation)) = self.rows.get(&key()).and_then(Row::collection) else {
            return BTreeSet::new();
        };
        Set::open(Some(&head), Box::new(StorePages(self, generation)))
            .unwrap()
            .names()
            .unwrap()
            .into_iter()
            .collect()
    }

    fn fields(&self) -> String {
        let (head, generation) = self.rows[&key()].collection().unwrap();
        let mut all = Hash::open(Some(&head), Box::new(StorePages(self, generation))).unwrap().all().unwrap();
        all.sort();
        let pairs =
            all.iter().map(|(name, value)| format!("{}={}", name.escape_ascii(), value.escape_ascii()));
        pairs.collect::<Vec<_>>().join(" ")
    }

    fn letters(&self) -> Vec<Change> {
        let rows = (1..).map_while(|number| self.rows.get(&keys::letter(number)));
        rows.map(|row| DeadLetter::decode(row.value.clone()).unwrap().write.unwrap().change.unwrap())
            .collect()
    }
}

#[test]
fn sets_match_a_naive_or_set() {
    for seed in 0..40 {
        let (rng, mut store, mut observed) = (Rng::from_seed(seed), Store::new("last"), [0; 3]);
        // Every add that no remove has observed: its member, node and commit. Odd seeds outgrow the head row.
        let (mut adds, members) = (Vec::<(Bytes, u64, u64)>::new(), if seed % 2 == 0 { 3 } else { 300 });
        for _ in 0..200 {
            let node = rng.between(0, 3) as usize;
            if rng.between(0, 4) == 0 {
                observed[node] = rng.between(observed[node], store.commits + 1);
            }
            let origin = Origin(node as u64 + 1, observed[node], 0);
            let is_observed =
                |(_, node, commit): &(Bytes, u64, u64)| *node == origin.0 || *commit <= origin.1;
            let items = (0..=members / 30).map(|_| Bytes::from(format!("{:040}", rng.between(0, members))));
            let items: Vec<Bytes> = items.collect();
            let change = match rng.between(0, 41) {
                0 => {
                    adds.retain(|add| !is_observed(add));
                    Change::Delete(true)
                }
                1..=25 => {
                    adds.extend(items.iter().map(|item| (item.clone(), origin.0, store.commits + 1)));
                    Change::SetAdd(Elements { items })
                }
                _ => {
                    adds.retain(|add| !(items.contains(&add.0) && is_observed(add)));
                    Change::SetRemove(Elements { items })
                }
            };
            store.write(origin, change).unwrap();
            assert_eq!(store.members(), adds.iter().map(|add| add.0.clone()).collect(), "seed {seed}");
        }
    }
}

#[test]
fn metadata_stays_bounded() {
    let cycles = if std::env::var_os("NODENOMAD_TEST_ALL").is_some() { 1_000_000 } else { 3000 };
    let mut store = Store::new("last");
    for cycle in 0..cycles {
        // Nodes that never hear of each other, and that each keep the member for most of the time.
        let origin = Origin(cycle % 3 + 1, 0, 0);
        store.write(origin, Change::SetRemove(elements(&["e"]))).unwrap();
        store.write(origin, Change::SetAdd(elements(&["e"]))).unwrap();
    }
    let bytes: usize = store.rows.values().map(|row| row.value.len()).sum();
    assert!(store.rows.len() == 3 && bytes < 150, "{:?}", store.rows);
}

#[test]
fn the_last_of_concurrent_writes_wins_in_every_order_and_the_others_are_kept() {
    let writes = [
        (Origin(1, 0, 10), put("a")),
        (Origin(2, 0, 20), Change::Delete(true)),
        (Origin(3, 0, 30), put("c")),
    ];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for (conflict, kept) in [("last", 0), ("keep", 2), ("merge:absent", 2)] {
            let mut store = Store::new(conflict);
            order.iter().for_each(|at| _ = store.write(writes[*at].0, writes[*at].1.clone()).unwrap());
            let letters = store.letters();
            assert_eq!((store.value(), letters.len()), (Some("c"), kept), "{order:?} {conflict}");
            assert!(kept == 0 || letters.contains(&writes[0].1) && letters.contains(&writes[1].1));
        }
    }
}

#[test]
fn a_put_that_observed_a_write_takes_its_time() {
    let mut store = Store::new("last");
    for (origin, value) in
        [(Origin(1, 0, 50), "a"), (Origin(2, 1, 10), "slow clock"), (Origin(3, 0, 30), "b")]
    {
        store.write(origin, put(value)).unwrap();
    }
    assert_eq!(store.value(), Some("slow clock"));
}

#[test]
fn a_merge_function_combines_successive_puts_of_two_nodes() {
    let mut store = Store::new("merge:sum");
    store.rows.insert(keys::function("sum"), Row::permanent("return current + late - base".into()));
    store.write(Origin(1, 0, 1), put("10")).unwrap();
    for (node, base, value) in [(1, "10", "11"), (2, "10", "11"), (2, "11", "15"), (1, "11", "9")] {
        let operation = LaneOperation { base: Some(base.into()), ..LaneOperation::default() };
        store.write_with(Origin(node, 1, 2), put(value), 0, operation).unwrap();
    }
    assert_eq!((store.value(), store.letters()), (Some("14"), Vec::new()));
}

#[test]
fn counters_add_up_and_a_reset_keeps_unobserved_increments() {
    let mut store = Store::new("keep");
    store.write(Origin(1, 0, 1), Change::Increment(10)).unwrap();
    assert_eq!(store.write(Origin(2, 0, 2), Change::Increment(-3)).unwrap().number, 7);
    let operation = LaneOperation { base: Some("10".into()), ..LaneOperation::default() };
    store.write_with(Origin(1, 1, 3), Change::Reset(true), 0, operation).unwrap();
    assert_eq!(store.value(), Some("-3"));
    let refusal = store.write(Origin(1, 1, 4), Change::Increment(i64::MIN)).unwrap_err();
    assert_eq!(refusal.reason, DeadLetterReason::DeadOverflow);
    store.write(Origin(3, 0, 0), put("100")).unwrap();
    assert_eq!((store.value(), store.letters()), (Some("100"), vec![put("-3")]));
}

#[test]
fn the_fields_of_a_map_merge_separately() {
    let mut store = Store::new("keep");
    let add = |by| Change::MapIncrement(FieldIncrement { field: "n".into(), by });
    store.write(Origin(1, 0, 1), Change::FlagOn(elements(&["stays", "goes"]))).unwrap();
    for (origin, change) in [
        (Origin(1, 1, 20), Change::MapPut(elements(&["a", "0", "a", "1", "both", "later"]))),
        (Origin(1, 1, 21), add(2)),
        (Origin(1, 1, 22), Change::FlagOn(elements(&["stays"]))),
        (Origin(2, 1, 10), Change::MapPut(elements(&["b", "2", "both", "earlier"]))),
        (Origin(2, 1, 11), add(3)),
        (Origin(2, 1, 30), Change::FlagOff(elements(&["stays", "goes"]))),
    ] {
        store.write(origin, change).unwrap();
    }
    assert_eq!(store.fields(), "a=1 b=2 both=later n=5 stays=1");
    assert_eq!(store.letters(), [Change::MapPut(elements(&["both", "earlier"]))]);
    store.write(Origin(2, 1, 40), Change::Delete(true)).unwrap();
    assert_eq!(store.fields(), "a=1 both=later n=5 stays=1");
}

#[test]
fn a_late_time_to_live_applies_only_to_a_put_that_it_has_observed() {
    let mut store = Store::new("keep");
    let expire = |store: &mut Store, observed: u64| {
        store
            .write_with(Origin(2, observed, NOW_MS), Change::Expire(true), 500, LaneOperation::default())
            .unwrap();
        store.rows.get(&key()).map(|row| row.expires_at_ms)
    };
    assert_eq!(expire(&mut store, 0), None, "before the put");
    store.write(Origin(1, 0, NOW_MS), put("v")).unwrap();
    assert_eq!(expire(&mut store, 1), Some(None), "concurrent with the put");
    assert_eq!(expire(&mut store, 2), Some(Some(NOW_MS + 500)), "after the put");
    assert!(store.letters().is_empty());
}

#[test]
fn the_longer_of_concurrent_times_to_live_wins() {
    let mut store = Store::new("last");
    store.write(Origin(1, 0, NOW_MS), put("v")).unwrap();
    for (origin, ttl_ms, expected) in
        [(Origin(1, 1, NOW_MS), 500, 500), (Origin(2, 1, NOW_MS), 20, 500), (Origin(2, 3, NOW_MS), 20, 20)]
    {
        store.write_with(origin, Change::Expire(true), ttl_ms, LaneOperation::default()).unwrap();
        assert_eq!(store.rows[&key()].expires_at_ms, Some(NOW_MS + expected));
    }
}

//! Compares rebuilds with removals in place, on pages so small that a few entries make a deep tree.

use std::collections::BTreeMap;

use nodenomad_model::data::collection::consumer_groups::PendingEntry;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_model::data::collection::stream::Id;
use nodenomad_model::data::collection::{PageNumber, Sizes};

use super::*;
use crate::collections::range_removal::ItemSearch;

#[derive(Clone, Default)]
struct Stored {
    head: Option<Bytes>,
    pages: BTreeMap<PageNumber, Bytes>,
}

impl Pages for &Stored {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.pages.get(&number).cloned()
    }

    fn sizes(&self) -> Sizes {
        Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 }
    }
}

impl Stored {
    fn open<'a, C: Collection<'a>>(&'a self) -> C {
        C::open(self.head.as_ref(), Box::new(self)).unwrap()
    }

    fn with(&self, changes: Result<Changes, CollectionError>) -> Stored {
        let (Changes { head, pages }, mut all) = (changes.unwrap(), self.pages.clone());
        for (number, page) in pages {
            match page {
                Some(page) => _ = all.insert(number, page),
                None => assert!(all.remove(&number).is_some()),
            }
        }
        Stored { head, pages: all }
    }

    /// The collection after a removal in place, and after a rebuild in steps of random size.
    fn without(&self, removal: Removal, rng: &mut Rng) -> [Stored; 2] {
        let (head, limits_steps) = (self.head.clone().unwrap(), rng.below(2) == 0);
        let in_place = self.with(removal.in_place(&head, self));
        let (mut rebuild, mut target) = (Rebuild::new(removal, head), Stored::default());
        while !rebuild.is_finished() {
            if limits_steps {
                rebuild.limit_steps();
            }
            let count_max = 1 << rng.below(8);
            target = target.with(rebuild.step(self, &target, 1 + rng.below(count_max)));
        }
        assert_eq!(rebuild.into_head(), target.head);
        [in_place, target]
    }
}

/// Some values get overflow pages.
fn value(number: u64) -> Bytes {
    format!("{number}{}", "-".repeat((number % 5 * 10) as usize)).into()
}

/// A range within `0..length` that is not empty, and often reaches an end.
fn range(length: u64, rng: &mut Rng) -> Range<u64> {
    let start = rng.below(length) * rng.below(2);
    start..if rng.below(3) == 0 { length } else { start + 1 + rng.below(length - start) }
}

#[test]
fn lists_keep_the_items_that_are_not_removed() {
    for seed in 0..60 {
        let (rng, empty) = (&mut Rng::new(seed), Stored::default());
        let items: Vec<Bytes> = (0..1 + rng.below(400)).map(|_| value(rng.below(1 + seed % 6))).collect();
        let mut list: List = empty.open();
        items.iter().for_each(|item| list.push(End::Last, item.clone()).unwrap());
        let (stored, length) = (empty.with(list.finish()), items.len() as u64);
        let content = |stored: Stored| stored.open::<List>().range(0..length).unwrap();

        let kept = range(length, rng);
        let expected = &items[kept.start as usize..kept.end as usize];
        assert_eq!(
            stored.without(Removal::ItemsOutside(kept), rng).map(content),
            [expected; 2],
            "seed {seed}"
        );

        let (from, wanted) = ([End::First, End::Last][rng.below(2) as usize], 1 + rng.below(length));
        let mut search = ItemSearch::new(items[0].clone(), from, wanted, length);
        while !search.is_finished() {
            search.step(stored.head.as_ref().unwrap(), &stored, 1 + rng.below(50)).unwrap();
        }
        let mut expected = items.clone();
        for _ in 0..wanted {
            let mut all = expected.iter();
            let is_match = |item: &Bytes| *item == items[0];
            let at = if from == End::First { all.position(is_match) } else { all.rposition(is_match) };
            at.map(|at| expected.remove(at));
        }
        assert_eq!(search.matches.count, length - expected.len() as u64, "seed {seed}");
        assert_eq!(
            stored.without(Removal::Items(search.matches), rng).map(content),
            [&expected[..]; 2],
            "seed {seed}"
        );
    }
}

#[test]
fn sorted_sets_keep_their_order_and_their_index() {
    for seed in 0..80 {
        let (rng, empty) = (&mut Rng::new(seed), Stored::default());
        let mut set: SortedSet = empty.open();
        let length = 1 + rng.below(if seed % 4 == 0 { 20 } else { 300 });
        (0..length).for_each(|n| _ = set.put(&value(n), rng.below(9) as f64 - 4.0).unwrap());
        let stored = empty.with(set.finish());
        let [expected, found] = stored.without(Removal::Members(range(length, rng)), rng).map(|stored| {
            let mut set: SortedSet = stored.open();
            let scores: Vec<_> = (0..length).map(|n| set.score(&value(n)).unwrap()).collect();
            (set.range(0..length).unwrap(), scores)
        });
        assert_eq!(found, expected, "seed {seed}");
    }
}

#[test]
fn streams_keep_their_counters_and_consumer_groups() {
    for seed in 0..40 {
        let (rng, empty) = (&mut Rng::new(seed), Stored::default());
        let (mut stream, length): (Stream, _) = (empty.open(), 2 + rng.below(300));
        let id = |ms| Id { ms, sequence: 0 };
        (1..=length + 1).for_each(|ms| stream.append(id(ms), &["f".into(), value(ms)]).unwrap());
        stream.delete(&[id(length + 1)]).unwrap();
        for name in (0..seed % 3).map(value) {
            let group = stream.create_group(&name, id(1), None).unwrap().unwrap();
            for ms in 1..rng.below(length) {
                let (consumer, _) = stream.ensure_consumer(&group, &value(ms % 7), ms).unwrap();
                let entry =
                    PendingEntry { id: id(ms), consumer: consumer.number(), delivered_ms: ms, deliveries: 1 };
                stream.put_pending(&group, &[entry]).unwrap();
            }
        }
        let stored = empty.with(stream.finish());
        let [expected, found] =
            stored.without(Removal::OldestEntries(range(length, rng).end), rng).map(|stored| {
                let mut stream: Stream = stored.open();
                // The new group must not get the number of an existing one.
                stream.create_group(&"new".into(), id(1), None).unwrap();
                let groups = stream.groups().unwrap().into_iter().map(|group| {
                    let pending = stream.pending_range(&group, None, id(0)..=Id::MAX, u64::MAX).unwrap();
                    (stream.consumers(&group).unwrap(), pending, group)
                });
                let groups: Vec<_> = groups.collect();
                (groups, stream.range(0..length).unwrap(), stream.last, stream.last_deleted, stream.added)
            });
        assert_eq!(found, expected, "seed {seed}");
    }
}

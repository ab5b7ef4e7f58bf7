//! Model-based tests of collections. They use small pages, so that few entries produce tall trees. After each
//! step, an independent decoder that follows the format documentation checks all stored data.

mod costs;
mod expiring_fields;
mod groups;
mod golden;
mod models;
mod paging;
mod partial_pages;
mod walk;

use std::collections::{BTreeMap, BTreeSet};

use super::dict::{Dict, Hash, Set};
use super::list::List;
use super::rng::Rng;
use super::sorted_set::SortedSet;
use super::stream::{Id, Stream};
use super::*;

const SMALL: Sizes = Sizes { head_bytes: 320, page_bytes: 160, apart_bytes: 24 };

/// A collection as a store would hold it.
#[derive(Clone, Default)]
struct Row {
    head: Option<Bytes>,
    pages: BTreeMap<PageNumber, Bytes>,
    sizes: Option<Sizes>,
    now_ms: u64,
}

/// The pages of a `Row`, of which only those in `read` are in memory.
struct LoadedPages {
    row: Row,
    read: BTreeSet<PageNumber>,
}

impl Pages for LoadedPages {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.read.contains(&number).then(|| self.row.pages[&number].clone())
    }

    fn sizes(&self) -> Sizes {
        self.row.sizes.unwrap_or(SMALL)
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.row.now_ms)
    }
}

impl Row {
    /// Retries `work`, loading the missing pages each time, until it succeeds. Also returns the number of
    /// attempts.
    fn read<C: Collection<'static>, T>(
        &self,
        work: impl Fn(&mut C) -> Result<T, CollectionError>,
    ) -> (T, Changes, usize) {
        let mut read = BTreeSet::new();
        for round in 1.. {
            let memory = LoadedPages { row: self.clone(), read: read.clone() };
            let done = C::open(self.head.as_ref(), Box::new(memory)).and_then(|mut collection| {
                let done = work(&mut collection)?;
                Ok((done, collection.finish()?))
            });
            match done {
                Ok((done, changes)) => return (done, changes, round),
                Err(CollectionError::Missing(pages)) => {
                    assert!(
                        !pages.is_empty() && pages.iter().all(|page| read.insert(*page)),
                        "a page that is already loaded was reported as missing"
                    );
                }
                Err(damaged) => panic!("{damaged}"),
            }
        }
        unreachable!()
    }

    fn change<C: Collection<'static>, T>(
        &mut self,
        work: impl Fn(&mut C) -> Result<T, CollectionError>,
    ) -> T {
        let (done, changes, _) = self.read(work);
        let first_ms = self.head.as_ref().and_then(field_expiry::first_expiry_ms);
        self.head = changes.head;
        // A hash can end while it stores expired fields. Their pages are then garbage, as after a deletion of the key.
        if self.head.is_none() && first_ms.is_some_and(|first_ms| first_ms <= self.now_ms) {
            self.pages.clear();
            return done;
        }
        for (number, page) in changes.pages {
            match page {
                Some(page) => assert_ne!(
                    self.pages.insert(number, page.clone()),
                    Some(page),
                    "an unchanged page was rewritten"
                ),
                None => assert!(self.pages.remove(&number).is_some(), "deleted page {number} does not exist"),
            }
        }
        self.check();
        done
    }

    /// Checks that all stored pages belong to the collection and are valid.
    fn check(&self) {
        let Some(head) = &self.head else {
            assert!(self.pages.is_empty(), "a deleted collection left pages behind");
            return;
        };
        let found = walk::walk(head, &self.pages, self.sizes.unwrap_or(SMALL));
        assert_eq!(found, self.pages.keys().copied().collect(), "pages are orphaned or missing");
    }
}

fn name(n: u16) -> Bytes {
    Bytes::from(format!("n{n}"))
}

/// Returns a test value. Some values are large enough to need an overflow page.
fn value(n: u16) -> Bytes {
    Bytes::from(format!("{n}").repeat(1 + usize::from(n.is_multiple_of(16)) * 20))
}

#[test]
fn scan_returns_stable_members_despite_concurrent_changes() {
    let mut row = Row::default();
    row.change(|set: &mut Set| (0..2_000).try_for_each(|n| set.put(&name(n), Bytes::new()).map(drop)));
    let (mut from, mut found, mut rounds) = (0, BTreeSet::new(), 0);
    loop {
        let ((next, names), ..) = row.read(|set: &mut Set| set.scan(from, 10));
        assert!(next == 0 || names.len() >= 10);
        found.extend(names.into_iter().map(|(name, _)| name));
        // During the scan, remove the odd names and add new ones.
        row.change(|set: &mut Set| {
            (0..20).try_for_each(|n| set.remove(&name(rounds * 40 + n * 2 + 1)).map(drop))?;
            (0..9).try_for_each(|n| set.put(&name(5_000 + rounds * 9 + n), Bytes::new()).map(drop))
        });
        (from, rounds) = (next, rounds + 1);
        if next == 0 {
            break;
        }
    }
    assert!(rounds > 50 && (0..2_000).step_by(2).all(|n| found.contains(&name(n))), "{rounds}");
}

/// Empties and refills whole subtrees before any rebalancing happens.
#[test]
fn one_call_can_move_all_entries() {
    let mut row = Row::default();
    let put = |from: u16| {
        move |set: &mut SortedSet| (0..600).try_for_each(|n| set.put(&name(n), f64::from(from + n)).map(drop))
    };
    row.change(put(0));
    row.change(|set: &mut SortedSet| {
        put(1_000)(set)?;
        put(0)(set)?;
        set.remove_range(0..590)?;
        put(0)(set)
    });
    let (found, ..) = row.read(|set: &mut SortedSet| set.range(0..set.len()));
    assert_eq!(found, (0..600).map(|n| (name(n), f64::from(n))).collect::<Vec<_>>());
    let mut row = Row::default();
    row.change(|list: &mut List| (0..600).try_for_each(|n| list.push(End::Last, name(n))));
    row.change(|list: &mut List| {
        list.remove(10..590)?;
        list.insert(10, name(1))?;
        list.insert(11, name(2))?;
        list.replace(11, name(3))
    });
    let (found, ..) = row.read(|list: &mut List| list.range(9..13));
    assert_eq!(found, [name(9), name(1), name(3), name(590)]);
}

#[test]
fn long_running_queue_leaks_no_pages() {
    let mut row = Row::default();
    row.change(|list: &mut List| (0..500).try_for_each(|n| list.push(End::First, value(n))));
    let full = row.pages.len();
    for n in 0..5_000_u16 {
        row.change(|list: &mut List| list.push(End::First, value(n)));
        let popped = row.change(|list: &mut List| list.pop(End::Last, 1));
        assert_eq!(popped, [if n < 500 { value(n) } else { value(n - 500) }]);
        assert!(row.pages.len() <= 2 * full, "{} pages, once {full}", row.pages.len());
    }
    while row.head.is_some() {
        row.change(|list: &mut List| list.pop(End::Last, 7));
    }
}

#[test]
fn reads_need_few_page_loading_rounds() {
    let (mut row, entries) = (Row { sizes: Some(Sizes::default()), ..Row::default() }, 20_000_u64);
    row.change(|set: &mut SortedSet| {
        (0..entries).try_for_each(|n| set.put(&Bytes::from(format!("member{n}")), n as f64).map(drop))
    });
    assert!(row.pages.len() > 1_000);
    let member = Bytes::from_static(b"member11000");
    let (.., rounds) = row.read(|set: &mut SortedSet| set.rank(&member, 11_000.0));
    assert!(rounds <= 5, "expected one round per tree level, got {rounds}");
    // Pages that are needed together are reported together.
    let (found, _, rounds) = row.read(|set: &mut SortedSet| set.range(5_000..15_000));
    assert!((found.len(), rounds <= 6) == (10_000, true), "{rounds}");
    let names: Vec<Bytes> = (0..1_000).map(|n| Bytes::from(format!("member{}", n * 19))).collect();
    let (.., rounds) = row.read(|set: &mut SortedSet| set.prefetch(&names));
    assert!(rounds <= 5, "{rounds}");
}

#[test]
fn sampling_is_uniform() {
    let mut row = Row::default();
    row.change(|set: &mut Set| (0..400).try_for_each(|n| set.put(&name(n), Bytes::new()).map(drop)));
    let mut times = BTreeMap::<Bytes, u32>::new();
    for seed in 0..4_000 {
        let (sampled, ..) = row.read(|set: &mut Set| set.sample(5, &mut Rng::new(seed)));
        sampled.into_iter().for_each(|(name, _)| *times.entry(name).or_default() += 1);
    }
    // The expected count is 50 for each name.
    assert!(times.len() == 400 && times.values().all(|times| (15..110).contains(times)), "{times:?}");
    let (sampled, ..) = row.read(|set: &mut Set| set.sample_distinct(10, &mut Rng::new(1)));
    assert_eq!(sampled.into_iter().collect::<BTreeSet<_>>().len(), 10);
}

#[test]
fn supports_16_mib_values_and_names_longer_than_a_page() {
    let (large, long) = (Bytes::from(vec![b'x'; 16 << 20]), Bytes::from(vec![b'y'; 5_000]));
    let mut row = Row { sizes: Some(Sizes::default()), ..Row::default() };
    row.change(|hash: &mut Hash| {
        hash.put(&name(1), large.clone())?;
        hash.put(&long, value(1))?;
        (0..300).try_for_each(|n| hash.put(&name(n + 2), value(n)).map(drop))
    });
    let ((found, bytes), ..) =
        row.read(|hash: &mut Hash| Ok((hash.get(&[name(1), long.clone()])?, hash.value_bytes(&name(1))?)));
    assert!(found == [Some(large), Some(value(1))] && bytes == Some(16 << 20));
    row.change(|hash: &mut Hash| Ok((hash.remove(&name(1))?, hash.remove(&long)?)));
}

//! Measures the write amplification of operations on large collections. The figures in the module
//! documentation come from:
//! `cargo test -p nodenomad-model collection::tests::costs -- --nocapture`

use std::cell::RefCell;
use std::rc::Rc;

use super::*;

const ENTRIES: u64 = 5_000;
const TIMES: u64 = 400;

/// Pages that are all in memory.
#[derive(Clone, Default)]
struct CachedPages(Rc<RefCell<BTreeMap<PageNumber, Bytes>>>);

impl Pages for CachedPages {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        self.0.borrow().get(&number).cloned()
    }
}

fn apply<C: Collection<'static>>(
    head: &mut Option<Bytes>,
    pages: &CachedPages,
    work: impl Fn(&mut C) -> Result<(), CollectionError>,
) -> Changes {
    let mut collection = C::open(head.as_ref(), Box::new(pages.clone())).unwrap();
    work(&mut collection).unwrap();
    let changes = collection.finish().unwrap();
    head.clone_from(&changes.head);
    for (number, page) in &changes.pages {
        match page {
            Some(page) => _ = pages.0.borrow_mut().insert(*number, page.clone()),
            None => _ = pages.0.borrow_mut().remove(number),
        }
    }
    changes
}

/// Checks the average rows and bytes that `work` writes against `limits`, after calling `fill` for each
/// entry.
fn cost<C: Collection<'static>>(
    what: &str,
    limits: (f64, f64),
    fill: impl Fn(&mut C, u64) -> Result<(), CollectionError>,
    work: impl Fn(&mut C, u64) -> Result<(), CollectionError>,
) {
    let (mut head, pages) = (None, CachedPages::default());
    for begin in (0..ENTRIES).step_by(500) {
        apply::<C>(&mut head, &pages, |collection| {
            (begin..begin + 500).try_for_each(|n| fill(collection, n))
        });
    }
    let (mut rows, mut bytes) = (0, 0);
    for n in 0..TIMES {
        let changes = apply::<C>(&mut head, &pages, |collection| work(collection, n));
        rows += 1 + changes.pages.len();
        bytes += changes.head.map_or(0, |head| head.len());
        bytes += changes.pages.values().flatten().map(Bytes::len).sum::<usize>();
    }
    let (rows, bytes) = (rows as f64 / TIMES as f64, bytes as f64 / TIMES as f64);
    println!("{what}: {rows:.1} rows, {bytes:.0} bytes");
    assert!(
        rows <= limits.0 && bytes <= limits.1,
        "{what}: {rows} rows and {bytes} bytes, expected {limits:?}"
    );
}

fn text(bytes: usize) -> Bytes {
    Bytes::from(vec![b'x'; bytes])
}

fn pseudorandom(n: u64) -> u64 {
    Rng::new(n).next_u64() % 1_000_000
}

fn member(n: u64) -> Bytes {
    Bytes::from(format!("member:{:010}", pseudorandom(n)))
}

#[test]
fn small_changes_write_few_rows_and_bytes() {
    let fill = |hash: &mut Hash, n| hash.put(&member(n), text(20)).map(drop);
    cost("hash, update a value", (2.0, 800.0), fill, |hash, n| hash.put(&member(n * 7), text(21)).map(drop));
    cost("hash, a new field", (2.3, 950.0), fill, |hash, n| fill(hash, n + ENTRIES));
    for (bytes, limits) in
        [(20, (1.3, 700.0)), (100, (2.0, 950.0)), (250, (3.2, 1_500.0)), (1_000, (2.1, 1_100.0))]
    {
        let push = |list: &mut List, _| list.push(End::First, text(bytes));
        let push_or_pop = |list: &mut List, n: u64| match n % 2 {
            0 => list.push(End::First, text(bytes)),
            _ => list.pop(End::Last, 1).map(drop),
        };
        cost(&format!("list, push or pop {bytes} bytes"), limits, push, push_or_pop);
    }
    let add = |set: &mut SortedSet, n| set.put(&member(n), pseudorandom(n + 1) as f64).map(drop);
    cost("sorted set, update a score", (7.0, 4_500.0), add, |set, n| {
        set.put(&member(n * 7), pseudorandom(n + 2) as f64).map(drop)
    });
    let add_latest = |set: &mut SortedSet, n: u64| set.put(&member(n), 1.7e12 + n as f64).map(drop);
    cost("sorted set, add the latest or remove the first", (2.5, 1_500.0), add_latest, |set, n| {
        match n % 2 {
            0 => add_latest(set, n + ENTRIES),
            _ => set.remove_range(0..1),
        }
    });
    let append = |stream: &mut Stream, n| {
        let id = Id { ms: 1_700_000_000_000 + n * 13, sequence: 0 };
        stream.append(id, &[text(5), text(40), text(5), text(10)])
    };
    cost("stream, append one and trim one", (2.7, 1_400.0), append, |stream, n| {
        append(stream, n + ENTRIES)?;
        stream.remove(0..1)
    });
}

//! Pages of elements, compared with the whole collection.

use super::*;
use crate::data::collection::elements::{self, Element, Elements, PageBounds, Selection};

/// Also returns the number of pages that the read has loaded.
fn read(row: &Row, selection: &Selection) -> (Elements, usize) {
    let mut read = BTreeSet::new();
    loop {
        let memory = LoadedPages { row: row.clone(), read: read.clone() };
        match elements::read(row.head.as_ref(), Box::new(memory), selection) {
            Ok(found) => return (found, read.len()),
            Err(CollectionError::Missing(pages)) => read.extend(pages),
            Err(damaged) => panic!("{damaged}"),
        }
    }
}

fn sample(kind: Kind, length: u16) -> (Row, Vec<Element>) {
    let mut row = Row::default();
    let id = |n: u16| Id { ms: u64::from(n) + 1, sequence: 0 };
    match kind {
        Kind::Set => row
            .change(|set: &mut Set| (0..length).try_for_each(|n| set.put(&name(n), Bytes::new()).map(drop))),
        Kind::Hash => {
            row.change(|hash: &mut Hash| (0..length).try_for_each(|n| hash.put(&name(n), value(n)).map(drop)))
        }
        Kind::List => {
            row.change(|list: &mut List| (0..length).try_for_each(|n| list.push(End::Last, value(n))))
        }
        Kind::SortedSet => row.change(|set: &mut SortedSet| {
            (0..length).try_for_each(|n| set.put(&name(n), f64::from(n)).map(drop))
        }),
        Kind::Stream => row.change(|stream: &mut Stream| {
            (0..length).try_for_each(|n| stream.append(id(n), &[name(n), value(n)]))
        }),
    }
    let element = |n: u16| match kind {
        Kind::Set => Element::Member(name(n)),
        Kind::Hash => Element::Field(name(n), value(n)),
        Kind::List => Element::Item(n.into(), value(n)),
        Kind::SortedSet => Element::Scored(n.into(), name(n), n.into()),
        Kind::Stream => Element::Entry(n.into(), id(n), vec![name(n), value(n)]),
    };
    (row, (0..length).map(element).collect())
}

#[test]
fn pages_have_each_element_once() {
    for kind in [Kind::Set, Kind::Hash, Kind::List, Kind::SortedSet, Kind::Stream] {
        for length in [0, 1, 14, 200] {
            let (row, mut expected) = sample(kind, length);
            for (count, max_bytes) in [(1, u64::MAX), (7, u64::MAX), (1000, u64::MAX), (1000, 50)] {
                let case = format!("{kind:?} of {length}, {count} elements or {max_bytes} bytes");
                let mut found = Vec::new();
                let mut next = Some(0);
                while let Some(cursor) = next {
                    let (page, _) = read(&row, &Selection::Page(PageBounds { cursor, count, max_bytes }));
                    let size = page.selected.len() as u64;
                    assert_eq!(page.length, u64::from(length), "{case}");
                    assert!(size <= count.min(max_bytes) && (size > 0 || length == 0), "{case}: {page:?}");
                    found.extend(page.selected);
                    next = page.next;
                }
                if matches!(kind, Kind::Set | Kind::Hash) {
                    found.sort_by_cached_key(|element| format!("{element:?}"));
                    expected.sort_by_cached_key(|element| format!("{element:?}"));
                }
                assert_eq!(found, expected, "{case}");
            }
        }
    }
}

#[test]
fn a_page_loads_only_the_large_values_that_it_returns() {
    let mut row = Row::default();
    row.change(|hash: &mut Hash| {
        (0..10).try_for_each(|n| hash.put(&name(n), vec![7u8; 1000].into()).map(drop))
    });
    let (page, loaded) = read(&row, &Selection::Page(PageBounds { cursor: 0, count: 10, max_bytes: 2500 }));
    assert_eq!((page.selected.len(), loaded), (3, 3));
}

#[test]
fn only_sets_and_hashes_have_named_elements() {
    for kind in [Kind::Set, Kind::Hash, Kind::List, Kind::SortedSet, Kind::Stream] {
        let (row, all) = sample(kind, 200);
        let selected = Vec::from_iter(matches!(kind, Kind::Set | Kind::Hash).then(|| all[32].clone()));
        assert_eq!(read(&row, &Selection::Named(name(32))).0, Elements { length: 200, selected, next: None });
        assert_eq!(read(&row, &Selection::Named(name(200))).0.selected, []);
    }
}

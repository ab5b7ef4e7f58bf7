//! Compares a tree that decodes only one child of each inner page with one that decodes them all.

use proptest::prelude::*;

use super::super::encoding::Reader;
use super::super::entry::{TreeLayout, Value};
use super::super::tree::{Tree, TreePosition};
use super::*;

/// Sets or removes one key. With `decodes_fully`, a query for its rank first decodes all pages on the path to that key.
fn change(
    row: &Row,
    layout: TreeLayout,
    (key, value): &(Bytes, Option<Bytes>),
    decodes_fully: bool,
) -> Result<Changes, CollectionError> {
    let mut reader = Reader::new(&row.head.clone().unwrap_or(Bytes::from_static(&[1, 0])));
    let pages = LoadedPages { row: row.clone(), read: row.pages.keys().copied().collect() };
    let mut pager = Pager::new(Box::new(pages), reader.number()?);
    let mut tree = Tree::read(layout, &mut reader)?;
    if decodes_fully {
        tree.rank(key, &mut pager)?;
    }
    tree.get(TreePosition::Key(key), &mut pager)?;
    let old = match value {
        Some(value) => {
            tree.put(key.clone(), pager.overflow_if_large(Value::Inline(value.clone())), &mut pager)?
        }
        None => tree.take(key, &mut pager)?.map(|entry| entry.value),
    };
    old.iter().for_each(|old| pager.drop_value(old));
    tree.balance(&mut pager)?;
    let (mut head, mut root) = (Vec::new(), Vec::new());
    tree.write(&mut pager, &mut root);
    put_number(&mut head, pager.next());
    Ok(pager.finish(Some([head, root].concat())))
}

/// Applies each change in both ways, and checks that they write the same bytes.
fn apply(row: &mut Row, layout: TreeLayout, changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
    for it in changes {
        let changes = change(row, layout, &it, false).unwrap();
        assert_eq!(changes, change(row, layout, &it, true).unwrap());
        row.head = changes.head;
        for (number, page) in changes.pages {
            match page {
                Some(page) => row.pages.insert(number, page),
                None => row.pages.remove(&number),
            };
        }
    }
}

fn empty_tree(counts: bool) -> (Row, TreeLayout) {
    let sizes = Sizes { head_bytes: 64, page_bytes: 64, apart_bytes: 24 };
    (Row { sizes: Some(sizes), ..Row::default() }, TreeLayout { has_keys: true, has_values: true, counts })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn partial_and_full_decoding_write_the_same_bytes(
        counts: bool,
        puts in prop::collection::vec((0..400_u16, any::<u16>()), 500),
        removes in Just(Vec::from_iter(0..400_u16)).prop_shuffle(),
    ) {
        let (mut row, layout) = empty_tree(counts);
        apply(&mut row, layout, puts.into_iter().map(|(n, v)| (name(n), Some(value(v)))));
        prop_assert!(row.pages.values().any(|page| page[0] == VERSION | 2), "the tree has three levels");
        apply(&mut row, layout, removes.into_iter().map(|n| (name(n), None)));
        prop_assert!(row.pages.is_empty());
    }
}

#[test]
fn partial_and_full_decoding_reject_the_same_damaged_pages() {
    let (mut row, layout) = empty_tree(true);
    apply(&mut row, layout, (0..40).map(|n| (name(n), Some(value(1 + 2 * n)))));
    let (&inner, page) = row.pages.iter().find(|(_, page)| page[0] == VERSION | 1).unwrap();
    let mut rejected = 0;
    for (at, mask) in (0..page.len()).flat_map(|at| [1, 0x10, 0x80].map(|mask| (at, mask))) {
        let (mut damaged, mut bytes) = (row.clone(), page.to_vec());
        bytes[at] ^= mask;
        damaged.pages.insert(inner, bytes.into());
        for it in [0, 25, 9].map(|n| (name(n), Some(value(3)))) {
            let results = [false, true].map(|fully| change(&damaged, layout, &it, fully).ok());
            assert_eq!(results[0], results[1], "byte {at} ^ {mask:#x}");
            rejected += usize::from(results[0].is_none());
        }
    }
    assert!(rejected > page.len(), "only {rejected} attempts were rejected");
}

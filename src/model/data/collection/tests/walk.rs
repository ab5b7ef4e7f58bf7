//! An independent decoder and validator of stored collections, written from the format documentation alone.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};

use crate::data::collection::{PageNumber, Sizes};

struct TreeLayout {
    keys: bool,
    values: bool,
    counts: bool,
}

struct Walker<'a> {
    pages: &'a BTreeMap<PageNumber, Bytes>,
    sizes: Sizes,
    found: BTreeSet<PageNumber>,
    /// The last key of the most recently read leaf.
    last_key: Bytes,
}

fn number(bytes: &mut Bytes) -> u64 {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = bytes.get_u8();
        number |= u64::from(byte & 127) << shift;
        shift += 7;
        if byte < 128 {
            return number;
        }
    }
}

fn string(bytes: &mut Bytes) -> Bytes {
    let length = number(bytes);
    bytes.split_to(length as usize)
}

/// Returns the pages that are reachable from a head. Panics if any invariant is violated.
pub fn walk(head: &Bytes, pages: &BTreeMap<PageNumber, Bytes>, sizes: Sizes) -> BTreeSet<PageNumber> {
    let mut walk = Walker { pages, sizes, found: BTreeSet::new(), last_key: Bytes::new() };
    let mut head = head.clone();
    let kind = head.get_u8();
    let next = number(&mut head);
    assert!(pages.keys().all(|page| *page < next), "all page numbers are below the next page number");
    let by_name = |values| TreeLayout { keys: true, values, counts: false };
    match kind {
        0x11 | 0x12 => {
            let layout = by_name(kind == 0x11);
            let in_tree = walk.tree(&layout, &mut head);
            let few = walk.entries(&layout, &mut head, u64::MAX);
            assert!(in_tree == 0 || few == 0);
        }
        0x21 => {
            let [_, first_ms, last_ms] = [(); 3].map(|()| number(&mut head));
            let mut index = string(&mut head);
            let (entries, _) =
                walk.sequence(&TreeLayout { keys: true, values: true, counts: true }, &mut index);
            let fields =
                walk.tree(&by_name(true), &mut head) + walk.entries(&by_name(true), &mut head, u64::MAX);
            assert!(first_ms > 0 && entries > 0 && entries.is_multiple_of(2) && entries <= 2 * fields);
            assert_eq!(
                last_ms >= first_ms,
                entries == 2 * fields,
                "the last time is set if every field expires"
            );
        }
        0x13 => drop(walk.sequence(&TreeLayout { keys: false, values: true, counts: true }, &mut head)),
        0x14 => {
            let named = walk.tree(&by_name(true), &mut head);
            let (all, is_inline) =
                walk.sequence(&TreeLayout { keys: true, values: false, counts: true }, &mut head);
            assert_eq!(named, if is_inline { 0 } else { all });
        }
        0x15 => {
            if string(&mut head).is_empty() {
                let mut records = string(&mut head);
                assert!(number(&mut records) > 0);
                let layout = TreeLayout { keys: true, values: true, counts: true };
                assert!(walk.sequence(&layout, &mut records).0 > 0 && records.is_empty());
                string(&mut head);
            }
            _ = (string(&mut head), number(&mut head));
            walk.sequence(&TreeLayout { keys: true, values: true, counts: true }, &mut head);
        }
        _ => panic!("unknown kind: {kind:x}"),
    }
    assert!(head.is_empty());
    walk.found
}

impl Walker<'_> {
    fn sequence(&mut self, layout: &TreeLayout, head: &mut Bytes) -> (u64, bool) {
        let middle = self.tree(layout, head);
        if middle == 0 {
            assert!(head.len() <= self.sizes.head_bytes);
            return (self.entries(layout, head, u64::MAX), true);
        }
        assert!(head.len() <= 2 * self.sizes.page_bytes + 2, "each end holds at most one page of data");
        let front = number(head);
        (middle + self.entries(layout, head, front) + self.entries(layout, head, u64::MAX), false)
    }

    fn entries(&mut self, layout: &TreeLayout, bytes: &mut Bytes, max_count: u64) -> u64 {
        let mut count = 0;
        while !bytes.is_empty() && count < max_count {
            if layout.keys {
                self.last_key = string(bytes);
            }
            if layout.values {
                let length = number(bytes);
                if length % 2 == 1 {
                    let page = number(bytes);
                    assert_eq!(self.pages[&page].len() as u64, length / 2);
                    assert!(self.found.insert(page) && length / 2 > self.sizes.apart_bytes as u64);
                } else {
                    bytes.advance(length as usize / 2);
                }
            }
            count += 1;
        }
        count
    }

    fn tree(&mut self, layout: &TreeLayout, head: &mut Bytes) -> u64 {
        let count = number(head);
        if count > 0 {
            let (height, page) = (head.get_u8(), number(head));
            self.last_key = Bytes::new();
            assert_eq!(self.page(layout, height, page >> 1, true), count);
        }
        count
    }

    /// Validates a page and returns the number of entries in its subtree.
    fn page(&mut self, layout: &TreeLayout, level: u8, page: PageNumber, is_root: bool) -> u64 {
        assert!(self.found.insert(page), "page {page} has two parents");
        let mut bytes = self.pages[&page].clone();
        let size = bytes.len();
        assert_eq!(bytes.get_u8(), 0x10 | level);
        let (mut count, mut children) = (0, 0);
        while level == 0 && !bytes.is_empty() {
            let before = self.last_key.clone();
            self.entries(layout, &mut bytes, 1);
            assert!(!layout.keys || before < self.last_key, "out of order");
            count += 1;
        }
        while !bytes.is_empty() {
            let child = number(&mut bytes);
            let expected = layout.counts.then(|| number(&mut bytes));
            if layout.keys && children > 0 {
                let first = string(&mut bytes);
                assert!(self.last_key < first, "a key before the separator is not smaller than it");
                // The first key of the child is compared with this separator.
                self.last_key = first.slice(..first.len() - 1);
            }
            let below = self.page(layout, level - 1, child >> 1, false);
            assert!(expected.is_none_or(|expected| expected == below));
            (count, children) = (count + below, children + 1);
        }
        let page_bytes = self.sizes.page_bytes;
        // Page numbers may have grown longer since the page was balanced. Pages with long names are exempt.
        let is_usual = size <= page_bytes + page_bytes / 8 && (is_root || size >= page_bytes / 8);
        assert!(
            is_usual || count <= 2 || (1..8).contains(&children),
            "{size} bytes, {count} entries, level {level}"
        );
        assert!(children != 1, "an inner page has only one child");
        count
    }
}

//! An inner page of which only one child is decoded.
//!
//! An inner page has up to several hundred children, and most commands follow just one. Decoding and encoding the
//! others would be most of the cost of such a command, so they stay in their stored form.
//!
//! Guarantees: a partial page is validated like a fully decoded one, and has the same size and encoding.

use std::ops::Range;

use bytes::Bytes;

use super::super::encoding::number_bytes;
use super::{Branch, CollectionError, OUT_OF_ORDER, StoredChild, TreeLayout};

#[derive(Debug)]
pub(in super::super) struct PartialPage {
    pub child: Branch,
    /// The position of `child` among its siblings.
    pub index: usize,
    /// The page as it was read.
    page: Bytes,
    /// The bytes of `child` in `page`.
    span: Range<usize>,
    /// The separator of the next child in `page`, if there is one.
    next: Option<Range<usize>>,
    siblings: Siblings,
}

/// What the other children contribute to the page.
#[derive(Debug)]
struct Siblings {
    count: u64,
    has_overflow: bool,
    /// Includes the first byte of the page.
    bytes: usize,
}

impl PartialPage {
    /// Decodes the child that contains `key`, in a tree with keys. `parent` refers to `page`.
    pub fn read(
        parent: &Branch,
        key: &[u8],
        level: u8,
        layout: TreeLayout,
        page: Bytes,
    ) -> Result<PartialPage, CollectionError> {
        let mut reader = Branch::reader(&page, level)?;
        let start = reader.position();
        let mut found = StoredChild::read(layout, true, &mut reader)?;
        let (mut index, mut span, mut next) = (0, start..reader.position(), None);
        let (mut count, mut overflows) = (Some(found.count), usize::from(found.has_overflow));
        let mut previous = &parent.first[..];
        while !reader.is_done() {
            let start = reader.position();
            let child = StoredChild::read(layout, false, &mut reader)?;
            let first = &page[child.first.clone()];
            // Separators are so short that iterators compare them faster than a call of `memcmp`.
            if first.iter().le(previous) {
                return Err(OUT_OF_ORDER);
            }
            previous = first;
            count = count.and_then(|count| count.checked_add(child.count));
            overflows += usize::from(child.has_overflow);
            match next {
                Some(_) => {}
                None if first.iter().le(key) => {
                    (found, index, span) = (child, index + 1, start..reader.position())
                }
                None => next = Some(child.first),
            }
        }
        parent.check_count(layout, count)?;
        // The size of a page includes the separator of its first child, although that is not stored.
        let inherited = number_bytes(parent.first.len() as u64) + parent.first.len();
        let siblings = Siblings {
            count: count.unwrap_or_default() - found.count,
            has_overflow: overflows > usize::from(found.has_overflow),
            bytes: page.len() - span.len() + if index > 0 { inherited } else { 0 },
        };
        Ok(PartialPage { child: found.into_branch(parent, &page), index, page, span, next, siblings })
    }

    /// Whether `key` belongs to the decoded child.
    pub fn contains(&self, key: &[u8]) -> bool {
        (self.index == 0 || self.child.first <= *key)
            && self.next.clone().is_none_or(|next| *key < self.page[next])
    }

    /// Decodes the other children too.
    pub fn into_children(self, parent: &Branch, level: u8, layout: TreeLayout) -> Vec<Branch> {
        let children =
            Branch::reader(&self.page, level).and_then(|reader| parent.read_children(layout, reader));
        let mut children = children.expect("the page was validated when it was read");
        children[self.index] = self.child;
        children
    }

    pub fn count(&self) -> u64 {
        self.siblings.count + self.child.count
    }

    pub fn has_overflow(&self) -> bool {
        self.siblings.has_overflow || self.child.has_overflow
    }

    pub fn stored_bytes(&self, layout: TreeLayout) -> usize {
        self.siblings.bytes + self.child.stored_bytes(layout)
    }

    pub fn write(&self, layout: TreeLayout) -> Bytes {
        let mut out = Vec::with_capacity(self.stored_bytes(layout));
        out.extend_from_slice(&self.page[..self.span.start]);
        self.child.write_reference(layout, self.index == 0, &mut out);
        out.extend_from_slice(&self.page[self.span.end..]);
        out.into()
    }
}

//! The search for a value among entries that are ordered by position. It decodes only the leaves that contain the
//! value's bytes, or that have values in overflow pages.

use std::ops::Range;

use memchr::memmem::Finder;

use super::CollectionError;
use super::entry::{Entry, TreeLayout, Value};
use super::page::{Branch, Node};
use super::pager::Pager;
use super::tree::Tree;

/// Collects the values within a range of positions that may equal a given one. A value in an overflow page is known only by
/// its length.
pub(super) struct ValueSearch<'v> {
    value: Finder<'v>,
    range: Range<u64>,
    pub candidates: Vec<(u64, Value)>,
}

impl<'v> ValueSearch<'v> {
    pub fn new(value: &'v [u8], range: Range<u64>) -> ValueSearch<'v> {
        ValueSearch { value: Finder::new(value), range, candidates: Vec::new() }
    }

    /// Examines consecutive entries, of which the first has the position `start`.
    pub fn examine<'e>(&mut self, start: u64, entries: impl IntoIterator<Item = &'e Entry>) {
        let length = self.value.needle().len() as u64;
        for (at, entry) in (start..self.range.end).zip(entries) {
            if at >= self.range.start && entry.value.len() == length {
                self.candidates.push((at, entry.value.clone()));
            }
        }
    }

    /// Examines a tree that stores counts, and records its missing pages in the pager.
    pub fn examine_tree(
        &mut self,
        start: u64,
        tree: &mut Tree,
        pager: &mut Pager,
    ) -> Result<(), CollectionError> {
        let (level, layout) = (tree.height, tree.layout);
        tree.root.as_mut().map_or(Ok(()), |root| self.examine_branch(start, root, level, layout, pager))
    }

    fn examine_branch(
        &mut self,
        mut start: u64,
        branch: &mut Branch,
        level: u8,
        layout: TreeLayout,
        pager: &mut Pager,
    ) -> Result<(), CollectionError> {
        let overlaps = start.max(self.range.start) < start.saturating_add(branch.count).min(self.range.end);
        if !overlaps || level == 0 && !branch.may_hold(&self.value, pager)? {
            return Ok(());
        }
        match branch.open(level, layout, pager)? {
            None => {}
            Some(Node::Leaf(entries)) => self.examine(start, &*entries),
            Some(Node::Inner(children)) => {
                for child in children {
                    self.examine_branch(start, child, level - 1, layout, pager)?;
                    start = start.saturating_add(child.count);
                }
            }
        }
        Ok(())
    }
}

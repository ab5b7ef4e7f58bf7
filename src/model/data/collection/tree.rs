//! A paged B+ tree with lookup by key or by position.
//!
//! Operations only read pages or modify loaded pages in memory. When all operations are done,
//! [`Tree::balance`] restores the page size limits, and [`Tree::write`] passes the modified pages to the
//! pager.

use std::ops::Range;

use bytes::Bytes;

use super::CollectionError;
use super::balance::{balance, separator_key, split_oversized};
use super::encoding::{Reader, put_number};
use super::entry::{Entry, TreeLayout, Value};
use super::page::{Branch, LEVELS_MAX, Node};
use super::pager::Pager;

/// A leaf with more entries is split immediately, because each insertion shifts half of its entries on
/// average.
const OPEN_ENTRIES_MAX: usize = 512;
/// The assumed number of entries on a page that is not in memory. It determines how many neighbouring pages
/// are requested with that page.
const ENTRIES_EXPECTED: u64 = 16;

#[derive(Debug)]
pub(super) struct Tree {
    pub layout: TreeLayout,
    /// The number of entries.
    count: u64,
    /// The number of levels above the leaves.
    pub height: u8,
    pub root: Option<Branch>,
}

/// The position of an entry in a tree, or the position where it would be inserted.
#[derive(Clone, Copy)]
pub(super) enum TreePosition<'k> {
    Start,
    Key(&'k [u8]),
    /// An index from the first entry. Valid only in a tree that stores counts.
    At(u64),
}

impl TreePosition<'_> {
    /// Returns the index of the child that contains this position, and the position within that child.
    fn find_child(self, children: &[Branch]) -> (usize, Self) {
        match self {
            TreePosition::Key(key) => (children[1..].partition_point(|child| child.first <= *key), self),
            TreePosition::Start => (0, self),
            TreePosition::At(mut at) => {
                let last = children.len() - 1;
                for (n, child) in children[..last].iter().enumerate() {
                    if at < child.count {
                        return (n, TreePosition::At(at));
                    }
                    at -= child.count;
                }
                (last, TreePosition::At(at))
            }
        }
    }

    /// Returns the index of the entry in a leaf, or `Err` with the insertion index.
    fn find_in_leaf(self, entries: &[Entry]) -> Result<usize, usize> {
        match self {
            TreePosition::Key(key) => entries.binary_search_by(|entry| entry.key[..].cmp(key)),
            TreePosition::Start => TreePosition::At(0).find_in_leaf(entries),
            TreePosition::At(at) if at < entries.len() as u64 => Ok(at as usize),
            TreePosition::At(_) => Err(entries.len()),
        }
    }
}

/// The state of a range scan in progress.
struct RangeScan {
    entries: Vec<Entry>,
    /// The estimated number of entries on pages that are not in memory.
    missing: u64,
    wanted: u64,
}

impl RangeScan {
    fn remaining(&self) -> u64 {
        self.wanted.saturating_sub(self.entries.len() as u64 + self.missing)
    }
}

impl Tree {
    pub fn new(layout: TreeLayout) -> Tree {
        Tree { layout, count: 0, height: 0, root: None }
    }

    /// Decodes the root reference of a tree from the head.
    pub fn read(layout: TreeLayout, reader: &mut Reader) -> Result<Tree, CollectionError> {
        let count = reader.number()?;
        if count == 0 {
            return Ok(Tree::new(layout));
        }
        let (height, page) = (reader.byte()?, reader.number()?);
        if height > LEVELS_MAX {
            return Err(CollectionError::Damaged("a tree exceeds the maximum height"));
        }
        let root = Branch::stored(page >> 1, page & 1 == 1, if layout.counts { count } else { 0 });
        Ok(Tree { layout, count, height, root: Some(root) })
    }

    /// Passes the modified pages to the pager and appends the root reference to `head`.
    pub fn write(&mut self, pager: &mut Pager, head: &mut Vec<u8>) {
        put_number(head, self.count);
        if let Some(root) = &mut self.root {
            root.write(self.height, self.layout, pager);
            head.push(self.height);
            put_number(head, root.page << 1 | u64::from(root.has_overflow));
        }
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the encoded size of the tree if it consists of a single leaf that is loaded.
    pub fn only_leaf_bytes(&self) -> Option<usize> {
        let node = self.root.as_ref()?.node.as_ref()?;
        matches!(node, Node::Leaf(_)).then(|| node.stored_bytes(self.layout))
    }

    /// Returns an entry if it exists. Records a missing page in the pager instead of failing.
    fn find(&mut self, position: TreePosition, pager: &mut Pager) -> Result<Option<Entry>, CollectionError> {
        let Some(mut branch) = self.root.as_mut() else { return Ok(None) };
        let mut position = position;
        for level in (1..=self.height).rev() {
            let Some(step) = descend(branch, level, self.layout, position, pager)? else { return Ok(None) };
            (_, branch, position) = step;
        }
        let Some(Node::Leaf(entries)) = branch.open(0, self.layout, pager)? else { return Ok(None) };
        Ok(position.find_in_leaf(entries).ok().map(|at| entries[at].clone()))
    }

    /// Records the missing pages on the path to each of `keys`.
    pub fn prefetch<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        pager: &mut Pager,
    ) -> Result<(), CollectionError> {
        keys.into_iter().try_for_each(|key| self.find(TreePosition::Key(key), pager).map(drop))
    }

    pub fn get(
        &mut self,
        position: TreePosition,
        pager: &mut Pager,
    ) -> Result<Option<Entry>, CollectionError> {
        let found = self.find(position, pager)?;
        pager.check_missing()?;
        Ok(found)
    }

    /// Returns up to `wanted` entries, starting at `from`.
    pub fn range(
        &mut self,
        from: TreePosition,
        wanted: u64,
        pager: &mut Pager,
    ) -> Result<Vec<Entry>, CollectionError> {
        let found = self.range_if_loaded(from, wanted, pager)?;
        pager.check_missing()?;
        Ok(found)
    }

    /// Like [`Tree::range`], but records missing pages in the pager instead of failing.
    pub fn range_if_loaded(
        &mut self,
        from: TreePosition,
        wanted: u64,
        pager: &mut Pager,
    ) -> Result<Vec<Entry>, CollectionError> {
        let mut found = RangeScan { entries: Vec::new(), missing: 0, wanted };
        if let Some(root) = &mut self.root {
            gather(root, self.height, self.layout, from, &mut found, pager)?;
        }
        Ok(found.entries)
    }

    /// Returns the number of entries that sort before `key`. The tree must store counts.
    pub fn rank(&mut self, key: &[u8], pager: &mut Pager) -> Result<u64, CollectionError> {
        let Some(mut branch) = self.root.as_mut() else { return Ok(0) };
        let (mut level, mut before) = (self.height, 0);
        loop {
            match branch.open(level, self.layout, pager)? {
                None => return Err(pager.take_missing_error()),
                Some(Node::Leaf(entries)) => {
                    return Ok(before + entries.partition_point(|entry| entry.key < *key) as u64);
                }
                Some(Node::Inner(children)) => {
                    let (at, _) = TreePosition::Key(key).find_child(children);
                    before += children[..at].iter().map(|child| child.count).sum::<u64>();
                    (branch, level) = (&mut children[at], level - 1);
                }
            }
        }
    }

    /// Calls `work` to modify the leaf that contains `position`.
    pub fn change<T>(
        &mut self,
        position: TreePosition,
        pager: &mut Pager,
        work: impl FnOnce(&mut Vec<Entry>, Result<usize, usize>) -> T,
    ) -> Result<T, CollectionError> {
        let root = self.root.get_or_insert_with(|| Branch::new(Bytes::new(), Node::Leaf(Vec::new())));
        let (result, delta) = change(root, self.height, self.layout, position, pager, work)?;
        self.count = self
            .count
            .checked_add_signed(delta)
            .ok_or(CollectionError::Damaged("a tree has more entries than its recorded count"))?;
        if let Some(right) = split_if_full(root, self.layout) {
            let left_half = std::mem::take(root);
            *root = Branch::new(Bytes::new(), Node::Inner(vec![left_half, right]));
            self.height += 1;
        }
        Ok(result)
    }

    /// Inserts or replaces the value of `key` and returns the previous value.
    pub fn put(
        &mut self,
        key: Bytes,
        value: Value,
        pager: &mut Pager,
    ) -> Result<Option<Value>, CollectionError> {
        let name = key.clone();
        self.change(TreePosition::Key(&name), pager, |entries, at| match at {
            Ok(at) => Some(std::mem::replace(&mut entries[at].value, value)),
            Err(at) => {
                entries.insert(at, Entry { key, value });
                None
            }
        })
    }

    /// Removes and returns an entry.
    pub fn take(&mut self, key: &[u8], pager: &mut Pager) -> Result<Option<Entry>, CollectionError> {
        self.change(TreePosition::Key(key), pager, |entries, at| at.ok().map(|at| entries.remove(at)))
    }

    /// Removes the entries at these positions. Leaves that are removed entirely are not read.
    pub fn remove(&mut self, range: Range<u64>, pager: &mut Pager) -> Result<(), CollectionError> {
        if let Some(root) = self.root.as_mut().filter(|_| !range.is_empty()) {
            self.count -= range.end - range.start;
            remove(root, self.height, self.layout, range, pager)?;
        }
        pager.check_missing()
    }

    /// Removes everything.
    pub fn clear(&mut self, pager: &mut Pager) -> Result<(), CollectionError> {
        if let Some(root) = &mut self.root {
            root.clear(self.height, self.layout, pager)?;
            pager.drop_page(root.page);
        }
        *self = Tree::new(self.layout);
        pager.check_missing()
    }

    /// Removes and returns all entries. The tree must consist of a single loaded leaf.
    pub fn take_only_leaf(&mut self, pager: &mut Pager) -> Vec<Entry> {
        let root = std::mem::replace(self, Tree::new(self.layout)).root;
        match root {
            Some(Branch { page, node: Some(Node::Leaf(entries)), .. }) => {
                pager.drop_page(page);
                entries
            }
            _ => unreachable!("the caller checked that the tree is a single loaded leaf"),
        }
    }

    /// Restores the size limits of all modified pages.
    pub fn balance(&mut self, pager: &mut Pager) -> Result<(), CollectionError> {
        let mut siblings: Vec<Branch> = self.root.take().into_iter().collect();
        balance(&mut siblings, self.height, self.layout, pager)?;
        pager.check_missing()?;
        while siblings.len() > 1 {
            siblings = vec![Branch::new(Bytes::new(), Node::Inner(siblings))];
            self.height += 1;
            split_oversized(&mut siblings, self.layout, pager.sizes.page_bytes);
        }
        self.root = siblings.pop();
        // Collapse a root that has only one child.
        while let Some(Branch { page, node: Some(Node::Inner(children)), .. }) = &mut self.root
            && children.len() == 1
        {
            pager.drop_page(*page);
            self.root = children.pop();
            self.height -= 1;
        }
        if self.root.is_none() {
            self.height = 0;
        }
        Ok(())
    }
}

fn gather(
    branch: &mut Branch,
    level: u8,
    layout: TreeLayout,
    from: TreePosition,
    found: &mut RangeScan,
    pager: &mut Pager,
) -> Result<(), CollectionError> {
    let count = branch.count;
    match branch.open(level, layout, pager)? {
        None => {
            found.missing += match from {
                TreePosition::At(at) if layout.counts => count.saturating_sub(at),
                _ => ENTRIES_EXPECTED,
            }
        }
        Some(Node::Leaf(entries)) => {
            let (Ok(start) | Err(start)) = from.find_in_leaf(entries);
            let rest = entries[start..].iter().take(usize::try_from(found.remaining()).unwrap_or(usize::MAX));
            found.entries.extend(rest.cloned());
        }
        Some(Node::Inner(children)) => {
            let (start, mut position) = from.find_child(children);
            for child in &mut children[start..] {
                if found.remaining() == 0 {
                    break;
                }
                gather(child, level - 1, layout, position, found, pager)?;
                position = TreePosition::Start;
            }
        }
    }
    Ok(())
}

/// Finds the child of an inner page that contains `position`. Returns its index, the child and the position within it,
/// or `None` if the page is not in memory.
fn descend<'b, 'k>(
    branch: &'b mut Branch,
    level: u8,
    layout: TreeLayout,
    position: TreePosition<'k>,
    pager: &mut Pager,
) -> Result<Option<(usize, &'b mut Branch, TreePosition<'k>)>, CollectionError> {
    match position {
        TreePosition::Key(key) => branch.open_towards(key, level, layout, pager)?,
        TreePosition::Start | TreePosition::At(_) => _ = branch.open(level, layout, pager)?,
    }
    Ok(match (&mut branch.partial, &mut branch.node) {
        (Some(partial), _) => Some((partial.index, &mut partial.child, position)),
        (_, Some(Node::Inner(children))) => {
            let (at, inside) = position.find_child(children);
            Some((at, &mut children[at], inside))
        }
        _ => None,
    })
}

/// Applies `work` to the leaf that contains `position`. Also returns the change in the number of entries.
fn change<T>(
    branch: &mut Branch,
    level: u8,
    layout: TreeLayout,
    position: TreePosition,
    pager: &mut Pager,
    work: impl FnOnce(&mut Vec<Entry>, Result<usize, usize>) -> T,
) -> Result<(T, i64), CollectionError> {
    let (result, delta) = if level == 0 {
        let Some(Node::Leaf(entries)) = branch.open(level, layout, pager)? else {
            return Err(pager.take_missing_error());
        };
        let (at, before) = (position.find_in_leaf(entries), entries.len());
        (work(entries, at), entries.len() as i64 - before as i64)
    } else {
        let Some((at, child, inside)) = descend(branch, level, layout, position, pager)? else {
            return Err(pager.take_missing_error());
        };
        let result = change(child, level - 1, layout, inside, pager, work)?;
        if let Some(right) = split_if_full(child, layout) {
            let Some(Node::Inner(children)) = branch.open(level, layout, pager)? else {
                unreachable!("the parent of a loaded page is loaded")
            };
            children.insert(at + 1, right);
        }
        result
    };
    branch.mark_changed(layout);
    Ok((result, delta))
}

/// If a leaf has too many entries for efficient insertion, splits off and returns its right half.
fn split_if_full(branch: &mut Branch, layout: TreeLayout) -> Option<Branch> {
    let Some(Node::Leaf(entries)) = &mut branch.node else { return None };
    if entries.len() <= OPEN_ENTRIES_MAX {
        return None;
    }
    let right = entries.split_off(entries.len() / 2);
    let first = separator_key(&entries[entries.len() - 1].key, &right[0].key);
    branch.mark_changed(layout);
    Some(Branch::new(first, Node::Leaf(right)))
}

fn remove(
    branch: &mut Branch,
    level: u8,
    layout: TreeLayout,
    range: Range<u64>,
    pager: &mut Pager,
) -> Result<(), CollectionError> {
    match branch.open(level, layout, pager)? {
        None => return Ok(()),
        Some(Node::Leaf(entries)) => {
            let removed = entries.drain(range.start as usize..range.end as usize);
            removed.for_each(|entry| pager.drop_value(&entry.value));
        }
        Some(Node::Inner(children)) => {
            let mut begin = 0;
            for child in children {
                let end = begin + child.count;
                let part = range.start.clamp(begin, end) - begin..range.end.clamp(begin, end) - begin;
                if part == (0..child.count) {
                    child.clear(level - 1, layout, pager)?;
                } else if !part.is_empty() {
                    remove(child, level - 1, layout, part, pager)?;
                }
                begin = end;
            }
        }
    }
    branch.mark_changed(layout);
    Ok(())
}

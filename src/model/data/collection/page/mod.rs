//! B+ tree pages and their storage format.
//!
//! | bytes | contents |
//! |---|---|
//! | first byte | format version (1) in the upper four bits; level in the lower four, where 0 is a leaf |
//! | rest of a leaf | the entries, in order |
//! | rest of an inner page | the children, in order |
//!
//! An *entry* starts with its key as a string, if the tree has keys. The value follows, if the tree has
//! values. An inline value is its length times two, followed by its bytes. An overflow value is its length
//! times two plus 1, followed by the number of the page that holds only that value.
//!
//! A *child* starts with its page number times two, plus 1 if its subtree has overflow values. If the tree
//! stores counts, the number of entries in the subtree follows. If the tree has keys, a separator string
//! follows: no key in the subtree is smaller than the separator, and every preceding key is. The first child
//! has no separator, because it inherits its parent's.
//!
//! Guarantees: decoding rejects a page that the encoder could not have produced, as far as the page's own
//! bytes reveal that.

mod partial;

use std::ops::Range;

use bytes::Bytes;
use memchr::memmem::Finder;

use super::encoding::{Reader, number_bytes, put_number, put_string};
use super::entry::{Entry, TreeLayout, total_stored_bytes};
use super::pager::Pager;
use super::{CollectionError, PageNumber};
use partial::PartialPage;

const VERSION: u8 = 1 << 4;
const OUT_OF_ORDER: CollectionError = CollectionError::Damaged("a page is empty or out of order");
/// The maximum number of entries to preallocate before decoding a page.
const CAPACITY_MAX: usize = 256;
/// A smaller inner page is always decoded fully. That includes every page with one child, which may have to be collapsed.
const PARTIAL_MIN_BYTES: usize = 24;
/// The maximum height of a tree. At four children per page, this allows more pages than there are page
/// numbers.
pub(super) const LEVELS_MAX: u8 = 15;

/// A reference to a page in a tree, with the page's contents once it is loaded.
#[derive(Debug, Default)]
pub(super) struct Branch {
    /// The lower bound of the subtree: no key in it is smaller, and every preceding key is. A first child
    /// inherits its parent's bound.
    pub first: Bytes,
    /// The number of entries in the subtree, if the tree stores counts.
    pub count: u64,
    /// Whether the subtree has overflow values.
    pub has_overflow: bool,
    /// The page number, or 0 if none has been allocated yet.
    pub page: PageNumber,
    pub node: Option<Node>,
    /// Takes the place of `node` while only one child of an inner page is needed.
    pub partial: Option<Box<PartialPage>>,
    /// Whether this page or a descendant was modified since it was loaded. Unmodified pages need no
    /// rebalancing.
    pub is_changed: bool,
    /// The encoded page as it is currently stored.
    stored: Bytes,
}

#[derive(Debug)]
pub(super) enum Node {
    Leaf(Vec<Entry>),
    Inner(Vec<Branch>),
}

/// A child as its parent page stores it.
struct StoredChild {
    page: PageNumber,
    has_overflow: bool,
    count: u64,
    /// The position of the separator in the parent page. `0..0` if the child inherits its bound.
    first: Range<usize>,
}

impl StoredChild {
    #[inline]
    fn read(layout: TreeLayout, is_first: bool, reader: &mut Reader) -> Result<StoredChild, CollectionError> {
        let page = reader.number()?;
        let count = if layout.counts { reader.number()? } else { 0 };
        let first = if layout.has_keys && !is_first { reader.skip_string()? } else { 0..0 };
        Ok(StoredChild { page: page >> 1, has_overflow: page & 1 == 1, count, first })
    }

    fn into_branch(self, parent: &Branch, page: &Bytes) -> Branch {
        let first = if self.first.end == 0 { parent.first.clone() } else { page.slice(self.first) };
        Branch { first, ..Branch::stored(self.page, self.has_overflow, self.count) }
    }
}

impl Node {
    /// Returns a subtree without entries. It has one leaf, which accepts insertions until rebalancing removes
    /// it.
    fn empty(level: u8) -> Node {
        match level {
            0 => Node::Leaf(Vec::new()),
            _ => Node::Inner(vec![Branch::new(Bytes::new(), Node::empty(level - 1))]),
        }
    }

    pub fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(entries) => entries.is_empty(),
            Node::Inner(children) => children.is_empty(),
        }
    }

    fn count(&self) -> u64 {
        match self {
            Node::Leaf(entries) => entries.len() as u64,
            Node::Inner(children) => children.iter().map(|child| child.count).sum(),
        }
    }

    fn has_overflow(&self) -> bool {
        match self {
            Node::Leaf(entries) => entries.iter().any(|entry| entry.value.is_overflow()),
            Node::Inner(children) => children.iter().any(|child| child.has_overflow),
        }
    }

    pub fn stored_bytes(&self, layout: TreeLayout) -> usize {
        1 + match self {
            Node::Leaf(entries) => total_stored_bytes(entries, layout),
            Node::Inner(children) => children.iter().map(|child| child.stored_bytes(layout)).sum(),
        }
    }

    fn write(&self, level: u8, layout: TreeLayout) -> Bytes {
        let mut out = Vec::with_capacity(self.stored_bytes(layout));
        out.push(VERSION | level);
        match self {
            Node::Leaf(entries) => entries.iter().for_each(|entry| entry.write(layout, &mut out)),
            Node::Inner(children) => {
                for (n, child) in children.iter().enumerate() {
                    child.write_reference(layout, n == 0, &mut out);
                }
            }
        }
        out.into()
    }

    /// Decodes the page that `branch` refers to.
    fn read(branch: &Branch, level: u8, layout: TreeLayout, page: &Bytes) -> Result<Node, CollectionError> {
        let reader = Branch::reader(page, level)?;
        if level == 0 {
            let entries = branch.read_entries(layout, reader)?;
            branch.check_count(layout, Some(entries.len() as u64))?;
            return Ok(Node::Leaf(entries));
        }
        let children = branch.read_children(layout, reader)?;
        branch.check_count(
            layout,
            children.iter().try_fold(0_u64, |sum, child| sum.checked_add(child.count)),
        )?;
        Ok(Node::Inner(children))
    }
}

/// Decoding and encoding.
impl Branch {
    /// Checks the first byte of a page, and returns a reader for the rest.
    fn reader(page: &Bytes, level: u8) -> Result<Reader, CollectionError> {
        let mut reader = Reader::new(page);
        if reader.byte()? != VERSION | level {
            return Err(CollectionError::Damaged("a page has an unexpected version or level"));
        }
        Ok(reader)
    }

    /// Checks the number of entries that this branch's page holds. `None` means that the number overflows.
    fn check_count(&self, layout: TreeLayout, count: Option<u64>) -> Result<(), CollectionError> {
        if layout.counts && count != Some(self.count) {
            return Err(CollectionError::Damaged(
                "the entry count of a page differs from the count in its parent",
            ));
        }
        Ok(())
    }

    fn read_entries(&self, layout: TreeLayout, mut reader: Reader) -> Result<Vec<Entry>, CollectionError> {
        // Most entries take more than 32 bytes, and a page with a long name has only one entry.
        let mut entries: Vec<Entry> = Vec::with_capacity((reader.buffer().len() / 32).min(CAPACITY_MAX));
        while !reader.is_done() {
            entries.push(Entry::read(layout, &mut reader)?);
        }
        let is_sorted = || entries[0].key >= self.first && entries.is_sorted_by(|a, b| a.key < b.key);
        if entries.is_empty() || layout.has_keys && !is_sorted() {
            return Err(OUT_OF_ORDER);
        }
        Ok(entries)
    }

    fn read_children(&self, layout: TreeLayout, mut reader: Reader) -> Result<Vec<Branch>, CollectionError> {
        // Most children take more than 4 bytes.
        let mut children: Vec<Branch> = Vec::with_capacity((reader.buffer().len() / 4).min(CAPACITY_MAX));
        while !reader.is_done() {
            let child = StoredChild::read(layout, children.is_empty(), &mut reader)?;
            children.push(child.into_branch(self, reader.buffer()));
        }
        let is_sorted = !layout.has_keys || children.is_sorted_by(|a, b| a.first < b.first);
        if !is_sorted || children.is_empty() {
            return Err(OUT_OF_ORDER);
        }
        Ok(children)
    }

    /// Appends this branch to its parent page.
    fn write_reference(&self, layout: TreeLayout, is_first: bool, out: &mut Vec<u8>) {
        put_number(out, self.page << 1 | u64::from(self.has_overflow));
        if layout.counts {
            put_number(out, self.count);
        }
        if layout.has_keys && !is_first {
            put_string(out, &self.first);
        }
    }
}

impl Branch {
    /// Creates a branch for a page that is not stored yet.
    pub fn new(first: Bytes, node: Node) -> Branch {
        Branch { first, count: node.count(), node: Some(node), is_changed: true, ..Branch::default() }
    }

    /// Creates a branch for a stored page, without loading it.
    pub fn stored(page: PageNumber, has_overflow: bool, count: u64) -> Branch {
        Branch { page, has_overflow, count, ..Branch::default() }
    }

    /// Takes over the page number and stored contents of `other`.
    pub fn keep_page_of(&mut self, other: &Branch) {
        (self.page, self.stored) = (other.page, other.stored.clone());
    }

    pub fn stored_bytes(&self, layout: TreeLayout) -> usize {
        let count = if layout.counts { number_bytes(self.count) } else { 0 };
        let first =
            if layout.has_keys { number_bytes(self.first.len() as u64) + self.first.len() } else { 0 };
        number_bytes(self.page << 1) + count + first
    }

    /// Loads and returns the contents of the page. If the page is not in memory, the pager records it as
    /// missing and the result is `None`.
    pub fn open(
        &mut self,
        level: u8,
        layout: TreeLayout,
        pager: &mut Pager,
    ) -> Result<Option<&mut Node>, CollectionError> {
        self.decode_fully(level, layout);
        if self.node.is_none() {
            if !self.load(pager)? {
                return Ok(None);
            }
            self.node = Some(Node::read(self, level, layout, &self.stored)?);
        }
        Ok(self.node.as_mut())
    }

    /// Reads the page without decoding it. Returns false if the pager has recorded it as missing.
    fn load(&mut self, pager: &mut Pager) -> Result<bool, CollectionError> {
        if self.stored.is_empty() {
            let Some(page) = pager.read(self.page)? else { return Ok(false) };
            self.stored = page;
        }
        Ok(true)
    }

    /// Whether a search for a value must open this leaf. A missing leaf is recorded, and need not be opened.
    pub fn may_hold(&mut self, value: &Finder, pager: &mut Pager) -> Result<bool, CollectionError> {
        if self.node.is_some() || self.has_overflow {
            return Ok(true);
        }
        Ok(self.load(pager)? && value.find(&self.stored).is_some())
    }

    /// Like [`Branch::open`] for an inner page, but may decode only the child that contains `key`.
    pub fn open_towards(
        &mut self,
        key: &[u8],
        level: u8,
        layout: TreeLayout,
        pager: &mut Pager,
    ) -> Result<(), CollectionError> {
        assert!(level > 0 && layout.has_keys, "only the inner pages of a tree with keys have separators");
        if self.partial.as_ref().is_some_and(|partial| !partial.contains(key)) {
            self.decode_fully(level, layout);
        }
        if self.node.is_none()
            && self.partial.is_none()
            && let Some(page) = pager.read(self.page)?
        {
            if page.len() < PARTIAL_MIN_BYTES {
                self.node = Some(Node::read(self, level, layout, &page)?);
            } else {
                self.partial = Some(Box::new(PartialPage::read(self, key, level, layout, page.clone())?));
            }
            self.stored = page;
        }
        Ok(())
    }

    /// Replaces `partial`, if it is set, with `node`.
    pub fn decode_fully(&mut self, level: u8, layout: TreeLayout) {
        if let Some(partial) = self.partial.take() {
            self.node = Some(Node::Inner(partial.into_children(self, level, layout)));
        }
    }

    /// Marks the page as modified. Call this after every change to the page or a descendant.
    pub fn mark_changed(&mut self, layout: TreeLayout) {
        self.is_changed = true;
        if layout.counts {
            self.count = match &self.partial {
                Some(partial) => partial.count(),
                None => self.node.as_ref().map_or(self.count, Node::count),
            };
        }
    }

    /// Passes the modified pages of this subtree to the pager.
    pub fn write(&mut self, level: u8, layout: TreeLayout, pager: &mut Pager) {
        let page = match (&mut self.partial, &mut self.node) {
            (Some(partial), _) if self.is_changed => {
                partial.child.write(level - 1, layout, pager);
                self.has_overflow = partial.has_overflow();
                partial.write(layout)
            }
            (_, Some(node)) if self.is_changed => {
                if let Node::Inner(children) = node {
                    children.iter_mut().for_each(|child| child.write(level - 1, layout, pager));
                }
                self.has_overflow = node.has_overflow();
                node.write(level, layout)
            }
            _ => return,
        };
        if page == self.stored {
            return;
        }
        if self.page == 0 {
            self.page = pager.allocate_page();
        }
        pager.write(self.page, page.clone());
        self.stored = page;
    }

    /// Deletes all entries of the subtree. Leaves without overflow values are deleted without being read.
    pub fn clear(&mut self, level: u8, layout: TreeLayout, pager: &mut Pager) -> Result<(), CollectionError> {
        if level > 0 || self.has_overflow || self.node.is_some() {
            match self.open(level, layout, pager)? {
                None => return Ok(()),
                Some(Node::Leaf(entries)) => entries.iter().for_each(|entry| pager.drop_value(&entry.value)),
                Some(Node::Inner(children)) => {
                    for child in children {
                        child.clear(level - 1, layout, pager)?;
                        pager.drop_page(child.page);
                    }
                }
            }
        }
        self.node = Some(Node::empty(level));
        self.mark_changed(layout);
        Ok(())
    }
}

//! The pager of an open collection: reads pages, allocates page numbers and buffers changes.
//!
//! Guarantees: each page has only one parent, so corrupt references cannot make a traversal read the same
//! pages forever. The pager writes nothing itself; it returns the pending writes as [`Changes`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::entry::Value;
use super::{Changes, CollectionError, PageNumber, Pages, Sizes};

pub(super) struct Pager<'a> {
    pages: Box<dyn Pages + 'a>,
    pub sizes: Sizes,
    /// The next page number to allocate.
    next: PageNumber,
    /// The first page number allocated since the collection was opened.
    first_new: PageNumber,
    changed: BTreeMap<PageNumber, Option<Bytes>>,
    read: BTreeSet<PageNumber>,
    missing: Vec<PageNumber>,
}

impl<'a> Pager<'a> {
    /// Creates a pager. `next` is the lowest page number that the collection has never used.
    pub fn new(pages: Box<dyn Pages + 'a>, next: PageNumber) -> Pager<'a> {
        let sizes = pages.sizes();
        let (changed, read, missing) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        Pager { pages, sizes, next, first_new: next, changed, read, missing }
    }

    pub fn next(&self) -> PageNumber {
        self.next
    }

    /// See [`Pages::now_ms`].
    pub fn now_ms(&self) -> Option<u64> {
        self.pages.now_ms()
    }

    /// Reads a tree page. A page that is not in memory is recorded as missing, and [`Pager::check_missing`]
    /// reports it.
    pub fn read(&mut self, number: PageNumber) -> Result<Option<Bytes>, CollectionError> {
        if number == 0 || number >= self.next {
            return Err(CollectionError::Damaged("a page number was never allocated"));
        }
        let Some(page) = self.pages.page(number) else {
            self.missing.push(number);
            return Ok(None);
        };
        if !self.read.insert(number) {
            return Err(CollectionError::Damaged("a page has two parents"));
        }
        Ok(Some(page))
    }

    /// Fails with the pages recorded as missing since the last call, if there are any.
    pub fn check_missing(&mut self) -> Result<(), CollectionError> {
        if self.missing.is_empty() { Ok(()) } else { Err(self.take_missing_error()) }
    }

    pub fn take_missing_error(&mut self) -> CollectionError {
        self.missing.sort_unstable();
        self.missing.dedup();
        CollectionError::Missing(std::mem::take(&mut self.missing))
    }

    pub fn allocate_page(&mut self) -> PageNumber {
        self.next += 1;
        self.next - 1
    }

    pub fn write(&mut self, number: PageNumber, page: Bytes) {
        self.changed.insert(number, Some(page));
    }

    /// Deletes a page. Page number 0 denotes a page that is not stored yet, and is ignored.
    pub fn drop_page(&mut self, number: PageNumber) {
        if number >= self.first_new {
            self.changed.remove(&number);
        } else if number > 0 {
            self.changed.insert(number, None);
        }
    }

    /// Moves a value to an overflow page if it is large.
    pub fn overflow_if_large(&mut self, value: Value) -> Value {
        match value {
            Value::Inline(bytes) if bytes.len() > self.sizes.apart_bytes => {
                let (page, length) = (self.allocate_page(), bytes.len() as u64);
                self.write(page, bytes);
                Value::Overflow { page, bytes: length }
            }
            other => other,
        }
    }

    pub fn drop_value(&mut self, value: &Value) {
        if let Value::Overflow { page, .. } = value {
            self.drop_page(*page);
        }
    }

    /// Returns the contents of `values`, reading overflow pages where needed.
    pub fn values<'v>(
        &mut self,
        values: impl IntoIterator<Item = &'v Value>,
    ) -> Result<Vec<Bytes>, CollectionError> {
        let mut found = Vec::new();
        for value in values {
            match value {
                Value::Inline(bytes) => found.push(bytes.clone()),
                Value::Overflow { page, bytes } => {
                    let own = self.changed.get(page).cloned().flatten();
                    match own.or_else(|| self.pages.page(*page)) {
                        Some(value) if value.len() as u64 == *bytes => found.push(value),
                        Some(_) => {
                            return Err(CollectionError::Damaged(
                                "the length of a value differs from its recorded length",
                            ));
                        }
                        None => self.missing.push(*page),
                    }
                }
            }
        }
        self.check_missing()?;
        Ok(found)
    }

    /// Returns the pending writes. `head` is `None` if the collection is empty.
    pub fn finish(self, head: Option<Vec<u8>>) -> Changes {
        Changes { head: head.map(Bytes::from), pages: self.changed }
    }
}

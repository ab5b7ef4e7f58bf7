//! Lazy loading of large values: a version whose value stays on the disk until a reader needs it.
//!
//! A large row has a data block of its own, and its index entry has an *outline* of the row: everything but the bytes of
//! the value (see `format`). Counts, deletions and scans that pass over the row therefore read only the index.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::data::row::Version;

use super::block::Block;
use super::error::RunError;
use super::format::Outline;
use super::run::{ReadMode, Run};

/// A version whose value may not have been read yet. It keeps its run open.
pub struct LazyVersion<'a> {
    head: Cow<'a, Version>,
    unread: Option<Box<UnreadValue>>,
}

struct UnreadValue {
    run: Arc<Run>,
    index: Block,
    entry: usize,
    bytes: usize,
    mode: ReadMode,
}

impl<'a> LazyVersion<'a> {
    /// The version that an entry of an index outlines, if the entry has an outline.
    pub(crate) fn outlined(run: &Arc<Run>, index: &Block, entry: usize, mode: ReadMode) -> Option<Self> {
        let Outline { head, value_bytes: bytes } = Outline::in_entry(index.row(entry))?;
        let unread = UnreadValue { run: run.clone(), index: index.clone(), entry, bytes, mode };
        Some(LazyVersion { head: Cow::Owned(head.to_version()), unread: Some(Box::new(unread)) })
    }

    /// The version without any further read: a value that is still on the disk appears empty.
    #[inline]
    pub fn head(&self) -> &Version {
        &self.head
    }

    /// The size of the value, whether or not it has been read.
    #[inline]
    pub fn value_bytes(&self) -> usize {
        self.unread.as_ref().map_or(self.resident_bytes(), |unread| unread.bytes)
    }

    /// The size of the value if it is in memory, and otherwise 0.
    #[inline]
    pub fn resident_bytes(&self) -> usize {
        self.head.value.as_ref().map_or(0, Bytes::len)
    }

    /// The version with an empty value. A tombstone stays a tombstone.
    pub fn without_value(&self) -> Version {
        Version { value: self.head.value.as_ref().map(|_| Bytes::new()), ..*self.head }
    }

    /// The whole version.
    ///
    /// # Errors
    /// `Damaged`, `Io`, and in a nonblocking read `WouldBlock`.
    #[inline]
    pub fn load(self) -> Result<Cow<'a, Version>, RunError> {
        match self.unread {
            None => Ok(self.head),
            Some(unread) => Ok(Cow::Owned(Version { value: Some(unread.read()?), ..*self.head })),
        }
    }
}

impl From<Version> for LazyVersion<'_> {
    #[inline]
    fn from(version: Version) -> Self {
        LazyVersion { head: Cow::Owned(version), unread: None }
    }
}

impl<'a> From<&'a Version> for LazyVersion<'a> {
    #[inline]
    fn from(version: &'a Version) -> Self {
        LazyVersion { head: Cow::Borrowed(version), unread: None }
    }
}

impl UnreadValue {
    /// The value shares the memory of its block, which holds no other row.
    fn read(&self) -> Result<Bytes, RunError> {
        let block = self.run.data_block(self.index.row(self.entry), self.mode)?;
        Ok(block.share(block.last_row().value.unwrap_or_default()))
    }
}

//! A run that is restricted to a key range, like a virtual SSTable in Pebble.
//!
//! After a split, two shards share one file, and each sees only its own keys. A shard that regains a range by a merge
//! must not see the stale rows that it once had there, so bounds can only narrow. Every read of rows passes through
//! this module.

use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;

use super::cursor::{Cursor, Direction};
use super::error::RunError;
use super::filter::KeyHash;
use super::format::{Outline, Section};
use super::lazy::LazyVersion;
use super::lookup::Finger;
use super::run::{ReadMode, Run};

/// The rows of a run that are within a key range. Clones share the run.
#[derive(Clone)]
pub struct BoundedRun {
    run: Arc<Run>,
    bounds: KeyRange,
}

/// A cursor that ends at the bounds of its run, or of the requested range if those are narrower.
pub struct BoundedCursor {
    /// `None` if the section has no row to start from.
    cursor: Option<Cursor>,
    range: KeyRange,
    direction: Direction,
    has_ended: bool,
}

/// Returns the newest version of `key` at or below `at` in a stack of runs, which is ordered newest first. Tombstones
/// and expired versions are returned too.
///
/// # Errors
/// `Damaged`, `Io`, and in a nonblocking read `WouldBlock`.
pub fn get<'a>(
    stack: impl IntoIterator<Item = &'a BoundedRun>,
    key: &Key,
    at: Timestamp,
    mode: ReadMode,
) -> Result<Option<Version>, RunError> {
    get_lazy(stack, key, at, mode)?.map(|version| Ok(version.load()?.into_owned())).transpose()
}

/// Like [`get`], but leaves a large value on the disk.
///
/// # Errors
/// Those of [`get`].
pub fn get_lazy<'a>(
    stack: impl IntoIterator<Item = &'a BoundedRun>,
    key: &Key,
    at: Timestamp,
    mode: ReadMode,
) -> Result<Option<LazyVersion<'static>>, RunError> {
    Finger::default().get_lazy(stack, key, at, mode)
}

impl Finger {
    /// Like [`get_lazy`], but cheaper if the key is near the previous one.
    ///
    /// # Errors
    /// Those of [`get`].
    pub fn get_lazy<'a>(
        &mut self,
        stack: impl IntoIterator<Item = &'a BoundedRun>,
        key: &Key,
        at: Timestamp,
        mode: ReadMode,
    ) -> Result<Option<LazyVersion<'static>>, RunError> {
        let hash = KeyHash::of(key.as_bytes());
        for BoundedRun { run, bounds } in stack {
            if bounds.contains(key)
                && run.description().stamp_min.is_some_and(|oldest| oldest <= at.0)
                && let Some(version) = run.get(key.as_bytes(), hash, at, mode, self)?
            {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }
}

impl BoundedRun {
    pub fn new(run: Arc<Run>, bounds: KeyRange) -> BoundedRun {
        BoundedRun { run, bounds }
    }

    pub fn run(&self) -> &Arc<Run> {
        &self.run
    }

    pub fn bounds(&self) -> &KeyRange {
        &self.bounds
    }

    /// The rows that are also within `range`. Returns `None` if there are certainly none.
    pub fn narrowed(&self, range: &KeyRange) -> Option<BoundedRun> {
        let bounds = self.bounds.intersection(range);
        self.may_have_rows_in(&bounds).then(|| BoundedRun { run: self.run.clone(), bounds })
    }

    /// Whether the file has rows outside the bounds, which must not be sent to another node.
    pub fn has_foreign_rows(&self) -> bool {
        let description = self.run.description();
        let is_within = |key: &[u8]| self.bounds.contains_stored(key);
        description.newest.rows > 0
            && !(is_within(&description.first_key) && is_within(&description.last_key))
    }

    /// Calls `visit` in key order with the last key and the size of each data block that ends within the bounds. That is
    /// its stored size, or that of its outlined value if larger. This reads only indexes.
    ///
    /// # Errors
    /// Those of [`get`].
    pub fn for_each_block(
        &self,
        section: Section,
        mode: ReadMode,
        mut visit: impl FnMut(&[u8], u64),
    ) -> Result<(), RunError> {
        let Some(root) = self.run.root(section) else { return Ok(()) };
        for group in root.iter().skip_while(|group| group.key < self.bounds.start.as_bytes()) {
            let index = self.run.index_block(group, mode)?;
            for entry in index.iter().filter(|entry| self.bounds.contains_stored(entry.key)) {
                let value_bytes = Outline::in_entry(entry).map_or(0, |outline| outline.value_bytes as u64);
                visit(entry.key, value_bytes.max(self.run.handle(entry)?.bytes.into()));
            }
            if !self.bounds.contains_stored(group.key) {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn cursor(
        &self,
        section: Section,
        range: &KeyRange,
        direction: Direction,
        mode: ReadMode,
    ) -> Result<BoundedCursor, RunError> {
        let range = self.bounds.intersection(range);
        let from = match direction {
            Direction::Forward => Some(&range.start),
            Direction::Reverse => range.end.as_ref(),
        };
        let cursor = match self.may_have_rows_in(&range) {
            true => Cursor::seek(&self.run, section, from.map(Key::as_bytes), direction, mode)?,
            false => None,
        };
        let mut bounded = BoundedCursor { cursor, range, direction, has_ended: false };
        bounded.has_ended = bounded.is_past_range();
        Ok(bounded)
    }

    fn may_have_rows_in(&self, range: &KeyRange) -> bool {
        let description = self.run.description();
        !range.is_empty()
            && range.start.as_bytes() <= &description.last_key[..]
            && range.end.as_ref().is_none_or(|end| &description.first_key[..] < end.as_bytes())
    }
}

impl BoundedCursor {
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.cursor.as_ref().filter(|_| !self.has_ended).map(Cursor::key)
    }

    /// The cursor, if it is at a row within the bounds.
    #[inline]
    pub fn current(&mut self) -> Option<&mut Cursor> {
        self.cursor.as_mut().filter(|_| !self.has_ended)
    }

    /// Moves to the next row. After an error, the cursor is still at the same row.
    pub fn advance(&mut self) -> Result<(), RunError> {
        if let Some(cursor) = self.cursor.as_mut().filter(|_| !self.has_ended) {
            self.has_ended = !cursor.step()? || self.is_past_range();
        }
        Ok(())
    }

    pub fn blocks_read(&self) -> u64 {
        self.cursor.as_ref().map_or(0, Cursor::blocks_read)
    }

    /// Checks only the end that the cursor moves towards, because it started within the other end.
    fn is_past_range(&self) -> bool {
        self.key().is_none_or(|key| match self.direction {
            Direction::Forward => self.range.end.as_ref().is_some_and(|end| key >= end.as_bytes()),
            Direction::Reverse => key < self.range.start.as_bytes(),
        })
    }
}

//! A k-way merge over a stack of runs.
//!
//! Cursors are ordered by key, and then by their position in the stack, which also orders the versions of a key. They
//! are kept in a sorted list instead of a heap: a stack has few runs, and its base supplies most rows, so a step usually
//! leaves the order as it is.
//!
//! A merge keeps its runs open, and can be paused between any two rows. It returns tombstones and expired versions.

use std::cmp::Ordering;

use nodenomad_model::data::key::KeyRange;

use super::bounded::{BoundedCursor, BoundedRun};
use super::cursor::{Cursor, Direction};
use super::error::RunError;
use super::format::Section;
use super::lazy::LazyVersion;
use super::row::Row;
use super::run::ReadMode;

/// The rows of a stack of runs within a key range.
pub struct Merge {
    /// One per run and section, in the order of the stack.
    cursors: Vec<BoundedCursor>,
    /// The cursors that are at a row. The first one has the current row.
    order: Vec<usize>,
    sections: &'static [Section],
    direction: Direction,
    /// Whether the caller has received the current row.
    is_row_returned: bool,
}

impl Merge {
    /// Yields the newest version of each key. The stack is ordered newest first.
    ///
    /// # Errors
    /// `Damaged`, `Io`, and in a nonblocking read `WouldBlock`.
    pub fn newest<'a>(
        stack: impl IntoIterator<Item = &'a BoundedRun>,
        range: &KeyRange,
        direction: Direction,
        mode: ReadMode,
    ) -> Result<Merge, RunError> {
        Merge::new(stack, &[Section::Newest], range, direction, mode)
    }

    /// Yields all versions by ascending key and descending timestamp, which is the order that a writer requires.
    ///
    /// # Errors
    /// Those of [`Merge::newest`].
    pub fn all_versions<'a>(
        stack: impl IntoIterator<Item = &'a BoundedRun>,
        range: &KeyRange,
        mode: ReadMode,
    ) -> Result<Merge, RunError> {
        Merge::new(stack, &[Section::Newest, Section::Older], range, Direction::Forward, mode)
    }

    fn new<'a>(
        stack: impl IntoIterator<Item = &'a BoundedRun>,
        sections: &'static [Section],
        range: &KeyRange,
        direction: Direction,
        mode: ReadMode,
    ) -> Result<Merge, RunError> {
        let mut cursors = Vec::new();
        for run in stack {
            for section in sections {
                cursors.push(run.cursor(*section, range, direction, mode)?);
            }
        }
        let mut order = Vec::from_iter((0..cursors.len()).filter(|n| cursors[*n].key().is_some()));
        let merge = Merge { cursors, order: Vec::new(), sections, direction, is_row_returned: false };
        order.sort_by(|a, b| merge.compare(*a, *b));
        Ok(Merge { order, ..merge })
    }

    /// Returns the next row, or `None` at the end.
    ///
    /// # Errors
    /// Those of [`Merge::newest`]. A call after an error attempts the same step again.
    pub fn next_row(&mut self) -> Result<Option<Row<'_>>, RunError> {
        self.next_with(Cursor::row)
    }

    /// Like [`Merge::next_row`], but leaves a large value on the disk.
    ///
    /// # Errors
    /// Those of [`Merge::next_row`].
    pub fn next_lazy(&mut self) -> Result<Option<(&[u8], LazyVersion<'static>)>, RunError> {
        self.next_with(Cursor::lazy_row)
    }

    fn next_with<'a, T>(
        &'a mut self,
        read: impl FnOnce(&'a mut Cursor) -> Result<T, RunError>,
    ) -> Result<Option<T>, RunError> {
        if let Some(&current) = self.order.first().filter(|_| self.is_row_returned) {
            let skips_older = self.sections == [Section::Newest];
            while skips_older && self.order.get(1).is_some_and(|next| self.key(*next) == self.key(current)) {
                self.advance(1)?;
            }
            self.advance(0)?;
        }
        let Some(&current) = self.order.first() else { return Ok(None) };
        let row = self.cursors[current].current().map(read).transpose();
        self.is_row_returned = row.is_ok();
        row
    }

    /// The data blocks read so far from all runs but the last, which a full compaction would have saved.
    pub fn extra_blocks(&self) -> u64 {
        self.cursors.iter().rev().skip(self.sections.len()).map(BoundedCursor::blocks_read).sum()
    }

    /// Advances the cursor at this position of `order`, and restores the order.
    fn advance(&mut self, position: usize) -> Result<(), RunError> {
        let moved = self.order[position];
        self.cursors[moved].advance()?;
        if self.cursors[moved].key().is_none() {
            self.order.remove(position);
            return Ok(());
        }
        let later = self.order[position + 1..].iter();
        let passed = later.take_while(|other| self.compare(**other, moved).is_lt()).count();
        self.order[position..=position + passed].rotate_left(1);
        Ok(())
    }

    fn compare(&self, a: usize, b: usize) -> Ordering {
        let by_key = match self.direction {
            Direction::Forward => self.key(a).cmp(&self.key(b)),
            Direction::Reverse => self.key(b).cmp(&self.key(a)),
        };
        by_key.then(a.cmp(&b))
    }

    fn key(&self, cursor: usize) -> Option<&[u8]> {
        self.cursors[cursor].key()
    }
}

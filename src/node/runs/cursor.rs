//! A cursor over one section of a run, which moves in one direction.
//!
//! The cursor is a path from the root through an index to a row. It ignores key bounds (see `bounded`). A step changes
//! the path only after all its reads have succeeded, so an error never makes the cursor skip rows.
//!
//! The cursor does not read the block of a large row when it arrives there, because the index has the row's key. A row
//! that is out of range, or hidden by a newer run, thus costs no read.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;

use super::block::Block;
use super::error::RunError;
use super::format::{Section, has_single_row};
use super::lazy::LazyVersion;
use super::row::Row;
use super::run::{ReadMode, Run};

/// Bytes that a bulk cursor reads at once, unless its group ends earlier or one block is larger.
const READ_AHEAD_BYTES: u64 = 128 << 10;

/// The order in which a scan visits keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Forward,
    Reverse,
}

/// A position in a section. It is always at a row.
pub struct Cursor {
    reader: DataReader,
    root: Position,
    index: Position,
    /// `None` at the only row of a block that has not been read.
    data: Option<Position>,
    blocks_read: u64,
}

/// A row of a block.
struct Position {
    block: Block,
    row: usize,
}

/// Reads the data blocks of a cursor.
struct DataReader {
    run: Arc<Run>,
    direction: Direction,
    mode: ReadMode,
    /// The bytes that were read ahead, and their offset in the file.
    window: Bytes,
    window_offset: u64,
}

impl Cursor {
    /// Returns a cursor at the first row at or after `key`, or in reverse at the last row before `key`. `None` stands
    /// for a key above all others. Returns no cursor if there is no such row.
    pub fn seek(
        run: &Arc<Run>,
        section: Section,
        key: Option<&[u8]>,
        direction: Direction,
        mode: ReadMode,
    ) -> Result<Option<Cursor>, RunError> {
        let seek_in = |block: Block| {
            let row = key.map_or(block.rows() - 1, |key| block.seek((key, Reverse(Timestamp::MAX))));
            Position { block, row }
        };
        let Some(root) = run.root(section).cloned().map(seek_in) else { return Ok(None) };
        let are_all_before = key.is_none_or(|key| root.row().key < key);
        if are_all_before && direction == Direction::Forward {
            return Ok(None);
        }
        let mut reader =
            DataReader { run: run.clone(), direction, mode, window: Bytes::new(), window_offset: 0 };
        let index = seek_in(run.index_block(root.row(), mode)?);
        let data = reader.read_shared(&index)?.map(seek_in);
        let mut cursor = Cursor { reader, root, index, data, blocks_read: 1 };
        let is_at_row = direction == Direction::Forward || are_all_before || cursor.step()?;
        Ok(is_at_row.then_some(cursor))
    }

    #[inline]
    pub fn key(&self) -> &[u8] {
        self.data.as_ref().unwrap_or(&self.index).row().key
    }

    /// The current row, whose block is read if necessary.
    #[inline]
    pub fn row(&mut self) -> Result<Row<'_>, RunError> {
        match &mut self.data {
            Some(data) => Ok(data.row()),
            unread => Ok(unread.insert(Position { block: self.reader.read(&self.index)?, row: 0 }).row()),
        }
    }

    /// The current key and version, without a read if the index outlines the row.
    #[inline]
    pub fn lazy_row(&mut self) -> Result<(&[u8], LazyVersion<'static>), RunError> {
        let DataReader { run, mode, .. } = &self.reader;
        if self.data.is_none()
            && let Some(version) = LazyVersion::outlined(run, &self.index.block, self.index.row, *mode)
        {
            return Ok((self.key(), version));
        }
        self.row().map(|row| (row.key, row.to_version().into()))
    }

    /// The number of data blocks that the cursor has visited.
    pub fn blocks_read(&self) -> u64 {
        self.blocks_read
    }

    /// Moves to the next row. Returns false, and stays, if there is none.
    pub fn step(&mut self) -> Result<bool, RunError> {
        let direction = self.reader.direction;
        if let Some(data) = &mut self.data
            && let Some(row) = data.next_row(direction)
        {
            data.row = row;
            return Ok(true);
        }
        let (root_row, index) = match self.index.next_row(direction) {
            Some(row) => (self.root.row, Position { row, block: self.index.block.clone() }),
            None => {
                let Some(row) = self.root.next_row(direction) else { return Ok(false) };
                let block = self.reader.run.index_block(self.root.block.row(row), self.reader.mode)?;
                (row, Position::first(block, direction))
            }
        };
        self.data = self.reader.read_shared(&index)?.map(|block| Position::first(block, direction));
        self.index = index;
        self.root.row = root_row;
        self.blocks_read += 1;
        Ok(true)
    }
}

impl Position {
    fn first(block: Block, direction: Direction) -> Position {
        let row = match direction {
            Direction::Forward => 0,
            Direction::Reverse => block.rows() - 1,
        };
        Position { block, row }
    }

    #[inline]
    fn row(&self) -> Row<'_> {
        self.block.row(self.row)
    }

    fn next_row(&self, direction: Direction) -> Option<usize> {
        match direction {
            Direction::Forward => Some(self.row + 1).filter(|next| *next < self.block.rows()),
            Direction::Reverse => self.row.checked_sub(1),
        }
    }
}

impl DataReader {
    /// Reads the block that `index` is at, unless the block is known to have only one row.
    fn read_shared(&mut self, index: &Position) -> Result<Option<Block>, RunError> {
        (!has_single_row(index.row())).then(|| self.read(index)).transpose()
    }

    /// Reads the block that `index` is at.
    fn read(&mut self, index: &Position) -> Result<Block, RunError> {
        let run = &self.run;
        let entry = index.row();
        if self.mode != ReadMode::Bulk || self.direction == Direction::Reverse {
            return run.data_block(entry, self.mode);
        }
        let range = run.range_of(run.handle(entry)?)?;
        if range.start < self.window_offset || range.end > self.window_offset + self.window.len() as u64 {
            let group_end = run.range_of(run.handle(index.block.last_row())?)?.end;
            let end = group_end.min(range.start + READ_AHEAD_BYTES).max(range.end);
            self.window = run.read(range.start..end, self.mode)?;
            self.window_offset = range.start;
        }
        let in_window = |offset: u64| (offset - self.window_offset) as usize;
        let stored = self.window.slice(in_window(range.start)..in_window(range.end));
        run.check_data(entry, run.decode(range.start, stored)?)
    }
}

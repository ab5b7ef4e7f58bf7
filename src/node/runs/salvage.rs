//! Reads the intact blocks of a damaged run, and says which keys the other blocks stood for.
//!
//! An index entry has the last key of its block, so a block stands for the keys after the previous entry, up to its own.
//! The same holds for a group and the root. Only the newest section is read, so damage to filters and to older versions
//! loses nothing.
//!
//! | damaged | lost keys |
//! |---|---|
//! | a data block | those of the block |
//! | an index block | those of its group |
//! | the root, the footer, or the length or presence of the file | all from the run's first key to its last |

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;

use super::block::Block;
use super::description::RunDescription;
use super::error::RunError;
use super::format::Section;
use super::run::{ReadContext, ReadMode, Run, RunSource};

/// A run that may be damaged.
pub struct SalvagedRun {
    /// `None` if the run cannot be opened.
    run: Option<Arc<Run>>,
    /// The keys within the run's bounds, from its first key to its last.
    span: KeyRange,
}

/// A range of keys that a run stores in one block, has lost, or has no rows for.
pub struct Extent {
    pub range: KeyRange,
    pub is_lost: bool,
    block: Option<Block>,
}

impl SalvagedRun {
    /// Opens the rows of a run that are within `bounds`.
    ///
    /// # Errors
    /// `Io` if the file cannot be read for another reason than damage. `Damaged` if the description is invalid.
    pub fn open(
        source: RunSource,
        description: RunDescription,
        bounds: &KeyRange,
        context: &ReadContext,
    ) -> Result<SalvagedRun, RunError> {
        if description.newest.rows == 0 {
            return Ok(SalvagedRun { run: None, span: KeyRange::new(Key::FIRST, Some(Key::FIRST)) });
        }
        let run = if_intact(Run::open_sections(source, description.clone(), context, &[Section::Newest]))?;
        // The run's own keys are preferred, because the description may come from a corrupt manifest.
        let mut first_block = None;
        let mut last_key = &description.last_key[..];
        if let Some(run) = &run
            && let Some(root) = run.root(Section::Newest)
        {
            let index = run.index_block(root.row(0), ReadMode::Cached);
            first_block = if_intact(index.and_then(|index| run.data_block(index.row(0), ReadMode::Cached)))?;
            last_key = root.last_row().key;
        }
        let first_key = first_block.as_ref().map_or(&description.first_key[..], |block| block.row(0).key);
        let span =
            KeyRange::new(to_key(first_key)?, Some(to_key(last_key)?.successor())).intersection(bounds);
        Ok(SalvagedRun { run, span })
    }

    /// The first extent of `range`, which must not be empty.
    ///
    /// # Errors
    /// Those of [`SalvagedRun::open`].
    pub fn extent(&self, range: &KeyRange) -> Result<Extent, RunError> {
        let before = |end: Option<Key>| range.intersection(&KeyRange::new(Key::FIRST, end));
        if !self.span.contains(&range.start) {
            let end = (range.start < self.span.start).then(|| self.span.start.clone());
            return Ok(Extent { range: before(end), is_lost: false, block: None });
        }
        let Some((run, root)) = self.run.as_ref().and_then(|run| Some((run, run.root(Section::Newest)?)))
        else {
            return Ok(Extent { range: range.intersection(&self.span), is_lost: true, block: None });
        };
        let extent = |last_key: &[u8], block: Option<Block>| -> Result<Extent, RunError> {
            let range = before(Some(to_key(last_key)?.successor())).intersection(&self.span);
            Ok(Extent { range, is_lost: block.is_none(), block })
        };
        let target = (range.start.as_bytes(), Reverse(Timestamp::MAX));
        let group = root.row(root.seek(target));
        let Some(index) = if_intact(run.index_block(group, ReadMode::Cached))? else {
            return extent(group.key, None);
        };
        let entry = index.row(index.seek(target));
        extent(entry.key, if_intact(run.data_block(entry, ReadMode::Cached))?)
    }
}

impl Extent {
    /// The newest version of each key in `range`, which must be a part of the extent. Tombstones are included.
    ///
    /// # Errors
    /// `Damaged` if a key is invalid.
    pub fn rows(&self, range: &KeyRange) -> Result<Vec<(Key, Version)>, RunError> {
        let rows = self.block.iter().flat_map(Block::iter).filter(|row| range.contains_stored(row.key));
        rows.map(|row| Ok((to_key(row.key)?, row.to_version()))).collect()
    }
}

fn if_intact<T>(read: Result<T, RunError>) -> Result<Option<T>, RunError> {
    match read {
        Err(RunError::Damaged(_)) => Ok(None),
        read => read.map(Some),
    }
}

fn to_key(stored: &[u8]) -> Result<Key, RunError> {
    Key::from_internal(Bytes::copy_from_slice(stored))
        .map_err(|error| RunError::Damaged(format!("a stored key is invalid: {error}")))
}

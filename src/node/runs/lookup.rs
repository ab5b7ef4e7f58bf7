//! Point lookups in one run: a Bloom filter, and then a binary search of the root, an index and a data block.
//!
//! A [`Finger`] keeps the data block of the previous lookup, so that keys in ascending order skip all other steps.
//!
//! These lookups ignore key bounds, so they are not public (see `bounded`).

use std::cmp::Reverse;
use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;

use super::block::Block;
use super::cache::RunId;
use super::error::RunError;
use super::filter::KeyHash;
use super::format::Section;
use super::lazy::LazyVersion;
use super::row::{Row, SortKey};
use super::run::{ReadMode, Run};

/// The data block that a series of lookups has read last, with the ID of its run. The runs must share one cache.
#[derive(Default)]
pub struct Finger(Option<(RunId, Block)>);

impl Finger {
    /// The kept block, if it is the one that would have the newest version of `key` in `run`.
    fn block_for(&self, run: &Run, key: &[u8]) -> Option<&Block> {
        let (_, block) = self.0.as_ref().filter(|(id, _)| *id == run.id)?;
        (block.row(0).key <= key && key <= block.last_row().key).then_some(block)
    }
}

fn version_in_block(block: &Block, target: SortKey<'_>) -> Option<LazyVersion<'static>> {
    let row = block.row(block.seek(target));
    (row.key == target.0).then(|| row.to_version().into())
}

impl Run {
    /// The newest version of `key` at or below `at`.
    pub(crate) fn get(
        self: &Arc<Run>,
        key: &[u8],
        hash: KeyHash,
        at: Timestamp,
        mode: ReadMode,
        finger: &mut Finger,
    ) -> Result<Option<LazyVersion<'static>>, RunError> {
        let any_version = (key, Reverse(Timestamp::MAX));
        let newest = match finger.block_for(self, key) {
            Some(block) => version_in_block(block, any_version),
            None => {
                let Some(group) = self.group_of(Section::Newest, any_version) else { return Ok(None) };
                if !self.may_contain(group, hash, mode)? {
                    return Ok(None);
                }
                self.version_in(group, any_version, mode, finger)?
            }
        };
        if newest.as_ref().is_none_or(|newest| newest.head().stamp <= at) {
            return Ok(newest);
        }
        let target = (key, Reverse(at));
        let Some(group) = self.group_of(Section::Older, target) else { return Ok(None) };
        self.version_in(group, target, mode, &mut Finger::default())
    }

    /// The root's entry for the first group that has a row at or after `target`.
    fn group_of(&self, section: Section, target: SortKey<'_>) -> Option<Row<'_>> {
        let root = self.root(section)?;
        Some(root.row(root.seek(target))).filter(|group| group.sort_key() >= target)
    }

    /// The first row of a group at or after `target`, if that row has the target's key.
    fn version_in(
        self: &Arc<Run>,
        group: Row<'_>,
        target: SortKey<'_>,
        mode: ReadMode,
        finger: &mut Finger,
    ) -> Result<Option<LazyVersion<'static>>, RunError> {
        let index = self.index_block(group, mode)?;
        let position = index.seek(target);
        let entry = index.row(position);
        if let Some(version) = LazyVersion::outlined(self, &index, position, mode) {
            return Ok((entry.key == target.0).then_some(version));
        }
        let (_, block) = finger.0.insert((self.id, self.data_block(entry, mode)?));
        Ok(version_in_block(block, target))
    }
}

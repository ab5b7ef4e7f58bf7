//! Point lookups in one run: a Bloom filter, and then a binary search of the root, an index and a data block.
//!
//! These lookups ignore key bounds, so they are not public (see `bounded`).

use std::cmp::Reverse;
use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;

use super::error::RunError;
use super::filter::KeyHash;
use super::format::Section;
use super::lazy::LazyVersion;
use super::row::{Row, SortKey};
use super::run::{ReadMode, Run};

impl Run {
    /// The newest version of `key` at or below `at`.
    pub(crate) fn get(
        self: &Arc<Run>,
        key: &[u8],
        hash: KeyHash,
        at: Timestamp,
        mode: ReadMode,
    ) -> Result<Option<LazyVersion<'static>>, RunError> {
        let any_version = (key, Reverse(Timestamp::MAX));
        let Some(group) = self.group_of(Section::Newest, any_version) else { return Ok(None) };
        if !self.may_contain(group, hash, mode)? {
            return Ok(None);
        }
        let newest = self.version_in(group, any_version, mode)?;
        if newest.as_ref().is_none_or(|newest| newest.head().stamp <= at) {
            return Ok(newest);
        }
        let target = (key, Reverse(at));
        let Some(group) = self.group_of(Section::Older, target) else { return Ok(None) };
        self.version_in(group, target, mode)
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
    ) -> Result<Option<LazyVersion<'static>>, RunError> {
        let index = self.index_block(group, mode)?;
        let position = index.seek(target);
        let entry = index.row(position);
        if let Some(version) = LazyVersion::outlined(self, &index, position, mode) {
            return Ok((entry.key == target.0).then_some(version));
        }
        let block = self.data_block(entry, mode)?;
        let row = block.row(block.seek(target));
        Ok((row.key == target.0).then(|| row.to_version().into()))
    }
}

//! The MVCC version chain of one key in a memtable.
//!
//! A chain has at least one version, and is ordered by timestamp. Versions that no read at or above a
//! watermark can see can be pruned.

use std::collections::VecDeque;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::row::Version;

/// Memory used per version, in addition to its value.
const VERSION_OVERHEAD_BYTES: usize = 80;

/// The versions of one key; never empty.
#[derive(Clone)]
pub struct VersionChain {
    newest: Version,
    /// Oldest first. Most keys have no older versions, and then this takes only one pointer.
    #[expect(clippy::box_collection, reason = "24 bytes less for every key")]
    older: Option<Box<VecDeque<Version>>>,
}

impl VersionChain {
    pub fn new(newest: Version) -> VersionChain {
        VersionChain { newest, older: None }
    }

    /// The newest version.
    pub fn newest(&self) -> &Version {
        &self.newest
    }

    /// The newest version at or below `at`, or the newest overall if `at` is `None`.
    pub fn version_at(&self, at: Option<Timestamp>) -> Option<&Version> {
        match at {
            Some(at) if self.newest.stamp > at => {
                let older = self.older.as_ref()?;
                let later = older.partition_point(|version| version.stamp <= at);
                older.get(later.checked_sub(1)?)
            }
            _ => Some(&self.newest),
        }
    }

    /// All versions, newest first.
    pub fn iter(&self) -> impl Iterator<Item = &Version> {
        std::iter::once(&self.newest).chain(self.older.iter().flat_map(|older| older.iter().rev()))
    }

    /// Adds a version that is newer than all others.
    pub fn push(&mut self, version: Version) {
        let replaced = std::mem::replace(&mut self.newest, version);
        self.older.get_or_insert_default().push_back(replaced);
    }

    /// Drops the versions that were replaced at or below `watermark`. Returns the bytes freed.
    pub fn prune(&mut self, watermark: Timestamp) -> usize {
        let Some(older) = &mut self.older else { return 0 };
        let mut freed = 0;
        while let Some(oldest) = older.front() {
            let replaced_at = older.get(1).unwrap_or(&self.newest).stamp;
            if replaced_at > watermark {
                return freed;
            }
            freed += version_bytes(oldest);
            older.pop_front();
        }
        self.older = None;
        freed
    }
}

/// Memory used by a version, in bytes.
pub fn version_bytes(version: &Version) -> usize {
    VERSION_OVERHEAD_BYTES + version.value.as_ref().map_or(0, Bytes::len)
}

//! The operations that write or check the files of a store: flushes, compactions, snapshots, splits, merges, scrubs,
//! and the conversion of B-tree files.

pub(super) mod tree_file;
pub(super) mod install;
pub(super) mod inspection;
pub(super) mod merge;
pub(super) mod idle;
pub(super) mod conversion;
pub(super) mod open;
pub(super) mod recovered_file;
pub(super) mod flush;
pub(super) mod compaction;
pub(super) mod link;
pub(super) mod scrub;
pub(super) mod transfer;
pub(super) mod split_child;

//! Errors of the store, classified by how the caller should react.

use std::path::{Path, PathBuf};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::shard::evaluate::ApplyError;
use nodenomad_model::wire;

use super::engine::{BoxError, EngineError};

/// An error from a store operation.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The log has an entry that this replica cannot apply. The replica must stop.
    #[error("cannot apply a log entry")]
    Apply(#[source] ApplyError<EngineError>),
    /// The file at `path` or one of its runs is corrupt. The replica must be replaced.
    #[error("{} is damaged", damaged_part(path, source))]
    Damaged {
        path: PathBuf,
        #[source]
        source: BoxError,
    },
    /// This write or an earlier one failed, so the file's contents are unknown. The process must stop.
    #[error("the shard's storage has failed")]
    Failed(#[source] BoxError),
    /// A copy of the shard's file could not be written or read. The store itself is unchanged.
    #[error("cannot create or read a copy of the shard's file")]
    Copy(#[source] BoxError),
    /// A flush or a compaction ran out of disk space or file descriptors. Nothing was changed, and it can be repeated.
    #[error("cannot write the shard's files now")]
    Postponed(#[source] std::io::Error),
    /// The B-tree file in `dir` was not converted to sorted runs, and is unchanged.
    #[error(
        "converting the replica in {} to sorted runs needs {} MiB of disk space, and {} MiB are free",
        dir.display(),
        needed_bytes.div_ceil(1 << 20),
        free_bytes >> 20
    )]
    NoSpaceToConvert { dir: PathBuf, needed_bytes: u64, free_bytes: u64, source: std::io::Error },
    /// The log could not be synced, so nothing was flushed.
    #[error("cannot sync the log before a flush")]
    Log(#[source] BoxError),
    /// The requested timestamp is below the watermark. Read at a later timestamp.
    #[error("history at and below {watermark} has been garbage-collected")]
    BelowWatermark { watermark: Timestamp },
    /// A received file is intact but is not the expected one, or a request does not match the shard's state.
    /// Nothing was changed.
    #[error("the file or request does not match the shard: {0}")]
    Mismatch(String),
    /// A received file is older than the state that this replica has applied. Nothing was changed.
    #[error("the received file ends at log index {offered}, but index {applied} is already applied", offered = offered.index, applied = applied.index)]
    Stale { offered: wire::LogId, applied: wire::LogId },
    /// The store was closed.
    #[error("the shard's storage is closed")]
    Closed,
}

/// Names the file at `path` only if the damage was found in that file.
fn damaged_part(path: &Path, source: &BoxError) -> String {
    match source.downcast_ref::<EngineError>() {
        Some(EngineError::Damaged(_)) => format!("the shard file {}", path.display()),
        _ => format!("the replica in {}", path.parent().unwrap_or(path).display()),
    }
}

/// A write failed earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an earlier write to the shard's file failed")]
pub struct FailedEarlier;

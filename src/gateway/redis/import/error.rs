//! The errors of an import, classified by what the user can do about them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::piece::NamedKey;
use super::resp_client::RespClientError;
use crate::values::dump::packed::AmbiguousLength;
use nodenomad_client::Error;

/// A failed import.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    Source(#[from] RespClientError),
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The cluster has refused the transaction that writes this key.
    #[error("cannot write key {}", .key.escape_ascii())]
    Write { key: Bytes, source: Box<Error> },
    #[error("cannot import key {}: {why}", .key.escape_ascii())]
    Key { key: Bytes, why: String },
    /// `keys` are the first of them.
    #[error("the import would replace different values")]
    KeysDiffer { count: u64, keys: Vec<NamedKey> },
    #[error("the import would replace the function library {0}, whose code differs")]
    LibraryDiffers(String),
    #[error("key {} has received a different value since the import began", .0.escape_ascii())]
    ConcurrentWrite(Bytes),
    /// `keys` has the number of keys in each other database.
    #[error("the source has more than database 0")]
    Unselected { keys: BTreeMap<u64, u64>, libraries: usize },
    #[error("the file is only the base of an append-only log")]
    LogBase,
    /// Contains the reason.
    #[error("the deletion of the missing keys could not be undone")]
    NoUndo(String),
    #[error("cannot read {name}: {why}")]
    Snapshot { name: String, why: String },
    #[error("cannot write the exported data")]
    Output(#[source] std::io::Error),
    #[error("cannot export key {} without knowing the target server", .key.escape_ascii())]
    NeedsTarget { key: Bytes, source: AmbiguousLength },
    #[error("cannot import the function libraries: {0}")]
    Functions(String),
    #[error("only {0} of the 16384 slots of the Redis Cluster have a primary")]
    UnservedSlots(u64),
    #[error("the server refuses replication: {0}")]
    ReplicationRefused(String),
    #[error("cannot apply the source's command {command}: {why}")]
    Command { command: String, why: String },
    #[error("a new import with --follow needs empty databases")]
    NotEmpty,
    #[error("the cluster time is ahead of the clocks, so the switch would expire keys early")]
    TimeAhead,
    /// Contains the address of that source.
    #[error("the cluster has an incomplete copy of another source, {0}")]
    OtherSource(String),
    #[error("the source has no keys to copy, so every key here would be deleted")]
    EmptySource,
    #[error("the source has restarted or was replaced, and may have lost keys")]
    SourceReplaced,
    #[error("the key that holds the state of the import was deleted")]
    CheckpointDeleted,
    /// Contains the address of that import's source.
    #[error("an import with --follow from {0} has not been finished")]
    Unfinished(String),
    #[error("the cluster has no complete copy that awaits its switch")]
    NothingToFinish,
    #[error("another import has taken over")]
    Superseded,
    /// Does not leave this module: the follower reacts with a new copy.
    #[error("the source must be copied again")]
    Resynchronize,
    /// Does not leave this module either: the receiver's own error takes its place.
    #[error("the import was stopped")]
    Stopped,
}

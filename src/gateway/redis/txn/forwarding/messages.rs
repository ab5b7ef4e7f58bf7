//! The protobuf messages between an origin and an executor. Releases that share a cluster must agree on their tags.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};

#[derive(Message)]
pub struct Request {
    /// The tokens of the batches whose outcome the origin knows.
    #[prost(fixed64, repeated, tag = "1")]
    pub finished: Vec<u64>,
    #[prost(oneof = "Step", tags = "2, 3")]
    pub step: Option<Step>,
}

#[derive(Oneof)]
pub enum Step {
    #[prost(message, tag = "2")]
    Execute(Execute),
    /// The token of a prepared batch. An origin withdraws a batch by reporting it as finished instead.
    #[prost(fixed64, tag = "3")]
    Confirm(u64),
}

#[derive(Message)]
pub struct Execute {
    #[prost(uint32, tag = "1")]
    pub database: u32,
    /// The name of the key that selects the queue.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(message, repeated, tag = "3")]
    pub jobs: Vec<JobRequest>,
    /// The highest timestamp that the origin has seen. The commit timestamp exceeds it.
    #[prost(uint64, tag = "1120")]
    pub seen: u64,
    /// This field and the next are those of [`crate::txn::escalation::Isolation`].
    #[prost(bool, tag = "1140")]
    pub is_alone: bool,
    #[prost(bool, tag = "1141")]
    pub is_exclusive: bool,
    /// The sources of the scripts of a job that the executor has declined before.
    #[prost(bytes = "bytes", repeated, tag = "1142")]
    pub scripts: Vec<Bytes>,
}

#[derive(Message)]
pub struct JobRequest {
    #[prost(message, repeated, tag = "1")]
    pub commands: Vec<Arguments>,
    #[prost(message, repeated, tag = "2")]
    pub watched: Vec<WatchedKey>,
    /// The clients of a round. Empty for any other job.
    #[prost(message, repeated, tag = "3")]
    pub clients: Vec<WaitingClient>,
    /// The key that all clients of the round pop from.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub source: Option<Bytes>,
    /// If set, the result has the written keys of a job that publishes. If true, it has those of any job.
    #[prost(bool, optional, tag = "1120")]
    pub wants_writes: Option<bool>,
    /// Keyspace notifications are on. The result then has the job's events and written keys.
    #[prost(bool, tag = "1121")]
    pub wants_events: bool,
    /// The scripts need a snapshot that is current for the whole database.
    #[prost(bool, tag = "1140")]
    pub uses_undeclared_keys: bool,
    /// The commands are a pipelined batch, and not a `MULTI` block.
    #[prost(bool, tag = "1190")]
    pub is_pipeline: bool,
}

#[derive(Message)]
pub struct Arguments {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub args: Vec<Bytes>,
}

#[derive(Message)]
pub struct WatchedKey {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(uint64, optional, tag = "2")]
    pub written_at: Option<u64>,
}

#[derive(Message)]
pub struct WaitingClient {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub args: Vec<Bytes>,
    #[prost(bool, tag = "2")]
    pub has_waited: bool,
    #[prost(bool, tag = "3")]
    pub has_left: bool,
}

#[derive(Clone, Message)]
pub struct Response {
    #[prost(enumeration = "Status", tag = "1")]
    pub status: i32,
    /// In a response to `Execute`, one for each job, or none.
    #[prost(message, repeated, tag = "2")]
    pub results: Vec<JobResult>,
    /// Identifies a prepared batch in later requests.
    #[prost(fixed64, tag = "3")]
    pub token: u64,
    /// The query for the outcome of a prepared batch's transaction.
    #[prost(bytes = "bytes", tag = "4")]
    pub transaction: Bytes,
    /// The timestamp at which a batch that is done took effect.
    #[prost(uint64, tag = "5")]
    pub at: u64,
    /// The index of the batch's first job among the jobs of its transaction.
    #[prost(uint32, tag = "1120")]
    pub first_index: u32,
    /// Set if a conflict has caused [`Status::Declined`]: the name of the key, which is empty if it is unknown.
    #[prost(bytes = "bytes", optional, tag = "1140")]
    pub conflict: Option<Bytes>,
    /// The confirmation has arrived after the timeout.
    #[prost(bool, tag = "1141")]
    pub is_late: bool,
    /// The executor has just started, so blocked clients may not have been announced to it.
    #[prost(bool, tag = "1142")]
    pub may_miss_waiters: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Status {
    /// The executor does not understand the request, or does not know the token.
    Unspecified = 0,
    /// The jobs have had no effect, and the origin must retry them.
    Declined = 1,
    /// The results are valid if the transaction commits.
    Prepared = 2,
    /// The transaction has committed, or has only read.
    Done = 3,
    /// The jobs have had no effect, because the shard did not respond in time.
    Unavailable = 4,
    /// The executor could not determine the outcome of the commit in time.
    Unknown = 5,
}

#[derive(Clone, Message)]
pub struct JobResult {
    /// False if the job was rolled back, so that the origin must retry it.
    #[prost(bool, tag = "1")]
    pub is_executed: bool,
    #[prost(bool, tag = "2")]
    pub has_watch_failed: bool,
    /// Encoded by [`super::reply_encoding`]. An empty element stands for no reply.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub replies: Vec<Bytes>,
    /// The round has found that no data is left.
    #[prost(bool, tag = "4")]
    pub is_drained: bool,
    /// The messages that scripts publish after the commit.
    #[prost(message, repeated, tag = "5")]
    pub published: Vec<Publication>,
    /// The job has written nothing, and a script has read undeclared keys.
    #[prost(bool, tag = "6")]
    pub may_be_stale: bool,
    /// The error reply, if a script was stopped.
    #[prost(string, optional, tag = "7")]
    pub stop_error: Option<String>,
    /// The written keys as they are stored, if the origin has requested them.
    #[prost(bytes = "bytes", repeated, tag = "1120")]
    pub written: Vec<Bytes>,
    /// The encoded keyspace events, if the origin has requested them.
    #[prost(bytes = "bytes", tag = "1121")]
    pub events: Bytes,
    /// The error replies of the pipelined scripts that were stopped, by position.
    #[prost(btree_map = "uint32, string", tag = "1190")]
    pub stopped: BTreeMap<u32, String>,
    /// Whether each read of elements has found its key, for `keyspace_hits` and `keyspace_misses`.
    #[prost(bool, repeated, tag = "1191")]
    pub lookups: Vec<bool>,
}

#[derive(Clone, Message)]
pub struct Publication {
    #[prost(bytes = "bytes", tag = "1")]
    pub channel: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub message: Bytes,
    /// The position of the script among the job's commands.
    #[prost(uint32, tag = "1120")]
    pub command: u32,
}

impl From<Status> for Response {
    fn from(status: Status) -> Response {
        Response { status: status.into(), ..Response::default() }
    }
}

//! # The client library: request routing, retries and idempotent writes
//!
//! A [`Client`] connects to the address of any member and then represents the whole cluster. It caches the
//! list of members and the shard map, and keeps one pipelined connection to each member that it needs. It
//! follows leader changes and shard migrations, and retries a failed request until it gets a response or
//! times out.
//!
//! ```no_run
//! # mod nodenomad { pub use nodenomad_client as client; pub mod model { pub use nodenomad_model::data::key; } }
//! use futures_util::TryStreamExt;
//! use nodenomad::client::{Cas, Client, Expected, RangeQuery};
//! use nodenomad::model::key::KeyRange;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let context = std::fs::read_to_string("/var/lib/nomad/admin.toml")?;
//! let client = Client::open(&context).await?;
//!
//! client.put(b"/greeting", "hello").await?;
//! let value = client.get(b"/greeting").await?.expect("it was just put");
//! assert_eq!(value.value, "hello");
//!
//! assert_eq!(client.incr(b"/visits", 1).await?, 1);
//! match client.cas(b"/greeting", Expected::Stamp(value.stamp), "good day").await? {
//!     Cas::Done { stamp } => println!("written at {stamp}"),
//!      Cas::Failed { found } => println!("another client changed the key: {found:?}"),
//! }
//!
//! // An atomic transaction over any keys. It is retried after a conflict.
//! client
//!     .txn(|t| async move {
//!         let seen = t.incr(b"/visits", 1).await?;
//!         t.put(format!("/visits/{seen}").as_bytes(), "hello")
//!     })
//!     .await?;
//!
//! let mut rows = client.range(RangeQuery::new(KeyRange::with_prefix(b"/")?));
//! while let Some(row) = rows.try_next().await? {
//!     println!("{} = {}", row.key.escape_ascii(), row.value.escape_ascii());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! ## Invariants and what guards each
//!
//! - An operation ends within its timeout (10 s by default) with one of three outcomes: succeeded, failed
//!   (nothing was changed, and nothing will be) or unknown. An unknown outcome is never reported as a
//!   failure: guarded by
//!   `tests::writes::one_attempt_in_doubt_makes_all_later_failures_unknown`,
//!   `tests::writes::definite_failures_until_the_deadline_are_reported_as_failed`,
//!   `tests::writes::evicted_client_in_doubt_reports_unknown`, `request::retry::tests::write_stays_in_doubt_after_later_failures`.
//! - A write that the client retries is never applied twice: guarded by
//!   `tests::writes::counter_is_exact_despite_random_message_loss`,
//!   `tests::writes::delayed_attempt_after_the_response_has_no_effect`,
//!   `tests::writes::split_during_a_write_in_doubt_loses_and_duplicates_nothing`,
//!   `tests::writes::lowest_awaited_advances_only_past_completed_writes`.
//! - Single-key operations are linearizable unless the caller requests a weaker consistency level: guarded by
//!   `cluster::faults::isolated_leader_serves_no_stale_read`,
//!   `cluster::faults::cluster_serves_while_one_node_is_down`.
//! - A `session` read sees at least what this client has seen, and a `stale` read sees the replica's local
//!   state:
//!   guarded by `tests::reads::weak_reads_use_the_nearest_member_and_session_reads_send_their_timestamp`,
//!   `cluster::node::a_session_read_sees_what_its_client_has_seen`.
//! - The client works as long as the shards are available, whichever member it connected to first, and it
//!   never replaces its shard map with an older version:
//!   guarded by `tests::reads::client_survives_the_failure_of_its_endpoint`, `tests::reads::an_old_map_never_replaces_a_newer_one`,
//!   `tests::writes::leader_is_found_by_redirect_and_by_round_robin`.
//! - A transaction commits at most once and only if its read set is unchanged, and an unknown outcome can be
//!   queried later: guarded by `tests::txns::transfers_preserve_the_sum_despite_lost_messages`,
//!   `tests::txns::unknown_outcome_can_be_queried_later`, `tests::txns::attempts_are_bounded_and_the_error_names_the_conflicting_key`.
//! - A watch delivers each change exactly once and in order: guarded by
//!   `cluster::feed::changes_are_delivered_once_and_in_order_despite_faults`.
//! - Memory and load are bounded. There are limits on the writes in progress per shard ([`IN_FLIGHT_MAX`]),
//!   the writes of a batch and the rows of a page, and retries use exponential backoff with jitter: guarded
//!   by `tests::writes::writes_in_progress_are_bounded`,
//!   `tests::batches::batch_is_sent_in_bounded_writes_per_shard`,
//!   `tests::writes::redirect_loop_does_not_cause_a_retry_storm`,
//!   `request::retry::tests::immediate_redirects_are_bounded_and_backoff_ends_at_the_deadline`.
//!
//! The client relies on a transport that authenticates the peer, on `CallError::NotSent` meaning that the
//! request was not sent, and on servers reporting "nothing was changed" only when that is true. It stores
//! nothing on disk, caches values only in a [`Cache`], and does not depend on the command line.
//!
//! ## Idempotent writes
//!
//! Every write carries an identity with four parts: a random client number, a sequence number, the highest
//! server timestamp that the client had seen at the first attempt, and the lowest sequence number for which
//! the client still awaits a response. All attempts of one write carry the same identity. A shard stores the
//! outcome of every *applied* write in its deduplication table until the client no longer awaits that write.
//!
//! | result of an attempt | what the client knows | what the client does |
//! |---|---|---|
//! | not sent; NOT_LEADER, WRONG_SHARD, BUSY, TIMEOUT | this attempt changed nothing and never will | retries, on another member or with a new map |
//! | connection lost, no response in time, UNKNOWN, malformed response | this attempt may be applied, now or later | marks the write as **in doubt**; retries with the same identity |
//! | outcome *applied* | this attempt or an earlier one was applied, once | returns the result |
//! | outcome *condition failed*, or a rejected increment | nothing was changed, and no attempt will change anything | returns the result |
//! | outcome *wrong epoch*, *out of bounds*, *stale stamp* | this attempt changed nothing | retries with a new map |
//! | outcome *forgotten* | this attempt was not evaluated | retries with a new identity, or returns unknown if in doubt |
//! | INVALID, FORBIDDEN, ... | this attempt changed nothing | returns the error, or unknown if in doubt |
//!
//! **A write stays in doubt until a shard returns its outcome.** An unanswered attempt may be queued on a
//! member that is about to become the leader again. Sending another attempt to another member reveals nothing
//! about the first attempt.
//!
//! **Why an outcome is final.** The shard checks every attempt against the deduplication table first. It
//! stores the outcome of the first attempt that it evaluates, whether applied or failed. All other attempts,
//! before or after the response, get that outcome and change nothing. When the client no longer awaits the
//! write, `lowest_awaited` passes its sequence number, the shard deletes the entry, and any later attempt is
//! rejected as *superseded*. (The shard does not store a long value that a failed condition found. A retry of
//! such a write returns unknown.)
//!
//! **Why an awaited write is never rejected as *superseded*.** A shard takes a client's `lowest_awaited` only
//! from that client's identities. The client creates an identity and marks it as awaited in one step, under a
//! lock. The identity carries the lowest awaited sequence number, counting its own. Consider a sequence
//! number that is still awaited. Earlier identities carry at most their own, lower sequence number, and later
//! identities carry at most the awaited number. Therefore no shard's `lowest_awaited` exceeds it. Two clients
//! with the same client number would break this argument, so the number consists of 64 random bits.
//!
//! **Why an evicted outcome is always detected.** A shard returns *forgotten* when the identity's timestamp
//! is older than the entries that the shard has evicted; see `model::shard::dedup`. A write that is in doubt gets
//! this outcome only if the client is evicted during the retries. To avoid it on first attempts, the client
//! fetches a server timestamp when it connects and after [`IDLE_MS`] without a response.
//!
//! **Why shards never reject a sequence number as outside the window.** A sequence number is always less than
//! `WINDOW_MAX` above the lowest awaited number. The client uses a separate client number for each shard, and
//! takes a new one when a stuck write fills the window.
//!
//! **If a shard splits during a multi-key write**, the client retries with the same identity, but only with
//! the leading keys that belong to one shard. The outcome has one result per applied operation. It therefore
//! shows whether the whole write was applied (by an earlier attempt, before the split) or only that part. The
//! remaining keys form a new write. Epochs make this safe: an attempt that was routed with the map from
//! before the split cannot be applied after the split.
//!
//! ## Routing
//!
//! Linearizable reads and writes go to the shard's leader. The client tries the member that responded last or
//! that a NOT_LEADER response named, and otherwise each voter in turn. Weaker reads go to the member that the
//! client connected to first if that member has a replica, and otherwise to all replicas in turn. A member
//! that failed to respond is *suspect* until it responds to any request. A suspect member is tried after the
//! others, and with a shorter timeout. The first attempt waits 2 s, and the wait doubles after each
//! unanswered attempt. The operation's timeout bounds all attempts together.
//!
//! The client fetches the shard map when a shard is not where the map says, when a member is unknown, and
//! after every third failed attempt. Concurrent operations share one fetch, and an older map never replaces a
//! newer one. If no known member responds, the client tries the original endpoints again.

#![warn(missing_docs)]
#![forbid(unsafe_code)]

pub mod error;
mod effects;
pub mod map;
#[doc(hidden)]
pub mod local_node;
mod request;
mod kv;
#[doc(hidden)]
pub mod data;
mod coordination;
pub mod pubsub;
pub mod types;
pub mod schema;
mod management;
#[doc(hidden)]
pub mod private_file;
pub mod context;
mod context_file;
#[doc(hidden)]
pub mod login;

pub use context::{Context, ContextError};
pub use context_file::OpenError;
pub use coordination::cache::{CACHE_STALENESS_DEFAULT, Cache, CacheStats};
pub use coordination::feed::{Feed, FeedBatch, FeedInfo};
pub use coordination::lease::LeaseLost;
pub use coordination::lock::{Lock, LockGrant, LockOptions};
pub use coordination::registration::Registration;
pub use coordination::watch::Watch;
pub use data::available::WriteState;
pub use data::batch::{BatchOperation, BatchSummary, Batcher};
pub use data::batch_report::{BatchReport, BatchState};
pub use data::outbox::Overlay;
pub use data::range::{ListedKey, RangeQuery, RangeStream, Row, StoredRow};
pub use data::scan::{Scan, ScanPage, ScanRange};
pub use data::txn::{
    BranchOperation, BranchOutcome, BranchResult, Branches, Draft, FinalizedTxn, PlannedWrite, Snapshot,
    TRANSACTION_KEYS_MAX, TRANSACTION_MAX_BYTES, TRIES_MAX, TRIES_WITHIN, TransactionOutcome, Txn,
};
pub use error::{Cause, Error, ErrorOutcome, Reason};
pub use kv::{Cas, Client, Consistency, Expected, FoundRow, PutOptions, ReadOptions, Value};
pub use management::deletion::PrefixDeletion;
pub use map::ClusterMap;
pub use nodenomad_model::data::feed::{Change, ChangeKind, ChangeSet};
pub use nodenomad_model::jobs::named_feed::FeedCursor;
pub use nodenomad_model::requests::trace_parent::TraceParent;
pub use nodenomad_model::shard::txn::{ParseTransactionNameError, TransactionName};
pub use request::cluster::{IDLE_MS, Options, PENDING_WATCHES_MAX};
pub use request::session::IN_FLIGHT_MAX;

#[doc(hidden)]
pub use coordination::lock::{AcquireStep, Contender, StepOutcome, StoredLock};
#[doc(hidden)]
pub use coordination::registration::RegisteredKey;
#[doc(hidden)]
pub use data::count::name_between;
#[doc(hidden)]
pub use data::memory_tier::MemoryOutcome;
#[doc(hidden)]
pub use data::txn::{HeldTurn, RANGE_MAX_BYTES, Reading, TxnAttempts};
#[doc(hidden)]
pub use effects::Effects;
#[doc(hidden)]
pub use kv::Meter;
#[doc(hidden)]
pub use management::admin::StatusDetails;
#[doc(hidden)]
pub use management::class::UnfitKeys;
#[doc(hidden)]
pub use management::data_jobs::{OnJobStatus, StartedJob, job_error};
#[doc(hidden)]
pub use request::warnings::Warnings;

#[cfg(test)]
mod tests;

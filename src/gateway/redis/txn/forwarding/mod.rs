//! Forwards jobs to the leader of their shard, which commits the jobs of all nodes together.
//!
//! The *origin* is the gateway that has the client's connection. The *executor* is normally the shard's leader, which needs
//! no Redis port.
//!
//! ```text
//! origin                                    executor
//!   | -- Execute: jobs ----------------------> |  executes them in a batch, and assigns the transaction's ID
//!   | <- Prepared: replies, transaction ID --- |
//!   | -- Confirm ----------------------------> |  commits once every origin of the batch has confirmed
//!   | <- Done, or Declined ------------------- |
//! ```
//!
//! The origin has the replies before the transaction can commit, so they survive a failure of the executor:
//!
//! - Without a response to `Execute`, the origin never confirms. The jobs have no effect, and it runs them itself.
//! - Without a response to `Confirm`, the origin asks the shard for the transaction's outcome, as it does for its own
//!   commits. The executor makes the shard keep that outcome until the origin reports that it has it.
//!
//! If an origin does not confirm within [`CONFIRM_TIMEOUT`], the transaction is never sent, and all jobs are retried.
//! That origin runs its jobs itself for a while.
//! Correctness does not depend on the executor being the leader, because the commit is validated.
//!
//! The origin publishes the messages and keyspace events of its jobs. It takes their [tickets](super::commit_order) before it confirms.
//!
//! ## Invariants and what guards each
//!
//! - A forwarded job takes effect at most once, and its client gets the reply, when the executor fails or a response is
//!   lost: guarded by `cluster::redis_forwarding::every_reply_survives_a_failure_of_the_leader`.
//! - Its keyspace events are then published once: guarded by
//!   `cluster::redis_forwarding::every_event_survives_a_crash_of_the_leader`.
//! - The executor acts with the permissions of the origin's caller: guarded by
//!   `redis::batches::a_forwarded_script_has_the_permissions_of_its_user`.

mod messages;
mod reply_encoding;
pub(super) mod origin;
pub(super) mod executor;

use std::time::Duration;

/// The maximum size of the arguments of a forwarded job. A larger job runs at its origin.
pub const ARGUMENTS_MAX_BYTES: usize = 4 << 20;
/// The jobs of a forwarded batch share this much for their replies. A job that exceeds its share is retried alone.
pub const REPLIES_MAX_BYTES: usize = 2 << 20;
/// The maximum number of batches that one gateway has forwarded at a time.
pub const BATCHES_MAX: usize = 64;
/// How long the executor waits for the confirmations of a batch.
pub const CONFIRM_TIMEOUT: Duration = Duration::from_millis(400);

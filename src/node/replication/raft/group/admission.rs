//! Admission control for a replica's log: reserves disk space before entries are appended, and applies a follower's
//! backpressure.
//!
//! A follower whose node throttles writes charges the leader's writes to the same token bucket as the node's own, and
//! delays its response by their wait. The leader needs no rule for this: its quorum ignores a minority of slow
//! followers, and otherwise its writes wait. The entries are made durable at once, so a disk's latency is still
//! measured without the delay.
//!
//! Learners are delayed too. The delay is bounded, and the delays of pipelined appends overlap. A replica that catches up
//! can therefore still reach the hard limit of its memory budget, where it stops applying entries.
//!
//! ## Invariants and what guards each
//!
//! - Only appends with writes are delayed, so backpressure causes no election, and slows neither reads nor the meta
//!   shard: guarded by `cluster::overload::a_quorum_of_throttled_followers_slows_only_the_writes`.

use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::part_of;
use nodenomad_model::wire::{self, entry::Kind};
use openraft::EntryPayload;
use prost::Message;

use crate::raft::types::{Entry, MEMBERSHIP_BYTES_MAX, entry_bytes_max};
use nodenomad_wal::{AppendPermit, NoHeadroom};

use super::{Group, MembershipError};

impl Group {
    /// Reserves space for these entries. A request with only blank entries is always admitted, because a new
    /// leader cannot serve reads until its blank entry is committed.
    pub(super) fn admit_entries(&self, entries: &[Entry]) -> Result<Option<AppendPermit>, NoHeadroom> {
        if entries.iter().all(|entry| matches!(entry.payload, EntryPayload::Blank)) {
            return Ok(None);
        }
        self.log.admit(entries.iter().map(entry_bytes_max).sum()).map(Some)
    }

    /// Takes tokens for the writes in a leader's entries, and returns how long the response must wait.
    pub fn throttle_append(&self, entries: &[Entry]) -> Duration {
        if self.shard == ShardId::META {
            return Duration::ZERO;
        }
        let size = || {
            (
                entries.iter().map(written_keys).sum(),
                entries.iter().map(entry_bytes_max).sum::<u64>() as usize,
            )
        };
        self.store.budget().admit_replicated(size)
    }

    /// Reserves space for a membership change.
    pub(super) fn admit_change(&self) -> Result<AppendPermit, MembershipError> {
        let admitted = self.log.admit(2 * MEMBERSHIP_BYTES_MAX);
        admitted.map_err(|error| MembershipError::Refused(error.to_string()))
    }
}

/// The keys that an entry writes or locks.
fn written_keys(entry: &Entry) -> usize {
    let EntryPayload::Normal(proposal) = &entry.payload else { return 0 };
    let Ok(wire::Entry { kind: Some(Kind::Batch(batch)), .. }) = wire::Entry::decode(proposal.entry.clone())
    else {
        return 0;
    };
    let of_steps = batch.steps.iter().filter_map(part_of).map(|part| part.then.len());
    batch.writes.iter().map(|write| write.operations.len()).chain(of_steps).sum()
}

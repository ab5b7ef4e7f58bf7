//! Executes the meta leader's scrub steps on the replicas of this node, and decides which damaged replicas must close.
//!
//! Every step is idempotent and can be cancelled, and no state is kept between steps. A step without an action does
//! not wake a hibernating group.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::wire::entry::Kind;
use nodenomad_model::wire::{DigestScope, Verify};
use nodenomad_net::error_chain::one_line;
use nodenomad_net::wire::scrub_step::Action;
use nodenomad_net::wire::{Integrity, ScrubPosition, ScrubStep, ScrubStepReply};
use nodenomad_store::StoreError;

use super::replica::{Replica, is_sole_voter};
use super::shards::Shards;

const CORRUPT: &str = "the data read from disk differs from the data that was written";
/// How long a damaged leader expects to be replaced. Only the meta leader knows whether another voter is sound. This
/// is below the clients' default timeout, so that a shard without a sound voter reports damage instead of a timeout.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(8);

/// The cause of a mark, for people.
pub fn describe(integrity: Integrity) -> &'static str {
    match integrity {
        Integrity::Unchecked | Integrity::Sound => "",
        Integrity::Corrupt => CORRUPT,
        Integrity::Diverged => "its data differs from that of the majority",
        Integrity::Disputed => "the replicas differ, and no majority of them agree",
    }
}

impl Replica {
    /// Records that a read has met damage. Returns true if a retry may reach a sound replica.
    pub fn expects_successor(&self) -> bool {
        let status = self.group.status();
        if !status.leadership.here {
            return true;
        }
        let term = status.leadership.term;
        let mut first = self.first_failed_read.lock();
        first.take_if(|(earlier, _)| *earlier != term);
        let (_, since) = *first.get_or_insert((term, Instant::now()));
        let mut voters = status.membership.configs.iter().flat_map(|set| &set.replicas);
        since.elapsed() < SUCCESSOR_TIMEOUT && voters.any(|voter| *voter != self.id.0)
    }

    /// Refuses to let a damaged leader grow without compactions, because it would fill the disk of all shards.
    pub fn check_growing(&self) -> Result<(), String> {
        let shard = self.shard;
        match self.store.is_full_through_damage() && self.group.leadership().here {
            true => Err(format!(
                "shard {shard} is damaged and cannot be compacted; run nomad shard recover {shard}"
            )),
            false => Ok(()),
        }
    }

    fn is_alone(&self) -> bool {
        is_sole_voter(&**self.store.disk(), self.shard, self.id).unwrap_or(true)
    }
}

impl Shards {
    /// Executes a step, and returns the state of its replica afterwards.
    pub async fn scrub_step(&self, step: ScrubStep) -> ScrubStepReply {
        let id = ReplicaId(step.replica);
        let Some(replica) = self.get_exact(ShardId(step.shard), id) else { return self.closed_state(id) };
        let mut reply = ScrubStepReply::default();
        match step.action {
            None => {}
            Some(Action::VerifyFiles(position)) => reply = self.verify_files(&replica, position).await,
            Some(Action::RequestDigests(_)) => {
                let request = Verify { gently: true, ..Verify::default() };
                let proposed = replica.proposer.propose_command(Kind::Verify(request)).await;
                reply.failure = proposed.err().map(|error| error.to_string()).unwrap_or_default();
            }
            Some(Action::Conclude(result)) => match Integrity::try_from(result) {
                Ok(Integrity::Unchecked) | Err(_) => {}
                Ok(integrity) => self.mark(&replica, integrity, describe(integrity)).await,
            },
            Some(Action::SetAside(_)) => {
                replica.must_close.fetch_or(replica.is_marked.load(Ordering::Acquire), Ordering::AcqRel);
            }
        }
        if replica.failure().is_some() || replica.group.rejects_requests() {
            reply.failure = "the replica has stopped, or its disk hangs".to_owned();
        }
        let status = replica.group.status();
        let mut report = replica.store.digest_report();
        // The entry of a migration that has just begun may have compared less than a scrub must.
        if replica.store.digest_request() != (report.asked_index, DigestScope::Full) {
            (report.asked_index, report.digest) = (0, None);
        }
        let mark = if replica.is_damaged() { Integrity::Corrupt } else { self.damage().integrity(id) };
        ScrubStepReply {
            mark: mark.into(),
            is_set_aside: replica.must_close.load(Ordering::Acquire),
            leader_term: if status.leadership.here { status.leadership.term } else { 0 },
            membership: Some(status.membership),
            applied_index: report.applied_index,
            asked_index: report.asked_index,
            digest: report.digest.map(|digest| Bytes::copy_from_slice(&digest)).unwrap_or_default(),
            ..reply
        }
    }

    /// Marks a replica in which a read has found corruption. Returns the cause if the replica must be set aside now,
    /// because it cannot wait for the meta leader or because the meta leader has decided so.
    pub async fn check_damage(&self, replica: &Replica) -> Option<&'static str> {
        let is_ordered = replica.must_close.load(Ordering::Acquire);
        if !replica.is_damaged() {
            return (is_ordered && !replica.is_alone())
                .then(|| describe(self.damage().integrity(replica.id)));
        }
        self.mark(replica, Integrity::Corrupt, CORRUPT).await;
        // A node cannot follow the cluster metadata in a replica that it cannot read, and no quorum needs a learner.
        let can_wait = replica.can_apply()
            && replica.shard != ShardId::META
            && replica.group.status().membership.votes(replica.id.0);
        (is_ordered && !replica.is_alone() || !can_wait).then_some(CORRUPT)
    }

    async fn verify_files(&self, replica: &Replica, position: ScrubPosition) -> ScrubStepReply {
        let scrubbed = replica.store.scrub(position).await;
        // Nothing can replace a sole voter, so intact files overrule a failed read. A scrub ends at a corrupt part.
        let is_rechecked = replica.is_damaged() && replica.can_apply() && replica.is_alone();
        let is_last = scrubbed.as_ref().is_ok_and(|part| part.next.is_none());
        if is_rechecked && is_last {
            replica.store.clear_damage();
        }
        let corruption = match scrubbed {
            Err(error @ StoreError::Damaged { .. }) => one_line(&error),
            _ if replica.is_damaged() && (is_last || !is_rechecked) => CORRUPT.to_owned(),
            Err(error) => return ScrubStepReply { failure: one_line(&error), ..ScrubStepReply::default() },
            Ok(part) => {
                self.metrics().scrubbed_bytes.inc_by(part.bytes);
                return ScrubStepReply { bytes: part.bytes, next: part.next, ..ScrubStepReply::default() };
            }
        };
        self.mark(replica, Integrity::Corrupt, &corruption).await;
        ScrubStepReply { corruption, ..ScrubStepReply::default() }
    }

    fn closed_state(&self, id: ReplicaId) -> ScrubStepReply {
        let set_aside = self.damaged().into_iter().find(|damaged| damaged.id == id);
        ScrubStepReply {
            failure: "the replica is not open".to_owned(),
            is_set_aside: set_aside.is_some(),
            corruption: set_aside.map(|damaged| damaged.why).unwrap_or_default(),
            ..ScrubStepReply::default()
        }
    }
}

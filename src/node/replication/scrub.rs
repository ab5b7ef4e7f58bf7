//! Executes the meta leader's scrub steps on the replicas of this node, and decides which damaged replicas must close.
//!
//! Every step is idempotent and can be cancelled, and no state is kept between steps. A step without an action does
//! not wake a hibernating group.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::version::SCRUB_SINCE;
use nodenomad_model::wire::Verify;
use nodenomad_model::wire::entry::Kind;
use nodenomad_net::error_chain::one_line;
use nodenomad_net::trailer::scrub_step::Action;
use nodenomad_net::trailer::{Integrity, ScrubPosition, ScrubStep, ScrubStepReply};
use nodenomad_store::StoreError;

use super::replica::{Replica, is_sole_voter};
use super::shards::Shards;

const CORRUPT: &str = "the data read from disk differs from the data that was written";

/// The cause of a mark, for people.
pub fn describe(integrity: Integrity) -> &'static str {
    match integrity {
        Integrity::Unchecked | Integrity::Sound => "",
        Integrity::Corrupt => CORRUPT,
        Integrity::Diverged => "its data differs from that of the majority",
        Integrity::Disputed => "the replicas differ, and no majority of them agree",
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
                let proposed = replica.proposer.propose_command(Kind::Verify(Verify { gently: true })).await;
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
        let report = replica.store.digest_report();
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
        let is_alone = || is_sole_voter(&**replica.store.disk(), replica.shard, replica.id).unwrap_or(true);
        if !replica.is_damaged() {
            return (is_ordered && !is_alone()).then(|| describe(self.damage().integrity(replica.id)));
        }
        self.mark(replica, Integrity::Corrupt, CORRUPT).await;
        // A node cannot follow the cluster metadata in a replica that it cannot read, and no quorum needs a learner.
        let can_wait = replica.can_apply()
            && replica.shard != ShardId::META
            && self.versions().cluster() >= SCRUB_SINCE
            && replica.group.status().membership.votes(replica.id.0)
            && !is_alone();
        (is_ordered || !can_wait).then_some(CORRUPT)
    }

    async fn verify_files(&self, replica: &Replica, position: ScrubPosition) -> ScrubStepReply {
        let corruption = match replica.store.scrub(position).await {
            Err(error @ StoreError::Damaged { .. }) => one_line(&error),
            _ if replica.is_damaged() => CORRUPT.to_owned(),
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

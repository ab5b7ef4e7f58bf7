//! Sends a step of a linking merge ([`nodenomad_model::jobs::link_merge`]) to all nodes of the left shard in parallel.

use std::time::Duration;

use futures_util::future::try_join_all;
use nodenomad_model::id::NodeId;
use nodenomad_model::jobs::link_merge::{ReplicaStep, STEP_MAX_MS, preparation_limit_ms};
use nodenomad_model::wire::{JobRecord, MergeJob};
use nodenomad_net::kind;
use nodenomad_net::wire::{LinkReply, LinkRequest, PlacementReply};
use tokio::time::{Instant, timeout_at};

use crate::liveness::member_call::call_member;
use crate::meta::controller::Controller;

/// The writes that arrive during `Prepare` are flushed during the freeze, so a slower `Prepare` is repeated.
const QUICK_PREPARE: Duration = Duration::from_millis(100);
const PREPARE_PASSES_MAX: usize = 3;

/// Why a node has not completed a step.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkFailure {
    #[error("{0} cannot link the files: {1}")]
    Refused(NodeId, String),
    #[error("{0} did not link the files in time")]
    Silent(NodeId),
    #[error("one shard could not hold the active clients or the locks of both")]
    Overflow,
    /// A node that refuses a call sends an empty status.
    #[error("the leader did not report the shard's members")]
    NoMembers,
}

impl Controller {
    /// Succeeds once every member of the left shard, including its learners, has completed the step. `left` and `right`
    /// are the statuses of the two leaders. `deadline` is set during the freeze.
    pub(crate) async fn run_link_step(
        &self,
        (job, merge): (&JobRecord, &MergeJob),
        (left, right): (&PlacementReply, &PlacementReply),
        step: ReplicaStep,
        deadline: Option<Instant>,
    ) -> Result<(), LinkFailure> {
        let members = left.membership.clone().unwrap_or_default().members;
        if members.is_empty() {
            return Err(LinkFailure::NoMembers);
        }
        let limit = match deadline {
            Some(deadline) => deadline.min(Instant::now() + Duration::from_millis(STEP_MAX_MS)),
            None => Instant::now() + Duration::from_millis(preparation_limit_ms(job, self.clock.wall_ms())),
        };
        for _ in 0..PREPARE_PASSES_MAX {
            let begin = Instant::now();
            let mut calls = Vec::with_capacity(members.len());
            for member in &members {
                let request = LinkRequest {
                    attempt: merge.attempt,
                    left: merge.left,
                    replica: member.replica,
                    right: merge.right,
                    right_index: right.applied_index,
                    step: step as u32,
                    is_automatic: job.requested_by.is_empty(),
                };
                calls.push(self.send_link_request(NodeId(member.node), request, limit));
            }
            try_join_all(calls).await?;
            // A further pass that timed out would waste this one.
            let has_time = Instant::now() + begin.elapsed() * 2 < limit;
            if step != ReplicaStep::Prepare || begin.elapsed() < QUICK_PREPARE || !has_time {
                break;
            }
        }
        Ok(())
    }

    async fn send_link_request(
        &self,
        node: NodeId,
        request: LinkRequest,
        deadline: Instant,
    ) -> Result<(), LinkFailure> {
        let call = async {
            match node == self.reports.node() {
                true => Some(self.placement_client.shards.link_step(request).await),
                false => call_member(&self.placement_client.peers, node, kind::LINK, &request).await,
            }
        };
        let reply: LinkReply = timeout_at(deadline, call).await.ok().flatten().unwrap_or_default();
        match (reply.done, reply.refusal.is_empty()) {
            (true, _) => Ok(()),
            _ if reply.overflows => Err(LinkFailure::Overflow),
            (false, true) => Err(LinkFailure::Silent(node)),
            (false, false) => Err(LinkFailure::Refused(node, reply.refusal)),
        }
    }
}

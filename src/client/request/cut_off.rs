//! Ends the attempts for a gateway's caller when the gateway's node is cut off, so that the caller can use another node.

use std::future::pending;
use std::pin::Pin;

use super::cluster::Cluster;
use super::retry::AttemptError;
use nodenomad_model::id::NodeId;
use nodenomad_model::reason::{NO_QUORUM, REMOVED, fill, fits};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{Failure, FailureCode, request};

impl Cluster {
    fn fails_fast(&self) -> bool {
        self.delegation.as_ref().is_some_and(|delegation| delegation.authorizer.fails_fast())
    }

    /// Refuses a request that the gateway's node cannot get committed.
    pub(crate) fn check_progress(&self, body: &request::Body) -> Result<(), AttemptError> {
        let Some(local) = self.local_node.as_ref().filter(|_| self.fails_fast()) else { return Ok(()) };
        local.member.check_progress(body).map_err(|refusal| unsent(local.node, refusal))
    }

    /// Makes later operations avoid another member that is cut off.
    pub(crate) fn on_member_failure(&self, node: NodeId, failure: Failure) -> AttemptError {
        let is_cut_off = failure.code() == FailureCode::FailureNotLeader && fits(NO_QUORUM, &failure.message);
        if is_cut_off && self.local_member() != Some(node) {
            self.pool.record_response(node, false);
        }
        AttemptError::Failure(node, failure)
    }

    /// Runs an attempt to `node`, unless the gateway's node is cut off first.
    pub(crate) async fn unless_cut_off<T>(
        &self,
        node: NodeId,
        attempt: Pin<&mut impl Future<Output = Result<T, AttemptError>>>,
    ) -> Result<T, AttemptError> {
        let Some(local) = self.local_node.as_ref().filter(|_| self.fails_fast()) else {
            return attempt.await;
        };
        // The node itself ends the requests that it serves.
        let cut_off =
            async { if node == local.node { pending().await } else { local.member.cut_off().await } };
        let result = tokio::select! {
            biased;
            result = attempt => result,
            refusal = cut_off => Err(AttemptError::Lost(AttemptError::Failure(local.node, refusal).into_cause())),
        };
        result.map_err(|error| match error {
            // The member has refused the gateway's node, and not the caller.
            AttemptError::Failure(_, refusal) if is_removal(local.node, &refusal) => {
                let message = fill(NO_QUORUM, &[&"was removed from the cluster"]);
                unsent(local.node, Failure { code: FailureCode::FailureNotLeader.into(), message, ..refusal })
            }
            error => error,
        })
    }
}

fn is_removal(own: NodeId, refusal: &Failure) -> bool {
    refusal.code() == FailureCode::FailureForbidden
        && fits(&fill(REMOVED, &[&Peer::Node(own)]), &refusal.message)
}

fn unsent(own: NodeId, refusal: Failure) -> AttemptError {
    AttemptError::Unsent(AttemptError::Failure(own, refusal).into_cause())
}

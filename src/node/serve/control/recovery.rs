//! Serves the requests and calls about the recovery of shards.
//!
//! A plan needs the permission `operate`. A start discards writes to any key, so it also needs `write` on all keys.

use bytes::Bytes;
use nodenomad_model::id::{NodeId, ShardId, format_nodes};
use nodenomad_model::jobs::data_job::grants;
use nodenomad_model::jobs::recovery::{LOST_MAX, SHARDS_MAX};
use nodenomad_model::metadata::access::{Rule, Verb};
use nodenomad_net::wire::{
    Failure, RecoverAction, RecoverReply, RecoverRequest, RecoveryCall, RecoveryCallReply,
};
use prost::Message;

use crate::serve::NodeRequestHandler;
use crate::serve::failures::forbidden;

impl NodeRequestHandler {
    /// `user` is `None` for a member.
    pub(crate) async fn authorize_recover(
        &self,
        request: &RecoverRequest,
        user: Option<&str>,
    ) -> Result<(), Failure> {
        self.sync_meta_leader().await?;
        let write = is_change(request).then_some((Verb::Write, " all keys"));
        // A cut can quote the keys of any user's restore.
        let read = (request.action() == RecoverAction::ListCuts).then_some((Verb::Read, " all keys"));
        for (verb, keys) in [(Verb::Operate, "")].into_iter().chain(write).chain(read) {
            if grants(&self.view.current().access, user, &[Rule { verb, prefix: Vec::new() }]).is_err() {
                return Err(forbidden(format!("{} may not {verb}{keys}", user.unwrap_or_default())));
            }
        }
        Ok(())
    }

    pub(crate) async fn serve_recover(
        &self,
        request: &RecoverRequest,
        user: Option<&str>,
    ) -> Result<RecoverReply, Failure> {
        Box::pin(self.controller.recover(request, user)).await.map_err(|error| self.admin_failure(error))
    }

    pub(crate) async fn serve_recovery_call(&self, body: Bytes) -> RecoveryCallReply {
        let Ok(call) = RecoveryCall::decode(body) else {
            self.counts.undecodable.inc();
            return RecoveryCallReply::default();
        };
        self.controller.recovery_agent.serve(call).await
    }
}

fn is_change(request: &RecoverRequest) -> bool {
    match request.action() {
        RecoverAction::Start | RecoverAction::AcceptCut => true,
        RecoverAction::Plan | RecoverAction::Status | RecoverAction::ListCuts => false,
    }
}

/// Describes a request for the audit log. Returns `None` if it changes nothing.
pub(crate) fn describe_recover_request(request: &RecoverRequest) -> Option<String> {
    if request.action() == RecoverAction::AcceptCut {
        return Some(format!("accept the loss of history cut {}", request.cut));
    }
    is_change(request).then(|| {
        let shards: Vec<String> =
            request.shards.iter().take(SHARDS_MAX).map(|id| ShardId(*id).to_string()).collect();
        let lost: Vec<NodeId> = request.lost.iter().take(LOST_MAX).copied().map(NodeId).collect();
        format!("recover the shards [{}] without the nodes [{}]", shards.join(" "), format_nodes(&lost))
    })
}

//! Sends the requests that recover shards without a quorum ([`nodenomad_model::jobs::recovery`]). All are idempotent.

use nodenomad_net::wire::request::Extension;
use nodenomad_net::wire::{RecoverAction, RecoverReply, RecoverRequest};

use crate::error::Error;
use crate::kv::{Client, unexpected_response};
use crate::request::retry::RetryKind;

#[doc(hidden)]
impl Client {
    /// Plans, starts or follows the recovery of shards.
    pub async fn recover_shards(&self, request: RecoverRequest) -> Result<RecoverReply, Error> {
        let is_change = matches!(request.action(), RecoverAction::Start | RecoverAction::AcceptCut);
        let kind = if is_change { RetryKind::Write } else { RetryKind::Read };
        let (node, reply) = self.admin_extension(kind, Extension::Recover(Box::new(request))).await?;
        reply.recover.map(|recover| *recover).ok_or_else(|| unexpected_response(node))
    }
}

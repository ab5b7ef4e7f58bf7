//! Admin requests that drain, undrain or remove a node.
//!
//! Each request is one compare-and-set on the node's record, and replica placement then follows that record.
//! This module moves no data.

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::membership::{self, MembershipAction, MembershipRefusal};
use nodenomad_net::wire::{self, AdminReply, NodeRequestKind};

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;

impl Controller {
    /// Changes the state of a node.
    pub(crate) async fn node_order(
        &self,
        request: &wire::NodeRequest,
        user: &str,
    ) -> Result<AdminReply, AdminError> {
        let node = NodeId(request.node);
        let order = match request.order() {
            NodeRequestKind::NodeDrain => MembershipAction::Drain,
            NodeRequestKind::NodeUndrain => MembershipAction::Undrain,
            NodeRequestKind::NodeRemove => MembershipAction::Remove,
            NodeRequestKind::NodeUnspecified => {
                return Err(AdminError::Invalid(
                    "this node does not support the requested node action".to_owned(),
                ));
            }
        };
        let (mut record, read_at) = self.metadata.node(node)?.ok_or(MembershipRefusal::NoNode(node))?;
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let state =
            membership::next_state(&cluster.map, &cluster.settings, &liveness, node, order, request.force)?;
        if order == MembershipAction::Remove && !request.force && record.state != state.name() {
            self.check_outbox_is_empty(node)?;
        }
        if record.state != state.name() && !request.dry_run {
            record.state = state.name().to_owned();
            record.last_action = Some(self.attribution(user));
            self.metadata.write(&SystemKey::Node(node), &record, Some(read_at)).await?;
            tracing::info!(%node, ?order, "changed the state of a node");
        }
        Ok(AdminReply::default())
    }
}

impl From<MembershipRefusal> for AdminError {
    fn from(refusal: MembershipRefusal) -> AdminError {
        let text = refusal.to_string();
        match refusal {
            MembershipRefusal::NoNode(_) | MembershipRefusal::Left(_) => AdminError::NotFound(text),
            MembershipRefusal::Last(_)
            | MembershipRefusal::Fewer { .. }
            | MembershipRefusal::Class { .. }
            | MembershipRefusal::Holds { .. }
            | MembershipRefusal::Quorum { .. } => AdminError::Forbidden(text),
        }
    }
}

//! What operators ask of nodes: that one gives its shards away, stays after all, or goes.
//!
//! An order is one compare-and-set of the node's record; placement follows the record. Does not move
//! anything.

use prost::Message;

use crate::meta::records::{Change, MetaError};
use nodenomad_model::id::NodeId;
use nodenomad_model::membership::{self, MembershipRefusal, Order};
use nodenomad_model::system::SystemKey;
use nodenomad_model::wire::NodeRecord;
use nodenomad_net::wire::{self, AdminReply, NodeOrderKind};

use super::Controller;
use super::admin::AdminError;

impl Controller {
    /// Gives a node another state.
    pub(super) async fn node_order(&self, asked: &wire::NodeOrder) -> Result<AdminReply, AdminError> {
        let node = NodeId(asked.node);
        let order = match asked.order() {
            NodeOrderKind::NodeDrain => Order::Drain,
            NodeOrderKind::NodeUndrain => Order::Undrain,
            NodeOrderKind::NodeRemove => Order::Remove,
            NodeOrderKind::NodeUnspecified => {
                return Err(AdminError::Invalid("an order that this node does not know".to_owned()));
            }
        };
        let name = SystemKey::Node(node);
        let found = self.records.read(&name)?;
        let (stored, seen) = found.ok_or_else(|| AdminError::from(MembershipRefusal::NoNode(node)))?;
        let mut record = NodeRecord::decode(stored).map_err(|_| MetaError::Damaged(node.to_string()))?;
        let (cluster, liveness) = self.heard()?;
        let state =
            membership::ordered(&cluster.map, &cluster.settings, &liveness, node, order, asked.force)?;
        if record.state != state.name() && !asked.dry_run {
            record.state = state.name().to_owned();
            let change = Change::default().put(&name, record.encode_to_vec(), Some(seen));
            self.records.commit(change).await?;
            tracing::info!(%node, ?order, "a node is ordered");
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
            | MembershipRefusal::Holds { .. }
            | MembershipRefusal::Quorum { .. } => AdminError::Forbidden(text),
        }
    }
}

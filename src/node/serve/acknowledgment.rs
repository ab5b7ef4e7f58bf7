//! Acknowledged admin changes: the meta leader responds to a change only once the members obey it.
//!
//! Each node authorizes requests and applies classes and settings from its own copy of the cluster metadata, which lags
//! behind the leader's. After a change, the leader therefore sends [`AwaitMetadata`] to all members in parallel. The
//! change is committed whatever they answer, so a member that does not confirm in time is only named in a warning. A
//! member that is shown as silent is named without being asked.
//!
//! ## Invariants and what guards each
//!
//! - A member that the reply does not name obeys the change: guarded by
//!   `cluster::acknowledged::a_revoked_role_is_refused_by_a_lagging_node`,
//!   `cluster::acknowledged::a_new_class_is_applied_by_a_lagging_node`.
//! - An unreachable member never fails a change, and delays none once it is known to be down: guarded by
//!   `cluster::acknowledged::an_unreachable_member_is_named_and_then_not_waited_for`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::NodeId;
use nodenomad_net::kind;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{AwaitMetadata, AwaitMetadataReply};
use prost::Message;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::NodeRequestHandler;
use crate::liveness::member_call::call_member;
use crate::meta::reports::SILENT_AFTER;

/// How long the meta leader waits for the members to confirm a change.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a member is asked again after a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Whether every member acts on a change of this kind. Only the meta leader acts on the others.
pub(super) fn concerns_all_members(body: &Body) -> bool {
    matches!(
        body,
        Body::Access(_)
            | Body::ConfigSet(_)
            | Body::ClassChange(_)
            | Body::Schema(_)
            | Body::View(_)
            | Body::Feed(_)
            | Body::ScriptFlush(_)
            | Body::UpgradeOrder(_)
    )
}

impl NodeRequestHandler {
    /// Waits until all members obey the metadata that this node has applied. Returns a warning if some have not
    /// confirmed that.
    pub(super) async fn await_members(&self, deadline: Instant) -> Option<String> {
        // The last quarter of the time is for the response. If it came late, the outcome would be unknown to the client.
        let now = Instant::now();
        let until = now + CONFIRMATION_TIMEOUT.min(deadline.saturating_duration_since(now) * 3 / 4);
        // The change itself may have added or removed a member.
        let _ = timeout_at(until, self.controller.sync_view()).await;
        let cluster = self.view.current();
        // Without its replica, this node cannot tell which timestamp the change has, so no member can confirm it.
        let stamp = self.metadata.replica().ok().map(|meta| meta.store.state(|state| state.highest_stamp));
        let members = || cluster.map.members().map(|node| node.id);
        let silence = self.metadata.leader_term().map(|term| self.reports.silence(term, members()));
        let silence = silence.unwrap_or_default();
        let is_down = |node| node != self.reports.node() && silence.get(&node) > Some(&SILENT_AFTER);
        let asked = members().map(|node| {
            let stamp = stamp.filter(|_| !is_down(node));
            async move {
                let Some(stamp) = stamp else { return Some(node) };
                timeout_at(until, self.await_member(node, stamp)).await.err().map(|_| node)
            }
        });
        let asked: Vec<_> = asked.collect();
        let unconfirmed: Vec<_> = join_all(asked).await.iter().flatten().map(NodeId::to_string).collect();
        (!unconfirmed.is_empty()).then(|| {
            let nodes = unconfirmed.join(", ");
            // Not every client can show the warning: the Redis protocol has no place for it.
            tracing::warn!(nodes, "an admin change is stored, but is not confirmed by every node");
            format!(
                "the change is stored, but is not confirmed by {nodes}; a node follows the previous rules until \
                 it receives the change"
            )
        })
    }

    /// Returns once `node` has confirmed `stamp`.
    async fn await_member(&self, node: NodeId, stamp: Timestamp) {
        if node == self.reports.node() {
            return self.await_metadata(stamp).await;
        }
        let request = AwaitMetadata { stamp: stamp.0 };
        let ask = || call_member(self.addresses.peers(), node, kind::AWAIT_METADATA, &request);
        while !ask().await.is_some_and(|reply: AwaitMetadataReply| reply.reached) {
            sleep(RETRY_DELAY).await;
        }
    }

    pub(super) async fn serve_await_metadata(&self, body: Bytes) -> AwaitMetadataReply {
        let Ok(request) = AwaitMetadata::decode(body) else {
            self.counts.undecodable.inc();
            return AwaitMetadataReply::default();
        };
        let reached = timeout(CONFIRMATION_TIMEOUT, self.await_metadata(Timestamp(request.stamp))).await;
        AwaitMetadataReply { reached: reached.is_ok() }
    }

    /// Returns once this node's view, settings, history holds and trusted keys include `stamp`.
    async fn await_metadata(&self, stamp: Timestamp) {
        let mut applied = self.metadata_applied.subscribe();
        applied.wait_for(|applied| *applied >= stamp).await.expect("this handler owns a sender");
        self.addresses.keys().publish();
    }
}

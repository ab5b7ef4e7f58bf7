//! Refused connections: they are audited, and they can reveal that this node runs on an outdated copy of its disk.
//!
//! Normally the other members recognize such a copy during the handshake ([`crate::liveness::incarnation`]). A copy of
//! the first node's disk from before any other node joined never gets that far: it is the only voter in its
//! own log, and it refuses the other members because it does not know their keys. It would serve as a second
//! cluster with the same ID.
//!
//! But the cluster CA signs a node's certificate only after that node's record is committed. So if the only voter has
//! applied its whole log and still lacks the record, its log is not the cluster's. It then refuses all clients.
//!
//! That state lasts until the process ends and is not stored, because a stolen CA key can forge the evidence.
//!
//! The copy cannot know that it is outdated before a member connects, and members retry at least once a second. A
//! restarted node that is the only member therefore refuses writes during [`WRITE_DELAY`]. If no member can reach the
//! copy in that time, it serves clients until one does.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_net::transport::{Peer, Refusal, Transport};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::features::audit::{AuditCaller, AuditOutcome};
use crate::serve::NodeRequestHandler;

/// Maximum number of refusals that wait to be examined. The transport drops further ones, but still counts
/// them in its metrics.
const WAITING_MAX: usize = 256;
/// How long a restarted node that is the only member waits for other members before it accepts writes.
pub const WRITE_DELAY: Duration = Duration::from_secs(2);

impl NodeRequestHandler {
    /// Examines the refusals of this transport for as long as the node exists.
    pub(crate) fn follow_refusals(self: &Arc<NodeRequestHandler>, transport: &dyn Transport) {
        let (sender, mut refusals) = mpsc::channel(WAITING_MAX);
        transport.report_refusals(sender);
        let handler = Arc::downgrade(self);
        self.exec.spawn(async move {
            while let (Some(refusal), Some(handler)) = (refusals.recv().await, handler.upgrade()) {
                handler.audit_refusal(&refusal);
                if let Some(Peer::Node(node)) = refusal.unregistered {
                    handler.check_own_copy(node).await;
                }
            }
        });
    }

    /// Writes a refused connection to the audit log, which bounds the rate for each address.
    pub fn audit_refusal(&self, Refusal { from, unregistered, reason }: &Refusal) {
        let claim = unregistered.as_ref().map(|peer| format!(" as {peer}")).unwrap_or_default();
        let outcome = AuditOutcome::Refused("forbidden".to_owned());
        self.audit.record_limited(
            &AuditCaller::unauthenticated(&from.to_string()),
            &format!("connect{claim}: {reason}"),
            &outcome,
            None,
        );
    }

    /// Whether a write must wait, because another member may still reveal that this node's disk is outdated.
    pub(crate) fn delays_writes(&self) -> bool {
        self.restarted_at.is_some_and(|restart| Instant::now() < restart + WRITE_DELAY)
            && self.is_only_member()
    }

    fn is_only_member(&self) -> bool {
        self.view.current().map.members().count() == 1
    }

    async fn check_own_copy(&self, refused: NodeId) {
        if !self.is_only_member()
            || self.outdated.get().is_some()
            || self.confirm_meta_leader().await.is_err()
        {
            return;
        }
        if matches!(self.metadata.read(&SystemKey::Node(refused)), Ok(None)) {
            let reason = format!(
                "this node runs on an outdated copy of its data directory: {refused} joined the cluster after the copy \
                 was made; stop this node, remove it through another member, and join it again with an empty directory"
            );
            tracing::error!(reason, "refusing all clients");
            let _ = self.outdated.set(reason);
        }
    }
}

//! Stops a node whose certificate was revoked.
//!
//! The other members close their connections to such a node at once, often before it has received the revocation. So
//! the node also stops if a majority of all members refuses its key. A minority proves nothing: those members may
//! have been offline since before this node joined.

use std::sync::Arc;
use std::time::Duration;

use crate::serve::NodeRequestHandler;
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::Peer;

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The number of consecutive checks that must agree. Members learn the key of a new node within this time.
const CHECKS: u32 = 4;

/// Runs until it has stopped the node. `key_hash` identifies the node's own key.
pub async fn watch(requests: Arc<NodeRequestHandler>, peers: Peers, key_hash: [u8; 32]) {
    let (own, known) = (requests.reports.node(), requests.addresses.keys().watch());
    let mut failed = 0;
    while failed < CHECKS {
        tokio::time::sleep(CHECK_EVERY).await;
        let map = &requests.view.current().map;
        let is_revoked = !known.borrow().admits(&Peer::Node(own), &key_hash)
            || 2 * peers.refusing() > map.members().count();
        failed = if is_revoked && map.node(own).is_some() { failed + 1 } else { 0 };
    }
    requests.handshake.on_revoked(own);
}

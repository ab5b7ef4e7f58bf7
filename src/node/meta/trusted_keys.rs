//! The set of public keys that this node trusts, published to its transport.
//!
//! The keys come from the cluster metadata. A node that was down for a long time may not know the key of the
//! current leader, and only the leader can replicate that key to it. So for nodes that are missing from its
//! metadata, this node accepts keys reported by other members whose own keys it knows, or signed by them
//! ([`super::endorsements`]). Some keys expire, and the set is also republished when that happens.
//!
//! ## Invariants and what guards each
//!
//! - A restarted node knows the key of every voter in its log of the meta shard, however old its last flush is. A node
//!   is a learner before it votes, and the log is applied up to its second-last membership at startup: guarded by
//!   `revocation::a_killed_node_accepts_members_that_joined_after_its_last_flush`.
//! - A new replica of the meta shard replays states that lack the keys of current members. Until the metadata mentions
//!   that replica, a node that has not enforced keys yet accepts every valid certificate, as it does without metadata:
//!   guarded by `node::metadata_view::tests::only_metadata_from_before_the_own_replica_is_history`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nodenomad_machine::clock::Clock;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::Directory;
use nodenomad_model::metadata::access::directory::CredentialOwner;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_net::identity::KnownKeys;
use nodenomad_net::wire::Endorsement;
use parking_lot::Mutex;
use ring::signature::Ed25519KeyPair;
use tokio::sync::watch;

use crate::metadata_view::{ClusterMetadata, ClusterView};

/// Maximum number of nodes that other members can vouch for.
const VOUCHED_MAX: usize = 1_000;
/// Maximum interval between checks for expired keys, because the system clock may be adjusted.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the set of trusted keys up to date.
pub struct TrustedKeys {
    pub(super) view: ClusterView,
    /// This node and its key pair, unless the cluster is insecure.
    pub(super) signer: OnceLock<(NodeId, Ed25519KeyPair)>,
    endorsed: Mutex<BTreeMap<NodeId, Endorsement>>,
    clock: Clock,
    vouched: Mutex<BTreeMap<NodeId, [u8; 32]>>,
    known: watch::Sender<Arc<KnownKeys>>,
}

impl TrustedKeys {
    pub fn new(view: ClusterView, clock: Clock) -> Arc<TrustedKeys> {
        let keys = TrustedKeys {
            view,
            signer: OnceLock::new(),
            endorsed: Mutex::default(),
            clock,
            vouched: Mutex::default(),
            known: watch::Sender::default(),
        };
        keys.publish();
        Arc::new(keys)
    }

    /// Subscribes to the current set of keys and to every later update.
    pub fn watch(&self) -> watch::Receiver<Arc<KnownKeys>> {
        self.known.subscribe()
    }

    /// Republishes the keys whenever the metadata changes or a key expires, until the node stops.
    pub async fn follow(self: Arc<TrustedKeys>) {
        let mut views = self.view.watch();
        loop {
            let next_expiry_ms = self.known.borrow().next_end_ms;
            let next_expiry = async {
                match next_expiry_ms.map(|end_ms| end_ms.saturating_sub(self.clock.wall_ms())) {
                    Some(left_ms) => {
                        tokio::time::sleep(EXPIRY_CHECK_INTERVAL.min(Duration::from_millis(left_ms))).await
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = next_expiry => {}
            }
            self.publish();
        }
    }

    /// Records the key of `node`, as reported by a trusted member.
    pub fn add_vouched(&self, node: NodeId, key_hash: &[u8]) {
        let Ok(key_hash) = <[u8; 32]>::try_from(key_hash) else { return };
        if self.view.current().map.node(node).is_some() {
            return;
        }
        {
            let mut vouched = self.vouched.lock();
            if vouched.get(&node) == Some(&key_hash) || vouched.len() >= VOUCHED_MAX {
                return;
            }
            vouched.insert(node, key_hash);
        }
        self.publish();
    }

    /// Trusts the key in an endorsement with a valid signature, for as long as the endorsement [`applies`].
    pub(super) fn add_endorsed(&self, endorsement: Endorsement) {
        if self.endorsed.lock().len() < VOUCHED_MAX {
            self.endorsed.lock().insert(NodeId(endorsement.node), endorsement);
            self.publish();
        }
    }

    /// Publishes the keys of the current metadata, unless they are unchanged.
    pub fn publish(&self) {
        // Locked first, so that a concurrent call cannot publish older metadata afterwards.
        let mut vouched = self.vouched.lock();
        let (cluster, now_ms) = (self.view.current(), self.clock.wall_ms());
        vouched.retain(|node, _| cluster.map.node(*node).is_none());
        let mut endorsed = self.endorsed.lock();
        endorsed.retain(|_, endorsement| applies(endorsement, &cluster.map, &cluster.access));
        let mut reported: BTreeMap<NodeId, [u8; 32]> = endorsed
            .iter()
            .filter_map(|(node, it)| Some((*node, <[u8; 32]>::try_from(&it.key_hash[..]).ok()?)))
            .collect();
        reported.extend(vouched.iter());
        self.known.send_if_modified(|known| {
            if cluster.is_history && !known.access.is_enforced() {
                return false;
            }
            let has_expired = known.next_end_ms.is_some_and(|end_ms| end_ms <= now_ms);
            let is_unchanged =
                known.access.is_same(&cluster.access) && known.told == reported && !has_expired;
            if !is_unchanged {
                *known = Arc::new(KnownKeys::at(cluster.access.clone(), reported, now_ms));
            }
            !is_unchanged
        });
    }
}

/// Whether the metadata knows the signer's key, and is too old to know the endorsed node.
pub(super) fn applies(endorsement: &Endorsement, map: &ShardMap, access: &Directory) -> bool {
    endorsement.map_version > map.version().0
        && map.node(NodeId(endorsement.node)).is_none()
        // The key of a removed node stays registered until it is revoked.
        && map.node(NodeId(endorsement.signer)).is_none_or(|signer| signer.state != NodeState::Left)
        && is_key_of(access, blake3::hash(&endorsement.signer_key).as_bytes(), NodeId(endorsement.signer))
}

pub(super) fn is_key_of(access: &Directory, key_hash: &[u8; 32], node: NodeId) -> bool {
    matches!(access.owner_of_key(key_hash), Some(CredentialOwner::Node(owner)) if owner == node)
}

/// Returns the key hash of each node in the cluster metadata.
pub fn node_key_hashes(cluster: &ClusterMetadata) -> BTreeMap<NodeId, &[u8]> {
    let credentials = cluster.access.credentials();
    let of_node = credentials.filter_map(|credential| match CredentialOwner::of(credential) {
        CredentialOwner::Node(node) => Some((node, &credential.hash[..])),
        CredentialOwner::User(_) => None,
    });
    of_node.collect()
}

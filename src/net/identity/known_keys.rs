//! The allowlist of public keys that are registered with the cluster, and their owners.
//!
//! The CA key is on every node's disk, and an attacker who steals it can sign a certificate for any name. The
//! key in such a certificate is not registered, so the allowlist rejects it. This module does not verify
//! certificates or watch the cluster metadata.

use std::collections::BTreeMap;

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::Directory;
use nodenomad_model::metadata::access::directory::{CredentialOwner, key_id};

use super::Peer;

/// One node's view of the registered keys. The default value has no keys and accepts every certificate.
#[derive(Clone, Debug, Default)]
pub struct KnownKeys {
    /// The users and credentials in the cluster metadata.
    pub access: Directory,
    /// Key hashes that authenticated members have reported for nodes that are not in the local metadata yet.
    /// Without them, a node that was offline for a long time would reject a leader that joined in the
    /// meantime, and so would never learn about that leader.
    pub told: BTreeMap<NodeId, [u8; 32]>,
    /// The time of this view, in milliseconds since 1970.
    pub now_ms: u64,
    /// When the next of these credentials expires, unless they change, in milliseconds since 1970.
    pub next_end_ms: Option<u64>,
}

impl KnownKeys {
    /// Creates the view for the time `now_ms`.
    pub fn at(access: Directory, reported: BTreeMap<NodeId, [u8; 32]>, now_ms: u64) -> KnownKeys {
        let ends = access.credentials().map(|credential| credential.expires_at_ms);
        let next_end_ms = ends.filter(|end_ms| *end_ms > now_ms).min();
        KnownKeys { access, told: reported, now_ms, next_end_ms }
    }

    /// Returns whether to accept `peer`, which has proved possession of the key with this hash.
    pub fn admits(&self, peer: &Peer, key_hash: &[u8; 32]) -> bool {
        if !self.access.is_enforced() {
            return true;
        }
        if self.access.credential(&key_id(key_hash)).is_some_and(|known| known.is_expired(self.now_ms)) {
            return false;
        }
        match (peer, self.access.owner_of_key(key_hash)) {
            (Peer::Node(node), Some(CredentialOwner::Node(owner))) => *node == owner,
            (Peer::Node(node), None) => self.told.get(node) == Some(key_hash),
            (Peer::Client(name), Some(CredentialOwner::User(user))) => name == user,
            (Peer::Stranger, _) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::metadata::system::SystemKey;
    use nodenomad_model::wire::{AccessRecord, CredentialKind, CredentialRecord};
    use prost::Message;

    use super::*;

    fn known(user: &str, node: u64, hash: [u8; 32]) -> KnownKeys {
        known_until(0, user, node, hash)
    }

    fn known_until(expires_at_ms: u64, user: &str, node: u64, hash: [u8; 32]) -> KnownKeys {
        let record = CredentialRecord {
            id: key_id(&hash),
            user: user.to_owned(),
            node,
            kind: CredentialKind::CredentialKey.into(),
            hash: hash.to_vec().into(),
            expires_at_ms,
            ..CredentialRecord::default()
        };
        let mut known = KnownKeys::default();
        let enforced = AccessRecord { enforced: true }.encode_to_vec();
        known.access.set(&SystemKey::Access, Some(&enforced)).unwrap();
        known.access.set(&SystemKey::Credential(key_id(&hash)), Some(&record.encode_to_vec())).unwrap();
        known
    }

    #[test]
    fn key_is_accepted_only_for_its_owner() {
        let (key, other) = ([1; 32], [2; 32]);
        let (ann, bob) = (Peer::Client("ann".to_owned()), Peer::Client("bob".to_owned()));
        let ann_keys = known("ann", 0, key);
        assert!(ann_keys.admits(&ann, &key) && ann_keys.admits(&Peer::Stranger, &other));
        assert!(!ann_keys.admits(&ann, &other) && !ann_keys.admits(&bob, &key));
        assert!(!ann_keys.admits(&Peer::Node(NodeId(0)), &key));
        let mut node_keys = known("", 3, key);
        assert!(
            node_keys.admits(&Peer::Node(NodeId(3)), &key) && !node_keys.admits(&Peer::Node(NodeId(4)), &key)
        );
        assert!(!node_keys.admits(&Peer::Client(String::new()), &key));
        // Members can vouch for a node that is not in the metadata, but not with a key that belongs to
        // another node.
        node_keys.told = BTreeMap::from([(NodeId(4), other), (NodeId(5), key)]);
        assert!(
            node_keys.admits(&Peer::Node(NodeId(4)), &other)
                && !node_keys.admits(&Peer::Node(NodeId(5)), &key)
        );
        assert!(KnownKeys::default().admits(&bob, &key), "without metadata, all certificates are accepted");
    }

    #[test]
    fn key_is_rejected_after_its_credential_expires() {
        let (key, ann) = ([1; 32], Peer::Client("ann".to_owned()));
        let records = known_until(50, "ann", 0, key).access;
        let at = |now_ms| KnownKeys::at(records.clone(), BTreeMap::new(), now_ms);
        assert!(at(49).admits(&ann, &key) && at(49).next_end_ms == Some(50));
        assert!(!at(50).admits(&ann, &key) && at(50).next_end_ms.is_none());
    }
}

//! Admission of a node that has proved the cluster's shared secret, which takes the place of a join token.
//!
//! One change records the node, its key and its name. The change is conditional on the formation record, so it fails
//! if the secret is revoked concurrently. A repeated request is recognized by its registered key.

use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_model::metadata::access::directory::key_id;
use nodenomad_model::metadata::system::{Counter, SystemKey};
use nodenomad_model::schedule::formation::{lifecycle, secret};
use nodenomad_model::wire::{CredentialRecord, NodeRecord};
use nodenomad_net::wire::{JoinReply, SecretJoin};
use prost::Message;

use super::join::{self, JoinHandler, JoinRefusal, NAME_MAX_BYTES};
use super::metadata::{MetaError, MetadataBatch};

/// The refusal for a secret that the cluster has not registered, or no longer accepts.
pub const SECRET_NOT_ACCEPTED: &str = "the cluster does not accept this secret; register it with nomad token secret --rotate --secret-file FILE";

impl JoinHandler {
    /// Serves the join request of a node that has proved the secret with this public key. The node retries after any
    /// refusal.
    pub async fn join_by_secret(&self, join: &SecretJoin, key: &[u8]) -> JoinReply {
        if self.metadata.leader_term().is_none() {
            return join::refused(join::NOT_LEADER, true);
        }
        for _ in 0..join::ATTEMPTS_MAX {
            match self.try_join_by_secret(join, key).await {
                Ok(reply) => return reply,
                Err(JoinRefusal::Meta(MetaError::Conflict)) => {}
                Err(error) => return join::refused(error, true),
            }
        }
        join::refused("too many nodes are joining at once", true)
    }

    async fn try_join_by_secret(&self, join: &SecretJoin, key: &[u8]) -> Result<JoinReply, JoinRefusal> {
        let request = join.request.as_ref().ok_or(JoinRefusal::Malformed("the node is not described"))?;
        join::validate_node(request)?;
        if join.name.len() > NAME_MAX_BYTES {
            return Err(JoinRefusal::Malformed("a field is too long"));
        }
        if join.cluster_id != self.cluster_id {
            return Err(JoinRefusal::Malformed("it is meant for another cluster"));
        }
        let now_ms = self.clock.wall_ms();
        let stored = self.metadata.formation()?;
        let stored =
            stored.filter(|(record, _)| secret::accepted_keys(record, now_ms).any(|known| known == key));
        let (mut record, read_at) = stored.ok_or(JoinRefusal::Secret(SECRET_NOT_ACCEPTED))?;
        if let Some(known) = self.node_with_key(&self.key_hash(request)?)? {
            return self.admitted(request, NodeId(known.node), ReplicaId(known.meta_replica));
        }
        let (node, change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Node, 1)?;
        let (replica, change) = self.metadata.allocate_ids(change, Counter::Replica, 1)?;
        let (node, replica) = (NodeId(node), ReplicaId(replica));
        lifecycle::register(&mut record, &self.view.current().map, node, &join.name);
        let change = change.put(&SystemKey::Formation, record.encode_to_vec(), Some(read_at));
        self.commit_member(request, node, replica, change).await?;
        tracing::info!(%node, address = request.quic, name = join.name, "a node has joined with the secret");
        self.admitted(request, node, replica)
    }

    /// Returns the node for which this key is registered. It reads the store, because the view may lag.
    fn node_with_key(&self, key_hash: &[u8; 32]) -> Result<Option<NodeRecord>, JoinRefusal> {
        let Some((stored, _)) = self.metadata.read(&SystemKey::Credential(key_id(key_hash)))? else {
            return Ok(None);
        };
        let damaged = |_| MetaError::Damaged("the key of a node".to_owned());
        let credential = CredentialRecord::decode(stored).map_err(damaged)?;
        let node = self.metadata.read(&SystemKey::Node(NodeId(credential.node)))?;
        let node = node.filter(|_| credential.hash[..] == key_hash[..]);
        let (stored, _) = node.ok_or(JoinRefusal::Malformed("the key is registered for a user"))?;
        Ok(Some(NodeRecord::decode(stored).map_err(damaged)?))
    }
}

//! The join protocol, by which a new node enters the cluster with a join token. This module has both sides.
//!
//! ```text
//! joiner (no certificate)                       any member, on the joining protocol
//! checks the chain's CA against the token
//! JoinRequest {token id, secret, CSR} ------->  not the meta leader: redirect
//!                                               one change: token used (with the hash of the CSR's key),
//!                                               node id and meta replica id reserved, node recorded
//! writes identity, then member.json  <--------  JoinReply {node, certificate, CA, meta replica, members}
//! starts; the placement jobs do the rest
//! ```
//!
//! Joining is idempotent. A node that crashes before it has written `member.json` repeats the request with
//! the same key (kept in `joining.key`) and gets the same node ID, because each use of the token is recorded
//! with the key's hash.
//!
//! The joiner does not accept connections from members yet, so its address is tested only after it has started
//! ([`crate::liveness::node_heartbeat`]). The leader checks only that the address does not belong to a running member.
//!
//! ## Invariants and what guards each
//!
//! - Each key consumes one use of a token and always gets the same IDs, which no other key gets: guarded by
//!   `cluster::node::a_joiner_gets_its_ids_once`, `model::metadata::token::tests::each_key_consumes_one_use`.
//! - Without the token's secret, or after the token has expired, a peer is not admitted and learns nothing:
//!   guarded by `model::metadata::token::tests::wrong_secret_reveals_nothing`,
//!   `model::metadata::token::tests::token_expires_with_a_grace_period_for_retries`,
//!   `model::metadata::token::tests::damaged_record_is_rejected`.
//! - The secret is sent only to a member of the cluster that the token identifies: guarded by
//!   `net::transport::quic::tests::joining_node_trusts_only_the_pinned_ca`.
//! - Only the public key of a signing request is copied into the certificate: guarded by
//!   `net::identity::tests::only_the_key_of_a_request_is_used`.
//! - A joining node makes one request of bounded size, and the number of concurrent joins is limited: guarded
//!   by `net::transport::quic::tests::unauthenticated_connections_are_limited`,
//!   `net::rpc::tests::join_connections_expire`, and in `validate`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_machine::clock::Clock;
use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_model::metadata::access::directory::{CredentialOwner, key_record};
use nodenomad_model::metadata::label;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::metadata::system::{Counter, SystemKey, is_name};
use nodenomad_model::metadata::token::{self, Accepted};
use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_model::wire::{LabelsRecord, NodeRecord, TokenRecord};
use nodenomad_net::backoff::Backoff;
use nodenomad_net::error_chain;
use nodenomad_net::identity::request_key_hash;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{self, Address, Class, ConnectError, Transport};
use nodenomad_net::wire::{JoinReply, JoinRequest};
use prost::Message;

use super::authority;
use super::metadata::{MetaError, MetadataBatch, MetadataStore};
use crate::metadata_view::ClusterView;

/// Maximum number of attempts for a conflicting metadata change, before the joining node is told to retry.
pub(super) const ATTEMPTS_MAX: usize = 16;
/// Maximum length of each text field in a join request, in bytes.
pub const NAME_MAX_BYTES: usize = 256;
/// Largest certificate signing request, in bytes.
pub const CSR_MAX_BYTES: usize = 8 << 10;
/// Timeout of one join request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member has to respond at an address that a joining node claims.
const OCCUPANT_TIMEOUT: Duration = Duration::from_secs(1);

/// The refusal that a node returns if it is not the leader of the meta shard.
pub const NOT_LEADER: &str = "not the leader";
/// The refusal that a node returns if it knows no leader of the meta shard.
pub const NO_LEADER: &str = "no leader of the meta shard is known at the moment";

/// Admits new nodes to the cluster.
pub struct JoinHandler {
    pub metadata: MetadataStore,
    pub view: ClusterView,
    pub clock: Clock,
    pub cluster_id: String,
    /// True if the cluster runs without authentication, so that joining nodes need no certificate.
    pub insecure: bool,
    pub peers: Peers,
}

/// Why a join request failed. Every cause except `Meta` is permanent.
#[derive(Debug, thiserror::Error)]
pub(super) enum JoinRefusal {
    #[error("the request is malformed: {0}")]
    Malformed(&'static str),
    #[error(transparent)]
    Token(#[from] token::TokenError),
    #[error("{0}")]
    Secret(&'static str),
    #[error("the certificate request cannot be signed: {0}")]
    Sign(String),
    #[error(
        "the cluster is at version {version}, but the binary of the joining node supports {supported}; use \
         a compatible release"
    )]
    Version { version: ClusterVersion, supported: VersionRange },
    #[error("member {node} responds at {address}; give the new node its own address with --advertise")]
    AddressInUse { node: NodeId, address: String },
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl JoinHandler {
    /// Serves a join request.
    pub async fn join(&self, body: Bytes) -> JoinReply {
        let Ok(request) = JoinRequest::decode(body) else {
            return refused("the request cannot be decoded", false);
        };
        if self.metadata.leader_term().is_none() {
            return self.redirect();
        }
        for _ in 0..ATTEMPTS_MAX {
            match self.try_join(&request).await {
                // Just after a full stop. The joiner would take this reply for that of an old cluster.
                Ok(reply) if predates_versions(&reply) => {
                    return refused("the members have not recorded their versions yet", true);
                }
                Ok(reply) => return reply,
                Err(JoinRefusal::Meta(MetaError::Conflict)) => {}
                Err(JoinRefusal::Meta(error)) => return refused(error, true),
                Err(error) => {
                    tracing::warn!(token = request.token_id, %error, "refused a join request");
                    return refused(error, false);
                }
            }
        }
        refused("too many nodes are joining at once", true)
    }

    fn redirect(&self) -> JoinReply {
        match self.leader() {
            Some((node, redirect)) => {
                JoinReply { redirect_node: node.0, redirect, retry: true, ..refused(NOT_LEADER, true) }
            }
            None => refused(NO_LEADER, true),
        }
    }

    /// Returns the ID and address of the leader of the meta shard, if known.
    pub fn leader(&self) -> Option<(NodeId, String)> {
        let leader = self.metadata.replica().ok()?.group.leadership().node?;
        Some((leader, self.view.current().map.node(leader)?.quic.clone()))
    }

    async fn try_join(&self, request: &JoinRequest) -> Result<JoinReply, JoinRefusal> {
        validate(request)?;
        let name = SystemKey::Token(request.token_id.clone());
        let stored = self.metadata.read(&name)?;
        let record = stored.as_ref().map(|(value, _)| TokenRecord::decode(value.clone())).transpose();
        let record = record.map_err(|_| token::TokenError::Damaged)?;
        let (node, change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Node, 1)?;
        let (replica, change) = self.metadata.allocate_ids(change, Counter::Replica, 1)?;
        let secret_hash = blake3::hash(&request.secret);
        let accepted = token::consume(
            record.as_ref(),
            secret_hash.as_bytes(),
            &self.key_hash(request)?,
            NodeId(node),
            self.clock.wall_ms(),
        )?;
        let (node, meta_replica) = match accepted {
            Accepted::Repeat { node } => {
                let cluster = self.view.current();
                let known = cluster.map.node(node).ok_or(MetaError::Conflict)?;
                (node, known.meta_replica)
            }
            Accepted::Fresh { node, record } => {
                let change = change.put(&name, record.encode_to_vec(), stored.map(|(_, stamp)| stamp));
                self.commit_member(request, node, ReplicaId(replica), change).await?;
                tracing::info!(%node, address = request.quic, token = request.token_id, "a node has joined");
                (node, ReplicaId(replica))
            }
        };
        self.admitted(request, node, meta_replica)
    }

    /// Commits `change` together with the record and the key of a new member.
    pub(super) async fn commit_member(
        &self,
        request: &JoinRequest,
        node: NodeId,
        meta_replica: ReplicaId,
        change: MetadataBatch,
    ) -> Result<(), JoinRefusal> {
        self.check_address(&request.quic).await?;
        let own = self.node_record(request, node, meta_replica.0);
        let change =
            self.with_key(request, node, change.put(&SystemKey::Node(node), own.encode_to_vec(), None))?;
        let change = Self::with_labels(request, node, change);
        let supported = VersionRange::from_wire(request.versions);
        let change = self.metadata.with_supported(change, supported)?;
        let change = change.map_err(|version| JoinRefusal::Version { version, supported })?;
        self.metadata.commit(change).await?;
        Ok(())
    }

    /// Fails if a member has this address and responds there. It needs a new connection, because an open one can outlive
    /// the process of a node that returns with an empty disk.
    async fn check_address(&self, quic: &str) -> Result<(), JoinRefusal> {
        let cluster = self.view.current();
        let owners: Vec<NodeId> =
            cluster.map.members().filter(|node| node.quic == quic).map(|node| node.id).collect();
        let address = Address(quic.to_owned());
        for node in owners {
            if let Ok(Ok(())) =
                tokio::time::timeout(OCCUPANT_TIMEOUT, self.peers.test_address(node, &address)).await
            {
                return Err(JoinRefusal::AddressInUse { node, address: quic.to_owned() });
            }
        }
        Ok(())
    }

    /// Returns the response for a node whose admission is committed.
    pub(super) fn admitted(
        &self,
        request: &JoinRequest,
        node: NodeId,
        meta_replica: ReplicaId,
    ) -> Result<JoinReply, JoinRefusal> {
        let (certificate_der, ca_der) = self.sign(request, node)?;
        Ok(JoinReply {
            node: node.0,
            cluster_id: self.cluster_id.clone(),
            certificate_der: certificate_der.into(),
            ca_der: ca_der.into(),
            meta_replica: meta_replica.0,
            nodes: members(&self.view.current().map),
            ..JoinReply::default()
        })
    }

    /// Adds the node's labels to `change`. Its first report would be too late to keep the wrong shards off the node.
    fn with_labels(request: &JoinRequest, node: NodeId, change: MetadataBatch) -> MetadataBatch {
        match label::after_start(&LabelsRecord::default(), &request.labels) {
            Some(record) => change.put(&SystemKey::Labels(node), record.encode_to_vec(), None),
            None => change,
        }
    }

    /// Adds the node's key to `change` as a credential, so that the other members trust it.
    fn with_key(
        &self,
        request: &JoinRequest,
        node: NodeId,
        change: MetadataBatch,
    ) -> Result<MetadataBatch, JoinRefusal> {
        if self.insecure {
            return Ok(change);
        }
        let record =
            key_record(CredentialOwner::Node(node), &self.key_hash(request)?, self.clock.wall_ms(), 0);
        Ok(change.put(&SystemKey::Credential(record.id.clone()), record.encode_to_vec(), None))
    }

    /// Returns the hash that identifies the joining node: the hash of its public key, or on an insecure
    /// cluster the hash of the request's CSR bytes, which are unique to each joining node. The address is
    /// never used, because a node that lost its disk returns at the same address and must not get its old
    /// IDs.
    pub(super) fn key_hash(&self, request: &JoinRequest) -> Result<[u8; 32], JoinRefusal> {
        match self.insecure {
            true => Ok(*blake3::hash(&request.csr_der).as_bytes()),
            false => request_key_hash(&request.csr_der).map_err(|error| JoinRefusal::Sign(error.to_string())),
        }
    }

    fn node_record(&self, request: &JoinRequest, node: NodeId, meta_replica: u64) -> NodeRecord {
        NodeRecord {
            node: node.0,
            quic: request.quic.clone(),
            http: request.http.clone(),
            zone: request.zone.clone(),
            weight: request.weight.clamp(1, 10_000),
            joined_at_ms: self.clock.wall_ms(),
            state: "member".to_owned(),
            meta_replica,
            versions: request.versions,
            ..NodeRecord::default()
        }
    }

    fn sign(&self, request: &JoinRequest, node: NodeId) -> Result<(Vec<u8>, Vec<u8>), JoinRefusal> {
        if self.insecure {
            return Ok(Default::default());
        }
        let authority = authority::load(&self.metadata, &self.view.current())?;
        let authority =
            authority.ok_or_else(|| MetaError::Damaged("the certificate authority".to_owned()))?;
        let certificate = authority.sign_node(&request.csr_der, node, self.clock.wall_ms());
        let certificate = certificate.map_err(|error| JoinRefusal::Sign(error.to_string()))?;
        Ok((certificate, authority.ca_der().to_vec()))
    }
}

fn validate(request: &JoinRequest) -> Result<(), JoinRefusal> {
    validate_node(request)?;
    if !is_name(&request.token_id) {
        return Err(JoinRefusal::Malformed("the token ID is invalid"));
    }
    Ok(())
}

/// Checks the parts of a request that do not depend on a token.
pub(super) fn validate_node(request: &JoinRequest) -> Result<(), JoinRefusal> {
    let names = [&request.token_id, &request.quic, &request.http, &request.zone];
    if names.iter().any(|name| name.len() > NAME_MAX_BYTES) || request.secret.len() > NAME_MAX_BYTES {
        return Err(JoinRefusal::Malformed("a field is too long"));
    }
    if request.csr_der.is_empty() || request.csr_der.len() > CSR_MAX_BYTES {
        return Err(JoinRefusal::Malformed("the certificate request is missing or too long"));
    }
    if label::normalized(&request.labels).is_err() {
        return Err(JoinRefusal::Malformed("the labels are invalid"));
    }
    if request.quic.is_empty() {
        return Err(JoinRefusal::Malformed("the node's address is missing"));
    }
    Ok(())
}

pub(crate) fn refused(reason: impl ToString, retry: bool) -> JoinReply {
    JoinReply { refused: reason.to_string(), retry, ..JoinReply::default() }
}

/// Returns the nodes of a shard map as stored records.
pub fn members(map: &ShardMap) -> Vec<NodeRecord> {
    map.nodes().map(NodeRecord::from).collect()
}

/// Why this node could not join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("the cluster refused the join request: {0}")]
    Refused(String),
    /// A cluster that predates cluster versions admits any node. All later ones check the node's supported versions.
    #[error("the cluster is below version {}, and has recorded this node as {node}", SUPPORTED.lowest)]
    OldCluster { node: NodeId },
    /// The peer at this address does not belong to the cluster that the token identifies. Nothing was sent to
    /// it.
    #[error("{address} does not belong to the cluster that issued the token: {reason}")]
    WrongCluster { address: String, reason: String },
    #[error("cannot join through any of {addresses:?}; last error: {last}")]
    Unreachable { addresses: Vec<String>, last: String },
}

/// Sends the join request to the members at `addresses` until one admits this node, or until `timeout` has
/// passed.
pub async fn join_cluster(
    dialer: &Arc<dyn Transport>,
    exec: nodenomad_net::exec::Exec,
    addresses: &[Address],
    request: &JoinRequest,
    timeout: Duration,
) -> Result<JoinReply, JoinError> {
    let mut last = String::from("no address given");
    let mut wrong_cluster = None;
    let deadline = tokio::time::Instant::now() + timeout;
    let mut backoff = Backoff::from_ms(100, 2000);
    while tokio::time::Instant::now() < deadline {
        let mut next = transport::resolve_all(&**dialer, addresses).await;
        let address_count = next.len();
        next.reverse();
        // Follow a few redirects, then start again with the original list.
        for _ in 0..address_count + 4 {
            let Some(address) = next.pop() else { break };
            match send_join_request(dialer, exec, &address, request).await {
                Ok(reply) if reply.refused.is_empty() && predates_versions(&reply) => {
                    return Err(JoinError::OldCluster { node: NodeId(reply.node) });
                }
                Ok(reply) if reply.refused.is_empty() => return Ok(reply),
                Ok(reply) if !reply.retry => return Err(JoinError::Refused(reply.refused)),
                Ok(reply) if !reply.redirect.is_empty() => next.push(Address(reply.redirect)),
                Ok(reply) => last = reply.refused,
                Err(AttemptError::WrongCluster(error)) => wrong_cluster = Some(error),
                Err(AttemptError::Failed(error)) => last = error,
            }
        }
        // Give up only if there is a single address. Other addresses may belong to the right cluster and just
        // be slow.
        if let Some(error) = wrong_cluster.take_if(|_| address_count == 1) {
            return Err(error);
        }
        tokio::time::sleep(backoff.delay()).await;
    }
    if let Some(error) = wrong_cluster {
        return Err(error);
    }
    Err(JoinError::Unreachable { addresses: addresses.iter().map(ToString::to_string).collect(), last })
}

fn predates_versions(admission: &JoinReply) -> bool {
    !admission.nodes.is_empty() && admission.nodes.iter().all(|node| node.versions.is_none())
}

/// Why the join request to one address got no reply.
enum AttemptError {
    WrongCluster(JoinError),
    Failed(String),
}

async fn send_join_request(
    transport: &Arc<dyn Transport>,
    exec: nodenomad_net::exec::Exec,
    address: &Address,
    request: &JoinRequest,
) -> Result<JoinReply, AttemptError> {
    let failed = |error: &dyn std::error::Error| AttemptError::Failed(error_chain::one_line(error));
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, async {
        let connection =
            transport.connect(address, Class::Join, None).await.map_err(|error| match error {
                ConnectError::Identity { address, reason } => {
                    AttemptError::WrongCluster(JoinError::WrongCluster { address, reason })
                }
                error => failed(&error),
            })?;
        let caller = Caller::open(connection, exec).await.map_err(|error| failed(&error))?;
        let response = caller.call(kind::JOIN, request.encode_to_vec().into()).await;
        JoinReply::decode(response.map_err(|error| failed(&error))?).map_err(|error| failed(&error))
    });
    let timed_out =
        |_| AttemptError::Failed(format!("{address} did not respond within {RESPONSE_TIMEOUT:?}"));
    response.await.map_err(timed_out)?
}

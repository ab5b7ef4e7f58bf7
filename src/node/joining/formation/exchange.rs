//! One request of the formation protocol and its response, with mutual proof of the secret, and a poll of all
//! founders.
//!
//! The caller gives its proof first, so a peer that merely connects learns nothing from which to guess the secret. A
//! response counts only if it carries the responder's proof for the same connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_model::schedule::formation::decision::{JoinTarget, Origin, Probe};
use nodenomad_model::schedule::formation::reason::Silence;
use nodenomad_model::wire::{PeerState, peer_state::Stage};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::cluster_secret::{self, ClusterSecret, Side};
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{Address, Class, ConnectError, Connection, Transport};
use nodenomad_net::wire::{FormationReply, FormationRequest, JoinReply, SecretJoin};
use prost::Message;
use tokio::time::timeout;

/// The time limit for resolving a name, and for a poll of one address.
const POLL_TIMEOUT: Duration = Duration::from_secs(4);
/// The time limit for a join request, which waits for a commit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the requests of one node.
pub struct PeerClient {
    /// A transport that accepts any server certificate.
    pub dialer: Arc<dyn Transport>,
    pub exec: Exec,
    pub secret: ClusterSecret,
}

impl PeerClient {
    /// Polls every address of every name in parallel. `promise` is empty in an ordinary poll.
    pub async fn poll(&self, names: &[String], own: Stage, promise: &str) -> Vec<Probe> {
        let caller = Some(PeerState { stage: Some(own) });
        let request =
            &FormationRequest { caller, promise: promise.to_owned(), ..FormationRequest::default() };
        let polls = names.iter().map(|name| async move {
            let places = timeout(POLL_TIMEOUT, self.dialer.places(&Address(name.clone()))).await;
            let probes: Vec<_> = match places {
                Ok(places) if is_shared(&places) => places
                    .into_iter()
                    .map(|place| self.probe(name, place.0, Origin::Shared, request))
                    .collect(),
                _ => vec![self.probe(name, name.clone(), Origin::Listed, request)],
            };
            join_all(probes).await
        });
        join_all(polls).await.concat()
    }

    async fn probe(&self, name: &str, address: String, origin: Origin, request: &FormationRequest) -> Probe {
        let reply = timeout(POLL_TIMEOUT, self.call(&address, request.clone(), &[])).await;
        let reply = reply.unwrap_or(Err(Silence::NoAnswer));
        let answer =
            reply.and_then(|reply| reply.state.and_then(|state| state.stage).ok_or(Silence::NoAnswer));
        Probe { name: name.to_owned(), address, origin, answer }
    }

    /// Asks the meta leader for admission.
    pub async fn join(&self, target: &JoinTarget, join: SecretJoin) -> Result<JoinReply, Silence> {
        let request = FormationRequest { join: Some(join), ..FormationRequest::default() };
        let reply = timeout(JOIN_TIMEOUT, self.call(&target.address, request, &target.key_hash)).await;
        reply.unwrap_or(Err(Silence::NoAnswer))?.join.ok_or(Silence::NoAnswer)
    }

    /// Makes one call. A responder whose TLS key has the hash `vouched_key` needs no proof of its own, so a cluster
    /// admits nodes even while its meta leader lacks the secret file.
    async fn call(
        &self,
        address: &str,
        mut request: FormationRequest,
        vouched_key: &[u8],
    ) -> Result<FormationReply, Silence> {
        let connecting = self.dialer.connect(&Address(address.to_owned()), Class::Join, None);
        let connection = connecting.await.map_err(|error| match error {
            ConnectError::Resolve { .. } => Silence::Unresolved,
            _ => Silence::NoAnswer,
        })?;
        let binding = connection.channel_binding().ok_or(Silence::NoAnswer)?;
        let is_vouched = connection.key_hash().is_some_and(|hash| hash[..] == *vouched_key);
        request.proof = self.secret.prove(Side::Caller, &binding).into();
        let caller = Caller::open(connection.clone(), self.exec).await.map_err(|_| Silence::NoAnswer)?;
        let response = caller.call(kind::FORMATION, request.encode_to_vec().into()).await;
        // A node admits only a few unauthenticated connections at a time.
        connection.close("done");
        let reply =
            response.ok().and_then(|body| FormationReply::decode(body).ok()).ok_or(Silence::NoAnswer)?;
        let is_proved =
            cluster_secret::verify(self.secret.public_key(), Side::Responder, &binding, &reply.proof);
        match !reply.other_secret && (is_proved || is_vouched) {
            true => Ok(reply),
            false => Err(Silence::OtherSecret),
        }
    }
}

/// Returns true if the addresses of one name belong to several machines. One machine can have an IPv4 and an IPv6
/// address.
fn is_shared(places: &[Address]) -> bool {
    let is_v6 = |place: &&Address| place.0.parse::<SocketAddr>().is_ok_and(|address| address.is_ipv6());
    let v6 = places.iter().filter(is_v6).count();
    v6 > 1 || places.len() - v6 > 1
}

/// Returns the responder's proof for this connection.
pub fn responder_proof(secret: &ClusterSecret, from: &dyn Connection) -> Bytes {
    from.channel_binding().map(|binding| secret.prove(Side::Responder, &binding).into()).unwrap_or_default()
}

/// Returns the response to an authenticated poll.
pub fn poll_reply(secret: &ClusterSecret, from: &dyn Connection, own: Stage) -> FormationReply {
    let state = Some(PeerState { stage: Some(own) });
    FormationReply { proof: responder_proof(secret, from), state, ..FormationReply::default() }
}

/// Returns the response to a caller that has not proved a known secret.
pub fn other_secret_reply() -> FormationReply {
    FormationReply { other_secret: true, ..FormationReply::default() }
}

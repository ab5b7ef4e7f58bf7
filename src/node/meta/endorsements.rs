//! Endorsements: signed statements with which a member proves its key to a node that missed its admission.
//!
//! A returning node may know none of the members that still run, although it forms a majority with them. Each member
//! therefore asks all older members to sign its key, and stores their signatures. If an older member cannot be asked, it
//! is sent the signatures of the others, on a connection that needs no registered key. The CA's key cannot sign them.
//!
//! A node that has missed both the admission and the revocation of a member accepts that member until it has caught
//! up, like any other member whose revocation it has missed.
//!
//! ## Invariants and what guards each
//!
//! - An endorsement counts only while its signer is a member, and while it is newer than the local metadata. It
//!   therefore never overrides a known revocation: guarded by `tests::only_a_newer_statement_of_a_known_member_counts`.
//! - A majority serves although one voter has missed the admission of the others: guarded by
//!   `revocation::a_returning_node_forms_a_majority_with_members_that_it_never_met`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{read_file, write_file};
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Identity;
use nodenomad_net::kind;
use nodenomad_net::rpc::Caller;
use nodenomad_net::transport::{Address, Class, Connection, Peer, Transport};
use nodenomad_net::wire::{Endorsement, Endorsements};
use prost::Message;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use tokio::time::{sleep, timeout};

use super::addresses::AddressBook;
use super::trusted_keys::{applies, is_key_of};
use crate::liveness::member_call::call_member;

const FILE: &str = "endorsements";
/// The pause between rounds while an endorsement is missing, and the timeout of each call.
const INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of endorsements in a request, which must fit into a frame of a join connection.
const PRESENTED_MAX: usize = 64;

/// Collects and presents the endorsements of this node.
pub struct Collector {
    pub own: NodeId,
    pub addresses: Arc<AddressBook>,
    pub transport: Arc<dyn Transport>,
    pub disk: Arc<dyn Disk>,
    pub exec: Exec,
}

/// Accepts a presented endorsement if this node has no leader to learn from, and endorses a registered caller.
pub fn serve(addresses: &AddressBook, from: &dyn Connection, body: Bytes) -> Endorsements {
    let keys = addresses.keys();
    let cluster = keys.view.current();
    if !addresses.is_leader_found() {
        let mut presented = Endorsements::decode(body).unwrap_or_default().signed.into_iter();
        // The caller may be unauthenticated, so it gets only one verification.
        if let Some(endorsement) =
            presented.find(|it| applies(it, &cluster.map, &cluster.access)).filter(is_signed)
        {
            keys.add_endorsed(endorsement);
        }
    }
    let mut reply = Endorsements::default();
    if let (Peer::Node(node), Some(key_hash), Some((signer, key))) =
        (from.peer(), from.key_hash(), keys.signer.get())
        && cluster.map.members().any(|member| member.id == *node)
        && is_key_of(&cluster.access, &key_hash, *node)
    {
        let unsigned = Endorsement {
            node: node.0,
            key_hash: Bytes::copy_from_slice(&key_hash),
            map_version: cluster.map.version().0,
            signer: signer.0,
            ..Endorsement::default()
        };
        reply.signed.push(sign(unsigned, key));
    }
    Endorsements { refused: reply.signed.is_empty(), ..reply }
}

fn sign(mut endorsement: Endorsement, key: &Ed25519KeyPair) -> Endorsement {
    endorsement.signer_key = Bytes::copy_from_slice(key.public_key().as_ref());
    endorsement.signature = Bytes::copy_from_slice(key.sign(&statement(&endorsement)).as_ref());
    endorsement
}

fn is_signed(endorsement: &Endorsement) -> bool {
    let key = UnparsedPublicKey::new(&ED25519, &endorsement.signer_key[..]);
    key.verify(&statement(endorsement), &endorsement.signature).is_ok()
}

/// The prefix separates these signatures from those that the same key makes for TLS.
fn statement(endorsement: &Endorsement) -> Vec<u8> {
    let fields = Endorsement { signature: Bytes::new(), ..endorsement.clone() }.encode_to_vec();
    [b"nodenomad endorsement 1".as_slice(), fields.as_slice()].concat()
}

impl Collector {
    /// Lets this node endorse newer members with `identity`, and collects endorsements from older ones.
    pub async fn run(self, identity: Identity) {
        if let Ok(key) = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&identity.key_der) {
            self.addresses.keys().signer.get_or_init(|| (self.own, key));
        }
        let disk = self.disk.clone();
        // The contents of a lost or damaged file are collected again.
        let stored = self.exec.blocking(move || read_file(&*disk, Path::new(FILE))).await;
        let mut held =
            Endorsements::decode(Bytes::from(stored.ok().flatten().unwrap_or_default())).unwrap_or_default();
        held.signed.retain(|it| it.node == self.own.0 && is_signed(it));
        let mut saved = held.signed.len();
        let mut views = self.addresses.keys().view.watch();
        loop {
            let members = self.members_to_ask(&held);
            let mut exchanges = Vec::new();
            for (node, address) in &members {
                exchanges.push(self.exchange(*node, address, &held));
            }
            let received = join_all(exchanges).await;
            held.signed.extend(received.into_iter().flatten());
            if held.signed.len() > saved {
                let disk = self.disk.clone();
                let bytes = held.encode_to_vec();
                match self.exec.blocking(move || write_file(&*disk, Path::new(FILE), &bytes)).await {
                    Ok(()) => saved = held.signed.len(),
                    Err(error) => {
                        tracing::warn!(%error, "cannot persist the endorsements of this node's key")
                    }
                }
            }
            if !members.is_empty() {
                sleep(INTERVAL).await;
            } else if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// The older members that have not endorsed this node.
    fn members_to_ask(&self, held: &Endorsements) -> Vec<(NodeId, Address)> {
        let cluster = self.addresses.keys().view.current();
        let mut members = self.addresses.known_addresses(&cluster);
        members.retain(|it| it.node < self.own.0 && held.signed.iter().all(|one| one.signer != it.node));
        members.into_iter().map(|member| (NodeId(member.node), Address(member.quic))).collect()
    }

    /// Requests an endorsement from `node`. If the call fails, presents those of the other members.
    async fn exchange(&self, node: NodeId, address: &Address, held: &Endorsements) -> Option<Endorsement> {
        let mut request = Endorsements::default();
        let reply: Option<Endorsements> =
            timeout(INTERVAL, call_member(self.addresses.peers(), node, kind::ENDORSE, &request))
                .await
                .ok()
                .flatten();
        if let Some(mut reply) = reply {
            return reply.signed.pop().filter(|it| it.signer == node.0 && is_signed(it));
        }
        request.signed.extend(held.signed.iter().take(PRESENTED_MAX).cloned());
        let present = async {
            let connection = self.transport.connect(address, Class::Join, Some(node)).await.ok()?;
            let caller = Caller::open(connection, self.exec).await.ok()?;
            caller.call(kind::ENDORSE, request.encode_to_vec().into()).await.ok()
        };
        if !request.signed.is_empty() {
            // The next round repeats a failed attempt.
            let _ = timeout(INTERVAL, present).await;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use nodenomad_model::metadata::access::Directory;
    use nodenomad_model::metadata::access::directory::key_id;
    use nodenomad_model::metadata::map::{NodeState, ShardMap};
    use nodenomad_model::metadata::system::SystemKey;
    use nodenomad_model::wire::{CredentialKind, CredentialRecord, NodeRecord};

    use super::*;

    #[test]
    fn only_a_newer_statement_of_a_known_member_counts() {
        let [known, unknown] = [1, 2].map(|seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap());
        let hash = *blake3::hash(known.public_key().as_ref()).as_bytes();
        let record = CredentialRecord {
            id: key_id(&hash),
            node: 1,
            kind: CredentialKind::CredentialKey.into(),
            hash: hash.to_vec().into(),
            ..CredentialRecord::default()
        };
        let mut access = Directory::default();
        access.set(&SystemKey::Credential(key_id(&hash)), Some(&record.encode_to_vec())).unwrap();
        let mut map = ShardMap::default();
        let valid =
            sign(Endorsement { node: 4, map_version: 1, signer: 1, ..Endorsement::default() }, &known);
        assert!(is_signed(&valid) && applies(&valid, &map, &access));
        assert!(!applies(&valid, &map, &Directory::default()), "the signer is revoked");
        assert!(!applies(&sign(valid.clone(), &unknown), &map, &access));
        assert!(!applies(&Endorsement { map_version: 0, ..valid.clone() }, &map, &access));
        let left = NodeRecord { node: 1, state: NodeState::Left.name().to_owned(), ..NodeRecord::default() };
        map.set(&SystemKey::Node(NodeId(1)).key(), Some(&left.encode_to_vec()), Timestamp(0)).unwrap();
        assert!(!applies(&valid, &map, &access), "the signer is removed");
        assert!(!is_signed(&Endorsement { key_hash: vec![7; 32].into(), ..valid }));
    }
}

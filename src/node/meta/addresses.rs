//! Peer discovery: tracks the network addresses of the other members.
//!
//! Several nodes can change their addresses at once, and the meta shard may then have no leader until they
//! have found each other again. A node therefore learns addresses from every available source:
//!
//! | Source | Mechanism | Treated as |
//! |---|---|---|
//! | the member itself | its status report, which is sent to all members while no leader accepts it | the current address |
//! | the shard map | the address in the map has changed | the current address |
//! | another member | its response to a report that it does not accept | a candidate to try |
//! | an operator | `--join` lists addresses where members may be | a candidate to try; the peer at that address proves which member it is |
//!
//! A node that has moved thus needs the address of only one other member, and that member learns the node's
//! new address. The current addresses are also persisted in `member.json`. Members send the hashes of the
//! nodes' keys along with their addresses ([`super::trusted_keys`]). This module does not decide which nodes
//! are members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_machine::member::{MembershipStore, Seed};
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::locality::Locality;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::{self, Address, Class, ConnectError, Peer, Transport};
use nodenomad_net::wire::MemberAddress;

use super::trusted_keys::{self, TrustedKeys};
use crate::metadata_view::ClusterMetadata;

/// Maximum length of an address accepted from another node, in bytes.
const ADDRESS_MAX_BYTES: usize = 256;
/// Interval between probes of the addresses that an operator passed with `--join`.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses of the cluster's members, as known to this node.
pub struct AddressBook {
    /// This node's own address.
    own: MemberAddress,
    membership: Arc<MembershipStore>,
    peers: Peers,
    keys: Arc<TrustedKeys>,
    /// True if this node's last status report reached no leader of the meta shard.
    is_leader_missing: AtomicBool,
}

impl AddressBook {
    pub fn new(
        own: String,
        membership: Arc<MembershipStore>,
        peers: Peers,
        keys: Arc<TrustedKeys>,
    ) -> AddressBook {
        let own = MemberAddress { node: membership.current().node.0, quic: own, key_hash: Bytes::new() };
        AddressBook { own, membership, peers, keys, is_leader_missing: AtomicBool::new(false) }
    }

    /// Records whether the last status report reached the leader of the meta shard.
    pub fn set_leader_found(&self, found: bool) {
        self.is_leader_missing.store(!found, Ordering::Relaxed);
    }

    /// Whether the last status report reached the leader of the meta shard.
    pub fn is_leader_found(&self) -> bool {
        !self.is_leader_missing.load(Ordering::Relaxed)
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    pub fn keys(&self) -> &TrustedKeys {
        &self.keys
    }

    /// Returns the members whose address is known.
    pub fn members(&self) -> Vec<NodeId> {
        self.membership.current().seeds.iter().map(|seed| seed.node).collect()
    }

    /// Returns all known addresses and key hashes, to send to a member that is looking for the others.
    pub fn known_addresses(&self, cluster: &ClusterMetadata) -> Vec<MemberAddress> {
        let keys = trusted_keys::node_key_hashes(cluster);
        let with_key = |node: u64, quic: String| {
            let key_hash = keys.get(&NodeId(node)).copied().unwrap_or_default();
            MemberAddress { node, quic, key_hash: Bytes::copy_from_slice(key_hash) }
        };
        let seeds = self.membership.current().seeds.into_iter();
        let others = seeds.map(|seed| with_key(seed.node.0, seed.quic));
        others.chain([with_key(self.own.node, self.own.quic.clone())]).collect()
    }

    /// Records the current address of a member, which that member has reported or proved in a handshake.
    pub fn learn(&self, node: NodeId, quic: &str) {
        let is_valid = (1..=ADDRESS_MAX_BYTES).contains(&quic.len());
        if node.0 == self.own.node || !is_valid || self.latest().get(&node).is_some_and(|known| known == quic)
        {
            return;
        }
        self.update(|latest| _ = latest.insert(node, quic.to_owned()));
        self.peers.set_address(node, Address(quic.to_owned()));
    }

    /// Records the addresses that `sender` has reported for itself and for other members.
    pub fn learn_from(&self, sender: NodeId, members: Vec<MemberAddress>) {
        let known = self.latest();
        for member in members.into_iter().filter(|member| member.node != self.own.node) {
            let node = NodeId(member.node);
            self.keys.add_vouched(node, &member.key_hash);
            if node == sender || !known.contains_key(&node) {
                self.learn(node, &member.quic);
            } else if member.quic.len() <= ADDRESS_MAX_BYTES {
                self.peers.add_address(node, Address(member.quic));
            }
        }
    }

    /// Applies a change of the shard map from `before` to `map`. Returns false if the addresses could not be
    /// persisted.
    pub fn apply_map(&self, before: Option<&ShardMap>, map: &ShardMap) -> bool {
        let own = NodeId(self.own.node);
        let others = || map.nodes().filter(|node| node.id != own && !node.quic.is_empty());
        let mut addresses = BTreeMap::new();
        let persisted = self.update(|latest| {
            let mut known = latest.clone();
            // If this node is not in the map, its copy of the map is still incomplete, so the known addresses
            // are kept.
            if map.node(own).is_some() {
                latest.clear();
            }
            for node in others().filter(|node| node.state != NodeState::Left) {
                let old = before.and_then(|map| map.node(node.id));
                let has_changed = old.is_some_and(|old| old.quic != node.quic);
                let reported = known.remove(&node.id).filter(|_| !has_changed);
                latest.insert(node.id, reported.unwrap_or_else(|| node.quic.clone()));
            }
            addresses.clone_from(latest);
        });
        others().for_each(|node| _ = addresses.entry(node.id).or_insert_with(|| node.quic.clone()));
        self.peers.set_addresses(addresses.into_iter().map(|(node, quic)| (node, Address(quic))).collect());
        others().for_each(|node| self.peers.add_address(node.id, Address(node.quic.clone())));
        let own_region = map.node(own).map(|node| Locality::parse(&node.zone).region);
        let is_remote = |zone: &str| own_region.is_some_and(|own| own != Locality::parse(zone).region);
        self.peers.set_remote(others().filter(|node| is_remote(&node.zone)).map(|node| node.id).collect());
        persisted
    }

    fn latest(&self) -> BTreeMap<NodeId, String> {
        by_node(self.membership.current().seeds)
    }

    /// Applies `change` to the current addresses, persists them for the next start, and logs every member
    /// that moved. Returns false if the write to disk failed.
    fn update(&self, change: impl FnOnce(&mut BTreeMap<NodeId, String>)) -> bool {
        let persisted = self.membership.update(|member| {
            let known = by_node(std::mem::take(&mut member.seeds));
            let mut latest = known.clone();
            change(&mut latest);
            for (node, now) in &latest {
                if let Some(before) = known.get(node).filter(|before| *before != now) {
                    tracing::info!(%node, before, now, "a member's address has changed");
                }
            }
            member.seeds = latest.into_iter().map(|(node, quic)| Seed { node, quic }).collect();
        });
        if let Err(error) = &persisted {
            tracing::warn!(%error, "cannot persist the addresses of the other members");
        }
        persisted.is_ok()
    }
}

fn by_node(seeds: Vec<Seed>) -> BTreeMap<NodeId, String> {
    seeds.into_iter().map(|seed| (seed.node, seed.quic)).collect()
}

/// Probes `seeds` to learn which members listen there, whenever this node cannot find the leader of the meta
/// shard.
pub async fn probe_seeds(addresses: Arc<AddressBook>, seeds: Vec<Address>, dialer: Arc<dyn Transport>) {
    let mut is_first = true;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        if !addresses.is_leader_found() {
            probe(&addresses, &seeds, &*dialer, std::mem::take(&mut is_first)).await;
        }
    }
}

/// Connects to each of `seeds` once, and records the addresses at which members answer.
pub async fn probe(addresses: &AddressBook, seeds: &[Address], dialer: &dyn Transport, warn_of_others: bool) {
    join_all(transport::resolve_all(dialer, seeds).await.iter().map(|place| async move {
        match dialer.connect(place, Class::Control, None).await {
            Ok(connection) => {
                if let Peer::Node(node) = connection.peer() {
                    addresses.learn(*node, &place.0);
                }
                connection.close("found");
            }
            Err(error @ (ConnectError::Identity { .. } | ConnectError::Refused { .. })) if warn_of_others => {
                tracing::warn!(%place, %error, "the peer at this address is not a member of this cluster");
            }
            // The member may still be starting.
            Err(error) => tracing::debug!(%place, %error, "no member responds at this address"),
        }
    }))
    .await;
}

//! A model cluster for planner tests: only metadata, without running nodes.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::class::{Class, Classes, PrefixClass};
use crate::metadata::config::Settings;
use crate::metadata::map::{Node, NodeState, Replica, Role, Shard, ShardMap};
use crate::metadata::system::SystemKey;
use crate::schedule::placement::{JOBS_MAX, Liveness, Proposal, Reason, is_voter_count, plan};
use crate::version::SUPPORTED;
use crate::wire::{LabelsRecord, NodeRecord, ShardRecord, TierRecord};

/// The metadata of a cluster whose jobs complete instantly.
#[derive(Clone)]
pub struct Cluster {
    pub nodes: BTreeMap<NodeId, Node>,
    pub shards: BTreeMap<ShardId, Shard>,
    pub liveness: Liveness,
    pub settings: Settings,
    pub classes: Classes,
    pub labels: BTreeMap<NodeId, Vec<String>>,
    pub tiers: BTreeMap<ShardId, TierRecord>,
    next_replica: u64,
}

impl Cluster {
    /// Creates a single node that holds the meta shard and `users` user shards.
    pub fn single_node(users: u64) -> Cluster {
        let (nodes, shards, settings) = (BTreeMap::new(), BTreeMap::new(), Settings::default());
        let liveness = Liveness::default();
        let (classes, labels, tiers) = Default::default();
        let mut cluster =
            Cluster { nodes, shards, liveness, settings, classes, labels, tiers, next_replica: 1 };
        cluster.join(1, "");
        for id in 0..=users {
            let range = match id {
                0 => KeyRange::system(),
                _ => KeyRange::new(Key::from_name(format!("{id:06}").as_bytes()).unwrap(), None),
            };
            let replica = Replica { id: cluster.next_replica_id(), node: NodeId(1), role: Role::Voter };
            let ring_position = id.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17);
            let shard = Shard {
                id: ShardId(id),
                range,
                epoch: 1,
                replicas: vec![replica],
                ring_position,
                by_itself: false,
            };
            cluster.shards.insert(ShardId(id), shard);
        }
        cluster
    }

    fn next_replica_id(&mut self) -> ReplicaId {
        self.next_replica += 1;
        ReplicaId(self.next_replica)
    }

    pub fn join(&mut self, id: u64, zone: &str) {
        let (quic, http, zone) = (String::new(), String::new(), zone.to_owned());
        let state = NodeState::Member;
        let node = Node {
            id: NodeId(id),
            quic,
            http,
            host: String::new(),
            zone,
            weight: 100,
            joined_at_ms: 0,
            state,
            meta_replica: ReplicaId(0),
            versions: SUPPORTED,
        };
        self.nodes.insert(NodeId(id), node);
    }

    /// Moves the start of some user shards to the given keys, and ends each user shard where the next one starts.
    pub fn join_ranges(&mut self, starts: &[(u64, &str)]) {
        for (id, start) in starts {
            self.shards.get_mut(&ShardId(*id)).unwrap().range.start =
                Key::from_name(start.as_bytes()).unwrap();
        }
        let mut end = None;
        for shard in self.shards.values_mut().skip(1).rev() {
            shard.range.end = end.replace(shard.range.start.clone());
        }
    }

    pub fn label(&mut self, id: u64, labels: &[&str]) {
        self.labels.insert(NodeId(id), labels.iter().map(|label| (*label).to_owned()).collect());
    }

    pub fn set_class(&mut self, prefix: &str, options: &[&str]) {
        let class = Class::parse("persistent", options).unwrap();
        self.classes.insert(PrefixClass::new(prefix.as_bytes(), class).unwrap());
        self.classes.set_version(Timestamp(1));
    }

    pub fn set_state(&mut self, id: u64, state: NodeState) {
        self.nodes.get_mut(&NodeId(id)).unwrap().state = state;
    }

    pub fn silence(&mut self, id: u64) {
        self.liveness.silence_ms.insert(NodeId(id), self.settings.silent_after_ms + 1);
    }

    pub fn map(&self) -> ShardMap {
        let nodes = self.nodes.values().map(|node| {
            (SystemKey::Node(node.id).key(), NodeRecord::from(node).encode_to_vec(), Timestamp(1))
        });
        let shards = self.shards.values().map(|shard| {
            (SystemKey::Shard(shard.id).key(), ShardRecord::from(shard).encode_to_vec(), Timestamp(1))
        });
        let labels = self.labels.iter().map(|(node, labels)| {
            let record = LabelsRecord { labels: labels.clone(), started_with: Vec::new() };
            (SystemKey::Labels(*node).key(), record.encode_to_vec(), Timestamp(1))
        });
        let tiers = self
            .tiers
            .iter()
            .map(|(shard, tier)| (SystemKey::Tier(*shard).key(), tier.encode_to_vec(), Timestamp(1)));
        let rows = nodes.chain(shards).chain(labels).chain(tiers);
        ShardMap::from_rows(rows).unwrap().with_classes(self.classes.clone())
    }

    pub fn plan(&self) -> Vec<Proposal> {
        plan(&self.map(), &self.settings, &self.liveness)
    }

    pub fn apply(&mut self, proposal: &Proposal) {
        let fresh = self.next_replica_id();
        let job = proposal.job(1, fresh, 0);
        assert!(is_voter_count(job.voters.len()));
        let shard = self.shards.get_mut(&proposal.shard).unwrap();
        if let Some(node) = proposal.add {
            let there = shard.replica_on(node);
            let is_rebuild = there.is_some_and(|old| {
                proposal.reason != Reason::Grow
                    && proposal.remove == Some(old.id)
                    && self.liveness.damaged.contains(&old.id)
            });
            assert!(there.is_none() || is_rebuild, "two replicas of a shard on one node");
            assert_ne!(self.nodes[&node].state, NodeState::Left);
            shard.replicas.push(Replica { id: fresh, node, role: Role::Learner });
        }
        for replica in &mut shard.replicas {
            replica.role = if job.voters.contains(&replica.id.0) { Role::Voter } else { Role::Learner };
        }
        assert_eq!(shard.voters().count(), job.voters.len(), "all voters exist");
        let removed = proposal.remove.map(|id| *shard.replica(id).unwrap());
        assert!(removed.is_none_or(|replica| replica.role == Role::Learner));
        shard.replicas.retain(|replica| Some(replica.id) != proposal.remove);
        shard.epoch += 1;
    }

    /// Applies plans until the planner proposes nothing, and returns the number of jobs.
    pub fn converge(&mut self) -> usize {
        let mut jobs = 0;
        for _ in 0..10_000 {
            let proposals = self.plan();
            if proposals.is_empty() {
                return jobs;
            }
            let shards: BTreeSet<ShardId> = proposals.iter().map(|proposal| proposal.shard).collect();
            assert_eq!(shards.len(), proposals.len(), "at most one job per shard");
            assert!(proposals.len() <= JOBS_MAX + 1);
            jobs += proposals.len();
            proposals.iter().for_each(|proposal| self.apply(proposal));
        }
        panic!("planning does not converge: {:?}", self.plan());
    }

    pub fn roles(&self, shard: u64) -> (usize, usize) {
        let shard = &self.shards[&ShardId(shard)];
        let voters = shard.voters().count();
        (voters, shard.replicas.len() - voters)
    }

    pub fn voters(&self, shard: u64) -> Vec<u64> {
        let mut nodes: Vec<u64> = self.shards[&ShardId(shard)].voters().map(|r| r.node.0).collect();
        nodes.sort_unstable();
        nodes
    }

    pub fn replica_count_on(&self, node: u64) -> usize {
        self.shards.values().filter(|shard| shard.replica_on(NodeId(node)).is_some()).count()
    }
}

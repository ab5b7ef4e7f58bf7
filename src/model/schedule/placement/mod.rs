//! The replica placement planner: decides which replica changes to make next.
//!
//! [`plan`] examines the map and the liveness of the nodes, and proposes jobs, the most urgent first. It
//! proposes at most one job per shard, and stays within the limits on concurrent copying. Calling it again
//! after each change converges to the desired placement, where it proposes nothing.
//!
//! - *User shards* have `replicas` replicas, or one on every node if there are fewer nodes. The number of
//!   voters is 1, 3 or 5, so a cluster that has grown to two nodes has one voter and one learner. `assign`
//!   chooses the nodes.
//! - *A class* can set another number of replicas, and restrict the nodes ([`Policy`]). A shard stays
//!   under-replicated rather than violate that restriction, unless the class spills.
//! - *The meta shard* has a replica on every member. One, three or five of them vote, in different regions and
//!   zones if possible, and the others are learners. A member never loses its meta replica. If two of five voters
//!   are lost, the other three can become the only voters.
//! - *An unresponsive node* has its replicas replaced after `silent_after_ms`, if another node can take them.
//!   Otherwise they stay, because the node may return and fewer voters would not be safer. The replicas of a
//!   node that has left are replaced immediately.
//! - *A damaged replica* is replaced by a new replica on the same node, which is available and has the disk
//!   space.
//!
//! *Two voters* are the exception. A shard that shrinks to two replicas keeps both as voters, because with
//! one voter an acknowledged write would be on a single disk. Such a shard stops while either node is down.
//!
//! *Rebalancing* ([`rebalance()`]) has the lowest priority and runs when there is nothing else to do. It is
//! how a new node receives its replicas.
//!
//! Moves between two healthy nodes, for draining, rebalancing or a class, are *migrations*. A migration has stages, is
//! verified, and can be monitored and stopped. At most `max_concurrent_migrations` run at a time.
//!
//! Guarantees: the same map, settings and liveness always produce the same plan. This module executes
//! nothing; see `job`.
//!
//! ## Invariants and what guards each
//!
//! - No proposal leads to an even number of voters other than two: guarded by the assertion in `job`,
//!   `tests::planning_converges_to_a_valid_placement`.
//! - Removing one of three nodes leaves two voters: guarded by `tests::two_remaining_nodes_both_vote`.
//! - Planning converges to the desired placement: guarded by
//!   `tests::planning_converges_to_a_valid_placement`.
//! - A member never loses its meta replica: guarded by `tests::a_draining_node_keeps_only_its_meta_replica`,
//!   `tests::planning_converges_to_a_valid_placement`.
//! - The replicas of an unresponsive node are not dropped unless another node can take them: guarded by
//!   `tests::replicas_are_kept_if_there_is_no_spare_node`,
//!   `tests::unresponsive_node_is_replaced_after_the_timeout`.
//! - With three regions, no region holds two of a user shard's three voters: guarded by
//!   `model::schedule::placement::tests::regions::any_three_regions_survive_the_loss_of_one`.
//! - Concurrent copying stays within the limits, and never targets an unresponsive node: guarded by
//!   `tests::running_jobs_count_toward_the_limits`, `tests::nothing_is_copied_to_an_unresponsive_node`,
//!   `tests::a_node_sends_one_large_copy_at_a_time`.

mod policy;
mod selection;
mod groups;
mod conform;
mod problems;
mod confinement;
mod meta;
mod rebalance;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use confinement::{Derived, leaks};
pub use conform::{check_policy, delayed_by_undo_window, is_conforming};
pub(crate) use groups::{Groups, nodes_after};
pub use meta::is_stable_meta_voter_set;
pub use policy::Policy;
pub use problems::{Problem, can_adopt, describe_prefix, eligible_nodes, first_worsened, problems};
pub(crate) use rebalance::Rebalancer;
pub use rebalance::{is_uneven, rebalance};

use super::assign::Balance;
use super::silence::Silence;
use crate::clock::time::Timestamp;
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::locality::Locality;
use crate::metadata::map::{NodeState, Replica, Role, Shard, ShardMap};
use crate::wire::{Direction, JobPhase, JobRecord, ReplicaRecord, ReplicaRole};

/// Maximum number of concurrent jobs on user shards.
pub const JOBS_MAX: usize = 16;
/// Maximum number of concurrent jobs that copy to the same node, and of migrations that copy from the same
/// node.
pub const JOBS_PER_NODE_MAX: usize = 4;
/// A node sends one copy of at least this size at a time. Several would all finish late, and each relieves its node only
/// at its end.
pub const LARGE_COPY_BYTES: u64 = 64 << 20;
/// Rebalancing starts no migration while this many are running or can still be undone. The overall limit is
/// higher, so that administrators can always request migrations.
pub const UNDOABLE_MIGRATIONS_MAX: usize = 32;
/// Maximum number of voters of the meta shard.
pub const META_VOTERS_MAX: usize = 5;

/// The health of nodes and replicas, as reported by node heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// The time since each node's last contact with any member, in milliseconds. A node that is not listed has just
    /// responded.
    pub silence_ms: BTreeMap<NodeId, u64>,
    /// The replicas that their nodes report as corrupt.
    pub damaged: BTreeSet<ReplicaId>,
    /// The free disk space of each node, excluding its reserve, in bytes. It is unknown for a node that is
    /// not listed.
    pub room_bytes: BTreeMap<NodeId, u64>,
    /// The approximate size of one replica of each shard, in bytes.
    pub stored_bytes: BTreeMap<ShardId, u64>,
    /// The node that leads each shard, and therefore sends its copies.
    pub leaders: BTreeMap<ShardId, NodeId>,
    /// The nodes that must not receive leadership, for example because their disks are nearly full or slow,
    /// their links are broken, or they are stopping.
    pub unfit: BTreeSet<NodeId>,
    /// For each node, the peers from which it receives responses. This is unknown for a node that is not
    /// listed.
    pub hears: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

/// Limits on concurrent placement changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of jobs on user shards.
    pub jobs: usize,
    /// Maximum number of those jobs that are migrations.
    pub migrations: usize,
    /// Maximum number of migrations, including those that are only waiting for a possible undo.
    pub kept: usize,
    /// Maximum number of jobs that copy to one node, and of migrations away from one node.
    pub jobs_per_node: usize,
    /// Maximum number of large copies that one node sends.
    pub large_copies: usize,
}

/// A proposed change to the replicas of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The shard to change.
    pub shard: ShardId,
    /// The node on which to create a replica, if any.
    pub add: Option<NodeId>,
    /// The replica to remove, if any.
    pub remove: Option<ReplicaId>,
    /// The existing replicas that vote after the change. Including the new replica if it votes, their number
    /// is two or odd.
    pub voters: BTreeSet<ReplicaId>,
    /// True if the new replica becomes a voter.
    pub add_votes: bool,
    /// Why the change is needed.
    pub reason: Reason,
}

/// The reason for a placement change. The planner handles the variants in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The replicas of the meta shard must be adjusted to the cluster's members.
    Meta,
    /// A retired replica is still a member of its Raft group, because a step of a job was applied late.
    Retired,
    /// A replica is corrupt. Its data was quarantined, and it is rebuilt on the same node.
    Damaged,
    /// A node has been unresponsive for longer than `silent_after_ms`.
    Repair,
    /// A node has left the cluster.
    Leave,
    /// A node is draining.
    Drain,
    /// Learners can be promoted to voters.
    Promote,
    /// The shard has too few replicas.
    Grow,
    /// The shard has too many replicas.
    Shrink,
    /// A node holds more or less than its share, or replicas violate the zone constraint.
    Rebalance,
    /// An administrator requested the move (see `migration`).
    Move,
    /// A replica is on a node that the shard's [`Policy`] does not allow.
    Class,
}

impl Liveness {
    /// Returns the time since the last heartbeat of `node`, in milliseconds.
    pub fn silent_ms(&self, node: NodeId) -> u64 {
        self.silence_ms.get(&node).copied().unwrap_or(0)
    }

    /// Classifies the silence of `node`.
    pub fn silence(&self, node: NodeId) -> Silence {
        Silence::of(self.silent_ms(node))
    }

    /// Returns false if `node` is [`Silence::Unreachable`].
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.silence(node) < Silence::Unreachable
    }

    /// Returns true if `node` has been silent for so long that its replicas are rebuilt.
    pub fn is_lost(&self, node: NodeId, settings: &Settings) -> bool {
        self.silent_ms(node) > settings.silent_after_ms
    }

    /// Returns true if node `next` could take over leadership from node `leader`.
    pub fn can_follow(&self, leader: NodeId, next: NodeId) -> bool {
        !self.unfit.contains(&next) && self.hears.get(&leader).is_none_or(|heard| heard.contains(&next))
    }

    /// Returns true if a copy of `shard` has at least [`LARGE_COPY_BYTES`].
    pub fn is_large(&self, shard: ShardId) -> bool {
        self.stored_bytes.get(&shard).is_some_and(|bytes| *bytes >= LARGE_COPY_BYTES)
    }

    /// If `node` lacks the disk space for `shard`, returns the needed and the free bytes. Returns `None` if
    /// the space suffices or is unknown.
    pub fn disk_shortfall(&self, node: NodeId, shard: ShardId) -> Option<(u64, u64)> {
        let (needed, free) = (self.stored_bytes.get(&shard)?, self.room_bytes.get(&node)?);
        (free < needed).then_some((*needed, *free))
    }
}

impl Limits {
    /// Returns the limits for a cluster with these settings.
    pub fn of(settings: &Settings) -> Limits {
        let migrations =
            usize::try_from(settings.max_concurrent_migrations).expect("the setting's range fits in usize");
        Limits {
            jobs: JOBS_MAX,
            migrations,
            kept: UNDOABLE_MIGRATIONS_MAX,
            jobs_per_node: JOBS_PER_NODE_MAX,
            large_copies: 1,
        }
    }

    /// No limits, as used for forecasts.
    pub const NONE: Limits = Limits {
        jobs: usize::MAX,
        migrations: usize::MAX,
        kept: usize::MAX,
        jobs_per_node: usize::MAX,
        large_copies: usize::MAX,
    };
}

impl Reason {
    /// Returns true if moves for this reason are migrations between two healthy nodes.
    pub fn migrates(self) -> bool {
        matches!(self, Reason::Drain | Reason::Rebalance | Reason::Move | Reason::Class)
    }
}

impl Proposal {
    /// Returns true if the proposal moves a replica between two healthy nodes.
    pub fn is_migration(&self) -> bool {
        self.reason.migrates() && self.add.is_some() && self.remove.is_some()
    }

    /// Returns true if the proposal restores a shard's replicas or voters.
    pub fn is_repair(&self) -> bool {
        !self.reason.migrates() && self.reason != Reason::Shrink
    }

    /// Returns the record of the job that makes this change. `replica` is the ID that is reserved for the new
    /// replica, if there is one.
    pub fn job(&self, id: u64, replica: ReplicaId, now_ms: u64) -> JobRecord {
        let role = if self.add_votes { ReplicaRole::RoleVoter } else { ReplicaRole::RoleLearner };
        let add = self.add.map(|node| ReplicaRecord { replica: replica.0, node: node.0, role: role.into() });
        let mut voters: Vec<u64> = self.voters.iter().map(|voter| voter.0).collect();
        voters.extend(add.iter().filter(|_| self.add_votes).map(|add| add.replica));
        assert!(is_voter_count(voters.len()), "a plan must never result in {} voters", voters.len());
        JobRecord {
            id,
            shard: self.shard.0,
            add,
            remove: self.remove.map_or(0, |replica| replica.0),
            reason: self.reason.to_string(),
            started_at_ms: now_ms,
            phase: JobPhase::JobLearn.into(),
            voters,
            split: None,
            merge: None,
            migration: None,
            requested_by: String::new(),
            last_action: None,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Meta => "meta",
            Reason::Retired => "retired",
            Reason::Damaged => "damaged",
            Reason::Repair => "repair",
            Reason::Leave => "leave",
            Reason::Drain => "drain",
            Reason::Promote => "promote",
            Reason::Grow => "grow",
            Reason::Shrink => "shrink",
            Reason::Rebalance => "rebalance",
            Reason::Move => "move",
            Reason::Class => "class",
        })
    }
}

/// Returns true if a shard is allowed to have this many voters outside a membership change.
pub fn is_voter_count(count: usize) -> bool {
    count % 2 == 1 || count == 2
}

/// Returns true if the job has installed its final voters, so that only the removal of the old replica
/// remains.
pub fn has_final_voters(job: &JobRecord) -> bool {
    matches!(job.phase(), JobPhase::JobRemove | JobPhase::JobDone)
}

/// Returns true for a migration that is copying nothing: it is paused, or it is waiting for a possible undo.
fn is_idle_migration(job: &JobRecord) -> bool {
    job.migration
        .as_ref()
        .is_some_and(|migration| has_final_voters(job) || migration.direction() == Direction::Paused)
}

/// Returns true while a job is filling a new replica.
pub(crate) fn is_copying(job: &JobRecord) -> bool {
    job.add.is_some() && !has_final_voters(job) && !is_idle_migration(job)
}

/// Returns each node's share, and the number of replicas that it will hold once all jobs in progress have
/// finished. Shards whose class has placement options are not counted.
pub fn balance(map: &ShardMap, settings: &Settings, liveness: &Liveness) -> Balance {
    Planner::new(map, settings, liveness, Limits::NONE).groups.all.swap_remove(0).balance
}

/// Returns the number of replicas of `shard` that can stay on their nodes.
pub fn healthy_replica_count(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    shard: &Shard,
) -> usize {
    Planner::new(map, settings, liveness, Limits::NONE).healthy_replicas(shard).count()
}

/// Returns true if `proposal` can start now, given the jobs in progress and the configured limits.
pub fn can_start(map: &ShardMap, settings: &Settings, liveness: &Liveness, proposal: &Proposal) -> bool {
    let planner = Planner::new(map, settings, liveness, Limits::of(settings));
    let is_free = proposal.add.is_none_or(|node| !planner.is_busy(node));
    is_free && planner.running < planner.limits.jobs && planner.can_start(proposal)
}

/// Returns the changes to start now in addition to the jobs in progress, the most urgent first. Rebalancing
/// is not included.
pub fn plan(map: &ShardMap, settings: &Settings, liveness: &Liveness) -> Vec<Proposal> {
    plan_within(map, settings, liveness, Limits::of(settings))
}

/// Like [`plan`], but an avoided node receives only the repairs that no other node can receive.
pub fn plan_required(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    avoided: &BTreeSet<NodeId>,
) -> Vec<Proposal> {
    let proposals = plan_avoiding(map, settings, liveness, Limits::of(settings), avoided);
    if !proposals.is_empty() || avoided.is_empty() {
        return proposals;
    }
    plan(map, settings, liveness).into_iter().filter(Proposal::is_repair).collect()
}

/// Like [`plan`], but with explicit limits.
pub fn plan_within(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    limits: Limits,
) -> Vec<Proposal> {
    plan_avoiding(map, settings, liveness, limits, &BTreeSet::new())
}

/// Like [`plan_within`], but the `avoided` nodes get no new vote in the meta shard, and no replica except to rebuild
/// their own.
pub(crate) fn plan_avoiding(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    limits: Limits,
    avoided: &BTreeSet<NodeId>,
) -> Vec<Proposal> {
    let mut planner = Planner::new(map, settings, liveness, limits);
    planner.avoided.clone_from(avoided);
    let idle = |shard: &&Shard| map.job(shard.id).is_none();
    let meta = map.shard(ShardId::META).filter(idle).and_then(|shard| planner.plan_meta_shard(shard));
    let users = map.shards().filter(|shard| shard.id != ShardId::META).filter(idle);
    let mut pending: Vec<(Reason, usize, &Shard)> = users
        .filter_map(|shard| {
            planner
                .most_urgent_reason(shard)
                .map(|reason| (reason, planner.healthy_replicas(shard).count(), shard))
        })
        .collect();
    // Among equally urgent shards, those with the fewest healthy replicas come first.
    pending.sort_by_key(|(reason, healthy, shard)| (*reason, *healthy, shard.id));
    let mut proposals: Vec<Proposal> = meta.into_iter().collect();
    for (_, _, shard) in pending {
        if planner.running >= limits.jobs {
            break;
        }
        if let Some(proposal) = planner.plan_user_shard(shard).filter(|proposal| planner.can_start(proposal))
        {
            planner.start(&proposal);
            proposals.push(proposal);
        }
    }
    proposals
}

struct Planner<'a> {
    map: &'a ShardMap,
    liveness: &'a Liveness,
    silent_after_ms: u64,
    groups: Groups<'a>,
    /// True while a shard is about to be split at the end of a class.
    awaits_boundary: bool,
    limits: Limits,
    /// The number of running jobs on user shards.
    running: usize,
    /// The number of those jobs that are migrations.
    migrating: usize,
    /// The number of migrations, including idle ones.
    kept: usize,
    incoming: BTreeMap<NodeId, usize>,
    /// The number of migrations away from each node. Other jobs are not counted.
    outgoing: BTreeMap<NodeId, usize>,
    /// The sender of each large copy, and whether that copy is a migration.
    senders: Vec<(NodeId, bool)>,
    /// The nodes that take over leadership before a move starts.
    next_leaders: BTreeMap<ShardId, NodeId>,
    avoided: BTreeSet<NodeId>,
}

impl<'a> Planner<'a> {
    fn new(map: &'a ShardMap, settings: &Settings, liveness: &'a Liveness, limits: Limits) -> Planner<'a> {
        let mut planner = Planner {
            map,
            liveness,
            silent_after_ms: settings.silent_after_ms,
            groups: Groups::new(map, settings, liveness),
            awaits_boundary: groups::awaits_boundary(map, liveness),
            limits,
            running: 0,
            migrating: 0,
            kept: 0,
            incoming: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            senders: Vec::new(),
            next_leaders: BTreeMap::new(),
            avoided: BTreeSet::new(),
        };
        for job in map.jobs().filter(|job| job.shard != ShardId::META.0) {
            let runs = usize::from(!is_idle_migration(job));
            planner.running += runs;
            let sender = planner.large_sender(ShardId(job.shard)).filter(|_| is_copying(job));
            planner.senders.extend(sender.map(|node| (node, job.migration.is_some())));
            if let Some(migration) = &job.migration {
                planner.migrating += runs;
                planner.kept += 1;
                let source = migration.source.iter().map(|source| NodeId(source.node));
                source.for_each(|node| *planner.outgoing.entry(node).or_default() += runs);
            }
            let shard = map.shard(ShardId(job.shard));
            let listed = |id: u64| shard.is_some_and(|shard| shard.replica(ReplicaId(id)).is_some());
            if let Some(add) = job.add.as_ref().filter(|add| !listed(add.replica)) {
                planner.count_incoming(ShardId(job.shard), NodeId(add.node));
            }
            let gone = shard.and_then(|shard| shard.replica(ReplicaId(job.remove)));
            gone.into_iter()
                .for_each(|replica| planner.groups.balance_mut(ShardId(job.shard)).take(replica.node));
        }
        planner
    }

    fn count_incoming(&mut self, shard: ShardId, node: NodeId) {
        self.groups.balance_mut(shard).add(node);
        *self.incoming.entry(node).or_default() += 1;
    }

    fn start(&mut self, proposal: &Proposal) {
        self.running += 1;
        let sender = proposal.add.and(self.large_sender(proposal.shard));
        self.senders.extend(sender.map(|node| (node, proposal.is_migration())));
        proposal.add.into_iter().for_each(|node| self.count_incoming(proposal.shard, node));
        let gone = self.source_node(proposal);
        gone.into_iter().for_each(|node| self.groups.balance_mut(proposal.shard).take(node));
        if proposal.is_migration() {
            self.migrating += 1;
            self.kept += 1;
            gone.into_iter().for_each(|node| *self.outgoing.entry(node).or_default() += 1);
        }
    }

    /// Returns the node of the replica that the proposal removes.
    fn source_node(&self, proposal: &Proposal) -> Option<NodeId> {
        Some(self.map.shard(proposal.shard)?.replica(proposal.remove?)?.node)
    }

    /// Returns the node that sends the copies of a shard, if they are large.
    fn large_sender(&self, shard: ShardId) -> Option<NodeId> {
        let leader = self.next_leaders.get(&shard).or(self.liveness.leaders.get(&shard));
        leader.copied().filter(|_| self.liveness.is_large(shard))
    }

    /// Returns true if the limits on large copies and on migrations allow this proposal.
    fn can_start(&self, proposal: &Proposal) -> bool {
        let sender = proposal.add.and(self.large_sender(proposal.shard));
        // A migration can be throttled, so no repair waits for one.
        let is_ahead = |(node, is_migration): &&(NodeId, bool)| {
            Some(*node) == sender && (proposal.is_migration() || !is_migration)
        };
        if self.senders.iter().filter(is_ahead).count() >= self.limits.large_copies {
            return false;
        }
        let sends = |node: NodeId| self.outgoing.get(&node).copied().unwrap_or(0);
        let is_free = |node: NodeId| sends(node) < self.limits.jobs_per_node;
        let limits = self.limits;
        let fits = self.migrating < limits.migrations
            && (proposal.reason != Reason::Rebalance || self.kept < limits.kept);
        !proposal.is_migration() || fits && self.source_node(proposal).is_none_or(is_free)
    }

    /// Returns why a replica must leave its node, or `None` if it can stay.
    fn fault(&self, replica: &Replica) -> Option<Reason> {
        if self.map.is_retired(replica.id) {
            return Some(Reason::Retired);
        }
        let state = self.map.node(replica.node).map_or(NodeState::Left, |node| node.state);
        match state {
            NodeState::Left => Some(Reason::Leave),
            _ if self.liveness.silent_ms(replica.node) > self.silent_after_ms => Some(Reason::Repair),
            _ if self.liveness.damaged.contains(&replica.id) => Some(Reason::Damaged),
            NodeState::Draining => Some(Reason::Drain),
            NodeState::Member => None,
        }
    }

    fn healthy_replicas<'s>(&'s self, shard: &'s Shard) -> impl Iterator<Item = &'s Replica> {
        shard.replicas.iter().filter(|replica| self.fault(replica).is_none())
    }

    /// Returns the replicas that must leave their nodes, the most urgent first.
    fn faults<'s>(&self, shard: &'s Shard) -> Vec<(Reason, &'s Replica)> {
        let faults = shard.replicas.iter().filter_map(|replica| Some((self.fault(replica)?, replica)));
        let mut faults: Vec<_> = faults.collect();
        faults.sort_by_key(|(reason, replica)| (*reason, replica.id));
        faults
    }

    /// Returns the most urgent reason to change a user shard. This check is cheap, and does not determine
    /// whether a change is possible.
    fn most_urgent_reason(&self, shard: &Shard) -> Option<Reason> {
        if let Some((reason, _)) = self.faults(shard).first() {
            return Some(*reason);
        }
        let all: Vec<&Replica> = shard.replicas.iter().collect();
        let is_misplaced = || !self.groups.of(shard.id).partition(self.map, &all).1.is_empty();
        match all.len().cmp(&self.wanted(shard, &all)) {
            std::cmp::Ordering::Less => Some(Reason::Grow),
            std::cmp::Ordering::Greater => Some(Reason::Shrink),
            std::cmp::Ordering::Equal => self
                .plan_promotion(shard)
                .map(|_| Reason::Promote)
                .or_else(|| is_misplaced().then_some(Reason::Class)),
        }
    }

    fn plan_user_shard(&self, shard: &Shard) -> Option<Proposal> {
        // A new replica would have no source, and would conflict with a sole voter that opens again.
        if shard.voters().map(|voter| self.liveness.damaged.contains(&voter.id)).eq([true]) {
            return None;
        }
        let healthy: Vec<&Replica> = self.healthy_replicas(shard).collect();
        let faults = self.faults(shard);
        if !faults.is_empty() {
            return faults
                .into_iter()
                .find_map(|(reason, out)| self.plan_replacement(shard, &healthy, reason, out));
        }
        let group = self.groups.of(shard.id);
        let (nodes, misplaced) = group.partition(self.map, &healthy);
        let is_plain = group.is_default() && misplaced.is_empty();
        match healthy.len().cmp(&self.wanted(shard, &healthy)) {
            std::cmp::Ordering::Less => {
                let add = if is_plain {
                    self.target(shard, &nodes)?
                } else {
                    self.conforming_target(shard, &nodes)?
                };
                let (voters, add_votes) =
                    self.choose_voters(&healthy, Some(add), self.voter_count(shard, healthy.len() + 1));
                let (shard, add) = (shard.id, Some(add));
                Some(Proposal { shard, add, remove: None, voters, add_votes, reason: Reason::Grow })
            }
            std::cmp::Ordering::Greater => {
                // The surplus can be left over from a class that was removed.
                let node = match is_plain && self.map.classes().version() == Timestamp::ZERO {
                    true => group.balance.fullest(&nodes)?,
                    false => self.conforming_surplus(shard, &healthy)?,
                };
                let rest: Vec<&Replica> =
                    healthy.iter().copied().filter(|replica| replica.node != node).collect();
                self.plan_removal(shard, &rest, shard.replica_on(node)?, Reason::Shrink)
            }
            std::cmp::Ordering::Equal => {
                self.plan_promotion(shard).or_else(|| self.plan_conforming_move(shard, &healthy))
            }
        }
    }

    /// Replaces a replica that cannot stay, or removes it without a replacement.
    fn plan_replacement(
        &self,
        shard: &Shard,
        healthy: &[&Replica],
        reason: Reason,
        out: &Replica,
    ) -> Option<Proposal> {
        let group = self.groups.of(shard.id);
        let (nodes, _) = group.partition(self.map, healthy);
        let missing = healthy.len() < self.wanted(shard, healthy);
        let target = match reason {
            Reason::Retired => None,
            Reason::Damaged if self.can_rebuild_on(out.node) && group.admits(self.map, &nodes, out.node) => {
                Some(out.node)
            }
            _ if missing => self.target(shard, &nodes),
            _ => None,
        };
        let Some(add) = target else {
            // An unresponsive node may return, and fewer voters would not be safer.
            let wait = matches!(reason, Reason::Repair | Reason::Damaged) && healthy.len() < group.copies;
            let has_target_later =
                missing && reason != Reason::Retired && self.ideal_target(shard, &nodes).is_some();
            return if wait || has_target_later {
                None
            } else {
                self.plan_removal(shard, healthy, out, reason)
            };
        };
        // The new replica takes the role of the removed one. If that gives an even number of voters, choose
        // the voters again.
        let mut voters: BTreeSet<ReplicaId> = shard.voters().map(|replica| replica.id).collect();
        let mut add_votes = voters.remove(&out.id);
        if (voters.len() + usize::from(add_votes)).is_multiple_of(2) {
            (voters, add_votes) =
                self.choose_voters(healthy, Some(add), self.voter_count(shard, healthy.len() + 1));
        }
        let (shard, add, remove) = (shard.id, Some(add), Some(out.id));
        Some(Proposal { shard, add, remove, voters, add_votes, reason })
    }

    /// Removes a replica without a replacement.
    fn plan_removal(
        &self,
        shard: &Shard,
        rest: &[&Replica],
        out: &Replica,
        reason: Reason,
    ) -> Option<Proposal> {
        let mut voters: BTreeSet<ReplicaId> = shard.voters().map(|replica| replica.id).collect();
        voters.remove(&out.id);
        if voters.len().is_multiple_of(2) {
            voters = self.choose_voters(rest, None, self.voter_count(shard, rest.len())).0;
        }
        let proposal =
            Proposal { shard: shard.id, add: None, remove: Some(out.id), voters, add_votes: false, reason };
        is_voter_count(proposal.voters.len()).then_some(proposal)
    }

    /// Promotes learners or demotes voters, without copying any data.
    fn plan_promotion(&self, shard: &Shard) -> Option<Proposal> {
        let all: Vec<&Replica> = shard.replicas.iter().collect();
        let (voters, _) = self.choose_voters(&all, None, self.voter_count(shard, all.len()));
        let now: BTreeSet<ReplicaId> = shard.voters().map(|replica| replica.id).collect();
        let (shard, reason) = (shard.id, Reason::Promote);
        let differs = voters != now && !voters.is_empty();
        differs.then_some(Proposal { shard, add: None, remove: None, voters, add_votes: false, reason })
    }

    /// Chooses the node for an additional replica of a shard that keeps its replicas on `nodes`. A node that
    /// is currently busy or unresponsive is skipped, unless the alternative would violate the zone
    /// constraint; in that case the planner waits for the node.
    fn target(&self, shard: &Shard, nodes: &[NodeId]) -> Option<NodeId> {
        let choice = self.ideal_target(shard, nodes)?;
        let group = self.groups.of(shard.id);
        let free = |node: NodeId| {
            !self.is_busy(node) && self.can_receive(shard, node) && group.admits(self.map, nodes, node)
        };
        if free(choice) {
            return Some(choice);
        }
        let other = group.balance.pick(shard.ring_position, nodes, free)?;
        let breaks = |node: NodeId| group.balance.crowded(&[nodes, &[node]].concat()).is_some();
        (breaks(choice) || !breaks(other)).then_some(other)
    }

    /// Returns the best node for an additional replica, ignoring whether nodes are busy.
    fn ideal_target(&self, shard: &Shard, nodes: &[NodeId]) -> Option<NodeId> {
        let group = self.groups.of(shard.id);
        let is_allowed =
            |node: NodeId| shard.replica_on(node).is_none() && group.admits(self.map, nodes, node);
        group.balance.pick(shard.ring_position, nodes, is_allowed)
    }

    fn is_busy(&self, node: NodeId) -> bool {
        self.incoming.get(&node).is_some_and(|jobs| *jobs >= self.limits.jobs_per_node)
    }

    /// Returns true if a replica can be rebuilt on its own node now.
    fn can_rebuild_on(&self, node: NodeId) -> bool {
        let is_member = self.map.node(node).is_some_and(|known| known.state == NodeState::Member);
        is_member && !self.is_busy(node) && self.liveness.is_reachable(node)
    }

    fn can_receive(&self, shard: &Shard, node: NodeId) -> bool {
        self.liveness.is_reachable(node)
            && !self.avoided.contains(&node)
            && shard.replica_on(node).is_none()
            && self.liveness.disk_shortfall(node, shard.id).is_none()
    }

    /// How many of `available` replicas should vote: the largest odd number, except that a shard with several
    /// voters does not drop to one while two replicas remain.
    fn voter_count(&self, shard: &Shard, available: usize) -> usize {
        let keeps_two = available == 2 && self.groups.of(shard.id).copies > 1 && shard.voters().count() > 1;
        if keeps_two { 2 } else { largest_odd(available) }
    }

    /// Chooses `count` voters among the existing replicas and an optional new one. It prefers as many regions
    /// as possible, then as many zones, and then the current voters.
    fn choose_voters(
        &self,
        from: &[&Replica],
        add: Option<NodeId>,
        count: usize,
    ) -> (BTreeSet<ReplicaId>, bool) {
        let zone = |node: NodeId| self.map.node(node).map_or("", |node| node.zone.as_str());
        let known = from.iter().map(|r| (zone(r.node), r.role != Role::Voter, Some(r.id)));
        let mut left: Vec<(&str, bool, Option<ReplicaId>)> = known.collect();
        left.extend(add.map(|node| (zone(node), true, None)));
        let mut zone_counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut region_counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut chosen = Vec::new();
        for _ in 0..count.min(left.len()) {
            // The new replica sorts after otherwise equal replicas, because its ID will be the highest.
            let order = |(zone, learner, id): &(&str, bool, Option<ReplicaId>)| {
                let in_region = region_counts.get(Locality::parse(zone).region).copied().unwrap_or(0);
                (in_region, zone_counts.get(zone).copied().unwrap_or(0), *learner, id.is_none(), *id)
            };
            let best = (0..left.len()).min_by_key(|i| order(&left[*i])).expect("a candidate remains");
            let (zone, _, id) = left.swap_remove(best);
            *zone_counts.entry(zone).or_default() += 1;
            *region_counts.entry(Locality::parse(zone).region).or_default() += 1;
            chosen.push(id);
        }
        (chosen.iter().flatten().copied().collect(), chosen.contains(&None))
    }
}

/// Returns the largest odd number that is at most `count`, or 0 if `count` is 0.
fn largest_odd(count: usize) -> usize {
    count - usize::from(count > 0 && count.is_multiple_of(2))
}

#[cfg(test)]
pub(crate) mod tests;

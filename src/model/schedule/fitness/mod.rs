//! Fitness to lead: decides when a node gives up a leadership, which voter takes over, and which nodes the balancer skips.
//!
//! Each node compares its own [`NodeHealth`] with that of its peers once a second. A leadership moves when a [`Defect`]
//! has lasted for its grace period, and a voter that is caught up has been strictly better for all that time. As in
//! Ceph's connectivity elections, the best-connected voter leads.
//!
//! All defects follow one order: being able to serve matters most, then disk space, packet loss, links and disk speed. A
//! target is better in one of these and not worse in a more important one, so no transfer undoes another.
//!
//! Addresses, links and the speed of a disk can change back and forth by themselves. For these *intermittent* defects, a
//! shard moves at most once per [`MOVE_INTERVAL`], and the node is then on *probation*: the balancer skips it until it has
//! been sound for a minute. Each relapse doubles that time, up to 15 minutes.
//!
//! ## Invariants and what guards each
//!
//! - The target is caught up, strictly better and reaches a quorum: guarded by
//!   `tests::target_is_caught_up_and_strictly_better`, `tests::meta_shard_counts_members_but_needs_a_quorum`.
//! - A dead node, uniform slowness and brief outages move nothing: guarded by
//!   `tests::dead_node_uniform_slowness_and_brief_outages_are_no_defects`.
//! - Transfers end while the nodes' health is constant: guarded by `tests::no_transfer_undoes_another`.
//! - Transfers back off while a defect comes and goes: guarded by `tests::probation_doubles_with_each_relapse`,
//!   `tests::toggling_for_an_hour_moves_a_shard_twice`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::id::{NodeId, ReplicaId, ShardId};

/// Maximum number of entries by which a voter can lag and still count as caught up.
pub const LAG_MAX: u64 = 256;
/// The minimum time between two transfers of one shard for intermittent defects.
pub const MOVE_INTERVAL: Duration = Duration::from_secs(60);
/// A disk is slow only if its median sync takes longer than this, and [`SLOW_FACTOR`] times as long as another node's.
const SLOW_SYNC: Duration = Duration::from_millis(100);
const SLOW_FACTOR: u32 = 10;
const PROBATION_MIN: Duration = Duration::from_secs(60);
const PROBATION_MAX: Duration = Duration::from_secs(15 * 60);
/// After this long without a defect, the next one is no relapse.
const RELAPSE_WINDOW: Duration = Duration::from_secs(30 * 60);

/// Why a node gives up a leadership, from the worst reason to the mildest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defect {
    /// The node is shutting down.
    Stopping,
    /// The other nodes reject the node's timestamps.
    ClockAhead,
    /// No peer reaches the advertised address, so clients cannot connect either.
    AddressUnreachable,
    /// Files of the running node are gone.
    FilesLost,
    /// The node rejects writes that add data.
    DiskFull,
    /// The node is [lossy](crate::requests::commit_progress::is_lossy).
    PacketLoss,
    /// Another voter reaches more of the shard's voters or, for the meta shard, more members.
    WorseLinks,
    /// The node's log syncs are much slower than another voter's.
    SlowDisk,
}

impl Defect {
    /// Each defect with its value of a metric's label.
    pub const LABELS: [(Defect, &str); 8] = [
        (Defect::Stopping, "stopping"),
        (Defect::ClockAhead, "clock_ahead"),
        (Defect::AddressUnreachable, "address_unreachable"),
        (Defect::FilesLost, "files_lost"),
        (Defect::DiskFull, "disk_full"),
        (Defect::PacketLoss, "packet_loss"),
        (Defect::WorseLinks, "worse_links"),
        (Defect::SlowDisk, "slow_disk"),
    ];

    /// Whether the defect can come and go by itself.
    pub fn is_intermittent(self) -> bool {
        self == Defect::AddressUnreachable || self.is_degradation()
    }

    /// Whether a leader with this defect still serves, only worse than another voter would.
    pub fn is_degradation(self) -> bool {
        matches!(self, Defect::PacketLoss | Defect::WorseLinks | Defect::SlowDisk)
    }

    fn grace_period(self) -> Duration {
        Duration::from_secs(match self {
            // Packet loss is already an average over several seconds.
            Defect::Stopping | Defect::PacketLoss => 0,
            Defect::ClockAhead | Defect::AddressUnreachable | Defect::FilesLost | Defect::DiskFull => 2,
            Defect::WorseLinks => 5,
            Defect::SlowDisk => 30,
        })
    }
}

/// What is known about one node. The default is a node without known defects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// See [`Defect::Stopping`].
    pub is_stopping: bool,
    /// See [`Defect::ClockAhead`].
    pub is_clock_ahead: bool,
    /// See [`Defect::AddressUnreachable`].
    pub is_unreachable: bool,
    /// See [`Defect::FilesLost`].
    pub has_lost_files: bool,
    /// See [`Defect::DiskFull`].
    pub is_full: bool,
    /// See [`Defect::PacketLoss`].
    pub is_lossy: bool,
    /// The disk is full or nearly full. The margin keeps leadership from flapping.
    pub lacks_spare_space: bool,
    /// The node has or recently had an intermittent defect, or its address is still being tested.
    pub is_on_probation: bool,
    /// The members that the node does not reach. `None` until it has reported them.
    pub down_links: Option<Vec<NodeId>>,
    /// The median duration of the recent log syncs. An idle node has none.
    pub sync_time: Option<Duration>,
}

impl NodeHealth {
    /// Whether the balancer may give leaderships to the node.
    pub fn is_sound(&self) -> bool {
        self.can_store() && !self.is_on_probation
    }

    fn can_serve(&self) -> bool {
        !self.is_stopping && !self.is_clock_ahead && !self.is_unreachable
    }

    fn can_store(&self) -> bool {
        self.can_serve() && !self.has_lost_files && !self.is_full && !self.lacks_spare_space
    }

    /// How many of `nodes` the node does not reach.
    fn unreached(&self, nodes: &[NodeId]) -> Option<usize> {
        Some(self.down_links.as_ref()?.iter().filter(|node| nodes.contains(node)).count())
    }

    fn is_much_slower_than(&self, other: &NodeHealth) -> bool {
        let times = self.sync_time.zip(other.sync_time);
        times.is_some_and(|(own, other)| own > SLOW_SYNC && own / SLOW_FACTOR > other)
    }
}

/// A shard that this node leads.
#[derive(Clone, Debug)]
pub struct LedShard {
    /// The shard.
    pub id: ShardId,
    /// All voters, including the leader.
    pub voters: Vec<Voter>,
}

/// A voter of a [`LedShard`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The replica.
    pub replica: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// How many log entries it lacks. `None` if it makes no progress, or is about to lose its vote.
    pub lag: Option<u64>,
}

/// What a node knows about itself and its peers at one moment.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The time since the node started, without its pauses.
    pub now: Duration,
    /// This node's health.
    pub own: NodeHealth,
    /// The other nodes that respond to this node.
    pub peers: BTreeMap<NodeId, NodeHealth>,
    /// All members.
    pub members: Vec<NodeId>,
    /// The shards that any node has moved for an intermittent defect within [`MOVE_INTERVAL`].
    pub recently_moved: BTreeSet<ShardId>,
    /// Whether leaderships move for [degradations](Defect::is_degradation).
    pub moves_degraded: bool,
}

impl Observation {
    /// The node's defects at this moment, worst first. Without one, no shard needs to be examined.
    pub fn defects(&self) -> Vec<Defect> {
        let mut down = self.own.down_links.iter().flatten().filter(|node| self.members.contains(node));
        let is_reached_by_a_peer = |node: &NodeId| {
            self.peers.values().any(|peer| peer.can_serve() && peer.unreached(&[*node]) == Some(0))
        };
        let found = [
            (Defect::ClockAhead, self.own.is_clock_ahead),
            (Defect::AddressUnreachable, self.own.is_unreachable),
            (Defect::FilesLost, self.own.has_lost_files),
            (Defect::DiskFull, self.own.is_full),
            (Defect::PacketLoss, self.own.is_lossy),
            (Defect::WorseLinks, down.any(is_reached_by_a_peer)),
            (Defect::SlowDisk, self.much_faster_peer().is_some()),
        ];
        found.into_iter().filter_map(|(defect, is_found)| is_found.then_some(defect)).collect()
    }

    /// The peer with the fastest disk and its sync time, if this node's disk is slow in comparison.
    pub fn much_faster_peer(&self) -> Option<(NodeId, Duration)> {
        let faster = self.peers.iter().filter(|(_, peer)| self.own.is_much_slower_than(peer));
        faster.filter_map(|(node, peer)| Some((*node, peer.sync_time?))).min_by_key(|(_, time)| *time)
    }

    /// The best voter to take over `shard` because of `defect`, if any is better than this node.
    pub fn successor(&self, shard: &LedShard, defect: Defect) -> Option<Voter> {
        let voters: Vec<NodeId> = shard.voters.iter().map(|voter| voter.node).collect();
        let needed = if shard.id == ShardId::META { &self.members } else { &voters };
        let rank = |voter: &Voter| {
            let peer = self.peers.get(&voter.node)?;
            let lag = voter.lag?;
            let links = peer.unreached(needed).zip(self.own.unreached(needed));
            let is_better = match defect {
                Defect::Stopping => true,
                Defect::ClockAhead | Defect::AddressUnreachable => peer.can_serve(),
                _ if defect.is_degradation() && peer.is_lossy => false,
                Defect::FilesLost | Defect::DiskFull | Defect::PacketLoss => peer.can_store(),
                Defect::WorseLinks => peer.can_store() && links.is_some_and(|(other, own)| other < own),
                Defect::SlowDisk => {
                    peer.can_store()
                        && links.is_some_and(|(other, own)| other <= own)
                        && self.own.is_much_slower_than(peer)
                }
            };
            // A failed transfer leaves the shard without a leader until an election, as a stop does anyway.
            let can_win = lag <= LAG_MAX && 2 * peer.unreached(&voters).unwrap_or(0) < voters.len();
            let unreached = links.filter(|_| defect == Defect::WorseLinks).map(|(other, _)| other);
            (is_better && (can_win || defect == Defect::Stopping)).then_some((
                Reverse(lag.max(LAG_MAX)),
                peer.can_serve(),
                peer.can_store(),
                Reverse(unreached),
                peer.is_sound(),
                Reverse(lag),
            ))
        };
        let ranked = shard.voters.iter().filter_map(|voter| Some((rank(voter)?, *voter)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, voter)| voter)
    }
}

/// A leadership transfer that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The shard.
    pub shard: ShardId,
    /// The next leader.
    pub to: Voter,
    /// The reason.
    pub defect: Defect,
}

/// Follows a node's observations over time.
#[derive(Debug, Default)]
pub struct FitnessTracker {
    /// The time of the last observation.
    now: Duration,
    /// Since when the node has had each of its defects.
    defect_since: BTreeMap<Defect, Duration>,
    /// Since when a better voter has been available.
    successor_since: BTreeMap<(ShardId, Defect), Duration>,
    /// When the node last had an intermittent defect beyond its grace period.
    unsound_at: Option<Duration>,
    /// How long the node must be sound after that.
    probation: Duration,
}

impl FitnessTracker {
    /// Records an observation, and returns the transfers that are due. Those that have waited longest come first.
    pub fn observe(&mut self, observation: &Observation, shards: &[LedShard]) -> Vec<Transfer> {
        let now = observation.now;
        let mut defects = observation.defects();
        self.observe_node(now, &defects);
        defects.retain(|defect| observation.moves_degraded || !defect.is_degradation());
        let before = std::mem::take(&mut self.successor_since);
        let mut due = Vec::new();
        for shard in shards {
            let mut worst = None;
            for &defect in &defects {
                let Some(to) = observation.successor(shard, defect) else { continue };
                let since = before.get(&(shard.id, defect)).copied().unwrap_or(now);
                self.successor_since.insert((shard.id, defect), since);
                // A transfer over a lossy link often fails, and must be repeated.
                let must_stay = defect.is_intermittent()
                    && defect != Defect::PacketLoss
                    && observation.recently_moved.contains(&shard.id);
                if now >= since + defect.grace_period() && !must_stay {
                    worst.get_or_insert((since, Transfer { shard: shard.id, to, defect }));
                }
            }
            due.extend(worst);
        }
        due.sort_by_key(|(since, _)| *since);
        due.into_iter().map(|(_, transfer)| transfer).collect()
    }

    fn observe_node(&mut self, now: Duration, defects: &[Defect]) {
        let was_unsound = self.unsound_at == Some(self.now);
        self.now = now;
        let since = |defect: &Defect| (*defect, self.defect_since.get(defect).copied().unwrap_or(now));
        self.defect_since = defects.iter().map(since).collect();
        if !defects.iter().any(|defect| defect.is_intermittent() && self.has(*defect)) {
            return;
        }
        self.probation = match self.unsound_at.replace(now) {
            Some(_) if was_unsound => self.probation,
            Some(at) if now < at + RELAPSE_WINDOW => (self.probation * 2).min(PROBATION_MAX),
            _ => PROBATION_MIN,
        };
    }

    /// Restarts the grace period of a transfer that has been attempted, so that a failing one blocks no other.
    pub fn record_attempt(&mut self, transfer: Transfer) {
        self.successor_since.remove(&(transfer.shard, transfer.defect));
    }

    /// Whether the node has had `defect` for its grace period.
    pub fn has(&self, defect: Defect) -> bool {
        self.defect_since.get(&defect).is_some_and(|since| self.now >= *since + defect.grace_period())
    }

    /// Whether the node has an intermittent defect, or has not been sound for long enough since.
    pub fn is_on_probation(&self) -> bool {
        self.unsound_at.is_some_and(|at| self.now < at + self.probation)
    }
}

#[cfg(test)]
mod tests;

//! The inputs of the leadership rule ([`nodenomad_model::schedule::fitness`]), which travel in the responses to node heartbeats.
//!
//! A response also lists the shards that its sender has recently moved, so that their next leaders keep them for the
//! rest of [`MOVE_INTERVAL`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use nodenomad_machine::clock::AHEAD_MAX_MS;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::schedule::fitness::{Defect, MOVE_INTERVAL, NodeHealth};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::{Fitness, RecentMove, SlowDisk};
use tokio::time::Instant;

use super::NodeHeartbeats;
use super::address::AddressState;
use super::links::RECENT_MOVES_MAX;

/// What [`crate::liveness::handover`] has concluded and done.
#[derive(Default)]
pub(super) struct HandoverState {
    is_stopping: bool,
    is_on_probation: bool,
    slow_disk: Option<SlowDisk>,
    /// The latest moves, newest first, each with the time until which its shard stays.
    moves: VecDeque<(ShardId, Instant)>,
    counts: BTreeMap<Defect, u64>,
}

impl NodeHeartbeats {
    /// The time since the start, without this node's pauses.
    pub fn active_time(&self) -> Duration {
        self.0.links.lock().now()
    }

    pub fn own_health(&self) -> NodeHealth {
        let disk_space = &self.0.disk_space;
        let address = self.0.own_address.state();
        let down_links: Vec<NodeId> = self.0.links.lock().down().iter().copied().map(NodeId).collect();
        let is_stopping = self.0.handover.lock().is_stopping;
        let is_lossy = self.0.isolation.verdict().is_lossy;
        let is_on_probation = self.is_on_probation() || address == AddressState::Untested;
        NodeHealth {
            is_stopping,
            is_lossy,
            is_clock_ahead: self.0.clock.ahead_ms() > AHEAD_MAX_MS && !planted(Bug::LeadsAheadOfTime),
            is_unreachable: matches!(address, AddressState::Unreachable { .. }),
            has_lost_files: disk_space.has_lost_files(),
            is_full: disk_space.check().is_err(),
            lacks_spare_space: !disk_space.has_spare_space(),
            is_on_probation,
            down_links: Some(down_links),
            sync_time: self.0.wal.metrics().recent_syncs.median(),
        }
    }

    /// Whether the log has recently spent most of its time in a few syncs.
    pub fn is_log_saturated(&self) -> bool {
        self.0.wal.metrics().recent_syncs.is_saturated()
    }

    /// Whether the log's syncs are slow enough to endanger writes, even if no other node is faster.
    pub fn is_log_very_slow(&self) -> bool {
        self.0.wal.metrics().recent_syncs.is_very_slow()
    }

    /// The health of those of `nodes` that are alive, except for this node.
    pub fn peer_health(&self, nodes: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, NodeHealth> {
        let alive = nodes.filter(|node| *node != self.0.node && self.is_alive(*node));
        alive.map(|node| (node, self.health_of(node))).collect()
    }

    fn health_of(&self, node: NodeId) -> NodeHealth {
        let fitness = self.0.links.lock().fitness_of(node).unwrap_or_default();
        NodeHealth {
            is_stopping: fitness.is_stopping,
            is_lossy: fitness.is_lossy,
            is_clock_ahead: fitness.is_clock_ahead,
            is_unreachable: fitness.is_unreachable,
            // A node without its files reports no spare space either.
            lacks_spare_space: !self.has_spare_space(node),
            is_on_probation: fitness.is_on_probation,
            down_links: self.links_reported_by(node).map(|links| links.down),
            sync_time: (fitness.sync_us > 0).then_some(Duration::from_micros(fitness.sync_us)),
            ..NodeHealth::default()
        }
    }

    /// The IDs of the voters that must not take over a leadership, because they make no progress or are marked.
    pub fn unfit_voters(&self) -> BTreeSet<u64> {
        let mut replicas = self.0.links.lock().marked_by_peers();
        replicas.extend(self.lagging_replicas());
        replicas
    }

    pub(super) fn own_fitness(&self) -> Fitness {
        let health = self.own_health();
        Fitness {
            is_stopping: health.is_stopping,
            is_lossy: health.is_lossy,
            is_clock_ahead: health.is_clock_ahead,
            is_unreachable: health.is_unreachable,
            is_on_probation: health.is_on_probation,
            sync_us: health.sync_time.map_or(0, |time| (time.as_micros() as u64).max(1)),
        }
    }

    pub(super) fn own_moves(&self) -> Vec<RecentMove> {
        let now = Instant::now();
        let state = self.0.handover.lock();
        let recent = state.moves.iter().take_while(|(_, until)| now < *until);
        recent
            .map(|(shard, until)| RecentMove {
                shard: shard.0,
                remaining_ms: (*until - now).as_millis() as u32,
            })
            .collect()
    }

    /// The shards that this node or a peer has moved within [`MOVE_INTERVAL`].
    pub fn recently_moved(&self) -> BTreeSet<ShardId> {
        let mut shards = self.0.links.lock().moved_by_peers();
        shards.extend(self.own_moves().into_iter().map(|moved| ShardId(moved.shard)));
        shards
    }

    /// Records that this node is about to move `shard` because of an intermittent defect.
    pub fn record_move(&self, shard: ShardId) {
        let mut state = self.0.handover.lock();
        state.moves.truncate(RECENT_MOVES_MAX - 1);
        state.moves.push_front((shard, Instant::now() + MOVE_INTERVAL));
    }

    pub fn count_handover(&self, defect: Defect) {
        *self.0.handover.lock().counts.entry(defect).or_default() += 1;
    }

    /// How many leaderships this node has given up because of `defect`.
    pub fn handovers(&self, defect: Defect) -> u64 {
        self.0.handover.lock().counts.get(&defect).copied().unwrap_or(0)
    }

    pub fn set_stopping(&self) {
        self.0.handover.lock().is_stopping = true;
    }

    /// Publishes the conclusions of the leadership rule to the peers and to the meta leader.
    pub fn set_verdict(&self, is_on_probation: bool, slow_disk: Option<SlowDisk>) {
        let mut state = self.0.handover.lock();
        state.is_on_probation = is_on_probation;
        state.slow_disk = slow_disk;
    }

    pub fn is_on_probation(&self) -> bool {
        self.0.handover.lock().is_on_probation
    }

    pub fn slow_disk(&self) -> Option<SlowDisk> {
        self.0.handover.lock().slow_disk
    }
}

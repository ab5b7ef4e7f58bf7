//! One answer of the feed, made ready to be shown: nodes, shards and moves with how they are, and the
//! cluster's health in sentences.
//!
//! Pure. Promises: every sentence that says that something is wrong comes with what to type; the worst is
//! said first. Does not: know sizes or screens.

use std::collections::{BTreeMap, HashMap};

use nodenomad_model::config::HEARTBEAT_MAX_MS;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::state::{NodeCondition, ReplicaState};
use nodenomad_model::wire::{PlanRecord, ShardRecord};
use nodenomad_net::wire::{MapReply, MonitorReply, NodeLoad, NodeStatus, ShardLoad};

use super::backups;
use super::look::State;
use super::migration::MigrationView;
use super::spell;
use super::view::{Cluster, Health, NodeView, ReplicaView, ShardView};

/// A disk that is fuller than this, in percent, is worth a look.
const DISK_FULL_PERCENT: u64 = 85;
/// A clock that is off by more is worth a look, in milliseconds: half of what others refuse.
const CLOCK_OFF_MS: u64 = 250;
/// A certificate that should have been renewed is worth a look when it ends sooner, in milliseconds: in a month.
const CERTIFICATE_LOOK_MS: u64 = 30 * 24 * 3600 * 1000;
/// The same when it is late to do something: in a week.
const CERTIFICATE_LATE_MS: u64 = 7 * 24 * 3600 * 1000;
/// Nodes that are farther from each other are worth a look, in microseconds there and back: a leader waits
/// for an answer for [`HEARTBEAT_MAX_MS`], and not all of that is the way.
const FAR_US: u64 = HEARTBEAT_MAX_MS * 800;
/// So many shards with the same trouble are named, more are counted.
const NAMED_MAX: usize = 2;

/// The cluster at a moment.
#[derive(Clone, Debug)]
pub struct Picture {
    /// The clock of who told it, in milliseconds since 1970.
    pub now_ms: u64,
    pub told_by: u64,
    pub health: Health,
    /// The worst first; the first is always there.
    pub remarks: Vec<Remark>,
    pub nodes: Vec<Node>,
    pub shards: Vec<Shard>,
    /// Under way first, then the latest.
    pub migrations: Vec<MigrationView>,
    pub plans: Vec<PlanRecord>,
    /// How many copies user shards should have.
    pub replicas: u64,
}

/// A sentence about the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remark {
    pub state: State,
    pub text: String,
    /// What to type; empty: nothing.
    pub cure: String,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub view: NodeView,
    pub state: State,
    pub cpu_permille: u64,
    pub processors: u32,
    pub memory_bytes: u64,
    /// In percent; `None`: not known.
    pub disk_used: Option<u64>,
    pub clock_ahead_ms: i64,
    /// Commands a second at its Redis door; `None`: it has none.
    pub redis_per_s: Option<u64>,
    pub certificate_left_ms: Option<u64>,
    /// How long it lasts in all; 0: not known.
    pub certificate_life_ms: u64,
    /// Microseconds there and back, by node.
    pub links: BTreeMap<u64, u64>,
    /// Of all replicas of user shards, and of all weights, in thousandths.
    pub share_permille: u64,
    pub want_permille: u64,
}

#[derive(Clone, Debug)]
pub struct Shard {
    pub view: ShardView,
    pub state: State,
    /// How it is, in a word or two.
    pub says: String,
    /// On the ring.
    pub position: u64,
    /// Among all shards, in the order of their keys.
    pub place: usize,
    pub operations_per_s: u64,
    pub p99_us: u64,
    /// From which node to which.
    pub moving: Option<(u64, u64)>,
    /// The range, as it is searched.
    pub range: String,
    pub watermark_ms: u64,
}

impl Picture {
    /// `map` is the newest that was told.
    pub fn new(map: &MapReply, told: &MonitorReply) -> Picture {
        let cluster = Cluster::of(map, &told.nodes);
        let views = cluster.shards();
        let node_views = cluster.nodes_with(&views);
        let health = cluster.health_with(told.replicas, &views, &node_views);
        let mut migrations: Vec<MigrationView> = told.migrations.iter().map(MigrationView::new).collect();
        migrations.sort_by_key(|one| (one.is_over(), std::cmp::Reverse(one.ended_at_ms), one.id));
        let shards = shards(map, told, views, &migrations, health.nodes);
        let nodes = nodes(told, node_views, &shards);
        let mut remarks = remarks(&health, &nodes, &shards);
        let of_backups = told.backups.iter().flat_map(|known| backups::remarks(known, told.now_ms));
        remarks.extend(of_backups.map(|(state, text, cure)| Remark { state, text, cure: cure.to_owned() }));
        remarks.sort_by_key(|remark| std::cmp::Reverse(remark.state));
        Picture {
            now_ms: told.now_ms,
            told_by: told.node,
            health,
            remarks,
            nodes,
            shards,
            migrations,
            plans: told.plans.clone(),
            replicas: told.replicas,
        }
    }

    /// The worst that there is to say.
    pub fn state(&self) -> State {
        self.remarks.iter().map(|remark| remark.state).max().unwrap_or(State::Good)
    }

    pub fn shard(&self, id: u64) -> Option<&Shard> {
        self.shards.iter().find(|shard| shard.view.id == id)
    }

    pub fn node(&self, id: u64) -> Option<&Node> {
        self.nodes.iter().find(|node| node.view.id == id)
    }

    /// Moves that are not over.
    pub fn under_way(&self) -> impl Iterator<Item = &MigrationView> {
        self.migrations.iter().filter(|one| !one.is_settled())
    }
}

fn shards(
    map: &MapReply,
    told: &MonitorReply,
    views: Vec<ShardView>,
    migrations: &[MigrationView],
    members: u64,
) -> Vec<Shard> {
    let positions: HashMap<u64, u64> = map.shards.iter().map(|s| (s.shard, s.ring_position)).collect();
    let mut by_key: Vec<&ShardRecord> = map.shards.iter().collect();
    by_key.sort_by(|a, b| a.start.cmp(&b.start));
    let places: HashMap<u64, usize> = by_key.iter().enumerate().map(|(at, s)| (s.shard, at)).collect();
    let loads: HashMap<u64, ShardLoad> = told.shard_loads.iter().map(|load| (load.shard, *load)).collect();
    let under_way = migrations.iter().filter(|one| !one.is_settled());
    let moving: HashMap<u64, (u64, u64)> =
        under_way.map(|one| (one.shard, (one.source, one.target))).collect();
    let reports = told.nodes.iter().flat_map(|node| &node.replicas);
    let mut watermarks: HashMap<u64, u64> = HashMap::new();
    for report in reports.filter(|report| report.is_leader()) {
        watermarks.insert(report.shard, nodenomad_model::time::Timestamp(report.watermark).ms());
    }
    let shard = |view: ShardView| {
        let load = loads.get(&view.id).copied().unwrap_or_default();
        let moving = moving.get(&view.id).copied();
        let (state, says) = judge(&view, told.replicas, members, moving.is_some());
        let range = range(&view);
        Shard {
            state,
            says,
            position: positions.get(&view.id).copied().unwrap_or(0),
            place: places.get(&view.id).copied().unwrap_or(0),
            operations_per_s: load.operations_per_s,
            p99_us: load.p99_us,
            moving,
            range,
            watermark_ms: watermarks.get(&view.id).copied().unwrap_or(0),
            view,
        }
    };
    views.into_iter().map(shard).collect()
}

/// Its keys, for people.
fn range(view: &ShardView) -> String {
    match (view.start_shown().as_str(), view.end_shown().as_str()) {
        ("_/", _) => "the cluster's own records".to_owned(),
        ("-", "-") => "all keys".to_owned(),
        ("-", end) => format!("up to {end}"),
        (start, "-") => format!("from {start}"),
        (start, end) => format!("{start} – {end}"),
    }
}

/// How a shard is.
fn judge(view: &ShardView, replicas: u64, members: u64, is_moving: bool) -> (State, String) {
    let (sound, wanted) = (view.sound_voters(), view.voters_wanted(replicas, members));
    let damaged =
        |replica: &&ReplicaView| matches!(replica.state, ReplicaState::Damaged | ReplicaState::Failed);
    match view.replicas.iter().find(damaged) {
        _ if view.leader.is_none() => (State::Bad, "no leader".to_owned()),
        _ if sound < wanted => (State::Attention, format!("{sound} of {wanted}")),
        Some(replica) => (State::Attention, format!("{} {}", NodeId(replica.node), replica.state)),
        None if is_moving => (State::Busy, "moving".to_owned()),
        None => (State::Good, "ok".to_owned()),
    }
}

fn nodes(told: &MonitorReply, views: Vec<NodeView>, shards: &[Shard]) -> Vec<Node> {
    let statuses: HashMap<u64, &NodeStatus> = told.nodes.iter().map(|node| (node.node, node)).collect();
    let loads: HashMap<u64, NodeLoad> = told.node_loads.iter().map(|load| (load.node, *load)).collect();
    let mut held: HashMap<u64, u64> = HashMap::new();
    for replica in shards.iter().filter(|shard| shard.view.id != 0).flat_map(|shard| &shard.view.replicas) {
        *held.entry(replica.node).or_default() += 1;
    }
    let (all, weights) = (held.values().sum::<u64>().max(1), weights(&views).max(1));
    let node = |view: NodeView| {
        let nothing = NodeStatus::default();
        let status = statuses.get(&view.id).copied().unwrap_or(&nothing);
        let load = loads.get(&view.id).copied().unwrap_or_default();
        let used_bytes = status.disk_bytes.saturating_sub(status.free_bytes);
        let disk_used = (status.disk_bytes > 0).then(|| used_bytes * 100 / status.disk_bytes);
        let wants = if view.state == NodeCondition::Draining { 0 } else { u64::from(view.weight) };
        let mut node = Node {
            state: State::Good,
            cpu_permille: load.cpu_permille,
            processors: status.processors,
            memory_bytes: status.memory_bytes,
            disk_used,
            clock_ahead_ms: load.clock_ahead_ms,
            redis_per_s: view.redis.as_ref().map(|_| load.redis_per_s),
            certificate_left_ms: (status.certificate_until_ms > 0)
                .then(|| status.certificate_until_ms.saturating_sub(told.now_ms)),
            certificate_life_ms: status.certificate_life_ms,
            links: status.links.iter().map(|link| (link.node, link.round_trip_us)).collect(),
            share_permille: held.get(&view.id).copied().unwrap_or(0) * 1000 / all,
            want_permille: wants * 1000 / weights,
            view,
        };
        node.state = node.troubles().iter().map(|trouble| trouble.state).max().unwrap_or(State::Good);
        node
    };
    views.into_iter().map(node).collect()
}

/// Of the nodes that are to hold something.
fn weights(views: &[NodeView]) -> u64 {
    views.iter().filter(|view| view.state != NodeCondition::Draining).map(|view| u64::from(view.weight)).sum()
}

impl Node {
    /// Its disk has less free than is kept.
    pub fn is_full(&self) -> bool {
        self.view.is_full()
    }

    /// The node that is farthest away, if leaders on one of them may not hear the other in time; and how far,
    /// in milliseconds there and back.
    fn too_far(&self) -> Option<(NodeId, u64)> {
        let (node, us) = self.links.iter().max_by_key(|(_, us)| **us)?;
        (*us >= FAR_US).then_some((NodeId(*node), us / 1000))
    }

    /// What there is to say about it.
    fn troubles(&self) -> Vec<Remark> {
        let (id, view) = (NodeId(self.view.id), &self.view);
        let mut all = Vec::new();
        let mut say = |state, text: String, cure: String| all.push(Remark { state, text, cure });
        let why = format!("nomad why node {id}");
        if !view.is_up() {
            let since = view.silent_ms.map_or(String::new(), |ms| format!(" for {}", spell::short_span(ms)));
            let text = match view.state {
                NodeCondition::Leaving => format!("{id} is stopping"),
                _ => format!("{id} is silent{since}"),
            };
            say(State::Bad, text, why);
            return all;
        }
        if self.is_full() {
            say(State::Bad, format!("{id}: disk full, writes that grow are refused"), why.clone());
        } else if let Some(percent) = self.disk_used.filter(|percent| *percent >= DISK_FULL_PERCENT) {
            say(State::Attention, format!("{id}: disk {percent}% full"), why.clone());
        }
        if self.clock_ahead_ms.unsigned_abs() > CLOCK_OFF_MS {
            let (ms, way) = (self.clock_ahead_ms.unsigned_abs(), self.clock_ahead_ms > 0);
            let way = if way { "ahead" } else { "behind" };
            say(State::Attention, format!("{id}: clock {ms} ms {way}"), "timedatectl".to_owned());
        }
        if let Some(ms) = self.certificate_left_ms
            && let state = certificate(ms, self.certificate_life_ms)
            && state > State::Good
        {
            let ends = format!("{id}: certificate ends in {}", spell::short_span(ms));
            match self.certificate_life_ms {
                // Its program is of the first release.
                0 => say(state, ends, "nomad upgrade".to_owned()),
                _ => say(state, format!("{ends} and was not renewed; its log says why"), why.clone()),
            }
        }
        if let Some((far, ms)) = self.too_far() {
            let text =
                format!("{id}: {far} answers after {ms} ms; leaders wait for {HEARTBEAT_MAX_MS} ms at most");
            say(State::Attention, text, format!("nomad why node {far}"));
        }
        if view.state == NodeCondition::Draining {
            match view.replicas {
                0 => say(State::Busy, format!("{id} is drained"), format!("nomad node remove {id}")),
                left => say(State::Busy, format!("{id} is draining, {left} copies left"), why),
            }
        }
        all
    }
}

/// How a certificate is that ends so soon. It renews itself when a third of its life is left; `life_ms`: 0 if that
/// is not known.
pub fn certificate(left_ms: u64, life_ms: u64) -> State {
    match left_ms {
        _ if life_ms > 0 && left_ms >= life_ms / 4 => State::Good,
        0..CERTIFICATE_LATE_MS => State::Bad,
        CERTIFICATE_LATE_MS..CERTIFICATE_LOOK_MS => State::Attention,
        _ => State::Good,
    }
}

fn remarks(health: &Health, nodes: &[Node], shards: &[Shard]) -> Vec<Remark> {
    let led = health.shards - health.leaderless;
    let first = match (health.leaderless, health.under_replicated) {
        (0, 0) if health.shards == 1 => "the only shard is led and complete".to_owned(),
        (0, 0) => format!("all {} shards are led and complete", health.shards),
        _ => format!("{led} of {} shards are led", health.shards),
    };
    let state = if health.leaderless > 0 { State::Bad } else { State::Good };
    let mut all = vec![Remark { state, text: first, cure: String::new() }];
    all.extend(nodes.iter().flat_map(Node::troubles));
    // Many shards usually have one reason, which is said of a node.
    let mut same: BTreeMap<(std::cmp::Reverse<State>, &str), Vec<&Shard>> = BTreeMap::new();
    for shard in shards.iter().filter(|shard| shard.state > State::Busy) {
        same.entry((std::cmp::Reverse(shard.state), &shard.says)).or_default().push(shard);
    }
    for ((std::cmp::Reverse(state), says), shards) in same {
        let names: Vec<String> =
            shards.iter().take(NAMED_MAX).map(|s| ShardId(s.view.id).to_string()).collect();
        let (who, one) = match shards.len() {
            many if many > NAMED_MAX => (format!("{many} shards"), false),
            many => (names.join(" and "), many == 1),
        };
        let have = if one { "has" } else { "have" };
        let text = match says {
            "no leader" => format!("{who} {have} no leader"),
            _ if says.contains(" of ") => format!("{who} {have} {says} copies"),
            _ => format!("{who}: {says}"),
        };
        let cure = match (health.nodes, health.nodes_up) {
            (2, 2) if says == "2 of 3" => "add a node: nomad token new".to_owned(),
            _ => format!("nomad why shard {}", names[0]),
        };
        all.push(Remark { state, text, cure });
    }
    all.sort_by_key(|remark| std::cmp::Reverse(remark.state));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::world::{self, told};

    fn texts(picture: &Picture) -> Vec<(State, String)> {
        picture.remarks.iter().map(|remark| (remark.state, remark.text.clone())).collect()
    }

    #[test]
    fn a_sound_cluster_has_one_thing_to_say() {
        let (map, told) = told(3, 4);
        let picture = Picture::new(&map, &told);
        let all = "all 5 shards are led and complete".to_owned();
        assert_eq!(texts(&picture), [(State::Good, all)]);
        assert_eq!(picture.nodes.iter().map(|node| node.share_permille).sum::<u64>(), 999);
        assert_eq!(picture.shard(1).unwrap().operations_per_s, 100);
    }

    #[test]
    fn nodes_too_far_from_each_other_are_named() {
        let (map, mut told) = told(3, 4);
        told.nodes[0].links[1].round_trip_us = 250_000;
        assert_eq!(Picture::new(&map, &told).remarks.len(), 1);
        told.nodes[0].links[1].round_trip_us = 330_000;
        let said = texts(&Picture::new(&map, &told));
        let far = "n1: n3 answers after 330 ms; leaders wait for 400 ms at most".to_owned();
        assert_eq!(said[0], (State::Attention, far));
    }

    #[test]
    fn the_worst_is_said_first_and_everything_has_a_cure() {
        let (map, mut told) = told(3, 4);
        world::silence(&mut told, 2);
        told.nodes[0].free_bytes = 10 << 30;
        told.node_loads[2].clock_ahead_ms = -300;
        let picture = Picture::new(&map, &told);
        let said = texts(&picture);
        let texts: Vec<&str> = said.iter().map(|(_, text)| text.as_str()).collect();
        assert!(said.is_sorted_by_key(|(state, _)| std::cmp::Reverse(*state)), "{said:?}");
        for expected in ["n2 is silent for 7s", "n1: disk 90% full", "n3: clock 300 ms behind"] {
            assert!(texts.contains(&expected), "{expected}: {texts:?}");
        }
        assert!(texts.iter().any(|text| text.ends_with("of 3 copies")), "{texts:?}");
        assert!(
            picture
                .remarks
                .iter()
                .all(|one| one.state == State::Good || !one.cure.is_empty() || one.text.contains("are led"))
        );
        assert_eq!(picture.state(), State::Bad);
    }
}

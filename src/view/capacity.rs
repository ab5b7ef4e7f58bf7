//! Capacity advice: collects the nodes' histories and hot keys, and turns the results of
//! [`nodenomad_model::reports::capacity`] into health messages.
//!
//! Advice is best effort. A node that does not respond in time, or that keeps no history, has no forecast.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::capacity::{
    self, CPU_TARGET_PERCENT, DISK_TARGET_PERCENT, DiskGrowth, NodeUsage, Resource,
};
use nodenomad_model::reports::load_history::{NODE_RESOLUTIONS, Window};
use nodenomad_model::reports::state::NodeCondition;
use nodenomad_net::wire::{BalanceNote, LoadQuery, history_request::Query};

use super::severity::Severity;
use super::view_model::{HealthMessage, NodeRow, Topic, ViewModel};
use super::{escape, humanize};

/// How long a node has to respond.
const NODE_TIMEOUT: Duration = Duration::from_millis(700);
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// A disk that fills within this time needs attention.
const URGENT_MS: u64 = 7 * DAY_MS;
/// Fewer nodes are recommended only if they stay below this fraction of the targets, so that the number does not flap.
const SHRINK_MARGIN: f64 = 0.75;
/// A smaller cluster does not survive the loss of a node.
const NODES_MIN: u64 = 3;
/// Maximum number of messages about balancing.
const BALANCE_MESSAGES_MAX: usize = 5;

/// What the history of one node shows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Trend {
    /// The disk's growth in the last hour, which detects a sudden change, and in the last day.
    pub growth: [Option<DiskGrowth>; 2],
    pub busy_processors: f64,
}

/// The trend of each node. Trends change slowly, so they can be reused for a while.
pub type Trends = BTreeMap<u64, Trend>;

/// Reads the history of each responsive node.
pub async fn trends(client: &Client, model: &ViewModel) -> Trends {
    let up = model.nodes.iter().filter(|node| node.view.is_responsive());
    join_all(up.map(|node| trend(client, node.view.id, model.now_ms))).await.into_iter().collect()
}

async fn trend(client: &Client, node: u64, now_ms: u64) -> (u64, Trend) {
    let read = |span_ms, points| async move {
        let Window { start_ms, step_ms, points } =
            Window::covering(NODE_RESOLUTIONS, now_ms, now_ms, span_ms, points);
        let query = Query::Load(LoadQuery { shard: None, start_ms, step_ms, points });
        let points = client.node_history(NodeId(node), query, NODE_TIMEOUT).await.unwrap_or_default().points;
        (DiskGrowth::of(&points, step_ms), capacity::busy_processors(&points))
    };
    let ((hour, busy_processors), (day, _)) = tokio::join!(read(HOUR_MS, 60), read(DAY_MS, 72));
    (node, Trend { growth: [hour, day], busy_processors })
}

/// Says which disk fills first, and how many nodes to add.
pub fn forecasts(model: &ViewModel, trends: &Trends) -> Vec<HealthMessage> {
    let usage: Vec<(NodeId, NodeUsage)> =
        serving(model).map(|node| (NodeId(node.view.id), usage(node, trends))).collect();
    let to_add = nodes_to_add(model, trends).map(|(count, resource)| {
        let add = format!("add {} to keep", humanize::counted(count, "node", "nodes"));
        let (text, hint) = match resource {
            // Forgotten keys can be the cause, and deleting them is cheaper than a node.
            Resource::Disk => (
                format!("delete keys or {add} the data below {DISK_TARGET_PERCENT}% of its disk space"),
                "nomad kv du; if all keys are needed: nomad token new",
            ),
            Resource::Processors => {
                (format!("{add} processor use below {CPU_TARGET_PERCENT}%"), "nomad token new")
            }
        };
        HealthMessage::new(Topic::NodeCount, Severity::Busy, text, hint)
    });
    first_full_disk(&usage).into_iter().chain(to_add).collect()
}

/// Returns the planner's notes, with one message for all nodes that have the same outlook.
pub fn balancing(model: &ViewModel) -> Vec<HealthMessage> {
    fn outlook(note: &BalanceNote) -> &str {
        note.text.split_once("; ").map_or(note.text.as_str(), |(_, outlook)| outlook)
    }
    let is_futile = are_more_nodes_futile(model);
    let mut groups: Vec<(&BalanceNote, u64)> = Vec::new();
    for note in model.balance_notes.iter().filter(|note| !is_futile || note.needs_nodes != Some(true)) {
        match groups.iter_mut().find(|(first, _)| outlook(first) == outlook(note)) {
            Some((_, others)) => *others += 1,
            None => groups.push((note, 0)),
        }
    }
    // The notes that need an operator must not be cut off.
    groups.sort_by_key(|(note, _)| note.needs_nodes.is_none());
    let message = |(note, others): (&BalanceNote, u64)| {
        let node = NodeId(note.node);
        let text = match others {
            0 => note.text.clone(),
            _ => format!(
                "{} (likewise for {})",
                note.text,
                humanize::counted(others, "other node", "other nodes")
            ),
        };
        let hint = match note.needs_nodes {
            Some(true) => "nomad token new".to_owned(),
            _ => format!("nomad why node {node}"),
        };
        HealthMessage::new(Topic::Balance(node), Severity::Busy, text, hint)
    };
    groups.into_iter().take(BALANCE_MESSAGES_MAX).map(message).collect()
}

/// One note that more nodes will not help overrides the others, because a hot key also keeps its followers busy.
fn are_more_nodes_futile(model: &ViewModel) -> bool {
    model.balance_notes.iter().any(|note| note.needs_nodes == Some(false))
}

/// Returns true if the node's mean processor use in its history exceeds the target, which a spike does not cause.
fn has_been_busy(node: &NodeUsage) -> bool {
    node.busy_processors * 100.0 > f64::from(node.processors) * CPU_TARGET_PERCENT as f64
}

/// The number of nodes that the cluster should have, not counting those that are draining.
pub fn recommended_nodes(model: &ViewModel, trends: &Trends) -> u64 {
    let members = model.nodes.iter().filter(|node| node.view.state != NodeCondition::Draining).count() as u64;
    let nodes: Vec<NodeUsage> = serving(model).map(|node| usage(node, trends)).collect();
    // The load of a node that is down, draining or without a history is unknown.
    let is_load_known = model.health.healthy
        && nodes.len() == model.nodes.len()
        && nodes.iter().all(|node| node.busy_processors > 0.0);
    match nodes_to_add(model, trends) {
        Some((count, _)) => members.max(nodes.len() as u64 + count),
        None if is_load_known && !nodes.iter().any(has_been_busy) => {
            let copies =
                model.shards.iter().filter_map(|shard| shard.view.copies).fold(model.replicas, u64::max);
            let surplus = members.saturating_sub(nodes_for_load(&nodes).max(copies).max(NODES_MIN));
            // Each region holds its own copy of the data, so all regions shrink together.
            let regions = model.health.regions.len().max(1) as u64;
            members - surplus / regions * regions
        }
        None => members,
    }
}

/// The fewest nodes of the average size that carry the load of `nodes` within [`SHRINK_MARGIN`].
fn nodes_for_load(nodes: &[NodeUsage]) -> u64 {
    let sum = |of: fn(&NodeUsage) -> f64| nodes.iter().map(of).sum::<f64>();
    let growth = sum(|node| node.growth.map_or(0.0, |it| it.bytes_per_ms * it.horizon_ms() as f64));
    let (data, spare) = (sum(|node| node.data_bytes as f64), sum(|node| node.spare_bytes as f64));
    let disk = (data + growth) / (data + spare) / DISK_TARGET_PERCENT as f64;
    let processors =
        sum(|node| node.busy_processors) / sum(|node| f64::from(node.processors)) / CPU_TARGET_PERCENT as f64;
    (disk.max(processors) * 100.0 / SHRINK_MARGIN * nodes.len() as f64).ceil() as u64
}

fn nodes_to_add(model: &ViewModel, trends: &Trends) -> Option<(u64, Resource)> {
    let relievable = |node: &NodeRow| match node.view.is_filled_by_other_files() {
        // More nodes would not free this disk.
        true => NodeUsage { data_bytes: 0, spare_bytes: 0, growth: None, ..usage(node, trends) },
        false => usage(node, trends),
    };
    let mut nodes: Vec<NodeUsage> = serving(model).map(relievable).collect();
    let regions = model.health.regions.len().max(1) as u64;
    if are_more_nodes_futile(model) {
        nodes.iter_mut().for_each(|node| node.busy_processors = 0.0);
        return capacity::nodes_to_add(&nodes, model.replicas, regions);
    }
    // The mean of all nodes hides a busy node whose load the others cannot take.
    let unrelieved = model.balance_notes.iter().filter(|note| note.needs_nodes == Some(true));
    let needs_more =
        unrelieved.filter_map(|note| model.node(note.node)).any(|node| has_been_busy(&usage(node, trends)));
    capacity::nodes_to_add(&nodes, model.replicas, regions)
        .or(needs_more.then_some((regions, Resource::Processors)))
}

fn serving(model: &ViewModel) -> impl Iterator<Item = &NodeRow> {
    model.nodes.iter().filter(|node| node.view.state == NodeCondition::Up)
}

fn usage(node: &NodeRow, trends: &Trends) -> NodeUsage {
    let trend = trends.get(&node.view.id).copied().unwrap_or_default();
    let spare_bytes = node.view.spare_bytes();
    // Prefer the growth that fills the disk first, and otherwise the longer history.
    let fills_in = |growth: &DiskGrowth| growth.full_in_ms(spare_bytes).unwrap_or(u64::MAX);
    NodeUsage {
        data_bytes: node.view.bytes,
        spare_bytes,
        growth: trend.growth.into_iter().rev().flatten().min_by_key(fills_in),
        // Only the ratio matters, so both are in thousandths, which can express a fractional quota.
        busy_processors: trend.busy_processors * 1000.0,
        processors: (node.cpu_capacity * 1000.0).round() as u32,
    }
}

fn first_full_disk(usage: &[(NodeId, NodeUsage)]) -> Option<HealthMessage> {
    // A disk that is already full has its own message.
    let filling = usage.iter().filter(|(_, usage)| usage.spare_bytes > 0).filter_map(|(node, usage)| {
        let growth = usage.growth?;
        Some((growth.full_in_ms(usage.spare_bytes)?, *node, growth))
    });
    let (left_ms, node, growth) = filling.clone().min_by_key(|(left_ms, ..)| *left_ms)?;
    let others = match filling.count() - 1 {
        0 => String::new(),
        1 => "; 1 other disk is filling too".to_owned(),
        others => format!("; {others} other disks are filling too"),
    };
    let text = format!(
        "{node}: disk full in about {}, at the {} per hour of the last {}{others}",
        humanize::short_duration(left_ms),
        humanize::size((growth.bytes_per_ms * HOUR_MS as f64) as u64),
        humanize::short_duration(growth.observed_ms),
    );
    let state = if left_ms < URGENT_MS { Severity::Warning } else { Severity::Busy };
    Some(HealthMessage::new(Topic::DiskGrowth(node), state, text, "nomad kv du"))
}

/// Names the hot shards and their hot keys. A node returns only the keys that the connection's user is allowed to
/// read. A gateway connects as a node, so it must check its caller's permission in `is_readable`.
pub async fn hot_spots(
    client: &Client,
    model: &ViewModel,
    is_readable: impl Fn(&Key) -> bool,
) -> Vec<HealthMessage> {
    let users = model.shards.iter().filter(|shard| shard.view.id != ShardId::META.0);
    let loads: Vec<(ShardId, u64)> =
        users.map(|shard| (ShardId(shard.view.id), shard.operations_per_s)).collect();
    let total: u64 = loads.iter().map(|(_, per_s)| per_s).sum();
    let hot = capacity::hot_shards(&loads, model.health.nodes_up);
    let keys = join_all(hot.iter().map(|(shard, _)| hot_keys(client, model, *shard))).await;
    let message = |((shard, per_s), mut keys): ((ShardId, u64), Vec<(Key, u32)>)| {
        keys.retain(|(key, _)| is_readable(key));
        hot_shard(shard, per_s, total, &keys)
    };
    hot.into_iter().zip(keys).map(message).collect()
}

async fn hot_keys(client: &Client, model: &ViewModel, shard: ShardId) -> Vec<(Key, u32)> {
    let Some(leader) = model.shard(shard.0).and_then(|shard| shard.view.leader) else { return Vec::new() };
    let reply = client.node_history(NodeId(leader), Query::HotKeys(shard.0), NODE_TIMEOUT).await;
    let keys = reply.unwrap_or_default().hot_keys.into_iter();
    keys.filter_map(|hot| Some((Key::from_internal(hot.key).ok()?, hot.permille))).collect()
}

fn hot_shard(shard: ShardId, per_s: u64, total: u64, keys: &[(Key, u32)]) -> HealthMessage {
    let name = |(key, permille): &(Key, u32)| {
        let database = key.database().map(|it| it.number()).filter(|number| *number > 0);
        let database = database.map_or(String::new(), |number| format!(" in database {number}"));
        format!("{}{database} ({}%)", escape::short(key.name(), 60), permille / 10)
    };
    let keys = match keys.iter().map(name).collect::<Vec<_>>() {
        names if names.is_empty() => String::new(),
        names => format!("; hot keys: {}", names.join(", ")),
    };
    let (rate, percent) = (humanize::count(per_s), per_s * 100 / total);
    let text = format!(
        "{shard} is hot: {percent}% of the cluster's load, as much as {rate} single-key requests per second{keys}"
    );
    HealthMessage::new(Topic::HotShard(shard), Severity::Busy, text, format!("nomad why shard {shard}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::NodeRecord;
    use nodenomad_net::wire::{
        MapReply, MonitorReply, NodeEvidence, NodeStatus, ProcessorUse, ReplicaStatus,
    };

    const GIB: u64 = 1 << 30;

    /// The advice for three nodes with 48 GiB of data and 48 GiB to spare, whose disks grow at the given GiB per hour.
    fn advice(hour: [f64; 3], day: [f64; 3]) -> Vec<(Severity, String)> {
        let status = |node| NodeStatus {
            node,
            state: "up".to_owned(),
            free_bytes: 49 * GIB,
            reserve_bytes: GIB,
            replicas: vec![ReplicaStatus { bytes: 48 * GIB, ..ReplicaStatus::default() }],
            ..NodeStatus::default()
        };
        let members = (1..=3).map(|node| NodeRecord { node, ..NodeRecord::default() });
        let map = MapReply { nodes: members.collect(), ..MapReply::default() };
        let reply =
            MonitorReply { replicas: 3, nodes: (1..=3).map(status).collect(), ..MonitorReply::default() };
        let growth = |gib: f64, observed_ms| {
            (gib > 0.0).then_some(DiskGrowth { bytes_per_ms: gib * GIB as f64 / HOUR_MS as f64, observed_ms })
        };
        let trend = |n: usize| Trend {
            growth: [growth(hour[n], HOUR_MS), growth(day[n], DAY_MS)],
            ..Trend::default()
        };
        let trends = (0..3).map(|n| (n as u64 + 1, trend(n))).collect();
        forecasts(&ViewModel::new(&map, &reply), &trends).into_iter().map(|it| (it.state, it.text)).collect()
    }

    #[test]
    fn advice_names_the_first_full_disk_and_the_missing_nodes() {
        assert_eq!(advice([0.0; 3], [0.01; 3]), []);
        let [(state, disk), (_, nodes)] = advice([0.0; 3], [0.11, 0.13, 0.11]).try_into().unwrap();
        assert!(
            disk.starts_with("n2: disk full in about 15d") && disk.ends_with("2 other disks are filling too"),
            "{disk}"
        );
        assert_eq!(nodes, "delete keys or add 3 nodes to keep the data below 80% of its disk space");
        assert_eq!(state, Severity::Busy);
        let (state, disk) = advice([0.0, 0.0, 9.0], [0.01; 3]).remove(0);
        assert!(disk.starts_with("n3: disk full in about 5h") && disk.ends_with("last 60m"), "{disk}");
        assert_eq!(state, Severity::Warning);
    }

    type Change = fn(&mut MapReply, &mut MonitorReply);

    /// A cluster of `count` nodes, each with 4 processors, a disk of 100 GiB and a reserve of 1 GiB, after `change`.
    fn cluster(count: u64, data_bytes: u64, free_bytes: u64, change: Change) -> ViewModel {
        let (map, reply) = replies(count, data_bytes, free_bytes, change);
        ViewModel::new(&map, &reply)
    }

    fn replies(count: u64, data_bytes: u64, free_bytes: u64, change: Change) -> (MapReply, MonitorReply) {
        let status = |node| NodeStatus {
            node,
            state: "up".to_owned(),
            processors: 4,
            disk_bytes: 100 * GIB,
            free_bytes,
            reserve_bytes: GIB,
            replicas: vec![ReplicaStatus { bytes: data_bytes, ..ReplicaStatus::default() }],
            ..NodeStatus::default()
        };
        let members = (1..=count).map(|node| NodeRecord { node, ..NodeRecord::default() });
        let mut map = MapReply { nodes: members.collect(), ..MapReply::default() };
        let mut reply =
            MonitorReply { replicas: 3, nodes: (1..=count).map(status).collect(), ..MonitorReply::default() };
        change(&mut map, &mut reply);
        (map, reply)
    }

    /// Six nodes with a fifth of a processor each. `verdicts` has the `needs_nodes` of the first nodes.
    fn with_notes(data_gib: u64, verdicts: &[Option<bool>]) -> ViewModel {
        let (map, reply) = replies(6, data_gib * GIB, (100 - data_gib) * GIB, |_, _| {});
        let processors = Some(ProcessorUse { capacity: 0.2, ..ProcessorUse::default() });
        let mut evidence: Vec<NodeEvidence> =
            (1..=6).map(|node| NodeEvidence { node, processors, ..NodeEvidence::default() }).collect();
        for (node, needs_nodes) in (1..).zip(verdicts.iter().copied()) {
            let text = format!("n{node} is busy; {needs_nodes:?}");
            evidence[0].balance_notes.push(BalanceNote { node, shard: 1, text, needs_nodes });
        }
        ViewModel::with_outage(&map, &reply, &evidence, None)
    }

    #[test]
    fn recommended_nodes_follow_the_quota_and_the_planner() {
        let recommended = |data_gib: u64, first: f64, others: f64, verdict: Option<bool>| {
            let trend =
                |node| Trend { busy_processors: if node == 1 { first } else { others }, ..Trend::default() };
            let trends: Trends = (1..=6).map(|node| (node, trend(node))).collect();
            recommended_nodes(&with_notes(data_gib, &[verdict]), &trends)
        };
        assert_eq!(recommended(1, 0.19, 0.19, None), 9);
        assert_eq!(recommended(1, 0.19, 0.19, Some(false)), 6);
        assert_eq!(recommended(90, 0.19, 0.19, Some(false)), 7, "the disks still need a node");
        assert_eq!(recommended(1, 0.19, 0.01, Some(true)), 7);
        assert_eq!(recommended(1, 0.19, 0.01, None), 6, "a busy node prevents shrinking");
        assert_eq!(recommended(1, 0.01, 0.01, Some(true)), 3, "a spike changes nothing");
    }

    #[test]
    fn notes_are_grouped_and_do_not_contradict_each_other() {
        let texts = |verdicts: &[Option<bool>]| -> Vec<String> {
            let messages = balancing(&with_notes(1, verdicts));
            assert!(messages.iter().all(|it| it.state == Severity::Busy));
            messages.into_iter().map(|it| it.text).collect()
        };
        let grouped = ["n2 is busy; Some(true) (likewise for 1 other node)", "n1 is busy; None"];
        assert_eq!(texts(&[None, Some(true), Some(true)]), grouped);
        assert_eq!(texts(&[Some(true), Some(false)]), ["n2 is busy; Some(false)"]);
    }

    #[test]
    fn cpu_percentage_is_relative_to_the_quota() {
        let mut node = with_notes(1, &[]).nodes.remove(0);
        node.cpu_permille = 190;
        assert_eq!(node.cpu_percent(), 95);
    }

    #[test]
    fn sizes_are_advised_before_nodes_only_for_the_disks() {
        let model = cluster(3, 65 * GIB, 35 * GIB, |_, _| {});
        let hints = |trend: Trend| -> Vec<String> {
            let trends: Trends = (1..=3).map(|node| (node, trend)).collect();
            forecasts(&model, &trends).into_iter().map(|it| it.hint).collect()
        };
        // The disks are not forecast to fill, so no other finding names `kv du`.
        let growth = DiskGrowth { bytes_per_ms: 0.03 * GIB as f64 / HOUR_MS as f64, observed_ms: DAY_MS };
        let growing = Trend { growth: [None, Some(growth)], busy_processors: 0.0 };
        assert_eq!(hints(growing), ["nomad kv du; if all keys are needed: nomad token new"]);
        assert_eq!(hints(Trend { busy_processors: 3.8, ..Trend::default() }), ["nomad token new"]);
    }

    #[test]
    fn nodes_are_not_advised_for_a_disk_that_other_files_fill() {
        let advice = |data_bytes| {
            let model = cluster(1, data_bytes, 0, |_, _| {});
            (forecasts(&model, &Trends::new()).len(), model.messages[0].hint.clone())
        };
        let (count, hint) = advice(58 << 10);
        assert!(count == 0 && hint.starts_with("nomad kv du; remove other files"), "{count}: {hint}");
        assert_eq!(advice(90 * GIB), (1, "nomad kv du; delete keys, or enlarge the disk".to_owned()));
    }

    #[test]
    fn other_files_are_not_blamed_for_a_disk_that_the_log_fills() {
        let model = cluster(1, 0, 0, |_, reply| reply.nodes[0].wal_bytes = 70 * GIB);
        let hint = &model.messages[0].hint;
        assert!(hint.contains("the log takes 70") && !hint.contains("other files"), "{hint}");
    }

    #[test]
    fn recommended_nodes_follow_the_load_with_a_margin() {
        let recommended = |count: u64, data_gib: u64, busy_processors: f64, change: Change| {
            let trends: Trends =
                (1..=count).map(|node| (node, Trend { busy_processors, ..Trend::default() })).collect();
            recommended_nodes(&cluster(count, data_gib * GIB, (100 - data_gib) * GIB, change), &trends)
        };
        let unchanged: Change = |_, _| {};
        assert_eq!(recommended(6, 90, 0.1, unchanged), 7);
        assert_eq!(recommended(6, 1, 3.8, unchanged), 9);
        assert_eq!(recommended(6, 55, 0.1, unchanged), 6, "five nodes would be close to the target");
        assert_eq!(recommended(6, 45, 0.1, unchanged), 5);
        assert_eq!(recommended(6, 1, 1.3, unchanged), 4);
        assert_eq!(recommended(6, 1, 0.1, unchanged), 3);
        assert_eq!(recommended(1, 1, 0.1, unchanged), 1);
        assert_eq!(recommended(6, 1, 0.0, unchanged), 6, "the nodes have no history");
        assert_eq!(recommended(6, 1, 0.1, |_, reply| reply.replicas = 5), 5);
        assert_eq!(recommended(6, 1, 0.1, |_, reply| reply.nodes.truncate(5)), 6, "a node is down");
        assert_eq!(recommended(6, 1, 0.1, |map, _| map.nodes[5].state = "draining".to_owned()), 5);
        let two_regions: Change = |map, _| {
            map.nodes.iter_mut().for_each(|node| node.zone = format!("r{}/", node.node % 2));
        };
        assert_eq!(recommended(6, 1, 0.1, two_regions), 4);
    }
}

//! The monitor's view model: one poll response converted into nodes, shards, migrations and health messages.
//!
//! This module is pure and independent of screen layout. Every message about a problem comes with a suggested
//! command, and the most severe messages come first.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use nodenomad_client::StatusDetails;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::config::HEARTBEAT_MAX_MS;
use nodenomad_model::reports::state::{NodeCondition, ReplicaState};
use nodenomad_model::wire::{PlanRecord, ShardRecord, Span, TimelineEvent};
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{
    BackupReply, BalanceNote, MapReply, MonitorReply, NodeEvidence, NodeLoad, NodeStatus, OutboxStatus,
    ShardJob, ShardLoad, WorkerStatus,
};

use super::activity::{self, Activity, Sources};
use super::backups;
use super::classes;
use super::cluster::problems::links::lag_messages;
use super::cluster::problems::{Evidence, Problem, ProblemKind, Subject, checks, damage, starved, tokens};
use super::cluster::regions::{RegionView, single_points_of_failure};
use super::cluster::{Cluster, DISK_WARNING_PERCENT, Health, NodeView, ReplicaView, ShardView};
use super::history::MetricsHistory;
use super::humanize;
use super::jobs::JobView;
use super::key_bounds::{HIDDEN, is_visible};
use super::latency_spike;
use super::links::LinkMatrix;
use super::migration::MigrationView;
use super::severity::Severity;
use super::workers;

pub use super::message::{HealthMessage, Topic};

/// Clock offset that triggers a warning, in milliseconds. It is half of the offset that other nodes reject.
const CLOCK_OFFSET_WARNING_MS: u64 = 250;
/// A certificate that is overdue for renewal triggers a warning when it expires within this time (30 days),
/// in milliseconds.
const CERTIFICATE_WARNING_MS: u64 = 30 * 24 * 3600 * 1000;
/// Such a certificate is critical when it expires within this time (7 days), in milliseconds.
const CERTIFICATE_CRITICAL_MS: u64 = 7 * 24 * 3600 * 1000;
/// Round-trip time between nodes that triggers a warning, in microseconds. A leader waits up to
/// [`HEARTBEAT_MAX_MS`] for a response, and the network must not use all of that time.
const ROUND_TRIP_WARNING_US: u64 = HEARTBEAT_MAX_MS * 800;
/// The age of an undelivered write that triggers a warning, in milliseconds.
const OUTBOX_WARNING_MS: u64 = 10_000;
/// Up to this many shards with the same problem are listed by ID. More are only counted.
const NAMED_MAX: usize = 2;

/// The state of the cluster at one point in time.
#[derive(Clone, Debug)]
pub struct ViewModel {
    /// The clock of the responding node, in milliseconds since 1970.
    pub now_ms: u64,
    pub reported_by: u64,
    pub health: Health,
    /// The findings, most severe first. There is always at least one. `nodenomad_admin::findings` completes them.
    pub messages: Vec<HealthMessage>,
    /// The age of the oldest scrub. It is among the findings only if it is overdue.
    pub oldest_scrub: Option<HealthMessage>,
    /// What the planner does about load and size, the most valuable step first.
    pub balance_notes: Vec<BalanceNote>,
    pub nodes: Vec<NodeRow>,
    pub links: LinkMatrix,
    pub shards: Vec<ShardRow>,
    /// Migrations in progress, followed by the most recent ones.
    pub migrations: Vec<MigrationView>,
    pub plans: Vec<PlanRecord>,
    /// The unfinished data jobs, running ones first. Only [`ViewModel::with_jobs`] adds them.
    pub jobs: Vec<JobView>,
    /// The same jobs, and the finished ones.
    pub all_jobs: Vec<JobView>,
    pub shard_jobs: Vec<ShardJob>,
    /// Unfinished work, then alerts, then finished work. [`ViewModel::with_events`] fills this list.
    pub activity: Vec<Activity>,
    /// The replication factor of user shards.
    pub replicas: u64,
}

#[derive(Clone, Debug)]
pub struct NodeRow {
    pub view: NodeView,
    pub state: Severity,
    pub cpu_permille: u64,
    pub processors: u32,
    /// The CPU quota in processors, which can be a fraction. It equals `processors` if the node reports none.
    pub cpu_capacity: f64,
    /// The percentages of that capacity for flushes, compactions, copies and maintenance, if the node reports its load.
    pub background_percent: Option<[u64; 4]>,
    pub memory_bytes: u64,
    /// Disk usage in percent, or `None` if unknown.
    pub disk_used: Option<u64>,
    pub clock_ahead_ms: i64,
    /// Commands per second at the node's Redis gateway, or `None` if it has no gateway.
    pub redis_per_s: Option<u64>,
    /// The node's undelivered writes. All figures are 0 if there are none.
    pub outbox: OutboxStatus,
    pub certificate_left_ms: Option<u64>,
    /// The certificate's total lifetime.
    pub certificate_life_ms: u64,
    /// The most distant node and its round-trip time. A node that is down, or behind a down link, only seems distant.
    farthest: Option<(u64, u64)>,
    /// The node's share of all user shard replicas, and its target share according to its weight, in
    /// thousandths.
    pub share_permille: u64,
    pub target_permille: u64,
}

#[derive(Clone, Debug)]
pub struct ShardRow {
    pub view: ShardView,
    pub state: Severity,
    /// The shard's status in a word or two.
    pub status: String,
    /// The shard's position on the hash ring.
    pub position: u64,
    /// The shard's index in key order.
    pub key_index: usize,
    /// The load, in single-key requests per second. A scan or a large write counts as several.
    pub operations_per_s: u64,
    pub p99_us: u64,
    /// The source and target nodes, if the shard is migrating.
    pub moving: Option<(u64, u64)>,
    /// The key range as displayed, which is also the text that filters match.
    pub range: String,
    /// The start and the end as internal keys.
    bounds: [Bytes; 2],
    pub watermark_ms: u64,
}

impl ViewModel {
    /// `map` is the most recently received shard map.
    pub fn new(map: &MapReply, response: &MonitorReply) -> ViewModel {
        ViewModel::with_outage(map, response, &[], None)
    }

    /// Like [`ViewModel::new`], with the workers and observations that came with the response.
    pub fn with_details(map: &MapReply, response: &MonitorReply, details: &StatusDetails) -> ViewModel {
        ViewModel::with_outage(map, response, &details.evidence, None).with_workers(&details.workers)
    }

    /// Removes the keys outside `readable` from the displayed ranges.
    pub fn hide_bounds(&mut self, readable: &[Span]) {
        for row in &mut self.shards {
            row.range = match row.bounds.each_ref().map(|bound| is_visible(readable, bound)) {
                [true, true] => continue,
                [true, false] => range(&row.view.display_start(), HIDDEN),
                [false, true] => range(HIDDEN, &row.view.display_end()),
                [false, false] => HIDDEN.to_owned(),
            };
        }
    }

    /// `outage` says why no leader of the meta shard has a quorum, if none has.
    pub fn with_outage(
        map: &MapReply,
        response: &MonitorReply,
        evidence: &[NodeEvidence],
        outage: Option<&str>,
    ) -> ViewModel {
        let cluster = Cluster::from_statuses(map, &response.nodes).with_evidence(evidence);
        let views = cluster.shards();
        let node_views = cluster.nodes_with(&views);
        let mut health = cluster.health_with(Evidence {
            outage,
            replicas: response.replicas,
            nodes: &node_views,
            shards: &views,
            observed: cluster.observed(),
        });
        if let Some(BackupReply { last, log, .. }) = &response.backups {
            health.backup_time_ms = last.as_ref().map(|last| Timestamp(last.at).ms()).filter(|ms| *ms > 0);
            health.backup_oldest_ms = last.as_ref().map(|last| last.oldest_ms).filter(|ms| *ms > 0);
            health.backup_log_ms = log.as_ref().and_then(|log| log.window_ms());
        }
        let lag = lag_messages(&node_views, &views);
        let migrations = response.migrations.iter().map(MigrationView::new);
        let mut migrations: Vec<MigrationView> =
            migrations.map(|one| one.with_digests(&response.nodes)).collect();
        migrations.sort_by_key(|one| (one.is_over(), std::cmp::Reverse(one.ended_at_ms), one.id));
        let shards = shards(map, response, views, &migrations, &health.problems);
        let links =
            LinkMatrix::new(node_views.iter().map(|node| node.id).collect(), &cluster.nodes_up(), evidence);
        let nodes = nodes(response, node_views, &shards, &links, &health.problems, cluster.observed());
        let mut messages = cluster_messages(&health, &nodes, &shards);
        let observed = || cluster.observed().values().copied();
        messages.extend(checks::warnings(observed()).into_iter().chain(tokens::warnings(observed())));
        messages.extend(lag.into_iter().chain(starved::notice(observed())));
        let oldest_scrub = damage::oldest_scrub(cluster.observed(), response.now_ms);
        messages.extend(oldest_scrub.clone().filter(|message| message.state > Severity::Good));
        messages.extend(single_points_of_failure(&health.regions, response.replicas).map(region_message));
        messages.extend(
            response.backups.iter().flat_map(|known| backups::health_messages(known, response.now_ms)),
        );
        messages.extend(classes::health_messages(&health.classes));
        messages.extend(damage::repaired(cluster.observed(), response.now_ms));
        messages.sort_by_key(|message| std::cmp::Reverse(message.state));
        ViewModel {
            now_ms: response.now_ms,
            reported_by: response.node,
            health,
            messages,
            oldest_scrub,
            balance_notes: cluster.observed().values().flat_map(|it| &it.balance_notes).cloned().collect(),
            nodes,
            links,
            shards,
            migrations,
            plans: response.plans.clone(),
            jobs: Vec::new(),
            all_jobs: Vec::new(),
            shard_jobs: cluster.observed().values().flat_map(|it| &it.shard_jobs).cloned().collect(),
            activity: Vec::new(),
            replicas: response.replicas,
        }
    }

    /// Adds the background tasks that came with the response, their warnings, and the states of the nodes' storage.
    pub fn with_workers(mut self, statuses: &[WorkerStatus]) -> ViewModel {
        let is_up = |node| self.nodes.iter().any(|it| it.view.id == node && it.view.is_up());
        self.health.workers = workers::views(statuses, is_up);
        let current = statuses.iter().filter(|status| is_up(status.node));
        self.messages.extend(current.filter_map(workers::storage_message));
        self.messages.extend(self.health.workers.iter().filter_map(|worker| {
            let (text, hint) = worker.warning()?;
            let which = if worker.subject.is_empty() {
                NodeId(worker.node).to_string()
            } else {
                worker.subject.clone()
            };
            Some(HealthMessage::new(Topic::Worker(worker.kind.clone(), which), Severity::Warning, text, hint))
        }));
        self.messages.sort_by_key(|message| std::cmp::Reverse(message.state));
        self
    }

    /// Adds a p99 that is far above its usual value. `history` must have recorded this model's response.
    pub fn with_latency(mut self, history: &MetricsHistory) -> ViewModel {
        let Some(spike) = latency_spike::find(history, self.now_ms) else { return self };
        // Only now does a shared machine evidently do harm.
        for message in self.messages.iter_mut().filter(|it| matches!(it.topic, Topic::Starved(_))) {
            message.state = Severity::Warning;
        }
        self.add_messages(vec![spike]);
        self
    }

    /// Adds findings. Each one replaces those with its topic.
    pub fn add_messages(&mut self, mut messages: Vec<HealthMessage>) {
        let older = std::mem::take(&mut self.messages).into_iter();
        self.messages = older.filter(|old| messages.iter().all(|new| new.topic != old.topic)).collect();
        self.messages.append(&mut messages);
        self.messages.sort_by_key(HealthMessage::rank);
    }

    /// Says what is unknown, if the model comes from the members' own reports.
    pub fn unknown(&self) -> Option<&'static str> {
        let text = "the load, migrations, jobs and backups are unknown without the meta leader";
        (!self.health.is_from_leader()).then_some(text)
    }

    /// Adds the data jobs.
    pub fn with_jobs(mut self, jobs: Vec<JobView>) -> ViewModel {
        self.jobs = jobs.iter().filter(|job| job.is_unfinished()).cloned().collect();
        self.jobs.sort_by_key(|job| job.state != "running");
        self.all_jobs = jobs;
        self
    }

    /// Builds the activity list from the model and the recent events of the cluster.
    pub fn with_events(mut self, events: &[TimelineEvent]) -> ViewModel {
        self.activity = activity::list(Sources {
            now_ms: self.now_ms,
            migrations: &self.migrations,
            plans: &self.plans,
            jobs: &self.all_jobs,
            shard_jobs: &self.shard_jobs,
            events,
            notes: &self.balance_notes,
        });
        self
    }

    /// The highest severity of the findings about the current state.
    pub fn state(&self) -> Severity {
        let current = self.messages.iter().filter(|message| !message.is_standing_advice());
        current.map(|message| message.state).max().unwrap_or(Severity::Good)
    }

    pub fn shard(&self, id: u64) -> Option<&ShardRow> {
        self.shards.iter().find(|shard| shard.view.id == id)
    }

    /// The user shard with the highest load, unless all are idle.
    pub fn hottest_shard(&self) -> Option<&ShardRow> {
        let active = self.shards.iter().filter(|shard| shard.view.id != 0 && shard.operations_per_s > 0);
        active.max_by_key(|shard| shard.operations_per_s)
    }

    pub fn node(&self, id: u64) -> Option<&NodeRow> {
        self.nodes.iter().find(|node| node.view.id == id)
    }

    /// The migrations in progress.
    pub fn in_progress(&self) -> impl Iterator<Item = &MigrationView> {
        self.migrations.iter().filter(|one| !one.is_settled())
    }
}

fn shards(
    map: &MapReply,
    response: &MonitorReply,
    views: Vec<ShardView>,
    migrations: &[MigrationView],
    problems: &[Problem],
) -> Vec<ShardRow> {
    let mut by_key: Vec<&ShardRecord> = map.shards.iter().collect();
    by_key.sort_by(|a, b| a.start.cmp(&b.start));
    let key_indexes: HashMap<u64, usize> = by_key.iter().enumerate().map(|(at, s)| (s.shard, at)).collect();
    let loads: HashMap<u64, ShardLoad> =
        response.shard_loads.iter().map(|load| (load.shard, *load)).collect();
    let in_progress = migrations.iter().filter(|one| !one.is_settled());
    let moving: HashMap<u64, (u64, u64)> =
        in_progress.map(|one| (one.shard, (one.source, one.target))).collect();
    let reports = response.nodes.iter().flat_map(|node| &node.replicas);
    let mut watermarks: HashMap<u64, u64> = HashMap::new();
    for report in reports.filter(|report| report.is_leader()) {
        watermarks.insert(report.shard, Timestamp(report.watermark).ms());
    }
    let mut worst: HashMap<u64, (Severity, String)> = HashMap::new();
    for problem in problems {
        if let Subject::Shard(shard, state, status) = &problem.subject {
            worst.entry(shard.0).or_insert_with(|| (*state, status.clone()));
        }
    }
    let shard = |view: ShardView| {
        let load = loads.get(&view.id).copied().unwrap_or_default();
        let moving = moving.get(&view.id).copied();
        let (state, status) =
            worst.get(&view.id).cloned().unwrap_or_else(|| shard_status(&view, moving.is_some()));
        let range = range(&view.display_start(), &view.display_end());
        let record = key_indexes.get(&view.id).map(|at| by_key[*at]);
        ShardRow {
            state,
            status,
            position: record.map_or(0, |record| record.ring_position),
            bounds: record.map(|record| [record.start.clone(), record.end.clone()]).unwrap_or_default(),
            key_index: key_indexes.get(&view.id).copied().unwrap_or(0),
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

/// Formats a shard's key range for display.
fn range(start: &str, end: &str) -> String {
    match (start, end) {
        ("_/", _) => "cluster metadata".to_owned(),
        ("-", "-") => "all keys".to_owned(),
        ("-", end) => format!("up to {end}"),
        (start, "-") => format!("from {start}"),
        (start, end) => format!("{start} – {end}"),
    }
}

/// The severity and status text of a shard that has no problem.
fn shard_status(view: &ShardView, is_moving: bool) -> (Severity, String) {
    let damaged =
        |replica: &&ReplicaView| matches!(replica.state, ReplicaState::Damaged | ReplicaState::Failed);
    match view.replicas.iter().find(damaged) {
        Some(replica) => (Severity::Warning, format!("{} {}", NodeId(replica.node), replica.state)),
        None if is_moving => (Severity::Busy, "moving".to_owned()),
        None => (Severity::Good, "ok".to_owned()),
    }
}

fn nodes(
    response: &MonitorReply,
    views: Vec<NodeView>,
    shards: &[ShardRow],
    links: &LinkMatrix,
    problems: &[Problem],
    observed: &BTreeMap<u64, &NodeEvidence>,
) -> Vec<NodeRow> {
    let statuses: HashMap<u64, &NodeStatus> = response.nodes.iter().map(|node| (node.node, node)).collect();
    let loads: HashMap<u64, NodeLoad> = response.node_loads.iter().map(|load| (load.node, *load)).collect();
    let mut held: HashMap<u64, u64> = HashMap::new();
    for replica in shards.iter().filter(|shard| shard.view.id != 0).flat_map(|shard| &shard.view.replicas) {
        *held.entry(replica.node).or_default() += 1;
    }
    let (all, weights) = (held.values().sum::<u64>().max(1), weights(&views).max(1));
    let up: HashSet<u64> = views.iter().filter(|view| view.is_up()).map(|view| view.id).collect();
    // In an outage, nearly all problems are those of shards.
    let problems: Vec<&Problem> = problems.iter().filter(|problem| problem.node().is_some()).collect();
    let node = |view: NodeView| {
        let nothing = NodeStatus::default();
        let status = statuses.get(&view.id).copied().unwrap_or(&nothing);
        let load = loads.get(&view.id).copied().unwrap_or_default();
        let used_bytes = status.disk_bytes.saturating_sub(status.free_bytes);
        let disk_used = (status.disk_bytes > 0).then(|| used_bytes * 100 / status.disk_bytes);
        let wants = if view.state == NodeCondition::Draining { 0 } else { u64::from(view.weight) };
        let is_reached =
            |to: u64| up.contains(&to) && links.link(view.id, to).is_some_and(|link| link.down_ms.is_none());
        let reached = status.links.iter().filter(|link| is_reached(link.node));
        let farthest = reached.map(|link| (link.node, link.round_trip_us)).max_by_key(|(_, us)| *us);
        let quota = observed.get(&view.id).and_then(|it| it.processors).filter(|it| it.capacity > 0.0);
        let mut node = NodeRow {
            state: Severity::Good,
            cpu_permille: load.cpu_permille,
            processors: status.processors,
            cpu_capacity: quota.map_or(f64::from(status.processors), |it| f64::from(it.capacity)),
            background_percent: quota.map(|it| {
                [it.flush, it.compaction, it.copy, it.maintenance]
                    .map(|used| (used / it.capacity * 100.0).round() as u64)
            }),
            memory_bytes: status.memory_bytes,
            disk_used,
            clock_ahead_ms: load.clock_ahead_ms,
            redis_per_s: view.redis.as_ref().map(|_| load.redis_per_s),
            certificate_left_ms: (status.certificate_until_ms > 0)
                .then(|| status.certificate_until_ms.saturating_sub(response.now_ms)),
            outbox: status.outbox.as_deref().copied().unwrap_or_default(),
            certificate_life_ms: status.certificate_life_ms,
            farthest,
            share_permille: held.get(&view.id).copied().unwrap_or(0) * 1000 / all,
            target_permille: wants * 1000 / weights,
            view,
        };
        let own = problems.iter().copied().filter(|problem| problem.node() == Some(NodeId(node.view.id)));
        let messages = own.filter_map(Problem::message).cloned().chain(node.warnings());
        let worst = messages.map(|message| message.state).max();
        node.state = worst.unwrap_or(Severity::Good);
        node
    };
    views.into_iter().map(node).collect()
}

/// The total weight of the nodes that are not draining.
fn weights(views: &[NodeView]) -> u64 {
    views.iter().filter(|view| view.state != NodeCondition::Draining).map(|view| u64::from(view.weight)).sum()
}

impl NodeRow {
    /// The CPU use as a percentage of the node's capacity.
    pub fn cpu_percent(&self) -> u64 {
        let capacity = if self.cpu_capacity > 0.0 { self.cpu_capacity } else { 1.0 };
        ((self.cpu_permille as f64 / capacity).round() as u64).div_ceil(10)
    }

    /// Whether the node's free disk space is below its reserve.
    pub fn is_full(&self) -> bool {
        self.view.is_full()
    }

    /// The most distant node and its round-trip time in milliseconds, if that time is long enough to make
    /// leaders time out.
    fn too_far(&self) -> Option<(NodeId, u64)> {
        let (node, us) = self.farthest?;
        (us >= ROUND_TRIP_WARNING_US).then_some((NodeId(node), us / 1000))
    }

    /// The messages for this node that do not make the cluster unhealthy.
    fn warnings(&self) -> Vec<HealthMessage> {
        if !self.view.is_up() {
            return Vec::new();
        }
        let (id, view) = (NodeId(self.view.id), &self.view);
        let mut all = Vec::new();
        let mut add_message =
            |topic, state, text: String, hint: String| all.push(HealthMessage { state, text, hint, topic });
        let why = format!("nomad why node {id}");
        if let Some(percent) =
            self.disk_used.filter(|percent| *percent >= DISK_WARNING_PERCENT && !self.is_full())
        {
            add_message(
                Topic::Disk(id),
                Severity::Warning,
                format!("{id}: disk {percent}% full"),
                "nomad kv du".to_owned(),
            );
        }
        if self.clock_ahead_ms.unsigned_abs() > CLOCK_OFFSET_WARNING_MS {
            let (ms, direction) = (self.clock_ahead_ms.unsigned_abs(), self.clock_ahead_ms > 0);
            let direction = if direction { "ahead" } else { "behind" };
            add_message(
                Topic::Clock(id),
                Severity::Warning,
                format!("{id}: clock {ms} ms {direction}"),
                "timedatectl".to_owned(),
            );
        }
        if let Some(ms) = self.certificate_left_ms
            && let state = certificate_severity(ms, self.certificate_life_ms)
            && state > Severity::Good
        {
            let left = humanize::short_duration(ms);
            let text = format!("{id}: certificate expires in {left} and was not renewed; see the node's log");
            add_message(Topic::Certificate(id), state, text, why.clone());
        }
        let OutboxStatus { pending, copies, oldest_ms, lost, .. } = self.outbox;
        if lost > 0 {
            let text = format!("{id}: corrupt writes block its outbox ({})", humanize::count(lost));
            add_message(Topic::Outbox(id), Severity::Bad, text, "nomad outbox ls".to_owned());
        } else if oldest_ms >= OUTBOX_WARNING_MS {
            let (writes, age) = (humanize::count(pending + copies), humanize::short_duration(oldest_ms));
            let text = format!("{id}: outbox undelivered for {age}, length {writes}");
            add_message(Topic::Outbox(id), Severity::Warning, text, "nomad outbox ls".to_owned());
        }
        if let Some((far, ms)) = self.too_far() {
            let text =
                format!("{id}: round trip to {far} is {ms} ms; leaders wait at most {HEARTBEAT_MAX_MS} ms");
            add_message(Topic::RoundTrip(id), Severity::Warning, text, "nomad node links".to_owned());
        }
        if view.state == NodeCondition::Draining {
            match view.shown_replicas() {
                0 if pending + copies > 0 => add_message(
                    Topic::Drain(id),
                    Severity::Busy,
                    format!("{id} is draining its outbox"),
                    "nomad outbox ls".to_owned(),
                ),
                0 => add_message(
                    Topic::Drain(id),
                    Severity::Busy,
                    format!("{id} is drained"),
                    format!("nomad node remove {id}"),
                ),
                left => add_message(
                    Topic::Drain(id),
                    Severity::Busy,
                    format!("{id} is draining, {} left", counted(left, "replica", "replicas")),
                    why,
                ),
            }
        }
        all
    }
}

/// The severity of a certificate that expires in `left_ms`. A certificate is renewed when a third of its
/// lifetime remains. `life_ms` is the lifetime.
pub fn certificate_severity(left_ms: u64, life_ms: u64) -> Severity {
    match left_ms {
        _ if left_ms >= life_ms / 4 => Severity::Good,
        0..CERTIFICATE_CRITICAL_MS => Severity::Bad,
        CERTIFICATE_CRITICAL_MS..CERTIFICATE_WARNING_MS => Severity::Warning,
        _ => Severity::Good,
    }
}

fn region_message(region: &RegionView) -> HealthMessage {
    let (name, count) = (region.display_name(), region.dependent_shards);
    HealthMessage {
        state: Severity::Warning,
        text: format!("{} would stop if region {name} failed", counted(count, "shard", "shards")),
        hint: "wait for rebalancing, or add a node to another region: nomad token new".to_owned(),
        topic: Topic::Region(region.name.clone()),
    }
}

fn cluster_messages(health: &Health, nodes: &[NodeRow], shards: &[ShardRow]) -> Vec<HealthMessage> {
    let led = health.shards - health.leaderless;
    let first = match (health.leaderless, health.under_replicated) {
        (0, 0) if health.shards == 1 => "the only shard is healthy".to_owned(),
        (0, 0) => format!("all {} shards are healthy", health.shards),
        _ => format!("{led} of {} a leader", counted(health.shards, "shard has", "shards have")),
    };
    let state = if health.leaderless > 0 { Severity::Bad } else { Severity::Good };
    let mut all: Vec<HealthMessage> = health.problems.iter().filter_map(Problem::message).cloned().collect();
    // Only a lost quorum comes before the summary.
    all.insert(usize::from(!health.quorum), HealthMessage::new(Topic::Summary, state, first, ""));
    // Clocks are compared with the cluster time, so its lead would put the blame on the correct ones.
    let is_time_ahead = ProblemKind::TimeAhead.count_in(&health.problems) > 0;
    let warnings = nodes.iter().flat_map(NodeRow::warnings);
    all.extend(warnings.filter(|warning| !(is_time_ahead && matches!(warning.topic, Topic::Clock(_)))));
    // Group shards with the same problem. They usually share one cause, which a node's message reports.
    let mut same: BTreeMap<(std::cmp::Reverse<Severity>, &str), Vec<&ShardRow>> = BTreeMap::new();
    for shard in shards.iter().filter(|shard| shard.state > Severity::Busy) {
        same.entry((std::cmp::Reverse(shard.state), &shard.status)).or_default().push(shard);
    }
    for ((std::cmp::Reverse(state), status), shards) in same {
        let names: Vec<String> =
            shards.iter().take(NAMED_MAX).map(|s| ShardId(s.view.id).to_string()).collect();
        let (who, one) = match shards.len() {
            many if many > NAMED_MAX => (format!("{many} shards"), false),
            many => (names.join(" and "), many == 1),
        };
        let have = if one { "has" } else { "have" };
        let text = match status {
            "no leader" => format!("{who} {have} no leader"),
            _ if status.contains(" of ") => format!("{who} {have} {status} replicas"),
            _ => format!("{who}: {status}"),
        };
        let hint = match (health.nodes, health.nodes_up) {
            (2, 2) if status == "2 of 3" => "add a node: nomad token new".to_owned(),
            _ => format!("nomad why shard {}", names[0]),
        };
        all.push(HealthMessage { state, text, hint, topic: Topic::Shards(status.to_owned()) });
    }
    all.sort_by_key(|message| std::cmp::Reverse(message.state));
    all
}

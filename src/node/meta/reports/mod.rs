//! Failure detection by status reports: every node sends its status to the leader of the meta shard once per
//! second.
//!
//! Reports are not written to the Raft log, so a new meta leader has none. For a node that stays silent, it takes the
//! start of the silence from the heartbeats of the other members. A change of the leader therefore postpones no repair.
//! An outage of the whole network does not count as silence.
//!
//! The leader derives three things from the reports: the leader of each shard ([`leaders`]), request rates
//! and latencies ([`traffic`]), and recent activity ([`history`]).

pub mod leaders;
pub mod regions;
pub mod traffic;
pub mod history;
pub mod load_meter;
mod load;
mod findings;
mod damage;
mod fitness;
mod evidence;
mod stalled_jobs;
mod shard_jobs;
mod links;
mod workers;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_machine::clock::{Clock, TimeReport};
use nodenomad_machine::process::{ProcessorSupply, UsageSample};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::locality::Locality;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::reports::state::{NodeCondition, ReplicaState};
use nodenomad_model::schedule::balance::Note;
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_model::schedule::silence::Silence;
use nodenomad_net::identity::Validity;
use nodenomad_net::kind;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{self, Link, LoadReport, NodeEvidence, NodeStatus, WorkerStatus};
use nodenomad_replication::shards::Shards;
use nodenomad_wal::Wal;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::addresses::AddressBook;
use super::token_use::TokensInUse;
use crate::counters::request_metrics::RequestMetrics;
use crate::liveness::node_heartbeat::{NodeHeartbeats, RESPONSE_TIMEOUT};
use crate::space::disk_space::DiskSpace;
use history::ActivityHistory;
use traffic::TrafficStats;

/// Interval between a node's status reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A node that has not reported for this long is shown as silent.
pub const SILENT_AFTER: Duration = Duration::from_millis(Silence::LATE_AFTER_MS);
/// Maximum number of buckets in a node's or replica's latency histogram. Further buckets are dropped.
const BUCKETS_MAX: usize = 64;
/// Maximum number of nodes whose reports are kept.
const NODES_MAX: usize = 10_000;
/// How many other members get the first report that the known leader has not accepted.
const SEARCHED_MEMBERS_MIN: usize = 8;

/// Builds and sends this node's status reports, and stores the reports received as the meta leader. Cheap to
/// clone; clones share their state.
#[derive(Clone)]
pub struct NodeReports {
    own: Arc<LocalStatus>,
    received: Arc<Mutex<ReceivedReports>>,
    /// Notified whenever a report arrives.
    report_arrived: Arc<Notify>,
}

/// The components from which a node builds its status report.
pub struct ReportSources {
    pub node: NodeId,
    pub quic: String,
    /// The label of the region and zone with which the node was started.
    pub zone: String,
    pub weight: Option<u32>,
    /// The labels with which the node was started.
    pub labels: Vec<String>,
    pub clock: Clock,
    pub shards: Shards,
    pub wal: Wal,
    pub disk_space: Arc<DiskSpace>,
    pub requests: Arc<RequestMetrics>,
    pub heartbeats: NodeHeartbeats,
    pub tokens: TokensInUse,
    pub processors: usize,
    pub used: fn() -> UsageSample,
    pub processor_supply: fn() -> ProcessorSupply,
}

struct LocalStatus {
    sources: ReportSources,
    http: Mutex<String>,
    host: Mutex<String>,
    findings: Mutex<findings::Findings>,
    load_meter: Mutex<load_meter::LoadMeter>,
    load: Mutex<LoadReport>,
    certificate_until_ms: AtomicU64,
    certificate_lifetime_ms: AtomicU64,
    /// The hash of the public key in this node's certificate. Empty if the node has no certificate.
    key_hash: Mutex<Bytes>,
    /// [`Trust::hash`](nodenomad_net::identity::Trust::hash).
    authorities: Mutex<Bytes>,
    started: Instant,
    leaving: AtomicBool,
    is_stop_blocked: AtomicBool,
    is_encrypted: AtomicBool,
    /// Notified when a report must be sent immediately instead of at the next interval.
    urgent: Notify,
    /// The replacement replica of the meta shard that the leader has assigned to this node, after the node
    /// lost its own.
    meta_replacement: watch::Sender<Option<ReplicaId>>,
}

#[derive(Default)]
struct ReceivedReports {
    /// The term of the meta shard in which these reports were received.
    term: u64,
    started_at: Option<Instant>,
    /// For each node that has not reported yet, the earliest time since which it is known to be silent.
    first_missed_at: BTreeMap<NodeId, Instant>,
    nodes: BTreeMap<NodeId, (Instant, Arc<NodeStatus>)>,
    workers: BTreeMap<NodeId, Vec<WorkerStatus>>,
    evidence: BTreeMap<NodeId, NodeEvidence>,
    stalled_jobs: Vec<wire::StalledJob>,
    shard_jobs: Vec<wire::ShardJob>,
    loads: BTreeMap<NodeId, LoadReport>,
    balance_notes: Vec<Note>,
    traffic: TrafficStats,
    history: ActivityHistory,
}

impl NodeReports {
    pub fn new(sources: ReportSources) -> NodeReports {
        let own = LocalStatus {
            sources,
            http: Mutex::default(),
            host: Mutex::default(),
            findings: Mutex::default(),
            load_meter: Mutex::default(),
            load: Mutex::default(),
            certificate_until_ms: AtomicU64::new(0),
            certificate_lifetime_ms: AtomicU64::new(0),
            key_hash: Mutex::default(),
            authorities: Mutex::default(),
            started: Instant::now(),
            leaving: AtomicBool::new(false),
            is_stop_blocked: AtomicBool::new(false),
            is_encrypted: AtomicBool::new(false),
            urgent: Notify::new(),
            meta_replacement: watch::channel(None).0,
        };
        NodeReports { own: Arc::new(own), received: Arc::default(), report_arrived: Arc::default() }
    }

    /// Returns the ID of this node.
    pub fn node(&self) -> NodeId {
        self.own.sources.node
    }

    /// Locks the reports of `term`. The reports of any other term are discarded first.
    fn received_in(&self, term: u64) -> MutexGuard<'_, ReceivedReports> {
        let mut received = self.received.lock();
        if received.term != term {
            *received =
                ReceivedReports { term, started_at: Some(Instant::now()), ..ReceivedReports::default() };
        }
        received
    }

    /// Locks the reports, if this node still has the leadership in which it received them.
    fn received_as_leader(&self) -> Option<MutexGuard<'_, ReceivedReports>> {
        let leadership = self.own.sources.shards.get(ShardId::META)?.group.leadership();
        Some(self.received.lock()).filter(|received| leadership.here && leadership.term == received.term)
    }

    /// Subscribes to the ID of the replica that should replace this node's lost replica of the meta shard.
    pub fn watch_meta_replacement(&self) -> watch::Receiver<Option<ReplicaId>> {
        self.own.meta_replacement.subscribe()
    }

    /// Sets this node's HTTP address, once it is known.
    pub fn set_http(&self, address: String) {
        *self.own.http.lock() = address;
    }

    /// Sets the host name of this node's machine.
    pub fn set_host(&self, name: String) {
        *self.own.host.lock() = name;
    }

    /// Reports from now on that this node's files are encrypted.
    pub fn set_encrypted(&self) {
        self.own.is_encrypted.store(true, Ordering::Relaxed);
        self.report_now();
    }

    /// Returns those of `nodes` that have reported encryption in `term`.
    pub async fn encrypted_nodes(&self, term: u64, nodes: &[NodeId]) -> Vec<u64> {
        self.wait_for_reports(term, nodes).await;
        let statuses = self.statuses(term).into_iter();
        let encrypted = statuses.filter(|status| status.is_encrypted && nodes.contains(&NodeId(status.node)));
        encrypted.map(|status| status.node).collect()
    }

    /// Returns this node's HTTP address, which is empty until it is set.
    pub fn http(&self) -> String {
        self.own.http.lock().clone()
    }

    /// Sets the validity of this node's certificate, the hash of its key, and the hash of the CAs that the
    /// node trusts.
    pub fn set_certificate(&self, validity: Validity, key_hash: [u8; 32], authorities: [u8; 32]) {
        self.own.certificate_until_ms.store(validity.until_ms, Ordering::Relaxed);
        self.own.certificate_lifetime_ms.store(validity.lifetime_ms(), Ordering::Relaxed);
        *self.own.key_hash.lock() = Bytes::copy_from_slice(&key_hash);
        *self.own.authorities.lock() = Bytes::copy_from_slice(&authorities);
    }

    /// Returns the expiry of this node's certificate in milliseconds since the Unix epoch, or 0 if it has no
    /// certificate.
    pub fn certificate_until_ms(&self) -> u64 {
        self.own.certificate_until_ms.load(Ordering::Relaxed)
    }

    /// Marks this node as shutting down and reports that immediately. Otherwise the controller could still
    /// transfer shard leadership to it.
    pub fn set_leaving(&self) {
        self.own.leaving.store(true, Ordering::Relaxed);
        self.own.urgent.notify_one();
    }

    /// Sends the next report immediately, because the controller is waiting for something that it will contain.
    pub fn report_now(&self) {
        self.own.urgent.notify_one();
    }

    /// Builds this node's status report.
    pub fn own_status(&self) -> NodeStatus {
        let sources = &self.own.sources;
        let replicas = sources.shards.all();
        // Leave out child replicas that are still being built from their parent, because nothing may depend
        // on them yet.
        let finished = replicas.iter().filter(|replica| replica.store.is_file_complete());
        let damaged = sources.shards.damaged().into_iter().map(|damaged| wire::ReplicaStatus {
            shard: damaged.shard.0,
            replica: damaged.id.0,
            state: ReplicaState::Damaged.to_string(),
            ..Default::default()
        });
        let leaving = self.own.leaving.load(Ordering::Relaxed);
        let used = (sources.used)();
        NodeStatus {
            node: sources.node.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            clock: sources.clock.peek().0,
            uptime_ms: self.own.started.elapsed().as_millis() as u64,
            silent_ms: 0,
            wal_bytes: sources.wal.stats().bytes,
            memtable_bytes: replicas.iter().map(|replica| replica.store.memtable_bytes() as u64).sum(),
            replicas: finished.map(|replica| replica.status().1).chain(damaged).collect(),
            state: if leaving { NodeCondition::Leaving } else { NodeCondition::Up }.to_string(),
            quic: sources.quic.clone(),
            http: self.own.http.lock().clone(),
            host: self.own.host.lock().clone(),
            free_bytes: sources.disk_space.usable_bytes(),
            reserve_bytes: sources.disk_space.reserve_bytes(),
            latency_counts: sources.requests.latency_counts(),
            write_latency_counts: sources.requests.write_latency_counts(),
            cpu_ms: used.cpu_ms,
            processors: sources.processors as u32,
            memory_bytes: used.memory_bytes,
            disk_bytes: sources.disk_space.disk_bytes(),
            wall_ms: sources.clock.wall_ms(),
            certificate_until_ms: self.certificate_until_ms(),
            certificate_life_ms: self.own.certificate_lifetime_ms.load(Ordering::Relaxed),
            versions: sources.shards.versions().supported().to_wire(),
            links: links::to_wire(sources.heartbeats.round_trips()),
            stamps_ahead_ms: sources.clock.ahead_ms(),
            key_hash: self.own.key_hash.lock().clone(),
            authorities: self.own.authorities.lock().clone(),
            outbox: sources.requests.outbox.status().map(Box::new),
            redis: sources.requests.redis.status(),
            labels: sources.labels.clone(),
            zone: Locality::parse(&sources.zone).zone.to_owned(),
            weight: sources.weight.unwrap_or(0),
            region: self.region_status(),
            classes: sources.requests.classes.counts(),
            measured_shards: sources.requests.classes.measurements(),
            is_encrypted: self.own.is_encrypted.load(Ordering::Relaxed),
            // These fields are filled in only for status requests sent directly to this node.
            transactions: None,
            clients: Vec::new(),
        }
    }

    fn region_status(&self) -> Option<Box<wire::RegionStatus>> {
        let ReportSources { zone, requests, .. } = &self.own.sources;
        let label = if Locality::parse(zone).region.is_empty() { String::new() } else { zone.clone() };
        let status = wire::RegionStatus { label, rates: requests.origins.rates() };
        (status != wire::RegionStatus::default()).then(|| Box::new(status))
    }

    /// Records a report that this node received as the leader of the meta shard in `term`.
    pub fn record(&self, term: u64, mut status: NodeStatus) {
        status.latency_counts.truncate(BUCKETS_MAX);
        status.write_latency_counts.truncate(BUCKETS_MAX);
        status.replicas.iter_mut().for_each(|replica| replica.latency_counts.truncate(BUCKETS_MAX));
        let mut received = self.received_in(term);
        let received = &mut *received;
        let node = NodeId(status.node);
        if received.nodes.len() < NODES_MAX || received.nodes.contains_key(&node) {
            // Measure the interval with the sender's own clock, because reports can be delayed in transit.
            let before_ms = received.nodes.get(&node).map(|(_, before)| before.uptime_ms);
            let elapsed = report_interval(before_ms, status.uptime_ms);
            received.traffic.record(&status, elapsed);
            let now_ms = self.own.sources.clock.peek().ms();
            received.history.record(&status, elapsed, now_ms);
            if node == self.node() {
                let silent = received.history.end_sample(SILENT_AFTER, now_ms);
                silent.into_iter().for_each(|node| received.traffic.mark_silent(node));
            }
            received.nodes.insert(node, (Instant::now(), Arc::new(status)));
        }
        self.report_arrived.notify_waiters();
    }

    /// Returns the measurements of shards with a size limit, from the nodes that are not silent.
    pub fn measured_shards(&self) -> Vec<wire::MeasuredShard> {
        let received = self.received.lock();
        let recent = received.nodes.values().filter(|(at, _)| at.elapsed() <= SILENT_AFTER);
        recent.flat_map(|(_, status)| status.measured_shards.iter().cloned()).collect()
    }

    /// Calls `read` with the request rates and latencies reported in `term`.
    pub fn traffic<T>(&self, term: u64, read: impl FnOnce(&TrafficStats) -> T) -> T {
        read(&self.received_in(term).traffic)
    }

    /// Calls `read` with the recent activity reported in `term`.
    pub fn history<T>(&self, term: u64, read: impl FnOnce(&ActivityHistory) -> T) -> T {
        read(&self.received_in(term).history)
    }

    /// Returns how long each of `nodes` has been silent in `term`: since its last report or, if it has not
    /// reported, since its last contact with any member. While that is unknown, the silence counts from its first query.
    pub fn silence(&self, term: u64, nodes: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, Duration> {
        let mut received = self.received_in(term);
        let received = &mut *received;
        nodes
            .map(|node| {
                let last = match received.nodes.get(&node) {
                    Some((at, _)) => *at,
                    None => {
                        let now = Instant::now();
                        let observed = self.observed_silence(received, node);
                        let since = observed.and_then(|silence| now.checked_sub(silence)).unwrap_or(now);
                        let earliest = received.first_missed_at.entry(node).or_insert(since);
                        *earliest = since.min(*earliest);
                        *earliest
                    }
                };
                (node, last.elapsed())
            })
            .collect()
    }

    /// Waits until each of `nodes` has reported in `term`, or has had enough time to do so. A new leader has
    /// no reports yet, and must not show every node as silent for that reason.
    pub async fn wait_for_reports(&self, term: u64, nodes: &[NodeId]) {
        drop(self.received_in(term));
        loop {
            let mut report_arrived = pin!(self.report_arrived.notified());
            report_arrived.as_mut().enable();
            let until = {
                let received = self.received.lock();
                let is_done =
                    received.term != term || nodes.iter().all(|node| received.nodes.contains_key(node));
                let until = received
                    .started_at
                    .filter(|_| !is_done)
                    .map(|started_at| started_at + 2 * REPORT_INTERVAL);
                until.filter(|until| Instant::now() < *until)
            };
            let Some(until) = until else { return };
            // On timeout, the loop ends with the reports that have arrived so far.
            _ = timeout_at(until, report_arrived).await;
        }
    }

    /// Returns the liveness of the nodes in `map`, from the reports received in `term`.
    pub fn liveness(&self, term: u64, map: &ShardMap, statuses: &[Arc<NodeStatus>]) -> Liveness {
        let silence = self.silence(term, map.nodes().map(|node| node.id));
        let silence_ms = silence.into_iter().map(|(node, silence)| (node, silence.as_millis() as u64));
        let replicas = statuses.iter().flat_map(|status| &status.replicas);
        let damaged = replicas.clone().filter(|replica| replica.is_damaged());
        let mut stored_bytes = BTreeMap::new();
        for replica in replicas {
            let most: &mut u64 = stored_bytes.entry(ShardId(replica.shard)).or_default();
            *most = replica.bytes.max(*most);
        }
        let disk_space = |status: &Arc<NodeStatus>| {
            (NodeId(status.node), status.free_bytes.saturating_sub(status.reserve_bytes))
        };
        let is_responsive = |link: &&Link| Duration::from_micros(link.round_trip_us) < RESPONSE_TIMEOUT;
        let reachable_peers = |status: &Arc<NodeStatus>| {
            let responsive = status.links.iter().filter(is_responsive);
            (NodeId(status.node), responsive.map(|link| NodeId(link.node)).collect())
        };
        self.without_unreachable(Liveness {
            unfit: self.unfit_nodes(statuses),
            hears: statuses.iter().map(reachable_peers).collect(),
            silence_ms: silence_ms.collect(),
            damaged: damaged.map(|replica| ReplicaId(replica.replica)).collect(),
            room_bytes: statuses.iter().map(disk_space).collect(),
            stored_bytes,
            leaders: leaders::leaders(statuses)
                .into_iter()
                .map(|(shard, seen)| (shard, seen.leader))
                .collect(),
        })
    }

    /// Returns the latest report of every node. This node's status is always included. It is normally this
    /// node's last periodic report, so that it is no newer than the other reports.
    pub fn statuses(&self, term: u64) -> Vec<Arc<NodeStatus>> {
        let mut all = self.last(term);
        if !all.iter().any(|status| status.node == self.node().0) {
            all.push(Arc::new(self.own_status()));
        }
        all
    }

    /// Returns the latest report of each node in `term`, including this node.
    pub fn last(&self, term: u64) -> Vec<Arc<NodeStatus>> {
        self.received_in(term).nodes.values().map(|(_, status)| status.clone()).collect()
    }

    /// Like [`Self::last`], with the age of each report filled in.
    pub fn all(&self, term: u64) -> Vec<NodeStatus> {
        let received: Vec<(Instant, Arc<NodeStatus>)> =
            self.received_in(term).nodes.values().cloned().collect();
        received
            .into_iter()
            .map(|(at, status)| {
                let silence = at.elapsed();
                let mut status = Arc::unwrap_or_clone(status);
                status.silent_ms = silence.as_millis() as u64;
                if silence > SILENT_AFTER {
                    status.state = NodeCondition::Silent.to_string();
                }
                status
            })
            .collect()
    }

    /// Sends status reports forever. A report goes to the other known members in two cases:
    ///
    /// - No leader is known, because this node has just joined or has lost its replica of the meta shard, or
    ///   the members have changed addresses.
    /// - The known leader does not accept the report. A node that is no longer a member of the meta shard
    ///   never learns of a new leader through Raft.
    ///
    /// A change of the leader affects all nodes at once, and Raft soon tells most of them the successor. To avoid quadratic
    /// traffic, a node that has known the leader therefore starts with a few members, and doubles them after each failure.
    pub async fn run(self, addresses: Arc<AddressBook>) {
        let mut searched_members = usize::MAX;
        let mut ticks = tokio::time::interval(REPORT_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                () = self.own.urgent.notified() => ticks.reset(),
            }
            self.tokens().prune();
            self.measure_load();
            let meta = self.own.sources.shards.get(ShardId::META);
            let leadership = meta.map(|meta| meta.group.leadership()).unwrap_or_default();
            if leadership.here {
                self.record(leadership.term, self.own_status());
                let load = self.own.load.lock().clone();
                self.record_load(self.node(), Some(load));
                self.record_contact();
                self.own.sources.requests.classes.set_reported(self.measured_shards());
                addresses.set_leader_found(true);
                searched_members = SEARCHED_MEMBERS_MIN;
                continue;
            }
            if let Some(leader) = leadership.node
                && self.send_report(&addresses, leader).await
            {
                addresses.set_leader_found(true);
                searched_members = SEARCHED_MEMBERS_MIN;
                continue;
            }
            let others = addresses.members().into_iter();
            let others = others.filter(|node| *node != self.node() && Some(*node) != leadership.node);
            let reports = others.take(searched_members).map(|node| self.send_report(&addresses, node));
            let is_found = join_all(reports).await.contains(&true);
            addresses.set_leader_found(is_found);
            if !is_found {
                searched_members = searched_members.saturating_mul(2);
            }
        }
    }

    /// Sends a report to one node. Returns true if that node is the leader and accepted the report.
    async fn send_report(&self, addresses: &AddressBook, leader: NodeId) -> bool {
        let (handshake, clock) = (self.own.sources.heartbeats.handshake(), &self.own.sources.clock);
        let load = Some(self.own.load.lock().clone());
        let report = wire::Report {
            status: Some(self.own_status()),
            own: handshake.own(),
            workers: self.own_workers(),
            evidence: Some(self.own_evidence()),
            load,
        };
        let report = report.encode_to_vec();
        let sent_at_ms = clock.counter_ms();
        let response = tokio::time::timeout(REPORT_INTERVAL, async {
            let caller = addresses.peers().caller(leader, Class::Control).await.ok()?;
            let response_bytes = caller.call(kind::REPORT, report.into()).await.ok()?;
            wire::ReportReply::decode(response_bytes).ok()
        });
        // A leader that does not respond will be replaced, and the next report goes to its successor.
        let Ok(Some(reply)) = response.await else { return false };
        if !handshake.verify_peer(leader, None, reply.seen) {
            return false;
        }
        // For a joining node, this is the first sample of the cluster's time.
        clock.record_sample(
            leader,
            sent_at_ms,
            TimeReport { time_ms: reply.time_ms, wall_ms: reply.wall_ms },
        );
        if reply.meta_replica != 0 {
            self.own.meta_replacement.send_replace(Some(ReplicaId(reply.meta_replica)));
        }
        addresses.learn_from(leader, reply.members);
        if reply.accepted {
            self.own.sources.requests.classes.set_reported(reply.measured_shards);
            self.record_contact();
        }
        reply.accepted
    }

    fn record_contact(&self) {
        let sources = &self.own.sources;
        // A leader that has lost its quorum does not step down, and still accepts reports.
        if sources.heartbeats.reaches_quorum() {
            sources.requests.outbox.record_contact(sources.clock.agreed().ms());
        }
    }
}

/// Returns the interval that a report covers, from its node's uptime in this report and the previous one. An
/// early report counts as at least half a report interval, because a few requests in two milliseconds do not
/// give a meaningful rate.
fn report_interval(before_ms: Option<u64>, now_ms: u64) -> Duration {
    let elapsed_ms = before_ms.and_then(|before_ms| now_ms.checked_sub(before_ms)).filter(|ms| *ms > 0);
    elapsed_ms.map_or(REPORT_INTERVAL, Duration::from_millis).max(REPORT_INTERVAL / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_report_does_not_inflate_rates() {
        assert_eq!(report_interval(Some(5000), 6100), Duration::from_millis(1100));
        assert_eq!(report_interval(Some(5000), 5002), REPORT_INTERVAL / 2);
        assert_eq!(report_interval(Some(5000), 40), REPORT_INTERVAL, "the node restarted");
        assert_eq!(report_interval(None, 5000), REPORT_INTERVAL);
    }
}

//! The task that records the history: it samples counters, follows the cluster metadata and checks for problems.
//!
//! The task never touches the history files. It hands updates to a writer thread, and drops them if that thread lags.
//!
//! A node raises alerts about itself. The meta leader also raises those that need the reports of all nodes, so such an
//! alert ends and starts again when the meta leader changes.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::clock::{AHEAD_MAX_MS, Clock};
use nodenomad_machine::disk::Disk;
use nodenomad_model::id::{MigrationId, NodeId};
use nodenomad_model::metadata::map::Node;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reports::load_history::NODE_RESOLUTIONS;
use nodenomad_model::reports::timeline::{
    AlertTracker, MetadataRecords, Problem, events_between, untimed_events_between,
};
use nodenomad_model::wire::{Attribution, MigrationRecord, NodeRecord};
use nodenomad_net::exec::{Exec, Queue};
use nodenomad_replication::shards::Shards;
use nodenomad_wal::Wal;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::files::{CLIENTS_RESOLUTION, HistoryWriter, Update};
use super::sampler::{NodeReading, ShardSampler};
use crate::counters::client_activity::ClientActivity;
use crate::counters::request_metrics::RequestMetrics;
use crate::liveness::stall;
use crate::meta::addresses::AddressBook;
use crate::meta::metadata::MetadataStore;
use crate::meta::reports::{NodeReports, SILENT_AFTER};
use crate::metadata_view::ClusterView;
use crate::space::disk_space::DiskSpace;

/// Maximum number of updates waiting to be written. Further updates are dropped.
pub const QUEUE_MAX: usize = 256;
/// The interval between checks for leader changes and problems. It divides all steps.
const TICK_MS: u64 = 2_000;
/// The interval at which the load of busy shards is stored.
const SHARD_INTERVAL_MS: u64 = 60_000;
/// The interval at which expired files are removed.
const EXPIRY_INTERVAL_MS: u64 = 3_600_000;

/// The components that the recorder observes.
pub struct Recorder {
    pub disk: Arc<dyn Disk>,
    pub exec: Exec,
    pub clock: Clock,
    pub wal: Wal,
    pub shards: Shards,
    pub view: ClusterView,
    pub metadata: MetadataStore,
    pub reports: NodeReports,
    pub addresses: Arc<AddressBook>,
    pub disk_space: Arc<DiskSpace>,
    pub requests: Arc<RequestMetrics>,
    pub clients: Arc<ClientActivity>,
}

impl Recorder {
    /// Records until the future is dropped.
    pub async fn run(self) {
        let (mut writer, mut is_failing) = (HistoryWriter::new(self.disk.clone()), false);
        let (queue, _ended) = self.exec.consumer("history", QUEUE_MAX, move |updates| {
            let error = updates.drain(..).fold(None, |error, update| writer.apply(update).err().or(error));
            if let Some(error) = error.as_ref().filter(|_| !is_failing) {
                tracing::warn!(%error, "cannot write the history files; charts and timelines will have a gap");
            }
            is_failing = error.is_some();
        });
        queue.offer(Update::Started(self.clock.peek().ms(), self.reports.node()));
        tokio::join!(biased; self.follow_metadata(&queue), self.sample(&queue));
    }

    async fn follow_metadata(&self, queue: &Queue<Update>) {
        let mut views = self.view.watch();
        let mut before = views.borrow_and_update().clone();
        while views.changed().await.is_ok() {
            let after = views.borrow_and_update().clone();
            offer(queue, Update::Events, events_between(&before.map, &after.map, &self.metadata));
            if self.meta_leader_term(None).is_some() {
                offer(queue, Update::Events, untimed_events_between(&before.map, &after.map));
            }
            before = after;
        }
    }

    async fn sample(&self, queue: &Queue<Update>) {
        let read_node = |at_ms| NodeReading::new(at_ms, &self.requests, &self.reports.own_status());
        let (mut shards, mut alerts) = (ShardSampler::default(), AlertTracker::default());
        let (mut last_ms, mut last_tick) = (self.clock.peek().ms(), Instant::now());
        let (mut reading, mut led_term) = (read_node(last_ms), None);
        loop {
            sleep(Duration::from_millis(TICK_MS - self.clock.peek().ms() % TICK_MS)).await;
            let (now_ms, replicas) = (self.clock.peek().ms(), self.shards.all());
            let lasted = std::mem::replace(&mut last_tick, Instant::now()).elapsed();
            let has_ended = |interval_ms: u64| last_ms / interval_ms != now_ms / interval_ms;
            offer(
                queue,
                Update::Events,
                shards.sample(&replicas, last_ms, now_ms, lasted.as_millis() as u64),
            );
            led_term = self.meta_leader_term(led_term);
            offer(queue, Update::Alerts, alerts.observe(now_ms, self.problems(led_term)));
            if has_ended(NODE_RESOLUTIONS[0].step_ms) {
                let earlier = std::mem::replace(&mut reading, read_node(now_ms));
                queue.offer(Update::Load(vec![(None, earlier.at_ms, reading.since(&earlier))]));
            }
            if has_ended(SHARD_INTERVAL_MS) {
                offer(queue, Update::Load, shards.take(&replicas, now_ms));
            }
            if has_ended(CLIENTS_RESOLUTION.step_ms) {
                let heaviest = self.clients.take_heaviest_of_minute();
                offer(queue, |clients| Update::Clients(last_ms, clients), heaviest);
            }
            if has_ended(EXPIRY_INTERVAL_MS) {
                queue.offer(Update::Expire { wall_ms: self.clock.wall_ms() });
            }
            last_ms = now_ms;
        }
    }

    /// The term in which this node leads the meta shard. A leader without a quorum is silent half of the time
    /// ([`crate::liveness::quorum`]). It still counts as the leader, or its alerts about the outage would keep ending.
    fn meta_leader_term(&self, last: Option<u64>) -> Option<u64> {
        let group = &self.metadata.replica().ok()?.group;
        let leadership = group.leadership();
        let lacks_quorum =
            group.is_silent() && last == Some(leadership.term) && stall::stalled(&self.wal).is_none();
        (leadership.here || lacks_quorum).then_some(leadership.term)
    }

    /// The problems that this node can observe now, most important first.
    fn problems(&self, led_term: Option<u64>) -> Vec<Problem> {
        let own = self.reports.node();
        let of_node = |node: NodeId, is_failure, what: &str| Problem {
            text: format!("{node} {what}"),
            is_failure,
            shard: None,
            node: Some(node),
        };
        let own_checks = [
            (!self.addresses.is_leader_found(), true, "cannot reach a leader of the cluster metadata"),
            (stall::stalled(&self.wal).is_some(), true, "has a disk that hangs"),
            (self.disk_space.check().is_err(), true, "has a full disk"),
            (self.clock.ahead_ms() > AHEAD_MAX_MS, false, "has a clock that is too far ahead"),
        ];
        let failed = own_checks.into_iter().filter(|(has_failed, ..)| *has_failed);
        let mut problems: Vec<Problem> =
            failed.map(|(_, is_failure, what)| of_node(own, is_failure, what)).collect();
        let Some(term) = led_term else { return problems };
        let map = &self.view.current().map;
        let mut silent = self.reports.silence(term, map.members().map(|node| node.id));
        silent.retain(|node, silence| *node != own && *silence > SILENT_AFTER);
        problems.extend(silent.keys().map(|node| of_node(*node, false, "is not responding")));
        if !silent.is_empty() {
            let without_quorum = map.shards().filter(|shard| {
                2 * shard.voters().filter(|voter| silent.contains_key(&voter.node)).count()
                    >= shard.voters().count()
            });
            problems.extend(without_quorum.map(|shard| Problem {
                text: format!("{} has no quorum", shard.id),
                is_failure: true,
                shard: Some(shard.id),
                node: None,
            }));
        }
        problems
    }
}

fn offer<T>(queue: &Queue<Update>, update: impl FnOnce(Vec<T>) -> Update, items: Vec<T>) {
    if !items.is_empty() {
        queue.offer(update(items));
    }
}

impl MetadataRecords for MetadataStore {
    fn ended_migration(&self, id: MigrationId) -> Option<MigrationRecord> {
        MigrationRecord::decode(self.read(&SystemKey::Migration(id)).ok()??.0).ok()
    }

    fn node_action(&self, node: &Node) -> Option<Attribution> {
        let record = NodeRecord::decode(self.read(&SystemKey::Node(node.id)).ok()??.0).ok()?;
        // The store can be ahead of the map.
        record.last_action.filter(|_| record.state == node.state.name()).map(|action| *action)
    }
}

//! Serves the request that `nomad top` sends once per second: everything that the meta leader knows from the
//! status reports, in one response.
//!
//! A response contains only what has changed since the client's last request, plus the state of each replica.
//! The handler first confirms that this node is still the leader, unless the client accepts a response without a
//! quorum. The data can be as old as a status report, and the response includes its age.
//!
//! Also serves requests for this node's own history and hot keys, which need no leader.

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::reports::capacity;
use nodenomad_model::wire::{SettingHistory, Span};
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::{
    BackupReply, FailureCode, Get, HistoryReply, HistoryRequest, HotKey, KeySpace, MigrationStatus,
    MonitorReply, MonitorRequest, ReplicaStatus, ShardWork, history_request::Query, reply, request,
};

use crate::features::history_recorder::HistoryError;
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, failure, invalid};

impl NodeRequestHandler {
    pub(crate) async fn monitor(&self, request: &MonitorRequest, needs_quorum: bool) -> HandlerResult {
        let term = Box::pin(self.await_reports(needs_quorum)).await?;
        // The map must include a change that this node has just acknowledged. If the view is stuck, an older map is
        // more useful than an error.
        let _ = Box::pin(self.controller.sync_view()).await;
        let (mut nodes, loads) =
            (self.current_reports(term), self.reports.traffic(term, |traffic| traffic.loads()));
        let to_failure = |error| self.admin_failure(error);
        let migrations = self.controller.migration_list().map_err(to_failure)?.migrations;
        let is_verifying =
            |one: &&MigrationStatus| one.ended_at_ms == 0 && Stage::from_name(&one.stage) == Stage::Verify;
        let verifying: Vec<u64> = migrations.iter().filter(is_verifying).map(|one| one.shard).collect();
        for replica in nodes.iter_mut().flat_map(|node| &mut node.replicas) {
            strip_details(replica);
            // The digests show the progress of a verification.
            if !verifying.contains(&replica.shard) {
                replica.digest.clear();
            }
        }
        nodes.iter_mut().for_each(|node| node.latency_counts.clear());
        nodes.iter_mut().for_each(|node| node.write_latency_counts.clear());
        nodes.iter_mut().for_each(|node| node.region = None);
        nodes.iter_mut().flat_map(|node| &mut node.measured_shards).for_each(|shard| shard.quantiles.clear());
        // Sample and event numbers from another term are not comparable.
        let (moment, event) = if request.term == term { (request.moment, request.event) } else { (0, 0) };
        let (moments, events) = self.reports.history(term, |history| history.since(moment, event));
        let cluster = self.view.current();
        let is_known = request.map_version == cluster.map.version().0;
        Ok(reply::Body::Monitor(MonitorReply {
            node: self.reports.node().0,
            term,
            now_ms: self.clock.peek().ms(),
            map: (!is_known).then(|| self.known_map()),
            nodes,
            node_loads: self.reports.history(term, |history| history.node_loads()),
            shard_loads: loads,
            migrations,
            plans: self.controller.plan_list().map_err(to_failure)?.plans,
            moments,
            events,
            replicas: cluster.settings.replicas,
            backups: Some(BackupReply {
                last: cluster.backups.last.clone(),
                schedule: cluster.backups.schedule.clone(),
                log: cluster.backups.log.clone(),
                runs: self.controller.backup_runs().map_err(to_failure)?,
                ..BackupReply::default()
            }),
        }))
    }

    pub(crate) async fn read_history(&self, caller: &Peer, mut request: HistoryRequest) -> HandlerResult {
        if let Some(Query::HotKeys(shard)) = request.query {
            let hot_keys = self.readable_hot_keys(caller, &self.shard(shard)?.requested_keys());
            return Ok(reply::Body::History(HistoryReply { hot_keys, ..HistoryReply::default() }));
        }
        let mut settings = SettingHistory::default();
        if let Some(Query::Events(query)) = &mut request.query {
            query.includes_audit &=
                self.check_request(caller, &request::Body::Audit(Default::default())).is_ok();
            // The node's own replica needs no quorum. If it cannot be read, the other members supply the changes.
            if let Ok(Some((value, stamp))) = self.metadata.read(&SystemKey::ConfigHistory) {
                settings = SettingHistory::from_stored(&value, stamp);
            }
        }
        let history = self.history.read(request, settings, self.clock.peek().ms()).await;
        history.map(reply::Body::History).map_err(|error| match error {
            HistoryError::Query(_) | HistoryError::Empty => invalid(error),
            HistoryError::Disk(_) => failure(FailureCode::FailureInternal, error),
        })
    }

    /// Replaces the sampled keys that the caller cannot read. Omitting them would add their load to a readable key.
    pub(crate) fn key_space(&self, caller: &Peer, mut busiest: Vec<ShardWork>) -> KeySpace {
        let cluster = self.view.current();
        let ranges = match caller {
            Peer::Client(_) if self.lacks_permissions(&cluster) => Vec::new(),
            Peer::Client(name) if cluster.access.is_enforced() => {
                cluster.access.user(name).map_or_else(Vec::new, |user| user.rights.readable().to_vec())
            }
            Peer::Client(_) | Peer::Node(_) | Peer::Stranger => vec![KeyRange::user()],
        };
        let to_span = |range: KeyRange| Span {
            start: range.start.to_bytes(),
            end: range.end.unwrap_or(Key::FIRST_HIDDEN).to_bytes(),
        };
        let readable: Vec<Span> = ranges.into_iter().map(to_span).collect();
        for point in busiest.iter_mut().flat_map(|shard| &mut shard.split_points) {
            // A leader of release 0.5.0 reports the sampled key in `key`.
            let key = std::mem::take(&mut point.sampled_key).max(point.key.clone());
            point.key = match readable.iter().rfind(|span| span.start <= key) {
                Some(span) => key.min(span.end.clone()),
                None => Key::FIRST_USER.to_bytes(),
            };
        }
        KeySpace { readable, busiest }
    }

    /// The `monitor` permission is enough to learn that a shard is hot, but not the names of its keys.
    pub(crate) fn readable_hot_keys(&self, caller: &Peer, sample: &[Key]) -> Vec<HotKey> {
        let is_readable = |key: &Key| {
            let get = Get { key: key.to_bytes(), ..Get::default() };
            self.check_request(caller, &request::Body::Get(get)).is_ok()
        };
        let readable = capacity::hot_keys(sample).into_iter().filter(|(key, _)| is_readable(key));
        readable.map(|(key, permille)| HotKey { key: key.to_bytes(), permille }).collect()
    }
}

/// Clears the fields that the shard map already has, and those that only replica placement needs.
fn strip_details(replica: &mut ReplicaStatus) {
    let ReplicaStatus { membership, start, end, latency_counts, birth_replicas, .. } = replica;
    *membership = None;
    [start, end].into_iter().for_each(Bytes::clear);
    [latency_counts, birth_replicas].into_iter().for_each(Vec::clear);
}

//! What `nomad top` asks once a second: everything that the leader of the meta shard has heard, in one
//! answer.
//!
//! Promises: an answer is no larger than what has changed asks for, and the state of each replica. Does not
//! confirm that this node still leads: a picture may be as old as a report, and says so.

use bytes::Bytes;

use nodenomad_net::wire::{BackupReply, MonitorReply, MonitorRequest, ReplicaStatus, reply};

use super::Requests;
use super::failures::Answered;

impl Requests {
    pub(super) async fn monitor(&self, asked: &MonitorRequest) -> Answered {
        let Some(term) = self.records.leading() else { return Err(self.not_meta_leader()) };
        self.heard_all(term).await;
        let (mut nodes, loads) =
            (self.reports.all(term), self.reports.traffic(term, |traffic| traffic.loads()));
        nodes.iter_mut().flat_map(|node| &mut node.replicas).for_each(leave_out);
        nodes.iter_mut().for_each(|node| node.latency_counts.clear());
        nodes.iter_mut().for_each(|node| node.write_latency_counts.clear());
        // Numbers of another term count other things.
        let (moment, event) = if asked.term == term { (asked.moment, asked.event) } else { (0, 0) };
        let (moments, events) = self.reports.trend(term, |trend| trend.since(moment, event));
        let cluster = self.view.now();
        let is_known = asked.map_version == cluster.map.version().0;
        let records = |error| self.refused(error);
        Ok(reply::Body::Monitor(MonitorReply {
            node: self.reports.node().0,
            term,
            now_ms: self.clock.glance().ms(),
            map: (!is_known).then(|| self.known_map(asked.databases)),
            nodes,
            node_loads: self.reports.trend(term, |trend| trend.node_loads()),
            shard_loads: loads,
            migrations: self.controller.migration_list().map_err(records)?.migrations,
            plans: self.controller.plan_list().map_err(records)?.plans,
            moments,
            events,
            replicas: cluster.settings.replicas,
            backups: Some(BackupReply {
                last: cluster.backups.last.clone(),
                schedule: cluster.backups.schedule.clone(),
                log: cluster.backups.log.clone(),
            }),
        }))
    }
}

/// What the map says, and what is for those who place replicas.
fn leave_out(replica: &mut ReplicaStatus) {
    let ReplicaStatus { membership, start, end, digest, latency_counts, birth_replicas, .. } = replica;
    *membership = None;
    [start, end, digest].into_iter().for_each(Bytes::clear);
    [latency_counts, birth_replicas].into_iter().for_each(Vec::clear);
}

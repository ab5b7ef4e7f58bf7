//! Collects the state of the whole cluster for one request, with or without a quorum.
//!
//! The meta leader normally supplies everything in one response. If it is late, the gateway also asks each node for
//! its own status. If those statuses show no meta leader with a majority, they are the result, together with this
//! node's shard map. A leader that is merely slow is awaited, so that load is not reported as an outage.
//!
//! The observer keeps the last shard map and the load samples, so the leader sends only what is new. Kept data is
//! returned only after a node has authorized the caller's own request.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use nodenomad_api::{Call, OrProblem, Problem};
use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::config::Settings;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::{MapReply, MonitorReply, MonitorRequest};
use nodenomad_view::history::MetricsHistory;
use nodenomad_view::metadata::to_wire;
use nodenomad_view::probe::{self, Probe};
use nodenomad_view::view_model::ViewModel;

/// How long the meta leader has before the nodes are asked too.
const LEADER_TIMEOUT: Duration = Duration::from_millis(400);
/// How long each node then has to respond.
const NODE_TIMEOUT: Duration = Duration::from_millis(700);

/// What this gateway remembers between requests.
#[derive(Default)]
pub struct Observer {
    map: Mutex<Option<Arc<MapReply>>>,
    /// The replication factor that the meta leader last reported.
    replicas: Mutex<Option<u64>>,
    pub history: Mutex<MetricsHistory>,
}

/// The state of the cluster at one time.
pub struct Observation {
    pub model: ViewModel,
    /// Why the meta shard has no leader with a majority, if it has none.
    pub outage: Option<String>,
}

impl Observation {
    pub fn has_quorum(&self) -> bool {
        self.outage.is_none()
    }
}

impl Observer {
    pub async fn observe(&self, call: &Call) -> Result<Observation, Problem> {
        let observed = self.race(call.client(), call.host().now_ms(), call.host().node()).await;
        observed.or_problem("cannot get the status of the cluster")
    }

    async fn race(&self, client: &Client, now_ms: u64, node: NodeId) -> Result<Observation, Error> {
        let mut leader = pin!(self.ask_leader(client));
        let mut nodes = pin!(async {
            tokio::time::sleep(LEADER_TIMEOUT).await;
            // The cached map is good enough if no newer one arrives in time.
            let refresh = timeout(NODE_TIMEOUT, client.refresh());
            tokio::join!(probe::members_within(client, NODE_TIMEOUT), refresh).0
        });
        let (from_leader, probe) = tokio::select! {
            biased;
            observed = &mut leader => (Some(observed), None),
            probe = &mut nodes => match has_meta_leader(client, &probe) {
                true => (Some(leader.await), Some(probe)),
                false => (None, Some(probe)),
            },
        };
        match from_leader {
            None | Some(Err(Error::Unreachable(_) | Error::TimedOut(_))) => {}
            // A leader that has lost its majority keeps responding for a while, with outdated reports.
            Some(Ok(seen))
                if seen.model.shard(ShardId::META.0).is_some_and(|it| it.view.leader.is_none()) => {}
            Some(observed) => return observed,
        }
        let probe = match probe {
            Some(probe) => probe,
            None => nodes.await,
        };
        self.combine_statuses(client, probe, now_ms, node)
    }

    async fn ask_leader(&self, client: &Client) -> Result<Observation, Error> {
        let known = self.map.lock().clone();
        let (term, moment, event) = self.history.lock().position();
        let map_version = known.as_ref().map_or(0, |map| map.version);
        let request = MonitorRequest { map_version, term, moment, event, ..MonitorRequest::default() };
        let (mut response, workers) = client.monitor_with_workers(request).await?;
        let map = response.map.take().map(Arc::new).or(known).unwrap_or_default();
        *self.map.lock() = Some(map.clone());
        *self.replicas.lock() = Some(response.replicas);
        {
            // Concurrent requests can finish out of order.
            let mut history = self.history.lock();
            if response.term >= history.position().0 {
                history.record(&response);
            }
        }
        Ok(Observation { model: ViewModel::new(&map, &response).with_workers(&workers), outage: None })
    }

    fn combine_statuses(
        &self,
        client: &Client,
        probe: Probe,
        now_ms: u64,
        node: NodeId,
    ) -> Result<Observation, Error> {
        if probe.statuses.is_empty() {
            // No node has authorized the caller.
            let silence =
                Cause::NoAnswer { who: node.to_string(), waited_ms: NODE_TIMEOUT.as_millis() as u64 };
            return Err(probe.refusal.unwrap_or(Error::TimedOut(silence)));
        }
        let mut map = to_wire(client, &client.map());
        // Without the meta leader, only a replica's own claim shows that it leads.
        map.leaders.clear();
        let response = MonitorReply {
            node: node.0,
            now_ms,
            replicas: self.replicas.lock().unwrap_or_else(|| replication_factor(client)),
            nodes: probe.statuses.into_values().collect(),
            ..MonitorReply::default()
        };
        let outage = describe_outage(client, &probe.missing);
        Ok(Observation { model: ViewModel::new(&map, &response), outage: Some(outage) })
    }
}

/// Whether a node claims to lead the meta shard, and a majority of its voters has responded.
fn has_meta_leader(client: &Client, probe: &Probe) -> bool {
    let mut replicas = probe.statuses.values().flat_map(|status| &status.replicas);
    replicas.any(|replica| replica.shard == ShardId::META.0 && replica.is_leader())
        && has_meta_majority(client, &probe.missing)
}

fn has_meta_majority(client: &Client, missing: &BTreeSet<NodeId>) -> bool {
    client.map().shard(ShardId::META).is_some_and(|meta| {
        let voters = || meta.replicas.iter().filter(|replica| replica.voter);
        2 * voters().filter(|voter| !missing.contains(&voter.node)).count() > voters().count()
    })
}

fn describe_outage(client: &Client, missing: &BTreeSet<NodeId>) -> String {
    let lost = probe::lost_quorum(client, missing).filter(|_| !has_meta_majority(client, missing));
    lost.unwrap_or_else(|| "the meta shard has no leader that responds".to_owned())
}

/// Infers the replication factor from the shard map, because the settings cannot be read without a quorum.
fn replication_factor(client: &Client) -> u64 {
    let map = client.map();
    let user_shards = map.shards().filter(|route| route.shard != ShardId::META);
    let user_shards = user_shards.filter(|route| map.classes().of(&route.range.start).copies.is_none());
    let voters =
        user_shards.map(|route| route.replicas.iter().filter(|replica| replica.voter).count() as u64);
    voters.max().unwrap_or(Settings::default().replicas)
}

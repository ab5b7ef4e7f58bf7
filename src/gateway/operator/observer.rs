//! Collects the state of the whole cluster for one request, with or without a quorum
//! ([`nodenomad_view::observation`]).
//!
//! The observer keeps the last shard map and the load samples, so the leader sends only what is new. Kept data is
//! returned only after a node has authorized the caller's own request.

use std::sync::Arc;

use parking_lot::Mutex;

use nodenomad_api::{Call, OrProblem, Problem};
use nodenomad_client::{Client, Error};
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{MapReply, MonitorRequest};
use nodenomad_view::history::MetricsHistory;
use nodenomad_view::observation::{self, LeaderWait, Observed};
use nodenomad_view::view_model::ViewModel;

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
}

impl Observation {
    pub fn has_quorum(&self) -> bool {
        self.model.health.quorum
    }
}

impl Observer {
    pub async fn observe(&self, call: &Call) -> Result<Observation, Problem> {
        let observed = self.race(call.client(), call.host().now_ms(), call.host().node()).await;
        observed.or_problem("cannot get the status of the cluster")
    }

    async fn race(&self, client: &Client, now_ms: u64, node: NodeId) -> Result<Observation, Error> {
        let model = match observation::observe(client, LeaderWait::Brief, Box::pin(self.poll(client))).await?
        {
            Observed::Leader(model) => model,
            Observed::Members(probe) => {
                let replicas = *self.replicas.lock();
                ViewModel {
                    now_ms,
                    reported_by: node.0,
                    ..observation::from_members(client, probe, replicas)?
                }
            }
        };
        Ok(Observation { model })
    }

    async fn poll(&self, client: &Client) -> Result<ViewModel, Error> {
        let known = self.map.lock().clone();
        let (term, moment, event) = self.history.lock().position();
        let map_version = known.as_ref().map_or(0, |map| map.version);
        let request = MonitorRequest { map_version, term, moment, event, ..MonitorRequest::default() };
        let (mut response, details) = client.monitor_with_details(request).await?;
        let map = response.map.take().map(Arc::new).or(known).unwrap_or_default();
        *self.map.lock() = Some(map.clone());
        *self.replicas.lock() = Some(response.replicas);
        let model = ViewModel::with_details(&map, &response, &details);
        // Concurrent requests can finish out of order.
        let mut history = self.history.lock();
        if response.term >= history.position().0 {
            history.record(&response);
        }
        Ok(model.with_latency(&history))
    }
}

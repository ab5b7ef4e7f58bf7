//! An in-process client with the node's privileges, which reaches its own node without the network.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_client::local_node::{LocalNode, RequestHandler};
use nodenomad_client::{Client, Options};
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::Classes;
use nodenomad_net::compile_once;
use nodenomad_net::rng::Rng;
use nodenomad_net::transport::Address;
use nodenomad_net::wire::{Failure, Reply, Request, RequestContext, request};
use nodenomad_node::run::server::NodeHandle;
use nodenomad_node::serve::NodeRequestHandler;

/// The delay between connection attempts.
const CONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);

struct LocalMember(NodeId, Arc<NodeRequestHandler>);

impl RequestHandler for LocalMember {
    fn answer(&self, request: Request, context: RequestContext) -> BoxFuture<'static, Reply> {
        Arc::clone(&self.1).serve_in_process(self.0, request, context)
    }

    fn time_lead_ms(&self) -> u64 {
        self.1.clock.lead_ms()
    }

    fn step_after(&self, from_ms: u64) -> PendingStep {
        self.1.clock.step_after(from_ms)
    }

    fn classes(&self) -> Option<Classes> {
        Some(self.1.view.classes())
    }

    fn has_read_ceiling(&self, keys: &KeyRange) -> bool {
        let shard = self.1.view.current().map.shard_of(&keys.start).map(|shard| shard.id);
        shard
            .and_then(|shard| self.1.shards.get(shard))
            .is_some_and(|replica| replica.has_ceiling_ahead(keys))
    }

    fn check_progress(&self, request: &request::Body) -> Result<(), Failure> {
        self.1.check_progress(request, true)
    }

    fn cut_off(&self) -> BoxFuture<'_, Failure> {
        Box::pin(self.1.until_cut_off())
    }

    fn relay_to(&self, target: NodeId) -> Option<NodeId> {
        self.1.relays.path(target).relay
    }
}

/// Returns once the cluster is reachable. `service` names the waiting service in the log.
#[compile_once]
pub async fn connect(node: &NodeHandle, service: &str, rng: &Rng) -> Client {
    let local =
        LocalNode { node: node.node, member: Arc::new(LocalMember(node.node, Arc::clone(&node.requests))) };
    loop {
        let own = vec![Address(node.quic.clone())];
        let options = Options::new(node.transport.clone(), own, node.exec, rng.fork());
        match Client::connect_within(local.clone(), options).await {
            Ok(client) => return client,
            Err(error) => tracing::warn!(%error, service, "waiting for the cluster"),
        }
        tokio::time::sleep(CONNECT_RETRY_DELAY).await;
    }
}

//! A client with the node's privileges, which reaches its own node without the network.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use nodenomad_client::here::{Here, Member};
use nodenomad_client::{Client, Options};
use nodenomad_model::id::NodeId;
use nodenomad_net::chance::Chance;
use nodenomad_net::transport::Address;
use nodenomad_net::wire::{Reply, Request};
use nodenomad_node::serve::Requests;
use nodenomad_node::server::NodeHandle;

/// How often the cluster is tried again.
const CONNECT_EVERY: Duration = Duration::from_secs(1);

struct Within(NodeId, Arc<Requests>);

impl Member for Within {
    fn answer(&self, request: Request) -> BoxFuture<'static, Reply> {
        Box::pin(Arc::clone(&self.1).answer_within(self.0, request))
    }
}

/// Returns once the cluster answers. `service` names the waiting service in the log.
pub async fn connect(parts: &NodeHandle, service: &str, chance: &Chance) -> Client {
    let here = Here { node: parts.node, member: Arc::new(Within(parts.node, Arc::clone(&parts.requests))) };
    loop {
        let own = vec![Address(parts.quic.clone())];
        let options = Options::new(parts.transport.clone(), own, parts.exec, chance.fork());
        match Client::connect_within(here.clone(), options).await {
            Ok(client) => return client,
            Err(error) => tracing::warn!(%error, service, "waiting for the cluster"),
        }
        tokio::time::sleep(CONNECT_EVERY).await;
    }
}

//! What the services of one node share.

use std::sync::Arc;

use nodenomad_client::Client;
use nodenomad_client::error::{describe_step, without_outcome};
use nodenomad_gateway::local_client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::rng::Rng;
use nodenomad_node::counters::class_activity::ClassActivity;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::server::NodeHandle;
use nodenomad_node::run::worker::WorkerError;
use tokio::sync::OnceCell;

/// A node and its in-process client. Clones share the client.
#[derive(Clone)]
pub struct Context {
    pub node: NodeHandle,
    /// When an operator last declared that this node's disk was restored, or zero.
    pub restored_at: Timestamp,
    rng: Rng,
    client: Arc<OnceCell<Client>>,
}

impl Context {
    pub fn new(node: NodeHandle, rng: Rng) -> Context {
        let restored_ms = node.requests.handshake.incarnations().restored_ms();
        // The operator's clock may be ahead.
        let restored_at = Timestamp::from_ms(restored_ms.min(node.clock.peek().ms()));
        Context { node, restored_at, rng, client: Arc::default() }
    }

    /// Whether the disks were restored and the cluster has not recorded that yet. Jobs and the backup log then wait.
    pub fn has_unrecorded_cut(&self, cluster: &ClusterMetadata) -> bool {
        cluster.recovered_at < self.restored_at
    }

    pub fn rng(&self) -> &Rng {
        &self.rng
    }

    pub fn activity(&self) -> &ClassActivity {
        &self.node.requests.counts.classes
    }

    /// Connects on first use, because most nodes never need a client.
    pub async fn client(&self) -> &Client {
        self.client.get_or_init(|| local_client::connect(&self.node, "services", &self.rng)).await
    }
}

/// Describes a failed request. The summary omits the error's causes, which can name keys.
pub fn request_failed(error: nodenomad_client::Error) -> WorkerError {
    WorkerError::new(without_outcome(&error.to_string()), describe_step(&error))
}

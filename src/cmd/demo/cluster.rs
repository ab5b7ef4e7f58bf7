//! The local cluster of the tour: three nodes and later a fourth, a client, and a temporary directory.
//!
//! Dropping the cluster always terminates the processes and removes the directory. Nodes are not restarted
//! automatically.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::context_file::Context;
use crate::cluster::local_node::LocalNode;
use crate::cluster::{poll, session};
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use crate::output::ui::Ui;
use crate::up::janitor::DisposableDir;
use crate::up::members;
use nodenomad_admin::config;
use nodenomad_client::Client;
use nodenomad_view::cluster::ShardView;

pub use crate::cluster::session::shards;

/// The initial number of nodes, which is also the number of replicas of each shard.
pub const NODES: u64 = 3;
/// Maximum time for every shard to reach three replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout of each operation in the tour. It is longer than any failover.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between checks of the cluster's state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The demo's node processes and their directory.
pub struct DemoCluster {
    // Dropped first, because the directory can be removed only after the nodes have stopped writing to it.
    nodes: Vec<LocalNode>,
    dir: DisposableDir,
}

impl DemoCluster {
    /// Creates the temporary directory. No node is started yet.
    pub async fn create() -> Result<DemoCluster, Failure> {
        let dir = DisposableDir::create().await?;
        let nodes = (1..=NODES).map(|number| LocalNode::new(dir.path(), number)).collect();
        Ok(DemoCluster { nodes, dir })
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Bootstraps the first node and joins the others to it.
    pub async fn start(&mut self, ui: &Ui, split_at: &[&str]) -> Result<Client, Failure> {
        self.nodes[0].spawn(&["--bootstrap", "--split-at", &split_at.join(",")], None)?;
        let first = self.nodes[0].ready().await?;
        ui.note(&format!("  n1 created cluster {} at {}", first.cluster_id, first.quic));
        let (founder, others) = self.nodes.split_at_mut(1);
        for node in others.iter_mut() {
            let (address, token) = members::join_credentials(self.dir.path(), founder).await?;
            node.spawn(&["--join", &address], Some(&token))?;
        }
        for node in others {
            let file = node.ready().await?;
            ui.note(&format!("  n{} joined at {}", file.node_id, file.quic));
        }
        self.connect().await
    }

    /// Joins one more node and returns its ID.
    pub async fn add_node(&mut self) -> Result<u64, Failure> {
        Ok(members::add(self.dir.path(), &mut self.nodes, LocalNode::new).await?.node_id)
    }

    /// Discards the nodes that were removed from the cluster.
    pub async fn retire_removed(&mut self) -> Result<(), Failure> {
        members::retire_removed(self.dir.path(), &mut self.nodes).await.map(drop)
    }

    /// Writes the administrator's context into the temporary directory, and returns its path.
    pub fn write_context(&self) -> Result<PathBuf, Failure> {
        let path = self.path().join("demo.toml");
        let context =
            Context { name: "demo".to_owned(), ..members::admin_context(self.path(), &self.nodes)? };
        context.write(&path)?;
        Ok(path)
    }

    /// Waits until every shard has a leader and a healthy voter on each node. Returns the shards.
    pub async fn wait_until_replicated(&self, client: &Client) -> Result<Vec<ShardView>, Failure> {
        let is_healthy = |shard: &ShardView| shard.leader.is_some() && shard.healthy_voters() == NODES;
        // Some requests fail right after a restart, so a failure does not end the wait.
        let replicated = || async {
            shards(client).await.ok().filter(|all| !all.is_empty() && all.iter().all(is_healthy))
        };
        poll::until(REPLICATION_TIMEOUT, POLL_INTERVAL, replicated).await.ok_or_else(|| {
            Failure::new(Exit::Unreachable, "the shards were not replicated to all nodes")
                .because(format!("not every shard had a leader and {NODES} replicas in time"))
                .hint("run the demo again when the machine is less busy")
        })
    }

    /// Connects a new, independent client.
    pub async fn connect(&self) -> Result<Client, Failure> {
        session::connect_to(&members::admin_context(self.path(), &self.nodes)?, OPERATION_TIMEOUT).await
    }

    /// Returns the node with this ID. IDs are assigned in join order, which may differ from start order.
    pub fn node(&mut self, id: u64) -> Result<&mut LocalNode, Failure> {
        let id_of = |node: &LocalNode| {
            crate::cluster::node_file::NodeFile::read(node.data_dir()).map(|file| file.node_id)
        };
        self.nodes.iter_mut().find(|node| id_of(node) == Some(id)).ok_or_else(|| {
            Failure::new(Exit::Bug, format!("cannot control node n{id}")).because("the demo did not start it")
        })
    }

    /// Kills all nodes, and returns once the directory is deleted.
    pub async fn remove(mut self) -> Result<(), Failure> {
        futures_util::future::join_all(self.nodes.iter_mut().map(LocalNode::kill)).await;
        self.dir.remove().await
    }

    /// Returns the last lines of every node's log, for a failure report.
    pub fn logs(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for node in &self.nodes {
            lines.extend(node.last_lines().into_iter().map(|line| format!("{}: {line}", node.name())));
        }
        lines
    }
}

/// Sets a cluster setting.
pub async fn set_config(client: &Client, name: &str, value: &str) -> Result<(), Failure> {
    config::change(client, config::Change::named(name, Some(value.to_owned()))?).await?;
    Ok(())
}

//! The local cluster of the tour: three nodes and later a fourth, a client, and a temporary directory.
//!
//! Dropping the cluster always terminates the processes and removes the directory. Nodes are not restarted
//! automatically.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::context_file::Context;
use crate::cluster::local_node::LocalNode;
use crate::cluster::{poll, session};
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use nodenomad_admin::{config, tokens};
use nodenomad_client::Client;
use nodenomad_view::cluster::ShardView;

pub use crate::cluster::session::shards;

/// The initial number of nodes, which is also the number of replicas of each shard.
pub const NODES: u64 = 3;
/// The split keys that divide the user keys into three shards.
pub const SPLIT_AT: &str = "/demo/033334,/demo/066667";
/// Maximum time for every shard to reach three replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout of each operation in the tour. It is longer than any failover.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between checks of the cluster's state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Lifetime of the join token, in milliseconds.
const TOKEN_TTL_MS: u64 = 5 * 60_000;

/// The demo's node processes and their directory.
pub struct DemoCluster {
    // Dropped first, because the directory can be removed only after the nodes have stopped writing to it.
    nodes: Vec<LocalNode>,
    context: Context,
    dir: TempDir,
}

/// A temporary directory that is removed on drop.
struct TempDir(PathBuf);

impl DemoCluster {
    /// Creates the temporary directory. No node is started yet.
    pub fn new() -> Result<DemoCluster, Failure> {
        let path = std::env::temp_dir().join(format!("nodenomad-demo-{}", std::process::id()));
        let created = std::fs::DirBuilder::new().mode(0o700).create(&path);
        created.or_fail(|| format!("cannot create {}", path.display()))?;
        let nodes = (1..=NODES).map(|number| LocalNode::new(&path, number)).collect();
        Ok(DemoCluster { nodes, context: Context::default(), dir: TempDir(path) })
    }

    pub fn path(&self) -> &Path {
        &self.dir.0
    }

    /// Bootstraps the first node and joins the others to it. Calls `report` with a message after each node
    /// starts.
    pub async fn start(&mut self, report: impl Fn(&str)) -> Result<Client, Failure> {
        self.nodes[0].spawn(&["--bootstrap", "--split-at", SPLIT_AT], None)?;
        let first = self.nodes[0].ready().await?;
        report(&format!("n1 created cluster {} at {}", first.cluster_id, first.quic));
        self.context = Context::read(&self.nodes[0].data_dir().join("admin.toml"))?;
        let client = session::connect_to(&self.context, OPERATION_TIMEOUT).await?;
        let token = create_token(&client, (NODES - 1) as u32).await?;
        let mut endpoints = vec![first.quic.clone()];
        for node in &mut self.nodes[1..] {
            node.spawn(&["--join", &first.quic], Some(&token))?;
        }
        for node in &mut self.nodes[1..] {
            let file = node.ready().await?;
            report(&format!("{} joined at {}", node.name(), file.quic));
            endpoints.push(file.quic);
        }
        self.context.endpoints = endpoints;
        session::connect_to(&self.context, OPERATION_TIMEOUT).await
    }

    /// Joins one more node and returns its ID.
    pub async fn add_node(&mut self, client: &Client) -> Result<u64, Failure> {
        let token = create_token(client, 1).await?;
        let mut node = LocalNode::new(self.path(), self.nodes.len() as u64 + 1);
        node.spawn(&["--join", &self.context.endpoints[0]], Some(&token))?;
        self.nodes.push(node);
        let node = self.nodes.last_mut().expect("a node was just pushed");
        let file = node.ready().await?;
        self.context.endpoints.push(file.quic);
        Ok(file.node_id)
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
        session::connect_to(&self.context, OPERATION_TIMEOUT).await
    }

    /// Returns the node with this ID. IDs are assigned in join order, which may differ from start order.
    pub fn node(&mut self, id: u64) -> Result<&mut LocalNode, Failure> {
        let id_of = |node: &LocalNode| {
            crate::cluster::node_file::NodeFile::read(node.data_dir()).map(|file| file.node_id)
        };
        self.nodes
            .iter_mut()
            .find(|node| id_of(node) == Some(id))
            .ok_or_else(|| Failure::new(Exit::Bug, format!("node n{id} is not one of the demo's processes")))
    }

    /// Shuts down all nodes gracefully.
    pub async fn stop_all(&mut self) {
        futures_util::future::join_all(self.nodes.iter_mut().map(LocalNode::stop)).await;
    }

    /// Kills all nodes, so that nothing writes to the directory any more.
    pub async fn kill_all(&mut self) {
        futures_util::future::join_all(self.nodes.iter_mut().map(LocalNode::kill)).await;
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

/// Creates a join token for `uses` nodes.
async fn create_token(client: &Client, uses: u32) -> Result<String, Failure> {
    Ok(tokens::for_nodes(client, TOKEN_TTL_MS, uses).await?.result.token)
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // Killed children may still be closing files. Any leftovers are in the system's temporary directory.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

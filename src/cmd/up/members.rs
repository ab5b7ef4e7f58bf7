//! Chooses, adds and retires the nodes of a local cluster, for `up` and `demo`.
//!
//! The empty file `DIR/nK.removed` records that node K has left the cluster. That node is not started again, and its
//! number is not reused, because the cluster does not reuse its ID either. This module deletes no data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::context_file::Context;
use crate::cluster::local_node::LocalNode;
use crate::cluster::node_file::NodeFile;
use crate::cluster::session;
use crate::output::failure::{Failure, OrFail};
use nodenomad_client::Client;
use nodenomad_model::id::NodeId;

use super::NODES_MAX;

/// The lifetime of a join token, in milliseconds.
const TOKEN_TTL_MS: u64 = 5 * 60_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the numbers of the nodes to start: those that exist, and new ones until there are `wanted`.
pub fn numbers(dir: &Path, wanted: u64) -> Vec<u64> {
    let mut numbers = usable_numbers(dir);
    let last = numbers.iter().rposition(|number| LocalNode::new(dir, *number).has_started_before());
    numbers.truncate(last.map_or(0, |index| index + 1).max(wanted as usize));
    numbers
}

fn usable_numbers(dir: &Path) -> Vec<u64> {
    let is_usable = |number: &u64| !removal_marker(&LocalNode::new(dir, *number)).exists();
    (1..).filter(is_usable).take(NODES_MAX as usize).collect()
}

fn removal_marker(node: &LocalNode) -> PathBuf {
    node.data_dir().with_extension("removed")
}

/// Starts the next node, which `describe` configures, and returns once it has joined.
pub async fn add(
    dir: &Path,
    nodes: &mut Vec<LocalNode>,
    describe: fn(&Path, u64) -> LocalNode,
) -> Result<NodeFile, Failure> {
    let mut node = usable_numbers(dir)
        .into_iter()
        .map(|number| describe(dir, number))
        .find(|new| nodes.iter().all(|node| node.name() != new.name()))
        .ok_or_else(|| {
            Failure::usage("cannot add a node")
                .because(format!("a local cluster can have at most {NODES_MAX} nodes"))
                .hint("drain and remove a node first")
        })?;
    let (members, token) = join_credentials(dir, nodes).await?;
    node.spawn(&["--join", &members], Some(&token))?;
    let file = node.ready().await?;
    nodes.push(node);
    Ok(file)
}

/// Stops a node that has left the cluster, and records its removal.
pub async fn retire(mut node: LocalNode) -> Result<(), Failure> {
    node.stop().await;
    let marker = removal_marker(&node);
    std::fs::write(&marker, "").or_fail(|| format!("cannot write {}", marker.display()))
}

/// Retires the nodes that the cluster no longer lists as members, and returns their names.
pub async fn retire_removed(dir: &Path, nodes: &mut Vec<LocalNode>) -> Result<Vec<String>, Failure> {
    let client = connect(dir, nodes).await?;
    let map = client.newest_map().await.or_fail(|| "cannot fetch the shard map".to_owned())?;
    let is_removed = |node: &LocalNode| {
        NodeFile::read(node.data_dir()).is_some_and(|file| map.member(NodeId(file.node_id)).is_none())
    };
    let mut names = Vec::new();
    while let Some(index) = nodes.iter().position(is_removed) {
        names.push(nodes[index].name().to_owned());
        retire(nodes.remove(index)).await?;
    }
    Ok(names)
}

/// Returns the addresses of the running nodes.
pub fn endpoints(nodes: &[LocalNode]) -> Vec<String> {
    let running = nodes.iter().filter(|node| node.is_running());
    running.filter_map(|node| NodeFile::read(node.data_dir())).map(|file| file.quic).collect()
}

/// Returns the administrator's context for the running nodes.
pub fn admin_context(dir: &Path, nodes: &[LocalNode]) -> Result<Context, Failure> {
    // Only the node that created the cluster has the original file, and that node can be removed.
    let original = nodes.iter().map(|node| node.data_dir().join("admin.toml")).find(|path| path.exists());
    let stored = Context::read(&original.unwrap_or_else(|| dir.join("admin.toml")))?;
    Ok(Context { endpoints: endpoints(nodes), ..stored })
}

/// Connects to the running nodes as the administrator.
pub async fn connect(dir: &Path, nodes: &[LocalNode]) -> Result<Client, Failure> {
    session::connect_to(&admin_context(dir, nodes)?, REQUEST_TIMEOUT).await
}

/// Returns the member addresses and a join token for a new node.
pub async fn join_credentials(dir: &Path, nodes: &[LocalNode]) -> Result<(String, String), Failure> {
    let client = connect(dir, nodes).await?;
    let token = nodenomad_admin::tokens::for_nodes(&client, TOKEN_TTL_MS, 1).await?.result.token;
    Ok((endpoints(nodes).join(","), token))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removed_nodes_are_skipped_and_their_numbers_are_not_reused() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        assert_eq!(numbers(dir, 3), [1, 2, 3]);
        for node in (1..=4).map(|number| LocalNode::new(dir, number)) {
            std::fs::create_dir(node.data_dir()).unwrap();
            std::fs::write(NodeFile::path(node.data_dir()), "").unwrap();
        }
        assert_eq!(numbers(dir, 3), [1, 2, 3, 4]);
        retire(LocalNode::new(dir, 4)).await.unwrap();
        assert_eq!(numbers(dir, 3), [1, 2, 3]);
        retire(LocalNode::new(dir, 1)).await.unwrap();
        assert_eq!(numbers(dir, 1), [2, 3]);
        assert_eq!(numbers(dir, NODES_MAX), [2, 3, 5, 6, 7, 8, 9, 10, 11]);
    }
}

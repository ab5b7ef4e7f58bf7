//! Advice for operators who add, drain or remove nodes.

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::version::TWO_VOTERS_SINCE;
use nodenomad_net::wire::NodeRequestKind;

use super::cluster::Health;
use super::{probe, settings};

/// A problem that the cluster cannot repair by itself, and what to do about it.
pub async fn advice(client: &Client, health: &Health) -> Option<(String, &'static str)> {
    if health.leaderless > 0 {
        let cause = probe::lost_quorum(client, &probe::members(client).await.missing)?;
        return Some((cause, probe::RECOVER_HINT));
    }
    let map = client.map();
    let has_two_voters = map.shards().any(|route| route.replicas.iter().filter(|one| one.voter).count() == 2);
    let cause = "only two nodes are left: the cluster stops if either one fails";
    (health.nodes == 2 && has_two_voters).then(|| (cause.to_owned(), "add a node: nomad token new"))
}

/// A warning, if removing a member leaves fewer nodes than each shard should have replicas.
pub async fn lost_redundancy(client: &Client, node: NodeId) -> Option<String> {
    let members = client.members();
    members.iter().find(|(member, _)| *member == node)?;
    let remaining = members.len() as u64 - 1;
    let replicas = settings::fetch(client).await.unwrap_or_default().replicas;
    if remaining >= replicas {
        return None;
    }
    let version = client.cluster_version().await.ok().flatten();
    let consequence = match remaining {
        2 if version.is_some_and(|version| version >= TWO_VOTERS_SINCE) => {
            "the cluster stops if one more node fails"
        }
        ..=2 => "each shard has a single voter, and losing that disk loses acknowledged writes",
        _ => "each shard tolerates only one failure",
    };
    Some(format!(
        "without {node}, the cluster has too few nodes for {replicas} replicas, so {consequence}; \
         add a node first: nomad token new"
    ))
}

/// Returns the hint for a rejected request about a node.
pub fn refused_node_hint(node: NodeId, kind: NodeRequestKind) -> String {
    match kind {
        NodeRequestKind::NodeDrain => {
            format!("add a node (nomad token new), or nomad node drain {node} --force")
        }
        NodeRequestKind::NodeRemove => format!("nomad node drain {node} --wait; nomad status"),
        NodeRequestKind::NodeUndrain | NodeRequestKind::NodeUnspecified => "nomad node ls".to_owned(),
    }
}

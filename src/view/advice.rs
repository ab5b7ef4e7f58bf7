//! Warnings about redundancy that need more than the status reports.

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::version::TWO_VOTERS_SINCE;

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

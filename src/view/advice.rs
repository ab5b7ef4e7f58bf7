//! Advice for operators whose cluster has lost nodes.

use std::collections::BTreeSet;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId, format_nodes};
use nodenomad_model::wording::counted;

use super::cluster::Health;
use super::probe::{self, Probe};

/// The maximum number of shards in a hint. Without any, `shard recover` selects them itself.
const HINTED_SHARDS_MAX: usize = 8;

/// A problem that the cluster cannot repair by itself, and what to do about it.
pub async fn advice(client: &Client, health: &Health) -> Option<(String, String)> {
    if !health.quorum {
        // The outage is among the problems, with its own hint.
        return None;
    }
    if health.leaderless > 0 {
        return quorum_loss(client, &probe::members(client).await.ask_peers(client).await).await;
    }
    let map = client.map();
    let has_two_voters = map.shards().any(|route| route.replicas.iter().filter(|one| one.voter).count() == 2);
    let cause = "only two nodes are left: the cluster stops if either one fails";
    (health.nodes == 2 && has_two_voters)
        .then(|| (cause.to_owned(), "add a node: nomad token new".to_owned()))
}

/// If a shard has no quorum, returns the cause, and a hint with the command that recovers the shard.
pub async fn quorum_loss(client: &Client, probe: &Probe) -> Option<(String, String)> {
    let silence = probe::lost_quorum(client, &probe.missing);
    if !probe.has_meta_majority(client) {
        let hint = match client.tunnel_entry() {
            Some(_) => {
                "pass another node as --endpoint; if none responds, run nomad doctor on a node's machine"
            }
            None => probe::RECOVER_HINT,
        };
        return silence.map(|cause| (cause, hint.to_owned()));
    }
    let (shards, nodes) = lost_shards(client, probe);
    if shards.is_empty() {
        return None;
    }
    let cause = silence.unwrap_or_else(|| {
        let subject = counted(shards.len(), "shard has", "shards have");
        format!("{subject} no quorum: too many replicas are set aside or on removed nodes")
    });
    let mut command = "nomad shard recover".to_owned();
    if shards.len() <= HINTED_SHARDS_MAX {
        command.extend(shards.iter().map(|shard| format!(" {shard}")));
    }
    if !nodes.is_empty() {
        command = format!(
            "start the missing nodes; if their data is lost: {command} --lost {}",
            format_nodes(&nodes)
        );
    }
    Some((cause, command))
}

/// Returns the user shards without a quorum, and the silent or removed nodes that have replicas of them.
fn lost_shards(client: &Client, probe: &Probe) -> (Vec<ShardId>, Vec<NodeId>) {
    let map = client.map();
    let is_absent = |node: NodeId| probe.missing.contains(&node) || map.member(node).is_none();
    let reports = probe.statuses.values().flat_map(|status| &status.replicas);
    let damaged: BTreeSet<u64> =
        reports.filter(|report| report.is_damaged()).map(|report| report.replica).collect();
    let mut shards = Vec::new();
    let mut nodes = BTreeSet::new();
    for route in map.shards().filter(|route| route.shard != ShardId::META) {
        let voters = || route.replicas.iter().filter(|replica| replica.voter);
        let lost = voters().filter(|voter| is_absent(voter.node) || damaged.contains(&voter.replica.0));
        if 2 * lost.count() >= voters().count() {
            shards.push(route.shard);
            nodes.extend(route.replicas.iter().map(|replica| replica.node).filter(|node| is_absent(*node)));
        }
    }
    (shards, nodes.into_iter().collect())
}

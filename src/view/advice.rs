//! Advice for operators whose cluster has lost nodes, or would not survive a loss.

use std::collections::BTreeSet;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId, format_nodes};
use nodenomad_model::wording::counted;

use super::probe::{self, Probe};
use super::severity::Severity;
use super::view_model::{HealthMessage, ShardRow, Topic, ViewModel};

/// The maximum number of shards in a hint. Without any, `shard recover` selects them itself.
const HINTED_SHARDS_MAX: usize = 8;

/// Reports a cluster that would not survive the loss of one node, or of all its disks.
pub fn precautions(model: &ViewModel) -> Vec<HealthMessage> {
    let mut all = Vec::new();
    let has_two_voters = |it: &ShardRow| it.view.replicas.iter().filter(|it| it.role == "voter").count() == 2;
    if model.health.nodes == 2 && model.shards.iter().any(has_two_voters) {
        let text = "only two nodes are left: the cluster stops if either one fails".to_owned();
        all.push(HealthMessage::new(Topic::TwoNodes, Severity::Warning, text, "add a node: nomad token new"));
    }
    if model.health.backup_time_ms.is_none() {
        let text = "there is no backup: if all replicas are lost, the data cannot be recovered".to_owned();
        all.push(HealthMessage::new(Topic::NoBackup, Severity::Busy, text, "nomad backup now LOCATION"));
    }
    all
}

/// The result of [`quorum_loss`] as a finding.
pub async fn quorum_message(client: &Client, probe: &Probe) -> Option<HealthMessage> {
    let (cause, hint) = quorum_loss(client, probe).await?;
    let topic = if probe.has_meta_majority(client) { Topic::ShardQuorum } else { Topic::Quorum };
    Some(HealthMessage::new(topic, Severity::Bad, cause, hint))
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

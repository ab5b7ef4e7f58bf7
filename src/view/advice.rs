//! Advice for operators whose cluster has lost nodes.

use nodenomad_client::Client;

use super::cluster::Health;
use super::probe;

/// A problem that the cluster cannot repair by itself, and what to do about it.
pub async fn advice(client: &Client, health: &Health) -> Option<(String, &'static str)> {
    if !health.quorum {
        // The outage is among the problems, with its own hint.
        return None;
    }
    if health.leaderless > 0 {
        let cause = probe::lost_quorum(client, &probe::members(client).await.missing)?;
        return Some((cause, probe::RECOVER_HINT));
    }
    let map = client.map();
    let has_two_voters = map.shards().any(|route| route.replicas.iter().filter(|one| one.voter).count() == 2);
    let cause = "only two nodes are left: the cluster stops if either one fails";
    (health.nodes == 2 && has_two_voters).then(|| (cause.to_owned(), "add a node: nomad token new"))
}

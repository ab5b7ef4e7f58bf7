//! Checks whether nodes can stop without making a shard unavailable ([`nodenomad_model::reports::can_stop`]).

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::can_stop as rule;
use nodenomad_model::reports::can_stop::BlockingShard;
use nodenomad_model::wording::counted;
use nodenomad_view::can_stop::fetch;
use serde::Serialize;

use super::error::Error;
use super::outcome::Outcome;

#[derive(Debug, Serialize)]
pub struct Verdict {
    pub nodes: Vec<NodeId>,
    pub can_stop: bool,
    /// The shards that could become unavailable.
    pub shards: Vec<BlockingShard>,
}

/// Checks whether `nodes` can stop together now. The result reserves nothing.
pub async fn check(client: &Client, nodes: &[NodeId]) -> Result<Outcome<Verdict>, Error> {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    nodes.dedup();
    let named = names(&nodes);
    let snapshot = fetch(client).await;
    let snapshot =
        snapshot.map_err(|error| Error::cluster(format!("cannot check whether {named} can stop"), error))?;
    let map = client.map();
    if let Some(unknown) = nodes.iter().find(|node| map.member(**node).is_none()) {
        return Err(Error::missing(format!("node {unknown}"), "nomad node ls"));
    }
    let shards = rule::check(&snapshot, &nodes);
    let summary = match shards.len() {
        0 => format!("{named} can stop"),
        count => {
            format!("{named} cannot stop: {} could become unavailable", counted(count, "shard", "shards"))
        }
    };
    Ok(Outcome::new(summary, Verdict { nodes, can_stop: shards.is_empty(), shards }))
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

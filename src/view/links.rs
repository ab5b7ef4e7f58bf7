//! The matrix of links between members, for `node links`, REST and the live displays.
//!
//! Each row comes from the node at which its links start. [`fetch`] asks every member directly, so it needs neither a
//! quorum nor a working link to the meta leader. A matrix from the meta leader's reports has the same states, but has
//! round trips only between nodes that share a shard. The field names are part of the stable `-o json` output.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Serialize, Serializer};

use nodenomad_client::{Cause, Client, Error};
use nodenomad_net::wire::{LinkEvidence, NodeEvidence, NodeStatus};

use super::probe;

/// How long [`fetch`] waits for a newer list of members.
pub(crate) const REFRESH_TIMEOUT: Duration = Duration::from_millis(700);

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LinkMatrix {
    /// Ordered by ID.
    pub nodes: Vec<u64>,
    /// One link for each ordered pair of nodes, row by row.
    pub links: Vec<LinkView>,
}

/// The link from one member to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LinkView {
    pub from: u64,
    pub to: u64,
    pub state: LinkState,
    pub round_trip_us: Option<u64>,
    /// How many of the last 100 heartbeats got no response in time.
    pub lost: u32,
    /// The time since the last response, if the link is down.
    pub down_ms: Option<u64>,
    /// Why the last of those heartbeats was lost.
    pub cause: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    Up,
    Down,
    /// The node has not reported.
    Unknown,
}

impl LinkState {
    pub fn word(self) -> &'static str {
        match self {
            LinkState::Up => "up",
            LinkState::Down => "down",
            LinkState::Unknown => "unknown",
        }
    }
}

impl LinkView {
    /// Whether the link is down, or has lost heartbeats recently.
    pub fn is_faulty(&self) -> bool {
        self.state == LinkState::Down || self.lost > 0
    }
}

impl Serialize for LinkState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.word())
    }
}

impl LinkMatrix {
    /// `statuses` are the reports of the nodes that are up. The evidence of other nodes is ignored.
    pub fn new(mut nodes: Vec<u64>, statuses: &[&NodeStatus], evidence: &[NodeEvidence]) -> LinkMatrix {
        nodes.sort_unstable();
        let mut links = Vec::new();
        for &from in &nodes {
            let status = statuses.iter().find(|status| status.node == from);
            let observed =
                evidence.iter().find(|evidence| evidence.node == from).filter(|_| status.is_some());
            let measured = status.into_iter().flat_map(|status| &status.links);
            let round_trips: BTreeMap<u64, u64> =
                measured.map(|link| (link.node, link.round_trip_us)).collect();
            let lossy = observed.into_iter().flat_map(|evidence| &evidence.links);
            let lossy: BTreeMap<u64, &LinkEvidence> = lossy.map(|link| (link.node, link)).collect();
            for &to in nodes.iter().filter(|to| **to != from) {
                let losses = lossy.get(&to).copied();
                let down_ms = losses.filter(|link| link.is_down).map(|link| link.for_ms);
                let round_trip_us = round_trips.get(&to).copied();
                let state = match (status, down_ms) {
                    (None, _) => LinkState::Unknown,
                    (_, Some(_)) => LinkState::Down,
                    (_, None) => LinkState::Up,
                };
                links.push(LinkView {
                    from,
                    to,
                    state,
                    round_trip_us: round_trip_us.filter(|_| state == LinkState::Up),
                    lost: losses.map_or(0, |link| link.lost),
                    down_ms,
                    cause: losses.map(|link| link.cause.clone()),
                });
            }
        }
        LinkMatrix { nodes, links }
    }

    /// Returns `None` unless these are two different members.
    pub fn link(&self, from: u64, to: u64) -> Option<&LinkView> {
        let at = self.links.binary_search_by_key(&(from, to), |link| (link.from, link.to)).ok()?;
        Some(&self.links[at])
    }

    /// Each node with its links to the others. A single node has no row.
    pub fn rows(&self) -> impl Iterator<Item = (u64, &[LinkView])> {
        self.links.chunk_by(|one, other| one.from == other.from).map(|row| (row[0].from, row))
    }
}

/// Asks every member for its links.
///
/// # Errors
/// Fails if no member returns its status.
pub async fn fetch(client: &Client) -> Result<LinkMatrix, Error> {
    // The cached list is good enough if no newer one arrives in time.
    let _ = tokio::time::timeout(REFRESH_TIMEOUT, client.refresh()).await;
    let probe = probe::members(client).await;
    if probe.statuses.is_empty() {
        return Err(probe.refusal.or(probe.silence).unwrap_or(Error::Unreachable(Cause::NoRoute)));
    }
    let nodes = client.members().into_iter().map(|(node, _)| node.0).collect();
    let statuses: Vec<&NodeStatus> = probe.statuses.values().collect();
    Ok(LinkMatrix::new(nodes, &statuses, &probe.evidence))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::Link;

    #[test]
    fn rows_of_reporting_and_silent_nodes() {
        let status = |node: u64, links: [(u64, u64); 2]| NodeStatus {
            node,
            links: links.map(|(node, round_trip_us)| Link { node, round_trip_us }).into(),
            ..NodeStatus::default()
        };
        let first = status(1, [(2, 300), (3, 400_000)]);
        let second = status(2, [(1, 200), (3, 500)]);
        let down = LinkEvidence {
            node: 3,
            is_down: true,
            for_ms: 2000,
            lost: 4,
            cause: "why".to_owned(),
            observed_ms: 0,
        };
        let evidence = [
            NodeEvidence { node: 1, links: vec![down], ..NodeEvidence::default() },
            NodeEvidence { node: 3, ..NodeEvidence::default() },
        ];
        let matrix = LinkMatrix::new(vec![3, 1, 2], &[&first, &second], &evidence);
        let states: Vec<&str> = matrix.links.iter().map(|link| link.state.word()).collect();
        assert_eq!(states, ["up", "down", "up", "up", "unknown", "unknown"]);
        let expected = serde_json::json!({
            "from": 1, "to": 3, "state": "down", "round_trip_us": null, "lost": 4, "down_ms": 2000, "cause": "why"
        });
        assert_eq!(serde_json::to_value(matrix.link(1, 3)).unwrap(), expected);
        assert_eq!((matrix.link(1, 1), matrix.link(4, 1)), (None, None));
    }
}

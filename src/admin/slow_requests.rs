//! Reads the slow-request logs of the members, and merges them by time.

use bytes::Bytes;
use futures_util::future::join_all;

use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{SlowQuery, SlowRequest};

use super::error::Error;
use super::outcome::Outcome;

/// Which records to return.
#[derive(Clone, Copy, Debug)]
pub struct Selection {
    /// `None` selects all members.
    pub node: Option<NodeId>,
    /// The number of records. The newest are chosen.
    pub limit: u32,
    pub trace_id: Option<u128>,
}

/// Returns the records with their nodes, oldest first. A node that fails is a warning, unless all of them fail.
pub async fn list(
    client: &Client,
    selection: Selection,
) -> Result<Outcome<Vec<(NodeId, SlowRequest)>>, Error> {
    let trace_id = selection.trace_id.map(|id| Bytes::copy_from_slice(&id.to_be_bytes())).unwrap_or_default();
    let query = &SlowQuery { limit: selection.limit, trace_id };
    let nodes: Vec<NodeId> = match selection.node {
        Some(node) => vec![node],
        None => client.members().into_iter().map(|(node, _)| node).collect(),
    };
    let node_count = nodes.len();
    let requests =
        nodes.into_iter().map(|node| async move { (node, client.slow_requests(node, query.clone()).await) });
    let mut records: Vec<(NodeId, SlowRequest)> = Vec::new();
    let mut failures: Vec<Error> = Vec::new();
    for (node, response) in join_all(requests).await {
        match response {
            Ok(found) => records.extend(found.into_iter().map(|record| (node, record))),
            Err(error) => {
                failures.push(Error::cluster(format!("cannot read the slow-request log of {node}"), error))
            }
        }
    }
    if !failures.is_empty() && failures.len() == node_count {
        return Err(failures.swap_remove(0));
    }
    records.sort_by_key(|(_, record)| record.received_us);
    let newest = records.split_off(records.len().saturating_sub(selection.limit as usize));
    let summary = counted(newest.len(), "request", "requests");
    Ok(Outcome::new(summary, newest).warn(failures.iter().map(ToString::to_string)))
}

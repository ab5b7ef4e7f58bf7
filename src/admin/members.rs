//! Scatter-gather over the members. Each member responds for itself, so no request needs a quorum.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use nodenomad_client::{self as client, Client};
use nodenomad_model::id::NodeId;
use tokio::time::timeout;

use super::error::Error;

/// How long a member has to respond. A dead member delays every result by this much.
pub const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of members that are queried at the same time.
const CONCURRENT_MEMBERS: usize = 32;

/// The members that have failed, each with its error.
pub type Missing = Vec<(NodeId, client::Error)>;

/// Updates the client's map from any reachable member, and returns the members in it.
pub async fn refresh(client: &Client) -> Vec<NodeId> {
    let _ = timeout(MEMBER_TIMEOUT, client.refresh()).await;
    client.map().members().map(|(node, _)| node).collect()
}

/// Passes each node's response to `add`. Fails only if the caller lacks the permission.
pub async fn ask<T, F: Future<Output = Result<T, client::Error>>>(
    what: &str,
    nodes: Vec<NodeId>,
    request: impl Fn(NodeId) -> F,
    mut add: impl FnMut(NodeId, T),
) -> Result<Missing, Error> {
    let requests = Vec::from_iter(nodes.iter().copied().map(request));
    let (mut responses, mut missing) = (stream::iter(requests).buffered(CONCURRENT_MEMBERS), Vec::new());
    for node in nodes {
        match responses.next().await.expect("each request has a result") {
            Ok(response) => add(node, response),
            Err(error @ client::Error::Forbidden(_)) => return Err(Error::cluster(what, error)),
            Err(error) => missing.push((node, error)),
        }
    }
    Ok(missing)
}

/// Like [`ask`] for the members in the client's map, but also fails if none of them responds.
pub async fn ask_all<T, F: Future<Output = Result<T, client::Error>>>(
    what: &str,
    client: &Client,
    request: impl Fn(NodeId) -> F,
    add: impl FnMut(NodeId, T),
) -> Result<Missing, Error> {
    let nodes: Vec<NodeId> = client.members().into_iter().map(|(node, _)| node).collect();
    let count = nodes.len();
    let mut missing = ask(what, nodes, request, add).await?;
    match count > 0 && missing.len() == count {
        true => Err(Error::cluster(what, missing.swap_remove(0).1)),
        false => Ok(missing),
    }
}

/// One warning for each missing member, such as "cannot read the events of n3: the node is not responding".
pub(crate) fn warnings(what: &str, missing: &Missing) -> Vec<String> {
    missing.iter().map(|(node, error)| format!("{what} {node}: {}", because(error))).collect()
}

/// Says why a member is missing.
pub fn because(error: &client::Error) -> String {
    match error {
        client::Error::Unreachable(_) | client::Error::TimedOut(_) => "the node is not responding".to_owned(),
        _ if error.cause().is_older_release() => "it runs an older release".to_owned(),
        _ => error.cause().to_string(),
    }
}

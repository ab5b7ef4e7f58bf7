//! Runs the maintainers of materialized views on the meta leader.
//!
//! Two nodes can briefly both act as leader, which [`nodenomad_sql::views`] tolerates. A cluster without views has no
//! timer and no client here.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::sleep;

use super::local_client;
use nodenomad_client::Client;
use nodenomad_model::wire::Owner;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::ViewRecord;
use nodenomad_node::server::NodeHandle;
use nodenomad_sql::views::Maintainer;

/// How often a node checks whether it leads the meta shard, and the delay before a failed deletion is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maintains the cluster's views whenever this node leads the meta shard. Returns when the node stops.
pub async fn run(node: NodeHandle, rng: Rng) {
    let (mut metadata, mut client) = (node.view.watch(), None::<Client>);
    // By the fence number of the view, which changes when the view is dropped.
    let mut running = BTreeMap::<u64, AbortHandle>::new();
    let mut tasks = FuturesUnordered::new();
    loop {
        let has_views =
            metadata.borrow_and_update().fences.guards().any(|guard| guard.owner() == Owner::View);
        let views = if has_views { views_to_maintain(&node) } else { Vec::new() };
        let is_outdated = |since: &u64, _: &mut AbortHandle| views.iter().all(|view| view.since != *since);
        running.extract_if(.., is_outdated).for_each(|(_, task)| task.abort());
        for view in views {
            if running.contains_key(&view.since)
                || !node.view.current().fences.is_in_force(view.target.as_bytes())
            {
                continue;
            }
            let client = match &client {
                Some(client) => client.clone(),
                None => {
                    client.insert(local_client::connect(&node, "views", &rng).await.in_background()).clone()
                }
            };
            let since = view.since;
            let (task, handle) = abortable(maintain(&node, client, view));
            running.insert(since, handle);
            tasks.push(task);
        }
        tokio::select! {
            biased;
            changed = metadata.changed() => if changed.is_err() { return },
            () = sleep(CHECK_INTERVAL), if has_views => {}
            Some(_) = tasks.next() => {}
        }
    }
}

fn views_to_maintain(node: &NodeHandle) -> Vec<ViewRecord> {
    if node.requests.metadata.leader_term().is_none() {
        return Vec::new();
    }
    let views = node.requests.controller.views();
    views
        .inspect_err(|error| tracing::warn!(%error, "cannot read the definitions of the views"))
        .unwrap_or_default()
}

async fn maintain(node: &NodeHandle, client: Client, view: ViewRecord) {
    let maintainer = Maintainer::new(&client, view.clone());
    if !view.dropping {
        return maintainer.run().await;
    }
    while maintainer.clear().await.is_err() || node.requests.controller.remove_view(&view).await.is_err() {
        sleep(CHECK_INTERVAL).await;
    }
}

//! Delays the shutdown of a signaled node until its shards can spare it ([`nodenomad_model::reports::can_stop`]).
//!
//! Nodes that are signaled together exclude each other with flags, as in Lamport's one-bit algorithm:
//!
//! 1. The node reports [`Intent::Waiting`], and repeats the check until it passes. The check counts on waiting nodes
//!    with higher IDs, but not on those with lower IDs.
//! 2. The node reports [`Intent::Stopping`], on which no check counts, and checks again. If that check passes too, the
//!    node stops. Otherwise it returns to the first step.
//!
//! Each of two nodes sets its flag before its second check, so at least one of them sees the other's flag. If both do,
//! the first step lets the lower ID go ahead.
//!
//! The wait has a limit, and therefore delays an unsafe stop without preventing it.
//!
//! A node whose check fails reports that to the meta leader. The leader then rebuilds the replicas of unresponsive nodes
//! at once, preferably on nodes that are not waiting.
//!
//! ## Invariants and what guards each
//!
//! - Of two voters of three that are signaled at any interval, only one passes: guarded by
//!   `cluster::can_stop::only_one_of_two_signaled_nodes_passes`.
//! - Nodes that are signaled together and never return cost no quorum if three remain: guarded by
//!   `cluster::can_stop::shrinking_to_three_nodes_keeps_every_quorum`.
//! - A stop of the whole cluster is not delayed: guarded by `cluster::can_stop::no_node_waits_once_all_are_signaled`.

use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_client::Client;
use nodenomad_gateway::local_client;
use nodenomad_model::reports::can_stop::{Intent, check_signaled};
use nodenomad_net::rng::Rng;
use nodenomad_node::run::server::NodeHandle;
use nodenomad_view::can_stop::{REPEAT_INTERVAL, causes, fetch};
use tokio::time::{sleep, timeout};

/// A log message names at most this many causes.
const LOGGED_CAUSES_MAX: usize = 5;

/// Reports that the node has received a stop signal, so that other nodes no longer count on it. `limit` is that of the
/// [`wait`] that follows.
pub fn announce(node: &NodeHandle, limit: Duration) {
    node.requests.set_stop_intent(if limit.is_zero() { Intent::Stopping } else { Intent::Waiting });
}

/// Waits up to `limit` until the node can stop, after [`announce`]. Returns whether the check has passed.
pub async fn wait(node: &NodeHandle, limit: Duration, rng: &Rng) -> bool {
    if limit.is_zero() {
        return false;
    }
    let has_passed = timeout(limit, until_passed(node, rng).boxed()).await.is_ok();
    node.requests.reports.set_stop_blocked(false);
    if has_passed {
        tracing::info!("the wait before stopping has ended");
    } else {
        tracing::warn!("--shutdown-wait has run out; stopping although shards may become unavailable");
    }
    has_passed
}

async fn until_passed(node: &NodeHandle, rng: &Rng) {
    let client = local_client::connect(node, "shutdown", rng).await;
    let mut logged = String::new();
    while let Err(because) = try_claim(node, &client).await {
        node.requests.set_stop_intent(Intent::Waiting);
        node.requests.reports.set_stop_blocked(true);
        if because != logged {
            tracing::warn!(because, "waiting to stop, because shards could become unavailable");
            logged = because;
        }
        sleep(REPEAT_INTERVAL).await;
    }
}

async fn try_claim(node: &NodeHandle, client: &Client) -> Result<(), String> {
    check(node, client).await?;
    node.requests.set_stop_intent(Intent::Stopping);
    check(node, client).await
}

/// Fails with the reason to wait.
async fn check(node: &NodeHandle, client: &Client) -> Result<(), String> {
    let snapshot = fetch(client).await.map_err(|error| error.to_string())?;
    let mut causes = causes(&check_signaled(snapshot, node.node));
    causes.truncate(LOGGED_CAUSES_MAX);
    if causes.is_empty() { Ok(()) } else { Err(causes.join(". ")) }
}

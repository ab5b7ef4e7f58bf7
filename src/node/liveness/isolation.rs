//! Publishes whether this node can get each shard's requests committed ([`nodenomad_model::requests::commit_progress`]).
//!
//! This one verdict governs admission, streams, leadership and health. A node cannot tell whether it is cut off or the
//! majority is down, so after the loss of a quorum, every node is isolated.
//!
//! ## Invariants and what guards each
//!
//! - An isolated node fails the probe, but not during a brief outage: guarded by
//!   `cluster::health::isolated_meta_leader_stops_serving_and_status_shows_the_majority`.
//! - An isolated node refuses what needs a quorum, and ends its watches: guarded by
//!   `cluster::progress::isolated_follower_refuses_at_once_and_ends_its_streams`.
//! - It also ends the requests in progress: guarded by
//!   `cluster::progress::deposed_leader_ends_the_requests_that_it_has_accepted`.
//! - A slow peer is not unreachable: guarded by `cluster::progress::stalls_slow_links_and_elections_block_no_shard`.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{Notify, watch};

pub use nodenomad_model::requests::commit_progress::ISOLATED_AFTER;
use nodenomad_model::requests::commit_progress::Verdict;

/// The node's latest verdict.
#[derive(Default)]
pub struct Isolation {
    verdict: watch::Sender<Verdict>,
    /// Lets the requests of a healthy node skip the lock.
    blocks_any: AtomicBool,
    /// Signals that an unreachable peer is back.
    pub(crate) recovered: Notify,
}

impl Isolation {
    pub fn blocks_any(&self) -> bool {
        self.blocks_any.load(Ordering::Relaxed)
    }

    pub fn verdict(&self) -> watch::Ref<'_, Verdict> {
        self.verdict.borrow()
    }

    pub fn subscribe(&self) -> watch::Receiver<Verdict> {
        self.verdict.subscribe()
    }

    pub(crate) fn publish(&self, verdict: Verdict) {
        let blocks_any = !verdict.blocked.is_empty();
        match (self.blocks_any.swap(blocks_any, Ordering::Relaxed), blocks_any) {
            (false, true) => tracing::warn!(
                shards = verdict.blocked.len(),
                "this node {}; refusing the requests that it cannot commit",
                verdict.cause()
            ),
            (true, false) => tracing::info!("this node can commit to every shard again"),
            _ => {}
        }
        self.verdict.send_if_modified(|known| std::mem::replace(known, verdict) != *known);
    }
}

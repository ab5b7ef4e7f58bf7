//! Advances a new leader's clock, once per term, past every timestamp and ceiling of earlier leaders.
//!
//! After confirming leadership, callers report the term here before they read at the current time or take
//! timestamps from the clock. This module does not determine which replica is the leader.
//!
//! A node that has just started can become leader before it knows the cluster time. It then waits for that time, because
//! its peers would refuse timestamps from a wall clock that is ahead, and timestamps never decrease.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nodenomad_machine::clock::Clock;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_store::Store;

use crate::raft::group::Group;

/// The longest wait for the cluster time: several rounds of node heartbeats. Afterwards the leader uses its wall clock,
/// because a shard must not depend on the meta shard's voters, without which restarted nodes agree on no time.
const TIME_WAIT_MAX: Duration = Duration::from_secs(2);

/// Tracks the last term for which one replica advanced the clock.
pub struct TermClock {
    store: Store,
    clock: Clock,
    entered: AtomicU64,
}

impl TermClock {
    pub fn new(store: Store, clock: Clock) -> TermClock {
        TermClock { store, clock, entered: AtomicU64::new(0) }
    }

    /// The latest term that was entered, or 0.
    pub fn entered(&self) -> u64 {
        self.entered.load(Ordering::Acquire)
    }

    pub fn has_entered(&self, term: u64) -> bool {
        self.entered() >= term
    }

    /// Advances the clock for `term`. The replica must be confirmed as leader of exactly this term, and must
    /// have applied all entries of earlier terms.
    pub async fn enter(&self, group: &Group, term: u64) {
        if self.has_entered(term) {
            return;
        }
        // A sole voter may have no peer to ask, and the first node writes before its heartbeats start.
        if !self.clock.is_known() && !group.may_be_sole_voter() {
            // Boxed, so that reads don't each carry this rarely needed future.
            _ = Box::pin(tokio::time::timeout(TIME_WAIT_MAX, self.clock.wait_until_known())).await;
        }
        let (stamp, ceiling) = self.store.state(|state| (state.highest_stamp, state.ceiling));
        let ceiling = if planted(Bug::CeilingIgnored) { stamp } else { ceiling };
        self.clock.advance(stamp.max(ceiling));
        // Publish the term last, because a caller that sees it uses the clock immediately.
        self.entered.fetch_max(term, Ordering::Release);
    }
}

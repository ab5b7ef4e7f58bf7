//! Lets the large pages of range scans leave the node in turns.
//!
//! The gates of [`super::admission`] bound the requests that wait, not those that compute: a page in memory is read, and
//! then encoded by a gateway, without a pause. Hundreds of scans would thus fill the runtime's queues, through which every
//! other request passes several times. A turn lasts for one round of the runtime, and there is one per processor. A page
//! takes its turn after it has been read, so small ranges need none, and a shard without a quorum holds none.
//!
//! ## Invariants and what guards each
//!
//! - Concurrent scans do not make the reads of other users time out: guarded by
//!   `top_incident::costly_scans_are_named_and_limited_until_the_p99_recovers`.
//! - The memory of waiting pages is bounded, and no scan is refused for it: guarded by
//!   `cluster::overload::pages_that_cannot_wait_in_memory_are_read_again`.

use std::sync::Arc;

use nodenomad_model::requests::admission::{CallerId, LARGE_PAGE_BYTES};
use nodenomad_net::exec::Exec;
use nodenomad_net::fair_semaphore::FairSemaphore;
use nodenomad_net::wire::RangeReply;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The total size of the pages that wait in memory, per processor.
pub const WAITING_PAGES_MAX_BYTES: usize = 8 << 20;

pub(super) struct PageTurns {
    exec: Exec,
    turns: Arc<FairSemaphore>,
    free_bytes: Semaphore,
}

impl PageTurns {
    pub fn new(exec: Exec) -> PageTurns {
        let turns = FairSemaphore::new(exec.processors());
        PageTurns { exec, turns, free_bytes: Semaphore::new(WAITING_PAGES_MAX_BYTES * exec.processors()) }
    }

    pub fn is_needed_by(page: &RangeReply) -> bool {
        page.encoded_len() >= LARGE_PAGE_BYTES
    }

    /// Waits for the page's turn, at most until the deadline. Returns `None` if there was no memory to keep the page
    /// while it waits, so that it must be read again.
    pub async fn wait(&self, page: RangeReply, caller: CallerId, deadline: Instant) -> Option<RangeReply> {
        // A page with one very large value must fit too.
        let bytes = page.encoded_len().min(WAITING_PAGES_MAX_BYTES * self.exec.processors());
        let kept = self.free_bytes.try_acquire_many(bytes as u32).ok().zip(Some(page));
        let turns = Arc::clone(&self.turns);
        // A task of its own holds the turn, because a client in this process may stop polling a request that it has
        // started early.
        let turn = self.exec.spawn(async move {
            let _turn = timeout_at(deadline, turns.acquire(caller, deadline)).await;
            tokio::task::yield_now().await;
        });
        let _ = turn.await;
        kept.map(|(_, page)| page)
    }
}

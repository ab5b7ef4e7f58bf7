//! Batched leadership confirmation for linearizable reads: one *read round* serves many readers.
//!
//! A linearizable read needs a round that *started after* the read arrived. A round is normally a vote check
//! ([`super::vote_check`]), which covers all shards of the node. If that is inconclusive, the shard runs its
//! own ReadIndex round. Reads that arrive during a round are batched into the next one.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::raft::group::{ConfirmError, ConfirmedLeadership, Group, Wake};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};

use super::metrics::ReplicaMetrics;
use super::vote_check::{READERS_MAX, VoteChecks, WaitingReads};

/// The read rounds of one replica. Clones are cheap and share state.
#[derive(Clone)]
pub struct ReadRounds {
    group: Group,
    exec: Exec,
    metrics: Arc<ReplicaMetrics>,
    /// Reads waiting for a vote check.
    readers: Arc<WaitingReads>,
    /// Reads waiting for a ReadIndex round.
    read_index_queue: Arc<Mutex<ReadIndexQueue>>,
}

#[derive(Default)]
struct ReadIndexQueue {
    running: bool,
    waiting: Vec<oneshot::Sender<Result<ConfirmedLeadership, ConfirmError>>>,
}

impl ReadRounds {
    pub fn new(group: Group, exec: Exec, metrics: Arc<ReplicaMetrics>, checks: VoteChecks) -> ReadRounds {
        let readers = WaitingReads::new(group.clone(), checks);
        ReadRounds { group, exec, metrics, readers, read_index_queue: Arc::default() }
    }

    /// Waits until this replica may serve a linearizable read from its applied state. Returns `None` if too
    /// many reads are waiting.
    pub async fn join(&self) -> Option<Result<ConfirmedLeadership, ConfirmError>> {
        self.join_with(Wake::Always).await
    }

    pub(super) async fn join_with(&self, wake: Wake) -> Option<Result<ConfirmedLeadership, ConfirmError>> {
        let leadership = planted(Bug::ReadWithoutRound).then(|| self.group.leadership());
        if let Some(leadership) = leadership.filter(|leadership| leadership.here) {
            return Some(Ok(ConfirmedLeadership { term: leadership.term, ..ConfirmedLeadership::default() }));
        }
        match self.readers.join(wake).await? {
            Some(confirmed) if self.group.wait_for_applied(confirmed.index).await => Some(Ok(confirmed)),
            Some(_) => Some(Err(ConfirmError::NotLeader { node: None })),
            // Boxed, so that reads don't each carry this large, rarely needed future.
            None => Box::pin(self.join_index_round()).await,
        }
    }

    /// The number of reads waiting for the next round.
    pub fn waiting(&self) -> usize {
        self.readers.waiting() + self.read_index_queue.lock().waiting.len()
    }

    async fn join_index_round(&self) -> Option<Result<ConfirmedLeadership, ConfirmError>> {
        let (sender, receiver) = oneshot::channel();
        let start = {
            let mut read_index_queue = self.read_index_queue.lock();
            if read_index_queue.waiting.len() >= READERS_MAX {
                return None;
            }
            read_index_queue.waiting.push(sender);
            !std::mem::replace(&mut read_index_queue.running, true)
        };
        if start {
            self.exec.spawn(self.clone().run());
        }
        Some(receiver.await.unwrap_or_else(|_| Err(ConfirmError::Stopped("the read round ended".to_owned()))))
    }

    async fn run(self) {
        loop {
            let readers = {
                let mut read_index_queue = self.read_index_queue.lock();
                if read_index_queue.waiting.is_empty() {
                    read_index_queue.running = false;
                    return;
                }
                std::mem::take(&mut read_index_queue.waiting)
            };
            let begin = Instant::now();
            let confirmed = self.group.confirm().await;
            self.metrics.round_seconds.observe_time(begin.elapsed());
            self.metrics.round_reads.observe(readers.len() as u64);
            for reader in readers {
                // Ignore readers that were cancelled.
                let _ = reader.send(confirmed.clone());
            }
        }
    }
}

//! Read rounds: many readers, one proof of leadership.
//!
//! A linearizable read needs a round that *started after* the reader arrived. It is a vote check
//! ([`super::vote_check`]), which covers all shards of the node; where that cannot tell, a ReadIndex round of
//! this shard. While one of these is under way the next readers gather for the one after it.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::raft::group::{ConfirmError, Confirmed, Group};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};

use super::counts::ReplicaCounts;
use super::vote_check::{READERS_MAX, Readers, VoteChecks};

/// Shared; cheap to clone.
#[derive(Clone)]
pub struct ReadRounds {
    group: Group,
    exec: Exec,
    counts: Arc<ReplicaCounts>,
    /// Those who wait for a vote check.
    readers: Arc<Readers>,
    /// Those who wait for a ReadIndex round.
    gathering: Arc<Mutex<Gathering>>,
}

#[derive(Default)]
struct Gathering {
    running: bool,
    waiting: Vec<oneshot::Sender<Result<Confirmed, ConfirmError>>>,
}

impl ReadRounds {
    pub fn new(group: Group, exec: Exec, counts: Arc<ReplicaCounts>, checks: VoteChecks) -> ReadRounds {
        let readers = Readers::new(group.clone(), checks);
        ReadRounds { group, exec, counts, readers, gathering: Arc::default() }
    }

    /// Returns once this replica may answer a linearizable read from what it has applied; `None` if too many
    /// wait.
    pub async fn join(&self) -> Option<Result<Confirmed, ConfirmError>> {
        let leadership = planted(Bug::ReadWithoutRound).then(|| self.group.leadership());
        if let Some(leadership) = leadership.filter(|leadership| leadership.here) {
            return Some(Ok(Confirmed { term: leadership.term, ..Confirmed::default() }));
        }
        match self.readers.join().await? {
            Some(confirmed) if self.group.has_applied(confirmed.index).await => Some(Ok(confirmed)),
            Some(_) => Some(Err(ConfirmError::NotLeader { node: None })),
            // In a box: few come here, and the future of each read would have room for it.
            None => Box::pin(self.join_index_round()).await,
        }
    }

    /// Readers that wait for the next round.
    pub fn waiting(&self) -> usize {
        self.readers.waiting() + self.gathering.lock().waiting.len()
    }

    async fn join_index_round(&self) -> Option<Result<Confirmed, ConfirmError>> {
        let (sender, receiver) = oneshot::channel();
        let start = {
            let mut gathering = self.gathering.lock();
            if gathering.waiting.len() >= READERS_MAX {
                return None;
            }
            gathering.waiting.push(sender);
            !std::mem::replace(&mut gathering.running, true)
        };
        if start {
            self.exec.spawn(self.clone().run());
        }
        Some(receiver.await.unwrap_or_else(|_| Err(ConfirmError::Stopped("the read round ended".to_owned()))))
    }

    async fn run(self) {
        loop {
            let readers = {
                let mut gathering = self.gathering.lock();
                if gathering.waiting.is_empty() {
                    gathering.running = false;
                    return;
                }
                std::mem::take(&mut gathering.waiting)
            };
            let begin = Instant::now();
            let confirmed = self.group.confirm().await;
            self.counts.round_seconds.observe_time(begin.elapsed());
            self.counts.round_reads.observe(readers.len() as u64);
            for reader in readers {
                // A reader that has given up does not matter.
                let _ = reader.send(confirmed.clone());
            }
        }
    }
}

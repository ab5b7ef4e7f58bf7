//! Deleted collections, for the garbage collector of their pages. A dropped entry only delays that work.

use std::collections::VecDeque;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Deletions that wait for the collector. Further ones are left to its periodic scan.
const WAITING_MAX: usize = 1024;

/// The deletion of a collection's head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    pub shard: ShardId,
    pub key: Key,
    pub at: Timestamp,
}

/// Collections that the stores of a node have recently deleted.
#[derive(Debug, Default)]
pub struct Deletions {
    waiting: Mutex<VecDeque<Deletion>>,
    added: Notify,
}

impl Deletions {
    pub async fn next(&self) -> Deletion {
        loop {
            if let Some(deletion) = self.waiting.lock().pop_front() {
                return deletion;
            }
            self.added.notified().await;
        }
    }

    pub(crate) fn add(&self, deletion: impl FnOnce() -> Deletion) {
        let mut waiting = self.waiting.lock();
        if waiting.len() < WAITING_MAX {
            waiting.push_back(deletion());
            self.added.notify_one();
        }
    }
}

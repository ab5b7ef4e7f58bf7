//! Signs of life of coordinators whose transactions are so large that they may take longer than locks are left alone.
//!
//! Promises: what a dead one has locked is free as soon as ever. Does not: decide anything, or outlive a process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use nodenomad_model::key::Key;
use nodenomad_model::txn::{LOCK_LIMIT_MS, TxnId};
use nodenomad_net::wire::Fate;

use super::Transactions;

const EVERY: Duration = Duration::from_secs(1);
const COUNTS_FOR: Duration = Duration::from_millis(LOCK_LIMIT_MS);

/// When coordinators were last heard, of transactions whose home is led here. Each node carries out few large ones at a
/// time, which bounds them.
#[derive(Clone, Default)]
pub struct Heartbeats(Arc<Mutex<BTreeMap<TxnId, Instant>>>);

impl Heartbeats {
    pub fn note(&self, id: TxnId) {
        let mut heard = self.0.lock();
        heard.retain(|_, at| at.elapsed() < COUNTS_FOR);
        heard.insert(id, Instant::now());
    }

    pub fn is_alive(&self, id: TxnId) -> bool {
        self.0.lock().get(&id).is_some_and(|at| at.elapsed() < COUNTS_FOR)
    }
}

impl Transactions {
    /// Does `work`, and tells the transaction's home meanwhile that it does.
    pub(super) async fn with_heartbeats<T>(&self, id: TxnId, home: &Key, work: impl Future<Output = T>) -> T {
        let (transaction, home) = (Some(id.to_wire()), home.to_bytes());
        let heartbeat = Fate { transaction, home, heartbeat: true, ..Fate::default() };
        let beat = async {
            loop {
                let sent = self.ask_fate(heartbeat.clone(), Instant::now() + EVERY);
                let _ = tokio::join!(biased; sent, sleep(EVERY)); // the next one may get there
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = beat => never,
        }
    }
}

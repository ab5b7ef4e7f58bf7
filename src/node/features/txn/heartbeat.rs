//! Coordinator heartbeats, which keep a large transaction from being aborted when it takes longer than the
//! lock timeout.
//!
//! Guarantees: heartbeats do not delay the release of a crashed coordinator's locks. They decide no outcome
//! and are kept only in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::data::key::Key;
use nodenomad_model::shard::txn::{LOCK_LIMIT_MS, TxnId};
use nodenomad_net::wire::TxnStatusRequest;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::TxnCoordinator;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_TTL: Duration = Duration::from_millis(LOCK_LIMIT_MS);

/// The time of the last heartbeat of each transaction whose primary shard this node leads. The map is bounded
/// because each node coordinates only a few large transactions at a time.
#[derive(Clone, Default)]
pub struct Heartbeats(Arc<Mutex<BTreeMap<TxnId, Instant>>>);

impl Heartbeats {
    pub fn record(&self, id: TxnId) {
        let mut last_seen = self.0.lock();
        last_seen.retain(|_, at| at.elapsed() < HEARTBEAT_TTL);
        last_seen.insert(id, Instant::now());
    }

    pub fn is_alive(&self, id: TxnId) -> bool {
        self.0.lock().get(&id).is_some_and(|at| at.elapsed() < HEARTBEAT_TTL)
    }
}

impl TxnCoordinator {
    /// Runs `work` while sending heartbeats to the transaction's primary shard.
    pub(super) async fn with_heartbeats<T>(
        &self,
        id: TxnId,
        primary: &Key,
        work: impl Future<Output = T>,
    ) -> T {
        let (transaction, primary) = (Some(id.to_wire()), primary.to_bytes());
        let heartbeat =
            TxnStatusRequest { transaction, home: primary, heartbeat: true, ..TxnStatusRequest::default() };
        let beat = async {
            loop {
                let sent = self.request_status(heartbeat.clone(), Instant::now() + HEARTBEAT_INTERVAL);
                let _ = tokio::join!(biased; sent, sleep(HEARTBEAT_INTERVAL)); // ignore failures: the next heartbeat may arrive
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = beat => never,
        }
    }
}

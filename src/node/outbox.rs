//! The node's link to its outbox of available writes.
//!
//! The outbox is a client of the cluster, so it lives in a crate above this one and registers itself here. The node
//! passes it the requests that it has authorized, and reads its figures for status reports and metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wire::Transaction;
use nodenomad_net::wire::{
    AcceptResult, AvailableWrite, ClassChange, Failure, OutboxReply, OutboxStatus, outbox_request,
};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

/// What the node needs from its outbox.
pub trait OutboxService: Send + Sync + 'static {
    /// Serves a request. `user` is `None` if the caller needs no permissions.
    fn serve(
        self: Arc<Self>,
        user: Option<String>,
        request: outbox_request::Body,
    ) -> BoxFuture<'static, Result<OutboxReply, Failure>>;

    /// Evaluates a write to a key without `writes=available` in the snapshot at `at`, and changes nothing. Returns the
    /// transaction that applies the write, and the result that holds if the transaction commits.
    fn prepare(
        self: Arc<Self>,
        write: AvailableWrite,
        at: Timestamp,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(Transaction, AcceptResult), Failure>>;

    /// Returns the refusal that a write to a key with `writes=available` would get before it is accepted.
    fn check_ahead(&self, write: AvailableWrite) -> Result<(), Failure>;

    /// Whether a change would give `writes=available` to a stream with consumer groups. False if the keys cannot be read.
    fn cuts_off_consumers(self: Arc<Self>, change: ClassChange) -> BoxFuture<'static, bool>;

    fn status(&self) -> OutboxStatus;
}

/// The registered outbox, and its counters.
#[derive(Debug, Default)]
pub struct OutboxLink {
    /// Weak, because the outbox refers to the node.
    service: Mutex<Option<Weak<dyn OutboxService>>>,
    contact_ms: AtomicU64,
    /// Writes that were committed while their client waited.
    pub committed: Counter,
    /// Writes that were acknowledged before their delivery.
    pub accepted: Counter,
    /// Requests that were refused because the outbox was full.
    pub full: Counter,
    /// Operations that this node has delivered.
    pub delivered: Counter,
    /// Delivered operations that met a write which they had not observed.
    pub conflicts: Counter,
    /// Dead letters that this node has written.
    pub dead_letters: Counter,
}

impl OutboxLink {
    pub fn register(&self, service: Weak<dyn OutboxService>) {
        *self.service.lock() = Some(service);
    }

    /// The outbox, unless it has not started yet or has stopped.
    pub fn service(&self) -> Option<Arc<dyn OutboxService>> {
        self.service.lock().as_ref()?.upgrade()
    }

    /// The figures of the outbox, or `None` if it is empty.
    pub fn status(&self) -> Option<OutboxStatus> {
        Some(self.service()?.status()).filter(|status| status.pending + status.copies > 0)
    }

    /// Records that the node was in contact with a quorum at this cluster time.
    pub fn record_contact(&self, at_ms: u64) {
        self.contact_ms.store(at_ms, Ordering::Relaxed);
    }

    /// The time of the last contact with a quorum, or 0 if there was none since the node started.
    pub fn contact_ms(&self) -> u64 {
        self.contact_ms.load(Ordering::Relaxed)
    }
}

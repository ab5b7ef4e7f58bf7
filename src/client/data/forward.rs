//! Requests that a gateway forwards for its callers, with the caller's own time limit and write identity.
//!
//! Operations are in their wire form, so that the gateway can use conditions and read sets in any combination.

use std::sync::Arc;
use std::time::Duration;

pub use super::txn::Committed;
use crate::error::Error;
use crate::kv::Client;
use crate::local_node::CallerWriteId;
pub use crate::request::write::WriteOutcome;
use nodenomad_model::wire::{Operation, Transaction};

impl Client {
    /// Returns a clone of this client whose operations have another time limit.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client(Arc::new(self.0.for_request(timeout, None)), self.1)
    }

    /// Returns a clone of this client for exactly one write or commit, which is sent under `id`. The client never
    /// continues under another identity; it returns a retryable error instead.
    #[doc(hidden)]
    pub fn with_write_id(&self, id: CallerWriteId) -> Client {
        Client(Arc::new(self.0.for_request(self.0.timeout, Some(id))), self.1)
    }

    /// Applies one operation, with its condition.
    #[doc(hidden)]
    pub async fn forward_write(&self, operation: Operation) -> Result<WriteOutcome, Error> {
        self.write(&[operation]).await
    }

    /// Commits a transaction. Does not retry after a conflict.
    #[doc(hidden)]
    pub async fn forward_commit(&self, transaction: Transaction) -> Result<Committed, Error> {
        self.commit_wire(transaction, |_| Ok(())).await
    }
}

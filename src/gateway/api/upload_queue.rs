//! Bounds the uploads of an HTTP/2 connection that wait for memory.
//!
//! An upload that waits is not read, so its data occupies up to one stream window of the connection's flow-control
//! window. The connection's window exceeds the windows of [`WAITING_UPLOADS_MAX`] streams, so the other requests always
//! make progress. An upload that finds the queue full is refused at once, and the client can retry it.

use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};

/// The maximum number of waiting uploads on one connection.
pub const WAITING_UPLOADS_MAX: usize = 4;
/// The maximum number of waiting uploads on a node, not counting the first of each connection. No budget covers the
/// data that they have already sent.
pub const NODE_WAITING_UPLOADS_MAX: usize = 64;

/// The queue of one connection. The server stores it in the extensions of each request.
pub struct UploadQueue {
    connection: Semaphore,
    node: Arc<Semaphore>,
}

impl UploadQueue {
    /// `node` has [`NODE_WAITING_UPLOADS_MAX`] permits, which all connections share.
    pub fn new(node: Arc<Semaphore>) -> UploadQueue {
        UploadQueue { connection: Semaphore::new(WAITING_UPLOADS_MAX), node }
    }

    /// Returns the permits that an upload holds while it waits, or `None` if the queue is full.
    pub(super) fn enter(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        let own = self.connection.try_acquire().ok()?;
        let has_others = self.connection.available_permits() < WAITING_UPLOADS_MAX - 1;
        Some([own, self.node.try_acquire_many(u32::from(has_others)).ok()?])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_upload_of_a_connection_waits_without_a_permit_of_the_node() {
        let node = Arc::new(Semaphore::new(WAITING_UPLOADS_MAX));
        let [first, second] = [(); 2].map(|()| UploadQueue::new(Arc::clone(&node)));
        let waiting: Vec<_> = std::iter::from_fn(|| first.enter()).collect();
        let others: Vec<_> = std::iter::from_fn(|| second.enter()).collect();
        assert_eq!((waiting.len(), others.len()), (WAITING_UPLOADS_MAX, 2));
        drop(waiting);
        assert!(second.enter().is_some());
    }
}

//! The memory budget for commands that are buffered while a connection's replies cannot be written.
//!
//! Many clients send a whole pipeline before they read a reply. If the gateway stopped reading when its send buffer is
//! full, both sides would wait until the client times out and sends the pipeline again. So the gateway keeps reading,
//! but executes nothing until the client reads. It buffers commands, not replies, because a short command can have a
//! very large reply. Past the budget, TCP backpressure applies.

use std::sync::atomic::{AtomicUsize, Ordering};

pub const CONNECTION_MAX_BYTES: usize = 64 << 20;
pub const NODE_MAX_BYTES: usize = 128 << 20;

/// The bytes that all connections of a gateway have reserved.
#[derive(Default)]
pub struct Budget(AtomicUsize);

/// One connection's share. Dropping it returns the bytes.
pub struct Reservation<'b> {
    budget: &'b Budget,
    bytes: usize,
}

impl Budget {
    pub fn reservation(&self) -> Reservation<'_> {
        Reservation { budget: self, bytes: 0 }
    }
}

impl Reservation<'_> {
    /// Sets the reservation to `bytes`. Returns false, and changes nothing, if that would exceed a limit.
    pub fn resize(&mut self, bytes: usize) -> bool {
        // The usual case, which must not touch the shared counter.
        if bytes == self.bytes {
            return true;
        }
        let resized =
            |total: usize| Some(total - self.bytes + bytes).filter(|total| *total <= NODE_MAX_BYTES);
        let fits = bytes <= CONNECTION_MAX_BYTES
            && self.budget.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, resized).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_budget() {
        let budget = Budget::default();
        let [mut first, mut second, mut third] = [(); 3].map(|()| budget.reservation());
        assert!(!first.resize(CONNECTION_MAX_BYTES + 1));
        assert!(first.resize(CONNECTION_MAX_BYTES) && second.resize(NODE_MAX_BYTES - CONNECTION_MAX_BYTES));
        assert!(!third.resize(1));
        assert!(first.resize(CONNECTION_MAX_BYTES - 1) && third.resize(1) && !third.resize(2));
        drop(second);
        assert!(third.resize(CONNECTION_MAX_BYTES));
    }
}

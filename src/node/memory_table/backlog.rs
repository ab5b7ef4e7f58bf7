//! The progress of a table's copy: how far the scan has come, and which keys have changed behind it.
//!
//! Only keys are recorded. A key that changes many times is copied once, with its latest value.

use std::collections::BTreeSet;

/// Maximum memory for the changed keys, in bytes. Beyond it, the copy fails.
pub const BACKLOG_MAX_BYTES: usize = 64 << 20;
/// The memory of a recorded key besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 48;

pub(crate) struct Backlog {
    /// The key at which the scan continues, or `None` once it has reached the end.
    pub next: Option<Vec<u8>>,
    changed: BTreeSet<Box<[u8]>>,
    bytes: usize,
}

impl Backlog {
    pub fn new() -> Backlog {
        Backlog { next: Some(Vec::new()), changed: BTreeSet::new(), bytes: 0 }
    }

    /// Records that a key was written or removed. Returns false if the backlog is full.
    pub fn record(&mut self, key: &[u8]) -> bool {
        if self.next.as_deref().is_none_or(|next| key < next) && self.changed.insert(key.into()) {
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
        self.bytes <= BACKLOG_MAX_BYTES
    }

    pub fn pop(&mut self) -> Option<Box<[u8]>> {
        self.changed.pop_first().inspect(|key| self.bytes -= key.len() + KEY_OVERHEAD_BYTES)
    }
}

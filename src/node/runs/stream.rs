//! Reads the bytes of a run without decoding them, and verifies them against the run's hash.
//!
//! The receiver of a snapshot passes the bytes through a [`HashCheck`]. A scrub reads the chunks of a [`RunStream`] at its
//! own pace, and drops them. The bytes include any rows outside a shard's bounds.

use std::sync::Arc;

use bytes::Bytes;

use super::description::RunDescription;
use super::error::RunError;
use super::run::{ReadMode, Run};

/// Compares a sequence of chunks with the description of a run.
#[derive(Default)]
pub struct HashCheck {
    hasher: blake3::Hasher,
}

/// The bytes of a run, in order.
pub struct RunStream {
    run: Arc<Run>,
    check: HashCheck,
}

impl HashCheck {
    pub fn add(&mut self, chunk: &[u8]) {
        self.hasher.update(chunk);
    }

    /// The total size of the chunks so far.
    pub fn bytes(&self) -> u64 {
        self.hasher.count()
    }

    /// Whether the chunks so far are exactly the described run.
    pub fn matches(&self, description: &RunDescription) -> bool {
        self.bytes() == description.file_bytes
            && self.hasher.finalize().as_bytes()[..] == description.hash[..]
    }
}

impl RunStream {
    pub fn new(run: Arc<Run>) -> RunStream {
        RunStream { run, check: HashCheck::default() }
    }

    /// Returns the next `max_bytes` or fewer, or `None` once all bytes have been returned and verified.
    ///
    /// # Errors
    /// `Damaged` instead of the last chunk if the hash is wrong, and instead of any chunk that is unreadable. Also `Io`.
    pub fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Bytes>, RunError> {
        let description = self.run.description();
        let start = self.check.bytes();
        let end = start.saturating_add(max_bytes.max(1) as u64).min(description.file_bytes);
        let chunk = (start < end).then(|| self.run.read(start..end, ReadMode::Bulk)).transpose()?;
        self.check.add(chunk.as_deref().unwrap_or_default());
        if end == description.file_bytes && !self.check.matches(description) {
            return Err(self.run.damaged("it has the wrong hash"));
        }
        Ok(chunk)
    }
}

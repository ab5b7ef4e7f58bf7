//! The window of a proposer: its entries in flight, and whether the next entry may overlap them.
//!
//! Where processors or disks limit the commits, fewer and larger entries are faster, so a shard has one entry in
//! flight. Entries overlap only while the round trip to a quorum is long and takes most of a commit's time.

use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::version::ClusterVersion;
use nodenomad_net::fault::{Knob, knob};
use tokio::time::Instant;

use crate::raft::distance::LONG_ROUND_TRIP;

/// With this many entries per round trip, a write waits for its entry for 4% of a round trip on average.
const ENTRIES_PER_ROUND_TRIP: u32 = 12;
const ENTRIES_MAX: usize = 2 * ENTRIES_PER_ROUND_TRIP as usize;
/// With more bytes in flight, another entry would probably wait for bandwidth.
const BYTES_MAX: usize = 256 << 10;

/// An entry that has no outcome yet.
pub struct Flight {
    /// A lower bound on the entry's timestamps.
    pub stamp: Timestamp,
    pub version: ClusterVersion,
    pub writes: usize,
    pub bytes: usize,
}

#[derive(Default)]
pub struct InFlight {
    /// True while the next entry takes its timestamp.
    pub is_stamping: bool,
    /// In the order of their timestamps.
    pub entries: Vec<Flight>,
    last_commit: Duration,
}

impl InFlight {
    /// Returns true if all timestamps in flight are above `at`.
    pub fn is_above(&self, at: Timestamp) -> bool {
        !self.is_stamping && self.entries.first().is_none_or(|first| first.stamp > at)
    }

    pub fn end(&mut self, stamp: Timestamp, began: Instant) {
        self.entries.retain(|entry| entry.stamp != stamp);
        self.last_commit = began.elapsed();
    }

    /// The interval between overlapping entries, or `None` if the next entry must wait for the outcome of this one.
    pub fn spacing(&self, round_trip: Duration) -> Option<Duration> {
        match knob(Knob::ProposalSpacingMs, usize::MAX) {
            usize::MAX => (round_trip >= LONG_ROUND_TRIP && self.last_commit < 2 * round_trip)
                .then(|| round_trip / ENTRIES_PER_ROUND_TRIP),
            forced_ms => Some(Duration::from_millis(forced_ms as u64)),
        }
    }

    /// Returns true if another entry fits, and at most `writes_max` writes are in flight.
    pub fn has_capacity(&self, writes_max: usize) -> bool {
        self.entries.len() < ENTRIES_MAX
            && self.entries.iter().map(|entry| entry.writes).sum::<usize>() <= writes_max
            && self.entries.iter().map(|entry| entry.bytes).sum::<usize>() < BYTES_MAX
    }
}

//! Version vectors, which decide whether two writes were concurrent.
//!
//! A shard's log has one order, so one timestamp describes everything that a writer saw of other nodes' writes. Its own
//! node's earlier writes are delivered first, and count as observed. A vector keeps one entry for each write that no
//! later write has observed, which is at most one for each node and kind.
//!
//! A transaction does not know its commit timestamp. Its entries are stored without one, and take the timestamp of the
//! vector's row when they are read.

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::{VersionEntry, VersionKind, VersionVector};
use prost::Message;

/// The timestamp of rows and entries that the current transaction writes.
pub const UNCOMMITTED: Timestamp = Timestamp::MAX;

/// The causal context of a write.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    pub node: u64,
    /// [`Timestamp::MAX`] for an ordinary write, which supersedes everything.
    pub observed: Timestamp,
    pub time_ms: u64,
}

/// How a put or delete relates to the current value of a register.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict {
    /// The write observed the current value.
    Supersedes,
    /// The write replaces this concurrent write.
    Wins(VersionEntry),
    /// A concurrent write was accepted later, and stays.
    Loses,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Vector(Vec<VersionEntry>);

impl Context {
    pub fn is_ordinary(&self) -> bool {
        self.observed == Timestamp::MAX
    }

    fn observes(&self, entry: &VersionEntry) -> bool {
        entry.node == self.node || entry.stamp <= self.observed.0
    }

    fn entry(&self, kind: VersionKind) -> VersionEntry {
        VersionEntry { node: self.node, stamp: UNCOMMITTED.0, time_ms: self.time_ms, kind: kind.into() }
    }
}

impl Vector {
    pub fn decode(value: &Bytes, row_stamp: Timestamp) -> Option<Vector> {
        let mut entries = VersionVector::decode(value.clone()).ok()?.entries;
        entries.iter_mut().filter(|entry| entry.stamp == 0).for_each(|entry| entry.stamp = row_stamp.0);
        Some(Vector(entries))
    }

    /// Returns `None` for an empty vector, which needs no row.
    pub fn encode(mut self) -> Option<Bytes> {
        self.0.iter_mut().filter(|entry| entry.stamp == UNCOMMITTED.0).for_each(|entry| entry.stamp = 0);
        (!self.0.is_empty()).then(|| VersionVector { entries: self.0 }.encode_to_vec().into())
    }

    /// Whether a write that changed the value is unknown to `context`.
    pub fn has_unobserved(&self, context: &Context) -> bool {
        self.0.iter().any(|entry| entry.kind() != VersionKind::VersionExpiry && !context.observes(entry))
    }

    /// Whether a write that set the time to live is unknown to `context`.
    pub fn has_unobserved_expiry(&self, context: &Context) -> bool {
        self.0.iter().any(|entry| entry.kind() != VersionKind::VersionUpdate && !context.observes(entry))
    }

    /// Records a write in place of those of the same kind that it observed.
    pub fn record(&mut self, context: &Context, kind: VersionKind) {
        self.0
            .retain(|entry| entry.kind() != kind || !(context.observes(entry) || planted(Bug::SingleEntry)));
        self.0.push(context.entry(kind));
    }

    /// Removes the writes that `context` observed, and returns whether that were all of them.
    pub fn remove_observed(&mut self, context: &Context) -> bool {
        self.0.retain(|entry| !context.observes(entry));
        self.0.is_empty()
    }

    /// Decides a put or delete by last-writer-wins, and records it unless it loses.
    pub fn replace(&mut self, context: &Context) -> Verdict {
        let last = self.0.iter().find(|entry| entry.kind() == VersionKind::VersionReplace).copied();
        let mut own = context.entry(VersionKind::VersionReplace);
        let rival = match last {
            Some(last) if context.observes(&last) => {
                // Otherwise a slow clock would let this write lose against one that its predecessor has beaten.
                own.time_ms = own.time_ms.max(last.time_ms);
                None
            }
            Some(last) if (last.time_ms, last.node) > (own.time_ms, own.node) => return Verdict::Loses,
            last => last,
        };
        let is_lost =
            |entry: &&VersionEntry| entry.kind() == VersionKind::VersionUpdate && !context.observes(entry);
        let rival = rival.or_else(|| self.0.iter().find(is_lost).copied());
        self.0 = vec![own];
        rival.map_or(Verdict::Supersedes, Verdict::Wins)
    }

    /// Attributes the value to no node, after a merge function has combined two writes. Neither writer has seen it.
    pub fn mark_merged(&mut self) {
        for entry in self.0.iter_mut().filter(|entry| entry.kind() == VersionKind::VersionReplace) {
            (entry.node, entry.stamp) = (0, UNCOMMITTED.0);
        }
    }
}

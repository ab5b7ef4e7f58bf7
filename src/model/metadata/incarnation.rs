//! Node incarnations: distinguish a normal restart from a node whose disk was rolled back or cloned.
//!
//! Guarantees: a node that restarts on its own disk is never behind the state that other nodes have seen.
//! This module does not persist or send anything; `node::liveness::incarnation` does.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

/// One run of a node's process, and the progress of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The incarnation number, which increases with each start.
    pub number: u64,
    /// A random value generated at startup. It distinguishes clones of one disk, which start with the same
    /// number.
    pub drawn: u64,
    /// The log generation. It increases when the node detects that it has lost its log, so that no peer
    /// relies on the old log's contents.
    pub log: u64,
    /// The end position of the log when this incarnation started. Within one log generation, positions only
    /// increase, across all incarnations.
    pub began_at: u64,
    /// The current end position of the log.
    pub reaches: u64,
}

impl Incarnation {
    /// Returns true if this incarnation has lost state that the node had when it was `seen`, or if another
    /// process runs with the same node identity.
    pub fn is_behind(&self, seen: &Incarnation) -> bool {
        let has_less = |reaches| (self.log, reaches) < (seen.log, seen.reaches);
        match self.number.cmp(&seen.number) {
            Ordering::Less => true,
            Ordering::Equal => self.drawn != seen.drawn || has_less(self.reaches),
            Ordering::Greater => has_less(self.began_at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(number: u64, drawn: u64, began_at: u64, reaches: u64) -> Incarnation {
        Incarnation { number, drawn, log: 1, began_at, reaches }
    }

    #[test]
    fn only_rollbacks_and_clones_are_behind() {
        let seen = incarnation(5, 77, 100, 200);
        let cases = [
            (incarnation(5, 77, 100, 200), false, "the same"),
            (incarnation(5, 77, 100, 300), false, "the node has written since"),
            (incarnation(6, 78, 250, 250), false, "the node was restarted"),
            (incarnation(9, 78, 200, 900), false, "restarted several times without further writes"),
            (incarnation(4, 76, 50, 100), true, "an older process: a clone was started since"),
            (incarnation(5, 78, 100, 200), true, "a clone with the same incarnation number"),
            (incarnation(5, 77, 100, 150), true, "a machine restored from a memory snapshot"),
            (incarnation(6, 78, 150, 900), true, "a disk rolled back to incarnation 5 and restarted"),
        ];
        for (now, is_behind, what) in cases {
            assert_eq!(now.is_behind(&seen), is_behind, "{what}");
        }
        assert!(
            !Incarnation { log: 2, ..incarnation(6, 78, 0, 0) }.is_behind(&seen),
            "a new log generation was started"
        );
    }
}

//! The ledger of held shards: what the planner must leave alone, why, and until when.
//!
//! Every automatic change asks [`Ledger::allows`], and [`Hold::forbids`] is the one table of which reason stops which
//! change. No hold delays a repair, a drain or a move for a class. For example, after `nomad migrate` the shard has a
//! [`Hold::ManualMove`] for an hour, and `nomad why` says so.
//!
//! The ledger is not stored. Every node tracks the manual moves, so that they outlast an election of the meta leader.

use std::collections::BTreeMap;
use std::mem::discriminant;

use super::placement::Reason;
use crate::id::{NodeId, ShardId};
use crate::metadata::map::ShardMap;
use crate::wire::JobRecord;

const MINUTE_MS: u64 = 60_000;
/// How long the planner does not reverse an operator's move, or repeat a migration that was reverted.
pub const MOVE_HOLD_MS: u64 = 60 * MINUTE_MS;

/// A kind of automatic change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A leadership transfer for load.
    LoadTransfer,
    /// A leadership transfer by count, or to another region.
    SpreadTransfer,
    /// A migration for load, size or count.
    Move,
    /// A migration that prepares a merge.
    Colocation,
    /// A split whose parts are meant to move.
    BalanceSplit,
    /// A split at `split_bytes` or `split_per_s`.
    LimitSplit,
    /// A merge with a neighbor.
    Merge,
}

/// Why a shard is held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hold {
    /// An operator's plan still has to move the shard.
    Plan,
    /// The shard is being recovered after the loss of its quorum.
    Recovery,
    /// An undo or a lagging feed needs the shard's history. A merged shard keeps only the history that both shards have.
    History,
    /// The shard and its neighbor are being brought to the same nodes.
    Merge,
    /// An operator has moved a replica.
    ManualMove,
    /// A migration was canceled or undone, or has failed.
    Reverted,
    /// An operator has chosen the leader.
    ChosenLeader,
    /// A replica is marked as damaged, which the planner does not see.
    MarkedReplica,
    /// No report has confirmed a transfer to this node. Each failed transfer pauses its shard.
    Unconfirmed(NodeId),
    /// The planner has placed the leader.
    Transferred,
    /// A split was refused for this reason.
    SplitRefused(String),
    /// A merge with the right neighbor was refused or abandoned for this reason.
    MergeRefused(String),
}

impl Hold {
    /// Returns true if a shard with this hold must not undergo `change`.
    pub fn forbids(&self, change: Change) -> bool {
        use Change::{BalanceSplit, Colocation, LimitSplit, LoadTransfer, Merge, Move, SpreadTransfer};
        match self {
            Hold::Plan | Hold::Recovery => {
                matches!(change, Move | Colocation | BalanceSplit | LimitSplit | Merge)
            }
            Hold::History | Hold::MergeRefused(_) => change == Merge,
            // The parts of a split would not be held.
            Hold::Merge => matches!(change, Move | BalanceSplit),
            Hold::ManualMove | Hold::Reverted => matches!(change, Move | Colocation | BalanceSplit),
            Hold::ChosenLeader | Hold::MarkedReplica | Hold::Unconfirmed(_) => {
                matches!(change, LoadTransfer | SpreadTransfer)
            }
            Hold::Transferred => change == SpreadTransfer,
            Hold::SplitRefused(_) => matches!(change, BalanceSplit | LimitSplit),
        }
    }

    /// Returns `None` for a hold that ends with its cause.
    fn duration_ms(&self) -> Option<u64> {
        match self {
            Hold::Plan | Hold::Recovery | Hold::History | Hold::Merge => None,
            Hold::ManualMove | Hold::Reverted => Some(MOVE_HOLD_MS),
            Hold::ChosenLeader | Hold::MarkedReplica | Hold::Transferred => Some(MINUTE_MS),
            Hold::Unconfirmed(_) => Some(15_000),
            Hold::SplitRefused(_) | Hold::MergeRefused(_) => Some(30_000),
        }
    }

    /// Returns what does not happen, and why.
    fn describe(&self) -> (&'static str, String) {
        let (moved, led) = ("is not rebalanced", "keeps its leader");
        let (effect, cause) = match self {
            Hold::Plan => {
                ("is not rebalanced, split or merged", "until a plan has moved it: nomad migrate plans")
            }
            Hold::Recovery => ("is not rebalanced, split or merged", "until its recovery has ended"),
            Hold::History => {
                ("is not merged", "while an undo or a feed needs its history: nomad job ls; nomad feed ls")
            }
            Hold::Merge => (moved, "until it has merged with its neighbor"),
            Hold::ManualMove => (moved, "because an operator has moved it"),
            Hold::Reverted => (moved, "because its migration was canceled or undone, or has failed"),
            Hold::ChosenLeader => (led, "because an operator has chosen that leader"),
            Hold::MarkedReplica => (led, "because a replica is marked as damaged"),
            Hold::Unconfirmed(to) => return (led, format!("unless its transfer to {to} succeeds")),
            Hold::Transferred => (led, "unless the load changes, because the planner has just placed it"),
            Hold::SplitRefused(why) => {
                return ("is not split", format!("because an attempt has failed: {why}"));
            }
            Hold::MergeRefused(why) => {
                return ("is not merged", format!("because an attempt has failed: {why}"));
            }
        };
        (effect, cause.to_owned())
    }
}

/// The holds of all shards. Times come from a monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// A shard has at most one hold of each kind, with its end.
    holds: BTreeMap<ShardId, Vec<(Hold, Option<u64>)>>,
    members: usize,
}

impl Ledger {
    /// Holds a shard for as long as the reason requires.
    pub fn hold(&mut self, shard: ShardId, hold: Hold, now_ms: u64) {
        let end_ms = hold.duration_ms().map(|duration_ms| now_ms + duration_ms);
        self.insert(shard, hold, end_ms);
    }

    /// Replaces all holds of one kind. Each shard comes with the end of its hold, if that is known.
    pub fn replace(&mut self, hold: &Hold, shards: impl IntoIterator<Item = (ShardId, Option<u64>)>) {
        self.release(|_, other, _| other == hold);
        shards.into_iter().for_each(|(shard, end_ms)| self.insert(shard, hold.clone(), end_ms));
    }

    fn insert(&mut self, shard: ShardId, hold: Hold, end_ms: Option<u64>) {
        let holds = self.holds.entry(shard).or_default();
        holds.retain(|(other, _)| discriminant(other) != discriminant(&hold));
        holds.push((hold, end_ms));
    }

    /// Removes the holds for which `has_ended` returns true. Its last argument is the end of the hold.
    pub(super) fn release(&mut self, has_ended: impl Fn(ShardId, &Hold, Option<u64>) -> bool) {
        self.holds.retain(|shard, holds| {
            holds.retain(|(hold, end_ms)| !has_ended(*shard, hold, *end_ms));
            !holds.is_empty()
        });
    }

    /// Removes the expired holds, and adds the running manual moves. Earlier ones end when a node joins or leaves.
    pub fn observe(&mut self, map: &ShardMap, now_ms: u64) {
        let before = std::mem::replace(&mut self.members, map.members().count());
        let has_other_members = before != self.members;
        self.release(|_, hold, end_ms| {
            end_ms.is_some_and(|end_ms| end_ms <= now_ms) || has_other_members && *hold == Hold::ManualMove
        });
        for job in map.jobs().filter(|job| is_manual(job)) {
            self.hold(ShardId(job.shard), Hold::ManualMove, now_ms);
        }
    }

    /// Returns true if no hold forbids `change`.
    pub fn allows(&self, shard: ShardId, change: Change) -> bool {
        self.holds.get(&shard).is_none_or(|holds| holds.iter().all(|(hold, _)| !hold.forbids(change)))
    }

    /// Returns a sentence for each hold of a shard.
    pub fn explain(&self, shard: ShardId, now_ms: u64) -> Vec<String> {
        let sentence = |(hold, end_ms): &(Hold, Option<u64>)| {
            let (effect, cause) = hold.describe();
            match end_ms.map(|end_ms| end_ms.saturating_sub(now_ms).div_ceil(1000)) {
                None => format!("{shard} {effect} {cause}."),
                Some(left_s @ 0..120) => format!("{shard} {effect} for another {left_s} s, {cause}."),
                Some(left_s) => format!("{shard} {effect} for another {} min, {cause}.", left_s / 60),
            }
        };
        self.holds.get(&shard).into_iter().flatten().map(sentence).collect()
    }
}

/// Returns true for a migration that an operator has requested.
pub(super) fn is_manual(job: &JobRecord) -> bool {
    job.migration.is_some() && job.reason == Reason::Move.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::placement::tests::cluster::Cluster;

    const SHARD: ShardId = ShardId(1);

    #[test]
    fn each_hold_is_explained_until_it_ends() {
        let mut cluster = Cluster::single_node(1);
        let mut ledger = Ledger::default();
        ledger.observe(&cluster.map(), 0);
        for hold in [Hold::SplitRefused("a".into()), Hold::ManualMove, Hold::SplitRefused("b".into())] {
            ledger.hold(SHARD, hold, 0);
        }
        ledger.replace(&Hold::Merge, [(SHARD, None)]);
        assert_eq!(
            ledger.explain(SHARD, 1000),
            [
                "s1 is not rebalanced for another 59 min, because an operator has moved it.",
                "s1 is not split for another 29 s, because an attempt has failed: b.",
                "s1 is not rebalanced until it has merged with its neighbor.",
            ]
        );
        ledger.replace(&Hold::Merge, []);
        ledger.observe(&cluster.map(), 30_000);
        assert!(ledger.allows(SHARD, Change::LimitSplit) && !ledger.allows(SHARD, Change::Move));
        cluster.join(2, "");
        ledger.observe(&cluster.map(), 30_000);
        assert!(ledger.holds.is_empty(), "{ledger:?}");
    }
}

//! Failure detection by progress: decides whether a node can get the requests of a shard committed.
//!
//! A node cannot if most of the shard's voters are *unreachable*, or if the node is *lossy* and the other voters manage
//! without it. Neither rule depends on latency, so a busy processor, a full link or an election blocks nothing.
//!
//! ## Invariants and what guards each
//!
//! - Only lasting loss counts, and at most a minority is lossy: guarded by `tests::only_lasting_loss_of_a_minority_counts`.
//! - A lossy node keeps serving the shards that depend on it: guarded by `tests::a_shard_is_blocked_by_its_own_voters`.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::id::{NodeId, ShardId};

/// An outage of this length makes no peer unreachable.
pub const ISOLATED_AFTER: Duration = Duration::from_secs(2);
/// Covers the interval between two heartbeats, and their jitter.
const SILENCE_MARGIN: Duration = Duration::from_millis(750);
/// The time to connect to a process that has just started or joined.
const FIRST_CONTACT: Duration = Duration::from_secs(10);
/// Packet loss is averaged over this many samples.
const LOSS_SAMPLES: usize = 20;
/// The limit of one sample, so that a burst or a brief outage has little weight.
const SAMPLE_MAX_PERCENT: u64 = 50;
/// A node becomes lossy at this loss, and recovers below half of it.
const LOSSY_PERCENT: u32 = 15;
/// A lossy node loses at least this many times as much as the majority.
const LOSSY_FACTOR: u32 = 3;

/// The silence after which a peer is unreachable. `delay` is its recent response time, if it has ever responded.
pub fn silence_limit(delay: Option<Duration>) -> Duration {
    delay.map_or(FIRST_CONTACT, |delay| ISOLATED_AFTER + SILENCE_MARGIN + 2 * delay)
}

/// The moving average of the packet loss in one direction of a link.
#[derive(Debug, Default)]
pub struct PacketLoss {
    sent: u64,
    lost: u64,
    samples: [u32; LOSS_SAMPLES],
}

impl PacketLoss {
    /// Takes a sample from the totals of the link's open connections.
    pub fn record(&mut self, sent: u64, lost: u64) {
        let percent = (100 * lost.saturating_sub(self.lost)).checked_div(sent.saturating_sub(self.sent));
        self.samples.rotate_right(1);
        self.samples[0] = percent.unwrap_or(0).min(SAMPLE_MAX_PERCENT) as u32;
        self.sent = sent;
        self.lost = lost;
    }

    /// The average.
    pub fn percent(&self) -> u32 {
        self.samples.iter().sum::<u32>() / LOSS_SAMPLES as u32
    }
}

/// The loss with which a node reaches a majority, given the loss on its link to each other member.
pub fn majority_loss(mut links: Vec<u32>) -> u32 {
    links.push(0);
    links.sort_unstable();
    links[links.len() / 2]
}

/// Compares a node's [`majority_loss`] with that of each other member, where it is known.
pub fn is_lossy(own: u32, others: &[Option<u32>], was_lossy: bool) -> bool {
    let better = others.iter().flatten().filter(|other| **other <= own / LOSSY_FACTOR).count();
    let threshold = if was_lossy { LOSSY_PERCENT / 2 } else { LOSSY_PERCENT };
    own >= threshold && 2 * better > others.len() + 1
}

/// What a node concludes from its links. The default is a node that can commit to every shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The members that respond neither directly nor through a relay.
    pub unreachable: BTreeSet<NodeId>,
    /// The node reaches fewer than half of the members.
    pub is_minority: bool,
    /// See [`is_lossy`].
    pub is_lossy: bool,
    /// The shards whose requests the node cannot get committed.
    pub blocked: BTreeSet<ShardId>,
}

impl Verdict {
    /// Whether the fault is that of the node, rather than that of some shards.
    pub fn is_cut_off(&self) -> bool {
        self.is_minority || self.is_lossy
    }

    /// Whether a shard with these voters is blocked on the node `own`.
    pub fn blocks(&self, own: NodeId, voters: &[NodeId], leads: bool) -> bool {
        let reached = voters.iter().filter(|voter| !self.unreachable.contains(*voter)).count();
        let others = reached - usize::from(voters.contains(&own));
        let lacks_quorum = !voters.is_empty() && 2 * reached <= voters.len();
        lacks_quorum || self.is_lossy && !leads && 2 * others > voters.len()
    }

    /// Why shards are blocked, as a predicate of the node.
    pub fn cause(&self) -> &'static str {
        if self.is_lossy { "loses many packets to and from its peers" } else { "reaches no quorum" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_loss_of_a_minority_counts() {
        let percent = |lost_so_far: fn(u64) -> u64| {
            let mut loss = PacketLoss::default();
            (1..=12).for_each(|sample| loss.record(100 * sample, lost_so_far(sample)));
            loss.percent()
        };
        let heavy = percent(|sample| 30 * sample);
        let light = percent(|sample| sample);
        let outage = percent(|sample| 100 * sample.min(4));
        let clean = [Some(light); 2];
        assert_eq!([heavy, light, outage].map(|own| is_lossy(own, &clean, false)), [true, false, false]);
        assert!(is_lossy(heavy / 2, &clean, true));
        assert!(!is_lossy(heavy, &[Some(heavy); 2], true) && !is_lossy(heavy, &[Some(0), None], true));
        assert_eq!(
            [vec![], vec![30, 0], vec![30, 20], vec![0, 30, 30, 30]].map(majority_loss),
            [0, 0, 20, 30]
        );
    }

    #[test]
    fn a_shard_is_blocked_by_its_own_voters() {
        let own = NodeId(1);
        let shards = [[1, 2, 3], [1, 2, 4], [1, 4, 5]].map(|voters| voters.map(NodeId));
        let cut = Verdict { unreachable: [4, 5].map(NodeId).into(), ..Verdict::default() };
        assert_eq!(shards.map(|voters| cut.blocks(own, &voters, false)), [false, false, true]);
        let lossy = Verdict { is_lossy: true, ..cut };
        assert_eq!(shards.map(|voters| lossy.blocks(own, &voters, false)), [true, false, true]);
        assert!(!lossy.blocks(own, &shards[0], true) && !lossy.blocks(own, &[own], false));
    }
}

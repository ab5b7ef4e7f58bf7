//! Finds the voters that the leaders on this node cannot count on.
//!
//! A voter is *lagging* if the link to its node has been down for [`LAGGING_AFTER`], or if it lacks entries and its match
//! index has not advanced for that long. A snapshot in progress counts as progress. Nothing here wakes a group: a
//! hibernating group has replicated its whole log, so only its links matter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_replication::replica::Replica;

const LAGGING_AFTER: Duration = Duration::from_secs(5);

/// Why a voter may be lagging.
#[derive(Clone, Copy, Debug)]
pub(super) enum Obstacle {
    LinkDownFor(Duration),
    BehindAt { matched_index: u64 },
}

/// Lists the obstacles of the voters of the shards that this node leads, by replica ID. `down` has the down links.
pub(super) fn obstacles(
    replicas: &[Arc<Replica>],
    down: &BTreeMap<NodeId, Duration>,
) -> Vec<(u64, Obstacle)> {
    let mut found = Vec::new();
    for replica in replicas {
        if (down.is_empty() && replica.group.is_asleep()) || !replica.group.leadership().here {
            continue;
        }
        let status = replica.group.status();
        for member in &status.membership.members {
            if member.replica == replica.id.0 || !status.membership.votes(member.replica) {
                continue;
            }
            let matched_index = status.matched.get(&member.replica).copied().unwrap_or(0);
            if let Some(duration) = down.get(&NodeId(member.node)) {
                found.push((member.replica, Obstacle::LinkDownFor(*duration)));
            } else if matched_index < status.last_index
                && !replica.group.is_asleep()
                && !replica.is_sending_snapshot(member.replica)
            {
                found.push((member.replica, Obstacle::BehindAt { matched_index }));
            }
        }
    }
    found
}

#[derive(Default)]
pub(super) struct VoterLag {
    /// The match index of each voter that is behind, and when it was first seen.
    behind: BTreeMap<u64, (u64, Duration)>,
    /// The replica IDs of the lagging voters.
    pub lagging: Vec<u64>,
}

impl VoterLag {
    /// `now` must not count this node's pauses.
    pub fn update(&mut self, now: Duration, obstacles: Vec<(u64, Obstacle)>) {
        let before = std::mem::take(self).behind;
        for (replica, obstacle) in obstacles {
            let duration = match obstacle {
                Obstacle::LinkDownFor(duration) => duration,
                Obstacle::BehindAt { matched_index } => {
                    let unchanged = before.get(&replica).filter(|(index, _)| *index == matched_index);
                    let since = unchanged.map_or(now, |(_, since)| *since);
                    self.behind.insert(replica, (matched_index, since));
                    now.saturating_sub(since)
                }
            };
            if duration >= LAGGING_AFTER {
                self.lagging.push(replica);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_voter_without_progress_is_lagging() {
        let mut lag = VoterLag::default();
        for second in 0..20 {
            let now = Duration::from_secs(second);
            let mut obstacles = vec![
                (1, Obstacle::BehindAt { matched_index: 7 }),
                (2, Obstacle::LinkDownFor(now)),
                (3, Obstacle::BehindAt { matched_index: second / 4 }),
            ];
            // This voter receives a snapshot every few seconds.
            obstacles.extend((second % 4 > 0).then_some((4, Obstacle::BehindAt { matched_index: 0 })));
            lag.update(now, obstacles);
            let expected: &[u64] = if now < LAGGING_AFTER { &[] } else { &[1, 2] };
            assert_eq!(lag.lagging, expected, "after {second} s");
        }
    }
}

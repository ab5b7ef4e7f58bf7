//! The latency breakdown of a request: when it reached each milestone, in a fixed array.
//!
//! Recording a milestone is one store. Only after the request has ended does the node decide whether the times are
//! worth keeping, and [`Milestones::stages`] then names the intervals between them. The stages always add up to the
//! whole time, also for a request that failed half way. This module reads no clock.

use std::time::Duration;

/// A point in the life of a request. A request skips those that do not apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Milestone {
    /// The node has decoded and authorized the request. All times count from here.
    Received,
    /// Admission control has let the request start.
    Admitted,
    /// A read is known to see all the data that its consistency level requires.
    Confirmed,
    /// A write has joined its shard's queue.
    Queued,
    /// The shard could propose an entry, but waits for the clients of its previous one.
    Delayed,
    /// The log entry with the write was handed to Raft.
    Proposed,
    /// The entry is on the leader's disk. Skipped if the followers formed a quorum first.
    Synced,
    /// The entry is on the disks of a quorum.
    Committed,
    /// The entry was applied on the leader.
    Applied,
    /// The response is ready.
    Answered,
}

const MILESTONES: [Milestone; 10] = {
    use Milestone::*;
    [Received, Admitted, Confirmed, Queued, Delayed, Proposed, Synced, Committed, Applied, Answered]
};
const NOT_REACHED: u32 = u32::MAX;

/// The stages that all writes of one log entry share.
pub const ENTRY_STAGES: [&str; 3] = ["fsync", "replicate", "apply"];

/// When a request reached each [`Milestone`], in microseconds since it was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Milestones([u32; MILESTONES.len()]);

impl Default for Milestones {
    /// A request that was just received.
    fn default() -> Milestones {
        let mut times = [NOT_REACHED; MILESTONES.len()];
        times[Milestone::Received as usize] = 0;
        Milestones(times)
    }
}

impl Milestones {
    /// Records a milestone, and forgets all later ones. A write that is queued again after a lock conflict
    /// therefore shows the stages of its last log entry.
    pub fn reach(&mut self, milestone: Milestone, after: Duration) {
        self.0[milestone as usize..].fill(NOT_REACHED);
        self.0[milestone as usize] = after.as_micros().min(u128::from(NOT_REACHED - 1)) as u32;
    }

    /// The latest milestone that was reached, and its time.
    pub fn last(&self) -> (Milestone, Duration) {
        let (milestone, us) = self.reached().last().expect("every request was received");
        (milestone, Duration::from_micros(us.into()))
    }

    /// The name and the duration in microseconds of each interval between two milestones, in order.
    pub fn stages(&self) -> impl Iterator<Item = (&'static str, u32)> {
        self.reached().skip(1).scan((Milestone::Received, 0), |(from, from_us), (to, to_us)| {
            // Milestones come from several threads, so a later one can have a slightly earlier time.
            let to_us = to_us.max(*from_us);
            let stage = (stage_name(*from, to), to_us - *from_us);
            (*from, *from_us) = (to, to_us);
            Some(stage)
        })
    }

    fn reached(&self) -> impl Iterator<Item = (Milestone, u32)> {
        MILESTONES.into_iter().zip(self.0).filter(|(_, us)| *us != NOT_REACHED)
    }
}

/// Names what a request waited for between two milestones.
fn stage_name(from: Milestone, to: Milestone) -> &'static str {
    use Milestone::*;
    match (from, to) {
        (Received, _) => "admission",
        (Admitted, Confirmed) => "confirm",
        (Admitted | Confirmed, Queued) => "prepare",
        (Admitted, _) => "execute",
        (Confirmed, _) => "read",
        (Queued, _) => "queue",
        (Delayed, _) => "commit_delay",
        (Proposed, Committed) | (Synced, _) => "replicate",
        (Proposed, _) => "fsync",
        (Committed, _) => "apply",
        (Applied | Answered, _) => "respond",
    }
}

#[cfg(test)]
mod tests {
    use super::Milestone::*;
    use super::*;

    fn stages(reached: &[(Milestone, u64)]) -> String {
        let mut milestones = Milestones::default();
        reached.iter().for_each(|(milestone, us)| milestones.reach(*milestone, Duration::from_micros(*us)));
        milestones.stages().map(|(name, us)| format!("{name}={us}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_interval_is_named_after_what_the_request_waited_for() {
        let write = [(Admitted, 1), (Queued, 3), (Proposed, 6), (Synced, 10), (Committed, 15), (Applied, 21)];
        assert_eq!(
            stages(&[&write[..], &[(Answered, 28)]].concat()),
            "admission=1 prepare=2 queue=3 fsync=4 replicate=5 apply=6 respond=7"
        );
        let held_back = [(Queued, 3), (Delayed, 1), (Proposed, 8)];
        assert_eq!(stages(&held_back), "admission=3 queue=0 commit_delay=5");
        assert_eq!(stages(&[(Admitted, 1), (Confirmed, 9), (Answered, 11)]), "admission=1 confirm=8 read=2");
        // The followers were faster than the leader's disk.
        assert!(stages(&[(Queued, 0), (Proposed, 1), (Committed, 9)]).ends_with("queue=1 replicate=8"));
    }

    #[test]
    fn a_request_that_gives_up_ends_in_the_stage_where_it_was_stuck() {
        assert_eq!(stages(&[(Answered, 9)]), "admission=9");
        assert!(stages(&[(Admitted, 0), (Queued, 1), (Answered, 9)]).ends_with("queue=8"));
        assert!(stages(&[(Queued, 0), (Proposed, 1), (Answered, 9)]).ends_with("fsync=8"));
        assert!(stages(&[(Proposed, 0), (Synced, 1), (Answered, 9)]).ends_with("replicate=8"));
    }

    #[test]
    fn retries_and_reordered_times_still_add_up() {
        let retried = [(Admitted, 1), (Queued, 2), (Proposed, 3), (Applied, 4), (Queued, 50), (Answered, 60)];
        assert_eq!(stages(&retried), "admission=1 prepare=49 queue=10");
        assert_eq!(stages(&[(Admitted, 5), (Confirmed, 4), (Answered, 9)]), "admission=5 confirm=0 read=4");
    }
}

//! # Cluster time: fault-tolerant clock synchronization by majority
//!
//! The wall clocks of machines differ and can be stepped at any moment, even by an hour. Timestamps must not
//! follow such steps: writes would be rejected, and TTLs would stall or expire all at once. The cluster
//! therefore keeps its own time. Each member advances it with a monotonic counter, and samples the time of
//! the other members.
//!
//! | state | current time | the state ends when |
//! |---|---|---|
//! | new: this member has just started | its wall clock | a member that knows the time responds, or the wall clocks of a majority are known |
//! | known | advances with the monotonic counter | the process exits |
//!
//! ## Rules
//!
//! 1. A new member adopts the time of the members that know it, whether that is earlier or later. If no
//!    member knows the time, all have just started, and the time is the latest that the wall clocks of a
//!    majority have reached. In both cases the time is no earlier than the newest write in this member's own
//!    log, so it resumes from the highest known value.
//! 2. A known time jumps forward only if a majority of the *other* members have already reached the later
//!    time (this machine was suspended, or its counter is slow), or if the wall clocks of a majority of *all*
//!    members have reached it (the machines were suspended, or all their clocks were corrected). The member
//!    of a single-node cluster is a majority. A node follows a large step of the wall clocks only once the step has
//!    lasted (`clock_steps`).
//! 3. A known time moves backward only if a majority of all members are behind it, which means that this
//!    machine's counter is fast. Timestamps do not move backward with it ([`super::time::Hlc`]): they wait
//!    until the time catches up.
//! 4. If too few members report a time for rule 3, this machine's wall clock counts in place of one of them.
//!    Without this, the two survivors of three members could never resolve a disagreement: the slower one would
//!    reject the timestamps of the faster one, and no write would reach a quorum. If the wall clocks have also
//!    been set back, a slow survivor thus holds back the time of the others until it has caught up.
//! 5. No other wall clock reading makes the time jump. A time that stays ahead of the wall clocks is slewed
//!    (`clock_steps`).
//!
//! The age of a sample is known within bounds, because the peer read its time between the sending of the
//! request and the arrival of the response. Once the time is known, forward jumps assume the later of those
//! moments and backward jumps assume the earlier. A slow network therefore changes no member's time, and
//! members do not push each other forward.
//!
//! ## Invariants and what guards each
//!
//! - One faulty clock or member does not change the time of another member whose own clocks are correct:
//!   guarded by `tests::one_faulty_member_does_not_move_the_time`.
//! - Members that can communicate agree on the time regardless of their wall clocks, and the time keeps
//!   advancing: guarded by `tests::members_agree_despite_clock_steps`.
//! - While a minority is down, a member with a fast counter and an accurate wall clock is corrected: guarded by
//!   `tests::wall_clock_replaces_a_silent_member`.
//! - The time is never earlier than a write that a majority accepted, minus the clock bound: guarded by
//!   `tests::time_resumes_from_the_newest_write`.
//!
//! This module gives no guarantees about timestamps. They increase monotonically regardless of the cluster
//! time.

use super::time::CLOCK_BOUND_MS;

/// A machine's monotonic clock and wall clock, read at the same moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReading {
    /// The monotonic clock: milliseconds since an arbitrary origin. It is never adjusted.
    pub counter_ms: u64,
    /// The wall clock: milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// Another member's response to a time request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSample {
    /// When the request was sent, by the requester's monotonic counter.
    pub asked_ms: u64,
    /// When the response arrived, by the requester's monotonic counter.
    pub heard_ms: u64,
    /// The responder's cluster time, or `None` if the responder does not know it yet.
    pub time_ms: Option<u64>,
    /// The responder's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// One member's view of the cluster time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterTime {
    /// The member has just started and uses its wall clock.
    #[default]
    New,
    /// The member has synchronized and uses its monotonic counter.
    Known {
        /// The offset that is added to the monotonic counter to get the cluster time.
        offset_ms: i64,
    },
}

impl TimeSample {
    /// Returns a lower bound on the responder's current cluster time.
    pub(crate) fn lower_bound(&self, now: ClockReading) -> Option<u64> {
        Some(self.time_ms? + now.counter_ms.saturating_sub(self.heard_ms))
    }

    /// Returns an upper bound on the responder's current cluster time.
    pub(crate) fn upper_bound(&self, now: ClockReading) -> Option<u64> {
        Some(self.time_ms? + now.counter_ms.saturating_sub(self.asked_ms))
    }

    /// Estimates the responder's current cluster time, assuming equal network delay in both directions.
    fn estimate(&self, now: ClockReading) -> Option<u64> {
        Some(self.time_ms? + now.counter_ms.saturating_sub(self.asked_ms.midpoint(self.heard_ms)))
    }

    /// Returns a lower bound on the responder's current wall clock.
    fn wall_lower_bound(&self, now: ClockReading) -> u64 {
        self.wall_ms + now.counter_ms.saturating_sub(self.heard_ms)
    }
}

impl ClusterTime {
    /// Returns the cluster time at the reading `now`, in milliseconds since the Unix epoch.
    pub fn at(self, now: ClockReading) -> u64 {
        match self {
            ClusterTime::New => now.wall_ms,
            ClusterTime::Known { offset_ms } => now.counter_ms.saturating_add_signed(offset_ms),
        }
    }

    /// Adjusts the time according to the rules in the module documentation.
    ///
    /// `others` is the number of other members, or `None` if the membership is not known yet. `samples` are
    /// the recent responses of those members. `newest_ms` is the time of the newest write that this member
    /// knows of.
    pub fn adjust(
        self,
        now: ClockReading,
        others: Option<usize>,
        samples: &[TimeSample],
        newest_ms: u64,
    ) -> ClusterTime {
        let by_clocks = wall_clocks(now, others, samples).map(|clocks| clocks.reached_ms);
        self.adjust_to(by_clocks, now, others, samples, newest_ms)
    }

    /// Like [`ClusterTime::adjust`]. `by_clocks` is the time of the wall clocks, or `None` to ignore them.
    pub(crate) fn adjust_to(
        self,
        by_clocks: Option<u64>,
        now: ClockReading,
        others: Option<usize>,
        samples: &[TimeSample],
        newest_ms: u64,
    ) -> ClusterTime {
        let time_ms = match self {
            ClusterTime::New => {
                let times: Vec<u64> = samples.iter().filter_map(|sample| sample.estimate(now)).collect();
                let by_known_peers = reached_by(majority(times.len()), times);
                let Some(time_ms) = by_known_peers.or(by_clocks) else { return ClusterTime::New };
                time_ms.max(newest_ms)
            }
            ClusterTime::Known { .. } => {
                let times = samples.iter().filter_map(|sample| sample.lower_bound(now));
                let by_others = others.and_then(|others| reached_by(majority(others), times));
                let latest = latest_plausible_time(now, others, samples).unwrap_or(u64::MAX);
                let earliest = [by_others, by_clocks, newest_ms.checked_sub(CLOCK_BOUND_MS)];
                self.at(now).min(latest).max(earliest.into_iter().flatten().max().unwrap_or(0))
            }
        };
        ClusterTime::Known { offset_ms: time_ms as i64 - now.counter_ms as i64 }
    }
}

/// The wall clocks of a majority of all members.
#[derive(Clone, Copy)]
pub(crate) struct WallClocks {
    pub reached_ms: u64,
    pub not_passed_ms: u64,
}

/// Returns `None` if there are too few samples.
pub(crate) fn wall_clocks(
    now: ClockReading,
    others: Option<usize>,
    samples: &[TimeSample],
) -> Option<WallClocks> {
    let count = majority(others? + 1);
    let clocks = samples.iter().map(|sample| sample.wall_lower_bound(now)).chain([now.wall_ms]);
    Some(WallClocks {
        reached_ms: reached_by(count, clocks.clone())?,
        not_passed_ms: not_passed_by(count, clocks)?,
    })
}

/// Returns a time that a majority of all members have certainly not passed, or `None` if there are too few
/// samples.
pub fn majority_upper_bound(now: ClockReading, others: Option<usize>, samples: &[TimeSample]) -> Option<u64> {
    not_passed_by(majority(others? + 1), samples.iter().filter_map(|sample| sample.upper_bound(now)))
}

/// Returns the time to which rules 3 and 4 limit this member. Unlike [`majority_upper_bound`], it counts the
/// local wall clock if too few members report a time.
pub fn latest_plausible_time(
    now: ClockReading,
    others: Option<usize>,
    samples: &[TimeSample],
) -> Option<u64> {
    let members = others? + 1;
    majority_upper_bound(now, others, samples).or_else(|| {
        let times = samples.iter().filter_map(|sample| sample.upper_bound(now));
        let is_any_silent = times.clone().count() + 1 < members;
        not_passed_by(majority(members), times.chain(is_any_silent.then_some(now.wall_ms)))
    })
}

fn majority(members: usize) -> usize {
    members / 2 + 1
}

/// Returns the latest time that at least `count` of `times` have reached.
fn reached_by(count: usize, times: impl IntoIterator<Item = u64>) -> Option<u64> {
    let mut times: Vec<u64> = times.into_iter().collect();
    times.sort_unstable_by(|one, other| other.cmp(one));
    times.get(count - 1).copied()
}

/// Returns the earliest time that at least `count` of `times` have not passed.
fn not_passed_by(count: usize, times: impl IntoIterator<Item = u64>) -> Option<u64> {
    let mut times: Vec<u64> = times.into_iter().collect();
    times.sort_unstable();
    times.get(count - 1).copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    /// The true time at the start of a test.
    const NOON_MS: u64 = 100 * HOUR_MS;

    /// Creates samples with zero network delay from (cluster time, wall clock) pairs.
    fn samples(now: ClockReading, times: &[(Option<u64>, u64)]) -> Vec<TimeSample> {
        let heard_ms = now.counter_ms;
        times
            .iter()
            .map(|&(time_ms, wall_ms)| TimeSample { asked_ms: heard_ms, heard_ms, time_ms, wall_ms })
            .collect()
    }

    fn known(now: ClockReading, time_ms: u64) -> ClusterTime {
        ClusterTime::Known { offset_ms: time_ms as i64 - now.counter_ms as i64 }
    }

    #[test]
    fn new_member_adopts_a_known_time() {
        for wall_ms in [NOON_MS - HOUR_MS, NOON_MS + HOUR_MS] {
            let now = ClockReading { counter_ms: 7, wall_ms };
            let knows = samples(now, &[(None, wall_ms), (Some(NOON_MS), 0)]);
            for others in [None, Some(2), Some(4)] {
                assert_eq!(ClusterTime::New.adjust(now, others, &knows, 0).at(now), NOON_MS);
            }
            let only_new_peers = samples(now, &[(None, NOON_MS)]);
            assert_eq!(
                ClusterTime::New.adjust(now, None, &only_new_peers, 0),
                ClusterTime::New,
                "the member is still joining"
            );
            assert_eq!(
                ClusterTime::New.adjust(now, Some(3), &only_new_peers, 0),
                ClusterTime::New,
                "two of four"
            );
            assert_eq!(ClusterTime::New.adjust(now, Some(0), &[], 0).at(now), wall_ms, "single-node cluster");
        }
        let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS + HOUR_MS };
        let started = samples(now, &[(None, NOON_MS), (None, NOON_MS - 5)]);
        assert_eq!(ClusterTime::New.adjust(now, Some(2), &started, 0).at(now), NOON_MS, "the median clock");
    }

    #[test]
    fn time_resumes_from_the_newest_write() {
        let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS - HOUR_MS };
        let back = samples(now, &[(None, now.wall_ms), (None, now.wall_ms)]);
        let time = ClusterTime::New.adjust(now, Some(2), &back, NOON_MS);
        assert_eq!(time.at(now), NOON_MS);
        let later = ClockReading { counter_ms: now.counter_ms + 900, ..now };
        assert_eq!(time.at(later), NOON_MS + 900, "at its usual rate");
        let suspended = time.adjust(later, Some(2), &[], NOON_MS + HOUR_MS);
        assert_eq!(
            suspended.at(later),
            NOON_MS + HOUR_MS - CLOCK_BOUND_MS,
            "a write that a majority accepted"
        );
    }

    #[test]
    fn one_faulty_member_does_not_move_the_time() {
        for wrong_ms in [0, NOON_MS - HOUR_MS, NOON_MS + HOUR_MS] {
            let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS };
            let time = known(now, NOON_MS);
            let others = samples(now, &[(Some(wrong_ms), wrong_ms), (Some(NOON_MS), NOON_MS)]);
            assert_eq!(time.adjust(now, Some(2), &others, 0), time);
            assert_eq!(time.adjust(now, Some(2), &others[..1], 0), time, "the third member is down");
            let own_clock = ClockReading { wall_ms: wrong_ms, ..now };
            let right = samples(now, &[(Some(NOON_MS), NOON_MS); 2]);
            assert_eq!(time.adjust(own_clock, Some(2), &right, 0), time);
        }
    }

    #[test]
    fn majority_of_members_or_clocks_moves_the_time() {
        let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS };
        let others = samples(now, &[(Some(NOON_MS), NOON_MS), (Some(NOON_MS + 3), NOON_MS)]);
        assert_eq!(known(now, NOON_MS - 30_000).adjust(now, Some(2), &others, 0).at(now), NOON_MS);
        assert_eq!(known(now, NOON_MS + 30_000).adjust(now, Some(2), &others, 0).at(now), NOON_MS + 3);
        let suspended = samples(now, &[(Some(5), NOON_MS), (Some(5), NOON_MS)]);
        assert_eq!(known(now, 5).adjust(now, Some(2), &suspended, 0).at(now), NOON_MS);
        let again = samples(now, &[(Some(5), NOON_MS), (Some(5), NOON_MS)]);
        assert_eq!(
            known(now, NOON_MS).adjust(now, Some(2), &again, 0).at(now),
            NOON_MS,
            "the other members will catch up soon"
        );
    }

    #[test]
    fn wall_clock_replaces_a_silent_member() {
        let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS };
        let fast = known(now, NOON_MS + 7_000);
        let right = samples(now, &[(Some(NOON_MS + 3), NOON_MS); 2]);
        for (others, responding) in [(2, 1), (3, 2), (4, 2)] {
            let adjusted = fast.adjust(now, Some(others), &right[..responding], 0);
            assert_eq!(adjusted.at(now), NOON_MS + 3, "{responding} of {others} other members respond");
        }
        assert_eq!(fast.adjust(now, Some(4), &right[..1], 0), fast, "two of five are no majority");
        assert_eq!(fast.adjust(now, Some(2), &[], 0), fast, "the wall clock alone is no majority");
        assert_eq!(fast.adjust(now, Some(0), &[], 0), fast, "a single node has no silent member");
        assert_eq!(fast.adjust(now, Some(1), &right[..1], 0), fast, "the other of two members moves forward");
        let set_back = ClockReading { wall_ms: NOON_MS - HOUR_MS, ..now };
        let peer = samples(now, &[(Some(NOON_MS), set_back.wall_ms)]);
        assert_eq!(fast.adjust(set_back, Some(2), &peer, 0).at(now), NOON_MS, "not behind the other member");
    }

    /// One of three members is down, all wall clocks were set back, and one survivor has been suspended.
    #[test]
    fn slow_survivor_holds_back_the_time_no_further_than_the_newest_write() {
        let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS - HOUR_MS };
        let slow = samples(now, &[(Some(NOON_MS - 30_000), now.wall_ms)]);
        let held_back = known(now, NOON_MS).adjust(now, Some(2), &slow, NOON_MS);
        assert_eq!(held_back.at(now), NOON_MS - CLOCK_BOUND_MS);
        // The slow survivor catches up as soon as it learns of that write.
        let peer = samples(now, &[(Some(held_back.at(now)), now.wall_ms)]);
        assert_eq!(known(now, NOON_MS - 30_000).adjust(now, Some(2), &peer, NOON_MS), held_back);
    }

    proptest! {
        /// Members whose wall clocks are stepped arbitrarily sample each other over a slow network.
        #[test]
        fn members_agree_despite_clock_steps(
            count in 1usize..6,
            steps in prop::collection::vec((0usize..6, 0i64..7_200_000, 0u64..300, 1u64..1000), 1..80),
        ) {
            let mut walls = [0i64; 6];
            let mut times = [ClusterTime::New; 6];
            let mut true_ms = NOON_MS;
            let reading = |n: usize, true_ms: u64, walls: &[i64; 6]| ClockReading {
                counter_ms: true_ms - NOON_MS + 1000 * n as u64,
                wall_ms: true_ms.saturating_add_signed(walls[n]),
            };
            let mut highest = 0;
            for (n, clock_ms, one_way_ms, pause_ms) in steps {
                let n = n % count;
                walls[n] = clock_ms - HOUR_MS as i64;
                for requester in 0..count {
                    let asked = reading(requester, true_ms, &walls);
                    let heard = reading(requester, true_ms + 2 * one_way_ms, &walls);
                    let samples: Vec<TimeSample> = (0..count).filter(|other| *other != requester).map(|other| {
                        let there = reading(other, true_ms + one_way_ms, &walls);
                        TimeSample {
                            asked_ms: asked.counter_ms,
                            heard_ms: heard.counter_ms,
                            time_ms: (times[other] != ClusterTime::New).then(|| times[other].at(there)),
                            wall_ms: there.wall_ms,
                        }
                    }).collect();
                    times[requester] = times[requester].adjust(heard, Some(count - 1), &samples, 0);
                }
                true_ms += 2 * one_way_ms + pause_ms;
                let all: Vec<u64> = (0..count).map(|n| times[n].at(reading(n, true_ms, &walls))).collect();
                let (first, last) = (all.iter().min().unwrap(), all.iter().max().unwrap());
                prop_assert!(last - first <= 2 * 300, "{all:?}");
                prop_assert!(*last + 300 >= highest + pause_ms, "time advances");
                highest = *last;
            }
        }
    }
}

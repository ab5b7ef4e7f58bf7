//! The rules of the cluster time, with faulty clocks and members.

use proptest::prelude::*;

use super::*;
use crate::reason::{Reason, recognize};

const HOUR_MS: u64 = 3_600_000;
const STEP_MS: i64 = HOUR_MS as i64;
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
    let mut time = ClusterTime::default();
    time.set(now, time_ms);
    time
}

impl ClusterTime {
    fn adjusted(
        mut self,
        now: ClockReading,
        others: Option<usize>,
        samples: &[TimeSample],
        newest_ms: u64,
    ) -> ClusterTime {
        self.adjust(now, others, samples, newest_ms);
        self
    }
}

#[test]
fn new_member_adopts_a_known_time() {
    for wall_ms in [NOON_MS - HOUR_MS, NOON_MS + HOUR_MS] {
        let now = ClockReading { counter_ms: 7, wall_ms };
        let knows = samples(now, &[(None, wall_ms), (Some(NOON_MS), 0)]);
        for others in [None, Some(2), Some(4)] {
            assert_eq!(ClusterTime::default().adjusted(now, others, &knows, 0).at(now), NOON_MS);
        }
        let only_new_peers = samples(now, &[(None, NOON_MS)]);
        assert!(
            !ClusterTime::default().adjusted(now, None, &only_new_peers, 0).is_known(),
            "the member is still joining"
        );
        assert!(!ClusterTime::default().adjusted(now, Some(3), &only_new_peers, 0).is_known(), "two of four");
        assert_eq!(
            ClusterTime::default().adjusted(now, Some(0), &[], 0).at(now),
            wall_ms,
            "single-node cluster"
        );
    }
    let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS + HOUR_MS };
    let started = samples(now, &[(None, NOON_MS), (None, NOON_MS - 5)]);
    assert_eq!(
        ClusterTime::default().adjusted(now, Some(2), &started, 0).at(now),
        NOON_MS,
        "the median clock"
    );
}

#[test]
fn time_resumes_from_the_newest_write() {
    let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS - HOUR_MS };
    let back = samples(now, &[(None, now.wall_ms), (None, now.wall_ms)]);
    let time = ClusterTime::default().adjusted(now, Some(2), &back, NOON_MS);
    assert_eq!(time.at(now), NOON_MS);
    let later = ClockReading { counter_ms: now.counter_ms + 900, ..now };
    assert_eq!(time.at(later), NOON_MS + 900, "at its usual rate");
    let suspended = time.adjusted(later, Some(2), &[], NOON_MS + HOUR_MS);
    assert_eq!(suspended.at(later), NOON_MS + HOUR_MS - CLOCK_BOUND_MS, "a write that a majority accepted");
}

#[test]
fn one_faulty_member_does_not_move_the_time() {
    for wrong_ms in [0, NOON_MS - HOUR_MS, NOON_MS + HOUR_MS] {
        let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS };
        let time = known(now, NOON_MS);
        let others = samples(now, &[(Some(wrong_ms), wrong_ms), (Some(NOON_MS), NOON_MS)]);
        assert_eq!(time.adjusted(now, Some(2), &others, 0).at(now), time.at(now));
        assert_eq!(
            time.adjusted(now, Some(2), &others[..1], 0).at(now),
            time.at(now),
            "the third member is down"
        );
        let own_clock = ClockReading { wall_ms: wrong_ms, ..now };
        let right = samples(now, &[(Some(NOON_MS), NOON_MS); 2]);
        assert_eq!(time.adjusted(own_clock, Some(2), &right, 0).at(now), time.at(now));
    }
}

#[test]
fn majority_of_members_or_clocks_moves_the_time() {
    let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS };
    let others = samples(now, &[(Some(NOON_MS), NOON_MS), (Some(NOON_MS + 3), NOON_MS)]);
    assert_eq!(known(now, NOON_MS - 30_000).adjusted(now, Some(2), &others, 0).at(now), NOON_MS);
    assert_eq!(known(now, NOON_MS + 30_000).adjusted(now, Some(2), &others, 0).at(now), NOON_MS + 3);
    let suspended = samples(now, &[(Some(5), NOON_MS), (Some(5), NOON_MS)]);
    let pending = known(now, 5).adjusted(now, Some(2), &suspended, 0);
    assert_eq!(pending.at(now), 5);
    let later = ClockReading { counter_ms: 7 + STEP_DELAY_MS, wall_ms: NOON_MS + STEP_DELAY_MS };
    assert_eq!(pending.adjusted(later, Some(2), &suspended, 0).at(later), later.wall_ms);
    let again = samples(now, &[(Some(5), NOON_MS), (Some(5), NOON_MS)]);
    assert_eq!(
        known(now, NOON_MS).adjusted(now, Some(2), &again, 0).at(now),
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
        let adjusted = fast.adjusted(now, Some(others), &right[..responding], 0);
        assert_eq!(adjusted.at(now), NOON_MS + 3, "{responding} of {others} other members respond");
    }
    assert_eq!(
        fast.adjusted(now, Some(4), &right[..1], 0).at(now),
        fast.at(now),
        "two of five are no majority"
    );
    assert_eq!(
        fast.adjusted(now, Some(2), &[], 0).at(now),
        fast.at(now),
        "the wall clock alone is no majority"
    );
    assert_eq!(
        fast.adjusted(now, Some(0), &[], 0).at(now),
        fast.at(now),
        "a single node has no silent member"
    );
    assert_eq!(
        fast.adjusted(now, Some(1), &right[..1], 0).at(now),
        fast.at(now),
        "the other of two members moves forward"
    );
    let set_back = ClockReading { wall_ms: NOON_MS - HOUR_MS, ..now };
    let peer = samples(now, &[(Some(NOON_MS), set_back.wall_ms)]);
    assert_eq!(fast.adjusted(set_back, Some(2), &peer, 0).at(now), NOON_MS, "not behind the other member");
}

/// One of three members is down, all wall clocks were set back, and one survivor has been suspended.
#[test]
fn slow_survivor_holds_back_the_time_no_further_than_the_newest_write() {
    let now = ClockReading { counter_ms: 7, wall_ms: NOON_MS - HOUR_MS };
    let slow = samples(now, &[(Some(NOON_MS - 30_000), now.wall_ms)]);
    let held_back = known(now, NOON_MS).adjusted(now, Some(2), &slow, NOON_MS);
    assert_eq!(held_back.at(now), NOON_MS - CLOCK_BOUND_MS);
    // The slow survivor catches up as soon as it learns of that write.
    let peer = samples(now, &[(Some(held_back.at(now)), now.wall_ms)]);
    assert_eq!(
        known(now, NOON_MS - 30_000).adjusted(now, Some(2), &peer, NOON_MS).at(now),
        held_back.at(now)
    );
}

proptest! {
    /// Members whose wall clocks are stepped arbitrarily sample each other over a slow network.
    #[test]
    fn members_agree_despite_clock_steps(
        count in 1usize..6,
        steps in prop::collection::vec((0usize..6, 0i64..7_200_000, 0u64..300, 1u64..1000), 1..80),
    ) {
        let mut walls = [0i64; 6];
        let mut times = [ClusterTime::default(); 6];
        let mut true_ms = NOON_MS;
        let reading = |n: usize, true_ms: u64, walls: &[i64; 6]| ClockReading {
            counter_ms: true_ms - NOON_MS + 1000 * n as u64,
            wall_ms: true_ms.saturating_add_signed(walls[n]),
        };
        let mut highest = 0;
        for (n, clock_ms, one_way_ms, pause_ms) in steps {
            let n = n % count;
            walls[n] = clock_ms - HOUR_MS as i64;
            // A step at the tolerance can be pending on one member only, which follows the others in the next round.
    for requester in (0..count).chain(0..count) {
                let asked = reading(requester, true_ms, &walls);
                let heard = reading(requester, true_ms + 2 * one_way_ms, &walls);
                let samples: Vec<TimeSample> = (0..count).filter(|other| *other != requester).map(|other| {
                    let there = reading(other, true_ms + one_way_ms, &walls);
                    TimeSample {
                        asked_ms: asked.counter_ms,
                        heard_ms: heard.counter_ms,
                        time_ms: times[other].is_known().then(|| times[other].at(there)),
                        wall_ms: there.wall_ms,
                    }
                }).collect();
                times[requester] = times[requester].adjusted(heard, Some(count - 1), &samples, 0);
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

/// A single-node cluster.
#[derive(Default)]
struct Member {
    time: ClusterTime,
    counter_ms: u64,
}

impl Member {
    /// Runs with a wall clock that is `offset_ms` ahead. Returns how far the cluster time is then ahead.
    fn run(&mut self, seconds: u64, offset_ms: i64) -> i64 {
        let mut now = ClockReading::default();
        for _ in 0..2 * seconds {
            self.counter_ms += 500;
            let wall_ms = (NOON_MS + self.counter_ms).saturating_add_signed(offset_ms);
            now = ClockReading { counter_ms: self.counter_ms, wall_ms };
            self.time.adjust(now, Some(0), &[], 0);
        }
        self.time.at(now) as i64 - (NOON_MS + self.counter_ms) as i64
    }
}

#[test]
fn only_a_lasting_step_is_followed() {
    let mut member = Member::default();
    assert_eq!(member.run(100, 0), 0);
    for offset_ms in [STEP_MS, 0, STEP_MS, 9 * STEP_MS, -STEP_MS, STEP_MS] {
        assert_eq!(member.run(59, offset_ms), 0, "each step has its own delay");
    }
    assert_eq!(member.run(2, STEP_MS), STEP_MS);
    assert_eq!(member.run(1, 2 * STEP_MS), STEP_MS);
    assert_eq!(member.run(1, STEP_MS + 900), STEP_MS + 900, "a small step");
}

#[test]
fn step_extends_the_ttls_that_count_from_before_its_jump() {
    let mut member = Member::default();
    let step_ms = |member: &Member, offset_ms: i64| {
        member.time.step_after((NOON_MS + member.counter_ms).saturating_add_signed(offset_ms)).ms
    };
    member.run(1, 0);
    assert_eq!((member.run(3, STEP_MS), step_ms(&member, 0)), (0, HOUR_MS));
    assert_eq!((member.run(1, 0), step_ms(&member, 0)), (0, 0), "the clocks were set back");
    assert_eq!((member.run(70, STEP_MS), step_ms(&member, STEP_MS)), (STEP_MS, 0));
    assert_eq!(step_ms(&member, 0), HOUR_MS, "a snapshot from before the jump");

    let step = PendingStep { ms: HOUR_MS };
    assert_eq!([0, 5].map(|ttl_ms| step.extend(ttl_ms)), [0, HOUR_MS + 5]);
    assert_eq!([5, HOUR_MS + 5].map(|left_ms| step.deduct(left_ms)), [5, 5]);
}

#[test]
fn step_that_another_member_has_followed_needs_no_delay() {
    let now = ClockReading { counter_ms: 0, wall_ms: 2 * NOON_MS };
    let time = known(now, NOON_MS);
    for peer_ms in [NOON_MS, now.wall_ms] {
        let peer = TimeSample { asked_ms: 0, heard_ms: 0, time_ms: Some(peer_ms), wall_ms: now.wall_ms };
        assert_eq!(time.adjusted(now, Some(2), &[peer], 0).at(now), peer_ms);
    }
}

#[test]
fn survivors_agree_while_a_step_is_pending() {
    let now = ClockReading { counter_ms: 0, wall_ms: NOON_MS + 10_000 };
    // Returns the adjusted time of one member. All times are offsets from noon.
    let adjust = |own_ms: u64, others: usize, peers_ms: &[u64]| {
        let sample =
            |ms| TimeSample { asked_ms: 0, heard_ms: 0, time_ms: Some(NOON_MS + ms), wall_ms: now.wall_ms };
        let samples: Vec<TimeSample> = peers_ms.iter().map(sample).collect();
        let time = known(now, NOON_MS + own_ms);
        time.adjusted(now, Some(others), &samples, 0).at(now) - NOON_MS
    };
    assert_eq!([adjust(0, 2, &[1_800]), adjust(1_800, 2, &[0])], [1_800; 2], "two of three");
    assert_eq!(
        [adjust(0, 4, &[0, 1_800, 1_800]), adjust(1_800, 4, &[0, 0, 1_800])],
        [1_800; 2],
        "four of five"
    );
    assert_eq!([adjust(0, 2, &[0, 1_800]), adjust(1_800, 2, &[0, 0])], [0; 2], "a majority decides");
    assert_eq!(adjust(0, 2, &[3_600_000]), 10_000, "the wall clocks limit a faulty member");
}

#[test]
fn lead_is_slewed_away() {
    let mut member = Member::default();
    member.run(1, 10_000);
    assert_eq!((member.run(60, 0), member.time.lead_ms()), (10_000, 10_000));
    assert_eq!(member.run(100, 0), 5_000);
    assert_eq!((member.run(200, 0), member.time.lead_ms()), (0, 0));
}

#[test]
fn only_an_expiry_within_the_lead_is_refused() {
    let refused = [0, 4_000, 4_001, 9_000, 9_001].map(|at_ms| check_expiry(at_ms, 9_000, 5_000).is_err());
    assert_eq!(refused, [false, false, true, true, false]);
    assert_eq!(check_expiry(9_000, 9_000, 0), Ok(()));
    assert_eq!(recognize(&check_expiry(9, 9, 5).unwrap_err()), Some(Reason::TimeAhead));
}

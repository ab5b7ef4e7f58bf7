//! The holds and timers of the rules that do not search.

use super::*;

const PAIR: (ShardId, ShardId) = (ShardId(1), ShardId(2));

fn idle(nodes: u64, shards: u64) -> Model {
    Model { peak_use: 0.0, ..Model::spread(nodes, 1, shards, 3) }
}

#[test]
fn holds_stop_moves_and_transfers_by_count() {
    let mut model = idle(4, 8);
    model.leaders.values_mut().for_each(|leader| *leader = NodeId(1));
    model.planner.ledger.observe(&model.cluster.map(), 0);
    for shard in (1..=8).map(ShardId) {
        model.planner.ledger.hold(shard, Hold::ManualMove, 0);
        model.planner.ledger.hold(shard, Hold::ChosenLeader, 0);
    }
    (0..11).for_each(|_| _ = model.round());
    assert_eq!(model.steps, 0);
    assert!(model.converge() > 0 && model.migrations.is_empty(), "only the leaders are free after a minute");
    model.now_ms += crate::schedule::ledger::MOVE_HOLD_MS;
    model.converge();
    assert!(!model.migrations.is_empty());
}

#[test]
fn transfers_are_made_one_at_a_time_after_a_failure() {
    let mut model = idle(3, 30);
    let mut pass = |is_undone: bool| {
        if is_undone {
            model.leaders.values_mut().for_each(|leader| *leader = NodeId(1));
        }
        let steps = model.steps;
        model.round();
        model.steps - steps
    };
    assert_eq!(pass(true), 0, "the first pass only observes");
    assert!(pass(true) > 1);
    assert_eq!(pass(true), 1, "all transfers have failed");
    assert!(pass(false) > 1);
}

#[test]
fn large_shard_is_split_at_once_and_refused_split_is_retried_later() {
    let mut model = Model { needed_shards: 3, ..idle(3, 1) };
    model.cluster.liveness.stored_bytes.insert(ShardId(1), 1000 * MIB);
    model.planner.ledger.hold(ShardId(1), Hold::SplitRefused("no".to_owned()), 0);
    model.tick(29_000);
    assert_eq!(model.splits, 0);
    model.tick(1000);
    assert_eq!(model.splits, 1);
}

#[test]
fn parts_inherit_the_load_that_is_reported_for_their_parent() {
    let mut model = Model::new(3, GETS);
    while model.leaders.len() < 3 {
        assert!(model.now_ms < 60_000);
        model.tick(1000);
    }
    model.adjust = |facts| facts.shards.values_mut().skip(1).for_each(|child| child.work = Work::default());
    model.tick(1000);
    assert_eq!(model.leaders.values().collect::<BTreeSet<_>>().len(), 3, "{:?}", model.leaders);
}

#[test]
fn only_a_cold_half_is_split_off_before_a_move() {
    let boundaries = |tail: f64| {
        let points = [(3, tail), (6, 1.0 - tail)].map(|(at, below)| SplitPoint { key: key(at), below });
        [1, 5, 9].map(|middle| splits::cold_boundary(&points, &key(middle)).map(|point| number(&point.key)))
    };
    assert_eq!(boundaries(0.02), [Some(3), None, Some(6)]);
    assert_eq!(boundaries(0.2), [None, None, None]);
}

#[test]
fn splits_that_do_not_start_are_abandoned_and_can_be_planned_again() {
    let (map, mut ledger, mut splits) = (idle(3, 1).map(), Ledger::default(), Splits::default());
    let points = |numbers: [u64; 3]| numbers.map(|at| SplitPoint { key: key(at), below: 0.5 }).to_vec();
    let middle = [(ShardId(1), SplitPosition::At(key(2).to_bytes()))];
    assert!(!splits.start(&map, ShardId(1), points([1, 2, KEYS]), 0), "a point is outside the range");
    assert!(splits.start(&map, ShardId(1), points([1, 2, 3]), 0));
    assert_eq!(splits.next(&map, &mut ledger, 0), middle);
    assert_eq!(splits.next(&map, &mut ledger, 31_000), middle, "the last attempt");
    assert_eq!(splits.next(&map, &mut ledger, 32_000), []);
    ledger.observe(&map, 61_000);
    assert!(splits.start(&map, ShardId(1), points([1, 2, 3]), 61_000));
    assert_eq!(splits.next(&map, &mut ledger, 61_000), middle);
}

/// The timers of merges, without a cluster.
#[derive(Default)]
struct Merges {
    resizing: Resizing,
    map: ShardMap,
    facts: Facts,
    now_ms: u64,
}

impl Merges {
    fn after(&mut self, elapsed_s: u64, candidates: &[(ShardId, ShardId)]) -> Option<(ShardId, ShardId)> {
        self.now_ms += elapsed_s * 1000;
        let (settings, liveness) = (&Settings::default(), &Liveness::default());
        let inputs = Inputs { map: &self.map, settings, liveness, facts: &self.facts };
        self.resizing.choose(inputs, candidates, &|_| true, self.now_ms)
    }
}

#[test]
fn pair_that_makes_no_progress_is_released_and_waits_again() {
    let mut merges = Merges::default();
    assert_eq!([0, 600].map(|elapsed_s| merges.after(elapsed_s, &[PAIR])), [None, Some(PAIR)]);
    assert_eq!((merges.after(60, &[PAIR]), merges.resizing.merging()), (None, None));
    assert_eq!([0, 600].map(|elapsed_s| merges.after(elapsed_s, &[PAIR])), [None, Some(PAIR)]);
    assert_eq!(
        (merges.after(30, &[]), merges.resizing.merging()),
        (None, Some(PAIR)),
        "the pair stays chosen"
    );
}

#[test]
fn pair_that_is_briefly_busy_keeps_its_waiting_period() {
    for is_retried in [true, false] {
        let mut merges = Merges::default();
        assert_eq!([0, 600].map(|elapsed_s| merges.after(elapsed_s, &[PAIR])), [None, Some(PAIR)]);
        merges.resizing.release(PAIR.1, is_retried);
        assert_eq!(merges.after(0, &[PAIR]).is_some(), is_retried);
    }
}

#[test]
fn only_an_absence_that_no_merge_explains_restarts_the_delay() {
    let pairs = [1, 3, 5].map(|left| (ShardId(left), ShardId(left + 1)));
    let mut merges = Merges::default();
    let mut start_next = |elapsed_s: u64, candidates: &[(ShardId, ShardId)]| {
        let pair = merges.after(elapsed_s, candidates);
        merges.resizing.release(ShardId::META, true);
        pair
    };
    assert_eq!(start_next(0, &pairs), None);
    assert_eq!(start_next(600, &pairs), Some(pairs[0]));
    assert_eq!(start_next(0, &[]), None);
    assert_eq!(start_next(0, &pairs[1..]), Some(pairs[1]));
    assert_eq!(start_next(10, &[]), None);
    assert_eq!(start_next(0, &pairs[2..]), None);
}

#[test]
fn absence_during_balancing_restarts_only_an_explicit_delay() {
    for is_explicit in [false, true] {
        let mut merges = Merges::default();
        let setting = SystemKey::Config("merge_after_ms".to_owned()).key();
        merges.map.set(&setting, is_explicit.then_some(b"600000".as_slice()), Timestamp(1)).unwrap();
        merges.facts.phase = Phase::Balancing;
        for candidates in [&[PAIR][..], &[], &[PAIR]] {
            merges.after(1, candidates);
        }
        merges.facts.phase = Phase::Steady;
        assert_eq!(merges.after(598, &[PAIR]).is_none(), is_explicit);
    }
}

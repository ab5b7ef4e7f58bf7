use proptest::prelude::*;

use super::*;

fn op(begin: u64, end: impl Into<Option<u64>>, action: Action) -> Operation {
    Operation { client: 0, begin, end: end.into(), action }
}

fn put(value: u64) -> Action {
    Action::Put { value }
}

fn get(found: impl Into<Option<u64>>) -> Action {
    Action::Get { found: found.into() }
}

fn cas(expected: impl Into<Option<u64>>, value: u64, outcome: CasOutcome) -> Action {
    Action::Cas { expected: expected.into(), value, told: outcome }
}

fn incr(sum: impl Into<Option<i64>>) -> Action {
    Action::Incr { by: 1, sum: sum.into() }
}

/// Returns true if some order of all completed operations, and of any subset of the others, explains all
/// results.
fn brute_force_check(left: &[Operation], state: Option<u64>) -> bool {
    if left.iter().all(|operation| operation.end.is_none()) {
        return true;
    }
    let first_end = left.iter().filter_map(|operation| operation.end).min().unwrap();
    (0..left.len()).filter(|n| left[*n].begin <= first_end).any(|n| {
        let mut rest = left.to_vec();
        let next = rest.remove(n);
        next.action.step(state).is_some_and(|after| brute_force_check(&rest, after))
    })
}

fn any_action() -> impl Strategy<Value = Action> {
    let held = || prop::option::of(0..3u64);
    let outcome = prop_oneof![
        Just(CasOutcome::Done),
        Just(CasOutcome::Unknown),
        held().prop_map(|found| CasOutcome::Failed { found })
    ];
    prop_oneof![
        3 => held().prop_map(|found| Action::Get { found }),
        2 => (0..3u64).prop_map(put),
        1 => prop::option::of(any::<bool>()).prop_map(|existed| Action::Delete { existed }),
        2 => (held(), 0..3u64, outcome).prop_map(|(expected, value, outcome)| cas(expected, value, outcome)),
        1 => prop::option::of(0..4i64).prop_map(incr),
    ]
}

/// Creates an operation that has an end time only if its action has a known result.
fn consistent_op(begin: u64, length: u64, action: Action) -> Operation {
    let has_no_result = matches!(
        action,
        Action::Delete { existed: None }
            | Action::Incr { sum: None, .. }
            | Action::Cas { told: CasOutcome::Unknown, .. }
    );
    let may_be_unknown = matches!(action, Action::Put { .. }) && length == 0;
    let end = (!has_no_result && !may_be_unknown).then_some(begin + length);
    op(begin, end, action)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]
    #[test]
    fn verdict_matches_brute_force(
        generated in prop::collection::vec((0..8u64, 0..5u64, any_action()), 0..7),
    ) {
        let history: Vec<_> =
            generated.into_iter().map(|(begin, length, action)| consistent_op(begin, length, action)).collect();
        let possible = brute_force_check(&history, None);
        match check_linearizability(&history) {
            Verdict::Linearizable => prop_assert!(possible, "{history:#?}"),
            Verdict::Impossible { operation, .. } => {
                prop_assert!(!possible, "{history:#?}");
                prop_assert!(history[operation].end.is_some(), "the blocking operation has completed");
            }
            Verdict::Undecided => prop_assert!(false, "small histories are always decided"),
        }
    }
}

#[test]
fn known_good_histories_pass() {
    let failed = |found: Option<u64>| CasOutcome::Failed { found };
    let histories: &[&[Operation]] = &[
        &[],
        &[op(0, 1, get(None))],
        // A read that is concurrent with a write can see either value.
        &[op(0, 1, put(1)), op(2, 9, put(2)), op(3, 4, get(2)), op(2, 3, get(1))],
        // An unknown write may take effect late, or never.
        &[op(0, None, put(1)), op(1, 2, get(None)), op(3, 4, get(1)), op(5, 6, get(1))],
        &[op(0, None, put(1)), op(1, 2, put(2)), op(3, 4, get(2))],
        &[op(0, 1, put(1)), op(2, 3, cas(1, 2, CasOutcome::Done)), op(4, 5, cas(1, 3, failed(Some(2))))],
        &[op(0, None, incr(None)), op(1, 2, incr(1)), op(3, 4, incr(3)), op(5, 6, get(3))],
        &[op(0, 1, put(1)), op(2, 3, Action::Delete { existed: Some(true) }), op(4, 5, get(None))],
    ];
    for history in histories {
        assert_eq!(check_linearizability(history), Verdict::Linearizable, "{history:#?}");
    }
}

#[test]
fn known_bad_histories_are_rejected() {
    let histories: &[(&[Operation], usize)] = &[
        // A stale read: it misses a write that was acknowledged before the read started.
        (&[op(0, 1, put(1)), op(2, 3, put(2)), op(4, 5, get(1))], 2),
        // A lost write.
        (&[op(0, 1, put(1)), op(2, 3, get(None))], 1),
        // Non-monotonic reads: a value is seen and then disappears.
        (&[op(0, 9, put(1)), op(1, 2, get(1)), op(3, 4, get(None))], 2),
        // A value that was never written.
        (&[op(0, 1, put(1)), op(2, 3, get(7))], 1),
        // A failed write that took effect looks like the previous case. Here an unknown write takes effect
        // twice.
        (&[op(0, None, put(1)), op(1, 2, get(1)), op(3, 4, put(2)), op(5, 6, get(1))], 3),
        // Two compare-and-sets from the same value both succeed.
        (
            &[op(0, 1, put(1)), op(2, 5, cas(1, 2, CasOutcome::Done)), op(2, 5, cas(1, 3, CasOutcome::Done))],
            2,
        ),
        // An increment that was counted twice.
        (&[op(0, 1, incr(1)), op(2, 3, incr(3))], 1),
        // A deleted key that comes back.
        (&[op(0, 1, put(1)), op(2, 3, Action::Delete { existed: Some(true) }), op(4, 5, get(1))], 2),
    ];
    for (history, wrong) in histories {
        let Verdict::Impossible { operation, .. } = check_linearizability(history) else {
            panic!("{history:#?}")
        };
        assert_eq!(operation, *wrong, "{history:#?}");
    }
}

/// Returns a pseudo-random number below `below`, using SplitMix64.
fn random_below(seed: &mut u64, below: u64) -> u64 {
    *seed = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut mixed = *seed;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (mixed ^ (mixed >> 31)) % below
}

/// Generates the history of `clients` on a correct register, where each operation takes effect at a random
/// instant. One in `unknown_each` operations receives no response.
fn register_history(count: usize, clients: u64, unknown_each: u64, seed: &mut u64) -> Vec<Operation> {
    let mut history = Vec::new();
    let mut free_at = vec![0; clients as usize];
    let mut moments = Vec::new();
    for n in 0..count {
        let client = random_below(seed, clients) as usize;
        let begin = free_at[client] + random_below(seed, 20);
        let moment = begin + random_below(seed, 100);
        let end = moment + random_below(seed, 100);
        free_at[client] = end + 1;
        moments.push((moment, n, begin, end, client));
    }
    moments.sort();
    let mut state = None;
    for (_, n, begin, end, client) in moments {
        let unknown = random_below(seed, unknown_each) == 0;
        let (action, after) = match random_below(seed, 10) {
            0..5 => (get(state), state),
            5..8 => (put(n as u64 + 1), Some(n as u64 + 1)),
            _ if unknown => (cas(state, n as u64 + 1, CasOutcome::Unknown), Some(n as u64 + 1)),
            8 => (cas(state, n as u64 + 1, CasOutcome::Done), Some(n as u64 + 1)),
            _ => (cas(u64::MAX, n as u64 + 1, CasOutcome::Failed { found: state }), state),
        };
        state = after;
        let end = (!unknown || matches!(action, Action::Get { .. })).then_some(end);
        history.push(Operation { client: client as u32, begin, end, action });
    }
    history
}

#[test]
#[ignore = "slow"]
fn checks_a_hundred_thousand_operations() {
    let mut seed = 1;
    for key in 0..64 {
        let mut history = register_history(1600, 8, 100, &mut seed);
        assert_eq!(check_linearizability(&history), Verdict::Linearizable);
        if key % 16 == 0 {
            // A single stale read makes the history invalid.
            let n = inject_stale_read(&mut history, &mut seed);
            let verdict = check_linearizability(&history);
            assert!(
                matches!(verdict, Verdict::Impossible { operation, .. } if operation == n),
                "{verdict:?}"
            );
        }
    }
}

/// Changes a late read to return a value that was written much earlier. Returns the index of that read.
fn inject_stale_read(history: &mut [Operation], seed: &mut u64) -> usize {
    let is_read = |n: &usize| matches!(history[*n].action, Action::Get { found: Some(_) });
    let reads: Vec<usize> = (800..history.len()).filter(is_read).collect();
    let n = reads[random_below(seed, reads.len() as u64) as usize];
    let long_ago = history[..400].iter().rev().find_map(|operation| match operation.action {
        Action::Put { value } if operation.end.is_some() => Some(value),
        _ => None,
    });
    history[n].action = get(long_ago);
    n
}

use proptest::prelude::*;

use super::*;

const A: u64 = 1;
const B: u64 = 2;

/// Returns a committed transaction that is concurrent with all others.
fn concurrent(reads: &[(u64, &[u64])], appends: &[(u64, u64)]) -> Transaction {
    Transaction {
        begin: 0,
        end: 100,
        outcome: Outcome::Committed,
        reads: reads.iter().map(|(list, read)| (*list, read.to_vec())).collect(),
        appends: appends.to_vec(),
    }
}

fn expect_cycle(all: &[Transaction]) -> (CycleKind, Vec<usize>) {
    match check_transactions(all) {
        Err(Anomaly::Circle { kind, mut transactions }) => {
            transactions.sort_unstable();
            (kind, transactions)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_anomaly_is_found() {
    let all = concurrent(&[(A, &[1, 2]), (B, &[2, 1])], &[]);
    let writers = [concurrent(&[], &[(A, 1), (B, 1)]), concurrent(&[], &[(A, 2), (B, 2)])];
    assert_eq!(expect_cycle(&[writers.to_vec(), vec![all]].concat()), (CycleKind::Writes, vec![0, 1]));

    let dirty = [concurrent(&[(B, &[2])], &[(A, 1)]), concurrent(&[(A, &[1])], &[(B, 2)])];
    assert_eq!(expect_cycle(&dirty), (CycleKind::Reads, vec![0, 1]));

    // The first transaction is visible in one list but not in the other.
    let skewed = [concurrent(&[], &[(A, 1), (B, 1)]), concurrent(&[(A, &[1]), (B, &[])], &[])];
    assert_eq!(expect_cycle(&skewed), (CycleKind::OneUnseen, vec![0, 1]));

    // Each transaction appends to the list that the other read as empty.
    let write_skew = [concurrent(&[(A, &[])], &[(B, 1)]), concurrent(&[(B, &[])], &[(A, 1)])];
    assert_eq!(expect_cycle(&write_skew), (CycleKind::Unseen, vec![0, 1]));

    let lost_update = [concurrent(&[(A, &[])], &[(A, 1)]), concurrent(&[(A, &[])], &[(A, 2)])];
    assert_eq!(expect_cycle(&lost_update).1, vec![0, 1]);

    let early = Transaction { end: 10, ..concurrent(&[], &[(A, 1)]) };
    let stale = Transaction { begin: 11, ..concurrent(&[(A, &[])], &[]) };
    assert_eq!(expect_cycle(&[early.clone(), stale.clone()]), (CycleKind::Time, vec![0, 1]));
    let in_time = Transaction { begin: 10, ..stale };
    assert_eq!(check_transactions(&[early, in_time]), Ok(()));
}

#[test]
fn invalid_reads_are_reported() {
    let anomaly_of = |all: &[Transaction]| check_transactions(all).unwrap_err();
    let (list, element) = (A, 1);
    let aborted = Transaction { outcome: Outcome::Aborted, ..concurrent(&[], &[(A, 1)]) };
    let read = concurrent(&[(A, &[1])], &[]);
    assert_eq!(anomaly_of(&[aborted, read.clone()]), Anomaly::AbortedRead { list, element });
    let both = concurrent(&[], &[(A, 1), (A, 2)]);
    let whole = concurrent(&[(A, &[1, 2])], &[]);
    assert_eq!(anomaly_of(&[both, read.clone(), whole]), Anomaly::PartRead { list, element });
    assert_eq!(anomaly_of(std::slice::from_ref(&read)), Anomaly::Strange { list, element });
    let twice = concurrent(&[(A, &[1, 1])], &[]);
    assert_eq!(anomaly_of(&[concurrent(&[], &[(A, 1)]), twice]), Anomaly::Strange { list, element });
    let writers = concurrent(&[], &[(A, 1), (A, 2)]);
    assert_eq!(anomaly_of(&[writers, read, concurrent(&[(A, &[2])], &[])]), Anomaly::Diverged { list });
}

#[test]
fn unknown_outcome_can_be_committed_or_aborted() {
    let unknown = Transaction { outcome: Outcome::Unknown, end: 5, ..concurrent(&[(B, &[])], &[(A, 1)]) };
    let later = |read: &[u64]| Transaction { begin: 50, ..concurrent(&[(A, read)], &[]) };
    assert_eq!(check_transactions(&[unknown.clone(), later(&[])]), Ok(()));
    assert_eq!(check_transactions(&[unknown.clone(), later(&[1]), later(&[])]), Ok(()));
    // The transaction committed, so its reads must be explained.
    let before = Transaction { end: 1, ..concurrent(&[], &[(B, 1)]) };
    let unknown = Transaction { begin: 2, ..unknown };
    assert_eq!(expect_cycle(&[before, unknown, later(&[1])]).0, CycleKind::Time);
}

/// Returns true if running the transactions in this order produces the reads that they recorded.
fn explains(all: &[Transaction], order: &[usize]) -> bool {
    let mut lists: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    order.iter().all(|n| {
        let reads_match = all[*n].reads.iter().all(|(list, read)| lists.entry(*list).or_default() == read);
        all[*n].appends.iter().for_each(|(list, element)| lists.entry(*list).or_default().push(*element));
        reads_match
    })
}

fn has_serial_order(left: &[usize], all: &[Transaction], order: &mut Vec<usize>) -> bool {
    if left.is_empty() {
        return explains(all, order);
    }
    // A transaction cannot be next if a remaining transaction ended before it started.
    let may_be_next = |n: usize| left.iter().all(|other| all[*other].end >= all[n].begin);
    left.iter().filter(|n| may_be_next(**n)).any(|n| {
        order.push(*n);
        let rest: Vec<usize> = left.iter().copied().filter(|other| other != n).collect();
        let found = has_serial_order(&rest, all, order);
        order.pop();
        found
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Generates transactions that read at one time and write at a later time, without any concurrency
    /// control. A final transaction reads all lists.
    #[test]
    fn verdict_matches_brute_force(
        generated in prop::collection::vec(
            (0..12u64, 0..4u64, 0..3u64, prop::collection::btree_set(0..3u64, 0..3), prop::collection::btree_set(0..3u64, 0..3)),
            1..6,
        )
    ) {
        let mut events: Vec<(u64, bool, usize)> = Vec::new();
        for (n, (read_at, duration, ..)) in generated.iter().enumerate() {
            events.extend([(2 * read_at, false, n), (2 * (read_at + duration) + 1, true, n)]);
        }
        events.sort_unstable();
        let mut lists: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        let mut all = vec![concurrent(&[], &[]); generated.len()];
        for (at, writes, n) in events {
            let (_, _, slack, reads, appends) = &generated[n];
            if writes {
                for list in appends {
                    lists.entry(*list).or_default().push(n as u64);
                    all[n].appends.push((*list, n as u64));
                }
                all[n].end = at + slack;
            } else {
                all[n].begin = at.saturating_sub(*slack);
                all[n].reads =
                    reads.iter().map(|list| (*list, lists.entry(*list).or_default().clone())).collect();
            }
        }
        let last = lists.iter().map(|(list, read)| (*list, read.clone())).collect();
        all.push(Transaction { begin: 1000, end: 1001, reads: last, ..concurrent(&[], &[]) });
        let numbers: Vec<usize> = (0..all.len()).collect();
        let is_possible = has_serial_order(&numbers, &all, &mut Vec::new());
        prop_assert_eq!(check_transactions(&all).is_ok(), is_possible, "{:?}: {:?}", check_transactions(&all), all);
    }
}

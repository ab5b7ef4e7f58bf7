//! Tests of the limits, conditions and results of plain writes.

use super::*;

/// A store in which every read fails.
struct Unreadable;

impl Rows for Unreadable {
    type Error = ();

    fn newest(&self, _: &Key) -> Result<Option<Version>, ()> {
        Err(())
    }

    fn changed_since(&self, _: &KeyRange, _: Timestamp) -> Result<Option<Key>, ()> {
        Err(())
    }

    fn write(&mut self, _: Key, _: Version) {}
}

/// Returns an entry with one write per operation.
fn entry_of(rules: u32, operations: Vec<Operation>) -> wire::Entry {
    let writes = operations.into_iter().map(|one| Write {
        identity: None,
        epoch: 0,
        operations: vec![one],
        ..Default::default()
    });
    let batch = wire::Batch { stamp: 10, writes: writes.collect(), ..Default::default() };
    wire::Entry { rules, kind: Some(wire::entry::Kind::Batch(batch)) }
}

#[test]
fn write_may_have_exactly_the_maximum_number_of_operations() {
    let with_operations = |count: usize| {
        let operations = (0..count).map(|n| put(&format!("k{n}"), "1")).collect();
        Write { identity: None, epoch: 0, operations, ..Default::default() }
    };
    assert_eq!(check(&with_operations(OPERATIONS_MAX)), Ok(()));
    assert_eq!(check(&with_operations(OPERATIONS_MAX + 1)), Err(WriteError::Count));
}

#[test]
fn delete_reports_whether_the_key_existed() {
    let (mut state, mut rows) = (shard(), Table::default());
    run(&mut state, &mut rows, 10, vec![put("a", "1")]);
    for (stamp, existed) in [(11, true), (12, false)] {
        let delete = operation("a", operation::Change::Delete(wire::Delete {}));
        let outcome = run(&mut state, &mut rows, stamp, vec![delete]);
        let Some(outcome::Kind::Applied(applied)) = &outcome.kind else { panic!("{outcome:?}") };
        assert_eq!(applied.results, [wire::Result { existed, ..Default::default() }]);
    }
}

#[test]
fn timestamp_condition_holds_only_for_the_current_version() {
    for (name, stamp, is_applied) in [("a", 10, false), ("a", 11, true), ("a", 12, false), ("b", 11, false)] {
        let (mut state, mut rows) = (shard(), Table::default());
        run(&mut state, &mut rows, 10, vec![put("a", "1")]);
        run(&mut state, &mut rows, 11, vec![put("a", "2")]);
        let replace = when(put(name, "3"), condition::Kind::Stamp(stamp));
        let outcome = run(&mut state, &mut rows, 20, vec![replace]);
        assert_eq!(committed_at(&outcome).is_some(), is_applied, "{name} at {stamp}: {outcome:?}");
    }
}

#[test]
fn put_reads_from_storage_only_if_it_has_a_condition() {
    let blind = shard().apply(entry_of(RULES, vec![put("a", "1")]), &mut Unreadable).unwrap();
    assert_eq!(committed_at(&blind[0]), Some(Timestamp(10)));
    let claim = when(put("a", "1"), condition::Kind::Absent(true));
    let conditional = shard().apply(entry_of(RULES, vec![claim]), &mut Unreadable);
    assert!(matches!(conditional, Err(ApplyError::Rows(()))), "{conditional:?}");
}

#[test]
fn canonical_increment_rejects_other_forms_of_a_number_from_version_3() {
    for (rules, canonical, stored, expected) in [
        (3, true, "7", "8"),
        (3, true, "-7", "-6"),
        (3, true, "007", "007"),
        (3, true, "+7", "+7"),
        (3, false, "007", "8"),
        (2, true, "007", "8"),
    ] {
        let (mut state, mut rows) = (shard(), Table::default());
        state.version = ClusterVersion::FIRST;
        let add_one = operation(
            "n",
            operation::Change::Increment(wire::Increment { by: 1, canonical, ..Default::default() }),
        );
        let outcomes = state.apply(entry_of(rules, vec![put("n", stored), add_one]), &mut rows).unwrap();
        let case = format!("{stored} at version {rules}, canonical: {canonical}");
        assert_eq!(refusal(&outcomes[1]), (stored == expected).then_some(Refusal::NotANumber), "{case}");
        let value = rows.0[&Key::from_name(b"n").unwrap()].value.as_deref();
        assert_eq!(value, Some(expected.as_bytes()), "{case}");
    }
}

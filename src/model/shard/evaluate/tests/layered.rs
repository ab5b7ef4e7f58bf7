//! Transactions that write several versions of a key.

use super::*;

fn decide(client: u64, then: Vec<Operation>, is_marked: bool) -> wire::Step {
    let home = then[0].key.clone();
    let relies_on = Vec::from_iter(is_marked.then(wire::ReadSetEntry::default));
    let part = Some(wire::Transaction { relies_on, then, ..Default::default() });
    wire::Step {
        identity: Some(Identity { client, sequence: 1, first_seen: 5, lowest_awaited: 1 }),
        kind: Some(wire::step::Kind::Decide(wire::Decide { part, home, ..Default::default() })),
    }
}

#[test]
fn layers_commit_once_at_consecutive_timestamps() {
    let delete = operation("b", operation::Change::Delete(wire::Delete {}));
    let writes = vec![put("a", "1"), put("b", "1"), delete, put("c", "1"), put("c", "2")];
    let steps = vec![
        decide(1, writes.clone(), true),
        decide(1, writes.clone(), true),
        decide(2, writes, false),
        decide(3, vec![put("a", "x"), increment("a", 1)], true),
        decide(4, vec![put("d", "1")], false),
    ];
    let kind = Some(wire::entry::Kind::Batch(wire::Batch { stamp: 10, steps, ..Default::default() }));
    let mut rows = Table::default();
    let outcomes = shard().apply(wire::Entry { rules: RULES, kind }, &mut rows).unwrap();
    assert_eq!(Vec::from_iter(outcomes.iter().map(|outcome| outcome.stamp)), [12, 12, 0, 0, 18]);
    let newest = Vec::from_iter(rows.0.values().map(|version| (version.stamp.0, version.value.is_some())));
    assert_eq!(newest, [(10, true), (11, false), (12, true), (18, true)]);
}

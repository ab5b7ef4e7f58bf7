//! Tests of `x-indexes`: declarations, entries, and the choice of an index against a scan.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_query::{Dialect, Expr, Parser, Value};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value as Json, json};

use super::{applied, text_with};
use crate::{
    INDEXED_ITEMS_MAX, Impact, IndexChoice, IndexRequest, OrderedLookup, Schema, SortKey, StoredSchema,
    compare,
};

const PROPERTIES: &str = r#""properties": {"a": {}, "b": {}, "c": {}, "o": {"properties": {"n": {}}},
    "tags": {"type": "array"}, "p": {"type": ["number", "string", "null"], "x-index": true}}"#;
const INDEXES: &str = r#"[{"fields": ["a", "b"]}, {"fields": ["b"]}, {"fields": ["o.n", "a"]},
    {"fields": ["tags", "b"]}, {"fields": ["a", "c"], "unique": true}]"#;

/// The rows by their keys.
type Rows = BTreeMap<Key, Value>;

fn text_of(indexes: &str) -> String {
    text_with(&format!(r#"{PROPERTIES}, "x-indexes": {indexes}"#))
}

fn parse(text: &str) -> Expr {
    Parser::parse_scalar(text, Dialect::Sql).unwrap()
}

fn choose(stored: &StoredSchema, filter: &Expr, order: &[SortKey]) -> IndexChoice {
    let filter = Some(filter);
    stored.choose_indexes(&IndexRequest { label: "", filter, order, dialect: Dialect::Sql, at: Timestamp(9) })
}

#[test]
fn wrong_declarations_are_refused() {
    for (indexes, expected) in [
        ("[]", "expected a list such as"),
        (r#"["a"]"#, "expected an index such as"),
        (r#"[{"fields": ["a"], "unique": 1}]"#, "expected an index such as"),
        (r#"[{"fields": ["a"], "uniq": true}]"#, "not `uniq`"),
        (r#"[{"fields": []}]"#, "from 1 to 4 fields"),
        (r#"[{"fields": ["a", "b", "c", "p", "o"]}]"#, "from 1 to 4 fields"),
        (r#"[{"fields": ["A"]}]"#, "`A` is not one of the properties"),
        (r#"[{"fields": ["o.m"]}]"#, "`o.m` is not one of the properties"),
        (r#"[{"fields": ["tags.x"]}]"#, "inside an array"),
        (r#"[{"fields": ["a", "a"]}]"#, "names `a` twice"),
        (r#"[{"fields": ["p"]}]"#, "the index on `p` is declared twice"),
    ] {
        let error = Schema::parse(&text_of(indexes)).unwrap_err().to_string();
        assert!(error.starts_with("x-indexes: ") && error.contains(expected), "{indexes}: {error}");
    }
}

#[test]
fn an_index_is_rebuilt_only_if_its_entries_change() {
    let version = |a: &str, indexes: &str| {
        text_with(&format!(r#""properties": {{"a": {a}, "b": {{"type": "null"}}}}, "x-indexes": {indexes}"#))
    };
    let first = applied(None, &version(r#"{"type": "string", "x-index": true}"#, r#"[{"fields": ["b"]}]"#));
    let both = r#"[{"fields": ["b"]}, {"fields": ["a"]}]"#;
    let second = applied(Some(&first), &version(r#"{"type": "string"}"#, both));
    let third = applied(Some(&second), &version(r#"{"type": "array"}"#, both));
    let ids = |stored: &StoredSchema| -> Vec<u64> { stored.record.indexes.iter().map(|it| it.id).collect() };
    assert_eq!([ids(&first), ids(&second), ids(&third)], [[32, 33], [33, 65], [33, 97]]);
    assert_eq!(third.record.garbage, [32, 65]);
    assert!(compare(&first.schema, &second.schema).iter().any(|change| change.impact == Impact::Build));
    assert_eq!(second.index("", "a", Timestamp(9)), None, "this lookup skips an index with null entries");
}

#[test]
fn a_row_has_a_bounded_number_of_entries_that_fit_in_keys() {
    let stored = applied(None, &text_of(INDEXES));
    let with_tags = |count: usize| Value::from(json!({ "tags": Vec::from_iter(0..count) }));
    assert_eq!(stored.schema.validate(&with_tags(INDEXED_ITEMS_MAX)), Ok(()));
    assert_eq!(stored.schema.validate(&with_tags(INDEXED_ITEMS_MAX + 1)).unwrap_err().path, "tags");

    let prefix = "/".repeat(512);
    let stored = applied(None, &text_of(r#"[{"fields": ["a", "b", "c", "o"]}]"#).replace("/p/", &prefix));
    let long = "\0".repeat(300);
    let document = Value::from(json!({ "a": long, "b": long, "c": long, "o": long }));
    assert_eq!(stored.entries((prefix + &"k".repeat(3584)).as_bytes(), &document).len(), 1);
}

#[test]
fn the_choice_prefers_unique_and_longer_indexes() {
    let stored = applied(None, &text_of(INDEXES));
    for (filter, expected) in [
        ("b = 1 AND a = 1 AND c = 1", vec!["the index on (a, c)"]),
        ("a = 1 AND b > 1", vec!["the index on (a, b)"]),
        ("p > 1 AND b = 1", vec!["the index on b", "the index on p"]),
        ("p = 1 OR p = 2", vec!["the index on p"]),
        ("p = 1 OR o.n < 2", vec!["the indexes on (o.n, a) and p"]),
        ("'x' IN tags", vec!["the index on (tags, b)"]),
        ("b LIKE 'x%'", vec!["the index on b"]),
        ("starts_with(b, 'x')", vec!["the index on b"]),
        ("b IS NULL", vec!["the index on b"]),
        ("p IS NULL", vec![]),
        ("p = 1 OR c = 1", vec![]),
    ] {
        let lookups = choose(&stored, &parse(filter), &[]).lookups;
        assert_eq!(lookups.iter().map(|it| it.describe()).collect::<Vec<_>>(), expected, "{filter}");
    }
    let latest = [SortKey { expr: parse("b"), descending: true, nulls_first: false }];
    let choice = choose(&stored, &parse("a = 1"), &latest);
    assert!(choice.lookups.is_empty(), "{choice:?}");
    assert_eq!(choice.ordered.unwrap().lookup.describe(), "the index on (a, b)");
    let first_end =
        |filter| choose(&stored, &parse(filter), &latest).ordered.unwrap().lookup.ranges[0].end.clone();
    assert_eq!(
        first_end("a = 1 AND (b < 5 OR (b = 5 AND key < 'k'))"),
        first_end("a = 1 AND b = 5 OR a = 1 AND b < 4")
    );
    assert!(first_end("a = 1 AND (b < 5 OR (b = 5 AND key < 'k'))") < first_end("a = 1 AND b <= 6"));
}

fn scalars() -> Vec<Json> {
    let long = "x".repeat(256);
    let texts = ["", "x", "x\0", "xy", "y", &long, &format!("{long}a"), &format!("{long}b")].map(Json::from);
    [json!(null), json!(1), json!(1.0), json!(1.5), json!(2)].into_iter().chain(texts).collect()
}

fn document() -> impl Strategy<Value = Json> {
    let others = vec![json!(true), json!([1]), json!([2]), json!({ "k": 1 })];
    let values = vec(select([scalars(), others].concat()), 3);
    (values, select(scalars()), vec(select(scalars()), 0..3)).prop_map(|(values, p, tags)| {
        json!({ "a": values[0], "b": values[1], "o": { "n": values[2] }, "p": p, "tags": tags })
    })
}

fn condition() -> impl Strategy<Value = String> {
    let forms = vec![
        "@ = $1",
        "@ = $1",
        "@ < $1",
        "$1 <= @",
        "@ IN ($1, $2)",
        "@ BETWEEN $1 AND $2",
        "@ STARTS WITH $1",
        "@ LIKE 'x_%'",
        "@ IS NULL",
        "$1 IN tags",
        "($1 IN tags OR $2 IN tags)",
        "(@ > $1 OR @ = $2)",
        "(@ = $1 OR b = $2)",
        "(@ < $1 OR (@ = $1 AND b < $2))",
        "((@ IS NULL AND $1 IN tags) OR (@ > $2 AND $2 IN tags))",
        "TRUE",
    ];
    let literal = |value: Json| value.as_str().map_or_else(|| value.to_string(), |text| format!("'{text}'"));
    let literals: Vec<String> = scalars().into_iter().map(literal).collect();
    (select(forms), select(vec!["a", "b", "o.n", "p"]), vec(select(literals), 2)).prop_map(
        |(form, field, values)| form.replace('@', field).replace("$1", &values[0]).replace("$2", &values[1]),
    )
}

fn sort_key() -> impl Strategy<Value = SortKey> {
    (select(vec!["a", "b", "o.n", "p"]), any::<bool>(), any::<bool>())
        .prop_map(|(field, descending, nulls_first)| SortKey { expr: parse(field), descending, nulls_first })
}

/// Orders two rows as a query does.
fn compare_rows(order: &[SortKey], rows: &Rows, one: &Key, other: &Key) -> Ordering {
    let mut orders = order.iter().map(|key| {
        let [a, b] = [one, other].map(|row| key.expr.evaluate(&rows[row]).unwrap().into_owned());
        let is_reversed = if a.is_null() || b.is_null() { !key.nulls_first } else { key.descending };
        if is_reversed { b.cmp(&a) } else { a.cmp(&b) }
    });
    orders.find(|order| order.is_ne()).unwrap_or_else(|| one.cmp(other))
}

/// Returns the rows of an ordered lookup, divided wherever a reader may stop.
fn runs(ordered: &OrderedLookup, entries: &BTreeMap<Key, Key>) -> Vec<Vec<Key>> {
    let mut groups: Vec<(KeyRange, Vec<(&Key, &Key)>)> = Vec::new();
    for range in &ordered.lookup.ranges {
        let mut found: Vec<_> = entries.iter().filter(|(entry, _)| range.contains(entry)).collect();
        if ordered.descending {
            found.reverse();
        }
        for (entry, row) in found {
            let (group, _) = ordered.group_of(entry, row.name());
            assert!(group.contains(entry));
            if groups.last().is_none_or(|(last, _)| *last != group) {
                groups.push((group, Vec::new()));
            }
            groups.last_mut().unwrap().1.push((entry, row));
        }
    }
    let mut runs = Vec::new();
    for (_, mut members) in groups {
        members.sort();
        for run in members.split_inclusive(|(entry, row)| ordered.group_of(entry, row.name()).1) {
            runs.push(run.iter().map(|(_, row)| Key::clone(row)).collect());
        }
    }
    runs
}

proptest! {
    #[test]
    fn every_candidate_finds_the_matching_rows(
        documents in vec(document(), 30),
        queries in vec((vec(condition(), 1..3), vec(sort_key(), 1..3)), 8),
    ) {
        let stored = applied(None, &text_of(INDEXES));
        let key = |n: usize| Key::from_name(format!("/p/{n}").as_bytes()).unwrap();
        let rows: Rows = documents.into_iter().enumerate().map(|(n, row)| (key(n), row.into())).collect();
        let mut entries: BTreeMap<Key, Key> = BTreeMap::new();
        for (key, row) in &rows {
            let of_row = stored.entries(key.name(), row);
            entries.extend(of_row.into_iter().map(|(_, entry)| (entry, key.clone())));
        }
        for (conditions, order) in queries {
            let filter = parse(&conditions.join(" AND "));
            let mut matching: BTreeSet<&Key> = rows.keys().collect();
            matching.retain(|key| filter.is_true(&rows[*key]).unwrap());
            let choice = choose(&stored, &filter, &order);
            for lookup in &choice.lookups {
                let mut listed: Vec<&Key> = Vec::new();
                for range in &lookup.ranges {
                    listed.extend(entries.iter().filter(|it| range.contains(it.0)).map(|it| it.1));
                }
                let distinct: BTreeSet<&Key> = listed.iter().copied().collect();
                prop_assert!(matching.is_subset(&distinct), "{filter}: {lookup:?}");
                prop_assert!(lookup.can_repeat || distinct.len() == listed.len(), "{filter}: {lookup:?}");
            }
            let Some(ordered) = choice.ordered else { continue };
            let mut found = Vec::new();
            for mut run in runs(&ordered, &entries) {
                run.retain(|row| matching.contains(row));
                run.sort_by(|one, other| compare_rows(&order, &rows, one, other));
                found.extend(run);
            }
            let mut expected: Vec<Key> = matching.into_iter().cloned().collect();
            expected.sort_by(|one, other| compare_rows(&order, &rows, one, other));
            if ordered.is_partial {
                expected.truncate(found.len());
            }
            prop_assert_eq!(found, expected, "{} {:?}", filter, order);
        }
    }
}

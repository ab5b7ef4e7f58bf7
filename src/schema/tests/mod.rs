//! Tests of the rules: parsing, validation, evolution, and index entries against simple models.

mod composition;
mod generated;
mod indexes;
mod suite;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::wire::{Delete, Operation, Put, SchemaProgress, operation};
use nodenomad_query::Value;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::rules::{ANY, Rule, RuleId, Rules};

const PERSON: &str = r#"{
  "title": "Person", "x-prefix": "/p/", "required": ["name"], "additionalProperties": false,
  "properties": {
    "name": {"type": "string", "minLength": 1, "maxLength": 3},
    "mail": {"type": ["string", "null"], "x-unique": true},
    "age": {"type": "integer", "minimum": 0, "x-index": true},
    "tags": {"type": "array", "maxItems": 2, "items": {"properties": {"k": {"enum": [1, "a"]}}}}
  }
}
"#;

/// Returns the first constraint of a shape that `value` violates.
fn validate_shape(shape: &Shape, value: &Value) -> Result<(), Violation> {
    let mut rules = Rules::default();
    let id = add_shape(&mut rules, shape.clone());
    rules.validate(id, value)
}

fn add_shape(rules: &mut Rules, mut shape: Shape) -> RuleId {
    let items = shape.items.take().map_or(ANY, |items| add_shape(rules, *items));
    let fields = std::mem::take(&mut shape.properties).into_iter();
    let properties: BTreeMap<_, _> = fields.map(|(name, field)| (name, add_shape(rules, field))).collect();
    rules.add(Rule { shape, items, properties, ..Rule::default() })
}

fn text_with(keywords: &str) -> String {
    format!(r#"{{"title": "t", "x-prefix": "/p/", {keywords}}}"#)
}

fn schema_with(keywords: &str) -> Schema {
    Schema::parse(&text_with(keywords)).unwrap()
}

/// Returns the next version, with all work finished.
fn applied(previous: Option<&StoredSchema>, text: &str) -> StoredSchema {
    let since = previous.map_or(1, |previous| previous.record.since + 1);
    let next = StoredSchema::successor(previous, Schema::parse(text).unwrap(), text, since);
    let built = next.record.indexes.iter().map(|index| index.id).collect();
    let progress = SchemaProgress { verified_since: since, built, built_at: 5, ..Default::default() };
    StoredSchema::from_record(next.advanced(&progress)).unwrap()
}

#[test]
fn violations_name_the_field_and_the_rule() {
    let schema = Schema::parse(PERSON).unwrap();
    let check = |row: &str| schema.validate_row(b"/p/1", row.as_bytes()).map_err(|found| found.to_string());
    assert_eq!(check(r#"{"name": "Zoë", "age": 3.0, "mail": null, "tags": [7, {"k": 1.0}]}"#), Ok(()));
    for (row, message) in [
        ("{", "the value is not valid JSON"),
        ("[1]", "the value must be a JSON object, but is [1]"),
        ("{}", "the field `name` is required"),
        (r#"{"name": null}"#, "the field `name` must have type string, but is null"),
        (r#"{"name": "Anna"}"#, "the field `name` must be at most 3 characters long, but is 4"),
        (r#"{"name": "A", "age": 1.5}"#, "the field `age` must have type integer, but is 1.5"),
        (r#"{"name": "A", "age": -1}"#, "the field `age` must be at least 0, but is -1"),
        (r#"{"name": "A", "\u001b": 1}"#, "the field `\\u{1b}` is not in the schema"),
        (
            r#"{"name": "A", "tags": [1, {"k": 2}]}"#,
            r#"the field `tags[1].k` must be one of [1,"a"], but is 2"#,
        ),
    ] {
        assert_eq!(check(row), Err(message.to_owned()));
    }
}

#[test]
fn unsupported_or_contradictory_definitions_are_refused() {
    for (keywords, message) in [
        (r#""properties": {"a": {"contains": {}}}"#, "properties.a.contains: this keyword is not supported"),
        (r#""properties": {"a": {"type": "int"}}"#, "properties.a.type: expected string, integer"),
        (r#""properties": {"a": {"type": []}}"#, "properties.a.type: expected string, integer"),
        (r#""properties": {"a": {}, "a": {}}"#, "the key `a` occurs twice"),
        (r#""properties": {"a": {"x-index": true}}"#, "an indexed field needs a type"),
        (
            r#""properties": {"a": {"properties": {"b": {"type": "string", "x-unique": true}}}}"#,
            "only top-level",
        ),
        (r#""properties": {"a": {"minimum": 2, "maximum": 1}}"#, "greater than `maximum`"),
        (r#""required": ["a"], "additionalProperties": false"#, "`a` is required, but is not a property"),
        (r#""type": "string""#, "must have type \"object\""),
        (r#""x-graph": {}, "required": []"#, "required: this keyword is not supported"),
        (r#""x-graph": {"edges": {"e": {"x-to": "v"}}}"#, "`v` is not one of the vertex labels"),
        ("\n\"type\": \"object\",", "line 2, column 18: invalid JSON: trailing comma"),
    ] {
        let error = Schema::parse(&text_with(keywords)).unwrap_err().to_string();
        assert!(error.contains(message), "{keywords}: {error}");
    }
    let indexes = |count| {
        (0..count).map(|n| format!(r#""f{n}": {{"type": "null", "x-index": true}}"#)).collect::<Vec<_>>()
    };
    let parses = |count| {
        Schema::parse(&text_with(&format!(r#""properties": {{{}}}"#, indexes(count).join(",")))).is_ok()
    };
    assert!(parses(INDEXES_MAX) && !parses(INDEXES_MAX + 1));
    assert!(Schema::parse(&(PERSON.to_owned() + &" ".repeat(TEXT_MAX_BYTES))).is_err());
    assert!(Schema::parse(&PERSON.replace("/p/", &"/".repeat(513))).is_err());
}

#[test]
fn files_from_windows_editors_give_the_same_text() {
    let crlf = format!("\u{feff}{}", PERSON.replace('\n', " \r\n"));
    let little: Vec<u8> = crlf.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = crlf.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for file in [crlf.as_bytes(), &little, &big, PERSON.trim_end().as_bytes()] {
        assert_eq!(Schema::decode_file(file).unwrap(), PERSON);
    }
    assert!(Schema::parse(&PERSON.replacen('"', "\u{201c}", 1)).unwrap_err().hint.is_some());
}

#[test]
fn graph_rows_follow_their_label_or_type() {
    let graph = r#""x-graph": {"vertices": {"v": {"additionalProperties": false}}, "edges": {"e": {"required": ["n"]}}}"#;
    let schema = schema_with(graph);
    for (key, row, is_valid) in [
        ("Va\0\x01", r#"{"label": "v"}"#, true),
        ("Va\0\x01", r#"{"label": "v", "x": 1}"#, false),
        ("Va\0\x01", r#"{"label": "w"}"#, false),
        ("Va\0\x01oe\0\x01b\0\x01", r#"{"n": 1}"#, true),
        ("Va\0\x01oe\0\x01b\0\x01", "", false),
        ("Va\0\x01of\0\x01b\0\x01", "{}", false),
        ("Va\0\x01x", "", true),
    ] {
        assert_eq!(
            schema.validate_row(format!("/p/{key}").as_bytes(), row.as_bytes()).is_ok(),
            is_valid,
            "{key:?} {row}"
        );
    }
    let ordered = schema_with(&graph.replace(r#""required""#, r#""x-order-by": "n", "required""#));
    assert_eq!(compare(&schema, &ordered)[0].impact, Impact::NoEdges("e".to_owned()));
}

#[test]
fn a_graph_without_labels_accepts_exactly_the_objects_that_can_be_parsed() {
    let open = schema_with(r#""x-graph": {"open": true}"#);
    let nested = |depth: usize| format!(r#"{{"a":{}{}}}"#, "[".repeat(depth), "]".repeat(depth));
    let deepest = nested(127);
    let too_deep = nested(128);
    let too_many = format!(r#"{{"a":[{}0]}}"#, "{},".repeat(110_000));
    let valid = ["{}", " {}", r#"{"label": 1, "a": [1e999, "b"]}"#, deepest.as_str()];
    let invalid = ["", "[]", "7", "{", "{} 1", r#"{"a": tru}"#, too_deep.as_str(), too_many.as_str()];
    for row in valid.into_iter().chain(invalid) {
        let checked = open.validate_row(b"/p/Va\0\x01", row.as_bytes());
        assert_eq!(checked.is_ok(), valid.contains(&row), "{row:.40}: {checked:?}");
    }
    let closed = schema_with(r#""x-graph": {"open": false}"#);
    assert!(closed.validate_row(b"/p/Va\0\x01", b"{}").is_err(), "a closed graph requires a listed label");
}

#[test]
fn versions_keep_unchanged_indexes_and_remember_removed_fields() {
    let first = applied(None, PERSON);
    let second = applied(Some(&first), &PERSON.replace("\"age\"", "\"years\""));
    let at = Timestamp(5);
    assert_eq!(second.index("", "mail", at).unwrap(), first.index("", "mail", at).unwrap());
    assert_eq!(second.index("", "years", Timestamp(4)), None);
    assert_eq!(second.record.garbage, [first.record.indexes[0].id]);
    assert_eq!(second.reused_by(&first.schema)[0].field, "age");
    let third = applied(Some(&second), PERSON);
    assert_ne!(third.index("", "age", at), first.index("", "age", at));
}

#[test]
fn unchecked_changes_accept_all_earlier_values() {
    let fields = [
        "{}",
        r#"{"type": "integer"}"#,
        r#"{"type": "number"}"#,
        r#"{"type": ["string", "integer"]}"#,
        r#"{"minimum": 1}"#,
        r#"{"minimum": 2, "maximum": 2}"#,
        r#"{"maximum": 1.5}"#,
        r#"{"maxLength": 1}"#,
        r#"{"enum": [1]}"#,
        r#"{"enum": [1, "ab"]}"#,
        r#"{"items": {"type": "string"}}"#,
        r#"{"minItems": 2}"#,
    ];
    let mut schemas =
        vec![schema_with(r#""type": "object""#), schema_with(r#""additionalProperties": false"#)];
    for extra in ["", r#", "required": ["a"]"#, r#", "additionalProperties": false"#] {
        schemas.extend(fields.map(|field| schema_with(&format!(r#""properties": {{"a": {field}}}{extra}"#))));
    }
    let values = ["0", "1", "1.5", "2", "3", "\"ab\"", "null", "[1]", "[\"a\", \"b\"]"];
    let mut rows = values.map(|value| format!(r#"{{"a": {value}}}"#)).to_vec();
    rows.extend(["{}", r#"{"b": 1}"#].map(str::to_owned));
    let accepts = |schema: &Schema, row: &String| schema.validate_row(b"/p/1", row.as_bytes()).is_ok();
    let mut relaxed = 0;
    for (old, new) in schemas.iter().flat_map(|old| schemas.iter().map(move |new| (old, new))) {
        let changes = compare(old, new);
        assert_eq!(changes.is_empty(), old == new, "{old:?} {new:?}");
        if old != new && changes.iter().all(|change| change.impact == Impact::None) {
            relaxed += 1;
            assert!(rows.iter().all(|row| !accepts(old, row) || accepts(new, row)), "{changes:?}");
        }
    }
    assert!(relaxed > 100, "only {relaxed} changes need no check");
}

#[test]
fn a_dropped_unique_index_stays_until_the_next_version_is_complete() {
    let unique =
        |field: &str| text_with(&format!(r#""x-indexes": [{{"fields": ["{field}"], "unique": true}}]"#));
    let (first, text) = (applied(None, &unique("a.b")), unique("c"));
    let document = Schema::parse_document(br#"{"a": {"b": 1}}"#).unwrap();
    let old_entry = &first.entries(b"/p/1", &document)[0].1;
    for keeps_all in [false, true] {
        let mut next = StoredSchema::successor(Some(&first), Schema::parse(&text).unwrap(), &text, 2);
        next.keep_unique_indexes(&first, keeps_all);
        assert_eq!(next.entries(b"/p/1", &document).iter().any(|(_, entry)| entry == old_entry), keeps_all);
        let back = StoredSchema::successor(Some(&next), first.schema.clone(), &first.record.text, 3);
        assert_eq!(back.record.indexes == first.record.indexes, keeps_all);
        let built = vec![next.record.indexes[0].id];
        let done = next.advanced(&SchemaProgress { built, built_at: 9, ..Default::default() });
        assert_eq!((done.replaced, done.garbage), (Vec::new(), vec![first.record.indexes[0].id]));
    }
}

#[test]
fn lookups_agree_with_comparisons() {
    let ints = [i64::MIN, -3, 0, 1, 1 << 53, (1 << 53) + 1, i64::MAX - 1, i64::MAX].map(Value::Int);
    let floats = [-1e300, -2.5, -0.0, 1.0, 1.5, 9_007_199_254_740_992.0, 9_223_372_036_854_775_808.0]
        .map(Value::Float);
    let long_ints = ["-9223372036854775809", "9223372036854775808", "9223372036854775809"];
    let long = "\0".repeat(256);
    let texts =
        ["", "\0", "a", "a\0", "a\0b", "a\u{1}", "é", &long, &format!("{long}a"), &format!("{long}b")];
    let values: Vec<Value> = ints
        .into_iter()
        .chain(floats)
        .chain(long_ints.map(|digits| Value::from_stored(digits.as_bytes()).unwrap()))
        .chain(texts.map(Value::from))
        .chain([false, true].map(Value::Bool))
        .collect();
    let bounds =
        |value: &Value| [Bound::Included(value.clone()), Bound::Excluded(value.clone()), Bound::Unbounded];
    let is_cut = |value: &Value| value.as_text().is_some_and(|text| text.len() > 256);
    // These numbers share their entries with long integers.
    let is_rounded = |value: &Value| {
        value.as_float().is_some() && (*value <= Value::Int(i64::MIN) || *value > Value::Int(i64::MAX))
    };
    let prefix = [b'/'; 512];
    for (index, name) in [(true, vec![]), (false, vec![0xff; 3584])]
        .map(|(unique, rest)| (Index::new(&prefix, 7, unique), [&prefix[..], &rest].concat()))
    {
        let entries: Vec<Key> = values.iter().map(|value| index.entry(value, &name).unwrap()).collect();
        for (low, high) in values.iter().flat_map(|low| values.iter().map(move |high| (low, high))) {
            let is_same =
                low == high || is_rounded(low) && is_rounded(high) && low.as_float() == high.as_float();
            assert_eq!(index.entry(low, &name) == index.entry(high, &name), is_same, "{low} {high}");
            let pairs =
                bounds(low).into_iter().flat_map(|lower| bounds(high).map(|upper| (lower.clone(), upper)));
            for pair in pairs
                .filter(|pair| *pair != (Bound::Unbounded, Bound::Unbounded) && low.compare(high).is_some())
            {
                let range = index.range(pair.clone()).unwrap();
                for (value, entry) in values.iter().zip(&entries) {
                    let is_inside = value.compare(low).is_some() && pair.contains(value);
                    let is_found = range.contains(entry);
                    assert!(
                        is_found == is_inside || is_found && (is_cut(value) || is_rounded(value)),
                        "{value} in {pair:?}"
                    );
                }
            }
        }
    }
}

fn row() -> impl Strategy<Value = Option<String>> {
    let fields = (
        select(&["null", "\"a\"", "\"b\"", "\"c\""][..]),
        0..3,
        select(&["[]", "[1, 1]", "[1, 2]", "[null]"][..]),
    );
    proptest::option::weighted(
        0.8,
        fields.prop_map(|(mail, age, tags)| format!(r#"{{"mail": {mail}, "age": {age}, "tags": {tags}}}"#)),
    )
}

proptest! {
    #[test]
    fn damaged_schemas_are_parsed_without_a_panic(edits in proptest::collection::vec((0..PERSON.len(), any::<u8>()), 1..4)) {
        let mut file = PERSON.as_bytes().to_vec();
        edits.into_iter().for_each(|(at, byte)| file[at] = byte);
        match Schema::decode_file(&file).and_then(|text| Schema::parse(&text)) {
            Ok(schema) => prop_assert!(compare(&schema, &schema).is_empty()),
            Err(error) => prop_assert!(!error.to_string().contains(char::is_control), "{error:?}"),
        }
    }

    #[test]
    fn updates_keep_entries_equal_to_rows(
        txns in proptest::collection::vec(proptest::collection::btree_map(0..4u8, row(), 1..4), 1..30),
    ) {
        let indexes = r#""x-indexes": [{"fields": ["age", "tags"], "unique": true}, {"fields": ["mail", "age"]}],"#;
        let stored = applied(None, &PERSON.replacen('{', &format!("{{{indexes}"), 1));
        let entries_of = |rows: &BTreeMap<Key, Bytes>| -> Vec<(Key, Bytes)> {
            let of_row = |(key, value): (&Key, &Bytes)| {
                let entries = stored.entries(key.name(), &Schema::parse_document(value).unwrap());
                entries.into_iter().map(|(_, entry)| (entry, key.to_name())).collect::<Vec<_>>()
            };
            rows.iter().flat_map(of_row).collect()
        };
        let apply = |table: &mut BTreeMap<Key, Bytes>, operation: Operation| {
            let key = Key::from_internal(operation.key).unwrap();
            match operation.change {
                Some(operation::Change::Put(put)) => table.insert(key, put.value),
                _ => table.remove(&key),
            };
        };
        let (mut rows, mut entries) = (BTreeMap::new(), BTreeMap::new());
        for txn in txns {
            let (mut update, mut next) = (IndexUpdate::default(), rows.clone());
            for (n, value) in txn {
                let key = Key::from_name(format!("/p/{n}").as_bytes()).unwrap();
                let put = |value: String| operation::Change::Put(Put { value: value.into(), ..Put::default() });
                let change = Some(value.map_or(operation::Change::Delete(Delete {}), put));
                let operation = Operation { key: key.to_bytes(), condition: None, change };
                let old = rows.get(&key).cloned();
                let old = old.map(|value| Version { stamp: Timestamp(1), expires_at: None, value: Some(value), kind: RowKind::Value });
                update.add(&stored, &key, &operation, old.as_ref());
                apply(&mut next, operation);
            }
            let expected = entries_of(&next);
            let is_unique = expected.iter().map(|(key, _)| key).collect::<BTreeSet<_>>().len() == expected.len();
            let holders = update.unique_entries().into_iter().filter_map(|key| Some((key.clone(), entries.get(&key).cloned()?)));
            let holders = holders.collect();
            let operations = update.finish(&holders);
            prop_assert_eq!(operations.is_ok(), is_unique);
            if let Ok(operations) = operations {
                operations.into_iter().for_each(|operation| apply(&mut entries, operation));
                prop_assert_eq!(&entries, &expected.into_iter().collect::<BTreeMap<_, _>>());
                rows = next;
            }
        }
    }
}

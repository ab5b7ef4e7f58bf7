//! Tests of references, alternatives and the further constraints.

use proptest::prelude::*;

use super::{schema_with, text_with, validate_shape};
use crate::{Impact, Schema, compare};

const DEFINITIONS: &str = r##""$defs": {
  "cat": {"type": "object", "properties": {"kind": {"const": "cat"}, "lives": {"maximum": 9}}},
  "dog": {"type": "object", "properties": {"kind": {"const": "dog"}}},
  "list": {"type": "array", "items": {"$ref": "#/$defs/list"}},
  "a/b %": {"type": "null"}
}"##;

/// Returns a schema whose field `v` has this subschema.
fn field(subschema: &str) -> Schema {
    schema_with(&format!(r#""properties": {{"v": {subschema}}}, {DEFINITIONS}"#))
}

fn check(schema: &Schema, value: &str) -> Result<(), String> {
    schema.validate_row(b"/p/1", format!(r#"{{"v": {value}}}"#).as_bytes()).map_err(|found| found.to_string())
}

#[test]
fn violations_describe_the_alternative_that_was_meant() {
    let optional = r#"{"anyOf": [{"type": "string", "maxLength": 1}, {"type": "null"}]}"#;
    let pet = r##"{"oneOf": [{"$ref": "#/$defs/dog"}, {"$ref": "#/$defs/cat"}]}"##;
    let untagged = r#"{"anyOf": [{"required": ["a"]}, {"required": ["b"], "maxProperties": 1}]}"#;
    let map =
        r#"{"patternProperties": {"^a": {"type": "null"}}, "additionalProperties": {"type": "string"}}"#;
    for (subschema, valid, invalid, message) in [
        (optional, "null", r#""ab""#, "`v` must be at most 1 characters long, but is 2"),
        (optional, r#""a""#, "5", "`v` must have type string or null, but is 5"),
        (
            pet,
            r#"{"kind": "dog", "lives": 10}"#,
            r#"{"kind": "cat", "lives": 10}"#,
            "`v.lives` must be at most 9",
        ),
        (
            pet,
            r#"{"kind": "cat"}"#,
            r#"{"kind": "cow"}"#,
            r#"`v.kind` must be one of ["dog","cat"], but is "cow""#,
        ),
        (pet, r#"{"lives": 10}"#, "{}", "`v` matches more than one alternative of oneOf"),
        (untagged, r#"{"b": 1}"#, r#"{"b": 1, "c": 1}"#, "but is 2; no other alternative matches either"),
        (r##"{"$ref": "#/$defs/list"}"##, "[[], [[]]]", "[[], [1]]", "`v[1][0]` must have type array"),
        (r##"{"$ref": "#/$defs/a~1b%20%25"}"##, "null", "1", "`v` must have type null"),
        (
            r##"{"$ref": "#", "maximum": 1}"##,
            r#"{"v": 1}"#,
            r#"{"v": {"v": 2}}"#,
            "`v.v.v` must be at most 1",
        ),
        (r#"{"pattern": "^a"}"#, r#""ab""#, r#""ba""#, r#"must match the pattern "^a", but is "ba""#),
        (r#"{"exclusiveMinimum": 0}"#, "0.1", "0.0", "must be greater than 0"),
        (r#"{"exclusiveMaximum": 1}"#, "0.9", "1", "must be less than 1"),
        (r#"{"multipleOf": 0.01}"#, "19.99", "19.995", "must be a multiple of 0.01"),
        (r#"{"multipleOf": 3}"#, "9007199254740993", "1e300", "must be a multiple of 3"),
        (r#"{"uniqueItems": true}"#, "[0, false]", "[1, 2, 1.0]", "must have distinct items, but repeats 1"),
        (
            r#"{"prefixItems": [{"type": "null"}], "items": false}"#,
            "[null]",
            "[null, 1]",
            "`v[1]` must not be 1",
        ),
        (
            r#"{"items": [true], "additionalItems": {"type": "null"}}"#,
            "[1, null]",
            "[1, 1]",
            "`v[1]` must have",
        ),
        (map, r#"{"ab": null, "b": ""}"#, r#"{"b": null}"#, "`v.b` must have type string"),
        (
            r#"{"propertyNames": {"maxLength": 1}}"#,
            r#"{"a": 1}"#,
            r#"{"ab": 1}"#,
            "`v.ab` has a name that must",
        ),
        (
            r#"{"allOf": [{"minimum": 1}, {"not": {"const": 2}}], "default": 0}"#,
            "1",
            "2",
            "`v` must not be 2",
        ),
    ] {
        let schema = field(subschema);
        assert_eq!(check(&schema, valid), Ok(()), "{subschema}");
        let found = check(&schema, invalid);
        assert!(found.as_ref().is_err_and(|found| found.contains(message)), "{subschema}: {found:?}");
    }
}

#[test]
fn unsafe_or_unsupported_subschemas_are_refused() {
    let long = [r#"{"pattern": "a{4000}"}"#; 9].join(",");
    let deep = r#"{"not": "#.repeat(17) + "{}" + &"}".repeat(17);
    for (subschema, message) in [
        (
            r#"{"$ref": "other.json#/a"}"#,
            "properties.v.$ref: a reference by URI or by anchor is not supported",
        ),
        (r##"{"$ref": "#anchor"}"##, "by anchor is not supported"),
        (r##"{"$ref": "#/$defs/missing"}"##, "properties.v.$ref: the reference does not lead to a subschema"),
        (r##"{"$id": "other", "items": {"$ref": "#"}}"##, "with an `$id` is not supported"),
        (r##"{"anyOf": [{}, {"$ref": "#/properties/v"}]}"##, "form a cycle"),
        (deep.as_str(), "more than 16 deep"),
        (r#"{"anyOf": [{"if": {}}]}"#, "properties.v.anyOf.0.if: this keyword is not supported"),
        (r#"{"oneOf": []}"#, "expected a list of one or more schemas"),
        (r#"{"pattern": "(a)\\1"}"#, "properties.v.pattern: back references are not supported"),
        (format!(r#"{{"allOf": [{long}]}}"#).as_str(), "the patterns of a schema can have at most"),
        (r#"{"multipleOf": 0}"#, "expected a positive number"),
        (
            r#"{"anyOf": [{"type": "array"}, {"type": "null"}], "x-index": true}"#,
            "an indexed field needs a type",
        ),
        (r#"{"items": {"type": "string", "x-unique": true}}"#, "only top-level fields"),
    ] {
        let text = text_with(&format!(r#""properties": {{"v": {subschema}}}"#));
        let error = Schema::parse(&text).unwrap_err().to_string();
        assert!(error.contains(message), "{subschema}: {error}");
    }
}

#[test]
fn labels_and_edge_types_can_share_a_closed_definition() {
    let schema = schema_with(
        r##""$defs": {"d": {"properties": {"n": {"type": "string", "pattern": "^a", "x-index": true}},
                           "additionalProperties": false}},
            "x-graph": {"vertices": {"v": {"$ref": "#/$defs/d"}}, "edges": {"e": {"$ref": "#/$defs/d"}}}"##,
    );
    assert_eq!(schema.indexes[0].path(), "v.n");
    for (key, row, is_valid) in [
        ("Va\0\x01", r#"{"label": "v", "n": "a"}"#, true),
        ("Va\0\x01", r#"{"label": "v", "n": "b"}"#, false),
        ("Va\0\x01oe\0\x01b\0\x01", r#"{"n": "a"}"#, true),
        ("Va\0\x01oe\0\x01b\0\x01", r#"{"n": "b"}"#, false),
        ("Va\0\x01oe\0\x01b\0\x01", r#"{"label": "v"}"#, false),
    ] {
        let found = schema.validate_row(format!("/p/{key}").as_bytes(), row.as_bytes());
        assert_eq!(found.is_ok(), is_valid, "{key:?} {row}: {found:?}");
    }
}

#[test]
fn the_work_for_one_value_is_bounded() {
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let is_refused =
        |schema: &Schema, value: &str| check(schema, value).is_err_and(|it| it.contains("too large"));
    assert_eq!(check(&field(r##"{"$ref": "#/$defs/list"}"##), &nested(120)), Ok(()));
    // Each level of the value is read twice. `not` must not turn the exhausted budget into a success.
    let item = r##"{"items": {"$ref": "#/properties/v/not"}, "minItems": 0}"##;
    let doubling = field(&format!(r#"{{"not": {{"allOf": [{item}, {item}]}}}}"#));
    assert!(check(&doubling, &nested(4)).is_err_and(|found| found.contains("must not be")));
    // This needs far fewer steps than the longest value gets.
    assert!(is_refused(&doubling, &nested(14)));
    // A budget always suffices for one pass, however large the pattern or the union is.
    assert_eq!(check(&field(r#"{"pattern": "^.{1,1000}$"}"#), &format!("\"{}\"", "a".repeat(1000))), Ok(()));
    let constants: Vec<_> = (0..200).map(|n| format!(r#"{{"const": {n}}}"#)).collect();
    let union = field(&format!(r#"{{"items": {{"oneOf": [{}]}}}}"#, constants.join(",")));
    assert_eq!(check(&union, &format!("{:?}", [1; 100])), Ok(()));
    let deep = field(r##"{"anyOf": [{"anyOf": [{"items": {"$ref": "#/properties/v"}}]}]}"##);
    assert_eq!(check(&deep, &nested(100)), Ok(()));
    assert!(is_refused(&deep, &nested(120)));
    assert!(is_refused(&field(r#"{"pattern": "a{1,4000}b"}"#), &format!("\"{}\"", "a".repeat(100_000))));
}

#[test]
fn ordinary_changes_of_models_are_classified() {
    let text = r#"{"type": "string"}"#;
    let optional = r#"{"anyOf": [{"type": "string"}, {"type": "null"}], "default": null}"#;
    let dog = r#"{"type": "object", "properties": {"kind": {"enum": ["dog"]}}}"#;
    let one_of = |maximum: u8| format!(r#"{{"oneOf": [{{"maximum": {maximum}}}, {{"minimum": 5}}]}}"#);
    for (old, new, expected) in [
        (text, optional, vec![("v: alternative added, with type null", Impact::None)]),
        (optional, text, vec![("v: alternative removed, with type null", Impact::Check)]),
        (dog, r##"{"$ref": "#/$defs/dog"}"##, vec![]),
        (r#"{"pattern": "a"}"#, r#"{"pattern": "b"}"#, vec![("v: pattern a becomes b", Impact::Check)]),
        (r#"{"pattern": "a"}"#, r#"{"format": "date"}"#, vec![("v: pattern a becomes none", Impact::None)]),
        (one_of(4).as_str(), one_of(5).as_str(), vec![("v: maximum 4 becomes 5", Impact::Check)]),
    ] {
        let changes = compare(&field(old), &field(new));
        let texts: Vec<_> = changes.iter().map(ToString::to_string).collect();
        let found: Vec<_> = texts.iter().zip(changes).map(|(text, it)| (text.as_str(), it.impact)).collect();
        assert_eq!(found, expected, "{old} {new}");
    }
}

const LEAVES: &[&str] = &[
    "true",
    "false",
    r#"{"type": "null"}"#,
    r#"{"type": "integer"}"#,
    r#"{"type": "number", "exclusiveMinimum": 1}"#,
    r#"{"type": "number", "maximum": 1.5}"#,
    r#"{"multipleOf": 2}"#,
    r#"{"type": "string", "maxLength": 1}"#,
    r#"{"pattern": "^a"}"#,
    r#"{"const": 1}"#,
    r#"{"enum": [1, "ab"]}"#,
    r#"{"uniqueItems": true}"#,
    r#"{"minProperties": 2}"#,
    r##"{"$ref": "#/$defs/d"}"##,
];
/// `A` and `B` stand for subschemas.
const FORMS: &[&str] = &[
    "A",
    r#"{"anyOf": [A, B]}"#,
    r#"{"anyOf": [A, B], "type": ["object", "integer"]}"#,
    r#"{"oneOf": [A, B]}"#,
    r#"{"allOf": [A, B]}"#,
    r#"{"not": A}"#,
    r#"{"type": "array", "items": A}"#,
    r#"{"prefixItems": [B], "items": A}"#,
    r#"{"type": "object", "properties": {"a": A}, "required": ["a"]}"#,
    r#"{"properties": {"a": A}, "additionalProperties": B}"#,
    r#"{"additionalProperties": B}"#,
    r#"{"properties": {"a": A, "b": B}, "additionalProperties": false}"#,
    r#"{"patternProperties": {"^a": A}, "additionalProperties": false}"#,
    r#"{"propertyNames": A}"#,
];
const VALUES: &str = r#"null 1 1.5 2 "a" "b" "ab" [] [1] [1,1] ["a",2] [[1]] {} {"a":1} {"a":"a"} {"a":null} {"b":2}
                        {"a":2,"b":"a"} {"a":{"a":1}} {"ab":[1]}"#;

/// Builds the subschema at position `n` of a binary tree, each of whose nodes one number selects.
fn subschema(choices: &[usize], n: usize) -> String {
    if 2 * n + 2 >= choices.len() {
        return LEAVES[choices[n] % LEAVES.len()].to_owned();
    }
    let form = FORMS[choices[n] % FORMS.len()];
    form.replace('A', &subschema(choices, 2 * n + 1)).replace('B', &subschema(choices, 2 * n + 2))
}

fn random_schema(choices: &[usize]) -> Schema {
    let (own, shared) = choices.split_at(7);
    let definition = format!(r#"{{"properties": {{"a": {}}}}}"#, subschema(shared, 0));
    schema_with(&format!(r#""properties": {{"v": {}}}, "$defs": {{"d": {definition}}}"#, subschema(own, 0)))
}

proptest! {
    #[test]
    fn outlines_and_unchecked_changes_accept_all_valid_values(
        choices in proptest::collection::vec(0..1000_usize, 10),
        replacement in 0..1000_usize,
    ) {
        let old = random_schema(&choices);
        prop_assert!(compare(&old, &old).is_empty());
        let valid: Vec<_> = VALUES.split_whitespace().filter(|value| check(&old, value).is_ok()).collect();
        for value in &valid {
            let row = Schema::parse_document(format!(r#"{{"v": {value}}}"#).as_bytes()).unwrap();
            prop_assert_eq!(validate_shape(old.shapes()[0].1, &row), Ok(()), "{} in {}", value, subschema(&choices[..7], 0));
        }
        for position in 0..choices.len() {
            let mut changed = choices.clone();
            changed[position] = replacement;
            let new = random_schema(&changed);
            let changes = compare(&old, &new);
            if changes.iter().all(|change| change.impact == Impact::None) {
                prop_assert!(valid.iter().all(|value| check(&new, value).is_ok()), "{:?} {:?}", changed, changes);
            }
        }
    }
}

//! Tests of the format.

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::stream::Id;
use nodenomad_model::data::key::Database;
use nodenomad_model::metadata::class::{Class, PrefixClass};

use super::framing::{Decoder, FormatError, Totals};
use super::record::{Content, Element, KeyRecord, Record, is_header};
use crate::catalog::Definition;
use crate::manifest::StoredView;

const BINARY: Bytes = Bytes::from_static(b"\xff\x00");
const HEADER: &str = r#"{"nomad_export":1,"ts_text":"7","prefix":""}"#;

fn key(database: u8, name: &[u8], expires_at_ms: Option<u64>, content: Content) -> Record {
    let key = Database::new(database).unwrap().key(name).unwrap();
    Record::Key(KeyRecord { key, expires_at_ms, content })
}

fn collection(name: &str, kind: Kind, elements: Vec<Element>, more: bool) -> Record {
    key(0, name.as_bytes(), None, Content::Elements { kind, elements, more })
}

/// Has every kind of line and of element.
fn records() -> Vec<Record> {
    let id = Id { ms: u64::MAX, sequence: 1 };
    let class = PrefixClass::new(b"/f/", Class::parse("session", &["ttl=10h"]).unwrap()).unwrap();
    let text = r#"{"title": "p", "x-prefix": "/p/", "properties": {"n": {"type": "integer"}}}"#;
    let view = StoredView {
        name: "v".into(),
        query: "SELECT city, count(*) AS n FROM '/p/' GROUP BY city".into(),
        source: "/p/".into(),
        target: "/v/".into(),
    };
    let scores = [f64::NEG_INFINITY, 5e-324, 0.1 + 0.2, f64::MAX];
    let stream = vec![
        Element::Entry { id, fields: vec![["f".into(), BINARY], ["f".into(), "".into()]] },
        Element::Counters { last: id, last_deleted: Id::default(), added: 3 },
        Element::Group { group: BINARY, last_delivered: id, entries_read: None },
    ];
    let consumers = vec![
        Element::Consumer { group: BINARY, consumer: "ann".into(), seen_ms: 5, active_ms: Some(4) },
        Element::Pending { group: BINARY, consumer: "ann".into(), id, delivered_ms: 4, deliveries: 2 },
    ];
    vec![
        Record::Header { at: Timestamp(7), prefix: Bytes::new() },
        Record::Definition(Definition::Class(class)),
        Record::Definition(Definition::Schema { name: "p".into(), prefix: "/p/".into(), text: text.into() }),
        Record::Definition(Definition::View(view)),
        Record::MergeFunction { name: "sum".into(), source: "return late".into() },
        Record::RedisFunctions(BINARY),
        key(0, b"/a", Some(9), Content::Value("Zoë\r\n\0".into())),
        collection(
            "/h",
            Kind::Hash,
            [None, Some(9)].map(|at_ms| Element::Field(BINARY, "v".into(), at_ms)).to_vec(),
            false,
        ),
        collection("/l", Kind::List, vec![Element::Item("".into()), Element::Item(BINARY)], false),
        collection("/s", Kind::Set, vec![Element::Member("m".into())], false),
        collection("/x", Kind::Stream, stream, true),
        collection("/x", Kind::Stream, consumers, false),
        collection("/z", Kind::SortedSet, scores.map(|it| Element::Scored("m".into(), it)).to_vec(), false),
        key(15, b"\xff", None, Content::Value(BINARY)),
    ]
}

fn encode(records: &[Record]) -> Vec<String> {
    let mut totals = Totals::default();
    let mut lines: Vec<String> = records.iter().map(|record| totals.encode(record)).collect();
    lines.push(totals.end().to_json());
    lines
}

fn decode(text: &[u8]) -> Result<Vec<Record>, FormatError> {
    let mut decoder = Decoder::default();
    let mut records = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        records.extend(decoder.decode(line.strip_suffix(b"\n").unwrap_or(line))?);
    }
    decoder.finish().map(|()| records)
}

#[test]
fn every_record_survives_a_round_trip() {
    let text = encode(&records()).join("\n") + "\n\n";
    let mut decoded = decode(text.as_bytes()).unwrap();
    assert!(matches!(decoded.pop(), Some(Record::End { lines: 14, keys: 7, .. })));
    assert_eq!(decoded, records());
}

#[test]
fn the_format_is_stable() {
    let lines = encode(&records());
    assert_eq!(lines[0], HEADER);
    assert_eq!(lines[6], r#"{"key":"/a","value":"Zoë\r\n\u0000","expires_at_ms":9}"#);
    let hash = |at_ms| collection("/h", Kind::Hash, vec![Element::Field(BINARY, "v".into(), at_ms)], false);
    let hashes = encode(&[hash(None), hash(Some(9))]);
    assert_eq!(hashes[0], r#"{"key":"/h","type":"hash","elements":[{"field_b64":"/wA=","value":"v"}]}"#);
    assert_eq!(
        hashes[1],
        r#"{"key":"/h","type":"hash","elements":[{"field_b64":"/wA=","value":"v","expires_at_ms":9}]}"#
    );
    assert_eq!(lines[13], r#"{"key_b64":"/w==","database":15,"value_b64":"/wA="}"#);
    assert!(is_header(HEADER.as_bytes()) && !lines[1..].iter().any(|line| is_header(line.as_bytes())));
    assert_eq!(
        encode(&records()[..1])[1],
        r#"{"end":true,"lines":1,"keys":0,"sha256":"bc261454836401e72cc95268a0cad3c2029ad67d77857f934df5b34ca6d85417"}"#
    );
}

#[test]
fn every_truncation_is_detected() {
    let text = encode(&records()).join("\n");
    for length in 0..text.len() {
        let decoded = decode(&text.as_bytes()[..length]);
        assert!(matches!(decoded, Err(FormatError::Truncated { .. })), "{length}: {decoded:?}");
    }
    let without_end = &text[..text.rfind('\n').unwrap()];
    assert_eq!(decode(without_end.as_bytes()), Err(FormatError::Truncated { lines: 14, keys: 7 }));
}

#[test]
fn every_edit_is_detected() {
    let lines = encode(&records());
    for at in 0..lines.len() {
        let removed = [&lines[..at], &lines[at + 1..]].concat();
        let repeated = [&lines[..=at], &lines[at..]].concat();
        assert!(decode(removed.join("\n").as_bytes()).is_err(), "line {at} was removed");
        assert!(decode(repeated.join("\n").as_bytes()).is_err(), "line {at} was repeated");
    }
    assert_eq!(decode(lines.join("\n").replace("Zoë", "Zoe").as_bytes()), Err(FormatError::Altered));
}

#[test]
fn invalid_lines_are_refused_with_their_number() {
    let entry = r#"{"id":"1-1","fields":[]}"#;
    let repeated_id = format!(r#"{{"key":"/b","type":"stream","elements":[{entry},{entry}]}}"#);
    for (line, expected) in [
        (r#"{"key":"/b","value":"1","ttl":"1s"}"#, "unknown field `ttl`"),
        (r#"{"key":"/b","value":1}"#, "`value` has the wrong type"),
        (r#"{"key":"/a","value":"1"}"#, "ascending"),
        (r#"{"key":"_/b","value":"1"}"#, "reserved"),
        (r#"{"key":"/b","database":16,"value":"1"}"#, "`database`"),
        (r#"{"key":"/b","type":"set","elements":[]}"#, "empty"),
        (r#"{"key":"/b","type":"zset","elements":[{"member":"m","score":"NaN"}]}"#, "`score`"),
        (r#"{"key":"/b","type":"stream","elements":[{"group":"g","consumer":"c","seen_at_ms":1}]}"#, "group"),
        (repeated_id.as_str(), "must increase"),
        (r#"{"definition":"merge_function","name":"f","source":"x"}"#, "precede"),
        (HEADER, "header"),
    ] {
        let text = [HEADER, r#"{"key":"/a","value":"1"}"#, line].join("\n");
        let decoded = decode(text.as_bytes());
        assert!(
            matches!(&decoded, Err(FormatError::Invalid { line: 3, problem }) if problem.contains(expected)),
            "{line}: {decoded:?}"
        );
    }
    assert_eq!(decode(br#"{"nomad_export":2,"new":true}"#), Err(FormatError::UnsupportedVersion(2)));
}

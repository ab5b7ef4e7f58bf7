//! Rows and key ranges in JSON.

use nodenomad_api::data::read;
use nodenomad_api::json::{Base64, Text, either, text_or_base64};
use nodenomad_api::{Call, Code, Problem, Ts, proto};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::class::Preset;
use serde::Serialize;
use utoipa::ToSchema;

/// A key with its value. Each is text if it is UTF-8, and otherwise in the field that ends with `_b64`.
#[derive(Serialize, ToSchema)]
pub struct Row {
    #[serde(flatten)]
    entry: Entry,
    /// The timestamp of the write that stored the value.
    ts: Ts,
    /// The key's data class, if a prefix gives it one. Only a read of a single key returns it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    class: Option<&'static str>,
    /// True if the key holds a collection, such as a set, a map or a list. The row then has no value.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    collection: Option<bool>,
}

/// A key, with its value and expiry time if it has them.
#[derive(Serialize, ToSchema)]
pub struct Entry {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    key: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    key_b64: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value_b64: Option<Base64>,
    /// When the key expires, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    expires_at_ms: Option<u64>,
}

impl Entry {
    pub fn new(key: bytes::Bytes, value: Option<bytes::Bytes>, expires_at_ms: u64) -> Entry {
        let ((key, key_b64), (value, value_b64)) =
            (text_or_base64(key), value.map(text_or_base64).unwrap_or_default());
        Entry { key, key_b64, value, value_b64, expires_at_ms: (expires_at_ms != 0).then_some(expires_at_ms) }
    }
}

impl Row {
    pub fn new(row: proto::Row, with_value: bool) -> Row {
        Row {
            entry: Entry::new(
                row.key,
                (with_value && !row.collection).then_some(row.value),
                row.expires_at_ms,
            ),
            ts: Ts(row.ts),
            class: None,
            collection: row.collection.then_some(true),
        }
    }

    pub fn with_class(self, class: Option<Preset>) -> Row {
        Row { class: class.map(Preset::name), ..self }
    }
}

impl From<proto::Row> for Row {
    fn from(row: proto::Row) -> Row {
        Row::new(row, true)
    }
}

/// Builds a key range from the fields `prefix`, `start` and `end`, each as text or as base64.
pub fn key_range(
    [prefix, start, end]: [(Option<Text>, Option<Base64>); 3],
) -> Result<proto::KeyRange, Problem> {
    let bytes = |name, (text, base64)| either(name, text, base64).map(Option::unwrap_or_default);
    Ok(proto::KeyRange {
        prefix: bytes("prefix", prefix)?,
        start: bytes("start", start)?,
        end: bytes("end", end)?,
    })
}

/// Adds a fresh timestamp to the problem of a read whose history has expired.
pub async fn with_fresh_timestamp(call: &Call, range: KeyRange, problem: Problem) -> Problem {
    if problem.code != Code::TooOld {
        return problem;
    }
    match read::snapshot(call, &[range]).await {
        Ok(at) => problem.with("at", Ts(at.0)),
        Err(_) => problem,
    }
}

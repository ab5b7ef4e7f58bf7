//! What one value of the input asks for.
//!
//! Promises: what `nomad range` prints as JSON is read back. Does not: know the cluster, or the time.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::fail::Failure;
use crate::spell;
use nodenomad_client::BatchOperation;

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub operation: BatchOperation,
    /// When a row that is imported ends, milliseconds since 1970; it then has no time to live of its own.
    pub expires_at_ms: Option<u64>,
}

impl Change {
    /// What is to be done at this time; `None` if the row has ended by now.
    pub fn at(self, now_ms: u64) -> Option<BatchOperation> {
        match (self.operation, self.expires_at_ms) {
            (BatchOperation::Put { key, value, .. }, Some(expires_at_ms)) => {
                let left_ms = expires_at_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0)?;
                Some(BatchOperation::Put { key, value, ttl: Some(Duration::from_millis(left_ms)) })
            }
            (operation, _) => Some(operation),
        }
    }
}

/// `{"put": ...}`, `{"del": ...}`, or a row as `range` prints it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    put: Option<Fields>,
    del: Option<Fields>,
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    expires_at_ms: Option<u64>,
    /// Writing a row again gives it a new timestamp.
    ts: Option<IgnoredAny>,
    ts_text: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Fields {
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    ttl: Option<String>,
    expires_at_ms: Option<u64>,
}

/// What a value asks for.
pub(crate) fn parse(json: &[u8]) -> Result<Change, Failure> {
    let entry: Entry = serde_json::from_slice(json).map_err(|error| wrong(reason(json, &error)))?;
    let Entry { put, del, key, key_b64, value, value_b64, expires_at_ms, ts, ts_text } = entry;
    let row = Fields { key, key_b64, value, value_b64, expires_at_ms, ttl: None };
    match (put, del) {
        (None, None) => row.into_put(),
        _ if !row.is_empty() || ts.is_some() || ts_text.is_some() => {
            Err(wrong("beside `put` or `del` there is nothing else"))
        }
        (Some(put), None) => put.into_put(),
        (None, Some(del)) => del.into_delete(),
        (Some(_), Some(_)) => Err(wrong("both `put` and `del`")),
    }
}

impl Fields {
    fn is_empty(&self) -> bool {
        let texts = [&self.key, &self.key_b64, &self.value, &self.value_b64, &self.ttl];
        texts.into_iter().all(Option::is_none) && self.expires_at_ms.is_none()
    }

    fn into_put(self) -> Result<Change, Failure> {
        let key = bytes("key", self.key, self.key_b64)?.ok_or_else(|| wrong("no `key`"))?;
        let value = bytes("value", self.value, self.value_b64)?.ok_or_else(|| wrong("no `value`"))?;
        let ttl = self.ttl.map(|ttl| spell::duration(&ttl)).transpose();
        let ttl = ttl.map_err(|reason| wrong(format!("`ttl`: {reason}")))?;
        if ttl.is_some() && self.expires_at_ms.is_some() {
            return Err(wrong("both `ttl` and `expires_at_ms`"));
        }
        let operation = BatchOperation::Put { key: spell::user_key_bytes(&key)?, value, ttl };
        Ok(Change { operation, expires_at_ms: self.expires_at_ms })
    }

    fn into_delete(self) -> Result<Change, Failure> {
        let key = bytes("key", self.key, self.key_b64)?.ok_or_else(|| wrong("no `key`"))?;
        let rest =
            Fields { value: self.value, value_b64: self.value_b64, ttl: self.ttl, ..Fields::default() };
        if !rest.is_empty() || self.expires_at_ms.is_some() {
            return Err(wrong("a `del` has a key and nothing else"));
        }
        Ok(Change {
            operation: BatchOperation::Delete { key: spell::user_key_bytes(&key)? },
            expires_at_ms: None,
        })
    }
}

fn bytes(name: &str, text: Option<String>, b64: Option<String>) -> Result<Option<Bytes>, Failure> {
    match (text, b64) {
        (Some(text), None) => Ok(Some(Bytes::from(text))),
        (None, Some(b64)) => {
            let decoded =
                BASE64_STANDARD.decode(b64).map_err(|error| wrong(format!("`{name}_b64`: {error}")))?;
            Ok(Some(Bytes::from(decoded)))
        }
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(wrong(format!("both `{name}` and `{name}_b64`"))),
    }
}

fn wrong(reason: impl Into<String>) -> Failure {
    Failure::usage("it is not an operation")
        .because(reason)
        .cure(r#"a line like {"put":{"key":"/a","value":"1"}} or {"del":{"key":"/a"}}"#)
}

/// What the parser says, with its place within the value.
fn reason(json: &[u8], error: &serde_json::Error) -> String {
    if std::str::from_utf8(json).is_err() {
        return "its text is not UTF-8".to_owned();
    }
    // Nearly always the value is one line, which has been named.
    error.to_string().replace("at line 1 column", "at column").replace("at line", "at its line")
}

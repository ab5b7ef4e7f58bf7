//! Converts an input record, either a JSON object or a table row, into a change to one key.
//!
//! The output of `nomad range` and `nomad kv watch` is accepted as input. This module uses neither the
//! cluster nor a clock.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use crate::humanize::parse_duration;
use nodenomad_client::BatchOperation;

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub operation: BatchOperation,
    /// The expiry time of an imported row, in milliseconds since the Unix epoch. If it is set, the operation
    /// has no TTL of its own.
    pub expires_at_ms: Option<u64>,
}

impl Change {
    /// Returns the operation to execute at `now_ms`, or `None` if the row has expired by then.
    pub fn into_operation(self, now_ms: u64) -> Option<BatchOperation> {
        match (self.operation, self.expires_at_ms) {
            (BatchOperation::Put { key, value, .. }, Some(expires_at_ms)) => {
                let left_ms = expires_at_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0)?;
                Some(BatchOperation::Put { key, value, ttl: Some(Duration::from_millis(left_ms)) })
            }
            (operation, _) => Some(operation),
        }
    }
}

/// A JSON member or a table column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    Key,
    KeyB64,
    Value,
    ValueB64,
    Ttl,
    ExpiresAtMs,
    Change,
    /// Printed by `range` or `kv watch`, but not stored: a write gets a new timestamp.
    Ignored,
}

const NAMES: [(&str, Field); 10] = [
    ("key", Field::Key),
    ("key_b64", Field::KeyB64),
    ("value", Field::Value),
    ("value_b64", Field::ValueB64),
    ("ttl", Field::Ttl),
    ("expires_at_ms", Field::ExpiresAtMs),
    ("change", Field::Change),
    ("ts", Field::Ignored),
    ("ts_text", Field::Ignored),
    ("more", Field::Ignored),
];
/// The fields that users write, for error messages.
pub const FIELD_LIST: &str = "key, value, ttl, change, key_b64, value_b64 and expires_at_ms";

impl Field {
    /// Looks up a name, ignoring letter case and surrounding white space.
    pub fn named(name: &str) -> Option<Field> {
        NAMES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name.trim())).map(|(_, field)| *field)
    }

    pub fn name(self) -> &'static str {
        NAMES.iter().find(|(_, field)| *field == self).expect("every field has a name").0
    }

    pub fn is_key(self) -> bool {
        matches!(self, Field::Key | Field::KeyB64)
    }

    pub fn is_value(self) -> bool {
        matches!(self, Field::Value | Field::ValueB64)
    }
}

/// The fields of one record, as text.
#[derive(Default)]
pub struct Record([Option<String>; Field::Ignored as usize]);

/// The reason why a record is invalid.
pub type InvalidRecord = String;

impl Record {
    pub fn set(&mut self, field: Field, text: String) -> Result<(), InvalidRecord> {
        match self.0.get_mut(field as usize).and_then(|slot| slot.replace(text)) {
            Some(_) => Err(format!("`{}` is given twice", field.name())),
            None => Ok(()),
        }
    }

    pub fn get(&self, field: Field) -> Option<&str> {
        self.0.get(field as usize)?.as_deref()
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }

    /// Whether the `change` field asks for a deletion.
    pub fn is_delete(&self) -> Result<bool, InvalidRecord> {
        match self.get(Field::Change).map(|change| change.trim().to_ascii_lowercase()).as_deref() {
            None | Some("put") => Ok(false),
            Some("del" | "delete" | "deleted" | "expired") => Ok(true),
            Some("changed") => {
                Err("the key holds a Redis collection, whose content a watch does not print".into())
            }
            Some(_) => Err("`change` must be put, del, deleted or expired".into()),
        }
    }

    /// The key is not validated.
    pub fn into_change(mut self) -> Result<Change, InvalidRecord> {
        let is_delete = self.is_delete()?;
        self.take(Field::Change);
        let key = self.bytes(Field::Key, Field::KeyB64)?.ok_or("no `key`")?;
        if is_delete {
            return match self.is_empty() {
                true => Ok(Change { operation: BatchOperation::Delete { key }, expires_at_ms: None }),
                false => Err("a `del` must have only a key".into()),
            };
        }
        let value = self.bytes(Field::Value, Field::ValueB64)?.ok_or("no `value`")?;
        let ttl = self.take(Field::Ttl).map(|ttl| parse_duration(ttl.trim())).transpose();
        let ttl = ttl.map_err(|reason| format!("`ttl`: {reason}"))?;
        let expires_at_ms = self.take(Field::ExpiresAtMs).map(|ms| ms.trim().parse()).transpose();
        let expires_at_ms =
            expires_at_ms.map_err(|_| "`expires_at_ms` must be a whole number of milliseconds since 1970")?;
        if ttl.is_some() && expires_at_ms.is_some() {
            return Err("`ttl` and `expires_at_ms` cannot both be set".into());
        }
        Ok(Change { operation: BatchOperation::Put { key, value, ttl }, expires_at_ms })
    }

    fn take(&mut self, field: Field) -> Option<String> {
        self.0[field as usize].take()
    }

    fn bytes(&mut self, text: Field, b64: Field) -> Result<Option<Bytes>, InvalidRecord> {
        match (self.take(text), self.take(b64)) {
            (Some(text), None) => Ok(Some(Bytes::from(text))),
            (None, Some(encoded)) => match BASE64_STANDARD.decode(encoded.trim()) {
                Ok(decoded) => Ok(Some(decoded.into())),
                Err(error) => Err(format!("`{}`: {error}", b64.name())),
            },
            (None, None) => Ok(None),
            (Some(_), Some(_)) => Err(format!("`{}` and `{}` cannot both be set", text.name(), b64.name())),
        }
    }
}

//! Reads and writes strings in a write buffer.

use bytes::Bytes;

use crate::collections::view::{CommandError, KeyContent, WRONG_TYPE, WriteBuffer};

/// The string at a key, or `None` if the key is absent. A collection is rejected.
pub fn read(key: &Bytes, keys: &WriteBuffer) -> Result<Option<Bytes>, CommandError> {
    match keys.row(key)?.map(|row| row.content) {
        None => Ok(None),
        Some(KeyContent::String(value)) => Ok(Some(value)),
        Some(KeyContent::Collection { .. }) => Err(CommandError::reject(WRONG_TYPE)),
    }
}

/// Writes back a modified string, keeping the key's TTL.
pub fn update(key: &Bytes, value: Vec<u8>, keys: &mut WriteBuffer) -> Result<(), CommandError> {
    keys.update_string(key, value.into())
}

//! Reads and writes strings in a write buffer.

use bytes::Bytes;

use crate::collections::view::{CommandError, KeyContent, KeyRow, WRONG_TYPE, WriteBuffer};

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
    let expires_at_ms = keys.row(key)?.and_then(|row| row.expires_at_ms);
    keys.put(key, KeyRow { content: KeyContent::String(value.into()), expires_at_ms }, Default::default());
    Ok(())
}

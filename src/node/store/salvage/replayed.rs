//! The rows that a replay of the log has written, on top of the stored ones.

use std::collections::BTreeMap;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::shard::evaluate::Rows;

use super::stored::{StoredRows, WINDOW_ROWS, Window, rest_of};
use crate::engine::EngineError;

/// The rows of a salvaged replica. A read that depends on an unknown key fails with `Damaged`.
pub struct ReplayedRows {
    pub stored: StoredRows,
    /// No stored version is newer.
    pub stored_upto: Timestamp,
    /// The newest version of each written key, or `None` if it is unknown.
    pub written: BTreeMap<Key, Option<Version>>,
}

impl ReplayedRows {
    /// The first window of `range`, which must not be empty.
    pub fn window(&self, range: &KeyRange) -> Result<Window, EngineError> {
        if matches!(self.written.get(&range.start), Some(None)) {
            return Ok(Window {
                range: KeyRange::of(&range.start),
                rows: BTreeMap::new(),
                is_complete: false,
            });
        }
        let mut window = self.stored.window(range)?;
        let stored_range = window.range.clone();
        for (n, (key, version)) in self.written_in(&stored_range).enumerate() {
            match version {
                Some(version) if n < WINDOW_ROWS => _ = window.rows.insert(key.clone(), version.clone()),
                _ => {
                    window.rows.retain(|other, _| other < key);
                    window.range.end = Some(key.clone());
                    break;
                }
            }
        }
        Ok(window)
    }

    fn written_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Key, &Option<Version>)> {
        self.written.range(range.start.clone()..).take_while(move |(key, _)| range.contains(key))
    }
}

impl Rows for ReplayedRows {
    type Error = EngineError;

    fn newest(&self, key: &Key) -> Result<Option<Version>, EngineError> {
        let mut window = self.window(&KeyRange::of(key))?;
        match window.rows.remove(key) {
            None if !window.is_complete => Err(unknown_key()),
            version => Ok(version),
        }
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError> {
        for (key, version) in self.written_in(range) {
            if version.as_ref().ok_or_else(unknown_key)?.stamp > since {
                return Ok(Some(key.clone()));
            }
        }
        let mut rest = Some(range.clone()).filter(|range| self.stored_upto > since && !range.is_empty());
        while let Some(range) = rest {
            let window = self.stored.window(&range)?;
            match window.rows.into_iter().find(|(_, version)| version.stamp > since) {
                Some((key, _)) => return Ok(Some(key)),
                None if window.is_complete => rest = rest_of(&range, &window.range),
                None => return Err(unknown_key()),
            }
        }
        Ok(None)
    }

    fn write(&mut self, key: Key, version: Version) {
        self.written.insert(key, Some(version));
    }
}

pub fn unknown_key() -> EngineError {
    EngineError::Damaged("the newest version of a key is unknown".into())
}

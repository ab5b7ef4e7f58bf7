//! A bounded schedule of the hashes with expiring fields, for the task that removes those fields.
//!
//! A hash enters the schedule when a replica applies a write of it, serves a read of it, or finds it in the periodic scan
//! for garbage. Readers hide expired fields by themselves, so a missing entry only delays their removal.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_model::data::collection::field_expiry::first_expiry_ms;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::{RowKind, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Beyond this size, the hashes that are due last leave the schedule.
pub const EXPIRING_HASHES_MAX_BYTES: usize = 8 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 192;
/// Times are rounded up to a multiple of this, so that one write removes the fields that expire close together.
const RESOLUTION_MS: u64 = 250;

/// The hashes on one node that have expiring fields.
#[derive(Debug, Default)]
pub struct ExpiringHashes {
    schedule: Mutex<Schedule>,
    first_changed: Notify,
}

#[derive(Debug, Default)]
struct Schedule {
    by_time: BTreeSet<(u64, Key)>,
    by_key: BTreeMap<Key, u64>,
    bytes: usize,
}

fn entry_bytes(key: &Key) -> usize {
    key.as_bytes().len() + ENTRY_OVERHEAD_BYTES
}

impl Schedule {
    fn remove(&mut self, key: &Key) {
        if let Some(due_ms) = self.by_key.remove(key) {
            self.by_time.remove(&(due_ms, key.clone()));
            self.bytes -= entry_bytes(key);
        }
    }
}

impl ExpiringHashes {
    /// Schedules a row if it is a hash with expiring fields, and returns whether it is. An earlier entry of the key stays.
    #[inline]
    pub fn note(&self, key: &Key, version: &Version) -> bool {
        let head = version.value.as_ref().filter(|_| version.kind == RowKind::Collection);
        let Some(first_ms) = head.and_then(first_expiry_ms) else { return false };
        let due_ms = first_ms.div_ceil(RESOLUTION_MS).saturating_mul(RESOLUTION_MS);
        let is_scheduled = self.schedule.lock().by_key.get(key).is_some_and(|old_ms| *old_ms <= due_ms);
        if !is_scheduled {
            self.set(key, due_ms);
        }
        true
    }

    /// Schedules a key for this time, in milliseconds since the Unix epoch.
    pub fn set(&self, key: &Key, due_ms: u64) {
        // The key is copied, because it would keep its whole log entry or request in memory.
        let key = key.sibling(key.name());
        let mut schedule = self.schedule.lock();
        schedule.remove(&key);
        if schedule.by_time.first().is_none_or(|(first_ms, _)| due_ms < *first_ms) {
            self.first_changed.notify_one();
        }
        schedule.bytes += entry_bytes(&key);
        schedule.by_key.insert(key.clone(), due_ms);
        schedule.by_time.insert((due_ms, key));
        while schedule.bytes > EXPIRING_HASHES_MAX_BYTES
            && let Some((_, last)) = schedule.by_time.last().cloned()
        {
            schedule.remove(&last);
        }
    }

    pub fn first_due_ms(&self) -> Option<u64> {
        self.schedule.lock().by_time.first().map(|(due_ms, _)| *due_ms)
    }

    /// Waits until [`ExpiringHashes::first_due_ms`] may have become earlier.
    pub async fn first_changed(&self) {
        self.first_changed.notified().await;
    }

    /// Removes and returns up to `count` keys that are due.
    pub fn take_due(&self, now_ms: u64, count: usize) -> Vec<Key> {
        let mut schedule = self.schedule.lock();
        let due = schedule.by_time.iter().take_while(|(due_ms, _)| *due_ms <= now_ms);
        let keys: Vec<Key> = due.take(count).map(|(_, key)| key.clone()).collect();
        keys.iter().for_each(|key| schedule.remove(key));
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_schedule_keeps_the_earliest_hashes() {
        let hashes = ExpiringHashes::default();
        let key = |n: u64| Key::from_name(format!("{n:04000}").as_bytes()).unwrap();
        (1..=3000).rev().for_each(|n| hashes.set(&key(n), n));
        hashes.set(&key(1), 3);
        assert_eq!(hashes.first_due_ms(), Some(2));
        assert!(hashes.take_due(3, 10) == [key(2), key(1), key(3)]);
        let rest = hashes.take_due(u64::MAX, usize::MAX);
        assert_eq!(rest.len() + 3, EXPIRING_HASHES_MAX_BYTES / entry_bytes(&key(1)));
        assert!(rest.iter().cloned().eq((4..).map(key).take(rest.len())));
        assert_eq!(hashes.schedule.lock().bytes, 0);
    }
}

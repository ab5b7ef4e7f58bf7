//! The entries of a client cache: a size-bounded LRU map that orders reads against changes from the feed.
//!
//! A read first leaves a placeholder, and its result is stored only if that placeholder is still there. Any change
//! of the key removes the placeholder, because the read may have been served before the change.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use nodenomad_model::data::feed::{Change, ChangeKind};
use nodenomad_model::data::key::Key;

use crate::kv::Value;

/// Approximate memory of an entry in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// Identifies a placeholder. Concurrent reads of one key share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(u64);

enum Content {
    Reading(Ticket),
    Absent,
    Present(Value),
}

struct Entry {
    content: Content,
    last_use: u64,
}

#[derive(Default)]
pub struct Entries {
    by_key: HashMap<Key, Entry>,
    by_last_use: BTreeMap<u64, Key>,
    /// Numbers uses and tickets. It is never reset, so a ticket from before a gap matches nothing.
    counter: u64,
    bytes: usize,
    capacity_bytes: usize,
    evictions: u64,
}

impl Entries {
    pub fn new(capacity_bytes: usize) -> Entries {
        Entries { capacity_bytes, ..Entries::default() }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn evictions(&self) -> u64 {
        self.evictions
    }

    /// Returns `Some(None)` if the key is known to be absent.
    pub fn get(&mut self, key: &Key) -> Option<Option<Value>> {
        let now = self.next_number();
        let entry = self.by_key.get_mut(key)?;
        let found = match &entry.content {
            Content::Reading(_) => return None,
            Content::Absent => None,
            Content::Present(value) => Some(value.clone()),
        };
        let listed = self.by_last_use.remove(&std::mem::replace(&mut entry.last_use, now));
        self.by_last_use.insert(now, listed.expect("every entry is in both maps"));
        Some(found)
    }

    /// Call this before sending a linearizable read. Returns `None` if the feed already maintains the key.
    pub fn begin_read(&mut self, key: &Key) -> Option<Ticket> {
        match self.by_key.get(key).map(|entry| &entry.content) {
            Some(Content::Reading(ticket)) => Some(*ticket),
            Some(_) => None,
            None => {
                let ticket = Ticket(self.next_number());
                self.insert(key.clone(), Content::Reading(ticket), ticket.0);
                Some(ticket)
            }
        }
    }

    /// Stores the result of a read, unless the key has changed since the read began.
    pub fn finish_read(&mut self, key: &Key, ticket: Ticket, found: Option<&Value>) {
        let content = self.by_key.get(key).map(|entry| &entry.content);
        if matches!(content, Some(Content::Reading(own)) if *own == ticket) {
            let now = self.next_number();
            self.replace(key, found.map_or(Content::Absent, present), now);
        }
    }

    /// Applies the next change from the feed. A change does not count as a use.
    pub fn apply(&mut self, Change { key, stamp, kind }: &Change) {
        let Some(Entry { content, last_use }) = self.by_key.get(key) else { return };
        let last_use = *last_use;
        match (content, kind) {
            (Content::Present(value), _) if *stamp <= value.stamp => {}
            (Content::Present(_), ChangeKind::Put { value, expires_at_ms }) => {
                let value = Value { value: value.clone(), stamp: *stamp, expires_at_ms: *expires_at_ms };
                self.replace(key, present(&value), last_use);
            }
            (Content::Present(_) | Content::Absent, ChangeKind::Deleted | ChangeKind::Expired) => {
                self.replace(key, Content::Absent, last_use);
            }
            // An absence has no timestamp, so a put could be older or newer than it.
            _ => self.remove(key),
        }
    }

    pub fn remove(&mut self, key: &Key) {
        self.take(key);
    }

    pub fn clear(&mut self) {
        (self.by_key, self.by_last_use, self.bytes) = Default::default();
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn take(&mut self, key: &Key) -> Option<Key> {
        let entry = self.by_key.remove(key)?;
        self.bytes -= entry_bytes(key, &entry.content);
        self.by_last_use.remove(&entry.last_use)
    }

    /// Keeps the entry's own copy of the key, because a key from the feed shares the buffer of its whole page.
    fn replace(&mut self, key: &Key, content: Content, last_use: u64) {
        if let Some(key) = self.take(key) {
            self.insert(key, content, last_use);
        }
    }

    fn insert(&mut self, key: Key, content: Content, last_use: u64) {
        let bytes = entry_bytes(&key, &content);
        if bytes > self.capacity_bytes {
            return;
        }
        self.bytes += bytes;
        self.by_last_use.insert(last_use, key.clone());
        self.by_key.insert(key, Entry { content, last_use });
        while self.bytes > self.capacity_bytes {
            let oldest = self.by_last_use.values().next().expect("only entries use memory").clone();
            self.remove(&oldest);
            self.evictions += 1;
        }
    }
}

/// Copies the value, which would otherwise keep the buffer of its whole response in memory.
fn present(value: &Value) -> Content {
    Content::Present(Value { value: Bytes::copy_from_slice(&value.value), ..*value })
}

fn entry_bytes(key: &Key, content: &Content) -> usize {
    let value_bytes = if let Content::Present(value) = content { value.value.len() } else { 0 };
    ENTRY_OVERHEAD_BYTES + key.as_bytes().len() + value_bytes
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;

    use super::*;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    fn value(stamp: u64) -> Value {
        Value { value: stamp.to_string().into(), stamp: Timestamp(stamp), expires_at_ms: None }
    }

    fn put(name: &str, stamp: u64) -> Change {
        let kind = ChangeKind::Put { value: value(stamp).value, expires_at_ms: None };
        Change { key: key(name), stamp: Timestamp(stamp), kind }
    }

    fn fill(entries: &mut Entries, name: &str, found: Option<Value>) {
        let ticket = entries.begin_read(&key(name)).unwrap();
        entries.finish_read(&key(name), ticket, found.as_ref());
    }

    #[test]
    fn read_that_overlaps_a_change_is_not_stored() {
        let interruptions: [fn(&mut Entries); 2] = [|entries| entries.apply(&put("a", 2)), Entries::clear];
        for interrupt in interruptions {
            let mut entries = Entries::new(1 << 20);
            let slow = entries.begin_read(&key("a")).unwrap();
            interrupt(&mut entries);
            let later = entries.begin_read(&key("a")).unwrap();
            entries.finish_read(&key("a"), slow, Some(&value(1)));
            assert_eq!(entries.get(&key("a")), None);
            entries.finish_read(&key("a"), later, Some(&value(2)));
            assert_eq!(entries.get(&key("a")), Some(Some(value(2))));
        }
    }

    #[test]
    fn older_changes_are_ignored() {
        let mut entries = Entries::new(1 << 20);
        fill(&mut entries, "a", Some(value(5)));
        entries.apply(&put("a", 3));
        entries.apply(&Change::expired(&key("a"), Timestamp(4)));
        assert_eq!(entries.get(&key("a")), Some(Some(value(5))));
        entries.apply(&put("a", 6));
        assert_eq!(entries.get(&key("a")), Some(Some(value(6))));
        entries.apply(&Change::expired(&key("a"), Timestamp(7)));
        assert_eq!(entries.get(&key("a")), Some(None));
        entries.apply(&put("a", 8));
        assert_eq!((entries.get(&key("a")), entries.bytes()), (None, 0));
    }

    #[test]
    fn least_recently_used_entries_are_evicted() {
        let capacity = 3 * entry_bytes(&key("a"), &present(&value(1)));
        let mut entries = Entries::new(capacity);
        for name in ["a", "b", "c"] {
            fill(&mut entries, name, Some(value(1)));
        }
        entries.get(&key("a"));
        fill(&mut entries, "d", Some(value(1)));
        let kept = ["a", "b", "c", "d"].map(|name| entries.get(&key(name)).is_some());
        assert_eq!((kept, entries.bytes(), entries.evictions()), ([true, false, true, true], capacity, 1));
        fill(&mut entries, "e", Some(Value { value: vec![0; capacity].into(), ..value(1) }));
        assert!(entries.get(&key("e")).is_none() && entries.get(&key("d")).is_some());
    }
}

//! The rows that a batch of operations reads and writes, in memory.
//!
//! Nothing here waits. An operation that lacks a row or the result of a merge function says so ([`Need`]), and the
//! caller supplies it and runs the operation again. An operation that stops leaves no writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::field_expiry;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::wire::DeadLetter;
use prost::Message;

use crate::keys;
use crate::vector::UNCOMMITTED;
use crate::write::Refusal;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub value: Bytes,
    pub kind: RowKind,
    pub stamp: Timestamp,
    pub expires_at_ms: Option<u64>,
}

/// The arguments of a merge function.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MergeCall {
    pub source: Bytes,
    pub key: Bytes,
    pub field: Option<Bytes>,
    pub base: Option<Bytes>,
    pub current: Bytes,
    pub late: Bytes,
}

/// What an operation needs before it can run.
#[derive(Debug)]
pub enum Need {
    Rows(Vec<Key>),
    Merge(Box<MergeCall>),
}

/// Why an operation ends early.
#[derive(Debug)]
pub enum Stop {
    Need(Need),
    Refused(Refusal),
}

type RowMap = BTreeMap<Key, Option<Row>>;

#[derive(Default)]
pub struct Rows {
    pub loaded: RowMap,
    pub written: RowMap,
    /// The keys that were deleted or put, and so have lost their expiry time.
    pub replaced: BTreeSet<Key>,
    /// The keys to which an operation may have added data.
    pub grown: BTreeSet<Key>,
    /// The writes of the current operation.
    staged: RowMap,
    /// The results of merge functions.
    pub merged: BTreeMap<MergeCall, Result<Bytes, String>>,
    /// The number of dead letters in `written`.
    pub letters: u64,
    staged_letters: u64,
}

/// The row of the dead-letter queue. Hidden rows cannot be scanned, so letters have consecutive numbers.
#[derive(Clone, Copy, Debug)]
pub struct Queue {
    /// No letter has a lower number.
    pub first: u64,
    pub next: u64,
}

impl From<Need> for Stop {
    fn from(need: Need) -> Stop {
        Stop::Need(need)
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Stop {
        Stop::Refused(refusal)
    }
}

impl Row {
    pub fn new(value: Bytes, kind: RowKind, expires_at_ms: Option<u64>) -> Row {
        Row { value, kind, stamp: UNCOMMITTED, expires_at_ms }
    }

    /// A plain value that does not expire.
    pub fn permanent(value: Bytes) -> Row {
        Row::new(value, RowKind::Value, None)
    }

    /// The key's own expiry time. The row of a hash expires earlier if all its fields do.
    pub fn key_expiry_ms(&self) -> Option<u64> {
        match self.kind {
            RowKind::Collection => field_expiry::key_expiry_ms(&self.value, self.expires_at_ms),
            _ => self.expires_at_ms,
        }
    }

    /// The inverse of [`Row::key_expiry_ms`].
    pub fn with_key_expiry(self, key_ms: Option<u64>) -> Row {
        let (value, expires_at_ms) = match self.kind {
            RowKind::Collection => field_expiry::to_row(self.value, key_ms),
            _ => (self.value, key_ms),
        };
        Row { value, kind: self.kind, stamp: self.stamp, expires_at_ms }
    }

    /// The head and the generation, if the row holds a collection.
    pub fn collection(&self) -> Option<(Bytes, u64)> {
        let (head, generation) = self.value.split_last_chunk()?;
        (self.kind == RowKind::Collection)
            .then(|| (self.value.slice(..head.len()), u64::from_be_bytes(*generation)))
    }
}

impl Rows {
    fn find(&self, key: &Key) -> Option<&Option<Row>> {
        [&self.staged, &self.written, &self.loaded].into_iter().find_map(|rows| rows.get(key))
    }

    pub fn get(&self, key: &Key) -> Result<Option<Row>, Need> {
        self.find(key).cloned().ok_or_else(|| Need::Rows(vec![key.clone()]))
    }

    /// Reports all of these rows that are not in memory at once.
    pub fn require(&self, keys: impl IntoIterator<Item = Key>) -> Result<(), Need> {
        let missing: Vec<Key> = keys.into_iter().filter(|key| self.find(key).is_none()).collect();
        if missing.is_empty() { Ok(()) } else { Err(Need::Rows(missing)) }
    }

    pub fn set(&mut self, key: Key, row: Option<Row>) {
        if row.is_none() {
            self.replaced.insert(key.clone());
        }
        self.staged.insert(key, row.map(|row| Row { stamp: UNCOMMITTED, ..row }));
    }

    /// Runs one operation, and keeps its writes only if it succeeds.
    pub fn atomically<T, E>(&mut self, operation: impl FnOnce(&mut Rows) -> Result<T, E>) -> Result<T, E> {
        let result = operation(self);
        let (staged, letters) = (std::mem::take(&mut self.staged), std::mem::take(&mut self.staged_letters));
        if result.is_ok() {
            self.written.extend(staged);
            self.letters += letters;
        }
        result
    }

    /// Whether the key existed without an expiry time, and has only been updated since.
    pub fn stays_permanent(&self, key: &Key) -> bool {
        matches!(self.loaded.get(key), Some(Some(row)) if row.key_expiry_ms().is_none())
            && !self.replaced.contains(key)
    }

    pub fn discard_writes(&mut self) {
        self.written.clear();
        self.replaced.clear();
        self.grown.clear();
        self.letters = 0;
    }

    pub fn queue(&self) -> Result<Queue, Need> {
        let value = self.get(&keys::queue())?.map(|row| row.value).unwrap_or_default();
        Ok(Queue {
            first: keys::decode_number(&value, 0).max(1),
            next: keys::decode_number(&value, 1).max(1),
        })
    }

    pub fn set_queue(&mut self, queue: Queue) {
        self.set(keys::queue(), Some(Row::permanent(keys::encode_numbers(&[queue.first, queue.next]))));
    }

    /// Appends a letter to the dead-letter queue.
    pub fn add_letter(&mut self, letter: DeadLetter) -> Result<(), Need> {
        let queue = self.queue()?;
        let value = DeadLetter { number: queue.next, ..letter }.encode_to_vec();
        self.set(keys::letter(queue.next), Some(Row::permanent(value.into())));
        self.set_queue(Queue { next: queue.next + 1, ..queue });
        self.staged_letters += 1;
        Ok(())
    }
}

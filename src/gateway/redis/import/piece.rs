//! What a source produces: values that are cut into pieces of bounded size, and notes about what was not read.
//!
//! The pieces of one key come in order, but those of different keys can alternate.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_model::data::key::Database;

use super::checkpoint::Checkpoint;
use crate::commands::permissions::storage_key;
use crate::memory_usage::KEY_OVERHEAD_BYTES;
use crate::values::dump::element::Element;

/// A piece, a batch and a transaction each end once they reach this weight. Every element and every key weighs its size
/// and [`KEY_OVERHEAD_BYTES`], because each can change a separate row.
pub const BATCH_BYTES: usize = 1 << 20;
/// A report names at most this many keys, and only counts the others.
pub const NAMED_KEYS_MAX: usize = 100;

/// What an import takes from its source.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// `None` for all databases and the function libraries.
    pub database: Option<Database>,
    pub value_max_bytes: usize,
}

/// Consecutive elements of one value.
#[derive(Clone, Debug, PartialEq)]
pub struct Piece {
    pub database: Database,
    pub key: Bytes,
    /// Empty only in a last piece that is not the first.
    pub elements: Vec<Element>,
    pub is_first: bool,
    pub is_last: bool,
    /// Set only in the last piece, so that a key cannot expire between its pieces.
    pub expires_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Unfit {
    Module,
    TooLarge,
    InvalidKey,
    Database,
}

#[derive(Debug, PartialEq)]
pub enum Found {
    Piece(Piece),
    /// The earlier pieces of this key get no last one.
    Abandoned(Database, Bytes),
    LeftOut {
        database: u64,
        key: Bytes,
        why: Unfit,
    },
    Unselected {
        database: u64,
        keys: u64,
    },
    /// The code of a function library.
    Library(Bytes),
    /// The source is only the base file of an append-only log.
    LogBase,
}

/// What has been found and not yet passed on.
#[derive(Default)]
pub struct Batch {
    found: Vec<Found>,
    weight: usize,
}

/// Cuts one value into pieces.
pub struct Splitter {
    scope: Scope,
    database: u64,
    pub key: Bytes,
    elements: Vec<Element>,
    weight: usize,
    is_first: bool,
    unfit: Option<Unfit>,
}

/// A key in a report.
#[derive(Clone, Debug, PartialEq)]
pub struct NamedKey {
    pub database: u64,
    pub key: Bytes,
    pub why: &'static str,
}

/// The totals of what a source has produced.
#[derive(Debug, Default)]
pub struct Tally {
    pub keys: u64,
    /// The number of keys whose type comes from a module, and (below) of other keys that cannot be stored.
    pub of_modules: u64,
    pub unfit: u64,
    /// The first of both.
    pub left_out: Vec<NamedKey>,
    /// The number of keys in each database that was not selected.
    pub unselected: BTreeMap<u64, u64>,
    /// The code of the function libraries. Every node of a Redis Cluster has its own copy.
    pub libraries: BTreeSet<Bytes>,
    /// A file is the base of an append-only log, and lacks the writes since the last rewrite of that log.
    pub has_log_base: bool,
}

impl Scope {
    pub fn selects(&self, number: u64) -> bool {
        self.database.is_none_or(|database| u64::from(database.number()) == number)
    }

    /// Where a key of a selected database goes.
    pub fn destination(number: u64, name: &[u8]) -> Result<Database, Unfit> {
        let database = u8::try_from(number).ok().and_then(Database::new).ok_or(Unfit::Database)?;
        let key = storage_key(database, name).filter(|key| *key != Checkpoint::key());
        key.map(|_| database).ok_or(Unfit::InvalidKey)
    }
}

impl Piece {
    pub fn weight(&self) -> usize {
        self.key.len() + KEY_OVERHEAD_BYTES + self.elements.iter().map(weight).sum::<usize>()
    }
}

fn weight(element: &Element) -> usize {
    element.bytes() + KEY_OVERHEAD_BYTES
}

impl Unfit {
    pub fn describe(self) -> &'static str {
        match self {
            Unfit::Module => "its type is not supported",
            Unfit::TooLarge => "a value is too large",
            Unfit::InvalidKey => "its name is empty, too long or reserved",
            Unfit::Database => "there are only 16 databases",
        }
    }
}

impl Batch {
    pub fn push(&mut self, found: Found) {
        self.weight += match &found {
            Found::Piece(piece) => piece.weight(),
            Found::Abandoned(_, text) | Found::LeftOut { key: text, .. } | Found::Library(text) => {
                text.len() + KEY_OVERHEAD_BYTES
            }
            Found::Unselected { .. } | Found::LogBase => KEY_OVERHEAD_BYTES,
        };
        self.found.push(found);
    }

    pub fn is_full(&self) -> bool {
        self.weight >= BATCH_BYTES
    }

    pub fn take(&mut self) -> Vec<Found> {
        std::mem::take(self).found
    }
}

impl Splitter {
    pub fn new(scope: Scope, database: u64, key: Bytes) -> Splitter {
        let unfit = Scope::destination(database, &key).err();
        Splitter { scope, database, key, elements: Vec::new(), weight: 0, is_first: true, unfit }
    }

    /// Whether the value's remaining elements are needed.
    pub fn is_wanted(&self) -> bool {
        self.unfit.is_none() && self.scope.selects(self.database)
    }

    pub fn refuse(&mut self, why: Unfit) {
        self.unfit.get_or_insert(why);
    }

    /// Refuses the value if one of its strings has this size.
    pub fn check_size(&mut self, bytes: usize) {
        if bytes > self.scope.value_max_bytes {
            self.refuse(Unfit::TooLarge);
        }
    }

    pub fn push(&mut self, element: Element, batch: &mut Batch) {
        self.check_size(if let Element::Field(_, value, _) = &element {
            value.len()
        } else {
            element.bytes()
        });
        if !self.is_wanted() {
            return;
        }
        if self.weight >= BATCH_BYTES {
            self.flush(batch);
        }
        self.weight += weight(&element);
        self.elements.push(element);
    }

    /// Passes on the elements that have been pushed so far.
    pub fn flush(&mut self, batch: &mut Batch) {
        if self.is_wanted() && !self.elements.is_empty() {
            self.cut(false, None, batch);
        }
    }

    fn cut(&mut self, is_last: bool, expires_at_ms: Option<u64>, batch: &mut Batch) {
        let Ok(database) = Scope::destination(self.database, &self.key) else { return };
        let elements = std::mem::take(&mut self.elements);
        let is_first = std::mem::replace(&mut self.is_first, false);
        self.weight = 0;
        batch.push(Found::Piece(Piece {
            database,
            key: self.key.clone(),
            elements,
            is_first,
            is_last,
            expires_at_ms,
        }));
    }

    /// Withdraws the elements so far, so that the value can be read again.
    pub fn restart(&mut self, batch: &mut Batch) {
        if let Some(database) = Scope::destination(self.database, &self.key).ok().filter(|_| !self.is_first) {
            batch.push(Found::Abandoned(database, self.key.clone()));
        }
        *self = Splitter::new(self.scope, self.database, self.key.clone());
    }

    pub fn finish(mut self, expires_at_ms: Option<u64>, batch: &mut Batch) {
        let database = self.database;
        if !self.scope.selects(database) {
            batch.push(Found::Unselected { database, keys: 1 });
        } else if let Some(why) = self.unfit {
            self.restart(batch);
            batch.push(Found::LeftOut { database, key: self.key, why });
        } else if !self.is_first || !self.elements.is_empty() {
            self.cut(true, expires_at_ms, batch);
        }
    }
}

/// Adds a key to a list of at most [`NAMED_KEYS_MAX`]. The name is copied, so that it does not keep a buffer alive.
pub fn name_key(named: &mut Vec<NamedKey>, database: u64, key: &[u8], why: &'static str) {
    if named.len() < NAMED_KEYS_MAX {
        named.push(NamedKey { database, key: Bytes::copy_from_slice(key), why });
    }
}

impl Tally {
    pub(super) fn add(&mut self, found: &Found) {
        match found {
            Found::Piece(piece) => self.keys += u64::from(piece.is_last),
            Found::Abandoned(..) => {}
            Found::LogBase => self.has_log_base = true,
            Found::LeftOut { database, key, why } => {
                let count = if *why == Unfit::Module { &mut self.of_modules } else { &mut self.unfit };
                *count += 1;
                name_key(&mut self.left_out, *database, key, why.describe());
            }
            Found::Unselected { database, keys } => *self.unselected.entry(*database).or_default() += keys,
            Found::Library(code) => _ = self.libraries.insert(Bytes::copy_from_slice(code)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCOPE: Scope = Scope { database: None, value_max_bytes: 300_000 };

    fn split(database: u64, key: &'static str, sizes: &[usize]) -> Vec<Found> {
        let mut batch = Batch::default();
        let mut splitter = Splitter::new(SCOPE, database, key.into());
        sizes.iter().for_each(|size| splitter.push(Element::Item(vec![0; *size].into()), &mut batch));
        splitter.finish(Some(7), &mut batch);
        batch.take()
    }

    #[test]
    fn pieces_are_bounded_by_bytes_and_only_the_last_one_expires() {
        let outline = |found: &Found| match found {
            Found::Piece(it) => (it.elements.len(), it.is_first, it.is_last, it.expires_at_ms),
            other => panic!("{other:?}"),
        };
        let pieces: Vec<_> = split(0, "k", &[200_000; 13]).iter().map(outline).collect();
        assert_eq!(pieces, [(6, true, false, None), (6, false, false, None), (1, false, true, Some(7))]);
    }

    #[test]
    fn key_that_does_not_fit_is_named_and_its_pieces_are_withdrawn() {
        let left_out = |database, key: &'static str, why| Found::LeftOut { database, key: key.into(), why };
        let found = split(0, "k", &[[200_000; 7].as_slice(), &[300_001]].concat());
        assert_eq!(
            found[1..],
            [Found::Abandoned(Database::default(), "k".into()), left_out(0, "k", Unfit::TooLarge)]
        );
        assert_eq!(split(0, "_/k", &[1]), [left_out(0, "_/k", Unfit::InvalidKey)]);
        assert_eq!(split(16, "k", &[1]), [left_out(16, "k", Unfit::Database)]);
    }
}

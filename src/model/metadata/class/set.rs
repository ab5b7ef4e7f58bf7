//! The classes of a cluster, with longest-prefix lookup.
//!
//! Nested prefixes are flattened into disjoint key ranges, so a lookup is one binary search.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::options::{Class, Storage};
use super::parse::ClassError;
use crate::clock::time::Timestamp;
use crate::data::key::{Database, Key, KeyRange, SYSTEM_PREFIX};
use crate::wire::{ClassList, ClassRecord};

/// Maximum length of a prefix that has a class, in bytes.
pub const PREFIX_MAX_BYTES: usize = 256;
/// Maximum number of prefixes that have a class. Every client downloads them with the shard map.
pub const CLASSES_MAX: usize = 1024;
/// Maximum number of prefixes whose ends are shard boundaries.
pub const OWN_SHARDS_MAX: usize = 256;

/// The hidden table of index entries.
const INDEX_TABLE: u8 = 0x10;

static DEFAULT: Class = Class::PERSISTENT;

/// A prefix and its class.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrefixClass {
    /// The prefix of key names in database 0. The empty prefix matches the whole database.
    pub prefix: Bytes,
    /// All keys that start with the prefix, including those that a longer prefix assigns to another class.
    pub range: KeyRange,
    /// The options.
    pub class: Class,
}

/// A maximal range of keys that have the same longest matching prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The keys. The range is always bounded.
    pub range: KeyRange,
    /// The longest matching prefix.
    pub owner: Arc<PrefixClass>,
}

/// All classes of a cluster. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Classes {
    version: Timestamp,
    /// `None` if there are no classes, so that such clusters pay no reference counting.
    table: Option<Arc<Table>>,
}

#[derive(Clone, Debug, Default)]
struct Table {
    by_prefix: BTreeMap<Bytes, Arc<PrefixClass>>,
    /// Computed on first use, because a node loads the records one at a time.
    spans: OnceLock<Vec<Span>>,
}

impl PrefixClass {
    /// Assigns a class to a prefix.
    ///
    /// # Errors
    ///
    /// As for [`PrefixClass::range_of`].
    pub fn new(prefix: &[u8], class: Class) -> Result<PrefixClass, ClassError> {
        Ok(PrefixClass {
            range: PrefixClass::range_of(prefix)?,
            prefix: Bytes::copy_from_slice(prefix),
            class,
        })
    }

    /// Returns the range of the keys that start with `prefix`.
    ///
    /// # Errors
    ///
    /// Fails if the prefix is too long, is reserved for the cluster, or contains a zero byte.
    pub fn range_of(prefix: &[u8]) -> Result<KeyRange, ClassError> {
        let invalid = |reason: &str| Err(ClassError::Prefix(reason.to_owned()));
        if prefix.len() > PREFIX_MAX_BYTES {
            return invalid(&format!("it has {} bytes; the maximum is {PREFIX_MAX_BYTES}", prefix.len()));
        }
        if prefix.starts_with(SYSTEM_PREFIX) {
            return invalid("keys that start with `_/` are reserved for the cluster");
        }
        // The key of a page continues that of its head with a zero byte, so such a prefix could separate them.
        if prefix.contains(&0) {
            return invalid("it contains a zero byte");
        }
        Database::default().with_prefix(prefix).or_else(|error| invalid(&error.to_string()))
    }

    /// Returns the hidden keys of the index entries of a schema with exactly this prefix, if the class confines them.
    /// They have their own shards even without such a schema, so that its first entry is already stored there.
    pub fn confined_entries(&self) -> Option<KeyRange> {
        self.class.confining_label().filter(|_| self.class.storage != Storage::Memory)?;
        let start = [&[INDEX_TABLE][..], &(self.prefix.len() as u16).to_be_bytes(), &self.prefix].concat();
        // The ID of an index follows, whose first byte is lower.
        let end = [&start[..], &[u8::MAX]].concat();
        Some(KeyRange::new(Key::FIRST_HIDDEN.sibling(&start), Some(Key::FIRST_HIDDEN.sibling(&end))))
    }

    /// Parses a stored record.
    ///
    /// # Errors
    ///
    /// Fails if this release does not understand the record.
    #[doc(hidden)]
    pub fn from_record(record: &ClassRecord) -> Result<PrefixClass, ClassError> {
        let mut class = Class::parse(&record.class, &record.options)?;
        if class.has_former_default_reads() {
            class.reads = Class::preset(class.preset).reads;
        }
        PrefixClass::new(&record.prefix, class)
    }

    /// Returns the stored form.
    #[doc(hidden)]
    pub fn to_record(&self) -> ClassRecord {
        let (class, options) = (self.class.preset.to_string(), self.class.arguments());
        ClassRecord { prefix: self.prefix.clone(), class, options }
    }
}

impl Classes {
    /// Returns true if no prefix has a class.
    pub fn is_empty(&self) -> bool {
        self.table.is_none()
    }

    /// Returns the timestamp of the last change. It is zero if the cluster has never had a class.
    pub fn version(&self) -> Timestamp {
        self.version
    }

    /// Returns the options that apply to `key`.
    pub fn of(&self, key: &Key) -> &Class {
        self.of_stored(key.as_bytes())
    }

    /// Like [`Classes::of`], for a key in its stored form.
    pub fn of_stored(&self, key: &[u8]) -> &Class {
        self.span_of(key).map_or(&DEFAULT, |span| &span.owner.class)
    }

    /// Returns the longest prefix that matches `key`.
    pub fn find(&self, key: &Key) -> Option<&Arc<PrefixClass>> {
        self.span_of(key.as_bytes()).map(|span| &span.owner)
    }

    /// Returns the class of exactly this prefix.
    pub fn get(&self, prefix: &[u8]) -> Option<&Arc<PrefixClass>> {
        self.table.as_ref()?.by_prefix.get(prefix)
    }

    /// Returns all prefixes in order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<PrefixClass>> {
        self.table.iter().flat_map(|table| table.by_prefix.values())
    }

    /// Returns the disjoint ranges of the keys that match a prefix, in key order.
    pub fn spans(&self) -> &[Span] {
        self.table.as_ref().map_or(&[], |table| table.spans.get_or_init(|| flatten(table.by_prefix.values())))
    }

    /// Returns the spans that overlap `range`, in key order. They are not clipped to the range.
    pub fn spans_in<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = &'a Span> + use<'a> {
        let spans = if range.is_empty() { &[] } else { self.spans() };
        let first = spans.partition_point(|span| *end_of(&span.range) <= range.start);
        let end = spans.partition_point(|span| range.end.as_ref().is_none_or(|end| span.range.start < *end));
        spans[first..end].iter()
    }

    /// Returns the prefix that is the longest match of every key in `range`. Use it to find the class of a shard.
    /// It is `None` until the shard has been split at the ends of the prefix.
    pub fn covering(&self, range: &KeyRange) -> Option<&Arc<PrefixClass>> {
        let span = self.span_of(range.start.as_bytes())?;
        range.end.as_ref().is_some_and(|end| end <= end_of(&span.range)).then_some(&span.owner)
    }

    /// Returns the longest prefix that matches every key in `range`. Unlike [`Classes::covering`], it ignores longer
    /// prefixes that match only some of the keys.
    pub fn enclosing(&self, range: &KeyRange) -> Option<&Arc<PrefixClass>> {
        self.find(&range.start)?;
        let encloses = |it: &&Arc<PrefixClass>| it.range.intersection(range) == *range;
        self.covering(range).or_else(|| self.iter().filter(encloses).last())
    }

    /// Returns the prefix whose [confined index entries](PrefixClass::confined_entries) include all of `range`.
    pub fn index_owner(&self, range: &KeyRange) -> Option<&Arc<PrefixClass>> {
        let encloses = |entries: KeyRange| entries.intersection(range) == *range;
        range.start.is_hidden().then(|| self.iter().find(|it| it.confined_entries().is_some_and(encloses)))?
    }

    /// Returns the keys at which shards must start, in order: the ends of each span whose class
    /// [needs its own shards](Class::needs_own_shards), and those of the confined index entries.
    pub fn boundaries(&self) -> Vec<Key> {
        let separate = self.spans().iter().filter(|span| span.owner.class.needs_own_shards());
        let entries = self.iter().filter_map(|owner| owner.confined_entries());
        let ranges = separate.map(|span| span.range.clone()).chain(entries);
        let mut keys: Vec<Key> = ranges.flat_map(|range| [Some(range.start), range.end]).flatten().collect();
        keys.sort();
        keys.dedup();
        keys
    }

    /// Returns a prefix that requires a shard boundary at `key`.
    pub fn boundary_owner(&self, key: &Key) -> Option<&Arc<PrefixClass>> {
        if key.is_hidden() {
            let is_bounded = |entries: KeyRange| entries.start == *key || end_of(&entries) == key;
            return self.iter().find(|owner| owner.confined_entries().is_some_and(is_bounded));
        }
        let spans = self.spans();
        let adjacent = spans[spans.partition_point(|span| end_of(&span.range) < key)..].iter().take(2);
        let mut adjacent = adjacent.filter(|span| span.range.start == *key || end_of(&span.range) == key);
        adjacent.find(|span| span.owner.class.needs_own_shards()).map(|span| &span.owner)
    }

    /// Checks the limits on the number of classes.
    ///
    /// # Errors
    ///
    /// Fails if there are more than [`CLASSES_MAX`] prefixes, or if more than [`OWN_SHARDS_MAX`] need shard boundaries.
    pub fn check_limits(&self) -> Result<(), ClassError> {
        if self.iter().count() > CLASSES_MAX {
            return Err(ClassError::TooMany(format!("at most {CLASSES_MAX} prefixes can have a class")));
        }
        // A prefix inside one that has its own shards gets boundaries too.
        let is_boundary = |key: &Key| self.boundary_owner(key).is_some();
        let separate =
            self.iter().filter(|it| is_boundary(&it.range.start) && is_boundary(end_of(&it.range)));
        if separate.count() > OWN_SHARDS_MAX {
            return Err(ClassError::TooMany(format!(
                "at most {OWN_SHARDS_MAX} prefixes can have their own shards, which the options storage, copies, \
                 placement, tier and max need"
            )));
        }
        Ok(())
    }

    /// Adds or replaces the class of a prefix.
    pub fn insert(&mut self, class: PrefixClass) {
        let table = Arc::make_mut(self.table.get_or_insert_default());
        table.by_prefix.insert(class.prefix.clone(), Arc::new(class));
        table.spans.take();
    }

    /// Removes the class of a prefix, if it has one.
    pub fn remove(&mut self, prefix: &[u8]) {
        let Some(table) = self.table.as_mut().map(Arc::make_mut) else { return };
        table.by_prefix.remove(prefix);
        table.spans.take();
        if table.by_prefix.is_empty() {
            self.table = None;
        }
    }

    /// Records the timestamp of the last change.
    pub fn set_version(&mut self, version: Timestamp) {
        self.version = version;
    }

    /// Returns the form in which clients receive the classes, or `None` if the cluster has never had a class.
    #[doc(hidden)]
    pub fn to_wire(&self) -> Option<ClassList> {
        let classes = self.iter().map(|class| class.to_record()).collect();
        (*self != Classes::default()).then_some(ClassList { classes, version: self.version.0 })
    }

    /// Parses the classes that a node sent. A class of a later release that cannot be parsed counts as `persistent`,
    /// which makes the fewest assumptions. The nodes still enforce its real options.
    #[doc(hidden)]
    pub fn from_wire(list: Option<&ClassList>) -> Classes {
        let Some(list) = list else { return Classes::default() };
        let parsed = list.classes.iter().filter_map(|record| {
            PrefixClass::from_record(record)
                .or_else(|_| PrefixClass::new(&record.prefix, Class::PERSISTENT))
                .ok()
        });
        Classes { version: Timestamp(list.version), ..parsed.collect() }
    }

    fn span_of(&self, key: &[u8]) -> Option<&Span> {
        let spans = self.spans();
        let span = spans[..spans.partition_point(|span| span.range.start.as_bytes() <= key)].last()?;
        (key < end_of(&span.range).as_bytes()).then_some(span)
    }
}

impl PartialEq for Classes {
    fn eq(&self, other: &Classes) -> bool {
        self.version == other.version && self.iter().eq(other.iter())
    }
}

impl Eq for Classes {}

impl FromIterator<PrefixClass> for Classes {
    fn from_iter<T: IntoIterator<Item = PrefixClass>>(all: T) -> Classes {
        let mut classes = Classes::default();
        all.into_iter().for_each(|class| classes.insert(class));
        classes
    }
}

fn end_of(range: &KeyRange) -> &Key {
    range.end.as_ref().expect("the range of a prefix is bounded")
}

/// Cuts sorted prefixes into disjoint spans. Two prefixes are either disjoint or nested, so the open ones form a stack.
fn flatten<'a>(sorted: impl Iterator<Item = &'a Arc<PrefixClass>>) -> Vec<Span> {
    let (mut spans, mut open) = (Vec::new(), Vec::<&Arc<PrefixClass>>::new());
    let mut position = Key::FIRST_USER;
    for next in sorted.map(Some).chain([None]) {
        let until = next.map_or(Key::FIRST_HIDDEN, |next| next.range.start.clone());
        while let Some(&owner) = open.last() {
            let end = end_of(&owner.range).min(&until).clone();
            if position < end {
                spans.push(Span {
                    range: KeyRange::new(position, Some(end.clone())),
                    owner: Arc::clone(owner),
                });
                position = end;
            }
            if *end_of(&owner.range) > until {
                break;
            }
            open.pop();
        }
        position = until;
        open.extend(next);
    }
    spans
}

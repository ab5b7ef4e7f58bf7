//! The synchronous storage abstraction for collection commands: a view of the keys, and a buffer for one
//! command's writes.
//!
//! [`attempt`] makes commands atomic: a command that fails changes nothing, however far it got. Nothing here
//! waits for I/O. A command reports the rows that are not in memory, and the caller reads them and restarts
//! the command.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nodenomad_model::data::collection::{self, Changes, Collection, Kind, PageNumber, Pages, Sizes};
use nodenomad_resp::reply::Reply;

use crate::collections::range_removal::{DeferredRemoval, IMMEDIATE_MAX};
use crate::error_replies::WRONG_TYPE;

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyContent {
    String(Bytes),
    Collection { kind: Kind, head: Bytes },
}

/// A key's row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRow {
    pub content: KeyContent,
    /// Milliseconds since the Unix epoch, or `None` if the key does not expire.
    pub expires_at_ms: Option<u64>,
}

/// A command's changes to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyWrite {
    /// `None` if the key is deleted.
    pub row: Option<KeyRow>,
    /// The value replaces the previous one, whose pages become garbage.
    pub is_new: bool,
    /// The new and changed pages. `None` deletes a page.
    pub pages: BTreeMap<PageNumber, Option<Bytes>>,
}

/// A row that is not in memory: one of a key's pages, or the key's own row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingRow {
    pub key: Bytes,
    pub page: Option<PageNumber>,
}

/// Why a command could not be executed. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttemptError {
    #[error("{} rows are not in memory", .0.len())]
    Missing(BTreeSet<MissingRow>),
    #[error("cannot read the stored collection: {0}")]
    Damaged(&'static str),
}

/// The error for a row that has not been read.
pub struct NotLoaded;

/// The storage that collection commands operate on.
pub trait KeyView {
    /// A key's row, or `None` if the key is absent or has expired.
    fn row(&self, key: &Bytes) -> Result<Option<KeyRow>, NotLoaded>;

    /// A page of the key's collection, if it is in memory (see [`Pages::page`]).
    fn page(&self, key: &Bytes, number: PageNumber) -> Option<Bytes>;

    fn write(&mut self, key: Bytes, written: KeyWrite);

    /// See [`Pages::sizes`].
    fn sizes(&self) -> Sizes {
        Sizes::default()
    }

    /// See [`Pages::now_ms`].
    fn now_ms(&self) -> Option<u64>;

    /// The most memory that a command can get, if there is a limit.
    fn memory_budget_bytes(&self) -> Option<usize> {
        None
    }

    /// Whether the view accepts [`KeyView::defer`]. Otherwise commands remove any number of entries themselves.
    fn can_defer(&self) -> bool {
        false
    }

    /// Takes over a removal, which must be executed before the next command.
    fn defer(&mut self, _key: Bytes, _removal: DeferredRemoval) {}
}

/// Why a command ends early.
#[derive(Debug)]
pub enum CommandError {
    Rejected(Reply),
    /// Rows are not in memory. The write buffer has recorded which.
    Missing,
    Damaged(&'static str),
}

impl CommandError {
    pub fn reject(text: impl Into<String>) -> CommandError {
        CommandError::Rejected(Reply::error(text))
    }
}

/// Collects results. Continues after missing rows, so that all of them are recorded and can be read in one
/// batch.
pub fn collect_all<T, E: Into<CommandError>>(
    results: impl IntoIterator<Item = Result<T, E>>,
) -> Result<Vec<T>, CommandError> {
    let (mut all, mut is_missing) = (Vec::new(), false);
    for result in results {
        match result.map_err(Into::into) {
            Ok(value) => all.push(value),
            Err(CommandError::Missing) => is_missing = true,
            Err(error) => return Err(error),
        }
    }
    if is_missing { Err(CommandError::Missing) } else { Ok(all) }
}

impl From<Reply> for CommandError {
    fn from(error_reply: Reply) -> CommandError {
        CommandError::Rejected(error_reply)
    }
}

impl From<collection::CollectionError> for CommandError {
    fn from(stop: collection::CollectionError) -> CommandError {
        match stop {
            collection::CollectionError::Missing(_) => CommandError::Missing,
            collection::CollectionError::Damaged(reason) => CommandError::Damaged(reason),
        }
    }
}

/// A view overlaid with the writes that one command has made so far.
pub struct WriteBuffer<'v> {
    view: &'v dyn KeyView,
    written: BTreeMap<Bytes, KeyWrite>,
    missing: RefCell<BTreeSet<MissingRow>>,
    deferred: Option<(Bytes, DeferredRemoval)>,
}

/// Runs `work`, and applies its writes only if it succeeds. A rejected command returns its error as a reply.
///
/// # Errors
///
/// If rows are not in memory, or a collection is corrupt.
pub fn attempt(
    view: &mut dyn KeyView,
    work: impl FnOnce(&mut WriteBuffer) -> Result<Reply, CommandError>,
) -> Result<Reply, AttemptError> {
    let mut buffer =
        WriteBuffer { view, written: BTreeMap::new(), missing: RefCell::default(), deferred: None };
    let reply = match work(&mut buffer) {
        Ok(reply) => reply,
        Err(CommandError::Rejected(reply)) => return Ok(reply),
        Err(CommandError::Missing) => return Err(AttemptError::Missing(buffer.missing.take())),
        Err(CommandError::Damaged(reason)) => return Err(AttemptError::Damaged(reason)),
    };
    let WriteBuffer { written, deferred, .. } = buffer;
    written.into_iter().for_each(|(key, written)| view.write(key, written));
    deferred.into_iter().for_each(|(key, removal)| view.defer(key, removal));
    Ok(reply)
}

impl WriteBuffer<'_> {
    /// See [`KeyView::memory_budget_bytes`].
    pub fn memory_budget_bytes(&self) -> Option<usize> {
        self.view.memory_budget_bytes()
    }

    pub fn row(&self, key: &Bytes) -> Result<Option<KeyRow>, CommandError> {
        match self.written.get(key) {
            Some(written) => Ok(written.row.clone()),
            None => self.view.row(key).map_err(|NotLoaded| {
                self.missing.borrow_mut().insert(MissingRow { key: key.clone(), page: None });
                CommandError::Missing
            }),
        }
    }

    /// Requires all these rows to be in memory, so that the missing ones are read in one batch.
    pub fn prefetch<'k>(&self, keys: impl IntoIterator<Item = &'k Bytes>) -> Result<(), CommandError> {
        let unread = keys.into_iter().filter(|key| self.row(key).is_err()).count();
        if unread == 0 { Ok(()) } else { Err(CommandError::Missing) }
    }

    /// The string at a key, or `None` if the key is absent. A collection is rejected.
    pub fn string(&self, key: &Bytes) -> Result<Option<Bytes>, CommandError> {
        match self.row(key)?.map(|row| row.content) {
            None => Ok(None),
            Some(KeyContent::String(value)) => Ok(Some(value)),
            Some(KeyContent::Collection { .. }) => Err(CommandError::reject(WRONG_TYPE)),
        }
    }

    /// Opens the collection at a key, or an empty one if the key is absent.
    pub fn open<'s, C: Collection<'s>>(&'s self, key: &Bytes) -> Result<C, CommandError> {
        let head = match self.row(key)? {
            None => None,
            Some(KeyRow { content: KeyContent::Collection { kind, head }, .. }) if kind == C::KIND => {
                Some(head)
            }
            Some(_) => return Err(CommandError::reject(WRONG_TYPE)),
        };
        Ok(C::open(head.as_ref(), Box::new(KeyPages { buffer: self, key: key.clone() }))?)
    }

    /// Creates an empty collection that has no key yet, for [`WriteBuffer::replace`].
    pub fn create<'s, C: Collection<'s>>(&'s self) -> Result<C, CommandError> {
        Ok(C::open(None, Box::new(KeyPages { buffer: self, key: Bytes::new() }))?)
    }

    /// Writes back a modified collection, keeping the key's TTL.
    pub fn update(&mut self, key: &Bytes, changes: Changes) -> Result<(), CommandError> {
        let Some(old) = self.row(key)? else {
            self.replace(key, changes);
            return Ok(());
        };
        let content = changes.head.map(content);
        let mut written = match self.written.remove(key) {
            Some(written) => written,
            None => KeyWrite { row: None, is_new: false, pages: BTreeMap::new() },
        };
        written.row = content.map(|content| KeyRow { content, ..old });
        written.pages.extend(changes.pages);
        self.written.insert(key.clone(), written);
        Ok(())
    }

    /// Replaces the key's value, of any type, with a new collection. An empty collection deletes the key.
    pub fn replace(&mut self, key: &Bytes, changes: Changes) {
        let row = changes.head.map(|head| KeyRow { content: content(head), expires_at_ms: None });
        self.written.insert(key.clone(), KeyWrite { row, is_new: true, pages: changes.pages });
    }

    /// Replaces the key's value and TTL. `pages` are those of a new collection.
    pub fn put(&mut self, key: &Bytes, row: KeyRow, pages: BTreeMap<PageNumber, Option<Bytes>>) {
        self.written.insert(key.clone(), KeyWrite { row: Some(row), is_new: true, pages });
    }

    /// Writes back a modified string, keeping the key's TTL.
    pub fn update_string(&mut self, key: &Bytes, value: Bytes) -> Result<(), CommandError> {
        let expires_at_ms = self.row(key)?.and_then(|row| row.expires_at_ms);
        let row = Some(KeyRow { content: KeyContent::String(value), expires_at_ms });
        self.written.insert(key.clone(), KeyWrite { row, is_new: false, pages: BTreeMap::new() });
        Ok(())
    }

    pub fn can_defer(&self) -> bool {
        self.view.can_defer()
    }

    /// Whether a command must leave the removal of this many entries to [`WriteBuffer::defer`].
    pub fn must_defer(&self, entries: u64) -> bool {
        entries > IMMEDIATE_MAX && self.can_defer()
    }

    /// Leaves a removal to the view, which executes it after the command's other writes.
    pub fn defer(&mut self, key: &Bytes, removal: DeferredRemoval) {
        self.deferred = Some((key.clone(), removal));
    }

    pub fn remove(&mut self, key: &Bytes) {
        self.replace(key, Changes::default());
    }
}

fn content(head: Bytes) -> KeyContent {
    let kind = Kind::from_head(&head).expect("the head was encoded by a collection");
    KeyContent::Collection { kind, head }
}

/// The pages of one key.
struct KeyPages<'v> {
    buffer: &'v WriteBuffer<'v>,
    key: Bytes,
}

impl Pages for KeyPages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        let page = match self.buffer.written.get(&self.key) {
            Some(written) if written.pages.contains_key(&number) => return written.pages[&number].clone(),
            Some(KeyWrite { is_new: true, .. }) => None,
            _ => self.buffer.view.page(&self.key, number),
        };
        if page.is_none() {
            let missing = MissingRow { key: self.key.clone(), page: Some(number) };
            self.buffer.missing.borrow_mut().insert(missing);
        }
        page
    }

    fn sizes(&self) -> Sizes {
        self.buffer.view.sizes()
    }

    fn now_ms(&self) -> Option<u64> {
        self.buffer.view.now_ms()
    }
}

/// An in-memory view for tests. If `is_cold` is set, each row counts as missing until it has been read.
#[derive(Default)]
pub struct MemoryView {
    rows: BTreeMap<Bytes, (KeyRow, BTreeMap<PageNumber, Bytes>)>,
    pub sizes: Sizes,
    pub is_cold: bool,
    /// The time at which the fields of hashes are read. Keys never expire here.
    pub now_ms: u64,
    read: BTreeSet<MissingRow>,
}

impl MemoryView {
    pub fn put_string(&mut self, key: Bytes, value: Bytes) {
        self.rows.insert(
            key,
            (KeyRow { content: KeyContent::String(value), expires_at_ms: None }, BTreeMap::new()),
        );
    }

    /// Deletes a key and returns whether it existed.
    pub fn remove(&mut self, key: &Bytes) -> bool {
        self.rows.remove(key).is_some()
    }

    pub fn clear(&mut self) {
        self.rows.clear();
    }

    /// Marks the missing rows as read. Panics if any of them was already read.
    pub fn read(&mut self, missing: BTreeSet<MissingRow>) {
        assert!(!missing.is_empty() && missing.is_disjoint(&self.read), "rows requested twice: {missing:?}");
        self.read.extend(missing);
    }

    /// Marks all rows as unread.
    pub fn evict_all(&mut self) {
        self.read.clear();
    }

    fn is_read(&self, key: &Bytes, page: Option<PageNumber>) -> bool {
        !self.is_cold || self.read.contains(&MissingRow { key: key.clone(), page })
    }
}

impl KeyView for MemoryView {
    fn row(&self, key: &Bytes) -> Result<Option<KeyRow>, NotLoaded> {
        let row = self.rows.get(key).map(|(row, _)| row.clone());
        if self.is_read(key, None) { Ok(row) } else { Err(NotLoaded) }
    }

    fn page(&self, key: &Bytes, number: PageNumber) -> Option<Bytes> {
        let (_, pages) = self.rows.get(key)?;
        pages.get(&number).filter(|_| self.is_read(key, Some(number))).cloned()
    }

    fn write(&mut self, key: Bytes, written: KeyWrite) {
        let old = self.rows.remove(&key).filter(|_| !written.is_new);
        let Some(row) = written.row else { return };
        let mut pages = old.map(|(_, pages)| pages).unwrap_or_default();
        for (number, page) in written.pages {
            match page {
                Some(page) => _ = pages.insert(number, page),
                None => assert!(pages.remove(&number).is_some(), "page {number} does not exist"),
            }
        }
        self.rows.insert(key, (row, pages));
    }

    fn sizes(&self) -> Sizes {
        self.sizes
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.now_ms)
    }
}

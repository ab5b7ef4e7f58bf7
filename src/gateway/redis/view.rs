//! Keys as commands on collections see them, wherever they are: what is there, and what such a command makes
//! of it.
//!
//! Promises: a command that comes to nothing has changed nothing, however far it came. [`attempt`] sees to
//! that. Does not: wait. What is not in memory is named; whoever calls reads it and begins the command again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::reply::Reply;
use nodenomad_model::collection::{self, Changes, Collection, Kind, PageNumber, Pages, Sizes};

pub use super::refusals::WRONG_TYPE;

/// What a key holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    String(Bytes),
    Collection { kind: Kind, head: Bytes },
}

/// A key's row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub content: Content,
    /// Milliseconds since 1970; `None`: never.
    pub expires_at_ms: Option<u64>,
}

/// What a command makes of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// `None`: there is nothing any more.
    pub row: Option<Row>,
    /// It is not what was there before: pages of that are nobody's from now on.
    pub is_new: bool,
    /// Its pages that are new or changed, or `None` if they go.
    pub pages: BTreeMap<PageNumber, Option<Bytes>>,
}

/// Something that is not in memory: a page of a key, or its row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Missing {
    pub key: Bytes,
    pub page: Option<PageNumber>,
}

/// Why a command has not been carried out. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    #[error("{} rows are not in memory", .0.len())]
    Missing(BTreeSet<Missing>),
    #[error("a stored collection cannot be read: {0}")]
    Damaged(&'static str),
}

/// A row that has not been read.
pub struct Unread;

/// Where keys are.
pub trait View {
    /// What a key holds; nothing if its time is over.
    fn row(&self, key: &Bytes) -> Result<Option<Row>, Unread>;

    /// A page of what a key holds, if it is in memory (see [`Pages::page`]).
    fn page(&self, key: &Bytes, number: PageNumber) -> Option<Bytes>;

    fn write(&mut self, key: Bytes, written: Written);

    /// See [`Pages::sizes`].
    fn sizes(&self) -> Sizes {
        Sizes::default()
    }
}

/// Why a command ends early.
#[derive(Debug)]
pub enum Halt {
    Refused(Reply),
    /// The draft knows what.
    Missing,
    Damaged(&'static str),
}

impl Halt {
    pub fn refuse(text: impl Into<String>) -> Halt {
        Halt::Refused(Reply::error(text))
    }
}

/// All of these. What is missing to one does not keep the others from naming what they need.
pub fn all_of<T, E: Into<Halt>>(results: impl IntoIterator<Item = Result<T, E>>) -> Result<Vec<T>, Halt> {
    let (mut all, mut is_missing) = (Vec::new(), false);
    for result in results {
        match result.map_err(Into::into) {
            Ok(one) => all.push(one),
            Err(Halt::Missing) => is_missing = true,
            Err(halt) => return Err(halt),
        }
    }
    if is_missing { Err(Halt::Missing) } else { Ok(all) }
}

impl From<collection::Stop> for Halt {
    fn from(stop: collection::Stop) -> Halt {
        match stop {
            collection::Stop::Missing(_) => Halt::Missing,
            collection::Stop::Damaged(because) => Halt::Damaged(because),
        }
    }
}

/// The keys under what one command has written so far.
pub struct Draft<'v> {
    view: &'v dyn View,
    written: BTreeMap<Bytes, Written>,
    missing: RefCell<BTreeSet<Missing>>,
}

/// Carries out `work`, and writes all that it did if it came to an end. A refusal is an answer.
///
/// # Errors
///
/// If something is not in memory, or cannot be read.
pub fn attempt(
    view: &mut dyn View,
    work: impl FnOnce(&mut Draft) -> Result<Reply, Halt>,
) -> Result<Reply, Stop> {
    let mut draft = Draft { view, written: BTreeMap::new(), missing: RefCell::default() };
    let reply = match work(&mut draft) {
        Ok(reply) => reply,
        Err(Halt::Refused(reply)) => return Ok(reply),
        Err(Halt::Missing) => return Err(Stop::Missing(draft.missing.take())),
        Err(Halt::Damaged(because)) => return Err(Stop::Damaged(because)),
    };
    let written = draft.written;
    written.into_iter().for_each(|(key, written)| view.write(key, written));
    Ok(reply)
}

impl Draft<'_> {
    pub fn row(&self, key: &Bytes) -> Result<Option<Row>, Halt> {
        match self.written.get(key) {
            Some(written) => Ok(written.row.clone()),
            None => self.view.row(key).map_err(|Unread| {
                self.missing.borrow_mut().insert(Missing { key: key.clone(), page: None });
                Halt::Missing
            }),
        }
    }

    /// Sees to it that all these rows are in memory, instead of one after the other.
    pub fn look_for<'k>(&self, keys: impl IntoIterator<Item = &'k Bytes>) -> Result<(), Halt> {
        let unread = keys.into_iter().filter(|key| self.row(key).is_err()).count();
        if unread == 0 { Ok(()) } else { Err(Halt::Missing) }
    }

    /// The collection of a key; an empty one if there is nothing.
    pub fn open<'s, C: Collection<'s>>(&'s self, key: &Bytes) -> Result<C, Halt> {
        let head = match self.row(key)? {
            None => None,
            Some(Row { content: Content::Collection { kind, head }, .. }) if kind == C::KIND => Some(head),
            Some(_) => return Err(Halt::refuse(WRONG_TYPE)),
        };
        Ok(C::open(head.as_ref(), Box::new(PagesOf { draft: self, key: key.clone() }))?)
    }

    /// A collection that has no key yet, for [`Draft::replace`].
    pub fn begin<'s, C: Collection<'s>>(&'s self) -> Result<C, Halt> {
        Ok(C::open(None, Box::new(PagesOf { draft: self, key: Bytes::new() }))?)
    }

    /// Writes back what a key holds, whose time to live stays.
    pub fn keep(&mut self, key: &Bytes, changes: Changes) -> Result<(), Halt> {
        let Some(old) = self.row(key)? else {
            self.replace(key, changes);
            return Ok(());
        };
        let content = changes.head.map(content);
        let mut written = match self.written.remove(key) {
            Some(written) => written,
            None => Written { row: None, is_new: false, pages: BTreeMap::new() },
        };
        written.row = content.map(|content| Row { content, ..old });
        written.pages.extend(changes.pages);
        self.written.insert(key.clone(), written);
        Ok(())
    }

    /// Puts a new collection where anything may have been. If it is empty there is nothing.
    pub fn replace(&mut self, key: &Bytes, changes: Changes) {
        let row = changes.head.map(|head| Row { content: content(head), expires_at_ms: None });
        self.written.insert(key.clone(), Written { row, is_new: true, pages: changes.pages });
    }

    pub fn remove(&mut self, key: &Bytes) {
        self.replace(key, Changes::default());
    }
}

fn content(head: Bytes) -> Content {
    let kind = Kind::of(&head).expect("a collection has written it");
    Content::Collection { kind, head }
}

/// The pages of one key.
struct PagesOf<'v> {
    draft: &'v Draft<'v>,
    key: Bytes,
}

impl Pages for PagesOf<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        let page = match self.draft.written.get(&self.key) {
            Some(written) if written.pages.contains_key(&number) => return written.pages[&number].clone(),
            Some(Written { is_new: true, .. }) => None,
            _ => self.draft.view.page(&self.key, number),
        };
        if page.is_none() {
            let missing = Missing { key: self.key.clone(), page: Some(number) };
            self.draft.missing.borrow_mut().insert(missing);
        }
        page
    }

    fn sizes(&self) -> Sizes {
        self.draft.view.sizes()
    }
}

/// Keys in memory, for tests. One that is cold has everything read first, piece by piece.
#[derive(Default)]
pub struct Memory {
    rows: BTreeMap<Bytes, (Row, BTreeMap<PageNumber, Bytes>)>,
    pub sizes: Sizes,
    pub is_cold: bool,
    read: BTreeSet<Missing>,
}

impl Memory {
    pub fn put_string(&mut self, key: Bytes, value: Bytes) {
        self.rows
            .insert(key, (Row { content: Content::String(value), expires_at_ms: None }, BTreeMap::new()));
    }

    /// Whether there was something.
    pub fn remove(&mut self, key: &Bytes) -> bool {
        self.rows.remove(key).is_some()
    }

    pub fn clear(&mut self) {
        self.rows.clear();
    }

    /// Reads what a command needs. Panics if that was read already.
    pub fn read(&mut self, missing: BTreeSet<Missing>) {
        assert!(!missing.is_empty() && missing.is_disjoint(&self.read), "asked for again: {missing:?}");
        self.read.extend(missing);
    }

    /// Forgets what was read.
    pub fn cool(&mut self) {
        self.read.clear();
    }

    fn is_read(&self, key: &Bytes, page: Option<PageNumber>) -> bool {
        !self.is_cold || self.read.contains(&Missing { key: key.clone(), page })
    }
}

impl View for Memory {
    fn row(&self, key: &Bytes) -> Result<Option<Row>, Unread> {
        let row = self.rows.get(key).map(|(row, _)| row.clone());
        if self.is_read(key, None) { Ok(row) } else { Err(Unread) }
    }

    fn page(&self, key: &Bytes, number: PageNumber) -> Option<Bytes> {
        let (_, pages) = self.rows.get(key)?;
        pages.get(&number).filter(|_| self.is_read(key, Some(number))).cloned()
    }

    fn write(&mut self, key: Bytes, written: Written) {
        let old = self.rows.remove(&key).filter(|_| !written.is_new);
        let Some(row) = written.row else { return };
        let mut pages = old.map(|(_, pages)| pages).unwrap_or_default();
        for (number, page) in written.pages {
            match page {
                Some(page) => _ = pages.insert(number, page),
                None => assert!(pages.remove(&number).is_some(), "page {number} was not there"),
            }
        }
        self.rows.insert(key, (row, pages));
    }

    fn sizes(&self) -> Sizes {
        self.sizes
    }
}

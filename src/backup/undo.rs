//! Brings keys back to how they were at a time that the cluster still remembers.
//!
//! What the keys hold then and now is read side by side, and what differs is written again. In transactions that rely on
//! what was read: whoever changes one of these keys meanwhile is not overtaken unseen, the part is looked at anew. Up to
//! [`CHANGES_MAX`] keys and [`CHANGES_MAX_BYTES`] change at one moment; more do so part by part, in the order of the keys.
//!
//! Promises: afterwards each key holds what it held, as far as nobody has written it since; a second time changes nothing.
//! Who had a time to live has what is left of it. Does not: hold history back (so it ends if it takes longer than that
//! reaches), or touch other keys.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, Peekable, StreamExt};
use futures_util::{TryStreamExt, stream};
use tokio::time::sleep;

use super::collections::{Copy, Head, is_same, pages};
use super::resume::expire_together;
use nodenomad_client::{Client, Draft, Error, Snapshot, StoredRow, TRIES_MAX, Txn};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_net::chance::Chance;
use nodenomad_net::fault::{Knob, knob};

/// Keys that change at one moment.
pub const CHANGES_MAX: usize = 10_000;
/// What is written to them at one moment, bytes.
pub const CHANGES_MAX_BYTES: usize = 8 << 20;
/// Keys that are told as examples.
pub const EXAMPLES_MAX: usize = 10;
/// Between two tries of a part that others have changed, milliseconds.
const PAUSE_MS: (u64, u64) = (20, 200);

/// Which keys, and to when.
pub struct Undo {
    pub client: Client,
    pub range: KeyRange,
    pub at: Timestamp,
    /// Only say what would be done.
    pub dry_run: bool,
    pub chance: Chance,
}

/// What was done so far, or would be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Undone {
    /// Keys that were looked at.
    pub keys: u64,
    /// Keys that hold again what they held.
    pub put_back: u64,
    /// Keys that were not there then, and are gone again.
    pub removed: u64,
    /// Transactions that it took.
    pub transactions: u64,
    /// The first keys of these, as people call them.
    pub examples: Vec<Example>,
}

/// A key that changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Example {
    pub key: Bytes,
    /// It was not there.
    pub is_removed: bool,
}

/// Rows at the time of a snapshot.
type Rows = Peekable<BoxStream<'static, Result<StoredRow, Error>>>;

/// One key then and now.
struct Pair {
    key: Key,
    then: Option<StoredRow>,
    now: Option<StoredRow>,
}

/// What is to be written to a key; `None`: it is to go.
type Wanted = Option<StoredRow>;

/// The next keys that differ.
#[derive(Default)]
struct Part {
    keys: u64,
    /// With the end of the time to live of what is there now.
    changes: BTreeMap<Key, (Wanted, Option<u64>)>,
    bytes: usize,
    /// Keys whose collections may differ: a row of theirs does.
    collections: BTreeSet<Key>,
    /// Where to go on; `None`: that was all.
    next: Option<Key>,
}

/// Changes that are to happen at one moment.
struct Writing<'a> {
    undo: &'a Undo,
    now: &'a Snapshot,
    txn: Txn,
    pending: Undone,
    bytes: usize,
    done: &'a mut Undone,
}

impl Undo {
    /// Does it. `done` says how far it is, also after an error: what was committed stays so.
    pub async fn run(&self, done: &mut Undone, mut report: impl FnMut(&Undone)) -> Result<(), Error> {
        let (mut left, mut tries) = (self.range.clone().within_keyspace(), 0);
        loop {
            match self.step(&left, done).await {
                Ok(None) => return Ok(()),
                Ok(Some(next)) => (left.start, tries) = (next, 0),
                Err(Error::Conflict(_)) if tries < TRIES_MAX => {
                    tries += 1;
                    sleep(Duration::from_millis(self.chance.between(PAUSE_MS.0, PAUSE_MS.1))).await;
                }
                Err(error) => return Err(error),
            }
            report(done);
        }
    }

    /// Brings the first keys of a range back; returns where to go on.
    async fn step(&self, range: &KeyRange, done: &mut Undone) -> Result<Option<Key>, Error> {
        let then = self.client.snapshot(self.at);
        let now = self.client.fresh_snapshot_of(std::slice::from_ref(range)).await?;
        let Part { keys, changes, collections, next, .. } = part(&then, &now, range).await?;
        let txn = self.client.resume(Draft::at(now.at()));
        let mut writing = Writing { undo: self, now: &now, txn, pending: Undone::default(), bytes: 0, done };
        for (key, (wanted, ends_at_ms)) in changes {
            writing.change(key, wanted, ends_at_ms).await?;
        }
        for owner in collections {
            writing.collection(&then, owner).await?;
        }
        writing.commit().await?;
        done.keys += keys;
        Ok(next)
    }
}

/// What differs in the first keys of a range.
async fn part(then: &Snapshot, now: &Snapshot, range: &KeyRange) -> Result<Part, Error> {
    let rows = |snapshot: &Snapshot| {
        let pages = snapshot.stored(range.clone(), Timestamp::ZERO);
        pages.map_ok(|rows| stream::iter(rows.into_iter().map(Ok))).try_flatten().boxed().peekable()
    };
    let (mut before, mut after) = (rows(then), rows(now));
    let mut part = Part::default();
    while let Some(Pair { key, then, now: found }) = next_pair(&mut before, &mut after).await? {
        if part.changes.len() + part.collections.len() >= knob(Knob::HistoryRestoreKeys, CHANGES_MAX)
            || part.bytes >= CHANGES_MAX_BYTES
        {
            part.next = Some(key);
            break;
        }
        let now_ms = now.at().ms();
        // Its time would have run out meanwhile.
        let then = then.filter(|row| row.expires_at_ms.is_none_or(|end_ms| end_ms > now_ms));
        let is_page = |row: &Option<StoredRow>| row.as_ref().is_some_and(|row| row.kind == RowKind::Page);
        let is_collection =
            |row: &Option<StoredRow>| row.as_ref().is_some_and(|row| row.kind == RowKind::Collection);
        if is_page(&then) || is_page(&found) {
            if !holds_same(&then, &found) {
                part.collections.extend(key.owner_of_page().map(|(owner, _)| owner));
            }
            continue;
        }
        part.keys += 1;
        if holds_same(&then, &found) {
            continue;
        }
        if is_collection(&then) {
            part.collections.insert(key);
            continue;
        }
        part.bytes += key.as_bytes().len() + value_bytes(&then);
        part.changes.insert(key, (then, found.and_then(|row| row.expires_at_ms)));
    }
    Ok(part)
}

fn value_bytes(row: &Option<StoredRow>) -> usize {
    row.as_ref().and_then(|row| row.value.as_ref()).map_or(0, Bytes::len)
}

fn holds_same(one: &Option<StoredRow>, other: &Option<StoredRow>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one.is_none() && other.is_none() };
    let ends_alike = expire_together(one.expires_at_ms, other.expires_at_ms);
    one.stamp == other.stamp || (one.kind == other.kind && one.value == other.value && ends_alike)
}

/// The next key that is in one of them.
async fn next_pair(then: &mut Rows, now: &mut Rows) -> Result<Option<Pair>, Error> {
    let (mut then, mut now) = (Pin::new(then), Pin::new(now));
    let key_of = |row: Option<&Result<StoredRow, Error>>| match row {
        Some(Ok(row)) => Ok(Some(row.key.clone())),
        Some(Err(error)) => Err(error.clone()),
        None => Ok(None),
    };
    let first = key_of(then.as_mut().peek().await)?;
    let second = key_of(now.as_mut().peek().await)?;
    let key = match (&first, &second) {
        (None, None) => return Ok(None),
        (Some(one), Some(other)) => one.min(other).clone(),
        (one, other) => one.as_ref().or(other.as_ref()).cloned().expect("one of them is there"),
    };
    let then = if first.as_ref() == Some(&key) { then.try_next().await? } else { None };
    let now = if second.as_ref() == Some(&key) { now.try_next().await? } else { None };
    Ok(Some(Pair { key, then, now }))
}

impl Writing<'_> {
    /// Has a key hold a value again, or nothing.
    async fn change(&mut self, key: Key, wanted: Wanted, ends_at_ms: Option<u64>) -> Result<(), Error> {
        self.make_room(key.as_bytes().len() + value_bytes(&wanted)).await?;
        self.note(&key, wanted.is_none());
        if self.undo.dry_run {
            return Ok(());
        }
        self.txn.rely(key.clone(), ends_at_ms)?;
        match wanted {
            None => self.txn.remove(key),
            Some(row) => {
                let life = self.life_left(row.expires_at_ms);
                self.txn.write(key, row.value.unwrap_or_default(), row.kind, life)
            }
        }
    }

    /// Has a key hold a collection again, if it does not.
    async fn collection(&mut self, then: &Snapshot, owner: Key) -> Result<(), Error> {
        let keys = std::slice::from_ref(&owner);
        let (before, found) = (then.look_at(keys).await?, self.now.look_at(keys).await?);
        let (before, found) = (before.get(&owner).cloned().flatten(), found.get(&owner).cloned().flatten());
        let head = |found: &nodenomad_client::Found| Head::of(found.kind, &found.value.value);
        // It would have expired by now, so it must not come back.
        let now_ms = self.now.at().ms();
        let before = before.filter(|before| before.value.expires_at_ms.is_none_or(|end_ms| end_ms > now_ms));
        // Pages of nobody, or the key holds no collection any more: then its own row says so.
        let Some((before, wanted)) = before.and_then(|found| head(&found).map(|head| (found, head))) else {
            return Ok(());
        };
        if let Some(found) = &found
            && expire_together(before.value.expires_at_ms, found.value.expires_at_ms)
            && let Some(held) = head(found)
            && is_same(&owner, (then, &wanted), (self.now, &held)).await?
        {
            return Ok(());
        }
        if self.undo.dry_run {
            self.note(&owner, false);
            return Ok(());
        }
        let mut copy = Copy::new(&self.undo.client, owner.clone(), &self.undo.chance);
        let mut pages = pages(then, &owner, wanted.generation);
        while let Some((number, value)) = pages.try_next().await? {
            copy.page(number, value).await?;
        }
        let finish = copy.finish(&wanted)?;
        let bytes = finish.head.len() + finish.pages.iter().map(|(_, value)| value.len()).sum::<usize>();
        self.make_room(bytes).await?;
        self.note(&owner, false);
        self.txn.rely(owner.clone(), found.and_then(|found| found.value.expires_at_ms))?;
        for (key, value) in finish.pages {
            self.txn.write(key, value, RowKind::Page, None)?;
        }
        let life = self.life_left(before.value.expires_at_ms);
        self.txn.write(owner, finish.head, RowKind::Collection, life)
    }

    fn life_left(&self, expires_at_ms: Option<u64>) -> Option<Duration> {
        let left_ms = expires_at_ms?.saturating_sub(self.now.at().ms());
        Some(Duration::from_millis(left_ms.max(1)))
    }

    fn note(&mut self, key: &Key, is_removed: bool) {
        *(if is_removed { &mut self.pending.removed } else { &mut self.pending.put_back }) += 1;
        if self.done.examples.len() + self.pending.examples.len() < EXAMPLES_MAX {
            self.pending.examples.push(Example { key: key.to_name(), is_removed });
        }
    }

    /// Commits what there is if so many bytes more would be too many.
    async fn make_room(&mut self, bytes: usize) -> Result<(), Error> {
        if self.bytes > 0 && self.bytes + bytes > CHANGES_MAX_BYTES {
            self.commit().await?;
        }
        self.bytes += bytes;
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), Error> {
        let next = self.undo.client.resume(Draft::at(self.now.at()));
        let (txn, pending) = (std::mem::replace(&mut self.txn, next), std::mem::take(&mut self.pending));
        self.bytes = 0;
        if pending.put_back + pending.removed == 0 {
            return Ok(());
        }
        if !self.undo.dry_run {
            txn.commit().await?;
        }
        self.done.put_back += pending.put_back;
        self.done.removed += pending.removed;
        self.done.transactions += 1;
        self.done.examples.extend(pending.examples);
        Ok(())
    }
}

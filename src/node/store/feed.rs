//! What was written of late, kept in memory for those who listen to a shard, and who waits for more.
//!
//! Nothing is kept before somebody listens, and nothing once nobody has asked for [`ASKED_WITHIN`]. Whoever
//! asks for more than is kept reads the store (`changes`).
//!
//! Promises: all that was applied above some stamp is here, or it is said that it is not; whoever waits for
//! keys is woken by the first change of them after that, and by all that may send them elsewhere. Memory is
//! bounded, of each store and of all together. Does not: know what is settled.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use nodenomad_model::feed::{Change, version_bytes};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::{RowKind, Version};
use nodenomad_model::time::Timestamp;
use nodenomad_net::fault::{Knob, knob};

/// Bytes of changes that one shard keeps.
pub const KEPT_MAX_BYTES: usize = 8 << 20;
/// The same where the shards of a node keep too much together.
const KEPT_LITTLE_BYTES: usize = 256 << 10;
/// Ends of times to live that are known ahead.
pub(super) const ENDS_MAX: usize = 65_536;
/// Most who listen have heard of what ended so long before the newest write, milliseconds.
const HEARD_WITHIN_MS: u64 = 5_000;
/// Without a question for so long nothing is kept any more.
const ASKED_WITHIN: Duration = Duration::from_secs(90);

/// What all shards of a node keep together.
#[derive(Clone, Debug)]
pub struct FeedBudget {
    held_bytes: Arc<AtomicUsize>,
    /// Past this total, each shard keeps only [`KEPT_LITTLE_BYTES`].
    limit_bytes: usize,
}

impl FeedBudget {
    pub fn new(limit_bytes: usize) -> FeedBudget {
        FeedBudget { held_bytes: Arc::default(), limit_bytes }
    }
}

impl Default for FeedBudget {
    fn default() -> FeedBudget {
        FeedBudget::new(usize::MAX)
    }
}

/// Of one store.
pub(super) struct Feed {
    is_live: AtomicBool,
    state: Mutex<State>,
    /// Held by whoever looks for ends.
    pub looking: tokio::sync::Mutex<()>,
    budget: FeedBudget,
}

#[derive(Default)]
struct State {
    kept: Option<Kept>,
    waiting: Waiting,
}

/// What is kept while somebody listens.
pub(super) struct Kept {
    /// All that was applied above this is here.
    pub since: Timestamp,
    /// In the order in which it was applied.
    written: VecDeque<Written>,
    bytes: usize,
    pub ends: Ends,
    asked_at: Instant,
}

struct Written {
    /// Of the entry: a transaction's versions are stamped below.
    at: Timestamp,
    key: Key,
    version: Version,
}

/// When times to live end, as far as that is known.
pub(super) struct Ends {
    by_end: BTreeSet<(Timestamp, Key)>,
    /// Ends up to here are noted as they are written.
    noted: Timestamp,
    /// All ends up to here are known.
    pub known: Timestamp,
}

/// Those who wait; each is woken once.
#[derive(Default)]
struct Waiting {
    next: u64,
    /// For one key.
    by_key: HashMap<Key, Vec<(u64, Arc<Wake>)>>,
    /// For many.
    by_range: BTreeMap<u64, (KeyRange, Arc<Wake>)>,
}

/// How somebody is woken.
#[derive(Default)]
struct Wake {
    notify: Notify,
    /// The entry that did it; 0: none.
    at: AtomicU64,
}

/// A place among those who wait; given up when it is dropped.
pub struct Listener {
    feed: Arc<Feed>,
    id: u64,
    range: KeyRange,
    wake: Arc<Wake>,
}

impl Feed {
    pub fn new(budget: FeedBudget) -> Arc<Feed> {
        let state = Mutex::default();
        Arc::new(Feed {
            is_live: AtomicBool::new(false),
            state,
            looking: tokio::sync::Mutex::default(),
            budget,
        })
    }

    /// True if what is written must be noted. To be asked by who may change what readers see.
    pub fn is_live(&self) -> bool {
        self.is_live.load(Ordering::Acquire)
    }

    /// Looks at what is kept. To be called by who sees what readers see, so that nothing is applied meanwhile;
    /// `begin` is the highest stamp that was, and up to when all ends are known.
    pub fn look<R>(
        &self,
        begin: impl FnOnce() -> (Timestamp, Timestamp),
        look: impl FnOnce(&mut Kept) -> R,
    ) -> R {
        let mut state = self.state.lock();
        let kept = state.kept.get_or_insert_with(|| {
            self.is_live.store(true, Ordering::Release);
            let (since, known) = begin();
            Kept::new(since, known)
        });
        kept.asked_at = Instant::now();
        look(kept)
    }

    /// The same, if anything is kept.
    pub fn look_again<R>(&self, look: impl FnOnce(&mut Kept) -> R) -> Option<R> {
        self.state.lock().kept.as_mut().map(look)
    }

    /// Notes what is written of the shard's own keys, with the stamps of the entries.
    pub fn note<'a>(&self, written: impl Iterator<Item = (Timestamp, &'a Key, &'a Version)>) {
        let mut state = self.state.lock();
        let State { kept: Some(kept), waiting } = &mut *state else { return };
        if kept.asked_at.elapsed() > ASKED_WITHIN {
            self.budget.held_bytes.fetch_sub(kept.bytes, Ordering::Relaxed);
            state.kept = None;
            self.is_live.store(false, Ordering::Release);
            return;
        }
        let before = kept.bytes;
        for (at, key, version) in written {
            kept.add(at, key, version);
            if version.kind != RowKind::Page {
                waiting.wake(key, at);
            }
        }
        let others = self.budget.held_bytes.load(Ordering::Relaxed).saturating_sub(before);
        let most = if others + kept.bytes > self.budget.limit_bytes {
            KEPT_LITTLE_BYTES
        } else {
            knob(Knob::ChangeCacheBytes, KEPT_MAX_BYTES)
        };
        kept.trim(most);
        self.budget.held_bytes.fetch_add(kept.bytes, Ordering::Relaxed);
        self.budget.held_bytes.fetch_sub(before, Ordering::Relaxed);
    }

    /// Forgets all that is kept, since the shard has rows now that were not written here, and wakes everybody.
    pub fn end(&self) {
        let mut state = self.state.lock();
        if let Some(kept) = state.kept.take() {
            self.budget.held_bytes.fetch_sub(kept.bytes, Ordering::Relaxed);
        }
        self.is_live.store(false, Ordering::Release);
        state.waiting.wake_all();
    }

    /// Wakes everybody: the shard may have fewer keys than it had, or none.
    pub fn wake_all(&self) {
        self.state.lock().waiting.wake_all();
    }

    /// Takes a place among those who wait for a change of these keys.
    pub fn listen(self: &Arc<Self>, range: &KeyRange) -> Listener {
        let wake = Arc::new(Wake::default());
        let id = self.state.lock().waiting.add(range, &wake);
        Listener { feed: self.clone(), id, range: range.clone(), wake }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.end();
    }
}

impl Kept {
    fn new(since: Timestamp, known: Timestamp) -> Kept {
        let ends = Ends { by_end: BTreeSet::new(), noted: Timestamp::MAX, known };
        Kept { since, written: VecDeque::new(), bytes: 0, ends, asked_at: Instant::now() }
    }

    fn add(&mut self, at: Timestamp, key: &Key, version: &Version) {
        // A copy: what came in shares memory with the log entry that it came in.
        let own = Key::from_internal(Bytes::copy_from_slice(key.as_bytes())).expect("a copy of a key is one");
        let value = version.value.as_ref().map(|value| Bytes::copy_from_slice(value));
        if let Some(end) = version.expires_at {
            self.ends.note(end, own.clone());
        }
        assert!(self.written.back().is_none_or(|last| last.at <= at), "entries are applied in order");
        self.bytes += version_bytes(key, version);
        self.written.push_back(Written { at, key: own, version: Version { value, ..*version } });
    }

    fn trim(&mut self, most: usize) {
        while self.bytes > most {
            let Some(oldest) = self.written.pop_front() else { break };
            self.bytes -= version_bytes(&oldest.key, &oldest.version);
            self.since = self.since.max(oldest.at);
        }
        let now_ms = self.written.back().map_or(self.since, |written| written.at).ms();
        self.trim_ends(Timestamp::from_ms(now_ms.saturating_sub(HEARD_WITHIN_MS)));
    }

    /// Forgets ends if there are too many: those that most have heard of, then the latest. What ends at one time
    /// is never parted, so that whoever listens always gets on.
    fn trim_ends(&mut self, heard: Timestamp) {
        let Ends { by_end, noted, known } = &mut self.ends;
        while let Some(&(first, _)) = by_end.first() {
            let is_too_many = by_end.len() > knob(Knob::ExpiryCacheKeys, ENDS_MAX);
            if first <= self.since || is_too_many && first <= heard {
                by_end.pop_first();
                self.since = self.since.max(first);
                continue;
            }
            let last = by_end.last().map_or(first, |(last, _)| *last);
            if !is_too_many || first == last {
                return;
            }
            by_end.pop_last();
            *noted = last.previous().min(*noted);
            *known = (*known).min(*noted);
        }
    }

    /// To be called before all versions are looked at for their ends: what is written meanwhile is noted,
    /// however late it ends. Returns up to when all are known.
    pub fn look_for_ends(&mut self) -> Timestamp {
        self.ends.noted = Timestamp::MAX;
        self.ends.known
    }

    /// Takes in the ends that were found: all after the first timestamp, up to the second. Whoever has asked for
    /// them has heard of all up to `heard`.
    pub fn learn_ends(
        &mut self,
        found: impl Iterator<Item = (Timestamp, Key)>,
        (after, upto): (Timestamp, Timestamp),
        heard: Timestamp,
    ) {
        found.for_each(|(end, key)| self.ends.note(end, key));
        if after > self.ends.known {
            self.since = self.since.max(after);
        }
        self.ends.known = upto.min(self.ends.noted);
        self.trim_ends(heard);
    }

    /// What was written of these keys after `after`, of entries from `from` on.
    pub fn versions<'a>(
        &'a self,
        range: &'a KeyRange,
        after: Timestamp,
        from: Timestamp,
    ) -> impl Iterator<Item = (&'a Key, &'a Version)> {
        let from = from.max(after.plus(1));
        let first = self.written.partition_point(|written| written.at < from);
        let later = self.written.range(first..).map(|written| (&written.key, &written.version));
        later.filter(move |(key, version)| version.stamp > after && range.contains(key))
    }

    /// The same as those are told it who listen: of a collection there is one row that tells.
    pub fn written<'a>(
        &'a self,
        range: &'a KeyRange,
        after: Timestamp,
        from: Timestamp,
    ) -> impl Iterator<Item = Change> {
        let told = self.versions(range, after, from).filter(|(_, version)| version.kind != RowKind::Page);
        told.map(|(key, version)| Change::of(key, version))
    }
}

impl Ends {
    /// Notes that a version ends.
    fn note(&mut self, end: Timestamp, key: Key) {
        if end <= self.noted {
            self.by_end.insert((end, key));
        }
    }

    /// The ends of versions of these keys after the first timestamp, up to the second.
    pub fn between(&self, range: &KeyRange, (after, upto): (Timestamp, Timestamp)) -> Vec<(Timestamp, Key)> {
        let inside = self.later(after).take_while(|(end, _)| *end <= upto);
        inside.filter(|(_, key)| range.contains(key)).cloned().collect()
    }

    /// When something of these keys may end next; `None`: nothing does.
    pub fn next(&self, range: &KeyRange, after: Timestamp) -> Option<Timestamp> {
        let next = self.later(after).find(|(_, key)| range.contains(key)).map(|(end, _)| *end);
        next.or(Some(self.known).filter(|known| *known < Timestamp::MAX))
    }

    fn later(&self, after: Timestamp) -> impl Iterator<Item = &(Timestamp, Key)> {
        self.by_end.range((after.plus(1), Key::FIRST)..)
    }
}

impl Waiting {
    fn add(&mut self, range: &KeyRange, wake: &Arc<Wake>) -> u64 {
        self.next += 1;
        match is_key(range) {
            true => self.by_key.entry(range.start.clone()).or_default().push((self.next, wake.clone())),
            false => _ = self.by_range.insert(self.next, (range.clone(), wake.clone())),
        }
        self.next
    }

    fn remove(&mut self, id: u64, range: &KeyRange) {
        self.by_range.remove(&id);
        if let Some(of_key) = self.by_key.get_mut(&range.start) {
            of_key.retain(|(other, _)| *other != id);
            if of_key.is_empty() {
                self.by_key.remove(&range.start);
            }
        }
    }

    fn wake(&mut self, key: &Key, at: Timestamp) {
        if !self.by_key.is_empty() {
            self.by_key.remove(key).into_iter().flatten().for_each(|(_, wake)| wake.by(at));
        }
        if !self.by_range.is_empty() {
            let woken = self.by_range.extract_if(.., |_, (range, _)| range.contains(key));
            woken.for_each(|(_, (_, wake))| wake.by(at));
        }
    }

    fn wake_all(&mut self) {
        let of_keys = std::mem::take(&mut self.by_key).into_values().flatten().map(|(_, wake)| wake);
        let of_ranges = std::mem::take(&mut self.by_range).into_values().map(|(_, wake)| wake);
        of_keys.chain(of_ranges).for_each(|wake| wake.by(Timestamp::ZERO));
    }
}

impl Wake {
    fn by(&self, at: Timestamp) {
        self.at.store(at.0, Ordering::Release);
        self.notify.notify_one();
    }
}

impl Listener {
    /// Returns once something happened to the keys, or may have: the first entry that did it, if it was one.
    pub async fn woken(&self) -> Timestamp {
        self.wake.notify.notified().await;
        Timestamp(self.wake.at.load(Ordering::Acquire))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.feed.state.lock().waiting.remove(self.id, &self.range);
    }
}

/// True if there is room for one key only.
pub(super) fn is_key(range: &KeyRange) -> bool {
    let Some(end) = range.end.as_ref().map(Key::as_bytes) else { return false };
    end.split_last() == Some((&0, range.start.as_bytes()))
}

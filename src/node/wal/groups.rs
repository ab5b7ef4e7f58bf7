//! What the log holds, by group: where each entry is, and the newest ones themselves.
//!
//! Kept in memory, rebuilt at start. An entry is here from the moment it is submitted, so that it can be read
//! at once; its place on disk is filled in when its batch is synced.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use nodenomad_machine::disk::DiskFile;
use nodenomad_model::wire::Vote;
use nodenomad_net::fault::{Bug, planted};

use super::checkpoint::State;
use super::terms::Terms;
use super::{GroupState, LogPoint};

/// Where an entry's bytes are on disk.
#[derive(Clone)]
pub struct Place {
    pub segment: u64,
    pub offset: u64,
    pub file: Arc<dyn DiskFile>,
    /// CRC-32C of its bytes, checked whenever they are read.
    pub crc: u32,
}

/// One entry.
#[derive(Clone)]
pub struct Slot {
    pub term: u64,
    pub len: u32,
    /// Bytes of its group's entries from some earlier one up to this one, with it: two of these say what lies
    /// between them.
    pub end: u64,
    /// `None` until synced.
    pub place: Option<Place>,
    /// `None` once it has left the cache.
    pub bytes: Option<Bytes>,
    /// Rises from entry to entry, of all groups.
    pub number: u64,
}

/// Entries dropped while others wait: to drop some 60,000 after a flush took 6 ms at once (traced
/// 2026-12-23), in which no group could append anything.
const DROPPED_AT_ONCE: usize = 512;

/// Entries that are in no group any more. Until what took them out is on disk they hold their segments: a
/// crash would bring them back.
#[must_use = "they hold their segments until they are cleared away"]
#[derive(Default)]
pub struct Dropped(BTreeMap<u64, Slot>);

impl Dropped {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// These and others of the same group.
    pub fn and(mut self, mut others: Dropped) -> Dropped {
        self.0.append(&mut others.0);
        self
    }
}

/// One group's part of the log.
#[derive(Default)]
pub struct Group {
    pub vote: Option<Vote>,
    pub purged: Option<LogPoint>,
    pub slots: BTreeMap<u64, Slot>,
    /// Number and index of the first entry that is cached, and so is every one behind it.
    first_cached: Option<(u64, u64)>,
    /// Of the entries in `slots`.
    pub terms: Terms,
    pub destroyed: bool,
    /// It has lost something that was on disk. Nothing is read or written any more until it is destroyed.
    pub damaged: bool,
}

/// All groups.
#[derive(Default)]
pub struct Groups {
    pub groups: BTreeMap<u64, Group>,
    /// Bytes of live entries and of [`Dropped`] ones, by segment.
    pub live: BTreeMap<u64, u64>,
    /// The groups that have cached entries, by the number of the first.
    oldest: BTreeMap<u64, u64>,
    next_number: u64,
    cached_bytes: u64,
    pub cache_max_bytes: usize,
}

impl Group {
    pub fn state(&self) -> GroupState {
        let last =
            self.slots.last_key_value().map(|(index, slot)| LogPoint { term: slot.term, index: *index });
        GroupState { purged: self.purged, last: last.or(self.purged), vote: self.vote }
    }

    /// Bytes of the entries from `index` on.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let all = self.slots.last_key_value().map_or(0, |(_, last)| last.end);
        let first = self.slots.range(index..).next();
        first.map_or(0, |(_, first)| all + u64::from(first.len) - first.end)
    }

    fn cached_bytes(&self) -> u64 {
        self.first_cached.map_or(0, |(_, index)| self.bytes_from(index))
    }

    /// The first entry from `index` on, which is cached, if there is any.
    fn next_cached(&self, index: u64) -> Option<(u64, u64)> {
        self.slots.range(index..).next().map(|(index, slot)| (slot.number, *index))
    }

    /// What a checkpoint says of it: the entries that are on disk and still wanted.
    pub fn on_disk(&self) -> State {
        let mut terms = self.terms.clone();
        terms.cut(self.synced_end());
        let vote = self.vote.filter(|_| !planted(Bug::VoteRecycled));
        State::new(vote, self.purged, &terms, self.damaged)
    }

    /// The index behind the last entry that is on disk and still wanted: those in memory are synced in order.
    fn synced_end(&self) -> u64 {
        let waiting = self.slots.iter().rev().take_while(|(_, slot)| slot.place.is_none());
        match waiting.last() {
            Some((index, _)) => *index,
            None => self.state().last.map_or(0, |last| last.index + 1),
        }
    }
}

impl Groups {
    /// The group, made if it is new.
    pub fn group(&mut self, id: u64) -> &mut Group {
        self.groups.entry(id).or_default()
    }

    /// Puts an entry at its index and drops what is at and above it.
    pub fn append(&mut self, id: u64, point: LogPoint, bytes: Bytes) -> Dropped {
        let overwrites = self.group(id).slots.last_key_value().is_some_and(|(last, _)| *last >= point.index);
        let dropped = if overwrites { self.truncate(id, point.index) } else { Dropped::default() };
        self.insert(id, point, bytes.len() as u32, None, Some(bytes));
        dropped
    }

    /// Puts an entry behind all others of its group.
    fn insert(&mut self, id: u64, point: LogPoint, len: u32, place: Option<Place>, bytes: Option<Bytes>) {
        self.next_number += 1;
        let number = self.next_number;
        if let Some(place) = &place {
            *self.live.entry(place.segment).or_default() += u64::from(len);
        }
        let group = self.group(id);
        let before = group.slots.last_key_value();
        assert!(before.is_none_or(|(last, _)| *last < point.index), "what is there is truncated first");
        let end = before.map_or(0, |(_, last)| last.end) + u64::from(len);
        if group.terms.get(point.index) != Some(point.term) {
            group.terms.put(point.index, point.term);
        }
        let is_cached = bytes.is_some();
        group.slots.insert(point.index, Slot { term: point.term, len, end, place, bytes, number });
        if is_cached {
            let before = group.first_cached;
            let now = *group.first_cached.get_or_insert((number, point.index));
            self.cached_bytes += u64::from(len);
            self.queue(id, before, Some(now));
        }
    }

    /// Takes entries out of a group.
    fn take(&mut self, id: u64, take: impl FnOnce(&mut Group) -> BTreeMap<u64, Slot>) -> Dropped {
        let group = self.group(id);
        let (before, bytes_before) = (group.first_cached, group.cached_bytes());
        let taken = take(group);
        let now = before.and_then(|(_, index)| group.next_cached(index));
        group.first_cached = now;
        let bytes_now = group.cached_bytes();
        self.cached_bytes = self.cached_bytes + bytes_now - bytes_before;
        self.queue(id, before, now);
        Dropped(taken)
    }

    /// Drops the entries at and above `from`.
    pub fn truncate(&mut self, id: u64, from: u64) -> Dropped {
        self.take(id, |group| {
            group.terms.cut(from);
            group.slots.split_off(&from)
        })
    }

    /// Drops the entries up to `up_to`. If that lies beyond the end, nothing is left, and the log goes on
    /// behind it.
    pub fn purge(&mut self, id: u64, up_to: LogPoint) -> Dropped {
        let group = self.group(id);
        if group.purged.is_some_and(|purged| purged.index > up_to.index) {
            return Dropped::default();
        }
        group.purged = Some(up_to);
        group.terms.drop_below(up_to.index + 1);
        self.take(id, |group| {
            let kept = group.slots.split_off(&(up_to.index + 1));
            std::mem::replace(&mut group.slots, kept)
        })
    }

    /// Has some of these entries hold nothing any more. What is returned is to be dropped without the lock:
    /// that is most of the work; it is empty once there are none.
    pub fn clear_away(&mut self, dropped: &mut Dropped) -> Vec<Slot> {
        let first = std::iter::from_fn(|| dropped.0.pop_first().map(|(_, slot)| slot));
        let cleared: Vec<Slot> = first.take(DROPPED_AT_ONCE).collect();
        cleared.iter().for_each(|slot| self.forget(slot));
        cleared
    }

    /// Drops a group for good.
    pub fn destroy(&mut self, id: u64) -> Dropped {
        let dropped = self.truncate(id, 0);
        *self.group(id) = Group { destroyed: true, ..Group::default() };
        dropped
    }

    /// Gives up a group that has lost something. That need not be on disk: after a crash it is found out
    /// again.
    pub fn give_up(&mut self, id: u64) {
        let mut dropped = self.truncate(id, 0);
        while !self.clear_away(&mut dropped).is_empty() {}
        *self.group(id) = Group { damaged: true, ..Group::default() };
    }

    /// Takes in a group as read back.
    pub fn recovered(
        &mut self,
        id: u64,
        vote: Option<Vote>,
        purged: Option<LogPoint>,
        slots: BTreeMap<u64, Slot>,
    ) {
        let group = self.group(id);
        (group.vote, group.purged) = (vote, purged);
        for (index, slot) in slots {
            self.insert(id, LogPoint { term: slot.term, index }, slot.len, slot.place, None);
        }
    }

    /// Says where a synced entry is, if it is still the one meant.
    pub fn place(&mut self, id: u64, point: LogPoint, place: Place) {
        let slot = self.groups.get_mut(&id).and_then(|group| group.slots.get_mut(&point.index));
        let Some(slot) = slot.filter(|slot| slot.term == point.term) else { return };
        let len = u64::from(slot.len);
        *self.live.entry(place.segment).or_default() += len;
        if let Some(old) = slot.place.replace(place) {
            reduce(&mut self.live, old.segment, len);
        }
    }

    /// Lets the oldest cached entries go that are on disk, until the cache fits.
    pub fn shrink_cache(&mut self) {
        while self.cached_bytes > self.cache_max_bytes as u64 {
            let Some((_, &id)) = self.oldest.first_key_value() else { return };
            let group = self.groups.get_mut(&id).expect("a group with cached entries is there");
            let (_, index) = group.first_cached.expect("it is among the oldest");
            let slot = group.slots.get_mut(&index).expect("a cached entry is there");
            if slot.place.is_none() {
                return; // what came later is hardly on disk either
            }
            slot.bytes = None;
            self.cached_bytes -= u64::from(slot.len);
            let next = group.next_cached(index + 1);
            let before = std::mem::replace(&mut group.first_cached, next);
            self.queue(id, before, next);
        }
    }

    /// Puts a group in its place among the oldest. `before` and `now`: its first cached entry.
    fn queue(&mut self, id: u64, before: Option<(u64, u64)>, now: Option<(u64, u64)>) {
        if before != now {
            before.into_iter().for_each(|(number, _)| _ = self.oldest.remove(&number));
            now.into_iter().for_each(|(number, _)| _ = self.oldest.insert(number, id));
        }
    }

    fn forget(&mut self, slot: &Slot) {
        if let Some(place) = &slot.place {
            reduce(&mut self.live, place.segment, u64::from(slot.len));
        }
    }
}

fn reduce(live: &mut BTreeMap<u64, u64>, segment: u64, len: u64) {
    let left = live.get_mut(&segment).expect("a placed entry is counted in its segment");
    *left -= len;
    if *left == 0 {
        live.remove(&segment);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use nodenomad_machine::disk::Disk;
    use nodenomad_machine::disk::sim::SimDisk;

    #[test]
    fn many_entries_are_dropped_by_and_by() {
        let mut groups = Groups { cache_max_bytes: 1 << 30, ..Groups::default() };
        let file = SimDisk::new().open("f".as_ref(), true).unwrap();
        let place = Place { segment: 3, offset: 0, file, crc: 0 };
        for index in 0..10_000 {
            let point = LogPoint { term: 1, index };
            assert!(groups.append(1, point, Bytes::from_static(b"entry")).is_empty());
            groups.place(1, point, place.clone());
        }
        let mut dropped = groups.purge(1, LogPoint { term: 1, index: 7_999 });
        assert_eq!((groups.groups[&1].slots.len(), groups.live[&3]), (2_000, 50_000), "nobody waits for it");
        let mut cleared = 0;
        while !dropped.is_empty() {
            let some = groups.clear_away(&mut dropped).len();
            assert!((1..=DROPPED_AT_ONCE).contains(&some));
            cleared += some;
        }
        assert_eq!((cleared, groups.cached_bytes, groups.live[&3]), (8_000, 10_000, 10_000));
        let mut dropped = groups.destroy(1);
        while !groups.clear_away(&mut dropped).is_empty() {}
        assert_eq!((groups.cached_bytes, groups.oldest.len(), groups.live.len()), (0, 0, 0));
    }

    proptest! {
        #[test]
        fn the_newest_entries_are_cached_and_counted(
            steps in prop::collection::vec((0..3u64, 0..4u8, 0..30u64, 1..200usize), 1..300),
        ) {
            let mut groups = Groups { cache_max_bytes: 2_000, ..Groups::default() };
            let file = SimDisk::new().open("f".as_ref(), true).unwrap();
            let mut waiting = Vec::new();
            for (id, step, back, len) in steps {
                let end = groups.group(id).state().last.map_or(0, |last| last.index + 1);
                let mut dropped = match step {
                    0 => groups.purge(id, LogPoint { term: 1, index: end.saturating_sub(back) }),
                    1 => {
                        for (id, point) in waiting.drain(..) {
                            groups.place(id, point, Place { segment: 1, offset: 0, file: file.clone(), crc: 0 });
                        }
                        groups.shrink_cache();
                        prop_assert!(groups.cached_bytes <= 2_000);
                        Dropped::default()
                    }
                    _ => {
                        let purged = groups.group(id).purged.map_or(0, |purged| purged.index + 1);
                        let index = end.saturating_sub(if step == 2 { back / 10 } else { 0 }).max(purged);
                        waiting.push((id, LogPoint { term: 1, index }));
                        groups.append(id, LogPoint { term: 1, index }, vec![0; len].into())
                    }
                };
                while !groups.clear_away(&mut dropped).is_empty() {}
                let (mut cached_bytes, mut newest_gone, mut oldest_there) = (0, 0, u64::MAX);
                for slot in groups.groups.values().flat_map(|group| group.slots.values()) {
                    match &slot.bytes {
                        Some(bytes) => {
                            cached_bytes += bytes.len() as u64;
                            oldest_there = oldest_there.min(slot.number);
                        }
                        None => newest_gone = newest_gone.max(slot.number),
                    }
                }
                prop_assert_eq!(groups.cached_bytes, cached_bytes);
                prop_assert!(newest_gone < oldest_there, "the oldest go first");
            }
        }
    }
}

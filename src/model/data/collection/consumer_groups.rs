//! The consumer groups of a stream: their positions, their consumers and their pending entries.
//!
//! All groups of a stream share one ordered map of records, which is stored in the stream's head and pages.
//! Groups and consumers have numbers, so that a pending entry does not repeat their names.
//!
//! | key | value |
//! |---|---|
//! | 0, group name | group number, last delivered id, entries read |
//! | group, 0, consumer name | consumer number, time of the last attempt, time of the last success |
//! | group, 1, consumer | consumer name |
//! | group, 2, entry id | consumer number, time of the last delivery, number of deliveries |
//! | group, 3, consumer, entry id | empty |
//!
//! In a key, the numbers of groups and consumers are encoded like the halves of an id, which preserves their
//! order. A value consists of ordinary numbers. An optional number is stored plus 1, and 0 means none.
//!
//! Each pending entry has two records, so the pending list of a group and that of a consumer are both key
//! ranges. Their lengths follow from the counts in the tree. Finding, adding or removing a pending entry
//! therefore touches one path in each list, however long the lists are.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;

use super::CollectionError;
use super::encoding::{Reader, put_number, put_sortable};
use super::stream::{Id, Stream};

const BAD_RECORD: CollectionError = CollectionError::Damaged("a record of a consumer group is malformed");
const NO_RECORD: CollectionError = CollectionError::Damaged("a record of a consumer group is missing");
/// The first byte of the key of a group. Every other key starts with the length of a positive number.
const GROUPS: u8 = 0;

/// The kinds of records that belong to a group. The discriminants are part of the storage format.
#[derive(Clone, Copy)]
enum Section {
    Consumers = 0,
    ConsumerNames = 1,
    Pending = 2,
    PendingByConsumer = 3,
}

/// A consumer group. Changes take effect with [`Stream::update_group`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    name: Bytes,
    number: u64,
    /// The group delivers the entries after this id next.
    pub last_delivered: Id,
    /// The number of entries ever added up to `last_delivered`, if it is known. Less than `u64::MAX`.
    pub entries_read: Option<u64>,
}

/// A consumer in a group. Changes take effect with [`Stream::update_consumer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    name: Bytes,
    number: ConsumerNumber,
    /// When the consumer last tried to read or claim entries, in milliseconds since the Unix epoch.
    pub seen_ms: u64,
    /// When the consumer last received entries. Less than `u64::MAX`.
    pub active_ms: Option<u64>,
}

/// Identifies a consumer within one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerNumber(u64);

/// An entry that was delivered to a consumer and is not acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    /// The id of the entry, which may have been deleted from the stream.
    pub id: Id,
    /// The consumer that owns the entry.
    pub consumer: ConsumerNumber,
    /// The time of the last delivery, in milliseconds since the Unix epoch.
    pub delivered_ms: u64,
    /// How often the entry was delivered.
    pub deliveries: u64,
}

fn encode<const N: usize>(numbers: [u64; N]) -> Bytes {
    let mut value = Vec::new();
    numbers.into_iter().for_each(|number| put_number(&mut value, number));
    value.into()
}

fn decode<const N: usize>(value: &Bytes) -> Result<[u64; N], CollectionError> {
    let (mut reader, mut numbers) = (Reader::new(value), [0; N]);
    for number in &mut numbers {
        *number = reader.number()?;
    }
    if reader.is_done() { Ok(numbers) } else { Err(BAD_RECORD) }
}

fn encode_optional(number: Option<u64>) -> u64 {
    number.map_or(0, |number| number.saturating_add(1))
}

fn joined(prefix: &[u8], rest: &[u8]) -> Bytes {
    [prefix, rest].concat().into()
}

fn without_prefix(key: &Bytes, prefix: &[u8]) -> Result<Bytes, CollectionError> {
    if key.starts_with(prefix) { Ok(key.slice(prefix.len()..)) } else { Err(BAD_RECORD) }
}

/// The keys that start with `prefix`, which must contain a byte other than 255.
fn starting_with(prefix: &[u8]) -> Range<Bytes> {
    let mut end = prefix.to_vec();
    while end.pop_if(|byte| *byte == u8::MAX).is_some() {}
    end.last_mut().into_iter().for_each(|byte| *byte += 1);
    Bytes::copy_from_slice(prefix)..end.into()
}

impl Group {
    /// Returns the name of the group.
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    fn read(name: Bytes, value: &Bytes) -> Result<Group, CollectionError> {
        let [number @ 1..=u64::MAX, ms, sequence, read] = decode(value)? else { return Err(BAD_RECORD) };
        Ok(Group { name, number, last_delivered: Id { ms, sequence }, entries_read: read.checked_sub(1) })
    }

    /// The prefix of the keys of all records that belong to this group.
    fn prefix(&self) -> Vec<u8> {
        let mut prefix = Vec::new();
        put_sortable(&mut prefix, self.number);
        prefix
    }

    fn section(&self, section: Section) -> Vec<u8> {
        let mut prefix = self.prefix();
        prefix.push(section as u8);
        prefix
    }

    fn section_of(&self, section: Section, consumer: ConsumerNumber) -> Vec<u8> {
        let mut prefix = self.section(section);
        put_sortable(&mut prefix, consumer.0);
        prefix
    }

    /// The prefix of the pending list of one consumer, or of the whole group.
    fn pending_list(&self, consumer: Option<ConsumerNumber>) -> Vec<u8> {
        match consumer {
            Some(consumer) => self.section_of(Section::PendingByConsumer, consumer),
            None => self.section(Section::Pending),
        }
    }

    fn pending_key(&self, consumer: Option<ConsumerNumber>, id: Id) -> Bytes {
        joined(&self.pending_list(consumer), &id.key())
    }
}

impl Consumer {
    /// Returns the name of the consumer.
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// Returns the number by which pending entries refer to the consumer.
    pub fn number(&self) -> ConsumerNumber {
        self.number
    }

    fn read(name: Bytes, value: &Bytes) -> Result<Consumer, CollectionError> {
        let [number, seen_ms, active] = decode(value)?;
        Ok(Consumer { name, number: ConsumerNumber(number), seen_ms, active_ms: active.checked_sub(1) })
    }
}

impl PendingEntry {
    fn read(id: Id, value: &Bytes) -> Result<PendingEntry, CollectionError> {
        let [consumer, delivered_ms, deliveries] = decode(value)?;
        Ok(PendingEntry { id, consumer: ConsumerNumber(consumer), delivered_ms, deliveries })
    }
}

/// Groups.
impl Stream<'_> {
    /// Returns the number of groups.
    pub fn group_count(&mut self) -> Result<u64, CollectionError> {
        self.count_records(&[GROUPS])
    }

    /// Returns all groups, ordered by name.
    pub fn groups(&mut self) -> Result<Vec<Group>, CollectionError> {
        self.named_records(&[GROUPS], Group::read)
    }

    /// Returns a group if it exists.
    pub fn group(&mut self, name: &Bytes) -> Result<Option<Group>, CollectionError> {
        self.record(joined(&[GROUPS], name))?.map(|value| Group::read(name.clone(), &value)).transpose()
    }

    /// Creates a group, and returns `None` if one with this name exists.
    pub fn create_group(
        &mut self,
        name: &Bytes,
        last_delivered: Id,
        entries_read: Option<u64>,
    ) -> Result<Option<Group>, CollectionError> {
        if self.group(name)?.is_some() {
            return Ok(None);
        }
        let number = self.records.allocate_number()?;
        let group = Group { name: name.clone(), number, last_delivered, entries_read };
        self.update_group(&group)?;
        Ok(Some(group))
    }

    /// Stores the position of a group of this stream.
    pub fn update_group(&mut self, group: &Group) -> Result<(), CollectionError> {
        let Id { ms, sequence } = group.last_delivered;
        let value = encode([group.number, ms, sequence, encode_optional(group.entries_read)]);
        self.records.put(joined(&[GROUPS], &group.name), value, &mut self.pager)
    }

    /// Removes a group with its consumers and pending entries.
    pub fn remove_group(&mut self, group: &Group) -> Result<(), CollectionError> {
        self.records.remove(&joined(&[GROUPS], &group.name), &mut self.pager)?;
        self.records.remove_range(&starting_with(&group.prefix()), &mut self.pager)
    }

    fn record(&mut self, key: Bytes) -> Result<Option<Bytes>, CollectionError> {
        Ok(self.records.get(&[key], &mut self.pager)?.pop().flatten())
    }

    fn count_records(&mut self, prefix: &[u8]) -> Result<u64, CollectionError> {
        let positions = self.records.positions(&starting_with(prefix), &mut self.pager)?;
        Ok(positions.end - positions.start)
    }

    /// Decodes the records whose key is `prefix` followed by a name.
    fn named_records<T>(
        &mut self,
        prefix: &[u8],
        read: fn(Bytes, &Bytes) -> Result<T, CollectionError>,
    ) -> Result<Vec<T>, CollectionError> {
        let positions = self.records.positions(&starting_with(prefix), &mut self.pager)?;
        let records = self.records.range(positions, &mut self.pager)?;
        records.iter().map(|(key, value)| read(without_prefix(key, prefix)?, value)).collect()
    }
}

/// Consumers.
impl Stream<'_> {
    /// Returns the number of consumers in a group.
    pub fn consumer_count(&mut self, group: &Group) -> Result<u64, CollectionError> {
        self.count_records(&group.section(Section::Consumers))
    }

    /// Returns all consumers of a group, ordered by name.
    pub fn consumers(&mut self, group: &Group) -> Result<Vec<Consumer>, CollectionError> {
        self.named_records(&group.section(Section::Consumers), Consumer::read)
    }

    /// Returns a consumer if it exists.
    pub fn consumer(&mut self, group: &Group, name: &Bytes) -> Result<Option<Consumer>, CollectionError> {
        let value = self.record(joined(&group.section(Section::Consumers), name))?;
        value.map(|value| Consumer::read(name.clone(), &value)).transpose()
    }

    /// Returns a consumer, and whether this call created it.
    pub fn ensure_consumer(
        &mut self,
        group: &Group,
        name: &Bytes,
        now_ms: u64,
    ) -> Result<(Consumer, bool), CollectionError> {
        if let Some(consumer) = self.consumer(group, name)? {
            return Ok((consumer, false));
        }
        let number = ConsumerNumber(self.records.allocate_number()?);
        let consumer = Consumer { name: name.clone(), number, seen_ms: now_ms, active_ms: None };
        self.update_consumer(group, &consumer)?;
        let key = group.section_of(Section::ConsumerNames, number);
        self.records.put(key.into(), name.clone(), &mut self.pager)?;
        Ok((consumer, true))
    }

    /// Stores the times of a consumer of this group.
    pub fn update_consumer(&mut self, group: &Group, consumer: &Consumer) -> Result<(), CollectionError> {
        let value = encode([consumer.number.0, consumer.seen_ms, encode_optional(consumer.active_ms)]);
        self.records.put(joined(&group.section(Section::Consumers), &consumer.name), value, &mut self.pager)
    }

    /// Removes a consumer with its pending entries, and returns the number of those entries.
    pub fn remove_consumer(&mut self, group: &Group, consumer: &Consumer) -> Result<u64, CollectionError> {
        let own_list = group.pending_list(Some(consumer.number));
        let ids = self.named_records(&own_list, |id, _| Id::read(&id))?;
        let mut keys: Vec<Bytes> = ids.iter().map(|id| group.pending_key(None, *id)).collect();
        keys.push(joined(&group.section(Section::Consumers), &consumer.name));
        keys.push(group.section_of(Section::ConsumerNames, consumer.number).into());
        self.remove_records(&keys)?;
        self.records.remove_range(&starting_with(&own_list), &mut self.pager)?;
        Ok(ids.len() as u64)
    }

    /// Returns the name of the consumer that owns each of these entries.
    pub fn owners(&mut self, group: &Group, entries: &[PendingEntry]) -> Result<Vec<Bytes>, CollectionError> {
        let key = |entry: &PendingEntry| group.section_of(Section::ConsumerNames, entry.consumer).into();
        let names = self.records.get(&entries.iter().map(key).collect::<Vec<_>>(), &mut self.pager)?;
        names.into_iter().map(|name| name.ok_or(NO_RECORD)).collect()
    }

    fn remove_records(&mut self, keys: &[Bytes]) -> Result<(), CollectionError> {
        self.records.prefetch(keys, &mut self.pager)?;
        keys.iter().try_for_each(|key| self.records.remove(key, &mut self.pager))
    }
}

/// Pending entries.
impl Stream<'_> {
    /// Returns the number of pending entries of one consumer, or of the whole group.
    pub fn pending_count(
        &mut self,
        group: &Group,
        consumer: Option<ConsumerNumber>,
    ) -> Result<u64, CollectionError> {
        self.count_records(&group.pending_list(consumer))
    }

    /// Returns the lowest and the highest pending id of a group.
    pub fn pending_bounds(&mut self, group: &Group) -> Result<Option<(Id, Id)>, CollectionError> {
        let list = group.pending_list(None);
        let positions = self.records.positions(&starting_with(&list), &mut self.pager)?;
        if positions.is_empty() {
            return Ok(None);
        }
        let mut id_at = |at: u64| {
            let (key, _) = self.records.range(at..at + 1, &mut self.pager)?.pop().ok_or(NO_RECORD)?;
            Id::read(&without_prefix(&key, &list)?)
        };
        Ok(Some((id_at(positions.start)?, id_at(positions.end - 1)?)))
    }

    /// Returns the pending entry for each of these ids, if there is one.
    pub fn pending(
        &mut self,
        group: &Group,
        ids: &[Id],
    ) -> Result<Vec<Option<PendingEntry>>, CollectionError> {
        let keys: Vec<Bytes> = ids.iter().map(|id| group.pending_key(None, *id)).collect();
        let values = self.records.get(&keys, &mut self.pager)?;
        let read = |(id, value): (&Id, Option<Bytes>)| value.map(|value| PendingEntry::read(*id, &value));
        ids.iter().zip(values).map(read).map(Option::transpose).collect()
    }

    /// Returns the first `count` pending entries in a range of ids, of one consumer or of the whole group.
    pub fn pending_range(
        &mut self,
        group: &Group,
        consumer: Option<ConsumerNumber>,
        ids: RangeInclusive<Id>,
        count: u64,
    ) -> Result<Vec<PendingEntry>, CollectionError> {
        let list = group.pending_list(consumer);
        let keys = joined(&list, &ids.start().key())..joined(&joined(&list, &ids.end().key()), &[0]);
        let Range { start, end } = self.records.positions(&keys, &mut self.pager)?;
        let records = self.records.range(start..end.min(start.saturating_add(count)), &mut self.pager)?;
        let ids = records.iter().map(|(key, _)| Id::read(&without_prefix(key, &list)?));
        let ids = ids.collect::<Result<Vec<Id>, _>>()?;
        match consumer {
            Some(_) => self.pending(group, &ids)?.into_iter().map(|entry| entry.ok_or(NO_RECORD)).collect(),
            None => ids.into_iter().zip(&records).map(|(id, (_, it))| PendingEntry::read(id, it)).collect(),
        }
    }

    /// Adds or replaces pending entries. Their ids must be distinct, and their consumers must be in the group.
    pub fn put_pending(&mut self, group: &Group, entries: &[PendingEntry]) -> Result<(), CollectionError> {
        let ids: Vec<Id> = entries.iter().map(|entry| entry.id).collect();
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        for (entry, old) in entries.iter().zip(self.pending(group, &ids)?) {
            if old.is_none_or(|old| old.consumer != entry.consumer) {
                added.push(group.pending_key(Some(entry.consumer), entry.id));
                removed.extend(old.map(|old| group.pending_key(Some(old.consumer), old.id)));
            }
        }
        self.records.prefetch(added.iter().chain(&removed), &mut self.pager)?;
        for entry in entries {
            let value = encode([entry.consumer.0, entry.delivered_ms, entry.deliveries]);
            self.records.put(group.pending_key(None, entry.id), value, &mut self.pager)?;
        }
        added.into_iter().try_for_each(|key| self.records.put(key, Bytes::new(), &mut self.pager))?;
        self.remove_records(&removed)
    }

    /// Removes entries from the pending lists, and returns how many of them were pending.
    pub fn remove_pending(&mut self, group: &Group, ids: &[Id]) -> Result<u64, CollectionError> {
        let mut found: Vec<PendingEntry> = self.pending(group, ids)?.into_iter().flatten().collect();
        found.sort_unstable_by_key(|entry| entry.id);
        found.dedup();
        let keys =
            |entry: &PendingEntry| [None, Some(entry.consumer)].map(|it| group.pending_key(it, entry.id));
        self.remove_records(&found.iter().flat_map(keys).collect::<Vec<_>>())?;
        Ok(found.len() as u64)
    }
}

//! Reads the keys of a snapshot as records, and each collection in batches of elements.
//!
//! The pages of a collection follow its head in the scan, so a collection that fits into the cache costs no further
//! request. How elements are divided into records depends only on the elements, so equal keys yield equal records.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::consumer_groups::Group;
use nodenomad_model::data::collection::dict::{Hash, INLINE_ENTRIES_MAX, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_model::data::collection::{Collection, CollectionError, Kind, Pages, field_expiry};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::fault::{Knob, knob};

use super::page_cache::{PageCache, capacity_bytes, damaged};
use super::record::{Content, Element, KeyRecord};
use crate::collections::CollectionHead;
use crate::cursor::RowCursor;

/// A record ends once it has this many elements, or once they have this many bytes.
const RECORD_ELEMENTS: usize = 1_000;
const RECORD_BYTES: usize = 1 << 20;

pub struct KeyReader {
    client: Client,
    at: Timestamp,
    rows: RowCursor,
    collection: Option<CollectionReader>,
}

struct CollectionReader {
    kind: Kind,
    head: Bytes,
    expires_at_ms: Option<u64>,
    cache: PageCache,
    /// The elements that were read, but are in no record yet.
    ready: VecDeque<Element>,
    next: Option<Cursor>,
    /// The number of elements in the next batch. It shrinks while they are large.
    batch_size: u64,
}

/// Where a batch begins.
#[derive(Clone)]
enum Cursor {
    /// A position, or the cursor of a scan.
    At(u64),
    /// One of the groups of a stream, or its pending entries from an ID on.
    Group { groups: Arc<[Group]>, index: usize, pending_from: Option<Id> },
}

type Batch = Result<(Vec<Element>, Option<Cursor>), CollectionError>;

fn record_elements() -> usize {
    knob(Knob::RestoreRows, RECORD_ELEMENTS)
}

impl KeyReader {
    pub fn new(client: &Client, at: Timestamp, range: KeyRange) -> KeyReader {
        let rows = RowCursor::new(client.snapshot(at).stored(range, Timestamp::ZERO));
        KeyReader { client: client.clone(), at, rows, collection: None }
    }

    pub async fn next_record(&mut self) -> Result<Option<KeyRecord>, Error> {
        loop {
            if let Some(collection) = &mut self.collection {
                let record = collection.next_record().await?;
                if !record.has_more() {
                    self.collection = None;
                }
                // A hash can have a TTL that outlasts all its fields, if a client of an older release has stored it.
                if matches!(&record.content, Content::Elements { elements, .. } if elements.is_empty()) {
                    continue;
                }
                return Ok(Some(record));
            }
            let Some(row) = self.rows.next_if(|_| true).await? else { return Ok(None) };
            match row.kind {
                RowKind::Value => {
                    let content = Content::Value(row.value.unwrap_or_default());
                    return Ok(Some(KeyRecord { key: row.key, expires_at_ms: row.expires_at_ms, content }));
                }
                RowKind::Collection => self.collection = Some(self.open(row).await?),
                RowKind::Page => {}
            }
        }
    }

    async fn open(&mut self, row: StoredRow) -> Result<CollectionReader, Error> {
        let head = row.value.as_ref().and_then(|value| CollectionHead::parse(row.kind, value));
        let Some((kind, head)) = head.and_then(|head| Some((Kind::from_head(&head.bytes)?, head))) else {
            return Err(damaged(&self.client, &row.key, CollectionError::Damaged("its type is unknown")));
        };
        let own_pages = row.key.pages(head.generation);
        let mut cache = PageCache::new(&self.client, row.key, head.generation, Some(self.at));
        while !cache.is_full()
            && let Some(page) = self.rows.next_if(|next| next.kind == RowKind::Page).await?
        {
            if let Some(number) = page.key.page_number().filter(|_| own_pages.contains(&page.key)) {
                cache.set(number, page.value);
            }
        }
        Ok(CollectionReader {
            kind,
            expires_at_ms: field_expiry::key_expiry_ms(&head.bytes, row.expires_at_ms),
            head: head.bytes,
            cache,
            ready: VecDeque::new(),
            next: Some(Cursor::At(0)),
            batch_size: record_elements() as u64,
        })
    }
}

impl CollectionReader {
    async fn next_record(&mut self) -> Result<KeyRecord, Error> {
        let mut elements = Vec::new();
        let mut bytes = 0;
        loop {
            while self.ready.is_empty()
                && let Some(cursor) = self.next.take()
            {
                self.read_batch(cursor).await?;
            }
            let has_space = elements.len() < record_elements() && bytes < RECORD_BYTES;
            let Some(element) = self.ready.pop_front_if(|_| has_space) else { break };
            bytes += element.bytes();
            elements.push(element);
        }
        let content = Content::Elements { kind: self.kind, elements, more: !self.ready.is_empty() };
        Ok(KeyRecord { key: self.cache.owner.clone(), expires_at_ms: self.expires_at_ms, content })
    }

    async fn read_batch(&mut self, cursor: Cursor) -> Result<(), Error> {
        if self.cache.is_full() {
            self.cache.clear();
        }
        let (elements, next) = loop {
            let failure = match self.try_batch(cursor.clone()) {
                Ok(batch) => break batch,
                Err(failure) => failure,
            };
            let max_bytes = if self.batch_size == 1 { usize::MAX } else { 2 * capacity_bytes() };
            if !self.cache.load_missing(failure, max_bytes).await? {
                self.batch_size = self.batch_size.div_ceil(4);
            }
        };
        if elements.iter().map(Element::bytes).sum::<usize>() < capacity_bytes() / 4 {
            self.batch_size = (2 * self.batch_size).min(record_elements() as u64);
        }
        self.ready = elements.into();
        self.next = next;
        Ok(())
    }

    fn try_batch(&self, cursor: Cursor) -> Batch {
        let head = Some(&self.head);
        let pages: Box<dyn Pages + '_> = Box::new(&self.cache);
        let at = match cursor {
            Cursor::At(at) => at,
            Cursor::Group { groups, index, pending_from } => {
                return self.read_group(Stream::open(head, pages)?, groups, index, pending_from);
            }
        };
        let end = at + self.batch_size;
        let next_before = |length: u64| (end < length).then_some(Cursor::At(end));
        let next_of_scan = |next: u64| (next != 0).then_some(Cursor::At(next));
        match self.kind {
            Kind::Hash => {
                let mut hash = Hash::open(head, pages)?;
                // A scan of a small hash would read all its values at once, however large they are.
                if hash.len() + hash.expired_count() <= INLINE_ENTRIES_MAX as u64 {
                    let names: Vec<Bytes> =
                        hash.names()?.into_iter().take(end as usize).skip(at as usize).collect();
                    let values = hash.get(&names)?;
                    let fields = names.into_iter().zip(values.into_iter().map(Option::unwrap_or_default));
                    return Ok((with_expiry_times(&mut hash, fields.collect())?, next_before(hash.len())));
                }
                let (next, fields) = hash.scan(at, self.batch_size)?;
                Ok((with_expiry_times(&mut hash, fields)?, next_of_scan(next)))
            }
            Kind::Set => {
                let (next, members) = Set::open(head, pages)?.scan(at, self.batch_size)?;
                let members = members.into_iter().map(|(member, _)| Element::Member(member));
                Ok((members.collect(), next_of_scan(next)))
            }
            Kind::List => {
                let mut list = List::open(head, pages)?;
                let items = list.range(at..end)?.into_iter().map(Element::Item);
                Ok((items.collect(), next_before(list.len())))
            }
            Kind::SortedSet => {
                let mut set = SortedSet::open(head, pages)?;
                let members =
                    set.range(at..end)?.into_iter().map(|(member, score)| Element::Scored(member, score));
                Ok((members.collect(), next_before(set.len())))
            }
            Kind::Stream => read_entries(Stream::open(head, pages)?, at, end),
        }
    }

    fn read_group(
        &self,
        mut stream: Stream<'_>,
        groups: Arc<[Group]>,
        index: usize,
        pending_from: Option<Id>,
    ) -> Batch {
        let Some(group) = groups.get(index) else { return Ok((Vec::new(), None)) };
        let mut elements = Vec::new();
        if pending_from.is_none() {
            elements.push(Element::Group {
                group: group.name().clone(),
                last_delivered: group.last_delivered,
                entries_read: group.entries_read,
            });
            elements.extend(stream.consumers(group)?.iter().map(|consumer| Element::Consumer {
                group: group.name().clone(),
                consumer: consumer.name().clone(),
                seen_ms: consumer.seen_ms,
                active_ms: consumer.active_ms,
            }));
        }
        let ids = pending_from.unwrap_or_default()..=Id::MAX;
        let pending = stream.pending_range(group, None, ids, self.batch_size)?;
        let owners = stream.owners(group, &pending)?;
        elements.extend(pending.iter().zip(owners).map(|(entry, consumer)| Element::Pending {
            group: group.name().clone(),
            consumer,
            id: entry.id,
            delivered_ms: entry.delivered_ms,
            deliveries: entry.deliveries,
        }));
        let last = pending.last().filter(|_| pending.len() as u64 == self.batch_size);
        let pending_from = last.and_then(|entry| entry.id.next());
        let index = index + usize::from(pending_from.is_none());
        Ok((elements, Some(Cursor::Group { groups, index, pending_from })))
    }
}

fn with_expiry_times(
    hash: &mut Hash<'_>,
    fields: Vec<(Bytes, Bytes)>,
) -> Result<Vec<Element>, CollectionError> {
    let names: Vec<Bytes> = fields.iter().map(|(name, _)| name.clone()).collect();
    let fields = fields.into_iter().zip(hash.expiry_times(&names)?);
    Ok(fields.map(|((name, value), at_ms)| Element::Field(name, value, at_ms)).collect())
}

fn read_entries(mut stream: Stream<'_>, at: u64, end: u64) -> Batch {
    let mut elements = Vec::new();
    for (id, strings) in stream.range(at..end)? {
        let (fields, []) = strings.as_chunks::<2>() else {
            return Err(CollectionError::Damaged("a field of a stream entry has no value"));
        };
        elements.push(Element::Entry { id, fields: fields.to_vec() });
    }
    if end < stream.len() {
        return Ok((elements, Some(Cursor::At(end))));
    }
    elements.push(Element::Counters {
        last: stream.last,
        last_deleted: stream.last_deleted,
        added: stream.added,
    });
    Ok((elements, Some(Cursor::Group { groups: stream.groups()?.into(), index: 0, pending_from: None })))
}

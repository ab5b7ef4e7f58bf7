//! Builds a collection from its elements, with a write-back cache of its pages.
//!
//! As in a copy ([`crate::collections`]), the pages have a new generation and the head is written last, so the collection
//! appears atomically. Unlike a copy, an insertion can change a page that has left the cache, and reads it back.

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::data::collection::consumer_groups::{Group, PendingEntry};
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::Stream;
use nodenomad_model::data::collection::{
    Changes, Collection, CollectionError, End, Kind, PageNumber, Pages, field_expiry,
};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use tokio::time::Instant;

use super::page_cache::PageCache;
use super::record::Element;
use super::row_buffer::{BufferedRow, RowBuffer};
use crate::collections::{COPY_TIMEOUT, CollectionHead};

/// The decoder has checked that the elements fit their collection.
const MISPLACED: CollectionError = CollectionError::Damaged("an element does not fit its collection");

pub struct CollectionWriter {
    kind: Kind,
    head: Option<Bytes>,
    cache: PageCache,
    /// The pages that differ from the stored ones. Those that are not in the cache were removed.
    dirty: BTreeSet<PageNumber>,
    started: Instant,
}

impl CollectionWriter {
    pub fn new(client: &Client, key: Key, kind: Kind, generation: u64) -> CollectionWriter {
        let cache = PageCache::new(client, key, generation, None);
        CollectionWriter { kind, head: None, cache, dirty: BTreeSet::new(), started: Instant::now() }
    }

    pub async fn add(&mut self, elements: &[Element], rows: &mut RowBuffer) -> Result<(), Error> {
        if self.cache.is_full() {
            self.write_pages(rows).await?;
            rows.flush().await?;
            self.cache.clear();
        }
        let changes = loop {
            let failure = match self.try_add(elements) {
                Ok(changes) => break changes,
                Err(failure) => failure,
            };
            self.cache.load_missing(failure, usize::MAX).await?;
        };
        self.head = changes.head;
        for (number, page) in changes.pages {
            self.cache.set(number, page);
            self.dirty.insert(number);
        }
        Ok(())
    }

    /// Passes the remaining pages and the head to `rows`. Returns false, and writes no key, if all elements have expired.
    pub async fn finish(mut self, expires_at_ms: Option<u64>, rows: &mut RowBuffer) -> Result<bool, Error> {
        let Some(bytes) = self.head.take() else { return Ok(false) };
        self.write_pages(rows).await?;
        let generation = self.cache.generation;
        let (bytes, expires_at_ms) = field_expiry::to_row(bytes, expires_at_ms);
        let value = Some(CollectionHead { bytes, generation }.encode_with_generation(generation));
        rows.push(BufferedRow { key: self.cache.owner, value, kind: RowKind::Collection, expires_at_ms })
            .await?;
        Ok(true)
    }

    async fn write_pages(&mut self, rows: &mut RowBuffer) -> Result<(), Error> {
        for number in std::mem::take(&mut self.dirty) {
            let key = self.cache.key_of(number);
            let value = self.cache.get(number);
            rows.push(BufferedRow { key, value, kind: RowKind::Page, expires_at_ms: None }).await?;
        }
        if self.started.elapsed() < COPY_TIMEOUT { Ok(()) } else { Err(Error::TimedOut(Cause::Abandoned)) }
    }

    fn try_add(&self, elements: &[Element]) -> Result<Changes, CollectionError> {
        let head = self.head.as_ref();
        let pages: Box<dyn Pages + '_> = Box::new(&self.cache);
        match self.kind {
            Kind::Hash => add_to_hash(Hash::open(head, pages)?, elements),
            Kind::Set => add_to_set(Set::open(head, pages)?, elements),
            Kind::List => add_to_list(List::open(head, pages)?, elements),
            Kind::SortedSet => add_to_sorted_set(SortedSet::open(head, pages)?, elements),
            Kind::Stream => add_to_stream(Stream::open(head, pages)?, elements),
        }
    }
}

fn add_to_hash(mut hash: Hash<'_>, elements: &[Element]) -> Result<Changes, CollectionError> {
    let mut fields = Vec::new();
    for element in elements {
        let Element::Field(name, value, at_ms) = element else { return Err(MISPLACED) };
        fields.push((name, value, *at_ms));
    }
    hash.prefetch(&fields.iter().map(|(name, ..)| Bytes::clone(name)).collect::<Vec<_>>())?;
    for (name, value, at_ms) in fields {
        hash.put(name, value.clone())?;
        if at_ms.is_some() {
            hash.set_expiry(name, at_ms)?;
        }
    }
    hash.finish()
}

fn add_to_set(mut set: Set<'_>, elements: &[Element]) -> Result<Changes, CollectionError> {
    let mut members = Vec::new();
    for element in elements {
        let Element::Member(member) = element else { return Err(MISPLACED) };
        members.push(member.clone());
    }
    set.prefetch(&members)?;
    for member in &members {
        set.put(member, Bytes::new())?;
    }
    set.finish()
}

fn add_to_list(mut list: List<'_>, elements: &[Element]) -> Result<Changes, CollectionError> {
    for element in elements {
        let Element::Item(value) = element else { return Err(MISPLACED) };
        list.push(End::Last, value.clone())?;
    }
    list.finish()
}

fn add_to_sorted_set(mut set: SortedSet<'_>, elements: &[Element]) -> Result<Changes, CollectionError> {
    let mut members = Vec::new();
    for element in elements {
        let Element::Scored(member, score) = element else { return Err(MISPLACED) };
        members.push((member.clone(), Some(*score)));
    }
    set.prefetch_for_update(&members)?;
    for (member, score) in &members {
        set.put(member, score.ok_or(MISPLACED)?)?;
    }
    set.finish()
}

fn add_to_stream(mut stream: Stream<'_>, elements: &[Element]) -> Result<Changes, CollectionError> {
    for element in elements {
        match element {
            Element::Entry { id, fields } if *id > stream.last => {
                stream.append(*id, fields.as_flattened())?
            }
            Element::Counters { last, last_deleted, added } => {
                stream.last = *last;
                stream.last_deleted = *last_deleted;
                stream.added = *added;
            }
            Element::Group { group, last_delivered, entries_read } => {
                stream.create_group(group, *last_delivered, *entries_read)?;
            }
            Element::Consumer { group, consumer, seen_ms, active_ms } => {
                let group = existing_group(&mut stream, group)?;
                let (mut consumer, _) = stream.ensure_consumer(&group, consumer, *seen_ms)?;
                consumer.active_ms = *active_ms;
                stream.update_consumer(&group, &consumer)?;
            }
            Element::Pending { group, consumer, id, delivered_ms, deliveries } => {
                let group = existing_group(&mut stream, group)?;
                let (consumer, _) = stream.ensure_consumer(&group, consumer, *delivered_ms)?;
                let entry = PendingEntry {
                    id: *id,
                    consumer: consumer.number(),
                    delivered_ms: *delivered_ms,
                    deliveries: *deliveries,
                };
                stream.put_pending(&group, &[entry])?;
            }
            _ => return Err(MISPLACED),
        }
    }
    stream.finish()
}

fn existing_group(stream: &mut Stream<'_>, name: &Bytes) -> Result<Group, CollectionError> {
    stream.group(name)?.ok_or(MISPLACED)
}

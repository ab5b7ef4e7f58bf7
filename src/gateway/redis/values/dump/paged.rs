//! Encodes a stored value of any size as an RDB record, while it reads the value from a snapshot in bounded parts.

use std::io;

use bytes::Bytes;
use nodenomad_client::types::LoadedKey;
use nodenomad_client::{Cause, Error};
use nodenomad_model::data::collection::consumer_groups::{ConsumerNumber, Group};
use nodenomad_model::data::collection::dict::Hash;
use nodenomad_model::data::collection::elements::{self, Element, Elements, PageBounds, Selection};
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_model::data::collection::{
    Collection, CollectionError, Kind, Pages, field_expiry, may_have_pages,
};
use nodenomad_model::data::row::RowKind;

use super::file::FileWriter;
use super::packed::{AmbiguousLength, BackLength};
use super::{groups, rdb, stream};

/// A part ends at this size, or (below) with this many elements.
const PART_BYTES: u64 = 4 << 20;
const PART_ELEMENTS: u64 = 4096;
/// The size of names is unknown until their pages are read, so parts start short.
const FIRST_PART_ELEMENTS: u64 = 128;

#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    #[error(transparent)]
    Cluster(#[from] Error),
    #[error(transparent)]
    Output(#[from] io::Error),
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousLength),
}

pub struct PagedEncoder<'a, 'w> {
    pub key: LoadedKey,
    pub file: &'a mut FileWriter<'w>,
    pub drops_field_expiry: bool,
    pub back_length: Option<BackLength>,
}

impl PagedEncoder<'_, '_> {
    pub async fn write(mut self, name: &[u8]) -> Result<(), EncodeError> {
        let Some(row) = self.key.row().cloned() else { return Ok(()) };
        let stored = &row.value.value;
        if row.kind != RowKind::Collection {
            self.file.start_key(rdb::STRING, name, row.value.expires_at_ms);
            self.file.buffer.string(stored);
            return self.end_part();
        }
        let earliest_ms = field_expiry::first_expiry_ms(stored).filter(|_| !self.drops_field_expiry);
        let encoding = match self.key.kind().ok_or_else(|| damaged("a collection has an unknown type"))? {
            Kind::List => rdb::LIST,
            Kind::Set => rdb::SET,
            Kind::Hash if earliest_ms.is_some() => rdb::HASH_EXPIRING,
            Kind::Hash => rdb::HASH,
            Kind::SortedSet => rdb::SORTED_SET,
            Kind::Stream => rdb::STREAM_7_2,
        };
        self.file.start_key(encoding, name, field_expiry::key_expiry_ms(stored, row.value.expires_at_ms));
        if encoding != rdb::STREAM_7_2 {
            return self.write_elements(earliest_ms).await;
        }
        self.write_entries().await?;
        self.write_groups().await?;
        self.end_part()
    }

    fn end_part(&mut self) -> Result<(), EncodeError> {
        self.key.unload_pages();
        Ok(self.file.flush_if_full()?)
    }

    /// `earliest_ms` is set for a hash with expiring fields, whose times are stored relative to it.
    async fn write_elements(&mut self, earliest_ms: Option<u64>) -> Result<(), EncodeError> {
        let mut bounds = PageBounds { cursor: 0, count: FIRST_PART_ELEMENTS, max_bytes: PART_BYTES };
        let mut written = 0;
        loop {
            let part = self.key.read(&|_| Ok(()), |head, pages| read_part(head, pages, bounds)).await?;
            let times = match earliest_ms {
                Some(_) => self.field_times(&part.selected).await?,
                None => Vec::new(),
            };
            let writer = &mut self.file.buffer;
            if bounds.cursor == 0 {
                earliest_ms.into_iter().for_each(|ms| writer.raw(&ms.to_le_bytes()));
                writer.length(part.length);
            }
            for (at, element) in part.selected.iter().enumerate() {
                if let Some(earliest_ms) = earliest_ms {
                    writer.length(times[at].map_or(0, |at_ms| at_ms.saturating_sub(earliest_ms) + 1));
                }
                write_element(element, writer);
            }
            let count = part.selected.len() as u64;
            written += count;
            self.end_part()?;
            match part.next {
                Some(cursor) => bounds.cursor = cursor,
                None if written == part.length => return Ok(()),
                None => return Err(damaged("a collection does not have its recorded length")),
            }
            bounds.count = (2 * count).clamp(FIRST_PART_ELEMENTS, PART_ELEMENTS);
        }
    }

    async fn field_times(&mut self, fields: &[Element]) -> Result<Vec<Option<u64>>, Error> {
        let name =
            |field: &Element| if let Element::Field(name, _) = field { Some(name.clone()) } else { None };
        let names: Vec<Bytes> = fields.iter().filter_map(name).collect();
        self.key.read(&|_| Ok(()), |head, pages| Hash::open(head, pages)?.expiry_times(&names)).await
    }

    async fn read_stream<T>(
        &mut self,
        read: impl Fn(&mut Stream<'_>) -> Result<T, CollectionError>,
    ) -> Result<T, Error> {
        self.key.read(&|_| Ok(()), |head, pages| read(&mut Stream::open(head, pages)?)).await
    }

    /// The number of nodes precedes the nodes, so a first pass finds how many entries fit in each.
    async fn write_entries(&mut self) -> Result<(), EncodeError> {
        let length = self.read_stream(|it| Ok(it.len())).await?;
        let parts = |step: u64| (0..length).step_by(step as usize).map(move |at| at..length.min(at + step));
        let mut largest_bytes = 1_u64;
        for part in parts(PART_ELEMENTS) {
            self.key.unload_pages();
            let sizes = self.read_stream(|it| it.sizes(part.clone())).await?;
            largest_bytes = sizes.into_iter().fold(largest_bytes, u64::max);
        }
        let fitting = (PART_BYTES / largest_bytes).clamp(1, PART_ELEMENTS);
        let node_entries = fitting.min(stream::NODE_ENTRIES as u64);
        self.file.buffer.length(length.div_ceil(node_entries));
        let mut first: Option<Id> = None;
        for part in parts(fitting - fitting % node_entries) {
            let entries = self.read_stream(|it| it.range(part.clone())).await?;
            first = first.or(entries.first().map(|(id, _)| *id));
            for node in entries.chunks(node_entries as usize) {
                stream::write_node(node, self.back_length, &mut self.file.buffer)?;
            }
            self.end_part()?;
        }
        let counters = self.read_stream(|it| Ok(stream::counters(it, first))).await?;
        counters.into_iter().for_each(|number| self.file.buffer.length(number));
        Ok(())
    }

    async fn write_groups(&mut self) -> Result<(), EncodeError> {
        let all = self.read_stream(|it| it.groups()).await?;
        self.file.buffer.length(all.len() as u64);
        for group in &all {
            groups::write_group(group, &mut self.file.buffer);
            self.write_pending(group, None).await?;
            let consumers = self.read_stream(|it| it.consumers(group)).await?;
            self.file.buffer.length(consumers.len() as u64);
            for consumer in &consumers {
                groups::write_consumer(consumer, &mut self.file.buffer);
                self.write_pending(group, Some(consumer.number())).await?;
            }
        }
        Ok(())
    }

    /// Writes the pending entries of a group, or the IDs of those that one consumer owns.
    async fn write_pending(
        &mut self,
        group: &Group,
        owner: Option<ConsumerNumber>,
    ) -> Result<(), EncodeError> {
        let count = self.read_stream(|it| it.pending_count(group, owner)).await?;
        self.file.buffer.length(count);
        let mut from = Id::default();
        for _ in 0..count.div_ceil(PART_ELEMENTS) {
            let part =
                self.read_stream(|it| it.pending_range(group, owner, from..=Id::MAX, PART_ELEMENTS)).await?;
            for entry in &part {
                match owner {
                    Some(_) => groups::write_id(entry.id, &mut self.file.buffer),
                    None => groups::write_pending(entry, &mut self.file.buffer),
                }
                from = entry.id.next().unwrap_or(Id::MAX);
            }
            self.end_part()?;
        }
        Ok(())
    }
}

fn read_part(
    head: Option<&Bytes>,
    pages: Box<dyn Pages + '_>,
    bounds: PageBounds,
) -> Result<Elements, CollectionError> {
    if head.is_none_or(|head| Kind::from_head(head) != Some(Kind::Hash) || may_have_pages(head)) {
        return elements::read(head, pages, &Selection::Page(bounds));
    }
    // Redis returns the fields of a small hash in insertion order, which a paged read would lose.
    let fields = Hash::open(head, pages)?.all()?;
    let selected: Vec<Element> =
        fields.into_iter().map(|(name, value)| Element::Field(name, value)).collect();
    Ok(Elements { length: selected.len() as u64, selected, next: None })
}

fn write_element(element: &Element, writer: &mut rdb::Writer) {
    match element {
        Element::Member(text) | Element::Item(_, text) => writer.string(text),
        Element::Field(name, value) => {
            writer.string(name);
            writer.string(value);
        }
        Element::Scored(_, member, score) => {
            writer.string(member);
            writer.raw(&score.to_le_bytes());
        }
        Element::Entry(..) => unreachable!("the entries of a stream are written in nodes"),
    }
}

fn damaged(what: &'static str) -> EncodeError {
    Error::Damaged(Cause::Senseless { what }).into()
}

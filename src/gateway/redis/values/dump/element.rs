//! A value as a sequence of elements, and the writer that stores them.
//!
//! Payloads, RDB files and live servers are all read into this form. A value of any size can be written in parts:
//! [`replace`] with the first elements, and [`append`] with the following ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::data::collection::consumer_groups::PendingEntry;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_model::data::collection::{Changes, Collection, End, Kind};
use nodenomad_model::data::key::VALUE_MAX_BYTES;

use super::rdb::{malformed, require};
use crate::collections::view::{CommandError, KeyContent, KeyRow, WriteBuffer};
use crate::error_replies::TOO_LONG;

/// A part of a value. Times are milliseconds since the Unix epoch. A stream has its entries, then its counters, and
/// then each group before the consumers and pending entries of that group.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// The only element of a string.
    String(Bytes),
    Item(Bytes),
    Member(Bytes),
    /// A name, its value and its expiry time.
    Field(Bytes, Bytes, Option<u64>),
    Scored(Bytes, f64),
    Entry(Id, Vec<Bytes>),
    Counters {
        last: Id,
        last_deleted: Id,
        added: u64,
    },
    Group {
        name: Bytes,
        last_delivered: Id,
        entries_read: Option<u64>,
    },
    Consumer {
        group: Bytes,
        name: Bytes,
        seen_ms: u64,
        active_ms: Option<u64>,
    },
    Pending(Pending),
}

/// A stream entry that a consumer has not acknowledged.
#[derive(Clone, Debug, PartialEq)]
pub struct Pending {
    pub group: Bytes,
    pub consumer: Bytes,
    pub id: Id,
    pub delivered_ms: u64,
    pub deliveries: u64,
}

impl Element {
    /// The expiry time of a hash field.
    pub fn expires_at_ms(&self) -> Option<u64> {
        if let Element::Field(_, _, at_ms) = self { *at_ms } else { None }
    }

    /// The type of the element's collection, or `None` for a string.
    pub fn kind(&self) -> Option<Kind> {
        match self {
            Element::String(_) => None,
            Element::Item(_) => Some(Kind::List),
            Element::Member(_) => Some(Kind::Set),
            Element::Field(..) => Some(Kind::Hash),
            Element::Scored(..) => Some(Kind::SortedSet),
            _ => Some(Kind::Stream),
        }
    }

    /// What identifies the element in a set, a hash or a sorted set.
    pub fn name(&self) -> Option<&Bytes> {
        match self {
            Element::Member(name) | Element::Field(name, ..) | Element::Scored(name, _) => Some(name),
            _ => None,
        }
    }

    /// The size of the element's strings.
    pub fn bytes(&self) -> usize {
        match self {
            Element::String(text) | Element::Item(text) | Element::Member(text) => text.len(),
            Element::Scored(name, _) | Element::Group { name, .. } | Element::Consumer { name, .. } => {
                name.len()
            }
            Element::Field(name, value, _) => name.len() + value.len(),
            Element::Entry(_, fields) => fields.iter().map(Bytes::len).sum(),
            Element::Counters { .. } => 0,
            Element::Pending(pending) => pending.consumer.len(),
        }
    }

    /// Whether both are pending entries of one group, which are best looked up together.
    pub fn is_pending_with(&self, other: &Element) -> bool {
        matches!((self, other), (Element::Pending(a), Element::Pending(b)) if a.group == b.group)
    }

    pub fn as_pending(&self) -> Option<&Pending> {
        if let Element::Pending(pending) = self { Some(pending) } else { None }
    }
}

/// The names of the elements of a set, a hash or a sorted set.
pub fn names(elements: &[Element]) -> Vec<Bytes> {
    elements.iter().filter_map(Element::name).cloned().collect()
}

/// Replaces whatever the key holds. The key is deleted if all elements are expired fields.
pub fn replace(
    keys: &mut WriteBuffer,
    key: &Bytes,
    elements: &[Element],
    expires_at_ms: Option<u64>,
) -> Result<(), CommandError> {
    if let [Element::String(value)] = elements {
        if value.len() > VALUE_MAX_BYTES {
            return Err(CommandError::reject(TOO_LONG));
        }
        keys.put(key, KeyRow { content: KeyContent::String(value.clone()), expires_at_ms }, BTreeMap::new());
        return Ok(());
    }
    let kind = elements.first().and_then(Element::kind).ok_or_else(malformed)?;
    let Changes { head, pages } = add(kind, keys, None, elements)?;
    match head {
        Some(head) => {
            keys.put(key, KeyRow { content: KeyContent::Collection { kind, head }, expires_at_ms }, pages)
        }
        None => keys.remove(key),
    }
    Ok(())
}

/// Adds elements to the key's collection.
pub fn append(keys: &mut WriteBuffer, key: &Bytes, elements: &[Element]) -> Result<(), CommandError> {
    let Some(kind) = elements.first().and_then(Element::kind) else { return Ok(()) };
    let changes = add(kind, keys, Some(key), elements)?;
    keys.update(key, changes)
}

fn open<'s, C: Collection<'s>>(keys: &'s WriteBuffer, key: Option<&Bytes>) -> Result<C, CommandError> {
    key.map_or_else(|| keys.create(), |key| keys.open(key))
}

/// Adds elements of one kind to the collection of `key`, or to a new one.
fn add(
    kind: Kind,
    keys: &WriteBuffer,
    key: Option<&Bytes>,
    elements: &[Element],
) -> Result<Changes, CommandError> {
    Ok(match kind {
        Kind::List => {
            let mut list: List = open(keys, key)?;
            for element in elements {
                let Element::Item(item) = element else { return Err(malformed()) };
                list.push(End::Last, item.clone())?;
            }
            list.finish()?
        }
        Kind::Set => {
            let mut set: Set = open(keys, key)?;
            let members = names(elements);
            set.prefetch(&members)?;
            members.iter().try_for_each(|member| set.put(member, Bytes::new()).map(drop))?;
            set.finish()?
        }
        Kind::Hash => {
            let mut hash: Hash = open(keys, key)?;
            hash.prefetch(&names(elements))?;
            for element in elements {
                let Element::Field(name, value, expires_at_ms) = element else { return Err(malformed()) };
                hash.put(name, value.clone())?;
                if expires_at_ms.is_some() {
                    hash.set_expiry(name, *expires_at_ms)?;
                }
            }
            hash.finish()?
        }
        Kind::SortedSet => {
            let mut set: SortedSet = open(keys, key)?;
            let scored = |element: &Element| match element {
                Element::Scored(member, score) if !score.is_nan() => Ok((member.clone(), Some(*score))),
                _ => Err(malformed()),
            };
            let members = elements.iter().map(scored).collect::<Result<Vec<_>, _>>()?;
            set.prefetch_for_update(&members)?;
            for (member, score) in members {
                set.put(&member, score.unwrap_or_default())?;
            }
            set.finish()?
        }
        Kind::Stream => {
            let mut stream: Stream = open(keys, key)?;
            elements
                .chunk_by(Element::is_pending_with)
                .try_for_each(|run| add_to_stream(&mut stream, run))?;
            stream.finish()?
        }
    })
}

/// `run` is one element, or several pending entries of one group.
fn add_to_stream(stream: &mut Stream, run: &[Element]) -> Result<(), CommandError> {
    match &run[0] {
        Element::Entry(id, fields) => {
            require(*id > stream.last && !fields.is_empty())?;
            stream.append(*id, fields)?;
        }
        &Element::Counters { last, last_deleted, added } => {
            require(last >= stream.last && last >= last_deleted && i64::try_from(added).is_ok())?;
            stream.last = last;
            stream.last_deleted = last_deleted;
            stream.added = added.max(stream.len());
        }
        Element::Group { name, last_delivered, entries_read } => {
            require(stream.create_group(name, *last_delivered, *entries_read)?.is_some())?;
        }
        Element::Consumer { group, name, seen_ms, active_ms } => {
            let group = stream.group(group)?.ok_or_else(malformed)?;
            let (mut consumer, is_new) = stream.ensure_consumer(&group, name, *seen_ms)?;
            require(is_new)?;
            consumer.active_ms = *active_ms;
            stream.update_consumer(&group, &consumer)?;
        }
        Element::Pending(first) => {
            let group = stream.group(&first.group)?.ok_or_else(malformed)?;
            let mut entries = Vec::new();
            for pending in run.iter().filter_map(Element::as_pending) {
                let Pending { id, delivered_ms, deliveries, .. } = *pending;
                let consumer = stream.ensure_consumer(&group, &pending.consumer, delivered_ms)?.0.number();
                entries.push(PendingEntry { id, consumer, delivered_ms, deliveries });
            }
            stream.put_pending(&group, &entries)?;
        }
        _ => return Err(malformed()),
    }
    Ok(())
}

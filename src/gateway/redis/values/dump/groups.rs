//! The RDB encoding of a stream's consumer groups.
//!
//! A group is its name, its position, its pending entries and its consumers. A pending entry has an ID, a delivery time
//! and a delivery count. A consumer has a name, its times, and the IDs of the pending entries that it owns.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::data::collection::consumer_groups::{Consumer, Group, PendingEntry};
use nodenomad_model::data::collection::stream::{Id, Stream};

use super::element::{Element, Pending};
use super::input::Input;
use super::rdb::{self, Reader, Writer, malformed, require};
use crate::collections::view::CommandError;

/// Stands for an unknown number of entries read, and for a consumer that has never been active.
const UNKNOWN: u64 = u64::MAX;
const LAST_ID: Id = Id { ms: u64::MAX, sequence: u64::MAX };

pub fn write(stream: &mut Stream, writer: &mut Writer) -> Result<(), CommandError> {
    let groups = stream.groups()?;
    writer.length(groups.len() as u64);
    for group in &groups {
        write_group(group, writer);
        let (pending, mut owned) = (
            stream.pending_range(group, None, Id::default()..=LAST_ID, u64::MAX)?,
            BTreeMap::<_, Vec<Id>>::new(),
        );
        writer.length(pending.len() as u64);
        for entry in pending {
            write_pending(&entry, writer);
            owned.entry(entry.consumer).or_default().push(entry.id);
        }
        let consumers = stream.consumers(group)?;
        writer.length(consumers.len() as u64);
        for consumer in consumers {
            write_consumer(&consumer, writer);
            let ids = owned.remove(&consumer.number()).unwrap_or_default();
            writer.length(ids.len() as u64);
            ids.into_iter().for_each(|id| write_id(id, writer));
        }
    }
    Ok(())
}

pub fn write_group(group: &Group, writer: &mut Writer) {
    writer.string(group.name());
    let Id { ms, sequence } = group.last_delivered;
    [ms, sequence, group.entries_read.unwrap_or(UNKNOWN)].into_iter().for_each(|it| writer.length(it));
}

pub fn write_pending(entry: &PendingEntry, writer: &mut Writer) {
    write_id(entry.id, writer);
    writer.raw(&entry.delivered_ms.to_le_bytes());
    writer.length(entry.deliveries);
}

pub fn write_consumer(consumer: &Consumer, writer: &mut Writer) {
    writer.string(consumer.name());
    writer.raw(&consumer.seen_ms.to_le_bytes());
    writer.raw(&consumer.active_ms.unwrap_or(UNKNOWN).to_le_bytes());
}

pub fn write_id(id: Id, writer: &mut Writer) {
    writer.raw(&[id.ms.to_be_bytes(), id.sequence.to_be_bytes()].concat());
}

pub fn read(encoding: u8, input: &mut Input) -> Result<(), CommandError> {
    for _ in 0..input.reader.length()? {
        let name = input.string()?;
        let last_delivered = input.id()?;
        let entries_read = if encoding >= rdb::STREAM_7_0 { optional(input.reader.length()?)? } else { None };
        input.emit(Element::Group { name: name.clone(), last_delivered, entries_read })?;
        read_members(encoding, &name, input)?;
    }
    Ok(())
}

/// Reads the pending entries and the consumers of a group. Each pending entry must have exactly one owner. The owners
/// come last, so the pending entries of one group are held in memory.
fn read_members(encoding: u8, group: &Bytes, input: &mut Input) -> Result<(), CommandError> {
    let mut unowned = BTreeMap::new();
    for _ in 0..input.reader.length()? {
        let id = read_id(input.reader)?;
        let delivery = (signed(input.reader.little_endian(8)?)?, signed(input.reader.length()?)?);
        require(unowned.insert(id, delivery).is_none())?;
    }
    let mut read_owned = |consumer: &Bytes, input: &mut Input| {
        for _ in 0..input.reader.length()? {
            let id = read_id(input.reader)?;
            let (delivered_ms, deliveries) = unowned.remove(&id).ok_or_else(malformed)?;
            let consumer = consumer.clone();
            input.emit(Element::Pending(Pending {
                group: group.clone(),
                consumer,
                id,
                delivered_ms,
                deliveries,
            }))?;
        }
        Ok::<_, CommandError>(())
    };
    for _ in 0..input.reader.length()? {
        let name = input.string()?;
        let seen_ms = signed(input.reader.little_endian(8)?)?;
        let active_ms = if encoding >= rdb::STREAM_7_2 {
            optional(input.reader.little_endian(8)?)?
        } else {
            Some(seen_ms)
        };
        input.emit(Element::Consumer { group: group.clone(), name: name.clone(), seen_ms, active_ms })?;
        read_owned(&name, input)?;
    }
    // The entries that `XNACK` has released go to a consumer with an empty name, from which others can claim them.
    if encoding >= rdb::STREAM_8_8 {
        read_owned(&Bytes::new(), input)?;
    }
    require(unowned.is_empty())
}

fn read_id(reader: &mut Reader) -> Result<Id, CommandError> {
    Ok(Id { ms: reader.big_endian(8)?, sequence: reader.big_endian(8)? })
}

/// Replies report these numbers as signed integers.
fn signed(number: u64) -> Result<u64, CommandError> {
    i64::try_from(number).map(|_| number).map_err(|_| malformed())
}

fn optional(number: u64) -> Result<Option<u64>, CommandError> {
    (number != UNKNOWN).then(|| signed(number)).transpose()
}

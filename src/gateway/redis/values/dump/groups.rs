//! The RDB encoding of a stream's consumer groups.
//!
//! A group is its name, its position, its pending entries and its consumers. A pending entry has an ID, a delivery time
//! and a delivery count. A consumer has a name, its times, and the IDs of the pending entries that it owns.

use std::collections::BTreeMap;

use super::rdb::{self, Reader, Writer, malformed, require};
use crate::collections::view::CommandError;
use crate::values::budget::Budget;
use nodenomad_model::collection::consumer_groups::{Group, PendingEntry};
use nodenomad_model::collection::stream::{Id, Stream};

/// Stands for an unknown number of entries read, and for a consumer that has never been active.
const UNKNOWN: u64 = u64::MAX;
const LAST_ID: Id = Id { ms: u64::MAX, sequence: u64::MAX };

pub fn write(stream: &mut Stream, writer: &mut Writer) -> Result<(), CommandError> {
    let groups = stream.groups()?;
    writer.length(groups.len() as u64);
    for group in &groups {
        writer.string(group.name());
        let Id { ms, sequence } = group.last_delivered;
        [ms, sequence, group.entries_read.unwrap_or(UNKNOWN)].into_iter().for_each(|it| writer.length(it));
        let (pending, mut owned) = (
            stream.pending_range(group, None, Id::default()..=LAST_ID, u64::MAX)?,
            BTreeMap::<_, Vec<Id>>::new(),
        );
        writer.length(pending.len() as u64);
        for entry in pending {
            write_id(entry.id, writer);
            writer.raw(&entry.delivered_ms.to_le_bytes());
            writer.length(entry.deliveries);
            owned.entry(entry.consumer).or_default().push(entry.id);
        }
        let consumers = stream.consumers(group)?;
        writer.length(consumers.len() as u64);
        for consumer in consumers {
            writer.string(consumer.name());
            writer.raw(&consumer.seen_ms.to_le_bytes());
            writer.raw(&consumer.active_ms.unwrap_or(UNKNOWN).to_le_bytes());
            let ids = owned.remove(&consumer.number()).unwrap_or_default();
            writer.length(ids.len() as u64);
            ids.into_iter().for_each(|id| write_id(id, writer));
        }
    }
    Ok(())
}

fn write_id(id: Id, writer: &mut Writer) {
    writer.raw(&[id.ms.to_be_bytes(), id.sequence.to_be_bytes()].concat());
}

/// Adds the groups of a payload to a stream that has none.
pub fn read(
    encoding: u8,
    reader: &mut Reader,
    budget: &mut Budget,
    stream: &mut Stream,
) -> Result<(), CommandError> {
    for _ in 0..reader.length()? {
        let name = reader.string(budget)?;
        let last_delivered = Id { ms: reader.length()?, sequence: reader.length()? };
        let entries_read = optional(reader.length()?)?;
        let group = stream.create_group(&name, last_delivered, entries_read)?.ok_or_else(malformed)?;
        read_members(encoding, &group, reader, budget, stream)?;
    }
    Ok(())
}

/// Reads the pending entries and the consumers of a group. Each pending entry must have exactly one owner.
fn read_members(
    encoding: u8,
    group: &Group,
    reader: &mut Reader,
    budget: &mut Budget,
    stream: &mut Stream,
) -> Result<(), CommandError> {
    let mut unowned = BTreeMap::new();
    for _ in 0..reader.length()? {
        budget.charge(size_of::<PendingEntry>())?;
        let (id, delivered_ms, deliveries) =
            (read_id(reader)?, signed(reader.little_endian(8)?)?, signed(reader.length()?)?);
        require(unowned.insert(id, (delivered_ms, deliveries)).is_none())?;
    }
    for _ in 0..reader.length()? {
        let (name, seen_ms) = (reader.string(budget)?, signed(reader.little_endian(8)?)?);
        let (mut consumer, is_new) = stream.ensure_consumer(group, &name, seen_ms)?;
        require(is_new)?;
        consumer.active_ms =
            if encoding == rdb::STREAM { optional(reader.little_endian(8)?)? } else { Some(seen_ms) };
        stream.update_consumer(group, &consumer)?;
        let mut owned = Vec::new();
        for _ in 0..reader.length()? {
            let id = read_id(reader)?;
            let (delivered_ms, deliveries) = unowned.remove(&id).ok_or_else(malformed)?;
            owned.push(PendingEntry { id, consumer: consumer.number(), delivered_ms, deliveries });
        }
        stream.put_pending(group, &owned)?;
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

//! Removes a range of any length from a collection, by copying the remainder if that is much smaller.
//!
//! Removing in place deletes each page in the transaction, which has a limit on its rows. A copy writes only the
//! remaining entries, as a new generation of the collection. The pages of the old generation are then
//! garbage-collected in the background, as after `DEL`. Either way the removal is atomic.

use std::ops::Range;

use bytes::Bytes;

use crate::collections::view::{CommandError, WriteBuffer, collect_all};
use nodenomad_model::collection::consumer_groups::{Group, PendingEntry};
use nodenomad_model::collection::list::List;
use nodenomad_model::collection::sorted_set::SortedSet;
use nodenomad_model::collection::stream::{Id, Stream};
use nodenomad_model::collection::{Changes, Collection, End};

/// Up to this many entries are removed in place. They fit in a transaction even if each has its own page.
pub const IN_PLACE_MAX: u64 = 90_000;
/// The maximum number of entries to copy.
pub const COPIED_MAX: u64 = 250_000;
/// A copy writes the bytes of its entries, and a removal in place does not. So a copy must have this many times
/// fewer entries.
const COPY_COST: u64 = 4;

/// The writes that remove a range.
pub enum Removal {
    InPlace(Changes),
    Copied(Changes),
}

impl Removal {
    pub fn write(self, key: &Bytes, keys: &mut WriteBuffer) -> Result<(), CommandError> {
        match self {
            Removal::InPlace(changes) => keys.update(key, changes),
            Removal::Copied(changes) => keys.replace_keeping_ttl(key, changes),
        }
    }
}

fn is_copy_cheaper(removed: u64, kept: u64) -> bool {
    removed > IN_PLACE_MAX && kept <= COPIED_MAX.min(removed / COPY_COST)
}

/// Removes the items of a list that are outside `kept`.
pub fn trim_list(mut list: List, kept: Range<u64>, keys: &WriteBuffer) -> Result<Removal, CommandError> {
    let (length, kept_count) = (list.len(), kept.end - kept.start);
    if !is_copy_cheaper(length - kept_count, kept_count) {
        list.remove(kept.end..length)?;
        list.remove(0..kept.start)?;
        return Ok(Removal::InPlace(list.finish()?));
    }
    let mut copy: List = keys.create()?;
    list.range(kept)?.into_iter().try_for_each(|item| copy.push(End::Last, item))?;
    Ok(Removal::Copied(copy.finish()?))
}

/// Removes the members of a sorted set at these positions.
pub fn remove_members(
    mut set: SortedSet,
    removed: Range<u64>,
    keys: &WriteBuffer,
) -> Result<Removal, CommandError> {
    let (length, removed_count) = (set.len(), removed.end - removed.start);
    if !is_copy_cheaper(removed_count, length - removed_count) {
        set.remove_range(removed)?;
        return Ok(Removal::InPlace(set.finish()?));
    }
    let mut copy: SortedSet = keys.create()?;
    let kept = collect_all([set.range(0..removed.start), set.range(removed.end..length)])?;
    for (member, score) in kept.into_iter().flatten() {
        copy.put(&member, score)?;
    }
    Ok(Removal::Copied(copy.finish()?))
}

/// Removes the `removed` oldest entries of a stream.
pub fn trim_stream(mut stream: Stream, removed: u64, keys: &WriteBuffer) -> Result<Removal, CommandError> {
    let kept = stream.len() - removed;
    // The first check avoids reading the groups for an ordinary trim.
    if !is_copy_cheaper(removed, kept) || !is_copy_cheaper(removed, kept + group_records(&mut stream)?) {
        stream.remove(0..removed)?;
        return Ok(Removal::InPlace(stream.finish()?));
    }
    let mut copy: Stream = keys.create()?;
    for (id, fields) in stream.range(removed..stream.len())? {
        if id <= copy.last {
            return Err(CommandError::Damaged("the entries of a stream are out of order"));
        }
        copy.append(id, &fields)?;
    }
    (copy.last, copy.last_deleted, copy.added) = (stream.last, stream.last_deleted, stream.added);
    collect_all(stream.groups()?.iter().map(|group| copy_group(&mut stream, group, &mut copy)))?;
    Ok(Removal::Copied(copy.finish()?))
}

/// The number of consumers and pending entries in all groups.
fn group_records(stream: &mut Stream) -> Result<u64, CommandError> {
    let groups = stream.groups()?;
    let counts = groups.iter().flat_map(|it| [stream.consumer_count(it), stream.pending_count(it, None)]);
    Ok(collect_all(counts)?.into_iter().sum())
}

fn copy_group(stream: &mut Stream, group: &Group, copy: &mut Stream) -> Result<(), CommandError> {
    let new_group = copy.create_group(group.name(), group.last_delivered, group.entries_read)?;
    let new_group = new_group.ok_or(CommandError::Damaged("two consumer groups have the same name"))?;
    let consumers = stream.consumers(group)?;
    let all = Id::default()..=Id::MAX;
    let lists =
        consumers.iter().map(|it| stream.pending_range(group, Some(it.number()), all.clone(), u64::MAX));
    for (consumer, pending) in consumers.iter().zip(collect_all(lists)?) {
        let (mut new, _) = copy.ensure_consumer(&new_group, consumer.name(), consumer.seen_ms)?;
        new.active_ms = consumer.active_ms;
        copy.update_consumer(&new_group, &new)?;
        let renumbered = pending.into_iter().map(|entry| PendingEntry { consumer: new.number(), ..entry });
        copy.put_pending(&new_group, &renumbered.collect::<Vec<_>>())?;
    }
    Ok(())
}

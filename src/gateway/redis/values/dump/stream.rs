//! The RDB encoding of a stream: nodes of entries, followed by the stream's counters. Its consumer groups come next
//! ([`super::groups`]).
//!
//! A node is a base ID and a listpack. The listpack starts with the numbers of live and deleted entries, and with the
//! field names that entries can share. Each entry has flags, its ID as a difference from the base, its fields, and the
//! number of elements that it took.

use bytes::Bytes;

use super::packed;
use super::rdb::{Reader, Writer, malformed, require};
use crate::collections::view::CommandError;
use crate::number::parse_integer;
use crate::values::budget::Budget;
use nodenomad_model::collection::stream::{Id, Stream};

const NODE_ENTRIES: usize = 100;
const FLAG_DELETED: i64 = 1;
const FLAG_SHARED_NAMES: i64 = 2;

pub fn write(stream: &mut Stream, writer: &mut Writer) -> Result<(), CommandError> {
    let entries = stream.range(0..stream.len())?;
    writer.length(entries.len().div_ceil(NODE_ENTRIES) as u64);
    for node in entries.chunks(NODE_ENTRIES) {
        writer.string(&[node[0].0.ms.to_be_bytes(), node[0].0.sequence.to_be_bytes()].concat());
        writer.string(&packed::write_listpack(&node_elements(node)));
    }
    let first = entries.first().map_or(Id::default(), |(id, _)| *id);
    writer.length(stream.len());
    for id in [stream.last, first, stream.last_deleted] {
        writer.length(id.ms);
        writer.length(id.sequence);
    }
    writer.length(stream.added);
    Ok(())
}

fn node_elements(node: &[(Id, Vec<Bytes>)]) -> Vec<Bytes> {
    let number = |number: i64| Bytes::from(number.to_string());
    let (base, names) = (node[0].0, node[0].1.iter().step_by(2));
    let mut elements = [node.len(), 0, names.len()].map(|count| number(count as i64)).to_vec();
    elements.extend(names.clone().cloned().chain([number(0)]));
    for (id, fields) in node {
        let (start, shares_names) = (elements.len(), fields.iter().step_by(2).eq(names.clone()));
        elements.push(number(if shares_names { FLAG_SHARED_NAMES } else { 0 }));
        let differences = [id.ms.wrapping_sub(base.ms), id.sequence.wrapping_sub(base.sequence)];
        elements.extend(differences.map(|difference| number(difference as i64)));
        if shares_names {
            elements.extend(fields.iter().skip(1).step_by(2).cloned());
        } else {
            elements.push(number(fields.len() as i64 / 2));
            elements.extend(fields.iter().cloned());
        }
        elements.push(number((elements.len() - start) as i64));
    }
    elements
}

/// Fills an empty stream.
pub fn read(reader: &mut Reader, budget: &mut Budget, stream: &mut Stream) -> Result<(), CommandError> {
    for _ in 0..reader.length()? {
        let mut base = Reader(reader.string(budget)?);
        require(base.0.len() == 16)?;
        let base = Id { ms: base.big_endian(8)?, sequence: base.big_endian(8)? };
        let elements = packed::read_listpack(reader.string(budget)?, budget)?;
        read_node(base, Elements(&elements), budget, stream)?;
    }
    require(reader.length()? == stream.len())?;
    let mut read_id = || Ok::<_, CommandError>(Id { ms: reader.length()?, sequence: reader.length()? });
    let (last, _first, last_deleted) = (read_id()?, read_id()?, read_id()?);
    let added = reader.length()?;
    require(
        last >= stream.last && last >= last_deleted && (stream.len()..=i64::MAX as u64).contains(&added),
    )?;
    (stream.last, stream.last_deleted, stream.added) = (last, last_deleted, added);
    Ok(())
}

fn read_node(
    base: Id,
    mut rest: Elements,
    budget: &mut Budget,
    stream: &mut Stream,
) -> Result<(), CommandError> {
    let (live, _deleted, length_before) = (rest.number()?, rest.number()?, stream.len());
    let names = rest.counted(1)?;
    require(rest.number()? == 0)?;
    while !rest.0.is_empty() {
        let flags = rest.number()?;
        let ms = base.ms.wrapping_add_signed(rest.number()?);
        let id = Id { ms, sequence: base.sequence.wrapping_add_signed(rest.number()?) };
        let fields = if flags & FLAG_SHARED_NAMES == 0 {
            rest.counted(2)?.to_vec()
        } else {
            // Each entry gets its own copy of the names.
            budget.charge(names.iter().map(Bytes::len).sum())?;
            let pairs = names.iter().zip(rest.take(names.len())?);
            pairs.flat_map(|(name, value)| [name.clone(), value.clone()]).collect()
        };
        rest.number()?;
        if flags & FLAG_DELETED == 0 {
            require(id > stream.last && !fields.is_empty())?;
            stream.append(id, &fields)?;
        }
    }
    require(u64::try_from(live) == Ok(stream.len() - length_before))
}

/// The elements of a node that have not been read yet.
struct Elements<'a>(&'a [Bytes]);

impl<'a> Elements<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [Bytes], CommandError> {
        self.0.split_off(..count).ok_or_else(malformed)
    }

    fn number(&mut self) -> Result<i64, CommandError> {
        parse_integer(&self.take(1)?[0]).ok_or_else(malformed)
    }

    /// Reads a count, and that many groups of `width` elements.
    fn counted(&mut self, width: usize) -> Result<&'a [Bytes], CommandError> {
        let count = usize::try_from(self.number()?).map_err(|_| malformed())?;
        self.take(count.saturating_mul(width))
    }
}

//! The RDB encoding of a stream: nodes of entries, followed by the stream's counters. Its consumer groups come next
//! ([`super::groups`]).
//!
//! A node is a base ID and a listpack. The listpack starts with the numbers of live and deleted entries, and with the
//! field names that entries can share. Each entry has flags, its ID as a difference from the base, its fields, and the
//! number of elements that it took.

use bytes::Bytes;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_resp::number::parse_integer;

use super::element::Element;
use super::input::Input;
use super::packed::{self, AmbiguousLength, BackLength};
use super::rdb::{self, Reader, Writer, malformed, require};
use crate::collections::view::CommandError;

pub const NODE_ENTRIES: usize = 100;
const FLAG_DELETED: i64 = 1;
const FLAG_SHARED_NAMES: i64 = 2;

pub fn write(stream: &mut Stream, writer: &mut Writer) -> Result<(), CommandError> {
    let entries = stream.range(0..stream.len())?;
    writer.length(entries.len().div_ceil(NODE_ENTRIES) as u64);
    for node in entries.chunks(NODE_ENTRIES) {
        write_node(node, None, writer).map_err(|error| {
            CommandError::reject(format!("ERR {error}; use COPY, or nomad redis export --target"))
        })?;
    }
    counters(stream, entries.first().map(|(id, _)| *id)).into_iter().for_each(|number| writer.length(number));
    Ok(())
}

pub fn write_node(
    node: &[(Id, Vec<Bytes>)],
    form: Option<BackLength>,
    writer: &mut Writer,
) -> Result<(), AmbiguousLength> {
    writer.string(&[node[0].0.ms.to_be_bytes(), node[0].0.sequence.to_be_bytes()].concat());
    writer.string(&packed::write_listpack(&node_elements(node), form)?);
    Ok(())
}

/// The numbers that follow the nodes. `first` is the ID of the first entry.
pub fn counters(stream: &Stream, first: Option<Id>) -> Vec<u64> {
    let ids = [stream.last, first.unwrap_or_default(), stream.last_deleted].map(|id| [id.ms, id.sequence]);
    [stream.len()].into_iter().chain(ids.into_iter().flatten()).chain([stream.added]).collect()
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

/// Reads the entries and the counters.
pub fn read(encoding: u8, input: &mut Input) -> Result<(), CommandError> {
    let mut length = 0;
    for _ in 0..input.reader.length()? {
        let mut base = Reader::new(input.string()?);
        require(base.rest.len() == 16)?;
        let base = Id { ms: base.big_endian(8)?, sequence: base.big_endian(8)? };
        if let Some(elements) = input.packed(packed::read_listpack)? {
            length += read_node(base, Elements(&elements), input)?;
        }
    }
    require(input.reader.length()? == length || input.reader.has_skipped)?;
    let last = input.id()?;
    if encoding == rdb::STREAM_5_0 {
        return input.emit(Element::Counters { last, last_deleted: Id::default(), added: length });
    }
    let _first = input.id()?;
    let counters = Element::Counters { last, last_deleted: input.id()?, added: input.reader.length()? };
    input.emit(counters)
}

/// Skips what Redis 8.6 appends to a stream to recognize repeated `XADD IDMP` commands, which the gateway lacks.
pub fn skip_producers(input: &mut Input) -> Result<(), CommandError> {
    input.skip_numbers(2)?;
    for _ in 0..input.reader.length()? {
        input.string()?;
        for _ in 0..input.reader.length()? {
            input.string()?;
            input.id()?;
        }
    }
    input.skip_numbers(2)
}

/// Returns the number of entries.
fn read_node(base: Id, mut rest: Elements, input: &mut Input) -> Result<u64, CommandError> {
    let live = rest.number()?;
    let _deleted = rest.number()?;
    let names = rest.counted(1)?;
    require(rest.number()? == 0)?;
    let mut count = 0;
    while !rest.0.is_empty() {
        let flags = rest.number()?;
        let ms = base.ms.wrapping_add_signed(rest.number()?);
        let id = Id { ms, sequence: base.sequence.wrapping_add_signed(rest.number()?) };
        let fields = if flags & FLAG_SHARED_NAMES == 0 {
            rest.counted(2)?.to_vec()
        } else {
            // Each entry gets its own copy of the names.
            input.budget.charge(names.iter().map(Bytes::len).sum())?;
            let pairs = names.iter().zip(rest.take(names.len())?);
            pairs.flat_map(|(name, value)| [name.clone(), value.clone()]).collect()
        };
        rest.number()?;
        if flags & FLAG_DELETED == 0 {
            input.emit(Element::Entry(id, fields))?;
            count += 1;
        }
    }
    require(u64::try_from(live) == Ok(count))?;
    Ok(count)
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

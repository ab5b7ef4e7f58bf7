//! Decodes the RDB encodings of values into elements, one packed sequence at a time.

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_resp::number::{parse_integer, parse_score};

use super::element::Element;
use super::input::{Input, Unpack};
use super::packed::{read_intset, read_listpack, read_ziplist};
use super::rdb::{self, Reader, malformed, require};
use super::{groups, stream};
use crate::collections::view::CommandError;
use crate::values::budget::Budget;

/// The kinds of node in a list: one large item, or a listpack of items.
const PLAIN_NODE: u64 = 1;
const PACKED_NODE: u64 = 2;

/// Decodes the payload of `DUMP`. Empty collections and duplicate members are malformed, because no command could have
/// created them.
pub fn payload(payload: &Bytes) -> Result<Vec<Element>, CommandError> {
    let mut reader = Reader::open(payload)?;
    let mut elements = Vec::new();
    let encoding = reader.byte()?;
    value(encoding, &mut reader, &mut |element| {
        elements.push(element);
        Ok(())
    })?;
    let mut names = BTreeSet::new();
    let is_distinct = elements.iter().filter_map(Element::name).all(|name| names.insert(name));
    require(is_distinct && reader.rest.is_empty() && !elements.is_empty())?;
    Ok(elements)
}

fn is_stream(encoding: u8) -> bool {
    matches!(
        encoding,
        rdb::STREAM_5_0 | rdb::STREAM_7_0 | rdb::STREAM_7_2 | rdb::STREAM_8_6 | rdb::STREAM_8_8
    )
}

/// Decodes the value that follows a type byte.
pub fn value(
    encoding: u8,
    reader: &mut Reader,
    sink: &mut dyn FnMut(Element) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let version = reader.version;
    let unsupported = || {
        CommandError::reject(format!("ERR unsupported encoding: type {encoding} of RDB version {version}"))
    };
    let is_valkey = version >= rdb::VERSION_VALKEY;
    if encoding >= rdb::HASH_EXPIRING_VALKEY && is_valkey != (encoding == rdb::HASH_EXPIRING_VALKEY) {
        return Err(unsupported());
    }
    let input = &mut Input { reader, budget: Budget::default(), sink };
    match encoding {
        rdb::STRING => input.string().and_then(|string| input.emit(Element::String(string))),
        rdb::LIST => counted(input, &|input| input.string().map(Element::Item)),
        rdb::LIST_ZIPLIST => packed(input, read_ziplist, 1, item),
        rdb::LIST_ZIPLISTS => {
            (0..input.reader.length()?).try_for_each(|_| packed(input, read_ziplist, 1, item))
        }
        rdb::LIST_LISTPACKS => (0..input.reader.length()?).try_for_each(|_| list_node(input)),
        rdb::SET => counted(input, &|input| input.string().map(Element::Member)),
        rdb::SET_INTSET => packed(input, read_intset, 1, member),
        rdb::SET_LISTPACK => packed(input, read_listpack, 1, member),
        rdb::SORTED_SET => counted(input, &|input| {
            Ok(Element::Scored(input.string()?, f64::from_bits(input.reader.little_endian(8)?)))
        }),
        rdb::SORTED_SET_ZIPLIST => packed(input, read_ziplist, 2, scored),
        rdb::SORTED_SET_LISTPACK => packed(input, read_listpack, 2, scored),
        rdb::HASH => counted(input, &|input| Ok(Element::Field(input.string()?, input.string()?, None))),
        rdb::HASH_ZIPLIST => packed(input, read_ziplist, 2, field),
        rdb::HASH_LISTPACK => packed(input, read_listpack, 2, field),
        // A field that does not expire has the time -1.
        rdb::HASH_EXPIRING_VALKEY => counted(input, &|input| {
            let (name, value) = (input.string()?, input.string()?);
            Ok(Element::Field(name, value, Some(input.reader.little_endian(8)?).filter(|ms| *ms != u64::MAX)))
        }),
        rdb::HASH_EXPIRING => {
            let earliest_ms = input.reader.little_endian(8)?;
            counted(input, &|input| {
                let at_ms = input.reader.length()?.checked_sub(1).map(|ms| ms.saturating_add(earliest_ms));
                Ok(Element::Field(input.string()?, input.string()?, at_ms))
            })
        }
        rdb::HASH_EXPIRING_LISTPACK => {
            let _earliest_ms = input.reader.little_endian(8)?;
            packed(input, read_listpack, 3, expiring_field)
        }
        _ if is_stream(encoding) => {
            stream::read(encoding, input)?;
            groups::read(encoding, input)?;
            if encoding >= rdb::STREAM_8_6 { stream::skip_producers(input) } else { Ok(()) }
        }
        _ => Err(unsupported()),
    }
}

/// Reads a count, and that many elements.
fn counted(
    input: &mut Input,
    read: &dyn Fn(&mut Input) -> Result<Element, CommandError>,
) -> Result<(), CommandError> {
    (0..input.reader.length()?).try_for_each(|_| read(input).and_then(|element| input.emit(element)))
}

/// Reads a packed sequence in which `width` strings form an element.
fn packed(
    input: &mut Input,
    unpack: Unpack,
    width: usize,
    element: fn(&[Bytes]) -> Option<Element>,
) -> Result<(), CommandError> {
    let strings = input.packed(unpack)?.unwrap_or_default();
    require(strings.len().is_multiple_of(width))?;
    strings.chunks(width).try_for_each(|strings| input.emit(element(strings).ok_or_else(malformed)?))
}

fn list_node(input: &mut Input) -> Result<(), CommandError> {
    match input.reader.length()? {
        PLAIN_NODE => input.string().and_then(|string| input.emit(Element::Item(string))),
        PACKED_NODE => packed(input, read_listpack, 1, item),
        _ => Err(malformed()),
    }
}

fn item(strings: &[Bytes]) -> Option<Element> {
    strings.first().cloned().map(Element::Item)
}

fn member(strings: &[Bytes]) -> Option<Element> {
    strings.first().cloned().map(Element::Member)
}

fn scored(strings: &[Bytes]) -> Option<Element> {
    Some(Element::Scored(strings[0].clone(), parse_score(&strings[1])?))
}

fn field(strings: &[Bytes]) -> Option<Element> {
    Some(Element::Field(strings[0].clone(), strings.get(1)?.clone(), None))
}

/// A field that does not expire has the time 0.
fn expiring_field(strings: &[Bytes]) -> Option<Element> {
    let at_ms = u64::try_from(parse_integer(&strings[2])?).ok()?;
    Some(Element::Field(strings[0].clone(), strings[1].clone(), Some(at_ms).filter(|ms| *ms > 0)))
}

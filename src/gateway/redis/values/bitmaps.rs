//! Bitmap commands, which treat a string as an array of bits. Bit 0 is the most significant bit of the first
//! byte, and the bits after the end of the string are 0.

use std::ops::Range;

use bytes::Bytes;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use super::budget::Budget;
use crate::collections::arguments::{integer_arg, is_keyword, syntax_error};
use crate::collections::view::{CommandError, KeyContent, KeyRow, WriteBuffer};

/// Redis accepts offsets below this number. A write must also fit in [`VALUE_MAX_BYTES`].
const OFFSETS: u64 = 1 << 32;
const INVALID_OFFSET: &str = "ERR bit offset is not an integer or out of range";

/// Parses an offset that is given in units of `unit_bits`, and returns it in bits.
pub fn parse_offset(text: &[u8], unit_bits: u32) -> Result<u64, CommandError> {
    let offset =
        parse_integer(text).and_then(|units| u64::try_from(units).ok()?.checked_mul(unit_bits.into()));
    offset.filter(|offset| *offset < OFFSETS).ok_or_else(|| CommandError::reject(INVALID_OFFSET))
}

/// Copies a bitmap, and pads it with zeros to hold at least `bits` bits.
pub fn padded(bitmap: &[u8], bits: u64) -> Result<Vec<u8>, CommandError> {
    if bits.div_ceil(8) > VALUE_MAX_BYTES as u64 {
        return Err(CommandError::reject(format!(
            "{INVALID_OFFSET}: a string holds at most {} bits",
            8 * VALUE_MAX_BYTES
        )));
    }
    let mut copy = vec![0; bitmap.len().max(bits.div_ceil(8) as usize)];
    copy[..bitmap.len()].copy_from_slice(bitmap);
    Ok(copy)
}

pub fn bit(bitmap: &[u8], offset: u64) -> bool {
    bitmap.get((offset / 8) as usize).is_some_and(|byte| byte & (0x80 >> (offset % 8)) != 0)
}

/// The bitmap must be long enough.
pub fn set_bit(bitmap: &mut [u8], offset: u64, is_set: bool) {
    let (byte, mask) = (&mut bitmap[(offset / 8) as usize], 0x80 >> (offset % 8));
    *byte = if is_set { *byte | mask } else { *byte & !mask };
}

/// `GETBIT key offset`
pub fn get(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let offset = parse_offset(&args[2], 1)?;
    Ok(Reply::flag(bit(&keys.string(&args[1])?.unwrap_or_default(), offset)))
}

/// `SETBIT key offset 0|1`
pub fn set(args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let offset = parse_offset(&args[2], 1)?;
    let is_set = match &args[3][..] {
        b"0" => false,
        b"1" => true,
        _ => return Err(CommandError::reject("ERR bit is not an integer or out of range")),
    };
    let old = keys.string(&args[1])?.unwrap_or_default();
    let was_set = bit(&old, offset);
    if was_set != is_set || offset / 8 >= old.len() as u64 {
        let mut new = padded(&old, offset + 1)?;
        set_bit(&mut new, offset, is_set);
        keys.update_string(&args[1], new.into())?;
    }
    Ok(Reply::flag(was_set))
}

/// Parses the optional `BYTE|BIT` into a number of bits.
fn parse_unit(arg: Option<&Bytes>) -> Result<i64, CommandError> {
    match arg {
        None => Ok(8),
        Some(unit) if is_keyword(unit, "BYTE") => Ok(8),
        Some(unit) if is_keyword(unit, "BIT") => Ok(1),
        Some(_) => Err(syntax_error()),
    }
}

/// Converts inclusive positions into a range of bits. Negative positions count from the end, and those before the
/// start mean the first unit.
fn bit_range(bitmap: &[u8], first: i64, last: i64, unit_bits: i64) -> Range<u64> {
    let units = bitmap.len() as i64 * 8 / unit_bits;
    let from_start = |at: i64| if at < 0 { (units + at).max(0) } else { at };
    let (first, last) = (from_start(first), from_start(last).min(units - 1));
    if first > last { 0..0 } else { (first * unit_bits) as u64..((last + 1) * unit_bits) as u64 }
}

/// Splits a range of bits into leading bits, the indexes of whole bytes, and trailing bits.
fn split_at_bytes(bits: &Range<u64>) -> (Range<u64>, Range<usize>, Range<u64>) {
    let start = bits.start.next_multiple_of(8).min(bits.end);
    let end = (bits.end - bits.end % 8).max(start);
    (bits.start..start, (start / 8) as usize..(end / 8) as usize, end..bits.end)
}

/// `BITCOUNT key [start end [BYTE|BIT]]`
pub fn count(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let Some(bitmap) = keys.string(&args[1])? else { return Ok(Reply::Integer(0)) };
    let bits = match &args[2..] {
        [] => bit_range(&bitmap, 0, -1, 8),
        [first, last] | [first, last, _] => match (integer_arg(first)?, integer_arg(last)?) {
            (first @ ..0, last) if first > last => 0..0,
            (first, last) => bit_range(&bitmap, first, last, parse_unit(args.get(4))?),
        },
        _ => return Err(syntax_error()),
    };
    let (leading, bytes, trailing) = split_at_bytes(&bits);
    let in_bytes: u32 = bitmap[bytes].iter().map(|byte| byte.count_ones()).sum();
    let at_edges = leading.chain(trailing).filter(|offset| bit(&bitmap, *offset)).count();
    Ok(Reply::Integer(i64::from(in_bytes) + at_edges as i64))
}

/// `BITPOS key bit [start [end [BYTE|BIT]]]`
pub fn position(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let wanted = match integer_arg(&args[2])? {
        number @ (0 | 1) => number == 1,
        _ => return Err(CommandError::reject("ERR The bit argument must be 1 or 0.")),
    };
    let Some(bitmap) = keys.string(&args[1])? else {
        return Ok(Reply::Integer(if wanted { -1 } else { 0 }));
    };
    if args.len() > 6 {
        return Err(syntax_error());
    }
    let first = args.get(3).map_or(Ok(0), integer_arg)?;
    let unit_bits = parse_unit(args.get(5))?;
    let last = args.get(4).map(integer_arg).transpose()?;
    let bits = bit_range(&bitmap, first, last.unwrap_or(-1), unit_bits);
    let (leading, mut bytes, trailing) = split_at_bytes(&bits);
    let skipped = if wanted { 0 } else { u8::MAX };
    let in_byte = bytes.find(|at| bitmap[*at] != skipped).map_or(0..0, |at| 8 * at as u64..8 * at as u64 + 8);
    let found = leading.chain(in_byte).chain(trailing).find(|offset| bit(&bitmap, *offset) == wanted);
    // Without an end, the search continues into the zeros after the string.
    let after_end = (!wanted && last.is_none() && !bits.is_empty()).then_some(bits.end);
    Ok(Reply::Integer(found.or(after_end).map_or(-1, |offset| offset as i64)))
}

/// `BITOP AND|OR|XOR|NOT destination key ...`
pub fn combine(args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let (operation, destination, names) = (args[1].to_ascii_uppercase(), &args[2], &args[3..]);
    match &operation[..] {
        b"NOT" if names.len() > 1 => {
            return Err(CommandError::reject("ERR BITOP NOT must be called with a single source key."));
        }
        b"AND" | b"OR" | b"XOR" | b"NOT" => {}
        _ => return Err(syntax_error()),
    }
    let (mut sources, mut budget) = (Vec::with_capacity(names.len()), Budget::default());
    for name in names {
        let source = keys.string(name)?.unwrap_or_default();
        budget.charge(source.len())?;
        sources.push(source);
    }
    let length = sources.iter().map(Bytes::len).max().unwrap_or(0);
    let mut result = match &operation[..] {
        b"AND" => fold(&sources, sources.iter().map(Bytes::len).min().unwrap_or(0), u8::MAX, |a, b| a & b),
        b"OR" => fold(&sources, length, 0, |a, b| a | b),
        b"XOR" => fold(&sources, length, 0, |a, b| a ^ b),
        _ => fold(&sources, length, 0, |_, b| !b),
    };
    result.resize(length, 0);
    if length > 0 {
        let row = KeyRow { content: KeyContent::String(result.into()), expires_at_ms: None };
        keys.put(destination, row, Default::default());
    } else if keys.row(destination)?.is_some() {
        keys.remove(destination);
    }
    Ok(Reply::Integer(length as i64))
}

/// Combines the first `length` bytes of the sources, position by position.
fn fold(sources: &[Bytes], length: usize, initial: u8, operation: impl Fn(u8, u8) -> u8) -> Vec<u8> {
    let mut result = vec![initial; length];
    for source in sources {
        result.iter_mut().zip(source.iter()).for_each(|(byte, other)| *byte = operation(*byte, *other));
    }
    result
}

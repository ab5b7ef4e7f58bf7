//! `BITFIELD` and `BITFIELD_RO`: integers of any width at any bit offset of a string, most significant bit first.

use bytes::Bytes;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use super::bitmaps;
use crate::collections::arguments::{integer_arg, syntax_error};
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::Command;

const INVALID_TYPE: &str =
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";

/// What happens to a value that does not fit in its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

struct Field {
    is_signed: bool,
    bits: u32,
    offset: u64,
}

impl Field {
    fn parse(encoding: &[u8], offset: &[u8]) -> Result<Field, CommandError> {
        let (is_signed, bits) = match encoding.split_first().map(|(sign, bits)| (sign, parse_integer(bits))) {
            Some((b'i', Some(bits @ 1..=64))) => (true, bits as u32),
            Some((b'u', Some(bits @ 1..=63))) => (false, bits as u32),
            _ => return Err(CommandError::reject(INVALID_TYPE)),
        };
        let offset = match offset.strip_prefix(b"#") {
            Some(index) => bitmaps::parse_offset(index, bits)?,
            None => bitmaps::parse_offset(offset, 1)?,
        };
        Ok(Field { is_signed, bits, offset })
    }

    fn end(&self) -> u64 {
        self.offset + u64::from(self.bits)
    }

    fn min(&self) -> i128 {
        if self.is_signed { -(1 << (self.bits - 1)) } else { 0 }
    }

    fn wrap(&self, value: i128) -> i64 {
        ((value - self.min()).rem_euclid(1 << self.bits) + self.min()) as i64
    }

    fn fit(&self, value: i128, overflow: Overflow) -> Option<i64> {
        let clamped = value.clamp(self.min(), self.min() + (1 << self.bits) - 1);
        match overflow {
            Overflow::Wrap => Some(self.wrap(value)),
            Overflow::Saturate => Some(clamped as i64),
            Overflow::Fail => (clamped == value).then_some(value as i64),
        }
    }

    fn read(&self, bitmap: &[u8]) -> i64 {
        let bits = (self.offset..self.end()).map(|offset| i128::from(bitmaps::bit(bitmap, offset)));
        self.wrap(bits.fold(0, |value, bit| value << 1 | bit))
    }

    /// Returns the reply to the action. The bitmap must contain the field if the action writes.
    fn apply(&self, action: Action, bitmap: &mut [u8]) -> Reply {
        let old = self.read(bitmap);
        let new = match action {
            Action::Get => return Reply::Integer(old),
            Action::Set(value, overflow) if self.is_signed => self.fit(value.into(), overflow),
            // As in Redis, a negative value is too large for an unsigned field, and not too small.
            Action::Set(value, overflow) => self.fit((value as u64).into(), overflow),
            Action::Increment(by, overflow) => self.fit(i128::from(old) + i128::from(by), overflow),
        };
        let Some(new) = new else { return Reply::Nil };
        for shift in 0..self.bits {
            bitmaps::set_bit(bitmap, self.end() - 1 - u64::from(shift), new >> shift & 1 == 1);
        }
        Reply::Integer(if matches!(action, Action::Set(..)) { old } else { new })
    }
}

fn parse(mut args: &[Bytes]) -> Result<Vec<(Field, Action)>, CommandError> {
    let (mut operations, mut overflow) = (Vec::new(), Overflow::Wrap);
    while let [name, rest @ ..] = args {
        args = match (&name.to_ascii_uppercase()[..], rest) {
            (b"GET", [encoding, offset, rest @ ..]) => {
                operations.push((Field::parse(encoding, offset)?, Action::Get));
                rest
            }
            (b"SET", [encoding, offset, value, rest @ ..]) => {
                operations
                    .push((Field::parse(encoding, offset)?, Action::Set(integer_arg(value)?, overflow)));
                rest
            }
            (b"INCRBY", [encoding, offset, by, rest @ ..]) => {
                operations
                    .push((Field::parse(encoding, offset)?, Action::Increment(integer_arg(by)?, overflow)));
                rest
            }
            (b"OVERFLOW", [mode, rest @ ..]) => {
                overflow = match &mode.to_ascii_uppercase()[..] {
                    b"WRAP" => Overflow::Wrap,
                    b"SAT" => Overflow::Saturate,
                    b"FAIL" => Overflow::Fail,
                    _ => return Err(CommandError::reject("ERR Invalid OVERFLOW type specified")),
                };
                rest
            }
            _ => return Err(syntax_error()),
        };
    }
    Ok(operations)
}

/// `BITFIELD key [GET encoding offset|SET encoding offset value|INCRBY encoding offset by|OVERFLOW mode] ...`
pub fn run(command: Command, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let operations = parse(&args[2..])?;
    let written = operations.iter().filter(|(_, action)| !matches!(action, Action::Get));
    let written_end = written.map(|(field, _)| field.end()).max();
    if written_end.is_some() && command == Command::BitfieldRo {
        return Err(CommandError::reject("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    let old = keys.string(&args[1])?.unwrap_or_default();
    let Some(written_end) = written_end else {
        return Ok(Reply::Array(
            operations.iter().map(|(field, _)| Reply::Integer(field.read(&old))).collect(),
        ));
    };
    // The string grows even if every write overflows and fails.
    let mut new = bitmaps::padded(&old, written_end)?;
    let replies = operations.iter().map(|(field, action)| field.apply(*action, &mut new)).collect();
    if new != old {
        keys.update_string(&args[1], new.into())?;
    }
    Ok(Reply::Array(replies))
}

//! The format in which gateways relay events. A message is a sequence of records:
//!
//! | bytes | field |
//! |---|---|
//! | 2 | the flags at the time of the event, or 0 for a record without further fields that reports lost events |
//! | 1 | the database |
//! | 1 + n | the length of the event's name, and the name |
//! | 2 + n | the length of the key, and the key |

use bytes::{Buf, BufMut};
use nodenomad_model::data::key::Database;

use super::flags::EventFlags;

/// The record that reports lost events.
pub const GAP: [u8; 2] = [0; 2];

/// A keyspace event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<'a> {
    pub database: Database,
    pub name: &'a str,
    pub key: &'a [u8],
}

/// Appends the record of an event. `flags` must not be empty.
pub fn encode(flags: EventFlags, Event { database, name, key }: Event<'_>, out: &mut Vec<u8>) {
    out.put_u16(flags.bits());
    out.put_slice(&[database.number(), name.len() as u8]);
    out.put_slice(name.as_bytes());
    out.put_u16(key.len() as u16);
    out.put_slice(key);
}

/// Takes the first record from a message. Returns `None` if it reports lost events or is malformed.
pub fn decode<'a>(message: &mut &'a [u8]) -> Option<(EventFlags, Event<'a>)> {
    let flags = EventFlags::from_bits(message.try_get_u16().ok().filter(|bits| *bits != 0)?);
    let database = Database::new(message.try_get_u8().ok()?)?;
    let name_bytes = usize::from(message.try_get_u8().ok()?);
    let name = std::str::from_utf8(message.split_off(..name_bytes)?).ok()?;
    let key_bytes = usize::from(message.try_get_u16().ok()?);
    Some((flags, Event { database, name, key: message.split_off(..key_bytes)? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_decoded_only_if_it_is_complete() {
        let event = Event { database: Database::new(15).unwrap(), name: "rename_to", key: &[0; 4096] };
        let (flags, mut record) = (EventFlags::parse(b"KA").unwrap(), Vec::new());
        encode(flags, event, &mut record);
        assert!((0..record.len()).all(|end| decode(&mut &record[..end]).is_none()));
        let message = [&record[..], &GAP, &record].concat();
        let mut rest = &message[..];
        assert_eq!([decode(&mut rest), decode(&mut rest)], [Some((flags, event)), None]);
    }
}

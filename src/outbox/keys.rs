//! The outbox's rows in the hidden keyspace. Numbers are 8 bytes in big-endian order.
//!
//! | table | rest of the key | value |
//! |---|---|---|
//! | `30`: floors | node | the lowest lane number that may have undelivered operations |
//! | `31`: progress | node, lane number | the number of delivered operations |
//! | `32`: version vectors | 16 bytes of the key's hash; for a member or field, 16 bytes of its hash | `VersionVector` |
//! | `33`: the dead-letter queue | nothing | the lowest number that may be in use, and the next number |
//! | `34`: dead letters | number | `DeadLetter` |
//! | `35`: merge functions | name | Lua source |

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_node::serve::data::function_rows::merge_function_key;

const FLOORS: u8 = 0x30;
const PROGRESS: u8 = 0x31;
const VECTORS: u8 = 0x32;
const QUEUE: u8 = 0x33;
const LETTERS: u8 = 0x34;
const FUNCTIONS: u8 = 0x35;
const HASH_BYTES: usize = 16;

fn hidden(table: u8, parts: &[&[u8]]) -> Key {
    Key::FIRST_HIDDEN.sibling(&[&[table], &parts.concat()[..]].concat())
}

/// The range of all tables.
pub fn all() -> KeyRange {
    KeyRange::new(hidden(FLOORS, &[]), Some(hidden(FUNCTIONS + 1, &[])))
}

pub fn floor(node: u64) -> Key {
    hidden(FLOORS, &[&node.to_be_bytes()])
}

pub fn progress(node: u64, lane: u64) -> Key {
    let key = hidden(PROGRESS, &[&node.to_be_bytes(), &lane.to_be_bytes()]);
    if planted(Bug::ProgressInUserKeys) { Key::FIRST_USER.sibling(key.name()) } else { key }
}

/// The version vector of a key, or of one of its members or fields.
pub fn vector(key: &Key, element: Option<&[u8]>) -> Key {
    let (key, element) = (blake3::hash(key.as_bytes()), element.map(blake3::hash));
    let element = element.as_ref().map_or(&[][..], |hash| &hash.as_bytes()[..HASH_BYTES]);
    hidden(VECTORS, &[&key.as_bytes()[..HASH_BYTES], element])
}

pub fn queue() -> Key {
    hidden(QUEUE, &[])
}

pub fn letter(number: u64) -> Key {
    hidden(LETTERS, &[&number.to_be_bytes()])
}

pub fn function(name: &str) -> Key {
    merge_function_key(name)
}

/// The range from `first` to `last`, including the pages of a collection at `last`.
pub fn with_pages(first: &Key, last: &Key) -> KeyRange {
    KeyRange::new(first.clone(), Some(last.page(u64::MAX, u64::MAX)))
}

pub(crate) fn encode_numbers(numbers: &[u64]) -> Bytes {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

/// The number at this position of a value, or 0 if the value is shorter.
pub(crate) fn decode_number(value: &[u8], position: usize) -> u64 {
    value.as_chunks::<8>().0.get(position).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

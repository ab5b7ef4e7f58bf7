//! Abbreviated keys for the memtable's B-tree: the leading bytes are stored inline and compared as integers.
//!
//! With millions of keys stored out of line, cache misses during comparisons took half of the time needed to publish
//! applied rows. Here only keys that share all their inline bytes follow a pointer.

/// The number of leading bytes of a key that are stored inline.
pub const INLINE_KEY_BYTES: usize = 23;

/// A key in a form that sorts exactly as its bytes do.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OrderKey {
    /// The leading bytes, padded with zeros, and then their number, which distinguishes padding from zero bytes.
    head: (u64, u64, u64),
    tail: Box<[u8]>,
}

impl OrderKey {
    pub fn new(key: &[u8]) -> OrderKey {
        let (leading, tail) = key.split_at(key.len().min(INLINE_KEY_BYTES));
        let mut head = [[0; 8]; 3];
        let bytes = head.as_flattened_mut();
        bytes[..leading.len()].copy_from_slice(leading);
        bytes[INLINE_KEY_BYTES] = leading.len() as u8;
        OrderKey { head: head.map(u64::from_be_bytes).into(), tail: tail.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_as_their_bytes_do() {
        let endings: [&[u8]; 7] = [b"", b"\0", b"\0\0", b"\0\x01", b"\x01", b"\x17", b"\xff"];
        let stems = (0..=INLINE_KEY_BYTES + 2).flat_map(|length| [0, 1, 0xff].map(|byte| vec![byte; length]));
        let keys = Vec::from_iter(stems.flat_map(|stem| endings.map(|ending| [&stem[..], ending].concat())));
        for one in &keys {
            for other in &keys {
                assert_eq!(
                    OrderKey::new(one).cmp(&OrderKey::new(other)),
                    one.cmp(other),
                    "{one:?}, {other:?}"
                );
            }
        }
    }
}

//! Suffix truncation of split keys, as in a prefix B-tree.
//!
//! Every client receives all shard boundaries, and a key can be a secret, such as a session ID. A boundary is therefore the
//! shortest prefix that divides a shard well enough. It reveals what all keys near it have in common, and one more
//! character. For example, random keys under `session:` are divided at `session:8`.

use bytes::Bytes;

use crate::data::key::{KEY_MAX_BYTES, Key};

/// A shard's halves may each differ from the ideal by its total weight divided by this.
pub const TOLERANCE_DIVISOR: u64 = 10;

/// The boundaries between adjacent keys of a sample, each with the weight of the keys below it.
pub struct Boundaries<'a>(Vec<(u64, &'a [u8])>);

impl<'a> Boundaries<'a> {
    /// `sorted` has stored keys in ascending order, each with the total weight of the preceding ones. Keys can repeat.
    pub fn new(sorted: impl Iterator<Item = (u64, &'a [u8])> + Clone) -> Boundaries<'a> {
        let pairs = sorted.clone().zip(sorted.skip(1)).filter(|((_, below), (_, key))| below != key);
        Boundaries(pairs.map(|((_, below), (weight, key))| (weight, separator(below, key))).collect())
    }

    /// Returns the shortest boundary whose weight is within `tolerance` of `target`, or else the nearest one. `None` if
    /// the sample has fewer than two distinct keys.
    pub fn shortest_near(&self, target: u64, tolerance: u64) -> Option<Key> {
        let all = self.0.iter().map(|(weight, key)| (weight.abs_diff(target), *key));
        let (_, key) = all.min_by_key(|(distance, key)| (tolerance.max(*distance), key.len(), *distance))?;
        Key::from_internal(Bytes::copy_from_slice(key)).ok()
    }
}

/// Returns the shortest prefix of `key` that is greater than `below`, which must be less than `key`.
pub fn shorten(key: &Key, below: &Key) -> Key {
    key.sibling(&separator(below.as_bytes(), key.as_bytes())[1..])
}

fn separator<'a>(below: &[u8], key: &'a [u8]) -> &'a [u8] {
    let common = key.iter().zip(below).take_while(|(one, other)| one == other).count();
    // The keyspace byte and one byte of the name always stay, and text is cut only between characters.
    let end = (common.max(1) + 1).min(key.len());
    let end = str::from_utf8(key).map_or(end, |text| text.ceil_char_boundary(end));
    // Only a whole page key may exceed the length limit.
    if end > KEY_MAX_BYTES + 1 { key } else { &key[..end] }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    fn middle(names: &[&str], tolerance: u64) -> Option<Key> {
        let keys = Vec::from_iter(names.iter().copied().map(key));
        Boundaries::new((0..).zip(keys.iter().map(Key::as_bytes)))
            .shortest_near(keys.len() as u64 / 2, tolerance)
    }

    #[test]
    fn boundary_is_the_shortest_within_the_tolerance() {
        let names = ["a:one", "a:two", "b:secret:1", "b:secret:2", "b:secret:3", "b:secret:4"];
        assert_eq!(middle(&names, 0), Some(key("b:secret:2")));
        assert_eq!(middle(&names, 1), Some(key("b")));
        assert_eq!(middle(&["a", "hot", "hot", "hot", "hot", "hot"], 0), Some(key("h")));
        assert_eq!(middle(&["hot", "hot"], 9), None);
    }

    #[test]
    fn shortened_key_is_valid_and_keeps_whole_characters() {
        assert_eq!(shorten(&key("abc"), &key("a")), key("ab"));
        assert_eq!(shorten(&key("a\u{f6}c"), &key("a\u{e4}c")), key("a\u{f6}"));
        assert_eq!(
            shorten(&Key::FIRST_HIDDEN.sibling(b"\x10a"), &key("z")),
            Key::FIRST_HIDDEN.sibling(b"\x10")
        );
        let longest = key(&"k".repeat(KEY_MAX_BYTES));
        assert_eq!(shorten(&longest.page(7, 1 << 20), &longest.page(7, 0)), longest.page(7, 1 << 20));
    }
}

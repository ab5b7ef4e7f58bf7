//! The key layout of a benchmark: numbered keys under a prefix.
//!
//! `PREFIXk000000000042` holds a value, `PREFIXn000000000042` holds a counter, and `PREFIXloaded` records
//! which values were loaded. The two groups of bank accounts sort before and after all of these, so that a
//! split at any of these keys puts the groups in different shards. Every key starts with the prefix, and keys
//! sort by number. This module only computes names; it stores no keys.

use std::io::Write as _;

use bytes::Bytes;
use nodenomad_model::data::key::{Key, KeyRange};

use crate::output::failure::Failure;
use crate::output::format;

/// Number of digits in a key's number.
const DIGITS: usize = 12;
/// Maximum prefix length, in bytes.
const PREFIX_MAX_BYTES: usize = 1_024;

/// The kind of data that a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyFamily {
    /// A value that identifies the write that produced it.
    Values = b'k' as isize,
    /// A decimal counter.
    Numbers = b'n' as isize,
    /// The balance of an account in the first group.
    Accounts = b'a' as isize,
    /// The balance of an account in the second group. Each transfer is between the two groups.
    OtherAccounts = b'z' as isize,
}

/// Builds and parses the key names of a benchmark.
#[derive(Clone, Debug)]
pub struct KeySpace {
    prefix: Bytes,
}

impl KeySpace {
    /// Creates the key space under `prefix`. The prefix must not be empty, or the benchmark would write among
    /// application keys.
    pub fn new(prefix: &[u8]) -> Result<KeySpace, Failure> {
        let invalid =
            |why: &str| Err(Failure::usage("invalid --prefix").because(why).hint("--prefix bench/"));
        match prefix.len() {
            0 => invalid("with an empty prefix, the benchmark would write among your other keys"),
            length if length > PREFIX_MAX_BYTES => invalid("the prefix is longer than 1,024 bytes"),
            _ => Ok(KeySpace { prefix: format::validate_user_key(prefix)? }),
        }
    }

    /// Returns the key space whose prefix is this prefix followed by `suffix`.
    pub fn nested(&self, suffix: &str) -> Result<KeySpace, Failure> {
        KeySpace::new(&[&self.prefix[..], suffix.as_bytes()].concat())
    }

    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Clears the buffer and writes the name of a key into it.
    pub fn write_name(&self, family: KeyFamily, number: u64, into: &mut Vec<u8>) {
        into.clear();
        into.extend_from_slice(&self.prefix);
        into.push(family as u8);
        write!(into, "{number:0DIGITS$}").expect("writing to a Vec cannot fail");
    }

    /// Returns the name of a key.
    pub fn key(&self, family: KeyFamily, number: u64) -> Bytes {
        let mut name = Vec::with_capacity(self.prefix.len() + 1 + DIGITS);
        self.write_name(family, number, &mut name);
        name.into()
    }

    /// Parses the number from a key name. Returns `None` if the key is not in this family.
    pub fn number(&self, family: KeyFamily, name: &[u8]) -> Option<u64> {
        let digits = name.strip_prefix(&self.prefix[..])?.strip_prefix(&[family as u8])?;
        let plain = digits.len() == DIGITS && digits.iter().all(u8::is_ascii_digit);
        std::str::from_utf8(digits).ok().filter(|_| plain)?.parse().ok()
    }

    /// Returns the key that records what was loaded.
    pub fn marker_key(&self) -> Bytes {
        [&self.prefix[..], b"loaded"].concat().into()
    }

    /// Returns the range of all keys in a family.
    pub fn range(&self, family: KeyFamily) -> KeyRange {
        let prefix = [&self.prefix[..], &[family as u8]].concat();
        KeyRange::with_prefix(&prefix).expect("a validated prefix plus one letter is a valid prefix")
    }

    /// Returns the range of a family's keys starting at `number`.
    pub fn range_from(&self, family: KeyFamily, number: u64) -> KeyRange {
        let start = Key::from_name(&self.key(family, number))
            .expect("a validated prefix plus a short suffix is a valid key");
        KeyRange { start, ..self.range(family) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::exit::Exit;

    #[test]
    fn names_sort_by_number_and_can_be_read_back() {
        let keys = KeySpace::new(b"bench/").unwrap();
        assert_eq!(keys.key(KeyFamily::Values, 42), "bench/k000000000042");
        assert!(keys.key(KeyFamily::Values, 9) < keys.key(KeyFamily::Values, 10));
        let mut name = b"old".to_vec();
        keys.write_name(KeyFamily::Numbers, 7, &mut name);
        assert_eq!(name, b"bench/n000000000007");
        assert_eq!(keys.number(KeyFamily::Numbers, &name), Some(7));
        for foreign in
            [&b"bench/k000000000007"[..], b"bench/n7", b"bench/n00000000000x", b"n000000000007", b""]
        {
            assert_eq!(keys.number(KeyFamily::Numbers, foreign), None, "{foreign:?}");
        }
    }

    #[test]
    fn range_contains_only_its_family() {
        let keys = KeySpace::new(b"b").unwrap();
        let is_in = |range: &KeyRange, name: &[u8]| range.contains(&Key::from_name(name).unwrap());
        let family_range = keys.range(KeyFamily::Values);
        assert!(
            is_in(&family_range, &keys.key(KeyFamily::Values, 0))
                && !is_in(&family_range, &keys.key(KeyFamily::Numbers, 0))
        );
        assert!(!is_in(&family_range, &keys.marker_key()));
        let tail = keys.range_from(KeyFamily::Values, 5);
        assert!(
            is_in(&tail, &keys.key(KeyFamily::Values, 5)) && !is_in(&tail, &keys.key(KeyFamily::Values, 4))
        );
    }

    #[test]
    fn invalid_prefixes_are_rejected() {
        assert_eq!(KeySpace::new(b"").unwrap_err().exit, Exit::Usage);
        assert_eq!(KeySpace::new(&[b'x'; 2_000]).unwrap_err().exit, Exit::Usage);
        assert_eq!(KeySpace::new(b"_/bench").unwrap_err().exit, Exit::Forbidden);
        assert!(KeySpace::new(b"_").is_ok() && KeySpace::new(b"\xff/").is_ok());
    }
}

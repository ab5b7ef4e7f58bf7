//! Key encoding, databases and key ranges.
//!
//! An internal key is a keyspace byte followed by the key's *name*, the bytes that the user gave. System keys
//! therefore sort before all user keys, and more keyspaces can be added. Names that start with `_/` denote
//! system keys.
//!
//! | first byte | holds |
//! |---|---|
//! | `00` | cluster metadata |
//! | `10` | user keys: database 0 |
//! | `11` to `1f` | databases 1 to 15 |
//! | `20` | the hidden keyspace |
//!
//! In a request, a range without an end reaches only to the end of database 0.
//!
//! ## The hidden keyspace
//!
//! Gateways keep their own rows in the hidden keyspace, so that they can write them in the same transaction as a
//! user's keys. These are ordinary rows in ordinary shards, but no permission covers them, and scans, watches,
//! checksums and backups end before them ([`KeyRange::without_hidden`]). The second byte selects a table:
//!
//! | table | rest of the key |
//! |---|---|
//! | `01`: idempotency keys | 16 bytes of the hash of the user's name, and the 32-byte digest of the user's key |
//! | `10`: index entries | see the module `index` of the crate `nodenomad-schema` |
//! | `30` to `35`: available writes | see the module `keys` of the crate `nodenomad-outbox` |
//! | `48`: Redis functions | see the module `function_store` of the crate `nodenomad-gateway` |
//! | `60`: materialized views | see [`super::materialized`] |
//! | `61`: positions of feeds | see [`crate::jobs::named_feed`] |
//! | `70`, `71`: data jobs | see [`crate::jobs::data_job`] |

use bytes::Bytes;
use data_encoding::HEXLOWER;

/// Maximum length of a user key, in bytes.
pub const KEY_MAX_BYTES: usize = 4096;
/// Length of the suffix that turns a collection's key into a page key: a zero byte, the generation and the
/// page number.
const PAGE_SUFFIX_BYTES: usize = 17;
/// Default maximum size of a value, in bytes.
pub const VALUE_DEFAULT_MAX_BYTES: usize = VALUE_MAX_BYTES;
/// Upper limit of the configurable maximum size of a value, in bytes.
pub const VALUE_MAX_BYTES: usize = 16 << 20;
/// The prefix of the names of system keys.
pub const SYSTEM_PREFIX: &[u8] = b"_/";

const SYSTEM: u8 = 0x00;
const USER: u8 = 0x10;
const LAST_USER: u8 = 0x1f;
/// The hidden keyspace. This byte alone is also the exclusive end of the last database.
const HIDDEN: u8 = 0x20;
/// The hidden table of idempotency keys.
const IDEMPOTENCY_TABLE: u8 = 0x01;
/// Number of bytes of the hash of a user's name in an idempotency key.
const USER_HASH_BYTES: usize = 16;

/// A numbered, independent namespace of user keys. The default database is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Database(u8);

/// A key in its stored form: a keyspace byte followed by the name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

/// A half-open range of keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyRange {
    /// The first key, inclusive.
    pub start: Key,
    /// The end, exclusive; `None` if the range is unbounded.
    pub end: Option<Key>,
}

/// The reason why bytes are not a valid key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty.
    #[error("a key must have at least one byte")]
    Empty,
    /// The key is longer than [`KEY_MAX_BYTES`].
    #[error("the key has {bytes} bytes; the maximum is {KEY_MAX_BYTES}")]
    TooLong {
        /// The length of the rejected key.
        bytes: usize,
    },
    /// The first byte of an internal key is not a known keyspace.
    #[error("invalid internal key: unknown keyspace")]
    Keyspace,
}

impl Database {
    /// The number of databases.
    pub const COUNT: u8 = LAST_USER - USER + 1;

    /// Returns the database with this number, or `None` if the number is too large.
    pub fn new(number: u8) -> Option<Database> {
        (number < Database::COUNT).then_some(Database(number))
    }

    /// Returns the number of the database.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns the internal key for `name` in this database.
    pub fn key(self, name: &[u8]) -> Result<Key, KeyError> {
        let key = Key::from_name(name)?;
        Ok(if self.0 == 0 { key } else { Key::prefixed(USER + self.0, name) })
    }

    /// Returns the range of all keys in this database.
    pub fn range(self) -> KeyRange {
        let start = Key(Bytes::copy_from_slice(&[USER + self.0]));
        KeyRange::new(start, None).within_keyspace()
    }

    /// Returns the range of the keys in this database whose names start with `prefix`.
    pub fn with_prefix(self, prefix: &[u8]) -> Result<KeyRange, KeyError> {
        if prefix.is_empty() {
            return Ok(self.range());
        }
        Ok(KeyRange::starting_with(self.key(prefix)?))
    }
}

impl Key {
    /// The smallest key, where the meta shard starts.
    pub const FIRST: Key = Key(Bytes::from_static(&[SYSTEM]));
    /// The smallest user key, where the first user shard starts.
    pub const FIRST_USER: Key = Key(Bytes::from_static(&[USER]));
    /// The smallest hidden key, where the user keys end.
    pub const FIRST_HIDDEN: Key = Key(Bytes::from_static(&[HIDDEN]));

    /// Returns the internal key for `name`: a system key if the name starts with `_/`, otherwise a key in
    /// database 0.
    pub fn from_name(name: &[u8]) -> Result<Key, KeyError> {
        match name.len() {
            0 => Err(KeyError::Empty),
            bytes if bytes > KEY_MAX_BYTES => Err(KeyError::TooLong { bytes }),
            _ if name.starts_with(SYSTEM_PREFIX) => Ok(Key::prefixed(SYSTEM, name)),
            _ => Ok(Key::prefixed(USER, name)),
        }
    }

    /// Validates a key in its stored form, such as one received from the network.
    pub fn from_internal(bytes: Bytes) -> Result<Key, KeyError> {
        match bytes.first() {
            None => Err(KeyError::Empty),
            Some(&(SYSTEM | USER..=HIDDEN)) if bytes.len() <= KEY_MAX_BYTES + 1 => Ok(Key(bytes)),
            Some(&(USER..=LAST_USER)) if is_valid_long_key(&bytes) => Ok(Key(bytes)),
            Some(&(SYSTEM | USER..=HIDDEN)) => Err(KeyError::TooLong { bytes: bytes.len() }),
            Some(_) => Err(KeyError::Keyspace),
        }
    }

    /// Returns the hidden key of the row that records a request of `user`. `digest` is the hash of the
    /// idempotency key that the user chose. A caller without a name is the user `""`.
    pub fn idempotency(user: &str, digest: &[u8; 32]) -> Key {
        let user = blake3::hash(user.as_bytes());
        Key([&[HIDDEN, IDEMPOTENCY_TABLE], &user.as_bytes()[..USER_HASH_BYTES], digest].concat().into())
    }

    /// Returns true if `stored` is the stored form of one of the idempotency keys of `user`.
    pub fn is_idempotency_key_of(stored: &[u8], user: &str) -> bool {
        Key::is_hidden_bytes(stored)
            && stored.last_chunk().is_some_and(|digest| Key::idempotency(user, digest).as_bytes() == stored)
    }

    fn prefixed(space: u8, name: &[u8]) -> Key {
        let mut bytes = Vec::with_capacity(name.len() + 1);
        bytes.push(space);
        bytes.extend_from_slice(name);
        Key(bytes.into())
    }

    /// Returns the smallest key that is greater than this key.
    pub fn successor(&self) -> Key {
        let mut bytes = Vec::with_capacity(self.0.len() + 1);
        bytes.extend_from_slice(&self.0);
        bytes.push(0);
        Key(bytes.into())
    }

    /// Returns the key for `name` in the same keyspace as this key.
    pub fn in_same_keyspace(&self, name: &[u8]) -> Result<Key, KeyError> {
        let key = Key::from_name(name)?;
        Ok(if self.is_before_database_1() { key } else { Key::prefixed(self.0[0], name) })
    }

    /// Like [`Key::in_same_keyspace`], but without validation, for a name that was read from that keyspace.
    /// The name can be that of a page.
    pub fn sibling(&self, name: &[u8]) -> Key {
        Key::prefixed(self.0[0], name)
    }

    /// Returns the key's database, or `None` for a system key or a hidden key.
    pub fn database(&self) -> Option<Database> {
        self.0[0].checked_sub(USER).and_then(Database::new)
    }

    /// Returns true for a system key or a key of database 0.
    pub fn is_before_database_1(&self) -> bool {
        self.0[0] <= USER
    }

    /// Returns the stored form.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the stored form without copying it.
    pub fn to_bytes(&self) -> Bytes {
        self.0.clone()
    }

    /// Returns the key of a page of the collection that is stored at this key. `generation` identifies one
    /// instance of the collection. It is random, so that user keys do not collide with page keys by accident,
    /// and pages left over from an earlier collection are never mistaken for current ones.
    pub fn page(&self, generation: u64, page: u64) -> Key {
        let parts = [&self.0[..], &[0], &generation.to_be_bytes(), &page.to_be_bytes()];
        Key(parts.concat().into())
    }

    /// Returns the range of all pages of one generation of this key's collection.
    pub fn pages(&self, generation: u64) -> KeyRange {
        KeyRange::new(self.page(generation, 0), Some(self.page(generation, u64::MAX)))
    }

    /// If this is a page key, returns the key and the generation of its collection.
    pub fn owner_of_page(&self) -> Option<(Key, u64)> {
        let owner_bytes = self.0.len().checked_sub(PAGE_SUFFIX_BYTES).filter(|bytes| *bytes > 1)?;
        let (owner, suffix) = (self.0.slice(..owner_bytes), &self.0[owner_bytes..]);
        let generation = suffix.get(1..9)?.try_into().ok().map(u64::from_be_bytes)?;
        (suffix[0] == 0).then_some((Key(owner), generation))
    }

    /// If this is a page key, returns the page number.
    pub fn page_number(&self) -> Option<u64> {
        self.owner_of_page()?;
        self.0.last_chunk().map(|number| u64::from_be_bytes(*number))
    }

    /// Returns the key's name, without the keyspace byte.
    pub fn name(&self) -> &[u8] {
        &self.0[1..]
    }

    /// Returns the key's name without copying it.
    pub fn to_name(&self) -> Bytes {
        self.0.slice(1..)
    }

    /// Returns true for keys of the cluster metadata.
    pub fn is_system(&self) -> bool {
        self.0[0] == SYSTEM
    }

    /// Returns true for keys of the hidden keyspace.
    pub fn is_hidden(&self) -> bool {
        Key::is_hidden_bytes(&self.0)
    }

    /// Like [`Key::is_hidden`], for a stored form that has not been validated.
    pub fn is_hidden_bytes(stored: &[u8]) -> bool {
        stored.first() == Some(&HIDDEN)
    }

    /// Returns the name under which operators see this key, for example as the bound of a shard. A hidden key
    /// appears as `_/hidden/` and its bytes in hexadecimal, which is not the name of any key in database 0.
    pub fn display_name(&self) -> Bytes {
        match self.is_hidden() {
            true => format!("_/hidden/{}", HEXLOWER.encode(self.name())).into(),
            false => self.to_name(),
        }
    }
}

/// Returns true if a key that exceeds the length limit is nevertheless valid: it is a page key, or the end of
/// the range that contains only a key of maximum length.
fn is_valid_long_key(bytes: &[u8]) -> bool {
    match bytes.len().saturating_sub(KEY_MAX_BYTES + 1) {
        1 if bytes.ends_with(&[0]) => true,
        more => more <= PAGE_SUFFIX_BYTES && bytes[bytes.len() - PAGE_SUFFIX_BYTES] == 0,
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0.escape_ascii())
    }
}

impl KeyRange {
    /// Creates the range from `start` (inclusive) to `end` (exclusive). An `end` of `None` means unbounded.
    pub fn new(start: Key, end: Option<Key>) -> KeyRange {
        KeyRange { start, end }
    }

    /// Returns the range that contains only `key`.
    pub fn of(key: &Key) -> KeyRange {
        KeyRange::new(key.clone(), Some(key.successor()))
    }

    /// Returns the range of all user keys, in all databases. It is unbounded, like the range of the last shard.
    pub fn user() -> KeyRange {
        KeyRange::new(Key::FIRST_USER, None)
    }

    /// Returns the range of all system keys, which is the meta shard's range.
    pub fn system() -> KeyRange {
        KeyRange::new(Key::FIRST, Some(Key::FIRST_USER))
    }

    /// If the range is unbounded, ends it at the end of the keyspace in which it starts.
    pub fn within_keyspace(self) -> KeyRange {
        let next_keyspace = match self.start.0[0] {
            SYSTEM => USER,
            space => space.saturating_add(1),
        };
        let end = self.end.unwrap_or_else(|| Key(Bytes::copy_from_slice(&[next_keyspace])));
        KeyRange::new(self.start, Some(end))
    }

    /// Ends the range at the start of the hidden keyspace, unless it ends earlier.
    pub fn without_hidden(self) -> KeyRange {
        let end = self.end.filter(|end| !end.is_hidden()).unwrap_or(Key::FIRST_HIDDEN);
        KeyRange::new(self.start, Some(end))
    }

    /// Encodes the end of the range for the wire. The end of database 0 is sent as unbounded (empty), as it
    /// was before other databases existed.
    pub fn end_to_wire(&self) -> Bytes {
        let ends_database_0 = |end: &&Key| end.as_bytes() == [USER + 1];
        let end = self.end.as_ref().filter(|end| !ends_database_0(end));
        end.map(Key::to_bytes).unwrap_or_default()
    }

    /// Returns the range of the keys in database 0, or of the system keys, whose names start with `prefix`.
    pub fn with_prefix(prefix: &[u8]) -> Result<KeyRange, KeyError> {
        if prefix.is_empty() {
            return Ok(KeyRange::user());
        }
        Ok(KeyRange::starting_with(Key::from_name(prefix)?))
    }

    fn starting_with(start: Key) -> KeyRange {
        let mut end = start.0.to_vec();
        while end.last() == Some(&0xff) {
            end.pop();
        }
        let last = end.last_mut().expect("the keyspace byte is below 0xff");
        *last += 1;
        KeyRange::new(start, Some(Key(end.into())))
    }

    /// Returns true if the range contains `key`.
    pub fn contains(&self, key: &Key) -> bool {
        *key >= self.start && self.end.as_ref().is_none_or(|end| key < end)
    }

    /// Like [`KeyRange::contains`], for a key in its stored form.
    pub fn contains_stored(&self, key: &[u8]) -> bool {
        key >= self.start.as_bytes() && self.end.as_ref().is_none_or(|end| key < end.as_bytes())
    }

    /// Returns true if the range contains no key.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Returns the range of the keys that are in both ranges.
    pub fn intersection(&self, other: &KeyRange) -> KeyRange {
        let end = match (&self.end, &other.end) {
            (Some(a), Some(b)) => Some(a.min(b).clone()),
            (a, b) => a.clone().or_else(|| b.clone()),
        };
        KeyRange::new(self.start.clone().max(other.start.clone()), end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn system_keys_sort_first() {
        let system = Key::from_name(b"_/nodes/1").unwrap();
        let user = Key::from_name(b"\x00").unwrap();
        assert!(system < user && system.is_system() && !user.is_system());
        assert!(KeyRange::system().contains(&system) && !KeyRange::system().contains(&user));
        assert!(KeyRange::user().contains(&user) && !KeyRange::user().contains(&system));
    }

    #[test]
    fn database_ranges_are_adjacent() {
        let all: Vec<Database> = (0..=u8::MAX).filter_map(Database::new).collect();
        assert_eq!(all.len(), 16);
        for pair in all.windows(2) {
            assert_eq!(pair[0].range().end, Some(pair[1].range().start));
            let (a, b) = (pair[0].key(b"\xff").unwrap(), pair[1].key(b"\x00").unwrap());
            assert!(a < b && pair[0].range().contains(&a) && !pair[0].range().contains(&b));
            assert_eq!((b.in_same_keyspace(b"x"), b.name()), (pair[1].key(b"x"), &b"\x00"[..]));
            assert_eq!(b.database(), Some(pair[1]));
            assert!(pair[1].with_prefix(b"\x00").unwrap().contains(&b));
        }
        for database in all {
            let end = database.range().end.unwrap();
            assert_eq!(
                Key::from_internal(end.to_bytes()),
                Ok(end),
                "the end of the range is a valid internal key"
            );
        }
        assert_eq!(
            Database::default().range().end_to_wire(),
            Bytes::new(),
            "the end of database 0 is implicit"
        );
        assert_eq!(KeyRange::user().within_keyspace(), Database::default().range());
        assert_eq!(KeyRange::new(Key::FIRST, None).within_keyspace(), KeyRange::system());
    }

    #[test]
    fn hidden_keys_are_outside_every_database() {
        let key = Key::idempotency("alice", &[0xff; 32]);
        assert!(key.is_hidden() && !key.is_system() && !key.is_before_database_1());
        assert_eq!(key.database(), None);
        assert_eq!(Key::from_internal(key.successor().to_bytes()), Ok(key.successor()));
        for database in (0..Database::COUNT).filter_map(Database::new) {
            assert!(!database.range().contains(&key) && !database.key(key.as_bytes()).unwrap().is_hidden());
            assert!(!database.with_prefix(b"\xff").unwrap().contains(&key));
            assert_eq!(database.range().without_hidden(), database.range());
        }
        for end in [None, Some(key.successor())] {
            let visible = KeyRange::new(Key::FIRST_USER, end).without_hidden();
            assert_eq!(visible.end, Some(Key::FIRST_HIDDEN));
        }
        assert!(KeyRange::of(&key).without_hidden().is_empty());
        assert_eq!(Key::from_internal(Bytes::from_static(b"\x21")), Err(KeyError::Keyspace));
    }

    #[test]
    fn idempotency_key_belongs_to_one_user() {
        let key = Key::idempotency("alice", &[7; 32]);
        assert!(Key::is_idempotency_key_of(key.as_bytes(), "alice"));
        assert!(["", "alic", "bob"].iter().all(|user| !Key::is_idempotency_key_of(key.as_bytes(), user)));
        for other in [key.successor().as_bytes(), &key.as_bytes()[..49], &key.as_bytes()[..18], b""] {
            assert!(!Key::is_idempotency_key_of(other, "alice"));
        }
    }

    #[test]
    fn idempotency_key_format_is_stable() {
        // The user's part is the start of the BLAKE3 hash of the empty string.
        let expected = format!("_/hidden/01af1349b9f5f9a1a6a0404dea36dcc949{}", "07".repeat(32));
        assert_eq!(Key::idempotency("", &[7; 32]).display_name(), expected);
        assert_eq!(Key::from_name(b"a").unwrap().display_name(), "a");
    }

    #[test]
    fn page_keys_sort_directly_after_their_collection() {
        let owner = Key::from_name(b"queue").unwrap();
        let page = owner.page(7, 3);
        assert!(page > owner && page < Key::from_name(b"queue\x01").unwrap());
        assert_eq!(page.owner_of_page(), Some((owner.clone(), 7)));
        assert!(owner.pages(7).contains(&page) && !owner.pages(8).contains(&page));
        assert_eq!(owner.owner_of_page(), None);
        let longest = Key::from_name(&[b'k'; KEY_MAX_BYTES]).unwrap().page(1, 2);
        assert_eq!(
            Key::from_internal(longest.to_bytes()),
            Ok(longest),
            "the longest page key is a valid internal key"
        );
    }

    #[test]
    fn lengths_are_bounded() {
        assert_eq!(Key::from_name(b""), Err(KeyError::Empty));
        assert!(Key::from_name(&[b'k'; KEY_MAX_BYTES]).is_ok());
        assert!(matches!(Key::from_name(&[b'k'; KEY_MAX_BYTES + 1]), Err(KeyError::TooLong { .. })));
        let longest = KeyRange::of(&Key::from_name(&[b'k'; KEY_MAX_BYTES]).unwrap()).end.unwrap();
        assert_eq!(
            Key::from_internal(longest.to_bytes()),
            Ok(longest),
            "the longest key has a valid single-key range"
        );
        let longer = [Key::FIRST_USER.as_bytes(), &[b'k'; KEY_MAX_BYTES + 1]].concat();
        assert!(matches!(Key::from_internal(longer.into()), Err(KeyError::TooLong { .. })));
        assert_eq!(Key::from_internal(Bytes::from_static(b"\x77x")), Err(KeyError::Keyspace));
    }

    proptest! {
        #[test]
        fn prefix_range_contains_exactly_the_keys_with_the_prefix(prefix in prop::collection::vec(any::<u8>(), 1..6),
                                                       name in prop::collection::vec(any::<u8>(), 1..8)) {
            prop_assume!(prefix.starts_with(SYSTEM_PREFIX) == name.starts_with(SYSTEM_PREFIX));
            let range = KeyRange::with_prefix(&prefix).unwrap();
            let key = Key::from_name(&name).unwrap();
            prop_assert_eq!(range.contains(&key), name.starts_with(&prefix));
        }

        #[test]
        fn keys_sort_in_the_order_of_their_names(a in prop::collection::vec(any::<u8>(), 1..8),
                                           b in prop::collection::vec(any::<u8>(), 1..8)) {
            prop_assume!(!a.starts_with(SYSTEM_PREFIX) && !b.starts_with(SYSTEM_PREFIX));
            let (ka, kb) = (Key::from_name(&a).unwrap(), Key::from_name(&b).unwrap());
            prop_assert_eq!(ka.cmp(&kb), a.cmp(&b));
            prop_assert!(ka.successor() > ka);
        }
    }
}

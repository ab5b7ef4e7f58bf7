//! Distributed locks with a first-come, first-served queue, stored in ordinary keys.
//!
//! | key | value | expires |
//! |---|---|---|
//! | `/locks/NAME` | the holder's [`Ticket`]; any other value is a holder that does not queue | with the holder's entry |
//! | `/locks/NAME` `\0` ticket number, holder | one [`Entry`] for each contender, including the holder | after the contender's TTL |
//! | `/locks/NAME` `\0` | the *floor*: a ticket number below which the queue is not read | after [`FLOOR_TTL`] |
//!
//! All keys start with the lock's key, so every permission for that key covers them. A name has no zero byte, so the
//! keys of two locks never mix. The exception is a name above [`SHORT_NAME_MAX_BYTES`], which leaves no space for a
//! suffix: in the keys of its queue, a hash replaces the end of the name.
//!
//! **Mutual exclusion** rests on the lock's key alone: it is written only if it is absent or names the writer. The queue
//! decides only who is next. The fencing token is the timestamp of the write that granted the lock.
//!
//! **Order.** A ticket number is a fresh timestamp, so joining needs no counter and conflicts with no other contender.
//! A waiter watches the entry before its own until that entry is *granted*, and then the lock's key. A hand-over thus
//! wakes two waiters, however long the queue is.
//!
//! **Hand-over.** One transaction deletes the holder's entry, marks the first waiter's entry as granted, and writes its
//! ticket into the lock's key. The new holder learns this from its watch, without a read. The key expires with the entry,
//! so a dead waiter blocks no longer than its TTL. The transaction's read set covers the queue up to that entry, so no
//! waiter is left watching an entry before it.
//!
//! **Broken locks.** If the lock's key disappears in another way, the first waiter takes the lock itself. A granted entry
//! that the lock's key does not name belongs to a former holder. It has no place in the queue, and is never granted
//! again, so the lock's key never returns to an earlier value.
//!
//! **The floor.** Each hand-over leaves a tombstone at the front of the queue, and a scan would slow down with every one
//! of them. Hand-overs therefore raise the floor ([`raised_floor`]), but never past an entry, and never to within
//! [`FLOOR_LAG_MS`] of the present. A contender that takes longer than that to join ([`may_be_below_floor`]) checks the
//! floor, and deletes it if it hides the new entry.
//!
//! ## Invariants and what guards each
//!
//! - The keys of different locks do not overlap: guarded by `tests::locks_with_similar_names_share_no_key`.
//! - The floor hides no entry: guarded by `tests::the_floor_stays_below_every_prompt_entry`,
//!   `cluster::locks::a_slow_contender_is_not_hidden_by_the_floor`.
//! - Waiters get the lock in the order of their arrival, and tokens increase: guarded by
//!   `cluster::locks::a_hundred_waiters_are_served_in_order_with_one_commit_each`.
//! - Deleting the lock's key frees the lock, and ends the acquisition permanently: guarded by
//!   `cluster::locks::deleting_the_key_frees_the_lock_at_once`.
//! - A holder learns of its loss before the next one starts, and its writes then fail: guarded by
//!   `cluster::locks::an_isolated_holder_is_told_first_and_its_token_is_refused`.

use std::time::Duration;

use bytes::Bytes;

use crate::clock::time::Timestamp;
use crate::data::key::{KEY_MAX_BYTES, Key, KeyRange};
use crate::jobs::data_job::RestoreChoice;

/// The prefix of the keys of all locks.
pub const PREFIX: &[u8] = b"/locks/";
/// The warning of a restore that leaves out locks; see [`spared_by`].
pub const SPARED_WARNING: &str = "locks are not restored, unless you name them with --prefix /locks/";
/// Maximum length of a holder ID, in bytes.
pub const HOLDER_MAX_BYTES: usize = 128;
/// Maximum length of a lock's name, in bytes.
pub const NAME_MAX_BYTES: usize = KEY_MAX_BYTES - PREFIX.len();
/// Maximum length of a name that fits into the key of every entry, in bytes. REST and gRPC accept no longer name.
pub const SHORT_NAME_MAX_BYTES: usize = NAME_MAX_BYTES - 1 - NUMBER_DIGITS - HOLDER_MAX_BYTES;
/// Maximum size of the value that a holder publishes, in bytes.
pub const PROCLAIMED_MAX_BYTES: usize = 16 << 10;
/// The number of entries from which a queue admits no further contender.
pub const CONTENDERS_MAX: usize = 1024;
/// The TTL of a lock or a registration, unless the caller chooses one.
pub const TTL_DEFAULT: Duration = Duration::from_secs(15);
/// The shortest TTL of a lock or a registration.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// The longest TTL of a lock or a registration.
pub const TTL_MAX: Duration = Duration::from_secs(3650 * 86_400);
/// How long the floor outlives the hand-over that wrote it. Without a floor, the whole queue is read.
pub const FLOOR_TTL: Duration = Duration::from_secs(60);
/// How far the floor stays behind the present, and the smallest step by which it rises, in milliseconds.
pub const FLOOR_LAG_MS: u64 = 100;

/// Timestamps are stored as this many hexadecimal digits, so that they sort as text.
const NUMBER_DIGITS: usize = 16;
/// Separates the holder from the ticket number in the value of a lock's key.
const NUMBER_MARK: &str = " #";

/// Why the arguments of a lock or a registration are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgumentError {
    /// See [`LockKeys::new`].
    #[error("the name of a lock must have 1 to {NAME_MAX_BYTES} bytes, and no zero byte")]
    Name,
    /// See [`check_holder`].
    #[error("a holder ID must have 1 to {HOLDER_MAX_BYTES} printable ASCII characters")]
    Holder,
    /// See [`check_ttl`].
    #[error("the time to live must be between one second and ten years")]
    Ttl,
    /// See [`check_proclaimed`].
    #[error("the value of a lock can have at most {PROCLAIMED_MAX_BYTES} bytes")]
    Value,
}

/// The keys of one lock.
#[derive(Clone, Debug)]
pub struct LockKeys {
    lock: Key,
    /// What the floor and the entries start with.
    stem: Key,
}

/// A contender's position in the queue. No two acquisitions have the same ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// A timestamp from just before the contender joined.
    pub number: Timestamp,
    /// The ID that the contender chose.
    pub holder: String,
}

/// The value of a contender's entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// Whether the contender has got the lock.
    pub is_granted: bool,
    /// The fencing token. The first renewal records it; until then it is the timestamp of the lock's key.
    pub token: Option<Timestamp>,
    /// What the contender publishes while it holds the lock.
    pub value: Bytes,
}

/// Returns the keys of all locks, if a restore or an undo of `range` selects some of them without naming them. It must
/// leave them alone, because an old state could take a lock from its holder, or bring back a finished acquisition.
pub fn spared_by(choice: &RestoreChoice, range: &KeyRange) -> Option<KeyRange> {
    let locks = KeyRange::with_prefix(PREFIX).expect("the prefix is a valid key");
    let mut requested = choice.ranges.iter().filter_map(|it| it.parse().ok()).chain([range.clone()]);
    let is_named = requested.any(|keys| keys.intersection(&locks) == keys);
    (!is_named && !choice.spans(&range.intersection(&locks)).iter().all(KeyRange::is_empty)).then_some(locks)
}

impl LockKeys {
    /// Validates the name of a lock.
    pub fn new(name: &[u8]) -> Result<LockKeys, ArgumentError> {
        if !(1..=NAME_MAX_BYTES).contains(&name.len()) || name.contains(&0) {
            return Err(ArgumentError::Name);
        }
        let lock = Key::FIRST_USER.sibling(&[PREFIX, name].concat());
        if name.len() <= SHORT_NAME_MAX_BYTES {
            return Ok(LockKeys { stem: lock.clone(), lock });
        }
        let hash = blake3::hash(name).to_hex();
        let stem =
            lock.sibling(&[PREFIX, &name[..SHORT_NAME_MAX_BYTES - hash.len()], hash.as_bytes()].concat());
        Ok(LockKeys { lock, stem })
    }

    /// Returns the key that exists while the lock is held.
    pub fn lock(&self) -> &Key {
        &self.lock
    }

    /// Returns the key of the floor.
    pub fn floor(&self) -> Key {
        self.stem.successor()
    }

    /// Returns the key of a contender's entry.
    pub fn entry(&self, ticket: &Ticket) -> Key {
        self.with_suffix(&format!("\0{}{}", format_number(ticket.number), ticket.holder))
    }

    /// Returns the ranges of all keys of the lock.
    pub fn ranges(&self) -> [KeyRange; 2] {
        [KeyRange::of(&self.lock), KeyRange::new(self.floor(), Some(self.with_suffix("\x01")))]
    }

    /// Returns the range of the entries whose ticket numbers are at least `floor`.
    pub fn queue(&self, floor: Timestamp) -> KeyRange {
        KeyRange::new(
            self.with_suffix(&format!("\0{}", format_number(floor))),
            Some(self.with_suffix("\x01")),
        )
    }

    /// The inverse of [`LockKeys::entry`], for the name of a key in the queue.
    pub fn ticket_of(&self, name: &[u8]) -> Option<Ticket> {
        let (number, holder) = name.get(self.stem.name().len() + 1..)?.split_at_checked(NUMBER_DIGITS)?;
        Ticket::parse(number, holder)
    }

    fn with_suffix(&self, suffix: &str) -> Key {
        self.stem.sibling(&[self.stem.name(), suffix.as_bytes()].concat())
    }
}

impl Ticket {
    /// Returns the value of the lock's key while this contender holds it. The holder comes first, for people who
    /// read the key.
    pub fn to_value(&self) -> Bytes {
        format!("{}{NUMBER_MARK}{}", self.holder, format_number(self.number)).into()
    }

    /// The inverse of [`Ticket::to_value`].
    pub fn from_value(value: &[u8]) -> Option<Ticket> {
        let (rest, number) = value.split_last_chunk::<NUMBER_DIGITS>()?;
        Ticket::parse(number, rest.strip_suffix(NUMBER_MARK.as_bytes())?)
    }

    fn parse(number: &[u8], holder: &[u8]) -> Option<Ticket> {
        let holder = str::from_utf8(holder).ok()?;
        check_holder(holder).ok()?;
        Some(Ticket { number: parse_number(number)?, holder: holder.to_owned() })
    }
}

impl Entry {
    /// Returns the stored form: `G` if granted and otherwise `W`, the token or zero, and the value.
    pub fn to_value(&self) -> Bytes {
        let state = if self.is_granted { 'G' } else { 'W' };
        let head = format!("{state}{}", format_number(self.token.unwrap_or_default()));
        [head.as_bytes(), &self.value[..]].concat().into()
    }

    /// The inverse of [`Entry::to_value`]. A malformed entry is a waiter without a value.
    pub fn from_value(stored: &Bytes) -> Entry {
        let Some(token) = stored.get(1..=NUMBER_DIGITS).and_then(parse_number) else {
            return Entry::default();
        };
        Entry {
            is_granted: stored[0] == b'G',
            token: (token != Timestamp::ZERO).then_some(token),
            value: stored.slice(1 + NUMBER_DIGITS..),
        }
    }
}

/// Validates a holder ID.
pub fn check_holder(holder: &str) -> Result<(), ArgumentError> {
    let is_printable = holder.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    (is_printable && (1..=HOLDER_MAX_BYTES).contains(&holder.len()))
        .then_some(())
        .ok_or(ArgumentError::Holder)
}

/// Validates the TTL of a lock or a registration.
pub fn check_ttl(ttl: Duration) -> Result<(), ArgumentError> {
    (TTL_MIN..=TTL_MAX).contains(&ttl).then_some(()).ok_or(ArgumentError::Ttl)
}

/// Validates the value that a holder publishes.
pub fn check_proclaimed(value: &[u8]) -> Result<(), ArgumentError> {
    (value.len() <= PROCLAIMED_MAX_BYTES).then_some(()).ok_or(ArgumentError::Value)
}

/// Builds a valid holder ID from any text and a random number.
pub fn holder_id(description: &str, random: u64) -> String {
    let suffix = format!(", {random:016x}");
    let printable = description.chars().map(|letter| if matches!(letter, ' '..='~') { letter } else { '?' });
    printable.take(HOLDER_MAX_BYTES - suffix.len()).chain(suffix.chars()).collect()
}

/// Returns the holder that the value of a lock's key names. A value that is not a ticket stands for itself.
pub fn holder_of(value: &[u8]) -> String {
    match Ticket::from_value(value) {
        Some(ticket) => ticket.holder,
        None => String::from_utf8_lossy(&value[..value.len().min(HOLDER_MAX_BYTES)]).into_owned(),
    }
}

/// Returns the stored form of a ticket number, a token or the floor.
pub fn format_number(number: Timestamp) -> String {
    format!("{:016x}", number.0)
}

/// The inverse of [`format_number`].
pub fn parse_number(digits: &[u8]) -> Option<Timestamp> {
    let number = Timestamp(u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?);
    (format_number(number).as_bytes() == digits).then_some(number)
}

/// Returns the floor that a hand-over writes, if it is worth a write. `first` is the lowest ticket number in the queue at
/// the timestamp `at`.
pub fn raised_floor(floor: Timestamp, first: Option<Timestamp>, at: Timestamp) -> Option<Timestamp> {
    let lagging = Timestamp::from_ms(at.ms().saturating_sub(FLOOR_LAG_MS));
    let raised = first.map_or(lagging, |first| first.min(lagging));
    (raised.ms() >= floor.ms() + FLOOR_LAG_MS).then_some(raised)
}

/// Whether the floor can have passed a ticket number before its entry was written.
pub fn may_be_below_floor(number: Timestamp, written_at: Timestamp) -> bool {
    written_at.ms() > number.ms() + FLOOR_LAG_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(number: u64, holder: &str) -> Ticket {
        Ticket { number: Timestamp(number), holder: holder.to_owned() }
    }

    #[test]
    fn locks_with_similar_names_share_no_key() {
        let names: [&[u8]; 5] = [b"a", b"a/", b"a/b", b"a\x01", b"ab"];
        for name in names {
            let keys = LockKeys::new(name).unwrap();
            for key in [keys.lock().clone(), keys.floor(), keys.entry(&ticket(u64::MAX, "~"))] {
                let owns =
                    |other: &&[u8]| LockKeys::new(other).unwrap().ranges().iter().any(|it| it.contains(&key));
                assert_eq!(names.into_iter().filter(owns).collect::<Vec<_>>(), [name], "{key:?}");
                assert!(key.name().starts_with(keys.lock().name()), "one permission covers {key:?}");
            }
            assert!(!keys.queue(Timestamp::ZERO).contains(&keys.floor()));
        }
        let long = |length: usize| LockKeys::new(&vec![b'a'; length]).unwrap().floor();
        assert_ne!(long(NAME_MAX_BYTES), long(NAME_MAX_BYTES - 1));
        assert_ne!(long(SHORT_NAME_MAX_BYTES), long(SHORT_NAME_MAX_BYTES + 1));
        for name in [&b""[..], b"a\0", &[b'a'; NAME_MAX_BYTES + 1]] {
            assert_eq!(LockKeys::new(name).unwrap_err(), ArgumentError::Name);
        }
    }

    #[test]
    fn the_largest_ticket_and_entry_are_read_back() {
        let keys = LockKeys::new(&[b'a'; NAME_MAX_BYTES]).unwrap();
        let ticket = ticket(7, &holder_id(&"é #".repeat(100), 1));
        assert_eq!(ticket.holder.len(), HOLDER_MAX_BYTES);
        assert_eq!(check_holder(&format!("{}x", ticket.holder)), Err(ArgumentError::Holder));
        let key = Key::from_name(keys.entry(&ticket).name()).unwrap();
        assert_eq!(keys.ticket_of(key.name()).as_ref(), Some(&ticket));
        assert!(keys.queue(Timestamp(7)).contains(&key) && !keys.queue(Timestamp(8)).contains(&key));
        assert_eq!(holder_of(&ticket.to_value()), ticket.holder);
        assert_eq!(
            Ticket::from_value(b"host, process 7, 00000000000000ab"),
            None,
            "a holder that does not queue"
        );
        for (is_granted, token) in [(false, None), (true, None), (true, Some(Timestamp(9)))] {
            let entry = Entry { is_granted, token, value: vec![0xff; PROCLAIMED_MAX_BYTES].into() };
            assert_eq!(check_proclaimed(&entry.value), Ok(()));
            assert_eq!(check_proclaimed(&entry.to_value()), Err(ArgumentError::Value));
            assert_eq!(Entry::from_value(&entry.to_value()), entry);
        }
    }

    #[test]
    fn the_floor_stays_below_every_prompt_entry() {
        let ms = Timestamp::from_ms;
        assert_eq!(raised_floor(ms(0), Some(ms(500)), ms(1000)), Some(ms(500)));
        assert_eq!(raised_floor(ms(450), Some(ms(500)), ms(1000)), None);
        for first in [None, Some(ms(999))] {
            // A contender joins just after the hand-over that read at this timestamp.
            let at = ms(1000).plus(5);
            let floor = raised_floor(ms(0), first, at).unwrap();
            for number in (800..1000).map(ms) {
                assert_eq!(may_be_below_floor(number, at.plus(1)), number < floor, "{number}");
            }
        }
    }
}

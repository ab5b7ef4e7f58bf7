//! Named feeds: change data capture with a stored position, which holds the MVCC history instead of copying changes.
//!
//! A feed has a [`FeedRecord`] in the cluster metadata, and a *position row* in table `61` of the hidden keyspace. A
//! consumer watches the feed's keys from its position, and compares and sets the row in the transaction that applies the
//! changes ([`FeedCursor`]). Each change therefore takes effect once, however many consumers run or crash.
//!
//! The meta leader copies the position into the record, from which the shards take their hold. It also moves the
//! record's position over any time in which the keys did not change, so a feed without pending changes holds only
//! seconds of history. The feed's position is the later of the two.
//!
//! A feed *breaks* permanently when a change has waited too long, when it holds too much history, or when a recovery
//! has cut the history. Correctness does not depend on the hold: a watch fails instead of skipping discarded changes.
//!
//! The row's key is a slot number, which later feeds reuse, so removed feeds leave at most [`FEEDS_MAX`] rows behind.
//! Its value is the feed's ID and the position, in 8 bytes each. A row with another ID counts as absent.
//!
//! ## Invariants and what guards each
//!
//! - Every change takes effect exactly once: guarded by
//!   `cluster::named_feeds::an_absent_consumer_applies_every_change_exactly_once`,
//!   `cluster::named_feeds::of_two_consumers_one_commits`.
//! - The held history is bounded: guarded by `tests::a_feed_warns_and_then_breaks_at_each_limit`,
//!   `cluster::named_feeds::an_abandoned_feed_cannot_fill_a_disk`.

use std::fmt;

use bytes::Bytes;
use data_encoding::HEXLOWER;

use super::data_job::grants;
use crate::clock::time::Timestamp;
use crate::data::key::{Database, Key, KeyError, KeyRange};
use crate::metadata::access::{Directory, Rule, Verb};
use crate::metadata::backup::{UndoHold, held_limit};
use crate::metadata::class::{Classes, Storage};
use crate::metadata::system::{NAME_MAX_BYTES, is_name};
use crate::version::ClusterVersion;
use crate::wire::FeedRecord;

/// The cluster version from which feeds exist.
pub const FEEDS_SINCE: ClusterVersion = ClusterVersion(6);
/// Maximum number of feeds in a cluster.
pub const FEEDS_MAX: u32 = 64;
/// How long a change waits for its consumer by default, in milliseconds.
pub const KEEP_DEFAULT_MS: u64 = 86_400_000;
/// Minimum of that time.
pub const KEEP_MIN_MS: u64 = 60_000;
/// Maximum of that time.
pub const KEEP_MAX_MS: u64 = 30 * KEEP_DEFAULT_MS;
/// A batch takes no further write or transaction once it has this many changes.
pub const BATCH_CHANGES: usize = 1000;
/// A batch takes no further write or transaction once it has this size.
pub const BATCH_BYTES: usize = 1 << 20;
/// Why a feed breaks if a shard no longer has the history after its position.
pub const HISTORY_DISCARDED: &str = "a shard has discarded the history of its pending changes";

const POSITION_TABLE: u8 = 0x61;

/// The step of a feed's position over one batch of changes. Its text is opaque.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedCursor {
    slot: u8,
    id: u64,
    upto: Timestamp,
    /// The position row before the step.
    before: Option<Bytes>,
}

/// The history that one node keeps for a feed.
#[derive(Clone, Debug, Default)]
pub struct HeldHistory {
    /// The held and the live bytes of each replica.
    pub replicas: Vec<(u64, u64)>,
    /// The disk space that the node can still fill.
    pub free_bytes: u64,
}

/// How close a feed is to its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedHealth {
    /// The feed has used less than half of each limit.
    Fine,
    /// The feed has used half of a limit.
    AtRisk,
    /// The feed must break, with this cause.
    Exceeded(&'static str),
}

impl FeedHealth {
    /// Assesses a feed whose oldest pending change has waited for `lag_ms`.
    pub fn of(lag_ms: u64, keep_ms: u64, nodes: &[HeldHistory]) -> FeedHealth {
        let mut limits = vec![(lag_ms, keep_ms, "a change has waited for longer than the feed keeps it")];
        for node in nodes {
            let on_node: u64 = node.replicas.iter().map(|(held, _)| held).sum();
            limits.push((on_node, node.free_bytes, "it held more history than a node had free disk space"));
            // From 3/4 of this limit, a shard can drop the holds of all feeds and jobs. The oldest feed must break first.
            limits.extend(node.replicas.iter().map(|(held, live)| {
                (*held, held_limit(*live) / 2, "the history that it held reached the size limit")
            }));
        }
        match limits.iter().find(|(used, limit, _)| used > limit) {
            Some((.., cause)) => FeedHealth::Exceeded(cause),
            None if limits.iter().any(|(used, limit, _)| *used > limit / 2) => FeedHealth::AtRisk,
            None => FeedHealth::Fine,
        }
    }
}

impl FeedRecord {
    /// The feed's keys.
    ///
    /// # Errors
    /// Fails only for a record that [`FeedRecord::check_definition`] refuses.
    pub fn range(&self) -> Result<KeyRange, KeyError> {
        Database::default().with_prefix(&self.prefix)
    }

    /// Checks the name, the prefix and the time to keep changes.
    ///
    /// # Errors
    /// Describes the first mistake.
    pub fn check_definition(&self, classes: &Classes) -> Result<(), String> {
        if !is_name(&self.name) {
            Err(format!(
                "the name of a feed has 1 to {NAME_MAX_BYTES} of the characters a-z, 0-9, _, . and -"
            ))
        } else if !(KEEP_MIN_MS..=KEEP_MAX_MS).contains(&self.keep_ms) {
            Err("a feed keeps changes for at least a minute, and at most 30 days".to_owned())
        } else if self.range().map_err(|error| error.to_string())?.start.is_system() {
            Err("keys that start with `_/` are reserved for the cluster".to_owned())
        } else if self.has_memory_keys(classes) {
            Err("the prefix has keys in the memory tier, whose changes a feed cannot follow".to_owned())
        } else {
            Ok(())
        }
    }

    /// Whether some of the keys have no history under these classes.
    pub fn has_memory_keys(&self, classes: &Classes) -> bool {
        self.range()
            .is_ok_and(|keys| classes.spans_in(&keys).any(|span| span.owner.class.storage == Storage::Memory))
    }

    /// The permission that the owner needs, and that shows the feed to other users.
    pub fn needs(&self) -> [Rule; 1] {
        [Rule { verb: Verb::Read, prefix: self.prefix.to_vec() }]
    }

    /// Whether a user may know of the feed. `None` stands for a member.
    pub fn is_visible_to(&self, access: &Directory, user: Option<&str>) -> bool {
        grants(access, user, &self.needs()).is_ok()
    }

    /// Checks that a user who can see the feed may also consume and remove it.
    ///
    /// # Errors
    /// The message for a user who neither owns the feed nor has the permission `config`.
    pub fn check_consumer(&self, access: &Directory, user: Option<&str>) -> Result<(), String> {
        let is_owner = self.owner.as_ref().is_some_and(|owner| Some(owner.user.as_str()) == user);
        if is_owner || grants(access, user, &[Rule { verb: Verb::Config, prefix: Vec::new() }]).is_ok() {
            return Ok(());
        }
        let (name, user) = (&self.name, user.unwrap_or_default());
        Err(format!("{user} does not own the feed {name}; see nomad user assign {user} feed:{name}"))
    }

    /// Why the feed cannot be consumed until its owner changes. It keeps its position and its hold meanwhile.
    pub fn obstacle(&self, access: &Directory) -> Option<String> {
        self.owner.as_ref().filter(|_| access.is_enforced())?.obstacle(access, &self.needs())
    }

    /// The history that the feed needs, unless it is broken.
    pub fn hold(&self) -> Option<UndoHold> {
        let ranges = vec![self.range().ok().filter(|_| self.broken.is_empty())?];
        Some(UndoHold { since: Timestamp(self.position), until_ms: u64::MAX, ranges })
    }

    /// The key of the position row.
    pub fn position_key(&self) -> Key {
        position_key(self.slot as u8)
    }

    /// Returns the feed's position, given the value of its position row.
    pub fn position_with(&self, row: Option<&[u8]>) -> Timestamp {
        let stored = row.and_then(|row| row.strip_prefix(&self.id.to_be_bytes())?.try_into().ok());
        Timestamp(stored.map_or(0, u64::from_be_bytes).max(self.position))
    }
}

fn position_key(slot: u8) -> Key {
    Key::FIRST_HIDDEN.sibling(&[POSITION_TABLE, slot])
}

/// If `stored` is the stored form of the key of a position row, returns its slot.
pub fn position_slot(stored: &[u8]) -> Option<u32> {
    let [_, POSITION_TABLE, slot] = *stored else { return None };
    Key::is_hidden_bytes(stored).then_some(slot.into())
}

#[doc(hidden)]
impl FeedCursor {
    /// The cursor of a consumer that has found `row` as the feed's position row. Its batch is empty.
    pub fn new(feed: &FeedRecord, row: Option<Bytes>) -> FeedCursor {
        FeedCursor {
            slot: feed.slot as u8,
            id: feed.id,
            upto: feed.position_with(row.as_deref()),
            before: row,
        }
    }

    /// Ends the batch at `upto` and returns its cursor. This cursor then stands for the following batch.
    pub fn end_batch(&mut self, upto: Timestamp) -> FeedCursor {
        self.upto = upto;
        let ended = self.clone();
        self.before = Some(ended.after());
        ended
    }

    pub fn key(&self) -> Key {
        position_key(self.slot)
    }

    /// The value that the row must have for the step.
    pub fn before(&self) -> Option<&Bytes> {
        self.before.as_ref()
    }

    /// The value of the row after the step.
    pub fn after(&self) -> Bytes {
        [self.id.to_be_bytes(), self.upto.0.to_be_bytes()].concat().into()
    }

    pub fn feed_id(&self) -> u64 {
        self.id
    }
}

impl FeedCursor {
    /// The feed's position after the batch: all changes up to this timestamp have been delivered.
    pub fn position(&self) -> Timestamp {
        self.upto
    }

    /// Parses the text of a cursor.
    pub fn parse(text: &str) -> Option<FeedCursor> {
        let bytes = HEXLOWER.decode(text.as_bytes()).ok()?;
        let (slot, rest) = bytes.split_first()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (upto, before) = rest.split_first_chunk()?;
        let before = (!before.is_empty()).then(|| Bytes::copy_from_slice(before));
        Some(FeedCursor {
            slot: *slot,
            id: u64::from_be_bytes(*id),
            upto: Timestamp(u64::from_be_bytes(*upto)),
            before,
        })
    }
}

impl fmt::Display for FeedCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (after, before) = (self.after(), self.before.clone().unwrap_or_default());
        f.write_str(&HEXLOWER.encode(&[&[self.slot][..], &after[..], &before[..]].concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_form_a_chain_and_ignore_the_row_of_an_earlier_feed() {
        let feed = FeedRecord { id: 7, slot: 3, position: 100, ..FeedRecord::default() };
        assert_eq!(position_slot(feed.position_key().as_bytes()), Some(3));
        assert_eq!(position_slot(b"\x10\x61\x03"), None);
        let mut cursor = FeedCursor::new(&feed, None);
        let (first, second) = (cursor.end_batch(Timestamp(150)), cursor.end_batch(Timestamp(200)));
        assert_eq!((first.before(), second.before()), (None, Some(&first.after())));
        for one in [&first, &second] {
            assert_eq!(FeedCursor::parse(&one.to_string()).as_ref(), Some(one));
        }
        assert_eq!(
            [FeedCursor::parse(""), FeedCursor::parse("03"), FeedCursor::parse("x")],
            [None, None, None]
        );
        let position = |feed: FeedRecord| FeedCursor::new(&feed, Some(second.after())).position().0;
        assert_eq!(position(feed.clone()), 200);
        assert_eq!(position(FeedRecord { position: 300, ..feed.clone() }), 300);
        assert_eq!(position(FeedRecord { id: 8, ..feed }), 100);
    }

    #[test]
    fn a_feed_warns_and_then_breaks_at_each_limit() {
        let level = |lag_ms, replicas_mib: &[(u64, u64)], free_mib: u64| {
            let replicas = replicas_mib.iter().map(|(held, live)| (held << 20, live << 20)).collect();
            match FeedHealth::of(lag_ms, 1000, &[HeldHistory { replicas, free_bytes: free_mib << 20 }]) {
                FeedHealth::Fine => 0,
                FeedHealth::AtRisk => 1,
                FeedHealth::Exceeded(_) => 2,
            }
        };
        assert_eq!([500, 501, 1001].map(|lag_ms| level(lag_ms, &[], 0)), [0, 1, 2]);
        assert_eq!([256, 257, 513].map(|held| level(0, &[(held, 1)], 9999)), [0, 1, 2]);
        assert_eq!([1000, 1001, 2001].map(|held| level(0, &[(held, 1000)], 9999)), [0, 1, 2]);
        assert_eq!([40, 39, 19].map(|free| level(0, &[(10, 1), (10, 1)], free)), [0, 1, 2]);
    }

    #[test]
    fn invalid_definitions_are_refused() {
        let is_valid = |name: &str, prefix: &[u8], keep_ms| {
            let (name, prefix) = (name.to_owned(), Bytes::copy_from_slice(prefix));
            FeedRecord { name, prefix, keep_ms, ..FeedRecord::default() }
                .check_definition(&Classes::default())
                .is_ok()
        };
        assert!(is_valid("a", b"", KEEP_MIN_MS) && is_valid("a", b"\xff", KEEP_MAX_MS));
        assert!(!is_valid("a", b"a", KEEP_MIN_MS - 1) && !is_valid("a", b"a", KEEP_MAX_MS + 1));
        assert!(!is_valid("A", b"a", KEEP_MIN_MS) && !is_valid("a", b"_/", KEEP_MIN_MS));
        assert!(!is_valid("a", &[b'a'; 5000], KEEP_MIN_MS));
    }
}

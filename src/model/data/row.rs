//! MVCC rows: the timestamped versions of a key.

use bytes::Bytes;

use crate::clock::time::Timestamp;

/// The kind of data that a row holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RowKind {
    /// A plain value.
    #[default]
    Value,
    /// The root row of a collection ([`super::collection`]).
    Collection,
    /// A page of a collection, stored next to its root row. Reads see pages only if they request them
    /// explicitly.
    Page,
}

/// One MVCC version: the state of a key from `stamp` until its next version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The commit timestamp of the version.
    pub stamp: Timestamp,
    /// The first instant at which the value is expired, or `None` if it never expires.
    pub expires_at: Option<Timestamp>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Bytes>,
    /// The kind of row. For a tombstone, the kind of the row that was deleted, unless it is a
    /// [`crate::shard::delete_record`].
    pub kind: RowKind,
}

/// A version that has not been assigned a timestamp yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingVersion {
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
    /// When the value expires.
    pub life: Expiry,
    /// The kind of row.
    pub kind: RowKind,
}

/// When the value of a [`PendingVersion`] expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// The value never expires.
    Forever,
    /// The value expires at an absolute time, but no earlier than the millisecond after its own timestamp.
    Until(Timestamp),
    /// The value expires after a TTL, counted from the timestamp that the version is assigned.
    For {
        /// The TTL, in milliseconds.
        ms: u64,
        /// Whether the expiry time is [fixed](fix_expiry).
        is_fixed: bool,
    },
}

/// Returns the expiry time `at_ms` as a timestamp. A time that the writer has chosen is *fixed*: a class with `renew=yes` must
/// not extend it. Expiry times have no other use for the logical counter, which therefore holds this flag in every format.
pub fn fix_expiry(at_ms: u64, is_fixed: bool) -> Timestamp {
    Timestamp::from_ms(at_ms).plus(is_fixed.into())
}

/// Whether an expiry time is [fixed](fix_expiry).
pub fn is_fixed_expiry(at: Timestamp) -> bool {
    at == fix_expiry(at.ms(), true)
}

impl RowKind {
    /// Returns the number that represents this kind on disk and on the wire.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// Returns the kind for a stored number. Unknown numbers are treated as [`RowKind::Page`].
    pub fn from_number(number: u32) -> RowKind {
        match number {
            0 => RowKind::Value,
            1 => RowKind::Collection,
            _ => RowKind::Page,
        }
    }
}

impl PendingVersion {
    /// Converts this into the version that is written at `stamp`.
    pub fn version(self, stamp: Timestamp) -> Version {
        let expires_at = match self.life {
            Expiry::Forever => None,
            // Watches and sweeps rely on a version expiring after it was written.
            Expiry::Until(end) if end <= stamp => Some(Timestamp::from_ms(stamp.ms().saturating_add(1))),
            Expiry::Until(end) => Some(end),
            Expiry::For { ms, is_fixed } => Some(fix_expiry(stamp.ms().saturating_add(ms), is_fixed)),
        };
        Version { stamp, expires_at, value: self.value, kind: self.kind }
    }
}

impl Version {
    /// Returns a version that marks the key as deleted.
    pub fn tombstone(stamp: Timestamp) -> Version {
        Version { stamp, expires_at: None, value: None, kind: RowKind::Value }
    }

    /// Returns the value, unless this is a tombstone or has expired at `at`.
    pub fn live_at(&self, at: Timestamp) -> Option<&Bytes> {
        self.value.as_ref().filter(|_| !self.expired_at(at))
    }

    /// Returns true if the version has expired at `at`.
    pub fn expired_at(&self, at: Timestamp) -> bool {
        self.expires_at.is_some_and(|end| end <= at)
    }
}

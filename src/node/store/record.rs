//! The on-disk encoding of row versions and of the file's header record.
//!
//! A version is stored as its header followed by its value. For a large value, only the remainder that is not
//! in overflow pieces follows (see `pieces`).
//!
//! Decoding reverses encoding exactly. Invalid bytes produce an error, never a panic. This module performs no
//! I/O.

use bytes::Bytes;

use nodenomad_model::evaluate::ShardState;
use nodenomad_model::key::{KeyRange, VALUE_MAX_BYTES};
use nodenomad_model::row::{RowKind, Version};
use nodenomad_model::time::Timestamp;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire;

/// The file holds a manifest of sorted runs instead of rows. All other formats hold B-trees of rows.
pub const FORMAT_RUNS: u32 = 8;
/// The standard format of B-trees.
pub const FORMAT: u32 = 3;
/// The standard format plus [`InheritedRows`]. It has its own number, so that a release that does not know
/// these rows rejects the file.
pub const FORMAT_INHERITED: u32 = 5;
/// Like `FORMAT_INHERITED`, but with the inherited rows in a single record.
pub const FORMAT_INHERITED_SINGLE_RECORD: u32 = 4;
/// The standard format for a shard whose cluster version, which is recorded in its state, is later than the
/// first. A release rejects the file if it does not support that version or knows only earlier formats.
pub const FORMAT_VERSIONED: u32 = 6;
/// Like `FORMAT_VERSIONED`, plus [`InheritedRows`].
pub const FORMAT_VERSIONED_INHERITED: u32 = 7;
/// The standard format before overflow pieces were introduced. A release that knows only this format must not
/// write to a newer file.
pub const FORMAT_INLINE_VALUES: u32 = 1;
/// Like `FORMAT_INLINE_VALUES`, plus [`InheritedRows`] in a single record.
pub const FORMAT_INLINE_VALUES_INHERITED: u32 = 2;

const HAS_VALUE: u8 = 1;
const EXPIRES: u8 = 2;
const HAS_OVERFLOW: u8 = 4;
const IS_COLLECTION: u8 = 8;
const IS_PAGE: u8 = 16;
const STAMP_BYTES: usize = 8;
const OVERFLOW_REF_BYTES: usize = 12;

/// The reason why a stored record cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode a stored record: {0}")]
pub struct BadRecord(pub &'static str);

/// The metadata of a version: everything except its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionHeader {
    pub stamp: Timestamp,
    pub expires_at: Option<Timestamp>,
    /// The size of the value, or `None` for a tombstone.
    pub value_bytes: Option<usize>,
    /// The location of the first part of the value, if that part is stored in overflow pieces.
    pub overflow: Option<OverflowRef>,
    pub kind: RowKind,
}

/// Refers to the part of a value that is stored in overflow pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverflowRef {
    /// The number of the first piece. The other pieces have consecutive numbers.
    pub first: u64,
    /// The total size of the pieces. Never 0.
    pub bytes: u32,
}

/// The record that describes the file's contents. Every transaction rewrites it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileHeader {
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// The replicated state without the deduplication table. The complete state is a separate record.
    #[prost(message, optional, tag = "2")]
    pub state: Option<wire::ShardState>,
    /// The last log entry whose effect is in the file.
    #[prost(message, optional, tag = "3")]
    pub applied: Option<wire::LogId>,
    #[prost(message, optional, tag = "4")]
    pub membership: Option<wire::Membership>,
    /// The last membership that was not joint. The next such membership is compared with it.
    #[prost(message, optional, tag = "5")]
    pub uniform: Option<wire::Membership>,
    #[prost(message, optional, tag = "6")]
    pub tally: Option<TableStats>,
    /// The history runs, oldest first.
    #[prost(message, repeated, tag = "7")]
    pub runs: Vec<RunHeader>,
    #[prost(uint64, tag = "8")]
    pub next_run: u64,
    /// There may be rows outside the shard's bounds, left from a split.
    #[prost(bool, tag = "9")]
    pub has_foreign: bool,
    /// The number of the next piece of a large value.
    #[prost(uint64, tag = "10")]
    pub next_piece: u64,
    /// The last merge attempt for which the manifest has received a neighbor's runs. Since cluster version 5.
    #[prost(uint64, tag = "11")]
    pub linked_attempt: u64,
}

/// One record of the side table that releases up to 0.3 leave in the child of a split until its first flush.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InheritedRows {
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<wire::Row>,
}

/// Statistics of the newest versions. They are exact for a B-tree, and partly estimated for runs.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TableStats {
    #[prost(uint64, tag = "1")]
    pub rows: u64,
    #[prost(uint64, tag = "2")]
    pub tombstones: u64,
    /// Rows that a sweep may one day remove: tombstones and those with an expiry.
    #[prost(uint64, tag = "3")]
    pub mortal: u64,
    /// Bytes of keys and values.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// The share of the last flush's keys that were new to the file, per thousand.
    #[prost(uint64, tag = "5")]
    pub new_permille: u64,
}

/// Describes a part of the history: a table of replaced versions in a B-tree file, or else the versions in sorted runs
/// that were replaced at about the same time.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RunHeader {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The highest timestamp at which a version in the run was replaced.
    #[prost(fixed64, tag = "2")]
    pub replaced_max: u64,
    #[prost(uint64, tag = "3")]
    pub rows: u64,
    /// Bytes of keys and values.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// The number of rows whose values have overflow pieces.
    #[prost(uint64, tag = "5")]
    pub apart: u64,
}

impl VersionHeader {
    /// Returns the header for a version whose value is stored inline.
    pub fn of(version: &Version) -> VersionHeader {
        VersionHeader {
            stamp: version.stamp,
            expires_at: version.expires_at,
            value_bytes: version.value.as_ref().map(Bytes::len),
            overflow: None,
            kind: version.kind,
        }
    }

    /// Returns true if the version is a tombstone or has an expiry time.
    fn is_collectable(&self) -> bool {
        self.value_bytes.is_none() || self.expires_at.is_some()
    }

    /// Returns true if this version, as the newest of its key, is equivalent to an absent key for every read
    /// at or above `watermark`.
    pub fn is_obsolete(&self, watermark: Timestamp) -> bool {
        let is_gone = self.value_bytes.is_none() || self.expires_at.is_some_and(|end| end <= watermark);
        self.stamp <= watermark && is_gone
    }

    /// Bytes of the key and the value.
    pub fn row_bytes(&self, key_bytes: usize) -> u64 {
        (key_bytes + self.value_bytes.unwrap_or(0)) as u64
    }
}

impl RunHeader {
    /// Counts a row that was put into the run.
    pub fn add(&mut self, key_bytes: usize, header: &VersionHeader, until: Timestamp) {
        self.rows += 1;
        self.bytes += header.row_bytes(key_bytes);
        self.apart += u64::from(header.overflow.is_some());
        self.replaced_max = self.replaced_max.max(until.0);
    }
}

impl FileHeader {
    /// An upper bound of the timestamps in the file. Rows that arrived for a merge carry another shard's timestamps.
    pub fn stamp_bound(&self) -> Timestamp {
        match &self.state {
            Some(state) if state.taking.is_some() => Timestamp::MAX,
            Some(state) => Timestamp(state.highest_stamp),
            None => Timestamp::ZERO,
        }
    }

    /// The header of a file that has never been flushed.
    pub fn new(state: &wire::ShardState) -> FileHeader {
        FileHeader { format: FORMAT, state: Some(without_dedup_entries(state)), ..FileHeader::default() }
    }

    /// The replicated state at the applied entry, without the deduplication table.
    pub fn summary(&self) -> Result<ShardState, BadRecord> {
        let stored = self.state.clone().ok_or(BadRecord("the shard state is missing"))?;
        shard_state(wire::ShardState { forgotten: 0, ..stored })
    }

    /// The cluster version that the shard uses.
    pub fn version(&self) -> ClusterVersion {
        ClusterVersion::from_wire(self.state.as_ref().map_or(0, |state| state.version))
    }

    /// Returns the header as it is stored, with the format number that its cluster version requires.
    pub fn with_stored_format(&self) -> FileHeader {
        let has_inherited = matches!(self.format, FORMAT_INHERITED | FORMAT_VERSIONED_INHERITED);
        let format = match (self.version() == ClusterVersion::FIRST, has_inherited) {
            (true, _) => self.format,
            (false, _) if self.format == FORMAT_RUNS => FORMAT_RUNS,
            (false, false) => FORMAT_VERSIONED,
            (false, true) => FORMAT_VERSIONED_INHERITED,
        };
        FileHeader { format, ..self.clone() }
    }

    /// Returns the shard's bounds if the file may have rows outside them that are no longer needed.
    pub fn bounds_to_trim(&self) -> Result<Option<KeyRange>, BadRecord> {
        let settled = self.state.as_ref().is_some_and(is_settled);
        Ok(if self.has_foreign && settled { self.summary()?.range } else { None })
    }

    /// Returns false if a sweep of this file would certainly find nothing.
    pub fn may_have_garbage(&self) -> bool {
        let watermark = self.watermark();
        let is_stale = |run: &RunHeader| Timestamp(run.replaced_max) <= watermark;
        self.has_foreign || self.tally.unwrap_or_default().mortal > 0 || self.runs.iter().any(is_stale)
    }

    /// The watermark for garbage collection of this file.
    pub fn watermark(&self) -> Timestamp {
        self.state.as_ref().map_or(Timestamp::ZERO, |state| Timestamp(state.watermark))
    }
}

impl TableStats {
    /// Counts a row that was put into the table.
    pub fn add(&mut self, key_bytes: usize, header: &VersionHeader) {
        self.rows += 1;
        self.tombstones += u64::from(header.value_bytes.is_none());
        self.mortal += u64::from(header.is_collectable());
        self.bytes += header.row_bytes(key_bytes);
    }

    /// Accounts for a row that was removed from the table.
    pub fn remove(&mut self, key_bytes: usize, header: &VersionHeader) {
        self.rows -= 1;
        self.tombstones -= u64::from(header.value_bytes.is_none());
        self.mortal -= u64::from(header.is_collectable());
        self.bytes -= header.row_bytes(key_bytes);
    }
}

/// Decodes a stored shard state.
pub fn shard_state(stored: wire::ShardState) -> Result<ShardState, BadRecord> {
    ShardState::from_wire(stored).map_err(|_| BadRecord("invalid shard bounds"))
}

/// Returns true if no split or merge is in progress, so that rows outside the shard's bounds are not needed.
pub fn is_settled(state: &wire::ShardState) -> bool {
    state.birth.is_none() && state.taking.is_none()
}

/// Copies a stored state without the entries of its deduplication table and without its transactions.
pub fn without_dedup_entries(state: &wire::ShardState) -> wire::ShardState {
    let birth = state.birth.as_ref().map(|birth| {
        let child = birth.child.as_ref().map(|child| Box::new(without_dedup_entries(child)));
        Box::new(wire::PendingSplit { child, membership: birth.membership.clone(), leader: birth.leader })
    });
    wire::ShardState {
        shard: state.shard,
        start: state.start.clone(),
        end: state.end.clone(),
        epoch: state.epoch,
        exists: state.exists,
        highest_stamp: state.highest_stamp,
        ceiling: state.ceiling,
        watermark: state.watermark,
        forgotten: state.forgotten,
        clients: Vec::new(),
        birth,
        frozen_by: state.frozen_by,
        attempts_over: state.attempts_over,
        tier: state.tier.clone(),
        taking: state.taking.as_ref().map(|taking| {
            let rest = taking.rest.as_ref().map(|rest| Box::new(without_dedup_entries(rest)));
            Box::new(wire::IncomingMerge { rest, ..(**taking).clone() })
        }),
        version: state.version,
        transactions: None,
        fence: state.fence,
    }
}

/// Appends an encoded version: its header, followed by `rest`, the inline part of its value.
pub fn encode(header: &VersionHeader, rest: &[u8], to: &mut Vec<u8>) {
    let mut flags = 0;
    flags |= if header.value_bytes.is_some() { HAS_VALUE } else { 0 };
    flags |= if header.expires_at.is_some() { EXPIRES } else { 0 };
    flags |= if header.overflow.is_some() { HAS_OVERFLOW } else { 0 };
    flags |= match header.kind {
        RowKind::Value => 0,
        RowKind::Collection => IS_COLLECTION,
        RowKind::Page => IS_PAGE,
    };
    to.push(flags);
    to.extend_from_slice(&header.stamp.0.to_be_bytes());
    if let Some(end) = header.expires_at {
        to.extend_from_slice(&end.0.to_be_bytes());
    }
    if let Some(overflow) = header.overflow {
        to.extend_from_slice(&overflow.first.to_be_bytes());
        to.extend_from_slice(&overflow.bytes.to_be_bytes());
    }
    to.extend_from_slice(rest);
}

/// Decodes a stored version into its header and the inline part of its value.
pub fn decode(stored: &[u8]) -> Result<(VersionHeader, &[u8]), BadRecord> {
    let (&flags, rest) = stored.split_first().ok_or(BadRecord("the row is empty"))?;
    let kind = match flags & !(HAS_VALUE | EXPIRES | HAS_OVERFLOW) {
        0 => RowKind::Value,
        IS_COLLECTION => RowKind::Collection,
        IS_PAGE => RowKind::Page,
        _ => return Err(BadRecord("unknown flags")),
    };
    let (stamp, rest) = split_stamp(rest)?;
    let (expires_at, rest) = match flags & EXPIRES {
        0 => (None, rest),
        _ => split_stamp(rest).map(|(end, rest)| (Some(end), rest))?,
    };
    let (overflow, rest) = match flags & HAS_OVERFLOW {
        0 => (None, rest),
        _ => split_overflow_ref(rest).map(|(overflow, rest)| (Some(overflow), rest))?,
    };
    let bytes = rest.len() + overflow.map_or(0, |overflow| overflow.bytes as usize);
    let value_bytes = match flags & HAS_VALUE {
        0 if bytes > 0 => return Err(BadRecord("a tombstone has a value")),
        0 => None,
        _ => Some(bytes),
    };
    Ok((VersionHeader { stamp, expires_at, value_bytes, overflow, kind }, rest))
}

/// Appends a history row: the replacement timestamp `until`, followed by the encoded version.
pub fn encode_replaced(stored: &[u8], until: Timestamp, to: &mut Vec<u8>) {
    to.extend_from_slice(&until.0.to_be_bytes());
    to.extend_from_slice(stored);
}

/// Splits a history row into the encoded version and its replacement timestamp.
pub fn decode_replaced(stored: &[u8]) -> Result<(&[u8], Timestamp), BadRecord> {
    split_stamp(stored).map(|(until, rest)| (rest, until))
}

fn split_stamp(stored: &[u8]) -> Result<(Timestamp, &[u8]), BadRecord> {
    match stored.split_first_chunk::<STAMP_BYTES>() {
        Some((stamp, rest)) => Ok((Timestamp(u64::from_be_bytes(*stamp)), rest)),
        None => Err(BadRecord("the row is truncated within a timestamp")),
    }
}

fn split_overflow_ref(stored: &[u8]) -> Result<(OverflowRef, &[u8]), BadRecord> {
    let truncated = BadRecord("the row is truncated within its overflow reference");
    let (overflow, rest) = stored.split_first_chunk::<OVERFLOW_REF_BYTES>().ok_or(truncated)?;
    let (first, bytes) = overflow.split_first_chunk().ok_or(truncated)?;
    let bytes = u32::from_be_bytes(bytes.try_into().map_err(|_| truncated)?);
    match bytes as usize {
        1..=VALUE_MAX_BYTES => Ok((OverflowRef { first: u64::from_be_bytes(*first), bytes }, rest)),
        _ => Err(BadRecord("the value size is out of range")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    prop_compose! {
        fn row()(
            (stamp, end) in any::<(u64, Option<u64>)>(),
            rest in prop::option::of(prop::collection::vec(any::<u8>(), 0..20)),
            overflow in prop::option::of((any::<u64>(), 1..=VALUE_MAX_BYTES as u32)),
            kind in 0..3_u32,
        ) -> (VersionHeader, Vec<u8>) {
            let overflow = overflow.filter(|_| rest.is_some()).map(|(first, bytes)| OverflowRef { first, bytes });
            let overflow_bytes = overflow.map_or(0, |overflow| overflow.bytes as usize);
            let value_bytes = rest.as_ref().map(|rest| rest.len() + overflow_bytes);
            let (stamp, expires_at) = (Timestamp(stamp), end.map(Timestamp));
            let kind = RowKind::from_number(kind);
            (VersionHeader { stamp, expires_at, value_bytes, overflow, kind }, rest.unwrap_or_default())
        }
    }

    proptest! {
        #[test]
        fn encoded_versions_round_trip((header, rest) in row(), until in any::<u64>()) {
            let (mut stored, mut replaced) = (Vec::new(), Vec::new());
            encode(&header, &rest, &mut stored);
            prop_assert_eq!(decode(&stored), Ok((header, &rest[..])));
            encode_replaced(&stored, Timestamp(until), &mut replaced);
            prop_assert_eq!(decode_replaced(&replaced), Ok((&stored[..], Timestamp(until))));
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            if let Ok((header, rest)) = decode(&bytes) {
                let mut again = Vec::new();
                encode(&header, rest, &mut again);
                prop_assert_eq!(again, bytes);
            }
        }
    }
}

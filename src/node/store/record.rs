//! The encoding of the file's header record, and of row versions as digests hash them and as B-tree files store them.
//!
//! A version consists of its header followed by its value. For a large value in a B-tree file, only the remainder that is
//! not in overflow pieces follows (see `tree_file`).
//!
//! Decoding reverses encoding exactly. Invalid bytes produce an error, never a panic. This module performs no
//! I/O.

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire;

/// The file holds a manifest of sorted runs. The formats 1 to 7 hold B-trees of rows.
pub const FORMAT_RUNS: u32 = 8;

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

/// The record that describes the file's contents. Every transaction rewrites it. B-tree files also use the tags 8
/// and 10.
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
    /// The parts of the history, oldest first.
    #[prost(message, repeated, tag = "7")]
    pub runs: Vec<RunHeader>,
    /// There may be rows outside the shard's bounds, left from a split.
    #[prost(bool, tag = "9")]
    pub has_foreign: bool,
    /// The last merge attempt for which the manifest has received a neighbor's runs.
    #[prost(uint64, tag = "11")]
    pub linked_attempt: u64,
}

/// Statistics of the newest versions. They are partly estimated.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TableStats {
    #[prost(uint64, tag = "1")]
    pub rows: u64,
    #[prost(uint64, tag = "2")]
    pub tombstones: u64,
    /// The tombstones, plus a number that is positive if any row has an expiry.
    #[prost(uint64, tag = "3")]
    pub mortal: u64,
    /// Bytes of keys and values.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// The share of the last flush's keys that were new to the file, per thousand.
    #[prost(uint64, tag = "5")]
    pub new_permille: u64,
}

/// Describes a part of the history: the versions that were replaced at about the same time. B-tree files also use the
/// tag 5.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct RunHeader {
    /// Names the table in a B-tree file.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The highest timestamp at which a version in this part was replaced.
    #[prost(fixed64, tag = "2")]
    pub replaced_max: u64,
    #[prost(uint64, tag = "3")]
    pub rows: u64,
    /// Bytes of keys and values.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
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
        FileHeader { format: FORMAT_RUNS, state: Some(without_dedup_entries(state)), ..FileHeader::default() }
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
        write_checksum: state.write_checksum,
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

//! What a manifest records about a run: the identity of its file, and exact statistics of its rows.

use bytes::Bytes;

use super::format::Section;
use super::row::Row;

/// Describes a whole run, including any rows outside the bounds through which it is read.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RunDescription {
    /// The length of the file.
    #[prost(uint64, tag = "1")]
    pub file_bytes: u64,
    /// The BLAKE3 hash of the file.
    #[prost(bytes = "bytes", tag = "2")]
    pub hash: Bytes,
    /// The salt of the checksums. It identifies the file without a read of all its bytes.
    #[prost(fixed64, tag = "3")]
    pub salt: u64,
    /// Whether the writer compressed the blocks for which that was worthwhile.
    #[prost(bool, tag = "4")]
    pub is_compressed: bool,
    /// The lowest and the highest key. Both are empty if the run has no rows.
    #[prost(bytes = "bytes", tag = "5")]
    pub first_key: Bytes,
    #[prost(bytes = "bytes", tag = "6")]
    pub last_key: Bytes,
    /// The range of the timestamps in both sections, inclusive.
    #[prost(fixed64, optional, tag = "7")]
    pub stamp_min: Option<u64>,
    #[prost(fixed64, optional, tag = "8")]
    pub stamp_max: Option<u64>,
    /// The range of the expiry times in both sections, inclusive.
    #[prost(fixed64, optional, tag = "9")]
    pub expiry_min: Option<u64>,
    #[prost(fixed64, optional, tag = "10")]
    pub expiry_max: Option<u64>,
    #[prost(message, required, tag = "11")]
    pub newest: SectionStats,
    #[prost(message, required, tag = "12")]
    pub older: SectionStats,
}

/// Statistics of one section.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SectionStats {
    /// Versions, including tombstones.
    #[prost(uint64, tag = "1")]
    pub rows: u64,
    #[prost(uint64, tag = "2")]
    pub tombstones: u64,
    /// Bytes of keys and values, before compression.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Data blocks.
    #[prost(uint64, tag = "4")]
    pub blocks: u64,
}

impl RunDescription {
    pub(crate) fn count(&mut self, section: Section, row: &Row<'_>) {
        let stats = match section {
            Section::Newest => &mut self.newest,
            Section::Older => &mut self.older,
        };
        stats.rows += 1;
        stats.tombstones += u64::from(row.value.is_none());
        stats.bytes += row.bytes() as u64;
        widen(&mut self.stamp_min, &mut self.stamp_max, row.stamp.0);
        if let Some(end) = row.expires_at {
            widen(&mut self.expiry_min, &mut self.expiry_max, end.0);
        }
    }
}

fn widen(min: &mut Option<u64>, max: &mut Option<u64>, value: u64) {
    *min = Some(min.unwrap_or(value).min(value));
    *max = Some(max.unwrap_or(value).max(value));
}

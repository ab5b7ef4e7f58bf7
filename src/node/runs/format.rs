//! The file format: checksummed blocks, a two-level index, and a footer. All integers are little-endian.
//!
//! A run has two sections. The *newest* section holds one version of each key. The *older* section holds the other
//! versions, so that the history of a hot key does not slow down scans of current data.
//!
//! ```text
//! file:    | group | group | ... | root of the newest section | root of the older section | footer |
//! group:   | data block | data block | ... | index block | filter block, in the newest section only |
//! block:   | contents | codec u8 | CRC-32C u32 |
//! footer:  | handle of each root | salt u64 | format u32 | "nomadrun" | CRC-32C u32 |
//! handle:  | offset u64 | length u32 |
//! ```
//!
//! Each group belongs to one section. The groups of the two sections are interleaved, so that a run is written in one
//! pass. A section without rows has no root, and its handle is zero.
//!
//! Every block consists of rows (see `block` and `row`):
//!
//! | block | one row per | the row's key and timestamp | the row's value |
//! |---|---|---|---|
//! | data | version | those of the version | that of the version |
//! | index | data block | those of that block's last row | that block's handle, and any outline |
//! | root | group | those of the group's last row | the handles of the index block and of any filter block |
//! | filter | group | empty, and 0 | a Bloom filter of the group's keys (see `filter`) |
//!
//! Indexes include timestamps, so a read finds any version of a key with one data block per section. A row that
//! exceeds the block size gets a data block of its own.
//!
//! Format 2 differs from format 1 only in the index entry of such a block. After the handle, the entry has an *outline*
//! of the row: the row itself with an empty key, and with the length of its value, a u32, in place of the value.
//!
//! Codec 0 stores the contents as they are. Codec 1 stores their length as a u32, followed by an LZ4 block. A block's
//! checksum covers the file's random salt, the block's offset as a u64, the stored contents and the codec. It thus
//! also detects an intact block at the wrong offset or from another file. The footer's checksum covers the rest of
//! the footer. Later formats must keep the last 48 bytes in this layout, so that they are not mistaken for damage.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use nodenomad_model::data::key::VALUE_MAX_BYTES;

use super::block::Block;
use super::error::Malformed;
use super::row::Row;

/// The latest format.
pub const FORMAT: u32 = 2;
pub const FORMAT_WITHOUT_OUTLINES: u32 = 1;
/// A larger data block has only one row, in every format.
pub const SHARED_BLOCK_MAX_BYTES: usize = 16 << 10;
pub const FOOTER_BYTES: usize = 48;
/// Bounds what a reader allocates for one block, whether stored or decompressed. It is part of the format.
pub const BLOCK_MAX_BYTES: usize = 32 << 20;
const _: () = assert!(BLOCK_MAX_BYTES >= 2 * VALUE_MAX_BYTES, "a block must hold the largest row");
/// The codec and the checksum.
pub const TRAILER_BYTES: usize = 5;

const MAGIC: &[u8; 8] = b"nomadrun";
const HANDLE_BYTES: usize = 12;
const UNCOMPRESSED: u8 = 0;
const LZ4: u8 = 1;
/// One byte of an LZ4 block yields at most this many bytes.
const LZ4_EXPANSION_MAX: usize = 255;

/// One of the two sorted sequences of rows in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// The newest version of each key.
    Newest,
    /// All other versions.
    Older,
}

/// The location of a stored block, including its trailer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Handle {
    pub offset: u64,
    pub bytes: u32,
}

/// A row without the bytes of its value. Tombstones have no outline.
#[derive(PartialEq)]
pub struct Outline<'a> {
    /// The row with an empty value.
    pub head: Row<'a>,
    pub value_bytes: usize,
}

/// The end of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footer {
    /// Indexed by [`Section`].
    pub roots: [Handle; 2],
    pub salt: u64,
    pub format: u32,
}

impl Handle {
    /// The handles in a row of an index or a root.
    pub fn all_in(entry: Row<'_>) -> impl Iterator<Item = Handle> {
        let (handles, _) = entry.value.unwrap_or_default().as_chunks::<HANDLE_BYTES>();
        handles.iter().map(|stored| Handle::decode(&mut &stored[..]))
    }

    /// The block's bytes, if they are a plausible part of a file of `file_bytes`.
    pub fn range_within(self, file_bytes: u64) -> Result<Range<u64>, Malformed> {
        match self.offset.checked_add(self.bytes.into()) {
            Some(end) if end <= file_bytes && self.bytes as usize <= BLOCK_MAX_BYTES => Ok(self.offset..end),
            _ => Err(Malformed("a block is too large or extends beyond the file")),
        }
    }

    pub fn encode(self, to: &mut Vec<u8>) {
        to.put_u64_le(self.offset);
        to.put_u32_le(self.bytes);
    }

    fn decode(stored: &mut &[u8]) -> Handle {
        Handle { offset: stored.get_u64_le(), bytes: stored.get_u32_le() }
    }
}

impl<'a> Outline<'a> {
    pub fn of(row: Row<'a>) -> Option<Outline<'a>> {
        Some(Outline { head: Row { value: Some(&[]), ..row }, value_bytes: row.value?.len() })
    }

    /// The outline in an entry of an index.
    pub fn in_entry(entry: Row<'a>) -> Option<Outline<'a>> {
        let stored = Row::decode(entry.value?.get(HANDLE_BYTES..)?)?;
        let value_bytes = u32::from_le_bytes(stored.value?.try_into().ok()?) as usize;
        let head = Row { key: entry.key, stamp: entry.stamp, value: Some(&[]), ..stored };
        Some(Outline { head, value_bytes })
    }

    pub fn encode(&self, to: &mut Vec<u8>) {
        let length = (self.value_bytes as u32).to_le_bytes();
        Row { key: &[], value: Some(&length), ..self.head }.encode(to);
    }
}

/// Whether an entry of an index shows that its data block has only one row, whose key is then that of the entry.
pub fn has_single_row(entry: Row<'_>) -> bool {
    let is_large = |handle: Handle| handle.bytes as usize > SHARED_BLOCK_MAX_BYTES + TRAILER_BYTES;
    Outline::in_entry(entry).is_some() || Handle::all_in(entry).next().is_some_and(is_large)
}

impl Footer {
    pub fn encode(&self, to: &mut Vec<u8>) {
        let start = to.len();
        self.roots.iter().for_each(|root| root.encode(to));
        to.put_u64_le(self.salt);
        to.put_u32_le(self.format);
        to.put_slice(MAGIC);
        let checksum = crc32c::crc32c(&to[start..]);
        to.put_u32_le(checksum);
    }

    /// Decodes the footer at the end of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Footer, Malformed> {
        let footer = bytes.last_chunk::<FOOTER_BYTES>().ok_or(Malformed("the footer is missing"))?;
        let (mut fields, checksum) = footer.split_at(FOOTER_BYTES - size_of::<u32>());
        if !fields.ends_with(MAGIC) || checksum != crc32c::crc32c(fields).to_le_bytes() {
            return Err(Malformed("the footer is corrupt"));
        }
        let roots = [Handle::decode(&mut fields), Handle::decode(&mut fields)];
        Ok(Footer { roots, salt: fields.get_u64_le(), format: fields.get_u32_le() })
    }
}

/// The checksum of a block's stored contents and codec.
pub fn block_checksum(salt: u64, offset: u64, stored: &[u8]) -> [u8; 4] {
    let location = crc32c::crc32c([salt.to_le_bytes(), offset.to_le_bytes()].as_flattened());
    crc32c::crc32c_append(location, stored).to_le_bytes()
}

/// Appends a block as it is stored at `offset`. With `compress`, uses LZ4 if that saves an eighth.
pub fn encode_block(block: &Block, salt: u64, offset: u64, compress: bool, to: &mut Vec<u8>) {
    let contents = block.as_bytes();
    let start = to.len();
    match compress.then(|| lz4_flex::block::compress_prepend_size(contents)) {
        Some(compressed) if compressed.len() <= contents.len() - contents.len() / 8 => {
            to.put_slice(&compressed);
            to.put_u8(LZ4);
        }
        _ => {
            to.put_slice(contents);
            to.put_u8(UNCOMPRESSED);
        }
    }
    let checksum = block_checksum(salt, offset, &to[start..]);
    to.put_slice(&checksum);
}

/// Verifies, decompresses and validates the block that was read at `offset`.
pub fn decode_block(mut stored: Bytes, salt: u64, offset: u64) -> Result<Block, Malformed> {
    let (contents, &[codec, checksum @ ..]) =
        stored.split_last_chunk::<TRAILER_BYTES>().ok_or(Malformed("a block has no trailer"))?;
    let contents_bytes = contents.len();
    if checksum != block_checksum(salt, offset, &stored[..=contents_bytes]) {
        return Err(Malformed("a block has the wrong checksum"));
    }
    stored.truncate(contents_bytes);
    match codec {
        UNCOMPRESSED => Block::decode(stored),
        LZ4 => Block::decode(decompress(&stored).ok_or(Malformed("a block cannot be decompressed"))?),
        _ => Err(Malformed("a block has an unknown codec")),
    }
}

fn decompress(stored: &[u8]) -> Option<Bytes> {
    let (bytes, compressed) = lz4_flex::block::uncompressed_size(stored).ok()?;
    if bytes > compressed.len().saturating_mul(LZ4_EXPANSION_MAX).min(BLOCK_MAX_BYTES) {
        return None;
    }
    let contents = lz4_flex::block::decompress(compressed, bytes).ok()?;
    (contents.len() == bytes).then(|| contents.into())
}

//! The chunk file format: the rows of a key range at one timestamp, sorted by key, in compressed blocks with
//! checksums.
//!
//! A row has its value, or only its timestamp if an older chunk of the same range contains that version. A
//! chunk therefore lists every key that existed, however few have changed, and a key that it does not list
//! was deleted. Stored names call a chunk a "tile".
//!
//! ```text
//! file:   NMTILE1\n  block*  00000000
//! block:  length u32, CRC-32C u32 (both little-endian, both of the content), then the content: a Zstandard frame,
//!         encrypted if the repository is encrypted (encryption.rs; the first block is number 0)
//! frame:  rows, each:
//!           flags u8        bits 0-1: kind (0 value, 1 collection, 2 page); 4: has an expiry time; 8: has a value
//!           shared varint   length of the prefix that the key shares with the previous key in the block
//!           rest varint     length of the rest of the key, which follows
//!           timestamp u64
//!           expiry varint   milliseconds since 1970, if the row expires
//!           value varint    length of the value, which follows, if the row has a value
//! ```
//!
//! The reader returns exactly the rows that were written, or an error. It does not know which keys a chunk
//! should have; see [`super::manifest`].

use bytes::{Buf, BufMut, Bytes};
use nodenomad_client::StoredRow;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::fault::{Knob, knob};
use prost::encoding::{decode_varint, encode_varint};

use super::encryption::FileKey;

const MAGIC: &[u8; 8] = b"NMTILE1\n";
/// A block ends once it has this many bytes. A row is never split across blocks.
const BLOCK_BYTES: usize = 1 << 20;
/// The maximum size of a decompressed block: a full block, plus the largest value with its key.
const BLOCK_MAX_BYTES: usize = 20 << 20;
/// A Zstandard level that is fast enough to keep up with a disk.
const COMPRESSION_LEVEL: i32 = 3;
const HAS_EXPIRY: u8 = 4;
const HAS_VALUE: u8 = 8;

/// Why a chunk cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    #[error("the file is not a backup chunk, or its format requires a newer release of nomad")]
    UnknownFormat,
    #[error("the chunk cannot be decrypted: it was modified, or belongs to another backup location")]
    Decryption,
    #[error("the chunk is damaged")]
    Damaged,
}

/// Encodes rows as a chunk.
pub struct ChunkWriter {
    key: Option<FileKey>,
    out: Vec<u8>,
    blocks: u64,
    block: Vec<u8>,
    /// The previous key in the current block.
    last_key: Vec<u8>,
    rows: u64,
}

/// An iterator over the rows of a chunk, in stored order. It ends after an error.
pub struct ChunkReader {
    key: Option<FileKey>,
    rest: Bytes,
    blocks: u64,
    block: Bytes,
    last_key: Vec<u8>,
    ended: bool,
}

impl ChunkWriter {
    pub fn new(key: Option<FileKey>) -> ChunkWriter {
        let out = MAGIC.to_vec();
        ChunkWriter { key, out, blocks: 0, block: Vec::new(), last_key: Vec::new(), rows: 0 }
    }

    /// A chunk with one block of arbitrary content, which lets a fuzzer pass the checksum.
    pub(crate) fn from_raw_block(block: &[u8]) -> Bytes {
        ChunkWriter { block: block.to_vec(), ..ChunkWriter::new(None) }.finish()
    }

    pub fn push(&mut self, row: &StoredRow) {
        let key = row.key.as_bytes();
        let shared = key.iter().zip(&self.last_key).take_while(|(a, b)| a == b).count();
        let expiry = if row.expires_at_ms.is_some() { HAS_EXPIRY } else { 0 };
        let value = if row.value.is_some() { HAS_VALUE } else { 0 };
        self.block.put_u8(row.kind.number() as u8 | expiry | value);
        encode_varint(shared as u64, &mut self.block);
        encode_varint((key.len() - shared) as u64, &mut self.block);
        self.block.put_slice(&key[shared..]);
        self.block.put_u64_le(row.stamp.0);
        if let Some(expiry_ms) = row.expires_at_ms {
            encode_varint(expiry_ms, &mut self.block);
        }
        if let Some(value) = &row.value {
            encode_varint(value.len() as u64, &mut self.block);
            self.block.put_slice(value);
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.rows += 1;
        if self.block.len() >= knob(Knob::BlockBytes, BLOCK_BYTES) {
            self.end_block();
        }
    }

    pub fn rows(&self) -> u64 {
        self.rows
    }

    pub fn finish(mut self) -> Bytes {
        if !self.block.is_empty() {
            self.end_block();
        }
        self.out.put_u32_le(0);
        self.out.into()
    }

    fn end_block(&mut self) {
        let frame = zstd::bulk::compress(&self.block, COMPRESSION_LEVEL)
            .expect("compression can fail only for lack of memory");
        let stored = match &self.key {
            Some(key) => key.encrypt(self.blocks, frame),
            None => frame,
        };
        self.out.put_u32_le(stored.len() as u32);
        self.out.put_u32_le(crc32c::crc32c(&stored));
        self.out.put_slice(&stored);
        self.blocks += 1;
        self.block.clear();
        self.last_key.clear();
    }
}

impl ChunkReader {
    pub fn new(mut file: Bytes, key: Option<FileKey>) -> Result<ChunkReader, ChunkError> {
        if !file.starts_with(MAGIC) {
            return Err(ChunkError::UnknownFormat);
        }
        file.advance(MAGIC.len());
        let (block, last_key) = (Bytes::new(), Vec::new());
        Ok(ChunkReader { key, rest: file, blocks: 0, block, last_key, ended: false })
    }

    /// The next row; `None` at the end.
    fn read(&mut self) -> Result<Option<StoredRow>, ChunkError> {
        while self.block.is_empty() {
            if !self.next_block()? {
                return Ok(None);
            }
        }
        let damaged = ChunkError::Damaged;
        let flags = self.block.try_get_u8().map_err(|_| damaged)?;
        let shared = decode_varint(&mut self.block).map_err(|_| damaged)? as usize;
        let rest = self.read_bytes()?;
        if shared > self.last_key.len() || flags & !(3 | HAS_EXPIRY | HAS_VALUE) != 0 {
            return Err(damaged);
        }
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(&rest);
        let key = Key::from_internal(Bytes::copy_from_slice(&self.last_key)).map_err(|_| damaged)?;
        let timestamp = Timestamp(self.block.try_get_u64_le().map_err(|_| damaged)?);
        let expiry_ms =
            (flags & HAS_EXPIRY != 0).then(|| decode_varint(&mut self.block).map_err(|_| damaged));
        let value = (flags & HAS_VALUE != 0).then(|| self.read_bytes()).transpose()?;
        let kind = RowKind::from_number(u32::from(flags & 3));
        Ok(Some(StoredRow { key, value, stamp: timestamp, expires_at_ms: expiry_ms.transpose()?, kind }))
    }

    /// Reads a length-prefixed byte string.
    fn read_bytes(&mut self) -> Result<Bytes, ChunkError> {
        let length = decode_varint(&mut self.block).map_err(|_| ChunkError::Damaged)?;
        match usize::try_from(length) {
            Ok(length) if length <= self.block.len() => Ok(self.block.split_to(length)),
            _ => Err(ChunkError::Damaged),
        }
    }

    fn next_block(&mut self) -> Result<bool, ChunkError> {
        let damaged = ChunkError::Damaged;
        let length = self.rest.try_get_u32_le().map_err(|_| damaged)? as usize;
        if length == 0 {
            return if self.rest.is_empty() { Ok(false) } else { Err(damaged) };
        }
        let crc = self.rest.try_get_u32_le().map_err(|_| damaged)?;
        if length > self.rest.len() {
            return Err(damaged);
        }
        let stored = self.rest.split_to(length);
        if crc32c::crc32c(&stored) != crc {
            return Err(damaged);
        }
        let frame = match &self.key {
            Some(key) => {
                key.decrypt(self.blocks, stored.to_vec()).map_err(|_| ChunkError::Decryption)?.into()
            }
            None => stored,
        };
        self.block = zstd::bulk::decompress(&frame, BLOCK_MAX_BYTES).map_err(|_| damaged)?.into();
        self.last_key.clear();
        self.blocks += 1;
        Ok(true)
    }
}

impl Iterator for ChunkReader {
    type Item = Result<StoredRow, ChunkError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let row = self.read().transpose();
        self.ended = !matches!(row, Some(Ok(_)));
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    use crate::encryption::RepositoryKey;
    use nodenomad_net::identity::Secrets;
    use nodenomad_net::rng::Rng;

    fn row() -> impl Strategy<Value = StoredRow> {
        let key = prop::collection::vec(prop::sample::select(vec![b'a', b'b', 0, 0xff]), 1..6);
        let value = prop::option::of(prop::collection::vec(any::<u8>(), 0..300));
        let kind = prop::sample::select(vec![RowKind::Value, RowKind::Collection, RowKind::Page]);
        (key, value, any::<u64>(), prop::option::of(any::<u64>()), kind).prop_map(
            |(key, value, timestamp, expiry, kind)| {
                let key = Key::from_name(&key).unwrap();
                StoredRow {
                    key,
                    value: value.map(Bytes::from),
                    stamp: Timestamp(timestamp),
                    expires_at_ms: expiry,
                    kind,
                }
            },
        )
    }

    fn key(is_encrypted: bool) -> Option<FileKey> {
        is_encrypted
            .then(|| RepositoryKey::generate(&Secrets::Simulated(Rng::from_seed(1))).derive_file_key("t"))
    }

    fn encode(rows: &[StoredRow], is_encrypted: bool) -> Bytes {
        let mut writer = ChunkWriter::new(key(is_encrypted));
        rows.iter().for_each(|row| writer.push(row));
        assert_eq!(writer.rows(), rows.len() as u64);
        writer.finish()
    }

    fn read(file: Bytes, is_encrypted: bool) -> Result<Vec<StoredRow>, ChunkError> {
        ChunkReader::new(file, key(is_encrypted))?.collect()
    }

    proptest! {
        #[test]
        fn rows_round_trip(rows in prop::collection::vec(row(), 0..40), is_encrypted in any::<bool>()) {
            prop_assert_eq!(read(encode(&rows, is_encrypted), is_encrypted), Ok(rows));
        }

        #[test]
        fn bit_flips_and_truncation_are_detected(rows in prop::collection::vec(row(), 1..9), at in any::<prop::sample::Index>(),
                                                 bit in 0..8_u32, is_encrypted in any::<bool>()) {
            let file = encode(&rows, is_encrypted);
            let mut changed = file.to_vec();
            changed[at.index(file.len())] ^= 1 << bit;
            prop_assert!(read(changed.into(), is_encrypted).is_err());
            prop_assert!(read(file.slice(..at.index(file.len())), is_encrypted).is_err());
        }
    }

    #[test]
    fn rows_round_trip_across_blocks() {
        let rows: Vec<StoredRow> = (0..50)
            .map(|n| StoredRow {
                key: Key::from_name(format!("key{n:03}").as_bytes()).unwrap(),
                value: Some(vec![n; 100_000].into()),
                stamp: Timestamp(9),
                expires_at_ms: None,
                kind: RowKind::Value,
            })
            .collect();
        let file = encode(&rows, true);
        assert!(file.len() < 100_000, "the chunk is compressed");
        assert_eq!(read(file.clone(), true), Ok(rows));
        assert_eq!(read(file, false), Err(ChunkError::Damaged), "read without the key");
    }
}

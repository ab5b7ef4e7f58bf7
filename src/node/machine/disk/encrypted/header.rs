//! The header of an encrypted file, which holds the file's own random key, wrapped by a node key.
//!
//! Losing the header loses the whole file, so there are two copies, at the start of two 4 KiB pages:
//!
//! | bytes | content |
//! |---|---|
//! | 8 | `NNCRYPT1` |
//! | 8 | the ID of the node key |
//! | 92 | the wrapped file key: nonce, ciphertext and tag |
//! | 4 | CRC-32C of the fields above, little-endian |
//!
//! The checksum distinguishes a corrupt header from an intact one whose node key is missing. Only the first
//! counts as damage, because the node discards damaged files.

use std::io;

use zeroize::Zeroizing;

use nodenomad_net::identity::Secrets;

use super::keys::{KeyId, Keyring, WRAPPING_BYTES, WrappingKey};
use super::xts::{KEY_BYTES, SECTOR_BYTES};
use crate::disk::DiskFile;

/// The size of the header, in bytes. It keeps the pages of the contents aligned with those of the disk.
pub const HEADER_BYTES: u64 = 8192;
/// The offsets of the copies.
pub const COPIES: [u64; 2] = [0, 4096];

const MAGIC: &[u8; 8] = b"NNCRYPT1";
const CHECKED_BYTES: usize = 16 + KEY_BYTES + WRAPPING_BYTES;

/// The XTS key of one file.
pub type FileKey = Zeroizing<[u8; KEY_BYTES]>;

/// One intact copy of the header.
pub struct Header {
    pub node_key: KeyId,
    wrapped: Vec<u8>,
}

impl Header {
    pub fn new(key: &FileKey, node_key: &WrappingKey, secrets: &Secrets) -> Header {
        Header { node_key: node_key.id(), wrapped: node_key.wrap(&key[..], secrets) }
    }

    /// Reads the copy at `offset`. Returns `None` if it is absent or corrupt.
    pub fn read(file: &dyn DiskFile, offset: u64) -> io::Result<Option<Header>> {
        let mut sector = [0; SECTOR_BYTES];
        match file.read_at(offset, &mut sector) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let (checked, rest) = sector.split_at(CHECKED_BYTES);
        let is_intact =
            checked.starts_with(MAGIC) && rest.starts_with(&crc32c::crc32c(checked).to_le_bytes());
        let node_key = KeyId(checked[8..16].try_into().expect("an ID has 8 bytes"));
        Ok(is_intact.then(|| Header { node_key, wrapped: checked[16..].to_vec() }))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut sector = [&MAGIC[..], &self.node_key.0, &self.wrapped].concat();
        sector.extend(crc32c::crc32c(&sector).to_le_bytes());
        sector.resize(SECTOR_BYTES, 0);
        sector
    }

    fn file_key(&self, keyring: &Keyring) -> io::Result<FileKey> {
        let secret = keyring.find(self.node_key).and_then(|key| key.unwrap_secret(&self.wrapped));
        secret.and_then(|secret| secret[..].try_into().ok()).map(Zeroizing::new).ok_or_else(|| {
            io::Error::other(format!(
                "a file needs node key {}, which is not in keys.json; one of them is from another node or time",
                self.node_key
            ))
        })
    }
}

/// Reads a file's key from the first usable copy. Returns `None` only if both copies are certainly absent or
/// corrupt, and not after a read error, because the caller may then replace the header.
pub fn read_key(file: &dyn DiskFile, keyring: &Keyring) -> io::Result<Option<FileKey>> {
    let mut result = Ok(None);
    for offset in COPIES {
        let header = Header::read(file, offset);
        match header.and_then(|header| header.map(|header| header.file_key(keyring)).transpose()) {
            Ok(Some(key)) => return Ok(Some(key)),
            Ok(None) => {}
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Writes the whole header, without syncing it.
pub fn write(file: &dyn DiskFile, header: &Header) -> io::Result<()> {
    let (mut bytes, sector) = (vec![0; HEADER_BYTES as usize], header.encode());
    for offset in COPIES {
        bytes[offset as usize..][..SECTOR_BYTES].copy_from_slice(&sector);
    }
    file.write_at(0, &bytes)
}

//! The transfer of a B-tree file, in compressed chunks with checksums. Older releases use this protocol, so its frames
//! must not change.
//!
//! ```text
//! sender                                        receiver
//! copy the file (holding the writer lock)
//! SnapshotOffer {digest: hash of the file} -->  check disk space
//! SnapshotChunk {offset, crc, lz4} ...     -->  verify each chunk, write it to `incoming.received`
//! end of stream                            -->  verify the total length and digest, sync
//! ```
//!
//! A keep-alive is a `SnapshotChunk` of zero bytes. An interrupted transfer starts over.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use nodenomad_machine::disk::{Disk, DiskFile};
use nodenomad_net::exec::Exec;
use nodenomad_net::rpc::FrameStream;
use nodenomad_net::wire;

use super::stream::{CHUNK_BYTES, Chunk, ChunkSink, ChunkSource, TransferError, receive_all, require_space};

/// The receiver syncs the file each time this many bytes have arrived. One large sync at the end would stall
/// the log of this node, and of every other node on the same device.
const SYNC_EVERY_BYTES: u64 = 4 << 20;

/// The part of a copied file that remains to be sent.
pub(super) struct OutgoingFile {
    pub file: Arc<dyn DiskFile>,
    pub rest: Range<u64>,
}

struct IncomingFile {
    file: Arc<dyn DiskFile>,
    /// Boxed, because futures hold several copies of this struct.
    hasher: Box<blake3::Hasher>,
    offered_bytes: u64,
    synced_bytes: u64,
}

impl ChunkSource for OutgoingFile {
    const PINS_FILES: bool = false;

    fn read(&mut self, max_bytes: usize) -> Result<Option<Chunk>, TransferError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let (offset, bytes) = (self.rest.start, (self.rest.end - self.rest.start).min(max_bytes as u64));
        let mut buffer = vec![0; bytes as usize];
        self.file.read_at(offset, &mut buffer)?;
        self.rest.start += bytes;
        Ok(Some(Chunk { frame: encode_chunk(offset, &buffer), bytes }))
    }

    fn keep_alive(sent_bytes: u64) -> Bytes {
        encode_chunk(sent_bytes, &[])
    }
}

fn encode_chunk(offset: u64, bytes: &[u8]) -> Bytes {
    let lz4 = lz4_flex::block::compress(bytes).into();
    let chunk = wire::SnapshotChunk { offset, crc: crc32c::crc32c(bytes), bytes: bytes.len() as u32, lz4 };
    chunk.encode_to_vec().into()
}

impl ChunkSink for IncomingFile {
    fn write(&mut self, frame: Bytes) -> Result<(), TransferError> {
        let chunk = wire::SnapshotChunk::decode(frame)
            .map_err(|_| TransferError::Malformed("a chunk cannot be decoded"))?;
        if chunk.offset != self.hasher.count() {
            return Err(TransferError::Malformed("a chunk is out of order"));
        }
        if chunk.bytes as usize > CHUNK_BYTES {
            return Err(TransferError::Malformed("a chunk is too large"));
        }
        let bytes = lz4_flex::block::decompress(&chunk.lz4, chunk.bytes as usize)
            .map_err(|_| TransferError::Malformed("a chunk cannot be decompressed"))?;
        if crc32c::crc32c(&bytes) != chunk.crc {
            return Err(TransferError::Malformed("a chunk has a wrong checksum"));
        }
        let end = chunk.offset + bytes.len() as u64;
        if end > self.offered_bytes {
            return Err(TransferError::Malformed("more bytes than were offered"));
        }
        self.file.write_at(chunk.offset, &bytes)?;
        self.hasher.update(&bytes);
        if end - self.synced_bytes >= SYNC_EVERY_BYTES {
            self.file.sync_data()?;
            self.synced_bytes = end;
        }
        Ok(())
    }
}

/// Receives the offered file at `path`, verifies it against the offer, and syncs it.
pub async fn receive(
    disk: &Arc<dyn Disk>,
    exec: &Exec,
    path: &Path,
    offer: &wire::SnapshotOffer,
    stream: &mut FrameStream,
) -> Result<(), TransferError> {
    require_space(&**disk, offer.bytes)?;
    let file = disk.open(path, true)?;
    file.set_len(0)?;
    let incoming = IncomingFile { file, hasher: Box::default(), offered_bytes: offer.bytes, synced_bytes: 0 };
    let IncomingFile { file, hasher, .. } = receive_all(stream, exec, incoming).await?;
    if hasher.count() != offer.bytes || hasher.finalize().as_bytes()[..] != offer.digest[..] {
        return Err(TransferError::Malformed("the length or digest differs from the offer"));
    }
    let (disk, dir) = (disk.clone(), path.parent().unwrap_or(Path::new("")).to_owned());
    Ok(exec.blocking(move || file.sync_data().and_then(|()| disk.sync_dir(&dir))).await?)
}

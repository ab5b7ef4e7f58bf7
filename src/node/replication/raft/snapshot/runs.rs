//! The resumable transfer of sorted runs: a manifest, and then the files that the receiver lacks, byte for byte.
//!
//! ```text
//! sender                                        receiver
//! pin the runs of the last commit
//! SnapshotOffer {digest: ManifestDigest}   -->
//! the manifest, in chunks                  -->  verify its length and hash, check disk space for the missing files
//!                                          <--  ManifestReply {missing}
//! the missing files, in chunks             -->  verify each file's hash, sync the file
//! end of stream                            -->  write the manifest to `incoming.received`
//! ```
//!
//! A chunk is a frame of plain bytes, and an empty frame is a keep-alive. Chunks need no checksums: the offer has the
//! hash of the manifest, and the manifest has the length and the hash of each file. The receiver's store keeps the
//! complete files of an interrupted transfer for some time, so the next attempt skips them. The sender hashes the files
//! only after a rejection, to find out whether its own replica is damaged.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use nodenomad_machine::disk::Disk;
use nodenomad_net::rpc::FrameStream;
use nodenomad_net::scheduler::WorkClass;
use nodenomad_net::wire;
use nodenomad_store::{RUN_SUFFIX, RunExport, RunImport, Store};

use super::stream::{
    ChunkSender, ChunkSink, TransferError, next_frame, receive_all, require_space, with_timeout,
};
use crate::raft::types::Vote;

/// Largest manifest accepted. A manifest includes the deduplication table and the locks of transactions. Memory is
/// allocated only for the bytes that arrive.
pub const MANIFEST_MAX_BYTES: u64 = 1 << 30;
const DIGEST_TAG: &[u8] = b"runs";

/// The `digest` of an offer of runs: a tag, the manifest's length in little-endian order, and its BLAKE3 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManifestDigest {
    pub bytes: u64,
    hash: [u8; blake3::OUT_LEN],
}

/// The receiver's response to a manifest. A receiver that refuses the snapshot sends a `SnapshotReply` instead, which
/// decodes as this message with a `failure`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ManifestReply {
    #[prost(message, optional, tag = "2")]
    pub failure: Option<wire::PeerFailure>,
    /// The positions of the files to send, among the files of the manifest.
    #[prost(uint64, repeated, tag = "3")]
    pub missing: Vec<u64>,
}

struct IncomingRuns {
    disk: Arc<dyn Disk>,
    import: RunImport,
    missing_bytes: u64,
}

impl ManifestDigest {
    pub fn of(manifest: &[u8]) -> ManifestDigest {
        ManifestDigest { bytes: manifest.len() as u64, hash: blake3::hash(manifest).into() }
    }

    pub fn encode(&self) -> Bytes {
        [DIGEST_TAG, &self.bytes.to_le_bytes()[..], &self.hash[..]].concat().into()
    }

    /// Returns `None` if the digest has another form, as that of a B-tree file does.
    pub fn decode(digest: &[u8]) -> Option<ManifestDigest> {
        let (bytes, hash) = digest.strip_prefix(DIGEST_TAG)?.split_first_chunk()?;
        Some(ManifestDigest { bytes: u64::from_le_bytes(*bytes), hash: hash.try_into().ok()? })
    }
}

impl ChunkSink for IncomingRuns {
    fn write(&mut self, frame: Bytes) -> Result<(), TransferError> {
        // Concurrent transfers were admitted for the same free space, and writes use it too.
        require_space(&*self.disk, self.missing_bytes)?;
        let rest = self.missing_bytes.checked_sub(frame.len() as u64);
        self.missing_bytes = rest.ok_or(TransferError::Malformed("more bytes than were requested"))?;
        self.import.write(&frame).map_err(TransferError::Import)
    }
}

/// Sends the manifest, and then the files that the receiver requests. Returns the receiver's vote.
pub(super) async fn send(sender: &mut ChunkSender<'_>, mut export: RunExport) -> Result<Vote, TransferError> {
    let manifest = std::mem::take(&mut export.manifest);
    sender.send(&manifest).await?;
    drop(manifest);
    let reply: ManifestReply = sender.response().await?;
    if let Some(failure) = reply.failure {
        return Err(TransferError::Refused(failure.message));
    }
    let all_bytes = export.file_bytes();
    export.select(&reply.missing.into_iter().map(|position| position as usize).collect::<Vec<_>>());
    sender.advance(all_bytes - export.file_bytes());
    let lane = sender.store.lane(WorkClass::Copy);
    let mut buffer: Vec<u8> = Vec::new();
    let sent = loop {
        buffer.resize(sender.step_bytes().min(all_bytes as usize), 0);
        let step = move || {
            let read = export.read(&mut buffer);
            (export, buffer, read)
        };
        let read;
        (export, buffer, read) = lane.step(step).await;
        let bytes = read.map_err(TransferError::Copy)?;
        if bytes == 0 {
            break sender.finish().await;
        }
        if let Err(error) = sender.send(&buffer[..bytes]).await {
            break Err(error);
        }
    };
    let error = match sent {
        Ok(vote) => return Ok(vote),
        Err(error) => sender.explain(error).await,
    };
    if matches!(error, TransferError::Refused(_)) {
        export.check_sent().await.map_err(TransferError::Copy)?;
    }
    Err(error)
}

/// Receives the runs of an offer of `offered_bytes`, and durably writes their manifest to a redb file at `path`.
pub(super) async fn receive(
    store: &Store,
    path: &Path,
    (offered_bytes, digest): (u64, ManifestDigest),
    stream: &mut FrameStream,
) -> Result<(), TransferError> {
    let manifest = receive_manifest(digest, stream).await?;
    let import = store.import_runs(&manifest).await.map_err(TransferError::Import)?;
    drop(manifest);
    let missing = import.missing();
    let missing_bytes = missing.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
    let needed_bytes = missing_bytes.saturating_add(digest.bytes);
    if needed_bytes > offered_bytes {
        return Err(TransferError::Malformed("the manifest lists more bytes than were offered"));
    }
    require_space(&**store.disk(), needed_bytes)?;
    let positions = missing.into_iter().map(|(position, _)| position as u64).collect();
    let reply = ManifestReply { failure: None, missing: positions };
    with_timeout(stream.send(reply.encode_to_vec().into())).await??;
    let incoming = IncomingRuns { disk: store.disk().clone(), import, missing_bytes };
    let lane = store.lane(WorkClass::Copy);
    let incoming = receive_all(stream, &lane, incoming).await?;
    if incoming.missing_bytes > 0 {
        return Err(TransferError::Malformed("fewer bytes than were requested"));
    }
    let path = path.to_owned();
    lane.step(move || incoming.import.finish(&path)).await.map_err(TransferError::Import)
}

/// Receives the manifest that `digest` describes.
pub async fn receive_manifest(
    digest: ManifestDigest,
    stream: &mut FrameStream,
) -> Result<Vec<u8>, TransferError> {
    if digest.bytes > MANIFEST_MAX_BYTES {
        return Err(TransferError::Malformed("the manifest is too large"));
    }
    let (mut manifest, mut hasher) = (Vec::new(), Box::<blake3::Hasher>::default());
    while hasher.count() < digest.bytes {
        let frame =
            next_frame(stream).await?.ok_or(TransferError::Malformed("the manifest is incomplete"))?;
        hasher.update(&frame);
        manifest.extend_from_slice(&frame);
    }
    if hasher.count() != digest.bytes || hasher.finalize() != digest.hash {
        return Err(TransferError::Malformed("the manifest differs from the offer"));
    }
    Ok(manifest)
}

/// The size of the run files that the store's manifest does not list. These are mainly the files of an interrupted
/// transfer, which the next one either reuses or removes.
pub(super) async fn unlisted_bytes(store: &Store) -> io::Result<u64> {
    let listed_bytes = store.stats().runs.file_bytes;
    let (disk, dir) = (store.disk().clone(), store.dir().to_owned());
    let measure = move || -> io::Result<u64> {
        let names = disk.list(&dir)?.into_iter().filter(|name| name.ends_with(RUN_SUFFIX));
        // A file can be removed in the meantime.
        Ok(names.filter_map(|name| disk.open(&dir.join(name), false).ok()?.len().ok()).sum())
    };
    Ok(store.exec().blocking(measure).await?.saturating_sub(listed_bytes))
}

//! Pipelined streaming of a snapshot's chunks.
//!
//! Both sides do their disk work in steps of the node's copy class, which therefore paces the transfer. The transport's
//! send buffer lets the sender read ahead, and a short queue lets the receiver write behind, so both disks work while the
//! network does. This module applies the rate limits, pauses and timeouts. It does not interpret chunks.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use prost::Message;
use tokio::sync::mpsc;

use nodenomad_machine::disk::Disk;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::rpc::FrameStream;
use nodenomad_net::scheduler::Lane;
use nodenomad_net::wire;
use nodenomad_store::{Store, StoreError};

use crate::raft::rate_limit::{LeakyBucket, RateLimiter};
use crate::raft::transfers::{OutgoingTransfers, TransferProgress};
use crate::raft::types::{Vote, vote_from_wire};

/// The most bytes of the snapshot in one chunk.
pub const CHUNK_BYTES: usize = 256 << 10;
/// Largest snapshot accepted.
pub const FILE_MAX_BYTES: u64 = 64 << 30;
/// Disk space that must remain free on the receiver, and on a sender that pins files during a pause.
pub const RESERVE_BYTES: u64 = 256 << 20;
/// How often a paused transfer checks whether it may continue.
pub const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long either side waits for the other to make progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The sender also allows time to verify and install the snapshot at this rate. A busy receiver is slow at that, and
/// after a timeout it would receive the whole snapshot again, with the same result.
const INSTALL_MIN_BYTES_PER_S: u64 = 1 << 20;
/// Chunks that the sender reads, or the receiver writes, in one step.
const STEP_CHUNKS: usize = 4;
/// Chunks that the receiver queues while it writes.
const WRITE_BEHIND_CHUNKS: usize = 16;

/// Why a snapshot transfer failed. The receiving replica is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("cannot read the shard's files")]
    Copy(#[source] StoreError),
    #[error("cannot store the snapshot's files")]
    Import(#[source] StoreError),
    #[error("the snapshot transfer was interrupted")]
    Stream(#[from] io::Error),
    #[error(transparent)]
    Connect(#[from] nodenomad_net::transport::ConnectError),
    #[error("the peer made no progress for {STALL_TIMEOUT:?}")]
    Stalled,
    #[error("the paused transfer was cancelled to free disk space on the sending node")]
    Evicted,
    #[error("the peer rejected the snapshot: {0}")]
    Refused(String),
    #[error("the peer sent invalid snapshot data: {0}")]
    Malformed(&'static str),
    #[error(
        "the sending node still stores the shard in a B-tree file; upgrade that node, or restart it without \
         --postpone-conversion and wait until it has converted its replicas"
    )]
    TreeFile,
}

/// Consumes the frames that a receiver receives.
pub trait ChunkSink: Send + 'static {
    /// Verifies and stores the next chunk, or ignores a keep-alive. Blocks.
    fn write(&mut self, frame: Bytes) -> Result<(), TransferError>;
}

/// The sending end of a transfer, after the offer.
pub struct ChunkSender<'a> {
    pub stream: FrameStream,
    pub store: &'a Store,
    pub transfers: &'a OutgoingTransfers,
    pub rate_limiter: &'a RateLimiter,
    /// The receiving replica.
    pub replica: u64,
    pub progress: TransferProgress,
    /// Applies the throttle of `transfers`.
    pub bucket: LeakyBucket,
}

impl ChunkSender<'_> {
    /// The number of bytes to read in the next step. A throttled transfer must not occupy a processor for long.
    pub fn step_bytes(&self) -> usize {
        self.chunk_bytes() * if self.transfers.is_throttled() { 1 } else { STEP_CHUNKS }
    }

    /// Sends `bytes` in chunks.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), TransferError> {
        for chunk in bytes.chunks(self.chunk_bytes()) {
            let bytes = chunk.len() as u64;
            self.wait_while_paused().await?;
            self.rate_limiter.admit(bytes).await;
            self.transfers.admit(self.replica, bytes, &self.bucket).await;
            with_timeout(self.stream.send_slice(chunk)).await??;
            self.advance(bytes);
        }
        Ok(())
    }

    /// Reports `bytes` more as done.
    pub fn advance(&mut self, bytes: u64) {
        self.progress.bytes += bytes;
        self.transfers.record_progress(self.replica, self.progress);
    }

    /// Waits for the receiver's next message.
    pub async fn response<M: Message + Default>(&mut self) -> Result<M, TransferError> {
        self.response_within(STALL_TIMEOUT).await
    }

    async fn response_within<M: Message + Default>(&mut self, limit: Duration) -> Result<M, TransferError> {
        let received = tokio::time::timeout(limit, self.stream.recv()).await;
        let frame = received.map_err(|_| TransferError::Stalled)??;
        let frame = frame.ok_or(TransferError::Malformed("no response"))?;
        M::decode(frame).map_err(|_| TransferError::Malformed("the response cannot be decoded"))
    }

    /// Ends the stream, waits for the installation, and returns the receiver's vote.
    pub async fn finish(&mut self) -> Result<Vote, TransferError> {
        with_timeout(self.stream.finish()).await??;
        let installation = installation_time(self.progress.total_bytes);
        let reply: wire::SnapshotReply = self.response_within(STALL_TIMEOUT + installation).await?;
        match (reply.failure, reply.vote) {
            (Some(failure), _) => Err(TransferError::Refused(failure.message)),
            (None, Some(vote)) => Ok(vote_from_wire(&vote)),
            (None, None) => Err(TransferError::Malformed("the response contains no vote")),
        }
    }

    /// Returns the reason if `error` arose because the receiver has rejected the snapshot and stopped reading.
    pub async fn explain(&mut self, error: TransferError) -> TransferError {
        let TransferError::Stream(_) = error else { return error };
        match self.response::<wire::SnapshotReply>().await {
            Ok(wire::SnapshotReply { failure: Some(failure), .. }) => TransferError::Refused(failure.message),
            _ => error,
        }
    }

    fn chunk_bytes(&self) -> usize {
        self.transfers.chunk_bytes(knob(Knob::SnapshotChunkBytes, CHUNK_BYTES))
    }

    async fn wait_while_paused(&mut self) -> Result<(), TransferError> {
        while self.transfers.is_paused(self.replica) {
            // The transfer pins files that the store has replaced. One that is running is never cancelled,
            // because it may be what frees this disk.
            if is_low_on_space(self.store) {
                return Err(TransferError::Evicted);
            }
            with_timeout(self.stream.send(Bytes::new())).await??; // a keep-alive
            tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// How long a receiver is allowed to verify and install a snapshot of `bytes`.
pub fn installation_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / INSTALL_MIN_BYTES_PER_S)
}

/// Writes every frame up to the end of the stream to `sink`. If the stream fails, the frames that have arrived are
/// written first.
pub async fn receive_all<S: ChunkSink>(
    stream: &mut FrameStream,
    lane: &Lane,
    mut sink: S,
) -> Result<S, TransferError> {
    let (queue, mut frames) = mpsc::channel(WRITE_BEHIND_CHUNKS);
    let receive = async move {
        while let Some(frame) = next_frame(stream).await? {
            if queue.send(frame).await.is_err() {
                break; // a write has failed
            }
        }
        Ok::<(), TransferError>(())
    };
    let write = async move {
        loop {
            let mut batch: Vec<Bytes> = Vec::new();
            if frames.recv_many(&mut batch, STEP_CHUNKS).await == 0 {
                return Ok::<S, TransferError>(sink);
            }
            let work = move || batch.into_iter().try_for_each(|frame| sink.write(frame)).map(|()| sink);
            sink = lane.step(work).await?;
        }
    };
    // Not `try_join`, because no write may outlast this call and overlap with the next transfer.
    let (received, written) = join(receive, write).await;
    written.and_then(|sink| received.map(|()| sink))
}

/// Waits for the sender's next frame. Returns `None` at the end of the stream.
pub async fn next_frame(stream: &mut FrameStream) -> Result<Option<Bytes>, TransferError> {
    match with_timeout(stream.recv()).await?? {
        Some(frame) if frame.len() > CHUNK_BYTES => Err(TransferError::Malformed("a chunk is too large")),
        frame => Ok(frame),
    }
}

pub async fn with_timeout<T>(work: impl Future<Output = T>) -> Result<T, TransferError> {
    tokio::time::timeout(STALL_TIMEOUT, work).await.map_err(|_| TransferError::Stalled)
}

/// Whether the reserve remains free after `bytes` more are written.
pub fn fits(disk: &dyn Disk, bytes: u64) -> io::Result<bool> {
    Ok(disk.free_bytes()? >= bytes.saturating_add(RESERVE_BYTES))
}

/// Fails with `StorageFull` unless `bytes` more fit on the disk.
pub fn require_space(disk: &dyn Disk, bytes: u64) -> io::Result<()> {
    fits(disk, bytes)?.then_some(()).ok_or_else(|| io::ErrorKind::StorageFull.into())
}

/// Whether less than the reserve is free on the store's disk.
pub fn is_low_on_space(store: &Store) -> bool {
    fits(&**store.disk(), 0).is_ok_and(|has_space| !has_space)
}

//! The replica's side of Redis replication, for one primary.
//!
//! `PSYNC` names the replication ID and the next offset. The primary either continues its stream of commands there, or
//! first sends a snapshot. A snapshot starts with its length or, if it is sent without a file, with a random mark that
//! also ends it. The primary drops a replica that is silent for a minute, so the replica sends newlines during the
//! snapshot and `REPLCONF ACK` afterwards, also while it waits for the cluster.

use std::io::{self, Read};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::{Instant, timeout};

use super::checkpoint::Position;
use super::deferral::defer_piece;
use super::error::ImportError;
use super::piece::Found;
use super::replay::Replay;
use super::resp_client::{RespClient, RespClientError, TIMEOUT, encode_command};
use super::server::{Primary, Server, command};
use super::snapshot;
use super::target::Import;
use super::writer::{Block, Change};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
const QUEUED_CHUNKS: usize = 4;
/// The replies to `PSYNC` of a server that cannot have replicas yet.
const NOT_READY: [&str; 3] = ["-LOADING", "-NOMASTERLINK", "-BUSY"];
/// Valkey chooses the snapshot's format by the replica's version. Without one, it uses a format that has no field expiry,
/// and closes the connection if a field expires.
const VALKEY_VERSION: &str = "9.0.0";

pub struct Replica<'a> {
    connection: RespClient,
    /// The index of the primary.
    index: usize,
    /// The end of what has been received.
    position: Position,
    /// The primary starts with a snapshot, which has not been received yet.
    pub needs_snapshot: bool,
    /// The offset up to which the cluster has committed the stream.
    committed: &'a AtomicU64,
    last_heartbeat: Instant,
}

/// The chunks of a snapshot, for the thread that decodes them. An empty chunk ends them.
struct Chunks {
    receiver: Receiver<Bytes>,
    current: Bytes,
    has_ended: bool,
}

impl Read for Chunks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() && !self.has_ended {
            self.current = self.receiver.blocking_recv().unwrap_or_default();
            self.has_ended = self.current.is_empty();
        }
        let bytes = buffer.len().min(self.current.len());
        buffer[..bytes].copy_from_slice(&self.current.split_to(bytes));
        Ok(bytes)
    }
}

impl<'a> Replica<'a> {
    /// Requests a primary's changes after `resumed`, or else all its data.
    pub async fn connect(
        server: &Server,
        (index, primary): (usize, &Primary),
        resumed: Option<&Position>,
        committed: &'a AtomicU64,
    ) -> Result<Replica<'a>, ImportError> {
        let mut connection = server.connect(&primary.address).await?;
        let announcements = [
            command(&["REPLCONF", "capa", "eof", "capa", "psync2"]),
            command(&["REPLCONF", "version", VALKEY_VERSION]),
        ];
        for announcement in announcements {
            match connection.request(&announcement).await {
                // Redis does not know `version`. The reply to `PSYNC` decides.
                Ok(_) | Err(RespClientError::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let (id, next) =
            resumed.map_or(("?", "-1".to_owned()), |it| (it.id.as_str(), (it.offset + 1).to_string()));
        let mut request = Vec::new();
        encode_command(&mut request, &command(&["PSYNC", id, &next]));
        connection.send(&request).await?;
        let line = connection.line().await?;
        let (position, needs_snapshot) = match (&line.split(' ').collect::<Vec<_>>()[..], resumed) {
            (["+FULLRESYNC", id, offset], _) => {
                let offset = offset.parse().map_err(|_| RespClientError::InvalidReply)?;
                (Position { slots: primary.slots.clone(), id: (*id).to_owned(), offset, database: 0 }, true)
            }
            // A replica that was promoted continues the stream under a new ID.
            (["+CONTINUE", id], Some(resumed)) => {
                (Position { id: (*id).to_owned(), ..resumed.clone() }, false)
            }
            (["+CONTINUE"], Some(resumed)) => (resumed.clone(), false),
            ([code, ..], _) if NOT_READY.contains(code) => {
                return Err(RespClientError::from(io::Error::other(line.clone())).into());
            }
            _ => return Err(ImportError::ReplicationRefused(line.trim_start_matches('-').to_owned())),
        };
        Ok(Replica { connection, index, position, needs_snapshot, committed, last_heartbeat: Instant::now() })
    }

    /// Passes on the snapshot and the stream. Ends only with an error.
    pub async fn run(mut self, import: &Import, output: Sender<Vec<Block>>) -> Result<(), ImportError> {
        if self.needs_snapshot {
            self.position.database = self.load_snapshot(import, output.clone()).await?;
            self.needs_snapshot = false;
        }
        let mut replay = Replay::new(import.scope, self.position.database);
        let mut blocks = vec![self.ending_here(Block::default())];
        loop {
            // A forced switch needs the changes before a command that cannot be replayed.
            let replayed = self.replay_buffered(&mut replay, &mut blocks);
            if !blocks.is_empty() {
                let sent = self.with_heartbeats(output.send(std::mem::take(&mut blocks))).await?;
                sent.map_err(|_| ImportError::Stopped)?;
            }
            replayed?;
            self.receive().await?;
        }
    }

    fn replay_buffered(&mut self, replay: &mut Replay, blocks: &mut Vec<Block>) -> Result<(), ImportError> {
        while let Some((command, bytes)) = self.connection.buffered_reply()? {
            let block = replay.next(command.into_texts()?)?;
            self.position.offset += bytes as u64;
            self.position.database = replay.database;
            blocks.extend(block.map(|block| self.ending_here(block)));
        }
        Ok(())
    }

    fn ending_here(&self, block: Block) -> Block {
        Block { position: Some((self.index, self.position.clone())), ..block }
    }

    /// Returns the selected database.
    async fn load_snapshot(
        &mut self,
        import: &Import,
        output: Sender<Vec<Block>>,
    ) -> Result<u64, ImportError> {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
        let scope = import.scope;
        let decode = move || {
            let chunks = Chunks { receiver, current: Bytes::new(), has_ended: false };
            let mut send = |batch| output.blocking_send(blocks_of(batch)?).map_err(|_| ImportError::Stopped);
            snapshot::read("the source's snapshot", Box::new(chunks), scope, &mut send)
        };
        let has_failed = AtomicBool::new(false);
        let decoding = async {
            import.exec.blocking(decode).await.inspect_err(|_| has_failed.store(true, Ordering::Relaxed))
        };
        let (received, decoded) = join(self.receive_snapshot(sender, &has_failed), decoding).await;
        received?;
        decoded
    }

    /// Returns once the decoder has ended.
    async fn receive_snapshot(
        &mut self,
        decoder: Sender<Bytes>,
        has_failed: &AtomicBool,
    ) -> Result<(), RespClientError> {
        let header = self.connection.line().await?;
        let mark = header.strip_prefix("$EOF:").map(str::as_bytes);
        let length: Option<u64> = header.strip_prefix('$').and_then(|length| length.parse().ok());
        let mut left = mark.map(|_| u64::MAX).or(length).ok_or(RespClientError::InvalidReply)?;
        // The primary sends nothing after the mark until it gets an acknowledgment.
        let mut tail: Vec<u8> = Vec::new();
        while left > 0 && mark != Some(&tail[..]) {
            let chunk = self.connection.chunk(left).await?;
            left -= chunk.len() as u64;
            if let Some(mark) = mark {
                tail.extend_from_slice(&chunk[chunk.len().saturating_sub(mark.len())..]);
                tail.drain(..tail.len().saturating_sub(mark.len()));
            }
            // The decoder stops at an error.
            let is_unread = self.with_heartbeats(decoder.send(chunk)).await?.is_err();
            if is_unread && has_failed.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
        _ = self.with_heartbeats(decoder.send(Bytes::new())).await?;
        self.with_heartbeats(decoder.closed()).await
    }

    /// Waits for more of the stream. An idle primary sends `PING` every 10 s.
    async fn receive(&mut self) -> Result<(), RespClientError> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            self.heartbeat().await?;
            if let Ok(received) = timeout(HEARTBEAT_INTERVAL, self.connection.receive()).await {
                return received;
            }
        }
        Err(RespClientError::TimedOut)
    }

    async fn with_heartbeats<T>(&mut self, waiting: impl Future<Output = T>) -> Result<T, RespClientError> {
        let mut waiting = pin!(waiting);
        loop {
            self.heartbeat().await?;
            if let Ok(output) = timeout(HEARTBEAT_INTERVAL, waiting.as_mut()).await {
                return Ok(output);
            }
        }
    }

    /// Sends a heartbeat if one is due.
    async fn heartbeat(&mut self) -> Result<(), RespClientError> {
        if self.last_heartbeat.elapsed() < HEARTBEAT_INTERVAL {
            return Ok(());
        }
        self.last_heartbeat = Instant::now();
        if self.needs_snapshot {
            return self.connection.send(b"\n").await;
        }
        let offset = self.committed.load(Ordering::Relaxed).to_string();
        let mut acknowledgment = Vec::new();
        encode_command(&mut acknowledgment, &command(&["REPLCONF", "ACK", &offset]));
        self.connection.send(&acknowledgment).await
    }
}

/// A key cannot be left out, because the later commands on that key would create a wrong value.
fn blocks_of(batch: Vec<Found>) -> Result<Vec<Block>, ImportError> {
    let block = |found| match found {
        Found::Piece(piece) => Some(Ok(Block::from(Change::Piece(defer_piece(piece))))),
        Found::LeftOut { key, why, .. } => {
            Some(Err(ImportError::Key { key, why: why.describe().to_owned() }))
        }
        _ => None,
    };
    batch.into_iter().filter_map(block).collect()
}

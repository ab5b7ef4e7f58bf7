//! Streaming RPC, for scans, snapshots and other data that does not fit into one frame.
//!
//! Payloads arrive in order. The reader can distinguish an intentional end ([`FrameStream::finish`]) from a
//! failure. A slow reader applies backpressure to the writer. Streams have no timeout.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::frame::{END, PayloadReader, ReadEvent, STREAM};
use super::{FRAME_MAX_BYTES, INLINE_MAX_BYTES};
use crate::transport::Connection;

/// A bidirectional stream of payloads. Dropping it resets each direction that has not finished.
pub struct FrameStream {
    input: PayloadReader,
    ended: bool,
    writer: Box<dyn AsyncWrite + Send + Unpin>,
}

/// Opens a stream. The peer's [`super::Service::stream`] receives `kind` and the header `head`, which can
/// have up to [`INLINE_MAX_BYTES`].
pub async fn open_stream(
    connection: &Arc<dyn Connection>,
    kind: u16,
    head: Bytes,
) -> io::Result<FrameStream> {
    check_size(head.len(), INLINE_MAX_BYTES)?;
    let pipe = connection.open().await?;
    let mut start = BytesMut::with_capacity(1 + 4 + 2 + head.len());
    start.put_u8(STREAM);
    start.put_u32_le(2 + head.len() as u32);
    start.put_u16_le(kind);
    start.put_slice(&head);
    let mut stream = FrameStream::new(PayloadReader::new(pipe.reader), pipe.writer, FRAME_MAX_BYTES);
    stream.write(&start).await?;
    Ok(stream)
}

impl FrameStream {
    pub(super) fn new(
        mut input: PayloadReader,
        writer: Box<dyn AsyncWrite + Send + Unpin>,
        max_bytes: usize,
    ) -> FrameStream {
        input.limit(max_bytes);
        FrameStream { input, ended: false, writer }
    }

    /// Sends one payload of up to [`FRAME_MAX_BYTES`], and waits while the peer is not reading. This method
    /// is not cancellation safe: the stream is unusable if the future is dropped.
    pub async fn send(&mut self, payload: Bytes) -> io::Result<()> {
        self.send_slice(&payload).await
    }

    /// Like [`FrameStream::send`], for a caller that reuses its buffer.
    pub async fn send_slice(&mut self, payload: &[u8]) -> io::Result<()> {
        check_size(payload.len(), FRAME_MAX_BYTES)?;
        self.writer.write_all(&(payload.len() as u32).to_le_bytes()).await?;
        self.write(payload).await
    }

    /// Receives the next payload. Returns `None` once the peer has finished, and an error if the stream ends
    /// in any other way.
    pub async fn recv(&mut self) -> io::Result<Option<Bytes>> {
        if self.ended {
            return Ok(None);
        }
        match self.input.next().await? {
            ReadEvent::Payload(payload) => Ok(Some(payload)),
            ReadEvent::End => {
                self.ended = true;
                Ok(None)
            }
            ReadEvent::Eof => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Sends the end marker and closes the sending direction. The stream can still receive.
    pub async fn finish(&mut self) -> io::Result<()> {
        self.write(&END.to_le_bytes()).await?;
        self.writer.shutdown().await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes).await?;
        self.writer.flush().await
    }
}

/// Splits the first payload into the kind and the header.
pub(super) fn split_head(mut payload: Bytes) -> Option<(u16, Bytes)> {
    (payload.len() >= 2).then(|| (payload.get_u16_le(), payload))
}

fn check_size(bytes: usize, max_bytes: usize) -> io::Result<()> {
    if bytes <= max_bytes {
        return Ok(());
    }
    let reason = format!("{bytes} bytes exceed the limit of {max_bytes}");
    Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
}

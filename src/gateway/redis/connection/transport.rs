//! The byte stream of one connection: plain TCP, TLS or an in-memory pipe.
//!
//! No read buffer is allocated while no data arrives. Reads are cancel-safe, so cancelling one loses no data.
//! This module does not interpret the bytes.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use socket2::SockRef;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::connection::output::OutputBuffer;

/// The size of one read.
pub const READ_BYTES: usize = 16 << 10;
/// The client must accept pending output within this time.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the client has to read a final message before the connection closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub enum Transport {
    Plain(TcpStream),
    /// A stream with its own read buffer, such as TLS.
    Buffered(Box<dyn BufferedStream>),
}

/// A bidirectional stream with a read buffer.
pub trait BufferedStream: AsyncBufRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncBufRead + AsyncWrite + Unpin + Send> BufferedStream for S {}

impl Transport {
    /// Appends the available bytes to `input`. Returns 0 at the end of the stream.
    pub async fn read(&mut self, input: &mut BytesMut) -> io::Result<usize> {
        poll_fn(|context| self.poll_read(context, input)).await
    }

    /// Appends the bytes that have already arrived to `input`, and returns whether there were any.
    pub fn read_arrived(&mut self, input: &mut BytesMut) -> bool {
        let Transport::Plain(stream) = self else {
            return matches!(self.read(input).now_or_never(), Some(Ok(1..)));
        };
        // Bypasses the runtime, which considers a drained socket empty until it next polls for I/O.
        let socket = SockRef::from(&*stream);
        let mut received = [0; READ_BYTES];
        let length = io::Read::read(&mut &*socket, &mut received).unwrap_or(0);
        input.extend_from_slice(&received[..length]);
        length > 0
    }

    fn poll_read(&mut self, context: &mut Context<'_>, input: &mut BytesMut) -> Poll<io::Result<usize>> {
        match self {
            Transport::Plain(stream) => {
                ready!(stream.poll_read_ready(context))?;
                if input.capacity() == 0 {
                    return poll_first_read(stream, context, input);
                }
                input.reserve(READ_BYTES);
                // Unlike `try_read_buf`, this takes a short read as proof that the socket is drained, which saves
                // a second system call.
                pin!(stream.read_buf(input)).poll(context)
            }
            Transport::Buffered(stream) => {
                let received = ready!(Pin::new(&mut *stream).poll_fill_buf(context))?;
                let length = received.len();
                input.extend_from_slice(received);
                stream.consume(length);
                Poll::Ready(Ok(length))
            }
        }
    }

    /// Writes and empties `output`. While the client is not reading, appends its commands to `input`, as long
    /// as `may_buffer` accepts the input's length.
    pub async fn write(
        &mut self,
        output: &mut OutputBuffer,
        input: &mut BytesMut,
        may_buffer: impl Fn(usize) -> bool,
    ) -> io::Result<()> {
        let mut is_over_budget = false;
        let write = poll_fn(|context| {
            while self.poll_write(context, output)?.is_pending() {
                is_over_budget = !may_buffer(input.len());
                // A client that has finished sending may still read.
                if is_over_budget || ready!(self.poll_read(context, input))? == 0 {
                    return Poll::Pending;
                }
            }
            Poll::Ready(Ok(()))
        });
        let written = timeout(WRITE_TIMEOUT, write).await;
        if written.is_err() && is_over_budget {
            let buffered_bytes = input.len();
            tracing::warn!(
                buffered_bytes,
                "closed a Redis connection that sends a pipeline and reads no replies"
            );
        }
        written?
    }

    fn poll_write(&mut self, context: &mut Context<'_>, output: &mut OutputBuffer) -> Poll<io::Result<()>> {
        while output.has_remaining() {
            let mut slices = [IoSlice::new(&[]); 16];
            let written = match output.chunks_vectored(&mut slices) {
                1 => Pin::new(self.writer()).poll_write(context, &slices[0]),
                count => Pin::new(self.writer()).poll_write_vectored(context, &slices[..count]),
            };
            match ready!(written)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => output.advance(written),
            }
        }
        Pin::new(self.writer()).poll_flush(context)
    }

    /// Sends a final message and closes the connection. Remaining input is drained first, because closing
    /// with unread input would reset the connection before the client sees the message.
    pub async fn close_with(mut self, message: &[u8]) {
        let close = async {
            self.writer().write_all(message).await?;
            self.writer().shutdown().await?;
            tokio::io::copy(self.reader(), &mut tokio::io::sink()).await
        };
        // Errors are ignored: a client that does not read the message has disconnected.
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }

    fn reader(&mut self) -> &mut (dyn AsyncRead + Unpin + Send) {
        match self {
            Transport::Plain(stream) => stream,
            Transport::Buffered(stream) => stream,
        }
    }

    fn writer(&mut self) -> &mut (dyn AsyncWrite + Unpin + Send) {
        match self {
            Transport::Plain(stream) => stream,
            Transport::Buffered(stream) => stream,
        }
    }
}

/// Reads for a connection that has no buffer, and allocates only what has arrived. That is usually one short command.
/// Not inlined, to keep the array out of its callers' stack frames.
#[inline(never)]
fn poll_first_read(
    stream: &mut TcpStream,
    context: &mut Context<'_>,
    input: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    let mut space = [MaybeUninit::<u8>::uninit(); READ_BYTES];
    let mut received = ReadBuf::uninit(&mut space);
    ready!(Pin::new(stream).poll_read(context, &mut received))?;
    input.extend_from_slice(received.filled());
    Poll::Ready(Ok(received.filled().len()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn drained_socket_is_not_read_again_and_holds_no_buffer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut transport = Transport::Plain(listener.accept().await.unwrap().0);
        client.write_all(b"PING").await.unwrap();
        let mut command = BytesMut::new();
        assert_eq!(transport.read(&mut command).await.unwrap(), 4);
        assert_eq!(&command[..], b"PING");
        assert!(command.capacity() < 64, "a short command has a buffer of {} bytes", command.capacity());
        let Transport::Plain(stream) = &transport else { unreachable!("the transport is plain") };
        assert!(stream.readable().now_or_never().is_none(), "the socket still counts as readable");

        // A read that fills the buffer leaves the socket readable, although nothing follows.
        client.write_all(&[0; READ_BYTES]).await.unwrap();
        let mut received = 0;
        while received < READ_BYTES {
            received += transport.read(&mut BytesMut::new()).await.unwrap();
        }
        let mut input = BytesMut::new();
        assert!(transport.read(&mut input).now_or_never().is_none());
        assert_eq!(input.capacity(), 0);

        drop(client);
        assert_eq!(transport.read(&mut input).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn input_is_found_before_the_runtime_has_noticed_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut transport = Transport::Plain(listener.accept().await.unwrap().0);
        let mut input = BytesMut::new();
        io::Write::write_all(&mut client, b"a").unwrap();
        transport.read(&mut input).await.unwrap();
        assert!(!transport.read_arrived(&mut input));

        // The test does not yield, so the runtime cannot poll for I/O.
        io::Write::write_all(&mut client, b"b").unwrap();
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        while !transport.read_arrived(&mut input) {
            assert!(tokio::time::Instant::now() < deadline, "the second byte was not found");
        }
        io::Write::write_all(&mut client, b"c").unwrap();
        transport.read(&mut input).await.unwrap();
        assert_eq!(&input[..], b"abc");
    }
}

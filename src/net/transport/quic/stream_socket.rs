//! QUIC over a byte stream, on which each datagram follows its length as a big-endian `u16`.
//!
//! Both queues are bounded. A full send queue drops the datagram, as a router does, so congestion control adapts to the
//! stream. This module authenticates nothing.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TokioRuntime, UdpPoller};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::{CODE_NORMAL_CLOSE, Pipe};

/// The largest datagram that an endpoint with quinn's default configuration accepts.
pub(super) const DATAGRAM_BYTES: usize = 1472;
/// Holds the initial congestion window twice.
const SEND_QUEUE_DATAGRAMS: usize = 512;
const BATCH_DATAGRAMS: usize = 32;

#[derive(Debug)]
struct StreamSocket {
    remote: SocketAddr,
    outgoing: mpsc::Sender<Vec<u8>>,
    incoming: Mutex<mpsc::Receiver<Vec<u8>>>,
}

#[derive(Debug)]
struct AlwaysWritable;

/// An endpoint whose only peer is the other end of a stream. Dropping it closes its connections and the stream.
pub(super) struct StreamEndpoint {
    pub(super) endpoint: Endpoint,
    transfer: BoxFuture<'static, io::Result<()>>,
}

impl StreamEndpoint {
    pub(super) fn new(pipe: Pipe, remote: SocketAddr, server: Option<ServerConfig>) -> io::Result<Self> {
        let (outgoing, unsent) = mpsc::channel(SEND_QUEUE_DATAGRAMS);
        let (received, incoming) = mpsc::channel(BATCH_DATAGRAMS);
        let socket = Arc::new(StreamSocket { remote, outgoing, incoming: Mutex::new(incoming) });
        let runtime = Arc::new(TokioRuntime);
        let endpoint =
            Endpoint::new_with_abstract_socket(EndpointConfig::default(), server, socket, runtime)?;
        Ok(StreamEndpoint { endpoint, transfer: Box::pin(transfer(pipe, unsent, received)) })
    }

    /// Transfers datagrams until the stream ends, or until no connection is left after `setup` has completed.
    pub(super) async fn run(mut self, setup: impl Future) {
        let endpoint = self.endpoint.clone();
        let unused = async move {
            setup.await;
            endpoint.wait_idle().await;
        };
        tokio::select! {
            biased;
            () = unused => {}
            result = &mut self.transfer => tracing::debug!(?result, "the stream of a tunnel has ended"),
        }
    }
}

impl Drop for StreamEndpoint {
    fn drop(&mut self) {
        self.endpoint.close(CODE_NORMAL_CLOSE.into(), b"the tunnel is closed");
    }
}

pub(super) fn tcp_pipe(stream: TcpStream) -> Pipe {
    let (reader, writer) = stream.into_split();
    Pipe { reader: Box::new(reader), writer: Box::new(writer) }
}

pub(super) fn frame(datagram: &[u8]) -> Vec<u8> {
    [&(datagram.len() as u16).to_be_bytes()[..], datagram].concat()
}

pub(super) async fn read_datagram(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = usize::from(reader.read_u16().await?);
    if length > DATAGRAM_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer does not use the tunnel protocol"));
    }
    let mut datagram = vec![0; length];
    reader.read_exact(&mut datagram).await?;
    Ok(datagram)
}

async fn transfer(
    pipe: Pipe,
    mut unsent: mpsc::Receiver<Vec<u8>>,
    received: mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let mut reader = BufReader::new(pipe.reader);
    let mut writer = pipe.writer;
    let send = async move {
        let mut frames = Vec::new();
        while unsent.recv_many(&mut frames, BATCH_DATAGRAMS).await > 0 {
            let bytes: Vec<u8> = frames.concat();
            writer.write_all(&bytes).await?;
            frames.clear();
        }
        io::Result::Ok(())
    };
    let receive = async move {
        while let Ok(slot) = received.reserve().await {
            slot.send(read_datagram(&mut reader).await?);
        }
        io::Result::Ok(())
    };
    tokio::select! {
        biased;
        result = send => result,
        result = receive => result,
    }
}

impl AsyncUdpSocket for StreamSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let _ = self.outgoing.try_send(frame(transmit.contents));
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // quinn would log the end of the stream as an error, so `StreamEndpoint` closes the connections instead.
        let Some(datagram) = ready!(self.incoming.lock().poll_recv(cx)) else { return Poll::Pending };
        let len = datagram.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&datagram[..len]);
        meta[0] = RecvMeta { addr: self.remote, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    /// quinn uses only the address family.
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.remote)
    }
}

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

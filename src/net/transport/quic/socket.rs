//! The UDP socket of an endpoint. It counts the payload bytes of its datagrams, and can report closed ports.
//!
//! With the error queue enabled (`error_queue`), an ICMP message has three side effects that quinn must not see:
//!
//! | effect | handling |
//! |---|---|
//! | The next receive fails. | The error is ignored, because it would stop the endpoint. |
//! | The next send fails instead of sending, whatever its destination. | The send is repeated. |
//! | tokio takes `EPOLLERR` for a closed socket, and reports it as writable forever. | A sender that finds the buffer full waits on a new registration, because quinn would otherwise spin. |
//!
//! ## Invariants and what guards each
//!
//! - A closed port costs other peers no datagram, and does not stop the endpoint: guarded by
//!   `tests::error_of_an_earlier_datagram_does_not_drop_the_next`,
//!   `net::transport::quic::tests::closed_port_is_reported_and_other_peers_stay_connected`.
//! - No datagram stays in the queue until another arrives: guarded by
//!   `tests::only_a_full_batch_is_followed_by_another_receive`.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

use super::TransportCounts;

/// The largest UDP payload. quinn passes ten packets to the kernel at once, which drops them if they exceed 64 KiB.
pub(super) const PACKET_MAX_BYTES: u16 = 6400;
/// How often a failed send is repeated. Further errors can arrive between the attempts.
const SEND_RETRIES: usize = 2;
/// Whether a receive that leaves buffers unused makes another receive needless until the next readiness event.
/// `recvmmsg` ends a batch early only if the queue is empty, or if an error has arrived during the call. The event of
/// such an error also reports the datagrams that are left.
const SHORT_BATCH_EMPTIES_QUEUE: bool = cfg!(target_os = "linux");

#[derive(Debug)]
pub(super) struct CountingSocket {
    io: UdpSocket,
    state: UdpSocketState,
    counts: Arc<TransportCounts>,
    /// A send has found the buffer full, and no sender waits for space yet.
    is_full: AtomicBool,
}

/// Lets one connection wait for space in the send buffer.
#[derive(Debug)]
struct SendPoller {
    socket: Arc<CountingSocket>,
    /// A duplicate of the socket with its own readiness, for one wait.
    waiting: Option<UdpSocket>,
}

impl CountingSocket {
    pub(super) fn new(
        socket: std::net::UdpSocket,
        counts: Arc<TransportCounts>,
    ) -> io::Result<CountingSocket> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(CountingSocket {
            io: UdpSocket::from_std(socket)?,
            state,
            counts,
            is_full: AtomicBool::new(false),
        })
    }

    /// Reports closed ports until the future is dropped. Only Linux has an error queue.
    pub(super) async fn report_closed_ports(self: Arc<Self>, reports: mpsc::Sender<SocketAddr>) {
        #[cfg(target_os = "linux")]
        super::error_queue::report_closed_ports(&self.io, &reports).await;
        drop(reports);
    }

    fn send(&self, transmit: &Transmit) -> io::Result<()> {
        for _ in 0..SEND_RETRIES {
            match self.state.try_send((&self.io).into(), transmit) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {}
                sent => return sent,
            }
        }
        // This call treats an error as the loss of the datagram.
        self.state.send((&self.io).into(), transmit)
    }

    fn duplicate(&self) -> io::Result<UdpSocket> {
        UdpSocket::from_std(SockRef::from(&self.io).try_clone()?.into())
    }
}

impl AsyncUdpSocket for CountingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SendPoller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        self.send(transmit).inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))?;
        self.counts.sent_bytes.inc_by(transmit.contents.len() as u64);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.io.poll_recv_ready(cx))?;
            let mut received = None;
            let _ = self.io.try_io(Interest::READABLE, || -> io::Result<()> {
                let count = self.state.recv((&self.io).into(), buffers, meta)?;
                received = Some(count);
                // This error makes tokio clear the readiness, unless another event has arrived in the meantime.
                match SHORT_BATCH_EMPTIES_QUEUE && count < buffers.len().min(BATCH_SIZE) {
                    true => Err(io::ErrorKind::WouldBlock.into()),
                    false => Ok(()),
                }
            });
            if let Some(received) = received {
                let bytes = meta[..received].iter().map(|one| one.len as u64).sum();
                self.counts.received_bytes.inc_by(bytes);
                return Poll::Ready(Ok(received));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        // quinn allocates a full packet for each segment, but the kernel coalesces at most 64 KiB.
        self.state.gro_segments().min(u16::MAX.div_ceil(PACKET_MAX_BYTES).into())
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl UdpPoller for SendPoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        let SendPoller { socket, waiting } = self.get_mut();
        if waiting.is_none() && socket.is_full.load(Ordering::Relaxed) {
            socket.is_full.store(false, Ordering::Relaxed);
            // Without a free file descriptor, the sender tries again at once.
            *waiting = socket.duplicate().ok();
        }
        if let Some(duplicate) = waiting.as_ref() {
            ready!(duplicate.poll_send_ready(cx))?;
            *waiting = None;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    fn bind() -> std::net::UdpSocket {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    }

    fn datagram(destination: SocketAddr) -> Transmit<'static> {
        Transmit { destination, ecn: None, contents: b"x", segment_size: None, src_ip: None }
    }

    #[tokio::test]
    async fn only_a_full_batch_is_followed_by_another_receive() {
        let socket = CountingSocket::new(bind(), Arc::default()).unwrap();
        let peer = bind();
        let mut memory = [[0; 8]; 2];
        let mut buffers = memory.each_mut().map(|buffer| IoSliceMut::new(buffer));
        let mut meta = [RecvMeta::default(); 2];
        // Three datagrams fill one batch and start another.
        for sent in [3, 1, 3] {
            for _ in 0..sent {
                peer.send_to(b"x", socket.local_addr().unwrap()).unwrap();
            }
            let mut received = 0;
            while received < sent {
                let count = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut meta)).await.unwrap();
                received += count;
                let is_readable = socket.io.try_io(Interest::READABLE, || Ok(())).is_ok();
                assert_eq!(is_readable, count == 2, "{received} of {sent} datagrams, {count} in this batch");
            }
        }
    }

    #[tokio::test]
    async fn error_of_an_earlier_datagram_does_not_drop_the_next() {
        let socket = Arc::new(CountingSocket::new(bind(), Arc::default()).unwrap());
        let peer = UdpSocket::from_std(bind()).unwrap();
        // A socket that is connected elsewhere keeps its port, but the host reports the port as closed.
        let closed = bind();
        closed.connect(peer.local_addr().unwrap()).unwrap();
        let (reports, mut closed_ports) = mpsc::channel(1);
        tokio::spawn(Arc::clone(&socket).report_closed_ports(reports));
        tokio::task::yield_now().await;

        socket.try_send(&datagram(closed.local_addr().unwrap())).unwrap();
        socket.try_send(&datagram(peer.local_addr().unwrap())).unwrap();
        assert_eq!(peer.recv(&mut [0; 8]).await.unwrap(), 1);
        assert_eq!(closed_ports.recv().await, closed.local_addr().ok());

        socket.is_full.store(true, Ordering::Relaxed);
        let mut poller = Arc::clone(&socket).create_io_poller();
        let first = poll_fn(|cx| Poll::Ready(poller.as_mut().poll_writable(cx))).await;
        assert!(first.is_pending(), "a sender asks the kernel again after a full buffer");
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
    }
}

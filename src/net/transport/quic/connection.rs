//! Adapts a QUIC connection and its streams to the transport traits.
//!
//! Dropping the sending half of a stream without `shutdown` resets the stream, so the peer sees an error
//! instead of a normal end.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use quinn::{RecvStream, SendStream};
use tokio::io::AsyncWrite;

use super::driver::DriverAccount;
use super::limiter::AdmissionPermit;
use super::{CODE_NORMAL_CLOSE, Class, Connection, Peer, Pipe};
use crate::scheduler::Lane;

pub(super) struct QuicConnection {
    pub(super) connection: quinn::Connection,
    pub(super) peer: Peer,
    pub(super) remote_ip: IpAddr,
    pub(super) class: Class,
    pub(super) key_hash: Option<[u8; 32]>,
    /// Set only for incoming connections.
    pub(super) _permit: Option<AdmissionPermit>,
    pub(super) flags: TunnelFlags,
    pub(super) account: DriverAccount,
}

/// See the methods of [`Connection`] with the same names.
#[derive(Default)]
pub(super) struct TunnelFlags {
    pub(super) is_tunneled: AtomicBool,
    pub(super) is_superseded: AtomicBool,
}

struct Writer {
    stream: SendStream,
    finished: bool,
}

impl Connection for QuicConnection {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn class(&self) -> Class {
        self.class
    }

    fn key_hash(&self) -> Option<[u8; 32]> {
        self.key_hash
    }

    fn channel_binding(&self) -> Option<[u8; 32]> {
        let mut binding = [0; 32];
        self.connection.export_keying_material(&mut binding, b"EXPORTER-Channel-Binding", b"").ok()?;
        Some(binding)
    }

    fn is_tunneled(&self) -> bool {
        self.flags.is_tunneled.load(Ordering::Relaxed)
    }

    fn is_superseded(&self) -> bool {
        self.flags.is_superseded.load(Ordering::Relaxed)
    }

    fn packet_counts(&self) -> Option<(u64, u64)> {
        // quinn counts lost MTU probes separately, so a path without jumbo frames does not look lossy.
        let path = self.connection.stats().path;
        Some((path.sent_packets, path.lost_packets))
    }

    fn charge_to(&self, lane: &Lane) {
        self.account.charge_to(lane);
    }

    fn remote_addr(&self) -> SocketAddr {
        let address = self.connection.remote_address();
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }

    fn remote_ip(&self) -> IpAddr {
        self.remote_ip
    }

    fn open(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(async { Ok(pipe(self.connection.open_bi().await?)) })
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(async { Ok(pipe(self.connection.accept_bi().await?)) })
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.connection.closed().await;
        })
    }

    fn close(&self, reason: &str) {
        self.connection.close(CODE_NORMAL_CLOSE.into(), reason.as_bytes());
    }
}

fn pipe((send, recv): (SendStream, RecvStream)) -> Pipe {
    Pipe { reader: Box::new(recv), writer: Box::new(Writer { stream: send, finished: false }) }
}

impl AsyncWrite for Writer {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.stream), cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finished = true;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Without the reset, quinn would finish the stream on drop. After `finish`, a reset would discard
        // undelivered data.
        if !self.finished {
            let _ = self.stream.reset(CODE_NORMAL_CLOSE.into());
        }
    }
}

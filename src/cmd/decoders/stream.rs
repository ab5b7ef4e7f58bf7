//! Fuzz targets for RPC streams, using a fake connection that replays the input bytes.
//!
//! The production readers run until the input ends. Nothing waits for I/O.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::kind;
use nodenomad_net::rpc::{Caller, FrameStream, ServeLimits, Service, serve};
use nodenomad_net::transport::{Class, Connection, Peer, Pipe};
use nodenomad_net::wire;
use nodenomad_replication::raft::snapshot::runs::{self, ManifestDigest};
use parking_lot::Mutex;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::watch;

const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
/// A timeout that is far longer than any input needs.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A connection with a single stream, which delivers the given bytes and then ends.
struct ReplayConnection {
    peer: Peer,
    bytes: Mutex<Option<Vec<u8>>>,
    /// True once the connection is closed or its writer is dropped.
    finished: watch::Sender<bool>,
}

/// A writer that discards all data and signals when it is dropped.
struct Sink(watch::Sender<bool>);

impl ReplayConnection {
    fn new(bytes: &[u8]) -> Arc<ReplayConnection> {
        let (finished, _) = watch::channel(false);
        Arc::new(ReplayConnection {
            peer: Peer::Node(NodeId(1)),
            bytes: Mutex::new(Some(bytes.to_vec())),
            finished,
        })
    }

    fn pipe(&self) -> Option<Pipe> {
        let bytes = self.bytes.lock().take()?;
        // Deliver the bytes in two pieces, split at a position that depends on the input.
        let split = bytes.iter().map(|byte| usize::from(*byte)).sum::<usize>() % (bytes.len() + 1);
        let (first, second) = bytes.split_at(split);
        let reader = io::Cursor::new(first.to_vec()).chain(io::Cursor::new(second.to_vec()));
        Some(Pipe { reader: Box::new(reader), writer: Box::new(Sink(self.finished.clone())) })
    }

    async fn wait_finished(&self) {
        // `self` owns the sender, so this cannot fail.
        let _ = self.finished.subscribe().wait_for(|over| *over).await;
    }
}

impl Connection for ReplayConnection {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn class(&self) -> Class {
        Class::Bulk
    }

    fn remote_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 1))
    }

    fn open(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(async { self.pipe().ok_or_else(|| io::ErrorKind::NotConnected.into()) })
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(async {
            match self.pipe() {
                Some(pipe) => Ok(pipe),
                None => std::future::pending().await,
            }
        })
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.wait_finished())
    }

    fn close(&self, _: &str) {
        self.finished.send_replace(true);
    }
}

impl AsyncWrite for Sink {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

/// Echoes the body of each call, and receives the manifests of runs.
struct EchoService;

impl Service for EchoService {
    fn call(&self, _: &Arc<dyn Connection>, _: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        Box::pin(async move { body })
    }

    fn stream(
        &self,
        _: &Arc<dyn Connection>,
        _: u16,
        head: Bytes,
        mut frames: FrameStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Ok(offer) = wire::SnapshotOffer::decode(head) else { return };
            if let Some(digest) = ManifestDigest::decode(&offer.digest) {
                _ = runs::receive_manifest(digest, &mut frames).await;
            }
        })
    }
}

fn run(work: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("a single-threaded runtime can always be built");
    let timed = async { tokio::time::timeout(TIMEOUT, work).await };
    let ended = tokio::task::LocalSet::new().block_on(&runtime, timed);
    assert!(ended.is_ok(), "the decoder hangs");
}

/// Serves a stream that the peer opened.
pub(super) fn served(bytes: &[u8]) {
    run(serve(
        ReplayConnection::new(bytes),
        Arc::new(EchoService),
        EXEC,
        ServeLimits::for_class(Class::Bulk),
        Arc::default(),
    ));
}

/// Reads the stream on which the peer responds to calls.
pub(super) fn answers(bytes: &[u8]) {
    run(async {
        let connection = ReplayConnection::new(bytes);
        let caller = Caller::open(connection.clone(), EXEC).await.expect("the replay stream opens");
        // The stream ends, so both calls finish whatever the input is.
        let (first, second) = (caller.call(1, Bytes::new()), caller.call(2, Bytes::from_static(b"x")));
        _ = futures_util::future::join(first, second).await;
    });
}

fn frame(id: u64, kind: u16, body: &[u8]) -> Vec<u8> {
    let length = (10 + body.len()) as u32;
    [&length.to_le_bytes()[..], &id.to_le_bytes(), &kind.to_le_bytes(), body].concat()
}

fn payload(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes()[..], bytes].concat()
}

fn snapshot_stream(bytes: usize, digest: Bytes, frames: &[&[u8]]) -> Vec<u8> {
    let offer = wire::SnapshotOffer { bytes: bytes as u64, digest, ..Default::default() };
    let head = [&kind::SNAPSHOT.to_le_bytes()[..], &offer.encode_to_vec()].concat();
    let frames: Vec<u8> = frames.iter().copied().flat_map(payload).collect();
    [&[3][..], &payload(&head), &frames, &[0xff; 4]].concat()
}

pub(super) fn served_samples() -> Vec<Vec<u8>> {
    let manifest: &[u8] = &[5; 100];
    // The empty frame is a keep-alive.
    let frames: [&[u8]; 3] = [&manifest[..60], &[], &manifest[60..]];
    let sorted_runs = snapshot_stream(manifest.len(), ManifestDigest::of(manifest).encode(), &frames);
    let calls = [&[1][..], &frame(0, 1, b"abc"), &frame(1, 20, b"")].concat();
    vec![calls, [&[2][..], &frame(0, 1, &[7; 500])].concat(), sorted_runs]
}

pub(super) fn answers_samples() -> Vec<Vec<u8>> {
    vec![[frame(1, 2, b"x"), frame(0, 1, b"")].concat(), frame(0, 1, b"late")]
}

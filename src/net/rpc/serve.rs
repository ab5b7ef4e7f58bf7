//! The RPC server.
//!
//! The calls of one stream reach the service in order. [`ServeLimits`] bounds the resources that a connection
//! can use. The server closes a connection if the peer sends malformed data, does not read its responses, or
//! causes a handler to panic; otherwise a call that will never get a response would appear to be in progress.
//! Handlers are not cancelled when the connection closes, because their work may be partly done.

use std::future::{Future, poll_fn};
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::counts::ServeCounts;
use super::frame::{
    CALLS, FRAME_HEAD_BYTES, Frame, FrameBatch, FrameError, ONE_CALL, PayloadReader, ReadEvent, STREAM,
};
use super::gather::gather;
use super::output::{OutputGuard, PendingOutput};
use super::stream::{FrameStream, split_head};
use super::{INLINE_MAX_BYTES, ServeLimits, Service, inline_max_bytes};
use crate::exec::Exec;
use crate::transport::{Class, Connection, Pipe};

/// The maximum number of response batches that are taken from the queue at once.
const BATCHES_MAX: usize = 64;
/// The stall timeout applies to each chunk of this size, so that a slow link is not mistaken for a stalled
/// one.
const STALL_PIECE_BYTES: usize = 64 * 1024;

/// The state that the tasks of one connection share.
struct ConnectionServer {
    connection: Arc<dyn Connection>,
    service: Arc<dyn Service>,
    exec: Exec,
    limits: ServeLimits,
    calls: Arc<Semaphore>,
    large: Semaphore,
    output: Arc<PendingOutput>,
    counts: Arc<ServeCounts>,
}

/// Counts a connection in the gauge of open connections until it is dropped.
struct OpenConnectionGuard(Arc<ServeCounts>, Class);

impl OpenConnectionGuard {
    fn new(counts: Arc<ServeCounts>, class: Class) -> OpenConnectionGuard {
        counts.open(class).inc();
        OpenConnectionGuard(counts, class)
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.0.open(self.1).dec();
    }
}

/// An outgoing response, with the resources that it holds until it is written.
struct Response {
    frame: Frame,
    _output_guard: OutputGuard,
    _permit: OwnedSemaphorePermit,
}

/// A running call. It yields `None` if the service panicked.
type Handler = Pin<Box<dyn Future<Output = Option<(Frame, OwnedSemaphorePermit)>> + Send>>;

/// Polls the woken handlers and returns the responses of those that have completed.
fn poll_completed(
    handlers: &mut FuturesUnordered<Handler>,
    cx: &mut Context<'_>,
) -> Poll<Vec<(Frame, OwnedSemaphorePermit)>> {
    let mut ready = Vec::new();
    // Without `unconstrained`, a task that has exhausted its tokio budget could read the next call before the
    // previous one has reached the service.
    let mut handlers = tokio::task::unconstrained(poll_fn(|cx| {
        while let Poll::Ready(Some(response)) = handlers.poll_next_unpin(cx) {
            ready.extend(response);
        }
        Poll::<()>::Pending
    }));
    let _ = Pin::new(&mut handlers).poll(cx);
    match ready.is_empty() {
        true => Poll::Pending,
        false => Poll::Ready(ready),
    }
}

/// Serves all calls and streams of a connection until it closes.
pub async fn serve(
    connection: Arc<dyn Connection>,
    service: Arc<dyn Service>,
    exec: Exec,
    limits: ServeLimits,
    counts: Arc<ServeCounts>,
) {
    let _open = OpenConnectionGuard::new(Arc::clone(&counts), connection.class());
    let streams = Arc::new(Semaphore::new(limits.streams));
    let server = Arc::new(ConnectionServer {
        connection: Arc::clone(&connection),
        service,
        exec,
        limits,
        calls: Arc::new(Semaphore::new(limits.calls_in_flight)),
        large: Semaphore::new(limits.large_calls),
        output: Arc::default(),
        counts,
    });
    let accept = async {
        loop {
            let permit = Arc::clone(&streams).acquire_owned().await.expect("this semaphore is never closed");
            let Ok(pipe) = connection.accept().await else { return };
            exec.spawn(Arc::clone(&server).pipe(pipe, permit));
        }
    };
    let expired = async {
        match limits.lifetime_ms {
            0 => std::future::pending().await,
            lifetime_ms => sleep(Duration::from_millis(lifetime_ms)).await,
        }
    };
    tokio::select! {
        biased;
        () = connection.closed() => {}
        () = accept => {}
        () = expired => connection.close("connection lifetime exceeded"),
    }
}

impl ConnectionServer {
    async fn pipe(self: Arc<Self>, pipe: Pipe, _permit: OwnedSemaphorePermit) {
        let mut input = PayloadReader::new(pipe.reader);
        let end = match input.byte().await {
            Ok(CALLS) => self.calls(input, pipe.writer).await,
            Ok(ONE_CALL) => self.one_call(input, pipe.writer).await,
            Ok(STREAM) => self.stream(input, pipe.writer).await,
            Ok(other) => Err(FrameError::Malformed(format!("unknown stream type {other}"))),
            Err(error) => Err(error),
        };
        match end {
            Ok(()) => {}
            // The stream failed or was cancelled in the middle of a frame, and that frame was not executed.
            Err(FrameError::Io(error)) => {
                tracing::debug!(peer = %self.connection.peer(), %error, "stream failed");
            }
            Err(FrameError::Malformed(reason)) => self.disconnect(&self.counts.malformed, &reason),
        }
    }

    /// Reads calls and polls their handlers in a single task, so that one wake-up serves all ready handlers
    /// and their responses are written together.
    async fn calls(
        self: &Arc<Self>,
        mut input: PayloadReader,
        writer: Box<dyn AsyncWrite + Send + Unpin>,
    ) -> Result<(), FrameError> {
        let inline_max_bytes = inline_max_bytes(self.connection.class());
        input.limit(FRAME_HEAD_BYTES + inline_max_bytes.min(self.limits.frame_max_bytes));
        // Every queued response holds a permit, so the channel is never full.
        let (responses, queue) = mpsc::channel(self.limits.calls_in_flight);
        self.exec.spawn(Arc::clone(self).write(writer, queue));
        let mut handlers = FuturesUnordered::new();
        let mut next = None;
        let end = loop {
            // Poll the running handlers first, so that the newest call reaches the service before the next
            // one is read.
            tokio::select! {
                biased;
                ready = poll_fn(|cx| poll_completed(&mut handlers, cx)) => self.enqueue_responses(&responses, ready),
                frame = input.frame(), if next.is_none() => match frame {
                    Ok(Some(frame)) => next = Some(frame),
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                },
                permit = self.acquire_permit(), if next.is_some() => {
                    if responses.is_closed() {
                        break Ok(());
                    }
                    let call = next.take().expect("a call is waiting for a permit");
                    handlers.push(self.handler(call, permit));
                }
            }
        };
        if !handlers.is_empty() {
            // Run the remaining handlers to completion, because their work may be partly done. Their
            // responses are sent if the peer is still reading.
            let server = Arc::clone(self);
            self.exec.spawn(async move {
                while let Some(response) = handlers.next().await {
                    server.enqueue_responses(&responses, response.into_iter().collect());
                }
            });
        }
        end
    }

    /// Waits until the limits allow another call to start.
    async fn acquire_permit(&self) -> OwnedSemaphorePermit {
        self.output.wait_until_at_most(self.limits.output_pause_bytes).await;
        Arc::clone(&self.calls).acquire_owned().await.expect("this semaphore is never closed")
    }

    async fn one_call(
        self: &Arc<Self>,
        mut input: PayloadReader,
        mut writer: Box<dyn AsyncWrite + Send + Unpin>,
    ) -> Result<(), FrameError> {
        input.limit(FRAME_HEAD_BYTES + self.limits.frame_max_bytes);
        let _large_permit = self.large.acquire().await.expect("this semaphore is never closed");
        let Some(Frame { id, kind, body }) = input.frame().await? else { return Ok(()) };
        let Some(body) = self.call_service(kind, body).await else { return Ok(()) };
        let (_output_guard, _) = self.output.add(body.len());
        let mut frame = FrameBatch::default();
        frame.add(id, kind, body);
        self.write_all(&mut *writer, &frame).await.map_err(FrameError::Io)?;
        writer.shutdown().await.map_err(FrameError::Io)
    }

    async fn stream(
        self: &Arc<Self>,
        mut input: PayloadReader,
        writer: Box<dyn AsyncWrite + Send + Unpin>,
    ) -> Result<(), FrameError> {
        input.limit(2 + INLINE_MAX_BYTES.min(self.limits.frame_max_bytes));
        let ReadEvent::Payload(head) = input.next().await? else {
            return Err(FrameError::Malformed("the stream has no header".to_owned()));
        };
        let head = split_head(head);
        let (kind, head) =
            head.ok_or_else(|| FrameError::Malformed("the stream header has no kind".to_owned()))?;
        let frames = FrameStream::new(input, writer, self.limits.frame_max_bytes);
        let server = Arc::clone(self);
        let handler = async move { server.service.stream(&server.connection, kind, head, frames).await };
        if AssertUnwindSafe(handler).catch_unwind().await.is_err() {
            self.disconnect(&self.counts.panics, "a handler panicked");
        }
        Ok(())
    }

    /// Creates the handler for one call, which holds `permit` while it runs.
    fn handler(self: &Arc<Self>, call: Frame, permit: OwnedSemaphorePermit) -> Handler {
        let server = Arc::clone(self);
        Box::pin(async move {
            let Frame { id, kind, body } = call;
            Some((Frame { id, kind, body: server.call_service(kind, body).await? }, permit))
        })
    }

    /// Returns the service's response. If the service panics, closes the connection and returns `None`.
    async fn call_service(&self, kind: u16, body: Bytes) -> Option<Bytes> {
        // The future is created inside the block, so that a panic during its creation is also caught.
        let call = async { self.service.call(&self.connection, kind, body).await };
        let response = AssertUnwindSafe(call).catch_unwind().await.ok();
        if response.is_none() {
            self.disconnect(&self.counts.panics, "a handler panicked");
        }
        response
    }

    fn enqueue_responses(
        &self,
        responses: &mpsc::Sender<Vec<Response>>,
        ready: Vec<(Frame, OwnedSemaphorePermit)>,
    ) {
        let mut batch = Vec::with_capacity(ready.len());
        for (frame, permit) in ready {
            let (output_guard, unread_bytes) = self.output.add(FRAME_HEAD_BYTES + frame.body.len());
            if unread_bytes > self.limits.output_max_bytes {
                return self.disconnect(&self.counts.not_taken, "too many unread responses");
            }
            batch.push(Response { frame, _output_guard: output_guard, _permit: permit });
        }
        // Fails only if the peer has stopped reading responses.
        let _ = responses.try_send(batch);
    }

    async fn write(
        self: Arc<Self>,
        mut writer: Box<dyn AsyncWrite + Send + Unpin>,
        mut queue: mpsc::Receiver<Vec<Response>>,
    ) {
        let mut batches = Vec::with_capacity(BATCHES_MAX);
        let mut frames = FrameBatch::default();
        while queue.recv_many(&mut batches, BATCHES_MAX).await > 0 {
            let in_flight = self.limits.calls_in_flight - self.calls.available_permits();
            if self.connection.class() == Class::Append
                && in_flight > batches.iter().map(Vec::len).sum::<usize>()
            {
                gather(&mut queue, &mut batches, BATCHES_MAX).await;
            }
            let mut responses = batches.drain(..).flatten().peekable();
            while responses.peek().is_some() {
                let mut held = Vec::new();
                for Response { frame, _output_guard, _permit } in &mut responses {
                    held.push((_output_guard, _permit));
                    if frames.add(frame.id, frame.kind, frame.body) {
                        break;
                    }
                }
                if self.write_all(&mut *writer, &frames).await.is_err() {
                    return;
                }
                frames.clear();
            }
        }
        let _ = writer.shutdown().await;
    }

    /// Writes frames, and closes the connection if the peer stops reading for too long.
    async fn write_all(
        &self,
        writer: &mut (dyn AsyncWrite + Send + Unpin),
        frames: &FrameBatch,
    ) -> io::Result<()> {
        let stall = Duration::from_millis(self.limits.stall_ms);
        for piece in frames.pieces().iter().flat_map(|piece| piece.chunks(STALL_PIECE_BYTES)) {
            match timeout(stall, writer.write_all(piece)).await {
                Ok(written) => written?,
                Err(elapsed) => {
                    self.disconnect(&self.counts.not_taken, "the peer is not reading responses");
                    return Err(elapsed.into());
                }
            }
        }
        writer.flush().await
    }

    fn disconnect(&self, count: &Counter, reason: &str) {
        count.inc();
        let (peer, from) = (self.connection.peer(), self.connection.remote_addr());
        tracing::warn!(%peer, %from, reason, "closed a connection");
        self.connection.close(reason);
    }
}

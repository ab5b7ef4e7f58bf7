//! Accounts for response data that a client has not read yet.
//!
//! hyper takes a chunk from a body before the client can receive it. The chunk therefore owns a reference to its
//! request, whose memory stays reserved until hyper drops the chunk. Each chunk also has a deadline, which bounds a
//! client that stops reading.
//!
//! After the deadline, an HTTP/2 stream is reset, and the other streams of its connection continue. The connection is
//! closed if it is HTTP/1, or if the reset does not release the chunk, for example because TCP itself is blocked.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::{AbortHandle, FutureExt as _, abortable};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use nodenomad_api::Call;
use nodenomad_api::extract::BODY_MIN_BYTES_PER_S;

/// The time for reading a chunk of a response, in addition to the time that it takes at [`BODY_MIN_BYTES_PER_S`].
pub const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The time within which the reset of a stream must release its chunks.
const RESET_TIMEOUT: Duration = Duration::from_secs(5);
/// How much of an HTTP/2 stream's data hyper buffers before it stops taking chunks.
pub(super) const HTTP2_SEND_BUFFER_BYTES: usize = 16 << 10;

tokio::task_local! {
    /// Ends the task of the current HTTP/2 stream, which makes hyper reset the stream.
    static STREAM: AbortHandle;
}

/// The requests and unsent chunks of one connection.
#[derive(Default)]
pub(super) struct Activity {
    /// The number of requests that have begun.
    begun: AtomicU64,
    open: AtomicUsize,
    /// The deadlines of unsent chunks, by a number that increases.
    deadlines: Mutex<BTreeMap<u64, Deadline>>,
}

struct Deadline {
    at: Instant,
    /// The chunk's HTTP/2 stream, until it is reset.
    stream: Option<AbortHandle>,
}

/// One request, from its arrival until its response has been sent.
pub(super) struct Exchange {
    activity: Arc<Activity>,
    pub call: Option<Call>,
    pub permit: Option<OwnedSemaphorePermit>,
}

/// A response body whose chunks keep their [`Exchange`] alive.
pub(super) struct TrackedBody {
    body: Body,
    exchange: Arc<Exchange>,
    /// Completes when the latest large chunk of an HTTP/2 stream is dropped. The end of the body waits for that, because
    /// a stream cannot be reset once hyper has taken its end.
    large_chunk: Option<oneshot::Receiver<()>>,
    /// `body` has ended, with `last_frame` if it has trailers or has failed.
    has_ended: bool,
    last_frame: Option<Result<Frame<Bytes>, axum::Error>>,
}

struct UnsentChunk {
    bytes: Bytes,
    number: u64,
    exchange: Arc<Exchange>,
    /// Dropping it completes [`TrackedBody::large_chunk`].
    _sent: Option<oneshot::Sender<()>>,
}

/// Wraps the task of an HTTP/2 stream, so that [`Activity::reset_stalled_streams`] can end it.
pub(super) fn resettable(task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let (task, stream) = abortable(task);
    STREAM.scope(stream, task).map(drop)
}

impl Activity {
    pub fn begin(self: &Arc<Activity>) -> Exchange {
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        Exchange { activity: Arc::clone(self), call: None, permit: None }
    }

    pub fn requests_begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    pub fn is_idle(&self) -> bool {
        self.open.load(Ordering::Relaxed) == 0
    }

    /// Resets the HTTP/2 streams that have missed the deadline of a chunk, and extends those deadlines once.
    pub fn reset_stalled_streams(&self) {
        let now = Instant::now();
        for deadline in self.deadlines.lock().values_mut().filter(|deadline| deadline.at < now) {
            if let Some(stream) = deadline.stream.take() {
                stream.abort();
                deadline.at = now + RESET_TIMEOUT;
            }
        }
    }

    /// Whether the client has missed the deadline of a chunk.
    pub fn is_stalled(&self) -> bool {
        self.deadlines.lock().values().any(|deadline| deadline.at < Instant::now())
    }
}

impl Exchange {
    pub fn track(self, body: Body) -> TrackedBody {
        TrackedBody { body, exchange: Arc::new(self), large_chunk: None, has_ended: false, last_frame: None }
    }
}

impl TrackedBody {
    fn track_chunk(&mut self, bytes: Bytes) -> Bytes {
        let stream = STREAM.try_with(AbortHandle::clone).ok();
        let mut sent = None;
        if stream.is_some() && bytes.len() > HTTP2_SEND_BUFFER_BYTES {
            let (sender, receiver) = oneshot::channel();
            sent = Some(sender);
            self.large_chunk = Some(receiver);
        }
        let at =
            Instant::now() + SEND_TIMEOUT + Duration::from_secs((bytes.len() / BODY_MIN_BYTES_PER_S) as u64);
        let mut deadlines = self.exchange.activity.deadlines.lock();
        let number = deadlines.last_key_value().map_or(0, |(last, _)| last + 1);
        deadlines.insert(number, Deadline { at, stream });
        drop(deadlines);
        Bytes::from_owner(UnsentChunk { bytes, number, exchange: Arc::clone(&self.exchange), _sent: sent })
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.activity.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl hyper::body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if !self.has_ended {
            let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
            match frame {
                Some(Ok(frame)) if frame.is_data() => {
                    return Poll::Ready(Some(Ok(frame.map_data(|bytes| self.track_chunk(bytes)))));
                }
                last_frame => self.last_frame = last_frame,
            }
            self.has_ended = true;
        }
        if let Some(sent) = &mut self.large_chunk {
            let _ = ready!(sent.poll_unpin(context));
            self.large_chunk = None;
        }
        Poll::Ready(self.last_frame.take())
    }

    fn is_end_stream(&self) -> bool {
        self.large_chunk.is_none() && self.last_frame.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl AsRef<[u8]> for UnsentChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentChunk {
    fn drop(&mut self) {
        self.exchange.activity.deadlines.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unsent_chunk_keeps_its_request_open_until_its_deadline() {
        let activity = Arc::<Activity>::default();
        let mut body = activity.begin().track(Body::from(vec![0; 10 * BODY_MIN_BYTES_PER_S]));
        let chunk = body.frame().await;
        drop(body);
        tokio::time::advance(SEND_TIMEOUT + Duration::from_secs(9)).await;
        assert!(!activity.is_idle() && !activity.is_stalled());
        tokio::time::advance(Duration::from_secs(2)).await;
        activity.reset_stalled_streams();
        assert!(activity.is_stalled(), "only closing the connection releases a chunk of HTTP/1");
        drop(chunk);
        assert!(activity.is_idle() && !activity.is_stalled());
    }
}

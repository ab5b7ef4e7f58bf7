//! Accounts for response data that a client has not read yet.
//!
//! hyper takes a chunk from a body before the client can receive it. The chunk therefore owns a reference to its
//! request, whose memory stays reserved until hyper drops the chunk. Each chunk also has a deadline, after which the
//! connection is closed. This bounds a client that stops reading, whether TCP or HTTP/2's flow control holds the data.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use nodenomad_api::Call;
use nodenomad_api::extract::BODY_MIN_BYTES_PER_S;

/// The time for reading a chunk of a response, in addition to the time that it takes at [`BODY_MIN_BYTES_PER_S`].
pub const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests and unsent chunks of one connection.
#[derive(Default)]
pub(super) struct Activity {
    /// The number of requests that have begun.
    begun: AtomicU64,
    open: AtomicUsize,
    /// The deadlines of unsent chunks, by a number that increases.
    deadlines: Mutex<BTreeMap<u64, Instant>>,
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
}

struct UnsentChunk {
    bytes: Bytes,
    number: u64,
    exchange: Arc<Exchange>,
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

    /// Whether the client has missed the deadline of a chunk.
    pub fn is_stalled(&self) -> bool {
        self.deadlines.lock().values().any(|deadline| *deadline < Instant::now())
    }
}

impl Exchange {
    pub fn track(self, body: Body) -> TrackedBody {
        TrackedBody { body, exchange: Arc::new(self) }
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
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let track = |bytes| Bytes::from_owner(UnsentChunk::new(bytes, Arc::clone(&self.exchange)));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(track))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl UnsentChunk {
    fn new(bytes: Bytes, exchange: Arc<Exchange>) -> UnsentChunk {
        let deadline =
            Instant::now() + SEND_TIMEOUT + Duration::from_secs((bytes.len() / BODY_MIN_BYTES_PER_S) as u64);
        let mut deadlines = exchange.activity.deadlines.lock();
        let number = deadlines.last_key_value().map_or(0, |(last, _)| last + 1);
        deadlines.insert(number, deadline);
        drop(deadlines);
        UnsentChunk { bytes, number, exchange }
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
        assert!(activity.is_stalled());
        drop(chunk);
        assert!(activity.is_idle() && !activity.is_stalled());
    }
}

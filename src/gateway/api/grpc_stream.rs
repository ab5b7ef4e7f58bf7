//! Bidirectional gRPC streams, whose requests are read one at a time, within the node's memory budget.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::stream::{BoxStream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::call::Call;
use super::extract::{BODY_DEFAULT_MAX_BYTES, incomplete, next_chunk, reserve_upload, too_large};
use super::grpc::{
    Encoding, NestedLists, PREFIX_BYTES, SHORT_MAX_BYTES, check_content_type, decode, encode, framed_length,
    frames,
};
use super::problem::Problem;
use super::upload_queue::UploadQueue;

/// The requests of a stream.
pub struct Requests {
    call: Call,
    body: Body,
    /// What remains of the body's latest chunk.
    unread: Bytes,
    encoding: Encoding,
    queue: Option<Arc<UploadQueue>>,
}

/// The responses of a stream. Each comes with a guard, which is dropped once it has been sent. An error ends the stream.
pub type Responses<R, G> = BoxStream<'static, Result<(R, G), Problem>>;

/// An encoded message, and what must be kept until it has been sent.
struct Guarded<G> {
    framed: Bytes,
    _guard: G,
}

impl<G> AsRef<[u8]> for Guarded<G> {
    fn as_ref(&self) -> &[u8] {
        &self.framed
    }
}

/// Serves a method with a stream in each direction. The response's headers are sent at once.
pub fn serve<R: Message + 'static, G: Send + 'static>(
    call: Call,
    request: Request,
    method: impl FnOnce(Requests) -> Responses<R, G>,
) -> Result<Response, Problem> {
    check_content_type(request.headers())?;
    let encoding = Encoding::of_responses(request.headers());
    let responses = method(Requests {
        call: call.clone(),
        unread: Bytes::new(),
        encoding: Encoding::of_request(request.headers()),
        queue: request.extensions().get().cloned(),
        body: request.into_body(),
    });
    let guarded = move |(message, guard)| {
        Bytes::from_owner(Guarded { framed: encoding.apply(encode::<R>(&message)), _guard: guard })
    };
    let frames = frames(call, responses.map(move |response| response.map(guarded)).boxed());
    Ok(encoding.response(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))))
}

impl Requests {
    /// Waits until another request begins, and returns false if the stream ends instead. This function can be cancelled.
    pub async fn has_next(&mut self) -> Result<bool, Problem> {
        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await else { return Ok(false) };
            self.unread = frame.map_err(incomplete)?.into_data().unwrap_or_default();
        }
        Ok(true)
    }

    /// Returns the permits for not reading the stream for a while, or `None` if that could stall its connection.
    pub fn pause(&self) -> Option<Vec<SemaphorePermit<'_>>> {
        self.queue.as_deref().map_or(Some(Vec::new()), |queue| queue.enter().map(Vec::from))
    }

    /// Returns the request that has begun, with the context that holds its memory. Cancelling this function loses a part of
    /// the stream.
    pub async fn next<Q: Message + Default>(&mut self, nested: NestedLists) -> Result<(Q, Call), Problem> {
        let mut framed = BytesMut::with_capacity(SHORT_MAX_BYTES);
        self.read(&mut framed, PREFIX_BYTES).await?;
        let length = framed_length(&framed).unwrap_or(PREFIX_BYTES);
        if length > BODY_DEFAULT_MAX_BYTES {
            return Err(too_large(BODY_DEFAULT_MAX_BYTES));
        }
        // The stream's own context would keep a reservation until the stream ends.
        let needs_no_memory = length <= SHORT_MAX_BYTES && framed[0] == 0;
        let owner = if needs_no_memory { self.call.clone() } else { self.call.part(self.call.timeout()) };
        reserve_upload(owner.body_memory(), self.queue.as_deref(), length).await?;
        self.read(&mut framed, length).await?;
        let request = decode(&owner, framed.freeze(), self.encoding, BODY_DEFAULT_MAX_BYTES, nested).await?;
        Ok((request, owner))
    }

    /// Extends `buffer` to `length` bytes, or to the end of the body.
    async fn read(&mut self, buffer: &mut BytesMut, length: usize) -> Result<(), Problem> {
        buffer.reserve(length - buffer.len());
        let began = Instant::now();
        while buffer.len() < length {
            if self.unread.is_empty() {
                let Some(chunk) = next_chunk(&mut self.body, began, buffer.len()).await? else { break };
                self.unread = chunk;
            }
            buffer.put((&mut self.unread).take(length - buffer.len()));
        }
        Ok(())
    }
}

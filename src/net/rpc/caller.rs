//! The RPC client, which multiplexes calls on one stream.
//!
//! Each [`Caller`] has one task that writes queued calls in batches and delivers the responses. A call counts
//! as *sent* once that task has taken it for writing. If the connection fails before that, the error is
//! `NotSent`; after that, it is `Lost`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::frame::{CALLS, FRAME_HEAD_BYTES, FrameBatch, ONE_CALL, PayloadReader};
use super::gather::gather;
use super::{
    CALLS_IN_FLIGHT_MAX, CALLS_QUEUED_MAX_BYTES, CallError, FRAME_MAX_BYTES, LARGE_CALLS_MAX, ServeLimits,
    call_max_bytes, inline_max_bytes,
};
use crate::exec::Exec;
use crate::transport::{Class, Connection};
use nodenomad_macros::compile_once;

/// The maximum number of calls that are taken from the queue at once.
const BATCH_MAX: usize = 256;
/// With this many calls in progress, the writer of a client connection gathers the calls of the other ready tasks.
const GATHER_MIN_CLIENT_CALLS: usize = 8;

/// Makes calls over one connection. Clones share one stream, which is closed when the last clone is dropped.
#[derive(Clone)]
pub struct Caller(Arc<Shared>);

struct Shared {
    connection: Arc<dyn Connection>,
    queue: mpsc::Sender<QueuedCall>,
    calls: Arc<Mutex<CallTable>>,
    large: Semaphore,
}

struct QueuedCall {
    id: u64,
    kind: u16,
    body: Bytes,
}

#[derive(Default)]
struct CallTable {
    /// The error that ended the stream. No further calls are possible once it is set.
    ended: Option<Arc<io::Error>>,
    last_id: u64,
    /// Ordered, so that calls fail in the order in which they were made.
    waiting: BTreeMap<u64, PendingCall>,
    /// The total body size of queued calls and large calls.
    bytes: usize,
}

struct PendingCall {
    responder: Option<oneshot::Sender<Result<Bytes, CallError>>>,
    sent: bool,
}

/// Counts one call as in flight, until the call's future completes or is dropped.
struct CallPermit {
    calls: Arc<Mutex<CallTable>>,
    id: u64,
    large_bytes: usize,
}

impl Caller {
    /// Opens the stream for calls.
    pub async fn open(connection: Arc<dyn Connection>, exec: Exec) -> io::Result<Caller> {
        let mut pipe = connection.open().await?;
        pipe.writer.write_all(&[CALLS]).await?;
        pipe.writer.flush().await?;
        let (queue, queued) = mpsc::channel(CALLS_IN_FLIGHT_MAX);
        let calls = Arc::new(Mutex::new(CallTable::default()));
        let input = PayloadReader::new(pipe.reader);
        exec.spawn(run(Arc::clone(&connection), input, pipe.writer, queued, Arc::clone(&calls)));
        // Send no more large calls than the server reads concurrently. Unread calls would use up the
        // connection's flow control window and deadlock the calls that the server is reading.
        let large = ServeLimits::for_class(connection.class()).large_calls.min(LARGE_CALLS_MAX);
        Ok(Caller(Arc::new(Shared { connection, queue, calls, large: Semaphore::new(large) })))
    }

    /// Makes a call and returns the response body. Dropping the future discards the response, but does not
    /// cancel a call that was already sent.
    pub async fn call(&self, kind: u16, body: Bytes) -> Result<Bytes, CallError> {
        if body.len() > call_max_bytes(self.0.connection.class()) {
            return Err(CallError::TooLarge { bytes: body.len() });
        }
        if body.len() > inline_max_bytes(self.0.connection.class()) {
            return self.call_large(kind, body).await;
        }
        let (responder, response) = oneshot::channel();
        let permit = self.register(body.len(), Some(responder))?;
        match self.0.queue.try_send(QueuedCall { id: permit.id, kind, body }) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(queued)) => {
                self.0.calls.lock().bytes -= queued.body.len();
                return Err(CallError::Busy);
            }
            Err(mpsc::error::TrySendError::Closed(_)) => {
                return Err(CallError::NotSent(Arc::new(io::ErrorKind::NotConnected.into())));
            }
        }
        // The task exits without responding only when the runtime shuts down.
        response.await.unwrap_or_else(|_| Err(CallError::Lost(Arc::new(io::ErrorKind::NotConnected.into()))))
    }

    /// Returns the underlying connection.
    pub fn connection(&self) -> &Arc<dyn Connection> {
        &self.0.connection
    }

    /// Returns `true` if the stream has ended, so that every further call would fail.
    pub fn is_closed(&self) -> bool {
        self.0.queue.is_closed() || self.0.calls.lock().ended.is_some()
    }

    async fn call_large(&self, kind: u16, body: Bytes) -> Result<Bytes, CallError> {
        let _permit = self.register(body.len(), None)?;
        let _large_permit = self.0.large.acquire().await.expect("this semaphore is never closed");
        let not_sent = |error: io::Error| CallError::NotSent(Arc::new(error));
        let lost = |error: io::Error| CallError::Lost(Arc::new(error));
        let mut pipe = self.0.connection.open().await.map_err(not_sent)?;
        pipe.writer.write_all(&[ONE_CALL]).await.map_err(not_sent)?;
        let mut frame = FrameBatch::default();
        frame.add(0, kind, body);
        // A failed write omitted at least one byte, and the server ignores an incomplete frame.
        frame.write(&mut *pipe.writer).await.map_err(not_sent)?;
        pipe.writer.shutdown().await.map_err(lost)?;
        let mut input = PayloadReader::new(pipe.reader);
        input.limit(FRAME_HEAD_BYTES + FRAME_MAX_BYTES);
        let reply = input.frame().await.map_err(|error| lost(error.into()))?;
        let reply = reply.ok_or_else(|| lost(io::ErrorKind::UnexpectedEof.into()))?;
        Ok(reply.body)
    }

    fn register(
        &self,
        bytes: usize,
        responder: Option<oneshot::Sender<Result<Bytes, CallError>>>,
    ) -> Result<CallPermit, CallError> {
        let mut calls = self.0.calls.lock();
        if let Some(error) = &calls.ended {
            return Err(CallError::NotSent(Arc::clone(error)));
        }
        if calls.waiting.len() >= CALLS_IN_FLIGHT_MAX || calls.bytes + bytes > CALLS_QUEUED_MAX_BYTES {
            return Err(CallError::Busy);
        }
        calls.last_id += 1;
        calls.bytes += bytes;
        let id = calls.last_id;
        let large_bytes = if responder.is_none() { bytes } else { 0 };
        calls.waiting.insert(id, PendingCall { responder, sent: false });
        Ok(CallPermit { calls: Arc::clone(&self.0.calls), id, large_bytes })
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let mut calls = self.calls.lock();
        calls.waiting.remove(&self.id);
        calls.bytes -= self.large_bytes;
    }
}

/// Writes calls and reads responses until the last [`Caller`] is dropped or the stream fails.
#[compile_once]
async fn run(
    connection: Arc<dyn Connection>,
    mut input: PayloadReader,
    mut writer: Box<dyn AsyncWrite + Send + Unpin>,
    mut queued: mpsc::Receiver<QueuedCall>,
    calls: Arc<Mutex<CallTable>>,
) {
    let end = tokio::select! {
        biased;
        error = read(&mut input, &calls) => Err(error),
        end = write(&mut *writer, &mut queued, &calls, connection.class()) => end,
    };
    let Err(error) = end else {
        let _ = writer.shutdown().await;
        return;
    };
    tracing::debug!(peer = %connection.peer(), %error, "the call stream ended");
    let error = Arc::new(error);
    let waiting = {
        let mut calls = calls.lock();
        calls.ended = Some(Arc::clone(&error));
        std::mem::take(&mut calls.waiting)
    };
    for (_, call) in waiting {
        let failure = if call.sent { CallError::Lost } else { CallError::NotSent };
        if let Some(responder) = call.responder {
            let _ = responder.send(Err(failure(Arc::clone(&error))));
        }
    }
    connection.close(&error.to_string());
}

/// Delivers responses until the stream ends, which is always an error.
async fn read(input: &mut PayloadReader, calls: &Mutex<CallTable>) -> io::Error {
    input.limit(FRAME_HEAD_BYTES + FRAME_MAX_BYTES);
    loop {
        let reply = match input.frame().await {
            Ok(Some(reply)) => reply,
            Ok(None) => return io::ErrorKind::UnexpectedEof.into(),
            Err(error) => return error.into(),
        };
        let mut calls = calls.lock();
        if reply.id > calls.last_id {
            return io::Error::new(io::ErrorKind::InvalidData, "received a response with an unknown call ID");
        }
        // The entry is missing if the caller has stopped waiting.
        if let Some(PendingCall { responder: Some(responder), .. }) = calls.waiting.remove(&reply.id) {
            drop(calls);
            let _ = responder.send(Ok(reply.body));
        }
    }
}

/// Writes calls until the last [`Caller`] is dropped.
async fn write(
    writer: &mut (dyn AsyncWrite + Send + Unpin),
    queued: &mut mpsc::Receiver<QueuedCall>,
    calls: &Mutex<CallTable>,
    class: Class,
) -> io::Result<()> {
    let mut batch = Vec::with_capacity(BATCH_MAX);
    let mut frames = FrameBatch::default();
    while queued.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let is_busy = match class {
            Class::Append => calls.lock().waiting.len() > batch.len(),
            Class::Client => calls.lock().waiting.len() >= GATHER_MIN_CLIENT_CALLS,
            _ => false,
        };
        if is_busy {
            gather(queued, &mut batch, BATCH_MAX).await;
        }
        let mut rest = batch.drain(..).peekable();
        while rest.peek().is_some() {
            {
                let mut calls = calls.lock();
                for call in &mut rest {
                    calls.bytes -= call.body.len();
                    // The entry is missing if the call was cancelled before it was sent. Such a call is never
                    // sent.
                    let Some(waiting) = calls.waiting.get_mut(&call.id) else { continue };
                    waiting.sent = true;
                    if frames.add(call.id, call.kind, call.body) {
                        break;
                    }
                }
            }
            frames.write(writer).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    /// The number of calls that are sent after each of two polls of the writer. One call is queued before each poll.
    fn sent_per_poll(class: Class, in_progress: usize) -> [usize; 2] {
        let waiting = (0..in_progress as u64).map(|id| (id, PendingCall { responder: None, sent: false }));
        let calls = Mutex::new(CallTable { waiting: waiting.collect(), ..CallTable::default() });
        let (queue, mut queued) = mpsc::channel(2);
        let mut output = tokio::io::sink();
        let mut writer = pin!(write(&mut output, &mut queued, &calls, class));
        [0, 1].map(|id| {
            assert!(queue.try_send(QueuedCall { id, kind: 1, body: Bytes::new() }).is_ok());
            assert!(writer.as_mut().now_or_never().is_none());
            calls.lock().waiting.values().filter(|call| call.sent).count()
        })
    }

    #[test]
    fn a_client_connection_gathers_calls_only_while_it_is_busy() {
        assert_eq!(sent_per_poll(Class::Client, GATHER_MIN_CLIENT_CALLS), [0, 2]);
        assert_eq!(sent_per_poll(Class::Client, GATHER_MIN_CLIENT_CALLS - 1), [1, 2]);
        assert_eq!(sent_per_poll(Class::Control, GATHER_MIN_CLIENT_CALLS), [1, 2]);
    }
}

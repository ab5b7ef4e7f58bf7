//! Node-wide limits on the client requests in progress.
//!
//! Each connection has its own limits ([`nodenomad_net::rpc::ServeLimits`]), but a thousand connections
//! together could still exhaust memory. Beyond the limits here, a request is refused immediately, before it
//! is decoded. Nothing has changed at that point, and the client retries. Messages between members are not
//! counted, so client load cannot block an election.
//!
//! Responses also count while they wait for a client that requested a lot of data and reads slowly. Beyond that limit, a
//! read is refused. A write has been executed by then, so the large value of its failed condition waits instead.
//!
//! A request's share is released when its [`RequestPermit`] is dropped. Requests do not wait here.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::timeout;

use nodenomad_model::memory::Budgets;
use nodenomad_model::wire::ConditionFailed;

/// Maximum number of client requests in progress.
pub const REQUESTS_MAX: usize = 16 * 1024;
/// Responses up to this size are not counted, because they are copied into a shared buffer and freed at once.
pub const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// How long the value of a failed condition waits for other responses to be sent.
const RESPONSE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the client requests in progress and the buffered responses, and enforces their limits.
pub struct RequestLimiter {
    requests_max_bytes: usize,
    responses_max_bytes: usize,
    requests: AtomicUsize,
    bytes: AtomicUsize,
    response_bytes: AtomicUsize,
    response_dropped: Notify,
}

/// A large response, which is counted until its last reference is dropped.
struct CountedResponse {
    response: Vec<u8>,
    limiter: Arc<RequestLimiter>,
}

/// One request's share of the limits, released on drop.
pub struct RequestPermit<'a> {
    limiter: &'a RequestLimiter,
    bytes: usize,
}

impl RequestLimiter {
    pub fn new(budgets: &Budgets) -> RequestLimiter {
        RequestLimiter {
            requests_max_bytes: budgets.requests as usize,
            responses_max_bytes: budgets.responses as usize,
            requests: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            response_bytes: AtomicUsize::new(0),
            response_dropped: Notify::new(),
        }
    }

    /// Admits a request with a body of `bytes`.
    ///
    /// # Errors
    ///
    /// A message for the client, if a limit would be exceeded.
    pub fn try_acquire(&self, bytes: usize) -> Result<RequestPermit<'_>, String> {
        let requests = self.requests.fetch_add(1, Ordering::Relaxed);
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        // From here on, dropping the permit undoes both additions.
        let permit = RequestPermit { limiter: self, bytes };
        if requests >= REQUESTS_MAX {
            return Err(format!("this node has reached its limit of {REQUESTS_MAX} requests in progress"));
        }
        if before.saturating_add(bytes) > self.requests_max_bytes {
            let limit = self.requests_max_bytes >> 20;
            return Err(format!("this node has reached its limit of {limit} MiB of requests in progress"));
        }
        Ok(permit)
    }

    /// Returns the number of requests in progress, and the total size of their bodies in bytes.
    pub fn in_progress(&self) -> (usize, usize) {
        (self.requests.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }

    /// Returns the total size of the large responses that clients have not read yet, in bytes.
    pub fn buffered_response_bytes(&self) -> usize {
        self.response_bytes.load(Ordering::Relaxed)
    }
}

impl RequestLimiter {
    /// Wraps the response to a read, so that its bytes are counted until they have been sent.
    ///
    /// # Errors
    ///
    /// A message for the client, if too many response bytes are already buffered. The response is discarded.
    pub fn track_response(self: &Arc<RequestLimiter>, response: Vec<u8>) -> Result<Bytes, String> {
        let is_large = response.len() > SMALL_RESPONSE_BYTES;
        let counted = self.count_response(response);
        if is_large && self.buffered_response_bytes() > self.responses_max_bytes {
            let limit = self.responses_max_bytes >> 20;
            return Err(format!(
                "this node has reached its limit of {limit} MiB of responses that clients have not read yet"
            ));
        }
        Ok(counted)
    }

    /// Like [`RequestLimiter::track_response`], for a response that must be sent even if it exceeds the limit.
    pub(super) fn count_response(self: &Arc<RequestLimiter>, response: Vec<u8>) -> Bytes {
        if response.len() <= SMALL_RESPONSE_BYTES {
            return response.into();
        }
        self.response_bytes.fetch_add(response.len(), Ordering::Relaxed);
        Bytes::from_owner(CountedResponse { response, limiter: Arc::clone(self) })
    }

    /// Waits until a response with the value of a failed condition fits within the limit. If that takes too long, omits
    /// the value, as the response to a retried write does.
    pub(super) async fn wait_or_omit_value(&self, failed: &mut ConditionFailed) {
        let bytes = failed.value.len();
        let fits = async {
            loop {
                let dropped = self.response_dropped.notified();
                if self.buffered_response_bytes() + bytes <= self.responses_max_bytes {
                    break;
                }
                dropped.await;
            }
        };
        if timeout(RESPONSE_WAIT_TIMEOUT, fits).await.is_err() {
            failed.value = Bytes::new();
            failed.value_left_out = true;
        }
    }
}

impl AsRef<[u8]> for CountedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

impl Drop for CountedResponse {
    fn drop(&mut self) {
        self.limiter.response_bytes.fetch_sub(self.response.len(), Ordering::Relaxed);
        self.limiter.response_dropped.notify_waiters();
    }
}

impl Drop for RequestPermit<'_> {
    fn drop(&mut self) {
        self.limiter.requests.fetch_sub(1, Ordering::Relaxed);
        self.limiter.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTS_MAX_BYTES: usize = 256 << 20;
    const RESPONSES_MAX_BYTES: usize = 256 << 20;

    fn limiter() -> RequestLimiter {
        RequestLimiter::new(&Budgets::of(64 << 30))
    }

    #[test]
    fn requests_beyond_the_count_limit_are_refused() {
        let limiter = limiter();
        let mut all: Vec<_> = (0..REQUESTS_MAX).map(|_| limiter.try_acquire(1).unwrap()).collect();
        let refused = limiter.try_acquire(1).err().unwrap();
        assert!(refused.contains("16384 requests"), "{refused}");
        // A refused request is not counted.
        all.pop();
        all.push(limiter.try_acquire(1).unwrap());
        assert!(limiter.try_acquire(1).is_err());
    }

    #[test]
    fn large_responses_are_counted_until_dropped() {
        let limiter = Arc::new(limiter());
        let half = || vec![0; RESPONSES_MAX_BYTES / 2];
        let (first, second) =
            (limiter.track_response(half()).unwrap(), limiter.track_response(half()).unwrap());
        let refused = limiter.track_response(vec![0; SMALL_RESPONSE_BYTES + 1]).err().unwrap();
        assert!(refused.contains("256 MiB"), "{refused}");
        assert!(
            limiter.track_response(vec![0; SMALL_RESPONSE_BYTES]).is_ok(),
            "small responses are always accepted"
        );
        // A slice keeps the whole response counted.
        let part = first.slice(1..2);
        drop((first, second));
        assert!(
            limiter.track_response(half()).is_ok()
                && limiter.track_response(vec![0; RESPONSES_MAX_BYTES]).is_err()
        );
        drop(part);
        assert!(limiter.track_response(vec![0; RESPONSES_MAX_BYTES]).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn the_value_of_a_failed_condition_waits_for_other_responses() {
        let limiter = Arc::new(limiter());
        for (unread_for, is_omitted) in
            [(RESPONSE_WAIT_TIMEOUT / 2, false), (RESPONSE_WAIT_TIMEOUT * 2, true)]
        {
            let unread = limiter.count_response(vec![0; RESPONSES_MAX_BYTES]);
            let send = async move {
                tokio::time::sleep(unread_for).await;
                drop(unread);
            };
            let mut failed = ConditionFailed { value: vec![7; 1 << 20].into(), ..Default::default() };
            let wait = async {
                limiter.wait_or_omit_value(&mut failed).await;
                limiter.buffered_response_bytes()
            };
            let ((), buffered) = tokio::join!(send, wait);
            assert_eq!([failed.value_left_out, failed.value.is_empty(), buffered > 0], [is_omitted; 3]);
        }
    }

    #[test]
    fn requests_beyond_the_byte_limit_are_refused() {
        let limiter = limiter();
        let most = limiter.try_acquire(REQUESTS_MAX_BYTES).unwrap();
        let refused = limiter.try_acquire(1).err().unwrap();
        assert!(refused.contains("256 MiB"), "{refused}");
        assert!(limiter.try_acquire(usize::MAX).is_err());
        drop(most);
        assert!(limiter.try_acquire(REQUESTS_MAX_BYTES).is_ok());
    }
}

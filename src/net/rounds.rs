//! Request coalescing: concurrent callers share one request, which is sent after all of them have arrived.
//!
//! A caller never receives the result of a request that was already in progress, so the result is as fresh as that of
//! its own request would be. Callers that arrive during a round wait for the next one. Any waiting caller drives the
//! request, so cancelling one caller does not affect the others, and cancelling all of them cancels the request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::time::timeout;

/// The longest time that a round waits for the previous one, so that a stalled request does not delay later callers.
const WAIT_MAX: Duration = Duration::from_millis(20);

/// A future whose clones all receive its result.
pub type SharedFuture<T> = Shared<BoxFuture<'static, T>>;

/// The rounds of one kind of request.
pub struct Rounds<T>(Mutex<Option<Round<T>>>);

struct Round<T> {
    result: WeakShared<BoxFuture<'static, T>>,
    has_started: Arc<AtomicBool>,
}

impl<T> Default for Rounds<T> {
    fn default() -> Rounds<T> {
        Rounds(Mutex::new(None))
    }
}

impl<T: Clone + Send + Sync + 'static> Rounds<T> {
    /// Returns the result of a request that starts after this call. `request` is called only if the caller opens a
    /// round, and its future must do nothing until it is polled.
    pub fn join(&self, request: impl FnOnce() -> BoxFuture<'static, T>) -> SharedFuture<T> {
        let mut latest = self.0.lock();
        let previous = latest.as_ref().and_then(|round| Some((round.result.upgrade()?, &round.has_started)));
        let previous = match previous {
            Some((waiting, has_started)) if !has_started.load(Ordering::SeqCst) => return waiting,
            previous => previous.map(|(running, _)| running),
        };
        let (request, has_started) = (request(), Arc::new(AtomicBool::new(false)));
        let start = has_started.clone();
        let result = async move {
            if let Some(previous) = previous {
                let _ = timeout(WAIT_MAX, previous).await;
            }
            start.store(true, Ordering::SeqCst);
            request.await
        };
        let result = result.boxed().shared();
        *latest = result.downgrade().map(|result| Round { result, has_started });
        result
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_that_arrive_during_a_round_share_the_next_one() {
        let (rounds, (respond, response)) = (Rounds::default(), oneshot::channel());
        let first = rounds.join(|| response.map(Result::unwrap).boxed());
        assert_eq!(first.clone().now_or_never(), None);
        let second = rounds.join(|| ready(2).boxed());
        assert_eq!(second.clone().now_or_never(), None);
        let third = rounds.join(|| unreachable!("the second round has not started"));
        respond.send(1).unwrap();
        assert_eq!([third.await, second.clone().await, first.await], [2, 2, 1]);
        assert_eq!(rounds.join(|| ready(3).boxed()).now_or_never(), Some(3), "a result is not reused");
        drop(second);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_and_cancelled_callers_do_not_block_others() {
        let rounds = Rounds::default();
        let stalled = rounds.join(|| pending().boxed());
        assert_eq!(stalled.clone().now_or_never(), None);
        let (opener, other) = (rounds.join(|| ready(2).boxed()), rounds.join(|| ready(3).boxed()));
        assert_eq!(opener.now_or_never(), None);
        assert_eq!(other.await, 2);

        assert_eq!(rounds.join(|| pending().boxed()).now_or_never(), None);
        assert_eq!(rounds.join(|| ready(4).boxed()).now_or_never(), Some(4));
    }
}

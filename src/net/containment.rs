//! Panic containment: marks the work whose panic fails only that work.
//!
//! By default, the executable's panic hook ends the process, because continuing after a violated invariant would act on
//! undefined state. The hook runs before unwinding, so it cannot know whether a caller will catch the panic. It reads
//! [`OnPanic::current`] instead, which this module sets for each call or poll.
//!
//! The policy extends to the blocking jobs that the work awaits, but not to the tasks that it spawns.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

thread_local! {
    static CURRENT: Cell<OnPanic> = const { Cell::new(OnPanic::Exit) };
}

/// What a panic means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnPanic {
    /// The process must end.
    Exit,
    /// A bug in work that the node can do without. The work fails, and the hook logs the location.
    FailWork,
    /// A library has rejected its input, such as a corrupt file. The caller reports an ordinary error.
    RejectInput,
}

/// A caught panic, with its message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Panicked(String);

/// Restores the outer policy, also during unwinding.
struct Restore(OnPanic);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}

impl OnPanic {
    /// The policy of the work that runs on this thread.
    pub fn current() -> OnPanic {
        CURRENT.get()
    }

    /// Runs `work` with this policy. A panic continues to unwind.
    pub fn apply<R>(self, work: impl FnOnce() -> R) -> R {
        let _outer = Restore(CURRENT.replace(self));
        work()
    }

    /// Like [`OnPanic::apply`], for a future.
    pub fn apply_async<F: Future>(self, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |context| self.apply(|| work.as_mut().poll(context)))
    }

    /// Runs `work` with this policy, and catches its panic. The caller must then discard what `work` has modified.
    pub fn catch<R>(self, work: impl FnOnce() -> R) -> Result<R, Panicked> {
        catch_unwind(AssertUnwindSafe(|| self.apply(work))).map_err(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            Panicked(text.or(payload.downcast_ref().copied()).unwrap_or("no message").to_owned())
        })
    }

    /// Like [`OnPanic::catch`], for a future.
    pub fn catch_async<F: Future>(
        self,
        mut work: Pin<&mut F>,
    ) -> impl Future<Output = Result<F::Output, Panicked>> {
        poll_fn(move |context| match self.catch(|| work.as_mut().poll(context)) {
            Ok(poll) => poll.map(Ok),
            Err(panicked) => Poll::Ready(Err(panicked)),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn policy_covers_only_the_polls_of_its_work() {
        let work = pin!(async {
            tokio::task::yield_now().await;
            let nested = OnPanic::Exit.apply_async(pin!(async { OnPanic::current() })).await;
            panic!("{nested:?} {:?}", OnPanic::current());
        });
        let (caught, beside) =
            tokio::join!(biased; OnPanic::FailWork.catch_async(work), async { OnPanic::current() });
        assert_eq!(caught.unwrap_err().to_string(), "Exit FailWork");
        assert_eq!((beside, OnPanic::current()), (OnPanic::Exit, OnPanic::Exit));
    }
}

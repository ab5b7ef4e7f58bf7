//! Request batching: concurrent callers share one request, which is sent after all of them have arrived.
//!
//! A caller adds its item to the open batch for its key, and yields to the other tasks once. The first caller that
//! resumes closes the batch and sends it. On several threads this alone gives small batches, because an idle thread
//! resumes its caller at once. So while [`IN_FLIGHT_MAX`] batches of a key are in progress, the next one stays open until
//! all callers of one of them have their results, until it is full, or for [`WAIT_MAX`].
//!
//! Any waiting caller drives the request. The item of a cancelled caller is still sent, unless all are cancelled.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use nodenomad_net::rounds::SharedFuture;

/// The number of batches of one key that are sent without a wait. With two, the client and the node work in parallel.
const IN_FLIGHT_MAX: usize = 2;
/// The longest wait for an earlier batch, so that a slow link, a slow disk or a lock does not limit the throughput.
const WAIT_MAX: Duration = Duration::from_millis(2);

/// The results of a batch, in the order of its items. A caller whose result is missing must send its own request.
pub(crate) type Results<T> = Vec<Option<T>>;

/// The latest batch for each key. A batch has at most `ITEMS_MAX` items.
pub(crate) struct Batches<K, I, T, const ITEMS_MAX: usize>(Mutex<BTreeMap<K, Weak<Batch<I, T>>>>);

struct Batch<I, T> {
    /// Empty once the batch is closed.
    items: Mutex<Vec<I>>,
    /// Each batch inherits the semaphore of the previous one with its key.
    in_flight: Arc<Semaphore>,
    filled: Arc<Notify>,
    /// Completes when the batch can be sent, and then holds its permit until the batch is dropped.
    turn: SharedFuture<Option<Arc<OwnedSemaphorePermit>>>,
    results: OnceLock<SharedFuture<Arc<Mutex<Results<T>>>>>,
}

impl<K, I, T, const ITEMS_MAX: usize> Default for Batches<K, I, T, ITEMS_MAX> {
    fn default() -> Batches<K, I, T, ITEMS_MAX> {
        Batches(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Ord, I, T: Send + 'static, const ITEMS_MAX: usize> Batches<K, I, T, ITEMS_MAX> {
    /// Returns the result for `item`. Only one caller's `send` is used, so it must be equivalent for equal keys.
    pub async fn join(
        &self,
        key: K,
        item: I,
        send: impl FnOnce(Vec<I>) -> BoxFuture<'static, Results<T>>,
    ) -> Option<T> {
        let (batch, position) = self.add(key, item);
        tokio::task::yield_now().await;
        batch.turn.clone().await;
        let results = batch.close(send).await;
        results.lock().get_mut(position)?.take()
    }

    /// Returns the item's batch, and its position in that batch.
    fn add(&self, key: K, item: I) -> (Arc<Batch<I, T>>, usize) {
        let mut latest = self.0.lock();
        let previous = latest.get(&key).and_then(Weak::upgrade);
        if let Some(batch) = &previous {
            let mut items = batch.items.lock();
            let position = items.len();
            if (1..ITEMS_MAX).contains(&position) {
                items.push(item);
                if items.len() == ITEMS_MAX {
                    batch.filled.notify_one();
                }
                return (batch.clone(), position);
            }
        }
        let in_flight =
            previous.map_or_else(|| Arc::new(Semaphore::new(IN_FLIGHT_MAX)), |batch| batch.in_flight.clone());
        let filled = Arc::new(Notify::new());
        let turn = wait_for_turn(in_flight.clone(), filled.clone()).boxed().shared();
        let batch = Arc::new(Batch {
            items: Mutex::new(vec![item]),
            in_flight,
            filled,
            turn,
            results: OnceLock::new(),
        });
        latest.retain(|_, other| other.strong_count() > 0);
        latest.insert(key, Arc::downgrade(&batch));
        (batch, 0)
    }
}

async fn wait_for_turn(in_flight: Arc<Semaphore>, filled: Arc<Notify>) -> Option<Arc<OwnedSemaphorePermit>> {
    tokio::select! {
        biased;
        permit = in_flight.acquire_owned() => permit.ok().map(Arc::new),
        () = filled.notified() => None,
        () = sleep(WAIT_MAX) => None,
    }
}

impl<I, T: Send + 'static> Batch<I, T> {
    fn close(
        &self,
        send: impl FnOnce(Vec<I>) -> BoxFuture<'static, Results<T>>,
    ) -> SharedFuture<Arc<Mutex<Results<T>>>> {
        let start = || {
            let items = std::mem::take(&mut *self.items.lock());
            send(items).map(|results| Arc::new(Mutex::new(results))).boxed().shared()
        };
        self.results.get_or_init(start).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    const ITEMS_MAX: usize = 16;

    type Numbers = Batches<bool, usize, (usize, usize), ITEMS_MAX>;

    /// Returns each item with the size of its batch.
    fn echo(items: Vec<usize>) -> BoxFuture<'static, Results<(usize, usize)>> {
        ready(Vec::from_iter(items.iter().map(|item| Some((*item, items.len()))))).boxed()
    }

    #[tokio::test]
    async fn concurrent_callers_share_bounded_batches_by_key() {
        let batches = Numbers::default();
        let results = join_all((0..ITEMS_MAX + 5).map(|n| batches.join(n < 2, n, echo))).await;
        let sizes = [2, 2].into_iter().chain([ITEMS_MAX; ITEMS_MAX]).chain([3, 3, 3]);
        assert_eq!(results, Vec::from_iter(sizes.enumerate().map(Some)));
        assert_eq!(batches.join(true, 7, echo).await, Some((7, 1)));
        assert_eq!(batches.0.lock().len(), 1, "finished batches are removed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_until_an_earlier_one_ends_or_it_is_full_or_late() {
        for (callers, ends_earlier, is_late) in
            [(3, true, false), (ITEMS_MAX, false, false), (3, false, true)]
        {
            let batches = Numbers::default();
            let mut stalled = Vec::new();
            let mut waiting = Vec::new();
            for n in 0..IN_FLIGHT_MAX + callers - 1 {
                let send =
                    move |items: Vec<usize>| if n < IN_FLIGHT_MAX { pending().boxed() } else { echo(items) };
                let mut call = Box::pin(batches.join(true, n, send));
                assert_eq!([call.as_mut().now_or_never(), call.as_mut().now_or_never()], [None, None]);
                if n < IN_FLIGHT_MAX { stalled.push(call) } else { waiting.push(call) }
            }
            let start = Instant::now();
            assert_eq!(batches.join(false, 0, echo).await, Some((0, 1)), "another key does not wait");
            if ends_earlier {
                stalled.clear();
            }
            assert_eq!(batches.join(true, 0, echo).await, Some((0, callers)));
            assert_eq!(start.elapsed() >= WAIT_MAX, is_late, "{callers} callers: {:?}", start.elapsed());
            let results = join_all(waiting).await;
            assert!(
                results.iter().all(|result| result.is_some_and(|(_, size)| size == callers)),
                "{results:?}"
            );
        }
    }

    #[tokio::test]
    async fn stalled_and_cancelled_callers_do_not_block_others() {
        let batches = Numbers::default();
        let mut stalled = Box::pin(batches.join(true, 1, |_| pending().boxed()));
        // The first poll adds the item, and the second one sends it.
        for _ in 0..2 {
            assert_eq!(stalled.as_mut().now_or_never(), None);
        }
        assert_eq!(batches.join(true, 2, echo).await, Some((2, 1)), "a batch that was sent is closed");

        assert_eq!(batches.join(true, 3, echo).now_or_never(), None);
        let mut opener = Box::pin(batches.join(true, 4, echo));
        let mut other = Box::pin(batches.join(true, 5, echo));
        assert_eq!([opener.as_mut().now_or_never(), other.as_mut().now_or_never()], [None, None]);
        drop(opener);
        assert_eq!(other.await, Some((5, 2)), "a batch without callers is never sent");
    }
}

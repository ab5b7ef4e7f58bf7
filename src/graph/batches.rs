//! Request batching without a timer: callers that are ready to run at the same moment share one request.
//!
//! A caller adds its item to the open batch for its key, and yields to the other tasks once. The first caller that
//! resumes closes the batch and sends it, so a request starts after all its callers have arrived, and never waits for
//! another request. The callers of one response tend to return together, which keeps batches large under load.
//!
//! Any waiting caller drives the request. The item of a cancelled caller is still sent, unless all are cancelled.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::rounds::SharedFuture;

/// The maximum number of items in a batch.
const ITEMS_MAX: usize = 64;

/// The results of a batch, in the order of its items. A caller whose result is missing must send its own request.
pub(crate) type Results<T> = Vec<Option<T>>;

/// The latest batch for each key.
pub(crate) struct Batches<K, I, T>(Mutex<BTreeMap<K, Weak<Batch<I, T>>>>);

struct Batch<I, T> {
    /// Empty once the batch is closed.
    items: Mutex<Vec<I>>,
    results: OnceLock<SharedFuture<Arc<Mutex<Results<T>>>>>,
}

impl<K, I, T> Default for Batches<K, I, T> {
    fn default() -> Batches<K, I, T> {
        Batches(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Ord, I, T: Send + 'static> Batches<K, I, T> {
    /// Returns the result for `item`. Only one caller's `send` is used, so it must be equivalent for equal keys.
    pub async fn join(
        &self,
        key: K,
        item: I,
        send: impl FnOnce(Vec<I>) -> BoxFuture<'static, Results<T>>,
    ) -> Option<T> {
        let (batch, position) = self.add(key, item);
        tokio::task::yield_now().await;
        let results = batch.close(send).await;
        results.lock().get_mut(position)?.take()
    }

    /// Returns the item's batch, and its position in that batch.
    fn add(&self, key: K, item: I) -> (Arc<Batch<I, T>>, usize) {
        let mut latest = self.0.lock();
        if let Some(batch) = latest.get(&key).and_then(Weak::upgrade) {
            let mut items = batch.items.lock();
            let position = items.len();
            if (1..ITEMS_MAX).contains(&position) {
                items.push(item);
                return (batch.clone(), position);
            }
        }
        let batch = Arc::new(Batch { items: Mutex::new(vec![item]), results: OnceLock::new() });
        latest.retain(|_, other| other.strong_count() > 0);
        latest.insert(key, Arc::downgrade(&batch));
        (batch, 0)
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

    use super::*;

    type Numbers = Batches<bool, usize, (usize, usize)>;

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

//! Write coalescing without a timer: the writer of a stream lets the other ready tasks run before it writes.
//!
//! tokio runs a woken task next, ahead of the tasks that were ready earlier. When many Raft groups send an append or a
//! response at the same time, each would wake the writer, and the writer would send a datagram for each frame. A writer
//! that first moves to the end of the run queue finds the frames of all those groups.
//!
//! Yielding can wake another worker thread, so a writer yields only if other appends are in flight on its connection, or
//! several client requests, such as the commands that a gateway forwards from the tasks of its connections.

use std::future::poll_fn;
use std::task::Poll;

use tokio::sync::mpsc;

/// Lets the tasks that are ready run once, and then adds their items to `batch`, up to a length of `max`.
pub(super) async fn gather<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, max: usize) {
    // `tokio::task::yield_now` would also wait for the next poll of the I/O driver, which is a system call.
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
    let free = max.saturating_sub(batch.len());
    batch.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(free));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn items_of_ready_tasks_join_the_batch_up_to_its_limit() {
        let (sender, mut queue) = mpsc::channel(8);
        let writer = tokio::spawn(async move {
            let mut batch = vec![0];
            gather(&mut queue, &mut batch, 3).await;
            assert_eq!(batch, [0, 1, 2]);
            // This returns although the queue is open and the batch is not full.
            gather(&mut queue, &mut batch, 8).await;
            assert_eq!(batch, [0, 1, 2, 3]);
        });
        for item in 1..=3 {
            let sender = sender.clone();
            tokio::spawn(async move { sender.try_send(item).unwrap() });
        }
        writer.await.unwrap();
    }
}

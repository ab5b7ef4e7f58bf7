//! An adaptive commit delay for group commit, like PostgreSQL's `commit_delay`, but without a setting.
//!
//! Clients that wait for each reply fall into two groups: one is committed while the other queues. Each request then
//! waits for two commits, and each commit carries half of the clients. After a commit, the queue therefore waits until
//! that commit's clients have sent their next request, so that one commit serves both groups. A client that the queue
//! left behind would start a second group again.
//!
//! The delay only adds latency if requests arrive independently of the replies. Such requests arrive no faster after a
//! commit than during it. The queue detects that, and then skips the delay for exponentially more commits.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// The numbers of clients for which a queue waits. Fewer give no reliable signal. With more, each half already fills a
/// commit, and it is better to receive the requests of one half during the commit of the other.
const CLIENTS: RangeInclusive<usize> = 8..=128;
/// The longest delay. It is also no longer than the last commit took, apart from the timer's resolution.
const DELAY_MAX: Duration = Duration::from_millis(5);
/// The most commits without a delay after a failed one.
const SKIPPED_MAX: u32 = 256;

/// The delay of one queue.
#[derive(Default)]
pub struct CommitDelay {
    current: Option<Delay>,
    /// The number of commits to skip after the last failure, and (below) how many of them are left.
    backoff: u32,
    skips_left: u32,
}

struct Delay {
    began: Instant,
    commit_took: Duration,
    /// The requests that arrived during the commit.
    queued: usize,
    target: usize,
}

impl CommitDelay {
    /// Records that a commit of `committed` requests has just ended, and that `queued` requests are waiting.
    pub fn after_commit(&mut self, commit_began: Instant, committed: usize, queued: usize) {
        let (clients, began) = (committed + queued, Instant::now());
        let is_useful = CLIENTS.contains(&clients) && committed > 0 && self.skips_left == 0;
        self.skips_left = self.skips_left.saturating_sub(1);
        self.current =
            is_useful.then(|| Delay { began, commit_took: began - commit_began, queued, target: clients });
    }

    /// Whether [`CommitDelay::wait_for`] may wait.
    pub fn is_active(&self) -> bool {
        self.current.is_some()
    }

    /// Waits for `arrival` if the next commit should have more than `collected` requests. Returns `None` when the commit
    /// should begin.
    pub async fn wait_for<T>(
        &mut self,
        collected: usize,
        arrival: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        let Delay { began, commit_took, queued, target } = *self.current.as_ref()?;
        let deadline = began + commit_took.min(DELAY_MAX);
        if collected < target
            && Instant::now() < deadline
            && let Ok(Some(request)) = timeout_at(deadline, arrival).await
        {
            return Some(request);
        }
        let arrived = collected.saturating_sub(queued) as u32;
        let is_burst = commit_took * arrived >= began.elapsed() * 2 * queued as u32;
        match collected >= target && is_burst {
            true => self.backoff /= 2,
            false => {
                self.backoff = (4 * self.backoff).clamp(1, SKIPPED_MAX);
                self.skips_left = self.backoff;
            }
        }
        self.current = None;
        None
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};
    use tokio::time::sleep;

    use super::*;

    const COMMIT: Duration = Duration::from_millis(10);
    const RUN: Duration = Duration::from_secs(20);

    type Queue = mpsc::UnboundedSender<oneshot::Sender<()>>;

    fn start_queue(uses_delay: bool) -> Queue {
        let (queue, mut requests) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
        tokio::spawn(async move {
            let (mut delay, mut batch) = (CommitDelay::default(), Vec::new());
            while requests.recv_many(&mut batch, 1000).await > 0 {
                while let Some(request) = delay.wait_for(batch.len(), requests.recv()).await {
                    batch.push(request);
                }
                batch.extend(std::iter::from_fn(|| requests.try_recv().ok()));
                let began = Instant::now();
                sleep(COMMIT).await;
                if uses_delay {
                    delay.after_commit(began, batch.len(), requests.len());
                }
                batch.drain(..).for_each(|reply| _ = reply.send(()));
            }
        });
        queue
    }

    async fn latency(queue: Queue) -> Duration {
        let ((reply, replied), began) = (oneshot::channel(), Instant::now());
        queue.send(reply).unwrap();
        replied.await.unwrap();
        began.elapsed()
    }

    /// The mean latency of clients that send their next request 1 or 2 ms after each reply.
    async fn closed_loop(clients: u64, uses_delay: bool) -> Duration {
        let (queue, end) = (start_queue(uses_delay), Instant::now() + RUN);
        let client = async |number: u64| {
            let mut latencies = Vec::new();
            while Instant::now() < end {
                sleep(Duration::from_millis(1 + number % 2)).await;
                latencies.push(latency(queue.clone()).await);
            }
            latencies
        };
        let all = futures_util::future::join_all((0..clients).map(client)).await.concat();
        all.iter().sum::<Duration>() / all.len() as u32
    }

    /// The mean latency of one request per millisecond.
    async fn open_loop(uses_delay: bool) -> Duration {
        let (queue, mut requests) = (start_queue(uses_delay), Vec::new());
        for _ in 0..RUN.as_millis() {
            requests.push(tokio::spawn(latency(queue.clone())));
            sleep(Duration::from_millis(1)).await;
        }
        let all = futures_util::future::try_join_all(requests).await.unwrap();
        all.iter().sum::<Duration>() / all.len() as u32
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_wait_for_their_replies_share_one_commit() {
        let (without, with) = (closed_loop(20, false).await, closed_loop(20, true).await);
        assert!(without > COMMIT * 18 / 10 && with < COMMIT * 12 / 10, "{with:?} against {without:?}");
        assert_eq!(closed_loop(1, true).await, COMMIT);
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn independent_requests_are_rarely_delayed() {
        let (without, with) = (open_loop(false).await, open_loop(true).await);
        assert!(with < without * 101 / 100, "{with:?} against {without:?}");
    }
}

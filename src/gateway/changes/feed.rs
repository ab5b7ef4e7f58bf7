//! A shared watch, and the distribution of its changes to the queues of many streams.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use nodenomad_client::{Change, ChangeSet, Client, ClusterMap, Error, Watch};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::exec::Exec;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::queue::{self, Queue, QueueBudget};

/// How often a quiet feed publishes its position, and checks whether it still has streams.
const IDLE_CHECK: Duration = Duration::from_secs(2);
/// The maximum number of change sets that are distributed together.
const BATCH_MAX: usize = 1024;
/// The pause after a batch, for each distinct range. A batch costs one search per range, so many ranges get larger
/// batches instead of more processor time.
const PAUSE_PER_RANGE: Duration = Duration::from_micros(1);

/// One watch. Its task ends after the last stream has dropped the feed.
pub struct Feed {
    /// The number of shards that the feed polled when it started.
    pub shards: usize,
    state: Mutex<State>,
    failure: OnceLock<Error>,
    budget: QueueBudget,
}

struct State {
    /// All changes up to this timestamp have been distributed.
    position: Timestamp,
    queues: HashMap<KeyRange, Vec<Weak<Queue>>>,
}

impl Feed {
    /// Starts to watch the changes after `after`.
    pub fn start(
        exec: Exec,
        client: Client,
        range: KeyRange,
        after: Timestamp,
        budget: QueueBudget,
    ) -> Arc<Feed> {
        let state = Mutex::new(State { position: after, queues: HashMap::new() });
        let feed = Arc::new(Feed {
            shards: shard_count(&client.map(), &range),
            state,
            failure: OnceLock::new(),
            budget,
        });
        let weak = Arc::downgrade(&feed);
        exec.spawn(async move {
            let result = async { run(&weak, client.watch(range, Some(after)).await?).await }.await;
            if let (Err(error), Some(feed)) = (result, weak.upgrade()) {
                feed.failure.get_or_init(|| error);
                feed.state
                    .lock()
                    .queues
                    .values()
                    .flatten()
                    .filter_map(Weak::upgrade)
                    .for_each(|queue| queue.wake());
            }
        });
        feed
    }

    /// Returns a queue that receives the feed's further changes to `range`.
    pub fn add(&self, range: KeyRange) -> Arc<Queue> {
        let mut state = self.state.lock();
        let queue = Arc::new(Queue::new(range.clone(), state.position));
        state.queues.entry(range).or_default().push(Arc::downgrade(&queue));
        queue
    }

    pub fn position(&self) -> Timestamp {
        self.state.lock().position
    }

    /// The error that has ended the feed.
    pub fn failure(&self) -> Option<Error> {
        self.failure.get().cloned()
    }

    /// Distributes the changes up to `position`. Returns the number of distinct ranges.
    fn distribute(&self, batch: &[ChangeSet], position: Timestamp) -> usize {
        let mut by_key: Vec<&Change> = batch.iter().flat_map(|set| &set.changes).collect();
        by_key.sort_by(|one, other| one.key.cmp(&other.key));
        let mut state = self.state.lock();
        state.queues.retain(|range, queues| {
            queues.retain(|queue| queue.strong_count() > 0);
            let first = by_key.partition_point(|change| change.key < range.start);
            let mut inside: Vec<&Change> =
                by_key[first..].iter().copied().take_while(|change| range.contains(&change.key)).collect();
            // The sort is stable, so the keys of one timestamp stay in order.
            inside.sort_by_key(|change| change.stamp);
            for changes in inside.chunk_by(|one, other| one.stamp == other.stamp) {
                let set = queue::copy(changes[0].stamp, changes.iter().copied());
                for queue in queues.iter().filter_map(Weak::upgrade) {
                    queue.push(self.budget.charge(set.clone()));
                }
            }
            !queues.is_empty()
        });
        state.position = position;
        state.queues.len()
    }
}

/// The number of shards that hold keys of `range`.
pub fn shard_count(map: &ClusterMap, range: &KeyRange) -> usize {
    map.shards().filter(|route| !route.range.intersection(range).is_empty()).count()
}

async fn run(feed: &Weak<Feed>, mut watch: Watch) -> Result<(), Error> {
    loop {
        let (mut batch, mut next) = (Vec::new(), timeout(IDLE_CHECK, watch.next()).await.ok());
        while let Some(Some(item)) = next {
            match item {
                Ok(set) => batch.push(set),
                // The watch resumes when the shard has a leader again.
                Err(error) if error.retryable() => break,
                Err(error) => return Err(error),
            }
            next = if batch.len() < BATCH_MAX { watch.next().now_or_never() } else { None };
        }
        let Some(ranges) = feed.upgrade().map(|feed| feed.distribute(&batch, watch.progress())) else {
            return Ok(());
        };
        match PAUSE_PER_RANGE * ranges as u32 {
            // A shorter sleep would last a millisecond too.
            pause if pause >= Duration::from_millis(1) => sleep(pause).await,
            _ => tokio::task::yield_now().await,
        }
    }
}

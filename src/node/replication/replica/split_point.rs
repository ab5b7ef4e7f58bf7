//! Finds the key that splits a shard into two halves by size. The search reads the indexes of a large shard's sorted
//! runs, and all rows of any other shard, so it runs in the background.
//!
//! Only one search runs at a time, within the node's share for copies. A caller waits only briefly, and
//! gets the result on a later call. The result is cached for a few minutes, as long as the shard's bounds are
//! unchanged and its size is about the same.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::data::key::Key;
use nodenomad_store::Store;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a caller waits for the result.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// A cached result older than this is recomputed.
const CACHE_TTL: Duration = Duration::from_secs(300);
/// A cached result is also recomputed once the size has changed by more than the current size divided by
/// this.
const SIZE_CHANGE_DIVISOR: u64 = 4;

/// The result of a request for the split point.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum SplitPoint {
    /// This key has about equally many bytes before and after it.
    At(Key),
    /// The shard has too few keys to split.
    TooFewKeys,
    /// The search is in progress; ask again later.
    Pending,
}

/// The split point search of one replica.
pub(super) struct SplitPointSearch(Arc<watch::Sender<State>>);

#[derive(Default)]
struct State {
    is_running: bool,
    found: Option<CachedResult>,
}

/// A cached result, with the shard's epoch at the start of the search and its size at the end.
struct CachedResult {
    epoch: u64,
    bytes: u64,
    at: Instant,
    split_point: SplitPoint,
}

impl CachedResult {
    fn is_valid(&self, epoch: u64, bytes: u64) -> bool {
        let is_similar_size = self.bytes.abs_diff(bytes) <= bytes / SIZE_CHANGE_DIVISOR;
        self.epoch == epoch && self.at.elapsed() < CACHE_TTL && is_similar_size
    }
}

impl Default for SplitPointSearch {
    fn default() -> SplitPointSearch {
        SplitPointSearch(Arc::new(watch::Sender::new(State::default())))
    }
}

impl SplitPointSearch {
    /// Returns the split point, if it is cached or is found quickly.
    pub async fn find(&self, store: &Store) -> SplitPoint {
        let (epoch, bytes) = (store.state(|state| state.epoch), store.stats().live_bytes);
        let known = |state: &State| {
            let found = state.found.as_ref().filter(|found| found.is_valid(epoch, bytes))?;
            Some(found.split_point.clone())
        };
        if let Some(found) = known(&self.0.borrow()) {
            return found;
        }
        let begins = self.0.send_if_modified(|state| !std::mem::replace(&mut state.is_running, true));
        if begins {
            store.exec().spawn(run_search(self.0.clone(), store.clone(), epoch));
        }
        let mut states = self.0.subscribe();
        let over = tokio::time::timeout(WAIT_TIMEOUT, states.wait_for(|state| !state.is_running));
        match over.await {
            Ok(Ok(state)) => known(&state).unwrap_or(SplitPoint::Pending),
            _ => SplitPoint::Pending,
        }
    }
}

async fn run_search(search: Arc<watch::Sender<State>>, store: Store, epoch: u64) {
    let found = match store.split_key().await {
        Ok(found) => {
            // Record the current size, so that the result is also valid for a shard that keeps growing.
            let (bytes, at) = (store.stats().live_bytes, Instant::now());
            Some(CachedResult {
                epoch,
                bytes,
                at,
                split_point: found.map_or(SplitPoint::TooFewKeys, SplitPoint::At),
            })
        }
        Err(error) => {
            tracing::warn!(%error, "cannot find the shard's split point");
            None
        }
    };
    search.send_replace(State { is_running: false, found });
}

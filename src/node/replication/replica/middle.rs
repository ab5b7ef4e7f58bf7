//! Where a shard is halved: found in the background, since that reads all of it.
//!
//! Promises: one search at a time, behind whatever clients ask for; whoever asks waits a moment at most, and
//! finds the answer when asking again. What was found counts for some minutes, as long as the shard's bounds
//! are the same and its size about that.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use nodenomad_model::key::Key;
use nodenomad_store::Store;

/// How long somebody who asks waits for the answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// What was found longer ago is looked for again.
const GOOD_FOR: Duration = Duration::from_secs(300);
/// And so is what was found when the shard was that much smaller or larger: a part of what it holds now.
const GROWTH_PART: u64 = 4;

/// What is known of it.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Middle {
    /// As many bytes are before this key as behind it.
    At(Key),
    /// There are too few keys.
    Nowhere,
    /// It is being looked for: ask again.
    Later,
}

/// The search of one replica.
pub(super) struct Search(Arc<watch::Sender<State>>);

#[derive(Default)]
struct State {
    is_on: bool,
    found: Option<Found>,
}

/// What was found, and of which shard: its epoch when the search began, and its size when that ended.
struct Found {
    epoch: u64,
    bytes: u64,
    at: Instant,
    middle: Middle,
}

impl Found {
    fn still_counts(&self, epoch: u64, bytes: u64) -> bool {
        let is_alike = self.bytes.abs_diff(bytes) <= bytes / GROWTH_PART;
        self.epoch == epoch && self.at.elapsed() < GOOD_FOR && is_alike
    }
}

impl Default for Search {
    fn default() -> Search {
        Search(Arc::new(watch::Sender::new(State::default())))
    }
}

impl Search {
    /// Where it is, if that is known within a moment.
    pub async fn ask(&self, store: &Store) -> Middle {
        let (epoch, bytes) = (store.state(|state| state.epoch), store.stats().live_bytes);
        let known = |state: &State| {
            let found = state.found.as_ref().filter(|found| found.still_counts(epoch, bytes))?;
            Some(found.middle.clone())
        };
        if let Some(found) = known(&self.0.borrow()) {
            return found;
        }
        let begins = self.0.send_if_modified(|state| !std::mem::replace(&mut state.is_on, true));
        if begins {
            store.exec().spawn(look(self.0.clone(), store.clone(), epoch));
        }
        let mut states = self.0.subscribe();
        let over = tokio::time::timeout(PATIENCE, states.wait_for(|state| !state.is_on));
        match over.await {
            Ok(Ok(state)) => known(&state).unwrap_or(Middle::Later),
            _ => Middle::Later,
        }
    }
}

async fn look(search: Arc<watch::Sender<State>>, store: Store, epoch: u64) {
    let found = match store.middle().await {
        Ok(found) => {
            // As large as it is by now: one that grows all the time is to be halved, too.
            let (bytes, at) = (store.stats().live_bytes, Instant::now());
            Some(Found { epoch, bytes, at, middle: found.map_or(Middle::Nowhere, Middle::At) })
        }
        Err(error) => {
            tracing::warn!(%error, "the middle of a shard was not found");
            None
        }
    };
    search.send_replace(State { is_on: false, found });
}

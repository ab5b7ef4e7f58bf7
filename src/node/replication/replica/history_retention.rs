//! Computes the garbage collection watermark that a leader puts into its entries, from the retention rules
//! ([`nodenomad_model::shard::retention`]), the holds of backups, jobs and feeds, and the change feed requests in progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::backup::{Holds, ShardHistory, held_limit};
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::shard::retention::{HISTORY_FREE_BYTES, retention_ms};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_store::{Store, StoreStats};
use tokio::sync::watch;

use super::Replica;

/// How much history a change feed request can keep. It exceeds the age of the position of a watch on an idle shard, and
/// stops a series of requests for old changes from preventing garbage collection.
const FEED_POSITION_AGE_MAX_MS: u64 = 60_000;

/// The cluster's current settings and holds.
#[derive(Clone)]
pub struct HistoryRetention {
    pub settings: watch::Receiver<Settings>,
    pub holds: watch::Receiver<Holds>,
    pub may_lack_holds: Arc<AtomicBool>,
}

impl Replica {
    /// The size of the history that only a hold at `since` keeps.
    pub fn held_bytes_since(&self, since: Timestamp) -> u64 {
        let unheld = self.retention.without_holds(&self.store, &self.store.stats(), self.clock.peek().ms());
        self.store.history_bytes_up_to(unheld).saturating_sub(self.store.history_bytes_up_to(since))
    }
}

impl HistoryRetention {
    /// Whether deleting an absent key of `store` must write a [`nodenomad_model::shard::delete_record`].
    pub fn records_deletes(&self, store: &Store, now_ms: u64) -> bool {
        let holds = self.holds.borrow();
        self.may_lack_holds.load(Ordering::Relaxed)
            || store.state(|state| state.range.as_ref().is_some_and(|it| holds.records_deletes(it, now_ms)))
    }

    /// The timestamp up to which the history of `store` may be garbage-collected.
    pub fn watermark(&self, store: &Store, now_ms: u64) -> Timestamp {
        let stats = store.stats();
        self.limited_by_holds(store, &stats, self.without_holds(store, &stats, now_ms), now_ms)
    }

    /// A lower bound of the history that `store` keeps only because of holds, if a feed has one of them.
    pub fn held_bytes(&self, store: &Store, stats: &StoreStats, now_ms: u64) -> u64 {
        let range = store.state(|state| state.range.clone());
        if range.is_none_or(|range| self.holds.borrow().feed_holds(&range).next().is_none()) {
            return 0;
        }
        store.history_bytes_up_to(self.without_holds(store, stats, now_ms)).min(stats.history_min_bytes)
    }

    fn without_holds(&self, store: &Store, stats: &StoreStats, now_ms: u64) -> Timestamp {
        let retention_ms =
            retention_ms(self.settings.borrow().retention_ms, stats.live_bytes, stats.history_bytes);
        let retention_ms = match planted(Bug::HistoryCutShort) {
            true => retention_ms * HISTORY_FREE_BYTES / stats.history_bytes.max(HISTORY_FREE_BYTES),
            false => retention_ms,
        };
        let expired = Timestamp::from_ms(now_ms.saturating_sub(retention_ms));
        expired.max(store.overflow_watermark(now_ms, stats.live_bytes))
    }

    /// Lowers `watermark` as far as the holds and the change feed requests on `store` require.
    pub fn limited_by_holds(
        &self,
        store: &Store,
        stats: &StoreStats,
        watermark: Timestamp,
        now_ms: u64,
    ) -> Timestamp {
        // The estimates come from samples and can be far off, so only certain sizes may override a hold.
        let (live_bytes, history_bytes) = (stats.live_max_bytes, stats.history_min_bytes);
        // Outdated holds protect nothing: they lack new feeds, and a position below the watermark counts as lost.
        if self.may_lack_holds.load(Ordering::Relaxed) && history_bytes <= held_limit(live_bytes) {
            return store.state(|state| state.watermark);
        }
        let oldest_kept = Timestamp::from_ms(now_ms.saturating_sub(FEED_POSITION_AGE_MAX_MS));
        let watermark =
            store.oldest_feed_position().map_or(watermark, |after| watermark.min(after.max(oldest_kept)));
        let holds = self.holds.borrow();
        let undo_limit = store.state(|state| {
            // A merge is about to give this watermark to the absorbed keys too.
            let absorbed = state.taking.as_ref().and_then(|taking| taking.rest.as_ref()?.range.as_ref());
            let shard = |range| ShardHistory { range, watermark: state.watermark, live_bytes, history_bytes };
            state.range.iter().chain(absorbed).map(|range| holds.undo_limit(shard(range), now_ms)).min()
        });
        holds
            .limit_watermark(watermark, now_ms, live_bytes, history_bytes)
            .min(undo_limit.unwrap_or(Timestamp::MAX))
    }
}

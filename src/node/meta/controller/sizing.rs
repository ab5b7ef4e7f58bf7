//! Automatic splits and merges, with hysteresis. A split for load or a merge starts only after
//! [`nodenomad_model::sizing`] has recommended it for a while, so that transient conditions are ignored.
//!
//! The timers are in memory only. A new meta leader restarts them, which slightly delays pending splits and
//! merges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::meta::reports::REPORT_INTERVAL;
use crate::meta::reports::leaders::{LeaderReport, leaders};
use crate::meta::reports::traffic::TrafficStats;
use crate::meta::view::ClusterMetadata;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::placement::TARGET_SILENT_MAX_MS;
use nodenomad_model::sizing::{self, ShardSize, SplitReason};
use nodenomad_model::wire::{JobPhase, JobRecord};

use super::admin::AdminError;
use super::splits::{SplitPosition, planned_shards};
use super::{Controller, ControllerRound};

/// How long a shard must be overloaded before it is split for load. Many spikes and bulk loads are over by
/// then.
const OVERLOAD_MIN_DURATION: Duration = Duration::from_secs(30);
/// Delay before retrying a split or merge that was refused.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum number of concurrent automatic splits. Each split writes files on every node of its shard.
const SPLITS_MAX: usize = 1;

/// A split or merge that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizingAction {
    Split { shard: ShardId, by: SplitReason },
    Merge { left: ShardId, right: ShardId },
}

/// Tracks which shards are too large, too busy or too small, and since when.
#[derive(Default)]
pub struct ShardSizer(Mutex<SizerState>);

#[derive(Default)]
struct SizerState {
    term: u64,
    last: Option<Instant>,
    busy: BTreeMap<ShardId, Instant>,
    /// Pairs of adjacent shards that are small and have little load.
    small: BTreeMap<(ShardId, ShardId), Instant>,
    /// For each shard whose split or merge was refused: the time and the reason.
    refused: BTreeMap<ShardId, (Instant, String)>,
}

impl Controller {
    /// Starts the splits and merges that are due.
    pub(super) async fn split_and_merge(&self, round: &ControllerRound<'_>) {
        let due = self.state.sizer.due(round.term, round.cluster, &self.sizes(round));
        let started = due.into_iter().map(async |due| {
            let (shard, started) = match due {
                SizingAction::Split { shard, by: SplitReason::Size } => {
                    (shard, self.start_split(shard, SplitPosition::SizeMidpoint, None).await.map(drop))
                }
                SizingAction::Split { shard, by: SplitReason::Load } => {
                    (shard, self.start_split(shard, SplitPosition::LoadMidpoint, None).await.map(drop))
                }
                SizingAction::Merge { left, right } => (left, self.start_merge(left, right, "").await),
            };
            match started {
                // A pending split point is requested again after the next reports.
                Ok(()) | Err(AdminError::SplitPointPending(_)) => {}
                Err(error) => {
                    tracing::debug!(?due, %error, "cannot start an automatic split or merge");
                    self.state.sizer.record_refusal(shard, error.to_string());
                }
            }
        });
        Box::pin(join_all(started)).await;
    }

    fn sizes(&self, round: &ControllerRound<'_>) -> Vec<ShardSize> {
        let map = &round.cluster.map;
        let planned = planned_shards(map);
        let reports = leaders(round.statuses);
        let size = |traffic: &TrafficStats, shard: ShardId, seen: &LeaderReport<'_>| ShardSize {
            shard,
            live_bytes: seen.status.bytes,
            per_s: traffic.per_s(seen.leader, shard, ReplicaId(seen.status.replica)),
            stays: map.job(shard).is_some()
                || planned.contains(&shard)
                || seen.status.birth != 0
                || seen.status.has_foreign
                || !is_healthy(round, shard),
        };
        let all = |traffic: &TrafficStats| {
            let known = reports.iter().filter(|(shard, _)| map.shard(**shard).is_some());
            known.map(|(shard, seen)| size(traffic, *shard, seen)).collect()
        };
        self.reports.traffic(round.term, all)
    }
}

/// Returns true if every replica of a shard is undamaged and on a responsive node.
fn is_healthy(round: &ControllerRound<'_>, shard: ShardId) -> bool {
    let replicas = round.cluster.map.shard(shard).into_iter().flat_map(|shard| &shard.replicas);
    let is_responsive = |silent_ms: u64| silent_ms <= TARGET_SILENT_MAX_MS;
    replicas.into_iter().all(|replica| {
        is_responsive(round.liveness.silent_ms(replica.node)) && !round.liveness.damaged.contains(&replica.id)
    })
}

impl ShardSizer {
    /// Explains why a shard that should be split or merged is not, if that was refused recently.
    pub fn explain_refusal(&self, shard: ShardId) -> Option<String> {
        let state = self.0.lock();
        let (at, why) = state.refused.get(&shard)?;
        let is_recent = at.elapsed() < RETRY_DELAY + REPORT_INTERVAL * 2;
        is_recent.then(|| {
            format!(
                "The shard should be split or merged because of its size or load, but that is not possible \
                 now: {why}."
            )
        })
    }

    /// Records that a split or merge of this shard was refused.
    pub fn record_refusal(&self, shard: ShardId, why: String) {
        self.0.lock().refused.insert(shard, (Instant::now(), why));
    }

    /// Returns the splits and merges that are due, given the current shard sizes.
    pub fn due(&self, term: u64, cluster: &ClusterMetadata, sizes: &[ShardSize]) -> Vec<SizingAction> {
        let mut state = self.0.lock();
        state.reset_if_new_term(term);
        if state.last.is_some_and(|last| last.elapsed() < REPORT_INTERVAL) {
            return Vec::new();
        }
        state.last = Some(Instant::now());
        let mut due = state.splits(cluster, sizes);
        if due.is_empty() {
            due.extend(state.merge(cluster, sizes));
        }
        due
    }
}

impl SizerState {
    fn reset_if_new_term(&mut self, term: u64) {
        if self.term != term {
            *self = SizerState { term, ..SizerState::default() };
        }
    }

    fn was_refused(&self, shard: ShardId) -> bool {
        self.refused.get(&shard).is_some_and(|(at, _)| at.elapsed() < RETRY_DELAY)
    }

    fn splits(&mut self, cluster: &ClusterMetadata, sizes: &[ShardSize]) -> Vec<SizingAction> {
        let now = Instant::now();
        let candidates = sizing::shards_to_split(&cluster.map, &cluster.settings, sizes);
        let shards: BTreeSet<ShardId> = candidates.iter().map(|(shard, _)| *shard).collect();
        self.busy.retain(|shard, _| shards.contains(shard));
        self.refused.retain(|_, (at, _)| at.elapsed() < RETRY_DELAY * 2);
        let running = cluster.map.jobs().filter(|job| job.split.is_some()).count();
        let is_due = |(shard, by): &(ShardId, SplitReason)| {
            let since = *self.busy.entry(*shard).or_insert(now);
            !self.was_refused(*shard)
                && (*by == SplitReason::Size || since.elapsed() >= OVERLOAD_MIN_DURATION)
        };
        let due: Vec<_> = candidates.into_iter().filter(is_due).collect();
        let due = due.into_iter().take(SPLITS_MAX.saturating_sub(running));
        due.map(|(shard, by)| SizingAction::Split { shard, by }).collect()
    }

    /// Returns at most one merge, because merges are never urgent.
    fn merge(&mut self, cluster: &ClusterMetadata, sizes: &[ShardSize]) -> Option<SizingAction> {
        let now = Instant::now();
        let mut candidates = sizing::shards_to_merge(&cluster.map, &cluster.settings, sizes);
        // A merged shard keeps only the history that both shards have. The end of a hold changes the map's version.
        let is_held = |shard: ShardId| {
            let (holds, now_ms) = (&cluster.backups.holds, cluster.map.version().ms());
            cluster.map.shard(shard).is_some_and(|it| holds.undo_holds(&it.range, now_ms).next().is_some())
        };
        candidates.retain(|(left, right)| !is_held(*left) && !is_held(*right));
        self.small.retain(|pair, _| candidates.contains(pair));
        let after = Duration::from_millis(cluster.settings.merge_after_ms);
        let waited = |(left, _): &&(ShardId, ShardId), since: Instant| {
            since.elapsed() >= after && !self.refused.contains_key(left)
        };
        let is_merge = |job: &&JobRecord| job.merge.is_some() && job.phase() != JobPhase::JobRemove;
        let is_free = !cluster.map.jobs().any(|job| is_merge(&job));
        let mut due = None;
        for pair in &candidates {
            let since = *self.small.entry(*pair).or_insert(now);
            if due.is_none() && is_free && waited(&pair, since) {
                due = Some(*pair);
            }
        }
        // Whatever the outcome, the waiting period of this pair starts again.
        self.small.retain(|pair, _| Some(*pair) != due);
        due.map(|(left, right)| SizingAction::Merge { left, right })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> ClusterMetadata {
        ClusterMetadata::default()
    }

    fn size(live_bytes: u64, per_s: u64) -> ShardSize {
        ShardSize { shard: ShardId(1), live_bytes, per_s, stays: false }
    }

    #[tokio::test(start_paused = true)]
    async fn large_shard_is_split_at_once_and_refused_split_is_retried_later() {
        let (sizer, cluster) = (ShardSizer::default(), cluster());
        let large = [size(u64::MAX, 0)];
        let split = [SizingAction::Split { shard: ShardId(1), by: SplitReason::Size }];
        assert_eq!(sizer.due(1, &cluster, &large), split);
        assert_eq!(sizer.due(1, &cluster, &large), [], "the last check was too recent");
        sizer.record_refusal(ShardId(1), "no".to_owned());
        tokio::time::advance(REPORT_INTERVAL).await;
        assert_eq!(sizer.due(1, &cluster, &large), []);
        assert!(sizer.explain_refusal(ShardId(1)).unwrap().ends_with("no."));
        tokio::time::advance(RETRY_DELAY).await;
        assert_eq!(sizer.due(1, &cluster, &large), split);
        sizer.record_refusal(ShardId(1), "no".to_owned());
        assert_eq!(sizer.due(2, &cluster, &large), split, "a new leader starts with empty state");
    }
}

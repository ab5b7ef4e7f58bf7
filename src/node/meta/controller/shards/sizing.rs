//! Automatic merges, and the splits for `split_bytes` and for an explicit `split_per_s`. A merge or a split for load
//! starts only after its rule has recommended it for a while, so that transient conditions are ignored.
//!
//! The timers are in memory only. A new meta leader restarts them, which slightly delays pending splits and
//! merges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::schedule::balance::{self, Facts, Inputs, MergeLimits, Phase};
use nodenomad_model::schedule::sizing::{self, ShardSize, SplitReason};
use nodenomad_model::wire::JobPhase;
use nodenomad_net::fault::{Knob, knob};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::placement::Rebalancing;
use super::shard_size::SplitLimits;
use super::splits::{SplitPosition, planned_shards};
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::reports::REPORT_INTERVAL;
use crate::meta::reports::leaders::{LeaderReport, leaders};
use crate::meta::reports::traffic::TrafficStats;

/// How long a shard must be overloaded before it is split for load. Many spikes and bulk loads are over by
/// then.
const OVERLOAD_MIN_DURATION: Duration = Duration::from_secs(30);
/// Delay before retrying a split or merge that was refused.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Two shards that have not reached the same nodes and started no copy for this long are left as they are.
const COLOCATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the reported load is unreliable after a merge or a balancing step.
const DISTURBANCE: Duration = Duration::from_secs(10);

/// Tracks which shards are too large, too busy or too small, and since when.
#[derive(Default)]
pub struct ShardSizer(Mutex<SizerState>);

#[derive(Default)]
struct SizerState {
    term: u64,
    last: Option<Instant>,
    busy: BTreeMap<ShardId, Instant>,
    /// Since when each shard could be merged into its left neighbor.
    mergeable: BTreeMap<ShardId, Instant>,
    /// The pair that is merged next, and the time of its last progress. Merges are never urgent, so there is only one.
    merging: Option<((ShardId, ShardId), Instant)>,
    /// When a merge or balancing was last in progress.
    disturbed_at: Option<Instant>,
    /// For each shard whose split or merge was refused: the time and the reason.
    refused: BTreeMap<ShardId, (Instant, String)>,
}

impl Controller {
    /// Starts the split or merge that is due. A move that prepares a merge is added to `rebalancing`.
    pub(crate) async fn split_and_merge(
        &self,
        round: &ControllerRound<'_>,
        facts: &Facts,
        rebalancing: &mut Rebalancing,
    ) {
        let sizer = &self.state.sizer;
        if !sizer.begin_check(round.term) {
            return;
        }
        let inputs = round.inputs(facts);
        let sizes = self.sizes(round);
        let limits = self.split_limits(round);
        let mut candidates = sizing::shards_to_split(inputs.map, inputs.settings, &sizes);
        candidates.retain(|(shard, by)| match by {
            SplitReason::Size => {
                sizes.iter().any(|it| it.shard == *shard && it.live_bytes >= limits.of(*shard))
            }
            SplitReason::Load => false,
        });
        if !inputs.splits_for_load() {
            let by_rate = Settings { split_bytes: 0, ..inputs.settings.clone() };
            candidates.extend(sizing::shards_to_split(inputs.map, &by_rate, &sizes));
        }
        let split = sizer.0.lock().split(inputs.map, candidates);
        let (shard, started) = if let Some((shard, by)) = split {
            let position = if by == SplitReason::Size {
                SplitPosition::SizeMidpoint
            } else {
                SplitPosition::LoadMidpoint
            };
            (shard, self.start_split(shard, position, None).await.map(drop))
        } else if let Some((left, right)) = self.prepare_merge(round, facts, &sizes, &limits, rebalancing) {
            let started = self.start_merge(left, right, "").await;
            sizer.0.lock().release(right, &started);
            (left, started)
        } else {
            return;
        };
        match started {
            // A pending split point is requested again after the next reports.
            Ok(()) | Err(AdminError::SplitPointPending(_)) => {}
            Err(error) => {
                tracing::debug!(%shard, %error, "cannot start an automatic split or merge");
                sizer.record_refusal(shard, error.to_string());
            }
        }
    }

    /// Returns the pair that can be merged now.
    fn prepare_merge(
        &self,
        round: &ControllerRound<'_>,
        facts: &Facts,
        sizes: &[ShardSize],
        limits: &SplitLimits<'_>,
        rebalancing: &mut Rebalancing,
    ) -> Option<(ShardId, ShardId)> {
        let inputs = round.inputs(facts);
        let map = inputs.map;
        let limits = MergeLimits {
            needed_shards: limits.facts.wanted_leaders,
            split_bytes: &|shard| limits.of(shard),
            can_link: &|shard| limits.can_link(shard),
        };
        // A merged shard keeps only the history that both shards have. The end of a hold changes the map's version.
        let is_held = |shard: ShardId| {
            let holds = &round.cluster.backups.holds;
            map.shard(shard)
                .is_some_and(|it| holds.undo_holds(&it.range, map.version().ms()).next().is_some())
        };
        let mut candidates = balance::merge_candidates(inputs, limits);
        candidates.retain(|(left, right)| !is_held(*left) && !is_held(*right));
        let free: BTreeSet<ShardId> =
            sizes.iter().filter(|size| !size.stays).map(|size| size.shard).collect();
        let is_calm = rebalancing.is_load_known && !rebalancing.has_steps;
        let is_ready = |pair: (ShardId, ShardId)| is_calm && free.contains(&pair.0) && free.contains(&pair.1);
        let mut state = self.state.sizer.0.lock();
        let pair = state.merge(inputs, &candidates, &is_ready).filter(|pair| is_ready(*pair))?;
        if balance::needs_colocation(inputs, pair) {
            rebalancing.moves.extend(balance::colocating_move(inputs, pair));
            rebalancing.is_final = true;
            return None;
        }
        Some(pair)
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
    replicas.into_iter().all(|replica| {
        round.liveness.is_reachable(replica.node) && !round.liveness.damaged.contains(&replica.id)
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

    /// Returns the pair that is being brought to the same nodes. Rebalancing must not separate it.
    pub fn merging(&self) -> Option<(ShardId, ShardId)> {
        self.0.lock().merging.map(|(pair, _)| pair)
    }

    /// Returns false if there are no new reports since the last check.
    fn begin_check(&self, term: u64) -> bool {
        let mut state = self.0.lock();
        if state.term != term {
            *state = SizerState { term, ..SizerState::default() };
        }
        if state.last.is_some_and(|last| last.elapsed() < REPORT_INTERVAL) {
            return false;
        }
        state.last = Some(Instant::now());
        state.refused.retain(|_, (at, _)| at.elapsed() < RETRY_DELAY * 2);
        true
    }
}

impl SizerState {
    fn was_refused(&self, shard: ShardId) -> bool {
        self.refused.get(&shard).is_some_and(|(at, _)| at.elapsed() < RETRY_DELAY)
    }

    /// Returns the first candidate that is due. Splits run one at a time, because each can raise the size limit.
    fn split(
        &mut self,
        map: &ShardMap,
        mut candidates: Vec<(ShardId, SplitReason)>,
    ) -> Option<(ShardId, SplitReason)> {
        let shards: BTreeSet<ShardId> = candidates.iter().map(|(shard, _)| *shard).collect();
        self.busy.retain(|shard, _| shards.contains(shard));
        candidates.retain(|(shard, by)| {
            let since = *self.busy.entry(*shard).or_insert_with(Instant::now);
            !self.was_refused(*shard)
                && (*by == SplitReason::Size || since.elapsed() >= OVERLOAD_MIN_DURATION)
        });
        candidates.first().copied().filter(|_| map.jobs().all(|job| job.split.is_none()))
    }

    /// Returns the pair that is merged next.
    fn merge(
        &mut self,
        inputs: Inputs<'_>,
        candidates: &[(ShardId, ShardId)],
        is_ready: &dyn Fn((ShardId, ShardId)) -> bool,
    ) -> Option<(ShardId, ShardId)> {
        let now = Instant::now();
        self.update_mergeable(inputs, candidates, now);
        if let Some((pair, progress_at)) = &mut self.merging {
            if inputs.map.job(pair.0).or(inputs.map.job(pair.1)).is_some() {
                *progress_at = now;
            }
            // The pair's own moves disturb its load, so it stays chosen even if it is briefly no candidate.
            if progress_at.elapsed() < COLOCATION_TIMEOUT {
                return Some(*pair).filter(|pair| candidates.contains(pair));
            }
            self.mergeable.remove(&pair.1);
            self.merging = None;
            return None;
        }
        if inputs.facts.phase != Phase::Steady
            || inputs.map.jobs().any(|job| job.merge.is_some() && job.phase() != JobPhase::JobRemove)
        {
            return None;
        }
        let after =
            Duration::from_millis(knob(Knob::MergeDelayMs, inputs.settings.merge_after_ms as usize) as u64);
        let pair = candidates.iter().copied().find(|pair| {
            self.mergeable[&pair.1].elapsed() >= after * balance::waiting_periods(inputs, *pair)
                && !self.refused.contains_key(&pair.0)
                && is_ready(*pair)
        })?;
        if !balance::is_worth_merging(inputs, pair) {
            self.mergeable.remove(&pair.1);
            return None;
        }
        self.merging = Some((pair, now));
        self.disturbed_at = Some(now);
        Some(pair)
    }

    /// Ends the attempt to start the chosen merge. The pair waits for another period, unless its obstacle is temporary.
    fn release(&mut self, right: ShardId, started: &Result<(), AdminError>) {
        self.merging = None;
        if !matches!(started, Err(AdminError::Busy(_))) {
            self.mergeable.remove(&right);
        }
    }

    /// Starts the waiting periods of new candidates, and ends those of former ones.
    ///
    /// The load that a merged shard or a new leader reports is briefly unreliable, so other pairs can seem too busy. Their
    /// periods continue, or each merge could postpone the next by a whole period. An explicit period must be uninterrupted.
    fn update_mergeable(&mut self, inputs: Inputs<'_>, candidates: &[(ShardId, ShardId)], now: Instant) {
        if inputs.facts.phase != Phase::Steady || inputs.map.jobs().any(|job| job.merge.is_some()) {
            self.disturbed_at = Some(now);
        }
        let is_disturbed = self.disturbed_at.is_some_and(|at| now - at < DISTURBANCE);
        let since = |right: ShardId| self.mergeable.get(&right).copied().unwrap_or(now);
        let current = candidates.iter().map(|(_, right)| (*right, since(*right))).collect();
        let previous = std::mem::replace(&mut self.mergeable, current);
        if is_disturbed && inputs.map.explicit_setting("merge_after_ms").is_none() {
            self.mergeable.extend(previous);
        }
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use nodenomad_model::metadata::system::SystemKey;
    use nodenomad_model::schedule::placement::Liveness;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pair_that_makes_no_progress_is_released_and_waits_again() {
        let inputs = Inputs {
            map: &ShardMap::default(),
            settings: &Settings::default(),
            liveness: &Liveness::default(),
            facts: &Facts::default(),
        };
        let delay = Duration::from_millis(inputs.settings.merge_after_ms);
        let pair = (ShardId(1), ShardId(2));
        let sizer = ShardSizer::default();
        let next = |candidates: &[(ShardId, ShardId)]| sizer.0.lock().merge(inputs, candidates, &|_| true);
        assert_eq!(next(&[pair]), None);
        tokio::time::advance(delay).await;
        assert_eq!(next(&[pair]), Some(pair));
        tokio::time::advance(COLOCATION_TIMEOUT).await;
        assert_eq!((next(&[pair]), sizer.merging()), (None, None));
        assert_eq!(next(&[pair]), None, "the delay starts again");
        tokio::time::advance(delay).await;
        assert_eq!(next(&[pair]), Some(pair));
        tokio::time::advance(COLOCATION_TIMEOUT / 2).await;
        assert_eq!((next(&[]), sizer.merging()), (None, Some(pair)), "the pair stays chosen");
    }

    #[tokio::test(start_paused = true)]
    async fn pair_that_is_briefly_busy_keeps_its_waiting_period() {
        let inputs = Inputs {
            map: &ShardMap::default(),
            settings: &Settings::default(),
            liveness: &Liveness::default(),
            facts: &Facts::default(),
        };
        let pair = (ShardId(1), ShardId(2));
        let outcomes =
            [Err(AdminError::Busy("no leader".into())), Err(AdminError::Invalid("no".into())), Ok(())];
        for (started, retried) in outcomes.into_iter().zip([Some(pair), None, None]) {
            let mut state = SizerState::default();
            assert_eq!(state.merge(inputs, &[pair], &|_| true), None);
            tokio::time::advance(Duration::from_millis(inputs.settings.merge_after_ms)).await;
            assert_eq!(state.merge(inputs, &[pair], &|_| true), Some(pair));
            state.release(pair.1, &started);
            assert_eq!(state.merge(inputs, &[pair], &|_| true), retried, "{started:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_absence_that_no_merge_explains_restarts_the_delay() {
        let inputs = Inputs {
            map: &ShardMap::default(),
            settings: &Settings::default(),
            liveness: &Liveness::default(),
            facts: &Facts::default(),
        };
        let pairs = [1, 3, 5].map(|left| (ShardId(left), ShardId(left + 1)));
        let mut state = SizerState::default();
        let mut start_next = |candidates: &[(ShardId, ShardId)]| {
            let pair = state.merge(inputs, candidates, &|_| true);
            state.merging = None;
            pair
        };
        assert_eq!(start_next(&pairs), None);
        tokio::time::advance(Duration::from_millis(inputs.settings.merge_after_ms)).await;
        assert_eq!(start_next(&pairs), Some(pairs[0]));
        assert_eq!(start_next(&[]), None);
        assert_eq!(start_next(&pairs[1..]), Some(pairs[1]));
        tokio::time::advance(DISTURBANCE).await;
        assert_eq!(start_next(&[]), None);
        assert_eq!(start_next(&pairs[2..]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn absence_during_balancing_restarts_only_an_explicit_delay() {
        let settings = Settings::default();
        let facts = Facts { phase: Phase::Balancing, ..Facts::default() };
        let mut explicit = ShardMap::default();
        let key = SystemKey::Config("merge_after_ms".to_owned()).key();
        explicit.set(&key, Some(settings.merge_after_ms.to_string().as_bytes()), Timestamp(1)).unwrap();
        for (map, is_kept) in [(&ShardMap::default(), true), (&explicit, false)] {
            let inputs = Inputs { map, settings: &settings, liveness: &Liveness::default(), facts: &facts };
            let pair = [(ShardId(1), ShardId(2))];
            let mut state = SizerState::default();
            let first = Instant::now();
            for candidates in [&pair[..], &[], &pair] {
                state.update_mergeable(inputs, candidates, Instant::now());
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(state.mergeable[&ShardId(2)] == first, is_kept);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_shard_is_split_at_once_and_refused_split_is_retried_later() {
        let sizer = ShardSizer::default();
        let large = (ShardId(1), SplitReason::Size);
        let splits = |term| {
            sizer.begin_check(term) && sizer.0.lock().split(&ShardMap::default(), vec![large]) == Some(large)
        };
        assert!(splits(1));
        assert!(!splits(1), "the last check was too recent");
        sizer.record_refusal(ShardId(1), "no".to_owned());
        tokio::time::advance(REPORT_INTERVAL).await;
        assert!(!splits(1));
        assert!(sizer.explain_refusal(ShardId(1)).unwrap().ends_with("no."));
        tokio::time::advance(RETRY_DELAY).await;
        assert!(splits(1));
        sizer.record_refusal(ShardId(1), "no".to_owned());
        assert!(splits(2), "a new leader starts with empty state");
    }
}

//! Splits and merges that nobody has asked for: what [`nodenomad_model::sizing`] says, once it has said so for a
//! while. Nothing is done about what passes.
//!
//! Since when is in memory only: a new meta leader begins to look anew, so what was to be done is done a
//! little later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::meta::reports::REPORT_EVERY;
use crate::meta::reports::leaders::{LeaderReport, leaders};
use crate::meta::reports::traffic::Traffic;
use crate::meta::view::Cluster;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::placement::TARGET_SILENT_MAX_MS;
use nodenomad_model::sizing::{self, By, Size};
use nodenomad_model::wire::{JobPhase, JobRecord};

use super::admin::AdminError;
use super::splits::{Place, planned};
use super::{Controller, Round};

/// How long a shard is asked too much before it is split for that: many a rush is over by then, or is
/// somebody who loads data.
const BUSY_FOR: Duration = Duration::from_secs(30);
/// How long after it could not be done it is tried again.
const AGAIN_AFTER: Duration = Duration::from_secs(30);
/// Splits that the cluster makes at a time: each copies a file on all nodes of its shard.
const SPLITS_MAX: usize = 1;

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Split { shard: ShardId, by: By },
    Merge { left: ShardId, right: ShardId },
}

/// What was seen of shards that are too large, too busy or too small, and since when.
#[derive(Default)]
pub struct Sizer(Mutex<Lately>);

#[derive(Default)]
struct Lately {
    term: u64,
    last: Option<Instant>,
    busy: BTreeMap<ShardId, Instant>,
    /// Neighbours that are small and quiet.
    small: BTreeMap<(ShardId, ShardId), Instant>,
    /// What could not be done, when, and why.
    refused: BTreeMap<ShardId, (Instant, String)>,
}

impl Controller {
    /// Begins the splits and merges that are due.
    pub(super) async fn split_and_merge(&self, round: &Round<'_>) {
        let due = self.memory.sizer.due(round.term, round.cluster, &self.sizes(round));
        let begun = due.into_iter().map(async |due| {
            let (shard, begun) = match due {
                Due::Split { shard, by: By::Size } => {
                    (shard, self.begin_split(shard, Place::Middle, true).await.map(drop))
                }
                Due::Split { shard, by: By::Load } => {
                    (shard, self.begin_split(shard, Place::BusyMiddle, true).await.map(drop))
                }
                Due::Merge { left, right } => (left, self.begin_merge(left, right).await),
            };
            match begun {
                // It is asked for again with the next reports.
                Ok(()) | Err(AdminError::NoMiddleYet(_)) => {}
                Err(error) => {
                    tracing::debug!(?due, %error, "a shard that should be split or merged is not");
                    self.memory.sizer.refuse(shard, error.to_string());
                }
            }
        });
        Box::pin(join_all(begun)).await;
    }

    fn sizes(&self, round: &Round<'_>) -> Vec<Size> {
        let map = &round.cluster.map;
        let planned = planned(map);
        let led = leaders(round.statuses);
        let size = |traffic: &Traffic, shard: ShardId, seen: &LeaderReport<'_>| Size {
            shard,
            live_bytes: seen.status.bytes,
            per_s: traffic.per_s(seen.leader, shard, ReplicaId(seen.status.replica)),
            stays: map.job(shard).is_some()
                || planned.contains(&shard)
                || seen.status.birth != 0
                || seen.status.has_foreign
                || !is_whole(round, shard),
        };
        let all = |traffic: &Traffic| {
            let known = led.iter().filter(|(shard, _)| map.shard(**shard).is_some());
            known.map(|(shard, seen)| size(traffic, *shard, seen)).collect()
        };
        self.reports.traffic(round.term, all)
    }
}

/// True if all replicas of a shard are there.
fn is_whole(round: &Round<'_>, shard: ShardId) -> bool {
    let replicas = round.cluster.map.shard(shard).into_iter().flat_map(|shard| &shard.replicas);
    let is_there = |silent_ms: u64| silent_ms <= TARGET_SILENT_MAX_MS;
    replicas.into_iter().all(|replica| {
        is_there(round.liveness.silent_ms(replica.node)) && !round.liveness.damaged.contains(&replica.id)
    })
}

impl Sizer {
    /// Why a shard that should be split or merged is not.
    pub fn told(&self, shard: ShardId) -> Option<String> {
        let lately = self.0.lock();
        let (at, why) = lately.refused.get(&shard)?;
        let is_new = at.elapsed() < AGAIN_AFTER + REPORT_EVERY * 2;
        is_new.then(|| {
            format!("By its size or load it should be split or merged, but that cannot be done now: {why}.")
        })
    }

    /// Notes that it could not be done.
    pub fn refuse(&self, shard: ShardId, why: String) {
        self.0.lock().refused.insert(shard, (Instant::now(), why));
    }

    /// What is due, now that shards are of these sizes.
    pub fn due(&self, term: u64, cluster: &Cluster, sizes: &[Size]) -> Vec<Due> {
        let mut lately = self.0.lock();
        lately.start(term);
        if lately.last.is_some_and(|last| last.elapsed() < REPORT_EVERY) {
            return Vec::new();
        }
        lately.last = Some(Instant::now());
        let mut due = lately.splits(cluster, sizes);
        if due.is_empty() {
            due.extend(lately.merge(cluster, sizes));
        }
        due
    }
}

impl Lately {
    fn start(&mut self, term: u64) {
        if self.term != term {
            *self = Lately { term, ..Lately::default() };
        }
    }

    fn was_refused(&self, shard: ShardId) -> bool {
        self.refused.get(&shard).is_some_and(|(at, _)| at.elapsed() < AGAIN_AFTER)
    }

    fn splits(&mut self, cluster: &Cluster, sizes: &[Size]) -> Vec<Due> {
        let now = Instant::now();
        let wanted = sizing::too_much(&cluster.map, &cluster.settings, sizes);
        let shards: BTreeSet<ShardId> = wanted.iter().map(|(shard, _)| *shard).collect();
        self.busy.retain(|shard, _| shards.contains(shard));
        self.refused.retain(|_, (at, _)| at.elapsed() < AGAIN_AFTER * 2);
        let under_way = cluster.map.jobs().filter(|job| job.split.is_some()).count();
        let is_due = |(shard, by): &(ShardId, By)| {
            let since = *self.busy.entry(*shard).or_insert(now);
            !self.was_refused(*shard) && (*by == By::Size || since.elapsed() >= BUSY_FOR)
        };
        let due: Vec<_> = wanted.into_iter().filter(is_due).collect();
        let due = due.into_iter().take(SPLITS_MAX.saturating_sub(under_way));
        due.map(|(shard, by)| Due::Split { shard, by }).collect()
    }

    /// One merge at a time: nothing is urgent about it.
    fn merge(&mut self, cluster: &Cluster, sizes: &[Size]) -> Option<Due> {
        let now = Instant::now();
        let wanted = sizing::too_little(&cluster.map, &cluster.settings, sizes);
        self.small.retain(|pair, _| wanted.contains(pair));
        let after = Duration::from_millis(cluster.settings.merge_after_ms);
        let waited = |(left, _): &&(ShardId, ShardId), since: Instant| {
            since.elapsed() >= after && !self.refused.contains_key(left)
        };
        let is_merge = |job: &&JobRecord| job.merge.is_some() && job.phase() != JobPhase::JobRemove;
        let is_free = !cluster.map.jobs().any(|job| is_merge(&job));
        let mut due = None;
        for pair in &wanted {
            let since = *self.small.entry(*pair).or_insert(now);
            if due.is_none() && is_free && waited(&pair, since) {
                due = Some(*pair);
            }
        }
        // Whatever comes of it: the next time it is as if it had just been seen.
        self.small.retain(|pair, _| Some(*pair) != due);
        due.map(|(left, right)| Due::Merge { left, right })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> Cluster {
        Cluster::default()
    }

    fn size(live_bytes: u64, per_s: u64) -> Size {
        Size { shard: ShardId(1), live_bytes, per_s, stays: false }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_large_is_due_at_once_and_what_could_not_be_done_a_while_later() {
        let (sizer, cluster) = (Sizer::default(), cluster());
        let large = [size(u64::MAX, 0)];
        let split = [Due::Split { shard: ShardId(1), by: By::Size }];
        assert_eq!(sizer.due(1, &cluster, &large), split);
        assert_eq!(sizer.due(1, &cluster, &large), [], "it was looked at just now");
        sizer.refuse(ShardId(1), "no".to_owned());
        tokio::time::advance(REPORT_EVERY).await;
        assert_eq!(sizer.due(1, &cluster, &large), []);
        assert!(sizer.told(ShardId(1)).unwrap().ends_with("no."));
        tokio::time::advance(AGAIN_AFTER).await;
        assert_eq!(sizer.due(1, &cluster, &large), split);
        sizer.refuse(ShardId(1), "no".to_owned());
        assert_eq!(sizer.due(2, &cluster, &large), split, "another leader begins anew");
    }
}

//! Tracks the use of shards, and changes the tier of those with `tier=auto` ([`nodenomad_model::schedule::tiering`]).
//!
//! The request counters are in the reports that nodes send anyway. This module only writes records, and replica
//! placement moves the data.

use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::placement::{is_conforming, problems};
use nodenomad_model::schedule::tiering::{self, RequestCount, Usage};
use nodenomad_model::wire::TierRecord;
use nodenomad_net::wire::{AdminReply, IdleShard, PlacementGet, PlacementReport};
use parking_lot::Mutex;
use prost::Message;

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::members::labels::to_warning;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};

/// The observed use of the shards, and the term of the meta shard in which it was observed.
#[derive(Default)]
pub(crate) struct UsageTracker(Mutex<(u64, Usage)>);

impl UsageTracker {
    fn with<T>(&self, term: u64, action: impl FnOnce(&mut Usage) -> T) -> T {
        let mut state = self.0.lock();
        // Another leader has received the reports in between.
        if state.0 != term {
            *state = (term, Usage::default());
        }
        action(&mut state.1)
    }
}

impl Controller {
    /// Observes the request counters, and stores the use of the shards whose records no longer cover it.
    pub(crate) async fn record_usage(&self, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        let (map, settings, now_ms) = (&round.cluster.map, &round.cluster.settings, self.clock.peek().ms());
        let updates = self.state.usage.with(round.term, |usage| {
            let counts = round.statuses.iter().flat_map(|status| {
                status.replicas.iter().map(|replica| RequestCount {
                    shard: ShardId(replica.shard),
                    replica: ReplicaId(replica.replica),
                    requests: replica.client_requests,
                    total: replica.operations,
                    uptime_ms: status.uptime_ms,
                })
            });
            usage.observe(map, settings, counts, now_ms);
            usage.updates(map, settings, now_ms)
        });
        if updates.is_empty() {
            return Ok(());
        }
        // The next round tries again, and the rest of this round does not depend on these records.
        match self.write_tiers(map, &updates).await {
            Err(MetaError::Conflict) => Ok(()),
            result => result,
        }
    }

    /// Changes the tier of one shard if that is due and no shard is moving for its class. Returns true if it did.
    pub(crate) async fn change_next_tier(&self, round: &ControllerRound<'_>) -> Result<bool, MetaError> {
        let (map, settings, now_ms) = (&round.cluster.map, &round.cluster.settings, self.clock.peek().ms());
        if map.tiers().is_empty() || is_conforming(map) {
            return Ok(false);
        }
        let next = self
            .state
            .usage
            .with(round.term, |usage| usage.next_change(map, settings, round.liveness, now_ms));
        let Some((shard, record)) = next else { return Ok(false) };
        // A stale view could lack the previous change or its jobs.
        if self.metadata.replica()?.store.state(|state| state.highest_stamp) > map.version() {
            return Ok(true);
        }
        self.write_tiers(map, &[(shard, Some(record))]).await?;
        tracing::info!(%shard, cold = record.cold, "changing the tier of a shard");
        Ok(true)
    }

    /// Writes or deletes records, on the condition that they are still as in `map`.
    async fn write_tiers(
        &self,
        map: &ShardMap,
        records: &[(ShardId, Option<TierRecord>)],
    ) -> Result<(), MetaError> {
        let mut change = MetadataBatch::default();
        for (shard, record) in records {
            let key = SystemKey::Tier(*shard);
            let (stored, stamp) = self.metadata.read(&key)?.unzip();
            if stored.as_deref() != map.tiers().get(shard).map(Message::encode_to_vec).as_deref() {
                return Err(MetaError::Conflict);
            }
            change = match record {
                Some(record) => change.put(&key, record.encode_to_vec(), stamp),
                None => change.delete(&key, stamp.ok_or(MetaError::Conflict)?),
            };
        }
        self.metadata.commit(change).await.map(drop)
    }

    /// Gives the child of a split the tier and the use of its parent, as part of `change`.
    pub(crate) fn inherit_tier(
        &self,
        change: MetadataBatch,
        map: &ShardMap,
        parent: ShardId,
        child: ShardId,
    ) -> MetadataBatch {
        match map.tiers().get(&parent) {
            Some(record) => change.put(&SystemKey::Tier(child), record.encode_to_vec(), None),
            None => change,
        }
    }

    /// Makes the record of `left` cover the use of `right` too, as part of the `change` that starts their merge.
    pub(crate) fn merge_tiers(
        &self,
        change: MetadataBatch,
        left: ShardId,
        right: ShardId,
    ) -> Result<MetadataBatch, MetaError> {
        let read = |shard: ShardId| {
            let stored = self.metadata.read(&SystemKey::Tier(shard))?;
            Ok::<_, MetaError>(
                stored.and_then(|(value, stamp)| Some((TierRecord::decode(value).ok()?, stamp))),
            )
        };
        let Some(((mut record, stamp), (other, _))) = read(left)?.zip(read(right)?) else {
            return Ok(change);
        };
        record.used_until_ms = record.used_until_ms.max(other.used_until_ms);
        record.moved_at_ms = record.moved_at_ms.max(other.moved_at_ms);
        Ok(change.put(&SystemKey::Tier(left), record.encode_to_vec(), Some(stamp)))
    }

    /// Reports the problems of placement and the idle shards.
    pub(crate) fn placement_get(&self, request: PlacementGet) -> Result<AdminReply, AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let term = self.metadata.leader_term().ok_or(MetaError::NoLocalReplica)?;
        let (map, settings, now_ms) = (&cluster.map, &cluster.settings, self.clock.peek().ms());
        let idle_ms = if request.idle_ms == 0 { settings.cold_after_ms } else { request.idle_ms };
        let (idle, observed_ms) = self
            .state
            .usage
            .with(term, |usage| (usage.idle_shards(map, idle_ms, now_ms), usage.observed_ms(now_ms)));
        let idle = idle.into_iter().map(|(shard, idle_ms)| IdleShard {
            shard: shard.id.0,
            idle_ms,
            automatic: tiering::is_automatic(map, shard),
        });
        let leaks = self.leaks_under(&cluster, map.classes())?;
        let report = PlacementReport {
            warnings: problems(map, settings, &liveness).iter().chain(&leaks).map(to_warning).collect(),
            idle: idle.collect(),
            idle_ms,
            observed_ms: (!tiering::is_recorded(map)).then_some(observed_ms),
            labels: Vec::new(),
        };
        Ok(AdminReply { placement: Some(Box::new(report)), ..AdminReply::default() })
    }
}

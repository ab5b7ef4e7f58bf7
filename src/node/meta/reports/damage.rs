//! The damage that nodes report with their observations.

use std::collections::BTreeSet;

use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_net::wire::{DamageMark, DamageRecords};
use nodenomad_replication::damage::is_damage;

use super::NodeReports;

impl NodeReports {
    /// Returns this node's marks and its findings of the last day, if it has any.
    pub(super) fn own_damage(&self) -> Option<DamageRecords> {
        let log = self.own.sources.shards.damage();
        let records = DamageRecords { marks: log.marks(), events: log.recent_events() };
        (records != DamageRecords::default()).then_some(records)
    }

    /// Returns the shards with a marked replica that is not set aside, according to the last reports. The last
    /// report of a lost node still has its marks, so only the replicas in `map` count.
    pub fn marked_shards(&self, map: &ShardMap) -> BTreeSet<ShardId> {
        let serving_shard = |mark: DamageMark| {
            let shard = map.shard(ShardId(mark.shard))?;
            (!mark.is_set_aside && shard.replica(ReplicaId(mark.replica)).is_some()).then_some(shard.id)
        };
        self.marks().into_iter().filter_map(serving_shard).collect()
    }

    /// Returns the corrupt and diverged replicas, according to the last reports.
    pub fn marked_replicas(&self) -> BTreeSet<ReplicaId> {
        let marks = self.marks().into_iter().filter(|mark| is_damage(mark.integrity()));
        marks.map(|mark| ReplicaId(mark.replica)).collect()
    }

    fn marks(&self) -> Vec<DamageMark> {
        let mut marks = self.own.sources.shards.damage().marks();
        let received = self.received.lock();
        for damage in received.evidence.values().filter_map(|evidence| evidence.damage.as_ref()) {
            marks.extend(&damage.marks);
        }
        marks
    }
}

//! The damage that nodes report with their observations.

use std::collections::BTreeSet;

use nodenomad_model::id::ShardId;
use nodenomad_net::trailer::DamageRecords;

use super::NodeReports;

impl NodeReports {
    /// Returns this node's marks and its findings of the last day, if it has any.
    pub(super) fn own_damage(&self) -> Option<DamageRecords> {
        let log = self.own.sources.shards.damage();
        let records = DamageRecords { marks: log.marks(), events: log.recent_events() };
        (records != DamageRecords::default()).then_some(records)
    }

    /// Returns the shards with a marked replica that is not set aside, according to the last reports.
    pub fn marked_shards(&self) -> BTreeSet<ShardId> {
        let mut marks = self.own.sources.shards.damage().marks();
        let received = self.received.lock();
        for damage in received.evidence.values().filter_map(|evidence| evidence.damage.as_ref()) {
            marks.extend(&damage.marks);
        }
        marks.iter().filter(|mark| !mark.is_set_aside).map(|mark| ShardId(mark.shard)).collect()
    }
}

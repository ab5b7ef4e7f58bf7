//! Explains why a watch cannot resume at a timestamp.

use nodenomad_client::ClusterMap;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;

use super::humanize;

/// Why a shard no longer has the history that a watch needs.
pub const HISTORY_LIMITS: &str = "a shard keeps its history for `retention_ms`, but shortens that to as little as 30 s \
     when overwrites of any of its keys make the history larger than its data";

/// Explains why changes after `from` may have been made in another cluster, if that is so.
pub fn missing_history(map: &ClusterMap, keys: &KeyRange, from: Timestamp) -> Option<String> {
    let if_later = |at_ms: Option<u64>| at_ms.filter(|at_ms| from.ms() < *at_ms).map(humanize::datetime);
    if let Some(restored) = if_later(map.restored_at_ms(keys)) {
        return Some(format!(
            "keys were restored from a backup of another cluster at {restored}, and their earlier changes are missing"
        ));
    }
    let created = if_later(map.created_at_ms())?;
    Some(format!(
        "the cluster was created at {created}; if it was restored from a backup, earlier changes are missing"
    ))
}

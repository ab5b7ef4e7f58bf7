//! The keys that the cluster metadata has gained since [`SystemKey`] was frozen.
//!
//! Earlier releases skip these keys, but may delete or rewrite the records that they belong to. A key is therefore
//! written only from the cluster version that introduces it. A new field of a stored record becomes such a key too,
//! written in the same batch as its record, because the exported messages cannot gain fields.
//!
//! | key | value | since cluster version |
//! |---|---|---|
//! | `_/user_incarnations/<name>` | empty: its timestamp distinguishes the user from earlier users of that name | 4 |
//! | `_/sealed/data_jobs/<id>` | a data job; it is sealed, because it can quote keys and values | 4 |
//! | `_/cluster/last_data_job` | the ID of the newest data job, in 8 bytes | 4 |
//! | `_/backups/schedule_hashes`, `_/backups/log_hashes` | the location of the schedule or log, if its user had the permission `access` | 4 |
//! | `_/scrubs/<shard>` | empty: its timestamp is the time at which the shard last passed a scrub | 4 |
//! | `_/recoveries/<shard>` | the unfinished recovery of a shard | 4 |
//! | `_/lost_nodes/<node>` | empty: a recovery has declared the node destroyed | 4 |
//! | `_/cluster/last_recovery` | empty: its timestamp is the start of the newest recovery | 4 |
//! | `_/sealed/history_cuts` | the unresolved cuts of history | 5 |

use crate::id::{NodeId, ShardId};
use crate::key::Key;
use crate::system::{SystemKey, is_name};

const USER_INCARNATIONS: &str = "_/user_incarnations/";
const DATA_JOBS: &str = "_/sealed/data_jobs/";
const DATA_JOB_COUNTER: &str = "_/cluster/last_data_job";
const SCHEDULE_HASHES: &str = "_/backups/schedule_hashes";
const LOG_HASHES: &str = "_/backups/log_hashes";
const SCRUBS: &str = "_/scrubs/";
const RECOVERIES: &str = "_/recoveries/";
const LOST_NODES: &str = "_/lost_nodes/";
const HISTORY_CUTS: &str = "_/sealed/history_cuts";
const LAST_RECOVERY: &str = "_/cluster/last_recovery";

/// A key of the cluster metadata that is not a [`SystemKey`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaKey {
    /// Created and deleted together with the user of this name.
    UserIncarnation(String),
    /// The data job with this ID.
    DataJob(u64),
    /// Changes with the creation of each data job.
    DataJobCounter,
    /// Allows scheduled backups to have the hashes of passwords and tokens.
    ScheduleHashes,
    /// Allows the same for the backup log.
    LogHashes,
    /// Written whenever this shard passes a scrub.
    Scrub(ShardId),
    /// The unfinished recovery of this shard.
    Recovery(ShardId),
    /// Members refuse this node, even while the map lists its replicas.
    LostNode(NodeId),
    /// Changes with the start of each recovery, and after all disks were restored.
    LastRecovery,
    /// See [`crate::history_cut`].
    HistoryCuts,
}

/// Either kind of key of the cluster metadata.
pub trait MetadataKey {
    /// Returns the key in the meta shard.
    fn key(&self) -> Key;
}

impl MetaKey {
    /// Returns `None` for all other keys.
    pub fn parse(key: &Key) -> Option<MetaKey> {
        let name = std::str::from_utf8(key.name()).ok().filter(|_| key.is_system())?;
        if let Some(id) = name.strip_prefix(DATA_JOBS) {
            return id.parse().ok().map(MetaKey::DataJob);
        }
        if let Some(shard) = name.strip_prefix(SCRUBS) {
            return shard.parse().ok().map(MetaKey::Scrub);
        }
        if let Some(id) = name.strip_prefix(RECOVERIES) {
            return id.parse().ok().map(|id| MetaKey::Recovery(ShardId(id)));
        }
        if let Some(id) = name.strip_prefix(LOST_NODES) {
            return id.parse().ok().map(|id| MetaKey::LostNode(NodeId(id)));
        }
        match name {
            DATA_JOB_COUNTER => return Some(MetaKey::DataJobCounter),
            SCHEDULE_HASHES => return Some(MetaKey::ScheduleHashes),
            LOG_HASHES => return Some(MetaKey::LogHashes),
            LAST_RECOVERY => return Some(MetaKey::LastRecovery),
            HISTORY_CUTS => return Some(MetaKey::HistoryCuts),
            _ => {}
        }
        let user = name.strip_prefix(USER_INCARNATIONS).filter(|user| is_name(user))?;
        Some(MetaKey::UserIncarnation(user.to_owned()))
    }
}

impl MetadataKey for MetaKey {
    fn key(&self) -> Key {
        let name = match self {
            MetaKey::UserIncarnation(user) => format!("{USER_INCARNATIONS}{user}"),
            MetaKey::DataJob(id) => format!("{DATA_JOBS}{id:020}"),
            MetaKey::DataJobCounter => DATA_JOB_COUNTER.to_owned(),
            MetaKey::ScheduleHashes => SCHEDULE_HASHES.to_owned(),
            MetaKey::LogHashes => LOG_HASHES.to_owned(),
            MetaKey::Scrub(shard) => format!("{SCRUBS}{}", shard.0),
            MetaKey::Recovery(shard) => format!("{RECOVERIES}{}", shard.0),
            MetaKey::LostNode(node) => format!("{LOST_NODES}{}", node.0),
            MetaKey::LastRecovery => LAST_RECOVERY.to_owned(),
            MetaKey::HistoryCuts => HISTORY_CUTS.to_owned(),
        };
        Key::from_name(name.as_bytes()).expect("a system key has a valid length")
    }
}

impl MetadataKey for SystemKey {
    fn key(&self) -> Key {
        SystemKey::key(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_key_parses_only_as_itself() {
        for added in [
            MetaKey::UserIncarnation("ann".to_owned()),
            MetaKey::DataJob(7),
            MetaKey::DataJobCounter,
            MetaKey::ScheduleHashes,
            MetaKey::LogHashes,
            MetaKey::Scrub(ShardId(7)),
            MetaKey::Recovery(ShardId(7)),
            MetaKey::LostNode(NodeId(7)),
            MetaKey::LastRecovery,
            MetaKey::HistoryCuts,
        ] {
            assert_eq!(SystemKey::parse(&added.key()), None);
            assert_eq!(MetaKey::parse(&added.key()), Some(added));
        }
        assert_eq!(MetaKey::parse(&SystemKey::User("ann".to_owned()).key()), None);
    }
}

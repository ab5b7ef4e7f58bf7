//! The key schema of the cluster metadata, which the meta shard stores.
//!
//! Guarantees: every key parses back to the value that produced it. The IDs of records that are listed are
//! zero-padded, so that they sort numerically. For the format of the values, see `map`, `token` and `proto/model.proto`.
//!
//! The previous release skips a key that it does not know, but may delete or rewrite the record that the key belongs to.
//! A new key is therefore written only from the cluster version that introduces it.
//!
//! | key | value |
//! |---|---|
//! | `_/cluster/access` | `AccessRecord`: whether permissions are enforced |
//! | `_/cluster/classes` | empty: its timestamp is that of the last change of a class |
//! | `_/cluster/config/<name>` | a setting, as text |
//! | `_/cluster/config_history` | `SettingHistory`: the most recent changes of settings |
//! | `_/cluster/id` | the cluster ID, as text |
//! | `_/cluster/last_data_job` | the ID of the newest data job, in 8 bytes |
//! | `_/cluster/last_recovery` | empty: its timestamp is the start of the newest recovery |
//! | `_/cluster/next/<counter>` | the next ID to allocate, in decimal |
//! | `_/cluster/version` | `VersionRecord`: the cluster version |
//! | `_/backups/last` | `BackupDone` |
//! | `_/backups/log` | `BackupLog` |
//! | `_/backups/restored` | `RestoreRecord` |
//! | `_/backups/runs` | `BackupRuns` |
//! | `_/backups/schedule_hashes`, `_/backups/log_hashes` | the location of the schedule or log, if its user had the permission `access` |
//! | `_/backups/schedule` | `BackupSchedule` |
//! | `_/classes/<prefix>` | `ClassRecord`: the data class of a key prefix |
//! | `_/feeds/<name>` | `FeedRecord`: a named feed |
//! | `_/fence` | `FenceRecord`: the number of the latest change of the write rules, and the guarded prefixes |
//! | `_/holds/<name>` | `HoldRecord`: protects history from garbage collection during a backup |
//! | `_/jobs/<shard>` | `JobRecord`: the shard's placement change in progress (at most one) |
//! | `_/labels/<node>` | `LabelsRecord` |
//! | `_/lost_nodes/<node>` | empty: a recovery has declared the node destroyed |
//! | `_/migrations/<job>` | `MigrationRecord`: a finished migration |
//! | `_/nodes/<node>` | `NodeRecord` |
//! | `_/plans/<plan>` | `PlanRecord`: a set of migrations that run together |
//! | `_/recoveries/<shard>` | `ShardRecovery`: the unfinished recovery of a shard |
//! | `_/retired/<replica>` | empty: marks the replica ID as permanently removed |
//! | `_/roles/<name>` | `RoleRecord` |
//! | `_/schema/<name>` | `SchemaRecord`: the current version of a schema |
//! | `_/schema_versions/<name>/<version>` | `SchemaRecord`: an earlier version |
//! | `_/scripts/<digest>` | a Lua script that was loaded through the Redis gateway, as text |
//! | `_/scrubs/<shard>` | empty: its timestamp is the time at which the shard last passed a scrub |
//! | `_/sealed/ca` | the CA's private key; reads never return it |
//! | `_/sealed/credentials/<id>` | `CredentialRecord`: a credential of a user or node; reads never return it |
//! | `_/sealed/data_jobs/<id>` | `DataJob`, which can quote keys and values; reads never return it |
//! | `_/sealed/formation` | `FormationRecord`: the shared secret's public key and the members' names; reads never return it |
//! | `_/sealed/history_cuts` | `HistoryCuts`: the unresolved cuts of history; reads never return it |
//! | `_/shards/<shard>` | `ShardRecord` |
//! | `_/tiers/<shard>` | `TierRecord`: when the shard was last used, and whether it has moved to the cold tier |
//! | `_/tokens/<id>` | `TokenRecord`: a join token |
//! | `_/user_incarnations/<name>` | empty: its timestamp distinguishes the user from earlier users of that name |
//! | `_/users/<name>` | `UserRecord` |
//! | `_/views/<name>` | `ViewRecord`: the definition of a materialized view |
//!
//! ## Invariants and what guards each
//!
//! - Every key parses back, and each record has exactly one key: guarded by `tests::keys_round_trip`,
//!   `tests::non_canonical_numbers_are_rejected`, `tests::arbitrary_keys_parse_canonically_or_not_at_all`.
//! - No ID is allocated twice: guarded by `tests::counters_never_allocate_an_id_twice`.
//! - Sealed records and secrets are never returned to clients: guarded by
//!   `tests::sealed_keys_are_recognized`, `cluster::node::clients_cannot_read_cluster_secrets`.

use bytes::Bytes;
use data_encoding::HEXLOWER;

use crate::data::key::{Key, KeyRange};
use crate::id::{MigrationId, NodeId, PlanId, ReplicaId, ShardId};

/// Maximum length of a setting or token name, in bytes.
pub const NAME_MAX_BYTES: usize = 64;

const ACCESS: &str = "_/cluster/access";
const CLASSES: &str = "_/classes/";
const CLASSES_VERSION: &str = "_/cluster/classes";
const CLUSTER_ID: &str = "_/cluster/id";
const CLUSTER_VERSION: &str = "_/cluster/version";
const CONFIG: &str = "_/cluster/config/";
const CONFIG_HISTORY: &str = "_/cluster/config_history";
const NEXT: &str = "_/cluster/next/";
const LAST_BACKUP: &str = "_/backups/last";
const LAST_RESTORE: &str = "_/backups/restored";
const BACKUP_LOG: &str = "_/backups/log";
const BACKUP_RUNS: &str = "_/backups/runs";
const BACKUP_SCHEDULE: &str = "_/backups/schedule";
const FEEDS: &str = "_/feeds/";
const FENCE: &str = "_/fence";
const HOLDS: &str = "_/holds/";
const JOBS: &str = "_/jobs/";
const LABELS: &str = "_/labels/";
const MIGRATIONS: &str = "_/migrations/";
const NODES: &str = "_/nodes/";
const PLANS: &str = "_/plans/";
const RETIRED: &str = "_/retired/";
const ROLES: &str = "_/roles/";
const SCHEMA: &str = "_/schema/";
const SCHEMA_VERSIONS: &str = "_/schema_versions/";
const SCRIPTS: &str = "_/scripts/";
const SEALED: &str = "_/sealed/";
const SEALED_CA: &str = "_/sealed/ca";
const CREDENTIALS: &str = "_/sealed/credentials/";
const FORMATION: &str = "_/sealed/formation";
const SHARDS: &str = "_/shards/";
const TIERS: &str = "_/tiers/";
const TOKENS: &str = "_/tokens/";
const USERS: &str = "_/users/";
const VIEWS: &str = "_/views/";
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
/// The number of digits of an ID in a key, enough for the largest `u64`.
const DIGITS: usize = 20;

/// A parsed key of the cluster metadata.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SystemKey {
    /// Whether permissions are enforced.
    Access,
    /// The schedule of automatic backups.
    BackupSchedule,
    /// The location and progress of the continuous backup log.
    BackupLog,
    /// The backups and restores that are running or have ended recently.
    BackupRuns,
    /// The data class of this key prefix.
    Class(Bytes),
    /// The record that every change of a class rewrites.
    ClassesVersion,
    /// The cluster ID.
    ClusterId,
    /// The cluster version.
    ClusterVersion,
    /// The setting with this name.
    Config(String),
    /// The most recent changes of settings.
    ConfigHistory,
    /// The named feed with this name.
    Feed(String),
    /// The state of the write fence.
    Fence,
    /// The state of automatic cluster formation.
    Formation,
    /// The hold on MVCC history with this name.
    Hold(String),
    /// The most recent completed backup.
    LastBackup,
    /// The most recent restore from a backup of another cluster.
    LastRestore,
    /// The next ID that this counter allocates.
    Next(Counter),
    /// The job that is in progress on this shard.
    Job(ShardId),
    /// A node's labels.
    Labels(NodeId),
    /// A finished migration.
    Migration(MigrationId),
    /// A node's record.
    Node(NodeId),
    /// A set of migrations that run together.
    Plan(PlanId),
    /// The marker of a permanently removed replica.
    Retired(ReplicaId),
    /// The custom role with this name.
    Role(String),
    /// The current version of the schema with this name.
    Schema(String),
    /// An earlier version of the schema with this name.
    SchemaVersion(String, u64),
    /// The Lua script with this SHA-1 digest.
    Script(String),
    /// The private key of the cluster's certificate authority.
    SealedCa,
    /// The credential with this ID.
    Credential(String),
    /// A shard's record.
    Shard(ShardId),
    /// A shard's use and tier.
    Tier(ShardId),
    /// The join token with this ID.
    Token(String),
    /// The user with this name.
    User(String),
    /// The materialized view with this name.
    View(String),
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
    /// See [`crate::jobs::history_cut`].
    HistoryCuts,
}

/// A sequence of IDs that the meta shard allocates. No ID is allocated twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Counter {
    /// Node IDs.
    Node,
    /// Shard IDs.
    Shard,
    /// Replica IDs.
    Replica,
    /// IDs of jobs, migrations and plans.
    Job,
}

/// A kind of metadata record that can be listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Listing {
    /// Settings.
    Config,
    /// Holds on MVCC history.
    Holds,
    /// Jobs in progress.
    Jobs,
    /// Finished migrations.
    Migrations,
    /// Nodes.
    Nodes,
    /// Migration plans.
    Plans,
    /// Markers of permanently removed replicas.
    Retired,
    /// Lua scripts.
    Scripts,
    /// Shards.
    Shards,
    /// Materialized views.
    Views,
    /// Join tokens.
    Tokens,
}

/// The error for an ID counter whose stored value is invalid or would overflow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an ID counter holds `{found}`, which is not a positive number that can be incremented")]
pub struct CounterError {
    /// The stored value, truncated for display.
    pub found: String,
}

impl SystemKey {
    /// Returns the stored key. Any name in it must satisfy [`is_name`].
    pub fn key(&self) -> Key {
        let name = match self {
            SystemKey::Access => ACCESS.to_owned(),
            SystemKey::BackupSchedule => BACKUP_SCHEDULE.to_owned(),
            SystemKey::BackupLog => BACKUP_LOG.to_owned(),
            SystemKey::BackupRuns => BACKUP_RUNS.to_owned(),
            SystemKey::ConfigHistory => CONFIG_HISTORY.to_owned(),
            SystemKey::LastBackup => LAST_BACKUP.to_owned(),
            SystemKey::LastRestore => LAST_RESTORE.to_owned(),
            SystemKey::Hold(name) => format!("{HOLDS}{name}"),
            SystemKey::Class(prefix) => {
                let name = [CLASSES.as_bytes(), prefix].concat();
                return Key::from_name(&name).expect("the prefix of a class is shorter than a key");
            }
            SystemKey::ClassesVersion => CLASSES_VERSION.to_owned(),
            SystemKey::ClusterId => CLUSTER_ID.to_owned(),
            SystemKey::ClusterVersion => CLUSTER_VERSION.to_owned(),
            SystemKey::Config(name) => format!("{CONFIG}{name}"),
            SystemKey::Next(counter) => format!("{NEXT}{}", counter.name()),
            SystemKey::Job(shard) => numbered(JOBS, shard.0),
            SystemKey::Labels(node) => numbered(LABELS, node.0),
            SystemKey::Tier(shard) => numbered(TIERS, shard.0),
            SystemKey::Migration(id) => numbered(MIGRATIONS, id.0),
            SystemKey::Node(node) => numbered(NODES, node.0),
            SystemKey::Plan(id) => numbered(PLANS, id.0),
            SystemKey::Retired(replica) => numbered(RETIRED, replica.0),
            SystemKey::Role(name) => format!("{ROLES}{name}"),
            SystemKey::Schema(name) => format!("{SCHEMA}{name}"),
            SystemKey::SchemaVersion(name, version) => {
                numbered(&format!("{SCHEMA_VERSIONS}{name}/"), *version)
            }
            SystemKey::Script(digest) => format!("{SCRIPTS}{digest}"),
            SystemKey::Feed(name) => format!("{FEEDS}{name}"),
            SystemKey::Fence => FENCE.to_owned(),
            SystemKey::Formation => FORMATION.to_owned(),
            SystemKey::SealedCa => SEALED_CA.to_owned(),
            SystemKey::Credential(id) => format!("{CREDENTIALS}{id}"),
            SystemKey::Shard(shard) => numbered(SHARDS, shard.0),
            SystemKey::Token(id) => format!("{TOKENS}{id}"),
            SystemKey::View(name) => format!("{VIEWS}{name}"),
            SystemKey::User(name) => format!("{USERS}{name}"),
            SystemKey::UserIncarnation(name) => format!("{USER_INCARNATIONS}{name}"),
            SystemKey::DataJob(id) => numbered(DATA_JOBS, *id),
            SystemKey::DataJobCounter => DATA_JOB_COUNTER.to_owned(),
            SystemKey::ScheduleHashes => SCHEDULE_HASHES.to_owned(),
            SystemKey::LogHashes => LOG_HASHES.to_owned(),
            SystemKey::Scrub(shard) => format!("{SCRUBS}{}", shard.0),
            SystemKey::Recovery(shard) => format!("{RECOVERIES}{}", shard.0),
            SystemKey::LostNode(node) => format!("{LOST_NODES}{}", node.0),
            SystemKey::LastRecovery => LAST_RECOVERY.to_owned(),
            SystemKey::HistoryCuts => HISTORY_CUTS.to_owned(),
        };
        Key::from_name(name.as_bytes()).expect("a system key has a valid length")
    }

    /// Parses a stored key. Returns `None` for user keys and for records that this release does not know.
    pub fn parse(key: &Key) -> Option<SystemKey> {
        // A prefix can be any bytes, unlike the names in other keys.
        if key.is_system() && key.name().starts_with(CLASSES.as_bytes()) {
            return Some(SystemKey::Class(key.to_name().slice(CLASSES.len()..)));
        }
        let name = std::str::from_utf8(key.name()).ok().filter(|_| key.is_system())?;
        let number = |prefix: &str| name.strip_prefix(prefix).and_then(parse_number);
        let unpadded = |prefix: &str| name.strip_prefix(prefix).and_then(parse_unpadded);
        let text = |prefix: &str| name.strip_prefix(prefix).filter(|rest| is_name(rest)).map(str::to_owned);
        match name {
            ACCESS => Some(SystemKey::Access),
            BACKUP_SCHEDULE => Some(SystemKey::BackupSchedule),
            BACKUP_LOG => Some(SystemKey::BackupLog),
            BACKUP_RUNS => Some(SystemKey::BackupRuns),
            CONFIG_HISTORY => Some(SystemKey::ConfigHistory),
            LAST_BACKUP => Some(SystemKey::LastBackup),
            LAST_RESTORE => Some(SystemKey::LastRestore),
            CLASSES_VERSION => Some(SystemKey::ClassesVersion),
            CLUSTER_ID => Some(SystemKey::ClusterId),
            CLUSTER_VERSION => Some(SystemKey::ClusterVersion),
            FENCE => Some(SystemKey::Fence),
            FORMATION => Some(SystemKey::Formation),
            SEALED_CA => Some(SystemKey::SealedCa),
            DATA_JOB_COUNTER => Some(SystemKey::DataJobCounter),
            SCHEDULE_HASHES => Some(SystemKey::ScheduleHashes),
            LOG_HASHES => Some(SystemKey::LogHashes),
            LAST_RECOVERY => Some(SystemKey::LastRecovery),
            HISTORY_CUTS => Some(SystemKey::HistoryCuts),
            _ if name.starts_with(CONFIG) => text(CONFIG).map(SystemKey::Config),
            _ if name.starts_with(NEXT) => Counter::from_name(&name[NEXT.len()..]).map(SystemKey::Next),
            _ if name.starts_with(HOLDS) => text(HOLDS).map(SystemKey::Hold),
            _ if name.starts_with(TOKENS) => text(TOKENS).map(SystemKey::Token),
            _ if name.starts_with(FEEDS) => text(FEEDS).map(SystemKey::Feed),
            _ if name.starts_with(VIEWS) => text(VIEWS).map(SystemKey::View),
            _ if name.starts_with(USERS) => text(USERS).map(SystemKey::User),
            _ if name.starts_with(ROLES) => text(ROLES).map(SystemKey::Role),
            _ if name.starts_with(SCHEMA) => text(SCHEMA).map(SystemKey::Schema),
            _ if name.starts_with(SCHEMA_VERSIONS) => {
                let (schema, version) = name[SCHEMA_VERSIONS.len()..].split_once('/')?;
                is_name(schema).then_some(SystemKey::SchemaVersion(schema.to_owned(), parse_number(version)?))
            }
            _ if name.starts_with(SCRIPTS) => text(SCRIPTS).map(SystemKey::Script),
            _ if name.starts_with(CREDENTIALS) => text(CREDENTIALS).map(SystemKey::Credential),
            _ if name.starts_with(JOBS) => number(JOBS).map(|id| SystemKey::Job(ShardId(id))),
            _ if name.starts_with(MIGRATIONS) => {
                number(MIGRATIONS).map(|id| SystemKey::Migration(MigrationId(id)))
            }
            _ if name.starts_with(LABELS) => number(LABELS).map(|id| SystemKey::Labels(NodeId(id))),
            _ if name.starts_with(TIERS) => number(TIERS).map(|id| SystemKey::Tier(ShardId(id))),
            _ if name.starts_with(NODES) => number(NODES).map(|id| SystemKey::Node(NodeId(id))),
            _ if name.starts_with(PLANS) => number(PLANS).map(|id| SystemKey::Plan(PlanId(id))),
            _ if name.starts_with(RETIRED) => number(RETIRED).map(|id| SystemKey::Retired(ReplicaId(id))),
            _ if name.starts_with(SHARDS) => number(SHARDS).map(|id| SystemKey::Shard(ShardId(id))),
            _ if name.starts_with(USER_INCARNATIONS) => {
                text(USER_INCARNATIONS).map(SystemKey::UserIncarnation)
            }
            _ if name.starts_with(DATA_JOBS) => number(DATA_JOBS).map(SystemKey::DataJob),
            _ if name.starts_with(SCRUBS) => unpadded(SCRUBS).map(|id| SystemKey::Scrub(ShardId(id))),
            _ if name.starts_with(RECOVERIES) => {
                unpadded(RECOVERIES).map(|id| SystemKey::Recovery(ShardId(id)))
            }
            _ if name.starts_with(LOST_NODES) => {
                unpadded(LOST_NODES).map(|id| SystemKey::LostNode(NodeId(id)))
            }
            _ => None,
        }
    }
}

impl Counter {
    /// Returns the counter's name as it appears in its key.
    pub fn name(self) -> &'static str {
        match self {
            Counter::Node => "node",
            Counter::Shard => "shard",
            Counter::Replica => "replica",
            Counter::Job => "job",
        }
    }

    fn from_name(name: &str) -> Option<Counter> {
        [Counter::Node, Counter::Shard, Counter::Replica, Counter::Job].into_iter().find(|c| c.name() == name)
    }
}

impl Listing {
    /// Returns the key range of all records of this kind.
    pub fn range(self) -> KeyRange {
        let prefix = match self {
            Listing::Config => CONFIG,
            Listing::Holds => HOLDS,
            Listing::Jobs => JOBS,
            Listing::Migrations => MIGRATIONS,
            Listing::Nodes => NODES,
            Listing::Plans => PLANS,
            Listing::Retired => RETIRED,
            Listing::Scripts => SCRIPTS,
            Listing::Views => VIEWS,
            Listing::Shards => SHARDS,
            Listing::Tokens => TOKENS,
        };
        KeyRange::with_prefix(prefix.as_bytes()).expect("a system key prefix has a valid length")
    }
}

/// Returns true for secret records that no read, scan, log or dump returns. Only the hashes of passwords
/// and tokens can enter a backup, if it is encrypted.
pub fn is_sealed(key: &Key) -> bool {
    key.is_system() && key.name().starts_with(SEALED.as_bytes())
}

/// Returns true if `name` can be part of a system key: 1 to 64 characters of `a-z 0-9 _ . -`.
pub fn is_name(name: &str) -> bool {
    let fits = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'.' | b'-');
    (1..=NAME_MAX_BYTES).contains(&name.len()) && name.bytes().all(fits)
}

/// Allocates `count` IDs from a counter, and returns the first ID and the counter's new value. `stored` is
/// `None` before the first allocation. IDs start at 1.
///
/// # Errors
///
/// Fails if the stored value is not a positive number, or if the counter would overflow.
pub fn take_ids(stored: Option<&[u8]>, count: u64) -> Result<(u64, String), CounterError> {
    let text = stored.unwrap_or(b"1");
    let error =
        || CounterError { found: String::from_utf8_lossy(text).chars().take(NAME_MAX_BYTES).collect() };
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    let first: u64 = number.filter(|first| *first > 0).ok_or_else(error)?;
    let next = first.checked_add(count).ok_or_else(error)?;
    Ok((first, next.to_string()))
}

fn numbered(prefix: &str, number: u64) -> String {
    format!("{prefix}{number:0DIGITS$}")
}

fn parse_number(digits: &str) -> Option<u64> {
    // Accept only the canonical form, so that a record cannot exist under two keys.
    let exact = digits.len() == DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|_| exact)
}

/// Like [`parse_number`], for the keys that are stored without padding.
fn parse_unpadded(digits: &str) -> Option<u64> {
    digits.parse().ok().filter(|number: &u64| number.to_string() == digits)
}

/// The name of a Lua script in [`SystemKey::Script`]: the SHA-1 of its text in lowercase hexadecimal, as Redis
/// clients compute it.
pub fn script_digest(text: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, text);
    HEXLOWER.encode(digest.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn all(id: u64, name: &str) -> Vec<SystemKey> {
        vec![
            SystemKey::Class([b"\xff/", name.as_bytes()].concat().into()),
            SystemKey::ClassesVersion,
            SystemKey::ClusterId,
            SystemKey::ClusterVersion,
            SystemKey::Config(name.to_owned()),
            SystemKey::Next(Counter::Node),
            SystemKey::Next(Counter::Shard),
            SystemKey::Next(Counter::Replica),
            SystemKey::Next(Counter::Job),
            SystemKey::Job(ShardId(id)),
            SystemKey::Migration(MigrationId(id)),
            SystemKey::Node(NodeId(id)),
            SystemKey::Labels(NodeId(id)),
            SystemKey::Tier(ShardId(id)),
            SystemKey::Retired(ReplicaId(id)),
            SystemKey::SealedCa,
            SystemKey::Formation,
            SystemKey::Shard(ShardId(id)),
            SystemKey::Token(name.to_owned()),
            SystemKey::Hold(name.to_owned()),
            SystemKey::BackupSchedule,
            SystemKey::BackupLog,
            SystemKey::BackupRuns,
            SystemKey::ConfigHistory,
            SystemKey::LastBackup,
            SystemKey::LastRestore,
            SystemKey::Access,
            SystemKey::User(name.to_owned()),
            SystemKey::View(name.to_owned()),
            SystemKey::Feed(name.to_owned()),
            SystemKey::Role(name.to_owned()),
            SystemKey::Script(name.to_owned()),
            SystemKey::Credential(name.to_owned()),
            SystemKey::UserIncarnation(name.to_owned()),
            SystemKey::DataJob(id),
            SystemKey::DataJobCounter,
            SystemKey::ScheduleHashes,
            SystemKey::LogHashes,
            SystemKey::Scrub(ShardId(id)),
            SystemKey::Recovery(ShardId(id)),
            SystemKey::LostNode(NodeId(id)),
            SystemKey::LastRecovery,
            SystemKey::HistoryCuts,
        ]
    }

    proptest! {
        #[test]
        fn keys_round_trip(id in any::<u64>(), name in "[a-z0-9_.-]{1,64}") {
            for system in all(id, &name) {
                let key = system.key();
                prop_assert!(KeyRange::system().contains(&key));
                prop_assert_eq!(SystemKey::parse(&key), Some(system));
            }
        }

        #[test]
        fn listings_sort_by_number(a in any::<u64>(), b in any::<u64>()) {
            let (ka, kb) = (SystemKey::Shard(ShardId(a)).key(), SystemKey::Shard(ShardId(b)).key());
            prop_assert_eq!(ka.cmp(&kb), a.cmp(&b));
            prop_assert!(Listing::Shards.range().contains(&ka) && !Listing::Nodes.range().contains(&ka));
        }

        #[test]
        fn arbitrary_keys_parse_canonically_or_not_at_all(name in prop::collection::vec(any::<u8>(), 1..60)) {
            let named = [b"_/".as_slice(), &name].concat();
            if let Some(system) = SystemKey::parse(&Key::from_name(&named).unwrap()) {
                prop_assert_eq!(system.key().to_name(), named.clone());
            }
            prop_assert_eq!(SystemKey::parse(&Key::from_name(&name).unwrap()).is_some(), false);
        }
    }

    #[test]
    fn non_canonical_numbers_are_rejected() {
        for name in [
            "_/nodes/7",
            "_/nodes/+0000000000000000007",
            "_/nodes/99999999999999999999",
            "_/nodes/",
            "_/scrubs/07",
            "_/lost_nodes/+7",
        ] {
            assert_eq!(SystemKey::parse(&Key::from_name(name.as_bytes()).unwrap()), None, "{name}");
        }
    }

    #[test]
    fn numbers_are_padded_as_in_stored_data() {
        for (system, stored) in [
            (SystemKey::Shard(ShardId(7)), "_/shards/00000000000000000007"),
            (SystemKey::DataJob(7), "_/sealed/data_jobs/00000000000000000007"),
            (SystemKey::Scrub(ShardId(7)), "_/scrubs/7"),
            (SystemKey::Recovery(ShardId(7)), "_/recoveries/7"),
            (SystemKey::LostNode(NodeId(7)), "_/lost_nodes/7"),
        ] {
            assert_eq!(system.key().name(), stored.as_bytes());
        }
    }

    #[test]
    fn sealed_keys_are_recognized() {
        assert!(is_sealed(&SystemKey::SealedCa.key()));
        assert!(is_sealed(&Key::from_name(b"_/sealed/anything").unwrap()));
        assert!(!is_sealed(&SystemKey::Token("t".to_owned()).key()));
        assert!(!is_sealed(&Key::from_name(b"sealed/ca").unwrap()));
    }

    #[test]
    fn counters_never_allocate_an_id_twice() {
        assert_eq!(take_ids(None, 3), Ok((1, "4".to_owned())));
        assert_eq!(take_ids(Some(b"4"), 1), Ok((4, "5".to_owned())));
        for bad in [&b""[..], b"0", b"-1", b"x", b"18446744073709551615", b"\xff"] {
            assert!(take_ids(Some(bad), 1).is_err(), "{bad:?}");
        }
    }
}

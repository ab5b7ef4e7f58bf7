//! Version gating for rolling upgrades: the cluster version is one number that determines how log entries are
//! evaluated, and which formats are used on disk and on the wire.
//!
//! During an upgrade, two releases run at the same time, and each must read and evaluate what the other
//! writes in the same way. All data that outlives a process or crosses the network therefore follows the
//! cluster version, not the capabilities of the local release.
//!
//! ## How the version increases
//!
//! `_/cluster/version` holds the version, and `_/nodes/<node>` holds the range of versions that the node's
//! release supports. Nodes include that range in their reports. The leader of the meta shard records the
//! ranges, and increments the version once all members have supported the next one for a while
//! ([`upgrade_stage`]). `nomad upgrade finish` raises it immediately to the highest version that all members
//! support. The version never decreases. Until it increases, every node can be rolled back to the previous
//! release.
//!
//! | write | condition |
//! |---|---|
//! | a node's range, when the node joins or changes its release | the range contains the version; the version record is rewritten in the same write |
//! | a higher version | the version record is unchanged since before the ranges were read |
//!
//! If a range update races with a version increase, one of them therefore fails, reads the records again and
//! retries.
//!
//! Each shard also has the version in its replicated state. The first log entry that carries a higher version
//! raises it ([`super::evaluate`]). All replicas therefore switch behavior at the same log position, however
//! late each learns of the record.
//!
//! | crash | consequence |
//! |---|---|
//! | the meta leader, before or after its write | the next leader reads the records and restarts the waiting period |
//! | a node whose release does not support the next version | its last reported range still applies, so the version does not increase |
//!
//! ## Invariants and what guards each
//!
//! - The version increases only to one that every member supports: guarded by
//!   `tests::upgrade_is_ready_when_all_members_support_the_next_version`,
//!   `cluster::upgrade::the_version_rises_once_all_support_it`.
//! - The version never decreases on any shard: guarded by
//!   `model::evaluate::tests::shard_version_never_decreases`.
//! - A node that does not support the version cannot join, and stops if it encounters the version: guarded by
//!   `cluster::upgrade::node_without_support_for_the_version_is_rejected`.
//!
//! This module does not implement the differences between versions. Each has a `_SINCE` constant beside the code that
//! differs. A gate on the cluster's version goes once [`SUPPORTED`] starts at that version. The rules for log entries
//! and the readers of stored data stay.

use std::fmt;

use super::id::NodeId;
use super::wire;

/// The cluster versions that this release supports. A change that older releases would evaluate or read
/// differently starts here, by raising `highest`. The new behavior is then enabled only by the shard's
/// version (for log entries) or the cluster's version (for everything else).
///
/// A running cluster has at least the version `lowest`. Stored log entries, shard states and files can have any lower one.
pub const SUPPORTED: VersionRange = VersionRange { lowest: ClusterVersion(5), highest: ClusterVersion(6) };

/// From this version on, transactions are supported ([`super::txn`]): their steps in log entries, and their
/// state on shards.
pub const TRANSACTIONS_SINCE: ClusterVersion = ClusterVersion(2);

/// From this version on, users exist and permissions can be enforced ([`super::access`]).
pub const ACCESS_SINCE: ClusterVersion = ClusterVersion(2);

/// From this version on, databases other than 0 exist ([`super::key::Database`]).
pub const DATABASES_SINCE: ClusterVersion = ClusterVersion(2);

/// From this version on, range scans return every key on every node. Programs that support only lower versions
/// can skip keys, so their backups may be incomplete.
pub const RELIABLE_SCANS_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, a put can carry an absolute expiry time ([`wire::Put::expires_at_ms`]).
pub const ABSOLUTE_EXPIRY_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, an increment can require the canonical form of a number ([`wire::Increment::canonical`]).
pub const CANONICAL_INCREMENT_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, a shard that shrinks to two replicas keeps both as voters ([`super::placement`]).
pub const TWO_VOTERS_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, shards compute checksums of key ranges ([`super::checksum`]), and backups are verified.
pub const CHECKSUMS_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, the cluster records restores from other clusters ([`wire::RestoreRecord`]).
pub const RESTORE_RECORD_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, the hidden keyspace exists ([`super::key::Key::is_hidden`]).
pub const HIDDEN_KEYSPACE_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, key prefixes can have a data class ([`super::class`]).
pub const CLASSES_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, writes are fenced ([`super::fence`]), so prefixes can have schemas and guards.
pub const FENCE_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, nodes have labels ([`super::label`]).
pub const LABELS_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, nodes can join with a shared secret ([`super::formation`]).
pub const FORMATION_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, a role can have a rate limit ([`wire::RoleRecord::requests_per_s`]).
pub const RATE_LIMITS_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, the cluster metadata has the history of settings ([`super::setting_history`]), the progress of
/// backups ([`super::backup_runs`]), and the users who requested jobs and node states.
pub const OPERATION_HISTORY_SINCE: ClusterVersion = ClusterVersion(3);

/// The first version in which a stream can have consumer groups.
pub const CONSUMER_GROUPS_SINCE: ClusterVersion = ClusterVersion(3);

/// From this version on, the meta leader responds to an admin change only once the members obey it.
pub const ACKNOWLEDGED_CHANGES_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, each representation of a value in REST has its own ETag. A node of an older release would refuse
/// such a tag in a condition.
pub const REPRESENTATION_TAGS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, a new user gets a record that distinguishes it from earlier users of the same name.
pub const USER_INCARNATIONS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, all nodes let a put decline the default TTL of its class.
pub const PERMANENT_PUTS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the record of an `Idempotency-Key` can hold the refusal of a schema.
pub const RECORDED_REFUSALS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the meta leader proposes the target of a migration.
pub const PROPOSED_TARGETS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the cluster runs bulk changes as jobs ([`super::data_job`]), and has the settings of
/// [`super::config::added`].
pub const DATA_JOBS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the commit of a read set without operations validates it.
pub const STRICT_READS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, members relay calls around a broken link.
pub const RELAY_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, voters hold early elections, and clients can wait for the successor of a failed leader.
pub const FAILOVER_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the meta leader scrubs shards, and decides when a damaged voter is set aside.
pub const SCRUB_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, a user shard without a quorum can be recovered in place.
pub const SHARD_RECOVERY_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, leadership leaves a node with worse links or a slow disk ([`super::fitness`]). The balancer of an
/// older release would move it back.
pub const DEGRADED_LEADERS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, native clients can publish and subscribe.
pub const NATIVE_PUBSUB_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, published messages can share a broadcast. An older member would deliver only the first.
pub const MESSAGE_BATCHES_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, a Redis gateway can wait for the side effects of the other gateways.
pub const BARRIERS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the results of a forwarded Redis transaction include its keyspace events.
pub const FORWARDED_EVENTS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the fields of a hash can have expiry times.
pub const FIELD_EXPIRY_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the shards evaluate the functions for times, and report what queries need for their warnings.
pub const QUERY_BUILTINS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, a schema can use the keywords that release 0.3.0 refuses, such as `anyOf` and `$ref`.
pub const SCHEMA_KEYWORDS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the concurrent gets of a client can share a request, in which the leader skips locked keys.
pub const SHARED_GETS_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, the gets of all shards that a node leads can share a request.
pub const GETS_ACROSS_SHARDS_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, members endorse the keys of newer members.
pub const ENDORSEMENTS_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, a client's concurrent writes to the disk tier can share a request.
pub const SHARED_WRITES_SINCE: ClusterVersion = ClusterVersion(4);

/// From this version on, an entry without writes can advance the watermark beyond the shard's last write.
pub const IDLE_WATERMARK_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, shards can outgrow the default of `split_bytes`.
pub const LARGE_SHARDS_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, shards on the same nodes merge by linking their files.
pub const LINKED_MERGES_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, the job of an undo or a restore accepts a key selection and a conflict policy.
pub const RESTORE_CHOICE_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, a transaction in one shard can write several versions of a key.
pub const LAYERS_SINCE: ClusterVersion = ClusterVersion(5);

/// The cluster metadata records where history was cut.
pub const HISTORY_CUTS_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, backups and their log have the progress of schema migrations.
pub const MIGRATIONS_IN_BACKUPS_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, pipelined scripts share commits. An older leader would run them as one `MULTI` block.
pub const SCRIPT_BATCHES_SINCE: ClusterVersion = ClusterVersion(5);

/// From this version on, every node executes the Redis jobs of other nodes, in one queue for each shard.
pub const JOBS_AT_LEADER_SINCE: ClusterVersion = ClusterVersion(5);

/// A cluster version, which determines the behavior and the formats that all members use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

/// The inclusive range of cluster versions that a release supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    /// The oldest supported version.
    pub lowest: ClusterVersion,
    /// The newest supported version.
    pub highest: ClusterVersion,
}

/// The progress of the upgrade to the next cluster version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeStage {
    /// No member supports the next version.
    Newest,
    /// Some members support the next version, but `members` do not.
    Lacking {
        /// The version to which the cluster would upgrade.
        next: ClusterVersion,
        /// The members that do not support `next`.
        members: Vec<NodeId>,
    },
    /// All members support the next version, but an administrator has put the upgrade on hold.
    Held {
        /// The version to which the cluster would upgrade.
        next: ClusterVersion,
    },
    /// All members support the next version.
    Ready {
        /// The version to which the cluster would upgrade.
        next: ClusterVersion,
    },
}

impl ClusterVersion {
    /// The version of releases that predate versioning. Data without a version has this version.
    pub const FIRST: ClusterVersion = ClusterVersion(1);

    /// Decodes a stored version. 0 means the first version.
    pub fn from_wire(stored: u32) -> ClusterVersion {
        ClusterVersion(stored.max(1))
    }

    /// Returns the version of a running cluster that has stored `record`. A cluster that was stopped at a version below the
    /// supported ones resumes at the lowest of them. Log entries and shard states keep their own version instead.
    #[doc(hidden)]
    pub fn of_cluster(record: &wire::VersionRecord) -> ClusterVersion {
        ClusterVersion(record.version).max(SUPPORTED.lowest)
    }

    /// Returns the stored form. The first version is encoded as 0, which protobuf omits, so the bytes are
    /// identical to those that version 1 programs write.
    pub fn to_wire(self) -> u32 {
        if self == ClusterVersion::FIRST { 0 } else { self.0 }
    }

    /// Returns the version after this one.
    pub fn next(self) -> ClusterVersion {
        ClusterVersion(self.0.saturating_add(1))
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl VersionRange {
    /// The range that contains only the first version.
    pub const FIRST: VersionRange =
        VersionRange { lowest: ClusterVersion::FIRST, highest: ClusterVersion::FIRST };

    /// Returns true if the range contains `version`.
    pub fn contains(self, version: ClusterVersion) -> bool {
        (self.lowest..=self.highest).contains(&version)
    }

    /// Decodes a reported range. A peer that reports none supports only the first version.
    pub fn from_wire(range: Option<wire::VersionRange>) -> VersionRange {
        range.map_or(VersionRange::FIRST, |range| VersionRange {
            lowest: ClusterVersion::from_wire(range.lowest),
            highest: ClusterVersion::from_wire(range.highest),
        })
    }

    /// Encodes the range. A range of only the first version is omitted.
    pub fn to_wire(self) -> Option<wire::VersionRange> {
        let range = wire::VersionRange { lowest: self.lowest.0, highest: self.highest.0 };
        (self != VersionRange::FIRST).then_some(range)
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lowest == self.highest {
            true => write!(f, "{}", self.lowest),
            false => write!(f, "{} to {}", self.lowest, self.highest),
        }
    }
}

/// Returns the upgrade stage of a cluster at `version`, given the versions that its members support.
pub fn upgrade_stage(
    version: ClusterVersion,
    is_held: bool,
    members: impl IntoIterator<Item = (NodeId, VersionRange)>,
) -> UpgradeStage {
    let next = version.next();
    let (supporting, lacking): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|(_, supported)| supported.contains(next));
    match (supporting.is_empty(), lacking.is_empty()) {
        (true, _) => UpgradeStage::Newest,
        (false, false) => {
            UpgradeStage::Lacking { next, members: lacking.into_iter().map(|(node, _)| node).collect() }
        }
        (false, true) if is_held => UpgradeStage::Held { next },
        (false, true) => UpgradeStage::Ready { next },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: ClusterVersion = ClusterVersion(2);

    fn up_to(highest: u32) -> VersionRange {
        VersionRange { lowest: ClusterVersion::FIRST, highest: ClusterVersion(highest) }
    }

    #[test]
    fn upgrade_is_ready_when_all_members_support_the_next_version() {
        let members = |highest: [u32; 3]| (1..).map(NodeId).zip(highest.map(up_to));
        let at = |version, highest| upgrade_stage(ClusterVersion(version), false, members(highest));
        assert_eq!(at(1, [1, 1, 1]), UpgradeStage::Newest);
        assert_eq!(at(1, [2, 1, 3]), UpgradeStage::Lacking { next: V2, members: vec![NodeId(2)] });
        assert_eq!(at(1, [2, 2, 3]), UpgradeStage::Ready { next: V2 });
        assert_eq!(
            at(2, [2, 2, 3]),
            UpgradeStage::Lacking { next: ClusterVersion(3), members: vec![NodeId(1), NodeId(2)] }
        );
        assert_eq!(at(3, [3, 3, 3]), UpgradeStage::Newest);
        assert_eq!(
            upgrade_stage(ClusterVersion::FIRST, true, members([2, 2, 3])),
            UpgradeStage::Held { next: V2 }
        );
        let no_longer_1 = VersionRange { lowest: ClusterVersion(3), highest: ClusterVersion(4) };
        assert_eq!(
            upgrade_stage(ClusterVersion::FIRST, false, [(NodeId(1), no_longer_1)]),
            UpgradeStage::Newest
        );
    }

    #[test]
    fn only_the_version_of_a_cluster_has_a_floor() {
        let of_cluster = |version| ClusterVersion::of_cluster(&wire::VersionRecord { version, held: true }).0;
        assert_eq!([0, 1, 4, 5, 6, 7].map(of_cluster), [5, 5, 5, 5, 6, 7]);
        assert_eq!(ClusterVersion::from_wire(4), ClusterVersion(4));
    }

    #[test]
    fn missing_range_means_the_first_version() {
        assert_eq!(VersionRange::from_wire(None), VersionRange::FIRST);
        assert_eq!(VersionRange::FIRST.to_wire(), None);
        assert_eq!(VersionRange::from_wire(up_to(3).to_wire()), up_to(3));
        assert_eq!(ClusterVersion::from_wire(0), ClusterVersion::FIRST);
        assert_eq!(ClusterVersion::from_wire(V2.to_wire()), V2);
    }
}

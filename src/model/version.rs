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
//! raises it ([`super::shard::evaluate`]). All replicas therefore switch behavior at the same log position, however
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
//!   `model::shard::evaluate::tests::shard_version_never_decreases`.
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

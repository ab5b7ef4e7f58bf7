//! Proposes the target node of a migration whose request names none.
//!
//! A node qualifies if [`migration::check`] accepts the move without force, so a proposal obeys the rules for zones,
//! classes, disk space and quorums. Of those nodes, the one with the least data for its weight wins, as the fullest
//! node is the default source.

use crate::id::{MigrationId, NodeId, ShardId};
use crate::jobs::job::migration::{self, MigrationRefusal, MoveRequest};
use crate::metadata::config::Settings;
use crate::metadata::map::{NodeState, Role, ShardMap};
use crate::schedule::forecast::with_jobs_finished;
use crate::schedule::placement::{Liveness, has_final_voters};

/// The maximum number of refusals that an error lists.
const LISTED_MAX: usize = 3;

/// A proposed target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The node that would receive the replica.
    pub node: NodeId,
    /// True if no other node qualifies.
    pub is_only: bool,
}

/// Why no node qualifies.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoTarget {
    /// The same refusal applies to every candidate.
    #[error(transparent)]
    Refused(MigrationRefusal),
    /// The candidates are refused for these different reasons.
    #[error("{}", list(.0))]
    Unsuitable(Vec<MigrationRefusal>),
    /// There is no candidate.
    #[error("every node already has {}", what_moves(*shard))]
    Everywhere {
        /// The shard whose replica was to be moved.
        shard: ShardId,
    },
    /// The only candidate is the source of this migration, which can still be undone.
    #[error("the only other node keeps its old replica until the undo window of {0} ends")]
    UndoWindow(MigrationId),
}

/// Proposes a target for the replica of `shard` on `from`, or for any of its replicas.
///
/// # Errors
///
/// Returns why no node qualifies.
pub fn propose(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    shard: ShardId,
    from: Option<NodeId>,
) -> Result<Target, NoTarget> {
    let current = map.shard(shard).ok_or(NoTarget::Refused(MigrationRefusal::NoShard(shard)))?;
    let earlier = map.job(shard).filter(|job| job.migration.is_some());
    if let Some(job) = earlier.filter(|job| !has_final_voters(job)) {
        return Err(NoTarget::Refused(MigrationRefusal::Moving(shard, MigrationId(job.id))));
    }
    // The meta shard has a replica on every node, and moves only votes.
    let is_candidate = |node: &NodeId| {
        current.replica_on(*node).is_none_or(|replica| shard == ShardId::META && replica.role != Role::Voter)
    };
    // Count the data that other migrations are moving, so that successive proposals do not all choose one node.
    let map = &with_jobs_finished(map);
    let nodes = map.nodes().filter(|node| node.state != NodeState::Left).map(|node| node.id);
    let mut candidates: Vec<NodeId> = nodes.filter(is_candidate).collect();
    candidates.sort_by_cached_key(|node| (migration::fullness(map, liveness, *node), *node));
    let (mut best, mut refusals) = (None, Vec::new());
    for to in candidates {
        let request = MoveRequest { shard, from, to, force: false, keep_p99_us: 0 };
        match (migration::check(map, settings, liveness, request), best) {
            (Ok(_), None) => best = Some(to),
            (Ok(_), Some(node)) => return Ok(Target { node, is_only: false }),
            (Err(refusal), _) => refusals.push(refusal),
        }
    }
    refusals.dedup();
    match (best, &refusals[..], earlier) {
        (Some(node), ..) => Ok(Target { node, is_only: true }),
        (None, [], Some(job)) if shard != ShardId::META => Err(NoTarget::UndoWindow(MigrationId(job.id))),
        (None, [], _) => Err(NoTarget::Everywhere { shard }),
        (None, [refusal], _) => Err(NoTarget::Refused(refusal.clone())),
        (None, ..) => Err(NoTarget::Unsuitable(refusals)),
    }
}

impl Target {
    /// Explains the choice.
    pub fn reason(&self, shard: ShardId) -> String {
        let which = if self.is_only { "the only node" } else { "the emptiest of the nodes" };
        format!("{} is {which} that can take {}", self.node, what_moves(shard))
    }
}

fn what_moves(shard: ShardId) -> String {
    if shard == ShardId::META { format!("a vote in {shard}") } else { format!("a replica of {shard}") }
}

fn list(refusals: &[MigrationRefusal]) -> String {
    let mut parts: Vec<String> = refusals.iter().take(LISTED_MAX).map(ToString::to_string).collect();
    if refusals.len() > LISTED_MAX {
        parts.push(format!("and {} more", refusals.len() - LISTED_MAX));
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::clock::time::Timestamp;
    use crate::data::key::Key;
    use crate::id::ReplicaId;
    use crate::metadata::system::SystemKey;
    use crate::wire::{JobPhase, JobRecord, NodeRecord, ReplicaRecord, ReplicaRole, ShardRecord};

    const SHARD: ShardId = ShardId(1);

    fn set(map: &mut ShardMap, key: SystemKey, record: &impl Message) {
        map.set(&key.key(), Some(&record.encode_to_vec()), Timestamp(1)).unwrap();
    }

    fn set_shard(map: &mut ShardMap, shard: u64, start: Key, nodes: std::ops::RangeInclusive<u64>) {
        let replica = |node: u64| {
            let role = if shard == 0 && node > 3 { ReplicaRole::RoleLearner } else { ReplicaRole::RoleVoter };
            ReplicaRecord { replica: 10 * shard + node, node, role: role.into() }
        };
        let (start, replicas) = (start.to_bytes(), nodes.map(replica).collect());
        let record = ShardRecord { shard, start, epoch: 1, replicas, ..ShardRecord::default() };
        set(map, SystemKey::Shard(ShardId(shard)), &record);
    }

    /// Builds a map with one node in each of these zones, in which the first three nodes have the shard.
    fn cluster(zones: &[&str]) -> ShardMap {
        let mut map = ShardMap::default();
        for (node, zone) in (1..).zip(zones) {
            let (state, zone) = ("member".to_owned(), (*zone).to_owned());
            let record = NodeRecord { node, state, zone, weight: 100, ..NodeRecord::default() };
            set(&mut map, SystemKey::Node(NodeId(node)), &record);
        }
        set_shard(&mut map, 0, Key::FIRST, 1..=zones.len() as u64);
        set_shard(&mut map, 1, Key::FIRST_USER, 1..=3);
        map
    }

    /// Returns the reason for the proposal, or for its absence.
    fn explain(map: &ShardMap, liveness: &Liveness, shard: ShardId, from: Option<u64>) -> String {
        propose(map, &Settings::default(), liveness, shard, from.map(NodeId))
            .map_or_else(|none| none.to_string(), |target| target.reason(shard))
    }

    #[test]
    fn the_emptiest_node_that_the_rules_allow_is_proposed() {
        let (mut map, healthy) = (cluster(&["a", "b", "c", "a", "b"]), Liveness::default());
        set_shard(&mut map, 2, Key::from_name(b"m").unwrap(), 2..=4);
        let emptiest = "n5 is the emptiest of the nodes that can take a replica of s1";
        assert_eq!(explain(&map, &healthy, SHARD, None), emptiest);
        let only = "n4 is the only node that can take a replica of s1";
        assert_eq!(explain(&map, &healthy, SHARD, Some(1)), only, "n5 shares a zone with n2");
        let silent = Liveness { silence_ms: [(NodeId(5), 20_000)].into(), ..Liveness::default() };
        assert_eq!(explain(&map, &silent, SHARD, None), only);
        let vote = "n4 is the only node that can take a vote in s0";
        assert_eq!(explain(&cluster(&[""; 4]), &healthy, ShardId::META, None), vote);
    }

    #[test]
    fn a_missing_target_is_explained() {
        let (three, five, healthy) = (cluster(&[""; 3]), cluster(&[""; 5]), Liveness::default());
        assert_eq!(explain(&three, &healthy, SHARD, None), "every node already has a replica of s1");
        assert_eq!(explain(&three, &healthy, ShardId::META, None), "every node already has a vote in s0");
        assert_eq!(explain(&five, &healthy, ShardId(9), None), "shard s9 does not exist");
        assert!(
            explain(&five, &healthy, SHARD, Some(9)).starts_with("s1 has no replica on n9; its replicas")
        );
        let unfit = Liveness {
            silence_ms: [(NodeId(4), 20_000)].into(),
            room_bytes: [(NodeId(5), 1 << 20)].into(),
            stored_bytes: [(SHARD, 2 << 20)].into(),
            ..Liveness::default()
        };
        assert_eq!(
            explain(&five, &unfit, SHARD, None),
            "n4 has not responded for 20 s; s1 needs 2 MiB, but n5 has only 1 MiB free beyond its reserve"
        );
    }

    #[test]
    fn an_earlier_migration_of_the_shard_is_named() {
        let (mut map, healthy) = (cluster(&[""; 4]), Liveness::default());
        let request = MoveRequest { shard: SHARD, from: None, to: NodeId(4), force: false, keep_p99_us: 0 };
        let planned = migration::begin(&map, &Settings::default(), &healthy, request).unwrap();
        let job = planned.job(7, ReplicaId(14), 60_000, 5);
        set(&mut map, SystemKey::Job(SHARD), &job);
        assert_eq!(explain(&map, &healthy, SHARD, None), "s1 is already being migrated (m7)");
        set(&mut map, SystemKey::Job(SHARD), &JobRecord { phase: JobPhase::JobRemove.into(), ..job });
        set_shard(&mut map, 1, Key::FIRST_USER, 1..=4);
        assert!(explain(&map, &healthy, SHARD, None).ends_with("until the undo window of m7 ends"));
    }
}

//! The meta leader's rules for opening a new cluster, and for replacing a member that has lost its disk.
//!
//! A node that joins under the name of a member is recorded as its replacement. A voting member is removed only once
//! the new one has a replica of the meta shard, and never by force. Placement then moves the remaining replicas.
//!
//! ## Invariants and what guards each
//!
//! - A cluster opens only after its initial shards have their voters: guarded by
//!   `model::schedule::formation::tests::cluster_opens_with_its_configured_voters`.
//! - A voter is removed only if it is silent and its replacement is in the meta shard: guarded by
//!   `model::schedule::formation::tests::member_is_replaced_before_it_is_removed`.

use std::collections::BTreeMap;

use super::super::membership::{self, MembershipAction};
use super::super::placement::{Liveness, META_VOTERS_MAX, Policy, has_final_voters};
use crate::id::{NodeId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::map::{Node, NodeState, ShardMap};
use crate::wire::{FormationRecord, JobPhase, MemberName, Replacement};

/// A member that reports this many milliseconds after its replacement has joined is another machine with the same
/// name. The margin covers reports in transit and the clocks of successive leaders.
pub const COEXISTENCE_MS: u64 = 5_000;

/// A change that the meta leader makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Mark the cluster as open.
    Open,
    /// Remove this member, because its replacement is ready to take over.
    Remove(NodeId),
    /// Delete the replacement of this member, which is complete.
    Finish(NodeId),
    /// Delete the replacement of this member, because the member is alive or its replacement was removed.
    Cancel(NodeId),
}

/// Returns true while the cluster is opening or replacing a member. Rebalancing waits, because its migrations would
/// occupy the shards that need voters.
pub fn is_in_progress(record: &FormationRecord) -> bool {
    !record.open || !record.replacements.is_empty()
}

/// Records that `node` joins under `name`, and that it replaces every member with that name.
pub fn register(record: &mut FormationRecord, map: &ShardMap, node: NodeId, name: &str) {
    let has_left = |node: u64| map.node(NodeId(node)).is_some_and(|node| node.state == NodeState::Left);
    record.names.retain(|known| !has_left(known.node));
    if name.is_empty() {
        return;
    }
    let named = record.names.iter().filter(|known| known.name == name).map(|known| known.node);
    let advertised = map.members().filter(|member| member.quic == name).map(|member| member.id.0);
    // If a replacement has lost its disk too, the new node also takes over its unfinished work.
    let mut replaced: Vec<u64> = named.chain(advertised).collect();
    let inherited = record.replacements.iter().filter(|pending| replaced.contains(&pending.new));
    let inherited: Vec<u64> = inherited.map(|pending| pending.old).collect();
    replaced.extend(inherited);
    replaced.sort_unstable();
    replaced.dedup();
    record.replacements.retain(|pending| !replaced.contains(&pending.old));
    record.replacements.extend(replaced.into_iter().map(|old| Replacement { old, new: node.0 }));
    record.names.push(MemberName { node: node.0, name: name.to_owned() });
}

/// Returns the next change, if one is due. `reported_at_ms` has the time of the last report of each node that has
/// reported to the current leader.
pub fn next_step(
    record: &FormationRecord,
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    reported_at_ms: &BTreeMap<NodeId, u64>,
) -> Option<Step> {
    if !record.open && has_voters(map, settings, record.founders as usize) {
        return Some(Step::Open);
    }
    record.replacements.iter().find_map(|pending| {
        let (old, new) = (map.node(NodeId(pending.old))?, map.node(NodeId(pending.new))?);
        let has_coexisted = |at_ms: &u64| *at_ms > new.joined_at_ms + COEXISTENCE_MS;
        if new.state == NodeState::Left {
            Some(Step::Cancel(old.id))
        } else if old.state == NodeState::Left {
            let is_complete =
                membership::is_gone(map, old.id) && has_voters(map, settings, map.members().count());
            is_complete.then_some(Step::Finish(old.id))
        } else if reported_at_ms.get(&old.id).is_some_and(has_coexisted) {
            Some(Step::Cancel(old.id))
        } else {
            let has_reported = reported_at_ms.contains_key(&new.id);
            (has_reported && can_remove(map, settings, liveness, old, new)).then_some(Step::Remove(old.id))
        }
    })
}

fn can_remove(map: &ShardMap, settings: &Settings, liveness: &Liveness, old: &Node, new: &Node) -> bool {
    let is_silent = |node: &Node| !liveness.is_reachable(node.id);
    let replica = map.shard(ShardId::META).and_then(|meta| meta.replica_on(new.id));
    // The map lists a learner before it has caught up.
    let learning =
        map.job(ShardId::META).filter(|job| job.phase() == JobPhase::JobLearn).and_then(|job| job.add);
    let has_metadata = replica.is_some_and(|replica| {
        !liveness.damaged.contains(&replica.id) && learning.is_none_or(|add| add.replica != replica.id.0)
    });
    // No quorum depends on a member without votes, and a job that waits for it would keep the new node out.
    let has_votes = map.shards().any(|shard| shard.voters().any(|voter| voter.node == old.id));
    is_silent(old)
        && !is_silent(new)
        && (has_metadata || !has_votes)
        && membership::next_state(map, settings, liveness, old.id, MembershipAction::Remove, false).is_ok()
}

/// Returns true if every shard has the voters that the settings ask of a cluster with this many nodes.
fn has_voters(map: &ShardMap, settings: &Settings, nodes: usize) -> bool {
    let replicas = usize::try_from(settings.replicas).expect("the setting's range fits in usize");
    let is_member = |node: NodeId| map.node(node).is_some_and(|node| node.state != NodeState::Left);
    map.shard(ShardId::META).is_some()
        && map.shards().all(|shard| {
            let configured = match shard.id {
                ShardId::META => replicas.clamp(3, META_VOTERS_MAX),
                // A class that asks for more may lack the nodes, which must not block the cluster.
                _ => replicas.min(Policy::of_shard(map, shard).replicas(settings)),
            };
            // Placement grows a shard only to odd numbers of voters.
            let wanted = configured.min(nodes).saturating_sub(1) / 2 * 2 + 1;
            // During a change of voters, the map can list a voter whose promotion is not committed.
            let is_stable = map.job(shard.id).is_none_or(has_final_voters);
            is_stable && shard.voters().filter(|voter| is_member(voter.node)).count() >= wanted
        })
}

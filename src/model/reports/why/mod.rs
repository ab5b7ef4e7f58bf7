//! Human-readable diagnostics for `nomad why`.
//!
//! For a shard, a node or a job, this module explains the current placement, the work in progress, what that
//! work is waiting for, and what would help. The explanations come from the same code that makes the
//! decisions ([`crate::schedule::placement`], [`crate::schedule::ring`], [`crate::jobs::job`]), not from a second implementation.
//!
//! Guarantees: every wait has a stated reason, and every reason that an operator can act on comes with a
//! command. This module makes no decisions.

mod classes;
pub mod transaction;

use std::collections::BTreeMap;

use crate::clock::time::CLOCK_BOUND_MS;
use crate::id::{MigrationId, NodeId, ReplicaId, ShardId, format_nodes};
use crate::jobs::job::JobReason as Waiting;
use crate::jobs::job::migration::Stage;
use crate::metadata::config::Settings;
use crate::metadata::map::{NodeState, Replica, Role, Shard, ShardMap};
use crate::schedule::balance::{self, Inputs, Note};
use crate::schedule::placement::{self, Liveness, Policy, plan};
use crate::schedule::ring::Ring;
use crate::schedule::silence::Silence;
use crate::wire::{Direction, JobPhase, JobRecord, MergeJob, Migration};
use crate::wording::counted;

/// Maximum number of migrations, and of the planner's notes, that are listed individually.
const NAMED_MAX: usize = 8;

/// The last sentence about a shard that the planner leaves as it is. Internal to the server.
pub const NO_CHANGE: &str = "No change is needed.";

const REBALANCING_DISABLED: &str =
    "it is not being rebalanced, because `rebalance` is 0: nomad config set rebalance 1";

/// A clock offset above this many milliseconds is reported.
const CLOCK_SKEW_WARN_MS: u64 = CLOCK_BOUND_MS / 2;

/// The offset of a node's clocks from the cluster time.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeClock {
    /// How far the wall clock is ahead, in milliseconds; negative if it is behind.
    pub ahead_ms: i64,
    /// How far the node's timestamps are ahead, in milliseconds. Other nodes reject timestamps that are too
    /// far ahead.
    pub stamps_ahead_ms: u64,
}

/// The cluster state from which explanations are generated.
pub struct ClusterFacts<'a> {
    /// The current shard map.
    pub map: &'a ShardMap,
    /// The cluster settings.
    pub settings: &'a Settings,
    /// The health of nodes and replicas.
    pub liveness: &'a Liveness,
    /// The leader of each shard that has a known leader.
    pub leaders: BTreeMap<ShardId, NodeId>,
    /// What each job is waiting for, by job ID.
    pub waits: BTreeMap<u64, Waiting>,
    /// The clock offsets of the nodes.
    pub clocks: BTreeMap<NodeId, NodeClock>,
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl ClusterFacts<'_> {
    /// Explains the placement of a shard. Returns `None` if the shard does not exist.
    pub fn shard(&self, id: ShardId) -> Option<Vec<String>> {
        self.shard_with_notes(id, &[])
    }

    /// Like [`ClusterFacts::shard`], with the planner's notes. Internal to the server.
    pub fn shard_with_notes(&self, id: ShardId, notes: &[Note]) -> Option<Vec<String>> {
        let shard = self.map.shard(id)?;
        let (all, voters) = (counted(shard.replicas.len(), "replica", "replicas"), shard.voters().count());
        let mut sentences = vec![match self.leaders.get(&id) {
            Some(leader) => {
                format!("{id} has {all} ({voters} voting), and its leader is on {leader}.")
            }
            None => format!(
                "{id} has {all} ({voters} voting) and no known leader: {}. See nomad shard show {id}.",
                self.describe_missing_leader(shard)
            ),
        }];
        let eligible = self.restricted_nodes(shard);
        sentences.extend(eligible.iter().flat_map(|nodes| self.describe_policy(shard, nodes)));
        let ring = self.ring(eligible.as_deref());
        sentences.extend(shard.replicas.iter().map(|replica| self.describe_replica(shard, replica, &ring)));
        let mut changes = match self.map.job(id) {
            Some(job) => self.job(job),
            None => self.describe_next_change(shard).into_iter().collect(),
        };
        changes.extend(describe_notes(notes, |note| note.shard == Some(id)));
        if changes.is_empty() {
            changes.push(NO_CHANGE.to_owned());
        }
        sentences.extend(changes);
        Some(sentences)
    }

    /// Explains what it means that a shard has no known leader.
    fn describe_missing_leader(&self, shard: &Shard) -> String {
        let voters: Vec<NodeId> = shard.voters().map(|replica| replica.node).collect();
        let silent = |node: &NodeId| self.liveness.silence(*node) >= Silence::Late;
        let silent: Vec<NodeId> = voters.iter().copied().filter(silent).collect();
        match 2 * silent.len() >= voters.len() {
            true => format!(
                "{} cannot be reached from the meta shard's leader; if they can reach each other, they \
                 still serve the shard",
                format_nodes(&silent)
            ),
            false => "it serves neither reads nor writes".to_owned(),
        }
    }

    /// Returns the ring of the `eligible` nodes, or of all members.
    fn ring(&self, eligible: Option<&[NodeId]>) -> Ring {
        let members = self.map.members().filter(|node| eligible.is_none_or(|nodes| nodes.contains(&node.id)));
        Ring::new(members.map(|node| (node.id, node.weight)))
    }

    /// Explains why a replica is on its node, and whether it can stay there.
    fn describe_replica(&self, shard: &Shard, replica: &Replica, ring: &Ring) -> String {
        let node = replica.node;
        let ring_rank = match ring.candidates(shard.ring_position).position(|candidate| candidate == node) {
            _ if shard.id == ShardId::META => "because every member has one".to_owned(),
            None if self.map.members().any(|member| member.id == node) => {
                "which is not eligible; it stays there until an eligible node can replace it".to_owned()
            }
            None => "which is no longer a member".to_owned(),
            Some(rank) if rank < shard.replicas.len() => {
                format!(
                    "which ranks {} of {} on the hash ring for this shard",
                    ordinal(rank + 1),
                    ring.nodes().len()
                )
            }
            Some(rank) => format!(
                "which ranks only {} of {} on the hash ring for this shard: earlier nodes were at their \
                 share or in a used zone, or it was moved for load, for size, for a merge or manually",
                ordinal(rank + 1),
                ring.nodes().len()
            ),
        };
        let learns = if replica.role == Role::Learner { "; it is a non-voting learner" } else { "" };
        let state = self.map.node(node).map_or(NodeState::Left, |known| known.state);
        let silent_ms = self.liveness.silent_ms(node);
        let fault = if self.liveness.damaged.contains(&replica.id) {
            "; it is damaged and is being rebuilt".to_owned()
        } else if state == NodeState::Draining && shard.id != ShardId::META {
            format!("; it will move, because {node} is draining")
        } else if !self.liveness.is_reachable(node) {
            format!("; {}", self.describe_silence(silent_ms))
        } else if self.is_ahead(node) {
            format!("; {node} cannot be the leader because of its clock: nomad why node {node}")
        } else {
            String::new()
        };
        format!("One replica is on {node}, {ring_rank}{learns}{fault}.")
    }

    /// Returns true if other nodes reject this node's timestamps.
    fn is_ahead(&self, node: NodeId) -> bool {
        self.clocks.get(&node).is_some_and(|clock| clock.stamps_ahead_ms > CLOCK_SKEW_WARN_MS)
    }

    /// Explains the consequences of a node's clock offset, if it is significant.
    fn describe_clock(&self, node: NodeId) -> Option<String> {
        let clock = self.clocks.get(&node)?;
        if self.is_ahead(node) {
            return Some(format!(
                "Its timestamps are {} ahead of the other nodes, which reject them, so it leads no shards: \
                 set its clock (timedatectl), then restart it.",
                format_duration(clock.stamps_ahead_ms)
            ));
        }
        let (off_ms, direction) =
            (clock.ahead_ms.unsigned_abs(), if clock.ahead_ms > 0 { "ahead of" } else { "behind" });
        (off_ms > CLOCK_SKEW_WARN_MS).then(|| {
            format!(
                "Its clock is {} {direction} the cluster time. It uses the other nodes' time instead, but \
                 the clock should still be set: timedatectl.",
                format_duration(off_ms)
            )
        })
    }

    /// Explains what happens to the replicas of an unresponsive node.
    fn describe_silence(&self, silent_ms: u64) -> String {
        let (silent_s, limit_ms) = (silent_ms / 1000, self.settings.silent_after_ms);
        match limit_ms.checked_sub(silent_ms) {
            Some(left_ms) => format!(
                "the node has been unreachable for {silent_s} s; in another {} s its replicas will be \
                 rebuilt on other nodes",
                left_ms / 1000
            ),
            None => format!(
                "the node has been unreachable for {silent_s} s, which exceeds `silent_after_ms`; its \
                 replicas are rebuilt on other nodes, if any are available"
            ),
        }
    }

    /// Describes the next planned change for a shard that has no job.
    fn describe_next_change(&self, shard: &Shard) -> Option<String> {
        if let Some(proposal) =
            plan(self.map, self.settings, self.liveness).iter().find(|of| of.shard == shard.id)
        {
            return Some(format!(
                "Next change ({}): {}.",
                proposal.reason,
                describe_change(proposal.add, proposal.remove.and_then(|id| shard.replica(id)))
            ));
        }
        let wanted = Policy::of_shard(self.map, shard).replicas(self.settings);
        let healthy = placement::healthy_replica_count(self.map, self.settings, self.liveness, shard);
        (shard.id != ShardId::META && healthy < wanted).then(|| {
            format!(
                "It should have {} but has {healthy}. No replica is being added, \
                 because no node is eligible, or the eligible nodes are busy or out of disk space. Check \
                 them with nomad node ls, or add a node.",
                counted(wanted, "healthy replica", "healthy replicas")
            )
        })
    }

    /// Explains what a job does, what it is waiting for, and what would help.
    pub fn job(&self, job: &JobRecord) -> Vec<String> {
        let shard = ShardId(job.shard);
        let waits = self.waits.get(&job.id).copied();
        if let Some(split) = &job.split {
            let child = ShardId(split.child);
            let mut sentences = vec![match job.phase() {
                JobPhase::JobRemove => {
                    format!(
                        "{shard} has been split: {child} owns the upper part of its range, and its replicas \
                         are being created."
                    )
                }
                _ => format!("{shard} is being split: {child} will own the upper part of its range."),
            }];
            sentences.extend(waits.map(|waits| format!("It is waiting: {waits}. {}", hint(waits, None))));
            return sentences;
        }
        if let Some(merge) = &job.merge {
            return self.describe_merge(merge, job.phase());
        }
        let Some(migration) = &job.migration else {
            let remove = self.map.shard(shard).and_then(|known| known.replica(ReplicaId(job.remove)));
            let add = job.add.as_ref().map(|add| NodeId(add.node));
            let mut sentences =
                vec![format!("In progress ({}): {}.", job.reason, describe_change(add, remove))];
            sentences.extend(waits.map(|waits| format!("It is waiting: {waits}. {}", hint(waits, None))));
            return sentences;
        };
        let id = MigrationId(job.id);
        let (from, to) = endpoints(migration);
        let stage = Stage::of(job.phase(), true);
        let mut sentences = vec![format!(
            "{id} moves {shard} from {from} to {to}, {}; its stage is {stage}.",
            describe_reason(&job.reason)
        )];
        sentences.push(match migration.direction() {
            Direction::Paused if migration.cut_over_at_ms == 0 => {
                format!("It is paused: nomad migrate resume {id}, or nomad migrate cancel {id}.")
            }
            Direction::Back if migration.because.is_empty() => {
                "It is rolling back: it was cancelled.".to_owned()
            }
            Direction::Back => format!("It is rolling back: {}.", migration.because),
            Direction::Undo => format!("It is being undone: {shard} is served from {from} again."),
            _ if migration.cut_over_at_ms != 0 => self.describe_undo_window(id, migration, to),
            _ => match waits {
                Some(waits) => format!("It is waiting: {waits}. {}", hint(waits, Some(id))),
                None => format!("It is running: nomad migrate show {id} --watch."),
            },
        });
        sentences
    }

    fn describe_merge(&self, merge: &MergeJob, phase: JobPhase) -> Vec<String> {
        let (left, right) = (ShardId(merge.left), ShardId(merge.right));
        let mut sentences = vec![match phase {
            JobPhase::JobVerify => {
                format!(
                    "{right} is being merged into {left}: the data of {right} is being transferred, and \
                     requests for its keys wait."
                )
            }
            JobPhase::JobPromote => {
                format!(
                    "{right} is being merged into {left}: all data is transferred, and the merge is committed."
                )
            }
            JobPhase::JobRemove => format!(
                "The merge of {right} into {left} was aborted: {}. Both shards are returning to their \
                 previous state.",
                merge.because
            ),
            _ => format!("{right} will be merged into {left}."),
        }];
        let waits = self.waits.get(&merge.attempt).copied();
        sentences.extend(waits.map(|waits| format!("It is waiting: {waits}. {}", hint(waits, None))));
        sentences
    }

    fn describe_undo_window(&self, id: MigrationId, migration: &Migration, to: NodeId) -> String {
        let spent_ms = self.now_ms.saturating_sub(migration.cut_over_at_ms);
        let left_s = migration.undo_window_ms.saturating_sub(spent_ms) / 1000;
        match migration.direction() {
            Direction::Keep => format!("The shard is served from {to}; the source replica is being removed."),
            _ => format!(
                "The shard is served from {to}; the migration can be undone for another {left_s} s: nomad \
                 migrate undo {id}."
            ),
        }
    }

    /// Explains the state and the replicas of a node. Returns `None` if the node does not exist.
    pub fn node(&self, id: NodeId) -> Option<Vec<String>> {
        self.node_with_load(id, &balance::Facts::default(), &[])
    }

    /// Like [`ClusterFacts::node`], with the measured load and the planner's notes. Internal to the server.
    pub fn node_with_load(&self, id: NodeId, load: &balance::Facts, notes: &[Note]) -> Option<Vec<String>> {
        let node = self.map.node(id)?;
        let silent_ms = self.liveness.silent_ms(id);
        let users = || self.map.shards().filter(|shard| shard.id != ShardId::META);
        let holds = users().filter(|shard| shard.replica_on(id).is_some()).count();
        let mut sentences = vec![match node.state {
            NodeState::Left => format!("{id} has left the cluster."),
            NodeState::Draining => {
                format!("{id} is draining: its shards move to other nodes, and it receives none.")
            }
            NodeState::Member => format!("{id} is a member."),
        }];
        if !self.liveness.is_reachable(id) && node.state != NodeState::Left {
            sentences.push(format!("It has been unreachable for {} s.", silent_ms / 1000));
            if node.state == NodeState::Member && holds > 0 {
                sentences.push(format!(
                    "Its {} affected: {}.",
                    counted(holds, "replica is", "replicas are"),
                    self.describe_silence(silent_ms)
                ));
            }
        }
        sentences.extend(self.describe_clock(id));
        if node.state == NodeState::Member {
            sentences.extend(self.describe_labels(id));
            sentences.push(self.describe_share(id, holds - self.classed_replicas(id), load));
        } else {
            sentences.push(self.describe_remaining_replicas(id, holds));
        }
        let leads = self.leaders.values().filter(|leader| **leader == id).count();
        sentences.push(format!("It leads {}.", counted(leads, "shard", "shards")));
        sentences.extend(load.nodes.get(&id).map(|node| {
            let balance::work::Processors { used, capacity, idle } = node.processors;
            let percent = used / capacity * 100.0;
            let own =
                format!("It uses {percent:.0}% of its CPU capacity: {used:.2} of {capacity:.2} processors.");
            match node.processors.can_take_work() {
                true => own,
                false => format!("{own} Other processes leave only {idle:.2} unused."),
            }
        }));
        sentences.extend(describe_notes(notes, |note| note.node == id));
        sentences.extend(self.describe_migrations(id));
        Some(sentences)
    }

    /// Compares the number of replicas on a member with its share, if replicas are balanced by count.
    fn describe_share(&self, id: NodeId, holds: usize, load: &balance::Facts) -> String {
        let balance = placement::balance(self.map, self.settings, self.liveness);
        let held = counted(holds, "replica of a user shard", "replicas of user shards");
        let Some(share) = balance.share(id) else {
            return format!("It holds {held}.");
        };
        // One weighed shard changes the counts of all nodes, even of those that do not hold it.
        let inputs = Inputs { map: self.map, settings: self.settings, liveness: self.liveness, facts: load };
        let mut weighed = self.map.shards().filter(|it| it.id != ShardId::META && inputs.is_weighed(it.id));
        if weighed.any(|shard| Policy::of_shard(self.map, shard) == Policy::DEFAULT) {
            let rule = match self.settings.rebalance {
                0 => REBALANCING_DISABLED,
                _ => {
                    "large and busy shards are placed by size and load, not by count: nomad migrate plan --rebalance"
                }
            };
            return format!("It holds {held}; {rule}.");
        }
        let even = match (holds as u64) < share.low || (holds as u64) > share.high {
            false => "it is balanced, so nothing needs to move",
            true if self.settings.rebalance == 0 => REBALANCING_DISABLED,
            true => "it is being rebalanced, provided that other nodes are healthy and not busy",
        };
        format!(
            "It holds {held}; its share, by weight and zones, is {:.1} ({} to {}): {even}.",
            share.exact, share.low, share.high
        )
    }

    /// Describes the replicas that remain on a draining or removed node.
    fn describe_remaining_replicas(&self, id: NodeId, holds: usize) -> String {
        if holds == 0 {
            return format!(
                "It holds no replicas of user shards; nomad node remove {id} removes it permanently."
            );
        }
        let in_progress = self.map.jobs().filter(|job| self.removes_replica_from(job, id)).count();
        let planned = plan(self.map, self.settings, self.liveness);
        let leaves = |proposal: &&crate::schedule::placement::Proposal| {
            let shard = self.map.shard(proposal.shard);
            let gone = proposal.remove.and_then(|gone| shard?.replica(gone));
            gone.is_some_and(|gone| gone.node == id)
        };
        let next = planned.iter().filter(leaves).count();
        let waits = match in_progress + next {
            0 => {
                " None of them can move now: the other nodes are unresponsive, are out of disk space, or \
                 already hold the same shard; adding a node would help."
            }
            _ => "",
        };
        format!(
            "It still holds {}; {} being moved.{waits}",
            counted(holds, "replica of a user shard", "replicas of user shards"),
            counted(in_progress, "of them is", "of them are")
        )
    }

    fn removes_replica_from(&self, job: &JobRecord, node: NodeId) -> bool {
        let shard = self.map.shard(ShardId(job.shard));
        shard.and_then(|shard| shard.replica(ReplicaId(job.remove))).is_some_and(|gone| gone.node == node)
    }

    /// Describes the migrations to or from a node.
    fn describe_migrations(&self, node: NodeId) -> Vec<String> {
        let touches = |migration: &Migration| {
            let (from, to) = endpoints(migration);
            from == node || to == node
        };
        let all = self.map.jobs().filter(|job| job.migration.as_ref().is_some_and(touches));
        let (mut sentences, mut more) = (Vec::new(), 0);
        for job in all {
            match sentences.len() < NAMED_MAX {
                true => sentences.push(self.job(job).join(" ")),
                false => more += 1,
            }
        }
        sentences.extend((more > 0).then(|| format!("And {more} more: nomad migrate ls.")));
        sentences
    }
}

fn describe_notes(notes: &[Note], applies: impl Fn(&Note) -> bool) -> Vec<String> {
    notes.iter().filter(|note| applies(note)).take(NAMED_MAX).map(|note| format!("{}.", note.text)).collect()
}

/// Returns the source and target nodes of a migration.
fn endpoints(migration: &Migration) -> (NodeId, NodeId) {
    let node = |of: &Option<crate::wire::ReplicaRecord>| NodeId(of.as_ref().map_or(0, |of| of.node));
    (node(&migration.source), node(&migration.target))
}

/// Describes a placement change.
fn describe_change(add: Option<NodeId>, remove: Option<&Replica>) -> String {
    match (add, remove) {
        (Some(to), Some(from)) if from.node == to => format!("the replica on {to} is rebuilt"),
        (Some(to), Some(from)) => {
            format!("a new replica on {to} replaces the replica on {}", from.node)
        }
        (Some(to), None) => format!("a replica is added on {to}"),
        (None, Some(from)) => format!("the replica on {} is removed", from.node),
        (None, None) => "the set of voters changes".to_owned(),
    }
}

/// Describes the purpose of a migration, given the reason in its job record.
fn describe_reason(reason: &str) -> &'static str {
    match reason {
        "drain" => "because the source node is draining",
        "rebalance" => "to rebalance the nodes",
        "class" => "because its class or the labels exclude the source node",
        _ => "at an administrator's request",
    }
}

/// Returns a hint on how to resolve a wait.
fn hint(waits: Waiting, id: Option<MigrationId>) -> String {
    let give_up =
        id.map_or(String::new(), |id| format!(", or cancel the migration: nomad migrate cancel {id}"));
    match waits {
        Waiting::NoLeader | Waiting::NoQuorum => {
            format!("Start the shard's nodes that are down (nomad node ls shows them){give_up}.")
        }
        Waiting::Silent(node) | Waiting::Gone(node) => format!("Start {node}{give_up}."),
        Waiting::Making(_) => "This resolves automatically once that node is up and not busy.".to_owned(),
        Waiting::Damaged(_) | Waiting::Retired(_) | Waiting::Differs(_) | Waiting::Split => {
            "The copied data is discarded; the job starts again once the shard's replicas are healthy."
                .to_owned()
        }
        Waiting::Trimming(node) => {
            format!(
                "This resolves automatically once {node} has the disk space to rewrite the shard's files."
            )
        }
        Waiting::Outrun(_) => "Free disk space on the shard's leader, then start again.".to_owned(),
        Waiting::CatchingUp { .. }
        | Waiting::Verifying
        | Waiting::Preparing
        | Waiting::Uncommitted
        | Waiting::Window { .. } => "This resolves automatically.".to_owned(),
        Waiting::Paused
        | Waiting::Cancelled
        | Waiting::Changed
        | Waiting::Malformed
        | Waiting::TooLarge
        | Waiting::Slow => "The job ends automatically.".to_owned(),
    }
}

/// Formats a duration for display, in the largest suitable unit.
fn format_duration(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{ms} ms"),
        10_000..600_000 => format!("{} s", ms / 1000),
        _ => format!("{} min", ms / 60_000),
    }
}

/// `1st`, `2nd`, `3rd`, `4th`.
fn ordinal(number: usize) -> String {
    let suffix = match (number % 10, number % 100) {
        (1, n) if n != 11 => "st",
        (2, n) if n != 12 => "nd",
        (3, n) if n != 13 => "rd",
        _ => "th",
    };
    format!("{number}{suffix}")
}

#[cfg(test)]
mod tests;

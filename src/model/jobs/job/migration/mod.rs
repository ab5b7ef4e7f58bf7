//! Live migration: moving one replica of a shard to another node on request.
//!
//! A migration is a membership change ([`super::membership_change`]) with an id, five stages and a
//! *direction*. A user can pause it, cancel it or undo it. Every decision is stored in its record, so the
//! next leader of the meta shard knows about it.
//!
//! | stage | job phase | what happens | how to revert |
//! |---|---|---|---|
//! | prepare | LEARN, not yet a member | [`begin`] has validated the request and an id is reserved; the target node opens the replica | cancel: nothing has changed |
//! | transfer | LEARN | the target is a learner, and receives the shard's file and then the log | cancel: the target is removed |
//! | verify | VERIFY | the replicas compare digests at one log entry; the target must match a majority | cancel: the target is removed |
//! | update | PROMOTE | the voters change in one joint step: the cutover. A leading source then hands over to the target | cancel, until the joint entry is in a log |
//! | cleanup | REMOVE | the source remains a learner for the undo window, and is then removed | undo: the voters change back without copying |
//!
//! | direction | set by | effect |
//! |---|---|---|
//! | FORWARD | begin, resume | proceeds to the next stage |
//! | PAUSED | pause, before the cutover | waits until it is resumed or cancelled, or a voter is lost |
//! | BACK | cancel; a target that is lost, differs or is rejected; a lost voter | rolls back by removing the target. If the voters have already changed, the migration completes instead |
//! | UNDO | undo, within the window | restores the previous voters, then removes the target |
//! | KEEP | another job that needs the shard | ends the undo window |
//!
//! *The meta shard* has a replica on every member node, so its migration moves only a vote: the target is the
//! existing learner on the target node, and nothing is copied. Its undo window ends as soon as another node
//! needs a replica.
//!
//! ## Invariants and what guards each
//!
//! - An unsafe request is rejected with a reason before anything is written: guarded by
//!   `tests::invalid_requests_are_rejected`.
//! - The number of concurrent migrations is bounded: guarded by `tests::concurrent_migrations_are_bounded`.
//! - A change of direction is accepted only in a stage that can still follow it: guarded by
//!   `tests::each_stage_accepts_only_valid_actions`,
//!   `model::jobs::job::membership_change::tests::migrations::migration_is_atomic_under_any_request_or_crash`.
//! - The outcome is derived from the final replicas, not from the request: guarded by
//!   `tests::outcome_is_derived_from_the_replicas`.
//! - A migration that drains a node can be cancelled only by cancelling the drain: guarded by
//!   `tests::drain_migration_is_cancelled_only_with_the_drain`.
//!
//! This module neither executes migrations (see `membership_change`) nor chooses what to move (see
//! `placement`).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use super::membership_change::is_swap;
use crate::id::{MigrationId, NodeId, ReplicaId, ShardId, format_nodes};
use crate::metadata::config::Settings;
use crate::metadata::map::{NodeState, Replica, Role, Shard, ShardMap, WEIGHT_MAX};
use crate::schedule::assign::{Balance, CandidateNode};
use crate::schedule::placement::{
    Liveness, Policy, Proposal, Reason, check_policy, has_final_voters, is_stable_meta_voter_set,
};
use crate::wire::{Direction, JobPhase, JobRecord, Migration, MigrationEnd, ReplicaRecord, ReplicaRole};

/// How long the records of finished migrations are retained, in milliseconds.
pub const KEPT_MS: u64 = 24 * 60 * 60 * 1000;
/// The maximum number of finished migrations that are retained.
pub const KEPT_MAX: usize = 1_000;
/// The maximum number of rebalancing migrations in their undo window. As many again can run alongside them.
const REBALANCE_UNDO_WINDOWS_MAX: usize = crate::schedule::placement::UNDOABLE_MIGRATIONS_MAX / 2;
/// The maximum number of concurrent migrations, including those that are only waiting in their undo window.
pub const MOVES_MAX: usize = 64;

/// The stage of a migration, as shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// The target node is opening the new replica, which is not a member yet.
    Prepare,
    /// The new replica is a learner and is receiving the shard's data.
    Transfer,
    /// The replicas are comparing digests of their data.
    Verify,
    /// The voters are changing. This is the cutover.
    Update,
    /// The source replica is kept for the undo window, and is then removed.
    Cleanup,
}

impl Stage {
    /// All stages, in order.
    pub const ALL: [Stage; 5] =
        [Stage::Prepare, Stage::Transfer, Stage::Verify, Stage::Update, Stage::Cleanup];

    /// Returns the stage for a job phase. `joined` is true if the target is a member of the shard's Raft
    /// group.
    pub fn of(phase: JobPhase, joined: bool) -> Stage {
        match phase {
            JobPhase::JobUnspecified | JobPhase::JobLearn if !joined => Stage::Prepare,
            JobPhase::JobUnspecified | JobPhase::JobLearn => Stage::Transfer,
            JobPhase::JobVerify => Stage::Verify,
            JobPhase::JobPromote => Stage::Update,
            JobPhase::JobRemove | JobPhase::JobDone => Stage::Cleanup,
        }
    }

    /// Returns the stage with this name, or [`Stage::Prepare`] if the name is unknown.
    pub fn from_name(word: &str) -> Stage {
        Stage::ALL.into_iter().find(|stage| stage.to_string() == word).unwrap_or(Stage::Prepare)
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Stage::Prepare => "prepare",
            Stage::Transfer => "transfer",
            Stage::Verify => "verify",
            Stage::Update => "update",
            Stage::Cleanup => "cleanup",
        })
    }
}

/// A request to move one replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveRequest {
    /// The shard to move.
    pub shard: ShardId,
    /// The source node. `None` selects the replica on the fullest node.
    pub from: Option<NodeId>,
    /// The target node.
    pub to: NodeId,
    /// Allow the move even if it puts two replicas in one zone when they could be in separate zones.
    pub force: bool,
    /// Throttle the copy while p99 request latency exceeds this many microseconds. 0 uses the cluster
    /// setting.
    pub keep_p99_us: u64,
}

/// Why a migration request was rejected. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MigrationRefusal {
    /// The shard does not exist.
    #[error("shard {0} does not exist")]
    NoShard(ShardId),
    /// The node does not exist.
    #[error("node {0} does not exist")]
    NoNode(NodeId),
    /// The target node is already a voter of the meta shard.
    #[error("{node} is already a voter of {shard}")]
    Votes {
        /// The meta shard.
        shard: ShardId,
        /// The requested target node.
        node: NodeId,
    },
    /// The source node is not a voter of the meta shard.
    #[error("{from} is not a voter of {shard}; the voters are {}", format_nodes(nodes))]
    NoVote {
        /// The meta shard.
        shard: ShardId,
        /// The requested source node.
        from: NodeId,
        /// The nodes that are currently voters.
        nodes: Vec<NodeId>,
    },
    #[error(
        "zones and draining nodes determine the voters of {shard}: {to} would not remain a voter in place \
         of {from}"
    )]
    /// Automatic placement would reverse this change of the meta shard's voters.
    Reelected {
        /// The meta shard.
        shard: ShardId,
        /// The node that would lose its vote.
        from: NodeId,
        /// The requested target node.
        to: NodeId,
    },
    /// The target node is draining or has left the cluster.
    #[error("{node} is {state} and cannot receive replicas")]
    NoMember {
        /// The requested target node.
        node: NodeId,
        /// The node's membership state, as text for the message.
        state: &'static str,
    },
    /// The target node has sent no recent heartbeat.
    #[error("{node} has not responded for {} s", silent_ms / 1000)]
    Silent {
        /// The requested target node.
        node: NodeId,
        /// The time since the node's last heartbeat, in milliseconds.
        silent_ms: u64,
    },
    /// The target node already has a replica of the shard.
    #[error("{shard} already has a replica on {node}")]
    There {
        /// The shard whose replica was to be moved.
        shard: ShardId,
        /// The requested target node.
        node: NodeId,
    },
    /// The source node has no replica of the shard.
    #[error("{shard} has no replica on {from}; its replicas are on {}", format_nodes(nodes))]
    NotThere {
        /// The shard whose replica was to be moved.
        shard: ShardId,
        /// The requested source node.
        from: NodeId,
        /// The nodes that currently have a replica of the shard.
        nodes: Vec<NodeId>,
    },
    /// The target node lacks disk space.
    #[error("{shard} needs {} MiB, but {node} has only {} MiB free beyond its reserve", needed_bytes >> 20, free_bytes >> 20)]
    NoRoom {
        /// The shard whose replica was to be moved.
        shard: ShardId,
        /// The requested target node.
        node: NodeId,
        /// The disk space that the new replica needs.
        needed_bytes: u64,
        /// The target node's free disk space, excluding its reserve.
        free_bytes: u64,
    },
    /// The move would put two replicas in one region or zone when they could be apart.
    #[error(
        "{node} is in {kind} `{name}` with {other}, which has a replica of {shard}; replicas should be in \
         separate {kind}s",
        kind = if zone.ends_with('/') { "region" } else { "zone" },
        name = zone.trim_end_matches('/')
    )]
    Together {
        /// The shard whose replica was to be moved.
        shard: ShardId,
        /// The requested target node.
        node: NodeId,
        /// The node in the same zone that already has a replica.
        other: NodeId,
        /// The zone that both nodes are in, or their region followed by `/`.
        zone: String,
    },
    /// The shard's class or the target's labels do not allow the move. Forcing the request does not help.
    #[error("{shard} cannot have a replica on {node}: {rule}")]
    Policy {
        /// The shard whose replica was to be moved.
        shard: ShardId,
        /// The requested target node.
        node: NodeId,
        /// The rule that the move would violate.
        rule: String,
    },
    /// The migration enforces a class, and would start again if it were cancelled.
    #[error(
        "{0} moves a replica off a node that its class does not allow; pause it, or change the class or the labels"
    )]
    Required(MigrationId),
    /// The new set of voters would have no live majority.
    #[error("only {alive} of the {voters} voters that {shard} would have are alive")]
    NoQuorum {
        /// The shard whose replica was to be moved.
        shard: ShardId,
        /// The number of voters that would be alive after the move.
        alive: usize,
        /// The total number of voters after the move.
        voters: usize,
    },
    /// The shard already has a migration.
    #[error("{0} is already being migrated ({1})")]
    Moving(ShardId, MigrationId),
    /// The shard has another job, or its replicas are about to change.
    #[error("{shard} is busy with another operation: {reason}")]
    Busy {
        /// The shard whose replica was to be moved.
        shard: ShardId,
        /// A description of the operation in progress.
        reason: String,
    },
    /// [`MOVES_MAX`] migrations are running or in their undo window.
    #[error("the limit of {MOVES_MAX} migrations that are running or can still be undone has been reached")]
    TooMany,
    /// The migration is not in progress.
    #[error("{0} is not in progress")]
    NotUnderWay(MigrationId),
    /// The migration is past its cutover, so it cannot be paused, resumed or cancelled.
    #[error("{0} has already been cut over")]
    CutOver(MigrationId),
    /// The migration has not reached its cutover, so it has no undo window yet.
    #[error("{0} has not been cut over yet")]
    NotCutOver(MigrationId),
    /// The migration is already being rolled back or undone.
    #[error("{0} is already being reverted")]
    GoingBack(MigrationId),
    /// The migration belongs to a drain, and cannot be cancelled by itself.
    #[error("{id} is part of draining {node}; cancel the drain to stop it")]
    Drains {
        /// The migration that was to be cancelled.
        id: MigrationId,
        /// The node that is being drained.
        node: NodeId,
    },
    /// The undo window has ended.
    #[error("the undo window of {0} has ended")]
    WindowOver(MigrationId),
}

/// A migration request that has passed validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    source: Replica,
    /// For a swap, the existing learner that replaces the source as a voter.
    swapped: Option<ReplicaRecord>,
    voters_before: Vec<u64>,
    proposal: Proposal,
    keep_p99_us: u64,
}

/// Checks whether a migration can start now.
///
/// # Errors
///
/// Returns the first reason that prevents the migration.
pub fn begin(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    request: MoveRequest,
) -> Result<Move, MigrationRefusal> {
    let plan = check(map, settings, liveness, request)?;
    match map.job(request.shard) {
        Some(JobRecord { migration: Some(_), id, .. }) => {
            Err(MigrationRefusal::Moving(request.shard, MigrationId(*id)))
        }
        Some(JobRecord { reason, .. }) => {
            Err(MigrationRefusal::Busy { shard: request.shard, reason: reason.clone() })
        }
        None if map.jobs().filter(|job| job.migration.is_some()).count() >= MOVES_MAX => {
            Err(MigrationRefusal::TooMany)
        }
        None => Ok(plan),
    }
}

/// Checks whether a migration could start if the shard had no other job.
///
/// # Errors
///
/// Returns the first reason that prevents the migration.
pub fn check(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    request: MoveRequest,
) -> Result<Move, MigrationRefusal> {
    let MoveRequest { shard: id, from, to, force, keep_p99_us } = request;
    let shard = map.shard(id).ok_or(MigrationRefusal::NoShard(id))?;
    check_target_node(map, liveness, to)?;
    let is_meta = id == ShardId::META;
    if !is_meta && shard.replica_on(to).is_some() {
        return Err(MigrationRefusal::There { shard: id, node: to });
    }
    let Some(from) = from else {
        let holds = |replica: &&Replica| !is_meta || replica.role == Role::Voter;
        // Zone constraints or unresponsive nodes may prevent moving the replica on the fullest node, so try
        // each source.
        let tried = fullest_first(map, liveness, shard.replicas.iter().filter(holds))
            .into_iter()
            .map(|from| check(map, settings, liveness, MoveRequest { from: Some(from), ..request }));
        let tried: Vec<_> = tried.collect();
        let best = tried.iter().position(Result::is_ok).unwrap_or(0);
        return tried.into_iter().nth(best).ok_or(MigrationRefusal::NoShard(id))?;
    };
    if is_meta {
        return swap(map, settings, liveness, (shard, from, request));
    }
    let source = *source(shard, from)?;
    if let Some((needed_bytes, free_bytes)) = liveness.disk_shortfall(to, id) {
        return Err(MigrationRefusal::NoRoom { shard: id, node: to, needed_bytes, free_bytes });
    }
    check_policy(map, settings, liveness, shard, (source.node, to))
        .map_err(|rule| MigrationRefusal::Policy { shard: id, node: to, rule })?;
    if !force {
        check_zone_spread(map, settings, shard, source.node, to)?;
    }
    let add_votes = source.role == Role::Voter;
    let (before, voters) = remaining_voters(liveness, shard, source.id, usize::from(add_votes))?;
    let (add, remove, reason) = (Some(to), Some(source.id), Reason::Move);
    let proposal = Proposal { shard: id, add, remove, voters, add_votes, reason };
    Ok(Move { source, swapped: None, keep_p99_us, voters_before: before, proposal })
}

/// Validates a migration of the meta shard, which moves only a vote.
fn swap(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    (shard, from, request): (&Shard, NodeId, MoveRequest),
) -> Result<Move, MigrationRefusal> {
    let (id, to) = (shard.id, request.to);
    let busy = |what: &str| MigrationRefusal::Busy { shard: id, reason: format!("{to} {what}") };
    let target = *shard.replica_on(to).ok_or_else(|| busy("is still receiving its replica"))?;
    if target.role == Role::Voter {
        return Err(MigrationRefusal::Votes { shard: id, node: to });
    }
    if liveness.damaged.contains(&target.id) {
        return Err(busy("is rebuilding its replica"));
    }
    let voting = Shard { replicas: shard.voters().copied().collect(), ..shard.clone() };
    let source = *source(&voting, from).map_err(|refusal| match refusal {
        MigrationRefusal::NotThere { shard, from, nodes } => MigrationRefusal::NoVote { shard, from, nodes },
        other => other,
    })?;
    let (before, mut voters) = remaining_voters(liveness, shard, source.id, 1)?;
    voters.insert(target.id);
    if !is_stable_meta_voter_set(map, settings, liveness, &before.iter().map(|id| ReplicaId(*id)).collect()) {
        return Err(MigrationRefusal::Busy { shard: id, reason: "its replicas are changing".to_owned() });
    }
    if !is_stable_meta_voter_set(map, settings, liveness, &voters) {
        return Err(MigrationRefusal::Reelected { shard: id, from: source.node, to });
    }
    let target = ReplicaRecord { replica: target.id.0, node: to.0, role: ReplicaRole::RoleVoter.into() };
    let (add, remove, add_votes, reason) = (None, None, false, Reason::Move);
    let proposal = Proposal { shard: id, add, remove, voters, add_votes, reason };
    Ok(Move {
        source,
        swapped: Some(target),
        keep_p99_us: request.keep_p99_us,
        voters_before: before,
        proposal,
    })
}

/// Returns the current voters and those that remain without `source`. Fails unless the remaining and the
/// `added` voters have a live majority.
fn remaining_voters(
    liveness: &Liveness,
    shard: &Shard,
    source: ReplicaId,
    added: usize,
) -> Result<(Vec<u64>, BTreeSet<ReplicaId>), MigrationRefusal> {
    let voters: Vec<u64> = shard.voters().map(|replica| replica.id.0).collect();
    let remaining = || shard.voters().filter(|replica| replica.id != source);
    let alive = remaining().filter(|replica| liveness.is_reachable(replica.node)).count() + added;
    if alive <= voters.len() / 2 {
        return Err(MigrationRefusal::NoQuorum { shard: shard.id, alive, voters: voters.len() });
    }
    Ok((voters, remaining().map(|replica| replica.id).collect()))
}

/// Checks that a node can receive replicas.
fn check_target_node(map: &ShardMap, liveness: &Liveness, to: NodeId) -> Result<(), MigrationRefusal> {
    let state = match map.node(to).ok_or(MigrationRefusal::NoNode(to))?.state {
        NodeState::Member => None,
        NodeState::Draining => Some("draining"),
        NodeState::Left => Some("no longer a member"),
    };
    if let Some(state) = state {
        return Err(MigrationRefusal::NoMember { node: to, state });
    }
    match liveness.silent_ms(to) {
        silent_ms if !liveness.is_reachable(to) => Err(MigrationRefusal::Silent { node: to, silent_ms }),
        _ => Ok(()),
    }
}

/// Checks that after the move the replicas are spread across regions and zones as far as possible, or at
/// least no worse than before.
fn check_zone_spread(
    map: &ShardMap,
    settings: &Settings,
    shard: &Shard,
    from: NodeId,
    to: NodeId,
) -> Result<(), MigrationRefusal> {
    let zone = |node: NodeId| map.node(node).map_or("", |node| node.zone.as_str());
    if zone(from) == zone(to) {
        return Ok(());
    }
    let remaining: Vec<NodeId> =
        shard.replicas.iter().map(|replica| replica.node).filter(|node| *node != from).collect();
    let (balance, region) = (zones(map, settings, shard, to), map.region(to));
    let in_region: Vec<NodeId> =
        remaining.iter().copied().filter(|node| map.region(*node) == region).collect();
    if let Some(&other) = in_region.get(balance.region_max().saturating_sub(1))
        && map.region(from) != region
    {
        return Err(MigrationRefusal::Together {
            shard: shard.id,
            node: to,
            other,
            zone: format!("{region}/"),
        });
    }
    let is_broken = balance.crowded(&[&remaining[..], &[to]].concat()).is_some();
    match remaining.into_iter().find(|other| zone(*other) == zone(to)).filter(|_| is_broken) {
        Some(other) => {
            Err(MigrationRefusal::Together { shard: shard.id, node: to, other, zone: zone(to).to_owned() })
        }
        None => Ok(()),
    }
}

/// Returns the zone layout of `to` and of the member nodes that suit `shard`.
fn zones(map: &ShardMap, settings: &Settings, shard: &Shard, to: NodeId) -> Balance {
    let policy = Policy::of_shard(map, shard);
    let sites = map.members().filter(|node| node.id == to || policy.suits(map, node.id));
    let sites =
        sites.map(|node| CandidateNode { node: node.id, zone: node.zone.clone(), weight: node.weight });
    Balance::new(sites, map.shards().count(), policy.replicas(settings))
}

/// Returns the nodes of `replicas`: departing nodes first, then the others by descending bytes per unit of
/// weight.
fn fullest_first<'a>(
    map: &ShardMap,
    liveness: &Liveness,
    replicas: impl Iterator<Item = &'a Replica>,
) -> Vec<NodeId> {
    let rank = |replica: &Replica| {
        let stays = map.node(replica.node).is_some_and(|node| node.state == NodeState::Member);
        (stays, Reverse(fullness(map, liveness, replica.node)), replica.node)
    };
    let mut nodes: Vec<_> = replicas.map(rank).collect();
    nodes.sort();
    nodes.into_iter().map(|(.., node)| node).collect()
}

/// Returns the bytes that a node holds, relative to its weight.
pub(crate) fn fullness(map: &ShardMap, liveness: &Liveness, node: NodeId) -> u128 {
    let bytes = |shard: &Shard| liveness.stored_bytes.get(&shard.id).copied().unwrap_or(0);
    let hosted = map.shards().filter(|shard| shard.replica_on(node).is_some());
    let held: u128 = hosted.map(|shard| u128::from(bytes(shard)) + 1).sum(); // Empty shards count too.
    held * u128::from(WEIGHT_MAX) / map.node(node).map_or(1, |node| u128::from(node.weight.max(1)))
}

/// Returns the replica to move.
fn source(shard: &Shard, from: NodeId) -> Result<&Replica, MigrationRefusal> {
    shard.replica_on(from).ok_or_else(|| {
        let nodes = shard.replicas.iter().map(|replica| replica.node).collect();
        MigrationRefusal::NotThere { shard: shard.id, from, nodes }
    })
}

impl Move {
    /// Converts a proposal from automatic placement. Returns `None` if the proposal is not a migration.
    pub fn proposed(map: &ShardMap, proposal: &Proposal) -> Option<Move> {
        let shard = map.shard(proposal.shard).filter(|_| proposal.is_migration())?;
        Some(Move {
            source: *shard.replica(proposal.remove?)?,
            swapped: None,
            voters_before: shard.voters().map(|voter| voter.id.0).collect(),
            proposal: proposal.clone(),
            keep_p99_us: 0,
        })
    }

    /// Returns the membership change that this move makes.
    pub fn proposal(&self) -> &Proposal {
        &self.proposal
    }

    /// Builds the job record for this move. `target` is the id reserved for the new replica.
    pub fn job(&self, id: u64, target: ReplicaId, undo_window_ms: u64, now_ms: u64) -> JobRecord {
        let job = self.proposal.job(id, target, now_ms);
        let role = match self.source.role {
            Role::Voter => ReplicaRole::RoleVoter,
            Role::Learner => ReplicaRole::RoleLearner,
        };
        let source = ReplicaRecord { replica: self.source.id.0, node: self.source.node.0, role: role.into() };
        let migration = Migration {
            source: Some(source),
            target: job.add.or(self.swapped),
            voters_before: self.voters_before.clone(),
            undo_window_ms,
            keep_p99_us: self.keep_p99_us,
            ..Migration::default()
        };
        JobRecord { migration: Some(migration), ..job }
    }
}

/// An admin request for a migration in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationAction {
    /// Suspend the migration before its cutover.
    Pause,
    /// Continue a paused migration.
    Resume,
    /// Roll the migration back before its cutover.
    Cancel,
    /// Revert the migration after its cutover, within the undo window.
    Undo,
    /// End the undo window early.
    Keep,
}

/// Returns the record of a migration after applying an admin request.
///
/// # Errors
///
/// Fails if the migration's current stage or direction does not allow the request.
pub fn apply_action(
    job: &JobRecord,
    action: MigrationAction,
    now_ms: u64,
) -> Result<JobRecord, MigrationRefusal> {
    let id = MigrationId(job.id);
    let migration = job.migration.as_ref().ok_or(MigrationRefusal::NotUnderWay(id))?;
    let past = has_final_voters(job);
    let direction = match (action, migration.direction()) {
        (MigrationAction::Cancel, _) if drained_node(job).is_some() && !past => {
            return Err(MigrationRefusal::Drains {
                id,
                node: drained_node(job).expect("checked by the match guard"),
            });
        }
        (MigrationAction::Cancel, _) if job.reason == Reason::Class.to_string() && !past => {
            return Err(MigrationRefusal::Required(id));
        }
        (_, Direction::Undo) => return Err(MigrationRefusal::GoingBack(id)),
        (MigrationAction::Undo, Direction::Keep) => return Err(MigrationRefusal::WindowOver(id)),
        (MigrationAction::Undo, _) if past => return undone(job, migration, now_ms),
        (MigrationAction::Keep, _) if past => Direction::Keep,
        (MigrationAction::Undo | MigrationAction::Keep, _) => return Err(MigrationRefusal::NotCutOver(id)),
        (MigrationAction::Pause | MigrationAction::Resume | MigrationAction::Cancel, _) if past => {
            return Err(MigrationRefusal::CutOver(id));
        }
        (MigrationAction::Cancel, _) => Direction::Back,
        (MigrationAction::Pause | MigrationAction::Resume, Direction::Back) => {
            return Err(MigrationRefusal::GoingBack(id));
        }
        (MigrationAction::Pause, _) => Direction::Paused,
        (MigrationAction::Resume, _) => Direction::Forward,
    };
    let migration = Migration { direction: direction.into(), ..migration.clone() };
    Ok(JobRecord { migration: Some(migration), ..job.clone() })
}

/// Checks that the shard's policy still allows a replica on the source of a migration that is to be undone.
///
/// # Errors
///
/// Fails if a class or a label has changed since the migration began, and now excludes the source.
pub fn check_undo(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    job: &JobRecord,
) -> Result<(), MigrationRefusal> {
    let ends = job.migration.as_ref().and_then(|migration| migration.target.zip(migration.source));
    let shard = map.shard(ShardId(job.shard)).filter(|shard| shard.id != ShardId::META);
    let Some((shard, (target, source))) = shard.zip(ends) else { return Ok(()) };
    let node = NodeId(source.node);
    check_policy(map, settings, liveness, shard, (NodeId(target.node), node))
        .map_err(|rule| MigrationRefusal::Policy { shard: shard.id, node, rule })
}

fn undone(job: &JobRecord, migration: &Migration, now_ms: u64) -> Result<JobRecord, MigrationRefusal> {
    let spent_ms = now_ms.saturating_sub(migration.cut_over_at_ms);
    if spent_ms >= migration.undo_window_ms {
        return Err(MigrationRefusal::WindowOver(MigrationId(job.id)));
    }
    Ok(JobRecord {
        add: None,
        remove: if is_swap(job) { 0 } else { migration.target.as_ref().map_or(0, |target| target.replica) },
        voters: migration.voters_before.clone(),
        phase: JobPhase::JobPromote.into(),
        migration: Some(Migration { direction: Direction::Undo.into(), ..migration.clone() }),
        ..job.clone()
    })
}

/// Returns a node that is joining, has left, or is a draining voter. The meta shard's membership must follow
/// such a change, without waiting for a paused migration or an undo window.
fn changing_node(map: &ShardMap) -> Option<NodeId> {
    let meta = map.shard(ShardId::META)?;
    let joins = map.members().map(|node| node.id).find(|node| meta.replica_on(*node).is_none());
    let leaves = |replica: &&Replica| match map.node(replica.node).map(|node| node.state) {
        None | Some(NodeState::Left) => true,
        Some(NodeState::Draining) => replica.role == Role::Voter,
        Some(NodeState::Member) => false,
    };
    joins.or_else(|| meta.replicas.iter().find(leaves).map(|replica| replica.node))
}

/// Returns the node being drained, if the job is part of a drain.
fn drained_node(job: &JobRecord) -> Option<NodeId> {
    let source = job.migration.as_ref()?.source.as_ref()?;
    (job.reason == Reason::Drain.to_string()).then_some(NodeId(source.node))
}

/// Returns why a migration is obsolete, if it is: its drain was cancelled, it drains to a node that is now draining
/// too, or the meta shard must follow a change of the cluster's nodes.
pub fn superseded(map: &ShardMap, job: &JobRecord) -> Option<String> {
    let is_active = matches!(job.migration.as_ref()?.direction(), Direction::Forward | Direction::Paused);
    let over = has_final_voters(job);
    if is_swap(job) && is_active && !over {
        return changing_node(map)
            .map(|node| format!("{node} is joining, draining or leaving, which takes priority"));
    }
    if job.reason == Reason::Class.to_string() && is_active && !over {
        let target = NodeId(job.add.as_ref()?.node);
        let policy = Policy::of_shard(map, map.shard(ShardId(job.shard))?);
        let is_excluded = !policy.spill && !policy.accepts(map, target);
        return is_excluded.then(|| format!("the shard's class no longer allows {target}"));
    }
    let node = drained_node(job).filter(|_| is_active && !over)?;
    let state = |node: NodeId| map.node(node).map(|known| known.state);
    if state(node) == Some(NodeState::Member) {
        return Some(format!("{node} is no longer being drained"));
    }
    // Nodes are drained one command at a time. If the copy finished, the replica would have to move again.
    let target = NodeId(job.add.as_ref()?.node);
    (state(target) == Some(NodeState::Draining)).then(|| format!("{target} is being drained too"))
}

/// Returns whether a job is complete except for its undo window.
fn is_in_undo_window(job: &JobRecord) -> bool {
    let past = has_final_voters(job);
    let direction = job.migration.as_ref().map(|migration| migration.direction());
    past && direction.is_some_and(|direction| !matches!(direction, Direction::Keep | Direction::Undo))
}

/// Returns the migration's record with its undo window closed, if the window must end early. That is the case
/// if one of its nodes is being emptied, if the meta shard must follow a change of the cluster's nodes, or if
/// it is a rebalancing migration and too many newer ones are in their undo window.
pub fn close_undo_window_if_needed(map: &ShardMap, job: &JobRecord) -> Option<JobRecord> {
    let migration = job.migration.as_ref()?;
    let leaves =
        |of: &ReplicaRecord| map.node(NodeId(of.node)).is_none_or(|node| node.state != NodeState::Member);
    let emptied = migration.source.iter().chain(&migration.target).any(leaves)
        || is_swap(job) && changing_node(map).is_some();
    let kept = Migration { direction: Direction::Keep.into(), ..migration.clone() };
    let age = |job: &JobRecord| (job.migration.as_ref().map_or(0, |of| of.cut_over_at_ms), job.id);
    let is_rebalance =
        |job: &&JobRecord| is_in_undo_window(job) && job.reason == Reason::Rebalance.to_string();
    let newer = map.jobs().filter(is_rebalance).filter(|other| age(other) > age(job)).count();
    let too_old = is_rebalance(&job) && newer >= REBALANCE_UNDO_WINDOWS_MAX;
    (is_in_undo_window(job) && (emptied || too_old))
        .then(|| JobRecord { migration: Some(kept), ..job.clone() })
}

/// Returns the record of a migration that must be rolled back for the reason `because`.
pub fn rolled_back(job: &JobRecord, because: &str) -> JobRecord {
    let turned = |migration: &Migration| Migration {
        direction: Direction::Back.into(),
        because: because.to_owned(),
        ..migration.clone()
    };
    JobRecord { migration: job.migration.as_ref().map(turned), ..job.clone() }
}

/// Derives the outcome of a migration from the shard's final replicas.
pub fn end(migration: &Migration, replicas: &[ReplicaRecord]) -> MigrationEnd {
    let is_present = |of: &Option<ReplicaRecord>| {
        of.as_ref().is_some_and(|of| replicas.iter().any(|replica| replica == of))
    };
    match (migration.direction(), is_present(&migration.source), is_present(&migration.target)) {
        (Direction::Undo, true, false) => MigrationEnd::EndUndone,
        (_, true, false) => MigrationEnd::EndRolledBack,
        (Direction::Undo, _, _) => MigrationEnd::EndFailed,
        (_, false, true) => MigrationEnd::EndDone,
        _ => MigrationEnd::EndFailed,
    }
}

#[cfg(test)]
mod tests;

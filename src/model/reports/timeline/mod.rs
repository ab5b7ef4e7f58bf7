//! Timelines: the events that follow from a change of the cluster metadata, alerts, and the order of events.
//!
//! Every node derives events from its own copy of the metadata. An event takes its time from the records, not from the
//! node's clock, so all nodes derive the same event, and [`NewestEvents`] merges their timelines without duplicates.
//! A node that was down misses events, which the other nodes then supply.

use std::collections::BTreeMap;

use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::id::{MigrationId, NodeId, ShardId};
use crate::metadata::map::{Node, NodeState, ShardMap};
use crate::wire::{
    Alert, Attribution, Direction, JobRecord, Migration, MigrationEnd, MigrationRecord, SettingChange,
    SplitJob, TimelineEvent,
};

/// Maximum number of events in one page.
pub const PAGE_EVENTS_MAX: usize = 1000;
/// Maximum number of problems that one node tracks.
pub const ALERTS_MAX: usize = 256;
/// A problem becomes an alert after this many milliseconds, so that an ordinary election causes none.
pub const ALERT_AFTER_MS: u64 = 3_000;
/// An open alert that was not confirmed for this many milliseconds has ended, because its node has restarted.
pub const ALERT_EXPIRES_MS: u64 = 30_000;

/// The kind of an event that records a new leader of a shard.
pub const LEADER_KIND: &str = "shard.leader";
/// The kind of an event that records the start of a node's process.
pub const START_KIND: &str = "node.started";
/// All kinds of events.
pub const KINDS: &str = "alert audit.change audit.login audit.refused cluster.upgraded job.started job.ended \
    migration.started migration.paused migration.resumed migration.finished migration.canceled migration.failed \
    migration.undone node.joined node.started node.upgraded node.state node.removed setting.changed shard.split \
    shard.merged shard.leader shard.replicas shard.repaired";
/// The reason of a split at an end of a class's prefix. A reader of events may not be allowed to know that prefix.
pub const CLASS_SPLIT_REASON: &str = "a data class needs its own shards";

/// The records of the cluster metadata that the shard map lacks.
pub trait MetadataRecords {
    /// The record of a migration that has ended.
    fn ended_migration(&self, id: MigrationId) -> Option<MigrationRecord>;

    /// The request that gave a node the state that it has in the map.
    fn node_action(&self, node: &Node) -> Option<Attribution>;
}

/// Returns the events that happened between two versions of the shard map.
pub fn events_between(
    before: &ShardMap,
    after: &ShardMap,
    records: &dyn MetadataRecords,
) -> Vec<TimelineEvent> {
    let mut events = Vec::new();
    let changed_at_ms = after.version().ms();
    if !before.shares_nodes(after) {
        events.extend(
            after.nodes().filter_map(|node| node_event(before.node(node.id), node, records, changed_at_ms)),
        );
    }
    let same_in =
        |map: &ShardMap, job: &JobRecord| map.job(ShardId(job.shard)).filter(|it| it.id == job.id).cloned();
    for job in after.jobs() {
        let earlier = same_in(before, job);
        events.extend(resize_event(job, before, after));
        match &job.migration {
            Some(migration) => {
                events.extend(migration_events(earlier.as_ref(), job, migration, changed_at_ms))
            }
            None => events.extend(replica_event(job, after).filter(|_| earlier.is_none())),
        }
    }
    for job in before.jobs().filter(|job| same_in(after, job).is_none()) {
        events.extend(resize_event(job, before, after));
        let record = job.migration.as_ref().and_then(|_| records.ended_migration(MigrationId(job.id)));
        events.extend(record.and_then(|record| migration_end_event(job, &record)));
    }
    events
}

/// Returns the events whose time is in no record. Nodes could disagree on that time, so only the meta leader keeps them.
pub fn untimed_events_between(before: &ShardMap, after: &ShardMap) -> Vec<TimelineEvent> {
    let (at_ms, from, to) = (after.version().ms(), before.cluster_version(), after.cluster_version());
    let upgrade = (from < to && before.members().next().is_some())
        .then(|| event(at_ms, "cluster.upgraded", format!("the cluster version rose from {from} to {to}")));
    let repair = |job: &JobRecord| {
        let (shard, added) = (after.shard(ShardId(job.shard))?, job.add.as_ref()?);
        let has_ended = after.job(shard.id).is_none_or(|it| it.id != job.id);
        let is_repair = matches!(job.reason.as_str(), "damaged" | "repair");
        let text = format!("{} was repaired with a new replica on {}", shard.id, NodeId(added.node));
        (is_repair && has_ended && shard.voters().any(|it| it.id.0 == added.replica)).then(|| TimelineEvent {
            shards: vec![job.shard],
            nodes: vec![added.node],
            reason: job_reason(job),
            ..event(at_ms, "shard.repaired", text)
        })
    };
    before.jobs().filter_map(repair).chain(upgrade).collect()
}

/// Returns the events of a node's start. `last` is that of its previous start, which releases before 0.6.0 did not
/// record.
pub fn start_events(
    at_ms: u64,
    node: NodeId,
    release: &str,
    has_run: bool,
    last: Option<&TimelineEvent>,
) -> Vec<TimelineEvent> {
    let of_node =
        |kind, what| TimelineEvent { nodes: vec![node.0], ..event(at_ms, kind, format!("{node} {what}")) };
    let verb = if has_run { "restarted" } else { "started" };
    let earlier = last.and_then(|last| last.text.rsplit(' ').next()).unwrap_or("an earlier release");
    let upgrade = (has_run && earlier != release)
        .then(|| of_node("node.upgraded", format!("changed from {earlier} to {release}")));
    [of_node(START_KIND, format!("{verb} with release {release}"))].into_iter().chain(upgrade).collect()
}

/// Returns the event of a change in the history of settings.
pub fn setting_event(change: &SettingChange) -> TimelineEvent {
    let (old, new) = change.shown_values();
    let [old, new] = [old, new].map(|value| value.unwrap_or_else(|| "the default".to_owned()));
    // The new value comes first, because a narrow screen cuts off the end.
    let text = format!("{} changed to {new} (was {old})", change.name);
    TimelineEvent {
        user: change.user.clone(),
        ..event(Timestamp(change.stamp).ms(), "setting.changed", text)
    }
}

/// Returns the event that `leader` has become the leader of a shard.
pub fn leader_event(at_ms: u64, shard: ShardId, leader: NodeId, previous: Option<NodeId>) -> TimelineEvent {
    let text = match previous {
        Some(previous) => format!("{leader} took over the leadership of {shard} from {previous}"),
        None => format!("{leader} became the leader of {shard}"),
    };
    let nodes = previous.into_iter().chain([leader]).map(|node| node.0).collect();
    TimelineEvent { shards: vec![shard.0], nodes, ..event(at_ms, LEADER_KIND, text) }
}

/// Returns an event without IDs, a user or a reason.
pub fn event(at_ms: u64, kind: &str, text: String) -> TimelineEvent {
    TimelineEvent { at_ms, kind: kind.to_owned(), text, ..TimelineEvent::default() }
}

fn node_event(
    before: Option<&Node>,
    node: &Node,
    records: &dyn MetadataRecords,
    changed_at_ms: u64,
) -> Option<TimelineEvent> {
    let (id, nodes) = (node.id, vec![node.id.0]);
    let Some(before) = before else {
        return Some(TimelineEvent {
            nodes,
            ..event(node.joined_at_ms, "node.joined", format!("{id} joined the cluster"))
        });
    };
    let (kind, text) = match node.state {
        state if state == before.state => return None,
        NodeState::Member => ("node.state", format!("{id} stopped draining")),
        NodeState::Draining => ("node.state", format!("{id} started to drain")),
        NodeState::Left => ("node.removed", format!("{id} was removed from the cluster")),
    };
    let (at_ms, user) =
        records.node_action(node).map_or((changed_at_ms, String::new()), |it| (it.at_ms, it.user));
    Some(TimelineEvent { nodes, user, ..event(at_ms, kind, text) })
}

/// Returns an event if the job's split or merge has taken effect. The event has the time at which the job started.
fn resize_event(job: &JobRecord, before: &ShardMap, after: &ShardMap) -> Option<TimelineEvent> {
    let shard = ShardId(job.shard);
    let is_only_in =
        |one: &ShardMap, other: &ShardMap, id| one.shard(id).is_some() && other.shard(id).is_none();
    let (kind, text, other, reason) = match (&job.split, &job.merge) {
        (Some(split), _) if is_only_in(after, before, ShardId(split.child)) => (
            "shard.split",
            format!("{} was split off from {shard}", ShardId(split.child)),
            split.child,
            split_reason(split, after),
        ),
        (_, Some(merge)) if merge.left == job.shard && is_only_in(before, after, ShardId(merge.right)) => {
            let reason = if job.requested_by.is_empty() { "" } else { REQUESTED };
            (
                "shard.merged",
                format!("{} was merged into {shard}", ShardId(merge.right)),
                merge.right,
                reason.to_owned(),
            )
        }
        _ => return None,
    };
    Some(TimelineEvent {
        shards: vec![job.shard, other],
        user: job.requested_by.clone(),
        reason,
        ..event(job.started_at_ms, kind, text)
    })
}

const REQUESTED: &str = "requested by an operator";

/// The job does not record why the cluster has split a shard, but a split for a class is at an end of its prefix.
pub(crate) fn split_reason(split: &SplitJob, map: &ShardMap) -> String {
    if !split.by_itself {
        return REQUESTED.to_owned();
    }
    let at = Key::from_internal(split.at.clone()).ok();
    match at.and_then(|at| map.classes().boundary_owner(&at)) {
        Some(_) => CLASS_SPLIT_REASON.to_owned(),
        None => "the shard was too large or too busy".to_owned(),
    }
}

/// Describes a job's `reason`, which is the name of a [`crate::schedule::placement::Reason`].
pub(crate) fn job_reason(job: &JobRecord) -> String {
    let text = match job.reason.as_str() {
        "move" => REQUESTED,
        "meta" => "the members of the cluster have changed",
        "damaged" => "a replica is damaged",
        "repair" => "a node has been unresponsive for too long",
        "leave" => "a node has left the cluster",
        "drain" => "a node is draining",
        "grow" => "the shard has too few replicas",
        "shrink" => "the shard has too many replicas",
        "rebalance" => "the cluster is rebalancing",
        "class" => "the shard's data class requires other replicas",
        other => other,
    };
    text.to_owned()
}

/// Describes the start of a job that adds or removes a replica and is not a migration.
fn replica_event(job: &JobRecord, map: &ShardMap) -> Option<TimelineEvent> {
    let shard = ShardId(job.shard);
    let removed = || map.shard(shard)?.replicas.iter().find(|replica| replica.id.0 == job.remove);
    let (verb, node) = match &job.add {
        Some(add) => ("add a", NodeId(add.node)),
        None => ("remove its", removed()?.node),
    };
    Some(TimelineEvent {
        shards: vec![job.shard],
        nodes: vec![node.0],
        reason: job_reason(job),
        ..event(job.started_at_ms, "shard.replicas", format!("{shard} started to {verb} replica on {node}"))
    })
}

/// The IDs that the events of a migration mention.
struct MigrationSubject {
    id: MigrationId,
    shard: ShardId,
    from: NodeId,
    to: NodeId,
}

impl MigrationSubject {
    fn new(job: &JobRecord, migration: &Migration) -> MigrationSubject {
        let [from, to] =
            [&migration.source, &migration.target].map(|it| NodeId(it.as_ref().map_or(0, |it| it.node)));
        MigrationSubject { id: MigrationId(job.id), shard: ShardId(job.shard), from, to }
    }

    fn event(&self, at_ms: u64, kind: &str, what: &str, user: &str) -> TimelineEvent {
        TimelineEvent {
            shards: vec![self.shard.0],
            nodes: vec![self.from.0, self.to.0],
            migration: self.id.0,
            user: user.to_owned(),
            ..event(at_ms, kind, format!("{} {what}", self.id))
        }
    }

    fn cut_over(&self, at_ms: u64) -> TimelineEvent {
        self.event(
            at_ms,
            "migration.finished",
            &format!("moved {} from {} to {}", self.shard, self.from, self.to),
            "",
        )
    }
}

fn migration_events(
    earlier: Option<&JobRecord>,
    job: &JobRecord,
    migration: &Migration,
    changed_at_ms: u64,
) -> Vec<TimelineEvent> {
    let subject = MigrationSubject::new(job, migration);
    let MigrationSubject { shard, from, to, .. } = subject;
    let mut events = Vec::new();
    if earlier.is_none() {
        let what = format!("started to move {shard} from {from} to {to}");
        let started = subject.event(job.started_at_ms, "migration.started", &what, &job.requested_by);
        events.push(TimelineEvent { reason: job_reason(job), ..started });
    }
    let earlier = earlier.and_then(|job| job.migration.clone()).unwrap_or_default();
    if earlier.cut_over_at_ms == 0 && migration.cut_over_at_ms != 0 {
        events.push(subject.cut_over(migration.cut_over_at_ms));
    }
    let (kind, what) = match (earlier.direction(), migration.direction()) {
        (before, now) if before == now => return events,
        (_, Direction::Paused) => ("migration.paused", "was paused".to_owned()),
        (Direction::Paused, Direction::Forward) => ("migration.resumed", "was resumed".to_owned()),
        (_, Direction::Undo) => ("migration.undone", format!("was undone, to move {shard} back to {from}")),
        _ => return events,
    };
    let (at_ms, user) = job.last_action.as_ref().map_or((changed_at_ms, ""), |it| (it.at_ms, &it.user));
    events.push(subject.event(at_ms, kind, &what, user));
    events
}

/// `job` is the last state of the migration that this node has seen.
fn migration_end_event(job: &JobRecord, record: &MigrationRecord) -> Option<TimelineEvent> {
    let (seen, ended) = (job.migration.as_ref()?, record.migration.as_ref()?);
    let (subject, at_ms) = (MigrationSubject::new(job, ended), record.ended_at_ms);
    Some(match record.end() {
        MigrationEnd::EndDone if seen.cut_over_at_ms != 0 => return None,
        MigrationEnd::EndDone => {
            subject.cut_over(if ended.cut_over_at_ms == 0 { at_ms } else { ended.cut_over_at_ms })
        }
        MigrationEnd::EndUndone => subject.event(
            at_ms,
            "migration.finished",
            &format!("moved {} back to {}", subject.shard, subject.from),
            "",
        ),
        MigrationEnd::EndRolledBack => {
            // A rollback that the cluster decided on has a reason, and a cancellation has none.
            let is_cancelled = seen.direction() == Direction::Back && ended.because.is_empty();
            let user = job.last_action.as_ref().filter(|_| is_cancelled).map_or("", |it| &it.user);
            TimelineEvent {
                reason: ended.because.clone(),
                ..subject.event(at_ms, "migration.canceled", "was rolled back", user)
            }
        }
        MigrationEnd::EndFailed | MigrationEnd::EndUnspecified => TimelineEvent {
            reason: ended.because.clone(),
            ..subject.event(at_ms, "migration.failed", "failed", "")
        },
    })
}

/// A problem that a node observes at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// A description, which stays the same while the problem lasts.
    pub text: String,
    /// Whether the problem makes data unavailable.
    pub is_failure: bool,
    /// The affected shard, if any.
    pub shard: Option<ShardId>,
    /// The affected node, if any.
    pub node: Option<NodeId>,
}

/// Turns repeated observations of problems into alerts with a start and an end.
#[derive(Debug, Default)]
pub struct AlertTracker(BTreeMap<String, TimelineEvent>);

impl AlertTracker {
    /// Takes all current problems, most important first. Returns the open alerts and those that have just ended.
    pub fn observe(&mut self, now_ms: u64, problems: Vec<Problem>) -> Vec<TimelineEvent> {
        let mut earlier = std::mem::take(&mut self.0);
        for Problem { text, is_failure, shard, node } in problems.into_iter().take(ALERTS_MAX) {
            let at_ms = earlier.remove(&text).map_or(now_ms, |known| known.at_ms);
            let alert = TimelineEvent {
                shards: shard.iter().map(|shard| shard.0).collect(),
                nodes: node.iter().map(|node| node.0).collect(),
                alert: Some(Alert { is_failure, until_ms: now_ms, is_open: true }),
                ..event(at_ms, "alert", text.clone())
            };
            self.0.insert(text, alert);
        }
        let ended = earlier.into_values().map(|event| TimelineEvent {
            alert: event.alert.map(|alert| Alert { is_open: false, ..alert }),
            ..event
        });
        let has_lasted =
            |event: &TimelineEvent| event.until_ms().saturating_sub(event.at_ms) >= ALERT_AFTER_MS;
        ended.chain(self.0.values().cloned()).filter(has_lasted).collect()
    }
}

impl TimelineEvent {
    /// The last time at which an alert was observed, or the time of any other event.
    pub fn until_ms(&self) -> u64 {
        self.alert.map_or(self.at_ms, |alert| alert.until_ms)
    }

    /// Whether the event is an alert whose problem lasts.
    pub fn is_open(&self) -> bool {
        self.alert.is_some_and(|alert| alert.is_open)
    }

    /// Whether the event is a new leader of a user shard. One restart can cause thousands of them.
    pub fn is_leader_change(&self) -> bool {
        self.kind == LEADER_KIND && self.shards != [ShardId::META.0]
    }

    /// Closes an alert that its node no longer confirms.
    pub fn expire(&mut self, now_ms: u64) {
        if let Some(alert) = &mut self.alert {
            alert.is_open &= now_ms.saturating_sub(alert.until_ms) <= ALERT_EXPIRES_MS;
        }
    }

    /// Whether `kind` is the event's kind, or the part of it before the dot.
    pub fn has_kind(&self, kind: &str) -> bool {
        self.kind.strip_prefix(kind).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

/// Keeps the newest of the events that are added, without duplicates. Events are ordered by time and then by text.
#[derive(Debug)]
pub struct NewestEvents {
    limit: usize,
    events: BTreeMap<(u64, String), TimelineEvent>,
}

impl NewestEvents {
    /// Creates an empty collection that keeps at most `limit` events.
    pub fn new(limit: usize) -> NewestEvents {
        NewestEvents { limit, events: BTreeMap::new() }
    }

    /// Adds an event. Of two copies, the one that names a user, was confirmed later or has ended is kept.
    pub fn add(&mut self, event: TimelineEvent) {
        let key = (event.at_ms, event.text.clone());
        let detail = |event: &TimelineEvent| (!event.user.is_empty(), event.until_ms(), !event.is_open());
        if self.events.get(&key).is_none_or(|known| detail(known) < detail(&event)) {
            self.events.insert(key, event);
        }
        if self.events.len() > self.limit {
            self.events.pop_first();
        }
    }

    /// Returns the events, newest first.
    pub fn into_vec(self) -> Vec<TimelineEvent> {
        self.events.into_values().rev().collect()
    }
}

impl Extend<TimelineEvent> for NewestEvents {
    fn extend<I: IntoIterator<Item = TimelineEvent>>(&mut self, events: I) {
        events.into_iter().for_each(|event| self.add(event));
    }
}

#[cfg(test)]
mod tests;

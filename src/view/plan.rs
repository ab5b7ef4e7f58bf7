//! View models of migration plans: the dry run with its estimated cost, and the progress of an applied plan.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::PlanRecord;
use nodenomad_net::wire::{Plan, PlannedChange};

use super::humanize;
use super::migration::MigrationView;

/// The copy rate assumed for a node that has no rate limit, in bytes per second.
const ASSUMED_BYTES_PER_S: u64 = 100 << 20;
/// The overhead of a move in addition to copying, in seconds. Each of its stages is polled a few times per
/// second.
const MOVE_OVERHEAD_S: f64 = 2.0;

/// A plan, as it is displayed.
#[derive(Debug, PartialEq, Serialize)]
pub struct PlanView {
    /// A fingerprint of the current placement. The plan can be applied only while the placement is unchanged.
    pub made_for: String,
    /// The changes, in execution order.
    pub changes: Vec<ChangeView>,
    /// The disk space of each node that receives a replica.
    pub room: Vec<DiskSpaceView>,
    /// Total number of bytes to copy.
    pub bytes: u64,
    /// The estimated duration, in seconds.
    pub seconds: u64,
    /// The planner's reasons. They also cover splits and leadership transfers, which are not among the changes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sentences: Vec<String>,
}

/// A replica that is moved, added or removed.
#[derive(Debug, PartialEq, Serialize)]
pub struct ChangeView {
    pub shard: u64,
    /// `None` if a replica is added.
    pub source: Option<u64>,
    /// `None` if a replica is removed.
    pub target: Option<u64>,
    pub bytes: u64,
    /// Number of voters that can fail at any point during the change without making the shard unavailable.
    pub may_fail: u64,
    pub reason: String,
}

/// The disk space of a node that receives replicas.
#[derive(Debug, PartialEq, Serialize)]
pub struct DiskSpaceView {
    pub node: u64,
    pub needed_bytes: u64,
    /// The free space, excluding the reserve.
    pub free_bytes: u64,
}

/// The progress of a plan.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PlanProgress {
    /// The plan's ID, or 0 if the plan had no moves and was never sent to the cluster.
    pub plan: u64,
    pub moves: u64,
    /// Number of moves that have cut over or were abandoned.
    pub moved: u64,
    #[serde(rename = "under_way")]
    pub in_progress: u64,
    /// `running`, `stopping`, `done` or `stopped`.
    pub state: &'static str,
    /// The reason why the remaining moves are not executed.
    pub reason: Option<String>,
    pub started_at_ms: u64,
    pub ended_at_ms: Option<u64>,
}

impl PlanView {
    pub fn new(plan: &Plan) -> PlanView {
        let some = |node: u64| Some(node).filter(|node| *node != 0);
        let change = |change: &PlannedChange| ChangeView {
            shard: change.shard,
            source: some(change.from_node),
            target: some(change.to_node),
            bytes: change.bytes,
            may_fail: change.margin,
            reason: change.reason.clone(),
        };
        let disk_space = plan.room.iter().map(|disk_space| DiskSpaceView {
            node: disk_space.node,
            needed_bytes: disk_space.needed_bytes,
            free_bytes: disk_space.free_bytes,
        });
        PlanView {
            made_for: plan.made_for.clone(),
            changes: plan.changes.iter().map(change).collect(),
            room: disk_space.collect(),
            bytes: plan.changes.iter().map(|change| change.bytes).sum(),
            seconds: estimate_seconds(plan),
            sentences: Vec::new(),
        }
    }

    /// Describes what gets worse if the plan is executed.
    pub fn warnings(&self) -> Vec<String> {
        let short = self.room.iter().filter(|space| space.needed_bytes > space.free_bytes);
        let mut warnings: Vec<String> = short.map(DiskSpaceView::summary).collect();
        let shards = |has: fn(&ChangeView) -> bool| {
            let shards: BTreeSet<u64> =
                self.changes.iter().filter(|change| has(change)).map(|change| change.shard).collect();
            let first = ShardId(*shards.first()?);
            Some(if shards.len() == 1 { first.to_string() } else { format!("{} shards", shards.len()) })
        };
        if let Some(shards) = shards(|change| change.target.is_none()) {
            warnings.push(format!("{shards} will have one replica fewer"));
        }
        if let Some(shards) = shards(|change| change.may_fail == 0) {
            warnings.push(format!("one node failure during the change makes {shards} unavailable"));
        }
        warnings
    }

    /// Returns a one-line summary of the plan.
    pub fn summary(&self) -> String {
        let count = self.changes.len();
        let (noun, bytes) = (if count == 1 { "change" } else { "changes" }, humanize::size(self.bytes));
        format!("{count} {noun}, {bytes} to copy, about {}", humanize::format_duration(self.seconds * 1000))
    }
}

impl DiskSpaceView {
    /// Compares the needed space with the free space.
    pub fn summary(&self) -> String {
        let (node, short) = (NodeId(self.node), self.needed_bytes > self.free_bytes);
        let (needed, free) = (humanize::size(self.needed_bytes), humanize::size(self.free_bytes));
        let verdict = if short { ": not enough" } else { "" };
        format!("{node} needs {needed} and has {free} available{verdict}")
    }
}

/// Estimates the duration: the time for the busiest node to copy all that it sends and receives, plus a fixed
/// overhead for each round of concurrent moves.
fn estimate_seconds(plan: &Plan) -> u64 {
    let per_s = if plan.bytes_per_s == 0 { ASSUMED_BYTES_PER_S } else { plan.bytes_per_s };
    let mut busy: BTreeMap<u64, u64> = BTreeMap::new();
    for change in plan.changes.iter().filter(|change| change.to_node != 0) {
        for node in [change.from_node, change.to_node] {
            *busy.entry(node).or_default() += change.bytes;
        }
    }
    let copying = busy.values().max().copied().unwrap_or(0) as f64 / per_s as f64;
    let rounds = plan.changes.len().div_ceil(plan.concurrent.max(1) as usize);
    (copying + rounds as f64 * MOVE_OVERHEAD_S).ceil() as u64
}

impl PlanProgress {
    pub fn new(plan: &PlanRecord, moving: &[MigrationView]) -> PlanProgress {
        let in_progress = unsettled(plan, moving).len() as u64;
        let started = plan.moves.iter().filter(|planned| planned.migration != 0).count() as u64;
        let (moves, moved) = (plan.moves.len() as u64, started - in_progress.min(started));
        // The cluster refuses the next plan until it has recorded the end of this one, shortly after the last move.
        let has_ended = moves == 0 || (plan.ended_at_ms != 0 && in_progress == 0);
        let state = match (plan.stopped.is_empty(), has_ended) {
            (true, true) => "done",
            (true, false) => "running",
            (false, true) => "stopped",
            (false, false) => "stopping",
        };
        PlanProgress {
            plan: plan.id,
            moves,
            moved,
            in_progress,
            state,
            reason: Some(plan.stopped.clone()).filter(|reason| !reason.is_empty()),
            started_at_ms: plan.started_at_ms,
            ended_at_ms: Some(plan.ended_at_ms).filter(|at| *at != 0),
        }
    }
}

/// Returns the moves of a plan that have started and have not yet cut over or rolled back.
pub fn unsettled(plan: &PlanRecord, moving: &[MigrationView]) -> Vec<MigrationView> {
    let started = plan.moves.iter().filter(|planned| planned.migration != 0 && !planned.over);
    let started: BTreeSet<u64> = started.map(|planned| planned.migration).collect();
    moving
        .iter()
        .filter(|migration| started.contains(&migration.id) && !migration.is_settled())
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::PlannedMove;
    use nodenomad_net::wire::{MigrationStatus, NodeDiskSpace};

    fn plan(changes: &[(u64, u64, u64, u64)]) -> Plan {
        let change = |(shard, from_node, to_node, bytes): &(u64, u64, u64, u64)| PlannedChange {
            shard: *shard,
            from_node: *from_node,
            to_node: *to_node,
            reason: "drain".to_owned(),
            bytes: *bytes,
            margin: 1,
        };
        Plan {
            changes: changes.iter().map(change).collect(),
            room: vec![NodeDiskSpace { node: 4, free_bytes: 1 << 30, needed_bytes: 2 << 30 }],
            bytes_per_s: 0,
            concurrent: 8,
            made_for: String::new(),
        }
    }

    #[test]
    fn plan_warns_about_disk_space_and_lost_redundancy() {
        let mut risky = plan(&[(1, 2, 4, 2 << 30), (2, 2, 0, 0), (3, 2, 0, 0)]);
        risky.changes[0].margin = 0;
        let expected = [
            "n4 needs 2.0 GiB and has 1.0 GiB available: not enough",
            "2 shards will have one replica fewer",
            "one node failure during the change makes s1 unavailable",
        ];
        assert_eq!(PlanView::new(&risky).warnings(), expected);
        assert!(PlanView::new(&Plan { room: Vec::new(), ..plan(&[(1, 2, 4, 1)]) }).warnings().is_empty());
    }

    #[test]
    fn plan_estimates_its_duration() {
        assert_eq!(PlanView::new(&plan(&[])).seconds, 0);
        assert_eq!(PlanView::new(&plan(&[(1, 2, 4, 0)])).seconds, 2);
        let many: Vec<_> = (0..9).map(|shard| (shard, 2, 4, 200 << 20)).collect();
        assert_eq!(PlanView::new(&plan(&many)).seconds, 18 + 4, "nine times two seconds, and two rounds");
        let slow = Plan { bytes_per_s: 10 << 20, ..plan(&[(1, 2, 4, 200 << 20)]) };
        assert_eq!(PlanView::new(&slow).seconds, 22);
    }

    fn moving(id: u64, state: &str) -> MigrationView {
        MigrationView::new(&MigrationStatus { id, state: state.to_owned(), ..MigrationStatus::default() })
    }

    fn record(stopped: &str, migrations: &[(u64, bool)]) -> PlanRecord {
        let planned = |(migration, over): &(u64, bool)| PlannedMove {
            migration: *migration,
            over: *over,
            ..PlannedMove::default()
        };
        let moves = migrations.iter().map(planned).collect();
        PlanRecord { id: 3, moves, stopped: stopped.to_owned(), ..PlanRecord::default() }
    }

    #[test]
    fn move_counts_as_done_after_its_cutover() {
        let all = [moving(1, "done"), moving(2, "running"), moving(3, "waiting"), moving(9, "running")];
        let view = |plan: &PlanRecord| {
            let view = PlanProgress::new(plan, &all);
            (view.moved, view.in_progress, view.state)
        };
        assert_eq!(view(&record("", &[(1, false), (2, false), (3, false), (0, false)])), (1, 2, "running"));
        assert_eq!(view(&record("why", &[(1, false), (2, false), (0, false)])), (1, 1, "stopping"));
        let stopped = record("why", &[(1, false), (0, false)]);
        assert_eq!(view(&stopped), (1, 0, "stopping"));
        assert_eq!(view(&PlanRecord { ended_at_ms: 1, ..stopped }), (1, 0, "stopped"));
        let done = record("", &[(1, false), (7, true)]);
        assert_eq!(view(&done), (2, 0, "running"));
        assert_eq!(view(&PlanRecord { ended_at_ms: 1, ..done }), (2, 0, "done"));
    }
}

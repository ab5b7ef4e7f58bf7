//! The activity list: work in progress, the planner's notes and the cluster's events in one order.
//!
//! The meta leader reports migrations, plans and jobs, with their progress. The events come from the files of all
//! members, so they remain after an election and without a quorum.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use nodenomad_model::id::{MigrationId, NodeId, PlanId, ShardId};
use nodenomad_model::reports::state::MigrationState;
use nodenomad_model::wire::{PlanRecord, TimelineEvent};
use nodenomad_net::wire::{BalanceNote, ShardJob};

use super::escape;
use super::humanize::{counted, datetime, format_duration, short_size};
use super::jobs::JobView;
use super::migration::MigrationView;
use super::plan::PlanProgress;
use super::severity::Severity;

pub use super::migration::Control;

/// The kinds of timeline events that stand for shard jobs, each with the kind of its job.
const EVENT_KINDS: [(&str, &str); 3] =
    [("migration.started", "migration"), ("shard.split", "split"), ("shard.merged", "merge")];

/// One row of the activity list.
#[derive(Clone, Debug, PartialEq)]
pub struct Activity {
    /// Identifies the row from one poll to the next.
    pub id: u64,
    /// The name that commands use, such as `m7`, or else the kind, such as `split`.
    pub name: String,
    pub text: String,
    pub state: String,
    pub severity: Severity,
    /// The user who has started the activity. Empty if there is none, or if the user is unknown.
    pub user: String,
    /// Why the activity was started. Empty if unknown.
    pub reason: String,
    /// The current step or the result. Empty if there is none.
    pub detail: String,
    pub progress: Option<Progress>,
    pub started_at_ms: Option<u64>,
    pub shard: Option<u64>,
    pub migration: Option<u64>,
    /// A suggested command.
    pub hint: String,
    /// The actions that apply now, each with its command line.
    pub controls: Vec<(Control, String)>,
    group: Group,
    /// The source and the target of a migration.
    nodes: Option<(NodeId, NodeId)>,
}

/// The progress of a stage whose total is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub stage: String,
    pub done: u64,
    pub total: u64,
    /// A short figure that follows the bar.
    pub label: String,
    pub bytes_per_s: u64,
    pub seconds_left: Option<u64>,
}

/// The parts of the list, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Unfinished,
    InUndoWindow,
    Alert,
    Finished,
}

/// What the list is made from.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sources<'a> {
    pub now_ms: u64,
    pub migrations: &'a [MigrationView],
    pub plans: &'a [PlanRecord],
    pub jobs: &'a [JobView],
    pub shard_jobs: &'a [ShardJob],
    pub events: &'a [TimelineEvent],
    pub notes: &'a [BalanceNote],
}

impl Activity {
    fn new(name: String, key: impl Hash, text: String, state: &str) -> Activity {
        let (severity, group) = match state {
            "done" => (Severity::Good, Group::Finished),
            "failed" => (Severity::Bad, Group::Finished),
            "rolled_back" | "undone" | "cancelled" | "forgotten" | "ended" => {
                (Severity::Warning, Group::Finished)
            }
            "running" | "queued" | "undoing" | "planned" => (Severity::Busy, Group::Unfinished),
            _ => (Severity::Warning, Group::Unfinished),
        };
        Activity {
            id: BuildHasherDefault::<DefaultHasher>::default().hash_one((&name, key)),
            name,
            text,
            state: state.replace('_', " "),
            severity,
            user: String::new(),
            reason: String::new(),
            detail: String::new(),
            progress: None,
            started_at_ms: None,
            shard: None,
            migration: None,
            hint: String::new(),
            controls: Vec::new(),
            group,
            nodes: None,
        }
    }

    /// The command line of an action, if the action applies now.
    pub fn command(&self, control: Control) -> Option<&str> {
        self.controls.iter().find(|(known, _)| *known == control).map(|(_, command)| command.as_str())
    }

    /// The question that confirms an action.
    pub fn question(&self, control: Control) -> String {
        let Activity { name, text, .. } = self;
        let verb = control.name()[..1].to_uppercase() + &control.name()[1..];
        let Some((shard, (source, target))) = self.shard.map(ShardId).zip(self.nodes) else {
            return format!("{verb} {name} ({text})?");
        };
        match control {
            Control::Pause | Control::Resume => format!("{verb} {name}, which moves {shard} to {target}?"),
            Control::Cancel => format!("{verb} {name} and keep {shard} on {source}?"),
            Control::Undo => format!("{verb} {name} and move {shard} back to {source}?"),
        }
    }

    /// Whether the row contains `filter`, which must be in lower case.
    pub fn matches(&self, filter: &str) -> bool {
        let texts = [&self.name, &self.text, &self.state, &self.user, &self.reason, &self.detail];
        let stage = self.progress.as_ref().map(|progress| &progress.stage);
        filter.is_empty() || texts.into_iter().chain(stage).any(|text| text.to_lowercase().contains(filter))
    }

    pub fn is_unfinished(&self) -> bool {
        self.group == Group::Unfinished
    }
}

pub(crate) fn list(sources: Sources<'_>) -> Vec<Activity> {
    // The leader's report replaces the event of the same job, because it has the planner's reason.
    let shard_jobs = sources.events.iter().filter_map(job_of_event).chain(sources.shard_jobs.iter().cloned());
    let shard_jobs: BTreeMap<(u64, u64), ShardJob> =
        shard_jobs.map(|job| ((job.shard, job.started_at_ms), job)).collect();
    let migrations = sources.migrations.iter();
    let mut all: Vec<Activity> =
        migrations.map(|it| of_migration(it, shard_jobs.get(&(it.shard, it.started_at_ms)))).collect();
    all.extend(shard_jobs.values().filter_map(of_shard_job));
    all.extend(sources.plans.iter().map(|plan| of_plan(plan, sources.migrations)));
    all.extend(sources.jobs.iter().map(|job| of_data_job(job, sources.now_ms)));
    all.extend(sources.notes.iter().map(of_note));
    let has_row = |event: &TimelineEvent| {
        event.has_kind("shard.split")
            || event.has_kind("shard.merged")
            || (event.has_kind("job") && !sources.jobs.is_empty())
            || sources.migrations.iter().any(|it| it.id == event.migration)
    };
    all.extend(sources.events.iter().filter(|event| !has_row(event)).map(of_event));
    all.sort_by_key(|it| (it.group, Reverse(it.started_at_ms)));
    let started = sources.events.iter().filter_map(|it| Some(((*it.shards.first()?, it.at_ms), &it.user)));
    let users: BTreeMap<(u64, u64), &String> = started.filter(|(_, user)| !user.is_empty()).collect();
    // Several notes can have one subject, and a selection needs distinct IDs.
    let mut repeats: BTreeMap<u64, u64> = BTreeMap::new();
    for activity in &mut all {
        let repeat = *repeats.entry(activity.id).and_modify(|count| *count += 1).or_default();
        activity.id ^= repeat;
        if let Some(user) = activity.shard.zip(activity.started_at_ms).and_then(|start| users.get(&start)) {
            activity.user.clone_from(user);
        }
        for text in [&mut activity.text, &mut activity.user, &mut activity.reason, &mut activity.detail] {
            *text = one_line(text);
        }
        if let Some((_, command)) = activity.controls.first() {
            activity.hint.clone_from(command);
        }
    }
    all
}

/// Escapes a text for a line of a terminal. The keys in it are escaped already, so backslashes stay.
pub fn one_line(text: &str) -> String {
    escape::value(text.as_bytes()).replace('\n', "\\n").replace('\t', "\\t")
}

/// The text of an event for a terminal, with the duration of an alert.
pub fn describe(event: &TimelineEvent) -> String {
    let text = one_line(&event.text);
    match event.alert {
        Some(alert) if alert.is_open => format!("{text} (ongoing)"),
        Some(alert) => format!(
            "{text} (for {})",
            format_duration(alert.until_ms.saturating_sub(event.at_ms) / 1000 * 1000)
        ),
        None => text,
    }
}

fn of_event(event: &TimelineEvent) -> Activity {
    let state = match event.kind.as_str() {
        "alert" if event.is_open() => "ongoing",
        "alert" => "ended",
        "migration.failed" => "failed",
        _ => "done",
    };
    let name = match event.migration {
        0 => one_line(event.kind.split('.').next().unwrap_or_default()),
        id => MigrationId(id).to_string(),
    };
    let row = Activity::new(name, (event.at_ms, &event.text), describe(event), state);
    let is_failure = event.alert.is_some_and(|alert| alert.is_open && alert.is_failure);
    Activity {
        user: event.user.clone(),
        reason: event.reason.clone(),
        severity: if is_failure { Severity::Bad } else { row.severity },
        started_at_ms: Some(event.at_ms),
        hint: format!("nomad events --since {}", datetime(event.at_ms)),
        group: if event.is_open() { Group::Alert } else { Group::Finished },
        ..row
    }
}

fn requested_by(user: &str) -> Option<String> {
    (!user.is_empty()).then(|| format!("requested by {user}"))
}

fn job_of_event(event: &TimelineEvent) -> Option<ShardJob> {
    Some(ShardJob {
        kind: EVENT_KINDS.iter().find(|(kind, _)| event.kind == *kind)?.1.to_owned(),
        shard: *event.shards.first()?,
        other: *event.shards.last()?,
        started_at_ms: event.at_ms,
        reason: requested_by(&event.user).unwrap_or_else(|| event.reason.clone()),
        ..ShardJob::default()
    })
}

fn of_migration(view: &MigrationView, job: Option<&ShardJob>) -> Activity {
    let id = MigrationId(view.id);
    let [source, target] = [view.source, view.target].map(NodeId);
    let text = format!("move {} {source}→{target}", ShardId(view.shard));
    let row = Activity::new(id.to_string(), view.id, text, view.state.word());
    let (done, total) = view.progress();
    let command = |control: &Control| (*control, format!("nomad migrate {} {id}", control.name()));
    let can_undo = view.state == MigrationState::Done && view.undo_left_ms > 0;
    Activity {
        reason: job.map(|job| job.reason.clone()).unwrap_or_default(),
        detail: view.reason.clone().unwrap_or_default(),
        progress: (!view.is_settled()).then(|| Progress {
            stage: view.stage.to_string(),
            done,
            total,
            label: view.digests.map_or_else(|| short_size(view.bytes_total), |_| format!("{done}/{total}")),
            bytes_per_s: view.bytes_per_s,
            seconds_left: view.seconds_left,
        }),
        started_at_ms: Some(view.started_at_ms),
        shard: Some(view.shard),
        migration: Some(view.id),
        hint: format!("nomad migrate show {id}"),
        controls: Control::allowed(view).iter().map(command).collect(),
        group: if can_undo { Group::InUndoWindow } else { row.group },
        nodes: Some((source, target)),
        ..row
    }
}

/// Omits migrations, which have their own status, and other changes of replicas once they have ended.
fn of_shard_job(job: &ShardJob) -> Option<Activity> {
    let shard = ShardId(job.shard);
    let (name, text) = match job.kind.as_str() {
        "split" => ("split", format!("split {} off {shard}", ShardId(job.other))),
        "merge" => ("merge", format!("merge {} into {shard}", ShardId(job.other))),
        _ if job.step.is_empty() => return None,
        "add" => ("replica", format!("add {shard} to {}", NodeId(job.other))),
        "remove" => ("replica", format!("remove {shard} from {}", NodeId(job.other))),
        "voters" => ("replica", format!("change the voters of {shard}")),
        _ => return None,
    };
    let outcome = if job.is_rolled_back { "rolled_back" } else { "done" };
    let state = if job.step.is_empty() { outcome } else { "running" };
    Some(Activity {
        reason: job.reason.clone(),
        detail: job.step.clone(),
        started_at_ms: Some(job.started_at_ms),
        shard: Some(job.shard),
        hint: format!("nomad why shard {shard}"),
        ..Activity::new(name.to_owned(), (job.shard, job.started_at_ms), text, state)
    })
}

fn of_plan(plan: &PlanRecord, migrations: &[MigrationView]) -> Activity {
    let id = PlanId(plan.id);
    let PlanProgress { moves, moved, state, .. } = PlanProgress::new(plan, migrations);
    let is_unfinished = matches!(state, "running" | "stopping");
    let stop = (state == "running").then(|| (Control::Cancel, format!("nomad migrate stop {id}")));
    Activity {
        user: plan.requested_by.clone(),
        reason: requested_by(&plan.requested_by).unwrap_or_default(),
        detail: plan.stopped.clone(),
        progress: is_unfinished.then(|| fraction("moving", moved, moves)),
        started_at_ms: Some(plan.started_at_ms).filter(|ms| *ms != 0),
        hint: "nomad migrate plans".to_owned(),
        controls: stop.into_iter().collect(),
        group: if is_unfinished { Group::Unfinished } else { Group::Finished },
        ..Activity::new(
            id.to_string(),
            plan.id,
            format!("plan of {}", counted(moves, "move", "moves")),
            state,
        )
    }
}

fn of_data_job(job: &JobView, now_ms: u64) -> Activity {
    let id = job.id;
    let halt = match job.state {
        // The restoring command drives this job itself.
        _ if job.kind == "backup_restore" => None,
        "queued" | "running" => Some(Control::Pause),
        "paused" | "stopped" => Some(Control::Resume),
        _ => None,
    };
    let reversal = if job.is_unfinished() { Control::Cancel } else { Control::Undo };
    let controls = halt.into_iter().chain(job.can_undo_at(now_ms).then_some(reversal));
    let total = job.total.filter(|total| job.done <= *total);
    Activity {
        user: job.user.clone().unwrap_or_default(),
        reason: job.user.as_deref().and_then(requested_by).unwrap_or_default(),
        detail: job.error.clone().unwrap_or_else(|| job.progress()),
        progress: job.phase.zip(total).map(|(phase, total)| fraction(phase, job.done, total)),
        started_at_ms: Some(job.started_at_ms),
        hint: format!("nomad job show {id}"),
        controls: controls.map(|it| (it, format!("nomad job {} {id}", it.name()))).collect(),
        ..Activity::new(format!("job {id}"), id, job.description.clone(), job.state)
    }
}

fn fraction(stage: &str, done: u64, total: u64) -> Progress {
    let label = format!("{}%", done.saturating_mul(100) / total.max(1));
    Progress { stage: stage.to_owned(), done, total, label, ..Progress::default() }
}

fn of_note(note: &BalanceNote) -> Activity {
    let node = NodeId(note.node);
    let state = if note.needs_nodes.is_some() { "blocked" } else { "planned" };
    Activity {
        reason: note.text.clone(),
        shard: Some(note.shard).filter(|shard| *shard != 0),
        hint: format!("nomad why node {node}"),
        group: Group::Alert,
        ..Activity::new("balance".to_owned(), (note.node, note.shard), format!("relieve {node}"), state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::Alert;
    use nodenomad_net::wire::MigrationStatus;

    #[test]
    fn all_kinds_are_listed_once_with_reasons_and_commands() {
        let status = MigrationStatus {
            id: 7,
            shard: 1,
            started_at_ms: 30,
            state: "paused".into(),
            ..Default::default()
        };
        let event = |kind: &str, at_ms, user: &str| TimelineEvent {
            kind: kind.into(),
            at_ms,
            shards: vec![1, 2],
            migration: if kind == "migration.started" { 7 } else { 0 },
            user: user.into(),
            ..TimelineEvent::default()
        };
        let events = [
            event("migration.started", 30, "ann"),
            event("shard.split", 20, ""),
            event("shard.merged", 10, "bob"),
            TimelineEvent { text: "a\x1b[2J".into(), ..event("setting.changed", 15, "cy\n") },
            TimelineEvent {
                alert: Some(Alert { is_open: true, ..Alert::default() }),
                ..event("alert", 1, "")
            },
            event("job.started", 2, ""),
        ];
        let split = ShardJob {
            reason: "n1 is busy".into(),
            step: "splitting".into(),
            ..job_of_event(&events[1]).unwrap()
        };
        let job = |id, until_ms| JobView {
            id,
            state: "done",
            ended_at_ms: Some(5),
            can_undo: true,
            error: Some("a\x1b\n".into()),
            undo_until_ms: Some(until_ms),
            ..JobView::default()
        };
        let all = list(Sources {
            now_ms: 50,
            migrations: &[MigrationView::new(&status)],
            jobs: &[job(3, 51), job(4, 50)],
            shard_jobs: &[split],
            events: &events,
            ..Sources::default()
        });
        let rows: Vec<String> =
            all.iter().map(|it| format!("{}|{}|{}|{}", it.name, it.state, it.reason, it.hint)).collect();
        let expected = [
            "m7|paused|requested by ann|nomad migrate resume m7",
            "split|running|n1 is busy|nomad why shard s1",
            "alert|ongoing||nomad events --since 1970-01-01T00:00:00.001Z",
            "setting|done||nomad events --since 1970-01-01T00:00:00.015Z",
            "merge|done|requested by bob|nomad why shard s1",
            "job 3|done||nomad job undo 3",
            "job 4|done||nomad job show 4",
        ];
        assert_eq!(rows, expected);
        assert_eq!(all[5].detail, r"a\x1b\n");
        assert_eq!([&all[0].user, &all[3].user, &all[3].text], ["ann", r"cy\n", r"a\x1b[2J"]);
        assert_eq!(
            [Control::Pause, Control::Cancel].map(|it| all[0].command(it)),
            [None, Some("nomad migrate cancel m7")]
        );
    }
}

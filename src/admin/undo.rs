//! Finds a user's last change that can still be undone: a migration, a plan, a data job or a setting.
//!
//! The cluster's own records name the user of each change, so the result is the same on every machine.

use nodenomad_client::{self as client, Client};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{MigrationId, NodeId, PlanId, ShardId};
use nodenomad_model::metadata::setting_undo;
use nodenomad_model::wire::{Direction, PlanRecord, SettingChange};
use nodenomad_view::humanize::counted;
use nodenomad_view::jobs::JobView;
use nodenomad_view::metadata;
use nodenomad_view::migration::{Control, MigrationView};

use super::error::{Error, ErrorKind};
use super::jobs::{self, Reversal};
use super::plans;

const FAILED: &str = "cannot find the last change";
/// A setting is offered for this many milliseconds. After that, the user is unlikely to mean it.
const SETTING_WINDOW_MS: u64 = 24 * 3600 * 1000;

/// A change, and how to revert it.
pub struct Offer {
    pub at_ms: u64,
    pub change: String,
    /// What the steps do, as a phrase that starts with a verb.
    pub effect: String,
    pub steps: Vec<Step>,
}

/// One command of an undo.
pub enum Step {
    StopPlan(PlanId),
    Migration(MigrationId, Control),
    Job(u64, Reversal),
    /// Restores a value, or the default, if the setting still has this version.
    Setting {
        name: String,
        value: Option<String>,
        version: u64,
    },
}

impl Step {
    /// The equivalent command line.
    pub fn command(&self) -> String {
        match self {
            Step::StopPlan(id) => format!("nomad migrate stop {id}"),
            Step::Migration(id, control) => format!("nomad migrate {} {id}", control.name()),
            Step::Job(id, Reversal::Undo) => format!("nomad job undo {id}"),
            Step::Job(id, Reversal::Cancel) => format!("nomad job cancel {id}"),
            Step::Setting { name, value: Some(value), .. } => format!("nomad config set {name} {value}"),
            Step::Setting { name, value: None, .. } => format!("nomad config reset {name}"),
        }
    }
}

/// Returns the newest change of `user` that can be undone. Changes nothing.
pub async fn last_change(client: &Client, user: &str, now_ms: u64) -> Result<Offer, Error> {
    let (mut offers, because) = match cluster_changes(client, user, now_ms).await {
        Err(error) if matches!(error.cluster_error(), Some(client::Error::Forbidden(_))) => {
            (Vec::new(), "no job that can still be undone, and needs `monitor` to find other changes")
        }
        offers => (offers?, "no migration, job or change of a setting that can still be undone"),
    };
    let jobs = jobs::list(client).await?;
    offers.extend(
        jobs.iter().filter(|job| job.user.as_deref() == Some(user) && job.can_undo_at(now_ms)).map(of_job),
    );
    offers.into_iter().max_by_key(|offer| offer.at_ms).ok_or_else(|| {
        Error::new(ErrorKind::Missing, "nothing to undo")
            .because(format!("the user {user} has {because}"))
            .hint("nomad job ls; to revert ordinary writes, see nomad restore --help")
    })
}

async fn cluster_changes(client: &Client, user: &str, now_ms: u64) -> Result<Vec<Offer>, Error> {
    let failed = |error| Error::cluster(FAILED, error);
    let records = metadata::shard_jobs(client).await.map_err(failed)?;
    let (plans, migrations) = plans::records(client).await?;
    let mut moves: Vec<(u64, Offer)> = records
        .iter()
        .filter(|job| job.requested_by == user)
        .filter_map(|job| {
            let view = migrations.iter().find(|view| view.id == job.id)?;
            Some((job.id, of_migration(view, job.migration.as_ref()?.direction())?))
        })
        .collect();
    let mut offers = Vec::new();
    for plan in plans.iter().filter(|plan| plan.requested_by == user) {
        let planned = moves.extract_if(.., |(id, _)| plan.moves.iter().any(|it| it.migration == *id));
        offers.extend(of_plan(plan, planned.flat_map(|(_, offer)| offer.steps).collect()));
    }
    offers.extend(moves.into_iter().map(|(_, offer)| offer));
    let setting = of_setting(&client.config().await.map_err(failed)?.changes, user);
    offers.extend(setting.filter(|offer| now_ms.saturating_sub(offer.at_ms) < SETTING_WINDOW_MS));
    Ok(offers)
}

fn of_migration(view: &MigrationView, direction: Direction) -> Option<Offer> {
    let id = MigrationId(view.id);
    let shard = ShardId(view.shard);
    let source = NodeId(view.source);
    let (control, effect) = match direction {
        _ if Control::allowed(view).contains(&Control::Undo) => {
            (Control::Undo, format!("move {shard} back to {source}"))
        }
        Direction::Forward | Direction::Paused if !view.is_settled() => {
            (Control::Cancel, format!("discard the copy, and keep {shard} on {source}"))
        }
        _ => return None,
    };
    let change = format!("migration {id}: move {shard} from {source} to {}", NodeId(view.target));
    Some(Offer { at_ms: view.started_at_ms, change, effect, steps: vec![Step::Migration(id, control)] })
}

/// `steps` revert those moves of the plan that can still be reverted.
fn of_plan(plan: &PlanRecord, mut steps: Vec<Step>) -> Option<Offer> {
    let id = PlanId(plan.id);
    let started = plan.moves.iter().filter(|planned| planned.migration != 0).count();
    let mut effect =
        format!("revert {} of {}", steps.len(), counted(started, "started move", "started moves"));
    if plan.ended_at_ms == 0 && plan.stopped.is_empty() {
        steps.insert(0, Step::StopPlan(id));
        effect.insert_str(0, "stop the plan, and ");
    }
    let change = format!("plan {id}: {}", counted(plan.moves.len(), "move", "moves"));
    (!steps.is_empty()).then_some(Offer { at_ms: plan.started_at_ms, change, effect, steps })
}

fn of_job(job: &JobView) -> Offer {
    let (reversal, action) = match job.is_unfinished() {
        true => (Reversal::Cancel, "end the job and revert it"),
        false => (Reversal::Undo, "revert the job"),
    };
    Offer {
        at_ms: job.started_at_ms,
        change: format!("job {}: {} ({})", job.id, job.description, job.progress()),
        effect: format!("{action}, except for keys written since"),
        steps: vec![Step::Job(job.id, reversal)],
    }
}

fn of_setting(changes: &[SettingChange], user: &str) -> Option<Offer> {
    let change = setting_undo::last_undoable(changes, user)?;
    let name = change.name.clone();
    let version = changes.iter().rfind(|later| later.name == name)?.stamp;
    let (old, new) = change.shown_values();
    Some(Offer {
        at_ms: Timestamp(change.stamp).ms(),
        change: format!("set {name} to {}", new.as_deref().unwrap_or("its default")),
        effect: format!("set {name} back to {}", old.as_deref().unwrap_or("its default")),
        steps: vec![Step::Setting { name, value: old, version }],
    })
}

//! `nomad job`: lists, follows and controls the data jobs of the cluster.

pub mod follow;

use std::ffi::OsString;

use clap::Subcommand;
use nodenomad_admin::Outcome;
use nodenomad_admin::jobs::{self, JobOptions, Reversal};
use nodenomad_client::Client;
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::jobs::data_job::RestoreChoice;
use nodenomad_model::jobs::data_job::wire::Range;
use nodenomad_view::escape::JsonKey;
use nodenomad_view::humanize::{count, datetime};
use nodenomad_view::jobs::{JobView, key_name};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::restore_args::{RestoreArgs, check_prefix};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use follow::{Follower, JobArgs};

/// Follow, pause and undo bulk changes
///
/// Flushes, deletions by prefix, schema changes, drops and restores run as jobs
/// in the cluster, and continue if their command is killed.
#[derive(Debug, Subcommand)]
#[command(verbatim_doc_comment)]
pub enum Job {
    /// List the jobs, oldest first
    Ls,
    /// Show a job's progress or result
    Show {
        /// ID of the job
        id: u64,
        /// List the keys that the job left unchanged because other clients wrote them
        #[arg(long)]
        kept: bool,
    },
    /// Show a job's progress until it ends or halts; exit code 1 unless it completes
    #[command(add = crate::input::effect::ReadOnly)]
    Watch {
        /// ID of the job
        id: u64,
    },
    /// Halt a job; its keys stay reserved
    Pause {
        /// ID of the job
        id: u64,
    },
    /// Continue a paused or stopped job
    Resume {
        /// ID of the job
        id: u64,
    },
    /// End an unfinished job, and undo what it has changed
    Cancel(Revert),
    /// Revert a complete job; keys that were written since stay as they are
    Undo(Revert),
    /// End a job and keep its changes; it can no longer be undone
    Forget {
        /// ID of the job
        id: u64,
    },
}

#[derive(Debug, Default, clap::Args)]
pub struct Revert {
    /// ID of the job
    id: u64,

    /// Also revert the keys that other clients have written since
    #[arg(long)]
    overwrite: bool,

    /// Return once the undo has started
    #[arg(long)]
    detach: bool,

    /// Count the keys and name the conflicts, and change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Restore only keys with this prefix
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,

    #[command(flatten)]
    keys: RestoreArgs,

    #[command(flatten)]
    naming: KeyArgs,
}

#[derive(Serialize)]
struct KeptKey {
    #[serde(flatten)]
    key: JsonKey,
    database: u8,
}

impl Job {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, client) = (global.ui(), session::connect(global).await?);
        let outcome = match self {
            Job::Ls => return list(&ui, &jobs::list(&client).await?),
            Job::Show { id, kept: true } => return list_kept_keys(&ui, &client, id).await,
            Job::Show { id, .. } => return show(&ui, &jobs::find(&client, id).await?),
            Job::Watch { id } => return watch(&ui, &client, id).await,
            Job::Pause { id } => jobs::pause(&client, id).await?,
            Job::Resume { id } => jobs::resume(&client, id).await?,
            Job::Cancel(revert) => revert.run(&ui, &client, Reversal::Cancel).await?,
            Job::Undo(revert) => revert.run(&ui, &client, Reversal::Undo).await?,
            Job::Forget { id } => {
                let job = jobs::find(&client, id).await?;
                if !ui.confirm(&format!(
                    "Forget job {id} ({}), and keep its changes permanently?",
                    job.description
                ))? {
                    return Ok(Exit::No);
                }
                jobs::forget(&client, id).await?
            }
        };
        ui.after_write().summarize(&outcome, &outcome.result, outcome.result.id.to_string())?;
        Ok(Exit::Done)
    }
}

impl Revert {
    pub fn of(id: u64) -> Revert {
        Revert { id, ..Revert::default() }
    }

    pub async fn run(
        &self,
        ui: &Ui,
        client: &Client,
        reversal: Reversal,
    ) -> Result<Outcome<JobView>, Failure> {
        check_prefix(self.prefix.as_ref(), self.keys.all, "reverted")?;
        let follower = Follower::new(ui, client, JobArgs { detach: self.detach, no_undo: false });
        let mut choice = RestoreChoice { dry_run: self.dry_run, ..self.keys.choice(&self.naming)? };
        if let Some(prefix) = self.prefix.as_ref().filter(|prefix| !prefix.is_empty()) {
            choice.ranges.push(Range::new(&self.naming.prefix(prefix)?));
        }
        let revert = async |options: &JobOptions<'_>| {
            let chosen = JobOptions { choice: Some(&choice), ..*options };
            jobs::revert(client, self.id, reversal, self.overwrite, &chosen).await
        };
        Ok(follower.run(revert).await?)
    }
}

fn list(ui: &Ui, jobs: &[JobView]) -> CommandResult {
    if jobs.is_empty() && !ui.is_json() {
        ui.note("the cluster has no jobs");
        return Ok(Exit::Done);
    }
    let row = |job: &JobView| {
        let undo = if job.can_undo { "yes" } else { "no" };
        vec![
            job.id.to_string(),
            job.state.to_owned(),
            job.progress(),
            undo.to_owned(),
            job.description.clone(),
        ]
    };
    ui.list(jobs, &[">ID", "STATE", "PROGRESS", "UNDO", "JOB"], row, |job| job.id.to_string())?;
    Ok(Exit::Done)
}

fn show(ui: &Ui, job: &JobView) -> CommandResult {
    ui.show(job, || details(job), || job.state.to_owned())?;
    Ok(Exit::Done)
}

fn details(job: &JobView) -> String {
    let id = job.id;
    let undo = match (job.undone_by, job.undo_until_ms, &job.undo_obstacle) {
        (Some(undo), ..) => Some(format!("in progress as job {undo}")),
        (_, Some(until_ms), _) => Some(format!("until {}, with nomad job undo {id}", datetime(until_ms))),
        (.., Some(obstacle)) => Some(format!("not possible: {obstacle}")),
        _ => job.can_undo.then(|| format!("with nomad job cancel {id}")),
    };
    let fields = [
        ("job", Some(format!("{id}: {}", job.description))),
        ("state", Some(job.state.to_owned())),
        ("progress", job.phase.map(|_| job.progress())),
        ("user", job.user.clone()),
        ("started", Some(datetime(job.started_at_ms))),
        ("ended", job.ended_at_ms.map(datetime)),
        ("changed", Some(count(job.changed))),
        ("kept", job.kept_warning()),
        ("undo", undo),
        ("error", job.error.clone()),
    ];
    let examples = job.examples.iter().map(|example| ("", Some(example.clone())));
    let warnings = job.warnings.iter().map(|warning| ("warning", Some(warning.clone())));
    let lines = fields
        .into_iter()
        .chain(examples)
        .chain(warnings)
        .filter_map(|(name, value)| Some(format!("{name:<9} {}", value?)));
    lines.collect::<Vec<_>>().join("\n")
}

async fn list_kept_keys(ui: &Ui, client: &Client, id: u64) -> CommandResult {
    let print = |key: Key| match ui.is_json() {
        true => {
            let kept = KeptKey {
                key: JsonKey::new(key.name()),
                database: key.database().map_or(0, Database::number),
            };
            ui.line(&crate::output::ui::json(&kept, false))
        }
        false => ui.line(&key_name(&key)),
    };
    jobs::kept_keys(client, id, |keys| keys.into_iter().try_for_each(print)).await?;
    Ok(Exit::Done)
}

async fn watch(ui: &Ui, client: &Client, id: u64) -> CommandResult {
    let follower = Follower::new(ui, client, JobArgs::default());
    let job = follower.run(async |options| jobs::watch(client, id, options.progress).await).await?;
    show(ui, &job)?;
    Ok(if matches!(job.state, "done" | "undone") { Exit::Done } else { Exit::No })
}

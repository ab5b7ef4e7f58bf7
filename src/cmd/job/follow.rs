//! What all commands that start a data job share: their options, the progress bar, Ctrl-C, and the note on undo.

use std::time::Duration;

use parking_lot::Mutex;

use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use nodenomad_admin::Outcome;
use nodenomad_admin::jobs::{self, JobOptions};
use nodenomad_backup::restore::Lease;
use nodenomad_client::Client;
use nodenomad_view::jobs::JobView;

/// How long an interrupted command tries to pause or end its job.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The job that the current command waits for. Ctrl-C drops the command, so the job is paused from outside.
static AWAITED: Mutex<Option<(Client, u64)>> = Mutex::new(None);
/// The same for a restore from a backup, which cannot pause.
static LEASE: Mutex<Option<Lease>> = Mutex::new(None);

/// The options of a command that runs as a job.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct JobArgs {
    /// Return once the job has started; see nomad job
    #[arg(long)]
    pub detach: bool,

    /// Keep no history for nomad job undo
    #[arg(long)]
    pub no_undo: bool,
}

/// Shows the progress of a command's job.
pub struct Follower<'a> {
    ui: &'a Ui,
    client: &'a Client,
    args: JobArgs,
    /// The user has already agreed to give up unfinished changes of the schema.
    pub has_confirmed: bool,
    bar: Mutex<Option<(&'static str, Progress)>>,
}

impl<'a> Follower<'a> {
    pub fn new(ui: &'a Ui, client: &'a Client, args: JobArgs) -> Follower<'a> {
        Follower { ui, client, args, has_confirmed: false, bar: Mutex::default() }
    }

    /// Runs an operation with the options that report to the terminal.
    pub async fn run<T>(self, operation: impl AsyncFnOnce(&JobOptions<'_>) -> T) -> T {
        let options = JobOptions {
            detach: self.args.detach,
            no_undo: self.args.no_undo,
            expected_keys: None,
            written_until: None,
            choice: None,
            supersedes: &|jobs| self.confirm_superseding(jobs),
            started: &|job, has_attached| self.start(job, has_attached),
            progress: &|job| self.show(job),
        };
        let result = operation(&options).await;
        *AWAITED.lock() = None;
        result
    }

    fn confirm_superseding(&self, blockers: &[JobView]) -> bool {
        let list: Vec<String> = blockers
            .iter()
            .map(|job| format!("Job {} is {}: {}.", job.id, job.state, job.description))
            .collect();
        let question = format!("{} Give that up, and keep its changes permanently?", list.join(" "));
        self.has_confirmed && jobs::are_schema_jobs(blockers) || self.ui.confirm(&question).unwrap_or(false)
    }

    fn start(&self, job: &JobView, has_attached: bool) {
        if has_attached {
            self.ui.note(&format!("attached to job {}, which an earlier command has started", job.id));
        }
        if !self.args.detach {
            *AWAITED.lock() = Some((self.client.clone(), job.id));
        }
    }

    fn show(&self, job: &JobView) {
        let mut bar = self.bar.lock();
        bar.take_if(|(shown, _)| Some(*shown) != job.phase);
        let Some(phase) = job.phase else { return };
        let start = || (phase, Progress::start(self.ui, phase, Unit::Keys, job.total));
        bar.get_or_insert_with(start).1.set_position(job.done);
    }
}

/// Sets the lease that Ctrl-C releases.
pub fn release_if_interrupted(lease: Option<Lease>) {
    *LEASE.lock() = lease;
}

/// Pauses the job of a command that Ctrl-C has ended. The job of a restore from a backup ends instead.
pub async fn pause_interrupted(ui: &Ui) {
    let lease = LEASE.lock().take();
    if let Some(lease) = lease {
        ui.note("interrupted; the same command with --overwrite resumes the restore");
        // After a failure, the lease expires.
        let _ = tokio::time::timeout(PAUSE_TIMEOUT, lease.release()).await;
    }
    let Some((client, id)) = AWAITED.lock().take() else { return };
    match tokio::time::timeout(PAUSE_TIMEOUT, jobs::pause(&client, id)).await {
        Ok(Ok(paused)) => {
            ui.note(&format!("interrupted; {}, and nomad job cancel {id} undoes it", paused.summary))
        }
        _ => ui.note(&format!("interrupted; job {id} may not have paused, see nomad job show {id}")),
    }
}

/// If the command has detached, prints its job as the result.
pub fn show_detached<T>(ui: &Ui, outcome: &Outcome<T>) -> Option<CommandResult> {
    let job = outcome.job.as_ref().filter(|job| job.is_unfinished())?;
    let shown = ui.after_write().summarize(outcome, job, job.id.to_string());
    ui.note(&format!("nomad job watch {} follows it", job.id));
    Some(shown.map(|()| Exit::Done))
}

/// Tells the user how to undo the command.
pub fn note_undo<T>(ui: &Ui, outcome: &Outcome<T>) {
    if let Some(note) = outcome.job.as_ref().and_then(|job| job.undo_note()) {
        ui.note(&note);
    }
}

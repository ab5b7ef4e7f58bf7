//! `nomad restore --from history`: restores keys from the cluster's MVCC history.

use std::time::Duration;

use nodenomad_admin::jobs::{self, JobOptions};
use nodenomad_backup::history_restore::{DefinitionPolicy, HistoryRestore, HistoryRestoreProgress};
use nodenomad_backup::run_report::{RunKind, RunReporter};
use nodenomad_client::Effects;
use nodenomad_client::schema::SchemaError;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::data_job::wire::{Range, RestoreHistory};
use nodenomad_model::jobs::data_job::{JobKind, RestoreChoice, RestoreReport};
use nodenomad_model::reason::Reason;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_view::escape;
use nodenomad_view::jobs::JobView;
use serde::Serialize;
use tokio::time::Instant;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::time_arg::{TimeArg, cluster_time};
use crate::job::follow::{Follower, JobArgs, note_undo, show_detached};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

/// The result of a restore or of its dry run.
#[derive(Serialize)]
struct HistoryRestoreReport {
    dry_run: bool,
    ts: u64,
    ts_text: String,
    keys: u64,
    put_back: u64,
    removed: u64,
    transactions: u64,
    duration_ms: u64,
    job: Option<u64>,
    report: RestoreReport,
}

#[derive(Clone, Copy)]
pub struct Options<'a> {
    pub choice: &'a RestoreChoice,
    pub dry_run: bool,
    pub replace_definitions: bool,
    pub freeze: bool,
    pub job: JobArgs,
}

/// Previews the restore, asks for confirmation unless `--yes` was given, and runs it.
pub async fn run(global: &Global, range: KeyRange, when: TimeArg, options: Options<'_>) -> CommandResult {
    let ui = global.ui();
    let client = session::connect(global).await?;
    let now = cluster_time(&client).await?;
    let at = when.at(now);
    if at > now {
        return Err(Failure::usage(format!("{} is in the future", format::datetime(at.ms())))
            .because(format!("the cluster's time is {}", format::datetime(now.ms())))
            .hint("the same command with --at -3m for three minutes ago"));
    }
    let restore = |dry_run| HistoryRestore {
        client: client.clone(),
        range: range.clone(),
        at,
        dry_run,
        rng: Rng::system(),
    };
    if options.dry_run {
        let checked = jobs::check(&client, job_kind(&restore(false), options), Some(options.choice)).await;
        ui.warn_all(&checked.or_fail(|| failed(at))?);
    }
    let mut seen = Vec::new();
    if options.dry_run || !global.yes {
        let (report, outcome) = preview(&ui, &restore(true), options).await?;
        if outcome.report.blocked > 0 && !options.choice.is_per_key() {
            return Err(refusal(at, &outcome.report.conflicts));
        }
        ui.warn_all(&outcome.warnings);
        if options.dry_run || !has_changes(&outcome) {
            ui.show(&report, || page(&report, &outcome), || report.put_back.to_string())?;
            return Ok(Exit::Done);
        }
        ui.note(&page(&report, &outcome));
        let question = match options.choice.is_per_key() && report.removed == 0 {
            true => "Restore the old values?",
            false => "Restore the old values, and remove the keys created since then?",
        };
        if !ui.confirm(question)? {
            return Ok(Exit::No);
        }
        seen = outcome.warnings;
    }
    run_as_job(&ui, &restore(false), options, &seen).await
}

/// Makes the dry run, in this process.
async fn preview(
    ui: &Ui,
    restore: &HistoryRestore,
    options: Options<'_>,
) -> Result<(HistoryRestoreReport, HistoryRestoreProgress), Failure> {
    let mut progress = Progress::start(ui, "comparing", Unit::Keys, None);
    let policy =
        if options.replace_definitions { DefinitionPolicy::Replace } else { DefinitionPolicy::Create };
    let mut outcome = HistoryRestoreProgress::default();
    let report = |done: &HistoryRestoreProgress| progress.set_position(done.keys);
    let result = restore.run_with(policy, options.choice.clone(), &mut outcome, report).await;
    outcome.warnings.extend(outcome.report.warning());
    let duration = progress.finish();
    result.or_fail(|| failed(restore.at)).map_err(super::with_conflict_hint)?;
    Ok((HistoryRestoreReport::new(restore, &outcome, duration), outcome))
}

async fn run_as_job(
    ui: &Ui,
    restore: &HistoryRestore,
    options: Options<'_>,
    seen: &[String],
) -> CommandResult {
    let (client, started) = (&restore.client, Instant::now());
    let reporter = (!options.job.detach).then(|| start_reporter(restore));
    let run = async |job: &JobOptions<'_>| {
        let progress = |view: &JobView| {
            (job.progress)(view);
            reporter.iter().for_each(|reporter| reporter.set_progress(0, None, view.done));
        };
        jobs::run(
            client,
            job_kind(restore, options),
            &JobOptions { progress: &progress, choice: Some(options.choice), ..*job },
            &Effects::default(),
        )
        .await
    };
    let result = Follower::new(ui, client, options.job).run(run).await;
    let conflicts = match &result {
        Err(SchemaError::Rows { examples, .. }) => Some(examples.clone()),
        _ => None,
    };
    let result = result.map_err(|error| jobs::failure(&failed(restore.at), error));
    if let Some(reporter) = reporter {
        let error = result.as_ref().err().and_then(|error| error.cluster_error()).map(ToString::to_string);
        reporter.finish(error.or(conflicts.is_some().then(|| "a schema refuses a row".to_owned()))).await;
    }
    if let Some(conflicts) = conflicts {
        return Err(refusal(restore.at, &conflicts));
    }
    let is_partial =
        result.as_ref().is_err_and(|error| error.cluster_error().is_some_and(|it| it.partial().is_some()));
    let outcome = result.map_err(|error| with_hint(error.into(), restore.at, is_partial))?.except(seen);
    if let Some(shown) = show_detached(ui, &outcome) {
        return shown;
    }
    let counts = outcome.result.counts();
    let restored = counts.changed - counts.deleted;
    let basic = RestoreReport { restored, removed: counts.deleted, ..RestoreReport::default() };
    let done = HistoryRestoreProgress {
        report: counts.report.unwrap_or(basic),
        keys: counts.read,
        restored,
        removed: counts.deleted,
        transactions: counts.transactions,
        definitions: outcome
            .result
            .has_defined
            .then(|| "restore definitions".to_owned())
            .into_iter()
            .collect(),
        warnings: outcome.result.warnings.clone(),
        examples: Vec::new(),
    };
    let report = HistoryRestoreReport {
        job: Some(outcome.result.id),
        ..HistoryRestoreReport::new(restore, &done, started.elapsed())
    };
    ui.warn_all(&outcome.warnings);
    ui.after_write().show(&report, || summary(&report, &done), || report.put_back.to_string())?;
    if has_changes(&done) {
        note_undo(ui, &outcome);
    }
    Ok(Exit::Done)
}

impl HistoryRestoreReport {
    fn new(
        restore: &HistoryRestore,
        done: &HistoryRestoreProgress,
        duration: Duration,
    ) -> HistoryRestoreReport {
        HistoryRestoreReport {
            dry_run: restore.dry_run,
            ts: restore.at.0,
            ts_text: restore.at.to_string(),
            keys: done.keys,
            put_back: done.restored,
            removed: done.removed,
            transactions: done.transactions,
            duration_ms: duration.as_millis() as u64,
            job: None,
            report: done.report.clone(),
        }
    }
}

fn job_kind(restore: &HistoryRestore, Options { replace_definitions, freeze, .. }: Options<'_>) -> JobKind {
    let range = Some(Range::new(&restore.range));
    JobKind::RestoreHistory(RestoreHistory { range, at: restore.at.0, replace_definitions, freeze })
}

/// Has the exit code with which a node refuses such rows in the first page.
fn refusal(at: Timestamp, conflicts: &[String]) -> Failure {
    Failure::usage(failed(at)).because(conflicts.join("; ")).hint(super::PER_KEY_HINT)
}

fn start_reporter(restore: &HistoryRestore) -> RunReporter {
    RunReporter::start(
        &restore.client,
        Exec::Threads,
        Rng::system().number(),
        RunKind::Restore(restore.range.clone()),
        "",
    )
}

fn has_changes(outcome: &HistoryRestoreProgress) -> bool {
    outcome.restored + outcome.removed + outcome.report.renamed > 0 || !outcome.definitions.is_empty()
}

fn failed(at: Timestamp) -> String {
    format!("cannot restore the keys to their state at {}", format::datetime(at.ms()))
}

fn with_hint(failure: Failure, at: Timestamp, is_partial: bool) -> Failure {
    let is_conflict = matches!(
        failure.reason.as_deref(),
        Some(Reason::DuplicateValue { .. } | Reason::SchemaViolation { .. })
    );
    let policy = if is_conflict { " --on-conflict overwrite" } else { "" };
    match is_partial {
        true => failure
            .hint(format!("the same command with --at {at}{policy}, which restores the remaining keys")),
        false => super::with_conflict_hint(failure),
    }
}

/// Formats the preview of a restore, with the first affected keys.
fn page(report: &HistoryRestoreReport, outcome: &HistoryRestoreProgress) -> String {
    let (put_back, removed) = (format::count(report.put_back), format::count(report.removed));
    let at = format::datetime(Timestamp(report.ts).ms());
    if !has_changes(outcome) {
        let other = if outcome.warnings.is_empty() { "" } else { " else" };
        return format!("nothing{other} has changed since {at}");
    }
    let mut text = format!("as of {at}: {put_back} to restore, {removed} to remove");
    for change in &outcome.definitions {
        text += &format!("\n  {}", escape::cell(change.as_bytes()));
    }
    for example in &outcome.examples {
        let what = if example.is_removed { "remove " } else { "restore" };
        text += &format!("\n  {what}  {}", escape::short(&example.key, 60));
    }
    let omitted = report.put_back + report.removed - outcome.examples.len() as u64;
    if omitted > 0 {
        text += &format!("\n  and {} more", format::count(omitted));
    }
    text
}

fn summary(report: &HistoryRestoreReport, outcome: &HistoryRestoreProgress) -> String {
    if !has_changes(outcome) {
        return page(report, outcome);
    }
    let (put_back, removed) = (format::count(report.put_back), format::count(report.removed));
    let how = match outcome.transactions {
        0 | 1 => "in one transaction".to_owned(),
        more => format!("in {} transactions", format::count(more)),
    };
    format!(
        "restored {put_back}, removed {removed}, {how}, in {}",
        format::format_duration(report.duration_ms)
    )
}

//! `nomad restore --from history`: restores keys from the cluster's MVCC history.

use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::time_arg::{TimeArg, cluster_time};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use nodenomad_backup::history_restore::{HistoryRestore, HistoryRestoreProgress};
use nodenomad_backup::run_report::{RunKind, RunReporter};
use nodenomad_client::Client;
use nodenomad_model::key::KeyRange;
use nodenomad_model::time::Timestamp;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_tui::escape;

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
}

/// Previews the restore, asks for confirmation unless `--yes` was given, and runs it.
pub async fn run(global: &Global, range: KeyRange, when: TimeArg, dry_run: bool) -> CommandResult {
    let ui = global.ui();
    let client = session::connect(global).await?;
    let now = cluster_time(&client).await?;
    let at = when.at(now);
    if at > now {
        return Err(Failure::usage(format!("{} is in the future", format::datetime(at.ms())))
            .because(format!("the cluster's time is {}", format::datetime(now.ms())))
            .hint("the same command with --at -3m for three minutes ago"));
    }
    if dry_run || !global.yes {
        let (report, outcome) = restore_range(global, &client, range.clone(), at, true).await?;
        let is_needed = outcome.restored + outcome.removed > 0;
        if dry_run || !is_needed {
            ui.show(&report, || page(&report, &outcome), || report.put_back.to_string())?;
            return Ok(Exit::Done);
        }
        ui.note(&page(&report, &outcome));
        if !ui.confirm("Restore the old values, and remove the keys created since then?")? {
            return Ok(Exit::No);
        }
    }
    let (report, outcome) = restore_range(global, &client, range, at, false).await?;
    ui.after_write().show(&report, || summary(&report, &outcome), || report.put_back.to_string())?;
    Ok(Exit::Done)
}

async fn restore_range(
    global: &Global,
    client: &Client,
    range: KeyRange,
    at: Timestamp,
    dry_run: bool,
) -> Result<(HistoryRestoreReport, HistoryRestoreProgress), Failure> {
    let label = if dry_run { "comparing" } else { "restoring" };
    let mut progress = Progress::start(&global.ui(), label, Unit::Keys, None);
    let kind = RunKind::Restore(range.clone());
    let reporter =
        (!dry_run).then(|| RunReporter::start(client, Exec::Threads, Rng::system().number(), kind, ""));
    let restore = HistoryRestore { client: client.clone(), range, at, dry_run, rng: Rng::system() };
    let mut outcome = HistoryRestoreProgress::default();
    let result = restore
        .run(&mut outcome, |done| {
            progress.set_position(done.keys);
            reporter.iter().for_each(|reporter| reporter.set_progress(0, None, done.keys));
        })
        .await;
    let duration_ms = progress.finish().as_millis() as u64;
    if let Some(reporter) = reporter {
        reporter.finish(result.as_ref().err().map(ToString::to_string)).await;
    }
    let time = format::datetime(at.ms());
    let is_partial = result.as_ref().is_err_and(|error| error.partial().is_some());
    result.or_fail(|| format!("cannot restore the keys to their state at {time}")).map_err(|failure| {
        match is_partial {
            true => {
                failure.hint(format!("the same command with --at {at}, which restores the remaining keys"))
            }
            false => super::with_class_hint(failure),
        }
    })?;
    let HistoryRestoreProgress { keys, restored: put_back, removed, transactions, .. } = outcome;
    let report = HistoryRestoreReport {
        dry_run,
        ts: at.0,
        ts_text: at.to_string(),
        keys,
        put_back,
        removed,
        transactions,
        duration_ms,
    };
    Ok((report, outcome))
}

/// Formats the preview of a restore, with the first affected keys.
fn page(report: &HistoryRestoreReport, outcome: &HistoryRestoreProgress) -> String {
    let (put_back, removed) = (format::count(report.put_back), format::count(report.removed));
    let at = format::datetime(Timestamp(report.ts).ms());
    if report.put_back + report.removed == 0 {
        return format!("nothing has changed since {at}");
    }
    let mut text = format!("as of {at}: {put_back} to restore, {removed} to remove");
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
    if report.put_back + report.removed == 0 {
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

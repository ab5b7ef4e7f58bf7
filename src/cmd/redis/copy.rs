//! A single copy: checks it, asks before it deletes anything, writes the keys, and then runs the job that deletes.

use nodenomad_admin::Outcome;
use nodenomad_admin::jobs::{self, JobOptions};
use nodenomad_client::{Client, Effects};
use nodenomad_model::jobs::data_job::DataJob;
use nodenomad_model::wording::counted;
use nodenomad_redis::import::{Import, Plan, Source};

use super::failures::to_failure;
use super::report;
use crate::job::follow::{Follower, JobArgs, note_undo};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::interruption::InterruptionNotice;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

pub async fn run(ui: &Ui, client: &Client, import: &Import, source: &Source) -> CommandResult {
    let failed = |error| to_failure(&error, source, import);
    let mut progress = Progress::start(ui, "checking", Unit::Keys, None);
    let plan = import.plan(source, false, &mut |keys| progress.set_position(keys)).await.map_err(failed)?;
    let checking = progress.finish();
    if let Some(question) = question(&plan)
        && !ui.confirm(&question)?
    {
        return Ok(Exit::No);
    }
    let mut progress = Progress::start(ui, "copying", Unit::Keys, None);
    let mut notice = InterruptionNotice::new(
        ui,
        "the import may be partial; run it again with --overwrite to complete it",
    );
    let copied = import.copy(source, &plan, &mut |keys| progress.set_position(keys)).await;
    notice.text.take();
    let (mut copied, duration) = (copied.map_err(failed)?, checking + progress.finish());
    if !plan.needs_job {
        return report::copy(&ui.after_write(), &copied, None, duration);
    }
    let outcome = delete_missing(ui, client, import, &plan).await?;
    copied.deleted += outcome.result.counts().changed;
    copied.missing = Some(copied.deleted);
    ui.warn_all(&outcome.warnings);
    let exit = report::copy(&ui.after_write(), &copied, Some(outcome.result.id), duration)?;
    note_undo(ui, &outcome);
    Ok(exit)
}

/// `None` if the copy deletes nothing.
fn question(plan: &Plan) -> Option<String> {
    let (keys, libraries) = (plan.missing.keys, plan.missing_libraries.len() as u64);
    let permanent_keys = if plan.needs_job { plan.missing.without_history } else { keys };
    let all = report::keys_and_libraries(keys, libraries)?;
    let question = format!("Delete {all} that the source does not have?");
    Some(match report::keys_and_libraries(permanent_keys, libraries) {
        Some(permanent) => format!("No undo brings back {permanent}. {question}"),
        None => question,
    })
}

async fn delete_missing(
    ui: &Ui,
    client: &Client,
    import: &Import,
    plan: &Plan,
) -> Result<Outcome<DataJob>, Failure> {
    let (kind, until) = import.deletion_job();
    let delete = async |options: &JobOptions<'_>| {
        let options =
            JobOptions { expected_keys: Some(plan.missing.keys), written_until: Some(until), ..*options };
        jobs::run(client, kind, &options, &Effects::default()).await
    };
    Follower::new(ui, client, JobArgs::default()).run(delete).await.map_err(|error| {
        let what = format!("cannot delete {} after the copy", counted(plan.missing.keys, "key", "keys"));
        Failure::from(jobs::failure(&what, error)).after_changes()
    })
}

//! A single copy: checks it, asks before it deletes anything, writes the keys, and then runs the job that deletes.

use super::failures::to_failure;
use super::report;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::interruption::InterruptionNotice;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use nodenomad_redis::import::{Import, Plan, Source};

pub async fn run(ui: &Ui, import: &Import, source: &Source) -> CommandResult {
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
    report::copy(&ui.after_write(), &copied.map_err(failed)?, None, checking + progress.finish())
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

//! `nomad migrate apply`: executes a saved and reviewed migration plan unchanged.
//!
//! Ctrl-C stops only the watching, and the command says so. The size of the input is limited. Input that is
//! not in the format of `plan -o json` is rejected before the plan is submitted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nodenomad_admin::plans::{self, SavedPlan};
use nodenomad_client::Client;
use nodenomad_model::id::PlanId;
use nodenomad_model::jobs::job::plan::MOVES_MAX;
use nodenomad_model::wire::PlanRecord;
use nodenomad_model::wording::counted;
use nodenomad_view::plan::{PlanProgress, unsettled};

use super::bars::MigrationBars;
use crate::input::path_arg::path_parser;
use crate::input::signals::Signals;
use crate::input::source;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::{self, Format, Ui};

/// Maximum size of a plan file. It is far more than a plan with `MOVES_MAX` moves needs.
const PLAN_MAX_BYTES: u64 = 8 << 20;
/// Interval between status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Submits the plan in a file or on stdin, and watches it unless `detach` is set.
pub async fn run(ui: &Ui, client: &Client, file: &Path, detach: bool) -> CommandResult {
    let plan = read(file)?;
    if plan.changes.is_empty() {
        let view = PlanProgress::new(&PlanRecord::default(), &[]);
        ui.show(&view, || "the plan has no moves".to_owned(), String::new)?;
        return Ok(Exit::Done);
    }
    let view = ui.warned(plans::apply(client, plan).await?);
    let id = PlanId(view.plan);
    if detach {
        let text = || format!("{id} started; to follow it: nomad migrate plans, nomad migrate ls");
        ui.show(&view, text, || id.to_string())?;
        return Ok(Exit::Done);
    }
    watch(ui, client, id).await
}

/// Prints all plans that the cluster has a record of.
pub async fn list(ui: &Ui, client: &Client) -> CommandResult {
    let views = plans::list(client).await?;
    let header = ["ID", ">MOVES", ">MOVED", ">RUNNING", "STATE", "REASON"];
    let row = |view: &PlanProgress| {
        let reason = view.reason.clone().unwrap_or_default();
        let counts = [view.moves, view.moved, view.in_progress].map(|count| count.to_string());
        let [moves, moved, in_progress] = counts;
        vec![PlanId(view.plan).to_string(), moves, moved, in_progress, view.state.to_owned(), reason]
    };
    ui.list(&views, &header, row, |view| PlanId(view.plan).to_string())?;
    Ok(Exit::Done)
}

/// Stops a plan from starting further moves.
pub async fn stop(ui: &Ui, client: &Client, id: PlanId) -> CommandResult {
    let stopped = plans::stop(client, id).await?;
    ui.summarize(&stopped, &stopped.result, stopped.result.state.to_owned())?;
    Ok(Exit::Done)
}

fn read(file: &Path) -> Result<SavedPlan, Failure> {
    let shown = || format!("cannot read the plan in {}", file.display());
    let text = source::read(file, PLAN_MAX_BYTES + 1).or_fail(shown)?;
    if text.len() as u64 > PLAN_MAX_BYTES {
        return Err(
            Failure::usage(shown()).because(format!("the file is larger than {PLAN_MAX_BYTES} bytes"))
        );
    }
    let invalid = |because: String| {
        Failure::usage(shown()).because(because).hint("nomad migrate plan --drain NODE -o json > plan.json")
    };
    let plan: SavedPlan = serde_json::from_slice(&text).map_err(|error| invalid(error.to_string()))?;
    if plan.changes.len() > MOVES_MAX {
        return Err(invalid(format!("the plan has more than {MOVES_MAX} moves")));
    }
    Ok(plan)
}

/// Watches a plan until it has finished or stopped.
async fn watch(ui: &Ui, client: &Client, id: PlanId) -> CommandResult {
    let mut interrupt = Signals::interrupt()?;
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let mut bars = MigrationBars::start(ui);
    let mut last_reported = None;
    loop {
        tokio::select! {
            biased;
            _ = interrupt.next() => {
                bars.iter().for_each(MigrationBars::clear);
                ui.warn(&format!("{id} is still running: nomad migrate plans, nomad migrate stop {id}"));
                return Ok(Exit::Interrupted);
            }
            _ = ticker.tick() => {}
        }
        let still_running = |error| Failure::from(error).after_changes().hint("nomad migrate plans");
        let (all, moving) = plans::records(client).await.map_err(still_running)?;
        let plan = all.into_iter().find(|plan| plan.id == id.0).ok_or_else(|| {
            Failure::new(Exit::Unknown, format!("the cluster no longer has a record of {id}"))
                .hint("nomad migrate ls")
        })?;
        let view = PlanProgress::new(&plan, &moving);
        match &mut bars {
            Some(bars) => bars.draw(view.moved, view.moves, &unsettled(&plan, &moving)),
            None if last_reported.as_ref() != Some(&view) && ui.format() == Some(Format::Jsonl) => {
                ui.line(&ui::json(&view, false))?
            }
            None if last_reported.as_ref() != Some(&view) && ui.format() != Some(Format::Json) => {
                ui.note(&format!(
                    "{id}: {} of {} moved, {} in progress",
                    view.moved, view.moves, view.in_progress
                ));
            }
            None => {}
        }
        if matches!(view.state, "done" | "stopped") {
            bars.iter().for_each(MigrationBars::clear);
            return report_result(ui, &view);
        }
        last_reported = Some(view);
    }
}

fn report_result(ui: &Ui, view: &PlanProgress) -> CommandResult {
    let id = PlanId(view.plan);
    if view.state == "stopped" {
        let because = view.reason.clone().unwrap_or_default();
        let what = format!("{id} stopped after {} of {}", view.moved, counted(view.moves, "move", "moves"));
        return Err(Failure::new(Exit::No, what)
            .because(because)
            .hint("nomad migrate ls, then create a new plan"));
    }
    if ui.format() != Some(Format::Jsonl) {
        ui.show(
            view,
            || format!("{id} is done: {}", counted(view.moved, "move", "moves")),
            || view.state.to_owned(),
        )?;
    }
    Ok(Exit::Done)
}

/// The arguments of `nomad migrate apply`.
#[derive(Debug, clap::Args)]
pub struct Apply {
    /// File with the output of `nomad migrate plan ... -o json`; `-` reads from stdin
    #[arg(value_name = "PLAN", value_parser = path_parser())]
    pub file: PathBuf,
    /// Start the plan and return without watching it
    #[arg(long)]
    pub detach: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_plan_files_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("plan.json");
        let move_count = |text: &str| {
            std::fs::write(&file, text).unwrap();
            read(&file).map(|plan| plan.changes.len()).map_err(|failure| failure.exit)
        };
        let change = r#"{"shard":1,"source":2,"target":3,"bytes":1,"may_fail":1,"reason":"drain"}"#;
        assert_eq!(move_count(&format!(r#"{{"made_for":"x","changes":[{change}]}}"#)), Ok(1));
        for nonsense in ["", "{", "[]", r#"{"changes":[]}"#, "\u{0}"] {
            assert_eq!(move_count(nonsense), Err(Exit::Usage), "{nonsense:?}");
        }
        let missing = read(&dir.path().join("none")).map_err(|failure| failure.exit);
        assert!(missing.is_err());
    }
}

//! Progress output for one migration: two lines on a terminal, otherwise one line per change, or one event
//! per line with `-o jsonl`.
//!
//! Ctrl-C stops only the watching, and the command says so. Every stage is reported, even one that started
//! and finished between two polls. The last output is the outcome.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use indicatif::{ProgressBar, ProgressDrawTarget};
use nodenomad_admin::migrations::{self, Control};
use nodenomad_client::Client;
use nodenomad_model::id::MigrationId;
use nodenomad_model::jobs::job::migration::Stage;
use nodenomad_model::reports::state::MigrationState;
use tokio::time::Instant;

use super::view::{MigrationView, stages};
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::progress::{self, LabelPosition};
use crate::output::ui::{self, Format, Ui};

/// Interval between status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait after the cutover for the measurement of client latency.
const IMPACT_WAIT: Duration = Duration::from_secs(3);
/// Number of polls between two events that report only progress.
const POLLS_PER_EVENT: u32 = 5;

/// The point at which watching stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchUntil {
    /// The shard's placement is final, unless the migration is undone.
    Served,
    /// The migration has finished completely, including cleanup.
    Over,
}

/// Watches a migration and converts its outcome to an exit code.
pub async fn until_finished(
    ui: &Ui,
    client: &Client,
    initial: MigrationView,
    until: WatchUntil,
) -> CommandResult {
    let Some(view) = watch(ui, client, initial, until).await? else { return Ok(Exit::Interrupted) };
    match view.state {
        MigrationState::Done => Ok(Exit::Done),
        MigrationState::Failed => Err(failed(&view)),
        _ => Ok(Exit::No),
    }
}

/// Cancels or undoes a migration, and watches it. Fails with exit code 1 if it was too late to roll back.
pub async fn roll_back(ui: &Ui, client: &Client, id: MigrationId, action: Control) -> CommandResult {
    let initial = ui.warned(migrations::control(client, id, action).await?);
    let Some(view) = watch(ui, client, initial, WatchUntil::Served).await? else {
        return Ok(Exit::Interrupted);
    };
    match view.state {
        MigrationState::RolledBack | MigrationState::Undone => Ok(Exit::Done),
        MigrationState::Failed => Err(failed(&view)),
        _ => Err(Failure::new(Exit::No, format!("{id} was not rolled back"))
            .because("the cutover happened before the request arrived")
            .hint(format!("nomad migrate undo {id}"))),
    }
}

/// The error for a migration that ended without either completing or rolling back.
fn failed(view: &MigrationView) -> Failure {
    let failure = Failure::new(Exit::Unknown, format!("{} failed", MigrationId(view.id)));
    failure.because(view.reason.clone().unwrap_or_default()).hint(format!("nomad shard show s{}", view.shard))
}

/// Watches a migration and returns its final state, or `None` if the user pressed ctrl-C.
async fn watch(
    ui: &Ui,
    client: &Client,
    initial: MigrationView,
    until: WatchUntil,
) -> Result<Option<MigrationView>, Failure> {
    let id = MigrationId(initial.id);
    let mut interrupt = Signals::interrupt()?;
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let mut reporter = ProgressReporter::start(ui);
    let mut view = initial;
    let mut settled = None;
    loop {
        let ended = match until {
            WatchUntil::Served if view.is_settled() && view.is_awaiting_latency_after() => {
                settled.get_or_insert_with(Instant::now).elapsed() >= IMPACT_WAIT
            }
            WatchUntil::Served => view.is_settled(),
            WatchUntil::Over => view.is_over(),
        };
        reporter.report(&view, ended)?;
        if ended {
            reporter.end(&view)?;
            return Ok(Some(view));
        }
        tokio::select! {
            biased;
            _ = interrupt.next() => {
                reporter.clear();
                ui.warn(&format!("{id} is still running: nomad migrate show {id} --watch, nomad migrate cancel {id}"));
                return Ok(None);
            }
            _ = ticker.tick() => {}
        }
        let found = migrations::find(client, id).await.map_err(Failure::from);
        view = found.map_err(|failure| failure.after_changes().hint(format!("nomad migrate show {id}")))?;
        if reporter.bar.is_some() {
            view = migrations::with_digests(client, view).await;
        }
    }
}

/// Reports the progress of a migration.
struct ProgressReporter {
    ui: Ui,
    bar: Option<ProgressBar>,
    previous: Option<MigrationView>,
    polls: u32,
    /// When the migration was seen to settle. `None` if it had settled before the first report.
    settled_at_ms: Option<u64>,
}

impl ProgressReporter {
    fn start(ui: &Ui) -> ProgressReporter {
        let is_visible = ui.stderr_is_terminal() && !ui.is_quiet() && !ui.is_json();
        let bar = is_visible.then(|| {
            let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr());
            bar.with_style(progress::style(LabelPosition::Above))
        });
        ProgressReporter { ui: ui.clone(), bar, previous: None, polls: 0, settled_at_ms: None }
    }

    /// Reports a change of stage or state immediately, and other progress periodically. Prints nothing with
    /// `-o json`, whose output must be a single document.
    fn report(&mut self, view: &MigrationView, last: bool) -> Result<(), Failure> {
        self.polls += 1;
        if view.is_settled() && self.previous.as_ref().is_some_and(|previous| !previous.is_settled()) {
            self.settled_at_ms =
                SystemTime::now().duration_since(UNIX_EPOCH).ok().map(|since| since.as_millis() as u64);
        }
        let same = |previous: &MigrationView| {
            (&previous.stage, &previous.state, &previous.reason) == (&view.stage, &view.state, &view.reason)
        };
        let changed = !self.previous.as_ref().is_some_and(same);
        if let Some(bar) = &self.bar {
            bar.set_prefix(stages(view));
            let (done, total) = view.progress();
            bar.set_length(total);
            bar.set_position(done);
            bar.set_message(progress_text(view));
        } else if self.ui.format() == Some(Format::Jsonl) {
            let passed = self.previous.as_ref().map_or(Vec::new(), |previous| passed_stages(previous, view));
            for view in &passed {
                self.ui.line(&ui::json(view, false))?;
            }
            if changed || last || self.polls.is_multiple_of(POLLS_PER_EVENT) {
                self.ui.line(&ui::json(view, false))?;
            }
        } else if changed && !last && self.ui.format() != Some(Format::Json) {
            self.ui.note(&format!("{} {}: {}", MigrationId(view.id), view.stage, progress_text(view)));
        }
        self.previous = Some(view.clone());
        Ok(())
    }

    /// Reports the outcome.
    fn end(&self, view: &MigrationView) -> Result<(), Failure> {
        self.clear();
        if self.ui.format() == Some(Format::Jsonl) {
            return Ok(()); // the last event already reported the outcome
        }
        self.ui.show(view, || view.summary(self.settled_at_ms), || view.state.to_string())
    }

    fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Returns the stages that a migration passed through between two polls. Returns none for a rollback, which
/// skips stages.
fn passed_stages(before: &MigrationView, now: &MigrationView) -> Vec<MigrationView> {
    let is_forward = now.state == MigrationState::Done || (!now.is_settled() && now.reason.is_none());
    let between = Stage::ALL.into_iter().filter(|stage| before.stage < *stage && *stage < now.stage);
    let seen = |stage| MigrationView {
        stage,
        state: MigrationState::Running,
        ended_at_ms: None,
        undo_left_ms: 0,
        ..now.clone()
    };
    between.filter(|_| is_forward).map(seen).collect()
}

/// Describes the migration's progress, or the reason why it is not progressing.
fn progress_text(view: &MigrationView) -> String {
    match &view.reason {
        Some(reason) if view.state == MigrationState::Running => return format!("rolling back: {reason}"),
        Some(reason) => return format!("{}: {reason}", view.state),
        None if view.state == MigrationState::Paused => return format!("paused at {}", view.copied()),
        None if view.state != MigrationState::Running => return view.state.to_string(),
        None => {}
    }
    if view.stage == Stage::Transfer && view.bytes_total > 0 {
        let (done, total) = (format::size(view.bytes_done), format::size(view.bytes_total));
        let left = view.seconds_left.map(Duration::from_secs);
        return progress::message(&done, Some(&total), &format::size(view.bytes_per_s), left);
    }
    view.digests.map_or_else(|| view.state.to_string(), |_| view.progress_text())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::MigrationStatus;

    #[test]
    fn stages_between_two_polls_are_reported() {
        let view = |stage: Stage, state: MigrationState, reason: &str| {
            let (stage, state, reason) = (stage.to_string(), state.to_string(), reason.to_owned());
            MigrationView::new(&MigrationStatus { stage, state, reason, ..MigrationStatus::default() })
        };
        let passed = |from: &MigrationView, to: &MigrationView| {
            let all = passed_stages(from, to);
            assert!(all.iter().all(|view| view.state == MigrationState::Running));
            all.into_iter().map(|view| view.stage).collect::<Vec<_>>()
        };
        let running = |stage| view(stage, MigrationState::Running, "");
        let initial = running(Stage::Prepare);
        let done = view(Stage::Cleanup, MigrationState::Done, "");
        assert_eq!(passed(&initial, &done), [Stage::Transfer, Stage::Verify, Stage::Update]);
        assert_eq!(passed(&initial, &running(Stage::Transfer)), []);
        let back = view(Stage::Cleanup, MigrationState::RolledBack, "it was cancelled");
        assert_eq!(passed(&running(Stage::Transfer), &back), []);
        assert_eq!(passed(&running(Stage::Update), &running(Stage::Transfer)), []);
    }
}

//! `nomad undo`: offers the user's last change that can be undone, and runs the commands that revert it.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::job::Revert;
use crate::migrate;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::table;
use crate::output::ui::Ui;
use nodenomad_admin::config::{self, Change};
use nodenomad_admin::migrations::{self, Control};
use nodenomad_admin::plans;
use nodenomad_admin::undo::{self, Step};
use nodenomad_client::Client;
use nodenomad_view::humanize::short_duration;

/// Undo your last migration, job or change of a setting
///
///   nomad undo --dry-run
///
/// Shows your newest change that can still be undone, and asks before it reverts
/// the change. Run it again to go further back. It never offers the changes of
/// other users or of the balancer, nor ordinary writes such as `kv put`.
///
/// The exit code is 1 if there is nothing to undo, or if you decline.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Undo {
    /// Show the change and the commands that revert it, without running them
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct UndoView {
    user: String,
    at_ms: u64,
    change: String,
    effect: String,
    commands: Vec<String>,
    dry_run: bool,
}

impl Undo {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let client = session::connect(global).await?;
        let user = global.target()?.context.user_name().ok_or_else(|| {
            Failure::usage("the certificate of the context names no user").hint("nomad context ls")
        })?;
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        let undo::Offer { at_ms, change, effect, steps } = undo::last_change(&client, &user, now_ms).await?;
        let commands = steps.iter().map(Step::command).collect();
        let view = UndoView { user, at_ms, change, effect, commands, dry_run: self.dry_run };
        let page = table::pairs(&[
            ("change", view.change.clone()),
            ("made", format!("{} ago by {}", short_duration(now_ms.saturating_sub(at_ms)), view.user)),
            ("undo will", view.effect.clone()),
            ("command", view.commands.join("; ")),
        ]);
        if self.dry_run {
            if let [Step::Job(id, reversal)] = steps[..] {
                let mut revert = Revert::of(id);
                revert.dry_run = true;
                ui.warn_all(&revert.run(&ui, &client, reversal).await?.warnings);
            }
            ui.show(&view, || page, || view.commands.join("\n"))?;
            return Ok(Exit::Done);
        }
        if !ui.is_json() {
            ui.note(page.trim_end());
        }
        if !ui.confirm(&format!("Undo \"{}\"?", view.change))? {
            return Ok(Exit::No);
        }
        let ui = ui.after_write();
        // JSON output is one document, however many commands run.
        let step_ui = if ui.is_json() { ui.capturing() } else { ui.clone() };
        for (index, step) in steps.into_iter().enumerate() {
            match execute(&step_ui, &client, step).await {
                Ok(Exit::Done) => {}
                Err(failure) if index > 0 => return Err(failure.after_changes()),
                ended => return ended,
            }
        }
        ui.show_json(&view)?;
        Ok(Exit::Done)
    }
}

async fn execute(ui: &Ui, client: &Client, step: Step) -> CommandResult {
    let summary = match step {
        Step::Migration(id, offered) => {
            // The cutover can have happened while the prompt was open.
            let is_settled = migrations::find(client, id).await?.is_settled();
            return migrate::roll_back(ui, client, id, if is_settled { Control::Undo } else { offered })
                .await;
        }
        Step::StopPlan(id) => plans::stop(client, id).await?.summary,
        Step::Job(id, reversal) => {
            let outcome = Revert::of(id).run(ui, client, reversal).await?;
            ui.warn_all(&outcome.warnings);
            outcome.summary
        }
        Step::Setting { name, value, version } => {
            let mut change = Change::named(&name, value)?;
            change.if_version = Some(version);
            let outcome = config::change(client, change).await?;
            ui.warn_all(&outcome.warnings);
            outcome.summary
        }
    };
    ui.line(&summary)?;
    Ok(Exit::Done)
}

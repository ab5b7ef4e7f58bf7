//! `nomad class set` and `unset`: checks a change with a dry run, asks before existing keys can be deleted, and waits
//! until the class is in force.

use std::ffi::OsStr;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::migrate::plan;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::ui::Ui;
use nodenomad_admin::classes::{self, Change, Options};
use nodenomad_client::Client;
use nodenomad_view::classes::ClassView;
use nodenomad_view::plan::PlanView;

/// After this time, the command says what it is waiting for.
const SLOW_NOTICE_AFTER: Duration = Duration::from_secs(10);

/// The options of both commands.
#[derive(Debug, clap::Args)]
pub struct ChangeArgs {
    /// Check the change and show its effects and the replicas that would move, but change nothing
    #[arg(long)]
    dry_run: bool,

    /// Delete the existing keys if they move from disk to memory
    #[arg(long)]
    discard: bool,

    #[command(flatten)]
    naming: KeyArgs,
}

/// The result of a change or of its dry run.
#[derive(Serialize)]
struct ChangeView<'a> {
    #[serde(flatten)]
    class: &'a ClassView,
    dry_run: bool,
    shards_added: u32,
    warnings: &'a [String],
    plan: &'a PlanView,
}

impl ChangeArgs {
    /// Sets the class with this name and these options, or removes the prefix's class.
    pub async fn run(
        self,
        global: &Global,
        prefix: &OsStr,
        class: Option<(String, Vec<String>)>,
    ) -> CommandResult {
        let (ui, prefix) = (global.ui(), Bytes::from(self.naming.bytes(prefix)?.into_owned()));
        // Reject invalid arguments before connecting.
        let change = Change::new(prefix.clone(), class)?;
        let client = session::connect(global).await?;
        // The command asks before it puts keys at risk.
        let send = |dry_run| {
            classes::change(&client, &change, Options { discard: self.discard, force: true, dry_run })
        };
        let mut preview = send(true).await?;
        let expected = &preview.result;
        let mut view = ChangeView {
            class: &expected.effective,
            dry_run: self.dry_run,
            shards_added: expected.shards_added,
            warnings: &preview.warnings.clone(),
            plan: &expected.plan,
        };
        let definition = expected.effective.definition.to_string();
        if self.dry_run {
            preview.summary += &format!("\n{}", plan::page(&expected.plan, ui.columns()));
            return ui.summarize(&preview, &view, definition).map(|()| Exit::Done);
        }
        // The warning about lost keys becomes a question.
        let seen: Vec<String> =
            view.warnings.iter().filter(|it| Some(*it) != expected.loss.as_ref()).cloned().collect();
        ui.warn_all(&seen);
        // Before the split, the plan counts the whole shard even for an empty prefix.
        if expected.has_keys && !plan::confirm_if_large(&expected.plan, &ui)? {
            return Ok(Exit::No);
        }
        if let Some(loss) = &expected.loss
            && !ui.confirm(&format!("{loss}. Continue?"))?
        {
            return Ok(Exit::No);
        }
        let changed = tokio::select! {
            biased;
            changed = send(false) => changed?,
            never = note_if_slow(&ui, &client, &prefix) => match never {},
        };
        let warnings = changed.warnings.clone();
        view.warnings = &warnings;
        ui.after_write().summarize(&changed.except(&seen), &view, definition)?;
        plan::announce(&expected.plan, &ui);
        Ok(Exit::Done)
    }
}

/// Says once what a slow change is waiting for.
async fn note_if_slow(ui: &Ui, client: &Client, prefix: &Bytes) -> std::convert::Infallible {
    tokio::time::sleep(SLOW_NOTICE_AFTER).await;
    if let Some(step) = client.class_progress(prefix).await.unwrap_or_default().first() {
        let step = nodenomad_view::escape::cell(step.as_bytes());
        ui.note(&format!("still waiting: {step}. Ctrl-C stops waiting, and the change continues"));
    }
    std::future::pending().await
}

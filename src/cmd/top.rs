//! `nomad top`: the live terminal monitor.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use nodenomad_tui::app::{App, Event, Options};
use nodenomad_tui::poller::poll_once;
use nodenomad_tui::tabs::Screen;
use nodenomad_tui::theme::TerminalCapabilities;
use nodenomad_tui::{draw, terminal};

/// The output width if stdout is not a terminal.
const COLUMNS_DEFAULT: u16 = 100;

/// Monitor health, load, latency, migrations and nodes live
///
/// Keys 1 to 6 switch between the six screens, ? lists all keys, and q quits.
/// The monitor is read-only unless you pass --allow-changes.
///
///   nomad top                       start the monitor
///   nomad top --allow-changes       pause, resume, cancel and undo migrations with p r x u
///   nomad top --once                print one screen as text; choose it with --screen shards
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Top {
    /// Print one screen as text and exit
    #[arg(long)]
    once: bool,

    /// Screen to show first
    #[arg(long, value_name = "SCREEN", value_enum, default_value = "overview")]
    screen: Screen,

    /// Enable the keys that pause, resume, cancel and undo migrations; each asks for confirmation
    #[arg(long, conflicts_with = "once")]
    allow_changes: bool,

    /// Refresh interval
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = format::parse_duration)]
    every: Duration,

    /// Do not capture the mouse, so that the terminal can select text
    #[arg(long)]
    no_mouse: bool,

    /// Use only ASCII characters
    #[arg(long)]
    ascii: bool,
}

impl Top {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        if ui.is_json() {
            return Err(Failure::usage("nomad top does not support JSON output").hint("nomad status -o json"));
        }
        if !self.once && !ui.stdout_is_terminal() {
            return Err(Failure::usage("nomad top needs a terminal").hint("nomad top --once"));
        }
        let name = global.target()?.context.name;
        let options =
            Options { name, screen: self.screen, allows_changes: self.allow_changes, interval: self.every };
        let client = session::connect(global).await?;
        let theme =
            TerminalCapabilities { coloured: ui.is_colored(), ascii: self.ascii || is_ascii_locale() };
        if self.once {
            let mut app = App::new(options, Instant::now());
            match poll_once(client, app.next_request()).await {
                Event::Failed(why) => {
                    return Err(
                        Failure::new(Exit::Unreachable, "cannot get the cluster's status").because(why)
                    );
                }
                event => app.update(event, Instant::now()),
            };
            let text = draw::as_text(&app, ui.columns().unwrap_or(COLUMNS_DEFAULT), theme);
            ui.line(&text)?;
            if let Some(outage) = app.view_model().and_then(|model| model.health.outage()) {
                let failure = Failure::new(Exit::Unreachable, "cannot get the status from the meta leader");
                return Err(failure.because(outage.text.clone()).hint(outage.hint.clone()));
            }
            return Ok(Exit::Done);
        }
        let begin = Instant::now();
        let app = terminal::run(client, options, theme, !self.no_mouse).await;
        let app = app.or_fail(|| "cannot draw on the terminal".to_owned())?;
        let summary = app.summary(begin.elapsed());
        if !summary.is_empty() && !ui.is_quiet() {
            ui.line(&summary)?;
        }
        Ok(Exit::Done)
    }
}

/// Whether the user's locale is set and does not use UTF-8.
fn is_ascii_locale() -> bool {
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().filter_map(|name| std::env::var(name).ok());
    let setting = locale.into_iter().find(|value| !value.is_empty()).map(|value| value.to_lowercase());
    setting.is_some_and(|locale| !locale.contains("utf-8") && !locale.contains("utf8"))
}

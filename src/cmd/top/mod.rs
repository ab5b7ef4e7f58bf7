//! `nomad top`: the live terminal monitor.

mod editor;
mod host;

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::ui::ColorChoice;
use crate::shell::session::Session;
use nodenomad_tui::app::Options;
use nodenomad_tui::host::LocalCluster;
use nodenomad_tui::tabs::Screen;
use nodenomad_tui::theme::TerminalCapabilities;
use nodenomad_tui::{draw, terminal};

use host::ShellHost;

/// The output width if stdout is not a terminal.
const COLUMNS_DEFAULT: u16 = 100;

/// Monitor and operate the cluster, and browse its keys
///
///   nomad top                    start the monitor
///   nomad top --allow-changes    also limit users, move shards and edit keys
///   nomad top --once             print one screen as text; see --screen
///
/// Keys 0 to 9 switch between the screens, ? lists all keys, and q quits. The key :
/// opens a prompt for the commands of `nomad shell`. The monitor is read-only
/// unless you pass --allow-changes. It logs with -v only if stderr is redirected.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Top {
    /// Print one screen as text and exit
    #[arg(long)]
    once: bool,

    /// Screen to show first
    #[arg(long, value_name = "SCREEN", value_enum, default_value = "overview")]
    screen: Screen,

    /// Enable the keys and commands that change data or the cluster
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

/// Opens the monitor, with changes allowed, on a cluster that this process has started.
pub(crate) async fn open(
    global: &Global,
    tree: clap::Command,
    context: &Path,
    local: Box<dyn LocalCluster>,
) -> CommandResult {
    let context = Some(context.display().to_string());
    let global = Global { context, endpoint: Vec::new(), output: None, ..global.clone() };
    let every = Duration::from_secs(1);
    let top = Top {
        once: false,
        screen: Screen::Overview,
        allow_changes: true,
        every,
        no_mouse: false,
        ascii: false,
    };
    Box::pin(top.show(&global, tree, Some(local))).await
}

impl Top {
    /// Whether log lines would corrupt the screen.
    pub fn draws_over_stderr(&self, global: &Global) -> bool {
        !self.once && global.ui().stderr_is_terminal()
    }

    pub async fn run(self, global: &Global, tree: clap::Command) -> CommandResult {
        Box::pin(self.show(global, tree, None)).await
    }

    async fn show(
        self,
        global: &Global,
        tree: clap::Command,
        local: Option<Box<dyn LocalCluster>>,
    ) -> CommandResult {
        let ui = global.ui();
        if ui.is_json() {
            return Err(Failure::usage("nomad top does not support JSON output").hint("nomad status -o json"));
        }
        if !self.once && !ui.stdout_is_terminal() {
            return Err(Failure::usage("nomad top needs a terminal").hint("nomad top --once"));
        }
        let context = global.target()?.context;
        let user = context.user_name().unwrap_or_else(|| "unknown".to_owned());
        // With `--endpoint`, an insecure context can reach another cluster than the one that it names.
        let is_named = !context.name.is_empty() && global.endpoint.is_empty();
        let name = if is_named { context.name } else { context.endpoints.join(", ") };
        let options = Options {
            name,
            user,
            screen: self.screen,
            allows_changes: self.allow_changes,
            interval: self.every,
        };
        let theme =
            TerminalCapabilities { coloured: ui.is_colored(), ascii: self.ascii || is_ascii_locale() };
        if self.once {
            let app = terminal::load_once(session::connect(global).await?, options).await;
            let app = app.map_err(|why| {
                Failure::new(Exit::Unreachable, "cannot get the cluster's status").because(why)
            })?;
            let text = draw::as_text(&app, ui.columns().unwrap_or(COLUMNS_DEFAULT), theme);
            ui.line(&text)?;
            session::require_quorum(app.view_model().and_then(|model| model.health.outage()))?;
            return Ok(Exit::Done);
        }
        let for_pane = Global {
            output: None,
            color: ColorChoice::Never,
            yes: false,
            quiet: false,
            verbose: 0,
            ..global.clone()
        };
        let session = Session::connect(&for_pane, tree).await?;
        let client = session.client.clone();
        let host = ShellHost::new(session, local);
        let begin = Instant::now();
        let app = terminal::run(client, &host, options, theme, !self.no_mouse).await;
        let app = app.or_fail(|| "cannot draw on the terminal".to_owned())?;
        if host.is_in_transaction() {
            ui.note("the transaction was not committed");
        }
        if let Some(edit) = app.key_tree.unsaved_edit() {
            ui.line(&edit)?;
        }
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

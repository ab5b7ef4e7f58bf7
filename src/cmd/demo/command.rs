//! The `demo` command: runs the tour, offers the monitor, and deletes the cluster however they end.

use std::io::{IsTerminal, stdin};
use std::time::Duration;

use rustix::termios::{QueueSelector, tcflush};

use crate::cluster::global::Global;
use crate::demo::cluster::DemoCluster;
use crate::demo::{playground, shop, tour};
use crate::input::keypress::KeypressReader;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::program_name;
use crate::output::ui::Ui;

/// How long the offer of the monitor waits for an answer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(20);

/// Take a guided tour of failover and live migration
///
///   nomad demo          take the tour
///   nomad demo --top    skip the tour, and operate a sample cluster yourself
///
/// The tour starts local nodes, loads data, kills a leader, migrates shards, and
/// verifies that no acknowledged write was lost. On a terminal, it then offers to
/// open the monitor on its cluster, and ends if there is no answer. The cluster is
/// in a temporary directory that is removed afterwards.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Demo {
    /// Skip the tour, and open the monitor on a cluster with sample data and load
    #[arg(long)]
    top: bool,
}

impl Demo {
    pub async fn run(self, global: &Global, tree: clap::Command) -> CommandResult {
        let ui = global.ui();
        if self.top && !has_terminal(&ui) {
            return Err(Failure::usage("nomad demo --top needs a terminal").hint("nomad demo"));
        }
        let mut signals = Signals::stop()?;
        let mut cluster = DemoCluster::create().await?;
        let outcome = tokio::select! {
            biased;
            _ = signals.next() => Ok(Exit::Interrupted),
            outcome = self.show(global, tree, &mut cluster) => outcome,
        };
        if outcome.as_ref().is_err_and(|failure| !failure.is_silent()) {
            // The directory is about to be removed, so print the end of the logs now.
            cluster.logs().iter().for_each(|line| ui.note(&format!("  {line}")));
        }
        let removed = cluster.remove().await;
        let hint = "run nomad demo again, or use nomad up --dir DIR, which keeps the logs";
        let exit = outcome.map_err(|failure| failure.hint(hint))?;
        removed?;
        if exit == Exit::Done {
            ui.note(&format!("The demo's cluster was deleted. Next: {} up", program_name::name()));
        }
        Ok(exit)
    }

    async fn show(&self, global: &Global, tree: clap::Command, cluster: &mut DemoCluster) -> CommandResult {
        let ui = global.ui();
        if self.top {
            ui.note(&format!("Starting three nodes in {}", cluster.path().display()));
            let client = cluster.start(&ui, &shop::SPLIT_AT).await?;
            cluster.wait_until_replicated(&client).await?;
        } else {
            tour::run(&ui, cluster).await?;
            if !offer_monitor(&ui).await {
                return Ok(Exit::Done);
            }
        }
        playground::open(global, tree, cluster).await
    }
}

fn has_terminal(ui: &Ui) -> bool {
    stdin().is_terminal() && ui.stdout_is_terminal()
}

/// Returns whether the user accepts. `--yes` does not accept, because an unattended demo must end.
async fn offer_monitor(ui: &Ui) -> bool {
    if !has_terminal(ui) || !ui.stderr_is_terminal() || ui.is_quiet() || ui.is_json() {
        return false;
    }
    let Some(mut keys) = KeypressReader::open() else { return false };
    // A key that was pressed during the tour is not an answer.
    let _ = tcflush(stdin(), QueueSelector::IFlush);
    ui.note(&format!(
        "\nPress Enter to operate this cluster in nomad top, or q to quit.\nWithout an answer, the demo ends in {} \
         seconds.",
        OFFER_TIMEOUT.as_secs()
    ));
    matches!(tokio::time::timeout(OFFER_TIMEOUT, keys.next()).await, Ok('\n' | '\r' | 'y' | 'Y'))
}

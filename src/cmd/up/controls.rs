//! Keyboard controls for a running local cluster: add, drain or kill a node.
//!
//! Guarantees: only one action runs at a time. Draining and killing ask for confirmation. An error is
//! reported and leaves the cluster running. The last node is never killed.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use futures_util::future::{BoxFuture, OptionFuture};
use tokio::process::Command;

use crate::cluster::local_node::{self, LocalNode};
use crate::cluster::node_file::NodeFile;
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use crate::output::ui::Ui;
use nodenomad_model::id::NodeId;

use super::{members, new_node, skip_removed};

/// The help line that lists the keys.
pub const KEY_HELP: &str = "Keys: + adds a node (or restarts a killed one), - drains one, k kills one.";

/// The state of the keyboard controls.
pub struct Controls<'a> {
    ui: &'a Ui,
    /// The directory that holds the cluster's data and context.
    dir: &'a Path,
    /// The start of a command that reaches this cluster, such as `nomad`.
    command_prefix: &'a str,
    pending: Option<PendingAction>,
    running_drain: Option<RunningDrain>,
}

/// An action that awaits confirmation, with the index of its node.
#[derive(Clone, Copy)]
enum PendingAction {
    Kill(usize),
    Drain(usize),
}

/// A node that is being drained and removed.
struct RunningDrain {
    name: String,
    completion: BoxFuture<'static, Result<(), String>>,
}

impl<'a> Controls<'a> {
    pub fn new(ui: &'a Ui, dir: &'a Path, command_prefix: &'a str) -> Controls<'a> {
        Controls { ui, dir, command_prefix, pending: None, running_drain: None }
    }

    /// Handles a keypress.
    pub async fn handle_key(&mut self, key: char, nodes: &mut Vec<LocalNode>) {
        match (self.pending.take(), key) {
            (Some(PendingAction::Kill(index)), 'y' | 'Y') => self.kill(nodes, index).await,
            (Some(PendingAction::Drain(index)), 'y' | 'Y') => self.drain(nodes, index),
            (Some(_), _) => self.ui.note("canceled"),
            (None, '+' | '-' | 'k') if self.running_drain.is_some() => {
                self.ui.note("a node is still draining; wait for it to finish");
            }
            (None, '+') => {
                if let Err(failure) = self.add(nodes).await {
                    self.ui.failure(&failure);
                }
            }
            (None, '-') => self.ask_to_drain(nodes),
            (None, 'k') => self.ask_to_kill(nodes),
            (None, _) => {}
        }
    }

    /// Handles a node that has exited by itself, which is expected only after its removal.
    pub async fn handle_exit(&mut self, nodes: &mut Vec<LocalNode>, index: usize, status: ExitStatus) {
        let name = nodes[index].name().to_owned();
        let failure = nodes[index].failed(&format!("exited unexpectedly ({status})"));
        nodes[index].mark_exited();
        if status.code() == Some(i32::from(Exit::Forbidden.code())) {
            // A removal changes the indexes of the nodes.
            if self.pending.take().is_some() {
                self.ui.note("canceled");
            }
            if skip_removed(self.ui, self.dir, nodes).await.contains(&name) {
                return;
            }
        }
        self.ui.warn(&failure.render(str::to_owned).replace('\n', "\n  "));
    }

    /// Waits until the running drain finishes or fails.
    pub async fn drain_finished(&mut self) -> (String, Result<(), String>) {
        let left = OptionFuture::from(
            self.running_drain.as_mut().map(|running_drain| &mut running_drain.completion),
        )
        .await;
        match (left, self.running_drain.take()) {
            (Some(left), Some(running_drain)) => (running_drain.name, left),
            _ => std::future::pending().await,
        }
    }

    /// Handles the end of a drain. If the node was removed, stops its process and deletes its data.
    pub async fn finish_drain(&self, nodes: &mut Vec<LocalNode>, name: &str, result: Result<(), String>) {
        match result {
            Ok(()) => {
                if let Some(index) = nodes.iter().position(|node| node.name() == name)
                    && let Err(failure) = members::retire(nodes.remove(index)).await
                {
                    self.ui.warn(&failure.one_line());
                }
                let _ = std::fs::remove_dir_all(self.dir.join(name));
                self.ui.note(&format!("{name} was drained and removed"));
            }
            Err(why) => {
                self.ui.warn(&format!("{name} was not removed: {why}"));
                self.ui.note(&format!("to cancel the drain: {} node undrain {name}", self.command_prefix));
            }
        }
    }

    /// Restarts a killed node, or adds a new one.
    async fn add(&self, nodes: &mut Vec<LocalNode>) -> Result<(), Failure> {
        if let Some(killed) = nodes.iter_mut().find(|node| !node.is_running()) {
            killed.spawn(&[], None)?;
            killed.ready().await?;
            self.ui.note(&format!("{} restarted", killed.name()));
            return Ok(());
        }
        let id = NodeId(members::add(self.dir, nodes, new_node).await?.node_id);
        self.ui.note(&format!(
            "{id} is ready. Shards move to it only if that improves the balance.\nTo move one yourself: {} migrate \
             --shard 1 --to {id}",
            self.command_prefix
        ));
        Ok(())
    }

    fn ask_to_kill(&mut self, nodes: &[LocalNode]) {
        let running = nodes.iter().filter(|node| node.is_running()).count();
        let last = nodes.iter().rposition(LocalNode::is_running).filter(|_| running > 1);
        let Some(index) = last else { return self.ui.note("the last node cannot be killed") };
        let quorum_warning = match 2 * (running - 1) > nodes.len() {
            true => "",
            false => {
                " The cluster will lose its quorum, and reads and writes will fail until + restarts a node."
            }
        };
        self.ui.note(&format!(
            "kill {} to simulate a power failure?{quorum_warning} [y/N]",
            nodes[index].name()
        ));
        self.pending = Some(PendingAction::Kill(index));
    }

    /// Kills a node. Its shards elect new leaders within two seconds.
    async fn kill(&self, nodes: &mut [LocalNode], index: usize) {
        nodes[index].kill().await;
        self.ui.note(&format!("killed {}; + restarts it", nodes[index].name()));
    }

    fn ask_to_drain(&mut self, nodes: &[LocalNode]) {
        let index = nodes.len().checked_sub(1).filter(|index| *index > 0 && nodes[*index].is_running());
        let Some(index) = index else {
            return self.ui.note("cannot drain the last node, or a killed node before it is restarted");
        };
        self.ui.note(&format!("drain {} and remove it from the cluster? [y/N]", nodes[index].name()));
        self.pending = Some(PendingAction::Drain(index));
    }

    /// Starts draining a node, to be followed by its removal from the cluster.
    fn drain(&mut self, nodes: &[LocalNode], index: usize) {
        let Some(file) = NodeFile::read(nodes[index].data_dir()) else { return };
        self.ui.note(&format!("draining {}; watch it with {} top", nodes[index].name(), self.command_prefix));
        let (id, context) = (NodeId(file.node_id).to_string(), self.dir.join("admin.toml"));
        let completion = Box::pin(async move {
            run_subcommand(&context, &["node", "drain", &id, "--wait"]).await?;
            run_subcommand(&context, &["node", "remove", &id]).await
        });
        self.running_drain = Some(RunningDrain { name: nodes[index].name().to_owned(), completion });
    }
}

/// Runs a `nomad` subcommand quietly. Returns its stderr as the error if it fails.
async fn run_subcommand(context: &PathBuf, args: &[&str]) -> Result<(), String> {
    let mut command = Command::new(crate::output::program_name::executable());
    local_node::remove_nomad_env(&mut command);
    command.arg("-c").arg(context).args(["--yes", "--quiet", "--timeout", "60s"]).args(args);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

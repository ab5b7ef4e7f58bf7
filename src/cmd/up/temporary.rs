//! `nomad up --temporary`: a disposable cluster for tests.
//!
//! The nodes are ordinary `nomad serve` processes on ports that the system chooses, so any number of clusters can
//! run at once. The addresses are reported once all nodes are ready. The cluster ends on a signal, when the parent
//! process dies, or when the command ends. Its data has no value then, so the nodes are killed, not drained.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use nodenomad_model::metadata::access::ADMIN;
use rustix::process::{Pid, Signal, getppid};
use serde::Serialize;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::janitor::DisposableDir;
use super::{members, new_node, start};
use crate::cluster::context_file::{Context, write_with_sdk_fields};
use crate::cluster::local_node::{LocalNode, die_with_parent, exit_like, terminate};
use crate::cluster::session;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::{ColorChoice, Ui};

/// The parent is polled, because Linux's parent-death signal also fires when only the spawning thread exits.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command may take to exit after SIGTERM, before it is killed.
const COMMAND_STOP_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The lifetime of the token for the SDKs, which the cluster does not outlast.
const TOKEN_TTL_MS: u64 = 365 * 24 * 3_600_000;

/// How a test program reaches the cluster. The field names are stable.
#[derive(Serialize)]
struct Addresses {
    /// The path of the administrator's context, for `nomad` and for the SDKs.
    context: String,
    endpoints: Vec<String>,
    http_url: String,
    redis_url: String,
}

/// The events that end the cluster from outside.
struct StopEvents {
    signals: Signals,
    parent: Option<Pid>,
}

pub async fn run(ui: &Ui, count: u64, split_at: &[String], command: &[OsString]) -> CommandResult {
    let mut stop = StopEvents::listen()?;
    let dir = DisposableDir::create().await?;
    let mut nodes: Vec<LocalNode> = (1..=count).map(|number| new_node(dir.path(), number)).collect();
    let mut child = None;
    let ended = tokio::select! {
        biased;
        () = stop.next() => Ok(None),
        status = serve(ui, dir.path(), &mut nodes, split_at, command, &mut child) => status.map(Some),
    };
    // The command ends first, while it can still reach the cluster.
    if let Some(child) = &mut child {
        terminate(child, COMMAND_STOP_TIMEOUT).await;
    }
    join_all(nodes.iter_mut().map(LocalNode::kill)).await;
    dir.remove().await?;
    match ended? {
        Some(status) => exit_like(status),
        None if command.is_empty() => Ok(Exit::Done),
        None => Ok(Exit::Interrupted),
    }
}

/// Starts the nodes and the command, and returns the command's exit status. Without a command, it can only fail.
async fn serve(
    ui: &Ui,
    dir: &Path,
    nodes: &mut [LocalNode],
    split_at: &[String],
    command: &[OsString],
    child: &mut Option<Child>,
) -> Result<ExitStatus, Failure> {
    // The usual hint names a log file, which is about to be deleted.
    let keep_logs = |failure: Failure| failure.hint("nomad up --dir DIR, which keeps the logs of the nodes");
    let addresses = start_nodes(dir, nodes, split_at).await.map_err(keep_logs)?;
    match command.split_first() {
        Some((program, args)) => {
            let mut command = Command::new(program);
            // An inherited endpoint would override the context's endpoints.
            command.args(args).env_remove("NODENOMAD_ENDPOINT").envs(addresses.variables());
            die_with_parent(&mut command);
            *child = Some(command.spawn().or_fail(|| format!("cannot run {}", program.to_string_lossy()))?);
        }
        None => {
            let lines = || addresses.variables().map(|(name, value)| format!("{name}={value}")).join("\n");
            ui.show(&addresses, lines, lines)?;
            ui.note("The temporary cluster is ready. Ctrl-C stops it and deletes its data.");
        }
    }
    let finished = async {
        match child {
            Some(child) => child.wait().await.or_fail(|| "cannot get the command's exit status".to_owned()),
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        status = finished => status,
        failure = last_exit(ui, nodes) => Err(keep_logs(failure)),
    }
}

async fn start_nodes(dir: &Path, nodes: &mut [LocalNode], split_at: &[String]) -> Result<Addresses, Failure> {
    let quiet = Ui::new(None, ColorChoice::Auto, true, false);
    let files = start(&quiet, dir, nodes, split_at, Some(0)).await?;
    let path = dir.join("admin.toml");
    let context = members::admin_context(dir, nodes)?;
    let gateways: Vec<String> = files.iter().map(|file| file.http.clone()).collect();
    // The gateways are on loopback addresses, to which the SDKs send a token without TLS.
    let mut sdk_fields = toml::Table::new();
    sdk_fields.insert("gateways".to_owned(), gateways.into());
    sdk_fields.insert("token".to_owned(), create_token(&context).await?.into());
    write_with_sdk_fields(&path, &context, &sdk_fields)?;
    let redis = nodes[0].redis_address().ok_or_else(|| nodes[0].failed("has no Redis gateway"))?;
    Ok(Addresses {
        context: path.display().to_string(),
        endpoints: context.endpoints.clone(),
        http_url: format!("http://{}", files[0].http),
        redis_url: format!("redis://{redis}"),
    })
}

async fn create_token(context: &Context) -> Result<String, Failure> {
    let client = session::connect_to(context, CONNECT_TIMEOUT).await?;
    Ok(nodenomad_admin::tokens::for_user(&client, ADMIN, TOKEN_TTL_MS).await?.result.token)
}

/// Returns when no node is left. A test may kill the others on purpose.
async fn last_exit(ui: &Ui, nodes: &mut [LocalNode]) -> Failure {
    loop {
        let (status, at, _) = select_all(nodes.iter_mut().map(|node| Box::pin(node.exited()))).await;
        nodes[at].mark_exited();
        if !nodes.iter().any(LocalNode::is_running) {
            return nodes[at].failed(&format!("exited unexpectedly ({status})"));
        }
        ui.warn(&format!("node {} exited ({status})", nodes[at].name()));
    }
}

impl Addresses {
    fn variables(&self) -> [(&'static str, &str); 3] {
        [
            ("NODENOMAD_CONTEXT", &self.context),
            ("NODENOMAD_HTTP_URL", &self.http_url),
            ("NODENOMAD_REDIS_URL", &self.redis_url),
        ]
    }
}

impl StopEvents {
    fn listen() -> Result<StopEvents, Failure> {
        Ok(StopEvents { signals: Signals::stop()?.and(&[Signal::HUP])?, parent: getppid() })
    }

    async fn next(&mut self) {
        let parent = self.parent;
        let orphaned = async {
            while getppid() == parent {
                sleep(PARENT_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            _ = self.signals.next() => {}
            () = orphaned => {}
        }
    }
}

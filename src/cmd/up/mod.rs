//! `nomad up`: runs a persistent local cluster, with one child process per node.
//!
//! `DIR/nK` is the data directory of node K, `DIR/nK.log` is its log, and `DIR/admin.toml` is the context.
//! The first run bootstraps the cluster on n1 and joins the other nodes one at a time. Later runs start all
//! existing nodes together, because none can become ready without a quorum, and then add any missing nodes.
//! Nodes that were removed from the cluster are skipped.
//!
//! Guarantees: the cluster is announced only when its shards are replicated to the new nodes, or with a warning.
//! Ctrl-C shuts all nodes down cleanly, and a node that exits unexpectedly is reported. Nodes are not restarted
//! automatically.

pub(crate) mod members;
mod controls;
pub(crate) mod janitor;
mod temporary;

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcetera::BaseStrategy;
use nodenomad_client::{Client, private_file};
use nodenomad_machine::disk::real::is_in_use;
use nodenomad_model::metadata::access::ADMIN;
use nodenomad_model::wording::counted;
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;

use crate::cluster::context_file::{Context, Contexts};
use crate::cluster::global::Global;
use crate::cluster::local_node::LocalNode;
use crate::cluster::node_file::NodeFile;
use crate::cluster::poll;
use crate::input::keypress::KeypressReader;
use crate::input::path_arg::{base_dirs, path_parser};
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, program_name};

/// The maximum number of nodes in a local cluster.
pub const NODES_MAX: u64 = 9;
/// The port of the Redis gateway: 1000 above the default port of Redis.
const REDIS_PORT: u16 = 7379;
/// The HTTP port of the first node, which is the default port of `nomad serve`.
const HTTP_PORT: u16 = 7300;
/// The name of the context that `up` creates.
const LOCAL: &str = "local";
/// The longest wait for the shards to be replicated to new nodes.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Run a local cluster until Ctrl-C
///
/// The cluster keeps its data in DIR and resumes from it on the next run. Connect with the context `local`
/// (or `local-2` and so on if another cluster has that name), or with `-c DIR/admin.toml`. On a terminal,
/// press + to add a node, - to drain one, or k to kill one, and watch the effect with nomad top.
///
/// REST, gRPC and the web console are at 127.0.0.1:7300 if that port is free. On Linux, the programs of your
/// Unix user act as the administrator there, without a password. Other users must authenticate.
///
/// With --temporary, the cluster is a disposable database for tests. It uses free ports, prints its addresses
/// as NAME=VALUE lines (or as JSON with -o jsonl), and is deleted when this process or its parent ends. With a
/// COMMAND, the addresses are in the command's environment, and nomad exits with the command's code:
/// `nomad up --temporary -- cargo test`.
#[derive(Debug, clap::Args)]
pub struct Up {
    /// Number of nodes [default: 3, or 1 with --temporary]
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=NODES_MAX))]
    nodes: Option<u64>,

    /// Directory for the nodes' data [default: nodenomad/up in the user's data directory]
    #[arg(long, value_name = "DIR", value_parser = path_parser())]
    dir: Option<PathBuf>,

    /// On the first run only: keys at which to split the key space into shards
    #[arg(long, value_name = "KEY", value_delimiter = ',')]
    split_at: Vec<String>,

    /// Do not create or update contexts in the user's configuration directory
    #[arg(long)]
    no_context: bool,

    /// Run a disposable cluster for tests, which leaves no files, processes or contexts behind
    #[arg(long, conflicts_with = "dir")]
    temporary: bool,

    /// With --temporary: run this command, then delete the cluster
    #[arg(last = true, requires = "temporary", value_name = "COMMAND")]
    command: Vec<OsString>,

    /// Run the process that creates and deletes the directory of a temporary cluster
    #[arg(long, hide = true)]
    janitor: bool,
}

impl Up {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        if self.janitor {
            return janitor::run(&ui);
        }
        for key in &self.split_at {
            format::validate_user_key(key.as_bytes())?;
        }
        if self.temporary {
            return temporary::run(&ui, self.nodes.unwrap_or(1), &self.split_at, &self.command).await;
        }
        let dir = self.dir.clone().map_or_else(default_dir, Ok)?;
        private_file::make_folder(&dir).or_fail(|| format!("cannot use {}", dir.display()))?;
        let dir = dir.canonicalize().or_fail(|| format!("cannot use {}", dir.display()))?;
        let mut signals = Signals::stop()?;
        let mut nodes = self.describe_nodes(&dir);
        // A node reports a directory that cannot be checked when it starts.
        if let Some(running) = nodes.iter().find(|node| is_in_use(node.data_dir()).unwrap_or(false)) {
            return Err(Failure::new(Exit::Unreachable, "this cluster is already running")
                .because(format!("another process uses {}", running.data_dir().display()))
                .hint("stop the other nomad up with Ctrl-C, or start a second cluster with --dir"));
        }
        if !self.split_at.is_empty() && nodes.iter().any(LocalNode::has_started_before) {
            return Err(Failure::usage(format!("{} already contains a cluster", dir.display()))
                .because("--split-at applies only when a cluster is created")
                .hint("nomad up without --split-at, or with another --dir"));
        }
        let ended = tokio::select! {
            biased;
            _ = signals.next() => Ok(Exit::Done),
            failed = supervise(&ui, &dir, &mut nodes, &self) => failed,
        };
        if nodes.iter().any(LocalNode::is_running) {
            ui.note("stopping (press Ctrl-C again to stop immediately)");
        }
        tokio::select! {
            biased;
            _ = signals.next() => return Ok(Exit::Interrupted),
            _ = futures_util::future::join_all(nodes.iter_mut().map(LocalNode::stop)) => {}
        }
        ended
    }

    fn describe_nodes(&self, dir: &Path) -> Vec<LocalNode> {
        members::numbers(dir, self.nodes.unwrap_or(3))
            .into_iter()
            .map(|number| new_node(dir, number))
            .collect()
    }
}

/// Starts the nodes and supervises them. Returns only if startup fails or no node is left running.
async fn supervise(ui: &Ui, dir: &Path, nodes: &mut Vec<LocalNode>, options: &Up) -> CommandResult {
    let redis = free_redis_port(ui);
    let has_http_port = is_free(HTTP_PORT);
    if !has_http_port {
        ui.note(&format!("port {HTTP_PORT} is in use, so HTTP uses another port"));
    }
    let files = loop {
        if has_http_port {
            nodes[0].set_http_port(HTTP_PORT);
        }
        let failure = match start(ui, dir, nodes, &options.split_at, redis).await {
            Ok(files) => break files,
            Err(failure) => failure,
        };
        // A removed node refuses to start, and only another node can confirm its removal.
        if members::endpoints(nodes).len() < 2 || skip_removed(ui, dir, nodes).await.is_empty() {
            return Err(failure);
        }
        // All nodes start again, because the removed node may have had the HTTP and Redis ports.
        futures_util::future::join_all(nodes.iter_mut().map(LocalNode::stop)).await;
        *nodes = options.describe_nodes(dir);
    };
    let admin = members::admin_context(dir, nodes)?;
    let context = Context { name: LOCAL.to_owned(), directory: Some(dir.to_owned()), ..admin };
    context.write(&dir.join("admin.toml"))?;
    let name = program_name::name();
    let command_prefix =
        match if options.no_context { ContextSelector::ByFile } else { save_context(ui, context) } {
            ContextSelector::Current => name,
            ContextSelector::ByName(context) => format!("{name} -c {context}"),
            ContextSelector::ByFile => format!("{name} -c {}", dir.join("admin.toml").display()),
        };
    let mut keys = KeypressReader::open();
    print_next_steps(ui, dir, &files, &command_prefix);
    if let Some(port) = redis {
        ui.note(&format!("Your Redis clients can connect to 127.0.0.1:{port} without a password."));
    }
    ui.note("\nCtrl-C stops the nodes; nomad up restarts them with their data.");
    if keys.is_some() {
        ui.note(controls::KEY_HELP);
    }
    let mut controls = controls::Controls::new(ui, dir, &command_prefix);
    while nodes.iter().any(LocalNode::is_running) {
        let keypress = async {
            match &mut keys {
                Some(keys) => keys.next().await,
                None => std::future::pending().await,
            }
        };
        let waiting = nodes.iter_mut().map(|node| Box::pin(node.exited()));
        let event = tokio::select! {
            biased;
            (status, at, _) = futures_util::future::select_all(waiting) => Event::Exited(at, status),
            (name, result) = controls.drain_finished() => Event::Drained(name, result),
            key = keypress => Event::Keypress(key),
        };
        match event {
            Event::Exited(at, status) => controls.handle_exit(nodes, at, status).await,
            Event::Drained(name, result) => controls.finish_drain(nodes, &name, result).await,
            Event::Keypress(key) => controls.handle_key(key, nodes).await,
        }
    }
    Err(Failure::new(Exit::Unreachable, "all nodes have stopped")
        .hint("fix the cause above, then run nomad up"))
}

/// Retires and reports the removed nodes, and returns their names. Finds none if the cluster is unreachable.
async fn skip_removed(ui: &Ui, dir: &Path, nodes: &mut Vec<LocalNode>) -> Vec<String> {
    let names = members::retire_removed(dir, nodes).await.unwrap_or_default();
    for name in &names {
        ui.note(&format!("{name} has left the cluster, and will not be started again"));
    }
    names
}

/// An event in the supervisor loop.
enum Event {
    /// A node exited unexpectedly.
    Exited(usize, std::process::ExitStatus),
    /// The drain and removal of a node finished or failed.
    Drained(String, Result<(), String>),
    Keypress(char),
}

/// Starts all nodes and returns their addresses.
async fn start(
    ui: &Ui,
    dir: &Path,
    nodes: &mut [LocalNode],
    split_at: &[String],
    redis_port: Option<u16>,
) -> Result<Vec<NodeFile>, Failure> {
    let mut files = Vec::new();
    let redis = redis_port.map(|port| format!("127.0.0.1:{port}"));
    let redis_args: &[&str] = match &redis {
        Some(redis) => &["--redis", redis, "--redis-user", ADMIN],
        None => &[],
    };
    let new: Vec<usize> = (0..nodes.len()).filter(|at| !nodes[*at].has_started_before()).collect();
    let mut old: Vec<_> = nodes.iter_mut().filter(|node| node.has_started_before()).collect();
    for (at, node) in old.iter_mut().enumerate() {
        node.spawn(if at == 0 { redis_args } else { &[] }, None)?;
    }
    for node in old {
        files.push(node.ready().await?);
        ui.note(&format!("{} restarted", node.name()));
    }
    let is_growing = !new.is_empty();
    for at in new {
        if files.is_empty() {
            let split_at = split_at.iter().flat_map(|key| ["--split-at", key.as_str()]);
            let args: Vec<&str> =
                ["--bootstrap"].into_iter().chain(split_at).chain(redis_args.iter().copied()).collect();
            nodes[at].spawn(&args, None)?;
        } else {
            let (addresses, token) = members::join_credentials(dir, nodes).await?;
            nodes[at].spawn(&["--join", &addresses], Some(&token))?;
        }
        files.push(nodes[at].ready().await?);
        ui.note(&format!("{} is ready", nodes[at].name()));
    }
    if is_growing && files.len() > 1 {
        wait_until_replicated(ui, &members::connect(dir, nodes).await?, files.len()).await;
    }
    Ok(files)
}

/// Waits until the shards have their voters. Until then, the first node alone acknowledges writes.
async fn wait_until_replicated(ui: &Ui, client: &Client, nodes: usize) {
    let replicated = || async {
        observation::health(client).await.ok().filter(|health| {
            health.nodes >= nodes as u64
                && health.problems.iter().all(|it| it.kind == ProblemKind::HistoryCut)
        })
    };
    if poll::until(REPLICATION_TIMEOUT, POLL_INTERVAL, replicated).await.is_none() {
        ui.warn("the cluster is not fully replicated yet; `nomad status` shows what is missing");
    }
}

/// Returns the port for the first node's Redis gateway, or `None` if it is in use.
fn free_redis_port(ui: &Ui) -> Option<u16> {
    if is_free(REDIS_PORT) {
        return Some(REDIS_PORT);
    }
    ui.note(&format!("port {REDIS_PORT} is in use, so the Redis gateway is disabled"));
    None
}

fn is_free(port: u16) -> bool {
    std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Describes a node of this cluster, at which `curl` and the console work without a password.
fn new_node(dir: &Path, number: u64) -> LocalNode {
    LocalNode::new(dir, number).with_http_user(ADMIN)
}

/// How a command selects this cluster.
#[derive(Debug, PartialEq, Eq)]
enum ContextSelector {
    /// It is the current context, so no option is needed.
    Current,
    ByName(String),
    ByFile,
}

/// Saves the context as `local`, or with a numeric suffix if that name belongs to a cluster that still
/// exists.
fn save_context(ui: &Ui, context: Context) -> ContextSelector {
    let saved = Contexts::for_current_user().and_then(|contexts| add(&contexts, context));
    saved.unwrap_or_else(|failure| {
        ui.warn(&failure.one_line());
        ContextSelector::ByFile
    })
}

fn add(contexts: &Contexts, context: Context) -> Result<ContextSelector, Failure> {
    let name = contexts.add(context, is_deleted)?.name;
    if contexts.current()?.is_none() {
        contexts.set_current(&name)?;
    }
    Ok(match contexts.current()? {
        Some(current) if current == name => ContextSelector::Current,
        _ => ContextSelector::ByName(name),
    })
}

/// Whether the cluster of a context has been deleted from the directory where `up` created it.
fn is_deleted(context: &Context) -> bool {
    context.directory.as_ref().is_some_and(|dir| match Context::read(&dir.join("admin.toml")) {
        Ok(stored) => stored.cluster_id != context.cluster_id,
        Err(_) => matches!(dir.try_exists(), Ok(false)),
    })
}

fn print_next_steps(ui: &Ui, dir: &Path, files: &[NodeFile], command_prefix: &str) {
    ui.note(&format!(
        "\n{} data in {}.\nIn another terminal, try:\n",
        counted(files.len(), "node is running, with its", "nodes are running, with their"),
        dir.display()
    ));
    for example in ["top", "kv put hello world", "kv get hello", "shard ls"] {
        ui.note(&format!("  {command_prefix} {example}"));
    }
    if let Some(NodeFile { http, .. }) = files.first() {
        ui.note(&format!("  curl 'http://{http}/v1/kv?key=hello'"));
        ui.note(&format!("\nThe web console is at http://{http}/ and needs no password."));
    }
}

fn default_dir() -> Result<PathBuf, Failure> {
    let base_dirs = base_dirs().map_err(|failure| failure.hint("nomad up --dir DIR"))?;
    Ok(base_dirs.data_dir().join("nodenomad").join("up"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_is_deleted_if_its_directory_is_missing_or_reused() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("up");
        let of = |id: &str| Context {
            cluster_id: id.into(),
            endpoints: vec!["127.0.0.1:1".into()],
            insecure: true,
            directory: Some(dir.clone()),
            ..Context::default()
        };
        assert!(is_deleted(&of("a")));
        std::fs::create_dir(&dir).unwrap();
        assert!(!is_deleted(&of("a")), "the directory may still hold data");
        of("a").write(&dir.join("admin.toml")).unwrap();
        assert!(!is_deleted(&of("a")) && is_deleted(&of("b")));
        assert!(!is_deleted(&Context { directory: None, ..of("b") }), "its directory is unknown");
        // The name is reused only after its cluster has been deleted.
        let contexts = Contexts::in_folder(folder.path().join("contexts"));
        let reply = |id: &str| add(&contexts, Context { name: LOCAL.into(), ..of(id) }).unwrap();
        assert_eq!(
            (reply("a"), reply("b")),
            (ContextSelector::Current, ContextSelector::ByName("local-2".into()))
        );
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(reply("c"), ContextSelector::Current);
    }
}

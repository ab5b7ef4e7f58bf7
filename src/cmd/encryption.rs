//! `nomad encryption`: creates, shows and rotates the keys of encryption at rest.
//!
//! A rotation is requested through two files in the data directory, so it needs neither a quorum nor a
//! credential, and no key crosses the network. The command creates `rotate.request`. The node rotates, writes
//! `rotate.result`, which is empty or holds an error, and then removes the request.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Subcommand;
use nodenomad_client::private_file;
use nodenomad_machine::disk::encrypted::WrappingKey;
use nodenomad_machine::disk::real::is_in_use;
use nodenomad_machine::{member, storage};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;
use nodenomad_net::wire::NodeCheck;
use nodenomad_node::meta::reports::NodeReports;
use serde::Serialize;

use crate::cluster::data_dir;
use crate::cluster::global::Global;
use crate::input::path_arg::path_parser;
use crate::input::unlock_keys::{KeySource, UnlockKeyArgs, key_file_problem};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::table;
use crate::output::ui::Ui;

const REQUEST_FILE: &str = "rotate.request";
const RESULT_FILE: &str = "rotate.result";
/// How often the node looks for a request, and the command for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the node checks that its key file still holds the unlock key.
const KEY_FILE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the command waits for the node, unless `--timeout` is given.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(600);

/// Create, show and rotate the keys of encryption at rest
///
/// A node encrypts its files if it is first started with a key: from --encryption-key-file, from the output of
/// --encryption-key-command, or from the variable NODENOMAD_ENCRYPTION_KEY. A key is one line with 32 bytes in
/// hexadecimal or base64. The source can list several keys. Any of them unlocks the data directory, and the
/// node switches to the first. A key file must not be accessible to all users.
#[derive(Debug, Subcommand)]
pub enum Encryption {
    /// Print a new random key, and its ID on standard error
    #[command(add = crate::input::effect::ReadOnly)]
    NewKey,
    /// Print the IDs of the keys in a key source, in order
    #[command(add = crate::input::effect::ReadOnly)]
    KeyIds {
        #[command(flatten)]
        source: UnlockKeyArgs,
    },
    /// Show which key a data directory needs
    #[command(add = crate::input::effect::ReadOnly)]
    Status {
        /// Data directory of a node on this machine
        #[arg(long, value_name = "DIR", env = "NODENOMAD_DATA", hide_env_values = true, value_parser = path_parser())]
        data: PathBuf,
    },
    /// Make a running node read its key source again and rotate its keys
    ///
    /// First add the new key as the first line of the node's key source. The node switches to that key, and
    /// replaces its internal node key. After this command has succeeded with --to, remove the old key from the
    /// source.
    Rotate {
        /// Data directory of a node on this machine
        #[arg(long, value_name = "DIR", env = "NODENOMAD_DATA", hide_env_values = true, value_parser = path_parser())]
        data: PathBuf,
        /// ID of the new key; fail unless the node has switched to it
        #[arg(long, value_name = "ID", value_parser = parse_key_id)]
        to: Option<String>,
    },
}

fn parse_key_id(text: &str) -> Result<String, &'static str> {
    match text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(text.to_ascii_lowercase()),
        false => Err("expected 16 hexadecimal digits, as nomad encryption key-ids prints"),
    }
}

#[derive(Serialize)]
struct StatusView {
    encrypted: bool,
    unlock_key: Option<String>,
    node_keys: Vec<String>,
}

impl Encryption {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let view = match self {
            Encryption::NewKey => {
                let key = WrappingKey::generate(&Secrets::System);
                ui.line(&key.to_text())?;
                ui.note(&format!("the key's ID is {}", key.id()));
                return Ok(Exit::Done);
            }
            Encryption::KeyIds { source } => return print_key_ids(&ui, &source).await,
            Encryption::Status { data } => status(&data)?,
            Encryption::Rotate { data, to } => {
                let before = status(&data)?;
                request_rotation(&data, global.timeout.unwrap_or(ROTATION_TIMEOUT)).await?;
                let after = status(&data).map_err(Failure::after_changes)?;
                check_switch(&before, &after, to)?;
                after
            }
        };
        let page = || match (&view.unlock_key, &view.node_keys[..]) {
            (Some(unlock), [node, older @ ..]) => table::pairs(&[
                ("unlock key", unlock.clone()),
                ("node key", node.clone()),
                ("rotation", if older.is_empty() { "none in progress" } else { "unfinished" }.to_owned()),
            ]),
            _ => "not encrypted".to_owned(),
        };
        ui.show(&view, page, || view.unlock_key.clone().unwrap_or_default())?;
        Ok(if view.encrypted { Exit::Done } else { Exit::No })
    }
}

async fn print_key_ids(ui: &Ui, source: &UnlockKeyArgs) -> CommandResult {
    let ids: Vec<String> = source.read().await?.iter().map(|key| key.id().to_string()).collect();
    if ids.is_empty() {
        return Err(Failure::usage("no key source was given")
            .hint("nomad encryption key-ids --encryption-key-file FILE"));
    }
    ui.show(&ids, || ids.join("\n"), || ids.join("\n"))?;
    Ok(Exit::Done)
}

/// Fails if the unlock key is not the `expected` one, or without an expectation, if nothing was left to switch to. After
/// a success, the caller removes the old key.
fn check_switch(before: &StatusView, after: &StatusView, expected: Option<String>) -> Result<(), Failure> {
    const HINT: &str = "make the new key the first line of the source that the node reads, and rotate again";
    let needed = after.unlock_key.as_deref().unwrap_or_default();
    let was_unfinished = before.node_keys.len() > 1;
    let (error, hint) = match expected {
        Some(expected) if expected != needed => {
            (format!("the node has not switched to key {expected}"), format!("keep key {needed}; {HINT}"))
        }
        None if before.unlock_key == after.unlock_key && !was_unfinished => (
            format!("the unlock key is still {needed}"),
            format!("keep key {needed}; {HINT}; to replace only the node key, pass --to {needed}"),
        ),
        _ => return Ok(()),
    };
    Err(Failure::new(Exit::No, error)
        .because(format!("the first key of its source is {needed}, which the directory needs"))
        .hint(hint))
}

fn status(data: &Path) -> Result<StatusView, Failure> {
    match storage::read_key_file(data).or_fail(|| format!("cannot read the node in {}", data.display()))? {
        Some(file) => Ok(StatusView {
            encrypted: true,
            unlock_key: Some(file.unlock_key),
            node_keys: file.node_keys.into_iter().map(|key| key.id).collect(),
        }),
        None if data.join(member::FILE).exists() => {
            Ok(StatusView { encrypted: false, unlock_key: None, node_keys: Vec::new() })
        }
        None => Err(data_dir::not_a_node(data)),
    }
}

async fn request_rotation(data: &Path, timeout: Duration) -> Result<(), Failure> {
    let what = || format!("cannot rotate the keys of the node in {}", data.display());
    if !status(data)?.encrypted {
        return Err(Failure::usage(what()).because("it is not encrypted").hint("nomad encryption --help"));
    }
    if !is_in_use(data).or_fail(what)? {
        return Err(Failure::new(Exit::Unreachable, what()).because("the node is not running").hint(
            "start it with the new key before the old one in its key source; it then rotates by itself",
        ));
    }
    let request = data.join(REQUEST_FILE);
    if !private_file::reserve(&request).or_fail(what)? {
        return Err(Failure::new(Exit::Conflict, what())
            .because("an earlier rotation has not finished")
            .hint("retry in a few seconds"));
    }
    let unknown = |why: &str| {
        Failure::new(Exit::Unknown, what())
            .because(why)
            .hint("keep both keys in the key source, and retry; nomad encryption status shows the key in use")
    };
    let deadline = tokio::time::Instant::now() + timeout;
    while request.exists() {
        if tokio::time::Instant::now() >= deadline || !is_in_use(data).unwrap_or(true) {
            return Err(unknown("the node has stopped, or has not finished in time"));
        }
        tokio::time::sleep(POLL_INTERVAL / 5).await;
    }
    match std::fs::read_to_string(data.join(RESULT_FILE)) {
        Ok(error) if error.is_empty() => Ok(()),
        Ok(error) => Err(unknown(&error)),
        Err(_) => Err(unknown("the node could not store the result; see its log")),
    }
}

/// The node's side. Rotates at once if the directory does not use `first_key` yet or a rotation was
/// interrupted, and then whenever a rotation is requested.
pub async fn serve_rotations(
    data: PathBuf,
    keys: Arc<storage::Encryption>,
    source: KeySource,
    first_key: WrappingKey,
    reports: NodeReports,
) {
    if keys.needs_rotation(&first_key) {
        log_result(&rotate(&keys, first_key, &reports).await);
    }
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (request, result_file) = (data.join(REQUEST_FILE), data.join(RESULT_FILE));
        // A hung disk must not block a thread that serves requests.
        let path = request.clone();
        if !Exec::Threads.blocking(move || path.exists()).await {
            continue;
        }
        let result = match source.read().await {
            Ok(mut given) => rotate(&keys, given.swap_remove(0), &reports).await,
            Err(failure) => Err(failure.one_line()),
        };
        log_result(&result);
        let respond = move || {
            // If the result cannot be written, the command must find none instead of an earlier one.
            let _ = std::fs::remove_file(&result_file);
            let _ = private_file::write(&result_file, result.err().unwrap_or_default().as_bytes());
            std::fs::remove_file(&request)
        };
        if let Err(error) = Exec::Threads.blocking(respond).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return tracing::error!(%error, "cannot remove {REQUEST_FILE}; no more rotations until a restart");
        }
    }
}

/// The node's side. Reports a key file that has lost the unlock key, while a rotation can still repair that. A command
/// is not run again, because its service may bill or limit each call.
pub async fn watch_key_file(data: PathBuf, source: KeySource, reports: NodeReports) {
    let KeySource::File(path) = source else { return };
    // A pipe can be read only once.
    let file = path.clone();
    if !Exec::Threads.blocking(move || file.is_file()).await {
        return;
    }
    loop {
        tokio::time::sleep(KEY_FILE_INTERVAL).await;
        let (data, path) = (data.clone(), path.clone());
        let check = move || key_file_problem(&path, &storage::read_key_file(&data).ok()??.unlock_key);
        let problem = Exec::Threads.blocking(check).await;
        for new in reports.set_findings(NodeCheck::KeyFile, problem) {
            tracing::error!("this node is at risk, because {new}");
        }
    }
}

/// Rotates, and reports a failure until a later rotation succeeds.
async fn rotate(
    keys: &Arc<storage::Encryption>,
    unlock: WrappingKey,
    reports: &NodeReports,
) -> Result<(), String> {
    tracing::info!(unlock_key = %unlock.id(), "rotating the encryption keys");
    let keys = keys.clone();
    let result =
        Exec::Threads.blocking(move || keys.rotate(&unlock)).await.map_err(|error| error.to_string());
    let failure = result.as_ref().err().map(|error| format!("its key rotation is unfinished: {error}"));
    reports.set_findings(NodeCheck::KeyRotation, failure);
    result
}

fn log_result(result: &Result<(), String>) {
    match result {
        Ok(()) => tracing::info!("rotated the encryption keys"),
        Err(error) => {
            tracing::error!(error, "cannot rotate the encryption keys; keep the old and the new key")
        }
    }
}

//! `nomad lock`: runs a command while holding a distributed lock, implemented as a lease with a fencing
//! token.
//!
//! The client library queues for the lock and renews it; [`nodenomad_model::requests::lock`] describes how. This module ties the
//! lifetime of the command to the lock. The command receives forwarded signals, and inherits `-c` and `-e` through its
//! environment.
//!
//! Guarantees: by the cluster's clock, the lock never has two holders at once. If renewal fails or another
//! holder has taken the lock, the command is stopped before the lease expires: it gets SIGTERM after two
//! thirds of the TTL and SIGKILL after five sixths. On Linux the command is also killed if this process is
//! killed, although its own children may survive.
//!
//! The lease does not protect against a process that is paused for the whole TTL and then resumes. The
//! fencing token covers that case: it increases with every acquisition, so a system that the command writes
//! to can reject lower tokens. Within the cluster, an `if` on the lock's key has the same effect.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use nodenomad_client::{
    BranchOperation, Branches, Client, Expected, Lock as HeldLock, LockGrant, LockOptions,
};
use nodenomad_machine::process::host_name;
use nodenomad_model::requests::lock::{LockKeys, PREFIX, TTL_MAX};
use nodenomad_view::escape;
use rustix::process::{Pid, Signal, kill_current_process_group, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cluster::global::{Global, is_path};
use crate::cluster::local_node::{child_pid, die_with_parent, exit_like};
use crate::cluster::session;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, log};

/// The default for `--ttl`: how long a lock remains after its holder dies.
const TTL_DEFAULT: &str = "15s";
/// A shorter lease could expire while a shard elects a leader.
const TTL_MIN: Duration = Duration::from_secs(5);
/// How long an interrupted waiter tries to leave the queue. After that, its place expires with the TTL.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The environment variables that are passed to the command.
const NAME_VARIABLE: &str = nodenomad_model::requests::script::VARIABLES[0];
const HOLDER_VARIABLE: &str = nodenomad_model::requests::script::VARIABLES[1];
const FENCE_VARIABLE: &str = nodenomad_model::requests::script::VARIABLES[2];

/// Run a command while holding a distributed lock
///
///   nomad lock nightly -- ./backup.sh
///   nomad lock nightly --wait 1s -- ./backup.sh || echo "running on another machine"
///
/// Only one process across all machines holds the lock at a time; the others wait, and get it in the
/// order of their arrival. When the command exits, the lock is released and nomad exits with the
/// command's code. If the lock is lost because the cluster is unreachable for too long, the command
/// is terminated first (exit code 6).
///
/// The command receives a fencing token in NODENOMAD_LOCK_FENCE: a number that increases each time
/// the lock is acquired. Pass it to the systems that you write to, and have them reject a token lower
/// than one they have seen. This stops writes from a process that was paused and lost the lock. For
/// writes to this cluster, a transaction script can check the lock directly:
///
///   if $NODENOMAD_LOCK_KEY == "$NODENOMAD_LOCK_HOLDER" then put /report done end
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Lock {
    /// Name of the lock, which is stored as the key /locks/NAME
    name: OsString,

    /// Give up after this time (exit code 5); 0 tries once [default: wait indefinitely]
    #[arg(long, value_name = "TIME", value_parser = parse_wait)]
    wait: Option<Duration>,

    /// Time until the lock expires if this machine fails; at least 5s
    #[arg(long, value_name = "TIME", default_value = TTL_DEFAULT, value_parser = parse_ttl)]
    ttl: Duration,

    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(Duration::ZERO) => Ok(Duration::ZERO),
        _ => format::parse_duration(text),
    }
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    match format::parse_duration(text)? {
        ttl if ttl < TTL_MIN => Err(format!("it must be at least {}", humantime::format_duration(TTL_MIN))),
        ttl => Ok(ttl.min(TTL_MAX)),
    }
}

/// A command that runs while the lock is held.
struct RunningCommand {
    child: Child,
    /// Whether the command has its own process group, so that its children can be signaled with it.
    has_group: bool,
    process: Pid,
    was_signalled: bool,
}

/// Why the command stopped.
enum CommandOutcome {
    Exited(ExitStatus),
    /// The lock was lost, and the command was terminated.
    LockLost(Failure),
}

impl Lock {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        log::start_for_command(&ui, global.verbose)?;
        // These signals would end this process, and with it the renewal of the lock.
        let mut signals =
            Signals::stop()?.and(&[Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM])?;
        if self.name.is_empty() {
            return Err(Failure::usage("the name of the lock is empty").hint("nomad lock NAME -- COMMAND"));
        }
        let key = format::validate_user_key(&[PREFIX, self.name.as_encoded_bytes()].concat())?;
        let connected = tokio::select! {
            biased;
            _ = signals.next() => return Ok(Exit::Interrupted),
            connected = session::connect(global) => connected,
        };
        let client = connected?;
        let (interrupt, interrupted) = oneshot::channel();
        let mut acquiring = pin!(self.acquire(&ui, &client, &key, interrupted));
        let acquired = tokio::select! {
            biased;
            _ = signals.next() => None,
            held = &mut acquiring => Some(held?),
        };
        let Some(held) = acquired else {
            drop(interrupt);
            let leave = async {
                if let Ok(held) = acquiring.await {
                    let _ = held.release().await;
                    self.remove_floor(&client).await;
                }
            };
            let _ = timeout(LEAVE_TIMEOUT, leave).await;
            return Ok(Exit::Interrupted);
        };
        // Intercept SIGTSTP only now, because it is safe to suspend this process while it waits for the lock.
        let ended = async {
            let mut signals = signals.and(&[Signal::TSTP])?;
            let running = self.start(global, held.grant())?;
            self.supervise(&held, running, &mut signals).await
        };
        let ended = ended.await;
        // After the TTL, the key expires anyway.
        let released = match timeout_at(held.expires_at(), held.release()).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err("the cluster did not respond".to_owned()),
        };
        if released.is_ok() {
            let _ = timeout(self.ttl / 3, self.remove_floor(&client)).await;
        }
        match ended? {
            CommandOutcome::LockLost(failure) => Err(failure),
            CommandOutcome::Exited(status) => {
                if let Err(error) = released {
                    let left = humantime::format_duration(self.ttl);
                    ui.warn(&format!("cannot release the lock, which will expire within {left}: {error}"));
                }
                exit_like(status)
            }
        }
    }

    /// Deletes the last key of a free lock, because scripts list the prefix to find the held locks. The floor only speeds
    /// up a busy queue, and expires by itself if this fails.
    async fn remove_floor(&self, client: &Client) {
        let Ok(keys) = LockKeys::new(self.name.as_encoded_bytes()) else { return };
        let branches = Branches {
            conditions: vec![(keys.lock().to_name(), Expected::Absent)],
            then: vec![BranchOperation::Delete { key: keys.floor().to_name() }],
            otherwise: Vec::new(),
        };
        let _ = client.if_then_else(branches).await;
    }

    /// Acquires the lock, or leaves its queue when the sender of `interrupted` is dropped.
    async fn acquire(
        &self,
        ui: &Ui,
        client: &Client,
        key: &[u8],
        interrupted: oneshot::Receiver<()>,
    ) -> Result<HeldLock, Failure> {
        let name = self.name.as_encoded_bytes();
        let what = || format!("cannot lock {}", escape::short(key, 60));
        let description = format!("{}, process {}", host_name(), std::process::id());
        let options = LockOptions::default().ttl(self.ttl).description(description);
        // The first attempt reports an unavailable cluster. Once waiting has begun, a transient error does not end it.
        if let Some(held) =
            client.lock_with(name, options.clone().wait(Duration::ZERO)).await.or_fail(what)?
        {
            return Ok(held);
        }
        if self.wait != Some(Duration::ZERO) {
            ui.note(&format!("waiting for the lock, held by {}", describe_holder(client, name).await));
            let options = options.wait(self.wait.unwrap_or(Duration::MAX));
            let cancel = async {
                let _ = interrupted.await;
            };
            let acquired = client.lock_until(name, options, cancel).await;
            let acquired = acquired.or_else(|error| if error.retryable() { Ok(None) } else { Err(error) });
            if let Some(held) = acquired.or_fail(what)? {
                return Ok(held);
            }
        }
        let holder = describe_holder(client, name).await;
        Err(Failure::new(Exit::Conflict, format!("{} is locked", escape::short(key, 60)))
            .because(format!("it is held by {holder}"))
            .hint("retry with a longer --wait, or without --wait"))
    }

    fn start(&self, global: &Global, grant: &LockGrant) -> Result<RunningCommand, Failure> {
        let (program, args) = self.command.split_first().expect("clap requires a command");
        let mut command = Command::new(program);
        command
            .args(args)
            .env(NAME_VARIABLE, os_string(&grant.fence_key))
            .env(HOLDER_VARIABLE, os_string(&grant.fence_value))
            .env(FENCE_VARIABLE, grant.token.to_string())
            .kill_on_drop(true);
        // A `nomad` in the command uses the cluster that holds the lock.
        match &global.context {
            Some(file) if is_path(file) => {
                let file = std::path::absolute(file).or_fail(|| format!("cannot find {file}"))?;
                command.env("NODENOMAD_CONTEXT", file);
            }
            name => _ = command.envs(name.iter().map(|name| ("NODENOMAD_CONTEXT", name))),
        }
        if !global.endpoint.is_empty() {
            command.env("NODENOMAD_ENDPOINT", global.endpoint.join(","));
        }
        // Only the terminal's foreground process group can read from it.
        let has_group = !std::io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        // If this process is killed, the lock is no longer renewed.
        die_with_parent(&mut command);
        let child = command.spawn().or_fail(|| format!("cannot run {}", program.to_string_lossy()))?;
        let process = child_pid(&child).expect("the child has not been reaped");
        Ok(RunningCommand { child, process, has_group, was_signalled: false })
    }

    /// Waits until the command exits. Terminates the command if the lock is lost.
    async fn supervise(
        &self,
        held: &HeldLock,
        mut running: RunningCommand,
        signals: &mut Signals,
    ) -> Result<CommandOutcome, Failure> {
        let what = || "cannot get the command's exit status".to_owned();
        let mut lost = held.lost();
        let loss = loop {
            tokio::select! {
                biased;
                status = running.child.wait() => return Ok(CommandOutcome::Exited(status.or_fail(what)?)),
                loss = &mut lost => break loss,
                signal = signals.next() => match signal {
                    // A suspended holder cannot renew the lock, and its command would resume without it.
                    Signal::TSTP => running.resume(),
                    // The terminal has sent these to the command already.
                    Signal::INT if !running.has_group => {}
                    _ => running.signal(signal),
                },
            }
        };
        running.signal(Signal::TERM);
        // There is no time left for a graceful exit if this process was stopped.
        let kill_at = (held.expires_at() - self.ttl / 6).min(Instant::now() + self.ttl / 6);
        if timeout_at(kill_at, running.child.wait()).await.is_err() {
            running.signal(Signal::KILL);
            running.child.wait().await.or_fail(what)?;
        }
        let failure = Failure::new(Exit::Unknown, "the lock was lost, and the command was terminated");
        let failure =
            failure.because(loss.to_string()).hint("nomad status; then check how far the command got");
        Ok(CommandOutcome::LockLost(failure))
    }
}

async fn describe_holder(client: &Client, name: &[u8]) -> String {
    match client.lock_holder(name).await {
        Ok(Some(grant)) => escape::short(grant.holder.as_bytes(), 60),
        Ok(None) | Err(_) => "another holder".to_owned(),
    }
}

impl RunningCommand {
    fn signal(&mut self, signal: Signal) {
        self.was_signalled = true;
        // No ID means that the command has exited, and its PID may have been reused.
        if self.child.id().is_some() {
            let _ = match self.has_group {
                true => kill_process_group(self.process, signal),
                false => kill_process(self.process, signal),
            };
        }
    }

    /// Undoes a ctrl-Z, which the terminal sends to our whole process group.
    fn resume(&self) {
        if !self.has_group {
            let _ = kill_current_process_group(Signal::CONT);
        }
    }
}

impl Drop for RunningCommand {
    /// If a signal has ended the command, its children must not outlive the lock either.
    fn drop(&mut self) {
        if self.has_group && self.was_signalled {
            let _ = kill_process_group(self.process, Signal::KILL);
        }
    }
}

fn os_string(bytes: &[u8]) -> OsString {
    std::os::unix::ffi::OsStringExt::from_vec(bytes.to_vec())
}

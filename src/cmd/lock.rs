//! `nomad lock`: runs a command while holding a distributed lock, implemented as a lease with a fencing
//! token.
//!
//! The lock is the key `PREFIX` + name, which exists while the lock is held. Its value identifies the holder.
//! The key expires after a time to live (TTL), and the holder renews it after every third of the TTL.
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
use std::process::ExitStatus;
use std::time::Duration;

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_current_process_group, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::cluster::global::{Global, is_path};
use crate::cluster::local_node::{child_pid, die_with_parent, exit_like};
use crate::cluster::session;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, log};
use nodenomad_client::{self as client, BranchOperation, BranchResult, Branches, Client, Expected, Value};
use nodenomad_model::time::Timestamp;
use nodenomad_net::rng::Rng;
use nodenomad_tui::escape;

/// The prefix of lock keys.
const PREFIX: &[u8] = b"/locks/";
/// The default for `--ttl`: how long a lock remains after its holder dies.
const TTL_DEFAULT: &str = "15s";
/// A shorter lease could expire while a shard elects a leader.
const TTL_MIN: Duration = Duration::from_secs(5);
/// How often a waiter retries, in milliseconds. Each delay is random, between half of this and all of it.
const RETRY_INTERVAL_MS: u64 = 1_000;
/// The environment variables that are passed to the command.
const NAME_VARIABLE: &str = nodenomad_model::script::VARIABLES[0];
const HOLDER_VARIABLE: &str = nodenomad_model::script::VARIABLES[1];
const FENCE_VARIABLE: &str = nodenomad_model::script::VARIABLES[2];

/// Run a command while holding a distributed lock
///
///   nomad lock nightly -- ./backup.sh
///   nomad lock nightly --wait 1s -- ./backup.sh || echo "running on another machine"
///
/// Only one process across all machines holds the lock at a time; the others wait. When the command
/// exits, the lock is released and nomad exits with the command's code. If the lock is lost because
/// the cluster is unreachable for too long, the command is terminated first (exit code 6).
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
        ttl => Ok(ttl),
    }
}

/// A lock that this process holds.
struct HeldLock {
    client: Client,
    key: Bytes,
    holder: Bytes,
    ttl: Duration,
    fence: Timestamp,
    /// When the last successful acquire or renew request was sent. The lease lasts at least `ttl` from then.
    since: Instant,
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
        let mut held = tokio::select! {
            biased;
            _ = signals.next() => return Ok(Exit::Interrupted),
            held = self.acquire(&ui, global, key) => held?,
        };
        // Intercept SIGTSTP only now, because it is safe to suspend this process while it waits for the lock.
        let ended = async {
            let mut signals = signals.and(&[Signal::TSTP])?;
            let running = self.start(global, &held)?;
            held.supervise(running, &mut signals).await
        };
        let ended = ended.await;
        let released = held.release().await;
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

    /// Waits until the lock is free, and acquires it.
    async fn acquire(&self, ui: &Ui, global: &Global, key: Bytes) -> Result<HeldLock, Failure> {
        let client = session::connect(global).await?;
        let rng = Rng::system();
        let deadline = self.wait.map(|wait| Instant::now() + wait);
        let holder: Bytes =
            format!("{}, process {}, {:016x}", hostname(), std::process::id(), rng.number()).into();
        let mut is_waiting = false;
        loop {
            let since = Instant::now();
            let current_holder = match try_acquire(&client, &key, &holder, Expected::Absent, self.ttl).await {
                Ok(AcquireResult::Acquired(fence)) => {
                    return Ok(HeldLock { client, key, holder, ttl: self.ttl, fence, since });
                }
                Ok(AcquireResult::Refused(other)) => {
                    other.map_or("another holder".to_owned(), |other| escape::short(&other.value, 60))
                }
                // Once waiting has begun, a transient error does not end it.
                Err(error) if is_waiting && error.retryable() => "another holder".to_owned(),
                Err(error) => {
                    return Err(error).or_fail(|| format!("cannot lock {}", escape::short(&key, 60)));
                }
            };
            let pause = Duration::from_millis(rng.between(RETRY_INTERVAL_MS / 2, RETRY_INTERVAL_MS));
            if deadline.is_some_and(|deadline| Instant::now() + pause > deadline) {
                return Err(Failure::new(Exit::Conflict, format!("{} is locked", escape::short(&key, 60)))
                    .because(format!("it is held by {current_holder}"))
                    .hint("retry with a longer --wait, or without --wait"));
            }
            if !is_waiting {
                ui.note(&format!("waiting for the lock, held by {current_holder}"));
                is_waiting = true;
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn start(&self, global: &Global, held: &HeldLock) -> Result<RunningCommand, Failure> {
        let (program, args) = self.command.split_first().expect("clap requires a command");
        let mut command = Command::new(program);
        command
            .args(args)
            .env(NAME_VARIABLE, os_string(&held.key))
            .env(HOLDER_VARIABLE, os_string(&held.holder))
            .env(FENCE_VARIABLE, held.fence.to_string())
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
}

impl HeldLock {
    /// Renews the lock until the command exits. Terminates the command if the lock is lost.
    async fn supervise(
        &mut self,
        mut running: RunningCommand,
        signals: &mut Signals,
    ) -> Result<CommandOutcome, Failure> {
        let what = || "cannot get the command's exit status".to_owned();
        loop {
            let renew_at = self.since + self.ttl / 3;
            tokio::select! {
                biased;
                status = running.child.wait() => return Ok(CommandOutcome::Exited(status.or_fail(what)?)),
                signal = signals.next() => {
                    match signal {
                        // A suspended holder cannot renew the lock, and its command would resume without it.
                        Signal::TSTP => running.resume(),
                        // The terminal has sent these to the command already.
                        Signal::INT if !running.has_group => {}
                        _ => running.signal(signal),
                    }
                    continue;
                }
                () = sleep_until(renew_at) => {}
            }
            let lost = tokio::select! {
                biased;
                status = running.child.wait() => return Ok(CommandOutcome::Exited(status.or_fail(what)?)),
                lost = self.renew() => lost,
            };
            let Some(why) = lost else { continue };
            running.signal(Signal::TERM);
            // There is no time left for a graceful exit if this process was stopped.
            if timeout_at(
                (self.since + self.ttl / 6 * 5).min(Instant::now() + self.ttl / 6),
                running.child.wait(),
            )
            .await
            .is_err()
            {
                running.signal(Signal::KILL);
                running.child.wait().await.or_fail(what)?;
            }
            let failure =
                Failure::new(Exit::Unknown, "the lock was lost, and the command was terminated").because(why);
            return Ok(CommandOutcome::LockLost(
                failure.hint("nomad status; then check how far the command got"),
            ));
        }
    }

    /// Retries until the lock is renewed or lost. Returns the reason if it was lost.
    async fn renew(&mut self) -> Option<String> {
        let until = self.since + self.ttl / 3 * 2;
        let mut why = "the cluster did not respond in time".to_owned();
        while Instant::now() < until {
            let since = Instant::now();
            let own = Expected::Value(self.holder.clone());
            match timeout_at(until, try_acquire(&self.client, &self.key, &self.holder, own, self.ttl)).await {
                Ok(Ok(AcquireResult::Acquired(_))) => {
                    self.since = since;
                    return None;
                }
                Ok(Ok(AcquireResult::Refused(other))) => {
                    let other = other.map(|other| escape::short(&other.value, 60));
                    return Some(other.map_or("the lock's key was deleted".to_owned(), |other| {
                        format!("the lock is now held by {other}")
                    }));
                }
                Ok(Err(error)) => {
                    why = error.to_string();
                    tokio::time::sleep(Duration::from_millis(RETRY_INTERVAL_MS / 4)).await;
                }
                Err(_) => {}
            }
        }
        Some(why)
    }

    /// Deletes the lock's key if this process still holds it.
    async fn release(&self) -> Result<(), String> {
        let branches = Branches {
            conditions: vec![(self.key.clone(), Expected::Value(self.holder.clone()))],
            then: vec![BranchOperation::Delete { key: self.key.clone() }],
            otherwise: Vec::new(),
        };
        // After the TTL, the key expires anyway.
        match timeout_at(self.since + self.ttl, self.client.if_then_else(branches)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the cluster did not respond".to_owned()),
        }
    }
}

/// The result of an attempt to acquire or renew a lock.
enum AcquireResult {
    Acquired(Timestamp),
    /// Contains the current holder, if known.
    Refused(Option<Value>),
}

async fn try_acquire(
    client: &Client,
    key: &Bytes,
    holder: &Bytes,
    expected: Expected,
    ttl: Duration,
) -> Result<AcquireResult, client::Error> {
    let put = BranchOperation::Put { key: key.clone(), value: holder.clone(), ttl: Some(ttl) };
    let branches = Branches {
        conditions: vec![(key.clone(), expected)],
        then: vec![put],
        otherwise: vec![BranchOperation::Get { key: key.clone() }],
    };
    let done = client.if_then_else(branches).await?;
    Ok(match (done.held, done.results.and_then(|mut results| results.pop())) {
        (true, _) => AcquireResult::Acquired(done.stamp),
        (false, Some(BranchResult::Found(other))) => AcquireResult::Refused(other),
        (false, _) => AcquireResult::Refused(None),
    })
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

/// Returns this machine's host name.
fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn os_string(bytes: &[u8]) -> OsString {
    std::os::unix::ffi::OsStringExt::from_vec(bytes.to_vec())
}

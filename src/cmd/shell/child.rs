//! Runs a client command in a child process of this executable.
//!
//! The command therefore behaves as in the system's shell, and its signal handlers, blocking reads and progress bars
//! cannot affect the prompt. Under `top`, the child has no access to the terminal; see [`crate::output::embedded`].

use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};

use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process, setsid};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};

use crate::cluster::global::Global;
use crate::cluster::local_node::signal_on_parent_death;
use crate::output::embedded::{self, Message};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::program_name;
use nodenomad_net::rng::Rng;
use nodenomad_tui::host::Output;

/// Output is passed on in parts of about this size. A longer line is divided.
const PART_BYTES: usize = 64 << 10;
/// The last argument of a child. It stands for the typed arguments, which are in the environment because `ps` shows a
/// command line to all users.
const PLACEHOLDER: &str = "--arguments-from-prompt";

/// The output pane of `top`.
pub struct Pane {
    pub sender: mpsc::Sender<Output>,
    pub columns: u16,
}

impl Pane {
    pub async fn send(&self, output: Output) {
        // The receiver is dropped together with the command.
        let _ = self.sender.send(output).await;
    }

    /// Shows whole lines, and lets the monitor handle keys after each part.
    pub async fn print(&self, mut text: &str) {
        while !text.is_empty() {
            let line_end = text.bytes().skip(PART_BYTES).position(|byte| byte == b'\n');
            let (part, rest) = text.split_at(line_end.map_or(text.len(), |at| PART_BYTES + at + 1));
            self.send(Output::Text(part.to_owned())).await;
            tokio::task::yield_now().await;
            text = rest;
        }
    }
}

/// Prepares the process. The options of the prompt go into its environment, so that `args` can override them.
pub fn command(global: &Global, args: &[OsString]) -> Command {
    let mut command = Command::new(program_name::executable());
    for (name, value) in [
        ("NODENOMAD_CONTEXT", global.context.clone()),
        ("NODENOMAD_ENDPOINT", (!global.endpoint.is_empty()).then(|| global.endpoint.join(","))),
        ("NODENOMAD_TIMEOUT", global.timeout.map(|timeout| format!("{}ms", timeout.as_millis()))),
        ("NODENOMAD_OUTPUT", global.output.and_then(value_name)),
        ("NODENOMAD_COLOR", value_name(global.color)),
    ] {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let flags = [
        (global.yes, ["-y", "--yes"]),
        (global.quiet, ["-q", "--quiet"]),
        (global.verbose > 0, ["-v", "--verbose"]),
        (global.trace, ["--trace"; 2]),
    ];
    for (is_set, [short, long]) in flags {
        // The parser refuses a repeated flag.
        if is_set && !args.iter().any(|arg| arg == short || arg == long) {
            command.arg(long);
        }
    }
    command.envs(args.iter().enumerate().map(|(index, arg)| (argument_variable(index), arg)));
    command.env_remove(argument_variable(args.len())).arg(PLACEHOLDER);
    command
}

/// Returns the arguments of this process, including those that a prompt has passed in the environment.
pub fn expand_arguments(mut args: Vec<OsString>) -> Vec<OsString> {
    let mut typed = (0..).map_while(|index| std::env::var_os(argument_variable(index))).peekable();
    if args.last().is_some_and(|last| last == PLACEHOLDER) && typed.peek().is_some() {
        args.pop();
        args.extend(typed);
    }
    args
}

fn argument_variable(index: usize) -> String {
    format!("NODENOMAD_PROMPT_ARGUMENT_{index}")
}

fn is_dry_run(args: &[OsString]) -> bool {
    args.iter().any(|arg| arg == "--dry-run") || args.starts_with(&["migrate", "plan"].map(OsString::from))
}

fn value_name(value: impl ValueEnum) -> Option<String> {
    value.to_possible_value().map(|value| value.get_name().to_owned())
}

/// Converts the exit status. A failure is silent if the child has reported it.
pub fn result(status: ExitStatus) -> CommandResult {
    match status.code().map(|code| Exit::from_code(code.into())) {
        Some(exit @ (Exit::Done | Exit::No)) => Ok(exit),
        Some(exit) => Err(Failure::new(exit, "")),
        None => Err(Failure::new(Exit::Unknown, format!("the command ended with {status}"))),
    }
}

/// Interrupts a running child as Ctrl-C does, so that it pauses its job.
struct InterruptOnDrop(Child);

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
            // An error means that the process has ended.
            let _ = kill_process(pid, Signal::INT);
        }
    }
}

/// Runs the process for `args`, and relays its output and its questions to the pane.
pub async fn run_in_pane(mut command: Command, args: &[OsString], pane: &Pane) -> io::Result<ExitStatus> {
    let marker = format!("<{:016x}>", Rng::system().number());
    let (writer, reader) = pipe::pipe()?;
    let writer = writer.into_blocking_fd()?;
    command.env(embedded::VARIABLE, &marker).env("COLUMNS", pane.columns.to_string());
    command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
    // SAFETY: `setsid` is async-signal-safe. In a new session, the child cannot open `/dev/tty`.
    unsafe { command.pre_exec(|| setsid().map(drop).map_err(io::Error::from)) };
    // The hangup of a closed terminal does not reach the new session.
    signal_on_parent_death(&mut command, Signal::INT);
    let mut child = InterruptOnDrop(command.spawn()?);
    // The output ends only after these copies of the pipe are closed.
    drop(command);
    let mut answers = child.0.stdin.take().expect("the stream is piped");
    let mut reader = BufReader::with_capacity(PART_BYTES, reader);
    let mut text = String::new();
    let mut has_error = false;
    loop {
        let mut line = Vec::new();
        if (&mut reader).take(PART_BYTES as u64).read_until(b'\n', &mut line).await? == 0 {
            let status = child.0.wait().await?;
            // Without an error, the monitor would offer to confirm a dry run that has failed.
            let has_failed = match result(status) {
                Ok(exit) => exit == Exit::No && is_dry_run(args),
                Err(failure) => failure.is_silent(),
            };
            if has_failed && !has_error {
                pane.send(Output::Error(format!("error: the command ended with {status}"))).await;
            }
            return Ok(status);
        }
        let line = String::from_utf8_lossy(&line);
        let (plain, json) = line.split_once(marker.as_str()).unwrap_or((&*line, ""));
        text.push_str(plain);
        if json.is_empty() && reader.buffer().contains(&b'\n') && text.len() < PART_BYTES {
            continue;
        }
        pane.print(&std::mem::take(&mut text)).await;
        match serde_json::from_str::<Message>(json) {
            Ok(Message::Question(question)) => {
                let (sender, answer) = oneshot::channel();
                pane.send(Output::Confirm(question, sender)).await;
                answers.write_all(if answer.await.unwrap_or(false) { b"y\n" } else { b"n\n" }).await?;
            }
            Ok(Message::Error(error)) => {
                has_error = true;
                pane.send(Output::Error(error)).await;
            }
            Err(_) => pane.print(json).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_failure_becomes_an_error() {
        for (script, line, is_error) in [
            ("exit 7", "status", true),
            ("exit 1", "status", false),
            ("exit 1", "node drain n2 --dry-run", true),
            ("exit 1", "migrate plan s1", true),
        ] {
            let (sender, mut outputs) = mpsc::channel(1);
            let mut command = Command::new("/bin/sh");
            command.args(["-c", script]);
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            run_in_pane(command, &args, &Pane { sender, columns: 80 }).await.unwrap();
            assert_eq!(matches!(outputs.recv().await, Some(Output::Error(_))), is_error, "{line}");
        }
    }
}

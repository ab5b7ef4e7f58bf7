//! Runs nodes as child processes, for `up` and `demo`.
//!
//! Each child runs `nomad serve` from this executable, with its own data directory, free loopback ports, and
//! a log file next to the directory. Each child has its own process group, so Ctrl-C reaches only the parent,
//! which asks each child to stop exactly once. The kernel kills the children if the parent dies.
//!
//! Guarantees: no child outlives its [`LocalNode`]. Use this module only from the main thread, because the
//! kernel sends the parent-death signal when the *thread* that spawned the child exits. Does not restart a
//! child that has died.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::cluster::node_file::NodeFile;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use nodenomad_net::exec::Exec;

/// How long a node may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum lines and bytes of a failed node's log to show.
const TAIL_LINES: usize = 6;
const TAIL_BYTES: u64 = 16 * 1024;

/// A node that runs as a child process.
pub struct LocalNode {
    name: String,
    data_dir: PathBuf,
    log: PathBuf,
    /// 0 selects the port of the last run, or a free port.
    http_port: u16,
    /// The user of HTTP clients that do not authenticate.
    http_user: Option<&'static str>,
    /// The address of the Redis gateway, if the system chose its port.
    redis: Option<String>,
    child: Option<Child>,
}

impl LocalNode {
    /// Describes the node `n{number}` in `dir`, without starting it.
    pub fn new(dir: &Path, number: u64) -> LocalNode {
        let name = format!("n{number}");
        LocalNode {
            data_dir: dir.join(&name),
            log: dir.join(format!("{name}.log")),
            name,
            http_port: 0,
            http_user: None,
            redis: None,
            child: None,
        }
    }

    /// Lets this Unix user's HTTP clients act as `user` without a password, from the next start on.
    pub fn with_http_user(self, user: &'static str) -> LocalNode {
        LocalNode { http_user: Some(user), ..self }
    }

    /// Sets the HTTP port, from the next start on.
    pub fn set_http_port(&mut self, port: u16) {
        self.http_port = port;
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub fn log(&self) -> &Path {
        &self.log
    }

    /// The address of the Redis gateway of a node that was started with `--redis IP:0` and is ready.
    pub fn redis_address(&self) -> Option<&str> {
        self.redis.as_deref()
    }

    /// Whether the node has ever become ready.
    pub fn has_started_before(&self) -> bool {
        NodeFile::path(&self.data_dir).exists()
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Starts the process without waiting for it to become ready. The join token is passed in the
    /// environment, which, unlike the arguments, other users cannot read.
    pub fn spawn(&mut self, args: &[&str], token: Option<&str>) -> Result<(), Failure> {
        assert!(self.child.is_none(), "the node is already running");
        let what = || format!("cannot start node {}", self.name);
        let log = std::fs::OpenOptions::new().append(true).create(true).open(&self.log).or_fail(what)?;
        let mut command = Command::new(crate::output::program_name::executable());
        command.arg("serve").arg("--data").arg(&self.data_dir);
        let http = format!("127.0.0.1:{}", self.http_port);
        command.args(["--listen", "127.0.0.1:0", "--http", &http, "--no-context", "--own-user-only"]);
        command.args(args);
        command.args(self.http_user.into_iter().flat_map(|user| ["--http-user", user]));
        remove_nomad_env(&mut command);
        if let Some(token) = token {
            command.env("NODENOMAD_TOKEN", token);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).process_group(0).kill_on_drop(true);
        die_with_parent(&mut command);
        self.child = Some(command.spawn().or_fail(what)?);
        Ok(())
    }

    /// Waits until the node reports that it is ready.
    pub async fn ready(&mut self) -> Result<NodeFile, Failure> {
        let child = self.child.as_mut().expect("the node was started");
        let Some(stdout) = child.stdout.take() else { return self.file() };
        let mut lines = BufReader::new(stdout).lines();
        let became_ready = tokio::time::timeout(READY_TIMEOUT, async {
            while let Ok(Some(line)) = lines.next_line().await {
                if line.starts_with("ready:") {
                    return Some(line);
                }
            }
            None
        });
        match became_ready.await {
            Ok(Some(line)) => {
                self.redis =
                    line.split(' ').find_map(|field| field.strip_prefix("redis=")).map(str::to_owned);
                // Keep draining the pipe. A full pipe would eventually block the node.
                Exec::Threads.spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
                self.file()
            }
            Ok(None) => Err(self.failed("stopped before it was ready")),
            Err(_) => Err(self.failed("is not ready after one minute")),
        }
    }

    /// Kills the process without a clean shutdown, to simulate a crash.
    pub async fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill().await;
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            terminate(&mut child, STOP_TIMEOUT).await;
        }
    }

    /// Waits for the process to exit by itself. Never returns if the node is not running.
    pub async fn exited(&mut self) -> ExitStatus {
        match &mut self.child {
            Some(child) => match child.wait().await {
                Ok(status) => status,
                Err(_) => std::future::pending().await,
            },
            None => std::future::pending().await,
        }
    }

    /// Records that the process has exited.
    pub fn mark_exited(&mut self) {
        self.child = None;
    }

    /// Creates a failure for this node that includes the end of its log.
    pub fn failed(&self, what: &str) -> Failure {
        let mut failure = Failure::new(Exit::Unreachable, format!("node {} {what}", self.name));
        for cause in causes(&self.last_lines()) {
            failure = failure.because(cause);
        }
        failure.hint(format!("read {}", self.log.display()))
    }

    /// Returns the last lines of the node's log, escaped for a terminal.
    pub fn last_lines(&self) -> Vec<String> {
        tail(&self.log).iter().map(|line| nodenomad_view::escape::cell(line.as_bytes())).collect()
    }

    fn file(&self) -> Result<NodeFile, Failure> {
        NodeFile::read(&self.data_dir).ok_or_else(|| self.failed("is ready but its node.json cannot be read"))
    }
}

/// Returns the node's own error report without its labels if the log ends with one, and otherwise all lines.
fn causes(lines: &[String]) -> Vec<&str> {
    let ends_with_report = lines.last().is_some_and(|line| line.starts_with("try: "));
    let start = lines.iter().rposition(|line| line.starts_with("error: ")).filter(|_| ends_with_report);
    match start {
        Some(start) => lines[start..]
            .iter()
            .map(|line| line.split_once(": ").map_or(line.as_str(), |parts| parts.1))
            .collect(),
        None => lines.iter().map(String::as_str).collect(),
    }
}

/// The last lines of a log.
fn tail(log: &Path) -> Vec<String> {
    use std::io::{Read, Seek, SeekFrom};
    let Ok(mut file) = std::fs::File::open(log) else { return Vec::new() };
    let bytes = file.metadata().map_or(0, |metadata| metadata.len());
    let mut end = Vec::new();
    let read = file.seek(SeekFrom::Start(bytes.saturating_sub(TAIL_BYTES)));
    if read.and_then(|_| file.take(TAIL_BYTES).read_to_end(&mut end)).is_err() {
        return Vec::new();
    }
    let text = String::from_utf8_lossy(&end);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(|line| (*line).to_owned()).collect()
}

/// Returns the child's PID, or `None` once the child has been reaped and the PID may have been reused.
pub fn child_pid(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// Sends SIGTERM to a child that is still running, and kills it if it has not exited after `timeout`.
pub async fn terminate(child: &mut Child, timeout: Duration) {
    if let Some(pid) = child_pid(child) {
        let _ = kill_process(pid, Signal::TERM);
    }
    if tokio::time::timeout(timeout, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

/// Ends this process with a child's exit code, even if that code has another meaning in [`Exit`].
pub fn exit_like(status: ExitStatus) -> ! {
    std::process::exit(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
}

/// Makes the kernel kill the child when this process dies for any reason.
pub fn die_with_parent(command: &mut Command) {
    signal_on_parent_death(command, Signal::KILL);
}

#[cfg(target_os = "linux")]
pub fn signal_on_parent_death(command: &mut Command, signal: Signal) {
    use rustix::process::{getpid, getppid, set_parent_process_death_signal};
    let parent = getpid();
    let set_death_signal = move || -> std::io::Result<()> {
        set_parent_process_death_signal(Some(signal))?;
        match getppid() == Some(parent) {
            true => Ok(()),
            // The parent died before the death signal was set.
            false => Err(std::io::ErrorKind::BrokenPipe.into()),
        }
    };
    // SAFETY: the closure allocates nothing and takes no lock.
    unsafe { command.pre_exec(set_death_signal) };
}

#[cfg(not(target_os = "linux"))]
pub fn signal_on_parent_death(_command: &mut Command, _signal: Signal) {}

/// Keeps a child process from inheriting `NODENOMAD_*` variables, except the log level.
pub fn remove_nomad_env(command: &mut Command) {
    let names = std::env::vars_os().map(|(name, _)| name);
    let is_setting = |name: &str| name.starts_with("NODENOMAD_") && name != "NODENOMAD_LOG_LEVEL";
    for name in names.filter(|name| is_setting(&name.to_string_lossy())) {
        command.env_remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_report_at_the_end_of_the_log_replaces_the_other_lines() {
        let log = ["INFO opened", "error: cannot start", "because: a: b", "try: c", "INFO opened"]
            .map(String::from);
        assert_eq!(causes(&log[..4]), ["cannot start", "a: b", "c"]);
        assert_eq!(causes(&log[3..]), ["try: c", "INFO opened"]);
        assert_eq!(causes(&log).len(), log.len(), "the report is from an earlier start");
    }
}

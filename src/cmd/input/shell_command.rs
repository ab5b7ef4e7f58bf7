//! Runs an operator's shell command with limits on its duration and on the size of its output.
//!
//! Guarantees: a command that exceeds a limit, or whose caller is canceled, is killed. No error quotes the command or
//! its output, because both may contain secrets.

use std::io::{self, ErrorKind};
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};

/// How much of a command's standard error is kept.
const STDERR_KEPT_BYTES: u64 = 4 << 10;

/// How a command is run.
#[derive(Clone, Copy, Debug)]
pub struct CommandOptions {
    pub timeout: Duration,
    pub stdout_max_bytes: u64,
    /// Also kills the programs that the shell has started. They then run in their own process group, where they
    /// cannot prompt on the terminal.
    pub kills_children: bool,
}

/// Kills a process group when it is dropped.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn release(&mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // An error means that all of its processes have ended.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Runs `command` with `/bin/sh`. The caller checks the exit status.
///
/// # Errors
/// Fails with `TimedOut` or `FileTooLarge` if the command exceeds a limit.
pub async fn run(command: &str, options: CommandOptions) -> io::Result<Output> {
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.arg("-c").arg(command).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    if options.kills_children {
        shell.process_group(0);
    }
    let spawned = shell.kill_on_drop(true).spawn();
    let mut child = spawned.map_err(|error| io::Error::other(format!("cannot run /bin/sh: {error}")))?;
    let leader = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let mut group = ProcessGroup(leader.filter(|_| options.kills_children));
    let stdout = read_stdout(child.stdout.take().expect("the stream is piped"), options.stdout_max_bytes);
    let stderr = read_stderr(child.stderr.take().expect("the stream is piped"));
    let finish = async {
        let (stdout, stderr) = tokio::try_join!(stdout, stderr)?;
        // The shell is reaped last, so that no other process can get the group's ID before the group is killed.
        let status = child.wait().await?;
        group.release();
        Ok::<_, io::Error>(Output { status, stdout, stderr })
    };
    let finished = tokio::time::timeout(options.timeout, finish).await;
    finished.unwrap_or_else(|_| {
        let text = format!("it did not finish within {}", humantime::format_duration(options.timeout));
        Err(io::Error::new(ErrorKind::TimedOut, text))
    })
}

async fn read_stdout(pipe: impl AsyncRead + Unpin, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.take(max_bytes + 1).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::new(
            ErrorKind::FileTooLarge,
            format!("it printed more than {max_bytes} bytes"),
        ));
    }
    Ok(bytes)
}

async fn read_stderr(mut pipe: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    (&mut pipe).take(STDERR_KEPT_BYTES).read_to_end(&mut bytes).await?;
    // Closing the pipe would kill a command that is merely verbose.
    tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTIONS: CommandOptions =
        CommandOptions { timeout: Duration::from_secs(30), stdout_max_bytes: 4, kills_children: true };

    #[tokio::test]
    async fn duration_and_output_are_bounded() {
        let output = run("echo out; yes | head -n 100000 >&2", OPTIONS).await.unwrap();
        assert!(output.status.success() && output.stdout == b"out\n", "{}", output.status);
        assert_eq!(output.stderr.len() as u64, STDERR_KEPT_BYTES);
        assert_eq!(run("echo long", OPTIONS).await.unwrap_err().kind(), ErrorKind::FileTooLarge);
        let impatient = CommandOptions { timeout: Duration::from_millis(1), ..OPTIONS };
        assert_eq!(run("sleep 60", impatient).await.unwrap_err().kind(), ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn children_of_the_shell_are_killed() {
        let folder = tempfile::tempdir().unwrap();
        let fifo = folder.path().join("fifo");
        assert!(std::process::Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        let command = format!("exec 3>'{}'; sleep 60 & yes", fifo.display());
        // The read ends when no process has the pipe open any more.
        let reader = tokio::task::spawn_blocking(move || std::fs::read(fifo));
        assert_eq!(run(&command, OPTIONS).await.unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert!(tokio::time::timeout(OPTIONS.timeout, reader).await.is_ok(), "sleep is still running");
    }
}

//! Edits a value in the user's editor.
//!
//! The file is in a new private folder, which is removed afterwards with any swap and backup files of the editor. If
//! the edit is cancelled, the editor is stopped first.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use nodenomad_client::private_file;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use rustix::process::{Pid, Signal, getpgid, getpgrp, kill_process};
use rustix::termios::Termios;

use crate::input::{source, terminal_mode};

/// How often and how long to wait for an editor to exit after a signal.
const EXIT_POLLS: u32 = 50;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stops all processes that edit this file when dropped, and restores the settings of the terminal.
struct StopEditor<'a> {
    file: &'a Path,
    terminal: Option<Termios>,
}

impl StopEditor<'_> {
    /// The editor shares the process group that owns the terminal, and can be the child of a script. Its processes are
    /// therefore found by the file name in their environment.
    fn processes(&self) -> impl Iterator<Item = Pid> {
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |entry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let environment = fs::read(entry.path().join("environ")).ok()?;
            let mut variables = environment.split(|byte| *byte == 0);
            let has_file = variables.any(|variable| variable.ends_with(self.file.as_os_str().as_bytes()));
            (has_file && getpgid(Some(pid)) == Ok(getpgrp())).then_some(pid)
        })
    }
}

impl Drop for StopEditor<'_> {
    fn drop(&mut self) {
        // After SIGTERM, an editor leaves its screen and may save a copy, so the folder must outlive the editor.
        for signal in [Signal::TERM, Signal::KILL] {
            self.processes().for_each(|pid| _ = kill_process(pid, signal));
            for _ in (0..EXIT_POLLS).take_while(|_| self.processes().next().is_some()) {
                std::thread::sleep(EXIT_POLL_INTERVAL);
            }
        }
        if let Some(settings) = &self.terminal {
            terminal_mode::set(settings);
        }
    }
}

/// Ignores SIGINT while it exists, because the terminal sends the editor's Ctrl-C to this process too.
struct IgnoredInterrupt(libc::sigaction);

impl IgnoredInterrupt {
    fn start() -> IgnoredInterrupt {
        // SAFETY: zeros are a valid `sigaction`, and both pointers are valid.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            let mut previous = action;
            action.sa_sigaction = libc::SIG_IGN;
            libc::sigaction(libc::SIGINT, &raw const action, &raw mut previous);
            IgnoredInterrupt(previous)
        }
    }
}

impl Drop for IgnoredInterrupt {
    fn drop(&mut self) {
        // SAFETY: this action was installed before.
        unsafe { libc::sigaction(libc::SIGINT, &raw const self.0, std::ptr::null_mut()) };
    }
}

/// The shell command that starts the user's editor.
pub fn configured() -> String {
    let mut values = ["VISUAL", "EDITOR"].into_iter().filter_map(|name| std::env::var(name).ok());
    values.find(|value| !value.trim().is_empty()).unwrap_or_else(|| "vi".to_owned())
}

/// Returns the content that the user saved, even if the editor has failed afterwards.
pub async fn edit(editor: &str, content: &[u8]) -> io::Result<Vec<u8>> {
    let folder = tempfile::Builder::new()
        .prefix("nomad-edit-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    let file = folder.path().join(if matches!(content.first(), Some(b'{' | b'[')) {
        "value.json"
    } else {
        "value.txt"
    });
    private_file::write(&file, content)?;
    let mut shell = tokio::process::Command::new("/bin/sh");
    // The trap makes the shell wait for an editor that survives Ctrl-C.
    shell.arg("-c").arg(format!("trap : INT QUIT HUP; {editor} \"$1\"")).arg("sh").arg(&file);
    shell.env("NODENOMAD_EDITED_FILE", &file).kill_on_drop(true);
    // SAFETY: `signal` is async-signal-safe.
    unsafe {
        shell.pre_exec(|| {
            libc::signal(libc::SIGINT, libc::SIG_DFL);
            Ok(())
        })
    };
    let _ignored = IgnoredInterrupt::start();
    let on_cancel = StopEditor { file: &file, terminal: terminal_mode::get() };
    let status = shell.status().await?;
    std::mem::forget(on_cancel);
    // Formatted content can be longer than its value.
    let limit = content.len() + VALUE_MAX_BYTES;
    let saved = source::read(&file, limit as u64 + 1)?;
    if saved == content && !status.success() {
        return Err(io::Error::other(format!("$EDITOR ({editor}) ended with {status}")));
    }
    if saved.len() > limit {
        let _ = folder.keep();
        return Err(io::Error::other(format!("the text is too large, and is kept in {}", file.display())));
    }
    Ok(saved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_file_is_private_and_temporary() {
        assert_eq!(edit("echo b >>", b"a\n").await.unwrap(), b"a\nb\n");
        assert_eq!(edit("kill -INT $PPID $$; echo b >", b"").await.unwrap(), b"b\n");
        assert!(edit("false", b"a").await.is_err());
        assert!(edit("ls -l \"$1\" >", b"").await.unwrap().starts_with(b"-rw-------"));
        let folder = String::from_utf8(edit("dirname \"$1\" >", b"").await.unwrap()).unwrap();
        assert!(folder.contains("nomad-edit-") && !std::path::Path::new(folder.trim_end()).exists());

        // These cases share the test, because each edit changes the process's handling of SIGINT.
        assert_eq!(edit("echo b > \"$1\"; false", b"a").await.unwrap(), b"b\n");
        let error = edit("head -c 20000000 /dev/zero >", b"a").await.map(drop).unwrap_err().to_string();
        let kept = Path::new(error.split_once(" kept in ").unwrap().1);
        assert_eq!(kept.metadata().unwrap().len(), 20_000_000);
        fs::remove_dir_all(kept.parent().unwrap()).unwrap();
    }
}

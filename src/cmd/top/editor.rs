//! Edits a value in the user's editor.
//!
//! The file is in a new private folder, which is removed afterwards with any swap and backup files of the editor.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;

use nodenomad_client::private_file;
use nodenomad_model::data::key::VALUE_MAX_BYTES;

use crate::input::source;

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

/// Returns the content that the user saved.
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
    shell.arg("-c").arg(format!("trap : INT; {editor} \"$1\"")).arg("sh").arg(&file).kill_on_drop(true);
    // SAFETY: `signal` is async-signal-safe.
    unsafe {
        shell.pre_exec(|| {
            libc::signal(libc::SIGINT, libc::SIG_DFL);
            Ok(())
        })
    };
    let _ignored = IgnoredInterrupt::start();
    let status = shell.status().await?;
    if !status.success() {
        return Err(io::Error::other(format!("$EDITOR ({editor}) ended with {status}")));
    }
    // Formatted content can be longer than its value.
    let limit = content.len() + VALUE_MAX_BYTES;
    let saved = source::read(&file, limit as u64 + 1)?;
    if saved.len() > limit {
        return Err(io::Error::other("the file is too large for a value"));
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
    }
}

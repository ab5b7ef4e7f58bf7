//! Edits a value in the user's editor.
//!
//! The file is in a new private folder, which is removed afterwards with any swap and backup files of the editor.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use crate::input::source;
use crate::private_file;
use nodenomad_model::key::VALUE_MAX_BYTES;
use nodenomad_net::rng::Rng;

struct TemporaryFolder(PathBuf);

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The shell command that starts the user's editor.
pub fn configured() -> String {
    let mut values = ["VISUAL", "EDITOR"].into_iter().filter_map(|name| std::env::var(name).ok());
    values.find(|value| !value.trim().is_empty()).unwrap_or_else(|| "vi".to_owned())
}

/// Returns the content that the user saved.
pub async fn edit(editor: &str, content: &[u8]) -> io::Result<Vec<u8>> {
    let path = std::env::temp_dir().join(format!("nomad-edit-{:016x}", Rng::system().number()));
    DirBuilder::new().mode(0o700).create(&path)?;
    let folder = TemporaryFolder(path);
    let file =
        folder.0.join(if matches!(content.first(), Some(b'{' | b'[')) { "value.json" } else { "value.txt" });
    private_file::write(&file, content)?;
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(&file).kill_on_drop(true);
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
        assert!(edit("false", b"a").await.is_err());
        assert!(edit("ls -l \"$1\" >", b"").await.unwrap().starts_with(b"-rw-------"));
        let folder = String::from_utf8(edit("dirname \"$1\" >", b"").await.unwrap()).unwrap();
        assert!(folder.contains("nomad-edit-") && !PathBuf::from(folder.trim_end()).exists());
    }
}

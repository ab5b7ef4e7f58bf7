//! The code blocks of a page of the manual.

use std::path::Path;
use std::process::Command;

pub struct Block {
    pub language: String,
    pub text: String,
}

/// Returns the fenced blocks of a page, whose path is relative to the repository.
pub fn blocks(page: &str) -> Vec<Block> {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
    let mut lines = text.lines();
    let mut blocks = Vec::new();
    while let Some(language) = lines.find_map(|line| line.trim().strip_prefix("```")) {
        let content: Vec<&str> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
        blocks.push(Block { language: language.to_owned(), text: content.join("\n") + "\n" });
    }
    blocks
}

impl Block {
    /// Whether the block has commands for the reader to type.
    pub fn has_commands(&self) -> bool {
        let is_unlabeled_command = self.language.is_empty() && self.text.trim_start().starts_with("nomad ");
        is_unlabeled_command || ["sh", "bash", "shell", "console"].contains(&self.language.as_str())
    }

    /// Splits a block into commands, which may span several lines.
    pub fn commands(&self) -> Vec<String> {
        let mut commands = Vec::new();
        let mut pending = String::new();
        for line in self.text.lines() {
            pending += line;
            pending.push('\n');
            if !line.ends_with('\\') && is_complete(&pending) {
                commands.push(std::mem::take(&mut pending).trim().to_owned());
            }
        }
        assert_eq!(pending, "", "the block is not valid shell syntax");
        commands.retain(|command| !command.is_empty());
        commands
    }
}

/// An unfinished here-document causes only a warning, so the exit code is not enough.
fn is_complete(script: &str) -> bool {
    let parsed = Command::new("bash").args(["-n", "-c", script]).env("LC_ALL", "C").output().unwrap();
    parsed.stderr.is_empty()
}

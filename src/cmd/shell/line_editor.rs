//! Line editing, completion and history for the shell's prompt.
//!
//! The editor blocks in its own thread, so that the connection to the cluster stays alive while the user
//! types.
//!
//! Input is returned only when it is syntactically complete, so an `if` can span several lines. Key
//! completion gives up after half a second. This module does not execute commands.

use std::borrow::Cow;
use std::sync::mpsc;

use nodenomad_client::{Client, private_file};
use rustyline::completion::{Completer, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::{Hinter, HistoryHinter};
use rustyline::history::FileHistory;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{CompletionType, Config, Context, Editor, Helper};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::input::path_arg::state_folder;
use crate::output::failure::{Failure, OrFail};
use crate::shell::{completion, is_unfinished, paste};

/// Maximum number of history entries.
const HISTORY_MAX: usize = 1_000;
/// The editor asks before it lists more candidates than this, which exceeds one page of keys.
const LISTED_MAX: usize = 128;

/// A handle for reading lines from the editor thread.
pub struct LineReader(mpsc::Sender<LineRequest>);

/// A prompt, and the channel for the line that the user enters.
type LineRequest = (String, oneshot::Sender<std::io::Result<LineInput>>);

pub enum LineInput {
    Line(String),
    /// Ctrl-C, or a blank line.
    Nothing,
    /// Ctrl-D.
    End,
}

impl LineReader {
    pub fn start(client: Client, tree: clap::Command, is_coloured: bool) -> LineReader {
        let (sender, requests) = mpsc::channel();
        let helper = ShellCompleter {
            client,
            tree,
            runtime: Handle::current(),
            is_coloured,
            hints: HistoryHinter::new(),
        };
        std::thread::spawn(move || run_editor(helper, &requests));
        LineReader(sender)
    }

    /// Shows the prompt and reads the next line.
    pub async fn read_line(&mut self, prompt: String) -> Result<LineInput, Failure> {
        let (reply, line) = oneshot::channel();
        let gone = || std::io::Error::other("the line editor has exited");
        let sent = self.0.send((prompt, reply)).map_err(|_| gone());
        let line = match sent {
            Ok(()) => line.await.unwrap_or_else(|_| Err(gone())),
            Err(error) => Err(error),
        };
        line.or_fail(|| "cannot read from the terminal".to_owned())
    }
}

/// Reads one line for each request, until the channel is closed.
fn run_editor(helper: ShellCompleter, requests: &mpsc::Receiver<LineRequest>) {
    let mut editor = editor(helper);
    let history = state_folder().ok().map(|folder| folder.join("shell-history"));
    if let (Ok(editor), Some(history)) = (&mut editor, &history) {
        let _ = history.parent().map(private_file::make_folder);
        // The history file does not exist on first use.
        let _ = editor.load_history(history);
    }
    while let Ok((prompt, reply)) = requests.recv() {
        let line = match &mut editor {
            Err(error) => Err(std::io::Error::other(error.to_string())),
            Ok(editor) => match editor.readline(&prompt) {
                Ok(line) if line.trim().is_empty() => Ok(LineInput::Nothing),
                Ok(line) => {
                    // History is best effort, so errors are ignored.
                    let _ = editor.add_history_entry(&line);
                    if let Some(history) = &history {
                        let _ = editor.append_history(history);
                    }
                    Ok(LineInput::Line(line))
                }
                Err(ReadlineError::Interrupted) => Ok(LineInput::Nothing),
                Err(ReadlineError::Eof) => Ok(LineInput::End),
                Err(error) => Err(std::io::Error::other(error.to_string())),
            },
        };
        if reply.send(line).is_err() {
            return;
        }
    }
}

fn editor(helper: ShellCompleter) -> rustyline::Result<Editor<ShellCompleter, FileHistory>> {
    let config = Config::builder()
        .max_history_size(HISTORY_MAX)?
        .history_ignore_space(true)
        .completion_prompt_limit(LISTED_MAX)
        .completion_type(CompletionType::List)
        .build();
    let mut editor = Editor::with_config(config)?;
    editor.set_helper(Some(helper));
    Ok(editor)
}

/// Provides completion, hints and multi-line validation to the editor.
struct ShellCompleter {
    client: Client,
    tree: clap::Command,
    runtime: Handle,
    is_coloured: bool,
    hints: HistoryHinter,
}

impl Helper for ShellCompleter {}

impl Validator for ShellCompleter {
    fn validate(&self, typed: &mut ValidationContext) -> rustyline::Result<ValidationResult> {
        let last = paste::commands(&self.tree, typed.input()).pop().unwrap_or_default();
        Ok(match is_unfinished(last.as_bytes()) {
            true => ValidationResult::Incomplete,
            false => ValidationResult::Valid(None),
        })
    }
}

impl Hinter for ShellCompleter {
    type Hint = String;

    fn hint(&self, line: &str, at: usize, context: &Context<'_>) -> Option<String> {
        // Without colors, a hint would look like typed text.
        self.is_coloured.then(|| self.hints.hint(line, at, context)).flatten()
    }
}

impl Highlighter for ShellCompleter {
    fn highlight_hint<'h>(&self, hint: &'h str) -> Cow<'h, str> {
        Cow::Owned(format!("\x1b[2m{hint}\x1b[0m"))
    }
}

impl Completer for ShellCompleter {
    type Candidate = Pair;

    fn complete(&self, line: &str, at: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let found = self.runtime.block_on(completion::complete(&self.tree, &self.client, &line[..at]));
        let pair = |text: String| Pair { display: text.trim_end().to_owned(), replacement: text };
        Ok((found.start, found.candidates.into_iter().map(pair).collect()))
    }
}

//! `nomad shell`: an interactive prompt for the commands of the transaction script language.
//!
//! Each line is a separate transaction, or one step of a transaction between `begin` and `commit`. If a line
//! that may have been a write fails, the transaction can no longer be committed, because the remaining lines
//! may have been pasted. If the terminal marks a paste, the paste is one input and stops at its first error.
//!
//! Ctrl-C interrupts the running command and not the shell. Without a terminal, the shell exits at the first
//! line that fails, with that line's exit code. The commands are defined in [`nodenomad_model::script`].

mod paste;
mod line_editor;

use std::io::IsTerminal;

use futures_util::FutureExt;
use tokio::io::BufReader;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::lines::Lines;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Ui;
use crate::output::{format, log, table};
use crate::query;
use crate::txn::deletions::{self, Deletions};
use crate::txn::steps::Source;
use crate::txn::{report, steps};
use nodenomad_client::{Client, Txn};
use nodenomad_model::script::{self, COMMANDS, SCRIPT_MAX_BYTES};
use nodenomad_sql::{Parameters, QueryOptions};

use line_editor::{LineInput, LineReader};

/// The commands that the shell adds to the script language, with their descriptions.
const SHELL_COMMANDS: [(&str, &str); 6] = [
    ("select", "run a SQL query, as nomad query does"),
    ("begin", "start a transaction"),
    ("commit", "commit the transaction atomically"),
    ("rollback", "discard the transaction"),
    ("help", "show this help"),
    ("exit", "exit the shell (or press ctrl-D)"),
];

/// Start an interactive shell with history and completion
///
///   nomad> put /greeting hello
///   nomad> begin
///   nomad*> incr /visits
///   nomad*> commit
///
/// The commands are those of `nomad txn run`; `help` lists them. Each line is one
/// transaction, except that the lines between `begin` and `commit` form a single
/// transaction. The tab key completes commands and keys.
///
/// A line that starts with SELECT or EXPLAIN is a query, as for `nomad query`.
/// End a line with a backslash to continue it.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Shell {}

/// The state of a shell session.
struct ShellSession {
    ui: Ui,
    client: Client,
    /// The open transaction, between `begin` and `commit`.
    open: Option<Txn>,
    /// A line of the open transaction failed, and it was not a plain read.
    has_failed: bool,
    /// The deletions of the open transaction.
    deletions: Deletions,
    /// How many lines of a file precede the current command.
    lines_before: u32,
}

/// What the shell does after a line.
enum Next {
    Continue(Exit),
    Quit,
}

impl Shell {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        log::start_for_command(&ui, global.verbose)?;
        let client = session::connect(global).await?;
        let shell = ShellSession {
            ui,
            client,
            open: None,
            has_failed: false,
            deletions: Deletions::default(),
            lines_before: 0,
        };
        match std::io::stdin().is_terminal() {
            true => shell.run_interactive().await,
            false => shell.run_from_stdin().await,
        }
    }
}

impl ShellSession {
    async fn run_interactive(mut self) -> CommandResult {
        let mut interrupt = Signals::interrupt()?;
        let mut reader = LineReader::start(self.client.clone(), self.ui.is_colored());
        self.ui.note("type help to list the commands");
        loop {
            let prompt = if self.open.is_some() { "nomad*> " } else { "nomad> " };
            let line = match reader.read_line(prompt).await? {
                LineInput::Line(line) => line,
                LineInput::Nothing => continue,
                LineInput::End => break,
            };
            let ui = self.ui.clone();
            // Discard any ctrl-C that was pressed while no command was running.
            while interrupt.next().now_or_never().is_some() {}
            let mut commands = paste::commands(&line).into_iter();
            let done = tokio::select! {
                biased;
                _ = interrupt.next() => Err(Failure::new(Exit::Interrupted, "interrupted")),
                done = self.handle_commands(&mut commands) => done,
            };
            crate::job::follow::pause_interrupted(&ui).await;
            match done {
                Ok(Next::Continue(_)) => {}
                Ok(Next::Quit) => break,
                Err(failure) => ui.failure(&failure),
            }
            if commands.any(|command| !command.trim().is_empty()) {
                // An open transaction may lack some of its writes.
                self.has_failed = true;
                ui.warn("the remaining lines were not run");
            }
        }
        if self.open.is_some() {
            self.ui.note("the transaction was not committed");
        }
        Ok(Exit::Done)
    }

    /// Runs the commands of one input, up to the first that fails.
    async fn handle_commands(&mut self, commands: &mut std::vec::IntoIter<&str>) -> Result<Next, Failure> {
        self.lines_before = 0;
        for command in commands {
            if let Next::Quit = self.handle_line(command.as_bytes()).await? {
                return Ok(Next::Quit);
            }
            self.lines_before += command.lines().count() as u32;
        }
        Ok(Next::Continue(Exit::Done))
    }

    async fn run_from_stdin(mut self) -> CommandResult {
        let mut lines = Lines::new(BufReader::new(tokio::io::stdin()));
        let (mut text, mut exit) = (Vec::new(), Exit::Done);
        while let Some(line) = lines.next().await? {
            if text.is_empty() {
                self.lines_before = u32::try_from(lines.number() - 1).unwrap_or(u32::MAX);
            }
            text.extend(line);
            text.extend(lines.ending());
            if is_unfinished(&text) && text.len() <= SCRIPT_MAX_BYTES {
                continue;
            }
            match self.handle_line(&std::mem::take(&mut text)).await? {
                Next::Continue(Exit::Done) => {}
                Next::Continue(code) => exit = code,
                Next::Quit => break,
            }
        }
        // Execute any incomplete command at the end of the input, to report its error.
        self.handle_line(&text).await?;
        match self.open {
            None => Ok(exit),
            Some(_) => Err(Failure::usage("the input ended before `commit`; nothing was written")
                .hint("end the input with commit or rollback")),
        }
    }

    async fn handle_line(&mut self, line: &[u8]) -> Result<Next, Failure> {
        match shell_command(line) {
            Some("begin") if self.open.is_some() => {
                return Err(Failure::usage("a transaction is already open").hint("commit or rollback"));
            }
            Some("begin") => {
                let txn = self.client.begin();
                // Take the snapshot now, and not at the first read.
                txn.snapshot().await.or_fail(|| "cannot begin a transaction".to_owned())?;
                (self.open, self.has_failed) = (Some(txn), false);
                self.deletions = Deletions::default();
            }
            Some("commit") => {
                let txn = self.open.take().ok_or_else(no_open_transaction)?;
                if self.has_failed {
                    return Err(Failure::usage("the transaction was rolled back")
                        .because("one of its commands failed")
                        .hint("begin, and enter the transaction again"));
                }
                let is_read_only = txn.draft().is_ok_and(|draft| draft.is_read_only());
                let at = steps::commit(&self.ui, &txn).await?;
                if !is_read_only {
                    let deleted = deletions::summary(self.deletions.count(&self.client, at).await);
                    self.ui.note(&format!("committed at {}{deleted}", format::datetime(at.ms())));
                }
            }
            Some("rollback") => drop(self.open.take().ok_or_else(no_open_transaction)?),
            Some("help") => self.ui.bytes(help(self.ui.columns()).as_bytes())?,
            Some(_) => return Ok(Next::Quit),
            None if is_query(line) => return self.query(line).await.map(Next::Continue),
            None => return self.execute(line).await.map(Next::Continue),
        }
        Ok(Next::Continue(Exit::Done))
    }

    async fn query(&self, line: &[u8]) -> CommandResult {
        if self.open.is_some() {
            return Err(Failure::usage("a query cannot run inside a transaction")
                .because(
                    "it would not see the transaction's writes, and its rows would not be checked at commit",
                )
                .hint("commit or rollback first, or read with range"));
        }
        let text = str::from_utf8(line).map_err(|_| Failure::usage("the query is not valid UTF-8"))?;
        query::execute(
            &self.ui,
            &self.client,
            &query::parse(&query_text(text), &Parameters::new())?,
            QueryOptions::default(),
            false,
        )
        .await
    }

    async fn execute(&mut self, line: &[u8]) -> CommandResult {
        // Set first, so that an error or an interruption leaves it set.
        let had_failed = self.has_failed;
        let source = Source { text: line, lines_before: self.lines_before };
        self.has_failed |= steps::parse(source, true).is_err();
        let (steps, warnings) = steps::parse(source, false)?;
        warnings.iter().for_each(|warning| self.ui.warn(warning));
        let Some(txn) = self.open.take() else {
            if steps.is_empty() {
                return Ok(Exit::Done);
            }
            let result = steps::transact(&self.ui, &self.client, &steps, false).await?;
            report::show(&self.ui, &self.client, &result).await?;
            return Ok(if result.condition_failed() { Exit::No } else { Exit::Done });
        };
        // Keep a copy of the transaction's state, in case this line fails or is interrupted.
        let before = txn.draft().or_fail(|| "cannot continue the transaction".to_owned())?;
        self.open = Some(self.client.resume(before));
        let done = steps::execute(&txn, &steps).await?;
        (self.open, self.has_failed) = (Some(txn), had_failed);
        self.deletions.record(&done);
        report::show_results(&self.ui, &done)?;
        Ok(Exit::Done)
    }
}

fn no_open_transaction() -> Failure {
    Failure::usage("no transaction is open")
        .hint("begin; outside a transaction, each line is committed immediately")
}

/// Parses a shell-only command, which must be alone on its line.
fn shell_command(line: &[u8]) -> Option<&'static str> {
    let line = String::from_utf8_lossy(line);
    let command = line.split_once(" #").map_or(&*line, |(command, _comment)| command);
    let word = command.trim_matches(|c: char| c.is_whitespace() || c == ';').to_ascii_lowercase();
    let word = match word.split_whitespace().collect::<Vec<_>>()[..] {
        ["quit"] => "exit",
        ["start", "transaction"] => "begin",
        [verb @ ("begin" | "commit" | "rollback"), "transaction" | "work"] => verb,
        _ => word.as_str(),
    };
    SHELL_COMMANDS.iter().map(|(known, _)| *known).find(|known| *known == word && !is_query(known.as_bytes()))
}

/// Returns true if the text is an incomplete command that further lines could complete.
fn is_unfinished(text: &[u8]) -> bool {
    if is_query(text) { text.trim_ascii_end().ends_with(b"\\") } else { script::is_incomplete(text) }
}

/// Removes the backslashes that continue the lines of a query.
fn query_text(lines: &str) -> String {
    lines.replace("\\\r\n", "\n").replace("\\\n", "\n")
}

fn is_query(line: &[u8]) -> bool {
    let first = line.trim_ascii_start().split(|byte| !byte.is_ascii_alphabetic()).next().unwrap_or_default();
    first.eq_ignore_ascii_case(b"select") || first.eq_ignore_ascii_case(b"explain")
}

fn help(columns: Option<u16>) -> String {
    let commands = COMMANDS.iter().map(|(_, usage, description)| (*usage, *description));
    let rows = commands
        .chain(SHELL_COMMANDS)
        .map(|(usage, description)| vec![usage.to_owned(), description.to_owned()]);
    table::render(columns, &["COMMAND", "DESCRIPTION"], rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_commands_must_be_alone_on_their_line() {
        assert_eq!(shell_command(b" commit ;\n"), Some("commit"));
        assert_eq!(shell_command(b"BEGIN # note\r\n"), Some("begin"));
        assert!(is_unfinished(b"incr n \\\r\n") && !is_unfinished(b"put n O'Neil\n"));
        assert_eq!(shell_command(b"quit"), Some("exit"));
        for other in ["", "commit it", "get begin", "begin; get a"] {
            assert_eq!(shell_command(other.as_bytes()), None, "{other}");
        }
        assert!(is_unfinished(b"if exists a then") && !is_unfinished(b"begin"));
    }

    #[test]
    fn the_help_fits_a_terminal() {
        assert!(help(Some(80)).lines().all(|line| line.chars().count() <= 80), "{}", help(Some(80)));
    }
}

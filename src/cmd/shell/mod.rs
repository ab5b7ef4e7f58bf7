//! `nomad shell`: a prompt for client commands, SQL and transaction scripts. `top` uses the same language.
//!
//! If the terminal marks a paste, the paste is one input and stops at its first error. Ctrl-C interrupts the running
//! command and not the shell. Without a terminal, the shell exits at the first line that fails, with that line's exit
//! code. Scripts are defined in [`nodenomad_model::requests::script`].

pub(crate) mod statement;
pub(crate) mod paste;
pub(crate) mod child;
pub(crate) mod session;
pub(crate) mod completion;
mod line_editor;

use std::io::IsTerminal;

use futures_util::FutureExt;
use nodenomad_model::requests::script::{self, COMMANDS, SCRIPT_MAX_BYTES};
use tokio::io::BufReader;

use crate::cluster::global::Global;
use crate::input::lines::Lines;
use crate::input::signals::Signals;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::{Ui, cluster_label};
use crate::output::{log, table};
use crate::txn::steps::Source;
use line_editor::{LineInput, LineReader};
use session::{Next, Session};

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
/// The shell runs the client commands, such as `status` and `kv ls`, and the scripts
/// of `nomad txn run`. Each line of a script is one transaction. Between `begin` and
/// `commit`, a command joins the transaction or is refused. The tab key completes
/// commands, keys, names and files.
///
/// A line that starts with SELECT or EXPLAIN is a query, as for `nomad query`.
/// End a line with a backslash to continue it.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Shell {}

impl Shell {
    pub async fn run(self, global: &Global, tree: clap::Command) -> CommandResult {
        let ui = global.ui();
        log::start_for_command(&ui, global.verbose)?;
        let session = Session::connect(global, tree).await?;
        match std::io::stdin().is_terminal() {
            true => run_interactive(&ui, session).await,
            false => run_from_stdin(session).await,
        }
    }
}

async fn run_interactive(ui: &Ui, mut session: Session) -> CommandResult {
    let mut interrupt = Signals::interrupt()?;
    let mut reader = LineReader::start(session.client.clone(), (*session.tree).clone(), ui.is_colored());
    ui.note("type help to list the commands");
    loop {
        let prompt = if session.is_in_transaction() { "nomad*> " } else { "nomad> " };
        let line = match reader.read_line(cluster_label() + prompt).await? {
            LineInput::Line(line) => line,
            LineInput::Nothing => continue,
            LineInput::End => break,
        };
        // Discard any ctrl-C that was pressed while no command was running.
        while interrupt.next().now_or_never().is_some() {}
        let done = tokio::select! {
            biased;
            _ = interrupt.next() => Err(Failure::new(Exit::Interrupted, "interrupted")),
            done = session.run_input(&line, None) => done,
        };
        session.wait_for_child().await;
        match done {
            Ok(Next::Continue(_)) => {}
            Ok(Next::Quit) => break,
            Err(failure) => ui.failure(&failure),
        }
        session.warn_of_remaining_lines();
    }
    if session.is_in_transaction() {
        ui.note("the transaction was not committed");
    }
    Ok(Exit::Done)
}

async fn run_from_stdin(mut session: Session) -> CommandResult {
    let mut lines = Lines::new(BufReader::new(tokio::io::stdin()));
    let mut text: Vec<u8> = Vec::new();
    let mut exit = Exit::Done;
    let mut lines_before = 0;
    while let Some(line) = lines.next().await? {
        if text.is_empty() {
            lines_before = u32::try_from(lines.number() - 1).unwrap_or(u32::MAX);
        }
        text.extend(line);
        text.extend(lines.ending());
        if is_unfinished(&text) && text.len() <= SCRIPT_MAX_BYTES {
            continue;
        }
        match session.run_line(Source { text: &std::mem::take(&mut text), lines_before }, None).await? {
            Next::Continue(Exit::Done) => {}
            Next::Continue(code) => exit = code,
            Next::Quit => break,
        }
    }
    // Execute any incomplete command at the end of the input, to report its error.
    session.run_line(Source { text: &text, lines_before }, None).await?;
    match session.is_in_transaction() {
        false => Ok(exit),
        true => Err(Failure::usage("the input ended before `commit`; nothing was written")
            .hint("end the input with commit or rollback")),
    }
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
        .chain([("ls, status, job ls, ...", "run a client command; nomad -h lists them")])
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

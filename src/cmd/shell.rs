//! `nomad shell`: a prompt at which the commands of a script work.
//!
//! Each line is a transaction of its own, or a step of one between `begin` and `commit`. After a line
//! fails that may have been a write, the transaction cannot be committed: the remaining lines may have been pasted.
//!
//! Promises: ctrl-C ends what is under way and not the shell; without a terminal the first line that fails
//! ends it, with its exit code. Does not: know any command itself, see [`nodenomad_model::script`].

mod typing;

use std::io::IsTerminal;

use futures_util::FutureExt;
use tokio::io::BufReader;
use tokio::signal::unix::{SignalKind, signal};

use crate::exit::Exit;
use crate::fail::{Answer, Failure, OrFail};
use crate::global::Global;
use crate::lines::Lines;
use crate::txn::deletions::{self, Deletions};
use crate::txn::steps::Source;
use crate::txn::{report, steps};
use crate::ui::Ui;
use crate::{log, session, spell, table};
use nodenomad_client::{Client, Txn};
use nodenomad_model::script::{self, COMMANDS, SCRIPT_MAX_BYTES};

use typing::{Typed, Typist};

/// What the shell understands besides the commands of a script, and what each does.
const WORDS: [(&str, &str); 5] = [
    ("begin", "what follows is one transaction"),
    ("commit", "write all of it, or nothing"),
    ("rollback", "forget it"),
    ("help", "show this"),
    ("exit", "leave; ctrl-D does it, too"),
];

/// Type commands at a prompt, with history and completion
///
///   nomad> put /greeting hello
///   nomad> begin
///   nomad*> incr /visits
///   nomad*> commit
///
/// The commands are those of `nomad txn run`; `help` shows them. Each line is a transaction, or all
/// between `begin` and `commit`. The tab key completes commands and keys.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Shell {}

/// A conversation.
struct Talk {
    ui: Ui,
    client: Client,
    /// Between `begin` and `commit`.
    open: Option<Txn>,
    /// A line of the open transaction failed, and it was not a plain read.
    has_failed: bool,
    /// Those of the open transaction.
    deletions: Deletions,
    /// How many lines of a file precede the current command.
    lines_before: u32,
}

/// What follows a line.
enum Next {
    GoOn(Exit),
    Leave,
}

impl Shell {
    pub async fn run(self, global: &Global) -> Answer {
        let ui = global.ui();
        log::start_for_command(&ui, global.verbose)?;
        let client = session::connect(global).await?;
        let talk = Talk {
            ui,
            client,
            open: None,
            has_failed: false,
            deletions: Deletions::default(),
            lines_before: 0,
        };
        match std::io::stdin().is_terminal() {
            true => talk.with_somebody().await,
            false => talk.with_a_file().await,
        }
    }
}

impl Talk {
    async fn with_somebody(mut self) -> Answer {
        let mut interrupt =
            signal(SignalKind::interrupt()).or_fail(|| "cannot listen for signals".to_owned())?;
        let mut typist = Typist::start(self.client.clone(), self.ui.is_coloured());
        self.ui.note("help shows what can be typed");
        loop {
            let prompt = if self.open.is_some() { "nomad*> " } else { "nomad> " };
            let line = match typist.line(prompt).await? {
                Typed::Line(line) => line,
                Typed::Nothing => continue,
                Typed::End => break,
            };
            let ui = self.ui.clone();
            // Pressed when there was nothing to end.
            while interrupt.recv().now_or_never().is_some() {}
            let done = tokio::select! {
                biased;
                _ = interrupt.recv() => Err(Failure::new(Exit::Interrupted, "interrupted")),
                done = self.act(line.as_bytes()) => done,
            };
            match done {
                Ok(Next::GoOn(_)) => {}
                Ok(Next::Leave) => break,
                Err(failure) => ui.failure(&failure),
            }
        }
        if self.open.is_some() {
            self.ui.note("the transaction was not committed");
        }
        Ok(Exit::Done)
    }

    async fn with_a_file(mut self) -> Answer {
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
            match self.act(&std::mem::take(&mut text)).await? {
                Next::GoOn(Exit::Done) => {}
                Next::GoOn(no) => exit = no,
                Next::Leave => break,
            }
        }
        // Perhaps something that was never finished.
        self.act(&text).await?;
        match self.open {
            None => Ok(exit),
            Some(_) => Err(Failure::usage("the input ends before `commit`, and nothing was written")
                .cure("the same with commit or rollback as its last line")),
        }
    }

    async fn act(&mut self, line: &[u8]) -> Result<Next, Failure> {
        match shell_word(line) {
            Some("begin") if self.open.is_some() => {
                return Err(Failure::usage("a transaction has begun already").cure("commit or rollback"));
            }
            Some("begin") => {
                let txn = self.client.begin();
                // What it reads is as of now, not of its first read.
                txn.snapshot().await.or_fail(|| "cannot begin a transaction".to_owned())?;
                (self.open, self.has_failed) = (Some(txn), false);
                self.deletions = Deletions::default();
            }
            Some("commit") => {
                let txn = self.open.take().ok_or_else(none_open)?;
                if self.has_failed {
                    return Err(Failure::usage("the transaction was rolled back")
                        .because("one of its commands failed")
                        .cure("begin, and enter the transaction again"));
                }
                let is_read_only = txn.draft().is_ok_and(|draft| draft.is_read_only());
                let at = steps::commit(&self.ui, &txn).await?;
                if !is_read_only {
                    let deleted = deletions::summary(self.deletions.count(&self.client, at).await);
                    self.ui.note(&format!("committed at {}{deleted}", spell::moment(at.ms())));
                }
            }
            Some("rollback") => drop(self.open.take().ok_or_else(none_open)?),
            Some("help") => self.ui.bytes(help(self.ui.columns()).as_bytes())?,
            Some(_) => return Ok(Next::Leave),
            None => return self.carry_out(line).await.map(Next::GoOn),
        }
        Ok(Next::GoOn(Exit::Done))
    }

    async fn carry_out(&mut self, line: &[u8]) -> Answer {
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
            let ran = steps::transact(&self.ui, &self.client, &steps).await?;
            report::show(&self.ui, &self.client, &ran).await?;
            return Ok(if ran.is_no() { Exit::No } else { Exit::Done });
        };
        // As it was, if this fails or is interrupted.
        let before = txn.draft().or_fail(|| "cannot go on with the transaction".to_owned())?;
        self.open = Some(self.client.resume(before));
        let done = steps::carry_out(&txn, &steps).await?;
        (self.open, self.has_failed) = (Some(txn), had_failed);
        self.deletions.record(&done);
        report::show_found(&self.ui, &done)?;
        Ok(Exit::Done)
    }
}

fn none_open() -> Failure {
    Failure::usage("no transaction has begun").cure("begin; outside of one each line is committed at once")
}

/// A word that only the shell knows; it stands alone.
fn shell_word(line: &[u8]) -> Option<&'static str> {
    let line = String::from_utf8_lossy(line);
    let command = line.split_once(" #").map_or(&*line, |(command, _comment)| command);
    let word = command.trim_matches(|c: char| c.is_whitespace() || c == ';').to_ascii_lowercase();
    let word = if word == "quit" { "exit" } else { &word };
    WORDS.iter().map(|(known, _)| *known).find(|known| *known == word)
}

/// More lines could make sense of it.
fn is_unfinished(text: &[u8]) -> bool {
    script::is_incomplete(text)
}

fn help(columns: Option<u16>) -> String {
    let commands = COMMANDS.iter().map(|(_, form, does)| (*form, *does));
    let rows = commands.chain(WORDS).map(|(form, does)| vec![form.to_owned(), does.to_owned()]);
    table::render(columns, &["TYPE", "WHAT IT DOES"], rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_the_shell_stand_alone() {
        assert_eq!(shell_word(b" commit ;\n"), Some("commit"));
        assert_eq!(shell_word(b"BEGIN # note\r\n"), Some("begin"));
        assert!(is_unfinished(b"incr n \\\r\n") && !is_unfinished(b"put n O'Neil\n"));
        assert_eq!(shell_word(b"quit"), Some("exit"));
        for other in ["", "commit it", "get begin", "begin; get a"] {
            assert_eq!(shell_word(other.as_bytes()), None, "{other}");
        }
        assert!(is_unfinished(b"if exists a then") && !is_unfinished(b"begin"));
    }

    #[test]
    fn the_help_fits_a_terminal() {
        assert!(help(Some(80)).lines().all(|line| line.chars().count() <= 80), "{}", help(Some(80)));
    }
}

//! Runs the statements of a prompt, and holds the transaction between `begin` and `commit`.
//!
//! While a transaction is open, a statement joins it or is refused. If a statement that may have been a write fails, is
//! refused or is skipped, the transaction can no longer be committed.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::Stdio;
use std::rc::Rc;

use tokio::process::Child;

use super::child::{self, Pane};
use super::statement::{self, ClientCommand, Statement};
use super::{help, paste};
use crate::cluster::global::Global;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::ui::Ui;
use crate::query;
use crate::txn::deletions::{self, Deletions};
use crate::txn::steps::Source;
use crate::txn::{report, steps};
use nodenomad_client::{Client, Txn};
use nodenomad_sql::{Parameters, QueryOptions};
use nodenomad_tui::host::Output;

/// The state of a prompt.
pub struct Session {
    pub client: Client,
    pub tree: Rc<clap::Command>,
    global: Global,
    /// What the context selected when the client connected.
    login: Login,
    ui: Ui,
    /// The open transaction, between `begin` and `commit`.
    open: Option<Txn>,
    /// A line of the open transaction failed, and it was not a plain read.
    has_failed: bool,
    /// The deletions of the open transaction.
    deletions: Deletions,
    /// The current input has commands that have not started.
    has_remaining: bool,
    /// The last client command that ran outside a pane.
    child: Option<Child>,
}

/// The cluster and the user that a context selects.
#[derive(Clone, PartialEq)]
struct Login {
    cluster_id: String,
    user: Option<String>,
}

impl Login {
    fn read(global: &Global) -> Result<Login, Failure> {
        let context = global.target()?.context;
        Ok(Login { user: context.user_name(), cluster_id: context.cluster_id.clone() })
    }
}

/// What the prompt does after a line.
pub enum Next {
    Continue(Exit),
    Quit,
}

impl Session {
    pub async fn connect(global: &Global, tree: clap::Command) -> Result<Session, Failure> {
        let global = global.pinned();
        let client = crate::cluster::session::connect(&global).await?;
        Ok(Session::new(client, Rc::new(tree), Login::read(&global)?, global))
    }

    fn new(client: Client, tree: Rc<clap::Command>, login: Login, global: Global) -> Session {
        Session {
            client,
            tree,
            ui: global.ui(),
            global,
            login,
            open: None,
            has_failed: false,
            deletions: Deletions::default(),
            has_remaining: false,
            child: None,
        }
    }

    /// Returns a session of its own for a client command outside a transaction, so that no other input waits for it.
    pub fn separate_for(&self, input: &str) -> Option<Session> {
        let parsed = statement::parse(&self.tree, Source { text: input.as_bytes(), lines_before: 0 });
        (matches!(parsed, Ok(Statement::Client(_))) && !self.is_in_transaction()).then(|| {
            Session::new(self.client.clone(), self.tree.clone(), self.login.clone(), self.global.clone())
        })
    }

    pub fn is_in_transaction(&self) -> bool {
        self.open.is_some()
    }

    /// Runs one input of `top`, which cancels it by dropping the future.
    pub async fn run_in_pane(&mut self, input: &str, pane: &Pane) {
        self.ui = self.ui.for_pane(pane.columns);
        let result = self.run_input(input, Some(pane)).await;
        self.flush(pane).await;
        match result {
            Err(failure) if !failure.is_silent() => {
                pane.send(Output::Error(failure.render(str::to_owned))).await
            }
            Ok(Next::Quit) => self.ui.note("press esc and then q to quit"),
            _ => {}
        }
        self.warn_of_remaining_lines();
        if self.is_in_transaction() {
            self.ui.note("a transaction is open; end it with commit or rollback");
        }
        self.flush(pane).await;
    }

    async fn flush(&self, pane: &Pane) {
        pane.print(&self.ui.take_captured()).await;
    }

    /// Runs the commands of one input, up to the first that fails.
    pub async fn run_input(&mut self, input: &str, pane: Option<&Pane>) -> Result<Next, Failure> {
        // If the previous input ended early, an open transaction may lack some of its writes.
        self.has_failed |= std::mem::take(&mut self.has_remaining);
        let mut rest = input;
        let mut lines_before = 0;
        for command in paste::commands(&self.tree, input) {
            rest = &rest[command.len()..];
            self.has_remaining = !rest.trim_start().is_empty();
            if let Next::Quit = self.run_line(Source { text: command.as_bytes(), lines_before }, pane).await?
            {
                return Ok(Next::Quit);
            }
            if let Some(pane) = pane {
                self.flush(pane).await;
            }
            lines_before += command.lines().count() as u32;
        }
        Ok(Next::Continue(Exit::Done))
    }

    pub fn warn_of_remaining_lines(&self) {
        if self.has_remaining {
            self.ui.warn("the remaining lines were not run");
        }
    }

    /// Waits until an interrupted command has released the terminal, which has sent it the same signal.
    pub async fn wait_for_child(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.wait().await;
        }
    }

    /// Runs one statement.
    pub async fn run_line(&mut self, source: Source<'_>, pane: Option<&Pane>) -> Result<Next, Failure> {
        let parsed = statement::parse(&self.tree, source);
        self.has_failed |= parsed.is_err();
        let result = match parsed? {
            Statement::Control(word) => return self.control(word).await,
            Statement::Query(text) => self.query(text, pane).await,
            Statement::Script => self.execute(source).await,
            Statement::Help(args) => self.spawn(self.global.clone(), &args, pane).await,
            Statement::Client(command) => self.run_client_command(&command, pane).await,
        };
        result.map(Next::Continue)
    }

    async fn control(&mut self, word: &str) -> Result<Next, Failure> {
        match word {
            "begin" if self.open.is_some() => {
                return Err(Failure::usage("a transaction is already open").hint("commit or rollback"));
            }
            "begin" => {
                let txn = self.client.begin();
                // Take the snapshot now, and not at the first read.
                txn.snapshot().await.or_fail(|| "cannot begin a transaction".to_owned())?;
                (self.open, self.has_failed) = (Some(txn), false);
                self.deletions = Deletions::default();
            }
            "commit" => {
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
            "rollback" => drop(self.open.take().ok_or_else(no_open_transaction)?),
            "help" => self.ui.bytes(help(self.ui.columns()).as_bytes())?,
            _ => return Ok(Next::Quit),
        }
        Ok(Next::Continue(Exit::Done))
    }

    async fn query(&mut self, text: String, pane: Option<&Pane>) -> CommandResult {
        if self.open.is_some() {
            return Err(Failure::usage("a query cannot run inside a transaction")
                .because(
                    "it would not see the transaction's writes, and its rows would not be checked at commit",
                )
                .hint("commit or rollback first, or read with range"));
        }
        if pane.is_some() {
            // In another process, a large query neither delays the screen nor fills its memory.
            return self.spawn(self.verified_options()?, &["query".into(), text.into()], pane).await;
        }
        let parsed = query::parse(&text, &Parameters::new())?;
        query::execute(&self.ui, &self.client, &parsed, QueryOptions::default(), false).await
    }

    async fn run_client_command(&mut self, command: &ClientCommand, pane: Option<&Pane>) -> CommandResult {
        if !self.is_in_transaction() {
            let global = match command.names_context() {
                // The prompt's endpoints would override those of the other context.
                true => Global { endpoint: Vec::new(), ..self.global.clone() },
                false => self.verified_options()?,
            };
            return self.spawn(global, &command.args, pane).await;
        }
        let Some(script) = command.as_script() else {
            self.has_failed |= command.is_change;
            return Err(Failure::usage(format!("this `{}` cannot run inside a transaction", command.name))
                .because(
                    "only range --prefix, and get, put, del, incr and range without options, can join one",
                )
                .hint("commit or rollback first"));
        };
        self.execute(Source { text: script.as_bytes(), lines_before: 0 }).await
    }

    /// Returns the options for a child process, which reads the context file again.
    fn verified_options(&self) -> Result<Global, Failure> {
        if Login::read(&self.global)? != self.login {
            return Err(Failure::usage("the context of this prompt now selects another cluster or user")
                .hint("quit, and start the program again"));
        }
        Ok(self.global.clone())
    }

    async fn spawn(&mut self, global: Global, args: &[OsString], pane: Option<&Pane>) -> CommandResult {
        let what = || "cannot run the nomad executable".to_owned();
        let mut command = child::command(&global, args);
        let status = if let Some(pane) = pane {
            self.flush(pane).await;
            child::run_in_pane(command, args, pane).await
        } else {
            // Piped input holds the next commands.
            command.stdin(if std::io::stdin().is_terminal() { Stdio::inherit() } else { Stdio::null() });
            self.child.insert(command.spawn().or_fail(what)?).wait().await
        };
        child::result(status.or_fail(what)?)
    }

    async fn execute(&mut self, source: Source<'_>) -> CommandResult {
        // Set first, so that an error or an interruption leaves it set.
        let had_failed = self.has_failed;
        self.has_failed |= steps::parse(source, true).is_err();
        let steps = steps::parse(source, false)?;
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

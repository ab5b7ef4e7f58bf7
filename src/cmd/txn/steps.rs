//! The script interpreter: executes the commands of a script in a transaction.
//!
//! Errors include the line and column. The size of the results is bounded (`RESULTS_MAX_BYTES`). If a commit
//! is interrupted, a warning explains how to query its outcome. `report` prints the results.

use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use nodenomad_client::{self as client, Cause, Client, Draft, RangeQuery, Reason, Row, Txn, Value};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::requests::script::{self, Condition, Environment, ScriptCommand, SourcePosition, Step};
use nodenomad_model::requests::text;
use nodenomad_view::escape;
use parking_lot::Mutex;

use crate::input::bound_args::BoundArgs;
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use crate::output::format;
use crate::output::ui::Ui;

/// Maximum total size of the keys and values that one script reads, in bytes.
pub const RESULTS_MAX_BYTES: usize = 64 << 20;
/// Maximum number of characters shown of a line with an error. At most `EXCERPT_BEFORE` of them precede the
/// error.
const EXCERPT_MAX: usize = 60;
const EXCERPT_BEFORE: usize = 40;

/// The result of an executed script.
pub struct ScriptResult {
    /// The commit timestamp, or the snapshot timestamp of a read-only script.
    pub at: Timestamp,
    pub attempts: u32,
    pub results: Vec<StepResult>,
    /// True if the script wrote nothing.
    pub read_only: bool,
}

/// The result of one command.
pub struct StepResult {
    pub position: SourcePosition,
    pub outcome: StepOutcome,
}

pub enum StepOutcome {
    Get { key: Bytes, found: Option<Value> },
    Put { key: Bytes },
    Delete { key: Bytes },
    Incr { key: Bytes, number: i64 },
    Add { key: Bytes },
    Range { rows: Vec<Row> },
    Condition { held: bool, has_else: bool },
}

impl ScriptResult {
    /// Returns true if the condition of an `if` without `else` was false.
    pub fn condition_failed(&self) -> bool {
        self.results
            .iter()
            .any(|done| matches!(done.outcome, StepOutcome::Condition { held: false, has_else: false }))
    }
}

/// The text of a script, or of some lines of a longer input.
#[derive(Clone, Copy)]
pub struct Source<'t> {
    pub text: &'t [u8],
    pub lines_before: u32,
}

/// Parses and validates a script. An error shows the position of its cause.
pub fn parse(source: Source, read_only: bool) -> Result<Vec<Step>, Failure> {
    let steps = script::read(source.text, &source.environment()).map_err(|error| {
        let mut failure = Failure::usage(error.what).hint("nomad help txn run (shows all commands)");
        failure.because.extend(text::find_lookalike(&source.line(error.place)));
        with_excerpt(source, error.place, failure)
    })?;
    validate(source, &steps, read_only)?;
    Ok(steps)
}

impl Source<'_> {
    pub fn environment(&self) -> Environment {
        let value = |name: &&'static str| Some((*name, Bytes::from(std::env::var_os(name)?.into_vec())));
        let variables = script::VARIABLES.iter().filter_map(value).collect();
        Environment { variables, lines_before: self.lines_before }
    }

    fn line(&self, position: SourcePosition) -> String {
        let index = (position.line - 1).saturating_sub(self.lines_before) as usize;
        String::from_utf8_lossy(text::lines(self.text).nth(index).unwrap_or_default()).into_owned()
    }
}

/// Validates keys and rejects writes in a read-only script, before anything is sent.
fn validate(source: Source, steps: &[Step], read_only: bool) -> Result<(), Failure> {
    for step in steps {
        let result = match &step.act {
            ScriptCommand::Get { key } => format::validate_user_key(key).map(drop),
            ScriptCommand::Put { key, .. }
            | ScriptCommand::Del { key }
            | ScriptCommand::Incr { key, .. }
            | ScriptCommand::Add { key, .. } => match read_only {
                true => Err(Failure::usage("cannot write in a read-only transaction")
                    .hint("omit --read-only and --at")),
                false => format::validate_user_key(key).map(drop),
            },
            ScriptCommand::Range { start, end } => {
                format::parse_range(start.as_deref(), end.as_deref()).map(drop)
            }
            ScriptCommand::If { conditions, then, otherwise } => {
                validate(source, then, read_only)?;
                validate(source, otherwise, read_only)?;
                conditions
                    .iter()
                    .try_for_each(|condition| format::validate_user_key(key_of(condition)).map(drop))
            }
        };
        result.map_err(|failure| with_excerpt(source, step.place, failure))?;
    }
    Ok(())
}

/// Adds the position to a failure, with an excerpt of the line and a caret below it.
fn with_excerpt(source: Source, position: SourcePosition, failure: Failure) -> Failure {
    let line: Vec<char> = source.line(position).chars().collect();
    let at = (position.column as usize - 1).min(line.len());
    let from = at.saturating_sub(EXCERPT_BEFORE);
    let plain = |c: &char| if c.is_control() { ' ' } else { *c };
    let shown: String = line[from..].iter().take(EXCERPT_MAX).map(plain).collect();
    let arrow = " ".repeat("because: ".len() + at - from) + "^";
    let mut because = vec![format!("{shown}\n{arrow}")];
    because.extend(failure.because);
    Failure { because, ..failure }.at(position)
}

/// Executes a script as its own transaction, and retries it on conflicts.
pub async fn transact(
    ui: &Ui,
    client: &Client,
    steps: &[Step],
    is_strict: bool,
) -> Result<ScriptResult, Failure> {
    let (mut attempts, guard) = (0, CommitGuard::new(ui));
    let mut keys = Vec::new();
    collect_read_keys(steps, &mut keys)?;
    let keys = &keys;
    let done = client.txn(|txn| {
        attempts += 1;
        guard.track(&txn);
        if is_strict {
            txn.strict();
        }
        async move {
            if !keys.is_empty() {
                txn.snapshot_of(keys).await?;
            }
            execute(&txn, steps).await.map_err(CommitFailure)
        }
    });
    let done = done.await;
    let txn = guard.take();
    let done = done.map_err(|CommitFailure(failure)| failure)?;
    let at = txn.as_ref().and_then(Txn::committed_at).unwrap_or(Timestamp::ZERO);
    let read_only = txn.is_none_or(|txn| txn.name().is_none());
    Ok(ScriptResult { at, attempts, results: done, read_only })
}

/// Collects all keys that a script may read.
fn collect_read_keys(steps: &[Step], keys: &mut Vec<KeyRange>) -> Result<(), Failure> {
    let key_range = |key: &Bytes| {
        KeyRange::of(&Key::from_name(key).expect("the key was validated when the script was parsed"))
    };
    for step in steps {
        match &step.act {
            ScriptCommand::Get { key } | ScriptCommand::Incr { key, .. } => keys.push(key_range(key)),
            ScriptCommand::Range { start, end } => {
                keys.push(format::parse_range(start.as_deref(), end.as_deref())?)
            }
            ScriptCommand::Put { .. } | ScriptCommand::Del { .. } | ScriptCommand::Add { .. } => {}
            ScriptCommand::If { conditions, then, otherwise } => {
                for condition in conditions {
                    keys.push(key_range(key_of(condition)));
                }
                collect_read_keys(then, keys)?;
                collect_read_keys(otherwise, keys)?;
            }
        }
    }
    Ok(())
}

/// Executes a read-only script at a timestamp.
pub async fn read_at(client: &Client, steps: &[Step], at: Timestamp) -> Result<ScriptResult, Failure> {
    let done = execute(&client.resume(Draft::at(at)), steps).await?;
    Ok(ScriptResult { at, attempts: 1, results: done, read_only: true })
}

/// Commits the transaction. If the outcome is unknown, explains how to query it.
pub async fn commit(ui: &Ui, txn: &Txn) -> Result<Timestamp, Failure> {
    let guard = CommitGuard::new(ui);
    guard.track(txn);
    let committed = txn.commit().await;
    guard.take();
    committed.map_err(commit_failure)
}

/// Converts the error of a commit that failed or has an unknown outcome.
pub fn commit_failure(error: client::Error) -> Failure {
    if let client::Error::Unknown(Cause::Undecided { name, .. }) = &error {
        let failure = Failure::from_client("the transaction may or may not have been committed", &error);
        return failure.hint(format!("nomad txn show {name}"));
    }
    let failure = Failure::from_client("the transaction was not committed", &error);
    match failure.exit {
        // The snapshot has been garbage-collected. Nothing changed, and a retry may succeed.
        Exit::No if error.reason() != Some(Reason::BoundExceeded) => {
            Failure { exit: Exit::Conflict, ..failure }.hint("retry the transaction, and finish it sooner")
        }
        _ => failure,
    }
}

/// Executes all steps in this transaction.
pub async fn execute(txn: &Txn, steps: &[Step]) -> Result<Vec<StepResult>, Failure> {
    let mut interpreter = Interpreter::default();
    interpreter.execute(txn, steps).await?;
    Ok(interpreter.results)
}

#[derive(Default)]
struct Interpreter {
    results: Vec<StepResult>,
    bytes: usize,
}

impl Interpreter {
    async fn execute(&mut self, txn: &Txn, steps: &[Step]) -> Result<(), Failure> {
        for Step { place: position, act } in steps {
            let outcome = execute_command(txn, act).await.map_err(|failure| failure.at(position))?;
            self.bytes += match &outcome {
                StepOutcome::Get { found: Some(found), .. } => found.value.len(),
                StepOutcome::Range { rows } => rows.iter().map(|row| row.key.len() + row.value.len()).sum(),
                _ => 0,
            };
            if self.bytes > RESULTS_MAX_BYTES {
                let limit = format::size(RESULTS_MAX_BYTES as u64);
                let too_large = Failure::usage("the script's results are too large")
                    .because(format!("the limit is {limit}"));
                return Err(too_large.hint("nomad range START END, which streams the rows").at(position));
            }
            let held = matches!(outcome, StepOutcome::Condition { held: true, .. });
            self.results.push(StepResult { position: *position, outcome });
            if let ScriptCommand::If { then, otherwise, .. } = act {
                Box::pin(self.execute(txn, if held { then } else { otherwise })).await?;
            }
        }
        Ok(())
    }
}

/// Executes one command. For an `if`, only evaluates the condition.
async fn execute_command(txn: &Txn, act: &ScriptCommand) -> Result<StepOutcome, Failure> {
    let shown = |key: &[u8]| escape::short(key, 60);
    Ok(match act {
        ScriptCommand::Get { key } => {
            let found = txn.get(key).await.or_fail(|| format!("cannot read {}", shown(key)))?;
            StepOutcome::Get { key: key.clone(), found }
        }
        ScriptCommand::Put { key, value } => {
            txn.put(key, value.clone()).or_fail(|| format!("cannot write {}", shown(key)))?;
            StepOutcome::Put { key: key.clone() }
        }
        ScriptCommand::Del { key } => {
            txn.delete(key).or_fail(|| format!("cannot delete {}", shown(key)))?;
            StepOutcome::Delete { key: key.clone() }
        }
        ScriptCommand::Incr { key, by } => {
            let sum = txn.incr(key, *by).await;
            let number = sum.or_fail(|| format!("cannot increment {}", shown(key)))?;
            StepOutcome::Incr { key: key.clone(), number }
        }
        ScriptCommand::Add { key, by, min, max } => {
            let bounds = BoundArgs { min: *min, max: *max }.range()?;
            txn.add(key, *by, bounds).or_fail(|| format!("cannot add to {}", shown(key)))?;
            StepOutcome::Add { key: key.clone() }
        }
        ScriptCommand::Range { start, end } => {
            let query = RangeQuery::new(format::parse_range(start.as_deref(), end.as_deref())?);
            StepOutcome::Range {
                rows: txn.range(query).await.or_fail(|| "cannot read the range".to_owned())?,
            }
        }
        ScriptCommand::If { conditions, otherwise, .. } => {
            let mut held = true;
            for condition in conditions {
                let result = holds(txn, condition).await;
                held = result.or_fail(|| format!("cannot read {}", shown(key_of(condition))))?;
                if !held {
                    break;
                }
            }
            StepOutcome::Condition { held, has_else: !otherwise.is_empty() }
        }
    })
}

fn key_of(condition: &Condition) -> &Bytes {
    match condition {
        Condition::Is { key, .. }
        | Condition::Absent { key }
        | Condition::Exists { key }
        | Condition::Version { key, .. } => key,
    }
}

async fn holds(txn: &Txn, condition: &Condition) -> Result<bool, client::Error> {
    Ok(match condition {
        Condition::Is { key, value } => txn.get(key).await?.is_some_and(|found| found.value == *value),
        Condition::Absent { key } => !txn.exists(key).await?,
        Condition::Exists { key } => txn.exists(key).await?,
        Condition::Version { key, at } => txn.get(key).await?.is_some_and(|found| found.stamp == *at),
    })
}

/// The reason why a transaction was not committed.
pub struct CommitFailure(pub Failure);

impl From<client::Error> for CommitFailure {
    fn from(error: client::Error) -> CommitFailure {
        CommitFailure(commit_failure(error))
    }
}

/// Tracks the current attempt. If it is dropped during a commit, the user pressed ctrl-C, and it warns that
/// the outcome is unknown.
struct CommitGuard<'u> {
    ui: &'u Ui,
    txn: Mutex<Option<Txn>>,
}

impl<'u> CommitGuard<'u> {
    fn new(ui: &'u Ui) -> CommitGuard<'u> {
        CommitGuard { ui, txn: Mutex::default() }
    }

    fn track(&self, txn: &Txn) {
        *self.txn.lock() = Some(txn.clone());
    }

    fn take(&self) -> Option<Txn> {
        self.txn.lock().take()
    }
}

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        if let Some(name) = self.take().and_then(|txn| txn.name()) {
            self.ui.warn(&format!("the commit's outcome is unknown; to check: nomad txn show {name}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(text: &str) -> String {
        parse(Source { text: text.as_bytes(), lines_before: 0 }, false).unwrap_err().render(str::to_owned)
    }

    #[test]
    fn syntax_error_shows_its_position() {
        let message = parse_error("get /a\n  pit /b 1\n");
        let lines: Vec<&str> = message.lines().collect();
        assert!(lines[0].starts_with("error: line 2, column 3: `pit` is not a command"), "{message}");
        assert_eq!(lines[1..3], ["because:   pit /b 1", "           ^"]);
        let far = format!("put {} '", "k".repeat(500));
        let lines = parse_error(&far);
        let (line, arrow) = (lines.lines().nth(1).unwrap(), lines.lines().nth(2).unwrap());
        assert!(line.len() <= 80 && line.as_bytes()[arrow.len() - 1] == b'\'', "{lines}");
    }

    #[test]
    fn invalid_commands_are_rejected_before_sending() {
        assert!(parse_error("put _/x 1").contains("line 1, column 1"));
        assert!(parse_error("if exists _/x then get a end").contains("_/x"));
        assert!(parse_error("range b a").contains("before it begins"));
        let written =
            parse(Source { text: b"if exists a then del a end", lines_before: 0 }, true).err().unwrap();
        assert!(written.error.contains("column 18: cannot write in a read-only transaction"), "{written:?}");
    }
}

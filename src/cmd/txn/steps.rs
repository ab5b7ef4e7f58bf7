//! The commands of a script, carried out in a transaction.
//!
//! Promises: an error names the line and the column; what is found is bounded (`FOUND_MAX_BYTES`); who is
//! interrupted while it commits is told how to learn what came of it. Does not: show what was found.

use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::exit::Exit;
use crate::fail::{Failure, OrFail};
use crate::spell;
use crate::txn::warnings;
use crate::ui::Ui;
use nodenomad_client::{self as client, Cause, Client, Draft, RangeQuery, Row, Txn, Value};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::script::{self, Act, Condition, Environment, Place, Step};
use nodenomad_model::text;
use nodenomad_model::time::Timestamp;
use nodenomad_tui::escape;

/// Keys and values that the commands of one script may find, bytes.
const FOUND_MAX_BYTES: usize = 64 << 20;
/// How much of a line is shown that has a mistake, in characters, and how much of that before the mistake.
const SHOWN_MAX: usize = 60;
const SHOWN_BEFORE: usize = 40;

/// A script that was carried out.
pub struct Ran {
    /// When all of it has happened.
    pub at: Timestamp,
    pub tries: u32,
    pub done: Vec<Done>,
    /// It has read only.
    pub read_only: bool,
}

/// What a command has done.
pub struct Done {
    pub place: Place,
    pub what: What,
}

pub enum What {
    Got { key: Bytes, found: Option<Value> },
    Put { key: Bytes },
    Deleted { key: Bytes },
    Counted { key: Bytes, number: i64 },
    Listed { rows: Vec<Row> },
    Judged { held: bool, has_else: bool },
}

impl Ran {
    /// The condition of an `if` without `else` did not hold.
    pub fn is_no(&self) -> bool {
        self.done.iter().any(|done| matches!(done.what, What::Judged { held: false, has_else: false }))
    }
}

/// The text of a script, or of some lines of a longer input.
#[derive(Clone, Copy)]
pub struct Source<'t> {
    pub text: &'t [u8],
    pub lines_before: u32,
}

/// Reads a script, and returns its steps and warnings. An error points at its cause.
pub fn parse(source: Source, read_only: bool) -> Result<(Vec<Step>, Vec<String>), Failure> {
    let value = |name: &&'static str| Some((*name, Bytes::from(std::env::var_os(name)?.into_vec())));
    let variables = script::VARIABLES.iter().filter_map(value).collect();
    let script = script::read(source.text, &Environment { variables, lines_before: source.lines_before });
    let script = script.map_err(|error| {
        let mut failure = Failure::usage(error.what).cure("nomad help txn run (shows all commands)");
        failure.because.extend(text::find_lookalike(&source.line(error.place)));
        pointed(source, error.place, failure)
    })?;
    check(source, &script.steps, read_only)?;
    let warnings = warnings::of(&script);
    Ok((script.steps, warnings))
}

impl Source<'_> {
    fn line(&self, place: Place) -> String {
        let index = (place.line - 1).saturating_sub(self.lines_before) as usize;
        String::from_utf8_lossy(text::lines(self.text).nth(index).unwrap_or_default()).into_owned()
    }
}

/// What can be said of keys and writes before anything is sent.
fn check(source: Source, steps: &[Step], read_only: bool) -> Result<(), Failure> {
    for step in steps {
        let judged = match &step.act {
            Act::Get { key } => spell::user_key_bytes(key).map(drop),
            Act::Put { key, .. } | Act::Del { key } | Act::Incr { key, .. } => match read_only {
                true => Err(Failure::usage("this writes").cure("the same without --read-only and --at")),
                false => spell::user_key_bytes(key).map(drop),
            },
            Act::Range { start, end } => spell::user_range(start.as_deref(), end.as_deref()).map(drop),
            Act::If { conditions, then, otherwise } => {
                check(source, then, read_only)?;
                check(source, otherwise, read_only)?;
                conditions.iter().try_for_each(|asked| spell::user_key_bytes(key_of(asked)).map(drop))
            }
        };
        judged.map_err(|failure| pointed(source, step.place, failure))?;
    }
    Ok(())
}

/// The same failure with its place: the line, and an arrow below.
fn pointed(source: Source, place: Place, failure: Failure) -> Failure {
    let line: Vec<char> = source.line(place).chars().collect();
    let at = (place.column as usize - 1).min(line.len());
    let from = at.saturating_sub(SHOWN_BEFORE);
    let plain = |c: &char| if c.is_control() { ' ' } else { *c };
    let shown: String = line[from..].iter().take(SHOWN_MAX).map(plain).collect();
    let arrow = " ".repeat("because: ".len() + at - from) + "^";
    let mut because = vec![format!("{shown}\n{arrow}")];
    because.extend(failure.because);
    Failure { error: format!("{place}: {}", failure.error), because, ..failure }
}

/// Carries a script out as a transaction of its own, again and again until nobody is in its way.
pub async fn transact(ui: &Ui, client: &Client, steps: &[Step]) -> Result<Ran, Failure> {
    let (mut tries, latest) = (0, Latest::new(ui));
    let mut keys = Vec::new();
    read_by(steps, &mut keys)?;
    let keys = &keys;
    let done = client.txn(|txn| {
        tries += 1;
        latest.is(&txn);
        async move {
            if !keys.is_empty() {
                txn.snapshot_of(keys).await?;
            }
            carry_out(&txn, steps).await.map_err(Stopped)
        }
    });
    let done = done.await;
    let txn = latest.over();
    let done = done.map_err(|Stopped(failure)| failure)?;
    let at = txn.as_ref().and_then(Txn::committed_at).unwrap_or(Timestamp::ZERO);
    let read_only = txn.is_none_or(|txn| txn.name().is_none());
    Ok(Ran { at, tries, done, read_only })
}

/// All keys that a script may read.
fn read_by(steps: &[Step], keys: &mut Vec<KeyRange>) -> Result<(), Failure> {
    let one =
        |key: &Bytes| KeyRange::of(&Key::from_name(key).expect("it was checked when the script was read"));
    for step in steps {
        match &step.act {
            Act::Get { key } | Act::Incr { key, .. } => keys.push(one(key)),
            Act::Range { start, end } => keys.push(spell::user_range(start.as_deref(), end.as_deref())?),
            Act::Put { .. } | Act::Del { .. } => {}
            Act::If { conditions, then, otherwise } => {
                for asked in conditions {
                    keys.push(one(key_of(asked)));
                }
                read_by(then, keys)?;
                read_by(otherwise, keys)?;
            }
        }
    }
    Ok(())
}

/// Carries out a script that only reads, as of a timestamp.
pub async fn look(client: &Client, steps: &[Step], at: Timestamp) -> Result<Ran, Failure> {
    let done = carry_out(&client.resume(Draft::at(at)), steps).await?;
    Ok(Ran { at, tries: 1, done, read_only: true })
}

/// Commits, and says how to learn what came of it if that is not heard.
pub async fn commit(ui: &Ui, txn: &Txn) -> Result<Timestamp, Failure> {
    let latest = Latest::new(ui);
    latest.is(txn);
    let committed = txn.commit().await;
    latest.over();
    committed.map_err(not_committed)
}

/// Why there was no commit, or perhaps one.
pub fn not_committed(error: client::Error) -> Failure {
    let name = match &error {
        client::Error::Unknown(Cause::Undecided { name, .. }) => Some(name.to_string()),
        _ => None,
    };
    let failed = Err::<(), _>(error).or_fail(|| match name {
        Some(_) => "the transaction may be committed, or not".to_owned(),
        None => "the transaction was not committed".to_owned(),
    });
    let failure = failed.expect_err("it was made of an error");
    match (name, failure.exit) {
        (Some(name), _) => failure.cure(format!("nomad txn show {name}")),
        // What it had read is forgotten by now: nothing changed, and the same again may work.
        (None, Exit::No) => Failure { exit: Exit::Conflict, ..failure }.cure("the same again, in less time"),
        _ => failure,
    }
}

/// Does all of it in this transaction.
pub async fn carry_out(txn: &Txn, steps: &[Step]) -> Result<Vec<Done>, Failure> {
    let mut found = Found::default();
    found.carry_out(txn, steps).await?;
    Ok(found.done)
}

#[derive(Default)]
struct Found {
    done: Vec<Done>,
    bytes: usize,
}

impl Found {
    async fn carry_out(&mut self, txn: &Txn, steps: &[Step]) -> Result<(), Failure> {
        for Step { place, act } in steps {
            let what = one(txn, act).await.map_err(|failure| at(*place, failure))?;
            self.bytes += match &what {
                What::Got { found: Some(found), .. } => found.value.len(),
                What::Listed { rows } => rows.iter().map(|row| row.key.len() + row.value.len()).sum(),
                _ => 0,
            };
            if self.bytes > FOUND_MAX_BYTES {
                let most = spell::size(FOUND_MAX_BYTES as u64);
                let much = Failure::usage("there is too much to show").because(format!("at most {most}"));
                return Err(at(*place, much.cure("nomad range START END, which shows rows as they come")));
            }
            let held = matches!(what, What::Judged { held: true, .. });
            self.done.push(Done { place: *place, what });
            if let Act::If { then, otherwise, .. } = act {
                Box::pin(self.carry_out(txn, if held { then } else { otherwise })).await?;
            }
        }
        Ok(())
    }
}

fn at(place: Place, failure: Failure) -> Failure {
    Failure { error: format!("{place}: {}", failure.error), ..failure }
}

/// One command; of an `if` only whether it holds.
async fn one(txn: &Txn, act: &Act) -> Result<What, Failure> {
    let shown = |key: &[u8]| escape::short(key, 60);
    Ok(match act {
        Act::Get { key } => {
            let found = txn.get(key).await.or_fail(|| format!("cannot read {}", shown(key)))?;
            What::Got { key: key.clone(), found }
        }
        Act::Put { key, value } => {
            txn.put(key, value.clone()).or_fail(|| format!("cannot write {}", shown(key)))?;
            What::Put { key: key.clone() }
        }
        Act::Del { key } => {
            txn.delete(key).or_fail(|| format!("cannot remove {}", shown(key)))?;
            What::Deleted { key: key.clone() }
        }
        Act::Incr { key, by } => {
            let sum = txn.incr(key, *by).await;
            let number = sum.or_fail(|| format!("cannot add to {}", shown(key)))?;
            What::Counted { key: key.clone(), number }
        }
        Act::Range { start, end } => {
            let query = RangeQuery::new(spell::user_range(start.as_deref(), end.as_deref())?);
            What::Listed { rows: txn.range(query).await.or_fail(|| "cannot read the range".to_owned())? }
        }
        Act::If { conditions, otherwise, .. } => {
            let mut held = true;
            for asked in conditions {
                let judged = holds(txn, asked).await;
                held = judged.or_fail(|| format!("cannot read {}", shown(key_of(asked))))?;
                if !held {
                    break;
                }
            }
            What::Judged { held, has_else: !otherwise.is_empty() }
        }
    })
}

fn key_of(asked: &Condition) -> &Bytes {
    match asked {
        Condition::Is { key, .. }
        | Condition::Absent { key }
        | Condition::Exists { key }
        | Condition::Version { key, .. } => key,
    }
}

async fn holds(txn: &Txn, asked: &Condition) -> Result<bool, client::Error> {
    Ok(match asked {
        Condition::Is { key, value } => txn.get(key).await?.is_some_and(|found| found.value == *value),
        Condition::Absent { key } => !txn.exists(key).await?,
        Condition::Exists { key } => txn.exists(key).await?,
        Condition::Version { key, at } => txn.get(key).await?.is_some_and(|found| found.stamp == *at),
    })
}

/// Why a transaction was not committed.
pub struct Stopped(pub Failure);

impl From<client::Error> for Stopped {
    fn from(error: client::Error) -> Stopped {
        Stopped(not_committed(error))
    }
}

/// The try under way. If it is dropped while that commits, somebody has pressed ctrl-C.
struct Latest<'u> {
    ui: &'u Ui,
    txn: Mutex<Option<Txn>>,
}

impl<'u> Latest<'u> {
    fn new(ui: &'u Ui) -> Latest<'u> {
        Latest { ui, txn: Mutex::default() }
    }

    fn is(&self, txn: &Txn) {
        *self.txn.lock() = Some(txn.clone());
    }

    fn over(&self) -> Option<Txn> {
        self.txn.lock().take()
    }
}

impl Drop for Latest<'_> {
    fn drop(&mut self) {
        if let Some(name) = self.over().and_then(|txn| txn.name()) {
            self.ui.warn(&format!("it may be committed, or not; to learn that: nomad txn show {name}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(text: &str) -> String {
        parse(Source { text: text.as_bytes(), lines_before: 0 }, false).unwrap_err().render(str::to_owned)
    }

    #[test]
    fn a_mistake_is_pointed_at() {
        let told = refused("get /a\n  pit /b 1\n");
        let lines: Vec<&str> = told.lines().collect();
        assert!(lines[0].starts_with("error: line 2, column 3: `pit` is no command"), "{told}");
        assert_eq!(lines[1..3], ["because:   pit /b 1", "           ^"]);
        let far = format!("put {} '", "k".repeat(500));
        let lines = refused(&far);
        let (line, arrow) = (lines.lines().nth(1).unwrap(), lines.lines().nth(2).unwrap());
        assert!(line.len() <= 80 && line.as_bytes()[arrow.len() - 1] == b'\'', "{lines}");
    }

    #[test]
    fn what_could_never_be_done_is_told_before_anything_is_sent() {
        assert!(refused("put _/x 1").contains("line 1, column 1"));
        assert!(refused("if exists _/x then get a end").contains("_/x"));
        assert!(refused("range b a").contains("before it begins"));
        let written =
            parse(Source { text: b"if exists a then del a end", lines_before: 0 }, true).err().unwrap();
        assert!(written.error.contains("column 18: this writes"), "{written:?}");
    }
}

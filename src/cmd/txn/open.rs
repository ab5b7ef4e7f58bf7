//! `nomad txn get`, `put`, `del`, `incr`, `range`: one step of a transaction over several calls.
//!
//! Each takes what is kept of the transaction, does its part, and keeps what came of it. They answer as the
//! commands of the same names for single keys do.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use serde::Serialize;

use crate::exit::Exit;
use crate::fail::{Answer, Failure, OrFail};
use crate::global::{Global, TIMEOUT_DEFAULT};
use crate::kv::{get, put};
use crate::naming::Naming;
use crate::range::Printer;
use crate::txn::begin::Which;
use crate::txn::kept::{ANEW, Stage, Transactions};
use crate::{session, spell};
use nodenomad_client::{self as client, RangeQuery, Txn};
use nodenomad_tui::escape::{self, AsText, JsonKey};

/// Print the value of a key, as the transaction sees it
///
/// That is what it has written itself (`ts` is 0 then), or else what was there when it began. Exit code 1 if the
/// key is absent.
#[derive(Debug, clap::Args)]
pub struct Get {
    #[command(flatten)]
    which: Which,

    /// The key
    key: OsString,

    #[command(flatten)]
    naming: Naming,
}

/// Write a value when the transaction is committed
///
/// A value that begins with a dash goes after `--`: nomad txn put $T KEY -- -1
#[derive(Debug, clap::Args)]
pub struct Put {
    #[command(flatten)]
    which: Which,

    /// The key
    key: OsString,

    /// The value; `-` reads it from stdin
    #[arg(allow_negative_numbers = true)]
    value: OsString,

    #[command(flatten)]
    naming: Naming,

    /// How long it lives from the commit on, such as 30m or 12h; for ever unless given
    #[arg(long, value_parser = spell::duration)]
    ttl: Option<Duration>,
}

/// Remove a key when the transaction is committed
#[derive(Debug, clap::Args)]
pub struct Del {
    #[command(flatten)]
    which: Which,

    /// The key
    key: OsString,

    #[command(flatten)]
    naming: Naming,
}

/// Add to a number when the transaction is committed, and print the sum
///
/// An absent key counts as 0.
#[derive(Debug, clap::Args)]
pub struct Incr {
    #[command(flatten)]
    which: Which,

    /// The key
    key: OsString,

    #[command(flatten)]
    naming: Naming,

    /// How much to add; negative to subtract
    #[arg(default_value_t = 1, value_name = "N", allow_negative_numbers = true)]
    by: i64,
}

/// Print keys and values in order, as the transaction sees them
///
/// From START up to before END. Nobody else may change, add or remove a key there until it is committed.
#[derive(Debug, clap::Args)]
pub struct Range {
    #[command(flatten)]
    which: Which,

    /// First key
    start: Option<OsString>,

    /// Key to stop before
    end: Option<OsString>,

    /// At most so many
    #[arg(long, value_name = "N")]
    limit: Option<u64>,

    /// From the last to the first
    #[arg(long)]
    reverse: bool,

    #[command(flatten)]
    naming: Naming,
}

#[derive(Serialize)]
struct Counted {
    #[serde(flatten)]
    key: JsonKey,
    number: i64,
    number_text: AsText<i64>,
}

impl Get {
    pub async fn run(self, global: &Global) -> Answer {
        let (ui, key) = (global.ui(), self.naming.key(&self.key)?);
        let what = format!("cannot read {}", escape::short(&key, 60));
        let found =
            within(global, &self.which, Intent::Reads, &what, async |txn| txn.get(&key).await).await?;
        let Some(found) = found else { return get::absent(&ui, &key) };
        get::show(&ui, &key, &found, false, found.stamp)?;
        Ok(Exit::Done)
    }
}

impl Put {
    pub async fn run(self, global: &Global) -> Answer {
        let write = async {
            let (key, value) = (self.naming.key(&self.key)?, put::typed(&self.value)?);
            let what = format!("cannot write {}", escape::short(&key, 60));
            let put = async |txn: &Txn| match self.ttl {
                None => txn.put(&key, value.clone()),
                Some(ttl) => txn.put_for(&key, value.clone(), ttl),
            };
            within(global, &self.which, Intent::Writes(&self.key), &what, put).await.map(|()| key)
        };
        noted(global, &record_failure(global, &self.which, &self.key, write.await).await?)
    }
}

impl Del {
    pub async fn run(self, global: &Global) -> Answer {
        let write = async {
            let key = self.naming.key(&self.key)?;
            let what = format!("cannot remove {}", escape::short(&key, 60));
            let delete = async |txn: &Txn| txn.delete(&key);
            within(global, &self.which, Intent::Writes(&self.key), &what, delete).await.map(|()| key)
        };
        noted(global, &record_failure(global, &self.which, &self.key, write.await).await?)
    }
}

impl Incr {
    pub async fn run(self, global: &Global) -> Answer {
        let write = async {
            let key = self.naming.key(&self.key)?;
            let what = format!("cannot add to {}", escape::short(&key, 60));
            let add = async |txn: &Txn| txn.incr(&key, self.by).await;
            let number = within(global, &self.which, Intent::Writes(&self.key), &what, add).await?;
            Ok(Counted { key: JsonKey::new(&key), number, number_text: AsText(number) })
        };
        let counted = record_failure(global, &self.which, &self.key, write.await).await?;
        let text = || counted.number.to_string();
        global.ui().after_write().show(&counted, text, text)?;
        Ok(Exit::Done)
    }
}

impl Range {
    pub async fn run(self, global: &Global) -> Answer {
        let range = self.naming.range(self.start.as_ref(), self.end.as_ref())?;
        let query = RangeQuery { limit: self.limit, reverse: self.reverse, ..RangeQuery::new(range) };
        let read = async |txn: &Txn| txn.range(query.clone()).await;
        let rows = within(global, &self.which, Intent::Reads, "cannot read the range", read).await?;
        let mut printer = Printer::new(&global.ui());
        rows.iter().try_for_each(|row| printer.row(row))?;
        printer.end()?;
        Ok(Exit::Done)
    }
}

/// A write that waits for the commit: programs are told which.
fn noted(global: &Global, key: &[u8]) -> Answer {
    let ui = global.ui();
    if ui.is_json() {
        ui.show(&JsonKey::new(key), String::new, String::new)?;
    }
    Ok(Exit::Done)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intent<'k> {
    Reads,
    /// The key as it was typed.
    Writes(&'k OsStr),
}

/// Passes the result of a write on. A failure is stored, so that a script which ignores it cannot commit the rest.
async fn record_failure<T>(
    global: &Global,
    which: &Which,
    key: &OsStr,
    written: Result<T, Failure>,
) -> Result<T, Failure> {
    if written.is_err()
        && let Some(mut kept) =
            Transactions::of_user()?.find(&which.txn, global.timeout.unwrap_or(TIMEOUT_DEFAULT)).await?
        && kept.stored.stage == Stage::Open
        && !kept.stored.read_only
    {
        kept.fail_write(key.to_string_lossy().into_owned())?;
    }
    written
}

/// Does something in a transaction, and keeps what came of it. `what`: what failed if it does.
async fn within<T>(
    global: &Global,
    which: &Which,
    intent: Intent<'_>,
    what: &str,
    act: impl AsyncFnOnce(&Txn) -> Result<T, client::Error>,
) -> Result<T, Failure> {
    let mut kept = Transactions::of_user()?.take(&which.txn, global.target()?.timeout).await?;
    if kept.stored.read_only && intent != Intent::Reads {
        return Err(Failure::usage(what)
            .because(format!("{} was begun to read only", which.txn))
            .cure("T=$(nomad txn begin) without --read-only and --at"));
    }
    let draft = kept.stored.draft()?;
    let client = session::connect(global).await?;
    kept.stored.check_cluster(&client)?;
    let txn = client.resume(draft);
    let done = act(&txn).await.map_err(|error| {
        let is_late = matches!(error, client::Error::TooOld(_));
        let failure = Err::<(), _>(error).or_fail(|| what.to_owned()).expect_err("it was made of an error");
        // It can only begin anew, which is what 5 says.
        if is_late { Failure { exit: Exit::Conflict, ..failure }.cure(ANEW) } else { failure }
    })?;
    let draft = txn.draft().or_fail(|| what.to_owned())?;
    if let Intent::Writes(key) = intent {
        kept.stored.failed_writes.remove(&*key.to_string_lossy());
    }
    kept.keep(&draft)?;
    Ok(done)
}

//! `nomad txn get`, `put`, `del`, `incr`, `add` and `range`: the operations of a transaction that spans
//! several commands.
//!
//! Each command loads the stored transaction, executes its operation, and saves the new state. The output
//! matches that of the non-transactional command with the same name.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use nodenomad_client::{self as client, RangeQuery, Txn};
use nodenomad_view::escape::{self, JsonKey};

use crate::cluster::global::{Global, TIMEOUT_DEFAULT};
use crate::cluster::session;
use crate::input::bound_args::BoundArgs;
use crate::input::key_args::KeyArgs;
use crate::kv::{get, incr, put};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::range::RowPrinter;
use crate::txn::begin::TxnArg;
use crate::txn::state::{RESTART_HINT, TxnStage, TxnStore};

/// Read a key within a transaction
///
/// Prints the value that the transaction itself has written (`ts` is then 0), or otherwise the value in its
/// snapshot. The exit code is 1 if the key is absent.
#[derive(Debug, clap::Args)]
pub struct Get {
    #[command(flatten)]
    which: TxnArg,

    /// Key to read
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,
}

/// Write a value when the transaction commits
///
/// If the value begins with a dash, put it after `--`: nomad txn put $T KEY -- -1
#[derive(Debug, clap::Args)]
pub struct Put {
    #[command(flatten)]
    which: TxnArg,

    /// Key to write
    key: OsString,

    /// Value to write; `-` reads it from stdin
    #[arg(allow_negative_numbers = true)]
    value: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    /// Time to live, counted from the commit, such as 30m or 12h. By default, the key never expires
    #[arg(long, value_parser = format::parse_duration)]
    ttl: Option<Duration>,

    /// Keep the expiry time of an existing value; --ttl then applies only to a new key
    #[arg(long)]
    keep_ttl: bool,
}

/// Delete a key when the transaction commits
#[derive(Debug, clap::Args)]
pub struct Del {
    #[command(flatten)]
    which: TxnArg,

    /// Key to delete
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,
}

/// Increment a counter within a transaction
///
/// Prints the new value, which is written when the transaction commits. An absent key counts as 0.
#[derive(Debug, clap::Args)]
pub struct Incr {
    #[command(flatten)]
    which: TxnArg,

    /// Key to increment
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    /// Amount to add; negative to subtract
    #[arg(default_value_t = 1, value_name = "N", allow_negative_numbers = true)]
    by: i64,
}

/// Add to a counter when the transaction commits
///
/// Unlike incr, it does not read the key, so other writes of the key are no conflict. If the sum would be
/// outside its bounds, the commit writes nothing, and its exit code is 1.
#[derive(Debug, clap::Args)]
pub struct Add {
    #[command(flatten)]
    which: TxnArg,

    /// Key of the counter
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    /// Amount to add; negative to subtract
    #[arg(value_name = "N", allow_negative_numbers = true)]
    by: i64,

    #[command(flatten)]
    bounds: BoundArgs,
}

/// Read a range of keys within a transaction
///
/// Prints keys and values in order, from START (inclusive) to END (exclusive). If another client changes,
/// adds or deletes a key in the range before the commit, the commit fails with a conflict.
#[derive(Debug, clap::Args)]
pub struct Range {
    #[command(flatten)]
    which: TxnArg,

    /// First key (inclusive)
    start: Option<OsString>,

    /// End key (exclusive)
    end: Option<OsString>,

    /// Read only the keys with this prefix
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,

    /// Maximum number of rows
    #[arg(long, value_name = "N")]
    limit: Option<u64>,

    /// Read in descending key order
    #[arg(long)]
    reverse: bool,

    #[command(flatten)]
    naming: KeyArgs,
}

impl Get {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, key) = (global.ui(), self.naming.key(&self.key)?);
        let what = format!("cannot read {}", escape::short(&key, 60));
        let found =
            in_transaction(global, &self.which, Intent::Reads, &what, async |txn| txn.get(&key).await)
                .await?;
        let Some(found) = found else { return get::report_absent(&ui, &key) };
        get::show(&ui, &key, &found, false, found.stamp)?;
        Ok(Exit::Done)
    }
}

impl Put {
    pub async fn run(self, global: &Global) -> CommandResult {
        let write = async {
            let (key, value) = (self.naming.key(&self.key)?, put::value_from_arg(&self.value)?);
            let what = format!("cannot write {}", escape::short(&key, 60));
            let put = async |txn: &Txn| match self.ttl {
                ttl if self.keep_ttl => txn.put_keeping_ttl(&key, value.clone(), ttl),
                None => txn.put(&key, value.clone()),
                Some(ttl) => txn.put_for(&key, value.clone(), ttl),
            };
            in_transaction(global, &self.which, Intent::Writes(&self.key), &what, put).await.map(|()| key)
        };
        finish_write(global, &record_failure(global, &self.which, &self.key, write.await).await?)
    }
}

impl Del {
    pub async fn run(self, global: &Global) -> CommandResult {
        let write = async {
            let key = self.naming.key(&self.key)?;
            let what = format!("cannot delete {}", escape::short(&key, 60));
            let delete = async |txn: &Txn| txn.delete(&key);
            in_transaction(global, &self.which, Intent::Writes(&self.key), &what, delete).await.map(|()| key)
        };
        finish_write(global, &record_failure(global, &self.which, &self.key, write.await).await?)
    }
}

impl Incr {
    pub async fn run(self, global: &Global) -> CommandResult {
        let write = async {
            let key = self.naming.key(&self.key)?;
            let what = format!("cannot increment {}", escape::short(&key, 60));
            let add = async |txn: &Txn| txn.incr(&key, self.by).await;
            let number = in_transaction(global, &self.which, Intent::Writes(&self.key), &what, add).await?;
            Ok((key, number))
        };
        let (key, number) = record_failure(global, &self.which, &self.key, write.await).await?;
        incr::show(&global.ui(), &key, number)
    }
}

impl Add {
    pub async fn run(self, global: &Global) -> CommandResult {
        let write = async {
            let (key, bounds) = (self.naming.key(&self.key)?, self.bounds.range()?);
            let what = format!("cannot add to {}", escape::short(&key, 60));
            let add = async |txn: &Txn| txn.add(&key, self.by, bounds);
            in_transaction(global, &self.which, Intent::Writes(&self.key), &what, add).await.map(|()| key)
        };
        finish_write(global, &record_failure(global, &self.which, &self.key, write.await).await?)
    }
}

impl Range {
    pub async fn run(self, global: &Global) -> CommandResult {
        let range = self.naming.range_in(self.prefix.as_ref(), self.start.as_ref(), self.end.as_ref())?;
        let query = RangeQuery { limit: self.limit, reverse: self.reverse, ..RangeQuery::new(range) };
        let read = async |txn: &Txn| txn.range(query.clone()).await;
        let rows = in_transaction(global, &self.which, Intent::Reads, "cannot read the range", read).await?;
        let mut printer = RowPrinter::new(&global.ui());
        rows.iter().try_for_each(|row| printer.row(row))?;
        printer.end()?;
        Ok(Exit::Done)
    }
}

/// Finishes a buffered write. With JSON output, prints its key.
fn finish_write(global: &Global, key: &[u8]) -> CommandResult {
    global.ui().show_json(&JsonKey::new(key))?;
    Ok(Exit::Done)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intent<'k> {
    Reads,
    /// The key as it was typed.
    Writes(&'k OsStr),
}

/// Returns the result of a write unchanged. A failure is also stored, so that a script that ignores it cannot
/// commit the other writes.
async fn record_failure<T>(
    global: &Global,
    which: &TxnArg,
    key: &OsStr,
    written: Result<T, Failure>,
) -> Result<T, Failure> {
    if written.is_err()
        && let Some(mut locked) =
            TxnStore::for_user()?.find(&which.txn, global.timeout.unwrap_or(TIMEOUT_DEFAULT)).await?
        && locked.stored.stage == TxnStage::Open
        && !locked.stored.read_only
    {
        locked.record_failed_write(key.to_string_lossy().into_owned())?;
    }
    written
}

/// Runs an operation in the stored transaction and saves the new state. `what` is the error message if the
/// operation fails.
async fn in_transaction<T>(
    global: &Global,
    which: &TxnArg,
    intent: Intent<'_>,
    what: &str,
    operation: impl AsyncFnOnce(&Txn) -> Result<T, client::Error>,
) -> Result<T, Failure> {
    let mut locked = TxnStore::for_user()?.acquire(&which.txn, global.target()?.timeout).await?;
    if locked.stored.read_only && intent != Intent::Reads {
        return Err(Failure::usage(what)
            .because(format!("{} is read-only", which.txn))
            .hint("T=$(nomad txn begin) without --read-only and --at"));
    }
    let draft = locked.stored.draft()?;
    let client = session::connect(global).await?;
    locked.stored.check_cluster(&client)?;
    let txn = client.resume(draft);
    let done = operation(&txn).await.map_err(|error| {
        let failure = Failure::from_client(what, &error);
        match error {
            // The transaction must be restarted, which is what exit code 5 means.
            client::Error::TooOld(_) => Failure { exit: Exit::Conflict, ..failure }.hint(RESTART_HINT),
            _ => failure,
        }
    })?;
    let draft = txn.draft().or_fail(|| what.to_owned())?;
    if let Intent::Writes(key) = intent {
        locked.stored.failed_writes.remove(&*key.to_string_lossy());
    }
    locked.save(&draft)?;
    Ok(done)
}

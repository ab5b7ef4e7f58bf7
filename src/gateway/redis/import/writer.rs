//! Commits pieces, deletions and commands, many in each transaction.
//!
//! A *block* is applied atomically. If the cluster refuses a transaction, the writer halves it until the block at fault
//! is alone, and names its key.
//!
//! A follower's writer is *fenced*. Each of its transactions reads the [`Checkpoint`], requires the token of the writer's
//! previous transaction, and stores a new token with the new replication offsets. So after an unknown outcome the
//! writer can repeat the transaction: it finds either the old token, or the new one and has nothing to do. Any other
//! token belongs to another follower.
//!
//! ## Invariants and what guards each
//!
//! - A follower applies each change once, also across crashes and lost connections, and a follower that was replaced
//!   writes nothing: guarded by `redis::import::follower_applies_each_change_once_and_defers_expiry`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{BatchOperation, Error, Row, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Database;
use nodenomad_net::compile_once;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;
use tokio::time::{Instant, sleep};

use super::checkpoint::{Checkpoint, Position};
use super::error::ImportError;
use super::key_filter::KeyFilter;
use super::piece::{BATCH_BYTES, Piece};
use super::target::Import;
use crate::collections;
use crate::commands::catalog::find;
use crate::commands::dispatch;
use crate::commands::keyspace::Keyspace;
use crate::commands::keyspace::read_ahead::is_point_command;
use crate::commands::page_cache::{PageCache, PageWrites};
use crate::memory_usage::KEY_OVERHEAD_BYTES;
use crate::values::dump::element::{self, Element};

/// A fenced writer waits this long for a cluster that does not respond, and (below) this long between its attempts.
pub const OUTAGE_MAX: Duration = Duration::from_secs(10 * 60);
pub const RETRY_DELAY: Duration = Duration::from_millis(200);

type KeySelection<'a> = &'a (dyn Fn(Database, &[u8]) -> bool + Sync);

#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    Piece(Piece),
    Delete(Database, Bytes),
    /// A supported command of valid arity.
    Command(Database, Vec<Bytes>),
}

#[derive(Debug, Default, PartialEq)]
pub struct Block {
    pub changes: Vec<Change>,
    /// The block writes to a database other than that of its command. Later commands of the same transaction would not
    /// see that write, so the block gets a transaction of its own.
    pub is_isolated: bool,
    /// The index of a primary, and its position after this block.
    pub position: Option<(usize, Position)>,
}

pub struct Writer<'a> {
    import: &'a Import,
    /// As of the last commit. `None` if the writer is not fenced.
    checkpoint: Option<Checkpoint>,
    cache: Arc<PageCache>,
    /// The keys that were written without a transaction. A node with a slow clock gives them early timestamps.
    unordered: KeyFilter,
}

impl Change {
    pub fn database(&self) -> Database {
        match self {
            Change::Piece(Piece { database, .. })
            | Change::Delete(database, _)
            | Change::Command(database, _) => *database,
        }
    }

    pub fn keys(&self) -> Vec<&Bytes> {
        match self {
            Change::Piece(Piece { key, .. }) | Change::Delete(_, key) => vec![key],
            Change::Command(_, args) => {
                find(&args[0]).map(|it| collections::keys(it, args)).unwrap_or_default()
            }
        }
    }

    pub fn weight(&self) -> usize {
        match self {
            Change::Piece(piece) => piece.weight(),
            Change::Delete(_, key) => key.len() + KEY_OVERHEAD_BYTES,
            Change::Command(_, args) => {
                args.iter().map(Bytes::len).sum::<usize>() + args.len() * KEY_OVERHEAD_BYTES / 2
            }
        }
    }
}

impl From<Change> for Block {
    fn from(change: Change) -> Block {
        Block { changes: vec![change], ..Block::default() }
    }
}

impl Block {
    pub fn weight(&self) -> usize {
        self.changes.iter().map(Change::weight).sum()
    }
}

impl<'a> Writer<'a> {
    pub fn new(import: &'a Import) -> Writer<'a> {
        Writer { import, checkpoint: None, cache: Arc::default(), unordered: KeyFilter::default() }
    }

    /// Creates a fenced writer, and thereby stops any other follower.
    pub async fn take_over(import: &'a Import) -> Result<Writer<'a>, Error> {
        let work = |txn: Txn| async move {
            let mut checkpoint = Checkpoint::read(&txn).await?;
            if checkpoint.exists() && !checkpoint.is_switched {
                checkpoint.token = import.rng.number().max(1);
                checkpoint.write(&txn)?;
            }
            Ok::<_, Error>(checkpoint)
        };
        Ok(Writer { checkpoint: Some(import.client.txn(work).await?), ..Writer::new(import) })
    }

    pub fn checkpoint(&self) -> &Checkpoint {
        self.checkpoint.as_ref().expect("only a follower asks, and its writer is fenced")
    }

    /// Replaces the checkpoint.
    pub async fn save(&mut self, next: Checkpoint) -> Result<(), ImportError> {
        let token = self.import.rng.number().max(1);
        self.commit(&[], Some(Checkpoint { token, ..next })).await
    }

    pub async fn remove_checkpoint(&mut self) -> Result<(), ImportError> {
        self.commit(&[], Some(Checkpoint::default())).await
    }

    /// Whether a key was last written at or before a timestamp, which must precede this writer's own writes.
    pub fn is_older(&self, database: Database, row: &Row, at: Timestamp) -> bool {
        row.stamp <= at && !self.unordered.may_contain(database, &row.key)
    }

    /// Deletes the selected keys that were last written at or before a timestamp, and returns their number.
    #[compile_once]
    pub async fn delete_until(
        &mut self,
        at: Timestamp,
        is_selected: KeySelection<'_>,
    ) -> Result<u64, ImportError> {
        let mut keys = self.import.stored_keys().await?;
        let mut blocks = Vec::new();
        let mut deleted = 0;
        while let Some((database, row)) = keys.try_next().await? {
            if self.is_older(database, &row, at) && is_selected(database, &row.key) {
                blocks.push(Change::Delete(database, Bytes::copy_from_slice(&row.key)).into());
                deleted += 1;
            }
            if blocks.len() * KEY_OVERHEAD_BYTES >= BATCH_BYTES {
                self.write(std::mem::take(&mut blocks)).await?;
            }
        }
        self.write(blocks).await.map(|()| deleted)
    }

    /// Applies blocks in order.
    #[compile_once]
    pub async fn write(&mut self, mut blocks: Vec<Block>) -> Result<(), ImportError> {
        for change in blocks.iter().flat_map(|block| &block.changes) {
            let Change::Piece(piece) = change else { continue };
            let times_ms =
                piece.elements.iter().filter_map(Element::expires_at_ms).chain(piece.expires_at_ms);
            self.import.client.check_expiries(times_ms, self.import.clock.now_ms())?;
        }
        if self.checkpoint.is_none() {
            self.write_without_transaction(&mut blocks).await?;
        }
        let mut rest = &blocks[..];
        let mut count_max = rest.len();
        while !rest.is_empty() {
            let count = rest.iter().take(count_max).take_while(|block| !block.is_isolated).count().max(1);
            let (first, later) = rest.split_at(count);
            let next = self.checkpoint.clone().map(|mut next| {
                next.token = self.import.rng.number().max(1);
                for (primary, position) in first.iter().filter_map(|block| block.position.as_ref()) {
                    next.positions[*primary].clone_from(position);
                }
                next
            });
            match self.commit(first, next).await {
                Ok(()) => rest = later,
                Err(ImportError::Cluster(error)) if count > 1 && !is_outage(&error) => count_max = count / 2,
                // A forced switch needs the changes before the command.
                Err(ImportError::Command { .. }) if count > 1 => count_max = count / 2,
                Err(ImportError::Cluster(error)) => return Err(name_first_key(first, error)),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Removes the blocks for strings that transactions cannot write, and applies them. They are all in database 0.
    async fn write_without_transaction(&mut self, blocks: &mut Vec<Block>) -> Result<(), ImportError> {
        let import = self.import;
        let mut operations = Vec::new();
        blocks.retain(|block| {
            let operation = match &block.changes[..] {
                [Change::Delete(database, key)] if !import.is_transactional(*database, key) => {
                    BatchOperation::Delete { key: key.clone() }
                }
                [Change::Piece(piece)] if !import.is_transactional(piece.database, &piece.key) => {
                    let [Element::String(value)] = &piece.elements[..] else { return true };
                    self.unordered.insert(piece.database, &piece.key);
                    let left_ms =
                        piece.expires_at_ms.map(|ms| ms.saturating_sub(import.clock.now_ms()).max(1));
                    BatchOperation::Put {
                        key: piece.key.clone(),
                        value: value.clone(),
                        ttl: left_ms.map(Duration::from_millis),
                    }
                }
                _ => return true,
            };
            operations.push(operation);
            false
        });
        if !operations.is_empty() {
            import.effects.record(1, import.client.batch(operations).await)?;
        }
        Ok(())
    }

    /// Commits one transaction. `next` is the checkpoint after it.
    async fn commit(&mut self, blocks: &[Block], next: Option<Checkpoint>) -> Result<(), ImportError> {
        let deadline = Instant::now() + OUTAGE_MAX;
        loop {
            let (writer, stored) = (&*self, next.as_ref());
            let work = |txn: Txn| async move {
                writer.attempt(&txn, blocks, stored).await.map(|pages| (txn, pages))
            };
            match self.import.client.txn(work).await {
                Ok((txn, pages)) => {
                    if let Some(at) = txn.committed_at() {
                        pages.into_iter().for_each(|pages| self.cache.commit(pages, at));
                    }
                    self.import.effects.commit(1);
                    self.checkpoint = next;
                    return Ok(());
                }
                Err(ImportError::Cluster(error)) => {
                    self.import.effects.record_failure(1, &error);
                    if next.is_none() || !is_outage(&error) || Instant::now() >= deadline {
                        return Err(error.into());
                    }
                    tracing::warn!(%error, "cannot commit the source's changes; retrying");
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn attempt(
        &self,
        txn: &Txn,
        blocks: &[Block],
        next: Option<&Checkpoint>,
    ) -> Result<Vec<PageWrites>, ImportError> {
        if let Some((current, next)) = self.checkpoint.as_ref().zip(next) {
            match Checkpoint::read(txn).await?.token {
                token if token == next.token => return Ok(Vec::new()),
                token if token == current.token => next.write(txn)?,
                0 => return Err(ImportError::CheckpointDeleted),
                _ => return Err(ImportError::Superseded),
            }
        }
        // Outside an isolated block, the changes of different databases are independent.
        let mut by_database: BTreeMap<Database, Vec<&Change>> = BTreeMap::new();
        for change in blocks.iter().flat_map(|block| &block.changes) {
            by_database.entry(change.database()).or_default().push(change);
        }
        let keeps_values = self.checkpoint.is_none() && !self.import.options.overwrites;
        let mut pages = Vec::new();
        for (database, changes) in by_database {
            let mut keyspace = self.import.keyspace(txn, database).with_cache(&self.cache);
            read_ahead(&changes, keeps_values, &mut keyspace).await?;
            for change in changes {
                match change {
                    Change::Piece(piece) => {
                        if keeps_values && piece.is_first {
                            self.import.check_late_write(piece, &mut keyspace).await?;
                        }
                        write_piece(piece, &mut keyspace).await?;
                    }
                    Change::Delete(_, key) => keyspace.delete(key),
                    Change::Command(_, args) => run_command(args, &mut keyspace).await?,
                }
            }
            pages.extend(keyspace.finish().await?.page_writes);
        }
        Ok(pages)
    }
}

/// Whether an error says nothing about the content of its transaction.
pub fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unreachable(_) | Error::TimedOut(_) | Error::Unknown(_))
}

fn name_first_key(blocks: &[Block], error: Error) -> ImportError {
    match blocks.iter().flat_map(|block| &block.changes).flat_map(Change::keys).next() {
        Some(key) => ImportError::Write { key: key.clone(), source: Box::new(error) },
        None => error.into(),
    }
}

/// Reads the rows that the changes will need in few requests. A plain `SET` needs none, and a first piece
/// only with `keeps_values`.
async fn read_ahead(changes: &[&Change], keeps_values: bool, keyspace: &mut Keyspace) -> Result<(), Error> {
    let mut names = Vec::new();
    let mut lookups = Vec::new();
    for change in changes {
        match change {
            Change::Piece(piece) if keeps_values || !piece.is_first => names.push(piece.key.clone()),
            Change::Command(_, args) if args[0] != "set" || args.len() == 4 => {
                names.extend(change.keys().into_iter().cloned());
                lookups.extend(find(&args[0]).filter(|it| is_point_command(it.command)).map(|_| &args[..]));
            }
            _ => {}
        }
    }
    keyspace.now_ms().await?;
    keyspace.prefetch(&names).await?;
    keyspace.read_ahead(&lookups).await
}

async fn write_piece(piece: &Piece, keyspace: &mut Keyspace) -> Result<(), ImportError> {
    let Piece { key, elements, is_first, expires_at_ms, .. } = piece;
    let refused = |why: String| ImportError::Key { key: key.clone(), why };
    let written = keyspace.run_direct(|keys| match *is_first {
        true => element::replace(keys, key, elements, *expires_at_ms),
        false => element::append(keys, key, elements),
    });
    written.await?.map_err(refused)?;
    match expires_at_ms.filter(|_| !is_first) {
        Some(ms) => run_command(&["pexpireat".into(), key.clone(), ms.to_string().into()], keyspace).await,
        None => Ok(()),
    }
}

async fn run_command(args: &[Bytes], keyspace: &mut Keyspace) -> Result<(), ImportError> {
    match dispatch::run(args, keyspace).await? {
        Some(Reply::Error(why)) => Err(command_error(args, why)),
        // The gateway cuts a pop whose reply would be too large, which the source has not done.
        Some(Reply::Array(items)) if is_short_pop(args, items.len()) => {
            match keyspace.exists(&args[1]).await? {
                true => Err(command_error(args, "it removes more than fits in a transaction".to_owned())),
                false => Ok(()),
            }
        }
        Some(_) => Ok(()),
        None => Err(command_error(args, "it cannot run in a transaction".to_owned())),
    }
}

/// Whether the command has popped fewer items from a list than its count. A primary sends `LMPOP` in this form too.
fn is_short_pop(args: &[Bytes], popped: usize) -> bool {
    matches!(args, [name, _, count] if (name == "lpop" || name == "rpop") && parse_integer(count) > Some(popped as i64))
}

/// Names the command and its first key, but no value.
pub fn command_error(args: &[Bytes], why: String) -> ImportError {
    let entry = find(&args[0]).filter(|entry| entry.accepts_arity(args.len()));
    let key = entry.and_then(|entry| collections::keys(entry, args).first().copied());
    let key = key.map(|key| format!(" {}", key.escape_ascii())).unwrap_or_default();
    ImportError::Command { command: format!("{}{key}", args[0].to_ascii_uppercase().escape_ascii()), why }
}

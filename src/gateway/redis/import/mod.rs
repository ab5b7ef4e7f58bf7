//! Imports collections from a Redis server. Each collection is read one page at a time and rebuilt with the
//! gateway's own commands.
//!
//! Memory is bounded by one page and one transaction, and no command blocks the source server for long. A
//! large collection is not copied from a consistent snapshot.

pub mod resp_client;
mod groups;

use bytes::Bytes;

use crate::collections::streams::claim::RESTORE;
use crate::commands::dispatch;
use crate::commands::keyspace::Keyspace;
use crate::import::groups::{GroupCopy, field, option};
use crate::import::resp_client::{RespClient, RespClientError, RespValue, encode_command};
use crate::reply::Reply;
use nodenomad_client::{Client, Effects, Error, Txn};
use nodenomad_model::key::Database;
use nodenomad_net::rng::Rng;

/// The number of entries requested at a time.
const PAGE_SIZE: usize = 512;
/// A transaction is committed once its commands have this many arguments or (below) bytes. Each entry may
/// change a separate page.
const TXN_MAX_ARGS: usize = 2_048;
const TXN_MAX_BYTES: usize = 1 << 20;

type Args = Vec<Bytes>;

/// A failed import.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    Source(#[from] RespClientError),
    #[error(transparent)]
    Cluster(#[from] Error),
    #[error("cannot import key {}: {why}", .key.escape_ascii())]
    Refused { key: Bytes, why: String },
}

/// The next request to send to the source for a key.
#[derive(Clone, Debug)]
enum Step {
    Type,
    Scan { read: &'static str, add: &'static str, cursor: Bytes },
    List { from: usize },
    Stream { after: Option<Bytes> },
    LastId { is_empty: bool },
    Groups(GroupCopy),
    TimeToLive,
}

/// Copies collections into one database.
pub struct Importer {
    client: Client,
    database: Database,
    rng: Rng,
    pending: Vec<Args>,
    pending_args: usize,
    pending_bytes: usize,
    pub copied: u64,
    /// The number of keys skipped because their type is not supported.
    pub skipped: u64,
    /// Counts the transactions.
    pub effects: Effects,
}

fn command(name: &'static str, key: &Bytes, rest: impl IntoIterator<Item = Bytes>) -> Args {
    [name.into(), key.clone()].into_iter().chain(rest).collect()
}

/// The key of a command that the import has queued.
fn key_of(args: &Args) -> &Bytes {
    &args[if args[0] == "xgroup" { 2 } else { 1 }]
}

impl Step {
    fn first_for_type(kind: &[u8]) -> Option<Step> {
        let scan = |read, add| Some(Step::Scan { read, add, cursor: "0".into() });
        match kind {
            b"hash" => scan("HSCAN", "hset"),
            b"set" => scan("SSCAN", "sadd"),
            b"zset" => scan("ZSCAN", "zadd"),
            b"list" => Some(Step::List { from: 0 }),
            b"stream" => Some(Step::Stream { after: None }),
            _ => None,
        }
    }

    fn after(copy: GroupCopy) -> Step {
        if copy.is_done() { Step::TimeToLive } else { Step::Groups(copy) }
    }

    fn request(&self, key: &Bytes) -> Args {
        let number = |number: usize| Bytes::from(number.to_string());
        match self {
            Step::Type => command("TYPE", key, []),
            Step::Scan { read, cursor, .. } => {
                command(read, key, [cursor.clone(), "COUNT".into(), number(PAGE_SIZE)])
            }
            Step::List { from } => command("LRANGE", key, [number(*from), number(from + PAGE_SIZE - 1)]),
            Step::Stream { after } => {
                let start = after.as_ref().map_or("-".into(), |id| [b"(", &id[..]].concat().into());
                command("XRANGE", key, [start, "+".into(), "COUNT".into(), number(PAGE_SIZE)])
            }
            Step::LastId { .. } => vec!["XINFO".into(), "STREAM".into(), key.clone()],
            Step::Groups(copy) => copy.request(key),
            Step::TimeToLive => command("PTTL", key, []),
        }
    }
}

impl Importer {
    pub fn new(client: &Client, database: Database, rng: Rng) -> Importer {
        let client = client.database(database);
        Importer {
            client,
            database,
            rng,
            pending: Vec::new(),
            pending_args: 0,
            pending_bytes: 0,
            copied: 0,
            skipped: 0,
            effects: Effects::default(),
        }
    }

    /// Copies these keys with pipelined requests, overwriting any existing values.
    pub async fn copy(&mut self, redis: &mut RespClient, mut keys: Vec<Bytes>) -> Result<(), ImportError> {
        // `SCAN` may return a key more than once.
        keys.sort_unstable();
        keys.dedup();
        let mut in_progress: Vec<_> = keys.into_iter().map(|key| (key, Step::Type)).collect();
        while !in_progress.is_empty() {
            let mut requests = Vec::new();
            in_progress.iter().for_each(|(key, step)| encode_command(&mut requests, &step.request(key)));
            redis.send(&requests).await?;
            for (key, step) in std::mem::take(&mut in_progress) {
                let next = self.handle_reply(&key, step, redis.reply().await?)?;
                in_progress.extend(next.map(|next| (key, next)));
                if self.pending_args >= TXN_MAX_ARGS || self.pending_bytes >= TXN_MAX_BYTES {
                    self.commit().await?;
                }
            }
        }
        self.commit().await
    }

    /// Queues the commands that apply a reply from the source, and returns the next step.
    fn handle_reply(
        &mut self,
        key: &Bytes,
        step: Step,
        reply: RespValue,
    ) -> Result<Option<Step>, RespClientError> {
        Ok(match (step, reply) {
            // The key was deleted or replaced during the import, so the partial copy is discarded.
            (_, RespValue::Error(error))
                if error.starts_with("WRONGTYPE") || error.contains("no such key") =>
            {
                self.enqueue(command("del", key, []));
                None
            }
            (Step::Groups(mut copy), RespValue::Error(error)) if error.starts_with("NOGROUP") => {
                self.enqueue(copy.discard_group(key));
                Some(Step::after(copy))
            }
            (_, RespValue::Error(error)) => return Err(RespClientError::Refused(error)),
            (Step::Type, RespValue::Text(kind)) => {
                let first = Step::first_for_type(&kind);
                self.skipped += u64::from(first.is_none() && kind != "none");
                first.inspect(|_| self.enqueue(command("del", key, [])))
            }
            (Step::Scan { read, add, .. }, page) => {
                let (cursor, mut entries) = page.into_text_and_list()?;
                if add == "zadd" {
                    entries.chunks_mut(2).for_each(<[Bytes]>::reverse); // `ZADD` takes the score first
                }
                self.add(add, key, entries);
                Some(if cursor == "0" { Step::TimeToLive } else { Step::Scan { read, add, cursor } })
            }
            (Step::List { from }, page) => {
                let items = page.into_texts()?;
                let next = if items.len() < PAGE_SIZE {
                    Step::TimeToLive
                } else {
                    Step::List { from: from + PAGE_SIZE }
                };
                self.add("rpush", key, items);
                Some(next)
            }
            (Step::Stream { after }, RespValue::Array(entries)) => {
                Some(self.handle_entries(key, after, entries)?)
            }
            (Step::LastId { is_empty }, RespValue::Array(fields)) => {
                Some(self.handle_last_id(key, is_empty, &fields)?)
            }
            (Step::Groups(mut copy), RespValue::Array(items)) => {
                copy.handle_reply(key, &items)?.into_iter().for_each(|args| self.enqueue(args));
                Some(Step::after(copy))
            }
            (Step::TimeToLive, RespValue::Integer(ms)) => {
                // -1 means no TTL. -2 means that the key no longer exists, and `PEXPIRE` then deletes the
                // copy.
                if ms != -1 {
                    self.enqueue(command("pexpire", key, [ms.to_string().into()]));
                }
                self.copied += u64::from(ms != -2);
                None
            }
            _ => return Err(RespClientError::InvalidReply),
        })
    }

    fn handle_entries(
        &mut self,
        key: &Bytes,
        mut after: Option<Bytes>,
        entries: Vec<RespValue>,
    ) -> Result<Step, RespClientError> {
        let is_last = entries.len() < PAGE_SIZE;
        for entry in entries {
            let (id, fields) = entry.into_text_and_list()?;
            self.enqueue(command("xadd", key, [id.clone()].into_iter().chain(fields)));
            after = Some(id);
        }
        Ok(if is_last { Step::LastId { is_empty: after.is_none() } } else { Step::Stream { after } })
    }

    /// Copies the stream's last ID, so that the IDs of deleted entries are not reused, and the counters from
    /// which the lag of a group follows. Also creates the stream if it has no entries.
    fn handle_last_id(
        &mut self,
        key: &Bytes,
        is_empty: bool,
        fields: &[RespValue],
    ) -> Result<Step, RespClientError> {
        let last = field(fields, "last-generated-id").ok_or(RespClientError::InvalidReply)?;
        if is_empty {
            self.enqueue(command("xadd", key, ["MAXLEN", "0", "0-1", "", ""].map(Bytes::from)));
        }
        // Redis has these counters since version 7.
        let added = option("ENTRIESADDED", field(fields, "entries-added"));
        let deleted = option("MAXDELETEDID", field(fields, "max-deleted-entry-id"));
        self.enqueue(command("xsetid", key, [last].into_iter().chain(added).chain(deleted)));
        let has_groups = field(fields, "groups").is_some_and(|count| count != "0");
        Ok(if has_groups { Step::Groups(GroupCopy::default()) } else { Step::TimeToLive })
    }

    fn add(&mut self, name: &'static str, key: &Bytes, entries: Args) {
        if !entries.is_empty() {
            self.enqueue(command(name, key, entries));
        }
    }

    fn enqueue(&mut self, args: Args) {
        self.pending_args += args.len();
        self.pending_bytes += args.iter().map(Bytes::len).sum::<usize>();
        self.pending.push(args);
    }

    async fn commit(&mut self) -> Result<(), ImportError> {
        let Importer { client, database, rng, pending, .. } = &*self;
        let work = |txn: Txn| async move {
            let mut keyspace = Keyspace::new(txn, *database, vec![database.range()], rng.fork());
            keyspace.prefetch(&pending.iter().map(|args| key_of(args).clone()).collect::<Vec<_>>()).await?;
            for args in pending {
                let reply = match args[0] == RESTORE.name {
                    true => Some(keyspace.run_collection_command(&RESTORE, args).await?),
                    false => dispatch::run(args, &mut keyspace).await?,
                };
                if let Some(Reply::Error(why)) = reply {
                    return Err(ImportError::Refused { key: key_of(args).clone(), why });
                }
            }
            keyspace.finish().await?;
            Ok(())
        };
        let committed = client.txn(work).await;
        if let Err(ImportError::Cluster(error)) = &committed {
            self.effects.record_failure(1, error);
        }
        committed?;
        self.effects.commit(1);
        (self.pending, self.pending_args, self.pending_bytes) = (Vec::new(), 0, 0);
        Ok(())
    }
}

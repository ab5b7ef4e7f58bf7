//! Taking over the collections of a real Redis: read there a page at a time, and made here by the door's own commands.
//!
//! Promises: memory is bounded by a page and a transaction, and no command holds up that Redis for long. Does not: show a
//! large collection as of one moment, or copy consumer groups.

use bytes::Bytes;

use super::elsewhere::{Elsewhere, ElsewhereError, Value, write};
use super::keyspace::Keyspace;
use super::reply::Reply;
use super::single;
use nodenomad_client::{Client, Error, Txn};
use nodenomad_model::key::Database;
use nodenomad_net::chance::Chance;

/// Entries that are asked for at once.
const PAGE: usize = 512;
/// Words of the commands in one transaction, and their bytes. Each entry may change a page of its own.
const WORDS_AT_ONCE: usize = 2_048;
const BYTES_AT_ONCE: usize = 1 << 20;

type Words = Vec<Bytes>;

/// Why it does not go on.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    There(#[from] ElsewhereError),
    #[error(transparent)]
    Here(#[from] Error),
    #[error("{} is refused here: {why}", .key.escape_ascii())]
    Refused { key: Bytes, why: String },
}

/// What is to be asked about a key next.
#[derive(Clone, Debug)]
enum Step {
    Type,
    Scan { read: &'static str, add: &'static str, cursor: Bytes },
    List { from: usize },
    Stream { after: Option<Bytes> },
    LastId { is_empty: bool },
    TimeToLive,
}

/// Copies collections into one database.
pub struct Import {
    client: Client,
    database: Database,
    chance: Chance,
    waiting: Vec<Words>,
    waiting_words: usize,
    waiting_bytes: usize,
    pub copied: u64,
    /// Of types that there are not here.
    pub left_out: u64,
}

fn command(name: &'static str, key: &Bytes, rest: impl IntoIterator<Item = Bytes>) -> Words {
    [name.into(), key.clone()].into_iter().chain(rest).collect()
}

fn texts(value: Value) -> Result<Words, ElsewhereError> {
    let Value::List(all) = value else { return Err(ElsewhereError::NoProtocol) };
    let text = |value| if let Value::Text(text) = value { Ok(text) } else { Err(ElsewhereError::NoProtocol) };
    all.into_iter().map(text).collect()
}

/// A cursor with its page, or an id with its fields.
fn text_and_list(value: Value) -> Result<(Bytes, Words), ElsewhereError> {
    let Value::List(both) = value else { return Err(ElsewhereError::NoProtocol) };
    let Ok([Value::Text(text), list]) = <[Value; 2]>::try_from(both) else {
        return Err(ElsewhereError::NoProtocol);
    };
    Ok((text, texts(list)?))
}

impl Step {
    fn first_of(kind: &[u8]) -> Option<Step> {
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

    fn question(&self, key: &Bytes) -> Words {
        let number = |number: usize| Bytes::from(number.to_string());
        match self {
            Step::Type => command("TYPE", key, []),
            Step::Scan { read, cursor, .. } => {
                command(read, key, [cursor.clone(), "COUNT".into(), number(PAGE)])
            }
            Step::List { from } => command("LRANGE", key, [number(*from), number(from + PAGE - 1)]),
            Step::Stream { after } => {
                let start = after.as_ref().map_or("-".into(), |id| [b"(", &id[..]].concat().into());
                command("XRANGE", key, [start, "+".into(), "COUNT".into(), number(PAGE)])
            }
            Step::LastId { .. } => vec!["XINFO".into(), "STREAM".into(), key.clone()],
            Step::TimeToLive => command("PTTL", key, []),
        }
    }
}

impl Import {
    pub fn new(client: &Client, database: Database, chance: Chance) -> Import {
        let client = client.database(database);
        Import {
            client,
            database,
            chance,
            waiting: Vec::new(),
            waiting_words: 0,
            waiting_bytes: 0,
            copied: 0,
            left_out: 0,
        }
    }

    /// Copies these keys, all side by side, over whatever they hold here.
    pub async fn copy(&mut self, redis: &mut Elsewhere, mut keys: Vec<Bytes>) -> Result<(), ImportError> {
        // A scan may name one twice.
        keys.sort_unstable();
        keys.dedup();
        let mut open: Vec<_> = keys.into_iter().map(|key| (key, Step::Type)).collect();
        while !open.is_empty() {
            let mut questions = Vec::new();
            open.iter().for_each(|(key, step)| write(&mut questions, &step.question(key)));
            redis.send(&questions).await?;
            for (key, step) in std::mem::take(&mut open) {
                let next = self.take(&key, step, redis.reply().await?)?;
                open.extend(next.map(|next| (key, next)));
                if self.waiting_words >= WORDS_AT_ONCE || self.waiting_bytes >= BYTES_AT_ONCE {
                    self.commit().await?;
                }
            }
        }
        self.commit().await
    }

    /// Notes what an answer means here; what is to be asked next.
    fn take(&mut self, key: &Bytes, step: Step, answer: Value) -> Result<Option<Step>, ElsewhereError> {
        Ok(match (step, answer) {
            // It was deleted or replaced meanwhile: half of what it was is of no use.
            (_, Value::Error(error)) if error.starts_with("WRONGTYPE") || error.contains("no such key") => {
                self.note(command("del", key, []));
                None
            }
            (_, Value::Error(error)) => return Err(ElsewhereError::Refused(error)),
            (Step::Type, Value::Text(kind)) => {
                let first = Step::first_of(&kind);
                self.left_out += u64::from(first.is_none() && kind != "none");
                first.inspect(|_| self.note(command("del", key, [])))
            }
            (Step::Scan { read, add, .. }, page) => {
                let (cursor, mut entries) = text_and_list(page)?;
                if add == "zadd" {
                    entries.chunks_mut(2).for_each(<[Bytes]>::reverse); // the score comes first
                }
                self.add(add, key, entries);
                Some(if cursor == "0" { Step::TimeToLive } else { Step::Scan { read, add, cursor } })
            }
            (Step::List { from }, page) => {
                let items = texts(page)?;
                let next =
                    if items.len() < PAGE { Step::TimeToLive } else { Step::List { from: from + PAGE } };
                self.add("rpush", key, items);
                Some(next)
            }
            (Step::Stream { after }, Value::List(entries)) => Some(self.take_entries(key, after, entries)?),
            (Step::LastId { is_empty }, Value::List(facts)) => {
                Some(self.take_last_id(key, is_empty, &facts)?)
            }
            (Step::TimeToLive, Value::Number(ms)) => {
                // -1: it has none. -2: the key is gone, and goes here.
                if ms != -1 {
                    self.note(command("pexpire", key, [ms.to_string().into()]));
                }
                self.copied += u64::from(ms != -2);
                None
            }
            _ => return Err(ElsewhereError::NoProtocol),
        })
    }

    fn take_entries(
        &mut self,
        key: &Bytes,
        mut after: Option<Bytes>,
        entries: Vec<Value>,
    ) -> Result<Step, ElsewhereError> {
        let is_last = entries.len() < PAGE;
        for entry in entries {
            let (id, fields) = text_and_list(entry)?;
            self.note(command("xadd", key, [id.clone()].into_iter().chain(fields)));
            after = Some(id);
        }
        Ok(if is_last { Step::LastId { is_empty: after.is_none() } } else { Step::Stream { after } })
    }

    /// No id is given twice, though its entry was deleted; and a stream without entries is there all the same.
    fn take_last_id(&mut self, key: &Bytes, is_empty: bool, facts: &[Value]) -> Result<Step, ElsewhereError> {
        let last = facts.chunks(2).find_map(|fact| match fact {
            [Value::Text(name), Value::Text(id)] if name == "last-generated-id" => Some(id.clone()),
            _ => None,
        });
        if is_empty {
            self.note(command("xadd", key, ["MAXLEN", "0", "0-1", "", ""].map(Bytes::from)));
        }
        self.note(command("xsetid", key, [last.ok_or(ElsewhereError::NoProtocol)?]));
        Ok(Step::TimeToLive)
    }

    fn add(&mut self, name: &'static str, key: &Bytes, entries: Words) {
        if !entries.is_empty() {
            self.note(command(name, key, entries));
        }
    }

    fn note(&mut self, words: Words) {
        self.waiting_words += words.len();
        self.waiting_bytes += words.iter().map(Bytes::len).sum::<usize>();
        self.waiting.push(words);
    }

    async fn commit(&mut self) -> Result<(), ImportError> {
        let Import { client, database, chance, waiting, .. } = &*self;
        let work = |txn: Txn| async move {
            let mut keyspace = Keyspace::new(txn, *database, vec![database.range()], chance.fork());
            keyspace.look_up(&waiting.iter().map(|words| words[1].clone()).collect::<Vec<_>>()).await?;
            for words in waiting {
                if let Some(Reply::Error(why)) = single::run(words, &mut keyspace).await? {
                    return Err(ImportError::Refused { key: words[1].clone(), why });
                }
            }
            keyspace.finish().await?;
            Ok(())
        };
        client.txn(work).await?;
        (self.waiting, self.waiting_words, self.waiting_bytes) = (Vec::new(), 0, 0);
        Ok(())
    }
}

//! One connection: it takes a command, judges whether it may be given, and answers it.
//!
//! What is about the connection itself is answered in files of their own: who is there (`sign_in`), what it has
//! queued and watches (`multi`), what it hears (`listening`), and names and settings (`about`).
//!
//! Promises: what its user may not do is refused before anything is done.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::arguments::is_flush_mode;
use super::blocking::Blocking;
use super::catalog::find;
use super::commands::full_name;
use super::connections::{Connection, State};
use super::failures::failed;
use super::number::integer;
use super::reply::{Protocol, Reply};
use super::request::WORD_OVERHEAD_BYTES;
use super::scan::Scan;
use super::strings::{NO_INTEGER, SYNTAX};
use super::table::{Command, Entry};
use super::together::{Answers, Job};
use super::{Door, permissions, scan, short};
use nodenomad_client::{Client, Error};
use nodenomad_gateway::memory::{Exhausted, Reservation};
use nodenomad_gateway::{Caller, CommandKind, Reads, Subscription};
use nodenomad_model::access::Verb;
use nodenomad_model::glob;
use nodenomad_model::key::{Database, KeyRange};
use nodenomad_model::time::Timestamp;

/// Words of an unknown command that are repeated to whoever typed it.
const WORDS_TOLD: usize = 8;
const WORD_TOLD_BYTES: usize = 128;

pub(super) const NO_AUTH: &str = "NOAUTH Authentication required.";

/// Whether the connection goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    GoOn,
    Close,
}

/// A reply, with what is counted of its command.
pub struct Answer {
    pub reply: Reply,
    pub kind: CommandKind,
    /// When the command was taken up.
    pub began: Instant,
}

/// Everything there is about one connection.
pub struct Session {
    pub(super) door: Arc<Door>,
    /// As others see it.
    pub(super) connection: Arc<Connection>,
    pub(super) protocol: Protocol,
    pub(super) name: Bytes,
    /// What calls itself the client, and its version.
    pub(super) library: [Bytes; 2],
    pub(super) caller: Caller,
    /// For the command that is being executed, until its reply is sent.
    pub(super) memory: Reservation,
    /// For the queued commands, watched keys and subscriptions.
    retained: Reservation,
    pub(super) database: Database,
    /// Created by the first `SUBSCRIBE`.
    pub(super) subscription: Option<Subscription>,
    /// The memory that its names take.
    pub(super) subscribed_bytes: usize,
    pub(super) queue: Option<Queue>,
    pub(super) watched: Vec<(Bytes, Option<Timestamp>)>,
    pub(super) watched_bytes: usize,
    /// This connection itself has written one of them since.
    pub(super) has_touched: bool,
}

/// What follows a `MULTI`.
#[derive(Default)]
pub(super) struct Queue {
    pub commands: Vec<(Command, Vec<Bytes>)>,
    /// The bytes of their words, and the memory that is reserved for them.
    pub bytes: usize,
    pub memory_bytes: usize,
    /// One could not be queued.
    pub is_spoilt: bool,
}

impl Session {
    pub fn new(door: Arc<Door>, connection: Arc<Connection>) -> Session {
        let session = Session {
            caller: connection.visitor.caller.clone(),
            memory: door.host.execution_memory().reservation(),
            retained: door.host.request_memory().reservation(),
            door,
            connection,
            protocol: Protocol::default(),
            name: Bytes::new(),
            library: Default::default(),
            database: Database::default(),
            subscription: None,
            subscribed_bytes: 0,
            queue: None,
            watched: Vec::new(),
            watched_bytes: 0,
            has_touched: false,
        };
        session.show();
        session
    }

    /// Executes one command.
    pub async fn answer(&mut self, words: Vec<Bytes>) -> (Answer, Next) {
        let began = Instant::now();
        // Somebody's browser was sent here: what it says is not meant for us.
        if words[0].eq_ignore_ascii_case(b"POST") || words[0].eq_ignore_ascii_case(b"Host:") {
            let from = self.connection.visitor.from;
            tracing::warn!(%from, "closed a connection to the Redis door that speaks HTTP");
            return (
                Answer { reply: Reply::Several(Vec::new()), kind: CommandKind::Other, began },
                Next::Close,
            );
        }
        let entry = match self.judge(&words) {
            Ok(entry) => entry,
            Err(refused) => return (self.refuse(refused), Next::GoOn),
        };
        self.connection.hear(full_name(entry, &words));
        let reply = self.obey(entry, words).await;
        if entry.command.is_about_connection() {
            self.show();
        }
        if self.queue.is_some() || entry.command.releases_memory() {
            self.connection.set_queued(self.queued());
        }
        if entry.command.releases_memory() {
            self.retained.shrink(self.retained_bytes());
        }
        let next = if entry.command == Command::Quit { Next::Close } else { Next::GoOn };
        (Answer { reply, kind: entry.kind(), began }, next)
    }

    /// Answers a command that was not accepted. Inside `MULTI`, that aborts the transaction.
    pub fn refuse(&mut self, reply: Reply) -> Answer {
        if let Some(queue) = &mut self.queue {
            *queue = Queue { is_spoilt: true, ..Queue::default() };
            self.retained.shrink(self.retained_bytes());
        }
        Answer { reply, kind: CommandKind::Other, began: Instant::now() }
    }

    /// Copies words that the connection keeps, and reserves memory for them. Returns that amount too. A word that was
    /// not copied would keep its whole read buffer in memory.
    pub(super) fn retain(&self, words: &[Bytes]) -> Result<(Vec<Bytes>, usize), Exhausted> {
        let bytes = words.iter().map(|word| word.len() + WORD_OVERHEAD_BYTES).sum();
        self.retained.try_grow(self.retained_bytes() + bytes)?;
        Ok((words.iter().map(|word| Bytes::copy_from_slice(word)).collect(), bytes))
    }

    fn retained_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.memory_bytes) + self.watched_bytes + self.subscribed_bytes
    }

    fn queued(&self) -> Option<(usize, usize)> {
        self.queue.as_ref().map(|queue| (queue.commands.len(), queue.bytes))
    }

    /// A job of this connection.
    pub(super) fn job(&self, commands: Vec<(Command, Vec<Bytes>)>) -> Job {
        Job {
            caller: self.caller.clone(),
            memory: self.memory.clone(),
            database: self.database,
            watched: Vec::new(),
            commands: Arc::new(commands),
            scripts: None,
            has_waited: false,
        }
    }

    /// A reply that no transaction has reserved memory for, or an error in its place. `held_bytes` are already in use.
    pub(super) fn reserved(&self, reply: Reply, held_bytes: usize) -> Reply {
        match self.memory.try_grow(held_bytes + reply.memory_bytes()) {
            Ok(()) => reply,
            Err(exhausted) => failed(&exhausted.into()),
        }
    }

    /// Shows others what has become of this connection.
    fn show(&self) {
        let patterns = self.subscription.as_ref().map_or(0, Subscription::patterns);
        let channels = self.subscription.as_ref().map_or(0, Subscription::count) - patterns;
        self.connection.set_state(State {
            caller: Some(self.caller.clone()),
            name: self.name.clone(),
            library: self.library.clone(),
            database: self.database,
            protocol: self.protocol,
            channels,
            patterns,
            queued: self.queued(),
        });
        // What he has signed in with may have ended before anybody could see it here.
        self.connection.end_if_unknown();
    }

    /// The command, if it is one and may be given.
    pub(super) fn judge(&self, words: &[Bytes]) -> Result<&'static Entry, Reply> {
        let entry = find(&words[0]).ok_or_else(|| unknown(words))?;
        if !entry.takes(words.len()) {
            let text = format!("ERR wrong number of arguments for '{}' command", entry.name);
            return Err(Reply::error(text));
        }
        let is_open =
            matches!(entry.command, Command::Auth | Command::Hello | Command::Quit | Command::Reset);
        if !is_open && !self.caller.is_authenticated() {
            return Err(Reply::error(NO_AUTH));
        }
        if !self.may_say(entry.command) {
            return Err(Reply::error(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
                 in this context",
                entry.name
            )));
        }
        self.refuse_keys(entry, words).map_or(Ok(entry), Err)
    }

    /// Whether [`Session::judge`] would accept a command with the right number of words. A refusal is not audited.
    pub(super) fn is_allowed(&self, entry: &Entry, words: &[Bytes]) -> bool {
        self.caller.is_authenticated()
            && self.may_say(entry.command)
            && permissions::is_allowed(&self.caller, self.database, entry, words)
    }

    /// The error for a command whose keys are invalid or not permitted.
    pub(super) fn refuse_keys(&self, entry: &Entry, words: &[Bytes]) -> Option<Reply> {
        permissions::refusal(&self.caller, self.database, entry, words)
    }

    /// What takes much room is in boxes: those who wait for something to come are many, and would all have it.
    async fn obey(&mut self, entry: &Entry, words: Vec<Bytes>) -> Reply {
        use Command::*;
        match entry.command {
            Quit => Reply::OK,
            Reset => {
                *self = Session::new(Arc::clone(&self.door), Arc::clone(&self.connection));
                Reply::Status("RESET")
            }
            Multi if self.queue.is_some() => Reply::error("ERR MULTI calls can not be nested"),
            Multi => {
                self.queue = Some(Queue::default());
                Reply::OK
            }
            Discard => match self.queue.take() {
                Some(_) => {
                    self.unwatch();
                    Reply::OK
                }
                None => Reply::error("ERR DISCARD without MULTI"),
            },
            Exec => Box::pin(self.exec()).await,
            Watch if self.queue.is_some() => Reply::error("ERR WATCH inside MULTI is not allowed"),
            _ if self.queue.is_some() => self.enqueue(entry, words),
            Watch => Box::pin(self.watch(&words[1..])).await.unwrap_or_else(|error| failed(&error)),
            Unwatch => {
                self.unwatch();
                Reply::OK
            }
            Subscribe => self.listen(&words[1..], false),
            Psubscribe => self.listen(&words[1..], true),
            Unsubscribe => self.stop_listening(&words[1..], false),
            Punsubscribe => self.stop_listening(&words[1..], true),
            Publish => Box::pin(self.publish(&words[1], &words[2])).await,
            Pubsub => self.reserved(Box::pin(self.pubsub(&words)).await, 0),
            Select => self.select(&words[1]),
            Hello => Box::pin(self.greet(&words[1..])).await,
            Auth => Box::pin(self.sign_in(&words[1..])).await,
            _ => match Blocking::of(entry, &words) {
                Some(Ok(blocking)) => Box::pin(self.wait_for(entry, words, blocking)).await,
                Some(Err(refused)) => refused,
                None => Box::pin(self.answer_at_once(entry, words)).await,
            },
        }
    }

    async fn answer_at_once(&mut self, entry: &Entry, words: Vec<Bytes>) -> Reply {
        if let Some(reply) = self.about(entry.command, &words).await {
            return self.reserved(reply, 0);
        }
        let watched = self.watched_among(entry, &words);
        let reply = self.carry_out(entry, words).await.unwrap_or_else(|error| failed(&error));
        self.look_at(watched).await;
        reply
    }

    /// The caller's client for the selected database.
    pub(super) fn cluster(&self, reads: Reads) -> Client {
        self.caller.client(reads).database(self.database)
    }

    /// Chooses another database. What is watched or queued is of one.
    fn select(&mut self, number: &[u8]) -> Reply {
        let Some(number) = integer(number) else { return Reply::error(NO_INTEGER) };
        let Some(database) = u8::try_from(number).ok().and_then(Database::new) else {
            return Reply::error("ERR DB index is out of range");
        };
        if database != self.database && !self.watched.is_empty() {
            return Reply::error("ERR SELECT between WATCH and EXEC is not possible here");
        }
        self.database = database;
        Reply::OK
    }

    /// Carries out one command about keys.
    async fn carry_out(&self, entry: &Entry, words: Vec<Bytes>) -> Result<Reply, Error> {
        let (memory, all) = (&self.memory, self.database.range());
        let scan = match entry.command {
            Command::Scan => match Scan::parse(&words[1..]) {
                Ok(scan) => Some(scan),
                Err(refused) => return Ok(refused),
            },
            _ => None,
        };
        let (verb, range) = match (entry.command, &scan) {
            (_, Some(scan)) => (Verb::Read, scan.range(self.database)),
            (Command::Keys, _) => (Verb::Read, glob::range(self.database, &words[1])),
            (Command::Dbsize, _) => (Verb::Read, all),
            (Command::Flushdb | Command::Flushall, _) if !is_flush_mode(&words[1..]) => {
                return Ok(Reply::error(SYNTAX));
            }
            (Command::Flushdb, _) => (Verb::Write, all),
            (Command::Flushall, _) => (Verb::Write, KeyRange::user()),
            _ => {
                let client = self.cluster(permissions::reads(entry, &words));
                if permissions::storable(self.database, &words[1]).is_some()
                    && let Some(reply) = short::run(entry.command, &words, &client, memory).await?
                {
                    return Ok(reply);
                }
                return Ok(match self.together(self.job(vec![(entry.command, words)])).await {
                    Ok(Answers::Done(mut replies)) => replies.pop().flatten().unwrap_or(Reply::Nil),
                    Ok(Answers::Changed) => unreachable!("nothing is watched"),
                    Err(undone) => undone,
                });
            }
        };
        if !self.caller.may_range(verb, &range) {
            return Ok(permissions::deny(&self.caller, entry.name));
        }
        let client = &self.cluster(if verb == Verb::Write { Reads::ForUpdate } else { Reads::ForCaller });
        match (entry.command, scan) {
            (_, Some(scan)) => {
                memory.retry(|| scan.run(client, range.clone(), &self.door.cursors, memory)).await
            }
            (Command::Keys, _) => memory.retry(|| scan::keys(client, range.clone(), &words[1], memory)).await,
            (Command::Dbsize, _) => scan::count(client, range).await,
            (Command::Flushall, _) => {
                for database in (0..Database::COUNT).filter_map(Database::new) {
                    let client = client.database(database);
                    scan::remove_all(&client, database.range(), memory).await?;
                }
                Ok(Reply::OK)
            }
            _ => scan::remove_all(client, range, memory).await,
        }
    }
}

fn unknown(words: &[Bytes]) -> Reply {
    let told = |word: &Bytes| String::from_utf8_lossy(&word[..word.len().min(WORD_TOLD_BYTES)]).into_owned();
    let rest: String = words[1..].iter().take(WORDS_TOLD).map(|word| format!("'{}' ", told(word))).collect();
    Reply::error(format!("ERR unknown command '{}', with args beginning with: {rest}", told(&words[0])))
}

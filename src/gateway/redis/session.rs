//! One connection: it takes a command, judges whether it may be given, and answers it.
//!
//! What is about the connection itself is answered in files of their own: who is there (`sign_in`), what it has
//! queued and watches (`multi`), what it hears (`listening`), and names and settings (`about`).
//!
//! Promises: what its user may not do is refused before anything is done.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::watch;
use tokio::time::Instant;

use super::arguments::{is, is_flush_mode};
use super::blocking::Blocking;
use super::catalog::find;
use super::connections::{Connection, State};
use super::number::integer;
use super::reply::{Protocol, Reply};
use super::scan::Scan;
use super::strings::{NO_INTEGER, OVERFLOW, SYNTAX, TOO_LONG};
use super::table::{Command, Does, Entry};
use super::together::{Answers, Job};
use super::visitor::Who;
use super::{Door, collections, scan, short};
use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::access::Verb;
use nodenomad_model::key::{Database, Key, KeyRange, SYSTEM_PREFIX};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::Refusal;
use nodenomad_node::audit::{Asker, Outcome};
use nodenomad_node::messages::Listener;
use nodenomad_node::meta::view::Cluster;
use nodenomad_node::redis_counts::CommandKind;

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

/// Everything there is about one connection.
pub struct Session {
    pub(super) door: Arc<Door>,
    /// As others see it.
    pub(super) connection: Arc<Connection>,
    pub(super) protocol: Protocol,
    pub(super) name: Bytes,
    /// What calls itself the client, and its version.
    pub(super) library: [Bytes; 2],
    /// `None`: nobody has said who is there.
    pub(super) who: Option<Who>,
    pub(super) database: Database,
    /// Since he listened first.
    pub(super) listener: Option<Listener>,
    /// Signals changes of the cluster metadata, which may revoke a subscription.
    pub(super) metadata: watch::Receiver<Arc<Cluster>>,
    pub(super) queue: Option<Queue>,
    pub(super) watched: Vec<(Bytes, Option<Timestamp>)>,
    /// This connection itself has written one of them since.
    pub(super) has_touched: bool,
    pub(super) pipeline: Pipeline,
}

/// What follows a `MULTI`.
#[derive(Default)]
pub(super) struct Queue {
    pub commands: Vec<(Command, Vec<Bytes>)>,
    pub bytes: usize,
    /// One could not be queued.
    pub is_spoilt: bool,
}

/// Commands that have come, and are not carried out yet.
#[derive(Default)]
pub(super) struct Pipeline {
    pub commands: Vec<(Command, Vec<Bytes>)>,
    pub bytes: usize,
}

impl Session {
    pub fn new(door: Arc<Door>, connection: Arc<Connection>) -> Session {
        let session = Session::begin(door, connection);
        session.show();
        session
    }

    fn begin(door: Arc<Door>, connection: Arc<Connection>) -> Session {
        let who = connection.visitor.who(door.guest.as_ref());
        Session {
            metadata: door.parts.view.watch(),
            door,
            connection,
            protocol: Protocol::default(),
            name: Bytes::new(),
            library: Default::default(),
            who,
            database: Database::default(),
            listener: None,
            queue: None,
            watched: Vec::new(),
            has_touched: false,
            pipeline: Pipeline::default(),
        }
    }

    /// Another one of the same user, for what is done on his behalf.
    pub(super) fn of_same_user(&self) -> Session {
        let mut other = Session::begin(Arc::clone(&self.door), Arc::clone(&self.connection));
        (other.who, other.database) = (self.who.clone(), self.database);
        other
    }

    /// Answers one command; the reply is appended to what is sent.
    pub async fn answer(&mut self, words: Vec<Bytes>, out: &mut BytesMut) -> Next {
        // Somebody's browser was sent here: what it says is not meant for us.
        if words[0].eq_ignore_ascii_case(b"POST") || words[0].eq_ignore_ascii_case(b"Host:") {
            let from = self.connection.visitor.from;
            tracing::warn!(%from, "closed a connection to the Redis door that speaks HTTP");
            return Next::Close;
        }
        let begin = Instant::now();
        let (next, kind, reply) = match self.judge(&words) {
            Ok(entry) => {
                self.connection.hear(entry.command);
                let reply = self.obey(entry, words).await;
                if entry.command.is_about_connection() {
                    self.show();
                }
                let next = if entry.command == Command::Quit { Next::Close } else { Next::GoOn };
                (next, entry.kind(), reply)
            }
            Err(refused) => {
                // What could not be queued spoils the rest.
                if let Some(queue) = &mut self.queue {
                    queue.is_spoilt = true;
                }
                (Next::GoOn, CommandKind::Other, refused)
            }
        };
        self.send(&reply, kind, begin, out);
        next
    }

    /// Appends a reply to what is sent, and counts it. `begin`: when its command was taken up.
    pub(super) fn send(&self, reply: &Reply, kind: CommandKind, begin: Instant, out: &mut BytesMut) {
        let error = if let Reply::Error(text) = reply { Some(text.as_str()) } else { None };
        self.door.parts.requests.counts.redis.answered(kind, begin.elapsed(), error);
        reply.write(self.protocol, out);
    }

    /// Shows others what has become of this connection.
    fn show(&self) {
        let patterns = self.listener.as_ref().map_or(0, Listener::patterns);
        let channels = self.listener.as_ref().map_or(0, Listener::count) - patterns;
        self.connection.set_state(State {
            who: self.who.clone(),
            name: self.name.clone(),
            library: self.library.clone(),
            database: self.database,
            protocol: self.protocol,
            channels,
            patterns,
        });
        // What he has signed in with may have ended before anybody could see it here.
        let parts = &self.door.parts;
        self.connection.end_if_unknown(&parts.view.now().access, parts.clock.wall_ms());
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
        if !is_open && !self.may_speak() {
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

    /// What is answered if the command may not be given for these keys.
    pub(super) fn refuse_keys(&self, entry: &Entry, words: &[Bytes]) -> Option<Reply> {
        if self.is_allowed(entry, words) {
            return None;
        }
        for key in collections::keys(entry, words) {
            if key.is_empty() || key.starts_with(SYSTEM_PREFIX) {
                return Some(Reply::error("ERR a key has at least one byte, and none begins with `_/`"));
            }
            if let Err(error) = self.database.key(key) {
                return Some(Reply::error(format!("ERR {error}")));
            }
        }
        Some(self.no_right(entry.name))
    }

    /// Whether the command's keys are valid, and the user has the permissions that it needs on them.
    pub(super) fn is_allowed(&self, entry: &Entry, words: &[Bytes]) -> bool {
        let (reads, writes) = (returns_data(entry, words), matches!(entry.does, Does::Writes | Does::Both));
        collections::keys(entry, words).into_iter().all(|key| {
            !key.is_empty()
                && !key.starts_with(SYSTEM_PREFIX)
                && self.database.key(key).map(|key| KeyRange::of(&key)).is_ok_and(|key| {
                    (!reads || self.may(Verb::Read, &key)) && (!writes || self.may(Verb::Write, &key))
                })
        })
    }

    /// Whether the user may do this to all keys of a range.
    pub(super) fn may(&self, verb: Verb, range: &KeyRange) -> bool {
        let cluster = self.door.parts.view.now();
        if !cluster.access.is_enforced() {
            return true;
        }
        let user = self.who.as_ref().and_then(|who| cluster.access.user(&who.user));
        let end = range.end.as_ref().map(Key::as_bytes).unwrap_or_default();
        user.is_some_and(|user| user.rights.allows_range(verb, range.start.as_bytes(), end))
    }

    pub(super) fn no_right(&self, command: &str) -> Reply {
        let (user, credential) = match &self.who {
            Some(who) => (&*who.user, who.credential()),
            None => ("nobody", None),
        };
        let asker = Asker::user(user, credential, &self.connection.visitor.from.to_string());
        let what = format!("run {command} at the Redis door");
        self.door.parts.requests.audit.note(&asker, &what, &Outcome::Refused("forbidden".to_owned()), None);
        Reply::error(format!(
            "NOPERM User {user} has no permissions to run the '{command}' command on these keys"
        ))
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
            Pubsub => Box::pin(self.pubsub(&words)).await,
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
            return reply;
        }
        let watched = self.watched_among(entry, &words);
        let reply = self.carry_out(entry, words).await.unwrap_or_else(|error| failed(&error));
        self.look_at(watched).await;
        reply
    }

    /// The cluster, as the keys of the database chosen.
    pub(super) fn cluster(&self) -> Client {
        self.door.client.database(self.database)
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
        let (client, all) = (&self.cluster(), self.database.range());
        let scan = match entry.command {
            Command::Scan => match Scan::parse(&words[1..]) {
                Ok(scan) => Some(scan),
                Err(refused) => return Ok(refused),
            },
            _ => None,
        };
        let (verb, range) = match (entry.command, &scan) {
            (_, Some(scan)) => (Verb::Read, scan.range(self.database)),
            (Command::Keys, _) => (Verb::Read, scan::range_of(self.database, &words[1])),
            (Command::Dbsize, _) => (Verb::Read, all),
            (Command::Flushdb | Command::Flushall, _) if !is_flush_mode(&words[1..]) => {
                return Ok(Reply::error(SYNTAX));
            }
            (Command::Flushdb, _) => (Verb::Write, all),
            (Command::Flushall, _) => (Verb::Write, KeyRange::user()),
            _ => {
                if let Some(reply) = short::run(entry.command, &words, client).await? {
                    return Ok(reply);
                }
                let job = Job::of(self.database, entry.command, words);
                return Ok(match self.together(job).await {
                    Ok(Answers::Done(mut replies)) => replies.pop().flatten().unwrap_or(Reply::Nil),
                    Ok(Answers::Changed) => unreachable!("nothing is watched"),
                    Err(undone) => undone,
                });
            }
        };
        if !self.may(verb, &range) {
            return Ok(self.no_right(entry.name));
        }
        match (entry.command, scan) {
            (_, Some(scan)) => scan.run(client, range, &self.door.cursors).await,
            (Command::Keys, _) => scan::keys(client, range, &words[1]).await,
            (Command::Dbsize, _) => scan::count(client, range).await,
            (Command::Flushall, _) => {
                for database in (0..Database::COUNT).filter_map(Database::new) {
                    let client = client.database(database);
                    scan::remove_all(&client, database.range()).await?;
                }
                Ok(Reply::OK)
            }
            _ => scan::remove_all(client, range).await,
        }
    }
}

/// Whether the reply contains stored data. Two write commands return data only with an option.
fn returns_data(entry: &Entry, words: &[Bytes]) -> bool {
    match entry.command {
        Command::Set => words[3..].iter().any(|option| is(option, "GET")),
        // The options end at the first score.
        Command::Zadd => words[2..]
            .iter()
            .take_while(|word| ["NX", "XX", "GT", "LT", "CH", "INCR"].iter().any(|option| is(word, option)))
            .any(|option| is(option, "INCR")),
        _ => matches!(entry.does, Does::Reads | Does::Both),
    }
}

/// What somebody is told whose command the cluster did not do. By the first word clients choose what to do next.
pub(super) fn failed(error: &Error) -> Reply {
    let because = error.cause();
    let reason = match because {
        Cause::Refused { reason, .. } => *reason,
        _ => Refusal::Unspecified,
    };
    Reply::error(match error {
        Error::Invalid(_) if reason == Refusal::NotANumber => NO_INTEGER.to_owned(),
        Error::Invalid(_) if reason == Refusal::Overflow => OVERFLOW.to_owned(),
        Error::Invalid(Cause::ValueTooLong { .. }) => TOO_LONG.to_owned(),
        // Most clients try again by themselves.
        Error::Unreachable(_) | Error::TimedOut(_) => {
            "LOADING Redis is loading the dataset in memory".to_owned()
        }
        Error::Conflict(_) => format!("TRYAGAIN others were first every time: {because}"),
        Error::Full(_) => "OOM command not allowed when used memory > 'maxmemory'.".to_owned(),
        Error::Forbidden(_) => format!("NOPERM {because}"),
        Error::Unknown(_) => format!("UNCERTAIN the write may have been done: {because}"),
        _ => format!("ERR {error}: {because}"),
    })
}

fn unknown(words: &[Bytes]) -> Reply {
    let told = |word: &Bytes| String::from_utf8_lossy(&word[..word.len().min(WORD_TOLD_BYTES)]).into_owned();
    let rest: String = words[1..].iter().take(WORDS_TOLD).map(|word| format!("'{}' ", told(word))).collect();
    Reply::error(format!("ERR unknown command '{}', with args beginning with: {rest}", told(&words[0])))
}

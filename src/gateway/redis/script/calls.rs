//! Running a script in a transaction: its commands are carried out there, one after the other.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::engine::Engine;
use super::interpreter::Interpreter;
use super::library::{Outside, Run};
use super::meter::{COMPUTING_MAX, Meter, Stop};
use super::source::{Script, Writes};
use crate::blocking::Blocking;
use crate::catalog::find;
use crate::keyspace::Keyspace;
use crate::number::integer;
use crate::refusals::oversized_message;
use crate::reply::Reply;
use crate::table::{Command, Does, Entry};
use crate::usage::WRITE_COPIES;
use crate::{collections, permissions, single};
use nodenomad_client::Error;
use nodenomad_gateway::Caller;
use nodenomad_model::access::Verb;
use nodenomad_net::exec::Asked;

/// Messages that a script publishes, at most.
pub const PUBLISHED_MAX: usize = 10_000;
/// Their bytes.
pub const PUBLISHED_MAX_BYTES: usize = 17 << 20;

/// A script, and what it is given.
#[derive(Clone, Debug)]
pub struct Job {
    pub script: Arc<Script>,
    pub keys: Vec<Bytes>,
    pub arguments: Vec<Bytes>,
    /// It was sent by a command that lets nobody write.
    pub is_read_only: bool,
}

/// What a script does besides writing. It is to be done once the transaction is committed.
#[derive(Debug, Default)]
pub struct Effects {
    /// Channels and messages.
    pub published: Vec<(Bytes, Bytes)>,
    bytes: usize,
    /// It has named other keys than it was given.
    pub goes_beyond: bool,
}

/// Why there is no answer: nothing of the transaction may be committed.
#[derive(Debug)]
pub enum Undone {
    Cluster(Error),
    Stopped(Stop),
}

impl From<Error> for Undone {
    fn from(error: Error) -> Undone {
        Undone::Cluster(error)
    }
}

/// Something that a script asks for.
enum Question {
    Command(Vec<Bytes>),
    /// Whether its user may give it.
    May(Vec<Bytes>),
}

/// Runs a script on what `keys` shows, and leaves its writes there. An error of its own is a reply.
///
/// # Errors
///
/// If the cluster cannot answer what it asks for, or it was stopped.
pub async fn run(
    engine: &Engine,
    job: Job,
    keys: &mut Keyspace,
    caller: &Caller,
    effects: &mut Effects,
) -> Result<Reply, Undone> {
    if job.is_read_only && job.script.writes == Writes::Yes {
        return Ok(Reply::error("ERR Can not execute a script with write flag using *_ro command."));
    }
    let place = engine.enter(caller.name().unwrap_or_default()).await;
    let Ok(interpreter) = engine.take() else {
        return Ok(Reply::error("ERR there is no memory to run a script"));
    };
    let is_read_only = job.is_read_only || job.script.writes == Writes::No;
    let given = job.keys.clone();
    let mut commands = Commands { keys, caller, effects, given, is_read_only, error: None };
    let (kill, random) = (Arc::clone(&place.kill), engine.chance.number());
    let work = move |ask: Ask<'_>| interpret(interpreter, &job, ask, kill, random);
    let (ended, interpreter) = engine.exec.converse(work, &mut commands).await;
    interpreter.into_iter().for_each(|interpreter| engine.give_back(interpreter));
    match (ended, commands.error) {
        (Ok(reply), _) => Ok(reply),
        (Err(Stop::NoAnswer), Some(error)) => Err(Undone::Cluster(error)),
        (Err(stop), _) => Err(Undone::Stopped(stop)),
    }
}

/// How a script reaches whoever carries out its commands. The inner answer is `None` if that cannot be done.
type Ask<'a> = &'a mut dyn FnMut(Question) -> Option<Option<Reply>>;

/// Runs a script to its end. The interpreter, if it can run another one.
fn interpret(
    mut interpreter: Interpreter,
    job: &Job,
    ask: Ask<'_>,
    kill: Arc<AtomicBool>,
    random: u64,
) -> (Result<Reply, Stop>, Option<Interpreter>) {
    let mut asking = Asking(ask);
    let mut run = Run::new(&mut asking, Meter::start(COMPUTING_MAX, kill), random);
    let ended = interpreter.run(&job.script, &job.keys, &job.arguments, &mut run);
    let is_good = interpreter.tidy();
    (ended, is_good.then_some(interpreter))
}

struct Asking<'a>(Ask<'a>);

impl Outside for Asking<'_> {
    fn call(&mut self, words: Vec<Bytes>) -> Option<Reply> {
        (self.0)(Question::Command(words)).flatten()
    }

    fn may(&mut self, words: Vec<Bytes>) -> Option<bool> {
        match (self.0)(Question::May(words)).flatten() {
            Some(Reply::Boolean(may)) => Some(may),
            _ => None,
        }
    }
}

/// Carries out the commands of one script.
struct Commands<'a> {
    keys: &'a mut Keyspace,
    caller: &'a Caller,
    effects: &'a mut Effects,
    /// The keys that it has named.
    given: Vec<Bytes>,
    is_read_only: bool,
    /// Why one could not be.
    error: Option<Error>,
}

impl Asked<Question, Option<Reply>> for Commands<'_> {
    fn answer(&mut self, question: Question) -> BoxFuture<'_, Option<Reply>> {
        Box::pin(async move {
            match question {
                Question::Command(words) => match self.carry_out(&words).await {
                    Ok(reply) => Some(reply),
                    Err(error) => {
                        self.error = Some(error);
                        None
                    }
                },
                Question::May(words) => {
                    let entry = find(&words[0]).filter(|entry| entry.takes(words.len()))?;
                    Some(Reply::Boolean(self.refusal(entry, &words).is_none()))
                }
            }
        })
    }
}

impl Commands<'_> {
    async fn carry_out(&mut self, words: &[Bytes]) -> Result<Reply, Error> {
        let entry = match self.judge(words) {
            Ok(entry) => entry,
            Err(refused) => return Ok(Reply::error(format!("ERR {refused}"))),
        };
        self.effects.goes_beyond |=
            !collections::keys(entry, words).iter().all(|key| self.given.contains(key));
        match entry.command {
            Command::Ping => Ok(words.get(1).map_or(Reply::Status("PONG"), |word| Reply::Bulk(word.clone()))),
            Command::Echo => Ok(Reply::Bulk(words[1].clone())),
            Command::Time => {
                let now_ms = self.keys.now_ms().await?;
                let parts = [now_ms / 1000, now_ms % 1000 * 1000];
                Ok(Reply::Array(parts.map(|part| Reply::bulk(part.to_string())).to_vec()))
            }
            Command::Publish => self.publish(&words[1], &words[2]).await,
            // Another one than that of its connection was refused.
            Command::Select => Ok(Reply::OK),
            _ => Ok(single::run(words, self.keys).await?.unwrap_or(Reply::Nil)),
        }
    }

    /// The command, if a script may give it.
    fn judge(&self, words: &[Bytes]) -> Result<&'static Entry, String> {
        let entry = find(&words[0]).ok_or("Unknown Redis command called from script")?;
        if !entry.takes(words.len()) {
            return Err("Wrong number of args calling Redis command from script".to_owned());
        }
        if !is_for_scripts(entry) {
            return Err("This Redis command is not allowed from script".to_owned());
        }
        if entry.command == Command::Xread && Blocking::of(entry, words).is_some() {
            return Err("xread command is not allowed with BLOCK option from scripts".to_owned());
        }
        if let Some(refusal) = self.refusal(entry, words) {
            return Err(refusal);
        }
        let writes = matches!(entry.does, Does::Writes | Does::Both) || entry.command == Command::Publish;
        if self.is_read_only && writes {
            return Err("Write commands are not allowed from read-only scripts.".to_owned());
        }
        Ok(entry)
    }

    /// Why the caller may not run this command in a script, without the error code.
    fn refusal(&self, entry: &Entry, words: &[Bytes]) -> Option<String> {
        let database = self.keys.database();
        let refused = match entry.command {
            Command::Select if integer(&words[1]) == Some(database.number().into()) => return None,
            Command::Select => Reply::error("ERR a script stays in the database of its connection"),
            Command::Publish if !self.caller.may_use_channel(Verb::Write, &words[1]) => {
                permissions::deny(self.caller, entry.name)
            }
            _ => permissions::refusal(self.caller, database, entry, words)?,
        };
        let Reply::Error(text) = refused else { return None };
        Some(match text.split_once(' ') {
            Some(("NOPERM", why)) => format!("ACL failure in script: {why}"),
            Some((_, why)) => why.to_owned(),
            None => text,
        })
    }

    /// Keeps a message until the commit. The reply is the number of subscribers now.
    async fn publish(&mut self, channel: &Bytes, message: &Bytes) -> Result<Reply, Error> {
        if let Some(refused) = oversized_message(channel, message) {
            return Ok(refused);
        }
        let bytes = channel.len() + message.len();
        self.effects.bytes += bytes;
        if self.effects.published.len() == PUBLISHED_MAX || self.effects.bytes > PUBLISHED_MAX_BYTES {
            return Ok(Reply::error("ERR a script publishes too much"));
        }
        self.keys.usage.retain((1 + WRITE_COPIES) * bytes)?;
        self.effects.published.push((channel.clone(), message.clone()));
        let found = self.caller.subscribers(std::slice::from_ref(channel), None).await;
        Ok(Reply::Integer(found.map_or(0, |found| found.counts.iter().sum::<u64>() as i64)))
    }
}

/// Whether it is about keys, or harmless. `WATCH` is about keys of a connection.
fn is_for_scripts(entry: &Entry) -> bool {
    match entry.command {
        Command::Watch => false,
        Command::Ping | Command::Echo | Command::Time | Command::Publish | Command::Select => true,
        _ => entry.does != Does::Nothing,
    }
}

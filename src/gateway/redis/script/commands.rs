//! `EVAL`, `EVALSHA` and `SCRIPT`, for one connection: what is asked for is found before the transaction begins, and
//! scripts run in it ([`Scripts`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::cache::Cache;
use super::calls::{Effects, Job, Undone, run};
use super::engine::Engine;
use super::meter::{COMPUTING_MAX, Stop};
use super::source::{Script, Sha};
use crate::arguments::is_flush_mode;
use crate::commands::help;
use crate::keyspace::Keyspace;
use crate::number::integer;
use crate::permissions::deny;
use crate::reply::Reply;
use crate::strings::NO_INTEGER;
use crate::table::Command;
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::{Caller, Reads, SCRIPT_MAX_BYTES};
use nodenomad_model::access::Verb;
use nodenomad_model::key::KeyRange;
use nodenomad_net::chance::Chance;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{ScriptFlush, ScriptLoad, admin_request::Body};

const UNKNOWN: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// What a door has for scripts.
pub struct Interpreters {
    pub engine: Engine,
    pub known: Cache,
}

/// The scripts among commands that happen at one moment. Its clones are the same.
#[derive(Clone)]
pub struct Scripts(Arc<Planned>);

struct Planned {
    interpreters: Arc<Interpreters>,
    caller: Caller,
    /// By the number of the command.
    steps: BTreeMap<usize, Step>,
    effects: Mutex<Effects>,
    /// A script has read other keys than it was given.
    goes_beyond: AtomicBool,
    /// The commands around them, too, have written nothing.
    has_only_read: AtomicBool,
    /// What somebody is told whose script was stopped.
    stopped: Mutex<Option<Reply>>,
}

enum Step {
    /// It has nothing to do with keys, and is done.
    Answered(Reply),
    Run(Job),
}

impl Scripts {
    /// Finds the scripts among these commands, and does what else is about scripts; `None` if there is nothing.
    ///
    /// # Errors
    ///
    /// If the cluster cannot say whether a script was loaded, or cannot keep one.
    pub async fn plan(
        interpreters: &Arc<Interpreters>,
        caller: &Caller,
        commands: &[(Command, Vec<Bytes>)],
    ) -> Result<Option<Scripts>, Error> {
        if !commands.iter().any(|(command, _)| command.is_about_scripts()) {
            return Ok(None);
        }
        let mut steps = BTreeMap::new();
        for (number, (command, words)) in commands.iter().enumerate() {
            if command.is_about_scripts() {
                steps.insert(number, interpreters.step(caller, *command, words).await?);
            }
        }
        Ok(Some(Scripts(Arc::new(Planned {
            interpreters: Arc::clone(interpreters),
            caller: caller.clone(),
            steps,
            effects: Mutex::default(),
            goes_beyond: AtomicBool::new(false),
            has_only_read: AtomicBool::new(false),
            stopped: Mutex::default(),
        }))))
    }

    /// The keys that they were given.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.0.steps.values().flat_map(|step| match step {
            Step::Run(job) => &job.keys[..],
            Step::Answered(_) => &[],
        })
    }

    /// Whether one of them reads other keys as well.
    pub fn goes_beyond(&self) -> bool {
        self.0.goes_beyond.load(Ordering::Relaxed)
    }

    /// The transaction begins. What they did in one before was in vain.
    pub fn begin(&self) {
        *self.0.effects.lock() = Effects::default();
    }

    /// All commands are done.
    pub fn end(&self, has_only_read: bool) {
        self.0.has_only_read.store(has_only_read, Ordering::Relaxed);
    }

    /// Does the command of this number; `None` if it is about something else.
    pub async fn run(&self, number: usize, keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
        let planned = &self.0;
        let job = match planned.steps.get(&number) {
            None => return Ok(None),
            Some(Step::Answered(reply)) => return Ok(Some(reply.clone())),
            Some(Step::Run(job)) => job.clone(),
        };
        if planned.stopped.lock().is_some() {
            return Err(nothing_done());
        }
        let mut effects = std::mem::take(&mut *planned.effects.lock());
        let ended = run(&planned.interpreters.engine, job, keys, &planned.caller, &mut effects).await;
        *planned.effects.lock() = effects;
        match ended {
            Ok(reply) => Ok(Some(reply)),
            Err(Undone::Cluster(error)) => Err(error),
            Err(Undone::Stopped(why)) => {
                *planned.stopped.lock() = Some(stopped(why));
                Err(nothing_done())
            }
        }
    }

    /// Whether all must be done once more. The moment that is read is right for the keys that were given; of others it may
    /// miss the last writes. Where something is written the commit notices that, else nobody does.
    pub fn must_read_again(&self) -> bool {
        let has_gone_beyond =
            self.0.effects.lock().goes_beyond && self.0.has_only_read.load(Ordering::Relaxed);
        has_gone_beyond && !self.0.goes_beyond.swap(true, Ordering::Relaxed)
    }

    /// What somebody is told whose script was stopped.
    pub fn stopped(&self) -> Option<Reply> {
        self.0.stopped.lock().clone()
    }

    /// What is to be published now that all is committed: channels and messages.
    pub fn published(&self) -> Vec<(Bytes, Bytes)> {
        std::mem::take(&mut self.0.effects.lock().published)
    }
}

/// The transaction of a script that was stopped ends with this. Whoever has asked is told otherwise.
fn nothing_done() -> Error {
    Error::Invalid(Cause::NothingToCommit)
}

fn stopped(why: Stop) -> Reply {
    Reply::error(match why {
        Stop::Killed => "ERR Script killed by user with SCRIPT KILL; nothing changed".to_owned(),
        Stop::Panicked => {
            "ERR internal error in a Lua library; nothing changed; see the node's log".to_owned()
        }
        Stop::Time | Stop::NoAnswer => {
            let seconds = COMPUTING_MAX.as_secs();
            format!("ERR the script has computed for {seconds} s, or run for too long; nothing changed")
        }
    })
}

impl Interpreters {
    /// `budget_bytes` bounds the scripts that run at a time.
    pub fn new(exec: Exec, chance: Chance, budget_bytes: usize) -> Arc<Interpreters> {
        Arc::new(Interpreters { engine: Engine::new(exec, chance, budget_bytes), known: Cache::default() })
    }

    async fn step(&self, caller: &Caller, command: Command, words: &[Bytes]) -> Result<Step, Error> {
        let is_read_only = matches!(command, Command::EvalRo | Command::EvalshaRo);
        let script = match command {
            Command::Script => return self.manage(caller, words).await.map(Step::Answered),
            // The cache keeps the text, which must not keep a read buffer in memory.
            Command::Eval | Command::EvalRo => match Script::new(Bytes::copy_from_slice(&words[1])) {
                Ok(script) => Some(Arc::new(script)),
                Err(wrong) => return Ok(Step::Answered(Reply::error(wrong))),
            },
            _ => self.find(caller, &words[1]).await?,
        };
        let Some(script) = script else { return Ok(Step::Answered(Reply::error(UNKNOWN))) };
        self.known.keep(&script);
        Ok(match given(&words[2..]) {
            Ok((keys, arguments)) => Step::Run(Job { script, keys, arguments, is_read_only }),
            Err(wrong) => Step::Answered(wrong),
        })
    }

    async fn find(&self, caller: &Caller, digest: &[u8]) -> Result<Option<Arc<Script>>, Error> {
        match Sha::parse(digest) {
            Some(sha) => self.known.find(&sha, caller.client(Reads::ForCaller)).await,
            None => Ok(None),
        }
    }

    /// `SCRIPT LOAD`, `EXISTS`, `FLUSH`, `KILL`.
    async fn manage(&self, caller: &Caller, words: &[Bytes]) -> Result<Reply, Error> {
        match (words[1].to_ascii_uppercase().as_slice(), &words[2..]) {
            (b"LOAD", [text]) => self.load(caller, text).await,
            (b"EXISTS", digests @ [_, ..]) => {
                let mut known = Vec::with_capacity(digests.len());
                for digest in digests {
                    known.push(Reply::flag(self.find(caller, digest).await?.is_some()));
                }
                Ok(Reply::Array(known))
            }
            (b"FLUSH", args) if !is_flush_mode(args) => {
                Ok(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))
            }
            (b"FLUSH", _) => {
                if !caller.may_range(Verb::Write, &KeyRange::user()) {
                    return Ok(deny(caller, "script flush"));
                }
                caller.client(Reads::ForCaller).admin(Body::ScriptFlush(ScriptFlush {})).await?;
                self.known.clear();
                Ok(Reply::OK)
            }
            (b"KILL", []) => Ok(match self.engine.end_all(caller.name().unwrap_or_default()) {
                0 => Reply::error("NOTBUSY No scripts in execution right now."),
                _ => Reply::OK,
            }),
            (b"HELP", []) => Ok(help("script")),
            _ => Ok(Reply::unknown_part("SCRIPT", &words[1])),
        }
    }

    async fn load(&self, caller: &Caller, text: &Bytes) -> Result<Reply, Error> {
        if text.len() > SCRIPT_MAX_BYTES {
            let told =
                format!("ERR a script that is loaded has at most {SCRIPT_MAX_BYTES} bytes; EVAL takes more");
            return Ok(Reply::error(told));
        }
        let script = match Script::new(Bytes::copy_from_slice(text)) {
            Ok(script) => Arc::new(script),
            Err(wrong) => return Ok(Reply::error(wrong)),
        };
        if let Err(wrong) = self.engine.check(&script).await {
            return Ok(Reply::error(wrong));
        }
        caller.client(Reads::ForCaller).admin(Body::ScriptLoad(ScriptLoad { text: text.clone() })).await?;
        self.known.keep(&script);
        Ok(Reply::bulk(script.sha.as_str()))
    }
}

/// The keys and arguments that a script is given: first how many keys there are.
fn given(words: &[Bytes]) -> Result<(Vec<Bytes>, Vec<Bytes>), Reply> {
    let (count, rest) = words.split_first().ok_or_else(|| Reply::error(NO_INTEGER))?;
    let count = integer(count).ok_or_else(|| Reply::error(NO_INTEGER))?;
    let count = usize::try_from(count).map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    let too_many = || Reply::error("ERR Number of keys can't be greater than number of args");
    let (keys, arguments) = rest.split_at_checked(count).ok_or_else(too_many)?;
    Ok((keys.to_vec(), arguments.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_before_arguments() {
        let read =
            |line: &str| given(&line.split(' ').map(|word| Bytes::from(word.to_owned())).collect::<Vec<_>>());
        let (keys, arguments) = read("2 a b c").unwrap();
        assert_eq!((keys.len(), &arguments[0][..]), (2, &b"c"[..]));
        for (line, told) in [
            ("x", NO_INTEGER),
            ("-1", "ERR Number of keys can't be negative"),
            ("2 a", "ERR Number of keys can't be greater than number of args"),
        ] {
            assert_eq!(read(line), Err(Reply::error(told)), "{line}");
        }
    }
}

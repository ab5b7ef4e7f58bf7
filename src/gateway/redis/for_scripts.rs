//! What a connection has to do with scripts: they may do what its user may, and publish when their transaction is
//! committed.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::number::integer;
use super::reply::Reply;
use super::script::{Caller, Scripts};
use super::session::{Session, failed};
use super::table::{Command, Entry};
use super::together::{Answers, Job};
use nodenomad_model::access::Verb;
use nodenomad_model::key::KeyRange;

impl Session {
    /// Does commands about keys, and scripts among them, at one moment.
    ///
    /// # Errors
    ///
    /// What is answered if nothing was done.
    pub(super) async fn together(&self, job: Job) -> Result<Answers, Reply> {
        let caller = || Box::new(self.of_same_user()) as Box<dyn Caller>;
        let scripts = Scripts::plan(&self.door.interpreters, caller, &job.commands).await;
        let scripts = scripts.map_err(|error| failed(&error))?;
        let job = Job { scripts: scripts.clone(), ..job };
        let Some(scripts) = scripts else {
            return self.door.turns.take(job).await.map_err(|error| failed(&error));
        };
        let mut answers = self.door.turns.take(job.clone()).await;
        if answers.is_ok() && scripts.must_read_again() {
            answers = self.door.turns.take(job).await;
        }
        let answers = answers.map_err(|error| scripts.stopped().unwrap_or_else(|| failed(&error)))?;
        if let Answers::Done(_) = answers {
            for (channel, message) in scripts.published() {
                self.door.parts.requests.messages.publish(channel, message).await;
            }
        }
        Ok(answers)
    }
}

impl Caller for Session {
    fn name(&self) -> &str {
        self.who.as_ref().map_or("", |who| &who.user)
    }

    fn refusal(&self, entry: &Entry, words: &[Bytes]) -> Option<String> {
        let refused = match entry.command {
            Command::Select if integer(&words[1]) == Some(self.database.number().into()) => return None,
            Command::Select => Reply::error("ERR a script stays in the database of its connection"),
            Command::Publish if !self.may_use(Verb::Write, &words[1]) => self.no_right(entry.name),
            _ => self.refuse_keys(entry, words)?,
        };
        let Reply::Error(text) = refused else { return None };
        Some(match text.split_once(' ') {
            Some(("NOPERM", why)) => format!("ACL failure in script: {why}"),
            Some((_, why)) => why.to_owned(),
            None => text,
        })
    }

    fn refuse_flush(&self) -> Option<Reply> {
        let may = self.may(Verb::Write, &KeyRange::user());
        (!may).then(|| self.no_right("script flush"))
    }

    fn listeners<'a>(&'a self, channel: &'a Bytes) -> BoxFuture<'a, u64> {
        let messages = &self.door.parts.requests.messages;
        Box::pin(
            async move { messages.listeners(std::slice::from_ref(channel), None).await.counts.iter().sum() },
        )
    }
}

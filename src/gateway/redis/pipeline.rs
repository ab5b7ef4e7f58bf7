//! Batches of pipelined commands.
//!
//! Executed one after the other, each write would wait for the disks of a majority. So commands on keys that arrive
//! together run in one transaction, as in `MULTI`, and each gets its own reply.

use bytes::Bytes;
use tokio::time::Instant;

use super::blocking::Blocking;
use super::catalog::find;
use super::failures::failed;
use super::session::{Answer, Session};
use super::table::{Command, Does, Entry};
use super::together::Answers;
use super::turns::may_concern_one_job;
use nodenomad_gateway::CommandKind;

/// The commands in one batch, and the bytes of their words.
pub const WAITING_MAX: usize = 256;
pub const WAITING_MAX_BYTES: usize = 1 << 20;

/// Commands that have arrived and are not executed yet.
#[derive(Default)]
pub struct Batch {
    pub commands: Vec<(Command, Vec<Bytes>)>,
    bytes: usize,
}

impl Batch {
    pub fn push(&mut self, command: Command, words: Vec<Bytes>) {
        self.bytes += words.iter().map(Bytes::len).sum::<usize>();
        self.commands.push((command, words));
    }

    pub fn is_full(&self) -> bool {
        self.commands.len() >= WAITING_MAX || self.bytes >= WAITING_MAX_BYTES
    }
}

impl Session {
    /// The command, if it can join a batch: it is allowed, and concerns only keys.
    pub fn batchable(&self, words: &[Bytes]) -> Option<Command> {
        let is_plain = self.queue.is_none() && self.watched.is_empty();
        let entry = find(&words[0]).filter(|entry| is_plain && entry.takes(words.len()))?;
        let is_about_keys = entry.does != Does::Nothing
            && entry.command != Command::Watch
            && Blocking::of(entry, words).is_none();
        (is_about_keys && self.is_allowed(entry, words)).then_some(entry.command)
    }

    /// Executes a batch in one transaction. Returns `None` if its commands must be executed one by one.
    pub async fn answer_batch(&self, batch: &Batch) -> Option<Vec<Answer>> {
        let (began, [_, .., (_, last)]) = (Instant::now(), &batch.commands[..]) else { return None };
        self.connection.hear(find(&last[0])?.name);
        // The batch does not wait for memory, because single commands may need none.
        let replies = match self.door.turns.try_once(self.job(batch.commands.clone())).await {
            Ok(Answers::Done(replies)) => replies,
            Err(error) if !may_concern_one_job(&error) => vec![Some(failed(&error)); batch.commands.len()],
            Ok(Answers::Changed) | Err(_) => return None,
        };
        let kinds =
            batch.commands.iter().map(|(_, words)| find(&words[0]).map_or(CommandKind::Other, Entry::kind));
        Some(
            replies
                .into_iter()
                .flatten()
                .zip(kinds)
                .map(|(reply, kind)| Answer { reply, kind, began })
                .collect(),
        )
    }
}

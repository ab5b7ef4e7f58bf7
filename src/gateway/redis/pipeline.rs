//! Commands that came without waiting for the replies of those before.
//!
//! One after the other each would wait for a disk on a majority of nodes. So those about keys that have come together
//! are carried out together, as a `MULTI` is, and each is answered by itself.

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::blocking::Blocking;
use super::catalog::find;
use super::session::{Next, Pipeline, Session, failed};
use super::table::{Command, Does, Entry};
use super::together::{Answers, Job};
use nodenomad_client::Error;
use nodenomad_node::redis_counts::CommandKind;

/// Commands that wait for others to come, and the bytes of their words.
pub const WAITING_MAX: usize = 256;
pub const WAITING_MAX_BYTES: usize = 1 << 20;

impl Session {
    /// Takes a command. Its reply may wait for those that have come with it, until [`Session::settle`].
    pub async fn take(&mut self, words: Vec<Bytes>, out: &mut BytesMut) -> Next {
        let Some(command) = self.may_wait(&words) else {
            self.settle(out).await;
            return self.answer(words, out).await;
        };
        let waiting = &mut self.pipeline;
        waiting.bytes += words.iter().map(Bytes::len).sum::<usize>();
        waiting.commands.push((command, words));
        if waiting.commands.len() >= WAITING_MAX || waiting.bytes >= WAITING_MAX_BYTES {
            self.settle(out).await;
        }
        Next::GoOn
    }

    /// Carries out what has come.
    pub async fn settle(&mut self, out: &mut BytesMut) {
        if !self.pipeline.commands.is_empty() {
            // Of those who are silent each would have the room that this takes.
            Box::pin(self.carry_out_all(out)).await;
        }
    }

    async fn carry_out_all(&mut self, out: &mut BytesMut) {
        let Pipeline { commands, .. } = std::mem::take(&mut self.pipeline);
        let begin = Instant::now();
        if commands.len() > 1 {
            let job = Job { database: self.database, commands: commands.clone(), ..Job::default() };
            let replies = match self.door.turns.take(job).await {
                Ok(Answers::Done(replies)) => replies,
                // Together they are too much.
                Ok(Answers::Changed) | Err(Error::Invalid(_)) => Vec::new(),
                Err(error) => vec![Some(failed(&error)); commands.len()],
            };
            if !replies.is_empty() {
                for (reply, (_, words)) in replies.iter().flatten().zip(&commands) {
                    let kind = find(&words[0]).map_or(CommandKind::Other, Entry::kind);
                    self.send(reply, kind, begin, out);
                }
                return;
            }
        }
        for (_, words) in commands {
            self.answer(words, out).await;
        }
    }

    /// The command, if it is about keys and nothing but them.
    fn may_wait(&self, words: &[Bytes]) -> Option<Command> {
        let is_plain = self.queue.is_none() && self.watched.is_empty();
        let entry = is_plain.then(|| self.judge(words).ok()).flatten()?;
        let is_about_keys = entry.does != Does::Nothing
            && entry.command != Command::Watch
            && Blocking::of(entry, words).is_none();
        is_about_keys.then_some(entry.command)
    }
}

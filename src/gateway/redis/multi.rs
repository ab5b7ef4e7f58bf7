//! Several commands at one moment: `MULTI`, and `WATCH`, by which it happens only if nobody else was there.
//!
//! Promises: what was queued happens as one transaction, or, if a watched key was written meanwhile, not at all;
//! what is queued and watched is bounded. Does not: carry a command out.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::catalog::find;
use super::collections;
use super::failures::failed;
use super::permissions::storable;
use super::reply::Reply;
use super::session::Session;
use super::table::{Command, Does, Entry};
use super::together::{Answers, Job};
use nodenomad_client::{Client, Error, ReadOptions};
use nodenomad_gateway::Reads;
use nodenomad_model::key::Database;
use nodenomad_model::time::Timestamp;

/// Commands between `MULTI` and `EXEC`.
pub const QUEUED_MAX: usize = 100_000;
/// Their words, bytes.
pub const QUEUED_MAX_BYTES: usize = 64 << 20;
/// Keys that one connection watches.
pub const WATCHED_MAX: usize = 10_000;
/// Of these, looked at together.
const WATCHED_AT_ONCE: usize = 32;

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";

impl Session {
    pub(super) fn enqueue(&mut self, entry: &Entry, words: Vec<Bytes>) -> Reply {
        let queue = self.queue.as_mut().expect("it was looked at");
        queue.bytes += words.iter().map(Bytes::len).sum::<usize>();
        let refused = match entry.command {
            Command::Scan | Command::Keys | Command::Dbsize | Command::Flushall | Command::Flushdb => {
                Some(format!("ERR {} goes through all keys, which MULTI cannot", entry.name))
            }
            Command::Hello
            | Command::Auth
            | Command::Select
            | Command::Subscribe
            | Command::Psubscribe
            | Command::Unsubscribe
            | Command::Punsubscribe => Some(format!("ERR {} is not possible in MULTI here", entry.name)),
            _ if queue.commands.len() >= QUEUED_MAX || queue.bytes > QUEUED_MAX_BYTES => {
                Some("ERR too much was queued".to_owned())
            }
            _ => None,
        };
        let retained = match refused {
            Some(refused) => Err(Reply::error(refused)),
            // `EXEC` will fail, so nothing needs to be kept.
            None if queue.is_spoilt => return Reply::Status("QUEUED"),
            None => self.retain(&words).map_err(|exhausted| failed(&exhausted.into())),
        };
        let (words, bytes) = match retained {
            Ok(retained) => retained,
            Err(refused) => return self.refuse(refused).reply,
        };
        let queue = self.queue.get_or_insert_default();
        queue.memory_bytes += bytes;
        queue.commands.push((entry.command, words));
        Reply::Status("QUEUED")
    }

    pub(super) fn unwatch(&mut self) {
        (self.watched, self.watched_bytes, self.has_touched) = (Vec::new(), 0, false);
    }

    pub(super) async fn watch(&mut self, words: &[Bytes]) -> Result<Reply, Error> {
        if self.watched.len() + words.len() > WATCHED_MAX {
            return Ok(Reply::error(format!("ERR a connection watches at most {WATCHED_MAX} keys")));
        }
        let (names, bytes) = self.retain(words)?;
        let looked_at = stream::iter(names).map(|key| {
            let stamp = stamp_of(self.cluster(Reads::ForCaller), self.database, key.clone());
            async move { Ok::<_, Error>((key, stamp.await?)) }
        });
        let found: Vec<_> = looked_at.buffered(WATCHED_AT_ONCE).try_collect().await?;
        self.watched.extend(found);
        self.watched_bytes += bytes;
        Ok(Reply::OK)
    }

    /// What is watched of the keys that a command may write.
    pub(super) fn watched_among(&self, entry: &Entry, words: &[Bytes]) -> Vec<(Bytes, Option<Timestamp>)> {
        if self.watched.is_empty() || !matches!(entry.does, Does::Writes | Does::Both) {
            return Vec::new();
        }
        let keys = collections::keys(entry, words);
        self.watched.iter().filter(|(key, _)| keys.contains(&key)).cloned().collect()
    }

    /// Notes whether one of these was written. What becomes afterwards as it was has been written all the same.
    pub(super) async fn look_at(&mut self, watched: Vec<(Bytes, Option<Timestamp>)>) {
        for (key, stamp) in watched {
            let found = stamp_of(self.cluster(Reads::ForCaller), self.database, key).await;
            self.has_touched |= !found.is_ok_and(|found| found == stamp);
        }
    }

    pub(super) async fn exec(&mut self) -> Reply {
        let Some(queue) = self.queue.take() else { return Reply::error("ERR EXEC without MULTI") };
        let (watched, has_touched) = (std::mem::take(&mut self.watched), self.has_touched);
        self.unwatch();
        if queue.is_spoilt {
            return Reply::error(ABORTED);
        }
        // The user may have lost a permission since the commands were queued.
        let refusal = |(_, words): &(Command, Vec<Bytes>)| self.refuse_keys(find(&words[0])?, words);
        if let Some(refused) = queue.commands.iter().find_map(refusal) {
            return refused;
        }
        if has_touched {
            return Reply::NilArray;
        }
        let job = Job { watched, ..self.job(queue.commands) };
        let commands = job.commands.clone();
        let answers = match self.together(job).await {
            Ok(Answers::Done(answers)) => answers,
            Ok(Answers::Changed) => return Reply::NilArray,
            Err(undone) => return undone,
        };
        // What is about the connection alone is answered afterwards: nobody sees the difference. And a message leaves
        // once whoever hears it finds what was written.
        let mut held_bytes = answers.iter().flatten().map(Reply::memory_bytes).sum();
        let mut replies = Vec::with_capacity(answers.len());
        for (answer, (command, words)) in answers.into_iter().zip(commands.iter()) {
            replies.push(match (answer, command) {
                (Some(answer), _) => answer,
                (None, Command::Publish) => self.publish(&words[1], &words[2]).await,
                (None, _) => {
                    let reply = match command {
                        Command::Pubsub => self.pubsub(words).await,
                        _ => self.about(*command, words).await.unwrap_or(Reply::OK),
                    };
                    let reply = self.reserved(reply, held_bytes);
                    held_bytes += reply.memory_bytes();
                    reply
                }
            });
        }
        Reply::Array(replies)
    }
}

/// When a key was written last, whether it holds a string or a collection.
async fn stamp_of(cluster: Client, database: Database, name: Bytes) -> Result<Option<Timestamp>, Error> {
    let found = cluster.look_at(storable(database, &name).as_slice(), &ReadOptions::default()).await?;
    Ok(found.into_values().flatten().next().map(|found| found.value.stamp))
}

//! A connection that waits for something to come.

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::arguments::is;
use super::blocking::{Blocking, Patience};
use super::reply::Reply;
use super::session::{Session, failed};
use super::table::Command;
use super::together::{Answers, Job};
use super::waiting::Wish;
use nodenomad_client::Error;

impl Session {
    /// Carries out a command that waits until something comes. Whoever goes meanwhile drops it.
    pub(super) async fn wait_for(&self, command: Command, words: Vec<Bytes>, blocking: Blocking) -> Reply {
        let until = match blocking.patience {
            Patience::Forever => None,
            Patience::For(limit) => Instant::now().checked_add(limit),
        };
        let waits = async {
            let words = if command == Command::Xread { self.fix_ids(words).await? } else { words };
            let (database, keys) = (self.database, &blocking.keys);
            let attempt = || async {
                let job = Job::of(database, command, words.clone());
                Ok::<_, Error>(match self.door.turns.take(job).await? {
                    Answers::Done(mut replies) => {
                        replies.pop().flatten().filter(|told| *told != blocking.nothing())
                    }
                    Answers::Changed => None,
                })
            };
            // Mostly there is something, and nobody waits for it.
            if !self.door.waiters.has_line(database, keys)
                && let Some(reply) = attempt().await?
            {
                return Ok(reply);
            }
            let wish = if command == Command::Xread { Wish::Read } else { Wish::Take };
            let place = self.door.waiters.enter(database, keys, wish).await;
            loop {
                // Others wait for longer: what there is is theirs.
                if (wish == Wish::Read || place.is_first())
                    && let Some(reply) = attempt().await?
                {
                    return Ok(reply);
                }
                // Only this has an end: an attempt that is given up may yet take something out, which nobody would get.
                let is_over = match until {
                    Some(until) => timeout_at(until, place.wait()).await.is_err(),
                    None => {
                        place.wait().await;
                        false
                    }
                };
                if is_over {
                    return Ok(blocking.nothing());
                }
            }
        };
        self.waits.send_replace(true);
        let answered = waits.await;
        self.waits.send_replace(false);
        answered.unwrap_or_else(|error: Error| failed(&error))
    }

    /// In `XREAD` a `$` means all that comes from now on.
    async fn fix_ids(&self, mut words: Vec<Bytes>) -> Result<Vec<Bytes>, Error> {
        let Some(streams) = words.iter().position(|word| is(word, "STREAMS")) else { return Ok(words) };
        let count = (words.len() - streams - 1) / 2;
        for at in streams + 1 + count..words.len() {
            if words[at] != "$" {
                continue;
            }
            let last = ["xrevrange", "", "+", "-", "COUNT", "1"];
            let mut last = last.map(|word| Bytes::from_static(word.as_bytes())).to_vec();
            last[1] = words[at - count].clone();
            let Answers::Done(replies) =
                self.door.turns.take(Job::of(self.database, Command::Xrevrange, last)).await?
            else {
                continue;
            };
            words[at] = first_id(replies.into_iter().next().flatten()).unwrap_or_else(|| "0-0".into());
        }
        Ok(words)
    }
}

/// The id of the first entry that a reply tells.
fn first_id(reply: Option<Reply>) -> Option<Bytes> {
    let Some(Reply::Array(entries)) = reply else { return None };
    let Some(Reply::Array(entry)) = entries.into_iter().next() else { return None };
    match entry.into_iter().next() {
        Some(Reply::Bulk(id)) => Some(id),
        _ => None,
    }
}

//! A connection that waits for something to come.

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::arguments::is;
use super::blocking::{Blocking, Patience};
use super::catalog::find;
use super::failures::failed;
use super::permissions;
use super::reply::Reply;
use super::session::Session;
use super::table::{Command, Entry};
use super::together::{Answers, Job};
use super::waiting::Wish;
use nodenomad_client::Error;

impl Session {
    /// Whether the command is valid and may wait for data.
    pub(super) fn may_block(&self, words: &[Bytes]) -> bool {
        let entry = find(&words[0]).filter(|entry| entry.takes(words.len()));
        self.queue.is_none()
            && entry.is_some_and(|entry| self.may_say(entry.command) && Blocking::of(entry, words).is_some())
    }

    /// Carries out a command that waits until something comes. Whoever goes meanwhile drops it.
    pub(super) async fn wait_for(&self, entry: &Entry, words: Vec<Bytes>, blocking: Blocking) -> Reply {
        let (command, mut metadata) = (entry.command, self.door.host.access_changes());
        metadata.mark_unchanged();
        let until = match blocking.patience {
            Patience::Forever => None,
            Patience::For(limit) => Instant::now().checked_add(limit),
        };
        let waits = async {
            let words = if command == Command::Xread { self.fix_ids(words).await? } else { words };
            let (database, keys) = (self.database, &blocking.keys);
            let job = self.job(vec![(command, words.clone())]);
            let attempt = |has_waited: bool| {
                let (answers, blocking) =
                    (self.door.turns.take(Job { has_waited, ..job.clone() }), &blocking);
                async move {
                    let Answers::Done(mut replies) = answers.await? else { return Ok(None) };
                    Ok::<_, Error>(replies.pop().flatten().filter(|told| *told != blocking.nothing()))
                }
            };
            // Mostly there is something, and nobody waits for it.
            if !self.door.waiters.has_line(database, keys)
                && let Some(reply) = attempt(false).await?
            {
                return Ok(reply);
            }
            // The queues of its keys take memory for as long as it waits.
            self.memory.try_grow(job.overhead_bytes())?;
            let wish = if command == Command::Xread { Wish::Read } else { Wish::Take };
            let place = self.door.waiters.enter(database, keys, wish).await;
            let mut has_waited = false;
            loop {
                if let Some(refused) = self.refuse_keys(entry, &words) {
                    return Ok(refused);
                }
                // Others wait for longer: what there is is theirs.
                if (wish == Wish::Read || place.is_first())
                    && let Some(reply) = attempt(has_waited).await?
                {
                    return Ok(reply);
                }
                self.memory.shrink(job.overhead_bytes());
                let woken = async {
                    loop {
                        tokio::select! {
                            biased;
                            Ok(()) = metadata.changed() => if !permissions::is_allowed(&self.caller, database, entry, &words) {
                                break;
                            },
                            () = place.wait() => break,
                        }
                    }
                };
                // Only this has an end: an attempt that is given up may yet take something out, which nobody would get.
                let is_over = match until {
                    Some(until) => timeout_at(until, woken).await.is_err(),
                    None => {
                        woken.await;
                        false
                    }
                };
                if is_over {
                    return Ok(blocking.nothing());
                }
                has_waited = true;
            }
        };
        waits.await.unwrap_or_else(|error: Error| failed(&error))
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
                self.door.turns.take(self.job(vec![(Command::Xrevrange, last)])).await?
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

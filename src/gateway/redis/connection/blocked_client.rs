//! The wait loop of a connection that executes a blocking command, such as `BLPOP`.

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::cluster_errors::to_error_reply;
use crate::collections::arguments::is_keyword;
use crate::command_table::{Command, CommandEntry};
use crate::commands::blocking::{BlockTimeout, BlockingCommand};
use crate::commands::catalog::find;
use crate::commands::permissions;
use crate::connection::session::Session;
use crate::reply::Reply;
use crate::txn::job::{Job, JobOutcome};
use crate::txn::wait_queue::WaitMode;
use nodenomad_client::Error;

impl Session {
    /// Whether the command is valid and may wait for data.
    pub(crate) fn may_block(&self, args: &[Bytes]) -> bool {
        let entry = find(&args[0]).filter(|entry| entry.accepts_arity(args.len()));
        self.queue.is_none()
            && entry.is_some_and(|entry| {
                self.pubsub_mode_allows(entry.command) && BlockingCommand::parse(entry, args).is_some()
            })
    }

    /// Executes a blocking command, waiting until data arrives or the timeout expires. The future is dropped
    /// if the client disconnects.
    pub(crate) async fn execute_blocking(
        &self,
        entry: &CommandEntry,
        args: Vec<Bytes>,
        blocking: BlockingCommand,
    ) -> Reply {
        let (command, mut access_changes) = (entry.command, self.gateway.host.access_changes());
        access_changes.mark_unchanged();
        let deadline = match blocking.timeout {
            BlockTimeout::Never => None,
            BlockTimeout::After(limit) => Instant::now().checked_add(limit),
        };
        let waits = async {
            let args = if command == Command::Xread { self.resolve_last_ids(args).await? } else { args };
            let (database, keys) = (self.database, &blocking.keys);
            let job = self.job(vec![(command, args.clone())]);
            let attempt = |has_waited: bool| {
                let (outcome, blocking) =
                    (self.gateway.contention_queues.execute(Job { has_waited, ..job.clone() }), &blocking);
                async move {
                    let JobOutcome::Done(mut replies) = outcome.await? else { return Ok(None) };
                    Ok::<_, Error>(
                        replies.pop().flatten().filter(|candidate| *candidate != blocking.timeout_reply()),
                    )
                }
            };
            // Common case: data is available and no other client is waiting for it. A reader in a group always
            // tries once, which creates its consumer, returns its pending entries, or finds that there is no group.
            let is_in_group = blocking.group.is_some();
            if (is_in_group || !self.gateway.waiters.has_waiters(database, keys))
                && let Some(reply) = attempt(false).await?
            {
                return Ok(reply);
            }
            // The wait queues of the keys take memory for as long as the command waits.
            self.memory.try_grow(job.overhead_bytes())?;
            let mode = match &blocking.group {
                // The queue can outlive this command, and must not keep the command's buffer in memory.
                Some(group) => WaitMode::ConsumeInGroup(Bytes::copy_from_slice(group)),
                None if command == Command::Xread => WaitMode::Read,
                None => WaitMode::Consume,
            };
            let waiter = self.gateway.waiters.enter(database, keys, mode).await;
            let mut has_waited = is_in_group;
            loop {
                if let Some(error_reply) = self.key_error(entry, &args) {
                    return Ok(error_reply);
                }
                // Only the client that has waited longest may take an element. All stream readers may read.
                if (command == Command::Xread || waiter.is_first())
                    && let Some(reply) = attempt(has_waited).await?
                {
                    return Ok(reply);
                }
                self.memory.shrink(job.overhead_bytes());
                let woken = async {
                    loop {
                        tokio::select! {
                            biased;
                            Ok(()) = access_changes.changed() => if !permissions::is_allowed(&self.caller, database, entry, &args) {
                                break;
                            },
                            () = waiter.wait() => break,
                            () = self.connection.unblock.requested() => break,
                        }
                    }
                };
                // The timeout applies only to the wait. A cancelled attempt could still pop an element, which
                // no client would then receive.
                let timed_out = match deadline {
                    Some(deadline) => timeout_at(deadline, woken).await.is_err(),
                    None => {
                        woken.await;
                        false
                    }
                };
                if timed_out {
                    return Ok(blocking.timeout_reply());
                }
                if let Some(reply) = self.connection.unblock.honor(blocking.timeout_reply()) {
                    return Ok(reply);
                }
                has_waited = true;
            }
        };
        waits.await.unwrap_or_else(|error: Error| to_error_reply(&error))
    }

    /// Replaces each `$` in `XREAD` with the stream's current last ID, so that the command returns only later
    /// entries.
    async fn resolve_last_ids(&self, mut args: Vec<Bytes>) -> Result<Vec<Bytes>, Error> {
        let Some(streams) = args.iter().position(|arg| is_keyword(arg, "STREAMS")) else { return Ok(args) };
        let count = (args.len() - streams - 1) / 2;
        for at in streams + 1 + count..args.len() {
            if args[at] != "$" {
                continue;
            }
            let last = ["xrevrange", "", "+", "-", "COUNT", "1"];
            let mut last = last.map(|arg| Bytes::from_static(arg.as_bytes())).to_vec();
            last[1] = args[at - count].clone();
            let JobOutcome::Done(replies) =
                self.gateway.contention_queues.execute(self.job(vec![(Command::Xrevrange, last)])).await?
            else {
                continue;
            };
            args[at] = first_id(replies.into_iter().next().flatten()).unwrap_or_else(|| "0-0".into());
        }
        Ok(args)
    }
}

/// The ID of the first stream entry in a reply.
fn first_id(reply: Option<Reply>) -> Option<Bytes> {
    let Some(Reply::Array(entries)) = reply else { return None };
    let Some(Reply::Array(entry)) = entries.into_iter().next() else { return None };
    match entry.into_iter().next() {
        Some(Reply::Bulk(id)) => Some(id),
        _ => None,
    }
}

//! The wait loop of a connection that executes a blocking command, such as `BLPOP`.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_resp::reply::Reply;
use tokio::time::{Instant, sleep_until};

use crate::cluster_errors::to_error_reply;
use crate::collections::arguments::is_keyword;
use crate::command_table::{Command, CommandEntry};
use crate::commands::blocking::BlockingCommand;
use crate::commands::catalog::find;
use crate::commands::permissions::storage_key;
use crate::connection::session::Session;
use crate::txn::batch::{JobKind, kind_of, may_be_job_specific};
use crate::txn::job::{Job, JobOutcome};
use crate::txn::round::{BlockedClient, Presence, Round};
use crate::txn::wait_queue::{Arrival, Claim, NextStep, RoundEnd, WaitMode};

/// Why a client stops waiting.
enum WaitEnd {
    Served(Result<Reply, Error>),
    TimedOut,
    Unblocked,
    Denied(Reply),
}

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
        entry: &'static CommandEntry,
        args: Vec<Bytes>,
        blocking: BlockingCommand,
    ) -> Reply {
        let is_move = matches!(entry.command, Command::Blmove | Command::Brpoplpush);
        let destination = args.get(2).filter(|_| is_move).and_then(|name| storage_key(self.database, name));
        let reply = self.block(entry, args, &blocking).await.unwrap_or_else(|error| to_error_reply(&error));
        if matches!(reply, Reply::Bulk(_)) {
            self.record_pushes(destination.as_slice());
        }
        reply
    }

    async fn block(
        &self,
        entry: &'static CommandEntry,
        args: Vec<Bytes>,
        blocking: &BlockingCommand,
    ) -> Result<Reply, Error> {
        let deadline = blocking.timeout.and_then(|limit| Instant::now().checked_add(limit));
        let args = if entry.command == Command::Xread { self.resolve_last_ids(args).await? } else { args };
        // Common case: data is available and no other client is waiting for it. A reader in a group always
        // tries once, which creates its consumer, returns its pending entries, or finds that there is no group.
        let tries_first =
            blocking.group.is_some() || !self.gateway.waiters.has_waiters(self.database, &blocking.keys);
        if tries_first && let Some(reply) = self.attempt_alone(entry, &args, false).await? {
            return Ok(reply);
        }
        let presence = Presence::new(entry, args, &self.memory);
        let client = &presence.0;
        if tries_first {
            client.set_found_nothing();
        }
        let end = self.wait_in_queues(client, blocking, deadline).await?;
        if let Some(result) = client.leave().await {
            return result;
        }
        Ok(match end {
            WaitEnd::Served(result) => result?,
            WaitEnd::Denied(error_reply) => error_reply,
            WaitEnd::Unblocked => self
                .connection
                .unblock
                .honor(blocking.timeout_reply())
                .unwrap_or_else(|| blocking.timeout_reply()),
            WaitEnd::TimedOut if client.has_found_nothing() => blocking.timeout_reply(),
            // The client has only waited behind others. Its reply must not claim that a key with data was empty.
            WaitEnd::TimedOut => {
                let reply = self.attempt_alone(entry, &client.args, client.has_waited()).await?;
                reply.unwrap_or_else(|| blocking.timeout_reply())
            }
        })
    }

    /// Waits in the queues of the command's keys, and starts a round whenever the client is first in a ready queue.
    async fn wait_in_queues(
        &self,
        client: &Arc<BlockedClient>,
        blocking: &BlockingCommand,
        deadline: Option<Instant>,
    ) -> Result<WaitEnd, Error> {
        let (entry, args, database) = (client.entry, &client.args, self.database);
        let mut access_changes = self.gateway.host.access_changes();
        access_changes.mark_unchanged();
        let (arrival, overhead_bytes) = self.arrival(client, blocking);
        // The wait queues of the keys take memory for as long as the command waits.
        self.memory.try_grow(overhead_bytes)?;
        let waiter = self.gateway.waiters.enter(database, &blocking.keys, arrival).await;
        let mut is_woken = true;
        loop {
            if let Some(error_reply) = self.key_error(entry, args) {
                return Ok(WaitEnd::Denied(error_reply));
            }
            let mut yields_until = None;
            if entry.command != Command::Xread {
                match waiter.next_step() {
                    NextStep::Serve(claim) => self.start_round(claim),
                    NextStep::Yield(until) => yields_until = Some(until),
                    NextStep::Wait => {}
                }
            } else if is_woken {
                let attempt = waiter.begin_read();
                if let Some(reply) = self.attempt_alone(entry, args, client.has_waited()).await? {
                    return Ok(WaitEnd::Served(Ok(reply)));
                }
                client.set_found_nothing();
                waiter.record_empty_read(attempt);
            }
            self.memory.shrink(overhead_bytes);
            is_woken = tokio::select! {
                biased;
                () = sleep_until_some(deadline) => return Ok(WaitEnd::TimedOut),
                Ok(()) = access_changes.changed() => false,
                () = self.connection.unblock.requested() => false,
                () = client.wakeup.notified() => true,
                () = sleep_until_some(yields_until) => false,
            };
            if let Some(result) = client.take_result() {
                return Ok(WaitEnd::Served(result));
            }
            if self.connection.unblock.is_requested() {
                return Ok(WaitEnd::Unblocked);
            }
        }
    }

    /// Describes a client for the wait queues, and also returns the memory that it takes there.
    fn arrival(&self, client: &Arc<BlockedClient>, blocking: &BlockingCommand) -> (Arrival, usize) {
        let mode = match (&blocking.group, client.entry.command) {
            // The queue can outlive this command, and must not keep the command's buffer in memory.
            (Some(group), _) => WaitMode::ConsumeInGroup(Bytes::copy_from_slice(group)),
            (None, Command::Xread) => WaitMode::Read,
            (None, Command::Bzmpop | Command::Bzpopmax | Command::Bzpopmin) => WaitMode::PopSortedSet,
            (None, _) => WaitMode::PopList,
        };
        let job = self.job(vec![client.command()]);
        let (caller, pops_available_keys) = (self.caller.clone(), kind_of(&job) == JobKind::AvailablePop);
        (Arrival { client: Arc::clone(client), caller, pops_available_keys, mode }, job.overhead_bytes())
    }

    /// Tries a blocking command once, regardless of other waiters. Returns `None` if there is no data.
    async fn attempt_alone(
        &self,
        entry: &'static CommandEntry,
        args: &[Bytes],
        has_waited: bool,
    ) -> Result<Option<Reply>, Error> {
        let presence = Presence::new(entry, args.to_vec(), &self.memory);
        if has_waited {
            presence.0.set_waited();
        }
        let job = self.job_for(Round::new(vec![Arc::clone(&presence.0)], None));
        Ok(replies_of(self.gateway.scheduler.execute(job).await?).pop().flatten())
    }

    /// Serves the claimed clients in a task of its own, because this connection can close at any time.
    fn start_round(&self, mut claim: Claim) {
        let (queues, host) = (Arc::clone(&self.gateway.scheduler), &self.gateway.host);
        let job =
            Job { memory: host.execution_memory().reservation(), ..self.job_for(Arc::clone(&claim.round)) };
        host.exec().spawn(async move {
            match queues.execute(job.clone()).await.map(replies_of) {
                Ok(replies) => {
                    claim.has_served = replies.iter().any(Option::is_some);
                    if claim.round.deliver(replies) {
                        claim.end = RoundEnd::Drained;
                    }
                }
                Err(error) if claim.round.clients.len() > 1 && may_be_job_specific(&error) => {
                    claim.round.cancel();
                    claim.end = RoundEnd::Split;
                }
                Err(error) => claim.round.fail(&error),
            }
            drop(claim);
        });
    }

    fn job_for(&self, round: Arc<Round>) -> Job {
        let mut clients = Vec::from_iter(&round.clients);
        clients.dedup_by(|one, other| one.args == other.args);
        let commands = clients.into_iter().map(|client| client.command()).collect();
        Job { round: Some(round), ..self.job(commands) }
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
                self.gateway.scheduler.execute(self.job(vec![(Command::Xrevrange, last)])).await?
            else {
                continue;
            };
            args[at] = first_id(replies.into_iter().next().flatten()).unwrap_or_else(|| "0-0".into());
        }
        Ok(args)
    }
}

fn replies_of(outcome: JobOutcome) -> Vec<Option<Reply>> {
    match outcome {
        JobOutcome::Done(replies) => replies,
        JobOutcome::WatchFailed => unreachable!("the job watches no keys"),
    }
}

async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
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

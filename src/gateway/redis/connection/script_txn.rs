//! Transactions of a connection that may contain scripts, and their side effects.
//!
//! Messages are published after the commit, so that a subscriber can read what the transaction wrote. They keep the
//! order of their commands, and [that of the commits](crate::txn::commit_order).

use std::sync::Arc;

use nodenomad_client::Error;
use nodenomad_resp::reply::Reply;

use crate::cluster_errors::to_error_reply;
use crate::command_table::Command;
use crate::connection::session::Session;
use crate::script::ScriptPlan;
use crate::txn::job::{Job, JobOutcome};
use crate::txn::side_effects::SideEffects;

impl Session {
    /// Executes a job's commands, including any scripts and `PUBLISH` commands, in one transaction.
    ///
    /// # Errors
    ///
    /// The error reply to send if the transaction failed.
    pub(crate) async fn run_transaction(&self, job: Job) -> Result<JobOutcome, Reply> {
        let scripts = ScriptPlan::plan(&self.gateway.interpreters, &self.caller, &job.commands).await;
        let scripts = scripts.map_err(|error| to_error_reply(&error))?;
        let outcome = self.run_planned(Job { scripts: scripts.clone(), ..job }).await;
        let stop_reply = || scripts.as_ref().and_then(ScriptPlan::stop_reply);
        outcome.map_err(|error| stop_reply().unwrap_or_else(|| to_error_reply(&error)))
    }

    /// Like [`Session::run_transaction`], for a job whose scripts have been looked up.
    pub(crate) async fn run_planned(&self, job: Job) -> Result<JobOutcome, Error> {
        let queues = &self.gateway.scheduler;
        // The keys that a script writes are known only after it has run.
        let invalidates = job.scripts.is_some() && self.tracking.is_some();
        let wants_writes = invalidates || self.may_feed_waiters(&job.commands);
        if !wants_writes && job.scripts.is_none() && !job.publishes() {
            return queues.execute(job).await;
        }
        let effects = SideEffects::new(wants_writes);
        let job = Job { effects: Some(Arc::clone(&effects)), ..job };
        let mut outcome = queues.execute(job.clone()).await;
        if outcome.is_ok() && job.scripts.as_ref().is_some_and(ScriptPlan::must_rerun) {
            drop(outcome);
            outcome = queues.execute(job.clone()).await;
        }
        // A transaction that has failed with an unknown outcome may have written too.
        let written = std::mem::take(&mut *effects.written.lock());
        // While clients are blocked, a pipelined batch calls only one script.
        self.record_pushes_of(if job.is_pipeline { &job.commands[..1] } else { &job.commands[..] }, &written);
        if invalidates {
            self.invalidate_own_writes(written);
        }
        let mut outcome = outcome?;
        if let JobOutcome::Done(replies) = &mut outcome
            && job.publishes()
        {
            Box::pin(self.publish_messages(&job, &effects, replies)).await;
        }
        Ok(outcome)
    }

    /// Publishes the messages of a job that has committed, and fills in the replies to its `PUBLISH` commands.
    async fn publish_messages(&self, job: &Job, effects: &SideEffects, replies: &mut [Option<Reply>]) {
        let ticket = effects.ticket.lock().take();
        let from_scripts = job.scripts.as_ref().map(ScriptPlan::take_published).unwrap_or_default();
        let commands = job.commands.iter().enumerate();
        let from_commands =
            commands.filter(|(_, (command, _))| matches!(command, Command::Publish | Command::Spublish));
        let mut messages =
            Vec::from_iter(from_scripts.into_iter().map(|message| (message.command, Some(message))));
        messages.extend(from_commands.map(|(number, _)| (number, None)));
        // The sort is stable, so the messages of a script keep their order.
        messages.sort_by_key(|(number, _)| *number);
        if let (Some(ticket), Some((number, from_script))) = (&ticket, messages.first()) {
            let channel = match (from_script, &job.commands[*number]) {
                (Some(message), _) => Some(&message.channel),
                (None, (Command::Publish, args)) => Some(&args[1]),
                (None, _) => None,
            };
            self.gateway.scheduler.order().wait_for_turn(ticket, channel, &self.caller).await;
        }
        let count = messages.len();
        for (position, (number, from_script)) in (1..).zip(messages) {
            let ticket = ticket.as_ref().filter(|_| position == count);
            match (from_script, &job.commands[number]) {
                // If the permission was revoked after the script ran, the message is dropped and the denial is audited.
                (Some(message), _) => _ = self.send_message(message.channel, message.message, ticket).await,
                (None, (Command::Publish, args)) => {
                    replies[number] = Some(self.publish(&args[1], &args[2], ticket).await)
                }
                (None, (_, args)) => {
                    replies[number] = Some(self.publish_to_shard_channel(&args[1], &args[2]).await)
                }
            }
        }
    }
}

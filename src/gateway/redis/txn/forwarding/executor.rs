//! The side of the shard's leader, which commits the jobs of other nodes together with its own.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use nodenomad_client::{Cause, Error, FinalizedTxn};
use nodenomad_gateway::{Caller, Host, ReadPurpose};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::reason::Reason;
use nodenomad_net::rng::Rng;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

use super::messages::{Execute, JobRequest, JobResult, Publication, Request, Response, Status, Step};
use super::{CONFIRM_TIMEOUT, REPLIES_MAX_BYTES, reply_encoding};
use crate::command_table::{Command, CommandEntry};
use crate::commands::catalog::find;
use crate::notifications::journal::Journal;
use crate::script::{ScriptMessage, ScriptPlan, ScriptResults, ScriptRuntime};
use crate::txn::batch::{BatchRunner, Outcomes, can_share};
use crate::txn::escalation::{Isolation, contended_name};
use crate::txn::job::{Job, JobOutcome, JobSource};
use crate::txn::round::{BlockedClient, Round};
use crate::txn::side_effects::SideEffects;
use crate::txn::speculation::QueueHistory;
use crate::txn::wait_queue::POLL_INTERVAL;

/// How long the shard keeps an outcome for an origin that does not report. That origin first has to notice that it gets
/// no response, and may then try for the whole operation timeout.
const KEEP_OUTCOME_FOR: Duration = Duration::from_secs(10);

/// Executes the batches that other nodes forward.
pub struct Executor {
    host: Host,
    scripts: Arc<ScriptRuntime>,
    rng: Rng,
    started_at: Instant,
    /// By token. Tokens are random, so that a request for an earlier incarnation of this node confirms nothing.
    prepared: Mutex<HashMap<u64, PreparedBatch>>,
}

/// The jobs of one `Execute` request. Dropping them declines them.
pub struct ForwardedJobs {
    /// Not empty. All can share a transaction.
    pub jobs: Vec<Job>,
    pub isolation: Isolation,
    responder: oneshot::Sender<Response>,
}

struct PreparedBatch {
    prepared_at: Instant,
    confirmation: Option<oneshot::Sender<()>>,
    /// The response to `Confirm`, once the transaction has ended. A late or repeated request gets the same one.
    verdict: watch::Receiver<Option<Response>>,
    /// Dropped when the origin no longer needs the outcome.
    _needed: oneshot::Sender<()>,
}

/// The origins that have received the results of one transaction.
#[derive(Default)]
struct Participants {
    tokens: Vec<u64>,
    confirmations: Vec<oneshot::Receiver<()>>,
    needs: Vec<oneshot::Receiver<()>>,
    verdict: watch::Sender<Option<Response>>,
}

impl ForwardedJobs {
    /// Whether the origin has stopped waiting.
    pub fn is_abandoned(&self) -> bool {
        self.responder.is_closed()
    }

    fn respond(self, response: Response, outcomes: &[Option<JobOutcome>]) {
        let outcomes = outcomes.iter().map(Option::as_ref).chain(std::iter::repeat(None));
        let results = self.jobs.iter().zip(outcomes).map(|(job, outcome)| describe(job, outcome)).collect();
        let _ = self.responder.send(Response { results, ..response }); // the connection may have closed
    }
}

impl Executor {
    pub fn new(host: Host, scripts: Arc<ScriptRuntime>, rng: Rng) -> Arc<Executor> {
        Arc::new(Executor { host, scripts, rng, started_at: Instant::now(), prepared: Mutex::default() })
    }

    /// Handles an origin's request. `enqueue` must arrange for jobs on a key to reach [`Executor::commit`].
    pub async fn handle(
        &self,
        caller: Caller,
        request: Bytes,
        enqueue: impl FnOnce(Key, ForwardedJobs),
    ) -> Bytes {
        let Request { finished, step } = Request::decode(request).unwrap_or_default();
        for token in finished {
            self.prepared.lock().remove(&token);
        }
        let response = match step {
            Some(Step::Execute(execute)) => {
                self.execute(&caller, execute, enqueue).await.unwrap_or_else(|| Status::Declined.into())
            }
            Some(Step::Confirm(token)) => self.confirm(token).await.unwrap_or_default(),
            None => Response::default(),
        };
        let may_miss_waiters = self.started_at.elapsed() < 2 * POLL_INTERVAL;
        Response { may_miss_waiters, ..response }.encode_to_vec().into()
    }

    async fn execute(
        &self,
        caller: &Caller,
        execute: Execute,
        enqueue: impl FnOnce(Key, ForwardedJobs),
    ) -> Option<Response> {
        let database = Database::new(u8::try_from(execute.database).ok()?)?;
        let reply_max_bytes = REPLIES_MAX_BYTES.checked_div(execute.jobs.len())?;
        caller.client(ReadPurpose::ForUpdate).observe(Timestamp(execute.seen));
        for text in &execute.scripts {
            self.scripts.cache.get_or_parse(text).ok()?;
        }
        let isolation = Isolation { is_alone: execute.is_alone, is_exclusive: execute.is_exclusive };
        let mut jobs = Vec::with_capacity(execute.jobs.len());
        for request in execute.jobs {
            let source = JobSource::Forwarded { reply_max_bytes, lookups: Arc::default() };
            jobs.push(self.rebuild(caller, database, source, request).await?);
        }
        // The origin may have other data classes.
        if !jobs.iter().all(|job| can_share(&jobs[0], job)) {
            return None;
        }
        let (responder, response) = oneshot::channel();
        enqueue(database.key(&execute.key).ok()?, ForwardedJobs { jobs, isolation, responder });
        response.await.ok()
    }

    /// Returns `None` if this node lacks one of the job's commands or scripts, or cannot record its events.
    async fn rebuild(
        &self,
        caller: &Caller,
        database: Database,
        source: JobSource,
        request: JobRequest,
    ) -> Option<Job> {
        let memory = self.host.execution_memory().reservation();
        memory.try_grow(request.encoded_len()).ok()?;
        let commands = request.commands.into_iter().map(|it| Some((entry_for(&it.args)?.command, it.args)));
        let commands = commands.collect::<Option<Vec<_>>>()?;
        let clients = request.clients.into_iter().map(|client| {
            let entry = entry_for(&client.args)?;
            Some(BlockedClient::remote(entry, client.args, &memory, client.has_waited, client.has_left))
        });
        let clients = clients.collect::<Option<Vec<_>>>()?;
        let scripts = ScriptPlan::plan(&self.scripts, caller, &commands).await.ok()?;
        if request.uses_undeclared_keys {
            scripts.as_ref()?.set_uses_undeclared_keys();
        }
        let journal = match request.wants_events {
            true => Some(Journal::new(&self.host.keyspace_events().publisher, database)?),
            false => None,
        };
        scripts.as_ref().is_none_or(ScriptPlan::is_portable).then(|| Job {
            caller: caller.clone(),
            memory,
            database,
            watched: request.watched.into_iter().map(|it| (it.key, it.written_at.map(Timestamp))).collect(),
            commands: Arc::new(commands),
            scripts,
            round: (!clients.is_empty()).then(|| Round::new(clients, request.source)),
            source,
            journal,
            is_pipeline: request.is_pipeline,
            effects: request.wants_events.then_some(true).or(request.wants_writes).map(SideEffects::new),
        })
    }

    async fn confirm(&self, token: u64) -> Option<Response> {
        let (mut verdict, is_late) = {
            let mut prepared = self.prepared.lock();
            let batch = prepared.get_mut(&token)?;
            let is_refused =
                batch.confirmation.take().is_some_and(|confirmation| confirmation.send(()).is_err());
            (batch.verdict.clone(), is_refused && batch.prepared_at.elapsed() >= CONFIRM_TIMEOUT)
        };
        let response = verdict.wait_for(Option::is_some).await.ok()?.clone()?;
        Some(Response { is_late, ..response })
    }

    /// Tries forwarded jobs and this node's own jobs once, in one transaction. Responds to the origins, and returns the
    /// outcomes of `own`.
    pub async fn commit(
        self: &Arc<Executor>,
        runner: &BatchRunner,
        forwarded: Vec<ForwardedJobs>,
        own: &[Job],
        history: &QueueHistory,
    ) -> Result<Outcomes, Error> {
        let jobs = Vec::from_iter(forwarded.iter().flat_map(|batch| &batch.jobs).chain(own).cloned());
        let prepare = async {
            let executed = runner.prepare(&jobs, history).await?;
            Ok::<_, Error>((executed.txn.finalize().await?, executed))
        };
        let (finalized, executed) = match prepare.await {
            Ok(prepared) => prepared,
            Err(error) => {
                let response =
                    if is_outage(&error) { Response::from(Status::Unavailable) } else { declined(&error) };
                forwarded.into_iter().for_each(|batch| batch.respond(response.clone(), &[]));
                return Err(error);
            }
        };
        let (mut participants, mut outcomes) = (Participants::default(), &executed.outcomes[..]);
        for batch in forwarded {
            let first_index = (jobs.len() - outcomes.len()) as u32;
            let its_outcomes = outcomes.split_off(..batch.jobs.len()).expect("each job has an outcome");
            let response = match &finalized {
                _ if its_outcomes.iter().all(Option::is_none) => Status::Declined.into(),
                Some(finalized) => self.register(&mut participants, finalized),
                None => done(executed.txn.committed_at().unwrap_or_default()),
            };
            batch.respond(Response { first_index, ..response }, its_outcomes);
        }
        if let Some(finalized) = finalized {
            let confirmed =
                timeout(CONFIRM_TIMEOUT, try_join_all(std::mem::take(&mut participants.confirmations)));
            let committed_at = match confirmed.await {
                Ok(Ok(_)) => executed.txn.commit_finalized(&finalized).await,
                Ok(Err(_)) | Err(_) => Err(Error::Conflict(Cause::Aborted)),
            };
            self.announce(participants, finalized, &committed_at);
            committed_at.inspect_err(|_| executed.record_failure(&jobs, history))?;
        }
        Ok(runner.after_commit(executed, Some(history)).await.split_off(jobs.len() - own.len()))
    }

    /// Adds an origin to a transaction, and returns the response that asks it to confirm.
    fn register(&self, participants: &mut Participants, finalized: &FinalizedTxn) -> Response {
        let (token, verdict) = (self.rng.number(), participants.verdict.subscribe());
        let ((confirmation, confirmed), (_needed, need)) = (oneshot::channel(), oneshot::channel());
        self.prepared.lock().insert(
            token,
            PreparedBatch { prepared_at: Instant::now(), confirmation: Some(confirmation), verdict, _needed },
        );
        participants.tokens.push(token);
        participants.confirmations.push(confirmed);
        participants.needs.push(need);
        Response { token, transaction: finalized.to_query_bytes().into(), ..Status::Prepared.into() }
    }

    /// Reports how a transaction has ended, and makes the shard keep its outcome while an origin may ask for it.
    fn announce(
        self: &Arc<Executor>,
        origins: Participants,
        finalized: FinalizedTxn,
        end: &Result<Timestamp, Error>,
    ) {
        origins.verdict.send_replace(Some(match end {
            Ok(at) => done(*at),
            Err(Error::Unknown(_)) => Status::Unknown.into(),
            Err(error) if is_outage(error) => Status::Unavailable.into(),
            Err(
                error @ (Error::Conflict(_)
                | Error::TooOld(_)
                | Error::Full(_)
                | Error::Invalid(_)
                | Error::Forbidden(_)),
            ) => declined(error),
            // Any other error does not prove an abort, so the origins ask the shard.
            Err(_) => Response::default(),
        }));
        let executor = Arc::clone(self);
        self.host.exec().spawn(async move {
            let _ = timeout(KEEP_OUTCOME_FOR, join_all(origins.needs)).await;
            drop(finalized);
            let mut prepared = executor.prepared.lock();
            origins.tokens.iter().for_each(|token| drop(prepared.remove(token)));
        });
    }
}

/// The table entry of a command that may be forwarded. `SCRIPT` and `FUNCTION` would take effect before the commit.
fn entry_for(args: &[Bytes]) -> Option<&'static CommandEntry> {
    let entry = find(args.first()?).filter(|entry| entry.accepts_arity(args.len()))?;
    (!matches!(entry.command, Command::Script | Command::Function)).then_some(entry)
}

/// Whether the operation has used up its time without any effect. A retry at the origin would outlast the client.
/// A node without a quorum refuses early, and the origin may still have one.
fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unreachable(_) | Error::TimedOut(_)) && error.reason() != Some(Reason::NoQuorum)
}

fn declined(error: &Error) -> Response {
    let is_conflict = matches!(error, Error::Conflict(_) | Error::TooOld(_));
    let conflict = is_conflict.then(|| contended_name(error).cloned().unwrap_or_default());
    Response { conflict, ..Status::Declined.into() }
}

fn done(at: Timestamp) -> Response {
    Response { at: at.0, ..Status::Done.into() }
}

fn describe(job: &Job, outcome: Option<&JobOutcome>) -> JobResult {
    let ScriptResults { published, may_be_stale, stop_error, stopped } =
        job.scripts.as_ref().map(ScriptPlan::take_results).unwrap_or_default();
    let Some(outcome) = outcome else { return JobResult { stop_error, stopped, ..JobResult::default() } };
    let replies = match outcome {
        JobOutcome::Done(replies) => &replies[..],
        JobOutcome::WatchFailed => &[],
    };
    let written = job.effects.as_ref().map(|it| it.written.lock().iter().map(Key::to_bytes).collect());
    let publication = |ScriptMessage { command, channel, message }| Publication {
        channel,
        message,
        command: command as u32,
    };
    JobResult {
        is_executed: true,
        has_watch_failed: *outcome == JobOutcome::WatchFailed,
        replies: replies
            .iter()
            .map(|reply| reply.as_ref().map(reply_encoding::encode).unwrap_or_default())
            .collect(),
        is_drained: job.round.as_ref().is_some_and(|round| round.is_drained()),
        published: published.into_iter().map(publication).collect(),
        may_be_stale,
        stop_error,
        stopped,
        lookups: match &job.source {
            JobSource::Forwarded { lookups, .. } => std::mem::take(&mut *lookups.lock()),
            JobSource::Own(_) => Vec::new(),
        },
        written: written.unwrap_or_default(),
        events: job
            .effects
            .as_ref()
            .map(|it| std::mem::take(&mut *it.events.lock()))
            .unwrap_or_default()
            .into(),
    }
}

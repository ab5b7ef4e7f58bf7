//! The side of the gateway that has the clients' connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Cause, Error, FinalizedTxn};
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use nodenomad_net::fault::{Point, fault};
use nodenomad_net::wire::FailureCode;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::messages::{
    Arguments, Execute, JobRequest, JobResult, Publication, Request, Response, Status, Step, WaitingClient,
    WatchedKey,
};
use super::{ARGUMENTS_MAX_BYTES, BATCHES_MAX, reply_encoding};
use crate::command_table::Command;
use crate::script::{ScriptMessage, ScriptPlan, ScriptResults};
use crate::txn::batch::{MessageTickets, Outcomes, client_for};
use crate::txn::commit_order::{CommitOrder, PendingEvents};
use crate::txn::escalation::{Isolation, Target};
use crate::txn::job::{Job, JobOutcome};
use crate::txn::wait_queue::WaitQueues;

/// How long no jobs are forwarded to a node that has not responded, or has no gateway.
const AVOID_FOR: Duration = Duration::from_secs(2);
/// The same after a late confirmation, which has stalled the jobs of other nodes.
const AVOID_IF_LATE_FOR: Duration = Duration::from_secs(10);
/// The batches of one stalled shard can hold all permits, so a batch that gets none within this time counts as declined.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(250);
/// A finished batch is reported with the next request, or after this long.
const REPORT_AFTER: Duration = Duration::from_millis(20);

/// Whether another node can execute a job.
pub fn is_portable(job: &Job) -> bool {
    job.scripts.as_ref().is_none_or(ScriptPlan::is_portable) && job.bytes() <= ARGUMENTS_MAX_BYTES
}

/// Forwards batches of jobs to other nodes.
pub struct Origin {
    host: Host,
    waiters: Arc<WaitQueues>,
    order: Arc<CommitOrder>,
    permits: Semaphore,
    avoided_until: Mutex<BTreeMap<NodeId, Instant>>,
    /// The tokens of the finished batches that their executors still keep.
    unreported: Mutex<BTreeMap<NodeId, Vec<u64>>>,
}

impl Origin {
    pub fn new(host: Host, waiters: Arc<WaitQueues>, order: Arc<CommitOrder>) -> Arc<Origin> {
        let permits = Semaphore::new(BATCHES_MAX);
        Arc::new(Origin {
            host,
            waiters,
            order,
            permits,
            avoided_until: Mutex::default(),
            unreported: Mutex::default(),
        })
    }

    /// Whether this node currently forwards no jobs to `node`.
    pub fn avoids(&self, node: NodeId) -> bool {
        let mut avoided_until = self.avoided_until.lock();
        avoided_until.retain(|_, until| Instant::now() < *until);
        avoided_until.contains_key(&node)
    }

    /// Lets another node try portable jobs that can share a transaction. A job without an outcome has had no effect. A
    /// conflict stands for any failure after which the jobs can be retried together.
    pub async fn forward(
        self: &Arc<Origin>,
        target: &Target,
        jobs: &[Job],
        isolation: Isolation,
    ) -> Result<Outcomes, Error> {
        let result = match timeout(PERMIT_TIMEOUT, self.permits.acquire()).await {
            _ if self.avoids(target.node) => return Err(aborted()),
            Ok(_permit) => self.execute_at(target, jobs, isolation).await?,
            Err(_) => None,
        };
        let Some((at, outcomes)) = result else { return Ok(vec![None; jobs.len()]) };
        client_for(jobs).observe(at);
        let executed = jobs.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_some());
        self.host.redis_counts().forwarded.inc_by(executed.map(|(job, _)| job.commands.len() as u64).sum());
        Ok(outcomes)
    }

    /// Returns when the jobs took effect, and their outcomes, or `None` if they have had no effect.
    async fn execute_at(
        self: &Arc<Origin>,
        target: &Target,
        jobs: &[Job],
        isolation: Isolation,
    ) -> Result<Option<(Timestamp, Outcomes)>, Error> {
        let (caller, database) = (&jobs[0].caller, jobs[0].database.number().into());
        let seen = client_for(jobs).seen().0;
        let node = target.node;
        let Isolation { is_alone, is_exclusive } = isolation;
        let scripts =
            jobs[0].scripts.as_ref().filter(|_| is_alone).map(ScriptPlan::sources).unwrap_or_default();
        let execute = Execute {
            database,
            key: target.key.to_name(),
            jobs: jobs.iter().map(describe).collect(),
            seen,
            is_alone,
            is_exclusive,
            scripts,
        };
        let response = self.call(node, caller, Some(Step::Execute(execute))).await;
        let (
            status,
            Response { results, token, transaction, at, first_index, conflict, may_miss_waiters, .. },
        ) = (response.status(), response);
        let events = self.prepare_events(jobs, &results, first_index);
        // Every job must learn of its stopped scripts, even if an earlier job withdraws the batch.
        let adopted = Vec::from_iter(jobs.iter().zip(results).map(|(job, result)| adopt(job, result)));
        let outcomes = Option::<Outcomes>::from_iter(adopted).filter(|outcomes| outcomes.len() == jobs.len());
        let (at, outcomes) = match (status, outcomes, FinalizedTxn::from_bytes(&transaction)) {
            (Status::Done, Some(outcomes), _) => (Timestamp(at), outcomes),
            (Status::Prepared, Some(outcomes), Ok(transaction)) => {
                let tickets = MessageTickets::issue(&self.order, jobs, &outcomes, first_index);
                let committed_at = self.confirm(node, token, &transaction, jobs).await;
                self.report_finished(node, caller, token, REPORT_AFTER);
                let Some(at) = committed_at? else { return Ok(None) };
                tickets.hand_over(at);
                (at, outcomes)
            }
            (Status::Prepared, ..) => {
                self.report_finished(node, caller, token, Duration::ZERO);
                // A blocked client has probably left, which is no reason to separate the other jobs.
                let has_round = jobs.iter().any(|job| job.round.is_some());
                return if has_round && !is_alone { Err(aborted()) } else { Ok(None) };
            }
            (Status::Unavailable, ..) => return Err(Error::Unreachable(Cause::NoRoute)),
            (Status::Unspecified, ..) => {
                self.avoided_until.lock().insert(node, Instant::now() + AVOID_FOR);
                return Err(aborted());
            }
            (Status::Done | Status::Declined | Status::Unknown, ..) => return declined(conflict),
        };
        if may_miss_waiters {
            for effects in jobs.iter().flat_map(|job| &job.effects) {
                self.waiters.signal_ready(&effects.written.lock());
            }
        }
        if let Some(events) = events {
            self.order.publish_events(events, Some(at)).await;
        }
        Ok(Some((at, outcomes)))
    }

    /// Collects the keyspace events of the results, if they have any.
    fn prepare_events(&self, jobs: &[Job], results: &[JobResult], first_index: u32) -> Option<PendingEvents> {
        let mut journal = jobs.iter().find_map(|job| job.journal.clone())?;
        results.iter().for_each(|result| journal.append(&result.events));
        let written = || results.iter().flat_map(|result| decode_keys(&result.written)).collect();
        (journal.position() > 0)
            .then(|| self.order.prepare_events(journal, first_index, written(), &jobs[0].caller))
    }

    /// Lets a prepared batch commit. Returns its commit timestamp, or `None` if the shard has refused it.
    async fn confirm(
        &self,
        node: NodeId,
        token: u64,
        transaction: &FinalizedTxn,
        jobs: &[Job],
    ) -> Result<Option<Timestamp>, Error> {
        let response = self.call(node, &jobs[0].caller, Some(Step::Confirm(token))).await;
        if response.is_late {
            self.avoided_until.lock().insert(node, Instant::now() + AVOID_IF_LATE_FOR);
        }
        match if fault(Point::LostAnswer) { Status::Unspecified } else { response.status() } {
            Status::Done => Ok(Some(Timestamp(response.at))),
            Status::Declined => declined(response.conflict),
            Status::Unavailable => Err(Error::Unreachable(Cause::NoRoute)),
            Status::Unknown => {
                let message = "the commit did not finish in time".to_owned();
                let source = Box::new(Cause::Failure { node, code: FailureCode::FailureUnknown, message });
                Err(Error::Unknown(Cause::Undecided { name: Box::new(transaction.name()), source }))
            }
            Status::Unspecified | Status::Prepared => {
                self.host.redis_counts().forwards_resolved.inc();
                let committed_at = client_for(jobs).resolve_commit(transaction).await;
                // The executor may have failed before it woke the blocked clients.
                let keys =
                    jobs.iter().flat_map(|job| job.keys().filter_map(|name| job.database.key(name).ok()));
                self.waiters.signal_ready(&Vec::from_iter(keys));
                committed_at?.map(Some).ok_or_else(aborted)
            }
        }
    }

    /// Reports a finished batch to its executor, unless another request does so within `delay`.
    fn report_finished(self: &Arc<Origin>, node: NodeId, caller: &Caller, token: u64, delay: Duration) {
        self.unreported.lock().entry(node).or_default().push(token);
        let (origin, caller) = (Arc::clone(self), caller.clone());
        self.host.exec().spawn(async move {
            sleep(delay).await;
            if origin.unreported.lock().get(&node).is_some_and(|tokens| tokens.contains(&token)) {
                origin.call(node, &caller, None).await;
            }
        });
    }

    /// Returns a response with [`Status::Unspecified`] if the call fails.
    async fn call(&self, node: NodeId, caller: &Caller, step: Option<Step>) -> Response {
        let finished = self.unreported.lock().remove(&node).unwrap_or_default();
        let request = Request { finished, step }.encode_to_vec().into();
        let response = self.host.call_gateway(node, caller, request).await;
        response.and_then(|bytes| Response::decode(bytes).ok()).unwrap_or_default()
    }
}

/// Whether the job only reads, and its reply is usually much smaller than the rows that it needs.
pub fn is_selective_read(job: &Job) -> bool {
    use Command::*;
    job.commands.iter().all(|(command, _)| {
        matches!(command, Exists | Expiretime | Pexpiretime | Pttl | Touch | Ttl | Type)
            || matches!(command, Bitcount | Bitpos | Getbit | Getrange | Strlen | Substr)
            || matches!(command, Hexists | Hget | Hmget | Hstrlen | Lindex | Lpos | Xpending)
            || matches!(command, Sdiff | Sinter | Sintercard | Sismember | Smismember)
            || matches!(command, Geosearch | Zdiff | Zinter | Zintercard)
            || matches!(command, Zcount | Zlexcount | Zmscore | Zrank | Zrevrank | Zscore)
    })
}

fn aborted() -> Error {
    Error::Conflict(Cause::Aborted)
}

fn declined<T>(conflict: Option<Bytes>) -> Result<Option<T>, Error> {
    match conflict {
        Some(key) if key.is_empty() => Err(aborted()),
        Some(key) => Err(Error::Conflict(Cause::Changed { key })),
        None => Ok(None),
    }
}

fn describe(job: &Job) -> JobRequest {
    let clients = job.round.iter().flat_map(|round| &round.clients).map(|client| WaitingClient {
        args: client.args.clone(),
        has_waited: client.has_waited(),
        has_left: client.has_left(),
    });
    let watched = |(key, at): &(Bytes, Option<Timestamp>)| WatchedKey {
        key: key.clone(),
        written_at: at.map(|at| at.0),
    };
    JobRequest {
        commands: job.commands.iter().map(|(_, args)| Arguments { args: args.clone() }).collect(),
        watched: job.watched.iter().map(watched).collect(),
        clients: clients.collect(),
        source: job.round.as_ref().and_then(|round| round.source.clone()),
        wants_writes: job.effects.as_ref().map(|effects| effects.wants_writes),
        uses_undeclared_keys: job.scripts.as_ref().is_some_and(ScriptPlan::uses_undeclared_keys),
        wants_events: job.journal.is_some(),
        is_pipeline: job.is_pipeline,
    }
}

/// Copies the keys, because they share a buffer with the rest of the response.
fn decode_keys(keys: &[Bytes]) -> Vec<Key> {
    keys.iter().filter_map(|key| Key::from_internal(Bytes::copy_from_slice(key)).ok()).collect()
}

/// Puts a job into the state that it would have if this node had executed it, and returns its outcome. The outer `None`
/// means that the batch must not commit.
fn adopt(job: &Job, result: JobResult) -> Option<Option<JobOutcome>> {
    let JobResult {
        is_executed,
        has_watch_failed,
        replies,
        is_drained,
        published,
        may_be_stale,
        stop_error,
        stopped,
        lookups,
        written,
        events: _,
    } = result;
    lookups.into_iter().for_each(|is_hit| job.count_lookup(is_hit));
    let message = |Publication { channel, message, command }| ScriptMessage {
        command: command as usize,
        channel,
        message,
    };
    let published = Vec::from_iter(published.into_iter().map(message));
    let published_bytes: usize = published.iter().map(|it| it.channel.len() + it.message.len()).sum();
    if let Some(scripts) = &job.scripts {
        scripts.adopt(ScriptResults { published, may_be_stale, stop_error, stopped });
    }
    if let Some(effects) = &job.effects {
        *effects.written.lock() = decode_keys(&written);
    }
    if !is_executed {
        return Some(None);
    }
    if has_watch_failed {
        return Some(Some(JobOutcome::WatchFailed));
    }
    let decode =
        |bytes: Bytes| if bytes.is_empty() { Some(None) } else { reply_encoding::decode(bytes).map(Some) };
    let replies = replies.into_iter().map(decode).collect::<Option<Vec<_>>>()?;
    let reply_bytes: usize = replies.iter().flatten().map(Reply::memory_bytes).sum();
    job.memory.try_grow(job.overhead_bytes() + reply_bytes + published_bytes).ok()?;
    let is_wanted = job.round.as_ref().is_none_or(|round| round.adopt(&replies, is_drained));
    is_wanted.then_some(Some(JobOutcome::Done(replies)))
}

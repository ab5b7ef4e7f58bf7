//! Executes jobs one after the other in one optimistic transaction, and does the work that follows its commit.
//!
//! Each job sees the writes of the earlier ones, and no job has a result before the commit. A job that fails for a
//! reason of its own is rolled back to a savepoint, and the others commit without it. So is a job whose writes would
//! hide those of an earlier job from the validation against a schema.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Client, Draft, Error, Txn};
use nodenomad_gateway::memory::Exhausted;
use nodenomad_gateway::{Host, ReadPurpose, SharedWrites, page_gc};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::wire::Owner;
use nodenomad_net::rng::Rng;

use crate::commands::keyspace::read_ahead::is_point_command;
use crate::commands::keyspace::{Keyspace, PostCommit};
use crate::commands::page_cache::PageCache;
use crate::txn::commit_order::{CommitOrder, PendingEvents, Ticket, TicketKind};
use crate::txn::job::{Job, JobOutcome, JobSource};
use crate::txn::side_effects::SideEffects;
use crate::txn::small_reads::SmallReads;
use crate::txn::speculation::{BatchPlan, BatchReport, QueueHistory};
use crate::txn::strict_reads;
use crate::txn::wait_queue::WaitQueues;

/// The outcome of each job, or `None` if that job failed and was rolled back.
pub type Outcomes = Vec<Option<JobOutcome>>;

/// Jobs on unrelated keys are separated from a job whose scripts have run for this long.
pub const LONG_SCRIPT: Duration = Duration::from_millis(100);
/// Reading ahead executes some commands twice. It pays off if a batch reads at least this many pages, and at least one
/// page for this many commands.
const READ_AHEAD_THRESHOLD: usize = 4;

/// What the transactions of one gateway share.
pub struct BatchRunner {
    host: Host,
    rng: Rng,
    waiters: Arc<WaitQueues>,
    order: Arc<CommitOrder>,
    pages: Arc<PageCache>,
    small_reads: SmallReads,
}

/// A transaction whose jobs have been executed.
pub(super) struct Executed {
    pub txn: Txn,
    pub outcomes: Outcomes,
    post_commit: PostCommit,
    message_tickets: MessageTickets,
    events: Option<PendingEvents>,
    report: BatchReport,
    is_speculative: bool,
    /// The jobs have written nothing, and the commit validates their reads.
    is_strict_read: bool,
}

/// The tickets of the jobs that write and publish, while their commit is in progress.
pub(super) struct MessageTickets(Vec<(Ticket, Arc<SideEffects>)>);

/// How data classes treat a job. Only jobs of the same kind can share a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    Ordinary,
    /// A pop cannot be delivered late, so it is the one transaction that may write a prefix with `writes=available`.
    AvailablePop,
    /// The job renews no TTL.
    Inspection,
}

impl Executed {
    /// Records that the transaction of `jobs` has not committed.
    pub fn record_failure(&self, jobs: &[Job], history: &QueueHistory) {
        if self.is_speculative {
            history.record_failure();
        } else if let Some(ticket) = self.txn.next_ticket()
            && let Some(key) = declared_keys(jobs).next()
        {
            // A script may not name the key on which it has conflicted.
            self.txn.client().remember_ticket(&key, ticket);
        }
    }
}

impl MessageTickets {
    /// Issues the tickets for this node's clients. `first_index` is the index of the first job in its transaction.
    pub fn issue(
        order: &CommitOrder,
        jobs: &[Job],
        outcomes: &[Option<JobOutcome>],
        first_index: u32,
    ) -> MessageTickets {
        let mut writes = Vec::new();
        let mut owners = Vec::new();
        for (index, (job, outcome)) in (first_index..).zip(jobs.iter().zip(outcomes)) {
            let (Some(effects), JobSource::Own(_), Some(_)) = (&job.effects, &job.source, outcome) else {
                continue;
            };
            let written = if job.publishes() { effects.written.lock().clone() } else { Vec::new() };
            if !written.is_empty() {
                writes.push((index, written));
                owners.push(Arc::clone(effects));
            }
        }
        MessageTickets(order.issue(TicketKind::Messages, &writes).into_iter().zip(owners).collect())
    }

    /// Passes the tickets to the connections, once the transaction has committed.
    pub fn hand_over(self, committed_at: Timestamp) {
        for (ticket, effects) in self.0 {
            ticket.set_committed(committed_at);
            *effects.ticket.lock() = Some(ticket);
        }
    }
}

impl BatchRunner {
    pub fn new(waiters: Arc<WaitQueues>, order: Arc<CommitOrder>, host: Host, rng: Rng) -> BatchRunner {
        let (pages, small_reads) = Default::default();
        BatchRunner { host, rng, waiters, order, pages, small_reads }
    }

    /// Executes the job with a single read, if it reads one small collection.
    pub async fn try_small_read(&self, job: &Job) -> Result<Option<JobOutcome>, Error> {
        let reply = self.small_reads.attempt(job, &client_for(std::slice::from_ref(job)), &self.rng).await?;
        Ok(reply.map(|reply| JobOutcome::Done(vec![Some(reply)])))
    }

    /// Tries a job in its own transaction. Only a strict read is retried after a conflict.
    pub async fn try_alone(&self, job: &Job) -> Result<JobOutcome, Error> {
        let jobs = std::slice::from_ref(job);
        let executed = self.execute(jobs, client_for(jobs).begin(), None).await?;
        match executed.txn.commit().await {
            Ok(_) => return Ok(single_outcome(self.after_commit(executed, None).await)),
            Err(Error::Conflict(_)) if executed.is_strict_read => {}
            Err(error) => return Err(error),
        }
        drop(executed);
        Box::pin(self.retry_strict_read(job)).await
    }

    /// Validates a read for the second time. Keys that have changed again may never be still for long enough, so the
    /// last attempt locks them.
    async fn retry_strict_read(&self, job: &Job) -> Result<JobOutcome, Error> {
        let jobs = std::slice::from_ref(job);
        let client = client_for(jobs);
        let executed = self.execute(jobs, client.begin(), None).await?;
        let conflict = match executed.txn.commit().await {
            Ok(_) => return Ok(single_outcome(self.after_commit(executed, None).await)),
            Err(error) if executed.is_strict_read && matches!(error, Error::Conflict(_)) => error,
            Err(error) => return Err(error),
        };
        drop(executed);
        let Some(keys) = strict_reads::keys_to_lock(job) else { return Err(conflict) };
        let at = match client.lock_for_snapshot(&keys).await {
            // The job may name a key that it does not read and cannot lock.
            Err(error) if may_be_job_specific(&error) => return Err(conflict),
            locked => locked?,
        };
        let executed = self.execute(jobs, client.resume(Draft::at(at)), None).await?;
        // With these values, a script may have written.
        if !executed.is_strict_read {
            executed.txn.commit().await?;
        }
        Ok(single_outcome(self.after_commit(executed, None).await))
    }

    /// Executes a job in its own transaction, and retries it on conflicts.
    pub async fn run_alone(&self, job: &Job) -> Result<JobOutcome, Error> {
        let jobs = std::slice::from_ref(job);
        let client = client_for(jobs);
        let executed = client.txn(|txn| self.execute(jobs, txn, None)).await?;
        Ok(single_outcome(self.after_commit(executed, None).await))
    }

    /// Executes and commits the next batch of a queue, whose jobs [`can_share`] a transaction. Does not retry after a
    /// conflict at a fresh snapshot.
    pub async fn try_once(&self, jobs: &[Job], history: &QueueHistory) -> Result<Outcomes, Error> {
        let executed = self.prepare(jobs, history).await?;
        match executed.txn.commit().await {
            Ok(_) => return Ok(self.after_commit(executed, Some(history)).await),
            Err(error) if executed.is_speculative && may_be_due_to_speculation(&error) => {
                history.record_failure()
            }
            Err(error) => {
                executed.record_failure(jobs, history);
                return Err(error);
            }
        }
        drop(executed);
        let plan = BatchPlan { speculates: false, ..history.plan() };
        let executed = self.execute(jobs, client_for(jobs).begin(), Some(&plan)).await?;
        executed.txn.commit().await.inspect_err(|_| executed.record_failure(jobs, history))?;
        Ok(self.after_commit(executed, Some(history)).await)
    }

    /// Executes the next batch of a queue, without committing it.
    pub(super) async fn prepare(&self, jobs: &[Job], history: &QueueHistory) -> Result<Executed, Error> {
        let (client, mut plan) = (client_for(jobs), history.plan());
        // The whole batch takes one turn. Jobs that queued one by one would abort each other's batches.
        let ticket = client.recent_ticket(declared_keys(jobs), usize::MAX);
        if let Some(ticket) = ticket {
            plan.speculates = false;
            return self.execute(jobs, client.begin_in_turn(ticket).await, Some(&plan)).await;
        }
        if plan.speculates {
            match self.execute(jobs, client.resume(Draft::at(plan.base.at)), Some(&plan)).await {
                Ok(executed) if executed.report.rows.is_some() => return Ok(executed),
                Err(error) if !may_be_due_to_speculation(&error) => return Err(error),
                // The results of a batch that writes nothing may be stale.
                Ok(_) | Err(_) => history.record_failure(),
            }
            plan.speculates = false;
        }
        self.execute(jobs, client.begin(), Some(&plan)).await
    }

    /// Executes the jobs, and passes their writes to `txn`. Only the batches of a queue have a plan.
    async fn execute(&self, jobs: &[Job], txn: Txn, plan: Option<&BatchPlan>) -> Result<Executed, Error> {
        let mut ranges: Vec<_> = jobs.iter().flat_map(Job::ranges).collect();
        ranges.dedup();
        let map = txn.client().map();
        let mut keyspace =
            Keyspace::new(txn.clone(), jobs[0].database, ranges, self.rng.fork()).with_cache(&self.pages);
        if jobs.len() > 1 || plan.is_some_and(|plan| plan.speculates || plan.reads_ahead) {
            prefetch(jobs, &mut keyspace, plan).await?;
        }
        keyspace.keep_versions();
        keyspace.script_time_slice = (jobs.len() > 1).then_some(2 * LONG_SCRIPT);
        let mut outcomes = Vec::with_capacity(jobs.len());
        let mut shared = if jobs.len() > 1 { SharedWrites::new(&jobs[0].caller) } else { None };
        for job in jobs {
            keyspace.set_savepoint();
            let outcome = match job.run(&mut keyspace).await {
                Ok(outcome) => {
                    let names = keyspace.default_database_writes();
                    shared.as_mut().is_none_or(|shared| shared.admit(names)).then_some(outcome)
                }
                Err(error) if jobs.len() > 1 && may_be_job_specific(&error) => None,
                Err(error) => return Err(error),
            };
            if outcome.is_none() {
                keyspace.rollback_to_savepoint();
            }
            outcomes.push(outcome);
        }
        let report = plan.map(|plan| report(jobs, &keyspace, plan)).unwrap_or_default();
        let is_speculative = plan.is_some_and(|plan| plan.speculates);
        let is_strict_read = keyspace.is_unchanged()
            && jobs.iter().any(|job| strict_reads::applies_to(job, &self.host))
            // The reads may have revealed that the shard has split.
            && (strict_reads::spans_shards(&map, keyspace.ranges()) || txn.client().map().version != map.version);
        if is_strict_read {
            txn.strict();
        }
        let has_events = keyspace.journal.as_ref().is_some_and(|journal| journal.position() > 0);
        let event_keys = has_events.then(|| keyspace.written_keys());
        let mut post_commit = keyspace.finish().await?;
        let message_tickets = MessageTickets::issue(&self.order, jobs, &outcomes, 0);
        let first_own = jobs.iter().position(|job| matches!(job.source, JobSource::Own(_))).unwrap_or(0);
        let events = post_commit.journal.take().zip(event_keys);
        let events = events.map(|(journal, keys)| {
            self.order.prepare_events(journal, first_own as u32, keys, &jobs[0].caller)
        });
        Ok(Executed {
            txn,
            outcomes,
            post_commit,
            message_tickets,
            events,
            report,
            is_speculative,
            is_strict_read,
        })
    }

    /// Updates the caches, wakes blocked clients, starts garbage-collecting the pages of overwritten collections, and
    /// publishes keyspace events.
    pub(super) async fn after_commit(&self, executed: Executed, history: Option<&QueueHistory>) -> Outcomes {
        let Executed { txn, outcomes, post_commit, message_tickets, events, report, .. } = executed;
        let client = txn.client().clone();
        let PostCommit { garbage: garbage_list, ready_keys, page_writes, .. } = post_commit;
        if let Some(committed_at) = txn.committed_at() {
            message_tickets.hand_over(committed_at);
            page_writes.into_iter().for_each(|writes| self.pages.commit(writes, committed_at));
            if let Some(history) = history {
                history.record_success(report, committed_at, &client.classes());
            }
        }
        self.waiters.signal_ready(&ready_keys);
        if !garbage_list.is_empty() {
            let committed_by = client.seen();
            self.host.exec().spawn(async move {
                for garbage in garbage_list {
                    if let Err(error) = page_gc::remove(&client, &garbage, committed_by).await {
                        tracing::debug!(%error, "cannot remove the pages of an overwritten collection; the next scan will \
                             remove them");
                    }
                }
            });
        }
        if let Some(events) = events {
            self.order.publish_events(events, txn.committed_at()).await;
        }
        outcomes
    }
}

/// Brings the rows that the jobs are known to need into memory, with one read for all jobs.
async fn prefetch(jobs: &[Job], keyspace: &mut Keyspace, plan: Option<&BatchPlan>) -> Result<(), Error> {
    let declared = jobs.iter().flat_map(|job| &job.scripts).flat_map(|scripts| scripts.keys().cloned());
    let keys: Vec<_> = jobs.iter().flat_map(Job::keys_to_prefetch).chain(declared).collect();
    keyspace.usage.charge_to(&jobs[0].memory);
    if let Some(BatchPlan { base, speculates: true, .. }) = plan {
        keyspace.start_from(base.at, &base.rows, &keys)?;
    }
    keyspace.prefetch(&keys).await?;
    if plan.is_some_and(|plan| plan.reads_ahead) {
        let commands = point_commands(jobs);
        if commands.len() >= READ_AHEAD_THRESHOLD {
            Box::pin(keyspace.read_ahead(&commands)).await?;
        }
    }
    Ok(())
}

fn declared_keys(jobs: &[Job]) -> impl Iterator<Item = Key> {
    jobs.iter().flat_map(|job| job.keys().filter_map(move |name| job.database.key(name).ok()))
}

fn point_commands(jobs: &[Job]) -> Vec<&[Bytes]> {
    let commands = jobs.iter().flat_map(|job| job.commands.iter());
    commands.filter(|(command, _)| is_point_command(*command)).map(|(_, args)| &args[..]).collect()
}

fn report(jobs: &[Job], keyspace: &Keyspace, plan: &BatchPlan) -> BatchReport {
    let (pages, commands) = (keyspace.pages_read(), point_commands(jobs).len());
    BatchReport {
        rows: (!keyspace.is_unchanged()).then(|| keyspace.final_rows()),
        was_base_stale: keyspace.has_seen_write_after(plan.base.at, &plan.base.rows),
        // A small batch says little about the cache.
        missed_pages: match commands < READ_AHEAD_THRESHOLD {
            true => plan.reads_ahead,
            false => pages >= READ_AHEAD_THRESHOLD.max(commands / READ_AHEAD_THRESHOLD),
        },
    }
}

/// Whether two jobs of one database can run in the same transaction, which the node authorizes for one user.
pub fn can_share(one: &Job, other: &Job) -> bool {
    one.caller.is_same_user(&other.caller) && kind_of(one) == kind_of(other)
}

pub fn kind_of(job: &Job) -> JobKind {
    let has_available_keys = || {
        let client = job.caller.client(ReadPurpose::ForCaller).database(job.database);
        job.keys().any(|key| client.has_available_writes(key))
    };
    if job.is_pop() && has_available_keys() {
        JobKind::AvailablePop
    } else if job.only_inspects() {
        JobKind::Inspection
    } else {
        JobKind::Ordinary
    }
}

pub(super) fn client_for(jobs: &[Job]) -> Client {
    let reads =
        if jobs.iter().any(Job::reads_for_update) { ReadPurpose::ForUpdate } else { ReadPurpose::ForCaller };
    let client = jobs[0].caller.client(reads).database(jobs[0].database);
    match kind_of(&jobs[0]) {
        JobKind::Ordinary => client,
        JobKind::AvailablePop => client.with_claim(Owner::Outbox, 0),
        JobKind::Inspection => client.peeking(),
    }
}

/// Whether the error may be caused by a single job, so that the others might succeed alone. Nothing was
/// written.
pub fn may_be_job_specific(error: &Error) -> bool {
    // A full disk still accepts deletes, and a full prefix accepts removals.
    matches!(error, Error::Invalid(_) | Error::Forbidden(_) | Error::Full(_))
        || Exhausted::from_error(error).is_some()
}

/// Whether a batch that has failed at an old snapshot might succeed at a fresh one. Nothing was written.
fn may_be_due_to_speculation(error: &Error) -> bool {
    matches!(error, Error::Conflict(_) | Error::TooOld(_)) || may_be_job_specific(error)
}

/// The result of a batch with one job.
fn single_outcome(outcomes: Outcomes) -> JobOutcome {
    outcomes.into_iter().next().flatten().expect("a job that runs alone has a result or an error")
}

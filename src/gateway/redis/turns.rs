//! Turns at keys that many want to change.
//!
//! A transaction that meets somebody else's change is in vain. Where a few keys are all that hundreds of connections
//! write, as with a queue or a lock, most would be. So whoever was in vain goes into the *line* of the key that was in
//! the way, and so does, for a while, everybody who names that key. What waits in a line is carried out together: one
//! after the other in one transaction for each user, each seeing what those before it did. The longer a commit takes,
//! the more the next one holds.
//!
//! Promises: each job is done once or not at all, and answered. One that cannot be done with others is done alone. Does
//! not: keep order between connections, or between nodes: their lines meet as transactions do.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::keyspace::{Keyspace, Traces};
use super::page_cache::PageCache;
use super::small_reads::SmallReads;
use super::together::{Answers, Job};
use super::waiting::Waiters;
use nodenomad_client::{Cause, Client, Error, Txn};
use nodenomad_gateway::memory::Exhausted;
use nodenomad_gateway::{Reads, pages};
use nodenomad_model::key::Database;
use nodenomad_net::chance::Chance;
use nodenomad_net::exec::Exec;

/// Keys that have a line at a time; at others everybody tries alone.
pub const LINES_MAX: usize = 4096;
/// Jobs done together, and the bytes of what they say.
pub const TOGETHER_MAX: usize = 256;
pub const TOGETHER_MAX_BYTES: usize = 1 << 20;
/// A line that nobody comes to ends after this time.
const LINE_ENDS_AFTER: Duration = Duration::from_secs(1);

type Name = (Database, Bytes);

/// Somebody in a line, and where he is answered.
struct Waiting {
    job: Job,
    answer: oneshot::Sender<Result<Answers, Error>>,
}

/// The lines of a door.
pub struct Turns {
    exec: Exec,
    chance: Chance,
    waiters: Arc<Waiters>,
    pages: Arc<PageCache>,
    small_reads: SmallReads,
    lines: Mutex<HashMap<Name, mpsc::UnboundedSender<Waiting>>>,
}

impl Turns {
    pub fn new(waiters: Arc<Waiters>, exec: Exec, chance: Chance) -> Arc<Turns> {
        let (pages, small_reads) = Default::default();
        Arc::new(Turns { exec, chance, waiters, pages, small_reads, lines: Mutex::default() })
    }

    /// Does a job, whoever else wants its keys.
    pub fn take(self: &Arc<Turns>, job: Job) -> BoxFuture<'static, Result<Answers, Error>> {
        // In a box: the compiler cannot see otherwise that it may be sent to another thread.
        let turns = Arc::clone(self);
        Box::pin(async move { job.memory.retry(|| turns.find_turn(job.clone())).await })
    }

    /// Like [`Turns::take`], but fails at once if there is too little memory.
    pub fn try_once(self: &Arc<Turns>, job: Job) -> BoxFuture<'_, Result<Answers, Error>> {
        Box::pin(self.find_turn(job))
    }

    async fn find_turn(self: &Arc<Turns>, job: Job) -> Result<Answers, Error> {
        job.memory.try_grow(job.overhead_bytes())?;
        let line = match self.line_of(&job) {
            Some(line) => line,
            None => match self.alone(&job).await {
                Err(Error::Conflict(Cause::Changed { key } | Cause::Held { key })) => {
                    match self.begin_line((job.database, Bytes::copy_from_slice(&key))) {
                        Some(line) => line,
                        None => return self.together(vec![job]).await.map(only),
                    }
                }
                // The cluster has forgotten the moment that it read.
                Err(Error::TooOld(_)) => return self.together(vec![job]).await.map(only),
                answered => return answered,
            },
        };
        let (answer, answered) = oneshot::channel();
        // A line that has just ended gives it back.
        if let Err(mpsc::error::SendError(back)) = line.send(Waiting { job, answer }) {
            return self.together(vec![back.job]).await.map(only);
        }
        answered
            .await
            .unwrap_or(Err(Error::Unknown(Cause::Senseless { what: "the task that did it is gone" })))
    }

    fn line_of(&self, job: &Job) -> Option<mpsc::UnboundedSender<Waiting>> {
        let lines = self.lines.lock();
        if lines.is_empty() {
            return None;
        }
        job.keys().find_map(|key| lines.get(&(job.database, key.clone())).cloned())
    }

    fn begin_line(self: &Arc<Turns>, name: Name) -> Option<mpsc::UnboundedSender<Waiting>> {
        let mut lines = self.lines.lock();
        if let Some(line) = lines.get(&name) {
            return Some(line.clone());
        }
        if lines.len() >= LINES_MAX {
            return None;
        }
        // Each connection has one job at a time, so what waits is bounded by them.
        let (line, waiting) = mpsc::unbounded_channel();
        lines.insert(name.clone(), line.clone());
        self.exec.spawn(Arc::clone(self).serve(name, waiting));
        Some(line)
    }

    /// Does what comes into a line until nobody comes any more.
    async fn serve(self: Arc<Turns>, name: Name, mut waiting: mpsc::UnboundedReceiver<Waiting>) {
        let (mut next, mut is_open) = (None, true);
        loop {
            let first = match next.take() {
                Some(first) => Some(first),
                None => timeout(LINE_ENDS_AFTER, waiting.recv()).await.ok().flatten(),
            };
            let first = match first {
                Some(first) => first,
                None if is_open => {
                    // Who has found the line before it went is answered still.
                    self.lines.lock().remove(&name);
                    waiting.close();
                    is_open = false;
                    continue;
                }
                None => return,
            };
            let (mut group, mut bytes) = (vec![first], 0);
            while group.len() < TOGETHER_MAX {
                let Ok(one) = waiting.try_recv() else { break };
                bytes += one.job.bytes();
                if bytes > TOGETHER_MAX_BYTES {
                    next = Some(one);
                    break;
                }
                group.push(one);
            }
            // The node authorizes a transaction for one user.
            while let Some(user) = group.first().map(|one| one.job.caller.clone()) {
                self.answer(group.extract_if(.., |one| one.job.caller.is_same_user(&user)).collect()).await;
            }
        }
    }

    async fn answer(&self, group: Vec<Waiting>) {
        let (jobs, askers): (Vec<Job>, Vec<_>) = group.into_iter().map(|one| (one.job, one.answer)).unzip();
        let answers = match self.together(jobs.clone()).await {
            Ok(answers) => answers.into_iter().map(|answer| answer.map(Ok)).collect(),
            Err(error) if jobs.len() > 1 && may_concern_one_job(&error) => vec![None; jobs.len()],
            Err(error) => vec![Some(Err(error)); jobs.len()],
        };
        for ((job, asker), answer) in jobs.iter().zip(askers).zip(answers) {
            let answer = match answer {
                Some(answer) => answer,
                None => self.together(vec![job.clone()]).await.map(only),
            };
            let _ = asker.send(answer); // he may be gone
        }
    }

    /// Tries a job once.
    async fn alone(&self, job: &Job) -> Result<Answers, Error> {
        let client = client_for(std::slice::from_ref(job));
        if let Some(reply) = self.small_reads.attempt(job, &client, &self.chance).await? {
            return Ok(Answers::Done(vec![Some(reply)]));
        }
        let txn = client.begin();
        let mut keyspace = Keyspace::new(txn.clone(), job.database, job.ranges(), self.chance.fork())
            .with_cache(&self.pages);
        let answers = job.run(&mut keyspace).await?;
        let traces = keyspace.finish().await?;
        txn.commit().await?;
        self.follow(client, job.database, traces);
        Ok(answers)
    }

    /// Does jobs one after the other at one moment, and again while others are first. `None`: that one could not be
    /// done with the others, and nothing of it was.
    async fn together(&self, jobs: Vec<Job>) -> Result<Vec<Option<Answers>>, Error> {
        let jobs = &jobs;
        let database = jobs[0].database;
        let ranges: Vec<_> = jobs.iter().flat_map(Job::ranges).collect();
        let work = |txn: Txn| {
            let ranges = ranges.clone();
            async move {
                let mut keyspace = Keyspace::new(txn, database, ranges, self.chance.fork());
                let mut answers = Vec::with_capacity(jobs.len());
                for job in jobs {
                    keyspace.mark();
                    answers.push(match job.run(&mut keyspace).await {
                        Ok(answer) => Some(answer),
                        Err(error) if jobs.len() > 1 && may_concern_one_job(&error) => {
                            keyspace.undo();
                            None
                        }
                        Err(error) => return Err(error),
                    });
                }
                Ok((answers, keyspace.finish().await?))
            }
        };
        let client = client_for(jobs);
        let (answers, traces) = client.txn(work).await?;
        self.follow(client, database, traces);
        Ok(answers)
    }

    /// Has removed what collections have left that are gone, and those look who wait for something to come.
    fn follow(&self, client: Client, database: Database, Traces { left, came }: Traces) {
        self.waiters.came(database, &came);
        if !left.is_empty() {
            let committed_by = client.seen();
            self.exec.spawn(async move {
                for garbage in left {
                    if let Err(error) = pages::remove(&client, &garbage, committed_by).await {
                        tracing::debug!(%error, "pages of a former collection stay until the next scan");
                    }
                }
            });
        }
    }
}

/// The client for jobs of one user in one database.
fn client_for(jobs: &[Job]) -> Client {
    let reads = if jobs.iter().any(Job::reads_for_update) { Reads::ForUpdate } else { Reads::ForCaller };
    jobs[0].caller.client(reads).database(jobs[0].database)
}

/// Whether the other jobs of a failed transaction might succeed by themselves. Nothing was written.
pub fn may_concern_one_job(error: &Error) -> bool {
    matches!(error, Error::Invalid(_) | Error::Forbidden(_)) || Exhausted::of(error).is_some()
}

/// The answer to a job that was alone.
fn only(answers: Vec<Option<Answers>>) -> Answers {
    answers.into_iter().next().flatten().expect("what is done alone is done or an error")
}

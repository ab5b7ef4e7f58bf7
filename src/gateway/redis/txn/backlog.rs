//! The jobs that wait in a queue ([`super::contention_queue`]), and their division into batches.

use std::collections::VecDeque;

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::txn::batch::can_share;
use crate::txn::forwarding::executor::ForwardedJobs;
use crate::txn::job::{Job, JobOutcome};
use nodenomad_client::Error;
use nodenomad_net::commit_delay::CommitDelay;

/// The channel for a job's result. `None` means that the job had no effect and must run elsewhere.
pub type ResultSender = oneshot::Sender<Option<Result<JobOutcome, Error>>>;

/// An element of a queue.
pub enum Work {
    Own(Job, ResultSender),
    Forwarded(ForwardedJobs),
}

/// Jobs that can share a transaction.
#[derive(Default)]
pub struct Batch {
    pub jobs: Vec<Job>,
    /// One for each of `jobs`.
    pub senders: Vec<ResultSender>,
    pub forwarded: Vec<ForwardedJobs>,
}

/// The receiving end of a queue.
pub struct Backlog {
    receiver: mpsc::UnboundedReceiver<Work>,
    /// The first elements, which have been received, and (below) the number of their jobs.
    received: VecDeque<Work>,
    received_jobs: usize,
    delay: CommitDelay,
    /// When the last batches were taken, and the number of their jobs.
    taken: (Instant, usize),
}

impl Work {
    fn jobs(&self) -> &[Job] {
        match self {
            Work::Own(job, _) => std::slice::from_ref(job),
            Work::Forwarded(forwarded) => &forwarded.jobs,
        }
    }

    fn is_abandoned(&self) -> bool {
        match self {
            Work::Own(_, sender) => sender.is_closed(),
            Work::Forwarded(forwarded) => forwarded.is_abandoned(),
        }
    }
}

impl Batch {
    fn accepts(&self, work: &Work) -> bool {
        let mut jobs = self.jobs.iter().chain(self.forwarded.iter().flat_map(|forwarded| &forwarded.jobs));
        jobs.next().is_none_or(|first| can_share(first, &work.jobs()[0]))
    }

    fn push(&mut self, work: Work) {
        match work {
            Work::Own(job, sender) => {
                self.jobs.push(job);
                self.senders.push(sender);
            }
            Work::Forwarded(forwarded) => self.forwarded.push(forwarded),
        }
    }
}

impl Backlog {
    pub fn new(receiver: mpsc::UnboundedReceiver<Work>) -> Backlog {
        let (received, delay) = Default::default();
        Backlog { receiver, received, received_jobs: 0, delay, taken: (Instant::now(), 0) }
    }

    /// Waits for a job. Returns false if the queue is closed and empty.
    pub async fn wait(&mut self) -> bool {
        if self.received.is_empty() {
            let Some(work) = self.receiver.recv().await else { return false };
            self.receive(Some(work));
        }
        true
    }

    /// Waits for the next jobs of the clients that the last commit has served, if that pays off.
    pub async fn delay_commit(&mut self) {
        while let Some(work) = self.delay.wait_for(self.received_jobs, self.receiver.recv()).await {
            self.receive(Some(work));
        }
    }

    /// Records that the batches that were taken last have finished.
    pub fn record_commit(&mut self) {
        self.receive(None);
        self.delay.after_commit(self.taken.0, self.taken.1, self.received_jobs);
    }

    /// Receives `first` and all elements that have arrived.
    fn receive(&mut self, first: Option<Work>) {
        for work in first.into_iter().chain(std::iter::from_fn(|| self.receiver.try_recv().ok())) {
            self.received_jobs += work.jobs().len();
            self.received.push_back(work);
        }
    }

    /// Refuses further jobs. Those that were sent before remain.
    pub fn close(&mut self) {
        self.receiver.close();
    }

    /// Takes as many jobs as fit the limits on their number and their arguments, but at least one element.
    pub fn take_batches(&mut self, max_jobs: usize, max_bytes: usize) -> Vec<Batch> {
        let (mut batches, mut count, mut bytes) = (Vec::<Batch>::new(), 0, 0);
        self.receive(None);
        while let Some(first) = self.received.front() {
            let jobs = first.jobs().len();
            bytes += first.jobs().iter().map(Job::bytes).sum::<usize>();
            if (count + jobs > max_jobs || bytes > max_bytes) && !batches.is_empty() {
                break;
            }
            (count, self.received_jobs) = (count + jobs, self.received_jobs - jobs);
            // A blocked client that has disconnected must not pop an element.
            let Some(work) = self.received.pop_front().filter(|work| !work.is_abandoned()) else { continue };
            let position = batches.iter().position(|batch| batch.accepts(&work)).unwrap_or(batches.len());
            if position == batches.len() {
                batches.push(Batch::default());
            }
            batches[position].push(work);
        }
        self.taken = (Instant::now(), count);
        batches
    }
}

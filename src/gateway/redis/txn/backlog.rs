//! The jobs that wait in a queue ([`super::contention_queue`]), and their division into batches.

use tokio::sync::{mpsc, oneshot};

use crate::txn::batch::can_share;
use crate::txn::forwarding::executor::ForwardedJobs;
use crate::txn::job::{Job, JobOutcome};
use nodenomad_client::Error;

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
    /// The first element, if it has been received.
    next: Option<Work>,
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
        Backlog { receiver, next: None }
    }

    /// Waits for a job. Returns false if the queue is closed and empty.
    pub async fn wait(&mut self) -> bool {
        if self.next.is_none() {
            self.next = self.receiver.recv().await;
        }
        self.next.is_some()
    }

    /// Refuses further jobs. Those that were sent before remain.
    pub fn close(&mut self) {
        self.receiver.close();
    }

    /// Takes as many jobs as fit the limits on their number and their arguments, but at least one element.
    pub fn take_batches(&mut self, max_jobs: usize, max_bytes: usize) -> Vec<Batch> {
        let (mut batches, mut count, mut bytes) = (Vec::<Batch>::new(), 0, 0);
        while let Some(work) = self.next.take().or_else(|| self.receiver.try_recv().ok()) {
            // A blocked client that has disconnected must not pop an element.
            if work.is_abandoned() {
                continue;
            }
            count += work.jobs().len();
            bytes += work.jobs().iter().map(Job::bytes).sum::<usize>();
            if (count > max_jobs || bytes > max_bytes) && !batches.is_empty() {
                self.next = Some(work);
                break;
            }
            let position = batches.iter().position(|batch| batch.accepts(&work)).unwrap_or(batches.len());
            if position == batches.len() {
                batches.push(Batch::default());
            }
            batches[position].push(work);
        }
        batches
    }
}

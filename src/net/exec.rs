//! The executor abstraction, which runs blocking work and background tasks.
//!
//! In production, blocking work runs on dedicated threads. In a simulation, it runs inline on the single
//! thread of a paused runtime, after a simulated delay, so that the seed determines the order of all events.
//! Each simulated task belongs to the `LocalSet` of its node, so dropping the `LocalSet` simulates a crash of
//! the node.
//!
//! No other module of this program starts a thread or a task.

use std::fmt;
use std::future::Future;
use std::sync::{LazyLock, OnceLock, mpsc as blocking};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::containment::OnPanic;
use super::fault::{Point, fault};
use super::rng::Rng;

/// Extra delay of a consumer when the `SlowConsumer` fault point fires.
const SLOW_CONSUMER_DELAY: Duration = Duration::from_millis(60);

/// Runs on a thread of the blocking pool after each job, because the runtime has no such hook. The executable sets it,
/// so that the allocator can take back the memory that the thread no longer uses.
pub static AFTER_BLOCKING_JOB: OnceLock<fn()> = OnceLock::new();

/// The nice value of low-priority threads. When they compete for a processor, they get a ninth of the time of
/// a normal thread (see sched(7)).
#[cfg(target_os = "linux")]
const LOW_PRIORITY_NICE: libc::c_int = 10;
/// The scheduler time slice of low-priority threads. On Linux 6.12 and later, a waking thread with a shorter
/// slice, such as the default, preempts them immediately. Otherwise it would wait several milliseconds for
/// the end of a normal slice, on every node that a write passes through. The slice must not be too long: the
/// scheduler owes a low-priority thread its unused share, up to twice this value, and other threads may have
/// to wait for that. With a slice of 100 ms, they waited for up to 50 ms.
#[cfg(target_os = "linux")]
const LOW_PRIORITY_SLICE: Duration = Duration::from_millis(4);
/// An idle low-priority thread ends after this time, which returns its memory.
const LOW_PRIORITY_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Selects how tasks and blocking work are executed. Cheap to clone.
#[derive(Clone, Copy, Debug)]
pub enum Exec {
    /// Uses operating system threads and the worker threads of the runtime.
    Threads,
    /// Runs everything on the current thread, for simulations. Each blocking job first waits for `delay` of
    /// simulated time, and then until `gate`, if there is one, is open.
    Inline {
        /// The simulated time that each blocking job waits before it runs.
        delay: Duration,
        /// Suspends or slows down blocking jobs, if set.
        gate: Option<&'static Gate>,
    },
}

/// Simulates a hung or slow device: it suspends the blocking work of a simulated node while it is closed, and
/// can add latency to that work.
pub struct Gate {
    open: watch::Sender<bool>,
    /// The maximum extra delay of a job in milliseconds, and the generator that picks each delay.
    slow: Mutex<Option<(u64, Rng)>>,
}

/// The sending side of a consumer's job queue. When the last clone is dropped, the consumer finishes the
/// queued jobs and exits.
pub struct Queue<J>(mpsc::Sender<J>);

/// Handles the asynchronous requests of a blocking job. See [`Exec::blocking_with_requests`].
pub trait Responder<Q, A>: Send {
    /// Returns the response to one request.
    fn answer(&mut self, request: Q) -> BoxFuture<'_, A>;
}

/// The consumer has exited, so the job was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the queue's worker has stopped")]
pub struct QueueClosed;

impl Gate {
    /// Creates an open gate. The gate is never freed, because detached tasks may still be waiting at it.
    pub fn new() -> &'static Gate {
        Box::leak(Box::new(Gate { open: watch::Sender::new(true), slow: Mutex::new(None) }))
    }

    /// Makes blocking work that starts from now on wait until the gate is opened.
    pub fn close(&self) {
        self.open.send_replace(false);
    }

    /// Resumes all waiting work.
    pub fn open(&self) {
        self.open.send_replace(true);
    }

    /// Adds a random delay of up to `max_ms` milliseconds to each blocking job that starts from now on. Zero
    /// removes the delay.
    pub fn slow_down(&self, max_ms: u64, rng: Rng) {
        *self.slow.lock() = (max_ms > 0).then_some((max_ms, rng));
    }

    /// Returns the extra delay for the next job.
    fn extra_delay(&self) -> Duration {
        let slow = self.slow.lock();
        let extra_ms = slow.as_ref().map_or(0, |(max_ms, rng)| rng.between(1, max_ms + 1));
        Duration::from_millis(extra_ms)
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Gate").field(&*self.open.borrow()).finish()
    }
}

/// Waits for the simulated delay and for the gate, before a blocking job runs inline.
async fn wait_inline(delay: Duration, gate: Option<&'static Gate>) {
    tokio::time::sleep(delay + gate.map_or(Duration::ZERO, Gate::extra_delay)).await;
    if let Some(gate) = gate {
        // Cannot fail, because the sender is never dropped.
        let _ = gate.open.subscribe().wait_for(|open| *open).await;
    }
}

/// Lowers the scheduling priority of the calling thread, so that it gets less processor time under contention
/// and other threads preempt it immediately.
fn lower_thread_priority() {
    // On other systems, this would lower the priority of the whole process.
    #[cfg(target_os = "linux")]
    {
        let attributes = libc::sched_attr {
            size: size_of::<libc::sched_attr>() as u32,
            sched_policy: libc::SCHED_BATCH as u32,
            sched_flags: 0,
            sched_nice: LOW_PRIORITY_NICE,
            sched_priority: 0,
            sched_runtime: LOW_PRIORITY_SLICE.as_nanos() as u64,
            sched_deadline: 0,
            sched_period: 0,
        };
        // SAFETY: both calls take only integers or read `attributes`, which states its own size. The ID 0
        // means the calling thread. It is harmless if either call fails.
        unsafe {
            if libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) != 0 {
                libc::setpriority(libc::PRIO_PROCESS, 0, LOW_PRIORITY_NICE);
            }
        }
    }
}

impl Exec {
    /// Returns the number of jobs that can run in parallel.
    pub fn processors(&self) -> usize {
        match self {
            Exec::Threads => std::thread::available_parallelism().map_or(1, usize::from),
            // A constant, so that a simulation behaves the same on every machine.
            Exec::Inline { .. } => 2,
        }
    }

    /// Runs a task in the background. Dropping the handle does not cancel the task.
    pub fn spawn<F>(&self, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        // tokio generates about 30 KiB of code for each type of future that it spawns. Boxed futures share it.
        let task: BoxFuture<'static, F::Output> = Box::pin(task);
        match self {
            Exec::Threads => tokio::spawn(task),
            Exec::Inline { .. } => tokio::task::spawn_local(task),
        }
    }

    /// Runs blocking work outside the runtime's worker threads. A panic in `work` is propagated to the
    /// caller.
    pub async fn blocking<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        self.blocking_at(false, work).await
    }

    /// Runs [`Exec::low_priority`] or [`Exec::blocking`].
    pub(crate) async fn blocking_at<R: Send + 'static>(
        &self,
        is_low_priority: bool,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        match self {
            Exec::Threads => {
                let (job, result) = erased(work);
                spawn_blocking(job, is_low_priority);
                outcome(result.await)
            }
            Exec::Inline { delay, gate } => {
                wait_inline(*delay, *gate).await;
                work()
            }
        }
    }

    /// Runs blocking work on the calling thread, while another thread takes over that thread's other tasks.
    pub fn blocking_in_place<R>(&self, work: impl FnOnce() -> R) -> R {
        use tokio::runtime::{Handle, RuntimeFlavor};
        let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
        match (self, flavor) {
            (Exec::Threads, Ok(RuntimeFlavor::MultiThread)) => tokio::task::block_in_place(work),
            _ => work(),
        }
    }

    /// Runs blocking work at low priority, so that client requests get the processors first. A panic in `work` is
    /// propagated to the caller.
    pub async fn low_priority<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        self.blocking_at(true, work).await
    }

    /// The CPU time that the calling thread has used. Always 0 in a simulation.
    pub(crate) fn thread_time(&self) -> Duration {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        if let Exec::Threads = self {
            // SAFETY: the call only writes to `time`, which stays 0 if the call fails.
            unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
        }
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    }

    /// Suspends blocking work. Does nothing in a simulation.
    pub(crate) fn sleep_thread(&self, duration: Duration) {
        if let Exec::Threads = self {
            std::thread::sleep(duration);
        }
    }

    /// Runs blocking work that occasionally makes asynchronous requests to `responder`. A request returns
    /// `None` if the caller is no longer waiting for the work.
    ///
    /// The work runs on the calling thread, and another thread takes over that thread's other tasks. So a
    /// request whose response is immediately available needs no thread switch. However, the calling task can
    /// do nothing else and cannot be cancelled until the work ends.
    pub async fn blocking_with_requests<Q, A, R>(
        &self,
        work: impl FnOnce(&mut dyn FnMut(Q) -> Option<A>) -> R + Send + 'static,
        responder: &mut dyn Responder<Q, A>,
    ) -> R
    where
        Q: Send + 'static,
        A: Send + 'static,
        R: Send + 'static,
    {
        match self {
            Exec::Threads => {
                let runtime = tokio::runtime::Handle::current();
                let mut send_request = |request| Some(runtime.block_on(responder.answer(request)));
                tokio::task::block_in_place(|| work(&mut send_request))
            }
            // The work runs on its own thread, which alternates with this one: one of the two is always
            // waiting for the other.
            Exec::Inline { .. } => {
                let (requests, next) = blocking::channel();
                let (responses, response_receiver) = blocking::channel();
                let body = move || {
                    work(&mut |request| requests.send(request).ok().and(response_receiver.recv().ok()))
                };
                let worker = std::thread::spawn(body);
                while let Ok(request) = next.recv() {
                    // Fails only if the worker thread has exited.
                    let _ = responses.send(responder.answer(request).await);
                }
                worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }
        }
    }

    /// Yields the processor. Long blocking work calls this before it takes a lock that other threads need: a
    /// thread that has just started its time slice is not preempted during a short critical section.
    pub fn yield_thread(&self) {
        match self {
            Exec::Threads => std::thread::yield_now(),
            Exec::Inline { .. } => {}
        }
    }

    /// Starts a consumer for a queue of at most `bound` jobs. The consumer calls `work` with all jobs that
    /// have accumulated, and never with an empty batch. The returned receiver resolves when the consumer has
    /// exited.
    pub fn consumer<J: Send + 'static>(
        &self,
        name: &str,
        bound: usize,
        mut work: impl FnMut(&mut Vec<J>) + Send + 'static,
    ) -> (Queue<J>, oneshot::Receiver<()>) {
        let (sender, mut receiver) = mpsc::channel(bound);
        let (ended, end) = oneshot::channel();
        match *self {
            Exec::Threads => {
                let body = move || {
                    let mut jobs = Vec::new();
                    while receiver.blocking_recv_many(&mut jobs, bound) > 0 {
                        work(&mut jobs);
                        jobs.clear();
                    }
                    drop(work);
                    let _ = ended.send(());
                };
                let thread = std::thread::Builder::new().name(name.to_owned());
                thread.spawn(body).expect("the operating system must be able to start a thread");
            }
            Exec::Inline { delay, gate } => {
                tokio::task::spawn_local(async move {
                    let mut jobs = Vec::new();
                    while receiver.recv_many(&mut jobs, bound).await > 0 {
                        wait_inline(delay, gate).await;
                        if fault(Point::SlowConsumer) {
                            tokio::time::sleep(SLOW_CONSUMER_DELAY).await;
                        }
                        work(&mut jobs);
                        jobs.clear();
                    }
                    drop(work);
                    let _ = ended.send(());
                });
            }
        }
        (Queue(sender), end)
    }
}

impl<J> Queue<J> {
    /// Returns the number of queued jobs, excluding those that the consumer is processing.
    pub fn waiting(&self) -> usize {
        self.0.max_capacity() - self.0.capacity()
    }

    /// Adds a job, waiting while the queue is full.
    pub async fn push(&self, job: J) -> Result<(), QueueClosed> {
        self.0.send(job).await.map_err(|_| QueueClosed)
    }

    /// Adds a job without waiting. Drops the job and returns `false` if the queue is full or closed.
    pub fn offer(&self, job: J) -> bool {
        self.0.try_send(job).is_ok()
    }
}

impl<J> Clone for Queue<J> {
    fn clone(&self) -> Self {
        Queue(self.0.clone())
    }
}

/// Type-erased blocking work, so that tokio's task code and the thread code are generated only once.
type Job = Box<dyn FnOnce() + Send>;

/// Wraps `work` in a job that sends its result, or its panic, to the receiver.
fn erased<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> (Job, oneshot::Receiver<std::thread::Result<R>>) {
    let (done, result) = oneshot::channel();
    let policy = OnPanic::current();
    let work = move || policy.apply(work);
    // The caller may have stopped waiting.
    let job = move || _ = done.send(std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)));
    (Box::new(job), result)
}

/// Returns the result of an [`erased`] job, or resumes its panic.
fn outcome<R>(received: Result<std::thread::Result<R>, oneshot::error::RecvError>) -> R {
    let result = received.expect("a job is dropped without running only when the runtime shuts down");
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Runs a job on a pool of blocking threads. Low priority needs a pool of its own, because a thread is not allowed to
/// raise its priority again.
fn spawn_blocking(job: Job, is_low_priority: bool) {
    static LOW_PRIORITY_POOL: LazyLock<Runtime> = LazyLock::new(|| {
        let mut pool = tokio::runtime::Builder::new_current_thread();
        pool.thread_name("behind").on_thread_start(lower_thread_priority);
        pool.thread_keep_alive(LOW_PRIORITY_KEEP_ALIVE)
            .build()
            .expect("a runtime without I/O needs no resources")
    });
    let job = move || {
        job();
        if let Some(hook) = AFTER_BLOCKING_JOB.get() {
            hook();
        }
    };
    match is_low_priority {
        true => drop(LOW_PRIORITY_POOL.spawn_blocking(job)),
        false => drop(tokio::task::spawn_blocking(job)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Responds to each request, after a delay, with the sum of all requests so far.
    struct Sum(u64);

    impl Responder<u64, u64> for Sum {
        fn answer(&mut self, request: u64) -> BoxFuture<'_, u64> {
            self.0 += request;
            Box::pin(async {
                tokio::time::sleep(Duration::from_millis(1)).await;
                self.0
            })
        }
    }

    async fn sum_up(exec: Exec) -> Option<u64> {
        let work =
            |send_request: &mut dyn FnMut(u64) -> Option<u64>| (1..=10).map(send_request).last().flatten();
        exec.blocking_with_requests(work, &mut Sum(0)).await
    }

    #[test]
    fn hook_runs_on_the_thread_of_each_blocking_job() {
        static HOOKED: Mutex<Vec<std::thread::ThreadId>> = Mutex::new(Vec::new());
        AFTER_BLOCKING_JOB.set(|| HOOKED.lock().push(std::thread::current().id())).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let thread = runtime.block_on(Exec::Threads.blocking(|| std::thread::current().id()));
        // This waits for the pool's threads.
        drop(runtime);
        assert!(HOOKED.lock().contains(&thread));
    }

    #[test]
    fn blocking_work_gets_responses_on_threads_and_inline() {
        let threads =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        assert_eq!(threads.block_on(async { tokio::spawn(sum_up(Exec::Threads)).await.unwrap() }), Some(55));
        let inline =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let exec = Exec::Inline { delay: Duration::ZERO, gate: None };
        assert_eq!(inline.block_on(sum_up(exec)), Some(55));
    }
}

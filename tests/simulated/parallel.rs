//! Runs independent simulations on several processors.
//!
//! A simulation uses one thread and keeps all its state there, so its seed decides the outcome whichever thread runs it
//! and whatever runs beside it.

use std::thread::{Builder, available_parallelism, scope};

use parking_lot::Mutex;

/// Bounds the memory: each thread holds a whole cluster with its disks.
const THREADS_MAX: usize = 8;
/// The usual size of a main thread's stack.
const STACK_BYTES: usize = 8 << 20;

/// Calls `run` for each job, and starts the jobs in order. After an error it starts no more, waits for those that are
/// running, and returns the first error.
pub fn try_for_each<Job, Error: Send>(
    jobs: impl Iterator<Item = Job> + Send,
    run: impl Fn(Job) -> Result<(), Error> + Sync,
) -> Result<(), Error> {
    let (jobs, failure) = (Mutex::new(jobs), Mutex::new(None));
    let next = || if failure.lock().is_some() { None } else { jobs.lock().next() };
    let work = || {
        while let Some(job) = next() {
            if let Err(error) = run(job) {
                failure.lock().get_or_insert(error);
            }
        }
    };
    scope(|scope| {
        for _ in 0..available_parallelism().map_or(1, usize::from).min(THREADS_MAX) {
            Builder::new()
                .stack_size(STACK_BYTES)
                .spawn_scoped(scope, work)
                .expect("a thread can be started");
        }
    });
    failure.into_inner().map_or(Ok(()), Err)
}

//! Measures stalls of the machine, for tests whose result depends on a short timeout in a node.
//!
//! A node cannot distinguish a stalled peer from a failed one. For example, it drops published messages for a peer that
//! misses a probe. A test of such behavior keeps its exact assertions, and only a measured stall excuses a failure.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A probe that takes longer, including its interval, counts as a stall.
const STALL_MIN: Duration = Duration::from_millis(300);
const ATTEMPTS_MAX: usize = 3;

/// A thread that sleeps and syncs a file in turns, so that it notices stalls of the processors and of the disk.
pub struct StallMeter {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Duration>,
}

impl StallMeter {
    pub fn start() -> StallMeter {
        let (stop, stopped) = mpsc::channel();
        let mut probed_at = Instant::now();
        let thread = std::thread::spawn(move || {
            let mut file = tempfile::tempfile().unwrap();
            let mut stalled = Duration::ZERO;
            loop {
                let is_last = stopped.recv_timeout(PROBE_INTERVAL) != Err(RecvTimeoutError::Timeout);
                file.write_all(&[0]).unwrap();
                file.sync_data().unwrap();
                let took = probed_at.elapsed();
                probed_at += took;
                if took > STALL_MIN {
                    stalled += took;
                }
                if is_last {
                    return stalled;
                }
            }
        });
        StallMeter { stop, thread }
    }

    /// Returns the total duration of the stalls since the start.
    pub fn finish(self) -> Duration {
        drop(self.stop);
        self.thread.join().unwrap()
    }
}

/// Runs `test`, and repeats it if it has failed while the machine stalled. Every repetition is printed.
pub fn repeat_if_stalled(test: impl Fn()) {
    for _ in 1..ATTEMPTS_MAX {
        let meter = StallMeter::start();
        let Err(panic) = catch_unwind(AssertUnwindSafe(&test)) else { return };
        let stalled = meter.finish();
        if stalled.is_zero() {
            resume_unwind(panic);
        }
        let thread = std::thread::current();
        let line = format!("repeated after a stall of {stalled:?}: {}\n", thread.name().unwrap_or("a test"));
        // The test harness hides what a passing test prints with `eprintln!`.
        std::io::stderr().write_all(line.as_bytes()).unwrap();
    }
    test();
}

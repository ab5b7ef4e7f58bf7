//! Time limits for scripts: one on computation, and one on total time including waits for commands.
//!
//! An *inline* run, which occupies a thread that serves other connections too, has much lower limits instead.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Maximum time that a script can compute, excluding waits for commands.
pub const COMPUTE_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum total run time of a script.
pub const TOTAL_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum time of an inline run, including its commands and their local reads.
pub const INLINE_TIME_MAX: Duration = Duration::from_millis(3);
/// Maximum number of time checks in an inline run. It ends the run in a simulation, whose clock stands still.
const INLINE_CHECKS_MAX: u32 = 5000;

/// Why a script was aborted. None of its writes take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The script exceeded a time limit.
    TimedOut,
    /// A user killed the script.
    Killed,
    /// A command that the script called could not be answered.
    NoReply,
    /// A library function panicked, which is a bug in NodeNomad.
    Panicked,
    /// An inline run cannot finish the script, which must run again with the full limits.
    NeedsThread,
}

/// Tracks the deadlines and the kill flag of one script.
#[derive(Debug)]
pub struct ScriptTimer {
    compute_deadline: Instant,
    total_deadline: Instant,
    /// Set by another task to kill the script. `None` for an inline run, which is too short to be killed.
    kill: Option<Arc<AtomicBool>>,
    inline_checks: Cell<u32>,
    stopped: Cell<Option<StopReason>>,
}

impl ScriptTimer {
    pub fn start(computing: Duration, kill: Arc<AtomicBool>) -> ScriptTimer {
        let now = Instant::now();
        ScriptTimer {
            compute_deadline: now + computing,
            total_deadline: now + TOTAL_TIME_MAX,
            kill: Some(kill),
            inline_checks: Cell::new(0),
            stopped: Cell::new(None),
        }
    }

    /// Starts the timer of an inline run.
    pub fn start_inline(time_limit: Duration) -> ScriptTimer {
        let deadline = Instant::now() + time_limit;
        ScriptTimer {
            compute_deadline: deadline,
            total_deadline: deadline,
            kill: None,
            inline_checks: Cell::new(0),
            stopped: Cell::new(None),
        }
    }

    pub fn is_inline(&self) -> bool {
        self.kill.is_none()
    }

    /// Why the script must stop, if it must. Once set, the reason never changes.
    pub fn stopped(&self) -> Option<StopReason> {
        self.stopped.get()
    }

    pub fn stop(&self, why: StopReason) {
        self.stopped.set(self.stopped().or(Some(why)));
    }

    /// Checks the kill flag and the deadlines, and returns whether the script must stop.
    pub fn should_stop(&self) -> bool {
        match &self.kill {
            Some(kill) if kill.load(Ordering::Relaxed) => self.stop(StopReason::Killed),
            Some(_) => {}
            None if self.inline_checks.get() == INLINE_CHECKS_MAX => self.stop(StopReason::NeedsThread),
            None => self.inline_checks.set(self.inline_checks.get() + 1),
        }
        let now = Instant::now();
        if now >= self.compute_deadline || now >= self.total_deadline {
            self.stop(if self.is_inline() { StopReason::NeedsThread } else { StopReason::TimedOut });
        }
        self.stopped().is_some()
    }

    /// Runs `work` without counting its duration as the script's computation time.
    pub fn exclude_wait<T>(&mut self, work: impl FnOnce() -> T) -> T {
        if self.is_inline() {
            return work();
        }
        let begin = Instant::now();
        let done = work();
        self.compute_deadline += begin.elapsed();
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_do_not_count_and_first_stop_reason_is_kept() {
        let mut timer = ScriptTimer::start(Duration::from_millis(20), Arc::default());
        timer.exclude_wait(|| std::thread::sleep(Duration::from_millis(40)));
        assert!(!timer.should_stop());
        let begin = Instant::now();
        while !timer.should_stop() {
            assert!(begin.elapsed() < Duration::from_secs(10));
        }
        timer.stop(StopReason::NoReply);
        assert_eq!(timer.stopped(), Some(StopReason::TimedOut));
        let kill = Arc::new(AtomicBool::new(true));
        let killed = ScriptTimer::start(COMPUTE_TIME_MAX, kill);
        assert!(killed.should_stop());
        assert_eq!(killed.stopped(), Some(StopReason::Killed));
    }
}

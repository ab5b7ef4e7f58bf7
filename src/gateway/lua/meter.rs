//! How long a script may run: a time for what it computes, and one for all of it, what it waits for included.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// What a script may compute, without what it waits for.
pub const COMPUTING_MAX: Duration = Duration::from_secs(5);
/// What it may take in all.
pub const RUN_MAX: Duration = Duration::from_secs(60);

/// Why a script was stopped. Nothing of it has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// It took too long.
    Time,
    /// Somebody has asked for it.
    Killed,
    /// What it has asked for cannot be answered.
    NoAnswer,
    /// A library function panicked, which is a bug in NodeNomad.
    Panicked,
}

/// The time of one script.
#[derive(Debug)]
pub struct Meter {
    computes_until: Instant,
    ends_at: Instant,
    /// Set by whoever wants it to end.
    kill: Arc<AtomicBool>,
    stopped: Cell<Option<Stop>>,
}

impl Meter {
    pub fn start(computing: Duration, kill: Arc<AtomicBool>) -> Meter {
        let now = Instant::now();
        Meter { computes_until: now + computing, ends_at: now + RUN_MAX, kill, stopped: Cell::new(None) }
    }

    /// Why it must end, if it must. Once it must it always must.
    pub fn stopped(&self) -> Option<Stop> {
        self.stopped.get()
    }

    pub fn stop(&self, why: Stop) {
        self.stopped.set(self.stopped().or(Some(why)));
    }

    /// Looks at the time.
    pub fn is_over(&self) -> bool {
        if self.kill.load(Ordering::Relaxed) {
            self.stop(Stop::Killed);
        }
        let now = Instant::now();
        if now >= self.computes_until || now >= self.ends_at {
            self.stop(Stop::Time);
        }
        self.stopped().is_some()
    }

    /// Does something that the script waits for, which is not its computing.
    pub fn waiting<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let begin = Instant::now();
        let done = work();
        self.computes_until += begin.elapsed();
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_is_not_computing_and_an_end_is_for_good() {
        let mut meter = Meter::start(Duration::from_millis(20), Arc::default());
        meter.waiting(|| std::thread::sleep(Duration::from_millis(40)));
        assert!(!meter.is_over());
        let begin = Instant::now();
        while !meter.is_over() {
            assert!(begin.elapsed() < Duration::from_secs(10));
        }
        meter.stop(Stop::NoAnswer);
        assert_eq!(meter.stopped(), Some(Stop::Time));
        let kill = Arc::new(AtomicBool::new(true));
        let killed = Meter::start(COMPUTING_MAX, kill);
        assert!(killed.is_over());
        assert_eq!(killed.stopped(), Some(Stop::Killed));
    }
}

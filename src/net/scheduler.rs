//! Token buckets of CPU time for the background work of a node.
//!
//! A node has one [`Scheduler`], and work enters it through the [`Lane`] of its class. Work runs in steps of about a
//! millisecond. Each step is charged its thread's CPU time, and the next step of its class waits until the allowance has
//! covered the charges. [`nodenomad_model::schedule::background`] computes the allowances.
//!
//! A simulation charges a modeled cost instead. Its blocking work cannot sleep, so [`Lane::run`] waits afterwards.
//!
//! ## Invariants and what guards each
//!
//! - All work of a class shares one allowance: guarded by `tests::copies_share_a_third_of_a_busy_node`.
//! - No class waits for another: guarded by `tests::debt_shortens_a_wait_that_has_begun`.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use nodenomad_model::schedule::background::{CpuBucket, allowance};
pub use nodenomad_model::schedule::background::{CpuUsage, WorkClass};

use super::exec::Exec;

/// How long work runs before it is charged. A shorter wait is left to a later step, because timers are no finer.
const STEP: Duration = Duration::from_millis(1);
/// A waiting step checks this often whether its allowance has grown.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// The shortest time over which usage is measured. It spans several periods of a quota.
const USAGE_WINDOW: Duration = Duration::from_millis(300);
/// What a simulation charges for each job, and for each call of [`Pace::step`].
const MODELED_JOB_COST: Duration = Duration::from_micros(250);
const MODELED_STEP_COST: Duration = Duration::from_micros(25);

/// Returns the node's usage since the previous call, which was the given time ago.
pub type UsageMeter = Box<dyn FnMut(Duration) -> CpuUsage + Send>;

/// The accounts of all classes. The default scheduler only counts, and delays nothing.
#[derive(Default)]
pub struct Scheduler {
    /// Atomic, so that a charge never waits for a thread of low priority.
    charged_ns: [AtomicU64; 4],
    /// The bits of an `f64`.
    debts: [AtomicU64; 4],
    window: Mutex<Option<Window>>,
    state: Mutex<State>,
}

/// The measurement in progress.
struct Window {
    meter: UsageMeter,
    began_at: Instant,
    charged: [Duration; 4],
}

#[derive(Default)]
struct State {
    /// The result of the last window.
    usage: CpuUsage,
    by_class: [f64; 4],
    /// Each bucket, with the time of its last refill.
    buckets: [(CpuBucket, Option<Instant>); 4],
}

/// Runs work of one class. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Lane {
    scheduler: Arc<Scheduler>,
    exec: Exec,
    class: WorkClass,
}

/// Divides the blocking work of [`Lane::run`] into steps.
pub struct Pace {
    lane: Lane,
    /// When the work was last charged, and the thread's CPU time then.
    charged_at: Instant,
    thread_time: Duration,
    paused: Duration,
}

impl Scheduler {
    /// Creates a scheduler that calls `meter` only while there is background work. Nothing waits before the first call.
    pub fn new(meter: UsageMeter) -> Arc<Scheduler> {
        let window = Window { meter, began_at: Instant::now(), charged: Default::default() };
        Arc::new(Scheduler { window: Mutex::new(Some(window)), ..Scheduler::default() })
    }

    /// Returns the lane of `class`.
    pub fn lane(self: &Arc<Self>, exec: Exec, class: WorkClass) -> Lane {
        Lane { scheduler: self.clone(), exec, class }
    }

    /// The CPU time that `class` has used.
    pub fn charged(&self, class: WorkClass) -> Duration {
        Duration::from_nanos(self.charged_ns[class as usize].load(Ordering::Relaxed))
    }

    /// Sets the debt that the share of `class` follows ([`WorkClass::share`]).
    pub fn set_debt(&self, class: WorkClass, debt: f64) {
        self.debts[class as usize].store(debt.to_bits(), Ordering::Relaxed);
    }

    /// The share of the capacity that `class` is guaranteed now.
    pub fn share(&self, class: WorkClass) -> f64 {
        class.share(self.debt(class))
    }

    fn debt(&self, class: WorkClass) -> f64 {
        f64::from_bits(self.debts[class as usize].load(Ordering::Relaxed))
    }

    /// Ends the window if it is long enough, unless another thread is doing so.
    fn measure(&self, now: Instant) {
        let Some(mut window) = self.window.try_lock() else { return };
        let Some(window) = window.as_mut().filter(|window| now - window.began_at >= USAGE_WINDOW) else {
            return;
        };
        let elapsed = now - std::mem::replace(&mut window.began_at, now);
        let before = std::mem::replace(&mut window.charged, WorkClass::ALL.map(|class| self.charged(class)));
        let usage = (window.meter)(elapsed);
        let mut state = self.state.lock();
        state.usage = usage;
        state.by_class = std::array::from_fn(|n| (window.charged[n] - before[n]).div_duration_f64(elapsed));
    }
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Scheduler").field(&self.charged_ns).finish()
    }
}

impl Lane {
    /// Runs one step of blocking work, once the class may run. A step on idle time has low priority.
    pub async fn step<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        let is_idle_time = self.wait().await;
        self.on_thread(is_idle_time, move |_| work()).await
    }

    /// Runs long blocking work, which must call [`Pace::step`] at least about once a millisecond.
    pub async fn run<R: Send + 'static>(&self, work: impl FnOnce(&mut Pace) -> R + Send + 'static) -> R {
        self.wait().await;
        // A thread cannot regain normal priority, and low priority guarantees only about a tenth of a processor.
        let result = self.on_thread(self.class == WorkClass::Maintenance, work).await;
        if let Exec::Inline { .. } = self.exec {
            self.wait().await;
        }
        result
    }

    /// Charges the class for each poll of `future`, but never delays one. The class's next steps wait instead. Calls must
    /// not be nested.
    pub async fn metered<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            let before = self.exec.thread_time();
            let poll = future.as_mut().poll(context);
            self.charge(self.exec.thread_time().saturating_sub(before));
            poll
        })
        .await
    }

    /// Charges the class for CPU time that was used elsewhere.
    pub fn charge(&self, time: Duration) {
        self.scheduler.charged_ns[self.class as usize].fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }

    /// The CPU time that the class has used.
    pub fn charged(&self) -> Duration {
        self.scheduler.charged(self.class)
    }

    /// Waits until the class may run. Returns true if it runs on idle time.
    pub async fn wait(&self) -> bool {
        let ticket = self.charged();
        loop {
            match self.turn(ticket) {
                Ok(is_idle_time) => return is_idle_time,
                Err(wait) => tokio::time::sleep(wait).await,
            }
        }
    }

    /// Returns whether the class runs on idle time, or else how long to wait before the next call.
    fn turn(&self, ticket: Duration) -> Result<bool, Duration> {
        let Lane { scheduler, class, .. } = self;
        let now = Instant::now();
        scheduler.measure(now);
        let mut state = scheduler.state.lock();
        let allowance = allowance(*class, scheduler.debt(*class), &state.usage, &state.by_class);
        let (bucket, refilled_at) = &mut state.buckets[*class as usize];
        let elapsed = refilled_at.replace(now).map_or(Duration::ZERO, |at| now - at);
        bucket.refill(allowance, elapsed, self.charged());
        let wait = bucket.wait(allowance, ticket);
        if wait < STEP { Ok(allowance.is_idle_time) } else { Err(wait.min(WAIT_MAX)) }
    }

    async fn on_thread<R: Send + 'static>(
        &self,
        is_low_priority: bool,
        work: impl FnOnce(&mut Pace) -> R + Send + 'static,
    ) -> R {
        let lane = self.clone();
        let charged = move || {
            let thread_time = lane.exec.thread_time();
            let mut pace = Pace { lane, charged_at: Instant::now(), thread_time, paused: Duration::ZERO };
            let result = work(&mut pace);
            pace.charge(MODELED_JOB_COST);
            result
        };
        self.exec.blocking_at(is_low_priority, charged).await
    }
}

impl Pace {
    /// Charges the work so far, and sleeps until its class may continue. Cheap enough to call every few microseconds.
    /// Hold no lock that requests need.
    pub fn step(&mut self) {
        match self.lane.exec {
            Exec::Inline { .. } => self.charge(MODELED_STEP_COST),
            Exec::Threads if self.charged_at.elapsed() < STEP => {}
            Exec::Threads => {
                self.charge(MODELED_STEP_COST);
                let ticket = self.lane.charged();
                while let Err(wait) = self.lane.turn(ticket) {
                    self.lane.exec.sleep_thread(wait);
                    self.paused += wait;
                }
                self.charged_at = Instant::now();
            }
        }
    }

    /// Moves the rest of the work to another class.
    pub fn set_class(&mut self, class: WorkClass) {
        self.lane.class = class;
    }

    /// For how long the work has slept.
    pub fn paused(&self) -> Duration {
        self.paused
    }

    fn charge(&mut self, modeled_cost: Duration) {
        let before = std::mem::replace(&mut self.thread_time, self.lane.exec.thread_time());
        self.lane.charge(match self.lane.exec {
            Exec::Threads => self.thread_time.saturating_sub(before),
            Exec::Inline { .. } => modeled_cost,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };
    const CAPACITY: f64 = 0.03;

    async fn busy_node() -> Arc<Scheduler> {
        let usage = CpuUsage { capacity: CAPACITY, is_quota: true, used: CAPACITY, unused: 0.0 };
        let scheduler = Scheduler::new(Box::new(move |_| usage));
        tokio::time::sleep(USAGE_WINDOW).await;
        scheduler
    }

    #[tokio::test(start_paused = true)]
    async fn copies_share_a_third_of_a_busy_node() {
        let scheduler = busy_node().await;
        scheduler.set_debt(WorkClass::Copy, 1.0);
        let (lane, start) = (scheduler.lane(EXEC, WorkClass::Copy), Instant::now());
        let in_steps = async {
            for _ in 0..200 {
                lane.step(|| ()).await;
            }
        };
        let in_jobs = async {
            for _ in 0..100 {
                lane.run(|pace| (0..10).for_each(|_| pace.step())).await;
            }
        };
        tokio::join!(in_steps, in_jobs);
        let charged = scheduler.charged(WorkClass::Copy);
        assert_eq!(charged, Duration::from_millis(100));
        let share = charged.div_duration_f64(start.elapsed()) / CAPACITY;
        assert!((0.32..0.35).contains(&share), "{share}");
    }

    #[tokio::test(start_paused = true)]
    async fn debt_shortens_a_wait_that_has_begun() {
        let scheduler = busy_node().await;
        let (lane, start) = (scheduler.lane(EXEC, WorkClass::Compaction), Instant::now());
        // Two seconds at the smallest share, and 100 ms at the largest.
        lane.charge(Duration::from_millis(3));
        let other_class = async {
            scheduler.lane(EXEC, WorkClass::Flush).step(|| ()).await;
            scheduler.set_debt(WorkClass::Compaction, 1.0);
        };
        tokio::join!(lane.wait(), other_class);
        assert!((90..120).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn threads_are_charged_their_cpu_time() {
        let scheduler = Arc::<Scheduler>::default();
        let spin = || {
            let end = Exec::Threads.thread_time() + STEP;
            while Exec::Threads.thread_time() < end {}
        };
        let lane = |class| scheduler.lane(Exec::Threads, class);
        lane(WorkClass::Flush).step(spin).await;
        lane(WorkClass::Copy).metered(async { spin() }).await;
        lane(WorkClass::Maintenance).run(move |_| spin()).await;
        assert_eq!(WorkClass::ALL.map(|class| scheduler.charged(class) >= STEP), [true, false, true, true]);
    }
}

//! Deterministic simulation testing: a whole cluster runs on one thread, in simulated time, from one seed.
//!
//! The simulation runs the production code: nodes start with `Node::start`, and clients use the client
//! library. Only five abstractions are replaced: the network, disks, clocks, randomness and threads. Each
//! node's tasks run in their own `LocalSet`, and dropping that set simulates the death of the process.
//!
//! A run that fails prints its seed and the command that reproduces it.

pub mod indexes;
pub mod ledger;
pub mod log_capture;
pub mod run_layout;
pub mod machine;
pub mod parallel;
pub mod resp;
pub mod resharder;
pub mod clock_freeze;
pub mod trace;
pub mod txn_workload;
pub mod wire_client;
pub mod world;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use nodenomad_net::containment::OnPanic;
use nodenomad_net::rng::Rng;
use nodenomad_replication::raft::runtime::simulate;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

pub use ledger::Ledger;
pub use trace::Trace;
pub use world::World;

/// Environment variable that selects one seed to run instead of the test's own seeds.
pub const SEED_VARIABLE: &str = "NOMAD_SIM_SEED";
/// Environment variable that shows the nodes' logs, with a filter in `RUST_LOG` syntax.
pub const LOG_VARIABLE: &str = "NOMAD_SIM_LOG";
/// Whether the seed fully determines a run. Tokio makes random choices too, such as the order in which a
/// `watch` wakes its receivers, and accepts a seed only when it is built with `--cfg tokio_unstable`.
/// `.cargo/config.toml` sets that flag, but a `RUSTFLAGS` environment variable overrides it.
pub const SEEDED: bool = cfg!(tokio_unstable);
/// The message to show if [`SEEDED`] is false.
pub const UNSEEDED: &str = "built without `--cfg tokio_unstable`, so the seed does not fully determine the run: add the flag to \
     RUSTFLAGS, which overrides .cargo/config.toml";
/// The default limit on the duration of a run, in simulated time.
const RUN_LIMIT: Duration = Duration::from_secs(1800);

const PANIC_POLL_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// Number of tasks that panicked on this thread. Their panics end up in join handles that are never
    /// awaited.
    static PANICS: Cell<u32> = const { Cell::new(0) };
    /// The message and source file of the first panic.
    static FIRST_PANIC: RefCell<Option<(String, String)>> = const { RefCell::new(None) };
    /// Set while panics are expected, so that they are not printed.
    static QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Prints the command that reproduces a run if the run panics.
struct ReplayHint {
    test: &'static str,
    seed: u64,
}

impl Drop for ReplayHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let ReplayHint { test, seed } = self;
            if !SEEDED {
                eprintln!("{UNSEEDED}");
            }
            eprintln!(
                "seed {seed} failed; to reproduce: {SEED_VARIABLE}={seed} cargo test {test} -- --include-ignored"
            );
        }
    }
}

/// Runs a test for each of `seeds`, or only for the seed in [`SEED_VARIABLE`]. `test` is the name of the test
/// function, for the command that reproduces a failure.
pub fn for_seeds<F: Future<Output = ()>>(
    test: &'static str,
    seeds: impl IntoIterator<Item = u64>,
    body: impl Fn(Rc<World>) -> F,
) {
    match std::env::var(SEED_VARIABLE) {
        Ok(seed) => run(test, seed.parse().expect("a seed is a number"), &body),
        Err(_) => seeds.into_iter().for_each(|seed| run(test, seed, &body)),
    }
}

/// Like [`for_seeds`], but runs only the first seed unless `NODENOMAD_TEST_ALL` is set, as in `.ci/search`. Use it if
/// the other seeds only vary the timing, and not if a seed selects a case.
pub fn for_first<F: Future<Output = ()>>(
    test: &'static str,
    seeds: impl IntoIterator<Item = u64>,
    body: impl Fn(Rc<World>) -> F,
) {
    let count = if std::env::var_os("NODENOMAD_TEST_ALL").is_some() { usize::MAX } else { 1 };
    for_seeds(test, seeds.into_iter().take(count), body);
}

/// Runs one simulation to completion.
pub fn run<F: Future>(test: &'static str, seed: u64, body: impl Fn(Rc<World>) -> F) -> F::Output {
    let _hint = ReplayHint { test, seed };
    simulate_seed(seed, body)
}

/// Like [`run`], but does not print how to reproduce a failure.
pub fn simulate_seed<F: Future>(seed: u64, body: impl Fn(Rc<World>) -> F) -> F::Output {
    simulate_with_limit(RUN_LIMIT, seed, body)
}

/// Like [`simulate_seed`], with a limit on the simulated time.
pub fn simulate_with_limit<F: Future>(
    limit: Duration,
    seed: u64,
    body: impl Fn(Rc<World>) -> F,
) -> F::Output {
    count_panics();
    let _log = show_log();
    let rng = Rng::from_seed(seed);
    simulate(rng.fork());
    PANICS.set(0);
    FIRST_PANIC.take();
    let runtime = runtime(&rng);
    let outer = LocalSet::new();
    let done = outer.block_on(&runtime, async {
        let world = Rc::new(World::new(seed, rng));
        let done = tokio::select! {
            biased;
            () = wait_for_panic() => panic!("a task has panicked"),
            // Boxed, because each unoptimized frame above the test would hold several copies of its future.
            done = tokio::time::timeout(limit, Box::pin(body(world.clone()))) => done,
        };
        let done = done.unwrap_or_else(|_| panic!("not finished after {limit:?} of simulated time"));
        world.end();
        done
    });
    drop(outer);
    assert_eq!(PANICS.get(), 0, "no task panics");
    done
}

fn runtime(rng: &Rng) -> Runtime {
    let mut builder = Builder::new_current_thread();
    seed(&mut builder, rng.number());
    builder.enable_time().start_paused(true).build().unwrap()
}

/// Seeds the random number generator of tokio.
#[cfg(tokio_unstable)]
fn seed(builder: &mut Builder, number: u64) {
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&number.to_le_bytes()));
}

#[cfg(not(tokio_unstable))]
fn seed(_: &mut Builder, _: u64) {}

/// Returns the message and source file of the first panic in the last run.
pub fn first_panic() -> Option<(String, String)> {
    FIRST_PANIC.with_borrow(Clone::clone)
}

/// Sets whether panics are printed.
pub fn show_panics(shown: bool) {
    QUIET.set(!shown);
}

/// Returns once a task has panicked. Later failures would be less informative.
async fn wait_for_panic() {
    while PANICS.get() == 0 {
        tokio::time::sleep(PANIC_POLL_INTERVAL).await;
    }
}

fn count_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            // A contained bug still fails the test.
            if OnPanic::current() == OnPanic::RejectInput {
                return;
            }
            PANICS.set(PANICS.get() + 1);
            if PANICS.get() == 1 {
                let text = info.payload_as_str().unwrap_or_default().to_owned();
                let location = info.location().map(|location| location.file().to_owned());
                FIRST_PANIC.set(Some((text, location.unwrap_or_default())));
            }
            if !QUIET.get() {
                default_hook(info);
            }
        }));
    });
}

fn show_log() -> Option<tracing::subscriber::DefaultGuard> {
    let filter = std::env::var(LOG_VARIABLE).ok()?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .without_time()
        .with_ansi(false)
        .finish();
    Some(tracing::subscriber::set_default(subscriber))
}

//! A node's pool of Lua interpreters, and the registry of running scripts.
//!
//! A semaphore limits the number of concurrent scripts; further scripts wait. A user can kill their own
//! scripts. An inline run needs no permit: it uses little memory, and each thread has at most one at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::functions::{Declaration, Library};
use super::interpreter::{Interpreter, MEMORY_MAX_BYTES};
use super::library::CALL_BUDGET_BYTES;
use super::source::Script;
use super::time_limit::COMPUTE_TIME_MAX;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;

/// Maximum number of concurrent scripts. Most running scripts are waiting for reads.
pub const CONCURRENT_SCRIPTS_MAX: usize = 16;
/// Maximum memory use of one running script, in bytes.
pub const BYTES_PER_SCRIPT: usize = MEMORY_MAX_BYTES + CALL_BUDGET_BYTES;

/// Admits scripts and lends them interpreters.
pub struct ScriptEngine {
    pub exec: Exec,
    pub rng: Rng,
    permits: Semaphore,
    idle: Mutex<Vec<Interpreter>>,
    running: Mutex<Vec<RunningScript>>,
}

/// A running script's user and kill flag.
struct RunningScript {
    user: String,
    kill: Arc<AtomicBool>,
    /// `None` unless the script is a function.
    function: Option<RunningFunction>,
}

/// A running call of a function.
#[derive(Clone, Debug)]
pub struct RunningFunction {
    pub name: Bytes,
    /// The command that called the function.
    pub command: Vec<Bytes>,
    pub started_at: Instant,
}

/// A permit to run one script. Dropping it admits the next script.
pub struct ScriptPermit<'a> {
    engine: &'a ScriptEngine,
    pub kill: Arc<AtomicBool>,
    _permit: SemaphorePermit<'a>,
}

impl ScriptEngine {
    /// An engine that runs as many scripts at a time as fit into `budget_bytes`, and at least one.
    pub fn new(exec: Exec, rng: Rng, budget_bytes: usize) -> ScriptEngine {
        let permits = Semaphore::new((budget_bytes / BYTES_PER_SCRIPT).clamp(1, CONCURRENT_SCRIPTS_MAX));
        let (idle, running) = (Mutex::default(), Mutex::default());
        ScriptEngine { exec, rng, permits, idle, running }
    }

    /// Waits for a permit to run a script or a function as `user`.
    pub async fn acquire(&self, user: &str, function: Option<RunningFunction>) -> ScriptPermit<'_> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let kill = Arc::<AtomicBool>::default();
        self.running.lock().push(RunningScript { user: user.to_owned(), kill: Arc::clone(&kill), function });
        ScriptPermit { engine: self, kill, _permit: permit }
    }

    /// Takes an idle interpreter from the pool, or creates a new one.
    ///
    /// # Errors
    ///
    /// Fails if there is not enough memory for a new interpreter.
    pub fn take_interpreter(&self) -> Result<Interpreter, mlua::Error> {
        let idle = self.idle.lock().pop();
        idle.map_or_else(Interpreter::new, Ok)
    }

    pub fn return_interpreter(&self, interpreter: Interpreter) {
        self.idle.lock().push(interpreter);
    }

    /// Checks that a script compiles.
    ///
    /// # Errors
    ///
    /// Returns the compile error, worded as in Redis.
    pub async fn check(&self, script: &Arc<Script>) -> Result<(), String> {
        let script = Arc::clone(script);
        self.on_thread(move |interpreter| interpreter.check(&script, COMPUTE_TIME_MAX)).await
    }

    /// Runs the top level of a library, and returns the functions that it registers.
    ///
    /// # Errors
    ///
    /// Returns the error, worded as in Redis.
    pub async fn declarations(&self, library: &Arc<Library>) -> Result<Vec<Declaration>, String> {
        let library = Arc::clone(library);
        self.on_thread(move |interpreter| interpreter.declarations(&library, COMPUTE_TIME_MAX)).await
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Interpreter) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let mut interpreter = self.take_interpreter().map_err(|error| format!("ERR {error}"))?;
        let compile = move || {
            let checked = work(&mut interpreter);
            (checked, interpreter.prepare_for_reuse().then_some(interpreter))
        };
        let (checked, interpreter) = self.exec.blocking(compile).await;
        interpreter.into_iter().for_each(|interpreter| self.return_interpreter(interpreter));
        checked
    }

    /// The user's function that has been running longest on this node.
    pub fn running_function(&self, user: &str) -> Option<RunningFunction> {
        self.running
            .lock()
            .iter()
            .filter(|running| running.user == user)
            .find_map(|running| running.function.clone())
    }

    /// Kills either the user's functions or their other scripts on this node, and returns their number.
    pub fn kill_all(&self, user: &str, functions: bool) -> usize {
        let running = self.running.lock();
        let owned =
            running.iter().filter(|running| running.user == user && running.function.is_some() == functions);
        owned.map(|running| running.kill.store(true, Ordering::Relaxed)).count()
    }
}

impl Drop for ScriptPermit<'_> {
    fn drop(&mut self) {
        self.engine.running.lock().retain(|running| !Arc::ptr_eq(&running.kill, &self.kill));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn concurrency_is_limited_and_users_can_kill_their_scripts() {
        let engine = ScriptEngine::new(Exec::Threads, Rng::from_seed(1), 2 * BYTES_PER_SCRIPT - 1);
        let only = engine.acquire("ann", None).now_or_never();
        assert!(only.is_some() && engine.acquire("ann", None).now_or_never().is_none());
        let engine = ScriptEngine::new(Exec::Threads, Rng::from_seed(1), usize::MAX);
        let acquire = |user| engine.acquire(user, None).now_or_never();
        let mut permits: Vec<ScriptPermit<'_>> =
            (0..CONCURRENT_SCRIPTS_MAX).map(|_| acquire("ann").unwrap()).collect();
        assert!(acquire("bob").is_none());
        permits.pop();
        let bobs_permit = acquire("bob").unwrap();
        assert_eq!(engine.kill_all("bob", true), 0);
        assert_eq!((engine.kill_all("bob", false), engine.kill_all("eve", false)), (1, 0));
        assert!(bobs_permit.kill.load(Ordering::Relaxed) && !permits[0].kill.load(Ordering::Relaxed));
        drop(bobs_permit);
        assert_eq!(engine.kill_all("bob", false), 0);
    }
}

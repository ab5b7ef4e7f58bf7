//! The interpreters of a node, and the scripts that run.
//!
//! Promises: only so many run at a time, and the others wait. Whoever runs scripts can end them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::interpreter::{Interpreter, MEMORY_MAX_BYTES};
use super::library::ROOM_BYTES;
use super::meter::COMPUTING_MAX;
use super::source::Script;
use nodenomad_net::chance::Chance;
use nodenomad_net::exec::Exec;

/// Scripts that run at a time. Most of them wait for what they read.
pub const RUNNING_MAX: usize = 16;
/// The most memory that a running script takes.
pub const RUNNING_BYTES: usize = MEMORY_MAX_BYTES + ROOM_BYTES;

/// Runs scripts.
pub struct Engine {
    pub exec: Exec,
    pub chance: Chance,
    places: Semaphore,
    idle: Mutex<Vec<Interpreter>>,
    running: Mutex<Vec<Running>>,
}

/// A script that runs.
struct Running {
    user: String,
    kill: Arc<AtomicBool>,
}

/// A place to run a script in. Dropping it makes room.
pub struct Place<'a> {
    engine: &'a Engine,
    pub kill: Arc<AtomicBool>,
    _permit: SemaphorePermit<'a>,
}

impl Engine {
    /// An engine that runs as many scripts at a time as fit into `budget_bytes`, and at least one.
    pub fn new(exec: Exec, chance: Chance, budget_bytes: usize) -> Engine {
        let places = Semaphore::new((budget_bytes / RUNNING_BYTES).clamp(1, RUNNING_MAX));
        let (idle, running) = (Mutex::default(), Mutex::default());
        Engine { exec, chance, places, idle, running }
    }

    /// Waits for a place to run a script in, for this user.
    pub async fn enter(&self, user: &str) -> Place<'_> {
        let permit = self.places.acquire().await.expect("nobody closes it");
        let kill = Arc::<AtomicBool>::default();
        self.running.lock().push(Running { user: user.to_owned(), kill: Arc::clone(&kill) });
        Place { engine: self, kill, _permit: permit }
    }

    /// An interpreter: one that is idle, or a new one.
    ///
    /// # Errors
    ///
    /// If there is no memory for one.
    pub fn take(&self) -> Result<Interpreter, mlua::Error> {
        let idle = self.idle.lock().pop();
        idle.map_or_else(Interpreter::new, Ok)
    }

    pub fn give_back(&self, interpreter: Interpreter) {
        self.idle.lock().push(interpreter);
    }

    /// Whether a script can be compiled.
    ///
    /// # Errors
    ///
    /// Why not, in Redis' words.
    pub async fn check(&self, script: &Arc<Script>) -> Result<(), String> {
        let _permit = self.places.acquire().await.expect("nobody closes it");
        let mut interpreter = self.take().map_err(|error| format!("ERR {error}"))?;
        let script = Arc::clone(script);
        let look = move || {
            let checked = interpreter.check(&script, COMPUTING_MAX);
            (checked, interpreter.tidy().then_some(interpreter))
        };
        let (checked, interpreter) = self.exec.blocking(look).await;
        interpreter.into_iter().for_each(|interpreter| self.give_back(interpreter));
        checked
    }

    /// Ends the scripts of a user that run here; how many there were.
    pub fn end_all(&self, user: &str) -> usize {
        let running = self.running.lock();
        let his = running.iter().filter(|running| running.user == user);
        his.map(|running| running.kill.store(true, Ordering::Relaxed)).count()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.engine.running.lock().retain(|running| !Arc::ptr_eq(&running.kill, &self.kill));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn only_so_many_run_and_each_can_be_ended_by_its_user() {
        let engine = Engine::new(Exec::Threads, Chance::from_seed(1), 2 * RUNNING_BYTES - 1);
        let only = engine.enter("ann").now_or_never();
        assert!(only.is_some() && engine.enter("ann").now_or_never().is_none());
        let engine = Engine::new(Exec::Threads, Chance::from_seed(1), usize::MAX);
        let enter = |user| engine.enter(user).now_or_never();
        let mut places: Vec<Place<'_>> = (0..RUNNING_MAX).map(|_| enter("ann").unwrap()).collect();
        assert!(enter("bob").is_none());
        places.pop();
        let his = enter("bob").unwrap();
        assert_eq!((engine.end_all("bob"), engine.end_all("eve")), (1, 0));
        assert!(his.kill.load(Ordering::Relaxed) && !places[0].kill.load(Ordering::Relaxed));
        drop(his);
        assert_eq!(engine.end_all("bob"), 0);
    }
}

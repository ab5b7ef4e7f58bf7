//! Admission control for the memory of gateway requests.
//!
//! All gateways of a node share the same [`Budget`]s ([`nodenomad_model::memory`]). A connection holds a
//! [`Reservation`] in each, and grows it before it keeps data. The first [`FREE_BYTES`] of a reservation are not
//! counted, so small requests work even while large ones have exhausted a budget.
//!
//! A request often learns its size only as it reads. If every request waited for more memory while holding
//! some, they would deadlock. So a request that cannot grow fails before it has changed anything, releases
//! its memory, queues for a larger reservation, and starts again ([`Reservation::retry`]). Receiving requests
//! and executing them have separate budgets for the same reason.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use nodenomad_client::{Cause, Error};

/// The part of a reservation that is not counted. The connection limit bounds it.
pub const FREE_BYTES: usize = 64 << 10;
/// How long a request waits for memory before it is refused. Common clients time out after 5 s.
pub const WAIT_MAX: Duration = Duration::from_secs(3);
/// The bytes that one permit stands for.
const UNIT_BYTES: usize = 4 << 10;

/// Memory that many connections share. Clones share it too.
#[derive(Clone)]
pub struct Budget {
    permits: Arc<Semaphore>,
    bytes: usize,
}

/// A part of a budget, which is returned when the last clone is dropped.
#[derive(Clone)]
pub struct Reservation {
    budget: Budget,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    permit: Option<OwnedSemaphorePermit>,
    /// The size of the last request that was refused.
    refused_bytes: usize,
}

/// A budget has too little free memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exhausted {
    pub budget_bytes: usize,
}

impl Exhausted {
    /// The exhaustion that a client error stands for, if any.
    pub fn from_error(error: &Error) -> Option<Exhausted> {
        match error {
            Error::Full(Cause::TransactionBytes { max }) => Some(Exhausted { budget_bytes: *max }),
            _ => None,
        }
    }
}

impl From<Exhausted> for Error {
    fn from(exhausted: Exhausted) -> Error {
        Error::Full(Cause::TransactionBytes { max: exhausted.budget_bytes })
    }
}

impl Budget {
    pub fn new(bytes: usize) -> Budget {
        Budget { permits: Arc::new(Semaphore::new(bytes / UNIT_BYTES)), bytes }
    }

    /// An empty reservation.
    pub fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), state: Arc::default() }
    }
}

impl Reservation {
    /// The size of the whole budget, which no reservation can exceed.
    pub fn budget_bytes(&self) -> usize {
        self.budget.bytes
    }

    /// Grows the reservation to at least `bytes`, if the budget has that much free.
    pub fn try_grow(&self, bytes: usize) -> Result<(), Exhausted> {
        if bytes <= FREE_BYTES {
            return Ok(());
        }
        let mut state = self.state.lock();
        let missing = state.missing_permits(bytes);
        if missing > 0 {
            state.refused_bytes = bytes;
            let permits = Arc::clone(&self.budget.permits);
            state.add(permits.try_acquire_many_owned(missing).map_err(|_| self.exhausted())?);
        }
        Ok(())
    }

    /// Like [`Reservation::try_grow`], but waits in a FIFO queue until the deadline.
    pub async fn grow(&self, bytes: usize, deadline: Instant) -> Result<(), Exhausted> {
        let refusal = match self.try_grow(bytes) {
            Err(refusal) if bytes <= self.budget.bytes => refusal,
            decided => return decided,
        };
        let missing = self.state.lock().missing_permits(bytes);
        let acquired =
            timeout_at(deadline, Arc::clone(&self.budget.permits).acquire_many_owned(missing)).await;
        let Ok(Ok(permit)) = acquired else { return Err(refusal) };
        self.state.lock().add(permit);
        Ok(())
    }

    /// Shrinks the reservation to at most `bytes`. Returns whether that released anything.
    pub fn shrink(&self, bytes: usize) -> bool {
        let Some(permit) = &mut self.state.lock().permit else { return false };
        let excess = permit.num_permits().saturating_sub(permits_for(bytes));
        excess > 0 && permit.split(excess).is_some()
    }

    /// Runs `attempt`, and runs it again with a larger reservation whenever it fails for lack of memory. An attempt
    /// that fails this way must have changed nothing.
    pub async fn retry<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (mut deadline, mut reserved_bytes) = (None, 0);
        loop {
            match attempt().await {
                Err(error) if Exhausted::from_error(&error).is_some() => self.shrink(0),
                result => return result,
            };
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + WAIT_MAX);
            if Instant::now() >= deadline {
                return Err(self.exhausted().into());
            }
            // Geometric growth keeps the number of attempts small.
            let refused_bytes = self.state.lock().refused_bytes;
            reserved_bytes = refused_bytes.max((4 * reserved_bytes).min(self.budget.bytes / 2));
            self.grow(reserved_bytes, deadline).await?;
        }
    }

    fn exhausted(&self) -> Exhausted {
        Exhausted { budget_bytes: self.budget.bytes }
    }
}

impl State {
    fn missing_permits(&self, bytes: usize) -> u32 {
        let held = self.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        u32::try_from(permits_for(bytes).saturating_sub(held)).unwrap_or(u32::MAX)
    }

    fn add(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.permit {
            Some(permit) => permit.merge(more),
            None => self.permit = Some(more),
        }
    }
}

fn permits_for(bytes: usize) -> usize {
    bytes.saturating_sub(FREE_BYTES).div_ceil(UNIT_BYTES)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn connections_share_the_budget_and_small_requests_always_fit() {
        let budget = Budget::new(8 * MIB);
        let [first, second] = [(); 2].map(|()| budget.reservation());
        assert_eq!(first.try_grow(8 * MIB + FREE_BYTES + 1), Err(Exhausted { budget_bytes: 8 * MIB }));
        assert!(first.try_grow(8 * MIB + FREE_BYTES).is_ok() && first.try_grow(MIB).is_ok());
        assert!(second.try_grow(FREE_BYTES).is_ok() && second.try_grow(FREE_BYTES + 1).is_err());
        assert!(first.shrink(7 * MIB) && !first.shrink(7 * MIB));
        assert!(second.try_grow(MIB).is_ok() && second.try_grow(2 * MIB).is_err());
        drop(first);
        assert!(second.try_grow(8 * MIB).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn growing_requests_do_not_deadlock() {
        let (budget, attempts) = (Budget::new(16 * MIB), AtomicUsize::new(0));
        let request = |mib: usize| {
            let (memory, attempts) = (budget.reservation(), &attempts);
            async move {
                let attempt = || async {
                    attempts.fetch_add(1, Ordering::Relaxed);
                    for read in 1..=mib {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        memory.try_grow(read * MIB)?;
                    }
                    Ok(())
                };
                memory.retry(attempt).await
            }
        };
        assert!(join_all((0..100).map(|_| request(7))).await.iter().all(Result::is_ok));
        assert!(attempts.load(Ordering::Relaxed) <= 400, "{attempts:?}");

        let began = Instant::now();
        assert!(Exhausted::from_error(&request(17).await.unwrap_err()).is_some());
        assert!(began.elapsed() < WAIT_MAX / 10, "a request that can never fit does not wait");
        let holder = budget.reservation();
        holder.try_grow(16 * MIB).unwrap();
        assert!(request(1).await.is_err() && began.elapsed() >= WAIT_MAX);
    }
}

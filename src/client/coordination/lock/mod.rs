//! Distributed locks and leader election, with a first-come, first-served queue and fencing tokens.
//!
//! ```no_run
//! # use nodenomad_client::{Client, Error};
//! # async fn run(client: Client) -> Result<(), Error> {
//! let lock = client.lock(b"report").await?;
//! let grant = lock.grant();
//! let work = client.txn(|t| async move {
//!     t.require_lock(grant).await?;
//!     t.put(b"/report", "done")
//! });
//! tokio::select! {
//!     loss = lock.lost() => println!("the lock was lost: {loss}"),
//!     result = work => result?,
//! }
//! lock.release().await
//! # }
//! ```
//!
//! An election is a lock whose holder publishes a value. This module repeats the steps of a [`Contender`], as the
//! clients of a gateway do. [`nodenomad_model::requests::lock`] describes the protocol.

mod stored;
mod contender;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::requests::lock::{TTL_DEFAULT, holder_id};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::lease::{Lease, LeaseLost, Leased, RETRY_PAUSE};
use crate::data::txn::Txn;
use crate::error::{Cause, Error};
use crate::kv::Client;

pub use contender::{AcquireStep, Contender, StepOutcome};
pub use stored::{LockGrant, StoredLock};

/// Options for [`Client::lock_with`].
#[derive(Clone, Debug)]
#[must_use]
pub struct LockOptions {
    ttl: Duration,
    wait: Option<Duration>,
    value: Bytes,
    description: String,
}

/// A lock that this process holds. A background task renews it. Dropping it releases the lock in the background.
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    contender: Arc<Contender>,
    grant: LockGrant,
    ttl: Duration,
    lease: Lease,
}

/// The state of [`Client::observe_lock`].
struct Observer {
    lock: StoredLock,
    reported: Option<Option<LockGrant>>,
    read_at: Option<Timestamp>,
}

impl Default for LockOptions {
    fn default() -> LockOptions {
        LockOptions { ttl: TTL_DEFAULT, wait: None, value: Bytes::new(), description: "client".to_owned() }
    }
}

impl LockOptions {
    /// Sets how long the lock, or the place in its queue, outlives this process. The default is 15 s. A TTL below 5 s
    /// can run out while a shard elects a leader.
    pub fn ttl(self, ttl: Duration) -> LockOptions {
        LockOptions { ttl, ..self }
    }

    /// Gives up after this time. Zero tries once, without joining the queue. By default, the wait has no limit.
    pub fn wait(self, wait: Duration) -> LockOptions {
        LockOptions { wait: Some(wait), ..self }
    }

    /// Sets the value that observers see while this process holds the lock, such as the address of a leader.
    pub fn value(self, value: impl Into<Bytes>) -> LockOptions {
        LockOptions { value: value.into(), ..self }
    }

    /// Describes this process to other contenders. The holder ID is this text and a random number.
    pub fn description(self, description: impl Into<String>) -> LockOptions {
        LockOptions { description: description.into(), ..self }
    }
}

impl Client {
    /// Waits for the lock `name`, which is the key `/locks/NAME` in database 0. Waiters get the lock in the order of their
    /// arrival. The wait continues while the cluster is unavailable. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// [`Error::Forbidden`] without the permissions to read and write that key. [`Error::Invalid`] if the name is empty or
    /// has a zero byte, or if the key's class has `storage=memory` or `writes=available`.
    pub async fn lock(&self, name: &[u8]) -> Result<Lock, Error> {
        self.campaign(name, Bytes::new()).await
    }

    /// Waits until this process is the leader of the election `name`, and then publishes `value`. To resign, release the
    /// lock.
    ///
    /// # Errors
    /// The same as for [`Client::lock`].
    pub async fn campaign(&self, name: &[u8], value: Bytes) -> Result<Lock, Error> {
        let lock = self.lock_with(name, LockOptions::default().value(value)).await?;
        Ok(lock.expect("a wait without a limit ends with the lock or an error"))
    }

    /// Like [`Client::lock`], with options. Returns `None` if [`LockOptions::wait`] has passed.
    ///
    /// # Errors
    /// The same as for [`Client::lock`], and the error of the last request if the wait ends while requests fail.
    pub async fn lock_with(&self, name: &[u8], options: LockOptions) -> Result<Option<Lock>, Error> {
        self.lock_until(name, options, pending()).await
    }

    /// Like [`Client::lock_with`], but also gives up when `cancel` completes. Unlike dropping the future, this returns
    /// only after the queue has been left, so the process can exit. It can still return a lock that was just granted.
    ///
    /// # Errors
    /// The same as for [`Client::lock_with`].
    pub async fn lock_until(
        &self,
        name: &[u8],
        options: LockOptions,
        cancel: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, Error> {
        let contender = Contender::new(self, name, holder_id(&options.description, self.0.rng.number()))?;
        let (caller, waiting) = oneshot::channel::<()>();
        // A task of its own can still leave the queue after this future is dropped.
        let mut task = self.0.exec.spawn(acquire(Arc::new(contender), options, caller));
        let finished = tokio::select! {
            biased;
            result = &mut task => Some(result),
            () = cancel => None,
        };
        drop(waiting);
        let result = match finished {
            Some(result) => result,
            None => task.await,
        };
        result.unwrap_or(Err(Error::Unknown(Cause::Abandoned)))
    }

    /// Returns the current holder of a lock, which in an election is the leader.
    ///
    /// # Errors
    /// The same as for [`Client::lock`], but the permission to read is enough.
    pub async fn lock_holder(&self, name: &[u8]) -> Result<Option<LockGrant>, Error> {
        let lock = StoredLock::new(self, name)?;
        Ok(lock.current().await?.0)
    }

    /// Returns a stream of the holder of a lock: the current one, and then an item whenever the holder or its value has
    /// changed. A state that is already over when the stream is polled is skipped. A [retryable](Error::retryable) error
    /// does not end the stream.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the name is invalid. The stream returns the errors of [`Client::lock_holder`].
    pub fn observe_lock(
        &self,
        name: &[u8],
    ) -> Result<BoxStream<'static, Result<Option<LockGrant>, Error>>, Error> {
        let observer = Observer { lock: StoredLock::new(self, name)?, reported: None, read_at: None };
        let holders = stream::unfold(Some(observer), |observer| async move {
            let mut observer = observer?;
            let holder = observer.next_holder().await;
            let continues = holder.as_ref().err().is_none_or(Error::retryable);
            Some((holder, continues.then_some(observer)))
        });
        Ok(holders.boxed())
    }
}

impl Lock {
    /// Returns the fencing token and the other details of this acquisition.
    pub fn grant(&self) -> &LockGrant {
        &self.grant
    }

    /// Completes when the lock is lost or released. If renewals fail, it completes a third of the TTL before another
    /// contender can get the lock. If another client deletes or overwrites the lock's key, the next renewal notices it.
    pub fn lost(&self) -> BoxFuture<'static, LeaseLost> {
        self.lease.lost()
    }

    /// Whether the lock is lost. A lost lock is never regained.
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost()
    }

    /// Returns the earliest time at which the lock can expire without a further renewal.
    pub fn expires_at(&self) -> Instant {
        self.lease.expires_at()
    }

    /// Publishes another value, without a new election. Returns `false` if this process no longer holds the lock.
    pub async fn proclaim(&mut self, value: Bytes) -> Result<bool, Error> {
        let StepOutcome::Held(grant) = self.contender.renew(self.ttl, Some(value)).await? else {
            return Ok(false);
        };
        self.grant = grant;
        Ok(true)
    }

    /// Passes the lock to the next waiter. It never affects a later holder. After an error, the lock expires.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.end().await
    }
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Lock").field(&self.grant).finish()
    }
}

impl Txn {
    /// Makes the transaction commit only while the acquisition `grant` lasts.
    ///
    /// # Errors
    /// [`Error::Conflict`] with [`Cause::Changed`] if the acquisition is over. A retry cannot succeed.
    pub async fn require_lock(&self, grant: &LockGrant) -> Result<(), Error> {
        let key = Key::from_name(&grant.fence_key)?;
        let found = self.get_many(std::slice::from_ref(&key)).await?.remove(&key).flatten();
        match found.is_some_and(|row| row.value.value == grant.fence_value) {
            true => Ok(()),
            false => Err(Error::Conflict(Cause::Changed { key: grant.fence_key.clone() })),
        }
    }
}

impl Leased for Contender {
    fn extend(&self, ttl: Duration) -> BoxFuture<'_, Result<Option<LeaseLost>, Error>> {
        Box::pin(async move {
            Ok(match self.renew(ttl, None).await? {
                StepOutcome::Held(_) => None,
                StepOutcome::NotHeld(other) => Some(other.map_or(LeaseLost::Deleted, LeaseLost::TakenBy)),
            })
        })
    }

    fn end(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.release())
    }
}

impl Observer {
    async fn next_holder(&mut self) -> Result<Option<LockGrant>, Error> {
        loop {
            if let Some(at) = self.read_at.take() {
                self.lock.next_change(self.lock.key(), at, |_| false).await?;
            }
            let (holder, at) = self.lock.current().await?;
            self.read_at = Some(at);
            if self.reported.as_ref() != Some(&holder) {
                self.reported = Some(holder.clone());
                return Ok(holder);
            }
        }
    }
}

/// Repeats [`Contender::acquire`] until the lock is held, the wait is over, or `caller` is closed.
async fn acquire(
    contender: Arc<Contender>,
    options: LockOptions,
    mut caller: oneshot::Sender<()>,
) -> Result<Option<Lock>, Error> {
    let LockOptions { ttl, wait, value, .. } = options;
    let deadline = wait.and_then(|wait| Instant::now().checked_add(wait));
    let mut may_have_written = false;
    let mut was_late = false;
    let result = loop {
        let sent_at = Instant::now();
        let wait = deadline.map_or(ttl, |deadline| deadline.saturating_duration_since(sent_at));
        let step = AcquireStep { ttl, wait, value: value.clone() };
        let outcome = contender.acquire(&step, caller.closed()).await;
        let is_over = caller.is_closed() || deadline.is_some_and(|deadline| Instant::now() >= deadline);
        match outcome {
            // The lock could count as lost at once, so another step renews it first.
            Ok(StepOutcome::Held(_)) if sent_at.elapsed() > ttl / 2 && !was_late => {
                was_late = true;
                may_have_written = true;
            }
            Ok(StepOutcome::Held(grant)) => {
                let lease = Lease::start(contender.client(), contender.clone(), ttl, sent_at);
                return Ok(Some(Lock { contender, grant, ttl, lease }));
            }
            Ok(StepOutcome::NotHeld(_)) => {
                may_have_written |= !wait.is_zero();
                if is_over {
                    break Ok(None);
                }
            }
            Err(error) => {
                may_have_written |= matches!(error, Error::Unknown(_));
                if is_over || !(error.retryable() || matches!(error, Error::Unknown(_) | Error::TooOld(_))) {
                    break Err(error);
                }
                sleep(RETRY_PAUSE).await;
            }
        }
    };
    if may_have_written && let Err(error) = contender.release().await {
        tracing::debug!(%error, "cannot leave the queue of a lock, so the entry will expire");
    }
    result
}

//! Leases: keys with a TTL that a background task renews. Locks and registrations are leases.
//!
//! A key lasts at least its TTL from the moment at which its write was sent. The task renews it after a third of that
//! time, and reports it as lost if no renewal has succeeded after two thirds. The owner therefore has the last third to
//! stop its work before another process can get the key. This relies only on clocks that run at about the same rate.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::class::{Storage, Writes};
use nodenomad_model::reason::{CLASS_FORBIDS, fill};
use nodenomad_model::requests::lock::ArgumentError;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::error::{Cause, Error, describe_step};
use crate::kv::Client;

/// The pause before a failed request for a lease is repeated.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Why a lock or a registration was lost.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseLost {
    /// The key no longer exists.
    #[error("the key was deleted")]
    Deleted,
    /// The key has another owner. This is the lock's holder, or the start of the registered value.
    #[error("the key is now held by {}", .0.escape_debug())]
    TakenBy(String),
    /// No renewal succeeded within two thirds of the TTL. This is the last error, if a request has failed.
    #[error("{}", describe_late(.0.as_deref()))]
    NotRenewed(Option<Box<Error>>),
}

/// The keys of a lease.
pub(crate) trait Leased: Send + Sync + 'static {
    /// Renews the keys, or returns why they are lost.
    fn extend(&self, ttl: Duration) -> BoxFuture<'_, Result<Option<LeaseLost>, Error>>;

    /// Deletes the keys, unless they have another owner.
    fn end(&self) -> BoxFuture<'_, Result<(), Error>>;
}

/// A running lease. Dropping it ends the lease in the background.
pub(crate) struct Lease {
    ttl: Duration,
    status: watch::Receiver<Status>,
    /// The task ends the lease when this is dropped.
    owner: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

struct Status {
    /// When the last successful write was sent.
    sent_at: Instant,
    loss: Option<LeaseLost>,
}

impl Lease {
    /// Starts to renew keys whose write was sent at `sent_at`.
    pub(crate) fn start(client: &Client, keys: Arc<dyn Leased>, ttl: Duration, sent_at: Instant) -> Lease {
        let (publisher, status) = watch::channel(Status { sent_at, loss: None });
        let (owner, mut owner_gone) = oneshot::channel::<()>();
        let task = client.0.exec.spawn(async move {
            let loss = tokio::select! {
                biased;
                _ = &mut owner_gone => None,
                loss = renew_until_lost(&*keys, ttl, &publisher) => Some(loss),
            };
            if loss.is_some() {
                publisher.send_modify(|status| status.loss = loss);
                // The keys may still exist, and must protect the owner until it has stopped its work.
                let _ = owner_gone.await;
            }
            drop(publisher);
            keys.end().await
        });
        Lease { ttl, status, owner, task }
    }

    pub(crate) fn lost(&self) -> BoxFuture<'static, LeaseLost> {
        let mut status = self.status.clone();
        Box::pin(async move {
            let _ = status.wait_for(|status| status.loss.is_some()).await;
            status.borrow().loss.clone().unwrap_or(LeaseLost::Deleted)
        })
    }

    /// Also checks the clock, because the task of a process that was just resumed may not have run yet.
    pub(crate) fn is_lost(&self) -> bool {
        let status = self.status.borrow();
        status.loss.is_some() || Instant::now() >= status.sent_at + 2 * renewal_interval(self.ttl)
    }

    pub(crate) fn expires_at(&self) -> Instant {
        self.status.borrow().sent_at + self.ttl
    }

    pub(crate) async fn end(self) -> Result<(), Error> {
        drop(self.owner);
        self.task.await.unwrap_or(Err(Error::Unknown(Cause::Abandoned)))
    }
}

pub(crate) fn renewal_interval(ttl: Duration) -> Duration {
    ttl / 3
}

async fn renew_until_lost(keys: &dyn Leased, ttl: Duration, publisher: &watch::Sender<Status>) -> LeaseLost {
    let interval = renewal_interval(ttl);
    let mut next_at = publisher.borrow().sent_at + interval;
    let mut last_error = None;
    loop {
        let deadline = publisher.borrow().sent_at + 2 * interval;
        sleep_until(next_at.min(deadline)).await;
        let sent_at = Instant::now();
        let result = tokio::select! {
            biased;
            () = sleep_until(deadline) => return LeaseLost::NotRenewed(last_error),
            result = keys.extend(ttl) => result,
        };
        match result {
            Ok(Some(loss)) => return loss,
            // `Lease::is_lost` may have returned true already, and a loss is final.
            Ok(None) if Instant::now() >= deadline => return LeaseLost::NotRenewed(last_error),
            Ok(None) => {
                publisher.send_modify(|status| status.sent_at = sent_at);
                next_at = sent_at + interval;
                last_error = None;
            }
            Err(error) => {
                next_at = Instant::now() + RETRY_PAUSE;
                last_error = Some(Box::new(error));
            }
        }
    }
}

fn describe_late(error: Option<&Error>) -> String {
    match error {
        Some(error) => format!("the key could not be renewed: {}", describe_step(error)),
        None => "the cluster did not respond in time".to_owned(),
    }
}

impl Client {
    /// Refuses keys whose class has no transactions, or accepts writes without a quorum.
    pub(crate) fn check_lease_class(&self, range: &KeyRange) -> Result<(), Error> {
        let classes = self.classes();
        for span in classes.spans_in(range) {
            let option = match &span.owner.class {
                class if class.storage == Storage::Memory => "storage=memory",
                class if class.writes == Writes::Available => "writes=available",
                _ => continue,
            };
            let message = fill(CLASS_FORBIDS, &[&span.owner.prefix.escape_ascii(), &option]);
            return Err(self.0.refusal(message));
        }
        Ok(())
    }

    pub(crate) fn check_argument<T>(&self, checked: Result<T, ArgumentError>) -> Result<T, Error> {
        checked.map_err(|error| self.0.refusal(error.to_string()))
    }
}

//! Registrations: ordinary keys that exist only while their process is alive, for example for service discovery.
//!
//! The key's value identifies its owner, so readers see nothing but that value, and any step can be repeated in this
//! process or through any gateway. Two processes that register the same key with the same value share it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::requests::lock::{check_ttl, holder_of};
use tokio::time::Instant;

use super::lease::{Lease, LeaseLost, Leased};
use crate::data::txn::Txn;
use crate::error::Error;
use crate::kv::{Cas, Client, Expected, PutOptions};

/// A key that a background task keeps alive. Dropping it deletes the key in the background.
#[must_use = "dropping a registration deletes its key"]
pub struct Registration(Lease);

/// The steps of one registration.
pub struct RegisteredKey {
    client: Client,
    key: Key,
    value: Bytes,
}

impl Client {
    /// Writes a key that expires within `ttl` after this process dies. Returns `None` if the key exists with another
    /// value. The TTL must be at least one second.
    ///
    /// # Errors
    /// The same as for [`Client::put_with`]. [`Error::Invalid`] if the key's class has `storage=memory` or
    /// `writes=available`.
    pub async fn register_key(
        &self,
        key: &[u8],
        value: Bytes,
        ttl: Duration,
    ) -> Result<Option<Registration>, Error> {
        let key = RegisteredKey::new(self, key, value)?;
        let sent_at = Instant::now();
        let is_registered = key.register(ttl).await?;
        Ok(is_registered.then(|| Registration(Lease::start(self, Arc::new(key), ttl, sent_at))))
    }
}

impl Registration {
    /// Completes when the key is lost or deregistered. If renewals fail, it completes a third of the TTL before the key
    /// can expire. If another client deletes or overwrites the key, the next renewal notices it.
    pub fn lost(&self) -> BoxFuture<'static, LeaseLost> {
        self.0.lost()
    }

    /// Whether the key is lost. A lost registration is never regained; deregister it, and then register again.
    pub fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    /// Deletes the key, unless it has another value. After an error, the key expires.
    pub async fn deregister(self) -> Result<(), Error> {
        self.0.end().await
    }
}

impl RegisteredKey {
    /// Validates the key. Sends no request.
    pub fn new(client: &Client, key: &[u8], value: Bytes) -> Result<RegisteredKey, Error> {
        Ok(RegisteredKey { client: client.clone(), key: client.1.key(key)?, value })
    }

    /// Creates or renews the key. Returns `false` if it has another value.
    pub async fn register(&self, ttl: Duration) -> Result<bool, Error> {
        let mut expected = Expected::Absent;
        loop {
            expected = match self.write(expected, ttl).await? {
                Cas::Done { .. } => return Ok(true),
                Cas::Failed { found: None } => Expected::Absent,
                Cas::Failed { found: Some(found) } if found.value == self.value => {
                    Expected::Value(found.value)
                }
                Cas::Failed { .. } => return Ok(false),
            };
        }
    }

    /// Renews the key, or returns why it is lost.
    pub async fn renew(&self, ttl: Duration) -> Result<Option<LeaseLost>, Error> {
        Ok(match self.write(Expected::Value(self.value.clone()), ttl).await? {
            Cas::Done { .. } => None,
            Cas::Failed { found: None } => Some(LeaseLost::Deleted),
            Cas::Failed { found: Some(found) } => Some(LeaseLost::TakenBy(holder_of(&found.value))),
        })
    }

    /// Deletes the key, unless it has another value.
    pub async fn deregister(&self) -> Result<(), Error> {
        self.client.txn(|txn| self.deregister_in(txn)).await
    }

    async fn deregister_in(&self, txn: Txn) -> Result<(), Error> {
        txn.snapshot_of(&[KeyRange::of(&self.key)]).await?;
        match txn.get(self.key.name()).await? {
            Some(found) if found.value == self.value => txn.delete(self.key.name()),
            _ => Ok(()),
        }
    }

    async fn write(&self, expected: Expected, ttl: Duration) -> Result<Cas, Error> {
        self.client.check_argument(check_ttl(ttl))?;
        self.client.check_lease_class(&KeyRange::of(&self.key))?;
        let options = PutOptions { ttl: Some(ttl), condition: Some(expected) };
        self.client.put_with(self.key.name(), self.value.clone(), &options).await
    }
}

impl Leased for RegisteredKey {
    fn extend(&self, ttl: Duration) -> BoxFuture<'_, Result<Option<LeaseLost>, Error>> {
        Box::pin(self.renew(ttl))
    }

    fn end(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.deregister())
    }
}

//! The watch workload: a client writes its own key and waits until its watch delivers the change.
//!
//! An acknowledged write that the watch does not deliver in time counts as an error. A client does not watch
//! the writes of other clients.

use std::time::Duration;

use futures_util::{StreamExt, TryFutureExt};
use nodenomad_client::{Cas, ChangeKind, Error, Watch};
use nodenomad_model::data::key::{Key, KeyRange};
use tokio::time::timeout;

use crate::bench::tally::OpOutcome;
use crate::bench::worker::Worker;

/// Maximum time for a write to complete and be delivered by the watch.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a write was not delivered.
enum DeliveryError {
    /// The write returned an error and may not have been applied.
    Write(Error),
    Watch(Error),
}

impl Worker {
    /// Writes the key and waits for the watch to deliver the change.
    pub(super) async fn put_and_await_event(&mut self, key: u64) -> Result<(), OpOutcome> {
        let (value, origin) = self.next_value(key);
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => self.watch_own_key().await.map_err(|error| OpOutcome::from_error(&error))?,
        };
        let delivered = async {
            loop {
                let Some(set) = watch.next().await else { continue };
                let changes = set.map_err(DeliveryError::Watch)?.changes;
                let is_own_write = |kind: &ChangeKind| matches!(kind, ChangeKind::Put { value: delivered_value, .. } if *delivered_value == value);
                if changes.iter().any(|change| is_own_write(&change.kind)) {
                    return Ok(());
                }
            }
        };
        let written = self.client.put(&self.name, value.clone()).map_err(DeliveryError::Write);
        let both = async { tokio::try_join!(written, delivered) };
        match timeout(DELIVERY_TIMEOUT, both).await {
            Ok(Ok((stamp, ()))) => {
                self.watch = Some(watch);
                self.finish_write(key, origin, Ok(Cas::Done { stamp }))
            }
            Ok(Err(DeliveryError::Write(error))) => self.finish_write(key, origin, Err(error)),
            Ok(Err(DeliveryError::Watch(error))) => Err(OpOutcome::from_error(&error)),
            Err(_) => Err(OpOutcome::incorrect("the watch did not deliver a write in time".to_owned())),
        }
    }

    /// Opens a watch on the key in `name`.
    async fn watch_own_key(&mut self) -> Result<Watch, Error> {
        let key = Key::from_name(&self.name)?;
        self.client.watch(KeyRange::of(&key), None).await
    }
}

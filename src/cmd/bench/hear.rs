//! One client that watches a key of its own and writes it, each time until it has heard of that.
//!
//! Promises: a write that was acknowledged and is not heard of in time is an error. Does not: watch what others
//! write.

use std::time::Duration;

use futures_util::{StreamExt, TryFutureExt};
use tokio::time::timeout;

use crate::bench::operate::Operator;
use crate::bench::tally::Ended;
use nodenomad_client::{Cas, ChangeKind, Error, Watch};
use nodenomad_model::key::{Key, KeyRange};

/// A write is heard of by then.
const HEARD_WITHIN: Duration = Duration::from_secs(10);

/// Why a write was not heard of.
enum Missed {
    /// It may not have been written.
    Write(Error),
    Watch(Error),
}

impl Operator {
    /// Writes the key, and listens until it is told so.
    pub(super) async fn put_and_hear(&mut self, key: u64) -> Result<(), Ended> {
        let (value, origin) = self.next_value(key);
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => self.watch_own().await.map_err(|error| Ended::by(&error))?,
        };
        let heard = async {
            loop {
                let Some(set) = watch.next().await else { continue };
                let changes = set.map_err(Missed::Watch)?.changes;
                let is_it =
                    |kind: &ChangeKind| matches!(kind, ChangeKind::Put { value: told, .. } if *told == value);
                if changes.iter().any(|change| is_it(&change.kind)) {
                    return Ok(());
                }
            }
        };
        let written = self.client.put(&self.name, value.clone()).map_err(Missed::Write);
        let both = async { tokio::try_join!(written, heard) };
        match timeout(HEARD_WITHIN, both).await {
            Ok(Ok((stamp, ()))) => {
                self.watch = Some(watch);
                self.wrote(key, origin, Ok(Cas::Done { stamp }))
            }
            Ok(Err(Missed::Write(error))) => self.wrote(key, origin, Err(error)),
            Ok(Err(Missed::Watch(error))) => Err(Ended::by(&error)),
            Err(_) => Err(Ended::wrong("a write that nobody has heard of in time".to_owned())),
        }
    }

    /// A watch of the key in `name`.
    async fn watch_own(&mut self) -> Result<Watch, Error> {
        let key = Key::from_name(&self.name)?;
        self.client.watch(KeyRange::of(&key), None).await
    }
}

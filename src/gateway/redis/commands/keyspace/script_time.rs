//! The `TIME` of scripts, in microseconds that are derived from the hybrid logical clock.
//!
//! Scripts often use the time as a unique name, as sliding-window rate limiters do. So scripts that write the same key
//! get different times, which rise in commit order:
//!
//! - The logical counter of a timestamp is read as a fraction of its millisecond.
//! - A script takes the time of the node's session, which is not before its snapshot, and advances the session to the
//!   next microsecond. The next script of the batch therefore gets a later time.
//! - A transaction commits above its session. So a later snapshot, on any node, has a later time too.
//!
//! A script takes longer than a microsecond, so the clock does not run ahead.

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_model::clock::time::Timestamp;

use super::Keyspace;
use crate::commands::permissions::storage_key;

impl Keyspace {
    /// Allocates the time of a script, in microseconds since the Unix epoch.
    pub async fn take_time_us(&self) -> Result<u64, Error> {
        // Taking the snapshot advances the session.
        self.now_ms().await?;
        let client = self.txn.client();
        let now_us = microseconds(client.seen().max(self.old_snapshot.unwrap_or_default()));
        client.observe(first_timestamp(now_us + 1));
        Ok(now_us)
    }

    /// Adds the keys that were written but not read to the read set. Without that, two scripts could write the same key
    /// from the same snapshot, and so with the same time.
    pub fn order_blind_writes(&self, names: &[Bytes]) -> Result<(), Error> {
        let written = names.iter().filter(|name| self.is_written(name));
        let keys = written.filter_map(|name| storage_key(self.database, name));
        keys.filter(|key| !self.found.contains_key(key))
            .try_for_each(|key| self.txn.add_read_dependency(key, None))
    }
}

fn microseconds(at: Timestamp) -> u64 {
    let fraction = at.0 - Timestamp::from_ms(at.ms()).0;
    at.ms() * 1000 + fraction * 1000 / Timestamp::from_ms(1).0
}

fn first_timestamp(us: u64) -> Timestamp {
    Timestamp::from_ms(us / 1000).plus((us % 1000 * Timestamp::from_ms(1).0).div_ceil(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_microsecond_starts_at_its_first_timestamp() {
        for us in 1_800_000_000_000_000..1_800_000_000_002_000 {
            let first = first_timestamp(us);
            assert_eq!((microseconds(first.previous()), microseconds(first)), (us - 1, us));
        }
    }
}

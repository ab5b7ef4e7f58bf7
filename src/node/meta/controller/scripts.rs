//! Scripts that were loaded (`SCRIPT LOAD` at the Redis door): records of the cluster, so that all nodes know them.
//!
//! Promises: a script stands under the digest of its text. Does not: run it, or look whether it can be.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::meta::records::{Change, Stored};
use nodenomad_model::system::{Listing, SystemKey, script_digest};
use nodenomad_net::wire::AdminReply;

use super::Controller;
use super::admin::AdminError;

/// Scripts that are loaded at a time.
pub const LOADED_MAX: usize = 1000;
/// Their texts, bytes.
pub const LOADED_MAX_BYTES: usize = 4 << 20;
/// The text of one, bytes.
pub const SCRIPT_MAX_BYTES: usize = 256 << 10;
/// One that is loaded again is written again once it is as old as this: the oldest make room for others.
const RENEWED_AFTER_MS: u64 = 3600 * 1000;

impl Controller {
    pub(super) async fn script_load(&self, text: &Bytes) -> Result<AdminReply, AdminError> {
        if text.len() > SCRIPT_MAX_BYTES {
            let told = format!("a script that is loaded has at most {SCRIPT_MAX_BYTES} bytes");
            return Err(AdminError::Invalid(told));
        }
        let name = SystemKey::Script(script_digest(text));
        let seen = self.records.read(&name)?.map(|(_, stamp)| stamp);
        let now_ms = self.clock.wall_ms();
        if seen.is_some_and(|seen| seen.ms() + RENEWED_AFTER_MS > now_ms) {
            return Ok(AdminReply::default());
        }
        let mut change = Change::default().put(&name, text.clone(), seen);
        let loaded = self.records.list(Listing::Scripts, LOADED_MAX + 1)?;
        let others = loaded.into_iter().filter(|script| script.key != name).collect();
        for script in too_many(others, text.len()) {
            change = change.delete(&script.key, script.stamp);
        }
        self.records.commit(change).await?;
        Ok(AdminReply::default())
    }

    /// Forgets all of them.
    pub(super) async fn script_flush(&self) -> Result<AdminReply, AdminError> {
        let loaded = self.records.list(Listing::Scripts, LOADED_MAX + 1)?;
        let forget = |change: Change, script: Stored| change.delete(&script.key, script.stamp);
        if !loaded.is_empty() {
            self.records.commit(loaded.into_iter().fold(Change::default(), forget)).await?;
        }
        Ok(AdminReply::default())
    }
}

/// Those that go when another one comes, of so many bytes: the ones loaded first.
fn too_many(mut loaded: Vec<Stored>, mut bytes: usize) -> Vec<Stored> {
    loaded.sort_by_key(|script| Reverse(script.stamp));
    let mut kept = 0;
    for script in loaded.iter().take(LOADED_MAX - 1) {
        bytes += script.value.len();
        if bytes > LOADED_MAX_BYTES {
            break;
        }
        kept += 1;
    }
    loaded.split_off(kept)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::time::Timestamp;

    #[test]
    fn the_first_that_were_loaded_make_room() {
        let script = |number: usize, bytes: usize| Stored {
            key: SystemKey::Script(format!("{number:040x}")),
            value: Bytes::from(vec![b' '; bytes]),
            stamp: Timestamp(number as u64),
        };
        let gone = |count: usize, bytes: usize, next: usize| {
            let loaded = (1..=count).map(|number| script(number, bytes)).collect();
            too_many(loaded, next).iter().map(|script| script.stamp.0).collect::<Vec<_>>()
        };
        assert!(gone(LOADED_MAX - 1, 10, 10).is_empty());
        assert_eq!(gone(LOADED_MAX, 10, 10), [1]);
        let largest = LOADED_MAX_BYTES / SCRIPT_MAX_BYTES;
        assert_eq!(gone(largest, SCRIPT_MAX_BYTES, 1), [1]);
        assert_eq!(gone(largest, SCRIPT_MAX_BYTES, SCRIPT_MAX_BYTES + 1), [2, 1]);
    }
}

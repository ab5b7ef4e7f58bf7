//! The cluster-wide cache of Lua scripts. `SCRIPT LOAD` on the Redis gateway stores a script in the cluster
//! metadata, so that every node knows it.
//!
//! Each script is stored under the digest of its text. This module neither runs scripts nor checks that they
//! compile.

use std::cmp::Reverse;

use bytes::Bytes;
use nodenomad_model::metadata::system::{Listing, SystemKey, script_digest};
use nodenomad_net::wire::AdminReply;

use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetadataBatch, StoredRecord};

/// Maximum number of loaded scripts.
pub const LOADED_MAX: usize = 1000;
/// Maximum total size of the loaded scripts, in bytes.
pub const LOADED_MAX_BYTES: usize = 4 << 20;
/// Maximum size of one script, in bytes.
pub const SCRIPT_MAX_BYTES: usize = 256 << 10;
/// Loading a script again rewrites its record once the record is this old, in milliseconds. That matters
/// because the oldest scripts are evicted first.
const RENEWED_AFTER_MS: u64 = 3600 * 1000;

impl Controller {
    pub(crate) async fn script_load(&self, text: &Bytes) -> Result<AdminReply, AdminError> {
        if text.len() > SCRIPT_MAX_BYTES {
            let message = format!("a loaded script can have at most {SCRIPT_MAX_BYTES} bytes");
            return Err(AdminError::Invalid(message));
        }
        let name = SystemKey::Script(script_digest(text));
        let written_at = self.metadata.stamp(&name)?;
        let now_ms = self.clock.wall_ms();
        if written_at.is_some_and(|written_at| written_at.ms() + RENEWED_AFTER_MS > now_ms) {
            return Ok(AdminReply::default());
        }
        let mut change = MetadataBatch::default().put(&name, text.clone(), written_at);
        let loaded = self.metadata.list(Listing::Scripts, LOADED_MAX + 1)?;
        let others = loaded.into_iter().filter(|script| script.key != name).collect();
        for script in scripts_to_evict(others, text.len()) {
            change = change.delete(&script.key, script.stamp);
        }
        self.metadata.commit(change).await?;
        Ok(AdminReply::default())
    }

    /// Deletes all loaded scripts.
    pub(crate) async fn script_flush(&self) -> Result<AdminReply, AdminError> {
        let loaded = self.metadata.list(Listing::Scripts, LOADED_MAX + 1)?;
        let delete = |change: MetadataBatch, script: StoredRecord| change.delete(&script.key, script.stamp);
        if !loaded.is_empty() {
            self.metadata.commit(loaded.into_iter().fold(MetadataBatch::default(), delete)).await?;
        }
        Ok(AdminReply::default())
    }
}

/// Returns the scripts to evict, which are the oldest, so that a new script of `bytes` fits.
fn scripts_to_evict(mut loaded: Vec<StoredRecord>, mut bytes: usize) -> Vec<StoredRecord> {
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
    use nodenomad_model::clock::time::Timestamp;

    use super::*;

    #[test]
    fn oldest_scripts_are_evicted_first() {
        let script = |number: usize, bytes: usize| StoredRecord {
            key: SystemKey::Script(format!("{number:040x}")),
            value: Bytes::from(vec![b' '; bytes]),
            stamp: Timestamp(number as u64),
        };
        let evicted = |count: usize, bytes: usize, next: usize| {
            let loaded = (1..=count).map(|number| script(number, bytes)).collect();
            scripts_to_evict(loaded, next).iter().map(|script| script.stamp.0).collect::<Vec<_>>()
        };
        assert!(evicted(LOADED_MAX - 1, 10, 10).is_empty());
        assert_eq!(evicted(LOADED_MAX, 10, 10), [1]);
        let largest = LOADED_MAX_BYTES / SCRIPT_MAX_BYTES;
        assert_eq!(evicted(largest, SCRIPT_MAX_BYTES, 1), [1]);
        assert_eq!(evicted(largest, SCRIPT_MAX_BYTES, SCRIPT_MAX_BYTES + 1), [2, 1]);
    }
}

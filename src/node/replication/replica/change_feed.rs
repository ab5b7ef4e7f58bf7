//! Serves the change feed of a shard from one replica; see [`nodenomad_model::data::feed`].
//!
//! Only changes at or below the resolved timestamp are returned. Any replica can serve the changes that it
//! has applied, but only the leader can advance the resolved timestamp further. This module does not wait for
//! changes, and does not query the primary shards of transactions.

use std::sync::atomic::Ordering;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{ChangePage, VersionPage, VersionQuery};
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::Consistency;
use nodenomad_store::{ChangeQuery, StoreError};

use super::{ReadError, ReadRequest, Replica};

impl Replica {
    /// Returns the earliest changes to `range` after `after`, up to the resolved timestamp. `from` is a hint
    /// that no entry before it has changed these keys since `after`; 0 means unknown.
    ///
    /// # Errors
    /// `WrongShard` if the shard does not own the whole range, or if another shard may now write to it.
    /// `TooOld` if the history has been garbage-collected.
    pub async fn changes(
        &self,
        range: &KeyRange,
        after: Timestamp,
        from: Timestamp,
    ) -> Result<ChangePage, ReadError> {
        let upto = self.resolved_upto(range);
        let query = ChangeQuery { range: range.clone(), after, upto, from };
        self.validate_page(range, self.store.changes(&query).await)
    }

    /// Returns the first page of versions that match `query`. The query's end timestamp must be resolved.
    ///
    /// # Errors
    /// The same as for [`Replica::changes`].
    pub async fn versions(&self, query: VersionQuery) -> Result<VersionPage, ReadError> {
        let range = query.range.clone();
        self.validate_page(&range, self.store.versions_between(query).await)
    }

    /// Returns the page if the shard is still allowed to serve `range`.
    fn validate_page<P>(&self, range: &KeyRange, page: Result<P, StoreError>) -> Result<P, ReadError> {
        let page = page.map_err(|error| match error {
            StoreError::BelowWatermark { watermark } => ReadError::TooOld { watermark },
            error => error.into(),
        })?;
        // Check after reading, so that keys which moved to another shard in the meantime are not returned.
        self.check_covers(range)?;
        self.check_not_frozen()?;
        Ok(page)
    }

    /// The resolved timestamp of `range`: all its changes up to this time are applied locally.
    pub fn resolved_upto(&self, range: &KeyRange) -> Timestamp {
        // Read the applied timestamp before the locks: a transaction that finishes in between has already
        // applied its writes.
        let applied = self.store.state(|state| state.highest_stamp);
        let resolved = applied.max(Timestamp(self.resolved_timestamp.load(Ordering::Acquire)));
        if planted(Bug::ToldPastLocks) {
            return resolved;
        }
        let past = self.undecided.lock();
        // A transaction commits above its lock's timestamp, and above any timestamp at which its primary
        // shard reported it as undecided.
        let held = self.store.min_commit_bound(range, |holder| {
            past.get(&holder.id).map_or(holder.since, |undecided| holder.since.max(*undecided))
        });
        held.map_or(resolved, |held| held.min(resolved))
    }

    /// Advances the resolved timestamp of `range` to `upto`.
    ///
    /// # Errors
    /// `Locked` if a transaction may still write one of these keys at or below `upto`; query its status and
    /// retry. Also any error of a read at that timestamp.
    pub async fn resolve_changes(&self, range: &KeyRange, upto: Timestamp) -> Result<(), ReadError> {
        self.prepare_at(upto).await?;
        self.check_covers(range)?;
        let at = Some(upto);
        self.check_locks(
            range,
            &ReadRequest { consistency: Consistency::Linearizable, at, seen: Timestamp::ZERO },
        )
    }
}

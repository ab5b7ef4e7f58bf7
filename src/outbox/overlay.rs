//! Reads without a leader: the local replica, overlaid with this node's operations that it has not applied.
//!
//! While a delivery is in progress or its outcome is unknown, the replica may or may not contain the batch. The read
//! therefore uses the replica as it was at that delivery's snapshot. It can still count an operation twice if a second
//! node delivered it, if this node has restarted since, or if the replica no longer has that history.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::dict::Hash;
use nodenomad_model::data::collection::{Collection, CollectionError, Kind, PageNumber, Pages};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::metadata::class::Class;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{self, Failure, FailureCode, OverlayRows};
use nodenomad_replication::replica::Replica;
use nodenomad_store::{ScanOptions, StoreError};

use crate::lanes::Pending;
use crate::rows::{Need, Row, Rows};
use crate::rules::{self, Execution};
use crate::state::Outbox;
use crate::transaction::failure;
use crate::write;

/// Maximum size of a collection that an overlay read returns, in bytes.
pub const OVERLAY_MAX_BYTES: usize = 8 << 20;
const SCAN_ROWS: usize = 1024;

/// One key of the local replica at one timestamp, and the operations to lay over it.
pub struct Overlay {
    outbox: Arc<Outbox>,
    key: Key,
    at: Timestamp,
    /// Whether the read must fail instead of using newer rows if the replica lacks the history.
    is_exact: bool,
    operations: Vec<Arc<Pending>>,
}

/// The pages of a collection, which are read from the replica on demand.
struct LocalPages<'a>(&'a Overlay, &'a Rows, u64);

impl Pages for LocalPages<'_> {
    fn page(&self, number: PageNumber) -> Option<Bytes> {
        let key = self.0.key.page(self.2, number);
        Some(self.1.get(&key).or_else(|_| self.0.load(&key)).ok()??.value)
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.0.outbox.now_ms())
    }
}

/// This failure code makes the client try another node.
fn unreadable(why: impl ToString) -> Failure {
    failure(FailureCode::FailureNotLeader, why)
}

impl Outbox {
    /// Prepares a read of a key, at the timestamp `seen` if there is one.
    pub fn overlay(self: &Arc<Self>, key: &Key, seen: Option<Timestamp>) -> Result<Overlay, Failure> {
        self.local_replica(key)?;
        let mut operations: Vec<Arc<Pending>> =
            self.lanes.lock().by_key.get(key).into_iter().flatten().cloned().collect();
        // Reading this later than the operations ensures that it covers those that have just left the index.
        let resolved = self.resolved(key).unwrap_or_default();
        let mut at = seen.map_or(resolved, |seen| seen.min(resolved));
        for times in operations.iter().map(|pending| pending.times()) {
            if times.committed.is_none_or(|committed| committed > resolved)
                && !planted(Bug::OverlayReadsNewest)
            {
                at = times.attempted.map_or(at, |attempted| attempted.min(at));
            }
        }
        operations.retain(|pending| pending.times().committed.is_none_or(|committed| committed > at));
        Ok(Overlay { outbox: Arc::clone(self), key: key.clone(), at, is_exact: seen.is_some(), operations })
    }

    fn local_replica(&self, key: &Key) -> Result<Arc<Replica>, Failure> {
        self.replica(key).ok_or_else(|| unreadable("this node has no replica of the key"))
    }
}

impl Overlay {
    /// Adds operations that come before the caller's in its own request.
    pub fn extend(&mut self, earlier: &[Arc<Pending>]) {
        self.operations.extend(earlier.iter().filter(|pending| pending.key == self.key).cloned());
    }

    /// The key's row and pages. Blocks.
    pub fn rows(mut self) -> Result<OverlayRows, Failure> {
        let pending = self.operations.len() as u64;
        let rows = self.replay(&[])?;
        let mut found = BTreeMap::new();
        if let Some(row) = rows.get(&self.key).ok().flatten() {
            if let Some((_, generation)) = row.collection() {
                found = self.stored_pages(generation)?;
                let pages = self.key.pages(generation);
                for (key, page) in rows.written.into_iter().filter(|(key, _)| pages.contains(key)) {
                    match page {
                        Some(page) => found.insert(key, page),
                        None => found.remove(&key),
                    };
                }
            }
            found.insert(self.key.clone(), row);
        }
        check_size(found.values().map(|row| row.value.len()).sum())?;
        let rows = found.into_iter().map(|(key, row)| wire::Row {
            key: key.to_bytes(),
            value: row.value,
            // A pending write has no timestamp yet.
            stamp: if row.stamp == Timestamp::MAX { 0 } else { row.stamp.0 },
            expires_at_ms: row.expires_at_ms.unwrap_or(0),
            kind: row.kind.number(),
            fixed_expiry: false,
        });
        Ok(OverlayRows { rows: rows.collect(), seen: self.at.0, pending })
    }

    /// The key's plain value. Blocks.
    pub fn value(mut self) -> Result<Option<Bytes>, Failure> {
        let row = self.replay(&[])?.get(&self.key).ok().flatten();
        Ok(row.filter(|row| row.kind == RowKind::Value).map(|row| row.value))
    }

    /// The alternating names and values of those of the fields that exist. Blocks.
    pub fn fields(mut self, names: &[Bytes]) -> Result<Vec<Bytes>, Failure> {
        let rows = self.replay(names)?;
        let head = rows.get(&self.key).ok().flatten().and_then(|row| row.collection());
        let Some((head, generation)) = head.filter(|(head, _)| Kind::from_head(head) == Some(Kind::Hash))
        else {
            return Ok(Vec::new());
        };
        let read = || -> Result<_, CollectionError> {
            Hash::open(Some(&head), Box::new(LocalPages(&self, &rows, generation)))?.get(names)
        };
        let pairs = names.iter().zip(read().map_err(unreadable)?);
        Ok(pairs.filter_map(|(name, value)| Some([name.clone(), value?])).flatten().collect())
    }

    /// Applies the operations to the replica's rows. If `fields` is not empty, only those need to be right.
    fn replay(&mut self, fields: &[Bytes]) -> Result<Rows, Failure> {
        let mut operations = std::mem::take(&mut self.operations);
        let writes = |pending: &Arc<Pending>, test: &dyn Fn(&wire::AvailableWrite) -> bool| {
            pending.operation.write.as_ref().is_some_and(test)
        };
        if !fields.is_empty() {
            operations.retain(|pending| {
                writes(pending, &|it| {
                    write::items(it).is_empty() || write::items(it).iter().any(|it| fields.contains(it))
                })
            });
        }
        // Everything before the last write that sets all that is read has no effect on the result.
        let defines = |write: &wire::AvailableWrite| match &write.change {
            Some(Change::Put(_) | Change::Delete(_)) => true,
            Some(Change::MapPut(pairs)) if !fields.is_empty() => {
                fields.iter().all(|field| pairs.items.iter().step_by(2).any(|name| name == field))
            }
            _ => false,
        };
        let start = operations.iter().rposition(|pending| writes(pending, &defines)).unwrap_or(0);

        let (mut rows, now_ms, class) = (Rows::default(), self.outbox.now_ms(), Class::PERSISTENT);
        rows.loaded.insert(self.key.clone(), self.load(&self.key)?);
        for pending in &operations[start..] {
            let mut execution =
                Execution::ordinary(&pending.operation, &self.key, &class, self.outbox.id(), now_ms);
            execution.context.time_ms = pending.operation.accepted_ms;
            execution.generation = self.outbox.rng.number();
            while let Err(Need::Rows(keys)) = rules::execute(&mut rows, &execution) {
                for key in keys {
                    let row = self.load(&key)?;
                    rows.loaded.insert(key, row);
                }
            }
        }
        Ok(rows)
    }

    fn read<T>(&self, read: impl Fn(Option<Timestamp>) -> Result<T, StoreError>) -> Result<T, Failure> {
        match read(Some(self.at)) {
            Err(StoreError::BelowWatermark { .. }) if !self.is_exact => read(None),
            found => found,
        }
        .map_err(unreadable)
    }

    fn load(&self, key: &Key) -> Result<Option<Row>, Failure> {
        let replica = self.outbox.local_replica(key)?;
        Ok(self.read(|at| replica.store.get(key, at))?.and_then(|version| self.live(version)))
    }

    fn live(&self, version: Version) -> Option<Row> {
        let value = version.live_at(Timestamp::from_ms(self.outbox.now_ms()))?.clone();
        Some(Row {
            value,
            kind: version.kind,
            stamp: version.stamp,
            expires_at_ms: version.expires_at.map(Timestamp::ms),
        })
    }

    fn stored_pages(&self, generation: u64) -> Result<BTreeMap<Key, Row>, Failure> {
        let (mut pages, mut bytes, mut rest) = (BTreeMap::new(), 0, self.key.pages(generation));
        loop {
            let replica = self.outbox.local_replica(&rest.start)?;
            let options = ScanOptions::newest(SCAN_ROWS, OVERLAY_MAX_BYTES / 8);
            let page = self.read(|at| replica.store.range(&rest, &ScanOptions { at, ..options }))?;
            for (key, version) in page.rows {
                bytes += version.value.as_ref().map_or(0, Bytes::len);
                pages.extend(self.live(version).map(|row| (key, row)));
            }
            check_size(bytes)?;
            let shard_end = || replica.store.state(|state| state.range.as_ref()?.end.clone());
            match page.next.or_else(shard_end).filter(|next| rest.contains(next) && *next > rest.start) {
                Some(next) => rest.start = next,
                None => return Ok(pages),
            }
        }
    }
}

fn check_size(bytes: usize) -> Result<(), Failure> {
    if bytes <= OVERLAY_MAX_BYTES {
        return Ok(());
    }
    let message = format!("a read without a leader returns at most {} MiB", OVERLAY_MAX_BYTES >> 20);
    Err(failure(FailureCode::FailureTooLarge, message))
}

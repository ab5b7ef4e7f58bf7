//! Consistency checks: a hash of a shard's logical contents, for comparing replicas.
//!
//! Replicas that applied the same entries have the same digest, regardless of what each has flushed,
//! copied or garbage-collected. Replicas that a read at or above the watermark could distinguish have
//! different digests. The caller does the comparison.
//!
//! The hash covers the replicated state, and then, in key order, each key that has a version above the
//! watermark or a live version at the watermark. For each key it covers the versions above the watermark,
//! newest first, followed by the version at the watermark.
//!
//! A log entry can request a digest from all replicas, so that they hash the same log position
//! ([`Store::digest_report`]). It can also ask only some replicas, or only for the replicated state, which then includes
//! the write checksum.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::version_bytes;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ReplicaId;
use nodenomad_model::jobs::job::verify::DigestReport;
use nodenomad_model::wire::{self, DigestScope};
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::scheduler::{Pace, WorkClass};
use nodenomad_runs::LazyVersion;
use prost::Message;

use super::store_snapshot::StoreSnapshot;
use super::version_cursor::VersionCursor;
use crate::engine::EngineError;
use crate::error::StoreError;
use crate::handle::{Applier, Shared, Store};
use crate::record::{self, VersionHeader};

/// Bytes of the versions of one key that a digest holds in memory while it counts them.
const VERSION_BUFFER_BYTES: usize = 1 << 20;

/// The digest of a shard's contents at one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    pub applied: wire::LogId,
    pub digest: [u8; 32],
    /// Number of keys hashed.
    pub keys: u64,
}

/// A callback that long-running work calls after each chunk. It may sleep, and returns false to cancel the work.
type Throttle<'a> = Box<dyn FnMut() -> bool + 'a>;

impl Store {
    /// Computes the digest as of the last entry applied when this method is *called*, not when the future is
    /// first polled. Entries may be applied concurrently.
    ///
    /// # Errors
    /// `Mismatch` if no entry has been applied yet, and the errors of [`Store::get`].
    pub fn digest(&self) -> impl Future<Output = Result<Digest, StoreError>> + Send + use<> {
        let shared = self.shared.clone();
        let snapshot = self.snapshot();
        async move {
            let snapshot = snapshot?;
            let digest = shared.exec.low_priority(move || snapshot.digest(None)).await;
            digest.map_err(|error| shared.classify_error(error))
        }
    }

    /// Returns this replica's result for the last log entry that requested a digest.
    pub fn digest_report(&self) -> DigestReport {
        // Read in this order, so that the reported applied index is never below the index of the request.
        let (report, _) = *self.shared.digest_report.lock();
        let applied_index = self.shared.view.read().applied.map_or(0, |applied| applied.index);
        DigestReport { applied_index, ..report }
    }

    /// Returns the index and the scope of that entry.
    pub fn digest_request(&self) -> (u64, DigestScope) {
        let (report, scope) = *self.shared.digest_report.lock();
        (report.asked_index, scope)
    }

    /// Sets the ID by which a log entry includes this replica in a sample.
    pub fn set_replica(&self, replica: ReplicaId) {
        self.shared.replica.store(replica.0, Ordering::Relaxed);
    }
}

impl Shared {
    /// Starts computing the digest of the visible state for the log entry `at`. It runs in the background on a snapshot,
    /// so later entries do not affect it. A newer request cancels it.
    pub(crate) fn start_digest(
        self: &Arc<Shared>,
        applier: &Applier,
        at: wire::LogId,
        request: &wire::Verify,
    ) {
        let (scope, is_gentle) = (request.scope(), request.gently);
        if scope == DigestScope::Sample && !request.replicas.contains(&self.replica.load(Ordering::Relaxed)) {
            *self.digest_report.lock() = Default::default();
            return;
        }
        *self.digest_report.lock() =
            (DigestReport { asked_index: at.index, ..DigestReport::default() }, scope);
        let (snapshot, shared) = (self.snapshot(applier, at), self.clone());
        let voters = applier.membership.configs.clone();
        let lane = self.lane(if is_gentle { WorkClass::Maintenance } else { WorkClass::Copy });
        self.exec.spawn(async move {
            let digest = if scope == DigestScope::State {
                // It is small, and a cutover waits for it, so it does not queue behind this node's copies.
                let hash = move || *blake3::hash(&snapshot.state.encode_to_vec()).as_bytes();
                Ok(shared.exec.blocking(hash).await)
            } else {
                let shared = shared.clone();
                let hash = move |pace: &mut Pace| {
                    let throttle = || {
                        pace.step();
                        // A cutover waits only for a majority, so the busiest voter is often still hashing.
                        let is_needed = is_gentle || shared.view.read().membership.configs == voters;
                        is_needed && shared.digest_report.lock().0.asked_index == at.index
                    };
                    snapshot.digest(Some(Box::new(throttle)))
                };
                lane.run(hash).await.map(|computed| computed.digest)
            };
            shared.finish_digest(at.index, digest);
        });
    }

    fn finish_digest(&self, asked_index: u64, digest: Result<[u8; 32], EngineError>) {
        let digest = digest.map_err(|error| self.classify_error(error));
        let (report, _) = &mut *self.digest_report.lock();
        match digest {
            _ if report.asked_index != asked_index => {} // a newer request superseded this one
            Ok(digest) => report.digest = Some(digest),
            // Clear the request, because it will never get a result.
            Err(_) => *report = DigestReport::default(),
        }
    }
}

impl StoreSnapshot {
    fn digest(mut self, throttle: Option<Throttle<'_>>) -> Result<Digest, EngineError> {
        // A write checksum would still differ after the wrong version has been discarded.
        self.state.write_checksum = 0;
        if let Some(child) = self.state.birth.as_mut().and_then(|birth| birth.child.as_mut()) {
            child.write_checksum = 0;
        }
        let mut content = BufferedHasher { throttle, ..BufferedHasher::default() };
        content.add(|to| to.extend(self.state.encode_to_vec()));
        let watermark = Timestamp(self.state.watermark);
        let keys = match &self.range {
            Some(range) => hash_rows(range, |range| self.cursor(range, watermark), &mut content)?,
            None => 0,
        };
        Ok(Digest { applied: self.applied, digest: content.finish(), keys })
    }

    /// Computes a digest of only the rows in `range`, as visible at or above `watermark`.
    pub(crate) fn digest_rows(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
    ) -> Result<[u8; 32], EngineError> {
        digest_versions(range, |range| self.cursor(range, watermark))
    }
}

/// Computes a digest of the versions that `cursor` returns for `range`.
pub(crate) fn digest_versions<'a>(
    range: &KeyRange,
    cursor: impl Fn(&KeyRange) -> Result<VersionCursor<'a>, EngineError>,
) -> Result<[u8; 32], EngineError> {
    let mut content = BufferedHasher::default();
    hash_rows(range, cursor, &mut content)?;
    Ok(content.finish())
}

/// Hashes the versions that `cursor` returns for `range`. Returns the number of keys.
fn hash_rows<'a>(
    range: &KeyRange,
    cursor: impl Fn(&KeyRange) -> Result<VersionCursor<'a>, EngineError>,
    content: &mut BufferedHasher<'_>,
) -> Result<u64, EngineError> {
    let mut keys = 0;
    let mut rows = cursor(range)?;
    let mut buffered = Vec::new();
    let buffer_bytes = knob(Knob::ScanBytes, VERSION_BUFFER_BYTES);
    while let Some(key) = rows.next_key()? {
        if content.is_cancelled {
            return Err(EngineError::Disk("the digest was cancelled".into()));
        }
        // The number of versions precedes them in the hash, so a history that exceeds the buffer is read twice.
        let mut count = 0;
        let mut bytes = 0;
        while let Some((version, _)) = rows.next_version()? {
            count += 1;
            if bytes < buffer_bytes {
                bytes += version_bytes(&key, version.head());
                buffered.push(version);
            }
        }
        if count == 0 {
            continue;
        }
        keys += 1;
        content.add(|to| to.extend_from_slice(key.as_bytes()));
        content.bytes.extend_from_slice(&(count as u64).to_be_bytes());
        if buffered.len() == count {
            buffered.drain(..).try_for_each(|version| content.add_version(version))?;
            continue;
        }
        buffered.clear();
        let mut again = cursor(&KeyRange::of(&key))?;
        again.next_key()?;
        while let Some((version, _)) = again.next_version()? {
            content.add_version(version)?;
        }
    }
    Ok(keys)
}

/// Bytes hashed at once. BLAKE3 hashes 1 KiB chunks in parallel only if it receives them together and
/// aligned. Hashing row by row took twice as long for 256 MiB.
const HASH_CHUNK_BYTES: usize = 64 << 10;

/// Hashes a sequence of length-prefixed items through a buffer.
#[derive(Default)]
struct BufferedHasher<'a> {
    hasher: blake3::Hasher,
    /// Bytes that have not been hashed yet.
    bytes: Vec<u8>,
    throttle: Option<Throttle<'a>>,
    is_cancelled: bool,
}

impl BufferedHasher<'_> {
    /// Adds the bytes that `write` appends as one item.
    fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let length_at = self.bytes.len();
        let begin = length_at + size_of::<u64>();
        self.bytes.resize(begin, 0);
        write(&mut self.bytes);
        let length = (self.bytes.len() - begin) as u64;
        self.bytes[length_at..begin].copy_from_slice(&length.to_be_bytes());
        let whole = self.bytes.len() - self.bytes.len() % HASH_CHUNK_BYTES;
        if whole > 0 {
            self.hasher.update(&self.bytes[..whole]);
            self.bytes.drain(..whole);
            self.is_cancelled |= self.throttle.as_mut().is_some_and(|throttle| !throttle());
        }
    }

    fn add_version(&mut self, version: LazyVersion<'_>) -> Result<(), EngineError> {
        let version = version.load()?;
        let value = version.value.as_deref().unwrap_or_default();
        self.add(|to| record::encode(&VersionHeader::of(&version), value, to));
        Ok(())
    }

    fn finish(mut self) -> [u8; 32] {
        self.hasher.update(&self.bytes).finalize().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Digests are compared across releases, so buffering must give the same result as hashing each item
    /// separately.
    #[test]
    fn buffering_does_not_change_the_digest() {
        let (mut buffered, mut alone) = (BufferedHasher::default(), blake3::Hasher::new());
        for bytes in [0, 1, 999, HASH_CHUNK_BYTES - 8, HASH_CHUNK_BYTES, 3 * HASH_CHUNK_BYTES + 1, 17] {
            let piece = vec![bytes as u8; bytes];
            buffered.add(|to| to.extend_from_slice(&piece));
            alone.update(&(bytes as u64).to_be_bytes()).update(&piece);
        }
        assert_eq!(buffered.finish(), *alone.finalize().as_bytes());
    }
}

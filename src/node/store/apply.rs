//! The replicated state machine: applies committed log entries to the memtable.
//!
//! Entries are evaluated in log order, by the rules of the model crate. An entry's rows, its log id and its
//! other state changes become visible to readers atomically. Applying waits only for reads of the file, and
//! never writes to disk.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::job::verify::PARTIAL_DIGESTS_SINCE;
use nodenomad_model::shard::evaluate::{ApplyError, LockHolder, Rows, ShardState};
use nodenomad_model::version::ClusterVersion;
use nodenomad_model::wire;
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::planted_bug;
use nodenomad_runs::Finger;
use prost::Message;

use super::engine::EngineError;
use super::error::{FailedEarlier, StoreError};
use super::handle::{Applier, ReadView, Shared, Store, holders, summary};
use super::memory::memtable::Memtable;
use super::projection::Projection;
use super::tracking::deletions::Deletion;

/// Maximum number of rows that are published at once, unless a single entry has more. Bounds how long readers
/// wait.
const PUBLISH_ROWS_MAX: usize = 256;

/// A committed entry of the shard's log.
#[derive(Clone, Debug)]
pub struct CommittedEntry {
    pub log_id: wire::LogId,
    pub payload: CommittedPayload,
}

/// The content of a log entry.
#[derive(Clone, Debug)]
pub enum CommittedPayload {
    /// An empty entry, which a new leader appends first.
    Blank,
    /// An encoded `wire::Entry`.
    Normal(Bytes),
    /// The membership from this entry on.
    Membership(wire::Membership),
}

/// The result of applying one entry.
enum Effect {
    /// The outcomes of the entry's writes.
    Outcomes(Vec<wire::Outcome>),
    /// The entry requests a digest of the current contents.
    DigestRequest(wire::Verify),
}

/// The rows as evaluation sees them: unpublished writes on top of the published read view.
struct WriteBuffer<'a> {
    shared: &'a Shared,
    written: Vec<(Key, Version)>,
    index: RefCell<NewestRowIndex>,
    finger: RefCell<Finger>,
    /// Maps the position of a version in `written` to the timestamp of its entry, if that is above its own.
    late: BTreeMap<usize, Timestamp>,
    holders: Vec<(Key, Option<LockHolder>)>,
    /// The shard's bounds changed, so the set of locked keys must be recomputed.
    has_new_bounds: bool,
}

/// Maps a key to the position of its newest version in `written`. Updated lazily, because blind writes never
/// need it.
#[derive(Default)]
struct NewestRowIndex {
    newest: BTreeMap<Key, usize>,
    indexed: usize,
}

impl Store {
    /// Applies entries, which must follow the last applied entry without a gap. Returns the outcomes of each
    /// entry's writes, in order.
    ///
    /// # Errors
    /// `Apply` if an entry cannot be applied, and the errors of [`Store::get`]. After any error the store
    /// rejects further work.
    pub fn apply(&self, entries: Vec<CommittedEntry>) -> Result<Vec<Vec<wire::Outcome>>, StoreError> {
        let shared = &self.shared;
        let mut applier = shared.applier.lock();
        shared.check_usable()?;
        let mut buffer = WriteBuffer::new(shared);
        let mut outcomes = Vec::with_capacity(entries.len());
        for entry in entries {
            let log_id = entry.log_id;
            match applier.apply(entry, &mut buffer) {
                Ok(Effect::Outcomes(outcome)) => outcomes.push(outcome),
                Ok(Effect::DigestRequest(request)) => {
                    outcomes.push(Vec::new());
                    buffer.publish(&applier);
                    shared.start_digest(&applier, log_id, &request);
                }
                Err(error) => {
                    // The child of a split may have read its parent's files, which set only the parent's flag.
                    if matches!(&error, ApplyError::Rows(cause) if cause.is_damage()) {
                        shared.corruption.set();
                    }
                    // The entry may have been applied partially.
                    shared.fail(FailedEarlier);
                    return Err(StoreError::Apply(error));
                }
            }
            if buffer.written.len() >= knob(Knob::VisibleRows, PUBLISH_ROWS_MAX) {
                buffer.publish(&applier);
            }
        }
        buffer.publish(&applier);
        shared.notify_split(&mut applier);
        Ok(outcomes)
    }
}

impl Applier {
    fn apply(
        &mut self,
        entry: CommittedEntry,
        rows: &mut WriteBuffer<'_>,
    ) -> Result<Effect, ApplyError<EngineError>> {
        let (next, given) = (self.applied.map_or(0, |applied| applied.index + 1), entry.log_id.index);
        assert!(given == next, "cannot apply entry {given}: the next expected entry is {next}");
        let effect = match entry.payload {
            CommittedPayload::Blank => Effect::Outcomes(Vec::new()),
            CommittedPayload::Normal(bytes) => {
                let mut entry = wire::Entry::decode(bytes).map_err(|_| ApplyError::Malformed)?;
                if planted(Bug::EpochAtReceipt)
                    && let Some(wire::entry::Kind::Batch(batch)) = &mut entry.kind
                {
                    batch.writes.iter_mut().for_each(|write| write.epoch = 0);
                }
                if rows.shared.stores_wrong_values(&self.membership) {
                    corrupt_values(&mut entry);
                }
                let digest_request = match &entry.kind {
                    Some(wire::entry::Kind::Verify(request)) => Some(Effect::DigestRequest(request.clone())),
                    _ => None,
                };
                if let Some(wire::entry::Kind::TakeOver(take)) = &entry.kind
                    && self.state.linking_attempt() == Some(take.attempt)
                    && rows.shared.view.read().snapshot.header().linked_attempt != take.attempt
                {
                    let why = "it lacks the files of a merged shard".to_owned();
                    return Err(ApplyError::Rows(EngineError::Damaged(why)));
                }
                rows.has_new_bounds |=
                    matches!(entry.kind, Some(wire::entry::Kind::Split(_) | wire::entry::Kind::TakeOver(_)));
                if let Some(wire::entry::Kind::Batch(batch)) = &entry.kind {
                    rows.written.reserve(batch.writes.len());
                } else {
                    // A split removes keys without a write. The other kinds are too rare to deserve an exception.
                    rows.shared.permanent_keys.clear();
                }
                let versions = &rows.shared.options.versions;
                let earlier_rows = rows.written.len();
                let outcomes = self
                    .state
                    .apply_with_versions(versions.supported(), entry, rows)
                    .inspect_err(|error| {
                        if let ApplyError::UnknownRules { found } = error {
                            // Record the unsupported version, so that the node detects and reports it.
                            let _ = versions.observe(ClusterVersion(*found));
                        }
                    })?;
                if self.state.version >= PARTIAL_DIGESTS_SINCE {
                    let written = rows.written[earlier_rows..].iter();
                    self.state.write_checksum = written.fold(self.state.write_checksum, add_to_checksum);
                }
                digest_request.unwrap_or(Effect::Outcomes(outcomes))
            }
            CommittedPayload::Membership(membership) => {
                self.set_membership(membership);
                Effect::Outcomes(Vec::new())
            }
        };
        self.applied = Some(entry.log_id);
        Ok(effect)
    }

    /// Increases the epoch when a membership change completes with different members, but not during joint
    /// consensus.
    pub(super) fn set_membership(&mut self, membership: wire::Membership) {
        if membership.configs.len() == 1 {
            if self.uniform.as_ref().map(members) != Some(members(&membership)) {
                self.state.members_changed();
            }
            self.uniform = Some(membership.clone());
        }
        self.membership = membership;
    }
}

/// Extends a write checksum by one version. The result is stored, so this encoding must not change.
fn add_to_checksum(checksum: u32, (key, version): &(Key, Version)) -> u32 {
    let value = version.value.as_deref();
    let head = [
        version.stamp.0,
        version.expires_at.map_or(0, |at| at.0),
        value.map_or(u64::MAX, |value| value.len() as u64),
        version.kind as u64,
    ];
    let head = head.map(u64::to_le_bytes);
    let parts = [head.as_flattened(), key.as_bytes(), value.unwrap_or_default()];
    parts.into_iter().fold(checksum, crc32c::crc32c_append)
}

/// Planted bug: flips one bit in every value that the entry puts.
fn corrupt_values(entry: &mut wire::Entry) {
    let Some(wire::entry::Kind::Batch(batch)) = &mut entry.kind else { return };
    let operations = batch.writes.iter_mut().flat_map(|write| &mut write.operations);
    for operation in operations {
        if let Some(wire::operation::Change::Put(put)) = &mut operation.change
            && let Some(first) = put.value.first()
        {
            put.value = [&[first ^ 1][..], &put.value[1..]].concat().into();
        }
    }
}

/// Returns the voters and the members as sets, so that comparisons ignore their order.
fn members(membership: &wire::Membership) -> (BTreeSet<u64>, BTreeSet<(u64, u64)>) {
    let voters = membership.configs.iter().flat_map(|config| config.replicas.iter().copied());
    (voters.collect(), membership.members.iter().map(|member| (member.replica, member.node)).collect())
}

impl WriteBuffer<'_> {
    fn new(shared: &Shared) -> WriteBuffer<'_> {
        WriteBuffer {
            shared,
            written: Vec::new(),
            index: RefCell::default(),
            finger: RefCell::default(),
            late: BTreeMap::new(),
            holders: Vec::new(),
            has_new_bounds: false,
        }
    }

    /// Publishes the buffered writes and the resulting state to readers.
    fn publish(&mut self, applier: &Applier) {
        *self.index.get_mut() = NewestRowIndex::default();
        // Set the flag before the locks become visible: a reader that finds it clear is ordered before the
        // locks.
        let has_locks = !applier.state.txns.is_idle();
        if has_locks {
            self.shared.has_locks.store(true, Ordering::Release);
        }
        let mut view = self.shared.view.write();
        if self.shared.feed.is_active() {
            self.notify_listeners(&view, &applier.state);
        }
        self.late.clear();
        self.notify_garbage_collector();
        self.count_written_bytes();
        view.memory.active.write(&mut self.written, applier.state.watermark);
        if std::mem::take(&mut self.has_new_bounds) {
            self.holders.clear();
            view.holders = holders(&applier.state);
        }
        for (key, holder) in self.holders.drain(..) {
            match holder {
                Some(holder) => _ = view.holders.insert(key, holder),
                None => _ = view.holders.remove(&key),
            }
        }
        if !has_locks {
            self.shared.has_locks.store(false, Ordering::Release);
        }
        let may_have_transactions = has_locks || applier.state.txns.has_open();
        self.shared.may_have_transactions.store(may_have_transactions, Ordering::Relaxed);
        view.update_reservation();
        view.state = summary(&applier.state);
        view.applied = applier.applied;
        view.dedup_size = applier.state.repeats.size();
        if view.membership != applier.membership {
            view.membership = applier.membership.clone();
        }
    }
}

impl WriteBuffer<'_> {
    /// Must be called under the view's write lock, so that the collector finds the rows that it is notified
    /// of.
    fn notify_garbage_collector(&self) {
        let Shared { shard, options, has_new_pages, .. } = self.shared;
        for (key, version) in &self.written {
            match (version.kind, &version.value) {
                (RowKind::Page, Some(_)) => has_new_pages.store(true, Ordering::Relaxed),
                (RowKind::Collection, Some(_)) if options.expiring_hashes.note(key, version) => {
                    has_new_pages.store(true, Ordering::Relaxed);
                }
                // The key is copied, because it would keep its whole log entry in memory.
                (RowKind::Collection, None) => options.deletions.add(|| Deletion {
                    shard: *shard,
                    key: key.sibling(key.name()),
                    at: version.stamp,
                }),
                _ => {}
            }
        }
    }

    /// Must be called under the view's write lock, so that a scan sees every row that the count includes.
    fn count_written_bytes(&self) {
        let sizes = self
            .written
            .iter()
            .map(|(key, version)| key.name().len() + version.value.as_ref().map_or(0, |it| it.len()));
        self.shared.written_bytes.fetch_add(sizes.sum::<usize>() as u64, Ordering::Relaxed);
    }

    /// Records the writes in the change feed. Must be called under the view's write lock, so that a woken
    /// listener sees them.
    fn notify_listeners(&self, view: &ReadView, now: &ShardState) {
        let (feed, before) = (&self.shared.feed, &view.state);
        if before.range != now.range || before.is_frozen() != now.is_frozen() {
            let is_part =
                |now: &KeyRange| before.range.as_ref().is_some_and(|before| before.intersection(now) == *now);
            match now.range.as_ref().is_some_and(is_part) {
                true => feed.wake_all(),
                // The range grew, and the new keys' changes were written on another shard.
                false => return feed.reset(),
            }
        }
        let Some(own) = &now.range else { return };
        // Rows ingested for a merge do not belong to this shard yet.
        let written = self.written.iter().enumerate().filter(|(_, (key, _))| own.contains(key));
        feed.record(
            written.map(|(n, (key, version))| (*self.late.get(&n).unwrap_or(&version.stamp), key, version)),
        );
    }
}

impl Shared {
    /// Notifies the node of a new split, so that it creates the child replica if that does not exist yet.
    pub(super) fn notify_split(&self, applier: &mut Applier) {
        let split_id = applier.state.split_child_id();
        if std::mem::replace(&mut applier.notified_split, split_id) != split_id && split_id != 0 {
            self.options.splits.notify_one();
        }
    }

    /// Whether a planted bug makes this replica diverge: as a learner of a user shard, or by its ID.
    fn stores_wrong_values(&self, membership: &wire::Membership) -> bool {
        let own = || self.dir.file_name()?.to_str()?.rsplit_once("-r")?.1.parse::<u64>().ok();
        match planted_bug::current() {
            Some(planted_bug::Bug::WritesDiffer(replica)) => own() == Some(replica.0),
            _ => {
                planted(Bug::CopyDiffers)
                    && self.shard != ShardId::META
                    && own().is_some_and(|own| !membership.votes(own))
            }
        }
    }
}

fn is_permanent(version: &Version) -> bool {
    version.value.is_some() && version.expires_at.is_none()
}

impl WriteBuffer<'_> {
    /// The newest version of `key`. The projection applies only to a version that is not in memory.
    fn read(&self, key: &Key, projection: Projection) -> Result<Option<Version>, EngineError> {
        let mut index = self.index.borrow_mut();
        while let Some((written, _)) = self.written.get(index.indexed) {
            let n = index.indexed;
            index.newest.insert(written.clone(), n);
            index.indexed += 1;
        }
        let unpublished = index.newest.get(key).map(|&n| &self.written[n].1);
        if let Some(version) = unpublished {
            return Ok(Some(version.clone()));
        }
        let snapshot = {
            let view = self.shared.view.read();
            if let Some(version) = view.memory.get(key, None) {
                return Ok(Some(version.clone()));
            }
            view.snapshot.clone()
        };
        self.shared.read_for_apply(&snapshot, &mut self.finger.borrow_mut(), key, projection)
    }
}

impl Rows for WriteBuffer<'_> {
    type Error = EngineError;

    fn newest(&self, key: &Key) -> Result<Option<Version>, EngineError> {
        self.read(key, Projection::ALL)
    }

    fn newest_without_value(&self, key: &Key) -> Result<Option<Version>, EngineError> {
        self.read(key, Projection::NO_VALUES)
    }

    fn exists_permanently(&self, key: &Key) -> Result<bool, EngineError> {
        let known = &self.shared.permanent_keys;
        if known.contains(key.as_bytes()) {
            return Ok(true);
        }
        let exists = self.newest_without_value(key)?.as_ref().is_some_and(is_permanent);
        if exists {
            known.insert(key.as_bytes());
        }
        Ok(exists)
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError> {
        let unpublished =
            self.written.iter().filter(|(key, version)| version.stamp > since && range.contains(key));
        let unpublished = unpublished.map(|(key, _)| key.clone()).min();
        let (in_memory, snapshot) = {
            let view = self.shared.view.read();
            let first = |table: &Memtable| {
                let mut rows = table.range(range);
                rows.find(|(_, versions)| versions.newest().stamp > since).map(|(key, _)| key.clone())
            };
            (view.memory.tables().filter_map(first).min(), view.snapshot.clone())
        };
        // Most transactions began after the last flush, in which case the file has no newer version.
        let in_file = match snapshot.header().stamp_bound() > since {
            true => snapshot.changed_since(range, since)?,
            false => None,
        };
        Ok([unpublished, in_memory, in_file].into_iter().flatten().min())
    }

    fn write(&mut self, key: Key, version: Version) {
        if !is_permanent(&version) {
            self.shared.permanent_keys.remove(key.as_bytes());
        }
        self.written.push((key, version));
    }

    fn write_late(&mut self, key: Key, mut version: Version, at: Timestamp) {
        if planted(Bug::LifeFromResolve) {
            let later = |end: Timestamp| Timestamp::from_ms(end.ms() + at.ms() - version.stamp.ms());
            version.expires_at = version.expires_at.map(later);
        }
        self.late.insert(self.written.len(), at);
        self.write(key, version);
    }

    fn hold(&mut self, key: &Key, by: Option<LockHolder>) {
        self.holders.push((key.clone(), by));
    }
}

//! Linearizable, session, stale and MVCC snapshot reads on one replica.
//!
//! - *Linearizable*: this replica is the leader, confirmed by a round that began after the read arrived
//!   ([`super::read_rounds`]).
//! - *Session*: this replica has applied everything that the client has seen. If not, it requests a read
//!   index from the leader and waits for it.
//! - *Stale*: the read sees whatever this replica has applied.
//!
//! **At a timestamp T** (leader only): before it responds, the leader advances its clock past T, waits for
//! entries in flight at or below T, confirms its leadership, applies everything that its log held at that
//! point, and commits a ceiling at or above T. After that, neither this leader nor any other can give a write
//! a timestamp at or below T, so the read is repeatable. This is done once: further reads at or below T need
//! no round. The confirmation and the ceiling share one round trip. Later in the same term, a read below the committed
//! ceiling needs no confirmation, because every later leader starts above that ceiling.
//!
//! **Expiry** is evaluated at a time no higher than the committed ceiling, for the same reason: a key that
//! was once seen as expired never reappears, whatever the clocks do. Writes that were in flight or abandoned
//! at that time must not be applied afterwards either.
//!
//! **Waiting for the disk** suspends a read after the store has taken its snapshot. Locks are checked before the
//! snapshot is taken, because a transaction that is resolved later has no version in it. The bounds and the
//! watermark are checked after each read of the store.
//!
//! ## Invariants and what guards each
//!
//! - A linearizable read is confirmed by a round that began after it arrived: guarded by
//!   `cluster::node::a_reader_waits_for_a_round_of_its_own`,
//!   `cluster::faults::isolated_leader_serves_no_stale_read`.
//! - No write ever gets a timestamp at or below one that was already read: guarded by
//!   `cluster::node::read_at_a_timestamp_is_repeatable_after_a_leader_change`,
//!   `cluster::node::read_at_a_timestamp_is_repeatable_after_a_restart`.
//! - A read that races with a split is rejected, and never returns a result without the keys that moved:
//!   guarded by `cluster::split::scans_miss_nothing_while_shards_are_split`.
//! - A shard that may have been merged into another serves only data that can no longer change: guarded by
//!   `cluster::merge::merges_cause_no_client_errors`.
//! - A key that was seen as expired stays expired: guarded by
//!   `cluster::node::expired_key_stays_expired_after_a_leader_change`.
//! - A session read sees at least what its client has seen: guarded by
//!   `cluster::node::a_session_read_sees_what_its_client_has_seen`.
//! - A read below the garbage collection watermark is rejected, even if the watermark passes it during the
//!   read: guarded by `node::store::tests::versions::reads_at_or_above_the_watermark_match_the_model`, and in
//!   `check_history`.

use std::sync::atomic::Ordering;

use futures_util::future::try_join;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::VersionQuery;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::evaluate::{LockHolder, ShardState};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::Consistency;
use nodenomad_store::{ChecksumPage, Projection, ScanOptions, ScanPage, StoreError};
use tokio::time::Instant;

use super::Replica;
use super::proposer::{CEILING_AHEAD_MS, WriteError};
use crate::raft::group::{ConfirmError, ConfirmedLeadership, Wake};
use crate::stages::{self, Timeline};

/// The consistency requirements of a read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest {
    pub consistency: Consistency,
    /// The read timestamp. `None` reads the newest data.
    pub at: Option<Timestamp>,
    /// For session reads, the newest timestamp that the client has seen.
    pub seen: Timestamp,
}

/// The range and limits of one page of a scan.
#[derive(Clone, Debug)]
pub struct PageRequest {
    pub range: KeyRange,
    pub limit: usize,
    pub max_bytes: usize,
    pub reverse: bool,
    pub projection: Projection,
    /// Whether the page waits for the node's share of CPU time for maintenance.
    pub is_background: bool,
}

/// Why a read failed. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("the key does not belong to this shard")]
    WrongShard,
    #[error("history before {watermark} has been garbage-collected")]
    TooOld { watermark: Timestamp },
    #[error("too many reads are queued for this shard")]
    Busy,
    #[error(transparent)]
    Confirm(#[from] ConfirmError),
    #[error(transparent)]
    Rejected(#[from] WriteError),
    #[error("the replica cannot get a read index from its leader")]
    NoLeader,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("invalid read timestamp: {0}")]
    Clock(#[from] nodenomad_model::clock::time::ClockTooFarAhead),
    /// A transaction has locked a requested key. Query its status, and read again.
    #[error("a requested key is locked by transaction {}", .0.id)]
    Locked(Box<LockHolder>),
}

/// Linearizable reads of the newest data that share one confirmation of leadership.
pub struct ConfirmedReads<'a> {
    replica: &'a Replica,
    begin: Instant,
}

const NEWEST: ReadRequest =
    ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO };

impl ConfirmedReads<'_> {
    /// Like [`Replica::get`]. The read must have arrived before the call of [`Replica::confirm_reads`].
    pub async fn get(&self, key: &Key) -> Result<Option<Version>, ReadError> {
        self.replica.key_sample.record(1, |_| key.as_bytes());
        let found = self.replica.read_prepared(key, NEWEST).await;
        self.replica.counts.read_seconds.observe_time(self.begin.elapsed());
        found
    }
}

impl Replica {
    /// Waits until this replica may serve the linearizable reads that have arrived so far.
    pub async fn confirm_reads(&self, wake: Wake) -> Result<ConfirmedReads<'_>, ReadError> {
        let begin = Instant::now();
        self.confirm_with(wake).await?;
        stages::update(Timeline::confirm);
        Ok(ConfirmedReads { replica: self, begin })
    }

    /// Returns the version of `key` that `request` selects, unless it is missing, deleted or expired.
    pub async fn get(&self, key: &Key, request: ReadRequest) -> Result<Option<Version>, ReadError> {
        let begin = Instant::now();
        self.key_sample.record(1, |_| key.as_bytes());
        let found = self.read_key(key, request).await;
        self.counts.read_seconds.observe_time(begin.elapsed());
        found
    }

    /// Like [`Replica::get`] for several keys at the timestamp `at`, with one check that this replica may serve them.
    /// Returns the results for the leading keys, up to the one at which the values reach `max_bytes`.
    pub async fn get_many_at(
        &self,
        keys: &[Key],
        at: Timestamp,
        max_bytes: usize,
    ) -> Result<Vec<Option<Version>>, ReadError> {
        let begin = Instant::now();
        let request =
            ReadRequest { consistency: Consistency::Linearizable, at: Some(at), seen: Timestamp::ZERO };
        self.prepare(request).await?;
        self.check_bounds(|range| keys.iter().all(|key| range.contains(key)))?;
        let (mut found, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for key in keys {
            if bytes >= max_bytes {
                break;
            }
            let version =
                self.read_version(key, &request).await?.filter(|version| version.live_at(at).is_some());
            bytes +=
                version.as_ref().and_then(|version| version.value.as_ref()).map_or(0, |value| value.len());
            found.push(version);
        }
        self.key_sample.record(found.len(), |n| keys[n].as_bytes());
        let elapsed = begin.elapsed();
        found.iter().for_each(|_| self.counts.read_seconds.observe_time(elapsed));
        Ok(found)
    }

    /// Returns a page of rows, and the timestamp at which expiry was evaluated.
    pub async fn range(
        &self,
        page: PageRequest,
        request: ReadRequest,
    ) -> Result<(ScanPage, Timestamp), ReadError> {
        let (begin, is_background) = (Instant::now(), page.is_background);
        self.key_sample.record(1, |_| page.range.start.as_bytes());
        let found = self.read_page(page, request).await;
        found.iter().for_each(|(page, _)| self.counts.add_read(page.rows.len()));
        if !is_background {
            self.counts.read_seconds.observe_time(begin.elapsed());
        }
        found
    }

    /// Waits until this replica is allowed to read `ranges` with [`Replica::scan_batch`]. Returns the timestamp at
    /// which to evaluate expiry.
    pub async fn prepare_scan(
        &self,
        ranges: Vec<KeyRange>,
        request: ReadRequest,
    ) -> Result<Timestamp, ReadError> {
        self.key_sample.record(ranges.len(), |n| ranges[n].start.as_bytes());
        self.counts.add_query_page();
        self.prepare(request).await?;
        ranges.iter().try_for_each(|range| self.check_covers(range))?;
        let evaluated_at = self.expiry_time(request, Timestamp::ZERO).await?;
        ranges.iter().try_for_each(|range| self.check_locks(range, &request))?;
        Ok(evaluated_at)
    }

    /// Reads rows of a range that [`Replica::prepare_scan`] has prepared. Blocks.
    pub fn scan_batch(&self, range: &KeyRange, options: &ScanOptions) -> Result<ScanPage, ReadError> {
        self.checked_batch(range, options, self.store.range(range, options))
    }

    /// Like [`Replica::scan_batch`], for a runtime thread.
    pub async fn scan_batch_async(
        &self,
        range: &KeyRange,
        options: &ScanOptions,
    ) -> Result<ScanPage, ReadError> {
        self.checked_batch(range, options, self.store.range_async(range, options).await)
    }

    fn checked_batch(
        &self,
        range: &KeyRange,
        options: &ScanOptions,
        page: Result<ScanPage, StoreError>,
    ) -> Result<ScanPage, ReadError> {
        self.check_history(options.at)?;
        self.check_covers(range)?;
        Ok(page.inspect(|page| self.counts.add_read(page.rows.len()))?)
    }

    /// The checksum of the first rows of `range` at `at`, without the values written at or before `known`.
    pub async fn checksum(
        &self,
        range: &KeyRange,
        at: Timestamp,
        known: Timestamp,
    ) -> Result<ChecksumPage, ReadError> {
        let request =
            ReadRequest { consistency: Consistency::Linearizable, at: Some(at), seen: Timestamp::ZERO };
        self.prepare(request).await?;
        self.check_covers(range)?;
        self.check_locks(range, &request)?;
        let page = self.store.checksum(range, at, known).await;
        self.check_history(Some(at))?;
        self.check_covers(range)?;
        Ok(page?)
    }

    /// Waits until this replica has applied every entry that was committed before the call, and checks that it owns
    /// `ranges`. Returns a time that is past those entries, and past every expiry that a reader has seen.
    pub async fn prepare_validation(&self, ranges: &[KeyRange]) -> Result<Timestamp, ReadError> {
        self.prepare(ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO })
            .await?;
        ranges.iter().try_for_each(|range| self.check_covers(range))?;
        Ok(self.clock.now())
    }

    /// Returns a key of `range` that has a version or a tombstone above `since`. Ignores locks.
    pub async fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, ReadError> {
        let changed = if *range == KeyRange::of(&range.start) {
            let newest = self.store.get_async(&range.start, None).await?;
            newest.filter(|newest| newest.stamp > since).map(|_| range.start.clone())
        } else {
            self.first_version_after(range, since).await?
        };
        self.check_history(Some(since))?;
        self.check_covers(range)?;
        Ok(changed)
    }

    async fn first_version_after(
        &self,
        range: &KeyRange,
        after: Timestamp,
    ) -> Result<Option<Key>, ReadError> {
        let mut query =
            VersionQuery { range: range.clone(), start_stamp: Timestamp::ZERO, after, upto: Timestamp::MAX };
        loop {
            let page = self.versions(query.clone()).await?;
            match page.next {
                Some(next) if page.versions.is_empty() => (query.range.start, query.start_stamp) = next,
                _ => return Ok(page.versions.first().map(|(key, _)| key.clone())),
            }
        }
    }

    async fn read_key(&self, key: &Key, request: ReadRequest) -> Result<Option<Version>, ReadError> {
        self.prepare(request).await?;
        self.read_prepared(key, request).await
    }

    async fn read_prepared(&self, key: &Key, request: ReadRequest) -> Result<Option<Version>, ReadError> {
        self.check_bounds(|range| range.contains(key))?;
        let Some(version) = self.read_version(key, &request).await? else { return Ok(None) };
        let Some(expires_at) = version.expires_at else {
            return Ok(Some(version).filter(|version| version.value.is_some()));
        };
        let evaluated_at = self.expiry_time(request, expires_at).await?;
        // Do not read a live key again: a newer version may have expired, and nothing has made that final.
        if version.live_at(evaluated_at).is_some() {
            return Ok(Some(version));
        }
        // Read again: a write in flight may have updated the key before it expired. A key may be reported as
        // expired only after such writes are applied.
        let version = self.read_version(key, &request).await?;
        Ok(version.filter(|version| version.live_at(evaluated_at).is_some()))
    }

    /// Reads a key that the shard owned when the read was prepared. The version may be deleted or expired.
    async fn read_version(&self, key: &Key, request: &ReadRequest) -> Result<Option<Version>, ReadError> {
        self.check_key_lock(key, request)?;
        let version = self.store.get_async(key, request.at).await;
        self.check_history(request.at)?;
        // Check the bounds again too: a split that was applied before the snapshot hides the keys that moved.
        self.check_bounds(|range| range.contains(key))?;
        let version = version?;
        self.counts
            .add_read_bytes(version.as_ref().and_then(|it| it.value.as_ref()).map_or(0, |it| it.len()));
        Ok(version)
    }

    async fn read_page(
        &self,
        page: PageRequest,
        request: ReadRequest,
    ) -> Result<(ScanPage, Timestamp), ReadError> {
        self.prepare(request).await?;
        let wanted = &page.range;
        self.check_covers(wanted)?;
        let evaluated_at = self.expiry_time(request, Timestamp::ZERO).await?;
        self.check_locks(wanted, &request)?;
        let bounds = ScanOptions {
            at: request.at,
            live_at: evaluated_at,
            limit: page.limit,
            max_bytes: page.max_bytes,
            reverse: page.reverse,
            projection: page.projection,
        };
        let rows = match page.is_background {
            true => Box::pin(self.store.range_in_background(wanted, &bounds)).await,
            false => self.store.range_async(wanted, &bounds).await,
        };
        self.check_history(request.at)?;
        self.check_covers(wanted)?;
        Ok((rows?, evaluated_at))
    }

    /// Waits until this replica is allowed to serve the read.
    pub(super) async fn prepare(&self, request: ReadRequest) -> Result<(), ReadError> {
        // A node reads the cluster metadata from its own replica, even if that is marked.
        if self.is_marked.load(Ordering::Relaxed) && self.shard != ShardId::META {
            let leadership = self.group.leadership();
            if !leadership.here {
                return Err(ConfirmError::NotLeader { node: leadership.node }.into());
            }
        }
        match (request.at, request.consistency) {
            (Some(at), _) => self.prepare_at(at).await?,
            (None, Consistency::Linearizable) => _ = self.confirm().await?,
            (None, Consistency::Session) => self.catch_up_with(request.seen).await?,
            (None, Consistency::Stale) => {}
        }
        stages::update(Timeline::confirm);
        Ok(())
    }

    pub(super) async fn prepare_at(&self, at: Timestamp) -> Result<(), ReadError> {
        self.check_history(Some(at))?;
        // A follower that has applied a timestamp above T has every write at or below T.
        if self.applied().borrow().stamp >= at || self.resolved_timestamp.load(Ordering::Acquire) >= at.0 {
            return Ok(());
        }
        self.clock.merge(at)?;
        if self.store.state(|state| state.ceiling) >= at && self.resolve_locally(at).await {
            return Ok(());
        }
        // Boxed, so that reads don't each carry this large future.
        Box::pin(self.resolve_at(at)).await.map(drop)
    }

    /// Confirms leadership, and returns the present cluster time. The same round prepares reads at that time,
    /// because the timestamp is taken before the round begins.
    pub(super) async fn resolve_present(&self) -> Result<Timestamp, ReadError> {
        loop {
            let entered = self.proposer.term_clock.entered();
            let present = match planted(Bug::FrozenSnapshotClock) {
                true => self.clock.latest(),
                false => self.clock.snapshot_time().ok_or(ReadError::Busy)?,
            };
            // In a new term, the clock may have been behind a time at which an earlier leader saw a key as
            // expired.
            if self.resolve_at(present).await?.term <= entered {
                return Ok(present);
            }
        }
    }

    /// Makes the shard's state at `at` final. The clock must already be past `at`.
    async fn resolve_at(&self, at: Timestamp) -> Result<ConfirmedLeadership, ReadError> {
        if self.can_resolve_locally() {
            // The error of the confirmation takes precedence, because it names the new leader.
            let reserve = async { Ok::<_, ReadError>(self.ensure_ceiling(at).await) };
            let (confirmed, reserved) = try_join(self.confirm(), reserve).await?;
            if reserved.is_ok() && self.resolve_locally(at).await {
                return Ok(confirmed);
            }
        }
        self.proposer.wait_for_in_flight(at).await;
        let confirmed = self.confirm().await?;
        self.wait_for_log_end(confirmed).await?;
        self.ensure_ceiling(at).await?;
        self.resolved_timestamp.fetch_max(at.0, Ordering::AcqRel);
        self.resolved_term.fetch_max(confirmed.term, Ordering::AcqRel);
        Ok(confirmed)
    }

    /// Tries to make the state at `at` final without a round. The clock and the applied ceiling must be past `at`.
    async fn resolve_locally(&self, at: Timestamp) -> bool {
        self.proposer.wait_for_in_flight(at).await;
        let is_final = self.can_resolve_locally();
        if is_final {
            self.resolved_timestamp.fetch_max(at.0, Ordering::AcqRel);
        }
        is_final
    }

    /// Whether a read of `keys` at a timestamp that is being chosen now will probably need no round.
    pub fn has_ceiling_ahead(&self, keys: &KeyRange) -> bool {
        self.store.state(|state| state.ceiling.ms()) >= self.clock.peek().ms() + CEILING_AHEAD_MS / 2
            && self.check_covers(keys).is_ok()
            && self.can_resolve_locally()
    }

    /// Whether only this replica's proposer can still commit a write below the applied ceiling.
    fn can_resolve_locally(&self) -> bool {
        let term = self.resolved_term.load(Ordering::Acquire);
        let leadership = self.group.leadership();
        // The published leadership can lag behind the store, and a successor does write below its own ceiling.
        leadership.here
            && leadership.term == term
            && self.store.applied().0.is_some_and(|applied| applied.term == term)
            && !self.group.may_apply_abandoned()
            && self.check_not_frozen().is_ok()
    }

    /// Waits until everything that the log held when leadership was confirmed is applied. The log may contain
    /// an abandoned write with an earlier timestamp, which is committed along with later entries.
    async fn wait_for_log_end(&self, confirmed: ConfirmedLeadership) -> Result<(), ReadError> {
        let ConfirmedLeadership { term, log_end, .. } = confirmed;
        if self.applied().borrow().index >= log_end || planted(Bug::LogEndIgnored) {
            return Ok(());
        }
        let replaced = self.group.wait_until(|| self.group.leadership().term != term);
        let is_applied = tokio::select! {
            biased;
            is_applied = self.group.wait_for_applied(log_end) => is_applied,
            // The new leader may have truncated the log.
            () = replaced => false,
        };
        if is_applied { Ok(()) } else { Err(ConfirmError::NotLeader { node: None }.into()) }
    }

    /// Ensures that a ceiling at or above `at` is committed.
    async fn ensure_ceiling(&self, at: Timestamp) -> Result<(), ReadError> {
        let is_covered = || self.store.state(|state| state.ceiling) >= at;
        if !is_covered() {
            self.proposer.reserve(at).await?;
            // A shard that is frozen for a merge no longer raises its ceiling.
            if !is_covered() {
                return Err(ReadError::WrongShard);
            }
        }
        Ok(())
    }

    async fn catch_up_with(&self, seen: Timestamp) -> Result<(), ReadError> {
        if self.applied().borrow().stamp >= seen {
            return Ok(());
        }
        if self.group.leadership().here {
            return self.confirm().await.map(drop);
        }
        // Boxed, so that the many reads that never contact the leader don't each carry this large future.
        let index = Box::pin(self.request_read_index()).await.ok_or(ReadError::NoLeader)?;
        let mut applied = self.applied();
        match applied.wait_for(|applied| applied.index >= index).await {
            Ok(_) => self.check_not_frozen(),
            Err(_) => Err(ConfirmError::Stopped("the replica was closed".to_owned()).into()),
        }
    }

    /// Waits until a round that began after the call confirms this replica as leader. Its clock is then past
    /// every timestamp that an earlier leader may have served.
    pub(super) async fn confirm(&self) -> Result<ConfirmedLeadership, ReadError> {
        self.confirm_with(Wake::Always).await
    }

    async fn confirm_with(&self, wake: Wake) -> Result<ConfirmedLeadership, ReadError> {
        let confirmed = self.rounds.join_with(wake).await.ok_or(ReadError::Busy)??;
        self.proposer.term_clock.enter(&self.group, confirmed.term).await;
        self.check_not_frozen()?;
        Ok(confirmed)
    }

    /// Rejects reads of a shard that is frozen for a merge. Another shard may already have taken over its
    /// keys and have newer data.
    pub(super) fn check_not_frozen(&self) -> Result<(), ReadError> {
        match self.store.state(ShardState::is_frozen) {
            true if !planted(Bug::ReadWhileMerged) => Err(ReadError::WrongShard),
            _ => Ok(()),
        }
    }

    /// Returns the time at which to evaluate the expiry of a version that expires at `expires_at`. On return,
    /// all writes at or below that time are applied.
    async fn expiry_time(&self, request: ReadRequest, expires_at: Timestamp) -> Result<Timestamp, ReadError> {
        if let Some(at) = request.at {
            return Ok(at);
        }
        if planted(Bug::LocalExpiry) {
            return Ok(Timestamp::from_ms(self.clock.wall_ms()));
        }
        let committed = || self.store.state(|state| state.ceiling.max(state.highest_stamp));
        if request.consistency != Consistency::Linearizable {
            return Ok(committed().min(self.clock.peek()));
        }
        let now = self.clock.now();
        let committed = committed();
        if expires_at <= now {
            self.proposer.wait_for_in_flight(now).await;
            if self.group.may_apply_abandoned() {
                // Boxed, so that reads don't each carry this large, rarely needed future.
                Box::pin(async { self.wait_for_log_end(self.confirm().await?).await }).await?;
            }
            if now > committed {
                self.ensure_ceiling(now).await?;
            }
        }
        Ok(now)
    }

    /// # Errors
    /// `WrongShard` unless the shard owns the whole range.
    pub(super) fn check_covers(&self, wanted: &KeyRange) -> Result<(), ReadError> {
        self.check_bounds(|own| own.intersection(wanted) == *wanted)
    }

    fn check_bounds(&self, inside: impl FnOnce(&KeyRange) -> bool) -> Result<(), ReadError> {
        match self.store.state(|state| state.range.as_ref().is_some_and(inside)) {
            true => Ok(()),
            false => Err(ReadError::WrongShard),
        }
    }

    /// Rejects a read below the watermark. Call it again after reading, because the watermark may have
    /// advanced.
    fn check_history(&self, at: Option<Timestamp>) -> Result<(), ReadError> {
        let Some(at) = at else { return Ok(()) };
        match self.store.state(|state| (state.retains_history_at(at), state.watermark)) {
            (true, _) => Ok(()),
            (false, watermark) => Err(ReadError::TooOld { watermark }),
        }
    }
}

//! Fault injection for deterministic simulation: fault points, planted bugs and knobs inside the production
//! code.
//!
//! A *fault point* marks code where the program is allowed to take a rare but correct path, such as writing a
//! batch of one entry, flushing early, truncating its log or losing a response. In a simulation, [`fault`]
//! randomly selects the rare path, so that events that occur once a month in production occur every second.
//! Each run randomly chooses which points are enabled and how often each one fires, and counts the firings.
//!
//! A *planted bug* is a branch that skips a safety check (mutation testing). [`planted`] returns `true` for
//! the one bug, if any, that the run is expected to detect. This shows that the simulation would catch such a
//! bug. The code that a planted bug bypasses is required for correctness.
//!
//! A *knob* is an internal bound that must not change any result: the size of a page, batch, window or cache. [`knob`]
//! returns a much smaller bound in a run that asks for it, so that a few dozen keys cross every such bound. The idea
//! is FoundationDB's. Limits that users can observe, such as the size of a value, are not knobs.
//!
//! All three exist only in builds with debug assertions ([`ENABLED`]). In the `release` and `dist` profiles they are
//! constants, and the optimizer removes the code behind them. A Cargo feature could not guarantee this, because
//! Cargo unifies features across a workspace. With debug assertions they are inactive on every thread that has not called
//! [`arm`], and only tests call it.

/// Defines an enum together with a list of all its variants, so that code that iterates over them cannot miss
/// one.
macro_rules! listed {
    ($(#[$of_enum:meta])* pub enum $name:ident { $($(#[$of_variant:meta])* $variant:ident,)* }) => {
        $(#[$of_enum])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$of_variant])* $variant,)*
        }

        impl $name {
            /// All variants, in declaration order.
            pub const ALL: &[$name] = &[$($name::$variant),*];
        }
    };
}

listed! {
    /// A fault point: a rare but correct code path that a simulation can trigger.
    pub enum Point {
        /// The write-ahead log writes a batch before it has collected all pending writes.
        SmallBatch,
        /// The write-ahead log switches to the next segment before the current one is full.
        EarlySegment,
        /// A shard is flushed although memory is still available.
        EarlyFlush,
        /// Log entries that have been flushed are purged early, so that a lagging follower needs a snapshot.
        EarlyForget,
        /// Unused run files are removed early.
        EarlySweep,
        /// A leader becomes quiescent although it was used recently.
        EarlySleep,
        /// A write is applied, but its response is lost.
        LostAnswer,
        /// A page of a range scan has only two rows.
        SmallPage,
        /// An append request has only one entry.
        SmallAppend,
        /// An append request is sent on its own stream.
        OwnStream,
        /// A replica waits before it applies entries.
        SlowApply,
        /// The write-ahead log waits before it writes.
        SlowConsumer,
        /// The file of a split's child shard is completed only some time after the child starts serving.
        LateFile,
        /// A quiescent replica is parked immediately.
        EarlyPark,
    }
}

listed! {
    /// A bug that a simulation can plant, to verify that its checks detect the bug.
    pub enum Bug {
        /// Log entries are acknowledged before they are synced to disk.
        AckBeforeFsync,
        /// A vote is cast before it is persisted.
        VoteNotDurable,
        /// Rows are written to the shard file in one transaction, and their applied index in the next.
        AppliedApart,
        /// A leader serves a linearizable read without confirming its leadership.
        ReadWithoutRound,
        /// A torn write at the end of the log is treated as valid.
        TornTail,
        /// Recovery ends the log at the first corrupt record, although valid records follow.
        EndAtBadRecord,
        /// The log purges applied entries even if they have not been flushed.
        PurgePastDurable,
        /// A retried write is applied as a new write.
        RetryAppliedTwice,
        /// A shard file is flushed before the log entries that it reflects are synced.
        FlushOvertakesLog,
        /// A new log segment omits the votes that the previous segment held.
        VoteRecycled,
        /// The replacement for a corrupt replica reuses its replica ID.
        IdReused,
        /// A replica that has lost part of its log continues with the remainder.
        DamagedVotes,
        /// Key expiry is decided by the local clock of the node that serves the request.
        LocalExpiry,
        /// A new leader does not advance its timestamps past the read ceiling of previous leaders.
        CeilingIgnored,
        /// A replica garbage-collects history that the shard still retains.
        OwnGarbage,
        /// A received snapshot is installed although it is older than the local state.
        StaleSnapshot,
        /// The shard epoch of a write is checked when the write is received instead of when it is applied.
        EpochAtReceipt,
        /// A learner stores a wrong value. A migration must detect this before the cut-over.
        CopyDiffers,
        /// A snapshot that is no longer needed, because the log has caught up, is acknowledged before that
        /// log is on disk.
        SnapshotAnsweredEarly,
        /// A shard that is frozen for a merge continues to serve reads of the latest state.
        ReadWhileMerged,
        /// A replica that has once confirmed a leader's vote keeps confirming it forever.
        OldAnswerCounts,
        /// A replica that has lost its log, and so holds no vote, confirms any leader.
        LostVoteCounts,
        /// A leader serves a read before it has applied the entries that it reported to followers as
        /// committed.
        ToldCommitIgnored,
        /// A leader serves a read before it has applied an entry of its own term.
        ReadBeforeFirstEntry,
        /// A leader that is not a voter counts itself toward the quorum.
        LearnerCounts,
        /// A read that arrives during a leadership check uses the result of that check.
        LateReaderJoins,
        /// A read at a timestamp does not wait for abandoned proposals that may still commit.
        LogEndIgnored,
        /// The voters that must report their clocks for a read snapshot are taken from the shard map, however
        /// stale it is.
        OldVoters,
        /// A watch receives changes that are newer than a lock, before the outcome of the lock's transaction
        /// is known.
        ToldPastLocks,
        /// A transaction at the Redis gateway commits although another client has written a watched key.
        WatchIgnored,
        /// A leader returns a snapshot timestamp without checking the status of the transactions that hold
        /// locks.
        SnapshotPastLocks,
        /// A transaction whose record has expired on its primary shard is reported as aborted.
        ForgottenIsAborted,
        /// Old locks are resolved only by requests that encounter them.
        LocksLeftAlone,
        /// A retried commit is executed without first checking its status on the primary shard.
        RepeatCarriedOut,
        /// A `Decide` that conflicts with a turn is refused without a log entry.
        DecideRefusedInMemory,
        /// A transaction's operations on a shard go into one log entry, regardless of their size.
        OnePartAShard,
        /// A dependency on a key's existence is treated as a dependency on its version.
        ThereIsUnchanged,
        /// A time to live starts when the lock is resolved instead of at the commit.
        LifeFromResolve,
        /// Transactions can take new read locks on a key that a writer is waiting for.
        WritersStarve,
        /// A node remains leader although other nodes reject its timestamps.
        LeadsAheadOfTime,
        /// History that exceeds its size budget is pruned sooner than the maximum duration of a commit.
        HistoryCutShort,
        /// A replica serves its memory table again in a later term.
        TableOutlivesTerm,
        /// A memory table executes a write that names another table.
        TableIdIgnored,
        /// A memory table keeps serving after it was released to the next leader.
        ReleasedTableServes,
        /// A row that is evicted during a handover stays in the copy.
        EvictionNotCopied,
        /// A new leader adopts a copy of a memory table whose handover was cancelled.
        UnreleasedCopyAdopted,
        /// A leader that has released its memory table starts another one in the same term.
        ReleaseForgotten,
        /// A new leader adopts a copy of a memory table although another term has passed.
        OldCopyAdopted,
        /// A memory table is handed over without its deduplication table.
        RetriesNotCopied,
        /// A memory table keeps the rows whose keys a split has taken.
        SplitKeepsRows,
        /// A shard enters the memory tier although it has rows on disk.
        TierChangeKeepsRows,
        /// A forward scan continues at the file's next key, and skips the memtable keys before it.
        ScanSkipsMemtable,
        /// A shard leader takes a snapshot at the last timestamp that it has seen, however old that is.
        FrozenSnapshotClock,
        /// Shards accept writes that were checked against outdated schemas.
        FenceIgnored,
        /// A schema change counts as in force although a transaction from before it still holds locks.
        FenceSkipsLocks,
        /// A commit does not check that the entries of a unique index are unchanged since it read them.
        UniqueEntryNotValidated,
        /// A commit computes index entries from the newest rows, without making their shards pass its snapshot.
        IndexReadsNewest,
    }
}

listed! {
    /// A bug in the handling of run files. The tests of the store require a scenario for each variant.
    ///
    /// [`Bug`] is exhaustive and released, so any other new bug belongs in [`crate::planted_bug`].
    #[non_exhaustive]
    pub enum ExtraBug {
        /// A manifest is committed before the directory entries of its runs are durable.
        RunNamesNotSynced,
        /// A run file is removed while a reader or a transfer still needs it.
        PinnedRunRemoved,
        /// A replica whose manifest is corrupt removes its run files as unlisted.
        RunsOfCorruptManifestRemoved,
        /// A compaction is committed although the bounds of an input have changed.
        StaleCompaction,
        /// A compaction collects garbage at the watermark in memory instead of the durable one.
        UndurableWatermark,
        /// A compaction drops tombstones although older runs remain below its output.
        TombstoneDroppedEarly,
        /// The bounds of a run follow those of its shard when the shard grows.
        BoundsWiden,
        /// A flush drops the rows of a pending split or merge.
        PendingRowsDropped,
        /// A received run file is not compared with its hash.
        ReceivedRunNotVerified,
        /// A run that is missing or corrupt is treated as empty.
        DamagedRunIsEmpty,
        /// A flush that runs out of disk space before its commit stops the store.
        FullDiskStopsStore,
        /// The conversion of a B-tree omits the rows of a pending split or merge.
        PendingRowsNotConverted,
        /// The conversion of a B-tree keeps the history of keys that the shard has given away.
        OrphanedHistoryConverted,
    }
}

impl ExtraBug {
    /// Returns `true` if this bug is planted in this run.
    #[inline(always)]
    pub fn is_planted(self) -> bool {
        ENABLED && armed::is_planted(self)
    }
}

listed! {
    /// An internal bound that a simulation can shrink.
    #[non_exhaustive]
    pub enum Knob {
        /// Store: keys that one page of a scan visits.
        ScanKeys,
        /// Store: bytes of dead rows that one page of a scan visits.
        ScanBytes,
        /// Store: memtable keys that even a short page gathers.
        ScanMemtableKeys,
        /// Store: applied rows that become visible together.
        VisibleRows,
        /// Store: bytes in a page of changes or versions.
        ChangePageBytes,
        /// Store: bytes of recent changes that are cached for watches.
        ChangeCacheBytes,
        /// Store: expiry times that are cached for watches.
        ExpiryCacheKeys,
        /// Store: bytes of expiry times that one scan collects.
        ExpiryPageBytes,
        /// Store: frozen memtables.
        FrozenMemtables,
        /// Store: keys that one checksum request visits.
        ChecksumKeys,
        /// Replication: entries in one append.
        AppendEntries,
        /// Replication: bytes of one read from the log.
        LogReadBytes,
        /// Replication: entries that are applied together.
        ApplyEntries,
        /// Replication: bytes that are applied together.
        ApplyBytes,
        /// Replication: bytes in one chunk of a snapshot.
        SnapshotChunkBytes,
        /// Replication: writes in one log entry.
        ProposalWrites,
        /// Replication: cached statuses of undecided transactions.
        UndecidedCache,
        /// Node: rows in one reply.
        ReplyRows,
        /// Node: bytes in one reply to a read.
        ReplyBytes,
        /// Node: bytes in one reply to a watch.
        WatchReplyBytes,
        /// Node: keys of one request that are read in parallel.
        ParallelReads,
        /// Node: rows in a page of cluster metadata.
        MetadataRows,
        /// Node: bytes of a transaction in one log entry.
        TransactionPartBytes,
        /// Node: shard leaders that are asked for a snapshot before all members are asked instead.
        SnapshotLeaders,
        /// Node: old transactions that one sweep resolves.
        LockSweep,
        /// Client: keys in one read request.
        RequestKeys,
        /// Client: operations in one write of a batch.
        BatchOperations,
        /// Client: writes of a batch in flight.
        BatchWindow,
        /// Client: operations that a batch buffers.
        BatchBuffer,
        /// Backup: bytes in one chunk.
        ChunkBytes,
        /// Backup: bytes in one compressed block of a chunk.
        BlockBytes,
        /// Backup: rows that a restore decodes or writes at once.
        RestoreRows,
        /// Backup: keys that a history restore changes in one transaction.
        HistoryRestoreKeys,
        /// Node: the default of `log_keep_bytes`.
        LogKeepBytes,
        /// Node: the delay of an automatic merge.
        MergeDelayMs,
        /// Replication: the wait for an entry's outcome, after which the next entry is proposed anyway.
        ProposalSpacingMs,
    }
}

impl Knob {
    /// The exponents of the powers of two between which a shrunk bound lies.
    fn exponents(self) -> (u64, u64) {
        match self {
            // Even an empty shard's file has many kilobytes.
            Knob::SnapshotChunkBytes => (12, 16),
            Knob::ScanBytes
            | Knob::ChangePageBytes
            | Knob::ChangeCacheBytes
            | Knob::ExpiryPageBytes
            | Knob::LogReadBytes
            | Knob::ApplyBytes
            | Knob::ReplyBytes
            | Knob::WatchReplyBytes
            | Knob::TransactionPartBytes
            | Knob::ChunkBytes
            | Knob::BlockBytes => (4, 11),
            _ => (0, 4),
        }
    }
}

/// Whether this build contains fault points and planted bugs.
pub const ENABLED: bool = cfg!(debug_assertions);

pub use armed::{Armed, arm, disarm};

/// Returns `true` if the fault point fires on this call.
#[inline(always)]
pub fn fault(point: Point) -> bool {
    ENABLED && armed::fault(point)
}

/// Returns `true` if `bug` is planted in this run.
#[inline(always)]
pub fn planted(bug: Bug) -> bool {
    ENABLED && armed::planted(bug)
}

/// Returns `usual`, or a smaller positive bound if this run shrinks the knob. The result is constant during a run.
#[inline(always)]
pub fn knob(knob: Knob, usual: usize) -> usize {
    if ENABLED { armed::knob(knob).map_or(usual, |shrunk| shrunk.min(usual)) } else { usual }
}

/// Returns `now`. If `bug` is planted, returns the first value that was passed for `key` instead.
#[inline(always)]
pub fn cached_if_planted(bug: Bug, key: (u64, u64), now: bool) -> bool {
    if ENABLED { armed::cached_if_planted(bug, key, now) } else { now }
}

mod armed {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use super::{Bug, ENABLED, ExtraBug, Knob, Point};
    use crate::rng::Rng;

    /// The upper bound, in thousandths, of the randomly chosen probability with which an enabled fault point
    /// fires.
    const PERMILLE_MAX: u64 = 200;

    /// The fault points, planted bug and knobs that a simulation run enables on its thread.
    pub struct Armed {
        rng: Rng,
        /// The probability with which each point fires, in thousandths.
        probabilities: BTreeMap<Point, u64>,
        fired: BTreeMap<Point, u64>,
        bug: Option<Bug>,
        extra_bug: Option<ExtraBug>,
        /// The shrunk bounds.
        knobs: BTreeMap<Knob, usize>,
        /// The first value that was passed to `cached_if_planted` for each key.
        first_values: BTreeMap<(u64, u64), bool>,
    }

    thread_local! {
        static ARMED: RefCell<Option<Armed>> = const { RefCell::new(None) };
    }

    impl Armed {
        /// Randomly chooses which fault points are enabled and how often each one fires.
        pub fn generate(rng: Rng) -> Armed {
            let probabilities = |point| match rng.between(0, 4) {
                0 => (point, 0),
                _ => (point, rng.between(1, PERMILLE_MAX)),
            };
            let probabilities = Point::ALL.iter().copied().map(probabilities).collect();
            let fired = Point::ALL.iter().map(|point| (*point, 0)).collect();
            Armed {
                rng,
                probabilities,
                fired,
                bug: None,
                extra_bug: None,
                knobs: BTreeMap::new(),
                first_values: BTreeMap::new(),
            }
        }

        /// Shrinks one knob to `bound`, which must be positive.
        pub fn with_knob(mut self, knob: Knob, bound: usize) -> Armed {
            self.knobs.insert(knob, bound);
            self
        }

        /// Turns all fault points off.
        pub fn without_points(mut self) -> Armed {
            self.probabilities.clear();
            self
        }

        /// Shrinks about three of four knobs. The others keep their size, because a small bound can hide a larger one.
        ///
        /// The generator is separate from that of the fault points, so these fire as they do without knobs.
        pub fn with_knobs(mut self, rng: &Rng) -> Armed {
            let only_on_request = [Knob::LogKeepBytes, Knob::MergeDelayMs, Knob::ProposalSpacingMs];
            for &knob in Knob::ALL.iter().filter(|it| !only_on_request.contains(it)) {
                if rng.between(0, 4) > 0 {
                    let (low, high) = knob.exponents();
                    let power = 1 << rng.between(low, high);
                    self.knobs.insert(knob, rng.between(power, 2 * power) as usize);
                }
            }
            self
        }

        /// Sets the firing probabilities of these points, in thousandths.
        pub fn with_points(mut self, points: &[(Point, u64)]) -> Armed {
            self.probabilities.extend(points.iter().copied());
            self
        }

        /// Plants `bug`.
        pub fn with_bug(mut self, bug: Bug) -> Armed {
            self.bug = Some(bug);
            self
        }

        /// Plants `bug`.
        pub fn with_extra_bug(mut self, bug: ExtraBug) -> Armed {
            self.extra_bug = Some(bug);
            self
        }
    }

    /// Enables fault injection on this thread.
    ///
    /// # Panics
    /// In a build without fault points, where a simulation would silently test less than it reports.
    pub fn arm(armed: Armed) {
        if !ENABLED {
            panic!("this build has no fault points; use `--profile search` instead of `--release`");
        }
        ARMED.set(Some(armed));
    }

    /// Disables fault injection on this thread. Returns how often each point fired.
    pub fn disarm() -> BTreeMap<Point, u64> {
        ARMED.take().map(|armed| armed.fired).unwrap_or_default()
    }

    pub(super) fn fault(point: Point) -> bool {
        ARMED.with_borrow_mut(|armed| {
            let Some(armed) = armed else { return false };
            let probabilities = armed.probabilities.get(&point).copied().unwrap_or(0);
            let fires = probabilities > 0 && armed.rng.between(0, 1000) < probabilities;
            if fires {
                *armed.fired.entry(point).or_default() += 1;
            }
            fires
        })
    }

    pub(super) fn planted(bug: Bug) -> bool {
        ARMED.with_borrow(|armed| armed.as_ref().is_some_and(|armed| armed.bug == Some(bug)))
    }

    pub(super) fn is_planted(bug: ExtraBug) -> bool {
        ARMED.with_borrow(|armed| armed.as_ref().is_some_and(|armed| armed.extra_bug == Some(bug)))
    }

    pub(super) fn knob(knob: Knob) -> Option<usize> {
        ARMED.with_borrow(|armed| armed.as_ref()?.knobs.get(&knob).copied())
    }

    pub(super) fn cached_if_planted(bug: Bug, key: (u64, u64), now: bool) -> bool {
        ARMED.with_borrow_mut(|armed| {
            let armed = armed.as_mut().filter(|armed| armed.bug == Some(bug));
            armed.map_or(now, |armed| *armed.first_values.entry(key).or_insert(now))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    #[test]
    fn faults_fire_only_on_an_armed_thread() {
        let armed = Armed::generate(Rng::from_seed(1)).with_points(&[(Point::SmallBatch, 1000)]);
        arm(armed.with_bug(Bug::TornTail));
        assert!(fault(Point::SmallBatch) && planted(Bug::TornTail) && !planted(Bug::OwnGarbage));
        std::thread::spawn(|| assert!(!fault(Point::SmallBatch) && !planted(Bug::TornTail))).join().unwrap();
        assert_eq!(disarm()[&Point::SmallBatch], 1);
        assert!(!fault(Point::SmallBatch) && !planted(Bug::TornTail));
    }

    #[test]
    fn knobs_shrink_only_on_request_and_leave_fault_points_alone() {
        const USUAL: usize = 1 << 20;
        let run = |armed| {
            arm(armed);
            let bounds: Vec<_> = Knob::ALL.iter().map(|one| knob(*one, USUAL)).collect();
            assert!(Knob::ALL.iter().all(|one| knob(*one, 1) == 1), "a knob never raises a bound");
            let fired: Vec<_> = (0..200).map(|_| fault(Point::EarlyFlush)).collect();
            disarm();
            (bounds, fired)
        };
        for seed in 0..20 {
            let armed = || Armed::generate(Rng::from_seed(seed));
            let (usual, shrunk) = (run(armed()), run(armed().with_knobs(&Rng::from_seed(seed))));
            assert!(usual.0.iter().all(|bound| *bound == USUAL));
            assert!(shrunk.0.iter().any(|bound| *bound < USUAL) && !shrunk.0.contains(&0));
            assert_eq!(usual.1, shrunk.1);
        }
        assert_eq!(knob(Knob::ScanKeys, USUAL), USUAL);
    }

    #[test]
    fn same_seed_fires_the_same_faults() {
        let run = |seed| {
            arm(Armed::generate(Rng::from_seed(seed)));
            let fired: Vec<bool> = (0..500).map(|_| fault(Point::EarlyFlush)).collect();
            (fired, disarm())
        };
        for seed in 0..20 {
            assert_eq!(run(seed), run(seed));
        }
        assert!((0..20).any(|seed| run(seed) != run(seed + 1)));
    }
}

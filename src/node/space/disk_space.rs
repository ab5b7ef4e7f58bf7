//! Disk space monitoring and admission control for writes.
//!
//! The node keeps a reserve of free space (`disk_reserve_bytes`). While less than the reserve is free, it
//! rejects growing writes (those that may enlarge the stored data) before proposing them. Reads and deletes
//! continue. Deletes, the log, flushes and restarts use the reserve until an operator frees space. A full
//! node transfers its leaderships to nodes that have space ([`crate::liveness::handover`]).
//!
//! Unflushed rows count as used space, because only their flush lets the log shrink. On a disk that is filling up,
//! memtables are flushed early, so that they take little of the remaining space.
//!
//! ## What works at each level of free space
//!
//! | free space | growing writes | deletes | entries from other leaders | votes, heartbeats, reads | restart |
//! |---|---|---|---|---|---|
//! | at least the reserve | yes | yes | yes | yes | yes |
//! | less than the reserve | on another leader | yes | yes | yes | yes |
//! | less than one more log segment | on another leader | while existing log files have space | while existing log files have space | yes | yes |
//! | none, and the log files are full except for the part reserved for elections | on another leader | on another leader | rejected | yes | uses the ballast |
//!
//! There are thus two limits. The reserve applies to client writes that arrive at this node, and the log's
//! headroom ([`nodenomad_wal`]) applies to every append. A follower checks only the headroom. Entries are
//! ordered, and a delete may follow a growing write, so a follower below its reserve accepts everything from
//! its leader. Otherwise the first full follower would block deletes.
//!
//! An append that exceeds the headroom is rejected on arrival and changes nothing. The leader resends it
//! later, and the other replicas form a quorum in the meantime. The full follower does not campaign, because
//! it still hears from its leader, and it cannot win an election, because other replicas have entries that it
//! lacks. The only entry that can use the space reserved for votes is the blank entry of a new leader: when
//! all logs are full, an elected leader must still commit its first entry, or no reads could be served.
//!
//! If a majority of replicas has no headroom, nothing more is committed, but committed data stays readable.
//! The leader's pending proposal (one entry per shard) waits in its own log. If leadership changes before
//! space is freed, reads wait for that entry too.
//!
//! The log cannot be truncated while its entries cannot be flushed for lack of space. The only way out of the
//! last level is therefore to free space on the disk; deletes free none at that level.
//!
//! Restarts use the log's ballast. This module recreates the ballast as soon as there is space. A running log
//! consumes it only if the file system needs space to rename a segment.
//!
//! ## Invariants and what guards each
//!
//! - Below the reserve, the node proposes no growing writes, and acknowledged data stays readable and
//!   deletable, also after restarts: guarded by `cluster::node::full_disk_allows_deletes_and_restarts`,
//!   `full_disk::a_single_full_node_reads_deletes_and_restarts`,
//!   `full_disk::a_full_node_in_a_cluster_reads_deletes_and_restarts`, and with no free space at all by
//!   `full_disk::a_node_starts_with_no_free_space`,
//!   `cluster::disk::node_starts_on_a_full_disk_and_serves_reads_and_deletes`.
//! - A follower with no free space neither stops nor blocks other replicas, and catches up automatically:
//!   guarded by `cluster::disk::full_follower_blocks_no_write_and_catches_up`,
//!   `cluster::disk::a_full_follower_that_was_left_behind_gets_a_snapshot`.
//! - When all disks are full, acknowledged data is still readable: guarded by
//!   `cluster::disk::reads_and_some_deletes_succeed_when_all_disks_are_full`.
//! - A flush that would not fit is not started, because it would take the log's headroom: guarded by
//!   `tests::flush_needs_space_for_the_memtable_and_the_margin`.
//! - Admitted writes leave space for their flush, if the reserve exceeds the flush margin: guarded by
//!   `tests::unflushed_rows_count_as_used_space`, `cluster::space::idle_nodes_free_the_space_of_any_workload`.
//! - Compactions in progress never count on the same space, or on the log's headroom: guarded by
//!   `tests::allocations_leave_the_margin_and_add_up`.
//!
//! A compaction of sorted runs allocates the size of its output first. It may use the reserve if it frees space or
//! shortens a deep stack, so deletes return space to the file system even on a full disk. See [`super::file_space`].
//!
//! If the log has its own disk, the reserve applies to both disks, the log's headroom to the log's disk, and the
//! space for flushes and compactions to the data disk.
//!
//! Free space is polled. The data written between two polls, including that of other programs on the same
//! disk, must be smaller than the reserve. If the log runs out of space anyway, the node stops, and uses its
//! ballast when restarted. The node does not know how full other nodes' disks are, only which nodes have
//! spare space ([`crate::liveness::handover`]).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::wire::{Write, operation};
use nodenomad_net::exec::Exec;
use nodenomad_store::{Store, StoreOptions};
use nodenomad_wal::{SEGMENT_BYTES, Wal};
use tokio::sync::watch;

/// How often free space is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes that must be free in addition to the rows of a flush or a compaction: indexes, and one log segment for
/// the next start.
const FLUSH_MARGIN_BYTES: u64 = MARGIN_MIN_BYTES + SEGMENT_BYTES;
const MARGIN_MIN_BYTES: u64 = 16 << 20;
/// A flush is due once the memtables need the free space beyond the reserve divided by this number. The rest is for the
/// new runs, which count twice until the flush ends, and for the writes that arrive until then.
const EARLY_FLUSH_DIVISOR: u64 = 4;
/// Memtables are not flushed early while together they are smaller than this.
const EARLY_FLUSH_MIN_BYTES: u64 = 8 << 20;

/// A node takes over work from full nodes only if its free space exceeds the reserve by the reserve divided
/// by this number. The margin keeps it from filling up next.
const SPARE_DIVISOR: u64 = 4;

/// Whether a disk with this free space and reserve can take over work from full nodes.
pub fn has_spare_space(free_bytes: u64, reserve_bytes: u64) -> bool {
    free_bytes >= reserve_bytes.saturating_add(reserve_bytes / SPARE_DIVISOR)
}

/// The node's view of its free disk space, shared by all writers.
pub struct DiskSpace {
    disk: Arc<dyn Disk>,
    wal: Wal,
    exec: Exec,
    settings: watch::Receiver<Settings>,
    stores: StoreOptions,
    /// The size of the memtables at the last poll.
    memtable_bytes: AtomicU64,
    /// The result of the last poll.
    free_bytes: AtomicU64,
    /// The same for the disk that holds the log.
    log_free_bytes: AtomicU64,
    /// The size of the data disk at the last poll. A volume can be enlarged while the node runs.
    disk_bytes: AtomicU64,
    /// The sum of all [`SpaceAllocation`]s.
    allocated_bytes: AtomicU64,
    has_lost_files: AtomicBool,
}

/// Whether an allocation may take the free space below the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReserveAccess {
    /// For a compaction that frees more than it writes. It may also use part of the flush margin.
    Reclaiming,
    Allowed,
    Denied,
}

/// Disk space that is set aside for a compaction until this value is dropped. The part that has been written already is
/// missing from the free space as well, which errs on the safe side.
pub struct SpaceAllocation<'a> {
    total_bytes: &'a AtomicU64,
    bytes: u64,
}

impl Drop for SpaceAllocation<'_> {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The disk's free space is below the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "its disk is full: {} MiB are free, and {} MiB are reserved for deletes and restarts",
    free_bytes >> 20,
    reserve_bytes >> 20
)]
pub struct DiskFull {
    pub free_bytes: u64,
    pub reserve_bytes: u64,
}

impl DiskSpace {
    /// # Errors
    /// Fails if the disk's size or free space cannot be read.
    pub fn new(
        disk: Arc<dyn Disk>,
        wal: Wal,
        exec: Exec,
        settings: watch::Receiver<Settings>,
        stores: StoreOptions,
    ) -> io::Result<Arc<DiskSpace>> {
        let free_bytes = AtomicU64::new(disk.free_bytes()?);
        let disk_bytes = AtomicU64::new(disk.size_bytes()?);
        let log_free_bytes = AtomicU64::new(disk.log_disk().as_ref().unwrap_or(&disk).free_bytes()?);
        Ok(Arc::new(DiskSpace {
            disk,
            wal,
            exec,
            settings,
            memtable_bytes: AtomicU64::new(stores.memory.used_bytes()),
            stores,
            free_bytes,
            log_free_bytes,
            disk_bytes,
            allocated_bytes: AtomicU64::new(0),
            has_lost_files: AtomicBool::new(false),
        }))
    }

    /// Polls free space forever.
    pub async fn watch(self: Arc<DiskSpace>) {
        let mut was_full = false;
        loop {
            if let Err(error) = self.poll().await {
                tracing::warn!(%error, "cannot read the free disk space");
            }
            let full = self.check();
            match full {
                Err(full) if !was_full => {
                    let disk = if self.log_free_bytes() < self.free_bytes() { "log" } else { "data" };
                    tracing::error!(disk, "the node is rejecting writes that add data: {full}")
                }
                Ok(()) if was_full => tracing::info!("disk space is available again"),
                _ => {}
            }
            was_full = full.is_err();
            self.restore_ballast().await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll(&self) -> io::Result<()> {
        let disk = self.disk.clone();
        let memtable_bytes = self.stores.memory.used_bytes();
        let (free_bytes, disk_bytes) =
            self.exec.blocking(move || io::Result::Ok((disk.free_bytes()?, disk.size_bytes()?))).await?;
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.memtable_bytes.store(memtable_bytes, Ordering::Relaxed);
        self.disk_bytes.store(disk_bytes, Ordering::Relaxed);
        let log_free_bytes = match self.disk.log_disk() {
            Some(disk) => self.exec.blocking(move || disk.free_bytes()).await?,
            None => free_bytes,
        };
        self.log_free_bytes.store(log_free_bytes, Ordering::Relaxed);
        self.wal.set_free_bytes(log_free_bytes);
        Ok(())
    }

    /// Recreates missing ballast as far as space allows. Writes one piece per poll, so that log writes wait
    /// for at most one piece.
    async fn restore_ballast(&self) {
        let wal = self.wal.clone();
        if let Err(error) = self.exec.blocking(move || wal.replenish_ballast()).await {
            tracing::warn!(%error, "cannot create the ballast; a restart will need free disk space");
        }
    }

    /// Free bytes at the last poll.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Free bytes on the disk that holds the log, at the last poll.
    pub fn log_free_bytes(&self) -> u64 {
        self.log_free_bytes.load(Ordering::Relaxed)
    }

    /// The free bytes that limit new data: those of the data disk, unless it is nearly full once the memtables are
    /// flushed, or the log's disk is nearly full. A small log disk does not otherwise limit how much the node can store.
    pub fn usable_bytes(&self) -> u64 {
        let lowest_bytes = self.lowest_free_bytes();
        if has_spare_space(lowest_bytes, self.reserve_bytes()) { self.free_bytes() } else { lowest_bytes }
    }

    fn lowest_free_bytes(&self) -> u64 {
        self.free_bytes().saturating_sub(self.pending_bytes()).min(self.log_free_bytes())
    }

    /// The space that applied writes take beyond what the last poll has seen.
    fn pending_bytes(&self) -> u64 {
        let polled_bytes = self.memtable_bytes.load(Ordering::Relaxed);
        // Rows that were flushed since the poll still count, and newer rows have also extended the log.
        let new_bytes = self.stores.memory.used_bytes().saturating_sub(polled_bytes);
        polled_bytes + 2 * new_bytes
    }

    /// Whether the memtables should be flushed now, because they and their log entries would soon fill a disk.
    pub fn is_flush_due(&self) -> bool {
        let spare_bytes = self.free_bytes().min(self.log_free_bytes()).saturating_sub(self.reserve_bytes());
        self.stores.memory.used_bytes() > EARLY_FLUSH_MIN_BYTES.max(spare_bytes / EARLY_FLUSH_DIVISOR)
    }

    /// The size of the disk at the last poll, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes.load(Ordering::Relaxed)
    }

    /// The configured reserve, in bytes.
    pub fn reserve_bytes(&self) -> u64 {
        self.settings.borrow().disk_reserve_bytes
    }

    /// Fails if free space is below the reserve.
    pub fn check(&self) -> Result<(), DiskFull> {
        let (free_bytes, reserve_bytes) = (self.lowest_free_bytes(), self.reserve_bytes());
        match free_bytes < reserve_bytes {
            true => Err(DiskFull { free_bytes, reserve_bytes }),
            false => Ok(()),
        }
    }

    /// Records that files of the running node have been deleted, so that a restart would lose what it stores.
    pub fn mark_files_lost(&self) {
        self.has_lost_files.store(true, Ordering::Relaxed);
    }

    pub fn has_lost_files(&self) -> bool {
        self.has_lost_files.load(Ordering::Relaxed)
    }

    /// Whether this node can take over work from full nodes.
    pub fn has_spare_space(&self) -> bool {
        has_spare_space(self.usable_bytes(), self.reserve_bytes())
    }

    /// Whether a memtable of this size can be flushed. Queries the disk now, and returns true if the query fails.
    pub async fn fits_flush(&self, memtable_bytes: u64) -> bool {
        self.unallocated_bytes().await.unwrap_or(u64::MAX) >= memtable_bytes + FLUSH_MARGIN_BYTES
    }

    /// Like [`DiskSpace::fits_flush`], for the memtable of this store. A small flush may use part of the margin.
    pub async fn fits_flush_of(&self, store: &Store) -> bool {
        let bytes = store.flush_bytes();
        self.unallocated_bytes().await.unwrap_or(u64::MAX) >= bytes + reclaiming_margin_bytes(bytes)
    }

    /// Sets aside space for new runs of this size, if they fit.
    pub async fn allocate(&self, bytes: u64, access: ReserveAccess) -> Option<SpaceAllocation<'_>> {
        let free_bytes = self.query_free_bytes().await.unwrap_or(self.free_bytes());
        let total_bytes = &self.allocated_bytes;
        let other_bytes = total_bytes.fetch_add(bytes, Ordering::Relaxed);
        let kept_bytes = match access {
            ReserveAccess::Reclaiming => reclaiming_margin_bytes(other_bytes + bytes),
            ReserveAccess::Allowed => FLUSH_MARGIN_BYTES,
            ReserveAccess::Denied => FLUSH_MARGIN_BYTES.max(self.reserve_bytes()),
        };
        let allocation = SpaceAllocation { total_bytes, bytes };
        (other_bytes + bytes + kept_bytes <= free_bytes).then_some(allocation)
    }

    async fn unallocated_bytes(&self) -> io::Result<u64> {
        Ok(self.query_free_bytes().await?.saturating_sub(self.allocated_bytes.load(Ordering::Relaxed)))
    }

    async fn query_free_bytes(&self) -> io::Result<u64> {
        // A hung disk must not block a thread that serves requests.
        let disk = self.disk.clone();
        self.exec.blocking(move || disk.free_bytes()).await
    }
}

/// The margin for new runs that free log entries or other runs. A follower appends far below its reserve, and must still
/// be able to free space there. The runs then take at most a third of the free space, because the log counts on half.
fn reclaiming_margin_bytes(run_bytes: u64) -> u64 {
    FLUSH_MARGIN_BYTES.min(MARGIN_MIN_BYTES + 2 * run_bytes)
}

/// Whether this write may enlarge the stored data.
pub fn may_grow(write: &Write) -> bool {
    let deletes = |change: &Option<operation::Change>| matches!(change, Some(operation::Change::Delete(_)));
    !write.operations.iter().all(|operation| deletes(&operation.change))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use nodenomad_machine::disk::sim::SimDisk;
    use nodenomad_model::wire::{Delete, Operation, Put};
    use nodenomad_store::MemoryBudget;
    use nodenomad_wal::WalOptions;

    use super::*;

    const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };

    fn disk_space(capacity_bytes: u64) -> Arc<DiskSpace> {
        let disk = SimDisk::new();
        disk.set_capacity(capacity_bytes);
        disk_space_of(Arc::new(disk))
    }

    fn disk_space_of(disk: Arc<SimDisk>) -> Arc<DiskSpace> {
        let settings = Settings { disk_reserve_bytes: 100 << 20, ..Settings::default() };
        let wal_disk = Arc::new(SimDisk::new());
        let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::default() };
        let wal = Wal::open(wal_disk, Path::new("wal"), Exec::Threads, options).unwrap();
        let stores = StoreOptions::new(MemoryBudget::new(1 << 20));
        DiskSpace::new(disk, wal, EXEC, watch::channel(settings).1, stores).unwrap()
    }

    #[tokio::test]
    async fn unflushed_rows_count_as_used_space() {
        let disk_space = disk_space(500 << 20);
        let with_memtables = |mib: u64| {
            disk_space.memtable_bytes.store(mib << 20, Ordering::Relaxed);
            (disk_space.check().is_ok(), disk_space.usable_bytes() >> 20)
        };
        assert_eq!([300, 400, 401].map(with_memtables), [(true, 500), (true, 100), (false, 99)]);
    }

    #[tokio::test]
    async fn reserve_is_kept_for_writes_that_do_not_grow() {
        assert_eq!(disk_space(100 << 20).check(), Ok(()));
        assert!(!disk_space((125 << 20) - 1).has_spare_space() && disk_space(125 << 20).has_spare_space());
        let full = disk_space((100 << 20) - 1).check().unwrap_err();
        assert_eq!((full.free_bytes, full.reserve_bytes), ((100 << 20) - 1, 100 << 20));
        let operation = |change| Operation { key: vec![b'k'].into(), change: Some(change), condition: None };
        let (put, delete) =
            (operation::Change::Put(Put::default()), operation::Change::Delete(Delete::default()));
        let write = |operations| Write { operations, ..Write::default() };
        assert!(!may_grow(&write(vec![operation(delete.clone())])));
        assert!(may_grow(&write(vec![operation(delete), operation(put)])));
    }

    #[tokio::test]
    async fn an_enlarged_disk_reports_its_new_size_and_accepts_writes() {
        let disk = Arc::new(SimDisk::new());
        disk.set_capacity(50 << 20);
        let disk_space = disk_space_of(disk.clone());
        assert!(disk_space.check().is_err());
        disk.set_capacity(1 << 30);
        disk_space.poll().await.unwrap();
        assert_eq!((disk_space.disk_bytes(), disk_space.free_bytes()), (1 << 30, 1 << 30));
        assert_eq!(disk_space.check(), Ok(()));
    }

    #[tokio::test]
    async fn reserve_also_applies_to_the_disk_of_the_log() {
        let disk_space = disk_space(1 << 30);
        disk_space.log_free_bytes.store(125 << 20, Ordering::Relaxed);
        assert_eq!((disk_space.check(), disk_space.usable_bytes()), (Ok(()), 1 << 30));
        disk_space.log_free_bytes.store(99 << 20, Ordering::Relaxed);
        assert_eq!(disk_space.check().unwrap_err().free_bytes, 99 << 20);
        assert!(!disk_space.has_spare_space() && disk_space.fits_flush(100 << 20).await);
    }

    #[tokio::test]
    async fn allocations_leave_the_margin_and_add_up() {
        let disk_space = disk_space(110 << 20);
        let fits = async |mib: u64, access| disk_space.allocate(mib << 20, access).await.is_some();
        assert!(fits(10, ReserveAccess::Denied).await && !fits(11, ReserveAccess::Denied).await);
        assert!(fits(30, ReserveAccess::Allowed).await && !fits(31, ReserveAccess::Allowed).await);
        let held = disk_space.allocate(20 << 20, ReserveAccess::Allowed).await;
        assert!(fits(10, ReserveAccess::Allowed).await && !fits(11, ReserveAccess::Allowed).await);
        assert!(!disk_space.fits_flush(11 << 20).await);
        drop(held);
        assert!(disk_space.fits_flush(11 << 20).await);
    }

    #[tokio::test]
    async fn flush_needs_space_for_the_memtable_and_the_margin() {
        let disk_space = disk_space(100 << 20);
        assert!(disk_space.fits_flush(20 << 20).await);
        assert!(!disk_space.fits_flush(21 << 20).await);
    }
}

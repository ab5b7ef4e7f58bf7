//! The registry of the replicas on this node, by shard.
//!
//! A replica with corrupt or missing data is *set aside* (quarantined). It is closed, a file named `damaged`
//! in its directory records the reason, and it is never opened again, even if its data later appears intact.
//! Its data is kept until its id is retired, that is, until another replica has replaced it. A shard's only
//! voter is never set aside, because nothing can replace it. If it cannot continue, it is *suspended*: closed until
//! its shard is recovered or its node restarts. A damaged replica that can still vote is only *marked*
//! ([`super::damage`]) until its shard can spare it ([`super::scrub`]).
//!
//! ## Invariants and what guards each
//!
//! - A node has at most one replica of a shard, replicas are opened one at a time, and an old replica must be
//!   removed before a new one opens: guarded by `cluster::node::a_shard_has_one_replica_on_a_node`.
//! - Files left by an interrupted removal do not displace the shard's current replica, and a replica that was
//!   set aside is recognized whatever else is on disk: guarded by
//!   `cluster::node::leftover_directory_does_not_displace_a_replica`,
//!   `cluster::node::read_errors_cause_no_wrong_result`.
//! - A request for a child shard whose local replica is still being created waits instead of being rejected:
//!   guarded by `cluster::split::requests_wait_for_a_child_replica_that_is_being_created`,
//!   `cluster::split::replica_being_created_learns_its_leader_immediately`.
//! - A child replica that has no file yet runs only while its parent is open: guarded by
//!   `cluster::split::child_without_a_file_is_closed_with_its_parent`.
//! - A lookup by replica id never returns a different replica: guarded by
//!   `cluster::node::unauthorized_and_misaddressed_messages_change_nothing`.

mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::Instant;

use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_net::compile_once;
use nodenomad_net::error_chain;
use nodenomad_net::wire::Integrity;

use super::damage::{DamageLog, Finding, is_damage};
use super::raft::group::WakeSignal;
use super::raft::heartbeat::HeartbeatInterval;
use super::raft::metrics::RaftMetricSet;
use super::replica::{
    ChildStatus, NewChild, Replica, ReplicaError, ReplicaMetrics, ReplicaParts, directory, is_sole_voter,
    parse_directory, starts_at_split,
};
use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{read_file, write_file};
use nodenomad_machine::versions::VersionTracker;
use nodenomad_memory_table::TableBudget;
use nodenomad_store::{FILE_NAME, is_incomplete_child, remove_incomplete_child};
use nodenomad_wal::{GroupId, WalError};

pub use super::damage::EVENTS_MAX as DAMAGE_EVENTS_MAX;

/// Maximum replicas on one node.
pub const REPLICAS_MAX: usize = 4096;
/// How long a request waits for a child replica that is being created.
pub const CHILD_WAIT_TIMEOUT: Duration = Duration::from_millis(500);

/// The file in the directory of a replica that was set aside. It contains the reason.
const DAMAGED_FILE: &str = "damaged";
const SUSPENDED: &str = "the shard's only voter is damaged and has stopped";

/// A replica that was set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedReplica {
    pub shard: ShardId,
    pub id: ReplicaId,
    pub why: String,
    /// The next start opens the replica again.
    is_suspended: bool,
}

/// The replicas on this node. Clones are cheap and share state.
#[derive(Clone)]
pub struct Shards {
    parts: ReplicaParts,
    damaged: Arc<RwLock<BTreeMap<ReplicaId, DamagedReplica>>>,
    damage: Arc<DamageLog>,
    open: Arc<RwLock<OpenReplicas>>,
    /// Serializes opening and closing. Two instances of the same replica would share its file.
    lifecycle_lock: Arc<tokio::sync::Mutex<()>>,
    pending_child: Arc<PendingChild>,
}

/// Lets requests wait for a child replica that is being created after a split. If they were rejected, clients
/// would back off for longer than the creation takes.
#[derive(Default)]
struct PendingChild {
    creating: Mutex<Option<ShardId>>,
    created: Notify,
}

/// Marks a shard's replica as being created until it is dropped.
pub struct CreationGuard<'a>(&'a PendingChild);

impl Drop for CreationGuard<'_> {
    fn drop(&mut self) {
        *self.0.creating.lock() = None;
        self.0.created.notify_waiters();
    }
}

/// The replicas that are open.
#[derive(Default)]
struct OpenReplicas {
    by_shard: BTreeMap<ShardId, Arc<Replica>>,
    /// The same replicas as a list, because some tasks iterate over them many times a second.
    all: Arc<Vec<Arc<Replica>>>,
    /// Replicas that are not open because their files must be recreated or removed.
    incomplete: BTreeSet<(ShardId, ReplicaId)>,
}

/// Lists the replicas that have a directory on this disk. Creates the parent directory if it is missing.
pub fn list_replicas(disk: &dyn Disk) -> io::Result<Vec<(ShardId, ReplicaId)>> {
    let root = directory(ShardId(0), ReplicaId(0));
    let root = root.parent().expect("a replica directory has a parent");
    disk.create_dir(root)?;
    let mut replicas = Vec::new();
    for name in disk.list(root)? {
        match parse_directory(&name) {
            Some(replica) => replicas.push(replica),
            None => tracing::warn!(name, "ignoring an entry that is not a replica directory"),
        }
    }
    Ok(replicas)
}

/// Why a replica was set aside, if it was.
pub fn damage_reason(disk: &dyn Disk, shard: ShardId, id: ReplicaId) -> io::Result<Option<String>> {
    let why = read_file(disk, &directory(shard, id).join(DAMAGED_FILE))?;
    Ok(why.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

impl OpenReplicas {
    fn change<R>(&mut self, change: impl FnOnce(&mut BTreeMap<ShardId, Arc<Replica>>) -> R) -> R {
        let changed = change(&mut self.by_shard);
        self.all = Arc::new(self.by_shard.values().cloned().collect());
        changed
    }
}

impl Shards {
    pub fn new(parts: ReplicaParts) -> Shards {
        let (damaged, open, lifecycle_lock) = (Arc::default(), Arc::default(), Arc::default());
        let damage = Arc::new(DamageLog::new(parts.disk.clone(), parts.clock.clone()));
        Shards { parts, damaged, damage, open, lifecycle_lock, pending_child: Arc::default() }
    }

    /// Opens every replica that has a directory on this node, except damaged ones.
    pub async fn open_all(&self) -> Result<(), ReplicaError> {
        let mut listed = list_replicas(&*self.parts.disk).map_err(WalError::from)?;
        self.damage.load(&listed);
        for group in self.parts.wal.damaged_groups() {
            // The replica was already removed, and the damage lost the log's record of that.
            if listed.iter().all(|(_, replica)| replica.0 != group.0) {
                self.parts.wal.group(group).destroy().await?;
            }
        }
        // Open replicas that have a log first. An interrupted removal or creation may have left another
        // directory for the same shard.
        let logged: BTreeSet<u64> = self.parts.wal.groups().into_iter().map(|group| group.0).collect();
        listed.sort_by_key(|(_, replica)| !logged.contains(&replica.0));
        for (shard, replica) in listed {
            self.open(shard, replica).await?;
            if self.get(shard).is_some_and(|open| open.id != replica)
                && !self.damaged.read().contains_key(&replica)
            {
                self.open.write().incomplete.insert((shard, replica));
            }
        }
        Ok(())
    }

    /// Returns true for a child replica whose file was incomplete when this node stopped. The file must be
    /// recreated from the parent, because opening an empty one would lose all its data.
    fn is_incomplete_child(&self, shard: ShardId, id: ReplicaId) -> io::Result<bool> {
        let (disk, dir) = (&*self.parts.disk, directory(shard, id));
        let log = self.parts.wal.group(GroupId(id.0));
        let state = log.state();
        if log.is_damaged() || !starts_at_split(&state) {
            return Ok(false);
        }
        let has_acknowledged = state.last != state.purged; // possible only after it had a file
        Ok(is_incomplete_child(disk, &dir)? || !has_acknowledged && !disk.exists(&dir.join(FILE_NAME))?)
    }

    /// Creates and opens the replica of a shard that was split off from `parent`, unless it already exists.
    /// Idempotent.
    pub async fn create_child(
        &self,
        parent: &Replica,
        child: ShardId,
        id: ReplicaId,
    ) -> Result<(), ReplicaError> {
        if self.get(child).is_some() || self.damaged.read().contains_key(&id) {
            return Ok(());
        }
        let begin = Instant::now();
        let guard = self.lifecycle_lock.lock().await;
        let aside = damage_reason(&*self.parts.disk, child, id).map_err(WalError::from)?;
        let new_child = match aside {
            Some(_) => None,
            None => match parent.create_child(&self.parts, child, id).await? {
                ChildStatus::Present(new_child) => new_child,
                ChildStatus::Lost => {
                    self.parts.disk.create_dir(&directory(child, id)).map_err(WalError::from)?;
                    self.record_damage(child, id, "the shard file is missing").map_err(WalError::from)?;
                    None
                }
            },
        };
        self.open_locked(child, id, new_child).await?;
        drop(guard);
        tracing::debug!(shard = %child, ms = begin.elapsed().as_millis() as u64, "opened the replica of the new shard after a split");
        Ok(())
    }

    /// Makes requests for this shard wait until the returned guard is dropped.
    pub fn begin_creation(&self, shard: ShardId) -> CreationGuard<'_> {
        *self.pending_child.creating.lock() = Some(shard);
        CreationGuard(&self.pending_child)
    }

    /// Notified when a shard on this node is split.
    pub fn split_notifier(&self) -> Arc<Notify> {
        self.parts.store.splits.clone()
    }

    /// Opens the replica, creating it if it does not exist. Returns `None` if it is damaged. Any other
    /// replica of the same shard must be removed first.
    pub async fn open(&self, shard: ShardId, id: ReplicaId) -> Result<Option<Arc<Replica>>, ReplicaError> {
        let _guard = self.lifecycle_lock.lock().await;
        self.open_locked(shard, id, None).await
    }

    /// Like [`Shards::open`], for callers that hold the lock. `new_child` is the initial state of a child
    /// replica that was just created.
    #[compile_once]
    async fn open_locked(
        &self,
        shard: ShardId,
        id: ReplicaId,
        new_child: Option<Box<NewChild>>,
    ) -> Result<Option<Arc<Replica>>, ReplicaError> {
        if let Some(why) = damage_reason(&*self.parts.disk, shard, id).map_err(WalError::from)? {
            self.list_as_damaged(shard, id, &why);
            return Ok(None);
        }
        if self.suspension(shard).is_some() {
            return Ok(None);
        }
        if let Some(replica) = self.get(shard) {
            return Ok(Some(replica).filter(|replica| replica.id == id));
        }
        if new_child.is_none() && self.is_incomplete_child(shard, id).map_err(WalError::from)? {
            remove_incomplete_child(&*self.parts.disk, &directory(shard, id)).map_err(WalError::from)?;
            self.open.write().incomplete.insert((shard, id));
            return Ok(None);
        }
        if self.open.read().all.len() >= REPLICAS_MAX {
            tracing::error!(%shard, "cannot open the replica: this node has reached the limit of {REPLICAS_MAX} replicas");
            return Ok(None);
        }
        let opened = match new_child {
            Some(new_child) => Replica::open_child(&self.parts, shard, id, *new_child).await,
            None => Replica::open(&self.parts, shard, id).await,
        };
        match opened {
            Ok(replica) => {
                self.copy_mark(&replica);
                let applied = replica.applied().borrow().index;
                tracing::info!(%shard, replica = %id, applied, "replica opened");
                let mut open = self.open.write();
                open.incomplete.remove(&(shard, id));
                open.change(|open| open.insert(shard, replica.clone()));
                drop(open);
                self.pending_child.created.notify_waiters();
                Ok(Some(replica))
            }
            Err(error) if error.is_damage() => {
                if is_sole_voter(&*self.parts.disk, shard, id).map_err(WalError::from)? {
                    return Err(ReplicaError::SoleVoterDamaged { shard, replica: id, source: error.into() });
                }
                self.record_damage(shard, id, &error_chain::one_line(&error)).map_err(WalError::from)?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Closes a damaged replica, which is never opened again. A shard's only voter is suspended instead. If its shard
    /// cannot be recovered in place, leaves it unchanged and returns false.
    pub async fn set_aside(&self, replica: &Arc<Replica>, why: &str) -> io::Result<bool> {
        let _guard = self.lifecycle_lock.lock().await;
        let Some(replica) = self.get_exact(replica.shard, replica.id) else { return Ok(true) };
        let Replica { shard, id, .. } = *replica;
        // A log that stays open would recycle the intact entries of a damaged group.
        let is_recoverable = shard != ShardId::META && !self.parts.wal.group(GroupId(id.0)).is_damaged();
        match is_sole_voter(&*self.parts.disk, shard, id)? {
            false => self.record_damage(shard, id, why)?,
            true if is_recoverable => {
                tracing::error!(%shard, replica = %id, why, "{SUSPENDED}; run `nomad shard recover {shard}`");
                self.damaged
                    .write()
                    .insert(id, DamagedReplica { shard, id, why: SUSPENDED.to_owned(), is_suspended: true });
            }
            true => return Ok(false),
        }
        self.close_locked(&replica).await;
        Ok(true)
    }

    /// Why the shard's only voter is suspended on this node, if it is.
    pub fn suspension(&self, shard: ShardId) -> Option<&'static str> {
        self.damaged.read().values().any(|one| one.shard == shard && one.is_suspended).then_some(SUSPENDED)
    }

    /// Closes an open replica without a flush. The caller must hold the lock.
    ///
    /// A child of a split that has no file yet cannot continue without this replica, so it is stopped first. It is
    /// reopened if its file gets finished meanwhile. Otherwise it is incomplete, as after a crash.
    #[compile_once]
    async fn close_locked(&self, replica: &Replica) {
        let children: Vec<_> =
            self.all().iter().filter(|child| child.depends_on(replica.shard)).cloned().collect();
        self.open.write().change(|open| {
            open.retain(|shard, _| {
                *shard != replica.shard && children.iter().all(|child| child.shard != *shard)
            });
        });
        for child in &children {
            child.group.shutdown().await;
        }
        replica.close(false).await;
        for child in children {
            child.store.close().await;
            if let Err(error) = self.open_locked(child.shard, child.id, None).await {
                tracing::error!(shard = %child.shard, %error, "cannot reopen the replica of a new shard");
            }
        }
    }

    fn record_damage(&self, shard: ShardId, id: ReplicaId, why: &str) -> io::Result<()> {
        tracing::error!(%shard, replica = %id, why, "replica is damaged; it is set aside and will be rebuilt from its peers");
        let path = directory(shard, id).join(DAMAGED_FILE);
        write_file(&*self.parts.disk, Path::new(&path), why.as_bytes())?;
        self.list_as_damaged(shard, id, why);
        Ok(())
    }

    fn list_as_damaged(&self, shard: ShardId, id: ReplicaId, why: &str) {
        self.damaged
            .write()
            .insert(id, DamagedReplica { shard, id, why: why.to_owned(), is_suspended: false });
        let integrity = Integrity::Corrupt;
        let finding = Finding { shard, replica: id, integrity, cause: why, is_set_aside: true };
        if why != recovery::REASON && self.damage.add(finding) {
            self.damage.save();
        }
    }

    /// Marks an open replica durably. `Sound` removes its mark.
    pub(crate) async fn mark(&self, replica: &Replica, integrity: Integrity, cause: &str) {
        let shard = replica.shard;
        let has_changed = match integrity {
            _ if self.get_exact(shard, replica.id).is_none() => false,
            Integrity::Sound => self.damage.remove_mark(replica.id),
            _ => {
                self.damage.add(Finding { shard, replica: replica.id, integrity, cause, is_set_aside: false })
            }
        };
        if !has_changed {
            return;
        }
        if integrity != Integrity::Sound {
            tracing::error!(%shard, replica = %replica.id, cause, "replica is damaged; `nomad doctor` shows its repair, or whether it needs `nomad shard recover`");
        }
        self.copy_mark(replica);
        let damage = self.damage.clone();
        self.parts.exec.blocking(move || damage.save()).await;
    }

    /// Copies a replica's mark to the flag that its reads check.
    fn copy_mark(&self, replica: &Replica) {
        replica.is_marked.store(is_damage(self.damage.integrity(replica.id)), Ordering::Release);
    }

    /// The marks of the damaged replicas, and the recent findings.
    pub fn damage(&self) -> &DamageLog {
        &self.damage
    }

    /// The cluster version, as far as this node knows it.
    pub fn versions(&self) -> &VersionTracker {
        &self.parts.store.versions
    }

    /// Signals that a group on this node may be waiting to hear from its leader.
    pub fn wake_signal(&self) -> &WakeSignal {
        &self.parts.wake_signal
    }

    /// The heartbeat interval of the leaders on this node.
    pub fn heartbeat(&self) -> &HeartbeatInterval {
        &self.parts.heartbeat
    }

    /// The Raft metrics of this node.
    pub fn raft_metrics(&self) -> &RaftMetricSet {
        &self.parts.raft_counts
    }

    /// The memory budget and the counters of the memory tier.
    pub fn table_budget(&self) -> &TableBudget {
        &self.parts.table_budget
    }

    /// The node-wide replica metrics.
    pub fn metrics(&self) -> &ReplicaMetrics {
        &self.parts.counts
    }

    /// The replicas that were set aside, in order of id.
    pub fn damaged(&self) -> Vec<DamagedReplica> {
        self.damaged.read().values().cloned().collect()
    }

    /// The replicas that have a directory but are not open: they were set aside, are left over from an
    /// interrupted removal, or are waiting to be recreated from their parent shard.
    pub fn closed(&self) -> Vec<(ShardId, ReplicaId)> {
        let mut closed: Vec<_> =
            self.damaged.read().values().map(|damaged| (damaged.shard, damaged.id)).collect();
        closed.extend(&self.open.read().incomplete);
        closed
    }

    /// Closes a replica and removes all its data from this node.
    pub async fn destroy(&self, shard: ShardId, id: ReplicaId) -> Result<(), ReplicaError> {
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(replica) = self.get_exact(shard, id) {
            self.close_locked(&replica).await;
        }
        // If the removal fails, the replica counts as closed, so that the removal is repeated.
        let destroyed = Replica::destroy(&self.parts, shard, id).await;
        destroyed.inspect_err(|_| _ = self.open.write().incomplete.insert((shard, id)))?;
        self.damaged.write().remove(&id);
        if self.damage.remove_mark(id) {
            self.damage.save();
        }
        self.open.write().incomplete.remove(&(shard, id));
        tracing::info!(%shard, replica = %id, "replica removed");
        Ok(())
    }

    /// Closes all replicas. Each is flushed first if `fits` returns true for its unflushed bytes.
    pub async fn close_all(&self, fits: impl AsyncFn(u64) -> bool) {
        let _guard = self.lifecycle_lock.lock().await;
        let open = self.open.write().change(std::mem::take);
        for replica in open.into_values() {
            let flush = fits(replica.store.memtable_bytes() as u64).await;
            replica.close(flush).await;
        }
    }

    /// This node's replica of a shard.
    pub fn get(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.open.read().by_shard.get(&shard).cloned()
    }

    /// This node's replica of a shard, if it has the given id.
    pub fn get_exact(&self, shard: ShardId, id: ReplicaId) -> Option<Arc<Replica>> {
        self.get(shard).filter(|replica| replica.id == id)
    }

    /// This node's replica of a shard. If a split is creating the replica, or is about to, waits at most
    /// `limit` for it to open.
    pub async fn get_or_wait(&self, shard: ShardId, limit: Duration) -> Option<Arc<Replica>> {
        if let Some(replica) = self.get(shard) {
            return Some(replica);
        }
        let created = async {
            loop {
                let created = self.pending_child.created.notified();
                // The order matters: a replica is registered as open before its creation flag is cleared.
                let is_coming = *self.pending_child.creating.lock() == Some(shard)
                    || self.all().iter().any(|parent| parent.expected_child() == Some(shard));
                match self.get(shard) {
                    None if is_coming => created.await,
                    found => return found,
                }
            }
        };
        tokio::time::timeout(limit, created).await.ok().flatten()
    }

    /// All open replicas, in order of shard id.
    pub fn all(&self) -> Arc<Vec<Arc<Replica>>> {
        self.open.read().all.clone()
    }
}

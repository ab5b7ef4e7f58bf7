//! The replicas on this node, by shard.
//!
//! A replica whose data is not what was written is *set aside*: it is closed, a file `damaged` in its
//! directory says why, and from then on it is not opened again, whatever a later look finds. What it has
//! stays until its id is retired, that is until another replica has taken its place. One that is its shard's
//! only voter is never set aside: none can take its place.
//!
//! ## Invariants and what guards each
//!
//! - A shard has one replica here, opened by one at a time; another must be gone first: guarded by
//!   `cluster::node::a_shard_has_one_replica_on_a_node`.
//! - What a removal left behind does not take the place of the shard's replica, and what was set aside is
//!   known as such whatever else is there: guarded by
//!   `cluster::node::a_directory_left_behind_takes_nobodys_place`,
//!   `cluster::node::a_disk_that_cannot_be_read_gives_no_wrong_answer`.
//! - Who asks for a shard that was just split off, and whose replica here is being made, is not sent away:
//!   guarded by `cluster::split::a_shard_that_is_being_made_is_waited_for`,
//!   `cluster::split::a_replica_that_is_being_made_learns_at_once_who_leads`.
//! - A replica that is not the one meant is not found: guarded by
//!   `cluster::node::strangers_and_messages_for_nobody_change_nothing`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::Instant;

use nodenomad_model::id::{ReplicaId, ShardId};

use super::raft::counts::RaftCounts;
use super::raft::group::Roused;
use super::raft::heartbeat::Heartbeat;
use super::replica::{
    Born, Newborn, Replica, ReplicaCounts, ReplicaError, ReplicaParts, begins_at_birth, directory, is_sole,
    parse_directory,
};
use nodenomad_machine::disk::Disk;
use nodenomad_machine::member::{read_file, write_file};
use nodenomad_machine::versions::Versions;
use nodenomad_store::{FILE_NAME, is_half_made, remove_half_made};
use nodenomad_wal::{GroupId, WalError};

/// Replicas a node holds at most.
pub const REPLICAS_MAX: usize = 4096;
/// How long a request waits for a replica that is being made.
pub const BIRTH_LIMIT: Duration = Duration::from_millis(500);

/// In the directory of a replica that was set aside: why.
const DAMAGED_FILE: &str = "damaged";

/// A replica that was set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damaged {
    pub shard: ShardId,
    pub id: ReplicaId,
    pub why: String,
}

/// Shared; cheap to clone.
#[derive(Clone)]
pub struct Shards {
    parts: ReplicaParts,
    damaged: Arc<RwLock<BTreeMap<ReplicaId, Damaged>>>,
    open: Arc<RwLock<Open>>,
    /// One opening or closing at a time: two of the same replica would share its file.
    changing: Arc<tokio::sync::Mutex<()>>,
    arrivals: Arc<Arrivals>,
}

/// For those who ask for a shard that was just split off, and whose replica here is being made: told that it
/// is elsewhere, they would pause for longer than that takes.
#[derive(Default)]
struct Arrivals {
    making: Mutex<Option<ShardId>>,
    made: Notify,
}

/// While it lives a replica of a shard is being made.
pub struct Making<'a>(&'a Arrivals);

impl Drop for Making<'_> {
    fn drop(&mut self) {
        *self.0.making.lock() = None;
        self.0.made.notify_waiters();
    }
}

/// The replicas that are open.
#[derive(Default)]
struct Open {
    by_shard: BTreeMap<ShardId, Arc<Replica>>,
    /// The same, for whoever goes through all of them: some do many times a second.
    all: Arc<Vec<Arc<Replica>>>,
    /// Those that are not, since their files have to be made again.
    half_made: BTreeSet<(ShardId, ReplicaId)>,
}

/// The replicas that have a directory on this disk, made if there is none.
pub fn listed(disk: &dyn Disk) -> io::Result<Vec<(ShardId, ReplicaId)>> {
    let root = directory(ShardId(0), ReplicaId(0));
    let root = root.parent().expect("replicas have a directory of their own");
    disk.create_dir(root)?;
    let mut replicas = Vec::new();
    for name in disk.list(root)? {
        match parse_directory(&name) {
            Some(replica) => replicas.push(replica),
            None => tracing::warn!(name, "not a replica's directory; left alone"),
        }
    }
    Ok(replicas)
}

/// Why a replica was set aside, if it was.
pub fn set_aside_for(disk: &dyn Disk, shard: ShardId, id: ReplicaId) -> io::Result<Option<String>> {
    let why = read_file(disk, &directory(shard, id).join(DAMAGED_FILE))?;
    Ok(why.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

impl Open {
    fn change<R>(&mut self, change: impl FnOnce(&mut BTreeMap<ShardId, Arc<Replica>>) -> R) -> R {
        let changed = change(&mut self.by_shard);
        self.all = Arc::new(self.by_shard.values().cloned().collect());
        changed
    }
}

impl Shards {
    pub fn new(parts: ReplicaParts) -> Shards {
        let (damaged, open, changing) = (Arc::default(), Arc::default(), Arc::default());
        Shards { parts, damaged, open, changing, arrivals: Arc::default() }
    }

    /// Opens every replica that has a directory here, but for those that are damaged.
    pub async fn open_all(&self) -> Result<(), ReplicaError> {
        let mut listed = listed(&*self.parts.disk).map_err(WalError::from)?;
        for group in self.parts.wal.damaged_groups() {
            // Its end was what the log has lost.
            if listed.iter().all(|(_, replica)| replica.0 != group.0) {
                self.parts.wal.group(group).destroy().await?;
            }
        }
        // First those that have a log: a removal or a making that was cut short may have left a directory of
        // the same shard.
        let logged: BTreeSet<u64> = self.parts.wal.groups().into_iter().map(|group| group.0).collect();
        listed.sort_by_key(|(_, replica)| !logged.contains(&replica.0));
        for (shard, replica) in listed {
            self.open(shard, replica).await?;
        }
        Ok(())
    }

    /// True if this is the replica of a split shard whose file was not whole when this node stopped. It is
    /// made again: an empty one in its place would have lost all.
    fn is_half_made(&self, shard: ShardId, id: ReplicaId) -> io::Result<bool> {
        let (disk, dir) = (&*self.parts.disk, directory(shard, id));
        let log = self.parts.wal.group(GroupId(id.0));
        let state = log.state();
        if log.is_damaged() || !begins_at_birth(&state) {
            return Ok(false);
        }
        let has_promised = state.last != state.purged; // only once it had a file
        Ok(is_half_made(disk, &dir)? || !has_promised && !disk.exists(&dir.join(FILE_NAME))?)
    }

    /// Makes and opens the replica of the shard that was split off from `parent`, if it is to be here and is
    /// not. Harmless if done twice.
    pub async fn make_child(
        &self,
        parent: &Replica,
        child: ShardId,
        id: ReplicaId,
    ) -> Result<(), ReplicaError> {
        if self.get(child).is_some() || self.damaged.read().contains_key(&id) {
            return Ok(());
        }
        let begin = Instant::now();
        let one = self.changing.lock().await;
        let aside = set_aside_for(&*self.parts.disk, child, id).map_err(WalError::from)?;
        let newborn = match aside {
            Some(_) => None,
            None => match parent.make_child(&self.parts, child, id).await? {
                Born::There(newborn) => newborn,
                Born::Lost => {
                    self.parts.disk.create_dir(&directory(child, id)).map_err(WalError::from)?;
                    self.note_damage(child, id, "its file is gone").map_err(WalError::from)?;
                    None
                }
            },
        };
        self.open_now(child, id, newborn).await?;
        drop(one);
        tracing::debug!(shard = %child, ms = begin.elapsed().as_millis() as u64, "what was split off is open");
        Ok(())
    }

    /// Has those wait who ask for this shard, as long as what is returned lives.
    pub fn making(&self, shard: ShardId) -> Making<'_> {
        *self.arrivals.making.lock() = Some(shard);
        Making(&self.arrivals)
    }

    /// Told when a shard here is split.
    pub fn births(&self) -> Arc<Notify> {
        self.parts.store.births.clone()
    }

    /// The replica, opened (and made, if it is not there); `None` if it is damaged. Another replica of the
    /// same shard must be gone first.
    pub async fn open(&self, shard: ShardId, id: ReplicaId) -> Result<Option<Arc<Replica>>, ReplicaError> {
        let _one = self.changing.lock().await;
        self.open_now(shard, id, None).await
    }

    /// The same, to be called by whoever holds the lock. `newborn`: what it begins with, if it was made now.
    async fn open_now(
        &self,
        shard: ShardId,
        id: ReplicaId,
        newborn: Option<Box<Newborn>>,
    ) -> Result<Option<Arc<Replica>>, ReplicaError> {
        if let Some(why) = set_aside_for(&*self.parts.disk, shard, id).map_err(WalError::from)? {
            self.damaged.write().insert(id, Damaged { shard, id, why });
            return Ok(None);
        }
        if let Some(replica) = self.get(shard) {
            return Ok(Some(replica).filter(|replica| replica.id == id));
        }
        if newborn.is_none() && self.is_half_made(shard, id).map_err(WalError::from)? {
            remove_half_made(&*self.parts.disk, &directory(shard, id)).map_err(WalError::from)?;
            self.open.write().half_made.insert((shard, id));
            return Ok(None);
        }
        if self.open.read().all.len() >= REPLICAS_MAX {
            tracing::error!(%shard, "this node holds {REPLICAS_MAX} replicas; no more are opened");
            return Ok(None);
        }
        let opened = match newborn {
            Some(newborn) => Replica::open_made(&self.parts, shard, id, *newborn).await,
            None => Replica::open(&self.parts, shard, id).await,
        };
        match opened {
            Ok(replica) => {
                let applied = replica.applied().borrow().index;
                tracing::info!(%shard, replica = %id, applied, "replica opened");
                let mut open = self.open.write();
                open.half_made.remove(&(shard, id));
                open.change(|open| open.insert(shard, replica.clone()));
                drop(open);
                self.arrivals.made.notify_waiters();
                Ok(Some(replica))
            }
            Err(error) if error.is_damage() => {
                if is_sole(&*self.parts.disk, shard, id).map_err(WalError::from)? {
                    return Err(ReplicaError::Sole { shard, replica: id, source: error.into() });
                }
                self.note_damage(shard, id, &chain(&error)).map_err(WalError::from)?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Closes a replica that turned out to be damaged; it is never opened again. False if nobody else votes
    /// in its shard: then it is left as it is.
    pub async fn set_aside(&self, replica: &Arc<Replica>, why: &str) -> io::Result<bool> {
        let _one = self.changing.lock().await;
        if self.exactly(replica.shard, replica.id).is_none() {
            return Ok(true);
        }
        if is_sole(&*self.parts.disk, replica.shard, replica.id)? {
            return Ok(false);
        }
        self.note_damage(replica.shard, replica.id, why)?;
        self.open.write().change(|open| open.remove(&replica.shard));
        replica.group.shutdown().await;
        replica.store.close().await;
        Ok(true)
    }

    fn note_damage(&self, shard: ShardId, id: ReplicaId, why: &str) -> io::Result<()> {
        tracing::error!(%shard, replica = %id, why, "replica damaged; it is set aside, to be made anew from its peers");
        let path = directory(shard, id).join(DAMAGED_FILE);
        write_file(&*self.parts.disk, Path::new(&path), why.as_bytes())?;
        self.damaged.write().insert(id, Damaged { shard, id, why: why.to_owned() });
        Ok(())
    }

    /// The cluster's version, as far as it is known here.
    pub fn versions(&self) -> &Versions {
        &self.parts.store.versions
    }

    /// Whether a group here may wait for its leader's word.
    pub fn roused(&self) -> &Roused {
        &self.parts.roused
    }

    /// How often leaders here speak.
    pub fn heartbeat(&self) -> &Heartbeat {
        &self.parts.heartbeat
    }

    /// What the groups here have counted.
    pub fn raft_counts(&self) -> &RaftCounts {
        &self.parts.raft_counts
    }

    /// What the replicas here have counted together.
    pub fn counts(&self) -> &ReplicaCounts {
        &self.parts.counts
    }

    /// The replicas that were set aside, in order of id.
    pub fn damaged(&self) -> Vec<Damaged> {
        self.damaged.read().values().cloned().collect()
    }

    /// Replicas that have a directory here and are not open: they were set aside, or wait for their shard's
    /// other half.
    pub fn closed(&self) -> Vec<(ShardId, ReplicaId)> {
        let mut closed: Vec<_> = self.damaged.read().values().map(|one| (one.shard, one.id)).collect();
        closed.extend(&self.open.read().half_made);
        closed
    }

    /// Closes a replica and removes all it has here.
    pub async fn destroy(&self, shard: ShardId, id: ReplicaId) -> Result<(), ReplicaError> {
        let _one = self.changing.lock().await;
        let replica = self.get(shard).filter(|replica| replica.id == id);
        if let Some(replica) = replica {
            self.open.write().change(|open| open.remove(&shard));
            replica.group.shutdown().await;
            replica.store.close().await;
        }
        Replica::destroy(&self.parts, shard, id).await?;
        self.damaged.write().remove(&id);
        self.open.write().half_made.remove(&(shard, id));
        tracing::info!(%shard, replica = %id, "replica removed");
        Ok(())
    }

    /// Closes all; flushes what fits, given the bytes in memory.
    pub async fn close_all(&self, fits: impl AsyncFn(u64) -> bool) {
        let _one = self.changing.lock().await;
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

    /// This node's replica of a shard, if it is the one meant.
    pub fn exactly(&self, shard: ShardId, id: ReplicaId) -> Option<Arc<Replica>> {
        self.get(shard).filter(|replica| replica.id == id)
    }

    /// This node's replica of a shard; if it is being made, or is to be as soon as another one here is split,
    /// once it is open, within `limit`.
    pub async fn get_soon(&self, shard: ShardId, limit: Duration) -> Option<Arc<Replica>> {
        if let Some(there) = self.get(shard) {
            return Some(there);
        }
        let made = async {
            loop {
                let made = self.arrivals.made.notified();
                // In this order: it is open before it is no longer being made.
                let is_coming = *self.arrivals.making.lock() == Some(shard)
                    || self.all().iter().any(|parent| parent.store.is_to_bear(shard));
                match self.get(shard) {
                    None if is_coming => made.await,
                    found => return found,
                }
            }
        };
        tokio::time::timeout(limit, made).await.ok().flatten()
    }

    /// All, in order of shard.
    pub fn all(&self) -> Arc<Vec<Arc<Replica>>> {
        self.open.read().all.clone()
    }
}

/// An error and what caused it, in a line.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text += &format!(": {error}");
        source = error.source();
    }
    text
}

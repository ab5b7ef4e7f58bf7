//! Durability invariants, checked against the disk contents that would survive if all machines lost power at
//! that moment.
//!
//! | check | invariant |
//! |---|---|
//! | *quorum on disk* | every entry that a shard has applied is in the logs or data files of a quorum of its voters |
//! | *acknowledged on disk* | every entry that a replica has acknowledged to its leader is durable in its log or data file |
//! | *votes on disk* | if a term has a leader, a quorum of voters has persisted that term |
//! | *readable on disk* | a data file and all runs that it lists are intact, unless a fault has corrupted a run of this replica |
//! | *purged within the file* | a log is never truncated beyond what the shard's data file contains |
//! | *file behind its log* | a data file is never ahead of its replica's log, unless the file replaces the log |
//! | *one place a replica* | a replica ID exists on only one machine, whatever the replica's state |
//! | *one life a replica* | a replica that was abandoned or removed never reappears under the same ID |
//! | *sole on disk* | no disk marks a replica as its shard's only voter while other replicas vote |
//! | *no unexplained damage* | in a run without disk errors or corrupt logs, only a machine with a corrupted run file abandons a replica |
//!
//! An abandoned replica counts as still having its data: it never votes again, and another replica replaces
//! it. The same applies to a replica on a machine that is permanently lost, and to one with a corrupt run file that
//! it has not read yet.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_machine::disk::sim::SimDisk;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::wire;
use nodenomad_node::upkeep::salvage::log_options;
use nodenomad_replication::replica::{Replica, directory, is_sole_voter};
use nodenomad_simulation::World;
use nodenomad_simulation::machine::Machine;
use nodenomad_store as store;
use nodenomad_store::{FILE_NAME, StoreError};
use nodenomad_wal::{GroupId, GroupState, WalOptions, inspect};
use tokio::time::sleep;

use crate::faults::FaultKind;
use crate::run_spec::RunSpec;

/// How often the progress of the shards is recorded. A replica can be replaced and removed between two checks.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(50);

/// Periodically checks the durable contents of all simulated disks.
pub struct DurabilityChecker {
    interval: Duration,
    /// Whether this run injects disk errors or corrupts a log.
    may_be_damaged: bool,
    /// For each replica, the highest index that it has acknowledged and that its shard has applied.
    acknowledged: RefCell<HashMap<ReplicaId, u64>>,
    /// For each shard, the last entry that any replica was seen to apply, and the membership at that entry. After a
    /// blackout, the first replica to start can be far behind, and its voters may have been removed since.
    applied: RefCell<BTreeMap<ShardId, (wire::LogId, wire::Membership)>>,
    /// Replicas that have had a log. The value is false if the log no longer exists.
    has_log: RefCell<BTreeMap<ReplicaId, bool>>,
    /// Replicas that any node has ever known to be permanently removed. This is accumulated because a node
    /// that has just started may not know yet.
    retired: RefCell<BTreeSet<ReplicaId>>,
    pub checks: Cell<u64>,
}

/// The logs of all machines, by replica; `None` for an abandoned replica.
type Logs = BTreeMap<ReplicaId, Option<GroupState>>;

/// The durable contents of one machine's disk.
struct DiskImage {
    disk: SimDisk,
    corrupted_runs: Vec<(PathBuf, blake3::Hash)>,
}

impl DurabilityChecker {
    pub fn new(interval: Duration, spec: &RunSpec) -> Rc<DurabilityChecker> {
        Rc::new(DurabilityChecker {
            interval,
            may_be_damaged: spec
                .all_faults()
                .any(|fault| fault.kind.damages_disk() && fault.kind != FaultKind::RotRun),
            acknowledged: RefCell::default(),
            applied: RefCell::default(),
            has_log: RefCell::default(),
            retired: RefCell::default(),
            checks: Cell::new(0),
        })
    }

    /// Runs the checks periodically. Never returns.
    pub async fn watch(self: Rc<Self>, world: Rc<World>) {
        loop {
            for _ in 0..self.interval.as_millis() / OBSERVE_INTERVAL.as_millis() {
                sleep(OBSERVE_INTERVAL).await;
                self.observe(&world);
            }
            self.check(&world);
        }
    }

    pub fn check(&self, world: &World) {
        self.checks.set(self.checks.get() + 1);
        let machines: Vec<_> = (0..world.count()).map(|n| world.machine(n)).collect();
        let disks: Vec<DiskImage> = machines.iter().map(|machine| DiskImage::of(machine)).collect();
        let (mut logs, mut damage) = (Logs::new(), Vec::new());
        for (machine, image) in machines.iter().zip(&disks) {
            let disk: Arc<dyn Disk> = Arc::new(image.disk.clone());
            let options = log_options(&disk, WalOptions::default()).expect("a simulated disk can be read");
            let options = WalOptions { known: Vec::new(), ..options };
            let report =
                inspect(&image.disk, Path::new("wal"), &options).expect("a simulated disk can be read");
            if image.corrupted_runs.is_empty() {
                damage.extend(report.damage.iter().map(|damage| format!("{}: {damage}", machine.address)));
            }
            for (id, state) in report.groups {
                let duplicate = logs.insert(ReplicaId(id.0), state);
                assert!(duplicate.is_none(), "one place a replica: r{} is on two machines", id.0);
            }
        }
        self.check_no_id_reuse(&logs);
        let running = machines.iter().zip(&disks).filter(|(machine, _)| machine.is_running());
        let running: Vec<_> = running.map(|(machine, image)| (machine.node(), image)).collect();
        for (node, image) in &running {
            // The child of a split can read a corrupt run before it has a link to it, so this is decided per machine.
            if image.corrupted_runs.is_empty() {
                damage.extend(node.shards.damaged().iter().map(|damaged| format!("abandoned: {damaged:?}")));
            }
            for replica in node.shards.all().iter() {
                self.record_acknowledged(replica);
                let known = node.wal.group(GroupId(replica.id.0)).state();
                self.check_file(image, replica, known, logs.get(&replica.id).copied().flatten());
            }
        }
        self.observe(world);
        let all: Vec<_> = running.iter().flat_map(|(node, _)| node.shards.all().to_vec()).collect();
        let shards: BTreeSet<ShardId> = all.iter().map(|replica| replica.shard).collect();
        for shard in shards {
            let replicas: Vec<&Replica> =
                all.iter().filter(|one| one.shard == shard).map(|one| &**one).collect();
            self.check_shard(shard, &replicas, &logs, &disks);
        }
        // Checked last, because this failure is the least informative.
        assert!(damage.is_empty() || self.may_be_damaged, "no unexplained damage: {damage:?}");
    }

    fn check_no_id_reuse(&self, logs: &Logs) {
        let mut has_log = self.has_log.borrow_mut();
        for (id, log) in logs {
            let is_present = has_log.entry(*id).or_insert(true);
            assert!(
                *is_present || log.is_none(),
                "one life a replica: {id} was abandoned or removed, and has reappeared"
            );
        }
        for (id, is_present) in has_log.iter_mut() {
            *is_present = logs.get(id).is_some_and(Option::is_some);
        }
    }

    /// Records the replicas that have had a log and that this map marks as removed.
    fn record_retired(&self, map: &ShardMap) {
        let has_log = self.has_log.borrow();
        self.retired.borrow_mut().extend(has_log.keys().filter(|id| map.is_retired(**id)));
    }

    /// Records the entries that a leader knows to be on its followers' disks.
    fn record_acknowledged(&self, replica: &Replica) {
        let status = replica.group.status();
        if !status.leadership.here {
            return;
        }
        let mut acknowledged = self.acknowledged.borrow_mut();
        // Skip the leader itself: its own index counts entries that it has submitted to its disk but that may
        // not be durable yet.
        for (follower, matched) in status.matched.into_iter().filter(|(id, _)| *id != replica.id.0) {
            let floor = acknowledged.entry(ReplicaId(follower)).or_default();
            *floor = (*floor).max(matched.min(status.applied.index));
        }
    }

    /// Records what the running nodes know, and would forget in a blackout.
    fn observe(&self, world: &World) {
        let mut known = self.applied.borrow_mut();
        for machine in (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running()) {
            let node = machine.node();
            self.record_retired(&node.view.current().map);
            for replica in node.shards.all().iter() {
                if let (Some(applied), membership) = replica.store.applied()
                    && known.get(&replica.shard).is_none_or(|(last, _)| last.index < applied.index)
                {
                    known.insert(replica.shard, (applied, membership));
                }
            }
        }
    }

    fn check_shard(&self, shard: ShardId, replicas: &[&Replica], logs: &Logs, disks: &[DiskImage]) {
        let Some((applied, membership)) = self.applied.borrow().get(&shard).cloned() else { return };
        // Skip a shard that was merged into another: its data is no longer needed, and all its replicas are being
        // removed.
        let mut voters = membership.configs.iter().flat_map(|set| &set.replicas);
        if voters.any(|id| self.retired.borrow().contains(&ReplicaId(*id))) {
            return;
        }
        let has = |voter: u64, predicate: &dyn Fn(&GroupState) -> bool| match logs.get(&ReplicaId(voter)) {
            Some(Some(state)) => predicate(state),
            Some(None) => true,
            None => false,
        };
        for voter in membership.configs.iter().flat_map(|set| &set.replicas) {
            let is_marked_sole = |image: &DiskImage| {
                is_sole_voter(&image.disk, shard, ReplicaId(*voter)).is_ok_and(|sole| sole)
            };
            assert!(
                membership.configs.iter().all(|set| set.replicas == [*voter])
                    || !disks.iter().any(is_marked_sole),
                "sole on disk: r{voter} of {shard} has the sole-voter file, but the voters are {:?}",
                membership.configs
            );
        }
        // After a snapshot is received, the log may still end before the snapshot's index.
        let reaches = |voter: u64, index: u64| {
            has(voter, &|state| state.last.is_some_and(|last| last.index >= index))
                || disks.iter().any(|image| image.applied_index(shard, ReplicaId(voter)) >= Some(index))
        };
        // A leader counts quorums with the newest membership in its log, applied or not. Until that
        // membership is committed, it is joint with the previous one.
        let newer = |other: &wire::Membership| index(other) > index(&membership);
        let later = replicas.iter().map(|one| one.group.status().membership).filter(newer);
        let memberships: Vec<wire::Membership> = later.chain([membership.clone()]).collect();
        let quorum = |has: &dyn Fn(u64) -> bool| {
            let of_set = |set: &wire::VoterSet| {
                let having = set.replicas.iter().filter(|voter| has(**voter)).count();
                having > set.replicas.len() / 2
            };
            memberships.iter().any(|membership| membership.configs.iter().all(of_set))
        };
        let describe_disks = || {
            let of = |voter: &u64| {
                let file =
                    disks.iter().filter_map(|image| image.applied_index(shard, ReplicaId(*voter))).max();
                format!("r{voter}: log {:?}, file {file:?}", logs.get(&ReplicaId(*voter)))
            };
            membership.configs.iter().flat_map(|set| &set.replicas).map(of).collect::<Vec<_>>().join("; ")
        };
        // The initial state of a shard created by a split is on the disks of its parent's replicas.
        assert!(
            applied.index == 0 || quorum(&|voter| reaches(voter, applied.index)),
            "quorum on disk: {shard} has applied {}, its voters' disks have {}",
            applied.index,
            describe_disks()
        );
        for voter in membership.configs.iter().flat_map(|set| &set.replicas) {
            let Some(floor) = self.acknowledged.borrow().get(&ReplicaId(*voter)).copied() else { continue };
            let found = logs.get(&ReplicaId(*voter));
            assert!(
                reaches(*voter, floor),
                "acknowledged on disk: r{voter} of {shard} has acknowledged {floor}, its disk has {found:?}"
            );
        }
        for leader in replicas.iter().filter(|replica| replica.group.leadership().here) {
            let term = leader.group.leadership().term;
            // Once the leader has applied an entry of its own term, it knows all members that may have
            // elected it.
            let has_applied_own_term = leader.store.applied().0.is_some_and(|applied| applied.term == term);
            let knows = |state: &GroupState| state.vote.as_ref().is_some_and(|vote| vote.term >= term);
            assert!(
                !has_applied_own_term || applied.term != term || quorum(&|voter| has(voter, &knows)),
                "votes on disk: {} of {shard} leads in term {term}, its voters' disks have {}",
                leader.id,
                describe_disks()
            );
        }
    }

    /// Compares a replica's data file with its log, both as they are on disk. `known` is the log as the replica's
    /// process sees it in memory.
    fn check_file(&self, image: &DiskImage, replica: &Replica, known: GroupState, log: Option<GroupState>) {
        let (id, shard) = (replica.id, replica.shard);
        let Some(log) = log else { return };
        let base = match inspect_file(&image.disk, shard, id) {
            None => return,
            Some(Err(StoreError::Damaged { .. })) if image.was_corrupted(shard, id) => return,
            Some(Err(error)) => panic!("readable on disk: cannot inspect the data file of {id}: {error:?}"),
            Some(Ok(base)) => base,
        };
        let purged = log.purged.map(|purged| purged.index);
        assert!(
            purged <= base,
            "purged within the file: the log of {id} of {shard} is truncated up to {purged:?}, but its data \
             file ends at {base:?}"
        );
        let (has, in_memory) = (log.last.map(|last| last.index), known.last.map(|last| last.index));
        let replaces_log = known.purged.map(|purged| purged.index) >= base || in_memory < base;
        assert!(
            has >= base || replaces_log,
            "file behind its log: the data file of {id} of {shard} ends at {base:?}, but its log ends at {has:?}"
        );
    }
}

impl DiskImage {
    fn of(machine: &Machine) -> DiskImage {
        let disk = machine.disk.borrow().durable_copy(Path::new(""));
        DiskImage { disk, corrupted_runs: machine.corrupted_runs.borrow().clone() }
    }

    /// Returns the index of the last entry applied to a replica's data file on this disk.
    fn applied_index(&self, shard: ShardId, id: ReplicaId) -> Option<u64> {
        match inspect_file(&self.disk, shard, id)? {
            Err(StoreError::Damaged { .. }) if self.was_corrupted(shard, id) => Some(u64::MAX),
            inspected => inspected.ok()?,
        }
    }

    /// Whether a fault has corrupted a run of this replica, which keeps running until it reads the corrupt block. After a
    /// split, the parent and the child have the same file under the same name.
    fn was_corrupted(&self, shard: ShardId, id: ReplicaId) -> bool {
        let dir = directory(shard, id);
        self.corrupted_runs.iter().any(|(path, hash)| {
            let link = dir.join(path.file_name().expect("a run file has a name"));
            link == *path || self.hash_of(&link) == Some(*hash)
        })
    }

    fn hash_of(&self, path: &Path) -> Option<blake3::Hash> {
        let file = self.disk.open(path, false).ok()?;
        let mut bytes = vec![0; file.len().ok()? as usize];
        file.read_at(0, &mut bytes).ok()?;
        Some(blake3::hash(&bytes))
    }
}

/// Returns the index of the log entry that established this membership.
fn index(membership: &wire::Membership) -> Option<u64> {
    membership.log_id.map(|id| id.index)
}

/// Verifies a replica's data file and its runs, and returns the index of its last entry. Returns `None` if this disk
/// has no such file.
fn inspect_file(disk: &SimDisk, shard: ShardId, id: ReplicaId) -> Option<Result<Option<u64>, StoreError>> {
    let path = directory(shard, id).join(FILE_NAME);
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let inspected = disk.exists(&path).ok()?.then(|| store::inspect(&disk, &path, shard))?;
    Some(inspected.map(|(state, _)| state.applied.map(|applied| applied.index)))
}

//! Safety invariants of Raft and of sharding, checked periodically from outside while the simulation runs.
//!
//! | check | invariant |
//! |---|---|
//! | *election safety* | a shard never has two leaders in the same term |
//! | *log matching* | once an entry is applied at an index of a shard, every replica applies the same entry there, permanently |
//! | *monotone applied* | a replica's applied index never decreases while its process lives, unless it was closed as a split's child without a file |
//! | *ranges* | all replicas of a shard have the same range in the same epoch, and the ranges cover the key space without overlaps or gaps |
//! | *monotone terms* | a replica's term never decreases while its process lives; a term that is not yet on disk may be lost with the process |
//! | *epoch* | a write never takes effect under a different membership than it was issued for (see `epochs`) |

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::running::Node;
use nodenomad_replication::replica::Replica;
use nodenomad_simulation::World;
use nodenomad_wal::GroupId;
use tokio::time::sleep;

use crate::epochs::EpochChecker;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum bytes of entries compared per replica in one check.
const READ_MAX_BYTES: usize = 1 << 20;

/// Identifies a process: the machine, and the number of times it has been started.
type Process = (usize, u64);

/// A replica's applied index, and whether the shard is frozen for a merge at that index.
type Progress = (u64, bool);

/// Checks the invariants periodically.
#[derive(Default)]
pub struct InvariantChecker {
    /// The leader of each shard in each term.
    leaders: RefCell<HashMap<(ShardId, u64), ReplicaId>>,
    /// The entries of each shard: term and checksum.
    entries: RefCell<HashMap<(ShardId, u64), (u64, u32)>>,
    /// For each process and replica, the index up to which its log was compared, and its applied index.
    applied: RefCell<HashMap<(Process, ReplicaId), (u64, u64)>>,
    /// The applied index of each store. Raft does not notice if a snapshot moves it back.
    stored: RefCell<HashMap<(Process, ReplicaId), u64>>,
    terms: RefCell<HashMap<(Process, ReplicaId), u64>>,
    /// The children of splits that had no file at their last check.
    without_file: RefCell<HashMap<(Process, ReplicaId), Weak<Replica>>>,
    epochs: EpochChecker,
    /// For each shard, the newest epoch seen, its range in that epoch, and its furthest progress there.
    newest: RefCell<BTreeMap<ShardId, (u64, KeyRange, Progress)>>,
    /// Shards that have appeared in a shard map. `merged` holds those that have since disappeared from it.
    listed: RefCell<BTreeSet<ShardId>>,
    merged: RefCell<BTreeSet<ShardId>>,
    /// The version of the newest map that was seen.
    version: Cell<Timestamp>,
    pub checks: Cell<u64>,
    pub compared: Cell<u64>,
}

impl InvariantChecker {
    /// Runs the checks periodically. Never returns.
    pub async fn watch(self: Rc<Self>, world: Rc<World>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.check(&world);
        }
    }

    pub fn check(&self, world: &World) {
        self.checks.set(self.checks.get() + 1);
        // Record checksums in the trace, so that any difference from the previous run in network or disk
        // traffic shows up within one interval.
        world.trace.note(&format!("sent {:?} stored {:?}", world.net.written(), world.disks()));
        for n in (0..world.count()).filter(|n| world.machine(*n).is_running()) {
            let machine = world.machine(n);
            self.check_node((n, machine.starts()), &machine.node());
        }
        self.check_ranges(world);
    }

    /// Discards the compared entries and the state of dead processes. Keeps the leader of each term.
    pub fn prune(&self, world: &World) {
        self.entries.take();
        let is_alive = |(n, starts): &Process| world.machine(*n).starts() == *starts;
        self.applied.borrow_mut().retain(|(process, _), _| is_alive(process));
        self.stored.borrow_mut().retain(|(process, _), _| is_alive(process));
        self.terms.borrow_mut().retain(|(process, _), _| is_alive(process));
        self.without_file.borrow_mut().retain(|(process, _), _| is_alive(process));
    }

    /// A child without a file is closed with its parent. When it opens again, it replays its log, as after a crash.
    fn forget_reopened_child(&self, process: Process, replica: &Arc<Replica>) {
        let key = (process, replica.id);
        let mut without_file = self.without_file.borrow_mut();
        if without_file.remove(&key).is_some_and(|before| before.as_ptr() != Arc::as_ptr(replica)) {
            self.applied.borrow_mut().remove(&key);
            self.stored.borrow_mut().remove(&key);
        }
        if !replica.store.is_file_complete() {
            without_file.insert(key, Arc::downgrade(replica));
        }
    }

    fn check_node(&self, process: Process, node: &Node) {
        for replica in node.shards.all().iter() {
            self.forget_reopened_child(process, replica);
            let (shard, id) = (replica.shard, replica.id);
            let status = replica.group.status();
            let term = status.leadership.term;
            if status.leadership.here {
                let leader = *self.leaders.borrow_mut().entry((shard, term)).or_insert(id);
                assert_eq!(leader, id, "election safety: two replicas of {shard} lead in term {term}");
            }
            let before = self.terms.borrow_mut().insert((process, id), term).unwrap_or(0);
            assert!(before <= term, "monotone terms: {id} of {shard} went back from term {before} to {term}");
            let stored = replica.store.applied().0.map_or(0, |applied| applied.index);
            let previous = self.stored.borrow_mut().insert((process, id), stored).unwrap_or(0);
            assert!(
                previous <= stored,
                "monotone applied: the store of {id} of {shard} went back from {previous} to {stored}"
            );
            let mut applied = self.applied.borrow_mut();
            let (compared, last) = applied.entry((process, id)).or_default();
            assert!(
                *last <= status.applied.index,
                "monotone applied: the applied index of {id} of {shard} went back from {last}"
            );
            *last = status.applied.index;
            if *compared < *last {
                *compared = self.compare(node, replica, *compared + 1, *last).unwrap_or(*last);
            }
            self.epochs.catch_up(replica);
        }
    }

    /// Compares applied entries with those seen earlier. Returns the last index compared, or `None` if the
    /// log no longer has the entries.
    fn compare(&self, node: &Node, replica: &Replica, from: u64, to: u64) -> Option<u64> {
        let (shard, id) = (replica.shard, replica.id);
        let log = node.wal.group(GroupId(id.0));
        let purged = log.state().purged.map_or(0, |point| point.index);
        let records = log.read(from.max(purged + 1)..to + 1, READ_MAX_BYTES).ok()?;
        for record in &records {
            let (at, entry) = (record.point.index, (record.point.term, crc32c::crc32c(&record.bytes)));
            let known = *self.entries.borrow_mut().entry((shard, at)).or_insert(entry);
            assert_eq!(
                known, entry,
                "log matching: {id} applied a different entry at index {at} of {shard} than other replicas did"
            );
            self.epochs.follow(replica, record);
            self.compared.set(self.compared.get() + 1);
        }
        records.last().map(|record| record.point.index)
    }
}

impl InvariantChecker {
    fn check_ranges(&self, world: &World) {
        let mut ranges: BTreeMap<(ShardId, u64), (KeyRange, Progress)> = BTreeMap::new();
        let (mut newest_map, mut is_stable) = (None, true);
        for n in (0..world.count()).filter(|n| world.machine(*n).is_running()) {
            let node = world.machine(n).node();
            let view = node.view.current();
            if newest_map
                .as_ref()
                .is_none_or(|known: &Arc<ClusterMetadata>| known.map.version() < view.map.version())
            {
                newest_map = Some(view);
            }
            for replica in node.shards.all().iter() {
                let (range, epoch, is_changing, frozen) = replica.store.state(|state| {
                    let is_changing = state.birth.is_some() || state.taking.is_some() || state.is_frozen();
                    (state.range.clone(), state.epoch, is_changing, state.is_frozen())
                });
                is_stable &= !is_changing;
                let Some(range) = range else { continue };
                let progress = (replica.group.status().applied.index, frozen);
                let known = ranges.entry((replica.shard, epoch)).or_insert_with(|| (range.clone(), progress));
                assert!(
                    known.0 == range,
                    "ranges: {} of {} has {range:?} in epoch {epoch}, others {known:?}",
                    replica.id,
                    replica.shard
                );
                known.1 = known.1.max(progress);
            }
        }
        let present: BTreeSet<ShardId> = ranges.keys().map(|(shard, _)| *shard).collect();
        let map = newest_map.as_ref().map(|cluster| &cluster.map);
        map.into_iter().for_each(|map| self.record_merged(map));
        // Gaps are allowed unless every listed shard has a running replica.
        let listed = map.iter().flat_map(|map| map.shards()).map(|shard| shard.id);
        let all = is_stable && !present.is_empty() && listed.collect::<BTreeSet<_>>() == present;
        // Use each shard's newest known epoch. The replica that reached that epoch may be down, and the
        // others may not have reached it yet. The same holds for a freeze, which does not change the epoch:
        // after a blackout, every replica may have to replay it.
        let mut newest = self.newest.borrow_mut();
        for ((shard, epoch), (range, progress)) in ranges {
            if newest.get(&shard).is_none_or(|(known, _, reached)| (*known, *reached) <= (epoch, progress)) {
                newest.insert(shard, (epoch, range, progress));
            }
        }
        newest.retain(|shard, _| !self.merged.borrow().contains(shard));
        let mut sorted: Vec<_> = newest.iter().collect();
        sorted.sort_by(|(_, (_, one, _)), (_, (_, other, _))| one.start.cmp(&other.start));
        for pair in sorted.windows(2) {
            let [(one, (epoch, range, _)), (other, (_, next, (_, frozen)))] = pair else { continue };
            let end = range.end.as_ref();
            let fits = end.is_some_and(|end| *end == next.start || !all && *end < next.start);
            // The shard has been absorbed by a merge, and the map does not show that yet.
            let is_absorbed = *frozen && range.end == next.end;
            // A split that the checker missed, because the replica that applied it went down immediately.
            let unseen = map.is_none_or(|map| {
                map.shard(**other).is_none() || map.shard(**one).is_some_and(|known| known.epoch > *epoch)
            });
            assert!(fits || is_absorbed || unseen, "ranges: {one} has {range:?}, {other} has {next:?}");
        }
        let ends = !all || sorted.last().is_some_and(|(_, (_, range, _))| range.end.is_none());
        assert!(ends, "ranges: no shard owns the end of the key space");
    }

    /// Records merged shards: a shard that is no longer in the map was merged into another.
    fn record_merged(&self, map: &ShardMap) {
        if map.version() < self.version.get() {
            return;
        }
        self.version.set(map.version());
        let now: BTreeSet<ShardId> = map.shards().map(|shard| shard.id).collect();
        let mut listed = self.listed.borrow_mut();
        self.merged.borrow_mut().extend(listed.difference(&now));
        listed.extend(now);
    }
}

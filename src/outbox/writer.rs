//! The task that changes the lanes and their files, with one sync for all operations that are queued for a lane.
//!
//! It works in rounds, and chooses the lanes of a round before it writes any of them. It closes a lane only if the round
//! has not used it, so the length that a new lane names for an earlier one is durable and final.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_net::wire::{LaneCopy, LaneHeader, LaneLength};
use tokio::sync::{mpsc, oneshot};

use crate::lane_file::{self, LaneFile, LaneName};
use crate::lanes::{Lane, Pending};
use crate::state::{Job, Outbox};

/// Maximum number of jobs in the queue, and in one round.
pub const JOBS_MAX: usize = 1024;
/// A lane is closed when its file has this size, so that delivered operations leave the disk.
const FILE_MAX_BYTES: u64 = 8 << 20;

pub struct Writer {
    pub outbox: Arc<Outbox>,
    pub files: BTreeMap<LaneName, LaneFile>,
}

/// What one round writes to one lane.
struct Batch {
    lane: Arc<Lane>,
    first: u64,
    operations: Vec<Arc<Pending>>,
}

type Round = BTreeMap<LaneName, Batch>;

fn batch_of<'a>(round: &'a mut Round, lane: &Arc<Lane>) -> &'a mut Batch {
    round.entry(lane.name).or_insert_with(|| Batch {
        lane: Arc::clone(lane),
        first: 0,
        operations: Vec::new(),
    })
}

fn has_operations(round: &Round, lane: &Lane) -> bool {
    round.get(&lane.name).is_some_and(|batch| !batch.operations.is_empty())
}

impl Writer {
    pub async fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        let mut jobs = Vec::new();
        while queue.recv_many(&mut jobs, JOBS_MAX).await > 0 {
            self.run_round(std::mem::take(&mut jobs)).await;
        }
    }

    async fn run_round(&mut self, jobs: Vec<Job>) {
        let cluster = self.outbox.node.view.current();
        let (mut round, mut appends, mut copies, mut removals) =
            (Round::new(), Vec::new(), Vec::new(), Vec::new());
        for job in jobs {
            match job {
                Job::Append(operations, done) => {
                    let places: Vec<_> =
                        operations.into_iter().map(|it| self.place(&mut round, &cluster.map, it)).collect();
                    appends.push((places, done));
                }
                Job::Copy(copy, done) => {
                    copies.extend(self.add_copy(&mut round, copy).map(|lane| (lane, done)))
                }
                Job::Note(lane) if self.is_current(&lane) => _ = batch_of(&mut round, &lane),
                Job::Note(_) => {}
                Job::Remove(lane, done) => removals.push((lane, done)),
            }
        }
        let failed = self.write(round).await;
        // Clients that have gone need no response.
        for (places, done) in appends {
            if places.iter().all(|(lane, _)| !failed.contains(&lane.name)) {
                let _ = done.send(places);
            }
        }
        for (lane, done) in copies.into_iter().filter(|(lane, _)| !failed.contains(&lane.name)) {
            let _ = done.send(lane.length());
        }
        for (lane, done) in removals {
            self.remove(&lane, done).await;
        }
    }

    fn is_current(&self, lane: &Arc<Lane>) -> bool {
        self.outbox.lanes.lock().all.get(&lane.name).is_some_and(|current| Arc::ptr_eq(current, lane))
    }

    /// Assigns an operation to the open lane of its shard.
    fn place(&mut self, round: &mut Round, map: &ShardMap, pending: Arc<Pending>) -> (Arc<Lane>, u64) {
        let range = map.shard_of(&pending.key).map_or_else(KeyRange::user, |shard| shard.range.clone());
        let is_usable = |lane: &&Arc<Lane>| {
            let has_space = self.files.get(&lane.name).is_some_and(|file| file.bytes < FILE_MAX_BYTES);
            // The map can have a gap while a split is being recorded, and then two ranges of one round overlap.
            lane.state.lock().is_open
                && lane.range.contains(&pending.key)
                && (has_operations(round, lane) || lane.range == range && has_space)
        };
        let open = self.outbox.lanes.lock().of(self.outbox.id()).rfind(is_usable).cloned();
        let lane = open.unwrap_or_else(|| self.open(round, &range, &pending.key));
        let batch = batch_of(round, &lane);
        if batch.operations.is_empty() {
            batch.first = lane.length();
        }
        batch.operations.push(pending);
        (lane, batch.first + batch.operations.len() as u64 - 1)
    }

    /// Opens a lane for `range`, and closes the lanes that it overlaps.
    fn open(&mut self, round: &Round, range: &KeyRange, key: &Key) -> Arc<Lane> {
        let (node, mut lanes) = (self.outbox.id(), self.outbox.lanes.lock());
        let overlaps = |lane: &Lane, range: &KeyRange| !lane.range.intersection(range).is_empty();
        let is_in_use = lanes.of(node).any(|lane| overlaps(lane, range) && has_operations(round, lane));
        let range = if is_in_use { KeyRange::of(key) } else { range.clone() };
        let mut after = Vec::new();
        for earlier in lanes.of(node).filter(|lane| overlaps(lane, &range)) {
            let mut state = earlier.state.lock();
            state.is_open = false;
            earlier.wake.notify_one();
            if !state.pending.is_empty() {
                after.push(LaneLength { number: earlier.name.number, length: state.length() });
            }
        }
        let end = range.end.as_ref().map(Key::to_bytes).unwrap_or_default();
        let header = LaneHeader { start: range.start.to_bytes(), end, after };
        let lane = Lane::new(LaneName { node, number: lanes.next }, header, 0, true);
        lanes.next += 1;
        drop(lanes);
        self.add(&lane);
        lane
    }

    fn add(&mut self, lane: &Arc<Lane>) {
        self.outbox.lanes.lock().all.insert(lane.name, Arc::clone(lane));
        self.files.insert(lane.name, LaneFile::new(lane.name, self.outbox.rng.number() as u32));
        self.outbox.node.until_stopped(Arc::clone(&self.outbox).run_lane(Arc::clone(lane)));
    }

    /// Adds those operations of a copy that continue the lane.
    fn add_copy(&mut self, round: &mut Round, copy: LaneCopy) -> Option<Arc<Lane>> {
        let name = LaneName::from(copy.lane?);
        let known = self.outbox.lanes.lock().all.get(&name).cloned();
        let lane = known.unwrap_or_else(|| {
            let lane = Lane::new(name, copy.header.unwrap_or_default(), copy.delivered, false);
            self.add(&lane);
            lane
        });
        lane.advance(copy.delivered, Timestamp::ZERO);
        let first = lane.length();
        if let Some(known) = first.checked_sub(copy.first).filter(|_| !has_operations(round, &lane)) {
            let new = copy.operations.into_iter().skip(usize::try_from(known).unwrap_or(usize::MAX));
            let batch = batch_of(round, &lane);
            batch.first = first;
            batch.operations =
                new.map(|operation| Pending::new(operation, &self.outbox.copy_usage)).collect();
        }
        Some(lane)
    }

    /// Writes all batches in parallel, and makes them visible. Returns the lanes that could not be written.
    async fn write(&mut self, round: Round) -> Vec<LaneName> {
        let (exec, disk) = (self.outbox.node.exec, &self.outbox.node.requests.disk);
        let writes = round.into_values().filter_map(|batch| {
            let (mut file, disk) = (self.files.get(&batch.lane.name)?.clone(), Arc::clone(disk));
            let first = if batch.operations.is_empty() { batch.lane.length() } else { batch.first };
            let delivered = batch.lane.delivered();
            Some(exec.blocking(move || {
                let operations = batch.operations.iter().map(|pending| &pending.operation);
                let written = file.append(&*disk, &batch.lane.header, (delivered, first), operations);
                (batch, file, written)
            }))
        });
        let writes: Vec<_> = writes.collect();
        let mut failed = Vec::new();
        for (Batch { lane, first, operations }, file, written) in join_all(writes).await {
            self.files.insert(lane.name, file);
            if let Err(error) = written {
                tracing::error!(lane = %lane.name, %error, "cannot write to the outbox");
                // The file may have some of the operations, so their sequence numbers must not be used again.
                lane.state.lock().is_open = false;
                failed.push(lane.name);
            } else if !operations.is_empty() {
                if lane.name.node == self.outbox.id() {
                    let mut lanes = self.outbox.lanes.lock();
                    operations.iter().for_each(|pending| lanes.index(pending));
                }
                lane.extend(first, operations.into_iter().map(Some));
            }
        }
        failed
    }

    async fn remove(&mut self, lane: &Lane, done: oneshot::Sender<bool>) {
        if !lane.is_empty() {
            let _ = done.send(false);
            return;
        }
        lane.state.lock().is_open = false;
        let (name, is_own) = (lane.name, lane.name.node == self.outbox.id());
        let (disk, file) = (Arc::clone(&self.outbox.node.requests.disk), self.files.get(&name).cloned());
        let remove = move || {
            if is_own {
                lane_file::mark_finished(&*disk, name.number)?;
            }
            file.map_or(Ok(()), |file| file.remove(&*disk))
        };
        if let Err(error) = self.outbox.node.exec.blocking(remove).await {
            return tracing::warn!(lane = %name, %error, "cannot remove a delivered lane of the outbox");
        }
        self.files.remove(&name);
        let mut lanes = self.outbox.lanes.lock();
        lanes.all.remove(&name);
        if is_own {
            lanes.finished.insert(name.number);
            self.outbox.finished.notify_one();
        }
        let _ = done.send(true);
    }
}

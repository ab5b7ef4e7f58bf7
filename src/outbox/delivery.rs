//! Delivery: one task for each lane commits its operations in batches, together with the lane's progress row.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_client::{Cause, Client, Error, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::{Classes, Writes};
use nodenomad_model::shard::txn::HORIZON_MS;
use nodenomad_net::backoff::Backoff;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::{DeadLetterReason, LaneLength};
use nodenomad_node::run::worker::WorkerError;
use tokio::time::{sleep, timeout};

use crate::keys;
use crate::lane_file::LaneName;
use crate::lanes::{Lane, Pending};
use crate::rows::{Need, Rows};
use crate::rules::{self, Execution, Outcome};
use crate::state::{Job, Outbox};
use crate::transaction::{evaluate, failure_of, result_of};
use crate::write::{self, Refusal};

/// Maximum number of operations in one transaction, and their approximate size.
const BATCH_OPERATIONS: usize = 256;
const BATCH_BYTES: u64 = 512 << 10;
/// An empty lane is removed after this time.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The holder of a copy delivers it if the progress row has not advanced for this long.
const TAKEOVER_TIME: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// After this many conflicts in a row, each further one halves the batch.
const CONFLICTS_BEFORE_HALVING: u32 = 3;
/// The node's metadata may lack a revocation if an operation has been cut off from the quorum for this long.
const STALE_METADATA_MS: u64 = 3000;

/// The result of one delivery attempt that did not fail.
enum Step {
    Delivered,
    /// The progress row was ahead of this node's knowledge.
    Overtaken,
    /// A client stopped waiting, which changes how its operation is executed.
    Repeat,
    Blocked(String),
}

/// What the failures of earlier attempts mean for the next one.
struct Attempt {
    operations: usize,
    conflicts: u32,
    backoff: Backoff,
    /// The cluster has rejected the first operation for this reason.
    rejected: Option<String>,
}

impl Default for Attempt {
    fn default() -> Attempt {
        Attempt {
            operations: BATCH_OPERATIONS,
            conflicts: 0,
            backoff: Backoff::from_ms(4, 128),
            rejected: None,
        }
    }
}

impl Outbox {
    /// Delivers a lane until it has been empty for a while, and then removes it.
    pub async fn run_lane(self: Arc<Self>, lane: Arc<Lane>) {
        let is_own = lane.name.node == self.id();
        let (mut attempt, mut delivers, mut is_ordered) =
            (Attempt::default(), is_own, lane.header.after.is_empty());
        let workers = &self.node.requests.counts.workers;
        let task = ("outbox lane", format!("{}{}", lane.name, if is_own { "" } else { "/copy" }), 0);
        loop {
            if lane.is_empty() {
                workers.remove(&task);
                let may_grow = !is_own || lane.state.lock().is_open;
                delivers = is_own;
                if may_grow && timeout(IDLE_TIME, lane.wake.notified()).await.is_ok() {
                    continue;
                }
                self.retire(Vec::new());
                match self.submit(|done| Job::Remove(Arc::clone(&lane), done)).await {
                    Some(true) => return,
                    Some(false) => {}
                    None => sleep(IDLE_TIME).await,
                }
                continue;
            }
            let known = lane.delivered();
            if !delivers {
                sleep(TAKEOVER_TIME).await;
            }
            let count = attempt.operations.min(lane.state.lock().pending.len()).max(1);
            attempt.operations = count;
            let step = self.deliver(&lane, known, &attempt, &mut is_ordered).await;
            delivers =
                is_own || matches!(step, Ok(Step::Delivered) | Err(Error::Conflict(_) | Error::Invalid(_)));
            let failure = match step {
                Ok(Step::Delivered | Step::Overtaken) => {
                    workers.remove(&task);
                    attempt = Attempt::default();
                    continue;
                }
                Ok(Step::Repeat) => continue,
                Ok(Step::Blocked(problem)) => WorkerError::new(&problem, &problem),
                Err(Error::Conflict(_)) => {
                    attempt.conflicts += 1;
                    if attempt.conflicts > CONFLICTS_BEFORE_HALVING {
                        attempt.operations = count.div_ceil(2);
                    }
                    sleep(attempt.backoff.full_jitter(&self.rng)).await;
                    continue;
                }
                // Halving finds the operation that the cluster rejects, for example for a schema or a size limit.
                Err(error @ Error::Invalid(_)) if attempt.rejected.is_none() => {
                    attempt.operations = count.div_ceil(2);
                    attempt.rejected = (count == 1).then(|| failure_of(error).message);
                    continue;
                }
                Err(error) => {
                    attempt.rejected = None;
                    WorkerError::new("cannot commit its writes", error.cause())
                }
            };
            lane.state.lock().problem.clone_from(&failure.cause);
            workers.record_failure(&task, failure);
            if is_own {
                // A second node may have become reachable since the operations were accepted.
                self.copy(&lane, lane.length(), RETRY_DELAY).await;
            }
            let _ = timeout(RETRY_DELAY, self.progressed.notified()).await;
        }
    }

    /// Delivers the operations from the sequence number `known` on, unless another transaction already has.
    async fn deliver(
        &self,
        lane: &Arc<Lane>,
        known: u64,
        attempt: &Attempt,
        is_ordered: &mut bool,
    ) -> Result<Step, Error> {
        *is_ordered |= planted(Bug::LanesUnordered);
        let after = if *is_ordered { &[][..] } else { &lane.header.after[..] };
        if let Some(earlier) = after.iter().find(|earlier| self.is_pending_here(lane.name.node, earlier)) {
            return Ok(waiting_for(lane, earlier));
        }
        let (first, batch) = lane.read(known, attempt.operations, BATCH_BYTES);
        if first != known {
            return Ok(Step::Overtaken);
        }
        let client = self.fenced_client().await;
        let (txn, batch_keys) = (client.begin(), batch.iter().map(|pending| &pending.key));
        let data =
            batch_keys.clone().min().zip(batch_keys.max()).map(|(first, last)| keys::with_pages(first, last));
        // The dead letter of a rejected operation must not depend on its key, which may have left the disk tier.
        let data = data.filter(|_| attempt.rejected.is_none());
        let snapshot =
            txn.snapshot_of(&data.into_iter().chain([keys::all()]).collect::<Vec<_>>()).await?.at();
        // Decided after the snapshot, which may have waited for a partition to end. After a start, the node's metadata
        // is that of its last flush.
        let is_stale =
            |oldest: &Arc<Pending>| oldest.operation.contact_ms + STALE_METADATA_MS < self.now_ms();
        if !self.has_opened(lane.name) || batch.first().is_some_and(is_stale) {
            self.refresh_metadata(&client).await?;
        }

        let numbers: Vec<u64> =
            [lane.name.number].into_iter().chain(after.iter().map(|it| it.number)).collect();
        let progress = self.read_progress(&txn, lane.name.node, &numbers).await?;
        if progress[0] > known && !planted(Bug::ProgressIgnored) {
            // A lane below the floor has no further operations.
            let delivered = if progress[0] == u64::MAX { lane.length() } else { progress[0] };
            // Overlay reads need the time of the commit: the replica of an idle shard never reaches that of the
            // snapshot. A lane below the floor has no row, and was delivered long ago.
            let row = txn.get_many(&[keys::progress(lane.name.node, lane.name.number)]).await?;
            let stamp = row.into_values().flatten().next().map_or(Timestamp::ZERO, |row| row.value.stamp);
            self.advance(lane, delivered, stamp);
            return Ok(Step::Overtaken);
        }
        if let Some((earlier, _)) =
            after.iter().zip(&progress[1..]).find(|(earlier, done)| **done < earlier.length)
        {
            return Ok(waiting_for(lane, earlier));
        }
        *is_ordered = true;
        if batch.is_empty() {
            return Ok(Step::Blocked("the next write is corrupt on this node's disk".to_owned()));
        }

        // An operation whose client still waits after the snapshot can be ordered at the snapshot.
        let awaited: Vec<bool> = batch.iter().map(|pending| pending.is_awaited()).collect();
        let classes = self.node.view.current().map.classes().clone();
        let delivery = Delivery {
            outbox: self,
            node: lane.name.node,
            classes: &classes,
            now_ms: snapshot.ms().max(self.now_ms()),
            seed: self.rng.number(),
            rejected: attempt.rejected.as_deref(),
        };
        let mut rows = Rows::default();
        let execute = |rows: &mut Rows| {
            rules::execute_leading(rows, batch.len(), |rows, at| {
                delivery.execute(rows, &batch[at], at, awaited[at])
            })
        };
        let outcomes = evaluate(&txn, self.node.exec, &mut rows, execute).await?;
        for ((pending, outcome), is_awaited) in batch.iter().zip(&outcomes).zip(&awaited) {
            if outcome.is_err() && planted(Bug::MisfitBlocksLane) {
                return Ok(Step::Blocked("an operation does not fit".to_owned()));
            }
            if outcome.is_err() && *is_awaited && !pending.begin_refusal() {
                return Ok(Step::Repeat);
            }
            pending.set_attempted(snapshot);
        }
        let delivered = known + outcomes.len() as u64;
        self.write_progress(&txn, lane.name, delivered)?;
        let stamp = txn.commit().await?;

        let counts = self.counts();
        counts.delivered.inc_by(outcomes.len() as u64);
        counts.conflicts.inc_by(outcomes.iter().flatten().map(|done| done.conflicts).sum());
        counts.dead_letters.inc_by(rows.letters);
        if rows.letters > 0 {
            tracing::warn!(lane = %lane.name, count = rows.letters, "moved writes to the dead-letter queue");
        }
        for (pending, outcome) in batch.iter().zip(outcomes) {
            if outcome.is_err() {
                pending.set_refused();
            }
            pending.answer(result_of(outcome, stamp));
        }
        self.advance(lane, delivered, stamp);
        Ok(Step::Delivered)
    }

    /// Whether a lane was opened since this node started, and still exists.
    fn has_opened(&self, lane: LaneName) -> bool {
        lane.node == self.id()
            && lane.number >= self.first_number
            && self.lanes.lock().all.contains_key(&lane)
    }

    /// Whether this node has undelivered operations of an earlier lane, which saves reading its progress row.
    fn is_pending_here(&self, node: u64, earlier: &LaneLength) -> bool {
        self.lanes
            .lock()
            .all
            .get(&LaneName { node, number: earlier.number })
            .is_some_and(|lane| !lane.is_empty())
    }

    /// Waits until this node has all metadata that was committed before the call.
    async fn refresh_metadata(&self, client: &Client) -> Result<(), Error> {
        let newest = client.newest_map().await?.version;
        let mut views = self.node.view.watch();
        let is_current =
            timeout(TAKEOVER_TIME, views.wait_for(|view| view.map.version().0 >= newest)).await.is_ok();
        let late = || Cause::NoAnswer {
            who: "the local replica of the meta shard".to_owned(),
            waited_ms: TAKEOVER_TIME.as_millis() as u64,
        };
        if is_current { Ok(()) } else { Err(Error::TimedOut(late())) }
    }

    /// The number of delivered operations of each of a node's lanes, or `u64::MAX` for a lane below the floor.
    pub async fn read_progress(&self, txn: &Txn, node: u64, numbers: &[u64]) -> Result<Vec<u64>, Error> {
        let mut wanted: Vec<Key> = numbers.iter().map(|number| keys::progress(node, *number)).collect();
        wanted.push(keys::floor(node));
        let found = txn.get_many(&wanted).await?;
        let number =
            |key: &Key, at| found[key].as_ref().map_or(0, |row| keys::decode_number(&row.value.value, at));
        let floor = if planted(Bug::FloorIgnored) { 0 } else { number(&keys::floor(node), 0) };
        // A new lane is below the floor only if the directory was deleted and the clock has gone back. Its operations
        // must not be taken for delivered, and the next lane gets a higher number.
        let is_new = |number| self.has_opened(LaneName { node, number });
        if node == self.id() {
            let mut lanes = self.lanes.lock();
            lanes.next = lanes.next.max(floor);
        }
        let progress = numbers.iter().zip(&wanted).map(|(lane, key)| match *lane < floor && !is_new(*lane) {
            true => u64::MAX,
            false if planted(Bug::ProgressPerEpoch) && number(key, 1) != self.sum_of_epochs() => 0,
            false => number(key, 0),
        });
        Ok(progress.collect())
    }

    pub fn write_progress(&self, txn: &Txn, lane: LaneName, delivered: u64) -> Result<(), Error> {
        let epoch = planted(Bug::ProgressPerEpoch).then(|| self.sum_of_epochs());
        let value = keys::encode_numbers(&[delivered].into_iter().chain(epoch).collect::<Vec<_>>());
        let ttl = planted(Bug::ProgressExpires).then_some(Duration::from_millis(HORIZON_MS));
        txn.write(keys::progress(lane.node, lane.number), value, RowKind::Value, ttl)
    }

    fn sum_of_epochs(&self) -> u64 {
        self.node.view.current().map.shards().map(|shard| shard.epoch).sum()
    }
}

fn waiting_for(lane: &Lane, earlier: &LaneLength) -> Step {
    Step::Blocked(format!("waiting for lane {}", LaneName { number: earlier.number, ..lane.name }))
}

/// What the operations of one transaction share.
struct Delivery<'a> {
    outbox: &'a Outbox,
    node: u64,
    classes: &'a Classes,
    now_ms: u64,
    seed: u64,
    rejected: Option<&'a str>,
}

impl Delivery<'_> {
    /// Executes an operation. If it is refused and no client waits for the result, it becomes a dead letter.
    fn execute(
        &self,
        rows: &mut Rows,
        pending: &Pending,
        index: usize,
        is_awaited: bool,
    ) -> Result<Outcome, Need> {
        let (operation, class) = (&pending.operation, self.classes.of(&pending.key));
        let mut execution = Execution::ordinary(operation, &pending.key, class, self.node, self.now_ms);
        execution.generation = self.seed.wrapping_add(index as u64);
        if !is_awaited {
            execution.context.time_ms = operation.accepted_ms;
        }
        if !is_awaited || execution.write().seen != 0 {
            execution.context.observed = Timestamp(operation.observed);
        }
        let outcome = match self.check(&execution, is_awaited) {
            Ok(()) => rules::execute(rows, &execution)?,
            Err(refusal) => Err(refusal),
        };
        if let (Err(refusal), false) = (&outcome, is_awaited) {
            rows.atomically(|rows| rows.add_letter(execution.letter(refusal.clone())))?;
        }
        Ok(outcome)
    }

    fn check(&self, execution: &Execution<'_>, is_awaited: bool) -> Result<(), Refusal> {
        if let Some(message) = self.rejected {
            return Err(Refusal::new(DeadLetterReason::DeadInvalid, message));
        }
        // Other writers do not maintain version vectors, so a late write could overwrite theirs unnoticed.
        if execution.class.writes != Writes::Available {
            return Err(Refusal::new(
                DeadLetterReason::DeadClass,
                "the prefix no longer has writes=available",
            ));
        }
        if let Some(user) = &execution.operation.user
            && !self.outbox.node.requests.user_is_permitted(user, Verb::Write, execution.key.as_bytes())
            && !planted(Bug::PermissionNotChecked)
        {
            let message = format!("{user} is no longer allowed to write the key");
            return Err(Refusal::new(DeadLetterReason::DeadForbidden, message));
        }
        if is_awaited { Ok(()) } else { write::check_age(execution.operation, execution.class, self.now_ms) }
    }
}

//! The `Accept` request: stores writes, waits for their delivery, and says whether each was committed or only accepted.
//!
//! Every failure before the writes are stored means that nothing changed. Afterwards the request cannot fail, except
//! with an unknown outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_client::{Client, Draft, Error, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::class::{Class, Conflict, Writes};
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::wire::Transaction;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{
    AcceptRequest, AcceptResult, AcceptState, AvailableWrite, Failure, FailureCode, LaneOperation,
};
use nodenomad_node::metadata_view::ClusterMetadata;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::keys;
use crate::lanes::{Lane, Pending};
use crate::rows::Rows;
use crate::rules::{self, Execution};
use crate::state::{Job, Outbox};
use crate::transaction::{evaluate, failure, failure_of, result_of};
use crate::write::{self, WRITE_MAX_BYTES, WRITES_MAX};

/// How long a response waits for the second copy.
const COPY_TIME: Duration = Duration::from_millis(500);
/// How long after its start a node may delay a write until it has reached a quorum, and how often it checks.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(5);
const FIRST_CONTACT_POLL: Duration = Duration::from_millis(50);

fn invalid(message: impl ToString) -> Failure {
    failure(FailureCode::FailureInvalid, message)
}

/// Validates a write, and gives it the TTL of its class unless it has its own.
fn operation_of(
    cluster: &ClusterMetadata,
    mut write: AvailableWrite,
    user: Option<String>,
) -> Result<(Key, LaneOperation), Failure> {
    let key = write::validate(&write, cluster.settings.value_max_bytes).map_err(invalid)?;
    if write.ttl_ms == 0 {
        write.ttl_ms = cluster.map.classes().of(&key).ttl_ms.unwrap_or(0);
    }
    Ok((key, LaneOperation { write: Some(write), user, ..LaneOperation::default() }))
}

fn check_size(write: &AvailableWrite) -> Result<(), Failure> {
    match write.encoded_len() > WRITE_MAX_BYTES {
        true => Err(invalid(format!("an available write can have at most {} MiB", WRITE_MAX_BYTES >> 20))),
        false => Ok(()),
    }
}

/// An ordinary transaction supersedes all earlier writes, whatever its client has seen.
fn refuse_seen(writes: &[(Key, LaneOperation)]) -> Result<(), Failure> {
    match writes.iter().any(|(_, operation)| operation.write.as_ref().is_some_and(|write| write.seen != 0)) {
        true => Err(invalid("`seen` has no effect on a key without writes=available")),
        false => Ok(()),
    }
}

impl Outbox {
    pub async fn accept(
        self: &Arc<Self>,
        user: Option<String>,
        request: AcceptRequest,
    ) -> Result<Vec<AcceptResult>, Failure> {
        let (start, wait) = (Instant::now(), Duration::from_millis(request.wait_ms.into()));
        if request.writes.len() > WRITES_MAX {
            return Err(invalid(format!("a request can have at most {WRITES_MAX} writes")));
        }
        let cluster = self.node.view.current();
        let (classes, mut writes) = (cluster.map.classes(), Vec::new());
        for write in request.writes {
            writes.push(operation_of(&cluster, write, user.clone())?);
        }
        let available = writes.iter().filter(|(key, _)| classes.of(key).writes == Writes::Available).count();
        if available == 0 {
            return self.commit_directly(&self.client().await.with_timeout(wait), &writes).await;
        }
        if available < writes.len() {
            return Err(invalid("one request cannot write keys both with and without writes=available"));
        }
        if cluster.map.node(self.node.node).is_some_and(|node| node.state != NodeState::Member) {
            // This failure code makes the client try another node.
            return Err(failure(
                FailureCode::FailureNotLeader,
                "a draining node accepts no available writes",
            ));
        }
        if planted(Bug::LeaderFirst)
            && let Ok(results) =
                self.commit_directly(&self.fenced_client().await.with_timeout(wait / 4), &writes).await
        {
            return Ok(results);
        }

        let offline_max_ms = writes.iter().map(|(key, _)| classes.of(key).offline_max_ms).min();
        self.wait_for_first_contact(offline_max_ms.unwrap_or(u64::MAX), start + wait / 2).await;
        let mut operations = Vec::new();
        for (key, operation) in writes {
            let operation = self.add_context(&key, classes.of(&key), operation, &operations).await?;
            operations.push(Pending::new(operation, &self.own_usage));
        }
        self.check_space(self.own_usage.load(Ordering::Relaxed))?;
        let accept_after =
            |pending: &Pending| Duration::from_millis(classes.of(&pending.key).accept_after_ms).min(wait);
        let clients: Vec<_> =
            operations.iter().map(|it| (!accept_after(it).is_zero()).then(|| it.wait())).collect();
        let places = self.submit(|done| Job::Append(operations.clone(), done)).await;
        let places =
            places.ok_or_else(|| failure(FailureCode::FailureUnknown, "cannot write to the outbox"))?;

        let mut results = Vec::new();
        for ((pending, client), (lane, _)) in operations.iter().zip(clients).zip(&places) {
            results.push(self.wait_for_delivery(pending, lane, client, start, accept_after(pending)).await);
        }
        self.count_copies(&mut results, &places).await;
        let count = |state| results.iter().filter(|result| result.state() == state).count() as u64;
        self.counts().committed.inc_by(count(AcceptState::AcceptCommitted));
        self.counts().accepted.inc_by(count(AcceptState::AcceptAccepted));
        Ok(results)
    }

    /// Makes the checks of [`Outbox::accept`] for one write to a key with `writes=available`.
    pub fn check_acceptance(&self, write: AvailableWrite) -> Result<(), Failure> {
        let (_, operation) = operation_of(&self.node.view.current(), write, None)?;
        operation.write.iter().try_for_each(check_size)?;
        self.check_space(self.own_usage.load(Ordering::Relaxed) + write::memory_bytes(&operation))
    }

    /// Waits briefly for a quorum if the node has just started and its files are old. The files of an idle cluster are
    /// always old, and a write that took their time as the last contact would be dead-lettered.
    async fn wait_for_first_contact(&self, offline_max_ms: u64, deadline: Instant) {
        let deadline = deadline.min(self.started_at + FIRST_CONTACT_TIME);
        while Instant::now() < deadline
            && self.now_ms().saturating_sub(self.contact_ms()) > offline_max_ms / 2
        {
            sleep(FIRST_CONTACT_POLL).await;
        }
    }

    /// Fails if the operations in memory, which have `bytes`, or the disk leave no space.
    pub fn check_space(&self, bytes: u64) -> Result<(), Failure> {
        let full = match self.node.requests.disk_space.check() {
            Err(full) => full.to_string(),
            Ok(()) if bytes <= self.max_bytes() => return Ok(()),
            Ok(()) => format!("the outbox has reached its limit of {} MiB", self.max_bytes() >> 20),
        };
        self.counts().full.inc();
        Err(failure(FailureCode::FailureFull, full))
    }

    /// Records what the node knows now, which is what the write has observed if it is delivered late.
    async fn add_context(
        self: &Arc<Self>,
        key: &Key,
        class: &Class,
        mut operation: LaneOperation,
        earlier: &[Arc<Pending>],
    ) -> Result<LaneOperation, Failure> {
        let write = operation.write.clone().unwrap_or_default();
        check_size(&write)?;
        let seen = (write.seen != 0).then_some(Timestamp(write.seen));
        (operation.accepted_ms, operation.contact_ms) = (self.now_ms(), self.contact_ms());
        // Without a replica, the write is ordered after all that was committed while the node was connected.
        let observed =
            seen.or_else(|| self.resolved(key)).unwrap_or(Timestamp::from_ms(operation.contact_ms));
        operation.observed = observed.0;

        let merges = matches!(class.conflict, Conflict::Merge(_));
        let needs_base = match write.change {
            Some(Change::Reset(_)) => true,
            Some(Change::Put(_) | Change::MapPut(_)) => merges,
            _ => false,
        };
        if !needs_base {
            return Ok(operation);
        }
        // Without a base, a merge function gets `nil`, and a late reset is dead-lettered.
        let Ok(mut overlay) = self.overlay(key, seen) else { return Ok(operation) };
        overlay.extend(earlier);
        let read = move || {
            match write.change {
                Some(Change::MapPut(pairs)) => {
                    let names: Vec<Bytes> = pairs.items.into_iter().step_by(2).collect();
                    operation.base_fields = overlay.fields(&names).unwrap_or_default();
                }
                Some(Change::Reset(_)) => {
                    operation.base =
                        overlay.value().ok().map(|count| count.unwrap_or(Bytes::from_static(b"0")));
                }
                _ => operation.base = overlay.value().ok().flatten(),
            }
            operation
        };
        Ok(self.node.exec.blocking(read).await)
    }

    async fn wait_for_delivery(
        &self,
        pending: &Pending,
        lane: &Lane,
        mut client: Option<oneshot::Receiver<AcceptResult>>,
        start: Instant,
        accept_after: Duration,
    ) -> AcceptResult {
        // Otherwise every write in a long partition would wait for the whole of `accept_after`.
        let is_stalled = lane.state.lock().progressed_at + accept_after <= start;
        if let Some(receiver) = client.as_mut().filter(|_| !is_stalled) {
            let answer = tokio::select! {
                biased;
                answer = receiver => Some(answer),
                () = sleep_until(start + accept_after) => None,
                () = self.node.stopping() => None,
            };
            match answer {
                Some(Ok(result)) => return result,
                Some(Err(_)) => client = None,
                None => {}
            }
        }
        let state =
            if pending.stop_waiting() { AcceptState::AcceptAccepted } else { AcceptState::AcceptUnknown };
        let answer = client.and_then(|mut receiver| receiver.try_recv().ok());
        answer.unwrap_or(AcceptResult { state: state.into(), ..AcceptResult::default() })
    }

    /// Copies the accepted writes to a second node, and says for each whether that succeeded.
    async fn count_copies(&self, results: &mut [AcceptResult], places: &[(Arc<Lane>, u64)]) {
        let is_accepted = |result: &AcceptResult| result.state() == AcceptState::AcceptAccepted;
        let accepted = results.iter().zip(places).filter(|(result, _)| is_accepted(result));
        let ends: BTreeMap<_, _> =
            accepted.map(|(_, (lane, sequence))| (lane.name, (lane, sequence + 1))).collect();
        let mut copies = Vec::new();
        for (lane, end) in ends.values() {
            copies.push(self.copy(lane, *end, COPY_TIME));
        }
        let is_copied: BTreeMap<_, _> = ends.keys().copied().zip(join_all(copies).await).collect();
        for (result, (lane, _)) in results.iter_mut().zip(places).filter(|(result, _)| is_accepted(result)) {
            result.copies = 1 + u32::from(is_copied[&lane.name]);
        }
    }

    /// Commits writes in one ordinary transaction.
    async fn commit_directly(
        &self,
        client: &Client,
        writes: &[(Key, LaneOperation)],
    ) -> Result<Vec<AcceptResult>, Failure> {
        refuse_seen(writes)?;
        if writes.is_empty() {
            return Ok(Vec::new());
        }
        let (txn, outcomes) =
            client.txn(|txn| self.execute_directly(txn, writes)).await.map_err(failure_of)?;
        let stamp = txn.committed_at().unwrap_or_default();
        Ok(outcomes.into_iter().map(|outcome| result_of(outcome, stamp)).collect())
    }

    /// Like [`Outbox::commit_directly`] for one write, but leaves the commit to a gateway.
    pub async fn prepare_transaction(
        &self,
        write: AvailableWrite,
        at: Timestamp,
        timeout: Duration,
    ) -> Result<(Transaction, AcceptResult), Failure> {
        let writes = [operation_of(&self.node.view.current(), write, None)?];
        refuse_seen(&writes)?;
        let txn = self.client().await.with_timeout(timeout).resume(Draft::at(at));
        let (txn, mut outcomes) = self.execute_directly(txn, &writes).await.map_err(failure_of)?;
        let outcome = outcomes.pop().expect("the first write is always executed");
        Ok((txn.draft().map_err(failure_of)?.to_wire(), result_of(outcome, Timestamp::ZERO)))
    }

    async fn execute_directly(
        &self,
        txn: Txn,
        writes: &[(Key, LaneOperation)],
    ) -> Result<(Txn, Vec<rules::Outcome>), Error> {
        let ranges: Vec<_> = writes.iter().map(|(key, _)| keys::with_pages(key, key)).collect();
        let now_ms = txn.snapshot_of(&ranges).await?.at().ms().max(self.now_ms());
        let (class, seed) = (Class::PERSISTENT, self.rng.number());
        let execute = |rows: &mut Rows| {
            rules::execute_leading(rows, writes.len(), |rows, at| {
                let (key, operation) = &writes[at];
                let execution = Execution::ordinary(operation, key, &class, self.id(), now_ms);
                rules::execute(rows, &Execution { generation: seed.wrapping_add(at as u64), ..execution })
            })
        };
        let outcomes = evaluate(&txn, self.node.exec, &mut Rows::default(), execute).await?;
        Ok((txn, outcomes))
    }
}

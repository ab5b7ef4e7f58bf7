//! Requests for keys whose class has `storage=memory`.
//!
//! The shard's leader keeps such keys in a table that a failure destroys, together with the record of the writes that
//! it has executed. Every write therefore names a table. The client switches to another table only if no attempt can
//! have been executed. Otherwise the outcome is unknown, because a repeated write could replace a newer value.
//!
//! ## Invariants and what guards each
//!
//! - A write in doubt is never sent to another table: guarded by
//!   `cluster::memory_tier::requests::write_in_doubt_is_not_repeated_on_the_next_table`.
//! - Concurrent writes that share a request keep their own results and errors: guarded by
//!   `cluster::memory_tier::requests::concurrent_writes_share_requests_and_keep_their_own_results`.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::class::Storage;
use nodenomad_model::reason::MEMORY_FULL;
use nodenomad_model::shard::evaluate::OPERATIONS_MAX;
use nodenomad_model::shard::tier::unsupported;
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{self, Operation, Refusal};
use nodenomad_net::compile_once;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::{
    FailureCode, MemoryReply, MemoryRequest, MemoryResult, MemoryStatus, MemoryVerdict, reply, request,
};
use prost::Message;
use tokio::time::timeout;

use crate::error::{Cause, Error};
use crate::kv::{Client, Value};
use crate::map::Route;
use crate::request::cluster::Cluster;
use crate::request::request_queue::{Entry, Sender, WriteResult};
use crate::request::retry::{Retry, RetryKind};
use crate::request::routing::{ReplicaChoice, ShardResponse};
use crate::request::write::WriteOutcome;

/// Maximum size of the operations in one request, in bytes. A single operation may be larger.
const REQUEST_BYTES: usize = 1 << 20;
/// A larger write shares no request. It would gain little, and delay the others.
const SHARED_WRITE_MAX_BYTES: usize = 16 << 10;

/// The result of one operation of [`Client::memory_pipeline`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemoryOutcome {
    /// The result of a get.
    Read(Option<Value>),
    /// Any other operation has succeeded. `existed` is not set for a put without a condition.
    Written { stamp: Timestamp, existed: bool, number: i64 },
    /// The condition was false. This is the current value, without its expiry time.
    ConditionFailed(Option<Value>),
    /// The operation was not executed, because its key is not in the memory tier.
    OnDisk,
}

impl Client {
    /// Returns true if the class of `key` has `storage=memory`, according to [`Client::classes`].
    pub fn is_in_memory(&self, key: &Key) -> bool {
        self.0.is_in_memory(key)
    }

    /// Returns the prefixes with `storage=memory` that have keys in `range`, according to [`Client::classes`]. Watches
    /// and snapshots of the range skip those keys.
    pub fn memory_prefixes(&self, range: &KeyRange) -> Vec<Bytes> {
        let classes = self.0.classes();
        let spans = classes.spans_in(range).filter(|span| span.owner.class.storage == Storage::Memory);
        let mut prefixes: Vec<Bytes> = spans.map(|span| span.owner.prefix.clone()).collect();
        prefixes.sort_unstable();
        prefixes.dedup();
        prefixes
    }

    /// Returns true if all keys of `range` are in the memory tier, so that it cannot be watched or read in a snapshot.
    #[doc(hidden)]
    pub fn is_only_memory(&self, range: &KeyRange) -> bool {
        self.0.check_not_only_memory("snapshots", range).is_err()
    }

    /// Executes operations on keys of the memory tier, in order and independently of each other. Consecutive operations
    /// of one shard share a request, and thus a leadership check. Returns one result per operation.
    #[doc(hidden)]
    pub async fn memory_pipeline(&self, operations: &[Operation]) -> Vec<Result<MemoryOutcome, Error>> {
        let mut outcomes = Vec::with_capacity(operations.len());
        self.memory_pipeline_with(operations, |outcome| outcomes.push(outcome)).await;
        outcomes
    }

    /// Like [`Client::memory_pipeline`], but passes on the results of each response before it sends the next request,
    /// so that the caller can bound the memory of the values that it keeps.
    #[doc(hidden)]
    pub async fn memory_pipeline_with(
        &self,
        operations: &[Operation],
        mut deliver: impl FnMut(Result<MemoryOutcome, Error>),
    ) {
        let convert = |operation: &Operation, result: WriteResult| {
            deliver(result.and_then(|executed| match executed {
                Some((node, result)) => outcome(node, operation, result),
                None => Ok(MemoryOutcome::OnDisk),
            }));
        };
        self.0.execute_each(operations, convert).await;
    }
}

impl Cluster {
    pub(crate) fn is_in_memory(&self, key: &Key) -> bool {
        self.classes().of(key).storage == Storage::Memory
    }

    /// Refuses a range that has only keys of the memory tier. `what` names the feature, in the plural.
    pub(crate) fn check_not_only_memory(&self, what: &str, range: &KeyRange) -> Result<(), Error> {
        let classes = self.classes();
        let (mut covered_upto, mut prefix) = (&range.start, None);
        for span in classes.spans_in(range) {
            if span.owner.class.storage != Storage::Memory || span.range.start > *covered_upto {
                return Ok(());
            }
            prefix.get_or_insert(&span.owner.prefix);
            covered_upto = span.range.end.as_ref().unwrap_or(covered_upto);
        }
        match prefix.filter(|_| range.end.as_ref().is_some_and(|end| end <= covered_upto)) {
            Some(prefix) => Err(self.refusal(unsupported(what, prefix))),
            None => Ok(()),
        }
    }

    /// The error for a request that the metadata, as the nearest member has reported it, does not allow.
    pub(crate) fn refusal(&self, message: String) -> Error {
        let node = self.nearest_member().unwrap_or(NodeId(0));
        Error::Invalid(Cause::Failure { node, code: FailureCode::FailureInvalid, message })
    }

    /// Like [`Cluster::write`], for the memory tier. Returns `None` if the shard is not in that tier. Of several
    /// operations, a leading part may be applied; they must be puts and deletes without conditions.
    #[compile_once]
    pub(crate) async fn write_to_memory(
        &self,
        operations: &[Operation],
    ) -> Result<Option<WriteOutcome>, Error> {
        let is_blind =
            |it: &Operation| it.condition.is_none() && !matches!(it.change, Some(Change::Increment(_)));
        if operations.len() > 1 && !operations.iter().all(is_blind) {
            let classes = self.classes();
            let prefix =
                classes.find(&Key::from_internal(operations[0].key.clone())?).map(|it| &it.prefix[..]);
            return Err(self.refusal(unsupported("transactions", prefix.unwrap_or_default())));
        }
        let executed = match operations {
            // A write with an identity from a gateway's caller needs its own request.
            [operation] if operation.condition.is_none() && self.write_id.is_none() => {
                self.write_combined(operation).await?.map(|(node, result)| (node, vec![result]))
            }
            _ => self.execute_in_memory(operations, true).await?,
        };
        let Some((node, executed)) = executed else { return Ok(None) };
        let (mut stamp, mut results) = (Timestamp::ZERO, Vec::with_capacity(executed.len()));
        for result in executed {
            match result.status() {
                MemoryStatus::Done => {
                    stamp = Timestamp(result.stamp);
                    results.push(wire::Result {
                        existed: result.existed,
                        number: result.number,
                        found: None,
                    });
                }
                // The caller sends the refused operation again, and then gets its error.
                _ if !results.is_empty() => break,
                MemoryStatus::ConditionFailed if !result.value_left_out => {
                    let (present, stamp, value) = (result.existed, result.stamp, result.value);
                    let failed = wire::ConditionFailed { present, stamp, value, ..Default::default() };
                    return Ok(Some(WriteOutcome::ConditionFailed(failed)));
                }
                status => return Err(error_of(node, &operations[0], status)),
            }
        }
        Ok(Some(WriteOutcome::Applied { stamp, results }))
    }

    /// Executes a write, in one request with the concurrent writes to its shard if there are any.
    async fn write_combined(&self, operation: &Operation) -> WriteResult {
        let key = Key::from_internal(operation.key.clone())?;
        let shard = self.map().route(&key).map_or(ShardId::META, |route| route.shard);
        let queues = self.queues.memory_writes.get_or_init(Arc::default);
        let entry = match operation.encoded_len() > SHARED_WRITE_MAX_BYTES {
            true => Entry::Direct(None),
            false => queues.enter(shard, || operation.clone()),
        };
        let (mut write, sender) = match entry {
            Entry::Queued(write, sender) => (write, sender),
            Entry::Direct(_guard) => {
                let executed = self.execute_in_memory(std::slice::from_ref(operation), true).await?;
                return Ok(executed.map(|(node, mut results)| (node, results.swap_remove(0))));
            }
        };
        if let Some(sender) = sender {
            self.exec.spawn(self.with_context(self.context).send_queued(sender));
        }
        if let Ok(Ok(result)) = timeout(self.timeout, &mut write.result).await {
            return result;
        }
        if queues.withdraw(shard, write) {
            return Err(Error::TimedOut(Cause::WindowFull));
        }
        let (who, waited_ms) = (format!("shard {shard}"), self.timeout.as_millis() as u64);
        Err(Error::Unknown(Cause::NoAnswer { who, waited_ms }))
    }

    #[compile_once]
    async fn send_queued(self, mut sender: Sender<Operation>) {
        while let Some((operations, callers)) = sender.next_batch() {
            let mut callers = callers.into_iter();
            let respond = |_: &Operation, result: WriteResult| {
                // The caller may have timed out.
                let _ = callers.next().expect("each operation has one result").send(result);
            };
            self.execute_each(&operations, respond).await;
        }
    }

    /// Executes operations in order and independently of each other, and delivers one result for each.
    async fn execute_each(&self, operations: &[Operation], mut deliver: impl FnMut(&Operation, WriteResult)) {
        let (mut rest, mut is_alone) = (operations, false);
        while !rest.is_empty() {
            let run = &rest[..if is_alone { 1 } else { self.leading_run(rest) }];
            let mut done = run.len();
            match self.execute_in_memory(run, false).await {
                Ok(Some((node, results))) => {
                    done = results.len();
                    run.iter().zip(results).for_each(|(it, result)| deliver(it, Ok(Some((node, result)))));
                }
                Ok(None) => run.iter().for_each(|it| deliver(it, Ok(None))),
                // One operation is at fault, and must not fail its neighbours.
                Err(Error::Invalid(_) | Error::Forbidden(_)) if run.len() > 1 => (done, is_alone) = (0, true),
                Err(error) => run.iter().for_each(|it| deliver(it, Err(error.clone()))),
            }
            rest = &rest[done..];
        }
    }

    /// The number of leading operations that belong to one shard and fit into one request. They also have one class,
    /// because the node applies the class of the first key, and a new class shares a shard until that is split.
    fn leading_run(&self, operations: &[Operation]) -> usize {
        let map = self.map();
        let route = Key::from_internal(operations[0].key.clone()).ok().and_then(|key| map.route(&key));
        let (classes, mut bytes) = (self.classes(), 0);
        let class = classes.of_stored(&operations[0].key);
        let fits = |operation: &&Operation| {
            bytes += operation.encoded_len();
            bytes <= REQUEST_BYTES
                && route.is_some_and(|route| route.range.contains_stored(&operation.key))
                && classes.of_stored(&operation.key) == class
        };
        operations.iter().take(knob(Knob::BatchOperations, OPERATIONS_MAX)).take_while(fits).count().max(1)
    }

    /// Executes at least the first operation, at most once. Returns `None` if its shard is not in the memory tier.
    async fn execute_in_memory(
        &self,
        operations: &[Operation],
        stop_when_full: bool,
    ) -> Result<Option<(NodeId, Vec<MemoryResult>)>, Error> {
        let first = Key::from_internal(operations[0].key.clone())?;
        let mut head = MemoryRequest { stop_when_full, ..MemoryRequest::default() };
        if operations.iter().all(|it| matches!(it.change, Some(Change::Get(_) | Change::Check(_)))) {
            let mut retry = Retry::new(RetryKind::Read, self.timeout);
            let (node, response) = self.call_table(&mut retry, &first, &head, operations).await?;
            return Ok((response.verdict() == MemoryVerdict::Executed).then_some((node, response.results)));
        }
        let mut retry = self.write_retry(|| operations.iter().map(Message::encoded_len).sum());
        let (identity, _ticket) = self.identity(&mut retry, &first).await?;
        // A retry that a gateway's caller has sent names no table, so it can only find the results of an earlier attempt.
        if !retry.in_doubt() {
            let known =
                self.map().route(&first).and_then(|route| self.tables.lock().get(&route.shard).copied());
            (head.table, head.seen) = match known {
                Some(known) => known,
                // A separate request, so that a lost response does not put the write in doubt.
                None => {
                    let mut lookup = Retry::new(RetryKind::Read, self.timeout);
                    let (_, response) = self.call_table(&mut lookup, &first, &head, &[]).await?;
                    if response.verdict() == MemoryVerdict::OnDisk {
                        return Ok(None);
                    }
                    (response.table, response.clock)
                }
            };
        }
        head.identity = Some(identity);
        loop {
            let (node, response) = self.call_table(&mut retry, &first, &head, operations).await?;
            match response.verdict() {
                MemoryVerdict::Executed => return Ok(Some((node, response.results))),
                _ if retry.in_doubt() => {
                    let message =
                        "the memory tier has lost its record of the write, which got no response".to_owned();
                    return Err(Error::Unknown(Cause::Failure {
                        node,
                        code: FailureCode::FailureUnknown,
                        message,
                    }));
                }
                MemoryVerdict::OnDisk => return Ok(None),
                MemoryVerdict::Outdated if head.table == response.table => retry.back_off(&self.rng).await,
                MemoryVerdict::Outdated => {}
            }
            (head.table, head.seen) = (response.table, response.clock);
        }
    }

    /// Sends the operations that belong to the shard of `first` to its leader, and remembers the shard's table.
    #[compile_once]
    async fn call_table(
        &self,
        retry: &mut Retry,
        first: &Key,
        head: &MemoryRequest,
        operations: &[Operation],
    ) -> Result<(NodeId, MemoryReply), Error> {
        let make_request = |route: &Route| {
            let inside =
                operations.iter().take_while(|operation| route.range.contains_stored(&operation.key));
            let (shard, operations) = (route.shard.0, inside.cloned().collect());
            request::Body::Memory(MemoryRequest { shard, operations, ..*head })
        };
        let ShardResponse { node, route, body, .. } = self
            .call_shard(retry, ReplicaChoice::Leader, |map| map.route(first).cloned(), make_request)
            .await?;
        let is_valid = |response: &MemoryReply| {
            let at_least = usize::from(response.verdict() == MemoryVerdict::Executed).min(operations.len());
            (at_least..=operations.len()).contains(&response.results.len())
        };
        let response = match body {
            reply::Body::Memory(response) if is_valid(&response) => response,
            _ => return Err(Error::Unknown(Cause::Garbled { node, what: "it does not match the request" })),
        };
        if response.verdict() == MemoryVerdict::OnDisk {
            if response.map_version > self.map().version {
                // If this fails, the next write asks the memory tier once more.
                let _ = self.fetch_map(response.map_version, Some(node), retry.deadline()).await;
            }
            return Ok((node, response));
        }
        let mut tables = self.tables.lock();
        if tables.insert(route.shard, (response.table, response.clock)).is_none() {
            let map = self.map();
            tables.retain(|shard, _| map.shard(*shard).is_some());
        }
        Ok((node, response))
    }
}

fn outcome(node: NodeId, operation: &Operation, result: MemoryResult) -> Result<MemoryOutcome, Error> {
    let (status, stamp) = (result.status(), Timestamp(result.stamp));
    let MemoryResult { existed, number, value, expires_at_ms, value_left_out, .. } = result;
    let found =
        existed.then(|| Value { value, stamp, expires_at_ms: Some(expires_at_ms).filter(|at| *at != 0) });
    match (status, &operation.change) {
        (MemoryStatus::Done, Some(Change::Get(_))) if value_left_out => {
            let message = "the response was lost, and the key has changed since it was read".to_owned();
            Err(Error::TimedOut(Cause::Failure { node, code: FailureCode::FailureTimeout, message }))
        }
        (MemoryStatus::Done, Some(Change::Get(_))) => Ok(MemoryOutcome::Read(found)),
        (MemoryStatus::Done, _) => Ok(MemoryOutcome::Written { stamp, existed, number }),
        (MemoryStatus::ConditionFailed, _) if !value_left_out => Ok(MemoryOutcome::ConditionFailed(found)),
        (status, _) => Err(error_of(node, operation, status)),
    }
}

/// The error for an operation that has no usable result.
fn error_of(node: NodeId, operation: &Operation, status: MemoryStatus) -> Error {
    let failure = |code, message: &str| Cause::Failure { node, code, message: message.to_owned() };
    match status {
        MemoryStatus::NotANumber => Error::Invalid(Cause::Refused { node, reason: Refusal::NotANumber }),
        MemoryStatus::Overflow => Error::Invalid(Cause::Refused { node, reason: Refusal::Overflow }),
        MemoryStatus::BoundExceeded => Error::bound_exceeded(operation.key.clone()),
        MemoryStatus::Full => Error::Full(failure(FailureCode::FailureFull, MEMORY_FULL)),
        MemoryStatus::TooLarge => Error::Invalid(failure(
            FailureCode::FailureTooLarge,
            "the value is larger than the memory of its shard; raise the `max` of its class",
        )),
        MemoryStatus::Done | MemoryStatus::ConditionFailed => {
            Error::Unknown(Cause::FailedAfterDoubt { node })
        }
    }
}

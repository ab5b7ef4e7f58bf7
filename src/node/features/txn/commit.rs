//! The coordinator's side of two-phase commit.
//!
//! A commit continues even if its client stops waiting. If the coordinator crashes, the requests that
//! encounter its locks resolve them ([`super::lock_resolver`]).

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyError, KeyRange};
use nodenomad_model::shard::evaluate::{committed_at, condition_holds};
use nodenomad_model::shard::layers;
use nodenomad_model::shard::txn::{COMMIT_LIMIT_MS, TxnId, UnresolvedParts};
use nodenomad_model::wire::{
    self, Identity, Operation, Outcome, Owner, ReadSetEntry, Refusal, Span, Step, Transaction, outcome,
    read_set_entry, step,
};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::CommitRequest;
use nodenomad_replication::stages;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::TxnCoordinator;
use super::error::CommitError;
use super::fence::OUTDATED_RULES;
use super::indexing::{hide_index_entries, indexed_by};
use super::lock_resolver;
use super::parts::{PartitionedTxn, TxnPart, is_single_part, partition, primary_key};
use super::route::RouteError;

/// Maximum duration of a commit, regardless of the client's timeout.
pub const COMMIT_TIMEOUT: Duration = Duration::from_millis(COMMIT_LIMIT_MS);
/// Maximum total encoded size of the transactions that one node coordinates at a time, in KiB. The limit is
/// needed because commits continue after their clients disconnect.
pub const IN_PROGRESS_MAX_KIB: usize = 256 << 10;
/// A transaction of at least this size may take so long that the coordinator sends heartbeats to its primary
/// shard.
const HEARTBEAT_THRESHOLD_KIB: u32 = 512;
/// Maximum size of one transaction's prepare requests in flight, in KiB. Other writes queue behind them.
const PREPARING_MAX_KIB: usize = 8 << 10;
/// Minimum time allowed for aborting a transaction, even after the commit deadline has passed.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the coordinator tries to release locks after the decision. After that, other nodes resolve them.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for an updated shard map before retrying.
const SHARD_MAP_BACKOFF: Duration = Duration::from_millis(20);

/// The state of one commit in progress.
struct Commit {
    coordinator: TxnCoordinator,
    identity: Identity,
    primary: Key,
    deadline: Instant,
    /// The ID of the transaction's turn, or 0.
    turn: u64,
    /// Whether the transaction has conditions, and therefore two branches.
    has_branches: bool,
    /// Whether a condition was found to be false before any lock was taken, which selects the `otherwise`
    /// branch.
    otherwise: bool,
}

impl TxnCoordinator {
    /// Commits a transaction, or returns why it was not committed. For a retried request, returns the outcome
    /// of the original attempt.
    pub async fn commit(&self, request: CommitRequest, turn: u64) -> Result<Outcome, CommitError> {
        let (identity, mut txn) =
            (request.identity.unwrap_or_default(), request.transaction.unwrap_or_default());
        if planted(Bug::ThereIsUnchanged) {
            txn.relies_on.iter_mut().for_each(|dependency| dependency.there = false);
        }
        let Some(primary) = primary_key(&txn).transpose()? else {
            // An empty transaction has nothing to decide.
            return Ok(applied(txn.snapshot, wire::Applied::default()));
        };
        let kib = txn.encoded_len().div_ceil(1024).max(1) as u32;
        let permit = self.memory_budget.clone().try_acquire_many_owned(kib);
        let permit = permit.map_err(|_| {
            CommitError::NotDone("this node has too many transactions in progress".to_owned())
        })?;
        let (operations, first_key) = ([txn.then.len(), txn.otherwise.len()], primary.clone());
        let commit = Commit {
            coordinator: self.clone(),
            identity,
            primary,
            deadline: Instant::now() + COMMIT_TIMEOUT,
            turn: if turn != 0 && self.has_turns() { turn } else { 0 },
            has_branches: !txn.conditions.is_empty(),
            otherwise: false,
        };
        let run = move || async move {
            let _permit = permit;
            if request.again && !planted(Bug::RepeatCarriedOut) {
                return commit.client_response(commit.abort().await?);
            }
            let (id, primary, coordinator) =
                (commit.id(), commit.primary.clone(), commit.coordinator.clone());
            let result = match kib < HEARTBEAT_THRESHOLD_KIB {
                true => commit.execute(txn).await,
                false => Box::pin(coordinator.with_heartbeats(id, &primary, commit.execute(txn))).await,
            };
            coordinator.traces.record_outcome(id, &result);
            result
        };
        // Run in a separate task, so that the commit finishes even if the caller is cancelled.
        let timeline = stages::current();
        let task = self.deps.exec.spawn(async move {
            let recorded = pin!(stages::record(timeline, run()));
            stages::finish(recorded).await
        });
        let (mut result, continued) = task.await.map_err(|error| CommitError::Unknown(error.to_string()))?;
        stages::update(|timeline| *timeline = continued);
        if let Ok(outcome) = &mut result {
            hide_index_entries(outcome, operations, &first_key);
            if refusal(outcome) == Some(Refusal::Forgotten) {
                Box::pin(self.refresh_reply_timestamp(&first_key)).await;
            }
        }
        result
    }
}

impl Commit {
    async fn execute(mut self, mut txn: Transaction) -> Result<Outcome, CommitError> {
        let rules = self.coordinator.deps.view.current();
        let is_backfill = txn.fence.as_ref().is_some_and(|claim| claim.owner() == Owner::Indexer);
        txn.fence = self.coordinator.admit(&rules, [&txn.then, &txn.otherwise], txn.fence.as_deref()).await?;
        let is_indexed = |operation: &Operation| indexed_by(&rules.schemas, operation, is_backfill).is_some();
        let has_index = txn.then.iter().chain(&txn.otherwise).any(is_indexed);
        let is_layered = layers::is_layered(&txn);
        if is_layered && (has_index || !is_single_part(&rules.map, &txn, &self.primary)?) {
            let why = "a transaction that writes a key twice must fit in one log entry, and change no index";
            return Err(CommitError::Rejected(why.to_owned()));
        }
        if has_index {
            if !txn.conditions.is_empty() {
                txn = self.choose_branch(txn).await?;
            }
            let added = self.coordinator.add_index_entries(&rules, &mut txn, is_backfill, self.deadline);
            if let Some(conflict) = Box::pin(added).await? {
                return Ok(conflict);
            }
        }
        let mut locked = None;
        while Instant::now() < self.deadline {
            let cluster = self.coordinator.deps.view.current();
            if is_single_part(&cluster.map, &txn, &self.primary)? {
                let outcome = self.decide(txn.clone(), (0, 0), Vec::new()).await?;
                if !should_reroute(&outcome) {
                    return self.client_response(outcome);
                }
            } else if is_layered {
                // The shard has split. Only an abort shows that no earlier `Decide` commits.
                return self.client_response(self.abort().await?);
            } else {
                if !txn.conditions.is_empty() {
                    txn = self.choose_branch(txn).await?;
                }
                if let Some(parts) = partition(&cluster.map, &txn, &self.primary)? {
                    if let Some(outcome) = self.commit_two_phase(&parts, txn.then.len()).await? {
                        return self.prefer_conflict(outcome, txn).await;
                    }
                    locked = Some(parts);
                }
            }
            // Keys are moving between shards, and the shard map will reflect that soon.
            sleep(SHARD_MAP_BACKOFF).await;
        }
        let why = RouteError::NotExecuted("the transaction's keys kept moving between shards".to_owned());
        match locked {
            Some(parts) => self.roll_back(&parts, Err(why)).await,
            None => Err(why.into()),
        }
    }

    /// A `Prepare` can find a bound exceeded before other shards have validated their reads. If those have changed, the
    /// transaction might no longer make that addition, so it must run again.
    async fn prefer_conflict(&self, outcome: Outcome, txn: Transaction) -> Result<Outcome, CommitError> {
        if txn.relies_on.is_empty() || !matches!(outcome.kind, Some(outcome::Kind::BoundExceeded(_))) {
            return Ok(outcome);
        }
        let reads = Transaction { then: Vec::new(), ..txn };
        let validated = Box::pin(self.coordinator.validate(&reads, self.deadline)).await?;
        Ok(if matches!(validated.kind, Some(outcome::Kind::Conflict(_))) { validated } else { outcome })
    }

    fn id(&self) -> TxnId {
        TxnId::of(&self.identity)
    }

    /// Selects the branch when no single shard can evaluate all conditions. The keys of the conditions are
    /// added to the transaction's read set.
    async fn choose_branch(&mut self, txn: Transaction) -> Result<Transaction, CommitError> {
        let at = match txn.snapshot {
            0 => {
                let key = |operation: &Operation| Key::from_internal(operation.key.clone());
                let keys = txn.conditions.iter().map(|operation| Ok(KeyRange::of(&key(operation)?)));
                self.coordinator.fresh_timestamp(&keys.collect::<Result<Vec<_>, KeyError>>()?).await
            }
            at => Some(Timestamp(at)),
        };
        let at = at.ok_or_else(|| {
            CommitError::NotDone("too few nodes responded to obtain a read timestamp".to_owned())
        })?;
        let mut relies_on = txn.relies_on;
        for operation in &txn.conditions {
            let key = Key::from_internal(operation.key.clone())?;
            let found = self.coordinator.read(&key, at, self.deadline).await;
            let found = found.map_err(|error| CommitError::NotDone(error.to_string()))?;
            let ends_at_ms = found.as_ref().and_then(|found| found.expires_at).map_or(0, Timestamp::ms);
            let what = Some(read_set_entry::What::Key(operation.key.clone()));
            relies_on.push(ReadSetEntry { what, there: false, ends_at_ms });
            self.otherwise |= !condition_holds(operation.condition.as_ref(), found.as_ref());
        }
        let then = if self.otherwise { txn.otherwise } else { txn.then };
        Ok(Transaction { snapshot: at.0, relies_on, then, fence: txn.fence, ..Transaction::default() })
    }

    /// Runs two-phase commit. Returns `None` if keys have moved to another shard. In that case the locks stay
    /// in place, and the retry finds them.
    async fn commit_two_phase(
        &self,
        parts: &PartitionedTxn,
        operations: usize,
    ) -> Result<Option<Outcome>, CommitError> {
        let window = Semaphore::new(PREPARING_MAX_KIB);
        let prepared =
            join_all(parts.others.iter().map(|(key, part)| self.prepare(key, part, &window))).await;
        let (mut above, mut ends_at_ms, mut results) = (0, 0, vec![wire::Result::default(); operations]);
        let mut keys_moved = false;
        for ((_, part), outcome) in parts.others.iter().zip(prepared) {
            match outcome {
                Ok(Outcome { stamp, kind: Some(outcome::Kind::Prepared(prepared)) }) => {
                    above = above.max(stamp);
                    ends_at_ms = earlier(ends_at_ms, prepared.ends_at_ms);
                    scatter_results(&mut results, part, prepared.results);
                }
                Ok(outcome) if should_reroute(&outcome) => keys_moved = true,
                why => {
                    let why = why.map(|outcome| remap_operation_index(outcome, part));
                    return self.roll_back(parts, why).await.map(Some);
                }
            }
        }
        if keys_moved {
            return Ok(None);
        }
        let last = parts.last.transaction.clone();
        let outcome = match self.decide(last, (above, ends_at_ms), parts.spans()).await {
            Ok(outcome) if should_reroute(&outcome) => return Ok(None),
            Ok(outcome) if is_decided(&outcome) => outcome,
            // A delayed duplicate of `Decide` could still commit the transaction.
            why => return self.roll_back(parts, why).await.map(Some),
        };
        self.release_locks(parts, committed_at(&outcome));
        let mut outcome = remap_operation_index(self.client_response(outcome)?, &parts.last);
        if let Some(outcome::Kind::Applied(applied)) = &mut outcome.kind
            && !applied.results_left_out
        {
            scatter_results(&mut results, &parts.last, std::mem::take(&mut applied.results));
            applied.results = results;
        }
        Ok(Some(outcome))
    }

    async fn prepare(&self, key: &Key, part: &TxnPart, window: &Semaphore) -> Result<Outcome, RouteError> {
        let _permit = window.acquire_many((part.bytes >> 10).min(PREPARING_MAX_KIB) as u32).await;
        let (part, primary) = (Some(part.transaction.clone()), self.primary.to_bytes());
        let prepare = step::Kind::Prepare(wire::Prepare { part, home: primary });
        let step = Step { identity: Some(self.identity), kind: Some(prepare) };
        let _sent = self.coordinator.traces.track_step(self.id(), key);
        self.coordinator.step_in_turn(key, step, self.turn, self.deadline).await
    }

    async fn decide(
        &self,
        part: Transaction,
        (above, ends_at_ms): (u64, u64),
        others: Vec<Span>,
    ) -> Result<Outcome, RouteError> {
        let (primary, otherwise) = (self.primary.to_bytes(), self.otherwise);
        let decide = wire::Decide { part: Some(part), home: primary, above, ends_at_ms, others, otherwise };
        let step = Step { identity: Some(self.identity), kind: Some(step::Kind::Decide(decide)) };
        let _sent = self.coordinator.traces.track_step(self.id(), &self.primary);
        self.coordinator.step_in_turn(&self.primary, step, self.turn, self.deadline).await
    }

    /// Permanently aborts the transaction unless it is already decided, and returns its outcome.
    async fn abort(&self) -> Result<Outcome, CommitError> {
        let deadline = self.deadline.max(Instant::now() + ABORT_TIMEOUT);
        let ended = self.coordinator.abort(self.id(), &self.primary, deadline).await;
        ended.map_err(|error| CommitError::Unknown(error.to_string()))
    }

    /// Permanently aborts the transaction, releases its locks and returns the reason. If a duplicate request
    /// has already committed the transaction, returns that outcome instead.
    async fn roll_back(
        &self,
        parts: &PartitionedTxn,
        why: Result<Outcome, RouteError>,
    ) -> Result<Outcome, CommitError> {
        let ended = self.abort().await?;
        self.release_locks(parts, committed_at(&ended));
        if committed_at(&ended).is_some() || refusal(&ended) == Some(Refusal::Forgotten) {
            return self.client_response(ended);
        }
        let why = why.map_err(|error| match error {
            RouteError::Full => CommitError::Full,
            error => CommitError::NotDone(error.to_string()),
        })?;
        match refusal(&why) {
            // The primary shard has a record of the transaction, so it was definitely not committed.
            Some(Refusal::Forgotten | Refusal::Superseded) => Ok(ended),
            _ => self.client_response(why),
        }
    }

    /// Converts an outcome into the response for the client.
    fn client_response(&self, outcome: Outcome) -> Result<Outcome, CommitError> {
        match &outcome.kind {
            // The commit timestamp is known, but the branch that was taken is no longer known.
            Some(outcome::Kind::Ended(ended)) if ended.committed_at != 0 && self.has_branches => {
                let forgotten = wire::Refused { reason: Refusal::Forgotten.into(), epoch: 0 };
                Ok(Outcome { stamp: 0, kind: Some(outcome::Kind::Refused(forgotten)) })
            }
            Some(outcome::Kind::Ended(ended)) if ended.committed_at != 0 => {
                let kept = wire::Applied { results_left_out: true, ..Default::default() };
                Ok(applied(ended.committed_at, kept))
            }
            _ if refusal(&outcome) == Some(Refusal::Fenced) => {
                Err(CommitError::NotDone(OUTDATED_RULES.to_owned()))
            }
            _ if refusal(&outcome) == Some(Refusal::TooMany) => {
                Err(CommitError::NotDone("a shard has too many transactions in progress".to_owned()))
            }
            _ => Ok(outcome),
        }
    }

    /// Releases the transaction's locks in the background.
    fn release_locks(&self, parts: &PartitionedTxn, committed_at: Option<Timestamp>) {
        let others = parts.spans();
        if others.is_empty() {
            return;
        }
        let (coordinator, id, primary) = (self.coordinator.clone(), self.id(), self.primary.clone());
        self.coordinator.deps.exec.spawn(async move {
            let deadline = Instant::now() + RESOLVE_TIMEOUT;
            let released = match committed_at {
                Some(at) => coordinator.finish(id, at, &UnresolvedParts { home: primary, others }, deadline).await,
                None => {
                    let released = others.iter().map(|span| coordinator.resolve_span(id, None, span, deadline));
                    join_all(released).await.into_iter().collect()
                }
            };
            if let Err(error) = released {
                tracing::debug!(transaction = %id, %error, "cannot release the transaction's locks; other nodes will resolve them");
            }
        });
    }
}

/// Creates the outcome of a commit at the given timestamp.
fn applied(stamp: u64, applied: wire::Applied) -> Outcome {
    Outcome { stamp, kind: Some(outcome::Kind::Applied(applied)) }
}

fn refusal(outcome: &Outcome) -> Option<Refusal> {
    match &outcome.kind {
        Some(outcome::Kind::Refused(refused)) => Some(refused.reason()),
        _ => None,
    }
}

fn should_reroute(outcome: &Outcome) -> bool {
    refusal(outcome).is_some_and(lock_resolver::should_reroute)
}

/// Whether this response to `Decide` means that the primary shard has recorded the outcome.
fn is_decided(outcome: &Outcome) -> bool {
    matches!(refusal(outcome), None | Some(Refusal::NotANumber | Refusal::Overflow))
}

/// Returns the earlier of two expiry times, where 0 means no expiry.
fn earlier(one: u64, other: u64) -> u64 {
    if one == 0 || other != 0 && other < one { other } else { one }
}

/// Stores the results of a part at the positions of its operations in the whole transaction.
fn scatter_results(results: &mut [wire::Result], part: &TxnPart, found: Vec<wire::Result>) {
    for (index, result) in part.indexes.iter().zip(found) {
        results[*index] = result;
    }
}

/// Translates the operation index in an outcome from an index in the part to an index in the whole
/// transaction.
fn remap_operation_index(mut outcome: Outcome, part: &TxnPart) -> Outcome {
    if let Some(outcome::Kind::ConditionFailed(failed)) = &mut outcome.kind
        && let Some(index) = part.indexes.get(failed.operation as usize)
    {
        failed.operation = *index as u32;
    }
    outcome
}

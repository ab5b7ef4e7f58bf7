//! Carrying out what a client commits: the coordinator.
//!
//! It goes on when its client no longer waits. If it dies, whoever meets its locks ends them
//! ([`super::settle`]).

use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use nodenomad_model::evaluate::{committed_at, holds};
use nodenomad_model::key::{Key, KeyError, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{COMMIT_LIMIT_MS, Open, TxnId};
use nodenomad_model::wire::{
    self, Identity, Operation, Outcome, Refusal, Reliance, Span, Step, Transaction, outcome, reliance, step,
};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::CommitRequest;

use super::Transactions;
use super::parts::{Part, Parts, cut, home_of, is_one};
use super::route::AskError;
use super::settle;

/// How long a commit may take, whatever its client says.
pub const COMMIT_LIMIT: Duration = Duration::from_millis(COMMIT_LIMIT_MS);
/// Transactions that one node carries out at a time, in KiB of what they say: their clients may be gone.
pub(super) const UNDER_WAY_MAX_KIB: usize = 256 << 10;
/// From this size on a transaction may take so long that its home is sent heartbeats.
const LARGE_KIB: u32 = 512;
/// Parts of one transaction that are on their way at once, in KiB: other writes queue up behind them.
const PREPARING_MAX_KIB: usize = 8 << 10;
/// How long it may take after the limit to find out that nothing will come of it.
const LAST_LIMIT: Duration = Duration::from_secs(2);
/// How long locks may take to be freed once it is decided; after that others see to it.
const FINISH_LIMIT: Duration = Duration::from_secs(10);
/// How long to wait for a map that says who has which keys.
const MAP_PAUSE: Duration = Duration::from_millis(20);

/// Why there is no outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CommitError {
    #[error("nothing changed: {0}")]
    NotDone(String),
    #[error("nobody can say how it came out: {0}")]
    Unknown(String),
    #[error("there is no room on the disk of the node that leads the shard")]
    Full,
    #[error(transparent)]
    Key(#[from] nodenomad_model::key::KeyError),
}

impl From<AskError> for CommitError {
    fn from(error: AskError) -> CommitError {
        match error {
            AskError::NotAsked(why) => CommitError::NotDone(why),
            AskError::Unknown(why) => CommitError::Unknown(why),
            AskError::Full => CommitError::Full,
        }
    }
}

/// One transaction that is being carried out.
struct Commit {
    transactions: Transactions,
    identity: Identity,
    home: Key,
    deadline: Instant,
    /// There are conditions, and so two branches.
    has_branches: bool,
    /// A condition did not hold, which was found out before anything was locked.
    otherwise: bool,
}

impl Transactions {
    /// Commits a transaction, or finds out why not; of one that was sent before, what became of it.
    pub async fn commit(&self, request: CommitRequest) -> Result<Outcome, CommitError> {
        let (identity, mut whole) =
            (request.identity.unwrap_or_default(), request.transaction.unwrap_or_default());
        if planted(Bug::ThereIsUnchanged) {
            whole.relies_on.iter_mut().for_each(|relied| relied.there = false);
        }
        let Some(home) = home_of(&whole).transpose()? else {
            // What was read is as of one moment: there is nothing to decide.
            return Ok(applied(whole.snapshot, wire::Applied::default()));
        };
        let kib = whole.encoded_len().div_ceil(1024).max(1) as u32;
        let room = self.room.clone().try_acquire_many_owned(kib);
        let room =
            room.map_err(|_| CommitError::NotDone("this node has too many to carry out".to_owned()))?;
        let commit = Commit {
            transactions: self.clone(),
            identity,
            home,
            deadline: Instant::now() + COMMIT_LIMIT,
            has_branches: !whole.conditions.is_empty(),
            otherwise: false,
        };
        // In a task of its own: what it has begun it is to end.
        let carried_out = self.parts.exec.spawn(async move {
            let _room = room;
            if request.again && !planted(Bug::RepeatCarriedOut) {
                return commit.told(commit.abort().await?);
            }
            let (id, home, transactions) = (commit.id(), commit.home.clone(), commit.transactions.clone());
            let told = match kib < LARGE_KIB {
                true => commit.carry_out(whole).await,
                false => Box::pin(transactions.with_heartbeats(id, &home, commit.carry_out(whole))).await,
            };
            transactions.traces.ended(id, &told);
            told
        });
        carried_out.await.unwrap_or_else(|error| Err(CommitError::Unknown(error.to_string())))
    }
}

impl Commit {
    async fn carry_out(mut self, mut whole: Transaction) -> Result<Outcome, CommitError> {
        let mut locked = None;
        while Instant::now() < self.deadline {
            let cluster = self.transactions.parts.view.now();
            if is_one(&cluster.map, &whole, &self.home)? {
                let outcome = self.decide(whole.clone(), (0, 0), Vec::new()).await?;
                if !is_elsewhere(&outcome) {
                    return self.told(outcome);
                }
            } else {
                if !whole.conditions.is_empty() {
                    whole = self.choose(whole).await?;
                }
                if let Some(parts) = cut(&cluster.map, &whole, &self.home)? {
                    if let Some(outcome) = self.in_parts(&parts, whole.then.len()).await? {
                        return Ok(outcome);
                    }
                    locked = Some(parts);
                }
            }
            // Keys are changing hands, and the map will say so soon.
            sleep(MAP_PAUSE).await;
        }
        let why = AskError::NotAsked("its keys were changing hands all the time".to_owned());
        match locked {
            Some(parts) => self.give_up(&parts, Err(why)).await,
            None => Err(why.into()),
        }
    }

    fn id(&self) -> TxnId {
        TxnId::of(&self.identity)
    }

    /// Which branch it is, where no shard could say so alone: from then on it relies on what that was found by.
    async fn choose(&mut self, whole: Transaction) -> Result<Transaction, CommitError> {
        let at = match whole.snapshot {
            0 => {
                let key = |operation: &Operation| Key::from_internal(operation.key.clone());
                let keys = whole.conditions.iter().map(|operation| Ok(KeyRange::of(&key(operation)?)));
                self.transactions.fresh_time(&keys.collect::<Result<Vec<_>, KeyError>>()?).await
            }
            at => Some(Timestamp(at)),
        };
        let at = at.ok_or_else(|| CommitError::NotDone("too few members tell the time".to_owned()))?;
        let mut relies_on = whole.relies_on;
        for operation in &whole.conditions {
            let key = Key::from_internal(operation.key.clone())?;
            let found = self.transactions.read(&key, at, self.deadline).await;
            let found = found.map_err(|error| CommitError::NotDone(error.to_string()))?;
            let ends_at_ms = found.as_ref().and_then(|found| found.expires_at).map_or(0, Timestamp::ms);
            let what = Some(reliance::What::Key(operation.key.clone()));
            relies_on.push(Reliance { what, there: false, ends_at_ms });
            self.otherwise |= !holds(operation.condition.as_ref(), found.as_ref());
        }
        let then = if self.otherwise { whole.otherwise } else { whole.then };
        Ok(Transaction { snapshot: at.0, relies_on, then, ..Transaction::default() })
    }

    /// `None`: by now the keys are elsewhere; what is locked stays so, and is found when it is tried again.
    async fn in_parts(&self, parts: &Parts, operations: usize) -> Result<Option<Outcome>, CommitError> {
        let window = Semaphore::new(PREPARING_MAX_KIB);
        let prepared =
            join_all(parts.others.iter().map(|(key, part)| self.prepare(key, part, &window))).await;
        let (mut above, mut ends_at_ms, mut results) = (0, 0, vec![wire::Result::default(); operations]);
        let mut is_elsewhere_now = false;
        for ((_, part), outcome) in parts.others.iter().zip(prepared) {
            match outcome {
                Ok(Outcome { stamp, kind: Some(outcome::Kind::Prepared(prepared)) }) => {
                    above = above.max(stamp);
                    ends_at_ms = earlier(ends_at_ms, prepared.ends_at_ms);
                    place(&mut results, part, prepared.results);
                }
                Ok(outcome) if is_elsewhere(&outcome) => is_elsewhere_now = true,
                why => {
                    let why = why.map(|outcome| in_place(outcome, part));
                    return self.give_up(parts, why).await.map(Some);
                }
            }
        }
        if is_elsewhere_now {
            return Ok(None);
        }
        let last = parts.last.transaction.clone();
        let outcome = match self.decide(last, (above, ends_at_ms), parts.spans()).await {
            Ok(outcome) if is_elsewhere(&outcome) => return Ok(None),
            Ok(outcome) if is_decided(&outcome) => outcome,
            // It may be decided still, by a copy that is late.
            why => return self.give_up(parts, why).await.map(Some),
        };
        self.free(parts, committed_at(&outcome));
        let mut outcome = in_place(self.told(outcome)?, &parts.last);
        if let Some(outcome::Kind::Applied(applied)) = &mut outcome.kind
            && !applied.results_left_out
        {
            place(&mut results, &parts.last, std::mem::take(&mut applied.results));
            applied.results = results;
        }
        Ok(Some(outcome))
    }

    async fn prepare(&self, key: &Key, part: &Part, window: &Semaphore) -> Result<Outcome, AskError> {
        let _turn = window.acquire_many((part.bytes >> 10).min(PREPARING_MAX_KIB) as u32).await;
        let (part, home) = (Some(part.transaction.clone()), self.home.to_bytes());
        let prepare = step::Kind::Prepare(wire::Prepare { part, home });
        let step = Step { identity: Some(self.identity), kind: Some(prepare) };
        let _sent = self.transactions.traces.send(self.id(), key);
        self.transactions.step(key, step, self.deadline).await
    }

    async fn decide(
        &self,
        part: Transaction,
        (above, ends_at_ms): (u64, u64),
        others: Vec<Span>,
    ) -> Result<Outcome, AskError> {
        let (home, otherwise) = (self.home.to_bytes(), self.otherwise);
        let decide = wire::Decide { part: Some(part), home, above, ends_at_ms, others, otherwise };
        let step = Step { identity: Some(self.identity), kind: Some(step::Kind::Decide(decide)) };
        let _sent = self.transactions.traces.send(self.id(), &self.home);
        self.transactions.step(&self.home, step, self.deadline).await
    }

    /// Has it aborted for good, unless it is decided: how it came out.
    async fn abort(&self) -> Result<Outcome, CommitError> {
        let deadline = self.deadline.max(Instant::now() + LAST_LIMIT);
        let ended = self.transactions.abort(self.id(), &self.home, deadline).await;
        ended.map_err(|error| CommitError::Unknown(error.to_string()))
    }

    /// Has it aborted for good, frees what it has locked and says why; unless another copy was committed.
    async fn give_up(&self, parts: &Parts, why: Result<Outcome, AskError>) -> Result<Outcome, CommitError> {
        let ended = self.abort().await?;
        self.free(parts, committed_at(&ended));
        if committed_at(&ended).is_some() || refusal(&ended) == Some(Refusal::Forgotten) {
            return self.told(ended);
        }
        let why = why.map_err(|error| match error {
            AskError::Full => CommitError::Full,
            error => CommitError::NotDone(error.to_string()),
        })?;
        match refusal(&why) {
            // Its home knows it, so it surely was not committed.
            Some(Refusal::Forgotten | Refusal::Superseded) => Ok(ended),
            _ => self.told(why),
        }
    }

    /// What the client is told of an outcome.
    fn told(&self, outcome: Outcome) -> Result<Outcome, CommitError> {
        match &outcome.kind {
            // It is known when, and not any more by which branch.
            Some(outcome::Kind::Ended(ended)) if ended.committed_at != 0 && self.has_branches => {
                let forgotten = wire::Refused { reason: Refusal::Forgotten.into(), epoch: 0 };
                Ok(Outcome { stamp: 0, kind: Some(outcome::Kind::Refused(forgotten)) })
            }
            Some(outcome::Kind::Ended(ended)) if ended.committed_at != 0 => {
                let kept = wire::Applied { results_left_out: true, ..Default::default() };
                Ok(applied(ended.committed_at, kept))
            }
            _ if refusal(&outcome) == Some(Refusal::TooMany) => {
                Err(CommitError::NotDone("a shard has too many transactions".to_owned()))
            }
            _ => Ok(outcome),
        }
    }

    /// Frees what is locked, behind.
    fn free(&self, parts: &Parts, committed_at: Option<Timestamp>) {
        let others = parts.spans();
        if others.is_empty() {
            return;
        }
        let (transactions, id, home) = (self.transactions.clone(), self.id(), self.home.clone());
        self.transactions.parts.exec.spawn(async move {
            let deadline = Instant::now() + FINISH_LIMIT;
            let freed = match committed_at {
                Some(at) => transactions.finish(id, at, &Open { home, others }, deadline).await,
                None => {
                    let freed = others.iter().map(|span| transactions.resolve_span(id, None, span, deadline));
                    join_all(freed).await.into_iter().collect()
                }
            };
            if let Err(error) = freed {
                tracing::debug!(transaction = %id, %error, "its locks are left to others");
            }
        });
    }
}

/// A commit at this timestamp.
fn applied(stamp: u64, applied: wire::Applied) -> Outcome {
    Outcome { stamp, kind: Some(outcome::Kind::Applied(applied)) }
}

fn refusal(outcome: &Outcome) -> Option<Refusal> {
    match &outcome.kind {
        Some(outcome::Kind::Refused(refused)) => Some(refused.reason()),
        _ => None,
    }
}

fn is_elsewhere(outcome: &Outcome) -> bool {
    refusal(outcome).is_some_and(settle::is_elsewhere)
}

/// True of what `Decide` is answered where the home has noted how it ended.
fn is_decided(outcome: &Outcome) -> bool {
    matches!(refusal(outcome), None | Some(Refusal::NotANumber | Refusal::Overflow))
}

fn earlier(one: u64, other: u64) -> u64 {
    if one == 0 || other != 0 && other < one { other } else { one }
}

fn place(results: &mut [wire::Result], part: &Part, found: Vec<wire::Result>) {
    for (place, result) in part.places.iter().zip(found) {
        results[*place] = result;
    }
}

/// The same, where an operation of the part is named as one of the whole.
fn in_place(mut outcome: Outcome, part: &Part) -> Outcome {
    if let Some(outcome::Kind::ConditionFailed(failed)) = &mut outcome.kind
        && let Some(place) = part.places.get(failed.operation as usize)
    {
        failed.operation = *place as u32;
    }
    outcome
}

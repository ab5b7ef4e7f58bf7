//! The operator's requests: the dead-letter queue, lost operations, and merge functions.
//!
//! A dead letter holds a user's data, so the caller also needs the permission for its key.

use bytes::Bytes;
use nodenomad_client::{Error, Txn};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::Class;
use nodenomad_net::wire::{
    AcceptResult, DeadLetter, DeadLetterReason, Failure, FailureCode, LaneOperation, MergeFunction,
    OutboxReply,
};
use prost::Message;

use crate::keys;
use crate::lane_file::LaneName;
use crate::merge::{self, MERGE_SOURCE_MAX_BYTES};
use crate::rows::{Need, Queue, Rows};
use crate::rules::{self, Done, Execution, Outcome};
use crate::state::Outbox;
use crate::transaction::{evaluate, failure, failure_of, result_of};

/// A page of dead letters ends after this many numbers, or once it has this many bytes.
const PAGE_NUMBERS: u64 = 1024;
const PAGE_BYTES: usize = 1 << 20;
/// The number of letters that are read at once.
const READ_LETTERS: u64 = 16;

fn read_letter(rows: &Rows, number: u64) -> Result<Option<DeadLetter>, Need> {
    Ok(rows.get(&keys::letter(number))?.and_then(|row| DeadLetter::decode(row.value).ok()))
}

/// Removes a letter, and moves the start of the queue past some of the letters that were removed before.
fn remove_letter(rows: &mut Rows, number: u64) -> Result<(), Need> {
    let queue = rows.queue()?;
    rows.set(keys::letter(number), None);
    let leading = queue.first..queue.next.min(queue.first + READ_LETTERS);
    rows.require(leading.clone().map(keys::letter))?;
    let is_used = |number: &u64| matches!(rows.get(&keys::letter(*number)), Ok(Some(_)));
    let first = leading.clone().find(is_used).unwrap_or(leading.end);
    if first != queue.first {
        rows.set_queue(Queue { first, ..queue });
    }
    Ok(())
}

impl Outbox {
    fn may_use(&self, user: Option<&str>, verb: Verb, letter: &DeadLetter) -> bool {
        let key = letter.write.as_ref().map(|write| &write.key);
        user.zip(key).is_none_or(|(user, key)| self.node.requests.user_is_permitted(user, verb, key))
    }

    async fn begin(&self) -> Result<Txn, Error> {
        let txn = self.client().await.begin();
        txn.snapshot_of(&[keys::all()]).await?;
        Ok(txn)
    }

    pub async fn dead_letters(&self, user: Option<&str>, from: u64) -> Result<OutboxReply, Error> {
        let (txn, mut rows) = (self.begin().await?, Rows::default());
        let queue = evaluate(&txn, self.node.exec, &mut rows, |rows| rows.queue()).await?;
        let (mut next, mut bytes, mut dead_letters) = (from.max(queue.first), 0, Vec::new());
        let end = queue.next.min(next.saturating_add(PAGE_NUMBERS));
        while next < end && bytes < PAGE_BYTES {
            let wanted: Vec<Key> = (next..end.min(next + READ_LETTERS)).map(keys::letter).collect();
            next += wanted.len() as u64;
            for row in txn.get_many(&wanted).await?.into_values().flatten() {
                bytes += row.value.value.len();
                let letter = DeadLetter::decode(row.value.value).ok();
                dead_letters.extend(letter.filter(|letter| self.may_use(user, Verb::Read, letter)));
            }
        }
        Ok(OutboxReply {
            dead_letters,
            number: if next < queue.next { next } else { 0 },
            ..OutboxReply::default()
        })
    }

    /// Removes a dead letter. With `apply`, its write is executed as an ordinary one, and the letter stays if that fails.
    pub async fn resolve_letter(
        &self,
        user: Option<&str>,
        number: u64,
        apply: bool,
    ) -> Result<AcceptResult, Failure> {
        let resolve = |txn| self.resolve_in(txn, user, number, apply);
        let (txn, outcome) = self.fenced_client().await.txn(resolve).await.map_err(failure_of)?;
        Ok(result_of(outcome?, txn.committed_at().unwrap_or_default()))
    }

    async fn resolve_in(
        &self,
        txn: Txn,
        user: Option<&str>,
        number: u64,
        apply: bool,
    ) -> Result<(Txn, Result<Outcome, Failure>), Error> {
        // The letter's key is not known yet. If a read of it is stale, the commit conflicts.
        let now_ms = txn.snapshot_of(&[keys::all()]).await?.at().ms().max(self.now_ms());
        let (classes, generation) = (self.node.view.current().map.classes().clone(), self.rng.number());
        let resolve = |rows: &mut Rows| {
            let Some(letter) = read_letter(rows, number)? else {
                return Ok(Err(failure(
                    FailureCode::FailureNotFound,
                    format!("dead letter {number} does not exist"),
                )));
            };
            if !self.may_use(user, Verb::Write, &letter) {
                let message =
                    format!("{} may not write the key of dead letter {number}", user.unwrap_or_default());
                return Ok(Err(failure(FailureCode::FailureForbidden, message)));
            }
            let mut outcome = Ok(Done::default());
            if apply {
                let Some(key) =
                    letter.write.as_ref().and_then(|write| Key::from_internal(write.key.clone()).ok())
                else {
                    let message =
                        format!("dead letter {number} reports lost writes, and has nothing to apply");
                    return Ok(Err(failure(FailureCode::FailureInvalid, message)));
                };
                let operation = LaneOperation { write: letter.write, ..LaneOperation::default() };
                let execution = Execution::ordinary(&operation, &key, classes.of(&key), self.id(), now_ms);
                outcome = rules::execute(rows, &Execution { generation, ..execution })?;
            }
            if outcome.is_ok() {
                rows.atomically(|rows| remove_letter(rows, number))?;
            }
            // The caller may lack the permission to read the result.
            Ok(Ok(outcome.map(|_| Done::default())))
        };
        let outcome = evaluate(&txn, self.node.exec, &mut Rows::default(), resolve).await?;
        Ok((txn, outcome))
    }

    /// The sequence number at which delivery of a lane can continue if its next operations are given up. Returns `None`
    /// unless they are corrupt here, or absent here and needed by a later lane.
    fn end_of_loss(&self, name: LaneName) -> Option<u64> {
        let lanes = self.lanes.lock();
        if let Some(lane) = lanes.all.get(&name).filter(|lane| !lane.is_empty()) {
            let state = lane.state.lock();
            let lost = state.pending.iter().take_while(|pending| pending.is_none()).count() as u64;
            return (lost > 0).then_some(state.delivered + lost);
        }
        let needed = lanes.of(name.node).filter(|lane| !lane.is_empty()).flat_map(|lane| &lane.header.after);
        needed.filter(|earlier| earlier.number == name.number).map(|earlier| earlier.length).max()
    }

    /// Advances a lane's progress row past its lost operations, and records the loss. Returns their number.
    pub async fn skip(&self, name: LaneName) -> Result<u64, Failure> {
        let end = self.end_of_loss(name).ok_or_else(|| {
            failure(
                FailureCode::FailureNotFound,
                format!("this node is not waiting for lost writes of lane {name}"),
            )
        })?;
        let skip = |txn| self.skip_in(txn, name, end);
        self.client().await.txn(skip).await.map_err(failure_of)
    }

    async fn skip_in(&self, txn: Txn, name: LaneName, end: u64) -> Result<u64, Error> {
        txn.snapshot_of(&[keys::all()]).await?;
        let count = end.saturating_sub(self.read_progress(&txn, name.node, &[name.number]).await?[0]);
        if count > 0 {
            let letter = DeadLetter {
                node: name.node,
                accepted_ms: self.now_ms(),
                reason: DeadLetterReason::DeadLost.into(),
                message: format!("lane {name} lost {count} of its writes"),
                ..DeadLetter::default()
            };
            let record = |rows: &mut Rows| rows.atomically(|rows| rows.add_letter(letter.clone()));
            evaluate(&txn, self.node.exec, &mut Rows::default(), record).await?;
            self.write_progress(&txn, name, end)?;
        }
        Ok(count)
    }

    pub async fn function(&self, name: String) -> Result<Option<MergeFunction>, Failure> {
        let key = function_key(&name)?;
        let found = self.begin().await.map_err(failure_of)?.get_many(&[key]).await.map_err(failure_of)?;
        Ok(found.into_values().flatten().next().map(|row| MergeFunction {
            name,
            source: String::from_utf8_lossy(&row.value.value).into_owned(),
            version: row.value.stamp.0,
        }))
    }

    pub async fn set_function(&self, function: MergeFunction) -> Result<MergeFunction, Failure> {
        let (key, source) = (function_key(&function.name)?, Bytes::from(function.source.clone()));
        let invalid = |message: String| failure(FailureCode::FailureInvalid, message);
        if source.len() > MERGE_SOURCE_MAX_BYTES {
            return Err(invalid(format!("a merge function can have at most {MERGE_SOURCE_MAX_BYTES} bytes")));
        }
        let compiled = source.clone();
        let checked = self.node.exec.blocking(move || merge::check(&compiled)).await;
        checked.map_err(|error| invalid(format!("the function does not compile: {error}")))?;
        let txn = self.client().await.begin();
        let written =
            if source.is_empty() { txn.remove(key) } else { txn.write(key, source, RowKind::Value, None) };
        written.map_err(failure_of)?;
        Ok(MergeFunction { version: txn.commit().await.map_err(failure_of)?.0, ..function })
    }
}

/// Accepts exactly the names that a class can refer to.
fn function_key(name: &str) -> Result<Key, Failure> {
    match Class::parse("persistent", &["writes=available", &format!("conflict=merge:{name}")]) {
        Ok(_) => Ok(keys::function(name)),
        Err(_) => Err(failure(FailureCode::FailureInvalid, "the name cannot be used in conflict=merge:NAME")),
    }
}

//! String and TTL commands on keys in the memory tier, which has no transactions.
//!
//! Common commands translate to native operations, and a pipeline sends those together. Any other command runs its
//! ordinary implementation on one row that was read beforehand, and its write is conditional on that row's timestamp.
//! Every single-key command is therefore atomic, and replies exactly as it does on disk.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Cause, Client, Error, FoundRow, MemoryOutcome};
use nodenomad_gateway::memory::Reservation;
use nodenomad_gateway::{Host, OPERATION_TIMEOUT};
use nodenomad_model::data::key::{Database, VALUE_MAX_BYTES};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::wire::{self, Operation, condition, operation::Change};
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;
use tokio::time::{Instant, sleep};

use crate::cluster_errors::to_error_reply;
use crate::command_table::Command;
use crate::commands::dispatch;
use crate::commands::keyspace::{Keyspace, StoredValue};
use crate::commands::strings::{Expiry, SetCondition, SetOptions, expire_time};

/// The longest random delay after a conditional write has failed.
const BACKOFF_MAX_MS: u64 = 16;

/// How a reply is built from the outcomes of a command's operations.
#[derive(Clone, Copy)]
enum ReplyForm {
    Value,
    Values,
    /// `OK`, or nil if the condition failed.
    Stored,
    /// 1, or 0 if the condition failed.
    StoredFlag,
    Sum,
    /// The number of keys that existed.
    Count,
}

/// Consecutive commands that consist of native operations.
#[derive(Default)]
pub struct NativeRun {
    operations: Vec<Operation>,
    /// The reply form and the number of operations of each command.
    commands: Vec<(ReplyForm, usize)>,
}

impl NativeRun {
    /// Adds a command on keys of database 0. Returns false if it needs [`read_and_write`], which also reports all
    /// invalid arguments.
    pub fn push(&mut self, command: Command, args: &[Bytes]) -> bool {
        let before = self.operations.len();
        match self.translate(command, args) {
            Some(form) => self.commands.push((form, self.operations.len() - before)),
            None => self.operations.truncate(before),
        }
        self.operations.len() > before
    }

    fn translate(&mut self, command: Command, args: &[Bytes]) -> Option<ReplyForm> {
        use Command::*;
        let mut add = |name: &Bytes, change: Change, is_absent: Option<bool>| {
            let key = Database::default().key(name).ok()?.to_bytes();
            let condition =
                is_absent.map(|absent| wire::Condition { kind: Some(condition::Kind::Absent(absent)) });
            self.operations.push(Operation { key, condition, change: Some(change) });
            Some(())
        };
        let put = |value: &Bytes, ttl_ms| {
            let put = wire::Put { value: value.clone(), ttl_ms, ..Default::default() };
            (value.len() <= VALUE_MAX_BYTES).then_some(Change::Put(put))
        };
        match (command, &args[1..]) {
            (Get | Mget | Exists | Touch, names) => {
                names.iter().try_for_each(|name| add(name, Change::Get(wire::Get {}), None))?
            }
            (Del | Unlink, names) => {
                names.iter().try_for_each(|name| add(name, Change::Delete(wire::Delete {}), None))?
            }
            (Mset, pairs) => {
                pairs.chunks(2).try_for_each(|pair| add(&pair[0], put(pair.get(1)?, 0)?, None))?
            }
            (Set, [name, value, options @ ..]) => {
                let options = SetOptions::parse(options).ok().filter(|options| !options.get)?;
                let ttl_ms = match options.expiry {
                    Expiry::Never => 0,
                    Expiry::After { ms } => ms,
                    Expiry::Keep | Expiry::At { .. } => return None,
                };
                let is_conditional = options.condition != SetCondition::Always;
                add(
                    name,
                    put(value, ttl_ms)?,
                    is_conditional.then_some(options.condition == SetCondition::Absent),
                )?
            }
            (Setex | Psetex, [name, time, value]) => {
                add(name, put(value, expire_time(time, command == Setex, "setex").ok()?)?, None)?
            }
            (Setnx, [name, value]) => add(name, put(value, 0)?, Some(true))?,
            (_, [name, rest @ ..]) => {
                let increment = wire::Increment {
                    by: increment_of(command, rest)?,
                    canonical: true,
                    ..Default::default()
                };
                add(name, Change::Increment(increment), None)?
            }
            _ => return None,
        }
        Some(match command {
            Get => ReplyForm::Value,
            Mget => ReplyForm::Values,
            Exists | Touch | Del | Unlink => ReplyForm::Count,
            Mset | Set | Setex | Psetex => ReplyForm::Stored,
            Setnx => ReplyForm::StoredFlag,
            _ => ReplyForm::Sum,
        })
    }

    /// Returns a reply for each command, or `None` if its keys turned out to be on disk. `held_bytes` is the memory
    /// of the replies that have not been sent yet.
    pub async fn execute(
        self,
        client: &Client,
        memory: &Reservation,
        held_bytes: &mut usize,
    ) -> Vec<Option<Reply>> {
        let mut outcomes = Vec::with_capacity(self.operations.len());
        let mut charge = |outcome: Result<MemoryOutcome, Error>| -> Result<MemoryOutcome, Error> {
            if let Ok(MemoryOutcome::Read(Some(found))) = &outcome {
                memory.try_grow(*held_bytes + found.value.len())?;
                *held_bytes += found.value.len();
            }
            outcome
        };
        client.memory_pipeline_with(&self.operations, |outcome| outcomes.push(charge(outcome))).await;
        let mut rest = &outcomes[..];
        let replies = self.commands.iter().map(|(form, count)| {
            reply(*form, rest.split_off(..*count).expect("every operation has an outcome"))
        });
        replies.collect()
    }
}

/// The amount of `INCR`, `DECR`, `INCRBY` or `DECRBY`, given the arguments after the key.
pub fn increment_of(command: Command, rest: &[Bytes]) -> Option<i64> {
    match (command, rest) {
        (Command::Incr, []) => Some(1),
        (Command::Decr, []) => Some(-1),
        (Command::Incrby, [by]) => parse_integer(by),
        (Command::Decrby, [by]) => parse_integer(by)?.checked_neg(),
        _ => None,
    }
}

fn reply(form: ReplyForm, outcomes: &[Result<MemoryOutcome, Error>]) -> Option<Reply> {
    use MemoryOutcome::{ConditionFailed, OnDisk, Read, Written};
    if outcomes.iter().all(|outcome| matches!(outcome, Ok(OnDisk))) {
        return None;
    }
    if let Some(failed) = outcomes.iter().find(|outcome| matches!(outcome, Ok(OnDisk) | Err(_))) {
        let may_have_written = |outcome: &_| matches!(outcome, &Ok(Written { .. }) | &Err(Error::Unknown(_)));
        return Some(match failed {
            _ if outcomes.len() > 1 && outcomes.iter().any(may_have_written) => Reply::error(PARTLY_EXECUTED),
            Err(error) => to_error_reply(error),
            Ok(_) => Reply::error("ERR the storage tier of these keys is changing; nothing was changed"),
        });
    }
    let value = |outcome: &Result<MemoryOutcome, Error>| match outcome {
        Ok(Read(Some(found))) => Reply::Bulk(found.value.clone()),
        _ => Reply::Nil,
    };
    Some(match (form, &outcomes[0]) {
        (ReplyForm::Value, outcome) => value(outcome),
        (ReplyForm::Values, _) => Reply::Array(outcomes.iter().map(value).collect()),
        (ReplyForm::Stored, Ok(ConditionFailed(_))) => Reply::Nil,
        (ReplyForm::Stored, _) => Reply::OK,
        (ReplyForm::StoredFlag, outcome) => Reply::flag(matches!(outcome, Ok(Written { .. }))),
        (ReplyForm::Sum, Ok(Written { number, .. })) => Reply::Integer(*number),
        (ReplyForm::Sum, _) => Reply::error("ERR the cluster did not return the sum"),
        (ReplyForm::Count, _) => {
            let existed =
                |outcome: &&MemoryOutcome| matches!(outcome, Read(Some(_)) | Written { existed: true, .. });
            Reply::Integer(outcomes.iter().flatten().filter(existed).count() as i64)
        }
    })
}

/// The error of a write of several keys that is not atomic, and failed for some of them.
pub const PARTLY_EXECUTED: &str = "UNCERTAIN the command may have changed only some of its keys";

/// Executes a single-key command as a read and a conditional write. Returns `None` if the key is on disk.
pub async fn read_and_write(
    args: &[Bytes],
    client: &Client,
    host: &Host,
    memory: &Reservation,
) -> Result<Option<Reply>, Error> {
    let (key, deadline) = (Database::default().key(&args[1])?, Instant::now() + OPERATION_TIMEOUT);
    let execute = |change, condition| {
        let operation = Operation { key: key.to_bytes(), condition, change: Some(change) };
        async move { client.memory_pipeline(&[operation]).await.pop().expect("every operation has an outcome") }
    };
    loop {
        let MemoryOutcome::Read(found) = execute(Change::Get(wire::Get {}), None).await? else {
            return Ok(None);
        };
        let unchanged = match &found {
            Some(found) => condition::Kind::Stamp(found.stamp.0),
            None => condition::Kind::Absent(true),
        };
        let row = found.map(|value| FoundRow { value, kind: RowKind::Value });
        let now_ms = host.cluster_time_ms();
        let mut keyspace = Keyspace::new(client.begin(), Database::default(), Vec::new(), host.rng().fork())
            .with_only_row(key.clone(), row, now_ms);
        keyspace.usage.charge_to(memory);
        let reply = dispatch::run(args, &mut keyspace).await?;
        let change = match keyspace.take_write(&args[1]) {
            None => return Ok(reply),
            Some(None) => Change::Delete(wire::Delete {}),
            Some(Some(StoredValue { value, stays_permanent: true, .. })) => {
                Change::Put(wire::Put { value, ..Default::default() }.stay_permanent())
            }
            Some(Some(StoredValue { value, expires_at_ms, .. })) => Change::Put(wire::Put {
                value,
                ttl_ms: expires_at_ms.map_or(0, |at_ms| at_ms.saturating_sub(now_ms).max(1)),
                expires_at_ms: expires_at_ms.unwrap_or(0),
                ..Default::default()
            }),
        };
        match execute(change, Some(wire::Condition { kind: Some(unchanged) })).await? {
            MemoryOutcome::Written { .. } => return Ok(reply),
            MemoryOutcome::OnDisk => return Ok(None),
            _ if Instant::now() >= deadline => {
                return Err(Error::Conflict(Cause::Changed { key: args[1].clone() }));
            }
            _ => sleep(Duration::from_millis(host.rng().between(0, BACKOFF_MAX_MS))).await,
        }
    }
}

//! The fast path for single-key commands that need no transaction, only one read or write of the cluster.
//!
//! The reply is the same as the one that [`crate::commands::strings`] or [`crate::commands::keys`] would return.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Cas, Client, Error, Expected, FoundRow, PutOptions, ReadOptions};
use nodenomad_gateway::memory::Reservation;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::command_table::Command;
use crate::commands::permissions::storage_key;
use crate::commands::strings::{Expiry, SetCondition, SetOptions};
use crate::error_replies::WRONG_TYPE;
use crate::memory_usage::{ReadLimit, WRITE_COPIES};

/// Whether [`run`] may execute the command as a write.
pub fn is_write(command: Command, args: &[Bytes]) -> bool {
    use Command::*;
    matches!((command, args), (Set | Setnx | Incr | Decr | Incrby, _) | (Del | Unlink, [_, _]))
}

/// Executes a command, or returns `None` if it needs a transaction. The command's key must be a valid storage
/// key.
pub async fn run(
    command: Command,
    args: &[Bytes],
    client: &Client,
    memory: &Reservation,
) -> Result<Option<Reply>, Error> {
    let reserve_and_run = || async {
        if matches!(command, Command::Set | Command::Setnx) {
            memory.try_grow(WRITE_COPIES * args[2].len())?;
        }
        let reply = attempt(command, args, client).await?;
        // Only the reply to a read can be large enough to need a reservation.
        memory.try_grow(reply.as_ref().map_or(0, Reply::memory_bytes))?;
        Ok(reply)
    };
    match memory.retry(reserve_and_run).await {
        // The key may hold a collection. The transactional path returns the correct error for that.
        Err(Error::Invalid(_)) => Ok(None),
        result => result,
    }
}

/// Answers pipelined `GET` commands from one snapshot, which keeps them in order without a transaction.
pub async fn get_all(
    names: &[&Bytes],
    database: Database,
    client: &Client,
    memory: &Reservation,
) -> Result<Vec<Reply>, Error> {
    let wanted: Vec<Option<Key>> = names.iter().map(|name| storage_key(database, name)).collect();
    let keys: Vec<Key> = wanted.iter().flatten().cloned().collect();
    let mut found = BTreeMap::new();
    if !keys.is_empty() {
        let at = client.fresh_snapshot_of(&Vec::from_iter(keys.iter().map(KeyRange::of))).await?.at();
        let read_limit = ReadLimit::default();
        let meter = |rows: &[Option<FoundRow>]| {
            let bytes = read_limit.add(rows.iter().flatten().map(|row| row.value.value.len()).sum())?;
            Ok(memory.try_grow(bytes)?)
        };
        found =
            client.get_rows(&keys, &ReadOptions { at: Some(at), ..ReadOptions::default() }, &meter).await?;
    }
    let reply = |key: Option<Key>| match key.and_then(|key| found.get(&key)?.as_ref()) {
        Some(FoundRow { kind: RowKind::Value, value }) => Reply::Bulk(value.value.clone()),
        Some(_) => Reply::error(WRONG_TYPE),
        None => Reply::Nil,
    };
    let replies: Vec<Reply> = wanted.into_iter().map(reply).collect();
    // A key can be requested many times.
    memory.try_grow(ReadLimit::default().add(replies.iter().map(Reply::memory_bytes).sum())?)?;
    Ok(replies)
}

async fn attempt(command: Command, args: &[Bytes], client: &Client) -> Result<Option<Reply>, Error> {
    use Command::*;
    Ok(match (command, args) {
        (Get, [_, key]) => Some(Reply::bulk_or_nil(client.get(key).await?.map(|found| found.value))),
        (Set, [_, key, value, options @ ..]) => match SetOptions::parse(options) {
            Ok(options) => set(client, key, value, options).await?,
            Err(error_reply) => Some(error_reply),
        },
        (Setnx, [_, key, value]) => {
            let done = client.cas(key, Expected::Absent, value.clone()).await?;
            Some(Reply::flag(matches!(done, Cas::Done { .. })))
        }
        (Del | Unlink, [_, key]) => Some(Reply::flag(client.delete(key).await?)),
        (Incr, [_, key]) => Some(Reply::Integer(client.incr_canonical(key, 1).await?)),
        (Decr, [_, key]) => Some(Reply::Integer(client.incr_canonical(key, -1).await?)),
        (Incrby, [_, key, by]) => match parse_integer(by) {
            Some(by) => Some(Reply::Integer(client.incr_canonical(key, by).await?)),
            None => None,
        },
        _ => None,
    })
}

async fn set(
    client: &Client,
    key: &Bytes,
    value: &Bytes,
    options: SetOptions,
) -> Result<Option<Reply>, Error> {
    let ttl = match options.expiry {
        Expiry::Never => None,
        Expiry::After { ms } => Some(Duration::from_millis(ms)),
        Expiry::Keep | Expiry::At { .. } => return Ok(None),
    };
    if options.get {
        return Ok(None);
    }
    let condition = match options.condition {
        SetCondition::Always => None,
        SetCondition::Absent => Some(Expected::Absent),
        SetCondition::Present => Some(Expected::Present),
    };
    let done = client.put_with(key, value.clone(), &PutOptions { ttl, condition }).await?;
    Ok(Some(if matches!(done, Cas::Done { .. }) { Reply::OK } else { Reply::Nil }))
}

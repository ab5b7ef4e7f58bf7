//! Commands on a single key that need no transaction: one read or write of the cluster.
//!
//! Promises: the answer is the one that [`super::strings`] and [`super::keys`] would give.

use std::time::Duration;

use bytes::Bytes;

use super::number::integer;
use super::reply::Reply;
use super::strings::{Expiry, Only, SetOptions};
use super::table::Command;
use super::usage::WRITE_COPIES;
use nodenomad_client::{Cas, Client, Error, Expected, PutOptions};
use nodenomad_gateway::memory::Reservation;

/// Executes a command, or returns `None` if it needs a transaction. Its key must be storable.
pub async fn run(
    command: Command,
    words: &[Bytes],
    client: &Client,
    memory: &Reservation,
) -> Result<Option<Reply>, Error> {
    let reserved = || async {
        if matches!(command, Command::Set | Command::Setnx) {
            memory.try_grow(WRITE_COPIES * words[2].len())?;
        }
        let reply = attempt(command, words, client).await?;
        // Only the reply to a read can be too large to be free.
        memory.try_grow(reply.as_ref().map_or(0, Reply::memory_bytes))?;
        Ok(reply)
    };
    match memory.retry(reserved).await {
        // The key may hold a collection, for which the transaction has the right error.
        Err(Error::Invalid(_)) => Ok(None),
        answered => answered,
    }
}

async fn attempt(command: Command, words: &[Bytes], client: &Client) -> Result<Option<Reply>, Error> {
    use Command::*;
    Ok(match (command, words) {
        (Get, [_, key]) => Some(Reply::of(client.get(key).await?.map(|found| found.value))),
        (Set, [_, key, value, options @ ..]) => match SetOptions::parse(options) {
            Ok(options) => set(client, key, value, options).await?,
            Err(refused) => Some(refused),
        },
        (Setnx, [_, key, value]) => {
            let done = client.cas(key, Expected::Absent, value.clone()).await?;
            Some(Reply::flag(matches!(done, Cas::Done { .. })))
        }
        (Del | Unlink, [_, key]) => Some(Reply::flag(client.delete(key).await?)),
        (Incr, [_, key]) => Some(Reply::Integer(client.incr_canonical(key, 1).await?)),
        (Decr, [_, key]) => Some(Reply::Integer(client.incr_canonical(key, -1).await?)),
        (Incrby, [_, key, by]) => match integer(by) {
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
    let condition = match options.only {
        Only::Always => None,
        Only::Absent => Some(Expected::Absent),
        Only::Present => Some(Expected::Present),
    };
    let done = client.put_with(key, value.clone(), &PutOptions { ttl, condition }).await?;
    Ok(Some(if matches!(done, Cas::Done { .. }) { Reply::OK } else { Reply::Nil }))
}

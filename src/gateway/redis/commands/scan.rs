//! Commands that iterate over all keys: `SCAN`, `KEYS`, `DBSIZE` and `RANDOMKEY`.
//!
//! A key that exists from the first call of a scan to the last is returned. A scan does not read from a
//! single snapshot.

use bytes::Bytes;
use futures_util::future::ready;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{Client, Error, ListedKey, RangeQuery};
use nodenomad_gateway::Caller;
use nodenomad_gateway::memory::Reservation;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::requests::glob;
use nodenomad_net::rng::Rng;
use nodenomad_resp::reply::Reply;

use crate::RedisGateway;
use crate::collections::arguments::{ScanOptions, parse_cursor};
use crate::command_table::Command;
use crate::commands::cursors::Remaining;
use crate::commands::random_key;
use crate::memory_usage::{KEY_OVERHEAD_BYTES, ReadLimit, WRITE_COPIES};

pub use crate::commands::cursors::{CURSORS_MAX, CURSORS_MAX_BYTES, Cursors};

/// The maximum number of keys that one `SCAN` call examines.
pub const COUNT_MAX: u64 = 10_000;

/// The arguments of `SCAN`.
pub struct ScanArgs {
    cursor: u64,
    options: ScanOptions,
}

impl ScanArgs {
    pub fn parse(args: &[Bytes]) -> Result<ScanArgs, Reply> {
        Ok(ScanArgs {
            cursor: parse_cursor(&args[0])?,
            options: ScanOptions::parse(Command::Scan, &args[1..])?,
        })
    }

    /// The number of keys to examine.
    pub fn count(&self) -> u64 {
        self.options.count.min(COUNT_MAX)
    }

    /// The range of keys that can match the pattern.
    pub fn range(&self, database: Database) -> KeyRange {
        glob::range(database, self.options.pattern.as_deref().unwrap_or(b"*"))
    }

    pub async fn run(
        &self,
        client: &Client,
        range: KeyRange,
        caller: &Caller,
        gateway: &RedisGateway,
        memory: &Reservation,
    ) -> Result<Reply, Error> {
        let Remaining { range, restarts } = match self.remaining(range, caller, gateway).await {
            Ok(remaining) => remaining,
            Err(error_reply) => return Ok(error_reply),
        };
        let query = RangeQuery { limit: Some(self.count()), ..RangeQuery::new(range.clone()) };
        let listed = collect(client.keys(query), memory).await?;
        let last = listed.last().filter(|_| listed.len() as u64 == self.count());
        let next = last.map(|last| range.start.sibling(&last.key).successor());
        Ok(self.reply(listed, next, restarts, caller, gateway))
    }

    /// The part of the range from the cursor on, or the error reply if the cursor is invalid.
    pub async fn remaining(
        &self,
        range: KeyRange,
        caller: &Caller,
        gateway: &RedisGateway,
    ) -> Result<Remaining, Reply> {
        gateway.cursors.remaining(self.cursor, range, caller, &gateway.host).await
    }

    /// The reply for one page of keys. `next` is where the scan continues.
    pub fn reply(
        &self,
        listed: Vec<ListedKey>,
        next: Option<Key>,
        restarts: u64,
        caller: &Caller,
        gateway: &RedisGateway,
    ) -> Reply {
        let cursor = next.map_or(0, |next| gateway.cursors.insert(next, restarts, caller.name()));
        let found = listed.into_iter().filter(|item| self.has_wanted_type(item));
        self.options.reply(cursor, found.map(|item| (item.key, None)))
    }

    fn has_wanted_type(&self, listed: &ListedKey) -> bool {
        let kind =
            listed.collection.map_or("string", |first| Kind::from_head(&[first]).map_or("", Kind::name));
        self.options.kind.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(kind.as_bytes()))
    }
}

/// Collects keys, and reserves memory for the list and for the reply that is built from it.
pub(crate) async fn collect(
    mut keys: BoxStream<'_, Result<ListedKey, Error>>,
    memory: &Reservation,
) -> Result<Vec<ListedKey>, Error> {
    let (mut listed, read_limit) = (Vec::new(), ReadLimit::default());
    while let Some(item) = keys.try_next().await? {
        memory
            .try_grow(WRITE_COPIES * read_limit.add(item.key.len())? + listed.len() * KEY_OVERHEAD_BYTES)?;
        listed.push(item);
    }
    Ok(listed)
}

/// `KEYS`: all keys in a range that match the pattern.
pub async fn keys(
    client: &Client,
    range: KeyRange,
    pattern: &Bytes,
    memory: &Reservation,
) -> Result<Reply, Error> {
    let matching = client
        .keys_in_snapshot(RangeQuery::new(range))
        .try_filter(|item| ready(glob::matches(pattern, &item.key)));
    Ok(Reply::bulks(collect(matching.boxed(), memory).await?.into_iter().map(|item| item.key)))
}

/// `DBSIZE`: the number of keys in a range.
pub async fn count(client: &Client, range: KeyRange) -> Result<Reply, Error> {
    Ok(Reply::Integer(client.count(range).await? as i64))
}

/// `RANDOMKEY`: one of the keys in a range.
pub async fn random(client: &Client, range: KeyRange, rng: &Rng) -> Result<Reply, Error> {
    let (_, candidates) = random_key::candidates(|query| client.keys(query), range, rng).await?;
    Ok(any_of(&candidates, rng))
}

/// A random one of these keys, or nil if there are none.
pub fn any_of(keys: &[ListedKey], rng: &Rng) -> Reply {
    let chosen = keys.get(rng.between(0, keys.len().max(1) as u64) as usize);
    Reply::bulk_or_nil(chosen.map(|listed| listed.key.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_prefix_narrows_the_scanned_range() {
        let (default, other) = (Database::default(), Database::new(3).unwrap());
        assert_eq!(glob::range(default, b"sess:*"), KeyRange::with_prefix(b"sess:").unwrap());
        assert_eq!((glob::range(default, b"*"), glob::range(other, b"*")), (default.range(), other.range()));
        assert!(glob::range(default, b"_/*").is_empty(), "cluster metadata keys are never scanned");
    }
}

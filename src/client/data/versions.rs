//! Scans all MVCC versions in a key range between two timestamps, in their stored form, for the backup log.
//!
//! Each version is returned exactly once, including deletions and collection pages, even if shards split,
//! merge or migrate during the scan. The versions are not ordered by timestamp, and the scan does not wait
//! for new versions; see [`crate::coordination::watch`] for that.

use futures_util::stream::{self, BoxStream, StreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::VersionQuery;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::shard::evaluate::from_row;
use nodenomad_net::wire::{KeyVersion, VersionsRequest, reply, request};

use crate::error::Error;
use crate::kv::{Client, unexpected_response};
use crate::map::{ClusterMap, Route};
use crate::request::retry::{Retry, RetryKind};
use crate::request::routing::ReplicaChoice;

type Page = Vec<(Key, Version)>;

impl Client {
    /// Returns the versions with timestamps above `after` and at most `upto`, page by page, in key order. The
    /// stream ends after an error. The error is [`Error::TooOld`] if some of the versions have been
    /// garbage-collected.
    pub fn versions(
        &self,
        range: KeyRange,
        after: Timestamp,
        upto: Timestamp,
    ) -> BoxStream<'static, Result<Page, Error>> {
        let query =
            VersionQuery { range: range.within_keyspace(), start_stamp: Timestamp::ZERO, after, upto };
        let pages = stream::try_unfold((self.clone(), query), |(client, mut remaining)| async move {
            if remaining.range.is_empty() {
                return Ok(None);
            }
            let page = client.next_versions(&mut remaining).await?;
            Ok(Some((page, (client, remaining))))
        });
        pages.boxed()
    }

    /// Fetches the next page of `remaining`, and advances `remaining` past it.
    async fn next_versions(&self, remaining: &mut VersionQuery) -> Result<Page, Error> {
        let end_in =
            |route: &Route| remaining.range.intersection(&route.range).end.expect("a keyspace has an end");
        let make_request = |route: &Route| {
            request::Body::Versions(VersionsRequest {
                shard: route.shard.0,
                start: remaining.range.start.to_bytes(),
                start_stamp: remaining.start_stamp.0,
                end: end_in(route).to_bytes(),
                after: remaining.after.0,
                upto: remaining.upto.0,
            })
        };
        let find = |map: &ClusterMap| map.route(&remaining.range.start).cloned();
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        let response = self.0.call_shard(&mut retry, ReplicaChoice::Leader, find, make_request).await?;
        let malformed = || unexpected_response(response.node);
        let reply::Body::Versions(entry) = response.body else { return Err(malformed()) };
        let next = match entry.next.is_empty() {
            true => (end_in(&response.route), Timestamp::ZERO),
            false => (Key::from_internal(entry.next).map_err(|_| malformed())?, Timestamp(entry.next_stamp)),
        };
        if (&next.0, next.1) <= (&remaining.range.start, remaining.start_stamp) {
            return Err(malformed());
        }
        (remaining.range.start, remaining.start_stamp) = next;
        let read = |entry: KeyVersion| Some((Key::from_internal(entry.key).ok()?, from_row(entry.version?)));
        entry.versions.into_iter().map(read).collect::<Option<_>>().ok_or_else(malformed)
    }
}

//! All that was written to a range of keys between two timestamps, as it is stored: for the log of backups.
//!
//! Promises: every version once, deletions and the pages of collections included, whatever becomes of shards meanwhile.
//! Does not: put them in the order of time, or wait for more; see [`super::watch`].

use futures_util::stream::{self, BoxStream, StreamExt};

use super::error::Error;
use super::kv::{Client, garbled};
use super::map::{ClusterMap, Route};
use super::retry::{Nature, Retry};
use super::routed::Aim;
use nodenomad_model::evaluate::from_row;
use nodenomad_model::feed::VersionQuery;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_net::wire::{KeyVersion, VersionsRequest, reply, request};

type Page = Vec<(Key, Version)>;

impl Client {
    /// The versions stamped above `after` and up to `upto`, page by page, in the order of their keys. After an error it
    /// ends; [`Error::TooOld`] if the cluster has forgotten some.
    pub fn versions(
        &self,
        range: KeyRange,
        after: Timestamp,
        upto: Timestamp,
    ) -> BoxStream<'static, Result<Page, Error>> {
        let query =
            VersionQuery { range: range.within_keyspace(), start_stamp: Timestamp::ZERO, after, upto };
        let pages = stream::try_unfold((self.clone(), query), |(client, mut left)| async move {
            if left.range.is_empty() {
                return Ok(None);
            }
            let page = client.next_versions(&mut left).await?;
            Ok(Some((page, (client, left))))
        });
        pages.boxed()
    }

    /// Fetches the first page of what is left, and moves on past it.
    async fn next_versions(&self, left: &mut VersionQuery) -> Result<Page, Error> {
        let end_in =
            |route: &Route| left.range.intersection(&route.range).end.expect("a keyspace has an end");
        let make = |route: &Route| {
            request::Body::Versions(VersionsRequest {
                shard: route.shard.0,
                start: left.range.start.to_bytes(),
                start_stamp: left.start_stamp.0,
                end: end_in(route).to_bytes(),
                after: left.after.0,
                upto: left.upto.0,
            })
        };
        let find = |map: &ClusterMap| map.route(&left.range.start).cloned();
        let mut retry = Retry::new(Nature::Read, self.0.timeout);
        let answer = self.0.routed(&mut retry, Aim::Leader, find, make).await?;
        let wrong = || garbled(answer.node);
        let reply::Body::Versions(told) = answer.body else { return Err(wrong()) };
        let next = match told.next.is_empty() {
            true => (end_in(&answer.route), Timestamp::ZERO),
            false => (Key::from_internal(told.next).map_err(|_| wrong())?, Timestamp(told.next_stamp)),
        };
        if (&next.0, next.1) <= (&left.range.start, left.start_stamp) {
            return Err(wrong());
        }
        (left.range.start, left.start_stamp) = next;
        let read = |told: KeyVersion| Some((Key::from_internal(told.key).ok()?, from_row(told.version?)));
        told.versions.into_iter().map(read).collect::<Option<_>>().ok_or_else(wrong)
    }
}

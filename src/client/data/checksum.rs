//! The checksum of a key range at a timestamp, added up over the shards that hold the range.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::checksum::Checksum;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::wire::{ChecksumRequest, reply, request};

use crate::error::Error;
use crate::kv::{Client, unexpected_response};
use crate::map::{ClusterMap, Route};
use crate::request::retry::{Retry, RetryKind};
use crate::request::routing::ReplicaChoice;

impl Client {
    /// Returns the checksum of the rows that [`Snapshot::stored`](crate::Snapshot::stored) returns for the
    /// same arguments. The shards compute it without using their range scan code.
    pub async fn checksum(
        &self,
        range: KeyRange,
        at: Timestamp,
        known: Timestamp,
    ) -> Result<Checksum, Error> {
        let (mut remaining, mut total) = (range.within_keyspace(), Checksum::default());
        while !remaining.is_empty() {
            let end_in =
                |route: &Route| remaining.intersection(&route.range).end.expect("a keyspace has an end");
            let make_request = |route: &Route| {
                request::Body::Checksum(ChecksumRequest {
                    shard: route.shard.0,
                    start: remaining.start.to_bytes(),
                    end: end_in(route).to_bytes(),
                    at: at.0,
                    known: known.0,
                })
            };
            let find = |map: &ClusterMap| map.route(&remaining.start).cloned();
            let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
            let response = self.0.call_shard(&mut retry, ReplicaChoice::Leader, find, make_request).await?;
            let malformed = || unexpected_response(response.node);
            let reply::Body::Checksum(page) = response.body else { return Err(malformed()) };
            let digest = page.digest[..].try_into().map_err(|_| malformed())?;
            total += Checksum { rows: page.rows, digest: u128::from_be_bytes(digest) };
            let next = match page.next.is_empty() {
                true => end_in(&response.route),
                false => Key::from_internal(page.next).map_err(|_| malformed())?,
            };
            if next <= remaining.start {
                return Err(malformed());
            }
            remaining.start = next;
        }
        Ok(total)
    }
}

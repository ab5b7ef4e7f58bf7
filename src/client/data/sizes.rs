//! Requests the sizes of the folders in a key range from its shards, and the use of a member's disk.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{DiskUse, SizesReply, SizesRequest, reply, request};

use super::count::by_shard;
use crate::error::Error;
use crate::kv::{Client, unexpected_response};
use crate::map::{ClusterMap, Route};
use crate::request::retry::{Retry, RetryKind};
use crate::request::routing::ReplicaChoice;

/// The number of shards that measure at once.
const PARALLEL_MAX: usize = 16;

impl Client {
    /// Returns the response of each shard. The arguments are those of a [`SizesRequest`].
    #[doc(hidden)]
    pub async fn sizes(
        &self,
        range: KeyRange,
        prefix_bytes: usize,
        delimiters: &Bytes,
    ) -> Result<Vec<SizesReply>, Error> {
        let (prefix_bytes, delimiters) = (prefix_bytes as u32, delimiters.clone());
        let template = SizesRequest { prefix_bytes, delimiters, ..SizesRequest::default() };
        let parts = by_shard(self, range.within_keyspace());
        let requests = Vec::from_iter(parts.into_iter().map(|part| self.sizes_of_part(part, &template)));
        stream::iter(requests).buffer_unordered(PARALLEL_MAX).try_concat().await
    }

    /// A part needs several requests if its shard has been split.
    async fn sizes_of_part(
        &self,
        mut rest: KeyRange,
        template: &SizesRequest,
    ) -> Result<Vec<SizesReply>, Error> {
        let mut replies = Vec::new();
        while !rest.is_empty() {
            let end_in = |route: &Route| rest.intersection(&route.range).end.expect("a keyspace has an end");
            let make_request = |route: &Route| {
                let (start, end) = (rest.start.to_bytes(), end_in(route).to_bytes());
                request::Body::Sizes(SizesRequest { shard: route.shard.0, start, end, ..template.clone() })
            };
            let find = |map: &ClusterMap| map.route(&rest.start).cloned();
            // On a cold disk or a starved host, short attempts would each start over and never finish.
            let mut retry = Retry::new(RetryKind::Read, self.0.timeout).with_long_attempts()?;
            let response = self.0.call_shard(&mut retry, ReplicaChoice::Leader, find, make_request).await?;
            let reply::Body::Sizes(sizes) = response.body else {
                return Err(unexpected_response(response.node));
            };
            replies.push(sizes);
            rest.start = end_in(&response.route);
        }
        Ok(replies)
    }

    /// Returns what fills a member's disk.
    #[doc(hidden)]
    pub async fn disk_use(&self, node: NodeId) -> Result<DiskUse, Error> {
        let mut retry = Retry::new(RetryKind::Read, self.0.timeout);
        let request = request::Body::Sizes(SizesRequest { of_disk: true, ..SizesRequest::default() });
        match self.0.call_member(&mut retry, node, request).await? {
            reply::Body::Sizes(SizesReply { disk: Some(disk), .. }) => Ok(*disk),
            _ => Err(unexpected_response(node)),
        }
    }
}

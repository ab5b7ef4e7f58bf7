//! Attributes a sample of client requests to regions ([`crate::counters::request_origins`]).
//!
//! A request from a gateway comes from the region of the gateway's node, and a native client names its own region.
//! Only authorized requests that a leader serves are counted, and only on nodes that have a region.

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::requests::shared_write::SHARED_WRITES_MAX;
use nodenomad_net::transport::Peer;
use nodenomad_net::wire::request::{Body, Extension};
use nodenomad_net::wire::{Request, RequestOrigin};
use prost::Message;

use super::reads::PARALLEL_READS_MAX;
use crate::serve::NodeRequestHandler;

/// Larger requests are not counted, because a sampled request is decoded before it is admitted.
const SAMPLED_MAX_BYTES: usize = 256 << 10;
/// A commit counts for the shards of this many of its keys.
const COMMIT_KEYS_MAX: usize = 16;

impl NodeRequestHandler {
    /// Counts a request that arrived over the network.
    pub(crate) fn sample_encoded_origin(&self, from: &Peer, encoded: &Bytes) {
        if encoded.len() <= SAMPLED_MAX_BYTES
            && self.samples_origin()
            && let Ok(request) = Request::decode(encoded.clone())
        {
            self.record_origin(
                from,
                &RequestOrigin::decode(encoded.clone()).unwrap_or_default().region,
                &request,
            );
        }
    }

    /// Counts a request of one of this node's own gateways.
    pub(crate) fn sample_own_origin(&self, request: &Request) {
        if self.samples_origin() && request.encoded_len() <= SAMPLED_MAX_BYTES {
            self.record_origin(&Peer::Node(self.reports.node()), "", request);
        }
    }

    fn samples_origin(&self) -> bool {
        self.counts.origins.is_sampled() && !self.view.current().map.region(self.reports.node()).is_empty()
    }

    fn record_origin(&self, from: &Peer, named: &str, request: &Request) {
        let Some(body) = request.body.as_ref().filter(|body| self.check_request(from, body).is_ok()) else {
            return;
        };
        let map = &self.view.current().map;
        let region = match from {
            Peer::Node(node) => map.region(*node),
            _ if map.members().any(|node| map.region(node.id) == named) => named,
            _ => "",
        };
        if let (Body::Get(get), Some(Extension::KeyShards(keys))) = (body, &request.extension) {
            let shards =
                keys.shards.iter().copied().map(ShardId).take(PARALLEL_READS_MAX.min(1 + get.more.len()));
            for shard in shards.filter(|shard| self.is_led_here(*shard)) {
                self.counts.origins.record(shard, region);
            }
            return;
        }
        let shared_writes = match &request.extension {
            Some(Extension::SharedWrites(shared)) => shared.writes.len(),
            _ => 0,
        };
        // A get of several plain values stands for the gets that share it.
        let requests = match body {
            Body::Get(get) if !get.collections => (1 + get.more.len()).min(PARALLEL_READS_MAX),
            Body::Write(_) => shared_writes.clamp(1, SHARED_WRITES_MAX),
            _ => 1,
        };
        for shard in self.served_shards(map, body) {
            (0..requests).for_each(|_| self.counts.origins.record(shard, region));
        }
    }

    /// The shards whose leaders serve a request.
    fn served_shards(&self, map: &ShardMap, body: &Body) -> BTreeSet<ShardId> {
        let shard = ShardId(match body {
            Body::Get(get) => get.shard,
            Body::Range(range) => range.shard,
            Body::Write(write) => write.shard,
            Body::Memory(req) => req.shard,
            Body::Commit(commit) => {
                let keys = commit.transaction.iter().flat_map(|txn| &txn.then).take(COMMIT_KEYS_MAX);
                let keys = keys.filter_map(|operation| Key::from_internal(operation.key.clone()).ok());
                return keys.filter_map(|key| Some(map.shard_of(&key)?.id)).collect();
            }
            _ => return BTreeSet::new(),
        });
        self.is_led_here(shard).then_some(shard).into_iter().collect()
    }

    fn is_led_here(&self, shard: ShardId) -> bool {
        self.shards.get(shard).is_some_and(|replica| replica.group.leadership().here)
    }
}

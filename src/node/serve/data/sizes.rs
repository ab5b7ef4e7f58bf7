//! Serves `nomad kv du`: the sizes of the folders in a shard, and what fills this node's disk.

use std::collections::BTreeMap;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::wire::{DiskUse, HeldHistory, SizesReply, SizesRequest, reply};
use nodenomad_schema::index::described_rows;

use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, forbidden, invalid};

/// Every byte of every name is compared with the delimiters.
const DELIMITERS_MAX: usize = 16;

impl NodeRequestHandler {
    pub(crate) async fn sizes(&self, req: SizesRequest) -> HandlerResult {
        if req.of_disk {
            let disk = Some(Box::new(self.disk_use()));
            return Ok(reply::Body::Sizes(SizesReply { disk, ..SizesReply::default() }));
        }
        if req.delimiters.len() > DELIMITERS_MAX {
            return Err(invalid(format!("there can be at most {DELIMITERS_MAX} delimiters")));
        }
        let key = |bytes| Key::from_internal(bytes).map_err(invalid);
        let range = KeyRange::new(key(req.start.clone())?, Some(key(req.end.clone())?));
        if range.start.database().is_none() && described_rows(&req.start, &req.end).is_none() {
            return Err(forbidden("only keys and indexes can be measured"));
        }
        let ranges = [range.intersection(&KeyRange::new(range.start.clone(), None).within_keyspace())];
        let replica = self.shard(req.shard)?;
        let now = replica.prepare_validation(&ranges).await.map_err(|error| self.read_failure(error))?;
        let sizes = replica.store.sizes(ranges[0].clone(), req, now).await;
        // A split may have taken some of the keys meanwhile.
        replica.prepare_validation(&ranges).await.map_err(|error| self.read_failure(error))?;
        Ok(reply::Body::Sizes(sizes.map_err(|error| self.read_failure(error.into()))?))
    }

    fn disk_use(&self) -> DiskUse {
        let (cluster, now_ms) = (self.view.current(), self.clock.peek().ms());
        let (mut disk, mut files, mut held) = (DiskUse::default(), BTreeMap::new(), BTreeMap::new());
        for replica in self.shards.all().iter() {
            let ratio = replica.store.add_disk_use(&mut disk, &mut files);
            let range = replica.store.state(|state| state.range.clone());
            if let Some((since, holder)) =
                range.and_then(|it| cluster.backups.holds.oldest_holder(&it, now_ms))
            {
                *held.entry(holder).or_insert(0) += (ratio * replica.held_bytes_since(since) as f64) as u64;
            }
        }
        let held = held.into_iter().filter(|(_, bytes)| *bytes > 0);
        disk.held = held.map(|(holder, bytes)| HeldHistory { holder: holder.to_owned(), bytes }).collect();
        let file_bytes: u64 = files.values().sum();
        disk.garbage_bytes = file_bytes.saturating_sub(disk.data_bytes + disk.history_bytes);
        disk.log_bytes = self.shards.parts().wal.stats().bytes;
        disk.free_bytes = self.disk_space.free_bytes();
        let log_bytes = if self.disk.log_disk().is_some() { 0 } else { disk.log_bytes };
        disk.other_bytes =
            self.disk_space.disk_bytes().saturating_sub(disk.free_bytes + file_bytes + log_bytes);
        disk
    }
}

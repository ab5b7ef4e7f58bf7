//! Serves the keys of the memory tier, refuses what that tier does not support, and serves tier changes.
//! [`nodenomad_memory_table`] describes the protocol.
//!
//! Reads arrive as ordinary requests. Writes need a `MemoryRequest`.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_memory_table::REPLY_MAX_BYTES;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::class::Storage;
use nodenomad_model::shard::evaluate::{OPERATIONS_MAX, WriteError};
use nodenomad_model::shard::tier::{LOGGED_WRITE_REFUSED, unsupported};
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{Operation, Transaction, Write, read_set_entry};
use nodenomad_net::fault::{Knob, Point, fault, knob};
use nodenomad_net::rpc::FrameStream;
use nodenomad_net::wire::{
    self, Failure, FailureCode, MemoryReply, MemoryRequest, MemoryVerdict, TableOffer, TierReply,
    TierRequest, reply,
};
use nodenomad_replication::replica::{PageRequest, ReadError, Replica};
use prost::Message;
use tokio::time::Instant;

use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, failure, invalid, value_too_large};
use crate::upkeep::tier_change::{self, Progress};

/// Maximum encoded size of one request, in bytes. It is the same as for a write to the disk tier.
const REQUEST_MAX_BYTES: usize = 17 << 20;

impl NodeRequestHandler {
    pub(crate) async fn memory_request(&self, mut request: MemoryRequest) -> HandlerResult {
        let (begin, writes) = (Instant::now(), self.check_memory_request(&request)?);
        let (replica, cluster, step) =
            (self.shard(request.shard)?, self.view.current(), self.clock.pending_step());
        for operation in &mut request.operations {
            cluster.map.classes().fix_own_ttl(operation, cluster.map.cluster_version());
            operation.extend_ttl(step);
        }
        if writes && self.delays_writes() {
            return Err(failure(FailureCode::FailureBusy, "the node has just restarted"));
        }
        let first = request.operations.first().map(|operation| &operation.key[..]);
        let is_for_disk = |operation: &Operation| {
            cluster.map.classes().of_stored(&operation.key).storage != Storage::Memory
        };
        // A write to a prefix that has become persistent must not be acknowledged from memory.
        if writes && replica.memory.is_active() && request.operations.iter().any(is_for_disk) {
            self.leave_memory_tier(&replica).await?;
        }
        let executed = replica.memory.with_table(|table, range| {
            first.is_none_or(|key| range.contains_stored(key)).then(|| {
                let mut policy = tier_change::policy(&cluster.map, range, first.unwrap_or_default());
                policy.step = step;
                table.execute(&request, range, policy)
            })
        });
        let response = match executed.await.map_err(|error| self.read_failure(error))? {
            Some(Some(response)) => response,
            Some(None) => return Err(self.read_failure(ReadError::WrongShard)),
            None => MemoryReply { verdict: MemoryVerdict::OnDisk.into(), ..MemoryReply::default() },
        };
        let seconds = if writes { &replica.counts.write_seconds } else { &replica.counts.read_seconds };
        seconds.observe_time(begin.elapsed());
        replica.counts.add_read(response.results.len());
        if writes && fault(Point::LostAnswer) {
            return Err(failure(FailureCode::FailureUnknown, "the response was lost"));
        }
        Ok(reply::Body::Memory(MemoryReply { map_version: cluster.map.version().0, ..response }))
    }

    /// Validates a request. Returns true if it writes.
    fn check_memory_request(&self, request: &MemoryRequest) -> Result<bool, Failure> {
        if request.operations.len() > OPERATIONS_MAX {
            return Err(invalid(WriteError::Count));
        }
        let bytes = request.encoded_len();
        if bytes > REQUEST_MAX_BYTES {
            return Err(invalid(format!(
                "the request has {bytes} bytes; at most {REQUEST_MAX_BYTES} are allowed"
            )));
        }
        self.check_version(&request.operations)?;
        self.check_expiries(&request.operations, None)?;
        let (limit, mut writes) = (self.view.current().settings.value_max_bytes, false);
        for operation in &request.operations {
            Key::from_internal(operation.key.clone()).map_err(invalid)?;
            match operation.change.as_ref().ok_or_else(|| invalid(WriteError::NoChange))? {
                Change::Put(put) if put.kind != RowKind::Value.number() => {
                    return Err(self.unsupported_in_memory("collections", &operation.key));
                }
                Change::Put(put) if put.value.len() as u64 > limit => {
                    return Err(value_too_large(put.value.len(), limit));
                }
                Change::Put(_) | Change::Delete(_) | Change::Increment(_) => writes = true,
                Change::Get(_) | Change::Check(_) => {}
            }
        }
        match writes && request.identity.is_none() {
            true => Err(invalid("a write to the memory tier needs a client identity")),
            false => Ok(writes),
        }
    }

    /// Returns this node's replica of the shard if that is in the memory tier.
    pub(crate) fn memory_replica(&self, shard: u64) -> Option<Arc<Replica>> {
        self.shards.get(ShardId(shard)).filter(|replica| replica.memory.is_active())
    }

    /// Reads keys at any consistency level. Returns `None` if the shard has left the memory tier.
    pub(crate) async fn get_from_memory(
        &self,
        replica: &Replica,
        get: &wire::Get,
        peek: bool,
    ) -> Result<Option<wire::GetReply>, Failure> {
        if get.options.is_some_and(|options| options.at != 0) {
            return self.check_not_in_memory("transactions and snapshot reads", &get.key).map(|()| None);
        }
        let (begin, classes, step) = (Instant::now(), self.view.classes(), self.clock.pending_step());
        let found = replica.memory.with_table(|table, range| {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            let keys = std::iter::once(&get.key).chain(&get.more).take(OPERATIONS_MAX);
            for key in keys.take_while(|key| range.contains_stored(key)) {
                let row = if peek {
                    table.get_without_use(key)
                } else {
                    table.get(key, classes.of_stored(key), step)
                };
                bytes += row.as_ref().map_or(0, |row| row.value.len());
                rows.push(wire::GetReply { row, more: Vec::new() });
                if bytes >= knob(Knob::ReplyBytes, REPLY_MAX_BYTES) {
                    break;
                }
            }
            rows
        });
        let Some(rows) = found.await.map_err(|error| self.read_failure(error))? else { return Ok(None) };
        replica.counts.read_seconds.observe_time(begin.elapsed());
        replica.counts.add_read(rows.len());
        let mut rows = rows.into_iter();
        let first = rows.next().ok_or_else(|| self.read_failure(ReadError::WrongShard))?;
        Ok(Some(wire::GetReply { row: first.row, more: rows.collect() }))
    }

    /// Reads a page of the latest rows. Returns `None` if the shard has left the memory tier.
    pub(crate) async fn range_from_memory(
        &self,
        replica: &Replica,
        page: &PageRequest,
        with_values: bool,
    ) -> Result<Option<wire::RangeReply>, Failure> {
        let begin = Instant::now();
        let found = replica.memory.with_table(|table, range| {
            let is_covered = range.intersection(&page.range) == page.range;
            is_covered.then(|| table.scan(&page.range, page.limit, page.reverse, with_values))
        });
        let found =
            found.await.and_then(|found| found.map(|page| page.ok_or(ReadError::WrongShard)).transpose());
        replica.counts.read_seconds.observe_time(begin.elapsed());
        found.map_err(|error| self.read_failure(error))
    }

    /// Refuses a write to the log of a shard that is not in the disk tier, unless the log has to decide.
    pub(crate) async fn check_logged_write(&self, replica: &Replica, write: &Write) -> Result<(), Failure> {
        if self.view.classes().of_stored(&write.operations[0].key).storage != Storage::Memory {
            return self.leave_memory_tier(replica).await;
        }
        if replica.memory.is_active() { Err(invalid(LOGGED_WRITE_REFUSED)) } else { Ok(()) }
    }

    /// Tries to move a shard to the disk tier, for a write that needs it there.
    async fn leave_memory_tier(&self, replica: &Replica) -> Result<(), Failure> {
        let advanced = Box::pin(tier_change::advance((&self.shards, &self.view), replica, None)).await;
        match advanced {
            // The client's write has not started, whatever has become of the change.
            Err(error @ ReadError::Confirm(_)) => Err(self.read_failure(error)),
            _ if replica.store.state(|state| state.tier.is_disk()) => Ok(()),
            // The key may also belong to another shard.
            _ => Err(self.wrong_shard("the shard is changing its storage tier")),
        }
    }

    /// Refuses a transaction that uses a key of the memory tier. A range in its read set skips such keys.
    pub(crate) fn check_transaction_on_disk(&self, txn: &Transaction) -> Result<(), Failure> {
        let classes = self.view.classes();
        if classes.is_empty() {
            return Ok(());
        }
        let read = txn.relies_on.iter().filter_map(|dependency| match &dependency.what {
            Some(read_set_entry::What::Key(key)) => Some(key),
            _ => None,
        });
        let operations = [&txn.conditions, &txn.then, &txn.otherwise].into_iter().flatten();
        let mut keys = operations.map(|operation| &operation.key).chain(read);
        let found = keys.find(|key| classes.of_stored(key).storage == Storage::Memory);
        found.map_or(Ok(()), |key| Err(self.unsupported_in_memory("transactions", key)))
    }

    fn check_not_in_memory(&self, what: &str, key: &Bytes) -> Result<(), Failure> {
        match self.view.classes().of_stored(key).storage {
            Storage::Memory => Err(self.unsupported_in_memory(what, key)),
            _ => Ok(()),
        }
    }

    fn unsupported_in_memory(&self, what: &str, key: &Bytes) -> Failure {
        let classes = self.view.classes();
        let owner = Key::from_internal(key.clone()).ok().and_then(|key| classes.find(&key));
        invalid(unsupported(what, owner.map_or(&[][..], |owner| &owner.prefix)))
    }

    pub(crate) async fn change_tier(&self, request: TierRequest) -> HandlerResult {
        let key = |bytes| Key::from_internal(bytes).map_err(invalid);
        let range = KeyRange::new(key(request.start)?, Some(key(request.end)?));
        let (replica, discard) = (self.shard(request.shard)?, request.discard.then_some(&range));
        let own = || {
            let own =
                replica.store.state(|state| state.range.clone()).filter(|own| own.contains(&range.start));
            own.ok_or_else(|| self.read_failure(ReadError::WrongShard))
        };
        let before = own()?;
        let advanced = tier_change::advance((&self.shards, &self.view), &replica, discard).await;
        let (progress, deleted) = advanced.map_err(|error| self.read_failure(error))?;
        if progress == Progress::HasRows {
            let message = format!(
                "shard {} has keys on disk, which cannot move to the memory tier; delete them, or pass --discard",
                replica.shard
            );
            return Err(failure(FailureCode::FailureConflict, message));
        }
        // The result says nothing about keys that a split or merge has moved in the meantime.
        let done = progress == Progress::Done && own()? == before;
        Ok(reply::Body::Tier(TierReply {
            done,
            deleted,
            end: before.end.map(|end| end.to_bytes()).unwrap_or_default(),
        }))
    }

    pub(crate) async fn receive_table(&self, head: Bytes, stream: FrameStream) {
        let Ok(offer) = TableOffer::decode(head) else {
            self.counts.undecodable.inc();
            return;
        };
        if let Some(replica) =
            self.memory_replica(offer.shard).filter(|replica| replica.id.0 == offer.replica)
        {
            replica.memory.receive_table(offer, stream).await;
        }
    }
}

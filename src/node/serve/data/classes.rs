//! Applies the data classes ([`nodenomad_model::metadata::class`]) to client requests: default TTLs, size limits, expiry and
//! renewal.
//!
//! The node uses its own copy of the cluster metadata, so a change of a class reaches the nodes at slightly different
//! times. [`crate::counters::class_activity`] has the sizes and the renewal queue.

use futures_util::FutureExt;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::metadata::class::{Evict, PrefixClass, Storage, unmeasured_allowance};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::reason;
use nodenomad_model::shard::evaluate::DRY_RUN_STAMP;
use nodenomad_model::wire::{Operation, Put, condition, operation};
use nodenomad_net::wire::{Consistency, Failure, FailureCode, GetReply, request};
use nodenomad_replication::replica::{ReadRequest, Replica};

use crate::serve::NodeRequestHandler;
use crate::serve::failures::failure;

impl NodeRequestHandler {
    /// Redirects a read, write or watch whose client has not seen the last change of a class, so that it fetches the shard
    /// map. `map_version` is 0 if the sender does not route with a map.
    pub(crate) fn check_classes_known(&self, map_version: u64, body: &request::Body) -> Result<(), Failure> {
        use request::Body::{Changes, Get, Memory, Range, Versions, Write};
        let is_routed = matches!(body, Get(_) | Range(_) | Write(_) | Memory(_) | Changes(_) | Versions(_));
        if !is_routed || map_version == 0 || map_version >= self.view.classes().version().0 {
            return Ok(());
        }
        Err(self.wrong_shard("a data class has changed"))
    }

    /// Fills in the default TTLs of operations that are about to be proposed, and refuses them if they exceed a size limit.
    pub(crate) fn apply_classes(&self, operations: &mut [Operation]) -> Result<(), Failure> {
        let (classes, step) = (self.view.classes(), self.clock.pending_step());
        let version = self.view.current().map.cluster_version();
        operations.iter_mut().for_each(|operation| classes.fix_own_ttl(operation, version));
        if classes.is_empty() {
            operations.iter_mut().for_each(|operation| operation.extend_ttl(step));
            return Ok(());
        }
        let mut last_written = None;
        for operation in operations {
            let is_removal = operation.take_removal_mark();
            classes.fill_default_ttl(operation);
            operation.extend_ttl(step);
            let class = classes.of_stored(&operation.key);
            let is_increment = matches!(operation.change, Some(operation::Change::Increment(_)));
            // An increment keeps the expiry time, so it needs a renewal like a read.
            let is_fixed =
                matches!(&operation.change, Some(operation::Change::Increment(it)) if it.fixed_expiry);
            if is_increment && !is_fixed && class.renew && class.storage != Storage::Memory {
                self.counts.classes.request_renewal(&operation.key);
            }
            if let Some(max_bytes) = class.disk_limit()
                && (is_increment || matches!(operation.change, Some(operation::Change::Put(_))))
                && let Ok(key) = Key::from_internal(operation.key.clone())
                && let Some(owner) = classes.find(&key)
            {
                let is_exempt = is_removal || class.evict == Evict::No && replaces_known_version(operation);
                if let Some(operation::Change::Put(put)) = &operation.change
                    && !is_exempt
                {
                    check_key_size(owner, add_written_bytes(&mut last_written, &key, put))?;
                }
                self.check_size_limit(&self.view.current().map, (owner, max_bytes), &key, is_exempt)?;
            }
        }
        Ok(())
    }

    fn check_size_limit(
        &self,
        map: &ShardMap,
        (owner, max_bytes): (&PrefixClass, u64),
        key: &Key,
        is_exempt: bool,
    ) -> Result<(), Failure> {
        let (activity, mut total, mut shards) = (&self.counts.classes, 0, 0);
        activity.visit_usage(map, owner, |_, usage| (total, shards) = (total + usage.bytes, shards + 1));
        let prefix = owner.prefix.escape_ascii();
        if owner.class.evict == Evict::No && total >= max_bytes && !is_exempt {
            activity.count(&owner.prefix, |counts| counts.refused += 1);
            let message = reason::fill(reason::CLASS_FULL, &[&prefix, &total, &max_bytes]);
            return Err(failure(FailureCode::FailureFull, message));
        }
        let unmeasured = map.shard_of(key).and_then(|shard| {
            let measured_at = activity.measured_at(shard.id)?;
            self.shards.get(shard.id)?.store.written_bytes().checked_sub(measured_at)
        });
        if unmeasured.is_some_and(|bytes| bytes > unmeasured_allowance(total, shards, max_bytes)) {
            activity.measurement_needed.notify_waiters();
            let message = format!("the size of the prefix `{prefix}` is being checked against its limit");
            return Err(failure(FailureCode::FailureBusy, message));
        }
        Ok(())
    }

    /// Whether a session or stale read has found a row that has expired by this node's clock, in a class with a TTL.
    /// Such reads evaluate expiry at the shard's last commit, so an idle shard would serve an expired login forever.
    pub(crate) fn has_outlived_class_ttl(&self, key: &Key, row: &Version, request: &ReadRequest) -> bool {
        request.consistency != Consistency::Linearizable
            && request.at.is_none()
            && row.expires_at.is_some()
            && self.view.classes().of(key).ttl_ms.is_some()
            && row.expired_at(self.clock.peek())
    }

    /// Reads a key again that seems to have expired. A replica that lags may have missed its renewal, so a session read
    /// catches up with the leader first.
    pub(crate) async fn reread_expired(
        &self,
        replica: &Replica,
        key: &Key,
        request: ReadRequest,
    ) -> Result<Option<Version>, Failure> {
        let request = ReadRequest { seen: self.clock.peek().max(request.seen), ..request };
        let found =
            self.read_past_locks(replica, request, |request| replica.get(key, request).boxed()).await?;
        Ok(found.filter(|row| !row.expired_at(self.clock.peek())))
    }

    /// Queues the keys that a point read has returned for renewal, if they are due.
    pub(crate) fn renew_read_keys(&self, reply: &GetReply) {
        let rows = std::iter::once(reply).chain(&reply.more).filter_map(|reply| reply.row.as_ref());
        let mut expiring = rows
            .filter(|row| row.expires_at_ms != 0 && !row.fixed_expiry && row.kind != RowKind::Page.number())
            .peekable();
        if expiring.peek().is_none() {
            return;
        }
        let classes = self.view.classes();
        for row in expiring {
            let class = classes.of_stored(&row.key);
            // The memory tier renews its own rows.
            if class.renew
                && class.storage != Storage::Memory
                && class.is_renewal_due(row.expires_at_ms, self.clock.peek().ms())
            {
                self.counts.classes.request_renewal(&row.key);
            }
        }
    }
}

/// Returns the bytes that the puts so far write for one key. The pages of a collection follow its head, and count as
/// part of it. `last` carries the sum from one put to the next.
fn add_written_bytes(last: &mut Option<(Key, u64)>, key: &Key, put: &Put) -> u64 {
    let head = key.owner_of_page().filter(|_| put.kind == RowKind::Page.number());
    let head = head.map_or_else(|| key.clone(), |(head, _)| head);
    let earlier = last.take().filter(|(last, _)| *last == head && head != *key).map_or(0, |(_, bytes)| bytes);
    last.insert((head, earlier + (key.name().len() + put.value.len()) as u64)).1
}

fn check_key_size(owner: &PrefixClass, bytes: u64) -> Result<(), Failure> {
    let Some(limit) = owner.class.disk_key_limit().filter(|limit| bytes > *limit) else { return Ok(()) };
    let message = format!(
        "the class of the prefix `{}` allows {limit} bytes for a key with its value; raise `max` with nomad class set",
        owner.prefix.escape_ascii()
    );
    Err(failure(FailureCode::FailureTooLarge, message))
}

/// Whether the operation replaces one specific version, as a renewal does. It cannot add a key to a full prefix.
fn replaces_known_version(operation: &Operation) -> bool {
    let kind = operation.condition.as_ref().and_then(|it| it.kind.as_ref());
    matches!(kind, Some(condition::Kind::Stamp(stamp)) if *stamp != DRY_RUN_STAMP)
}

//! Records slow and traced requests in the [`crate::counters::slow_log`], and serves `nomad debug slow` and
//! `nomad debug profile`.
//!
//! The decision is made after a request has ended. A request that is neither slow nor traced allocates nothing here.
//!
//! ## Invariants and what guards each
//!
//! - A reader of the log sees only the keys that it is allowed to read: guarded by
//!   `diagnostics::the_log_shows_only_the_keys_that_its_reader_may_read`.
//! - So does a reader behind another node's gateway: guarded by
//!   `slow_requests::every_gateway_shows_only_the_keys_that_its_caller_may_read`.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_machine::profiler::{ProfileError, Profiler};
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason;
use nodenomad_model::requests::admission::user_id;
use nodenomad_model::requests::stages::Milestone;
use nodenomad_model::wire::{Operation, Write};
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{
    DebugReply, DebugRequest, Failure, FailureCode, Profile, RequestContext, SlowQuery, SlowRequest,
    StageTime, debug_request, reply, request,
};
use nodenomad_replication::stages::Timeline;
use tokio::time::Instant;

use super::NodeRequestHandler;
use super::access::permissions::{RequiredPermission, is_permitted};
use super::failures::{HandlerResult, failure, invalid};
use crate::counters::request_metrics::code_name;
use crate::features::audit::{AuditCaller, AuditOutcome};

/// The longest profile. It leaves time to respond within the limit of a request.
pub const PROFILE_MAX: Duration = Duration::from_secs(45);

/// What the log needs to know about a request after its handler has consumed it.
pub(super) struct Summary {
    id: u64,
    operation: &'static str,
    shard: ShardId,
    bytes: usize,
    /// Shares the request's buffer.
    key: Option<Bytes>,
}

impl Summary {
    /// Returns `None` for requests that do not read or write keys, and for those that are meant to wait: watches,
    /// and the pages of a backup.
    pub(super) fn of(
        id: u64,
        shard: ShardId,
        bytes: usize,
        body: &request::Body,
        shared_writes: &[Write],
    ) -> Option<Summary> {
        let first = |operations: &[Operation]| operations.first().map(|operation| operation.key.clone());
        let (operation, key) = match body {
            request::Body::Get(get) => ("get", Some(get.key.clone())),
            request::Body::Range(range) if !range.background => ("range", Some(range.start.clone())),
            request::Body::Write(req) => {
                ("write", req.write.as_ref().or(shared_writes.first()).and_then(|it| first(&it.operations)))
            }
            request::Body::Commit(req) => ("commit", req.transaction.as_ref().and_then(|it| first(&it.then))),
            request::Body::Memory(req) => ("memory", first(&req.operations)),
            request::Body::Fresh(_) => ("snapshot", None),
            request::Body::Scan(req) => ("scan", req.ranges.first().map(|range| range.start.clone())),
            request::Body::Checksum(_) => ("checksum", None),
            request::Body::Versions(_) => ("versions", None),
            _ => return None,
        };
        Some(Summary { id, operation, shard, bytes, key })
    }
}

impl NodeRequestHandler {
    /// Records a request that has ended at `now`, if it was slow or its caller has asked for a trace.
    pub(super) fn record_if_slow(
        &self,
        (from, context): (&dyn Connection, &RequestContext),
        request: Summary,
        (mut timeline, now): (Timeline, Instant),
        result: &HandlerResult,
    ) {
        let (took, slow_ms) = (now - timeline.received, self.view.current().settings.slow_ms);
        let is_slow = slow_ms > 0 && took > Duration::from_millis(slow_ms);
        if !is_slow && !context.sampled {
            return;
        }
        if let Some(replica) = self.shards.get(request.shard).filter(|_| result.is_err()) {
            timeline.add_entry_in_flight(replica.group.entry_tracker());
        }
        timeline.reach(Milestone::Answered, now);
        let stage = |(name, us): (&str, u32)| StageTime { name: name.to_owned(), duration_us: us.into() };
        let key = request.key.and_then(|key| Key::from_internal(key).ok());
        let (shard, entry_index) = timeline.entry.unwrap_or((request.shard, 0));
        let (total_us, trace) = (took.as_micros() as u64, context.trace());
        let (caller, from) = self.describe_caller(from, context);
        let record = SlowRequest {
            id: request.id,
            received_us: (self.clock.wall_ms() * 1000).saturating_sub(total_us),
            total_us,
            operation: request.operation.to_owned(),
            shard: shard.0,
            caller,
            from,
            result: result.as_ref().map_or_else(|failed| code_name(failed.code()), |_| "ok".to_owned()),
            bytes: request.bytes as u64,
            key: key.map(loggable_key).unwrap_or_default(),
            stages: timeline.milestones.stages().map(stage).collect(),
            entry_index,
            follower_fsync_us: timeline.follower_fsync_us.into(),
            trace_id: trace.map(|it| Bytes::copy_from_slice(&it.trace_id.to_be_bytes())).unwrap_or_default(),
            parent_span: trace.map_or(0, |trace| trace.span_id),
        };
        self.slow_log.push(record, is_slow);
    }

    /// The name of the caller, and where its request came from.
    fn describe_caller(&self, from: &dyn Connection, context: &RequestContext) -> (String, String) {
        match (from.peer(), context.gateway_caller()) {
            (Peer::Node(node), Some(caller)) => {
                let cluster = self.view.current();
                let mut names = cluster.access.users().map(|user| user.record.name.as_str());
                let name = names.find(|name| user_id(name) == caller.user);
                (name.unwrap_or("anonymous").to_owned(), format!("gateway of {node}"))
            }
            (Peer::Node(node), None) => (node.to_string(), "member".to_owned()),
            (Peer::Client(name), _) => (name.clone(), from.remote_addr().to_string()),
            (Peer::Stranger, _) => ("anonymous".to_owned(), from.remote_addr().to_string()),
        }
    }

    /// `gateway_user` counts only if the caller is a member.
    pub(super) async fn debug(
        &self,
        from: &dyn Connection,
        id: u64,
        request: DebugRequest,
        gateway_user: Option<&str>,
    ) -> HandlerResult {
        let reader = match from.peer() {
            Peer::Client(name) => Some(name.as_str()),
            Peer::Node(_) => gateway_user,
            Peer::Stranger => None,
        };
        let mut reply = DebugReply::default();
        match request.query.ok_or_else(|| invalid(reason::UNKNOWN_DEBUG_QUERY))? {
            debug_request::Query::Slow(query) => reply.slow = self.slow_requests(reader, &query),
            debug_request::Query::Clients(_) => reply.clients = self.recent_load(reader),
            debug_request::Query::Disconnect(order) => {
                reply.disconnected = self.disconnect(from, id, *order)?;
            }
            debug_request::Query::Profile(query) => {
                let duration = Duration::from_millis(query.duration_ms.into());
                reply.profile = Some(self.profile(from, id, duration).await?);
            }
        }
        Ok(reply::Body::Debug(reply))
    }

    fn slow_requests(&self, reader: Option<&str>, query: &SlowQuery) -> Vec<SlowRequest> {
        let cluster = self.view.current();
        let mut records = self.slow_log.newest(query);
        for record in &mut records {
            if self.lacks_permissions(&cluster)
                || !is_permitted(&cluster.access, reader, RequiredPermission::Key(Verb::Read, &record.key))
            {
                record.key = Bytes::new();
            }
        }
        records
    }

    async fn profile(&self, from: &dyn Connection, id: u64, duration: Duration) -> Result<Profile, Failure> {
        if duration.is_zero() || duration > PROFILE_MAX {
            return Err(invalid(format!("a profile takes between 1 ms and {} s", PROFILE_MAX.as_secs())));
        }
        let profiler = self.exec.blocking(Profiler::start).await.map_err(|error| match error {
            ProfileError::Running => failure(FailureCode::FailureConflict, error),
            ProfileError::Unavailable(_) => invalid(error),
        })?;
        let caller = AuditCaller::from_connection(from);
        self.audit.record_limited(&caller, "start a CPU profile", &AuditOutcome::Done, Some(id));
        tokio::time::sleep(duration).await;
        Ok(self.exec.blocking(move || profiler.finish()).await)
    }
}

/// Copies a user's key, so that the log does not retain the request. The page of a collection is logged as the
/// collection's key. System keys and hidden keys are not logged.
fn loggable_key(key: Key) -> Bytes {
    let key = key.owner_of_page().map_or(key, |(owner, _)| owner);
    key.database().map(|_| Bytes::copy_from_slice(key.as_bytes())).unwrap_or_default()
}

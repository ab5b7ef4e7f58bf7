//! Client request handling: dispatch, timeouts, and the requests about the cluster itself (shard map, status
//! and admin).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::reason::UNKNOWN_REQUEST;
use nodenomad_model::schedule::placement::Policy;
use nodenomad_model::wire::{NodeRecord, ShardRecord, outcome};
use nodenomad_net::future::boxed;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{self, Failure, FailureCode, Reply, Request, RequestContext, reply, request};
use nodenomad_replication::replica::Replica;
use nodenomad_replication::stages::{self, Timeline};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use super::NodeRequestHandler;
use super::admission::caller_of;
use super::client_request::{ClientCall, ClientRequest, RequestKind, acting_user};
use super::diagnostics::Summary;
use super::failures::{HandlerResult, damage_failure, failure, invalid, not_leader};
use super::page_turns::PageTurns;
use super::pending_reply::PendingReply;
use super::range_move_wait::is_redirect;
use super::request_limiter::SMALL_RESPONSE_BYTES;
use crate::counters::request_metrics::operation;
use crate::features::audit::AuditCaller;
use crate::meta::controller::admin::AdminCaller;

/// Upper bound on a request's timeout, whatever the client specifies.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a "not leader" response waits until it can name the new leader. This is the usual duration of an
/// election.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_millis(500);

impl NodeRequestHandler {
    /// Serves one encoded client request, and returns the encoded reply.
    pub(super) async fn serve_client(&self, from: &dyn Connection, body: Bytes) -> Bytes {
        self.sample_encoded_origin(from.peer(), &body);
        let bytes = body.len();
        let decode = move || {
            let context = RequestContext::decode(&body[..])?;
            Ok((Request::decode(body)?, context))
        };
        let mut reply = self.admit_and_serve(from, bytes, decode).await;
        // Encoding copies the value, which many small writes can have found at once.
        if let Some(reply::Body::Write(written)) = &mut reply.body
            && let Some(outcome::Kind::ConditionFailed(failed)) = &mut written.kind
            && failed.value.len() > SMALL_RESPONSE_BYTES
        {
            Box::pin(self.limiter.wait_or_omit_value(failed)).await;
        }
        self.encode_reply(reply)
    }

    /// Serves a client request if the node has capacity for it. `decode` is called only after the request was
    /// admitted.
    pub(super) async fn admit_and_serve(
        &self,
        from: &dyn Connection,
        bytes: usize,
        decode: impl FnOnce() -> Result<(Request, RequestContext), prost::DecodeError>,
    ) -> Reply {
        let _permit = match self.limiter.try_acquire(bytes) {
            Ok(permit) => permit,
            Err(full) => {
                self.counts.overload.inc();
                return self.reply(Err(failure(FailureCode::FailureBusy, full)));
            }
        };
        let Ok((envelope, context)) = decode() else {
            self.counts.undecodable.inc();
            return self.reply(Err(invalid("the request cannot be decoded")));
        };
        let (id, caller) = (envelope.id, from.peer());
        let span = tracing::debug_span!("request", id = format_args!("{id:016x}"), from = %caller);
        let timeout = Duration::from_millis(u64::from(envelope.timeout_ms)).min(TIMEOUT_MAX);
        let Some(body) = envelope.body else {
            self.counts.undecodable.inc();
            return self.reply(Err(invalid(UNKNOWN_REQUEST)));
        };
        // Every client begins with this request.
        if envelope.map_version == 0 && matches!(body, request::Body::Map(_)) {
            self.audit_own_key(from);
        }
        let request = ClientRequest::new(body, envelope.extension);
        if let Err(refusal) = self.authorize_client(from, id, &request.body) {
            return self.reply(Err(refusal));
        }
        let counted = match self.begin_native(from, &request, &context, bytes) {
            Ok(counted) => counted,
            Err(refusal) => return self.reply(Err(refusal)),
        };
        if let Err(redirect) = self.check_classes_known(envelope.map_version, &request.body) {
            return self.reply(Err(redirect));
        }
        let (shard, proposes) = (shard_of(&request.body), is_change(&request.body));
        let ends_with_shard = self.ends_with_shard(&request, shard);
        if let Err(refusal) = self.check_progress(&request.body, false) {
            let result = Err(refusal);
            self.counts.record_request(operation(&request.body), Duration::ZERO, &result);
            return self.reply(result);
        }
        if proposes && self.delays_writes() {
            let reason = "the node has just restarted, and is checking that it is still the only member";
            return self.reply(Err(failure(FailureCode::FailureBusy, reason)));
        }
        let (operation, start) = (operation(&request.body), Instant::now());
        if !matches!(request.kind, RequestKind::GetAcrossShards(_)) {
            self.wait_for_split_child(shard, timeout).await;
        }
        let deadline = start + timeout;
        if let Err(refusal) = self.wait_for_read_time(&request.body, deadline).await {
            return self.reply(Err(refusal));
        }
        let summary = Summary::of(id, shard, bytes, &request.body, request.shared_writes());
        let gate = self.gate(&request);
        let callers = request.callers();
        let range = if let request::Body::Range(range) = &request.body {
            Some(Box::new(range.clone()))
        } else {
            None
        };
        let mut pending = PendingReply::default();
        let (result, timeline) = {
            let pending = &mut pending;
            let call = ClientCall { from, id, deadline, context: &context };
            let caller = || caller_of(from, &context);
            let serve = move || self.serve(call, request, pending);
            // Pinned first, because each wrapper would copy this large future.
            let served = pin!(self.serve_in_turn(gate, caller, deadline, serve));
            let served = async move {
                tokio::select! {
                    biased;
                    result = served => result,
                    ended = self.until_shard_blocked(shard, proposes), if ends_with_shard => Some(Err(ended)),
                }
            };
            let recorded = pin!(stages::record(Timeline::new(start), served.instrument(span.clone())));
            stages::finish(recorded).await
        };
        // The page has left its gate, where it would keep point reads waiting.
        let result = match (result, range) {
            (Some(Ok(reply::Body::Range(page))), Some(range)) if PageTurns::is_needed_by(&page) => {
                let caller = caller_of(from, &context);
                boxed(move || async move {
                    match self.admission.page_turns.wait(page, caller, deadline).await {
                        Some(page) => Some(Ok(reply::Body::Range(page))),
                        None => timeout_at(deadline, self.range(*range)).await.ok(),
                    }
                })
                .await
            }
            (result, _) => result,
        };
        let result = result.unwrap_or_else(|| match proposes {
            true => Err(failure(
                FailureCode::FailureUnknown,
                "the request timed out while the change was in progress",
            )),
            false => Err(failure(FailureCode::FailureTimeout, "the request timed out")),
        });
        let result = match result {
            // Nothing was proposed, so this stays a definite failure however long it takes to find the
            // leader.
            Err(failure) if failure.code() == FailureCode::FailureNotLeader => {
                let limit = LEADER_WAIT_TIMEOUT.min(timeout.saturating_sub(start.elapsed()));
                Err(boxed(|| self.with_leader(shard, failure, limit)).await)
            }
            result if is_redirect(&result) && !pending.has_applied_writes() => {
                boxed(|| self.wait_for_map(shard, timeout.saturating_sub(start.elapsed()))).await;
                // Return the new map version. With the old map, the client would send the request here again.
                result.map_err(|refusal| Failure { map_version: self.map_version(), ..refusal })
            }
            result => result,
        };
        if let Err(failure) = &result {
            span.in_scope(|| tracing::debug!(code = failure.code().as_str_name(), failure.message, "failed"));
        }
        if let Ok(reply::Body::Get(found)) = &result
            && !context.peek
        {
            self.renew_read_keys(found);
        }
        let end = Instant::now();
        // Each get or write of a shared request counts as a request. A skipped one is counted when it is sent again.
        for _ in 0..pending.answered(callers, &result) {
            self.counts.record_request(operation, end - start, &result);
        }
        if let Some(summary) = summary {
            self.record_if_slow((from, &context), summary, (timeline, end), &result);
        }
        self.end_native(counted, &result);
        self.complete_reply(result, pending)
    }

    /// Authorizes a request, and audits a refusal.
    fn authorize_client(&self, from: &dyn Connection, id: u64, body: &request::Body) -> Result<(), Failure> {
        self.check_request(from.peer(), body).inspect_err(|refusal| {
            self.counts.forbidden.inc();
            self.audit_denied(&AuditCaller::from_connection(from), Some(id), body, refusal);
        })
    }

    /// A watch request waits for a long time, so it is authorized again whenever permissions may have changed, and
    /// before its changes are returned.
    async fn watch(&self, from: &dyn Connection, id: u64, req: wire::ChangesRequest) -> HandlerResult {
        let (body, mut views) = (request::Body::Changes(req.clone()), self.view.watch());
        let shard = ShardId(req.shard);
        let mut changes = std::pin::pin!(self.changes(req));
        loop {
            tokio::select! {
                biased;
                result = &mut changes => return self.authorize_client(from, id, &body).and(result),
                refusal = self.until_verdict(move |it| it.blocked.contains(&shard)) => return Err(refusal),
                Ok(()) = views.changed(), if matches!(from.peer(), Peer::Client(_)) => self.authorize_client(from, id, &body)?,
            }
        }
    }

    /// Encodes a reply, with the offset of the cluster time. If too many large responses are already buffered, the reply
    /// to a read is replaced with a refusal.
    fn encode_reply(&self, mut reply: Reply) -> Bytes {
        reply.time_lead_ms = self.clock.lead_ms();
        reply.time_step_ms = self.clock.pending_step().ms;
        let encoded = reply.encode_to_vec();
        // The result of a change must always be delivered.
        if matches!(&reply.body, Some(reply::Body::Outbox(it)) if it.overlay.is_none() && it.dead_letters.is_empty())
        {
            return encoded.into();
        }
        if matches!(reply.body, Some(reply::Body::Write(_) | reply::Body::Commit(_) | reply::Body::Admin(_)))
        {
            return self.limiter.count_response(encoded);
        }
        // A request to the memory tier may have written, and its retry gets the same results.
        let is_memory = matches!(reply.body, Some(reply::Body::Memory(_)));
        let code = if is_memory { FailureCode::FailureUnknown } else { FailureCode::FailureBusy };
        drop(reply);
        self.limiter.track_response(encoded).unwrap_or_else(|full| {
            self.counts.overload.inc();
            self.reply(Err(failure(code, full))).encode_to_vec().into()
        })
    }

    pub(super) fn reply(&self, result: HandlerResult) -> Reply {
        let body = result.unwrap_or_else(reply::Body::Failure);
        Reply { stamp: self.clock.highest_applied().0, body: Some(body), ..Reply::default() }
    }

    /// Adds the leader to a "not leader" failure, waiting up to `limit` for an election, so that the client
    /// does not need to search for the leader.
    async fn with_leader(&self, shard: ShardId, refusal: Failure, limit: Duration) -> Failure {
        let Some(replica) = self.shards.get(shard) else { return refusal };
        match replica.next_leader(limit).await {
            Some(leader) => not_leader(Some(leader)),
            None => refusal,
        }
    }

    /// Serves a request whose envelope is authorized. A plain get or write has no other rules, and needs no allocation here.
    async fn serve(
        &self,
        call: ClientCall<'_>,
        request: ClientRequest,
        pending: &mut PendingReply,
    ) -> HandlerResult {
        match request {
            ClientRequest { kind: RequestKind::Plain, body: request::Body::Get(get) } => {
                self.get(get, call.context.peek).await
            }
            // The memory tier has no locks, and there an ordinary get confirms leadership once for all its keys.
            ClientRequest { kind: RequestKind::SharedGet, body: request::Body::Get(get) }
                if get.options.is_some() || self.memory_replica(get.shard).is_some() =>
            {
                self.get(get, call.context.peek).await
            }
            ClientRequest { kind: RequestKind::Plain, body: request::Body::Write(write) } => {
                self.write(write, call.deadline).await
            }
            request => self.serve_audited(call, request, pending).await,
        }
    }

    /// Returns the handler of a request that has passed [`Self::check_rules`]. It is boxed, to keep the future and the
    /// stack frame of a single-key request small.
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub(super) fn handler<'a>(
        &'a self,
        call: ClientCall<'a>,
        request: ClientRequest,
        pending: &'a mut PendingReply,
    ) -> BoxFuture<'a, HandlerResult> {
        let ClientCall { from, id, deadline, context } = call;
        let ClientRequest { body, kind } = request;
        let mut is_shared = false;
        let mut shards = None;
        let mut reader = None;
        let mut job = None;
        let mut restored = Vec::new();
        // A kind either sets an option of its envelope's handler, or has its own handler.
        match kind {
            RequestKind::Plain => {}
            RequestKind::SharedGet => is_shared = true,
            RequestKind::GetAcrossShards(of_keys) => shards = Some(of_keys),
            RequestKind::WithWorkers => pending.with_workers = true,
            RequestKind::DebugForUser(user) => reader = Some(user),
            RequestKind::AdminForJob(claim) => job = Some(claim),
            RequestKind::AdminWithCredentials(credentials) => restored = credentials,
            RequestKind::SharedWrites { shard, writes } => {
                return boxed(move || self.serve_shared_writes(call, shard, writes, pending));
            }
            RequestKind::StopEvidence => return boxed(move || self.status_with_stop_evidence(pending)),
            RequestKind::Jobs(req) => {
                return boxed(move || async move {
                    let jobs =
                        Some(Box::new(self.serve_jobs(&req, acting_user(from, &body), deadline).await?));
                    Ok(pending.admin_reply(Reply { jobs, ..Reply::default() }))
                });
            }
            RequestKind::Catalog(req) => {
                return boxed(move || async move {
                    let catalog = Some(Box::new(self.serve_catalog(&req, acting_user(from, &body)).await?));
                    Ok(pending.admin_reply(Reply { catalog, ..Reply::default() }))
                });
            }
            RequestKind::Scrub(req) => {
                return boxed(move || async move {
                    let scrub = Some(Box::new(self.serve_scrub(&req)?));
                    Ok(pending.admin_reply(Reply { scrub, ..Reply::default() }))
                });
            }
            RequestKind::Recover(req) => {
                return boxed(move || async move {
                    let recover = Some(Box::new(self.serve_recover(&req, acting_user(from, &body)).await?));
                    Ok(pending.admin_reply(Reply { recover, ..Reply::default() }))
                });
            }
        }
        // A client that asks for the workers can manage without the response. Any other client has no other source
        // while there is no quorum.
        let needs_quorum = pending.with_workers;
        match body {
            request::Body::Get(get) if is_shared || shards.is_some() => {
                boxed(move || self.serve_shared_get(call, get, shards, pending))
            }
            request::Body::Get(get) => boxed(move || self.get(get, context.peek)),
            request::Body::Write(write) => boxed(move || self.write(write, deadline)),
            request::Body::Range(range) => boxed(move || self.range(range)),
            request::Body::Memory(req) => boxed(move || self.memory_request(req)),
            request::Body::Tier(req) => boxed(move || self.change_tier(req)),
            request::Body::Map(map) => boxed(move || self.map(map)),
            request::Body::Status(status) => boxed(move || self.status(from, status.cluster, needs_quorum)),
            request::Body::Digest(digest) => boxed(move || self.digest(ShardId(digest.shard))),
            request::Body::Admin(admin) => boxed(move || self.serve_admin(call, admin, job, restored)),
            request::Body::Outbox(req) => boxed(move || self.serve_outbox(from, id, *req)),
            request::Body::Monitor(req) => boxed(move || self.serve_monitor(from.peer(), req, pending)),
            request::Body::History(req) => boxed(move || self.read_history(from.peer(), req)),
            request::Body::Fresh(req) => boxed(move || {
                self.unless_cut_off(FailureCode::FailureTimeout, boxed(move || self.snapshot_time(req)))
            }),
            request::Body::Commit(commit) => boxed(move || {
                self.unless_cut_off(
                    FailureCode::FailureUnknown,
                    self.commit_audited(from, id, deadline, commit, context.turn),
                )
            }),
            request::Body::Turn(req) => {
                boxed(move || self.turn(req, caller_of(from, context).user, deadline))
            }
            request::Body::Outcome(req) => boxed(move || self.outcome(req)),
            request::Body::Changes(req) => boxed(move || self.watch(from, id, req)),
            request::Body::Versions(req) => boxed(move || self.versions(req)),
            request::Body::Scan(req) => boxed(move || self.scan(req)),
            request::Body::Checksum(req) => boxed(move || self.checksum(req)),
            request::Body::Sizes(req) => boxed(move || self.sizes(req)),
            request::Body::Debug(req) => {
                boxed(move || async move { self.debug(from, id, req, reader.as_deref()).await })
            }
            request::Body::Audit(req) => boxed(move || self.last_audit_lines(req.limit as usize)),
        }
    }

    async fn last_audit_lines(&self, limit: usize) -> HandlerResult {
        Ok(reply::Body::Audit(wire::AuditReply { lines: self.audit.last(limit).await }))
    }

    pub(super) fn shard(&self, shard: u64) -> Result<Arc<Replica>, Failure> {
        self.shards.get(ShardId(shard)).ok_or_else(|| match self.shards.suspension(ShardId(shard)) {
            Some(cause) => damage_failure(ShardId(shard), cause),
            None => self.wrong_shard(format!("shard s{shard} has no replica on this node")),
        })
    }

    async fn map(&self, req: wire::MapRequest) -> HandlerResult {
        if req.newest {
            self.sync_meta_leader().await?;
        }
        Ok(reply::Body::Map(self.known_map()))
    }

    pub(super) fn map_version(&self) -> u64 {
        self.view.current().map.version().0
    }

    /// Returns this node's copy of the shard map.
    pub(super) fn known_map(&self) -> wire::MapReply {
        let cluster = self.view.current();
        let replicas = self.shards.all();
        let leaders = replicas.iter().filter_map(|replica| {
            let node = replica.group.leadership().node?;
            Some(wire::Leader { shard: replica.shard.0, node: node.0 })
        });
        wire::MapReply {
            version: cluster.map.version().0,
            cluster_id: self.join_handler.cluster_id.clone(),
            nodes: cluster.map.nodes().map(NodeRecord::from).collect(),
            shards: cluster.map.shards().map(ShardRecord::from).collect(),
            leaders: leaders.collect(),
            cluster_version: cluster.map.cluster_version().0,
            placement: map_placement(&cluster.map),
            restored: cluster.backups.restored.clone(),
            classes: cluster.map.classes().to_wire(),
        }
    }

    /// The `monitor` permission is enough to learn of old locks and conflicts, but not the names of their keys.
    fn contention(&self, caller: &Peer) -> Option<wire::TransactionContention> {
        let mut found = self.transactions.problems()?;
        for key in found.old_locks.iter_mut().map(|lock| &mut lock.home).chain([&mut found.key]) {
            let get = wire::Get { key: key.clone(), ..wire::Get::default() };
            if self.check_request(caller, &request::Body::Get(get)).is_err() {
                key.clear();
            }
        }
        Some(found)
    }

    async fn status(&self, from: &dyn Connection, cluster: bool, needs_quorum: bool) -> HandlerResult {
        let now = self.clock.peek().0;
        if !cluster {
            let own = wire::NodeStatus {
                transactions: self.contention(from.peer()),
                clients: self.recent_clients.unknown(&self.view.current().access),
                links: self.reports.all_links(),
                ..self.reports.own_status()
            };
            return Ok(reply::Body::Status(wire::StatusReply { nodes: vec![own], now }));
        }
        let term = Box::pin(self.await_reports(needs_quorum)).await?;
        Ok(reply::Body::Status(wire::StatusReply { nodes: self.current_reports(term), now }))
    }

    /// The members' last reports, with this node's current state instead of its own.
    pub(super) fn current_reports(&self, term: u64) -> Vec<wire::NodeStatus> {
        let own = self.reports.own_status();
        let mut nodes = self.reports.all(term);
        nodes.retain(|node| node.node != own.node);
        nodes.push(own);
        nodes.sort_by_key(|node| node.node);
        nodes
    }

    /// Returns this node's term as the meta leader, once its reports describe the cluster. An isolated leader would show
    /// the majority as silent, and so would a new leader before every member has had time to report.
    pub(super) async fn await_reports(&self, needs_quorum: bool) -> Result<u64, Failure> {
        if needs_quorum {
            // After `Busy`, the client would ask this node again.
            self.confirm_meta_leader()
                .await
                .map_err(|refusal| Failure { code: FailureCode::FailureNotLeader.into(), ..refusal })?;
        }
        let Some(term) = self.metadata.leader_term() else { return Err(self.not_meta_leader()) };
        let nodes: Vec<NodeId> = self.view.current().map.members().map(|node| node.id).collect();
        self.reports.wait_for_reports(term, &nodes).await;
        Ok(term)
    }

    pub(super) fn not_meta_leader(&self) -> Failure {
        let leader = self.metadata.replica().ok().and_then(|meta| meta.group.leadership().node);
        not_leader(leader)
    }

    async fn digest(&self, shard: ShardId) -> HandlerResult {
        let digest = self.shard(shard.0)?.store.digest().await;
        let digest = digest.map_err(|error| failure(FailureCode::FailureInternal, error))?;
        Ok(reply::Body::Digest(wire::DigestReply {
            applied_index: digest.applied.index,
            digest: Bytes::copy_from_slice(&digest.digest),
            keys: digest.keys,
        }))
    }

    pub(super) async fn admin(
        &self,
        caller: &AdminCaller,
        request: wire::AdminRequest,
        deadline: Instant,
    ) -> HandlerResult {
        let mut warning = None;
        if let Some(wire::admin_request::Body::ClassChange(change)) = &request.body {
            self.check_consumers(change, deadline).await?;
            warning = self.missing_merge_function(change, deadline).await;
        }
        self.confirm_meta_leader().await?;
        let response = self.controller.serve_for(request, caller).await;
        let mut response = response.map_err(|error| self.admin_failure(error))?;
        response.sentences.extend(warning);
        Ok(reply::Body::Admin(response))
    }

    /// Like [`Self::confirm_meta_leader`], and also waits until this node's view has all committed metadata.
    pub(super) async fn sync_meta_leader(&self) -> Result<(), Failure> {
        self.confirm_meta_leader().await?;
        self.controller.sync_view().await.map_err(|error| self.admin_failure(error))
    }

    /// Confirms with a quorum that this node still leads the meta shard. A response from the metadata is then
    /// at least as new as the request.
    pub(super) async fn confirm_meta_leader(&self) -> Result<(), Failure> {
        if self.metadata.leader_term().is_none() {
            return Err(self.not_meta_leader());
        }
        let meta = self.metadata.replica().map_err(|error| failure(FailureCode::FailureBusy, error))?;
        let round = meta
            .rounds
            .join()
            .await
            .ok_or_else(|| failure(FailureCode::FailureBusy, "too many concurrent reads"))?;
        round.map(drop).map_err(|error| self.confirm_failure(error))
    }
}

/// Returns true if the request changes state, so that its outcome is unknown after a timeout.
fn is_change(body: &request::Body) -> bool {
    if let request::Body::Outbox(request) = body {
        return request.is_change();
    }
    matches!(body, request::Body::Write(_) | request::Body::Commit(_) | request::Body::Admin(_))
}

/// Returns the shard whose leader serves the request.
fn shard_of(body: &request::Body) -> ShardId {
    match body {
        request::Body::Get(get) => ShardId(get.shard),
        request::Body::Range(range) => ShardId(range.shard),
        request::Body::Write(write) => ShardId(write.shard),
        request::Body::Memory(req) => ShardId(req.shard),
        request::Body::Tier(req) => ShardId(req.shard),
        request::Body::Digest(digest) => ShardId(digest.shard),
        request::Body::Changes(req) => ShardId(req.shard),
        request::Body::Versions(req) => ShardId(req.shard),
        request::Body::Scan(req) => ShardId(req.shard),
        request::Body::Checksum(req) => ShardId(req.shard),
        request::Body::Sizes(req) => ShardId(req.shard),
        request::Body::Map(_)
        | request::Body::Status(_)
        | request::Body::Admin(_)
        | request::Body::Outbox(_)
        | request::Body::Monitor(_)
        | request::Body::History(_)
        | request::Body::Audit(_)
        | request::Body::Debug(_)
        | request::Body::Fresh(_)
        | request::Body::Turn(_)
        | request::Body::Commit(_)
        | request::Body::Outcome(_) => ShardId::META,
    }
}

/// Returns the labels of the nodes, and the replica counts that classes set.
fn map_placement(map: &ShardMap) -> Option<Box<wire::MapPlacement>> {
    let labelled = map.members().filter(|node| !map.labels(node.id).is_empty());
    let nodes =
        labelled.map(|node| wire::NodeLabels { node: node.id.0, labels: map.labels(node.id).to_vec() });
    let shards = map.shards().filter_map(|shard| {
        Some(wire::ShardCopies { shard: shard.id.0, copies: Policy::of_shard(map, shard).copies?.into() })
    });
    let placement = wire::MapPlacement { nodes: nodes.collect(), shards: shards.collect() };
    (placement != wire::MapPlacement::default()).then(|| Box::new(placement))
}

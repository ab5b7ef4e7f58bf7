//! What clients ask of this node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use prost::Message;
use tokio::time::Instant;
use tracing::Instrument;

use crate::model::evaluate::check;
use crate::model::id::{NodeId, ShardId};
use crate::model::key::{Key, KeyRange, VALUE_MAX_BYTES};
use crate::model::map::Shard;
use crate::model::row::{RowKind, Version};
use crate::model::system::{SystemKey, is_sealed};
use crate::model::time::{ClockTooFarAhead, Timestamp};
use crate::model::version::DATABASES_SINCE;
use crate::model::wire::{NodeRecord, Operation, Outcome, ShardRecord, Write, operation, outcome};
use crate::net::fault::{Bug, Point, fault, planted};
use crate::net::transport::Connection;
use crate::net::wire::{self, Failure, FailureCode, Reply, Request, reply, request};
use crate::node::disk_space::grows;
use crate::node::meta::controller::admin::{AdminError, Caller};
use crate::node::meta::records::MetaError;
use crate::node::raft::group::{ConfirmError, ProposeError};
use crate::node::replica::{PageRequest, ReadError, ReadRequest, Rejected, Replica};
use crate::node::request_counts::operation;
use crate::node::store::StoreError;

use super::Requests;
use super::early::sends_elsewhere;

/// Longest a request may wait, whatever its client says.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a refusal waits until it can name a leader: as long as an election usually takes.
const LEADER_LIMIT: Duration = Duration::from_millis(500);
/// How long a refusal waits for a setting that was changed to reach this node: a few heartbeats.
const SETTING_LIMIT: Duration = Duration::from_millis(500);
/// A timestamp this far ahead is soon one of the past, or machines that stood still for so long have yet to learn
/// how late it is: the client is told to try again, not that it is wrong.
const AHEAD_PASSES_MS: u64 = 60_000;
/// Rows in one page.
pub const PAGE_MAX_ROWS: usize = 4096;
/// Rows in one page where a fault is asked for.
const SMALL_PAGE_ROWS: usize = 2;
/// Bytes in one page; a single larger row still goes, alone.
pub const PAGE_MAX_BYTES: usize = 1 << 20;
/// The same for whoever copies all that is stored: nobody waits for him, and others wait while a page is made and sent.
const COPY_PAGE_BYTES: usize = 128 << 10;
/// Keys of one request that are read at once.
const READ_AT_ONCE: usize = 64;
/// Bytes of one write, keys and all. It must fit the log's records and the frames that carry it to the other
/// replicas.
pub const WRITE_MAX_BYTES: usize = 17 << 20;

pub(super) type Answered = Result<reply::Body, Failure>;

pub(super) fn failure(code: FailureCode, message: impl ToString) -> Failure {
    Failure { code: code.into(), message: message.to_string(), ..Failure::default() }
}

impl Requests {
    /// Answers one request of a client.
    pub(super) async fn client(&self, from: &dyn Connection, body: Bytes) -> Reply {
        self.take_in(from, body.len(), || Request::decode(body)).await
    }

    /// The same of a request that is still to be read, as far as there is room for it.
    pub(super) async fn take_in(
        &self,
        from: &dyn Connection,
        bytes: usize,
        read: impl FnOnce() -> Result<Request, prost::DecodeError>,
    ) -> Reply {
        let _entered = match self.intake.enter(bytes) {
            Ok(entered) => entered,
            Err(full) => {
                self.counts.overload.inc();
                return self.reply(Err(failure(FailureCode::FailureBusy, full)));
            }
        };
        let Ok(request) = read() else {
            self.counts.undecodable.inc();
            return self.reply(Err(failure(FailureCode::FailureInvalid, "the request cannot be read")));
        };
        let (id, caller) = (request.id, from.peer());
        let span = tracing::debug_span!("request", id = format_args!("{id:016x}"), from = %caller);
        let timeout = Duration::from_millis(u64::from(request.timeout_ms)).min(TIMEOUT_MAX);
        let Some(body) = request.body else {
            self.counts.undecodable.inc();
            return self.reply(Err(failure(FailureCode::FailureInvalid, "an empty request")));
        };
        if let Err(refusal) = self.may_ask(caller, &body) {
            self.counts.forbidden.inc();
            self.note_refusal(from, id, &body, &refusal);
            return self.reply(Err(refusal));
        }
        let (shard, proposes) = (shard_of(&body), is_change(&body));
        let (operation, begin) = (operation(&body), Instant::now());
        self.wait_for_birth(shard, timeout).await;
        let left = timeout.saturating_sub(begin.elapsed());
        let answered = tokio::time::timeout(left, self.serve(from, id, body)).instrument(span.clone()).await;
        let answered = answered.unwrap_or_else(|_| match proposes {
            true => Err(failure(FailureCode::FailureUnknown, "out of time while the change was under way")),
            false => Err(failure(FailureCode::FailureTimeout, "out of time")),
        });
        let answered = match answered {
            // Nothing was proposed, however long it takes to say where to go.
            Err(failure) if failure.code() == FailureCode::FailureNotLeader => {
                let limit = LEADER_LIMIT.min(timeout.saturating_sub(begin.elapsed()));
                Err(Box::pin(self.with_leader(shard, failure, limit)).await)
            }
            answered if sends_elsewhere(&answered) => {
                Box::pin(self.wait_for_map(shard, timeout.saturating_sub(begin.elapsed()))).await;
                // Not the map of before: whoever has that one would come back with it.
                answered.map_err(|refusal| Failure { map_version: self.map_version(), ..refusal })
            }
            answered => answered,
        };
        if let Err(failure) = &answered {
            span.in_scope(|| tracing::debug!(code = failure.code().as_str_name(), failure.message, "failed"));
        }
        self.counts.answered(operation, begin.elapsed(), &answered);
        self.reply(answered)
    }

    /// The bytes of a reply; if too many large ones wait already, a refusal instead of what was only read.
    pub(super) fn kept(&self, reply: Reply) -> Bytes {
        let encoded = reply.encode_to_vec();
        // What was changed must be told.
        if matches!(reply.body, Some(reply::Body::Write(_) | reply::Body::Commit(_) | reply::Body::Admin(_)))
        {
            return encoded.into();
        }
        drop(reply);
        self.intake.keep(encoded).unwrap_or_else(|full| {
            self.counts.overload.inc();
            self.reply(Err(failure(FailureCode::FailureBusy, full))).encode_to_vec().into()
        })
    }

    fn reply(&self, answered: Answered) -> Reply {
        let body = answered.unwrap_or_else(reply::Body::Failure);
        Reply { stamp: self.clock.highest_applied().0, body: Some(body) }
    }

    /// A refusal that names who leads, even if that is only about to be known: whoever is refused then need
    /// not look.
    async fn with_leader(&self, shard: ShardId, refusal: Failure, limit: Duration) -> Failure {
        let Some(replica) = self.shards.get(shard) else { return refusal };
        match replica.next_leader(limit).await {
            Some(leader) => not_leader(Some(leader)),
            None => refusal,
        }
    }

    async fn serve(&self, from: &dyn Connection, id: u64, body: request::Body) -> Answered {
        // What is rare, or much work, is in a box, so that the futures of single keys are small.
        match body {
            request::Body::Get(get) => self.get(get).await,
            request::Body::Range(range) => Box::pin(self.range(range)).await,
            request::Body::Write(write) => self.write(write).await,
            request::Body::Map(map) => Box::pin(self.map(map)).await,
            request::Body::Status(status) => self.status(status.cluster).await,
            request::Body::Digest(digest) => Box::pin(self.digest(ShardId(digest.shard))).await,
            request::Body::Admin(admin) => Box::pin(self.order(from, id, admin)).await,
            request::Body::Monitor(asked) => self.monitor(&asked).await,
            request::Body::Fresh(asked) => Box::pin(self.snapshot_time(asked)).await,
            request::Body::Commit(commit) => Box::pin(self.commit(commit)).await,
            request::Body::Outcome(asked) => Box::pin(self.outcome(asked)).await,
            request::Body::Changes(asked) => Box::pin(self.changes(asked)).await,
            request::Body::Versions(asked) => Box::pin(self.versions(asked)).await,
            request::Body::Audit(asked) => {
                let lines = Box::pin(self.audit.last(asked.limit as usize)).await;
                Ok(reply::Body::Audit(wire::AuditReply { lines }))
            }
        }
    }

    pub(super) fn shard(&self, shard: u64) -> Result<Arc<Replica>, Failure> {
        self.shards.get(ShardId(shard)).ok_or_else(|| Failure {
            map_version: self.map_version(),
            ..failure(FailureCode::FailureWrongShard, format!("s{shard} is not on this node"))
        })
    }

    /// Reads a key, and as many of the further ones as fit a page.
    async fn get(&self, get: wire::Get) -> Answered {
        let (shard, options, collections) = (get.shard, get.options, get.collections);
        let get_one = |key: &Bytes| self.get_one(shard, key.clone(), options, collections);
        let first = get_one(&get.key).await?;
        let mut more = Vec::new();
        if !get.more.is_empty() {
            let mut bytes = value_bytes(&first);
            for keys in get.more[..get.more.len().min(PAGE_MAX_ROWS)].chunks(READ_AT_ONCE) {
                if bytes >= PAGE_MAX_BYTES {
                    break;
                }
                let found = Box::pin(try_join_all(keys.iter().map(get_one))).await?;
                bytes += found.iter().map(value_bytes).sum::<usize>();
                more.extend(found.into_iter().map(|row| wire::GetReply { row, more: Vec::new() }));
            }
        }
        Ok(reply::Body::Get(wire::GetReply { row: first, more }))
    }

    async fn get_one(
        &self,
        shard: u64,
        key: Bytes,
        options: Option<wire::ReadOptions>,
        collections: bool,
    ) -> Result<Option<wire::Row>, Failure> {
        let key = Key::from_internal(key).map_err(invalid)?;
        if is_secret(&key) {
            return Err(failure(FailureCode::FailureForbidden, "this key is sealed"));
        }
        let replica = self.shard(shard)?;
        let request = request(options);
        let found = match replica.get(&key, request).await {
            Err(ReadError::Held(_)) => {
                let read = |request| replica.get(&key, request).boxed();
                Box::pin(self.read_past(&replica, request, read)).await?
            }
            found => found.map_err(|error| self.read_failure(error))?,
        };
        match found {
            Some(Version { kind: RowKind::Collection, .. }) if !collections => {
                let message =
                    "it holds a collection of the Redis door: only programs that come there read it";
                Err(failure(FailureCode::FailureInvalid, message))
            }
            Some(Version { kind: RowKind::Page, .. }) if !collections => Ok(None),
            found => Ok(found.map(|version| row(&key, version))),
        }
    }

    async fn range(&self, asked: wire::Range) -> Answered {
        let which = asked.which();
        let start = Key::from_internal(asked.start).map_err(invalid)?;
        let end = Some(asked.end).filter(|end| !end.is_empty()).map(Key::from_internal);
        let range = KeyRange::new(start, end.transpose().map_err(invalid)?);
        if range.end.is_none() && !range.start.is_of_version_1() {
            // Whoever knows of these databases says where they end.
            return Ok(reply::Body::Range(wire::RangeReply::default()));
        }
        let page = PageRequest {
            range: range.within_keyspace(),
            limit: match asked.limit as usize {
                _ if fault(Point::SmallPage) => SMALL_PAGE_ROWS,
                0 => PAGE_MAX_ROWS,
                limit => limit.min(PAGE_MAX_ROWS),
            },
            max_bytes: if which == wire::Rows::All { COPY_PAGE_BYTES } else { PAGE_MAX_BYTES },
            reverse: asked.reverse,
        };
        let replica = self.shard(asked.shard)?;
        let request = request(asked.options);
        let found = match replica.range(page.clone(), request).await {
            Err(ReadError::Held(_)) => {
                let read = |request| replica.range(page.clone(), request).boxed();
                Box::pin(self.read_past(&replica, request, read)).await?
            }
            found => found.map_err(|error| self.read_failure(error))?,
        };
        let (page, judged_at) = found;
        let is_wanted = |kind: RowKind| match which {
            wire::Rows::Values => kind == RowKind::Value,
            wire::Rows::Keys => kind != RowKind::Page,
            wire::Rows::All => true,
        };
        let visible = page.rows.into_iter().filter(|(key, found)| !is_secret(key) && is_wanted(found.kind));
        let shown = |(key, version): (Key, Version)| {
            let told = match version.kind {
                _ if version.stamp.0 <= asked.known => 0,
                _ if !asked.keys_only => usize::MAX,
                RowKind::Collection => 1,
                RowKind::Value | RowKind::Page => 0,
            };
            let value = version.value.map(|value| value.slice(..value.len().min(told)));
            row(&key, Version { value, ..version })
        };
        Ok(reply::Body::Range(wire::RangeReply {
            rows: visible.map(shown).collect(),
            next: page.next.map(|key| key.to_bytes()).unwrap_or_default(),
            at: request.at.unwrap_or(judged_at).0,
        }))
    }

    async fn write(&self, request: wire::WriteRequest) -> Answered {
        let mut write =
            request.write.ok_or_else(|| failure(FailureCode::FailureInvalid, "a write of nothing"))?;
        if planted(Bug::RetryAppliedTwice) {
            write.identity = None;
        }
        check(&write).map_err(invalid)?;
        let bytes = write.encoded_len();
        if bytes > WRITE_MAX_BYTES {
            let message = format!("a write of {bytes} bytes; at most {WRITE_MAX_BYTES} are allowed");
            return Err(failure(FailureCode::FailureInvalid, message));
        }
        let limit = self.value_limit(&write).await;
        for operation in &write.operations {
            self.check_written(&operation.key)?;
            let Some(operation::Change::Put(put)) = &operation.change else { continue };
            if put.kind != RowKind::Value.number() {
                let message = "a collection is written by transactions only";
                return Err(failure(FailureCode::FailureInvalid, message));
            }
            if put.value.len() as u64 > limit {
                let message = format!("a value of {} bytes; at most {limit} are allowed", put.value.len());
                return Err(failure(FailureCode::FailureInvalid, message));
            }
        }
        let replica = self.shard(request.shard)?;
        // Whoever leads instead may have room.
        if grows(&write) && replica.group.leadership().here {
            self.disk_space
                .check_growing(replica.shard)
                .map_err(|full| failure(FailureCode::FailureFull, full))?;
        }
        let pace = self.memory.pace().max(replica.store.split_pace());
        if !pace.is_zero() {
            tokio::time::sleep(pace).await;
        }
        if let Some(refused) = replica.refuse_moved(&write) {
            return Ok(reply::Body::Write(refused));
        }
        if planted(Bug::EpochAtReceipt) && write.epoch != replica.store.state(|state| state.epoch) {
            return Err(failure(FailureCode::FailureWrongShard, "made for another epoch"));
        }
        // Where nothing is locked now it hardly ever is when the write comes to it.
        let spare = replica.store.has_locks().then(|| write.clone());
        let outcome = match replica.write(write).await {
            Ok(Outcome { kind: Some(outcome::Kind::Locked(locked)), .. }) => {
                Box::pin(self.write_after(&replica, spare, *locked)).await
            }
            outcome => outcome,
        };
        if outcome.is_ok() && fault(Point::LostAnswer) {
            return Err(failure(FailureCode::FailureUnknown, "the answer was lost"));
        }
        Ok(reply::Body::Write(outcome.map_err(|rejected| self.rejected(rejected))?))
    }

    /// Whether users may write a key of this stored form, which has been checked.
    pub(super) fn check_written(&self, key: &[u8]) -> Result<(), Failure> {
        let usual = Key::FIRST_USER;
        let (first, usual) = (key.first(), usual.as_bytes().first());
        if first < usual {
            let message = "keys that start with `_/` are the cluster's own";
            return Err(failure(FailureCode::FailureForbidden, message));
        }
        let version = self.shards.versions().cluster();
        if first > usual && version < DATABASES_SINCE {
            let message = format!(
                "the cluster has version {version}, and other databases begin with {DATABASES_SINCE}"
            );
            return Err(failure(FailureCode::FailureNotYet, message));
        }
        Ok(())
    }

    /// The largest value allowed. Who has just raised it may write before this node has heard of it.
    async fn value_limit(&self, write: &Write) -> u64 {
        let put = |operation: &Operation| match &operation.change {
            Some(operation::Change::Put(put)) => put.value.len() as u64,
            _ => 0,
        };
        let largest = write.operations.iter().map(put).max().unwrap_or(0);
        let limit = self.view.now().settings.value_max_bytes;
        if largest <= limit || largest > VALUE_MAX_BYTES as u64 {
            return limit;
        }
        let mut changes = self.view.watch();
        let raised = changes.wait_for(|cluster| cluster.settings.value_max_bytes >= largest);
        let _ = tokio::time::timeout(SETTING_LIMIT, raised).await;
        self.view.now().settings.value_max_bytes
    }

    async fn map(&self, asked: wire::MapRequest) -> Answered {
        if asked.newest {
            self.confirm_meta().await?;
            self.controller.see_all().await.map_err(|error| self.refused(error))?;
        }
        Ok(reply::Body::Map(self.known_map(asked.databases)))
    }

    fn map_version(&self) -> u64 {
        self.view.now().map.version().0
    }

    /// The map as this node knows it. `databases`: whoever asked knows that there are others than the first.
    pub(super) fn known_map(&self, databases: bool) -> wire::MapReply {
        let cluster = self.view.now();
        let replicas = self.shards.all();
        let leaders = replicas.iter().filter_map(|replica| {
            let node = replica.group.leadership().node?;
            Some(wire::Leader { shard: replica.shard.0, node: node.0 })
        });
        wire::MapReply {
            version: cluster.map.version().0,
            cluster_id: self.admission.cluster_id.clone(),
            nodes: cluster.map.nodes().map(NodeRecord::from).collect(),
            shards: cluster.map.shards().filter_map(|shard| shown(shard, databases)).collect(),
            leaders: leaders.collect(),
        }
    }

    async fn status(&self, cluster: bool) -> Answered {
        let now = self.clock.glance().0;
        if !cluster {
            let own = wire::NodeStatus {
                transactions: self.transactions.trouble(),
                clients: self.visitors.unknown(&self.view.now().access),
                ..self.reports.own()
            };
            return Ok(reply::Body::Status(wire::StatusReply { nodes: vec![own], now }));
        }
        let Some(term) = self.records.leading() else { return Err(self.not_meta_leader()) };
        self.heard_all(term).await;
        let own = self.reports.own();
        let mut nodes = self.reports.all(term);
        nodes.retain(|node| node.node != own.node);
        nodes.push(own);
        nodes.sort_by_key(|node| node.node);
        Ok(reply::Body::Status(wire::StatusReply { nodes, now }))
    }

    /// Has nobody called silent who could not be heard yet.
    pub(super) async fn heard_all(&self, term: u64) {
        let nodes: Vec<NodeId> = self.view.now().map.members().map(|node| node.id).collect();
        self.reports.heard_all(term, &nodes).await;
    }

    pub(super) fn not_meta_leader(&self) -> Failure {
        let leader = self.records.replica().ok().and_then(|meta| meta.group.leadership().node);
        not_leader(leader)
    }

    async fn digest(&self, shard: ShardId) -> Answered {
        let digest = self.shard(shard.0)?.store.digest().await;
        let digest = digest.map_err(|error| failure(FailureCode::FailureInternal, error))?;
        Ok(reply::Body::Digest(wire::DigestReply {
            applied_index: digest.applied.index,
            digest: Bytes::copy_from_slice(&digest.digest),
            keys: digest.keys,
        }))
    }

    pub(super) async fn admin(&self, caller: &Caller, request: wire::AdminRequest) -> Answered {
        self.confirm_meta().await?;
        let answer = self.controller.serve_for(request, caller).await;
        answer.map(reply::Body::Admin).map_err(|error| self.refused(error))
    }

    /// Makes sure that this node leads the meta shard now: what is answered from the records is then no older
    /// than the question.
    async fn confirm_meta(&self) -> Result<(), Failure> {
        if self.records.leading().is_none() {
            return Err(self.not_meta_leader());
        }
        let meta = self.records.replica().map_err(|error| failure(FailureCode::FailureBusy, error))?;
        let round =
            meta.rounds.join().await.ok_or_else(|| failure(FailureCode::FailureBusy, "too many reads"))?;
        round.map(drop).map_err(|error| self.confirm_failure(error))
    }

    pub(super) fn refused(&self, error: AdminError) -> Failure {
        match error {
            AdminError::Invalid(message) => failure(FailureCode::FailureInvalid, message),
            AdminError::NotFound(message) => failure(FailureCode::FailureNotFound, message),
            AdminError::Forbidden(message) => failure(FailureCode::FailureForbidden, message),
            AdminError::Conflict(message) => failure(FailureCode::FailureConflict, message),
            AdminError::Busy(_) | AdminError::NoMiddleYet(_) => failure(FailureCode::FailureBusy, error),
            AdminError::Meta(MetaError::Conflict) => {
                failure(FailureCode::FailureConflict, "others change the same records")
            }
            AdminError::Meta(MetaError::Rejected(rejected)) => self.rejected(rejected),
            AdminError::Meta(error) => failure(FailureCode::FailureInternal, error),
        }
    }

    pub(super) fn read_failure(&self, error: ReadError) -> Failure {
        match error {
            ReadError::WrongShard => {
                Failure { map_version: self.map_version(), ..failure(FailureCode::FailureWrongShard, error) }
            }
            ReadError::TooOld { .. } => failure(FailureCode::FailureTooOld, error),
            ReadError::Busy | ReadError::NoLeader | ReadError::Held(_) => {
                failure(FailureCode::FailureBusy, error)
            }
            ReadError::Confirm(error) => self.confirm_failure(error),
            ReadError::Rejected(rejected) => self.rejected(rejected),
            ReadError::Clock(ahead) => failure(when_ahead(ahead), error),
            // The replica left this node while it was read: the client goes on elsewhere.
            ReadError::Store(StoreError::Closed) => not_leader(None),
            ReadError::Store(_) => failure(FailureCode::FailureInternal, error),
        }
    }

    fn rejected(&self, rejected: Rejected) -> Failure {
        match rejected {
            Rejected::Busy => failure(FailureCode::FailureBusy, rejected),
            Rejected::Clock(ahead) => failure(when_ahead(ahead), rejected),
            Rejected::Confirm(error) => self.confirm_failure(error),
            Rejected::Propose(ProposeError::NotLeader { node }) => not_leader(node),
            Rejected::Propose(ProposeError::NoRoom(_)) => failure(FailureCode::FailureFull, rejected),
            Rejected::Propose(ProposeError::Unknown | ProposeError::Stopped(_)) => {
                failure(FailureCode::FailureUnknown, rejected)
            }
        }
    }

    /// Nothing was proposed: the client may go elsewhere.
    fn confirm_failure(&self, error: ConfirmError) -> Failure {
        match error {
            ConfirmError::NotLeader { node } => not_leader(node),
            ConfirmError::NoQuorum => failure(FailureCode::FailureBusy, error),
            ConfirmError::Stopped(_) => not_leader(None),
        }
    }
}

/// True if nobody can say what became of it that was asked and is not answered.
fn is_change(body: &request::Body) -> bool {
    matches!(body, request::Body::Write(_) | request::Body::Commit(_) | request::Body::Admin(_))
}

/// Whose leader answers it.
fn shard_of(body: &request::Body) -> ShardId {
    match body {
        request::Body::Get(get) => ShardId(get.shard),
        request::Body::Range(range) => ShardId(range.shard),
        request::Body::Write(write) => ShardId(write.shard),
        request::Body::Digest(digest) => ShardId(digest.shard),
        request::Body::Changes(asked) => ShardId(asked.shard),
        request::Body::Versions(asked) => ShardId(asked.shard),
        request::Body::Map(_)
        | request::Body::Status(_)
        | request::Body::Admin(_)
        | request::Body::Monitor(_)
        | request::Body::Audit(_)
        | request::Body::Fresh(_)
        | request::Body::Commit(_)
        | request::Body::Outcome(_) => ShardId::META,
    }
}

fn value_bytes(row: &Option<wire::Row>) -> usize {
    row.as_ref().map_or(0, |row| row.value.len())
}

/// A shard as somebody understands it; `None` if nothing of it does he know.
fn shown(shard: &Shard, databases: bool) -> Option<ShardRecord> {
    let mut record = ShardRecord::from(shard);
    if !databases {
        if !shard.range.start.is_of_version_1() {
            return None;
        }
        if shard.range.end.as_ref().is_some_and(|end| !end.is_of_version_1()) {
            record.end = Bytes::new();
        }
    }
    Some(record)
}

/// Sealed records, and those that hold the hash of a secret.
fn is_secret(key: &Key) -> bool {
    is_sealed(key) || matches!(SystemKey::parse(key), Some(SystemKey::Token(_)))
}

pub(super) fn invalid(error: impl ToString) -> Failure {
    failure(FailureCode::FailureInvalid, error)
}

fn not_leader(node: Option<NodeId>) -> Failure {
    let leader_node = node.map_or(0, |node| node.0);
    Failure { leader_node, ..failure(FailureCode::FailureNotLeader, "another node leads this shard") }
}

fn request(options: Option<wire::ReadOptions>) -> ReadRequest {
    let options = options.unwrap_or_default();
    ReadRequest {
        consistency: options.consistency(),
        at: (options.at != 0).then_some(Timestamp(options.at)),
        seen: Timestamp(options.seen),
    }
}

fn row(key: &Key, version: Version) -> wire::Row {
    wire::Row {
        key: key.to_bytes(),
        value: version.value.unwrap_or_default(),
        stamp: version.stamp.0,
        expires_at_ms: version.expires_at.map_or(0, Timestamp::ms),
        kind: version.kind.number(),
    }
}

/// What a client is told whose timestamp lies ahead. Members that have just started may be behind what
/// clients have seen: that passes within moments, so it is tried again.
pub(super) fn when_ahead(ahead: ClockTooFarAhead) -> FailureCode {
    match ahead.ahead_ms {
        0..=AHEAD_PASSES_MS => FailureCode::FailureBusy,
        _ => FailureCode::FailureInvalid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::rpc::FRAME_MAX_BYTES;
    use crate::node::wal::WalOptions;

    /// Seeds of the simulation found it: all had restarted with clocks behind, or had stood still for seconds,
    /// and a client was told that its request is wrong.
    #[test]
    fn what_time_will_mend_is_tried_again() {
        let told = |ahead_ms| when_ahead(ClockTooFarAhead { ahead_ms });
        assert_eq!(told(800), FailureCode::FailureBusy);
        assert_eq!(told(7_000), FailureCode::FailureBusy);
        assert_eq!(told(3_600_000), FailureCode::FailureInvalid);
    }

    #[test]
    fn the_largest_write_fits_the_log_and_the_wire() {
        // An entry that the log refuses stops the shard's replica: no client may be able to make one.
        let entry_bytes = WRITE_MAX_BYTES + (64 << 10);
        assert!(entry_bytes as u64 <= WalOptions::default().record_max_bytes());
        assert!(entry_bytes <= FRAME_MAX_BYTES);
    }
}

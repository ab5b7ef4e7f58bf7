//! What clients ask of this node: who answers which request, within which time, and what is asked of the cluster itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tracing::Instrument;

use crate::audit::Asker;
use crate::meta::controller::admin::Caller;
use crate::replica::Replica;
use crate::request_counts::operation;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::map::Shard;
use nodenomad_model::wire::{NodeRecord, ShardRecord};
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::{self, Failure, FailureCode, Reply, Request, reply, request};

use super::Requests;
use super::early::sends_elsewhere;
use super::failures::{Answered, failure, not_leader};

/// Longest a request may wait, whatever its client says.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a refusal waits until it can name a leader: as long as an election usually takes.
const LEADER_LIMIT: Duration = Duration::from_millis(500);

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
        if let Err(refusal) = self.admit(from, id, &body) {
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

    /// Authorizes a request, and audits a refusal.
    fn admit(&self, from: &dyn Connection, id: u64, body: &request::Body) -> Result<(), Failure> {
        self.may_ask(from.peer(), body).inspect_err(|refusal| {
            self.counts.forbidden.inc();
            self.note_refusal(&Asker::of(from), Some(id), body, refusal);
        })
    }

    /// A watch request waits for a long time, so it is authorized again whenever permissions may have changed, and
    /// before its changes are returned.
    async fn watch(&self, from: &dyn Connection, id: u64, asked: wire::ChangesRequest) -> Answered {
        let (body, mut views) = (request::Body::Changes(asked.clone()), self.view.watch());
        let mut changes = std::pin::pin!(self.changes(asked));
        loop {
            tokio::select! {
                biased;
                answered = &mut changes => return self.admit(from, id, &body).and(answered),
                Ok(()) = views.changed(), if matches!(from.peer(), Peer::Client(_)) => self.admit(from, id, &body)?,
            }
        }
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
            request::Body::Changes(asked) => Box::pin(self.watch(from, id, asked)).await,
            request::Body::Versions(asked) => Box::pin(self.versions(asked)).await,
            request::Body::Checksum(asked) => Box::pin(self.checksum(asked)).await,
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

    async fn map(&self, asked: wire::MapRequest) -> Answered {
        if asked.newest {
            self.confirm_meta().await?;
            self.controller.see_all().await.map_err(|error| self.refused(error))?;
        }
        Ok(reply::Body::Map(self.known_map(asked.databases)))
    }

    pub(super) fn map_version(&self) -> u64 {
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
            cluster_version: cluster.map.cluster_version().0,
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
    pub(super) async fn confirm_meta(&self) -> Result<(), Failure> {
        if self.records.leading().is_none() {
            return Err(self.not_meta_leader());
        }
        let meta = self.records.replica().map_err(|error| failure(FailureCode::FailureBusy, error))?;
        let round =
            meta.rounds.join().await.ok_or_else(|| failure(FailureCode::FailureBusy, "too many reads"))?;
        round.map(drop).map_err(|error| self.confirm_failure(error))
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
        request::Body::Checksum(asked) => ShardId(asked.shard),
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

//! Handlers for RPCs from other members: Raft messages, snapshots, status reports and placement steps.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_net::error_chain::one_line;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::rpc::FrameStream;
use nodenomad_net::scheduler::WorkClass;
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::{self, LinkReply, LinkRequest, PeerFailure, PeerFailureCode};
use nodenomad_replication::raft::group::{AppendError, ConfirmError};
use nodenomad_replication::raft::snapshot;
use nodenomad_replication::raft::state_machine::{SnapshotMeta, SnapshotSource};
use nodenomad_replication::raft::types::{
    decode_entry, log_id_from_wire, log_id_to_wire, stored_membership, vote_from_wire, vote_to_wire,
};
use nodenomad_replication::replica::{Replica, VOTE_CHECK_MAX_BYTES};
use nodenomad_replication::shards::CHILD_WAIT_TIMEOUT;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, VoteRequest};
use prost::Message;
use tokio::time::Instant;

use super::NodeRequestHandler;

type Refused = PeerFailure;

fn refused(code: PeerFailureCode, message: impl ToString) -> Refused {
    PeerFailure { code: code.into(), message: message.to_string() }
}

impl NodeRequestHandler {
    fn malformed(&self, problem: &str) -> Refused {
        self.counts.undecodable.inc();
        refused(PeerFailureCode::PeerFailed, format!("malformed message: {problem}"))
    }

    fn replica(&self, shard: u64, replica: u64) -> Result<Arc<Replica>, Refused> {
        let replica = self.shards.get_exact(ShardId(shard), ReplicaId(replica)).ok_or_else(|| {
            refused(
                PeerFailureCode::PeerNoSuchReplica,
                format!("replica r{replica} of shard s{shard} is not on this node"),
            )
        })?;
        match replica.group.rejects_requests() {
            // Accepted messages would pile up, because none can be acknowledged before it is on disk.
            true => Err(refused(PeerFailureCode::PeerBusy, "the disk or this replica is stalled")),
            false => Ok(replica),
        }
    }

    /// Like [`Self::replica`], but waits for a replica that is being created. The leader of a child shard
    /// starts leading as soon as its own replica exists, possibly before this one does. If it were refused,
    /// it would retry only much later.
    async fn wait_for_replica(&self, shard: u64, replica: u64) -> Result<Arc<Replica>, Refused> {
        self.shards.get_or_wait(ShardId(shard), CHILD_WAIT_TIMEOUT).await;
        self.replica(shard, replica)
    }

    /// Returns an `AppendReply`, and an `AppendTiming` if entries were written. `body` is `None` if it was compressed
    /// and is malformed.
    pub(super) async fn append(&self, body: Option<Bytes>) -> Bytes {
        use wire::append_reply::Body;
        let message = body.and_then(|body| wire::Append::decode(body).ok());
        let received = message.as_ref().filter(|message| !message.entries.is_empty()).map(|_| Instant::now());
        let mut respond_at = None;
        let body = match self.try_append(message, &mut respond_at).await {
            Ok(AppendEntriesResponse::Success) => Body::Success(true),
            Ok(AppendEntriesResponse::PartialSuccess(up_to)) => {
                Body::Partial(wire::PartialSuccess { up_to: up_to.as_ref().map(log_id_to_wire) })
            }
            Ok(AppendEntriesResponse::Conflict) => Body::Conflict(true),
            Ok(AppendEntriesResponse::HigherVote(vote)) => Body::HigherVote(vote_to_wire(&vote)),
            Err(failure) => Body::Failure(failure),
        };
        let took = received.filter(|_| matches!(body, Body::Success(_))).map(|received| received.elapsed());
        // Backpressure begins after the measurement, because it says nothing about the disk.
        if let Some(at) = respond_at.filter(|_| took.is_some()) {
            tokio::time::sleep_until(at).await;
        }
        let durable_us = took.map_or(0, |took| u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
        let (reply, timing) = (wire::AppendReply { body: Some(body) }, wire::AppendTiming { durable_us });
        let mut response = Vec::with_capacity(reply.encoded_len() + timing.encoded_len());
        reply.encode(&mut response).and(timing.encode(&mut response)).expect("a vector grows as needed");
        response.into()
    }

    /// Sets `respond_at` if the node throttles the append's writes.
    async fn try_append(
        &self,
        message: Option<wire::Append>,
        respond_at: &mut Option<Instant>,
    ) -> Result<AppendEntriesResponse<nodenomad_replication::raft::types::Types>, Refused> {
        let message = message.ok_or_else(|| self.malformed("cannot be decoded"))?;
        let replica = self.wait_for_replica(message.shard, message.replica).await?;
        // The sender's clock is at or above every timestamp that it sends.
        let merged = self.clock.merge(Timestamp(message.clock));
        merged.map_err(|error| refused(PeerFailureCode::PeerClock, error))?;
        let vote = message.vote.as_ref().map(vote_from_wire).ok_or_else(|| self.malformed("missing vote"))?;
        let entries = message.entries.into_iter().map(decode_entry).collect::<Result<Vec<_>, _>>();
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: message.previous.as_ref().map(log_id_from_wire),
            entries: entries.map_err(|error| self.malformed(&error.to_string()))?,
            leader_commit: message.committed.as_ref().map(log_id_from_wire),
        };
        let wait = replica.group.throttle_append(&request.entries);
        *respond_at = (!wait.is_zero()).then(|| Instant::now() + wait);
        let response = replica.group.handle_append(request).await;
        response.map_err(|error| match error {
            AppendError::NoSpace(_) => refused(PeerFailureCode::PeerFull, error),
            AppendError::Stopped(_) => refused(PeerFailureCode::PeerFailed, error),
        })
    }

    pub(super) async fn vote_request(&self, body: Bytes) -> wire::BallotReply {
        self.try_vote_request(body)
            .await
            .unwrap_or_else(|failure| wire::BallotReply { failure: Some(failure), ..Default::default() })
    }

    async fn try_vote_request(&self, body: Bytes) -> Result<wire::BallotReply, Refused> {
        let message = wire::Ballot::decode(body).map_err(|_| self.malformed("cannot be decoded"))?;
        let replica = self.wait_for_replica(message.shard, message.replica).await?;
        let request = VoteRequest {
            vote: message.vote.as_ref().map(vote_from_wire).ok_or_else(|| self.malformed("missing vote"))?,
            last_log_id: message.last.as_ref().map(log_id_from_wire),
            leadership_transfer: message.leadership_transfer,
        };
        let leader_alive =
            replica.group.leadership().node.is_some_and(|leader| self.heartbeats.is_alive(leader));
        let response =
            self.failover.handle_vote_request(&replica.group, request, message.pre_vote, leader_alive).await;
        let response = response.map_err(|error| refused(PeerFailureCode::PeerFailed, error))?;
        Ok(wire::BallotReply {
            vote: Some(vote_to_wire(&response.vote)),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(log_id_to_wire),
            failure: None,
        })
    }

    pub(super) async fn leader_transfer(&self, body: Bytes) -> wire::LeaderTransferReply {
        wire::LeaderTransferReply { failure: self.try_leader_transfer(body).await.err() }
    }

    async fn try_leader_transfer(&self, body: Bytes) -> Result<(), Refused> {
        let message = wire::LeaderTransfer::decode(body).map_err(|_| self.malformed("cannot be decoded"))?;
        let replica = self.replica(message.shard, message.replica)?;
        let from = message.from.as_ref().map(vote_from_wire).ok_or_else(|| self.malformed("missing vote"))?;
        let last = message.last.as_ref().map(log_id_from_wire);
        let request = TransferLeaderRequest::new(from, message.heir, last);
        let response = replica.group.handle_transfer(request).await;
        response.map_err(|error| refused(PeerFailureCode::PeerFailed, error))
    }

    pub(super) async fn read_index(&self, body: Bytes) -> wire::ReadIndexReply {
        let (index, failure) = match self.try_read_index(body).await {
            Ok(index) => (index, None),
            Err(failure) => (0, Some(failure)),
        };
        wire::ReadIndexReply { index, clock: self.clock.latest().0, failure }
    }

    async fn try_read_index(&self, body: Bytes) -> Result<u64, Refused> {
        let message = wire::ReadIndex::decode(body).map_err(|_| self.malformed("cannot be decoded"))?;
        let replica = self.replica(message.shard, message.replica)?;
        replica.group.read_index().await.map_err(|error| match error {
            ConfirmError::NotLeader { .. } => refused(PeerFailureCode::PeerNotLeader, error),
            other => refused(PeerFailureCode::PeerFailed, other),
        })
    }

    /// Reports which of the listed votes the replicas on this node currently hold. It does not call into any
    /// Raft core, and never waits.
    pub(super) fn vote_check(&self, body: Bytes) -> wire::VoteCheckReply {
        // Check the size first, because a long message takes many times as much memory once decoded.
        let request = Some(body).filter(|body| body.len() <= VOTE_CHECK_MAX_BYTES);
        let Some(Ok(request)) = request.map(wire::VoteCheck::decode) else {
            self.counts.undecodable.inc();
            return wire::VoteCheckReply::default();
        };
        let holds = |vote: &wire::HeldVote| {
            // A replica whose disk is stalled does not confirm its vote, and leaves that to the other
            // replicas.
            let replica = self.replica(vote.shard, vote.replica);
            replica.is_ok_and(|replica| replica.holds_vote(vote.term, ReplicaId(vote.leader)))
        };
        let held = request.votes.iter().zip(0..).filter(|(vote, _)| holds(vote));
        wire::VoteCheckReply { held: held.map(|(_, index)| index).collect(), understood: true }
    }

    pub(super) async fn placement(&self, body: Bytes) -> wire::PlacementReply {
        self.try_placement(body)
            .await
            .unwrap_or_else(|failure| wire::PlacementReply { failure: Some(failure), ..Default::default() })
    }

    async fn try_placement(&self, body: Bytes) -> Result<wire::PlacementReply, Refused> {
        let step = wire::PlacementStep::decode(body).map_err(|_| self.malformed("cannot be decoded"))?;
        let shard = ShardId(step.shard);
        let replica = self.shards.get(shard);
        let replica = replica.ok_or_else(|| {
            refused(PeerFailureCode::PeerNoSuchReplica, format!("shard {shard} has no replica on this node"))
        })?;
        Ok(replica.handle_placement_step(step).await)
    }

    pub(super) async fn link_step(&self, body: Bytes) -> LinkReply {
        let Ok(request) = LinkRequest::decode(body) else {
            self.counts.undecodable.inc();
            return LinkReply::default();
        };
        self.shards.link_step(request).await
    }

    /// Receives a shard's snapshot for a replica on this node.
    pub(super) async fn snapshot(&self, from: &dyn Connection, head: Bytes, mut stream: FrameStream) {
        let reply = match wire::SnapshotOffer::decode(head) {
            Ok(offer) if snapshot::is_space_query(&offer) => self.snapshot_space(&offer).await,
            offer => self.receive_snapshot(from, offer.ok(), &mut stream).await,
        };
        // Errors are ignored, because the sender detects a broken stream itself.
        let _ = stream.send(reply.encode_to_vec().into()).await;
        let _ = stream.finish().await;
    }

    async fn snapshot_space(&self, offer: &wire::SnapshotOffer) -> wire::SnapshotReply {
        let replica = self.shards.get_exact(ShardId(offer.shard), ReplicaId(offer.replica));
        let store = replica.as_ref().map(|replica| &replica.store);
        let is_full = matches!(snapshot::has_space(&*self.disk, store, offer.bytes).await, Ok(false));
        let failure = is_full.then(|| refused(PeerFailureCode::PeerFull, "no disk space for the snapshot"));
        wire::SnapshotReply { vote: None, failure }
    }

    async fn receive_snapshot(
        &self,
        from: &dyn Connection,
        offer: Option<wire::SnapshotOffer>,
        stream: &mut FrameStream,
    ) -> wire::SnapshotReply {
        match self.try_snapshot(from, offer, stream).await {
            Ok(vote) => wire::SnapshotReply { vote: Some(vote), failure: None },
            Err(failure) => {
                tracing::warn!(reason = failure.message, "cannot install a snapshot");
                wire::SnapshotReply { vote: None, failure: Some(failure) }
            }
        }
    }

    async fn try_snapshot(
        &self,
        from: &dyn Connection,
        offer: Option<wire::SnapshotOffer>,
        stream: &mut FrameStream,
    ) -> Result<nodenomad_model::wire::Vote, Refused> {
        let failed = |error: &dyn std::error::Error| refused(PeerFailureCode::PeerFailed, one_line(error));
        let offer = offer.ok_or_else(|| self.malformed("cannot be decoded"))?;
        let replica = self.replica(offer.shard, offer.replica)?;
        let vote = offer.vote.as_ref().map(vote_from_wire).ok_or_else(|| self.malformed("missing vote"))?;
        let last = offer.last.ok_or_else(|| self.malformed("missing log ID"))?;
        let membership = offer.membership.as_ref().ok_or_else(|| self.malformed("missing membership"))?;
        let last_membership = stored_membership(membership).map_err(|error| failed(&error))?;
        let _guard = replica.receiving.try_lock().map_err(|_| {
            refused(PeerFailureCode::PeerBusy, "another snapshot is being received for this replica")
        })?;
        tracing::info!(shard = %replica.shard, bytes = offer.bytes, index = last.index, "receiving a snapshot");
        // A sender of release 0.5.0 also sends large appends here. They then reduce the share of copies, but do not wait.
        from.charge_to(&replica.store.lane(WorkClass::Copy));
        let start = Instant::now();
        let received = snapshot::receive(&replica.store, &offer, stream).await;
        self.shards.raft_metrics().received.record(received.is_ok(), offer.bytes, start.elapsed());
        let file = received.map_err(|error| failed(&error))?;
        // The digest only proves that the file is what the sender sent. Validate the contents now, because an
        // invalid file stops the replica once openraft has it.
        replica.store.check_received(&file, &last).await.map_err(|error| failed(&error))?;
        let meta = SnapshotMeta { last_log_id: Some(log_id_from_wire(&last)), last_membership };
        let installed = replica.install(vote, meta, SnapshotSource::Received(file.clone())).await;
        let vote = installed.map_err(|error| refused(PeerFailureCode::PeerFailed, error))?;
        if planted(Bug::StaleSnapshot) && self.disk.exists(&file).is_ok_and(|unwanted| unwanted) {
            replica.store.install(&file, &last).await.map_err(|error| failed(&error))?;
        }
        tracing::info!(shard = %replica.shard, index = last.index, "snapshot installed");
        Ok(vote_to_wire(&vote))
    }
}

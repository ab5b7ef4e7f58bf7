//! Executes the steps of placement jobs (migrations, splits and merges) on the shard's leader.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::schedule::balance::boundary::{Boundaries, TOLERANCE_DIVISOR};
use nodenomad_model::schedule::sizing;
use nodenomad_model::shard::evaluate::{MergeIngest, ShardState};
use nodenomad_model::wire::entry::Kind;
use nodenomad_model::wire::{self as model_wire, AbortMerge, Freeze, SplitComplete, TakeOver, Verify};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{self, placement_step::Step};
use prost::Message;
use tokio::time::{Instant, timeout};

use super::Replica;
use super::proposer::WriteError;
use super::split_point::SplitPoint;
use crate::raft::group::MembershipError;
use crate::raft::transfers::{Throttle, TransferProgress};

/// The approximate size of one batch of rows that a merge moves to another shard, in bytes.
const MERGE_BATCH_BYTES: usize = 1 << 20;
/// The timeout of a leadership transfer.
pub const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a leadership transfer waits for its target to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(600);

impl Replica {
    /// Returns true from the start of a snapshot transfer to replica `to` until that replica has installed it.
    pub fn is_sending_snapshot(&self, to: u64) -> bool {
        self.transfers.retention.is_receiving_snapshot(to)
    }

    /// Executes one step of a placement job on the shard's leader, and reports the shard's state.
    ///
    /// A majority confirms leadership after the step, so the report is never the stale state of a deposed
    /// leader.
    #[compile_once]
    pub async fn handle_placement_step(&self, step: wire::PlacementStep) -> wire::PlacementReply {
        let reply = self.answer_query(step.step.as_ref()).await;
        let stepped = self.placement_step(step).await;
        let confirmed = self.group.confirm().await.map_err(|_| {
            let leadership = self.group.leadership();
            MembershipError::NotLeader { node: leadership.node }
        });
        let (done, failure) = match stepped.and(confirmed) {
            Ok(_) => (true, None),
            Err(MembershipError::Changed) => (false, None),
            Err(error) => {
                let code = match error {
                    MembershipError::NotLeader { .. } => wire::PeerFailureCode::PeerNotLeader,
                    _ => wire::PeerFailureCode::PeerFailed,
                };
                (false, Some(wire::PeerFailure { code: code.into(), message: error.to_string() }))
            }
        };
        // Read the state first: it may be older than the reported index, but never newer.
        let state = self.store.state(ShardState::clone);
        let (epoch, birth) = (state.epoch, state.split_child_id());
        let taking = state.taking.as_deref();
        let stats = self.store.stats();
        let (asked_index, asked_scope) = self.store.digest_request();
        let group = self.group.status();
        let progress = |(replica, matched_index): (&u64, &u64)| wire::Progress {
            replica: *replica,
            matched_index: *matched_index,
            missing_bytes: if group.membership.votes(*replica) {
                0
            } else {
                self.log.bytes_after(*matched_index)
            },
        };
        let sent = |(replica, sent): (u64, TransferProgress)| wire::SnapshotProgress {
            replica,
            bytes: sent.bytes,
            file_bytes: sent.total_bytes,
        };
        let outrun = self.transfers.retention.outrun(&group.matched);
        let progress = group.matched.iter().map(progress).collect();
        wire::PlacementReply {
            done,
            membership: Some(group.membership),
            progress,
            outrun,
            log_bytes: self.log.live_bytes(),
            throttled_bytes: self.transfers.throttled_bytes(),
            applied_index: group.applied.index,
            last_index: group.last_index,
            epoch,
            failure,
            leader: self.id.0,
            term: group.leadership.term,
            asked_index,
            asked_scope: asked_scope.into(),
            write_pause_us: self.write_pause.longest_us(),
            sent: self.transfers.progress().into_iter().map(sent).collect(),
            birth,
            frozen_by: state.frozen_by,
            attempts_over: state.attempts_over,
            taking: taking.map_or(0, |taking| taking.attempt),
            taking_after: taking.map(|taking| taking.after.clone()).unwrap_or_default(),
            taking_all: taking.is_some_and(|taking| taking.rest.is_some()),
            tidied_index: if self.store.has_foreign_rows() { 0 } else { self.cleaned_index() },
            has_foreign_runs: self.store.has_foreign_runs(),
            stored_bytes: stats.live_bytes + stats.history_bytes + stats.memtable_bytes,
            ..reply
        }
    }

    /// Returns a reply with the fields that answer a read-only step.
    async fn answer_query(&self, step: Option<&Step>) -> wire::PlacementReply {
        let mut reply = wire::PlacementReply::default();
        match step {
            Some(Step::Middle(_)) => match self.split_point.find(&self.store).await {
                SplitPoint::At(key) => reply.middle = key_bytes(Some(key)),
                SplitPoint::TooFewKeys => {}
                SplitPoint::Pending => reply.middle_later = true,
            },
            Some(Step::BusyMiddle(_)) => reply.middle = key_bytes(self.load_split_point()),
            Some(Step::Prepare(request)) => {
                reply.prepared =
                    self.can_split_at(request.at.clone()) && !self.store.lacks_space_for_split().await;
            }
            Some(Step::Leftover(query)) => {
                reply.leftover = self.read_merge_batch(query).await;
                let bytes = reply.leftover.as_ref().map_or(0, |leftover| leftover.encoded_len());
                // The batch becomes a log entry. The log limits the size of entries, and must also have space
                // for a batch of writes.
                reply.leftover_too_large = bytes > self.log.entry_max_bytes() / 2;
                if reply.leftover_too_large {
                    // Together with the transactions' locks, the batch may be too large even for a reply.
                    reply.leftover = Some(Default::default());
                }
            }
            Some(Step::Compare(query)) => {
                if let Some((digest, watermark)) = self.merge_digest(query).await {
                    reply.rows_digest = Bytes::copy_from_slice(&digest);
                    reply.digest_watermark = watermark.0;
                }
            }
            _ => {}
        }
        reply
    }

    /// Returns a batch of this shard's data if the shard is frozen for this merge attempt. A frozen shard has
    /// the same data on all replicas.
    async fn read_merge_batch(&self, request: &wire::MergeRowsRequest) -> Option<model_wire::Ingest> {
        if self.store.state(|state| state.frozen_by) != request.attempt {
            return None;
        }
        let after = Some(&request.after).filter(|after| !after.is_empty()).cloned();
        let after = after.map(Key::from_internal).transpose().ok()?;
        let leftover =
            self.store.export_chunk(after, MERGE_BATCH_BYTES.min(self.log.entry_max_bytes() / 4)).await;
        leftover
            .inspect_err(
                |error| tracing::warn!(shard = %self.shard, %error, "cannot read the shard's data for a merge"),
            )
            .ok()
    }

    /// Returns the digest of the rows in a range, if this shard is frozen for this merge attempt or has
    /// ingested all of its data.
    async fn merge_digest(&self, request: &wire::Compare) -> Option<([u8; 32], Timestamp)> {
        let is_ingested = |taking: &MergeIngest| taking.attempt == request.attempt && taking.rest.is_some();
        let is_fixed = self.store.state(|state| {
            state.frozen_by == request.attempt || state.taking.as_deref().is_some_and(is_ingested)
        });
        if !is_fixed {
            return None;
        }
        let start = Key::from_internal(request.start.clone()).ok()?;
        let end = Some(&request.end).filter(|end| !end.is_empty()).cloned();
        let range = KeyRange::new(start, end.map(Key::from_internal).transpose().ok()?);
        let digest = self.store.range_digest(range, Timestamp(request.watermark)).await;
        digest
            .inspect_err(|error| tracing::warn!(shard = %self.shard, %error, "cannot compute the row digest for a merge"))
            .ok()
    }

    async fn propose_command(&self, kind: Kind) -> Result<(), MembershipError> {
        self.proposer.propose_command(kind).await.map_err(refused)
    }

    async fn request_digests(&self, request: Verify) -> Result<(), MembershipError> {
        self.propose_command(Kind::Verify(Verify { gently: self.transfers.is_throttled(), ..request })).await
    }

    /// Returns a boundary that divides the recent requests roughly in half, if there is one.
    fn load_split_point(&self) -> Option<Key> {
        // A split would lose half the keys of a memory shard.
        let range = self.store.state(|state| state.range.clone().filter(|_| !state.tier.is_memory()))?;
        let mut sampled = self.requested_keys();
        let key = sizing::load_split_key(&sampled).filter(|key| *key > range.start)?;
        sampled.sort();
        let below = sampled.partition_point(|other| *other < key);
        let boundaries = Boundaries::new((0..).zip(sampled.iter().map(Key::as_bytes)));
        boundaries.shortest_near(below as u64, sampled.len() as u64 / TOLERANCE_DIVISOR)
    }

    async fn placement_step(&self, step: wire::PlacementStep) -> Result<(), MembershipError> {
        self.transfers.throttle(
            step.throttle
                .map(|throttle| Throttle { replica: throttle.replica, bytes_per_s: throttle.bytes_per_s }),
        );
        let seen = step.seen_membership.as_ref();
        let is_leaving = matches!(step.step, Some(Step::RemoveMember(replica)) if replica == self.id.0);
        if is_leaving && self.memory.is_active() && Box::pin(self.hand_over_before_leaving()).await {
            return Err(MembershipError::NotLeader { node: self.group.leadership().node });
        }
        match step.step {
            // Adding a member again would append an entry that changes nothing.
            Some(Step::AddLearner(member)) if self.group.has_member(member.replica) => Ok(()),
            Some(Step::AddLearner(member)) => self.group.add_learner(&member, seen).await,
            Some(Step::ChangeVoters(set)) => {
                let _changing = self.write_pause.begin();
                self.change_voters(&set.replicas, seen).await
            }
            Some(Step::RemoveMember(replica)) => self.group.remove_learner(replica, seen).await,
            Some(Step::Verify(_)) => self.request_digests(Verify::default()).await,
            // A late request of an earlier migration could skip a part of this one's check.
            Some(Step::VerifyPart(_)) if self.group.status().membership.log_id.as_ref() != seen => {
                Err(MembershipError::Changed)
            }
            Some(Step::VerifyPart(request)) => self.request_digests(request).await,
            Some(Step::Split(split)) => {
                self.propose_command(Kind::Split(self.with_local_leader(split))).await
            }
            Some(Step::Settle(child)) => self.propose_command(Kind::Settled(SplitComplete { child })).await,
            Some(Step::Freeze(attempt)) => self.propose_command(Kind::Freeze(Freeze { attempt })).await,
            Some(Step::Ingest(ingest)) => self.propose_command(Kind::Ingest(ingest)).await,
            Some(Step::TakeOver(attempt)) => self.propose_command(Kind::TakeOver(TakeOver { attempt })).await,
            Some(Step::Forgo(attempt)) => self.propose_command(Kind::Forgo(AbortMerge { attempt })).await,
            // The caller confirms leadership afterwards.
            Some(Step::HandOver(target)) if target == self.id.0 => Ok(()),
            Some(Step::HandOver(target)) => self.transfer_leadership(ReplicaId(target)).await,
            // This step is also sent to followers.
            Some(Step::Prepare(request)) => {
                self.expect_split(ShardId(request.child));
                Ok(())
            }
            Some(Step::Tidy(index)) => {
                self.start_cleanup(index, step.rewrite_runs);
                Ok(())
            }
            // Read-only steps.
            Some(Step::Middle(_) | Step::BusyMiddle(_) | Step::Leftover(_) | Step::Compare(_)) | None => {
                Ok(())
            }
        }
    }

    /// Transfers leadership to another voter. Writes in progress wait for the transfer.
    async fn transfer_leadership(&self, target: ReplicaId) -> Result<(), MembershipError> {
        let _ = timeout(CATCH_UP_TIMEOUT, self.wait_until_caught_up(target)).await;
        let timed_out = || MembershipError::Refused(format!("the leadership transfer to {target} timed out"));
        if self.memory.is_active() {
            let transferred = self.memory.hand_over(target, LEADER_TRANSFER_TIMEOUT, true).await;
            self.group.next_leader(LEADER_TRANSFER_TIMEOUT).await;
            return transferred.then_some(()).ok_or_else(timed_out);
        }
        let _changing = self.write_pause.begin();
        let begin = Instant::now();
        let transferred = self.group.transfer_leadership(target, LEADER_TRANSFER_TIMEOUT).await;
        self.group.next_leader(LEADER_TRANSFER_TIMEOUT.saturating_sub(begin.elapsed())).await;
        self.write_pause.record_wait(begin);
        transferred.then_some(()).ok_or_else(timed_out)
    }

    /// Hands the memory table and the leadership to another voter. Otherwise the table would be lost in the election
    /// that follows the removal of this replica. Returns true if leadership has moved.
    async fn hand_over_before_leaving(&self) -> bool {
        let voters: Vec<u64> = self.group.members().membership().voter_ids().collect();
        for voter in voters.into_iter().filter(|voter| *voter != self.id.0) {
            if self.memory.hand_over(ReplicaId(voter), LEADER_TRANSFER_TIMEOUT, false).await {
                return true;
            }
        }
        false
    }

    /// Waits until `target` has a recent entry, because writes would otherwise wait for that during the transfer.
    async fn wait_until_caught_up(&self, target: ReplicaId) {
        // An entry wakes the replicas of an idle shard. On a saturated one, it would only wait in the queue.
        if self.proposer.queue_len() == 0 && self.proposer.reserve(self.clock.now()).await.is_err() {
            return;
        }
        let index = self.applied().borrow().index;
        let has_it = || self.group.status().matched.get(&target.0).is_some_and(|matched| *matched >= index);
        self.group.wait_until(has_it).await;
    }
}

fn key_bytes(key: Option<Key>) -> Bytes {
    key.map(|key| key.to_bytes()).unwrap_or_default()
}

fn refused(error: WriteError) -> MembershipError {
    MembershipError::Refused(error.to_string())
}

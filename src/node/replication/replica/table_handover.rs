//! Sends the table of a memory shard to the next leader, and receives it there. [`nodenomad_memory_table`] describes
//! the protocol.
//!
//! Requests wait only from the release until the end of the election. If the copy fails, leadership moves without it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};

use nodenomad_memory_table::{CopyFailed, NextChunk, Table};
use nodenomad_model::id::{NodeId, ReplicaId};
use nodenomad_net::compile_once;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::kind;
use nodenomad_net::rpc::{FrameStream, open_stream};
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{TableChunk, TableOffer};

use super::memory_tier::MemoryTier;
use super::reads::ReadError;

/// The time for copying rows. The rows that are not copied by then are lost.
pub const TABLE_COPY_TIME: Duration = Duration::from_secs(10);
/// How long the sender waits for the receiver to accept the table or to take one frame, and the reverse.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long requests wait for the last changes to reach the successor.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a table was not handed over.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    #[error("another handover is in progress")]
    InProgress,
    #[error("the successor is not a voter")]
    NotVoter,
    #[error("the table was replaced, or it changes faster than it can be copied")]
    Copy,
    #[error(transparent)]
    Table(#[from] ReadError),
    #[error("the connection to the other replica failed: {0}")]
    Stream(#[from] io::Error),
}

impl From<CopyFailed> for HandoverError {
    fn from(_: CopyFailed) -> HandoverError {
        HandoverError::Copy
    }
}

/// A table that has been copied, and that records its changes. Dropping this before the release cancels the handover.
pub struct Handover {
    tier: Arc<MemoryTier>,
    offer: TableOffer,
    stream: FrameStream,
    copy_deadline: Instant,
    _exclusive: OwnedMutexGuard<()>,
}

impl MemoryTier {
    /// Hands the table to `target`, and transfers leadership within `limit` after that. If the copy fails, leadership
    /// is transferred only if `even_cold`. Returns true if this replica is no longer the leader.
    #[compile_once]
    pub async fn hand_over(self: &Arc<Self>, target: ReplicaId, limit: Duration, even_cold: bool) -> bool {
        let tier = self.clone();
        // A separate task, because a released table must be followed by a transfer even if the caller gives up.
        let task = self.exec.spawn(async move {
            let (shard, mut copied) = (tier.group.shard(), tier.copy_table(target).await);
            if let Err(HandoverError::InProgress) = copied {
                let _ended = tier.handing_over.lock().await;
                return !tier.group.leadership().here;
            }
            if copied.is_err() && !even_cold {
                return false;
            }
            let _requests_wait = tier.group.begin_transfer();
            let failure = match &mut copied {
                Ok(handover) => handover.release().await.err().map(|error| error.to_string()),
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = failure.filter(|_| tier.group.leadership().here) {
                tracing::warn!(%shard, error, "cannot hand over the memory table; the next leader starts empty");
            }
            tier.group.transfer_leadership(target, limit).await
        });
        task.await.unwrap_or(false)
    }

    /// Copies the table to `target` while it keeps serving. Returns once the target has caught up.
    pub async fn copy_table(self: &Arc<Self>, target: ReplicaId) -> Result<Handover, HandoverError> {
        let exclusive = self.handing_over.clone().try_lock_owned().map_err(|_| HandoverError::InProgress)?;
        let member = self.group.members().membership().get_node(&target.0).map(|member| NodeId(member.node));
        let node = member.filter(|_| self.group.is_voter(target)).ok_or(HandoverError::NotVoter)?;
        let term = timeout(PEER_TIMEOUT, self.confirm()).await.map_err(io::Error::from)??;
        let offer = self.with_table_of(term, |table, _| table.begin_copy())?.ok_or(HandoverError::Copy)?;
        let offer = TableOffer { shard: self.group.shard().0, replica: target.0, term, ..offer };
        let opened = within(PEER_TIMEOUT, async {
            let connection = self.peers.connection(node, Class::Bulk).await.map_err(io::Error::other)?;
            let mut stream =
                open_stream(&connection, kind::MEMORY_TABLE, offer.encode_to_vec().into()).await?;
            next_frame(&mut stream).await.map(|_| stream)
        });
        let stream = opened.await.inspect_err(|_| self.slot.lock().end_copy(&offer))?;
        let copy_deadline = Instant::now() + TABLE_COPY_TIME;
        let mut handover =
            Handover { tier: self.clone(), offer, stream, copy_deadline, _exclusive: exclusive };
        timeout(TABLE_COPY_TIME + PEER_TIMEOUT, handover.catch_up()).await.map_err(io::Error::from)??;
        Ok(handover)
    }

    /// Receives a table from the leader. The replica keeps it only if the leader has released it.
    pub async fn receive_table(&self, offer: TableOffer, mut stream: FrameStream) {
        if !self.is_active() {
            return;
        }
        let mut copy = Table::for_offer(&offer, &self.budget);
        let received = receive_chunks(&mut copy, &mut stream).await;
        if received.is_err() && !planted(Bug::UnreleasedCopyAdopted) {
            return self.slot.lock().reject_copy(copy);
        }
        self.slot.lock().accept_copy(offer.term, copy);
        // The sender detects a broken stream itself.
        let _ = within(PEER_TIMEOUT, stream.send(Bytes::new())).await;
        let _ = within(PEER_TIMEOUT, stream.finish()).await;
    }

    /// Offers leadership to another voter if this replica still leads the term whose table it has released.
    pub async fn resign_if_released(&self) {
        let status = self.group.status();
        let is_stuck = status.leadership.here && self.slot.lock().is_released(status.leadership.term);
        if !is_stuck || self.handing_over.try_lock().is_err() {
            return;
        }
        let (own, voters) = (self.group.replica().0, status.membership.configs.last());
        let voters = voters.into_iter().flat_map(|voters| &voters.replicas);
        let successor = voters.max_by_key(|voter| (**voter != own, status.matched.get(voter))).copied();
        if let Some(successor) = successor {
            self.group.transfer_leadership(ReplicaId(successor), RELEASE_TIMEOUT).await;
        }
    }
}

impl Handover {
    /// Closes the table for the rest of the term, and waits until the target has the last changes. After this call,
    /// even a failed one, the caller must transfer leadership.
    pub async fn release(&mut self) -> Result<(), HandoverError> {
        if !self.tier.group.is_voter(ReplicaId(self.offer.replica)) {
            return Err(HandoverError::NotVoter);
        }
        self.tier.slot.lock().release(&self.offer)?;
        timeout(RELEASE_TIMEOUT, self.catch_up()).await.map_err(io::Error::from)?
    }

    /// Sends chunks until nothing is left to send, and waits until the target has processed them.
    async fn catch_up(&mut self) -> Result<(), HandoverError> {
        loop {
            let is_late = Instant::now() >= self.copy_deadline;
            let NextChunk { chunk, is_caught_up } = self.tier.slot.lock().next_chunk(&self.offer, is_late)?;
            let frame = TableChunk { acknowledge: is_caught_up, ..chunk }.encode_to_vec();
            within(PEER_TIMEOUT, self.stream.send(frame.into())).await?;
            if is_caught_up {
                within(PEER_TIMEOUT, next_frame(&mut self.stream)).await?;
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Handover {
    fn drop(&mut self) {
        self.tier.slot.lock().end_copy(&self.offer);
    }
}

/// Returns after the last chunk, which the caller acknowledges.
async fn receive_chunks(copy: &mut Table, stream: &mut FrameStream) -> Result<(), HandoverError> {
    within(PEER_TIMEOUT, stream.send(Bytes::new())).await?;
    loop {
        let frame = within(TABLE_COPY_TIME, next_frame(stream)).await?;
        let chunk = TableChunk::decode(frame).map_err(io::Error::other)?;
        let acknowledge = chunk.acknowledge;
        if copy.receive(chunk)? {
            return Ok(());
        }
        if acknowledge {
            within(PEER_TIMEOUT, stream.send(Bytes::new())).await?;
        }
        tokio::task::yield_now().await;
    }
}

async fn next_frame(stream: &mut FrameStream) -> io::Result<Bytes> {
    stream.recv().await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, step).await?
}

//! Raft snapshot transfer: sends a shard's files to a replica that needs entries which were purged from the log, and
//! receives such files.
//!
//! ```text
//! sender                                        receiver
//! SnapshotOffer {bytes}, without a digest  -->  check disk space (repeated until there is enough)
//! SnapshotOffer {last, membership, digest} -->  check that the replica exists
//! the contents, in chunks                  -->  verify and sync them; the redb file is `incoming.received`
//!   (rate-limited; keep-alives while paused)
//! end of stream                            -->  openraft: if the vote is current, install, unless the log has caught up
//!                                               wait until everything up to the snapshot is on disk
//!                                          <--  SnapshotReply {vote}
//! ```
//!
//! The contents are sorted runs ([`runs`]). A node of release 0.5.0 can also offer a B-tree file, which is refused.
//!
//! The snapshot contains the state of the last flush, and the offer carries its log id. It may be newer than the
//! snapshot that openraft requested, which is safe because it is still below the leader's commit index. An
//! interrupted transfer can leave `incoming.received` behind; the next transfer or the next start removes it. The
//! replica does not change before `install`, which is atomic.
//!
//! Snapshots have a connection of their own. Both nodes charge its CPU time to their copy class, in addition to that of
//! the disk work, and the next disk step waits for the charges. Appends use other connections, and never wait for this.
//!
//! ## Invariants and what guards each
//!
//! - A sender finds the damage for which its snapshot was rejected: guarded by
//!   `tests::rejection_reveals_a_damaged_file_of_the_sender`.
//! - The copy class paces both ends of a transfer: guarded by `tests::transfer_waits_for_the_copy_class_of_each_node`.
//! - A snapshot counts as received only if it is complete, matches the offer and is on disk: guarded by
//!   `tests::received_runs_are_installed_durably`, `tests::runs_that_differ_from_the_offer_are_rejected`.
//! - A snapshot that exceeds a size limit or the free disk space, or that is a B-tree file, is rejected: guarded by
//!   `tests::runs_that_differ_from_the_offer_are_rejected`, `tests::offer_of_a_tree_file_is_refused`.
//! - No file is sent while the receiver has no space for it: guarded by
//!   `cluster::disk::a_full_follower_that_was_left_behind_gets_a_snapshot`.
//! - A repeated transfer of runs neither sends the complete files again, nor needs space for them again: guarded by
//!   `tests::interrupted_transfer_resumes_after_the_complete_files`.
//! - A pause does not end a transfer, unless it pins runs on a disk that is nearly full: guarded by
//!   `tests::pause_outlasts_the_stall_timeout`, `tests::paused_transfer_releases_its_runs_when_the_disk_fills_up`.
//! - The receiver acknowledges only data that is on disk, even if openraft no longer needs the snapshot and
//!   responds immediately: guarded by
//!   `cluster::disk::redundant_snapshot_is_acknowledged_only_when_the_log_is_durable`.
//! - An installed snapshot contains the whole shard: guarded by
//!   `cluster::faults::a_node_that_missed_the_log_gets_a_snapshot`,
//!   `node::store::tests::copies::a_damaged_file_is_not_installed`.

mod stream;
pub mod runs;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use nodenomad_machine::disk::Disk;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::{FrameStream, open_stream};
use nodenomad_net::scheduler::WorkClass;
use nodenomad_net::wire;
use nodenomad_store::{DurableState, RECEIVED_SUFFIX, Store};

use super::metrics::TransferMetrics;
use super::rate_limit::{LeakyBucket, RateLimiter};
use super::transfers::{OutgoingTransfers, TransferProgress};
use super::types::{Vote, vote_to_wire};
use runs::ManifestDigest;
use stream::{ChunkSender, PAUSE_POLL_INTERVAL, fits, is_low_on_space, with_timeout};

pub use stream::{FILE_MAX_BYTES, TransferError, installation_time};

/// How often a receiver without disk space is asked again.
const SPACE_QUERY_EVERY: Duration = Duration::from_secs(2);
/// Memtables of this size are flushed for a new replica. Smaller ones are quickly copied as log entries.
const FLUSH_MIN_BYTES: usize = 32 << 20;
/// How long the addition of a replica waits for that flush.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The recipient of a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotTarget {
    pub shard: ShardId,
    pub replica: u64,
    pub node: NodeId,
}

/// Sends the snapshots of one replica to another.
#[derive(Clone, Copy)]
pub struct SnapshotSender<'a> {
    pub peers: &'a Peers,
    pub store: &'a Store,
    pub metrics: &'a TransferMetrics,
    pub transfers: &'a OutgoingTransfers,
    pub rate_limiter: &'a RateLimiter,
    pub to: SnapshotTarget,
}

impl<'a> SnapshotSender<'a> {
    /// Waits while a transfer would fail for lack of disk space on either node. Any other failure is left for the
    /// transfer to report.
    pub async fn wait_for_space(self) {
        let SnapshotSender { store, transfers, to, .. } = self;
        while transfers.is_paused(to.replica) && is_low_on_space(store) {
            tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
        }
        let mut has_warned = false;
        while self.receiver_lacks_space().await.unwrap_or(false) {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(shard = %to.shard, node = %to.node, "a snapshot is waiting for disk space on the receiving node");
            }
            tokio::time::sleep(SPACE_QUERY_EVERY).await;
        }
    }

    async fn receiver_lacks_space(self) -> Result<bool, TransferError> {
        let SnapshotTarget { shard, replica, .. } = self.to;
        let bytes = self.store.file_bytes().await?;
        let query = wire::SnapshotOffer { shard: shard.0, replica, bytes, ..Default::default() };
        let reply: wire::SnapshotReply = self.open(query).await?.response().await?;
        Ok(reply.failure.is_some_and(|failure| failure.code() == wire::PeerFailureCode::PeerFull))
    }

    /// Sends the store's durable state; returns the receiver's vote.
    pub async fn send(self, vote: &Vote) -> Result<Vote, TransferError> {
        let begin = Instant::now();
        let lane = self.store.lane(WorkClass::Copy);
        let sent = lane.metered(Box::pin(self.send_runs(vote))).await;
        self.metrics.record(sent.is_ok(), sent.as_ref().map_or(0, |(_, bytes)| *bytes), begin.elapsed());
        sent.map(|(vote, _)| vote)
    }

    /// Returns the receiver's vote and the size of the snapshot.
    async fn send_runs(self, vote: &Vote) -> Result<(Vote, u64), TransferError> {
        let export = self.store.export_runs().await.map_err(TransferError::Copy)?;
        let manifest = export.manifest.clone();
        let digest = self.store.exec().blocking(move || ManifestDigest::of(&manifest)).await;
        let bytes = digest.bytes + export.file_bytes();
        let mut sender = self.open(self.offer(vote, &export.state, bytes, digest.encode())).await?;
        sender.advance(0);
        Ok((runs::send(&mut sender, export).await?, bytes))
    }

    fn offer(self, vote: &Vote, state: &DurableState, bytes: u64, digest: Bytes) -> wire::SnapshotOffer {
        wire::SnapshotOffer {
            shard: self.to.shard.0,
            replica: self.to.replica,
            vote: Some(vote_to_wire(vote)),
            last: state.applied,
            membership: Some(state.membership.clone()),
            bytes,
            digest,
        }
    }

    /// Opens a stream that starts with `offer`.
    async fn open(self, offer: wire::SnapshotOffer) -> Result<ChunkSender<'a>, TransferError> {
        let SnapshotSender { peers, store, transfers, rate_limiter, to, .. } = self;
        let connection = peers.snapshot_connection(to.node).await?;
        connection.charge_to(&store.lane(WorkClass::Copy));
        let head = offer.encode_to_vec().into();
        let stream = with_timeout(open_stream(&connection, kind::SNAPSHOT, head)).await??;
        let progress = TransferProgress { bytes: 0, total_bytes: offer.bytes };
        Ok(ChunkSender {
            stream,
            store,
            transfers,
            rate_limiter,
            replica: to.replica,
            progress,
            bucket: LeakyBucket::default(),
        })
    }
}

/// Flushes large memtables into runs before a replica is added, so that its snapshot includes their rows. Otherwise the
/// replica would have to log and apply them as entries. After a split, the flush also keeps the child's rows out of the
/// snapshot. Returns true if a flush has completed. `log_synced` is that of [`Store::flush`].
pub async fn flush_for_new_replica<F>(store: &Store, log_synced: impl FnOnce() -> F) -> bool
where
    F: Future<Output = io::Result<()>>,
{
    let bytes = store.memtable_bytes();
    let is_due = (bytes >= FLUSH_MIN_BYTES || store.needs_flush_to_trim())
        && store.is_file_complete()
        && fits(&**store.disk(), 2 * bytes as u64).unwrap_or(false);
    let _awaited = store.awaited_by_job();
    // An error that stops the store is also reported to the store's next caller.
    is_due && store.flush(log_synced).await.is_ok()
}

/// Whether an offer only asks for disk space. No file follows it.
pub fn is_space_query(offer: &wire::SnapshotOffer) -> bool {
    offer.bytes > 0 && offer.vote.is_none() && offer.digest.is_empty()
}

/// Whether a disk has space for a snapshot of `bytes`. The runs that an interrupted transfer has left in the receiving
/// `store` count as free space.
pub async fn has_space(disk: &dyn Disk, store: Option<&Store>, bytes: u64) -> io::Result<bool> {
    match (fits(disk, bytes)?, store) {
        (false, Some(store)) => fits(disk, bytes.saturating_sub(runs::unlisted_bytes(store).await?)),
        (has_space, _) => Ok(has_space),
    }
}

/// Receives an offered snapshot into the store's directory. Returns the file for [`Store::install`] once everything is
/// synced and verified against the offer. Only one call per store may be in progress.
pub async fn receive(
    store: &Store,
    offer: &wire::SnapshotOffer,
    stream: &mut FrameStream,
) -> Result<PathBuf, TransferError> {
    let digest = ManifestDigest::decode(&offer.digest).ok_or(TransferError::TreeFile)?;
    if offer.bytes > FILE_MAX_BYTES {
        return Err(TransferError::Malformed("the snapshot is too large"));
    }
    let path = store.dir().join(format!("incoming{RECEIVED_SUFFIX}"));
    if store.disk().exists(&path)? {
        store.disk().remove(&path)?;
    }
    let lane = store.lane(WorkClass::Copy);
    lane.metered(Box::pin(runs::receive(store, &path, (offer.bytes, digest), stream))).await?;
    Ok(path)
}

#[cfg(test)]
mod tests;

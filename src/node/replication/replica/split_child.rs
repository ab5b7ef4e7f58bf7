//! Shard splits: creates the child shard's replica from the parent's replica on the same node.
//!
//! Nothing is copied before the split. The child serves requests from a snapshot of its parent, and writes its own file
//! in the background ([`ChildFile`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::shard::evaluate::{ShardState, SplitChild};
use nodenomad_model::wire::{self, Outcome, Refusal, Vote, Write};
use nodenomad_net::error_chain;
use nodenomad_store::{ChildFile, FILE_NAME, Store, StoreError};
use nodenomad_wal::{GroupId, GroupState, LogPoint, WalError};
use tokio::time::Instant;

use super::sole_voter::SoleVoterMarker;
use super::{Replica, ReplicaError, ReplicaParts, directory};
use crate::raft::group::FIRST_TERM;

/// The nominal first entry of a child shard. The child's initial file is as of this entry, and its log starts
/// after it.
const SPLIT_ORIGIN: LogPoint = LogPoint { term: 0, index: 0 };

/// How long a split is expected after a request for it. The controller repeats the request until it splits the shard.
const SPLIT_REQUEST_TTL: Duration = Duration::from_secs(3);

/// Returns true if this is the log of a child replica and has every entry since the split, so that the
/// child's file can be recreated.
pub fn starts_at_split(log: &GroupState) -> bool {
    log.purged == Some(SPLIT_ORIGIN)
}

/// The result of creating a child replica.
pub(crate) enum ChildStatus {
    /// The replica is on disk. Contains its initial state if this call created it.
    Present(Option<Box<NewChild>>),
    /// The replica existed before, but has lost data that it acknowledged.
    Lost,
}

/// A child replica that has just been created and has never been opened.
pub(crate) struct NewChild {
    parent: ShardId,
    store: Store,
    file: ChildFile,
    /// Whether all replicas of the child shard start with a vote for this one.
    leads: bool,
}

impl Replica {
    /// Creates the replica of a child shard from this replica's store. Does nothing if the child has existed
    /// on this node before.
    ///
    /// The child's log is initialized first, durably, after its nominal first entry. Then its directory is
    /// created. From that point the child votes and acknowledges entries, although its file is incomplete. If
    /// the node crashes before the file is complete, the directory shows this
    /// ([`is_incomplete_child`](nodenomad_store::is_incomplete_child)). The file is then recreated with the
    /// same contents, and the log supplies all later entries. The parent keeps the data for this until all
    /// child replicas are reported as ready, and a child is ready only once its file is complete. A replica
    /// that has no file and whose directory is not marked incomplete has lost its file.
    ///
    /// The parent's split entry names the child's first leader, and each child replica's log starts with a
    /// vote for it, as if it had won an election. No other replica can lead in that term, and clients do not
    /// wait for an election. The named replica starts as leader only if its log is new. Otherwise it may have
    /// led already, and may have lost entries that other replicas have.
    pub(crate) async fn create_child(
        &self,
        parts: &ReplicaParts,
        child: ShardId,
        id: ReplicaId,
    ) -> Result<ChildStatus, ReplicaError> {
        let dir = directory(child, id);
        if parts.disk.exists(&dir.join(FILE_NAME)).map_err(WalError::from)? {
            return Ok(ChildStatus::Present(None));
        }
        let log = parts.wal.group(GroupId(id.0));
        let before = log.state();
        let is_new = before.vote.is_none() && before.last.is_none();
        if log.is_damaged() || !(is_new || starts_at_split(&before)) {
            return Ok(ChildStatus::Lost);
        }
        let (leader, is_sole) = self.store.state(|state| {
            let birth = state.birth.as_ref();
            let is_sole =
                |birth: &SplitChild| birth.membership.configs.iter().all(|set| set.replicas == [id.0]);
            (birth.map_or(0, |birth| birth.leader), birth.is_some_and(|birth| is_sole(birth)))
        });
        let begun = async {
            if !starts_at_split(&before) {
                log.purge(SPLIT_ORIGIN).await?;
            }
            match leader {
                1.. if before.vote.is_none() => {
                    log.save_vote(Vote { term: FIRST_TERM, replica: leader, committed: true }).await?;
                }
                _ => log.synced().await?,
            }
            if is_sole {
                SoleVoterMarker::open(parts.disk.clone(), child, id, parts.exec)?.create().await?;
            }
            Ok::<(), WalError>(())
        };
        let (store, file) = self.store.create_child(child, &dir, begun).await?;
        let new_child = NewChild { parent: self.shard, store, file, leads: is_new && leader == id.0 };
        Ok(ChildStatus::Present(Some(Box::new(new_child))))
    }

    /// Opens a child replica that a split has just created, and starts writing its file. If that fails, the replica
    /// reports it in [`Replica::failure`], even if no entry is ever applied.
    pub(crate) async fn open_child(
        parts: &ReplicaParts,
        shard: ShardId,
        id: ReplicaId,
        NewChild { parent, store, file, leads }: NewChild,
    ) -> Result<Arc<Replica>, ReplicaError> {
        // An error drops `file`, which releases the parent and leaves an incomplete child on disk.
        let replica = Replica::from_store(parts, shard, id, store, leads).await?;
        replica.parent.get_or_init(|| parent);
        let child = replica.clone();
        parts.exec.spawn(async move {
            let Err(error) = file.finish().await else { return };
            let why = format!("cannot write its file after a split: {}", error_chain::one_line(&error));
            if !matches!(error, StoreError::Closed) {
                tracing::error!(%shard, replica = %id, why, "the replica of the new shard has stopped");
            }
            child.file_failure.get_or_init(|| why);
        });
        Ok(replica)
    }

    /// Returns true if this is a child replica that still reads the files of the local replica of `parent`.
    pub(crate) fn depends_on(&self, parent: ShardId) -> bool {
        self.parent.get() == Some(&parent) && !self.store.is_file_complete()
    }

    /// Records that `child` is about to be split off, so that early requests for that shard wait for its replica.
    pub(super) fn expect_split(&self, child: ShardId) {
        *self.split_request.lock() = Some((child, Instant::now()));
    }

    /// The shard that is about to be split off from this one, or that just was.
    pub fn expected_child(&self) -> Option<ShardId> {
        let mut request = self.split_request.lock();
        request.take_if(|(_, at)| at.elapsed() >= SPLIT_REQUEST_TTL);
        request.map(|(child, _)| child)
    }

    /// Returns `split` with the child's replica on this node as its first leader, if that replica is a voter.
    pub(super) fn with_local_leader(&self, split: wire::Split) -> wire::Split {
        let node = self.group.leadership().node;
        let first = split.membership.as_ref().and_then(|first| {
            let here = first.members.iter().find(|member| Some(NodeId(member.node)) == node)?.replica;
            first.configs.iter().all(|voters| voters.replicas.contains(&here)).then_some(here)
        });
        wire::Split { leader: first.unwrap_or(0), ..split }
    }

    /// Returns true if this replica can create a child for the keys from the internal key `at` on, without waiting.
    pub(super) fn can_split_at(&self, at: Bytes) -> bool {
        let Ok(at) = Key::from_internal(at) else { return false };
        let owns_key = |state: &ShardState| state.range.as_ref().is_some_and(|own| own.contains(&at));
        self.store.is_file_complete() && self.store.state(|state| state.birth.is_none() && owns_key(state))
    }

    /// Rejects a write to a key that was split off from this shard. The client would get the same result through the
    /// log, but the row would then reach nodes that its class may exclude.
    /// If the write was already applied, the child shard remembers that too.
    /// Multi-key writes still go through the log, because their keys may now be in two shards and the whole
    /// write may already have been applied.
    pub fn reject_if_split_off(&self, write: &Write) -> Option<Outcome> {
        let [operation] = write.operations.as_slice() else { return None };
        self.store.state(|state| {
            let is_split_off = state.range.as_ref().is_some_and(|own| !own.contains_stored(&operation.key));
            is_split_off.then(|| state.refusal(Refusal::OutOfBounds))
        })
    }
}

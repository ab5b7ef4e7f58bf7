//! The readiness rule after a start: the node has applied everything that was committed when it started.
//!
//! A rolling update stops the next node as soon as this one is ready. If this node were still behind, its shards could
//! not commit until it had caught up.
//!
//! 1. The replica of the meta shard asks its leader for a read index, and applies its log up to that index. A leader
//!    answers only after a quorum has confirmed it, so the index covers every earlier commit.
//! 2. The shard map is now current. Each shard in which it gives this node a vote does the same.
//! 3. The node waits until no shard has a sole voter although the cluster has enough members to replicate it. This
//!    keeps the node that completes a new cluster from being ready while one disk still acknowledges writes.
//!
//! Each target is fixed when it is learned, so a steady stream of writes cannot postpone readiness. The request wakes
//! a hibernating leader, as the restart of one of its followers does anyway. Learners are not waited for: no quorum
//! depends on them, and a paused migration never finishes its learner.
//!
//! A user shard without a quorum delays readiness by only [`STALL_TIMEOUT`]. Otherwise one lost shard would take every
//! node that holds it out of the load balancer, and with them all other shards. The meta shard has no such limit.
//! A sole voter has the same limit, because the copy of a large shard can take hours.
//!
//! ## Invariants and what guards each
//!
//! - A node that becomes ready has applied the writes that it missed: guarded by
//!   `cluster::readiness::restarted_node_is_ready_only_after_it_has_caught_up`.
//! - A node does not become ready without a quorum of the meta shard, and readiness never depends on another node
//!   being ready: guarded by `cluster::readiness::first_node_after_an_outage_waits_for_a_quorum`.
//! - A user shard that has no quorum, or that hibernates, does not keep a node from becoming ready: guarded by
//!   `cluster::readiness::lost_shard_delays_readiness_only_for_a_while`,
//!   `cluster::readiness::idle_shards_do_not_delay_readiness`.
//! - The node that completes a cluster is ready only when the shards are replicated: guarded by
//!   `cluster::readiness::third_node_is_ready_only_after_the_shards_are_replicated`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::iter;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::{Shard, ShardMap};
use nodenomad_model::schedule::placement::{META_VOTERS_MAX, Policy};
use nodenomad_model::schedule::voters;
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::Shards;
use tokio::time::{Instant, sleep, timeout};

use crate::metadata_view::{ClusterMetadata, ClusterView};
use crate::readiness::Hold;

/// After this time without any progress, user shards without a quorum are no longer waited for.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two checks doubles from the first of these to the second.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// Number of read index requests in flight.
const PARALLEL_REQUESTS: usize = 64;

/// The shards that have not caught up.
#[derive(Debug, Default, PartialEq, Eq)]
struct Remaining {
    /// Shards whose replica is below its target, each with its applied index.
    behind: Vec<(ShardId, u64)>,
    /// Shards that have no target yet, because no leader has answered or the replica is not open.
    unconfirmed: Vec<ShardId>,
}

struct CatchUp {
    shards: Shards,
    hold: Hold,
    /// The index that each replica must apply.
    targets: BTreeMap<ReplicaId, u64>,
}

/// Returns `hold` when the node has caught up. Calls `on_metadata` as soon as the cluster metadata has.
pub async fn run(
    own: NodeId,
    shards: Shards,
    view: ClusterView,
    hold: Hold,
    on_metadata: impl FnOnce(),
) -> Hold {
    let mut catch_up = CatchUp { shards, hold, targets: BTreeMap::new() };
    catch_up.wait_for(|| vec![ShardId::META]).await;
    if let Some(meta) = catch_up.shards.get(ShardId::META) {
        let applied = meta.store.state(|state| state.highest_stamp);
        // An error means that the node is shutting down.
        let _ = view.watch().wait_for(|cluster| cluster.map.version() >= applied).await;
    }
    on_metadata();
    catch_up.wait_for(|| shards_with_vote(&view.current().map, own)).await;
    catch_up.hold
}

/// Keeps `hold` while a shard has a sole voter and should have more, for at most [`STALL_TIMEOUT`].
pub(crate) async fn wait_for_voters(view: ClusterView, hold: Hold) {
    let mut changes = view.watch();
    let replicated = changes.wait_for(|cluster| {
        let shards = unreplicated_shards(cluster);
        if !shards.is_empty() {
            hold.working(format!("replicating {}", describe(shards.iter().copied())));
        }
        shards.is_empty()
    });
    if timeout(STALL_TIMEOUT, replicated).await.is_err() {
        let shards = describe(unreplicated_shards(&view.current()).into_iter());
        tracing::warn!("the node is ready, although one node still acknowledges the writes to {shards}");
    }
}

/// The shards that have a sole voter and should have more.
fn unreplicated_shards(cluster: &ClusterMetadata) -> Vec<ShardId> {
    let members = cluster.map.members().count();
    let is_unreplicated =
        |shard: &&Shard| shard.voters().count() == 1 && wanted_voters(cluster, shard, members) > 1;
    cluster.map.shards().filter(is_unreplicated).map(|shard| shard.id).collect()
}

/// The number of voters that a shard should have in a cluster with this many members.
pub(crate) fn wanted_voters(cluster: &ClusterMetadata, shard: &Shard, members: usize) -> usize {
    let replicas = match shard.id {
        ShardId::META => META_VOTERS_MAX,
        _ => Policy::of_shard(&cluster.map, shard).replicas(&cluster.settings),
    };
    voters::target(replicas, members, shard.voters().count())
}

fn shards_with_vote(map: &ShardMap, own: NodeId) -> Vec<ShardId> {
    let voting = map.shards().filter(|shard| shard.voters().any(|voter| voter.node == own));
    voting.map(|shard| shard.id).collect()
}

impl CatchUp {
    /// Waits for the shards that `wanted` returns. They change when shards split, merge or migrate.
    async fn wait_for(&mut self, wanted: impl Fn() -> Vec<ShardId>) {
        let (mut last, mut unchanged_since) = (Remaining::default(), Instant::now());
        let (mut is_stalled, mut pause) = (false, POLL_INTERVAL_MIN);
        loop {
            let remaining = self.check(&wanted()).await;
            if remaining == Remaining::default() {
                return;
            }
            if remaining != last {
                (is_stalled, unchanged_since) = (false, Instant::now());
            } else if unchanged_since.elapsed() >= STALL_TIMEOUT {
                if remaining.behind.is_empty() && !remaining.unconfirmed.contains(&ShardId::META) {
                    let shards = describe(remaining.unconfirmed.iter().copied());
                    return tracing::warn!("the node is ready, although it has found no leader for {shards}");
                }
                // These shards may have lost their quorum since they answered, so ask again.
                for replica in remaining.behind.iter().filter_map(|(shard, _)| self.shards.get(*shard)) {
                    self.targets.remove(&replica.id);
                }
                (is_stalled, unchanged_since) = (true, Instant::now());
            }
            self.report(&remaining, is_stalled);
            last = remaining;
            sleep(pause).await;
            pause = (2 * pause).min(POLL_INTERVAL_MAX);
        }
    }

    /// Requests the missing targets, and compares each replica with its target.
    async fn check(&mut self, wanted: &[ShardId]) -> Remaining {
        let open = wanted.iter().filter_map(|shard| self.shards.get(*shard));
        let requests: Vec<_> =
            open.filter(|replica| !self.targets.contains_key(&replica.id)).map(request_target).collect();
        let learned: Vec<_> = iter(requests).buffer_unordered(PARALLEL_REQUESTS).collect().await;
        self.targets.extend(learned.into_iter().flatten());

        let mut remaining = Remaining::default();
        for shard in wanted {
            let position = self.shards.get(*shard).and_then(|replica| {
                let applied = replica.applied().borrow().index;
                Some((applied, *self.targets.get(&replica.id)?))
            });
            match position {
                None => remaining.unconfirmed.push(*shard),
                Some((applied, target)) if applied < target => remaining.behind.push((*shard, applied)),
                Some(_) => {}
            }
        }
        remaining
    }

    fn report(&self, remaining: &Remaining, is_stalled: bool) {
        let behind = describe(remaining.behind.iter().map(|(shard, _)| *shard));
        if remaining.behind.is_empty() {
            let shards = describe(remaining.unconfirmed.iter().copied());
            self.hold.blocked(format!("waiting for a quorum: found no leader for {shards}"));
        } else if is_stalled {
            let seconds = STALL_TIMEOUT.as_secs();
            self.hold.blocked(format!("catching up on {behind}, without progress for over {seconds} s"));
        } else {
            self.hold.working(format!("catching up on {behind}"));
        }
    }
}

async fn request_target(replica: Arc<Replica>) -> Option<(ReplicaId, u64)> {
    Some((replica.id, replica.confirmed_commit_index().await?))
}

/// Names the first of these shards, and counts the others.
fn describe(mut shards: impl ExactSizeIterator<Item = ShardId>) -> String {
    match (shards.next(), shards.len()) {
        (None, _) => "no shard".to_owned(),
        (Some(ShardId::META), 0) => "the meta shard".to_owned(),
        (Some(first), 0) => format!("shard {first}"),
        (Some(first), others) => format!("shard {first} and {others} more"),
    }
}

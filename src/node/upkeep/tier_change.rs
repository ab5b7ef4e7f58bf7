//! Moves shards into the storage tier of their class, and maintains the tables of the memory tier.
//!
//! [`advance`] runs on a shard's leader, for a client or in the background. It keeps no state that matters: it reads
//! the shard's epoch, then the newest classes, and proposes a change that applies only at that epoch.
//! [`nodenomad_model::shard::tier`] describes the changes.
//!
//! Rows are deleted only for a client that asks for it, and only while the shard is closing and its class still has
//! `storage=memory`. The deletes name the epoch too, so they cannot hit a row that is written after a cancellation.
//! If the client stops asking, the background task cancels the change.

use std::collections::BTreeMap;
use std::time::Duration;

use nodenomad_memory_table::Policy;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::class::{Classes, Storage};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::shard::evaluate::OPERATIONS_MAX;
use nodenomad_model::shard::tier::ShardTier;
use nodenomad_model::wire::{Delete, FenceMark, Operation, SetTier, Write, entry, operation, outcome};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::wire::Consistency;
use nodenomad_replication::replica::{DiscardProgress, PageRequest, ReadError, ReadRequest, Replica};
use nodenomad_replication::shards::Shards;
use nodenomad_store::Projection;
use tokio::time::{Instant, sleep, timeout};

use crate::metadata_view::ClusterView;

/// The interval of the background task, while any class or shard uses the memory tier.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of a background step.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long one request deletes rows.
const DISCARD_TIME: Duration = Duration::from_millis(500);
/// A deletion counts as abandoned if no client has asked for it for this long.
const DISCARD_ABANDONED_AFTER: Duration = Duration::from_secs(5);
/// How often the background task checks again whether a shard still has rows.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(30);
/// The longest sequence of steps: to closing, to memory, and a final check.
const STEPS_MAX: usize = 3;

/// The state of a tier change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The shard is in the tier of its class.
    Done,
    /// The shard waits for a split, a merge, locks or further deletes.
    Pending,
    /// The shard has rows, and stays on disk.
    HasRows,
}

/// Moves a shard toward the tier of its class. Deletes its rows if necessary and if `discard` covers the shard. Also
/// returns the number of rows that were deleted.
pub async fn advance(
    (shards, view): (&Shards, &ClusterView),
    replica: &Replica,
    discard: Option<&KeyRange>,
) -> Result<(Progress, u64), ReadError> {
    let Ok(mut discarding) = replica.memory.changing.try_lock() else { return Ok((Progress::Pending, 0)) };
    let mut deleted = 0;
    for _ in 0..STEPS_MAX {
        replica.memory.confirm().await?;
        let (range, epoch, tier) =
            replica.store.state(|state| (state.range.clone(), state.epoch, state.tier.tier));
        let range = range.ok_or(ReadError::WrongShard)?;
        let discards = discard.is_some_and(|allowed| allowed.intersection(&range) == range);
        if discards {
            let resumed = discarding.take().filter(|progress| progress.epoch == epoch);
            let next = resumed.map_or_else(|| range.start.clone(), |progress| progress.next);
            *discarding = Some(DiscardProgress { epoch, next, requested_at: Instant::now() });
        }
        let next = match (tier, wanted_tier(&newest_classes(shards, view).await?, &range)) {
            (_, Some(wanted)) if wanted == tier => return Ok((Progress::Done, deleted)),
            (ShardTier::Disk | ShardTier::Memory, None) => break,
            (_, None | Some(ShardTier::Disk)) => ShardTier::Disk,
            (ShardTier::Disk, _) if !discards && has_rows(replica, &range).await? => {
                return Ok((Progress::HasRows, deleted));
            }
            (ShardTier::Disk, _) => ShardTier::Closing,
            _ if replica.store.has_locks() => break,
            _ => match discarding.as_mut() {
                Some(progress) if discards => {
                    match delete_rows(replica, &range, progress, &mut deleted).await? {
                        true => ShardTier::Memory,
                        false => break,
                    }
                }
                Some(progress) if progress.requested_at.elapsed() < DISCARD_ABANDONED_AFTER => break,
                _ if has_rows(replica, &range).await? => ShardTier::Disk,
                _ => ShardTier::Memory,
            },
        };
        if !replica.store.state(|state| state.is_settled() && !state.is_frozen()) {
            break;
        }
        tracing::info!(shard = %replica.shard, from = ?tier, to = ?next, "changing the storage tier");
        replica.proposer.propose_command(entry::Kind::SetTier(SetTier { epoch, tier: next.into() })).await?;
    }
    Ok((Progress::Pending, deleted))
}

/// The options for the table of the shard with this range. While the shard still has keys of several classes, those
/// of `key` apply, without their `max`.
pub fn policy<'a>(map: &'a ShardMap, range: &KeyRange, key: &[u8]) -> Policy<'a> {
    let classes = map.classes();
    let share = classes.covering(range).and_then(|owner| {
        let max_bytes = owner.class.max_bytes?;
        let shards =
            map.shards_in(&owner.range).filter(|shard| classes.covering(&shard.range) == Some(owner));
        Some(max_bytes / shards.count().max(1) as u64)
    });
    Policy {
        class: classes.of_stored(key),
        max_bytes: share.unwrap_or(u64::MAX),
        step: PendingStep::default(),
    }
}

/// Sweeps this node's tables, and completes or cancels the tier changes of the shards that it leads. Runs until the
/// node stops, and has no timer while the memory tier is unused.
pub async fn maintain(shards: Shards, view: ClusterView) {
    let (mut views, mut blocked) = (view.watch(), BTreeMap::<ShardId, Instant>::new());
    loop {
        let cluster = views.borrow_and_update().clone();
        let mut is_used = has_memory_class(cluster.map.classes());
        for replica in shards.all().iter() {
            let (range, tier) = replica.store.state(|state| (state.range.clone(), state.tier.tier));
            let Some(range) = range else { continue };
            if !replica.memory.is_unused() {
                is_used = true;
                replica.memory.sweep(policy(&cluster.map, &range, range.start.as_bytes())).await;
                replica.memory.resign_if_released().await;
            }
            let wanted = wanted_tier(cluster.map.classes(), &range);
            let is_due = tier == ShardTier::Closing || wanted.is_some_and(|wanted| wanted != tier);
            if !is_due || !replica.group.leadership().here {
                blocked.remove(&replica.shard);
                continue;
            }
            let is_blocked = blocked.get(&replica.shard).is_some_and(|at| at.elapsed() < BLOCKED_INTERVAL);
            if is_blocked && tier == ShardTier::Disk {
                continue;
            }
            let step = timeout(STEP_TIMEOUT, Box::pin(advance((&shards, &view), replica, None))).await;
            // The first time is no problem, because a client may be about to discard the rows.
            if let Ok(Ok((Progress::HasRows, _))) = step
                && blocked.insert(replica.shard, Instant::now()).is_some()
            {
                tracing::warn!(
                    shard = %replica.shard,
                    "the shard's class has storage=memory, but the shard stays on disk because it has keys; run \
                     `nomad class set` again with --discard to delete them"
                );
            }
        }
        drop(cluster);
        let is_running = if is_used {
            sleep(INTERVAL).await;
            views.has_changed().is_ok()
        } else {
            views.wait_for(|cluster| has_memory_class(cluster.map.classes())).await.is_ok()
        };
        if !is_running {
            return;
        }
    }
}

fn has_memory_class(classes: &Classes) -> bool {
    classes.iter().any(|owner| owner.class.storage == Storage::Memory)
}

/// The tier that the classes ask for, or `None` if the range must first be split at the end of a prefix.
fn wanted_tier(classes: &Classes, range: &KeyRange) -> Option<ShardTier> {
    match classes.spans_in(range).any(|span| span.owner.class.storage == Storage::Memory) {
        true => classes.covering(range).map(|_| ShardTier::Memory),
        false => Some(ShardTier::Disk),
    }
}

/// Returns classes that include every change that was committed before the call.
async fn newest_classes(shards: &Shards, view: &ClusterView) -> Result<Classes, ReadError> {
    let meta = shards.get(ShardId::META).ok_or(ReadError::NoLeader)?;
    let index = meta.confirmed_commit_index().await.ok_or(ReadError::NoLeader)?;
    if !meta.group.wait_for_applied(index).await {
        return Err(ReadError::NoLeader);
    }
    let (version, mut views) = (meta.store.state(|state| state.highest_stamp), view.watch());
    let cluster = views.wait_for(|cluster| cluster.map.version() >= version).await;
    cluster.map(|cluster| cluster.map.classes().clone()).map_err(|_| ReadError::NoLeader)
}

/// Returns the first keys of a range, including those of collection pages, and the key at which the range continues.
async fn first_keys(
    replica: &Replica,
    range: KeyRange,
    limit: usize,
) -> Result<(Vec<Key>, Option<Key>), ReadError> {
    if planted(Bug::TierChangeKeepsRows) {
        return Ok((Vec::new(), None));
    }
    let request = ReadRequest { consistency: Consistency::Linearizable, at: None, seen: Timestamp::ZERO };
    let page = PageRequest {
        range,
        limit,
        max_bytes: 1 << 20,
        reverse: false,
        projection: Projection::NO_VALUES,
        is_background: false,
    };
    let (page, _) = replica.range(page, request).await?;
    Ok((page.rows.into_iter().map(|(key, _)| key).collect(), page.next))
}

async fn has_rows(replica: &Replica, range: &KeyRange) -> Result<bool, ReadError> {
    let mut rest = range.clone();
    loop {
        match first_keys(replica, rest.clone(), 1).await? {
            (keys, Some(next)) if keys.is_empty() => rest.start = next,
            (keys, _) => return Ok(!keys.is_empty()),
        }
    }
}

/// Deletes the rows of a closing shard for a limited time. Returns true if none is left.
async fn delete_rows(
    replica: &Replica,
    range: &KeyRange,
    progress: &mut DiscardProgress,
    deleted: &mut u64,
) -> Result<bool, ReadError> {
    let begin = Instant::now();
    while begin.elapsed() < DISCARD_TIME {
        let rest = KeyRange::new(progress.next.clone(), range.end.clone());
        let (keys, next) = first_keys(replica, rest, OPERATIONS_MAX).await?;
        if !keys.is_empty() {
            let change = Some(operation::Change::Delete(Delete {}));
            let delete =
                |key: &Key| Operation { key: key.to_bytes(), condition: None, change: change.clone() };
            let operations = keys.iter().map(delete).collect();
            // A class that would discard the keys of a schema is refused, so the shard's own fence is recent enough.
            let number = replica.store.state(|state| state.fence.number);
            let fence = Some(Box::new(FenceMark { number, ..FenceMark::default() }));
            let written =
                replica.write(Write { identity: None, epoch: progress.epoch, operations, fence }).await?;
            if !matches!(written.kind, Some(outcome::Kind::Applied(_))) {
                return Ok(false);
            }
            *deleted += keys.len() as u64;
        }
        match next {
            Some(next) => progress.next = next,
            None => return Ok(true),
        }
    }
    Ok(false)
}

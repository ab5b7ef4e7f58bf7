//! Simulates an operator who migrates, splits and merges shards during faults, and sometimes cancels, undoes
//! or pauses a migration.
//!
//! The fault's `detail` number determines the shard, the source node and any follow-up request. Whatever
//! happens, the shard must end up fully replicated, with as many replicas as before. That is checked after
//! the faults have ended.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    LeadSet, MigrationBegin, MigrationList, MigrationRequest, MigrationRequestKind, MigrationStatus,
    ShardMerge, ShardSplit,
};
use nodenomad_simulation::World;
use tokio::time::{Instant, sleep};

use crate::faults::Fault;

/// No shard is split once there are this many user shards.
const SHARDS_MAX: usize = 8;
/// How long a migration can be undone.
pub const UNDO_WINDOW: &str = "3s";
/// How long a migration stays paused.
const PAUSE_DURATION: Duration = Duration::from_secs(1);
/// The interval between attempts to resume a migration, and the timeout for all attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
const RESUME_TIMEOUT: Duration = Duration::from_secs(120);

/// Requests a split of a shard, in the middle or at a key, unless there are too many shards. Returns false if
/// no split was started.
pub async fn split_shard(client: &Client, fault: Fault) -> bool {
    let map = client.map();
    let user_shards: Vec<_> = map.shards().filter(|route| route.shard != ShardId::META).collect();
    if user_shards.len() >= SHARDS_MAX {
        return false;
    }
    let route = user_shards[fault.detail as usize % user_shards.len()];
    let letter = [b'a' + (fault.detail / 3 % 26) as u8, b'0' + (fault.detail % 10) as u8];
    let key = Key::from_name(&letter).expect("two letters are a key");
    let is_inside = key > route.range.start && route.range.contains(&key);
    let at = if is_inside { key.to_bytes() } else { Bytes::new() };
    client.admin(Body::ShardSplit(ShardSplit { shard: route.shard.0, at })).await.is_ok()
}

/// Requests a merge of a shard with its right neighbour, if there are at least two user shards. Returns false
/// if no merge was started.
pub async fn merge_shards(client: &Client, fault: Fault) -> bool {
    let map = client.map();
    let mut user_shards: Vec<_> = map.shards().filter(|route| route.shard != ShardId::META).collect();
    user_shards.sort_by(|one, other| one.range.start.cmp(&other.range.start));
    let Some(pairs) = user_shards.len().checked_sub(1).filter(|pairs| *pairs > 0) else { return false };
    let left = user_shards[fault.detail as usize % pairs].shard;
    client.admin(Body::ShardMerge(ShardMerge { shard: left.0 })).await.is_ok()
}

/// Requests a leadership transfer to one of a shard's replicas. Returns false if the request failed.
pub async fn transfer_leadership(client: &Client, fault: Fault) -> bool {
    let map = client.map();
    let all: Vec<_> = map.shards().collect();
    let route = all[fault.detail as usize % all.len()];
    let node = route.replicas[fault.machine % route.replicas.len()].node;
    client.admin(Body::LeadSet(LeadSet { shard: route.shard.0, node: node.0 })).await.is_ok()
}

/// Starts a migration to the fault's machine, and sends a follow-up request after the fault's duration.
/// Returns false if no migration was started.
pub async fn migrate_shard(world: &Rc<World>, client: &Client, fault: Fault) -> bool {
    let Some(request) = choose_migration(world, client, fault) else { return false };
    let Ok(mut response) = client.admin(Body::MigrationBegin(request)).await else { return false };
    let Some(started) = response.migrations.pop() else { return false };
    sleep(Duration::from_millis(fault.lasts_ms)).await;
    match fault.detail % 4 {
        0 => drop(control_migration(client, started.id, MigrationRequestKind::OrderCancel).await),
        1 => drop(control_migration(client, started.id, MigrationRequestKind::OrderUndo).await),
        2 => {
            control_migration(client, started.id, MigrationRequestKind::OrderPause).await;
            sleep(PAUSE_DURATION).await;
            resume(client, started.id).await;
        }
        _ => {}
    }
    if let Some(ended) = find(client, started.id).await {
        assert!(!ended.reason.contains("does not hold"), "verify: {}", ended.reason);
        assert!(!ended.reason.contains("holds the same"), "verify: {}", ended.reason);
    }
    true
}

fn choose_migration(world: &Rc<World>, client: &Client, fault: Fault) -> Option<MigrationBegin> {
    let (map, to) = (client.map(), world.machine(fault.machine).id());
    let is_free = |nodes: &[NodeId]| !nodes.contains(&to);
    let movable = map.shards().filter(|route| route.shard != ShardId::META).filter_map(|route| {
        let nodes: Vec<NodeId> = route.replicas.iter().map(|replica| replica.node).collect();
        is_free(&nodes).then_some((route.shard, nodes))
    });
    let movable: Vec<_> = movable.collect();
    let number = fault.detail as usize;
    let (shard, nodes) = movable.get(number % movable.len().max(1))?;
    let from = nodes.get(number / 7 % nodes.len().max(1))?;
    Some(MigrationBegin {
        shard: shard.0,
        from_node: from.0,
        to_node: to.0,
        force: fault.detail.is_multiple_of(2),
        keep_p99_us: 0,
    })
}

/// Sends a control request for a migration. Returns true if it was accepted.
async fn control_migration(client: &Client, id: u64, order: MigrationRequestKind) -> bool {
    client.admin(Body::MigrationOrder(MigrationRequest { id, order: order.into() })).await.is_ok()
}

async fn find(client: &Client, id: u64) -> Option<MigrationStatus> {
    let all = client.admin(Body::MigrationList(MigrationList {})).await.ok()?.migrations;
    all.into_iter().find(|status| status.id == id)
}

/// Resumes a migration, retrying until that succeeds, so that no migration stays paused.
async fn resume(client: &Client, id: u64) {
    let begin = Instant::now();
    loop {
        control_migration(client, id, MigrationRequestKind::OrderResume).await;
        if find(client, id).await.is_some_and(|status| status.state != "paused") {
            return;
        }
        assert!(begin.elapsed() < RESUME_TIMEOUT, "settling in time: cannot resume migration {id}");
        sleep(RETRY_INTERVAL).await;
    }
}

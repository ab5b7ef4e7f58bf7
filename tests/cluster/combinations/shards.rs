//! Operations on shards. They keep the state, except that a split loses keys in memory.

use std::future::ready;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::ClusterMap;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::access::Verb::Operate;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{Integrity, MigrationBegin, ShardMerge, ShardSplit};
use tokio::time::sleep;

use super::cluster::{Cluster, maintain_views};
use super::kinds::{KINDS, ROWS};
use super::operation::{Call, Operation, USUAL, Writes};
use super::reply::Reply;

const JOB_LIMIT: Duration = Duration::from_secs(90);

const MERGE: Operation = Operation {
    name: "shard merge",
    targets: |kind| kind.boundary().is_some(),
    needs: &[Operate],
    writes: Writes::Once,
    run: |call| Box::pin(merge(call)),
    ..USUAL
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        name: "shard scrub",
        targets: |kind| !kind.boundaries().is_empty(),
        run: |call| Box::pin(scrub(call)),
        ..MERGE
    },
    MERGE,
    Operation {
        name: "shard split",
        targets: USUAL.targets,
        run: |call| Box::pin(split(call)),
        model: |state, call| {
            if state.is_in_memory(0, call.prefix) {
                state.keys.retain(|(_, key), _| !key.starts_with(call.prefix) || *key < split_key(call));
            }
            Ok(())
        },
        ..MERGE
    },
    Operation {
        name: "migrate",
        // A shard holds several kinds, so one target for each shard is enough.
        targets: |kind| !kind.boundaries().is_empty(),
        prepare: Some(|cluster| Box::pin(add_nodes_without_rebalancing(cluster))),
        run: |call| Box::pin(migrate(call)),
        ..MERGE
    },
];

pub const BALANCING: &[Operation] = &[Operation {
    name: "automatic balancing",
    // The load is on numbered keys, and a class can prevent a split for load.
    targets: |kind| kind.is_definable() && !kind.has_class() && !kind.is_graph() && !kind.is_view(),
    needs: &[],
    prepare: Some(|cluster| Box::pin(add_nodes(cluster))),
    run: |call| Box::pin(balance(call)),
    ..MERGE
}];

fn split_key(call: &Call<'_>) -> String {
    format!("{}03", call.prefix)
}

fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

/// Starts a job, and waits until it has had its effect and no job is running.
async fn run_job(call: &Call<'_>, request: Body, is_done: impl Fn(&ClusterMap) -> bool) -> Reply {
    call.client.admin(request).await?;
    wait_until_idle(call.cluster, is_done).await;
    Ok(())
}

pub async fn wait_until_idle(cluster: &Cluster, is_done: impl Fn(&ClusterMap) -> bool) {
    let (world, is_done) = (&cluster.world, &is_done);
    let is_idle = || world.machine(0).node().view.current().map.jobs().next().is_none() && world.is_settled();
    let condition = || async { is_idle() && cluster.admin.newest_map().await.is_ok_and(|map| is_done(&map)) };
    world.until("the job has finished", JOB_LIMIT, condition).await;
}

async fn split(call: &Call<'_>) -> Reply {
    let at = key(&split_key(call));
    let shard = call.client.newest_map().await?.route(&at).unwrap().shard.0;
    let request = Body::ShardSplit(ShardSplit { shard, at: at.to_bytes() });
    run_job(call, request, |map| map.route(&at).is_some_and(|route| route.range.start == at)).await
}

async fn merge(call: &Call<'_>) -> Reply {
    let boundary = key(&call.kind.boundary().unwrap());
    let shard = call.client.newest_map().await?.route(&key(call.prefix)).unwrap().shard;
    let request = Body::ShardMerge(ShardMerge { shard: shard.0 });
    run_job(call, request, |map| map.route(&boundary).is_some_and(|route| route.shard == shard)).await?;
    let world = &call.cluster.world;
    // With more nodes, the two shards may have had different ones.
    if let Some(replica) = world.replica(0, shard).filter(|_| world.count() <= 3) {
        let is_memory = replica.store.state(|state| state.tier.is_memory());
        assert!(is_memory || replica.store.linked_attempt() != 0, "the merge has linked the files");
    }
    Ok(())
}

async fn scrub(call: &Call<'_>) -> Reply {
    let shard = call.client.newest_map().await?.route(&key(call.prefix)).unwrap().shard;
    let scrubs = call.client.scrub(&[shard], |_| {}).await?;
    assert!(scrubs[0].replicas.iter().all(|it| it.integrity() == Integrity::Sound), "{scrubs:?}");
    Ok(())
}

/// Grows the cluster to four nodes, so that each shard has a node to move to.
async fn add_nodes(cluster: &Cluster) {
    let (world, admin) = (&cluster.world, &cluster.admin);
    world.configure(admin, "undo_window_ms", "1000").await;
    world.configure(admin, "balance_leaders", "0").await;
    let token = world.token().await;
    for n in 1..4 {
        world.join(&token).await;
        maintain_views(world, n);
        if n == 2 {
            world.wait_until_replicated(admin).await;
        }
    }
    world.wait_until_replicated(admin).await;
    wait_until_idle(cluster, |_| true).await;
}

/// An automatic move could take the only node to which a shard can move.
async fn add_nodes_without_rebalancing(cluster: &Cluster) {
    cluster.world.configure(&cluster.admin, "rebalance", "0").await;
    add_nodes(cluster).await;
}

/// Moves the leader's replica of the target's first shard.
async fn migrate(call: &Call<'_>) -> Reply {
    let (world, map) = (&call.cluster.world, call.client.newest_map().await?);
    let route = map.route(&key(call.prefix)).unwrap();
    let from = world.machine(world.wait_for_leader(route.shard).await).id();
    let (to, _) = map.members().find(|(node, _)| route.replicas.iter().all(|it| it.node != *node)).unwrap();
    let begin =
        MigrationBegin { shard: route.shard.0, from_node: from.0, to_node: to.0, ..Default::default() };
    let has_moved =
        |map: &ClusterMap| map.shard(route.shard).unwrap().replicas.iter().all(|it| it.node != from);
    run_job(call, Body::MigrationBegin(begin), has_moved).await
}

/// Saturates the target's leader until the cluster has split the target, and then waits until the parts have merged.
async fn balance(call: &Call<'_>) -> Reply {
    let Cluster { world, admin, .. } = call.cluster;
    world.configure(admin, "balance_leaders", "1").await;
    world.configure(admin, "merge_after_ms", "20s").await;
    // The requested keys are between those of the fixture, and so are the split keys.
    let read = |n: u64| async move {
        let name = format!("{}{n:02}~", call.prefix);
        while admin.get(name.as_bytes()).await.expect("no read fails").is_none() {
            sleep(Duration::from_millis(40)).await;
        }
    };
    let ranges = || -> Vec<KeyRange> {
        world.machine(0).node().view.current().map.shards().map(|shard| shard.range.clone()).collect()
    };
    let before: Vec<Key> = ranges().into_iter().map(|range| range.start).collect();
    let is_new = |at: &Key| !before.contains(at) && at.name().starts_with(call.prefix.as_bytes());
    let is_split = || ranges().iter().any(|range| is_new(&range.start));
    let spread = async {
        world.until("the busy shard is split", JOB_LIMIT, || ready(is_split())).await;
        // Leadership transfers and migrations follow.
        sleep(Duration::from_secs(15)).await;
    };
    world.set_processor_capacity(0.0002);
    tokio::select! {
        biased;
        () = spread => {}
        _ = join_all((0..ROWS).map(read)) => unreachable!("the requested keys do not exist"),
    }
    world.set_processor_capacity(1000.0);
    // Nothing consumes the feed, so its shards keep their history, and with it their boundaries.
    let feed =
        KeyRange::with_prefix(KINDS.iter().find(|kind| kind.has_feed()).unwrap().prefix.as_bytes()).unwrap();
    let are_merged = || {
        let held: Vec<KeyRange> =
            ranges().into_iter().filter(|it| !it.intersection(&feed).is_empty()).collect();
        let is_held = |at: &Key| held.iter().any(|it| it.start == *at || it.end.as_ref() == Some(at));
        ranges().iter().all(|it| before.contains(&it.start) || is_held(&it.start))
    };
    world.until("the parts merge", 4 * JOB_LIMIT, || ready(are_merged())).await;
    wait_until_idle(call.cluster, |_| true).await;
    Ok(())
}

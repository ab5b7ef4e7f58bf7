//! Findings about data that is lost or at risk: shards without a quorum, damaged replicas, scrubs and backups.

use std::future::ready;
use std::sync::Arc;

use futures_util::FutureExt;
use nodenomad_admin::{backups, cuts, recovery};
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::backup::{INTERVAL_MIN_MS, LOG_KEEP_MIN_MS};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{BackupLog, BackupSchedule};
use nodenomad_net::wire::{DamageEvent, DamageMark, DamageRecords, Integrity, ScrubAge};
use nodenomad_replication::replica::directory;
use nodenomad_simulation::World;
use tokio::time::sleep;

use super::{Case, Followed, Found, SECOND, execute};
use crate::backup::repository;
use crate::storage::write_and_flush;

/// Loses two replicas of s1 in a cluster of five nodes.
async fn lose_majority_of_a_shard(world: &World) -> (Client, Vec<NodeId>) {
    let client = world.start_cluster(5).await;
    world.configure(&client, "rebalance", "0").await;
    sleep(10 * SECOND).await;
    world.wait_until_replicated(&client).await;
    let map = client.newest_map().await.unwrap();
    let lost: Vec<NodeId> = map.shard(ShardId(1)).unwrap().replicas[1..].iter().map(|it| it.node).collect();
    let machines: Vec<usize> = lost.iter().map(|node| world.machine_index(*node)).collect();
    machines.into_iter().for_each(|n| world.machine(n).lose());
    sleep(10 * SECOND).await;
    (client, lost)
}

pub(super) async fn shard_without_a_quorum(case: Case) -> Followed {
    let (client, _) = lose_majority_of_a_shard(&case.world).await;
    case.wait(&client)
        .await
        .shows(&["shard s1 (", "source the replica on n", "to recover, add --apply"])
        .await
}

pub(super) async fn history_cut(case: Case) -> Followed {
    let (client, lost) = lose_majority_of_a_shard(&case.world).await;
    let plan = recovery::plan(&client, &[], &lost).await.unwrap();
    recovery::start(&client, &plan, false).await.unwrap();
    recovery::wait(&client, &plan, |_| ()).await.unwrap();
    // Each recovered shard can have its own cut.
    for cut in cuts::list(&client).await.unwrap().into_iter().skip(1) {
        cuts::accept(&client, cut.id).await.unwrap();
    }
    sleep(3 * SECOND).await;
    case.resolve(&client).await
}

/// Reports damage in one of the first `voters` replicas of s1, and omits the others.
async fn damaged(case: &Case, voters: usize) -> Found {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        let shard = it.map.shards.iter_mut().find(|shard| shard.shard == 1).unwrap();
        shard.replicas.truncate(voters);
        let marks =
            vec![DamageMark { shard: 1, replica: shard.replicas[0].replica, ..DamageMark::default() }];
        it.evidence.damage = Some(DamageRecords { marks, ..DamageRecords::default() });
    });
    found.await
}

pub(super) async fn damage_in_repair(case: Case) -> Followed {
    damaged(&case, 3).await.shows(&["damage in s1; it is being repaired"]).await
}

pub(super) async fn damage_without_a_quorum(case: Case) -> Followed {
    damaged(&case, 2).await.shows(&["shard 1 ", "ROLE STATE"]).await
}

pub(super) async fn damage_in_all_replicas(case: Case) -> Followed {
    let (client, machine) = (case.world.start_single_node().await, case.world.machine(0));
    write_and_flush(&case.world, &client, &["a"]).await;
    let replica = case.world.replica(0, ShardId(1)).unwrap().id;
    machine.disk.borrow().flip_bit(&machine.run_files(&directory(ShardId(1), replica))[0], 5000, 0);
    execute(&client, "shard scrub s1").await.unwrap();
    case.wait(&client).await.shows(&["1 damaged", "shard s1 (", "to recover, add --apply"]).await
}

/// Reports damage in the only replica of a shard.
async fn marked(case: &Case, shard: u64, integrity: Integrity) -> Found {
    let found = case.reported(|it| {
        let replica = it.map.shards.iter().find(|record| record.shard == shard).unwrap().replicas[0].replica;
        let marks = vec![DamageMark { shard, replica, integrity: integrity.into(), is_set_aside: false }];
        it.evidence.damage = Some(DamageRecords { marks, ..DamageRecords::default() });
    });
    found.await
}

pub(super) async fn disputed_replicas(case: Case) -> Followed {
    let text = "replicas differ without a majority";
    assert!(include_str!("../../../docs/troubleshooting.md").contains(text));
    marked(&case, 1, Integrity::Disputed).await.saying(text).advises("docs/troubleshooting.md").await
}

pub(super) async fn damaged_meta_shard(case: Case) -> Followed {
    let found = marked(&case, 0, Integrity::Corrupt).await.saying("damage in s0; no replica is sound");
    found.shows(&["0 sound", "Write the surviving data as a backup"]).await
}

pub(super) async fn repaired_damage(case: Case) -> Followed {
    let found = case.reported(|it| {
        let event = DamageEvent { shard: 1, replica: 99, at_ms: it.poll.now_ms, cause: "a fault".to_owned() };
        it.evidence.damage = Some(DamageRecords { events: vec![event], ..DamageRecords::default() });
    });
    found.await.advises("check the disk and memory of n1").await
}

pub(super) async fn overdue_scrub(case: Case) -> Followed {
    let age = ScrubAge { oldest_shard: 2, oldest_at_ms: 1, unscrubbed: 0, interval_ms: 1 };
    case.reported(|it| it.evidence.scrub_age = Some(age)).await.shows(&["2 sound"]).await
}

/// Starts a node that can write backups, and returns their location.
async fn with_backups(world: &World) -> (Client, String) {
    let (repository, _) = repository().await;
    let place = repository.location.name().to_owned();
    let open = Arc::new(move |_| ready(Ok(repository.clone())).boxed());
    world.services.borrow_mut().backups = Some(open);
    (world.start_single_node().await, place)
}

pub(super) async fn late_backup(case: Case) -> Followed {
    let (client, place) = with_backups(&case.world).await;
    let schedule = BackupSchedule { place: place.clone(), every_ms: INTERVAL_MIN_MS, ..Default::default() };
    backups::set_schedule(&client, schedule).await.unwrap();
    let found = case.edit(&client, |it| it.poll.now_ms += 10 * INTERVAL_MIN_MS).await;
    found.shows(&[&format!("to {place}"), "backup"]).await
}

pub(super) async fn late_backup_log(case: Case) -> Followed {
    let (client, place) = with_backups(&case.world).await;
    let log = BackupLog { place: place.clone(), keep_ms: LOG_KEEP_MIN_MS, ..Default::default() };
    backups::set_log(&client, log).await.unwrap();
    case.edit(&client, |it| it.poll.now_ms += 3_600_000).await.shows(&[&place]).await
}

/// No service writes the log of this node, so the log does not get beyond its start.
pub(super) async fn starting_backup_log(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    let (place, upto) = ("/backups".to_owned(), client.fresh_snapshot().await.unwrap().at().0);
    let log = BackupLog { place, keep_ms: LOG_KEEP_MIN_MS, upto, ..Default::default() };
    case.world.machine(0).node().requests.metadata.write(&SystemKey::BackupLog, &log, None).await.unwrap();
    let found = case.wait(&client).await.saying("the backup log is starting");
    found.shows(&["/backups", "none yet: the log is catching up"]).await
}

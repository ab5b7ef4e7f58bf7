//! Random partitions and crashes under a load of available writes, and the metadata that many restarts leave behind.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use nodenomad_client::ErrorOutcome;
use nodenomad_model::data::key::KeyRange;
use nodenomad_outbox::lane_file;
use nodenomad_store::ScanOptions;

use super::*;

const WEEK_MS: i64 = 7 * 24 * 3_600_000;

/// The items that one machine was asked to write, in order.
#[derive(Default)]
struct Sent {
    acknowledged: Vec<String>,
    unknown: Vec<String>,
}

async fn write_until(cluster: &Cluster, n: usize, end: Instant) -> Sent {
    let mut sent = Sent::default();
    for item in (0..).map(|count| format!("{n}.{count}")).take_while(|_| Instant::now() < end) {
        let elements = || items([&item]);
        let writes = [
            incr("a/n", 1),
            write("a/list", Change::PushBack(elements())),
            write("a/set", Change::SetAdd(elements())),
        ];
        match cluster.try_send(n, writes.to_vec()).await {
            Ok(results) if results.iter().all(|it| it.state() != AcceptState::AcceptUnknown) => {
                sent.acknowledged.push(item)
            }
            Err(error) if error.outcome() == ErrorOutcome::Failed => {}
            _ => sent.unknown.push(item),
        }
        sleep(cluster.world.random_duration_ms(0, 600)).await;
    }
    sent
}

async fn inject_faults(world: &Rc<World>, end: Instant) {
    let random = || world.rng.between(0, world.count() as u64) as usize;
    while Instant::now() < end {
        let (machine, sides) = (world.machine(random()), world.rng.number());
        match world.rng.between(0, 5) {
            0 if machine.is_running() => machine.crash(),
            1 if machine.is_running() => machine.cut_power(),
            2 | 3 => {
                for (one, other) in (0..world.count()).flat_map(|one| (0..one).map(move |other| (one, other)))
                {
                    world.partition(one, other, (sides >> one & 1) != (sides >> other & 1));
                }
            }
            _ => world.start_all().await,
        }
        sleep(world.random_duration_ms(200, 5000)).await;
    }
}

async fn run_random(world: Rc<World>) {
    let accept_after = format!("accept_after={}ms", [0, 20, 3000][world.rng.between(0, 3) as usize]);
    let nodes = [3, 5][world.rng.between(0, 2) as usize];
    let cluster = Cluster::with_nodes(world.clone(), nodes, &[&accept_after, "offline_max=8d"]).await;
    arm(Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 100)]));
    let end = Instant::now() + 40 * SECOND;
    let writers = join_all((0..nodes).map(|n| write_until(&cluster, n, end)));
    let (sent, ()) = tokio::join!(biased; writers, inject_faults(&world, end));
    disarm();
    world.cut_all_power();
    if world.rng.between(0, 2) == 0 {
        (0..nodes).for_each(|n| world.machine(n).wall.set_offset_ms(WEEK_MS));
    }
    (0..nodes).for_each(|n| cluster.cut_off(n, false));
    world.start_all().await;
    sleep(SECOND).await;
    cluster.heal().await.unwrap();
    cluster.has_letters(&[]).await.unwrap();

    let acknowledged: BTreeSet<&str> =
        sent.iter().flat_map(|it| &it.acknowledged).map(String::as_str).collect();
    let unknown: BTreeSet<&str> = sent.iter().flat_map(|it| &it.unknown).map(String::as_str).collect();
    assert!(acknowledged.len() > 20, "the faults left too few writes");
    let (count, list, set) =
        (cluster.read("a/n").await, cluster.read("a/list").await, cluster.read("a/set").await);
    assert!(
        (acknowledged.len()..=acknowledged.len() + unknown.len()).contains(&count.parse().unwrap()),
        "{count}"
    );
    for found in [&list, &set] {
        let distinct: BTreeSet<&str> = found.split(' ').collect();
        assert_eq!(distinct.len(), found.split(' ').count(), "a write took effect twice");
        assert_eq!(&distinct - &unknown, acknowledged);
    }
    for Sent { acknowledged, .. } in &sent {
        let in_list = list.split(' ').filter(|item| acknowledged.iter().any(|own| own == item));
        assert_eq!(in_list.collect::<Vec<_>>(), *acknowledged, "a node's writes keep their order");
    }
    world.assert_equal_digests(&cluster.client).await;
    for n in (0..nodes).filter(|n| world.replica(*n, nodenomad_model::id::ShardId(1)).is_some()) {
        assert_eq!(
            (cluster.overlay(n, "a/n").await, cluster.overlay(n, "a/list").await),
            (count.clone(), list.clone())
        );
    }
}

#[test]
fn counters_and_lists_are_exact_under_partitions_and_crashes() {
    for_seeds("counters_and_lists_are_exact_under_partitions_and_crashes", [1], run_random);
}

#[test]
#[ignore = "takes minutes; .ci/search runs it"]
fn many_random_runs() {
    for_seeds("many_random_runs", 2..200, run_random);
}

#[test]
#[ignore = "slow"]
fn progress_rows_do_not_accumulate() {
    guard("progress_rows_do_not_accumulate", &[], |world| async move {
        let cluster = Cluster::with_nodes(world, 1, &[]).await;
        let machine = cluster.world.machine(0);
        for _ in 0..100 {
            cluster.send(0, [incr("a/n", 1)]).await;
            cluster.restart(0).await;
        }
        sleep(30 * SECOND).await;
        let table = KeyRange::new(keys::progress(0, 0), Some(keys::progress(u64::MAX, u64::MAX)));
        let replica =
            machine.node().shards.get(cluster.client.map().route(&table.start).unwrap().shard).unwrap();
        expect(replica.store.range(&table, &ScanOptions::newest(1000, 1 << 20)).unwrap().rows.len(), 0)?;
        expect(machine.files(lane_file::DIRECTORY).len(), 1)?;
        cluster.holds("a/n", "100").await
    });
}

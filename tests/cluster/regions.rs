//! Three regions that are 80 ms apart: the loss of one, and leaders that follow the requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_client::{Client, Options};
use nodenomad_machine::member::Member;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::locality::Locality;
use nodenomad_model::schedule::placement::{Liveness, is_uneven};
use nodenomad_net::transport::{Address, Peer};
use nodenomad_node::run::running::{Node, NodeDeps};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::{Ledger, World, for_seeds};
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(80);
const LIMIT: Duration = Duration::from_secs(120);
const SHARDS: [ShardId; 3] = [ShardId(1), ShardId(2), ShardId(3)];
/// One key of each shard.
const KEYS: [&[u8]; 3] = [b"a", b"k", b"x"];
/// The setting `follow_workload_after_ms`.
const FOLLOW_AFTER: Duration = Duration::from_secs(20);

/// Starts one node for each label, and waits until every shard has a voter in each of three regions.
async fn start(world: &World, labels: &[&str]) -> Client {
    world.net.set_region_round_trip(ROUND_TRIP);
    for (n, label) in labels.iter().enumerate() {
        world.zone.replace((*label).to_owned());
        match n {
            0 => world.bootstrap().await,
            _ => world.join(&world.token().await).await,
        }
        world.net.set_region(&world.machine(n).address, Locality::parse(label).region);
    }
    let client = world.client("operator").await;
    world.configure(&client, "undo_window_ms", "0").await;
    wait_for_spread(world, &client, &["ap", "eu", "us"]).await;
    client
}

/// Waits until every shard has all its voters in `regions`, and at least one in each.
async fn wait_for_spread(world: &World, client: &Client, regions: &[&str]) {
    let is_spread = || async {
        let Ok(map) = client.refresh().await else { return false };
        let region = |node| Locality::parse(&map.member(node).unwrap().zone).region;
        map.shards().all(|route| {
            let voters = route.replicas.iter().filter(|replica| replica.voter);
            let found: BTreeSet<&str> = voters.clone().map(|voter| region(voter.node)).collect();
            match route.shard {
                ShardId::META => regions.iter().all(|region| found.contains(region)),
                _ => (voters.count(), route.replicas.len()) == (3, 3) && found.iter().eq(regions),
            }
        })
    };
    world.until(&format!("the shards are spread over {regions:?}"), LIMIT, is_spread).await;
    if regions.len() == 3 {
        world.wait_until_replicated(client).await;
    }
}

async fn client_in(world: &World, region: &str) -> Client {
    let (address, client) = world.client_of(region, &Vec::from_iter(0..world.count())).await;
    world.net.set_region(&address, region);
    client.set_region(region);
    client
}

/// Makes each client write to every shard for `time`, with the given pause in milliseconds after each write.
async fn send(clients: &[(&Client, u64)], time: Duration) {
    let end = Instant::now() + time;
    let writers = clients.iter().flat_map(|(client, pause_ms)| {
        KEYS.map(|key| async move {
            while Instant::now() < end {
                client.put(key, "v").await.unwrap();
                sleep(Duration::from_millis(*pause_ms)).await;
            }
        })
    });
    futures_util::future::join_all(writers).await;
}

fn leaders(world: &World) -> [Option<usize>; 3] {
    SHARDS.map(|shard| world.leader_of(shard))
}

async fn change_meta_leader(world: &World) {
    let next = (world.wait_for_leader(ShardId::META).await + 1) % 3;
    world.transfer_leader(ShardId::META, next).await;
}

async fn write_time(client: &Client, key: &[u8]) -> Duration {
    client.put(key, "v").await.unwrap();
    let begin = Instant::now();
    client.put(key, "v").await.unwrap();
    begin.elapsed()
}

#[test]
fn three_regions_survive_the_loss_of_one() {
    for_seeds("three_regions_survive_the_loss_of_one", [1], |world| async move {
        let labels = ["us/a", "us/b", "eu/a", "eu/b", "ap/a", "ap/b"];
        let client = start(&world, &labels).await;
        // A shard whose migration fails is not rebalanced for an hour.
        let is_settled = || async {
            let cluster = world.machine(0).node().view.current();
            cluster.map.jobs().next().is_none()
                && !is_uneven(&cluster.map, &cluster.settings, &Liveness::default())
        };
        world.until("rebalancing has ended", LIMIT, is_settled).await;
        world.configure(&client, "silent_after_ms", "20s").await;
        let ledger = Ledger::new(world.now_ms());
        let (near, far) = (client_in(&world, "eu").await, client_in(&world, "ap").await);
        let workers = ledger.start(&near, &world.rng, 3, 200);
        ledger.wait_for(20, LIMIT).await;

        // The first region has led the meta shard since the start.
        (0..2).for_each(|n| world.machine(n).cut_power());
        let cut = Instant::now();
        for key in KEYS {
            far.put(key, "after").await.unwrap();
        }
        assert!(
            cut.elapsed() < Duration::from_secs(10),
            "every shard serves before any repair: {:?}",
            cut.elapsed()
        );
        wait_for_spread(&world, &client, &["ap", "eu"]).await;
        ledger.wait_for(20, LIMIT).await;

        world.start_all().await;
        wait_for_spread(&world, &client, &["ap", "eu", "us"]).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
#[ignore = "slow"]
fn leaders_follow_the_requests_without_flapping() {
    for_seeds("leaders_follow_the_requests_without_flapping", [1], |world| async move {
        let client = start(&world, &["us/", "eu/", "ap/"]).await;
        world.configure(&client, "follow_workload_after_ms", &FOLLOW_AFTER.as_millis().to_string()).await;
        // So few requests give only a handful of samples per window.
        world.configure(&client, "follow_workload_percent", "60").await;
        let (us, eu) = (client_in(&world, "us").await, client_in(&world, "eu").await);
        let is_balanced = || async { BTreeSet::from(leaders(&world)) == [Some(0), Some(1), Some(2)].into() };
        world.until("each node leads one shard", LIMIT, is_balanced).await;
        let terms = world.terms(&SHARDS);
        let distant = KEYS[leaders(&world).iter().position(|leader| *leader == Some(2)).unwrap()];
        assert!(write_time(&eu, distant).await >= 2 * ROUND_TRIP);

        // The meta leader would not move a leader again for a minute, and a new one has no such memory.
        change_meta_leader(&world).await;
        for sender in [&us, &eu, &us] {
            send(&[(sender, 0)], FOLLOW_AFTER / 2).await;
        }
        assert_eq!(world.terms(&SHARDS), terms, "short bursts move no leader");

        send(&[(&eu, 0), (&us, 2_000)], 2 * FOLLOW_AFTER).await;
        assert_eq!(leaders(&world), [Some(1); 3]);
        assert!(write_time(&eu, distant).await < ROUND_TRIP * 5 / 4, "only the quorum is a round trip away");

        let terms = world.terms(&SHARDS);
        change_meta_leader(&world).await;
        send(&[(&eu, 0), (&us, 2_000)], FOLLOW_AFTER).await;
        assert_eq!(world.terms(&SHARDS), terms, "balancing does not spread the leaders again");

        // A gateway names no region. Its requests count for the region of its node.
        let gateway = gateway_client(&world, 2).await;
        send(&[(&gateway, 0)], 2 * FOLLOW_AFTER).await;
        assert_eq!(leaders(&world), [Some(2); 3]);
        assert!(
            world.terms(&SHARDS).into_iter().eq(terms.iter().map(|term| term + 1)),
            "each leader moves once"
        );
    });
}

/// A client that connects with the identity of machine `n`, as a gateway does.
async fn gateway_client(world: &World, n: usize) -> Client {
    let (machine, address) = (world.machine(n), "10.0.2.1:9000");
    world.net.set_region(address, Locality::parse(&machine.zone.borrow()).region);
    let transport = Arc::new(world.net.transport(address, Peer::Node(machine.id())));
    let endpoints = vec![Address(machine.address.clone())];
    Client::connect(Options::new(transport, endpoints, EXEC, world.rng.fork())).await.unwrap()
}

#[test]
fn restart_applies_a_region_zone_or_weight_and_keeps_the_omitted_ones() {
    for_seeds(
        "restart_applies_a_region_zone_or_weight_and_keeps_the_omitted_ones",
        [1],
        |world| async move {
            let client = world.start_cluster(3).await;
            let machine = world.machine(1);
            for (label, weight, recorded) in [
                ("rack", None, ("rack", 100)),
                ("eu/", Some(300), ("eu/rack", 300)),
                ("b", None, ("eu/b", 300)),
                ("", None, ("eu/b", 300)),
            ] {
                machine.crash();
                machine.zone.replace(label.to_owned());
                let member = Member::load(&machine.disk()).unwrap().unwrap();
                assert!(
                    machine
                        .launch(Node::start(NodeDeps { weight, ..machine.node_deps(member) }))
                        .await
                        .unwrap()
                );
                sleep(Duration::from_secs(8)).await;
                let map = client.newest_map().await.unwrap();
                let member = map.member(machine.id()).unwrap();
                assert_eq!((member.zone.as_str(), member.weight), recorded);
            }
        },
    );
}

/// The time of one put of 64 KiB that compress well, while the followers receive 128 KiB per second.
async fn time_of_a_put_on_a_slow_link(world: &World, client: &Client) -> Duration {
    world.configure(client, "balance_leaders", "0").await;
    world.transfer_all_leaders(client, 0).await;
    client.put(KEYS[0], "v").await.unwrap();
    (1..world.count()).for_each(|n| world.net.limit_inbound(&world.machine(n).address, 128 << 10));
    let (value, begin) = (b"nomad!!!".repeat(8 << 10), Instant::now());
    client.put(KEYS[0], value.clone()).await.unwrap();
    let took = begin.elapsed();
    world.transfer_all_leaders(client, 1).await;
    assert_eq!(client.get(KEYS[0]).await.unwrap().unwrap().value, value);
    took
}

#[test]
fn appends_are_compressed_only_between_regions() {
    for_seeds("appends_are_compressed_between_regions", [1], |world| async move {
        let took =
            time_of_a_put_on_a_slow_link(&world, &start(&world, &["ap/1", "eu/1", "us/1"]).await).await;
        assert!(took < 3 * ROUND_TRIP, "{took:?}");
    });
    for_seeds("appends_are_not_compressed_within_a_region", [1], |world| async move {
        let took = time_of_a_put_on_a_slow_link(&world, &world.start_cluster(3).await).await;
        assert!(took >= Duration::from_millis(500), "{took:?}");
    });
}

#[test]
fn a_client_reaches_a_leader_whose_handshake_outlasts_the_connect_timeout() {
    for_seeds(
        "a_client_reaches_a_leader_whose_handshake_outlasts_the_connect_timeout",
        [1],
        |world| async move {
            let near = world.start_cluster(3).await;
            world.pin_leaders(&near).await;
            world.transfer_all_leaders(&near, 2).await;
            near.put(b"a", "1").await.unwrap();
            let (address, far) = world.client_of("far", &[0]).await;
            world.net.set_region_round_trip(Duration::from_millis(700));
            world.net.set_region(&address, "ap");
            world.net.set_region(&world.machine(2).address, "eu");
            assert_eq!(far.get(b"a").await.unwrap().unwrap().value, "1");
        },
    );
}

//! What a node does when it cannot commit, and which disturbances must not count as that.

use std::net::SocketAddr;
use std::time::Duration;

use nodenomad_client::{Client, Consistency, Error, ReadOptions};
use nodenomad_gateway::{Caller, Host, ReadPurpose};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::reason::Reason;
use nodenomad_net::wire::{ConfigGet, NodeRequest, NodeRequestKind, admin_request};
use nodenomad_replication::raft::group::QUORUM_TIMEOUT;
use nodenomad_simulation::wire_client::key;
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep, timeout};

const DETECTION_MAX: Duration = Duration::from_secs(4);
const LIMIT: Duration = Duration::from_secs(30);

/// Starts three nodes that have exchanged heartbeats. The first leads every shard.
async fn start(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.pin_leaders(&client).await;
    world.transfer_all_leaders(&client, 0).await;
    client.put(b"a", "1").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    client
}

async fn gateway(world: &World, n: usize) -> (Host, Caller) {
    let machine = world.machine(n);
    let host = Host::start(machine.node().handle(machine.address.clone()), None, world.rng.fork());
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let caller = host.anonymous(address, address, None).await;
    (host, caller)
}

fn is_blocked(world: &World, n: usize) -> bool {
    world.machine(n).node().requests.heartbeats.isolation().blocks_any()
}

#[test]
fn isolated_follower_refuses_at_once_and_ends_its_streams() {
    for_seeds("isolated_follower_refuses_at_once_and_ends_its_streams", [1], |world| async move {
        start(&world).await;
        let (host, caller) = gateway(&world, 2).await;
        let client = caller.client(ReadPurpose::ForCaller).with_timeout(LIMIT);
        let mut stream = host.changes(&caller, KeyRange::of(&key("a")), None, true).await.unwrap();
        stream.next().await.unwrap();

        (0..2).for_each(|n| world.partition(2, n, true));
        let waiting = async { tokio::join!(biased; stream.next(), client.put(b"b", "1")) };
        let (ended, in_doubt) = timeout(DETECTION_MAX, waiting).await.unwrap();
        assert!(matches!(in_doubt, Err(Error::Unknown(_))), "{in_doubt:?}");
        let begin = Instant::now();
        for result in [
            ended.map(drop),
            client.put(b"a", "2").await.map(drop),
            client.get(b"a").await.map(drop),
            client.admin(admin_request::Body::ConfigGet(ConfigGet {})).await.map(drop),
        ] {
            let error = result.unwrap_err();
            assert!(
                matches!(error, Error::TimedOut(_)) && error.reason() == Some(Reason::NoQuorum),
                "{error:?}"
            );
        }
        assert!(begin.elapsed() < Duration::from_millis(100));
        let stale = ReadOptions { consistency: Consistency::Stale, at: None };
        assert_eq!(client.get_with(b"a", &stale).await.unwrap().unwrap().value, "1");
        assert!(!is_blocked(&world, 0) && !is_blocked(&world, 1));

        (0..2).for_each(|n| world.partition(2, n, false));
        world.until("the node commits again", LIMIT, || async { client.put(b"a", "3").await.is_ok() }).await;
    });
}

/// With padded heartbeats, a path that drops large packets has the same effect.
#[test]
fn leader_that_sends_but_does_not_receive_is_replaced_early() {
    for_seeds("leader_that_sends_but_does_not_receive_is_replaced_early", [1], |world| async move {
        let client = start(&world).await;
        client.put(b"a", "2").await.unwrap();
        for n in 1..3 {
            world.net.partition_one_way(&world.machine(n).address, &world.machine(0).address, true);
        }
        timeout(Duration::from_secs(5), client.put(b"a", "3")).await.unwrap().unwrap();
    });
}

/// Only a leader notices the loss of its quorum, and a follower keeps its proposals until it gets the new leader's log.
#[test]
fn deposed_leader_ends_the_requests_that_it_has_accepted() {
    for_seeds("deposed_leader_ends_the_requests_that_it_has_accepted", [1], |world| async move {
        let others = start(&world).await;
        let (_host, caller) = gateway(&world, 0).await;
        let client = caller.client(ReadPurpose::ForCaller).with_timeout(LIMIT);
        client.put(b"a", "2").await.unwrap();
        let leads = |n: usize| {
            let replica = world.machine(n).node().requests.shards.get(ShardId(1)).unwrap();
            replica.group.leadership().here
        };

        (1..3).for_each(|n| world.partition(0, n, true));
        let begin = Instant::now();
        let depose = async {
            others.put(b"b", "1").await.unwrap();
            assert!(leads(0), "the first leader is already silent");
            // The other follower reports the new term, but has no entries to send.
            let follower = if leads(1) { 2 } else { 1 };
            world.partition(0, follower, false);
            while leads(0) {
                sleep(Duration::from_millis(1)).await;
            }
            world.partition(0, follower, true);
            assert!(begin.elapsed() < QUORUM_TIMEOUT, "the first leader has fallen silent");
            let mut verdicts = world.machine(0).node().requests.heartbeats.isolation().subscribe();
            verdicts.wait_for(|it| it.blocked.contains(&ShardId(1))).await.unwrap();
            Instant::now()
        };
        let (blocked_at, in_doubt) = tokio::join!(biased; depose, client.put(b"a", "3"));
        assert!(matches!(in_doubt, Err(Error::Unknown(_))), "{in_doubt:?}");
        assert!(
            blocked_at.elapsed() < Duration::from_millis(100),
            "the write has waited {:?}",
            begin.elapsed()
        );
    });
}

#[test]
fn stalls_slow_links_and_elections_block_no_shard() {
    for_seeds("stalls_slow_links_and_elections_block_no_shard", [1], |world| async move {
        start(&world).await;
        let mut verdicts = world.machine(2).node().requests.heartbeats.isolation().subscribe();
        let disturb = async {
            world.net.set_loss(10);
            for (stalled, seconds) in [(0..2, 2), (2..3, 5), (0..1, 5)] {
                stalled.clone().for_each(|n| world.machine(n).pause());
                sleep(Duration::from_secs(seconds)).await;
                stalled.for_each(|n| world.machine(n).resume());
                sleep(Duration::from_secs(2)).await;
            }
            // No heartbeat gets its response in time.
            world.net.set_latency(Duration::from_millis(300), Duration::from_millis(400));
            sleep(Duration::from_secs(10)).await;
        };
        tokio::select! {
            biased;
            verdict = verdicts.wait_for(|it| !it.blocked.is_empty()) => panic!("{verdict:?}"),
            () = disturb => {}
        }
    });
}

#[test]
fn gateway_of_a_removed_node_does_not_blame_its_caller() {
    for_seeds("gateway_of_a_removed_node_does_not_blame_its_caller", [1], |world| async move {
        let client = world.start_cluster(4).await;
        let (_host, caller) = gateway(&world, 3).await;
        let writer = caller.client(ReadPurpose::ForCaller);
        let node = world.machine(3).id().0;
        let remove =
            NodeRequest { node, order: NodeRequestKind::NodeRemove.into(), force: true, dry_run: false };
        let write = async {
            loop {
                if let Err(error) = writer.put(b"a", "1").await {
                    return error;
                }
            }
        };
        let (error, _) =
            tokio::join!(biased; timeout(LIMIT, write), client.admin(admin_request::Body::NodeOrder(remove)));
        assert!(
            matches!(error, Ok(Error::TimedOut(_) | Error::Unreachable(_) | Error::Unknown(_))),
            "{error:?}"
        );
    });
}

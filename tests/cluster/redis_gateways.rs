//! What the Redis gateways of several nodes present together: the cursors of scans, the topology, and exports.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::time::Duration;

use nodenomad_backup::history_hold::HistoryHoldGuard;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_redis::GatewayOptions;
use nodenomad_redis::import::{ExportOptions, Import};
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

async fn execute(connection: &mut RespConnection, command: &str) -> RespReply {
    let replies = connection.pipeline(&[split_args(command)]).await;
    replies.unwrap_or_else(|| panic!("no reply to {command}")).remove(0)
}

async fn connect_to_all(gateways: &RedisGateways) -> Vec<RespConnection> {
    let mut connections = Vec::new();
    for n in 0..3 {
        let mut connection = gateways.connect(n).await.unwrap();
        execute(&mut connection, "PING").await;
        connections.push(connection);
    }
    connections
}

#[track_caller]
fn items(reply: &RespReply) -> &[RespReply] {
    let RespReply::Array(Some(items)) = reply else { panic!("not an array: {reply:?}") };
    items
}

#[track_caller]
fn text(reply: &RespReply) -> String {
    let RespReply::Bulk(Some(text)) = reply else { panic!("not a string: {reply:?}") };
    String::from_utf8(text.to_vec()).unwrap()
}

#[track_caller]
fn assert_error(reply: &RespReply, start: &str) {
    assert!(matches!(reply, RespReply::Error(text) if text.starts_with(start)), "{reply:?}");
}

/// Scans to the end, with each call on the next node. `#` stands for the cursor. Returns the sorted elements.
async fn scan(connections: &mut [RespConnection], command: &str) -> Vec<String> {
    let mut cursor = 0;
    let mut found = Vec::new();
    for call in 0.. {
        let connection = &mut connections[call % connections.len()];
        let reply = execute(connection, &command.replace('#', &cursor.to_string())).await;
        found.extend(items(&items(&reply)[1]).iter().map(text));
        cursor = text(&items(&reply)[0]).parse::<u64>().unwrap();
        if cursor == 0 {
            assert!(call >= 2, "{command} has not used every node");
            break;
        }
    }
    found.sort();
    found
}

#[test]
fn any_node_continues_a_scan() {
    for_seeds("any_node_continues_a_scan", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 1).await;
        let mut connections = connect_to_all(&RedisGateways::new(&world)).await;
        // The position after a key of the greatest length is longer than any name.
        let keys: Vec<String> = (0..7).map(|n| format!("k{n}{}", "x".repeat(4094))).collect();
        execute(&mut connections[0], &format!("MSET {} v", keys.join(" v "))).await;
        for command in ["SCAN # COUNT 2", "EVAL return(redis.call('SCAN',ARGV[1],'COUNT',2)) 0 #"] {
            assert!(scan(&mut connections, command).await == keys, "{command}");
        }
        let members: Vec<String> = (10..70).map(|n| format!("{n}{}", "x".repeat(100))).collect();
        execute(&mut connections[0], &format!("SADD s {}", members.join(" "))).await;
        execute(&mut connections[0], &format!("HSET h {} 1", members.join(" 1 "))).await;
        execute(&mut connections[0], &format!("ZADD z 1 {}", members.join(" 1 "))).await;
        for command in ["SSCAN s #", "HSCAN h #", "ZSCAN z #"] {
            let mut found = scan(&mut connections, command).await;
            found.retain(|element| element != "1");
            assert_eq!(found, members, "{command}");
        }

        let cursor = text(&items(&execute(&mut connections[0], "SCAN 0 COUNT 1").await)[0]);
        let invalid = RespReply::Error("ERR invalid cursor".to_owned());
        for command in [format!("SCAN {cursor} MATCH z*"), "SCAN 17".to_owned(), format!("SCAN {}", u64::MAX)]
        {
            assert_eq!(execute(&mut connections[1], &command).await, invalid, "{command}");
        }
        execute(&mut connections[0], "SELECT 1").await;
        assert_eq!(execute(&mut connections[0], &format!("SCAN {cursor}")).await, invalid);
        world.machine(0).crash();
        let reply = execute(&mut connections[1], &format!("SCAN {cursor} COUNT 100")).await;
        assert_eq!(items(&items(&reply)[1]).len(), keys.len() + 3, "the scan starts over");
        let reply = execute(&mut connections[1], &format!("SCAN {cursor} COUNT 4")).await;
        let reply =
            execute(&mut connections[2], &format!("SCAN {} COUNT 100", text(&items(&reply)[0]))).await;
        assert_eq!(items(&items(&reply)[1]).len(), keys.len() + 3 - 4, "it starts over only once");
        // These bits count the restarts.
        let exhausted = cursor.parse::<u64>().unwrap() | (7 << 37);
        let reply = execute(&mut connections[1], &format!("SCAN {exhausted}")).await;
        assert_error(&reply, "ERR invalid cursor: its node");
    });
}

/// The nodes that serve all slots, starting with the primary.
async fn topology(connection: &mut RespConnection) -> Vec<NodeId> {
    let reply = execute(connection, "CLUSTER SLOTS").await;
    let [range] = items(&reply) else { panic!("{reply:?}") };
    assert_eq!(items(range)[..2], [RespReply::Integer(0), RespReply::Integer(16_383)]);
    let node = |endpoint: &RespReply| NodeId(u64::from_str_radix(&text(&items(endpoint)[2]), 16).unwrap());
    items(range)[2..].iter().map(node).collect()
}

#[test]
fn the_topology_follows_the_live_gateways() {
    for_seeds("the_topology_follows_the_live_gateways", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 1).await;
        let gateways = RedisGateways::with_options(
            &world,
            GatewayOptions { cluster_mode: true, ..GatewayOptions::default() },
        );
        let mut connections = connect_to_all(&gateways).await;
        let nodes = [0, 1, 2].map(|n| world.machine(n).id());
        for connection in &mut connections {
            assert_eq!(topology(connection).await, nodes);
        }
        assert_eq!(
            execute(&mut connections[2], "INCR n").await,
            RespReply::Integer(1),
            "a replica accepts writes"
        );

        world.machine(0).crash();
        sleep(SECOND / 4).await;
        for connection in &mut connections[1..] {
            let begin = Instant::now();
            assert_eq!(topology(connection).await, nodes[1..]);
            // After this time, ioredis tries another node.
            assert!(begin.elapsed() < SECOND, "{:?}", begin.elapsed());
        }

        world.start_all().await;
        connections[0] = gateways.connect(0).await.unwrap();
        sleep(10 * SECOND).await;
        for connection in &mut connections {
            assert_eq!(topology(connection).await, nodes);
        }

        [1, 2].into_iter().for_each(|other| world.partition(0, other, true));
        sleep(SECOND).await;
        assert_eq!(topology(&mut connections[1]).await, nodes[1..]);
        assert_error(&execute(&mut connections[0], "CLUSTER SLOTS").await, "CLUSTERDOWN");
        let info = text(&execute(&mut connections[0], "CLUSTER INFO").await);
        assert!(info.starts_with("cluster_state:fail"), "{info}");
    });
}

/// The node that a reply of `SENTINEL` describes.
fn described_node(reply: &RespReply) -> NodeId {
    let field = items(reply).chunks(2).find(|pair| text(&pair[0]) == "runid").unwrap();
    NodeId(u64::from_str_radix(&text(&field[1]), 16).unwrap())
}

#[test]
fn sentinels_name_a_gateway_with_a_quorum_and_announce_the_next() {
    for_seeds("sentinels_name_a_gateway_with_a_quorum_and_announce_the_next", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 1).await;
        let gateways = RedisGateways::new(&world);
        let mut connections = connect_to_all(&gateways).await;
        let nodes = [0, 1, 2].map(|n| world.machine(n).id());
        for (command, expected) in [
            ("MASTERS", &nodes[..1]),
            ("REPLICAS mymaster", &nodes[1..]),
            ("SENTINELS mymaster", &nodes[..2]),
        ] {
            let reply = execute(&mut connections[2], &format!("SENTINEL {command}")).await;
            assert_eq!(Vec::from_iter(items(&reply).iter().map(described_node)), expected, "{command}");
        }
        assert_error(&execute(&mut connections[2], "SENTINEL MASTER other").await, "ERR No such master");
        let mut subscribers = connect_to_all(&gateways).await;
        execute(&mut subscribers[2], "SENTINEL MASTER mymaster").await;
        for subscriber in &mut subscribers[1..] {
            execute(subscriber, "SUBSCRIBE +switch-master").await;
        }
        // Only the connection that has named the master ignores this message.
        execute(&mut connections[1], "PUBLISH +switch-master published").await;
        assert_eq!(text(items(&subscribers[1].receive().await.unwrap()).last().unwrap()), "published");
        sleep(SECOND).await;

        [1, 2].into_iter().for_each(|other| world.partition(0, other, true));
        for subscriber in &mut subscribers[1..] {
            let message = text(items(&subscriber.receive().await.unwrap()).last().unwrap());
            assert!(message.starts_with("mymaster ") && message.split(' ').count() == 5, "{message}");
        }
        assert_eq!(described_node(&execute(&mut connections[2], "SENTINEL MASTER mymaster").await), nodes[1]);
        assert!(items(&execute(&mut connections[0], "SENTINEL MASTERS").await).is_empty());
        assert_error(
            &execute(&mut connections[0], "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await,
            "LOADING",
        );
    });
}

#[test]
fn a_sentinel_that_is_cut_off_names_the_gateways_on_the_other_side_in_turn() {
    for_seeds(
        "a_sentinel_that_is_cut_off_names_the_gateways_on_the_other_side_in_turn",
        [1],
        |world| async move {
            world.start_cluster(5).await;
            let gateways = RedisGateways::new(&world);
            for n in 1..5 {
                execute(&mut gateways.connect(n).await.unwrap(), "PING").await;
            }
            let sentinel = &mut gateways.connect(0).await.unwrap();
            assert_eq!(items(&execute(sentinel, "SENTINEL REPLICAS mymaster").await).len(), 4);
            for other in 2..5 {
                world.partition(0, other, true);
                world.partition(1, other, true);
            }
            let mut named = BTreeSet::new();
            let begin = Instant::now();
            while begin.elapsed() < 20 * SECOND {
                sleep(SECOND / 2).await;
                named.insert(described_node(&execute(sentinel, "SENTINEL MASTER mymaster").await));
            }
            assert_eq!(named, [2, 3, 4].map(|n| world.machine(n).id()).into());
        },
    );
}

/// Returns whether the gateway closes the connection, rather than staying silent.
async fn is_closed(connection: &mut RespConnection) -> bool {
    matches!(timeout(SECOND, connection.receive()).await, Ok(None))
}

#[test]
fn a_gateway_that_is_cut_off_disconnects_only_clients_that_can_fail_over() {
    for (cluster_mode, uses_sentinel) in [(false, false), (false, true), (true, false)] {
        let name = "a_gateway_that_is_cut_off_disconnects_only_clients_that_can_fail_over";
        for_seeds(name, [1], move |world| async move {
            let client = world.start_cluster(3).await;
            world.transfer_all_leaders(&client, 1).await;
            let options = GatewayOptions { cluster_mode, ..GatewayOptions::default() };
            let gateways = RedisGateways::with_options(&world, options);
            let mut connections = connect_to_all(&gateways).await;
            if uses_sentinel {
                execute(&mut connections[2], "SENTINEL MASTER mymaster").await;
            }
            let mut subscriber = gateways.connect(0).await.unwrap();
            execute(&mut subscriber, "SUBSCRIBE news").await;
            let mut blocked = gateways.connect(0).await.unwrap();
            assert_eq!(blocked.pipeline_with_timeout(SECOND, &[split_args("BLPOP queue 0")]).await, None);

            [1, 2].into_iter().for_each(|other| world.partition(0, other, true));
            sleep(4 * SECOND).await;
            let can_fail_over = cluster_mode || uses_sentinel;
            assert_eq!(is_closed(&mut subscriber).await, can_fail_over);
            if can_fail_over {
                let code = if uses_sentinel { "READONLY" } else { "LOADING" };
                assert_error(&timeout(SECOND, blocked.receive()).await.unwrap().unwrap(), code);
            }
            assert_eq!(is_closed(&mut blocked).await, can_fail_over);
            let replies = connections[0].pipeline(&["INCR n", "PING"].map(split_args)).await.unwrap();
            assert_error(&replies[0], "UNAVAILABLE");
            assert_eq!(replies[1], RespReply::Status("PONG".to_owned()));
            assert_eq!(is_closed(&mut connections[0]).await, can_fail_over);

            // An operator can still examine the node.
            let mut operator = gateways.connect(0).await.unwrap();
            execute(&mut operator, "INFO server").await;
            assert!(!is_closed(&mut operator).await);
        });
    }
}

#[test]
fn an_export_reads_its_snapshot_after_the_retention_period() {
    for_seeds("an_export_reads_its_snapshot_after_the_retention_period", [1], |world| async move {
        let client = world.start_single_node().await;
        world.configure(&client, "retention_ms", "1s").await;
        let gateways = RedisGateways::new(&world);
        let connection = &mut gateways.connect(0).await.unwrap();
        execute(connection, &format!("RPUSH list {}", vec!["x".repeat(300); 50].join(" "))).await;
        execute(connection, "SET text old PX 20000").await;
        let exec = Exec::Inline { delay: Duration::ZERO, gate: None };
        let _hold = HistoryHoldGuard::acquire(&client, exec, "export".to_owned()).await.unwrap();
        let run = Import::new(&client, None, exec, world.rng.fork()).await.unwrap();
        let mut files = [Cursor::new(Vec::<u8>::new()), Cursor::new(Vec::new())];
        for file in &mut files {
            assert_eq!(run.export(ExportOptions::default(), file, &mut |_| {}).await.unwrap().keys, 2);
            execute(connection, "DEL list").await;
            for _ in 0..6 {
                execute(connection, "INCR later").await;
                sleep(10 * SECOND).await;
            }
        }
        assert!(files[0] == files[1]);
    });
}

#[test]
fn info_reports_no_empty_keyspace_without_a_quorum() {
    for_seeds("info_reports_no_empty_keyspace_without_a_quorum", [1], |world| async move {
        world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        let connection = &mut gateways.connect(0).await.unwrap();
        execute(connection, "SET a 1").await;
        assert!(text(&execute(connection, "INFO keyspace").await).contains("db0:keys=1,"));
        (1..3).for_each(|n| world.machine(n).crash());
        let named = connection.pipeline_with_timeout(120 * SECOND, &[split_args("INFO keyspace")]).await;
        assert_error(&named.unwrap()[0], "LOADING");
        let plain = text(&execute(connection, "INFO").await);
        assert!(plain.contains("# Server") && !plain.contains("# Keyspace"), "{plain}");
    });
}

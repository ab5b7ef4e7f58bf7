//! Redis commands of many clients, whose side effects must follow the order of their commits.

mod replay;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_redis::txn::escalation::REDIRECT_FOR;
use nodenomad_redis::txn::wait_queue::catch_up::CATCH_UP_TIMEOUT;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_first};
use tokio::time::{Instant, sleep};

/// Three nodes with gateways. Node 0 is the leader.
struct Cluster {
    world: Rc<World>,
    gateways: Rc<RedisGateways>,
}

impl Cluster {
    async fn start(world: Rc<World>) -> Cluster {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let cluster = Cluster { gateways: RedisGateways::new(&world), world };
        join_all((0..3).map(|n| cluster.connect(n))).await;
        cluster
    }

    /// Connects to the nodes in turn.
    async fn connect(&self, n: usize) -> RespConnection {
        self.gateways.connect(n % 3).await.unwrap()
    }
}

/// Sends commands, which are separated by `; `, as one pipeline. Returns the last reply as text.
async fn ask(connection: &mut RespConnection, commands: &str) -> String {
    let replies = connection.pipeline(&Vec::from_iter(commands.split("; ").map(split_args))).await;
    words(replies.unwrap_or_else(|| panic!("no reply to {commands}")).last().unwrap())
}

fn words(reply: &RespReply) -> String {
    match reply {
        RespReply::Status(text) | RespReply::Error(text) => text.clone(),
        RespReply::Integer(number) => number.to_string(),
        RespReply::Bulk(Some(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
        RespReply::Bulk(None) | RespReply::Array(None) => "nil".to_owned(),
        RespReply::Array(Some(items)) => Vec::from_iter(items.iter().map(words)).join(" "),
    }
}

/// The payloads of a subscriber's next messages, as text.
async fn payloads(subscriber: &mut RespConnection, count: usize) -> String {
    let mut payloads = Vec::new();
    while payloads.len() < count {
        let message = subscriber.receive().await.unwrap_or_else(|| panic!("no message after {payloads:?}"));
        payloads.push(words(&message).rsplit(' ').next().unwrap().to_owned());
    }
    payloads.join(" ")
}

#[test]
fn messages_arrive_in_commit_order() {
    for_first("messages_arrive_in_commit_order", 1..=4, |world| async move {
        let cluster = Cluster::start(world).await;
        for (subscribe, publish) in [("SUBSCRIBE", "publish"), ("SSUBSCRIBE", "spublish")] {
            let mut subscriber = cluster.connect(2).await;
            ask(&mut subscriber, &format!("{subscribe} news")).await;
            let script =
                format!("EVAL redis.call('{publish}','news',redis.call('incr',KEYS[1])) 1 {publish}");
            let count = async |n: usize| {
                let mut connection = cluster.connect(n).await;
                for _ in 0..5 {
                    assert_eq!(ask(&mut connection, &script).await, "nil");
                }
            };
            join_all((0..9).map(count)).await;
            let expected = Vec::from_iter((1..=45).map(|number: u32| number.to_string()));
            assert_eq!(payloads(&mut subscriber, 45).await, expected.join(" "), "{publish}");
        }
    });
}

#[test]
fn messages_on_changing_channels_arrive_in_commit_order() {
    for_first("messages_on_changing_channels_arrive_in_commit_order", 1..=4, |world| async move {
        let cluster = Cluster::start(world).await;
        let mut subscriber = cluster.connect(2).await;
        ask(&mut subscriber, "PSUBSCRIBE *").await;
        // The channel changes between scripts and within them, and the channels have different sequencers.
        let publish =
            "redis.call('publish',math.floor(redis.call('incr',KEYS[1])/3),redis.call('get',KEYS[1]))";
        let count = async |n: usize| {
            let mut connection = cluster.connect(n).await;
            for _ in 0..2 {
                assert_eq!(ask(&mut connection, &format!("EVAL {publish}{publish} 1 n")).await, "nil");
            }
        };
        join_all((0..15).map(count)).await;
        let expected = Vec::from_iter((1..=60).map(|number: u32| number.to_string()));
        assert_eq!(payloads(&mut subscriber, 60).await, expected.join(" "));
    });
}

#[test]
fn the_messages_of_a_block_keep_the_order_of_its_commands() {
    for_first("the_messages_of_a_block_keep_the_order_of_its_commands", [1], |world| async move {
        let cluster = Cluster::start(world).await;
        let mut subscriber = cluster.connect(1).await;
        ask(&mut subscriber, "SUBSCRIBE c").await;
        let block = "MULTI; PUBLISH c 1; EVAL redis.call('publish','c',2)redis.call('publish','c',3) 0; PUBLISH c 4; EXEC";
        assert_eq!(ask(&mut cluster.connect(0).await, block).await, "1 nil 1");
        assert_eq!(payloads(&mut subscriber, 4).await, "1 2 3 4");
        // So do the commands of a pipeline.
        let pipeline = "PUBLISH c 5; EVAL redis.call('publish','c',redis.call('incrby',KEYS[1],6)) 1 n; PUBLISH c 7; \
                        MULTI; PUBLISH c 8; EXEC; PUBLISH c 9";
        assert_eq!(ask(&mut cluster.connect(2).await, pipeline).await, "1");
        assert_eq!(payloads(&mut subscriber, 5).await, "5 6 7 8 9");
    });
}

#[test]
fn pipelined_scripts_share_a_commit_and_fail_alone() {
    for_first("pipelined_scripts_share_a_commit_and_fail_alone", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let cluster = Cluster { gateways: RedisGateways::new(&world), world };
        let mut subscriber = cluster.connect(0).await;
        ask(&mut subscriber, "SUBSCRIBE c").await;
        let script = "redis.call('publish','c',KEYS[1])return(redis.call('incr',KEYS[1]))";
        let [first, last] = ["a", "b"].map(|key| format!("EVAL {script} 1 {key}"));
        let pipeline = [first.as_str(), "EVAL error() 0", last.as_str()].map(split_args);
        for (node, count) in [(0, "1"), (1, "2")] {
            let replies = cluster.connect(node).await.pipeline(&pipeline).await.unwrap();
            assert_eq!([words(&replies[0]), words(&replies[2])], [count; 2]);
            assert!(matches!(replies[1], RespReply::Error(_)));
            assert_eq!(payloads(&mut subscriber, 2).await, "a b");
            let first = client.get(b"a").await.unwrap().unwrap();
            assert_eq!(first.stamp, client.get(b"b").await.unwrap().unwrap().stamp);
        }
    });
}

#[test]
fn keyspace_events_arrive_in_commit_order() {
    for_first("keyspace_events_arrive_in_commit_order", 1..=4, |world| async move {
        let cluster = Cluster::start(world).await;
        for n in 0..3 {
            assert_eq!(
                ask(&mut cluster.connect(n).await, "CONFIG SET notify-keyspace-events E$").await,
                "OK"
            );
        }
        let mut subscriber = cluster.connect(1).await;
        ask(&mut subscriber, "SUBSCRIBE __keyevent@0__:set").await;
        let write = async |n: usize| {
            let mut connection = cluster.connect(n).await;
            for number in 0..5 {
                let mark = format!("mark-{n}-{number}");
                ask(&mut connection, &format!("MULTI; RPUSH log {mark}; SET {mark} x; EXEC")).await;
            }
        };
        join_all((0..9).map(write)).await;
        let log = ask(&mut cluster.connect(0).await, "LRANGE log 0 -1").await;
        assert_eq!(payloads(&mut subscriber, 45).await, log);
        let forwarded = |n: usize| cluster.world.machine(n).node().requests.counts.redis.forwarded.get();
        assert!(forwarded(1) + forwarded(2) > 0, "the leader has executed some of the transactions");
        // The events of one connection also keep their order on keys of different shards.
        let names = Vec::from_iter((0..30).map(|n| format!("{}{n}", ["text", "clock", "list"][n % 3])));
        let mut connection = cluster.connect(2).await;
        for name in &names {
            assert_eq!(ask(&mut connection, &format!("SET {name} x")).await, "OK");
        }
        assert_eq!(payloads(&mut subscriber, names.len()).await, names.join(" "));
    });
}

#[test]
fn a_frozen_node_delays_side_effects_only_once() {
    for_first("a_frozen_node_delays_side_effects_only_once", 1..=4, |world| async move {
        let cluster = Cluster::start(world).await;
        let mut writer = cluster.connect(0).await;
        let mut subscriber = cluster.connect(0).await;
        let mut blocked = cluster.connect(2).await;
        assert_eq!(ask(&mut writer, "CONFIG SET notify-keyspace-events E$").await, "OK");
        ask(&mut subscriber, "SUBSCRIBE news; SUBSCRIBE __keyevent@0__:incrby").await;
        // The other nodes still count node 2 among those that wait for the key.
        assert_eq!(ask(&mut blocked, "BLPOP q 0.1").await, "nil");
        cluster.world.machine(2).pause();
        let mut write = async || {
            let begin = Instant::now();
            assert_eq!(ask(&mut writer, "MULTI; INCR n; PUBLISH news n; EXEC; RPUSH q j; LPOP q").await, "j");
            assert_eq!(payloads(&mut subscriber, 2).await, "n n");
            begin.elapsed()
        };
        let first = write().await;
        assert!(first < 3 * CATCH_UP_TIMEOUT, "the first write took {first:?}");
        let mut later = Vec::new();
        for _ in 0..10 {
            later.push(write().await);
        }
        assert!(later.iter().sum::<Duration>() < 3 * CATCH_UP_TIMEOUT, "later writes took {later:?}");
        cluster.world.machine(2).resume();
    });
}

#[test]
fn a_blocked_client_is_served_before_the_next_command_of_the_pusher() {
    const PUSH: &str = "EVAL redis.call('rpush','q','j') 0";
    for_first(
        "a_blocked_client_is_served_before_the_next_command_of_the_pusher",
        1..=4,
        |world| async move {
            let cluster = Cluster::start(world).await;
            let mut pusher = cluster.connect(1).await;
            // The blocked command, the pusher's pipelines, the reply to the last one, and the blocked clients' replies.
            let cases: [(&str, &[&str], &str, &[&str]); 11] = [
                ("BLPOP q 2", &["RPUSH q j", "DEL q"], "0", &["q j"]),
                ("BLPOP q 2", &["RPUSH q j; LPOP q"], "nil", &["q j"]),
                ("BLPOP q 2", &["RPUSH q a; SET other 1; RPUSH q b; DEL q"], "0", &["q a", "q b", "nil"]),
                ("BLPOP q 2", &["MULTI; RPUSH q j; EXEC; MULTI; DEL q; EXEC"], "0", &["q j"]),
                ("BLPOP q 2", &[PUSH, "LLEN q"], "0", &["q j"]),
                ("BLPOP q 2", &["RPUSH q j; EXPIRE q 60; GET other; EXPIRE q 0"], "0", &["q j"]),
                ("BLPOP q 2", &[PUSH, PUSH, "EVAL return(redis.call('del','q')) 0"], "0", &["q j"; 2]),
                ("BLMOVE q moved LEFT LEFT 2", &["RPUSH q j", "LPOP moved"], "j", &["j"]),
                ("BZPOPMIN z 2", &["ZADD z 1 j; DEL z"], "0", &["z j 1"]),
                ("XREAD BLOCK 2000 STREAMS x $", &["XADD x 1 a end; DEL x"], "1", &["x 1-0 a end"; 2]),
                // These readers find nothing, and must not hold up the pusher.
                ("XREAD BLOCK 2000 STREAMS x 5", &["XADD x 1 a end; DEL x"], "1", &["nil"; 2]),
            ];
            for (command, pipelines, last_reply, expected) in cases {
                for first_node in [1, 2] {
                    let block = async |n: usize| {
                        sleep(Duration::from_millis(200) * n as u32).await;
                        ask(&mut cluster.connect(first_node + n).await, command).await
                    };
                    let push = async {
                        sleep(Duration::from_millis(800)).await;
                        let begin = Instant::now();
                        let mut reply = String::new();
                        for pipeline in pipelines {
                            reply = ask(&mut pusher, pipeline).await;
                        }
                        assert!(
                            begin.elapsed() < CATCH_UP_TIMEOUT,
                            "{pipelines:?} took {:?}",
                            begin.elapsed()
                        );
                        reply
                    };
                    let (replies, reply) =
                        tokio::join!(biased; join_all((0..expected.len()).map(block)), push);
                    assert_eq!(replies, expected, "{command} on node {first_node} with {pipelines:?}");
                    assert_eq!(reply, last_reply, "{pipelines:?} with {command} on node {first_node}");
                }
            }
        },
    );
}

#[test]
fn plain_writes_do_not_starve_a_transaction_on_their_key() {
    for_first("plain_writes_do_not_starve_a_transaction_on_their_key", 1..=4, |world| async move {
        let cluster = Cluster::start(world).await;
        for (node, plain, commands, expected) in
            [(1, "INCR n", "EXPIRE n 100", "1"), (0, "SET m 1", "GET m; SET mine 1", "OK")]
        {
            let is_done = Cell::new(false);
            let write = async |n: usize| {
                let mut connection = cluster.connect(n).await;
                let mut replies = Vec::new();
                while !is_done.get() {
                    replies.push(ask(&mut connection, plain).await);
                }
                replies
            };
            let transact = async {
                let mut connection = cluster.connect(node).await;
                sleep(Duration::from_millis(100)).await;
                for _ in 0..3 {
                    let begin = Instant::now();
                    assert_eq!(ask(&mut connection, commands).await, expected);
                    assert!(begin.elapsed() < REDIRECT_FOR, "{commands} took {:?}", begin.elapsed());
                }
                is_done.set(true);
            };
            let (replies, ()) = tokio::join!(biased; join_all((0..32).map(write)), transact);
            // No plain write has failed, and each increment has taken effect once.
            let mut numbers: Vec<usize> = replies
                .iter()
                .flatten()
                .filter(|reply| *reply != "OK")
                .map(|reply| reply.parse().expect(reply))
                .collect();
            numbers.sort_unstable();
            assert_eq!(numbers, Vec::from_iter(1..=numbers.len()));
        }
    });
}

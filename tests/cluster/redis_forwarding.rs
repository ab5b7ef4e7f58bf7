//! Redis commands that the shard's leader executes for the gateways of other nodes.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_net::fault::{self, Armed, Point};
use nodenomad_redis::txn::forwarding::{BATCHES_MAX, CONFIRM_TIMEOUT};
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Three nodes with gateways. Node 0 is the leader.
struct Cluster {
    world: Rc<World>,
    client: Client,
    gateways: Rc<RedisGateways>,
}

/// What the clients of a counter have seen.
struct Counted {
    increments: usize,
    slowest: Duration,
}

impl Cluster {
    async fn start(world: &Rc<World>) -> Cluster {
        let (client, gateways) = (world.start_cluster(3).await, RedisGateways::new(world));
        let cluster = Cluster { world: world.clone(), client, gateways };
        cluster.restore_leader().await;
        cluster
    }

    async fn restore_leader(&self) {
        self.world.transfer_all_leaders(&self.client, 0).await;
        join_all((0..3).map(|n| self.connect(n))).await;
    }

    async fn connect(&self, n: usize) -> RespConnection {
        self.gateways.connect(n).await.unwrap()
    }

    fn forwarded(&self, n: usize) -> u64 {
        self.world.machine(n).node().requests.counts.redis.forwarded.get()
    }

    fn resolved(&self) -> u64 {
        [1, 2]
            .iter()
            .map(|n| self.world.machine(*n).node().requests.counts.redis.forwards_resolved.get())
            .sum()
    }

    /// Writes `key` until node 1 forwards its commands, and leaves it absent.
    async fn contend(&self, key: &str) {
        let before = self.forwarded(1);
        let write = async |n| {
            let mut connection = self.connect(n).await;
            while self.forwarded(1) == before {
                execute(&mut connection, &format!("APPEND {key} x")).await;
            }
        };
        join_all([1, 2].map(write)).await;
        execute(&mut self.connect(1).await, &format!("DEL {key}")).await;
    }

    /// Increments a counter through these nodes while `disturb` runs. Checks that each increment took effect once and
    /// got its own reply.
    async fn count_during(&self, nodes: &[usize], disturb: impl Future<Output = ()>) -> Counted {
        let (stop, slowest) = (Cell::new(false), Cell::new(Duration::ZERO));
        self.contend("counter").await;
        let count = async |n: &usize| {
            let (mut connection, mut replies) = (self.connect(*n).await, Vec::new());
            while !stop.get() {
                let begin = Instant::now();
                match execute(&mut connection, "HINCRBY counter field 1").await {
                    RespReply::Integer(number) => replies.push(number),
                    reply => panic!("{reply:?}"),
                }
                slowest.set(slowest.get().max(begin.elapsed()));
            }
            replies
        };
        let disturb = async {
            sleep(self.world.random_duration_ms(30, 60)).await;
            disturb.await;
            stop.set(true);
        };
        let (replies, ()) = tokio::join!(biased; join_all(nodes.iter().cycle().take(8).map(count)), disturb);
        let mut replies = replies.concat();
        replies.sort_unstable();
        assert_eq!(replies, Vec::from_iter(1..=replies.len() as i64));
        let total = execute(&mut self.connect(nodes[0]).await, "HINCRBY counter field 0").await;
        assert_eq!(total, RespReply::Integer(replies.len() as i64));
        execute(&mut self.connect(nodes[0]).await, "DEL counter").await;
        Counted { increments: replies.len(), slowest: slowest.get() }
    }
}

async fn execute(connection: &mut RespConnection, command: &str) -> RespReply {
    let replies = connection.pipeline(&[split_args(command)]).await;
    replies.unwrap_or_else(|| panic!("no reply to {command:.60}")).remove(0)
}

/// Executes commands one by one, with `key` in place of `KEY`.
async fn session(connection: &mut RespConnection, commands: &str, key: &str) -> Vec<String> {
    let mut replies = Vec::new();
    for command in commands.split("; ") {
        let reply = execute(connection, &command.replace(" KEY", &format!(" {key}"))).await;
        replies.push(format!("{reply:?}").replace(key, "KEY"));
    }
    replies
}

#[test]
fn forwarded_commands_reply_like_local_ones() {
    for_seeds("forwarded_commands_reply_like_local_ones", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let (mut remote, mut local) = (cluster.connect(1).await, cluster.connect(0).await);
        let large_reply = "EVAL redis.call('rpush',KEYS[1],'x')return(string.rep('v',3e6)) 1 KEY; LPOP KEY 2";
        let large_argument = format!("RPUSH KEY {}; RPOP KEY", "v".repeat(129 << 10));
        // The number of commands that the leader executes.
        for (forwarded, commands) in [
            (5, "RPUSH KEY a b c; LPOP KEY 2; HSET KEY f 1; BRPOP KEY 0; RPOP KEY 1"),
            (3, "ZADD KEY 1.5 a -inf b; ZINCRBY KEY 1 a; ZPOPMIN KEY 5"),
            (3, "MULTI; SADD KEY a; PING; SMEMBERS KEY; EXEC"),
            (1, "WATCH KEY other; MULTI; APPEND KEY a; EXEC"),
            (2, "EVAL return{redis.call('incr',KEYS[1]),{ok='fine'},{{}}} 1 KEY; EVAL return(x.y) 1 KEY"),
            (2, &large_argument),
            (3, "SET KEY value; STRLEN KEY; TTL KEY; TYPE KEY; GET KEY"),
            // These run at their origin: a reply that is too large, a cursor, and an unknown script.
            (1, large_reply),
            (0, "EVAL redis.call('incr',KEYS[1])return(redis.call('scan',0,'match','none*')) 1 KEY"),
            (0, "MULTI; INCR KEY; EVALSHA 0000000000000000000000000000000000000000 0; EXEC"),
        ] {
            cluster.contend("hot").await;
            let before = cluster.forwarded(1);
            let replies = session(&mut remote, commands, "hot").await;
            assert_eq!(cluster.forwarded(1) - before, forwarded, "{commands:.100}");
            assert!(
                replies == session(&mut local, commands, "cold").await,
                "{commands:.100}: {:.300}",
                replies.join(" ")
            );
            execute(&mut local, "DEL hot cold").await;
        }
    });
}

#[test]
fn a_forwarded_transaction_notices_a_watched_write() {
    for_seeds("a_forwarded_transaction_notices_a_watched_write", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let (mut watcher, mut writer) = (cluster.connect(1).await, cluster.connect(2).await);
        cluster.contend("hot").await;
        session(&mut watcher, "WATCH hot; MULTI; APPEND hot a", "hot").await;
        execute(&mut writer, "APPEND hot b").await;
        let before = cluster.forwarded(1);
        assert_eq!(execute(&mut watcher, "EXEC").await, RespReply::Array(None));
        assert_eq!(cluster.forwarded(1), before + 1);
        assert_eq!(execute(&mut watcher, "GET hot").await, RespReply::Bulk(Some("b".into())));
    });
}

#[test]
fn a_forwarded_script_publishes_once_after_its_commit() {
    for_seeds("a_forwarded_script_publishes_once_after_its_commit", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let (mut sender, mut subscriber) = (cluster.connect(1).await, cluster.connect(2).await);
        execute(&mut subscriber, "SUBSCRIBE news").await;
        cluster.contend("hot").await;
        let before = cluster.forwarded(1);
        execute(&mut sender, "EVAL redis.call('publish','news',redis.call('incr',KEYS[1])) 1 hot").await;
        assert_eq!(cluster.forwarded(1), before + 1);
        execute(&mut sender, "PUBLISH news end").await;
        for expected in ["1", "end"] {
            let message = ["message", "news", expected].map(|text| RespReply::Bulk(Some(text.into())));
            assert_eq!(execute(&mut subscriber, "PING").await, RespReply::Array(Some(message.to_vec())));
        }
    });
}

#[test]
fn every_reply_survives_a_failure_of_the_leader() {
    for_seeds("every_reply_survives_a_failure_of_the_leader", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        for is_crash in [true, false] {
            // Only some failures fall between a confirmation and its response.
            let before = cluster.resolved();
            while cluster.resolved() < before + 2 {
                let fail = async {
                    match is_crash {
                        true => world.machine(0).crash(),
                        false => (1..3).for_each(|n| world.partition(0, n, true)),
                    }
                };
                let slowest = cluster.count_during(&[1, 2], fail).await.slowest;
                assert!(!is_crash || slowest <= Duration::from_millis(700), "{slowest:?}");
                (1..3).for_each(|n| world.partition(0, n, false));
                world.start_all().await;
                sleep(5 * SECOND).await;
                cluster.restore_leader().await;
            }
        }
    });
}

/// A gateway fetches its first shard map before its own node has any replica.
#[test]
fn a_gateway_that_started_before_the_replicas_fails_over() {
    for_seeds("a_gateway_that_started_before_the_replicas_fails_over", [1], |world| async move {
        let client = world.start_single_node().await;
        let gateways = RedisGateways::new(&world);
        let token = world.token().await;
        for n in 1..3 {
            world.join(&token).await;
            gateways.connect(n).await.unwrap();
        }
        world.wait_until_replicated(&client).await;
        let cluster = Cluster { world: world.clone(), client: world.client("later").await, gateways };
        cluster.restore_leader().await;
        let slowest = cluster.count_during(&[1, 2], async { world.machine(0).crash() }).await.slowest;
        assert!(slowest <= Duration::from_millis(700), "{slowest:?}");
    });
}

#[test]
fn every_event_survives_a_crash_of_the_leader() {
    for_seeds("every_event_survives_a_crash_of_the_leader", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        for n in 0..3 {
            execute(&mut cluster.connect(n).await, "CONFIG SET notify-keyspace-events Eh").await;
        }
        let mut subscriber = cluster.connect(2).await;
        execute(&mut subscriber, "SUBSCRIBE __keyevent@0__:hincrby").await;
        let event = |key: &'static str| {
            let words = ["message", "__keyevent@0__:hincrby", key];
            Some(RespReply::Array(Some(words.map(|text| RespReply::Bulk(Some(text.into()))).to_vec())))
        };
        // Only some crashes fall between a confirmation and its response.
        while cluster.resolved() == 0 {
            let increments =
                cluster.count_during(&[1, 2], async { world.machine(0).crash() }).await.increments;
            sleep(5 * SECOND).await;
            execute(&mut cluster.connect(1).await, "HINCRBY end field 1").await;
            // The read of the total is an increment too.
            for n in 0..=increments {
                assert_eq!(subscriber.receive().await, event("counter"), "event {n} of {increments} + 1");
            }
            assert_eq!(subscriber.receive().await, event("end"));
            world.start_all().await;
            sleep(5 * SECOND).await;
            cluster.restore_leader().await;
        }
    });
}

/// The leader goes on committing, which would make the shard drop an outcome that is not kept for the origin.
#[test]
fn an_origin_learns_the_outcome_of_a_lost_response_from_the_shard() {
    for_seeds("an_origin_learns_the_outcome_of_a_lost_response_from_the_shard", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let lose_responses = async {
            fault::arm(
                Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 100)]),
            );
            sleep(SECOND).await;
            fault::disarm();
            assert!(cluster.resolved() > 5, "{}", cluster.resolved());
            // Node 1 hears nothing from the leader for a while, but node 2 does.
            world.partition(0, 1, true);
            sleep(SECOND).await;
            world.partition(0, 1, false);
        };
        cluster.count_during(&[0, 1, 2], lose_responses).await;
    });
}

#[test]
fn a_failed_origin_delays_the_other_nodes_only_briefly() {
    for_seeds("a_failed_origin_delays_the_other_nodes_only_briefly", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let fail = async {
            // These write nothing, but share the transactions of the counter.
            let mut connection = cluster.connect(2).await;
            let before = cluster.forwarded(2);
            let commands = async {
                loop {
                    connection.pipeline(&[split_args("HDEL counter other")]).await;
                }
            };
            let pause = async {
                while cluster.forwarded(2) < before + 3 {
                    sleep(Duration::from_millis(1)).await;
                }
                sleep(Duration::from_millis(3)).await;
                world.machine(2).pause();
            };
            tokio::select! { biased; () = pause => {}, () = commands => {} }
            sleep(SECOND).await;
        };
        let slowest = cluster.count_during(&[0, 1], fail).await.slowest;
        assert!(slowest < 2 * SECOND, "{slowest:?}");
        world.machine(2).resume();
    });
}

#[test]
fn an_origin_that_confirms_too_late_runs_its_commands_itself() {
    for_seeds("an_origin_that_confirms_too_late_runs_its_commands_itself", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let increment_from_afar = async {
            let mut connection = cluster.connect(2).await;
            for (n, region) in ["near", "near", "far"].into_iter().enumerate() {
                world.net.set_region(&world.machine(n).address, region);
            }
            let (before, command) = (cluster.forwarded(2), "HINCRBY counter other 1");
            world.net.set_region_round_trip(CONFIRM_TIMEOUT * 3 / 4);
            assert_eq!(execute(&mut connection, command).await, RespReply::Integer(1));
            assert_eq!(cluster.forwarded(2), before + 1);

            let round_trip = CONFIRM_TIMEOUT * 5 / 4;
            world.net.set_region_round_trip(round_trip);
            // At this distance, the origin's own attempts would lose against the other clients.
            let recover = async {
                sleep(2 * round_trip).await;
                world.net.set_region_round_trip(Duration::ZERO);
            };
            let (reply, ()) = tokio::join!(biased; execute(&mut connection, command), recover);
            assert_eq!(reply, RespReply::Integer(2));
            assert_eq!(cluster.forwarded(2), before + 1);
        };
        cluster.count_during(&[0, 1], increment_from_afar).await;
    });
}

#[test]
#[ignore = "slow"]
fn more_contended_keys_than_forwarded_batches_all_make_progress() {
    const KEYS: usize = BATCHES_MAX + 16;
    const INCREMENTS: i64 = 10;
    for_seeds("more_contended_keys_than_forwarded_batches_all_make_progress", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let increment = async |n: usize, key: usize| {
            let (mut connection, mut replies) = (cluster.connect(n).await, Vec::new());
            for _ in 0..INCREMENTS {
                match execute(&mut connection, &format!("HINCRBY counter:{key} field 1")).await {
                    RespReply::Integer(number) => replies.push(number),
                    reply => panic!("{reply:?}"),
                }
            }
            replies
        };
        for replies in join_all((0..KEYS).map(|key| join_all([0, 1, 2].map(|n| increment(n, key))))).await {
            let mut replies = replies.concat();
            replies.sort_unstable();
            assert_eq!(replies, Vec::from_iter(1..=3 * INCREMENTS));
        }
        for forwarded in [cluster.forwarded(1), cluster.forwarded(2)] {
            assert!(forwarded > KEYS as u64 * INCREMENTS as u64 / 2, "{forwarded} commands were forwarded");
        }
    });
}

#[test]
fn blocked_clients_that_time_out_lose_no_element() {
    for_seeds("blocked_clients_that_time_out_lose_no_element", [1], |world| async move {
        const ITEMS: usize = 100;
        let (cluster, popped) = (Cluster::start(&world).await, Cell::new(0));
        cluster.contend("queue").await;
        let push = async |n| {
            let mut connection = cluster.connect(n).await;
            for item in 0..ITEMS {
                execute(&mut connection, &format!("LPUSH queue {n}-{item}")).await;
            }
        };
        let pop = async |n: usize| {
            let (mut connection, mut items) = (cluster.connect(n % 3).await, Vec::new());
            while popped.get() < 2 * ITEMS {
                // About as long as a commit.
                let command = format!("BRPOP queue 0.{:03}", world.rng.between(1, 30));
                if let RespReply::Array(Some(reply)) = execute(&mut connection, &command).await {
                    items.push(format!("{:?}", reply[1]));
                    popped.set(popped.get() + 1);
                }
            }
            items
        };
        let (_, items) = tokio::join!(biased; join_all([1, 2].map(push)), join_all((0..9).map(pop)));
        let distinct = BTreeSet::from_iter(items.concat());
        assert_eq!((distinct.len(), popped.get()), (2 * ITEMS, 2 * ITEMS));
        assert!(cluster.forwarded(1) > ITEMS as u64, "pops are forwarded too");
    });
}

#[test]
fn scripts_that_write_one_key_get_rising_times() {
    for_seeds("scripts_that_write_one_key_get_rising_times", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let time = "local t = redis.call('TIME') t = string.format('%s%06d', t[1], t[2])";
        let run = async |n: usize, key: &str, write: &str| {
            let mut connection = cluster.connect(n % 3).await;
            let script = format!("{time} redis.call('{write}', KEYS[1], t) return t");
            let command = ["EVAL", &script, "1", key].map(str::to_owned).to_vec();
            connection.pipeline(&vec![command; 5]).await.unwrap()
        };
        let microseconds = |reply: &RespReply| -> u64 {
            let RespReply::Bulk(Some(text)) = reply else { panic!("{reply:?}") };
            std::str::from_utf8(text).unwrap().parse().unwrap()
        };
        join_all((0..18).map(|n| run(n, "log", "RPUSH"))).await;
        let log = execute(&mut cluster.connect(0).await, "LRANGE log 0 -1").await;
        let RespReply::Array(Some(log)) = log else { panic!("{log:?}") };
        let times = Vec::from_iter(log.iter().map(microseconds));
        assert!(times.len() == 90 && times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
        assert!((times[89] / 1000).abs_diff(world.now_ms()) < 1500, "{times:?}");

        // These scripts do not read their key.
        let replies = join_all((0..3).map(|n| run(n, "last", "SET"))).await.concat();
        let times = BTreeSet::from_iter(replies.iter().map(microseconds));
        let last = microseconds(&execute(&mut cluster.connect(0).await, "GET last").await);
        assert_eq!((times.len(), times.last()), (15, Some(&last)));
    });
}

#[test]
fn long_scripts_finish_beside_other_writers() {
    for_seeds("long_scripts_finish_beside_other_writers", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        // The rival's key is declared, undeclared, or written without a transaction. `SCAN` cannot be forwarded.
        for (declared, rival, extra) in [
            ("queue", "RPUSH queue x", ""),
            ("other", "RPUSH queue x", ""),
            ("other", "SET queue x", ""),
            ("queue", "APPEND queue x", "redis.call('scan', 0, 'match', 'none*')"),
        ] {
            let is_done = Cell::new(false);
            let produce = async {
                let mut connection = cluster.connect(2).await;
                while !is_done.get() {
                    let reply = execute(&mut connection, rival).await;
                    assert!(!matches!(reply, RespReply::Error(_)), "{rival}: {reply:?}");
                }
            };
            let drain = async {
                let reads = "redis.call('type', 'queue') for n = 1, 40 do redis.call('get', 'job' .. n) end";
                let script = format!(
                    "{extra} {reads} redis.call('del', 'queue') redis.call('set', 'other', 1) return 7"
                );
                let command = ["EVAL", &script, "1", declared].map(str::to_owned).to_vec();
                let replies = cluster.connect(1).await.pipeline(&[command]).await;
                assert_eq!(replies, Some(vec![RespReply::Integer(7)]), "{declared} beside {rival}");
                is_done.set(true);
            };
            tokio::join!(biased; produce, drain);
            sleep(3 * SECOND).await;
        }
    });
}

#[test]
fn the_leader_receives_a_script_that_only_the_origin_has() {
    for_seeds("the_leader_receives_a_script_that_only_the_origin_has", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        cluster.contend("hot").await;
        let mut connection = cluster.connect(1).await;
        let before = cluster.forwarded(1);
        execute(&mut connection, "EVAL return(7) 0").await;
        let reply = execute(&mut connection, "EVALSHA bc70ae583496ef68242126e5f723b4224435af02 1 hot").await;
        assert_eq!((reply, cluster.forwarded(1)), (RespReply::Integer(7), before + 1));
    });
}

#[test]
fn a_job_across_shards_finishes_beside_writers_on_both() {
    for_seeds("a_job_across_shards_finishes_beside_writers_on_both", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        world.transfer_leader(ShardId(3), 2).await;
        let is_done = Cell::new(false);
        let push = async |(n, key): (usize, &str)| {
            let mut connection = cluster.connect(n).await;
            let mut count = 0;
            while !is_done.get() {
                let reply = execute(&mut connection, &format!("RPUSH {key} x")).await;
                assert!(matches!(reply, RespReply::Integer(_)), "{reply:?}");
                count += 1;
            }
            count
        };
        let mut connection = cluster.connect(1).await;
        execute(&mut connection, "RPUSH a x x x").await;
        let transfer = async {
            for _ in 0..3 {
                let reply = execute(&mut connection, "RPOPLPUSH a z").await;
                assert_eq!(reply, RespReply::Bulk(Some("x".into())));
            }
            is_done.set(true);
        };
        let (counts, ()) = tokio::join!(biased; join_all([(0, "a"), (2, "z")].map(push)), transfer);
        assert_eq!(execute(&mut connection, "LLEN a").await, RespReply::Integer(counts[0]));
        assert_eq!(execute(&mut connection, "LLEN z").await, RespReply::Integer(counts[1] + 3));
    });
}

#[test]
fn a_killed_pipelined_script_stays_stopped_after_a_conflict() {
    for_seeds("a_killed_pipelined_script_stays_stopped_after_a_conflict", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        // `PUBSUB` asks every node, so each call takes this round trip.
        world.net.set_region(&world.machine(0).address, "east");
        world.net.set_region(&world.machine(2).address, "west");
        world.net.set_region(&world.machine(1).address, "east");
        world.net.set_region_round_trip(Duration::from_millis(20));
        let add = "for i = 1, tonumber(redis.call('get', KEYS[1]) or 0) do redis.call('pubsub', 'numpat') end \
                   return redis.call('incr', KEYS[1])";
        let wait = "while redis.call('get', KEYS[1]) == '1' do redis.call('pubsub', 'numpat') end return 0";
        // With the value 20, the first script is so slow that the retried batch ends before the second.
        for (key, node, value) in [("a", 0, 1_i64), ("b", 1, 1), ("c", 0, 20), ("d", 1, 20)] {
            let mut busy = cluster.connect(node).await;
            let commands = [add, wait, add].map(|text| ["EVAL", text, "1", key].map(str::to_owned).to_vec());
            let kill = async {
                sleep(SECOND).await;
                cluster.client.put(key.as_bytes(), value.to_string()).await.unwrap();
                execute(&mut cluster.connect(node).await, "SCRIPT KILL").await
            };
            let (replies, killed) = tokio::join!(biased; busy.pipeline(&commands), kill);
            assert_eq!(killed, RespReply::Status("OK".to_owned()), "{key}");
            let error = "ERR Script killed by user with SCRIPT KILL; nothing changed".to_owned();
            let expected =
                [RespReply::Integer(value + 1), RespReply::Error(error), RespReply::Integer(value + 2)];
            assert_eq!(replies.unwrap(), expected, "{key}");
        }
    });
}

#[test]
fn the_origin_counts_the_lookups_of_forwarded_reads() {
    for_seeds("the_origin_counts_the_lookups_of_forwarded_reads", [1], |world| async move {
        let cluster = Cluster::start(&world).await;
        let mut connection = cluster.connect(1).await;
        cluster.contend("hot").await;
        execute(&mut connection, "HSET hot f 1").await;
        let before = cluster.forwarded(1);
        connection.pipeline(&["HGET hot f", "HGET hot g", "HGET hot2 f"].map(split_args)).await.unwrap();
        assert_eq!(cluster.forwarded(1), before + 3);
        let info = format!("{:?}", execute(&mut connection, "INFO stats").await);
        assert!(info.contains(r"keyspace_hits:2\r\nkeyspace_misses:1\r\n"), "{info}");
    });
}

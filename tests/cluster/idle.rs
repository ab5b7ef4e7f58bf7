//! Hibernation of idle Raft groups, in simulated time: groups hibernate, wake when needed, and recover from
//! failures while they hibernate.
//!
//! See `faults.rs` for clusters under load.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::local_node::CallerWriteId;
use nodenomad_client::{Cas, Client, Expected};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::shard::dedup::CLIENTS_MAX;
use nodenomad_model::wire::Identity;
use nodenomad_net::wire::{NodeHeartbeat, QuiesceRequest};
use nodenomad_replication::replica::Replica;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use tokio::time::{Instant, sleep};

const USER_SHARDS: [ShardId; 3] = [ShardId(1), ShardId(2), ShardId(3)];
/// One key in each user shard.
const KEYS: [&str; 3] = ["a", "k", "z"];
/// Time allowed for an unused cluster to hibernate.
const HIBERNATE_LIMIT: Duration = Duration::from_secs(60);
/// Time allowed for the first request to a hibernating group in a healthy cluster, including simulated
/// network latency.
const WAKE_LIMIT: Duration = Duration::from_millis(50);
/// Time for which the hibernating groups of a crashed machine may be without a leader.
const FAILOVER_LIMIT: Duration = Duration::from_secs(5);

fn is_hibernating(world: &World, shard: ShardId) -> bool {
    let replicas = (0..world.count()).filter_map(|n| world.replica(n, shard));
    let asleep: Vec<bool> = replicas.map(|replica| replica.group.is_asleep()).collect();
    asleep.len() == world.count() && asleep.iter().all(|asleep| *asleep)
}

/// Waits until all user shards hibernate. Half of the time, also parks every replica that can be parked.
async fn wait_until_all_hibernate(world: &World) {
    let all = || async { USER_SHARDS.iter().all(|shard| is_hibernating(world, *shard)) };
    world.until("all shards hibernate", HIBERNATE_LIMIT, all).await;
    if world.rng.between(0, 2) == 0 {
        for replica in user_replicas(world) {
            replica.park().await.unwrap();
        }
    }
}

fn user_replicas(world: &World) -> Vec<Arc<Replica>> {
    let replicas = (0..world.count()).flat_map(|n| USER_SHARDS.map(|shard| world.replica(n, shard)));
    replicas.flatten().collect()
}

async fn timed_put(client: &Client, key: &str, value: &str) -> Duration {
    let begin = Instant::now();
    client.put(key.as_bytes(), value.to_owned()).await.unwrap();
    begin.elapsed()
}

#[test]
fn groups_hibernate_and_the_first_write_wakes_one() {
    for_first("groups_hibernate_and_the_first_write_wakes_one", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        for key in KEYS {
            timed_put(&client, key, "1").await;
        }
        wait_until_all_hibernate(&world).await;
        let terms = world.terms(&USER_SHARDS);
        // Wait longer than any lease or timeout. Nothing may happen meanwhile.
        sleep(Duration::from_secs(60)).await;
        assert!(USER_SHARDS.iter().all(|shard| is_hibernating(&world, *shard)), "{}", world.describe());

        let took = timed_put(&client, KEYS[0], "2").await;
        assert!(took < WAKE_LIMIT, "the first write took {took:?}");
        assert!(!is_hibernating(&world, USER_SHARDS[0]) && is_hibernating(&world, USER_SHARDS[1]));
        let begin = Instant::now();
        let found = client.get(KEYS[1].as_bytes()).await.unwrap();
        assert!(begin.elapsed() < WAKE_LIMIT, "the first read took {:?}", begin.elapsed());
        assert_eq!(found.unwrap().value, "1");
        assert!(is_hibernating(&world, USER_SHARDS[2]));
        // All replicas of both groups are awake, and the leaders are unchanged.
        for shard in &USER_SHARDS[..2] {
            let awake = || async { (0..3).all(|n| !world.replica(n, *shard).unwrap().group.is_asleep()) };
            world.until("the followers wake too", Duration::from_secs(1), awake).await;
        }
        wait_until_all_hibernate(&world).await;
        assert_eq!(world.terms(&USER_SHARDS), terms, "no election took place");
    });
}

/// The index of log entries takes memory, and a shard may hibernate for years.
#[test]
fn hibernating_groups_purge_their_logs() {
    /// More than the size of a small write's log entry.
    const ENTRY_BYTES: u64 = 512;
    /// Long enough for memtables to reach their maximum age and for the node to check every replica.
    const FLUSH_LIMIT: Duration = Duration::from_secs(400);
    for_first("hibernating_groups_purge_their_logs", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        for n in 0..100 {
            timed_put(&client, KEYS[n % KEYS.len()], "1").await;
        }
        let log_bytes = || user_replicas(&world).into_iter().map(|replica| replica.log_bytes());
        assert!(log_bytes().all(|bytes| bytes > ENTRY_BYTES));
        world
            .until("the logs are purged", FLUSH_LIMIT, || async {
                log_bytes().all(|bytes| bytes <= ENTRY_BYTES)
            })
            .await;
        assert!(USER_SHARDS.iter().all(|shard| is_hibernating(&world, *shard)), "{}", world.describe());
        for key in KEYS {
            assert!(timed_put(&client, key, "2").await < WAKE_LIMIT);
        }
        // A restarted node recovers from its files and receives all later entries.
        world.machine(2).cut_power();
        world.start_all().await;
        world.wait_until_caught_up(2).await;
        world.assert_equal_digests(&client).await;
    });
}

/// The queues of openraft keep their peak capacity in memory, which parking releases.
#[test]
fn hibernating_groups_are_parked_and_serve_immediately() {
    /// Long enough for memtables to reach their maximum age and for the node to check every replica.
    const PARK_LIMIT: Duration = Duration::from_secs(500);
    for_first("hibernating_groups_are_parked_and_serve_immediately", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        for n in 0..100 {
            timed_put(&client, KEYS[n % KEYS.len()], "1").await;
        }
        wait_until_all_hibernate(&world).await;
        let terms = world.terms(&USER_SHARDS);
        let are_parked = |parked: bool| {
            let replicas = user_replicas(&world);
            replicas.len() == 9 && replicas.iter().all(|replica| replica.group.is_parked() == parked)
        };
        for round in 0..3 {
            world.until("all replicas are parked", PARK_LIMIT, || async { are_parked(true) }).await;
            for key in KEYS {
                let begin = Instant::now();
                let found = client.get(key.as_bytes()).await.unwrap();
                assert!(begin.elapsed() < WAKE_LIMIT, "the first read took {:?}", begin.elapsed());
                assert_eq!(found.unwrap().value, if round == 0 { "1" } else { "2" });
                let took = timed_put(&client, key, "2").await;
                assert!(took < WAKE_LIMIT, "a write took {took:?}");
            }
            world.until("the followers wake too", FAILOVER_LIMIT, || async { are_parked(false) }).await;
        }
        assert_eq!(world.terms(&USER_SHARDS), terms, "no election took place");
        world.until("all replicas are parked", PARK_LIMIT, || async { are_parked(true) }).await;
        world.machine(1).cut_power();
        world.start_all().await;
        world.wait_until_caught_up(1).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn crashed_leader_of_hibernating_groups_is_replaced() {
    for with_write in [false, true] {
        for_first("crashed_leader_of_hibernating_groups_is_replaced", 1..=3, |world| async move {
            let client = world.start_cluster(3).await;
            for key in KEYS {
                timed_put(&client, key, "1").await;
            }
            wait_until_all_hibernate(&world).await;
            let dead = world.leader_of(USER_SHARDS[1]).expect("the shard has a leader");
            let was_led: Vec<_> = USER_SHARDS.map(|shard| world.leader_of(shard) == Some(dead)).into();
            world.machine(dead).cut_power();
            let begin = Instant::now();
            if with_write {
                timed_put(&client, KEYS[1], "2").await;
                assert!(begin.elapsed() < FAILOVER_LIMIT, "the first write took {:?}", begin.elapsed());
            }
            for (shard, was_led) in USER_SHARDS.iter().zip(was_led) {
                let led = || async { !was_led || world.leader_of(*shard).is_some() };
                world
                    .until("another node is leader", FAILOVER_LIMIT.saturating_sub(begin.elapsed()), led)
                    .await;
            }
            for key in KEYS {
                timed_put(&client, key, "3").await;
            }
            world.start_all().await;
            world.wait_until_caught_up(dead).await;
            wait_until_all_hibernate(&world).await;
            world.assert_equal_digests(&client).await;
        });
    }
}

/// The node is back before it counts as silent, but is no longer leader. Its followers detect that from its
/// new incarnation number.
#[test]
fn hibernating_groups_detect_a_quick_leader_restart() {
    for_first("hibernating_groups_detect_a_quick_leader_restart", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        wait_until_all_hibernate(&world).await;
        let leader = world.leader_of(USER_SHARDS[1]).expect("the shard has a leader");
        world.machine(leader).cut_power();
        let begin = Instant::now();
        assert!(world.machine(leader).start().await);
        for shard in USER_SHARDS {
            let led = || async { world.leader_of(shard).is_some() };
            world.until("the shard has a leader", FAILOVER_LIMIT.saturating_sub(begin.elapsed()), led).await;
        }
        for key in KEYS {
            timed_put(&client, key, "1").await;
        }
        wait_until_all_hibernate(&world).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn follower_restart_in_a_hibernating_group_causes_no_election() {
    for_seeds("follower_restart_in_a_hibernating_group_causes_no_election", 1..=4, |world| async move {
        let client = world.start_cluster(3).await;
        for key in KEYS {
            timed_put(&client, key, "1").await;
        }
        wait_until_all_hibernate(&world).await;
        let terms = world.terms(&USER_SHARDS);
        let leaders = USER_SHARDS.map(|shard| world.leader_of(shard));
        let follower = (0..3).find(|n| leaders.iter().all(|leader| *leader != Some(*n)));
        let Some(follower) = follower else { return }; // with this seed, every node leads a shard
        world.machine(follower).cut_power();
        // The downtime may be shorter or longer than the silence threshold.
        sleep(world.random_duration_ms(0, 6000)).await;
        world.start_all().await;
        world.wait_until_caught_up(follower).await;
        wait_until_all_hibernate(&world).await;
        assert_eq!(world.terms(&USER_SHARDS), terms, "no election took place\n{}", world.describe());
        world.assert_equal_digests(&client).await;
    });
}

/// A machine is cut off while all groups hibernate. As a follower it causes at most a short disruption. As a
/// leader it is replaced.
#[test]
#[ignore = "slow"]
fn power_cuts_and_partitions_during_hibernation_lose_no_write() {
    let test = |world: Rc<World>| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "hibernate_after_ms", "1s").await;
        let ledger = Ledger::new(world.now_ms());
        for round in 0..4 {
            let workers = ledger.start(&client, &world.rng, 3, 40);
            ledger.wait_for(40, Duration::from_secs(30)).await;
            ledger.stop(workers).await;
            wait_until_all_hibernate(&world).await;
            let n = world.rng.between(0, 3) as usize;
            match round % 2 {
                0 => world.machine(n).cut_power(),
                _ => (0..3).filter(|other| *other != n).for_each(|other| world.partition(n, other, true)),
            }
            sleep(world.random_duration_ms(0, 4000)).await;
            let workers = ledger.start(&client, &world.rng, 3, 40);
            ledger.wait_for(20, Duration::from_secs(10)).await;
            ledger.stop(workers).await;
            (0..3).filter(|other| *other != n).for_each(|other| world.partition(n, other, false));
            world.start_all().await;
            ledger.verify(&client).await;
        }
        wait_until_all_hibernate(&world).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    };
    for_seeds("power_cuts_and_partitions_during_hibernation_lose_no_write", 1..=3, test);
}

/// Two machines cannot reach each other, while a third reaches both. The leader does not change.
#[test]
fn link_failure_during_hibernation_causes_no_election() {
    for_first("link_failure_during_hibernation_causes_no_election", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        world.pin_leaders(&client).await;
        wait_until_all_hibernate(&world).await;
        let leader = world.leader_of(USER_SHARDS[0]).expect("the shard has a leader");
        let terms = world.terms(&USER_SHARDS);
        let other = (leader + 1) % 3;
        world.partition(leader, other, true);
        sleep(Duration::from_secs(20)).await;
        world.partition(leader, other, false);
        assert_eq!(world.terms(&USER_SHARDS)[0], terms[0], "{}", world.describe());
        wait_until_all_hibernate(&world).await;
        timed_put(&client, KEYS[0], "2").await;
    });
}

/// The leader's machine can send but not receive: its heartbeats arrive, but it responds to nothing.
#[test]
fn hibernating_leader_that_cannot_receive_is_replaced() {
    for_first("hibernating_leader_that_cannot_receive_is_replaced", 1..=4, |world| async move {
        let client = world.start_cluster(3).await;
        for key in KEYS {
            timed_put(&client, key, "1").await;
        }
        wait_until_all_hibernate(&world).await;
        let deaf = world.leader_of(USER_SHARDS[0]).expect("the shard has a leader");
        let others: Vec<usize> = (0..3).filter(|n| *n != deaf).collect();
        let (_, client) = world.client_of("beside the others", &others).await;
        let cut = |cut| {
            for n in &others {
                let (from, to) = (&world.machine(*n).address, &world.machine(deaf).address);
                world.net.partition_one_way(from, to, cut);
            }
        };
        cut(true);
        let begin = Instant::now();
        let replaced = || async { USER_SHARDS.iter().all(|shard| world.leader_of(*shard) != Some(deaf)) };
        world.until("other nodes lead", FAILOVER_LIMIT, replaced).await;
        for key in KEYS {
            timed_put(&client, key, "2").await;
            assert!(begin.elapsed() < FAILOVER_LIMIT + Duration::from_secs(1), "{:?}", begin.elapsed());
        }
        cut(false);
        world.wait_until_caught_up(deaf).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn follower_hibernates_only_on_a_valid_request_from_its_leader() {
    for_seeds("follower_hibernates_only_on_a_valid_request_from_its_leader", [1], |world| async move {
        let client = world.start_cluster(3).await;
        timed_put(&client, KEYS[0], "1").await;
        let leader = world.leader_of(USER_SHARDS[0]).expect("the shard has a leader");
        let (leads, follows) = (world.replica(leader, USER_SHARDS[0]).unwrap(), (leader + 1) % 3);
        let (from, non_leader) = (world.machine(leader).id(), world.machine((leader + 2) % 3).id());
        let follower = world.replica(follows, USER_SHARDS[0]).unwrap();
        let last_index = follower.group.status().last_index;
        world
            .until("the follower has applied all entries", FAILOVER_LIMIT, || async {
                follower.applied().borrow().index == last_index
            })
            .await;
        let term = leads.group.leadership().term;
        let valid = QuiesceRequest { shard: 1, replica: follower.id.0, leader: leads.id.0, term, last_index };
        let send_heartbeat = |from: NodeId, sleep: QuiesceRequest| {
            let node = world.machine(follows).node();
            let heartbeat = NodeHeartbeat { sleep: vec![sleep], ..NodeHeartbeat::default() };
            async move { node.requests.heartbeats.handle_heartbeat(from, heartbeat).await.asleep }
        };
        let wrong = [
            (non_leader, valid),
            (from, QuiesceRequest { term: term + 1, ..valid }),
            (from, QuiesceRequest { term: term - 1, ..valid }),
            (from, QuiesceRequest { last_index: last_index + 1, ..valid }),
            (from, QuiesceRequest { leader: follower.id.0, ..valid }),
            (from, QuiesceRequest { replica: leads.id.0, ..valid }),
            (from, QuiesceRequest { shard: 0, ..valid }),
            (from, QuiesceRequest { shard: 99, ..valid }),
        ];
        for (from, wrong) in wrong {
            assert!(send_heartbeat(from, wrong).await.is_empty(), "{wrong:?}");
        }
        assert!(!follower.group.is_asleep());
        assert_eq!(send_heartbeat(from, valid).await, [1]);
        assert!(follower.group.is_asleep());
        // The leader is awake, so its next heartbeat wakes the follower.
        world
            .until("the follower wakes", Duration::from_secs(1), || async { !follower.group.is_asleep() })
            .await;
        assert_eq!(world.leader_of(USER_SHARDS[0]), Some(leader));
    });
}

/// With the setting at 0, no group hibernates, and hibernating groups wake.
#[test]
fn hibernation_can_be_disabled() {
    for_seeds("hibernation_can_be_disabled", [1], |world| async move {
        let client = world.start_cluster(3).await;
        wait_until_all_hibernate(&world).await;
        world.configure(&client, "hibernate_after_ms", "0").await;
        let awake =
            |n: usize| USER_SHARDS.iter().all(|shard| !world.replica(n, *shard).unwrap().group.is_asleep());
        world.until("all groups wake", FAILOVER_LIMIT, || async { (0..3).all(awake) }).await;
        sleep(Duration::from_secs(60)).await;
        assert!((0..3).all(awake));
    });
}

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The third period exceeds the time for which shards remember transactions.
const IDLE_PERIODS: [Duration; 4] =
    [Duration::from_secs(15), Duration::from_secs(120), Duration::from_secs(660), DAY];
/// Nodes advance their hybrid clocks on their own for a while after they start.
const STARTUP: Duration = Duration::from_secs(20);
/// Allowed difference between a snapshot's timestamp and the true time.
const TOLERANCE_MS: u64 = 1_000;

/// Lets `period` pass without requests. A day of heartbeats is too slow to simulate, so for most of a day all
/// clocks jump ahead together instead. Returns the length of that jump in milliseconds.
async fn stay_idle(world: &World, period: Duration) -> u64 {
    let simulated = if period < DAY { period } else { STARTUP };
    let jump_ms = (period - simulated).as_millis() as i64;
    sleep(simulated / 2).await;
    for machine in (0..world.count()).map(|n| world.machine(n)) {
        machine.wall.skip_ms(jump_ms);
        machine.wall.set_offset_ms(machine.wall.offset_ms() + jump_ms);
    }
    sleep(simulated / 2).await;
    jump_ms as u64
}

async fn redis(connection: &mut RespConnection, command: &str) -> RespReply {
    let replies = connection.pipeline(&[split_args(command)]).await;
    replies.unwrap_or_else(|| panic!("no reply to {command}")).remove(0)
}

async fn redis_integer(connection: &mut RespConnection, command: &str) -> u64 {
    match redis(connection, command).await {
        RespReply::Integer(number @ 0..) => number as u64,
        other => panic!("{command}: {other:?}"),
    }
}

#[test]
#[ignore = "slow"]
fn redis_collections_expire_during_an_idle_period() {
    const TTL_MS: u64 = 2 * DAY.as_millis() as u64;
    for_seeds("redis_collections_expire_during_an_idle_period", [1], |world| async move {
        world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        let (mut reader, mut writer) =
            (gateways.connect(0).await.unwrap(), gateways.connect(1).await.unwrap());
        sleep(STARTUP).await;
        for (pushed, period) in (1..).zip(IDLE_PERIODS) {
            for command in ["HSET h f v", "EXPIRE h 1", "HSET long f v", &format!("PEXPIRE long {TTL_MS}")] {
                redis_integer(&mut writer, command).await;
            }
            let expires_at_ms = redis_integer(&mut reader, "PEXPIRETIME long").await;
            stay_idle(&world, period).await;

            assert_eq!(redis(&mut reader, "HGET h f").await, RespReply::Bulk(None), "after {period:?}");
            let elapsed_ms = TTL_MS - redis_integer(&mut reader, "PTTL long").await;
            assert!(
                elapsed_ms.abs_diff(period.as_millis() as u64) < TOLERANCE_MS,
                "{elapsed_ms} of {period:?}"
            );
            let begin = Instant::now();
            assert_eq!(redis_integer(&mut writer, "LPUSH z x").await, pushed, "after {period:?}");
            assert!(begin.elapsed() < Duration::from_secs(1), "after {period:?}");
            redis_integer(&mut writer, "HSET long g v").await;
            assert_eq!(
                redis_integer(&mut reader, "PEXPIRETIME long").await,
                expires_at_ms,
                "after {period:?}"
            );
        }
        wait_until_all_hibernate(&world).await;
    });
}

#[test]
fn redis_writes_keep_the_expiry_time_exactly() {
    for_seeds("redis_writes_keep_the_expiry_time_exactly", [1], |world| async move {
        world.start_cluster(3).await;
        let gateways = RedisGateways::new(&world);
        let mut connection = gateways.connect(0).await.unwrap();
        let expires_at_ms = world.now_ms() + 60_000;
        redis_integer(&mut connection, "HSET a n 0").await;
        redis_integer(&mut connection, &format!("PEXPIREAT a {expires_at_ms}")).await;
        for _ in 0..20 {
            redis_integer(&mut connection, "HINCRBY a n 1").await;
        }
        // The keys are in different shards, so this is a two-phase commit.
        assert_eq!(redis(&mut connection, "RENAME a z").await, RespReply::Status("OK".to_owned()));
        assert_eq!(redis_integer(&mut connection, "PEXPIRETIME z").await, expires_at_ms);
    });
}

#[test]
#[ignore = "slow"]
fn transactions_read_at_the_present_after_an_idle_period() {
    for_seeds("transactions_read_at_the_present_after_an_idle_period", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let (blind_writer, mut jumped_ms) = (world.client("blind").await, 0);
        let ranges = KEYS.map(|name| KeyRange::of(&Key::from_name(name.as_bytes()).unwrap()));
        sleep(STARTUP).await;
        for period in IDLE_PERIODS {
            let txn = client.begin();
            KEYS.iter().for_each(|key| txn.put_for(key.as_bytes(), "v", Duration::from_secs(1)).unwrap());
            txn.commit().await.unwrap();
            jumped_ms += stay_idle(&world, period).await;

            // One shard leader, several leaders, then all members. The last would advance the clocks for the others.
            let transactions = [&ranges[..1], &ranges[..], &[]].map(|ranges| (client.begin(), ranges));
            for (txn, ranges) in &transactions {
                let at = txn.snapshot_of(ranges).await.unwrap().at();
                let error_ms = at.ms().abs_diff(world.now_ms() + jumped_ms);
                assert!(
                    error_ms < TOLERANCE_MS,
                    "{error_ms} ms off after {period:?}, {} ranges",
                    ranges.len()
                );
                assert_eq!(txn.get(b"a").await.unwrap(), None, "after {period:?}");
            }
            for (n, (txn, _)) in transactions.iter().enumerate() {
                txn.put(format!("z{n}").as_bytes(), "v").unwrap();
                txn.commit().await.unwrap();
            }
            // A transaction that reads nothing takes no snapshot.
            let txn = blind_writer.begin();
            KEYS.iter().for_each(|key| txn.put(key.as_bytes(), "v").unwrap());
            txn.commit().await.unwrap();
        }
    });
}

/// Such a transaction takes no snapshot, so its client knows only the timestamp of the last write before the period.
#[test]
fn a_transaction_without_reads_can_be_the_first_request_after_an_idle_period() {
    for_seeds("a_transaction_without_reads_can_be_the_first_request", [1], |world| async move {
        let old_client = world.start_cluster(4).await;
        sleep(STARTUP).await;
        for (value, keys, is_new) in [("1", &KEYS[..1], false), ("2", &KEYS, false), ("3", &KEYS, true)] {
            stay_idle(&world, DAY).await;
            let client = if is_new { world.client("new").await } else { old_client.clone() };
            let txn = client.begin();
            keys.iter().for_each(|key| txn.put(key.as_bytes(), value).unwrap());
            txn.commit().await.unwrap();
            assert_eq!(client.get(b"a").await.unwrap().unwrap().value, value);
        }
        stay_idle(&world, DAY).await;
        let without_replica = (0..4).find(|n| world.replica(*n, USER_SHARDS[0]).is_none()).unwrap();
        let gateways = RedisGateways::new(&world);
        let mut connection = gateways.connect(without_replica).await.unwrap();
        assert_eq!(redis(&mut connection, "MSET a 4 z 4").await, RespReply::Status("OK".to_owned()));
        assert_eq!(old_client.get(b"z").await.unwrap().unwrap().value, "4");
    });
}

/// Failed conditions evict clients from the deduplication table, but do not advance the newest write's timestamp.
#[test]
fn a_new_client_can_write_after_many_clients_failed_their_conditions() {
    for_seeds("a_new_client_can_write_after_many_clients_failed", [1], |world| async move {
        let client = world.start_single_node().await;
        sleep(STARTUP).await;
        client.put(b"lock", "held").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let contenders: Vec<u64> = (1..=CLIENTS_MAX as u64 + 64).collect();
        for chunk in contenders.chunks(64) {
            let first_seen = Timestamp::from_ms(world.now_ms()).0;
            let attempts = chunk.iter().map(|&id| {
                let identity = Identity { client: id, sequence: 1, first_seen, lowest_awaited: 1 };
                let contender = client.with_write_id(CallerWriteId { identity, in_doubt: false });
                async move { contender.cas(b"lock", Expected::Absent, "mine").await }
            });
            for outcome in join_all(attempts).await {
                assert!(matches!(outcome.unwrap(), Cas::Failed { .. }));
            }
        }
        world.client("new").await.put(b"lock", "free").await.unwrap();
    });
}

#[test]
fn snapshot_reads_share_a_log_entry() {
    const READS: u64 = 200;
    for_seeds("snapshot_reads_share_a_log_entry", [1], |world| async move {
        let client = world.start_cluster(3).await;
        client.put(b"a", "v").await.unwrap();
        let leader = world.wait_for_leader(USER_SHARDS[0]).await;
        let last_index = || world.log_bounds(leader, USER_SHARDS[0]).1;
        let (before, begin) = (last_index(), Instant::now());
        let ranges = [KeyRange::of(&Key::from_name(b"a").unwrap())];
        for _ in 0..READS {
            client.fresh_snapshot_of(&ranges).await.unwrap().get(b"a").await.unwrap().unwrap();
        }
        // Each entry commits a ceiling 100 ms ahead of the clock.
        let (entries, allowed) = (last_index() - before, begin.elapsed().as_millis() as u64 / 100 + 2);
        assert!(entries <= allowed && entries < READS / 2, "{entries} entries in {:?}", begin.elapsed());
        wait_until_all_hibernate(&world).await;
    });
}

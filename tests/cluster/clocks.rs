//! Clock skew and clock corrections: the cluster's time keeps advancing, and writes keep succeeding.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_backup::create::BackupJob;
use nodenomad_backup::log::overlay::SORT_BUFFER_BYTES;
use nodenomad_backup::restore::{KeyMapping, RestoreJob};
use nodenomad_client::{Client, PutOptions, Txn};
use nodenomad_model::clock::cluster_time::STEP_DELAY_MS;
use nodenomad_model::clock::time::{CLOCK_BOUND_MS, Timestamp};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_model::reason::Reason;
use nodenomad_net::wire::Consistency;
use nodenomad_replication::replica::ReadRequest;
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::resp::{RedisGateways, RespReply, split_args};
use nodenomad_simulation::{World, for_first, for_seeds};
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;
use tokio::time::{Instant, sleep};

use crate::backup::{overlay, repository};

const HOUR_MS: i64 = 3_600_000;
/// One key in each user shard.
const KEYS: [&[u8]; 3] = [b"a", b"k", b"z"];

/// Writes to all shards for `how_long`, from one client that has seen the timestamps of every shard. No write
/// may be refused, and every timestamp must be close to true time. Returns the latency of the slowest write.
async fn write_for(world: &World, client: &Client, how_long: Duration) -> Duration {
    let begin = Instant::now();
    let mut slowest = Duration::ZERO;
    while begin.elapsed() < how_long {
        for key in KEYS {
            let sent = Instant::now();
            let timestamp = client.put(key, "1").await.unwrap_or_else(|error| {
                panic!("refused after {:?}: {error}\n{}", begin.elapsed(), world.describe())
            });
            let off_ms = timestamp.ms().abs_diff(world.now_ms());
            assert!(off_ms < 700, "a write's timestamp is {off_ms} ms from true time");
            slowest = slowest.max(sent.elapsed());
        }
        sleep(Duration::from_millis(100)).await;
    }
    slowest
}

/// Checks that a key with a TTL of two seconds exists after one second and is gone after three.
async fn assert_time_advances(client: &Client) {
    let options = PutOptions { ttl: Some(Duration::from_secs(2)), ..PutOptions::default() };
    client.put_with(b"short", "1", &options).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(client.get(b"short").await.unwrap().is_some());
    sleep(Duration::from_secs(2)).await;
    assert!(client.get(b"short").await.unwrap().is_none(), "the cluster's time does not advance");
}

/// The clock of one shard's leader falls behind the clocks of the other leaders.
#[test]
fn leader_with_a_slow_clock_refuses_no_write() {
    for_first("leader_with_a_slow_clock_refuses_no_write", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(ShardId(1), 1).await;
        for behind_ms in [1_000, 5_000] {
            world.machine(1).wall.set_offset_ms(-behind_ms);
            write_for(&world, &client, Duration::from_secs(5)).await;
        }
        // The machine was suspended, so its monotonic clock is behind too until the other nodes correct it.
        world.machine(1).wall.skip_ms(-30_000);
        sleep(Duration::from_secs(1)).await;
        write_for(&world, &client, Duration::from_secs(5)).await;
    });
}

/// The two survivors of three nodes need each other for every write, so their times must not diverge.
#[test]
fn fast_monotonic_clock_is_corrected_while_a_voter_is_down() {
    for_first("fast_monotonic_clock_is_corrected_while_a_voter_is_down", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.machine(2).cut_power();
        let leader = world.machine(0);
        leader.wall.set_counter_rate_permille(100);
        let slowest = write_for(&world, &client, Duration::from_secs(12)).await;
        assert!(slowest < Duration::from_millis(500), "a write took {slowest:?} during the drift");
        leader.wall.set_counter_rate_permille(0);
        // The leader's timestamps cannot decrease, so writes resume once the time has reached them.
        leader.wall.skip_ms(3_000);
        let resumed = client.put(KEYS[0], "1").await;
        resumed.unwrap_or_else(|error| panic!("{error}\n{}", world.describe()));
        sleep(Duration::from_secs(3)).await;
        write_for(&world, &client, Duration::from_secs(2)).await;
        assert_time_advances(&client).await;
    });
}

/// A node refuses appends from the future, including those that would give it the voters, which are its time sources.
#[test]
fn node_without_metadata_corrects_its_time_and_is_repaired() {
    for_first("node_without_metadata_corrects_its_time_and_is_repaired", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let machine = world.machine(2);
        machine.cut_power();
        let mut segments = machine.files("wal");
        segments.retain(|path| path.extension().is_some_and(|kind| kind == "seg"));
        machine.disk().remove(segments.last().unwrap()).unwrap();
        world.start_all().await;
        let node = machine.node();
        while node.requests.clock.report_time().time_ms == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        let knows_voters = || {
            let meta = node.shards.get(ShardId::META);
            meta.is_some_and(|meta| !meta.group.status().membership.members.is_empty())
        };
        assert!(!knows_voters(), "the repair was faster than the fault\n{}", world.describe());
        machine.wall.skip_ms(-30_000);
        world.until("the metadata arrives", Duration::from_secs(20), || async { knows_voters() }).await;
        let off_ms = node.requests.clock.report_time().time_ms.abs_diff(world.now_ms());
        assert!(off_ms < 700, "the node's time is {off_ms} ms from true time");
        world.wait_until_replicated(&client).await;
    });
}

/// All clocks are set back at once, and the nodes later restart with those clocks.
#[test]
fn setting_all_clocks_back_an_hour_has_no_effect() {
    for_first("setting_all_clocks_back_an_hour_has_no_effect", 1..=2, |world: Rc<World>| async move {
        let client = world.start_cluster(3).await;
        write_for(&world, &client, Duration::from_secs(1)).await;
        (0..3).for_each(|n| world.machine(n).wall.set_offset_ms(-HOUR_MS));
        write_for(&world, &client, Duration::from_secs(5)).await;
        assert_time_advances(&client).await;
        let before = client.put(KEYS[0], "before").await.unwrap();
        world.cut_all_power();
        world.start_all().await;
        let client = world.client("later").await;
        let after = client.put(KEYS[0], "after").await.unwrap();
        assert!(after > before, "timestamp {after} was assigned after {before}");
        for key in KEYS {
            client.put(key, "after").await.unwrap();
        }
        assert_time_advances(&client).await;
    });
}

/// One clock that is far ahead does not advance the time of any node, including its own.
#[test]
fn one_clock_an_hour_ahead_has_no_effect() {
    for_first("one_clock_an_hour_ahead_has_no_effect", 1..=2, |world: Rc<World>| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.machine(0).wall.set_offset_ms(HOUR_MS);
        write_for(&world, &client, Duration::from_secs(5)).await;
        world.machine(0).wall.set_offset_ms(0);
        write_for(&world, &client, Duration::from_secs(5)).await;
        assert_eq!(world.leader_of(ShardId(1)), Some(0), "the node remained leader throughout");
        // A node that starts with such a clock adopts the time of the others and can become leader.
        world.machine(0).cut_power();
        world.machine(0).wall.set_offset_ms(HOUR_MS);
        world.start_all().await;
        world.transfer_all_leaders(&client, 0).await;
        write_for(&world, &client, Duration::from_secs(5)).await;
    });
}

/// Until another member responds, a node has only its wall clock, which must not reach its timestamps.
#[test]
fn isolated_start_with_a_clock_that_is_ahead_has_no_effect() {
    for_seeds("isolated_start_with_a_clock_that_is_ahead_has_no_effect", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let machine = world.machine(2);
        machine.crash();
        machine.wall.set_offset_ms(HOUR_MS);
        (0..2).for_each(|n| world.partition(2, n, true));
        world.start_all().await;

        let node = machine.node();
        let lead_ms = || node.requests.clock.latest().ms().saturating_sub(world.now_ms());
        let replica = node.shards.get(ShardId(1)).unwrap();
        let stale = ReadRequest { consistency: Consistency::Stale, at: None, seen: Timestamp::ZERO };
        replica.prepare_scan(Vec::new(), stale).await.unwrap();
        assert!(lead_ms() <= CLOCK_BOUND_MS, "a stale read advanced the timestamps");
        replica.idle_watermark();
        assert!(lead_ms() <= CLOCK_BOUND_MS, "garbage collection advanced the timestamps");
        let (address, local) = world.client_of("local", &[2]).await;
        (0..2).for_each(|n| world.net.partition(&address, &world.machine(n).address, true));
        assert!(local.catalog_rows(None).await.is_err());
        assert!(lead_ms() <= CLOCK_BOUND_MS, "a read of the catalog advanced the timestamps");

        (0..2).for_each(|n| world.partition(2, n, false));
        world.transfer_all_leaders(&client, 2).await;
        write_for(&world, &client, Duration::from_secs(2)).await;
    });
}

/// A restarted leader can reach its quorum before its node has requested the time again.
#[test]
fn leader_that_starts_with_a_clock_that_is_ahead_waits_for_the_time() {
    for_seeds("leader_that_starts_with_a_clock_that_is_ahead_waits_for_the_time", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.pin_leaders(&client).await;
        let machine = world.machine(2);
        machine.wall.set_offset_ms(HOUR_MS);
        for isolated_ms in (50..1_000).step_by(100) {
            world.transfer_all_leaders(&client, 2).await;
            machine.crash();
            (0..2).for_each(|n| world.partition(2, n, true));
            assert!(machine.start().await);
            let heal = async {
                sleep(Duration::from_millis(isolated_ms)).await;
                (0..2).for_each(|n| world.partition(2, n, false));
            };
            tokio::join!(biased; heal, write_for(&world, &client, Duration::from_secs(2)));
            let lead_ms = machine.node().requests.clock.latest().ms().saturating_sub(world.now_ms());
            assert!(lead_ms <= CLOCK_BOUND_MS, "{lead_ms} ms ahead after an isolation of {isolated_ms} ms");
        }
    });
}

/// More nodes can join after a node with a wrong clock has joined.
#[test]
fn joining_node_with_a_wrong_clock_blocks_nothing() {
    for off_ms in [-HOUR_MS, HOUR_MS] {
        for_seeds("joining_node_with_a_wrong_clock_blocks_nothing", 1..=1, |world: Rc<World>| async move {
            world.bootstrap().await;
            let token = world.token().await;
            world.join_with_clock(&token, off_ms).await;
            world.join(&token).await;
            let client = world.client("new").await;
            world.wait_until_replicated(&client).await;
            write_for(&world, &client, Duration::from_secs(5)).await;
        });
    }
}

fn set_all_clocks(world: &World, offset_ms: i64) {
    (0..world.count()).for_each(|n| world.machine(n).wall.set_offset_ms(offset_ms));
}

async fn problems(client: &Client) -> Vec<ProblemKind> {
    observation::health(client).await.unwrap().problems.iter().map(|problem| problem.kind).collect()
}

/// Restarts all nodes with clocks that are ahead, and then corrects the clocks.
async fn put_time_ahead(world: &Rc<World>, lead_ms: i64) -> Client {
    world.cut_all_power();
    set_all_clocks(world, lead_ms);
    world.start_all().await;
    let client = world.client("ahead").await;
    client.put(KEYS[0], "1").await.unwrap();
    set_all_clocks(world, 0);
    let is_reported = || async { problems(&client).await == [ProblemKind::TimeAhead] };
    world.until("the lead is reported", Duration::from_secs(20), is_reported).await;
    client
}

#[test]
fn brief_jump_of_all_clocks_has_no_effect() {
    for is_single in [true, false] {
        for_seeds("brief_jump_of_all_clocks_has_no_effect", [1], |world| async move {
            let client =
                if is_single { world.start_single_node().await } else { world.start_cluster(3).await };
            let options = PutOptions { ttl: Some(Duration::from_secs(1800)), ..PutOptions::default() };
            client.put_with(b"session", "1", &options).await.unwrap();
            for offset_ms in [0, HOUR_MS, 0] {
                set_all_clocks(&world, offset_ms);
                write_for(&world, &client, Duration::from_secs(4)).await;
            }
            assert!(client.get(b"session").await.unwrap().is_some());
        });
    }
}

/// The monotonic clocks miss the pause, so only the wall clocks show it.
#[test]
fn pause_of_all_machines_is_followed() {
    for_seeds("pause_of_all_machines_is_followed", [1], |world| async move {
        let client = world.start_cluster(3).await;
        set_all_clocks(&world, HOUR_MS);
        sleep(Duration::from_millis(STEP_DELAY_MS + 3_000)).await;
        for key in KEYS {
            let stamp = client.put(key, "1").await.unwrap();
            assert!(stamp.ms().abs_diff(world.now_ms() + HOUR_MS as u64) < 700);
        }
    });
}

#[test]
fn ttl_that_starts_after_a_step_lasts_in_full() {
    for_seeds("ttl_that_starts_after_a_step_lasts_in_full", [1], |world| async move {
        let client = world.start_single_node().await;
        client.set_class(b"class/", "persistent", &["ttl=100s"]).await.unwrap();
        let mut redis = RedisGateways::new(&world).connect(0).await.unwrap();
        let mut execute =
            async |command: &str| redis.pipeline(&[split_args(command)]).await.unwrap().remove(0);
        set_all_clocks(&world, HOUR_MS);
        sleep(Duration::from_secs(3)).await;

        let ttl = Duration::from_secs(100);
        client.put_with(b"put", "1", &PutOptions { ttl: Some(ttl), ..PutOptions::default() }).await.unwrap();
        client.incr_for(b"counter", 1, ttl).await.unwrap();
        client.put(b"class/key", "1").await.unwrap();
        let absolute = format!("SET absolute 1 PXAT {}", world.now_ms() + HOUR_MS as u64 + 100_000);
        let commands =
            ["SET set 1 EX 100", "SET nx 1 NX EX 100", "SADD expire a", "EXPIRE expire 100", &absolute];
        for command in
            commands.into_iter().chain(["HSETEX hash EX 100 FIELDS 1 f v", "SET gone 1", "EXPIRE gone 0"])
        {
            assert!(!matches!(execute(command).await, RespReply::Error(_)), "{command}");
        }
        assert_eq!(
            execute("HTTL hash FIELDS 1 f").await,
            RespReply::Array(Some(vec![RespReply::Integer(100)]))
        );
        for (wait_s, left_s) in [(0, 100), (90, 10)] {
            sleep(Duration::from_secs(wait_s)).await;
            for key in ["put", "counter", "class/key", "set", "nx", "expire", "absolute"] {
                assert_eq!(execute(&format!("TTL {key}")).await, RespReply::Integer(left_s), "{key}");
            }
            assert_eq!(execute("EXISTS hash gone").await, RespReply::Integer(1));
        }
        sleep(Duration::from_secs(11)).await;
        assert_eq!(execute("DBSIZE").await, RespReply::Integer(0));
    });
}

#[test]
#[ignore = "slow"]
fn small_lead_ends_under_load() {
    for_seeds("small_lead_ends_under_load", [1], |world| async move {
        world.start_cluster(3).await;
        let client = put_time_ahead(&world, 2_000).await;
        sleep(Duration::from_millis(STEP_DELAY_MS)).await;
        let mut last = client.seen();
        for key in KEYS.iter().cycle().take(150) {
            let stamp = client.put(key, "1").await.unwrap();
            assert!(stamp > std::mem::replace(&mut last, stamp));
            sleep(Duration::from_millis(300)).await;
        }
        write_for(&world, &client, Duration::from_secs(1)).await;
        assert_eq!(problems(&client).await, []);
    });
}

#[test]
fn time_that_is_ahead_drops_no_acknowledged_key_and_ends_with_a_stop() {
    for_seeds("time_that_is_ahead_drops_no_acknowledged_key_and_ends_with_a_stop", [1], |world| async move {
        world.start_single_node().await;
        let client = put_time_ahead(&world, HOUR_MS / 4).await;
        let at_ms = world.now_ms() + 600_000;
        let at_s = at_ms / 1000;

        let mut batcher = client.batcher();
        batcher.put_until(b"a", "2".into(), at_ms).await.unwrap();
        let write = |txn: Txn| async move {
            txn.write_until(Key::from_name(b"a").unwrap(), "2".into(), RowKind::Value, at_ms).await
        };
        let imported = client.check_expiries([at_ms], client.seen().ms());
        for error in [batcher.finish().await.err(), client.txn(write).await.err(), imported.err()] {
            assert_eq!(error.and_then(|error| error.reason()), Some(Reason::TimeAhead));
        }

        let gateways = RedisGateways::new(&world);
        let mut connection = gateways.connect(0).await.unwrap();
        let mut redis =
            async |command: &str| connection.pipeline(&[split_args(command)]).await.unwrap().remove(0);
        redis("HSET h f 1").await;
        for command in [
            format!("SET a 2 EXAT {at_s}"),
            format!("SET a 2 XX pxat {at_ms}"),
            format!("GETEX a EXAT {at_s}"),
            format!("EXPIREAT a {at_s}"),
            format!("PEXPIREAT h {at_ms}"),
            format!("HEXPIREAT h {at_s} FIELDS 1 f"),
            format!("HPEXPIREAT h {at_ms} FIELDS 1 f"),
            format!("HGETEX h PXAT {at_ms} FIELDS 1 f"),
            format!("HSETEX h EXAT {at_s} FIELDS 1 f 2"),
            format!("RESTORE a {at_ms} payload REPLACE ABSTTL"),
            format!("EVAL return(redis.call(ARGV[1],KEYS[1],ARGV[2])) 1 a EXPIREAT {at_s}"),
        ] {
            let reply = redis(&command).await;
            assert!(
                matches!(&reply, RespReply::Error(text) if text.contains("s ahead")),
                "{command}: {reply:?}"
            );
        }
        assert_eq!(redis("EXPIRE a 600").await, RespReply::Integer(1));
        for command in ["GET a", "HGET h f"] {
            assert_eq!(redis(command).await, RespReply::Bulk(Some("1".into())));
        }
        assert_eq!(
            redis(&format!("EXPIREAT h {}", at_s - 700)).await,
            RespReply::Integer(1),
            "really in the past"
        );

        world.cut_all_power();
        sleep(Duration::from_millis(HOUR_MS as u64 / 4)).await;
        world.start_all().await;
        let client = world.client("later").await;
        write_for(&world, &client, Duration::from_secs(3)).await;
        assert_eq!(problems(&client).await, []);
    });
}

#[test]
fn restore_keeps_the_remaining_ttls_although_the_time_is_ahead() {
    for_seeds("restore_keeps_the_remaining_ttls_although_the_time_is_ahead", [1], |world| async move {
        let client = world.start_single_node().await;
        for (key, ttl_s) in [(b"k", 50), (b"z", 600)] {
            let options = PutOptions { ttl: Some(Duration::from_secs(ttl_s)), ..PutOptions::default() };
            client.put_with(key, "1", &options).await.unwrap();
        }
        let (repository, _disk) = repository().await;
        let backup = BackupJob {
            client,
            repository: repository.clone(),
            exec: EXEC,
            full: false,
            manual: false,
            bytes_per_s: None,
        };
        let manifest = backup.run(|_| ()).await.unwrap();
        let client = put_time_ahead(&world, HOUR_MS).await;
        let restore = RestoreJob {
            client: client.clone(),
            repository,
            mapping: KeyMapping::All,
            overwrite: true,
            salt: 1,
        };
        restore.run(&manifest, &overlay(SORT_BUFFER_BYTES), |_| ()).await.unwrap();
        assert!(client.get(b"k").await.unwrap().is_some());
        sleep(Duration::from_secs(55)).await;
        assert!(client.get(b"k").await.unwrap().is_none() && client.get(b"z").await.unwrap().is_some());
    });
}

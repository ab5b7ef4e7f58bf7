//! Data classes on disk: changes, shard boundaries, default TTLs, renewal, read consistency, size limits and backups.

mod backups;
mod limits;

use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Consistency, Error, PutOptions, RangeQuery, ReadOptions, Txn};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::{ShardMerge, ViewRecord, ViewRequest, admin_request, view_request};
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

async fn execute(connection: &mut RespConnection, command: &str) -> RespReply {
    let replies = connection.pipeline(&[split_args(command)]).await;
    replies.unwrap_or_else(|| panic!("no reply to {command}")).remove(0)
}

/// Starts the background tasks that `nomad serve` runs on every node.
fn start_upkeep(world: &World, n: usize) {
    let machine = world.machine(n);
    machine.start_upkeep(world.rng.fork());
}

async fn cluster_with_upkeep(world: &Rc<World>) -> Client {
    let client = world.start_cluster(3).await;
    (0..3).for_each(|n| start_upkeep(world, n));
    client
}

/// The time from a key's last write to its expiry. The outer `None` means that the key does not exist.
async fn lifetime_ms(client: &Client, name: &str) -> Option<Option<u64>> {
    let rows = client.peeking().get_many(&[key(name)], &ReadOptions::default()).await.unwrap();
    let row = rows.into_values().next().flatten()?.value;
    Some(row.expires_at_ms.map(|end_ms| end_ms - row.stamp.ms()))
}

async fn is_boundary(client: &Client, name: &str) -> bool {
    client.newest_map().await.unwrap().route(&key(name)).unwrap().range.start == key(name)
}

fn reason(result: Result<(), Error>) -> String {
    let error = result.unwrap_err();
    assert!(matches!(error, Error::Invalid(_) | Error::NotFound(_)), "{error:?}");
    error.cause().to_string()
}

#[test]
fn a_refused_class_changes_nothing() {
    for_seeds("a_refused_class_changes_nothing", [1], |world| async move {
        let client = world.start_cluster(3).await;
        client.set_class(b"/a/", "session", &[]).await.unwrap();
        let before = client.newest_map().await.unwrap();
        assert!(reason(client.set_class(b"/a/", "cache", &[]).await).contains("there is no class `cache`"));
        assert!(reason(client.set_class(b"/a/", "session", &["copies=1"]).await).contains("expected 3, 5"));
        assert!(reason(client.set_class(b"_/nodes/", "session", &[]).await).contains("reserved"));
        assert!(reason(client.unset_class(b"/a").await).contains("has no class"));
        // A split needs every replica.
        world.machine((world.leader_of(ShardId::META).unwrap() + 1) % 3).crash();
        sleep(15 * SECOND).await;
        let refusal = reason(client.set_class(b"/a/", "persistent", &["max=1MiB"]).await);
        assert!(
            refusal.contains("needs its own shards") && refusal.contains("does not respond"),
            "{refusal}"
        );
        let after = client.newest_map().await.unwrap();
        assert_eq!((after.classes(), after.shards().count()), (before.classes(), before.shards().count()));
    });
}

#[test]
fn a_class_cannot_take_rows_from_a_view() {
    for_seeds("a_class_cannot_take_rows_from_a_view", [1], |world| async move {
        let client = world.start_single_node().await;
        let view = ViewRecord {
            name: "totals".into(),
            query: "SELECT count(*) FROM '/in/'".into(),
            source: "/in/".into(),
            target: "/out/totals/".into(),
            ..ViewRecord::default()
        };
        let create = ViewRequest { body: Some(view_request::Body::Create(view)) };
        client.admin(admin_request::Body::View(create)).await.unwrap();
        let refused: [(&str, &str, &[&str]); 3] = [
            ("/out/", "session", &[]),
            ("/out/totals/a", "persistent", &["max=1MiB", "evict=lru"]),
            ("/in/a", "ephemeral", &[]),
        ];
        for (prefix, class, options) in refused {
            let refusal = reason(client.set_class(prefix.as_bytes(), class, options).await);
            assert!(refusal.contains("the view totals"), "{refusal}");
        }
        client.set_class(b"/in/", "session", &[]).await.unwrap();
        client.set_class(b"/out/totals/", "persistent", &[]).await.unwrap();
        client.set_class(b"/out/", "session", &[]).await.unwrap();
        assert!(reason(client.unset_class(b"/out/totals/").await).contains("the view totals"));
    });
}

#[test]
fn boundaries_survive_merges_and_a_failover() {
    for_first("boundaries_survive_merges_and_a_failover", [1, 2], |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "merge_after_ms", "2s").await;
        client.put(b"/q/1", "kept").await.unwrap();
        let shards = client.newest_map().await.unwrap().shards().count();
        let failover = async {
            let is_stored = || async { !client.newest_map().await.unwrap().classes().is_empty() };
            world.until("the class is stored", 10 * SECOND, is_stored).await;
            world.machine(world.leader_of(ShardId::META).unwrap()).cut_power();
            world.start_all().await;
        };
        let (set, ()) = tokio::join!(biased; client.set_class(b"/q/", "persistent", &["max=1GiB"]), failover);
        assert!(matches!(set, Ok(()) | Err(Error::Unknown(_))), "{set:?}");
        let is_split = || async { is_boundary(&client, "/q/").await && is_boundary(&client, "/q0").await };
        world.until("the prefix has its own shard", 120 * SECOND, is_split).await;
        sleep(30 * SECOND).await;
        assert!(is_split().await, "automatic merges keep the boundaries");
        let shard = client.map().route(&key("/q/")).unwrap().shard.0;
        let merged = client.admin(admin_request::Body::ShardMerge(ShardMerge { shard })).await;
        assert!(reason(merged.map(drop)).contains("the class of the prefix `/q/` needs the boundary"));

        client.unset_class(b"/q/").await.unwrap();
        // A shard is not merged while it has rows that moved to another shard, and an idle one keeps them for minutes.
        for machine in (0..3).map(|n| world.machine(n)) {
            for replica in machine.node().shards.all().iter() {
                let replica = replica.clone();
                machine.spawn(|_| async move { _ = replica.flush().await }).await.unwrap();
            }
        }
        let is_merged = || async { client.newest_map().await.unwrap().shards().count() == shards };
        world.until("the shards are merged again", 120 * SECOND, is_merged).await;
        assert_eq!(client.get(b"/q/1").await.unwrap().unwrap().value, "kept");
    });
}

#[test]
fn every_kind_of_write_gets_the_default_ttl() {
    for_seeds("every_kind_of_write_gets_the_default_ttl", [1], |world| async move {
        let admin = world.start_cluster(3).await;
        // This client connects before the class exists.
        let client = world.client("app").await;
        admin.set_class(b"t/", "persistent", &["ttl=100s"]).await.unwrap();
        admin.set_class(b"t/keep/", "persistent", &[]).await.unwrap();
        for name in ["t/put", "t/keep/put", "u"] {
            client.put(name.as_bytes(), "v").await.unwrap();
        }
        client
            .put_with(b"t/own", "v", &PutOptions { ttl: Some(500 * SECOND), condition: None })
            .await
            .unwrap();
        client.incr(b"t/counter", 1).await.unwrap();
        let write = |txn: Txn| async move { txn.put(b"t/txn", "v").and(txn.put(b"zz", "v")) };
        client.txn::<_, Error, _>(write).await.unwrap();
        let mut redis = RedisGateways::new(&world).connect(1).await.unwrap();
        let fields: String = (0..200).map(|n| format!(" field{n} {}", "v".repeat(100))).collect();
        let commands =
            ["SET t/set v", "INCR t/incr", "RPUSH t/list a", "SET t/persist v EX 9", "PERSIST t/persist"];
        for command in commands.map(str::to_owned).into_iter().chain([format!("HSET t/hash{fields}")]) {
            let reply = execute(&mut redis, &command).await;
            assert!(!matches!(reply, RespReply::Error(_)), "{command}: {reply:?}");
        }
        for name in ["put", "counter", "txn", "set", "incr", "list", "persist", "hash"] {
            assert_eq!(lifetime_ms(&client, &format!("t/{name}")).await, Some(Some(100_000)), "{name}");
        }
        assert_eq!(lifetime_ms(&client, "t/own").await, Some(Some(500_000)));
        for name in ["t/keep/put", "u", "zz"] {
            assert_eq!(lifetime_ms(&client, name).await, Some(None), "{name}");
        }

        // The pages must outlive the TTL that their head had when they were written.
        assert_eq!(execute(&mut redis, "EXPIRE t/hash 1000").await, RespReply::Integer(1));
        sleep(60 * SECOND).await;
        assert_eq!(client.incr(b"t/counter", 1).await.unwrap(), 2);
        sleep(45 * SECOND).await;
        assert_eq!(lifetime_ms(&client, "t/counter").await, None, "an increment keeps the expiry time");
        assert_eq!(execute(&mut redis, "HSTRLEN t/hash field77").await, RespReply::Integer(100));
    });
}

#[test]
fn an_update_keeps_a_key_permanent_and_a_replacement_does_not() {
    for_seeds("an_update_keeps_a_key_permanent_and_a_replacement_does_not", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_single_node().await;
        let mut redis = RedisGateways::new(&world).connect(0).await.unwrap();
        // The command that creates the key, the commands that follow the class, and whether the key stays permanent.
        let cases = [
            ("SET c/K 1", "INCR c/K", true),
            ("SET c/K 1", "MULTI; INCR c/K; EXEC", true),
            ("SET c/K 1", "DECRBY c/K 1; INCRBYFLOAT c/K 1; APPEND c/K 1; SETBIT c/K 0 1", true),
            ("SET c/K 1", "SET c/K 2 KEEPTTL", true),
            ("SADD c/K a", "SADD c/K b; SREM c/K a", true),
            ("HSET c/K f 1", "EVAL redis.call('HINCRBY',KEYS[1],'f',1) 1 c/K", true),
            ("SET c/K 1", "SET c/K 2; INCR c/K", false),
            ("SET c/K 1", "EXPIRE c/K 5; PERSIST c/K", false),
            ("SADD c/K a", "SREM c/K a; SADD c/K b", false),
            ("SADD c/K a", "SUNIONSTORE c/K c/K", false),
            ("SET c/K 1", "SET outside 1; RENAME outside c/K", false),
            ("SET outside 1", "RENAME outside c/K", false),
            ("SET available/K 1", "INCR available/K", true),
            ("SADD available/K a", "SADD available/K b", true),
            ("SET available/K 1", "SET available/K 2; INCR available/K", false),
            ("SET memory/K 1", "INCR memory/K; APPEND memory/K 1", true),
            ("SET memory/K 1", "GETSET memory/K 2", false),
        ];
        let mut run = async |commands: &str, n: usize| {
            let commands =
                commands.replace("/K", &format!("/{n}")).replace("outside", &format!("outside{n}"));
            let replies =
                redis.pipeline(&Vec::from_iter(commands.split("; ").map(split_args))).await.unwrap();
            assert!(!replies.iter().any(|it| matches!(it, RespReply::Error(_))), "{commands}: {replies:?}");
            replies
        };
        client.set_class(b"memory/", "ephemeral", &["ttl=none"]).await.unwrap();
        for (n, (create, ..)) in cases.iter().enumerate() {
            run(create, n).await;
        }
        run("SADD c/set a; SET c/counter 1", 0).await;
        client.set_class(b"c/", "persistent", &["ttl=1h"]).await.unwrap();
        client.set_class(b"available/", "persistent", &["ttl=1h", "writes=available"]).await.unwrap();
        client.set_class(b"memory/", "ephemeral", &["ttl=1h"]).await.unwrap();
        for (n, (_, commands, is_permanent)) in cases.into_iter().enumerate() {
            run(commands, n).await;
            let key = commands.split([' ', ';']).find(|arg| arg.ends_with("/K")).unwrap();
            let ttl = run(&format!("TTL {key}"), n).await;
            assert_eq!(ttl, [RespReply::Integer(if is_permanent { -1 } else { 3600 })], "{commands}");
        }
        let _ = client.set(b"c/set").add("b").await.unwrap();
        let _ = client.counter(b"c/counter").add(1).await.unwrap();
        for name in ["c/set", "c/counter"] {
            assert_eq!(lifetime_ms(&client, name).await, Some(None), "{name}");
        }
    });
}

#[test]
fn sessions_live_while_they_are_used() {
    for_seeds("sessions_live_while_they_are_used", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"s/", "session", &["ttl=20s"]).await.unwrap();
        let mut redis = RedisGateways::new(&world).connect(2).await.unwrap();
        let fields: String = (0..200).map(|n| format!(" field{n} {}", "v".repeat(100))).collect();
        assert_eq!(execute(&mut redis, &format!("HSET s/hash{fields}")).await, RespReply::Integer(200));
        for name in ["s/read", "s/idle", "s/inspected"] {
            client.put(name.as_bytes(), "v").await.unwrap();
        }
        for round in 1..=12 {
            assert!(client.get(b"s/read").await.unwrap().is_some(), "round {round}");
            assert_eq!(client.incr(b"s/counter", 1).await.unwrap(), round);
            assert_eq!(
                execute(&mut redis, "HSTRLEN s/hash field7").await,
                RespReply::Integer(100),
                "round {round}"
            );
            assert_eq!(
                execute(&mut redis, &format!("HSET s/written f{round} v")).await,
                RespReply::Integer(1)
            );
            execute(&mut redis, "TTL s/inspected").await;
            sleep(5 * SECOND).await;
        }
        assert_eq!(execute(&mut redis, "HLEN s/written").await, RespReply::Integer(12));
        for name in ["s/idle", "s/inspected"] {
            assert_eq!(lifetime_ms(&client, name).await, None, "{name}");
        }
        let status = client.status().await.unwrap();
        let renewed: u64 =
            status.nodes.iter().flat_map(|node| &node.classes).map(|counts| counts.renewed).sum();
        assert!((40..=48).contains(&renewed), "four keys in eleven rounds, but {renewed} renewals");
        sleep(22 * SECOND).await;
        for name in ["s/read", "s/counter", "s/hash", "s/written"] {
            assert_eq!(lifetime_ms(&client, name).await, None, "{name}");
        }
    });
}

#[test]
fn a_ttl_that_the_writer_chose_is_not_renewed() {
    for_seeds("a_ttl_that_the_writer_chose_is_not_renewed", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"s/", "session", &["ttl=20s"]).await.unwrap();
        client.set_class(b"m/", "ephemeral", &["ttl=20s", "renew=yes"]).await.unwrap();
        let mut redis = RedisGateways::new(&world).connect(2).await.unwrap();
        let ttl = 8 * SECOND;
        for prefix in ["s/", "m/"] {
            let name = |name: &str| format!("{prefix}{name}").into_bytes();
            client
                .put_with(&name("put"), "1", &PutOptions { ttl: Some(ttl), ..PutOptions::default() })
                .await
                .unwrap();
            client.incr_for(&name("counter"), 1, ttl).await.unwrap();
            for command in [
                "SET _code 1 EX 8",
                "SET _expire 1",
                "EXPIRE _expire 8",
                "SET _nx 1 NX EX 8",
                "SET _session 1",
            ] {
                execute(&mut redis, &command.replace('_', prefix)).await;
            }
        }
        // This transaction has two shards, so its TTLs wait in locks.
        let both = async |txn: Txn| {
            ["a", "s/txn"].into_iter().try_for_each(|name| txn.put_for(name.as_bytes(), "1", ttl))
        };
        client.txn(both).await.unwrap();
        let chosen = ["put", "counter", "code", "expire", "nx", "txn"];
        for round in 0..10 {
            sleep(3 * SECOND).await;
            for (prefix, name) in ["s/", "m/"]
                .into_iter()
                .flat_map(|prefix| chosen.into_iter().chain(["session"]).map(move |name| (prefix, name)))
            {
                let exists =
                    execute(&mut redis, &format!("GET {prefix}{name}")).await != RespReply::Bulk(None);
                let expected = name == "session" || round < 2 && (prefix, name) != ("m/", "txn");
                assert_eq!(exists, expected, "{prefix}{name} in round {round}");
                // Updates keep an expiry time as fixed or as renewable as it was.
                if exists {
                    execute(&mut redis, &format!("APPEND {prefix}{name} 0")).await;
                    client.incr(format!("{prefix}{name}").as_bytes(), 1).await.unwrap();
                }
            }
        }
    });
}

#[test]
fn an_increment_does_not_start_the_renewal_of_a_fixed_ttl() {
    for_seeds("an_increment_does_not_start_the_renewal_of_a_fixed_ttl", [1], |world| async move {
        let client = world.start_single_node().await;
        start_upkeep(&world, 0);
        client.set_class(b"s/", "session", &["ttl=20s"]).await.unwrap();
        client.incr_for(b"s/fixed", 1, 10 * SECOND).await.unwrap();
        client.incr(b"s/sliding", 1).await.unwrap();
        sleep(3 * SECOND).await;
        for name in ["s/fixed", "s/sliding"] {
            client.incr(name.as_bytes(), 1).await.unwrap();
        }
        sleep(3 * SECOND).await;
        let status = client.status().await.unwrap();
        assert_eq!(status.nodes[0].classes.iter().map(|counts| counts.renewed).sum::<u64>(), 1);
    });
}

#[test]
fn a_login_and_a_logout_are_seen_by_the_next_request() {
    for_seeds("a_login_and_a_logout_are_seen_by_the_next_request", [1], |world| async move {
        let client = world.start_cluster(3).await;
        client.set_class(b"s/", "session", &[]).await.unwrap();
        world.transfer_all_leaders(&client, 0).await;
        let gateways = RedisGateways::new(&world);
        let (mut writer, mut reader) =
            (gateways.connect(0).await.unwrap(), gateways.connect(2).await.unwrap());
        for round in 0..30 {
            execute(&mut writer, "SET s/ada 1").await;
            assert_ne!(execute(&mut reader, "GET s/ada").await, RespReply::Bulk(None), "round {round}");
            execute(&mut writer, "DEL s/ada").await;
            assert_eq!(execute(&mut reader, "GET s/ada").await, RespReply::Bulk(None), "round {round}");
        }
    });
}

#[test]
fn a_weak_read_never_returns_an_expired_session() {
    for_seeds("a_weak_read_never_returns_an_expired_session", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"s/", "persistent", &["ttl=20s", "reads=session"]).await.unwrap();
        client.put(b"s/1", "v").await.unwrap();
        // Nothing is committed after the put, so the shard's own time stands still.
        sleep(22 * SECOND).await;
        for n in 0..3 {
            let (_, reader) = world.client_of("app", &[n]).await;
            assert_eq!(reader.get(b"s/1").await.unwrap(), None, "node {n}");
            let options = ReadOptions { consistency: Consistency::Stale, at: None };
            assert_eq!(reader.get_with(b"s/1", &options).await.unwrap(), None, "node {n}");
            let query = RangeQuery { options, ..RangeQuery::new(KeyRange::with_prefix(b"s/").unwrap()) };
            assert_eq!(reader.range(query).try_collect::<Vec<_>>().await.unwrap(), [], "node {n}");
        }
    });
}

#[test]
fn a_renewal_never_undoes_a_write() {
    for_seeds("a_renewal_never_undoes_a_write", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"s/", "session", &["ttl=60s"]).await.unwrap();
        let name = |n: u64| format!("s/{n}");
        for n in 0..120 {
            client.put(name(n).as_bytes(), "old").await.unwrap();
        }
        sleep(10 * SECOND).await;
        // Each write follows its read one millisecond later than the last, so some fall within a renewal.
        for n in 0..120 {
            client.get(name(n).as_bytes()).await.unwrap();
            sleep(Duration::from_millis(n)).await;
            match n % 2 {
                0 => _ = client.put(name(n).as_bytes(), "new").await.unwrap(),
                _ => _ = client.delete(name(n).as_bytes()).await.unwrap(),
            }
            sleep(Duration::from_millis(100)).await;
        }
        for n in 0..120 {
            let found = client.get_with(name(n).as_bytes(), &ReadOptions::default()).await.unwrap();
            assert_eq!(found.map(|found| found.value), (n % 2 == 0).then(|| "new".into()), "{n}");
        }
    });
}

#[test]
#[ignore = "slow; .ci/search runs it"]
fn a_renewal_that_loses_against_a_write_delays_no_other() {
    for_seeds("a_renewal_that_loses_against_a_write_delays_no_other", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"s/", "session", &["ttl=3s"]).await.unwrap();
        let mut redis = RedisGateways::new(&world).connect(0).await.unwrap();
        client.put(b"s/read", "v").await.unwrap();
        // The hash changes so often that many of its renewals find another version.
        for round in 0..600 {
            execute(&mut redis, &format!("HSET s/hash f {round}")).await;
            let found = client.get_with(b"s/read", &ReadOptions::default()).await.unwrap();
            assert!(found.is_some(), "round {round}");
            sleep(Duration::from_millis(round % 20)).await;
        }
    });
}

#[test]
fn the_class_selects_the_consistency_of_reads() {
    for_seeds("the_class_selects_the_consistency_of_reads", [1], |world| async move {
        let admin = world.start_cluster(3).await;
        admin.set_class(b"weak/", "persistent", &["reads=stale"]).await.unwrap();
        admin.set_class(b"changed/", "persistent", &["reads=stale"]).await.unwrap();
        let client = world.client("app").await;
        let mut redis = RedisGateways::new(&world).connect(0).await.unwrap();
        for name in ["weak/k", "changed/k", "strong/k"] {
            admin.put(name.as_bytes(), "v").await.unwrap();
        }
        assert_eq!(execute(&mut redis, "HSET weak/h f v").await, RespReply::Integer(1));
        admin.unset_class(b"changed/").await.unwrap();
        world.wait_until_caught_up(0).await;
        // Without a quorum, only stale reads succeed.
        [1, 2].into_iter().for_each(|n| world.machine(n).crash());
        sleep(10 * SECOND).await;
        let value = RespReply::Bulk(Some("v".into()));
        assert_eq!(execute(&mut redis, "GET weak/k").await, value);
        assert_eq!(execute(&mut redis, "HGET weak/h f").await, value);
        assert!(matches!(execute(&mut redis, "GET strong/k").await, RespReply::Error(_)));
        assert!(
            client.get(b"changed/k").await.is_err(),
            "the client's cached class must not weaken the read"
        );
        assert_eq!(client.get(b"weak/k").await.unwrap().unwrap().value, "v");
        assert!(client.get_with(b"weak/k", &ReadOptions::default()).await.is_err());
    });
}

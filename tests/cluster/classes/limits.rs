//! The option `max` on disk, with and without eviction.

use nodenomad_client::BatchOperation;
use nodenomad_net::wire::ShardSplit;

use super::*;

const MAX_BYTES: usize = 128 << 10;
/// With its key, a value has 1,000 bytes.
const VALUE_BYTES: usize = 994;

async fn put(client: &Client, n: usize) -> Result<(), Error> {
    client.put(format!("q/{n:04}").as_bytes(), vec![b'v'; VALUE_BYTES]).await.map(drop)
}

/// The numbers of the keys that [`put`] has written and that still exist.
async fn stored(client: &Client) -> Vec<usize> {
    let keys: Vec<_> =
        client.keys(RangeQuery::new(KeyRange::with_prefix(b"q/").unwrap())).try_collect().await.unwrap();
    keys.iter().filter_map(|found| std::str::from_utf8(&found.key[2..]).unwrap().parse().ok()).collect()
}

async fn evictions(client: &Client) -> u64 {
    client
        .status()
        .await
        .unwrap()
        .nodes
        .iter()
        .flat_map(|node| &node.classes)
        .map(|counts| counts.evicted)
        .sum()
}

#[test]
fn eviction_removes_the_oldest_keys_across_shards() {
    for_seeds("eviction_removes_the_oldest_keys_across_shards", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        for name in ["p", "q/keep/1", "r"] {
            client.put(name.as_bytes(), "older than all others").await.unwrap();
        }
        client.set_class(b"q/keep/", "persistent", &[]).await.unwrap();
        client.set_class(b"q/", "persistent", &["max=128KiB", "evict=lru"]).await.unwrap();
        let (shard, at) = (client.map().route(&key("q/")).unwrap().shard, key("q/0050").to_bytes());
        client.admin(admin_request::Body::ShardSplit(ShardSplit { shard: shard.0, at })).await.unwrap();
        world.until("the prefix is split", 60 * SECOND, || is_boundary(&client, "q/0050")).await;
        let upper = client.map().route(&key("q/0050")).unwrap().shard;
        sleep(10 * SECOND).await;
        world.configure(&client, "balance_leaders", "0").await;
        world.transfer_leader(shard, 0).await;
        world.transfer_leader(upper, 1).await;
        // A collection with pages is the oldest key.
        let mut redis = RedisGateways::new(&world).connect(2).await.unwrap();
        let fields: String = (0..200).map(|n| format!(" field{n} {}", "v".repeat(100))).collect();
        assert_eq!(execute(&mut redis, &format!("HSET q/hash{fields}")).await, RespReply::Integer(200));

        for n in 0..1300 {
            put(&client, n).await.unwrap();
            if n == 600 {
                world.machine(1).cut_power();
                world.start_all().await;
                start_upkeep(&world, 1);
            }
            if n % 100 == 99 {
                let count = stored(&client).await.len();
                assert!(count * 1000 < 2 * MAX_BYTES, "{count} keys after {n} writes");
            }
            sleep(Duration::from_millis(20)).await;
        }
        sleep(10 * SECOND).await;
        let kept = stored(&client).await;
        assert!((MAX_BYTES * 8 / 10..=MAX_BYTES).contains(&(kept.len() * 1000)), "{} keys", kept.len());
        assert_eq!(kept, Vec::from_iter(1300 - kept.len()..1300), "exactly the newest keys remain");
        assert_eq!(execute(&mut redis, "EXISTS q/hash").await, RespReply::Integer(0));
        assert_eq!(execute(&mut redis, "EXISTS p q/keep/1 r").await, RespReply::Integer(3));
        assert!(evictions(&client).await > 500);
    });
}

#[test]
fn eviction_keeps_up_with_a_bulk_load() {
    for_seeds("eviction_keeps_up_with_a_bulk_load", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"q/", "persistent", &["max=128KiB", "evict=lru"]).await.unwrap();
        sleep(2 * SECOND).await;
        for first in (0..3000).step_by(100) {
            let put = |n| BatchOperation::Put {
                key: format!("q/{n:04}").into(),
                value: vec![b'v'; VALUE_BYTES].into(),
                ttl: None,
            };
            client.batch((first..first + 100).map(put).collect::<Vec<_>>()).await.unwrap();
        }
        sleep(3 * SECOND).await;
        let kept = stored(&client).await;
        assert!((MAX_BYTES * 8 / 10..=MAX_BYTES).contains(&(kept.len() * 1000)), "{} keys", kept.len());
        assert!(kept.ends_with(&Vec::from_iter(2900..3000)), "the last batch remains: {kept:?}");
    });
}

#[test]
fn a_full_prefix_refuses_writes_until_keys_are_deleted() {
    for_seeds("a_full_prefix_refuses_writes_until_keys_are_deleted", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"q/", "persistent", &["max=128KiB"]).await.unwrap();
        sleep(2 * SECOND).await;
        let mut count = 0;
        let refusal = loop {
            match put(&client, count).await {
                Ok(()) => count += 1,
                Err(error) => break error,
            }
            assert!(count * 1000 < MAX_BYTES * 12 / 10, "{count} keys were accepted");
        };
        assert!(count * 1000 >= MAX_BYTES, "refused after only {count} keys");
        assert!(matches!(refusal, Error::Full(_)), "{refusal:?}");
        assert!(refusal.cause().to_string().contains("the prefix `q/` holds"), "{refusal:?}");
        // Every node knows, whichever coordinates a transaction.
        sleep(3 * SECOND).await;
        for n in 0..3 {
            let mut redis = RedisGateways::new(&world).connect(n).await.unwrap();
            let reply = execute(&mut redis, "MSET a v q/more v").await;
            assert!(matches!(&reply, RespReply::Error(text) if text.starts_with("OOM")), "{reply:?}");
            let metrics = world.machine(n).node().metrics.text();
            let used = format!("nodenomad_class_bytes{{prefix=\"q/\"}} {}\n", count * 1000);
            assert!(metrics.contains(&used), "node {n} lacks {used}");
        }
        client.put(b"r", "other prefixes are not affected").await.unwrap();
        assert_eq!(stored(&client).await.len(), count, "nothing is evicted");
        for n in 0..40 {
            assert!(client.delete(format!("q/{n:04}").as_bytes()).await.unwrap());
        }
        world
            .until("writes are accepted again", 5 * SECOND, || async { put(&client, 0).await.is_ok() })
            .await;
    });
}

#[test]
fn a_full_prefix_can_be_drained() {
    for_seeds("a_full_prefix_can_be_drained", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_single_node().await;
        let gateways = RedisGateways::new(&world);
        let mut redis = gateways.connect(0).await.unwrap();
        let large = "v".repeat(10_000);
        for _ in 0..20 {
            execute(&mut redis, &format!("RPUSH q/list {large}")).await;
        }
        let others =
            ["SADD q/set a b c", "ZADD q/zset 1 a 2 b", "XADD q/log 1 f v", "XGROUP CREATE q/log g 0"];
        redis.pipeline(&others.map(split_args)).await.unwrap();
        client.set_class(b"q/", "persistent", &["max=64KiB"]).await.unwrap();
        sleep(3 * SECOND).await;
        for (commands, refused) in [
            ("LPOP q/list", &[][..]),
            ("BRPOP q/list 1", &[]),
            ("RPUSH q/list a; LPOP q/list; SET outside 1", &[0]),
            ("LTRIM q/list 1 -1; ZPOPMIN q/zset; SREM q/set a; EXPIRE q/set 1000", &[]),
            ("LMOVE q/list q/taken LEFT LEFT; RPOPLPUSH q/list done; RPOPLPUSH done q/list", &[2]),
            ("XREADGROUP GROUP g c STREAMS q/log >; XACK q/log g 1; XDEL q/log 1", &[]),
            ("MULTI; LPOP q/list; INCR outside; EXEC", &[]),
            ("MULTI; RPUSH q/list a; LPOP q/list; EXEC", &[3]),
            ("MULTI; LPOP q/list; SADD q/set d; EXEC", &[3]),
        ] {
            let replies =
                redis.pipeline(&Vec::from_iter(commands.split("; ").map(split_args))).await.unwrap();
            let errors = replies.iter().enumerate().filter_map(|(at, reply)| match reply {
                RespReply::Error(text) => Some((at, &text[..3])),
                _ => None,
            });
            let expected = Vec::from_iter(refused.iter().map(|at| (*at, "OOM")));
            assert_eq!(Vec::from_iter(errors), expected, "{commands}");
        }
        let _ = client.set(b"q/set").remove("b").await.unwrap();
        assert!(matches!(client.set(b"q/set").add("e").await, Err(Error::Full(_))));
        assert_eq!(execute(&mut redis, "LLEN q/list").await, RespReply::Integer(13));
        assert_eq!(execute(&mut redis, "SCARD q/set").await, RespReply::Integer(1));
    });
}

#[test]
fn a_key_that_cannot_fit_is_refused_and_evicts_nothing() {
    for_seeds("a_key_that_cannot_fit_is_refused_and_evicts_nothing", [1], |world| async move {
        let client = world.start_single_node().await;
        let mut redis = RedisGateways::new(&world).connect(0).await.unwrap();
        client.set_class(b"q/", "persistent", &["max=64KiB", "evict=lru"]).await.unwrap();
        for n in 0..5 {
            put(&client, n).await.unwrap();
        }
        // Eviction goes down to 90% of the limit, so it would not spare the smaller value either.
        for bytes in [70_000, 62_000] {
            let refusal = reason(client.put(b"q/large", vec![b'v'; bytes]).await.map(drop));
            assert!(refusal.contains("`q/` allows 58983 bytes"), "{refusal}");
        }
        let items = format!(" {}", "v".repeat(1000)).repeat(70);
        for command in [format!("SET q/large {}", "v".repeat(70_000)), format!("RPUSH q/large{items}")] {
            let reply = execute(&mut redis, &command).await;
            assert!(matches!(&reply, RespReply::Error(text) if text.contains("raise `max`")), "{reply:?}");
        }
        client.put(b"q/large", vec![b'v'; 58_000]).await.unwrap();
        sleep(3 * SECOND).await;
        assert_eq!((stored(&client).await.len(), evictions(&client).await), (5, 0));
    });
}

#[test]
fn overwrites_do_not_count_towards_the_limit() {
    for_seeds("overwrites_do_not_count_towards_the_limit", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        for evict in ["evict=lru", "evict=no"] {
            client.set_class(b"q/", "persistent", &["max=128KiB", evict]).await.unwrap();
            for n in 0..500 {
                put(&client, n % 125).await.unwrap();
            }
            sleep(5 * SECOND).await;
            assert_eq!((stored(&client).await.len(), evictions(&client).await), (125, 0), "{evict}");
        }
    });
}

#[test]
fn a_split_does_not_count_keys_twice() {
    for_seeds("a_split_does_not_count_keys_twice", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"q/", "persistent", &["max=128KiB", "evict=lru"]).await.unwrap();
        // The oldest keys are the highest, which move to the new shard.
        for n in (0..125).rev() {
            put(&client, n).await.unwrap();
        }
        for name in ["q/0080", "q/0040", "q/0010"] {
            sleep(5 * SECOND).await;
            let (shard, at) = (client.map().route(&key("q/")).unwrap().shard.0, key(name).to_bytes());
            client.admin(admin_request::Body::ShardSplit(ShardSplit { shard, at })).await.unwrap();
            world.until("the prefix is split", 60 * SECOND, || is_boundary(&client, name)).await;
        }
        sleep(5 * SECOND).await;
        assert_eq!((stored(&client).await.len(), evictions(&client).await), (125, 0));
    });
}

#[test]
fn expired_keys_free_their_space() {
    for_seeds("expired_keys_free_their_space", [1], |world| async move {
        let client = cluster_with_upkeep(&world).await;
        client.set_class(b"q/", "persistent", &["max=64KiB", "ttl=20s"]).await.unwrap();
        client.put(b"q/large", vec![b'v'; 35_000]).await.unwrap();
        client.put(b"q/larger", vec![b'v'; 35_000]).await.unwrap();
        sleep(3 * SECOND).await;
        assert!(matches!(put(&client, 0).await, Err(Error::Full(_))));
        sleep(25 * SECOND).await;
        put(&client, 0).await.unwrap();
    });
}

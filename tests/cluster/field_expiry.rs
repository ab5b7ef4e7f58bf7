//! Expiring fields of hashes: their readers, the TTL of their key, and their removal.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, RangeQuery, ReadOptions};
use nodenomad_model::data::collection::field_expiry::EXPIRY_MAX_MS;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use tokio::time::{sleep, timeout};

const LIMIT: Duration = Duration::from_secs(60);

fn show(reply: &RespReply) -> String {
    match reply {
        RespReply::Status(text) | RespReply::Error(text) => text.clone(),
        RespReply::Integer(number) => number.to_string(),
        RespReply::Bulk(Some(bytes)) => bytes.escape_ascii().to_string(),
        RespReply::Bulk(None) | RespReply::Array(None) => "nil".to_owned(),
        RespReply::Array(Some(all)) => format!("[{}]", all.iter().map(show).collect::<Vec<_>>().join(" ")),
    }
}

async fn execute(connection: &mut RespConnection, command: &str) -> String {
    let replies = connection.pipeline(&[split_args(command)]).await;
    show(&replies.unwrap_or_else(|| panic!("no reply to {command:.60}"))[0])
}

/// Runs each `command => reply` of a list that semicolons separate.
pub async fn check(connection: &mut RespConnection, script: &str) {
    for line in script.split("; ") {
        let (command, expected) = line.split_once(" => ").unwrap();
        assert_eq!(execute(connection, command).await, expected, "{command:.60}");
    }
}

/// When the row of a key expires.
async fn row_expiry_ms(client: &Client, name: &str) -> Option<u64> {
    let key = Key::from_name(name.as_bytes()).unwrap();
    let found = client.get_many(&[key], &ReadOptions::default()).await.unwrap();
    found.into_values().flatten().next().expect("the key exists").value.expires_at_ms
}

#[test]
fn every_reader_hides_expired_fields() {
    for_seeds("every_reader_hides_expired_fields", [1], |world| async move {
        let client = world.start_single_node().await;
        let gateways = RedisGateways::new(&world);
        let connection = &mut gateways.connect(0).await.unwrap();
        // The leader removes a field at the next multiple of 250 ms, so the reads come before that.
        let at_ms = (world.now_ms() + 2000) / 250 * 250 + 1;
        let setup = format!(
            "HSET h a 1 b 2 => 2; HPEXPIREAT h {at_ms} FIELDS 1 a => [1]; HSETEX gone PXAT {at_ms} FIELDS 1 a 1 => 1; \
             RPUSH list h => 1; SORT list BY nosort GET *->a => [1]; COPY h copy => 1"
        );
        check(connection, &setup).await;
        let mut watchers = Vec::new();
        for key in ["h", "gone"] {
            let mut watcher = gateways.connect(0).await.unwrap();
            check(&mut watcher, &format!("WATCH {key} => OK; MULTI => OK; SET other 1 => QUEUED")).await;
            watchers.push(watcher);
        }
        let mut changes = client.watch_key(b"h", None).await.unwrap();
        sleep(Duration::from_millis(at_ms.saturating_sub(world.now_ms() + 50))).await;
        while execute(connection, "HEXISTS h a").await == "1" {
            sleep(Duration::from_millis(10)).await;
        }
        let fields = client.hash_map(b"h").fields().await.unwrap().value;
        assert_eq!(fields, BTreeMap::from([(Bytes::from("b"), Bytes::from("2"))]));
        let reads = "HLEN h => 1; HGETALL copy => [b 2]; HSCAN h 0 NOVALUES => [0 [b]]; HTTL h FIELDS 2 a b => [-2 -1]; \
            SORT list BY nosort GET *->a => [nil]; EXISTS gone => 0; TYPE gone => none; KEYS * => [copy h list]";
        check(connection, reads).await;
        // Client-side caches follow the same change feed.
        let change =
            timeout(LIMIT, changes.try_next()).await.expect("the removal is a change").unwrap().unwrap();
        assert!(change.stamp.ms() >= at_ms, "{change:?} before {at_ms}");
        for watcher in &mut watchers {
            check(watcher, "EXEC => nil").await;
        }
        check(
            connection,
            "HINCRBY h a 5 => 5; HTTL h FIELDS 1 a => [-1]; HSETNX gone a 2 => 1; TTL gone => -1",
        )
        .await;
    });
}

#[test]
fn the_ttl_of_a_key_is_independent_of_its_fields() {
    for_seeds("the_ttl_of_a_key_is_independent_of_its_fields", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_single_node().await;
        client.set_class(b"class/", "persistent", &["ttl=1h"]).await.unwrap();
        let gateways = RedisGateways::new(&world);
        let connection = &mut gateways.connect(0).await.unwrap();
        let field_ms = Some(4_000_000_000_000);
        let script = "HSETEX k EXAT 4000000000 FIELDS 1 a 1 => 1; TTL k => -1; EXPIREAT k 4100000000 => 1; \
            RENAME k h => OK; EXPIRETIME h => 4100000000; HINCRBY h a 1 => 2; HEXPIRETIME h FIELDS 1 a => [4000000000]";
        check(connection, script).await;
        assert_eq!(row_expiry_ms(&client, "h").await, field_ms);

        // The latest time of a field is exact too, so it cannot turn into a TTL of the key.
        let script = format!(
            "HSETEX far PXAT {EXPIRY_MAX_MS} FIELDS 1 a 1 => 1; HPEXPIRETIME far FIELDS 1 a => [{EXPIRY_MAX_MS}]; \
             TTL far => -1; HPERSIST far FIELDS 1 a => [1]; TTL far => -1"
        );
        check(connection, &script).await;

        // Native writes keep both kinds of expiry time.
        let _ = client.hash_map(b"h").incr("a", 1).await.unwrap();
        assert_eq!(row_expiry_ms(&client, "h").await, field_ms);
        let _ = client.hash_map(b"h").put("b", "1").await.unwrap();
        assert_eq!(row_expiry_ms(&client, "h").await, Some(4_100_000_000_000));
        check(connection, "HGETDEL h FIELDS 1 b => [1]; HGET h a => 3").await;
        assert!(client.expire(b"h", Duration::from_secs(500)).await.unwrap());
        check(connection, "TTL h => 500").await;
        assert!(client.persist(b"h").await.unwrap());
        assert_eq!(row_expiry_ms(&client, "h").await, field_ms);

        let script = "TTL h => -1; MOVE h 1 => 1; SELECT 1 => OK; HEXPIRETIME h FIELDS 1 a => [4000000000]; \
            HSET h a 1 => 0; HTTL h FIELDS 1 a => [-1]; TTL h => -1; SELECT 0 => OK; \
            HSETEX class/h EX 60 FIELDS 1 a 1 => 1; TTL class/h => 3600; \
            HPERSIST class/h FIELDS 1 a => [1]; TTL class/h => 3600";
        check(connection, script).await;
    });
}

#[test]
fn expired_fields_are_reclaimed_by_the_next_leader() {
    for_seeds("expired_fields_are_reclaimed_by_the_next_leader", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        (0..3).for_each(|n| world.machine(n).start_upkeep(world.rng.fork()));
        let gateways = RedisGateways::new(&world);
        let connection = &mut gateways.connect(1).await.unwrap();
        let pairs: String = (0..600).map(|n| format!(" f{n} {n}")).collect();
        check(connection, &format!("HSET h kept 1 => 1; HSETEX h EX 2 FIELDS 600{pairs} => 1")).await;
        let rows = || async {
            let rows = client.keys_and_pages(RangeQuery::new(KeyRange::user()));
            rows.try_collect::<Vec<_>>().await.ok().map(|rows| rows.len())
        };
        assert!(rows().await > Some(10), "the hash has pages");
        world.machine(0).crash();
        world.until("only the head is left", LIMIT, || async { rows().await == Some(1) }).await;
        check(connection, "HGETALL h => [kept 1]; OBJECT ENCODING h => listpack").await;
    });
}

#[test]
fn a_late_renewal_does_not_revive_a_field() {
    for_seeds("a_late_renewal_does_not_revive_a_field", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let gateways = RedisGateways::new(&world);
        let reader = &mut gateways.connect(0).await.unwrap();
        let writer = &mut gateways.connect(1).await.unwrap();
        check(writer, "HSET h kept 1 => 1").await;
        let mut renewals = 0;
        for lead_ms in 0..60 {
            check(writer, "HSETEX h PX 100 FIELDS 1 lease 1 => 1").await;
            sleep(Duration::from_millis(100 - lead_ms)).await;
            let is_done = Cell::new(false);
            let renew = async {
                let reply = execute(writer, "HEXPIRE h 100 FIELDS 1 lease").await;
                is_done.set(true);
                reply == "[1]"
            };
            let observe = async {
                while !is_done.get() {
                    if execute(reader, "HEXISTS h lease").await == "0" {
                        return true;
                    }
                    sleep(Duration::from_millis(1)).await;
                }
                false
            };
            let (is_renewed, was_gone) = tokio::join!(biased; renew, observe);
            assert!(!(is_renewed && was_gone), "renewed after its expiry, with a lead of {lead_ms} ms");
            renewals += u64::from(is_renewed);
        }
        assert!((1..60).contains(&renewals), "{renewals} renewals");
    });
}

#[test]
fn client_kill_selects_connections_by_age() {
    for_seeds("client_kill_selects_connections_by_age", [1], |world| async move {
        world.start_single_node().await;
        let gateways = RedisGateways::new(&world);
        let old = &mut gateways.connect(0).await.unwrap();
        check(old, "HSET h a 1 b 2 => 2; HTTL h FIELDS 1 a => [-1]; HGETDEL h FIELDS 1 b => [2]").await;
        sleep(Duration::from_secs(3)).await;
        let new = &mut gateways.connect(0).await.unwrap();
        check(new, "CLIENT KILL MAXAGE 100 => 0; CLIENT KILL MAXAGE 2 => 1; HGET h a => 1").await;
    });
}

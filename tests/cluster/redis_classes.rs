//! The Redis gateway on the memory tier and on prefixes with `writes=available`.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_net::wire::ClassChange;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::sleep;

/// `K` and `L` stand for two keys.
const MEMORY_COMMANDS: &str = "GET K; SET K 5; SET K text; SET K 7 NX; SET K 8 XX EX 500; SET K 9 GET; SET K 1 KEEPTTL; \
    SET K 1 EX 0; SET K 1 EXAT 1; SETNX K 3; SETEX K 100 4; SETEX K x 4; PSETEX K 90000 4; GETSET K 6; GETDEL K; \
    GETEX K EX 300; INCR K; DECR K; INCRBY K 9223372036854775807; INCRBY K x; DECRBY K 4; INCRBYFLOAT K 0.5; \
    APPEND K 0; SETRANGE K 2 ab; GETRANGE K 0 1; STRLEN K; TYPE K; EXPIRE K 200; EXPIRE K 400 GT; EXPIRE K -1; \
    PERSIST K; DEL K; DEL K L K; UNLINK L; EXISTS K L K; TOUCH K; MGET K L; MSET K 1 L 2; MSET K 1 L";

const AVAILABLE_COMMANDS: &str = "SET K 5; SET K text EX 100; SETEX K 100 4; MSET K 1 L 2; DEL K; DEL K L; INCR K; \
    DECRBY K 4; SADD K a b; SREM K a; HSET K f 1 g x; HMSET K f 2; HSET K f 1 g; HDEL K f; HINCRBY K f 2; HINCRBY K g 2; \
    RPUSH K a b; LPUSH K c; LPOP K; EXPIRE K 500; GET K; SCARD K; HGET K f; LRANGE K 0 -1; TYPE K";

async fn execute(connection: &mut RespConnection, command: &str) -> RespReply {
    connection
        .pipeline(&[split_args(command)])
        .await
        .unwrap_or_else(|| panic!("no reply to {command}"))
        .remove(0)
}

async fn error(connection: &mut RespConnection, command: &str) -> String {
    match execute(connection, command).await {
        RespReply::Error(text) => text,
        reply => panic!("{command} replied {reply:?}"),
    }
}

fn bulk(text: &str) -> RespReply {
    RespReply::Bulk(Some(text.to_owned().into()))
}

/// Sends random commands in pipelines to `prefix`, and one by one to `disk/`, whose replies are tested against Redis.
async fn compare_with_disk(world: &World, connection: &mut RespConnection, prefix: &str, commands: &str) {
    let commands: Vec<&str> = commands.split("; ").collect();
    let pick = |count: usize| world.rng.between(0, count as u64) as usize;
    for _ in 0..40 {
        let chosen: Vec<_> = (0..=pick(20)).map(|_| (commands[pick(commands.len())], pick(3))).collect();
        let on = |prefix: &str, (command, key): (&str, usize)| {
            let argument = |arg: &str| match arg {
                "K" => format!("{prefix}{key}"),
                "L" => format!("{prefix}{}", (key + 1) % 3),
                _ => arg.to_owned(),
            };
            command.split_whitespace().map(argument).collect::<Vec<_>>()
        };
        let pipeline: Vec<_> = chosen.iter().map(|command| on(prefix, *command)).collect();
        for (command, reply) in chosen.iter().zip(connection.pipeline(&pipeline).await.unwrap()) {
            let expected = connection.pipeline(&[on("disk/", *command)]).await.unwrap().remove(0);
            assert_eq!(reply, expected, "{command:?} in {chosen:?}");
        }
    }
}

async fn start_memory_tier(world: &Rc<World>) -> (Rc<RedisGateways>, RespConnection) {
    let client = world.start_cluster(3).await;
    client.set_class(b"mem/", "ephemeral", &["ttl=1h"]).await.unwrap();
    client.set_class(b"disk/", "persistent", &["ttl=1h"]).await.unwrap();
    let gateways = RedisGateways::new(world);
    let connection = gateways.connect(1).await.unwrap();
    (gateways, connection)
}

#[test]
#[ignore = "slow"]
fn memory_keys_reply_like_disk_keys() {
    for_seeds("memory_keys_reply_like_disk_keys", [1], |world| async move {
        let (gateways, mut connection) = start_memory_tier(&world).await;
        compare_with_disk(&world, &mut connection, "mem/", MEMORY_COMMANDS).await;

        // Commands that read and then write are atomic, and keep the time to live.
        execute(&mut connection, "PSETEX mem/log 100000 x").await;
        let expires = execute(&mut connection, "PEXPIRETIME mem/log").await;
        let append = async |n| {
            let mut connection = gateways.connect(n).await.unwrap();
            connection.pipeline(&vec![split_args("APPEND mem/log x"); 20]).await.unwrap();
        };
        join_all((0..3).map(append)).await;
        assert_eq!(execute(&mut connection, "STRLEN mem/log").await, RespReply::Integer(61));
        assert_eq!(execute(&mut connection, "PEXPIRETIME mem/log").await, expires);
        sleep(Duration::from_secs(101)).await;
        assert_eq!(execute(&mut connection, "TTL mem/log").await, RespReply::Integer(-2));
    });
}

#[test]
fn commands_that_span_tiers_work_or_name_the_prefix() {
    for_seeds("commands_that_span_tiers_work_or_name_the_prefix", [1], |world| async move {
        let (_gateways, mut connection) = start_memory_tier(&world).await;
        let connection = &mut connection;
        // More than one batch, in which the tier changes every few commands.
        let key = |n: usize| format!("{}{n}", if n.is_multiple_of(7) { "plain/" } else { "mem/" });
        let commands = (0..700).flat_map(|n| [format!("SET {} {n}", key(n)), format!("INCR {}", key(n))]);
        let replies =
            connection.pipeline(&commands.map(|line| split_args(&line)).collect::<Vec<_>>()).await.unwrap();
        let expected = (0..700).flat_map(|n| [RespReply::Status("OK".into()), RespReply::Integer(n + 1)]);
        assert_eq!(replies, expected.collect::<Vec<_>>());

        let values = RespReply::Array(Some(vec![bulk("2"), bulk("1"), RespReply::Bulk(None)]));
        assert_eq!(execute(connection, "MGET mem/1 plain/0 mem/none").await, values);
        assert_eq!(execute(connection, "DEL mem/1 plain/0 mem/none").await, RespReply::Integer(2));
        assert_eq!(execute(connection, "DBSIZE").await, RespReply::Integer(698));
        assert_eq!(execute(connection, "KEYS mem/699").await, RespReply::Array(Some(vec![bulk("mem/699")])));
        assert!(error(connection, "MSET mem/a 1 plain/a 1").await.contains("cannot mix"));
        for command in [
            "SADD mem/s a",
            "LLEN mem/s",
            "BLPOP mem/s 0",
            "WATCH mem/2",
            "RENAME plain/7 mem/x",
            "MSETNX mem/a 1",
        ] {
            let text = error(connection, command).await;
            assert!(text.contains("`mem/`") && text.contains("storage=disk"), "{command}: {text}");
        }
        execute(connection, "MULTI").await;
        execute(connection, "SET plain/a 1").await;
        assert!(error(connection, "SET mem/a 1").await.contains("`mem/`"));
        assert!(error(connection, "EXEC").await.starts_with("EXECABORT"));
        let script = ["EVAL", "return redis.call('incr', KEYS[1])", "1", "mem/2"].map(str::to_owned).to_vec();
        let refused = connection.pipeline(&[script]).await.unwrap().remove(0);
        assert!(matches!(&refused, RespReply::Error(text) if text.contains("`mem/`")), "{refused:?}");
        assert_eq!(execute(connection, "EXISTS mem/a plain/a mem/2").await, RespReply::Integer(1));

        assert_eq!(execute(connection, "FLUSHDB").await, RespReply::Status("OK".into()));
        assert_eq!(execute(connection, "DBSIZE").await, RespReply::Integer(0));
    });
}

#[test]
#[ignore = "slow"]
fn available_keys_reply_like_disk_keys_or_say_accepted() {
    for_seeds("available_keys_reply_like_disk_keys_or_say_accepted", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_cluster(3).await;
        client.set_class(b"cart/", "persistent", &["writes=available"]).await.unwrap();
        let gateways = RedisGateways::new(&world);
        let connection = &mut gateways.connect(2).await.unwrap();
        compare_with_disk(&world, connection, "cart/", AVAILABLE_COMMANDS).await;
        execute(connection, "SET a/first 1").await;
        for command in ["SET cart/x 1 NX", "APPEND cart/x 1", "ZADD cart/z 1 a", "FLUSHDB"] {
            assert!(error(connection, command).await.contains("available"), "{command}");
        }
        assert_eq!(execute(connection, "GET a/first").await, bulk("1"), "a refused FLUSHDB deletes nothing");

        let waiter = &mut gateways.connect(0).await.unwrap();
        let push = async {
            sleep(Duration::from_millis(200)).await;
            execute(connection, "RPUSH cart/queue job").await
        };
        let (popped, _) = tokio::join!(biased; execute(waiter, "BLPOP cart/queue 3"), push);
        assert_eq!(popped, RespReply::Array(Some(vec![bulk("cart/queue"), bulk("job")])));

        (0..2).for_each(|other| world.partition(2, other, true));
        let writes =
            ["INCRBY cart/n 5", "SADD cart/s a", "XADD cart/log * f v", "SET cart/v 1"].map(split_args);
        for reply in connection.pipeline(&writes).await.unwrap() {
            assert!(matches!(&reply, RespReply::Error(text) if text.starts_with("ACCEPTED ")), "{reply:?}");
        }
        // The second key needs a quorum, but the delete of the first will take effect.
        assert!(error(connection, "DEL cart/x a/first").await.starts_with("UNCERTAIN "));
        assert_eq!(execute(waiter, "INCRBY cart/n 2").await, RespReply::Integer(2));
        (0..2).for_each(|other| world.partition(2, other, false));
        while execute(waiter, "GET cart/v").await != bulk("1") {
            sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(execute(waiter, "GET cart/n").await, bulk("7"));
        assert_eq!(execute(waiter, "XLEN cart/log").await, RespReply::Integer(1));
    });
}

#[test]
fn available_writes_cannot_cut_off_a_consumer_group() {
    for_seeds("available_writes_cannot_cut_off_a_consumer_group", [1], |world| async move {
        world.services.borrow_mut().outbox = true;
        let client = world.start_single_node().await;
        let connection = &mut RedisGateways::new(&world).connect(0).await.unwrap();
        for command in ["XADD av/a 1 f v", "ZADD av/z 1 a", "XGROUP CREATE av/jobs g 0 MKSTREAM"] {
            execute(connection, command).await;
        }
        let set_available = || {
            let (class, options) = ("persistent".to_owned(), vec!["writes=available".to_owned()]);
            client.change_class_and_wait(ClassChange {
                prefix: "av/".into(),
                class,
                options,
                ..Default::default()
            })
        };
        let refusal = set_available().await.unwrap_err().cause().to_string();
        assert!(refusal.contains("the stream `av/jobs` has consumer groups"), "{refusal}");
        // A client whose user may not read the keys relies on the meta leader.
        let (class, options) = ("persistent".to_owned(), vec!["writes=available".to_owned()]);
        let unchecked = ClassChange { prefix: "av/".into(), class, options, ..Default::default() };
        let refusal = client.admin(Body::ClassChange(unchecked)).await.unwrap_err().cause().to_string();
        assert!(refusal.contains("a stream under this prefix has consumer groups"), "{refusal}");
        assert!(client.newest_map().await.unwrap().classes().is_empty());

        client.set_class(b"av/jobs", "persistent", &[]).await.unwrap();
        let warnings = set_available().await.unwrap().class.unwrap().warnings;
        assert!(
            warnings.iter().any(|warning| warning.contains("sorted sets such as `av/z`")),
            "{warnings:?}"
        );
        assert!(client.unset_class(b"av/jobs").await.is_err());
        assert_eq!(execute(connection, "XGROUP DESTROY av/jobs g").await, RespReply::Integer(1));
        client.unset_class(b"av/jobs").await.unwrap();
    });
}

//! `nomad clients` and `/v1/clients`: finding, limiting and disconnecting the clients of each protocol.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use futures_util::future::try_join_all;
use nodenomad_api::proto;
use nodenomad_client::Client;
use nodenomad_cmd::cluster::context_file::Context;
use nodenomad_cmd::cluster::session;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use serde_json::{Value, json};

use crate::operator::{cli, items};
use crate::support::process::commands::{fails, succeeds};
use crate::support::{Cluster, Http, TIMEOUT, escape, eventually, single_with, token};

const PROTOCOLS: [&str; 3] = ["native", "redis", "grpc"];

struct Redis(BufReader<TcpStream>);

impl Redis {
    /// Sends inline commands together, and returns the first line of each reply. It is empty once the connection has ended.
    fn pipeline(&mut self, commands: &[&str]) -> Vec<String> {
        let _ = self.0.get_mut().write_all(format!("{}\r\n", commands.join("\r\n")).as_bytes());
        let read = |_| {
            let mut line = String::new();
            let _ = self.0.read_line(&mut line);
            line.trim_end().to_owned()
        };
        commands.iter().map(read).collect()
    }

    fn ask(&mut self, command: &str) -> String {
        self.pipeline(&[command]).remove(0)
    }
}

enum Application {
    Native(Client),
    Redis(Redis),
    Grpc(Box<Http>),
}

impl Application {
    /// Creates a user, and connects as that user.
    async fn new(cluster: &Cluster, user: &str, protocol: &str) -> Application {
        succeeds(cluster, &format!("user add {user} --role writer"));
        match protocol {
            "native" => {
                let file = cluster.dir().join(format!("{user}.toml"));
                succeeds(cluster, &format!("user cert {user} --file {}", file.display()));
                let client = session::connect_to(&Context::read(&file).unwrap(), TIMEOUT).await;
                Application::Native(client.expect("the cluster responds"))
            }
            "redis" => Application::Redis(redis(cluster, user).await),
            _ => Application::Grpc(Box::new(Http::user(cluster, 0, user).await)),
        }
    }

    /// Reads a key that does not exist.
    async fn get(&mut self) -> Result<(), String> {
        match self {
            Application::Native(client) => {
                // The client retries a refusal, so only an operation that cannot wait fails.
                let result = client.with_timeout(Duration::from_millis(300)).get(b"app/1").await;
                result.map(drop).map_err(|error| error.cause().to_string())
            }
            Application::Redis(redis) => match redis.ask("GET app/1") {
                reply if reply == "$-1" => Ok(()),
                reply => Err(reply),
            },
            Application::Grpc(http) => {
                let request = proto::GetRequest { key: "app/1".into(), ..Default::default() };
                let result = http.call::<proto::GetResponse>("Kv/Get", &request).await;
                result.map(drop).map_err(|status| format!("{status:?}"))
            }
        }
    }

    /// Reads all keys under `logs/`, and receives next to nothing.
    async fn scan(&mut self) {
        match self {
            Application::Native(client) => {
                client.count(KeyRange::with_prefix(b"logs/").unwrap()).await.unwrap();
            }
            Application::Redis(redis) => assert_eq!(redis.ask("KEYS logs/*x"), "*0"),
            Application::Grpc(http) => {
                let range = Some(proto::KeyRange { prefix: "logs/".into(), ..Default::default() });
                http.call::<proto::CountResponse>("Kv/Count", &proto::CountRequest { range }).await.unwrap();
            }
        }
    }

    /// Sends requests until the rate limit refuses one, and returns the error.
    async fn refusal(&mut self) -> String {
        let mut error = String::new();
        eventually("a request is refused", async || {
            error = self.get().await.err().unwrap_or_default();
            error.contains("rate limit")
        })
        .await;
        error
    }
}

fn with_redis() -> Cluster {
    single_with("--redis 127.0.0.1:0")
}

async fn redis(cluster: &Cluster, user: &str) -> Redis {
    let (admin, mut address) = (Http::admin(cluster, 0).await, String::new());
    eventually("the node has reported its Redis address", async || {
        address = admin.get("/v1/nodes/n1").await.ok()["redis"].as_str().unwrap_or_default().to_owned();
        !address.is_empty()
    })
    .await;
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut redis = Redis(BufReader::new(stream));
    assert_eq!(redis.ask(&format!("AUTH {user} {}", token(cluster, user))), "+OK");
    redis
}

/// The user's heaviest client, or null.
async fn listed(http: &Http, user: &str) -> Value {
    let list = http.get("/v1/clients").await.ok();
    items(&list["clients"]).iter().find(|it| it["user"] == user).cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn among_twenty_clients_the_scanning_one_ranks_first_and_is_limited() {
    let cluster = with_redis();
    let (admin, mut loader) = (Http::admin(&cluster, 0).await, redis(&cluster, "admin").await);
    for first in 0..10 {
        let pairs: String = (0..200).map(|n| format!(" logs/{first}{n} 1")).collect();
        assert_eq!(loader.ask(&format!("MSET{pairs}")), "+OK");
    }
    let mut others = Vec::new();
    for n in 0..19 {
        others.push(Application::new(&cluster, &format!("app{n}"), PROTOCOLS[n % 3]).await);
    }
    for protocol in PROTOCOLS {
        let user = format!("scan-{protocol}");
        let mut scanner = Application::new(&cluster, &user, protocol).await;
        let mut list = Vec::new();
        // The writes above and the previous scanner count for a few more seconds.
        eventually("the scanner ranks first", async || {
            for other in &mut others {
                for _ in 0..10 {
                    let _ = other.get().await;
                }
            }
            scanner.scan().await;
            scanner.scan().await;
            list = items(&cli(&cluster, "clients")).to_vec();
            list.len() >= 20 && list[0]["user"] == user
        })
        .await;
        let (first, other) = (&list[0], list.iter().find(|it| it["user"] == "app1").unwrap());
        let seen = json!([first["protocol"], first["address"], first["prefix"], other["prefix"]]);
        assert_eq!(seen, json!([protocol, "127.0.0.1", "logs/", "app/"]));
        assert!(first["requests_per_s"].as_f64() < other["requests_per_s"].as_f64(), "{first} {other}");
        assert!(first["p99_us"].as_u64() > Some(0) && first["limit_per_s"].is_null(), "{first}");

        succeeds(&cluster, &format!("clients limit {user} 1 --for 1h"));
        assert!(succeeds(&cluster, "user ls").text().contains(" 1/s until "));
        let refusal = scanner.refusal().await;
        assert!(
            refusal
                .contains(&format!("limit of {user} is 1/s at each node, set by `nomad clients limit` for"))
        );
        let limited = listed(&admin, &user).await;
        assert!(limited["limit_per_s"] == 1 && limited["refused_per_s"].as_f64() > Some(0.0), "{limited}");
        for _ in 0..10 {
            assert_eq!(others[1].get().await, Ok(()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_limit_covers_all_protocols_until_it_expires_or_is_lifted() {
    let cluster = with_redis();
    let mut native = Application::new(&cluster, "ann", "native").await;
    let (rest, mut redis) = (Http::user(&cluster, 0, "ann").await, redis(&cluster, "ann").await);
    let listed_limit = || {
        let users = cli(&cluster, "user ls");
        items(&users).iter().find(|it| it["name"] == "ann").unwrap()["limit_per_s"].as_u64()
    };
    succeeds(&cluster, "clients limit ann 1/s");
    assert_eq!(listed_limit(), Some(1));
    // A pipeline that gets a token leaves a long debt.
    eventually("a pipeline is admitted", async || {
        redis.pipeline(&["GET a"; 200]).contains(&"$-1".to_owned())
    })
    .await;
    assert!(native.refusal().await.ends_with("set by `nomad clients limit`"));
    rest.get("/v1/whoami").await.problem(429, "rate_limited");
    let replies = redis.pipeline(&["SELECT 1", "WATCH a", "MULTI", "SET a 1", "EXEC", "PING", "PUBLISH a b"]);
    assert!(replies[4].contains("rate limit"), "{replies:?}");
    let codes = Vec::from_iter(replies.iter().map(|reply| reply.split(' ').next().unwrap()));
    assert_eq!(codes, ["+OK", "+OK", "+OK", "+QUEUED", "-EXECABORT", "+PONG", "-ERR"]);
    assert_eq!(redis.pipeline(&["MULTI", "SET a 1", "DISCARD"]), ["+OK", "+QUEUED", "+OK"]);
    // All requests of this connection were refused.
    assert_eq!(cli(&cluster, "clients disconnect ann --protocol rest")["closed"], 1);

    succeeds(&cluster, "clients limit ann none");
    assert_eq!(redis.ask("GET a"), "$-1");
    succeeds(&cluster, "clients limit ann 1 --for 1s");
    // Without the expiry, the debt would last for minutes.
    eventually("the limit has expired", async || redis.pipeline(&["GET a"; 200]) == ["$-1"; 200]).await;
    assert_eq!(redis.pipeline(&["GET a"; 200]), ["$-1"; 200]);
    assert_eq!(listed_limit(), None);
    assert!(cluster.nomad(&["audit"]).contains("limit ann to 1/s for 1 s"));

    succeeds(&cluster, "role add throttled --rate-limit 1");
    succeeds(&cluster, "user grant ann throttled");
    assert!(native.refusal().await.ends_with("set by the role throttled"));

    fails(&cluster, "clients limit nobody 5", 1);
    for mistake in ["limit ann 0", "limit ann none --for 1m", "disconnect ann --address 1.2.3.4:5"] {
        fails(&cluster, &format!("clients {mistake}"), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_paid_in_full_and_leases_survive_the_limit() {
    let cluster = with_redis();
    let Application::Native(native) = Application::new(&cluster, "ann", "native").await else {
        unreachable!()
    };
    let (rest, mut redis) = (Http::user(&cluster, 0, "ann").await, redis(&cluster, "ann").await);
    succeeds(&cluster, "class set cache/ ephemeral -y");
    let keys = Vec::from_iter((0..1000).map(|n| format!("cache/{n}")));
    // These writes share a few requests.
    try_join_all(keys.iter().map(|key| native.put(key.as_bytes(), "1"))).await.unwrap();
    let ann = listed(&Http::admin(&cluster, 0).await, "ann").await;
    assert!(ann["requests_per_s"].as_f64() >= Some(100.0), "{ann}");

    succeeds(&cluster, "clients limit ann 1");
    let transaction = [&["MULTI"][..], &["INCR n"; 200], &["EXEC"]].concat();
    assert_eq!(redis.pipeline(&transaction)[201], "*200");
    let hasty = native.with_timeout(Duration::from_millis(300));
    let measured = hasty.sizes(KeyRange::with_prefix(b"n").unwrap(), 0, &"/".into()).await;
    assert!(measured.is_err_and(|error| error.cause().to_string().contains("rate limit")));

    native.lock(b"job").await.unwrap().release().await.unwrap();
    native.register_key(b"workers/1", "here".into(), Duration::from_secs(60)).await.unwrap();
    for step in ["acquire", "renew"] {
        let lock = json!({"name": "job", "holder": "ann", "ttl_ms": 60_000});
        assert_eq!(rest.post(&format!("/v1/lock/{step}")).json(lock).await.ok()["held"], true);
    }
    rest.get("/v1/kv?key=n").await.problem(429, "rate_limited");
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_are_counted_and_a_disconnection_closes_only_the_selected_connections() {
    let cluster = with_redis();
    let mut native = Application::new(&cluster, "ann", "native").await;
    let (admin, rest) = (Http::admin(&cluster, 0).await, Http::user(&cluster, 0, "ann").await);
    let (mut blocked, mut other) = (redis(&cluster, "ann").await, redis(&cluster, "admin").await);
    blocked.0.get_mut().write_all(b"BLPOP queue 0\r\n").unwrap();
    let stream = rest.get("/v1/changes?prefix=app/").stream().await;
    let watches = async || {
        let list = admin.get("/v1/clients").await.ok();
        items(&list["clients"]).iter().map(|it| it["watches"].as_u64().unwrap()).sum::<u64>()
    };
    eventually("both watches are listed", async || watches().await == 2).await;

    let closed = |options: &str| cli(&cluster, &format!("clients disconnect ann {options}"))["closed"].take();
    assert_eq!(closed("--address 127.0.0.2"), 0);
    assert_eq!(closed("--protocol redis"), 1);
    assert_eq!((blocked.ask("PING"), other.ask("PING")), (String::new(), "+PONG".to_owned()));
    assert_eq!(closed("--protocol native --address 127.0.0.1"), 1);
    assert!(closed("--protocol rest").as_u64() >= Some(1));
    assert!(stream.finish().await.is_err());
    eventually("no watch is left", async || watches().await == 0).await;
    eventually("the native client has connected again", async || native.get().await.is_ok()).await;
    assert!(cluster.nomad(&["audit"]).contains("disconnect the clients of ann"));

    // The operator's own connection carries the response.
    admin.post("/v1/clients/disconnect").json(json!({"user": "admin", "protocol": "rest"})).await.ok();
    succeeds(&cluster, "clients disconnect admin");
    assert_eq!(other.ask("PING"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_user_sees_no_foreign_prefix_and_changes_nothing() {
    let mut cluster = Cluster::new(2);
    cluster.start_all_with_settings("m", &[("replicas", "1"), ("rebalance", "0"), ("balance_leaders", "0")]);
    succeeds(&cluster, "role add app read:app/");
    for user in ["ann --role monitor --role app", "bob --role writer", "eve --role writer"] {
        succeeds(&cluster, &format!("user add {user}"));
    }
    let admin = Http::admin(&cluster, 0).await;
    let (bob, eve) = (Http::user(&cluster, 0, "bob").await, Http::user(&cluster, 1, "eve").await);
    let read = async || {
        bob.get("/v1/kv?key=app/1").await.expect(404);
        eve.get(&format!("/v1/kv?key={}", escape("pay\u{1b}[2J\n/1"))).await.expect(404);
    };
    for node in 0..2 {
        let ann = Http::user(&cluster, node, "ann").await;
        read().await;
        assert_eq!(listed(&ann, "bob").await["prefix"], "app/", "gateway {node}");
        let hidden = listed(&ann, "eve").await;
        assert!(hidden["user"] == "eve" && hidden["prefix"].is_null(), "gateway {node}: {hidden}");
        ann.put("/v1/users/bob/limit").json(json!({"requests_per_s": 1})).await.problem(403, "forbidden");
        ann.post("/v1/clients/disconnect").json(json!({"user": "bob"})).await.problem(403, "forbidden");
    }
    bob.get("/v1/clients").await.problem(403, "forbidden");
    assert!(cluster.nomad(&["audit"]).contains("list the clients"));

    let file = cluster.dir().join("ann.toml");
    succeeds(&cluster, &format!("user cert ann --file {}", file.display()));
    let ann =
        session::connect_to(&Context::read(&file).unwrap(), TIMEOUT).await.expect("the cluster responds");
    read().await;
    let seen = [ann.clients(NodeId(1)).await.unwrap(), ann.clients(NodeId(2)).await.unwrap()].concat();
    let prefixes = Vec::from_iter(seen.iter().filter_map(|it| it.prefix.get(1..)));
    assert_eq!(prefixes, [b"app/"]);
    let table = cluster.nomad(&["clients"]);
    assert!(table.contains(r"pay\x1b[2J\n/") && !table.contains('\u{1b}'), "{table}");

    cluster.nodes[1].kill();
    bob.get("/v1/whoami").await.ok();
    let list = admin.get("/v1/clients").await.ok();
    assert_eq!(list["unknown"], json!(["n2"]), "{list}");
    assert!(items(&list["clients"]).iter().any(|it| it["user"] == "bob"), "{list}");
}

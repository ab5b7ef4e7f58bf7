//! The history of load, events, settings and backup runs in real clusters, mostly read through REST.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::setting_history::CHANGES_MAX;
use nodenomad_model::wire::{BackupRunKind, BackupRunState};
use nodenomad_net::wire::{
    BackupRequest, BackupsGet, ConfigSet, FailureCode, admin_request::Body, backup_request,
};
use serde_json::{Value, json};

use crate::support::Cluster;
use crate::support::commands::{eventually, fails, run, succeeds};

/// Calls the REST API of the first node.
struct Rest {
    node_file: std::path::PathBuf,
    token: String,
}

impl Rest {
    /// Adds a user with one role, and authenticates as that user.
    fn new(cluster: &Cluster, user: &str, role: &str) -> Rest {
        succeeds(cluster, &format!("user add {user} --role {role}"));
        let token = succeeds(cluster, &format!("user token {user} -o raw")).text().trim().to_owned();
        Rest { node_file: cluster.nodes[0].dir.join("node.json"), token }
    }

    fn call(&self, method: &str, path: &str) -> (u16, Value) {
        let node: Value = serde_json::from_slice(&std::fs::read(&self.node_file).unwrap()).unwrap();
        let (address, token) = (node["http"].as_str().unwrap(), &self.token);
        let mut stream = TcpStream::connect(address).unwrap();
        // The response to HTTP/1.0 is not chunked, and ends with the connection.
        let head =
            format!("{method} {path} HTTP/1.0\r\nhost: {address}\r\nauthorization: Bearer {token}\r\n");
        stream.write_all((head + "content-length: 0\r\n\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap())
    }

    fn get(&self, path: &str) -> Value {
        let (status, body) = self.call("GET", path);
        assert_eq!(status, 200, "{path}: {body}");
        body
    }

    fn events(&self, query: &str) -> Vec<Value> {
        self.get(&format!("/v1/events?{query}"))["events"].as_array().unwrap().clone()
    }
}

fn has_load(history: &Value, series: &str) -> bool {
    history["series"][series]
        .as_array()
        .unwrap()
        .iter()
        .any(|point| point.as_f64().is_some_and(|it| it > 0.0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_a_crash() {
    let mut cluster = Cluster::single();
    let rest = Rest::new(&cluster, "ann", "monitor");
    succeeds(&cluster, "kv put k v");
    succeeds(&cluster, "shard split s1 --at m");
    eventually(|| has_load(&rest.get("/v1/history?span=5m"), "write_p99_ms"));
    eventually(|| !rest.events("kind=shard.split").is_empty());
    let recent = rest.get("/v1/history?span=5m");
    let last = recent["reporting"].as_array().unwrap().iter().rposition(|nodes| nodes == 1).unwrap() as u64;
    let end_ms = recent["start_ms"].as_u64().unwrap() + last * recent["step_ms"].as_u64().unwrap();
    let path = format!("/v1/history?node=n1&span=5m&end_ms={end_ms}");
    let (load, splits) = (rest.get(&path), rest.events("kind=shard.split"));
    assert!(has_load(&load, "writes_per_s") && has_load(&load, "memory_bytes"), "{load}");
    assert_eq!(load["series"]["writes_per_s"][0], Value::Null, "the node did not exist yet");
    assert_eq!((splits.len(), &splits[0]["user"]), (1, &json!("admin")));

    cluster.nodes[0].kill();
    cluster.nodes[0].restart();
    assert_eq!((rest.get(&path), rest.events("kind=shard.split")), (load, splits));
    assert!(has_load(&rest.get("/v1/history?span=1y"), "writes_per_s"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_node_is_a_gap_and_an_alert() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    let rest = Rest::new(&cluster, "ann", "monitor");
    eventually(|| rest.get("/v1/history?span=5m")["reporting"].as_array().unwrap().contains(&json!(3)));
    let alert =
        || rest.events("kind=alert&node=n3").into_iter().find(|it| it["text"] == "n3 is not responding");
    cluster.nodes[2].kill();
    eventually(|| alert().is_some_and(|event| event["alert"]["end_ms"].is_null()));
    let of_dead = rest.get("/v1/history?span=5m&node=n3");
    assert_eq!(of_dead["missing"][0]["node"], "n3");
    assert!(of_dead["series"]["memory_bytes"].as_array().unwrap().iter().all(Value::is_null), "{of_dead}");

    cluster.nodes[2].restart();
    eventually(|| alert().is_some_and(|event| event["alert"]["end_ms"].is_u64()));
    // The alert ends when n3 reaches the meta leader. The gateway has its own connection to n3.
    let mut of_restarted = Value::Null;
    eventually(|| {
        of_restarted = rest.get("/v1/history?span=5m&node=n3");
        of_restarted["missing"] == json!([])
    });
    assert!(has_load(&of_restarted, "memory_bytes"), "{of_restarted}");

    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let without_quorum = rest.get("/v1/history?span=5m");
    assert!(has_load(&without_quorum, "memory_bytes"), "{without_quorum}");
    assert_eq!(without_quorum["missing"].as_array().unwrap().len(), 2);
    let is_open_failure =
        |it: &Value| it["alert"]["severity"] == "failure" && it["alert"]["end_ms"].is_null();
    eventually(|| rest.events("kind=alert").iter().any(is_open_failure));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn migration_and_its_undo_name_their_users() {
    let mut cluster = Cluster::new(4);
    cluster.start_all_with_settings("", &[("rebalance", "0")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    let rest = Rest::new(&cluster, "ann", "operator");
    let map = client.newest_map().await.unwrap();
    let replicas = &map.shard(ShardId(1)).unwrap().replicas;
    let free = map.members().map(|(node, _)| node).find(|node| replicas.iter().all(|it| it.node != *node));
    succeeds(&cluster, &format!("migrate --shard s1 --from {} --to {}", replicas[0].node, free.unwrap()));
    eventually(|| !rest.events("kind=migration").is_empty());
    let id = rest.events("kind=migration")[0]["migration"].as_str().unwrap().to_owned();
    let (status, undone) = rest.call("POST", &format!("/v1/migrations/{id}/undo"));
    assert!(status < 300, "{undone}");

    eventually(|| rest.events("shard=s1&kind=migration").len() >= 4);
    let events = rest.events("shard=s1&kind=migration");
    let summary: Vec<Value> =
        events.iter().rev().map(|event| json!([event["kind"], event["user"]])).collect();
    let expected = json!([
        ["migration.started", "admin"],
        ["migration.finished", null],
        ["migration.undone", "ann"],
        ["migration.finished", null]
    ]);
    assert_eq!(json!(summary), expected, "four nodes have recorded each event");

    let (mut paged, mut page) = (Vec::new(), String::new());
    loop {
        let response = rest.get(&format!("/v1/events?shard=s1&kind=migration&limit=1{page}"));
        paged.extend(response["events"].as_array().unwrap().clone());
        let Some(next) = response["next"].as_str() else { break };
        page = format!("&page={next}");
    }
    assert_eq!(paged, events);
}

async fn set_rebalance(client: &Client, value: Option<&str>, expected: Option<u64>) -> Result<u64, Error> {
    let (name, reset, value) = ("rebalance".to_owned(), value.is_none(), value.unwrap_or("").to_owned());
    let reply = client.admin(Body::ConfigSet(ConfigSet { name, value, reset, expected_stamp: expected }));
    Ok(reply.await?.config.unwrap().settings[0].stamp)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn setting_history_is_bounded_and_names_the_user() {
    let cluster = Cluster::single();
    let (client, rest) = (cluster.client().await, Rest::new(&cluster, "ann", "operator"));
    succeeds(&cluster, "config set retention_ms 10m");
    assert!(rest.call("DELETE", "/v1/config/retention_ms").0 < 300);
    let changes = succeeds(&cluster, "config history retention_ms -o json").json();
    let summary = |change: &Value| json!([change["old"], change["new"], change["user"]]);
    let expected = [json!(["10m", null, "ann"]), json!([null, "10m", "admin"])];
    assert_eq!(changes.as_array().unwrap().iter().map(summary).collect::<Vec<_>>(), expected);
    assert!(succeeds(&cluster, "config history").text().contains("retention_ms"));
    fails(&cluster, "config history no_such_setting", 2);

    let mut stamp = 0;
    for n in 0..CHANGES_MAX + 10 {
        stamp = set_rebalance(&client, Some(["0", "1"][n % 2]), None).await.unwrap();
    }
    let history = rest.get("/v1/config/history");
    let changes = history["changes"].as_array().unwrap();
    assert_eq!((changes.len(), &changes[0]["ts"]), (CHANGES_MAX, &json!(stamp.to_string())));
    assert_eq!(summary(&changes[CHANGES_MAX - 1]), expected[0], "the last change of a setting is kept");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditional_change_of_a_setting_notices_every_other_change() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    let set = set_rebalance(&client, Some("0"), Some(0)).await.unwrap();
    let reset = set_rebalance(&client, None, Some(set)).await.unwrap();
    for stale in [0, set] {
        let error = set_rebalance(&client, Some("0"), Some(stale)).await.unwrap_err();
        assert!(
            matches!(error.cause(), Cause::Failure { code: FailureCode::FailureConflict, .. }),
            "{error:?}"
        );
    }
    let config = client.config().await.unwrap();
    let setting = config.settings.iter().find(|setting| setting.name == "rebalance").unwrap();
    assert_eq!((&setting.value, setting.stamp, config.changes.len()), (&None, reset, 2));
    set_rebalance(&client, Some("0"), Some(reset)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_restores_report_their_runs() {
    let cluster = Cluster::single();
    let location = cluster.dir().join("backups").display().to_string();
    succeeds(&cluster, "kv put a/k v");
    succeeds(&cluster, &format!("backup now {location}"));
    succeeds(&cluster, &format!("restore {location} --prefix a/ --as b/"));
    let request = Body::Backup(BackupRequest { body: Some(backup_request::Body::Get(BackupsGet {})) });
    let runs = cluster.client().await.admin(request).await.unwrap().backup.unwrap().runs;
    let summary: Vec<_> = runs.iter().map(|run| (run.kind(), run.state(), &*run.user, &*run.place)).collect();
    let done = |kind| (kind, BackupRunState::RunDone, "admin", location.as_str());
    assert_eq!(summary, [done(BackupRunKind::RunBackup), done(BackupRunKind::RunRestore)]);
    assert_eq!(runs[1].keys, 1);
}

#[test]
fn malformed_queries_are_rejected() {
    let cluster = Cluster::single();
    let (monitor, reader) = (Rest::new(&cluster, "ann", "monitor"), Rest::new(&cluster, "bob", "reader"));
    for (path, status) in [
        ("history?series=nothing", 400),
        ("history?shard=s1&series=cpu_cores", 400),
        ("history?span=401d", 400),
        ("history?span=0s", 400),
        ("history?points=501", 400),
        ("history?node=n1&shard=s1", 400),
        ("history?node=n9", 404),
        ("history?end_ms=18446744073709551615", 400),
        ("events?limit=1001", 400),
        ("events?page=x", 400),
        ("events?shard=n1", 400),
        ("config/history?name=nothing", 404),
    ] {
        assert_eq!(monitor.call("GET", &format!("/v1/{path}")).0, status, "{path}");
    }
    for path in ["/v1/history", "/v1/events", "/v1/config/history"] {
        assert_eq!((monitor.call("GET", path).0, reader.call("GET", path).0), (200, 403), "{path}");
    }
}

/// The kind, the user and the text of each event that the command lists.
fn listed(cluster: &Cluster, options: &str) -> Vec<String> {
    let events = succeeds(cluster, &format!("events {options} -o json")).json();
    let line = |it: &Value| ["kind", "user", "text"].map(|name| it[name].as_str().unwrap_or("-")).join(" ");
    events.as_array().unwrap().iter().map(line).collect()
}

#[test]
fn events_name_restarts_settings_and_their_users_without_a_quorum() {
    let mut cluster = Cluster::start(2, "");
    cluster.wait_until_healthy();
    succeeds(&cluster, "config set slow_ms 5ms");
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();
    eventually(|| listed(&cluster, "--since 1h --node n1").iter().any(|it| it.contains("n1 restarted")));
    eventually(|| {
        let top = run(&cluster, "top --once --screen activity");
        top.text().contains("n1 restarted") && top.text().contains("slow_ms changed")
    });

    cluster.nodes[1].kill();
    let change = "setting.changed admin slow_ms changed to 5ms (was the default)";
    assert!(listed(&cluster, "--user admin").contains(&change.to_owned()));
    assert_eq!(listed(&cluster, "--kind setting -n 1"), [change]);
    assert!(listed(&cluster, "--kind audit").iter().any(|it| it.starts_with("audit.change - join as n2")));
    assert!(listed(&cluster, "--kind setting --until 1h").is_empty());
    for mistake in ["--kind settings", "--since yesterday", "--since 1h --until 2h", "--until 1h --follow"] {
        fails(&cluster, &format!("events {mistake}"), 2);
    }
}

#[test]
fn followed_events_are_printed_once_until_the_reader_exits() {
    let cluster = Cluster::single();
    let mut command = cluster.command(&["events", "--follow", "--kind", "setting", "-n", "1", "-o", "raw"]);
    succeeds(&cluster, "config set slow_ms 4ms");
    succeeds(&cluster, "config set slow_ms 5ms");
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut printed = vec![lines.next().unwrap().unwrap()];
    for value in ["6ms", "7ms"] {
        succeeds(&cluster, &format!("config set slow_ms {value}"));
        printed.push(lines.next().unwrap().unwrap());
    }
    drop(lines);
    assert!(child.wait().unwrap().success(), "the command ends with its reader");
    let values: Vec<&str> = printed.iter().map(|line| line.split(' ').nth(3).unwrap()).collect();
    assert_eq!(values, ["5ms", "6ms", "7ms"]);
}

/// Puts the word `planted` into keys, values, a shard's bound, a class, a job, a backup location and the node's log.
fn plant_secrets(cluster: &Cluster) {
    for line in [
        "config set slow_ms 0",
        "kv put plantedkey plantedvalue",
        "kv put plantedjob1 plantedvalue",
        "shard split s1 --at plantedbound",
        "class set plantedclass ephemeral",
        "class set planted`class persistent ttl=1h",
        "kv del --prefix plantedjob --yes",
        &format!("backup now {}", cluster.dir().join("plantedplace").display()),
    ] {
        succeeds(cluster, line);
    }
    let all = succeeds(cluster, "events -o json").json().to_string();
    assert!(["plantedclass", "plantedjob", "plantedplace"].iter().all(|it| all.contains(it)), "{all}");
    assert!(cluster.logs().contains("plantedclass"));
}

#[test]
fn neither_a_bundle_nor_the_events_of_a_monitor_have_keys_or_credentials() {
    let cluster = Cluster::single();
    let (monitor, admin) = (Rest::new(&cluster, "ann", "monitor"), Rest::new(&cluster, "bob", "admin"));
    plant_secrets(&cluster);
    eventually(|| monitor.events("kind=shard.split").len() > 1);
    let seen = json!(monitor.events("limit=1000")).to_string();
    assert!(seen.contains("slow_ms changed") && !seen.contains("planted"), "{seen}");
    assert!(
        monitor.events("kind=audit").is_empty() && !admin.events("kind=audit.change&user=admin").is_empty()
    );

    let file = cluster.dir().join("bundle.tar.gz");
    succeeds(&cluster, &format!("debug bundle --file {}", file.display()));
    let content =
        String::from_utf8(Command::new("tar").arg("-xzOf").arg(file).output().unwrap().stdout).unwrap();
    for part in [
        "\"topic\"",
        "key_order",
        "set the class of [removed]",
        "undo_window_ms",
        "nodenomad_",
        "prefix=[removed]",
    ] {
        assert!(content.contains(part), "{part} is missing");
    }
    let secrets = ["planted", &monitor.token, &admin.token, "PRIVATE KEY"];
    let leaks: Vec<&str> =
        content.lines().filter(|line| secrets.iter().any(|it| line.contains(it))).collect();
    assert!(leaks.is_empty(), "{leaks:#?}");
}

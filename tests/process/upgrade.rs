//! Upgrades: the data of every earlier release opens whole, and release 0.5.0 upgrades and rolls back node by node.
//!
//! `tests/version-1/` has small data directories that the release with cluster version 1 left when it was
//! killed. Each comes with the output of `nomad range --prefix / -o jsonl` from just before. The ignored
//! tests need the released executables and larger data directories. `NODENOMAD_RELEASES` names the folder that has
//! them, with one subfolder for each cluster version. `tests/tools/releases.py DIR` fills such a folder: it builds
//! each release from its commit, and records the data that these tests expect.

mod full_stop;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, UNIX_EPOCH};

use crate::redis::RespConnection;
use crate::support::commands::{eventually, run, succeeds};
use crate::support::writers::{Writers, verify};
use crate::support::{Cluster, LOAD_LOCK, NOMAD, Node, free_port};
use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_cmd::cluster::context_file::Context;
use nodenomad_cmd::cluster::session;
use nodenomad_model::version::SUPPORTED;
use serde_json::{Value, json};

/// The number of writes that must succeed between two steps.
const WRITES: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);
/// The default of the class option `offline_max` in the releases.
const OFFLINE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The release that upgrades node by node, numbered by its highest cluster version.
const PREVIOUS: u32 = SUPPORTED.lowest.0;

/// The path of a file of the released executables and data.
pub fn released(name: &str) -> PathBuf {
    let folder =
        std::env::var_os("NODENOMAD_RELEASES").expect("NODENOMAD_RELEASES names the folder of the releases");
    Path::new(&folder).join(name)
}

pub fn shell(command: &str, args: &[&Path]) -> Vec<u8> {
    let output = Command::new("sh").args(["-c", command, "sh"]).args(args).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Parses rows that were printed as JSON lines.
fn rows(jsonl: &[u8]) -> Vec<Value> {
    let lines = jsonl.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_slice(line).unwrap()).collect()
}

/// Asserts that every old field is still present and unchanged. New fields are allowed.
fn assert_rows_unchanged(now: &[Value], before: &[Value]) {
    assert_eq!(now.len(), before.len());
    for (now, before) in now.iter().zip(before) {
        for (name, value) in before.as_object().unwrap() {
            assert!(now.get(name) == Some(value), "{name} of {} has changed", before["key"]);
        }
    }
}

/// Asserts that the followers have the same contents as the leaders, which serve the reads.
fn assert_equal_digests(cluster: &Cluster) {
    let mut context = Context::read(&cluster.context()).unwrap();
    context.endpoints = vec![cluster.quic(0)];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = session::connect_to(&context, TIMEOUT).await.expect("the cluster responds");
        cluster.wait_for_equal_digests(&client, TIMEOUT).await;
    });
}

/// Waits until `nomad upgrade` reports this state, and returns the cluster version.
fn version_in_state(cluster: &Cluster, state: &str) -> Value {
    let mut report = Value::Null;
    eventually(|| {
        report = succeeds(cluster, "upgrade -o json").json();
        report["state"] == state
    });
    report["version"].take()
}

/// Asserts that node `n` serves the rows under `prefix`.
fn assert_serves(cluster: &Cluster, n: usize, prefix: &str, before: &[Value]) {
    let all = succeeds(cluster, &format!("range --prefix {prefix} -o jsonl -e {}", cluster.quic(n)));
    assert_rows_unchanged(&all.lines(), before);
}

/// Starts all nodes of an unpacked cluster, and raises it to this program's version. Checks the rows under `prefix` and the
/// digests before that, afterwards, and after all nodes were killed.
fn assert_data_survives_upgrade(cluster: &mut Cluster, prefix: &str, before: &[Value]) {
    let assert_all_rows = |cluster: &Cluster| {
        assert_serves(cluster, 0, prefix, before);
        assert_equal_digests(cluster);
    };
    cluster.restart_all();
    assert_all_rows(cluster);
    assert_eq!(version_in_state(cluster, "ready"), PREVIOUS);
    for (subcommand, version, state) in
        [("hold", PREVIOUS, "held"), ("finish", SUPPORTED.highest.0, "newest")]
    {
        let output = succeeds(cluster, &format!("upgrade {subcommand} -o json")).json();
        assert_eq!((&output["version"], &output["state"]), (&json!(version), &json!(state)), "{output}");
        assert_eq!(output["nodes"].as_array().unwrap().len(), cluster.nodes.len());
    }
    // A shutdown flushes the rows that were only in the log.
    stop_all(cluster);
    cluster.restart_all();
    assert_all_rows(cluster);
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.restart_all();
    assert_all_rows(cluster);
    succeeds(cluster, "kv put after upgrade");
    assert_eq!(succeeds(cluster, "kv get after").text(), "upgrade");
}

/// Starts two nodes of an unpacked cluster, which must serve all rows and accept writes, and then the third.
fn assert_a_majority_suffices(mut cluster: Cluster, prefix: &str, before: &[Value]) {
    let third = cluster.nodes.pop().unwrap();
    cluster.restart_all();
    assert_serves(&cluster, 0, prefix, before);
    succeeds(&cluster, "kv put two of-three");
    assert_eq!(version_in_state(&cluster, "lacking"), PREVIOUS);
    cluster.nodes.push(third);
    cluster.restart_all();
    assert_serves(&cluster, 2, prefix, before);
    assert_equal_digests(&cluster);
    assert_eq!(version_in_state(&cluster, "ready"), PREVIOUS);
}

fn stop_all(cluster: &mut Cluster) {
    cluster.nodes.iter().filter(|node| node.is_running()).for_each(Node::request_stop);
    for node in cluster.nodes.iter_mut().filter(|node| node.is_running()) {
        assert_eq!(node.wait_for_exit(), Some(0));
    }
}

/// Checks both archives of release 1. `unpack` takes an archive's name and its number of nodes, and returns the stopped
/// cluster with its rows.
fn assert_one_and_three_nodes_keep_all_data(unpack: impl Fn(&str, usize) -> (Cluster, Vec<Value>)) {
    for (name, count) in [("one", 1), ("three", 3)] {
        let (mut cluster, before) = unpack(name, count);
        assert_data_survives_upgrade(&mut cluster, "/", &before);
    }
    let (cluster, before) = unpack("three", 3);
    assert_a_majority_suffices(cluster, "/", &before);
}

#[test]
fn directories_of_version_1_keep_all_data() {
    assert_one_and_three_nodes_keep_all_data(|name, count| {
        let cluster = Cluster::from_version_1(name, count);
        let before = rows(&std::fs::read(cluster.dir().join("range.jsonl")).unwrap());
        assert_eq!(before.len(), 7);
        (cluster, before)
    });
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn directories_of_release_1_keep_all_data() {
    let released = released("1");
    assert_one_and_three_nodes_keep_all_data(|name, count| {
        let cluster = Cluster::new(count);
        shell("tar -xJf $1 -C $2", &[&released.join(format!("{name}.tar.xz")), cluster.dir()]);
        let unpacked = cluster.dir().join(name);
        match count {
            1 => std::fs::rename(unpacked, &cluster.nodes[0].dir).unwrap(),
            _ => cluster.nodes.iter().for_each(|node| {
                std::fs::rename(unpacked.join(node.dir.file_name().unwrap()), &node.dir).unwrap();
            }),
        }
        let before = rows(&shell("xz -dc $1", &[&released.join(format!("{name}.jsonl.xz"))]));
        assert!(before.len() > 5000);
        (cluster, before)
    });
}

/// The stopped cluster of release 2 or later, with its backups and a restricted user's context.
fn cluster_of_release(release: u32) -> Cluster {
    let mut cluster = Cluster::new(3);
    shell("tar -xJf $1 -C $2", &[&released(&format!("{release}/three.tar.xz")), cluster.dir()]);
    if release >= 3 {
        cluster.nodes[2].env.push(("NODENOMAD_ENCRYPTION_KEY_COMMAND", format!("printf %064d {release}")));
    }
    cluster
}

/// What the cluster of a release contained when it was killed.
fn recorded_contents(release: u32) -> Value {
    serde_json::from_slice(&shell("xz -dc $1", &[&released(&format!("{release}/contents.json.xz"))])).unwrap()
}

/// The Redis keys of a release's cluster, as that release reads them.
fn redis_contents_in_release(release: u32, recorded: &Value) -> Vec<String> {
    let mut reference = cluster_of_release(release);
    let old = released_program(&reference, release);
    reference.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    redis_contents(&mut reference, recorded)
}

/// Starts the cluster, reads every Redis key of `recorded` completely, checks its type and length, and stops
/// the cluster.
fn redis_contents(cluster: &mut Cluster, recorded: &Value) -> Vec<String> {
    let port = free_port();
    cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{port}"), "--redis-user", "admin"]);
    let mut redis = RespConnection::open(port);
    let mut replies = Vec::new();
    for (name, facts) in recorded.as_object().unwrap() {
        let (database, key) = name.split_once(' ').unwrap();
        let (kind, length) = (facts[0].as_str().unwrap(), &facts[1]);
        assert_eq!(redis.request(&format!("SELECT {database}")), r"+OK\r\n");
        // The keys with a TTL expire some day. The comparison with the released program still covers them.
        let has_ttl = facts[3] == true;
        let reply = redis.request(&match kind {
            "string" => format!("GET {key}"),
            "hash" => format!("HVALS {key}"),
            "list" => format!("LRANGE {key} 0 -1"),
            "set" => format!("SMEMBERS {key}"),
            "zset" => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            "stream" => format!("XRANGE {key} - +"),
            other => panic!("{name} has the unknown type {other}"),
        });
        if !has_ttl {
            assert_eq!(redis.request(&format!("TYPE {key}")), format!(r"+{kind}\r\n"), "{name}");
            assert!(
                reply[1..].starts_with(&format!(r"{length}\r\n")),
                "{name} does not have {length} elements"
            );
        }
        replies.extend([reply, redis.request(&format!("PEXPIRETIME {key}"))]);
        replies.extend((kind == "hash").then(|| redis.request(&format!("HKEYS {key}"))));
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    replies
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn directories_and_backups_of_release_2_keep_all_data() {
    let recorded = recorded_contents(2);
    let expected = redis_contents_in_release(2, &recorded["redis"]);
    let before = recorded["rows"].as_array().unwrap();
    assert_a_majority_suffices(cluster_of_release(2), "/", before);

    let mut cluster = cluster_of_release(2);
    assert!(redis_contents(&mut cluster, &recorded["redis"]) == expected, "the Redis keys differ");
    assert_data_survives_upgrade(&mut cluster, "/", before);
    let backups = cluster.dir().join("backup").display().to_string();
    let ann = cluster.dir().join("ann.toml");
    let as_ann = |args: &[&str]| Command::new(NOMAD).args(args).arg("-c").arg(&ann).output().unwrap();
    assert_eq!(as_ann(&["kv", "get", "/k/0"]).stdout, b"-5");
    assert_eq!(as_ann(&["kv", "put", "/k/0", "1"]).status.code(), Some(4));

    assert!(succeeds(&cluster, &format!("backup check {backups}")).err.contains("may lack keys"));
    succeeds(&cluster, &format!("restore {backups} --prefix / --as restored/"));
    let values = |rows: &[Value]| rows.iter().map(|row| row["value"].clone()).collect::<Vec<_>>();
    assert!(values(&succeeds(&cluster, "range --prefix restored/ -o jsonl").lines()) == values(before));
    let next = succeeds(&cluster, &format!("backup now {backups} -o json")).json();
    assert_eq!(
        (&next["may_lack_keys"], &next["written_bytes"]),
        (&json!(false), &next["stored_bytes"]),
        "{next}"
    );

    cluster.nodes.iter_mut().for_each(Node::kill);
    assert!(
        redis_contents(&mut cluster, &recorded["redis"]) == expected,
        "Redis keys differ after the upgrade"
    );
}

/// Asserts that the recorded commands print what they printed in the release.
fn assert_same_outputs(cluster: &Cluster, recorded: &Value) {
    for command in recorded["commands"].as_array().unwrap() {
        let args: Vec<&str> =
            command[0].as_array().unwrap().iter().map(|arg| arg.as_str().unwrap()).collect();
        assert!(cluster.nomad(&args) == command[1], "the output of {args:?} has changed");
    }
}

/// Encodes a recorded Redis reply as [`RespConnection::request`] returns it.
fn resp(reply: &Value) -> String {
    match reply {
        Value::String(text) => format!(r"${}\r\n{text}\r\n", text.len()),
        Value::Array(items) => format!(r"*{}\r\n{}", items.len(), items.iter().map(resp).collect::<String>()),
        number => format!(r":{number}\r\n"),
    }
}

/// Restarts the cluster with a Redis gateway, and checks all that release 3 or later recorded.
fn assert_recorded_contents(cluster: &mut Cluster, recorded: &Value, counter: &str) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    let port = free_port();
    cluster.nodes[0].env.push(("NODENOMAD_REDIS", format!("127.0.0.1:{port}")));
    cluster.nodes[0].env.push(("NODENOMAD_REDIS_USER", "admin".to_owned()));
    cluster.restart_all();
    cluster.nodes[0].env.clear();
    let all = succeeds(cluster, "range --prefix /k/ -o jsonl").lines();
    let values =
        |rows: &[Value]| rows.iter().map(|row| json!([row["key"], row["value"]])).collect::<Vec<_>>();
    assert!(values(&all) == values(recorded["rows"].as_array().unwrap()));
    eventually(|| run(cluster, "kv get /cart/n").text() == counter);
    assert_same_outputs(cluster, recorded);
    let mut redis = RespConnection::open(port);
    for command in recorded["redis_commands"].as_array().unwrap() {
        let args: Vec<&str> =
            command[0].as_array().unwrap().iter().map(|arg| arg.as_str().unwrap()).collect();
        assert_eq!(redis.request(&args.join(" ")), resp(&command[1]), "{args:?}");
    }
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn directories_and_backups_of_release_3_keep_all_data() {
    assert_directories_and_backups_keep_all_data(3);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn directories_and_backups_of_release_4_keep_all_data() {
    assert_directories_and_backups_keep_all_data(4);
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn directories_and_backups_of_release_5_keep_all_data() {
    assert_directories_and_backups_keep_all_data(5);
}

/// Starts the cluster, and lets the recorded write in its outbox take effect. Once the archive is older than
/// `offline_max`, that write becomes a dead letter, which an operator must apply.
fn deliver_outbox(cluster: &mut Cluster) {
    cluster.restart_all();
    let list = || succeeds(cluster, "outbox ls -o json").json();
    eventually(|| {
        let listed = list();
        listed["lanes"] == json!([]) && listed["unreachable_nodes"] == json!([])
    });
    for letter in list()["dead_letters"].as_array().unwrap() {
        let accepted = UNIX_EPOCH + Duration::from_millis(letter["accepted_ms"].as_u64().unwrap());
        // `offline_max` counts from the node's last contact, which was shortly before it accepted the write.
        let offline = accepted.elapsed().unwrap() + Duration::from_secs(600);
        assert!(letter["reason"] == "expired" && offline > OFFLINE_MAX, "{letter}");
        succeeds(cluster, &format!("outbox apply {}", letter["number"]));
    }
}

fn assert_directories_and_backups_keep_all_data(release: u32) {
    let recorded = recorded_contents(release);
    let expected = redis_contents_in_release(release, &recorded["redis"]);
    let before = recorded["rows"].as_array().unwrap();
    assert_a_majority_suffices(cluster_of_release(release), "/k/", before);

    let mut cluster = cluster_of_release(release);
    assert!(redis_contents(&mut cluster, &recorded["redis"]) == expected, "the Redis keys differ");
    // In releases 3 and 4, the outbox of n1 holds an increment that the backup lacks.
    let counter = if release <= 4 { "2" } else { "1" };
    deliver_outbox(&mut cluster);
    assert_recorded_contents(&mut cluster, &recorded, counter);
    let ann = cluster.dir().join("ann.toml");
    let as_ann = |args: &[&str]| Command::new(NOMAD).args(args).arg("-c").arg(&ann).output().unwrap();
    assert_eq!(as_ann(&["kv", "get", "/k/0"]).stdout, b"-5");
    assert_eq!(as_ann(&["kv", "put", "/k/0", "1"]).status.code(), Some(4));

    // Release 0.5.0 opens the directories that this program has used, and finds its version in the metadata.
    let previous = released_program(&cluster, PREVIOUS);
    run_everywhere(&mut cluster, Some(&previous));
    assert_recorded_contents(&mut cluster, &recorded, counter);
    assert_eq!(succeeds(&cluster, "upgrade -o json").json()["version"], PREVIOUS);
    cluster.nodes.iter_mut().for_each(Node::kill);

    run_everywhere(&mut cluster, None);
    assert_data_survives_upgrade(&mut cluster, "/k/", before);
    assert_recorded_contents(&mut cluster, &recorded, counter);
    cluster.nodes.iter_mut().for_each(Node::kill);
    assert!(
        redis_contents(&mut cluster, &recorded["redis"]) == expected,
        "the Redis keys differ after the upgrade"
    );

    let mut restored = Cluster::single();
    succeeds(&restored, &format!("restore {}", cluster.dir().join("backup").display()));
    eventually(|| succeeds(&restored, "range --prefix /ages/ -o jsonl").lines().len() == 9);
    assert_recorded_contents(&mut restored, &recorded, "1");
}

/// Increments a counter with the cluster's command line until `stop` is closed. No increment may fail, be lost or be
/// repeated. Returns their number.
fn increment_until(cluster: &Cluster, stop: mpsc::Receiver<()>) -> std::thread::JoinHandle<u64> {
    let mut increment = cluster.command(&["kv", "incr", "counter", "-o", "raw", "--timeout", "30s"]);
    std::thread::spawn(move || {
        let mut count = 0;
        while stop.try_recv() == Err(TryRecvError::Empty) {
            count += 1;
            let output = increment.output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), count.to_string(), "{output:?}");
        }
        count
    })
}

/// Upgrades a cluster from the released program to this one, downgrades it, and upgrades it again, one node at a time,
/// while clients of both releases write. Then finishes the upgrade, after which the released program refuses to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_rolling_upgrade_from_release_5_loses_and_refuses_no_write() {
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster, PREVIOUS);
    run_everywhere(&mut cluster, Some(&old));
    cluster.start_all("m");
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    let writers = Writers::start(&client, 4);
    let (running, stop) = mpsc::channel();
    let increments = increment_until(&cluster, stop);
    for (pass, program) in [None, Some(old.clone()), None].into_iter().enumerate() {
        for n in 0..3 {
            writers.wait_for(WRITES, TIMEOUT).await;
            assert_eq!(cluster.nodes[n].terminate(), Some(0));
            cluster.nodes[n].program.clone_from(&program);
            writers.wait_for(WRITES, TIMEOUT).await;
            cluster.nodes[n].restart();
            // Status reports and admin changes work in each mix of releases, and leave nothing that prevents a rollback.
            eventually(|| run(&cluster, "status").code == 0);
            succeeds(&cluster, &format!("config set retention_ms {}m", 6 + n));
            if (pass, n) == (0, 1) {
                // Only the last node still runs the release.
                succeeds(&cluster, "config set balance_leaders 0");
                split_with_leader(&cluster, &cluster.nodes[2], 1, "g");
                split_with_leader(&cluster, &cluster.nodes[0], 2, "t");
                succeeds(&cluster, "config reset balance_leaders");
            }
        }
        cluster.wait_until_replicated(&client, 3).await;
        assert_eq!(succeeds(&cluster, "upgrade -o json").json()["version"], PREVIOUS);
    }
    cluster.client_program = None;
    assert_eq!(version_in_state(&cluster, "ready"), PREVIOUS);
    assert_eq!(succeeds(&cluster, "upgrade finish -o json").json()["version"], SUPPORTED.highest.0);
    writers.wait_for(WRITES, TIMEOUT).await;
    assert_rollback_is_refused(&mut cluster.nodes[0], &old);
    cluster.wait_until_replicated(&client, 3).await;
    writers.wait_for(WRITES, TIMEOUT).await;
    let records = writers.stop().await;
    drop(running);
    assert!(increments.join().unwrap() > 0);
    verify(&client, &records).await;
    cluster.wait_for_equal_digests(&client, TIMEOUT).await;
    let (failed, unknown) = records
        .iter()
        .fold((0, 0), |(failed, unknown), record| (failed + record.failed, unknown + record.unknown));
    assert_eq!((failed, unknown), (0, 0), "refused writes, and writes with an unknown outcome");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.restart_all();
    verify(&client, &records).await;
    // The released program reads the same rows.
    let all = ["range", "a", "zz", "-o", "jsonl"];
    let output = Command::new(&old).args(all).arg("-c").arg(cluster.context()).output().unwrap();
    assert_rows_unchanged(&rows(cluster.nomad(&all).as_bytes()), &rows(&output.stdout));
    assert!(output.status.success() && !output.stdout.is_empty());
}

/// Each node leads two shards, so that leaders of both releases replicate to followers of both, and serve clients of both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_cluster_mixed_with_release_5_loses_and_repeats_no_concurrent_write() {
    const PREFIXES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    const CLIENTS_PER_SHARD: usize = 24;
    const ROUNDS: usize = 10;
    let _load_guard = LOAD_LOCK.lock().await;
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster, PREVIOUS);
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    cluster.start_all_with_settings(&PREFIXES[1..].join(","), &[("balance_leaders", "0")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    for node in &mut cluster.nodes[1..] {
        assert_eq!(node.terminate(), Some(0));
        node.program = None;
        node.restart();
    }
    for (shard, node) in (1..=PREFIXES.len()).zip(cluster.nodes.iter().cycle()) {
        // A replica that has just restarted cannot lead until it has caught up.
        eventually(|| run(&cluster, &format!("shard lead {shard} --to {}", node.id())).code == 0);
    }

    // The released client checks its own history, on a shard that this release leads.
    let mut bench = Command::new(&old);
    bench.args(
        "bench mixed --check --prefix b/ --clients 8 --keys 100 --seconds 1 --warm-up 0 --timeout 30s"
            .split(' '),
    );
    let bench =
        bench.arg("-c").arg(cluster.context()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let shards = PREFIXES.map(|prefix| {
        join_all((0..CLIENTS_PER_SHARD).map(|number| put_get_and_increment(&client, prefix, number, ROUNDS)))
    });
    let counts = join_all(shards).await;
    let bench = bench.wait_with_output().unwrap();
    assert!(bench.status.success(), "{bench:?}");
    for (prefix, counts) in PREFIXES.into_iter().zip(counts) {
        let mut counts = counts.concat();
        counts.push(client.incr(format!("{prefix}/counter").as_bytes(), 1).await.unwrap());
        counts.sort_unstable();
        let expected = Vec::from_iter(1..=(CLIENTS_PER_SHARD * ROUNDS + 1) as i64);
        assert_eq!(counts, expected, "an increment of {prefix}/counter was lost or repeated");
    }
    cluster.wait_for_equal_digests(&client, TIMEOUT).await;
}

/// In each round, writes a key of its own, increments the prefix's counter, and reads the key. Returns the counter's values.
async fn put_get_and_increment(client: &Client, prefix: &str, number: usize, rounds: usize) -> Vec<i64> {
    let key = format!("{prefix}/client-{number}");
    let mut counts = Vec::new();
    for round in 0..rounds {
        let value = format!("{key} {round}");
        client.put(key.as_bytes(), value.clone().into_bytes()).await.unwrap();
        counts.push(client.incr(format!("{prefix}/counter").as_bytes(), 1).await.unwrap());
        let found = client.get(key.as_bytes()).await.unwrap().expect("the key was just written");
        assert_eq!(String::from_utf8_lossy(&found.value), value);
    }
    counts
}

/// Splits a shard while `leader` leads both that shard and the meta shard, whose leader runs the split job.
fn split_with_leader(cluster: &Cluster, leader: &Node, shard: u64, key: &str) {
    for led in [0, shard] {
        // A replica that has just restarted cannot lead until it has caught up.
        eventually(|| run(cluster, &format!("shard lead {led} --to {}", leader.id())).code == 0);
    }
    let split = succeeds(cluster, &format!("shard split {shard} --at {key} -o json")).json();
    let child = succeeds(cluster, &format!("shard show {} -o json", split["child"])).json();
    assert_eq!(child["start"], key, "{child}");
    cluster.wait_until_healthy();
}

/// Restarts a node with `old`, which must refuse the newer files, and then with this program.
fn assert_rollback_is_refused(node: &mut Node, old: &Path) {
    assert_eq!(node.terminate(), Some(0));
    node.program = Some(old.to_owned());
    let (code, log) = failed_start(node, &[]);
    assert_ne!(code, 0, "{log}");
    assert!(log.contains("cannot start the node") && log.contains("a newer"), "{log}");
    node.program = None;
    node.restart();
}

/// Starts a node that must exit by itself. Returns its exit code, and what it has logged.
fn failed_start(node: &mut Node, args: &[&str]) -> (i32, String) {
    let (log_bytes, _output) = (node.log().len(), node.spawn(args));
    let code = node.wait_for_exit();
    let log = node.log().split_off(log_bytes);
    (code.unwrap_or_else(|| panic!("the node keeps running:\n{log}")), log)
}

/// Selects the program of the commands, and of all nodes from their next start on. `None` is this program.
fn run_everywhere(cluster: &mut Cluster, program: Option<&Path>) {
    cluster.nodes.iter_mut().for_each(|node| node.program = program.map(Path::to_owned));
    cluster.client_program = program.map(Path::to_owned);
}

/// Unpacks the released program whose highest cluster version is `release`.
fn released_program(cluster: &Cluster, release: u32) -> PathBuf {
    let program = cluster.dir().join(format!("nomad-{release}"));
    shell("xz -dc $1 > $2 && chmod +x $2", &[&released(&format!("{release}/nomad.xz")), &program]);
    program
}

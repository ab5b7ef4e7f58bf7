//! Backward compatibility: data stored by earlier releases stays readable, and nodes of two releases work in
//! one cluster.
//!
//! `tests/version-1/` has small data directories that the release with cluster version 1 left when it was
//! killed. Each comes with the output of `nomad range --prefix / -o jsonl` from just before. The ignored
//! tests need the released executables and larger data directories. `NODENOMAD_RELEASES` names the folder that has
//! them, with one subfolder for each cluster version. `tests/tools/releases.py DIR` fills such a folder: it builds
//! each release from its commit, and records the data that these tests expect.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::redis::RespConnection;
use crate::support::commands::{eventually, fails, run, succeeds};
use crate::support::writers::{Writers, verify};
use crate::support::{Cluster, LOAD_LOCK, NOMAD, Node, free_port};
use futures_util::future::join_all;
use nodenomad::client::Client;
use nodenomad::cmd::cluster::context_file::Context;
use nodenomad::cmd::cluster::session;
use nodenomad::model::version::{SORTED_RUNS_SINCE, SUPPORTED};
use serde_json::{Value, json};

/// The number of writes that must succeed between two steps.
const WRITES: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);
/// The default of the class option `offline_max` in the releases.
const OFFLINE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const UNCONVERTED: &str = "nodenomad_unconverted_replicas ";
const RUNS: &str = "nodenomad_runs ";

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

/// Whether the replicas of a cluster at this version have yet to be converted.
fn has_b_trees(version: u32) -> bool {
    version < SORTED_RUNS_SINCE.0
}

/// Asserts that all rows of a running node are in B-trees, which earlier releases can read.
fn assert_unconverted(node: &Node) {
    assert_eq!((node.current_metric(RUNS), node.run_files()), (0.0, Vec::new()), "{}", node.dir.display());
}

/// Waits until the nodes have converted all their replicas to sorted runs. Each node must have flushed some rows.
fn wait_until_converted(nodes: &[Node]) {
    eventually(|| nodes.iter().all(|node| node.metric(RUNS) > 0.0 && node.metric(UNCONVERTED) == 0.0));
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

/// Starts the nodes of an unpacked cluster, and raises it to this program's version. Checks the rows under `prefix`
/// before that, after the conversion to sorted runs, and after all nodes were killed. In a cluster of several nodes, the
/// last one postpones its conversion until the others have finished.
fn assert_data_survives_upgrade(cluster: &mut Cluster, version: u32, prefix: &str, before: &[Value]) {
    let last = cluster.nodes.len() - 1;
    let postpones = last > 0 && has_b_trees(version);
    if postpones {
        cluster.nodes[last].env.push(("NODENOMAD_POSTPONE_CONVERSION", "true".to_owned()));
    }
    cluster.restart_all();
    let address = cluster.quic(0);
    let assert_all_rows = |cluster: &Cluster| {
        let all = cluster.nomad(&["range", "--prefix", prefix, "-o", "jsonl", "-e", &address]);
        assert_rows_unchanged(&rows(all.as_bytes()), before);
        assert_equal_digests(cluster);
    };
    assert_all_rows(cluster);
    if has_b_trees(version) {
        assert_unconverted(&cluster.nodes[0]);
    }
    let upgrade = |subcommand: &[&str]| -> Value {
        let output = cluster.nomad(&[&["upgrade"], subcommand, &["-o", "json", "-e", &address]].concat());
        serde_json::from_str(&output).unwrap()
    };
    let begin = Instant::now();
    while upgrade(&[])["state"] != "ready" {
        assert!(
            begin.elapsed() < TIMEOUT,
            "not all nodes have reported their supported versions: {}",
            upgrade(&[])
        );
    }
    for (subcommand, version, state) in [("hold", version, "held"), ("finish", SUPPORTED.highest.0, "newest")]
    {
        let output = upgrade(&[subcommand]);
        assert_eq!((&output["version"], &output["state"]), (&json!(version), &json!(state)), "{output}");
        assert_eq!(output["nodes"].as_array().unwrap().len(), cluster.nodes.len());
    }
    // A shutdown flushes the rows that were only in the log.
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate(), Some(0));
    }
    cluster.restart_all();
    if postpones {
        wait_until_converted(&cluster.nodes[..last]);
        assert_all_rows(cluster);
        let node = &mut cluster.nodes[last];
        assert_unconverted(node);
        assert!(node.metric(UNCONVERTED) > 0.0);
        assert_eq!(node.terminate(), Some(0));
        node.env.pop();
        node.restart();
    }
    wait_until_converted(&cluster.nodes);
    assert_all_rows(cluster);
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.restart_all();
    assert_all_rows(cluster);
    cluster.nomad(&["kv", "put", "/after", "the upgrade", "-e", &address]);
    assert_eq!(cluster.nomad(&["kv", "get", "/after", "-e", &address]), "the upgrade");
}

/// Runs `test` for both archives of a release at the same time, because it mostly waits for idle shards to be converted.
fn with_one_and_three_nodes(test: impl Fn(&str, usize) + Sync) {
    std::thread::scope(|scope| {
        scope.spawn(|| test("one", 1));
        test("three", 3);
    });
}

#[test]
fn directories_of_version_1_keep_all_data() {
    with_one_and_three_nodes(|name, count| {
        let mut cluster = Cluster::from_version_1(name, count);
        let before = rows(&std::fs::read(cluster.dir().join("range.jsonl")).unwrap());
        assert_eq!(before.len(), 7);
        assert_data_survives_upgrade(&mut cluster, 1, "/", &before);
    });
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn directories_of_release_1_keep_all_data() {
    let released = released("1");
    with_one_and_three_nodes(|name, count| {
        let mut cluster = Cluster::new(count);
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
        assert_data_survives_upgrade(&mut cluster, 1, "/", &before);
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

    let mut cluster = cluster_of_release(2);
    assert!(redis_contents(&mut cluster, &recorded["redis"]) == expected, "Redis keys differ at version 2");
    cluster.restart_all();
    let backups = cluster.dir().join("backup").display().to_string();
    let early = succeeds(&cluster, &format!("backup now {backups}-early"));
    assert!(early.err.contains("may lack keys"), "a backup at version 2 is not marked: {early:?}");
    cluster.nodes.iter_mut().for_each(Node::kill);

    let before = recorded["rows"].as_array().unwrap();
    assert_data_survives_upgrade(&mut cluster, 2, "/", before);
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
    let mut cluster = cluster_of_release(release);
    assert!(redis_contents(&mut cluster, &recorded["redis"]) == expected, "the Redis keys differ");
    // In releases 3 and 4, the outbox of n1 holds an increment that the backup lacks.
    let counter = if release <= 4 { "2" } else { "1" };
    deliver_outbox(&mut cluster);
    assert_recorded_contents(&mut cluster, &recorded, counter);
    assert_rows_unchanged(
        &succeeds(&cluster, "range --prefix /k/ -o jsonl").lines(),
        recorded["rows"].as_array().unwrap(),
    );
    let ann = cluster.dir().join("ann.toml");
    let as_ann = |args: &[&str]| Command::new(NOMAD).args(args).arg("-c").arg(&ann).output().unwrap();
    assert_eq!(as_ann(&["kv", "get", "/k/0"]).stdout, b"-5");
    assert_eq!(as_ann(&["kv", "put", "/k/0", "1"]).status.code(), Some(4));

    // A rollback: the release opens the directories that this program has used.
    assert_eq!(succeeds(&cluster, "upgrade -o json").json()["version"], release);
    if has_b_trees(release) {
        cluster.nodes.iter().for_each(assert_unconverted);
    }
    let old = released_program(&cluster, release);
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    assert_recorded_contents(&mut cluster, &recorded, counter);
    cluster.nodes.iter_mut().for_each(Node::kill);

    // The node that postpones its conversion is the encrypted one.
    cluster.nodes.iter_mut().for_each(|node| node.program = None);
    assert_data_survives_upgrade(&mut cluster, release, "/k/", recorded["rows"].as_array().unwrap());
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_rolling_upgrade_from_release_1_loses_and_refuses_no_write() {
    rolling_upgrade(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_rolling_upgrade_from_release_2_loses_and_refuses_no_write() {
    rolling_upgrade(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_rolling_upgrade_from_release_3_loses_and_refuses_no_write() {
    rolling_upgrade(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_rolling_upgrade_from_release_4_loses_and_refuses_no_write() {
    rolling_upgrade(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_rolling_upgrade_from_release_5_loses_and_refuses_no_write() {
    rolling_upgrade(5).await;
}

/// Upgrades a cluster from the released program to this one, downgrades it, and upgrades it again, one node
/// at a time, while clients write. Then finishes the upgrade, after which the replicas are converted, and the released
/// program refuses to start. No write may be lost or refused.
async fn rolling_upgrade(release: u32) {
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster, release);
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    cluster.start_all("m");
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    let writers = Writers::start(&client, 4);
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
            if release >= 3 && (pass, n) == (0, 1) {
                // Only the last node still runs the release. Leaders of release 3 copy the new shard before a split.
                succeeds(&cluster, "config set balance_leaders 0");
                split_with_leader(&cluster, &cluster.nodes[2], 1, "g");
                split_with_leader(&cluster, &cluster.nodes[0], 2, "t");
                succeeds(&cluster, "config reset balance_leaders");
            }
        }
        cluster.wait_until_replicated(&client, 3).await;
        let upgrade: Value = serde_json::from_str(&cluster.nomad(&["upgrade", "-o", "json"])).unwrap();
        assert_eq!(upgrade["version"], release);
    }
    eventually(|| succeeds(&cluster, "upgrade -o json").json()["state"] == "ready");
    if has_b_trees(release) {
        cluster.nodes.iter().for_each(assert_unconverted);
    }
    assert_eq!(succeeds(&cluster, "upgrade finish -o json").json()["version"], SUPPORTED.highest.0);
    wait_until_converted(&cluster.nodes);
    writers.wait_for(WRITES, TIMEOUT).await;
    assert_rollback_is_refused(&mut cluster.nodes[0], &old);
    cluster.wait_until_replicated(&client, 3).await;
    writers.wait_for(WRITES, TIMEOUT).await;
    let records = writers.stop().await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_cluster_mixed_with_release_3_loses_and_repeats_no_concurrent_write() {
    concurrent_writes_in_a_mixed_cluster(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_cluster_mixed_with_release_4_loses_and_repeats_no_concurrent_write() {
    concurrent_writes_in_a_mixed_cluster(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NODENOMAD_RELEASES"]
async fn a_cluster_mixed_with_release_5_loses_and_repeats_no_concurrent_write() {
    concurrent_writes_in_a_mixed_cluster(5).await;
}

/// Each node leads two shards, so that leaders of both releases replicate to followers of both, and serve clients of both.
async fn concurrent_writes_in_a_mixed_cluster(release: u32) {
    const PREFIXES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    const CLIENTS_PER_SHARD: usize = 24;
    const ROUNDS: usize = 10;
    let _load_guard = LOAD_LOCK.lock().await;
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster, release);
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
    let (log_bytes, output) = (node.log().len(), node.spawn(&[]));
    assert!(node.wait_for_exit().is_some_and(|code| code != 0), "{}", node.log());
    drop(output);
    let log = node.log().split_off(log_bytes);
    assert!(log.contains("cannot start the node") && log.contains("a newer"), "{log}");
    node.program = None;
    node.restart();
}

/// A cluster created before users existed stays open until an operator enforces permissions. The old
/// administrator certificate then keeps its administrator role.
#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn an_old_cluster_is_open_until_permissions_are_enforced() {
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster, 1);
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    cluster.start_all("");
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate(), Some(0));
        node.program = None;
    }
    cluster.restart_all();
    let c = &cluster;
    assert!(fails(c, "user add ann", 2).err.contains("users require cluster version 2"));
    succeeds(c, "kv put a 1");
    let begin = Instant::now();
    while succeeds(c, "upgrade -o json").json()["state"] != "ready" {
        assert!(begin.elapsed() < TIMEOUT);
    }
    succeeds(c, "upgrade finish");
    succeeds(c, "kv put a 2");
    let begin = Instant::now();
    // Retry until every node has registered its key.
    while run(c, "access enforce -y").code != 0 {
        assert!(begin.elapsed() < TIMEOUT, "{:?}", run(c, "access enforce -y"));
    }
    succeeds(c, "kv put a 3");
    let credentials = succeeds(c, "cert ls -o json").json();
    let mut owners: Vec<_> =
        credentials.as_array().unwrap().iter().map(|credential| credential["whose"].clone()).collect();
    owners.sort_by_key(Value::to_string);
    assert_eq!(owners, ["admin", "n1", "n2", "n3"]);
    // The released program can still connect.
    let output = Command::new(&old).args(["kv", "get", "a", "-c"]).arg(c.context()).output().unwrap();
    assert_eq!(output.stdout, b"3");
}

#[test]
#[ignore = "needs NODENOMAD_RELEASES"]
fn a_node_of_release_1_is_named_and_hides_no_upgraded_node() {
    // With two nodes, the first one is the only voter and leads every shard.
    let mut cluster = Cluster::new(2);
    let old = released_program(&cluster, 1);
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    cluster.start_all("");
    assert_eq!(cluster.nodes[1].terminate(), Some(0));
    cluster.nodes[1].program = None;
    cluster.nodes[1].restart();
    let c = &cluster;
    let upgrade = succeeds(c, "upgrade -o json").json();
    let highest = [0, 1].map(|n| upgrade["nodes"][n]["highest"].clone());
    assert_eq!(highest, [1, SUPPORTED.highest.0], "{upgrade}");
    assert_eq!((&upgrade["state"], &upgrade["lacking"]), (&json!("lacking"), &json!([1])), "{upgrade}");
    assert!(fails(c, "upgrade finish", 5).err.contains("on n1 does not support"));

    // Importing strings needs no transactions.
    let dump = c.dir().join("dump.rdb");
    std::fs::write(&dump, b"REDIS0011\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0").unwrap();
    succeeds(c, &format!("redis import {} --overwrite", dump.display()));
    assert_eq!(succeeds(c, "kv get k").out, b"v");

    let backup = format!("backup now {}", c.dir().join("backup").display());
    let lines =
        ["upgrade hold", "txn begin", "kv watch /a", "lock job -- true", &backup, "user ls", "user add ann"];
    for line in lines {
        // The context's option must precede the locked command.
        let mut command = Command::new(NOMAD);
        command.arg("-c").arg(c.context()).args(line.split(' '));
        let output = command.env("XDG_CONFIG_HOME", c.dir()).env("XDG_STATE_HOME", c.dir()).output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{line}: {err}");
        assert!(
            err.contains("n1 runs an older release") && !err.contains("invalid request"),
            "{line}: {err}"
        );
        assert!(err.contains("try: nomad upgrade"), "{line}: {err}");
    }
}

/// Unpacks the released program whose highest cluster version is `release`.
fn released_program(cluster: &Cluster, release: u32) -> PathBuf {
    let program = cluster.dir().join(format!("nomad-{release}"));
    shell("xz -dc $1 > $2 && chmod +x $2", &[&released(&format!("{release}/nomad.xz")), &program]);
    program
}

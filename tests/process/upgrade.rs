//! What users have stored opens whole, and programs of two releases work side by side.
//!
//! `tests/version-1/` has small data directories as the program of version 1 of the cluster left them when it
//! was killed, each with what `nomad range --prefix / -o jsonl` had printed just before. The ignored tests
//! need that program itself, and larger directories, which lie beside the repository where `.ci/run` finds
//! them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::Cluster;
use crate::support::answers::{done, fails, run};
use crate::support::writers::{Writers, verify};
use nodenomad::model::version::SUPPORTED;
use serde_json::{Value, json};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../shared/released/1");
/// Writes that must come through between two steps.
const WRITES: u64 = 100;
const LIMIT: Duration = Duration::from_secs(30);

fn shell(command: &str, args: &[&Path]) -> Vec<u8> {
    let output = Command::new("sh").args(["-c", command, "sh"]).args(args).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// The rows that were printed, or are printed now.
fn rows(jsonl: &[u8]) -> Vec<Value> {
    let lines = jsonl.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_slice(line).unwrap()).collect()
}

/// Fields may have been added since; none may be gone or say something else.
fn is_as_it_was(now: &[Value], before: &[Value]) {
    assert_eq!(now.len(), before.len());
    for (now, before) in now.iter().zip(before) {
        for (name, value) in before.as_object().unwrap() {
            assert!(now.get(name) == Some(value), "{name} of {} is not what it was", before["key"]);
        }
    }
}

/// Starts the nodes of an unpacked cluster, which hold what they held; and again once the cluster has the
/// version of this program.
fn opens_whole(mut cluster: Cluster, before: &[Value]) {
    cluster.restart_all();
    let address = cluster.quic(0);
    let holds_all = |cluster: &Cluster| {
        let all = cluster.nomad(&["range", "--prefix", "/", "-o", "jsonl", "-e", &address]);
        is_as_it_was(&rows(all.as_bytes()), before);
    };
    holds_all(&cluster);
    let upgrade = |order: &[&str]| -> Value {
        let told = cluster.nomad(&[&["upgrade"], order, &["-o", "json", "-e", &address]].concat());
        serde_json::from_str(&told).unwrap()
    };
    let begin = Instant::now();
    while upgrade(&[])["state"] != "ready" {
        assert!(begin.elapsed() < LIMIT, "not all nodes have said what they support: {}", upgrade(&[]));
    }
    for (order, version, state) in [("hold", 1, "held"), ("finish", SUPPORTED.highest.0, "newest")] {
        let told = upgrade(&[order]);
        assert_eq!((&told["version"], &told["state"]), (&json!(version), &json!(state)), "{told}");
        assert_eq!(told["nodes"].as_array().unwrap().len(), cluster.nodes.len());
    }
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate(), Some(0));
    }
    cluster.restart_all();
    holds_all(&cluster);
    cluster.nomad(&["kv", "put", "/after", "the upgrade", "-e", &address]);
    assert_eq!(cluster.nomad(&["kv", "get", "/after", "-e", &address]), "the upgrade");
}

#[test]
fn directories_of_version_1_open_whole() {
    for (name, count) in [("one", 1), ("three", 3)] {
        let cluster = Cluster::of_version_1(name, count);
        let before = rows(&std::fs::read(cluster.dir().join("range.jsonl")).unwrap());
        assert_eq!(before.len(), 7);
        opens_whole(cluster, &before);
    }
}

#[test]
#[ignore = "needs what was released"]
fn released_directories_open_whole() {
    let released = Path::new(RELEASED);
    for (name, count) in [("one", 1), ("three", 3)] {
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
        opens_whole(cluster, &before);
    }
}

/// A cluster of the released program goes over to this one, back, and forward again, a node at a time, while
/// clients write: no write is lost, and none is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs what was released"]
async fn a_rolling_upgrade_loses_and_refuses_no_write() {
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster);
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    cluster.start_all("m");
    let client = cluster.client().await;
    cluster.wait_until_whole(&client, 3).await;
    let writers = Writers::start(&client, 4);
    for program in [None, Some(old.clone()), None] {
        for n in 0..3 {
            writers.wait_for(WRITES, LIMIT).await;
            assert_eq!(cluster.nodes[n].terminate(), Some(0));
            cluster.nodes[n].program.clone_from(&program);
            writers.wait_for(WRITES, LIMIT).await;
            cluster.nodes[n].restart();
        }
        cluster.wait_until_whole(&client, 3).await;
        let upgrade: Value = serde_json::from_str(&cluster.nomad(&["upgrade", "-o", "json"])).unwrap();
        assert_eq!(upgrade["version"], 1);
    }
    let records = writers.stop().await;
    verify(&client, &records).await;
    cluster.equal_digests(&client, LIMIT).await;
    let (failed, unknown) = records
        .iter()
        .fold((0, 0), |(failed, unknown), record| (failed + record.failed, unknown + record.unknown));
    assert_eq!((failed, unknown), (0, 0), "writes refused, and writes of which nobody knows");
    // The released program reads the same.
    let all = ["range", "a", "zz", "-o", "jsonl"];
    let told = Command::new(&old).args(all).arg("-c").arg(cluster.context()).output().unwrap();
    is_as_it_was(&rows(cluster.nomad(&all).as_bytes()), &rows(&told.stdout));
    assert!(told.status.success() && !told.stdout.is_empty());
}

/// A cluster that was there before there were users stays open until somebody has rights enforced; whoever has
/// the administrator's old certificate then stays administrator.
#[test]
#[ignore = "needs what was released"]
fn an_old_cluster_is_open_until_rights_are_enforced() {
    let mut cluster = Cluster::new(3);
    let old = released_program(&cluster);
    cluster.nodes.iter_mut().for_each(|node| node.program = Some(old.clone()));
    cluster.start_all("");
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate(), Some(0));
        node.program = None;
    }
    cluster.restart_all();
    let c = &cluster;
    assert!(fails(c, "user add ann", 2).err.contains("users begin with 2"));
    done(c, "kv put a 1");
    let begin = Instant::now();
    while done(c, "upgrade -o json").json()["state"] != "ready" {
        assert!(begin.elapsed() < LIMIT);
    }
    done(c, "upgrade finish");
    done(c, "kv put a 2");
    let begin = Instant::now();
    // Each node has yet to say by which key it is known.
    while run(c, "access enforce -y").code != 0 {
        assert!(begin.elapsed() < LIMIT, "{:?}", run(c, "access enforce -y"));
    }
    done(c, "kv put a 3");
    let known = done(c, "cert ls -o json").json();
    let mut whose: Vec<_> = known.as_array().unwrap().iter().map(|one| one["whose"].clone()).collect();
    whose.sort_by_key(Value::to_string);
    assert_eq!(whose, ["admin", "n1", "n2", "n3"]);
    // The released program still gets in.
    let told = Command::new(&old).args(["kv", "get", "a", "-c"]).arg(c.context()).output().unwrap();
    assert_eq!(told.stdout, b"3");
}

/// The program of version 1.
fn released_program(cluster: &Cluster) -> PathBuf {
    let program = cluster.dir().join("nomad-1");
    shell("xz -dc $1 > $2 && chmod +x $2", &[&Path::new(RELEASED).join("nomad.xz"), &program]);
    program
}

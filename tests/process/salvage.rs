//! `nomad recover` on the data directory of a single node whose files are damaged.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::support::Cluster;
use crate::support::commands::{eventually, fails, run, run_with_input, succeeds};

const KEYS: usize = 3000;

fn name(n: usize) -> String {
    format!("/k/{n:04}")
}

/// A value that does not compress, so that the run is too large to be stored in `shard.redb`.
fn value(n: usize) -> String {
    blake3::hash(&n.to_le_bytes()).to_hex()[..24].to_owned()
}

fn bound(bound: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(bound["key_b64"].as_str().unwrap()).unwrap()
}

/// A node that has flushed [`KEYS`] keys, and has stopped.
fn stopped_node() -> Cluster {
    let mut old = Cluster::single();
    // The log of a split's child starts after its first entry, so it cannot replace the files.
    succeeds(&old, "config set merge_after_ms 0");
    succeeds(&old, "shard split 1 --at /k");
    let lines: Vec<String> =
        (0..KEYS).map(|n| json!({"put": {"key": name(n), "value": value(n)}}).to_string() + "\n").collect();
    let imported = run_with_input(&old, "kv batch -", lines.concat().as_bytes());
    assert_eq!(imported.code, 0, "{imported:?}");
    let dir = old.nodes[0].dir.clone();
    let replicas = || fs::read_dir(dir.join("replicas")).unwrap().map(|entry| entry.unwrap().path());
    eventually(|| replicas().all(|replica| replica.join("shard.redb").exists()));
    assert_eq!(old.nodes[0].terminate(), Some(0));
    old
}

fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

/// Flips a bit at the end of each occurrence of `text` in the files.
fn damage_text(files: impl Iterator<Item = PathBuf>, text: &str) {
    let mut count = 0;
    for file in files {
        let mut bytes = fs::read(&file).unwrap();
        let found: Vec<usize> =
            (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())).collect();
        found.iter().for_each(|at| bytes[at + text.len() - 1] ^= 1);
        count += found.len();
        fs::write(file, bytes).unwrap();
    }
    assert!(count > 0, "no file has {text}");
}

/// Checks that `recover` warns, needs consent, and saves this many rows.
fn assert_saved_as_stale(old: &Cluster, warning: &str, rows: usize) {
    let data = format!("--data {}", old.nodes[0].dir.display());
    let plan = run(old, &format!("recover plan {data}"));
    assert!(plan.code == 1 && plan.text().contains("(stale)") && plan.err.contains(warning), "{plan:?}");
    let apply = format!("recover apply {} {data}", old.dir().join("rescue").display());
    fails(old, &apply, 1);
    let saved = succeeds(old, &format!("{apply} --accept-missing -o json")).json();
    assert_eq!(saved["rows"], rows, "{saved}");
}

#[test]
fn log_damage_costs_only_the_writes_that_follow_it_and_are_not_flushed() {
    let mut old = Cluster::single();
    let log = old.nodes[0].dir.join("wal");
    let segments = || files_in(&log).filter(|file| file.extension().is_some_and(|kind| kind == "seg"));
    let put = |old: &Cluster, n| _ = succeeds(old, &format!("kv put {} {}", name(n), value(n)));
    put(&old, 0);
    assert_eq!(old.nodes[0].terminate(), Some(0));
    damage_text(segments(), &value(0));
    succeeds(&old, &format!("recover plan --data {}", old.nodes[0].dir.display()));
    old.nodes[0].restart();
    assert_eq!(old.nomad(&["kv", "get", &name(0)]), value(0));

    (1..4).for_each(|n| put(&old, n));
    old.nodes[0].kill();
    damage_text(segments(), &value(2));
    let _output = old.nodes[0].spawn(&[]);
    assert_eq!(old.nodes[0].wait_for_exit(), Some(7), "an acknowledged write is lost");
    assert_saved_as_stale(&old, "write-ahead log is damaged", 2);
}

#[test]
fn a_recovery_without_the_definitions_and_users_needs_consent() {
    let mut old = Cluster::single();
    succeeds(&old, "kv put a 1");
    assert_eq!(old.nodes[0].terminate(), Some(0));
    let dir = &old.nodes[0].dir;
    fs::remove_dir_all(dir.join("replicas/s0-r1")).unwrap();
    let rescue = old.dir().join("rescue");
    let apply = format!("recover apply {} --data {}", rescue.display(), dir.display());
    let refused = fails(&old, &apply, 1);
    assert!(refused.err.contains("definitions, users or functions") && !rescue.exists(), "{refused:?}");
    assert_eq!(succeeds(&old, &format!("{apply} --accept-missing -o json")).json()["rows"], 1);
}

#[test]
fn changed_keys_in_the_manifest_lose_no_run() {
    let old = stopped_node();
    let replicas = old.nodes[0].dir.join("replicas");
    for n in [0, KEYS - 1] {
        damage_text(files_in(&replicas).map(|replica| replica.join("shard.redb")), &name(n));
    }
    assert_saved_as_stale(&old, "manifest in shard.redb is damaged", KEYS);
}

#[test]
fn one_flipped_byte_costs_only_the_keys_of_its_block() {
    let old = stopped_node();
    let dir = &old.nodes[0].dir;
    let files = old.nodes[0].run_files();
    let file = files
        .iter()
        .max_by_key(|file| fs::metadata(file).unwrap().len())
        .expect("the keys are in a run file");
    let mut bytes = fs::read(file).unwrap();
    let at = bytes.len() / 3;
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
    fs::write(file.with_file_name("damaged"), "a block has the wrong checksum").unwrap();

    let data = format!("--data {}", dir.display());
    let text = run(&old, &format!("recover plan {data}"));
    assert!(text.code == 1 && text.text().contains("some keys (damaged)"), "{text:?}");
    assert!(text.err.contains("was set aside"), "{text:?}");
    let plan = run(&old, &format!("recover plan {data} -o json")).json();
    let gaps: Vec<&Value> =
        plan.as_array().unwrap().iter().filter(|range| range["missing"] != "nothing").collect();
    assert!(gaps.len() == 1 && gaps[0]["missing"] == "some", "{plan}");
    let gap = bound(&gaps[0]["exact_start"])..bound(&gaps[0]["exact_end"]);
    let saved: Vec<usize> = (0..KEYS).filter(|n| !gap.contains(&name(*n).into_bytes())).collect();
    assert!((KEYS - 200..KEYS).contains(&saved.len()), "{plan}");

    let rescue = old.dir().join("rescue").display().to_string();
    let refused = fails(&old, &format!("recover apply {rescue} {data}"), 1);
    assert!(refused.err.contains("--accept-missing"), "{refused:?}");
    succeeds(&old, &format!("recover apply {rescue} {data} --accept-missing"));
    let new = Cluster::single();
    succeeds(&new, &format!("restore {rescue}"));
    let cuts = run(&new, "recover status -o json").json();
    assert_eq!(cuts[0]["cause"], "offline_recovery", "{cuts}");
    assert_eq!(cuts[0]["ranges"].as_array().unwrap().len(), 1, "{cuts}");
    let rows = succeeds(&new, "range --prefix /k/ -o jsonl").lines();
    let is_outside = |row: &&Value| !gap.contains(&row["key"].as_str().unwrap().as_bytes().to_vec());
    assert!(rows.len() < KEYS, "{plan}");
    let found: Vec<Value> =
        rows.iter().filter(is_outside).map(|row| json!([row["key"], row["value"]])).collect();
    let expected: Vec<Value> = saved.iter().map(|n| json!([name(*n), value(*n)])).collect();
    assert!(found == expected, "{} keys instead of {}: {plan}", found.len(), expected.len());

    fs::write(file.with_file_name("shard.redb"), [0xff; 4096]).unwrap();
    let lost = run(&old, &format!("recover plan {data} -o raw"));
    assert!(lost.code == 1 && lost.err.contains("holds the manifest"), "{lost:?}");
}

#[test]
fn declared_snapshots_are_a_problem_until_their_loss_is_accepted() {
    let mut cluster = Cluster::single();
    succeeds(&cluster, "kv put /a kept");
    let declare = format!("recover snapshots --yes --data {}", cluster.nodes[0].dir.display());
    assert!(fails(&cluster, &declare, 2).err.contains("in use"));
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    assert!(fails(&cluster, &declare.replace(" --yes", ""), 2).err.contains("required: [cluster "));
    succeeds(&cluster, &declare);
    cluster.nodes[0].restart();

    eventually(|| run(&cluster, "status").text().contains("nomad recover accept 1"));
    assert_eq!(run(&cluster, "recover status -o json").json()[0]["cause"], "restored_disks");
    assert_eq!(succeeds(&cluster, "kv get /a").out, b"kept");
    succeeds(&cluster, "recover accept 1 --yes");
    eventually(|| run(&cluster, "recover status").code == 0);
}

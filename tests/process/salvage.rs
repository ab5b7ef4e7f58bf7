//! `nomad recover` on the data directory of a single node whose files are damaged.

use std::fs;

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

#[test]
fn one_flipped_byte_costs_only_the_keys_of_its_block() {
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

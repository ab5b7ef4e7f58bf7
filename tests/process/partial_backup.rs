//! Partial backups (`nomad backup now --prefix`) next to full backups in one location.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::support::Cluster;
use crate::support::commands::{eventually, fails, run, succeeds};

/// One node with keys in, before and after the prefix `/shop/`, which spans two shards. Also returns a location.
fn setup() -> (Cluster, String) {
    let cluster = Cluster::start(1, "/shop/m");
    put(&cluster, "old", &["/shop", "/shop/a", "/shop/z", "/shop0"]);
    let location = cluster.dir().join("backups").display().to_string();
    (cluster, location)
}

fn put(c: &Cluster, value: &str, keys: &[&str]) {
    for key in keys {
        succeeds(c, &format!("kv put {key} {value}"));
    }
}

#[test]
fn a_prefix_without_keys_needs_allow_empty() {
    let (c, location) = setup();
    let line = format!("backup now {location} --prefix /shop/*");
    assert!(fails(&c, &line, 1).err.contains("--allow-empty") && !Path::new(&location).exists());
    assert_eq!(succeeds(&c, &format!("{line} --allow-empty -o json")).json()["rows"], 0);
}

fn values(c: &Cluster, keys: &[&str]) -> Vec<String> {
    keys.iter().map(|key| run(c, &format!("kv get {key}")).text().to_owned()).collect()
}

fn output(c: &Cluster, command: &str) -> Value {
    succeeds(c, &format!("{command} -o json")).json()
}

fn listed(c: &Cluster, location: &str, field: &str) -> Value {
    output(c, &format!("backup ls {location}"))
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it[field].clone())
        .collect()
}

fn first_entry(folder: &Path) -> PathBuf {
    fs::read_dir(folder).unwrap().next().unwrap().unwrap().path()
}

#[test]
#[ignore = "slow"]
fn restore_writes_only_the_prefix_and_uses_the_newest_backup_that_has_it() {
    let (c, location) = &setup();
    let key = c.dir().join("key");
    fs::write(&key, "twelve bytes or more").unwrap();
    let head = format!("{location}/nomad-backup.json");
    let location = format!("{location} --key-file {}", key.display());
    let partial = output(c, &format!("backup now {location} --prefix /shop/"));
    assert_eq!(
        json!([partial["state"], partial["prefix"], partial["rows"]]),
        json!(["partial", "/shop/", 2])
    );
    let id = partial["id"].as_str().unwrap();
    fs::remove_file(head).unwrap();
    fails(c, &format!("backup now {location}"), 7);
    succeeds(c, &format!("backup repair {location}"));
    assert_eq!(output(c, &format!("backup check {location} --read"))["id"], id);

    let all = ["/shop", "/shop/a", "/shop/new", "/shop/z", "/shop0"];
    put(c, "new", &all);
    for wider in ["", " --prefix /shop", " --prefix /other/"] {
        let refused = fails(c, &format!("restore {location} --overwrite{wider}"), 1);
        assert!(refused.err.contains("only partial backups"), "{refused:?}");
    }
    fails(c, &format!("restore {location} --overwrite --backup {id} --prefix /shop"), 2);
    assert_eq!(output(c, &format!("restore {location} --overwrite --backup {id}"))["keys"], 2);
    assert_eq!(values(c, &all), ["new", "old", "new", "old", "new"]);

    // Keys outside the prefix do not make the target of the restore non-empty.
    for key in &all[1..4] {
        succeeds(c, &format!("kv del {key}"));
    }
    succeeds(c, &format!("restore {location} --backup {id}"));
    assert_eq!(values(c, &all), ["new", "old", "", "old", "new"]);

    let chosen =
        |args: &str| output(c, &format!("restore {location} --dry-run --overwrite{args}"))["backup"].clone();
    let full = output(c, &format!("backup now {location}"));
    assert_eq!(chosen(" --prefix /shop/"), full["id"]);
    let newer = output(c, &format!("backup now {location} --prefix /shop/"))["id"].clone();
    assert_eq!([chosen(" --prefix /shop/"), chosen(" --prefix /shop/a")], [newer.clone(), newer]);
    assert_eq!([chosen(""), chosen(" --prefix /shop")], [full["id"].clone(), full["id"].clone()]);
    assert_eq!(chosen(&format!(" --prefix /shop/ --at {}", partial["ts_text"].as_str().unwrap())), id);
    assert_eq!(output(c, &format!("backup show {location}"))["id"], full["id"]);
}

#[test]
fn retention_and_increments_stay_within_a_series() {
    let (c, location) = &setup();
    let backup = |args: &str| {
        let details = output(c, &format!("backup now {location}{args}"));
        (details["id"].clone(), details["rows"].clone(), details["written_bytes"] != 0)
    };
    let (partial, narrow) = (" --prefix /shop/", " --prefix /shop/a");
    // The second backup of a series merges its small parts, and the third has nothing to write.
    let rounds: Vec<_> = (0..3).map(|_| ["", partial, narrow].map(backup)).collect();
    for (round, has_written) in [(&rounds[0], true), (&rounds[2], false)] {
        let found = round.clone().map(|(_, rows, has_written)| (rows, has_written));
        assert_eq!(found, [4, 2, 1].map(|rows| (json!(rows), has_written)));
    }
    let pruned = output(c, &format!("backup keep {location} 1d"));
    assert_eq!(json!([pruned["kept"], pruned["forgotten"]]), json!([3, 6]));
    assert_eq!(listed(c, location, "id"), json!(rounds[2].clone().map(|(id, ..)| id)));
    assert_eq!(listed(c, location, "prefix"), json!([null, "/shop/", "/shop/a"]));
    for (id, ..) in &rounds[2] {
        succeeds(c, &format!("backup check {location} --read --backup {}", id.as_str().unwrap()));
    }

    // A partial backup is moved among the full ones by mistake.
    let folder = Path::new(location).join(listed(c, location, "cluster")[0].as_str().unwrap());
    let manifest = first_entry(&first_entry(&folder.join("partial")).join("backups"));
    fs::rename(&manifest, folder.join("backups").join(manifest.file_name().unwrap())).unwrap();
    fails(c, &format!("backup keep {location} 1d"), 7);
    fails(c, &format!("restore {location} --dry-run"), 7);
    assert_eq!(listed(c, location, "state")[0], "whole");
}

#[test]
#[ignore = "slow"]
fn the_log_and_the_schedule_ignore_partial_backups() {
    let (c, location) = &setup();
    let full = output(c, &format!("backup now {location}"));
    succeeds(c, &format!("backup log {location}"));
    let put_logged = |value: &str| {
        let written = output(c, &format!("kv put /shop0 {value}"));
        let at_ms = written["ts"].as_u64().unwrap() >> 16;
        eventually(|| output(c, "backup log")["upto_ms"].as_u64() > Some(at_ms));
        written["ts_text"].as_str().unwrap().to_owned()
    };
    let early = put_logged("early");
    succeeds(c, &format!("backup now {location} --prefix /shop/"));
    put_logged("late");
    succeeds(c, &format!("backup keep {location} 1d"));

    let last_s = c.nodes[0].metric("nodenomad_backup_timestamp_seconds ") as u64;
    assert_eq!(last_s, full["time_ms"].as_u64().unwrap() / 1000, "the cluster's last backup is the full one");
    let newest = output(c, &format!("restore {location} --prefix /shop/ --dry-run --overwrite"));
    assert_eq!(newest["backup"], full["id"], "the log reaches past the partial backup");
    succeeds(c, &format!("restore {location} --overwrite --at {early}"));
    assert_eq!(values(c, &["/shop0"]), ["early"]);
}

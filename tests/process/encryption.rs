//! Encryption at rest and a separate log directory, with real processes and files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nodenomad_client::private_file;
use nodenomad_machine::disk::encrypted::WrappingKey;

use crate::support::commands::{eventually, fails, healthy_status, run, succeeds};
use crate::support::writers::{Writers, verify};
use crate::support::{Cluster, program};

const MARKER: &str = "marker-7f3a9c";
const KEY_FILE: &str = "NODENOMAD_ENCRYPTION_KEY_FILE";
const WAL_DIR: &str = "NODENOMAD_WAL_DIR";
const LIMIT: Duration = Duration::from_secs(60);

fn key(n: u8) -> String {
    format!("{n:02x}").repeat(32)
}

fn key_id(n: u8) -> String {
    WrappingKey::parse(&key(n)).unwrap().id().to_string()
}

/// Writes a file with these keys, and returns its path.
fn key_file(cluster: &Cluster, name: &str, keys: &[u8]) -> String {
    let (path, lines) = (cluster.dir().join(name), keys.iter().map(|n| key(*n) + "\n"));
    private_file::write(&path, lines.collect::<String>().as_bytes()).unwrap();
    path.display().to_string()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn digests(dir: &Path) -> BTreeMap<PathBuf, blake3::Hash> {
    files(dir).into_iter().map(|path| (path.clone(), blake3::hash(&fs::read(path).unwrap()))).collect()
}

/// The files below `dir` that contain `text`, one per line.
fn files_with(dir: &Path, text: &str) -> String {
    let mut grep = std::process::Command::new("grep");
    let output = grep.env("LC_ALL", "C").args(["-rlF", text]).arg(dir).output().unwrap();
    assert!(output.stderr.is_empty(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `nomad serve` with these options, asserts that it exits with `code`, and returns its error.
fn refused_start(cluster: &Cluster, options: &str, code: i32) -> String {
    let mut serve = assert_cmd::Command::new(program());
    serve.args(["serve", "--listen", "127.0.0.1:0", "--no-context", "--data"]).arg(&cluster.nodes[0].dir);
    let assert = serve.args(options.split_whitespace()).timeout(LIMIT).assert().code(code);
    String::from_utf8_lossy(&assert.get_output().stderr).into_owned()
}

/// The fourth node has no key, which shows that the search would find the marker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn marker_appears_in_no_file_after_flushes_and_migrations() {
    let mut cluster = Cluster::new(4);
    let (file, log) = (key_file(&cluster, "key", &[1]), cluster.dir().join("n2-log"));
    cluster.nodes[0].env = vec![(KEY_FILE, file.clone())];
    cluster.nodes[1].env = vec![
        ("NODENOMAD_ENCRYPTION_KEY_COMMAND", format!("cat {file}")),
        (WAL_DIR, log.display().to_string()),
    ];
    cluster.nodes[2].env = vec![("NODENOMAD_ENCRYPTION_KEY", key(3))];
    let settings = [("replicas", "1"), ("rebalance", "0"), ("merge_after_ms", "0")];
    cluster.start_all_with_settings(&format!("{MARKER}/z"), &settings);
    let client = cluster.client().await;
    // A run with this value is too large to be stored in `shard.redb`, even after compression.
    let value: String =
        (0..400_u32).map(|n| MARKER.to_owned() + blake3::hash(&n.to_le_bytes()).to_hex().as_str()).collect();
    for node in [2, 3, 4, 1, 2] {
        for n in 0..20 {
            client.put(format!("{MARKER}/{node}/{n}").as_bytes(), value.clone().into_bytes()).await.unwrap();
        }
        if node == 4 {
            succeeds(&cluster, &format!("shard split 1 --at {MARKER}/3"));
        }
        succeeds(&cluster, &format!("migrate --shard 1 --to {node}"));
    }
    succeeds(&cluster, "migrate --shard 2 --to 4");
    client.put(format!("{MARKER}/z").as_bytes(), value.clone().into_bytes()).await.unwrap();
    assert!(succeeds(&cluster, "audit -o json").text().contains("split"));
    // A killed node keeps its log and temporary files, and a clean shutdown flushes.
    cluster.nodes[2].kill();
    for n in [3, 1, 0] {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
    }
    let control = files_with(&cluster.nodes[3].dir, MARKER);
    assert!(["shard.redb", ".run", ".seg"].iter().all(|name| control.contains(name)), "{control}");
    assert!(!cluster.nodes[1].run_files().is_empty(), "the search must include encrypted runs");
    for dir in cluster.nodes[..3].iter().map(|node| &node.dir).chain([&log]) {
        assert_eq!(files_with(dir, MARKER), "");
        assert_eq!(files_with(dir, "PRIVATE KEY"), "");
        assert_eq!(files_with(dir, &key(1)), "");
    }
    assert!(!cluster.logs().contains(&key(1)) && !cluster.logs().contains(&key(3)));
    cluster.restart_all();
    assert_eq!(succeeds(&cluster, &format!("kv get {MARKER}/2/7")).text(), value);
}

#[test]
fn encrypted_directory_keeps_no_context() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].env = vec![(KEY_FILE, key_file(&cluster, "key", &[1]))];
    cluster.restart_all_with(&["--bootstrap"]);
    let dir = cluster.nodes[0].dir.clone();
    assert_eq!(files_with(&dir, "PRIVATE KEY"), "");
    succeeds(&cluster, "kv put k v");
    assert!(cluster.logs().contains("nomad user cert admin"), "{}", cluster.logs());

    // As release 0.5.0 left it.
    cluster.nodes[0].kill();
    fs::copy(cluster.context(), dir.join("admin.toml")).unwrap();
    cluster.nodes[0].restart();
    assert_eq!(files_with(&dir, "PRIVATE KEY"), "");
    assert_eq!(succeeds(&cluster, "kv get k").text(), "v");
}

/// The encrypted node is not the meta leader, and the user can read only one prefix.
#[test]
fn data_of_an_encrypted_node_needs_a_key_or_plain_at_a_new_location() {
    let mut cluster = Cluster::new(2);
    let (unlock, backup_key) = (key_file(&cluster, "key", &[1]), key_file(&cluster, "backup.key", &[2]));
    cluster.nodes[1].env = vec![(KEY_FILE, unlock.clone())];
    cluster.start_all("");
    cluster.wait_until_healthy();
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let [sealed, plain, rescue, ann] = ["sealed", "plain", "rescue", "ann.toml"].map(path);
    succeeds(&cluster, &format!("kv put /app/k {MARKER}"));
    for line in ["role add app read:/app/", "user add ann --role app", &format!("user cert ann --file {ann}")]
    {
        succeeds(&cluster, line);
    }
    let assert_refused = |error: &str, location: &str| {
        assert!(error.contains("stores the data encrypted") && error.contains("--plain"), "{error}");
        assert!(!Path::new(location).exists());
    };
    assert_refused(&fails(&cluster, &format!("backup now {plain}"), 2).err, &plain);
    let mut partial = assert_cmd::Command::new(program());
    partial
        .args(["-c", &ann, "backup", "now", &plain, "--prefix", "/app/"])
        .env("XDG_STATE_HOME", cluster.dir());
    assert_refused(&String::from_utf8_lossy(&partial.assert().code(2).get_output().stderr), &plain);
    // The cluster never creates a location.
    for line in [format!("backup log {plain}"), format!("backup schedule {plain} --every 1h")] {
        fails(&cluster, &line, 1);
        assert!(!Path::new(&plain).exists());
    }
    succeeds(&cluster, &format!("backup now {sealed} --key-file {backup_key}"));
    succeeds(&cluster, &format!("backup now {plain} --plain"));
    succeeds(&cluster, &format!("backup now {plain}"));
    assert_eq!(files_with(Path::new(&sealed), MARKER), "");
    assert_ne!(files_with(Path::new(&plain), MARKER), "");

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let [first, second] = [0, 1].map(|n| cluster.nodes[n].dir.display());
    let apply =
        format!("recover apply {rescue} --data {first} --data {second} --encryption-key-file {unlock}");
    assert_refused(&fails(&cluster, &apply, 2).err, &rescue);
    succeeds(&cluster, &format!("{apply} --plain"));
}

#[test]
fn wrong_key_changes_nothing_and_offline_commands_take_the_key() {
    let mut cluster = Cluster::new(1);
    let (right, wrong) = (key_file(&cluster, "right", &[1]), key_file(&cluster, "wrong", &[2]));
    let (dir, log) = (cluster.nodes[0].dir.clone(), cluster.dir().join("log"));
    let (data, wal_dir) = (dir.display(), format!("--wal-dir {}", log.display()));
    cluster.nodes[0].env = vec![(KEY_FILE, right.clone()), (WAL_DIR, log.display().to_string())];
    cluster.restart_all_with(&["--bootstrap"]);
    succeeds(&cluster, "kv put k v");
    let rescue = format!("access rescue --data {data} --file {}/rescue.toml", cluster.dir().display());
    fails(&cluster, &rescue, 4);
    succeeds(&cluster, &format!("{rescue} --encryption-key-file {right}"));
    cluster.nodes[0].kill();

    let before = (digests(&dir), digests(&log));
    let error = refused_start(&cluster, &format!("{wal_dir} --encryption-key-file {wrong}"), 4);
    assert!(error.contains(&key_id(1)) && error.contains(&key_id(2)), "{error}");
    // A service manager restarts the node after code 3, but not after code 4.
    for (source, code) in
        [("", 4), ("--encryption-key-command false", 3), ("--encryption-key-file /nonexistent", 3)]
    {
        let error = refused_start(&cluster, &format!("{wal_dir} {source}"), code);
        assert!(error.contains(&key_id(1)), "{error}");
    }
    for command in [format!("debug shard {data}"), format!("recover plan --data {data}")] {
        let error = fails(&cluster, &format!("{command} --encryption-key-file {wrong}"), 4).err;
        assert!(error.contains(&key_id(1)) && error.contains(&key_id(2)), "{error}");
        succeeds(&cluster, &format!("{command} --encryption-key-file {right}"));
    }
    assert_eq!((digests(&dir), digests(&log)), before);
    cluster.nodes[0].restart();
    assert_eq!(succeeds(&cluster, "kv get k").text(), "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn key_is_rotated_under_load() {
    let mut cluster = Cluster::new(1);
    let data = cluster.nodes[0].dir.display().to_string();
    let (status, rotate) =
        (format!("encryption status --data {data} -o json"), format!("encryption rotate --data {data}"));
    cluster.nodes[0].env = vec![(KEY_FILE, key_file(&cluster, "key", &[1]))];
    cluster.start_all("g,t");
    let writers = Writers::start(&cluster.client().await, 8);
    writers.wait_for(100, LIMIT).await;
    // Only the first key of the source can become the unlock key.
    key_file(&cluster, "key", &[1, 2]);
    assert!(fails(&cluster, &rotate, 1).err.contains(&format!("the unlock key is still {}", key_id(1))));
    for new in [2, 3] {
        writers.wait_for(100, LIMIT).await;
        let before = succeeds(&cluster, &status).json();
        key_file(&cluster, "key", &[new, new - 1]);
        succeeds(&cluster, &format!("{rotate} --to {}", key_id(new)));
        let after = succeeds(&cluster, &status).json();
        assert_eq!(
            (&after["unlock_key"], after["node_keys"].as_array().unwrap().len()),
            (&key_id(new).into(), 1)
        );
        assert_ne!(after["node_keys"], before["node_keys"]);
    }
    // The new key is appended by mistake, and then the key in use is removed.
    let ids = format!("encryption key-ids --encryption-key-file {}", key_file(&cluster, "key", &[3, 4]));
    assert_eq!(succeeds(&cluster, &ids).text().trim(), format!("{}\n{}", key_id(3), key_id(4)));
    assert!(fails(&cluster, &format!("{rotate} --to {}", key_id(4)), 1).err.contains(&key_id(3)));
    key_file(&cluster, "key", &[4]);
    eventually(|| run(&cluster, "doctor").text().contains(&format!("must provide key {}", key_id(3))));
    eventually(|| {
        let status = run(&cluster, "status");
        status.code == 1 && status.text().contains("its key file would not unlock it")
    });
    key_file(&cluster, "key", &[]);
    assert!(fails(&cluster, &rotate, 6).err.contains("holds no key"));
    writers.wait_for(100, LIMIT).await;
    let records = writers.stop().await;
    assert!(records.iter().all(|record| record.failed + record.unknown == 0));
    cluster.nodes[0].kill();
    fails(&cluster, &rotate, 3);

    refused_start(&cluster, &format!("--encryption-key-file {}", key_file(&cluster, "key", &[1, 2])), 4);
    // A node also rotates at startup.
    key_file(&cluster, "key", &[4, 3]);
    cluster.nodes[0].restart();
    eventually(|| succeeds(&cluster, &status).json()["unlock_key"] == key_id(4));
    cluster.nodes[0].kill();
    key_file(&cluster, "key", &[4]);
    cluster.nodes[0].restart();
    assert!(verify(&cluster.client().await, &records).await > 0);
}

#[test]
fn unfinished_rotation_is_a_warning_until_one_succeeds() {
    const WARNING: &str = "n1 reports: its key rotation is unfinished: admin.bak";
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].env = vec![(KEY_FILE, key_file(&cluster, "key", &[1]))];
    cluster.restart_all_with(&["--bootstrap"]);
    cluster.wait_until_healthy();
    let rotate = format!("encryption rotate --data {}", cluster.nodes[0].dir.display());
    // Not even the superuser can open a link to itself.
    let obstacle = cluster.nodes[0].dir.join("admin.bak");
    std::os::unix::fs::symlink(&obstacle, &obstacle).unwrap();
    key_file(&cluster, "key", &[2, 1]);
    fails(&cluster, &rotate, 6);
    for output in [healthy_status(&cluster), run(&cluster, "doctor")] {
        assert_eq!(output.text().matches(WARNING).count(), 1, "{}", output.text());
    }
    fs::remove_file(obstacle).unwrap();
    succeeds(&cluster, &rotate);
    assert!(fails(&cluster, &rotate, 1).err.contains(&format!("the unlock key is still {}", key_id(2))));
    let doctor = run(&cluster, "doctor");
    assert!(!doctor.text().contains(WARNING), "{}", doctor.text());
}

#[test]
#[ignore = "slow"]
fn node_that_loses_its_log_directory_is_not_ready() {
    let mut cluster = Cluster::new(1);
    let log = cluster.dir().join("log");
    cluster.restart_all_with(&["--bootstrap", "--wal-dir", log.to_str().unwrap()]);
    let health = format!("health --data {}", cluster.nodes[0].dir.display());
    eventually(|| run(&cluster, &health).code == 0);
    cluster.wait_until_healthy();
    // Unlike a deletion, this cannot race with the node's creation of files.
    fs::rename(&log, cluster.dir().join("gone")).unwrap();
    eventually(|| run(&cluster, "status").code == 1);
    assert_eq!(run(&cluster, &health).code, 1);
    for line in ["status", "doctor"] {
        let output = run(&cluster, line);
        let is_named = output.text().contains("n1 reports: its write-ahead log is gone");
        assert!(output.code == 1 && is_named, "{line}: {} {}", output.text(), output.err);
    }
}

#[test]
fn log_moves_to_its_own_directory_and_no_other_is_accepted() {
    let mut cluster = Cluster::single();
    succeeds(&cluster, "kv put only-in-the-log v");
    cluster.nodes[0].kill();
    let (dir, log, moved) =
        (cluster.nodes[0].dir.clone(), cluster.dir().join("log"), cluster.dir().join("moved"));
    let wal_dir = |dir: &Path| format!("--wal-dir {}", dir.display());
    assert!(refused_start(&cluster, &wal_dir(&dir.join("log")), 2).contains("contain one another"));
    let with_key = format!("--encryption-key-file {}", key_file(&cluster, "key", &[1]));
    assert!(refused_start(&cluster, &with_key, 2).contains("not encrypted"));

    cluster.restart_all_with(&["--wal-dir", log.to_str().unwrap()]);
    assert_eq!(succeeds(&cluster, "kv get only-in-the-log").text(), "v");
    assert!(!dir.join("wal").exists() && log.join("wal/newest").exists());
    assert!(cluster.nodes[0].metric("nodenomad_wal_disk_free_bytes") > 0.0);
    cluster.nodes[0].kill();

    fs::rename(&log, &moved).unwrap();
    let before = digests(&dir);
    assert!(refused_start(&cluster, "", 2).contains("--wal-dir"));
    assert!(refused_start(&cluster, &wal_dir(&log), 2).contains("missing or empty") && !log.exists());
    fs::create_dir(&log).unwrap();
    assert!(
        refused_start(&cluster, &wal_dir(&log), 2).contains("missing or empty") && files(&log).is_empty()
    );
    fs::write(log.join("log.json"), r#"{"form": 1, "id": "another"}"#).unwrap();
    assert!(refused_start(&cluster, &wal_dir(&log), 2).contains("not the write-ahead log of"));
    fails(&cluster, &format!("debug wal {}", dir.display()), 2);
    succeeds(&cluster, &format!("debug wal {} {}", dir.display(), wal_dir(&moved)));
    assert_eq!(digests(&dir), before);

    // The log is copied to another disk, and the copy stays behind.
    fs::create_dir(log.join("wal")).unwrap();
    for file in files(&moved) {
        fs::copy(&file, log.join(file.strip_prefix(&moved).unwrap())).unwrap();
    }
    cluster.restart_all_with(&["--wal-dir", moved.to_str().unwrap()]);
    assert_eq!(succeeds(&cluster, "kv get only-in-the-log").text(), "v");
    succeeds(&cluster, "kv put only-in-the-log newer");
    cluster.nodes[0].kill();
    let before = (digests(&dir), digests(&log));
    assert!(refused_start(&cluster, &wal_dir(&log), 2).contains("is an older copy"));
    assert_eq!((digests(&dir), digests(&log)), before);
    cluster.restart_all_with(&["--wal-dir", moved.to_str().unwrap()]);
    assert_eq!(succeeds(&cluster, "kv get only-in-the-log").text(), "newer");
}

//! The backup and restore commands, run against real nodes and a local folder, including common mistakes.
//! Most cases share one cluster.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nodenomad_backup::history_restore::CHANGES_MAX;
use nodenomad_backup::location::Location;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::rows::PartRows;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::Secrets;

use crate::support::Cluster;
use crate::support::commands::{assert_has_fields, fails, healthy_status, run, run_with_input, succeeds};

/// `tests/backup-1` was written by the first release with backups, and is never regenerated.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn backups_of_format_version_1_stay_readable() {
    for (folder, key) in [("plain", None), ("sealed", Some(&b"a key for tests only"[..]))] {
        let folder = format!("{}/tests/backup-1/{folder}", env!("CARGO_MANIFEST_DIR"));
        let location = Location::open(&folder, Exec::Threads).unwrap();
        let repository = Repository::open(location, key, Secrets::System).await.unwrap().unwrap();
        let newest = repository.list(None).await.unwrap().pop().unwrap();
        let record = repository.read_manifest(&newest).await.unwrap();
        assert_eq!(record.check(), Ok(()));
        let mut found = BTreeMap::new();
        for part in &record.parts {
            for row in PartRows::open(&repository, &record.cluster, part).await.unwrap() {
                let row = row.unwrap();
                found.insert((row.key.database().unwrap().number(), row.key.to_name()), row);
            }
        }
        let value_of = |database: u8, name: &[u8]| {
            found.get(&(database, Bytes::copy_from_slice(name))).map(|row| row.value.clone().unwrap())
        };
        assert_eq!((value_of(0, b"/a").unwrap(), value_of(0, b"/gone")), ("second".into(), None));
        assert_eq!(
            (value_of(0, b"/many/40").unwrap(), value_of(0, b"bin\0\xff").unwrap()),
            ("value-40".into(), "v".into())
        );
        assert_eq!(value_of(3, b"other").unwrap(), "in database 3");
        assert!(found[&(0, "/ends".into())].expires_at_ms > Some(4_000_000_000_000));
        let of_kind = |kind| found.values().filter(|row| row.kind == kind).count();
        assert_eq!((of_kind(RowKind::Collection), of_kind(RowKind::Page) > 1), (2, true));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn lost_data_is_restored() {
    let (mut cluster, client) = Cluster::start_replicated(3, "h,p").await;
    let folder = tempfile::tempdir().unwrap();
    from_history(&cluster);
    large_history_restore(&cluster);
    from_folder(&cluster, folder.path());
    encrypted(&cluster, folder.path());
    scheduled_backups(&mut cluster, folder.path());
    point_in_time_restore(&cluster, folder.path());
    log_of_format_version_1_stays_readable(&cluster);
    succeeds(&cluster, "kv put /last words");
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
    recovery_after_quorum_loss(&mut cluster, folder.path()).await;
}

/// The store's file holds one key, and the memtable holds more than a page of keys before it. This needs a real
/// node: simulated nodes flush long before a memtable holds that many keys.
#[test]
fn scans_and_backups_include_every_unflushed_key() {
    const COUNT: usize = 5_001;
    let mut cluster = Cluster::new(1);
    cluster.restart_all_with(&["--bootstrap"]);
    succeeds(&cluster, "kv put /z v");
    // A node flushes its memtables when it stops.
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    cluster.restart_all();
    let c = &cluster;
    let mut script = String::new();
    (0..COUNT - 1).for_each(|n| writeln!(script, "put /c{n:05} v").unwrap());
    assert_eq!(run_with_input(c, "txn run -", script.as_bytes()).code, 0);

    let count = |command: &str| succeeds(c, &format!("{command} -o jsonl")).lines().len();
    let transaction = succeeds(c, "txn begin").text().trim().to_owned();
    let folder = tempfile::tempdir().unwrap();
    let location = folder.path().join("backups");
    let location = location.display();
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, &format!("restore {location} --prefix / --as restored/"));
    let counts = [
        count("range --prefix /"),
        count("range --prefix / --reverse"),
        count(&format!("txn range {transaction} / 0")),
        count("range --prefix restored/ --reverse"),
    ];
    assert_eq!(counts, [COUNT; 4], "forward scan, reverse scan, transaction, restored backup");
}

fn from_history(c: &Cluster) {
    succeeds(c, "kv put /shop/a 1");
    let at = succeeds(c, "kv put /shop/b 2 -o json").json()["ts_text"].as_str().unwrap().to_owned();
    succeeds(c, "kv put /shop/a wrong");
    succeeds(c, "kv del /shop/b");
    succeeds(c, "kv put /shop/new x");
    succeeds(c, "kv put /other y");
    let undo = format!("restore --from history --prefix /shop/ --at {at}");
    let planned = succeeds(c, &format!("{undo} --dry-run -o json")).json();
    assert_has_fields(&planned, "dry_run ts ts_text keys put_back removed transactions duration_ms");
    assert_eq!((planned["put_back"].as_u64(), planned["removed"].as_u64()), (Some(2), Some(1)));
    assert!(succeeds(c, &format!("{undo} --dry-run")).text().contains("restore  /shop/a"));
    let everything = format!("restore --from history --prefix= --at {at}");
    assert!(fails(c, &format!("{everything} --yes"), 2).err.contains("--all"));
    assert!(succeeds(c, &format!("{everything} --all --dry-run")).text().contains("remove   /other"));
    assert_eq!(succeeds(c, "kv get /shop/a").text(), "wrong");
    let unconfirmed = run(c, &undo);
    assert!(
        unconfirmed.code == 2 && unconfirmed.err.contains("--yes"),
        "there is no terminal to confirm on: {unconfirmed:?}"
    );
    succeeds(c, &format!("{undo} -y"));
    assert_eq!((succeeds(c, "kv get /shop/a").text(), succeeds(c, "kv get /shop/b").text()), ("1", "2"));
    assert_eq!((run(c, "kv get /shop/new").code, succeeds(c, "kv get /other").text()), (1, "y"));
    assert!(succeeds(c, &undo).text().contains("nothing has changed"));
    for (line, code, expected) in [
        ("restore --from history --prefix /a --at -9d -y", 1, "retention_ms"),
        ("restore --from history --prefix /a --at 2999-01-01T00:00:00Z -y", 2, "is in the future"),
        ("restore --from history --prefix /a --at 3m", 2, "such as -3m"),
        ("restore --from history --prefix /a", 2, "--at"),
        ("restore", 2, "LOCATION"),
    ] {
        let output = fails(c, line, code);
        assert!(output.err.contains(expected), "{line}: {output:?}");
    }
}

fn large_history_restore(c: &Cluster) {
    let mut script = String::new();
    (0..CHANGES_MAX + 5).for_each(|n| writeln!(script, "put many/{n} x").unwrap());
    let before = succeeds(c, "kv put /before x -o json").json()["ts_text"].as_str().unwrap().to_owned();
    assert_eq!(run_with_input(c, "txn run -", script.as_bytes()).code, 0);
    let undone =
        succeeds(c, &format!("restore --from history --prefix many/ --at {before} -y -o json")).json();
    assert_eq!(undone["removed"].as_u64(), Some(CHANGES_MAX as u64 + 5));
    assert!(undone["transactions"].as_u64() > Some(1));
    assert_eq!(succeeds(c, "range --prefix many/").text(), "");
}

/// The command succeeds, and reports on stderr and in its JSON output whether the backup may lack keys.
fn assert_scan_warning(c: &Cluster, command: &str, expected: bool) {
    let output = succeeds(c, &format!("{command} -o json"));
    let json = output.json();
    let backup = json.get(0).unwrap_or(&json);
    assert_eq!(backup["may_lack_keys"], expected, "{command}: {output:?}");
    assert_eq!(output.err.contains("may lack keys"), expected, "{command}: {output:?}");
}

fn from_folder(c: &Cluster, folder: &Path) {
    let location = folder.join("plain");
    let location = location.display();
    assert!(fails(c, &format!("backup ls {location}"), 1).err.contains("does not exist"));
    std::fs::create_dir(folder.join("plain")).unwrap();
    assert!(fails(c, &format!("backup ls {location}"), 1).err.contains("nomad backup now"));
    let mut script = String::new();
    (0..300).for_each(|n| writeln!(script, "put /bulk/{n} {}", n * 7919).unwrap());
    assert_eq!(run_with_input(c, "txn run -", script.as_bytes()).code, 0);
    let first = succeeds(c, &format!("backup now {location} -o json")).json();
    assert_has_fields(
        &first,
        "id cluster state ts ts_text time_ms rows bytes written_bytes place encrypted stored_bytes files",
    );
    for command in ["backup ls", "backup show", "backup check", "restore --dry-run --overwrite"] {
        assert_scan_warning(c, &format!("{command} {location}"), false);
    }
    // The second backup merges small parts.
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, "kv put /shop/a later");
    let second = succeeds(c, &format!("backup now {location} -o json")).json();
    assert!(second["written_bytes"].as_u64() < second["stored_bytes"].as_u64(), "{second}");
    assert_eq!(succeeds(c, &format!("backup ls {location} -o json")).json().as_array().unwrap().len(), 3);
    assert!(succeeds(c, &format!("backup check {location} --read")).text().contains(": intact;"));
    assert!(healthy_status(c).text().contains("last backup"));
    assert!(fails(c, &format!("restore {location}"), 1).err.contains("--overwrite"));
    succeeds(
        c,
        &format!("restore {location} --prefix /shop/ --as /then/ --backup {}", first["id"].as_str().unwrap()),
    );
    assert_eq!(succeeds(c, "kv get /then/a").text(), "1");
    let planned = |more: &str| {
        let first = first["id"].as_str().unwrap();
        succeeds(c, &format!("restore {location} --backup {first} --dry-run --overwrite -o json{more}"))
            .json()["keys"]
            .as_u64()
    };
    assert!(
        planned(" --prefix /bulk/") == Some(300) && planned("") > Some(300),
        "only keys with the prefix are counted"
    );
    succeeds(c, &format!("restore {location} --prefix /shop/ --as /now/"));
    assert_eq!(succeeds(c, "kv get /now/a").text(), "later");
    assert!(fails(c, &format!("restore {location} --at -9d"), 1).err.contains("the oldest is from"));
    assert!(fails(c, &format!("backup keep {location} 7x"), 2).err.contains("24h,7d,4w,12m"));
    assert!(succeeds(c, &format!("backup keep {location} 1d")).text().starts_with("1 kept, 2 expired"));
    assert_ne!(run(c, "backup now /proc/nowhere/x").code, 0);
    assert!(fails(c, "backup now ftp://somewhere", 2).err.contains("s3://BUCKET/PREFIX"));
    assert!(!fails(c, "backup now s3://me:secret@bucket/x", 2).err.contains("secret"));
}

fn encrypted(c: &Cluster, folder: &Path) {
    let (location, key, other) = (folder.join("sealed"), folder.join("key"), folder.join("other"));
    std::fs::write(&key, "twelve bytes or more\n").unwrap();
    std::fs::write(&other, "twelve other bytes\n").unwrap();
    let (location, key, other) = (location.display(), key.display(), other.display());
    succeeds(c, "kv put /secret secret-plaintext-marker");
    succeeds(c, &format!("backup now {location} --key-file {key}"));
    assert!(fails(c, &format!("backup ls {location}"), 4).err.contains("--key-file"));
    assert!(
        fails(c, &format!("backup ls {location} --key-file {other}"), 4)
            .err
            .contains("cannot be decrypted with this key")
    );
    succeeds(c, &format!("restore {location} --key-file {key} --prefix /secret --as /again"));
    assert_eq!(succeeds(c, "kv get /again").text(), "secret-plaintext-marker");
}

/// Two of three nodes are permanently lost. A new cluster is restored from the third node's data directory.
async fn recovery_after_quorum_loss(c: &mut Cluster, folder: &Path) {
    let (rescue, last) = (folder.join("rescue"), c.nodes[2].dir.clone());
    let (rescue, last) = (rescue.display(), last.display());
    assert!(fails(c, &format!("recover plan --data {last}"), 2).err.contains("the node is running"));
    c.nodes.iter_mut().for_each(crate::support::Node::kill);
    let plan = succeeds(c, &format!("recover plan --data {last} -o json")).json();
    assert!(plan.as_array().unwrap().iter().all(|piece| piece["missing"] == "perhaps"), "{plan}");
    let both = format!("recover plan --data {last} --data {} -o json", c.nodes[0].dir.display());
    let both = succeeds(c, &both).json();
    assert!(both.as_array().unwrap().iter().all(|piece| piece["missing"] == "nothing"), "{both}");
    succeeds(c, &format!("recover apply {rescue} --data {last}"));
    let (new, _client) = Cluster::start_replicated(1, "").await;
    succeeds(&new, &format!("restore {rescue}"));
    assert_eq!(
        (succeeds(&new, "kv get /last").text(), succeeds(&new, "kv get /shop/a").text()),
        ("words", "later")
    );
}

fn point_in_time_restore(c: &Cluster, folder: &Path) {
    let location = folder.join("logged");
    let location = location.display();
    assert!(fails(c, &format!("backup log {location}"), 1).err.contains("nomad backup now"));
    assert!(succeeds(c, "backup log").text().contains("the backup log is off"));
    assert!(!fails(c, "backup log s3://me:secret@bucket/x", 2).err.contains("secret"));
    succeeds(c, "kv put /log/gone x");
    succeeds(c, &format!("backup now {location}"));
    assert_has_fields(
        &succeeds(c, &format!("backup log {location} -o json")).json(),
        "place keep_ms since_ms upto_ms failed",
    );
    fails(c, &format!("backup log {location}-mistyped"), 1);
    let right = succeeds(c, "kv put /log/a right -o json").json()["ts"].as_u64().unwrap();
    succeeds(c, "kv del /log/gone");
    let wrong = succeeds(c, "kv put /log/a wrong -o json").json()["ts"].as_u64().unwrap();
    let begin = Instant::now();
    while run(c, "backup log -o json").json()["upto_ms"].as_u64() <= Some(wrong >> 16) {
        assert!(begin.elapsed() < Duration::from_secs(60), "{:?}", run(c, "backup log"));
    }
    assert!(healthy_status(c).text().contains("backup log"));
    succeeds(c, "backup log --off");
    assert!(succeeds(c, &format!("backup check {location} --read")).text().contains("the log reaches to"));
    succeeds(c, &format!("restore {location} --prefix /log/ --as /log-then/ --at {right}"));
    assert_eq!(
        (succeeds(c, "kv get /log-then/a").text(), succeeds(c, "kv get /log-then/gone").text()),
        ("right", "x")
    );
    succeeds(c, &format!("restore {location} --prefix /log/ --as /log-last/"));
    assert_eq!(
        (succeeds(c, "kv get /log-last/a").text(), run(c, "kv get /log-last/gone").code),
        ("wrong", 1)
    );
    assert!(
        fails(c, &format!("restore {location} --at 2999-01-01T00:00:00Z"), 1).err.contains("the log ends")
    );
}

fn log_of_format_version_1_stays_readable(c: &Cluster) {
    for command in ["backup ls", "backup show", "backup check", "restore --dry-run --overwrite"] {
        for location in ["plain", "logged"] {
            assert_scan_warning(
                c,
                &format!("{command} {}/tests/backup-1/{location}", env!("CARGO_MANIFEST_DIR")),
                true,
            );
        }
    }
    succeeds(c, &format!("restore {}/tests/backup-1/logged --prefix /first/", env!("CARGO_MANIFEST_DIR")));
    let found = ["changed", "gone", "new", "same"]
        .map(|name| run(c, &format!("kv get /first/{name}")).text().to_owned());
    assert_eq!(found, ["third", "", "x", "x"]);
}

fn scheduled_backups(c: &mut Cluster, folder: &Path) {
    // A location without a backup of this cluster, so that the first one is due at once.
    let location = folder.join("scheduled");
    std::fs::create_dir(&location).unwrap();
    std::fs::copy(folder.join("plain/nomad-backup.json"), location.join("nomad-backup.json")).unwrap();
    assert!(succeeds(c, "backup schedule").text().contains("no backups are scheduled"));
    assert!(fails(c, &format!("backup schedule {}", location.display()), 2).err.contains("--every"));
    let before = succeeds(c, "backup schedule -o json").json()["last"]["id"].clone();
    succeeds(c, &format!("backup schedule {} --every 1m --keep 7d", location.display()));
    let begin = Instant::now();
    let has_new_backup = || {
        let output = succeeds(c, "backup schedule -o json").json();
        output["last"]["id"] != before && output["last"]["failed"].is_null()
    };
    while !has_new_backup() {
        assert!(begin.elapsed() < Duration::from_secs(90), "{}", succeeds(c, "backup schedule").text());
        std::thread::sleep(Duration::from_millis(200));
    }
    succeeds(c, "backup schedule --off");
    assert!(succeeds(c, "backup schedule").text().contains("no backups are scheduled"));
}

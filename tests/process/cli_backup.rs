//! Backups as people use them: real nodes, a folder, mistakes. Most cases share one cluster.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::Cluster;
use crate::support::answers::{assert_has, done, fails, feed, run};
use bytes::Bytes;
use nodenomad::backup::place::Place;
use nodenomad::backup::repository::Repository;
use nodenomad::backup::rows::Rows;
use nodenomad::backup::undo::CHANGES_MAX;
use nodenomad::model::row::RowKind;
use nodenomad::net::exec::Exec;
use nodenomad::net::identity::Secrets;

/// What was written by the first program that made backups; `backup-1` is never written again.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn backups_of_the_first_form_open_for_ever() {
    for (folder, key) in [("plain", None), ("sealed", Some(&b"a key for tests only"[..]))] {
        let folder = format!("{}/tests/backup-1/{folder}", env!("CARGO_MANIFEST_DIR"));
        let place = Place::open(&folder, Exec::Threads).unwrap();
        let repository = Repository::open(place, key, Secrets::System).await.unwrap().unwrap();
        let newest = repository.list(None).await.unwrap().pop().unwrap();
        let record = repository.record(&newest).await.unwrap();
        assert_eq!(record.check(), Ok(()));
        let mut found = BTreeMap::new();
        for part in &record.parts {
            for row in Rows::open(&repository, &record.cluster, part).await.unwrap() {
                let row = row.unwrap();
                found.insert((row.key.database().unwrap().number(), row.key.to_name()), row);
            }
        }
        let held = |database: u8, name: &[u8]| {
            found.get(&(database, Bytes::copy_from_slice(name))).map(|row| row.value.clone().unwrap())
        };
        assert_eq!((held(0, b"/a").unwrap(), held(0, b"/gone")), ("second".into(), None));
        assert_eq!(
            (held(0, b"/many/40").unwrap(), held(0, b"bin\0\xff").unwrap()),
            ("value-40".into(), "v".into())
        );
        assert_eq!(held(3, b"other").unwrap(), "in database 3");
        assert!(found[&(0, "/ends".into())].expires_at_ms > Some(4_000_000_000_000));
        let of_kind = |kind| found.values().filter(|row| row.kind == kind).count();
        assert_eq!((of_kind(RowKind::Collection), of_kind(RowKind::Page) > 1), (2, true));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_lost_comes_back() {
    let (mut cluster, client) = Cluster::whole(3, "h,p").await;
    let folder = tempfile::tempdir().unwrap();
    from_history(&cluster);
    many_at_once(&cluster);
    from_a_folder(&cluster, folder.path());
    encrypted(&cluster, folder.path());
    by_itself(&mut cluster, folder.path());
    any_time(&cluster, folder.path());
    a_log_of_the_first_form_opens_for_ever(&cluster);
    done(&cluster, "kv put /last words");
    cluster.equal_digests(&client, Duration::from_secs(60)).await;
    a_majority_is_lost(&mut cluster, folder.path()).await;
}

/// The store's file holds one key, and the memtable holds more than a page of keys before it. This needs a real
/// node: simulated nodes flush long before a memtable holds that many keys.
#[test]
fn scans_and_backups_include_every_unflushed_key() {
    const COUNT: usize = 5_001;
    let mut cluster = Cluster::new(1);
    cluster.restart_all_with(&["--bootstrap"]);
    done(&cluster, "kv put /z v");
    // A node flushes its memtables when it stops.
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    cluster.restart_all();
    let c = &cluster;
    let mut script = String::new();
    (0..COUNT - 1).for_each(|n| writeln!(script, "put /c{n:05} v").unwrap());
    assert_eq!(feed(c, "txn run -", script.as_bytes()).code, 0);

    let count = |command: &str| done(c, &format!("{command} -o jsonl")).lines().len();
    let transaction = done(c, "txn begin").text().trim().to_owned();
    let folder = tempfile::tempdir().unwrap();
    let location = folder.path().join("backups");
    let location = location.display();
    done(c, &format!("backup now {location}"));
    done(c, &format!("restore {location} --prefix / --as restored/"));
    let counts = [
        count("range --prefix /"),
        count("range --prefix / --reverse"),
        count(&format!("txn range {transaction} / 0")),
        count("range --prefix restored/ --reverse"),
    ];
    assert_eq!(counts, [COUNT; 4], "forward scan, reverse scan, transaction, restored backup");
}

fn from_history(c: &Cluster) {
    done(c, "kv put /shop/a 1");
    let at = done(c, "kv put /shop/b 2 -o json").json()["ts_text"].as_str().unwrap().to_owned();
    done(c, "kv put /shop/a wrong");
    done(c, "kv del /shop/b");
    done(c, "kv put /shop/new x");
    done(c, "kv put /other y");
    let undo = format!("restore --from history --prefix /shop/ --at {at}");
    let planned = done(c, &format!("{undo} --dry-run -o json")).json();
    assert_has(&planned, "dry_run ts ts_text keys put_back removed transactions duration_ms");
    assert_eq!((planned["put_back"].as_u64(), planned["removed"].as_u64()), (Some(2), Some(1)));
    assert!(done(c, &format!("{undo} --dry-run")).text().contains("put back  /shop/a"));
    assert_eq!(done(c, "kv get /shop/a").text(), "wrong");
    let asked = run(c, &undo);
    assert!(asked.code == 2 && asked.err.contains("--yes"), "nobody is here to agree: {asked:?}");
    done(c, &format!("{undo} -y"));
    assert_eq!((done(c, "kv get /shop/a").text(), done(c, "kv get /shop/b").text()), ("1", "2"));
    assert_eq!((run(c, "kv get /shop/new").code, done(c, "kv get /other").text()), (1, "y"));
    assert!(done(c, &undo).text().contains("nothing has changed"));
    for (line, code, says) in [
        ("restore --from history --prefix /a --at -9d -y", 1, "retention_ms"),
        ("restore --from history --prefix /a --at 2999-01-01T00:00:00Z -y", 2, "has not come yet"),
        ("restore --from history --prefix /a --at 3m", 2, "like -3m"),
        ("restore --from history --prefix /a", 2, "--at"),
        ("restore", 2, "PLACE"),
    ] {
        let told = fails(c, line, code);
        assert!(told.err.contains(says), "{line}: {told:?}");
    }
}

fn many_at_once(c: &Cluster) {
    let mut script = String::new();
    (0..CHANGES_MAX + 5).for_each(|n| writeln!(script, "put many/{n} x").unwrap());
    let before = done(c, "kv put /before x -o json").json()["ts_text"].as_str().unwrap().to_owned();
    assert_eq!(feed(c, "txn run -", script.as_bytes()).code, 0);
    let undone = done(c, &format!("restore --from history --prefix many/ --at {before} -y -o json")).json();
    assert_eq!(undone["removed"].as_u64(), Some(CHANGES_MAX as u64 + 5));
    assert!(undone["transactions"].as_u64() > Some(1));
    assert_eq!(done(c, "range --prefix many/").text(), "");
}

/// The command succeeds, and reports on stderr and in its JSON output whether the backup may lack keys.
fn assert_scan_warning(c: &Cluster, command: &str, expected: bool) {
    let answer = done(c, &format!("{command} -o json"));
    let json = answer.json();
    let backup = json.get(0).unwrap_or(&json);
    assert_eq!(backup["may_lack_keys"], expected, "{command}: {answer:?}");
    assert_eq!(answer.err.contains("may lack keys"), expected, "{command}: {answer:?}");
}

fn from_a_folder(c: &Cluster, folder: &Path) {
    let place = folder.join("plain");
    let place = place.display();
    assert!(fails(c, &format!("backup ls {place}"), 1).err.contains("does not exist"));
    std::fs::create_dir(folder.join("plain")).unwrap();
    assert!(fails(c, &format!("backup ls {place}"), 1).err.contains("nomad backup now"));
    let mut script = String::new();
    (0..300).for_each(|n| writeln!(script, "put /bulk/{n} {}", n * 7919).unwrap());
    assert_eq!(feed(c, "txn run -", script.as_bytes()).code, 0);
    let first = done(c, &format!("backup now {place} -o json")).json();
    assert_has(
        &first,
        "id cluster state ts ts_text time_ms rows bytes written_bytes place encrypted stored_bytes files",
    );
    for command in ["backup ls", "backup show", "backup check", "restore --dry-run"] {
        assert_scan_warning(c, &format!("{command} {place}"), false);
    }
    // Small parts become one.
    done(c, &format!("backup now {place}"));
    done(c, "kv put /shop/a later");
    let second = done(c, &format!("backup now {place} -o json")).json();
    assert!(second["written_bytes"].as_u64() < second["stored_bytes"].as_u64(), "{second}");
    assert_eq!(done(c, &format!("backup ls {place} -o json")).json().as_array().unwrap().len(), 3);
    assert!(done(c, &format!("backup check {place} --read")).text().contains("whole"));
    assert!(done(c, "status").text().contains("last backup"));
    assert!(fails(c, &format!("restore {place}"), 1).err.contains("--overwrite"));
    done(
        c,
        &format!("restore {place} --prefix /shop/ --as /then/ --backup {}", first["id"].as_str().unwrap()),
    );
    assert_eq!(done(c, "kv get /then/a").text(), "1");
    let planned = |more: &str| {
        let first = first["id"].as_str().unwrap();
        done(c, &format!("restore {place} --backup {first} --dry-run -o json{more}")).json()["keys"].as_u64()
    };
    assert!(planned(" --prefix zebra") == Some(0) && planned("") > Some(300), "only what is wanted counts");
    done(c, &format!("restore {place} --prefix /shop/ --as /now/"));
    assert_eq!(done(c, "kv get /now/a").text(), "later");
    assert!(fails(c, &format!("restore {place} --at -9d"), 1).err.contains("the oldest shows"));
    assert!(fails(c, &format!("backup keep {place} 7x"), 2).err.contains("24h,7d,4w,12m"));
    assert!(done(c, &format!("backup keep {place} 1d")).text().starts_with("1 kept, 2 forgotten"));
    assert_ne!(run(c, "backup now /proc/nowhere/x").code, 0);
    assert!(fails(c, "backup now ftp://somewhere", 2).err.contains("s3://BUCKET/PREFIX"));
    assert!(!fails(c, "backup now s3://me:secret@bucket/x", 2).err.contains("secret"));
}

fn encrypted(c: &Cluster, folder: &Path) {
    let (place, key, other) = (folder.join("sealed"), folder.join("key"), folder.join("other"));
    std::fs::write(&key, "twelve bytes or more\n").unwrap();
    std::fs::write(&other, "twelve other bytes\n").unwrap();
    let (place, key, other) = (place.display(), key.display(), other.display());
    done(c, "kv put /secret marker-that-nobody-reads");
    done(c, &format!("backup now {place} --key-file {key}"));
    assert!(fails(c, &format!("backup ls {place}"), 4).err.contains("--key-file"));
    assert!(fails(c, &format!("backup ls {place} --key-file {other}"), 4).err.contains("does not open"));
    done(c, &format!("restore {place} --key-file {key} --prefix /secret --as /again"));
    assert_eq!(done(c, "kv get /again").text(), "marker-that-nobody-reads");
}

/// Two of three nodes are gone for good, and a new cluster is made of what the third one has.
async fn a_majority_is_lost(c: &mut Cluster, folder: &Path) {
    let (rescue, last) = (folder.join("rescue"), c.nodes[2].dir.clone());
    let (rescue, last) = (rescue.display(), last.display());
    assert!(fails(c, &format!("recover plan --data {last}"), 2).err.contains("the node runs"));
    c.nodes.iter_mut().for_each(crate::support::Node::kill);
    let plan = done(c, &format!("recover plan --data {last} -o json")).json();
    assert!(plan.as_array().unwrap().iter().all(|piece| piece["missing"] == "perhaps"), "{plan}");
    let both = format!("recover plan --data {last} --data {} -o json", c.nodes[0].dir.display());
    let both = done(c, &both).json();
    assert!(both.as_array().unwrap().iter().all(|piece| piece["missing"] == "nothing"), "{both}");
    done(c, &format!("recover apply {rescue} --data {last}"));
    let (new, _client) = Cluster::whole(1, "").await;
    done(&new, &format!("restore {rescue}"));
    assert_eq!((done(&new, "kv get /last").text(), done(&new, "kv get /shop/a").text()), ("words", "later"));
}

fn any_time(c: &Cluster, folder: &Path) {
    let place = folder.join("logged");
    let place = place.display();
    assert!(fails(c, &format!("backup log {place}"), 1).err.contains("nomad backup now"));
    assert!(done(c, "backup log").text().contains("logs no changes"));
    assert!(!fails(c, "backup log s3://me:secret@bucket/x", 2).err.contains("secret"));
    done(c, "kv put /log/gone x");
    done(c, &format!("backup now {place}"));
    assert_has(
        &done(c, &format!("backup log {place} -o json")).json(),
        "place keep_ms since_ms upto_ms failed",
    );
    fails(c, &format!("backup log {place}-mistyped"), 1);
    let right = done(c, "kv put /log/a right -o json").json()["ts"].as_u64().unwrap();
    done(c, "kv del /log/gone");
    let wrong = done(c, "kv put /log/a wrong -o json").json()["ts"].as_u64().unwrap();
    let begin = Instant::now();
    while run(c, "backup log -o json").json()["upto_ms"].as_u64() <= Some(wrong >> 16) {
        assert!(begin.elapsed() < Duration::from_secs(60), "{:?}", run(c, "backup log"));
    }
    assert!(done(c, "status").text().contains("backup log"));
    done(c, "backup log --off");
    assert!(done(c, &format!("backup check {place} --read")).text().contains("the log leads on"));
    done(c, &format!("restore {place} --prefix /log/ --as /log-then/ --at {right}"));
    assert_eq!(
        (done(c, "kv get /log-then/a").text(), done(c, "kv get /log-then/gone").text()),
        ("right", "x")
    );
    done(c, &format!("restore {place} --prefix /log/ --as /log-last/"));
    assert_eq!((done(c, "kv get /log-last/a").text(), run(c, "kv get /log-last/gone").code), ("wrong", 1));
    assert!(fails(c, &format!("restore {place} --at 2999-01-01T00:00:00Z"), 1).err.contains("the log ends"));
}

fn a_log_of_the_first_form_opens_for_ever(c: &Cluster) {
    for command in ["backup ls", "backup show", "backup check", "restore --dry-run"] {
        for location in ["plain", "logged"] {
            assert_scan_warning(
                c,
                &format!("{command} {}/tests/backup-1/{location}", env!("CARGO_MANIFEST_DIR")),
                true,
            );
        }
    }
    done(c, &format!("restore {}/tests/backup-1/logged --prefix /first/", env!("CARGO_MANIFEST_DIR")));
    let found = ["changed", "gone", "new", "same"]
        .map(|name| run(c, &format!("kv get /first/{name}")).text().to_owned());
    assert_eq!(found, ["third", "", "x", "x"]);
}

fn by_itself(c: &mut Cluster, folder: &Path) {
    // A location without a backup of this cluster, so that the first one is due at once.
    let place = folder.join("scheduled");
    std::fs::create_dir(&place).unwrap();
    std::fs::copy(folder.join("plain/nomad-backup.json"), place.join("nomad-backup.json")).unwrap();
    assert!(done(c, "backup schedule").text().contains("no backups by itself"));
    assert!(fails(c, &format!("backup schedule {}", place.display()), 2).err.contains("--every"));
    let before = done(c, "backup schedule -o json").json()["last"]["id"].clone();
    done(c, &format!("backup schedule {} --every 1m --keep 7d", place.display()));
    let begin = Instant::now();
    let is_made = || {
        let told = done(c, "backup schedule -o json").json();
        told["last"]["id"] != before && told["last"]["failed"].is_null()
    };
    while !is_made() {
        assert!(begin.elapsed() < Duration::from_secs(90), "{}", done(c, "backup schedule").text());
        std::thread::sleep(Duration::from_millis(200));
    }
    done(c, "backup schedule --off");
    assert!(done(c, "backup schedule").text().contains("no backups by itself"));
}

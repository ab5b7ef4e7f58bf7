//! Backups under ordinary mistakes and accidents: lost files and mounts, ignored keys, mistyped arguments.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::commands::{fails, run, run_with_input, succeeds};
use crate::support::{Cluster, NOMAD};

/// One node with the key `/a`, the path of a backup location that does not exist yet, and a key file.
fn setup() -> (Cluster, String, String) {
    let cluster = Cluster::single();
    succeeds(&cluster, "kv put /a 1");
    let [location, key] = ["backups", "key"].map(|name| cluster.dir().join(name).display().to_string());
    fs::write(&key, "twelve bytes or more\n").unwrap();
    (cluster, location, key)
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort();
    all
}

fn states(c: &Cluster, arguments: &str) -> Vec<Value> {
    let backups = succeeds(c, &format!("backup ls {arguments} -o jsonl")).lines();
    backups.iter().map(|backup| backup["state"].clone()).collect()
}

/// Repeats the command until its JSON output meets the condition.
fn poll(c: &Cluster, command: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let begin = Instant::now();
    loop {
        let output = run(c, &format!("{command} -o json")).json();
        if condition(&output) {
            return output;
        }
        assert!(begin.elapsed() < Duration::from_secs(30), "{command}: {output}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Writes a key, waits until the backup log has the write, and returns its timestamp.
fn put_logged(c: &Cluster, key: &str, value: &str) -> u64 {
    let ts = succeeds(c, &format!("kv put {key} {value} -o json")).json()["ts"].as_u64().unwrap();
    poll(c, "backup log", |log| log["upto_ms"].as_u64() > Some(ts >> 16) && log["failed"].is_null());
    ts
}

#[test]
fn a_lost_head_file_is_repaired_and_never_replaces_the_key() {
    let (c, location, key) = &setup();
    let encrypted = format!("{location} --key-file {key}");
    succeeds(c, &format!("backup now {encrypted}"));
    fs::remove_file(format!("{location}/nomad-backup.json")).unwrap();
    let before = files(Path::new(location));
    for command in ["backup now", "backup ls", "backup check"] {
        assert!(fails(c, &format!("{command} {encrypted}"), 7).err.contains("nomad backup repair"));
    }
    fails(c, &format!("backup repair {location}"), 4);
    assert_eq!(files(Path::new(location)), before);
    succeeds(c, &format!("backup repair {encrypted}"));
    succeeds(c, &format!("backup now {encrypted}"));
    assert_eq!(states(c, &encrypted), ["whole", "whole"]);

    fs::remove_dir_all(format!("{location}/keys")).unwrap();
    assert!(fails(c, &format!("backup check {encrypted}"), 7).err.contains("has no key"));
    fails(c, &format!("backup repair {location}"), 7);
}

#[test]
fn concurrent_first_backups_are_both_readable() {
    let (c, location, key) = &setup();
    for round in 0..3 {
        let location = format!("{location}{round}");
        let start =
            |_| c.command(&["backup", "now", &location, "--key-file", key]).stdout(Stdio::null()).spawn();
        for child in [0, 1].map(start) {
            assert!(child.unwrap().wait().unwrap().success());
        }
        assert_eq!(states(c, &format!("{location} --key-file {key}")), ["whole", "whole"]);
    }
}

#[test]
fn a_key_file_is_never_ignored() {
    let (c, location, key) = &setup();
    succeeds(c, &format!("backup now {location}"));
    let refused = fails(c, &format!("backup now {location} --full --key-file {key}"), 2);
    assert!(refused.err.contains("is not encrypted"), "{refused:?}");
    assert_eq!(states(c, location).len(), 1);
}

#[test]
fn an_altered_head_file_does_not_disable_encryption() {
    let (c, location, key) = &setup();
    succeeds(c, &format!("backup now {location} --key-file {key}"));
    fs::write(format!("{location}/nomad-backup.json"), r#"{"form": 1, "encrypted": false}"#).unwrap();
    let before = files(Path::new(location));
    fails(c, &format!("backup now {location} --key-file {key}"), 2);
    fails(c, &format!("backup now {location}"), 2);
    assert_eq!(files(Path::new(location)), before);
    succeeds(c, &format!("backup repair {location} --key-file {key}"));
    assert_eq!(states(c, &format!("{location} --key-file {key}")), ["whole"]);
}

#[test]
fn only_a_new_location_suggests_a_new_key() {
    let (c, location, key) = &setup();
    let short = format!("{key}-short");
    fs::write(&short, "short").unwrap();
    assert!(fails(c, &format!("backup now {location} --key-file {short}"), 2).err.contains("urandom"));
    succeeds(c, &format!("backup now {location} --key-file {key}"));
    for command in ["backup now", "backup ls"] {
        assert!(!fails(c, &format!("{command} {location} --key-file {short}"), 2).err.contains("urandom"));
    }
}

#[test]
#[ignore = "slow"]
fn the_log_waits_for_a_lost_mount_and_catches_up() {
    let (c, location, _) = &setup();
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, &format!("backup log {location}"));
    // The next segment is three seconds away, so no write is in progress during the rename.
    put_logged(c, "/a", "before");
    fs::rename(location, format!("{location}.away")).unwrap();
    let ts = succeeds(c, "kv put /a while-away -o json").json()["ts"].clone();
    poll(c, "backup log", |log| log["failed"].is_string());
    assert!(!Path::new(location).exists());
    assert!(run(c, "doctor").text().contains("nomad-backup.json"));
    fs::rename(format!("{location}.away"), location).unwrap();
    put_logged(c, "/a", "after");
    succeeds(c, &format!("restore {location} --prefix /a --as /then --at {ts}"));
    assert_eq!(succeeds(c, "kv get /then").text(), "while-away");
}

#[test]
#[ignore = "slow"]
fn doctor_reports_a_key_that_disappears_under_the_log() {
    let (mut cluster, location, key) = setup();
    cluster.nodes[0].terminate();
    cluster.nodes[0].env.push(("NODENOMAD_BACKUP_KEY_FILE", key.clone()));
    cluster.restart_all();
    let c = &cluster;
    succeeds(c, &format!("backup now {location} --key-file {key}"));
    succeeds(c, &format!("backup log {location}"));
    put_logged(c, "/a", "before");
    fs::remove_dir_all(format!("{location}/keys")).unwrap();
    succeeds(c, "kv put /a unreadable");
    poll(c, "backup log", |log| log["failed"].is_string());
    let findings = run(c, "doctor -o json").json().to_string();
    assert!(findings.contains("no key"), "{findings}");
}

#[test]
fn retention_keeps_the_backup_that_the_log_needs() {
    let (c, location, _) = &setup();
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, &format!("backup log {location}"));
    let ts = put_logged(c, "/a", "logged");
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, &format!("backup keep {location} 1m"));
    succeeds(c, &format!("restore {location} --prefix /a --as /then --at {ts}"));
    assert_eq!(succeeds(c, "kv get /then").text(), "logged");
}

#[test]
fn a_schedule_recognizes_a_manual_backup_under_another_spelling() {
    let (c, location, _) = &setup();
    let manual = succeeds(c, &format!("backup now {location}/ -o json")).json();
    succeeds(c, &format!("backup schedule {location} --every 1h --keep 24h,7d"));
    let schedule = poll(c, "backup schedule", |schedule| schedule["last"]["place"] == **location);
    assert_eq!(schedule["last"]["id"], manual["id"]);
    assert_eq!(states(c, location), ["whole"]);
}

#[test]
fn damage_is_recorded_and_the_next_backup_repairs_it() {
    let (c, location, _) = &setup();
    succeeds(c, &format!("backup now {location}"));
    let chunks =
        files(Path::new(location)).into_iter().filter(|file| file.iter().any(|part| part == "tiles"));
    let chunk = chunks.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let original = fs::read(&chunk).unwrap();
    let mut damaged = original.clone();
    damaged[20] ^= 1;
    fs::write(&chunk, damaged).unwrap();
    for flag in [" --read", ""] {
        let checked = run(c, &format!("backup check {location}{flag}"));
        assert!(checked.code == 7 && checked.err.contains("--full"), "{checked:?}");
    }
    let first = succeeds(c, &format!("backup ls {location} -o raw")).text().trim().to_owned();
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, &format!("backup check {location} --read"));
    assert_eq!(states(c, location), ["damaged", "whole"]);

    fs::write(&chunk, original).unwrap();
    succeeds(c, &format!("backup check {location} --read --backup {first}"));
    assert_eq!(states(c, location), ["whole", "whole"]);
}

#[test]
fn a_restore_that_matches_no_key_fails() {
    let (c, location, _) = &setup();
    succeeds(c, &format!("backup now {location}"));
    let failure = fails(c, &format!("restore {location} --prefix /a* --as /w/"), 1);
    assert!(failure.err.contains("no key in the backup starts with /a*"), "{failure:?}");
}

#[test]
fn a_dry_run_counts_matching_and_existing_keys() {
    // More than a page of the backup and of the cluster's scan.
    const COUNT: u64 = 9_000;
    let (c, location, _) = &setup();
    let script = |line: fn(u64) -> String| (0..COUNT).map(line).collect::<String>();
    assert_eq!(run_with_input(c, "txn run -", script(|n| format!("put /k/{n:04} v\n")).as_bytes()).code, 0);
    succeeds(c, &format!("backup now {location}"));
    assert_eq!(
        run_with_input(c, "txn run -", script(|n| format!("del /k/{:04}\n", n / 3 * 3)).as_bytes()).code,
        0
    );
    succeeds(c, "kv put /w/1 v");
    for (arguments, keys, existing) in
        [("", COUNT + 1, COUNT / 3 * 2 + 1), (" --prefix /a", 1, 1), (" --prefix /k/000 --as /w/", 10, 1)]
    {
        let plan =
            succeeds(c, &format!("restore {location} --dry-run --overwrite -o json{arguments}")).json();
        assert_eq!((&plan["keys"], &plan["existing"]), (&keys.into(), &existing.into()), "{arguments}");
    }
    assert_eq!(run(c, "kv get /k/0000").code, 1, "a dry run writes nothing");

    let overwritten = succeeds(c, &format!("restore {location} --overwrite"));
    assert!(overwritten.err.contains("keys that the backup does not contain stay"), "{overwritten:?}");
    succeeds(c, "kv get /w/1");
}

#[test]
fn a_dry_run_has_the_exit_code_of_its_restore() {
    let (c, location, _) = &setup();
    let schema =
        r#"{"title": "p", "x-prefix": "/p/", "properties": {"n": {"type": "integer", "x-unique": true}}}"#;
    assert_eq!(run_with_input(c, "schema apply -", schema.as_bytes()).code, 0);
    let at = succeeds(c, r#"kv put /p/1 {"n":1} -o json"#).json()["ts_text"].as_str().unwrap().to_owned();
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, "kv del /p/1");
    succeeds(c, r#"kv put /p/2 {"n":1}"#);
    for (arguments, code, cause) in [
        (location.clone(), 1, "--overwrite"),
        (format!("{location} --overwrite"), 1, "now belongs to /p/2"),
        (format!("{location} --prefix /none"), 1, "no key in the backup starts with"),
        (format!("{location} --prefix= --overwrite"), 2, "--all"),
        (format!("--from history --prefix /p/1 --at {at}"), 2, "--on-conflict"),
    ] {
        for mode in ["--dry-run", "--yes"] {
            let output = fails(c, &format!("restore {arguments} {mode}"), code);
            assert!(output.err.contains(cause), "{arguments} {mode}: {output:?}");
        }
    }
}

#[test]
fn the_restore_that_a_recovery_prints_brings_back_users_and_settings_but_no_lock() {
    let (mut old, location, _) = setup();
    succeeds(&old, "user add ann");
    succeeds(&old, "config set undo_window_ms 7m");
    succeeds(&old, "kv put /locks/nightly holder --ttl 1h");
    assert_eq!(old.nodes[0].terminate(), Some(0));
    let saved = succeeds(&old, &format!("recover apply {location} --data {}", old.nodes[0].dir.display()));
    let printed = saved.text().trim_end().rsplit_once("nomad ").unwrap().1;

    let new = &Cluster::single();
    succeeds(new, "kv put /locks/early holder --ttl 1h");
    let plain = succeeds(new, &format!("restore {location} --dry-run"));
    assert!(plain.err.contains("users, roles and settings are left out"), "{plain:?}");
    let restored = succeeds(new, printed);
    assert!(restored.err.contains("backup schedule") && !restored.err.contains("left out"), "{restored:?}");
    assert!(succeeds(new, "user ls").text().contains("ann"));
    assert!(succeeds(new, "config get undo_window_ms").text().contains("7m"));
    assert_eq!((succeeds(new, "kv get /a").text(), run(new, "kv get /locks/nightly").code), ("1", 1));
    succeeds(new, &format!("restore {location} --prefix /locks/nightly"));
    succeeds(new, "kv get /locks/nightly");
}

#[test]
fn the_first_example_of_the_manual_restores_the_old_value() {
    let (c, ..) = &setup();
    let example = include_str!("../../docs/backup.md").split("```sh\n").nth(1).unwrap();
    let example = example.split("```").next().unwrap().replace("--dry-run", "--yes");
    let script = format!("nomad() {{ {NOMAD} -c {} \"$@\"; }}\n{example}", c.context().display());
    let output = Command::new("sh").args(["-ec", &script]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(succeeds(c, "kv get /shop/a").text(), "right");
}

#[test]
fn a_backup_overwrites_no_file_of_the_user() {
    let (c, location, key) = &setup();
    fs::create_dir_all(format!("{location}/keys")).unwrap();
    let own = ["FORMAT.md", "keys/first.json"].map(|name| format!("{location}/{name}"));
    own.iter().for_each(|file| fs::write(file, "mine").unwrap());
    succeeds(c, &format!("backup now {location} --key-file {key}"));
    assert_eq!(own.map(|file| fs::read_to_string(file).unwrap()), ["mine", "mine"]);
    assert!(Path::new(location).join("nomad-backup-format.md").exists());
}

#[test]
fn mistyped_locations_are_refused_with_the_probable_spelling() {
    let (c, ..) = &setup();
    for (typed, hint) in [("s3:/bucket/x", "s3://BUCKET"), ("host:/srv/b", "mount"), ("~/b", "$HOME")] {
        let output = c.command(&["backup", "now", typed]).current_dir(c.dir()).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{typed}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(hint), "{output:?}");
    }
}

#[test]
fn errors_name_the_clusters_of_a_shared_location() {
    let ((c, location, _), (other, ..)) = (&setup(), &setup());
    assert!(fails(c, &format!("restore {location}"), 1).err.contains("does not exist"));
    succeeds(other, "kv put /a other");
    let ids = [c, other].map(|cluster| succeeds(cluster, &format!("backup now {location} -o json")).json());
    let ids = ids.map(|backup| backup["cluster"].as_str().unwrap().to_owned());
    let failure = fails(c, &format!("restore {location}"), 1);
    assert!(ids.iter().all(|id| failure.err.contains(&format!("--cluster {id}"))), "{failure:?}");
    succeeds(c, &format!("restore {location} --cluster {} --prefix /a --as /b", &ids[1][..8]));
    assert_eq!(succeeds(c, "kv get /b").text(), "other");
}

#[test]
fn the_read_flag_works_in_either_position() {
    let (c, location, _) = &setup();
    succeeds(c, &format!("backup now {location}"));
    for arguments in ["--read {}", "{} --read", "--read 100 {}", "{} --read=100"] {
        let checked =
            succeeds(c, &format!("backup check {} -o json", arguments.replace("{}", location))).json();
        assert_eq!(checked["files_read"], 1, "{arguments}");
    }
    fails(c, "backup check --read", 2);
    fails(c, &format!("backup check {location} --read 101"), 2);
}

#[test]
fn a_watch_does_not_resume_in_a_restored_cluster() {
    let (lost, location, _) = &setup();
    let position = succeeds(lost, "kv put /b 2 -o json").json()["ts"].clone();
    succeeds(lost, "kv del /b");
    succeeds(lost, &format!("backup now {location}"));
    let restored = &Cluster::single();
    succeeds(restored, &format!("restore {location}"));
    // It would never report the deletion of /b.
    let refused = fails(restored, &format!("kv watch --prefix / --limit 1 --from {position}"), 1);
    assert!(refused.err.contains("restored from a backup"), "{refused:?}");
    assert_eq!(succeeds(restored, "kv watch --prefix / --limit 1 --from -2m").lines()[0]["key"], "/a");
}

#[test]
fn an_interrupted_restore_resumes() {
    let (c, location, _) = &setup();
    for arguments in
        ["/done/same 1", "/done/expiring 1 --ttl 1h", "/done/changed 1", "/done/ttl 1", "/missing 1"]
    {
        succeeds(c, &format!("kv put {arguments}"));
    }
    succeeds(c, &format!("backup now {location}"));
    // The state after an interruption: only some keys are restored. Two of them change before the second run.
    succeeds(c, &format!("restore {location} --prefix /done/ --as /new/done/"));
    succeeds(c, "kv put /new/done/changed 2");
    succeeds(c, "kv put /new/done/ttl 1 --ttl 1h");
    let rows = || {
        let names = ["done/same", "done/expiring", "done/changed", "done/ttl"];
        names.map(|name| succeeds(c, &format!("kv get /new/{name} -o json")).json()["ts"].as_u64().unwrap())
    };
    let before = rows();
    let report = succeeds(c, &format!("restore {location} --prefix / --as /new/ --overwrite -o json")).json();
    let after = rows();
    assert_eq!([0, 1, 2, 3].map(|n| after[n] > before[n]), [false, false, true, true]);
    assert_eq!((report["keys"].as_u64(), report["unchanged"].as_u64()), (Some(6), Some(2)));
    for name in ["done/changed", "missing"] {
        assert_eq!(succeeds(c, &format!("kv get /new/{name}")).text().trim(), "1");
    }
}

#[test]
fn a_location_that_the_node_cannot_use_is_refused_at_once() {
    let (c, location, key) = &setup();
    let encrypted = format!("{location}-encrypted");
    succeeds(c, &format!("backup now {location}"));
    succeeds(c, &format!("backup now {encrypted} --key-file {key}"));
    succeeds(c, &format!("backup schedule {location} --every 1h"));
    for (unusable, cause) in [(format!("{location}-typo"), "nomad-backup.json"), (encrypted, "is encrypted")]
    {
        for arguments in
            [&["backup", "schedule", &unusable, "--every", "1h"][..], &["backup", "log", &unusable]]
        {
            // Only the command has the key, and that is of no use to the node.
            let output = c.command(arguments).env("NODENOMAD_BACKUP_KEY_FILE", key).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.code() == Some(1) && error.contains(cause), "{arguments:?}: {output:?}");
        }
    }
    assert_eq!(succeeds(c, "backup schedule -o json").json()["place"], **location);
    assert!(succeeds(c, "backup log -o json").json()["place"].is_null());
}

#[test]
fn a_watch_does_not_resume_across_a_restore_into_an_older_cluster() {
    let standby = &Cluster::single();
    let (lost, location, _) = &setup();
    let position = succeeds(lost, "kv put /b 2 -o json").json()["ts"].clone();
    succeeds(lost, "kv del /b");
    succeeds(lost, "kv put /bb 3");
    succeeds(lost, &format!("backup now {location}"));
    succeeds(standby, "kv put /own 1");
    let watch = |prefix: &str| format!("kv watch --prefix {prefix} --limit 1 --from {position}");

    // A copy under other names has no history to miss.
    succeeds(standby, &format!("restore {location} --prefix /b --as /copy"));
    assert_eq!(succeeds(standby, &watch("/copy")).lines()[0]["key"], "/copyb");

    succeeds(standby, &format!("restore {location} --prefix /b"));
    let refused = fails(standby, &watch("/b"), 1);
    assert!(refused.err.contains("a backup of another cluster"), "{refused:?}");
    assert_eq!(succeeds(standby, &watch("/own")).lines()[0]["key"], "/own");
    let after = succeeds(standby, "kv put /own 2 -o json").json()["ts"].clone();
    succeeds(standby, "kv put /b 4");
    assert_eq!(succeeds(standby, &format!("kv watch /b --limit 1 --from {after}")).lines()[0]["value"], "4");

    // A cluster has the history of its own backups.
    succeeds(lost, &format!("restore {location} --overwrite"));
    assert_eq!(succeeds(lost, &watch("/b")).lines()[0]["change"], "deleted");
}

//! Function libraries and consumer groups in backups, and consumer groups in shards that split and migrate.

use super::*;
use crate::support::commands::{CommandOutput, eventually, succeeds};

fn load(line: &mut RespConnection, name: &str) {
    let code =
        format!("#!lua name={name}\nredis.register_function('{name}', function() return '{name}' end)");
    line.send(&[b"FUNCTION", b"LOAD", code.as_bytes()]);
    assert_eq!(line.next_words(), name);
}

/// Creates a stream whose entries and pending lists fill many pages, with two groups.
fn create_groups(line: &mut RespConnection, stream: &str) {
    for batch in 0..6 {
        let adds = (1..=100).map(|n| format!("XADD {stream} {}-1 field {n:0100}", batch * 100 + n));
        line.pipeline(&Vec::from_iter(adds).join("; "));
    }
    let commands = "XGROUP CREATE # one 0; XGROUP CREATE # two 590-1; XGROUP CREATECONSUMER # two idle; \
                    XREADGROUP GROUP one ada COUNT 400 STREAMS # >; XREADGROUP GROUP one bob COUNT 100 STREAMS # >; \
                    XACK # one 2-1 450-1; XCLAIM # one bob 0 3-1; XDEL # 4-1";
    let replies = line.pipeline(&commands.replace('#', stream));
    assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
}

/// The stream with its groups, consumers and pending entries, including their times.
fn describe(line: &mut RespConnection, stream: &str) -> String {
    line.ask(&format!("XINFO STREAM {stream} FULL COUNT 0"))
}

#[track_caller]
fn assert_groups_continue(line: &mut RespConnection, stream: &str) {
    let mut ask = |command: &str| line.ask(&command.replace('#', stream));
    assert_eq!(ask("XPENDING # one"), ":498 1-1 500-1 ada 398 bob 100");
    assert!(ask("XREADGROUP GROUP one bob COUNT 1 STREAMS # 0").starts_with(&format!("{stream} 3-1 ")));
    assert!(ask("XREADGROUP GROUP one eve COUNT 1 STREAMS # >").starts_with(&format!("{stream} 501-1 ")));
    assert!(ask("XREADGROUP GROUP two idle COUNT 1 STREAMS # >").starts_with(&format!("{stream} 591-1 ")));
    assert_eq!(ask("XACK # one 1-1 2-1 501-1"), ":2");
}

/// Creates a user with these permissions, and returns a function that runs `nomad` as that user.
fn user<'c>(cluster: &'c Cluster, name: &str, permissions: &str) -> impl Fn(&str) -> CommandOutput + use<'c> {
    let context = cluster.dir().join(format!("{name}.toml")).display().to_string();
    succeeds(cluster, &format!("role add {name} {permissions}"));
    succeeds(cluster, &format!("user add {name} --role {name}"));
    succeeds(cluster, &format!("user cert {name} --file {context}"));
    move |line| {
        let mut command = std::process::Command::new(cluster.command(&[]).get_program());
        command.env("XDG_CONFIG_HOME", cluster.dir()).env("XDG_STATE_HOME", cluster.dir());
        let output = command.args(line.split(' ')).args(["-c", &context]).output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        CommandOutput { code: output.status.code().unwrap(), out: output.stdout, err }
    }
}

#[test]
fn a_full_restore_brings_back_functions() {
    let ((mut source, source_port), (target, port)) = (start_gateway("admin"), start_gateway("admin"));
    let [full, recovered] = ["full", "recovered"].map(|name| target.dir().join(name).display().to_string());
    let [mut old, mut line] = [source_port, port].map(RespConnection::open);
    load(&mut old, "saved");
    assert_eq!(old.ask("SET app/key 1"), "+OK");
    // A backup needs no further permission for the libraries, and a partial backup does not read them.
    assert_eq!(user(&source, "archivist", "read")(&format!("backup now {full}")).code, 0);
    let partial = user(&source, "app", "read:app/")(&format!("backup now {full}-app --prefix app/"));
    assert_eq!(partial.code, 0, "{partial:?}");
    let denied = user(&source, "ops", "monitor operate config")(&format!("backup now {full}-ops"));
    assert!(denied.code == 4 && !std::path::Path::new(&format!("{full}-ops")).exists(), "{denied:?}");

    succeeds(&target, &format!("restore {full} --prefix app/"));
    let refused = user(&target, "loader", "read write")(&format!("restore {full} --overwrite"));
    assert!(refused.code == 4 && refused.err.contains("config"), "{refused:?}");
    assert_eq!(line.ask("FCALL saved 0"), "-ERR Function not found");

    load(&mut line, "own");
    assert!(succeeds(&target, &format!("restore {full} --overwrite")).err.contains("stay as they are"));
    assert_eq!(
        line.pipeline("FCALL own 0; FCALL saved 0; FUNCTION FLUSH"),
        ["own", "-ERR Function not found", "+OK"]
    );
    for _ in 0..2 {
        assert!(!succeeds(&target, &format!("restore {full} --overwrite")).err.contains("stay as they are"));
        assert_eq!(line.ask("FCALL saved 0"), "saved");
    }
    assert!(succeeds(&target, "audit -o raw").text().contains("restore the Redis function libraries"));

    load(&mut old, "later");
    source.nodes[0].kill();
    succeeds(&source, &format!("recover apply {recovered} --data {}", source.nodes[0].dir.display()));
    assert_eq!(line.ask("FUNCTION FLUSH"), "+OK");
    succeeds(&target, &format!("restore {recovered} --overwrite"));
    assert_eq!(line.pipeline("FCALL saved 0; FCALL later 0"), ["saved", "later"]);
}

#[test]
fn consumer_groups_survive_backup_and_restore() {
    let ((source, source_port), (target, port)) = (start_gateway("admin"), start_gateway("admin"));
    let location = source.dir().join("backups").display().to_string();
    let [mut old, mut line] = [source_port, port].map(RespConnection::open);
    assert_eq!(old.ask("XGROUP CREATE small group $ MKSTREAM"), "+OK");
    succeeds(&source, &format!("backup now {location}"));
    create_groups(&mut old, "jobs");
    // This backup is incremental.
    succeeds(&source, &format!("backup now {location}"));
    succeeds(&target, &format!("restore {location}"));
    succeeds(&target, &format!("restore {location} --prefix jobs --as copy"));
    for (from, to) in [("small", "small"), ("jobs", "jobs"), ("jobs", "copy")] {
        assert_eq!(describe(&mut line, to), describe(&mut old, from));
    }
    assert_groups_continue(&mut line, "jobs");
    assert_groups_continue(&mut line, "copy");
}

#[test]
#[ignore = "slow"]
fn consumer_groups_survive_a_split_and_a_migration() {
    let (mut cluster, port) = (Cluster::new(2), free_port());
    cluster.start_all_with_settings("", &[("rebalance", "0"), ("replicas", "1")]);
    assert_eq!(cluster.nodes[0].terminate(), Some(0));
    cluster.restart_all_with(&["--redis", &format!("127.0.0.1:{port}"), "--redis-user", "admin"]);
    let [mut line, mut reader] = [port; 2].map(RespConnection::open);
    eventually(|| line.ask("XGROUP CREATE later group $ MKSTREAM") == "+OK");
    let streams = ["early", "jobs"];
    streams.iter().for_each(|stream| create_groups(&mut line, stream));
    let before = streams.map(|stream| describe(&mut line, stream));
    reader.post("XREADGROUP GROUP group ada BLOCK 0 STREAMS later >");

    let child = succeeds(&cluster, "shard split 1 --at job -o json").json()["child"].clone();
    assert_eq!(streams.map(|stream| describe(&mut line, stream)), before);
    succeeds(&cluster, &format!("migrate --shard {child} --to {}", cluster.nodes[1].id()));
    assert_eq!(streams.map(|stream| describe(&mut line, stream)), before);

    streams.iter().for_each(|stream| assert_groups_continue(&mut line, stream));
    assert_eq!([line.ask("XADD later 1-1 f v"), reader.next_words()], ["1-1", "later 1-1 f v"]);
}

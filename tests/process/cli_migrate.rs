//! The migration, shard and node commands against one real cluster: the output that scripts rely on, and the
//! requests that are refused.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::job::migration::Stage;
use serde_json::Value;

use crate::support::Cluster;
use crate::support::commands::{assert_has_fields, fails, fields, run, run_with_input, succeeds};

const EVENT_FIELDS: &str = "migration shard source target stage state bytes_done bytes_total bytes_per_s seconds_left write_pause_us";

/// The time within which an undone migration ends.
const END_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a user shard, the nodes that have its replicas, and a node that has none.
async fn pick_shard(cluster: &Cluster) -> (u64, Vec<u64>, u64) {
    let map = cluster.client().await.map();
    // Skip a shard whose migration can still be undone, because it has a replica on every node.
    let route = map.shards().find(|route| route.shard != ShardId::META && route.replicas.len() == 3).unwrap();
    let holders: Vec<u64> = route.replicas.iter().map(|replica| replica.node.0).collect();
    let free = map.members().map(|(node, _)| node.0).find(|node| !holders.contains(node)).unwrap();
    (route.shard.0, holders, free)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_commands_are_stable_for_scripts() {
    let mut cluster = Cluster::new(4);
    // Disable rebalancing, so that only the requested migrations run.
    cluster.start_all_with_settings("h,q", &[("rebalance", "0")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    for n in 0..200 {
        client.put(format!("k{n:03}").as_bytes(), vec![b'v'; 1000]).await.unwrap();
    }
    proposed_target(&cluster).await;
    migrations(&cluster).await;
    mistakes(&cluster).await;
    killed_while_watching(&cluster).await;
    migrate_meta_shard(&cluster).await;
    plans(&cluster);
    leader_transfers_and_why(&cluster).await;
    splits(&cluster).await;
    apply_plan(&cluster);
    nodes(&cluster);
    let removed = &mut cluster.nodes[3];
    let (code, log) = (removed.wait_for_exit(), removed.log());
    assert!(
        code == Some(4) && log.contains("this node was removed") && log.contains("try: "),
        "{code:?} {log}"
    );
    cluster.wait_for_equal_digests(&client, Duration::from_secs(30)).await;
}

/// Without `--to`, the command proposes the one free node, and moves nothing unless it is confirmed.
async fn proposed_target(c: &Cluster) {
    let (shard, _, free) = pick_shard(c).await;
    let unconfirmed = run(c, &format!("migrate --shard {shard}"));
    let reason = format!("n{free} is the only node that can take a replica of s{shard}");
    assert!(unconfirmed.code == 2 && unconfirmed.err.starts_with(&reason), "{unconfirmed:?}");
    assert!(unconfirmed.err.contains("rerun with --yes"), "{unconfirmed:?}");
    let plan = succeeds(c, &format!("migrate plan --shard {shard} -o json")).json();
    assert_eq!(plan["changes"][0]["target"], free, "{plan}");
    assert!(fails(c, "migrate --shard 999 --yes", 1).err.contains("shard s999 does not exist"));
    assert!(fails(c, &format!("migrate plan --shard {shard} --to 0"), 1).err.contains("n0 does not exist"));
}

async fn migrations(c: &Cluster) {
    let (shard, holders, to) = pick_shard(c).await;
    let command = format!("migrate --shard {shard} --from {} --yes --keep-p99 10ms -o jsonl", holders[0]);
    let moved = succeeds(c, &command);
    let events = moved.lines();
    events.iter().for_each(|event| assert_has_fields(event, EVENT_FIELDS));
    let mut stages: Vec<_> = events.iter().map(|event| event["stage"].as_str().unwrap()).collect();
    stages.dedup();
    assert_eq!(stages, Stage::ALL.map(|stage| stage.to_string()));
    let last = events.last().unwrap();
    assert_eq!((&last["state"], &last["stage"]), (&"done".into(), &"cleanup".into()), "{last}");
    assert_eq!((last["source"].as_u64(), last["target"].as_u64()), (Some(holders[0]), Some(to)));
    assert!(last["write_pause_us"].as_u64().is_some(), "{last}");
    assert_has_fields(last, "keep_p99_us p99_before_us p99_during_us p99_after_us");
    assert_eq!(last["keep_p99_us"], 10_000, "{last}");
    // An election during the copy leads to the full check.
    assert!(last["check"] == "majority" || last["check"] == "full", "{last}");
    let id = last["migration"].as_u64().unwrap();
    let all = succeeds(c, "migrate ls -o json").json();
    let listed = all.as_array().unwrap().iter().find(|item| item["id"] == id).unwrap();
    assert!(fields(listed).contains("undo_left_ms") && listed["state"] == "done", "{listed}");

    let undone = succeeds(c, &format!("migrate undo m{id}"));
    assert!(undone.text().contains(&format!("s{shard} is back on n{}", holders[0])), "{undone:?}");
    let shown = succeeds(c, &format!("migrate show m{id}"));
    assert!(shown.text().contains("undone"), "{shown:?}");

    // Migrate again, detached and from the fullest node. The migration may finish at any point during the
    // next commands, so pausing and resuming it may be refused.
    let id = start_migration(c, &format!("migrate --shard {shard} --to {to}")).await;
    run(c, &format!("migrate pause {id}"));
    run(c, &format!("migrate resume {id}"));
    let watched = run(c, &format!("migrate show {id} --watch"));
    assert!(matches!(watched.code, 0 | 1), "{watched:?}");
    succeeds(c, "migrate limit 50MiB/s");
    assert_eq!(succeeds(c, "config get migration_bytes_per_s -o raw").text().trim(), "52428800");
    succeeds(c, "migrate limit none");
}

/// Starts a detached migration as soon as the previous one has ended, and returns its ID.
async fn start_migration(c: &Cluster, command: &str) -> String {
    let begin = Instant::now();
    loop {
        let started = run(c, &format!("{command} --detach -o raw"));
        if started.code == 0 {
            return started.text().trim().to_owned();
        }
        assert!(started.code == 3 && started.err.contains("is about to end"), "{started:?}");
        assert!(begin.elapsed() < END_TIMEOUT, "{started:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Kills the watching command in each stage of a migration. The migration must still complete normally.
async fn killed_while_watching(c: &Cluster) {
    let (shard, holders, to) = pick_shard(c).await;
    for stage in Stage::ALL {
        let id =
            start_migration(c, &format!("migrate --shard {shard} --from {} --to {to}", holders[0])).await;
        let watch = ["migrate", "show", &id, "--watch", "-o", "jsonl"];
        let mut watching = c.command(&watch).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let lines = BufReader::new(watching.stdout.take().unwrap()).lines();
        let events = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let reached =
            |event: &Value| Stage::ALL.iter().find(|item| item.to_string() == event["stage"]).copied();
        let _ = events.into_iter().find(|event| reached(event) >= Some(stage));
        watching.kill().unwrap();
        watching.wait().unwrap();
        assert_eq!(
            succeeds(c, &format!("migrate show {id} --watch -o jsonl")).lines().pop().unwrap()["state"],
            "done"
        );
        succeeds(c, &format!("migrate undo {id}"));
    }
}

/// Migrating the meta shard moves only the voter role, and an undo moves it back.
async fn migrate_meta_shard(c: &Cluster) {
    let map = c.client().await.map();
    let meta = map.shard(ShardId::META).unwrap();
    let from = meta.replicas.iter().find(|replica| replica.voter).unwrap().node;
    let to = meta.replicas.iter().find(|replica| !replica.voter).unwrap().node;
    let moved = succeeds(c, &format!("migrate --shard 0 --from {from} --to {to} -o jsonl"));
    let last = moved.lines().pop().unwrap();
    assert_eq!((&last["state"], &last["bytes_total"]), (&"done".into(), &0.into()), "{last}");
    let undone = succeeds(c, &format!("migrate undo m{}", last["migration"]));
    assert!(undone.text().contains(&format!("{from} is a voter of s0 again")), "{undone:?}");
    assert!(fails(c, &format!("migrate plan --shard 0 --to {to}"), 2).err.contains("moves only a vote"));
}

async fn mistakes(c: &Cluster) {
    let (shard, holders, _) = pick_shard(c).await;
    assert!(fails(c, "migrate --shard 999 --to 1", 1).err.contains("shard s999 does not exist"));
    assert!(fails(c, &format!("migrate --shard {shard} --to 99"), 1).err.contains("node n99 does not exist"));
    let duplicate = format!("migrate --shard {shard} --from {} --to {}", holders[0], holders[1]);
    assert!(fails(c, &duplicate, 2).err.contains("already"));
    assert!(fails(c, "migrate show m999", 1).err.contains("migration m999 does not exist"));
    assert!(fails(c, "migrate undo m999", 1).err.contains("migration m999 does not exist"));
}

fn plans(c: &Cluster) {
    let plan = succeeds(c, "migrate plan --drain n4 -o json").json();
    assert_has_fields(&plan, "changes room bytes seconds");
    let changes = plan["changes"].as_array().unwrap();
    let of_four = |change: &&Value| change["source"] == 4 && change["reason"] == "drain";
    assert!(changes.iter().filter(of_four).all(|change| change["may_fail"].as_u64() >= Some(1)), "{plan}");
    changes.iter().for_each(|change| assert_has_fields(change, "shard source target bytes may_fail reason"));
    let dry = succeeds(c, "node drain n4 --dry-run -o json").json();
    assert_eq!(dry["changes"], plan["changes"], "both commands show the same plan");
    assert_eq!(succeeds(c, "node show n4 -o json").json()["state"], "up", "a dry run changes nothing");
    succeeds(c, "migrate plan --rebalance");
    fails(c, "migrate plan", 2);
    assert!(fails(c, "migrate plan --join n99", 1).err.contains("node n99 does not exist"));
}

async fn leader_transfers_and_why(c: &Cluster) {
    let (shard, holders, free) = pick_shard(c).await;
    for to in [holders[1], holders[2], holders[2]] {
        let transfer = succeeds(c, &format!("shard lead s{shard} --to n{to} -o json")).json();
        assert_has_fields(&transfer, "shard before leader write_pause_us");
        assert_eq!((&transfer["shard"], &transfer["leader"]), (&shard.into(), &to.into()), "{transfer}");
        assert_eq!(
            succeeds(c, &format!("shard show {shard} -o json")).json()["leader"],
            to,
            "the new leader is visible immediately"
        );
    }
    let again = succeeds(c, &format!("shard lead {shard} --to {}", holders[2]));
    assert!(again.text().contains("already"), "{again:?}");
    let no_replica = fails(c, &format!("shard lead {shard} --to {free}"), 2);
    assert!(no_replica.err.contains("the replicas that can lead it are on"), "{no_replica:?}");
    assert!(fails(c, "shard lead 999 --to 1", 1).err.contains("shard s999 does not exist"));

    let why = succeeds(c, &format!("why shard {shard}"));
    assert!(why.text().contains(&format!("its leader is on n{}", holders[2])), "{why:?}");
    let why = succeeds(c, &format!("why node n{free} -o json")).json();
    assert!(why["sentences"].as_array().is_some_and(|all| all.len() >= 3), "{why}");
    let first = succeeds(c, "migrate ls -o raw").text().lines().next().unwrap().to_owned();
    assert!(succeeds(c, &format!("why migration {first}")).text().contains(&first));
    for missing in ["shard 999", "node 99", "migration 999"] {
        assert!(fails(c, &format!("why {missing}"), 1).err.contains("does not exist"));
    }
}

async fn splits(c: &Cluster) {
    let shard = 2; // from h to q
    for (wrong, code, why) in [
        ("999", 1, "shard s999 does not exist"),
        ("0", 2, "holds the cluster metadata and cannot be split"),
        (&format!("{shard} --at zz"), 2, "must be inside the range"),
    ] {
        let refused = fails(c, &format!("shard split {wrong}"), code);
        assert!(refused.err.contains(why), "{refused:?}");
    }
    // The shard's last migration may still be in its undo window. The split is refused until that migration
    // has ended.
    let begin = Instant::now();
    let result = loop {
        let result = run(c, &format!("shard split s{shard} --at k100 -o json"));
        if result.code == 0 {
            break result.json();
        }
        assert!(result.code == 3 && begin.elapsed() < END_TIMEOUT, "{result:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert_has_fields(&result, "shard child key took_ms");
    assert_eq!((&result["shard"], &result["key"]), (&shard.into(), &"k100".into()), "{result}");
    let child = result["child"].as_u64().unwrap();
    assert_eq!(succeeds(c, "kv get k150 -o raw").text().len(), 1000, "the new shard serves the key");
    let all = succeeds(c, "shard ls -o json").json();
    let of = |id: u64| all.as_array().unwrap().iter().find(|item| item["id"] == id).unwrap().clone();
    assert_eq!((&of(shard)["end"], &of(child)["start"]), (&"k100".into(), &"k100".into()), "{all}");
    let again = succeeds(c, &format!("shard split {child}"));
    assert!(again.text().contains(&format!("split s{child} at k1")), "{again:?}");
}

fn apply_plan(c: &Cluster) {
    let plan = succeeds(c, "migrate plan --drain n4 -o json");
    let count = plan.json()["changes"].as_array().unwrap().len() as u64;
    let fed = |args: &str| run_with_input(c, args, &plan.out);
    let applied = fed("migrate apply - -o jsonl");
    assert_eq!(applied.code, 0, "{applied:?}");
    let last = applied.lines().pop().unwrap();
    assert_has_fields(&last, "plan moves moved under_way state reason started_at_ms ended_at_ms");
    assert_eq!((&last["state"], &last["moved"]), (&"done".into(), &count.into()), "{last}");
    assert!(last["ended_at_ms"].as_u64() > Some(0), "the command returned before the plan ended: {last}");
    let again = fed("migrate apply -");
    assert!(again.code == 4 && again.err.contains("\ntry: "), "{again:?}");
    assert_eq!(run_with_input(c, "migrate apply -", b"{}").code, 2);
    fails(c, "migrate apply /nowhere", 2);
    let plans = succeeds(c, "migrate plans -o json").json();
    assert_eq!(plans.as_array().unwrap().len(), 1, "{plans}");
    let stopped = succeeds(c, &format!("migrate stop p{} -o json", last["plan"])).json();
    assert!(matches!(stopped["state"].as_str(), Some("done" | "stopping" | "stopped")), "{stopped}");
    assert!(fails(c, "migrate stop p999", 1).err.contains("plan p999 does not exist"));
}

fn nodes(c: &Cluster) {
    let holds = fails(c, "node remove n2 --yes", 4);
    assert!(holds.err.contains("still holds") && holds.err.contains("nomad node drain n2"), "{holds:?}");
    assert!(fails(c, "node drain n99", 1).err.contains("node n99 does not exist"));
    succeeds(c, "node drain n4 --wait");
    let four = succeeds(c, "node show n4 -o json").json();
    assert_eq!(
        (&four["state"], &four["replicas"]),
        (&"draining".into(), &1.into()),
        "only the replica of the meta shard remains"
    );
    let fewer = fails(c, "node drain n3", 4);
    assert!(fewer.err.contains("2 nodes remain for the 3 replicas"), "{fewer:?}");
    let unconfirmed = run(c, "node remove n4");
    assert_eq!(unconfirmed.code, 2, "there is no terminal to confirm on: {unconfirmed:?}");
    succeeds(c, "node undrain n4");
    assert_eq!(succeeds(c, "node show n4 -o json").json()["state"], "up");
    succeeds(c, "node drain n4");
    succeeds(c, "node drain n4 --wait");
    succeeds(c, "node remove n4 --dry-run");
    succeeds(c, "node remove n4 --yes");
    let left = succeeds(c, "node ls -o json").json();
    assert_eq!(left.as_array().unwrap().len(), 3, "{left}");
    assert!(fails(c, "node undrain n4", 1).err.contains("has left"));
}

//! `nomad undo` against a real cluster.

use std::process::Command;

use serde_json::json;

use crate::support::commands::{run, run_with_input, succeeds};
use crate::support::{Cluster, NOMAD};
use nodenomad_model::id::ShardId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_goes_back_through_the_changes_of_its_user() {
    let c = &Cluster::single();
    succeeds(c, "user add ann --role admin");
    let context = c.dir().join("ann.toml");
    succeeds(c, &format!("user cert ann --file {}", context.display()));
    let ann = |line: &str, code: i32| {
        let output = Command::new(NOMAD).arg("-c").arg(&context).args(line.split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    ann("config set undo_window_ms 5m", 0);
    ann("kv put /a/1 x", 0);
    ann("kv del --prefix /a/ --yes", 0);
    ann("config set undo_window_ms 7m", 0);
    succeeds(c, "kv put /b/1 x");
    succeeds(c, "kv del --prefix /b/ --yes");
    succeeds(c, "migrate limit 1MiB");

    for command in
        ["nomad config set undo_window_ms 5m", "nomad job undo ", "nomad config reset undo_window_ms"]
    {
        assert!(ann("undo --dry-run -o raw", 0).starts_with(command), "{command}");
        assert!(ann("undo", 2).contains("rerun with --yes"));
        assert!(ann("undo --yes", 0).contains(command), "{command}");
    }
    assert!(ann("undo --yes", 1).contains("nothing to undo"));
    assert_eq!(succeeds(c, "kv get /a/1").text(), "x");
    assert_eq!(run(c, "kv get /b/1").code, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_reverts_a_plan_and_then_a_migration() {
    let mut cluster = Cluster::new(4);
    cluster.start_all_with_settings("m", &[("rebalance", "0"), ("undo_window_ms", "10m")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    let c = &cluster;
    let shards: Vec<ShardId> =
        client.map().shards().map(|it| it.shard).filter(|it| *it != ShardId::META).collect();
    succeeds(c, &format!("migrate --shard {} --yes", shards[0]));
    let plan = succeeds(c, &format!("migrate plan --shard {} -o json", shards[1]));
    let applied = run_with_input(c, "migrate apply -", &plan.out);
    assert_eq!(applied.code, 0, "{applied:?}");
    let activity = succeeds(c, "top --once --screen activity");
    assert!(activity.text().contains("requested by "), "{}", activity.text());

    let moves = succeeds(c, "migrate ls -o json").json();
    for (kind, migration) in ["plan", "migration"].into_iter().zip(moves.as_array().unwrap().iter().rev()) {
        let id = &migration["id"];
        let undone = succeeds(c, "undo --yes -o json").json();
        assert!(undone["change"].as_str().unwrap().starts_with(kind), "{undone}");
        assert_eq!(undone["commands"], json!([format!("nomad migrate undo m{id}")]));
        assert_eq!(succeeds(c, &format!("migrate show m{id} -o json")).json()["state"], "undone");
    }
}

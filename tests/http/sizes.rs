//! `/v1/sizes` and `nomad kv du`: collections, indexes, disks, and what restricted users see.

use serde_json::{Value, json};

use crate::operator::{assert_same, cli, items};
use crate::support::process::commands::{fails, run_with_input, succeeds};
use crate::support::{Cluster, Http, eventually};

const SCHEMA: &str =
    r#"{"title":"pay","x-prefix":"/shop/pay/","properties":{"to":{"type":"string","x-unique":true}}}"#;

fn listed(sizes: &Value) -> Vec<String> {
    let line = |it: &Value| {
        format!("{} {} {}", it["type"].as_str().unwrap(), it["name"].as_str().unwrap(), it["keys"])
    };
    items(&sizes["entries"]).iter().map(line).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn sizes_include_only_what_the_caller_may_read() {
    let mut cluster = Cluster::new(2);
    let settings = [("replicas", "1"), ("rebalance", "0"), ("balance_leaders", "0")];
    cluster.start_all_with_settings("/shop/orders/2", &settings);
    assert_eq!(run_with_input(&cluster, "schema apply -", SCHEMA.as_bytes()).code, 0);
    let elements: Vec<String> = (0..900).map(|n| format!("{n:030}")).collect();
    for line in [
        "role add orders read:/shop/orders/",
        "user add ann --role orders",
        "user add bob --role monitor",
        "kv put /shop/orders/1 12345",
        "kv put /shop/orders/2 12345",
        r#"kv put /shop/pay/1 {"to":"a-secret-name"}"#,
        "kv put \x1b[2J:a b",
        &format!("list push /queue {}", elements.join(" ")),
    ] {
        succeeds(&cluster, line);
    }

    let admin = Http::admin(&cluster, 0).await;
    let all = admin.get("/v1/sizes").await.ok();
    assert_eq!(listed(&all), ["key /queue 1", "folder /shop/ 3", "indexes pay 0", "folder \x1b[2J: 1"]);
    assert!(all["entries"][0]["bytes"].as_u64().unwrap() > 20_000 && all["is_estimate"] == false, "{all}");
    let printed = cli(&cluster, "kv du");
    assert_same(&all, &printed, "bytes keys is_estimate entries");
    assert_same(&all["disks"], &printed["disks"], "node held_bytes");
    assert!(items(&all["disks"]).len() == 2 && all["disks"][0]["log_bytes"].as_u64() > Some(0), "{all}");
    let table = succeeds(&cluster, "kv du");
    assert!(table.text().contains(r"\x1b[2J:") && !table.out.contains(&0x1b), "{table:?}");
    assert_eq!(listed(&cli(&cluster, "kv du /shop/ --limit 1")), ["indexes pay 0", "other  3"]);
    fails(&cluster, "kv du _/", 4);
    fails(&cluster, "kv du --delimiter abcdefghijklmnopq", 2);
    admin.get("/v1/sizes?prefix=_/").await.problem(400, "invalid");

    // The second node has no shards, so its gateway must check the permissions for another member.
    for node in 0..2 {
        let ann = Http::user(&cluster, node, "ann").await;
        for (prefix, folder) in [("", "folder /shop/ 2"), ("/shop/", "folder /shop/orders/ 2")] {
            let own = ann.get(&format!("/v1/sizes?prefix={prefix}")).await.ok();
            assert_eq!(listed(&own), [folder]);
            assert_eq!(
                (&own["bytes"], &own["disks"], &own["warnings"]),
                (&json!(38), &json!([]), &json!([]))
            );
        }
        ann.get("/v1/sizes?prefix=/shop/pay/").await.problem(403, "forbidden");
        let monitored = Http::user(&cluster, node, "bob").await.get("/v1/sizes").await.ok();
        assert!(listed(&monitored).is_empty() && items(&monitored["disks"]).len() == 2, "{monitored}");
    }

    cluster.nodes[1].kill();
    let partial = admin.get("/v1/sizes").await.ok();
    assert_eq!((listed(&partial), items(&partial["disks"]).len()), (listed(&all), 1));
    assert!(partial["warnings"][0].as_str().unwrap().contains("the disk of n2"), "{partial}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_that_only_a_job_keeps_is_attributed_to_it() {
    let cluster = Cluster::single();
    let admin = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "config set retention_ms 1s");
    succeeds(&cluster, "config set memtable_bytes 64KiB");
    admin.put("/v1/kv?key=old/1").body(vec![b'x'; 100_000]).await.ok();
    succeeds(&cluster, "kv del --prefix old/ -y");
    let mut count = 0;
    eventually("the deleted value is held", async || {
        // New keys cause a flush. An overwrite would add recent history, which a compaction dates together with the old.
        count += 1;
        admin.put(&format!("/v1/kv?key=new/{count}")).body(vec![b'x'; 100_000]).await.ok();
        admin.get("/v1/sizes").await.ok()["disks"][0]["held_bytes"]["job"].as_u64() > Some(0)
    })
    .await;
    assert!(succeeds(&cluster, "kv du").text().contains("of history for a job"));
}

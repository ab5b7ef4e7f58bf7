//! The incident of a forgotten prefix that fills the disk.

use futures_util::future::try_join_all;

use crate::support::Cluster;
use crate::support::commands::succeeds;
use crate::support::terminal::Terminal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_prefix_is_found_in_top_with_only_the_keys_on_the_screen() {
    let cluster = Cluster::single();
    let client = &cluster.client().await;
    for (prefix, keys, bytes) in [
        ("/app/cache/", 50, 1000),
        ("/app/tmp/export-2019/", 100, 50_000),
        ("/app/tmp/upload/", 20, 5000),
        ("/accounts/", 100, 100),
        ("session:", 100, 100),
    ] {
        let put = |n| async move { client.put(format!("{prefix}{n}").as_bytes(), vec![b'v'; bytes]).await };
        try_join_all((0..keys).map(put)).await.unwrap();
    }
    // The largest reserve makes the disk full, unless the machine has more space than that.
    let reserve_bytes: u64 = 1 << 40;
    succeeds(&cluster, &format!("config set disk_reserve_bytes {reserve_bytes}"));
    let free_bytes = succeeds(&cluster, "kv du -o json").json()["disks"][0]["free_bytes"].as_u64().unwrap();

    let mut top = Terminal::start(cluster.command(&["top"]), 80, 24);
    if free_bytes < reserve_bytes {
        top.wait_for(&["full", "nomad kv du"]);
    }
    for (hint, key, largest) in [
        ("Keys", "9", "/app/"),
        ("o by size", "o", "/app/"),
        ("enter open", "\r", "/app/tmp/"),
        ("enter open", "\r", "/app/tmp/export-2019/"),
    ] {
        top.wait_for(&[hint]);
        top.press(key);
        top.wait_for(&["Largest of", &format!("│{largest} ")]);
        let screen = top.text();
        let first_row = screen.lines().skip_while(|line| !line.contains("SIZE↓")).nth(1).unwrap();
        assert!(first_row.contains(&format!("│{largest} ")), "{screen}");
    }
    top.wait_for(&["keys in /app/tmp/", "4.8 MiB    100 █████████"]);
}

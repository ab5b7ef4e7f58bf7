//! `nomad kv ls`, and `nomad kv get` of collections.

use serde_json::json;

use crate::support::Cluster;
use crate::support::commands::{fails, succeeds};
use crate::support::terminal::Terminal;

#[test]
fn keys_of_every_type_are_listed_and_shown() {
    let cluster = &Cluster::single();
    let items: Vec<String> = (0..450).map(|n| n.to_string()).collect();
    succeeds(cluster, &format!("list push /d/list {}", items.join(" ")));
    succeeds(cluster, "map put /h a \x1b[2J");
    succeeds(cluster, "kv put /v\x1b abc --ttl 1h");

    let rows = succeeds(cluster, "kv ls / --sizes").lines();
    assert_eq!(rows[0], json!({"key": "/d/", "type": "folder"}));
    assert!(rows[1]["type"] == "map" && rows[1]["length"] == 1, "{rows:?}");
    assert!(rows[2]["value_bytes"] == 3 && rows[2]["expires_at_ms"].is_u64(), "{rows:?}");
    assert_eq!(succeeds(cluster, "kv ls --delimiter= --limit 2 -o raw").text(), "/d/list\n/h\n");
    assert_eq!(succeeds(cluster, "kv ls /none -o json").json(), json!([]));
    let table = succeeds(cluster, "kv ls -o table");
    assert!(table.text().contains("3 B") && table.text().ends_with("m  /v\\x1b\n"), "{table:?}");

    assert!(fails(cluster, "kv get /h", 2).err.contains("--elements"));
    assert_eq!(
        succeeds(cluster, "kv get /h --elements").lines(),
        [json!({"field": "a", "value": "\x1b[2J"})]
    );
    assert_eq!(succeeds(cluster, "kv get /d/list --elements -o raw").text(), items.join("\n") + "\n");
    let mut terminal = Terminal::start(cluster.command(&["kv", "get", "/h"]), 80, 24);
    terminal.wait_for(&[r"a  \x1b[2J"]);
    assert_eq!(terminal.wait(), Some(0));
}

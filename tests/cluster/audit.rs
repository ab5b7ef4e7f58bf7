//! The audit log of a whole cluster, in simulated time.

use std::time::Duration;

use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::access::Verb;
use nodenomad_simulation::{World, for_first, for_seeds};
use serde_json::Value;

use crate::query::restricted_client;

/// Returns the audit log entries of machine `n`.
async fn audit_entries(world: &World, n: usize) -> Vec<Value> {
    let node = world.machine(n).id();
    let lines = world.client("reader").await.audit(node, 1_000).await.unwrap();
    lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Every node logs the requests that it received itself, and the log survives a power cut.
#[test]
fn receiving_node_logs_the_request_durably() {
    for_first("receiving_node_logs_the_request_durably", [1, 2], |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "balance_leaders", "0").await;
        let is_setting_change =
            |line: &Value| line["what"] == "set balance_leaders" && line["result"] == "done";
        let mut found = 0;
        for n in 0..3 {
            let before = audit_entries(&world, n).await;
            found += before.iter().filter(|line| is_setting_change(line)).count();
            assert!(before.iter().all(|line| line["node"] == world.machine(n).id().0), "{before:?}");
            world.machine(n).cut_power();
            assert!(world.machine(n).start().await);
            let is_back =
                || async { world.client("again").await.audit(world.machine(n).id(), 1).await.is_ok() };
            world.until("the node responds", Duration::from_secs(30), is_back).await;
            assert_eq!(audit_entries(&world, n).await, before);
        }
        assert_eq!(found, 1);
        let joined = audit_entries(&world, 0).await;
        let joined = joined.iter().filter(|line| line["what"].as_str().unwrap().starts_with("join as n"));
        assert_eq!(joined.count(), 2, "the other two nodes joined");
        assert_eq!(world.machine(0).id(), NodeId(1));
    });
}

#[test]
fn a_refused_plan_is_logged() {
    for_seeds("a_refused_plan_is_logged", [1], |world| async move {
        world.start_single_node().await;
        let ann = restricted_client(&world, "ann", &[("read", "k/"), ("access", "")]).await;
        let range = KeyRange::with_prefix(b"k/").unwrap();
        assert!(ann.require_permissions(&[Verb::Read, Verb::Write], &range).await.is_err());
        let denials = || async {
            let lines = ann.audit(world.machine(0).id(), 100).await.unwrap();
            let entries = lines.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
            Vec::from_iter(entries.filter(|entry| entry["result"] == "forbidden"))
        };
        world.until("it is logged", Duration::from_secs(5), || async { !denials().await.is_empty() }).await;
        let [entry] = &denials().await[..] else { panic!("only one permission is missing") };
        assert_eq!([&entry["who"], &entry["what"]], ["client ann", "check for the permission write"]);
    });
}

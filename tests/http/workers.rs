//! Warnings about background work in `status`, `doctor`, REST and gRPC.

use nodenomad_api::proto;
use nodenomad_net::wire::{SchemaApply, SchemaRequest, admin_request, schema_request};
use serde_json::json;

use crate::operator::{cli, items};
use crate::support::process::commands::{run, succeeds};
use crate::support::process::stalls::repeat_if_stalled;
use crate::support::{Cluster, Http, eventually};

#[test]
fn a_stopped_view_and_an_unfinished_schema_are_warnings() {
    repeat_if_stalled(check_warnings);
}

#[tokio::main(flavor = "multi_thread")]
async fn check_warnings() {
    let cluster = Cluster::single();
    let (http, client) = (Http::admin(&cluster, 0).await, cluster.client().await);
    let query = nodenomad_sql::views::ViewQuery::parse("SELECT sum(value) FROM '/n/'").unwrap();
    for key in [b"/n/1", b"/n/2"] {
        client.put(key, (1_i64 << 62).to_string()).await.unwrap();
    }
    nodenomad_sql::views::View::create(&client, "total", &query, "/v/").await.unwrap();
    let text =
        r#"{"title": "p", "x-prefix": "/p/", "properties": {"m": {"type": "string", "x-unique": true}}}"#;
    let apply = schema_request::Body::Apply(SchemaApply { text: text.to_owned(), expected_version: 0 });
    client.admin(admin_request::Body::Schema(SchemaRequest { body: Some(apply) })).await.unwrap();

    eventually("REST lists both problems", async || {
        let health = http.get("/v1/cluster").await.ok();
        let has = |id: &&str| items(&health["problems"]).iter().any(|problem| problem["id"] == *id);
        ["workers/view/total", "workers/schema/p"].iter().all(has) && health["healthy"] == true
    })
    .await;
    for health in [http.get("/v1/cluster").await.ok(), cli(&cluster, "status")] {
        let view = items(&health["workers"]).iter().find(|task| task["kind"] == "view").unwrap();
        assert_eq!(
            json!([health["healthy"], view["subject"], view["state"]]),
            json!([true, "total", "stopped"])
        );
    }
    let status: proto::StatusResponse = http.call("Cluster/Status", &proto::StatusRequest {}).await.unwrap();
    let view = status.workers.iter().find(|task| task.kind == "view").unwrap();
    assert_eq!((view.subject(), &*view.state), ("total", "stopped"));
    for output in [succeeds(&cluster, "status"), run(&cluster, "doctor")] {
        for warning in ["view total has stopped", "the last change of schema p has not finished"] {
            assert!(output.text().contains(warning), "{output:?}");
        }
    }
}

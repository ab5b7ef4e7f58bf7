//! Commands that run as data jobs.

use crate::support::Cluster;
use crate::support::commands::succeeds;
use nodenomad_model::data_job::wire::Migrate;
use nodenomad_model::data_job::{JobKind, JobRequest};

const PERSON: &str = r#"{"title": "person", "x-prefix": "/p/", "properties": {"n": {"type": "integer"}}}"#;
const ASSIGNMENT: &str = "n = n + 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_migration_says_that_it_has_attached() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    client.apply_schema(PERSON).await.unwrap();
    client.put(b"/p/1", r#"{"n": 1}"#).await.unwrap();
    // Like a command that was killed, this client never acknowledges the result.
    let migrate = Migrate { name: "person".into(), set: vec![ASSIGNMENT.into()], ..Migrate::default() };
    let request = JobRequest { kind: Some(JobKind::Migrate(migrate)), ..JobRequest::default() };
    let id = client.start_job(&request).await.unwrap().job.id;
    client.wait_for_job(id, false, &|_| {}).await.unwrap();

    // The first command acknowledges the result, so the second starts a new job.
    for (attaches, n) in [(true, 2), (false, 3)] {
        let (code, _, err) = cluster.nomad_with(&["schema", "migrate", "person", "--set", ASSIGNMENT], b"");
        assert_eq!((code, err.contains(&format!("attached to job {id},"))), (Some(0), attaches), "{err}");
        assert_eq!(succeeds(&cluster, "kv get /p/1 -o raw").json()["n"], n);
    }
}

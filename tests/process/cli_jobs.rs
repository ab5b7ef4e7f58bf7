//! Commands that run as data jobs.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use nodenomad_model::jobs::data_job::wire::Migrate;
use nodenomad_model::jobs::data_job::{JobKind, JobRequest};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::Cluster;
use crate::support::commands::{fails, succeeds};

const PERSON: &str = r#"{"title": "person", "x-prefix": "/p/", "properties": {"n": {"type": "integer"}}}"#;
const ASSIGNMENT: &str = "n = n + 1";

fn migration() -> JobRequest {
    let migrate = Migrate { name: "person".into(), set: vec![ASSIGNMENT.into()], ..Migrate::default() };
    JobRequest { kind: Some(JobKind::Migrate(migrate)), ..JobRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_migration_says_that_it_has_attached() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    client.apply_schema(PERSON).await.unwrap();
    client.put(b"/p/1", r#"{"n": 1}"#).await.unwrap();
    // Like a command that was killed, this client never acknowledges the result.
    let id = client.start_job(&migration()).await.unwrap().job.id;
    client.wait_for_job(id, false, &|_| {}).await.unwrap();

    // The first command acknowledges the result, so the second starts a new job.
    for (attaches, n) in [(true, 2), (false, 3)] {
        let (code, _, err) = cluster.nomad_with(&["schema", "migrate", "person", "--set", ASSIGNMENT], b"");
        assert_eq!((code, err.contains(&format!("attached to job {id},"))), (Some(0), attaches), "{err}");
        assert_eq!(succeeds(&cluster, "kv get /p/1 -o raw").json()["n"], n);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_pauses_the_job_of_a_command() {
    let mut cluster = Cluster::new(2);
    cluster.start_all_with_settings("m", &[("replicas", "1"), ("rebalance", "0")]);
    let client = cluster.client().await;
    client.apply_schema(PERSON).await.unwrap();
    client.put(b"/p/1", r#"{"n": 1}"#).await.unwrap();
    // The job cannot end without the shard of its rows. A pause needs only the meta shard and the last shard.
    succeeds(&cluster, "migrate --shard 1 --to n2 --timeout 60s");
    cluster.nodes[1].pause(true);
    let id = client.start_job(&migration()).await.unwrap().job.id;

    let mut command =
        cluster.command(&["schema", "migrate", "person", "--set", ASSIGNMENT, "--timeout", "60s"]);
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let mut err = String::new();
    // A command that prints this note knows its job before it handles a signal. Starting a new job prints nothing.
    while !err.contains(&format!("attached to job {id},")) {
        let line = lines.next().unwrap_or_else(|| panic!("the command has not attached: {err}"));
        err.push_str(&line);
    }
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    err.extend(lines);
    assert_eq!(child.wait().unwrap().code(), Some(130), "{err}");
    assert!(err.contains(&format!("interrupted; job {id} is paused")), "{err}");
    assert!(err.contains(&format!("nomad job resume {id} continues it")), "{err}");

    cluster.nodes[1].pause(false);
    let n = || succeeds(&cluster, "kv get /p/1 -o raw --timeout 60s").json()["n"].clone();
    assert_eq!(n(), 1);
    assert_eq!(succeeds(&cluster, &format!("job show {id} -o json")).json()["state"], "paused");
    succeeds(&cluster, &format!("job resume {id}"));
    assert_eq!(succeeds(&cluster, &format!("job watch {id} -o json --timeout 60s")).json()["state"], "done");
    assert_eq!(n(), 2);
}

#[test]
fn a_deletion_names_its_context_and_the_folders_that_its_prefix_matches() {
    let c = &Cluster::single();
    for key in ["/order/1", "/order/2", "/order-archive/1", "/orders"] {
        succeeds(c, &format!("kv put {key} 1"));
    }
    let keys = "4 keys starting with /order (1 under /order-archive/, 2 under /order/, 1 other)";
    assert_eq!(succeeds(c, "kv del --prefix /order --dry-run").text(), format!("would delete {keys}\n"));
    let question = fails(c, "kv del --prefix /order", 2).err;
    assert!(question.contains("[context ") && question.contains(&format!("] Delete {keys}?")), "{question}");
    assert_eq!(
        succeeds(c, "kv del --prefix /order/ --dry-run").text(),
        "would delete 2 keys under /order/\n"
    );

    succeeds(c, "kv del --prefix /order --yes");
    assert!(fails(c, "job undo 1 --prefix=", 2).err.contains("--all"));
    succeeds(c, "class set /order/ persistent ttl=1h --yes");
    for command in ["undo --dry-run", "undo --yes --quiet"] {
        assert!(fails(c, command, 5).err.contains("has changed since"), "{command}");
    }
}

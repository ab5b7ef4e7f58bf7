//! The command line's contract with scripts (output formats and exit codes), tested against one real cluster.
//!
//! The whole file shares one cluster, so its parts run in sequence within one test. The parts that stop nodes
//! come last.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::commands::{
    CommandOutput, assert_has_fields, eventually, fails, fields, run, run_with_input, succeeds,
};
use crate::support::stalls::repeat_if_stalled;
use crate::support::{Cluster, NOMAD};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

/// The longest time that a leader failover may delay a command.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);

fn node_file(cluster: &Cluster, n: usize) -> Value {
    serde_json::from_slice(&std::fs::read(cluster.nodes[n].dir.join("node.json")).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outputs_and_exit_codes_are_stable_for_scripts() {
    let (mut cluster, client) = Cluster::start_replicated(3, "m").await;
    succeeds(&cluster, "config set value_max_bytes 1MiB");
    values(&cluster);
    conditions_and_numbers(&cluster);
    timestamps_and_ttls(&cluster);
    batches(&cluster);
    export_and_import(&cluster);
    ranges(&cluster);
    repeat_if_stalled(|| {
        cluster.wait_until_healthy();
        status_commands(&cluster);
        links(&cluster);
    });
    metadata_commands(&cluster);
    tokens(&cluster);
    benches(&cluster);
    mistakes(&cluster);
    files(&cluster);
    cluster.wait_for_equal_digests(&client, Duration::from_secs(20)).await;
    stop_first_node(&mut cluster);
    restart_first_node(&mut cluster);
    lose_quorum(&mut cluster);
}

fn values(c: &Cluster) {
    assert_eq!(succeeds(c, "kv put /a hello").out, b"");
    assert_eq!(succeeds(c, "kv get /a").out, b"hello", "the exact bytes on a pipe, no newline");
    assert_eq!(succeeds(c, "kv get /a -o raw").out, b"hello");
    let put = succeeds(c, "kv put /a hello -o json").json();
    let got = succeeds(c, "kv get /a -o json").json();
    let ts_text = put["ts"].to_string();
    assert_eq!(got, json!({"key": "/a", "value": "hello", "ts": put["ts"], "ts_text": ts_text}));
    assert_eq!((&put["key"], &put["ts_text"]), (&json!("/a"), &json!(ts_text)));
    let named = r"kv put --escaped /zero\x00 here";
    assert_eq!((succeeds(c, named).code, succeeds(c, r"kv get --escaped /zero\x00").text()), (0, "here"));

    // Every byte value, through stdin and through a file, in sizes below and above the capacity of one frame.
    for size in [256, 300_000, 1_000_000] {
        let bytes: Vec<u8> = (0..size).map(|n| n as u8).collect();
        assert_eq!(run_with_input(c, "kv put /bytes -", &bytes).code, 0);
        assert!(succeeds(c, "kv get /bytes").out == bytes, "{size} bytes by stdin");
        let file = c.dir().join("bytes");
        std::fs::write(&file, &bytes).unwrap();
        succeeds(c, &format!("kv put /file --file {}", file.display()));
        assert!(succeeds(c, "kv get /file").out == bytes, "{size} bytes by file");
    }
    let row = succeeds(c, "kv get /bytes -o json").json();
    assert!(row.get("value").is_none() && row["value_b64"].is_string(), "not UTF-8");

    let absent = run(c, "kv get /absent");
    assert_eq!((absent.code, absent.text()), (1, ""), "{absent:?}");
    assert_eq!(run(c, "kv get /absent -o json").json(), Value::Null);

    assert_eq!(succeeds(c, "kv del /file -o json").json(), json!({"key": "/file", "existed": true}));
    assert_eq!(succeeds(c, "kv del /file -o json").json(), json!({"key": "/file", "existed": false}));
    assert_eq!(run(c, "kv get /file").code, 1);
}

fn conditions_and_numbers(c: &Cluster) {
    succeeds(c, "kv put /cas one");
    succeeds(c, "kv cas /cas one two");
    assert_eq!(run(c, "kv cas /cas one three").code, 1, "the value is `two` by now");
    assert_eq!(run(c, "kv cas /cas --absent three").code, 1);
    assert_eq!(succeeds(c, "kv get /cas").out, b"two");
    succeeds(c, "kv cas /cas-new --absent here");
    assert_eq!(succeeds(c, "kv get /cas-new").out, b"here");
    let failed = run(c, "kv cas /cas one three -o json");
    assert_eq!((failed.code, &failed.json()["done"]), (1, &json!(false)));

    assert_eq!(succeeds(c, "kv incr /n").text(), "1\n");
    assert_eq!(succeeds(c, "kv incr /n 41").text(), "42\n");
    assert_eq!(succeeds(c, "kv incr /n -2").text(), "40\n");
    assert_eq!(
        succeeds(c, "kv incr /n -o json").json(),
        json!({"key": "/n", "number": 41, "number_text": "41"})
    );
    let refused = fails(c, "kv incr /cas", 2);
    assert!(refused.err.contains("not a number"), "{refused:?}");
    assert_eq!(succeeds(c, "kv get /cas").out, b"two", "exit code 2 guarantees that nothing changed");
}

fn timestamps_and_ttls(c: &Cluster) {
    let put = succeeds(c, "kv put /t old -o json").json();
    let (first, text) = (put["ts"].as_u64().unwrap(), &put["ts_text"]);
    succeeds(c, "kv put /t new");
    assert_eq!(succeeds(c, &format!("kv get /t --at {first}")).out, b"old");
    assert_eq!(
        run(c, &format!("kv get /t --at {}", first - 1)).code,
        1,
        "the key did not exist at that time"
    );
    let range = |at: &str| succeeds(c, &format!("range /t /u -o jsonl{at}")).lines();
    assert_eq!(
        range(&format!(" --at {first}")),
        [json!({"key": "/t", "value": "old", "ts": first, "ts_text": text})]
    );
    assert_eq!(range("")[0]["value"], "new");
    let too_old = fails(c, "kv get /t --at 1", 1);
    assert!(too_old.err.contains("retention_ms"), "{too_old:?}");

    succeeds(c, "kv put /ttl x --ttl 30m");
    let meta = succeeds(c, "kv get /ttl --meta");
    let left = |minutes: &str| meta.text().contains(&format!(" in {minutes}"));
    assert!(meta.text().contains("ts ") && (left("29m") || left("30m")), "{meta:?}");
    let row = succeeds(c, "kv get /ttl -o json").json();
    let left_ms = row["expires_at_ms"].as_u64().unwrap() - (row["ts"].as_u64().unwrap() >> 16);
    assert!((1_790_000..=1_800_000).contains(&left_ms), "{row}");
    succeeds(c, "kv put /soon x --ttl 1ms");
    // Expiry follows the cluster's clock, which advances with each write.
    let expired =
        (0..100).any(|_| succeeds(c, "kv put /tick x").code == 0 && run(c, "kv get /soon").code == 1);
    assert!(expired);
    for level in ["linearizable", "session", "stale"] {
        assert_eq!(succeeds(c, &format!("kv get /a --consistency {level}")).out, b"hello");
    }
}

fn batches(c: &Cluster) {
    let mut lines = String::new();
    for n in 0..1_000 {
        let value = "v".repeat(if n % 100 == 0 { 300_000 } else { 1 + n % 7 });
        let letter = ['c', 'x'][n % 2];
        lines += &format!("{}\n", json!({"put": {"key": format!("{letter}/batch/{n:04}"), "value": value}}));
    }
    lines += "{\"del\":{\"key\":\"c/batch/0000\"}}\n";
    lines += &format!("{}\n", json!({"put": {"key_b64": "Yv8=", "value_b64": "/wA="}}));
    let summary = run_with_input(c, "kv batch - -o json", lines.as_bytes());
    assert_eq!((summary.code, &summary.json()["operations"]), (0, &json!(1_002)), "{:?}", summary.err);
    assert_eq!(run(c, "kv get c/batch/0000").code, 1);
    assert_eq!(succeeds(c, "kv get x/batch/0999").text().len(), 1 + 999 % 7);
    assert_eq!(succeeds(c, "range --prefix c/batch/").lines().len(), 499);

    // These operations are grouped into log entries both larger and smaller than the size limit of the shared
    // stream between nodes. The entries must not be reordered.
    let value = "v".repeat(256);
    let line = |n: u32| {
        let letter = if n.is_multiple_of(2) { 'd' } else { 'y' };
        format!("{}\n", json!({"put": {"key": format!("{letter}/{n:06}"), "value": value}}))
    };
    let many: String = (0..30_000).map(line).collect();
    let summary = run_with_input(c, "kv batch -", many.as_bytes());
    assert_eq!(summary.code, 0, "{summary:?}");

    let wrong = run_with_input(c, "kv batch -", b"{\"put\":{\"key\":\"k\",\"value\":\"1\"}}\nnonsense\n");
    assert_eq!(wrong.code, 2, "{wrong:?}");
    assert!(wrong.err.starts_with("error: line 2: "), "{wrong:?}");
    assert_eq!(run(c, "kv get k").code, 1, "exit code 2 guarantees that nothing changed");
    // The same error after earlier lines were already sent: the exit code must report that data changed.
    let large = json!({"put": {"key": "large", "value": "v".repeat(700_000)}});
    let late = run_with_input(c, "kv batch -", format!("{large}\n{large}\nnonsense\n").as_bytes());
    assert_eq!(late.code, 6, "{late:?}");

    // If the cluster refuses one line, the error identifies it, and the neighboring lines are written.
    let put = |key: &str, bytes| json!({"put": {"key": key, "value": "v".repeat(bytes)}});
    let refused = format!("{}\n{}\n{}\n", put("i1", 1), put("i2", 1_100_000), put("i3", 1));
    let refused = run_with_input(c, "kv batch -", refused.as_bytes());
    assert!(refused.code == 6 && refused.err.starts_with("error: line 2: "), "{refused:?}");
    assert!(
        refused.err.contains("allows at most 1048576") && refused.err.contains("line 1, line 3"),
        "{refused:?}"
    );
    assert_eq!(succeeds(c, "range --prefix i").lines().len(), 2);
}

/// `kv batch` imports the output of `range`, including each row's expiry time.
fn export_and_import(c: &Cluster) {
    succeeds(c, "kv put e/1 stays");
    succeeds(c, "kv put e/2 ends --ttl 30m");
    let expiry_of =
        |key: &str| succeeds(c, &format!("kv get {key} -o json")).json()["expires_at_ms"].as_u64();
    let before = expiry_of("e/2").unwrap();
    for output_format in ["jsonl", "json"] {
        let mut printed = succeeds(c, &format!("range --prefix e/ -o {output_format}")).text().to_owned();
        printed = printed.replace("\"e/", &format!("\"{output_format}/"));
        let expired_row = r#"{"key":"gone","value":"","ts":1,"expires_at_ms":1700000000000}"#;
        printed = match output_format {
            "json" => printed.replacen('[', &format!("[{expired_row},"), 1),
            _ => format!("{expired_row}\n{printed}"),
        };
        let read = run_with_input(c, "kv batch -o json", printed.as_bytes());
        assert_eq!(
            (read.code, &read.json()["operations"], &read.json()["expired"]),
            (0, &json!(2), &json!(1))
        );
        assert_eq!((expiry_of(&format!("{output_format}/1")), run(c, "kv get gone").code), (None, 1));
        let after = expiry_of(&format!("{output_format}/2")).unwrap();
        assert!(after.abs_diff(before) < 5_000, "{before} {after}");
    }
}

fn ranges(c: &Cluster) {
    for key in ["r/1", "r/2", "r/3", "s"] {
        succeeds(c, &format!("kv put {key} {key}!"));
    }
    let keys = |line: &str| -> Vec<String> {
        let rows = succeeds(c, line).lines();
        rows.iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(keys("range r/1 s -o jsonl"), ["r/1", "r/2", "r/3"], "the end is exclusive");
    assert_eq!(keys("range r/1 s --limit 2 -o jsonl"), ["r/1", "r/2"]);
    assert_eq!(keys("range r/1 s --limit 2 --reverse"), ["r/3", "r/2"], "JSON lines on a pipe");
    assert_eq!(keys("range --prefix r/"), ["r/1", "r/2", "r/3"]);
    assert_eq!(keys("range r/2 r/2"), [""; 0]);
    let row = &succeeds(c, "range r/1 r/2 -o jsonl").lines()[0];
    assert_eq!(fields(row), BTreeSet::from(["key", "value", "ts", "ts_text"]));
    assert_eq!(succeeds(c, "range r/1 s -o json").json().as_array().unwrap().len(), 3);
    assert_eq!(succeeds(c, "range r/1 r/2 -o raw").text(), "r/1\tr/1!\n");
    let row = &succeeds(c, "range --prefix b -o jsonl").lines()[0];
    assert_eq!(BASE64_STANDARD.decode(row["key_b64"].as_str().unwrap()).unwrap(), b"b\xff");
    assert_eq!(BASE64_STANDARD.decode(row["value_b64"].as_str().unwrap()).unwrap(), b"\xff\x00");
    // A full scan covers both shards, in key order.
    let all = succeeds(c, "range").lines();
    let keys: Vec<&str> = all.iter().filter_map(|row| row["key"].as_str()).collect();
    assert!(keys.is_sorted() && keys.contains(&"/a") && keys.contains(&"x/batch/0999"));
    fails(c, "range s r", 2);
}

fn links(c: &Cluster) {
    eventually(|| run(c, "node links").code == 0);
    assert!(run(c, "node links").text().starts_with("FROM"));
    let matrix = run(c, "node links -o json").json();
    assert_eq!((&matrix["nodes"], matrix["links"].as_array().unwrap().len()), (&json!([1, 2, 3]), 6));
    assert_has_fields(&matrix["links"][0], "from to state round_trip_us lost down_ms cause");
}

fn status_commands(c: &Cluster) {
    let status = succeeds(c, "status -o json").json();
    assert_has_fields(&status, "cluster_id healthy nodes shards leaderless under_replicated map_epoch");
    assert_eq!(
        (&status["healthy"], &status["nodes"], &status["shards"]),
        (&json!(true), &json!(3), &json!(3))
    );
    assert_eq!((&status["leaderless"], &status["under_replicated"]), (&json!(0), &json!(0)));
    assert!(status["findings"].as_array().unwrap().iter().any(|it| it["try"] == "nomad backup now LOCATION"));
    assert_eq!(status["cluster_id"], node_file(c, 0)["cluster_id"]);

    let shards = succeeds(c, "shard ls -o json").json();
    let shards = shards.as_array().unwrap();
    assert_eq!(shards.iter().map(|shard| shard["id"].as_u64().unwrap()).collect::<Vec<_>>(), [0, 1, 2]);
    for shard in shards {
        assert_has_fields(shard, "id start end epoch leader replicas bytes keys");
        assert_eq!(shard["replicas"].as_array().unwrap().len(), 3);
        for replica in shard["replicas"].as_array().unwrap() {
            assert_has_fields(replica, "node replica role state");
            assert_eq!(replica["role"], "voter");
        }
    }
    assert_eq!((&shards[1]["end"], &shards[2]["start"]), (&json!("m"), &json!("m")));
    assert!(shards[1]["keys"].as_u64().unwrap() > 499, "{}", shards[1]);
    assert_eq!(succeeds(c, "shard show 1 -o json").json()["id"], 1);
    assert_eq!(succeeds(c, "shard ls -o raw").text(), "0\n1\n2\n");
    assert_eq!(run(c, "shard show 99").code, 1);

    let nodes = succeeds(c, "node ls -o json").json();
    for (n, node) in nodes.as_array().unwrap().iter().enumerate() {
        assert_has_fields(node, "id addr zone state leaders replicas bytes");
        assert_eq!(
            (&node["id"], &node["replicas"], &node["state"]),
            (&json!(n + 1), &json!(3), &json!("up"))
        );
    }
    assert_eq!(nodes.as_array().unwrap().len(), 3);
    assert_eq!(succeeds(c, "node show 2 -o json").json()["id"], 2);
    assert_eq!(run(c, "node show 99").code, 1);
}

fn metadata_commands(c: &Cluster) {
    let ring = succeeds(c, "ring -o json").json();
    assert_eq!((ring["nodes"].as_array().unwrap().len(), ring["shards"].as_array().unwrap().len()), (3, 2));
    let listed = succeeds(c, "meta ls -o json").json();
    for record in listed.as_array().unwrap() {
        assert!(record.get("value_b64").is_none(), "{record} is not shown in readable form");
    }
    let token =
        listed.as_array().unwrap().iter().find(|record| record["key"].as_str().unwrap().contains("tokens"));
    assert_has_fields(&token.expect("there are tokens")["record"], "id expires_at_ms uses_left nodes");
    assert!(!listed.to_string().contains("secret") && !listed.to_string().contains("authority"));
    let shard = succeeds(c, "meta get _/shards/00000000000000000001 -o json").json();
    assert_eq!((&shard["record"]["start"], &shard["record"]["end"]), (&json!(""), &json!("m")));
    assert_eq!(shard["record"]["replicas"][0]["role"], "voter");
    assert_eq!(run(c, "meta get _/nothing").code, 1);
    fails(c, "meta get mine", 2);

    assert_eq!(succeeds(c, "config get replicas").text(), "3\n");
    succeeds(c, "config set retention_ms 10m");
    assert_eq!(succeeds(c, "config get retention_ms -o json").json()["value"], 600_000);
    succeeds(c, "config reset retention_ms");
    assert_eq!(succeeds(c, "config get retention_ms -o json").json()["value"], 300_000);
    fails(c, "config set replicas 2", 2);
    assert_eq!(succeeds(c, "config ls -o json").json()[0]["name"], "balance_leaders");
    assert_eq!(succeeds(c, "version -o json").json()["name"], "NodeNomad");
    assert_eq!(
        succeeds(c, "context ls -o json").json(),
        json!([]),
        "--no-context leaves the user's files alone"
    );
}

fn tokens(c: &Cluster) {
    let token = succeeds(c, "token new -o raw");
    let token = token.text().strip_suffix('\n').expect("the token, a newline and nothing else");
    assert!(token.starts_with("nn1.") && token.split('.').count() == 4, "{token}");
    let id = token.split('.').nth(2).unwrap();
    let listed = || succeeds(c, "token ls -o raw").text().lines().any(|line| line == id);
    assert!(listed());
    succeeds(c, &format!("token revoke {id}"));
    assert!(!listed());
    fails(c, &format!("token revoke {id}"), 1);

    // Joining with a revoked or malformed token fails with an error and a hint.
    let data = c.dir().join("rejected");
    let address = node_file(c, 1)["quic"].as_str().unwrap().to_owned();
    for (token, code) in [(token, 4), ("nonsense", 2)] {
        let join = ["--join", &address, "--token", token];
        let refused = serve(&data, &join);
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(refused.err.contains("\ntry: "), "{refused:?}");
    }
}

/// Runs a node that is expected to fail at startup.
fn serve(data: &std::path::Path, more: &[&str]) -> CommandOutput {
    let mut command = Command::new(NOMAD);
    command.args(["serve", "--listen", "127.0.0.1:0", "--no-context", "--log-level", "error", "--data"]);
    let output = command.arg(data).args(more).output().unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    CommandOutput { code: output.status.code().unwrap(), out: output.stdout, err }
}

/// Runs each workload briefly, with verification.
fn benches(c: &Cluster) {
    let others = |line: &str| succeeds(c, line).lines().len();
    let before = (others("range a b/"), others("range b0"));
    let bench = |workload: &str, more: &str| {
        let line = format!("bench {workload} --keys 200 --clients 4 --warm-up 0 --prefix b/ -o json {more}");
        succeeds(c, line.trim_end()).json()
    };
    let mut completed = 0;
    for (workload, operations) in [
        ("put", "put"),
        ("get", "get"),
        ("cas", "cas"),
        ("incr", "incr"),
        ("scan", "scan"),
        ("txn", "txn"),
        ("mixed", "cas get incr put scan"),
        ("a", "get put"),
        ("b", "get put"),
        ("c", "get"),
        ("d", "get insert"),
        ("e", "insert scan"),
        ("f", "get rmw"),
    ] {
        let report = bench(workload, "--seconds 0.1 --verify");
        let latency = "p50 p95 p99 p999 max";
        assert_has_fields(
            &report,
            "workload clients value_bytes seconds ops errors unknown ops_per_s latency_us",
        );
        assert_has_fields(&report["latency_us"], latency);
        assert_eq!((&report["workload"], &report["clients"]), (&json!(workload), &json!(4)));
        assert_eq!((&report["value_bytes"], &report["seconds"]), (&json!(256), &json!(0.1)));
        assert_eq!((&report["errors"], &report["unknown"]), (&json!(0), &json!(0)), "{report}");
        completed += report["ops"].as_u64().unwrap();
        assert_eq!(fields(&report["operations"]), operations.split(' ').collect(), "{workload}");
        for kind in report["operations"].as_object().unwrap().values() {
            assert_has_fields(kind, "ops errors unknown ops_per_s latency_us");
            assert_has_fields(&kind["latency_us"], latency);
        }
        assert_eq!(
            (&report["cut_short"], &report["verified"]["wrong"]),
            (&json!(false), &json!(0)),
            "{report}"
        );
        assert!(workload == "put" || report["verified"]["keys"].as_u64() >= Some(200), "{report}");
    }
    assert!(completed > 0);
    assert_eq!(before, (others("range a b/"), others("range b0")), "other keys were touched");

    // Transfers between shards must preserve the total. The skew makes a few accounts heavily contended.
    repeat_if_stalled(|| {
        let bank = bench("bank", "--seconds 0.3 --zipf 1.2");
        let transfers = &bank["operations"]["transfer"];
        assert_has_fields(transfers, "commits commits_per_s aborts aborted_percent");
        assert_eq!(
            (&bank["balance"], &bank["zipf"], &bank["errors"]),
            (&json!(0), &json!(1.2), &json!(0)),
            "{bank}"
        );
        // A stall can use up the whole run before a transfer commits.
        assert!(transfers["commits"].as_u64() > Some(0), "{bank}");
    });

    // With `--rate`, operations start on a fixed schedule.
    let paced = bench("get", "--seconds 0.2 --rate 100");
    let due = ["ops", "not_begun"].map(|name| paced[name].as_u64().unwrap()).iter().sum::<u64>();
    assert_eq!((&paced["rate"], due), (&json!(100.0), 20), "{paced}");

    // The history is linearizable, and the check deletes its keys afterwards.
    let report = bench("mixed", "--seconds 0.3 --check --scan-length 20");
    let checked = &report["checked"];
    assert_has_fields(checked, "keys operations unknown wrong undecided");
    assert_eq!((&checked["wrong"], &checked["undecided"]), (&json!(0), &json!(0)), "{report}");
    assert!(checked["operations"].as_u64() >= report["ops"].as_u64(), "{report}");
    assert_eq!(succeeds(c, "range --prefix b/check-").lines().len(), 0, "{report}");
    fails(c, "bench a --check", 2);

    // Verification detects a loaded key that is missing.
    succeeds(c, "kv del b/k000000000007");
    let lost = run(c, "bench incr --keys 200 --seconds 0.1 --warm-up 0 --prefix b/ --verify -o raw");
    assert_eq!(lost.code, 7, "{lost:?}");
    assert!(lost.err.contains("k7 is absent"), "{lost:?}");
    fails(c, "bench nonsense", 2);
    fails(c, "bench put --seconds soon", 2);
    fails(c, "bench put --prefix _/b", 4);
    fails(c, "bench put -e 127.0.0.1:1 --timeout 300ms", 3);
}

fn mistakes(c: &Cluster) {
    fails(c, "kv put _/x y", 4);
    fails(c, "kv get", 2);
    fails(c, "kv put /a b --ttl soon", 2);
    fails(c, "kv get /a --at never", 2);
    let large = run_with_input(c, "kv put /large -", &vec![0; 2_000_000]);
    assert_eq!(large.code, 2, "{large:?}");
    assert!(!large.err.contains("Failure"), "the error must be a message, not debug output: {large:?}");
    assert_eq!(run(c, "kv get /large").code, 1);
    // An unreachable endpoint exits with 3. `-e` overrides the endpoints of the context given with `-c`.
    fails(c, "kv put /a b -e 127.0.0.1:1 --timeout 300ms", 3);
    let as_json = run(c, "kv get /a --at never -o json");
    let failure: Value = serde_json::from_str(&as_json.err).unwrap();
    assert_eq!(fields(&failure), BTreeSet::from(["because", "error", "exit_code", "try"]));
    // Starting fails on a directory that is in use, and on an empty directory without `--bootstrap` or
    // `--join`.
    assert_eq!(serve(&c.nodes[0].dir, &[]).code, 2);
    assert_eq!(serve(&c.dir().join("empty"), &[]).code, 2);
}

fn files(c: &Cluster) {
    for n in 0..3 {
        let file = node_file(c, n);
        assert_has_fields(&file, "node_id pid quic http cluster_id");
        assert_eq!(file["node_id"], n + 1, "node IDs are sequential");
        for name in ["quic", "http"] {
            let address: std::net::SocketAddr = file[name].as_str().unwrap().parse().expect("HOST:PORT");
            assert!(address.ip().is_loopback() && address.port() != 0);
        }
    }
}

/// On SIGTERM, the node transfers its leaderships and exits with 0. `admin.toml` keeps working although the
/// node that wrote it is down.
fn stop_first_node(cluster: &mut Cluster) {
    assert_eq!(cluster.nodes[0].terminate(), Some(0), "{}", cluster.nodes[0].log());
    let stopped = Instant::now();
    succeeds(cluster, "kv put /down 1");
    assert_eq!(succeeds(cluster, "kv get /a").out, b"hello");
    let leaders: Vec<u64> = loop {
        let shards = succeeds(cluster, "shard ls -o json").json();
        let leaders: Vec<_> =
            shards.as_array().unwrap().iter().map(|shard| shard["leader"].as_u64()).collect();
        if leaders.iter().all(|leader| leader.is_some_and(|leader| leader != 1)) {
            break leaders.into_iter().flatten().collect();
        }
        assert!(stopped.elapsed() < FAILOVER_TIMEOUT, "{leaders:?}");
    };
    assert_eq!(leaders.len(), 3);
    while run(cluster, "status -o json").json()["healthy"] != false {
        assert!(stopped.elapsed() < FAILOVER_TIMEOUT, "the status does not report that a node is down");
    }
    assert_eq!(run(cluster, "status").code, 1, "unhealthy");
    eventually(|| {
        let links = run(cluster, "node links -o raw");
        links.code == 1 && links.text().starts_with("1 2 unknown\n1 3 unknown\n2 1 down\n2 3 up\n")
    });
}

fn restart_first_node(cluster: &mut Cluster) {
    let before = node_file(cluster, 0);
    cluster.nodes[0].restart();
    let after = node_file(cluster, 0);
    for same in ["node_id", "quic", "http", "cluster_id"] {
        assert_eq!(after[same], before[same], "{same}");
    }
    assert_ne!(after["pid"], before["pid"]);
    assert_eq!(succeeds(cluster, "kv get /a").out, b"hello");
    assert_eq!(succeeds(cluster, "kv get /down").out, b"1");
    let restarted = Instant::now();
    while run(cluster, "status").code != 0 {
        assert!(restarted.elapsed() < FAILOVER_TIMEOUT, "{}", run(cluster, "status").text());
    }
}

/// With two of three nodes killed, a write fails within its timeout, and its exit code is accurate. After the
/// nodes restart, all data is readable.
fn lose_quorum(cluster: &mut Cluster) {
    let shards = succeeds(cluster, "shard ls -o json").json();
    let leader = shards[1]["leader"].as_u64().unwrap() as usize - 1;
    (0..3).filter(|n| *n != leader).for_each(|n| cluster.nodes[n].kill());
    let start = Instant::now();
    let written = run(cluster, "kv put /alone 1 --timeout 1s");
    assert!(start.elapsed() < Duration::from_secs(5));
    assert!(matches!(written.code, 3 | 6), "{written:?}");
    cluster.restart_all();
    assert_eq!(succeeds(cluster, "kv get /a --timeout 20s").out, b"hello");
    let found = run(cluster, "kv get /alone").code;
    assert!(written.code == 6 || found == 1, "exit code 3 guarantees that nothing changed");
}

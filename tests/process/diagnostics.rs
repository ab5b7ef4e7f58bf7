//! `--trace`, `nomad debug slow`, `nomad debug profile` and the trace exporter, against a real node.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nodenomad_cmd::serve::otlp::messages::{ExportTraceServiceRequest, KeyValue};
use prost::Message;
use serde_json::Value;

use crate::support::commands::{CommandOutput, assert_has_fields, eventually, fails, succeeds};
use crate::support::{Cluster, NOMAD};

const TRACE_ID: u128 = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
const PARENT_SPAN: u64 = 0xb7ad_6b71_6920_3331;

/// Adds a user with these roles, and returns a function that runs `nomad` as that user.
fn add_user(cluster: &Cluster, name: &str, roles: &str) -> impl Fn(&str) -> CommandOutput + use<> {
    let context = cluster.dir().join(name).with_extension("toml");
    succeeds(cluster, &format!("user add {name} --role {}", roles.replace(' ', " --role ")));
    succeeds(cluster, &format!("user cert {name} --file {}", context.display()));
    move |line| {
        let output = Command::new(NOMAD).arg("-c").arg(&context).args(line.split(' ')).output().unwrap();
        let (code, err) = (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap());
        CommandOutput { code, out: output.stdout, err }
    }
}

#[test]
fn the_log_shows_only_the_keys_that_its_reader_may_read() {
    let cluster = Cluster::single();
    succeeds(&cluster, "config set slow_ms 0");
    succeeds(&cluster, "role add app read:app/");
    let (ann, bob) = (add_user(&cluster, "ann", "monitor app"), add_user(&cluster, "bob", "writer"));
    assert_eq!(bob("kv put untraced 1").code, 0);
    let traced = bob("kv put app/a secret-value --trace");
    assert_eq!(bob("kv put payroll secret-value --trace").code, 0);

    let keys = |output: CommandOutput| output.lines().iter().map(|it| it["key"].clone()).collect::<Vec<_>>();
    assert_eq!(keys(succeeds(&cluster, "debug slow -o jsonl")), ["app/a", "payroll"]);
    assert_eq!(keys(succeeds(&cluster, "debug slow n1 -n 1 -o jsonl")), ["payroll"]);
    assert_eq!(keys(ann("debug slow -o jsonl")), ["app/a".into(), Value::Null]);
    assert_eq!((bob("debug slow").code, ann("debug profile n1").code), (4, 4));

    let command = traced.err.split_once("nomad ").expect("the note names a command").1.trim();
    let [record] = &succeeds(&cluster, &format!("{command} -o jsonl")).lines()[..] else {
        panic!("{command}")
    };
    assert_has_fields(record, "time node id shard from bytes total_us slowest stages log_index trace_id");
    assert_eq!([&record["operation"], &record["caller"], &record["result"]], ["write", "bob", "ok"]);
    let stages = record["stages"].as_array().unwrap().iter().map(|stage| stage["name"].as_str().unwrap());
    assert_eq!(stages.collect::<Vec<_>>().join(" "), "admission prepare queue fsync replicate apply respond");

    let (table, log) = (succeeds(&cluster, "debug slow"), cluster.nodes[0].log());
    assert!(table.text().contains("payroll") && !table.text().contains("secret"), "{table:?}");
    assert!(
        log.contains("traced request") && !log.contains("payroll") && !log.contains("exporting"),
        "{log}"
    );
    fails(&cluster, "debug slow --trace-id 12", 2);
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn a_node_under_load_takes_one_profile_at_a_time() {
    let cluster = Cluster::single();
    let file = cluster.dir().join("graph.svg");
    let spawn = |line: &str| {
        cluster
            .command(&line.split(' ').collect::<Vec<_>>())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut load = spawn("bench put --clients 4 --keys 10 --seconds 60");
    // The profile must outlast the next two commands, which compete with the load for the processors.
    let mut profile = spawn(&format!("debug profile n1 --seconds 10 --file {}", file.display()));
    eventually(|| succeeds(&cluster, "audit").text().contains("start a CPU profile"));
    let second =
        format!("debug profile n1 --seconds 1 --folded --file {}", file.with_extension("txt").display());
    assert!(fails(&cluster, &second, 5).err.contains("another profile"));
    assert!(profile.wait().unwrap().success());
    load.kill().unwrap();
    load.wait().unwrap();
    let svg = std::fs::read_to_string(&file).unwrap();
    assert!(svg.starts_with("<svg") && svg.contains("nodenomad_node::serve::"), "{svg}");

    let samples = succeeds(&cluster, &format!("{second} -o json")).json()["samples"].as_u64().unwrap();
    let folded = std::fs::read_to_string(file.with_extension("txt")).unwrap();
    let counts = folded.lines().map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
    assert_eq!(counts.sum::<u64>(), samples);
    fails(&cluster, "debug profile n1 --seconds 46", 2);
}

/// Answers one HTTP request per status, and reports each request's head and body.
fn collector(statuses: [u16; 2]) -> (String, mpsc::Receiver<(String, Vec<u8>)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, (sender, received)) = (format!("http://{}", listener.local_addr().unwrap()), mpsc::channel());
    std::thread::spawn(move || {
        for status in statuses {
            let (mut stream, mut head) = (BufReader::new(listener.accept().unwrap().0), String::new());
            while stream.read_line(&mut head).unwrap() > 2 {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
            let mut body = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut body).unwrap();
            let response = format!("HTTP/1.1 {status} -\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            stream.get_mut().write_all(response.as_bytes()).unwrap();
            sender.send((head, body)).unwrap();
        }
    });
    (url, received)
}

#[test]
fn a_request_with_traceparent_reaches_the_collector() {
    let ((url, received), mut cluster) = (collector([503, 200]), Cluster::new(1));
    cluster.nodes[0].env =
        vec![("OTEL_EXPORTER_OTLP_ENDPOINT", url), ("OTEL_EXPORTER_OTLP_HEADERS", "x-team=db".to_owned())];
    cluster.restart_all_with(&["--bootstrap", "--http-user", "admin"]);
    succeeds(&cluster, "config set slow_ms 0");
    let next = || received.recv_timeout(Duration::from_secs(60)).unwrap();
    succeeds(&cluster, "kv put a 1 --trace");
    next();
    eventually(|| cluster.nodes[0].metric("nodenomad_traces_dropped_total") == 1.0);
    assert!(cluster.nodes[0].log().contains("the collector returned 503"));

    let node_file = std::fs::read(cluster.nodes[0].dir.join("node.json")).unwrap();
    let address = serde_json::from_slice::<Value>(&node_file).unwrap()["http"].as_str().unwrap().to_owned();
    let (mut stream, mut response) = (TcpStream::connect(&address).unwrap(), String::new());
    let request = format!(
        "PUT /v1/kv?key=secret HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: 6\r\n\
         traceparent: 00-{TRACE_ID:032x}-{PARENT_SPAN:016x}-01\r\n\r\nsecret"
    );
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    let (head, body) = next();
    for line in ["POST /v1/traces HTTP/1.1", "content-type: application/x-protobuf", "x-team: db"] {
        assert!(head.contains(line), "{head}");
    }
    assert!(!body.windows(6).any(|bytes| bytes == b"secret"));
    let exported = ExportTraceServiceRequest::decode(&body[..]).unwrap().resource_spans.remove(0);
    assert!(exported.resource.attributes.contains(&KeyValue::text("service.instance.id", "n1")));
    let span = |name: &str| exported.scope_spans[0].spans.iter().find(|span| span.name == name).unwrap();
    let (write, fsync) = (span("write"), span("fsync"));
    assert!(write.trace_id == TRACE_ID.to_be_bytes() && write.parent_span_id == PARENT_SPAN.to_be_bytes());
    assert!(write.attributes.contains(&KeyValue::text("nodenomad.caller", "admin")), "{write:?}");
    assert_eq!((&fsync.trace_id, &fsync.parent_span_id), (&write.trace_id, &write.span_id));
    assert_eq!(span("respond").end_time_unix_nano, write.end_time_unix_nano);
    assert_eq!(write.links, [span("raft entry").link()]);
}

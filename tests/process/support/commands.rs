//! Runs commands against a cluster of real processes, and checks their output.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::Cluster;

/// The exit code, stdout and stderr of a command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub out: Vec<u8>,
    pub err: String,
}

impl CommandOutput {
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.out).unwrap()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Runs `nomad` with these space-separated arguments and this input.
pub fn run_with_input(cluster: &Cluster, line: &str, input: &[u8]) -> CommandOutput {
    let (code, out, err) = cluster.nomad_with(&line.split(' ').collect::<Vec<_>>(), input);
    CommandOutput { code: code.expect("the command was not killed by a signal"), out, err }
}

pub fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    run_with_input(cluster, line, b"")
}

/// Like [`run`], and asserts that the command exits with 0.
pub fn succeeds(cluster: &Cluster, line: &str) -> CommandOutput {
    let output = run(cluster, line);
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output
}

/// Like [`run`], and asserts that the command exits with `code`, prints nothing on stdout, and prints an
/// error and a hint on stderr.
pub fn fails(cluster: &Cluster, line: &str, code: i32) -> CommandOutput {
    let output = run(cluster, line);
    assert_eq!((output.code, output.text()), (code, ""), "{line}: {output:?}");
    assert!(output.err.starts_with("error: ") && output.err.contains("\ntry: "), "{line}: {output:?}");
    output
}

/// Returns the first output of `nomad status` that reports a healthy cluster. After a stall of the machine, a node can
/// briefly count as down, or its disk as slow.
pub fn healthy_status(cluster: &Cluster) -> CommandOutput {
    let meter = super::stalls::StallMeter::start();
    let began = Instant::now();
    let mut last = None;
    eventually(|| last.insert(run(cluster, "status")).code == 0);
    let waited = began.elapsed().saturating_sub(meter.finish());
    assert!(waited < Duration::from_secs(10), "the cluster was unhealthy for {waited:?}");
    last.unwrap()
}

pub fn fields(value: &Value) -> BTreeSet<&str> {
    value.as_object().expect("an object").keys().map(String::as_str).collect()
}

pub fn assert_has_fields(value: &Value, names: &str) {
    let fields = fields(value);
    let missing: Vec<&str> = names.split(' ').filter(|name| !fields.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?} missing in {value}");
}

/// Waits until all nodes have registered their HTTP addresses, which takes up to two seconds after their first start.
/// `nomad console` and `nomad context export` wait for only three seconds.
pub fn wait_for_http_addresses(cluster: &Cluster) {
    let is_registered = |node: &Value| !node["http"].as_str().unwrap().is_empty();
    eventually(|| succeeds(cluster, "node ls -o json").json().as_array().unwrap().iter().all(is_registered));
}

/// Waits until a condition outside this process holds.
#[track_caller]
pub fn eventually(mut condition: impl FnMut() -> bool) {
    let begin = std::time::Instant::now();
    while !condition() {
        assert!(begin.elapsed() < super::CONDITION_TIMEOUT, "the condition was not met in time");
        std::thread::sleep(super::POLL_INTERVAL);
    }
}

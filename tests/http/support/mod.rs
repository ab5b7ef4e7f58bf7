//! Clusters of real processes, and clients for their HTTP ports.
//!
//! ```text
//! let cluster = Cluster::single();
//! let http = Http::admin(&cluster, 0).await;
//! http.put("/v1/kv?key=a").body("1").await.expect(200);
//! http.get("/v1/kv?key=b").await.problem(404, "not_found");
//! let response: GetResponse = http.call("Kv/Get", &request).await.unwrap();
//! ```

#[allow(dead_code, reason = "the target `process` uses the rest")]
#[path = "../../process/support/mod.rs"]
pub mod process;
pub mod client;
pub mod reply;
pub mod grpc;

use std::time::{Duration, Instant};

pub use client::Http;
pub use process::Cluster;
pub use reply::Reply;

/// The time within which a response, or a condition outside this process, is expected.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until a condition outside this process holds.
pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let begin = Instant::now();
    while !condition().await {
        assert!(begin.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Creates a token for an existing user.
pub fn token(cluster: &Cluster, user: &str) -> String {
    cluster.nomad(&["user", "token", user, "-o", "raw"]).trim().to_owned()
}

/// Escapes text for a query string.
pub fn escape(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// Parses a timestamp, which must be a JSON string.
#[track_caller]
pub fn ts(value: &serde_json::Value) -> u64 {
    let Some(text) = value.as_str() else { panic!("{value} is not a timestamp") };
    text.parse().unwrap()
}

/// Returns a memory figure of the first node, such as `VmRSS` or `VmHWM`, in MiB.
#[cfg(target_os = "linux")]
pub fn memory_mib(cluster: &Cluster, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.nodes[0].pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

/// Starts a cluster of one node with these space-separated options.
pub fn single_with(options: &str) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.restart_all_with(&["--bootstrap"].into_iter().chain(options.split(' ')).collect::<Vec<_>>());
    cluster
}

pub fn set_password(cluster: &Cluster, user: &str, password: &str) {
    let (code, _, error) =
        cluster.nomad_with(&["user", "password", user], format!("{password}\n").as_bytes());
    assert_eq!(code, Some(0), "{error}");
}

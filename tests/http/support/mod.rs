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

//! Reads the audit logs of all members, and merges them by time. Each node logs the requests that it received.

use std::time::UNIX_EPOCH;

use futures_util::future::join_all;
use serde_json::Value;

use nodenomad_client::{Client, Error};
use nodenomad_model::id::NodeId;

/// The most recent entries of the members that responded.
#[derive(Default)]
pub struct MergedLog {
    /// JSON objects, oldest first.
    pub lines: Vec<Value>,
    /// The number of members that returned their log.
    pub responses: usize,
    pub missing: Vec<(NodeId, Error)>,
}

/// Fetches the last `limit` entries of each member, in parallel.
pub async fn fetch(client: &Client, limit: u32) -> MergedLog {
    let nodes = client.members().into_iter().map(|(node, _)| node);
    let requests = nodes.map(|node| async move { (node, client.audit(node, limit).await) });
    let mut log = MergedLog::default();
    for (node, response) in join_all(requests).await {
        match response {
            Ok(lines) => {
                log.responses += 1;
                log.lines.extend(lines.iter().filter_map(|line| serde_json::from_str::<Value>(line).ok()));
            }
            Err(error) => log.missing.push((node, error)),
        }
    }
    log.lines.sort_by_cached_key(time_ms);
    log
}

/// The time of an entry, in milliseconds since 1970.
pub fn time_ms(line: &Value) -> Option<u64> {
    let time = humantime::parse_rfc3339(line["time"].as_str()?).ok()?;
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_millis() as u64)
}

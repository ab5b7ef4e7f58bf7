//! `INFO`: how this node is, in the fields that programs of Redis look for.
//!
//! Promises: it says what is so here; what Redis has and we do not is left out, or 0 where programs insist on it.
//! How many keys a database has is estimated: `DBSIZE` counts them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::CONNECTIONS_MAX;
use super::session::Session;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::access::Verb;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Database, Key, KeyRange};
use nodenomad_node::process::usage;

/// The release whose promises are kept, as far as its commands are here.
pub use nodenomad_resp::REDIS_VERSION;
/// How long it is told how many keys there are before that is looked at again.
const KEYS_FRESH: Duration = Duration::from_secs(2);

/// How many keys each database has, as far as it has any.
pub type KeyCounts = Vec<(Database, u64)>;

/// What was found last, and when.
#[derive(Default)]
pub struct LastCounts(tokio::sync::Mutex<Option<(Instant, KeyCounts)>>);

impl Session {
    /// `INFO [section ...]`
    pub(super) async fn info(&self, asked: &[Bytes]) -> String {
        let is_all = |word: &Bytes| {
            ["all", "default", "everything"].iter().any(|all| word.eq_ignore_ascii_case(all.as_bytes()))
        };
        let wants = |section: &str| {
            let named = |word: &Bytes| word.eq_ignore_ascii_case(section.as_bytes()) || is_all(word);
            asked.is_empty() || asked.iter().any(named)
        };
        let mut sections = self.sections();
        sections.retain(|(name, _)| wants(name));
        if wants("Keyspace") {
            sections.push(("Keyspace", self.keyspace().await));
        }
        let section = |(name, fields): (&str, Vec<(String, String)>)| {
            let lines = fields.into_iter().map(|(name, value)| format!("{name}:{value}\r\n"));
            format!("# {name}\r\n{}", lines.collect::<String>())
        };
        sections.into_iter().map(section).collect::<Vec<_>>().join("\r\n")
    }

    fn sections(&self) -> Vec<(&'static str, Vec<(String, String)>)> {
        let (door, counts) = (&self.door, &self.door.parts.requests.counts.redis);
        let (uptime, used) = (door.opened.elapsed().as_secs(), usage());
        let (resident, peak) = (used.resident_bytes.unwrap_or(0), used.peak_bytes.unwrap_or(0));
        let fields = |fields: &[(&str, String)]| {
            fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect::<Vec<_>>()
        };
        let number = |number: u64| number.to_string();
        let text = str::to_owned;
        vec![
            (
                "Server",
                fields(&[
                    ("redis_version", text(REDIS_VERSION)),
                    ("redis_mode", text("standalone")),
                    ("os", text(std::env::consts::OS)),
                    ("arch_bits", text("64")),
                    ("process_id", std::process::id().to_string()),
                    ("tcp_port", door.address.port().to_string()),
                    ("uptime_in_seconds", number(uptime)),
                    ("uptime_in_days", number(uptime / (24 * 3600))),
                    ("nomad_version", text(env!("CARGO_PKG_VERSION"))),
                    ("nomad_node", door.parts.node.to_string()),
                ]),
            ),
            (
                "Clients",
                fields(&[
                    ("connected_clients", number(counts.open())),
                    ("maxclients", number(CONNECTIONS_MAX as u64)),
                    ("blocked_clients", number(door.waiters.count() as u64)),
                ]),
            ),
            (
                "Memory",
                fields(&[
                    ("used_memory", number(resident)),
                    ("used_memory_human", human(resident)),
                    ("used_memory_rss", number(resident)),
                    ("used_memory_peak", number(peak)),
                    ("used_memory_peak_human", human(peak)),
                    ("maxmemory", number(0)),
                    ("maxmemory_human", human(0)),
                    ("maxmemory_policy", text("noeviction")),
                ]),
            ),
            (
                "Persistence",
                fields(&[
                    ("loading", number(0)),
                    ("rdb_bgsave_in_progress", number(0)),
                    ("aof_enabled", number(1)),
                    ("aof_rewrite_in_progress", number(0)),
                ]),
            ),
            (
                "Stats",
                fields(&[
                    ("total_connections_received", number(counts.connections.get())),
                    ("total_commands_processed", number(counts.commands())),
                    ("rejected_connections", number(counts.turned_away.get())),
                    ("total_error_replies", number(counts.failed())),
                ]),
            ),
            ("Replication", fields(&[("role", text("master")), ("connected_slaves", number(0))])),
            ("Cluster", fields(&[("cluster_enabled", number(0))])),
        ]
    }

    /// The databases that he may read, and how many keys they have.
    async fn keyspace(&self) -> Vec<(String, String)> {
        let mut last = self.door.key_counts.0.lock().await;
        if last.as_ref().is_none_or(|(at, _)| at.elapsed() > KEYS_FRESH) {
            *last = Some((Instant::now(), count(&self.door.client).await));
        }
        let counts = last.as_ref().map(|(_, counts)| counts.clone()).unwrap_or_default();
        drop(last);
        let readable = counts.into_iter().filter(|(database, _)| self.may(Verb::Read, &database.range()));
        readable
            .map(|(database, keys)| (format!("db{}", database.number()), format!("keys={keys}")))
            .collect()
    }
}

/// How many keys each database has. What the nodes say of a shard is shared out to the databases that have keys in it.
async fn count(client: &Client) -> KeyCounts {
    let databases = (0..Database::COUNT).filter_map(Database::new);
    let looked = databases.map(|database| async move {
        let any = RangeQuery { limit: Some(1), ..RangeQuery::new(database.range()) };
        // Where that is not known now, nothing is told of it.
        let found = client.database(database).range(any).try_next().await;
        found.ok().flatten().map(|_| database)
    });
    let used: Vec<Database> = join_all(looked).await.into_iter().flatten().collect();
    let mut counts: KeyCounts = used.iter().map(|database| (*database, 0)).collect();
    let Ok(status) = client.status().await else { return counts };
    let mut seen = BTreeSet::new();
    for replica in status.nodes.iter().flat_map(|node| &node.replicas) {
        if replica.shard == ShardId::META.0 || !seen.insert(replica.shard) {
            continue;
        }
        let end = Key::from_internal(replica.end.clone()).ok();
        let Ok(start) = Key::from_internal(replica.start.clone()) else { continue };
        let range = KeyRange::new(start, end);
        let is_here =
            |(database, _): &&mut (Database, u64)| !database.range().intersection(&range).is_empty();
        let mut here: Vec<_> = counts.iter_mut().filter(is_here).collect();
        let count = here.len() as u64;
        here.iter_mut().for_each(|(_, keys)| *keys += replica.keys / count);
    }
    // There is at least the one that was found.
    counts.iter_mut().for_each(|(_, keys)| *keys = (*keys).max(1));
    counts
}

/// As Redis writes sizes.
fn human(bytes: u64) -> String {
    let units = ["B", "K", "M", "G", "T"];
    let step = (bytes.max(1).ilog2() / 10).min(units.len() as u32 - 1);
    match step {
        0 => format!("{bytes}B"),
        _ => format!("{:.2}{}", bytes as f64 / (1_u64 << (10 * step)) as f64, units[step as usize]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_as_redis_writes_them() {
        let written = [0, 1023, 1536, 5 << 20, 3 << 40].map(human);
        assert_eq!(written, ["0B", "1023B", "1.50K", "5.00M", "3.00T"]);
    }
}

//! The `INFO` command, which reports this node's state in the fields that Redis tools expect.
//!
//! The values describe NodeNomad truthfully. A field with no equivalent is omitted, or is 0 if tools require
//! it. The keys of a small database are counted, and those of a large one are estimated. `DBSIZE` always
//! counts.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_gateway::{ReadPurpose, cpu_times, usage};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::access::Verb;
use nodenomad_net::rng::Rng;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::RedisGateway;
use crate::cluster_errors::to_error_reply;
use crate::collections::arguments::is_keyword;
use crate::connection::key_counts;
use crate::connection::session::Session;

/// The Redis release whose behavior the supported commands follow.
pub use nodenomad_resp::REDIS_VERSION;
/// How long the key counts are cached.
const KEY_COUNTS_TTL: Duration = Duration::from_secs(2);

/// The state that `INFO` keeps between calls.
pub struct Statistics {
    /// Differs after each restart.
    run_id: String,
    rate: CommandRate,
    keyspace: tokio::sync::Mutex<Option<CachedKeyspace>>,
    /// The counters at the last `CONFIG RESETSTAT`. The node's metrics are never reset.
    baseline: Mutex<[u64; COUNTERS.len()]>,
}

/// Counts the commands of the last whole second. The first command of each second takes the sample, so that an idle
/// gateway needs no timer.
#[derive(Default)]
struct CommandRate {
    /// The second of the last sample, and (below) the number of commands before it.
    second: AtomicU64,
    total: AtomicU64,
    per_second: AtomicU64,
}

type Fields = Vec<(String, String)>;

const COUNTERS: [&str; 8] = [
    "total_connections_received",
    "total_commands_processed",
    "rejected_connections",
    "total_error_replies",
    "keyspace_hits",
    "keyspace_misses",
    "expired_keys",
    "evicted_keys",
];

/// The result of the last count of all databases.
struct CachedKeyspace {
    started_at: Instant,
    ended_at: Instant,
    lines: Result<Fields, Reply>,
}

impl CommandRate {
    fn sample(&self, second: u64, total: impl FnOnce() -> u64) {
        if second <= self.second.load(Relaxed) {
            return;
        }
        let previous = self.second.fetch_max(second, Relaxed);
        if previous < second {
            let total = total();
            let count = total.saturating_sub(self.total.swap(total, Relaxed));
            self.per_second.store(if previous + 1 == second { count } else { 0 }, Relaxed);
        }
    }
}

impl Statistics {
    pub fn new(rng: &Rng) -> Statistics {
        Statistics {
            run_id: (0..5).map(|_| format!("{:08x}", rng.number() as u32)).collect::<Vec<_>>().concat(),
            rate: CommandRate::default(),
            keyspace: tokio::sync::Mutex::default(),
            baseline: Mutex::default(),
        }
    }

    pub fn reset(&self, gateway: &RedisGateway) {
        *self.baseline.lock() = counters(gateway);
    }

    fn since_reset(&self, gateway: &RedisGateway) -> Fields {
        let baseline = *self.baseline.lock();
        let values = counters(gateway)
            .into_iter()
            .zip(baseline)
            .map(|(now, then)| now.saturating_sub(then).to_string());
        COUNTERS.into_iter().map(str::to_owned).zip(values).collect()
    }
}

fn counters(gateway: &RedisGateway) -> [u64; COUNTERS.len()] {
    let counts = gateway.host.redis_counts();
    [
        counts.connections.get(),
        counts.commands(),
        counts.rejected.get(),
        counts.failed(),
        gateway.command_stats.hits.load(Relaxed),
        gateway.command_stats.misses.load(Relaxed),
        gateway.host.expired_keys(),
        gateway.host.evicted_keys(),
    ]
}

/// Whether the arguments of `INFO` select one of the default sections.
fn is_requested(section: &str, requested: &[Bytes]) -> bool {
    let selects =
        |arg: &Bytes| [section, "all", "default", "everything"].iter().any(|name| is_keyword(arg, name));
    requested.is_empty() || requested.iter().any(selects)
}

impl RedisGateway {
    /// Must be called before a command is counted, and before the rate of commands is read.
    pub(crate) fn sample_rate(&self, now: Instant) {
        let second = now.saturating_duration_since(self.started_at).as_secs();
        self.statistics.rate.sample(second, || self.host.redis_counts().commands());
    }

    /// The reply to `INFO [section ...]`. It has the keyspace section if the caller passes its lines.
    pub(crate) fn info(&self, requested: &[Bytes], keyspace: Option<Fields>) -> String {
        let mut sections = self.sections();
        sections.retain(|(name, _)| is_requested(name, requested));
        sections.extend(keyspace.map(|lines| ("Keyspace", lines)));
        // As in Redis, these two long sections are not among the default ones.
        let wants_long = |section: &str| {
            requested
                .iter()
                .any(|arg| [section, "all", "everything"].iter().any(|name| is_keyword(arg, name)))
        };
        let stats = &self.command_stats;
        sections.extend(wants_long("Commandstats").then(|| ("Commandstats", stats.command_fields())));
        sections.extend(wants_long("Latencystats").then(|| ("Latencystats", stats.latency_fields())));
        let section = |(name, fields): (&str, Vec<(String, String)>)| {
            let lines = fields.into_iter().map(|(name, value)| format!("{name}:{value}\r\n"));
            format!("# {name}\r\n{}", lines.collect::<String>())
        };
        sections.into_iter().map(section).collect::<Vec<_>>().join("\r\n")
    }

    fn sections(&self) -> Vec<(&'static str, Vec<(String, String)>)> {
        let counts = self.host.redis_counts();
        let (uptime, used) = (self.started_at.elapsed().as_secs(), usage());
        let (resident, peak) = (used.resident_bytes.unwrap_or(0), used.peak_bytes.unwrap_or(0));
        let fields = |fields: &[(&str, String)]| {
            fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect::<Vec<_>>()
        };
        let number = |number: u64| number.to_string();
        let text = str::to_owned;
        let [tracking_clients, tracked_keys, tracked_prefixes] =
            self.tracking.counts().map(|count| count.to_string());
        let cpu = cpu_times().map_or_else(Fields::new, |times| {
            let seconds = |seconds: f64| format!("{seconds:.6}");
            fields(&[
                ("used_cpu_sys", seconds(times.system_seconds)),
                ("used_cpu_user", seconds(times.user_seconds)),
            ])
        });
        self.sample_rate(Instant::now());
        let gauges = fields(&[
            ("instantaneous_ops_per_sec", number(self.statistics.rate.per_second.load(Relaxed))),
            ("tracking_total_items", tracked_keys),
            ("tracking_total_prefixes", tracked_prefixes),
        ]);
        vec![
            (
                "Server",
                fields(&[
                    ("redis_version", text(REDIS_VERSION)),
                    ("redis_mode", text(self.mode())),
                    ("os", text(std::env::consts::OS)),
                    ("arch_bits", text("64")),
                    ("process_id", std::process::id().to_string()),
                    ("run_id", self.statistics.run_id.clone()),
                    ("tcp_port", self.address.port().to_string()),
                    ("uptime_in_seconds", number(uptime)),
                    ("uptime_in_days", number(uptime / (24 * 3600))),
                    ("nomad_version", text(env!("CARGO_PKG_VERSION"))),
                    ("nomad_node", self.host.node().to_string()),
                ]),
            ),
            (
                "Clients",
                fields(&[
                    ("connected_clients", number(counts.open())),
                    ("maxclients", number(self.host.budgets().gateway_connections as u64)),
                    ("blocked_clients", number(self.waiters.count() as u64)),
                    ("tracking_clients", tracking_clients),
                ]),
            ),
            (
                "Memory",
                fields(&[
                    ("used_memory", number(resident)),
                    ("used_memory_human", human_size(resident)),
                    ("used_memory_rss", number(resident)),
                    ("used_memory_peak", number(peak)),
                    ("used_memory_peak_human", human_size(peak)),
                    ("maxmemory", number(0)),
                    ("maxmemory_human", human_size(0)),
                    ("maxmemory_policy", text("noeviction")),
                ]),
            ),
            (
                "Persistence",
                fields(&[
                    ("loading", number(0)),
                    ("rdb_bgsave_in_progress", number(0)),
                    ("rdb_changes_since_last_save", number(0)),
                    ("rdb_last_save_time", number(self.host.now_ms() / 1000)),
                    ("aof_enabled", number(1)),
                    ("aof_rewrite_in_progress", number(0)),
                ]),
            ),
            ("Stats", [self.statistics.since_reset(self), gauges].concat()),
            ("Replication", fields(&[("role", text("master")), ("connected_slaves", number(0))])),
            ("CPU", cpu),
            ("Errorstats", self.command_stats.error_fields()),
            ("Cluster", fields(&[("cluster_enabled", number(self.discovery.is_some().into()))])),
        ]
    }
}

impl Session {
    /// `INFO [section ...]`
    pub(crate) async fn info(&self, requested: &[Bytes]) -> Reply {
        if !is_requested("Keyspace", requested) {
            return Reply::Text(self.gateway.info(requested, None));
        }
        // A tool that names the section relies on it. Clients send a plain `INFO` when they connect, which must be cheap,
        // and must succeed while a shard is unavailable.
        let is_named = requested.iter().any(|arg| is_keyword(arg, "Keyspace"));
        match self.keyspace(is_named).await {
            Err(error) if is_named => error,
            lines => Reply::Text(self.gateway.info(requested, lines.ok())),
        }
    }

    /// One line for each non-empty database. Returned only to a user who is allowed to read all keys.
    async fn keyspace(&self, must_be_current: bool) -> Result<Fields, Reply> {
        if !self.caller.is_allowed_on_range(Verb::Read, &KeyRange::user()) {
            return Ok(Fields::new());
        }
        let requested_at = Instant::now();
        let mut last = self.gateway.statistics.keyspace.lock().await;
        let is_usable = |cached: &&CachedKeyspace| match must_be_current {
            true => cached.started_at > requested_at,
            false => cached.ended_at.elapsed() <= KEY_COUNTS_TTL,
        };
        if let Some(cached) = last.as_ref().filter(is_usable) {
            return cached.lines.clone();
        }
        let started_at = Instant::now();
        let lines = key_counts::lines(self.caller.client(ReadPurpose::ForCaller), &self.gateway.host).await;
        let lines = lines.map_err(|error| to_error_reply(&error));
        last.insert(CachedKeyspace { started_at, ended_at: Instant::now(), lines }).lines.clone()
    }
}

/// Formats a size as Redis does.
fn human_size(bytes: u64) -> String {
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
    fn sizes_are_formatted_like_redis() {
        let written = [0, 1023, 1536, 5 << 20, 3 << 40].map(human_size);
        assert_eq!(written, ["0B", "1023B", "1.50K", "5.00M", "3.00T"]);
    }

    #[test]
    fn the_rate_is_that_of_the_last_whole_second() {
        let rate = CommandRate::default();
        let rates = [(0, 5), (1, 10), (1, 20), (2, 40), (4, 45), (5, 47)].map(|(second, total)| {
            rate.sample(second, || total);
            rate.per_second.load(Relaxed)
        });
        assert_eq!(rates, [0, 10, 10, 30, 0, 2]);
    }
}

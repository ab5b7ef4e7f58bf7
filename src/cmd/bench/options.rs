//! The command-line options of `nomad bench` and their validation. Every numeric option has a bounded range.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use nodenomad_client::IN_FLIGHT_MAX;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_net::rng::Rng;

use crate::bench::graph::GraphBench;
use crate::bench::ledger::KEYS_MAX;
use crate::bench::load::LoadMarker;
use crate::bench::report::BenchConfig;
use crate::bench::value::{HEADER_BYTES, LOADER, ValueGenerator};
use crate::bench::workload::{OpKind, Workload};
use crate::cluster::context_file::{invalid_endpoint_message, is_endpoint};
use crate::input::path_arg::path_parser;
use crate::input::read_args::ConsistencyLevel;
use crate::output::failure::Failure;
use crate::output::format::parse_size;

/// Maximum number of clients: the number of concurrent writes that two connections support.
const CLIENTS_MAX: u64 = 2 * IN_FLIGHT_MAX as u64;
const _: () = assert!(CLIENTS_MAX < LOADER as u64, "client numbers must not collide with LOADER");
/// Maximum number of connections.
const CONNECTIONS_MAX: u64 = 64;
/// Maximum number of keys.
const BENCH_KEYS_MAX: u64 = 100_000_000;
/// Maximum number of keys with `--zipf`, which stores a weight for each key.
const SKEWED_KEYS_MAX: u64 = 10_000_000;
/// Maximum scan length, in rows.
const SCAN_MAX: u64 = 100_000;
/// Maximum target rate, in operations per second.
const RATE_MAX: f64 = 1e7;
/// Maximum number of pipelined commands per client.
const PIPELINE_MAX: u64 = 10_000;
/// The address of the Redis gateway that `nomad up` starts.
const DEFAULT_REDIS_ADDRESS: &str = "127.0.0.1:7379";
/// Maximum duration of a run, in seconds.
const SECONDS_MAX: f64 = 86_400.0;

/// Measure a cluster's throughput and latency
///
/// Runs many concurrent clients, each executing one operation at a time. The keys that the workload needs are
/// loaded first, unless an earlier run loaded them. The report shows throughput and latency for each
/// operation type. Latencies cover completed operations only; errors and unknown outcomes are counted
/// separately.
///
/// The benchmark touches only keys under --prefix, and leaves them in place for the next run.
///
/// Exit codes: 0 if the measurement finished, even with some errors (which are reported); 7 if --verify found
/// lost or incorrect data; 130 if interrupted by ctrl-C (partial results are shown). If no operation
/// completed, the exit code is that of the first error, or 6 if some data may have been written.
#[derive(Clone, Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Bench {
    #[command(subcommand)]
    pub suite: Option<Suite>,

    /// Workload to run
    #[arg(value_enum, default_value = "mixed")]
    pub workload: Workload,

    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub clients: u64,

    /// Number of connections to each node, shared by the clients
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=CONNECTIONS_MAX))]
    pub connections: u64,

    /// Value size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = parse_value_bytes)]
    pub value_bytes: u64,

    /// Fill half of each value with new random bytes, so that the data compresses to about half. By default,
    /// values overlap each other and compress much better
    #[arg(long)]
    pub half_random: bool,

    /// Number of keys to choose from
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=BENCH_KEYS_MAX))]
    pub keys: u64,

    /// Measurement duration in seconds, such as 10 or 0.5
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = parse_seconds)]
    pub seconds: Duration,

    /// Warm-up duration in seconds, before measurement starts
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = parse_seconds)]
    pub warm_up: Duration,

    /// Target rate in operations per second, across all clients. Latency is measured from each operation's
    /// scheduled start [default: unlimited]
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    pub rate: Option<f64>,

    /// Consistency level for reads
    #[arg(long, value_name = "LEVEL", default_value = "linearizable")]
    pub consistency: ConsistencyLevel,

    /// Number of rows per scan
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=SCAN_MAX))]
    pub scan_length: u64,

    /// Zipfian skew of key popularity, from 0 (uniform) to 3; YCSB uses 0.99 [default: depends on the
    /// workload]
    #[arg(long, value_name = "THETA", value_parser = parse_theta)]
    pub zipf: Option<f64>,

    /// Random seed for choosing operations and keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,

    /// Prefix for all benchmark keys
    #[arg(long, value_name = "PREFIX", default_value = "bench/")]
    pub prefix: OsString,

    /// Load the keys if needed, then exit
    #[arg(long)]
    pub load_only: bool,

    /// Read all keys back after the run, and verify that no acknowledged write was lost and no failed write
    /// was applied. Nothing else may write under the prefix during the run
    #[arg(long)]
    pub verify: bool,

    /// Record all requests and responses, and check after the run that the history is linearizable. Uses
    /// fresh keys under the prefix, which are deleted if the check passes. More operations per key make the
    /// check stricter, so use a small --keys, such as 1000
    #[arg(long)]
    pub check: bool,

    #[command(flatten)]
    pub redis: RedisOptions,
}

/// The benchmarks that share no options with the workloads.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Suite {
    Graph(GraphBench),
}

/// Additional options for the `redis` workload.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Redis workload")]
pub struct RedisOptions {
    /// Address of the Redis gateway or Redis server
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_REDIS_ADDRESS, value_parser = parse_endpoint)]
    pub at: String,

    /// Number of commands that each client sends before it waits for the replies. The latency of each command
    /// is the time until all replies arrive
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=PIPELINE_MAX))]
    pub pipeline: u64,

    /// Percentage of commands that are GET; the rest are SET
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u64).range(..=100))]
    pub reads: u64,

    /// Use TLS and authenticate as the context's user. The Redis gateway requires TLS for remote connections
    #[arg(long)]
    pub tls: bool,

    /// Use TLS and verify the server against the CA certificate in this PEM file
    #[arg(long, value_name = "FILE", value_parser = path_parser(), conflicts_with = "tls")]
    pub ca: Option<PathBuf>,

    /// Authenticate as this user. The password is prompted for, or read from standard input
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
}

impl RedisOptions {
    /// Returns true if all options have their default values.
    fn is_default(&self) -> bool {
        let defaults = RedisOptions {
            at: DEFAULT_REDIS_ADDRESS.to_owned(),
            pipeline: 1,
            reads: 50,
            tls: false,
            ca: None,
            user: None,
        };
        *self == defaults
    }
}

fn parse_endpoint(text: &str) -> Result<String, String> {
    if is_endpoint(text) { Ok(text.to_owned()) } else { Err(invalid_endpoint_message(text)) }
}

impl Bench {
    /// Validates combinations of options.
    pub fn validate(&self) -> Result<(), Failure> {
        if self.clients > self.connections * IN_FLIGHT_MAX as u64 {
            return Err(Failure::usage(format!("{} clients are too many for one connection", self.clients))
                .because(format!("a connection supports at most {IN_FLIGHT_MAX} concurrent writes"))
                .hint("add --connections 2"));
        }
        if self.has_ledger() && self.keys > KEYS_MAX / 2 {
            return Err(Failure::usage(format!("cannot track {} keys", self.keys))
                .because(format!(
                    "--verify and compare-and-set workloads track each key, up to {} keys",
                    KEYS_MAX / 2
                ))
                .hint("use a smaller --keys, or omit --verify"));
        }
        if self.check && !self.workload.supports_check() {
            return Err(Failure::usage(format!(
                "workload {} does not support --check",
                self.workload.name()
            ))
            .because("its keys are preloaded, and those writes are not recorded in the history")
            .hint("nomad bench mixed --check"));
        }
        if self.check && self.consistency != ConsistencyLevel::Linearizable {
            return Err(Failure::usage("--check requires linearizable reads")
                .because("weaker consistency levels may return stale data")
                .hint("omit --consistency"));
        }
        if self.zipf.is_some() && (self.workload.has(OpKind::Insert) || self.keys > SKEWED_KEYS_MAX) {
            return Err(Failure::usage("--zipf cannot be used with this workload or number of keys")
                .because(format!("--zipf requires a fixed set of at most {SKEWED_KEYS_MAX} keys"))
                .hint("use a smaller --keys, and a workload other than d or e"));
        }
        if self.workload != Workload::Redis && !self.redis.is_default() {
            return Err(Failure::usage(
                "--at, --reads, --pipeline, --tls, --ca and --user apply only to the redis workload",
            )
            .hint("nomad bench redis"));
        }
        if self.workload == Workload::Redis && (self.has_ledger() || self.check || self.connections > 1) {
            return Err(Failure::usage(
                "the redis workload does not support --verify, --check or --connections",
            )
            .because("each Redis client has its own connection, and Redis replies carry no versions"));
        }
        if self.rate.is_some() && self.redis.pipeline > 1 {
            return Err(Failure::usage("--rate cannot be used with --pipeline")
                .because("with --rate, each operation starts at its scheduled time and cannot be batched"));
        }
        if self.seconds.is_zero() {
            return Err(Failure::usage("--seconds must be greater than 0").hint("--seconds 0.5 or more"));
        }
        Ok(())
    }

    /// Returns true if the run must record acknowledged writes.
    pub fn has_ledger(&self) -> bool {
        self.verify || self.workload.has(OpKind::Cas) || self.workload.has(OpKind::Txn)
    }

    pub(super) fn values(&self, rng: &Rng) -> ValueGenerator {
        match self.half_random {
            true => ValueGenerator::half_random(self.value_bytes as usize),
            false => ValueGenerator::new(self.value_bytes as usize, rng),
        }
    }

    /// Returns the marker for `keys` keys that have the values of this run.
    pub(super) fn marker(&self, keys: u64) -> LoadMarker {
        LoadMarker { keys, value_bytes: self.value_bytes as usize, half_random: self.half_random }
    }

    /// Returns the configuration to show in the report.
    pub fn config(&self) -> BenchConfig {
        BenchConfig {
            workload: self.workload,
            clients: self.clients,
            connections: self.connections,
            keys: self.keys,
            value_bytes: self.value_bytes as usize,
            half_random: self.half_random,
            rate: self.rate,
            zipf: self.zipf,
        }
    }
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let number = text.parse::<f64>().ok().filter(|number| (0.0..=SECONDS_MAX).contains(number));
    let number = number.ok_or("expected a number of seconds such as 10 or 0.5, at most 86400 (one day)")?;
    Ok(Duration::from_secs_f64(number))
}

fn parse_value_bytes(text: &str) -> Result<u64, String> {
    let bytes = text.parse::<u64>().or_else(|_| parse_size(text))?;
    let is_allowed = (HEADER_BYTES as u64..=VALUE_MAX_BYTES as u64).contains(&bytes);
    is_allowed.then_some(bytes).ok_or_else(|| format!("expected {HEADER_BYTES} to {VALUE_MAX_BYTES} bytes"))
}

fn parse_theta(text: &str) -> Result<f64, String> {
    let number = text.parse::<f64>().ok().filter(|number| (0.0..=3.0).contains(number));
    number.ok_or("expected a number from 0 to 3, such as 0.99".to_owned())
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let number = text.parse::<f64>().ok().filter(|number| *number > 0.0 && *number <= RATE_MAX);
    number.ok_or("expected a number of operations per second above 0 and at most 10000000".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::exit::Exit;
    use clap::Parser;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        bench: Bench,
    }

    fn parsed(line: &str) -> Option<Bench> {
        let args = std::iter::once("x").chain(line.split_whitespace());
        Only::try_parse_from(args).ok().map(|only| only.bench)
    }

    #[test]
    fn options_are_bounded() {
        let bench = parsed("a --seconds 0.25 --warm-up 0 --rate 1e4 --value-bytes 16").unwrap();
        assert_eq!((bench.seconds, bench.rate), (Duration::from_millis(250), Some(1e4)));
        for wrong in [
            "g",
            "--seconds -1",
            "--seconds NaN",
            "--seconds 1e9",
            "--rate 0",
            "--rate inf",
            "--clients 0",
            "--keys 0",
            "--value-bytes 15",
            "--scan-length 0",
            "--zipf -0.1",
            "--zipf NaN",
            "--consistency eventually",
        ] {
            assert!(parsed(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn keys_with_other_values_are_loaded_again() {
        let released: LoadMarker = serde_json::from_str(r#"{"keys":10,"value_bytes":256}"#).unwrap();
        let is_reused = |line| released.has_values_of(&parsed(line).unwrap().marker(5));
        assert_eq!(["get", "get --half-random", "get --value-bytes 64"].map(is_reused), [true, false, false]);
    }

    #[test]
    fn incompatible_options_are_rejected() {
        for wrong in [
            "--clients 4096",
            "cas --keys 50000000",
            "put --verify --keys 50000000",
            "--seconds 0",
            "a --check",
            "txn --check",
            "d --zipf 1",
            "txn --zipf 1 --keys 20000000",
            "--check --consistency stale",
            "redis --verify",
            "redis --connections 2",
            "redis --pipeline 2 --rate 10",
            "put --pipeline 2",
        ] {
            assert_eq!(parsed(wrong).unwrap().validate().unwrap_err().exit, Exit::Usage, "{wrong}");
        }
        for right in [
            "redis --pipeline 100 --reads 0 --at db:6379",
            "",
            "--check",
            "bank --zipf 1.2",
            "put --keys 50000000",
            "--clients 4096 --connections 2",
        ] {
            assert!(parsed(right).unwrap().validate().is_ok(), "{right}");
        }
    }
}

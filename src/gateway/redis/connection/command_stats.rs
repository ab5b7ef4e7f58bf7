//! Counters and a latency histogram for each command, for `INFO` and `LATENCY HISTOGRAM`.
//!
//! A command's latency includes the time that it waits for the cluster, and for the other commands of its batch.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;

use crate::command_table::Command;
use crate::commands::catalog::all;

/// Bucket `n` counts the latencies of up to 2ⁿ µs. The last bucket also counts all longer ones.
const BUCKETS: usize = 32;
/// The maximum number of different error codes that are counted. Scripts can invent codes.
const ERROR_CODES_MAX: usize = 128;
const ERROR_CODE_MAX_BYTES: usize = 32;

pub struct CommandStats {
    /// Indexed by [`Command`].
    commands: Vec<Counters>,
    /// By full name, such as `client list`.
    subcommands: Mutex<BTreeMap<&'static str, Counters>>,
    errors: Mutex<BTreeMap<String, u64>>,
    /// The lookups that have found their key, and (below) those that have not. They are never reset.
    pub hits: AtomicU64,
    pub misses: AtomicU64,
}

#[derive(Default)]
struct Counters {
    micros: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    buckets: [AtomicU64; BUCKETS],
}

type Fields = Vec<(String, String)>;

impl Default for CommandStats {
    fn default() -> CommandStats {
        let count = all().map(|entry| entry.command as usize + 1).max().unwrap_or(0);
        let commands = std::iter::repeat_with(Counters::default).take(count).collect();
        CommandStats {
            commands,
            subcommands: Mutex::default(),
            errors: Mutex::default(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }
}

impl CommandStats {
    pub fn record(&self, command: Command, took: Duration, reply: &Reply) {
        self.commands[command as usize].record(took, reply);
    }

    pub fn record_subcommand(&self, full_name: &'static str, took: Duration, reply: &Reply) {
        self.subcommands.lock().entry(full_name).or_default().record(took, reply);
    }

    /// Counts the hits and misses that a command's reply shows. `arg_count` includes its name.
    pub fn record_lookups(&self, command: Command, arg_count: usize, reply: &Reply) {
        if let Some((hits, lookups)) = hits_and_lookups(command, arg_count, reply) {
            self.add_lookups(hits, lookups);
        }
    }

    pub fn add_lookups(&self, hits: usize, lookups: usize) {
        for (counter, count) in [(&self.hits, hits), (&self.misses, lookups.saturating_sub(hits))] {
            if count > 0 {
                counter.fetch_add(count as u64, Relaxed);
            }
        }
    }

    /// Counts a command that was refused before it ran.
    pub fn record_rejection(&self, command: Command) {
        self.commands[command as usize].rejected.fetch_add(1, Relaxed);
    }

    pub fn record_error(&self, text: &str) {
        let is_code = |word: &&str| {
            (1..=ERROR_CODE_MAX_BYTES).contains(&word.len())
                && word.bytes().all(|byte| byte.is_ascii_uppercase())
        };
        let (code, mut errors) =
            (text.split(' ').next().filter(is_code).unwrap_or("ERR"), self.errors.lock());
        if errors.len() < ERROR_CODES_MAX || errors.contains_key(code) {
            *errors.entry(code.to_owned()).or_default() += 1;
        }
    }

    pub fn reset(&self) {
        for Counters { micros, rejected, failed, buckets } in &self.commands {
            buckets.iter().chain([micros, rejected, failed]).for_each(|counter| counter.store(0, Relaxed));
        }
        self.subcommands.lock().clear();
        self.errors.lock().clear();
    }

    /// The `Commandstats` section of `INFO`.
    pub fn command_fields(&self) -> Fields {
        self.collect(|name, counters| {
            let (calls, micros) = (counters.calls(), counters.micros.load(Relaxed));
            let (rejected, failed) = (counters.rejected.load(Relaxed), counters.failed.load(Relaxed));
            let mean = micros as f64 / calls.max(1) as f64;
            let value = format!(
                "calls={calls},usec={micros},usec_per_call={mean:.2},rejected_calls={rejected},failed_calls={failed}"
            );
            (calls + rejected > 0).then(|| (format!("cmdstat_{name}"), value))
        })
    }

    /// The `Latencystats` section of `INFO`. Each percentile is the upper bound of its bucket.
    pub fn latency_fields(&self) -> Fields {
        self.collect(|name, counters| {
            let histogram = counters.cumulative();
            let (_, calls) = *histogram.last()?;
            let bound = |per_mille: u64| {
                histogram
                    .iter()
                    .find(|(_, count)| count * 1000 >= calls * per_mille)
                    .map_or(0, |(bound, _)| *bound)
            };
            let value = format!("p50={}.000,p99={}.000,p99.9={}.000", bound(500), bound(990), bound(999));
            Some((format!("latency_percentiles_usec_{name}"), value))
        })
    }

    /// The `Errorstats` section of `INFO`.
    pub fn error_fields(&self) -> Fields {
        let errors = self.errors.lock();
        errors.iter().map(|(code, count)| (format!("errorstat_{code}"), format!("count={count}"))).collect()
    }

    /// `LATENCY HISTOGRAM [command ...]`
    pub fn histograms(&self, wanted: &[Bytes]) -> Reply {
        let integer = |number: u64| Reply::Integer(number as i64);
        Reply::Map(self.collect(|name, counters| {
            let command = name.split('|').next().unwrap_or(name);
            let is_named =
                |arg: &Bytes| [name, command].iter().any(|name| arg.eq_ignore_ascii_case(name.as_bytes()));
            let histogram = counters.cumulative();
            let (_, calls) =
                *histogram.last().filter(|_| wanted.is_empty() || wanted.iter().any(is_named))?;
            let buckets = histogram.into_iter().map(|(bound, count)| (integer(bound), integer(count)));
            let fields = [("calls", integer(calls)), ("histogram_usec", Reply::Map(buckets.collect()))];
            Some((Reply::bulk(name), Reply::fields(fields)))
        }))
    }

    /// Calls `describe` for each command and subcommand, with its name as Redis writes it: `client|list`.
    fn collect<T>(&self, describe: impl Fn(&str, &Counters) -> Option<T>) -> Vec<T> {
        let subcommands = self.subcommands.lock();
        let commands = all().map(|entry| (entry.name, &self.commands[entry.command as usize]));
        let named = commands.chain(subcommands.iter().map(|(name, counters)| (*name, counters)));
        named.filter_map(|(name, counters)| describe(&name.replace(' ', "|"), counters)).collect()
    }
}

/// How many of a command's lookups have found their key, and how many it has made, if the reply shows this. It does so on
/// every path that the command can take, and only once, however often its transaction has run.
fn hits_and_lookups(command: Command, arg_count: usize, reply: &Reply) -> Option<(usize, usize)> {
    use Command::*;
    let present = |values: &[Reply]| values.iter().filter(|value| **value != Reply::Nil).count();
    let is_hit = match (command, reply) {
        (_, Reply::Error(_) | Reply::Status("QUEUED")) => return None,
        (Mget, Reply::Array(values)) => return Some((present(values), values.len())),
        (Exists | Touch, Reply::Integer(found)) => return Some((*found as usize, arg_count - 1)),
        (Get | Getdel | Getex | Getset | Dump, _) => *reply != Reply::Nil,
        (Ttl | Pttl | Expiretime | Pexpiretime, _) => *reply != Reply::Integer(-2),
        (Type, _) => *reply != Reply::Status("none"),
        (Strlen | Hlen | Llen | Scard | Zcard, _) => *reply != Reply::Integer(0),
        (Hkeys | Hvals | Smembers, Reply::Array(all) | Reply::Set(all)) => !all.is_empty(),
        (Hgetall, Reply::Map(all)) => !all.is_empty(),
        _ => return None,
    };
    Some((is_hit.into(), 1))
}

impl Counters {
    fn record(&self, took: Duration, reply: &Reply) {
        let micros = took.as_micros() as u64;
        self.micros.fetch_add(micros, Relaxed);
        self.buckets[(micros.next_power_of_two().ilog2() as usize).min(BUCKETS - 1)].fetch_add(1, Relaxed);
        if matches!(reply, Reply::Error(_)) {
            self.failed.fetch_add(1, Relaxed);
        }
    }

    fn calls(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum()
    }

    /// For each bucket that is not empty, its bound in microseconds and the number of calls up to that bound.
    fn cumulative(&self) -> Vec<(u64, u64)> {
        let (mut calls, mut histogram) = (0, Vec::new());
        for (bit, count) in self.buckets.iter().map(|bucket| bucket.load(Relaxed)).enumerate() {
            calls += count;
            histogram.extend((count > 0).then_some((1 << bit, calls)));
        }
        histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_summed_and_bucketed() {
        let stats = CommandStats::default();
        (0..98).for_each(|_| stats.record(Command::Get, Duration::from_micros(64), &Reply::Nil));
        stats.record(Command::Get, Duration::from_micros(65), &Reply::Nil);
        stats.record(Command::Get, Duration::from_micros(1000), &Reply::error("ERR x"));
        assert_eq!(
            stats.command_fields()[0].1,
            "calls=100,usec=7337,usec_per_call=73.37,rejected_calls=0,failed_calls=1"
        );
        assert_eq!(stats.latency_fields()[0].1, "p50=64.000,p99=128.000,p99.9=1024.000");
        stats.reset();
        assert!(stats.command_fields().is_empty());
    }
}

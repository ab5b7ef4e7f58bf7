//! Differential tests of the collection commands against a real Redis.
//!
//! If `redis-server` is installed (or named by `NODENOMAD_REDIS_SERVER`), the same random commands go to it
//! and to NodeNomad's implementation. That implementation runs on in-memory keys, with pages so small that a
//! few entries make a deep tree, and also through a node's gateway. The replies must be identical byte for
//! byte in RESP2 and RESP3; unordered replies are sorted first. A failure prints its seed, and
//! `NODENOMAD_REDIS_SEED=N` reproduces it.

mod server;
mod in_memory;
mod random;
mod value;
mod groups;
mod large;
mod field_expiry;

use std::collections::{BTreeMap, BTreeSet};

use in_memory::InMemory;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_redis::collections::{TABLE, hash_expiry};
use server::RespServer;
use value::Value;

use crate::support::{Cluster, free_port};

/// The number of commands per seed.
const STEPS: usize = 600;

/// Returns whether two replies differ in a known and accepted way.
fn is_known_to_differ(args: &[String], ours: &Value, theirs: &Value) -> bool {
    let (Some(ours), Some(theirs)) = (ours.text(), theirs.text()) else { return false };
    match args[0].as_str() {
        // NodeNomad computes with decimals. Redis uses 80-bit binary floats, whose rounding shows in the last
        // digits.
        "HINCRBYFLOAT" => match (ours.parse::<f64>(), theirs.parse::<f64>()) {
            (Ok(ours), Ok(theirs)) => (ours - theirs).abs() <= theirs.abs() * 1e-15,
            // NodeNomad refuses numbers with more than twenty digits.
            (_, Ok(theirs)) => theirs.abs() > 1e18,
            _ => false,
        },
        _ => false,
    }
}

/// An implementation that executes Redis commands.
trait Executor {
    fn execute(&mut self, args: &[String]) -> Value;

    /// Deletes all keys.
    fn clear(&mut self);
}

/// Runs a command on both implementations. Returns whether it succeeded, or both replies if they differ.
fn compare(
    subject: &mut dyn Executor,
    reference: &mut RespServer,
    args: &[String],
) -> Result<bool, (Value, Value)> {
    let (ours, theirs) = match args[0].as_str() {
        "HSCAN" | "SSCAN" | "ZSCAN" if args[2] == "0" => (
            value::scan_all(args, |args| subject.execute(args)),
            value::scan_all(args, |args| reference.execute(args)),
        ),
        _ => (subject.execute(args), reference.execute(args)),
    };
    let (ours, theirs) = (ours.normalized(args), theirs.normalized(args));
    let is_random = matches!(args[0].as_str(), "SPOP" | "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER");
    let is_same = if is_random { ours.has_same_shape(&theirs) } else { ours == theirs };
    if !is_same && !is_known_to_differ(args, &ours, &theirs) {
        return Err((ours, theirs));
    }
    if args[0] == "HINCRBYFLOAT" && !is_same {
        // Copy NodeNomad's value to Redis, so that later commands can be compared.
        let field = [args[1].clone(), args[2].clone()];
        let kept = subject.execute(&[&["HGET".to_owned()], &field[..]].concat()).texts();
        reference.execute(&[&["HSET".to_owned()], &field[..], &kept].concat());
    }
    if args[0] == "SPOP" {
        // Redis popped different members. Add them back, and remove the ones that NodeNomad popped.
        for (command, members) in [("SADD", theirs.texts()), ("SREM", ours.texts())] {
            if !members.is_empty() {
                reference.execute(&[vec![command.to_owned(), args[1].clone()], members].concat());
            }
        }
    }
    Ok(!ours.is_error())
}

/// The differences found, by command, and the commands that succeeded at least once.
#[derive(Default)]
struct Report {
    differences: BTreeMap<String, String>,
    succeeded: BTreeSet<String>,
}

impl Report {
    /// Runs the commands of one seed on both implementations.
    fn run_seed(&mut self, seed: u64, steps: usize, subject: &mut dyn Executor, reference: &mut RespServer) {
        self.run_commands(seed, steps, |rng, _| random::command(rng, seed), subject, reference);
    }

    /// Like `run_seed`, with the commands that `generate` returns for each step.
    fn run_commands(
        &mut self,
        seed: u64,
        steps: usize,
        generate: impl Fn(&mut Rng, usize) -> Vec<String>,
        subject: &mut dyn Executor,
        reference: &mut RespServer,
    ) {
        let mut rng = Rng::new(seed);
        reference.execute(&["HELLO".to_owned(), if uses_resp3(seed) { "3" } else { "2" }.to_owned()]);
        reference.clear();
        let mut history = Vec::new();
        for step in 0..steps {
            let args = generate(&mut rng, step);
            history.push(args.join(" "));
            let mut done = compare(subject, reference, &args);
            if done == Ok(true) {
                self.succeeded.insert(args[0].to_ascii_lowercase());
            }
            if step % 20 == 19 && done.is_ok() {
                let mut all = random::read_all_commands(|args| reference.execute(args)).into_iter();
                done = all.try_fold(true, |_, args| {
                    history.push(args.join(" "));
                    compare(subject, reference, &args)
                });
            }
            if let Err((ours, theirs)) = done {
                let last =
                    history.last().and_then(|line| line.split(' ').next()).unwrap_or_default().to_owned();
                let history = history[history.len().saturating_sub(40)..].join("\n  ");
                let description =
                    format!("seed {seed}, step {step}:\n  {history}\n  ours   {ours}\n  theirs {theirs}");
                self.differences.entry(last).or_insert(description);
                // The two may now hold different data, so reset both.
                subject.clear();
                reference.clear();
            }
        }
    }

    fn finish(self) -> BTreeSet<String> {
        let description: Vec<String> = self.differences.into_values().collect();
        assert!(
            description.is_empty(),
            "{} kinds of differences:\n{}",
            description.len(),
            description.join("\n")
        );
        self.succeeded
    }
}

/// Returns whether a seed uses RESP3 instead of RESP2.
fn uses_resp3(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

fn seeds(default_count: u64) -> Vec<u64> {
    match std::env::var("NODENOMAD_REDIS_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (1..=default_count).collect(),
    }
}

/// The keys only grow, because the encoding in Redis depends on a key's earlier size.
#[test]
#[ignore = "slow"]
fn object_encoding_matches_redis() {
    let Some(mut reference) = RespServer::start() else { return };
    let mut subject = InMemory::new(false, 3);
    let long = "x".repeat(65);
    let steps = ["1", "word", "12", &long].into_iter().chain(std::iter::repeat_n("n", 600));
    for (n, step) in steps.enumerate() {
        let item = if step == "n" { n.to_string() } else { step.to_owned() };
        for line in [
            format!("SET string {item}"),
            format!("RPUSH list {item}-{item}-{item}"),
            format!("SADD integers {n}"),
            format!("SADD few {}", if n < 2 { &item } else { "1" }),
            format!("SADD set {item}"),
            format!("HSET short {n} {n}"),
            format!("HSET hash {n} {item}"),
            format!("ZADD short-sorted {n} {n}"),
            format!("ZADD sorted {n} {item}"),
            format!("XADD stream {}-1 a b", n + 1),
        ] {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let query = ["OBJECT", "ENCODING", &args[1]].map(str::to_owned);
            for args in [&args[..], &query] {
                assert_eq!(subject.execute(args), reference.execute(args), "{line}, step {n}");
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn in_memory_replies_match_redis() {
    let Some(mut reference) = RespServer::start() else { return };
    let (mut report, seeds) = (Report::default(), seeds(12));
    for seed in &seeds {
        report.run_seed(*seed, STEPS, &mut InMemory::new(uses_resp3(*seed), *seed), &mut reference);
        let mut subject = InMemory::new(uses_resp3(*seed), *seed);
        report.run_commands(*seed, STEPS, random::group_command, &mut subject, &mut reference);
    }
    let succeeded = report.finish();
    let in_reference = TABLE.iter().filter(|entry| !hash_expiry::has_fields_clause(entry.command));
    let never_succeeded =
        in_reference.map(|entry| entry.name).filter(|name| !succeeded.contains(*name) && *name != "object");
    let never_succeeded: Vec<&str> = never_succeeded.collect();
    assert!(
        never_succeeded.is_empty() || seeds.len() == 1,
        "these commands never succeeded: {never_succeeded:?}"
    );
}

#[test]
fn gateway_replies_match_redis() {
    let Some(mut reference) = RespServer::start() else { return };
    let (mut cluster, port) = (Cluster::new(1), free_port());
    let redis = format!("127.0.0.1:{port}");
    cluster.restart_all_with(&[
        "--bootstrap",
        "--split-at",
        "b,c",
        "--redis",
        &redis,
        "--redis-user",
        "admin",
    ]);
    let mut report = Report::default();
    for seed in seeds(4) {
        let mut subject = RespServer::connect(port);
        subject.execute(&["HELLO".to_owned(), if uses_resp3(seed) { "3" } else { "2" }.to_owned()]);
        subject.clear();
        report.run_seed(seed, STEPS / 3, &mut subject, &mut reference);
        subject.clear();
        report.run_commands(seed, STEPS / 8, random::group_command, &mut subject, &mut reference);
    }
    report.finish();
}

//! Commands on collections, against a real Redis.
//!
//! Where `redis-server` is installed (or `NODENOMAD_REDIS_SERVER` names it), the same random commands go to
//! it and to ours, which run here on keys in memory, with pages so small that few entries make high trees, and
//! once more through the door of a node.
//! The answers must be the same to the byte, in both versions of the protocol; where an order means nothing
//! they are sorted first. A seed that fails is told: `NODENOMAD_REDIS_SEED=N` repeats it.

mod there;
mod here;
mod random;
mod value;

use std::collections::{BTreeMap, BTreeSet};

use crate::support::Cluster;
use here::Here;
use nodenomad::gateway::redis::collections::TABLE;
use nodenomad::model::collection::chance::Chance;
use there::Redis;
use value::Value;

/// Commands a seed.
const STEPS: usize = 600;

/// What is different, and known to be.
fn is_known_to_differ(words: &[String], ours: &Value, theirs: &Value) -> bool {
    let (Some(ours), Some(theirs)) = (ours.text(), theirs.text()) else { return false };
    match words[0].as_str() {
        // Ours are decimals, theirs binary fractions of 80 bits, whose last places show.
        "HINCRBYFLOAT" => match (ours.parse::<f64>(), theirs.parse::<f64>()) {
            (Ok(ours), Ok(theirs)) => (ours - theirs).abs() <= theirs.abs() * 1e-15,
            // Beyond twenty digits we refuse.
            (_, Ok(theirs)) => theirs.abs() > 1e18,
            _ => false,
        },
        _ => false,
    }
}

/// Somebody who carries out commands.
trait Side {
    fn ask(&mut self, words: &[String]) -> Value;

    /// Forgets all keys.
    fn clear(&mut self);
}

/// Whether both did what they were asked to; both answers, if these are not alike.
fn compare(here: &mut dyn Side, there: &mut Redis, words: &[String]) -> Result<bool, (Value, Value)> {
    let (ours, theirs) = match words[0].as_str() {
        "HSCAN" | "SSCAN" | "ZSCAN" if words[2] == "0" => {
            (value::scanned(words, |words| here.ask(words)), value::scanned(words, |words| there.ask(words)))
        }
        _ => (here.ask(words), there.ask(words)),
    };
    let (ours, theirs) = (ours.in_order(words), theirs.in_order(words));
    let is_drawn = matches!(words[0].as_str(), "SPOP" | "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER");
    let is_same = if is_drawn { ours.is_like(&theirs) } else { ours == theirs };
    if !is_same && !is_known_to_differ(words, &ours, &theirs) {
        return Err((ours, theirs));
    }
    if words[0] == "HINCRBYFLOAT" && !is_same {
        // So that the rest may be compared.
        let field = [words[1].clone(), words[2].clone()];
        let kept = here.ask(&[&["HGET".to_owned()], &field[..]].concat()).texts();
        there.ask(&[&["HSET".to_owned()], &field[..], &kept].concat());
    }
    if words[0] == "SPOP" {
        // Theirs were others: they get them back, and lose ours.
        for (command, members) in [("SADD", theirs.texts()), ("SREM", ours.texts())] {
            if !members.is_empty() {
                there.ask(&[vec![command.to_owned(), words[1].clone()], members].concat());
            }
        }
    }
    Ok(!ours.is_refusal())
}

/// What was different, by command, and which commands were carried out.
#[derive(Default)]
struct Report {
    differences: BTreeMap<String, String>,
    answered: BTreeSet<String>,
}

impl Report {
    /// Sends the commands of a seed to both.
    fn follow(&mut self, seed: u64, steps: usize, here: &mut dyn Side, there: &mut Redis) {
        let mut chance = Chance::new(seed);
        there.ask(&["HELLO".to_owned(), if is_new(seed) { "3" } else { "2" }.to_owned()]);
        there.clear();
        let mut story = Vec::new();
        for step in 0..steps {
            let words = random::command(&mut chance, seed);
            story.push(words.join(" "));
            let mut done = compare(here, there, &words);
            if done == Ok(true) {
                self.answered.insert(words[0].to_ascii_lowercase());
            }
            if step % 20 == 19 && done.is_ok() {
                let mut all = random::whole(|words| there.ask(words)).into_iter();
                done = all.try_fold(true, |_, words| {
                    story.push(words.join(" "));
                    compare(here, there, &words)
                });
            }
            if let Err((ours, theirs)) = done {
                let last =
                    story.last().and_then(|line| line.split(' ').next()).unwrap_or_default().to_owned();
                let story = story[story.len().saturating_sub(40)..].join("\n  ");
                let told =
                    format!("seed {seed}, step {step}:\n  {story}\n  ours   {ours}\n  theirs {theirs}");
                self.differences.entry(last).or_insert(told);
                // From here on the two may hold different things.
                here.clear();
                there.clear();
            }
        }
    }

    fn end(self) -> BTreeSet<String> {
        let told: Vec<String> = self.differences.into_values().collect();
        assert!(told.is_empty(), "{} kinds of differences:\n{}", told.len(), told.join("\n"));
        self.answered
    }
}

/// Which version of the protocol a seed speaks.
fn is_new(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

fn seeds(usual: u64) -> Vec<u64> {
    match std::env::var("NODENOMAD_REDIS_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (1..=usual).collect(),
    }
}

/// As they grow: Redis remembers what they once were.
#[test]
fn keys_are_said_to_be_kept_as_there() {
    let Some(mut there) = Redis::start() else {
        eprintln!("not compared: there is no redis-server here");
        return;
    };
    let mut here = Here::new(false, 3);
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
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let asked = ["OBJECT", "ENCODING", &words[1]].map(str::to_owned);
            for words in [&words[..], &asked] {
                assert_eq!(here.ask(words), there.ask(words), "{line}, step {n}");
            }
        }
    }
}

#[test]
fn answers_are_those_of_redis() {
    let Some(mut there) = Redis::start() else {
        eprintln!("not compared: there is no redis-server here");
        return;
    };
    let (mut report, seeds) = (Report::default(), seeds(12));
    for seed in &seeds {
        report.follow(*seed, STEPS, &mut Here::new(is_new(*seed), *seed), &mut there);
    }
    let answered = report.end();
    let unanswered =
        TABLE.iter().map(|entry| entry.name).filter(|name| !answered.contains(*name) && *name != "object");
    let unanswered: Vec<&str> = unanswered.collect();
    assert!(unanswered.is_empty() || seeds.len() == 1, "never carried out: {unanswered:?}");
}

#[test]
fn the_door_answers_alike() {
    let Some(mut there) = Redis::start() else {
        eprintln!("not compared: there is no redis-server here");
        return;
    };
    let (mut cluster, port) = (Cluster::new(1), there::free_port());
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
        let mut here = Redis::connect(port);
        here.ask(&["HELLO".to_owned(), if is_new(seed) { "3" } else { "2" }.to_owned()]);
        here.clear();
        report.follow(seed, STEPS / 3, &mut here, &mut there);
    }
    report.end();
}

//! The commands that Redis 7.2 lacks, compared with recorded replies of Redis 8, and with a running Redis 8.

use super::in_memory::InMemory;
use super::server::RespServer;
use super::{Executor, Report, STEPS, random, seeds, uses_resp3};
use crate::redis::{RespConnection, start_gateway};
use crate::support::commands::{eventually, succeeds};
use crate::support::spawn_redis_server_with;

/// Each line is `command => reply`.
const RECORDED: &str = include_str!("redis_8_replies.txt");

fn assert_recorded_replies(subject: &mut dyn Executor) {
    for line in RECORDED.lines() {
        let (command, expected) = line.split_once(" => ").unwrap();
        let args: Vec<String> = command.split(' ').map(str::to_owned).collect();
        assert_eq!(subject.execute(&args).to_string(), expected, "{command}");
    }
}

#[test]
fn replies_match_those_recorded_from_redis_8() {
    assert_recorded_replies(&mut InMemory::new(false, 3));
}

#[test]
#[ignore = "needs NODENOMAD_REDIS_8_SERVER; `.ci/all redis-8` runs it"]
fn replies_match_redis_8() {
    let program = std::env::var("NODENOMAD_REDIS_8_SERVER").expect("the variable names a Redis 8.8 server");
    let mut reference = RespServer::start_program(&program);
    assert_recorded_replies(&mut reference);
    let mut report = Report::default();
    for seed in seeds(24) {
        let mut subject = InMemory::new(uses_resp3(seed), seed);
        report.run_commands(seed, STEPS, |rng, _| random::expiry_command(rng), &mut subject, &mut reference);
    }
    report.finish();
}

#[test]
#[ignore = "needs NODENOMAD_REDIS_8_SERVER; `.ci/all redis-8` runs it"]
fn replies_match_redis_8_after_an_export() {
    let program = std::env::var("NODENOMAD_REDIS_8_SERVER").expect("the variable names a Redis 8.8 server");
    let (cluster, port) = start_gateway("admin");
    let mut gateway = RespConnection::open(port);
    for (key, count) in [("small", 3), ("large", 1000)] {
        let pairs = Vec::from_iter((0..count).map(|n| format!("{n} element-number-{n}"))).join(" ");
        gateway.request(&format!("HSET {key} {pairs}"));
        for (field, seconds) in [(1, 9000), (count - 1, 8000)] {
            let reply = gateway.request(&format!("HEXPIRE {key} {seconds} FIELDS 1 {field}"));
            assert_eq!(reply, r"*1\r\n:1\r\n");
        }
    }
    succeeds(&cluster, &format!("redis export {}", cluster.dir().join("dump.rdb").display()));
    let options = ["--dir", cluster.dir().to_str().unwrap()];
    let redis = RespServer::owning(spawn_redis_server_with(&program, &options));
    let mut loaded = RespConnection::open(redis.port);
    eventually(|| loaded.request("DBSIZE").starts_with(':'));
    for key in ["small", "large"] {
        for command in [format!("HLEN {key}"), format!("HPEXPIRETIME {key} FIELDS 4 0 1 2 999")] {
            assert_eq!(loaded.request(&command), gateway.request(&command), "{command}");
        }
    }
}

//! The commands that Redis 7.2 lacks, compared with recorded replies of Redis 8, and with a running Redis 8.

use super::in_memory::InMemory;
use super::server::RespServer;
use super::{Executor, Report, STEPS, random, seeds, uses_resp3};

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

//! The Redis queue of the soak test: a stream with one producer, and a consumer group with two blocking consumers.
//!
//! Each job must reach exactly one consumer, in order, and must not return after its acknowledgement. A job whose
//! delivery was lost must be in that consumer's pending list. After a failure, a client uses the next gateway.

use std::time::Duration;

use tokio::time::Instant;

use super::STUCK_TIMEOUT;
use crate::redis::RespConnection;
use crate::support::{Node, free_port};

pub const STREAM: &str = "k10/queue";
const JOB_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The errors that guarantee that nothing has changed.
const REFUSALS: [&str; 2] = ["-LOADING", "-TRYAGAIN"];

/// Gives the node a Redis gateway from its next start on, and returns its port.
pub fn add_gateway(node: &mut Node) -> u16 {
    let port = free_port();
    node.env.push(("NODENOMAD_REDIS", format!("127.0.0.1:{port}")));
    node.env.push(("NODENOMAD_REDIS_USER", "admin".to_owned()));
    port
}

/// Produces jobs until `until`, consumes all of them, and checks the deliveries.
pub fn run(ports: &[u16], until: Instant) {
    let mut client = QueueClient::new(ports, 0);
    client.write(&format!("XGROUP CREATE {STREAM} workers 0 MKSTREAM"), "+OK", "-BUSYGROUP");
    let (produced, consumed) = std::thread::scope(|scope| {
        let producer = scope.spawn(|| QueueClient::new(ports, 0).produce(until));
        let consumers = [1, 2].map(|n| scope.spawn(move || QueueClient::new(ports, n).consume(n, until)));
        (producer.join().unwrap(), consumers.map(|consumer| consumer.join().unwrap()))
    });
    assert!(consumed.iter().all(|jobs| !jobs.is_empty()), "a consumer has received no job");
    let mut jobs = consumed.concat();
    // The producer's last job can arrive after the consumers have stopped.
    jobs.extend(client.consume(0, until));
    jobs.sort_unstable();
    for (job, expected) in jobs.iter().zip(1_u64..) {
        assert_eq!(*job, expected, "a job was lost or repeated");
    }
    assert_eq!(jobs.len() as u64, produced);
    let pending = client.ask(&format!("XPENDING {STREAM} workers")).words;
    assert!(pending.starts_with(":0 "), "{pending}");
    println!("each of {produced} queued jobs was delivered once");
}

struct Reply {
    words: String,
    /// The number of earlier attempts that may have been applied.
    uncertain: u64,
}

struct QueueClient<'a> {
    ports: &'a [u16],
    gateway: usize,
    connection: Option<RespConnection>,
}

impl<'a> QueueClient<'a> {
    fn new(ports: &'a [u16], gateway: usize) -> QueueClient<'a> {
        QueueClient { ports, gateway, connection: RespConnection::try_open(ports[gateway]) }
    }

    /// Repeats a command until it has a definite result.
    fn ask(&mut self, line: &str) -> Reply {
        let begin = Instant::now();
        let mut uncertain = 0;
        loop {
            if let Some(connection) = &mut self.connection {
                match connection.try_ask(line) {
                    Some(words) if REFUSALS.iter().any(|code| words.starts_with(*code)) => {}
                    Some(words) if !words.starts_with("-UNCERTAIN") => return Reply { words, uncertain },
                    _ => uncertain += 1,
                }
            }
            assert!(begin.elapsed() < STUCK_TIMEOUT, "{line} keeps failing");
            std::thread::sleep(RETRY_INTERVAL);
            self.gateway = (self.gateway + 1) % self.ports.len();
            self.connection = RespConnection::try_open(self.ports[self.gateway]);
        }
    }

    /// Runs an idempotent write. Its reply must be `applied`, or contain `repeated` after an uncertain attempt.
    fn write(&mut self, line: &str, applied: &str, repeated: &str) {
        let Reply { words, uncertain } = self.ask(line);
        assert!(words == applied || (uncertain > 0 && words.contains(repeated)), "{line}: {words}");
    }

    /// Adds jobs with numbers from 1, and returns the last number.
    fn produce(&mut self, until: Instant) -> u64 {
        let mut job = 0;
        while Instant::now() < until {
            job += 1;
            self.write(&format!("XADD {STREAM} {job}-1 job {job}"), &format!("{job}-1"), "equal or smaller");
            std::thread::sleep(JOB_INTERVAL);
        }
        job
    }

    /// Returns the jobs that a consumer has received, once `until` has passed and the queue is empty.
    fn consume(&mut self, consumer: usize, until: Instant) -> Vec<u64> {
        let read = format!("XREADGROUP GROUP workers c{consumer} COUNT 1");
        let mut jobs: Vec<u64> = Vec::new();
        let mut uncertain_reads = 0;
        loop {
            let reply = self.ask(&format!("{read} BLOCK 1000 STREAMS {STREAM} >"));
            uncertain_reads += reply.uncertain;
            if reply.words != "nil" {
                let job = self.acknowledge(&reply.words);
                assert!(jobs.last() < Some(&job), "job {job} follows {:?}", jobs.last());
                jobs.push(job);
            } else if Instant::now() >= until {
                break;
            }
        }
        // Only an uncertain read can have left a job pending. The caller checks that no other job is.
        for _ in 0..uncertain_reads {
            let words = self.ask(&format!("{read} STREAMS {STREAM} 0")).words;
            if words != STREAM {
                jobs.push(self.acknowledge(&words));
            }
        }
        jobs
    }

    /// Acknowledges the job in a reply of `XREADGROUP`, and returns its number.
    fn acknowledge(&mut self, words: &str) -> u64 {
        let job: u64 = words.rsplit(' ').next().unwrap().parse().expect(words);
        assert_eq!(words, format!("{STREAM} {job}-1 job {job}"));
        self.write(&format!("XACK {STREAM} workers {job}-1"), ":1", ":0");
        job
    }
}

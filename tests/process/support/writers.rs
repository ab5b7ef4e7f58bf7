//! Background writers whose acknowledged writes can be verified afterwards.
//!
//! Each writer owns its keys and writes 1, 2, 3, ... to each of them. After a write with an unknown outcome,
//! it continues with the next number. A key's final value must therefore be the last acknowledged number, or
//! a later one with an unknown outcome. A smaller value means that a write was lost or an old write was
//! applied again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nodenomad_client::{Client, ErrorOutcome};
use tokio::task::JoinHandle;

/// The number of keys per writer.
const KEYS: usize = 8;

/// The last acknowledged and the last attempted value of a key.
#[derive(Clone, Copy, Debug, Default)]
struct KeyState {
    acknowledged: u64,
    attempted: u64,
}

/// A group of running writers.
pub struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    tasks: Vec<JoinHandle<WriterRecord>>,
}

/// The results of one writer.
pub struct WriterRecord {
    writer: usize,
    key_states: [KeyState; KEYS],
    /// The longest time between two acknowledgements.
    pub longest_gap: Duration,
    pub unknown: u64,
    pub failed: u64,
}

fn key(writer: usize, n: usize) -> Vec<u8> {
    // Spread over the whole key space, so that every shard is written.
    let letter = char::from(b'a' + ((writer * KEYS + n) * 7 % 26) as u8);
    format!("{letter}/writer-{writer:03}/{n}").into_bytes()
}

impl Writers {
    /// Starts `count` writers on unused keys.
    pub fn start(client: &Client, count: usize) -> Writers {
        Writers::from(client, 0..count)
    }

    /// Starts `count` writers on the keys of round `round`, which no other round uses.
    pub fn start_round(client: &Client, count: usize, round: u64) -> Writers {
        let first = round as usize * count;
        Writers::from(client, first..first + count)
    }

    fn from(client: &Client, writers: std::ops::Range<usize>) -> Writers {
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let tasks = writers
            .map(|writer| tokio::spawn(write(client.clone(), writer, stop.clone(), acknowledged.clone())))
            .collect();
        Writers { stop, acknowledged, tasks }
    }

    /// Writes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until `more` further writes are acknowledged.
    pub async fn wait_for(&self, more: u64, limit: Duration) {
        let target = self.acknowledged() + more;
        let reached = async {
            while self.acknowledged() < target {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(limit, reached).await.expect("writes continue");
    }

    /// Stops the writers and returns their results.
    pub async fn stop(self) -> Vec<WriterRecord> {
        self.stop.store(true, Ordering::Relaxed);
        let mut records = Vec::new();
        for task in self.tasks {
            records.push(task.await.unwrap());
        }
        records
    }
}

async fn write(
    client: Client,
    writer: usize,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
) -> WriterRecord {
    let mut record = WriterRecord {
        writer,
        key_states: Default::default(),
        longest_gap: Duration::ZERO,
        unknown: 0,
        failed: 0,
    };
    let mut last = Instant::now();
    for n in (0..KEYS).cycle() {
        if stop.load(Ordering::Relaxed) {
            return record;
        }
        let state = &mut record.key_states[n];
        state.attempted += 1;
        match client.put(&key(writer, n), state.attempted.to_string().into_bytes()).await {
            Ok(_) => {
                state.acknowledged = state.attempted;
                acknowledged.fetch_add(1, Ordering::Relaxed);
                record.longest_gap = record.longest_gap.max(last.elapsed());
                last = Instant::now();
            }
            Err(error) if error.outcome() == ErrorOutcome::Unknown => record.unknown += 1,
            Err(_) => {
                // The write was not applied, so its number can be reused.
                state.attempted -= 1;
                record.failed += 1;
            }
        }
    }
    record
}

/// Checks every key of every writer against the acknowledged writes. Returns the number of keys checked.
pub async fn verify(client: &Client, records: &[WriterRecord]) -> usize {
    let mut checked = 0;
    for record in records {
        for (n, state) in record.key_states.iter().enumerate() {
            let found = client.get(&key(record.writer, n)).await.expect("the cluster responds");
            let found = found.map_or(0, |value| std::str::from_utf8(&value.value).unwrap().parse().unwrap());
            assert!(
                found >= state.acknowledged,
                "writer {} key {n}: {} was acknowledged, but the value is {found}: a write was lost or an \
                 old one was applied again",
                record.writer,
                state.acknowledged
            );
            assert!(found <= state.attempted, "writer {} key {n}: {found} was never written", record.writer);
            checked += 1;
        }
    }
    checked
}

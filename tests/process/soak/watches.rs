//! The watches of the soak test: one on a single key, and one on all keys of the load.
//!
//! A transaction increments two *sequence* keys at opposite ends of the key space. Both watches must deliver each
//! number once and in order. The wide watch must deliver both keys together, and also every acknowledged put.

use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::StreamExt;
use nodenomad_client::{ChangeKind, ChangeSet, Client, Error, Watch};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{STUCK_TIMEOUT, spawn_thread};

const SEQUENCES: [&str; 2] = ["k00/sequence", "k19/sequence"];
/// The value of the first sequence key that ends the watches.
const END: &str = "end";
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// The wide watch stays this far behind, so that it reads pages instead of asking all shards about each write.
const WIDE_LAG: Duration = Duration::from_millis(500);

/// The timestamp of a put of the main load, and the number of its key.
pub type Put = (Timestamp, u64);

#[derive(Default)]
struct Delivered {
    sequence: u64,
    /// In ascending order.
    puts: Vec<Put>,
}

pub struct Watches {
    writer: JoinHandle<u64>,
    narrow: JoinHandle<Delivered>,
    wide: JoinHandle<Delivered>,
}

impl Watches {
    /// Watches the changes after the current timestamp `now`, and increments the sequence until `until`.
    pub fn start(client: &Client, now: Timestamp, until: Instant) -> Watches {
        Watches {
            writer: spawn_thread(client, move |client| write_sequence(client, until)),
            narrow: spawn_thread(client, move |client| follow(client, SEQUENCES[0], now, Duration::ZERO)),
            wide: spawn_thread(client, move |client| follow(client, "k", now, WIDE_LAG)),
        }
    }

    /// Ends the watches, and asserts that they have delivered the whole sequence and the `acknowledged` puts.
    pub async fn finish(self, client: &Client, acknowledged: &[Put]) {
        let committed = self.writer.join().unwrap();
        client.put(SEQUENCES[0].as_bytes(), END).await.unwrap();
        let narrow = self.narrow.join().expect("the narrow watch has panicked; see above");
        let wide = self.wide.join().expect("the wide watch has panicked; see above");
        let last = number(&client.get(SEQUENCES[1].as_bytes()).await.unwrap().unwrap().value).unwrap();
        assert!((1..=last).contains(&committed), "{committed} increments have resulted in {last}");
        assert_eq!([narrow.sequence, wide.sequence], [last; 2]);
        assert!(!acknowledged.is_empty());
        for put in acknowledged {
            assert!(wide.puts.binary_search(put).is_ok(), "the watch has skipped {put:?}");
        }
        println!("the watches have delivered {last} transactions and {} puts in order", wide.puts.len());
    }
}

/// Returns the number of acknowledged transactions.
async fn write_sequence(client: Client, until: Instant) -> u64 {
    let mut committed = 0;
    while Instant::now() < until {
        committed += u64::from(increment(&client).await.is_ok());
        sleep(WRITE_INTERVAL).await;
    }
    committed
}

async fn increment(client: &Client) -> Result<Timestamp, Error> {
    let txn = client.begin();
    for key in SEQUENCES {
        txn.incr(key.as_bytes(), 1).await?;
    }
    txn.commit().await
}

/// Watches a prefix until [`END`], and checks the order of its changes.
async fn follow(client: Client, prefix: &'static str, after: Timestamp, lag: Duration) -> Delivered {
    let begin = Instant::now();
    let range = KeyRange::with_prefix(prefix.as_bytes()).unwrap();
    let mut watch = client.watch(range, Some(after)).await.unwrap();
    let watched_sequences = SEQUENCES.iter().filter(|key| key.starts_with(prefix)).count();
    let mut delivered = Delivered::default();
    let mut previous = after;
    loop {
        let set = timeout(STUCK_TIMEOUT, next_set(&mut watch)).await.expect("the watch makes progress");
        assert!(set.stamp > previous, "{:?} follows {previous:?}", set.stamp);
        assert!(set.changes.windows(2).all(|pair| pair[0].key < pair[1].key), "{set:?}");
        previous = set.stamp;
        let mut sequences: Vec<u64> = Vec::new();
        for change in &set.changes {
            let ChangeKind::Put { value, .. } = &change.kind else { continue };
            let name = change.key.name();
            if !SEQUENCES.iter().any(|key| key.as_bytes() == name) {
                delivered.puts.extend(number(&name[1..]).map(|key| (set.stamp, key)));
            } else if value.starts_with(END.as_bytes()) {
                return delivered;
            } else {
                sequences.push(number(value).unwrap());
            }
        }
        if !sequences.is_empty() {
            delivered.sequence += 1;
            assert_eq!(sequences, vec![delivered.sequence; watched_sequences], "{prefix} at {previous:?}");
        }
        let due = begin + Duration::from_millis(set.stamp.ms() - after.ms()) + lag;
        if Instant::now() < due {
            sleep_until(due).await;
        }
    }
}

async fn next_set(watch: &mut Watch) -> ChangeSet {
    loop {
        match watch.next().await.expect("the watch continues") {
            Ok(set) => return set,
            Err(error) => assert!(error.retryable(), "{error:?}"),
        }
        sleep(WRITE_INTERVAL).await;
    }
}

fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

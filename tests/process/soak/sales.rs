//! The contended key and the feed of the soak test.
//!
//! Bursts of transactions read and write one number. A consumer follows that key through a feed, and stores the last
//! number in the transaction that advances the feed. It must see each number once and in order.

use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::{ChangeKind, Client, Error, FeedBatch, Txn};
use tokio::time::{Instant, sleep, timeout};

use super::{STUCK_TIMEOUT, spawn_thread};

const FEED: &str = "sales";
const SOLD: &[u8] = b"sales/sold";
const CONSUMED: &[u8] = b"sales-consumed";
const CALLERS: u64 = 16;
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Outcomes {
    committed: u64,
    unknown: u64,
    failed: u64,
}

pub struct Sales {
    sellers: JoinHandle<Outcomes>,
    consumer: JoinHandle<()>,
}

impl Sales {
    pub async fn start(client: &Client, until: Instant) -> Sales {
        client.create_feed(FEED, SOLD, None).await.unwrap();
        Sales {
            sellers: spawn_thread(client, move |client| sell(client, until)),
            consumer: spawn_thread(client, consume),
        }
    }

    /// Ends the consumer, and asserts that no sale is lost or repeated, and that hardly any has failed.
    pub async fn finish(self, client: &Client) {
        let outcomes @ Outcomes { committed, unknown, failed } = self.sellers.join().unwrap();
        let read = async |key| number(&client.get(key).await.unwrap().unwrap().value);
        let sold = read(SOLD).await;
        client.delete(SOLD).await.unwrap();
        self.consumer.join().expect("the consumer has panicked; see above");
        println!("the feed has delivered {sold} sales in order: {outcomes:?}");
        assert!((committed..=committed + unknown).contains(&sold));
        assert_eq!(read(CONSUMED).await, sold);
        assert!(100 * (unknown + failed) <= committed);
    }
}

async fn sell(client: Client, until: Instant) -> Outcomes {
    let sell_one = |txn: Txn| async move { txn.put(SOLD, (read(&txn, SOLD).await? + 1).to_string()) };
    let mut outcomes = Outcomes::default();
    while Instant::now() < until {
        for result in join_all((0..CALLERS).map(|_| client.txn(sell_one))).await {
            match result {
                Ok(()) => outcomes.committed += 1,
                Err(Error::Unknown(_)) => outcomes.unknown += 1,
                Err(_) => outcomes.failed += 1,
            }
        }
        sleep(PAUSE).await;
    }
    outcomes
}

/// Continues at the stored position after each error, and ends when the key is deleted.
async fn consume(client: Client) {
    let mut progressed_at = Instant::now();
    while let Err(error) = follow(&client, &mut progressed_at).await {
        assert!(progressed_at.elapsed() < STUCK_TIMEOUT, "{error:?}");
        sleep(PAUSE).await;
    }
}

async fn follow(client: &Client, progressed_at: &mut Instant) -> Result<(), Error> {
    let mut feed = client.follow(FEED).await?;
    loop {
        let batch = timeout(STUCK_TIMEOUT, feed.next()).await.expect("the feed makes progress")?;
        client.txn(|txn| record(txn, &batch)).await?;
        *progressed_at = Instant::now();
        if batch.changes.iter().any(|change| !matches!(change.kind, ChangeKind::Put { .. })) {
            return Ok(());
        }
    }
}

async fn record(txn: Txn, batch: &FeedBatch) -> Result<(), Error> {
    txn.advance(&batch.cursor).await?;
    let mut consumed = read(&txn, CONSUMED).await?;
    for change in &batch.changes {
        if let ChangeKind::Put { value, .. } = &change.kind {
            consumed += 1;
            assert_eq!(number(value), consumed, "at {:?}", change.stamp);
        }
    }
    txn.put(CONSUMED, consumed.to_string())
}

async fn read(txn: &Txn, key: &[u8]) -> Result<u64, Error> {
    Ok(txn.get(key).await?.map_or(0, |found| number(&found.value)))
}

fn number(digits: &[u8]) -> u64 {
    std::str::from_utf8(digits).unwrap().parse().unwrap()
}

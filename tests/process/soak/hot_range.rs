//! The moving hot range of the soak test, and the steps with which the planner follows it.
//!
//! The planner ignores nodes with little load, and the main load alone stays below that threshold. Each new hot range
//! therefore receives a burst of queries, which the planner weighs far higher than gets.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::{Client, ReadOptions};
use nodenomad_sql::{Parameters, Query, QueryOptions};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::KEYS;
use crate::support::Cluster;

const HOT_KEYS: u64 = 1000;
/// The distance of each move, with which the range visits all keys.
const STRIDE: u64 = 7 * HOT_KEYS;
const MOVE_INTERVAL: Duration = Duration::from_secs(30);
const BURST: Duration = Duration::from_secs(15);
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The queries of a batch for each processor. The planner's threshold grows up to [`PROCESSORS_MAX`].
const QUERIES_PER_PROCESSOR: usize = 13;
const PROCESSORS_MAX: usize = 4;

/// Returns the numbers of the keys that are hot at this time of the run.
pub fn keys(elapsed: Duration) -> Range<u64> {
    let first = (elapsed.as_secs() / MOVE_INTERVAL.as_secs() * STRIDE) % KEYS;
    first..first + HOT_KEYS
}

/// Sends the bursts. Returns the number of answered queries, by the first key of the hot range.
pub async fn query(client: Client, begin: Instant, until: Instant) -> BTreeMap<u64, u64> {
    let processors = std::thread::available_parallelism().unwrap().get().min(PROCESSORS_MAX);
    let mut answered = BTreeMap::<u64, u64>::new();
    let mut ticks = interval(BATCH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for start in (0..u32::MAX).map(|n| begin + MOVE_INTERVAL * n).take_while(|start| *start < until) {
        sleep_until(start).await;
        // One snapshot for the whole burst saves a request for each query.
        let at = client.fresh_snapshot().await.ok().map(|snapshot| snapshot.at());
        let first = keys(start - begin).start;
        let mut numbers = keys(start - begin).cycle();
        while ticks.tick().await < until.min(start + BURST) {
            let batch = numbers.by_ref().take(processors * QUERIES_PER_PROCESSOR);
            let queries =
                batch.map(|number| query_key(&client, number, ReadOptions { at, ..ReadOptions::default() }));
            for _ in join_all(queries).await.into_iter().filter(|is_answered| *is_answered) {
                *answered.entry(first).or_default() += 1;
            }
        }
    }
    answered
}

/// Returns whether the query was answered.
async fn query_key(client: &Client, number: u64, read: ReadOptions) -> bool {
    let text = format!("SELECT key FROM 'k{number:05}'");
    let query = Query::parse(&text, &Parameters::new()).unwrap();
    match query.run(client, QueryOptions { read, ..QueryOptions::default() }).await {
        Ok(mut rows) => rows.collect().await.is_ok(),
        Err(_) => false,
    }
}

/// Returns the steps that the planner has started because of load, from the nodes' logs.
pub fn load_steps(cluster: &Cluster) -> Vec<String> {
    let logs: String = cluster.nodes.iter().map(|node| node.log()).collect();
    let steps = logs.lines().filter(|line| line.contains(" balancing: "));
    steps.filter(|line| !line.contains("share of the data")).map(str::to_owned).collect()
}

//! The read step: point reads and a range scan.
//!
//! Every response is compared with the value that was written. The timings are only indicative; use
//! `nomad bench` for measurements.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use nodenomad_client::{Client, RangeQuery, ReadOptions};
use nodenomad_model::data::key::KeyRange;
use tokio::time::Instant;

use crate::demo::ledger::{self, KEYS};
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};

/// Number of point reads.
pub const READS: u64 = 5_000;
/// Number of concurrent reads.
const IN_FLIGHT: usize = 32;
/// A number that is coprime to [`KEYS`], so that the reads are spread over all shards.
const STRIDE: u64 = 37_199;

/// The result of the read step.
pub struct ReadResults {
    pub took: Duration,
    pub median: Duration,
    pub p99: Duration,
    /// The first keys of a range that crosses a shard boundary.
    pub rows: Vec<(String, Duration)>,
}

/// Reads keys from all shards, then scans a range.
pub async fn read(client: &Client) -> Result<ReadResults, Failure> {
    let started = Instant::now();
    let numbers = (0..READS).map(|nth| nth * STRIDE % KEYS);
    let mut reads = stream::iter(numbers).map(|number| get(client, number)).buffer_unordered(IN_FLIGHT);
    let mut times = Vec::new();
    while let Some(time) = reads.next().await {
        times.push(time?);
    }
    let took = started.elapsed();
    times.sort();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100];
    let (median, p99) = (at(50), at(99));
    Ok(ReadResults { took, median, p99, rows: range(client).await? })
}

async fn get(client: &Client, number: u64) -> Result<Duration, Failure> {
    let key = ledger::key(number);
    let started = Instant::now();
    let found = client.get_with(key.as_bytes(), &ReadOptions::default()).await;
    let found = found.or_fail(|| format!("cannot read {key}"))?;
    match found.is_some_and(|found| found.value == ledger::value(&key)) {
        true => Ok(started.elapsed()),
        false => Err(Failure::new(Exit::Damaged, format!("{key} does not hold the value that was written"))),
    }
}

/// Scans six keys around a shard boundary.
async fn range(client: &Client) -> Result<Vec<(String, Duration)>, Failure> {
    let started = Instant::now();
    let prefix = KeyRange::with_prefix(b"/demo/03333").expect("the prefix is short enough");
    let options = ReadOptions::default();
    let mut rows = client.range(RangeQuery { range: prefix, limit: Some(6), reverse: false, options });
    let mut found = Vec::new();
    while let Some(row) = rows.next().await {
        let row = row.or_fail(|| "cannot read a range".to_owned())?;
        let key = String::from_utf8_lossy(&row.key).into_owned();
        if row.value != ledger::value(&key) || key != ledger::key(33_330 + found.len() as u64) {
            return Err(Failure::new(
                Exit::Damaged,
                format!("the range scan returned an unexpected key or value at {key}"),
            ));
        }
        found.push((key, started.elapsed()));
    }
    Ok(found)
}

//! The verification step: checks that every acknowledged write is on every replica.
//!
//! The check has two parts. Equal content digests show that all replicas of a shard hold the same data. A
//! scan of all keys then shows that this data includes every acknowledged write with the correct value.
//!
//! A key that was never written is an error, just like a missing key. Nothing is repaired.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use nodenomad_client::{Client, RangeQuery, ReadOptions};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_view::cluster::ShardView;
use tokio::time::Instant;

use crate::demo::ledger::{self, KEYS, Ledger};
use crate::output::exit::Exit;
use crate::output::failure::{Failure, OrFail};
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;

/// Maximum time for the replicas to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between digest comparisons.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The result of verification.
pub struct Verification {
    /// Replicas whose digests were compared.
    pub replicas: u64,
    pub keys: u64,
    /// Number of writes with an unknown outcome that were applied.
    pub unknown_found: u64,
}

/// Compares all replicas, then reads all keys.
pub async fn verify(
    ui: &Ui,
    client: &Client,
    shards: &[ShardView],
    ledger: &Ledger,
) -> Result<Verification, Failure> {
    let mut replicas = 0;
    // The meta shard keeps changing in the background, but the user shards are idle now.
    for shard in shards.iter().filter(|shard| shard.id != 0) {
        wait_until_equal(client, shard).await?;
        replicas += shard.replicas.len() as u64;
    }
    let acknowledged = ledger.acknowledged();
    let expected = KEYS + acknowledged.len() as u64;
    let mut progress = Progress::start(ui, "verifying", Unit::Keys, Some(expected));
    let found = read_all(client, ledger, |keys| progress.set_position(keys)).await?;
    progress.finish();
    let missing = acknowledged.difference(&found.live).count() as u64 + (KEYS - found.loaded);
    if missing > 0 {
        let first =
            acknowledged.difference(&found.live).next().cloned().unwrap_or_else(|| "a loaded key".to_owned());
        return Err(Failure::new(Exit::Damaged, format!("{missing} acknowledged writes are missing"))
            .because(format!("the first is {first}")));
    }
    let unknown_found = found.live.len() as u64 - acknowledged.len() as u64;
    Ok(Verification { replicas, keys: found.loaded + acknowledged.len() as u64, unknown_found })
}

/// Waits until all replicas of a shard have the same content.
async fn wait_until_equal(client: &Client, shard: &ShardView) -> Result<(), Failure> {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        let requests =
            shard.replicas.iter().map(|replica| client.digest(NodeId(replica.node), ShardId(shard.id)));
        let responses = futures_util::future::join_all(requests).await;
        let digests: Vec<_> = responses.iter().filter_map(|response| response.as_ref().ok()).collect();
        let all = digests.len() == shard.replicas.len();
        if all && digests.windows(2).all(|pair| pair[0].digest == pair[1].digest) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let what = format!("the replicas of s{} are not equal", shard.id);
            let failure = Failure::new(Exit::Damaged, what);
            return Err(match responses.into_iter().find_map(Result::err) {
                Some(error) => failure.caused_by(&error),
                None => failure.because("their digests differ"),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct FoundKeys {
    loaded: u64,
    live: BTreeSet<String>,
}

async fn read_all(
    client: &Client,
    ledger: &Ledger,
    mut report: impl FnMut(u64),
) -> Result<FoundKeys, Failure> {
    let (range, options) =
        (KeyRange::with_prefix(b"/demo/").expect("the prefix is short enough"), ReadOptions::default());
    let mut rows = client.range(RangeQuery { range, limit: None, reverse: false, options });
    let mut found = FoundKeys { loaded: 0, live: BTreeSet::new() };
    while let Some(row) = rows.next().await {
        let row = row.or_fail(|| "cannot read all keys back".to_owned())?;
        let key = String::from_utf8_lossy(&row.key).into_owned();
        if row.value != ledger::value(&key) {
            return Err(Failure::new(
                Exit::Damaged,
                format!("{key} does not hold the value that was written"),
            ));
        }
        if key == ledger::key(found.loaded) {
            found.loaded += 1;
        } else if ledger.may_exist(&key) {
            found.live.insert(key);
        } else {
            return Err(Failure::new(Exit::Damaged, format!("{key} exists but was never written"))
                .because(format!("{} was expected", ledger::key(found.loaded))));
        }
        report(found.loaded + found.live.len() as u64);
    }
    Ok(found)
}

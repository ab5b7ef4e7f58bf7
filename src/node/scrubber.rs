//! Scrubbing: a slow, periodic verification of the hashes of all run files.
//!
//! Startup checks only the length and footer of a run, and a read checks only the blocks that it needs. Corruption of
//! cold data would otherwise stay unnoticed until the other replicas are damaged too. A store marks itself as damaged
//! when a hash differs, and its replica is then replaced like any other damaged one.
//!
//! A shard's only voter cannot be replaced, so marking it would stop the node five minutes after every start. The scrub
//! only reports its corruption, in the log and in the metrics, and the node keeps serving the readable data.
//!
//! ## Invariants and what guards each
//!
//! - Corruption of a run that no request reads is found: guarded by
//!   `cluster::storage::the_scrub_finds_a_flipped_bit_and_the_replica_is_replaced`.
//! - A scrub does not stop a node: guarded by `cluster::storage::the_scrub_only_reports_corruption_of_the_only_copy`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use nodenomad_model::id::ShardId;
use nodenomad_net::error_chain;

use super::flusher::FlushMetrics;
use super::replica::{Replica, is_sole_voter};
use super::shards::Shards;
use super::store::StoreError;

/// The delay of the first pass. Progress is not stored, so each start of the node begins a new pass.
const FIRST_PASS_AFTER: Duration = Duration::from_secs(300);
/// The time between the starts of two passes.
const PASS_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The maximum average read rate. A pass over 1 TiB takes 18 hours.
const BYTES_PER_S: f64 = (16 << 20) as f64;

/// Scrubs the replicas of this node forever.
pub async fn run(shards: Shards, metrics: Arc<FlushMetrics>) {
    sleep(FIRST_PASS_AFTER).await;
    loop {
        let next_pass = Instant::now() + PASS_INTERVAL;
        let listed: Vec<ShardId> = shards.all().iter().map(|replica| replica.shard).collect();
        for shard in listed {
            let Some(replica) = shards.get(shard) else { continue };
            match scrub(&replica, &metrics).await {
                Ok(()) => replica.has_corrupt_run.store(false, Ordering::Relaxed),
                Err(StoreError::Closed) => {}
                Err(error @ StoreError::Damaged { .. }) if !replica.is_damaged() => {
                    replica.has_corrupt_run.store(true, Ordering::Relaxed);
                    let error = error_chain::one_line(&error);
                    tracing::error!(%shard, error, "the shard's only copy is corrupt, and the node stops if it reads the corrupt block; restore the data from a backup");
                }
                Err(error) => {
                    let error = error_chain::one_line(&error);
                    tracing::error!(%shard, error, "cannot verify the replica's run files");
                }
            }
        }
        sleep_until(next_pass).await;
    }
}

async fn scrub(replica: &Replica, metrics: &FlushMetrics) -> Result<(), StoreError> {
    let store = &replica.store;
    let mut number = 0;
    // The oldest files come first. Without a bound, the scrub would follow the new files of a busy shard forever.
    for _ in 0..store.stats().runs.map_or(0, |runs| runs.runs) {
        let verified = match is_sole_voter(&**store.disk(), replica.shard, replica.id).unwrap_or(true) {
            true => store.check_run(number).await,
            false => store.scrub_run(number).await,
        };
        let Some(run) = verified? else { break };
        number = run.number + 1;
        metrics.scrubbed_bytes.inc_by(run.bytes);
        sleep(Duration::from_secs_f64(run.bytes as f64 / BYTES_PER_S)).await;
    }
    Ok(())
}

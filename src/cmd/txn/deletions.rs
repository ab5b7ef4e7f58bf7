//! Counts the keys that a committed transaction deleted, by reading the snapshot just before its commit.
//!
//! A `del` is a blind write. Reading its key inside the transaction would add conflicts and require the permission to
//! read, so the count is taken afterwards, and is left out if that read fails.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use nodenomad_client::{Client, Draft};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::humanize::counted;

use crate::output::format;
use crate::txn::steps::{StepOutcome, StepResult};

const CONCURRENT_READS: usize = 64;
/// The maximum time by which counting may delay the report of a commit.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The keys that a transaction writes, and whether its last write to each is a deletion.
#[derive(Default)]
pub struct Deletions(BTreeMap<Bytes, bool>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeletionCount {
    /// Keys that existed before the transaction and not after it.
    pub deleted: u64,
    pub requested: u64,
}

impl Deletions {
    pub fn record(&mut self, done: &[StepResult]) {
        for done in done {
            match &done.outcome {
                StepOutcome::Delete { key } => _ = self.0.insert(key.clone(), true),
                StepOutcome::Put { key } | StepOutcome::Incr { key, .. } | StepOutcome::Add { key } => {
                    _ = self.0.insert(key.clone(), false)
                }
                _ => {}
            }
        }
    }

    /// Returns `None` if the transaction has no deletion, or if the count is unknown.
    pub async fn count(&self, client: &Client, committed_at: Timestamp) -> Option<DeletionCount> {
        let keys: Vec<&Bytes> =
            self.0.iter().filter(|(_, is_deleted)| **is_deleted).map(|(key, _)| key).collect();
        let (first, others) = keys.split_first()?;
        let (requested, before) = (keys.len() as u64, Timestamp(committed_at.0.checked_sub(1)?));
        let snapshot = client.resume(Draft::at(before));
        let sum = async {
            // Read the first key alone, so that a user without read permission causes only one denial in the
            // audit log.
            let first = u64::from(snapshot.exists(first).await?);
            let reads =
                stream::iter(others).map(|key| snapshot.exists(key)).buffer_unordered(CONCURRENT_READS);
            reads.try_fold(first, async |sum, existed| Ok(sum + u64::from(existed))).await
        };
        let deleted = tokio::time::timeout(COUNT_TIMEOUT, sum).await.ok()?.ok()?;
        Some(DeletionCount { deleted, requested })
    }
}

/// Formats the count as a suffix for the line that reports a commit.
pub fn summary(count: Option<DeletionCount>) -> String {
    count.map_or_else(String::new, |DeletionCount { deleted, requested }| {
        format!("; deleted {} of {}", format::count(deleted), counted(requested, "key", "keys"))
    })
}

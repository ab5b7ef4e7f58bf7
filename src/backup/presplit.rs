//! Pre-splitting: splits the target range of a restore into shards while it is still empty.
//!
//! The shards then share the writes from the start, and none splits during the restore. The manifest records the size
//! of each key range, so the split keys are known in advance.
//!
//! Pre-splitting affects only speed. It ignores the data that the log adds; the cluster splits those shards
//! automatically.

use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::Key;
use nodenomad_model::schedule::balance::boundary::shorten;
use nodenomad_model::schedule::shard_size::{self, SMALL_SPLIT_BYTES, SizeFacts};
use nodenomad_model::schedule::sizing::SHARDS_MAX;
use nodenomad_net::wire::{ShardSplit, admin_request};
use tokio::time::{sleep, timeout};

use super::manifest::BackupPart;
use super::restore::KeyMapping;

/// The number of splits that run concurrently.
const CONCURRENT_SPLITS: usize = 8;
/// The time limit of one split. A shard that also holds live keys may have to copy some of them.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why pre-splitting stopped early. The restore can continue.
#[derive(Debug, thiserror::Error)]
pub enum PresplitError {
    #[error("{}", .0.cause())]
    Refused(#[from] Error),
    #[error("a split took longer than {} s", SPLIT_TIMEOUT.as_secs())]
    TimedOut,
}

/// Returns the size limit for a restore of `total_bytes` into a cluster in which `split_bytes` is not set. If the status
/// of the nodes is unavailable, the shards stay small.
pub async fn default_split_bytes(client: &Client, total_bytes: u64) -> u64 {
    if total_bytes < SMALL_SPLIT_BYTES {
        return SMALL_SPLIT_BYTES;
    }
    let Ok(status) = client.status().await else { return SMALL_SPLIT_BYTES };
    let members = status.nodes.iter().map(|node| (node.processors, node.disk_bytes));
    shard_size::presplit_bytes(total_bytes, &SizeFacts::new(0, members))
}

/// Returns sorted split keys that give each shard about half of `split_bytes`, as a split by size would. The
/// result is empty if the data fits into one shard, or if splitting by size is disabled (`split_bytes` is 0).
pub fn choose_split_keys(
    parts: &[BackupPart],
    mapping: &KeyMapping,
    split_bytes: u64,
) -> Result<Vec<Key>, Error> {
    let parts: Vec<&BackupPart> = mapping.parts(parts)?.collect();
    let total = parts.iter().fold(0_u64, |sum, part| sum.saturating_add(part.bytes));
    if split_bytes == 0 || total < split_bytes {
        return Ok(Vec::new());
    }
    // Use at most half of the shard limit, so that the cluster can still split shards that grow.
    let shards = total.div_ceil(split_bytes.div_ceil(2)).min(SHARDS_MAX as u64 / 2);
    let (share, mut before, mut shard, mut split_keys) = (total.div_ceil(shards), 0_u64, 0, Vec::new());
    let first = mapping.range()?.start;
    for (n, part) in parts.iter().enumerate() {
        let next = before.saturating_add(part.bytes / 2) / share;
        if next > shard && before > 0 && part.bytes > 0 {
            shard = next;
            let boundary = shorten(&part.start, &parts[n - 1].start).max(first.clone());
            // Skip a key that would be too long with its new prefix.
            split_keys.extend(mapping.map_key(boundary).ok());
        }
        before = before.saturating_add(part.bytes);
    }
    Ok(split_keys)
}

/// Splits shards at these sorted keys. A shard runs one split at a time, so the middle key comes first,
/// followed by the middle keys of both halves in parallel, and so on.
pub async fn split(client: &Client, split_keys: &[Key]) -> Result<(), PresplitError> {
    for level in (0..usize::BITS).rev() {
        let now = (1_usize..).zip(split_keys).filter(|(n, _)| n.trailing_zeros() == level);
        let splits: Vec<_> = now.map(|(_, at)| timeout(SPLIT_TIMEOUT, split_at(client, at))).collect();
        let mut splits = stream::iter(splits).buffer_unordered(CONCURRENT_SPLITS);
        while let Some(done) = splits.try_next().await.map_err(|_| PresplitError::TimedOut)? {
            done?;
        }
    }
    Ok(())
}

async fn split_at(client: &Client, at: &Key) -> Result<(), Error> {
    let shard_to_split = async || {
        let map = client.newest_map().await?;
        Ok::<_, Error>(map.route(at).filter(|route| route.range.start != *at).map(|route| route.shard))
    };
    let Some(shard) = shard_to_split().await? else { return Ok(()) };
    client.admin(admin_request::Body::ShardSplit(ShardSplit { shard: shard.0, at: at.to_bytes() })).await?;
    while shard_to_split().await?.is_some() {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use proptest::prelude::*;

    use super::*;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    /// Parts of these sizes that start at the keys `a00`, `a01` and so on.
    fn parts(sizes: &[u64]) -> Vec<BackupPart> {
        let part = |(n, bytes): (usize, &u64)| {
            let (start, end) = (key(&format!("a{n:02}")), key(&format!("a{:02}", n + 1)));
            BackupPart { start, end, at: Timestamp(1), rows: 1, bytes: *bytes, tiles: Vec::new() }
        };
        sizes.iter().enumerate().map(part).collect()
    }

    #[test]
    fn split_keys_use_only_selected_keys_with_their_new_prefix() {
        let parts = parts(&[10; 30]);
        assert_eq!(choose_split_keys(&parts, &KeyMapping::All, 200).unwrap(), [key("a1"), key("a2")]);
        assert_eq!(choose_split_keys(&parts, &KeyMapping::All, 301).unwrap(), []);
        assert_eq!(choose_split_keys(&parts, &KeyMapping::All, 0).unwrap(), []);
        let some = KeyMapping::Prefix { from: "a2".into(), to: "then/".into() };
        assert_eq!(choose_split_keys(&parts, &some, 200).unwrap(), []);
        // Eleven parts count, because the part before `a20` may also contain selected keys.
        assert_eq!(choose_split_keys(&parts, &some, 110).unwrap(), [key("then/4")]);
    }

    proptest! {
        #[test]
        fn no_shard_is_empty_or_due_to_be_split(sizes in prop::collection::vec(0..=32_u64, 0..99),
                                                split_bytes in 128..800_u64) {
            let parts = parts(&sizes);
            let split_keys = choose_split_keys(&parts, &KeyMapping::All, split_bytes).unwrap();
            let shards = parts.chunk_by(|part, next| !split_keys.contains(&shorten(&next.start, &part.start)));
            for bytes in shards.map(|parts| parts.iter().map(|part| part.bytes).sum::<u64>()) {
                prop_assert!(bytes < split_bytes && (bytes > 0 || split_keys.is_empty()), "{bytes}");
            }
        }
    }
}

//! Starts scrubs of shards, and follows them. A scrub continues when its client goes away.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_net::wire::request::Extension;
use nodenomad_net::wire::{ScrubRequest, ShardScrub};
use tokio::time::sleep;

use crate::error::Error;
use crate::kv::{Client, unexpected_response};
use crate::request::retry::RetryKind;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[doc(hidden)]
impl Client {
    /// Starts a scrub of each of `shards`, or of all shards if none is named.
    pub async fn start_scrubs(&self, shards: &[ShardId]) -> Result<Vec<ShardScrub>, Error> {
        let shards = shards.iter().map(|shard| shard.0).collect();
        self.scrub_request(ScrubRequest { shards, start: true }).await
    }

    /// Returns the last scrub of each shard that was requested from the present meta leader.
    pub async fn scrubs(&self) -> Result<Vec<ShardScrub>, Error> {
        self.scrub_request(ScrubRequest::default()).await
    }

    /// Like [`Client::start_scrubs`], and waits for the results. `progress` receives the bytes verified so far.
    pub async fn scrub(
        &self,
        shards: &[ShardId],
        mut progress: impl FnMut(u64),
    ) -> Result<Vec<ShardScrub>, Error> {
        let mut all = BTreeMap::new();
        let mut updates = self.start_scrubs(shards).await?;
        loop {
            all.extend(updates.into_iter().map(|scrub| (scrub.shard, scrub)));
            progress(all.values().map(|scrub| scrub.bytes).sum());
            let running: Vec<u64> = all.values().filter(|it| !it.is_done).map(|it| it.shard).collect();
            if running.is_empty() {
                return Ok(all.into_values().collect());
            }
            sleep(POLL_INTERVAL).await;
            updates = self.scrub_request(ScrubRequest { shards: running.clone(), start: false }).await?;
            // A new meta leader does not know the request.
            let known: BTreeSet<u64> = updates.iter().map(|scrub| scrub.shard).collect();
            let lost: Vec<u64> = running.into_iter().filter(|shard| !known.contains(shard)).collect();
            if !lost.is_empty() {
                updates.extend(self.scrub_request(ScrubRequest { shards: lost, start: true }).await?);
            }
        }
    }

    async fn scrub_request(&self, request: ScrubRequest) -> Result<Vec<ShardScrub>, Error> {
        // A scrub can be repeated at any time, so a lost response leaves nothing in doubt.
        let extension = Extension::Scrub(Box::new(request));
        let (node, reply) = self.admin_extension(RetryKind::Read, extension).await?;
        reply.scrub.map(|scrub| scrub.shards).ok_or_else(|| unexpected_response(node))
    }
}

//! Starts scrubs, which verify the files of shards and compare their replicas, and reports their results.

use serde::Serialize;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::{Integrity, ReplicaScrub, ShardScrub};

use super::error::Error;
use super::outcome::Outcome;

/// The scrub of one shard. The field names are part of the stable `-o json` output.
#[derive(Clone, Debug, Serialize)]
pub struct ScrubView {
    pub shard: u64,
    pub result: ScrubResult,
    /// The bytes verified in all replicas.
    pub bytes: u64,
    pub replicas: Vec<ReplicaScrubView>,
}

/// The result of a scrub for a whole shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ScrubResult {
    Running,
    Sound,
    /// No damage was found, but a replica could not be checked.
    Unchecked,
    Damaged,
}

#[derive(Clone, Debug, Serialize)]
pub struct ReplicaScrubView {
    pub node: u64,
    pub replica: u64,
    /// `sound`, `unchecked`, `corrupt`, `diverged` or `disputed`.
    pub result: &'static str,
    /// Why the replica is not sound.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// Scrubs `shards`, or all shards if none is named, and waits for the results. `progress` receives the bytes verified
/// so far. The outcome has a warning for each replica that is not sound.
pub async fn run(
    client: &Client,
    shards: &[ShardId],
    progress: impl FnMut(u64),
) -> Result<Outcome<Vec<ScrubView>>, Error> {
    let views = views(client.scrub(shards, progress).await.map_err(cannot_scrub)?);
    let warnings: Vec<String> = views.iter().flat_map(ScrubView::warnings).collect();
    Ok(Outcome::new("", views).warn(warnings))
}

/// Like [`run`], but does not wait.
pub async fn start(client: &Client, shards: &[ShardId]) -> Result<Vec<ScrubView>, Error> {
    client.start_scrubs(shards).await.map(views).map_err(cannot_scrub)
}

/// Returns the last scrub of each shard that was requested from the present meta leader.
pub async fn list(client: &Client) -> Result<Vec<ScrubView>, Error> {
    client.scrubs().await.map(views).map_err(|error| Error::cluster("cannot list the scrubs", error))
}

fn cannot_scrub(error: nodenomad_client::Error) -> Error {
    let error = Error::cluster("cannot scrub the shards", error);
    if error.is_not_found() { error.hint("nomad shard ls") } else { error }
}

fn views(scrubs: Vec<ShardScrub>) -> Vec<ScrubView> {
    let view = |scrub: ShardScrub| {
        let count = |wanted: Integrity| scrub.replicas.iter().filter(|it| it.integrity() == wanted).count();
        let sound = count(Integrity::Sound);
        let result = match scrub.replicas.len() {
            _ if !scrub.is_done => ScrubResult::Running,
            all if all > sound + count(Integrity::Unchecked) => ScrubResult::Damaged,
            all if all > sound || all == 0 => ScrubResult::Unchecked,
            _ => ScrubResult::Sound,
        };
        let replicas = scrub.replicas.into_iter().map(replica_view).collect();
        ScrubView { shard: scrub.shard, result, bytes: scrub.bytes, replicas }
    };
    scrubs.into_iter().map(view).collect()
}

fn replica_view(scrub: ReplicaScrub) -> ReplicaScrubView {
    let result = match scrub.integrity() {
        Integrity::Unchecked => "unchecked",
        Integrity::Sound => "sound",
        Integrity::Corrupt => "corrupt",
        Integrity::Diverged => "diverged",
        Integrity::Disputed => "disputed",
    };
    ReplicaScrubView { node: scrub.node, replica: scrub.replica, result, detail: scrub.detail }
}

impl ScrubView {
    fn warnings(&self) -> Vec<String> {
        let shard = ShardId(self.shard);
        if self.replicas.is_empty() {
            return vec![format!("{shard} is unchecked: it was merged into another shard")];
        }
        let unsound = self.replicas.iter().filter(|replica| !replica.detail.is_empty());
        unsound.map(|it| format!("{shard} on {} is {}: {}", NodeId(it.node), it.result, it.detail)).collect()
    }
}

impl ScrubResult {
    pub fn name(self) -> &'static str {
        match self {
            ScrubResult::Running => "running",
            ScrubResult::Sound => "sound",
            ScrubResult::Unchecked => "unchecked",
            ScrubResult::Damaged => "damaged",
        }
    }
}

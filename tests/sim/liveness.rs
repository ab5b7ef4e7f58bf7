//! Liveness check: the cluster must keep working while one machine stays faulty, for example unable to send
//! or receive, paused, or with a hung disk.
//!
//! Clients know only the other machines, which can all reach each other. Each shard must accept a write soon,
//! and must keep accepting writes.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_net::wire::{ConfigSet, admin_request};
use tokio::time::{Instant, sleep};

use nodenomad_simulation::World;
use nodenomad_simulation::world::SPLIT_AT;

/// The first write must succeed within this time, even if a leader cannot receive messages or has a full
/// disk.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Writes continue for this long, with no gap longer than `MAX_GAP`.
const PROBE_DURATION: Duration = Duration::from_secs(20);
const MAX_GAP: Duration = Duration::from_secs(10);
/// The pause between two writes.
const PAUSE: Duration = Duration::from_millis(50);

/// The longest observed time until the first write, and the longest gap between writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct LivenessStats {
    pub first: Duration,
    pub gap: Duration,
}

impl LivenessStats {
    /// Returns the maximum of each field.
    pub fn worse(self, other: LivenessStats) -> LivenessStats {
        LivenessStats { first: self.first.max(other.first), gap: self.gap.max(other.gap) }
    }
}

/// Writes to every shard. From now on, all machines except `faulty` are healthy.
pub async fn check(world: &Rc<World>, faulty: usize) -> LivenessStats {
    let healed_at = Instant::now();
    let healthy: Vec<usize> = (0..world.count()).filter(|n| *n != faulty).collect();
    let (_, client) = world.client_of("core", &healthy).await;
    // Probe the meta shard (`None`), and one key in each user shard.
    let keys = std::iter::once("a").chain(SPLIT_AT).map(|start| Some(format!("{start}/alive")));
    let all = std::iter::once(None).chain(keys).map(|key| probe(world, &client, key, healed_at));
    join_all(all).await.into_iter().fold(LivenessStats::default(), LivenessStats::worse)
}

async fn probe(world: &World, client: &Client, key: Option<String>, healed_at: Instant) -> LivenessStats {
    let shard = key.as_deref().unwrap_or("the meta shard");
    let (mut last, mut stats, mut first) = (healed_at, LivenessStats::default(), None);
    while first.is_none_or(|first: Instant| first.elapsed() < PROBE_DURATION) {
        let done = write(client, key.as_deref()).await;
        let since_last_write = last.elapsed();
        match first {
            None => {
                assert!(
                    since_last_write < FIRST_WRITE_TIMEOUT,
                    "alive: {shard} has accepted no write for {since_last_write:?}\n{}",
                    world.describe()
                )
            }
            Some(_) => assert!(
                since_last_write < MAX_GAP,
                "alive: {shard} has stopped accepting writes for {since_last_write:?}\n{}",
                world.describe()
            ),
        }
        if done {
            last = Instant::now();
            match first {
                None => (stats.first, first) = (since_last_write, Some(last)),
                Some(_) => stats.gap = stats.gap.max(since_last_write),
            }
        }
        sleep(PAUSE).await;
    }
    stats
}

/// Returns true if the write was acknowledged.
async fn write(client: &Client, key: Option<&str>) -> bool {
    let Some(key) = key else {
        let set =
            ConfigSet { name: "retention_ms".to_owned(), value: "5m".to_owned(), ..ConfigSet::default() };
        return client.admin(admin_request::Body::ConfigSet(set)).await.is_ok();
    };
    client.put(key.as_bytes(), "1").await.is_ok()
}

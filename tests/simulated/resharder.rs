//! A simulated operator that splits, merges and migrates random shards.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{AdminReply, MetaGet, MigrationBegin, ShardMerge, ShardSplit, SplitReply};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::World;

/// Time allowed for a split or merge of small shards, even if a machine fails meanwhile.
pub const LIMIT: Duration = Duration::from_secs(90);

/// The key prefix of job records.
const JOBS: &[u8] = b"_/jobs/";

/// Splits, merges and migrates random shards.
pub struct Resharder {
    world: Rc<World>,
    pub client: Client,
}

impl Resharder {
    pub async fn new(world: &Rc<World>) -> Resharder {
        let client = world.client("splitter").await;
        world.configure(&client, "undo_window_ms", "1000").await;
        Resharder { world: world.clone(), client }
    }

    pub fn random_index(&self, below: usize) -> usize {
        self.world.rng.between(0, below as u64) as usize
    }

    /// Returns a random valid split request: at the middle of a shard, or at a random key.
    async fn random_split(&self) -> Option<ShardSplit> {
        let map = self.client.refresh().await.ok()?;
        let users: Vec<_> = map.shards().filter(|route| route.shard != ShardId::META).collect();
        let route = users[self.random_index(users.len())];
        let letter = format!("{}{}", char::from(b'a' + self.random_index(26) as u8), self.random_index(10));
        let key = Key::from_name(letter.as_bytes()).expect("a letter is a key");
        let inside = key > route.range.start && route.range.contains(&key);
        let at = if inside { key.to_bytes() } else { Bytes::new() };
        Some(ShardSplit { shard: route.shard.0, at })
    }

    /// Requests random splits until one starts.
    pub async fn split(&self) -> (ShardId, SplitReply) {
        let begin = Instant::now();
        let mut last = String::new();
        loop {
            assert!(begin.elapsed() < LIMIT, "no split starts: {last}\n{}", self.world.describe());
            if let Some(request) = self.random_split().await {
                match self.client.admin(Body::ShardSplit(request.clone())).await {
                    Ok(AdminReply { split: Some(started), .. }) if !started.later => {
                        return (ShardId(request.shard), started);
                    }
                    Ok(_) => "the split key is still being computed".clone_into(&mut last),
                    Err(error) => last = format!("{error}: {}", error.cause()),
                }
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Waits until no job is running and no split is left to finalize. Returns whether the shard `child`
    /// exists.
    pub async fn wait_until_settled(&self, child: ShardId) -> bool {
        let world = &self.world;
        world
            .until("the split is finalized", LIMIT, || async {
                let running =
                    (0..world.count()).map(|n| world.machine(n)).filter(|machine| machine.is_running());
                let nodes: Vec<_> = running.map(|machine| machine.node()).collect();
                let busy = |node: &nodenomad_node::run::running::Node| {
                    node.view.current().map.jobs().next().is_some()
                };
                let children = nodes.iter().flat_map(|node| node.shards.all().to_vec());
                let mut children =
                    children.filter(|replica| replica.store.state(|state| state.birth.is_some()));
                // A node that has just started does not know of jobs yet.
                let jobs = MetaGet { start: Bytes::from_static(JOBS), ..MetaGet::default() };
                let jobs = self.client.admin(Body::MetaGet(jobs)).await;
                jobs.is_ok_and(|jobs| jobs.rows.is_empty())
                    && !nodes.is_empty()
                    && !nodes.iter().any(|node| busy(node))
                    && children.next().is_none()
            })
            .await;
        let map = loop {
            if let Ok(map) = self.client.refresh().await {
                break map;
            }
        };
        map.shard(child).is_some()
    }

    /// Starts migrating a random shard to a node that has no replica of it. Returns false if that is refused.
    pub async fn migrate_one(&self) -> bool {
        let Ok(map) = self.client.refresh().await else { return false };
        let users: Vec<_> = map.shards().filter(|route| route.shard != ShardId::META).collect();
        let route = users[self.random_index(users.len())];
        let is_here = |node: NodeId| route.replicas.iter().any(|replica| replica.node == node);
        let Some((to, _)) = map.members().find(|(node, _)| !is_here(*node)) else { return false };
        let (shard, from_node) = (route.shard.0, route.replicas[0].node.0);
        let request = MigrationBegin { shard, from_node, to_node: to.0, force: false, keep_p99_us: 0 };
        self.client.admin(Body::MigrationBegin(request)).await.is_ok()
    }

    /// Requests merges of random adjacent shards until one starts. Returns `None` if there is only one user
    /// shard.
    pub async fn merge(&self) -> Option<(ShardId, ShardId)> {
        let begin = Instant::now();
        let mut last = String::new();
        loop {
            assert!(begin.elapsed() < LIMIT, "no merge starts: {last}\n{}", self.world.describe());
            if let Ok(map) = self.client.refresh().await {
                let mut users: Vec<_> = map.shards().filter(|route| route.shard != ShardId::META).collect();
                users.sort_by(|one, other| one.range.start.cmp(&other.range.start));
                if users.len() < 2 {
                    return None;
                }
                let left = users[self.random_index(users.len() - 1)].shard;
                match self.client.admin(Body::ShardMerge(ShardMerge { shard: left.0 })).await {
                    Ok(response) => return Some((left, ShardId(response.gone))),
                    // This refusal lasts as long as an undo window.
                    Err(error) if error.cause().to_string().contains("needs history of") => return None,
                    Err(error) => last = format!("{error}: {}", error.cause()),
                }
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Readers of a fixed set of keys. All the keys exist, so a read that misses one has found a bug.
pub struct ScanWorkload {
    stop: Rc<Cell<bool>>,
    readers: Vec<JoinHandle<()>>,
}

impl ScanWorkload {
    /// Writes the keys and starts the readers.
    pub async fn start(world: &Rc<World>, client: &Client) -> ScanWorkload {
        let names: Vec<String> =
            ('a'..='z').flat_map(|one| (0..10).map(move |n| format!("{one}{n}"))).collect();
        for name in &names {
            client.put(name.as_bytes(), Bytes::from_static(b"value")).await.expect("the write succeeds");
        }
        let stop = Rc::new(Cell::new(false));
        let readers = (0..6).map(|n| {
            let (client, names, stop) = (client.clone(), names.clone(), stop.clone());
            let rng = world.rng.fork();
            tokio::task::spawn_local(async move {
                while !stop.get() {
                    // After a period without writes, a scan reserves a timestamp ceiling, and a split may
                    // follow that entry in the log.
                    sleep(Duration::from_millis(rng.between(0, 200))).await;
                    if n < 3 {
                        let all = RangeQuery::new(KeyRange::user());
                        let rows: Result<Vec<_>, _> = client.range(all).try_collect().await;
                        assert_eq!(rows.expect("the scan succeeds").len(), names.len(), "a scan misses keys");
                    } else {
                        let name = &names[rng.between(0, names.len() as u64) as usize];
                        let found = client.get(name.as_bytes()).await.expect("the read succeeds");
                        assert!(found.is_some(), "a read misses {name}");
                    }
                }
            })
        });
        let readers = readers.collect();
        ScanWorkload { stop, readers }
    }

    /// Stops the readers. Panics if any of them missed a key.
    pub async fn stop(self) {
        self.stop.set(true);
        for reader in self.readers {
            reader.await.expect("readers miss nothing");
        }
    }
}

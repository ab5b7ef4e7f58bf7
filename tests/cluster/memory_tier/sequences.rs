//! Event sequences that would expose an old value. Each runs twice: as it is, and with the rule that protects it
//! switched off, to show that the sequence needs that rule.
//!
//! A, B and C are the replicas. At the start, A is the leader and has x=1.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{self, Identity, Operation};
use nodenomad_net::fault::{Armed, Bug, arm, disarm};
use nodenomad_net::wire::{
    MemoryReply, MemoryRequest, MemoryVerdict, Request, RequestContext, reply, request,
};
use nodenomad_replication::replica::{Handover, Replica};
use nodenomad_simulation::{World, run};

use super::{LIMIT, await_followers, discard, fill, key, merge_at, shard_of, split_at, start, value_of};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const X: &str = "/cache/x";

struct Stage {
    world: Rc<World>,
    client: Client,
    shard: ShardId,
    /// The value of x according to the last acknowledged write.
    latest: Cell<Option<i64>>,
}

/// Runs `events`, which end with a read of x. With the rule, the read must return `expected`.
fn sequence(
    name: &'static str,
    bug: Bug,
    expected: Option<i64>,
    events: impl AsyncFn(&Stage) -> Option<i64>,
) {
    let outcome = |bug: Option<Bug>| {
        let events = &events;
        run(name, 1, move |world| async move {
            let stage = Stage::new(world).await;
            let armed = Armed::generate(stage.world.rng.fork()).without_points();
            arm(bug.into_iter().fold(armed, Armed::with_bug));
            let read = events(&stage).await;
            disarm();
            (read, stage.latest.get())
        })
    };
    let (read, latest) = outcome(None);
    assert!(
        read == expected && (read.is_none() || read == latest),
        "read {read:?} after a write of {latest:?}"
    );
    let (read, latest) = outcome(Some(bug));
    assert!(
        read.is_some() && read != latest,
        "{bug:?} is harmless here: read {read:?} after a write of {latest:?}"
    );
}

fn put(value: i64) -> Change {
    Change::Put(wire::Put { value: value.to_string().into(), ..Default::default() })
}

fn number(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

impl Stage {
    async fn new(world: Rc<World>) -> Stage {
        let client = start(&world, 3, &["max=64KiB"]).await;
        let shard = shard_of(&client, X).await;
        world.transfer_leader(shard, A).await;
        await_followers(&world, shard).await;
        client.put(X.as_bytes(), "1").await.unwrap();
        Stage { world, client, shard, latest: Cell::new(Some(1)) }
    }

    fn replica(&self, n: usize) -> Arc<Replica> {
        self.world.replica(n, self.shard).unwrap()
    }

    /// Sends one attempt to one node. Returns `None` if the node refuses it.
    async fn send(&self, n: usize, request: MemoryRequest) -> Option<MemoryReply> {
        let (machine, body) = (self.world.machine(n), MemoryRequest { shard: self.shard.0, ..request });
        let request =
            Request { timeout_ms: 300, body: Some(request::Body::Memory(body)), ..Request::default() };
        let served = machine.node().requests.clone().serve_in_process(
            machine.id(),
            request,
            RequestContext::default(),
        );
        match served.await.body {
            Some(reply::Body::Memory(response)) => Some(response),
            _ => None,
        }
    }

    /// Builds a write of x for the current table of a node.
    async fn request(&self, n: usize, change: Change) -> Option<MemoryRequest> {
        let MemoryReply { table, clock, .. } = self.send(n, MemoryRequest::default()).await?;
        let identity =
            Identity { client: self.world.rng.number(), sequence: 1, lowest_awaited: 1, first_seen: 0 };
        let operations = vec![Operation { key: key(X).to_bytes(), condition: None, change: Some(change) }];
        Some(MemoryRequest { operations, identity: Some(identity), table, seen: clock, ..Default::default() })
    }

    async fn try_put(&self, n: usize, value: i64) -> bool {
        let Some(request) = self.request(n, put(value)).await else { return false };
        let is_done = self.send(n, request).await.is_some_and(|it| it.verdict() == MemoryVerdict::Executed);
        if is_done {
            self.latest.set(Some(value));
        }
        is_done
    }

    async fn get(&self, n: usize) -> Option<i64> {
        let get =
            Operation { key: key(X).to_bytes(), condition: None, change: Some(Change::Get(wire::Get {})) };
        let result = self
            .send(n, MemoryRequest { operations: vec![get], ..Default::default() })
            .await?
            .results
            .remove(0);
        result.existed.then(|| number(&result.value))
    }

    /// Makes a node the leader of the next term, without a handover.
    async fn elect(&self, n: usize) {
        let term = self.world.terms(&[self.shard])[0];
        let leader = self.replica(self.world.leader_of(self.shard).unwrap());
        leader.group.transfer_leadership(self.replica(n).id, Duration::from_millis(100)).await;
        let serves = || async {
            self.world.leader_of(self.shard) == Some(n)
                && self.send(n, MemoryRequest::default()).await.is_some()
        };
        self.world.until("the new leader serves", LIMIT, serves).await;
        assert_eq!(self.world.terms(&[self.shard]), [term + 1]);
    }

    async fn copy_to_b(&self) -> Handover {
        self.replica(A).memory.copy_table(self.replica(B).id).await.unwrap()
    }

    async fn release_to_b(&self) -> Handover {
        let mut handover = self.copy_to_b().await;
        handover.release().await.unwrap();
        handover
    }
}

/// A does not hear that B was elected and has stored x=2.
#[test]
fn deposed_leader_serves_nothing() {
    sequence("deposed_leader_serves_nothing", Bug::ReadWithoutRound, None, async |stage| {
        let address = |n| stage.world.machine(n).address.clone();
        [B, C].into_iter().for_each(|n| stage.world.net.partition_one_way(&address(n), &address(A), true));
        stage.elect(B).await;
        assert!(stage.try_put(B, 2).await);
        assert!(stage.replica(A).group.leadership().here);
        match stage.get(A).await {
            // A must not acknowledge a write either, which B would then hide.
            None if stage.try_put(A, 3).await => stage.get(B).await,
            read => read,
        }
    });
}

/// B stores x=2, and A becomes the leader again.
#[test]
fn new_term_starts_empty() {
    sequence("new_term_starts_empty", Bug::TableOutlivesTerm, None, async |stage| {
        stage.elect(B).await;
        assert!(stage.try_put(B, 2).await);
        stage.elect(A).await;
        stage.get(A).await
    });
}

/// The response to x=2 is lost, x=3 is acknowledged, A fails, and the retry of x=2 reaches B.
#[test]
fn retry_cannot_reach_a_later_table() {
    sequence("retry_cannot_reach_a_later_table", Bug::TableIdIgnored, None, async |stage| {
        let request = stage.request(A, put(2)).await.unwrap();
        stage.send(A, request.clone()).await.unwrap();
        assert!(stage.try_put(A, 3).await);
        stage.elect(B).await;
        stage.send(B, request).await.unwrap();
        stage.get(B).await
    });
}

/// A is asked to store x=2 after the copy has ended, while it is still confirmed as the leader.
#[test]
fn released_table_executes_nothing() {
    sequence("released_table_executes_nothing", Bug::ReleasedTableServes, Some(1), async |stage| {
        let _handover = stage.release_to_b().await;
        stage.replica(A).memory.confirm().await.unwrap();
        stage.try_put(A, 2).await;
        stage.elect(B).await;
        stage.get(B).await
    });
}

/// A copies x and evicts it, so that a later delete finds nothing to delete.
#[test]
fn eviction_reaches_the_copy() {
    sequence("eviction_reaches_the_copy", Bug::EvictionNotCopied, None, async |stage| {
        let mut handover = stage.copy_to_b().await;
        fill(&stage.client, "/cache/filler/", 1_500).await;
        assert!(!stage.client.delete(X.as_bytes()).await.unwrap(), "x was evicted");
        stage.latest.set(None);
        handover.release().await.unwrap();
        // Read before the next sweep, which would evict x from the oversized copy.
        stage.elect(B).await;
        stage.get(B).await
    });
}

/// A completes a copy, cancels the handover and stores x=2. Then B wins the next term.
#[test]
fn cancelled_copy_is_not_adopted() {
    sequence("cancelled_copy_is_not_adopted", Bug::UnreleasedCopyAdopted, None, async |stage| {
        drop(stage.copy_to_b().await);
        assert!(stage.try_put(A, 2).await, "the table keeps serving");
        stage.elect(B).await;
        stage.get(B).await
    });
}

/// A gives up on the transfer after the release, and is asked to store x=2. Then the delayed transfer reaches B.
#[test]
fn release_is_final() {
    sequence("release_is_final", Bug::ReleaseForgotten, Some(1), async |stage| {
        drop(stage.release_to_b().await);
        stage.try_put(A, 2).await;
        stage.elect(B).await;
        stage.get(B).await
    });
}

/// B has a released copy, but C wins the next term and stores x=2. B wins the term after that.
#[test]
fn only_the_next_term_adopts() {
    sequence("only_the_next_term_adopts", Bug::OldCopyAdopted, None, async |stage| {
        let _handover = stage.release_to_b().await;
        stage.elect(C).await;
        assert!(stage.try_put(C, 2).await);
        stage.elect(B).await;
        stage.get(B).await
    });
}

/// The response to an increment is lost, and its retry reaches B after the handover.
#[test]
fn retry_after_a_handover_gets_its_first_result() {
    sequence("retry_after_a_handover_gets_its_first_result", Bug::RetriesNotCopied, Some(2), async |stage| {
        let request = stage
            .request(A, Change::Increment(wire::Increment { by: 1, ..Default::default() }))
            .await
            .unwrap();
        stage.latest.set(Some(stage.send(A, request.clone()).await.unwrap().results[0].number));
        let _handover = stage.release_to_b().await;
        stage.elect(B).await;
        assert_eq!(stage.send(B, request).await.unwrap().verdict(), MemoryVerdict::Executed);
        stage.get(B).await
    });
}

/// A split moves x to a new shard, which stores x=2. A merge returns x to A, or to B with a copy from before the split.
#[test]
#[ignore = "slow"]
fn merge_does_not_revive_rows() {
    for has_copy in [false, true] {
        sequence("merge_does_not_revive_rows", Bug::SplitKeepsRows, None, async |stage| {
            stage.client.put(b"/cache/a", "stays").await.unwrap();
            let handover = if has_copy { Some(stage.release_to_b().await) } else { None };
            split_at(&stage.world, &stage.client, "/cache/m").await;
            stage.client.put(X.as_bytes(), "2").await.unwrap();
            stage.latest.set(Some(2));
            merge_at(&stage.world, &stage.client, "/cache/m").await;
            if handover.is_some() {
                stage.elect(B).await;
            }
            assert_eq!(value_of(&stage.client, "/cache/a").await.unwrap(), "stays");
            value_of(&stage.client, X).await.map(|value| number(&value))
        });
    }
}

/// A prefix with x=1 on disk moves to the memory tier, stores x=2, and moves back.
#[test]
fn disk_rows_do_not_survive_the_memory_tier() {
    sequence("disk_rows_do_not_survive_the_memory_tier", Bug::TierChangeKeepsRows, None, async |stage| {
        stage.client.put(b"/disk/x", "1").await.unwrap();
        discard(&stage.client, "/disk/").await;
        stage.client.put(b"/disk/x", "2").await.unwrap();
        stage.latest.set(Some(2));
        stage.client.unset_class(b"/disk/").await.unwrap();
        value_of(&stage.client, "/disk/x").await.map(|value| number(&value))
    });
}

//! Scenarios for the vote check, which confirms leadership before a linearizable read (the rules are in
//! `src/node/replication/replica/vote_check.rs`). Each runs the exact sequence of events that one rule guards
//! against, and fails if a read is stale.
//!
//! A new leader is elected without the old leader's knowledge: no message about the election reaches the old
//! leader. A later read on the old leader must not return the old value. Each scenario takes less than a
//! second of simulated time once the cluster is fully replicated.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::{Operation, Put, Write, operation};
use nodenomad_net::wire::Consistency;
use nodenomad_replication::raft::silence::SilenceCause;
use nodenomad_replication::raft::types::{log_id, vote_from_wire};
use nodenomad_replication::replica::{ReadRequest, Replica};
use nodenomad_simulation::World;
use nodenomad_wal::GroupId;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{sleep, timeout};

/// A scripted scenario. It panics on any violation.
pub type Scenario = fn(Rc<World>) -> LocalBoxFuture<'static, ()>;

const SHARD: ShardId = ShardId(1);
/// Messages in flight arrive within this time.
const DELIVERY_TIME: Duration = Duration::from_millis(2);
/// A vote check has asked all voters after this time.
const SPARE_VOTER_DELAY: Duration = Duration::from_millis(6);
/// Commit index updates reach all replicas within this time.
const COMMIT_PROPAGATION_TIME: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(3);
/// How often to repeat a step whose effect depends on random timing.
const ATTEMPTS: u64 = 40;

/// Three replicas of a shard: the leader, the replica that will replace it, and another voter.
struct Fixture {
    world: Rc<World>,
    shard: ShardId,
    key: Key,
    leader: usize,
    next: usize,
    voter: usize,
}

impl Fixture {
    async fn with_three_nodes(world: &Rc<World>) -> Fixture {
        let client = world.start_cluster(3).await;
        // Leadership must change only when the scenario changes it.
        world.configure(&client, "balance_leaders", "0").await;
        let leader = world.wait_for_leader(SHARD).await;
        let (next, voter) = ((leader + 1) % 3, (leader + 2) % 3);
        let key = Key::from_name(b"a").expect("a key");
        let fixture = Fixture { world: world.clone(), shard: SHARD, key, leader, next, voter };
        fixture.write(leader, 1).await;
        sleep(COMMIT_PROPAGATION_TIME).await;
        fixture
    }

    fn replica(&self, n: usize) -> std::sync::Arc<Replica> {
        self.world.replica(n, self.shard).expect("the replica exists")
    }

    /// Blocks or unblocks messages from `from` to `to`.
    fn block(&self, from: usize, to: usize, blocked: bool) {
        let address = |n| self.world.machine(n).address.clone();
        self.world.net.partition_one_way(&address(from), &address(to), blocked);
    }

    fn partition(&self, one: usize, other: usize, is_partitioned: bool) {
        self.world.partition(one, other, is_partitioned);
    }

    async fn write(&self, n: usize, value: u64) {
        let replica = self.replica(n);
        let written = timeout(TIMEOUT, replica.write(write_of(&self.key, value))).await;
        written.expect("the write finishes in time").expect("the replica is the leader");
    }

    /// Reads the key on machine `n`. Returns `None` if the read fails or finds no value.
    async fn read(&self, n: usize, consistency: Consistency, at: Option<Timestamp>) -> Option<u64> {
        let request = ReadRequest { consistency, at, seen: Timestamp::ZERO };
        let read = timeout(TIMEOUT, self.replica(n).get(&self.key, request)).await;
        let value = read.ok()?.ok()??.value?;
        Some(u64::from_le_bytes(value[..].try_into().expect("only 8-byte values are written")))
    }

    async fn read_linearizable(&self, n: usize) -> Option<u64> {
        self.read(n, Consistency::Linearizable, None).await
    }

    /// Makes the replica on machine `n` start an election immediately, even if it knows a leader, and waits
    /// until it wins.
    async fn elect(&self, n: usize) {
        let replica = self.replica(n);
        let state = self.world.machine(n).node().wal.group(GroupId(replica.id.0)).state();
        let vote = vote_from_wire(&state.vote.expect("the replica has voted"));
        let last = state.last.map(|last| log_id(last.term, last.index));
        let request = TransferLeaderRequest::new(vote, replica.id.0, last);
        replica.group.handle_transfer(request).await.expect("the replica follows the current leader");
        let elected = async {
            while !replica.group.leadership().here {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(TIMEOUT, elected).await.expect("the replica is elected");
    }

    /// Asserts that a linearizable read returns `least` (which was acknowledged earlier) or a later value, or
    /// fails.
    async fn assert_not_stale(&self, n: usize, least: u64) {
        let read = self.read_linearizable(n).await;
        assert!(
            read.is_none_or(|read| read >= least),
            "linearizability: read {read:?} at {}, but {least} was written earlier",
            self.world.machine(n).address
        );
    }
}

pub fn write_of(key: &Key, value: u64) -> Write {
    let put = Put { value: value.to_le_bytes().to_vec().into(), ..Put::default() };
    let change = Some(operation::Change::Put(put));
    Write { operations: vec![Operation { key: key.to_bytes(), change, condition: None }], ..Write::default() }
}

/// The voter confirms its vote for the leader, and then votes for another replica.
pub fn stale_vote_response(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let fixture = Fixture::with_three_nodes(&world).await;
        assert_eq!(fixture.read_linearizable(fixture.leader).await, Some(1));
        replace_leader_unnoticed(&fixture).await;
        fixture.partition(fixture.leader, fixture.voter, false);
        fixture.assert_not_stale(fixture.leader, 2).await;
    })
}

/// The voter loses its log after it has voted for another replica.
pub fn lost_vote(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let fixture = Fixture::with_three_nodes(&world).await;
        replace_leader_unnoticed(&fixture).await;
        let lost = GroupId(fixture.replica(fixture.voter).id.0);
        fixture.partition(fixture.next, fixture.voter, true);
        world.machine(fixture.voter).node().wal.group(lost).destroy().await.expect("the disk works");
        fixture.partition(fixture.leader, fixture.voter, false);
        fixture.assert_not_stale(fixture.leader, 2).await;
    })
}

/// Elects a new leader and writes through it, without the old leader's knowledge.
async fn replace_leader_unnoticed(fixture: &Fixture) {
    fixture.partition(fixture.leader, fixture.next, true);
    fixture.partition(fixture.leader, fixture.voter, true);
    fixture.elect(fixture.next).await;
    fixture.write(fixture.next, 2).await;
}

/// A read starts while the response to an earlier vote check is still in flight.
pub fn late_reader(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let fixture = Rc::new(Fixture::with_three_nodes(&world).await);
        fixture.partition(fixture.leader, fixture.next, true);
        fixture.block(fixture.voter, fixture.leader, true);
        let early = fixture.clone();
        let early = tokio::task::spawn_local(async move { early.read_linearizable(early.leader).await });
        sleep(SPARE_VOTER_DELAY + DELIVERY_TIME).await;
        replace_leader_unnoticed(&fixture).await;
        let late = fixture.clone();
        let late = tokio::task::spawn_local(async move { late.assert_not_stale(late.leader, 2).await });
        sleep(DELIVERY_TIME).await;
        fixture.block(fixture.voter, fixture.leader, false);
        late.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        early.await.expect("the early read may return either value");
    })
}

/// A follower returns a value that the leader has not applied yet. All replicas apply slowly at times.
pub fn follower_applies_first(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let fixture = Rc::new(Fixture::with_three_nodes(&world).await);
        for value in 2..2 + ATTEMPTS {
            let writer = fixture.clone();
            let written = tokio::task::spawn_local(async move { writer.write(writer.leader, value).await });
            while !written.is_finished() {
                if fixture.read(fixture.voter, Consistency::Stale, None).await == Some(value) {
                    fixture.assert_not_stale(fixture.leader, value).await;
                    break;
                }
                sleep(Duration::from_millis(1)).await;
            }
            written.await.expect("the write succeeds");
            sleep(COMMIT_PROPAGATION_TIME).await;
        }
    })
}

/// The new leader has the last write in its log, but does not know that the write is committed.
pub fn read_before_first_entry(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let fixture = Rc::new(Fixture::with_three_nodes(&world).await);
        let writer = fixture.clone();
        let written = tokio::task::spawn_local(async move { writer.write(writer.leader, 2).await });
        // By now the entry is in all logs. The commit index update would follow later.
        sleep(Duration::from_millis(8)).await;
        fixture.block(fixture.leader, fixture.next, true);
        fixture.block(fixture.leader, fixture.voter, true);
        written.await.expect("the write succeeds");
        fixture.partition(fixture.leader, fixture.next, true);
        fixture.partition(fixture.leader, fixture.voter, true);
        fixture.elect(fixture.next).await;
        for _ in 0..ATTEMPTS {
            let reader = fixture.clone();
            tokio::task::spawn_local(async move { reader.assert_not_stale(reader.next, 2).await });
            sleep(Duration::from_millis(1)).await;
        }
        fixture.assert_not_stale(fixture.next, 2).await;
    })
}

/// The leader is being demoted to a learner, and can reach only one of the three voters.
pub fn learner(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        world.start_cluster(5).await;
        let leader = world.wait_for_leader(ShardId::META).await;
        let others: Vec<usize> = (0..5).filter(|n| *n != leader).collect();
        let key = Key::from_name(b"_/cluster/config/x").expect("a key");
        let (next, voter) = (others[0], others[1]);
        let fixture = Fixture { world: world.clone(), shard: ShardId::META, key, leader, next, voter };
        fixture.write(leader, 1).await;
        let voters: Vec<u64> = others[..3].iter().map(|n| fixture.replica(*n).id.0).collect();
        let seen = fixture.replica(leader).group.status().membership.log_id;
        let changed = fixture.replica(leader).change_voters(&voters, seen.as_ref()).await;
        changed.expect("the voters change");
        for n in others.iter().filter(|n| **n != voter) {
            fixture.partition(leader, *n, true);
            fixture.partition(voter, *n, true);
        }
        fixture.elect(next).await;
        fixture.write(next, 2).await;
        fixture.assert_not_stale(leader, 2).await;
    })
}

/// A write is abandoned when the leader goes silent, but is committed later. It may be committed during a
/// read, because all replicas apply slowly at times.
pub fn abandoned_write(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let fixture = Rc::new(Fixture::with_three_nodes(&world).await);
        let leader = fixture.replica(fixture.leader);
        // This write moves the leader's timestamp ceiling some way into the future.
        fixture.write(fixture.leader, 2).await;
        let at = Timestamp::from_ms(world.machine(fixture.leader).node().requests.clock.now().ms() + 50);
        let hang = |hangs| {
            for n in [fixture.next, fixture.voter] {
                let gate = world.machine(n).gate;
                if hangs { gate.close() } else { gate.open() }
            }
        };
        hang(true);
        let writer = leader.clone();
        let write = write_of(&fixture.key, 3);
        let written = tokio::task::spawn_local(async move { writer.write(write).await });
        sleep(DELIVERY_TIME).await;
        leader.group.set_silent(SilenceCause::CoreHangs, true);
        sleep(DELIVERY_TIME).await;
        leader.group.set_silent(SilenceCause::CoreHangs, false);
        written.await.expect("the task does not panic").expect_err("the outcome is unknown");
        let reader = fixture.clone();
        let read = async move { reader.read(reader.leader, Consistency::Linearizable, Some(at)).await };
        let read = tokio::task::spawn_local(read);
        sleep(COMMIT_PROPAGATION_TIME / 5).await;
        hang(false);
        let (before, after) = (read.await.expect("the task does not panic"), {
            sleep(COMMIT_PROPAGATION_TIME).await;
            fixture.read(fixture.leader, Consistency::Linearizable, Some(at)).await
        });
        assert!(
            before.is_none() || before == after,
            "history: reads at {at} returned {before:?} and then {after:?}"
        );
    })
}

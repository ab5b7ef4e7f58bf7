//! Stories that go straight at what a vote check must not do (`src/node/replication/replica/vote_check.rs` has the
//! rules): each lives through the one sequence that a rule closes, and fails if a read is out of date.
//!
//! Somebody is elected behind a leader's back: nothing that is said of it reaches the old leader, and what is
//! read there afterwards must not be what was there before. All of them take less than a second of simulated
//! time after the cluster is whole.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::Key;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{Operation, Put, Write, operation};
use nodenomad_net::wire::Consistency;
use nodenomad_node::raft::silence::SilenceCause;
use nodenomad_node::raft::types::{log_id, vote_from_wire};
use nodenomad_node::replica::{ReadRequest, Replica};
use nodenomad_node::wal::GroupId;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{sleep, timeout};

use nodenomad_simulation::World;

/// Lives through it; whatever is wrong is a panic.
pub type Tale = fn(Rc<World>) -> LocalBoxFuture<'static, ()>;

const SHARD: ShardId = ShardId(1);
/// What is under way arrives within this time.
const ARRIVES: Duration = Duration::from_millis(2);
/// News of what was committed has come to everybody.
const CALM: Duration = Duration::from_millis(250);
const SOON: Duration = Duration::from_secs(3);
/// How often something is tried that depends on what is drawn.
const TRIES: u64 = 40;

/// A shard's leader, who is to be elected in its place, and another who votes.
struct Stage {
    world: Rc<World>,
    shard: ShardId,
    key: Key,
    leader: usize,
    next: usize,
    voter: usize,
}

impl Stage {
    async fn of_three(world: &Rc<World>) -> Stage {
        let client = world.whole(3).await;
        // Who leads is to change only where the story says so.
        world.configure(&client, "balance_leaders", "0").await;
        let leader = world.wait_for_leader(SHARD).await;
        let (next, voter) = ((leader + 1) % 3, (leader + 2) % 3);
        let key = Key::from_name(b"a").expect("a key");
        let stage = Stage { world: world.clone(), shard: SHARD, key, leader, next, voter };
        stage.write(leader, 1).await;
        sleep(CALM).await;
        stage
    }

    fn replica(&self, n: usize) -> std::sync::Arc<Replica> {
        self.world.replica(n, self.shard).expect("it is there")
    }

    /// Whether what `from` sends reaches `to`.
    fn block(&self, from: usize, to: usize, blocked: bool) {
        let address = |n| self.world.machine(n).address.clone();
        self.world.net.partition_one_way(&address(from), &address(to), blocked);
    }

    fn part(&self, one: usize, other: usize, parted: bool) {
        self.world.part(one, other, parted);
    }

    async fn write(&self, n: usize, value: u64) {
        let replica = self.replica(n);
        let written = timeout(SOON, replica.write(write_of(&self.key, value))).await;
        written.expect("it is written in time").expect("it leads");
    }

    /// What is read there, if anything is.
    async fn read(&self, n: usize, consistency: Consistency, at: Option<Timestamp>) -> Option<u64> {
        let request = ReadRequest { consistency, at, seen: Timestamp::ZERO };
        let read = timeout(SOON, self.replica(n).get(&self.key, request)).await;
        let value = read.ok()?.ok()??.value?;
        Some(u64::from_le_bytes(value[..].try_into().expect("it was written here")))
    }

    async fn read_now(&self, n: usize) -> Option<u64> {
        self.read(n, Consistency::Linearizable, None).await
    }

    /// It asks the others for their votes now, whatever it has heard of a leader, and leads.
    async fn elect(&self, n: usize) {
        let replica = self.replica(n);
        let state = self.world.machine(n).node().wal.group(GroupId(replica.id.0)).state();
        let vote = vote_from_wire(&state.vote.expect("it has voted"));
        let last = state.last.map(|last| log_id(last.term, last.index));
        let request = TransferLeaderRequest::new(vote, replica.id.0, last);
        replica.group.handle_transfer(request).await.expect("it follows the one that leads");
        let elected = async {
            while !replica.group.leadership().here {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(SOON, elected).await.expect("it is elected");
    }

    /// What was acknowledged before somebody began to read is read, or something later, or nothing.
    async fn expect_now(&self, n: usize, least: u64) {
        let read = self.read_now(n).await;
        assert!(
            read.is_none_or(|read| read >= least),
            "linearizability: {read:?} is read at {} and {least} was written before",
            self.world.machine(n).address
        );
    }
}

pub fn write_of(key: &Key, value: u64) -> Write {
    let put = Put { value: value.to_le_bytes().to_vec().into(), ..Put::default() };
    let change = Some(operation::Change::Put(put));
    Write { operations: vec![Operation { key: key.to_bytes(), change, condition: None }], ..Write::default() }
}

/// The voter has said that it holds the leader's vote; then it gives it to another.
pub fn answer_from_before(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let stage = Stage::of_three(&world).await;
        assert_eq!(stage.read_now(stage.leader).await, Some(1));
        behind_its_back(&stage).await;
        stage.part(stage.leader, stage.voter, false);
        stage.expect_now(stage.leader, 2).await;
    })
}

/// The voter loses its log after it has given its vote to another.
pub fn lost_vote(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let stage = Stage::of_three(&world).await;
        behind_its_back(&stage).await;
        let lost = GroupId(stage.replica(stage.voter).id.0);
        stage.part(stage.next, stage.voter, true);
        world.machine(stage.voter).node().wal.group(lost).destroy().await.expect("the disk is sound");
        stage.part(stage.leader, stage.voter, false);
        stage.expect_now(stage.leader, 2).await;
    })
}

/// Another is elected and writes, and the old leader hears nothing of it.
async fn behind_its_back(stage: &Stage) {
    stage.part(stage.leader, stage.next, true);
    stage.part(stage.leader, stage.voter, true);
    stage.elect(stage.next).await;
    stage.write(stage.next, 2).await;
}

/// Somebody reads while the answer to a question of before is under way.
pub fn late_reader(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let stage = Rc::new(Stage::of_three(&world).await);
        stage.part(stage.leader, stage.next, true);
        stage.block(stage.voter, stage.leader, true);
        let early = stage.clone();
        let early = tokio::task::spawn_local(async move { early.read_now(early.leader).await });
        sleep(ARRIVES).await;
        behind_its_back(&stage).await;
        let late = stage.clone();
        let late = tokio::task::spawn_local(async move { late.expect_now(late.leader, 2).await });
        sleep(ARRIVES).await;
        stage.block(stage.voter, stage.leader, false);
        late.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        early.await.expect("it may read either");
    })
}

/// A follower shows what the leader has yet to apply: all apply slowly, now and then.
pub fn told_commit(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let stage = Rc::new(Stage::of_three(&world).await);
        for value in 2..2 + TRIES {
            let writer = stage.clone();
            let written = tokio::task::spawn_local(async move { writer.write(writer.leader, value).await });
            while !written.is_finished() {
                if stage.read(stage.voter, Consistency::Stale, None).await == Some(value) {
                    stage.expect_now(stage.leader, value).await;
                    break;
                }
                sleep(Duration::from_millis(1)).await;
            }
            written.await.expect("it is written");
            sleep(CALM).await;
        }
    })
}

/// Whoever is elected has the last write, and does not know that it is committed.
pub fn first_entry(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let stage = Rc::new(Stage::of_three(&world).await);
        let writer = stage.clone();
        let written = tokio::task::spawn_local(async move { writer.write(writer.leader, 2).await });
        // It is in all logs; that it is committed is told later.
        sleep(Duration::from_millis(8)).await;
        stage.block(stage.leader, stage.next, true);
        stage.block(stage.leader, stage.voter, true);
        written.await.expect("it is written");
        stage.part(stage.leader, stage.next, true);
        stage.part(stage.leader, stage.voter, true);
        stage.elect(stage.next).await;
        for _ in 0..TRIES {
            let reader = stage.clone();
            tokio::task::spawn_local(async move { reader.expect_now(reader.next, 2).await });
            sleep(Duration::from_millis(1)).await;
        }
        stage.expect_now(stage.next, 2).await;
    })
}

/// A leader is to vote no more, and only one of three voters hears it.
pub fn learner(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        world.whole(5).await;
        let leader = world.wait_for_leader(ShardId::META).await;
        let others: Vec<usize> = (0..5).filter(|n| *n != leader).collect();
        let key = Key::from_name(b"_/cluster/config/x").expect("a key");
        let (next, voter) = (others[0], others[1]);
        let stage = Stage { world: world.clone(), shard: ShardId::META, key, leader, next, voter };
        stage.write(leader, 1).await;
        let voters: Vec<u64> = others[..3].iter().map(|n| stage.replica(*n).id.0).collect();
        let seen = stage.replica(leader).group.status().membership.log_id;
        let changed = stage.replica(leader).change_voters(&voters, seen.as_ref()).await;
        changed.expect("the voters change");
        for n in others.iter().filter(|n| **n != voter) {
            stage.part(leader, *n, true);
            stage.part(voter, *n, true);
        }
        stage.elect(next).await;
        stage.write(next, 2).await;
        stage.expect_now(leader, 2).await;
    })
}

/// A write is given up when the leader falls silent, and is committed later: perhaps while it is read, for all
/// apply slowly, now and then.
pub fn given_up(world: Rc<World>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        let stage = Rc::new(Stage::of_three(&world).await);
        let leader = stage.replica(stage.leader);
        // It has promised a while ahead.
        stage.write(stage.leader, 2).await;
        let at = Timestamp::from_ms(world.machine(stage.leader).node().requests.clock.now().ms() + 50);
        let hang = |hangs| {
            for n in [stage.next, stage.voter] {
                let gate = world.machine(n).gate;
                if hangs { gate.close() } else { gate.open() }
            }
        };
        hang(true);
        let writer = leader.clone();
        let write = write_of(&stage.key, 3);
        let written = tokio::task::spawn_local(async move { writer.write(write).await });
        sleep(ARRIVES).await;
        leader.group.set_silent(SilenceCause::CoreHangs, true);
        sleep(ARRIVES).await;
        leader.group.set_silent(SilenceCause::CoreHangs, false);
        written.await.expect("it ends").expect_err("nobody knows how it comes out");
        let reader = stage.clone();
        let read = async move { reader.read(reader.leader, Consistency::Linearizable, Some(at)).await };
        let read = tokio::task::spawn_local(read);
        sleep(CALM / 5).await;
        hang(false);
        let (before, after) = (read.await.expect("it ends"), {
            sleep(CALM).await;
            stage.read(stage.leader, Consistency::Linearizable, Some(at)).await
        });
        assert!(
            before.is_none() || before == after,
            "history: at {at} {before:?} was read, and then {after:?}"
        );
    })
}

//! The sole-voter marker file, which tells a node with a damaged disk whether other nodes have the lost data.
//! In simulated time.
//!
//! A replica that is its shard's only voter is never rebuilt, while a replica with peers is. Recovery from
//! damage is tested in `faults.rs`, and hung or full disks in `disk.rs`.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_machine::disk::sim::PowerLoss;
use nodenomad_machine::member::Member;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_node::run::running::NodeError;
use nodenomad_replication::replica::{ReplicaError, directory, is_sole_voter};
use nodenomad_simulation::machine::Machine;
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use nodenomad_store as store;
use nodenomad_store::FILE_NAME;
use nodenomad_wal::WalError;
use tokio::time::{Instant, sleep};

const ALL: [ShardId; 4] = [ShardId(0), ShardId(1), ShardId(2), ShardId(3)];

/// Returns the ID of a shard's first replica, which is on the first machine.
fn first_replica(shard: ShardId) -> ReplicaId {
    ReplicaId(shard.0 + 1)
}

/// Returns whether the first machine's disk marks its replica as the shard's only voter.
fn has_sole_marker(machine: &Machine, shard: ShardId) -> bool {
    is_sole_voter(&*machine.disk(), shard, first_replica(shard)).unwrap()
}

fn shard_file(shard: ShardId) -> PathBuf {
    directory(shard, first_replica(shard)).join(FILE_NAME)
}

/// Damages the disk so that the node refuses to start unless other nodes have the lost data.
fn damage_disk(world: &World, machine: &Machine, shard: ShardId) {
    match world.rng.between(0, 3) {
        0 => machine.disk().remove(&segments(machine).pop().unwrap()).unwrap(),
        1 => segments(machine).iter().for_each(|path| machine.flip_bits(path, 3, &world.rng)),
        _ => machine.flip_bits(&shard_file(shard), 300, &world.rng),
    }
}

fn segments(machine: &Machine) -> Vec<PathBuf> {
    let mut files = machine.files("wal");
    files.retain(|path| path.extension().is_some_and(|kind| kind == "seg"));
    files
}

/// Returns the voters in the file of the first machine's meta replica. They are all that the node knows
/// before it hears from a peer.
fn voters_in_file(machine: &Machine) -> Vec<u64> {
    let (held, _) = store::inspect(&machine.disk(), &shard_file(ShardId::META), ShardId::META).unwrap();
    held.membership.configs.iter().flat_map(|set| set.replicas.clone()).collect()
}

/// The node's files date from when it was the only voter, and its disk is damaged. The other nodes have all
/// the data.
#[test]
fn node_with_peers_starts_despite_outdated_and_damaged_files() {
    for_seeds("node_with_peers_starts_despite_outdated_and_damaged_files", 1..=4, |world| async move {
        world.bootstrap().await;
        let machine = world.machine(0);
        for replica in machine.node().shards.all().iter() {
            replica.flush().await.unwrap();
        }
        let initial = Member::load(&machine.disk()).unwrap().unwrap();
        let token = world.token().await;
        for _ in 0..2 {
            world.join(&token).await;
        }
        let client = world.client("client").await;
        world.wait_until_replicated(&client).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 100);
        ledger.wait_for(30, Duration::from_secs(30)).await;
        machine.cut_power_with(PowerLoss::All);
        assert_eq!(voters_in_file(&machine), [1], "the file still has the initial membership");
        if world.rng.between(0, 2) == 0 {
            machine.flip_bits(&shard_file(ShardId(1)), 300, &world.rng);
            // The seed list dates from that time too.
            let member = Member { seeds: initial.seeds, ..Member::load(&machine.disk()).unwrap().unwrap() };
            member.save(&machine.disk()).unwrap();
        } else {
            damage_disk(&world, &machine, ShardId(2));
        }
        assert!(machine.start().await);
        let discarded = machine.node().shards.damaged();
        assert!(!discarded.is_empty(), "a replica was lost");
        world
            .until("the lost replicas are rebuilt", Duration::from_secs(120), || async {
                let shards = &machine.node().shards;
                shards.damaged().is_empty() && shards.all().len() == ALL.len()
            })
            .await;
        world.wait_until_replicated(&client).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// Other nodes in the cluster do not imply other replicas of the data.
#[test]
fn sole_voter_refuses_to_start_with_damage_even_with_other_nodes() {
    let test = "sole_voter_refuses_to_start_with_damage_even_with_other_nodes";
    for_seeds(test, 1..=4, |world| async move {
        world.bootstrap().await;
        let token = world.token().await;
        world.join(&token).await;
        let client = world.client("client").await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        ledger.wait_for(100, Duration::from_secs(60)).await;
        ledger.stop(workers).await;
        let machine = world.machine(0);
        assert!(
            ALL.iter().all(|shard| has_sole_marker(&machine, *shard)),
            "a second node does not become a voter"
        );
        machine.cut_power();
        let shard = ShardId(world.rng.between(1, 4));
        damage_disk(&world, &machine, shard);
        let before = machine.content(&shard_file(shard));
        for _ in 0..2 {
            match machine.try_start().await {
                Err(
                    NodeError::Wal(WalError::Lost(_))
                    | NodeError::Replica(ReplicaError::SoleVoterDamaged { .. }),
                ) => {}
                Err(error) => panic!("{error:?}"),
                Ok(_) => panic!("the node started"),
            }
        }
        assert!(machine.content(&shard_file(shard)) == before, "the file is unchanged");
        assert!(ALL.iter().all(|shard| has_sole_marker(&machine, *shard)));
    });
}

#[test]
fn marker_follows_the_voter_set() {
    for_first("marker_follows_the_voter_set", 1..=2, |world| async move {
        world.bootstrap().await;
        let machine = world.machine(0);
        assert!(
            ALL.iter().all(|shard| has_sole_marker(&machine, *shard)),
            "the markers exist from the start"
        );
        let token = world.token().await;
        for _ in 0..2 {
            world.join(&token).await;
        }
        let client = world.client("client").await;
        world.wait_until_replicated(&client).await;
        assert!(!ALL.iter().any(|shard| has_sole_marker(&machine, *shard)), "other nodes vote");

        let (shard, only) = (ShardId(1), first_replica(ShardId(1)));
        world.transfer_all_leaders(&client, 0).await;
        let shrink = machine.spawn(move |node| async move {
            let replica = node.shards.get(shard).expect("the leader has a replica");
            let seen = replica.group.status().membership.log_id;
            replica.change_voters(&[only.0], seen.as_ref()).await
        });
        shrink.await.unwrap().unwrap();
        // Without a meta leader, nothing promotes the other replicas again.
        (1..3).for_each(|n| world.machine(n).cut_power());
        let has_marker = || async { has_sole_marker(&machine, shard) };
        world.until("the marker exists again", Duration::from_secs(5), has_marker).await;
        assert!(ALL.iter().filter(|other| **other != shard).all(|other| !has_sole_marker(&machine, *other)));
        world.start_all().await;
        // The map still lists the others as voters, because no meta leader was there to notice the change.
        let others_vote = || async {
            let is_sole = has_sole_marker(&machine, shard);
            let membership =
                machine.node().shards.get(shard).expect("the node has the replica").group.status().membership;
            let voters: Vec<_> = membership.configs.iter().flat_map(|set| &set.replicas).collect();
            assert!(!is_sole || voters == [&only.0], "the marker exists, but {voters:?} vote");
            !is_sole
        };
        world.until("other nodes vote", Duration::from_secs(60), others_vote).await;
        world.wait_until_replicated(&client).await;
    });
}

/// Joins two nodes. Returns as soon as the marker of a user shard is removed, before Raft has logged any
/// other voter.
async fn join_until_marker_removed(world: &Rc<World>) -> ShardId {
    let (machine, token) = (world.machine(0), world.token().await);
    for _ in 0..2 {
        world.join(&token).await;
    }
    let left = || ALL[1..].iter().find(|shard| !has_sole_marker(&machine, **shard));
    let begin = Instant::now();
    while left().is_none() {
        assert!(begin.elapsed() < Duration::from_secs(60), "other nodes become voters\n{}", world.describe());
        sleep(Duration::from_micros(50)).await;
    }
    *left().expect("a marker was just found missing")
}

/// Cuts the power of all machines at the moment when a marker is removed.
async fn cut_power_when_marker_removed(world: &Rc<World>) -> ShardId {
    let shard = join_until_marker_removed(world).await;
    (0..3).for_each(|n| world.machine(n).cut_power_with(PowerLoss::All));
    assert!(
        !has_sole_marker(&world.machine(0), shard),
        "the marker is removed durably before the membership change is proposed"
    );
    shard
}

#[test]
fn power_cut_just_after_marker_removal_loses_nothing() {
    for_seeds("power_cut_just_after_marker_removal_loses_nothing", 1..=3, |world| async move {
        let client = world.start_single_node().await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 100);
        ledger.wait_for(30, Duration::from_secs(30)).await;
        let shard = cut_power_when_marker_removed(&world).await;
        let machine = world.machine(0);
        // On its own, the node is still the only voter, so it restores the marker.
        assert!(machine.start().await);
        let has_marker = || async { has_sole_marker(&machine, shard) };
        world.until("the marker exists again", Duration::from_secs(5), has_marker).await;
        world.start_all().await;
        let client = world.client("later").await;
        world.wait_until_replicated(&client).await;
        assert!(!ALL.iter().any(|shard| has_sole_marker(&machine, *shard)), "other nodes vote");
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// A replica that is damaged at that moment is treated as if it had peers. Its shard is unavailable, and its
/// remaining data is kept.
#[test]
fn replica_damaged_just_after_marker_removal_serves_nothing_and_is_kept() {
    for_first(
        "replica_damaged_just_after_marker_removal_serves_nothing_and_is_kept",
        1..=2,
        |world| async move {
            let client = world.start_single_node().await;
            for key in ["a", "k", "z"] {
                client.put(key.as_bytes(), "1").await.unwrap();
            }
            for replica in world.machine(0).node().shards.all().iter() {
                replica.flush().await.unwrap();
            }
            let shard = cut_power_when_marker_removed(&world).await;
            let machine = world.machine(0);
            machine.flip_bits(&shard_file(shard), 300, &world.rng);
            let before = machine.content(&shard_file(shard));
            for _ in 0..2 {
                world.start_all().await;
                let client = world.client("later").await;
                let key = ["a", "k", "z"][shard.0 as usize - 1];
                let result = client.get(key.as_bytes()).await;
                assert!(result.is_err(), "{result:?}");
                sleep(Duration::from_secs(60)).await;
                let damaged = machine.node().shards.damaged();
                let damaged: Vec<_> = damaged.iter().map(|one| (one.shard, one.id)).collect();
                assert_eq!(damaged, [(shard, first_replica(shard))]);
                assert!(world.leader_of(shard).is_none(), "the shard has no leader\n{}", world.describe());
                world.cut_all_power();
                assert!(machine.content(&shard_file(shard)) == before, "the replica's file is unchanged");
                assert!(!has_sole_marker(&machine, shard));
            }
        },
    );
}

/// The other nodes have received the membership change, but the leader that proposed it has lost it. Either
/// one of them completes the change, or it is discarded. Meanwhile, no replica with peers may have the
/// marker.
#[test]
fn membership_change_known_only_to_peers_does_not_restore_the_marker() {
    for_first(
        "membership_change_known_only_to_peers_does_not_restore_the_marker",
        1..=4,
        |world| async move {
            let client = world.start_single_node().await;
            for key in ["a", "k", "z"] {
                client.put(key.as_bytes(), "1").await.unwrap();
            }
            let shard = join_until_marker_removed(&world).await;
            let machine = world.machine(0);
            machine.gate.close();
            let voters = |n: usize| {
                let replica = world.machine(n).node().shards.get(shard);
                replica.map_or(0, |replica| {
                    replica.group.status().membership.configs.iter().flat_map(|set| &set.replicas).count()
                })
            };
            let known = || async { (1..3).any(|n| voters(n) > 1) };
            world.until("the other nodes have the change", Duration::from_secs(2), known).await;
            machine.cut_power_with(PowerLoss::All);
            machine.gate.open();
            assert!(machine.start().await);
            let begin = Instant::now();
            while begin.elapsed() < Duration::from_secs(30) {
                sleep(Duration::from_millis(5)).await;
                let replicas = (0..3).filter_map(|n| world.machine(n).node().shards.get(shard));
                let others_vote = replicas
                    .flat_map(|replica| replica.store.applied().1.configs)
                    .any(|set| set.replicas != [first_replica(shard).0]);
                assert!(!others_vote || !has_sole_marker(&machine, shard), "{}", world.describe());
            }
            world.wait_until_replicated(&client).await;
            assert!(!has_sole_marker(&machine, shard));
        },
    );
}

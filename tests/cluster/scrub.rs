//! Scrubs, the repair of the damage that they find, and how damage is reported.

use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_admin::recovery;
use nodenomad_client::{Client, Error};
use nodenomad_machine::disk::sim::DiskOp;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_net::planted_bug::{Bug, plant};
use nodenomad_net::wire::Integrity::{self, Corrupt, Disputed, Diverged, Sound, Unchecked};
use nodenomad_net::wire::{Consistency, ShardScrub};
use nodenomad_replication::replica::{ReadError, ReadRequest, directory};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use nodenomad_store::FILE_NAME;
use nodenomad_view::cluster::problems::{Problem, ProblemKind};
use nodenomad_view::observation;
use nodenomad_view::severity::Severity;
use tokio::time::sleep;

use crate::query::restricted_client;
use crate::storage::{assert_rows, metric, write_and_flush};

const SHARD: ShardId = ShardId(1);
const LIMIT: Duration = Duration::from_secs(120);

type Rows = Vec<(String, Vec<u8>)>;

/// Starts three nodes with flushed rows in [`SHARD`]. The first node leads every shard.
async fn start(world: &World) -> (Client, Rows) {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    let rows = write_and_flush(world, &client, &["a"]).await;
    (client, rows)
}

fn replica_id(world: &World, n: usize) -> ReplicaId {
    world.replica(n, SHARD).expect("the replica is open").id
}

/// Flips the first bit of the first row's value in a machine's files. A second call restores it.
fn flip_bit(world: &World, n: usize, rows: &Rows) {
    let machine = world.machine(n);
    let rest = &rows[0].1[1..65];
    let dir = directory(SHARD, replica_id(world, n));
    let find = |file: &Path| machine.content(file).windows(rest.len()).position(|bytes| bytes == rest);
    let files = machine.files(dir.to_str().unwrap());
    let (file, at) = files.iter().find_map(|file| Some((file, find(file)?))).expect("a file has the value");
    machine.disk.borrow().flip_bit(file, at as u64 - 1, 0);
}

/// Writes a key whose value is wrong on one machine.
async fn diverge(world: &World, client: &Client, n: usize) {
    plant(Some(Bug::WritesDiffer(replica_id(world, n))));
    client.put(format!("b/{n}").as_bytes(), "right").await.unwrap();
    world.wait_until_caught_up(n).await;
    plant(None);
}

/// Scrubs [`SHARD`], and checks the result of each machine.
async fn assert_scrub(world: &World, client: &Client, expected: &[Integrity]) {
    let scrubs = client.scrub(&[SHARD], |_| {}).await.unwrap();
    let found: Vec<Integrity> = (0..world.count()).map(|n| result_on(world, &scrubs[0], n)).collect();
    assert_eq!(found, expected, "{scrubs:?}");
}

fn result_on(world: &World, scrub: &ShardScrub, n: usize) -> Integrity {
    let node = world.machine(n).id().0;
    scrub.replicas.iter().find(|replica| replica.node == node).expect("the node has a replica").integrity()
}

fn assert_all_sound(scrubs: &[ShardScrub]) {
    let is_sound = |scrub: &ShardScrub| {
        scrub.bytes > 0 && scrub.replicas.iter().filter(|replica| replica.integrity() == Sound).count() == 3
    };
    assert!(scrubs.len() == 4 && scrubs.iter().all(is_sound), "{scrubs:?}");
}

/// The texts of the problems about damage.
async fn damage_problems(client: &Client) -> Vec<String> {
    let problems = observation::health(client).await.unwrap().problems;
    let damage = problems.iter().filter(|problem| problem.kind == ProblemKind::UnrepairedDamage);
    damage.filter_map(Problem::message).map(|message| message.text.clone()).collect()
}

/// Waits until the cluster is healthy without these replicas, and checks that [`SHARD`] always has a quorum.
async fn wait_until_replaced(world: &World, client: &Client, damaged: &[ReplicaId]) {
    let is_replaced = || async {
        let open: Vec<u64> = (0..3).filter_map(|n| world.replica(n, SHARD)).map(|it| it.id.0).collect();
        let leader = world.leader_of(SHARD).and_then(|n| world.replica(n, SHARD));
        for voters in leader.iter().flat_map(|leader| leader.group.status().membership.configs) {
            let serving = voters.replicas.iter().filter(|id| open.contains(id)).count();
            assert!(2 * serving > voters.replicas.len(), "the quorum is lost\n{}", world.describe());
        }
        open.len() == 3 && damaged.iter().all(|id| !open.contains(&id.0))
    };
    world.until("the damaged replicas are replaced", LIMIT, is_replaced).await;
    world.wait_until_replicated(client).await;
    let is_healthy = || async { observation::health(client).await.is_ok_and(|health| health.healthy) };
    world.until("the cluster is healthy", LIMIT, is_healthy).await;
}

#[test]
fn a_scrub_under_writes_finds_nothing() {
    for_first("a_scrub_under_writes_finds_nothing", 1..=2, |world| async move {
        let (client, _) = start(&world).await;
        let oldest = || async { observation::from_leader(&client).await.unwrap().oldest_scrub.unwrap().text };
        sleep(Duration::from_secs(1)).await;
        assert_eq!(oldest().await, "no shard has been scrubbed yet");
        let ledger = Ledger::new(world.now_ms());
        let writers = ledger.start(&client, &world.rng, 4, 5);
        for _ in 0..3 {
            ledger.wait_for(100, LIMIT).await;
            assert_all_sound(&client.scrub(&[], |_| {}).await.unwrap());
        }
        ledger.stop(writers).await;
        let text = oldest().await;
        assert!(text.starts_with("the oldest scrub, of s0, was") && text.ends_with("ago"), "{text}");
        assert_eq!([0, 1, 2].map(|n| metric(&world, n, "nodenomad_recent_damage_events")), [0; 3]);
        assert!(metric(&world, 1, "nodenomad_scrubbed_bytes_total") > 20_000);
    });
}

#[test]
fn two_corrupt_followers_are_replaced_without_losing_the_quorum() {
    for_first("two_corrupt_followers_are_replaced_without_losing_the_quorum", 1..=2, |world| async move {
        let (client, rows) = start(&world).await;
        let damaged = [1, 2].map(|n| replica_id(&world, n));
        (1..3).for_each(|n| flip_bit(&world, n, &rows));
        let ledger = Ledger::new(world.now_ms());
        let writers = ledger.start(&client, &world.rng, 3, 40);
        assert_scrub(&world, &client, &[Unchecked, Corrupt, Corrupt]).await;
        wait_until_replaced(&world, &client, &damaged).await;
        ledger.stop(writers).await;
        assert_eq!(ledger.first_error(), None);
        assert_scrub(&world, &client, &[Sound; 3]).await;

        world.machine(0).lose();
        assert_rows(&world, &client, &rows).await;
        ledger.verify(&client).await;
    });
}

#[test]
fn a_voter_whose_read_fails_stays_until_the_others_form_a_quorum() {
    for_seeds("a_voter_whose_read_fails_stays_until_the_others_form_a_quorum", [1], |world| async move {
        let (client, rows) = start(&world).await;
        let damaged = replica_id(&world, 1);
        world.machine(2).crash();
        flip_bit(&world, 1, &rows);
        assert!(world.replica(1, SHARD).unwrap().store.digest().await.is_err());
        sleep(Duration::from_secs(10)).await;
        client.put(b"b", "the damaged replica still votes").await.unwrap();
        assert_eq!(
            damage_problems(&client).await,
            ["n2: damage in s1; the repair needs a quorum of the others"]
        );
        let stale = ReadRequest { consistency: Consistency::Stale, at: None, seen: Timestamp::ZERO };
        let read = world.replica(1, SHARD).unwrap().get(&Key::from_name(b"b").unwrap(), stale).await;
        assert!(matches!(read, Err(ReadError::Confirm(_))), "a marked follower serves no read: {read:?}");

        assert!(world.machine(2).start().await);
        wait_until_replaced(&world, &client, &[damaged]).await;
        assert_rows(&world, &client, &rows).await;
    });
}

#[test]
fn a_marked_replica_gets_no_leadership_for_its_better_links() {
    for_seeds("a_marked_replica_gets_no_leadership_for_its_better_links", [1], |world| async move {
        let (client, rows) = start(&world).await;
        world.pin_leaders(&client).await;
        // The leader now needs the second replica for its quorum, so that replica is not set aside.
        world.partition(0, 2, true);
        sleep(Duration::from_secs(5)).await;
        flip_bit(&world, 1, &rows);
        assert!(world.replica(1, SHARD).unwrap().store.digest().await.is_err());
        let is_marked = || async { !world.machine(1).node().shards.damage().marked_replicas().is_empty() };
        world.until("the replica is marked", LIMIT, is_marked).await;

        world.configure(&client, "move_degraded_leaders", "1").await;
        let has_moved = || async { world.leader_of(ShardId(2)) == Some(1) };
        world.until("a sound replica on the second node leads", LIMIT, has_moved).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(world.leader_of(SHARD), Some(0), "{}", world.describe());
        assert!(world.replica(1, SHARD).is_some(), "the marked replica still votes\n{}", world.describe());
        let moved = world.machine(0).node().requests.heartbeats.recently_moved();
        assert!(moved.contains(&ShardId(2)) && !moved.contains(&SHARD), "{moved:?}");
    });
}

#[test]
fn a_diverged_replica_is_replaced() {
    // A follower diverges with the first seed, and the leader with the second.
    for_seeds("a_diverged_replica_is_replaced", 1..=2, |world| async move {
        let (client, rows) = start(&world).await;
        let n = world.seed as usize % 2;
        let damaged = replica_id(&world, n);
        diverge(&world, &client, n).await;
        let mut expected = [Sound; 3];
        expected[n] = Diverged;
        assert_scrub(&world, &client, &expected).await;
        wait_until_replaced(&world, &client, &[damaged]).await;
        assert_rows(&world, &client, &rows).await;
        assert_eq!(client.get(format!("b/{n}").as_bytes()).await.unwrap().unwrap().value, "right");
    });
}

#[test]
fn nothing_is_replaced_without_a_majority_digest() {
    for_seeds("nothing_is_replaced_without_a_majority_digest", [1], |world| async move {
        let (client, _) = start(&world).await;
        let before = [0, 1, 2].map(|n| replica_id(&world, n));
        for n in 1..3 {
            diverge(&world, &client, n).await;
        }
        assert_scrub(&world, &client, &[Disputed; 3]).await;
        sleep(Duration::from_secs(30)).await;
        assert_eq!([0, 1, 2].map(|n| replica_id(&world, n)), before);
        let problems = damage_problems(&client).await;
        assert!(problems.len() == 3 && problems[0].ends_with("differ without a majority"), "{problems:?}");
        assert_eq!(metric(&world, 0, "nodenomad_replicas_damaged"), 1);

        // As the manual says, a rebuilt replica gives the leader's data a majority.
        let machine = world.machine(1);
        machine.crash();
        machine.disk().remove(&directory(SHARD, before[1]).join(FILE_NAME)).unwrap();
        assert!(machine.start().await);
        world.until("the replica is rebuilt", LIMIT, || async { world.replica(1, SHARD).is_some() }).await;
        world.wait_until_replicated(&client).await;
        assert_scrub(&world, &client, &[Sound, Sound, Diverged]).await;
        wait_until_replaced(&world, &client, &before[1..]).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn the_periodic_scrub_survives_restarts_and_finds_a_flipped_bit() {
    for_seeds("the_periodic_scrub_survives_restarts_and_finds_a_flipped_bit", [1], |world| async move {
        let (client, rows) = start(&world).await;
        world.configure(&client, "scrub_interval_ms", "90000").await;
        let scrubbed = || world.machine(0).node().view.current().scrubbed.clone();
        world.until("every shard is scrubbed", 2 * LIMIT, || async { scrubbed().len() == 4 }).await;
        let first = scrubbed();
        let damaged = replica_id(&world, 1);
        // Otherwise a restart would replay the scrub's verification entry, which reads all rows.
        world.replica(1, SHARD).unwrap().flush().await.unwrap();
        flip_bit(&world, 1, &rows);
        let events = || world.machine(1).node().shards.damage().recent_events();
        for restart in 0..4 {
            if restart <= 2 {
                assert!(events().is_empty() && scrubbed() == first, "no scrub is due: {:?}", events());
            }
            world.cut_all_power();
            world.start_all().await;
            sleep(Duration::from_secs(35)).await;
        }
        assert!(matches!(&events()[..], [only] if only.cause.ends_with("wrong hash")), "{:?}", events());
        assert!(scrubbed()[&ShardId::META] > first[&ShardId::META]);
        wait_until_replaced(&world, &client, &[damaged]).await;
        assert_rows(&world, &client, &rows).await;
    });
}

#[test]
fn a_scrub_ends_although_a_node_or_the_meta_leader_dies() {
    for_seeds("a_scrub_ends_although_a_node_or_the_meta_leader_dies", 1..=2, |world| async move {
        let (client, _) = start(&world).await;
        let victim = world.seed as usize % 2;
        let crash = async {
            sleep(Duration::from_millis(30)).await;
            world.machine(victim).crash();
        };
        let (scrubs, ()) = tokio::join!(client.scrub(&[], |_| {}), crash);
        let scrubs = scrubs.unwrap();
        let mut replicas = scrubs.iter().flat_map(|scrub| &scrub.replicas);
        assert!(replicas.all(|replica| matches!(replica.integrity(), Sound | Unchecked)), "{scrubs:?}");
        assert_eq!(result_on(&world, &scrubs[3], victim), Unchecked, "{scrubs:?}");

        assert!(world.machine(victim).start().await);
        wait_until_replaced(&world, &client, &[]).await;
        world.wait_until_caught_up(victim).await;
        sleep(Duration::from_secs(2)).await; // the meta leader reconnects
        assert_all_sound(&client.scrub(&[], |_| {}).await.unwrap());
    });
}

#[test]
fn corruption_of_the_only_copy_is_only_reported() {
    for_seeds("corruption_of_the_only_copy_is_only_reported", [1], |world| async move {
        let client = world.start_single_node().await;
        let rows = write_and_flush(&world, &client, &["a"]).await;
        assert_rows(&world, &client, &rows).await; // fills the caches
        flip_bit(&world, 0, &rows);
        assert_scrub(&world, &client, &[Corrupt]).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(damage_problems(&client).await, ["n1: damage in s1; no replica is sound"]);
        assert!(!world.replica(0, SHARD).unwrap().is_damaged(), "a scrub only marks the replica");
        assert!(client.get(b"b").await.unwrap().is_none());

        flip_bit(&world, 0, &rows);
        assert_scrub(&world, &client, &[Sound]).await;
        assert!(damage_problems(&client).await.is_empty(), "a scrub that passes removes the mark");
    });
}

/// Checks that a read fails permanently, and that its error names the recovery. Returns the cause.
async fn assert_unreadable(client: &Client, key: &str) -> String {
    let error = client.get(key.as_bytes()).await.unwrap_err();
    let cause = error.cause().to_string();
    assert!(matches!(error, Error::Damaged(_)) && cause.contains("nomad shard recover s1"), "{error:?}");
    cause
}

#[test]
fn a_read_of_a_damaged_leader_waits_for_a_sound_one() {
    for damaged in [1, 3] {
        for_seeds("a_read_of_a_damaged_leader_waits_for_a_sound_one", [1], |world| async move {
            let (client, rows) = start(&world).await;
            let client = client.with_timeout(Duration::from_secs(30));
            (0..damaged).for_each(|n| flip_bit(&world, n, &rows));
            match damaged {
                1 => assert_eq!(client.get(b"a/0").await.unwrap().unwrap().value, rows[0].1),
                _ => _ = assert_unreadable(&client, "a/0").await,
            }
            assert!(!world.machine(0).node().shards.damage().recent_events().is_empty());
        });
    }
}

#[test]
fn a_damaged_sole_voter_leaves_its_node_serving() {
    for_seeds("a_damaged_sole_voter_leaves_its_node_serving", [1], |world| async move {
        let client = world.start_single_node().await.with_timeout(Duration::from_secs(30));
        let rows = write_and_flush(&world, &client, &["a"]).await;
        let machine = world.machine(0);
        flip_bit(&world, 0, &rows);
        let cause = assert_unreadable(&client, "a/0").await;
        assert!(cause.contains(".run is damaged") && !cause.contains(FILE_NAME), "{cause}");
        sleep(Duration::from_secs(40)).await;
        assert!(machine.node().stopped().now_or_never().is_none());
        assert_eq!(client.get(b"a/9").await.unwrap().unwrap().value, rows[9].1);
        client.put(b"b", "the shard accepts writes").await.unwrap();

        // This entry cannot be applied, neither now nor after a restart.
        client.incr(b"a/0", 1).await.unwrap_err();
        machine.crash();
        assert!(machine.start().await);
        sleep(Duration::from_secs(10)).await;
        assert!(machine.node().stopped().now_or_never().is_none());
        assert_unreadable(&client, "b").await;
        client.put(b"z", "another shard").await.unwrap();
        assert_eq!(damage_problems(&client).await, ["n1: damage in s1; no replica is sound"]);
        assert!(machine.node().view.current().map.job(SHARD).is_none(), "nothing can be copied");

        let plan = recovery::plan(&client, &[SHARD], &[]).await.unwrap();
        recovery::start(&client, &plan, true).await.unwrap();
        recovery::wait(&client, &plan, |_| ()).await.unwrap();
        assert_rows(&world, &client, &rows[3..]).await;
        assert!(client.get(b"b").await.unwrap().is_some());
    });
}

#[test]
fn a_damaged_sole_voter_stops_growing() {
    for_seeds("a_damaged_sole_voter_stops_growing", [1], |world| async move {
        let client = world.start_single_node().await;
        let rows = write_and_flush(&world, &client, &["a"]).await;
        flip_bit(&world, 0, &rows);
        assert_unreadable(&client, "a/0").await;
        for _ in 0..30 {
            let _ = client.put(b"b", rows[1].1.clone()).await;
            world.replica(0, SHARD).unwrap().flush().await.unwrap();
        }
        let refused = client.put(b"b", "more").await.unwrap_err();
        assert!(refused.cause().to_string().contains("nomad shard recover s1"), "{refused:?}");
        assert!(client.get(b"b").await.unwrap().is_some());
        client.put(b"z", "another shard").await.unwrap();
    });
}

#[test]
fn a_sole_voter_heals_after_a_transient_read_error() {
    for_seeds("a_sole_voter_heals_after_a_transient_read_error", [1], |world| async move {
        let client = world.start_single_node().await;
        let rows = write_and_flush(&world, &client, &["a"]).await;
        let machine = world.machine(0);
        machine.disk.borrow().fail(DiskOp::Read, 1);
        assert_unreadable(&client, "a/0").await;
        sleep(Duration::from_secs(5)).await;
        assert!(machine.node().stopped().now_or_never().is_none());
        assert_scrub(&world, &client, &[Sound]).await;
        sleep(Duration::from_secs(5)).await;
        assert!(damage_problems(&client).await.is_empty());
        assert_rows(&world, &client, &rows).await;
    });
}

#[test]
fn damage_at_startup_is_reported_after_its_repair() {
    for_seeds("damage_at_startup_is_reported_after_its_repair", [1], |world| async move {
        let (client, _) = start(&world).await;
        let machine = world.machine(1);
        let damaged = replica_id(&world, 1);
        machine.crash();
        machine.flip_bits(&directory(SHARD, damaged).join(FILE_NAME), 200, &world.rng);
        assert!(machine.start().await);
        wait_until_replaced(&world, &client, &[damaged]).await;
        world.wait_for_replica_cleanup(&client).await;
        machine.cut_power();
        assert!(machine.start().await);
        sleep(Duration::from_secs(5)).await;

        let model = observation::from_leader(&client).await.unwrap();
        let warning = model.messages.iter().find(|it| it.text.starts_with("n2: damage in s1 was repaired"));
        assert!(model.health.healthy, "{:?}", model.messages);
        assert_eq!(warning.map(|it| it.state), Some(Severity::Warning), "{:?}", model.messages);
        let metrics = ["nodenomad_replicas_damaged", "nodenomad_recent_damage_events"];
        assert_eq!(metrics.map(|name| metric(&world, 1, name)), [0, 1]);
    });
}

#[test]
fn a_scrub_needs_the_permission_to_operate() {
    for_seeds("a_scrub_needs_the_permission_to_operate", [1], |world| async move {
        world.start_single_node().await;
        let operator = restricted_client(&world, "oncall", &[("operate", "")]).await;
        let monitor = restricted_client(&world, "watcher", &[("monitor", "")]).await;
        let writer = restricted_client(&world, "app", &[("read", ""), ("write", "")]).await;
        for refused in
            [monitor.start_scrubs(&[]).await, writer.start_scrubs(&[]).await, writer.scrubs().await]
        {
            assert!(matches!(refused, Err(Error::Forbidden(_))), "{refused:?}");
        }
        let missing = operator.start_scrubs(&[SHARD, ShardId(99)]).await;
        assert!(matches!(missing, Err(Error::NotFound(_))), "{missing:?}");
        assert!(monitor.scrubs().await.unwrap().is_empty(), "a refused request starts nothing");
        assert_scrub(&world, &operator, &[Sound]).await;
        assert_eq!(monitor.scrubs().await.unwrap().len(), 1);
    });
}

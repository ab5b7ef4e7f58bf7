//! Transactions over several shards, asked for as the messages are written down.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::{BYTES_MAX, KEYS_MAX, LOCK_LIMIT_MS, TxnId};
use nodenomad_model::version::VersionRange;
use nodenomad_model::wire::{Identity, Resolve, Transaction, condition, outcome, step};
use nodenomad_net::wire::{
    CommitRequest, FailureCode, Fate, FreshRequest, OutcomeRequest, OutcomeState, ShardSplit, admin_request,
    reply, request,
};
use tokio::time::{Instant, sleep};

use nodenomad_simulation::shaper::Shaper;
use nodenomad_simulation::txn_work::TxnWork;
use nodenomad_simulation::wire_client::{
    WireClient, check, decide, is_applied, key, prepare, put, take, unchanged,
};
use nodenomad_simulation::{World, for_seeds};

/// What a coordinator that died has locked is free then.
const FREE_WITHIN: Duration = Duration::from_secs(5);

#[test]
fn all_is_as_if_one_came_after_the_other_whoever_dies() {
    for_seeds("all_is_as_if_one_came_after_the_other_whoever_dies", 1..=2, |world| async move {
        let client = world.whole(3).await;
        let (work, working) = TxnWork::start(&world, 4).await;
        let (shaper, end) = (Shaper::new(&world).await, Instant::now() + Duration::from_secs(20));
        while Instant::now() < end {
            let n = shaper.drawn(world.count());
            match world.chance.between(0, 5) {
                0 => {
                    world.machine(n).die();
                    sleep(world.draw_ms(0, 3000)).await;
                    assert!(world.machine(n).start().await);
                }
                1 => _ = shaper.split().await,
                2 => _ = shaper.merge().await,
                _ => sleep(world.draw_ms(0, 2000)).await,
            }
        }
        let judged = work.stop(&world, working).await;
        assert!(judged.transfers > 30 && judged.committed > 50, "{judged:?} says little");
        world.equal_digests(&client).await;
    });
}

#[test]
fn a_snapshot_sees_all_that_was_acknowledged() {
    for_seeds("a_snapshot_sees_all_that_was_acknowledged", 1..=2, |world| async move {
        world.whole(3).await;
        let (one, other) = (WireClient::new(&world, "one"), WireClient::new(&world, "other"));
        for n in 0..30u32 {
            let begin = one.snapshot().await;
            let names = if n % 2 == 0 { vec!["b", "k", "x"] } else { vec!["b"] };
            let then = names.iter().map(|name| put(name, &n.to_string())).collect();
            let outcome = one.commit(begin, Transaction { then, ..Transaction::default() }).await;
            assert!(is_applied(&outcome), "{outcome:?}");
            let at = other.snapshot().await;
            assert!(at >= outcome.stamp);
            for name in names {
                assert_eq!(other.get(name, at).await, Some(Some(n.to_string().into())), "{name}");
            }
            // Also who asks for the newest, at once.
            assert_eq!(other.get("b", 0).await, Some(Some(n.to_string().into())));
        }
    });
}

#[test]
fn a_node_that_starts_with_its_clock_ahead_puts_no_snapshot_into_the_future() {
    for_seeds(
        "a_node_that_starts_with_its_clock_ahead_puts_no_snapshot_into_the_future",
        [1],
        |world| async move {
            world.whole(3).await;
            let (desk, machine) = (WireClient::new(&world, "desk"), world.machine(2));
            machine.die();
            machine.wall.set_offset_ms(3_600_000);
            // Clients reach it before anybody can tell it the time.
            (0..2).for_each(|other| world.part(2, other, true));
            let ask = async |n| desk.ask(n, request::Body::Fresh(FreshRequest::default())).await;
            let early = async {
                world.until("it answers", FREE_WITHIN * 6, || async { ask(2).await.is_some() }).await;
                (0..2).for_each(|other| world.part(2, other, false));
            };
            assert!(tokio::join!(machine.start(), early).0);
            sleep(FREE_WITHIN).await;
            for n in 0..3 {
                let Some(reply::Body::Fresh(fresh)) = ask(n).await else { panic!("{n} tells the time") };
                assert!(Timestamp(fresh.at).ms() < world.now_ms() + 1000);
            }
        },
    );
}

/// Found by the simulation: for a moment most clocks were half an hour ahead, and one node had followed them.
#[test]
fn a_node_whose_timestamps_are_ahead_holds_up_no_transaction() {
    for_seeds("a_node_whose_timestamps_are_ahead_holds_up_no_transaction", [1], |world| async move {
        let (client, desk) = (world.whole(3).await, WireClient::new(&world, "desk"));
        world.lead_all(&client, 0).await;
        world.machine(2).node().requests.clock.advance(Timestamp::from_ms(world.now_ms() + 3_600_000));
        for n in (0..12).map(|n| n % 3) {
            let written = client.put(b"a", "1").await.unwrap();
            let told = desk.ask(n, request::Body::Fresh(FreshRequest::default())).await;
            let Some(reply::Body::Fresh(fresh)) = told else { panic!("{n}: {told:?}") };
            assert!(written.0 <= fresh.at && Timestamp(fresh.at).ms() < world.now_ms() + 1000, "{n}");
            let then = vec![put("b", "1"), put("z", "1")];
            assert!(is_applied(&desk.commit(fresh.at, Transaction { then, ..Transaction::default() }).await));
        }
    });
}

#[test]
fn one_request_decides_by_what_there_is() {
    for_seeds("one_request_decides_by_what_there_is", [1], |world| async move {
        world.whole(3).await;
        let desk = WireClient::new(&world, "desk");
        // In one shard, and in several.
        for (name, other) in [("a", "b"), ("c", "x")] {
            for n in 0..2 {
                let transaction = Transaction {
                    conditions: vec![check(name, condition::Kind::Absent(true))],
                    then: vec![put(name, "1"), put(other, "first")],
                    otherwise: vec![put(other, "again")],
                    ..Transaction::default()
                };
                let outcome = desk.commit(desk.snapshot().await, transaction).await;
                let Some(outcome::Kind::Applied(applied)) = outcome.kind else { panic!("{outcome:?}") };
                assert_eq!((applied.otherwise, applied.results.len()), (n == 1, 2 - n));
                let found = desk.get(other, 0).await.unwrap().unwrap();
                assert_eq!(found, if n == 0 { "first" } else { "again" });
            }
            // What was read has changed since.
            let begin = desk.snapshot().await;
            world.client("quick").await.put(name.as_bytes(), "2").await.unwrap();
            let (relies_on, then) = (vec![unchanged(name)], vec![put(other, "late")]);
            let late = Transaction { snapshot: begin, relies_on, then, ..Transaction::default() };
            let outcome = desk.commit(begin, late).await;
            let Some(outcome::Kind::Conflict(conflict)) = outcome.kind else { panic!("{outcome:?}") };
            assert_eq!(conflict.key, key(name).to_bytes());
            assert_eq!(desk.get(other, 0).await, Some(Some("again".into())));
        }
    });
}

/// Who has no answer asks again, and hears what became of it; nothing is done for that.
#[test]
fn who_asks_again_hears_how_it_came_out() {
    for_seeds("who_asks_again_hears_how_it_came_out", [1], |world| async move {
        world.whole(3).await;
        let desk = WireClient::new(&world, "desk");
        for others in [["a", "b"], ["a", "x"]] {
            let identity = Some(desk.identity(desk.snapshot().await));
            let transaction = Some(Transaction {
                conditions: vec![check("none", condition::Kind::Absent(false))],
                otherwise: others.map(|name| put(name, "1")).to_vec(),
                ..Transaction::default()
            });
            let ask = async |n, again| {
                let request = CommitRequest { identity, transaction: transaction.clone(), again };
                match desk.ask(n, request::Body::Commit(request)).await {
                    Some(reply::Body::Commit(outcome)) => outcome,
                    other => panic!("{other:?}"),
                }
            };
            let first = ask(0, false).await;
            for n in 0..3 {
                let told = ask(n, true).await;
                assert_eq!(told.stamp, first.stamp);
                let Some(outcome::Kind::Applied(applied)) = told.kind else { panic!("{told:?}") };
                assert!(applied.otherwise);
            }
        }
        // A first copy that never came.
        let (begin, then) = (desk.snapshot().await, vec![put("a", "2"), put("x", "2")]);
        let (identity, transaction) =
            (Some(desk.identity(begin)), Some(Transaction { then, ..Transaction::default() }));
        for again in [true, false] {
            let request = CommitRequest { identity, transaction: transaction.clone(), again };
            let Some(reply::Body::Commit(told)) = desk.ask(1, request::Body::Commit(request)).await else {
                panic!("it is known")
            };
            assert!(matches!(told.kind, Some(outcome::Kind::Ended(_))), "{told:?}");
        }
        assert_eq!(desk.get("x", 0).await, Some(Some("1".into())));
    });
}

/// A coordinator that was killed after so many steps of a transaction that puts "new" into `a`, `j` and `z`,
/// of which the last decides.
async fn coordinate(world: &World, identity: Identity, steps: usize) {
    let mut above = 0;
    for name in ["a", "j"].into_iter().take(steps) {
        above = above.max(prepare(world, identity, name, "z").await);
    }
    if steps > 2 {
        let committed_at = decide(world, identity, "z", &["a", "j"], above).await;
        if steps > 3 {
            take(world, "a", identity, step::Kind::Resolve(Resolve { committed_at })).await;
        }
    }
}

fn has_locks(world: &World) -> bool {
    (1..=3).map(ShardId).any(|shard| {
        let leader = world.leader_of(shard).and_then(|leader| world.replica(leader, shard));
        leader.is_none_or(|replica| replica.store.has_locks())
    })
}

#[test]
fn what_the_dead_have_locked_is_free_soon_and_the_same_everywhere() {
    for_seeds("what_the_dead_have_locked_is_free_soon_and_the_same_everywhere", 1..=2, |world| async move {
        let client = world.whole(3).await;
        let desk = WireClient::new(&world, "desk");
        for (steps, is_met) in (1..=4).flat_map(|steps| [(steps, false), (steps, true)]) {
            for name in ["a", "j", "z"] {
                client.put(name.as_bytes(), "old").await.unwrap();
            }
            let identity = desk.identity(desk.snapshot().await);
            let begin = Instant::now();
            coordinate(&world, identity, steps).await;
            let expected = if steps > 2 { "new" } else { "old" };
            if is_met {
                let at = Instant::now();
                for name in ["a", "j", "z"] {
                    let found = client.get(name.as_bytes()).await.unwrap().unwrap().value;
                    assert_eq!(found, expected, "{name} after {steps} steps");
                }
                assert!(at.elapsed() < Duration::from_secs(1), "who reads does not wait");
                client.put(b"a", expected).await.unwrap();
            }
            world.until("all is free", FREE_WITHIN, || async { !has_locks(&world) }).await;
            assert!(begin.elapsed() < FREE_WITHIN, "{steps}: {:?}", begin.elapsed());
            let transaction = Some(TxnId::of(&identity).to_wire());
            let asked = OutcomeRequest { transaction, home: key("z").to_bytes(), why: false };
            let told = desk.ask(1, request::Body::Outcome(asked)).await;
            let Some(reply::Body::Outcome(told)) = told else { panic!("{told:?}") };
            let is_committed = told.state() == OutcomeState::OutcomeCommitted;
            assert_eq!(is_committed, steps > 2, "{told:?}");
            for name in ["a", "j", "z"] {
                let found = client.get(name.as_bytes()).await.unwrap().unwrap();
                assert_eq!(found.value, expected, "{name} after {steps} steps");
                let is_its = !is_committed || name == "a" && is_met;
                assert!(is_its || found.stamp == Timestamp(told.committed_at), "{name}: all at one moment");
            }
        }
    });
}

#[test]
fn locks_are_left_alone_as_long_as_heartbeats_come() {
    for_seeds("locks_are_left_alone_as_long_as_heartbeats_come", [1], |world| async move {
        world.whole(3).await;
        let desk = WireClient::new(&world, "desk");
        let identity = desk.identity(desk.snapshot().await);
        coordinate(&world, identity, 2).await;
        let (transaction, home) = (Some(TxnId::of(&identity).to_wire()), key("z").to_bytes());
        for _ in 0..12 {
            sleep(Duration::from_secs(1)).await;
            let heartbeat = Fate { transaction, home: home.clone(), heartbeat: true, ..Fate::default() };
            let told = world
                .machine(1)
                .spawn(|node| async move { node.requests.transactions.tell_outcome(heartbeat).await });
            assert_eq!(told.await.unwrap().unwrap().state(), OutcomeState::OutcomeUndecided);
        }
        world.until("all is free", FREE_WITHIN, || async { !has_locks(&world) }).await;
    });
}

#[test]
fn a_large_commit_may_take_longer_than_a_small_one() {
    for_seeds("a_large_commit_may_take_longer_than_a_small_one", [1], |world| async move {
        let names = ["a", "b", "c", "d", "e", "f", "g"];
        let client = world.whole_split_at(3, names[1..].iter().map(|name| (*name).into()).collect()).await;
        world.configure(&client, "balance_leaders", "0").await;
        let (desk, far, near, coordinator) = (WireClient::new(&world, "desk"), 0, 1, 2);
        for (value_bytes, is_large) in [(1, false), (90_000, true)] {
            for shard in (0..=names.len() as u64).map(ShardId) {
                world.lead(shard, if shard == ShardId(2) { far } else { near }).await;
            }
            let identity = Some(desk.identity(desk.snapshot().await));
            let then = names.map(|name| put(name, &"x".repeat(value_bytes))).to_vec();
            let transaction = Some(Transaction { then, ..Transaction::default() });
            let commit = request::Body::Commit(CommitRequest { identity, transaction, again: false });
            // One part waits, while the others are locked for longer than those of the silent are left alone.
            world.part(coordinator, far, true);
            let mend = async {
                sleep(Duration::from_millis(LOCK_LIMIT_MS + 2_000)).await;
                world.part(coordinator, far, false);
            };
            let (told, ()) = tokio::join!(desk.ask(coordinator, commit), mend);
            let Some(reply::Body::Commit(outcome)) = told else { panic!("{told:?}") };
            assert_eq!(is_applied(&outcome), is_large, "{outcome:?}");
        }
    });
}

/// The home forgets a commit some day after it has heard that no lock is left: a lock that is would count as aborted then.
#[test]
fn a_resolve_by_an_old_map_does_not_count_for_the_other_half_of_a_split() {
    for_seeds(
        "a_resolve_by_an_old_map_does_not_count_for_the_other_half_of_a_split",
        [1],
        |world| async move {
            let client = world.whole(4).await;
            world.configure(&client, "balance_leaders", "0").await;
            let has = |n: &usize, shard| world.replica(*n, shard).is_some();
            let meta = world.wait_for_leader(ShardId::META).await;
            let shards = [(ShardId(1), "c"), (ShardId(2), "m"), (ShardId(3), "x")];
            let lacking = |(shard, name)| Some((shard, name, (0..4).find(|n| *n != meta && !has(n, shard))?));
            let (split, locked, behind) = shards.into_iter().find_map(lacking).expect("shards are spread");
            let (home, first) =
                shards.into_iter().find(|(shard, _)| has(&behind, *shard)).expect("it has one");
            world.lead(home, behind).await;
            world.lead(split, (0..4).find(|n| *n != meta && has(n, split)).expect("there are three")).await;

            let desk = WireClient::new(&world, "desk");
            let identity = desk.identity(desk.snapshot().await);
            let above = prepare(&world, identity, locked, first).await;
            decide(&world, identity, first, &[locked], above).await;
            world.part(behind, meta, true);
            let wish = ShardSplit { shard: split.0, at: key(locked).to_bytes() };
            client.admin(admin_request::Body::ShardSplit(wish)).await.unwrap();

            sleep(2 * FREE_WITHIN).await;
            let holder = |n| world.machine(n).node().view.now().map.shard_of(&key(locked)).unwrap().id;
            assert!(holder(meta) != split && holder(behind) == split, "one map is old");
            let is_open =
                || world.replica(behind, home).unwrap().store.whole_state(|state| state.txns.has_open());
            assert!(is_open(), "it has not reached the shard that has the key");
            world.part(behind, meta, false);
            world.until("the home knows that all is free", 2 * FREE_WITHIN, || async { !is_open() }).await;
            assert_eq!(desk.get(locked, 0).await, Some(Some("new".into())));
        },
    );
}

#[test]
fn people_are_told_why_a_transaction_is_not_committed() {
    for_seeds("people_are_told_why_a_transaction_is_not_committed", [1], |world| async move {
        let client = world.whole(3).await;
        let desk = Rc::new(WireClient::new(&world, "desk"));
        let why = async |identity: Identity, home: &str| {
            let (transaction, home) = (Some(TxnId::of(&identity).to_wire()), key(home).to_bytes());
            let asked = OutcomeRequest { transaction, home, why: true };
            match desk.ask(1, request::Body::Outcome(asked)).await {
                Some(reply::Body::Outcome(told)) => told.sentences.join(" "),
                other => panic!("{other:?}"),
            }
        };
        let assert_told = |told: &str, parts: &[&str]| {
            assert!(parts.iter().all(|part| told.contains(part)), "{parts:?} is not all in: {told}");
        };
        // Its coordinator has died, and another one waits for what it holds.
        let dead = desk.identity(desk.snapshot().await);
        coordinate(&world, dead, 2).await;
        let told = why(dead, "z").await;
        assert_told(
            &told,
            &["Nobody carries it out any more", "It has locked a in s1", "It has locked j in s2"],
        );
        let waiting = desk.identity(desk.snapshot().await);
        let other = desk.clone();
        let asked = tokio::task::spawn_local(async move {
            let transaction = Some(Transaction { then: vec![put("a", "2")], ..Transaction::default() });
            let request = CommitRequest { identity: Some(waiting), transaction, again: false };
            other.ask(0, request::Body::Commit(request)).await
        });
        sleep(Duration::from_millis(300)).await;
        assert_told(&why(waiting, "a").await, &["carries it out", "It waits for a, which another one holds"]);
        let Some(reply::Body::Commit(refused)) = asked.await.unwrap() else { panic!("it is answered") };
        assert!(matches!(refused.kind, Some(outcome::Kind::Conflict(_))), "{refused:?}");
        assert_told(&why(waiting, "a").await, &["another transaction was at a first"]);
        let mut old = Vec::new();
        for n in 0..3 {
            let status = client.node_status(world.machine(n).id()).await.unwrap();
            old.extend(
                status.nodes.into_iter().filter_map(|own| own.transactions).flat_map(|told| told.old_locks),
            );
        }
        assert!(old.len() >= 2 && old.iter().all(|lock| lock.held_ms > 1_000), "{old:?}");
        world.until("all is free", FREE_WITHIN, || async { !has_locks(&world) }).await;
        assert_told(&why(dead, "z").await, &["was aborted", "had not been heard for 4 s"]);

        let (begin, late) = (desk.snapshot().await, desk.identity(1));
        client.put(b"a", "3").await.unwrap();
        let (relies_on, then) = (vec![unchanged("a")], vec![put("z", "late")]);
        let transaction = Some(Transaction { snapshot: begin, relies_on, then, ..Transaction::default() });
        let late = Identity { first_seen: begin, ..late };
        let request = CommitRequest { identity: Some(late), transaction, again: false };
        desk.ask(2, request::Body::Commit(request)).await;
        assert_told(&why(late, "z").await, &["was aborted", "a had changed since it was read"]);
    });
}

#[test]
fn there_are_none_before_the_version_allows_it() {
    for_seeds("there_are_none_before_the_version_allows_it", [1], |world| async move {
        world.supports.set(VersionRange::FIRST);
        world.whole(3).await;
        let desk = WireClient::new(&world, "desk");
        let commit = CommitRequest { identity: Some(desk.identity(1)), ..CommitRequest::default() };
        for body in [request::Body::Fresh(FreshRequest::default()), request::Body::Commit(commit)] {
            let Some(reply::Body::Failure(why)) = desk.ask(0, body).await else { panic!("it is refused") };
            assert_eq!(why.code(), FailureCode::FailureNotYet, "{}", why.message);
        }
    });
}

#[test]
fn what_no_transaction_may_be_is_refused_and_changes_nothing() {
    for_seeds("what_no_transaction_may_be_is_refused_and_changes_nothing", [1], |world| async move {
        world.alone().await;
        let desk = WireClient::new(&world, "desk");
        let begin = desk.snapshot().await;
        let then = vec![put("a", "1")];
        let whole = Transaction { then: then.clone(), ..Transaction::default() };
        let system = Transaction { then: vec![put("_/a", "1")], ..Transaction::default() };
        let changing = Transaction { conditions: then.clone(), ..whole.clone() };
        let twice = Transaction { then: [then.clone(), then].concat(), ..Transaction::default() };
        let many = Transaction { relies_on: vec![unchanged("b"); KEYS_MAX], ..whole.clone() };
        let large = Transaction { then: vec![put("a", &"x".repeat(BYTES_MAX))], ..Transaction::default() };
        let refused = [
            (begin, system, FailureCode::FailureForbidden),
            (begin, changing, FailureCode::FailureInvalid),
            (begin, twice, FailureCode::FailureInvalid),
            (begin, many, FailureCode::FailureTooLarge),
            (begin, large, FailureCode::FailureTooLarge),
            (u64::MAX, whole, FailureCode::FailureInvalid),
        ];
        for (n, (begin, transaction, code)) in refused.into_iter().enumerate() {
            let (identity, transaction) = (Some(desk.identity(begin)), Some(transaction));
            let commit = CommitRequest { identity, transaction, again: false };
            let told = desk.ask(0, request::Body::Commit(commit)).await;
            let Some(reply::Body::Failure(why)) = told else { panic!("{n}: {told:?}") };
            assert_eq!(why.code(), code, "{n}: {}", why.message);
        }
        assert_eq!(desk.get("a", 0).await, Some(None));
    });
}

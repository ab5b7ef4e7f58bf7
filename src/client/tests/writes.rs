//! Tests of writes: a write is applied once however often it is sent, and is never reported as failed while
//! in doubt.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::NodeId;
use nodenomad_model::reason::{NO_QUORUM, fill};
use nodenomad_model::wire::Refusal;
use nodenomad_net::wire::{Failure, FailureCode, Leader, MapReply, admin_request, reply, request};
use tokio::time::Instant;

use super::fake::{FakeCluster, Fault, failure, identities, nodes, refused};
use super::network::MemberState;
use crate::request::session::IN_FLIGHT_MAX;
use crate::{Cas, Client, Error, ErrorOutcome, Expected, PutOptions};

#[tokio::test(start_paused = true)]
async fn lost_response_is_retried_and_applied_once() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.faults(vec![Fault::LoseResponse, Fault::LoseRequest, Fault::LoseResponse]);
    assert_eq!(client.incr(b"n", 5).await.unwrap(), 5);
    let identities = identities(&fake.take_requests());
    assert!(identities.len() >= 4);
    assert!(identities.iter().all(|identity| *identity == identities[0]), "{identities:?}");
    assert_eq!(fake.value("n").as_deref(), Some("5"));
}

#[tokio::test(start_paused = true)]
async fn counter_is_exact_despite_random_message_loss() {
    let fake = FakeCluster::new(&["c"]);
    let client = fake.client().await;
    let mut n = 0u64;
    fake.rule(move |_, _| {
        n += 1;
        match n * 2_654_435_761 % 97 % 7 {
            0 => Some(Fault::LoseRequest),
            1 => Some(Fault::LoseResponse),
            2 => Some(Fault::ExecuteAndFail(failure(FailureCode::FailureUnknown))),
            3 => Some(Fault::Fail(failure(FailureCode::FailureBusy))),
            _ => None,
        }
    });
    let results = join_all((0..200).map(|n| {
        let client = client.clone();
        async move { client.incr(if n % 2 == 0 { b"a" } else { b"d" }, 1).await }
    }));
    let results = results.await;
    let done = results.iter().filter(|result| result.is_ok()).count() as i64;
    let unknown = results
        .iter()
        .filter(|result| matches!(result, Err(error) if error.outcome() == ErrorOutcome::Unknown))
        .count() as i64;
    let sum: i64 = ["a", "d"].iter().map(|key| fake.value(key).unwrap().parse::<i64>().unwrap()).sum();
    assert!(done > 100, "{done} done");
    assert!((done..=done + unknown).contains(&sum), "{done} done, {unknown} unknown, {sum} counted");
}

#[tokio::test(start_paused = true)]
async fn leader_is_found_by_redirect_and_by_round_robin() {
    let fake = FakeCluster::new(&[]); // Member 2 leads shard 1.
    let client = fake.client().await;
    client.put(b"k", "1").await.unwrap();
    assert_eq!(nodes(&fake.take_requests()), [NodeId(1), NodeId(2)], "a hint is followed at once");
    client.put(b"k", "2").await.unwrap();
    assert_eq!(nodes(&fake.take_requests()), [NodeId(2)], "the leader is remembered");
    fake.no_hints();
    fake.set_leader(1, 3);
    client.put(b"k", "3").await.unwrap();
    assert_eq!(*nodes(&fake.take_requests()).last().unwrap(), NodeId(3));
}

#[tokio::test(start_paused = true)]
async fn child_shard_is_first_tried_on_the_parents_leader() {
    let fake = FakeCluster::new(&[]); // Member 2 leads shard 1.
    let client = fake.client().await;
    client.put(b"x", "1").await.unwrap();
    fake.split(1, "m");
    fake.no_hints();
    fake.take_requests();
    client.put(b"x", "2").await.unwrap();
    assert_eq!(
        nodes(&fake.take_requests()),
        [NodeId(2), NodeId(2)],
        "the old shard refuses, the new one takes it"
    );
}

/// This includes a suspect member, even if the others respond immediately that they know no leader.
#[tokio::test(start_paused = true)]
async fn every_voter_is_tried_until_the_leader_is_found() {
    for leader in 1..=3 {
        let fake = FakeCluster::new(&[]);
        let client = fake.client().await;
        client.put(b"k", "1").await.unwrap();
        fake.no_hints();
        fake.set_leader(1, leader);
        let mut refused = 0;
        fake.rule(move |node, body| match body {
            request::Body::Write(_) if refused < 5 => {
                refused += 1;
                Some(match node == leader {
                    true => Fault::LoseRequest,
                    false => Fault::Fail(failure(FailureCode::FailureNotLeader)),
                })
            }
            _ => None,
        });
        let put = client.put(b"k", "2").await;
        assert!(put.is_ok(), "{leader} leads: {put:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn redirect_loop_does_not_cause_a_retry_storm() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.rule(|node, body| match body {
        request::Body::Write(_) => {
            let leader_node = 1 + node % 2;
            let failure = failure(FailureCode::FailureNotLeader);
            Some(Fault::Fail(nodenomad_net::wire::Failure { leader_node, ..failure }))
        }
        _ => None,
    });
    let error = client.put(b"k", "1").await.unwrap_err();
    assert!(matches!(error, Error::TimedOut(_)), "{error:?}");
    let asked = fake.take_requests().len();
    assert!((10..100).contains(&asked), "{asked} attempts in 10 s");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_cut_off_costs_no_backoff() {
    let cut_off = || {
        let message = fill(NO_QUORUM, &[&"is isolated"]);
        Fault::Fail(Failure { message, ..failure(FailureCode::FailureNotLeader) })
    };
    let is_delayed = async |faults| {
        let fake = FakeCluster::new(&[]);
        let client = fake.client().await;
        fake.faults(faults);
        let begin = Instant::now();
        client.put(b"k", "v").await.unwrap();
        !begin.elapsed().is_zero()
    };
    assert!(!is_delayed(vec![cut_off()]).await);
    // No member may have a quorum, or an election may be in progress.
    assert!(is_delayed(vec![cut_off(), cut_off()]).await);
    assert!(is_delayed(vec![Fault::Fail(failure(FailureCode::FailureNotLeader))]).await);
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_costs_no_more_than_one_attempt() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "1").await.unwrap();
    fake.network.set(2, MemberState::Silent);
    fake.set_leader(1, 3);
    let begun = Instant::now();
    client.put(b"k", "2").await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
    let begun = Instant::now();
    client.put(b"k", "3").await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn dead_leader_named_by_redirects_is_not_awaited_repeatedly() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "1").await.unwrap();
    fake.network.set(2, MemberState::Silent);
    let begun = Instant::now();
    let election = async {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        fake.set_leader(1, 3);
    };
    let (put, ()) = tokio::join!(client.put(b"k", "2"), election);
    put.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(3_600), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn dead_leader_of_many_shards_costs_one_timeout() {
    let fake = FakeCluster::new(&["m"]);
    [1, 2].into_iter().for_each(|shard| fake.set_leader(shard, 2));
    let client = fake.client().await;
    for key in ["a", "z"] {
        client.put(key.as_bytes(), "1").await.unwrap();
    }
    fake.network.set(2, MemberState::Silent);
    [1, 2].into_iter().for_each(|shard| fake.set_leader(shard, 3));
    client.put(b"a", "2").await.unwrap();
    let begun = Instant::now();
    client.put(b"z", "2").await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn unsent_write_is_reported_as_failed() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    (1..=3).for_each(|node| fake.network.set(node, MemberState::Down));
    tokio::time::sleep(Duration::from_millis(1)).await; // Let the client notice that the connections have closed.
    let begun = Instant::now();
    let error = client.put(b"k", "1").await.unwrap_err();
    assert!(matches!(error, Error::Unreachable(_)) && error.retryable(), "{error:?}");
    assert_eq!((error.outcome(), error.exit_code()), (ErrorOutcome::Failed, 3));
    let took = begun.elapsed();
    assert!((Duration::from_secs(9)..Duration::from_millis(10_100)).contains(&took), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn definite_failures_until_the_deadline_are_reported_as_failed() {
    for code in [FailureCode::FailureBusy, FailureCode::FailureTimeout, FailureCode::FailureNotLeader] {
        let fake = FakeCluster::new(&[]);
        let client = fake.client().await;
        fake.rule(move |_, body| match body {
            request::Body::Write(_) => Some(Fault::Fail(failure(code))),
            _ => None,
        });
        let error = client.put(b"k", "1").await.unwrap_err();
        assert!(matches!(error, Error::TimedOut(_)), "{error:?}");
        assert_eq!(error.outcome(), ErrorOutcome::Failed);
    }
}

#[tokio::test(start_paused = true)]
async fn one_attempt_in_doubt_makes_all_later_failures_unknown() {
    for doubt in [Fault::LoseRequest, Fault::Hang, Fault::Fail(failure(FailureCode::FailureUnknown))] {
        for code in [FailureCode::FailureTimeout, FailureCode::FailureForbidden, FailureCode::FailureInvalid]
        {
            let fake = FakeCluster::new(&[]);
            let client = fake.client().await;
            let mut doubt = Some(match &doubt {
                Fault::LoseRequest => Fault::LoseRequest,
                Fault::Hang => Fault::Hang,
                _ => Fault::Fail(failure(FailureCode::FailureUnknown)),
            });
            fake.rule(move |_, body| match body {
                request::Body::Write(_) => Some(doubt.take().unwrap_or(Fault::Fail(failure(code)))),
                _ => None,
            });
            let error = client.put(b"k", "1").await.unwrap_err();
            assert_eq!((error.outcome(), error.exit_code()), (ErrorOutcome::Unknown, 6), "{error:?}");
            assert!(!error.retryable());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_condition_stays_failed_when_a_delayed_attempt_arrives() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "there").await.unwrap();
    fake.faults(vec![Fault::Late]);
    // The first attempt is delayed in the network, and the second attempt is evaluated.
    let failed = client.cas(b"k", Expected::Absent, "mine").await.unwrap();
    assert!(matches!(&failed, Cas::Failed { found: Some(found) } if found.value == "there"), "{failed:?}");
    // The condition becomes true, and then the delayed attempt arrives. The shard must return the stored
    // outcome.
    let other = Client::connect(fake.options(&[2])).await.unwrap();
    other.delete(b"k").await.unwrap();
    fake.execute_delayed();
    assert_eq!(fake.value("k"), None);
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_successful_cas_returns_the_stored_outcome() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.faults(vec![Fault::LoseResponse]);
    let done = client.cas(b"k", Expected::Absent, "mine").await.unwrap();
    assert!(matches!(done, Cas::Done { .. }), "a second evaluation would fail: {done:?}");
    match client.cas(b"k", Expected::Value("yours".into()), "x").await.unwrap() {
        Cas::Failed { found: Some(found) } => assert_eq!(found.value, "mine"),
        other => panic!("{other:?}"),
    }
    let Cas::Done { stamp } = done else { unreachable!() };
    assert!(matches!(client.cas(b"k", Expected::Stamp(stamp), "x").await.unwrap(), Cas::Done { .. }));
    assert!(matches!(client.cas(b"no", Expected::Present, "x").await.unwrap(), Cas::Failed { found: None }));
    assert!(client.delete(b"k").await.unwrap() && !client.delete(b"k").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn delayed_attempt_after_the_response_has_no_effect() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.faults(vec![Fault::Late]);
    assert_eq!(client.incr(b"n", 1).await.unwrap(), 1);
    fake.execute_delayed();
    assert_eq!(fake.value("n").as_deref(), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn evicted_client_takes_a_new_identity_if_not_in_doubt() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "0").await.unwrap();
    fake.evict_clients();
    fake.take_requests();
    client.put(b"k", "1").await.unwrap();
    let identities = identities(&fake.take_requests());
    assert_eq!(identities.len(), 2);
    assert!(identities[1].sequence > identities[0].sequence);
    assert!(identities[1].first_seen > identities[0].first_seen);
}

#[tokio::test(start_paused = true)]
async fn evicted_client_in_doubt_reports_unknown() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "0").await.unwrap();
    fake.faults(vec![Fault::LoseResponse, refused(Refusal::Forgotten)]);
    let error = client.incr(b"n", 1).await.unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error:?}");
    assert_eq!(fake.value("n").as_deref(), Some("1"), "the increment was applied");
}

#[tokio::test(start_paused = true)]
async fn lowest_awaited_advances_only_past_completed_writes() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "0").await.unwrap();
    fake.take_requests();
    fake.faults(vec![Fault::Slow(1_000)]);
    let slow = client.put(b"slow", "1");
    let quick = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        client.put(b"a", "1").await.unwrap();
        client.put(b"b", "1").await
    };
    let (slow, quick) = tokio::join!(slow, quick);
    slow.unwrap();
    quick.unwrap();
    client.put(b"c", "1").await.unwrap();
    let carried: Vec<_> = identities(&fake.take_requests())
        .iter()
        .map(|identity| (identity.sequence, identity.lowest_awaited))
        .collect();
    assert_eq!(carried, [(2, 2), (3, 2), (4, 2), (5, 5)]);
}

#[tokio::test(start_paused = true)]
async fn writes_in_progress_are_bounded() {
    let fake = FakeCluster::new(&["k1", "k2"]);
    let client = fake.client().await;
    for key in ["k0", "k1", "k2"] {
        client.put(key.as_bytes(), "0").await.unwrap();
    }
    fake.take_requests();
    fake.rule(|_, _| Some(Fault::Slow(1_000)));
    let writes = join_all((0..IN_FLIGHT_MAX + 500).map(|n| {
        let client = client.clone();
        // A conditional write shares no request.
        async move { client.cas(format!("k0/{n}").as_bytes(), Expected::Absent, "v").await }
    }));
    let observe = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (at_once, begin) = (fake.take_requests().len(), tokio::time::Instant::now());
        client.put(b"k1", "v").await.unwrap();
        assert!(begin.elapsed() < Duration::from_millis(1_600), "another shard's write gets the next turn");
        at_once
    };
    let (results, at_once) = tokio::join!(writes, observe);
    let member_reads = nodenomad_net::rpc::ServeLimits::for_class(nodenomad_net::transport::Class::Client);
    assert_eq!(at_once, member_reads.calls_in_flight, "a member would not read more from one connection");
    assert!(results.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn split_during_a_write_in_doubt_loses_and_duplicates_nothing() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.incr(b"x", 1).await.unwrap();
    let splitter = Arc::clone(&fake);
    let (done, mut split) = tokio::sync::oneshot::channel::<()>();
    let mut done = Some(done);
    fake.rule(move |_, body| match body {
        request::Body::Write(_) => done.take().map(|done| {
            drop(done);
            Fault::LoseResponse
        }),
        _ => None,
    });
    let write = client.incr(b"x", 1);
    let split = async {
        let _ = (&mut split).await;
        splitter.split(1, "m");
    };
    let (sum, ()) = tokio::join!(write, split);
    assert_eq!(sum.unwrap(), 2);
    assert_eq!(fake.value("x").as_deref(), Some("2"));
}

#[tokio::test(start_paused = true)]
async fn newer_epoch_is_learned_from_the_shard() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "0").await.unwrap();
    fake.freeze_map(u32::MAX);
    fake.set_replicas(1, &[2, 3]);
    let begun = Instant::now();
    client.put(b"k", "1").await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(100));
    fake.take_requests();
    client.put(b"k", "2").await.unwrap();
    assert_eq!(fake.take_requests().len(), 1, "the epoch is remembered");
}

#[tokio::test(start_paused = true)]
async fn a_server_timestamp_is_taken_after_idling() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    client.put(b"k", "0").await.unwrap();
    fake.take_map_request_count();
    client.put(b"k", "1").await.unwrap();
    assert_eq!(fake.take_map_request_count(), 0);
    tokio::time::sleep(Duration::from_secs(31)).await;
    client.put(b"k", "2").await.unwrap();
    assert_eq!(fake.take_map_request_count(), 1);
    assert!(client.seen() > Timestamp::ZERO);
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_rejected_before_sending() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let zero = PutOptions { ttl: Some(Duration::ZERO), condition: None };
    for error in [
        client.put(b"", "v").await.unwrap_err(),
        client.put(&[b'k'; 5_000], "v").await.unwrap_err(),
        client.put(b"k", vec![0; (16 << 20) + 1]).await.unwrap_err(),
        client.put_with(b"k", "v", &zero).await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::Invalid(_)) && error.exit_code() == 2, "{error:?}");
    }
    assert_eq!(fake.take_requests().len(), 0);
    client.put(b"word", "no number").await.unwrap();
    assert!(matches!(client.incr(b"word", 1).await.unwrap_err(), Error::Invalid(_)));
}

#[tokio::test(start_paused = true)]
async fn admin_request_is_not_retried_after_it_may_have_arrived() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let config_set = || {
        admin_request::Body::ConfigSet(nodenomad_net::wire::ConfigSet {
            name: "reads.lease".to_owned(),
            value: "on".to_owned(),
            ..Default::default()
        })
    };
    fake.faults(vec![Fault::Fail(failure(FailureCode::FailureBusy))]);
    client.admin(config_set()).await.unwrap();
    assert_eq!(fake.take_requests().len(), 2, "busy changed nothing");
    fake.faults(vec![Fault::LoseResponse]);
    assert!(matches!(client.admin(config_set()).await.unwrap_err(), Error::Unknown(_)));
    assert_eq!(fake.take_requests().len(), 1);
    fake.faults(vec![Fault::Fail(failure(FailureCode::FailureConflict))]);
    let error = client.admin(config_set()).await.unwrap_err();
    assert!(matches!(error, Error::Conflict(_)) && error.exit_code() == 5 && error.retryable());
    fake.faults(vec![Fault::Fail(failure(FailureCode::FailureNotFound))]);
    assert!(matches!(client.admin(config_set()).await.unwrap_err(), Error::NotFound(_)));
}

#[tokio::test(start_paused = true)]
async fn a_write_is_resent_only_without_progress() {
    for (responds, leads, is_resent) in [(true, true, false), (true, false, true), (false, true, true)] {
        let fake = FakeCluster::new(&[]);
        let client = fake.client().await;
        client.put(b"k", "0").await.unwrap();
        fake.take_requests();
        let mut delay = Some(Fault::Slow(8_000));
        fake.rule(move |node, body| match body {
            request::Body::Map(_) if responds => {
                let leaders = Vec::from_iter(leads.then_some(Leader { shard: 1, node }));
                Some(Fault::Respond(Box::new(reply::Body::Map(MapReply { leaders, ..MapReply::default() }))))
            }
            request::Body::Map(_) => Some(Fault::Hang),
            _ => delay.take(),
        });
        let begin = Instant::now();
        client.put(b"k", "1").await.unwrap();
        assert_eq!(fake.take_requests().len() > 1, is_resent);
        assert_eq!(begin.elapsed() < Duration::from_secs(3), is_resent);
    }
}

//! Tests of reads: routing, consistency levels, scans across shards, and member failures.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, TryStreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::transport::Address;
use nodenomad_net::wire::{self as net, FailureCode, reply, request};
use tokio::time::Instant;

use super::fake::{FakeCluster, Fault, failure, key, nodes};
use super::network::{ALL, MemberState};
use crate::request::cluster::{MAP_ATTEMPT_MS, TIMEOUT_DEFAULT_MS};
use crate::{Cause, Client, Consistency, Error, Options, RangeQuery, ReadOptions};

const LETTERS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

async fn populated_client(fake: &std::sync::Arc<FakeCluster>) -> Client {
    let client = fake.client().await;
    for letter in LETTERS {
        client.put(letter.as_bytes(), letter.to_uppercase()).await.unwrap();
    }
    fake.take_requests();
    client
}

async fn names(client: &Client, query: RangeQuery) -> Result<Vec<String>, Error> {
    client.range(query).map_ok(|row| String::from_utf8(row.key.to_vec()).unwrap()).try_collect().await
}

fn all() -> RangeQuery {
    RangeQuery::new(KeyRange::user())
}

#[tokio::test(start_paused = true)]
async fn get_returns_the_value_and_its_timestamp() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    let stamp = client.put(b"k", "v").await.unwrap();
    let value = client.get(b"k").await.unwrap().unwrap();
    assert_eq!((value.value.as_ref(), value.stamp, value.expires_at_ms), (&b"v"[..], stamp, None));
    assert_eq!(client.get(b"other").await.unwrap(), None);
    assert!(client.seen() >= stamp);
}

#[tokio::test(start_paused = true)]
async fn several_keys_are_read_in_one_request() {
    let fake = FakeCluster::new(&["e", "i"]);
    let client = populated_client(&fake).await;
    let wanted = ["k", "a", "nothing", "e", "a", "b", "c", "d", "l"].map(key);
    let found = client.snapshot(client.seen()).get_many(&wanted).await.unwrap();
    for key in wanted {
        let value = found[&key].as_ref().map(|found| found.value.value.clone());
        assert_eq!(value, (key.name() != b"nothing").then(|| key.name().to_ascii_uppercase().into()));
    }
    assert_eq!(fake.take_requests().len(), 4, "three at a time: 4, 1 and 3 keys of three shards");
}

#[tokio::test(start_paused = true)]
async fn range_scan_crosses_shards_in_both_directions() {
    let fake = FakeCluster::new(&["e", "i"]);
    let client = populated_client(&fake).await;
    assert_eq!(names(&client, all()).await.unwrap(), LETTERS);
    assert!(fake.take_requests().len() >= 6, "pages of three rows, three shards");
    let mut backwards = names(&client, RangeQuery { reverse: true, ..all() }).await.unwrap();
    backwards.reverse();
    assert_eq!(backwards, LETTERS);
}

#[tokio::test(start_paused = true)]
async fn range_scan_respects_its_bounds_and_limit() {
    let fake = FakeCluster::new(&["e", "i"]);
    let client = populated_client(&fake).await;
    let range = KeyRange::new(key("c"), Some(key("k")));
    for limit in 0..10u64 {
        let query = RangeQuery { limit: Some(limit), ..RangeQuery::new(range.clone()) };
        let forward = names(&client, query.clone()).await.unwrap();
        assert_eq!(forward, LETTERS[2..10].iter().take(limit as usize).copied().collect::<Vec<_>>());
        let backward = names(&client, RangeQuery { reverse: true, ..query }).await.unwrap();
        assert_eq!(backward, LETTERS[2..10].iter().rev().take(limit as usize).copied().collect::<Vec<_>>());
    }
    let empty = RangeQuery::new(KeyRange::new(key("k"), Some(key("c"))));
    assert_eq!(names(&client, empty).await.unwrap(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn range_scan_survives_a_concurrent_split() {
    for reverse in [false, true] {
        let fake = FakeCluster::new(&[]);
        let client = populated_client(&fake).await;
        let mut stream = client.range(RangeQuery { reverse, ..all() });
        let mut seen = vec![stream.next().await.unwrap().unwrap().key];
        fake.split(1, "f");
        while let Some(row) = stream.next().await {
            seen.push(row.unwrap().key);
        }
        if reverse {
            seen.reverse();
        }
        assert_eq!(seen, LETTERS);
    }
}

#[tokio::test(start_paused = true)]
async fn every_page_request_carries_the_read_timestamp() {
    let fake = FakeCluster::new(&["e", "i"]);
    let client = populated_client(&fake).await;
    let options = ReadOptions { at: Some(Timestamp(77)), ..ReadOptions::default() };
    names(&client, RangeQuery { options, ..all() }).await.unwrap();
    for (_, request) in fake.take_requests() {
        let Some(request::Body::Range(range)) = request.body else { panic!("{request:?}") };
        assert_eq!(range.options.unwrap().at, 77);
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_pages_end_the_stream() {
    let row = |name: &str| net::Row { key: key(name).to_bytes(), ..Default::default() };
    let bad = [
        net::RangeReply { rows: vec![row("b"), row("a")], ..Default::default() },
        net::RangeReply { rows: vec![row("z")], ..Default::default() },
        net::RangeReply { rows: vec![row("a"), row("b"), row("c")], ..Default::default() },
        net::RangeReply { next: key("a").to_bytes(), ..Default::default() },
        net::RangeReply { next: key("z").to_bytes(), ..Default::default() },
        net::RangeReply { next: vec![0x77].into(), ..Default::default() },
    ];
    for page in bad {
        let fake = FakeCluster::new(&[]);
        let client = fake.client().await;
        fake.faults(vec![Fault::Respond(Box::new(reply::Body::Range(page)))]);
        let range = KeyRange::new(key("a"), Some(key("m")));
        let query = RangeQuery { limit: Some(2), ..RangeQuery::new(range) };
        let error = names(&client, query).await.unwrap_err();
        assert!(matches!(error, Error::Internal(Cause::Garbled { .. })), "{error:?}");
        assert_eq!(error.exit_code(), 70);
    }
}

#[tokio::test(start_paused = true)]
async fn weak_reads_use_the_nearest_member_and_session_reads_send_their_timestamp() {
    let fake = FakeCluster::new(&[]); // Member 2 is the leader, and the client connected through member 1.
    let client = populated_client(&fake).await;
    let stale = ReadOptions { consistency: Consistency::Stale, at: None };
    client.get_with(b"a", &stale).await.unwrap();
    assert_eq!(nodes(&fake.take_requests()), [NodeId(1)]);
    let session = ReadOptions { consistency: Consistency::Session, at: None };
    let seen = client.seen();
    client.get_with(b"a", &session).await.unwrap();
    let asked = fake.take_requests();
    let Some(request::Body::Get(get)) = &asked[0].1.body else { panic!() };
    assert_eq!(get.options.unwrap().seen, seen.0);
    // The nearest member no longer has a replica, so the others serve reads in turn.
    fake.set_replicas(1, &[2, 3]);
    client.refresh().await.unwrap();
    for _ in 0..4 {
        client.get_with(b"a", &stale).await.unwrap();
    }
    let mut nodes = nodes(&fake.take_requests());
    nodes.retain(|node| *node != NodeId(1));
    assert_eq!(nodes.len(), 4);
    assert!(nodes.contains(&NodeId(2)) && nodes.contains(&NodeId(3)));
}

#[tokio::test(start_paused = true)]
async fn endpoint_name_resolves_to_all_its_members() {
    let fake = FakeCluster::new(&[]);
    // Member 1 accepts connections but never responds.
    fake.rule(|node, _| (node == 1).then_some(Fault::Hang));
    let options = Options { endpoints: vec![Address(ALL.to_owned())], ..fake.options(&[]) };
    let begin = Instant::now();
    Client::connect(options).await.unwrap();
    assert!(begin.elapsed() < Duration::from_millis(MAP_ATTEMPT_MS), "{:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn lost_reads_are_retried() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    fake.faults(vec![Fault::LoseRequest, Fault::LoseResponse, Fault::Hang]);
    assert_eq!(client.get(b"a").await.unwrap().unwrap().value, "A");
}

#[tokio::test(start_paused = true)]
async fn read_failures_map_to_distinct_exit_codes() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    let cases = [
        (FailureCode::FailureTooOld, 1),
        (FailureCode::FailureInvalid, 2),
        (FailureCode::FailureForbidden, 4),
        (FailureCode::FailureInternal, 7),
    ];
    for (code, exit) in cases {
        fake.faults(vec![Fault::LoseRequest, Fault::Fail(failure(code))]);
        let error = client.get(b"a").await.unwrap_err();
        assert_eq!(error.exit_code(), exit, "{error:?}");
        assert_eq!(error.outcome(), crate::ErrorOutcome::Failed, "a read changes nothing");
    }
}

#[tokio::test(start_paused = true)]
async fn client_survives_the_failure_of_its_endpoint() {
    let fake = FakeCluster::new(&["e", "i"]);
    let client = populated_client(&fake).await;
    fake.network.set(1, MemberState::Down);
    fake.set_leader(3, 2);
    fake.set_replicas(3, &[2, 3]);
    assert_eq!(names(&client, all()).await.unwrap(), LETTERS);
    assert_eq!(client.members().len(), 3);
    fake.network.set(1, MemberState::Up);
    fake.set_leader(3, 1);
    fake.set_replicas(3, &[1, 2, 3]);
    assert_eq!(names(&client, all()).await.unwrap(), LETTERS);
}

#[tokio::test(start_paused = true)]
async fn one_reachable_endpoint_suffices_and_none_is_an_error() {
    let fake = FakeCluster::new(&[]);
    fake.network.set(1, MemberState::Down);
    fake.network.set(2, MemberState::Silent);
    Client::connect(fake.options(&[1, 2, 3])).await.unwrap();
    let error = Client::connect(fake.options(&[1, 2])).await.err().unwrap();
    assert!(matches!(error, Error::Unreachable(_)) && error.exit_code() == 3, "{error:?}");
    assert!(matches!(Client::connect(fake.options(&[])).await.err(), Some(Error::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn cluster_below_the_supported_versions_is_refused_without_retries() {
    for cluster_version in [0, 4] {
        let fake = FakeCluster::new(&[]);
        fake.rule(move |_, _| {
            let map =
                net::MapReply { cluster_id: "old".to_owned(), cluster_version, ..net::MapReply::default() };
            Some(Fault::Respond(Box::new(reply::Body::Map(map))))
        });
        let begin = Instant::now();
        let error = Client::connect(fake.options(&[1, 2])).await.err().unwrap();
        assert!(matches!(error, Error::Invalid(Cause::OldCluster { .. })), "{error:?}");
        assert!(begin.elapsed() < Duration::from_millis(MAP_ATTEMPT_MS), "{:?}", begin.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn moved_shard_is_found_with_a_shared_map_fetch() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    fake.set_leader(1, 3);
    fake.set_replicas(1, &[3]);
    fake.take_map_request_count();
    let gets = futures_util::future::join_all((0..50).map(|_| client.get(b"a"))).await;
    assert!(gets.iter().all(Result::is_ok));
    let maps = fake.take_map_request_count();
    assert!((1..=3).contains(&maps), "{maps} fetches for 50 reads");
    assert_eq!(client.map().shard(ShardId(1)).unwrap().replicas.len(), 1);
    assert_eq!(client.leader(ShardId(1)), Some(NodeId(3)));
}

#[tokio::test(start_paused = true)]
async fn an_old_map_never_replaces_a_newer_one() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    fake.freeze_map(2);
    fake.split(1, "f");
    let version = client.map().version;
    assert_eq!(client.get(b"k").await.unwrap().unwrap().value, "K");
    assert!(client.map().version > version);
    fake.serve_frozen_map(1);
    assert!(client.refresh().await.unwrap().version > version);
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_member_share_a_connection() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    let before = fake.network.connects();
    let gets = futures_util::future::join_all((0..100).map(|_| client.get(b"a"))).await;
    assert!(gets.iter().all(Result::is_ok));
    assert_eq!(fake.network.connects(), before);
    assert!(before <= 3);
}

#[tokio::test(start_paused = true)]
async fn shared_gets_wait_for_no_timer_and_no_response() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    fake.rule(|_, _| Some(Fault::Slow(10)));
    let mut durations = Vec::new();
    // Of ten gets, the last two share a request.
    for (count, requests) in [(1, 1), (10, 9)] {
        let begin = Instant::now();
        let gets = futures_util::future::join_all((0..count).map(|_| client.get(b"a"))).await;
        assert!(gets.iter().all(Result::is_ok), "{gets:?}");
        assert_eq!(fake.take_requests().len(), requests);
        durations.push(begin.elapsed());
    }
    assert!(durations[1] <= durations[0], "{durations:?}");
}

#[tokio::test(start_paused = true)]
async fn gets_cross_shards_but_not_after_a_failure() {
    let fake = FakeCluster::new(&["d", "g", "j"]);
    let client = populated_client(&fake).await;
    fake.rule(|_, body| {
        let crosses = matches!(body, request::Body::Get(get) if get.more.iter().any(|it| *it != get.key));
        crosses.then(|| Fault::Fail(failure(FailureCode::FailureBusy)))
    });
    // One member leads the shards of both keys.
    let keys = ["a", "j"].repeat(6);
    // Besides eight direct gets, there is one request that fails and four single gets, or one request per shard.
    for requests in [13, 10, 13] {
        let gets = futures_util::future::join_all(keys.iter().map(|it| client.get(it.as_bytes()))).await;
        for (name, found) in keys.iter().zip(gets) {
            assert_eq!(found.unwrap().unwrap().value, name.to_uppercase());
        }
        assert_eq!(fake.take_requests().len(), requests);
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn gets_gather_briefly_behind_two_unanswered_requests() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    fake.rule(|_, _| Some(Fault::Hang));
    let mut in_progress = Vec::new();
    // The third and fourth groups share a request. The last finds that the permits have expired.
    for (count, pause_ms, requests) in [(10, 1, 9), (2, 1, 1), (2, 1, 0), (2, 6, 1), (2, 60, 1), (2, 1, 1)] {
        let mut gets = Box::pin(futures_util::future::join_all((0..count).map(|_| client.get(b"a"))));
        assert!(tokio::time::timeout(Duration::from_millis(pause_ms), &mut gets).await.is_err());
        in_progress.push(gets);
        assert_eq!(fake.take_requests().len(), requests, "group {}", in_progress.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_shared_get_outlives_the_deadline_of_an_older_get() {
    let fake = FakeCluster::new(&[]);
    let client = populated_client(&fake).await;
    let mut older = Box::pin(futures_util::future::join_all((0..10).map(|_| client.get(b"a"))));
    assert!(older.as_mut().now_or_never().is_none());
    // The time passes while no other task runs, so the next get joins the same request.
    let _ = tokio::time::advance(Duration::from_millis(TIMEOUT_DEFAULT_MS)).now_or_never();
    assert_eq!(client.get(b"b").await.unwrap().unwrap().value, "B");
}

#[tokio::test(start_paused = true)]
async fn error_of_a_silent_member_gives_the_whole_wait() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await.with_timeout(Duration::from_secs(3));
    fake.rule(|_, body| matches!(body, request::Body::Status(_)).then_some(Fault::Hang));
    let error = client.node_status(NodeId(3)).await.unwrap_err();
    assert!(matches!(error.cause(), Cause::NoAnswer { waited_ms: 2_990..=3_010, .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_digest_is_not_restarted() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.rule(|_, body| matches!(body, request::Body::Digest(_)).then_some(Fault::Slow(6_000)));
    client.digest(NodeId(3), ShardId(1)).await.unwrap();
    assert_eq!(nodes(&fake.take_requests()), [NodeId(3)]);
}

#[tokio::test(start_paused = true)]
async fn member_requests_go_to_that_member() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.faults(vec![Fault::LoseRequest]);
    client.node_status(NodeId(3)).await.unwrap();
    client.digest(NodeId(3), ShardId(1)).await.unwrap();
    assert_eq!(nodes(&fake.take_requests()), [NodeId(3), NodeId(3), NodeId(3)]);
    client.status().await.unwrap();
    let begun = tokio::time::Instant::now();
    assert!(matches!(client.node_status(NodeId(9)).await.unwrap_err(), Error::NotFound(_)));
    assert!(begun.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_map_fetch_contacts_no_member_after_its_deadline() {
    let fake = FakeCluster::new(&[]);
    let client = fake.client().await;
    fake.rule(|_, _| Some(Fault::Hang));
    let connects = fake.network.connects();
    let deadline = Instant::now() + Duration::from_millis(100);
    assert!(client.0.fetch_map(0, None, deadline).await.is_err());
    assert_eq!(fake.network.connects(), connects);
}

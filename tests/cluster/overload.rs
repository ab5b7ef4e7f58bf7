//! Admission control and backpressure under load.
//!
//! The simulation has no CPU time, so a shard's capacity is fixed in another way: a log entry takes one round trip of
//! 100 ms and holds at most 64 writes. `benches/overload.rs` overloads real processors.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use nodenomad_client::{Client, Error, RangeQuery};
use nodenomad_gateway::{Host, ReadPurpose};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::reason::Reason;
use nodenomad_model::requests::admission::{CONCURRENCY_MIN, SLOT_BYTES};
use nodenomad_model::wire::{Write, outcome};
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::{FailureCode, Request, RequestContext, WriteRequest, reply, request};
use nodenomad_node::serve::WAITING_PAGES_MAX_BYTES;
use nodenomad_simulation::{World, for_seeds, wire_client};
use tokio::task::spawn_local;
use tokio::time::{Instant, interval, sleep};

use crate::slow_requests;
use crate::storage::metric;

const ONE_WAY: Duration = Duration::from_millis(50);
const ENTRY_WRITES: usize = 64;
const SECOND: Duration = Duration::from_secs(1);
const MS: Duration = Duration::from_millis(1);
/// The shard of the keys that begin with a slash.
const SHARD: ShardId = ShardId(1);

/// Ends the capacity limit when dropped.
struct Capacity;

impl Drop for Capacity {
    fn drop(&mut self) {
        disarm();
    }
}

/// Starts three nodes with a fixed capacity. The first leads all shards.
async fn start(world: &World) -> (Client, Capacity) {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::ProposalWrites, ENTRY_WRITES));
    world.net.set_latency(ONE_WAY, ONE_WAY);
    sleep(2 * SECOND).await;
    (client, Capacity)
}

async fn put(client: &Client, n: usize) -> bool {
    client.put(format!("/{}", n % 50).as_bytes(), "v").await.is_ok()
}

/// Starts three nodes on short links, with so much memory that they neither flush nor throttle. The first leads all
/// shards, and logs every slow request.
async fn start_nearby(world: &World) -> Client {
    world.on_new_machine(|machine| machine.memtable_bytes.set(256 << 20));
    world.segment_bytes.set(16 << 20);
    let client = slow_requests::start(world, 100).await;
    world.pin_leaders(&client).await;
    world.net.set_latency(3 * MS, 3 * MS);
    sleep(SECOND).await;
    client
}

/// Puts a value from inside the leader, so that no client slows down. Returns the latency.
async fn put_as(world: &World, user: u64, value_bytes: usize) -> Duration {
    let epoch = world.replica(0, SHARD).unwrap().store.state(|state| state.epoch);
    let operations = vec![wire_client::put("/0", &"v".repeat(value_bytes))];
    let write = Some(Write { operations, epoch, ..Write::default() });
    let body = Some(request::Body::Write(WriteRequest { shard: SHARD.0, write }));
    let request = Request { timeout_ms: 60_000, body, ..Request::default() };
    let context = RequestContext { user, connection: user, ..RequestContext::default() };
    let begin = Instant::now();
    let served = world
        .machine(0)
        .spawn(|node| node.requests.clone().serve_in_process(node.member.node, request, context));
    let reply = served.await.unwrap().body;
    let Some(reply::Body::Write(written)) = &reply else { panic!("{reply:?}") };
    assert!(matches!(written.kind, Some(outcome::Kind::Applied(_))), "{written:?}");
    begin.elapsed()
}

/// The longest latency of sequential puts over `duration`. All must succeed.
async fn slowest_put(client: &Client, duration: Duration) -> Duration {
    let (end, mut slowest) = (Instant::now() + duration, Duration::ZERO);
    while Instant::now() < end {
        let begin = Instant::now();
        client.put(b"/light", "v").await.unwrap();
        slowest = slowest.max(begin.elapsed());
    }
    slowest
}

/// Starts `per_s` puts per second for `duration`, whether or not earlier ones have ended. Returns how many succeeded
/// per second in the second half.
async fn open_loop(client: &Client, per_s: usize, duration: Duration) -> usize {
    open_loop_of(client, per_s, duration, 1).await
}

async fn open_loop_of(client: &Client, per_s: usize, duration: Duration, value_bytes: usize) -> usize {
    let (succeeded, mut ticks) = (Rc::new(Cell::new(0)), interval(SECOND / 100));
    let (total_ticks, mut first_half) = (duration.as_secs() * 100, 0);
    for tick in 0..total_ticks {
        ticks.tick().await;
        if tick == total_ticks / 2 {
            first_half = succeeded.get();
        }
        for n in 0..per_s / 100 {
            let (client, succeeded) = (client.clone(), succeeded.clone());
            spawn_local(async move {
                let key = format!("/{}", n % 50);
                let has_succeeded = client.put(key.as_bytes(), vec![b'v'; value_bytes]).await.is_ok();
                succeeded.set(succeeded.get() + usize::from(has_succeeded));
            });
        }
    }
    (succeeded.get() - first_half) * 2 / duration.as_secs() as usize
}

#[test]
#[ignore = "slow"]
fn ten_times_the_load_keeps_throughput_and_a_light_clients_latency() {
    for_seeds("ten_times_the_load_keeps_throughput_and_a_light_clients_latency", [1], |world| async move {
        let (light, _capacity) = start(&world).await;
        // Both clients are the same user, so only their connections tell them apart.
        let heavy = world.client("whole").await.with_timeout(2 * SECOND);
        assert!(put(&light, 0).await && put(&heavy, 0).await);
        let idle = slowest_put(&light, 2 * SECOND).await;
        let peak = open_loop(&heavy, 700, 4 * SECOND).await;
        assert!((550..700).contains(&peak), "the capacity is about 640 puts per second, not {peak}");
        sleep(2 * SECOND).await;

        let (goodput, loaded) =
            tokio::join!(biased; open_loop(&heavy, 10 * peak, 6 * SECOND), slowest_put(&light, 6 * SECOND));
        println!(
            "{peak} puts/s at the peak and {goodput} overloaded; the light client's {idle:?} became {loaded:?}"
        );
        assert!(goodput >= peak * 8 / 10 && loaded <= 5 * idle);

        sleep(3 * SECOND).await;
        assert_eq!(world.machine(0).node().requests.admission.waiting(), 0);
        assert!(slowest_put(&heavy, SECOND).await <= 2 * idle, "the cluster has recovered");
    });
}

#[test]
fn a_light_caller_skips_the_queue_and_halves_the_running_writes() {
    for_seeds("a_light_caller_skips_the_queue_and_halves_the_running_writes", [1], |world| async move {
        const SMALL_ENTRY: usize = 8;
        let (heavy, light) = (1, 2);
        let (client, _capacity) = start(&world).await;
        world.pin_leaders(&client).await;
        arm(Armed::generate(Rng::from_seed(1)).without_points().with_knob(Knob::ProposalWrites, SMALL_ENTRY));
        let put_as = async |user: u64| put_as(&world, user, 1).await;
        // The leader needs these writes to learn the unloaded latency, which is that of one entry.
        let mut entry = Duration::ZERO;
        for _ in 0..40 {
            entry = put_as(light).await;
        }

        let written = Cell::new(0_usize);
        let is_done = Cell::new(false);
        let flood = join_all((0..CONCURRENCY_MIN + 64).map(async |_| {
            while !is_done.get() {
                put_as(heavy).await;
                written.set(written.get() + 1);
            }
        }));
        let measure = async {
            sleep(15 * SECOND).await;
            let before = written.get();
            sleep(10 * SECOND).await;
            let alone = written.get() - before;
            let mut latencies = Vec::new();
            for _ in 0..5 {
                latencies.push(put_as(light).await);
            }
            let before = written.get();
            let last = tokio::join!(biased; put_as(light), sleep(10 * SECOND)).0;
            let shared = written.get() - before;
            println!("{alone} writes alone and {shared} shared; {entry:?} became {latencies:?} and {last:?}");
            assert!(shared >= alone * 9 / 10, "{alone} writes became {shared}");
            assert!(last <= 3 * entry, "{entry:?} became {last:?}");
            let half_of_the_limit = world.replica(0, SHARD).unwrap().write_gate.entry_writes_max();
            assert_eq!(half_of_the_limit, Some(CONCURRENCY_MIN / 4));
            is_done.set(true);
        };
        tokio::join!(biased; flood, measure);
    });
}

/// The followers' bandwidth gives each write a cost, so a full entry takes about three times as long as a small one.
#[test]
fn a_light_callers_entry_overlaps_the_full_entry_in_flight() {
    for_seeds("a_light_callers_entry_overlaps_the_full_entry_in_flight", [1], |world| async move {
        const VALUE_BYTES: usize = 500;
        const WINDOW: Duration = Duration::from_millis(800);
        let (heavy, light) = (1, 2);
        let _client = start_nearby(&world).await;
        (1..3).for_each(|n| world.net.limit_inbound(&world.machine(n).address, 4_000_000));
        let mut usual = Duration::ZERO;
        for _ in 0..40 {
            usual = put_as(&world, light, VALUE_BYTES).await;
        }
        let (written, is_done) = (Cell::new(0_u32), Cell::new(false));
        let flood = join_all((0..CONCURRENCY_MIN + 200).map(async |_| {
            while !is_done.get() {
                put_as(&world, heavy, VALUE_BYTES).await;
                written.set(written.get() + 1);
            }
        }));
        let measure = async {
            sleep(WINDOW / 4).await;
            written.set(0);
            sleep(WINDOW).await;
            let alone = written.get();
            // The entries become equal after the first light write.
            put_as(&world, light, VALUE_BYTES).await;
            sleep(WINDOW / 8).await;
            written.set(0);
            let (began, mut latencies) = (Instant::now(), Vec::new());
            while began.elapsed() < WINDOW {
                sleep(world.random_duration_ms(0, 20)).await;
                latencies.push(put_as(&world, light, VALUE_BYTES).await);
            }
            let shared = f64::from(written.get()) * WINDOW.div_duration_f64(began.elapsed());
            is_done.set(true);
            let full_entry = WINDOW * (CONCURRENCY_MIN / 2) as u32 / alone;
            let report =
                format!("{alone} writes became {shared}; {usual:?} became {latencies:?}; {full_entry:?}");
            println!("{report}");
            let slowest = latencies.into_iter().max().unwrap();
            assert!(slowest <= 4 * usual && slowest <= full_entry * 5 / 4, "{report}");
            assert!(shared >= f64::from(alone) * 0.9, "{report}");
        };
        tokio::join!(biased; flood, measure);
    });
}

#[test]
fn large_writes_form_small_entries() {
    for_seeds("large_writes_form_small_entries", [1], |world| async move {
        const VALUE_BYTES: usize = 16 << 10;
        let _client = start_nearby(&world).await;
        let entries = || metric(&world, 0, "nodenomad_raft_entry_writes_count");
        let before = entries();
        let flood = join_all((0..CONCURRENCY_MIN).map(|_| put_as(&world, 1, VALUE_BYTES)));
        let waiting = async {
            sleep(MS).await;
            world.machine(0).node().requests.admission.waiting()
        };
        let running = CONCURRENCY_MIN - tokio::join!(biased; flood, waiting).1;
        assert!(
            running >= 32 && running * VALUE_BYTES <= CONCURRENCY_MIN * SLOT_BYTES,
            "{running} writes ran"
        );
        assert!(entries() - before >= 4, "4 MiB took {} entries", entries() - before);
    });
}

#[test]
fn a_quorum_of_throttled_followers_slows_only_the_writes() {
    for_seeds("a_quorum_of_throttled_followers_slows_only_the_writes", [1], |world| async move {
        let client = start_nearby(&world).await;
        let terms = world.terms(&[ShardId::META, SHARD]);
        // These followers admit 1 MiB/s. Their compactors would correct the depth.
        let throttle = async |followers: &[usize]| loop {
            followers.iter().for_each(|n| world.machine(*n).node().requests.memory.set_stack_depth(24));
            sleep(MS).await;
        };
        let write_4_mib = async || {
            let began = Instant::now();
            let writer = async |_| {
                for _ in 0..16 {
                    put_as(&world, 1, 16 << 10).await;
                }
            };
            join_all((0..16).map(writer)).await;
            began.elapsed()
        };
        let probes = async {
            for round in 0..10 {
                sleep(200 * MS).await;
                let began = Instant::now();
                client.get(b"/0").await.unwrap();
                let read = began.elapsed();
                world.configure(&client, "slow_ms", &(90 + round).to_string()).await;
                let both = began.elapsed();
                assert!(both < 100 * MS, "a read took {read:?}, and with a setting {both:?}");
            }
        };
        let throttled = async { tokio::join!(biased; write_4_mib(), probes).0 };
        let with_both =
            tokio::select! { biased; took = throttled => took, _ = throttle(&[1, 2]) => unreachable!() };
        assert!((3 * SECOND..6 * SECOND).contains(&with_both), "4 MiB took {with_both:?}");
        let records = slow_requests::records(&world, &client).await;
        let slowest_sync_us = records.iter().map(|record| record.follower_fsync_us).max();
        assert!(slowest_sync_us.is_some_and(|us| us < 20_000), "no disk is slow: {slowest_sync_us:?}");

        world.machine(1).node().requests.memory.set_stack_depth(0);
        let with_one =
            tokio::select! { biased; took = write_4_mib() => took, _ = throttle(&[2]) => unreachable!() };
        assert!(with_one < SECOND, "the quorum ignores one follower, but 4 MiB took {with_one:?}");
        assert_eq!(world.terms(&[ShardId::META, SHARD]), terms);
    });
}

#[test]
fn a_request_that_cannot_meet_its_deadline_is_refused_at_once() {
    for_seeds("a_request_that_cannot_meet_its_deadline_is_refused_at_once", [1], |world| async move {
        let (client, _capacity) = start(&world).await;
        let map = client.newest_map().await.unwrap();
        let route = map.route(&wire_client::key("/0")).unwrap();
        let send = async |key: &str, timeout_ms| {
            let write = Write {
                operations: vec![wire_client::put(key, "v")],
                epoch: route.epoch,
                identity: None,
                ..Default::default()
            };
            let body = Some(request::Body::Write(WriteRequest { shard: route.shard.0, write: Some(write) }));
            let (request, begin) = (Request { timeout_ms, body, ..Request::default() }, Instant::now());
            let served = world.machine(0).spawn(|node| {
                node.requests.clone().serve_in_process(node.member.node, request, RequestContext::default())
            });
            (served.await.unwrap().body.unwrap(), begin.elapsed())
        };
        let probes = async {
            sleep(SECOND).await;
            let (refusal, waited) = send("/refused", 200).await;
            let reply::Body::Failure(failure) = refusal else { panic!("{refusal:?}") };
            assert_eq!(waited, Duration::ZERO);
            assert!(failure.code() == FailureCode::FailureBusy && failure.message.contains("overloaded"));
            assert!(matches!(send("/patient", 2000).await.0, reply::Body::Write(_)));
        };
        let (written, ()) = tokio::join!(biased; join_all((0..1500).map(|n| put(&client, n))), probes);
        assert!(written.iter().all(|ok| *ok), "requests with enough time only wait");
        assert!(world.machine(0).node().requests.admission.refused_late.get() > 0);
        assert!(
            client.get(b"/refused").await.unwrap().is_none()
                && client.get(b"/patient").await.unwrap().is_some()
        );
    });
}

#[test]
fn a_client_slows_down_after_refusals() {
    for_seeds("a_client_slows_down_after_refusals", [1], |world| async move {
        let (client, _capacity) = start(&world).await;
        // The shard needs longer than this timeout for the requests that one connection can have in progress.
        let goodput = open_loop(&client.with_timeout(2 * SECOND), 3000, 10 * SECOND).await;
        let refused = world.machine(0).node().requests.admission.refused_late.get();
        println!("{goodput} puts/s, {refused} refusals");
        assert!(goodput >= 500 && refused < 5000);
    });
}

#[test]
#[ignore = "slow"]
fn requests_that_the_client_holds_back_fail_as_overloaded() {
    for_seeds("requests_that_the_client_holds_back_fail_as_overloaded", [1], |world| async move {
        let (client, _capacity) = start(&world).await;
        let client = client.with_timeout(2 * SECOND);
        let probes = join_all((0..400).map(async |n| {
            sleep(3 * SECOND + SECOND * n / 100).await;
            client.put(b"/probe", "v").await.err()
        }));
        let (_, errors) = tokio::join!(biased; open_loop(&client, 3000, 10 * SECOND), probes);
        let errors = Vec::from_iter(errors.into_iter().flatten());
        let failed = Vec::from_iter(errors.iter().filter(|error| !matches!(error, Error::Unknown(_))));
        assert!(failed.len() >= 50, "{errors:?}");
        for error in failed {
            let is_overloaded = error.reason() == Some(Reason::Overloaded);
            assert!(is_overloaded && matches!(error, Error::TimedOut(_)), "{error:?}");
        }
    });
}

/// The requests wait in the connection, where the node neither sees nor refuses them.
#[test]
fn a_client_slows_down_after_timeouts() {
    for_seeds("a_client_slows_down_after_timeouts", [1], |world| async move {
        let client = world.start_single_node().await.with_timeout(2 * SECOND);
        // The link carries 100 puts per second, and the connection buffers those of five seconds.
        world.net.limit_inbound(&world.machine(0).address, 210_000);
        let goodput = open_loop_of(&client, 200, 60 * SECOND, 2000).await;
        assert!(goodput >= 80, "{goodput} puts/s");
    });
}

/// The heavy caller has more writes than the gateway's client sends to one shard or over one connection.
#[test]
fn callers_of_one_gateway_take_turns() {
    for_seeds("callers_of_one_gateway_take_turns", [1], |world| async move {
        let _cluster = start(&world).await;
        // The first gateway reaches the leader in its own process, and the second over the network.
        for n in [0, 1] {
            let (address, rng) = (world.machine(n).address.clone(), world.rng.fork());
            let measured = world.machine(n).spawn(|node| async move {
                let host = Host::start(node.handle(address), None, rng);
                let connect = async |port: u16| {
                    let address = SocketAddr::from(([127, 0, 0, 1], port));
                    host.anonymous(address, address, None).await.client(ReadPurpose::ForCaller).clone()
                };
                let (heavy, light) = (connect(1).await, connect(2).await);
                assert!(put(&light, 0).await);
                let idle = slowest_put(&light, SECOND).await;
                let flood = join_all((0..3000).map(|n| put(&heavy, n)));
                (idle, tokio::join!(biased; flood, slowest_put(&light, 2 * SECOND)).1)
            });
            let (idle, loaded) = measured.await.unwrap();
            println!("gateway {n}: the light caller's {idle:?} became {loaded:?}");
            assert!(loaded < SECOND * 3 / 2, "the shard needs more than 4 s for the flood");
        }
    });
}

#[test]
fn pages_that_cannot_wait_in_memory_are_read_again() {
    const VALUE_BYTES: usize = 100 << 10;
    const ROWS: usize = 9;
    const SCANS: usize = 30;
    for_seeds("pages_that_cannot_wait_in_memory_are_read_again", [1], |world| async move {
        let client = world.start_single_node().await;
        for n in 0..ROWS {
            client.put(format!("/{n}").as_bytes(), vec![7; VALUE_BYTES]).await.unwrap();
        }
        let at = client.seen();
        let reads = || world.replica(0, SHARD).unwrap().counts.read_seconds.count() as usize;
        let before = reads();
        let (address, rng) = (world.machine(0).address.clone(), world.rng.fork());
        // A gateway's requests reach the node in the same instant.
        let scanned = world.machine(0).spawn(move |node| async move {
            let host = Host::start(node.handle(address), None, rng);
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            let client = host.anonymous(address, address, None).await.client(ReadPurpose::ForCaller).clone();
            let mut query = RangeQuery::new(KeyRange::with_prefix(b"/").unwrap());
            query.options.at = Some(at);
            join_all((0..SCANS).map(|_| client.range(query.clone()).try_collect::<Vec<_>>())).await
        });
        for rows in scanned.await.unwrap() {
            let rows = rows.unwrap();
            assert!(rows.len() == ROWS && rows.iter().all(|row| row.value == vec![7; VALUE_BYTES]));
        }
        // A simulated node has two processors.
        assert_eq!(reads() - before, SCANS + (SCANS - 2 * WAITING_PAGES_MAX_BYTES / (ROWS * VALUE_BYTES)));
    });
}

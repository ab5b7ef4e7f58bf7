//! Authorization of every RPC kind, and the behavior of a node beyond its limits, in simulated time.
//!
//! The table comes from [`kind::RULES`], so a new RPC kind is tested automatically, with every type of peer
//! on every connection class. Certificate authentication is tested with the QUIC transport.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_model::data::key::{KEY_MAX_BYTES, Key, VALUE_DEFAULT_MAX_BYTES};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::metadata::token::USES_MAX;
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire::{Operation, Put, Write, operation};
use nodenomad_net::kind::{self, RULES, RpcShape};
use nodenomad_net::rpc::{Caller, FrameStream, open_stream};
use nodenomad_net::transport::sim::SimTransport;
use nodenomad_net::transport::{Address, Class, Connection, Peer, Transport};
use nodenomad_net::wire::{
    self, AdminRequest, Failure, FailureCode, JoinReply, JoinRequest, NodeStatus, Reply, Report, ReportReply,
    Request, TokenNew, admin_request, reply, request,
};
use nodenomad_node::meta::controller::members::tokens::{TOKEN_MAX_MS, TOKENS_MAX};
use nodenomad_node::serve::request_limiter::REQUESTS_MAX;
use nodenomad_node::serve::{PAGE_MAX_BYTES, PAGE_MAX_ROWS, TIMEOUT_MAX};
use nodenomad_replication::replica::{LEADER_WAITERS_MAX, PROPOSAL_QUEUE_MAX, READERS_MAX, WriteError};
use nodenomad_simulation::machine::EXEC;
use nodenomad_simulation::{World, for_seeds};
use prost::Message;
use tokio::time::{Instant, timeout};

/// Upper bound for any response, in simulated time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The ID of the first user shard.
const SHARD: ShardId = ShardId(1);

fn all_peers() -> [Peer; 4] {
    // Node 1 receives the requests. Node 9 is not a member that node 1 knows.
    [Peer::Node(NodeId(1)), Peer::Node(NodeId(9)), Peer::Client("ann".to_owned()), Peer::Stranger]
}

struct PeerConnection {
    connection: Arc<dyn Connection>,
    caller: Caller,
    _transport: SimTransport,
}

impl PeerConnection {
    /// Returns `None` if the node rejects this class of connection from `peer`.
    async fn open(world: &World, peer: &Peer, class: Class) -> Option<PeerConnection> {
        let transport = world.net.transport(&format!("{peer}-{class:?}"), peer.clone());
        let to = Address(world.machine(0).address.clone());
        let connection = transport.connect(&to, class, None).await.ok()?;
        let caller = Caller::open(connection.clone(), EXEC).await.unwrap();
        Some(PeerConnection { connection, caller, _transport: transport })
    }

    /// Returns whether the node sends a non-empty response.
    async fn responds(&self, shape: RpcShape, kind: u16) -> bool {
        match shape {
            RpcShape::Call => {
                let response = timeout(RESPONSE_TIMEOUT, self.caller.call(kind, Bytes::new())).await;
                !response.expect("the node responds in time").unwrap().is_empty()
            }
            RpcShape::Stream => {
                let mut stream = open_stream(&self.connection, kind, Bytes::new()).await.unwrap();
                timeout(RESPONSE_TIMEOUT, has_response(&mut stream)).await.expect("the node responds in time")
            }
        }
    }
}

async fn has_response(stream: &mut FrameStream) -> bool {
    matches!(stream.recv().await, Ok(Some(response)) if !response.is_empty())
}

#[test]
fn every_rpc_kind_is_authorized_by_peer_and_connection_class() {
    for_seeds("every_rpc_kind_is_authorized_by_peer_and_connection_class", [1], |world| async move {
        world.bootstrap().await;
        let refused = || world.machine(0).node().requests.counts.forbidden.get();
        let unknown = [0, 15, 33, u16::MAX];
        let kinds: Vec<u16> = RULES.iter().map(|rule| rule.kind).chain(unknown).collect();
        let mut answered = 0;
        for peer in all_peers() {
            for class in Class::ALL {
                let Some(connection) = PeerConnection::open(&world, &peer, class).await else {
                    assert!(!class.admits(&peer), "{peer} must be admitted to {class:?}");
                    continue;
                };
                assert!(class.admits(&peer), "{peer} must not be admitted to {class:?}");
                for kind in &kinds {
                    for shape in [RpcShape::Call, RpcShape::Stream] {
                        let what = format!("{shape:?} {kind} on {class:?} by {peer}");
                        let before = refused();
                        let allowed = kind::allows(shape, *kind, class, &peer);
                        // An offer of a table for an unknown replica is accepted, but has no response.
                        let responds = allowed && *kind != kind::MEMORY_TABLE;
                        assert_eq!(connection.responds(shape, *kind).await, responds, "{what}");
                        assert_eq!(refused() - before, u64::from(!allowed), "{what}: counted once");
                        answered += usize::from(allowed);
                    }
                }
            }
        }
        // Each of the two members is allowed 15 calls on two classes; appends, snapshots and memory tables on the
        // bulk class; and a client request. The client is allowed a client request. All four peers may join,
        // request a certificate, authenticate and prove the secret. The members can also make both relay calls on
        // three classes. They may wait for a leader on two classes, and the client on one. All three can send a
        // publication and a subscription. All four peers can present endorsements, and the members can request one.
        assert_eq!(answered, 2 * (15 * 2 + 3 + 1) + 1 + 4 * 4 + 2 * 2 * 3 + (2 * 2 + 1) + 3 * 2 + (4 + 2));
        world.client("after").await.get(b"/a").await.unwrap();
    });
}

/// A member cannot report on behalf of another member, and a join request without the secret obtains nothing.
#[test]
fn impersonation_and_invalid_joins_are_rejected() {
    for_seeds("impersonation_and_invalid_joins_are_rejected", [1], |world| async move {
        world.bootstrap().await;
        let connection = PeerConnection::open(&world, &Peer::Node(NodeId(9)), Class::Control).await.unwrap();
        for (node, accepted) in [(1, false), (2, false), (9, true)] {
            let status = Some(NodeStatus { node, ..NodeStatus::default() });
            let report = Report { status, ..Report::default() }.encode_to_vec();
            let response = connection.caller.call(kind::REPORT, report.into()).await.unwrap();
            assert_eq!(ReportReply::decode(response).unwrap().accepted, accepted, "node 9 about node {node}");
        }
        let token = world.token().await;
        let connection = PeerConnection::open(&world, &Peer::Stranger, Class::Join).await.unwrap();
        let valid = JoinRequest {
            token_id: token.id.clone(),
            secret: Bytes::copy_from_slice(token.secret()),
            quic: "10.9.9.9:7300".to_owned(),
            csr_der: Bytes::from_static(b"a request"),
            versions: SUPPORTED.to_wire(),
            ..JoinRequest::default()
        };
        let long = "x".repeat(300);
        let invalid_requests = [
            JoinRequest::default(),
            JoinRequest { secret: Bytes::from_static(b"guessed"), ..valid.clone() },
            JoinRequest { secret: Bytes::new(), ..valid.clone() },
            JoinRequest { token_id: "0000000000".to_owned(), ..valid.clone() },
            JoinRequest { token_id: "../sealed/ca".to_owned(), ..valid.clone() },
            JoinRequest { zone: long.clone(), ..valid.clone() },
            JoinRequest { quic: long, ..valid.clone() },
            JoinRequest { quic: String::new(), ..valid.clone() },
            JoinRequest { csr_der: Bytes::new(), ..valid.clone() },
            JoinRequest { csr_der: vec![0x30; 9 << 10].into(), ..valid.clone() },
        ];
        for request in invalid_requests {
            let reply = connection.caller.call(kind::JOIN, request.encode_to_vec().into()).await.unwrap();
            let reply = JoinReply::decode(reply).unwrap();
            assert!(!reply.refused.is_empty() && !reply.retry, "{request:?}: {reply:?}");
            let empty = JoinReply { refused: reply.refused.clone(), ..JoinReply::default() };
            assert_eq!(reply, empty, "a refusal reveals nothing else");
        }
        let garbage = connection.caller.call(kind::JOIN, Bytes::from_static(&[0xff; 64])).await.unwrap();
        assert!(!JoinReply::decode(garbage).unwrap().refused.is_empty());
        assert_eq!(
            world.machine(0).node().requests.counts.joins_refused.get(),
            11,
            "each refusal is counted"
        );
    });
}

fn put(key: Bytes, value: usize) -> Operation {
    let put = Put { value: vec![7; value].into(), ttl_ms: 0, ..Default::default() };
    Operation { key, condition: None, change: Some(operation::Change::Put(put)) }
}

fn internal_key(name: &[u8]) -> Bytes {
    Key::from_name(name).unwrap().to_bytes()
}

async fn send_request(connection: &PeerConnection, body: Option<request::Body>) -> Reply {
    let request = Request { id: 1, timeout_ms: 2_000, map_version: 0, body, extension: None };
    let response = timeout(
        RESPONSE_TIMEOUT,
        connection.caller.call(kind::CLIENT_REQUEST, request.encode_to_vec().into()),
    )
    .await;
    Reply::decode(response.expect("the node responds in time").unwrap()).unwrap()
}

#[track_caller]
fn failure(reply: Reply) -> Failure {
    match reply.body {
        Some(reply::Body::Failure(failure)) => failure,
        other => panic!("this must be refused: {other:?}"),
    }
}

/// Sends requests that the client library would never send.
#[test]
fn invalid_requests_fail_and_change_nothing() {
    for_seeds("invalid_requests_fail_and_change_nothing", [1], |world| async move {
        world.bootstrap().await;
        let connection =
            PeerConnection::open(&world, &Peer::Client("ann".to_owned()), Class::Client).await.unwrap();
        let keys = async || {
            let replica = world.machine(0).node().shards.get(SHARD).unwrap();
            replica.store.digest().await.unwrap().keys
        };
        let before = keys().await;
        let write = |operations| {
            let write = Some(Write { operations, ..Write::default() });
            Some(request::Body::Write(wire::WriteRequest { shard: SHARD.0, write }))
        };
        let get = |key: Vec<u8>| {
            Some(request::Body::Get(wire::Get { shard: SHARD.0, key: key.into(), ..Default::default() }))
        };
        let too_long = [internal_key(b"/a").to_vec(), vec![b'k'; KEY_MAX_BYTES]].concat();
        let range = |limit, start: Bytes, end: Bytes| {
            Some(request::Body::Range(wire::Range {
                shard: SHARD.0,
                start,
                end,
                limit,
                ..Default::default()
            }))
        };
        let refused = [
            ("no body", None),
            ("a write without operations", write(Vec::new())),
            ("too many operations", write((0..1025).map(|_| put(internal_key(b"/a"), 1)).collect())),
            ("no change", write(vec![Operation { change: None, ..put(internal_key(b"/a"), 1) }])),
            ("an empty key", write(vec![put(Bytes::new(), 1)])),
            ("a key outside every keyspace", write(vec![put(Bytes::from_static(&[0xee, 1]), 1)])),
            ("a key too long", write(vec![put(too_long.clone().into(), 1)])),
            ("a value too long", write(vec![put(internal_key(b"/a"), VALUE_DEFAULT_MAX_BYTES + 1)])),
            (
                "values too long together",
                write((0..18).map(|n| put(internal_key(format!("/{n}").as_bytes()), 1 << 20)).collect()),
            ),
            ("a system key", write(vec![put(internal_key(b"_/cluster/config/x"), 1)])),
            ("a get of an empty key", get(Vec::new())),
            ("a get of a key too long", get(too_long)),
            ("a range with empty bounds", range(0, Bytes::new(), Bytes::new())),
            (
                "an empty administrative request",
                Some(request::Body::Admin(wire::AdminRequest { body: None, on_behalf_of: None })),
            ),
        ];
        for (what, body) in refused {
            let failure = failure(send_request(&connection, body).await);
            let invalid =
                matches!(failure.code(), FailureCode::FailureInvalid | FailureCode::FailureForbidden);
            assert!(invalid && !failure.message.is_empty(), "{what}: {failure:?}");
        }
        // These are valid and return no rows: a limit above the page size, and an end before the start.
        for body in [
            range(u32::MAX, internal_key(b"/"), internal_key(b"/z")),
            range(1, internal_key(b"/b"), internal_key(b"/a")),
        ] {
            let reply = send_request(&connection, body).await;
            assert!(
                matches!(&reply.body, Some(reply::Body::Range(page)) if page.rows.is_empty()),
                "{reply:?}"
            );
        }
        for garbage in [&[0xff; 100][..], &[8], b"GET / HTTP/1.1\r\n\r\n"] {
            let garbage = Bytes::copy_from_slice(garbage);
            let response = connection.caller.call(kind::CLIENT_REQUEST, garbage).await.unwrap();
            assert_eq!(failure(Reply::decode(response).unwrap()).code(), FailureCode::FailureInvalid);
        }
        assert_eq!(keys().await, before, "nothing changed");
        assert!(matches!(
            send_request(&connection, write(vec![put(internal_key(b"/a"), 1)])).await.body,
            Some(reply::Body::Write(_))
        ));
    });
}

/// A node at its limit of client requests rejects further ones immediately. Traffic between members
/// continues.
#[test]
fn overloaded_node_rejects_requests_and_recovers() {
    for_seeds("overloaded_node_rejects_requests_and_recovers", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.configure(&client, "balance_leaders", "0").await;
        client.put(b"/a", "1").await.unwrap();
        let nodes: Vec<_> = (0..3).map(|n| world.machine(n).node()).collect();
        let terms = || -> Vec<u64> {
            nodes.iter().map(|node| node.shards.get(SHARD).unwrap().group.leadership().term).collect()
        };
        let before = terms();
        let permits: Vec<_> = nodes
            .iter()
            .flat_map(|node| (0..REQUESTS_MAX).map(|_| node.requests.limiter.try_acquire(1).unwrap()))
            .collect();
        let connection =
            PeerConnection::open(&world, &Peer::Client("bob".to_owned()), Class::Client).await.unwrap();
        let body = || Some(request::Body::Map(wire::MapRequest::default()));
        let full = failure(send_request(&connection, body()).await);
        assert_eq!(full.code(), FailureCode::FailureBusy);
        assert!(full.message.contains("limit of 16384 requests in progress"), "{full:?}");
        assert_eq!(nodes[0].requests.counts.overload.get(), 1);
        // Wait longer than an election timeout. No replica starts an election.
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(terms(), before);
        drop(permits);
        assert!(matches!(send_request(&connection, body()).await.body, Some(reply::Body::Map(_))));
        assert_eq!(client.get(b"/a").await.unwrap().unwrap().value, "1");
    });
}

/// Tests the row and byte limits of one request. The following tests cover its time limit, a shard's limits
/// on writes and readers, and the limits on tokens.
#[test]
fn large_reads_are_paginated() {
    for_seeds("large_reads_are_paginated", [1], |world| async move {
        world.bootstrap().await;
        let connection =
            PeerConnection::open(&world, &Peer::Client("ann".to_owned()), Class::Client).await.unwrap();
        let write = |operations| {
            let write = Some(Write { operations, ..Write::default() });
            Some(request::Body::Write(wire::WriteRequest { shard: SHARD.0, write }))
        };
        for group in 0..=PAGE_MAX_ROWS / 1_000 {
            let rows = (0..1_000).map(|n| put(internal_key(format!("/row/{group:03}/{n:03}").as_bytes()), 1));
            let reply = send_request(&connection, write(rows.collect())).await;
            assert!(matches!(reply.body, Some(reply::Body::Write(_))), "{reply:?}");
        }
        // Each value is smaller than a record of the simulation's small log.
        for n in 0..12 {
            let row = put(internal_key(format!("/wide/{n:02}").as_bytes()), 100_000);
            send_request(&connection, write(vec![row])).await;
        }
        let page = async |start: &[u8], end: &[u8]| {
            let (start, end) = (internal_key(start), internal_key(end));
            let range = wire::Range { shard: SHARD.0, start, end, ..Default::default() };
            match send_request(&connection, Some(request::Body::Range(range))).await.body {
                Some(reply::Body::Range(page)) => page,
                other => panic!("{other:?}"),
            }
        };
        let rows = page(b"/row/", b"/row0").await;
        assert!(rows.rows.len() == PAGE_MAX_ROWS && !rows.next.is_empty(), "{} rows", rows.rows.len());
        let wide = page(b"/wide/", b"/wide0").await;
        let bytes: usize = wide.rows.iter().map(|row| row.key.len() + row.value.len()).sum();
        assert!(
            bytes <= PAGE_MAX_BYTES && bytes > PAGE_MAX_BYTES / 2 && !wide.next.is_empty(),
            "{bytes} bytes"
        );
        // The byte limit also applies to a multi-key get, where the first key says nothing about the size of
        // the others.
        let more = (0..60).map(|n| internal_key(format!("/wide/{:02}", n % 12).as_bytes())).collect();
        let get =
            wire::Get { shard: SHARD.0, key: internal_key(b"/row/000/000"), more, ..Default::default() };
        let Some(reply::Body::Get(found)) =
            send_request(&connection, Some(request::Body::Get(get))).await.body
        else {
            panic!("the get must succeed")
        };
        assert_eq!(found.more.len(), PAGE_MAX_BYTES.div_ceil(100_000));
    });
}

#[test]
fn overloaded_shard_rejects_requests() {
    for_seeds("overloaded_shard_rejects_requests", [1], |world| async move {
        world.bootstrap().await;
        let replica = world.machine(0).node().shards.get(SHARD).unwrap();
        let more = 10;
        let write = || Write { operations: vec![put(internal_key(b"/a"), 1)], ..Write::default() };
        let written = join_all((0..PROPOSAL_QUEUE_MAX + more).map(|_| replica.write(write()))).await;
        let busy = written.iter().filter(|outcome| matches!(outcome, Err(WriteError::Busy))).count();
        assert_eq!(busy, more);
        assert!(
            written.iter().filter(|outcome| outcome.is_ok()).count() == PROPOSAL_QUEUE_MAX,
            "the other writes succeeded"
        );
        let read = join_all((0..READERS_MAX + more).map(|_| replica.rounds.join())).await;
        // The first reader started a round immediately and is no longer waiting.
        let refused = read.iter().filter(|outcome| outcome.is_none()).count();
        assert!((1..=more).contains(&refused), "{refused}");
    });
}

#[test]
fn requests_waiting_for_a_leader_are_bounded() {
    for_seeds("requests_waiting_for_a_leader_are_bounded", [1], |world| async move {
        world.start_cluster(3).await;
        let replica = |n: usize| world.machine(n).node().shards.get(SHARD).unwrap();
        let leads = (0..3).find(|n| replica(*n).group.leadership().here).expect("the shard has a leader");
        let (leader, successor) = (replica(leads), replica((leads + 1) % 3).id);
        let (more, begin) = (10, Instant::now());
        let wait = async || {
            leader.next_leader(RESPONSE_TIMEOUT).await;
            begin.elapsed()
        };
        let waits = join_all((0..LEADER_WAITERS_MAX + more).map(|_| wait()));
        let (_, waits) = tokio::join!(leader.group.transfer_leadership(successor, RESPONSE_TIMEOUT), waits);
        assert_eq!(waits.iter().filter(|wait| wait.is_zero()).count(), more);
    });
}

#[test]
fn tokens_are_bounded_in_number_uses_and_time() {
    for_seeds("tokens_are_bounded_in_number_uses_and_time", [1], |world| async move {
        world.bootstrap().await;
        let new = async |uses, ttl_ms| {
            let request = AdminRequest {
                body: Some(admin_request::Body::TokenNew(TokenNew { ttl_ms, uses })),
                on_behalf_of: None,
            };
            let made =
                world.machine(0).spawn(|node| async move { node.requests.controller.serve(request).await });
            made.await.unwrap()
        };
        assert!(new(USES_MAX + 1, 1_000).await.is_err() && new(1, TOKEN_MAX_MS + 1).await.is_err());
        for _ in 0..TOKENS_MAX {
            new(USES_MAX, TOKEN_MAX_MS).await.unwrap();
        }
        assert!(new(1, 1_000).await.unwrap_err().to_string().contains("join tokens has been reached"));
    });
}

/// A setting reaches the other nodes one heartbeat after the change is acknowledged. One of those nodes leads
/// the shard.
#[test]
fn raised_value_limit_applies_immediately() {
    for_seeds("raised_value_limit_applies_immediately", [1, 2, 3], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(SHARD, 1).await;
        for bytes in [100, 200, 300, 400] {
            world.configure(&client, "value_max_bytes", &(bytes - 1).to_string()).await;
            // Repeat until the shard's leader has received the setting.
            while client.put(b"/a", vec![7; bytes]).await.is_ok() {}
            world.configure(&client, "value_max_bytes", &bytes.to_string()).await;
            client.put(b"/a", vec![7; bytes]).await.unwrap();
        }
    });
}

/// The leader is isolated, and its client requests a timeout of several weeks.
#[test]
fn request_timeout_is_capped() {
    for_seeds("request_timeout_is_capped", [1], |world| async move {
        world.start_cluster(3).await;
        let leads = |n: &usize| world.machine(*n).node().shards.get(SHARD).unwrap().group.leadership().here;
        let leader = (0..3).find(leads).expect("the shard has a leader");
        let transport = world.net.transport("waiting", Peer::Client("ann".to_owned()));
        let to = Address(world.machine(leader).address.clone());
        let connection = transport.connect(&to, Class::Client, None).await.unwrap();
        let caller = Caller::open(connection, EXEC).await.unwrap();
        for other in (0..3).filter(|n| *n != leader) {
            world.net.partition(&world.machine(leader).address, &world.machine(other).address, true);
        }
        let write = Some(Write { operations: vec![put(internal_key(b"/a"), 1)], ..Write::default() });
        let body = Some(request::Body::Write(wire::WriteRequest { shard: SHARD.0, write }));
        let request = Request { timeout_ms: u32::MAX, body, ..Request::default() };
        let response = caller.call(kind::CLIENT_REQUEST, request.encode_to_vec().into());
        let response = timeout(TIMEOUT_MAX + RESPONSE_TIMEOUT, response)
            .await
            .expect("the node caps the timeout")
            .unwrap();
        let failure = failure(Reply::decode(response).unwrap());
        assert_eq!(failure.code(), FailureCode::FailureUnknown, "{failure:?}");
    });
}

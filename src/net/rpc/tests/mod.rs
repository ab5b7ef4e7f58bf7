//! Tests of calls and streams, mostly on the simulated network and a few over QUIC.

mod limits;

use std::future::Future;
use std::time::Duration;

use futures_util::future::{join_all, poll_immediate};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::frame::{CALLS, FRAME_HEAD_BYTES, ONE_CALL, PayloadReader, ReadEvent, STREAM};
use super::*;
use crate::exec::Exec;
use crate::identity::Peer;
use crate::rng::Rng;
use crate::transport::quic::{QuicTransport, Security};
use crate::transport::sim::tests::{address, node, simulated};
use crate::transport::sim::{STREAM_BUFFER_MAX_BYTES, SimNet, SimTransport};
use crate::transport::{Address, Pipe, Transport};
use nodenomad_model::id::NodeId;

const EXEC: Exec = Exec::Inline { delay: Duration::ZERO, gate: None };

/// Responds with the request body.
const ECHO: u16 = 1;
/// Responds after a delay, to later calls first.
const DELAYED: u16 = 2;
const NEVER: u16 = 3;
const PANIC: u16 = 4;
/// Responds with the number of bytes given in the body, a `u32`.
const LARGE: u16 = 5;
/// Responds with one byte to any request.
const DISCARD: u16 = 6;

#[derive(Default)]
struct TestService {
    /// The first byte of each call, in the order in which the calls reached the service.
    received: Mutex<Vec<u8>>,
}

impl Service for TestService {
    fn call(&self, _: &Arc<dyn Connection>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes> {
        let first = body.first().copied().unwrap_or_default();
        self.received.lock().push(first);
        Box::pin(async move {
            match kind {
                ECHO => body,
                DELAYED => {
                    sleep(Duration::from_millis(1000 - u64::from(first))).await;
                    body
                }
                PANIC => panic!("requested panic"),
                DISCARD => byte(1),
                LARGE => vec![1; u32::from_le_bytes(body[..].try_into().unwrap()) as usize].into(),
                _ => std::future::pending().await,
            }
        })
    }

    /// Echoes all payloads and then the header. For the kind `NEVER`, stops after the first payload instead.
    fn stream(
        &self,
        _: &Arc<dyn Connection>,
        kind: u16,
        head: Bytes,
        mut frames: FrameStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(payload)) = frames.recv().await {
                if frames.send(payload).await.is_err() || kind == NEVER {
                    return;
                }
            }
            let _ = frames.send(head).await;
            let _ = frames.finish().await;
        })
    }
}

struct Fixture {
    net: SimNet,
    connection: Arc<dyn Connection>,
    caller: Caller,
    service: Arc<TestService>,
    _ends: [SimTransport; 2],
}

async fn fixture(limits: ServeLimits) -> Fixture {
    let net = SimNet::new(Rng::from_seed(1));
    let (a, b) = (net.transport("a:1", node(1)), net.transport("b:1", node(2)));
    let connection = a.connect(&address("b:1"), Class::Control, None).await.unwrap();
    let service = Arc::new(TestService::default());
    let accepted = b.accept().await.unwrap();
    EXEC.spawn(serve(accepted, Arc::clone(&service) as _, EXEC, limits, Arc::default()));
    let caller = Caller::open(Arc::clone(&connection), EXEC).await.unwrap();
    Fixture { net, connection, caller, service, _ends: [a, b] }
}

fn limits() -> ServeLimits {
    ServeLimits::for_class(Class::Control)
}

fn within<F: Future>(seconds: u64, future: F) -> tokio::time::Timeout<F> {
    timeout(Duration::from_secs(seconds), future)
}

fn byte(value: u8) -> Bytes {
    Bytes::copy_from_slice(&[value])
}

impl Fixture {
    /// Opens a raw stream, for violating the protocol.
    async fn raw(&self, bytes: &[u8]) -> Pipe {
        let mut pipe = self.connection.open().await.unwrap();
        pipe.writer.write_all(bytes).await.unwrap();
        pipe
    }
}

#[test]
fn calls_arrive_in_order_and_responses_return_when_ready() {
    simulated(async {
        let fixture = fixture(limits()).await;
        let completed = Mutex::new(Vec::new());
        join_all((0..100).map(|number| {
            let (caller, completed) = (fixture.caller.clone(), &completed);
            async move {
                assert_eq!(caller.call(DELAYED, byte(number)).await.unwrap(), byte(number));
                completed.lock().push(number);
            }
        }))
        .await;
        assert_eq!(*fixture.service.received.lock(), (0..100).collect::<Vec<u8>>());
        assert_eq!(*completed.lock(), (0..100).rev().collect::<Vec<u8>>());
    });
}

#[test]
fn large_bodies_pass_both_ways_and_too_large_ones_are_refused() {
    simulated(async {
        let fixture = fixture(limits()).await;
        for bytes in [0, INLINE_MAX_BYTES, INLINE_MAX_BYTES + 1, FRAME_MAX_BYTES] {
            let body = Bytes::from(vec![9; bytes]);
            assert_eq!(fixture.caller.call(ECHO, body.clone()).await.unwrap(), body);
        }
        let size = Bytes::copy_from_slice(&(FRAME_MAX_BYTES as u32).to_le_bytes());
        assert_eq!(fixture.caller.call(LARGE, size).await.unwrap().len(), FRAME_MAX_BYTES);
        let error = fixture.caller.call(ECHO, vec![0; FRAME_MAX_BYTES + 1].into()).await.unwrap_err();
        assert!(matches!(error, CallError::TooLarge { .. }));
        fixture.caller.call(ECHO, byte(1)).await.unwrap();
    });
}

#[test]
fn the_server_stops_reading_above_its_limit() {
    simulated(async {
        let fixture = fixture(ServeLimits { calls_in_flight: 4, ..limits() }).await;
        let calls = join_all((0..10).map(|number| fixture.caller.call(NEVER, byte(number))));
        assert!(within(5, calls).await.is_err());
        assert_eq!(*fixture.service.received.lock(), [0, 1, 2, 3]);
    });
}

#[test]
fn cancelled_calls_release_their_permits() {
    simulated(async {
        let fixture = fixture(ServeLimits { calls_in_flight: 3 * CALLS_IN_FLIGHT_MAX, ..limits() }).await;
        for _ in 0..2 {
            let calls = join_all((0..CALLS_IN_FLIGHT_MAX).map(|_| fixture.caller.call(NEVER, byte(0))));
            let mut calls = Box::pin(calls);
            assert!(within(1, &mut calls).await.is_err());
            let error = fixture.caller.call(ECHO, byte(1)).await.unwrap_err();
            assert!(matches!(error, CallError::Busy));
            drop(calls);
            assert_eq!(fixture.caller.call(ECHO, byte(1)).await.unwrap(), byte(1));
        }
    });
}

#[test]
fn queued_calls_are_bounded_in_bytes() {
    simulated(async {
        let fixture = fixture(limits()).await;
        fixture.net.partition("a:1", "b:1", true);
        let body = Bytes::from(vec![0; INLINE_MAX_BYTES]);
        let calls = join_all((0..1000).map(|_| fixture.caller.call(NEVER, body.clone())));
        let outcomes = calls.await;
        let busy = outcomes.iter().filter(|outcome| matches!(outcome, Err(CallError::Busy))).count();
        assert_eq!(1000 - busy, CALLS_QUEUED_MAX_BYTES / INLINE_MAX_BYTES);
    });
}

#[test]
fn call_cancelled_before_sending_is_never_sent() {
    simulated(async {
        let fixture = fixture(limits()).await;
        // After one poll, the call is in the queue and the writer task has not run.
        assert!(poll_immediate(fixture.caller.call(ECHO, byte(1))).await.is_none());
        fixture.caller.call(ECHO, byte(2)).await.unwrap();
        assert_eq!(*fixture.service.received.lock(), [2]);
    });
}

#[test]
fn responses_to_cancelled_calls_are_ignored() {
    simulated(async {
        let fixture = fixture(limits()).await;
        assert!(timeout(Duration::from_millis(100), fixture.caller.call(DELAYED, byte(1))).await.is_err());
        sleep(Duration::from_secs(2)).await;
        assert_eq!(fixture.caller.call(ECHO, byte(2)).await.unwrap(), byte(2));
        assert_eq!(*fixture.service.received.lock(), [1, 2]);
    });
}

/// A call that may have been executed is never reported as `NotSent`.
#[test]
fn partition_reports_only_sent_calls_as_lost() {
    simulated(async {
        let fixture = fixture(limits()).await;
        fixture.net.partition("a:1", "b:1", true);
        let body = Bytes::from(vec![0; INLINE_MAX_BYTES]);
        let count = 3 * STREAM_BUFFER_MAX_BYTES / INLINE_MAX_BYTES;
        let outcomes = join_all((0..count).map(|_| fixture.caller.call(ECHO, body.clone()))).await;
        let lost = outcomes.iter().take_while(|outcome| matches!(outcome, Err(CallError::Lost(_)))).count();
        let not_sent =
            outcomes.iter().filter(|outcome| matches!(outcome, Err(CallError::NotSent(_)))).count();
        assert_eq!(lost + not_sent, count);
        assert!(lost >= STREAM_BUFFER_MAX_BYTES / INLINE_MAX_BYTES && not_sent > 0, "{lost} {not_sent}");
        assert!(fixture.service.received.lock().is_empty());
        assert!(fixture.caller.is_closed());
        assert!(matches!(fixture.caller.call(ECHO, byte(1)).await, Err(CallError::NotSent(_))));
    });
}

#[test]
fn server_crash_during_a_call_reports_it_as_lost() {
    simulated(async {
        let fixture = fixture(limits()).await;
        let small = fixture.caller.call(NEVER, byte(1));
        let large = fixture.caller.call(NEVER, vec![2; INLINE_MAX_BYTES + 1].into());
        let cut = async {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(fixture.service.received.lock().len(), 2);
            fixture.net.cut("b:1");
        };
        let (small, large, ()) = within(12, async { tokio::join!(small, large, cut) }).await.unwrap();
        assert!(matches!(small, Err(CallError::Lost(_))));
        assert!(matches!(large, Err(CallError::Lost(_))));
    });
}

#[test]
fn partly_written_large_call_is_reported_as_not_sent() {
    simulated(async {
        let fixture = fixture(limits()).await;
        fixture.net.partition("a:1", "b:1", true);
        let large = Bytes::from(vec![0; 2 * STREAM_BUFFER_MAX_BYTES]);
        assert!(matches!(fixture.caller.call(ECHO, large).await, Err(CallError::NotSent(_))));
    });
}

/// An announced length alone must not allocate memory.
#[test]
fn memory_is_allocated_only_for_received_bytes() {
    simulated(async {
        let (mut writer, reader) = tokio::io::duplex(1024);
        let mut input = PayloadReader::new(Box::new(reader));
        input.limit(FRAME_MAX_BYTES);
        writer.write_all(&(FRAME_MAX_BYTES as u32).to_le_bytes()).await.unwrap();
        writer.write_all(&[0; 500]).await.unwrap();
        assert!(within(1, input.next()).await.is_err());
        assert!(input.held_bytes() < 256 * 1024, "{}", input.held_bytes());
        let rest = vec![0; FRAME_MAX_BYTES - 500];
        let (written, read) = tokio::join!(writer.write_all(&rest), input.next());
        written.unwrap();
        assert!(matches!(read, Ok(ReadEvent::Payload(payload)) if payload.len() == FRAME_MAX_BYTES));
    });
}

#[test]
fn malformed_input_closes_the_connection() {
    let frame = |length: u32| length.to_le_bytes();
    let too_large = frame((INLINE_MAX_BYTES + FRAME_HEAD_BYTES + 1) as u32);
    let much_too_large = frame((FRAME_MAX_BYTES + FRAME_HEAD_BYTES + 1) as u32);
    let cases: [(&str, Vec<u8>); 9] = [
        ("unknown start", vec![77]),
        ("announced too large among calls", [&[CALLS][..], &too_large].concat()),
        ("announced too large alone", [&[ONE_CALL][..], &much_too_large].concat()),
        ("shorter than its head", [&[CALLS][..], &frame(9), &[0; 9]].concat()),
        ("shorter than its head, alone", [&[ONE_CALL][..], &frame(0)].concat()),
        ("end mark among calls", [&[CALLS][..], &[0xff; 4]].concat()),
        ("stream without kind", [&[STREAM][..], &frame(1), &[0]].concat()),
        ("stream without head", [&[STREAM][..], &[0xff; 4]].concat()),
        ("stream with a head too large", [&[STREAM][..], &too_large].concat()),
    ];
    for (name, bytes) in cases {
        simulated(async {
            let fixture = fixture(limits()).await;
            fixture.caller.call(ECHO, byte(1)).await.unwrap();
            let mut pipe = fixture.raw(&bytes).await;
            let closed = within(2, fixture.connection.closed()).await;
            assert!(closed.is_ok(), "{name}: still open");
            assert!(pipe.reader.read_u8().await.is_err());
            assert_eq!(fixture.service.received.lock().len(), 1, "{name}");
        });
    }
}

#[test]
fn truncated_frames_are_ignored_and_keep_the_connection() {
    simulated(async {
        let fixture = fixture(limits()).await;
        for first in [CALLS, ONE_CALL, STREAM] {
            drop(fixture.raw(&[first]).await);
            let mut pipe = fixture.raw(&[&[first][..], &20u32.to_le_bytes(), &[0; 19]].concat()).await;
            pipe.writer.shutdown().await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.caller.call(ECHO, byte(5)).await.unwrap(), byte(5));
        assert_eq!(*fixture.service.received.lock(), [5]);
    });
}

/// Without a limit, responses to a peer that never reads would accumulate forever.
#[test]
fn peer_that_reads_no_responses_is_disconnected() {
    simulated(async {
        let limits = ServeLimits { output_pause_bytes: 1 << 20, ..limits() };
        let fixture = fixture(limits).await;
        let call =
            [&14u32.to_le_bytes()[..], &[0; 8], &LARGE.to_le_bytes(), &200_000u32.to_le_bytes()].concat();
        let mut pipe = fixture.raw(&[CALLS]).await;
        for _ in 0..1000 {
            pipe.writer.write_all(&call).await.unwrap();
        }
        assert!(within(9, fixture.connection.closed()).await.is_err());
        // The stream buffer and the pause threshold, plus the response being written and the one that crossed
        // the threshold.
        let most = (STREAM_BUFFER_MAX_BYTES + limits.output_pause_bytes) / 200_000 + 3;
        let received = fixture.service.received.lock().len();
        assert!(received <= most, "{received} calls were accepted");
        within(5, fixture.connection.closed()).await.unwrap();
    });
}

#[test]
fn too_many_unread_response_bytes_close_the_connection() {
    simulated(async {
        let fixture = fixture(ServeLimits { output_max_bytes: 1_000_000, ..limits() }).await;
        let size = Bytes::copy_from_slice(&1_000_001u32.to_le_bytes());
        assert!(matches!(
            within(1, fixture.caller.call(LARGE, size)).await.unwrap(),
            Err(CallError::Lost(_))
        ));
    });
}

#[test]
fn handler_panic_closes_the_connection() {
    simulated(async {
        let fixture = fixture(limits()).await;
        let other = fixture.caller.call(NEVER, byte(1));
        let (other, panic) =
            within(1, async { tokio::join!(other, fixture.caller.call(PANIC, byte(2))) }).await.unwrap();
        assert!(matches!((other, panic), (Err(CallError::Lost(_)), Err(CallError::Lost(_)))));
    });
}

#[test]
fn response_with_unknown_call_id_closes_the_connection() {
    simulated(async {
        let net = SimNet::new(Rng::from_seed(1));
        let (a, b) = (net.transport("a:1", node(1)), net.transport("b:1", node(2)));
        let connection = a.connect(&address("b:1"), Class::Control, None).await.unwrap();
        let caller = Caller::open(connection, EXEC).await.unwrap();
        let accepted = b.accept().await.unwrap();
        let mut pipe = accepted.accept().await.unwrap();
        let response = [&10u32.to_le_bytes()[..], &7u64.to_le_bytes(), &[0; 2]].concat();
        pipe.writer.write_all(&response).await.unwrap();
        let outcome = within(2, caller.call(NEVER, byte(1))).await.unwrap();
        assert!(matches!(outcome, Err(CallError::Lost(_) | CallError::NotSent(_))));
        accepted.closed().await;
    });
}

#[test]
fn streams_deliver_all_payloads_and_the_end_marker() {
    simulated(async {
        let fixture = fixture(limits()).await;
        let mut stream = open_stream(&fixture.connection, ECHO, byte(9)).await.unwrap();
        for payload in [vec![1; 10], Vec::new(), vec![2; 300_000]] {
            stream.send(payload.clone().into()).await.unwrap();
            assert_eq!(stream.recv().await.unwrap().unwrap(), payload);
        }
        assert!(stream.send(vec![0; FRAME_MAX_BYTES + 1].into()).await.is_err());
        stream.finish().await.unwrap();
        assert_eq!(stream.recv().await.unwrap(), Some(byte(9)));
        assert_eq!(stream.recv().await.unwrap(), None);
        assert_eq!(stream.recv().await.unwrap(), None);
        let too_large = vec![0; INLINE_MAX_BYTES + 1].into();
        assert!(open_stream(&fixture.connection, ECHO, too_large).await.is_err());
    });
}

/// A truncated transfer must not be mistaken for a complete one.
#[test]
fn truncated_stream_is_an_error() {
    simulated(async {
        let fixture = fixture(limits()).await;
        let mut stream = open_stream(&fixture.connection, NEVER, byte(9)).await.unwrap();
        stream.send(byte(1)).await.unwrap();
        // The handler returns without finishing the stream. The reset may overtake the payload that it sent.
        while let Ok(payload) = stream.recv().await {
            assert_eq!(payload, Some(byte(1)));
        }
        assert_eq!(fixture.caller.call(ECHO, byte(1)).await.unwrap(), byte(1));
    });
}

#[test]
fn dropping_the_last_caller_closes_the_connection() {
    simulated(async {
        let fixture = fixture(limits()).await;
        fixture.caller.call(ECHO, byte(1)).await.unwrap();
        drop((fixture.caller, fixture.connection));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.net.connections(), 0);
    });
}

#[test]
fn join_connections_expire() {
    simulated(async {
        let fixture = fixture(ServeLimits::for_class(Class::Join)).await;
        assert_eq!(fixture.caller.call(ECHO, byte(1)).await.unwrap(), byte(1));
        within(40, fixture.connection.closed()).await.unwrap();
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_and_streams_work_over_quic() {
    let security = |id| Security::Insecure { claim: Peer::Node(NodeId(id)) };
    let here = Some("127.0.0.1:0".parse().unwrap());
    let server = QuicTransport::bind(here, security(1), Exec::Threads).unwrap();
    let client = QuicTransport::bind(None, security(2), Exec::Threads).unwrap();
    let to = Address(server.local_addr().to_string());
    let connection = client.connect(&to, Class::Control, Some(NodeId(1))).await.unwrap();
    let accepted = server.accept().await.unwrap();
    tokio::spawn(serve(accepted, Arc::new(TestService::default()), Exec::Threads, limits(), Arc::default()));
    let caller = Caller::open(Arc::clone(&connection), Exec::Threads).await.unwrap();
    let calls = join_all((0..255).map(|number| caller.call(ECHO, vec![number; 300].into())));
    for (number, response) in calls.await.into_iter().enumerate() {
        assert_eq!(response.unwrap(), vec![number as u8; 300]);
    }
    let large = Bytes::from(vec![3; FRAME_MAX_BYTES]);
    assert_eq!(caller.call(ECHO, large.clone()).await.unwrap(), large);
    let mut stream = open_stream(&connection, ECHO, byte(9)).await.unwrap();
    stream.send(byte(1)).await.unwrap();
    stream.finish().await.unwrap();
    assert_eq!(stream.recv().await.unwrap(), Some(byte(1)));
    assert_eq!(stream.recv().await.unwrap(), Some(byte(9)));
    assert_eq!(stream.recv().await.unwrap(), None);
    let lost = caller.call(NEVER, byte(1));
    let (lost, ()) = tokio::join!(lost, server.close());
    assert!(matches!(lost, Err(CallError::Lost(_) | CallError::NotSent(_))));
}

/// Unread calls use up the flow control window that the calls being read need.
#[test]
fn caller_respects_the_servers_large_call_limit() {
    simulated(async {
        let net = SimNet::new(Rng::from_seed(1));
        let (a, b) = (net.transport("a:1", Peer::Client("c".into())), net.transport("b:1", node(2)));
        let connection = a.connect(&address("b:1"), Class::Client, None).await.unwrap();
        let accepted = b.accept().await.unwrap();
        let caller = Caller::open(connection, EXEC).await.unwrap();
        let body = Bytes::from(vec![0; inline_max_bytes(Class::Client) + 1]);
        let mut calls = Box::pin(join_all((0..LARGE_CALLS_MAX).map(|_| caller.call(NEVER, body.clone()))));
        assert!(within(1, &mut calls).await.is_err(), "no server is responding");
        let mut streams = Vec::new();
        while let Ok(stream) = within(1, accepted.accept()).await {
            streams.push(stream.unwrap());
        }
        // One stream is the shared stream for small calls.
        assert_eq!(streams.len(), 1 + ServeLimits::for_class(Class::Client).large_calls);
    });
}

/// Together, the large calls exceed the flow control window of a client connection.
#[tokio::test]
async fn large_calls_block_neither_each_other_nor_small_calls() {
    let here = Some("127.0.0.1:0".parse().unwrap());
    let security = |claim| Security::Insecure { claim };
    let server = QuicTransport::bind(here, security(Peer::Node(NodeId(1))), Exec::Threads).unwrap();
    let client = QuicTransport::bind(None, security(Peer::Client("c".into())), Exec::Threads).unwrap();
    let to = Address(server.local_addr().to_string());
    let connection = client.connect(&to, Class::Client, Some(NodeId(1))).await.unwrap();
    let accepted = server.accept().await.unwrap();
    let limits = ServeLimits::for_class(Class::Client);
    tokio::spawn(serve(accepted, Arc::new(TestService::default()), Exec::Threads, limits, Arc::default()));
    let caller = Caller::open(connection, Exec::Threads).await.unwrap();
    let body = Bytes::from(vec![0; 4 << 20]);
    let large = join_all((0..LARGE_CALLS_MAX).map(|_| caller.call(DISCARD, body.clone())));
    let small = async {
        for _ in 0..20 {
            caller.call(DISCARD, byte(0)).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    let (responses, ()) =
        within(30, async { tokio::join!(large, small) }).await.expect("the calls must not deadlock");
    assert!(responses.into_iter().all(|response| response.unwrap() == byte(1)));
}

"""Calls on `Multiplex` streams, in both clients."""

import asyncio
import itertools
import random
import signal
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

import grpc
import pytest
from conftest import BROKEN, Attempts, Node, hang, self_signed
from front import HEAD, STREAMED, Call, Front, Stream

import nodenomad as nn
from nodenomad import _liveness, _multiplex, _multiplex_socket, _pool, aio
from nodenomad._multiplex_protocol import Endpoint, ResponseDecoder, encode_call, frame
from nodenomad._proto import error_pb2, kv_pb2
from nodenomad.aio import _multiplex_transport
from nodenomad.aio._multiplex_transport import REQUEST_MAX_CALLS, TransportStream

both = pytest.mark.usefixtures("both_clients")
UNARY = 1
# Runs a function in a worker thread. The workers share a stream.
type Start = Callable[..., Future[Any]]


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine must not end a stream."""
    monkeypatch.setattr(_multiplex, "OPEN_TIMEOUT", 30)
    monkeypatch.setattr(_multiplex, "IDLE_LIMIT", 3600)


@pytest.fixture
def new_front(loop: asyncio.AbstractEventLoop, new_node: Callable[[], Node]) -> Iterator[Callable[..., Front]]:
    fronts: list[Front] = []

    def create(tls: ssl.SSLContext | None = None) -> Front:
        fronts.append(Front(loop, new_node(), tls))
        return fronts[-1]

    yield create
    for each in fronts:
        each.close()


@pytest.fixture
def front(new_front: Callable[[], Front]) -> Front:
    return new_front()


@pytest.fixture
def start() -> Iterator[Start]:
    with ThreadPoolExecutor(64) as threads:
        yield threads.submit


def connect(front: Front, **options: Any) -> nn.Client:
    return nn.Client(nn.Context([front.address], "secret"), timeout=60, **options)


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline


def open_stream(client: nn.Client) -> None:
    until(lambda: client.put("k", "").ts == STREAMED)


def stays_unary(client: nn.Client) -> bool:
    return all(client.put("k", "").ts == UNARY for _ in range(4 * _multiplex.OPEN_AFTER_CALLS))


def server_tls(directory: Path, name: str = "IP:127.0.0.1") -> tuple[ssl.SSLContext, str]:
    _, certificate = self_signed(directory, name)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "cert", directory / "key")
    tls.set_alpn_protocols(["h2", "http/1.1"])
    return tls, certificate


@both
@pytest.mark.parametrize("discovery", [True, False])
def test_small_calls_share_a_stream_that_opens_after_a_few(front: Front, discovery: bool) -> None:
    attempts = Attempts()
    with connect(front, discovery=discovery, hooks=[attempts]) as client:
        for _ in range(_multiplex.OPEN_AFTER_CALLS - 1):
            client.put("k", "")
        assert not front.streams
        open_stream(client)
        row = client.get("k")
        times = [row and row.ts, client.delete("k").ts, client.incr("k").ts, client.txn().ts, client.snapshot()]
        assert times == 5 * [STREAMED]
        assert client.put("large", bytes(_multiplex.CALL_MAX_BYTES)).ts == UNARY
    [stream] = front.streams
    assert stream.closed.wait(30)
    assert "\r\nauthorization: Bearer secret\r\n" in stream.head
    assert ("nomad-leader-hints: 1" in stream.head) == discovery
    assert all(attempts.counts[name, front.address] == 1 for name in ("Get", "Delete", "Incr", "Txn", "Snapshot"))


@both
@pytest.mark.parametrize("cause", ["option", "old node", "proxy", "rare calls"])
def test_no_stream_is_opened(front: Front, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    if cause == "old node":
        front.node.listing = kv_pb2.GatewaysResponse(cluster_id="c", seen=100, features=["multiplex"])
    elif cause == "proxy":
        monkeypatch.setattr(_multiplex, "_grpc_only_setting", lambda *_: "https_proxy")
    elif cause == "rare calls":
        monkeypatch.setattr(_multiplex, "IDLE_LIMIT", 0)
    with connect(front, multiplexing=cause != "option") as client:
        assert stays_unary(client)
    assert not front.streams


@pytest.mark.parametrize("name", ["grpc_proxy", "https_proxy", "http_proxy"])
def test_a_proxy_rules_out_a_stream_where_grpc_would_use_it(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr("os.environ", {name: "http://proxy.example"})
    addresses = ["db.example:7300", "127.0.0.1:7300"]
    context = nn.Context(addresses, tls=True)
    assert [_multiplex._grpc_only_setting(address, context) for address in addresses] == [name, None]


@both
@pytest.mark.parametrize(
    "head",
    [
        b"",
        HEAD.replace(b"200", b"502"),
        HEAD.replace(b"application/grpc", b"text/html"),
        HEAD.replace(b"OK", b"OK\r\ngrpc-status: 16"),
        HEAD.replace(b"Transfer-Encoding: chunked", b"Content-Length: 0"),
    ],
    ids=["silence", "status", "type", "error", "buffered"],
)
def test_calls_stay_unary_after_a_refusal(front: Front, monkeypatch: pytest.MonkeyPatch, head: bytes) -> None:
    monkeypatch.setattr(_multiplex, "OPEN_TIMEOUT", 30 if head else 0.5)
    front.head = head
    with connect(front) as client:
        until(lambda: stays_unary(client) and front.streams)
        assert front.streams[0].closed.wait(30)
        assert stays_unary(client)
    assert [stream.requests for stream in front.streams] == [[]]


@both
def test_calls_stay_unary_after_a_stream_that_has_never_responded(
    front: Front, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Call, "answer", lambda call: call.stream.cut())
    with connect(front) as client:
        until(lambda: stays_unary(client) and front.streams and front.streams[0].requests)
        assert stays_unary(client)
    assert len(front.streams) == 1


@both
def test_each_call_has_its_own_result_in_any_order(front: Front, start: Start) -> None:
    order = random.Random(1)
    with connect(front) as client:
        start(open_stream, client).result()
        for _ in range(5):
            reads = {key: start(client.get, key) for key in (b"held%d" % number for number in range(20))}
            calls = [front.next_held() for _ in reads]
            order.shuffle(calls)
            for call in calls:
                call.answer()
                assert reads[call.message.get.key].result().value == call.message.get.key
    assert len(front.streams) == 1


@both
def test_each_call_has_its_own_error_and_its_retry_is_unary(front: Front, start: Start) -> None:
    def fail(status: grpc.StatusCode, **fields: Any) -> Future[Any]:
        put = start(client.put, "held", "")
        call = front.next_held()
        error = error_pb2.Error(**fields)
        call.stream.respond(kv_pb2.SingleResult(index=call.position, status=status.value[0], error=error))
        return put

    unchanged = error_pb2.OUTCOME_NOTHING_CHANGED
    with connect(front) as client:
        start(open_stream, client).result()
        assert type(fail(grpc.StatusCode.PERMISSION_DENIED, outcome=unchanged).exception()) is nn.PermissionDeniedError
        assert (
            type(fail(grpc.StatusCode.UNKNOWN, outcome=error_pb2.OUTCOME_UNKNOWN).exception()) is nn.UnknownOutcomeError
        )
        assert fail(grpc.StatusCode.UNAVAILABLE, outcome=unchanged, retryable=True).result().ts == UNARY
    assert len(front.streams) == 1


ENDS: dict[str, Callable[[Stream], None]] = {
    "last": lambda stream: stream.respond(last=True),
    "cut": Stream.cut,
    "last chunk": lambda stream: stream.write(b"0\r\n\r\n"),
    "garbage": lambda stream: stream.write(frame(b"\xff")),
}


@both
@pytest.mark.parametrize("end", ENDS)
def test_unanswered_writes_are_in_doubt_unless_the_node_ends_the_stream(front: Front, start: Start, end: str) -> None:
    attempts = Attempts()
    with connect(front, hooks=[attempts]) as client:
        start(open_stream, client).result()
        attempts.counts.clear()
        puts = [start(client.put, "held", "") for _ in range(3)]
        answered, *unanswered = (front.next_held() for _ in puts)
        answered.answer()
        ENDS[end](answered.stream)
        assert sorted(put.result().ts for put in puts) == [UNARY, UNARY, STREAMED]
        assert attempts.counts["Put", front.address] == (3 if end == "last" else 5)
        assert answered.stream.closed.wait(30)
        start(open_stream, client).result()
    repeated = sorted((put.id.sequence, put.id.retry) for put in front.node.requests if put.key == b"held")
    assert repeated == sorted((call.message.put.id.sequence, end != "last") for call in unanswered)


@both
def test_a_timeout_retires_the_stream_and_spares_its_other_calls(front: Front, start: Start) -> None:
    with connect(front, attempt_timeout=50) as client:
        start(open_stream, client).result()
        patient = start(client.get, "held long")
        slow = front.next_held()
        hasty = start(client.get, "held briefly", timeout=0.5)
        late = front.next_held()
        assert type(hasty.exception()) is nn.UnavailableError
        assert late.message.timeout_ms < 500 < slow.message.timeout_ms
        assert start(client.put, "k", "").result().ts == UNARY
        late.answer()
        slow.answer()
        assert patient.result().value == b"held long"
        assert late.stream.closed.wait(30)


@both
def test_an_idle_stream_is_closed_instead_of_used(front: Front, monkeypatch: pytest.MonkeyPatch) -> None:
    with connect(front) as client:
        open_stream(client)
        monkeypatch.setattr(_multiplex, "IDLE_LIMIT", 0)
        assert client.put("k", "").ts == UNARY
        assert front.streams[0].closed.wait(30)


@both
def test_calls_beyond_the_limit_are_unary(front: Front, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (_multiplex_socket, _multiplex_transport):
        monkeypatch.setattr(module, "UNANSWERED_MAX", 2)
    with connect(front) as client:
        start(open_stream, client).result()
        puts = [start(client.put, "held", "") for _ in range(3)]
        front.next_held(), front.next_held()
        first = next(as_completed(puts))
        assert first.result().ts == UNARY
    assert all(type(put.exception()) is nn.UnknownOutcomeError for put in puts if put is not first)


@both
def test_a_write_leaves_the_stream_of_a_silent_gateway(
    new_front: Callable[[], Front], start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_liveness, "INTERVAL", 0.01)
    monkeypatch.setattr(_liveness, "SILENCE_LIMIT", 0.3)
    silent, other = new_front(), new_front()
    other.node.listing = kv_pb2.GatewaysResponse(cluster_id="c", seen=100)
    with nn.Client(nn.Context([silent.address, other.address]), timeout=60, attempt_timeout=59) as client:
        start(open_stream, client).result()
        silent.node.listing, silent.node.on_probe = BROKEN, hang
        until(lambda: start(client.put, "held", "").result(20) and not silent.held.empty())
    sent = silent.next_held().message.put
    sent.id.retry = True
    assert other.node.requests[-1] == sent


@both
def test_a_new_token_gets_a_new_stream(front: Front, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_pool, "RELOAD_INTERVAL", 0.01)
    monkeypatch.setattr(_pool, "DRAIN_INTERVAL", 0.01)
    path = tmp_path / "app.toml"
    path.write_text(f'gateways = ["{front.address}"]\ntoken = "old"')
    with nn.connect(path) as client:
        open_stream(client)
        path.write_text(path.read_text().replace("old", "new"))
        until(lambda: client.put("k", "").ts == STREAMED and front.streams[-1].requests and len(front.streams) == 2)
        assert "Bearer new" in front.streams[1].head
        assert front.streams[0].closed.wait(30)


@both
def test_hints_on_a_stream_are_learned(front: Front) -> None:
    with connect(front) as client:
        open_stream(client)
        response = kv_pb2.MultiplexResponse(leaders=[kv_pb2.LeaderHint(node="n2")])
        front.streams[0].write(frame(response.SerializeToString()))
        client.put("k", "")
        leaders = client._pool.leaders
        assert leaders
        leaders.set_nodes([kv_pb2.Gateway(node="n2", address="leader")])
        assert leaders.address(b"k") == "leader"


@both
def test_threads_share_a_tls_stream(new_front: Callable[..., Front], start: Start, tmp_path: Path) -> None:
    def read(worker: int) -> None:
        for number in range(20):
            key = f"{worker}/{number}".encode().ljust(4000)
            row = client.get(key)
            assert row
            assert row.value == key

    tls, certificate = server_tls(tmp_path)
    front = new_front(tls)
    with nn.Client(nn.Context([front.address], gateway_ca=f"# Zürich\n{certificate}"), timeout=60) as client:
        start(open_stream, client).result()
        # A call that is unary, because the socket is full, needs the same result.
        front.node.respond = lambda get: kv_pb2.GetResponse(row=kv_pb2.Row(value=get.key))
        for worker in [start(read, worker) for worker in range(8)]:
            worker.result()
    assert len(front.streams) == 1


@pytest.mark.parametrize("fault", ["name", "issuer", "default roots"])
def test_a_stream_verifies_the_certificate(new_front: Callable[..., Front], tmp_path: Path, fault: str) -> None:
    tls, ca = server_tls(tmp_path, "DNS:other.example" if fault == "name" else "IP:127.0.0.1")
    trusted = {"name": ca, "issuer": self_signed(tmp_path)[1], "default roots": None}[fault]
    endpoint = Endpoint(new_front(tls).address, _multiplex._tls_context(ssl.SSLContext, trusted), (), None)
    with pytest.raises(ssl.SSLCertVerificationError):
        _multiplex_socket.SocketStream.open(endpoint, 30)
    with pytest.raises(ssl.SSLCertVerificationError):
        asyncio.run(TransportStream.open(endpoint, 30))


def test_a_stream_that_was_cut_while_idle_puts_no_write_in_doubt(front: Front) -> None:
    with connect(front) as client:
        open_stream(client)
        front.streams[0].cut()
        assert front.streams[0].closed.wait(30)
        assert client.put("k", "").ts == UNARY
    assert not front.node.requests[-1].id.retry


def test_a_call_that_fills_the_socket_is_completed_and_others_are_unary(front: Front, start: Start) -> None:
    with connect(front) as client:
        start(open_stream, client).result()
        stream: Any = next(iter(client._pool._gateways.values())).multiplexer._current[False]
        stream._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        front.streams[0].set_reading(False)
        puts = [start(client.put, "k", bytes(7000)) for _ in range(20)]
        assert next(as_completed(puts)).result().ts == UNARY
        front.streams[0].set_reading(True)
        assert {put.result().ts for put in puts} == {UNARY, STREAMED}
        assert start(client.put, "k", "").result().ts == STREAMED
    assert not any(put.id.retry for put in front.node.requests)


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, TimeoutError])
def test_a_signal_handler_can_call_and_interrupt_without_stopping_other_threads(
    front: Front, start: Start, interrupt: type[BaseException]
) -> None:
    def handle(*_: object) -> None:
        assert client.put("k", "").ts == UNARY
        assert start(client.put, "k", "").result().ts == STREAMED
        raise interrupt

    def send_signal() -> Any:
        call = front.next_held()
        signal.pthread_kill(main_thread, signal.SIGUSR1)
        return call

    main_thread = threading.get_ident()
    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        with connect(front) as client:
            open_stream(client)
            start(open_stream, client).result()
            abandoned = start(send_signal)
            with pytest.raises(interrupt):
                client.get("held")
            abandoned.result().answer()
            open_stream(client)
            row = client.get("next")
            assert row
            assert row.value == b"next"
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_tasks_share_requests_and_a_cancellation_affects_only_its_call(front: Front) -> None:
    async def scenario() -> None:
        async with aio.Client(nn.Context([front.address]), timeout=60) as client:
            while (await client.put("k", "")).ts != STREAMED:
                pass
            [stream] = front.streams
            stream.requests.clear()
            keys = [b"held", *(b"%d" % number for number in range(REQUEST_MAX_CALLS + 2)), b"unsent"]
            sent, *reads, unsent = (asyncio.create_task(client.get(key)) for key in keys)
            asyncio.get_running_loop().call_soon(unsent.cancel)
            assert [row and row.value for row in await asyncio.gather(*reads)] == keys[1:-1]
            assert [len(request.calls) for request in stream.requests] == [1, REQUEST_MAX_CALLS, 2]
            sent.cancel()
            await asyncio.wait([sent])
            front.next_held().answer()
            row = await client.get("next")
            assert row
            assert (row.value, front.streams) == (b"next", [stream])

    asyncio.run(scenario())


def test_a_full_request_fits_in_the_limit_of_a_node() -> None:
    call = kv_pb2.SingleCall(put=kv_pb2.PutRequest(value=bytes(_multiplex.CALL_MAX_BYTES)), timeout_ms=60_000)
    assert kv_pb2.MultiplexRequest(calls=[call] * REQUEST_MAX_CALLS).ByteSize() < 1 << 20


@pytest.mark.parametrize("size", [0, 100, 125, 126, _multiplex.CALL_MAX_BYTES])
@pytest.mark.parametrize("timeout_ms", [1, 128, 59_000])
def test_a_call_is_encoded_as_protobuf_would(size: int, timeout_ms: int) -> None:
    put = kv_pb2.PutRequest(value=bytes(size))
    expected = kv_pb2.MultiplexRequest(calls=[kv_pb2.SingleCall(put=put, timeout_ms=timeout_ms)])
    encoded = encode_call(kv_pb2.SingleCall.PUT_FIELD_NUMBER, put.SerializeToString(), timeout_ms)
    assert kv_pb2.MultiplexRequest.FromString(encoded) == expected


@pytest.mark.parametrize("seed", range(20))
def test_the_decoder_does_not_depend_on_the_boundaries_of_chunks_and_reads(seed: int) -> None:
    generator = random.Random(seed)

    def split(data: bytes) -> list[bytes]:
        cuts = [0, *sorted(generator.sample(range(1, len(data)), generator.randrange(40))), len(data)]
        return [data[start:end] for start, end in itertools.pairwise(cuts)]

    rows = [kv_pb2.GetResponse(row=kv_pb2.Row(value=generator.randbytes(generator.randrange(40)))) for _ in range(10)]
    responses = [kv_pb2.MultiplexResponse(results=[kv_pb2.SingleResult(get=row)]) for row in rows]
    responses.append(kv_pb2.MultiplexResponse())
    body = b"".join(response.ByteSize().to_bytes(5) + response.SerializeToString() for response in responses)
    chunks = (b"%X%b\r\n%b\r\n" % (len(part), generator.choice([b"", b";a=b"]), part) for part in split(body))
    decoder = ResponseDecoder()
    assert [response for data in split(HEAD + b"".join(chunks)) for response in decoder.feed(data)] == responses


@pytest.mark.parametrize(
    "body",
    [b"-1\r\n", b"fffffffff\r\n", b"5\r\n\1\0\0\0\0\r\n", b"5\r\n\0\xff\0\0\0\r\n", b"0" * (64 << 10)],
    ids=["negative chunk", "large chunk", "compressed", "large message", "long line"],
)
def test_the_decoder_bounds_its_input(body: bytes) -> None:
    with pytest.raises(ValueError, match=r"invalid size|too large|overlong"):
        list(ResponseDecoder().feed(HEAD + body))

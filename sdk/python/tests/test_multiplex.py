"""Shared RPCs and leader hints, in both clients."""

import asyncio
import queue
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import Any

import grpc
import pytest
from conftest import BROKEN, Failure, Node, hang

import nodenomad as nn
from nodenomad import _multiplex, aio
from nodenomad._leaders import HINTS_MAX, Leaders
from nodenomad._proto import error_pb2, kv_pb2

both = pytest.mark.usefixtures("both_clients")


class Sharing:
    """A node that never answers the key `stalled`, and whose groups follow `on_group`."""

    def __init__(self, node: Node, threads: ThreadPoolExecutor) -> None:
        self.node = node
        self.on_group: Callable[[Any], Any] = lambda group: [written(*range(len(group.calls)))]
        self.start = threads.submit
        self.stalled = threading.Semaphore(0)
        self.groups: queue.SimpleQueue[Any] = queue.SimpleQueue()
        node.respond = self._respond

    def _respond(self, request: Any) -> Any:
        if isinstance(request, kv_pb2.MultiplexRequest):
            self.groups.put(request)
            return self.on_group(request)
        if request.key == b"stalled":
            self.stalled.release()
            return hang
        return kv_pb2.PutResponse(done=True, ts=1)

    def connect(self, **options: Any) -> nn.Client:
        """Returns a client whose next calls form a group."""
        client = nn.Client(nn.Context([self.node.address]), timeout=30, **options)
        self.stall(client)
        return client

    def stall(self, client: nn.Client) -> None:
        for _ in range(_multiplex.ALONE_MAX):
            self.start(client.put, "stalled", "")
            assert self.stalled.acquire(timeout=30)

    def put(self, client: nn.Client, keys: str) -> list[Future[Any]]:
        return [self.start(lambda key: client.put(key, ""), key) for key in keys]

    @property
    def alone(self) -> list[Any]:
        return [put for put in self.node.received(kv_pb2.PutRequest) if put.key != b"stalled"]


@pytest.fixture
def sharing(node: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sharing]:
    """A group leaves when it has two calls, and never because of the time."""
    monkeypatch.setattr(_multiplex, "HOLD_LIMIT", 30)
    monkeypatch.setattr(_multiplex, "GROUP_MAX_CALLS", 2)
    with ThreadPoolExecutor(2 * _multiplex.ALONE_MAX + 8) as threads:
        yield Sharing(node, threads)


def written(*indexes: int) -> kv_pb2.MultiplexResponse:
    put = kv_pb2.PutResponse(done=True, ts=2)
    return kv_pb2.MultiplexResponse(results=[kv_pb2.SingleResult(index=index, put=put) for index in indexes])


@both
def test_each_shared_call_has_its_own_error_and_hooks(sharing: Sharing) -> None:
    errors = {
        b"a": error_pb2.Error(code="forbidden", outcome=error_pb2.OUTCOME_NOTHING_CHANGED),
        b"b": error_pb2.Error(code="unknown_outcome", outcome=error_pb2.OUTCOME_UNKNOWN),
    }
    statuses = {b"a": grpc.StatusCode.PERMISSION_DENIED, b"b": grpc.StatusCode.UNKNOWN}

    def failed(index: int, key: bytes) -> kv_pb2.MultiplexResponse:
        result = kv_pb2.SingleResult(index=index, status=statuses[key].value[0], error=errors[key])
        return kv_pb2.MultiplexResponse(results=[result])

    sharing.on_group = lambda group: [failed(index, call.put.key) for index, call in enumerate(group.calls)]
    attempts = Attempts()
    with sharing.connect(hooks=[attempts]) as client:
        failures = [type(put.exception()) for put in sharing.put(client, "ab")]
        assert failures == [nn.PermissionDeniedError, nn.UnknownOutcomeError]
        assert attempts.counts["Put", sharing.node.address] == 2


@both
def test_only_the_first_response_of_a_group_lets_further_calls_go_alone(sharing: Sharing) -> None:
    stalled_again = threading.Event()
    sharing.on_group = lambda _: [written(0), lambda _: stalled_again.wait(30) and written(1)]
    with sharing.connect() as client:
        puts = sharing.put(client, "ab")
        wait(puts, return_when=FIRST_COMPLETED)
        sharing.stall(client)
        stalled_again.set()
        wait(puts)
        assert [put.result().ts for put in sharing.put(client, "cd")] == [2, 2]


@both
@pytest.mark.parametrize("end", [[], [BROKEN], [Failure(grpc.StatusCode.UNIMPLEMENTED)]])
def test_a_broken_group_retries_unanswered_writes_with_their_ids(sharing: Sharing, end: list[Failure]) -> None:
    sharing.on_group = lambda _: [written(0, 7), *end]
    with sharing.connect() as client:
        assert sorted(put.result().ts for put in sharing.put(client, "ab")) == [1, 2]
    unanswered = sharing.groups.get().calls[1].put
    unanswered.id.retry = True
    assert sharing.alone == [unanswered]


@both
def test_shared_calls_keep_their_deadlines(sharing: Sharing) -> None:
    expired = threading.Event()
    sharing.on_group = lambda _: [lambda _: expired.wait(30) and written(0, 1)]
    with sharing.connect(attempt_timeout=20) as client:
        [patient] = sharing.put(client, "p")
        with pytest.raises(nn.UnknownOutcomeError):
            client.put("short", "", timeout=0.5)
        expired.set()
        assert patient.result().ts == 2
    short, long = sorted(call.timeout_ms for call in sharing.groups.get().calls)
    assert short < 500 < long


@both
def test_a_read_never_joins_a_group_that_was_sent_before_it(sharing: Sharing) -> None:
    both_sent = threading.Barrier(2, timeout=30)

    def on_group(group: Any) -> Any:
        both_sent.wait()
        rows = [kv_pb2.GetResponse(row=kv_pb2.Row(ts=call.get.at)) for call in group.calls]
        return [kv_pb2.MultiplexResponse(results=[kv_pb2.SingleResult(index=i, get=r) for i, r in enumerate(rows)])]

    sharing.on_group = on_group
    with sharing.connect() as client:
        reads = []
        for times in ([1, 2], [3, 4]):
            reads += [sharing.start(client.get, "k", at=at) for at in times]
            assert sorted(call.get.at for call in sharing.groups.get(timeout=30).calls) == times
        assert [(row := read.result()) and row.ts for read in reads] == [1, 2, 3, 4]


@both
def test_stalled_calls_hold_back_others_only_once(sharing: Sharing, monkeypatch: pytest.MonkeyPatch) -> None:
    with sharing.connect() as client:
        assert client.put("large", bytes(_multiplex.SHARED_CALL_MAX_BYTES), timeout=5).ts == 1
        for limit in (0.002, 30):
            monkeypatch.setattr(_multiplex, "HOLD_LIMIT", limit)
            assert client.put("k", "", timeout=5).ts == 1
    assert not any(put.id.retry for put in sharing.alone)


@both
@pytest.mark.parametrize("multiplexing", [True, False])
def test_calls_go_alone_if_a_proxy_or_an_option_rules_out_multiplex(sharing: Sharing, multiplexing: bool) -> None:
    sharing.on_group = lambda _: [Failure(grpc.StatusCode.UNIMPLEMENTED)]
    with sharing.connect(multiplexing=multiplexing) as client:
        assert [put.result().ts for put in sharing.put(client, "ab")] == [1, 1]
        assert [put.result().ts for put in sharing.put(client, "cd")] == [1, 1]
    assert [put.id.retry for put in sharing.alone] == [multiplexing, multiplexing, False, False]
    assert sharing.groups.qsize() == multiplexing


def test_a_cancelled_call_is_not_sent_and_spares_its_group(sharing: Sharing, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_multiplex, "GROUP_MAX_CALLS", 128)
    cancelled = threading.Event()
    sharing.on_group = lambda _: [lambda _: cancelled.wait(30) and written(0, 1)]

    async def scenario() -> None:
        async with aio.Client(nn.Context([sharing.node.address]), timeout=30) as client:
            await client.put("first", "")
            keys = [*["stalled"] * _multiplex.ALONE_MAX, "unsent", "cancelled", "patient"]
            *stalled, unsent, late, patient = [asyncio.create_task(client.put(key, "")) for key in keys]
            await asyncio.sleep(0)
            unsent.cancel()
            # The end of a call makes the group leave.
            stalled[0].cancel()
            group = await asyncio.to_thread(sharing.groups.get, timeout=10)
            assert [call.put.key for call in group.calls] == [b"cancelled", b"patient"]
            late.cancel()
            await asyncio.wait([late])
            cancelled.set()
            assert (await patient).ts == 2
            last = [asyncio.create_task(client.put("stalled", "")) for _ in range(_multiplex.ALONE_MAX + 1)]
            await asyncio.sleep(0)
        # Closing the client also ends the call whose group has not started.
        await asyncio.wait_for(asyncio.gather(*stalled, *last, return_exceptions=True), 5)

    asyncio.run(scenario())


def test_a_full_group_fits_in_a_request() -> None:
    call = kv_pb2.SingleCall(put=kv_pb2.PutRequest(value=bytes(_multiplex.SHARED_CALL_MAX_BYTES)), timeout_ms=60_000)
    assert kv_pb2.MultiplexRequest(calls=[call] * _multiplex.GROUP_MAX_CALLS).ByteSize() < 1 << 20


class Attempts(nn.Hooks):
    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()
        self._lock = threading.Lock()

    def on_attempt(self, attempt: nn.Attempt) -> None:
        with self._lock:
            self.counts[attempt.method, attempt.gateway] += 1


def hint(start: str, end: str, node: str) -> kv_pb2.LeaderHint:
    return kv_pb2.LeaderHint(start=start.encode(), end=end.encode(), node=node)


@both
@pytest.mark.parametrize("discovery", [True, False])
def test_hints_route_calls_while_the_leader_works(new_node: Callable[[], Node], discovery: bool) -> None:
    def respond(context: grpc.ServicerContext) -> kv_pb2.GetResponse:
        metadata: Any = context.invocation_metadata()
        asked.append("nomad-leader-hints" in dict(metadata))
        context.set_trailing_metadata((("nomad-leader-bin", hint("a", "m", "n2").SerializeToString()),))
        return kv_pb2.GetResponse()

    def reads_at_leader(key: str, stale: bool = False) -> int:
        attempts.counts.clear()
        for _ in range(10):
            client.get(key, stale=stale)
        return attempts.counts["Get", leader.address]

    asked: list[bool] = []
    attempts = Attempts()
    first, leader = new_node(), new_node()
    gateways = [kv_pb2.Gateway(node="n1", address=first.address), kv_pb2.Gateway(node="n2", address=leader.address)]
    for node in (first, leader):
        node.listing = kv_pb2.GatewaysResponse(cluster_id="c", seen=100, gateways=gateways)
        node.will(respond)
    with nn.Client(nn.Context([first.address]), discovery=discovery, hooks=[attempts]) as client:
        # The leader gets calls once it has answered a probe.
        assert not discovery or any(reads_at_leader("k") for _ in range(1000))
        assert (reads_at_leader("k"), set(asked)) == (10 * discovery, {discovery})
        assert reads_at_leader("m") == reads_at_leader("k", stale=True) == 5 * discovery
        leader.server.stop(None).wait()
        assert reads_at_leader("k") <= 1


def test_hints_replace_what_they_overlap_and_are_bounded() -> None:
    def routes() -> str:
        return "".join(leaders.address(key.encode()) or "-" for key in "abcdef")

    leaders = Leaders()
    leaders.set_nodes(kv_pb2.Gateway(node=name, address=name) for name in "123")
    for each in (hint("e", "", "3"), hint("", "b", "1"), hint("c", "e", "2"), hint("d", "a", "1")):
        leaders.learn(each)
    assert routes() == "1-2233"
    leaders.learn(hint("b", "d", "3"))
    assert routes() == "133-33"
    leaders.forget(b"f")
    leaders.learn(hint("", "b", "unknown"))
    assert routes() == "-33---"
    keys = [f"z{i}" for i in range(HINTS_MAX + 10)]
    for key in keys:
        leaders.learn(hint(key, key + "\0", "1"))
    assert HINTS_MAX - 2 <= sum(bool(leaders.address(key.encode())) for key in keys) <= HINTS_MAX

"""What only the asyncio client has: cancellation, tasks and an event loop. The other tests cover both clients."""

import asyncio
import gc
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import grpc
import pytest
from conftest import BROKEN, Node, event, hang, page

import nodenomad as nn
from nodenomad import _liveness, aio
from nodenomad._proto import kv_pb2

DONE = kv_pb2.IncrResponse(value=1, ts=200)
COMMITTED = kv_pb2.TxnResponse(done=True, ts=200)


def with_client(*nodes: Node) -> Callable[[Callable[[aio.Client], Awaitable[None]]], None]:
    """Runs the decorated function at once, and checks that the closed client leaves no task or error behind."""
    client = aio.Client(nn.Context([node.address for node in nodes]), timeout=30)

    async def main(function: Callable[[aio.Client], Awaitable[None]]) -> None:
        errors: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        async with asyncio.timeout(30), client:
            await function(client)
        assert not [task for task in asyncio.all_tasks() if "nodenomad" in repr(task)]
        # All event loops share the library's poller, which complains about the closed loops of earlier tests.
        assert not [error for error in errors if "PollerCompletionQueue" not in error["message"]]

    return lambda function: asyncio.run(main(function))


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


async def cancel_when(condition: Callable[[], object], call: Coroutine[Any, Any, object]) -> None:
    task = asyncio.create_task(call)
    await until(condition)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def read_with_cancellations[T](stream: aio.Stream[T], count: int) -> list[T]:
    """Cancels each read after 0 to 6 turns of the event loop, so that cancellations hit every step of a read."""
    items: list[T] = []
    attempts = 0
    while len(items) < count:
        read = asyncio.create_task(stream.__anext__())
        attempts += 1
        for _ in range(attempts % 7):
            await asyncio.sleep(0)
        read.cancel()
        await asyncio.wait([read])
        if not read.cancelled():
            items.append(read.result())
    assert attempts > count
    return items


@pytest.mark.parametrize(
    "name", ["Client", "Transaction", "Batch", "Graph", "Watch", "Stream", "Lease", "Lock", "Set", "Map", "List"]
)
def test_both_clients_have_the_same_methods_and_parameters(name: str) -> None:
    def methods(kind: type) -> dict[str, object]:
        return {
            name: [(p.name, p.kind, p.default) for p in inspect.signature(member).parameters.values()]
            if callable(member)
            else None
            for name, member in inspect.getmembers(kind)
            if not name.startswith("_") and name != "aclose"
        }

    assert methods(getattr(aio, name)) == methods(getattr(nn, name))


def test_cancelled_reads_of_a_watch_lose_nothing_and_keep_its_connection(node: Node) -> None:
    events = [event(ts, b"k") for ts in range(2, 102)]
    node.will([event(1), *events[:50], BROKEN], [event(51), *events[50:], hang])

    @with_client(node)
    async def _(db: aio.Client) -> None:
        watch = db.watch()
        assert [each.ts for each in await read_with_cancellations(watch, 100)] == list(range(2, 102))
        assert [request.after for request in node.requests] == [0, 51]


def test_a_watch_does_not_advance_past_an_event_whose_read_was_cancelled(node: Node) -> None:
    released = threading.Event()
    node.will([event(5), lambda _: released.wait(30) and event(6, b"k"), hang])

    @with_client(node)
    async def _(db: aio.Client) -> None:
        async with db.watch() as watch:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(watch), 0.01)
            released.set()
            await until(lambda: not db._runtime._tasks)
            assert watch.after == 5
            assert (await anext(watch)).ts == 6


def test_cancelled_reads_do_not_truncate_a_range(node: Node) -> None:
    node.will([page(b"a", b"b"), page(b"c"), BROKEN], [page(b"c", b"d")])

    @with_client(node)
    async def _(db: aio.Client) -> None:
        rows = db.range()
        assert [row.key for row in await read_with_cancellations(rows, 4)] == [b"a", b"b", b"c", b"d"]
        assert [row async for row in rows] == []


def test_a_waiting_reader_excludes_others_and_ends_with_its_watch_or_client(node: Node) -> None:
    node.will([event(5), hang])

    @with_client(node)
    async def _(db: aio.Client) -> None:
        watches = [await db.watch(), await db.watch()]
        reads = [asyncio.create_task(watch.__anext__()) for watch in watches]
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="another task"):
            await anext(watches[0])
        await watches[0].close()
        await db.close()
        errors = await asyncio.gather(*reads, return_exceptions=True)
        assert [type(error) for error in errors] == [StopAsyncIteration, nn.ClosedError]


def test_a_dropped_stream_ends_its_rpc(node: Node) -> None:
    ended = threading.Event()

    def first_page(context: grpc.ServicerContext) -> kv_pb2.QueryResponse:
        context.add_callback(ended.set)
        return kv_pb2.QueryResponse(columns=["n"], rows_json=["[1]"])

    node.will([first_page, hang])

    @with_client(node)
    async def _(db: aio.Client) -> None:
        assert await anext(db.query("SELECT n")) == {"n": 1}
        gc.collect()
        await until(ended.is_set)
        assert db._pool._gateways[node.address].liveness.is_idle


def test_a_cancelled_write_is_not_repeated_and_releases_its_id(node: Node) -> None:
    node.will(hang, DONE)

    @with_client(node)
    async def _(db: aio.Client) -> None:
        await cancel_when(lambda: node.requests, db.incr("k"))
        assert (await db.incr("k")).value == 1
        assert [(r.id.sequence, r.id.lowest_awaited, r.id.retry) for r in node.requests] == [
            (1, 1, False),
            (2, 2, False),
        ]


def test_a_cancelled_transaction_writes_nothing(node: Node) -> None:
    node.will(hang)
    runs: list[aio.Transaction] = []

    async def body(txn: aio.Transaction) -> None:
        runs.append(txn)
        txn.put("a", "v")
        await txn.get("b")

    @with_client(node)
    async def _(db: aio.Client) -> None:
        await cancel_when(lambda: node.requests, db.transaction(body))
        with pytest.raises(nn.ClosedError):
            runs[0].put("a", "late")
        with pytest.raises(TypeError, match="async function"):
            await db.transaction(lambda txn: txn.put("a", "v"))  # type: ignore[arg-type, return-value]
        assert node.requests == [kv_pb2.SnapshotRequest(reading=[kv_pb2.KeyRange(start=b"b", end=b"b\0")], get=b"b")]


def test_concurrent_reads_of_a_transaction_share_one_snapshot(node: Node) -> None:
    both = threading.Barrier(2, timeout=30)

    def snapshot(_: grpc.ServicerContext) -> kv_pb2.SnapshotResponse:
        return kv_pb2.SnapshotResponse(at=150 + both.wait(), got=kv_pb2.GetResponse())

    node.will(snapshot, snapshot, kv_pb2.GetResponse(), COMMITTED)

    async def body(txn: aio.Transaction) -> None:
        await asyncio.gather(txn.get("a"), txn.get("b"))
        txn.put("a", "v")

    @with_client(node)
    async def _(db: aio.Client) -> None:
        await db.transaction(body)
        # The read whose timestamp was not chosen is repeated.
        get, commit = node.requests[2:]
        assert get.at == commit.at
        assert len(node.requests[-1].reads) == 2


def test_a_batch_that_is_cancelled_while_it_sends_has_an_unknown_outcome(node: Node) -> None:
    node.will(COMMITTED, hang, COMMITTED)

    @with_client(node)
    async def _(db: aio.Client) -> None:
        batch = db.batch(group_size=1)
        await batch.put("k", "1")
        await cancel_when(lambda: len(node.requests) == 2, batch.put("k", "2"))
        with pytest.raises(nn.UnknownOutcomeError) as caught:
            await batch.put("k", "3")
        assert (caught.value.applied, len(node.requests)) == (1, 2)


def test_a_cancelled_call_still_detects_a_frozen_gateway(
    new_node: Callable[[], Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_liveness, "SILENCE_LIMIT", 0.3)
    nodes = [new_node(), new_node()]
    for node in nodes:
        node.will(hang)

    @with_client(*nodes)
    async def _(db: aio.Client) -> None:
        await cancel_when(lambda: any(node.requests for node in nodes), db.get("k"))
        frozen = next(node for node in nodes if node.requests)
        frozen.on_probe = hang
        await until(lambda: not db._pool._gateways[frozen.address].ready)


def test_calls_and_streams_start_no_threads(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[threading.Thread] = []
    start = threading.Thread.start

    def record(thread: threading.Thread) -> None:
        if threading.current_thread() is threading.main_thread():
            started.append(thread)
        start(thread)

    @with_client(node)
    async def _(db: aio.Client) -> None:
        node.will(DONE, [page(b"a")], DONE)
        # The library starts one thread for all channels.
        await db.incr("k")
        monkeypatch.setattr(threading.Thread, "start", record)
        assert len([row async for row in db.range()]) == 1
        await asyncio.gather(*(db.incr("k") for _ in range(50)))
        assert not started


def test_a_client_refuses_a_second_event_loop(node: Node) -> None:
    node.will(DONE)

    @with_client(node)
    async def _(db: aio.Client) -> None:
        await db.incr("k")
        with pytest.raises(nn.ClosedError, match="another event loop"):
            await asyncio.to_thread(asyncio.run, db.incr("k"))

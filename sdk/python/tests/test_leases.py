"""Locks, elections and registrations renew themselves, signal their loss, and leave no entry behind."""

import asyncio
import threading
import time
from collections.abc import Callable

import grpc
import pytest
from conftest import BROKEN, FORBIDDEN, Node, hang

import nodenomad as nn
from nodenomad import _lock, aio
from nodenomad._proto import coordination_pb2 as pb
from nodenomad._proto import kv_pb2

both_clients = pytest.mark.usefixtures("both_clients")
HELD = pb.LockResponse(held=True, holder="me", token=7, fence_key=b"fence", fence_value=b"7")
BUSY = pb.LockResponse(holder="other")
RELEASED = pb.ReleaseLockResponse()
# No renewal is due during a test.
LONG = 3600


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@both_clients
def test_a_waiter_keeps_its_id_and_fences_its_writes(node: Node, client: nn.Client) -> None:
    node.will(BUSY, BROKEN, HELD, kv_pb2.TxnResponse(done=True), RELEASED)
    with client.campaign("a", "me", ttl=LONG) as lock:
        assert (lock.token, lock.lost.is_set()) == (7, False)
        assert client.txn(conditions=lock.condition)
    lock.release()
    assert lock.lost.is_set()
    *waits, txn, release = node.requests
    assert [(r.holder, r.value, r.wait_ms) for r in waits] == 3 * [(release.holder, b"me", 29_000)]
    assert list(txn.conditions) == [kv_pb2.TxnCondition(key=b"fence", condition=kv_pb2.Condition(value=b"7"))]
    with pytest.raises(nn.LeaseLostError):
        lock.proclaim("late")


@both_clients
@pytest.mark.parametrize(("wait", "script", "releases"), [(0, [BUSY], 0), (0, [BROKEN, BUSY], 1), (0.01, [BUSY], 1)])
def test_giving_up_leaves_the_queue(
    node: Node, client: nn.Client, wait: float, script: list[object], releases: int
) -> None:
    node.will(*script)
    assert client.try_lock("a", wait=wait) is None
    assert len(node.received(pb.ReleaseLockRequest)) == releases


@both_clients
def test_a_lock_is_released_where_it_was_granted_unless_that_gateway_is_gone(new_node: Callable[[], Node]) -> None:
    nodes = [new_node(), new_node()]
    for node in nodes:
        node.will(HELD)
    with nn.Client(nn.Context([node.address for node in nodes]), timeout=30) as client:
        wait_until(lambda: client.lock_holder("a") and all(node.requests for node in nodes))
        for _ in range(3):
            client.lock("a", ttl=LONG).release()
        for node in nodes:
            granted = [request.holder for request in node.received(pb.AcquireLockRequest)]
            assert [request.holder for request in node.received(pb.ReleaseLockRequest)] == granted
        lock = client.lock("last", ttl=LONG)
        other, granting = sorted(nodes, key=lambda node: node.requests[-1].name == b"last")
        granting.server.stop(None).wait()
        lock.release()
        assert other.received(pb.ReleaseLockRequest)[-1].name == b"last"


@both_clients
@pytest.mark.parametrize("failure", [BUSY, FORBIDDEN, hang], ids=["denied", "refused", "silent"])
def test_a_lock_without_a_renewal_is_lost(node: Node, client: nn.Client, failure: object) -> None:
    node.respond = lambda request: failure if isinstance(request, pb.RenewLockRequest) else HELD
    # Only the background task can set an event that is already in the application's hands.
    wait_until(client.lock("a", ttl=0.3).lost.is_set)
    assert not node.received(pb.ReleaseLockRequest)


@both_clients
def test_a_frozen_holder_sees_the_loss_at_once(node: Node, client: nn.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    node.will(HELD)
    lock = client.lock("a", ttl=LONG)
    later = time.monotonic() + LONG * 0.7
    with monkeypatch.context() as patch:
        patch.setattr("nodenomad._lease.time", type("Clock", (), {"monotonic": lambda: later}))
        assert lock.lost.is_set()


@both_clients
def test_a_registration_renews_itself_until_the_client_is_closed(
    node: Node, client: nn.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.will(pb.RegisterResponse(), pb.RegisterResponse(registered=True))
    with pytest.raises(nn.AlreadyRegisteredError):
        client.register("k", "v")
    # The clock stands still, so that a busy machine cannot make the lease expire.
    monkeypatch.setattr("nodenomad._lease.time", type("Clock", (), {"monotonic": lambda: 0}))
    lost = client.register("k", "v", ttl=3).lost
    wait_until(lambda: node.requests[-1].renew)
    assert not lost.is_set()
    client.close()
    assert lost.is_set()


@both_clients
def test_a_transaction_can_require_a_lock(node: Node, client: nn.Client) -> None:
    snapshot = kv_pb2.SnapshotResponse(at=5)
    fence = kv_pb2.GetResponse(row=kv_pb2.Row(value=b"7"))
    node.will(HELD, snapshot, fence, kv_pb2.TxnResponse(done=True), snapshot, kv_pb2.GetResponse())
    lock = client.lock("a", ttl=LONG)

    def write(txn: nn.Transaction) -> None:
        txn.require_lock(lock)
        txn.put("k", "v")

    client.transaction(write)
    with pytest.raises(nn.LeaseLostError):
        client.transaction(write)
    assert [list(r.reads) for r in node.received(kv_pb2.TxnRequest)] == [[kv_pb2.Read(key=b"fence")]]


@both_clients
def test_an_observer_drops_repetitions(node: Node, client: nn.Client) -> None:
    free = pb.LockResponse()
    node.will([free, free, HELD, BROKEN], [HELD, free, hang])
    with client.observe_lock("a") as holders:
        assert [next(holders) for _ in range(3)] == [None, nn.Holder("me", 7, b""), None]


def test_a_cancelled_wait_releases_again_after_its_request(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_lock, "LEAVE_TIMEOUT", 30)
    proceed = threading.Event()

    def grant_late(_: grpc.ServicerContext) -> pb.LockResponse:
        proceed.wait(30)
        return HELD

    async def main() -> None:
        async with aio.Client(nn.Context([node.address]), timeout=30) as db:
            waiter = asyncio.ensure_future(db.lock("a", ttl=LONG))
            await asyncio.to_thread(wait_until, lambda: node.requests)
            waiter.cancel()
            await asyncio.wait([waiter])
            assert waiter.cancelled()
            assert len(node.received(pb.ReleaseLockRequest)) == 1
            proceed.set()
            await asyncio.to_thread(wait_until, lambda: len(node.received(pb.ReleaseLockRequest)) == 2)

    node.will(grant_late, RELEASED)
    asyncio.run(main())

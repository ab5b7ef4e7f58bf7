"""Tickets, turns, and transactions that run out of time."""

import time

import grpc
import pytest
from conftest import Node, reported

import nodenomad as nn
from nodenomad._proto import kv_pb2

ROW = kv_pb2.GetResponse()
COMMITTED = kv_pb2.TxnResponse(done=True, ts=200)
CONFLICT = reported(grpc.StatusCode.ABORTED, "conflict", conclusive=True, key=b"k", ticket=b"issued")
FIRST_RUN = [kv_pb2.SnapshotResponse(at=150), ROW, CONFLICT]
QUEUED = kv_pb2.SnapshotResponse(ticket=b"queued", queued=True)
TURN = kv_pb2.SnapshotResponse(at=160, ticket=b"granted")


def test_a_function_queues_after_a_conflict_and_before_its_next_first_run(node: Node, client: nn.Client) -> None:
    node.will(*FIRST_RUN, QUEUED, TURN, ROW, COMMITTED, TURN, ROW, COMMITTED)
    writes = [False, True, True]

    def function(txn: nn.Transaction) -> None:
        txn.get("k")
        if writes.pop():
            txn.put("k", "v")

    client.transaction(function)
    client.transaction(function)
    asked = [(request.ticket, request.client != 0) for request in node.received(kv_pb2.SnapshotRequest)]
    assert asked == [(b"", False), (b"issued", True), (b"queued", True), (b"", True)]
    ended = [(request.ticket, len(request.then)) for request in node.received(kv_pb2.TxnRequest)]
    assert ended == [(b"", 1), (b"granted", 1), (b"granted", 0)]


@pytest.mark.parametrize("reads_again", [False, True])
def test_a_late_function_reports_its_conflict(node: Node, client: nn.Client, reads_again: bool) -> None:
    def respond(request: object) -> object:
        is_late_read = isinstance(request, kv_pb2.GetRequest) and request.key == b"other"
        return reported(grpc.StatusCode.UNAVAILABLE, "unavailable") if is_late_read else script.pop(0)

    script = [*FIRST_RUN, TURN, ROW, COMMITTED]
    node.respond = respond

    def function(txn: nn.Transaction) -> None:
        txn.get("k")
        if len(script) == 1:
            time.sleep(1)
            if reads_again:
                txn.get("other")
        txn.put("k", "v")

    with pytest.raises(nn.ConflictError) as caught:
        client.transaction(function, timeout=1)
    assert caught.value.key == b"k"
    assert [len(request.then) for request in node.received(kv_pb2.TxnRequest)] == [1, 0]

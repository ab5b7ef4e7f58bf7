"""A write keeps its ID while it is in doubt, and takes a new one only after it has certainly failed."""

import grpc
import pytest
from conftest import BROKEN, BUSY, CONFLICT, FORBIDDEN, WAIT_AN_HOUR, Node, hang, reported

import nodenomad as nn
from nodenomad._proto import error_pb2, kv_pb2
from nodenomad._write_ids import WINDOW, WriteIds

pytestmark = pytest.mark.usefixtures("both_clients")
DONE = kv_pb2.IncrResponse(value=1, ts=200)
COMMITTED = kv_pb2.TxnResponse(done=True, ts=200)
SNAPSHOT = kv_pb2.SnapshotResponse(at=150)
UNKNOWN = reported(
    grpc.StatusCode.UNKNOWN, "unknown", outcome=error_pb2.OUTCOME_UNKNOWN, transaction="t7", seen=180, retryable=True
)


@pytest.mark.parametrize(
    ("failures", "ids"),
    [
        ([BROKEN], [(1, False), (1, True)]),
        ([UNKNOWN], [(1, False), (1, True)]),
        ([reported(grpc.StatusCode.INTERNAL, "new", outcome=0)], [(1, False), (1, True)]),
        ([BUSY], [(1, False), (2, False)]),
        ([BROKEN, BUSY], [(1, False), (1, True), (1, True)]),
        ([BROKEN, CONFLICT], [(1, False), (1, True), (2, False)]),
    ],
)
def test_ids_of_attempts(node: Node, client: nn.Client, failures: list[object], ids: list[tuple[int, bool]]) -> None:
    node.will(*failures, DONE)
    assert client.incr("k").value == 1
    assert [(r.id.sequence, r.id.retry) for r in node.requests] == ids
    assert all(r.id.lowest_awaited == r.id.sequence for r in node.requests)


def test_a_retry_keeps_first_seen_and_the_next_write_raises_it(node: Node, client: nn.Client) -> None:
    node.will(UNKNOWN, DONE)
    client.incr("k")
    client.incr("k")
    assert [r.id.first_seen for r in node.requests] == [100, 100, 200]


def test_a_permanent_error_is_not_retried(node: Node, client: nn.Client) -> None:
    node.will(FORBIDDEN)
    with pytest.raises(nn.PermissionDeniedError):
        client.incr("k")
    assert len(node.requests) == 1


def test_an_error_has_the_reason_that_the_node_reports(node: Node, client: nn.Client) -> None:
    node.will(reported(grpc.StatusCode.INVALID_ARGUMENT, "invalid", reason="duplicate_value", schema="s", field="f"))
    with pytest.raises(nn.InvalidRequestError) as caught:
        client.incr("k")
    assert (caught.value.reason, caught.value.schema, caught.value.field) == ("duplicate_value", "s", "f")


def test_an_inconclusive_error_does_not_resolve_a_doubt(node: Node, client: nn.Client) -> None:
    node.will(UNKNOWN, FORBIDDEN, WAIT_AN_HOUR)
    with pytest.raises(nn.UnknownOutcomeError) as caught:
        client.incr("k")
    assert caught.value.transaction == "t7"


def test_closing_the_client_leaves_a_sent_write_unknown(node: Node, client: nn.Client) -> None:
    def close(context: grpc.ServicerContext) -> None:
        client.close()
        hang(context)

    node.will(close)
    with pytest.raises(nn.UnknownOutcomeError):
        client.incr("k")
    with pytest.raises(nn.ClosedError):
        client.incr("k")


def test_advice_to_wait_beyond_the_deadline_ends_the_call(node: Node, client: nn.Client) -> None:
    node.will(WAIT_AN_HOUR)
    with pytest.raises(nn.ResourceExhaustedError):
        client.incr("k")
    assert len(node.requests) == 1


def test_a_closure_runs_again_only_after_a_conflict(node: Node, client: nn.Client) -> None:
    node.will(SNAPSHOT, kv_pb2.GetResponse(), BUSY, CONFLICT, SNAPSHOT, kv_pb2.GetResponse(), BROKEN, WAIT_AN_HOUR)
    runs = []

    def closure(txn: nn.Transaction) -> None:
        runs.append(txn.get("k"))
        txn.put("k", "v")

    with pytest.raises(nn.UnknownOutcomeError):
        client.transaction(closure)
    assert len(runs) == 2


def test_a_partial_snapshot_advances_or_restarts_with_all_its_keys(node: Node, client: nn.Client) -> None:
    first, second, third = (kv_pb2.SnapshotResponse(at=at, partial=True) for at in (110, 120, 160))
    row = kv_pb2.GetResponse()
    node.will(first, row, second, row, SNAPSHOT, third, row, row, row)
    assert client.transaction(lambda txn: [txn.get(key) for key in "abc"]) == [None] * 3
    assert [get.at for get in node.requests if isinstance(get, kv_pb2.GetRequest)] == [110, 120, 160, 160, 160]
    snapshots = [request for request in node.requests if isinstance(request, kv_pb2.SnapshotRequest)]
    assert [(request.extend, len(request.earlier)) for request in snapshots] == [(0, 0), (110, 1), (120, 2), (0, 0)]
    assert {keys.start for keys in snapshots[-1].reading} == {b"a", b"b", b"c"}


def test_a_snapshot_call_reads_a_single_key_unless_the_node_omits_it(node: Node, client: nn.Client) -> None:
    row = kv_pb2.GetResponse(row=kv_pb2.Row(value=b"v"))
    results = [(110, row), (120, kv_pb2.GetResponse()), (120, None)]
    node.will(*(kv_pb2.SnapshotResponse(at=at, partial=True, got=got) for at, got in results), row)
    rows = client.transaction(lambda txn: [txn.get(key) for key in "abc"])
    assert [each and each.value for each in rows] == [b"v", None, b"v"]
    assert [request.get for request in node.received(kv_pb2.SnapshotRequest)] == [b"a", b"b", b"c"]
    assert node.received(kv_pb2.GetRequest) == [kv_pb2.GetRequest(key=b"c", at=120)]


def test_a_partial_snapshot_sends_many_earlier_reads_only_to_advance(node: Node, client: nn.Client) -> None:
    same, later = (kv_pb2.SnapshotResponse(at=at, partial=True) for at in (110, 120))
    row = kv_pb2.GetResponse()
    node.will(*[same, row] * 40, later, later, row)
    client.transaction(lambda txn: [txn.get(str(n)) for n in range(41)])
    snapshots = [request for request in node.requests if isinstance(request, kv_pb2.SnapshotRequest)]
    assert [len(request.earlier) for request in snapshots] == [*range(17), *[0] * 24, 40]
    assert [get.at for get in node.requests if isinstance(get, kv_pb2.GetRequest)][-2:] == [110, 120]


def test_a_failed_batch_sends_nothing_more(node: Node, client: nn.Client) -> None:
    node.will(COMMITTED, FORBIDDEN, COMMITTED)
    batch = client.batch()
    batch.put("k", "1")
    batch.incr("k")
    for _ in range(2):
        with pytest.raises(nn.PermissionDeniedError):
            batch.flush()
    assert batch.applied == 1
    assert [[op.WhichOneof("kind") for op in r.then] for r in node.requests] == [["put"], ["incr"]]


@pytest.mark.parametrize(("applied", "outcome"), [(0, nn.Outcome.NOTHING_CHANGED), (1, nn.Outcome.UNKNOWN)])
def test_an_incomplete_batch_says_what_it_applied(node: Node, client: nn.Client, applied: int, outcome: str) -> None:
    node.will(
        *applied * [COMMITTED],
        reported(grpc.StatusCode.INVALID_ARGUMENT, "invalid", reason="schema_violation", schema="s"),
    )
    batch = client.batch(group_size=1)
    for _ in range(applied):
        batch.put("a", "valid")
    with pytest.raises(nn.InvalidRequestError) as caught:
        batch.put("b", "invalid")
    assert (caught.value.outcome, caught.value.applied, caught.value.reason) == (outcome, applied, "schema_violation")
    assert ("incomplete" in str(caught.value)) == bool(applied)


def test_a_slow_write_makes_later_writes_use_a_new_identity() -> None:
    ids = WriteIds()
    slow = ids.allocate()
    for _ in range(WINDOW - 1):
        last = ids.allocate()
        assert (last.client, last.lowest_awaited) == (slow.client, 1)
        ids.release(last)
    fresh = ids.allocate()
    assert fresh.client != slow.client
    ids.release(slow)
    assert ids.allocate().lowest_awaited == fresh.sequence == 1


def test_a_forked_child_has_its_own_identity(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.will(kv_pb2.IncrResponse(value=1))
    with nn.Client(nn.Context([node.address]), timeout=30) as client:
        client.incr("k")
        batch = client.batch()
        batch.put("k", "v")
        with monkeypatch.context() as patch:
            patch.setattr("os.getpid", lambda: -1)
            client.incr("k")
            with pytest.raises(nn.ClosedError, match="fork"):
                batch.flush()
            client.close()
        client.incr("k")
    before, child, after = (request.id.client for request in node.requests)
    assert before == after != child
    monkeypatch.setattr("os.getpid", lambda: -2)
    with pytest.raises(nn.ClosedError, match="is closed"):
        client.incr("k")

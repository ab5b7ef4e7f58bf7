"""Ranges and watches resume where they stopped, and fail if their history is gone."""

import threading

import grpc
import pytest
from conftest import BROKEN, Node, event, hang, page, reported

import nodenomad as nn
from nodenomad._proto import kv_pb2

pytestmark = pytest.mark.usefixtures("both_clients")
TOO_OLD = reported(grpc.StatusCode.OUT_OF_RANGE, "too_old")


def test_a_stalled_range_resumes_at_its_snapshot(node: Node) -> None:
    node.respond = lambda request: [page(b"b", b"c")] if request.at else [page(b"a", b"b"), hang]
    with nn.Client(nn.Context([node.address]), timeout=30, attempt_timeout=0.5) as client:
        assert [row.key for row in client.range(limit=3)] == [b"a", b"b", b"c"]
    assert node.requests[-1] == kv_pb2.RangeRequest(range=kv_pb2.KeyRange(start=b"b"), limit=2, at=7)


def test_a_range_fails_if_its_snapshot_expires(node: Node, client: nn.Client) -> None:
    node.will([page(b"a"), BROKEN], [TOO_OLD])
    rows = client.range()
    assert next(rows).key == b"a"
    with pytest.raises(nn.HistoryExpiredError):
        next(rows)


def test_a_watch_resumes_from_its_last_timestamp(node: Node, client: nn.Client) -> None:
    node.will([event(5), BROKEN], [event(5), event(6, b"a"), event(8)], [event(8), event(9, b"b"), TOO_OLD])
    with client.watch() as watch:
        assert [next(watch).ts, next(watch).ts] == [6, 9]
        with pytest.raises(nn.HistoryExpiredError):
            next(watch)
    assert [request.after for request in node.requests] == [0, 5, 8]


def test_another_thread_can_end_a_watch(node: Node, client: nn.Client) -> None:
    node.will([event(5), hang])
    watch = client.watch()
    threading.Thread(target=watch.close).start()
    assert list(watch) == []


def test_a_limited_range_in_a_transaction_depends_only_on_the_scanned_keys(node: Node, client: nn.Client) -> None:
    node.will(kv_pb2.SnapshotResponse(at=7), [page(b"a", b"c", b"d", b"e")], kv_pb2.TxnResponse(done=True))

    def closure(txn: nn.Transaction) -> list[bytes]:
        txn.delete("a")
        txn.put("b", "v")
        return [row.key for row in txn.range(limit=2)]

    assert client.transaction(closure) == [b"b", b"c"]
    assert list(node.requests[-1].reads) == [kv_pb2.Read(range=kv_pb2.KeyRange(end=b"c\0"))]


def test_a_query_reports_its_warnings_once(node: Node, client: nn.Client) -> None:
    last = kv_pb2.QueryResponse(warnings=[kv_pb2.QueryWarning(kind="unknown_field", message="m", hint="h")])
    node.will([last, BROKEN], [last], [last])
    warnings: list[nn.QueryWarning] = []
    assert list(client.query("SELECT", on_warning=warnings.append)) == []
    assert warnings == [nn.QueryWarning("unknown_field", "m", "h")]
    assert list(client.graph("/g/").query("MATCH", strict=True)) == []
    assert [request.strict for request in node.requests] == [False, False, True]


def test_a_query_keeps_the_digits_of_fractions(node: Node, client: nn.Client) -> None:
    node.will([kv_pb2.QueryResponse(columns=["n"], rows_json=["[[99999999999999.99,19.90,0.10000000000000001,0.00]]"])])
    assert repr(next(client.query("SELECT"))["n"]) == "[Decimal('99999999999999.99'), 19.9, 0.1, 0.0]"


def test_a_query_is_retried_only_before_its_first_row(node: Node, client: nn.Client) -> None:
    header = kv_pb2.QueryResponse(columns=["id", "tags"])
    batch = kv_pb2.QueryResponse(rows_json=['[9007199254740993,["a"]]'])
    node.will([header, BROKEN], [header, batch, BROKEN])
    rows = client.query("SELECT", {"age": 25}, at=7)
    assert next(rows) == {"id": 9007199254740993, "tags": ["a"]}
    with pytest.raises(nn.UnavailableError):
        next(rows)
    assert node.requests == 2 * [kv_pb2.QueryRequest(query="SELECT", parameters_json='{"age": 25}', at=7)]

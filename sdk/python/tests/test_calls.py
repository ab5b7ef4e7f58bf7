"""Everyday calls, compression, batches on every kind of key, collections and subscriptions."""

import pickle
import random
from typing import Any

import grpc
import pytest
from conftest import BROKEN, Node, hang, reported

import nodenomad as nn
from nodenomad import _threads
from nodenomad._proto import collections_pb2, error_pb2, kv_pb2, pubsub_pb2
from nodenomad.aio import _runtime

pytestmark = pytest.mark.usefixtures("both_clients")
MEMORY_TIER = reported(grpc.StatusCode.INVALID_ARGUMENT, "invalid", reason="memory_tier")
COMMITTED = kv_pb2.BatchResult(state=kv_pb2.BATCH_STATE_COMMITTED)
ACCEPTED = kv_pb2.BatchResult(state=kv_pb2.BATCH_STATE_ACCEPTED)
NOT_WRITTEN = kv_pb2.BatchResult(state=kv_pb2.BATCH_STATE_NOT_WRITTEN)


def test_everyday_calls(node: Node, client: nn.Client) -> None:
    rows = [kv_pb2.GetResponse(), kv_pb2.GetResponse(row=kv_pb2.Row(key=b"b", collection=True))]
    node.will(
        kv_pb2.GetManyResponse(results=rows),
        kv_pb2.CountResponse(count=2),
        kv_pb2.ExpireResponse(existed=True),
        kv_pb2.ExpireResponse(accepted_copies=1),
        kv_pb2.DeletePrefixResponse(deleted=2),
        [kv_pb2.ChangesResponse(ts=1)],
    )
    assert client.get_many(["a", "b"]) == [None, nn.Row(b"b", b"", 0, collection=True)]
    assert client.count(prefix="a") == 2
    assert client.expire("a", 1.5) == nn.ExpireResult(True, 0)
    assert client.persist("a") == nn.ExpireResult(None, 1)
    assert client.delete_prefix("a") == nn.PrefixDeletion(2, None, ())
    assert list(client.watch_key("a", once=True)) == []
    assert node.requests[1:] == [
        kv_pb2.CountRequest(range=kv_pb2.KeyRange(start=b"a", end=b"b")),
        kv_pb2.ExpireRequest(key=b"a", ttl_ms=1500),
        kv_pb2.ExpireRequest(key=b"a", persist=True),
        kv_pb2.DeletePrefixRequest(prefix=b"a"),
        kv_pb2.ChangesRequest(range=kv_pb2.KeyRange(start=b"a", end=b"a\0"), once=True),
    ]


def test_a_call_without_a_write_id_is_not_repeated(node: Node, client: nn.Client) -> None:
    node.will(BROKEN)
    with pytest.raises(nn.UnknownOutcomeError):
        client.expire("a", 1)
    with pytest.raises(nn.UnknownOutcomeError):
        client.delete_prefix("a")
    with pytest.raises(nn.UnknownOutcomeError):
        client.publish("a", "m")
    assert len(node.requests) == 3


def test_an_accepted_write_returns_at_once(node: Node, client: nn.Client) -> None:
    refusal = reported(grpc.StatusCode.UNKNOWN, "unknown_outcome", outcome=error_pb2.OUTCOME_UNKNOWN, reason="accepted")
    node.will(kv_pb2.IncrResponse(accepted_copies=2), refusal)
    assert client.incr("k", allow_accepted=True).accepted_copies == 2
    with pytest.raises(nn.UnknownOutcomeError) as caught:
        client.incr("k")
    assert caught.value.reason == "accepted"
    assert [request.allow_accepted for request in node.requests] == [True, False]


def test_an_unknown_method_fails_at_once(node: Node, client: nn.Client) -> None:
    node.will(reported(grpc.StatusCode.UNIMPLEMENTED, "no_endpoint"))
    with pytest.raises(nn.UnsupportedError):
        client.count()
    assert len(node.requests) == 1


def test_gzip_needs_a_large_compressible_write(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    compressed = []

    def spy(call: Any) -> Any:
        def record(channel: object, method: Any, *arguments: Any) -> Any:
            if method.name == "Put":
                compressed.append(arguments[3])
            return call(channel, method, *arguments)

        return record

    monkeypatch.setattr(_threads._Channel, "call", spy(_threads._Channel.call))
    monkeypatch.setattr(_runtime._Channel, "call", spy(_runtime._Channel.call))
    large = bytes(100_000)
    node.will(kv_pb2.PutResponse(done=True))
    with nn.Client(nn.Context([node.address]), timeout=30) as client:
        client.put("k", large)
    with nn.Client(nn.Context([node.address]), timeout=30, gzip=True) as client:
        client.put("k", "small")
        client.put("k", random.Random(1).randbytes(100_000))
        client.put("k", large)
    assert compressed == [False, False, False, True]
    assert node.requests[-1].value == large


@pytest.mark.parametrize(
    ("reason", "kind"), [("schema_violation", nn.SchemaViolationError), ("duplicate_value", nn.DuplicateValueError)]
)
def test_a_schema_error_keeps_its_type_in_an_incomplete_batch(
    node: Node, client: nn.Client, reason: str, kind: type[nn.Error]
) -> None:
    refusal = reported(grpc.StatusCode.INVALID_ARGUMENT, "invalid", reason=reason, schema="s", field="f")
    node.will(kv_pb2.TxnResponse(done=True), refusal)
    batch = client.batch(group_size=1)
    batch.put("a", "v")
    with pytest.raises(nn.IncompleteBatchError) as caught:
        batch.put("b", "v")
    copy = pickle.loads(pickle.dumps(caught.value))
    assert isinstance(copy, kind)
    assert (copy.field, copy.outcome, copy.applied, str(copy)) == ("f", "unknown", 1, str(caught.value))


def test_a_batch_writes_what_a_transaction_cannot(node: Node, client: nn.Client) -> None:
    node.will(
        MEMORY_TIER,
        kv_pb2.BatchResponse(results=[ACCEPTED, NOT_WRITTEN], error=error_pb2.Error(retryable=True)),
        kv_pb2.BatchResponse(results=[COMMITTED]),
        kv_pb2.IncrResponse(accepted_copies=1),
        kv_pb2.BatchResponse(results=[COMMITTED]),
    )
    with client.batch(group_size=3) as batch:
        batch.put("a", "v")
        batch.delete("b")
        batch.incr("c")
        batch.put("d", "v")
    assert (batch.applied, batch.accepted) == (4, 2)
    sent = [[each.key for each in request.operations] for request in node.received(kv_pb2.BatchRequest)]
    assert sent == [[b"a", b"b"], [b"b"], [b"d"]]


@pytest.mark.parametrize(
    ("results", "kind", "outcome"),
    [
        ([NOT_WRITTEN, NOT_WRITTEN], nn.PermissionDeniedError, "nothing_changed"),
        ([COMMITTED, NOT_WRITTEN], nn.IncompleteBatchError, "unknown"),
        ([kv_pb2.BatchResult(), NOT_WRITTEN], nn.UnknownOutcomeError, "unknown"),
    ],
)
def test_the_outcome_of_a_stopped_batch(
    node: Node, client: nn.Client, results: Any, kind: type[nn.Error], outcome: str
) -> None:
    stopped = kv_pb2.BatchResponse(results=results, error=error_pb2.Error(code="forbidden"))
    node.will(MEMORY_TIER, stopped)
    batch = client.batch()
    batch.put("a", "v")
    batch.put("b", "v")
    with pytest.raises(kind) as caught:
        batch.flush()
    assert (caught.value.outcome, len(node.requests)) == (outcome, 2)


def test_an_update_keeps_its_id_and_a_scan_its_snapshot(node: Node, client: nn.Client) -> None:
    element = collections_pb2.CollectionElement(name=b"f", value=b"v")
    node.will(
        BROKEN,
        collections_pb2.CollectionUpdateResponse(result=1, ts=200),
        collections_pb2.CollectionUpdateResponse(accepted_copies=2),
        collections_pb2.CollectionReadResponse(elements=[element], next_cursor=9, at=7),
        collections_pb2.CollectionReadResponse(elements=[element], at=7),
        collections_pb2.CollectionReadResponse(elements=[collections_pb2.CollectionElement()]),
    )
    assert client.map("m").put({"f": "v"}, ttl=1) == nn.UpdateResult(1, 200, 0)
    assert client.list("l").push("a", "b") == nn.UpdateResult(None, 0, 2)
    assert list(client.map("m").items()) == 2 * [(b"f", b"v")]
    assert client.set("s").contains("")
    lost, retry, _, first, second, member = node.requests
    assert (retry.id.sequence, retry.id.retry, retry.ttl_ms, list(retry.elements)) == (
        lost.id.sequence,
        True,
        1000,
        [element],
    )
    assert [(page.cursor, page.at) for page in (first, second)] == [(0, 0), (9, 7)]
    assert member.HasField("name")
    with pytest.raises(TypeError, match="tll"):
        client.set("s").add("a", tll=1)  # type: ignore[call-arg]


def test_a_subscription_reports_a_gap_and_continues(node: Node, client: nn.Client) -> None:
    active = pubsub_pb2.SubscribeResponse(subscribed=True)
    message = pubsub_pb2.SubscribeResponse(messages=[pubsub_pb2.ChannelMessage(channel=b"news", message=b"m")])
    node.will([active, pubsub_pb2.SubscribeResponse(), message, BROKEN], [active, message, hang])
    with client.subscribe("news", patterns=["a*"]) as subscription:
        assert node.requests == [pubsub_pb2.SubscribeRequest(channels=[b"news"], patterns=[b"a*"])]
        expected = nn.Message(b"news", b"m", None)
        assert [next(subscription) for _ in range(3)] == [expected, nn.Gap(), expected]

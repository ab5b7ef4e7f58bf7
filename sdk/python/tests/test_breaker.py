"""Only transport failures open a breaker, and a gateway gets no calls until it has answered a probe."""

from collections.abc import Callable

import grpc
import pytest
from conftest import BROKEN, BUSY, Failure, Node, reported

import nodenomad as nn
from nodenomad._breaker import Breaker
from nodenomad._proto import kv_pb2

pytestmark = pytest.mark.usefixtures("both_clients")
# For a call that must get somewhere before it times out, even on a busy machine.
GROWING_TIMEOUTS = (0.2, 1, 5, 30)


class Transitions(nn.Hooks):
    def __init__(self) -> None:
        self.seen: list[bool] = []

    def on_breaker(self, gateway: str, is_open: bool) -> None:
        self.seen.append(is_open)


def test_the_breaker_counts_consecutive_failures() -> None:
    breaker = Breaker(threshold=2, cooldown=30)
    breaker.record_failure(100)
    breaker.record_response()
    breaker.record_failure(100)
    assert breaker.next_probe(urgent=False) < 101
    breaker.record_failure(100)
    assert breaker.is_open
    assert breaker.next_probe(urgent=False) == 130
    assert 100 < breaker.next_probe(urgent=True) <= 101


def test_a_probe_closes_an_open_breaker(node: Node) -> None:
    hooks = Transitions()
    listing, node.listing = node.listing, BROKEN
    node.will(kv_pb2.PutResponse(done=True))
    with nn.Client(nn.Context([node.address]), breaker_threshold=1, breaker_cooldown=600, hooks=[hooks]) as client:
        for timeout in GROWING_TIMEOUTS:
            with pytest.raises(nn.UnavailableError):
                client.put("k", "v", timeout=timeout)
            if hooks.seen:
                break
        assert not node.requests
        node.listing = listing
        assert client.put("k", "v")
    assert hooks.seen == [True, False]


def test_an_unavailable_shard_does_not_open_the_breaker(node: Node) -> None:
    hooks = Transitions()
    node.will(BUSY, Failure(grpc.StatusCode.DEADLINE_EXCEEDED), BUSY, kv_pb2.GetResponse())
    with nn.Client(nn.Context([node.address]), timeout=30, breaker_threshold=1, hooks=[hooks]) as client:
        assert client.get("k") is None
    assert hooks.seen == []


def test_a_node_of_another_cluster_gets_no_calls(new_node: Callable[[], Node]) -> None:
    ours, foreign = new_node(), new_node()
    ours.listing = kv_pb2.GatewaysResponse(cluster_id="ours", gateways=[kv_pb2.Gateway(address=foreign.address)])
    ours.will(BUSY)
    with nn.Client(nn.Context([ours.address])) as client:
        for timeout in GROWING_TIMEOUTS:
            with pytest.raises(nn.UnavailableError):
                client.get("k", timeout=timeout)
            if len(ours.requests) > 3:
                break
    assert len(ours.requests) > 3
    assert not foreign.requests


def test_a_rejected_token_fails_without_waiting_for_the_deadline(node: Node, client: nn.Client) -> None:
    node.listing = reported(grpc.StatusCode.UNAUTHENTICATED, "unauthenticated")
    with pytest.raises(nn.UnauthenticatedError):
        client.get("k", timeout=3600)


def test_a_gateway_without_a_quorum_is_the_last_choice(
    new_node: Callable[[], Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodenomad._pool._NO_QUORUM_PAUSE", 600)
    isolated, healthy = new_node(), new_node()
    isolated.will(reported(grpc.StatusCode.UNAVAILABLE, "unavailable", reason="no_quorum", retryable=True))
    healthy.will(kv_pb2.GetResponse())
    with nn.Client(nn.Context([isolated.address, healthy.address]), timeout=30) as client:
        while not isolated.requests:
            client.get("k")
        isolated.requests.clear()
        for _ in range(10):
            client.get("k")
        assert not isolated.requests
        isolated.will(kv_pb2.GetResponse())
        healthy.will(BUSY)
        assert client.get("k") is None

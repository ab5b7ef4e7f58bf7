"""A call leaves a silent gateway early, and stays with a slow one."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from conftest import BROKEN, Node, hang

import nodenomad as nn
from nodenomad import _liveness
from nodenomad._proto import kv_pb2

pytestmark = pytest.mark.usefixtures("both_clients")
DONE = kv_pb2.IncrResponse(value=1, ts=200)
Handler = Callable[[grpc.ServicerContext], Any]


class Cluster:
    """Two nodes that share one script, so that a test does not depend on which of them gets the first request."""

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = nodes
        context = nn.Context([node.address for node in nodes])
        self.client = nn.Client(context, timeout=60, attempt_timeout=59)
        self._probes = threading.Semaphore(0)

    def will(self, *script: Any) -> None:
        self.nodes[0].will(*script)
        self.nodes[1].script = self.nodes[0].script

    def ignore_probes(self, is_ignored: Callable[[Node], bool]) -> None:
        def on_probe(node: Node) -> Handler:
            def handle(context: grpc.ServicerContext) -> None:
                self._probes.release()
                if is_ignored(node):
                    hang(context)

            return handle

        for node in self.nodes:
            node.on_probe = on_probe(node)

    def slow(self, response: Any) -> Handler:
        """A script entry that responds after enough probes for two verdicts."""

        def handle(_: grpc.ServicerContext) -> Any:
            assert all(self._probes.acquire(timeout=30) for _ in range(5))
            return response

        return handle

    @property
    def requests(self) -> list[Any]:
        return [request for node in self.nodes for request in node.requests]


@pytest.fixture
def cluster(new_node: Callable[[], Node], monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(_liveness, "INTERVAL", 0.01)
    monkeypatch.setattr(_liveness, "SILENCE_LIMIT", 0.3)
    cluster = Cluster([new_node(), new_node()])
    with cluster.client:
        yield cluster


def test_a_write_leaves_a_silent_gateway_with_the_same_id(cluster: Cluster) -> None:
    def freeze(context: grpc.ServicerContext) -> None:
        next(node for node in cluster.nodes if node.requests).listing = BROKEN
        hang(context)

    cluster.will(freeze, DONE)
    cluster.ignore_probes(lambda node: node.listing is BROKEN)
    for _ in range(3):
        assert cluster.client.incr("k", timeout=20).value == 1
    frozen, other = sorted(cluster.nodes, key=lambda node: node.listing is not BROKEN)
    assert [(r.id.sequence, r.id.retry) for r in frozen.requests] == [(1, False)]
    assert [(r.id.sequence, r.id.retry) for r in other.requests] == [(1, True), (2, False), (3, False)]


@pytest.mark.parametrize("is_ignored", [False, True], ids=["all gateways answer probes", "no gateway does"])
def test_a_slow_write_is_not_repeated_without_evidence(
    cluster: Cluster, is_ignored: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_ignored:
        # A busy machine must not turn an answered probe into a missed one.
        monkeypatch.setattr(_liveness, "SILENCE_LIMIT", 15)
    cluster.will(cluster.slow(DONE))
    cluster.ignore_probes(lambda _: is_ignored)
    assert cluster.client.incr("k").value == 1
    assert len(cluster.requests) == 1


def test_a_call_leaves_a_gateway_early_only_once(cluster: Cluster) -> None:
    def outlast_a_verdict(context: grpc.ServicerContext) -> kv_pb2.IncrResponse:
        ended = threading.Event()
        context.add_callback(ended.set)
        ended.wait(3 * _liveness.SILENCE_LIMIT)
        return DONE

    # On a slow link, the probe queues behind a large request wherever the request goes.
    ignored = itertools.cycle([True, False])
    cluster.will(hang, outlast_a_verdict, DONE)
    cluster.ignore_probes(lambda _: next(ignored))
    assert cluster.client.incr("k").value == 1
    assert len(cluster.requests) == 2


@pytest.mark.parametrize("kind", ["graph write", "query"])
def test_a_request_that_cannot_be_repeated_outlasts_a_silence(cluster: Cluster, kind: str) -> None:
    silent, other = cluster.nodes
    other.listing = BROKEN
    arrived, released = threading.Event(), threading.Event()

    def held(_: grpc.ServicerContext) -> Any:
        arrived.set()
        released.wait(30)
        return kv_pb2.GraphWriteResponse() if kind == "graph write" else kv_pb2.QueryResponse(rows_json=["[2]"])

    def request() -> None:
        if kind == "graph write":
            cluster.client.graph("/g/").put_vertex("ann")
        else:
            assert list(cluster.client.query("SELECT n")) == [{"n": 1}, {"n": 2}]

    first_page = kv_pb2.QueryResponse(columns=["n"], rows_json=["[1]"])
    silent.will(held if kind == "graph write" else [first_page, held], cluster.slow(DONE))
    cluster.ignore_probes(lambda node: node is silent)
    # The other node gets no calls, but it confirms the verdicts.
    pool = cluster.client._pool
    pool.other_than = lambda _: pool._gateways[other.address]  # type: ignore[method-assign, assignment]
    with ThreadPoolExecutor(1) as executor:
        patient = executor.submit(request)
        assert arrived.wait(30)
        try:
            assert cluster.client.incr("k").value == 1
        finally:
            released.set()
        patient.result()
    assert len(cluster.requests) == 2

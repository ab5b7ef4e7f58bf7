"""Leader hints, in both clients."""

from collections.abc import Callable
from typing import Any

import grpc
import pytest
from conftest import Attempts, Node

import nodenomad as nn
from nodenomad._leaders import HINTS_MAX, Leaders
from nodenomad._proto import kv_pb2


def hint(start: str, end: str, node: str) -> kv_pb2.LeaderHint:
    return kv_pb2.LeaderHint(start=start.encode(), end=end.encode(), node=node)


@pytest.mark.usefixtures("both_clients")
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

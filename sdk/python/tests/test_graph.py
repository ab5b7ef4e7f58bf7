"""Graph requests name their graph, and a write that is in doubt is not repeated."""

import pytest
from conftest import BROKEN, BUSY, Node

import nodenomad as nn
from nodenomad._proto import kv_pb2

pytestmark = pytest.mark.usefixtures("both_clients")


def test_a_write_is_repeated_only_if_nothing_changed(node: Node, client: nn.Client) -> None:
    graph = client.graph("/g/")
    node.will(BUSY, kv_pb2.GraphWriteResponse(), BROKEN, kv_pb2.GraphWriteResponse(deleted=True, pending=True))
    graph.put_edge("a", "knows", "b", {"since": 2020}, rank=2, ttl=1.5)
    with pytest.raises(nn.UnknownOutcomeError):
        graph.put_vertex("a", label="person")
    assert graph.delete_vertex("a") == nn.VertexDeletion(existed=True, pending=True)
    edge_id = kv_pb2.GraphEdgeId(source="a", edge_type="knows", target="b", rank=2)
    edge = kv_pb2.GraphEdge(id=edge_id, properties_json='{"since": 2020}', ttl_ms=1500)
    vertex = kv_pb2.GraphVertex(id="a", label="person", properties_json="{}")
    assert node.requests == [
        *2 * [kv_pb2.GraphWriteRequest(graph="/g/", put_edge=edge)],
        kv_pb2.GraphWriteRequest(graph="/g/", put_vertex=vertex),
        kv_pb2.GraphWriteRequest(graph="/g/", delete_vertex="a"),
    ]


def test_a_query_names_its_graph(node: Node, client: nn.Client) -> None:
    node.will([kv_pb2.QueryResponse(columns=["n"], rows_json=["[1]"])])
    assert list(client.graph("/g/").query("RETURN $n AS n", {"n": 1})) == [{"n": 1}]
    assert node.requests == [kv_pb2.QueryRequest(graph="/g/", query="RETURN $n AS n", parameters_json='{"n": 1}')]

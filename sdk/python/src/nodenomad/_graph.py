"""Property graphs: Cypher queries, and writes of single vertices and edges."""

import json
from collections.abc import Generator, Mapping
from dataclasses import dataclass
from typing import Any

from ._operations import Ttl, ttl_ms
from ._proto import kv_pb2
from ._query import query_request, run_query
from ._retry import Retrier

Properties = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class VertexDeletion:
    """While `pending`, the vertex is gone, but its edges occupy space and its ID cannot be used: delete it again."""

    existed: bool
    pending: bool


class Graph:
    """An existing graph, as returned by `Client.graph`. Thread-safe.

    A graph write has no write ID, so it is not repeated once it is in doubt: the caller gets `UnknownOutcomeError`.
    Repeating the write is harmless, unless another client has changed the same vertex or edge meanwhile.
    """

    def __init__(self, retrier: Retrier, prefix: str) -> None:
        if not prefix:
            raise ValueError("the prefix of a graph cannot be empty")
        self._retrier = retrier
        self._prefix = prefix

    def query(
        self,
        cypher: str,
        parameters: Properties | None = None,
        *,
        at: int | None = None,
        max_rows_read: int | None = None,
        timeout: float | None = None,
    ) -> Generator[dict[str, Any], None, None]:
        """Like `Client.query`, for the Cypher subset. `max_rows_read` limits the edges read."""
        request = query_request(cypher, parameters or {}, at or 0, max_rows_read)
        request.graph = self._prefix
        return run_query(self._retrier, request, timeout)

    def put_vertex(
        self, vertex: str, properties: Properties | None = None, *, label: str = "", timeout: float | None = None
    ) -> None:
        """Creates the vertex with this ID, or replaces its label and properties. The vertex keeps its edges."""
        put = kv_pb2.GraphVertex(id=vertex, label=label, properties_json=_encode(properties))
        self._write(kv_pb2.GraphWriteRequest(put_vertex=put), timeout)

    def put_edge(
        self,
        source: str,
        edge_type: str,
        target: str,
        properties: Properties | None = None,
        *,
        rank: int = 0,
        ttl: Ttl | None = None,
        timeout: float | None = None,
    ) -> None:
        """Creates an edge between existing vertices, or replaces its properties and expiry time."""
        edge = kv_pb2.GraphEdgeId(source=source, edge_type=edge_type, target=target, rank=rank)
        put = kv_pb2.GraphEdge(id=edge, properties_json=_encode(properties), ttl_ms=ttl_ms(ttl))
        self._write(kv_pb2.GraphWriteRequest(put_edge=put), timeout)

    def delete_vertex(self, vertex: str, *, timeout: float | None = None) -> VertexDeletion:
        """Deletes a vertex and its edges."""
        response = self._write(kv_pb2.GraphWriteRequest(delete_vertex=vertex), timeout)
        return VertexDeletion(response.deleted, response.pending)

    def delete_edge(
        self, source: str, edge_type: str, target: str, *, rank: int = 0, timeout: float | None = None
    ) -> bool:
        """Deletes an edge. Returns whether it existed."""
        edge = kv_pb2.GraphEdgeId(source=source, edge_type=edge_type, target=target, rank=rank)
        return self._write(kv_pb2.GraphWriteRequest(delete_edge=edge), timeout).deleted

    def _write(self, request: kv_pb2.GraphWriteRequest, timeout: float | None) -> kv_pb2.GraphWriteResponse:
        request.graph = self._prefix
        metadata = self._retrier.pool.metadata
        return self._retrier.write_without_id(
            "GraphWrite",
            lambda gateway, limit: gateway.stub.GraphWrite(request, timeout=limit, metadata=metadata),
            self._retrier.deadline(timeout),
        )


def _encode(properties: Properties | None) -> str:
    return json.dumps(dict(properties or {}), allow_nan=False)

"""Property graphs: Cypher queries, and writes of single vertices and edges."""

import json
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from typing import Any

from ._methods import GRAPH_WRITE
from ._operations import Ttl, ttl_ms
from ._proto import kv_pb2
from ._query import OnWarning, QueryCursor
from ._retry import Retrier
from ._threads import iterate, run

Properties = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class VertexDeletion:
    """While `pending`, the vertex is gone, but its edges occupy space and its ID cannot be used: delete it again."""

    existed: bool
    pending: bool


class GraphCalls:
    """The calls on one graph. `Graph` documents them."""

    def __init__(self, retrier: Callable[[], Retrier], prefix: str) -> None:
        if not prefix:
            raise ValueError("the prefix of a graph cannot be empty")
        # A fork replaces the retrier.
        self.retrier = retrier
        self._prefix = prefix

    def query(
        self,
        cypher: str,
        parameters: Properties | None,
        at: int | None,
        max_rows_read: int | None,
        on_warning: OnWarning | None,
        strict: bool,
        timeout: float | None,
    ) -> QueryCursor:
        return QueryCursor(
            self.retrier(),
            cypher,
            parameters,
            graph=self._prefix,
            at=at,
            max_rows_read=max_rows_read,
            on_warning=on_warning,
            strict=strict,
            timeout=timeout,
        )

    async def put_vertex(self, vertex: str, properties: Properties | None, label: str, timeout: float | None) -> None:
        put = kv_pb2.GraphVertex(id=vertex, label=label, properties_json=_encode(properties))
        await self._write(kv_pb2.GraphWriteRequest(put_vertex=put), timeout)

    async def put_edge(
        self,
        source: str,
        edge_type: str,
        target: str,
        properties: Properties | None,
        rank: int,
        ttl: Ttl | None,
        timeout: float | None,
    ) -> None:
        edge = kv_pb2.GraphEdgeId(source=source, edge_type=edge_type, target=target, rank=rank)
        put = kv_pb2.GraphEdge(id=edge, properties_json=_encode(properties), ttl_ms=ttl_ms(ttl))
        await self._write(kv_pb2.GraphWriteRequest(put_edge=put), timeout)

    async def delete_vertex(self, vertex: str, timeout: float | None) -> VertexDeletion:
        response = await self._write(kv_pb2.GraphWriteRequest(delete_vertex=vertex), timeout)
        return VertexDeletion(response.deleted, response.pending)

    async def delete_edge(self, source: str, edge_type: str, target: str, rank: int, timeout: float | None) -> bool:
        edge = kv_pb2.GraphEdgeId(source=source, edge_type=edge_type, target=target, rank=rank)
        return (await self._write(kv_pb2.GraphWriteRequest(delete_edge=edge), timeout)).deleted

    async def _write(self, request: kv_pb2.GraphWriteRequest, timeout: float | None) -> kv_pb2.GraphWriteResponse:
        request.graph = self._prefix
        return await self.retrier().write_without_id(GRAPH_WRITE, request, self.retrier().deadline(timeout))


class Graph:
    """An existing graph, as returned by `Client.graph`. Thread-safe.

    A graph write has no write ID, so it is not repeated once it is in doubt: the caller gets `UnknownOutcomeError`.
    Repeating the write is harmless, unless another client has changed the same vertex or edge meanwhile.
    """

    def __init__(self, calls: GraphCalls) -> None:
        self._calls = calls

    def query(
        self,
        cypher: str,
        parameters: Properties | None = None,
        *,
        at: int | None = None,
        max_rows_read: int | None = None,
        on_warning: OnWarning | None = None,
        strict: bool = False,
        timeout: float | None = None,
    ) -> Generator[dict[str, Any]]:
        """Like `Client.query`, for the Cypher subset. `max_rows_read` limits the edges read."""
        return iterate(self._calls.query(cypher, parameters, at, max_rows_read, on_warning, strict, timeout))

    def put_vertex(
        self, vertex: str, properties: Properties | None = None, *, label: str = "", timeout: float | None = None
    ) -> None:
        """Creates the vertex with this ID, or replaces its label and properties. The vertex keeps its edges."""
        run(self._calls.put_vertex(vertex, properties, label, timeout))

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
        run(self._calls.put_edge(source, edge_type, target, properties, rank, ttl, timeout))

    def delete_vertex(self, vertex: str, *, timeout: float | None = None) -> VertexDeletion:
        """Deletes a vertex and its edges."""
        return run(self._calls.delete_vertex(vertex, timeout))

    def delete_edge(
        self, source: str, edge_type: str, target: str, *, rank: int = 0, timeout: float | None = None
    ) -> bool:
        """Deletes an edge. Returns whether it existed."""
        return run(self._calls.delete_edge(source, edge_type, target, rank, timeout))


def _encode(properties: Properties | None) -> str:
    return json.dumps(dict(properties or {}), allow_nan=False)

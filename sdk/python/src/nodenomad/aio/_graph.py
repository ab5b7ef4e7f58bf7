"""Property graphs for asyncio."""

from typing import Any

from .._graph import GraphCalls, Properties, VertexDeletion
from .._operations import Ttl
from .._query import OnWarning
from ._stream import Stream


class Graph:
    """Like `nodenomad.Graph`."""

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
    ) -> Stream[dict[str, Any]]:
        """Like `Client.query`, for the Cypher subset. `max_rows_read` limits the edges read."""
        cursor = self._calls.query(cypher, parameters, at, max_rows_read, on_warning, strict, timeout)
        return Stream(self._calls.retrier().runtime, cursor)

    async def put_vertex(
        self, vertex: str, properties: Properties | None = None, *, label: str = "", timeout: float | None = None
    ) -> None:
        """Creates the vertex with this ID, or replaces its label and properties. The vertex keeps its edges."""
        await self._calls.put_vertex(vertex, properties, label, timeout)

    async def put_edge(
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
        await self._calls.put_edge(source, edge_type, target, properties, rank, ttl, timeout)

    async def delete_vertex(self, vertex: str, *, timeout: float | None = None) -> VertexDeletion:
        """Deletes a vertex and its edges."""
        return await self._calls.delete_vertex(vertex, timeout)

    async def delete_edge(
        self, source: str, edge_type: str, target: str, *, rank: int = 0, timeout: float | None = None
    ) -> bool:
        """Deletes an edge. Returns whether it existed."""
        return await self._calls.delete_edge(source, edge_type, target, rank, timeout)

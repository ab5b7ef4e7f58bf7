"""SQL queries. The order of the rows can differ between runs, so a stream is retried only before its first row."""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from ._errors import UnavailableError
from ._methods import QUERY
from ._proto import kv_pb2
from ._retry import Retrier
from ._stream import Stream


@dataclass(frozen=True, slots=True)
class QueryWarning:
    """A probable mistake in a query, such as a field that no row has. It does not change the rows.

    `kind` is `unknown_field`, `type_mismatch`, `never_true` or `empty_prefix`, and later releases can
    add kinds. The wording of `message` can change. `hint` says what to write instead, and can be empty.
    """

    kind: str
    message: str
    hint: str


OnWarning = Callable[[QueryWarning], object]


def _fraction(text: str) -> float | Decimal:
    """Returns a float, unless that would change a digit."""
    nearest = float(text)
    if repr(nearest) == text:
        return nearest
    exact = Decimal(text)
    digits = len("".join(map(str, exact.as_tuple().digits)).rstrip("0"))
    return nearest if exact in (Decimal(repr(nearest)), Decimal(f"{nearest:.{digits}g}")) else exact


class QueryCursor:
    """The rows of a SQL statement or, if `graph` is not empty, of a Cypher query."""

    def __init__(
        self,
        retrier: Retrier,
        query: str,
        parameters: Mapping[str, Any] | None,
        *,
        graph: str = "",
        at: int | None,
        max_rows_read: int | None,
        on_warning: OnWarning | None,
        strict: bool,
        timeout: float | None,
    ) -> None:
        if max_rows_read is not None and max_rows_read < 1:
            raise ValueError("max_rows_read must be at least 1")
        self._query = kv_pb2.QueryRequest(
            query=query,
            parameters_json=json.dumps(dict(parameters or {}), allow_nan=False),
            graph=graph,
            at=at or 0,
            max_rows_read=max_rows_read or 0,
            strict=strict,
        )
        self._on_warning = on_warning
        self._warnings: list[QueryWarning] = []
        self._columns: list[str] = []
        self._has_rows = False
        self._stream = Stream(retrier, QUERY, self._request, timeout, resumable=False)

    async def next_page(self) -> Iterable[dict[str, Any]] | None:
        batch = await self._stream.receive()
        if batch is None:
            # Reporting them only now keeps a retry from repeating them.
            while self._on_warning is not None and self._warnings:
                self._on_warning(self._warnings.pop(0))
            return None
        self._warnings = [QueryWarning(found.kind, found.message, found.hint) for found in batch.warnings]
        columns = self._columns = list(batch.columns) or self._columns
        self._has_rows |= bool(batch.rows_json)
        return (dict(zip(columns, json.loads(row, parse_float=_fraction), strict=True)) for row in batch.rows_json)

    def close(self) -> None:
        self._stream.close()

    def _request(self) -> kv_pb2.QueryRequest:
        if self._has_rows:
            raise UnavailableError("the query was interrupted after some of its rows; run it again")
        return self._query

"""Range scans that read at one timestamp and resume after a broken stream."""

import itertools
from collections.abc import Iterable

from ._gateway import Gateway
from ._methods import RANGE
from ._operations import Bounds
from ._proto import kv_pb2
from ._results import Row, decode_row
from ._retry import Retrier
from ._stream import Stream


def selects_nothing(bounds: Bounds, limit: int | None) -> bool:
    if limit is not None and limit < 0:
        raise ValueError("the limit must not be negative")
    return limit == 0 or b"" < bounds.end <= bounds.start


class RangeCursor:
    def __init__(
        self,
        retrier: Retrier,
        bounds: Bounds,
        *,
        limit: int | None,
        reverse: bool,
        keys_only: bool,
        at: int | None,
        timeout: float | None,
        prefer: Gateway | None = None,
    ) -> None:
        self._bounds = bounds
        self._remaining = limit
        self._reverse = reverse
        self._keys_only = keys_only
        self._at = at or 0
        self._last: bytes | None = None
        self._stream = Stream(retrier, RANGE, self._request, timeout, prefer=prefer)
        if selects_nothing(bounds, limit):
            self.close()

    async def next_page(self) -> Iterable[Row] | None:
        page = await self._stream.receive()
        if page is None:
            return None
        self._at = page.at
        start = 1 if page.rows and page.rows[0].key == self._last else 0
        end = len(page.rows)
        if self._remaining is not None:
            end = min(end, start + self._remaining)
            self._remaining -= end - start
        if end > start:
            self._last = page.rows[end - 1].key
        if self._remaining == 0 or (self._reverse and self._last == self._bounds.start):
            self.close()
        return map(decode_row, itertools.islice(page.rows, start, end))

    def close(self) -> None:
        self._stream.close()

    def _request(self) -> kv_pb2.RangeRequest:
        bounds = self._bounds
        repeated = 0
        if self._last is not None and self._reverse:
            bounds = Bounds(bounds.start, self._last)
        elif self._last is not None:
            # The scan repeats the last key, because that key's successor can exceed the maximum key size.
            bounds = Bounds(self._last, bounds.end)
            repeated = 1
        return kv_pb2.RangeRequest(
            range=bounds.encode(),
            limit=0 if self._remaining is None else self._remaining + repeated,
            reverse=self._reverse,
            keys_only=self._keys_only,
            at=self._at,
        )

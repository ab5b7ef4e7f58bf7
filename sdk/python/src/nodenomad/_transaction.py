"""Optimistic transactions: read at one snapshot, buffer the writes, and validate the read set at commit."""

import contextlib
import heapq
import itertools
from collections.abc import Callable
from typing import TypeVar

from ._breaker import backoff
from ._errors import ClosedError, ConflictError
from ._operations import NO_PREFIX, Bounds, Data, Delete, Put, Ttl, encode_operation, to_bytes
from ._proto import kv_pb2
from ._range import scan
from ._results import Row, optional_row
from ._retry import Deadline, Retrier

T = TypeVar("T")


class Transaction:
    """One run of the function that was passed to `Client.transaction`. Use it only in that function and its thread.

    Reads see one snapshot and the transaction's own writes. A row that the transaction has written has `ts` 0 and no
    expiry, because both are assigned at commit.
    """

    def __init__(self, retrier: Retrier, deadline: Deadline) -> None:
        self._retrier = retrier
        self._deadline = deadline
        self._at = 0
        self._rows: dict[bytes, Row | None] = {}
        self._ranges: list[Bounds] = []
        self._writes: dict[bytes, kv_pb2.Operation] = {}
        self._ended = False

    def get(self, key: Data) -> Row | None:
        """Returns the key's row, or `None` if the key does not exist."""
        self._check_active()
        key = to_bytes(key)
        if write := self._writes.get(key):
            return Row(key, write.put.value, 0) if write.HasField("put") else None
        if key not in self._rows:
            request = kv_pb2.GetRequest(key=key, at=self._snapshot())
            self._rows[key] = optional_row(self._retrier.get(request, self._deadline))
        return self._rows[key]

    def range(
        self,
        *,
        prefix: Data | None = NO_PREFIX,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Row]:
        """Returns rows as `Client.range` does. Any change to the scanned keys, including an insert, is a conflict."""
        self._check_active()
        bounds = Bounds.of(prefix, start, end)
        if limit is not None and limit < 0:
            raise ValueError("the limit must not be negative")
        if limit == 0 or (bounds.end and bounds.start >= bounds.end):
            return []
        written = sorted((key for key in self._writes if key in bounds), reverse=reverse)
        stored = scan(
            self._retrier,
            bounds,
            # Each buffered write can hide one stored row.
            limit=None if limit is None else limit + len(written),
            reverse=reverse,
            keys_only=False,
            at=self._snapshot(),
            timeout=max(self._deadline.remaining, 0.001),
        )
        with contextlib.closing(stored):
            own = (row for key in written if (row := self.get(key)))
            others = (row for row in stored if row.key not in self._writes)
            rows = list(itertools.islice(heapq.merge(own, others, key=lambda row: row.key, reverse=reverse), limit))
        # Keys beyond the limit did not affect the result, so they need not cause conflicts.
        if len(rows) == limit and reverse:
            bounds = Bounds(rows[-1].key, bounds.end)
        elif len(rows) == limit:
            bounds = Bounds(bounds.start, rows[-1].key + b"\0")
        self._ranges.append(bounds)
        return rows

    def put(self, key: Data, value: Data, *, ttl: Ttl | None = None) -> None:
        """Writes the key when the transaction commits."""
        self._check_active()
        self._writes[to_bytes(key)] = encode_operation(Put(key, value, ttl))

    def delete(self, key: Data) -> None:
        """Deletes the key when the transaction commits."""
        self._check_active()
        self._writes[to_bytes(key)] = encode_operation(Delete(key))

    def _snapshot(self) -> int:
        self._at = self._at or self._retrier.snapshot(self._deadline)
        return self._at

    def _check_active(self) -> None:
        if self._ended:
            raise ClosedError("the transaction has ended")

    def _commit(self) -> None:
        if self._writes:
            reads = [kv_pb2.Read(key=key) for key in self._rows]
            reads += [kv_pb2.Read(range=bounds.encode()) for bounds in dict.fromkeys(self._ranges)]
            request = kv_pb2.TxnRequest(at=self._at if reads else 0, reads=reads, then=self._writes.values())
            self._retrier.txn(request, self._deadline)


def run_transaction(retrier: Retrier, function: Callable[[Transaction], T], deadline: Deadline) -> T:
    conflicts = 0
    while True:
        transaction = Transaction(retrier, deadline)
        try:
            result = function(transaction)
        finally:
            transaction._ended = True
        try:
            transaction._commit()
        except ConflictError:
            conflicts += 1
            delay = backoff(conflicts)
            if delay >= deadline.remaining:
                raise
            retrier.pool.closed.wait(delay)
        else:
            return result
